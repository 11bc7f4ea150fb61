//! The receive loop: try to lease messages, wait for a notification, and retry. The caller is
//! authorized before each attempt, and again before messages are returned
//! (LongPollsAreReauthorized).

use super::counters::Counters;
use super::long_poll::LongPoll;
use super::receipts::{Receipt, fingerprint};
use super::replica_errors::ErrorTranslator;
use super::sources::{Source, SourceInfo, Sources};
use super::{reserve_bytes, saturating_i32};
use crate::access::Context;
use crate::objects::deletions::Deletions;
use crate::objects::idle::{IdleExpiry, USE_CHECK_INTERVAL};
use crate::{BrokerDeps, BrokerError, BrokerResult, Caller, Outcome};
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::ids::{Generation, RequesterId, SubscriptionId, UserId};
use tertulia_base::limits::{self, CONSUMERS_WAITING_MAX};
use tertulia_base::memory::Reservation;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_base::shares::FairPool;
use tertulia_protocol::lease::is_suspect;
use tertulia_protocol::message::envelope::Content;
use tertulia_protocol::op::SettleAction;
use tertulia_protocol::settings::Ordering;
use tertulia_protocol::stream::MessageId;
use tertulia_replication::operations::admin::workers::{Activity, Job, WorkerHandle};
use tertulia_replication::operations::receive::carried_acks::CarriedAcks;
use tertulia_replication::operations::receive::wait::{Listeners, MessageListener};
use tertulia_replication::operations::receive::{
    Delivery, Lease, LeasedBatch, ReceiveError, ReceiveOptions, Receives,
};
use tertulia_replication::operations::settle::Settlements;
use tertulia_replication::replica::stream_cell::Side;
use tertulia_security::ReceiptCipher;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Returned when an attempt found messages but other consumers leased all of them.
const CONTENDED: BrokerError = BrokerError::Overloaded {
    reason: "other consumers leased the available messages of this queue or subscription first; \
          retry the receive",
};

/// Returned when a receive would have to wait and the user has no long-poll permit left.
const TOO_MANY_WAITERS: BrokerError = BrokerError::Overloaded {
    reason: "this user has too many consumers waiting for messages on this node; \
          run fewer concurrent long polls, or retry later",
};

/// The maximum number of receives that may delay their first attempt at the same time. The limit
/// exists because a delayed receive keeps its request permit. Further receives try immediately.
pub(super) const DELAYED_RECEIVES_MAX: usize = 64;

#[derive(Clone, Debug, Default)]
pub struct ReceiveRequest {
    /// The maximum number of messages to return, 1–100.
    pub max_messages: i32,
    /// The maximum number of consecutive messages of one group, of which 0 means 1. It has no
    /// effect on dead letters, or without `ordering: group`.
    pub max_per_group: i32,
    /// How long to wait for a message, 0–30 seconds.
    pub wait_seconds: i32,
    /// The lease duration. `None` uses the source's setting. A lease of 0 seconds has expired when
    /// the messages are returned, and its receipts work until the next lease.
    pub lease_seconds: Option<i32>,
    /// Whether to ack the messages before responding, which gives at-most-once delivery without
    /// receipts.
    pub auto_ack: bool,
    /// Whether to receive dead letters instead of ready messages.
    pub from_dead: bool,
    /// The idempotency key. A retry returns the messages that are still leased under it.
    pub key: Option<String>,
    /// Set if the caller wraps messages, so that their growth is charged to its memory account.
    pub added_bytes: Option<AddedBytes>,
}

/// Returns by how many bytes a message grows before it is written to the client.
pub type AddedBytes = fn(&Content) -> usize;

/// What happens to the leases before their messages are returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Handover {
    Lease,
    /// The messages are acked (AutoAckRequiresMajority).
    Ack,
    /// The leases are shortened to 0 seconds (ZeroLeasesStartProvisional).
    Expire,
}

/// How messages get to a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReceiveMode {
    Pull,
    Push,
}

impl ReceiveRequest {
    pub(super) fn handover(&self, info: &SourceInfo, mode: ReceiveMode) -> Handover {
        // Renewals and idempotent retries need an active lease, so they ignore a setting of 0.
        let needs_lease = mode == ReceiveMode::Push || self.key.is_some();
        match self.lease_seconds {
            _ if self.auto_ack => Handover::Ack,
            Some(0) => Handover::Expire,
            None if info.delivery.lease_seconds == 0 && !needs_lease => Handover::Expire,
            _ => Handover::Lease,
        }
    }

    /// Returns the requester id that the idempotency key determines, if there is a key.
    fn requester_id(&self, caller: &Caller, info: &SourceInfo) -> Option<RequesterId> {
        let key = self.key.as_deref()?;
        let stream = info.stream.generation;
        Some(idempotent_requester_id(stream, info.reader, caller, key, self.from_dead))
    }

    pub(super) fn check_auto_ack(&self) -> BrokerResult<()> {
        if self.auto_ack && self.key.is_some() {
            // Settled messages cannot be redelivered on a retry, so a key would be of no use.
            let message = "an Idempotency-Key cannot be combined with auto_ack; remove one of them";
            return Err(BrokerError::invalid("header.Idempotency-Key", "conflict", message));
        }
        if self.auto_ack && self.max_per_group > 1 {
            // If only some acks succeeded, the remaining messages would arrive out of order.
            let message = "max_per_group cannot exceed 1 with auto_ack; remove one of them";
            return Err(BrokerError::invalid("max_per_group", "conflict", message));
        }
        Ok(())
    }
}

