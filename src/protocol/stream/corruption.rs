//! Damage: holes, and what a replica may still claim after it has lost rows [R13].

use super::settle::SettleContext;
use super::{Position, Stream, StreamMeta};
use crate::crdt::context::DotSet;
use crate::crdt::dot::Dot;
use crate::op::Change;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::rules::{Rule, rule_on};

impl StreamMeta {
    /// The meta row of a replica that has lost rows, and still has the messages in `present`. A dot that is in the
    /// context without its message counts as settled, so only these stay in it.
    #[must_use]
    pub fn after_corruption(self, present: &DotSet) -> Self {
        let mut context = present.numbered();
        if !rule_on(Rule::CorruptReplicasGiveNoEvidence) {
            context.merge(&self.context);
        }
        Self { context, ..self }
    }
}

impl Stream {
    /// The holes: messages here whose payload cannot be read.
    #[must_use]
    pub fn corrupt_dots(&self) -> DotSet {
        self.corrupt.iter().map(|(_, dot)| *dot).collect()
    }

    /// The places of the holes, in order.
    pub fn corrupt_positions(&self) -> impl Iterator<Item = Position> + '_ {
        self.corrupt.iter().copied()
    }

    /// Gives up those of some messages that still are holes, for all readers. No other replica has them
    /// open, so each was either settled, or stored on this replica alone and never acknowledged to its
    /// sender. Returns how many.
    pub fn discard_corrupt(&mut self, lost: &DotSet, now_ms: u64) -> (usize, Vec<Change>) {
        let mut changes = Vec::new();
        let lost: Vec<_> =
            self.corrupt.iter().filter(|(_, dot)| lost.contains(*dot)).copied().collect();
        for position in &lost {
            for id in self.pending_readers(position.1) {
                self.settle_message(
                    *position,
                    &mut SettleContext::for_repair(id, now_ms, &mut changes),
                );
            }
        }
        (lost.len(), changes)
    }

    /// Whether a reader is done with a message that was here.
    #[must_use]
    pub fn is_settled(&self, reader: SubscriptionId, dot: Dot) -> bool {
        self.is_known(dot) && !self.is_pending(reader, dot)
    }
}
