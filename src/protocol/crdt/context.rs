//! The causal context: the set of dots that a replica has seen in a stream. The context doubles as
//! the tombstone set: a dot that is in the context but has no payload is settled, or is a corrupt
//! message, which repair restores (ContextRequiresPayload, CorruptIsNotAbsent).
//!
//! Each incarnation of a node is a new origin. An origin can be *retired*, together with all
//! earlier incarnations of its node that have the same `route` (link and hop). All their sequence
//! numbers then count as seen, whether or not they were allocated, and a single entry represents
//! them all (ContextsAreCompacted).

use super::dot::{Dot, KeyedId, Origin};
use super::interval_set::IntervalSet;
use crate::fixed::fixed_struct;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::{Incarnation, NodeId};

/// A set of dots, grouped by origin. Merging two sets takes their union.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DotSet {
    /// The sequence numbers of sequenced and derived dots. No interval set is empty. A retired
    /// origin maps to [`IntervalSet::all`], which also covers the earlier incarnations, so those
    /// have no entry.
    #[serde(deserialize_with = "deserialize_canonical")]
    numbered: BTreeMap<Origin, IntervalSet>,
    keyed: BTreeSet<KeyedId>,
}

fixed_struct!(Encode for DotSet { numbered, keyed });

impl DotSet {
    /// Creates an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a dot and returns whether it was new.
    pub fn insert(&mut self, dot: Dot) -> bool {
        match (dot.origin(), dot) {
            // Sequence numbers start at 1.
            (Some((_, 0)), _) => false,
            (Some((origin, seq)), _) => match self.numbered.get_mut(&origin) {
                Some(set) => !set.is_all() && set.insert(seq),
                None => {
                    !self.is_retired(origin) && self.numbered.entry(origin).or_default().insert(seq)
                }
            },
            (None, Dot::Keyed(id)) => self.keyed.insert(id),
            (None, _) => false,
        }
    }

    /// Removes a dot and returns whether it was present. A context loses a dot only if no other
    /// replica has seen it (DiscardedMessagesAreForgotten).
    pub fn remove(&mut self, dot: Dot) -> bool {
        match (dot.origin(), dot) {
            (Some((origin, seq)), _) => {
                let Some(set) = self.numbered.get_mut(&origin) else { return false };
                let removed = set.remove(seq);
                if set.is_empty() {
                    self.numbered.remove(&origin);
                }
                removed
            }
            (None, Dot::Keyed(id)) => self.keyed.remove(&id),
            (None, _) => false,
        }
    }

    /// Returns whether the set contains `dot`.
    pub fn contains(&self, dot: Dot) -> bool {
        match (dot.origin(), dot) {
            // Only an origin without an entry can have been retired by a later incarnation.
            (Some((origin, seq)), _) => match self.numbered.get(&origin) {
                Some(set) => set.contains(seq) || set.is_all(),
                None => self.is_retired(origin),
            },
            (None, Dot::Keyed(id)) => self.keyed.contains(&id),
            (None, _) => false,
        }
    }

