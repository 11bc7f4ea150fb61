//! Counts the *imports* of a dead-letter queue: the dead letters that links have moved into it.

use crate::crdt::context::DotSet;
use crate::crdt::dot::{Dot, KeyedId};
use crate::message::envelope::Original;
use std::collections::BTreeMap;
use tertulia_base::ids::LinkId;

/// A reader's pending imports.
#[derive(Debug, Default)]
pub(super) struct Imports {
    /// The link of each import whose id is a hash. Other ids contain their link.
    keyed: BTreeMap<KeyedId, LinkId>,
    /// The number of imports from each link. No entry is 0.
    by_link: BTreeMap<LinkId, u64>,
    count: u64,
}

impl Imports {
    fn link_of(&self, dot: Dot) -> Option<LinkId> {
        match dot {
            Dot::Sequenced { .. } => None,
            Dot::Derived { link, .. } => link.may_carry_dead_letters().then_some(link),
            Dot::Keyed(id) => self.keyed.get(&id).copied(),
        }
    }

    /// Returns whether a pending message is an import.
    pub(super) fn contains(&self, dot: Dot) -> bool {
        self.link_of(dot).is_some()
    }

    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn by_link(&self) -> Vec<(LinkId, u64)> {
        self.by_link.iter().map(|(link, count)| (*link, *count)).collect()
    }

    /// Counts a message that has become pending, if it is an import.
    pub(super) fn insert(&mut self, dot: Dot, original: Option<&Original>) {
        if let (Dot::Keyed(id), Some(link)) = (dot, original.and_then(|it| it.dead_letter_link)) {
            self.keyed.insert(id, link);
        }
        if let Some(link) = self.link_of(dot) {
            *self.by_link.entry(link).or_default() += 1;
            self.count += 1;
        }
    }

    /// Stops counting a message that is no longer pending.
    pub(super) fn remove(&mut self, dot: Dot) {
        let Some(link) = self.link_of(dot) else { return };
        if let Dot::Keyed(id) = dot {
            self.keyed.remove(&id);
        }
        if let Some(count) = self.by_link.get_mut(&link) {
            *count -= 1;
            self.count -= 1;
            if *count == 0 {
                self.by_link.remove(&link);
            }
        }
    }

    /// Counts the imports in `pending` from scratch. The keyed ones must have been inserted.
    pub(super) fn recount(&mut self, pending: &DotSet) {
        self.keyed.retain(|id, _| pending.contains(Dot::Keyed(*id)));
        let derived = pending.origins().filter_map(|origin| {
            let (link, _) = origin.route?;
            link.may_carry_dead_letters().then(|| (link, pending.len_of(origin)))
        });
        self.by_link.clear();
        for (link, count) in derived.chain(self.keyed.values().map(|link| (*link, 1))) {
            *self.by_link.entry(link).or_default() += count;
        }
        self.count = self.by_link.values().sum();
    }
}
