//! Links, over which the broker copies messages from one stream to another
//! (ForwardedIdsDeriveFromSource).
//!
//! A copy's dot and content are pure functions of its source, so copying is idempotent. The copy is
//! stored on a majority of the target before the original is settled in the source. After a crash
//! between the two steps, the transfer is repeated.

use super::close_gaps::ContextCompactor;
use super::message_cache::{Decrypted, MessageCache};
use crate::operations::admin::history::HistoryReader;
use crate::operations::disk_reader::Payload;
use crate::operations::send::{Sends, StoreOutcome};
use crate::operations::settle::internal_leases::InternalLeases;
use crate::operations::settle::{SettleOutcome, Settlements, Timing, unleased_item};
use crate::operations::{Context, Operations};
use crate::replica::settings;
use crate::replica::stream_cell::StreamCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::clock::Clock as _;
use tertulia_base::env::run_cpu_bound;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Generation, LinkId, SubscriptionId};
use tertulia_base::limits::{LINK_HOPS_MAX, RECEIVE_BYTES_MAX};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::admission::Ingress;
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_protocol::failure::LastError;
use tertulia_protocol::lease::Attempt;
use tertulia_protocol::message::envelope::{
    Content, Envelope, GroupHash, Header, Notification, Original, Reason,
};
use tertulia_protocol::op::{
    Purpose, Reasons, ReleaseOutcome, ReplicaError, SettleAction, SettleItem,
};
use tertulia_protocol::policy::TooExpensive;
use tertulia_protocol::settings::SubscriptionConfig;
use tertulia_protocol::stream::{MessageState, Position, Stream};
use tertulia_security::encryption::{copy_mac, group_hash};
use tokio::time::Instant;

pub use super::link::{Link, Moved, Provenance};

/// A copy to store in the target, with the position of its original.
struct LinkCopy {
    position: Position,
    envelope: Arc<Envelope>,
    /// The request that has pinned the original, if it needed one.
    pin: Option<SettleItem>,
}

/// What becomes of the messages of one batch.
#[derive(Default)]
struct Batch {
    copies: Vec<LinkCopy>,
    /// The messages that the target can never accept, each with the reason.
    rejected: BTreeMap<Position, Reason>,
    /// The messages that do not match the subscription's filter policy.
    filtered: Vec<Position>,
}

/// What a copy depends on, apart from the link and the stored message.
struct CopySource {
    position: Position,
    /// The timestamp that orders the copy within its group, if it has one. See [`order_of_copy`].
    order_hlc: Option<Hlc>,
    attempt: Option<Attempt>,
    last_error: Option<LastError>,
}

/// What a link does with a message that it has decrypted.
enum Disposition {
    Copy,
    /// The message does not match the subscription's filter policy.
    Filter,
    /// The target can never accept the message.
    Reject(Reason),
}

impl Disposition {
    /// Checks a message against the subscription's policy, if any, and the target's size limit.
    fn of(
        message: &Decrypted,
        cache: &MessageCache,
        settings: Option<&SubscriptionConfig>,
        bytes_max: usize,
    ) -> Self {
        let content = &message.content;
        match settings.map_or(Ok(true), |it| cache.accepts(message, it)) {
            Ok(false) => Self::Filter,
            Err(TooExpensive) => {
                let remedy = "simplify the policy and redrive the message, or delete the message";
                Self::Reject(Reason(format!("{TooExpensive}; {remedy}")))
            }
            Ok(true) if content.size() > bytes_max => Self::Reject(Reason(format!(
                "the message has {} bytes, but the target queue's max_message_bytes is \
                 {bytes_max}; raise it and redrive the message, or delete the message",
                content.size()
            ))),
            Ok(true) => Self::Copy,
        }
    }
}

/// Returns the timestamp of a copy. Unless it must keep its place in the order, the copy of a
/// delayed message gets its due time, because its age is measured from its timestamp.
fn copy_timestamp(source: &Header, order_hlc: Option<Hlc>, keeps_order: bool) -> Hlc {
    // The envelope may have a later timestamp than the one that orders its group
    // (EarliestTimestampOrdersGroup).
    let hlc = order_hlc.unwrap_or(source.hlc);
    let delay_ms = if keeps_order { 0 } else { source.delay_ms };
    Hlc { wall_ms: hlc.wall_ms.saturating_add(delay_ms), ..hlc }
}