    /// Returns the origins of all numbered dots, except retired origins.
    pub fn origins(&self) -> impl Iterator<Item = Origin> + '_ {
        self.numbered.iter().filter(|(_, set)| !set.is_all()).map(|(origin, _)| *origin)
    }

    /// Retires an origin, along with every earlier incarnation of its node that has the same
    /// `route`.
    pub fn retire(&mut self, origin: Origin) {
        if self.is_retired(origin) {
            return;
        }
        let earlier: Vec<Origin> = self.incarnations(origin).map(|(key, _)| *key).collect();
        for key in earlier {
            self.numbered.remove(&key);
        }
        self.numbered.insert(origin, IntervalSet::all());
    }

    /// Returns an estimate of the memory that the set takes. Visits each origin.
    pub fn memory_bytes(&self) -> usize {
        const ORIGIN_BYTES: usize = 320;
        const ENTRY_BYTES: usize = 32;
        let intervals: usize = self.numbered.values().map(IntervalSet::interval_count).sum();
        self.numbered.len() * ORIGIN_BYTES + (intervals + self.keyed.len()) * ENTRY_BYTES
    }

    /// Returns whether any origin is retired.
    pub fn has_retired(&self) -> bool {
        self.numbered.values().any(IntervalSet::is_all)
    }

    /// Returns whether `origin` is retired.
    pub fn is_retired(&self, origin: Origin) -> bool {
        self.last_retired(origin).is_some_and(|retired| retired.incarnation >= origin.incarnation)
    }

    /// Returns the latest retired origin with the same node and `route` as `origin`.
    fn last_retired(&self, origin: Origin) -> Option<Origin> {
        // Earlier incarnations have no entry, so only the first entry can be retired.
        let (first, set) =
            self.incarnations(Origin { incarnation: Incarnation(u64::MAX), ..origin }).next()?;
        set.is_all().then_some(*first)
    }

    /// Returns the entries with the same node and `route` as `last`, up to and including `last`.
    fn incarnations(&self, last: Origin) -> impl Iterator<Item = (&Origin, &IntervalSet)> {
        self.numbered.range(Origin { incarnation: Incarnation(0), ..last }..=last)
    }

    /// Returns the sequence numbers of `origin` in `1..=up_to` that are missing from the set, as
    /// ascending intervals.
    pub fn gaps(&self, origin: Origin, up_to: u64) -> impl Iterator<Item = (u64, u64)> + '_ {
        static NONE: IntervalSet = IntervalSet::new();
        let up_to = if self.is_retired(origin) { 0 } else { up_to };
        self.numbered.get(&origin).unwrap_or(&NONE).gaps(up_to)
    }

    /// Returns whether the set contains all sequence numbers of `origin` in `first..=last`.
    pub fn has_range(&self, origin: Origin, first: u64, last: u64) -> bool {
        self.numbered.get(&origin).is_some_and(|set| set.covers(first, last))
            || self.is_retired(origin)
    }

    /// Returns whether the set contains any sequence number of `origin` in `first..=last`.
    pub fn overlaps(&self, origin: Origin, first: u64, last: u64) -> bool {
        self.numbered.get(&origin).is_some_and(|set| set.overlaps(first, last))
            || self.is_retired(origin)
    }

    /// Returns the sequence numbers of `origin`, as ascending intervals.
    pub fn intervals(&self, origin: Origin) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.numbered.get(&origin).into_iter().flat_map(IntervalSet::intervals)
    }

    /// Returns the whole intervals of `origin` that contain a number in `first..=last`.
    pub fn overlapping(
        &self,
        origin: Origin,
        first: u64,
        last: u64,
    ) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.numbered.get(&origin).into_iter().flat_map(move |set| set.overlapping(first, last))
    }

    /// Returns the intervals of all origins. That of a retired origin starts at 0.
    pub fn ranges(&self) -> impl Iterator<Item = (Origin, u64, u64)> + '_ {
        self.numbered
            .iter()
            .flat_map(|(origin, set)| set.intervals().map(|it| (*origin, it.0, it.1)))
    }

    /// Returns the highest sequence number of each origin that is not retired.
    pub fn maxima(&self) -> impl Iterator<Item = (Origin, u64)> + '_ {
        self.origins().filter_map(|origin| Some((origin, self.numbered[&origin].max()?)))
    }

    /// Returns the number of intervals of all origins, which determines the encoded size.
    pub fn interval_count(&self) -> usize {
        self.numbered.values().map(IntervalSet::interval_count).sum()
    }

    /// Removes all sequence numbers of `origin`.
    pub fn remove_origin(&mut self, origin: Origin) {
        self.numbered.remove(&origin);
    }

    /// Adds the sequence numbers of `origin` in `first..=last`.
    pub fn insert_range(&mut self, origin: Origin, first: u64, last: u64) {
        if first <= last && !self.is_retired(origin) {
            self.numbered.entry(origin).or_default().insert_range(first, last);
        }
    }

    /// Returns the lowest sequence number of `origin` in the set.
    pub fn min_seq(&self, origin: Origin) -> Option<u64> {
        self.numbered.get(&origin)?.intervals().next().map(|(first, _)| first)
    }

    /// Returns the highest sequence number among the sequenced dots of a node's incarnation, or 0
    /// if it has none or is retired.
    pub fn max_seq(&self, node: NodeId, incarnation: Incarnation) -> u64 {
        let set = self.numbered.get(&Origin { route: None, node, incarnation });
        set.filter(|set| !set.is_all()).and_then(IntervalSet::max).unwrap_or(0)
    }

    /// Returns the highest incarnation seen for `node`. Store requests from a lower one are
    /// rejected (RejectOldIncarnations).
    pub fn max_incarnation(&self, node: NodeId) -> Option<Incarnation> {
        let origin =
            |incarnation| Origin { route: None, node, incarnation: Incarnation(incarnation) };
        let range = origin(0)..=origin(u64::MAX);
        self.numbered.range(range).next_back().map(|(origin, _)| origin.incarnation)
    }

    /// Iterates over all dots, except those of retired origins, whose allocated range is unknown.
    pub fn iter(&self) -> impl Iterator<Item = Dot> + '_ {
        let numbered =
            self.numbered.iter().filter(|(_, set)| !set.is_all()).flat_map(|(origin, set)| {
                set.intervals().flat_map(|(first, last)| first..=last).map(|seq| origin.dot(seq))
            });
        numbered.chain(self.keyed.iter().map(|id| Dot::Keyed(*id)))
    }

    /// Returns the number of dots, excluding those of retired origins.
    pub fn len(&self) -> u64 {
        self.numbered.values().map(dot_count).sum::<u64>() + self.keyed.len() as u64
    }

    /// Returns the number of dots of one origin, or 0 if it is retired.
    pub fn len_of(&self, origin: Origin) -> u64 {
        self.numbered.get(&origin).map_or(0, dot_count)
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.numbered.is_empty() && self.keyed.is_empty()
    }

    /// Removes every dot that is in `other` and returns how many were removed. A retired origin is
    /// left intact unless it is also retired in `other`.
    pub fn subtract(&mut self, other: &Self) -> u64 {
        let mut removed = 0;
        for (origin, set) in &other.numbered {
            if set.is_all() {
                let retired: Vec<Origin> =
                    self.incarnations(*origin).map(|(key, _)| *key).collect();
                for key in retired {
                    removed += self.numbered.remove(&key).as_ref().map_or(0, dot_count);
                }
            } else if let Some(numbers) =
                self.numbered.get_mut(origin).filter(|numbers| !numbers.is_all())
            {
                removed += numbers.subtract(set);
                if numbers.is_empty() {
                    self.numbered.remove(origin);
                }
            }
        }

        for id in &other.keyed {
            removed += u64::from(self.keyed.remove(id));
        }
        removed
    }

    /// Adds all dots of `other`. The merge is commutative, associative and idempotent.
    pub fn merge(&mut self, other: &Self) {
        for (origin, set) in &other.numbered {
            if set.is_all() {
                self.retire(*origin);
            } else if !self.is_retired(*origin) {
                self.numbered.entry(*origin).or_default().merge(set);
            }
        }
        self.keyed.extend(other.keyed.iter().copied());
    }

    /// Returns the dots that are in both sets.
    pub fn intersection(&self, other: &Self) -> Self {
        let mut result = Self::new();
        for (origin, set) in &self.numbered {
            let common = match other.last_retired(*origin) {
                // The intersection retires only the incarnations that both sets have retired.
                Some(retired) if set.is_all() && retired < *origin => {
                    result.numbered.insert(retired, IntervalSet::all());
                    continue;
                }
                Some(retired) if retired >= *origin => set.clone(),
                _ if set.is_all() => continue,
                _ => {
                    other.numbered.get(origin).map_or(IntervalSet::new(), |it| set.intersection(it))
                }
            };
            if !common.is_empty() {
                result.numbered.insert(*origin, common);
            }
        }

        // Add the other set's dots from origins that are retired in this set.
        let covered =
            |(origin, set): &(&Origin, &IntervalSet)| !set.is_all() && self.is_retired(**origin);
        let covered = other.numbered.iter().filter(covered);
        result.numbered.extend(covered.map(|(origin, set)| (*origin, set.clone())));

        result.keyed = self.keyed.intersection(&other.keyed).copied().collect();
        result
    }

    /// Returns a copy of the set without its keyed dots.
    pub fn numbered(&self) -> Self {
        Self { numbered: self.numbered.clone(), keyed: BTreeSet::new() }
    }

    /// Returns the ids of the keyed dots.
    pub fn keyed(&self) -> impl Iterator<Item = KeyedId> + '_ {
        self.keyed.iter().copied()
    }
}

