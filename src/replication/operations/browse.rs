//! Browsing: looks at messages without leasing them.

use super::Operations;
use super::payloads::Payload;
use super::wire::{ForwardRequest, ForwardResult};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use crate::replica::scan;
use crate::replica::stream_cell::StreamCell;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tertulia_base::env::blocking;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_protocol::lease::{Attempt, DeadLetterRecord, LeaseState};
use tertulia_protocol::message::envelope::{Content, Header, Reason, StoredMessage};
use tertulia_protocol::op::{ReplicaError, SettleItem};
use tertulia_protocol::stream::{MessageId, MessageState, Position};

/// Places looked at in one go.
const SCAN_SIZE: usize = 512;
/// Strides per request. A search for rare messages in a long queue ends there, with a cursor to go on.
const SCANS_MAX: usize = 64;

/// How many messages of a reader are in which state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    /// Waiting to be received.
    pub ready: u64,
    /// Under a running lease.
    pub leased: u64,
    /// Not due yet.
    pub delayed: u64,
    /// Dead.
    pub dead: u64,
    /// Bytes of all of them, as kept.
    pub bytes: u64,
    /// How long the oldest has been here, in ms; 0: there is none.
    pub oldest_age_ms: u64,
    /// Receivers that wait at this node.
    pub waiting: usize,
}

/// What a stream keeps for all its readers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// Messages, each once.
    pub messages: u64,
    /// Bytes of all of them, as kept.
    pub bytes: u64,
    /// Rows of a purge are still being removed.
    pub is_being_purged: bool,
}

/// Which messages to look at.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct BrowseOptions {
    /// Only those in this state.
    pub state: Option<MessageState>,
    /// Only those that may be dead letters of other queues.
    pub only_dead_letters: bool,
    /// Only those behind this place.
    pub after: Option<Position>,
    /// Messages at most.
    pub limit: usize,
    /// Bytes of payloads at most, but one message always fits.
    pub bytes_max: usize,
}

/// A message that was looked at.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MessageSnapshot {
    /// Where it is in the order.
    pub position: Position,
    /// Its state.
    pub state: MessageState,
    /// The clear part.
    pub header: Header,
    /// What was sent.
    pub content: Content,
    /// Leases so far.
    pub receive_count: u32,
    /// Failures so far.
    pub failure_count: u32,
    /// When its lease ends, in ms from now.
    pub lease_expires_in_ms: Option<u64>,
    /// When it is due, in ms from now.
    pub due_in_ms: Option<u64>,
    /// The name of the user who has it.
    pub holder: Option<String>,
    /// When and why it died.
    pub dead_letter: Option<DeadLetterRecord>,
    /// It is dead, or was redriven in place: its time to live holds no more [R35].
    pub was_dead_lettered: bool,
    /// Why it failed last, if it is dead and its consumer gave a reason.
    pub failure_reason: Option<Reason>,
    /// When it is dropped, in ms from now.
    pub expires_in_ms: u64,
}

/// Messages that were looked at.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BrowsePage {
    /// In dispatch order.
    pub items: Vec<MessageSnapshot>,
    /// Where to go on; none: there are no more.
    pub next: Option<Position>,
}

/// What is known of a message without its payload.
struct MessageStatus {
    position: Position,
    state: MessageState,
    counts: (u32, u32),
    lease_expires_at_ms: Option<u64>,
    due_ms: Option<u64>,
    holder: Option<String>,
    dead_letter: Option<DeadLetterRecord>,
    was_dead_lettered: bool,
}

fn read_statuses(
    cell: &StreamCell,
    reader: SubscriptionId,
    positions: &[Position],
    now_ms: u64,
) -> Vec<MessageStatus> {
    cell.decide(|state| {
        let status_of = |position: &Position| {
            let dot = position.1;
            let status = state.message_state(reader, *position, now_ms);
            let attempt = state.attempt(reader, dot);
            let lease_expires_at_ms = attempt.and_then(|a| match a.state {
                LeaseState::Leased { until_ms } if status == MessageState::Leased => Some(until_ms),
                _ => None,
            });
            let holder = lease_expires_at_ms
                .and_then(|_| state.lease_holder(reader, dot).map(str::to_owned));
            MessageStatus {
                position: *position,
                state: status,
                counts: attempt.map_or((0, 0), |a| (a.receive_count, a.failures(now_ms))),
                lease_expires_at_ms,
                due_ms: (status == MessageState::Delayed).then(|| state.due_ms(reader, dot)),
                holder,
                dead_letter: attempt.and_then(|a| a.dead_letter),
                was_dead_lettered: attempt.is_some_and(Attempt::was_dead_lettered),
            }
        };
        positions.iter().map(status_of).collect()
    })
}

