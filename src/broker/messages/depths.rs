//! The depths of all queues and subscriptions, for the metrics.
//!
//! They come from this node's own copies in memory, so a scrape asks neither the disk nor another node, and is answered
//! while the cluster is sick. `expiry` loads the streams that have messages.

use super::Messaging;
use super::stats::CopyState;
use crate::base::ids::{Generation, SubscriptionId};
use crate::base::limits::METRICS_QUEUES_MAX;
use crate::broker::Caller;
use crate::broker::objects::name_of;
use crate::protocol::record::{Record, RecordKey, Value};
use std::cmp::Reverse;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// For how long depths that were counted serve further scrapes.
const FRESH_TIME: Duration = Duration::from_secs(1);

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
    /// One node dispatches a stream, so totals over those nodes count each message once.
    is_dispatched_here: bool,
    record: Arc<Record>,
}

/// The depths as they were last counted, the deepest first, and when.
#[derive(Default)]
pub(super) struct LastDepths(Mutex<Option<(Instant, Arc<[Depth]>)>>);

impl Messaging {
    /// Sets the metrics of all messages together, which name no queue.
    pub fn show_totals(&self) {
        let all = self.depths();
        let own = || all.iter().filter(|depth| depth.is_dispatched_here);
        for (at, state) in STATES.into_iter().enumerate() {
            let count: u64 = own().map(|depth| depth.messages[at]).sum();
            metrics::gauge!("tertulia_messages", "state" => state).set(count as f64);
        }
        let oldest = own().map(|depth| depth.oldest_age_seconds).max().unwrap_or(0);
        metrics::gauge!("tertulia_oldest_message_age_seconds").set(oldest as f64);
        let lacking = own().filter(|depth| depth.replicas_behind > 0).count();
        metrics::gauge!("tertulia_queues_under_replicated").set(lacking as f64);
    }

    /// The [`METRICS_QUEUES_MAX`] deepest queues and subscriptions that the caller may see, and how many more there are.
    #[must_use]
    pub fn depths_for(&self, by: &Caller) -> (Vec<Depth>, usize) {
        let may_see = |depth: &&Depth| match &depth.record.value {
            Value::Queue(queue) => !self.access.rights_on(by, queue).is_empty(),
            Value::Subscription(it) => by.admin || (it.owner == by.user && by.scopes().is_none()),
            _ => false,
        };
        let all = self.depths();
        let mut seen = all.iter().filter(may_see);
        (seen.by_ref().take(METRICS_QUEUES_MAX).cloned().collect(), seen.count())
    }

    fn depths(&self) -> Arc<[Depth]> {
        let mut last = self.depths.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.take_if(|(at, _)| at.elapsed() >= FRESH_TIME);
        last.get_or_insert_with(|| (Instant::now(), self.count_depths().into())).1.clone()
    }

    fn count_depths(&self) -> Vec<Depth> {
        let (mut all, now_ms) = (Vec::new(), self.clock.wall_ms());
        for cell in self.coordinator.replica().loaded() {
            let stream = self.coordinator.stream_of(cell.generation);
            let Some(stream) = stream.filter(|it| self.coordinator.is_replica(it)) else {
                continue;
            };
            let lacks =
                |node: &_| self.operations.copy_state(*node, cell.generation) != CopyState::InSync;
            let replicas_behind = stream.view.replicas().into_iter().filter(lacks).count() as u64;
            let is_dispatched_here = self.coordinator.dispatches(&stream);
            for (id, (key, record)) in self.readers_of(cell.generation) {
                let (counts, sent_ms) = cell.decide(|state| {
                    (state.counts(id), state.oldest_sent_ms(id, is_dispatched_here))
                });
                all.push(Depth {
                    name: name_of(&key),
                    messages: [
                        counts.ready,
                        counts.leased,
                        counts.delayed,
                        counts.dead + counts.failed,
                    ],
                    bytes: counts.bytes,
                    oldest_age_seconds: sent_ms.map_or(0, |ms| now_ms.saturating_sub(ms) / 1_000),
                    replicas_behind,
                    is_dispatched_here,
                    record,
                });
            }
        }
        all.sort_by_key(|depth| Reverse(depth.messages.iter().sum::<u64>()));
        all
    }

    /// The record of a queue, or those of a topic's subscriptions.
    fn readers_of(&self, stream: Generation) -> Vec<(SubscriptionId, (RecordKey, Arc<Record>))> {
        match self.catalog.stream_by_generation(stream) {
            Some(queue) if matches!(queue.1.value, Value::Queue(_)) => {
                vec![(SubscriptionId::QUEUE, queue)]
            }
            _ => {
                let all = self.catalog.subscriptions_of(stream).into_iter();
                all.map(|it| (SubscriptionId::of(it.1.generation), it)).collect()
            }
        }
    }
}