/// A message delivered to a consumer.
#[derive(Clone, Debug)]
pub struct ReceivedMessage {
    pub id: String,
    /// The id that the message keeps when it is dead-lettered, moved or redriven.
    pub uuid: [u8; 16],
    /// A number that increases with the order of the messages in a group.
    pub sequence_number: u128,
    /// The proof of the lease. `None` with `auto_ack`.
    pub receipt: Option<String>,
    /// The content as sent, plus dead-letter details if the message was dead-lettered.
    pub content: Content,
    /// The sender's user name.
    pub sender: String,
    /// The send time (wall clock, ms).
    pub sent_ms: u64,
    /// When the message was first received from this source (wall clock, ms). For earlier
    /// receives of a dead letter, see its `DeadLetterInfo`.
    pub first_received_ms: u64,
    /// The number of times the message has been leased.
    pub receive_count: i32,
    /// The number of failed deliveries.
    pub failure_count: i32,
    /// Whether the message may have crashed a consumer, so that it should run alone
    /// (SuspectsAreDeliveredAlone).
    pub is_suspect: bool,
    /// Whether the message belongs to a group that is delivered in order.
    pub is_ordered: bool,
    /// The fencing token, which increases with every lease on the message.
    pub fence: i64,
    /// When the lease expires (wall clock, ms).
    pub lease_expires_ms: Option<u64>,
    pub lease_remaining_ms: Option<i32>,
    /// The memory reservation shared by a large batch. Hold it until this message is written to the
    /// client.
    pub memory: Option<Arc<Reservation>>,
}

/// Leases messages to consumers, and runs their long polls.
pub struct Receiver {
    ctx: Context,
    deletions: Arc<Deletions>,
    idle: Arc<IdleExpiry>,
    errors: ErrorTranslator,
    sources: Arc<Sources>,
    settlements: Arc<Settlements>,
    receives: Arc<Receives>,
    listeners: Arc<Listeners>,
    receipts: Arc<ReceiptCipher>,
    /// Limits the number of long polls, with a share for each user.
    wait_permits: FairPool<UserId>,
    /// Limits the number of receives that delay their first attempt.
    delay_permits: Semaphore,
    counters: Counters,
}

impl Receiver {
    pub(crate) fn new(
        ctx: &Context,
        deps: &BrokerDeps,
        deletions: &Arc<Deletions>,
        idle: &Arc<IdleExpiry>,
        sources: &Arc<Sources>,
    ) -> Self {
        Self {
            ctx: ctx.clone(),
            deletions: deletions.clone(),
            idle: idle.clone(),
            errors: ErrorTranslator::new(&ctx.records),
            sources: sources.clone(),
            settlements: deps.replication.operations.settlements.clone(),
            receives: deps.replication.operations.receives.clone(),
            listeners: deps.replication.operations.listeners.clone(),
            receipts: deps.receipts.clone(),
            wait_permits: FairPool::new(CONSUMERS_WAITING_MAX),
            delay_permits: Semaphore::new(DELAYED_RECEIVES_MAX),
            counters: Counters::default(),
        }
    }

    /// Leases messages, waiting up to `wait_seconds` for one. Returns an empty list if none is
    /// available. Calls `on_idle` before waiting, so that the caller can release resources it does
    /// not need meanwhile.
    ///
    /// # Errors
    /// After a [`BrokerError`], no message stays leased.
    #[inline]
    pub async fn receive(
        &self,
        caller: &Caller,
        source: Source<'_>,
        request: ReceiveRequest,
        mut on_idle: impl FnMut() + Send,
    ) -> BrokerResult<Vec<ReceivedMessage>> {
        self.receive_in_mode(caller, source, request, ReceiveMode::Pull, &mut on_idle).await
    }

