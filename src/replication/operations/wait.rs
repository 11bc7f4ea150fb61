//! Waiting for messages: at this node's replica, or at another's.

use super::Operations;
use super::wire::{ForwardRequest, ForwardResult};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use crate::replica::stream_cell::{Notifier, Side, StreamCell};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tertulia_base::ids::{NodeId, SubscriptionId};
use tertulia_base::limits::WATCH_TIMEOUT;
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::stream::Stream;
use tokio_util::sync::{CancellationToken, DropGuard};

/// How long the answer of a watch may take on top of [`WATCH_TIMEOUT`].
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node that cannot watch anywhere waits before it looks again, at least.
const RETRY_DELAY_MS: u64 = 500;

/// A receiver that waits for messages of a stream.
pub struct MessageListener {
    /// The stream, where this node replicates it.
    cell: Option<Arc<StreamCell>>,
    reader: SubscriptionId,
    side: Side,
    notifier: Arc<Notifier>,
    operations: Arc<Operations>,
    /// Ends the watch at another node.
    _watch: Option<DropGuard>,
}

impl MessageListener {
    /// The bell that rings when messages become ready.
    #[must_use]
    pub fn notify(&self) -> &tokio::sync::Notify {
        &self.notifier.signal
    }

    /// Whether this node's replica has no message for the receiver. Other replicas may have one.
    #[must_use]
    pub fn is_locally_empty(&self) -> bool {
        let is_empty = |stream: &mut Stream| {
            !stream.has_ready(self.reader) && stream.unread_after(self.reader).is_none()
        };
        self.side == Side::Ready && self.cell.as_ref().is_some_and(|cell| cell.decide(is_empty))
    }

    /// Whether the bell may never ring again: it belongs to this node's replica, and new messages now go to
    /// others.
    #[must_use]
    pub fn is_stale(&self, stream: &StreamRef) -> bool {
        self.cell.is_some()
            && matches!(self.operations.coordinator.route_to_replica(stream), Route::Remote(_))
    }
}

impl Drop for MessageListener {
    fn drop(&mut self) {
        self.notifier.waiters.fetch_sub(1, Ordering::Relaxed);
        // The bell may have rung for this receiver, which leaves: another one that waits is woken in its
        // place.
        if let Some(cell) = &self.cell {
            cell.notify(self.reader, self.side, 1);
        }
        metrics::gauge!("tertulia_consumers_waiting").decrement(1.0);
    }
}

impl Operations {
    /// Listens for messages. Look for one *after* this call, or a message that comes in between is missed.
    ///
    /// # Errors
    /// [`ReplicaError`], when the stream is gone or cannot be read.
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
                let (notifier, cancel) = (Arc::<Notifier>::default(), CancellationToken::new());
                self.watch(nodes, stream.clone(), (reader, side), notifier.clone(), cancel.clone());
                (None, notifier, Some(cancel.drop_guard()))
            }
        };
        notifier.waiters.fetch_add(1, Ordering::Relaxed);
        // Any decision brings the stream to the notice of background work, which then sees the receiver.
        cell.iter().for_each(|cell| cell.decide(|_| ()));
        metrics::gauge!("tertulia_consumers_waiting").increment(1.0);
        let operations = self.clone();
        Ok(MessageListener { cell, reader, side, notifier, operations, _watch: watch })
    }

    /// Rings a bell here when one may have rung at another node's replica. The watch is renewed every few
    /// seconds, at another replica when one is gone.
    fn watch(
        self: &Arc<Self>,
        nodes: Vec<NodeId>,
        stream: StreamRef,
        (reader, side): (SubscriptionId, Side),
        notifier: Arc<Notifier>,
        cancel: CancellationToken,
    ) {
        let operations = self.clone();
        let watching = async move {
            let mut nodes = nodes.into_iter().cycle();
            let mut node = nodes.next();
            while let Some(target) = node {
                let operation = ForwardRequest::Watch(stream.version(), reader, side);
                let result =
                    operations.forward(target, operation, WATCH_TIMEOUT + RESPONSE_TIMEOUT).await;
                if !matches!(result, Ok(ForwardResult::Watched)) {
                    node = nodes.next();
                    let jitter = operations.coordinator.rng().below(RETRY_DELAY_MS);
                    tokio::time::sleep(Duration::from_millis(RETRY_DELAY_MS + jitter)).await;
                }
                notifier.signal.notify_one();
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
