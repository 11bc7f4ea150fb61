//! Finds and drops orphaned grants, which are leases that this replica granted but a majority did
//! not. Such a grant would otherwise hide its messages until it expires (RejectAbandonedBallots).
//! So would a lease whose release this replica has missed.

use crate::operations::Context;
use crate::quorum::coordinator::StreamRef;
use crate::quorum::peers::{EncodedRound, Role};
use crate::repair::ATTEMPTS_MAX;
use crate::repair::stale_leases::Evidence;
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::ids::{NodeId, RequesterId, SubscriptionId};
use tertulia_base::limits::GRANT_CHECK_AGE;
use tertulia_base::tasks::{Step, Task, TaskRunner, Wake};
use tertulia_protocol::op::{Request, Response, Round, RoundVote};
use tertulia_protocol::quorum::is_read_quorum;
use tertulia_protocol::stream::ReaderFlag;
use tertulia_store::WriteClass;

const TASK: &str = "orphan_leases";
const RELEASES_TASK: &str = "missed_releases";
/// How long the other replicas get to record a release that this one has rejected.
const RELEASE_CHECK_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of readers whose releases are checked concurrently.
const RELEASE_CHECKS_MAX: usize = 8;
/// Number of grants checked per batch.
const GRANTS_PER_BATCH: usize = 256;
/// How long the other replicas have to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Drops the grants that missed a majority.
pub struct OrphanLeases {
    ctx: Context,
}

impl OrphanLeases {
    pub(super) fn new(ctx: &Context) -> Arc<Self> {
        Arc::new(Self { ctx: ctx.clone() })
    }

    /// Starts the tasks that check old grants and rejected releases.
    pub fn start_grant_checks(self: Arc<Self>, tasks: &Arc<TaskRunner>) {
        let this = self.clone();
        tasks.start(RELEASES_TASK, move || ReleaseCheck(this.clone()));
        tasks.start_fn(TASK, Wake::after(GRANT_CHECK_AGE / 2), self, |checker| async move {
            let is_voter = checker.ctx.coordinator.layouts().is_voter();
            let undecided = if is_voter { checker.check_grants(GRANT_CHECK_AGE).await } else { 0 };
            let error = (undecided > 0).then_some("failed to check leases: a replica is offline");
            Step::next(Wake::after(GRANT_CHECK_AGE / 2)).backlog(undecided).error(error)
        });
    }

    /// Checks the local replica's unchecked grants that are older than `age`. Returns how many must be
    /// checked again because a replica is offline.
    #[boxed]
    pub async fn check_grants(&self, age: Duration) -> usize {
        let mut undecided = 0;
        for cell in self.ctx.replica.cells_needing_maintenance() {
            let Some(stream) = self.ctx.coordinator.find_stream(cell.generation) else { continue };
            let check = async {
                let undecided = self.check_stream_grants(&stream, &cell, age).await;
                self.check_long_leases(&stream, &cell, 3 * age).await;
                undecided
            };
            undecided +=
                self.ctx.replica.tasks().isolate(TASK, cell.generation, check).await.unwrap_or(0);
        }
        undecided
    }

    async fn check_stream_grants(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        age: Duration,
    ) -> usize {
        let replica = &self.ctx.replica;
        let now_ms = replica.service_clock().now_ms();
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let before_ms = now_ms.saturating_sub(age_ms);
        let old_grants = cell
            .decide(|state| state.readers().unchecked_grants(before_ms, now_ms, GRANTS_PER_BATCH));

        let readers: BTreeSet<SubscriptionId> =
            old_grants.iter().map(|grant| grant.reader).collect();
        let mut undecided = 0;
        for reader in readers {
            let reader_grants = old_grants.iter().filter(|grant| grant.reader == reader);
            let ballots: Vec<(RequesterId, u64)> =
                reader_grants.map(|grant| (grant.requester, grant.counter)).collect();
            undecided += self.check_ballots(stream, cell, reader, ballots).await;
        }
        undecided
    }

    /// Queries the other replicas about leases with more than `threshold` remaining. If this
    /// replica missed their settlement, it would hide the messages until the leases expire.
    async fn check_long_leases(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        threshold: Duration,
    ) {
        let replica = &self.ctx.replica;
        let threshold_ms = u64::try_from(threshold.as_millis()).unwrap_or(u64::MAX);
        for reader in cell.decide(|state| state.readers().ids_with(ReaderFlag::Leases)) {
            let beyond_ms = replica.service_clock().now_ms().saturating_add(threshold_ms);
            let long_leases = cell.with_reader_mut(reader, |it| {
                it.leases_mut().next_long_leases(beyond_ms, ATTEMPTS_MAX)
            });
            let stream = stream.with_new_deadline();
            let evidence = Evidence::BestAvailable;
            self.ctx.repairer.end_stale_leases(&stream, cell, reader, &long_leases, evidence).await;
        }
    }

