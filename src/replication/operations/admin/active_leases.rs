//! Finds active leases, so that a manager can force-release one without its receipt
//! (ForceReleaseRequiresMajority), and so that a queue or subscription does not expire while it has
//! any (LeasesBlockIdleExpiry).

use crate::operations::Context;
use crate::quorum::coordinator::{QuorumRequest, StreamRef};
use crate::quorum::layout_retry::may_be_layout_error;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_base::limits::COUNT_TIMEOUT;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::layout::view::View;
use tertulia_protocol::lease::{Attempt, LeaseState};
use tertulia_protocol::op::{ReplicaError, Request, Response, SettleItem};
use tertulia_protocol::quorum::is_quorum;
use tertulia_protocol::stream::Stream;
use tokio::sync::Notify;

/// Looks up the leases that consumers hold.
pub struct ActiveLeases {
    ctx: Context,
}

impl ActiveLeases {
    pub(crate) fn new(ctx: &Context) -> Arc<Self> {
        Arc::new(Self { ctx: ctx.clone() })
    }

    /// Returns whether a reader may have an active lease, or `None` if no majority responds.
    #[boxed]
    pub async fn has_leases(&self, stream: &StreamRef, reader: SubscriptionId) -> Option<bool> {
        let mut has_leases = false;
        let accept = |response| {
            let Response::Count(count) = response else { return false };
            has_leases |= count > 0;
            true
        };
        let request = Request::CountLeases(stream.header(), reader);
        let (tally, _) = self.ctx.coordinator.poll(stream, request, accept).await;
        tally.has_quorum().then_some(has_leases)
    }

    /// Returns the leases on a message that a majority may have granted, newest first. There can be
    /// more than one only if a replica does not respond. A lease that only a minority knows of is
    /// omitted, because it either never reached a consumer or is no longer active.
    ///
    /// # Errors
    /// Fails if no majority responds. The error contains a replica's rejection, if there was one.
    #[boxed]
    pub async fn active_leases(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        dot: Dot,
    ) -> Result<Vec<Attempt>, Option<ReplicaError>> {
        let mut retry = self.ctx.coordinator.layout_retry();
        let mut stream = self.ctx.coordinator.with_current_view(stream).into_owned();
        loop {
            let error = match self.active_leases_in_view(&stream, reader, dot).await {
                Err(Some(error)) if may_be_layout_error(error) => error,
                result => return result,
            };
            stream = retry.next_round(&stream).await.ok_or(error)?;
        }
    }