impl MessageStatus {
    fn into_message(
        self,
        stored: &StoredMessage,
        content: Content,
        now_ms: u64,
        expires_at_ms: u64,
    ) -> MessageSnapshot {
        MessageSnapshot {
            position: self.position,
            state: self.state,
            header: stored.envelope.header.clone(),
            content,
            receive_count: self.counts.0,
            failure_count: self.counts.1,
            lease_expires_in_ms: self.lease_expires_at_ms.map(|at| at.saturating_sub(now_ms)),
            due_in_ms: self.due_ms.map(|at| at.saturating_sub(now_ms)),
            holder: self.holder,
            dead_letter: self.dead_letter,
            was_dead_lettered: self.was_dead_lettered,
            failure_reason: None,
            expires_in_ms: expires_at_ms.saturating_sub(now_ms),
        }
    }

    /// Whether a browse for this state shows the message.
    fn matches(&self, filter: Option<MessageState>) -> bool {
        let visible = match self.state {
            MessageState::Settled | MessageState::Expired => return false,
            MessageState::Blocked => MessageState::Ready,
            MessageState::Failed => MessageState::Dead,
            other => other,
        };
        filter.is_none_or(|filter| filter == visible)
    }
}

impl Operations {
    /// Counts a reader's messages as this replica has them.
    pub(crate) async fn local_stats(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<Stats, ReplicaError> {
        let replica = &self.replica;
        let cell = replica.cell(stream.generation).await?;
        let counts = replica.decide(&cell, reader, |state, _| state.counts(reader));
        // Those that failed too often count as dead, as browsing shows them.
        let dead = counts.dead + counts.failed;
        let mut oldest_age_ms = 0;
        if counts.ready + counts.leased + counts.delayed + dead > 0 {
            let first = self.scan_positions(stream, reader, None, 1).await?.0.first().copied();
            let stored = self.read_payloads(stream, first.into_iter().collect(), 1).await.pop();
            if let Some(Payload::Found(stored)) = stored {
                oldest_age_ms = stored.age_ms(replica.service_clock().now_ms());
            }
        }
        Ok(Stats {
            ready: counts.ready,
            leased: counts.leased,
            delayed: counts.delayed,
            dead,
            bytes: counts.bytes,
            oldest_age_ms,
            waiting: cell.waiter_count(reader),
        })
    }

    /// How much longer leases run, in ms, as far as this node's replica knows by itself: 0 for one that was
    /// settled or given back; `None` if it does not know.
    #[must_use]
    pub fn remaining_lease_ms(
        &self,
        (stream, reader): (Generation, SubscriptionId),
        leases: &[SettleItem],
    ) -> Vec<Option<u64>> {
        let replica = &self.replica;
        let Some(cell) = replica.loaded_cell(stream) else { return vec![None; leases.len()] };
        replica.with_state(&cell, |state, now_ms| {
            let remaining = |lease: &SettleItem| {
                let dot = lease.position.1;
                match state.attempt(reader, dot) {
                    Some(attempt) if attempt.matches(lease) => match attempt.state {
                        // The lease may have been extended by a majority without this replica.
                        LeaseState::Leased { until_ms } if until_ms <= now_ms => None,
                        LeaseState::Leased { until_ms } => Some(until_ms - now_ms),
                        LeaseState::Released { .. } | LeaseState::Dead => Some(0),
                    },
                    // This replica missed the lease, or granted another one that no majority did.
                    Some(_) => None,
                    None => state.is_settled(reader, dot).then_some(0),
                }
            };
            leases.iter().map(remaining).collect()
        })
    }

    /// Counts what a stream keeps for all its readers, each message once. Reads no disk.
    ///
    /// # Errors
    /// [`ReplicaError`], when the stream is gone or cannot be read.
    pub async fn totals(&self, stream: &StreamRef) -> Result<Totals, ReplicaError> {
        let Route::Remote(nodes) = self.coordinator.route_to_replica(stream) else {
            return self.local_totals(stream).await;
        };
        match self
            .forward_repeatable(nodes, stream.deadline, ForwardRequest::Totals(stream.version()))
            .await?
        {
            ForwardResult::Totals(totals) => Ok(totals),
            _ => Err(ReplicaError::Overloaded),
        }
    }

    pub(crate) async fn local_totals(&self, stream: &StreamRef) -> Result<Totals, ReplicaError> {
        let cell = self.replica.cell(stream.generation).await?;
        Ok(cell.decide(|state| Totals {
            messages: state.count(),
            bytes: state.bytes(),
            is_being_purged: !state.unswept_readers().is_empty(),
        }))
    }

    /// A reader's places on the disk.
    pub(crate) async fn scan_positions(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        after: Option<Position>,
        limit: usize,
    ) -> Result<scan::PositionPage, ReplicaError> {
        let (store, generation) = (self.replica.store().clone(), stream.generation);
        // What is queued for the disk must be on it before the disk is asked.
        store.barrier().await.map_err(|_| ReplicaError::Stopping)?;
        let read = move || scan::positions(&store, generation, reader, after, limit);
        let read = blocking(&**self.replica.spawn(), read).await;
        read.map_err(|error| self.replica.handle_read_error(generation, &error))
    }

    /// Where these messages are, as far as they are known here.
    ///
    /// # Errors
    /// [`ReplicaError`], when the stream is gone or cannot be read.
    pub async fn positions_of(
        &self,
        stream: &StreamRef,
        ids: &[MessageId],
    ) -> Result<Vec<Position>, ReplicaError> {
        let cell = self.replica.cell(stream.generation).await?;
        Ok(cell.decide(|state| ids.iter().filter_map(|id| state.position_of(*id)).collect()))
    }

    /// Looks at a reader's messages in dispatch order. The page leaves out none that was acknowledged before the
    /// call [F27]. Nothing changes.
    ///
    /// # Errors
    /// [`ReplicaError`], when the stream is gone or cannot be read, or too few replicas respond.
    pub async fn browse(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        options: BrowseOptions,
        retention_ms: u64,
    ) -> Result<BrowsePage, ReplicaError> {
        self.coordinator.preload(stream).await;
        if let Route::Remote(nodes) = self.coordinator.route_to_replica(stream) {
            let operation = ForwardRequest::Browse(stream.version(), reader, options, retention_ms);
            return match self.forward_repeatable(nodes, stream.deadline, operation).await? {
                ForwardResult::Browsed(page) => Ok(page),
                _ => Err(ReplicaError::Overloaded),
            };
        }
        let cell = self.replica.cell(stream.generation).await?;
        // The first try may find damaged messages, which the second one copies from the other replicas.
        for _ in 0..2 {
            if !self.repairer.sync_with_read_quorum(stream, tokio::time::Instant::now()).await {
                return Err(ReplicaError::Behind);
            }
            match self.read_page((stream, &cell), reader, options, retention_ms).await {
                Err(ReplicaError::Behind) => {}
                page => return page,
            }
        }
        Err(ReplicaError::Behind)
    }

    /// A page of this replica's messages. Fails with [`ReplicaError::Behind`] if one of them is damaged.
    async fn read_page(
        &self,
        (stream, cell): (&StreamRef, &Arc<StreamCell>),
        reader: SubscriptionId,
        options: BrowseOptions,
        retention_ms: u64,
    ) -> Result<BrowsePage, ReplicaError> {
        let replica = &self.replica;
        let is_unfiltered = !options.only_dead_letters;
        if !replica
            .decide(cell, reader, |state, _| is_unfiltered || state.may_have_dead_letters(reader))
        {
            return Ok(BrowsePage::default());
        }
        let mut after = options.after;
        let mut found: Vec<MessageStatus> = Vec::new();
        let mut is_end = false;
        for _ in 0..SCANS_MAX {
            let (positions, next) = self.scan_positions(stream, reader, after, SCAN_SIZE).await?;
            let now_ms = replica.service_clock().now_ms();
            let mut statuses = read_statuses(cell, reader, &positions, now_ms);
            cell.decide(|state| {
                statuses.retain(|it| is_unfiltered || state.may_be_dead_letter(it.position.1))
            });
            is_end = next.is_none();
            after = positions.last().copied().or(after);
            found.extend(statuses.into_iter().filter(|status| status.matches(options.state)));
            if is_end || found.len() > options.limit {
                break;
            }
        }
        if found.len() > options.limit {
            found.truncate(options.limit);
            (after, is_end) = (found.last().map(|status| status.position), false);
        }
        let decrypting = self.decrypt_page(
            (stream, cell),
            found,
            options,
            (reader, retention_ms),
            (after, is_end),
        );
        let mut page = decrypting.await?;
        self.add_reasons(cell, stream, reader, &mut page.items).await;
        Ok(page)
    }

    async fn decrypt_page(
        &self,
        (stream, cell): (&StreamRef, &StreamCell),
        found: Vec<MessageStatus>,
        options: BrowseOptions,
        (reader, retention_ms): (SubscriptionId, u64),
        (after, is_end): (Option<Position>, bool),
    ) -> Result<BrowsePage, ReplicaError> {
        let positions: Vec<Position> = found.iter().map(|status| status.position).collect();
        let (payloads, _permit) = self.read_with_permit(stream, positions, options.bytes_max).await;
        if payloads.is_empty() && !found.is_empty() {
            // The first read failed. An empty page without a cursor would look like the end of the queue.
            self.replica.check_healthy(stream.generation)?;
            return Err(ReplicaError::Stopping);
        }
        let mut payloads = payloads.into_iter();
        let now_ms = self.replica.service_clock().now_ms();
        let mut page = BrowsePage { items: Vec::new(), next: after.filter(|_| !is_end) };
        let mut last = options.after;
        let mut has_corrupt = false;
        for status in found {
            let position = status.position;
            let decrypted = match payloads.next() {
                Some(Payload::Found(stored)) => {
                    stream.decrypt(&stored.envelope).map(|content| (stored, content))
                }
                Some(Payload::Missing) => None,
                // There is enough already: the next page begins here.
                Some(Payload::Skipped) | None => {
                    page.next = last;
                    break;
                }
            };
            if let Some((stored, content)) = decrypted {
                let expires_at_ms =
                    cell.decide(|state| state.expires_at_ms(reader, &stored, retention_ms));
                page.items.push(status.into_message(&stored, content, now_ms, expires_at_ms));
            } else {
                self.replica.mark_message_corrupt(cell, position);
                has_corrupt |= cell.decide(|state| state.is_corrupt(position));
            }
            last = Some(position);
        }
        // The only replica lists what is intact, and reports the rest in its health.
        if has_corrupt && stream.view.replicas().len() > 1 {
            Err(ReplicaError::Behind)
        } else {
            Ok(page)
        }
    }

    /// Looks at one message; `None` when it is not there (any more).
    ///
    /// # Errors
    /// [`ReplicaError`], when the stream is gone or cannot be read.
    pub async fn find(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        id: MessageId,
        retention_ms: u64,
    ) -> Result<Option<MessageSnapshot>, ReplicaError> {
        self.coordinator.preload(stream).await;
        if let Route::Remote(nodes) = self.coordinator.route_to_replica(stream) {
            let operation = ForwardRequest::Find(stream.version(), reader, id, retention_ms);
            return match self.forward_repeatable(nodes, stream.deadline, operation).await? {
                ForwardResult::Found(message) => Ok(message.map(|message| *message)),
                _ => Err(ReplicaError::Overloaded),
            };
        }
        let replica = &self.replica;
        let cell = replica.cell(stream.generation).await?;
        let Some(position) = self.locate(&cell, stream, reader, id).await? else {
            return Ok(None);
        };
        let (mut payloads, permit) = self.read_with_permit(stream, vec![position], 1).await;
        let now_ms = replica.service_clock().now_ms();
        let status = read_statuses(&cell, reader, &[position], now_ms).pop();
        let decrypted = match payloads.pop() {
            Some(Payload::Found(stored)) => {
                stream.decrypt(&stored.envelope).map(|content| (stored, content))
            }
            _ => None,
        };
        drop(permit);
        let (Some((stored, content)), Some(status)) = (decrypted, status) else {
            self.replica.mark_message_corrupt(&cell, position);
            // What does not open is there all the same [G18]: another replica may have it whole.
            let is_unsettled =
                replica.decide(&cell, reader, |state, _| state.is_pending(reader, position.1));
            return if is_unsettled { Err(ReplicaError::Behind) } else { Ok(None) };
        };
        let expires_at_ms = cell.decide(|state| state.expires_at_ms(reader, &stored, retention_ms));
        let mut message = vec![status.into_message(&stored, content, now_ms, expires_at_ms)];
        self.add_reasons(&cell, stream, reader, &mut message).await;
        Ok(message.pop())
    }

    /// Adds the last failure reason to dead messages.
    async fn add_reasons(
        &self,
        cell: &StreamCell,
        stream: &StreamRef,
        reader: SubscriptionId,
        messages: &mut [MessageSnapshot],
    ) {
        let mut dead: Vec<&mut MessageSnapshot> =
            messages.iter_mut().filter(|it| it.dead_letter.is_some()).collect();
        let dots = dead.iter().map(|it| it.position.1).collect();
        let reasons = self.read_reasons(cell, stream, reader, dots).await;
        for (messages, reason) in dead.iter_mut().zip(reasons) {
            messages.failure_reason = reason;
        }
    }

    /// The place of an open message. `None` only after so many replicas were asked that no message on a
    /// majority can be missed [F27].
    pub(crate) async fn locate(
        &self,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
        reader: SubscriptionId,
        id: MessageId,
    ) -> Result<Option<Position>, ReplicaError> {
        let started_at = tokio::time::Instant::now();
        let position = || {
            self.replica.decide(cell, reader, |state, _| {
                state.position_of(id).filter(|position| state.is_pending(reader, position.1))
            })
        };
        if let Some(position) = position() {
            return Ok(Some(position));
        }
        if !self.repairer.sync_with_read_quorum(stream, started_at).await {
            return Err(ReplicaError::Overloaded);
        }
        Ok(position())
    }
}
