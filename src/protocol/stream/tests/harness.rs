//! A test replica that stores its rows in memory and can reload them to simulate a restart.
use crate::crdt::dot::{DedupKey, DedupWindow, KeyedId};
use crate::layout::view::ViewId;
use crate::lease::DeliveryRules;
use crate::lease::GrantRow;
use crate::message::envelope::{ClearFields, Envelope, Header};
use crate::message::format::Format;
use crate::op::{
    LeaseDot, LeaseOp, LeaseVote, OpHeader, Purpose, ReleaseOutcome, SettleAction, SettleItem,
    SettleOp, SettleVote, StoreOp, StoreVote,
};
use crate::paging::Pager;
pub(crate) use crate::settings::Ordering;
use crate::stream::*;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Generation, RequesterId, UserId};

pub(crate) const NODE_ID: NodeId = NodeId(1);
pub(crate) const INCARNATION: Incarnation = Incarnation(1);

pub(crate) fn op_header(record_version: u64) -> OpHeader {
    let view = ViewId { version: 1, hash: 0 };
    OpHeader { stream: Generation([0; 16]), record_version, view }
}

pub(crate) const Q: SubscriptionId = SubscriptionId::QUEUE;
pub(crate) const FAILED: SettleAction =
    SettleAction::Release { outcome: ReleaseOutcome::Failed, delay_ms: None };
pub(crate) const REQUEUE: SettleAction =
    SettleAction::Release { outcome: ReleaseOutcome::Requeue, delay_ms: None };
pub(crate) const LIMITS: StoreLimits = StoreLimits { dedup_window_ms: 1_000, bytes_max: 0 };

pub(crate) fn rules() -> DeliveryRules {
    DeliveryRules {
        max_failures: 0,
        backoff_min_ms: 0,
        backoff_max_ms: 0,
        retention_ms: u64::MAX,
        ..DeliveryRules::UNLIMITED
    }
}

pub(crate) fn message_header(dot: Dot, wall_ms: u64) -> Header {
    let dedup =
        dot.key().map(|id| DedupWindow::new(DedupKey(id.0), wall_ms, LIMITS.dedup_window_ms));
    let position = (Hlc { wall_ms, logical: 0, node: NODE_ID }, dot);
    Header { dedup, ..Header::new(position, UserId([0; 16]), [0; 32]) }
}

/// Builds a keyed message with the id that a coordinator assigns when it knows of no earlier
/// attempt.
pub(crate) fn keyed_envelope(key: u8, content: u8, wall_ms: u64) -> Arc<Envelope> {
    let window = DedupWindow::new(DedupKey([key; 16]), wall_ms, LIMITS.dedup_window_ms);
    let header = message_header(Dot::Keyed(window.message_id(&[content; 32])), wall_ms);
    envelope_with(Header { dedup: Some(window), content_mac: [content; 32], ..header })
}

pub(crate) fn envelope_with(header: Header) -> Arc<Envelope> {
    envelope_from(ClearFields { format: Format::V1, header, original: None })
}

pub(crate) fn envelope_from(fields: ClearFields) -> Arc<Envelope> {
    Arc::new(Envelope::new(fields, [0; 12], b"sealed"))
}

pub(crate) fn envelope(dot: Dot, wall_ms: u64) -> Arc<Envelope> {
    envelope_with(message_header(dot, wall_ms))
}

pub(crate) fn store_op(envelopes: Vec<Arc<Envelope>>) -> StoreOp {
    StoreOp { header: op_header(1), envelopes, closed: DotSet::new() }
}

/// A stream and the in-memory rows to which its changes are committed.
pub(crate) struct TestReplica {
    pub(crate) node: NodeId,
    pub(crate) stream: Stream,
    pub(crate) checkpoint: Option<super::hashes::Checkpoint>,
    /// The capacity of the change logs that start from now on.
    pub(crate) log_entries_max: usize,
    pub(crate) kind: StreamKind,
    pub(crate) rules: DeliveryRules,
    pub(crate) meta: StreamMeta,
    pub(crate) context_log: BTreeMap<u32, DotSet>,
    pub(crate) subscriptions: SubscriptionSet,
    pub(crate) messages: BTreeMap<Position, Vec<u8>>,
    pub(crate) pending: BTreeSet<(SubscriptionId, Position)>,
    pub(crate) delivery_meta: BTreeMap<Dot, DeliveryMeta>,
    pub(crate) dedup_keys: BTreeMap<KeyedId, DedupEntry>,
    pub(crate) readers: BTreeMap<SubscriptionId, ReaderMeta>,
    pub(crate) grants: BTreeMap<(SubscriptionId, RequesterId), GrantRow>,
    pub(crate) attempts: BTreeMap<(SubscriptionId, Dot), Attempt>,
    pub(crate) reasons: BTreeMap<(SubscriptionId, Dot), Bytes>,
    pub(crate) request_count: u8,
    pub(crate) sent_count: u64,
}

