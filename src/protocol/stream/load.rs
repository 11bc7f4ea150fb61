//! Rebuilds the state of a stream from its stored rows.

use super::context_log::ContextLog;
use super::known_keys::{DedupEntry, DedupTable, DenyList};
use super::reader::{AttemptEntry, DeliveryMeta, GrantEntry, Reader};
use super::sizes::Sizes;
use super::token_bucket::TokenBucket;
use super::{Position, ReaderMeta, Stream, StreamKind, StreamMeta, SubscriptionSet};
use crate::admission::Overdraft;
use crate::crdt::context::DotSet;
use crate::crdt::dot::{Dot, KeyedId};
use crate::lease::{Attempt, DeliveryRules, GrantRow};
use crate::time::ClockOffset;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::ids::{Incarnation, NodeId, RequesterId, SubscriptionId};
use tertulia_base::invariant;
use tertulia_base::rules::{Rule, rule_on};

/// The stored state of a stream, as read from disk.
#[derive(Debug, Default)]
pub struct LoadedStream {
    /// The replica's current clock offset.
    pub offset: ClockOffset,
    /// The time at which the service clock resumed after the last reboot, in ms. `offset` applies
    /// only to later times.
    pub clock_resumed_ms: u64,
    pub meta: StreamMeta,
    /// The number of rows in the context log. `meta` includes their dots.
    pub context_log_rows: u32,
    pub subscriptions: SubscriptionSet,
    /// The stored messages and their sizes.
    pub sizes: Sizes,
    pub delivery_meta: Vec<(Dot, DeliveryMeta)>,
    /// The keyed messages that the stream remembers.
    pub dedup_keys: Vec<(KeyedId, DedupEntry)>,
    /// The readers, including removed ones whose rows have not been swept yet.
    pub readers: BTreeMap<SubscriptionId, LoadedReader>,
}

impl LoadedStream {
    /// Adds a row of the context log. Call this after `meta` is set.
    pub fn add_context_log_row(&mut self, index: u32, dots: &DotSet) {
        self.meta.context.merge(dots);
        self.context_log_rows = self.context_log_rows.max(index + 1);
    }
}

/// The stored state of a reader, as read from disk.
#[derive(Debug, Default)]
pub struct LoadedReader {
    pub meta: ReaderMeta,
    /// The pending messages. Unused for a queue, in which every stored message is pending.
    pub pending: DotSet,
    /// The positions of the reader's oldest messages on disk, in ascending order.
    pub head: Vec<Position>,
    /// The position at which the scan for `head` stopped, or `None` if it reached the end.
    pub read_to: Option<Position>,
    pub grants: Vec<(RequesterId, GrantRow)>,
    /// Lease states that have their own rows.
    pub attempts: Vec<Attempt>,
    /// Messages that have a stored reason for their last failure.
    pub reasons: Vec<Dot>,
}

impl Stream {
    /// Builds a stream from its stored state. `rules` returns the settings of each reader.
    ///
    /// # Panics
    /// Panics if a stored message is missing from the context [ContextRequiresPayload].
    pub fn load(
        node_id: NodeId,
        incarnation: Incarnation,
        kind: StreamKind,
        loaded: LoadedStream,
        now_ms: u64,
        rules: &dyn Fn(SubscriptionId) -> DeliveryRules,
    ) -> Self {
        let LoadedStream {
            offset,
            clock_resumed_ms,
            meta,
            context_log_rows,
            subscriptions,
            sizes,
            delivery_meta,
            dedup_keys,
            mut readers,
        } = loaded;
        let mut stream = Self {
            node_id,
            incarnation,
            kind,
            context: meta.context,
            context_log: ContextLog::with_rows(context_log_rows),
            dedup_keys: DedupTable::default(),
            deny_list: DenyList::default(),
            seal: meta.seal,
            subscriptions: Arc::new(subscriptions),
            readers: BTreeMap::new(),
            delivery_meta: delivery_meta.into_iter().collect(),
            corrupt: BTreeSet::new(),
            admitted: BTreeMap::new(),
            offset,
            timers_offset: offset,
            max_allocated: 0,
            overdraft: Overdraft::default(),
            sizes,
        };
        for (id, entry) in dedup_keys {
            stream.dedup_keys.insert(id, entry);
        }

        let present = stream.sizes.dots();
        let mut unknown = present.clone();
        unknown.subtract(&stream.context);
        for dot in unknown.iter() {
            invariant!(
                stream.is_known(dot),
                "R12",
                "message {dot} is stored but missing from the causal context"
            );
        }
        if kind == StreamKind::Queue {
            readers.entry(SubscriptionId::QUEUE).or_default().pending = present;
        }
        let reader_ids: BTreeSet<SubscriptionId> =
            readers.keys().chain(stream.subscriptions.filters.keys()).copied().collect();
        for id in reader_ids {
            let loaded = readers.remove(&id).unwrap_or_default();
            let reader = stream.load_reader(id, loaded, clock_resumed_ms, now_ms, rules(id));
            stream.readers.insert(id, reader);
        }
        stream
    }

