//! Waits for messages on the local replica or on a remote one.

use crate::operations::forward::{Forwarder, calls};
use crate::quorum::coordinator::{Coordinator, StreamRef};
use crate::quorum::routing::Route;
use crate::replica::Replica;
use crate::replica::stream_cell::{Notifier, Side, StreamCell};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::ids::{NodeId, RequesterId, SubscriptionId};
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::stream::Stream;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Minimum delay before the next attempt, after the watch has failed on every replica.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A consumer waiting for messages from a stream.
pub struct MessageListener {
    /// The stream, if this node replicates it.
    cell: Option<Arc<StreamCell>>,
    reader: SubscriptionId,
    side: Side,
    notifier: Arc<Notifier>,
    coordinator: Arc<Coordinator>,
    /// Cancels the remote watch on drop.
    _watch: Option<DropGuard>,
}

impl MessageListener {
    /// Returns the `Notify` that is signaled when messages become ready.
    pub fn signal(&self) -> &tokio::sync::Notify {
        &self.notifier.signal
    }

    /// Returns a future that completes when a message may be available. It misses no notification
    /// from this call on, even before it is polled. A receive with an idempotency key passes its
    /// `request` id, and is also woken when another of its attempts leases messages
    /// [KeyedReceivesAreSerialized].
    pub fn wakeup(&self, request: Option<RequesterId>) -> impl Future<Output = ()> + Send + '_ {
        let mut ready = Box::pin(self.signal().notified());
        ready.as_mut().enable();
        let keyed = self.cell.as_ref().zip(request).map(|(cell, id)| cell.keyed_receives.join(id));
        let granted = keyed.map(|keyed| (keyed.granted.subscribe(), keyed));
        async move {
            let Some((mut granted, _keyed)) = granted else { return ready.await };
            tokio::select! {
                biased;
                () = ready => {}
                _ = granted.changed() => {}
            }
        }
    }

    /// Returns whether the local replica has no message for the consumer. Other replicas may have
    /// one.
    pub fn is_locally_empty(&self) -> bool {
        let is_empty = |stream: &mut Stream| {
            !stream.has_ready(self.reader) && stream.unread_after(self.reader).is_none()
        };
        self.side == Side::Ready && self.cell.as_ref().is_some_and(|cell| cell.decide(is_empty))
    }

    /// Returns whether notifications may have stopped, because they come from the local replica and
    /// new messages now go to other replicas.
    pub fn is_stale(&self, stream: &StreamRef) -> bool {
        self.cell.is_some() && matches!(self.coordinator.route_to_replica(stream), Route::Remote(_))
    }
}

impl Drop for MessageListener {
    fn drop(&mut self) {
        self.notifier.waiters.fetch_sub(1, Ordering::Relaxed);
        // This consumer may have taken a notification without acting on it, so pass it on to
        // another waiting consumer.
        if let Some(cell) = &self.cell {
            cell.notify(self.reader, self.side, 1);
        }
        metrics::gauge!("tertulia_consumers_waiting").decrement(1.0);
    }
}

/// Notifies waiting consumers of new messages.
pub struct Listeners {
    coordinator: Arc<Coordinator>,
    replica: Arc<Replica>,
    forwarder: Arc<Forwarder>,
}

impl Listeners {
    pub(crate) fn new(coordinator: &Arc<Coordinator>, forwarder: &Arc<Forwarder>) -> Arc<Self> {
        Arc::new(Self {
            coordinator: coordinator.clone(),
            replica: coordinator.replica().clone(),
            forwarder: forwarder.clone(),
        })
    }

    /// Starts listening for messages. Check for messages *after* this call, or one that arrives in
    /// between is missed.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the stream is deleted or unreadable.
    #[boxed]
    pub async fn listen(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        side: Side,
    ) -> Result<MessageListener, ReplicaError> {
        self.coordinator.preload(stream).await;
        let (cell, notifier, watch) = match self.coordinator.route_to_replica(stream) {
            Route::Local => {
                let cell = self.replica.cell(stream.generation).await?;
                let notifier = cell.notifier(reader, side);
                (Some(cell), notifier, None)
            }
            Route::Remote(nodes) => {
                let notifier = Arc::<Notifier>::default();
                let cancel = CancellationToken::new();
                self.watch(nodes, stream.clone(), reader, side, notifier.clone(), cancel.clone());
                (None, notifier, Some(cancel.drop_guard()))
            }
        };
        notifier.waiters.fetch_add(1, Ordering::Relaxed);
        // Lock the state without changing it. This marks the cell as active, so that maintenance
        // sees the waiting consumer.
        cell.iter().for_each(|cell| cell.decide(|_| ()));
        metrics::gauge!("tertulia_consumers_waiting").increment(1.0);
        let coordinator = self.coordinator.clone();
        Ok(MessageListener { cell, reader, side, notifier, coordinator, _watch: watch })
    }

    /// Signals the local notifier whenever a message may have become ready on a remote replica. The
    /// watch is renewed every few seconds, and fails over to another replica if its replica
    /// cannot serve the stream.
    fn watch(
        self: &Arc<Self>,
        nodes: Vec<NodeId>,
        stream: StreamRef,
        reader: SubscriptionId,
        side: Side,
        notifier: Arc<Notifier>,
        cancel: CancellationToken,
    ) {
        let listeners = self.clone();
        let watching = async move {
            loop {
                for node in &nodes {
                    loop {
                        let call = calls::watch(&stream, reader, side);
                        let result = listeners.forwarder.call_replica(*node, &stream, call).await;
                        // After a failure, a message may have arrived unnoticed.
                        notifier.signal.notify_one();
                        if result.is_err() {
                            break;
                        }
                    }
                }
                let jitter = listeners.coordinator.rng().duration_below(RETRY_DELAY);
                tokio::time::sleep(RETRY_DELAY + jitter).await;
            }
        };
        self.replica.spawn().task(Box::pin(async move {
            tokio::select! {
                () = watching => {}
                () = cancel.cancelled() => {}
            }
        }));
    }
}