fn dot_count(set: &IntervalSet) -> u64 {
    if set.is_all() { 0 } else { set.len() }
}

/// Deserializes the numbered dots. Only the canonical form is accepted, because equal sets must
/// have equal digests.
fn deserialize_canonical<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<Origin, IntervalSet>, D::Error> {
    let numbered = BTreeMap::<Origin, IntervalSet>::deserialize(deserializer)?;
    let mut previous: Option<Origin> = None;
    for (origin, set) in &numbered {
        let is_first = previous.is_none_or(|it| (it.route, it.node) != (origin.route, origin.node));
        if set.is_empty() || (set.contains(0) && !(set.is_all() && is_first)) {
            return Err(D::Error::custom(
                "invalid dot set: an origin is empty, has sequence number 0, or is retired twice",
            ));
        }
        previous = Some(*origin);
    }
    Ok(numbered)
}

impl FromIterator<Dot> for DotSet {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        let mut set = Self::new();
        for dot in dots {
            set.insert(dot);
        }
        set
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;
    use tertulia_base::ids::LinkId;
    use tertulia_base::sizes::assert_size;

    #[test]
    fn encoded_context_is_small() {
        let bytes = |set: &DotSet| postcard::to_stdvec(set).unwrap().len();
        let origin = |incarnation| Origin {
            route: None,
            node: NodeId(u64::MAX),
            incarnation: Incarnation(incarnation),
        };
        let mut set = DotSet::new();
        set.insert_range(origin(12), 1, 1_000_000);
        let one_interval = bytes(&set);
        assert_size("a million messages from one incarnation", one_interval, 18);
        set.insert_range(origin(12), 1_000_002, 2_000_000);
        assert_size("an additional interval", bytes(&set) - one_interval, 6);
        let two_intervals = bytes(&set);
        set.retire(origin(13));
        assert!(
            bytes(&set) <= two_intervals + 8,
            "size with retired incarnations: {}",
            bytes(&set)
        );
    }

