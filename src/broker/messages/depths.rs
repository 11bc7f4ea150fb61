//! The depths of all queues and subscriptions, for the metrics.
//!
//! They come from this node's own copies in memory, so a scrape asks neither the disk nor another node, and is answered
//! while the cluster is sick. `expiry` loads the streams that have messages.

use super::Messaging;
use crate::Caller;
use crate::objects::record_name;
use tertulia_base::limits::METRICS_QUEUES_MAX;
use tertulia_protocol::record::{Record, Value};
use tertulia_replication::operations::cluster_stats::ReaderStats;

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
    pub fn update_total_metrics(&self) {
        let readers = self.operations.count_loaded();
        let dispatched_here = || readers.iter().filter(|stats| stats.is_dispatcher);
        for (index, state) in STATES.into_iter().enumerate() {
            let count: u64 = dispatched_here().map(|stats| stats.messages[index]).sum();
            metrics::gauge!("tertulia_messages", "state" => state).set(count as f64);
        }
        let oldest =
            self.age_seconds(dispatched_here().filter_map(|stats| stats.oldest_sent_ms).min());
        metrics::gauge!("tertulia_oldest_message_age_seconds").set(oldest as f64);
        let under_replicated = dispatched_here().filter(|stats| stats.replicas_behind > 0).count();
        metrics::gauge!("tertulia_queues_under_replicated").set(under_replicated as f64);
    }

    /// The [`METRICS_QUEUES_MAX`] deepest queues and subscriptions that the caller may see, and how many more there are.
    #[must_use]
    pub fn visible_depths(&self, caller: &Caller) -> (Vec<Depth>, usize) {
        let is_visible = |record: &Record| match &record.value {
            Value::Queue(queue) => !self.access.permissions_on(caller, queue).is_empty(),
            Value::Subscription(sub) => {
                caller.is_admin || (sub.owner == caller.user && caller.scopes().is_none())
            }
            _ => false,
        };
        let to_depth = |stats: &ReaderStats| {
            let (key, record) = self.objects.reader_record(stats.generation)?;
            is_visible(&record).then(|| Depth {
                name: record_name(&key),
                messages: stats.messages,
                bytes: stats.bytes,
                oldest_age_seconds: self.age_seconds(stats.oldest_sent_ms),
                replicas_behind: stats.replicas_behind,
            })
        };
        let readers = self.operations.count_loaded();
        let mut depths = readers.iter().filter_map(to_depth);
        (depths.by_ref().take(METRICS_QUEUES_MAX).collect(), depths.count())
    }

    fn age_seconds(&self, sent_ms: Option<u64>) -> u64 {
        sent_ms.map_or(0, |ms| self.clock.wall_ms().saturating_sub(ms) / 1_000)
    }
}
