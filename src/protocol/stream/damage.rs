//! Messages in doubt. If the name of a damaged row cannot be read, every message that is known here and not
//! stored may have been lost with it [R13]. Until the other replicas have reported which were lost, this
//! replica gives no evidence about any of them.

use super::settle::Settling;
use super::{Stream, push_once};
use crate::crdt::context::DotSet;
use crate::crdt::dot::Dot;
use crate::op::Change;
use tertulia_base::ids::SubscriptionId;

impl Stream {
    /// Puts every known message that is not stored here in doubt, if the name of a damaged row could not be
    /// read.
    pub(super) fn begin_to_doubt(&mut self) {
        if !self.is_suspect {
            return;
        }
        self.doubted = self.context.clone();
        for id in self.identities.ids() {
            self.doubted.insert(Dot::Keyed(id));
        }
        self.doubted.subtract(&self.sizes.dots());
    }

    /// The holes: messages here whose payload cannot be read.
    #[must_use]
    pub fn holes(&self) -> DotSet {
        self.holes.iter().map(|(_, dot)| *dot).collect()
    }

    /// Gives up those of some messages that still are holes, for all readers. No other replica has them
    /// open, so each was either settled, or stored on this replica alone and never acknowledged to its
    /// sender. Returns how many.
    pub fn give_up_holes(&mut self, lost: &DotSet, now_ms: u64) -> (usize, Vec<Change>) {
        let mut changes = Vec::new();
        let lost: Vec<_> =
            self.holes.iter().filter(|(_, dot)| lost.contains(*dot)).copied().collect();
        for place in &lost {
            for id in self.open_for_whom(place.1) {
                self.finish(*place, &mut Settling::of_repair(id, now_ms, &mut changes));
            }
        }
        (lost.len(), changes)
    }

    /// What is in doubt.
    #[must_use]
    pub fn doubted(&self) -> &DotSet {
        &self.doubted
    }

    /// Whether a reader is done with a message that was here.
    #[must_use]
    pub fn is_done(&self, reader: SubscriptionId, dot: Dot) -> bool {
        self.is_known(dot) && !self.is_open(reader, dot) && !self.is_doubted(dot)
    }

    pub(super) fn is_doubted(&self, dot: Dot) -> bool {
        self.is_suspect && self.doubted.contains(dot)
    }

    /// Resolves doubts by what each of the other replicas has open. A message that all of them have open
    /// was lost here, and repair brings it back; one that none of them has open is settled; the rest stays
    /// in doubt. By now the others must know of everything that was decided with this replica's vote before
    /// the doubts began.
    pub fn resolve(&mut self, open: &[DotSet]) -> Vec<Change> {
        let mut changes = Vec::new();
        let Some((first, rest)) = open.split_first() else { return changes };
        let (mut lost, mut settled) = (self.doubted.intersection(first), self.doubted.clone());
        for open in rest {
            lost = lost.intersection(open);
        }
        for open in open {
            settled.subtract(open);
        }
        // The lost messages leave the context, but their numbers must not be drawn again.
        self.has_drawn(self.minted());
        if !lost.is_empty() {
            self.context.subtract(&lost);
            push_once(&mut changes, Change::PutMeta);
        }
        for id in lost.keyed() {
            if self.identities.remove(id) {
                changes.push(Change::DeleteIdentity(id));
            }
        }
        self.doubted.subtract(&lost);
        self.doubted.subtract(&settled);
        self.is_suspect = !self.doubted.is_empty();
        changes
    }
}