impl TestReplica {
    pub(crate) fn new() -> Self {
        Self::with_rules(StreamKind::Queue, rules())
    }

    pub(crate) fn with_rules(kind: StreamKind, rules: DeliveryRules) -> Self {
        Self::on_node(NODE_ID, kind, rules)
    }

    pub(crate) fn on_node(node: NodeId, kind: StreamKind, rules: DeliveryRules) -> Self {
        Self {
            node,
            stream: Stream::load(node, INCARNATION, kind, LoadedStream::default(), 0, &|_| rules),
            kind,
            rules,
            meta: StreamMeta::default(),
            context_log: BTreeMap::new(),
            subscriptions: SubscriptionSet::default(),
            messages: BTreeMap::new(),
            pending: BTreeSet::new(),
            delivery_meta: BTreeMap::new(),
            dedup_keys: BTreeMap::new(),
            readers: BTreeMap::new(),
            grants: BTreeMap::new(),
            attempts: BTreeMap::new(),
            reasons: BTreeMap::new(),
            request_count: 0,
            checkpoint: None,
            log_entries_max: usize::MAX,
            sent_count: 0,
        }
    }

    pub(crate) fn commit(&mut self, changes: Vec<Change>) {
        if self.stream.is_topic() {
            self.stream.readers.assert_indexed(self.stream.messages.sizes().dots().iter());
        }
        self.stream.trim();
        for change in changes {
            match change {
                Change::PutMessage(position, row) => {
                    drop(self.messages.insert(position, row.to_vec()))
                }
                Change::DeleteMessage(position) => drop(self.messages.remove(&position)),
                Change::PutPending(id, position) => drop(self.pending.insert((id, position))),
                Change::DeletePending(id, position) => drop(self.pending.remove(&(id, position))),
                Change::PutDeliveryMeta(dot, meta) => drop(self.delivery_meta.insert(dot, meta)),
                Change::DeleteDeliveryMeta(dot) => drop(self.delivery_meta.remove(&dot)),
                Change::PutDedupEntry(id, value) => drop(self.dedup_keys.insert(id, value)),
                Change::DeleteDedupEntry(id) => drop(self.dedup_keys.remove(&id)),
                Change::PutGrant(id, r, row) => drop(self.grants.insert((id, r), row)),
                Change::DeleteGrant(id, r) => drop(self.grants.remove(&(id, r))),
                Change::PutAttempt(id, dot, value) => drop(self.attempts.insert((id, dot), value)),
                Change::DeleteAttempt(id, dot) => drop(self.attempts.remove(&(id, dot))),
                Change::PutReason(id, dot, value) => drop(self.reasons.insert((id, dot), value)),
                Change::DeleteReason(id, dot) => {
                    assert!(
                        self.reasons.remove(&(id, dot)).is_some(),
                        "deleted a failure reason that does not exist"
                    );
                }
                Change::PutMeta => self.meta = self.stream.meta(),
                Change::PutContextLog(index, dots) => drop(self.context_log.insert(index, dots)),
                Change::DeleteContextLog(index) => drop(self.context_log.remove(&index)),
                Change::PutReader(id) => {
                    self.readers.insert(id, self.stream.with_reader(id, |it| it.meta()));
                }
                Change::DeleteReader(id) => drop(self.readers.remove(&id)),
                Change::PutSubscriptions => {
                    self.subscriptions = (**self.stream.subscriptions()).clone()
                }
            }
        }
    }

    pub(crate) fn restart(&mut self, incarnation: Incarnation, now_ms: u64) {
        let loaded = self.read_rows();
        self.stream =
            Stream::load(self.node, incarnation, self.kind, loaded, now_ms, &|_| self.rules);
    }

    pub(crate) fn read_rows(&self) -> LoadedStream {
        self.read_rows_into(self.stream.pager())
    }

    /// Restarts the replica with another page cache.
    pub(crate) fn use_pager(&mut self, pager: &Pager) {
        let loaded = self.read_rows_into(pager);
        self.stream = Stream::load(self.node, INCARNATION, self.kind, loaded, 0, &|_| self.rules);
    }

