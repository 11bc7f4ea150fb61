//! Bounds the rounds that each replica has not responded to (G20).
//!
//! A round that does not fit waits while an operation awaits it, so a burst is only delayed. Once
//! the other replicas have decided, it skips this one, which gets the messages through repair.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::ROUND_CALLS_MAX;
use tertulia_base::shares::leaves_room;
use tokio::sync::Notify;
use tokio::time::timeout;

/// How often a waiting round checks that it is still awaited.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Backlog {
    rounds: usize,
    bytes: usize,
}

/// The backlog of each replica.
pub(super) struct Backlogs {
    backlogs: Mutex<BTreeMap<NodeId, Backlog>>,
    bytes_max: usize,
    has_shrunk: Notify,
}

/// Counts a round toward a replica's backlog until it is dropped.
pub(super) struct Entry<'a> {
    backlogs: &'a Backlogs,
    node: NodeId,
    bytes: usize,
    /// The number of rounds that were there before.
    pub(super) position: usize,
}

impl Backlogs {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { backlogs: Mutex::default(), bytes_max, has_shrunk: Notify::new() }
    }

    /// Adds a round to the backlog of `node`. Returns `None` if that stays full for as long as it
    /// is awaited. Rounds that may be slow get half of the room, so that they do not hold up others.
    pub(super) async fn enter(
        &self,
        node: NodeId,
        bytes: usize,
        may_be_slow: bool,
        is_awaited: impl Fn() -> bool,
    ) -> Option<Entry<'_>> {
        let divisor = if may_be_slow { 2 } else { 1 };
        loop {
            let has_shrunk = self.has_shrunk.notified();
            let entry = self.try_enter(node, bytes, divisor);
            if entry.is_some() {
                return entry;
            }

            _ = timeout(CHECK_INTERVAL, has_shrunk).await;
            if !is_awaited() {
                return None;
            }
        }
    }

    fn try_enter(&self, node: NodeId, bytes: usize, divisor: usize) -> Option<Entry<'_>> {
        let mut backlogs = self.backlogs.lock();
        let backlog = backlogs.entry(node).or_default();
        let position = backlog.rounds;
        let fits = position < ROUND_CALLS_MAX / divisor
            && leaves_room(self.bytes_max / divisor, backlog.bytes, bytes);
        if !fits {
            return None;
        }

        backlog.rounds += 1;
        backlog.bytes += bytes;
        Some(Entry { backlogs: self, node, bytes, position })
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        if let Some(backlog) = self.backlogs.backlogs.lock().get_mut(&self.node) {
            backlog.rounds -= 1;
            backlog.bytes -= self.bytes;
        }
        self.backlogs.has_shrunk.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use std::pin::pin;

    const NODE: NodeId = NodeId(1);

    /// Covers G20.
    #[tokio::test(start_paused = true)]
    async fn round_without_room_waits_only_while_it_is_awaited() {
        let backlogs = Backlogs::new(100);
        let first = backlogs.enter(NODE, 60, false, || true).await;
        assert!(backlogs.enter(NODE, 60, false, || false).await.is_none());
        assert!(backlogs.enter(NodeId(2), 60, false, || false).await.is_some());

        let mut second = pin!(backlogs.enter(NODE, 60, false, || true));
        assert!(timeout(10 * CHECK_INTERVAL, &mut second).await.is_err());
        drop(first);
        assert!(second.now_or_never().flatten().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_rounds_leave_room_for_others() {
        let backlogs = Backlogs::new(100);
        let mut slow = Vec::new();
        while let Some(entry) = backlogs.enter(NODE, 0, true, || false).await {
            slow.push(entry);
        }

        assert_eq!(slow.len(), ROUND_CALLS_MAX / 2);
        assert!(backlogs.enter(NODE, 0, false, || false).await.is_some());
    }
}
