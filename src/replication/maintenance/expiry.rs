//! What the broker does to messages by itself: drops those whose time is over, buries those that
//! failed too often, removes the rows of a purge.
//!
//! It acts like a consumer: majority lease, act, settle [F18].

use super::Maintenance;
use crate::operations::payloads::Payload;
use crate::operations::settle::Settled;
use crate::operations::take::{CHUNK, of};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use crate::replica::reading::MessageRow;
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use crate::replica::{scan, settings};
use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::limits::RECEIVE_BYTES_MAX;
use tertulia_base::seams::blocking;
use tertulia_protocol::op::{Purpose, ReplicaRefusal};
use tertulia_protocol::stream::{Place, Standing};
use tertulia_store::WriteClass;

/// What was done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attended {
    /// Messages dropped because their time was over.
    pub expired: u64,
    /// Messages that are dead now.
    pub buried: u64,
    /// Some could not be won: no majority, or others hold them.
    pub is_some_left: bool,
}

impl Maintenance {
    /// Drops and buries the messages of a reader that are due for it, and removes purged rows.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when the stream is gone or overloaded: what is left stays noted.
    pub async fn attend(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<Attended, ReplicaRefusal> {
        let replica = &self.replica;
        let cell = replica.cell(stream.generation).await?;
        let mut attended = Attended::default();
        // Only the dispatcher does it: replicas that ask at once would split the votes, and win nothing.
        while matches!(self.coordinator.to_dispatcher(stream), Route::Here) {
            let stream = &stream.anew();
            let buried = self.operations.bury(&cell, stream, reader).await?;
            let doomed = replica.decide(&cell, reader, |state, _| state.doomed(reader, CHUNK));
            let expired = self.expire(&cell, stream, reader, of(&doomed, Purpose::Expire)).await?;
            attended.buried += buried;
            attended.expired += expired;
            // What could not be won is tried again the next time, if it is still doomed then.
            if buried + expired == 0 {
                attended.is_some_left = !doomed.is_empty();
                let left: Vec<Place> = doomed.iter().map(|(place, _)| *place).collect();
                replica.decide(&cell, reader, |state, now_ms| {
                    state.reconsider(reader, &left, now_ms);
                });
                break;
            }
        }
        self.sweep_purged(&cell, stream).await?;
        Ok(attended)
    }

    /// Drops messages at the head of a reader's backlog whose retention is over, also behind leased ones.
    /// Reads little more of the disk than these.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when the stream is gone or cannot be read.
    pub async fn expire_head(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        retention_ms: u64,
    ) -> Result<u64, ReplicaRefusal> {
        if matches!(self.coordinator.to_dispatcher(stream), Route::There(_)) {
            return Ok(0);
        }
        let replica = &self.replica;
        let cell = replica.cell(stream.generation).await?;
        let (mut expired, mut after, mut limit) = (0, None, 1);
        loop {
            let stream = &stream.anew();
            let (mut places, next) = self.operations.places(stream, reader, after, limit).await?;
            // What is leased cannot be won now, and old dead letters say nothing of the messages behind them.

            replica.decide(&cell, reader, |state, now_ms| {
                places.retain(|at| {
                    state.standing(reader, *at, now_ms) != Standing::Leased
                        && state
                            .retained_until_ms(reader, at.1, retention_ms)
                            .is_none_or(|until_ms| until_ms <= now_ms)
                });
            });
            let (over, read) = self.over((stream, &cell), &places, (reader, retention_ms)).await;
            // A single message may end late because it was delayed. When a whole chunk is young, so is the
            // rest.
            if over.is_empty() && !places.is_empty() && limit == CHUNK {
                return Ok(expired);
            }
            if !over.is_empty() {
                expired += self.expire(&cell, stream, reader, over).await?;
            }
            // Only ever forward: a message that is leased and given back meanwhile has its turn later.
            after = if read < places.len() { places[..read].last().copied() } else { next };
            if after.is_none() {
                return Ok(expired);
            }
            limit = CHUNK;
        }
    }

    /// Those of some messages that are over, and how many could be read.
    async fn over(
        &self,
        (stream, cell): (&StreamRef, &StreamCell),
        places: &[Place],
        retention: (SubscriptionId, u64),
    ) -> (Vec<Place>, usize) {
        let found = self.operations.read(stream, places.to_vec(), RECEIVE_BYTES_MAX).await;
        let is_over = |(place, found): (&Place, Payload)| match found {
            Payload::Here(kept) => {
                self.replica.has_expired(cell, retention, &kept).then_some(*place)
            }
            Payload::Nothing => {
                self.replica.note_hole(cell, *place);
                None
            }
            Payload::Later => None,
        };
        let read = found.len();
        (places.iter().zip(found).filter_map(is_over).collect(), read)
    }

    /// Drops expired messages, or makes dead letters of them where the queue says so; returns how many.
    async fn expire(
        self: &Arc<Self>,
        cell: &StreamCell,
        stream: &StreamRef,
        reader: SubscriptionId,
        mut places: Vec<Place>,
    ) -> Result<u64, ReplicaRefusal> {
        let mut buried = 0;
        if settings::buries_expired(self.replica.catalog(), stream.generation) {
            let alive = cell.decide(|state| {
                let is_alive = |at: &mut Place| {
                    state.attempt(reader, at.1).is_none_or(|it| it.death.is_none())
                };
                places.extract_if(.., is_alive).collect()
            });
            buried = self.operations.take(stream, reader, alive, Purpose::BuryExpired).await?.len()
                as u64;
            metrics::counter!("tertulia_messages_dead_total").increment(buried);
        }
        let won = self.operations.take(stream, reader, places, Purpose::Expire).await?;
        let settled = self.operations.settle(stream, reader, won, false).await;
        let count = settled.iter().filter(|settled| **settled == Settled::Done).count() as u64;
        metrics::counter!("tertulia_messages_expired_total").increment(count);
        Ok(buried + count)
    }

    /// Removes the rows of what was purged, piece by piece, and readers that left.
    async fn sweep_purged(
        &self,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
    ) -> Result<(), ReplicaRefusal> {
        let replica = &self.replica;
        for reader in cell.decide(|state| state.unswept()) {
            let all = cell.decide(|state| state.to_sweep(reader));
            let mut after = None;
            loop {
                let (places, next) = self.operations.places(stream, reader, after, CHUNK).await?;
                after = next;
                let admission = replica.admit(WriteClass::Reserve, 4 * CHUNK * ROW_BYTES)?;
                let ticket = cell.decide(|state| {
                    let mut changes = state.sweep(reader, &places);
                    if next.is_none() {
                        changes.extend(state.swept(reader, &all));
                    }
                    replica.submit(admission, cell.generation, state, changes)
                });
                ticket.await.map_err(|_| ReplicaRefusal::Stopping)?;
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
    /// [`ReplicaRefusal`], when the disk cannot be read.
    pub async fn head_is_over(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        retention_ms: u64,
    ) -> Result<bool, ReplicaRefusal> {
        let (store, generation) = (self.replica.store().clone(), stream.generation);
        let read = move || scan::places(&store, generation, reader, None, 1);
        let page = blocking(&**self.replica.spawn(), read).await;
        let (mut places, _) = page.map_err(|error| self.replica.note_unread(generation, &error))?;
        let Some(first) = places.pop() else { return Ok(false) };
        let kept = match self.replica.read_messages(generation, vec![first]).await?.pop() {
            Some(MessageRow::Intact(kept)) => kept,
            // A hole may stay for long, and must not keep the messages behind it from expiring.
            Some(MessageRow::Damaged) => return Ok(true),
            Some(MessageRow::Absent) | None => return Ok(false),
        };
        // Loaded now, a long queue keeps no client waiting later; and the metrics count what is in memory.
        if self.replica.loaded.has_room() {
            self.coordinator.touch(stream).await;
        }
        let ttl_ms = Some(kept.envelope.header.ttl_ms).filter(|ms| *ms > 0);
        let age_ms = kept.age_ms(self.replica.service().now_ms());
        Ok(age_ms >= retention_ms.min(ttl_ms.unwrap_or(u64::MAX)))
    }
}
