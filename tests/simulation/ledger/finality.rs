//! Checks that a message never returns once its acknowledgment or deletion was confirmed.

use super::Violation;
use super::model::Label;
use super::topology::Place;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug)]
pub struct Delivery {
    pub label: Label,
    pub place: Place,
    /// The id of this copy of the message. SQS does not report it.
    pub id: Option<String>,
    pub received_ms: u64,
}

/// Where a settled message must be gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The request also succeeds for a message that has left its queue.
    Place,
    Everywhere,
}

#[derive(Default)]
pub struct Finality {
    settled: BTreeMap<Label, Vec<(Delivery, Scope)>>,
    /// The messages that have only one copy, so that their label identifies it.
    unique: BTreeSet<Label>,
    /// The time until which a move or redrive may have returned messages to a queue.
    moved_until_ms: u64,
}

impl Finality {
    pub fn record_send_to_queue(&mut self, label: &str) {
        self.unique.insert(label.to_owned());
    }

    /// A retry without a key may store a message again.
    pub fn record_second_copy(&mut self, label: &str) {
        self.unique.remove(label);
    }

    /// A failure that interrupts a transfer may leave a message in both queues.
    pub fn record_failure(&mut self) {
        self.unique.retain(|label| self.settled.contains_key(label));
    }

    pub fn record_move(&mut self, until_ms: u64) {
        self.moved_until_ms = self.moved_until_ms.max(until_ms);
    }

    pub fn settle(&mut self, delivery: &Delivery, scope: Scope) {
        self.settled.entry(delivery.label.clone()).or_default().push((delivery.clone(), scope));
    }

    /// A new subscription may replay what a deleted one of the same name has acknowledged.
    pub fn forget(&mut self, place: &str) {
        self.settled.values_mut().for_each(|it| it.retain(|(it, _)| it.place != place));
    }

    /// Checks a message that was delivered or listed.
    pub fn check(&self, label: &str, place: &str, id: Option<&str>) -> Result<(), Violation> {
        let is_unique = self.unique.contains(label);
        for (settled, scope) in self.settled.get(label).into_iter().flatten() {
            let is_same_copy = (id.is_some() && settled.id.as_deref() == id)
                || (is_unique && self.moved_until_ms < settled.received_ms);
            let kind = if settled.place == place && is_same_copy {
                "returned after it was settled"
            } else if is_unique && *scope == Scope::Everywhere {
                "copy remains after it was settled"
            } else {
                continue;
            };
            return Err(Violation::new(kind, format!("{label} is in {place} despite {settled:?}")));
        }
        Ok(())
    }
}
