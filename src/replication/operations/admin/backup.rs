//! Reads a stream's messages for a backup, and stores them again for a restore.
//!
//! A restored message gets a derived dot, like a link's copy. The dot depends only on the message's
//! index in the backup, so repeating a request stores nothing twice, however late it is
//! (BackupsReadSourcesFirst).

use crate::operations::Context;
use crate::operations::disk_reader::Payload;
use crate::operations::forward::calls;
use crate::operations::send::{Sender, Sends, StoreOutcome};
use crate::operations::settle::{SettleOutcome, Settlements, Timing};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use crate::replica::settings::{purges, reader_rules};
use crate::replica::stream_cell::StreamCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::clock::Clock as _;
use tertulia_base::env::run_cpu_bound;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{RequesterId, SubscriptionId, UserId};
use tertulia_base::limits::SETTLEMENT_BATCH_MAX;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::failure::FailureKind;
use tertulia_protocol::lease::Attempt;
use tertulia_protocol::message::envelope::{Content, DeadLetterReason, Envelope, Header};
use tertulia_protocol::op::{
    Reasons, ReleaseOutcome, ReplicaError, SettleAction, SettleItem, StoreOp,
};
use tertulia_protocol::stream::{MessageState, Position, Stream};
use tertulia_security::encryption::{group_hash, send_mac};
use tokio::time::Instant;

pub use crate::operations::wire::admin::{ExportOptions, ExportPage, ExportedMessage, ReaderState};

/// The maximum number of messages in a page.
pub const PAGE_MESSAGES_MAX: usize = 500;
/// A page ends once its messages have this many readers in total.
const PAGE_READERS_MAX: usize = 2_000;
/// How many readers a request restores at a time. All of them could exceed the calls per peer.
const RELEASE_CONCURRENCY: usize = 128;
/// The lease under which a restore records the state of a message. Real leases have higher tokens.
const RESTORE_REQUESTER: RequesterId = RequesterId([0xff; 16]);
const RESTORE_COUNTER: u64 = 1;

/// A message to restore. All times are in ms on the cluster clock.
pub struct RestoredMessage {
    /// The dot must be a derived one.
    pub position: Position,
    pub sender: Sender,
    pub sent_ms: u64,
    /// When the message entered its stream.
    pub entered_ms: u64,
    pub due_ms: Option<u64>,
    pub expires_ms: Option<u64>,
    pub content: Content,
    /// The readers that get the message, sorted.
    pub readers: Vec<ReaderState>,
}

/// A message whose payload has not been read yet.
struct Pending {
    position: Position,
    order_hlc: Hlc,
    readers: Vec<ReaderState>,
}

/// Exports and restores messages.
pub struct MessageBackup {
    ctx: Context,
    sends: Arc<Sends>,
    settlements: Arc<Settlements>,
}

impl MessageBackup {
    pub(crate) fn new(
        ctx: &Context,
        sends: &Arc<Sends>,
        settlements: &Arc<Settlements>,
    ) -> Arc<Self> {
        Arc::new(Self { ctx: ctx.clone(), sends: sends.clone(), settlements: settlements.clone() })
    }

    /// Returns a page of a stream's unsettled messages, each once with all its readers. Every
    /// message whose send was acknowledged before the call is taken into account
    /// (ReadsRequireMajority). Runs on the dispatcher if possible, which has the most recent
    /// counts.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the stream is deleted or unreadable, or too few replicas
    /// respond.
    #[boxed]
    pub async fn export(
        &self,
        stream: &StreamRef,
        options: ExportOptions,
    ) -> Result<ExportPage, ReplicaError> {
        let attempt = |stream| async move { self.export_in_view(&stream, options).await };
        self.ctx.coordinator.follow_layout(stream, attempt).await
    }

    async fn export_in_view(
        &self,
        stream: &StreamRef,
        options: ExportOptions,
    ) -> Result<ExportPage, ReplicaError> {
        self.ctx.coordinator.preload(stream).await;
        let call = || calls::export(stream, options);
        if let Route::Remote(nodes) = self.ctx.coordinator.route_to_dispatcher(stream)
            && let Some(result) =
                self.ctx.forwarder.forward(nodes, stream, call).await.into_result()
        {
            return result;
        }
        self.export_local(stream, options).await
    }