    fn load_reader(
        &self,
        id: SubscriptionId,
        loaded: LoadedReader,
        clock_resumed_ms: u64,
        now_ms: u64,
        rules: DeliveryRules,
    ) -> Reader {
        let mut reader = Reader::new(id, rules, self.timers_offset);
        reader.clock_resumed_ms = clock_resumed_ms;
        let LoadedReader { meta, mut pending, head, read_to, grants, attempts, reasons } = loaded;
        reader.floor = meta.floor;
        reader.max_counter = meta.floor;
        reader.purged = meta.purged;
        reader.moves.max_forgotten = meta.max_forgotten_move;
        pending.subtract(&reader.purged);
        reader.pending_count = pending.len();
        let has_all_messages =
            id == SubscriptionId::QUEUE && reader.pending_count == self.sizes.len();
        reader.bytes =
            if has_all_messages { self.sizes.total() } else { self.sizes.total_of(&pending) };
        reader.pending = pending;
        for id in self.dedup_keys.copies.keys() {
            let original = self.dedup_keys.get(*id).and_then(|entry| entry.original.as_deref());
            reader.tally.imports.insert(Dot::Keyed(*id), original);
        }
        reader.tally.imports.recount(&reader.pending);
        reader.tally.plain_from = read_to;
        let with_meta = self.pending_delivery_meta(&reader);
        for (dot, delivery) in &with_meta {
            reader.join_group((delivery.hlc, *dot), delivery);
            reader.start_ttl_timer(*dot, delivery);
        }
        // A keyed id can be reused after the clock was set back. Ignore the rows of the earlier
        // message.
        let is_current =
            |attempt: &Attempt| self.local_position(attempt.position) == attempt.position;
        for (requester, mut row) in grants {
            row.attempts.retain(is_current);
            load_grant(&mut reader, requester, &row, now_ms);
        }
        for attempt in attempts.into_iter().filter(is_current) {
            let meta = self.delivery_meta.get(&attempt.position.1);
            let attempt = reader.with_release_schedule(attempt, meta, now_ms);
            load_attempt(&mut reader, attempt, now_ms);
        }
        // The level of the bucket is not stored, so assume that earlier deliveries have emptied it.
        if reader.max_counter > 0 && rule_on(Rule::RestartsEmptyTokenBucket) {
            reader.bucket = rules.rate_limit.map(|limit| TokenBucket::empty(limit, now_ms));
        }
        reader.window.finish_scan(read_to);
        let with_meta = with_meta.into_iter().map(|(dot, delivery)| (delivery.hlc, dot));
        let restored: Vec<Attempt> = reader.attempts.values().map(|entry| entry.attempt).collect();
        for attempt in restored.iter().filter(|attempt| attempt.is_leased(now_ms)) {
            reader.lock_group(attempt, self.delivery_meta.get(&attempt.position.1));
        }
        for dot in reasons {
            if let Some(entry) = reader.attempts.get_mut(&dot) {
                entry.has_reason = true;
            }
        }
        self.index_all(&mut reader, with_meta.chain(head), now_ms);
        reader
    }

