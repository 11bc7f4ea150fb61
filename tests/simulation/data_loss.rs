//! Weaker invariants for the queues and topics that the cluster reported as at risk after two of
//! three replicas were lost. Their latest sends and settlements may be lost, but they must accept
//! and deliver messages again, and they must drain.

use crate::dead_letters::{DEAD_LETTER_QUEUE, SOURCE_QUEUE};
use crate::topics::INBOX;
use common::check::invariants::{self, Bounds};
use common::check::{Line, Op, Outcome};
use std::collections::BTreeSet;

/// Returns whether a queue, or a topic that delivers into it, may have lost messages.
fn is_lossy(queue: &str, lossy_streams: &BTreeSet<String>) -> bool {
    let is_listed = |name: &str| lossy_streams.contains(name);
    match queue {
        // The checker treats these two as one queue.
        SOURCE_QUEUE | DEAD_LETTER_QUEUE => {
            is_listed("queues/mortal") || is_listed("queues/morgue")
        }
        INBOX => {
            is_listed("queues/inbox")
                || lossy_streams.iter().any(|name| name.starts_with("topics/"))
        }
        _ => match queue.split_once("/subscriptions/") {
            Some((topic, _)) => is_listed(topic),
            None => is_listed(&format!("queues/{queue}")),
        },
    }
}

/// Returns whether a history entry belongs to a queue that may have lost messages.
pub fn belongs_to_lossy_queue(line: &Line, lossy_streams: &BTreeSet<String>) -> bool {
    !lossy_streams.is_empty() && is_lossy(line.queue.as_deref().unwrap_or_default(), lossy_streams)
}

/// Checks the invariants that hold even after data loss: queues drain, and fencing tokens increase.
pub fn violations(lines: &[Line], bounds: Bounds) -> Vec<String> {
    let stuck = lines.iter().filter(|line| line.op == Op::Drain && line.outcome != Outcome::Done);
    let stuck = stuck.map(|line| format!("C-LOSS: {:?} did not drain", line.queue));
    // A redriven dead letter has fencing tokens from both queues, which are not comparable.
    let comparable =
        lines.iter().filter(|line| line.queue.as_deref() != Some(SOURCE_QUEUE)).cloned();
    let regressed = invariants::check(&comparable.collect::<Vec<_>>(), bounds).fence_regressed;
    stuck
        .chain(
            regressed
                .iter()
                .map(|body| format!("C-LOSS: the fencing token of {body} did not increase")),
        )
        .collect()
}