    pub(crate) async fn export_local(
        &self,
        stream: &StreamRef,
        options: ExportOptions,
    ) -> Result<ExportPage, ReplicaError> {
        if !self.ctx.coordinator.is_replica(stream) {
            return Err(ReplicaError::NotMember);
        }
        let cell = self.ctx.replica.cell(stream.generation).await?;
        if !self.ctx.repairer.sync_with_quorum(stream, Instant::now()).await {
            return Err(ReplicaError::Behind);
        }

        // A topic stores each message once for all readers, under `SubscriptionId::QUEUE`.
        let scan = self.ctx.disk_reader.scan_positions(
            stream,
            SubscriptionId::QUEUE,
            options.after,
            PAGE_MESSAGES_MAX,
        );
        let (positions, mut next) = scan.await?;

        // The end of a backoff depends on the current settings, which a decision applies.
        for reader in cell.decide(|state| state.readers().ids()) {
            self.ctx.replica.decide(&cell, reader, |_, _| ());
        }

        let wall_ms = self.ctx.coordinator.clock().wall_ms();
        let pending = self.ctx.replica.with_state(&cell, |state, now_ms| {
            let readers = state.readers().ids();
            let mut pending = Vec::<Pending>::new();
            let mut bytes = 0;
            let mut reader_count = 0;
            for position in
                positions.iter().filter(|it| !options.only_keyed || it.1.key().is_some())
            {
                let read = |id: &_| read_state(state, *id, *position, now_ms, wall_ms);
                let states: Vec<_> = readers.iter().filter_map(read).collect();
                if states.is_empty() {
                    continue;
                }

                bytes += state.messages().sizes().get(position.1) as usize;
                reader_count += states.len();
                if let Some(last) = pending.last()
                    && (bytes > options.bytes_max || reader_count > PAGE_READERS_MAX)
                {
                    next = Some(last.position);
                    break;
                }
                let order_hlc = state.order_hlc(position.1).unwrap_or(position.0);
                pending.push(Pending { position: *position, order_hlc, readers: states });
            }
            pending
        });

        let mut items = self.decrypt_exported(stream, &cell, pending).await?;
        self.add_exported_errors(stream, &cell, &mut items).await;
        // The scan of a corrupt replica skips the messages that it has lost (CorruptIsNotAbsent).
        self.ctx.replica.check_healthy(stream.generation)?;
        Ok(ExportPage { items, next })
    }

    async fn decrypt_exported(
        &self,
        stream: &StreamRef,
        cell: &StreamCell,
        pending: Vec<Pending>,
    ) -> Result<Vec<ExportedMessage>, ReplicaError> {
        let positions = pending.iter().map(|it| it.position).collect();
        let (payloads, _permit) =
            self.ctx.disk_reader.read_with_permit(stream, positions, usize::MAX).await;
        if payloads.len() < pending.len() {
            return Err(ReplicaError::Behind);
        }

        let mut items = Vec::new();
        let mut has_corrupt = false;
        for (Pending { position, order_hlc, readers }, payload) in pending.into_iter().zip(payloads)
        {
            if let Payload::Found(stored) = payload
                && let Some(content) = stream.decrypt(&stored.envelope)
            {
                let header = stored.envelope.header.clone();
                items.push(ExportedMessage { header, order_hlc, content, readers });
                continue;
            }
            // The message is corrupt, unless it has just been settled.
            self.ctx.replica.mark_message_corrupt(cell, position);
            has_corrupt |= cell.decide(|state| state.messages().is_corrupt(position));
        }

        // As in a listing, a retry fetches corrupt messages from the other replicas, if there are any.
        if has_corrupt && stream.view.replicas().len() > 1 {
            Err(ReplicaError::Behind)
        } else {
            Ok(items)
        }
    }

    async fn add_exported_errors(
        &self,
        stream: &StreamRef,
        cell: &StreamCell,
        items: &mut [ExportedMessage],
    ) {
        let mut failed: BTreeMap<SubscriptionId, Vec<(Dot, &mut ReaderState)>> = BTreeMap::new();
        for ExportedMessage { header, readers, .. } in items {
            for state in readers.iter_mut().filter(|it| it.failure_count > 0) {
                failed.entry(state.reader).or_default().push((header.dot, state));
            }
        }

        for (reader, states) in failed {
            let dots = states.iter().map(|(dot, _)| *dot).collect();
            let errors = self.ctx.disk_reader.read_last_errors(cell, stream, reader, dots).await;
            for ((_, state), error) in states.into_iter().zip(errors) {
                state.last_error = error;
            }
        }
    }

