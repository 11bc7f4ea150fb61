//! Catch-up: a replica pulls the state that a peer has and it lacks.

use super::requests::{self, WithLayout};
use super::{KEYED_SUMMARIES_MAX, RepairError, Repairer};
use crate::quorum::coordinator::StreamRef;
use crate::replica::Replica;
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use futures_util::future::try_join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::ids::NodeId;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::KeyedId;
use tertulia_protocol::stream::{Comparison, KeyedSummary, SetFingerprint, Stream, Summary};
use tertulia_store::WriteClass;
use tokio::time::Instant;

/// Maximum number of buckets of keyed messages that are fetched at a time.
const CONCURRENT_BUCKETS_MAX: usize = 12;

/// The purpose of a sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncMode {
    /// An operation needs everything that the peer has.
    Foreground,
    /// The sync repeats until the digests match, so it may leave work for later.
    Background,
    /// This node is about to replace the peer, so it does not rely on earlier syncs.
    Handoff,
}

/// Reserves messages while they are pulled from one peer, so that they are not also pulled from
/// another.
pub(super) struct Claim {
    cell: Arc<StreamCell>,
    pub(super) messages: DotSet,
}

impl Claim {
    /// Claims those `messages` that are not already being pulled from another peer.
    pub(super) fn acquire(cell: &Arc<StreamCell>, mut messages: DotSet) -> Self {
        let mut missing = cell.missing.lock();
        messages.subtract(&missing.being_pulled);
        missing.being_pulled.merge(&messages);
        Self { cell: cell.clone(), messages }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut missing = self.cell.missing.lock();
        missing.being_pulled.subtract(&self.messages);
    }
}

/// Prevents the garbage collection of keyed messages while they are being pulled. Otherwise a late
/// response could bring back a message that was settled and forgotten [PulledKeysAreNotRetired].
pub(super) struct KeyedPull<'a> {
    cell: &'a StreamCell,
    pub(super) ids: Vec<KeyedId>,
}

impl<'a> KeyedPull<'a> {
    pub(super) fn start(replica: &Replica, cell: &'a StreamCell, ids: &[KeyedId]) -> Self {
        let now_ms = replica.service_clock().now_ms();
        Self { cell, ids: cell.decide(|state| state.start_pull(ids, now_ms)) }
    }
}

impl Drop for KeyedPull<'_> {
    fn drop(&mut self) {
        self.cell.try_decide(|state| state.finish_pull(&self.ids));
    }
}

/// The data that remains to be fetched after merging a peer's summary.
struct PullPlan {
    messages: DotSet,
    buckets: Vec<u8>,
}

impl PullPlan {
    fn new(state: &Stream, summary: &Summary) -> Self {
        let local_digests = state.bucket_digests();
        // Also request buckets that only this replica has, because a message that is settled on the
        // peer may still be unsettled locally.
        let all_buckets: BTreeSet<u8> =
            local_digests.keys().chain(summary.keyed.keys()).copied().collect();
        let differs = |bucket: &u8| local_digests.get(bucket) != summary.keyed.get(bucket);
        Self {
            messages: state.missing_messages(summary),
            buckets: all_buckets.into_iter().filter(differs).collect(),
        }
    }
}

/// Whether a peer could provide all of its messages during a catch-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceCompleteness {
    /// The peer has no corrupt message that this replica lacks.
    Complete,
    /// The peer has corrupt messages that this replica also lacks. Other replicas may still have
    /// them [CorruptIsNotAbsent].
    Partial,
}

/// What a catch-up found out about the peer.
pub(super) struct SyncReport {
    pub(super) completeness: SourceCompleteness,
    /// If the subscription sets differ, the peer's settlements were not merged.
    pub(super) has_same_subscriptions: bool,
    /// The version of the peer's layout, as of its last summary.
    pub(super) layout_version: u64,
}

impl Repairer {
    /// Pulls from a peer all of a stream's data that this replica lacks.
    ///
    /// # Errors
    /// Returns [`RepairError`] if the pull is interrupted. Data pulled so far is retained.
    #[boxed]
    pub async fn catch_up(&self, stream: &StreamRef, peer: NodeId) -> Result<(), RepairError> {
        self.sync_from(stream, peer, SyncMode::Foreground).await.map(drop)
    }

