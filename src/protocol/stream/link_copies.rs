//! Copies whose names are hashes: those that moves make, and those that links make of keyed messages and of copies.
//!
//! A copy is remembered until its original cannot be copied again [F17]. Time alone does not decide that:
//! an original that waits behind an obstacle, or on a node that is down, may be copied again long after the
//! first copy was made. So all replicas of the original are asked, and asked again when every request that
//! was under way the first time has ended [R54].

use super::Stream;
use super::reader::Reader;
use crate::crdt::dot::{Dot, KeyedId};
use crate::message::envelope::Original;
use std::ops::Bound;
use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;

/// How long after an original was found to be over it is asked about again, in ms: longer than an
/// operation lives.
const RECHECK_DELAY_MS: u64 = 15_000;

/// Copies looked at in one go.
const SCAN_BATCH: usize = 4_096;

impl Stream {
    /// Copies after the given one that are settled here and whose originals are to be asked about; and the
    /// copy to go on after, `None` at the end.
    #[must_use]
    pub fn copies_to_check(
        &self,
        after: Option<KeyedId>,
        now_ms: u64,
    ) -> (Vec<(KeyedId, Arc<Original>)>, Option<KeyedId>) {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let (mut due, mut last, mut scanned) = (Vec::new(), None, 0);
        for (id, settled_at_ms) in
            self.identities.copies.range((from, Bound::Unbounded)).take(SCAN_BATCH)
        {
            (last, scanned) = (Some(*id), scanned + 1);
            let Some(identity) = self.identities.get(*id) else { continue };
            let is_due =
                *settled_at_ms == 0 || settled_at_ms.saturating_add(RECHECK_DELAY_MS) <= now_ms;
            if let Some(original) = identity.original.as_ref().filter(|_| is_due)
                && self.is_finished(*id, identity, now_ms)
            {
                due.push((*id, original.clone()));
            }
        }
        (due, last.filter(|_| scanned == SCAN_BATCH))
    }

    /// Takes in which originals are settled at all their replicas. Returns the copies that can be
    /// forgotten: those whose originals were also settled at an earlier check.
    pub fn record_originals(&mut self, reports: &[(KeyedId, bool)], now_ms: u64) -> Vec<KeyedId> {
        let mut retirable = Vec::new();
        for (id, is_settled) in reports {
            let Some(settled_at_ms) = self.identities.copies.get_mut(id) else { continue };
            match (*is_settled, *settled_at_ms) {
                (false, _) => *settled_at_ms = 0,
                (true, 0) => *settled_at_ms = now_ms.max(1),
                (true, since_ms) if since_ms.saturating_add(RECHECK_DELAY_MS) <= now_ms => {
                    retirable.push(*id)
                }
                (true, _) => {}
            }
        }
        retirable
    }

    /// Whether a message may be a dead letter that a link has moved here. Reads no payload.
    #[must_use]
    pub fn may_be_dead_letter(&self, dot: Dot) -> bool {
        match dot {
            Dot::Sequenced { .. } => false,
            Dot::Derived { link, .. } => link.may_carry_dead_letters(),
            Dot::Keyed(id) => {
                let original = self.identities.get(id).and_then(|it| it.original.as_ref());
                original.is_some_and(|it| it.is_dead_letter)
            }
        }
    }

    /// Whether [`Self::may_be_dead_letter`] holds for any message that a reader has open.
    #[must_use]
    pub fn may_have_dead_letters(&self, id: SubscriptionId) -> bool {
        let Some(Reader { pending, .. }) = self.readers.get(&id) else { return false };
        let mut links = pending.origins().filter_map(|origin| origin.route);
        let mut copies = self.identities.copies.keys().map(|id| Dot::Keyed(*id));
        links.any(|(link, _)| link.may_carry_dead_letters())
            || copies.any(|dot| pending.contains(dot) && self.may_be_dead_letter(dot))
    }

    /// Whether each of some messages is not open for a reader here.
    #[must_use]
    pub fn are_not_pending(&self, reader: SubscriptionId, dots: &[Dot]) -> Vec<bool> {
        dots.iter().map(|dot| !self.is_pending(reader, *dot)).collect()
    }
}