/// Returns the timestamp that orders the copy of a grouped message. Repair may have moved the message
/// forward since a link copied the start of its batch, whose copies keep their timestamps. The rest
/// of the batch must not overtake them (PinsFixTimestamps).
fn order_of_copy(state: &Stream, dot: Dot) -> Option<Hlc> {
    let pin = state.keys().pin_of(dot).filter(|_| rule_on(Rule::PinsFixTimestamps));
    state.order_hlc(dot).map(|hlc| hlc.max(pin.unwrap_or(Hlc::MIN)))
}

/// Returns the pin for the original of a copy, or `None` if it needs none. Only an ordered link has
/// caught up with a majority, so no other may fix a timestamp.
fn pin_for(cell: &StreamCell, link: &Link, copy: &LinkCopy) -> Option<SettleItem> {
    // A sole replica never stores two attempts of a send.
    let is_needed = copy.position.1.key().is_some()
        && link.source.view.replicas().len() > 1
        && rule_on(Rule::LinksPinKeyedMessages);
    if !is_needed {
        return None;
    }

    let is_ordered = cell.with_reader(link.reader, |it| it.needs_group_order(&[copy.position]));
    let hlc = if is_ordered { copy.envelope.header.hlc } else { Hlc::MIN };
    Some(unleased_item(copy.position, SettleAction::Pin(hlc)))
}

/// Moves messages over links.
pub struct LinkMover {
    pub(super) ctx: Context,
    history: Arc<HistoryReader>,
    sends: Arc<Sends>,
    settlements: Arc<Settlements>,
    internal_leases: Arc<InternalLeases>,
    compactor: Arc<ContextCompactor>,
}

