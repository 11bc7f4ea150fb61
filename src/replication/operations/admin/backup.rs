//! Reads a stream's messages for a backup, and stores them again for a restore.
//!
//! A restored message gets a derived dot, like a link's copy. The dot depends only on the message's
//! index in the backup, so repeating a request stores nothing twice, however late it is [F78].

use crate::operations::Operations;
use crate::operations::payloads::Payload;
use crate::operations::send::{Sender, StoreOutcome};
use crate::operations::settle::SettleOutcome;
use crate::operations::wire::{ForwardRequest, ForwardResult};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use crate::replica::settings::reader_rules;
use crate::replica::stream_cell::StreamCell;
use serde::{Deserialize, Serialize};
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
use tertulia_protocol::failure::{FailureKind, LastError};
use tertulia_protocol::lease::Attempt;
use tertulia_protocol::message::envelope::{Content, DeadLetterReason, Envelope, Header};
use tertulia_protocol::op::{
    Reasons, ReleaseOutcome, ReplicaError, Request, SettleAction, SettleItem, StoreOp, StoreVote,
};
use tertulia_protocol::stream::{MessageState, Position, Stream};
use tertulia_security::encryption::{group_hash, send_mac};
use tokio::time::Instant;

/// The maximum number of messages in a page.
pub const PAGE_MESSAGES_MAX: usize = 500;
/// A page ends once its messages have this many readers in total.
const PAGE_READERS_MAX: usize = 2_000;
/// The lease under which a restore records the state of a message. Real leases have higher tokens.
const RESTORE_LEASE: (RequesterId, u64) = (RequesterId([0xff; 16]), 1);

/// Selects the messages to export.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ExportOptions {
    /// Only include messages after this position.
    pub after: Option<Position>,
    /// Only include messages with a keyed dot, which every moved message has.
    pub only_keyed: bool,
    /// Maximum total payload size. The first message is returned even if it is larger.
    pub bytes_max: usize,
}

