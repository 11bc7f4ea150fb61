//! Reads what the local replica does not hold in memory: positions, payloads and failure reasons.

use crate::quorum::coordinator::StreamRef;
use crate::replica::stream_cell::{Side, StreamCell};
use crate::replica::{Replica, scan};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::env::blocking;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_base::limits::{SMALL_READ_BYTES_MAX, WINDOW_MESSAGES_MAX};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::failure::{FailureKind, LastError};
use tertulia_protocol::message::envelope::{Reason, StoredMessage};
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::stream::{Position, ReaderRef};
use tertulia_security::encryption::decrypt_reason;
use tertulia_store::Store;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The time that a request may spend on disk to find the oldest message. A scan that takes longer
/// continues with the next request.
pub(super) const OLDEST_SCAN_TIMEOUT: Duration = Duration::from_millis(250);

/// The result of reading a payload.
pub(crate) enum Payload {
    Found(StoredMessage),
    /// The row is missing or corrupt.
    Missing,
    /// The payload was not read, because the size limit was reached or the disk failed.
    Skipped,
}

impl Payload {
    pub(crate) fn found(&self) -> Option<&StoredMessage> {
        match self {
            Self::Found(message) => Some(message),
            Self::Missing | Self::Skipped => None,
        }
    }
}

/// Reads messages from the local replica's disk.
pub(crate) struct DiskReader {
    replica: Arc<Replica>,
    /// Limits concurrent disk reads of large messages, with one permit per byte.
    large_reads: Arc<Semaphore>,
}

