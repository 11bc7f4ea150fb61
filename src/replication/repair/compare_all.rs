//! Digests per slot: two replicas see in one call whether any of their streams differ.
//!
//! A stream that changes is compared at once ([`super::schedule`]). A replica that could not answer then,
//! as it did not know the queue yet or was no member, would not be asked again before the next change. So
//! all slots are compared now and then, by the digest that each stream had when it was last compared. Such
//! a digest may be out of date, and is no evidence: streams that seem to differ are compared as if they
//! had changed.

use super::Repairer;
use super::{RepairAnswer, RepairRequest};
use crate::replica::Replica;
use crate::replica::slot_digests::Placed;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::{COMPARE_STREAMS_MAX, SLOT_STREAMS_MAX};
use tertulia_protocol::op::ReplicaRefusal;

impl Replica {
    /// Whether so many streams are still to be compared with a peer that slots tell nothing new.
    fn is_comparing_many(&self, peer: NodeId) -> bool {
        self.unrepaired().len_for(peer) > COMPARE_STREAMS_MAX
    }

    pub(crate) fn slots_apart(
        &self,
        asker: NodeId,
        asked: &[(Placed, u64)],
    ) -> Result<RepairAnswer, ReplicaRefusal> {
        self.check_member()?;
        if self.is_comparing_many(asker) {
            return Err(ReplicaRefusal::Overloaded);
        }
        Ok(RepairAnswer::Slots(self.slots().apart(asked, SLOT_STREAMS_MAX)))
    }
}

impl Repairer {
    /// Compares the slots that a peer replicates too, and notes the streams that seem to differ. Answers
    /// whether it came to the end.
    pub(crate) async fn compare_slots(&self, peer: NodeId) -> bool {
        let replica = &self.replica;
        if replica.is_comparing_many(peer) {
            return false;
        }
        let mut left = replica.slots().digests();
        let layout = self.coordinator.layouts().now();
        left.retain(|(at, _)| {
            let view = layout.placement.view_of_slot(at.slot, at.copies.into());
            view.has(replica.node()) && view.has(peer)
        });
        while !left.is_empty() {
            let question = RepairRequest::Slots(replica.node(), left.clone());
            let Ok(RepairAnswer::Slots(apart)) = self.ask_repair(peer, question).await else {
                return false;
            };
            let Some((last, _)) = apart.last() else { break };
            let Some(end) = left.iter().position(|(at, _)| at == last) else { return false };
            for (at, theirs) in &apart {
                for stream in replica.slots().differing(*at, theirs) {
                    replica.unrepaired().note_for(peer, stream);
                }
            }
            left.drain(..=end);
        }
        true
    }
}