    /// Like [`Self::receive`], for either kind of consumer.
    #[boxed]
    pub(super) async fn receive_in_mode(
        &self,
        caller: &Caller,
        source: Source<'_>,
        request: ReceiveRequest,
        mode: ReceiveMode,
        on_idle: &mut (dyn FnMut() + Send),
    ) -> BrokerResult<Vec<ReceivedMessage>> {
        self.counters.receives.increment(1);
        let wait = Duration::from_secs(u64::try_from(request.wait_seconds).unwrap_or(0));
        let until = Instant::now() + wait;

        let mut info = self.sources.authorize_consumer(caller, source).await?;
        request.check_auto_ack()?;
        let _worker = self.sources.worker(caller, &info).map(WorkerHandle::keep_open);

        if wait.is_zero() {
            return self.receive_once(caller, source, &info, &request, mode).await;
        }

        let side = if request.from_dead { Side::Dead } else { Side::Ready };
        let mut permit = None;
        // Starts over whenever the source is recreated or its replicas change.
        loop {
            let listen = self.listeners.listen(&info.stream, info.reader, side).await;
            let listener = self.errors.translate_result(&info.address, listen).await?;
            let requester = request.requester_id(caller, &info);

            // If an attempt is likely to find nothing, take the permit to wait now.
            if permit.is_none() && (listener.is_idle() || listener.is_likely_empty(requester)) {
                permit = self.wait_permits.try_acquire(caller.user);
            }
            // With a permit, either this receive or a recent one has already found nothing, so a
            // probe replaces the first attempt.
            let expects_nothing = permit.is_some();
            let lease_seconds = info.lease_seconds(request.lease_seconds).unsigned_abs();
            let lease_duration = Duration::from_secs(lease_seconds.into());
            let remaining = until.saturating_duration_since(Instant::now());
            let mut poll =
                LongPoll::new(&listener, requester, remaining, lease_duration, expects_nothing);

            let has_waited =
                !expects_nothing && self.delay_first_attempt(&request, &listener).await;
            // A paused source may have resumed before the listener existed, so resolve it again.
            let mut cached = (!info.is_paused && !has_waited)
                .then(|| SourceInfo { stream: info.stream.with_new_deadline(), ..info });

            info = loop {
                // Register for a notification before the attempt, so that none is missed.
                let mut wakeup = std::pin::pin!(listener.signal().notified());
                wakeup.as_mut().enable();
                let info = match cached.take() {
                    Some(info) => info,
                    None => self.sources.authorize_consumer(caller, source).await?,
                };
                if listener.is_stale(&info.stream, info.reader) {
                    break self.sources.recheck_consumer(caller, source)?;
                }

                if poll.needs_attempt(info.is_paused && !request.from_dead) {
                    let no_acks = &mut CarriedAcks::default();
                    let batch = match self.try_lease(caller, &info, &request, mode, no_acks).await {
                        // Retry without waiting, because stored messages trigger no notification.
                        // The failed attempt took long enough to serve as a backoff.
                        Err(error) if error == CONTENDED && Instant::now() < until => continue,
                        result => result?,
                    };
                    if !batch.deliveries.is_empty() {
                        listener.record_delivery(requester);
                        let handover = request.handover(&info, mode);
                        return self
                            .deliver(caller, source, &info, batch, handover, request.added_bytes)
                            .await;
                    }
                    poll.record_empty(&info.stream);
                }

                if self.ctx.stopping.is_cancelled() {
                    return Ok(Vec::new());
                }
                if permit.is_none() {
                    permit =
                        Some(self.wait_permits.try_acquire(caller.user).ok_or(TOO_MANY_WAITERS)?);
                }
                on_idle();
                tokio::select! {
                    () = poll.wait(wakeup) => {}
                    () = self.wait_in_use(source, until) => if poll.time_out() {
                        return self.finish_wait(caller);
                    },
                    () = self.ctx.stopping.cancelled() => return Ok(Vec::new()),
                }

                // Unless the source is cached, the next iteration authorizes the caller again.
                if !rule_on(Rule::LongPollsAreReauthorized) {
                    cached = Some(SourceInfo { stream: info.stream.with_new_deadline(), ..info });
                }
            };
        }
    }

    /// Makes a single attempt, for a receive that does not wait.
    async fn receive_once(
        &self,
        caller: &Caller,
        source: Source<'_>,
        info: &SourceInfo,
        request: &ReceiveRequest,
        mode: ReceiveMode,
    ) -> BrokerResult<Vec<ReceivedMessage>> {
        let no_acks = &mut CarriedAcks::default();
        let batch = self.try_lease(caller, info, request, mode, no_acks).await?;
        if batch.deliveries.is_empty() {
            return Ok(Vec::new());
        }

        let handover = request.handover(info, mode);
        self.deliver(caller, source, info, batch, handover, request.added_bytes).await
    }

    /// Waits until the end of a long poll, and keeps its source from expiring meanwhile.
    async fn wait_in_use(&self, source: Source<'_>, until: Instant) {
        while Instant::now() < until {
            tokio::time::sleep_until(until.min(Instant::now() + USE_CHECK_INTERVAL)).await;
            self.idle.record_use_in_background(source.record_key());
        }
    }

    /// Returns the result of a long poll that found no message. The credential is checked, so that
    /// the result does not depend on whether a notification arrived after its expiry.
    fn finish_wait(&self, caller: &Caller) -> BrokerResult<Vec<ReceivedMessage>> {
        self.ctx
            .access
            .is_credential_valid(caller)
            .then(Vec::new)
            .ok_or(BrokerError::Unauthenticated)
    }

    /// Waits briefly for a message if this node has none, and returns whether it waited. An
    /// immediate attempt would query the other replicas only to confirm that the queue is empty
    /// (EmptyRequiresMajority). That round trip is wasted if a message arrives soon.
    async fn delay_first_attempt(
        &self,
        request: &ReceiveRequest,
        listener: &MessageListener,
    ) -> bool {
        let mut wakeup = std::pin::pin!(listener.signal().notified());
        wakeup.as_mut().enable();
        if request.key.is_some() || !listener.is_locally_empty() {
            return false;
        }

        let Ok(_permit) = self.delay_permits.try_acquire() else { return false };
        let _ = tokio::time::timeout(limits::FIRST_POLL_DELAY, wakeup).await;
        true
    }

