//! Propagates decided records. They are pushed to all nodes immediately, and each node also polls
//! all others every second. The polls also carry the clocks and the start reports.

use super::client::AcceptorClient;
use super::index::is_long_expired;
use super::registers::ChangeError;
use super::wire::{KeyVersion, RecordEntry, Request, Response};
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tertulia_base::clock::Clock;
use tertulia_base::cluster_clock::ClockReport;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::{
    BROADCAST_TIMEOUT, CHANGES_BATCH_MAX, CHANGES_POLL_INTERVAL, COMPARE_RECORDS_INTERVAL,
    DIGEST_MISMATCH_GRACE, PULL_RECORDS_MAX, REGISTER_CALL_TIMEOUT, REVOCATION_TIMEOUT,
};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_base::tasks::{Step, Task, Wake};
use tertulia_protocol::quorum::is_quorum;
use tertulia_protocol::record::{Record, RecordKey, Value};
use tokio::time::Instant;

/// The shortest time from the start of one sync with a member to that of the next. Jitter extends
/// it to at most [`CHANGES_POLL_INTERVAL`].
const POLL_INTERVAL_MIN: Duration =
    CHANGES_POLL_INTERVAL.saturating_sub(Duration::from_millis(250));

/// Whether a sync with a member also compares all records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CompareMode {
    /// Only if the member's changelog does not go back far enough.
    IfNeeded,
    Always,
    /// Like `Always`, but also checks with the acceptors whether the records that the member lacks
    /// were garbage-collected.
    AlwaysAndCollect,
}

/// Tracks a mismatch between the local catalog digest and the one that a member gossips.
#[derive(Debug, Default)]
struct DigestMismatch {
    digests: Option<(u64, u64)>,
    since: Option<Instant>,
}

impl DigestMismatch {
    /// Records the latest pair of differing digests, and returns whether to compare all records.
    /// That is the case once the same two digests have differed for longer than an in-flight change
    /// can explain. Returns `true` only once per mismatch.
    fn update_and_check(&mut self, digests: Option<(u64, u64)>) -> bool {
        if digests != self.digests {
            *self = Self { digests, since: digests.map(|_| Instant::now()) };
        }
        self.since.take_if(|since| since.elapsed() >= DIGEST_MISMATCH_GRACE).is_some()
    }
}

/// This node's position in a peer's changelog.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ChangelogCursor {
    log_id: u64,
    after: u64,
}

/// Starts the tasks that each layout version needs.
struct LayoutWatch {
    client: Arc<AcceptorClient>,
    version: u64,
}

impl Task for LayoutWatch {
    async fn step(&mut self) -> Step {
        self.version = self.client.layout_version();
        let deps = &self.client.deps;
        let peers = deps.layouts.peers();

        for node in peers.iter().copied() {
            let client = self.client.clone();
            deps.tasks.start(&format!("metadata_sync:{node}"), move || PeerSync {
                client: client.clone(),
                node,
                cursor: ChangelogCursor::default(),
                compared_at: None,
                mismatch: DigestMismatch::default(),
            });
        }

        deps.clock.retain_members(&peers);
        deps.clock.set_member(deps.layouts.current().layout.is_participant(deps.node));

        if self.version > 1 {
            let name = format!("layout_propagation:{}", self.version);
            let context = (self.client.clone(), self.version);
            deps.tasks.start_fn(&name, Wake::NOW, context, |(client, version)| {
                client.propagate_layout(version)
            });
        }

        Step::next(Wake::EVENT)
    }

    async fn event(&mut self) {
        self.client.deps.layouts.wait_for_newer(self.version).await;
    }
}

/// Polls one member for changes, for as long as it is in the layout.
struct PeerSync {
    client: Arc<AcceptorClient>,
    node: NodeId,
    cursor: ChangelogCursor,
    compared_at: Option<Instant>,
    mismatch: DigestMismatch,
}

impl Task for PeerSync {
    async fn step(&mut self) -> Step {
        let client = &self.client;
        if !client.deps.layouts.current().peers.contains(&self.node) {
            return Step::DONE;
        }

        let is_due = self.compared_at.is_none_or(|at| at.elapsed() >= COMPARE_RECORDS_INTERVAL)
            | self.mismatch.update_and_check(client.mismatched_digests(self.node));
        let mode = if is_due { CompareMode::Always } else { CompareMode::IfNeeded };

        let started_at = Instant::now();
        let sync = client.sync_from(self.node, &mut self.cursor, mode);
        let result = client.report_during(self.node, sync).await;
        client.uncontacted.lock().remove(&self.node);

        match result {
            Some(true) => self.compared_at = Some(Instant::now()),
            Some(false) => {}
            // The member may have restarted, so the next sync compares all records.
            None => self.compared_at = None,
        }

        let error = result
            .is_none()
            .then_some("failed to sync metadata because the node is not responding");

        // The sync counts toward the interval, so that no two reports are further apart (G17).
        let pause = POLL_INTERVAL_MIN.saturating_sub(started_at.elapsed());
        let jitter = CHANGES_POLL_INTERVAL.saturating_sub(POLL_INTERVAL_MIN);
        Step::next(Wake::after(pause).jitter(jitter)).error(error)
    }
}

