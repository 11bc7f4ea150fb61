//! Damaged streams are copied anew from the other replicas.

use super::{PeerCopy, RepairAnswer, RepairRequest, Repairer};
use crate::quorum::coordinator::StreamRef;
use crate::replica::damaged::{Stage, mark};
use crate::replica::settings;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tertulia_base::clock::Clock;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::limits::{COMPARE_PERIOD, OPERATION_TIME};

/// After this time all operations that had begun before are over, even if a clock runs a little fast.
const OPERATIONS_OVER: Duration = Duration::from_secs(OPERATION_TIME.as_secs() + 1);

impl Repairer {
    /// Worker: copies damaged streams anew. Runs for ever.
    pub(crate) async fn run_renewals(&self) {
        let mut tried = None;
        loop {
            tokio::time::sleep(COMPARE_PERIOD).await;
            self.rebuild_tables(&mut tried).await;
            self.renew_damaged().await;
        }
    }

    /// Copies damaged streams anew, as far as the other replicas answer.
    pub async fn renew_damaged(&self) {
        let damaged = self.replica.damaged();
        for (generation, stage) in damaged.all() {
            let renewed = match self.coordinator.stream_of(generation) {
                Some(stream) => self.renew(&stream, stage).await,
                // The stream is deleted, and its rows with it.
                None => self.is_renewed(generation).await,
            };
            if let Err(obstacle) = renewed {
                tracing::debug!(obstacle, stream = %generation, "a damaged stream has to wait");
            }
        }
    }

    async fn renew(&self, stream: &StreamRef, stage: Stage) -> Result<(), &'static str> {
        let (replica, generation) = (&self.replica, stream.generation);
        if !stream.view.has(replica.node()) || settings::is_discarded(replica.catalog(), generation)
        {
            // Other nodes replicate the stream, or it is being deleted.
            self.clear(generation).await?;
            return self.is_renewed(generation).await;
        }
        let (before, mut others) = (stream.view.before(), BTreeSet::new());
        for node in before.replicas().into_iter().filter(|node| *node != replica.node()) {
            if self.is_sure(node, generation).await {
                others.insert(node);
            }
        }
        if !self.is_all_told(&stream.view, &others) {
            // What can still be read here may be the only copy of something.
            return Err("too few other replicas answer that are sound");
        }
        let now_ms = self.coordinator.clock().boottime_ms();
        let Stage::Removed(since_ms) = stage else {
            // The mark is durable first: from now on this replica has less than it has voted for.
            replica.write(mark(generation)).await?;
            self.clear(generation).await?;
            replica.damaged().put(generation, Some(Stage::Removed(now_ms)));
            return Ok(());
        };
        // What this replica has voted for has reached the others once those operations are over.
        if Duration::from_millis(now_ms.saturating_sub(since_ms)) < OPERATIONS_OVER {
            return Ok(());
        }
        let mut from = BTreeMap::new();
        for node in others {
            if let Ok(copy) = self.take_over(&stream.anew(), node).await {
                from.insert(node, copy);
            }
        }
        // This node's own rows are removed: it has nothing to add.
        from.insert(replica.node(), PeerCopy::Suspect);
        if !self.is_all_copied(stream, &from) {
            return Err("too few of the other replicas answer");
        }
        if self.coordinator.layouts().now().id != stream.view.id() {
            return Err("the layout has changed meanwhile");
        }
        replica.is_removed(generation).await?;
        if !replica.damaged().finish(generation) {
            return Err("another read has failed meanwhile");
        }
        self.resume(generation);
        tracing::info!(stream = %generation, "a damaged stream is copied anew");
        Ok(())
    }

    /// Removes this node's rows of a damaged stream, if another replica has an undamaged copy to replace
    /// them.
    ///
    /// # Errors
    /// The obstacle, as a text for operators.
    pub async fn leave_to(&self, stream: Generation, other: NodeId) -> Result<(), &'static str> {
        if !self.replica.damaged().has(stream) || !self.is_sure(other, stream).await {
            return Ok(());
        }
        self.clear(stream).await?;
        self.is_renewed(stream).await
    }

    /// Whether another replica answers for a stream, and has no damaged row of which the message is
    /// unknown.
    async fn is_sure(&self, node: NodeId, stream: Generation) -> bool {
        let summary = self.ask_repair(node, RepairRequest::Summary(stream)).await;
        matches!(summary, Ok(RepairAnswer::Summary(summary)) if !summary.is_suspect)
    }

    async fn is_renewed(&self, generation: Generation) -> Result<(), &'static str> {
        let replica = &self.replica;
        replica.is_removed(generation).await?;
        replica.damaged().put(generation, None);
        self.resume(generation);
        Ok(())
    }

    /// Has repair and waiting receivers look at a stream that is no longer damaged.
    fn resume(&self, generation: Generation) {
        self.replica.unrepaired().note(generation);
        if let Some(cell) = self.replica.loaded_cell(generation) {
            cell.ring_all();
        }
    }
}