    pub(super) async fn try_lease(
        &self,
        caller: &Caller,
        info: &SourceInfo,
        request: &ReceiveRequest,
        mode: ReceiveMode,
        acks: &mut CarriedAcks,
    ) -> BrokerResult<LeasedBatch> {
        let options = self.receive_options(caller, info, request, mode);
        Err(match self.receives.receive(&info.stream, &options, acks).await {
            Ok(batch) => return Ok(batch),
            Err(ReceiveError::Rejected(error)) => {
                self.errors.translate_error(&info.address, error).await
            }
            // Leases that no majority granted are not valid and expire on their own.
            Err(ReceiveError::NoQuorum) => {
                BrokerError::NotEnoughReplicas { outcome: Outcome::NotStored }
            }
            Err(ReceiveError::Contended) => CONTENDED,
        })
    }

    /// Translates a request into what the replicas are asked for.
    fn receive_options(
        &self,
        caller: &Caller,
        info: &SourceInfo,
        request: &ReceiveRequest,
        mode: ReceiveMode,
    ) -> ReceiveOptions {
        let seconds = info.lease_seconds(request.lease_seconds);
        let bytes_max = match mode {
            ReceiveMode::Pull => self.ctx.memory.page_bytes_max(),
            ReceiveMode::Push => limits::PREFETCH_BYTES_MAX,
        };

        // A caller that lost its permission gets no messages, not even those it has leased. A
        // paused source still serves idempotent retries and dead letters.
        let is_forbidden = self.sources.require_not_suspended(caller, info).is_err();
        let is_blocked = is_forbidden || (info.is_paused && !request.from_dead);
        let max = if is_blocked { 0 } else { usize::try_from(request.max_messages).unwrap_or(1) };

        let is_ordered = info.delivery.ordering == Ordering::Group && !request.from_dead;
        let max_per_group =
            if is_ordered { request.max_per_group.min(request.max_messages) } else { 1 };

        ReceiveOptions {
            reader: info.reader,
            holder: caller.name.as_str().into(),
            requester: if is_forbidden { None } else { request.requester_id(caller, info) },
            from_dead: request.from_dead,
            max,
            max_per_group: usize::try_from(max_per_group).unwrap_or(1).max(1),
            bytes_max,
            duration_ms: u64::try_from(seconds).unwrap_or(0) * 1_000,
            in_flight_max: usize::try_from(info.delivery.max_in_flight).unwrap_or(1),
            retention_ms: info.retention_ms,
        }
    }

    /// Applies `handover` to the leases of a batch, and returns its messages as the caller sees
    /// them.
    pub(super) async fn deliver(
        &self,
        caller: &Caller,
        source: Source<'_>,
        info: &SourceInfo,
        mut batch: LeasedBatch,
        handover: Handover,
        added_bytes: Option<AddedBytes>,
    ) -> BrokerResult<Vec<ReceivedMessage>> {
        // Authorize again, because the replicas may have been slow to respond
        // (LongPollsAreReauthorized).
        if rule_on(Rule::LongPollsAreReauthorized) {
            let current = self.sources.authorize_consumer(caller, source).await?;
            self.sources.require_not_suspended(caller, &current)?;
        }

        batch.retain_active();
        if batch.deliveries.is_empty() {
            return Err(BrokerError::Overloaded {
                reason: "the message leases expired before delivery; \
                      retry the receive, or increase lease_seconds",
            });
        }

        // Reserve memory before settling, so that an error still releases the leases.
        let memory =
            reserve_bytes(&self.ctx.memory, caller, self.fit_to_page(&mut batch, added_bytes))?;

        if handover == Handover::Expire {
            batch.expire().await;
            crate::effects::record_write();
            self.recheck_access(caller, source)?;
        }
        let auto_ack = handover == Handover::Ack;
        if auto_ack {
            self.ack_batch(caller, source, info, &mut batch).await?;
        }

        let deliveries = batch.into_deliveries();
        let count = deliveries.len() as u64;
        self.counters.messages_received.increment(count);
        self.counters.leases.increment(count);

        let wall_ms = self.ctx.clock.wall_ms();
        if handover == Handover::Lease {
            self.record_jobs(caller, info, &deliveries, wall_ms);
        }

        let shared = DeliveryContext {
            info,
            address: fingerprint(&info.address),
            boottime_ms: self.ctx.clock.boottime_ms(),
            wall_ms,
            receipts: (!auto_ack).then_some(&*self.receipts),
            memory,
        };
        let to_message = |mut delivery: Delivery| {
            caller.redact_content(&mut delivery.content);
            shared.to_received_message(delivery)
        };
        Ok(deliveries.into_iter().map(to_message).collect())
    }

