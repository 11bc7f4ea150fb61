//! Resolves conflicts between two messages that have the same deduplication key [F2]. The rules are
//! in the protocol crate's `key_conflicts` module.

use super::{RepairError, RepairRequest, RepairResponse, Repairer};
use crate::quorum::coordinator::StreamRef;
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::ids::NodeId;
use tertulia_protocol::crdt::dot::{DedupWindow, KeyedId};
use tertulia_protocol::quorum::is_quorum;
use tertulia_protocol::stream::{
    Conflict, KeyOccupant, KeyOccupants, KeyedSummary, Resolution, Stream,
};
use tertulia_store::WriteClass;

/// The approximate number of rows that change when a message is dropped.
const ROWS_PER_MESSAGE: usize = 8;

impl Repairer {
    /// Sends a request to all replicas, including this one. Yields `None` for a peer that does not
    /// respond or has no vote.
    fn query_all<'a>(
        &'a self,
        stream: &'a StreamRef,
        request: &'a RepairRequest,
    ) -> FuturesUnordered<impl Future<Output = Option<(NodeId, RepairResponse)>>> {
        let query = move |node| async move {
            Some((node, self.call_replica(node, request.clone()).await?))
        };
        stream.view.replicas().into_iter().map(query).collect()
    }

    /// Returns the keyed messages among `ids` that a majority stores. No conflicting message can
    /// replace them.
    pub(crate) async fn stored_on_majority(
        &self,
        stream: &StreamRef,
        ids: &[KeyedId],
    ) -> BTreeSet<KeyedId> {
        let request = RepairRequest::Holds(stream.generation, ids.to_vec());
        self.confirm_on_majority(stream, ids, request).await
    }

    /// Returns the messages whose keys are taken on a majority during the window that each is paired
    /// with [F88].
    pub(crate) async fn keys_taken_on_majority(
        &self,
        stream: &StreamRef,
        windows: &BTreeMap<KeyedId, DedupWindow>,
    ) -> BTreeSet<KeyedId> {
        let (ids, probes): (Vec<_>, _) =
            windows.iter().map(|(id, window)| (*id, Conflict::probe(*window))).unzip();
        let request = RepairRequest::Conflicts(stream.generation, probes);
        self.confirm_on_majority(stream, &ids, request).await
    }

    /// Sends a request that has one item for each of `ids`, and returns the ids that a majority
    /// confirms.
    async fn confirm_on_majority(
        &self,
        stream: &StreamRef,
        ids: &[KeyedId],
        request: RepairRequest,
    ) -> BTreeSet<KeyedId> {
        // A topic with many links must not use up all concurrent repair calls.
        let _permit = self.majority_checks.acquire().await;
        let mut holders = vec![BTreeSet::new(); ids.len()];
        let mut responses = self.query_all(stream, &request);
        // Stop once the responding replicas agree, so that a replica that is down causes no delay.
        while !holders.iter().all(|nodes| is_quorum(&stream.view, nodes)) {
            let (node, held) = match responses.next().await {
                Some(Some((node, RepairResponse::Settled(held)))) => (node, held),
                Some(Some((node, RepairResponse::Holdings(occupants)))) => {
                    (node, occupants.iter().map(|it| *it != KeyOccupant::Vacant).collect())
                }
                Some(_) => continue,
                None => break,
            };
            for (nodes, is_held) in holders.iter_mut().zip(held) {
                nodes.extend(is_held.then_some(node));
            }
        }
        let winners = ids.iter().zip(&holders).filter(|(_, nodes)| is_quorum(&stream.view, nodes));
        winners.map(|(id, _)| *id).collect()
    }

    /// Resolves the conflicts between this replica's keyed messages and those of a peer.
    pub(crate) async fn resolve_conflicts(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        summaries: &[KeyedSummary],
    ) -> Result<(), RepairError> {
        let conflicts = cell.decide(|state| state.find_conflicts(summaries));
        if conflicts.is_empty() {
            return Ok(());
        }
        let request = RepairRequest::Conflicts(stream.generation, conflicts.clone());
        let responses: Vec<_> = self.query_all(stream, &request).collect().await;
        let resolve = |state: &mut Stream, now_ms| {
            let mut changes = Vec::new();
            for (i, conflict) in conflicts.iter().enumerate() {
                let occupant = |(node, response): &(NodeId, RepairResponse)| match response {
                    RepairResponse::Holdings(held) => Some((*node, *held.get(i)?)),
                    _ => None,
                };
                let occupants: KeyOccupants =
                    responses.iter().flatten().filter_map(occupant).collect();
                let resolution = conflict.resolve(&stream.view, &occupants);
                if resolution != Resolution::KeepLocal {
                    metrics::counter!("tertulia_dedup_conflicts_total").increment(1);
                }
                changes.extend(state.resolve_conflict(*conflict, resolution, now_ms));
            }
            ((), changes)
        };
        let size = (WriteClass::Reserve, conflicts.len() * ROWS_PER_MESSAGE * ROW_BYTES);
        Ok(self.replica.apply_repair(cell, size, resolve).await?)
    }

    /// Durably drops messages from this replica after a majority has assigned their keys to other
    /// messages. If this fails, the next repair round drops them.
    pub(crate) async fn discard(&self, stream: &StreamRef, ids: &[KeyedId]) {
        let Ok(cell) = self.replica.cell(stream.generation).await else { return };
        metrics::counter!("tertulia_dedup_conflicts_total").increment(ids.len() as u64);
        let discard = |state: &mut Stream, now_ms| {
            ((), ids.iter().flat_map(|id| state.discard(*id, now_ms)).collect())
        };
        let size = (WriteClass::Reserve, ids.len() * ROWS_PER_MESSAGE * ROW_BYTES);
        let _ = self.replica.apply_repair(&cell, size, discard).await;
    }
}
