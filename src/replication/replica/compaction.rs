//! When a stream's context was last made smaller: gaps closed, and ended boots of nodes forgotten [F16].

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tertulia_base::ids::LinkId;
use tertulia_base::limits::{
    CLOSE_GAPS_AFTER_COPIES, CLOSE_GAPS_INTERVAL, FOLD_INCARNATIONS_INTERVAL,
};
use tokio::time::Instant;

/// When the context was last made smaller, for the stream itself and for copies along each of its links.
#[derive(Debug, Default)]
pub(crate) struct CompactionSchedule {
    links: Mutex<BTreeMap<LinkId, LinkSchedule>>,
    incarnations_pruned_at: Mutex<Option<Instant>>,
}

/// Copies that went along a link since its gaps were last closed.
#[derive(Debug, Default)]
struct LinkSchedule {
    count: usize,
    gaps_closed_at: Option<Instant>,
    incarnations_pruned_at: Option<Instant>,
}

/// Whether the period has passed since the last time; if so, a new one begins.
fn start_period_if_due(last: &mut Option<Instant>, period: Duration) -> bool {
    let is_due = last.is_none_or(|last| last.elapsed() >= period);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

impl CompactionSchedule {
    /// Counts copies. Answers whether to close the gaps that they left, and whether to forget ended boots
    /// too.
    pub(crate) fn record_copies(&self, link: LinkId, copies: usize) -> (bool, bool) {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        let schedule = links.entry(link).or_default();
        schedule.count += copies;
        if schedule.count < CLOSE_GAPS_AFTER_COPIES
            || !start_period_if_due(&mut schedule.gaps_closed_at, CLOSE_GAPS_INTERVAL)
        {
            return (false, false);
        }
        schedule.count = 0;
        (
            true,
            start_period_if_due(&mut schedule.incarnations_pruned_at, FOLD_INCARNATIONS_INTERVAL),
        )
    }

    /// Whether it is time again to forget ended boots of nodes in the stream itself.
    pub(crate) fn should_prune_incarnations(&self) -> bool {
        start_period_if_due(
            &mut self.incarnations_pruned_at.lock().unwrap_or_else(PoisonError::into_inner),
            FOLD_INCARNATIONS_INTERVAL,
        )
    }
}
