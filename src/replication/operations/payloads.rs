//! Reads and decrypts payloads. A payload that cannot be decrypted is corrupt. It is counted and
//! left to repair, and is never delivered or treated as settled [R13].

use super::Operations;
use super::receive::{PickedBatch, ReceiveOptions};
use crate::quorum::coordinator::StreamRef;
use crate::replica::scan;
use std::sync::Arc;
use tertulia_base::env::blocking;
use tertulia_base::limits::{LARGE_READS_BYTES_MAX, SMALL_READ_BYTES_MAX};
use tertulia_protocol::message::envelope::{Content, StoredMessage};
use tertulia_protocol::stream::Position;
use tokio::sync::OwnedSemaphorePermit;

impl Operations {
    /// Decrypts the picked messages, reading them from disk if they are not in memory. Corrupt
    /// messages are recorded for repair, and are never delivered or treated as settled [R13].
    pub(crate) async fn decrypt_batch(
        self: &Arc<Self>,
        mut picked: PickedBatch,
        stream: &StreamRef,
        options: &ReceiveOptions,
    ) -> DecryptedBatch {
        let bytes_max = options.bytes_max;
        let count = picked.messages.len();
        let now_ms = self.replica.service_clock().now_ms();
        let retention = (options.reader, options.retention_ms);
        let uncached: Vec<Position> =
            picked.messages.iter().filter(|(_, e)| e.is_none()).map(|(p, _)| *p).collect();
        let (payloads, _permit) = self.read_with_permit(stream, uncached, bytes_max).await;
        let mut payloads = payloads.into_iter();
        let mut messages = Vec::with_capacity(picked.messages.len());
        let mut bytes = 0;
        let mut rest = Vec::new();
        for (position, payload) in std::mem::take(&mut picked.messages) {
            let result = match payload {
                Some(payload) => Payload::Found(payload),
                None => payloads.next().unwrap_or(Payload::Skipped),
            };
            let is_full = bytes >= bytes_max && !messages.is_empty();
            match result {
                Payload::Found(payload) if is_full => rest.push((position, Some(payload))),
                Payload::Skipped => rest.push((position, None)),
                Payload::Found(stored)
                    if self.replica.has_expired(&picked.cell, retention, &stored) =>
                {
                    picked
                        .cell
                        .decide(|state| state.mark_expired(options.reader, position, now_ms));
                    picked.cell.schedule_maintenance();
                }
                Payload::Found(stored) => match stream.decrypt(&stored.envelope) {
                    Some(content) => {
                        bytes += content.memory_size();
                        messages.push(DecryptedMessage { position, content, stored });
                    }
                    None => self.replica.mark_message_corrupt(&picked.cell, position),
                },
                Payload::Missing => self.replica.mark_message_corrupt(&picked.cell, position),
            }
        }
        // If the last message exceeds the limit, put it back, unless it is the only one.
        if bytes > bytes_max
            && messages.len() > 1
            && let Some(last) = messages.pop()
        {
            rest.push((last.position, Some(last.stored)));
        }
        let is_stuck = count > 0 && rest.len() == count;
        picked.messages = rest;
        let unleased = messages.iter().map(|m| (m.position, Some(m.stored.clone()))).collect();
        let cell = picked.cell.clone();
        let operations = self.clone();
        let reader = options.reader;
        let side = options.side();
        let picked = PickedBatch { cell, operations, reader, side, messages: unleased };
        DecryptedBatch { messages, picked, is_stuck }
    }

    /// Reads payloads in order until their total size reaches `bytes_max`.
    pub(crate) async fn read_payloads(
        &self,
        stream: &StreamRef,
        positions: Vec<Position>,
        bytes_max: usize,
    ) -> Vec<Payload> {
        self.read_with_permit(stream, positions, bytes_max).await.0
    }

    /// Reads like [`Self::read_payloads`], and also returns the permit if the read is large. The
    /// caller holds the permit while decrypting the payloads, and must not wait for anything during
    /// that time.
    pub(super) async fn read_with_permit(
        &self,
        stream: &StreamRef,
        positions: Vec<Position>,
        bytes_max: usize,
    ) -> (Vec<Payload>, Option<OwnedSemaphorePermit>) {
        if positions.is_empty() {
            return (Vec::new(), None);
        }
        let permit = self.acquire_read_permit(stream, &positions, bytes_max).await;
        let store = self.replica.store().clone();
        let generation = stream.generation;
        if store.barrier().await.is_err() {
            return (Vec::new(), None);
        }
        let source = (generation, self.replica.is_only_replica(generation));
        let read = move || {
            let mut bytes = 0;
            let mut payloads = Vec::with_capacity(positions.len());
            for position in positions {
                if bytes >= bytes_max {
                    break;
                }
                payloads.push(match scan::payload(&store, source, position) {
                    Ok(Some(stored)) => {
                        bytes += stored.envelope.ciphertext.len();
                        Payload::Found(stored)
                    }
                    Ok(None) => Payload::Missing,
                    Err(error) => return (payloads, permit, Some(error)),
                });
            }
            // The closure owns the permit, because it keeps running if the caller is canceled.
            (payloads, permit, None)
        };
        let (payloads, permit, error) = blocking(&**self.replica.spawn(), read).await;
        if let Some(error) = error {
            self.replica.handle_read_error(generation, &error);
        }
        (payloads, permit)
    }

    /// Waits for a permit to read large messages. Messages count against a client's budget only
    /// after decryption, so reads need their own limit. Returns `None` for a small read, which does
    /// not wait.
    async fn acquire_read_permit(
        &self,
        stream: &StreamRef,
        positions: &[Position],
        bytes_max: usize,
    ) -> Option<OwnedSemaphorePermit> {
        let bytes = self.replica.loaded_cell(stream.generation)?.decide(|state| {
            let sizes = positions.iter().map(|position| state.sizes().get(position.1) as usize);
            sizes.fold(0, |sum, size| if sum < bytes_max { sum + size } else { sum })
        });
        if bytes <= SMALL_READ_BYTES_MAX {
            return None;
        }
        let permits = u32::try_from(bytes.min(LARGE_READS_BYTES_MAX)).ok()?;
        self.large_reads.clone().acquire_many_owned(permits).await.ok()
    }
}

/// The result of reading a payload.
pub(crate) enum Payload {
    Found(StoredMessage),
    /// The row is missing or corrupt.
    Missing,
    /// The payload was not read, because the size limit was reached or the disk failed.
    Skipped,
}

pub(crate) struct DecryptedMessage {
    pub(crate) position: Position,
    pub(crate) content: Content,
    pub(crate) stored: StoredMessage,
}

/// Messages that are picked and decrypted, but not yet leased.
pub(crate) struct DecryptedBatch {
    pub(crate) messages: Vec<DecryptedMessage>,
    pub(crate) picked: PickedBatch,
    /// Whether none of the picked messages could be read, so that a retry would pick the same ones.
    pub(crate) is_stuck: bool,
}
