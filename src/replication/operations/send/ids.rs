//! Gives forwarded messages an id before they leave this node, so that their send can be retried on
//! another replica without storing them twice (RetriedSendsKeepTheirId).
//!
//! Such a message is stored like one with a deduplication key, which costs more than a sequence
//! number. Ids are therefore assigned only at light load, and a send that gets none is not retried.

use super::{Dedup, NewMessage, Sends};
use crate::operations::forward::policy::RETRY_WINDOW_MS;
use crate::quorum::coordinator::StreamRef;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::time::Duration;
use tertulia_base::clock::Clock as _;
use tertulia_base::ids::Generation;
use tertulia_base::limits::{SEND_IDS_PER_SECOND_MAX, SEND_IDS_PER_STREAM_MAX};
use tertulia_protocol::crdt::dot::{DedupKey, DedupWindow};
use tokio::time::Instant;

const PERIOD: Duration = Duration::from_secs(1);

/// Decides which sends get ids.
#[derive(Default)]
pub(super) struct SendIdBudget {
    period: Mutex<Option<Period>>,
    /// The streams that get no ids.
    suspended: Mutex<BTreeSet<Generation>>,
}

/// The messages that have asked for an id in one second.
struct Period {
    started_at: Instant,
    requested: usize,
    /// The count of the second before. If it was too high, no ids are given at all, so that heavy
    /// traffic does not pay for those of its first messages.
    requested_before: usize,
}

impl SendIdBudget {
    fn try_take(&self, stream: Generation, count: usize) -> bool {
        if self.suspended.lock().contains(&stream) {
            return false;
        }

        let mut period = self.period.lock();
        let ended = period.take_if(|it| it.started_at.elapsed() >= PERIOD);
        let previous = ended.filter(|it| it.started_at.elapsed() < 2 * PERIOD);
        let period = period.get_or_insert_with(|| Period {
            started_at: Instant::now(),
            requested: 0,
            requested_before: previous.map_or(0, |it| it.requested),
        });

        period.requested += count;
        period.requested.max(period.requested_before) <= SEND_IDS_PER_SECOND_MAX
    }
}

impl Sends {
    /// Stops generating ids for sends to `streams`, and resumes it for all other streams.
    pub fn suspend_send_ids(&self, streams: BTreeSet<Generation>) {
        *self.send_ids.suspended.lock() = streams;
    }

    /// Returns a copy of `messages` in which those without a key have a generated id. Returns `None`
    /// if none of them needs one, if the budget is used up, or if ids are suspended for `stream`.
    pub(super) fn with_send_ids(
        &self,
        stream: Generation,
        messages: &[NewMessage],
    ) -> Option<Vec<NewMessage>> {
        let clock = self.ctx.coordinator.clock();
        let rng = self.ctx.coordinator.rng();
        let count = messages.iter().filter(|it| it.dedup.is_none()).count();
        if count == 0 || !clock.is_synchronized() || !self.send_ids.try_take(stream, count) {
            return None;
        }

        let generate = || {
            let key = (u128::from(rng.u64()) << 64) | u128::from(rng.u64());
            let key = DedupKey(key.to_le_bytes());
            Dedup::Generated(DedupWindow::new(key, clock.wall_ms(), RETRY_WINDOW_MS))
        };
        let mut messages = messages.to_vec();
        for message in &mut messages {
            message.dedup.get_or_insert_with(generate);
        }
        Some(messages)
    }

    /// Returns whether the local replica accepts the generated ids in `messages`, if there are any.
    pub(super) fn accepts_send_ids(&self, stream: &StreamRef, messages: &[NewMessage]) -> bool {
        let key_count = || {
            Some(self.ctx.replica.loaded_cell(stream.generation)?.decide(|it| it.keys().count()))
        };
        !messages.iter().any(|it| matches!(it.dedup, Some(Dedup::Generated(_))))
            || key_count().unwrap_or(0) < SEND_IDS_PER_STREAM_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: Generation = Generation([1; 16]);

    #[tokio::test]
    async fn suspended_stream_gets_no_ids_and_uses_no_budget() {
        let suspended = Mutex::new(BTreeSet::from([STREAM]));
        let budget = SendIdBudget { suspended, ..SendIdBudget::default() };
        assert!(!budget.try_take(STREAM, 1));
        assert!(budget.try_take(Generation([2; 16]), SEND_IDS_PER_SECOND_MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn ids_stop_under_load_and_resume_after_a_quiet_second() {
        let budget = SendIdBudget::default();
        for _ in 0..3 {
            assert!(budget.try_take(STREAM, SEND_IDS_PER_SECOND_MAX));
            tokio::time::advance(PERIOD).await;
        }

        assert!(!budget.try_take(STREAM, SEND_IDS_PER_SECOND_MAX + 1));
        tokio::time::advance(PERIOD).await;
        assert!(!budget.try_take(STREAM, 1));
        tokio::time::advance(PERIOD).await;
        assert!(budget.try_take(STREAM, 1));

        assert!(!budget.try_take(STREAM, SEND_IDS_PER_SECOND_MAX));
        tokio::time::advance(2 * PERIOD).await;
        assert!(budget.try_take(STREAM, 1));
    }
}
