//! Gives up damaged messages that no other replica has [R13].

use super::Repairer;
use super::{RepairAnswer, RepairRequest};
use crate::quorum::coordinator::StreamRef;
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use std::sync::Arc;
use tertulia_base::ids::NodeId;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_store::WriteClass;

/// Messages checked in one call.
const IDS_MAX: usize = 1_000;

impl Repairer {
    /// Checks with the other replicas the holes that repair has not filled for a while.
    pub(crate) async fn check_holes(&self) {
        for cell in self.replica.in_need_of_upkeep() {
            let lasting = cell.lasting_holes();
            if !lasting.is_empty()
                && let Some(stream) = self.coordinator.stream_of(cell.generation)
            {
                self.give_up_holes(&stream, &cell, lasting).await;
            }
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
            return self.read_holes_again(stream, cell).await;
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

    /// Fills the holes that can be read after all, because the read error was transient.
    async fn read_holes_again(&self, stream: &StreamRef, cell: &Arc<StreamCell>) {
        let places: Vec<_> = cell.decide(|state| state.hole_places().take(IDS_MAX).collect());
        let mut after = None;
        loop {
            let mut left: Vec<_> = places.iter().copied().filter(|it| Some(*it) > after).collect();
            let read = self.replica.give_found(cell, move || Ok((std::mem::take(&mut left), None)));
            let Ok(RepairAnswer::Messages(messages, next)) = read.await else { return };
            if self.take_messages(stream, cell, messages).await.is_err() || next.is_none() {
                return;
            }
            after = next;
        }
    }

    /// Which of some messages another replica has open; `None`: it does not respond, or has another subscription set.
    async fn open_at(&self, node: NodeId, cell: &Arc<StreamCell>, dots: &DotSet) -> Option<DotSet> {
        let generation = cell.generation;
        let summary = self.ask_repair(node, RepairRequest::Summary(generation)).await.ok()?;
        let RepairAnswer::Summary(theirs) = summary else { return None };
        if theirs.set != cell.decide(|state| state.set().mark()) {
            return None;
        }
        let mut open = theirs.open_for_anybody().intersection(dots);
        let keyed: Vec<KeyedId> = dots.keyed().collect();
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