    /// Acks the messages of a batch for `auto_ack`, and keeps only those that may be returned.
    async fn ack_batch(
        &self,
        caller: &Caller,
        source: Source<'_>,
        info: &SourceInfo,
        batch: &mut LeasedBatch,
    ) -> BrokerResult<()> {
        let ack = |delivery: &Delivery| delivery.lease.to_settle_item(SettleAction::Ack);
        let items = batch.deliveries.iter().map(ack).collect();
        let outcomes = self.settlements.settle(&info.stream, info.reader, items, false).await;

        // Omit messages that no majority settled, because another consumer may receive them
        // (AutoAckRequiresMajority).
        batch.retain_settled(&outcomes);
        if batch.deliveries.is_empty() {
            return Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown });
        }

        // A caller that lost its permission meanwhile gets no messages. They are already settled,
        // so report an unknown outcome: a rejection would imply that nothing changed.
        let access = self.recheck_access(caller, source);
        self.deletions.notify_if_drained(info.stream.generation);
        access.map_err(|_| BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown })
    }

    /// Checks with this node's records that the caller may still get messages.
    fn recheck_access(&self, caller: &Caller, source: Source<'_>) -> BrokerResult<()> {
        let info = self.sources.recheck_consumer(caller, source)?;
        self.sources.require_not_suspended(caller, &info)
    }

    /// Returns the size of a batch in bytes. Shortens one that grows beyond a page, because it might
    /// never fit in the caller's share of the memory.
    fn fit_to_page(&self, batch: &mut LeasedBatch, added_bytes: Option<AddedBytes>) -> usize {
        let mut total = 0;
        for (index, Delivery { content, .. }) in batch.deliveries.iter().enumerate() {
            let added = added_bytes.map_or(0, |added_bytes| added_bytes(content));
            let next = total + content.memory_size() + added;
            if index > 0 && added > 0 && next > self.ctx.memory.page_bytes_max() {
                batch.truncate(index);
                break;
            }
            total = next;
        }
        total
    }

    /// If the caller is a named worker, records its new jobs.
    fn record_jobs(
        &self,
        caller: &Caller,
        info: &SourceInfo,
        deliveries: &[Delivery],
        started_ms: u64,
    ) {
        let Some(worker) = self.sources.worker(caller, info) else { return };
        let to_job = |delivery: &Delivery| Job {
            lease: delivery.lease.to_settle_item(SettleAction::Ack),
            started_ms,
        };
        let jobs: Vec<Job> = deliveries.iter().map(to_job).collect();
        worker.record(Activity::Received(&jobs));
    }
}

/// What the messages of one response have in common.
struct DeliveryContext<'a> {
    info: &'a SourceInfo,
    /// See [`Receipt::address`].
    address: u32,
    /// The time of the response on both clocks.
    boottime_ms: u64,
    wall_ms: u64,
    /// `None` if the messages are already acked.
    receipts: Option<&'a ReceiptCipher>,
    memory: Option<Arc<Reservation>>,
}

impl DeliveryContext<'_> {
    fn to_received_message(&self, delivery: Delivery) -> ReceivedMessage {
        let info = self.info;
        let Delivery {
            header,
            mut content,
            lease,
            order_hlc,
            dead_letter: record,
            last_error,
            interruptions,
        } = delivery;

        let elapsed_ms = self.boottime_ms.saturating_sub(lease.started_ms);
        let remaining_ms = lease.duration_ms.saturating_sub(elapsed_ms);
        let expires_ms = self.wall_ms + remaining_ms;
        let receipt = self.receipts.map(|cipher| self.receipt(&lease, expires_ms).encrypt(cipher));

        let max_failures = u32::try_from(info.delivery.max_failures).unwrap_or(0);
        let is_ordered = info.delivery.ordering == Ordering::Group && record.is_none();
        if let Some(record) = record {
            content.dead_letter = Some(info.dead_letter_info(record, last_error, &content));
        }

        ReceivedMessage {
            id: MessageId::from_position(lease.position).to_text(info.stream.generation),
            uuid: content.uuid(info.stream.generation, header.dot),
            sequence_number: order_hlc.sequence_number(),
            lease_expires_ms: receipt.is_some().then_some(expires_ms),
            lease_remaining_ms: receipt.is_some().then_some(saturating_i32(remaining_ms)),
            receipt,
            content,
            sender: header.sender_name.into(),
            sent_ms: header.sent_ms,
            first_received_ms: lease.first_received_ms.max(header.sent_ms),
            receive_count: saturating_i32(u64::from(lease.receive_count)),
            failure_count: saturating_i32(u64::from(lease.failure_count)),
            is_suspect: is_suspect(interruptions, lease.failure_count, max_failures),
            is_ordered: is_ordered && header.group.is_some(),
            fence: i64::try_from(lease.counter).unwrap_or(i64::MAX),
            memory: self.memory.clone(),
        }
    }

    fn receipt(&self, lease: &Lease, expires_ms: u64) -> Receipt {
        Receipt {
            generation: self.info.stream.generation,
            reader: self.info.reader,
            address: self.address,
            position: lease.position,
            requester: lease.requester,
            counter: lease.counter,
            receive_count: lease.receive_count,
            failure_count: lease.failure_count,
            expires_ms,
            started_ms: self.wall_ms,
        }
    }
}