/// The state of a message for a reader that has not settled it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReaderState {
    pub reader: SubscriptionId,
    pub receive_count: u32,
    pub failure_count: u32,
    /// When the message becomes due, in ms on the cluster clock. `None` if it already is.
    pub due_ms: Option<u64>,
    /// Why the message is dead, if it is.
    pub dead_reason: Option<DeadLetterReason>,
    /// Whether the message's TTL no longer applies [R35].
    pub was_dead_lettered: bool,
    pub last_error: Option<LastError>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExportedMessage {
    pub header: Header,
    /// The timestamp that orders the message [F41].
    pub order_hlc: Hlc,
    pub content: Content,
    /// Never empty.
    pub readers: Vec<ReaderState>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExportPage {
    /// The messages in dispatch order. A page may be empty even if it is not the last.
    pub items: Vec<ExportedMessage>,
    /// Cursor for the next page, or `None` on the last page.
    pub next: Option<Position>,
}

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
type Pending = (Position, Hlc, Vec<ReaderState>);

impl ReaderState {
    /// Returns the state of a message that has never been leased.
    pub fn new(reader: SubscriptionId) -> Self {
        Self {
            reader,
            receive_count: 0,
            failure_count: 0,
            due_ms: None,
            dead_reason: None,
            was_dead_lettered: false,
            last_error: None,
        }
    }

    /// Returns `None` if the message is settled or expired. The last error is left unset.
    fn read(
        stream: &Stream,
        reader: SubscriptionId,
        position: Position,
        (now_ms, wall_ms): (u64, u64),
    ) -> Option<Self> {
        let due_ms = match stream.message_state(reader, position, now_ms) {
            MessageState::Settled | MessageState::Expired => return None,
            MessageState::Delayed => Some(stream.due_ms(reader, position.1)),
            _ => None,
        };
        let attempt = stream.attempt(reader, position.1);
        Some(Self {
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
    fn to_release(&self, position: Position, max_failures: u32, wall_ms: u64) -> SettleItem {
        let is_exhausted = max_failures > 0 && self.failure_count >= max_failures;
        let outcome = match (self.dead_reason, self.last_error.as_ref().map(|it| it.kind)) {
            (Some(reason), _) if reason != DeadLetterReason::MaxFailures || !is_exhausted => {
                ReleaseOutcome::Poison
            }
            (_, Some(FailureKind::Disconnected)) => ReleaseOutcome::Disconnected,
            (Some(_), _) | (_, Some(FailureKind::Released)) => ReleaseOutcome::Failed,
            (None, _) => ReleaseOutcome::Requeue,
        };
        // Every other outcome counts one more failure.
        let added = u32::from(outcome != ReleaseOutcome::Requeue);
        let delay_ms = Some(self.due_ms.map_or(0, |ms| ms.saturating_sub(wall_ms)));
        SettleItem {
            position,
            requester: RESTORE_LEASE.0,
            counter: RESTORE_LEASE.1,
            receive_count: self.receive_count,
            failure_count: self.failure_count.saturating_sub(added),
            action: SettleAction::Release { outcome, delay_ms },
        }
    }
}

impl Operations {
    /// Returns a page of a stream's unsettled messages, each once with all its readers. Every
    /// message whose send was acknowledged before the call is taken into account [F27]. Runs on the
    /// dispatcher if possible, which has the most recent counts.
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
        self.coordinator.preload(stream).await;
        if let Route::Remote(nodes) = self.coordinator.route_to_dispatcher(stream) {
            let operation = ForwardRequest::Export(stream.version(), options);
            match self.forward_repeatable(nodes, stream, operation).await {
                Ok(ForwardResult::Exported(page)) => return Ok(page),
                _ if self.coordinator.is_replica(stream) => {}
                Ok(_) => return Err(ReplicaError::Overloaded),
                Err(error) => return Err(error),
            }
        }
        self.export_local(stream, options).await
    }

    pub(crate) async fn export_local(
        &self,
        stream: &StreamRef,
        options: ExportOptions,
    ) -> Result<ExportPage, ReplicaError> {
        if !self.coordinator.is_replica(stream) {
            return Err(ReplicaError::NotMember);
        }
        let cell = self.replica.cell(stream.generation).await?;
        if !self.repairer.sync_with_quorum(stream, Instant::now()).await {
            return Err(ReplicaError::Behind);
        }
        // A topic stores each message once for all readers, under `SubscriptionId::QUEUE`.
        let scan =
            self.scan_positions(stream, SubscriptionId::QUEUE, options.after, PAGE_MESSAGES_MAX);
        let (positions, mut next) = scan.await?;
        let wall_ms = self.coordinator.clock().wall_ms();
        let pending = self.replica.with_state(&cell, |state, now_ms| {
            let readers = state.readers();
            let mut pending = Vec::<Pending>::new();
            let mut bytes = 0;
            let mut reader_count = 0;
            for position in
                positions.iter().filter(|it| !options.only_keyed || it.1.key().is_some())
            {
                let read = |id: &_| ReaderState::read(state, *id, *position, (now_ms, wall_ms));
                let states: Vec<_> = readers.iter().filter_map(read).collect();
                if states.is_empty() {
                    continue;
                }
                bytes += state.sizes().get(position.1) as usize;
                reader_count += states.len();
                if let Some((last, ..)) = pending.last()
                    && (bytes > options.bytes_max || reader_count > PAGE_READERS_MAX)
                {
                    next = Some(*last);
                    break;
                }
                pending.push((
                    *position,
                    state.order_hlc(position.1).unwrap_or(position.0),
                    states,
                ));
            }
            pending
        });
        let mut items = self.decrypt_exported(stream, &cell, pending).await?;
        self.add_exported_errors(stream, &cell, &mut items).await;
        // The scan of a corrupt replica skips the messages that it has lost [R13].
        self.replica.check_healthy(stream.generation)?;
        Ok(ExportPage { items, next })
    }

    async fn decrypt_exported(
        &self,
        stream: &StreamRef,
        cell: &StreamCell,
        pending: Vec<Pending>,
    ) -> Result<Vec<ExportedMessage>, ReplicaError> {
        let positions = pending.iter().map(|(position, ..)| *position).collect();
        let (payloads, _permit) = self.read_with_permit(stream, positions, usize::MAX).await;
        if payloads.len() < pending.len() {
            return Err(ReplicaError::Behind);
        }
        let mut items = Vec::new();
        let mut has_corrupt = false;
        for ((position, order_hlc, readers), payload) in pending.into_iter().zip(payloads) {
            if let Payload::Found(stored) = payload
                && let Some(content) = stream.decrypt(&stored.envelope)
            {
                let header = stored.envelope.header.clone();
                items.push(ExportedMessage { header, order_hlc, content, readers });
                continue;
            }
            // The message is corrupt, unless it has just been settled.
            self.replica.mark_message_corrupt(cell, position);
            has_corrupt |= cell.decide(|state| state.is_corrupt(position));
        }
        // As in a listing, a retry fetches corrupt messages from the other replicas, if there are any.
        match has_corrupt && stream.view.replicas().len() > 1 {
            true => Err(ReplicaError::Behind),
            false => Ok(items),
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
            let errors = self.read_last_errors(cell, stream, reader, dots).await;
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
        self: &Arc<Self>,
        stream: &StreamRef,
        set_version: u64,
        messages: &[RestoredMessage],
    ) -> Result<(), ReplicaError> {
        let (Some(first), Some(last)) = (messages.first(), messages.last()) else { return Ok(()) };
        self.coordinator.preload(stream).await;
        // Dead letters from different sources have different origins. Close the gaps that this
        // leaves in each, or the context would grow with every message [F16].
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
        let request =
            Arc::new(Request::Store(StoreOp { header: stream.header(), envelopes, closed }));
        let local = self.coordinator.local_vote(request.clone());
        let votes = vec![StoreVote::Stored; messages.len()];
        for outcome in self.run_store(stream, request, votes, local, (false, &mut |_| {})).await {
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
        let plaintext = content.to_bytes();
        let mac = send_mac(&stream.key, &plaintext, UserId([0; 16]), &[]);
        let readers = message.readers.iter().map(|it| it.reader);
        let header = Header {
            sender_name: sender.name.clone(),
            sent_ms: *sent_ms,
            waited_ms: entered_ms.saturating_sub(*sent_ms),
            delay_ms: message.due_ms.map_or(0, |ms| ms.saturating_sub(*entered_ms)),
            ttl_ms: message.expires_ms.map_or(0, |ms| ms.saturating_sub(*entered_ms).max(1)),
            group: group_hash(&stream.key, content),
            priority: content.priority,
            // Replicas accept a timestamp in the future only from a copy [F24].
            hop: u8::from(position.0.wall_ms > self.coordinator.clock().wall_ms()),
            set_version,
            matched: readers.filter(|it| *it != SubscriptionId::QUEUE).collect(),
            ..Header::new(*position, sender.id, mac)
        };
        self.encrypt_message(stream, (header, None), &plaintext)
    }

    async fn restore_states(
        self: &Arc<Self>,
        stream: &StreamRef,
        messages: &[RestoredMessage],
    ) -> Result<(), ReplicaError> {
        let mut by_reader: BTreeMap<SubscriptionId, Vec<(Position, &ReaderState)>> =
            BTreeMap::new();
        for message in messages {
            for state in message.readers.iter().filter(|it| **it != ReaderState::new(it.reader)) {
                by_reader.entry(state.reader).or_default().push((message.position, state));
            }
        }
        let wall_ms = self.coordinator.clock().wall_ms();
        let batches = by_reader.iter().flat_map(|(reader, states)| {
            states.chunks(SETTLEMENT_BATCH_MAX).map(move |states| (*reader, states))
        });
        let mut releases = Vec::new();
        for (reader, states) in batches {
            let max_failures =
                reader_rules(self.replica.catalog(), stream.generation, reader).max_failures;
            let mut items = Vec::new();
            let mut reasons = Reasons::new();
            for (position, state) in states {
                items.push(state.to_release(*position, max_failures, wall_ms));
                if let Some(reason) = state.last_error.as_ref().and_then(|it| it.reason.as_ref()) {
                    let encrypted = self.encrypt_reason(stream, reader, position.1, reason);
                    reasons.insert((position.1, RESTORE_LEASE.1), encrypted);
                }
            }
            releases.push(self.settle_with_reasons(stream, reader, items, false, reasons));
        }
        for outcome in futures_util::future::join_all(releases).await.into_iter().flatten() {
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