    fn dot(n: u64) -> Dot {
        let sequenced =
            Dot::Sequenced { node: NodeId(n % 3), incarnation: Incarnation(n % 2), seq: n / 6 + 1 };
        match n % 5 {
            0 => Dot::Keyed(KeyedId([u8::try_from(n).unwrap(); 16])),
            1 => sequenced.derive_copy(LinkId([1; 16]), 1),
            _ => sequenced,
        }
    }

    /// Builds a set in which numbers below 90 represent dots and the rest represent retired
    /// origins.
    fn set(numbers: &[u64]) -> DotSet {
        let mut set = DotSet::new();
        for n in numbers {
            match n.checked_sub(90) {
                None => _ = set.insert(dot(*n)),
                Some(n) => {
                    let route = (n % 4 == 0).then_some((LinkId([1; 16]), 1));
                    set.retire(Origin {
                        route,
                        node: NodeId(n % 3),
                        incarnation: Incarnation(n / 3 % 2),
                    });
                }
            }
        }
        set
    }

    proptest! {
        #[test]
        fn union_is_a_join(a in prop::collection::vec(0..102u64, 0..40),
                           b in prop::collection::vec(0..102u64, 0..40),
                           c in prop::collection::vec(0..102u64, 0..40)) {
            let join = |left: &DotSet, right: &DotSet| { let mut left = left.clone(); left.merge(right); left };
            let a = set(&a);
            let b = set(&b);
            let c = set(&c);
            prop_assert_eq!(join(&a, &b), join(&b, &a));
            prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
            prop_assert_eq!(join(&a, &a), a.clone());
            for n in 0..90 {
                let expected = a.contains(dot(n)) || b.contains(dot(n));
                prop_assert_eq!(join(&a, &b).contains(dot(n)), expected);
            }
        }

        #[test]
        fn intersection_contains_common_dots(a in prop::collection::vec(0..102u64, 0..60),
                                             b in prop::collection::vec(0..102u64, 0..60)) {
            let a = set(&a);
            let b = set(&b);
            let result = a.intersection(&b);
            prop_assert_eq!(&result, &b.intersection(&a));
            for n in 0..90 {
                let expected = a.contains(dot(n)) && b.contains(dot(n));
                prop_assert_eq!(result.contains(dot(n)), expected);
            }
        }

        #[test]
        fn subtract_removes_exactly_the_common_dots(a in prop::collection::vec(0..90u64, 0..60),
                                                    b in prop::collection::vec(0..102u64, 0..60)) {
            let before = set(&a);
            let other = set(&b);
            let mut remaining = before.clone();
            let removed = remaining.subtract(&other);
            for n in 0..90 {
                prop_assert_eq!(remaining.contains(dot(n)),
                    before.contains(dot(n)) && !other.contains(dot(n)));
            }
            prop_assert_eq!(removed, before.len() - remaining.len());
        }

        /// Subtraction also removes retired origins that the other set knows about.
        #[test]
        fn subtracting_a_superset_leaves_nothing(a in prop::collection::vec(0..102u64, 0..60),
                                         b in prop::collection::vec(0..102u64, 0..60)) {
            let a = set(&a);
            let b = set(&b);
            let mut union = a.clone();
            union.merge(&b);
            let mut difference = a;
            difference.subtract(&union);
            prop_assert!(difference.is_empty());
        }

        #[test]
        fn encoding_is_canonical(v in prop::collection::vec(0..102u64, 0..40)) {
            let forward = set(&v);
            let backward = set(&v.iter().rev().copied().collect::<Vec<_>>());
            let bytes = |s: &DotSet| postcard::to_stdvec(s).unwrap();
            prop_assert_eq!(bytes(&forward), bytes(&backward));
            let decoded: DotSet = postcard::from_bytes(&bytes(&forward)).unwrap();
            prop_assert_eq!(decoded, forward);
        }
    }

