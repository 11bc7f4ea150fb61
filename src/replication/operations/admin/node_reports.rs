//! Asks each member whether it can vote right now. Gossip and heartbeats lag behind a failure, so
//! they cannot tell whether it is safe to stop another node. The same applies to the format levels
//! that members support.

use crate::operations::Operations;
use crate::operations::wire::{ForwardRequest, ForwardResult};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::format::FormatReport;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_net::health::HealthIssue;
use tertulia_protocol::layout::view::ViewId;

/// How long a member has to send its report.
pub const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of corrupt streams that a report lists.
const CORRUPT_STREAMS_MAX: usize = 1_000;

/// Returns whether this node has finished starting, can do its work, and is not stopping.
pub type ReadinessProbe = Box<dyn Fn() -> bool + Send + Sync>;

/// A node's own account of its ability to vote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The result of the node's [`ReadinessProbe`].
    pub is_ready: bool,
    /// The view in which the node votes, or [`ViewId::NONE`].
    pub voting_view: ViewId,
    /// Whether the node votes for the replicas that the change in progress assigns to it.
    pub is_change_cleanup_done: bool,
    /// Whether the node votes for the replicas that it takes back by rejoining.
    pub is_rejoin_cleanup_done: bool,
    /// Whether the node rejects new messages for lack of space.
    pub is_disk_full: bool,
    /// The node's current issues, however recent.
    pub issues: BTreeSet<HealthIssue>,
    /// The streams that are corrupt on the node, or `None` if there are too many to list.
    pub corrupt_streams: Option<BTreeSet<Generation>>,
}

impl Operations {
    /// Sets the source of [`NodeReport::is_ready`], which is false until then. Only the first call
    /// has an effect.
    pub fn set_readiness_probe(&self, probe: ReadinessProbe) {
        self.readiness_probe.get_or_init(|| probe);
    }

    pub(crate) fn local_report(&self) -> NodeReport {
        let active = self.coordinator.layouts().current();
        let corrupt = self.replica.corruption().streams();
        NodeReport {
            is_ready: self.readiness_probe.get().is_some_and(|probe| probe()),
            voting_view: active.voting_view,
            is_change_cleanup_done: active.is_change_cleanup_done,
            is_rejoin_cleanup_done: active.is_rejoin_cleanup_done,
            is_disk_full: self.replica.store().is_full(),
            issues: self.coordinator.peers().health().local_issues(),
            corrupt_streams: (corrupt.len() <= CORRUPT_STREAMS_MAX)
                .then(|| corrupt.into_iter().collect()),
        }
    }

    /// Returns the reports of those `nodes` that respond within [`REPORT_TIMEOUT`]. `nodes` may
    /// include this node.
    #[boxed]
    pub async fn node_reports(&self, nodes: &BTreeSet<NodeId>) -> BTreeMap<NodeId, NodeReport> {
        let queries: Vec<_> = nodes.iter().map(|node| self.report_of(*node)).collect();
        join_all(queries).await.into_iter().flatten().collect()
    }

    /// Returns this node's format levels once the current one is durable, or `None` if its disk fails
    /// or stalls.
    pub(crate) async fn local_format_report(&self) -> Option<FormatReport> {
        let store = self.replica.store();
        let report = store.format().report();
        tokio::time::timeout(REPORT_TIMEOUT, store.barrier()).await.ok()?.ok().map(|_| report)
    }

    /// Like [`Self::node_reports`], but returns the nodes' format levels.
    #[boxed]
    pub async fn format_reports(&self, nodes: &BTreeSet<NodeId>) -> BTreeMap<NodeId, FormatReport> {
        let queries: Vec<_> = nodes.iter().map(|node| self.format_report_of(*node)).collect();
        join_all(queries).await.into_iter().flatten().collect()
    }

    async fn format_report_of(&self, node: NodeId) -> Option<(NodeId, FormatReport)> {
        if node == self.replica.node() {
            return Some((node, self.local_format_report().await?));
        }
        match self.forward(node, ForwardRequest::FormatReport, REPORT_TIMEOUT).await {
            Ok(ForwardResult::FormatReport(report)) => Some((node, report?)),
            _ => None,
        }
    }

    async fn report_of(&self, node: NodeId) -> Option<(NodeId, NodeReport)> {
        if node == self.replica.node() {
            return Some((node, self.local_report()));
        }
        match self.forward(node, ForwardRequest::NodeReport, REPORT_TIMEOUT).await {
            Ok(ForwardResult::NodeReport(report)) => Some((node, report)),
            _ => None,
        }
    }
}
