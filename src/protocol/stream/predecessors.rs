//! Keeps a batch in order while it spreads from a minority of the replicas
//! [BatchesSpreadInOrder].
//!
//! A replica stores the messages of one request in one commit, but repair and leases transfer them
//! individually. If only one replica has the batch, no majority can object when another replica
//! offers a later message first [OldestInGroupFirst]. Each message therefore remembers where its
//! group began in its batch. The pending messages from there up to the message are its
//! *predecessors*, and a replica accepts it from another replica only if it has those too.

use super::{DeliveryMeta, MIN_DOT, OrderKey, RepairMessage, Stream};
use crate::crdt::dot::Dot;
use crate::message::envelope::{GroupHash, Header};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::limits::SEND_BATCH_MAX;
use tertulia_base::rules::{Rule, rule_on};

/// Maximum number of messages in the listing of one range. A whole batch fits.
const LISTED_MAX: usize = 128;
/// Maximum number of ranges that one call lists, if a single reader is ordered.
const RANGES_MAX: usize = 128;

/// Where a replica has a message in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupPlace {
    /// See [`DeliveryMeta::order_hlc`].
    pub order_hlc: Hlc,
    /// See [`DeliveryMeta::batch_start`].
    pub batch_start: Option<Hlc>,
}

/// The messages of a group between two sort keys, both of which are excluded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRange {
    pub group: GroupHash,
    pub after: OrderKey,
    pub before: OrderKey,
}

/// The first messages of a [`GroupRange`], in order.
pub type GroupListing = Vec<(Dot, GroupPlace)>;

impl GroupRange {
    /// Returns the range of a message's predecessors, or `None` if it began its group's batch.
    fn of_predecessors(group: GroupHash, dot: Dot, place: GroupPlace) -> Option<Self> {
        let start = place.batch_start.filter(|_| rule_on(Rule::BatchesSpreadInOrder))?;
        Some(Self { group, after: (start, MIN_DOT), before: (place.order_hlc, dot) })
    }
}

impl From<&DeliveryMeta> for GroupPlace {
    fn from(meta: &DeliveryMeta) -> Self {
        Self { order_hlc: meta.order_hlc, batch_start: meta.batch_start }
    }
}

/// The earliest timestamp of each group among the messages of a batch that are already stored.
#[derive(Default)]
pub(super) struct BatchStarts(SmallVec<[(GroupHash, Hlc); 4]>);

impl BatchStarts {
    /// Returns the place of the next message of the batch.
    pub(super) fn place_of(&self, header: &Header) -> GroupPlace {
        let start = self.0.iter().find(|(group, _)| Some(*group) == header.group);
        GroupPlace { order_hlc: header.hlc, batch_start: start.map(|(_, hlc)| *hlc) }
    }

    pub(super) fn record(&mut self, group: GroupHash, hlc: Hlc) {
        match self.0.iter_mut().find(|(known, _)| *known == group) {
            Some((_, start)) => *start = hlc.min(*start),
            None => self.0.push((group, hlc)),
        }
    }
}

impl Stream {
    /// Returns the place of a message, or `None` if it has no group or is not pending.
    pub fn group_place(&self, dot: Dot) -> Option<GroupPlace> {
        let meta = self.delivery_meta.get(&dot).filter(|meta| meta.group.is_some())?;
        self.is_pending_for_any(dot).then(|| meta.into())
    }

    /// Lists the messages that are pending for an ordered reader in each of the first `ranges`. It
    /// lists at least one range, and fewer if there are many such readers.
    pub fn list_group_ranges(&self, ranges: &[GroupRange]) -> Vec<GroupListing> {
        let readers = self.readers.values().filter(|reader| reader.rules.is_ordered()).count();
        let count = RANGES_MAX.div_ceil(readers.max(1));
        ranges.iter().take(count).map(|range| self.list_group_range(*range)).collect()
    }

    fn list_group_range(&self, range: GroupRange) -> GroupListing {
        // Filters give each reader a different part of a batch.
        let mut keys = BTreeSet::new();
        for reader in self.readers.values().filter(|reader| reader.rules.is_ordered()) {
            let members = reader.groups.members_after(range.group, range.after);
            keys.extend(members.take_while(|key| *key < range.before).take(LISTED_MAX));
        }

        let with_place = |(_, dot)| Some((dot, self.delivery_meta.get(&dot)?.into()));
        keys.into_iter().filter_map(with_place).take(LISTED_MAX).collect()
    }