    /// Stores messages on a majority, and then their states. `set_version` is the version of a
    /// topic's subscription set, and 0 for a queue. Safe to repeat.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] unless all of that is durable. Some messages may have been stored.
    #[boxed]
    pub async fn restore(
        &self,
        stream: &StreamRef,
        set_version: u64,
        messages: &[RestoredMessage],
    ) -> Result<(), ReplicaError> {
        let (Some(first), Some(last)) = (messages.first(), messages.last()) else { return Ok(()) };
        self.ctx.coordinator.preload(stream).await;

        // Dead letters from different sources have different origins. Close the gaps that this
        // leaves in each, or the context would grow with every message (ContextsAreCompacted).
        let mut closed = DotSet::new();
        if let (Some((_, from)), Some((_, to))) =
            (first.position.1.origin(), last.position.1.origin())
        {
            for (origin, _) in messages.iter().filter_map(|it| it.position.1.origin()) {
                closed.insert_range(origin, from, to);
            }
        }

        let bytes = messages.iter().map(|it| it.content.memory_size()).sum();
        let encrypt = |message| self.encrypt_restored(stream, set_version, message);
        let envelopes = run_cpu_bound(bytes, || messages.iter().map(encrypt).collect());
        let op = StoreOp { header: stream.header(), envelopes, closed };

        let outcomes = self.sends.replicate_copies(stream, op).await;
        if outcomes.iter().any(|it| !matches!(it, StoreOutcome::NotStored(_))) {
            tertulia_metadata::effects::record_write();
        }

        for outcome in outcomes {
            match outcome {
                StoreOutcome::Done { .. } => {}
                StoreOutcome::NotStored(error) => return Err(error),
                StoreOutcome::Unknown => return Err(ReplicaError::Overloaded),
            }
        }

        self.restore_states(stream, messages).await
    }

    fn encrypt_restored(
        &self,
        stream: &StreamRef,
        set_version: u64,
        message: &RestoredMessage,
    ) -> Arc<Envelope> {
        let RestoredMessage { position, sender, sent_ms, entered_ms, content, .. } = message;
        let mac = send_mac(&stream.key, &content.to_bytes(), UserId([0; 16]), &[]);
        let readers = message.readers.iter().map(|it| it.reader);

        let header = Header {
            sender_name: sender.name.clone(),
            sent_ms: *sent_ms,
            waited_ms: entered_ms.saturating_sub(*sent_ms),
            delay_ms: message.due_ms.map_or(0, |ms| ms.saturating_sub(*entered_ms)),
            ttl_ms: message.expires_ms.map_or(0, |ms| ms.saturating_sub(*entered_ms).max(1)),
            group: group_hash(&stream.key, content),
            priority: content.priority,
            // Replicas accept a timestamp in the future only from a copy
            // (FutureTimestampsAreRejected).
            hop: u8::from(position.0.wall_ms > self.ctx.coordinator.clock().wall_ms()),
            purges: purges(self.ctx.replica.catalog(), stream.generation),
            set_version,
            matched: readers.filter(|it| *it != SubscriptionId::QUEUE).collect(),
            ..Header::new(*position, sender.id, mac)
        };
        self.sends.encrypt_message(stream, header, None, content)
    }

