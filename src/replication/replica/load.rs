//! Loads streams from the disk into memory on first use.

use super::Replica;
use super::scan::LoadError;
use super::stream_cell::StreamCell;
use super::{scan, settings};
use std::fmt::Display;
use std::sync::Arc;
use tertulia_base::env::blocking;
use tertulia_base::ids::Generation;
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::stream::LoadedStream;
use tertulia_protocol::stream::Stream;

impl Replica {
    /// The stream in memory, loaded on first touch.
    ///
    /// # Errors
    /// [`ReplicaError::Sealed`] when no record knows the generation: data is made on a positive record
    /// only [F20]; [`ReplicaError::Corrupt`] when it cannot be read.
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

    /// The stream if it is in memory or is being loaded; `None` otherwise, and then it is not loaded.
    pub(crate) async fn cell_if_loaded(
        &self,
        generation: Generation,
    ) -> Result<Option<Arc<StreamCell>>, ReplicaError> {
        let Some(slot) = self.loaded.slot(generation, || false) else { return Ok(None) };
        slot.get_or_try_init(|| self.load(generation)).await.cloned().map(Some)
    }

    /// Reads all rows of a stream but its payloads, to find damage. The stream may be in use.
    pub(crate) async fn verify_rows(&self, generation: Generation) -> Result<(), ReplicaError> {
        let store = self.deps.store.clone();
        let (kind, _) = self.bounds(generation).ok_or(ReplicaError::Sealed)?;
        let read = move || scan::read_rows(&store, generation, kind).map(drop);
        blocking(&*self.deps.spawn, read)
            .await
            .map_err(|error| self.handle_read_error(generation, &error))
    }

    /// The stream as it is on the disk, and the service clock's time of that.
    async fn read(&self, generation: Generation) -> Result<(Stream, u64), ReplicaError> {
        let store = self.deps.store.clone();
        let (kind, _) = self.bounds(generation).ok_or(ReplicaError::Sealed)?;
        // The stream may have been in memory before: what it decided then must be on the disk before it is
        // read.
        store.barrier().await.map_err(|_| ReplicaError::Stopping)?;
        let read = move || scan::load(&store, generation, kind);
        let loaded = match blocking(&*self.deps.spawn, read).await {
            Ok(loaded) => loaded,
            Err(error) => return Err(self.handle_read_error(generation, &error)),
        };
        let (now_ms, offset) = self.clocks();
        let identity = (self.deps.node, self.deps.incarnation);
        let rules = |id| settings::reader_rules(&self.deps.catalog, generation, id);
        let mut stream =
            Stream::load(identity, kind, LoadedStream { offset, ..loaded }, now_ms, &rules);

        stream.reserve_sequence(self.loaded.last_sequence(generation));
        Ok((stream, now_ms))
    }

    /// The response to a failed read: this replica stops voting on the stream until it has copied it again [R8].
    pub(crate) fn handle_read_error(
        &self,
        generation: Generation,
        error: &LoadError,
    ) -> ReplicaError {
        if !error.is_corruption() {
            return ReplicaError::Stopping;
        }
        self.mark_corrupt(generation, error);
        ReplicaError::Corrupt
    }

    /// Stops voting on a stream, and reports why.
    pub(crate) fn mark_corrupt(&self, generation: Generation, error: &dyn Display) {
        if self.corruption().mark_unreadable(generation) {
            let name = settings::name(&self.deps.catalog, generation);
            tracing::error!(%error, name, stream = %generation, "found a corrupt queue or topic on this disk");
            // Receivers that wait here have to move to another replica.
            if let Some(cell) = self.loaded_cell(generation) {
                cell.notify_all();
            }
        }
    }

    async fn load(&self, generation: Generation) -> Result<Arc<StreamCell>, ReplicaError> {
        let (stream, now_ms) = self.read(generation).await?;
        let has_unswept = !stream.unswept_readers().is_empty();
        let (budget, maintenance_queue) = (self.budget.clone(), self.maintenance_queue().clone());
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

    /// Replaces the state of a stream in memory by what is on the disk, also for those that hold its cell.
    pub(crate) async fn reload(&self, generation: Generation) -> Result<(), ReplicaError> {
        let Some(cell) = self.cell_if_loaded(generation).await? else { return Ok(()) };
        let (stream, _) = self.read(generation).await?;
        cell.decide(|state| *state = stream);
        *cell.confirmed_at.lock().await = None;
        *cell.set_confirmed_at.lock().await = None;
        cell.notify_all();
        Ok(())
    }
}
