//! Reads all messages of a stream on this node, to find damaged ones before a consumer needs them.

use super::Repairer;
use super::{RepairAnswer, RepairError, RepairRequest};
use crate::replica::{Replica, scan};
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_base::seams::blocking;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::op::ReplicaRefusal;
use tertulia_protocol::stream::Place;

/// Messages read in one go.
const STRIDE: usize = 256;

/// The result of verifying up to [`STRIDE`] messages.
pub(super) struct Stride {
    /// The messages that could not be read, and are holes now.
    holes: DotSet,
    /// Bytes of the others.
    pub(super) bytes: u64,
    /// The place after which the next stride begins; `None`: this was the last one.
    pub(super) next: Option<Place>,
}

impl Replica {
    /// Reads the next messages of a stream. Damaged ones become holes, which repair pulls from another replica.
    pub(super) async fn verify_stride(
        &self,
        stream: Generation,
        after: Option<Place>,
    ) -> Result<Stride, ReplicaRefusal> {
        let store = self.store().clone();
        store.barrier().await.map_err(|_| ReplicaRefusal::Stopping)?;
        let read = move || {
            let (places, next) =
                scan::places(&store, stream, SubscriptionId::QUEUE, after, STRIDE)?;
            let (mut unread, mut bytes) = (Vec::new(), 0);
            for place in places {
                match scan::message(&store, stream, place) {
                    Ok(Some(kept)) => bytes += kept.envelope.sealed.len() as u64,
                    _ => unread.push(place),
                }
            }
            Ok::<_, scan::LoadError>((unread, bytes, next))
        };
        let read = blocking(&**self.spawn(), read).await;
        let (unread, bytes, next) = read.map_err(|error| self.note_unread(stream, &error))?;
        let mut holes = DotSet::new();
        for place in unread {
            let cell = self.cell(stream).await?;
            // The message may only have been settled meanwhile.
            self.note_hole(&cell, place);
            if cell.decide(|state| state.is_hole(place)) {
                holes.insert(place.1);
            }
        }
        Ok(Stride { holes, bytes, next })
    }

    /// Responds to [`RepairRequest::ReadBack`].
    pub(super) async fn read_back_part(
        &self,
        stream: Generation,
        after: Option<Place>,
    ) -> Result<RepairAnswer, ReplicaRefusal> {
        self.check_sound(stream)?;
        let Stride { holes, next, .. } = self.verify_stride(stream, after).await?;
        Ok(RepairAnswer::ReadBack(holes, next))
    }
}

impl Repairer {
    /// Reads every message of a stream, and returns how many holes there are. Takes as long as reading the disk does.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when the stream is gone or cannot be read.
    pub async fn scrub(&self, stream: Generation) -> Result<usize, ReplicaRefusal> {
        let (cell, mut after) = (self.replica.cell(stream).await?, None);
        loop {
            after = self.replica.verify_stride(stream, after).await?.next;
            if after.is_none() {
                return Ok(cell.decide(|state| state.count_holes()));
            }
        }
    }

    /// Has another replica read all its messages of a stream. Returns whether it has every one intact that this
    /// replica could give it; repair fills its holes meanwhile.
    ///
    /// # Errors
    /// [`RepairError`].
    pub async fn read_back_at(
        &self,
        stream: Generation,
        peer: NodeId,
    ) -> Result<bool, RepairError> {
        let (mut damaged, mut after) = (DotSet::new(), None);
        loop {
            let request = RepairRequest::ReadBack(stream, after);
            let RepairAnswer::ReadBack(holes, next) = self.ask_repair(peer, request).await? else {
                return Err(RepairError::NoAnswer);
            };
            damaged.merge(&holes);
            after = next;
            if after.is_none() {
                break;
            }
        }
        Ok(self.replica.cell(stream).await?.decide(|state| {
            damaged.subtract(&state.holes());
            !damaged.iter().any(|dot| state.is_present(dot))
        }))
    }

    /// Reads all rows and messages of a stream from the disk, so that damage is known before other copies are given
    /// up. Damaged messages become holes.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when the stream is gone or cannot be read.
    pub async fn read_back(&self, stream: Generation) -> Result<(), ReplicaRefusal> {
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