    fn read_rows_into(&self, pager: &Pager) -> LoadedStream {
        let mut loaded = LoadedStream::new(pager);
        loaded.meta = self.meta.clone();
        loaded.subscriptions = self.subscriptions.clone();
        self.readers.iter().for_each(|(id, meta)| loaded.reader(*id).meta = meta.clone());
        let sizes: BTreeMap<Dot, usize> =
            self.messages.iter().map(|(position, bytes)| (position.1, bytes.len())).collect();
        sizes.into_iter().for_each(|(dot, bytes)| loaded.sizes.insert(dot, bytes));
        self.context_log.iter().for_each(|(index, dots)| loaded.add_context_log_row(*index, dots));
        self.dedup_keys.iter().for_each(|(id, entry)| loaded.add_dedup_entry(*id, entry.clone()));
        self.delivery_meta.iter().for_each(|(dot, meta)| loaded.add_delivery_meta(*dot, *meta));
        self.pending.iter().for_each(|(id, position)| loaded.add_pending(*id, *position));
        for ((id, requester), row) in &self.grants {
            loaded.add_grant(*id, *requester, row.clone());
        }
        self.attempts.iter().for_each(|((id, _), attempt)| loaded.add_attempt(*id, *attempt));
        self.reasons.keys().for_each(|(id, dot)| loaded.add_reason(*id, *dot));
        if self.kind == StreamKind::Queue {
            loaded.reader(Q).head = self.messages.keys().copied().collect();
        }
        assert!(loaded.is_consistent(), "a stored message is missing from the causal context");
        loaded
    }

    pub(crate) fn send(&mut self, wall_ms: u64) -> Dot {
        self.send_with(wall_ms, 0, |_| {})
    }

    pub(crate) fn send_with(
        &mut self,
        wall_ms: u64,
        now_ms: u64,
        edit: impl FnOnce(&mut Header),
    ) -> Dot {
        let mut header =
            Header { sent_ms: now_ms, ..message_header(self.stream.next_dot(0), wall_ms) };
        edit(&mut header);
        let dot = header.dot;
        self.sent_count += 1;
        let op = store_op(vec![envelope_with(header)]);
        let (_, changes) = self.stream.store(&op, LIMITS, now_ms, true).unwrap();
        self.commit(changes);
        dot
    }

    pub(crate) fn store(&mut self, envelope: Arc<Envelope>, now_ms: u64) -> StoreVote {
        let op = store_op(vec![envelope]);
        let (votes, changes) = self.stream.store(&op, LIMITS, now_ms, true).unwrap();
        self.commit(changes);
        votes[0]
    }

    pub(crate) fn receive(&mut self, max: usize, duration_ms: u64, now_ms: u64) -> Vec<SettleItem> {
        self.receive_as(Q, max, duration_ms, now_ms)
    }

    pub(crate) fn receive_as(
        &mut self,
        id: SubscriptionId,
        max: usize,
        duration_ms: u64,
        now_ms: u64,
    ) -> Vec<SettleItem> {
        self.stream.reader_mut(id).unwrap().wake(now_ms);
        let picked = self
            .stream
            .reader_mut(id)
            .unwrap()
            .pick(max, now_ms)
            .into_iter()
            .map(|(position, _)| position);
        let positions = picked.collect();
        self.lease(id, positions, Purpose::Deliver, duration_ms, now_ms)
    }

    pub(crate) fn lease(
        &mut self,
        reader: SubscriptionId,
        positions: Vec<Position>,
        purpose: Purpose,
        duration_ms: u64,
        now_ms: u64,
    ) -> Vec<SettleItem> {
        self.request_count = self.request_count.wrapping_add(1);
        let requester = RequesterId([self.request_count; 16]);
        let dots = positions.into_iter().map(LeaseDot::without_payload).collect();
        let counter = self.stream.reader(reader).unwrap().leases().next_counter();
        let op = LeaseOp {
            header: op_header(1),
            reader,
            requester,
            holder: "bob".into(),
            purpose,
            counter,
            duration_ms,
            dots,
            failures: Vec::new(),
        };
        let (votes, changes) = self.stream.lease(&op, now_ms, now_ms).unwrap();
        self.commit(changes);
        let item = |(dot, vote): (&LeaseDot, &LeaseVote)| match *vote {
            LeaseVote::Granted { receive_count, failure_count, .. } => Some(SettleItem {
                position: dot.position,
                requester,
                counter,
                receive_count,
                failure_count,
                action: SettleAction::Ack,
            }),
            _ => None,
        };
        op.dots.iter().zip(&votes).filter_map(item).collect()
    }

