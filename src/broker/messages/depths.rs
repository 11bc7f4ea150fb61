//! Reports queue and subscription depths for metrics.
//!
//! Depths are read from this node's in-memory replicas. A scrape therefore needs no disk or network
//! access, and works while the cluster is unhealthy. The maintenance task (see `expiry`) loads the
//! streams that have messages into memory.

use super::Messaging;
use crate::Caller;
use crate::objects::record_name;
use tertulia_base::limits::METRICS_QUEUES_MAX;
use tertulia_protocol::record::{Record, Value};
use tertulia_replication::operations::cluster_stats::ReaderStats;

/// The message states, in the order of [`Depth::messages`].
pub const STATES: [&str; 4] = ["ready", "leased", "delayed", "dead"];

/// The depth of a queue or subscription according to the local replica.
#[derive(Clone, Debug)]
pub struct Depth {
    /// The name of the queue, or `topic/subscription`.
    pub name: String,
    /// Message counts, indexed like [`STATES`].
    pub messages: [u64; 4],
    /// The stored size of all messages.
    pub bytes: u64,
    /// The age of the oldest ready or leased message, or 0 if there is none.
    pub oldest_age_seconds: u64,
    /// The number of replicas that are offline or lagging.
    pub replicas_behind: u64,
}

impl Messaging {
    /// Updates the aggregate gauges, which have no queue label. Messages are counted only by their
    /// dispatcher, so a sum over all nodes counts each message once.
    pub fn update_total_metrics(&self) {
        let readers = self.operations.loaded_reader_stats();
        let locally_dispatched = || readers.iter().filter(|stats| stats.is_dispatcher);
        for (index, state) in STATES.into_iter().enumerate() {
            let count: u64 = locally_dispatched().map(|stats| stats.messages[index]).sum();
            metrics::gauge!("tertulia_messages", "state" => state).set(count as f64);
        }
        let oldest =
            self.age_seconds(locally_dispatched().filter_map(|stats| stats.oldest_sent_ms).min());
        metrics::gauge!("tertulia_oldest_message_age_seconds").set(oldest as f64);
        // Not limited to dispatched streams, because the dispatcher may be the one that is behind.
        let under_replicated = self.operations.under_replicated_count();
        metrics::gauge!("tertulia_queues_under_replicated").set(under_replicated as f64);
    }

    /// Returns up to [`METRICS_QUEUES_MAX`] of the deepest queues and subscriptions that the caller
    /// can see. Also returns how many were omitted because of that limit.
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
        let readers = self.operations.loaded_reader_stats();
        let mut depths = readers.iter().filter_map(to_depth);
        (depths.by_ref().take(METRICS_QUEUES_MAX).collect(), depths.count())
    }

    fn age_seconds(&self, sent_ms: Option<u64>) -> u64 {
        sent_ms.map_or(0, |ms| self.clock.wall_ms().saturating_sub(ms) / 1_000)
    }
}
