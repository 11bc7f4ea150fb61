//! What the broker does to messages by itself: drops those whose time is over, buries those that
//! failed too often, removes the rows of a purge.
//!
//! It acts like a consumer: majority lease, act, settle [F18].

use super::Maintenance;
use crate::operations::internal_leases::{CHUNK, with_purpose};
use crate::operations::payloads::Payload;
use crate::operations::settle::SettleOutcome;
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use crate::replica::read::MessageRow;
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use crate::replica::{scan, settings};
use std::sync::Arc;
use tertulia_base::env::blocking;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::limits::RECEIVE_BYTES_MAX;
use tertulia_protocol::op::{Purpose, ReplicaError};
use tertulia_protocol::stream::{MessageState, Position};
use tertulia_store::WriteClass;

/// What was done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MaintenanceReport {
    /// Messages dropped because their time was over.
    pub expired: u64,
    /// Messages that are dead now.
    pub dead_lettered: u64,
    /// Some could not be won: no majority, or others hold them.
    pub has_remaining: bool,
}

impl Maintenance {
    /// Drops and buries the messages of a reader that are due for it, and removes purged rows.
    ///
    /// # Errors
    /// [`ReplicaError`], when the stream is gone or overloaded: what is left stays noted.
    pub async fn maintain(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<MaintenanceReport, ReplicaError> {
        let replica = &self.replica;
        let cell = replica.cell(stream.generation).await?;
        let mut report = MaintenanceReport::default();
        // Only the dispatcher does it: replicas that ask at once would split the votes, and win nothing.
        while matches!(self.coordinator.route_to_dispatcher(stream), Route::Local) {
            let stream = &stream.with_new_deadline();
            let dead_lettered =
                self.operations.dead_letter_exhausted(&cell, stream, reader).await?;
            let due =
                replica.decide(&cell, reader, |state, _| state.due_for_maintenance(reader, CHUNK));
            let expired =
                self.expire(&cell, stream, reader, with_purpose(&due, Purpose::Expire)).await?;
            report.dead_lettered += dead_lettered;
            report.expired += expired;
            // What could not be won is tried again the next time, if it is still doomed then.
            if dead_lettered + expired == 0 {
                report.has_remaining = !due.is_empty();
                let remaining: Vec<Position> = due.iter().map(|(position, _)| *position).collect();
                replica.decide(&cell, reader, |state, now_ms| {
                    state.reevaluate(reader, &remaining, now_ms);
                });
                break;
            }
        }
        self.sweep_purged(&cell, stream).await?;
        Ok(report)
    }

    /// Drops messages at the head of a reader's backlog whose retention is over, also behind leased ones.
    /// Reads little more of the disk than these.
    ///
    /// # Errors
    /// [`ReplicaError`], when the stream is gone or cannot be read.
    pub async fn expire_head(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        retention_ms: u64,
    ) -> Result<u64, ReplicaError> {
        if matches!(self.coordinator.route_to_dispatcher(stream), Route::Remote(_)) {
            return Ok(0);
        }
        let replica = &self.replica;
        let cell = replica.cell(stream.generation).await?;
        let (mut expired, mut after, mut limit) = (0, None, 1);
        loop {
            let stream = &stream.with_new_deadline();
            let (mut positions, next) =
                self.operations.scan_positions(stream, reader, after, limit).await?;
            // What is leased cannot be won now, and old dead letters say nothing of the messages behind them.

            replica.decide(&cell, reader, |state, now_ms| {
                positions.retain(|at| {
                    state.message_state(reader, *at, now_ms) != MessageState::Leased
                        && state
                            .retained_until_ms(reader, at.1, retention_ms)
                            .is_none_or(|until_ms| until_ms <= now_ms)
                });
            });
            let (expired_now, read_count) =
                self.find_expired((stream, &cell), &positions, (reader, retention_ms)).await;
            // A single message may end late because it was delayed. When a whole chunk is young, so is the
            // rest.
            if expired_now.is_empty() && !positions.is_empty() && limit == CHUNK {
                return Ok(expired);
            }
            if !expired_now.is_empty() {
                expired += self.expire(&cell, stream, reader, expired_now).await?;
            }
            // Only ever forward: a message that is leased and given back meanwhile has its turn later.
            after = if read_count < positions.len() {
                positions[..read_count].last().copied()
            } else {
                next
            };
            if after.is_none() {
                return Ok(expired);
            }
            limit = CHUNK;
        }
    }

    /// Those of some messages that are over, and how many could be read.
    async fn find_expired(
        &self,
        (stream, cell): (&StreamRef, &StreamCell),
        positions: &[Position],
        retention: (SubscriptionId, u64),
    ) -> (Vec<Position>, usize) {
        let read_result =
            self.operations.read_payloads(stream, positions.to_vec(), RECEIVE_BYTES_MAX).await;
        let if_expired = |(position, read_result): (&Position, Payload)| match read_result {
            Payload::Found(message) => {
                self.replica.has_expired(cell, retention, &message).then_some(*position)
            }
            Payload::Missing => {
                self.replica.mark_message_corrupt(cell, *position);
                None
            }
            Payload::Skipped => None,
        };
        let read_count = read_result.len();
        (positions.iter().zip(read_result).filter_map(if_expired).collect(), read_count)
    }

    /// Drops expired messages, or makes dead letters of them where the queue says so; returns how many.
    async fn expire(
        self: &Arc<Self>,
        cell: &StreamCell,
        stream: &StreamRef,
        reader: SubscriptionId,
        mut positions: Vec<Position>,
    ) -> Result<u64, ReplicaError> {
        let mut dead_lettered = 0;
        if settings::dead_letters_expired(self.replica.catalog(), stream.generation) {
            let live = cell.decide(|state| {
                let is_live = |at: &mut Position| {
                    state.attempt(reader, at.1).is_none_or(|it| it.dead_letter.is_none())
                };
                positions.extract_if(.., is_live).collect()
            });
            dead_lettered = self
                .operations
                .lease_internal(stream, reader, live, Purpose::DeadLetterExpired)
                .await?
                .len() as u64;
            metrics::counter!("tertulia_messages_dead_lettered_total").increment(dead_lettered);
        }
        let leases =
            self.operations.lease_internal(stream, reader, positions, Purpose::Expire).await?;
        let settled = self.operations.settle(stream, reader, leases, false).await;
        let count =
            settled.iter().filter(|settled| **settled == SettleOutcome::Done).count() as u64;
        metrics::counter!("tertulia_messages_expired_total").increment(count);
        Ok(dead_lettered + count)
    }

    /// Removes the rows of what was purged, piece by piece, and readers that left.
    async fn sweep_purged(
        &self,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
    ) -> Result<(), ReplicaError> {
        let replica = &self.replica;
        for reader in cell.decide(|state| state.unswept_readers()) {
            let scope = cell.decide(|state| state.dots_to_sweep(reader));
            let mut after = None;
            loop {
                let (positions, next) =
                    self.operations.scan_positions(stream, reader, after, CHUNK).await?;
                after = next;
                let admission = replica.admit(WriteClass::Reserve, 4 * CHUNK * ROW_BYTES)?;
                let ticket = cell.decide(|state| {
                    let mut changes = state.sweep(reader, &positions);
                    if next.is_none() {
                        changes.extend(state.finish_sweep(reader, &scope));
                    }
                    replica.submit(admission, cell.generation, state, changes)
                });
                ticket.await.map_err(|_| ReplicaError::Stopping)?;
                if next.is_none() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Whether a reader's first message on the disk has been there for the whole retention: then something
    /// may be over. Loads the stream only if there is room, or to note damage.
    ///
    /// # Errors
    /// [`ReplicaError`], when the disk cannot be read.
    pub async fn is_head_expired(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        retention_ms: u64,
    ) -> Result<bool, ReplicaError> {
        let (store, generation) = (self.replica.store().clone(), stream.generation);
        let read = move || scan::positions(&store, generation, reader, None, 1);
        let page = blocking(&**self.replica.spawn(), read).await;
        let (mut positions, _) =
            page.map_err(|error| self.replica.handle_read_error(generation, &error))?;
        let Some(first) = positions.pop() else { return Ok(false) };
        let message = match self.replica.read_messages(generation, vec![first]).await?.pop() {
            Some(MessageRow::Intact(message)) => message,
            // A hole may stay for long, and must not keep the messages behind it from expiring.
            Some(MessageRow::Corrupt) => return Ok(true),
            Some(MessageRow::Absent) | None => return Ok(false),
        };
        // Loaded now, a long queue keeps no client waiting later; and the metrics count what is in memory.
        if self.replica.loaded.has_capacity() {
            self.coordinator.preload(stream).await;
        }
        let ttl_ms = Some(message.envelope.header.ttl_ms).filter(|ms| *ms > 0);
        let age_ms = message.age_ms(self.replica.service_clock().now_ms());
        Ok(age_ms >= retention_ms.min(ttl_ms.unwrap_or(u64::MAX)))
    }
}