    /// Drops the grants whose ballots the other replicas reject. Returns how many stay undecided
    /// because a replica is offline.
    async fn check_ballots(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        reader: SubscriptionId,
        ballots: Vec<(RequesterId, u64)>,
    ) -> usize {
        let replica = &self.ctx.replica;
        let local_node = replica.node();
        let request = Arc::new(Request::RejectBallots(stream.header(), reader, ballots.clone()));
        let peers: Vec<NodeId> =
            stream.view.replicas().into_iter().filter(|node| *node != local_node).collect();
        let responses = self.collect_rejections(&peers, &request).await;

        let mut undecided = 0;
        let has_offline_peer = peers.iter().any(|node| !self.ctx.coordinator.is_up(*node));
        for (i, ballot) in ballots.iter().enumerate() {
            let node_if_rejected = |(node, flags): &(NodeId, Vec<bool>)| {
                (flags.get(i) == Some(&true)).then_some(*node)
            };
            let rejected_by: BTreeSet<NodeId> =
                responses.iter().filter_map(node_if_rejected).collect();

            if is_read_quorum(&stream.view, &rejected_by) {
                self.drop_orphaned_grant(cell, reader, *ballot);
            } else {
                // The grant stays, because another replica may have the lease too. If a replica did
                // not respond, the grant is checked again later.
                let is_conclusive = responses.len() == peers.len();
                let recheck_ms = (!is_conclusive).then(|| replica.service_clock().now_ms());
                cell.with_reader_mut(reader, |it| {
                    it.leases_mut().mark_grant_checked(ballot.0, recheck_ms)
                });
                undecided += usize::from(!is_conclusive && has_offline_peer);
            }
        }
        undecided
    }

    /// Sends a [`Request::RejectBallots`] to `peers`. Returns, for each peer that responds, which
    /// of the ballots it rejects.
    async fn collect_rejections(
        &self,
        peers: &[NodeId],
        request: &Arc<Request>,
    ) -> Vec<(NodeId, Vec<bool>)> {
        let round = EncodedRound::new(&Round::of(request.clone()));
        let queries = peers.iter().map(|node| self.request_rejections(*node, &round));
        join_all(queries).await.into_iter().flatten().collect()
    }

    /// Returns the response of one peer, if it gives a valid one.
    async fn request_rejections(
        &self,
        node: NodeId,
        round: &EncodedRound,
    ) -> Option<(NodeId, Vec<bool>)> {
        let peer = self.ctx.coordinator.peers().get(node)?;
        let mut response = peer.call(round.clone(), Role::Needed, RESPONSE_TIMEOUT).await.ok()?;

        match response.votes.pop()? {
            RoundVote::Cast(Response::BallotsRejected(flags)) => Some((node, flags)),
            _ => None,
        }
    }

    fn drop_orphaned_grant(
        &self,
        cell: &Arc<StreamCell>,
        reader: SubscriptionId,
        ballot: (RequesterId, u64),
    ) {
        let replica = &self.ctx.replica;
        let Ok(admission) = replica.admit(WriteClass::Reserve, GRANTS_PER_BATCH * ROW_BYTES) else {
            return;
        };
        metrics::counter!("tertulia_orphan_leases_total").increment(1);
        tracing::info!(stream = %cell.generation, "released a lease that was never granted by a majority of replicas");
        // No need to await the ticket, because any dependent change is committed after this one.
        let _ticket = replica.decide(cell, reader, |stream, now_ms| {
            let (requester, counter) = ballot;
            let changes =
                stream.with_reader_mut(reader, |it| it.drop_grant(requester, counter, now_ms));
            replica.submit(admission, cell.generation, stream, changes)
        });
    }
}

/// Fetches the releases that the local replica has rejected (RejectedReleasesAreFetched).
struct ReleaseCheck(Arc<OrphanLeases>);

impl Task for ReleaseCheck {
    async fn step(&mut self) -> Step {
        let Context { coordinator, replica, repairer, .. } = &self.0.ctx;
        let missed = replica.missed_releases.take();
        tokio::time::sleep(RELEASE_CHECK_DELAY).await;
        let check = |((generation, reader), dots)| async move {
            let Some(stream) = coordinator.find_stream(generation) else { return };
            let Some(cell) = replica.loaded_cell(generation) else { return };
            let ending =
                repairer.end_stale_leases(&stream, &cell, reader, &dots, Evidence::Majority);
            _ = replica.tasks().isolate(RELEASES_TASK, generation, ending).await;
        };
        futures_util::stream::iter(missed).for_each_concurrent(RELEASE_CHECKS_MAX, check).await;
        Step::next(Wake::EVENT)
    }

    async fn event(&mut self) {
        self.0.ctx.replica.missed_releases.wait().await;
    }
}