    #[test]
    fn high_water_mark_is_per_incarnation() {
        let mut set = DotSet::new();
        set.insert(Dot::Sequenced { node: NodeId(1), incarnation: Incarnation(4), seq: 9 });
        set.insert(Dot::Sequenced { node: NodeId(1), incarnation: Incarnation(5), seq: 2 });
        assert_eq!(set.max_seq(NodeId(1), Incarnation(4)), 9);
        assert_eq!(set.max_seq(NodeId(1), Incarnation(6)), 0);
        assert_eq!(set.max_incarnation(NodeId(1)), Some(Incarnation(5)));
        assert_eq!(set.max_incarnation(NodeId(2)), None);
    }

    #[test]
    fn retired_incarnations_share_one_entry() {
        let origin = |incarnation| Origin {
            route: None,
            node: NodeId(1),
            incarnation: Incarnation(incarnation),
        };
        let mut set = DotSet::new();
        (1..100).for_each(|incarnation| set.insert_range(origin(incarnation), 1, incarnation));
        set.retire(origin(98));
        assert_eq!(set.origins().collect::<Vec<_>>(), [origin(99)]);
        assert_eq!((set.len(), set.numbered.len()), (99, 2));
        assert!(!set.insert(Dot::Sequenced {
            node: NodeId(1),
            incarnation: Incarnation(7),
            seq: 1_000
        }));
        assert!(set.insert(Dot::Sequenced {
            node: NodeId(1),
            incarnation: Incarnation(100),
            seq: 1
        }));
        assert!(postcard::to_stdvec(&set).unwrap().len() < 40);
    }
}