impl AcceptorClient {
    /// Broadcasts a decided record.
    ///
    /// For a revocation, waits until every member either has the record or has been out of sync for
    /// so long that it no longer trusts its catalog without a quorum read
    /// (CachedRecordsExpire, RevocationsReachAllNodes). For any other record, waits up to
    /// [`BROADCAST_TIMEOUT`] for the members that appear to be up.
    ///
    /// # Errors
    /// Returns [`ChangeError::Unknown`] if the record is decided but too few nodes acknowledged it.
    pub(super) async fn broadcast(
        self: &Arc<Self>,
        key: &RecordKey,
        record: &Arc<Record>,
        is_revocation: bool,
    ) -> Result<(), ChangeError> {
        let records = || vec![(key.clone(), Arc::clone(record))];
        let request = Request::Decided(records());
        let mut responses = self.call_all(&self.peers(), &request, REGISTER_CALL_TIMEOUT);
        self.learn(records()).await?;

        // Collect acknowledgments. A revocation keeps waiting for a member that has not learned it.
        let mut pending: BTreeSet<NodeId> =
            self.peers().into_iter().filter(|node| is_revocation || self.is_up(*node)).collect();
        let mut acked = BTreeSet::from([self.deps.node]);
        let view = self.view_of(key);
        let started = Instant::now();
        let mut quorum_at = None;
        let timeout = if is_revocation { REGISTER_CALL_TIMEOUT } else { BROADCAST_TIMEOUT };

        while !pending.is_empty() {
            if quorum_at.is_none() && is_quorum(&view, &acked) {
                quorum_at = Some(Instant::now());
            }

            let next_response = tokio::time::timeout_at(started + timeout, responses.recv()).await;
            let Ok(Some((node, response))) = next_response else { break };
            if let Some(Response::Learned) = response {
                acked.insert(node);
                pending.remove(&node);
            } else if !is_revocation {
                pending.remove(&node);
            }
        }

        // A node that the latest layout removed may not know that yet, and may still trust its
        // catalog. Until the layout has propagated, acks from all members are not enough.
        let is_layout_propagated =
            self.propagated_layout.load(Ordering::SeqCst) >= self.layout_version();
        if !is_revocation
            || (pending.is_empty() && is_layout_propagated)
            || !rule_on(Rule::RevocationsReachAllNodes)
        {
            return Ok(());
        }

        // Some node may have missed the revocation, so wait until it no longer trusts its catalog.
        let quorum_at = match quorum_at {
            None if is_quorum(&view, &acked) => Instant::now(),
            None => return Err(ChangeError::Unknown),
            Some(quorum_at) => quorum_at,
        };
        tokio::time::sleep_until(quorum_at + REVOCATION_TIMEOUT).await;
        Ok(())
    }

    /// Starts polling each other member for changes every second. Polling stops when that member
    /// leaves or this node stops.
    pub(super) fn start_sync(self: &Arc<Self>) {
        let client = Arc::clone(self);
        self.deps
            .tasks
            .start("metadata_sync", move || LayoutWatch { client: client.clone(), version: 0 });
    }

    pub(super) fn layout_version(&self) -> u64 {
        self.deps.layouts.current().layout.version
    }

    /// Waits until no node uses an earlier layout. From then on, a revocation only has to wait for
    /// the members of this layout.
    async fn propagate_layout(self: Arc<Self>, version: u64) -> Step {
        if self.layout_version() != version {
            return Step::DONE;
        }

        let key = RecordKey::layout();
        // A layout is activated just before its record enters the catalog, so retry if that lags.
        let is_current = |record: &Arc<Record>| matches!(&record.value, Value::Layout(layout) if layout.version >= version);
        let Some(record) = self.deps.catalog.get(&key).filter(is_current) else {
            return Step::next(Wake::after(CHANGES_POLL_INTERVAL / 10));
        };

        if let Err(error) = self.broadcast(&key, &record, true).await {
            return Step::next(Wake::after(CHANGES_POLL_INTERVAL)).transient_error(Some(error));
        }

        tokio::time::sleep(REVOCATION_TIMEOUT).await;
        self.propagated_layout.fetch_max(version, Ordering::SeqCst);
        Step::DONE
    }

    fn mismatched_digests(&self, node: NodeId) -> Option<(u64, u64)> {
        let remote = self.deps.members.borrow().get(&node)?.records?;
        Some((self.deps.catalog.digest(), remote)).filter(|(local, remote)| local != remote)
    }

