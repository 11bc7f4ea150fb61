//! Catching up: a replica takes in what a peer knows and it does not.

use super::Repairer;
use super::{RepairError, RepairRequest, RepairResponse};
use crate::quorum::coordinator::StreamRef;
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError};
use tertulia_base::ids::{Generation, NodeId};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::KeyedId;
use tertulia_protocol::stream::{SetFingerprint, Summary};
use tertulia_store::WriteClass;
use tokio::time::Instant;

/// Messages that are pulled from one peer, and meanwhile from no other.
struct Claim {
    cell: Arc<StreamCell>,
    messages: DotSet,
}

impl Claim {
    /// Claims those of some messages that are not being pulled from another peer.
    fn acquire(cell: &Arc<StreamCell>, mut messages: DotSet) -> Self {
        let mut missing = cell.missing.lock().unwrap_or_else(PoisonError::into_inner);
        messages.subtract(&missing.being_pulled);
        missing.being_pulled.merge(&messages);
        Self { cell: cell.clone(), messages }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut missing = self.cell.missing.lock().unwrap_or_else(PoisonError::into_inner);
        missing.being_pulled.subtract(&self.messages);
    }
}

/// What is still to be asked for after a comparison with a peer's summary.
struct PullPlan {
    messages: DotSet,
    buckets: Vec<u8>,
    is_same_set: bool,
}

/// The state of the copy that a replica has caught up with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerCopy {
    /// The peer knows of every message that it has stored.
    Complete,
    /// The peer has holes that this replica lacks too: other replicas may still have these messages [R13].
    Partial,
}

impl Repairer {
    /// Takes in from a peer all that this node's replica lacks of a stream.
    ///
    /// # Errors
    /// [`RepairError`]; what was taken in before it stays.
    pub async fn catch_up(&self, stream: &StreamRef, peer: NodeId) -> Result<(), RepairError> {
        self.sync_from(stream, peer, false).await.map(drop)
    }

    /// Like [`Repairer::catch_up`], but without messages that are just being sent to this node, or pulled
    /// from another peer: a second copy would be useless work, and more of it the higher the load.
    ///
    /// # Errors
    /// [`RepairError`]; what was taken in before it stays.
    pub(crate) async fn catch_up_in_background(
        &self,
        stream: &StreamRef,
        peer: NodeId,
    ) -> Result<(), RepairError> {
        self.sync_from(stream, peer, true).await.map(drop)
    }

    /// Takes in what a peer knows. Returns the state of its copy, and whether it has the same subscription set:
    /// otherwise its settlements were not taken in.
    pub(super) async fn sync_from(
        &self,
        stream: &StreamRef,
        peer: NodeId,
        skip_in_flight: bool,
    ) -> Result<(PeerCopy, bool), RepairError> {
        let replica = &self.replica;
        let generation = stream.generation;
        let cell = replica.cell(generation).await?;
        let mut summary = self.summary_from(peer, generation).await?;
        self.compare_sets(&cell, peer, summary.subscriptions).await?;
        let size = (WriteClass::Reserve, 16 * ROW_BYTES);
        let plan = replica
            .apply_repair(&cell, size, |state, now_ms| {
                let changes = state.merge_settled(&summary, now_ms);
                let own = state.keyed_digests(now_ms);
                // Buckets that only this side has are asked for, too: a message that is settled at the
                // peer may be open here.
                let all_buckets: BTreeSet<u8> =
                    own.keys().chain(summary.keyed.keys()).copied().collect();
                let differs = |bucket: &u8| own.get(bucket) != summary.keyed.get(bucket);
                let buckets = all_buckets.into_iter().filter(differs).collect();
                let is_same_set = summary.subscriptions == state.subscriptions().fingerprint();
                (
                    PullPlan { messages: state.missing_messages(&summary), buckets, is_same_set },
                    changes,
                )
            })
            .await?;
        let has_pulled = !(plan.messages.is_empty() && plan.buckets.is_empty());
        // Keyed holes, then what the peer's buckets name; pulled whenever there are enough for a call.
        let mut missing_ids: Vec<KeyedId> = plan.messages.keyed().collect();
        // A full disk takes no messages, but goes on learning what is settled: that frees it.
        let mut deferred = None;
        for bucket in plan.buckets {
            let result =
                self.fetch_keyed_facts(stream, &cell, (peer, bucket), &mut missing_ids).await;
            defer_rejection(result, &mut deferred)?;
        }
        defer_rejection(self.pull_keyed(stream, &cell, peer, &missing_ids).await, &mut deferred)?;
        let sequenced = plan.messages.numbered();
        if skip_in_flight {
            let overdue = {
                let mut missing = cell.missing.lock().unwrap_or_else(PoisonError::into_inner);
                missing.still_missing(peer, sequenced, Instant::now())
            };
            let claim = Claim::acquire(&cell, overdue);
            defer_rejection(self.pull(stream, &cell, peer, &claim.messages).await, &mut deferred)?;
        } else {
            defer_rejection(self.pull(stream, &cell, peer, &sequenced).await, &mut deferred)?;
        }
        // Only now: the messages that were just pulled may be dead or rescheduled too.
        for (reader, dots) in cell.decide(|state| state.outdated_dead_letter_states(&summary)) {
            self.fetch_dead_letter_states(&cell, peer, reader, dots).await?;
        }
        if let Some(error) = deferred {
            return Err(error);
        }
        if has_pulled && !skip_in_flight {
            // The peer may have found damaged messages only when it read them for this node.
            summary = self.summary_from(peer, generation).await?;
        }
        let is_complete =
            cell.decide(|state| summary.corrupt.iter().all(|dot| state.is_known(dot)));
        Ok((if is_complete { PeerCopy::Complete } else { PeerCopy::Partial }, plan.is_same_set))
    }

    /// Takes over a peer's subscription set if it is newer.
    async fn compare_sets(
        &self,
        cell: &Arc<StreamCell>,
        peer: NodeId,
        peer_set: SetFingerprint,
    ) -> Result<(), RepairError> {
        let own = cell.decide(|state| state.subscriptions().fingerprint());
        if peer_set.0 > own.0 {
            self.fetch_set(cell, peer).await?;
        } else if peer_set.0 == own.0 && peer_set != own {
            let version = own.0;
            tracing::error!(%peer, stream = %cell.generation, version, "found two different subscription sets with the same version");
            metrics::counter!("tertulia_set_clashes_total").increment(1);
        }
        Ok(())
    }

    async fn summary_from(&self, peer: NodeId, stream: Generation) -> Result<Summary, RepairError> {
        match self.call_peer(peer, RepairRequest::Summary(stream)).await? {
            RepairResponse::Summary(summary) => Ok(*summary),
            _ => Err(RepairError::NoResponse),
        }
    }
}

/// Keeps a refusal of this node in `deferred`, so that the rest is done first.
pub(crate) fn defer_rejection(
    result: Result<(), RepairError>,
    deferred: &mut Option<RepairError>,
) -> Result<(), RepairError> {
    match result {
        Err(error @ RepairError::Rejected(_)) => {
            deferred.get_or_insert(error);
            Ok(())
        }
        result => result,
    }
}