    /// Returns the delivery metadata of a reader's pending messages.
    fn pending_delivery_meta(&self, reader: &Reader) -> Vec<(Dot, DeliveryMeta)> {
        if reader.pending_count < self.delivery_meta.len() as u64 {
            let lookup = |dot| self.delivery_meta.get(&dot).map(|meta| (dot, *meta));
            return reader.pending.iter().filter_map(lookup).collect();
        }
        let is_pending = |(dot, _): &(&Dot, &DeliveryMeta)| reader.pending.contains(**dot);
        self.delivery_meta.iter().filter(is_pending).map(|(dot, meta)| (*dot, *meta)).collect()
    }

    fn index_all(
        &self,
        reader: &mut Reader,
        positions: impl Iterator<Item = Position>,
        now_ms: u64,
    ) {
        // Remove dead messages from their groups first. They block no other message, even while
        // leased.
        let dead: Vec<Position> = reader
            .attempts
            .values()
            .filter(|entry| entry.attempt.dead_letter.is_some())
            .map(|entry| entry.attempt.position)
            .collect();
        for position in dead {
            reader.leave_group(position, self.delivery_meta.get(&position.1));
        }
        // Every message that is not ready has delivery metadata or a lease state. Ready messages
        // beyond the head are read from disk later.
        let attempt_positions = reader.attempts.values().map(|entry| entry.attempt.position);
        let attempt_positions: Vec<Position> = attempt_positions.collect();
        for position in attempt_positions.into_iter().chain(positions) {
            reader.index(position, None, self.delivery_meta.get(&position.1), now_ms);
        }
    }
}

fn load_grant(reader: &mut Reader, requester: RequesterId, row: &GrantRow, now_ms: u64) {
    reader.max_counter = reader.max_counter.max(row.counter);
    let mut message_count = 0;
    let displaced: BTreeMap<Dot, Attempt> =
        row.previous.iter().map(|previous| (previous.position.1, *previous)).collect();
    for attempt in &row.attempts {
        let dot = attempt.position.1;
        // The row's fencing token may belong to a later ballot for other messages.
        let is_newer =
            reader.attempts.get(&dot).is_none_or(|entry| entry.attempt.counter < attempt.counter);
        if reader.pending.contains(dot) && is_newer {
            let entry = AttemptEntry {
                attempt: *attempt,
                has_row: false,
                is_extended: false,
                has_reason: false,
                grant: Some(requester),
                displaced: displaced.get(&dot).map(|previous| Box::new(*previous)),
            };
            let old = reader.attempts.insert(dot, entry).and_then(|old| old.grant);
            if let Some(old) = old.and_then(|grant_id| reader.grants.get_mut(&grant_id)) {
                old.message_count = old.message_count.saturating_sub(1);
            }
            message_count += 1;
        }
    }
    // A row with no remaining messages is left for the next settlement to overwrite. It has no
    // effect, except that its fencing token is remembered.
    let holder = row.holder.as_str().into();
    let unchecked_since_ms = Some(now_ms);
    reader.grants.insert(
        requester,
        GrantEntry { counter: row.counter, message_count, holder, unchecked_since_ms },
    );
}

fn load_attempt(reader: &mut Reader, attempt: Attempt, now_ms: u64) {
    let dot = attempt.position.1;
    reader.max_counter = reader.max_counter.max(attempt.counter);
    if !reader.pending.contains(dot) {
        if attempt.may_be_moved() {
            reader.moves.insert(&attempt, now_ms);
        }
        return;
    }
    match reader.attempts.get_mut(&dot) {
        // A grant deletes any existing row for the message's lease state, so this row is newer than
        // the grant. Its fencing token can still be lower if a grant was withdrawn.
        Some(entry) => {
            if entry.attempt.counter != attempt.counter {
                entry.displaced = None;
            }
            entry.attempt = attempt;
            entry.has_row = true;
            entry.is_extended = true;
        }
        None => {
            let entry = AttemptEntry {
                attempt,
                has_row: true,
                is_extended: true,
                has_reason: false,
                grant: None,
                displaced: None,
            };
            reader.attempts.insert(dot, entry);
        }
    }
}
