//! Catching up: a replica takes in what a peer knows and it does not.

use super::Repairer;
use super::{RepairAnswer, RepairError, RepairRequest};
use crate::quorum::coordinator::StreamRef;
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError};
use tertulia_base::ids::{Generation, NodeId};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::KeyedId;
use tertulia_protocol::stream::{SetMark, Summary};
use tertulia_store::WriteClass;
use tokio::time::Instant;

/// Messages that are pulled from one peer, and meanwhile from no other.
struct Claim {
    cell: Arc<StreamCell>,
    messages: DotSet,
}

impl Claim {
    /// Claims those of some messages that are not being pulled from another peer.
    fn on(cell: &Arc<StreamCell>, mut messages: DotSet) -> Self {
        let mut missed = cell.missed.lock().unwrap_or_else(PoisonError::into_inner);
        messages.subtract(&missed.pulled);
        missed.pulled.merge(&messages);
        Self { cell: cell.clone(), messages }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut missed = self.cell.missed.lock().unwrap_or_else(PoisonError::into_inner);
        missed.pulled.subtract(&self.messages);
    }
}

/// What is still to be asked for after a comparison with a peer's summary.
struct Missing {
    messages: DotSet,
    buckets: Vec<u8>,
    is_same_set: bool,
}

/// The state of the copy that a replica has caught up with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerCopy {
    /// The peer knows of every message that it has stored.
    Whole,
    /// The peer has holes that this replica lacks too: other replicas may still have these messages [R13].
    Partial,
}

impl Repairer {
    /// Takes in from a peer all that this node's replica lacks of a stream.
    ///
    /// # Errors
    /// [`RepairError`]; what was taken in before it stays.
    pub async fn catch_up(&self, stream: &StreamRef, peer: NodeId) -> Result<(), RepairError> {
        self.take_in_from(stream, peer, false).await.map(drop)
    }

    /// Like [`Repairer::catch_up`], but without messages that are just being sent to this node, or pulled
    /// from another peer: a second copy would be useless work, and more of it the higher the load.
    ///
    /// # Errors
    /// [`RepairError`]; what was taken in before it stays.
    pub(crate) async fn catch_up_calmly(
        &self,
        stream: &StreamRef,
        peer: NodeId,
    ) -> Result<(), RepairError> {
        self.take_in_from(stream, peer, true).await.map(drop)
    }

    /// Takes in what a peer knows. Returns the state of its copy, and whether it has the same subscription set:
    /// otherwise its settlements were not taken in.
    pub(super) async fn take_in_from(
        &self,
        stream: &StreamRef,
        peer: NodeId,
        is_calm: bool,
    ) -> Result<(PeerCopy, bool), RepairError> {
        let replica = &self.replica;
        let generation = stream.generation;
        let cell = replica.cell(generation).await?;
        let mut theirs = self.summary_from(peer, generation).await?;
        self.compare_sets(&cell, peer, theirs.set).await?;
        let size = (WriteClass::Reserve, 16 * ROW_BYTES);
        let lacking = replica
            .take_in(&cell, size, |state, now_ms| {
                let changes = state.merge_settled(&theirs, now_ms);
                let own = state.keyed_digests(now_ms);
                // Buckets that only this side has are asked for, too: a message that is settled at the
                // peer may be open here.
                let told: BTreeSet<u8> = own.keys().chain(theirs.keyed.keys()).copied().collect();
                let differs = |bucket: &u8| own.get(bucket) != theirs.keyed.get(bucket);
                let buckets = told.into_iter().filter(differs).collect();
                let is_same_set = theirs.set == state.set().mark();
                (Missing { messages: state.lacks(&theirs), buckets, is_same_set }, changes)
            })
            .await?;
        let has_pulled = !(lacking.messages.is_empty() && lacking.buckets.is_empty());
        // Keyed holes, then what the peer's buckets name; pulled whenever there are enough for a call.
        let mut wanted: Vec<KeyedId> = lacking.messages.keyed().collect();
        // A full disk takes no messages, but goes on learning what is settled: that frees it.
        let mut refused = None;
        for bucket in lacking.buckets {
            let learned = self.learn_keyed(stream, &cell, (peer, bucket), &mut wanted).await;
            put_off(learned, &mut refused)?;
        }
        put_off(self.pull_keyed(stream, &cell, peer, &wanted).await, &mut refused)?;
        let numbered = lacking.messages.numbered();
        if is_calm {
            let again = {
                let mut missed = cell.missed.lock().unwrap_or_else(PoisonError::into_inner);
                missed.again(peer, numbered, Instant::now())
            };
            let claim = Claim::on(&cell, again);
            put_off(self.pull(stream, &cell, peer, &claim.messages).await, &mut refused)?;
        } else {
            put_off(self.pull(stream, &cell, peer, &numbered).await, &mut refused)?;
        }
        // Only now: the messages that were just pulled may be dead or rescheduled too.
        for (reader, dots) in cell.decide(|state| state.lacks_fates(&theirs)) {
            self.learn_fates(&cell, peer, reader, dots).await?;
        }
        if let Some(error) = refused {
            return Err(error);
        }
        if has_pulled && !is_calm {
            // The peer may have found damaged messages only when it read them for this node.
            theirs = self.summary_from(peer, generation).await?;
        }
        let has_all = cell.decide(|state| theirs.holes.iter().all(|dot| state.is_known(dot)));
        Ok((if has_all { PeerCopy::Whole } else { PeerCopy::Partial }, lacking.is_same_set))
    }

    /// Takes over a peer's subscription set if it is newer.
    async fn compare_sets(
        &self,
        cell: &Arc<StreamCell>,
        peer: NodeId,
        theirs: SetMark,
    ) -> Result<(), RepairError> {
        let own = cell.decide(|state| state.set().mark());
        if theirs.0 > own.0 {
            self.learn_set(cell, peer).await?;
        } else if theirs.0 == own.0 && theirs != own {
            let version = own.0;
            tracing::error!(%peer, stream = %cell.generation, version, "two sets under one version");
            metrics::counter!("tertulia_set_clashes_total").increment(1);
        }
        Ok(())
    }

    async fn summary_from(&self, peer: NodeId, stream: Generation) -> Result<Summary, RepairError> {
        match self.ask_repair(peer, RepairRequest::Summary(stream)).await? {
            RepairAnswer::Summary(summary) => Ok(*summary),
            _ => Err(RepairError::NoAnswer),
        }
    }
}

/// Keeps a refusal of this node in `refused`, so that the rest is done first.
pub(crate) fn put_off(
    done: Result<(), RepairError>,
    refused: &mut Option<RepairError>,
) -> Result<(), RepairError> {
    match done {
        Err(why @ RepairError::Refused(_)) => {
            refused.get_or_insert(why);
            Ok(())
        }
        done => done,
    }
}
