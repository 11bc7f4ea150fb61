//! Reads all messages of a stream on this node, to find damaged ones before a consumer needs them.

use super::Repairer;
use super::{RepairError, RepairRequest, RepairResponse};
use crate::replica::{Replica, scan};
use tertulia_base::env::blocking;
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::stream::Position;

/// Messages read in one go.
const BATCH_SIZE: usize = 256;

/// The result of verifying up to [`BATCH_SIZE`] messages.
pub(super) struct ScrubBatch {
    /// The messages that could not be read, and are holes now.
    corrupt: DotSet,
    /// Bytes of the others.
    pub(super) bytes: u64,
    /// The place after which the next stride begins; `None`: this was the last one.
    pub(super) next: Option<Position>,
}

impl Replica {
    /// Reads the next messages of a stream. Damaged ones become holes, which repair pulls from another replica.
    pub(super) async fn verify_batch(
        &self,
        stream: Generation,
        after: Option<Position>,
    ) -> Result<ScrubBatch, ReplicaError> {
        let store = self.store().clone();
        store.barrier().await.map_err(|_| ReplicaError::Stopping)?;
        let read = move || {
            let (positions, next) =
                scan::positions(&store, stream, SubscriptionId::QUEUE, after, BATCH_SIZE)?;
            let (mut unreadable, mut bytes) = (Vec::new(), 0);
            for position in positions {
                match scan::message(&store, stream, position) {
                    Ok(Some(message)) => bytes += message.envelope.ciphertext.len() as u64,
                    _ => unreadable.push(position),
                }
            }
            Ok::<_, scan::LoadError>((unreadable, bytes, next))
        };
        let read = blocking(&**self.spawn(), read).await;
        let (unreadable, bytes, next) =
            read.map_err(|error| self.handle_read_error(stream, &error))?;
        let mut corrupt = DotSet::new();
        for position in unreadable {
            let cell = self.cell(stream).await?;
            // The message may only have been settled meanwhile.
            self.mark_message_corrupt(&cell, position);
            if cell.decide(|state| state.is_corrupt(position)) {
                corrupt.insert(position.1);
            }
        }
        Ok(ScrubBatch { corrupt, bytes, next })
    }

    /// Responds to [`RepairRequest::Verify`].
    pub(super) async fn handle_verify(
        &self,
        stream: Generation,
        after: Option<Position>,
    ) -> Result<RepairResponse, ReplicaError> {
        self.check_healthy(stream)?;
        let ScrubBatch { corrupt, next, .. } = self.verify_batch(stream, after).await?;
        Ok(RepairResponse::Verify(corrupt, next))
    }
}

impl Repairer {
    /// Reads every message of a stream, and returns how many holes there are. Takes as long as reading the disk does.
    ///
    /// # Errors
    /// [`ReplicaError`], when the stream is gone or cannot be read.
    pub async fn scrub(&self, stream: Generation) -> Result<usize, ReplicaError> {
        let (cell, mut after) = (self.replica.cell(stream).await?, None);
        loop {
            after = self.replica.verify_batch(stream, after).await?.next;
            if after.is_none() {
                return Ok(cell.decide(|state| state.corrupt_count()));
            }
        }
    }

    /// Has another replica read all its messages of a stream. Returns whether it has every one intact that this
    /// replica could give it; repair fills its holes meanwhile.
    ///
    /// # Errors
    /// [`RepairError`].
    pub async fn verify_on_peer(
        &self,
        stream: Generation,
        peer: NodeId,
    ) -> Result<bool, RepairError> {
        let (mut peer_corrupt, mut after) = (DotSet::new(), None);
        loop {
            let request = RepairRequest::Verify(stream, after);
            let RepairResponse::Verify(corrupt, next) = self.call_peer(peer, request).await? else {
                return Err(RepairError::NoResponse);
            };
            peer_corrupt.merge(&corrupt);
            after = next;
            if after.is_none() {
                break;
            }
        }
        Ok(self.replica.cell(stream).await?.decide(|state| {
            peer_corrupt.subtract(&state.corrupt_dots());
            !peer_corrupt.iter().any(|dot| state.is_present(dot))
        }))
    }

    /// Reads all rows and messages of a stream from the disk, so that damage is known before other copies are given
    /// up. Damaged messages become holes.
    ///
    /// # Errors
    /// [`ReplicaError`], when the stream is gone or cannot be read.
    pub async fn verify_stream(&self, stream: Generation) -> Result<(), ReplicaError> {
        // The scrub loads a stream that is not in memory, which reads its rows.
        if self.replica.loaded_cell(stream).is_some() {
            self.replica.verify_rows(stream).await?;
        }
        self.scrub(stream).await.map(drop)
    }

    /// How many open messages of another replica are still missing here after everything was pulled from
    /// it: they are damaged there.
    ///
    /// # Errors
    /// [`RepairError`].
    pub async fn count_missing(
        &self,
        stream: Generation,
        peer: NodeId,
    ) -> Result<usize, RepairError> {
        let replica = &self.replica;
        let cell = replica.cell(stream).await?;
        let request = RepairRequest::Summary(stream);
        let RepairResponse::Summary(summary) = self.call_peer(peer, request).await? else {
            return Err(RepairError::NoResponse);
        };
        let (missing, own) = replica.with_state(&cell, |state, now_ms| {
            let corrupt = summary.corrupt.iter().filter(|dot| !state.is_known(*dot)).count();
            (state.missing_messages(&summary).iter().count() + corrupt, state.keyed_digests(now_ms))
        });
        let mut count = missing;
        for bucket in
            summary.keyed.iter().filter(|(bucket_id, digest)| own.get(bucket_id) != Some(digest))
        {
            let request = RepairRequest::Keyed(stream, *bucket.0, None);
            if let RepairResponse::Keyed(_, facts) = self.call_peer(peer, request).await? {
                count += cell.decide(|state| state.missing_keyed(&facts).len());
            }
        }
        Ok(count)
    }
}
