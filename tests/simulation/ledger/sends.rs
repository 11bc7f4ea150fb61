//! What the producers know about each message, from all their attempts to send it.

use super::model::Label;
use super::topology::Place;
use std::collections::{BTreeMap, BTreeSet};

/// When a request began and ended. The numbers come from one counter that all clients share, so no
/// two events have the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub start: u64,
    pub end: u64,
}

/// The result of one attempt to send one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Stored,
    /// An earlier attempt has stored it.
    Duplicate,
    /// Its key may belong to another message, so nothing says whether this one is stored.
    SharedKey,
    Rejected {
        is_retryable: bool,
    },
    Unknown,
}

impl Outcome {
    pub fn is_confirmed(self) -> bool {
        matches!(self, Self::Stored | Self::Duplicate)
    }
}

/// A subscription with `deliver_to`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    pub queue: Place,
    /// Differs from that of any other subscription, including earlier ones of the same name.
    pub id: String,
}

#[derive(Clone, Debug, Default)]
pub struct Sent {
    /// The queue or topic.
    pub target: Place,
    pub group: Option<String>,
    /// The start of the first attempt, which also identifies the batch.
    pub first_attempt: u64,
    pub first_attempt_ms: u64,
    /// The place in the batch.
    pub index: usize,
    /// Whether the broker had reason to go on with the batch without this message.
    pub was_passed_over: bool,
    /// The end of the first attempt that was confirmed.
    pub confirmed: Option<u64>,
    /// How often the target may have stored the message.
    pub copies_max: usize,
    /// The links that may forward it.
    pub links: BTreeSet<Link>,
}

pub type Sends = BTreeMap<Label, Sent>;

impl Sent {
    /// Adds an attempt that ended at `end`. `is_deduplicated` says that its key is certain to match
    /// that of all earlier attempts.
    pub fn record_attempt(&mut self, outcome: Outcome, end: u64, is_deduplicated: bool) {
        if outcome.is_confirmed() {
            self.confirmed.get_or_insert(end);
        }
        self.was_passed_over |=
            matches!(outcome, Outcome::SharedKey | Outcome::Rejected { is_retryable: false });

        self.copies_max = match outcome {
            Outcome::Rejected { .. } => self.copies_max,
            Outcome::Duplicate => self.copies_max.max(1),
            _ if is_deduplicated => self.copies_max.max(1),
            _ => self.copies_max + 1,
        };
    }

    pub fn links_to(&self, queue: &str) -> BTreeSet<&Link> {
        self.links.iter().filter(|link| link.queue == queue).collect()
    }
}
