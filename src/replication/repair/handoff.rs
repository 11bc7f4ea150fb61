//! Taking over a replica's part: repair towards a new layout [R2, R49].

use super::Repairer;
use super::{ATTEMPTS_MAX, PeerCopy, RepairAnswer, RepairError, RepairRequest};
use crate::quorum::coordinator::StreamRef;
use crate::replica::Replica;
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_protocol::layout::view::View;
use tertulia_protocol::op::ReplicaRefusal;
use tertulia_protocol::quorum::covers;
use tertulia_protocol::stream::{Idle, Stream};
use tertulia_store::WriteClass;

/// Streams that are read from the disk at once for one answer.
const LOADED_AT_ONCE: usize = 32;

impl Replica {
    /// Answers what this replica knows of those streams in which nothing is open. All of it is durable
    /// here.
    pub(crate) async fn tell_idle(
        &self,
        streams: Vec<Generation>,
    ) -> Result<RepairAnswer, ReplicaRefusal> {
        let telling = streams.into_iter().map(|stream| async move {
            self.check_sound(stream).ok()?;
            let cell = self.cell(stream).await.ok()?;
            let idle = self.look(&cell, |state, now_ms| state.idle(now_ms))?;
            self.keep_digest(stream, idle.summary.clone().digest());
            Some(idle)
        });
        // Streams that are not in memory are read from the disk.
        let told = stream::iter(telling).buffered(LOADED_AT_ONCE).collect().await;
        self.store().barrier().await.map_err(|_| ReplicaRefusal::Stopping)?;
        Ok(RepairAnswer::Idle(told))
    }
}

impl Repairer {
    /// Whether the nodes in `by` together have all that the replicas before a change of the layout have
    /// decided. Replicas whose disks are lost and given up do not count as missing.
    #[must_use]
    pub fn is_all_told(&self, view: &View, by: &BTreeSet<NodeId>) -> bool {
        covers(&view.before(), by) || self.is_none_left(view, |node| by.contains(node))
    }

    /// Whether this node has all of a stream that the replicas before a change have decided, after it has
    /// copied from these replicas. A damaged copy may lack what it voted for, so it counts only if no other
    /// replica is left to ask [R13].
    #[must_use]
    pub fn is_all_copied(&self, stream: &StreamRef, from: &BTreeMap<NodeId, PeerCopy>) -> bool {
        let is_whole = |node: &NodeId| match *node == self.replica.node() {
            true => self.is_whole_here(stream.generation),
            false => from[node] == PeerCopy::Whole,
        };
        covers(&stream.view.before(), &from.keys().copied().filter(is_whole).collect())
            || self.is_none_left(&stream.view, |node| from.contains_key(node))
    }

    /// Whether each replica before a change was asked, or is lost and given up.
    fn is_none_left(&self, view: &View, is_asked: impl Fn(&NodeId) -> bool) -> bool {
        let now = self.coordinator.layouts().now();
        let is_lost = |node: &NodeId| {
            let change = now.seats.change.as_ref();
            change.is_some_and(|it| it.lost.contains(node)) && !self.coordinator.is_up(*node)
        };
        view.before().replicas().iter().all(|node| is_asked(node) || is_lost(node))
    }

    /// Whether no damage is known in this node's copy of a stream.
    fn is_whole_here(&self, stream: Generation) -> bool {
        let is_whole = |state: &mut Stream| state.count_holes() == 0;
        !self.replica.damaged().has(stream)
            && self.replica.loaded_cell(stream).is_none_or(|cell| cell.decide(is_whole))
    }

    /// Copies from another replica all that this node needs to become a replica of a stream: what repair
    /// brings, and the running leases. Returns whether that replica could give all of its messages.
    ///
    /// # Errors
    /// [`RepairError`]; what was taken over stays, and doing it again is safe.
    pub async fn take_over(
        &self,
        stream: &StreamRef,
        from: NodeId,
    ) -> Result<PeerCopy, RepairError> {
        let cell = self.replica.cell(stream.generation).await?;
        let (copy, is_same_set) = self.take_in_from(stream, from, false).await?;
        if !is_same_set {
            // Its settlements could not be compared [R36]. Repair brings it the newer set soon.
            return Err(RepairError::NoAnswer);
        }
        for reader in cell.decide(|state| state.readers()) {
            self.take_over_leases(&cell, from, reader).await?;
        }
        Ok(copy)
    }

    /// Takes over many streams at once: those in which nothing is open at the other replica. Returns which
    /// these were.
    ///
    /// # Errors
    /// [`RepairError`]; what was taken over stays, and doing it again is safe.
    pub async fn take_over_idle(
        &self,
        streams: Vec<Generation>,
        from: NodeId,
    ) -> Result<Vec<Generation>, RepairError> {
        if streams.is_empty() {
            return Ok(streams);
        }
        let request = RepairRequest::Idle(streams.clone());
        let RepairAnswer::Idle(told) = self.ask_repair(from, request).await? else {
            return Err(RepairError::NoAnswer);
        };
        let taking = streams.into_iter().zip(told).filter_map(|(stream, idle)| {
            let idle = idle?;
            Some(async move { self.take_in_idle(stream, &idle).await.then_some(stream) })
        });
        Ok(join_all(taking).await.into_iter().flatten().collect())
    }

    async fn take_in_idle(&self, stream: Generation, idle: &Idle) -> bool {
        let replica = &self.replica;
        if idle.is_unused() && matches!(replica.cell_if_loaded(stream).await, Ok(None)) {
            // Neither side needs to compare what was never used.
            if !replica.has_digest(stream) {
                replica.keep_digest(stream, idle.summary.clone().digest());
            }
            return true;
        }
        let Ok(cell) = replica.cell(stream).await else { return false };
        let size = (WriteClass::Reserve, (2 + idle.tops.len()) * ROW_BYTES);
        let merge = |state: &mut Stream, now_ms| match state.merge_idle(idle, now_ms) {
            Some(changes) => (true, changes),
            None => (false, Vec::new()),
        };
        let is_taken = replica.take_in(&cell, size, merge).await.unwrap_or(false);
        if is_taken {
            replica.digest(&cell);
        }
        is_taken
    }

    async fn take_over_leases(
        &self,
        cell: &Arc<StreamCell>,
        from: NodeId,
        reader: SubscriptionId,
    ) -> Result<(), RepairError> {
        let mut after = None;
        loop {
            let request = RepairRequest::Leases(cell.generation, reader, after);
            let RepairAnswer::Leases(leases) = self.ask_repair(from, request).await? else {
                return Err(RepairError::NoAnswer);
            };
            let size = (WriteClass::Reserve, (1 + leases.attempts.len()) * ROW_BYTES);
            self.replica
                .take_in(cell, size, |state, now_ms| {
                    ((), state.merge_leases(reader, &leases, now_ms))
                })
                .await?;
            match leases.attempts.last() {
                Some(last) if leases.attempts.len() >= ATTEMPTS_MAX => after = Some(last.place.1),
                _ => return Ok(()),
            }
        }
    }
}
