//! Queues and topics that the cluster reported as damaged, as two of three replicas are lost. What was sent
//! or settled last may be gone, but nothing else: they must take and give messages again, and run empty.

use crate::common::check::laws::{self, Terms};
use crate::common::check::{Line, Op, Outcome};
use crate::deaths::{MORGUE, MORTAL};
use crate::topics::INBOX;
use std::collections::BTreeSet;

/// Whether a queue, or a topic that delivers into it, may have lost messages.
fn is_lost(queue: &str, lost: &BTreeSet<String>) -> bool {
    let has = |name: &str| lost.contains(name);
    match queue {
        // The laws judge the two as one queue.
        MORTAL | MORGUE => has("queues/mortal") || has("queues/morgue"),
        INBOX => has("queues/inbox") || lost.iter().any(|name| name.starts_with("topics/")),
        _ => match queue.split_once("/subscriptions/") {
            Some((topic, _)) => has(topic),
            None => has(&format!("queues/{queue}")),
        },
    }
}

/// Whether a line belongs to a queue that may have lost messages.
pub fn may_lack(line: &Line, lost: &BTreeSet<String>) -> bool {
    !lost.is_empty() && is_lost(line.queue.as_deref().unwrap_or_default(), lost)
}

/// What must hold even after a loss: queues run empty again, and fences rise.
pub fn wrong(lacking: &[Line], terms: Terms) -> Vec<String> {
    let stuck = lacking.iter().filter(|line| line.op == Op::Drain && line.outcome != Outcome::Done);
    let stuck = stuck.map(|line| format!("C-LOSS: {:?} does not run empty again", line.queue));
    // A redriven dead letter has fences of both queues, which are not in order.
    let lasting = lacking.iter().filter(|line| line.queue.as_deref() != Some(MORTAL)).cloned();
    let fell = laws::judge(&lasting.collect::<Vec<_>>(), terms).fence_fell;
    stuck.chain(fell.iter().map(|body| format!("C-LOSS: the fence of {body} fell"))).collect()
}
