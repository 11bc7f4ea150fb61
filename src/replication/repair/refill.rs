//! The response to a damaged stream: this replica keeps what is intact, pulls the rest from the other replicas, and
//! only then votes again [R8].

use super::salvage::Copies;
use super::{PeerCopy, RepairAnswer, RepairRequest, Repairer};
use crate::quorum::coordinator::StreamRef;
use crate::replica::damaged::Stage;
use crate::replica::{Replica, settings};
use std::collections::BTreeMap;
use std::time::Duration;
use tertulia_base::clock::Clock;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::limits::{COMPARE_PERIOD, OPERATION_TIME};
use tertulia_protocol::stream::SubscriptionSet;

/// After this time all operations that had begun before are over, even if a clock runs a little fast.
const OPERATIONS_OVER: Duration = Duration::from_secs(OPERATION_TIME.as_secs() + 1);

impl Repairer {
    /// Worker: repairs damaged tables and streams. Runs for ever.
    pub(crate) async fn run_refills(&self) {
        let mut tried = None;
        loop {
            tokio::time::sleep(COMPARE_PERIOD).await;
            self.rebuild_tables(&mut tried).await;
            self.refill_damaged().await;
        }
    }

    /// Takes the next step in the repair of each damaged stream, as far as the other replicas respond.
    pub async fn refill_damaged(&self) {
        for (generation, stage) in self.replica.damaged().all() {
            let step = match self.coordinator.stream_of(generation) {
                Some(stream) => self.refill(&stream, stage).await,
                // The stream is deleted, and its rows with it.
                None => self.forget_damage(generation).await,
            };
            if let Err(reason) = step {
                tracing::debug!(reason, stream = %generation, "a damaged stream has to wait");
            }
        }
    }

    async fn refill(&self, stream: &StreamRef, stage: Stage) -> Result<(), &'static str> {
        let (replica, generation) = (&self.replica, stream.generation);
        if !stream.view.has(replica.node()) || settings::is_discarded(replica.catalog(), generation)
        {
            // Other nodes replicate the stream, or it is being deleted.
            self.clear(generation).await?;
            return self.forget_damage(generation).await;
        }
        replica.check_replica(generation).map_err(|_| "rows from an earlier layout are left")?;
        if replica.is_only_copy(generation) {
            return self.serve_remains(stream).await;
        }
        let mut others = stream.view.before().replicas();
        others.retain(|node| *node != replica.node());
        let sets = self.sets_at(generation, others).await;
        if !self.is_all_told(&stream.view, &sets.keys().copied().collect()) {
            return Err("too few undamaged replicas respond");
        }
        let Stage::Salvaged(since_ms) = stage else {
            return self.begin_refill(stream, Copies::Replicated, sets).await;
        };
        // What this replica has voted for has reached the others once those operations are over.
        let now_ms = self.coordinator.clock().boottime_ms();
        if Duration::from_millis(now_ms.saturating_sub(since_ms)) < OPERATIONS_OVER {
            return Ok(());
        }
        // This node's own copy may lack what it voted for.
        let mut from = BTreeMap::from([(replica.node(), PeerCopy::Partial)]);
        // Two passes: once its window has expired, a settlement only applies to a message already pulled.
        for node in sets.keys().chain(sets.keys()).copied() {
            match self.take_over(&stream.anew(), node).await {
                Ok(copy) => from.insert(node, copy),
                Err(_) => from.remove(&node),
            };
        }
        if !self.is_all_copied(stream, &from) {
            return Err("too few undamaged replicas respond");
        }
        if self.coordinator.layouts().now().id != stream.view.id() {
            return Err("the layout has changed meanwhile");
        }
        self.finish_refill(generation).await?;
        tracing::info!(stream = %generation, "repaired a damaged stream from the other replicas");
        Ok(())
    }

    /// The only copy of a stream goes on with what is intact.
    async fn serve_remains(&self, stream: &StreamRef) -> Result<(), &'static str> {
        let generation = stream.generation;
        // During a layout change, new replicas may have what is missing here. They must not take it for settled.
        let copies =
            if stream.view.replicas().len() > 1 { Copies::Replicated } else { Copies::Single };
        self.begin_refill(stream, copies, BTreeMap::new()).await?;
        self.replica.damaged().report_loss();
        let name = settings::name(self.replica.catalog(), generation);
        tracing::error!(name, stream = %generation,
            "the only copy of a queue or topic was damaged: messages, leases or keys may be lost");
        self.finish_refill(generation).await
    }

    /// Prepares a damaged stream to take in another store's copy, if that is undamaged. For `recover`.
    ///
    /// # Errors
    /// The reason, as a text for operators.
    pub async fn salvage_for(&self, stream: &StreamRef, other: NodeId) -> Result<(), &'static str> {
        if !self.replica.damaged().has(stream.generation) {
            return Ok(());
        }
        let sets = self.sets_at(stream.generation, vec![other]).await;
        if sets.is_empty() {
            return Ok(());
        }
        self.begin_refill(stream, Copies::Replicated, sets).await?;
        self.finish_refill(stream.generation).await
    }

    /// Makes the intact messages of a damaged stream in another member's store readable. For `recover`.
    ///
    /// # Errors
    /// The reason, as a text for operators.
    pub async fn salvage_source(
        &self,
        stream: &StreamRef,
        source: &Replica,
    ) -> Result<(), &'static str> {
        let set = settings::subscriptions(self.replica.catalog(), stream.generation);
        self.salvage(source, stream, Copies::Replicated, set.unwrap_or_default()).await?;
        source.damaged().forget(stream.generation);
        Ok(())
    }

    /// The subscription sets of those nodes that respond. A damaged replica does not.
    async fn sets_at(
        &self,
        stream: Generation,
        nodes: Vec<NodeId>,
    ) -> BTreeMap<NodeId, SubscriptionSet> {
        let mut sets = BTreeMap::new();
        for node in nodes {
            if let Ok(RepairAnswer::Set(set)) =
                self.ask_repair(node, RepairRequest::Set(stream)).await
            {
                sets.insert(node, set);
            }
        }
        sets
    }

    async fn begin_refill(
        &self,
        stream: &StreamRef,
        copies: Copies,
        sets: BTreeMap<NodeId, SubscriptionSet>,
    ) -> Result<(), &'static str> {
        let decided = settings::subscriptions(self.replica.catalog(), stream.generation);
        let newest = sets.into_values().chain(decided).max_by_key(|set| set.version);
        self.salvage(&self.replica, stream, copies, newest.unwrap_or_default()).await
    }

    async fn finish_refill(&self, generation: Generation) -> Result<(), &'static str> {
        self.replica.is_removed(generation).await?;
        if !self.replica.damaged().finish(generation) {
            return Err("another read has failed meanwhile");
        }
        self.resume(generation);
        Ok(())
    }

    /// For a stream whose rows are gone.
    async fn forget_damage(&self, generation: Generation) -> Result<(), &'static str> {
        self.replica.is_removed(generation).await?;
        self.replica.damaged().forget(generation);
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
