//! Loads streams from disk into memory on first use.

use super::Replica;
use super::scan::LoadError;
use super::stream_cell::StreamCell;
use super::{scan, settings};
use std::fmt::Display;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::env::blocking;
use tertulia_base::ids::Generation;
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::stream::Stream;

impl Replica {
    /// Returns a stream's cell, loading it on first use.
    ///
    /// # Errors
    /// Returns [`ReplicaError::Sealed`] if the generation has no metadata record, because data is
    /// created only for an existing record [StaleRecordsAreNotUsed]. Returns
    /// [`ReplicaError::Corrupt`] if the stream cannot be read.
    #[inline]
    pub async fn cell(&self, generation: Generation) -> Result<Arc<StreamCell>, ReplicaError> {
        if self.corruption().is_unreadable(generation) {
            return Err(ReplicaError::Corrupt);
        }
        let may_create = || self.bounds(generation).is_some();
        let slot = self.loaded.slot(generation, may_create).ok_or(ReplicaError::Sealed)?;
        if let Some(cell) = slot.get() {
            return Ok(cell.clone());
        }
        slot.get_or_try_init(|| self.load(generation)).await.cloned()
    }

    /// Returns a stream's cell if it is in memory or being loaded. Otherwise returns `None` without
    /// loading it.
    pub(crate) async fn cell_if_loaded(
        &self,
        generation: Generation,
    ) -> Result<Option<Arc<StreamCell>>, ReplicaError> {
        let Some(slot) = self.loaded.slot(generation, || false) else { return Ok(None) };
        slot.get_or_try_init(|| self.load(generation)).await.cloned().map(Some)
    }

    /// Reads all rows of a stream except its payloads, to detect corruption. The stream may be in
    /// use.
    pub(crate) async fn verify_rows(&self, generation: Generation) -> Result<(), ReplicaError> {
        let store = self.deps.store.clone();
        let (kind, _) = self.bounds(generation).ok_or(ReplicaError::Sealed)?;
        let read = move || scan::read_rows(&store, generation, kind).map(drop);
        blocking(&*self.deps.spawn, read)
            .await
            .map_err(|error| self.handle_read_error(generation, &error))
    }

    /// Reads a stream from disk. Also returns the service clock's time at which it was loaded.
    async fn read(&self, generation: Generation) -> Result<(Stream, u64), ReplicaError> {
        let store = self.deps.store.clone();
        let (kind, _) = self.bounds(generation).ok_or(ReplicaError::Sealed)?;
        // If the stream was in memory before, its earlier decisions must reach the disk before it
        // is read.
        store.barrier().await.map_err(|_| ReplicaError::Stopping)?;
        let read = move || scan::load(&store, generation, kind);
        let mut loaded = match blocking(&*self.deps.spawn, read).await {
            Ok(loaded) => loaded,
            Err(error) => return Err(self.handle_read_error(generation, &error)),
        };
        let (now_ms, offset) = self.clocks();
        let rules = |id| settings::reader_rules(&self.deps.catalog, generation, id);
        loaded.offset = offset;
        loaded.clock_resumed_ms = self.deps.service_clock.resumed_ms();
        let mut stream =
            Stream::load(self.deps.node, self.deps.incarnation, kind, loaded, now_ms, &rules);

        stream.reserve_sequence(self.loaded.last_sequence(generation));
        if let Some(buckets) = self.loaded.take_token_buckets(generation) {
            stream.restore_token_buckets(buckets, now_ms);
        }
        Ok((stream, now_ms))
    }

    /// Handles a failed read. On corruption, this replica stops voting on the stream until it has
    /// copied it again [CorruptReplicasDoNotVote].
    pub(crate) fn handle_read_error(
        &self,
        generation: Generation,
        error: &LoadError,
    ) -> ReplicaError {
        if let LoadError::UnknownFormat(error) = error {
            let name = settings::name(&self.deps.catalog, generation);
            tracing::error!(%error, name, stream = %generation, "cannot read a message on this disk");
            // The request fails, but nothing is marked, because repair may discard corrupt data.
            return ReplicaError::Corrupt;
        }
        if !error.is_corruption() {
            return ReplicaError::Stopping;
        }
        self.mark_corrupt(generation, error);
        ReplicaError::Corrupt
    }

    /// Marks a stream as corrupt, which stops this replica from voting on it, and logs the cause.
    pub(crate) fn mark_corrupt(&self, generation: Generation, error: &dyn Display) {
        if self.corruption().mark_unreadable(generation) {
            let name = settings::name(&self.deps.catalog, generation);
            tracing::error!(%error, name, stream = %generation, "found a corrupt queue or topic on this disk");
            // Consumers waiting on this node must move to another replica.
            if let Some(cell) = self.loaded_cell(generation) {
                cell.notify_all();
            }
        }
    }

    #[boxed]
    async fn load(&self, generation: Generation) -> Result<Arc<StreamCell>, ReplicaError> {
        let (stream, now_ms) = self.read(generation).await?;
        let has_unswept = !stream.unswept_readers().is_empty();
        let budget = self.budget.clone();
        let maintenance_queue = self.maintenance_queue().clone();
        let owner = settings::owner(self.catalog(), generation);
        let cell = Arc::new(StreamCell::new(
            generation,
            owner,
            stream,
            budget,
            maintenance_queue,
            self.active.clone(),
        ));
        if has_unswept {
            cell.schedule_maintenance();
        }
        if let Some(at_ms) = cell.wake(now_ms) {
            self.deps.timers.set(&cell, at_ms);
        }
        Ok(cell)
    }

    /// Reloads a stream's in-memory state from disk. Existing references to its cell see the new
    /// state.
    pub(crate) async fn reload(&self, generation: Generation) -> Result<(), ReplicaError> {
        let Some(cell) = self.cell_if_loaded(generation).await? else { return Ok(()) };
        let (stream, _) = self.read(generation).await?;
        cell.decide(|state| *state = stream);
        cell.majority_sync.reset().await;
        cell.subscriptions_sync.reset().await;
        cell.notify_all();
        Ok(())
    }
}
