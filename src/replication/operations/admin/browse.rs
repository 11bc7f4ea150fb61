//! Reads messages without leasing them.

use crate::operations::Operations;
use crate::operations::payloads::Payload;
use crate::operations::wire::{ForwardRequest, ForwardResult};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use crate::replica::scan;
use crate::replica::stream_cell::StreamCell;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::env::blocking;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::failure::LastError;
use tertulia_protocol::lease::{Attempt, DeadLetterRecord, LeaseState};
use tertulia_protocol::message::envelope::{Content, Header, StoredMessage};
use tertulia_protocol::op::{ReplicaError, SettleItem};
use tertulia_protocol::stream::{self, LeaseSnapshot, MessageId, MessageState, Position};

/// Number of positions per disk scan.
const POSITIONS_PER_SCAN: usize = 512;
/// Maximum number of scans per request. A search for rare messages in a long queue stops at this
/// limit and returns a cursor.
const SCANS_MAX: usize = 64;
/// A search also returns a cursor once it has waited this long for other replicas.
const PEER_WAIT_MAX: Duration = Duration::from_millis(500);

/// Selects the messages to browse.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct BrowseOptions {
    /// Only include messages in this state.
    pub state: Option<stream::MessageStatus>,
    /// Only include messages that may be dead letters from other queues.
    pub only_dead_letters: bool,
    /// Only include messages after this position.
    pub after: Option<Position>,
    /// Maximum number of messages.
    pub limit: usize,
    /// Maximum total payload size. The first message is returned even if it is larger.
    pub bytes_max: usize,
}

/// A message returned by browsing.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MessageSnapshot {
    /// Position in dispatch order.
    pub position: Position,
    pub state: MessageState,
    /// The state that users see, or `None` if the message is settled or expired.
    pub status: Option<stream::MessageStatus>,
    /// The unencrypted header.
    pub header: Header,
    pub content: Content,
    pub receive_count: u32,
    pub failure_count: u32,
    /// Time until the lease expires, if the message is leased.
    pub lease_expires_in_ms: Option<u64>,
    /// Time until the message is due, if it is delayed.
    pub due_in_ms: Option<u64>,
    /// User name of the lease holder.
    pub holder: Option<String>,
    /// When and why the message was dead-lettered.
    pub dead_letter: Option<DeadLetterRecord>,
    /// Whether the message is dead or was redriven in place, in which case its TTL no longer
    /// applies [R35].
    pub was_dead_lettered: bool,
    /// The most recent failure, if the message has failed.
    pub last_error: Option<LastError>,
    /// Time until the message expires.
    pub expires_in_ms: u64,
}

/// A page of browsed messages.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BrowsePage {
    /// The messages in dispatch order.
    pub items: Vec<MessageSnapshot>,
    /// Cursor for the next page, or `None` on the last page.
    pub next: Option<Position>,
}

/// The part of a message's state that is available without reading its payload.
struct MessageStatus {
    position: Position,
    state: MessageState,
    status: Option<stream::MessageStatus>,
    /// The receive count and the failure count.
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
    peers: &[LeaseSnapshot],
    now_ms: u64,
) -> Vec<MessageStatus> {
    cell.decide(|state| {
        let status_of = |position: &Position| {
            let dot = position.1;
            let merged = state.merged_state(reader, *position, peers, now_ms);
            let status = merged.state;
            let attempt = merged.attempt.as_ref();
            let lease_expires_at_ms = attempt.and_then(|a| match a.state {
                LeaseState::Leased { until_ms } if status == MessageState::Leased => Some(until_ms),
                _ => None,
            });
            let holder = lease_expires_at_ms
                .filter(|_| {
                    state.attempt(reader, dot).map(|a| a.counter) == attempt.map(|a| a.counter)
                })
                .and_then(|_| state.lease_holder(reader, dot).map(str::to_owned));
            MessageStatus {
                position: *position,
                state: status,
                status: merged.status,
                counts: attempt.map_or((0, 0), |a| (a.receive_count, a.failures(now_ms))),
                lease_expires_at_ms,
                due_ms: merged.due_ms,
                holder,
                dead_letter: attempt.and_then(|a| a.dead_letter),
                was_dead_lettered: attempt.is_some_and(Attempt::was_dead_lettered),
            }
        };
        positions.iter().map(status_of).collect()
    })
}

