//! When a stream's context was last made smaller: gaps closed, and ended boots of nodes forgotten [F16].

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tertulia_base::ids::LinkId;
use tertulia_base::limits::{CLOSE_COPIES, CLOSE_PERIOD, LIVES_PERIOD};
use tokio::time::Instant;

/// When the context was last made smaller, for the stream itself and for copies along each of its links.
#[derive(Debug, Default)]
pub(crate) struct Closings {
    links: Mutex<BTreeMap<LinkId, Copied>>,
    lives: Mutex<Option<Instant>>,
}

/// Copies that went along a link since its gaps were last closed.
#[derive(Debug, Default)]
struct Copied {
    count: usize,
    gaps: Option<Instant>,
    lives: Option<Instant>,
}

/// Whether the period has passed since the last time; if so, a new one begins.
fn is_due(last: &mut Option<Instant>, period: Duration) -> bool {
    let is_due = last.is_none_or(|last| last.elapsed() >= period);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

impl Closings {
    /// Counts copies. Answers whether to close the gaps that they left, and whether to forget ended boots
    /// too.
    pub(crate) fn note(&self, link: LinkId, copies: usize) -> (bool, bool) {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        let copied = links.entry(link).or_default();
        copied.count += copies;
        if copied.count < CLOSE_COPIES || !is_due(&mut copied.gaps, CLOSE_PERIOD) {
            return (false, false);
        }
        copied.count = 0;
        (true, is_due(&mut copied.lives, LIVES_PERIOD))
    }

    /// Whether it is time again to forget ended boots of nodes in the stream itself.
    pub(crate) fn may_end_lives(&self) -> bool {
        is_due(&mut self.lives.lock().unwrap_or_else(PoisonError::into_inner), LIVES_PERIOD)
    }
}