    /// Like [`Repairer::catch_up`], but skips messages that are in flight to this node or being
    /// pulled from another peer. Transferring them twice would waste work, especially under high
    /// load.
    ///
    /// # Errors
    /// Returns [`RepairError`] if the pull is interrupted. Data pulled so far is retained.
    pub(crate) async fn catch_up_in_background(
        &self,
        stream: &StreamRef,
        peer: NodeId,
    ) -> Result<(), RepairError> {
        self.sync_from(stream, peer, SyncMode::Background).await.map(drop)
    }

    /// Merges a peer's state into this replica.
    pub(super) async fn sync_from(
        &self,
        stream: &StreamRef,
        peer: NodeId,
        mode: SyncMode,
    ) -> Result<SyncReport, RepairError> {
        let cell = self.replica.cell(stream.generation).await?;
        if self.replica.comparison() == Comparison::Chunks {
            return self.sync_chunks(stream, &cell, peer, mode).await;
        }
        if mode == SyncMode::Foreground
            && let Some(report) = self.confirm_same_digest(&cell, peer).await?
        {
            return Ok(report);
        }
        self.sync_summary(stream, cell, peer, mode == SyncMode::Background).await
    }

    /// Avoids a large summary. Returns a report if the peer has the same digest.
    #[boxed]
    async fn confirm_same_digest(
        &self,
        cell: &Arc<StreamCell>,
        peer: NodeId,
    ) -> Result<Option<SyncReport>, RepairError> {
        let replica = &self.replica;
        let stream = cell.generation;
        let digest_if_useful = |state: &mut Stream| {
            (!state.has_small_summary() && state.corrupt_count() == 0).then(|| state.digest())
        };
        let Some(digest) = replica.with_hashes(cell, digest_if_useful).await else {
            return Ok(None);
        };
        // A peer also reports no difference if it has no healthy replica, so it must show that it
        // has one before and after the comparison [OnlyReplicasGiveEvidence].
        let probe = || self.call_peer(peer, requests::SubscriptionsVersion { stream });
        probe().await?;
        let request = requests::Compare { sender: replica.node(), digests: vec![(stream, digest)] };
        if !self.call_peer(peer, request).await?.is_empty() {
            return Ok(None);
        }
        let layout_version = probe().await?.layout_version;
        replica.apply_repair(cell, WriteClass::Reserve, ROW_BYTES, |_, _| ((), Vec::new())).await?;
        let completeness = SourceCompleteness::Complete;
        Ok(Some(SyncReport { completeness, has_same_subscriptions: true, layout_version }))
    }

    /// Merges a peer's state below format level 0.3.
    #[boxed]
    async fn sync_summary(
        &self,
        stream: &StreamRef,
        cell: Arc<StreamCell>,
        peer: NodeId,
        skip_in_flight: bool,
    ) -> Result<SyncReport, RepairError> {
        let replica = &self.replica;
        let generation = stream.generation;
        let fetch_summary = || self.call_peer(peer, requests::Summary { stream: generation });
        let WithLayout { value: mut summary, mut layout_version } = fetch_summary().await?;
        self.sync_subscriptions(&cell, peer, summary.subscriptions).await?;
        let bytes = 16 * ROW_BYTES;
        let has_same_subscriptions = replica
            .apply_repair(&cell, WriteClass::Reserve, bytes, |state, now_ms| {
                let is_same = summary.subscriptions == state.subscriptions().fingerprint();
                (is_same, state.merge_settlements(&summary, now_ms))
            })
            .await?;
        let plan = replica.with_hashes(&cell, |state| PullPlan::new(state, &summary)).await;
        let has_pulled = !(plan.messages.is_empty() && plan.buckets.is_empty());
        // A replica with a full disk cannot store messages, but it continues to merge settlements,
        // which free space.
        let mut deferred = None;
        defer_rejection(self.sync_keyed(stream, &cell, peer, &plan).await, &mut deferred)?;
        let sequenced = plan.messages.numbered();
        if skip_in_flight {
            let overdue = {
                let mut missing = cell.missing.lock();
                missing.record_comparison(peer, sequenced, Instant::now())
            };
            let claim = Claim::acquire(&cell, overdue);
            defer_rejection(self.pull(stream, &cell, peer, &claim.messages).await, &mut deferred)?;
        } else {
            defer_rejection(self.pull(stream, &cell, peer, &sequenced).await, &mut deferred)?;
        }
        // This must follow the pull, because the messages just pulled may also be dead or
        // rescheduled.
        for (reader, dots) in cell.decide(|state| state.outdated_dead_letter_states(&summary)) {
            self.fetch_dead_letter_states(&cell, peer, reader, dots).await?;
        }
        if let Some(error) = deferred {
            return Err(error);
        }
        if has_pulled && !skip_in_flight {
            // The peer may have discovered corrupt messages while reading them for this pull.
            WithLayout { value: summary, layout_version } = fetch_summary().await?;
        }
        let is_complete =
            cell.decide(|state| summary.corrupt.iter().all(|dot| state.is_known(dot)));
        let completeness =
            if is_complete { SourceCompleteness::Complete } else { SourceCompleteness::Partial };
        Ok(SyncReport { completeness, has_same_subscriptions, layout_version })
    }