    pub(crate) fn settle(
        &mut self,
        item: SettleItem,
        action: SettleAction,
        now_ms: u64,
    ) -> SettleVote {
        self.settle_as(Q, item, action, now_ms)
    }

    pub(crate) fn settle_as(
        &mut self,
        reader: SubscriptionId,
        item: SettleItem,
        action: SettleAction,
        now_ms: u64,
    ) -> SettleVote {
        self.settle_with_reason(reader, SettleItem { action, ..item }, None, now_ms)
    }

    pub(crate) fn settle_with_reason(
        &mut self,
        reader: SubscriptionId,
        item: SettleItem,
        reason: Option<&'static [u8]>,
        now_ms: u64,
    ) -> SettleVote {
        let to_entry = |reason| ((item.position.1, item.counter), Bytes::from_static(reason));
        let op = SettleOp {
            header: op_header(1),
            reader,
            check_only: false,
            items: vec![item],
            reasons: reason.map(to_entry).into_iter().collect(),
        };
        let (votes, changes) = self.stream.settle(&op, now_ms, now_ms).unwrap();
        self.commit(changes);
        votes[0]
    }

    /// Runs the steps of the broker's maintenance task: drops expired messages, dead-letters failed
    /// ones and sweeps purged rows.
    pub(crate) fn run_maintenance(&mut self, id: SubscriptionId, now_ms: u64) {
        self.stream.reader_mut(id).unwrap().wake(now_ms);
        for (position, purpose) in self.stream.reader(id).unwrap().due_for_maintenance(usize::MAX) {
            for item in self.lease(id, vec![position], purpose, 1_000, now_ms) {
                if purpose == Purpose::Expire {
                    self.settle_as(id, item, SettleAction::Ack, now_ms);
                }
            }
        }
        for id in self.stream.unswept_readers() {
            while self.stream.is_draining(id) {
                let changes = self.stream.drain_step(id, now_ms);
                self.commit(changes);
            }
            let positions: Vec<Position> = if id == Q {
                self.messages.keys().copied().collect()
            } else {
                self.pending
                    .iter()
                    .filter(|(reader, _)| *reader == id)
                    .map(|(_, position)| *position)
                    .collect()
            };
            let sweep = self.stream.reader_mut(id).unwrap().take_sweep();
            let changes = self.stream.continue_sweep(id, sweep, &positions, None);
            self.commit(changes);
        }
    }

    /// Returns whether all message and lease rows are gone, except for the tombstones of moves.
    pub(crate) fn is_clean(&self) -> bool {
        self.messages.is_empty()
            && self.grants.is_empty()
            && self.attempts.values().all(Attempt::may_be_moved)
            && self.pending.is_empty()
            && self.delivery_meta.is_empty()
            && self.reasons.is_empty()
    }

    pub(crate) fn retirable_keys(
        &mut self,
        now_ms: u64,
        grace_ms: u64,
        max: usize,
    ) -> Vec<KeyedId> {
        self.stream
            .key_collector()
            .retirable_keys(now_ms, grace_ms, None, max)
            .into_iter()
            .map(|it| it.1)
            .collect()
    }
}

/// Shortcuts for tests.
impl Stream {
    pub(crate) fn queue(&self) -> ReaderRef<'_> {
        self.reader(Q).unwrap()
    }

    pub(crate) fn queue_mut(&mut self) -> ReaderMut<'_> {
        self.reader_mut(Q).unwrap()
    }

    /// Returns the union of all pages of a listing, which is what a purge of the reader settles.
    pub(crate) fn list_all_for_purge(&self, id: SubscriptionId) -> DotSet {
        let mut dots = DotSet::new();
        let mut query = PurgeQuery { boundary: u64::MAX, uses_context: true, cursors: [].into() };
        loop {
            let page = self.list_for_purge(id, &query);
            dots.merge(&page.dots);
            if page.next == PurgeCursor::End {
                return dots;
            }
            query.cursors.insert(page.node, page.next);
        }
    }

    /// Runs all steps of a purge at once. Returns the number of messages settled.
    pub(crate) fn purge(
        &mut self,
        record_version: u64,
        id: SubscriptionId,
        dots: &DotSet,
        now_ms: u64,
    ) -> Result<(u64, Vec<Change>), ReplicaError> {
        let mut changes = self.start_purge(record_version, id, dots)?;
        let mut remaining = dots.clone();
        let mut count = 0;
        while !remaining.is_empty() {
            count += self.purge_step(id, &mut remaining, now_ms, &mut changes);
        }
        Ok((count, changes))
    }
}
