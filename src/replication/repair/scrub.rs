//! Reads all messages of a stream on this node, to find damaged ones before a consumer needs them.

use super::Repairer;
use super::{RepairAnswer, RepairError, RepairRequest};
use crate::replica::scan;
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_base::seams::blocking;
use tertulia_protocol::op::ReplicaRefusal;
use tertulia_protocol::stream::Place;

/// Messages read in one go.
const STRIDE: usize = 256;

/// The result of reading up to [`STRIDE`] messages.
pub(super) struct Stride {
    /// The messages that could not be read. Some may have been settled meanwhile.
    pub(super) damaged: Vec<Place>,
    /// Bytes of the others.
    pub(super) bytes: u64,
    /// The place after which the next stride begins; `None`: this was the last one.
    pub(super) next: Option<Place>,
}

impl Repairer {
    /// Reads every message of a stream, and notes damaged ones as holes, which repair pulls from another
    /// replica. Returns how many holes there are. Takes as long as reading the disk does.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when the stream is gone or cannot be read.
    pub async fn scrub(&self, stream: Generation) -> Result<usize, ReplicaRefusal> {
        let replica = &self.replica;
        let (cell, mut after) = (replica.cell(stream).await?, None);
        loop {
            let Stride { damaged, next, .. } = self.read_stride(stream, after).await?;
            damaged.into_iter().for_each(|place| replica.note_hole(&cell, place));
            after = next;
            if after.is_none() {
                return Ok(cell.decide(|state| state.count_holes()));
            }
        }
    }

    /// Reads the next messages of a stream.
    pub(super) async fn read_stride(
        &self,
        stream: Generation,
        after: Option<Place>,
    ) -> Result<Stride, ReplicaRefusal> {
        let (replica, store) = (&self.replica, self.replica.store().clone());
        store.barrier().await.map_err(|_| ReplicaRefusal::Stopping)?;
        let read = move || {
            let (places, next) =
                scan::places(&store, stream, SubscriptionId::QUEUE, after, STRIDE)?;
            let mut stride = Stride { damaged: Vec::new(), bytes: 0, next };
            for place in places {
                match scan::message(&store, stream, place) {
                    Ok(Some(kept)) => stride.bytes += kept.envelope.sealed.len() as u64,
                    _ => stride.damaged.push(place),
                }
            }
            Ok::<_, scan::LoadError>(stride)
        };
        let read = blocking(&**replica.spawn(), read).await;
        read.map_err(|error| replica.note_unread(stream, &error))
    }

    /// Reads all rows and messages of a stream from the disk, so that damage is known before other copies are given
    /// up. Damaged messages become holes.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when the stream is gone or cannot be read.
    pub async fn read_back(&self, stream: Generation) -> Result<(), ReplicaRefusal> {
        // The scrub loads a stream that is not in memory, which reads its rows.
        if self.replica.loaded_cell(stream).is_some() {
            self.replica.read(stream).await?;
        }
        self.scrub(stream).await.map(drop)
    }

    /// How many open messages of another replica are still missing here after everything was pulled from
    /// it: they are damaged there.
    ///
    /// # Errors
    /// [`RepairError`].
    pub async fn still_lacks(
        &self,
        stream: Generation,
        peer: NodeId,
    ) -> Result<usize, RepairError> {
        let replica = &self.replica;
        let cell = replica.cell(stream).await?;
        let request = RepairRequest::Summary(stream);
        let RepairAnswer::Summary(theirs) = self.ask_repair(peer, request).await? else {
            return Err(RepairError::NoAnswer);
        };
        let (lacking, own) = replica.look(&cell, |state, now_ms| {
            let damaged = theirs.holes.iter().filter(|dot| !state.is_known(*dot)).count();
            (state.lacks(&theirs).iter().count() + damaged, state.keyed_digests(now_ms))
        });
        let mut count = lacking;
        for bucket in theirs.keyed.iter().filter(|(at, digest)| own.get(at) != Some(digest)) {
            let request = RepairRequest::Keyed(stream, *bucket.0, None);
            if let RepairAnswer::Keyed(_, facts) = self.ask_repair(peer, request).await? {
                count += cell.decide(|state| state.lacks_keyed(&facts).len());
            }
        }
        Ok(count)
    }
}