    async fn active_leases_in_view(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        dot: Dot,
    ) -> Result<Vec<Attempt>, Option<ReplicaError>> {
        if !rule_on(Rule::ForceReleaseRequiresMajority) {
            let (_, response) =
                self.ctx.replica.active_lease(&stream.header(), reader, dot).await?;
            return Ok(if let Response::Leases(leases) = response { leases } else { Vec::new() });
        }

        let view = &stream.view;
        let request = Arc::new(Request::FindLease(stream.header(), reader, dot));
        let mut reports = LeaseReports::default();
        let mut error = None;
        let majority = Notify::new();
        let query = self.ctx.coordinator.broadcast(
            stream,
            QuorumRequest::new(request),
            None,
            |node, response| {
                match response {
                    Ok(Response::Leases(active)) => {
                        reports.0.insert(node, active.first().copied());
                    }
                    Ok(Response::Rejected(rejection)) => error = Some(rejection),
                    _ => {}
                }

                // Stop early only if a majority has responded and confirms every candidate.
                if !reports.has_majority(view, |_| true) {
                    return false;
                }
                majority.notify_one();
                reports
                    .candidates(view)
                    .iter()
                    .all(|lease| reports.has_majority(view, |report| is_same_lease(report, lease)))
            },
        );

        // An unresponsive replica must not block a force release, so stop waiting shortly after a
        // majority has responded.
        let grace_period = async {
            majority.notified().await;
            tokio::time::sleep(COUNT_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            _ = query => {}
            () = grace_period => {}
        }

        if reports.has_majority(view, |_| true) { Ok(reports.candidates(view)) } else { Err(error) }
    }

    /// Returns the remaining time of each lease in milliseconds, according to the local replica
    /// only. The value is 0 for a settled or released lease, and `None` if the replica does not
    /// know.
    ///
    /// A lost index page does not interrupt the caller, because consumers call this when they are
    /// dropped and when the node stops.
    pub fn remaining_lease_ms(
        &self,
        stream: Generation,
        reader: SubscriptionId,
        leases: &[SettleItem],
    ) -> Vec<Option<u64>> {
        let replica = &self.ctx.replica;
        let look_up = |state: &mut Stream, now_ms| {
            leases.iter().map(|lease| remaining_ms(state, reader, lease, now_ms)).collect()
        };

        replica
            .loaded_cell(stream)
            .and_then(|cell| replica.try_with_state(&cell, look_up))
            .unwrap_or_else(|| vec![None; leases.len()])
    }
}

/// Returns the remaining time of one lease. See [`ActiveLeases::remaining_lease_ms`].
fn remaining_ms(
    state: &Stream,
    reader: SubscriptionId,
    lease: &SettleItem,
    now_ms: u64,
) -> Option<u64> {
    let dot = lease.position.1;
    match state.attempt(reader, dot) {
        Some(attempt) if attempt.matches(lease) => match attempt.state {
            // The lease may have been extended by a majority without this replica.
            LeaseState::Leased { until_ms } if until_ms <= now_ms => None,
            LeaseState::Leased { until_ms } => Some(until_ms - now_ms),
            LeaseState::Released { .. } | LeaseState::Dead => Some(0),
        },
        // This replica missed the lease, or granted another one that did not reach a majority.
        Some(_) => None,
        None => state.is_settled(reader, dot).then_some(0),
    }
}

/// The active lease on a message, as reported by each replica that has responded.
#[derive(Default)]
struct LeaseReports(BTreeMap<NodeId, Option<Attempt>>);

fn is_same_lease(report: &Option<Attempt>, lease: &Attempt) -> bool {
    report.is_some_and(|it| (it.counter, it.requester) == (lease.counter, lease.requester))
}

impl LeaseReports {
    /// Returns whether a majority has sent a report that satisfies `predicate`.
    fn has_majority(&self, view: &View, predicate: impl Fn(&Option<Attempt>) -> bool) -> bool {
        is_quorum(
            view,
            &self.0.iter().filter(|(_, report)| predicate(report)).map(|(node, _)| *node).collect(),
        )
    }

    /// Returns the reported leases that would have a majority if the unresponsive replicas had them
    /// too, newest first. During a layout change only the old replica set counts, because the new
    /// one may not have copied the lease yet.
    fn candidates(&self, view: &View) -> Vec<Attempt> {
        let view = &view.old_set_only();
        let is_candidate = |lease: &Attempt| {
            let may_have =
                |node: &NodeId| self.0.get(node).is_none_or(|report| is_same_lease(report, lease));
            is_quorum(view, &view.replicas().into_iter().filter(may_have).collect())
        };

        let mut leases: Vec<Attempt> =
            self.0.values().flatten().copied().filter(is_candidate).collect();
        leases.sort_by_key(|lease| {
            Reverse((lease.counter, lease.requester, lease.receive_count, lease.failure_count))
        });
        leases.dedup_by_key(|it| (it.counter, it.requester));
        leases
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tertulia_base::hlc::Hlc;
    use tertulia_base::ids::{Incarnation, RequesterId};
    use tertulia_protocol::layout::view::ViewId;
    use tertulia_protocol::lease::LeaseState;

    /// Returns whether a lease is found during a change from `old` to `new` replicas, if all of
    /// them respond and only `holders` have it.
    fn is_found(old: &[u64], new: &[u64], holders: &[u64]) -> bool {
        let node = NodeId(1);
        let dot = Dot::Sequenced { node, incarnation: Incarnation(1), seq: 1 };
        let position = (Hlc { wall_ms: 1, logical: 0, node }, dot);
        let lease =
            Attempt::new(position, RequesterId([1; 16]), 1, LeaseState::Leased { until_ms: 9 });
        let sets = [old, new].map(|set| set.iter().copied().map(NodeId).collect());
        let view = View::new(ViewId { version: 2, hash: 0 }, sets.into());
        let report = |node: NodeId| (node, holders.contains(&node.0).then_some(lease));
        let reports = LeaseReports(view.replicas().into_iter().map(report).collect());
        !reports.candidates(&view).is_empty()
    }

    #[test]
    fn lease_from_before_a_layout_change_is_found() {
        assert!(is_found(&[1], &[1, 2, 3], &[1]));
        assert!(is_found(&[1, 2, 3], &[2, 3, 4], &[1, 2]));
        assert!(is_found(&[1, 2, 3], &[3], &[1, 2]));
        assert!(!is_found(&[1, 2, 3], &[2, 3, 4], &[2, 4]));
    }
}