impl LinkMover {
    pub(super) fn new(
        ctx: &Context,
        operations: &Operations,
        compactor: &Arc<ContextCompactor>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            history: operations.history.clone(),
            sends: operations.sends.clone(),
            settlements: operations.settlements.clone(),
            internal_leases: operations.internal_leases.clone(),
            compactor: compactor.clone(),
        })
    }

    /// Like [`Self::forward`], but for messages that an earlier attempt left in the source.
    /// A keyed message is skipped until a majority stores it, because a conflicting message may
    /// still win its deduplication key.
    ///
    /// # Errors
    /// See [`Self::forward`].
    #[boxed]
    pub async fn forward_leftovers(
        &self,
        link: &Link,
        mut positions: Vec<Position>,
        cache: &MessageCache,
    ) -> Result<Moved, ReplicaError> {
        let keyed: Vec<KeyedId> = positions.iter().filter_map(|(_, dot)| dot.key()).collect();
        if !keyed.is_empty() {
            let source = link.source.with_new_deadline();
            let winners = self.ctx.repairer.stored_on_majority(&source, &keyed).await;
            positions.retain(|(_, dot)| dot.key().is_none_or(|key| winners.contains(&key)));
        }
        if positions.is_empty() {
            Ok(Moved::default())
        } else {
            self.forward(link, positions, cache).await
        }
    }

    /// Copies messages from the source to the target, then settles them in the source. Only ready
    /// messages are forwarded, or dead ones if this is a dead-letter link. A message that is too
    /// large for the target becomes a dead letter of the source, and one that does not match the
    /// filter policy is settled without a copy. The others stay as they are.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the source is deleted or unreadable. Messages are moved in
    /// batches that fit in memory. If no message of a batch can be moved, returns that batch's
    /// first error.
    #[boxed]
    pub async fn forward(
        &self,
        link: &Link,
        positions: Vec<Position>,
        cache: &MessageCache,
    ) -> Result<Moved, ReplicaError> {
        let cell = self.ctx.replica.cell(link.source.generation).await?;
        let mut pending = self.filter_movable_messages(link, &cell, &positions).await?;
        if link.ingress() == Ingress::DeadLetter {
            self.add_last_errors(link, &cell, &mut pending).await?;
        }
        if !pending.is_empty() {
            self.refresh_target(link).await?;
        }

        let mut moved = Moved::default();
        let mut result = Ok(());
        let mut blocked_groups = BTreeSet::new();
        while !pending.is_empty() && result.is_ok() {
            let positions = pending.iter().map(|it| it.position).collect();
            // Read only as much as fits in memory.
            let payloads = self
                .ctx
                .disk_reader
                .read_payloads(&link.source, positions, RECEIVE_BYTES_MAX)
                .await;
            if payloads.is_empty() || link.source.deadline.remaining().is_zero() {
                result = Err(ReplicaError::Overloaded);
                break;
            }

            let rest = pending.split_off(payloads.len());
            let size = |payload: &Payload| match payload {
                Payload::Found(message) => message.envelope.ciphertext().len(),
                Payload::Missing | Payload::Skipped => 0,
            };
            let bytes = payloads.iter().map(size).sum();
            let read = pending.into_iter().zip(payloads);
            let build = || self.build_batch(link, &cell, cache, read, &mut blocked_groups);
            let Batch { copies, rejected, filtered } = run_cpu_bound(bytes, build);

            self.drop_filtered(link, &filtered).await?;
            moved.filtered += filtered.len();
            moved.count += filtered.len();
            moved.count += self.dead_letter_rejected(link, &cell, rejected).await?;

            let count = copies.len();
            if !copies.is_empty() {
                match self.move_copies(link, copies).await {
                    Ok(moved_now) => {
                        moved.count += moved_now;
                        // Later messages must not overtake the ones that were not moved.
                        if moved_now < count && matches!(link.provenance, Provenance::Topic(_)) {
                            break;
                        }
                    }
                    Err(error) => result = Err(error),
                }
            }
            pending = rest;
        }

        if moved.count > moved.filtered {
            self.compactor.record_forwarded_messages(&cell, link, moved.count - moved.filtered);
        }
        result.map(|()| moved)
    }

    /// Fetches the target's record if this node may have missed a purge. Copies with the old purge
    /// counter would be removed, although they were made later (PurgesKeepTheirBoundary).
    async fn refresh_target(&self, link: &Link) -> Result<(), ReplicaError> {
        let found = self.ctx.replica.catalog().stream_by_generation(link.target.generation);
        let Some((key, _)) = found else { return Ok(()) };
        self.ctx
            .coordinator
            .deps
            .registers
            .ensure_fresh(&key)
            .await
            .map_err(|_| ReplicaError::Behind)
    }

    /// Adds the last errors to a batch of dead letters. The reasons that this replica has missed are
    /// read from a majority, because they are deleted with the originals (ReadsMergeLeaseStates).
    async fn add_last_errors(
        &self,
        link: &Link,
        cell: &StreamCell,
        sources: &mut [CopySource],
    ) -> Result<(), ReplicaError> {
        let dots = sources.iter().map(|it| it.position.1).collect();
        let errors =
            self.ctx.disk_reader.read_last_errors(cell, &link.source, link.reader, dots).await;
        let mut without_reason = Vec::new();
        for (source, error) in sources.iter_mut().zip(errors) {
            source.last_error = error;
            if source.last_error.as_ref().is_some_and(|it| it.reason.is_none()) {
                without_reason.push(source);
            }
        }

        let positions: Vec<Position> = without_reason.iter().map(|it| it.position).collect();
        let (histories, _) = self.history.read(&link.source, link.reader, &positions).await?;
        for (source, history) in without_reason.into_iter().zip(histories) {
            if let Some(error) = history.last_error.filter(|it| it.reason.is_some()) {
                source.last_error = Some(error);
            }
        }
        Ok(())
    }

    /// Returns the messages among `positions` that the link may move now, in order, without their
    /// last errors.
    async fn filter_movable_messages(
        &self,
        link: &Link,
        cell: &Arc<StreamCell>,
        positions: &[Position],
    ) -> Result<Vec<CopySource>, ReplicaError> {
        let reader = link.reader;
        let moves_dead_letters = link.ingress() == Ingress::DeadLetter;

        // Sync before forwarding ordered messages, because this replica may have missed an older
        // message of the same group (OldestInGroupFirst).
        let is_ordered = !moves_dead_letters
            && self
                .ctx
                .replica
                .decide_reader(cell, reader, |it, _| it.view().needs_group_order(positions));
        if is_ordered && !self.ctx.repairer.sync_with_quorum(&link.source, Instant::now()).await {
            return Err(ReplicaError::Behind);
        }

        // Read in one step, so that a concurrent repair cannot change only some of the timestamps.
        Ok(self.ctx.replica.decide(cell, reader, |state, now_ms| {
            let is_dead =
                |at: &Position| state.message_state(reader, *at, now_ms) == MessageState::Dead;
            let movable = if moves_dead_letters {
                positions.iter().copied().filter(is_dead).collect()
            } else {
                state.with_reader(reader, |it| it.select_forwardable(positions, now_ms))
            };

            let describe = |position: Position| CopySource {
                position,
                order_hlc: order_of_copy(state, position.1),
                attempt: state.attempt(reader, position.1).copied(),
                last_error: None,
            };
            movable.into_iter().map(describe).collect()
        }))
    }

    /// Builds copies of the messages that were read. `blocked_groups` collects the groups in which
    /// a message stays behind, so that later messages of those groups stay too.
    fn build_batch(
        &self,
        link: &Link,
        cell: &StreamCell,
        cache: &MessageCache,
        read: impl Iterator<Item = (CopySource, Payload)>,
        blocked_groups: &mut BTreeSet<GroupHash>,
    ) -> Batch {
        let mut batch = Batch::default();
        let target = self.ctx.replica.catalog().stream_record(link.target.generation);
        let Some(queue) = target.as_ref().and_then(|it| it.queue()) else {
            return batch;
        };

        // Read for each batch, because the settings may have changed since the link was built.
        let found =
            self.ctx.replica.catalog().subscription_by_generation(Generation(link.reader.0));
        let subscription = found.as_ref().and_then(|(_, record)| record.subscription());
        let is_delivery = link.ingress() == Ingress::Link && link.reader != SubscriptionId::QUEUE;
        let settings = subscription.filter(|_| is_delivery).map(|it| &it.config);
        if is_delivery && settings.is_none() {
            // Without the record, it is unknown which messages the queue should get, so copy none.
            return batch;
        }

        let notifier = found
            .as_ref()
            .filter(|_| subscription.is_some_and(|it| it.config.envelope))
            .and_then(|(key, _)| str::from_utf8(&key.name).ok()?.rsplit('/').next());
        let policy = link.ingress().policy();
        let bytes_max = policy.message_bytes_max(queue.config.max_message_bytes);
        let delay_ms = policy.default_delay_ms(queue.config.delay_seconds);

        let mut has_loop = false;
        for (source, payload) in read {
            let position = source.position;
            let group =
                cell.decide(|state| state.messages().meta(position.1).and_then(|meta| meta.group));
            let is_blocked = group.is_some_and(|group| blocked_groups.contains(&group));
            let payload = match payload {
                Payload::Found(_) if is_blocked => Payload::Skipped,
                payload => payload,
            };

            let copies_before = batch.copies.len();
            if let Some(message) = self.decrypt_original(link, cell, cache, position, payload) {
                match Disposition::of(&message, cache, settings, bytes_max) {
                    Disposition::Filter => {
                        batch.filtered.push(position);
                        continue;
                    }
                    Disposition::Reject(reason) => {
                        batch.rejected.insert(position, reason);
                    }
                    Disposition::Copy => {
                        let envelope = message.envelope.clone();
                        let header = &envelope.header;
                        let content = message.into_content();
                        let copy =
                            self.build_copy(link, source, header, content, delay_ms, notifier);
                        batch.copies.extend(copy);
                        has_loop |= batch.copies.len() == copies_before;
                    }
                }
            }

            // If the message stays behind, later messages of an ordered group must not overtake it.
            if batch.copies.len() == copies_before
                && cell.decide(|state| {
                    state.with_reader(link.reader, |it| it.needs_group_order(&[position]))
                        && state.is_pending(link.reader, position.1)
                })
            {
                blocked_groups.extend(group);
            }
        }

        if has_loop {
            let stream = link.source.generation;
            tracing::warn!(%stream, limit = LINK_HOPS_MAX, "skipped messages that exceeded the link hop limit; check for a forwarding loop");
        }
        batch
    }

    /// Decrypts a message that is to be copied. Returns `None` if it was not read or is corrupt.
    fn decrypt_original(
        &self,
        link: &Link,
        cell: &StreamCell,
        cache: &MessageCache,
        position: Position,
        payload: Payload,
    ) -> Option<Arc<Decrypted>> {
        let decrypted = match payload {
            Payload::Found(message) => cache.decrypt(&link.source, &message.envelope),
            Payload::Missing => None,
            Payload::Skipped => return None,
        };

        // This link may be the message's only reader. Unless the corruption is recorded here, it
        // would never be repaired.
        if decrypted.is_none() {
            self.ctx.replica.mark_message_corrupt(cell, position);
        }
        decrypted
    }

    /// Settles messages without copying them. Fails unless all are settled, because one that stays
    /// may match a later policy, and must not be overtaken.
    async fn drop_filtered(&self, link: &Link, positions: &[Position]) -> Result<(), ReplicaError> {
        if positions.is_empty() {
            return Ok(());
        }

        let items = positions.iter().map(|at| unleased_item(*at, SettleAction::Remove)).collect();
        let outcomes = self.settlements.settle(&link.source, link.reader, items, false).await;
        let count = outcomes.iter().filter(|it| **it == SettleOutcome::Done).count();
        metrics::counter!("tertulia_messages_filtered_total").increment(count as u64);

        match outcomes.into_iter().find(|it| *it != SettleOutcome::Done) {
            Some(SettleOutcome::Rejected(error)) => Err(error),
            Some(_) => Err(ReplicaError::Overloaded),
            None => Ok(()),
        }
    }

    /// Releases messages as poison, as any consumer would that cannot process them. Returns how
    /// many were dead-lettered.
    async fn dead_letter_rejected(
        &self,
        Link { source, reader, .. }: &Link,
        cell: &Arc<StreamCell>,
        mut rejected: BTreeMap<Position, Reason>,
    ) -> Result<usize, ReplicaError> {
        if rejected.is_empty() {
            return Ok(0);
        }

        // The publish and the maintenance task may both have read the message, so take turns and
        // skip what the other has dead-lettered.
        let _lock = cell.dead_letter_lock.lock().await;
        self.ctx.replica.decide(cell, *reader, |state, now_ms| {
            rejected
                .retain(|at, _| state.message_state(*reader, *at, now_ms) != MessageState::Dead);
        });

        let positions = rejected.keys().copied().collect();
        let mut leases =
            self.internal_leases.lease_internal(source, *reader, positions, Purpose::Move).await?;
        let mut reasons = Reasons::new();
        for lease in &mut leases {
            lease.action =
                SettleAction::Release { outcome: ReleaseOutcome::Poison, delay_ms: None };
            let dot = lease.position.1;
            let reason = &rejected[&lease.position];
            let encrypted = self.settlements.encrypt_reason(source, *reader, dot, reason);
            reasons.insert((dot, lease.counter), encrypted);
        }

        let outcomes = self
            .settlements
            .settle_with_reasons(source, *reader, leases, Timing::OnTime, reasons)
            .await;
        let count = outcomes.iter().filter(|it| **it == SettleOutcome::Done).count();
        metrics::counter!("tertulia_messages_dead_lettered_total").increment(count as u64);
        Ok(count)
    }

    /// Pins the keyed messages on a majority. Otherwise repair could replace one with an earlier
    /// attempt of the same send, whose copy has another id (LinksPinKeyedMessages). Drops the
    /// copies from the first failure on, so that none overtakes another.
    async fn pin_sources(
        &self,
        link: &Link,
        copies: &mut Vec<LinkCopy>,
    ) -> Result<(), ReplicaError> {
        let cell = self.ctx.replica.cell(link.source.generation).await?;
        for copy in copies.iter_mut() {
            copy.pin = pin_for(&cell, link, copy);
        }

        let pinned = copies.iter().enumerate().filter_map(|(index, copy)| Some((index, copy.pin?)));
        let (indexes, pins): (Vec<_>, Vec<_>) = pinned.unzip();
        if pins.is_empty() {
            return Ok(());
        }

        let outcomes = self.settlements.settle(&link.source, link.reader, pins, false).await;
        match indexes.into_iter().zip(outcomes).find(|(_, it)| *it != SettleOutcome::Done) {
            Some((0, SettleOutcome::Rejected(error))) => return Err(error),
            Some((0, _)) => return Err(ReplicaError::Overloaded),
            Some((index, _)) => copies.truncate(index),
            None => {}
        }
        Ok(())
    }

    /// Leases dead letters, because clients may also receive or redrive them, and drops the copies
    /// of those that could not be leased. Other messages need no lease, because only the link reads
    /// them. Returns the settlement for each remaining message.
    async fn lease_sources(
        &self,
        link: &Link,
        copies: &mut Vec<LinkCopy>,
    ) -> Result<BTreeMap<Dot, SettleItem>, ReplicaError> {
        if matches!(link.provenance, Provenance::Topic(_)) {
            self.pin_sources(link, copies).await?;
            let remove = |copy: &LinkCopy| {
                (copy.position.1, unleased_item(copy.position, SettleAction::Remove))
            };
            return Ok(copies.iter().map(remove).collect());
        }

        let positions = copies.iter().map(|copy| copy.position).collect();
        let leases = self
            .internal_leases
            .lease_internal(&link.source, link.reader, positions, Purpose::DeliverDead)
            .await?;
        let leases: BTreeMap<Dot, SettleItem> =
            leases.into_iter().map(|ack| (ack.position.1, ack)).collect();

        copies.retain(|copy| leases.contains_key(&copy.position.1));
        Ok(leases)
    }

    /// Stores as many copies in the target as fit, in order. A full queue rejects an entire batch,
    /// so a rejected batch is retried in smaller pieces.
    async fn store_copies(&self, link: &Link, copies: &[LinkCopy]) -> Vec<StoreOutcome> {
        let is_rejected = |outcome: &StoreOutcome| {
            use ReplicaError::{DiskFull, Full, TooManyKeys};
            matches!(outcome, StoreOutcome::NotStored(DiskFull | Full | TooManyKeys))
        };

        let mut results = Vec::with_capacity(copies.len());
        let mut batch_size = copies.len();
        while results.len() < copies.len() {
            let rest = &copies[results.len()..];
            let batch = &rest[..batch_size.min(rest.len())];
            let outcomes = self.store_copy_batch(link, batch).await;

            if outcomes.iter().all(|it| matches!(it, StoreOutcome::Done { .. })) {
                results.extend(outcomes);
            } else if !outcomes.iter().all(is_rejected) {
                // Later copies must not overtake this batch.
                results.extend(outcomes);
                results.resize(copies.len(), StoreOutcome::NotStored(ReplicaError::Overloaded));
            } else if batch.len() > 1 && !link.target.deadline.remaining().is_zero() {
                batch_size = batch.len() / 2;
            } else {
                results.extend(rest.iter().map(|_| outcomes[0].clone()));
            }
        }
        results
    }

    async fn store_copy_batch(&self, link: &Link, copies: &[LinkCopy]) -> Vec<StoreOutcome> {
        let envelopes = copies.iter().map(|copy| copy.envelope.clone()).collect();
        self.sends.store_link_copies(&link.target, envelopes).await
    }

    /// Stores copies in the target, settles the originals of those that were stored, and returns
    /// how many were settled. An error from the target is returned only if no message was moved.
    async fn move_copies(
        &self,
        link: &Link,
        mut copies: Vec<LinkCopy>,
    ) -> Result<usize, ReplicaError> {
        let mut leases = self.lease_sources(link, &mut copies).await?;
        if copies.is_empty() {
            return Ok(0);
        }

        // A replica that has missed a pin must get it before it settles the message, or it could not
        // pass it on (PinsFixTimestamps).
        let fixes_timestamp = |pin: &SettleItem| pin.action != SettleAction::Pin(Hlc::MIN);
        let mut items: Vec<_> =
            copies.iter().filter_map(|copy| copy.pin).filter(fixes_timestamp).collect();
        let pin_count = items.len();

        let store_outcomes = self.store_copies(link, &copies).await;
        let mut first_error = None;
        for (copy, outcome) in copies.iter().zip(store_outcomes) {
            match outcome {
                StoreOutcome::Done { .. } => items.extend(leases.remove(&copy.position.1)),
                StoreOutcome::NotStored(error) => first_error = first_error.or(Some(error)),
                StoreOutcome::Unknown => {
                    first_error = first_error.or(Some(ReplicaError::Overloaded))
                }
            }
        }

        if matches!(link.provenance, Provenance::DeadLetter(_)) {
            // Messages that could not be moved remain dead.
            let withdraw = |ack: SettleItem| SettleItem { action: SettleAction::Withdraw, ..ack };
            let withdrawals = leases.into_values().map(withdraw).collect();
            self.settlements.withdraw_items(&link.source, link.reader, withdrawals);
        }

        // If `items` has only the pins, no copy was stored, so there is nothing to settle.
        if let Some(error) = first_error.filter(|_| items.len() == pin_count) {
            return Err(error);
        }

        let outcomes = self.settlements.settle(&link.source, link.reader, items, false).await;
        let moved =
            outcomes.iter().skip(pin_count).filter(|it| **it == SettleOutcome::Done).count();
        metrics::counter!("tertulia_messages_forwarded_total").increment(moved as u64);
        match first_error {
            Some(error) if moved == 0 => Err(error),
            _ => Ok(moved),
        }
    }

    /// Builds the copy of a message, or returns `None` if it exceeds the hop limit. The dot and
    /// content hash depend only on the message and the link, so all nodes build the same copy.
    /// `notifier` is the subscription's name if it has the `envelope` setting.
    fn build_copy(
        &self,
        link: &Link,
        CopySource { position, order_hlc, attempt, last_error }: CopySource,
        source: &Header,
        content: Content,
        default_delay_ms: u64,
        notifier: Option<&str>,
    ) -> Option<LinkCopy> {
        let dead_letter = attempt.and_then(|it| it.dead_letter);
        let hop = source.hop + 1;
        if hop > LINK_HOPS_MAX {
            metrics::counter!("tertulia_link_loops_total").increment(1);
            return None;
        }

        let mac = copy_mac(&link.target.key, &content, source);
        let notification = notifier.map(|name| {
            Box::new(Notification {
                subscription: name.to_owned(),
                uuid: content.uuid(link.source.generation, source.dot),
                hlc: order_hlc.unwrap_or(source.hlc),
                published_ms: source.sent_ms,
            })
        });
        let content = match &link.provenance {
            Provenance::Topic(topic) => {
                Content { topic: Some(topic.clone()), notification, ..content }
            }
            Provenance::DeadLetter(source_name) => {
                let earlier = content.dead_letter.as_ref();
                let info =
                    dead_letter.map(|it| it.to_info(source_name.clone(), last_error, earlier));
                let first_id = Some(content.uuid(link.source.generation, source.dot));
                let content = Content { dead_letter: info, first_id, ..content };

                // As in SNS, a subscription's dead letter has the envelope that its queue would get.
                let topic = source_name.split_once('/').map(|(topic, _)| topic.to_owned());
                if notification.is_some() {
                    Content { topic, notification, ..content }
                } else {
                    content
                }
            }
        };

        let link_id = if rule_on(Rule::ForwardedIdsDeriveFromSource) {
            link.id
        } else {
            LinkId(self.ctx.coordinator.rng().bytes())
        };
        let dot = source.dot.derive_copy(link_id, hop);
        let is_dead_letter = matches!(link.provenance, Provenance::DeadLetter(_));
        // Only a keyed copy references its original. A sequenced copy's dot already identifies it.
        let original = dot.key().map(|_| {
            let stream = link.source.generation;
            let reader = link.reader;
            let dead_letter_link = is_dead_letter.then_some(link.id);
            Arc::new(Original { stream, reader, dot: source.dot, dead_letter_link })
        });

        let now_ms = self.ctx.coordinator.clock().wall_ms();
        // The copy gets the rest of the TTL, but at least 1 ms, because 0 means that it has none.
        let ttl_ms =
            source.ttl_ms.saturating_sub(now_ms.saturating_sub(source.entered_ms())).max(1);
        let was_dead_lettered = is_dead_letter || attempt.is_some_and(|it| it.was_dead_lettered());
        let header = Header {
            dot,
            hlc: copy_timestamp(source, order_hlc, content.group.is_some() || is_dead_letter),
            content_mac: mac,
            group: group_hash(&link.target.key, &content),
            // The publisher's delay has already elapsed in the source.
            delay_ms: if source.has_explicit_delay() { 0 } else { default_delay_ms },
            // The TTL no longer applies once a message is dead-lettered (DeadLetteringClearsTtl).
            ttl_ms: if was_dead_lettered || source.ttl_ms == 0 { 0 } else { ttl_ms },
            waited_ms: now_ms.saturating_sub(source.sent_ms),
            dedup: None,
            hop,
            purges: settings::purges(self.ctx.replica.catalog(), link.target.generation),
            set_version: 0,
            matched: Vec::new(),
            ..source.clone()
        };
        let envelope = self.sends.encrypt_message(&link.target, header, original, &content);
        Some(LinkCopy { position, envelope, pin: None })
    }
}