impl DiskReader {
    pub(super) fn new(replica: &Arc<Replica>) -> Arc<Self> {
        Arc::new(Self {
            replica: replica.clone(),
            large_reads: Arc::new(Semaphore::new(replica.budget().plan().large_reads_bytes)),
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

    /// Refills a reader's window, the part of its backlog that is held in memory, with the
    /// positions that follow it.
    pub(crate) async fn refill(
        &self,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<(), ReplicaError> {
        let notifier = cell.notifier(reader, Side::Ready);
        let _lock = notifier.refill_lock.lock().await;
        // The guard comes first, because the window must not shrink once the scan has its start.
        let _guard = DiskReadGuard::new(cell, reader);
        let Some(after) = cell.with_reader(reader, |it| it.refill_after()) else { return Ok(()) };
        let limit = cell.inspect(|state| state.pager().window_len() / 2);
        let (positions, next) = self.scan_positions(stream, reader, Some(after), limit).await?;
        self.replica.shrink_windows();
        let ready_count = cell.with_reader_mut(reader, |it| it.refill(&positions, next));
        cell.notify(reader, Side::Ready, ready_count);
        Ok(())
    }

    /// Finds a reader's oldest message, if it is only on disk. This function may be canceled at any
    /// point, and the next call continues from there.
    pub(super) async fn scan_for_oldest(
        &self,
        cell: &StreamCell,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) {
        // The oldest message is usually the first one, so start with a small page.
        let mut limit = 16;
        while cell.inspect(|state| state.with_reader_mut(reader, |it| it.needs_oldest_scan())) {
            let notifier = cell.notifier(reader, Side::Ready);
            let _lock = notifier.refill_lock.lock().await;
            let Some(after) =
                cell.inspect(|state| state.with_reader_mut(reader, |it| it.start_oldest_scan()))
            else {
                return;
            };

            let page = self.scan_positions(stream, reader, Some(after), limit).await;
            let Ok((positions, next)) = page else { return };
            cell.inspect(|state| {
                state.with_reader_mut(reader, |it| it.finish_oldest_scan(&positions))
            });

            if next.is_none() {
                return;
            }
            limit = WINDOW_MESSAGES_MAX;
        }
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

        let is_only_replica = self.replica.is_only_replica(generation);
        let read = move || {
            let (payloads, error) =
                read_up_to(&store, generation, &positions, bytes_max, is_only_replica);
            // The closure owns the permit, because it keeps running if the caller is canceled.
            (payloads, permit, error)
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
            let sizes =
                positions.iter().map(|position| state.messages().sizes().get(position.1) as usize);
            sizes.fold(0, |sum, size| if sum < bytes_max { sum + size } else { sum })
        });
        if bytes <= SMALL_READ_BYTES_MAX {
            return None;
        }
        let capacity = self.replica.budget().plan().large_reads_bytes;
        let permits = u32::try_from(bytes.min(capacity)).ok()?;
        self.large_reads.clone().acquire_many_owned(permits).await.ok()
    }

    /// Returns the last error of each message, or `None` for one that has not failed.
    pub(crate) async fn read_last_errors(
        &self,
        cell: &StreamCell,
        stream: &StreamRef,
        reader: SubscriptionId,
        dots: Vec<Dot>,
    ) -> Vec<Option<LastError>> {
        let now_ms = self.replica.service_clock().now_ms();
        let look_up = |state: &ReaderRef<'_>, dot| {
            let failure = state.leases().attempt(dot).and_then(|it| it.last_failure(now_ms));
            let kind = failure.map(|it| it.kind);
            // With any other kind, a stored reason belongs to an earlier failure.
            (kind, kind == Some(FailureKind::Released) && state.leases().has_reason(dot))
        };
        let (kinds, has_reason): (Vec<_>, Vec<_>) = cell.decide(|state| {
            dots.iter().map(|dot| state.with_reader(reader, |it| look_up(&it, *dot))).unzip()
        });

        let reasons = self.read_reasons(stream, reader, dots, has_reason).await;
        let errors = kinds.into_iter().zip(reasons);
        errors.map(|(kind, reason)| kind.map(|kind| LastError { kind, reason })).collect()
    }

    /// Reads the reasons of the messages that have one. A reason that cannot be read or decrypted
    /// is logged and omitted, so that the message itself can still be returned.
    async fn read_reasons(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        dots: Vec<Dot>,
        has_reason: Vec<bool>,
    ) -> Vec<Option<Reason>> {
        let store = self.replica.store().clone();
        if !has_reason.contains(&true) || store.barrier().await.is_err() {
            return vec![None; dots.len()];
        }

        let generation = stream.generation;
        let requested = dots.clone();
        let read = move || {
            let read_one = |(dot, has_reason): (Dot, bool)| {
                if has_reason { scan::reason(&store, generation, reader, dot) } else { Ok(None) }
            };
            requested.into_iter().zip(has_reason).map(read_one).collect::<Result<Vec<_>, _>>()
        };
        let ciphertexts = blocking(&**self.replica.spawn(), read).await.unwrap_or_else(|error| {
            self.replica.handle_read_error(generation, &error.into());
            vec![None; dots.len()]
        });

        let aad = reason_associated_data(stream, reader);
        let decrypt = |(dot, ciphertext): (&Dot, Option<Bytes>)| {
            let plaintext = decrypt_reason(&stream.key, dot, &aad, &ciphertext?);
            if plaintext.is_none() {
                tracing::error!(stream = %generation, internal_id = %dot, "failed to decrypt the failure reason of a message; omitting the reason");
            }
            String::from_utf8(plaintext?).ok().map(Reason)
        };
        dots.iter().zip(ciphertexts).map(decrypt).collect()
    }
}

/// Reads payloads until they have `bytes_max` bytes or a read fails. Returns those read so far, and
/// the error, if any.
fn read_up_to(
    store: &Store,
    stream: Generation,
    positions: &[Position],
    bytes_max: usize,
    is_only_replica: bool,
) -> (Vec<Payload>, Option<scan::LoadError>) {
    let mut bytes = 0;
    let mut payloads = Vec::with_capacity(positions.len());
    let mut reads = scan::payloads(store, stream, positions, bytes_max, is_only_replica);
    while bytes < bytes_max
        && let Some(read) = reads.next()
    {
        payloads.push(match read {
            Ok(Some(stored)) => {
                bytes += stored.envelope.ciphertext().len();
                Payload::Found(stored)
            }
            Ok(None) => Payload::Missing,
            Err(error) => return (payloads, Some(error)),
        });
    }
    (payloads, None)
}

/// Returns the associated data for an encrypted reason, which prevents decrypting it for another
/// stream or reader.
pub(super) fn reason_associated_data(stream: &StreamRef, reader: SubscriptionId) -> [u8; 32] {
    let mut aad = [0; 32];
    aad[..16].copy_from_slice(&stream.generation.0);
    aad[16..].copy_from_slice(&reader.0);
    aad
}

/// While this guard exists, the reader's window tracks the messages that arrive during the disk
/// read.
struct DiskReadGuard<'a> {
    cell: &'a StreamCell,
    reader: SubscriptionId,
}

impl<'a> DiskReadGuard<'a> {
    fn new(cell: &'a StreamCell, reader: SubscriptionId) -> Self {
        cell.with_reader_mut(reader, |it| it.set_reading(true));
        Self { cell, reader }
    }
}

impl Drop for DiskReadGuard<'_> {
    fn drop(&mut self) {
        self.cell
            .try_decide(|state| state.with_reader_mut(self.reader, |it| it.set_reading(false)));
    }
}