/// Derives the requester id of an idempotent receive. Every coordinator derives the same id
/// (KeyedReceiveIsIdempotent).
fn idempotent_requester_id(
    stream: Generation,
    reader: SubscriptionId,
    caller: &Caller,
    key: &str,
    from_dead: bool,
) -> RequesterId {
    let hash = Sha256::new()
        .chain_update(b"tertulia/1 receive")
        .chain_update(stream.0)
        .chain_update(reader.0)
        .chain_update(caller.user.0)
        .chain_update(key)
        // A receive of dead letters must not return the ready messages that the key has leased.
        .chain_update(if from_dead { "\0dead" } else { "" })
        .finalize();
    RequesterId(hash[..16].try_into().expect("the slice has 16 bytes"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::messages::account;
    use crate::testing::{broker, broker_and_clock, user};
    use crate::{
        Action, Broker, Durability, OutgoingMessage, QueueChange, ReleaseOutcome, SettleStatus,
        Settlement, UserPatch,
    };
    use tertulia_protocol::message::envelope::Body;
    use tertulia_protocol::record::Permission;

    fn long_poll() -> ReceiveRequest {
        ReceiveRequest { max_messages: 1, wait_seconds: 30, ..ReceiveRequest::default() }
    }

    async fn send(broker: &Broker, caller: &Caller, text: &str) {
        let body = Body::Text(text.to_owned());
        let message = OutgoingMessage::from_body(body);
        broker.producer.send(caller, "q", vec![message], Durability::Quorum, None).await.unwrap();
    }

    fn dead_letter_request(max_messages: i32, wait_seconds: i32) -> ReceiveRequest {
        let from_dead = true;
        ReceiveRequest { max_messages, wait_seconds, from_dead, ..ReceiveRequest::default() }
    }

    /// Receives a message and releases it as poison.
    async fn poison(broker: &Broker, caller: &Caller) {
        let q = Source::Queue("q");
        let request = ReceiveRequest { max_messages: 1, ..ReceiveRequest::default() };
        let mut messages = broker.receiver.receive(caller, q, request, || {}).await.unwrap();
        let receipt = messages.remove(0).receipt.unwrap();
        let outcome = ReleaseOutcome::Poison;
        let action = Action::Release { outcome, delay_seconds: None };
        let statuses =
            broker.settler.settle(caller, q, vec![Settlement::new(receipt, action)]).await.unwrap();
        assert!(matches!(statuses[0], SettleStatus::Done { .. }));
    }

    /// Spawns a long poll and returns once it is waiting.
    async fn spawn_receive(
        broker: &Arc<Broker>,
        caller: &Caller,
    ) -> tokio::task::JoinHandle<BrokerResult<Vec<ReceivedMessage>>> {
        spawn_receive_with(broker, caller, long_poll()).await
    }

    async fn spawn_receive_with(
        broker: &Arc<Broker>,
        caller: &Caller,
        request: ReceiveRequest,
    ) -> tokio::task::JoinHandle<BrokerResult<Vec<ReceivedMessage>>> {
        let (idle_tx, idle_rx) = tokio::sync::oneshot::channel();
        let broker = broker.clone();
        let caller = caller.clone();
        let mut idle_tx = Some(idle_tx);
        let receive = tokio::spawn(async move {
            let on_idle = || {
                if let Some(idle_tx) = idle_tx.take() {
                    let _ = idle_tx.send(());
                }
            };
            broker.receiver.receive(&caller, Source::Queue("q"), request, on_idle).await
        });
        idle_rx.await.unwrap();
        receive
    }

    #[tokio::test]
    async fn long_poll_skips_empty_attempt_if_message_arrives_quickly() {
        use futures_util::FutureExt as _;
        let broker = broker();
        let ana = user(&broker, "ana").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        send(&broker, &ana, "first").await;
        let q = Source::Queue("q");
        let on_idle = || panic!("unexpected empty attempt");
        broker.receiver.receive(&ana, q, long_poll(), on_idle).await.unwrap();
        let mut receive = Box::pin(broker.receiver.receive(&ana, q, long_poll(), on_idle));
        assert!((&mut receive).now_or_never().is_none());
        send(&broker, &ana, "second").await;
        assert_eq!(receive.await.unwrap().len(), 1);
    }

    async fn join_with_timeout<T>(task: tokio::task::JoinHandle<T>) -> T {
        tokio::time::timeout(Duration::from_secs(10), task)
            .await
            .expect("the receive was not woken")
            .unwrap()
    }

    #[tokio::test]
    async fn revoked_consumer_gets_nothing_and_wakes_the_next() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        let eva = user(&broker, "eva").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        broker.grants.put_grant(&ana, "q", "eva", vec![Permission::Receive]).await.unwrap();
        let first = spawn_receive(&broker, &eva).await;
        let second = spawn_receive(&broker, &ana).await;
        broker.grants.delete_grant(&ana, "q", "eva").await.unwrap();
        send(&broker, &ana, "hello").await;
        assert_eq!(
            join_with_timeout(first).await.unwrap_err(),
            BrokerError::Forbidden { required: "receive" }
        );
        assert_eq!(join_with_timeout(second).await.unwrap().len(), 1);
    }

    #[tokio::test]
    async fn consumer_revoked_during_lease_vote_gets_nothing() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        let eva = user(&broker, "eva").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        broker.grants.put_grant(&ana, "q", "eva", vec![Permission::Receive]).await.unwrap();
        let q = Source::Queue("q");
        for handover in [Handover::Lease, Handover::Ack, Handover::Expire] {
            send(&broker, &ana, "secret").await;
            let info = broker.sources.resolve_source(&eva, q, Permission::Receive).await.unwrap();
            let batch = broker
                .receiver
                .try_lease(
                    &eva,
                    &info,
                    &long_poll(),
                    ReceiveMode::Pull,
                    &mut CarriedAcks::default(),
                )
                .await
                .unwrap();
            assert_eq!(batch.deliveries.len(), 1);
            broker.grants.delete_grant(&ana, "q", "eva").await.unwrap();
            let result = broker.receiver.deliver(&eva, q, &info, batch, handover, None).await;
            assert_eq!(result.unwrap_err(), BrokerError::Forbidden { required: "receive" });
            let next = broker.receiver.receive(&ana, q, long_poll(), || {}).await.unwrap();
            assert_eq!(
                (next.len(), next[0].receive_count),
                (1, 1),
                "the message should count as a first delivery"
            );
            broker.grants.put_grant(&ana, "q", "eva", vec![Permission::Receive]).await.unwrap();
        }
    }

    #[tokio::test]
    async fn password_change_fails_pending_long_poll() {
        let broker = broker();
        let root = user(&broker, "root").await;
        let eva = user(&broker, "eva").await;
        broker.objects.put_queue(&eva, "q", QueueChange::default()).await.unwrap();
        let task = spawn_receive(&broker, &eva).await;
        let patch = UserPatch { password: Some("another horse".into()), ..UserPatch::default() };
        broker.users.update_user(&root, "eva", patch, None).await.unwrap();
        send(&broker, &root, "secret").await;
        assert_eq!(join_with_timeout(task).await.unwrap_err(), BrokerError::Unauthenticated);
    }

    #[tokio::test]
    async fn long_poll_that_outlasts_its_credential_fails_without_a_message() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        let session = crate::testing::log_in(&broker, "ana").await;
        let request = ReceiveRequest { wait_seconds: 3, ..long_poll() };
        let is_idle = tokio::sync::Notify::new();
        let poll =
            broker.receiver.receive(&session, Source::Queue("q"), request, || is_idle.notify_one());
        tokio::pin!(poll);
        tokio::select! {
            biased;
            result = &mut poll => panic!("the poll should wait, but returned {result:?}"),
            () = is_idle.notified() => {}
        }
        broker.credentials.delete_all_sessions(&ana, "me").await.unwrap();
        assert_eq!(poll.await.unwrap_err(), BrokerError::Unauthenticated);
    }

    #[tokio::test]
    async fn message_is_not_delivered_if_lease_expires_during_authorization() {
        let (broker, clock) = broker_and_clock();
        let ana = user(&broker, "ana").await;
        let q = Source::Queue("q");
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        send(&broker, &ana, "late").await;
        let info = broker.sources.resolve_source(&ana, q, Permission::Receive).await.unwrap();
        let batch = broker
            .receiver
            .try_lease(&ana, &info, &long_poll(), ReceiveMode::Pull, &mut CarriedAcks::default())
            .await
            .unwrap();
        clock.advance_ms(batch.deliveries[0].lease.duration_ms + 1);
        let result = broker.receiver.deliver(&ana, q, &info, batch, Handover::Lease, None).await;
        assert!(matches!(result, Err(BrokerError::Overloaded { .. })), "{result:?}");
    }

    #[tokio::test]
    async fn cancelled_receive_leaves_message_for_next_consumer() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        let first = spawn_receive(&broker, &ana).await;
        let second = spawn_receive(&broker, &ana).await;
        first.abort();
        send(&broker, &ana, "hello").await;
        let messages = join_with_timeout(second).await.unwrap();
        assert_eq!(
            (messages.len(), messages[0].receive_count),
            (1, 1),
            "the message should count as a first delivery"
        );
    }

    #[tokio::test]
    async fn dead_letter_receive_wakes_on_dead_lettering_not_on_send() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        let first = spawn_receive_with(&broker, &ana, dead_letter_request(1, 30)).await;
        let second = spawn_receive_with(&broker, &ana, dead_letter_request(1, 30)).await;
        let entry = broker.objects.get_queue(&ana, "q").await.unwrap();
        let stats = broker.message_stats.queue_stats(&entry).await.unwrap();
        assert_eq!(stats.consumers_waiting, 2);
        send(&broker, &ana, "one").await;
        poison(&broker, &ana).await;
        let messages = join_with_timeout(first).await.unwrap();
        assert_eq!((messages.len(), messages[0].content.dead_letter.is_some()), (1, true));
        // A requeued dead letter is available again, which wakes the second consumer.
        let receipt = messages[0].receipt.clone().unwrap();
        let outcome = ReleaseOutcome::Requeue;
        let action = Action::Release { outcome, delay_seconds: None };
        let settlements = vec![Settlement::new(receipt, action)];
        broker.settler.settle(&ana, Source::Queue("q"), settlements).await.unwrap();
        assert_eq!(join_with_timeout(second).await.unwrap()[0].id, messages[0].id);
    }

    /// The test broker runs no periodic maintenance, so only the settlement can wake the receive.
    #[tokio::test]
    async fn long_poll_wakes_when_its_group_is_unblocked() {
        let poison = Action::Release { outcome: ReleaseOutcome::Poison, delay_seconds: None };
        for action in [Action::Ack, poison] {
            let broker = broker();
            let ana = user(&broker, "ana").await;
            let q = Source::Queue("q");
            let ordered = QueueChange { ordering: Some(Ordering::Group), ..QueueChange::default() };
            broker.objects.put_queue(&ana, "q", ordered).await.unwrap();
            let messages = Vec::from(["first", "second"].map(|text| {
                let mut message = OutgoingMessage::from_body(Body::Text(text.to_owned()));
                message.content.group = Some("g".to_owned());
                message
            }));
            broker.producer.send(&ana, "q", messages, Durability::Quorum, None).await.unwrap();
            let mut first = broker.receiver.receive(&ana, q, long_poll(), || {}).await.unwrap();
            let waiting = spawn_receive(&broker, &ana).await;
            let settlement = Settlement::new(first.remove(0).receipt.unwrap(), action);
            broker.settler.settle(&ana, q, vec![settlement]).await.unwrap();
            let second = join_with_timeout(waiting).await.unwrap();
            assert_eq!(second[0].content.body, Body::Text("second".to_owned()), "{action:?}");
        }
    }

    #[tokio::test]
    async fn concurrent_receives_get_different_dead_letters() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        for text in ["one", "two"] {
            send(&broker, &ana, text).await;
            poison(&broker, &ana).await;
        }
        let receive =
            || broker.receiver.receive(&ana, Source::Queue("q"), dead_letter_request(1, 0), || {});
        let (a, b) = tokio::join!(receive(), receive());
        let a = a.unwrap();
        let b = b.unwrap();
        assert_eq!((a.len(), b.len()), (1, 1));
        assert_ne!(a[0].id, b[0].id);
        assert!(receive().await.unwrap().is_empty(), "both dead letters should be leased");
    }

    #[tokio::test]
    async fn revoked_consumer_leaves_dead_letters_for_the_next() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        let eva = user(&broker, "eva").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        broker.grants.put_grant(&ana, "q", "eva", vec![Permission::Receive]).await.unwrap();
        send(&broker, &ana, "one").await;
        let first = spawn_receive_with(&broker, &eva, dead_letter_request(1, 30)).await;
        let second = spawn_receive_with(&broker, &ana, dead_letter_request(1, 30)).await;
        broker.grants.delete_grant(&ana, "q", "eva").await.unwrap();
        poison(&broker, &ana).await;
        assert_eq!(
            join_with_timeout(first).await.unwrap_err(),
            BrokerError::Forbidden { required: "receive" }
        );
        assert_eq!(join_with_timeout(second).await.unwrap().len(), 1);
    }

    #[tokio::test]
    async fn receive_fails_on_queue_deletion_and_works_after_recreation() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        let task = spawn_receive(&broker, &ana).await;
        let result =
            broker.deletions.delete_queue(&ana, "q", crate::MessagePolicy::Discard, None).await;
        result.unwrap();
        assert_eq!(join_with_timeout(task).await.unwrap_err(), BrokerError::QueueNotFound);
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        let task = spawn_receive(&broker, &ana).await;
        send(&broker, &ana, "recreated").await;
        assert_eq!(join_with_timeout(task).await.unwrap().len(), 1);
    }

    #[tokio::test]
    async fn receive_over_memory_limit_fails_without_losing_messages() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        let q = Source::Queue("q");
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        send(&broker, &ana, &"x".repeat(100_000)).await;
        let reservation =
            account(&broker.memory, &ana).reserve(limits::USER_POOL_BYTES_MAX / 2).unwrap();
        let receive = || {
            broker.receiver.receive(
                &ana,
                q,
                ReceiveRequest { auto_ack: true, ..long_poll() },
                || {},
            )
        };
        assert_eq!(receive().await.unwrap_err(), tertulia_base::memory::MemoryFull.into());
        drop(reservation);
        let messages = receive().await.unwrap();
        assert_eq!((messages.len(), messages[0].receive_count), (1, 1));
        assert!(
            broker.memory.used_bytes() >= 100_000,
            "the reservation should last until the message is dropped"
        );
    }

    #[tokio::test]
    async fn growth_of_messages_is_charged_and_shortens_the_batch() {
        const ADDED_BYTES: usize = limits::RECEIVE_BYTES_MAX / 3;
        let broker = broker();
        let ana = user(&broker, "ana").await;
        let q = Source::Queue("q");
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        for text in ["one", "two", "three"] {
            send(&broker, &ana, text).await;
        }
        let added_bytes: Option<AddedBytes> = Some(|_| ADDED_BYTES);
        let request = ReceiveRequest { max_messages: 3, added_bytes, ..long_poll() };
        let messages = broker.receiver.receive(&ana, q, request, || {}).await.unwrap();
        assert_eq!(messages.len(), 2);
        assert!(broker.memory.used_bytes() >= 4 * ADDED_BYTES);
        let rest = broker.receiver.receive(&ana, q, long_poll(), || {}).await.unwrap();
        assert_eq!((rest.len(), rest[0].receive_count), (1, 1));
    }

    #[tokio::test]
    async fn long_poll_limit_of_one_user_does_not_block_others() {
        let broker = broker();
        let root = user(&broker, "root").await;
        let ana = user(&broker, "ana").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        let _permits: Vec<_> =
            std::iter::from_fn(|| broker.receiver.wait_permits.try_acquire(ana.user)).collect();
        let result = broker.receiver.receive(&ana, Source::Queue("q"), long_poll(), || {}).await;
        assert_eq!(result.unwrap_err(), TOO_MANY_WAITERS);
        let task = spawn_receive(&broker, &root).await;
        send(&broker, &ana, "hello").await;
        assert_eq!(join_with_timeout(task).await.unwrap().len(), 1);
    }

    #[tokio::test]
    async fn idempotent_requester_id_matches_golden_value() {
        let mut caller = user(&broker(), "ana").await;
        caller.user.0 = [3; 16];
        let stream = Generation([1; 16]);
        let reader = SubscriptionId([2; 16]);
        let id = idempotent_requester_id(stream, reader, &caller, "k", false);
        assert_eq!(u128::from_be_bytes(id.0), 0x2c90193ed7a3a976882a5747dfbbf09c);
    }
}
