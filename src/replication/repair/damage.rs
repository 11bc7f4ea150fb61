//! What becomes of damaged messages. Where a damaged row did not tell its name, all other replicas are
//! asked what was lost with it [R13]; where it did, whether any of them still has that message.

use super::Repairer;
use super::{RepairAnswer, RepairRequest};
use crate::quorum::coordinator::StreamRef;
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use std::sync::Arc;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::OPERATION_TIME;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_store::WriteClass;

/// Names asked about in one call.
const IDS_MAX: usize = 1_000;

impl Repairer {
    /// Finds out what was lost with damaged rows of the streams in memory, as far as the other replicas
    /// answer.
    pub(crate) async fn resolve_doubts(&self) {
        for cell in self.replica.in_need_of_upkeep() {
            let lasting = cell.lasting_holes();
            if !lasting.is_empty()
                && let Some(stream) = self.coordinator.stream_of(cell.generation)
            {
                self.give_up_holes(&stream, &cell, lasting).await;
            }
            // What this replica voted for before it loaded the stream has reached the others after that
            // time.
            let doubted = cell.decide(|stream| stream.doubted().clone());
            if doubted.is_empty() || cell.loaded_at.elapsed() < OPERATION_TIME {
                continue;
            }
            if let Some(stream) = self.coordinator.stream_of(cell.generation) {
                self.resolve_doubts_of(&stream, &cell, &doubted).await;
            }
        }
    }

    async fn resolve_doubts_of(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        doubted: &DotSet,
    ) {
        let replica = &self.replica;
        let mut open = Vec::new();
        for node in stream.view.replicas().into_iter().filter(|node| *node != replica.node()) {
            let Some(theirs) = self.open_at(node, cell, doubted).await else { return };
            open.push(theirs);
        }
        let size = (WriteClass::Reserve, 16 * ROW_BYTES);
        let resolved = replica.take_in(cell, size, |state, _| {
            let before = state.doubted().len();
            let changes = state.resolve(&open);
            (before - state.doubted().len(), changes)
        });
        if let Ok(resolved @ 1..) = resolved.await {
            // Lost messages are pulled at the next comparison.
            replica.unrepaired().note(cell.generation);
            tracing::info!(resolved, stream = %cell.generation, "others told what a damaged row was");
        }
    }

    /// Gives up damaged messages that no other replica has open: they would block their groups for ever.
    /// Those that another replica has are pulled from there.
    async fn give_up_holes(&self, stream: &StreamRef, cell: &Arc<StreamCell>, mut lost: DotSet) {
        let (replica, asked) = (&self.replica, lost.clone());
        let mut others = stream.view.replicas();
        others.retain(|node| *node != replica.node());
        if others.is_empty() {
            // This is the only copy: an operator has to decide about what is lost.
            return;
        }
        for node in others {
            let Some(theirs) = self.open_at(node, cell, &asked).await else { return };
            lost.subtract(&theirs);
        }
        let size = (WriteClass::Reserve, 16 * ROW_BYTES);
        let given_up =
            replica.take_in(cell, size, |state, now_ms| state.give_up_holes(&lost, now_ms));
        if let Ok(given_up @ 1..) = given_up.await {
            tracing::warn!(given_up, stream = %cell.generation,
                "damaged messages that no other replica has are given up [R13]");
        }
    }

    /// Which of some messages another replica has open; `None`: it does not answer, or cannot tell itself.
    async fn open_at(
        &self,
        node: NodeId,
        cell: &Arc<StreamCell>,
        doubted: &DotSet,
    ) -> Option<DotSet> {
        let generation = cell.generation;
        let summary = self.ask_repair(node, RepairRequest::Summary(generation)).await.ok()?;
        let RepairAnswer::Summary(theirs) = summary else { return None };
        if theirs.is_suspect || theirs.set != cell.decide(|state| state.set().mark()) {
            return None;
        }
        let mut open = theirs.open_for_anybody().intersection(doubted);
        let keyed: Vec<KeyedId> = doubted.keyed().collect();
        for ids in keyed.chunks(IDS_MAX) {
            let settled = self.ask_repair(node, RepairRequest::Settled(generation, ids.to_vec()));
            let RepairAnswer::Settled(settled) = settled.await.ok()? else { return None };
            for (id, is_settled) in ids.iter().zip(settled) {
                if !is_settled {
                    open.insert(Dot::Keyed(*id));
                }
            }
        }
        Some(open)
    }
}
