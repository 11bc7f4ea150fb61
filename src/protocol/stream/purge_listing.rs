//! Lists the messages of a purge in pages [PurgeCoversMissingMessages].
//!
//! The context describes the numbered messages at one moment, but keyed ones have to be listed one
//! by one. While that is in progress, the replica numbers the keyed messages that arrive, so that
//! later pages can leave them out.
use super::Stream;
use super::pending::PendingSet;
use crate::crdt::context::DotSet;
use crate::crdt::dot::{Dot, KeyedId};
use crate::op::ReplicaError;
use crate::paging::PagedMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tertulia_base::ids::{Incarnation, NodeId, SubscriptionId};

/// How long a listing stays open without any progress of a purge, in ms.
const IDLE_MS_MAX: u64 = 60_000;

/// Where a replica continues its listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeCursor {
    /// Together with `opened_ms`, identifies the replica's record of arrivals.
    incarnation: Incarnation,
    opened_ms: u64,
    /// The number of arrivals in that record when the listing started.
    arrival_count: u64,
    after: KeyedId,
}

/// The replicas that take part in a listing. Those without a cursor have listed everything.
pub type PurgeCursors = BTreeMap<NodeId, Option<PurgeCursor>>;

/// A page of one replica's listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgePage {
    pub node: NodeId,
    /// Pending keyed messages. The first page also has the context.
    pub dots: DotSet,
    /// The number of messages that are pending for the reader.
    pub pending_count: u64,
    /// `None` on the last page.
    pub next: Option<PurgeCursor>,
}

/// The keyed messages that have arrived during the open listings. Not persisted.
#[derive(Debug)]
pub(super) struct Arrivals {
    opened_ms: u64,
    pub(super) used_ms: u64,
    count: u64,
    /// Numbers the messages from 1.
    pub(super) numbers: PagedMap<KeyedId, u64>,
}

impl Stream {
    /// Returns a page with up to `max` keyed messages. Starts a listing if `cursors` is empty.
    ///
    /// # Errors
    /// Returns [`ReplicaError::Behind`] if this replica cannot tell which messages it had at the
    /// start, because it took no part then or has loaded the stream since.
    pub fn list_for_purge(
        &mut self,
        id: SubscriptionId,
        cursors: &PurgeCursors,
        max: usize,
        now_ms: u64,
    ) -> Result<PurgePage, ReplicaError> {
        let max = max.min(self.purge_step_len());
        let pending = self.readers.get(&id).map(|reader| &reader.pending);
        let pending_count = pending.map_or(0, PendingSet::len);
        let mut page =
            PurgePage { node: self.node_id, dots: DotSet::new(), pending_count, next: None };
        let is_open = |cursor: &PurgeCursor| {
            cursor.incarnation == self.incarnation
                && self.arrivals.as_ref().is_some_and(|it| it.opened_ms == cursor.opened_ms)
        };
        let cursor = match cursors.get(&self.node_id) {
            None if cursors.is_empty() => {
                page.dots = self.context.clone();
                None
            }
            Some(None) => return Ok(page),
            Some(Some(cursor)) if is_open(cursor) => Some(*cursor),
            _ => return Err(ReplicaError::Behind),
        };
        let after = cursor.map(|it| it.after);
        let ids: Vec<KeyedId> =
            pending.into_iter().flat_map(|it| it.keyed.after(after)).take(max).collect();
        for id in &ids {
            let number = self.arrivals.as_ref().and_then(|it| it.numbers.get(id));
            if cursor.zip(number).is_none_or(|(cursor, number)| *number <= cursor.arrival_count) {
                page.dots.insert(Dot::Keyed(*id));
            }
        }
        if let Some(last) = ids.last().filter(|_| ids.len() == max) {
            let numbers = PagedMap::new(self.pager());
            let open =
                || Box::new(Arrivals { opened_ms: now_ms, used_ms: now_ms, count: 0, numbers });
            let arrivals = self.arrivals.get_or_insert_with(open);
            arrivals.used_ms = now_ms;
            page.next = Some(PurgeCursor {
                incarnation: self.incarnation,
                opened_ms: arrivals.opened_ms,
                arrival_count: cursor.map_or(arrivals.count, |it| it.arrival_count),
                after: *last,
            });
        }
        Ok(page)
    }

    /// Excludes a new keyed message from the open listings.
    pub(super) fn record_arrival(&mut self, id: KeyedId, now_ms: u64) {
        self.arrivals.take_if(|it| it.used_ms.saturating_add(IDLE_MS_MAX) < now_ms);
        if let Some(arrivals) = &mut self.arrivals {
            arrivals.count += 1;
            arrivals.numbers.insert(id, arrivals.count);
        }
    }
}
