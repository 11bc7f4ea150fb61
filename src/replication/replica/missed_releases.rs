//! Tracks the releases that this replica has rejected and a majority may have accepted
//! [RejectedReleasesAreFetched].

use parking_lot::Mutex;
use std::collections::BTreeMap;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::op::{SettleAction, SettleOp, SettleVote};
use tokio::sync::Notify;

/// Maximum number of releases that wait to be checked. The periodic check finds the others.
const RELEASES_MAX: usize = 10_000;

/// The messages whose leases must be checked against the other replicas.
#[derive(Debug, Default)]
pub(crate) struct MissedReleases {
    messages: Mutex<Vec<(Generation, SubscriptionId, Dot)>>,
    added: Notify,
}

impl MissedReleases {
    /// Records the releases in `op` that `votes` does not accept. A rejected request has no votes.
    pub(super) fn record(&self, op: &SettleOp, votes: &[SettleVote]) {
        use SettleAction::{Interrupt, Redrive, Release, Reschedule};
        if op.check_only || !rule_on(Rule::RejectedReleasesAreFetched) {
            return;
        }
        for (i, item) in op.items.iter().enumerate() {
            if matches!(item.action, Release { .. } | Interrupt | Reschedule { .. } | Redrive)
                && votes.get(i) != Some(&SettleVote::Accepted)
            {
                let mut messages = self.messages.lock();
                if messages.len() < RELEASES_MAX {
                    messages.push((op.header.stream, op.reader, item.position.1));
                    self.added.notify_one();
                }
            }
        }
    }

    /// Waits until a release has been recorded.
    pub(crate) async fn wait(&self) {
        self.added.notified().await;
    }

    /// Removes the recorded messages, and returns them by stream and reader.
    pub(crate) fn take(&self) -> BTreeMap<(Generation, SubscriptionId), DotSet> {
        let messages = std::mem::take(&mut *self.messages.lock());
        let mut by_reader = BTreeMap::<_, DotSet>::new();
        for (stream, reader, dot) in messages {
            by_reader.entry((stream, reader)).or_default().insert(dot);
        }
        by_reader
    }
}