    /// Merges the peer's keyed messages in the buckets that differ.
    async fn sync_keyed(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        peer: NodeId,
        plan: &PullPlan,
    ) -> Result<(), RepairError> {
        let mut cursors: Vec<_> = plan.buckets.iter().rev().map(|bucket| (*bucket, None)).collect();
        let mut order_keys = Vec::new();
        let mut deferred = None;
        while !cursors.is_empty() {
            let batch = cursors.split_off(cursors.len().saturating_sub(CONCURRENT_BUCKETS_MAX));
            let mut calls = Vec::new();
            for (bucket, after) in batch {
                calls.push(
                    self.call_peer(
                        peer,
                        requests::Keyed { stream: cell.generation, bucket, after },
                    ),
                );
            }
            let mut news: BTreeMap<SetFingerprint, Vec<KeyedSummary>> = BTreeMap::new();
            for (set, mut page) in try_join_all(calls).await? {
                let last_if_full = page.last().filter(|_| page.len() >= KEYED_SUMMARIES_MAX);
                cursors.extend(last_if_full.map(|last| (last.id.0[0], Some(last.id))));
                self.replica.with_state(cell, |state, now_ms| {
                    order_keys.extend(state.earlier_order_keys(&page));
                    page.retain(|summary| state.lacks_keyed(summary, now_ms));
                });
                news.entry(set).or_default().extend(page);
            }
            for (set, summaries) in &news {
                for page in summaries.chunks(KEYED_SUMMARIES_MAX) {
                    let merged = self.merge_keyed(stream, cell, peer, *set, page).await;
                    defer_rejection(merged, &mut deferred)?;
                }
            }
            cell.decide(|state| order_keys.retain(|key| state.is_earlier_order_key(*key)));
        }
        let corrupt_ids: Vec<KeyedId> = plan.messages.keyed().collect();
        self.pull_keyed_messages(stream, cell, peer, &corrupt_ids).await?;
        match deferred {
            // Adopting only some of the keys could reorder the messages of a batch.
            Some(error) => Err(error),
            None => self.merge_order_keys(cell, order_keys).await,
        }
    }

    /// Adopts a peer's subscription set if it is newer.
    pub(super) async fn sync_subscriptions(
        &self,
        cell: &Arc<StreamCell>,
        peer: NodeId,
        peer_fingerprint: SetFingerprint,
    ) -> Result<(), RepairError> {
        let local_fingerprint = cell.decide(|state| state.subscriptions().fingerprint());
        if peer_fingerprint.0 > local_fingerprint.0 {
            self.fetch_subscriptions(cell, peer).await?;
        } else if peer_fingerprint.0 == local_fingerprint.0 && peer_fingerprint != local_fingerprint
        {
            let version = local_fingerprint.0;
            tracing::error!(%peer, stream = %cell.generation, version, "this node and a peer have different subscriptions for the same version of a topic");
            metrics::counter!("tertulia_invariant_violations_total", "kind" => "subscription_set_conflict").increment(1);
        }
        Ok(())
    }
}

/// Saves the first local rejection in `deferred` instead of returning it, so that the remaining
/// work runs first.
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
