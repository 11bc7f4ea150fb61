//! Which nodes have a vote on a stream: the replicas of its view, and no others.
//!
//! A node whose folder was wiped gets a new id and is no member. That it does not know a message is no
//! evidence that the message is settled [R1, F15].

use super::Replica;
use super::settings;
use super::stream_cell::StreamCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_metadata::layouts::InForce;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::layout::view::View;
use tertulia_protocol::message::envelope::Envelope;
use tertulia_protocol::op::{OpHeader, ReplicaRefusal, StoreOp};

impl Replica {
    /// Refuses if this node has no vote at all: a gateway decides nothing about streams.
    pub(crate) fn check_member(&self) -> Result<(), ReplicaRefusal> {
        if self.parts.layouts.votes() { Ok(()) } else { Err(ReplicaRefusal::NotMember) }
    }

    /// Refuses if this node is no replica of the stream: it has neither votes nor evidence to give.
    pub(crate) fn check_replica(&self, stream: Generation) -> Result<(), ReplicaRefusal> {
        self.check_member()?;
        let (layout, me) = (self.parts.layouts.now(), self.parts.node);
        let is_replica = match self.view_in(&layout, stream) {
            Some(view) => layout.is_in(&view, me),
            None => layout.seats.has(me),
        };
        if is_replica || !rule_on(Rule::OnlyReplicasGiveEvidence) {
            Ok(())
        } else {
            Err(ReplicaRefusal::NotMember)
        }
    }

    /// Refuses if this node is no replica of the stream, or its copy is damaged [R8].
    pub(crate) fn check_sound(&self, stream: Generation) -> Result<(), ReplicaRefusal> {
        self.check_replica(stream)?;
        if self.is_sound(stream) { Ok(()) } else { Err(ReplicaRefusal::Damaged) }
    }

    pub(crate) fn check_view(&self, header: &OpHeader) -> Result<(), ReplicaRefusal> {
        self.check_sound(header.stream)?;
        let votes_in = self.parts.layouts.now().votes_in;
        if header.view == votes_in { Ok(()) } else { Err(ReplicaRefusal::ViewChanged) }
    }

    /// The stream of an operation, for one of its replicas.
    pub(crate) async fn cell_of(
        &self,
        header: &OpHeader,
    ) -> Result<Arc<StreamCell>, ReplicaRefusal> {
        self.check_view(header)?;
        self.cell(header.stream).await
    }

    /// Refuses messages whose numbers were not drawn by a replica [R17]. Messages that come by repair or
    /// with a lease were checked when they were first stored.
    pub(crate) fn check_minters(&self, op: &StoreOp) -> Result<(), ReplicaRefusal> {
        let minter = |envelope: &Arc<Envelope>| match envelope.header.dot {
            Dot::Minted { node, .. } => Some(node),
            Dot::Keyed(_) | Dot::Derived { .. } => None,
        };
        // All messages of a batch are numbered by one node.
        let minters: BTreeSet<NodeId> = op.envelopes.iter().filter_map(minter).collect();
        let layout = self.parts.layouts.now();
        let view = self.view_in(&layout, op.header.stream);
        let is_replica = |node: NodeId| match &view {
            Some(view) => view.has(node),
            None => layout.seats.has(node),
        };
        let may = minters.into_iter().all(is_replica);
        if may { Ok(()) } else { Err(ReplicaRefusal::NotMember) }
    }

    /// Whether no other node has a complete copy of a stream.
    pub(crate) fn is_only_copy(&self, stream: Generation) -> bool {
        let layout = self.parts.layouts.now();
        let view = self.view_in(&layout, stream);
        view.map_or(layout.seats.len() == 1, |view| view.before().replicas() == [self.parts.node])
    }

    /// The view of a stream; `None` when every member replicates it. Also `None` when no record of it is
    /// here: [`Replica::cell`] refuses such a stream.
    fn view_in(&self, layout: &InForce, stream: Generation) -> Option<View> {
        let wanted = settings::replicas(&self.parts.catalog, stream)?;
        let is_everywhere = wanted >= layout.seats.len() && layout.seats.is_plain();
        (!is_everywhere).then(|| layout.placement.view_of(stream, wanted))
    }
}
