//! Waiting for messages: at this node's replica, or at another's.

use super::Operations;
use super::wire::{Forwarded, Forwardee};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use crate::replica::stream_cell::{Bell, Side, StreamCell};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tertulia_base::ids::{NodeId, SubscriptionId};
use tertulia_base::limits::WATCH_TIME;
use tertulia_protocol::op::ReplicaRefusal;
use tertulia_protocol::stream::Stream;
use tokio_util::sync::{CancellationToken, DropGuard};

/// How long the answer of a watch may take on top of [`WATCH_TIME`].
const ANSWER_TIME: Duration = Duration::from_secs(2);
/// How long a node that cannot watch anywhere waits before it looks again, at least.
const BLIND_MS: u64 = 500;

/// A receiver that waits for messages of a stream.
pub struct Listening {
    /// The stream, where this node replicates it.
    cell: Option<Arc<StreamCell>>,
    reader: SubscriptionId,
    side: Side,
    bell: Arc<Bell>,
    operations: Arc<Operations>,
    /// Ends the watch at another node.
    _watch: Option<DropGuard>,
}

impl Listening {
    /// The bell that rings when messages become ready.
    #[must_use]
    pub fn bell(&self) -> &tokio::sync::Notify {
        &self.bell.news
    }

    /// Whether this node's replica has no message for the receiver. Other replicas may have one.
    #[must_use]
    pub fn has_none_here(&self) -> bool {
        let has_none = |stream: &mut Stream| {
            !stream.has_ready(self.reader) && stream.unread_after(self.reader).is_none()
        };
        self.side == Side::Ready && self.cell.as_ref().is_some_and(|cell| cell.decide(has_none))
    }

    /// Whether the bell may never ring again: it belongs to this node's replica, and new messages now go to
    /// others.
    #[must_use]
    pub fn is_deaf(&self, stream: &StreamRef) -> bool {
        self.cell.is_some()
            && matches!(self.operations.coordinator.to_replica(stream), Route::There(_))
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.bell.waiting.fetch_sub(1, Ordering::Relaxed);
        // The bell may have rung for this receiver, which leaves: another one that waits is woken in its
        // place.
        if let Some(cell) = &self.cell {
            cell.ring(self.reader, self.side, 1);
        }
        metrics::gauge!("tertulia_receivers_waiting").decrement(1.0);
    }
}

impl Operations {
    /// Listens for messages. Look for one *after* this call, or a message that comes in between is missed.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when the stream is gone or cannot be read.
    pub async fn listen(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        side: Side,
    ) -> Result<Listening, ReplicaRefusal> {
        self.coordinator.touch(stream).await;
        let (cell, bell, watch) = match self.coordinator.to_replica(stream) {
            Route::Here => {
                let cell = self.replica.cell(stream.generation).await?;
                let bell = cell.bell(reader, side);
                (Some(cell), bell, None)
            }
            Route::There(nodes) => {
                let (bell, end) = (Arc::<Bell>::default(), CancellationToken::new());
                self.watch(nodes, stream.clone(), (reader, side), bell.clone(), end.clone());
                (None, bell, Some(end.drop_guard()))
            }
        };
        bell.waiting.fetch_add(1, Ordering::Relaxed);
        // Any decision brings the stream to the notice of background work, which then sees the receiver.
        cell.iter().for_each(|cell| cell.decide(|_| ()));
        metrics::gauge!("tertulia_receivers_waiting").increment(1.0);
        let operations = self.clone();
        Ok(Listening { cell, reader, side, bell, operations, _watch: watch })
    }

    /// Rings a bell here when one may have rung at another node's replica. The watch is renewed every few
    /// seconds, at another replica when one is gone.
    fn watch(
        self: &Arc<Self>,
        nodes: Vec<NodeId>,
        stream: StreamRef,
        (reader, side): (SubscriptionId, Side),
        bell: Arc<Bell>,
        end: CancellationToken,
    ) {
        let operations = self.clone();
        let watching = async move {
            let mut nodes = nodes.into_iter().cycle();
            let mut node = nodes.next();
            while let Some(at) = node {
                let operation = Forwarded::Watch(stream.target(), reader, side);
                let watched = operations.hand_on(at, operation, WATCH_TIME + ANSWER_TIME).await;
                if !matches!(watched, Ok(Forwardee::Watched)) {
                    node = nodes.next();
                    let jitter = operations.coordinator.rng().below(BLIND_MS);
                    tokio::time::sleep(Duration::from_millis(BLIND_MS + jitter)).await;
                }
                bell.news.notify_one();
            }
        };
        self.replica.spawn().task(Box::pin(async move {
            tokio::select! {
                () = watching => {}
                () = end.cancelled() => {}
            }
        }));
    }
}