    /// Returns the messages that a replica must have before it stores this one from a lease request.
    pub(super) fn predecessors(&self, header: &Header) -> Vec<Dot> {
        let place = header.group.zip(self.group_place(header.dot));
        let range =
            place.and_then(|(group, place)| GroupRange::of_predecessors(group, header.dot, place));
        let listing = range.map(|range| self.list_group_range(range)).unwrap_or_default();
        listing.into_iter().map(|(dot, _)| dot).collect()
    }

    /// Returns the messages that follow `dot` in its batch and its group, and that are pending for
    /// an ordered reader. Each has the timestamp that orders it.
    pub fn successors(&self, id: SubscriptionId, dot: Dot) -> Vec<OrderKey> {
        let Some((groups, group)) = self.group_of(id, dot) else { return Vec::new() };
        let Some(hlc) = self.order_hlc(dot) else { return Vec::new() };

        let is_in_batch = |(_, later): &OrderKey| {
            let start = self.delivery_meta.get(later).and_then(|meta| meta.batch_start);
            start.is_some_and(|start| start <= hlc)
        };
        let later = groups.members_after(group, (hlc, dot));
        later.take_while(is_in_batch).take(SEND_BATCH_MAX).collect()
    }

    /// Returns whether another replica's place of a message is news for this one, because it lacks
    /// the message or orders it later.
    fn lacks_place(&self, dot: Dot, place: GroupPlace) -> bool {
        !self.is_known(dot) || self.is_earlier_order_key((place.order_hlc, dot))
    }
}

/// A range that remains to be listed.
#[derive(Clone, Copy, Debug)]
struct OpenRange {
    range: GroupRange,
    /// Where the range began before any of it was listed.
    start: Hlc,
}

/// Finds the messages that a replica must pull from a peer before it stores a page of that peer's
/// messages. Its size is bounded by that of the page, however many they are.
#[derive(Debug)]
pub struct PredecessorSearch {
    open: Vec<OpenRange>,
    /// The messages of the page, which are stored in one commit.
    page: BTreeSet<Dot>,
}

impl PredecessorSearch {
    /// Starts the search for a page that `stream` is about to store.
    pub fn new(stream: &Stream, page: &[RepairMessage]) -> Self {
        // The range of the last message of a batch covers those of the others.
        let mut ranges: BTreeMap<(GroupHash, Hlc), GroupRange> = BTreeMap::new();
        for message in page {
            let header = &message.envelope.header;
            if let (Some(group), Some(place)) = (header.group, message.place)
                && let Some(range) = GroupRange::of_predecessors(group, header.dot, place)
                && stream.lacks_place(header.dot, place)
            {
                let widest = ranges.entry((group, range.after.0)).or_insert(range);
                widest.before = widest.before.max(range.before);
            }
        }

        Self {
            open: ranges
                .into_iter()
                .map(|((_, start), range)| OpenRange { range, start })
                .collect(),
            page: page.iter().map(|message| message.envelope.header.dot).collect(),
        }
    }

    /// Returns the ranges that the peer must list next, or `None` once the page may be stored.
    pub fn next_ranges(&self) -> Option<Vec<GroupRange>> {
        (!self.open.is_empty()).then(|| self.open.iter().map(|open| open.range).collect())
    }

    /// Takes the peer's listings of the first ranges. Returns the messages to pull before the next
    /// call, in the order in which they must be stored.
    pub fn advance(&mut self, stream: &Stream, listings: &[GroupListing]) -> Vec<Dot> {
        let unlisted = self.open.split_off(listings.len().min(self.open.len()));
        let listed = std::mem::replace(&mut self.open, unlisted);

        let mut to_pull = BTreeSet::new();
        for (open, listing) in listed.into_iter().zip(listings) {
            let mut lacking = listing.clone();
            lacking.retain(|(dot, place)| stream.lacks_place(*dot, *place));

            // A message of another batch may lie in between, and has predecessors of its own.
            let earliest = lacking.iter().filter_map(|(_, place)| place.batch_start).min();
            if let Some(start) = earliest.filter(|start| *start < open.start) {
                let range = GroupRange { after: (start, MIN_DOT), ..open.range };
                self.open.push(OpenRange { range, start });
                continue;
            }

            if let Some((dot, place)) = listing.get(LISTED_MAX - 1) {
                let range = GroupRange { after: (place.order_hlc, *dot), ..open.range };
                self.open.push(OpenRange { range, ..open });
            } else if lacking.iter().all(|(dot, _)| self.page.contains(dot)) {
                continue;
            }
            to_pull.extend(lacking.into_iter().map(|(dot, place)| (place.order_hlc, dot)));
        }

        to_pull.into_iter().map(|(_, dot)| dot).collect()
    }
}
