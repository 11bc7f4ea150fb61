//! Digests per slot: two replicas see in one call whether any of their streams differ.
//!
//! A stream that changes is compared at once ([`super::schedule`]). A replica that could not answer then,
//! as it did not know the queue yet or was no member, would not be asked again before the next change. So
//! all slots are compared now and then, by the digest that each stream had when it was last compared. Such
//! a digest may be out of date, and is no evidence: streams that seem to differ are compared as if they
//! had changed.

use super::Repairer;
use super::{RepairRequest, RepairResponse};
use crate::replica::Replica;
use crate::replica::slot_digests::SlotKey;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::{COMPARE_STREAMS_MAX, SLOT_STREAMS_MAX};
use tertulia_protocol::op::ReplicaError;

impl Replica {
    /// Whether so many streams are still to be compared with a peer that slots tell nothing new.
    fn has_repair_backlog(&self, peer: NodeId) -> bool {
        self.repair_queue().len_for(peer) > COMPARE_STREAMS_MAX
    }

    pub(crate) fn handle_slots(
        &self,
        peer: NodeId,
        peer_digests: &[(SlotKey, u64)],
    ) -> Result<RepairResponse, ReplicaError> {
        self.check_member()?;
        if self.has_repair_backlog(peer) {
            return Err(ReplicaError::Overloaded);
        }
        Ok(RepairResponse::Slots(self.slots().differing_slots(peer_digests, SLOT_STREAMS_MAX)))
    }
}

impl Repairer {
    /// Compares the slots that a peer replicates too, and notes the streams that seem to differ. Answers
    /// whether it came to the end.
    pub(crate) async fn compare_slots(&self, peer: NodeId) -> bool {
        let replica = &self.replica;
        if replica.has_repair_backlog(peer) {
            return false;
        }
        let mut remaining = replica.slots().digests();
        let layout = self.coordinator.layouts().current();
        remaining.retain(|(key, _)| {
            let view = layout.placement.view_of_slot(key.slot, key.replicas.into());
            view.contains(replica.node()) && view.contains(peer)
        });
        while !remaining.is_empty() {
            let request = RepairRequest::Slots(replica.node(), remaining.clone());
            let Ok(RepairResponse::Slots(differing)) = self.call_peer(peer, request).await else {
                return false;
            };
            let Some((last, _)) = differing.last() else { break };
            let Some(end) = remaining.iter().position(|(key, _)| key == last) else { return false };
            for (key, peer_digests) in &differing {
                for stream in replica.slots().differing_streams(*key, peer_digests) {
                    replica.repair_queue().push_for(peer, stream);
                }
            }
            remaining.drain(..=end);
        }
        true
    }
}