    async fn restore_states(
        &self,
        stream: &StreamRef,
        messages: &[RestoredMessage],
    ) -> Result<(), ReplicaError> {
        let by_reader = states_by_reader(messages);
        let wall_ms = self.ctx.coordinator.clock().wall_ms();
        let batches = by_reader.iter().flat_map(|(reader, states)| {
            states.chunks(SETTLEMENT_BATCH_MAX).map(move |states| (*reader, states))
        });

        let mut releases = Vec::new();
        for (reader, states) in batches {
            let max_failures =
                reader_rules(self.ctx.replica.catalog(), stream.generation, reader).max_failures;

            let mut items = Vec::new();
            let mut reasons = Reasons::new();
            for (position, state) in states {
                items.push(to_release(state, *position, max_failures, wall_ms));
                if let Some(reason) =
                    state.last_error.as_ref().and_then(|error| error.reason.as_ref())
                {
                    let encrypted =
                        self.settlements.encrypt_reason(stream, reader, position.1, reason);
                    reasons.insert((position.1, RESTORE_COUNTER), encrypted);
                }
            }

            releases.push(self.settlements.settle_with_reasons(
                stream,
                reader,
                items,
                Timing::OnTime,
                reasons,
            ));
        }

        // The releases have not started yet. Run a limited number of them at a time.
        let mut outcomes = Vec::new();
        while !releases.is_empty() {
            let batch = releases.split_off(releases.len().saturating_sub(RELEASE_CONCURRENCY));
            outcomes.extend(futures_util::future::join_all(batch).await);
        }

        for outcome in outcomes.into_iter().flatten() {
            match outcome {
                // After an earlier attempt, the message may have been delivered or moved.
                SettleOutcome::Done | SettleOutcome::Lost => {}
                SettleOutcome::Rejected(error) => return Err(error),
                SettleOutcome::Unknown => return Err(ReplicaError::Overloaded),
            }
        }
        Ok(())
    }
}

/// Returns the states that differ from that of a new message, with the positions of their messages.
fn states_by_reader(
    messages: &[RestoredMessage],
) -> BTreeMap<SubscriptionId, Vec<(Position, &ReaderState)>> {
    let mut by_reader: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for message in messages {
        for state in message.readers.iter().filter(|it| **it != ReaderState::new(it.reader)) {
            by_reader.entry(state.reader).or_default().push((message.position, state));
        }
    }
    by_reader
}

/// Returns the state of a message for a reader, or `None` if it is settled or expired. The last
/// error is left unset.
fn read_state(
    stream: &Stream,
    reader: SubscriptionId,
    position: Position,
    now_ms: u64,
    wall_ms: u64,
) -> Option<ReaderState> {
    let due_ms = match stream.message_state(reader, position, now_ms) {
        MessageState::Settled | MessageState::Expired => return None,
        MessageState::Delayed => Some(stream.with_reader(reader, |it| it.due_ms(position.1))),
        _ => None,
    };

    let attempt = stream.attempt(reader, position.1);
    Some(ReaderState {
        reader,
        receive_count: attempt.map_or(0, |it| it.receive_count),
        failure_count: attempt.map_or(0, |it| it.failures(now_ms)),
        due_ms: due_ms.map(|ms| wall_ms.saturating_add(ms.saturating_sub(now_ms))),
        dead_reason: attempt.and_then(|it| it.dead_letter).map(|it| it.reason),
        was_dead_lettered: attempt.is_some_and(Attempt::was_dead_lettered),
        last_error: None,
    })
}

/// Returns the release that gives a new message this state. A replica applies it like the
/// release of a lease whose grant it missed.
fn to_release(
    state: &ReaderState,
    position: Position,
    max_failures: u32,
    wall_ms: u64,
) -> SettleItem {
    let is_exhausted = max_failures > 0 && state.failure_count >= max_failures;
    let outcome = match (state.dead_reason, state.last_error.as_ref().map(|it| it.kind)) {
        (Some(reason), _) if reason != DeadLetterReason::MaxFailures || !is_exhausted => {
            ReleaseOutcome::Poison
        }
        (_, Some(FailureKind::Disconnected)) => ReleaseOutcome::Disconnected,
        (Some(_), _) | (_, Some(FailureKind::Released)) => ReleaseOutcome::Failed,
        (None, _) => ReleaseOutcome::Requeue,
    };

    // Every other outcome counts one more failure, so start from one fewer.
    let added = u32::from(outcome != ReleaseOutcome::Requeue);
    let delay_ms = Some(state.due_ms.map_or(0, |ms| ms.saturating_sub(wall_ms)));
    SettleItem {
        position,
        requester: RESTORE_REQUESTER,
        counter: RESTORE_COUNTER,
        receive_count: state.receive_count,
        failure_count: state.failure_count.saturating_sub(added),
        action: SettleAction::Release { outcome, delay_ms },
    }
}