    /// Fetches everything that a member currently knows. Returns whether all records were compared,
    /// or `None` if the sync failed.
    pub(super) async fn sync_from(
        self: &Arc<Self>,
        node: NodeId,
        cursor: &mut ChangelogCursor,
        mode: CompareMode,
    ) -> Option<bool> {
        let sync_started_ms = self.deps.clock.boottime_ms();
        let mut has_compared = false;

        loop {
            let sent_ms = self.deps.clock.boottime_ms();
            let Response::Changes { log_id, next_position, changed, clocks, .. } =
                self.poll(node, *cursor).await?
            else {
                return None;
            };
            self.record_clocks(node, &clocks, sent_ms);

            if self.sync_layout_if_excluded(node).await? {
                *cursor = ChangelogCursor::default();
                self.record_sync(node, sync_started_ms);
                return Some(false);
            }

            let Some(changed) = changed else {
                // The changelog does not reach back to the cursor. A full comparison covers the
                // changes before `next_position`, and the changelog covers the rest.
                self.compare_with(node, mode).await?;
                has_compared = true;
                *cursor = ChangelogCursor { log_id, after: next_position };
                continue;
            };

            // Stop at the first batch that is not full. Waiting for an empty batch could take
            // forever, if a record changes in every round trip.
            let is_caught_up = changed.len() < CHANGES_BATCH_MAX;
            let keys = self.outdated_keys(changed);
            self.pull_records(node, keys).await?;
            *cursor = ChangelogCursor { log_id, after: next_position };
            if is_caught_up {
                break;
            }
        }

        if mode != CompareMode::IfNeeded && !has_compared {
            self.compare_with(node, mode).await?;
            has_compared = true;
        }

        self.record_sync(node, sync_started_ms);
        Some(has_compared)
    }

    /// Exchanges the layout with a member that is excluded, and returns whether it still is. Its
    /// other records may be stale, and it is no acceptor of them, so they are ignored until it
    /// rejoins (ExcludedMembersCheckRecords). Returns `None` if a call fails.
    async fn sync_layout_if_excluded(self: &Arc<Self>, node: NodeId) -> Option<bool> {
        let is_excluded = || self.deps.layouts.current().layout.is_fully_excluded(node);
        if !is_excluded() {
            return Some(false);
        }

        self.exchange_layout(node).await?;
        Some(is_excluded())
    }

    /// Gives the newer of two nodes' layouts to the other. A peer polls only the nodes of its own
    /// layout, which may all have left since, or may not have joined yet if it was restored.
    async fn exchange_layout(self: &Arc<Self>, node: NodeId) -> Option<()> {
        let key = RecordKey::layout();
        let request = Request::Pull(vec![key.clone()]);
        let Response::Records(layout) = self.call(node, &request).await? else { return None };
        let remote_version = layout.first().map_or(0, |(_, record)| record.version);
        self.learn(layout).await.ok()?;

        if let Some(local) = self.deps.catalog.get(&key).filter(|it| it.version > remote_version) {
            self.call(node, &Request::Decided(vec![(key, local)])).await?;
        }
        Some(())
    }

    /// Sends one poll. It asks for the other members' clocks only if this node has a use for them.
    async fn poll(&self, node: NodeId, cursor: ChangelogCursor) -> Option<Response> {
        let ChangelogCursor { log_id, after } = cursor;
        let relays_clocks = self.deps.clock.needs_relayed_votes(&self.deps.layouts.current().peers);
        let report = self.start_reports.get().map(|reports| reports.current());
        let request = Request::Changes { log_id, after, relays_clocks, report };

        let response = self.call(node, &request).await;
        if !matches!(response, Some(Response::Changes { is_start_known: true, .. })) {
            self.report_separately(node);
        }
        response
    }

    /// Awaits a sync, and sends the start report separately whenever the next poll would be due. A
    /// sync may wait for this node's disk or for other members, while the node keeps confirming
    /// writes (RestoredNodesDoNotVote, G17).
    async fn report_during<T>(&self, node: NodeId, sync: impl Future<Output = T>) -> T {
        let mut sync = pin!(sync);
        loop {
            match tokio::time::timeout(POLL_INTERVAL_MIN, &mut sync).await {
                Ok(result) => return result,
                Err(_) => self.report_separately(node),
            }
        }
    }

    fn report_separately(&self, node: NodeId) {
        if let Some(reports) = self.start_reports.get() {
            Arc::clone(reports).report_separately(node);
        }
    }

