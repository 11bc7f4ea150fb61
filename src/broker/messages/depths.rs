//! The depths of all queues and subscriptions, for the metrics.
//!
//! They come from this node's own copies in memory, so a scrape asks neither the disk nor another node, and is answered
//! while the cluster is sick. `expiry` loads the streams that have messages.

use super::Messaging;
use crate::Caller;
use crate::objects::name_of;
use tertulia_base::limits::METRICS_QUEUES_MAX;
use tertulia_protocol::record::{Record, Value};
use tertulia_replication::operations::census::ReaderCounts;

/// The states in which messages are counted, in the order of [`Depth::messages`].
pub const STATES: [&str; 4] = ["ready", "leased", "delayed", "dead"];

/// What a queue or subscription holds, as this node's replica has it.
#[derive(Clone, Debug)]
pub struct Depth {
    /// The name of the queue, or `topic/subscription`.
    pub name: String,
    /// Messages by their [`STATES`].
    pub messages: [u64; 4],
    /// Bytes of all of them, as kept.
    pub bytes: u64,
    /// Since the oldest was sent that is ready or leased; 0: there is none.
    pub oldest_age_seconds: u64,
    /// Replicas that are away or behind.
    pub replicas_behind: u64,
}

impl Messaging {
    /// Sets the metrics of all messages together, which name no queue. One node dispatches a stream, so totals over
    /// all nodes count each message once.
    pub fn show_totals(&self) {
        let all = self.operations.count_loaded();
        let own = || all.iter().filter(|counts| counts.is_dispatcher);
        for (at, state) in STATES.into_iter().enumerate() {
            let count: u64 = own().map(|counts| counts.messages[at]).sum();
            metrics::gauge!("tertulia_messages", "state" => state).set(count as f64);
        }
        let oldest = self.age_seconds(own().filter_map(|counts| counts.oldest_sent_ms).min());
        metrics::gauge!("tertulia_oldest_message_age_seconds").set(oldest as f64);
        let lacking = own().filter(|counts| counts.replicas_behind > 0).count();
        metrics::gauge!("tertulia_queues_under_replicated").set(lacking as f64);
    }

    /// The [`METRICS_QUEUES_MAX`] deepest queues and subscriptions that the caller may see, and how many more there are.
    #[must_use]
    pub fn depths_for(&self, by: &Caller) -> (Vec<Depth>, usize) {
        let may_see = |record: &Record| match &record.value {
            Value::Queue(queue) => !self.access.rights_on(by, queue).is_empty(),
            Value::Subscription(it) => by.admin || (it.owner == by.user && by.scopes().is_none()),
            _ => false,
        };
        let depth = |counts: &ReaderCounts| {
            let (key, record) = self.objects.reader_record(counts.of)?;
            may_see(&record).then(|| Depth {
                name: name_of(&key),
                messages: counts.messages,
                bytes: counts.bytes,
                oldest_age_seconds: self.age_seconds(counts.oldest_sent_ms),
                replicas_behind: counts.replicas_behind,
            })
        };
        let all = self.operations.count_loaded();
        let mut seen = all.iter().filter_map(depth);
        (seen.by_ref().take(METRICS_QUEUES_MAX).collect(), seen.count())
    }

    fn age_seconds(&self, sent_ms: Option<u64>) -> u64 {
        sent_ms.map_or(0, |ms| self.clock.wall_ms().saturating_sub(ms) / 1_000)
    }
}
