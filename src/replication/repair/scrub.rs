//! Reads all messages of a stream on this node, to detect corruption before a consumer needs them.

use super::Repairer;
use super::{RepairError, RepairResponse, requests};
use crate::replica::{Replica, scan};
use tertulia_base::boxed;
use tertulia_base::env::blocking;
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::stream::{CHUNKS_PER_CALL_MAX, Chunk, Position};
use tertulia_store::Store;

/// The number of messages verified at a time.
const BATCH_MESSAGES: usize = 256;

/// The result of verifying up to [`BATCH_MESSAGES`] messages.
pub(super) struct ScrubBatch {
    /// The messages that could not be read and are now marked as corrupt.
    corrupt: DotSet,
    /// The total size of the intact messages.
    pub(super) bytes: u64,
    /// The cursor for the next batch, or `None` if this was the last one.
    pub(super) next: Option<Position>,
}

/// Reads the messages that follow `after`. Returns the unreadable ones, the total size of the
/// others, and the cursor for the next batch. Blocks.
fn read_batch(
    store: &Store,
    stream: Generation,
    after: Option<Position>,
) -> Result<(Vec<Position>, u64, Option<Position>), scan::LoadError> {
    let (positions, next) =
        scan::positions(store, stream, SubscriptionId::QUEUE, after, BATCH_MESSAGES)?;

    let mut unreadable = Vec::new();
    let mut bytes = 0;
    for position in positions {
        match scan::message(store, stream, position) {
            Ok(Some(message)) => bytes += message.envelope.ciphertext().len() as u64,
            Err(error @ scan::LoadError::UnknownFormat(_)) => return Err(error),
            _ => unreadable.push(position),
        }
    }
    Ok((unreadable, bytes, next))
}

impl Replica {
    /// Verifies the next batch of a stream's messages. Unreadable messages are marked as corrupt,
    /// so that repair pulls them from another replica.
    pub(super) async fn verify_batch(
        &self,
        stream: Generation,
        after: Option<Position>,
    ) -> Result<ScrubBatch, ReplicaError> {
        let store = self.store().clone();
        store.barrier().await.map_err(|_| ReplicaError::Stopping)?;
        let read = move || read_batch(&store, stream, after);
        let (unreadable, bytes, next) = blocking(&**self.spawn(), read)
            .await
            .map_err(|error| self.handle_read_error(stream, &error))?;

        let mut corrupt = DotSet::new();
        for position in unreadable {
            let cell = self.cell(stream).await?;
            // The message may simply have been settled since its position was read, so report it
            // only if the stream considers it corrupt.
            self.mark_message_corrupt(&cell, position);
            if cell.decide(|state| state.messages().is_corrupt(position)) {
                corrupt.insert(position.1);
            }
        }
        Ok(ScrubBatch { corrupt, bytes, next })
    }

    /// Handles [`requests::Verify`].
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
    /// Reads every message of a stream as fast as the disk allows, and returns the number of
    /// corrupt messages.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the stream was deleted or cannot be read.
    #[boxed]
    pub async fn scrub(&self, stream: Generation) -> Result<usize, ReplicaError> {
        let cell = self.replica.wait_for_cell(stream).await?;
        let mut after = None;
        loop {
            after = self.replica.verify_batch(stream, after).await?.next;
            if after.is_none() {
                return Ok(cell.decide(|state| state.messages().corrupt_count()));
            }
        }
    }

    /// Makes a peer verify all of its messages of a stream. Returns whether the peer has an intact
    /// copy of every message that this replica could provide. Repair restores the peer's corrupt
    /// messages in the background.
    ///
    /// # Errors
    /// Returns [`RepairError`] if the peer does not respond or the local stream cannot be loaded.
    #[boxed]
    pub async fn verify_on_peer(
        &self,
        stream: Generation,
        peer: NodeId,
    ) -> Result<bool, RepairError> {
        let mut peer_corrupt = DotSet::new();
        let mut after = None;
        loop {
            let request = requests::Verify { stream, after };
            let (corrupt, next) = self.call_peer(peer, request).await?;
            peer_corrupt.merge(&corrupt);
            after = next;
            if after.is_none() {
                break;
            }
        }

        Ok(self.replica.wait_for_cell(stream).await?.decide(|state| {
            peer_corrupt.subtract(&state.messages().corrupt_dots());
            !peer_corrupt.iter().any(|dot| state.messages().contains(dot))
        }))
    }

    /// Reads all rows and messages of a stream from disk, so that corruption is detected before
    /// other replicas are deleted. Unreadable messages are marked as corrupt.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the stream was deleted or cannot be read.
    #[boxed]
    pub async fn verify_stream(&self, stream: Generation) -> Result<(), ReplicaError> {
        // If the stream is not in memory, the scrub loads it, which reads its rows anyway.
        if self.replica.loaded_cell(stream).is_some() {
            self.replica.verify_rows(stream).await?;
        }
        self.scrub(stream).await.map(drop)
    }

    /// Returns how many of a peer's unsettled messages this replica still lacks after a full pull.
    /// These messages are corrupt on the peer.
    ///
    /// # Errors
    /// Returns [`RepairError`] if the peer does not respond or the local stream cannot be loaded.
    #[boxed]
    pub async fn count_missing(
        &self,
        stream: Generation,
        peer: NodeId,
    ) -> Result<usize, RepairError> {
        let cell = self.replica.wait_for_cell(stream).await?;
        let mut unseen = DotSet::new();
        let mut count = 0;

        // The chunks of the context and of the keys say which messages exist.
        let mut from = Chunk::FIRST;
        while from < Chunk::FIRST_READER {
            let (differing, next) = self.compare_step(&cell, peer, from).await?;
            for chunks in differing.chunks(CHUNKS_PER_CALL_MAX) {
                let request =
                    requests::Describe { stream, chunks: chunks.to_vec(), windows: Vec::new() };
                let remote = self.call_peer(peer, request).await?;
                unseen.merge(&cell.decide(|state| state.context().unseen(&remote.seen)));
                count +=
                    cell.decide(|state| state.replicated().missing_keyed_ids(&remote.keyed).len());
            }
            from = next;
        }

        // A response covers a limited number of messages, so ask again for the rest.
        while !unseen.is_empty() {
            let request = requests::Availability { stream, dots: unseen.clone() };
            let found = self.call_peer(peer, request).await?;
            count += found.pending.iter().count();
            if unseen.subtract(&found.pending) + unseen.subtract(&found.settled) == 0 {
                break;
            }
        }
        Ok(count)
    }
}