impl MessageStatus {
    fn into_snapshot(
        self,
        stored: &StoredMessage,
        content: Content,
        now_ms: u64,
        expires_at_ms: u64,
    ) -> MessageSnapshot {
        MessageSnapshot {
            position: self.position,
            state: self.state,
            status: self.status,
            header: stored.envelope.header.clone(),
            content,
            receive_count: self.counts.0,
            failure_count: self.counts.1,
            lease_expires_in_ms: self.lease_expires_at_ms.map(|at| at.saturating_sub(now_ms)),
            due_in_ms: self.due_ms.map(|at| at.saturating_sub(now_ms)),
            holder: self.holder,
            dead_letter: self.dead_letter,
            was_dead_lettered: self.was_dead_lettered,
            last_error: None,
            expires_in_ms: expires_at_ms.saturating_sub(now_ms),
        }
    }

    /// Returns whether the message passes a state filter.
    fn matches(&self, filter: Option<stream::MessageStatus>) -> bool {
        self.status.is_some() && (filter.is_none() || filter == self.status)
    }
}

impl Operations {
    /// Returns the remaining time of each lease in milliseconds, according to the local replica
    /// only. The value is 0 for a settled or released lease, and `None` if the replica does not
    /// know.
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
                    // This replica missed the lease, or granted another one that did not reach a
                    // majority.
                    Some(_) => None,
                    None => state.is_settled(reader, dot).then_some(0),
                }
            };
            leases.iter().map(remaining).collect()
        })
    }

    /// Reads a page of a reader's positions from disk.
    pub(crate) async fn scan_positions(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        after: Option<Position>,
        limit: usize,
    ) -> Result<scan::PositionPage, ReplicaError> {
        let store = self.replica.store().clone();
        let generation = stream.generation;
        // Wait for queued writes, so that the scan sees them.
        store.barrier().await.map_err(|_| ReplicaError::Stopping)?;
        let read = move || scan::positions(&store, generation, reader, after, limit);
        let page = blocking(&**self.replica.spawn(), read).await;
        page.map_err(|error| self.replica.handle_read_error(generation, &error))
    }

    /// Returns the positions of the given messages, omitting those unknown to this replica.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the stream is deleted or unreadable.
    #[boxed]
    pub async fn positions_of(
        &self,
        stream: &StreamRef,
        ids: &[MessageId],
    ) -> Result<Vec<Position>, ReplicaError> {
        let cell = self.replica.cell(stream.generation).await?;
        Ok(cell.decide(|state| ids.iter().filter_map(|id| state.position_of(*id)).collect()))
    }

    /// Returns a page of a reader's messages in dispatch order, without changing them. Every
    /// message whose send was acknowledged before the call is taken into account [F27].
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the stream is deleted or unreadable, or too few replicas
    /// respond.
    #[boxed]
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
            return match self.forward_repeatable(nodes, stream, operation).await? {
                ForwardResult::Browsed(page) => Ok(page),
                _ => Err(ReplicaError::Overloaded),
            };
        }
        let cell = self.replica.cell(stream.generation).await?;
        // The first attempt may find corrupt messages, which the second attempt fetches from the
        // other replicas.
        for _ in 0..2 {
            if !self.repairer.sync_with_quorum(stream, tokio::time::Instant::now()).await {
                return Err(ReplicaError::Behind);
            }
            match self.read_page((stream, &cell), reader, options, retention_ms).await {
                Err(ReplicaError::Behind) => {}
                page => return page,
            }
        }
        Err(ReplicaError::Behind)
    }

    /// Reads a page from the local replica. Fails with [`ReplicaError::Behind`] if one of its
    /// messages is corrupt.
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
        let mut waited = Duration::ZERO;
        for _ in 0..SCANS_MAX {
            let (mut positions, next) =
                self.scan_positions(stream, reader, after, POSITIONS_PER_SCAN).await?;
            is_end = next.is_none();
            after = positions.last().copied().or(after);
            cell.decide(|state| {
                positions.retain(|it| is_unfiltered || state.may_be_dead_letter(it.1))
            });
            let started_at = tokio::time::Instant::now();
            let peers = self.peer_lease_states(stream, reader, &positions).await?;
            waited += started_at.elapsed();
            let now_ms = replica.service_clock().now_ms();
            let statuses = read_statuses(cell, reader, &positions, &peers, now_ms);
            found.extend(statuses.into_iter().filter(|status| status.matches(options.state)));
            if is_end || found.len() > options.limit || waited > PEER_WAIT_MAX {
                break;
            }
        }
        if found.len() > options.limit {
            found.truncate(options.limit);
            after = found.last().map(|status| status.position);
            is_end = false;
        }
        let decrypting = self.decrypt_page(
            (stream, cell),
            found,
            options,
            (reader, retention_ms),
            (after, is_end),
        );
        let mut page = decrypting.await?;
        self.add_last_errors(cell, stream, reader, &mut page.items).await;
        Ok(page)
    }

    /// Reads the lease states of messages from enough peers to form a majority [F87].
    async fn peer_lease_states(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        positions: &[Position],
    ) -> Result<Vec<LeaseSnapshot>, ReplicaError> {
        if stream.view.replicas().len() == 1 || !rule_on(Rule::ReadsMergeLeaseStates) {
            return Ok(Vec::new());
        }
        let mut states = self.repairer.read_lease_states(stream, reader, positions).await?;
        states.remove(&self.replica.node());
        Ok(states.into_values().collect())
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
            // The first read failed. Return an error, because an empty page without a cursor would
            // look like the end of the queue.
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
                // The page is full, so the next page starts here.
                Some(Payload::Skipped) | None => {
                    page.next = last;
                    break;
                }
            };
            if let Some((stored, content)) = decrypted {
                let expires_at_ms =
                    cell.decide(|state| state.expires_at_ms(reader, &stored, retention_ms));
                page.items.push(status.into_snapshot(&stored, content, now_ms, expires_at_ms));
            } else {
                self.replica.mark_message_corrupt(cell, position);
                has_corrupt |= cell.decide(|state| state.is_corrupt(position));
            }
            last = Some(position);
        }
        // With other replicas, fail so that the caller fetches the corrupt messages from them. A
        // sole replica lists the intact messages instead, and reports the corrupt ones in its
        // health status.
        if has_corrupt && stream.view.replicas().len() > 1 {
            Err(ReplicaError::Behind)
        } else {
            Ok(page)
        }
    }

    /// Returns one message, or `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the stream is deleted or unreadable, or too few replicas
    /// respond.
    #[boxed]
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
            return match self.forward_repeatable(nodes, stream, operation).await? {
                ForwardResult::Found(message) => Ok(message.map(|message| *message)),
                _ => Err(ReplicaError::Overloaded),
            };
        }
        let replica = &self.replica;
        let cell = replica.cell(stream.generation).await?;
        let Some(position) = self.locate(&cell, stream, reader, id).await? else {
            return Ok(None);
        };
        let may_lag = stream.view.replicas().len() > 1 && rule_on(Rule::LookupsMergeSettlements);
        let is_current =
            !may_lag || self.repairer.sync_settlement(stream, reader, position.1).await;
        if !replica.decide(&cell, reader, |state, _| state.is_pending(reader, position.1)) {
            return Ok(None);
        }
        if !is_current {
            return Err(ReplicaError::Behind);
        }
        let peers = self.peer_lease_states(stream, reader, &[position]).await?;
        let (mut payloads, permit) = self.read_with_permit(stream, vec![position], 1).await;
        let now_ms = replica.service_clock().now_ms();
        let status = read_statuses(&cell, reader, &[position], &peers, now_ms).pop();
        let is_read = !payloads.is_empty();
        let decrypted = match payloads.pop() {
            Some(Payload::Found(stored)) => {
                stream.decrypt(&stored.envelope).map(|content| (stored, content))
            }
            _ => None,
        };
        drop(permit);
        let (Some((stored, content)), Some(status)) = (decrypted, status) else {
            if is_read {
                self.replica.mark_message_corrupt(&cell, position);
            }
            // A message that cannot be decrypted still exists [G18], and another replica may have
            // an intact copy.
            let is_unsettled =
                replica.decide(&cell, reader, |state, _| state.is_pending(reader, position.1));
            let is_only_copy = is_read && stream.view.replicas().len() == 1;
            let error = if is_only_copy { ReplicaError::Corrupt } else { ReplicaError::Behind };
            return if is_unsettled { Err(error) } else { Ok(None) };
        };
        let expires_at_ms = cell.decide(|state| state.expires_at_ms(reader, &stored, retention_ms));
        let mut messages = vec![status.into_snapshot(&stored, content, now_ms, expires_at_ms)];
        self.add_last_errors(&cell, stream, reader, &mut messages).await;
        Ok(messages.pop())
    }

    /// Adds the last error to the messages that have failed.
    async fn add_last_errors(
        &self,
        cell: &StreamCell,
        stream: &StreamRef,
        reader: SubscriptionId,
        messages: &mut [MessageSnapshot],
    ) {
        let dots = messages.iter().map(|it| it.position.1).collect();
        let errors = self.read_last_errors(cell, stream, reader, dots).await;
        for (message, error) in messages.iter_mut().zip(errors) {
            message.last_error = error;
        }
    }

    /// Returns the position of an unsettled message. Before returning `None`, syncs with a quorum,
    /// so that a message stored on a majority cannot be missed [F27].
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
        if !self.repairer.sync_with_quorum(stream, started_at).await {
            return Err(ReplicaError::Overloaded);
        }
        Ok(position())
    }
}
