//! Loads streams from the disk into memory on first use.

use super::Replica;
use super::scan::LoadError;
use super::stream_cell::StreamCell;
use super::{scan, settings};
use std::fmt::Display;
use std::sync::Arc;
use tertulia_base::ids::Generation;
use tertulia_base::seams::blocking;
use tertulia_protocol::op::ReplicaRefusal;
use tertulia_protocol::stream::Loaded;
use tertulia_protocol::stream::Stream;

impl Replica {
    /// The stream in memory, loaded on first touch.
    ///
    /// # Errors
    /// [`ReplicaRefusal::Sealed`] when no record knows the generation: data is made on a positive record
    /// only [F20]; [`ReplicaRefusal::Damaged`] when it cannot be read.
    pub async fn cell(&self, generation: Generation) -> Result<Arc<StreamCell>, ReplicaRefusal> {
        if self.damaged().is_unreadable(generation) {
            return Err(ReplicaRefusal::Damaged);
        }
        let may_be = || self.bounds(generation).is_some();
        let slot = self.loaded.slot(generation, may_be).ok_or(ReplicaRefusal::Sealed)?;
        if let Some(cell) = slot.get() {
            return Ok(cell.clone());
        }
        slot.get_or_try_init(|| self.load(generation)).await.cloned()
    }

    /// The stream if it is in memory or is being loaded; `None` otherwise, and then it is not loaded.
    pub(crate) async fn cell_if_loaded(
        &self,
        generation: Generation,
    ) -> Result<Option<Arc<StreamCell>>, ReplicaRefusal> {
        let Some(slot) = self.loaded.slot(generation, || false) else { return Ok(None) };
        slot.get_or_try_init(|| self.load(generation)).await.cloned().map(Some)
    }

    /// Reads all rows of a stream but its payloads, to find damage. The stream may be in use.
    pub(crate) async fn verify_rows(&self, generation: Generation) -> Result<(), ReplicaRefusal> {
        let store = self.parts.store.clone();
        let (kind, _) = self.bounds(generation).ok_or(ReplicaRefusal::Sealed)?;
        let read = move || scan::read_rows(&store, generation, kind).map(drop);
        blocking(&*self.parts.spawn, read)
            .await
            .map_err(|error| self.note_unread(generation, &error))
    }

    /// The stream as it is on the disk, and the service clock's time of that.
    async fn read(&self, generation: Generation) -> Result<(Stream, u64), ReplicaRefusal> {
        let store = self.parts.store.clone();
        let (kind, _) = self.bounds(generation).ok_or(ReplicaRefusal::Sealed)?;
        // The stream may have been in memory before: what it decided then must be on the disk before it is
        // read.
        store.barrier().await.map_err(|_| ReplicaRefusal::Stopping)?;
        let read = move || scan::load(&store, generation, kind);
        let loaded = match blocking(&*self.parts.spawn, read).await {
            Ok(loaded) => loaded,
            Err(error) => return Err(self.note_unread(generation, &error)),
        };
        let (now_ms, offset) = self.clocks();
        let me = (self.parts.node, self.parts.boot);
        let rules = |id| settings::reader(&self.parts.catalog, generation, id);
        let mut stream = Stream::load(me, kind, Loaded { offset, ..loaded }, now_ms, &rules);

        stream.has_drawn(self.loaded.drawn(generation));
        Ok((stream, now_ms))
    }

    /// The response to a failed read: this replica stops voting on the stream until it has copied it again [R8].
    pub(crate) fn note_unread(&self, generation: Generation, error: &LoadError) -> ReplicaRefusal {
        if !error.is_damage() {
            return ReplicaRefusal::Stopping;
        }
        self.note_damaged(generation, error);
        ReplicaRefusal::Damaged
    }

    /// Stops voting on a stream, and reports why.
    pub(crate) fn note_damaged(&self, generation: Generation, error: &dyn Display) {
        if self.damaged().note(generation) {
            let name = settings::name(&self.parts.catalog, generation);
            tracing::error!(%error, name, stream = %generation, "a queue or topic is damaged on this disk");
            // Receivers that wait here have to move to another replica.
            if let Some(cell) = self.loaded_cell(generation) {
                cell.ring_all();
            }
        }
    }

    async fn load(&self, generation: Generation) -> Result<Arc<StreamCell>, ReplicaRefusal> {
        let (stream, now_ms) = self.read(generation).await?;
        let unswept = !stream.unswept().is_empty();
        let (budget, left_over) = (self.budget.clone(), self.left_over().clone());
        let owner = settings::owner(self.catalog(), generation);
        let cell = Arc::new(StreamCell::new(
            generation,
            owner,
            stream,
            budget,
            left_over,
            self.used.clone(),
        ));
        if unswept {
            cell.note_left_over();
        }
        if let Some(at_ms) = cell.wake(now_ms) {
            self.parts.lapses.watch(&cell, at_ms);
        }
        Ok(cell)
    }

    /// Replaces the state of a stream in memory by what is on the disk, also for those that hold its cell.
    pub(crate) async fn reload(&self, generation: Generation) -> Result<(), ReplicaRefusal> {
        let Some(cell) = self.cell_if_loaded(generation).await? else { return Ok(()) };
        let (stream, _) = self.read(generation).await?;
        cell.decide(|state| *state = stream);
        *cell.confirmed.lock().await = None;
        *cell.set_confirmed.lock().await = None;
        cell.ring_all();
        Ok(())
    }
}