    /// Records the clock readings from a peer's response to a request sent at `sent_ms` (boottime).
    fn record_clocks(&self, peer: NodeId, clocks: &[ClockReport], sent_ms: u64) {
        let clock = &self.deps.clock;
        let read_at = sent_ms..=clock.boottime_ms();
        for report in clocks.iter().filter(|report| report.member != self.deps.node) {
            if report.member == peer {
                clock.observe(peer, report.wall_ms, &read_at);
            } else {
                clock.observe_indirect(report, &read_at);
            }
        }

        // A member may have left while the request was in flight, so drop its readings again.
        clock.retain_members(&self.deps.layouts.current().peers);
    }

    /// Compares all records by digest, and pulls those that are newer on the peer.
    async fn compare_with(self: &Arc<Self>, node: NodeId, mode: CompareMode) -> Option<()> {
        let Response::Digests(remote) = self.call(node, &Request::Digests).await? else {
            return None;
        };
        let local = self.deps.catalog.digests();
        if local != remote {
            self.sync_layout(node).await;
        }

        // Start at a different bucket for each peer, so that a record pulled from one is not pulled
        // from the next.
        let first_bucket = node.0.to_le_bytes()[0];
        for bucket in (0..=u8::MAX).map(|step| first_bucket.wrapping_add(step)) {
            if local.get(usize::from(bucket)) == remote.get(usize::from(bucket)) {
                continue;
            }

            let Response::Versions(versions) = self.call(node, &Request::Versions(bucket)).await?
            else {
                return None;
            };
            if mode == CompareMode::AlwaysAndCollect {
                self.free_collected_records(bucket, &versions).await?;
            }

            let keys = self.outdated_keys(versions);
            self.pull_records(node, keys).await?;
        }
        Some(())
    }

    /// Runs a quorum read for each record in a bucket that this node has and the peer lacks. This
    /// frees the records that the other nodes have garbage-collected.
    async fn free_collected_records(
        self: &Arc<Self>,
        bucket: u8,
        peer_keys: &[KeyVersion],
    ) -> Option<()> {
        let peer_keys: BTreeSet<&RecordKey> = peer_keys.iter().map(|(key, _)| key).collect();
        let local_keys = self.deps.catalog.versions(bucket).into_iter().map(|(key, _)| key);

        // A quorum read is impossible if most of the acceptors were declared lost.
        let missing =
            local_keys.filter(|key| !peer_keys.contains(key) && self.has_surviving_quorum(key));
        self.confirm_all(missing.collect()).await.ok()
    }

    /// Returns the keys whose reported version is newer than the local one.
    fn outdated_keys(&self, reported: Vec<KeyVersion>) -> Vec<RecordKey> {
        let is_newer = |(key, version): &KeyVersion| {
            self.deps.catalog.get(key).map_or(0, |record| record.version) < *version
        };
        let newer: BTreeSet<RecordKey> =
            reported.into_iter().filter(is_newer).map(|(key, _)| key).collect();
        newer.into_iter().collect()
    }

    /// Fetches and learns the records of `keys`, which must be sorted. Returns `None` if that
    /// fails.
    async fn pull_records(self: &Arc<Self>, node: NodeId, mut keys: Vec<RecordKey>) -> Option<()> {
        while !keys.is_empty() {
            let batch: Vec<RecordKey> = keys.iter().take(PULL_RECORDS_MAX).cloned().collect();
            let Response::Records(records) = self.call(node, &Request::Pull(batch.clone())).await?
            else {
                return None;
            };

            let received: BTreeSet<&RecordKey> = records.iter().map(|(key, _)| key).collect();
            match received.iter().next_back() {
                // The response preserves the request order. A key that is missing before the last
                // received one was garbage-collected, so it is not requested again.
                Some(last) => keys.retain(|key| key > *last),
                None => keys.retain(|key| !batch.contains(key)),
            }

            let now_ms = self.deps.clock.wall_ms();
            // A locally known record is updated regardless of the wall clock: a revoked session
            // must not be missed just because the clock is temporarily wrong.
            let should_learn = |(key, record): &RecordEntry| {
                !is_long_expired(record, now_ms) || self.deps.catalog.get(key).is_some()
            };
            let records: Vec<RecordEntry> = records.into_iter().filter(should_learn).collect();
            metrics::counter!("tertulia_records_pulled_total").increment(records.len() as u64);

            if self.learn_reported_records(records).await.is_err() {
                self.sync_layout(node).await;
                return None;
            }
        }
        Some(())
    }

    /// Exchanges the layout with a peer. No record can be confirmed in an outdated layout, so a sync
    /// could otherwise fail at the same record every time, before it reaches the layout
    /// (LayoutIsLearnedUnconfirmed).
    async fn sync_layout(self: &Arc<Self>, node: NodeId) {
        if rule_on(Rule::LayoutIsLearnedUnconfirmed) {
            // If this fails, a later sync tries again.
            let _ = self.exchange_layout(node).await;
        }
    }
}

#[cfg(test)]
mod tests;
