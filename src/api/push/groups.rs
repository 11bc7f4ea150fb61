//! The order of a group is that in which its messages are stored. So of two sends on one connection that
//! have a group in common the second begins when the first has ended; all others go side by side.

use super::frames::Op;
use std::collections::{BTreeMap, BTreeSet};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The last send of each group that is under way on a connection.
#[derive(Default)]
pub(super) struct GroupSequencer(BTreeMap<String, CancellationToken>);

/// A send's place behind others.
pub(super) struct GroupTicket {
    predecessors: Vec<CancellationToken>,
    guard: DropGuard,
}

impl GroupSequencer {
    /// Lines an operation up. Called in the order of the frames.
    pub(super) fn enqueue(&mut self, op: &Op) -> GroupTicket {
        let messages = match op {
            Op::Send(it) => it.messages.as_slice(),
            Op::Publish(it) => it.messages.as_slice(),
            _ => &[],
        };
        self.0.retain(|_, finished| !finished.is_cancelled());
        let groups: BTreeSet<&String> =
            messages.iter().filter_map(|it| it.group_id.as_ref()).collect();
        let finished = CancellationToken::new();
        let register = |group: &String| self.0.insert(group.clone(), finished.clone());
        GroupTicket {
            predecessors: groups.into_iter().filter_map(register).collect(),
            guard: finished.drop_guard(),
        }
    }
}

impl GroupTicket {
    /// Waits for the earlier sends with a group in common: each ends, as each of its steps has a deadline.
    /// The next send's turn comes when the guard is dropped.
    pub(super) async fn wait(self) -> DropGuard {
        for finished in &self.predecessors {
            finished.cancelled().await;
        }
        self.guard
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::frames;
    use super::*;
    use futures_util::FutureExt as _;

    fn send(groups: &[&str]) -> Op {
        let message = |group: &&str| serde_json::json!({ "body": "", "group_id": group });
        let messages: Vec<_> = groups.iter().map(message).collect();
        let frame =
            serde_json::json!({ "op": "send", "ref": 1, "queue": "q", "messages": messages });
        frames::parse(&frame.to_string()).1.ok().unwrap()
    }

    #[test]
    fn only_sends_that_share_a_group_wait_for_each_other() {
        let mut groups = GroupSequencer::default();
        let first = groups.enqueue(&send(&["a", "b", "a"])).wait().now_or_never().unwrap();
        let mut second = Box::pin(groups.enqueue(&send(&["b", "c"])).wait());
        let other = groups.enqueue(&send(&["d"])).wait().now_or_never();
        assert!(other.is_some() && second.as_mut().now_or_never().is_none());
        let mut third = Box::pin(groups.enqueue(&send(&["c"])).wait());
        drop(first);
        assert!(third.as_mut().now_or_never().is_none(), "waits for the second send");
        drop(second.now_or_never().unwrap());
        assert!(third.now_or_never().is_some());
        drop(other);
        let _last = groups.enqueue(&send(&["y"]));
        assert_eq!(groups.0.len(), 1, "finished sends are removed");
    }
}
