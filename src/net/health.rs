//! Tracks which nodes can do their share of the work (UnhealthyNodesAreAvoided).
//!
//! Each node reports its own [`HealthIssue`]s to every peer that is connected to it, and reports
//! again whenever they change. A node therefore knows about the disks of the nodes that it can
//! reach, and about the links between them. Routing, background work, readiness, the cluster status
//! and the metrics all read this one view. It also decides which leases are checked before they are
//! settled (OldLeasesAreCheckedFirst). A wrong view may delay a request or leave its outcome
//! unknown, but never replaces a quorum.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_protocol::layout::view::View;
use tertulia_protocol::quorum::is_quorum;
use tokio::sync::watch;
use tokio::time::Instant;

/// A problem that a node has observed. Encoded with postcard, so variants may only be appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HealthIssue {
    /// The node cannot connect to this peer, or the peer does not respond to its calls.
    Unreachable(NodeId),
    /// Commits take longer than `limits::DISK_SLOW_AFTER`.
    SlowDisk,
    /// A commit or a read takes longer than `limits::DISK_STALLED_AFTER`.
    StalledDisk,
    /// The node reaches other members over TCP, but receives no gossip from any of them.
    NoGossip,
    /// Calls to this peer wait behind queued data for longer than `limits::PEER_CONGESTED_AFTER`.
    Congested(NodeId),
    /// Why the last attempt to connect to this peer failed. It only explains [`Self::Unreachable`].
    DialFailed(NodeId, DialCause),
}

/// Why a node could not connect to a peer. Start reports carry it at every format level, so it must
/// not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DialCause {
    /// The peer's name does not resolve.
    Unresolved,
    /// No node responds at the address that the name resolves to.
    NoResponse(SocketAddr),
    /// A different node responds at that address.
    OtherNode(SocketAddr, NodeId),
    /// The peer responds, but does not act as a member yet.
    Starting,
    /// The peer responds, but has a different secret, cluster or version.
    Rejected,
    /// A node with the peer's id responds at that address, but advertises another one.
    OtherAddress(SocketAddr),
}

/// The known issues of all nodes.
#[derive(Clone, Debug, Default)]
pub struct ClusterHealth {
    /// When this node learned of each issue, by the node that reported it.
    issues: BTreeMap<(NodeId, HealthIssue), Instant>,
    /// When each node last went down or came back, according to any node. There is at most one
    /// entry for each node that has been a member since this process started.
    changed_at: BTreeMap<NodeId, Instant>,
}

impl ClusterHealth {
    /// Returns whether a node has reported an issue.
    pub fn has(&self, node: NodeId, issue: HealthIssue) -> bool {
        self.issues.contains_key(&(node, issue))
    }

    /// Returns all issues, ordered by the node that reported them.
    pub fn issues(&self) -> impl Iterator<Item = (NodeId, HealthIssue)> + '_ {
        self.issues.keys().copied()
    }

    /// Returns why `from` cannot connect to `to`, if it has reported that.
    pub fn dial_cause(&self, from: NodeId, to: NodeId) -> Option<DialCause> {
        self.issues().find_map(|(node, issue)| match issue {
            HealthIssue::DialFailed(peer, cause) if node == from && peer == to => Some(cause),
            _ => None,
        })
    }

    /// Returns the issues that have lasted for at least `duration`.
    pub fn lasting(&self, duration: Duration) -> Self {
        let mut issues = self.issues.clone();
        issues.retain(|_, since| since.elapsed() >= duration);
        Self { issues, changed_at: BTreeMap::new() }
    }

    /// Returns whether `from` can expect `to` to vote on its requests.
    pub fn can_call(&self, from: NodeId, to: NodeId) -> bool {
        !self.has(from, HealthIssue::Unreachable(to)) && !self.has(to, HealthIssue::StalledDisk)
    }

    /// Returns whether a node and the nodes that it is connected to in both directions form a
    /// quorum of a view.
    pub fn has_quorum(&self, node: NodeId, view: &View) -> bool {
        let is_connected = |other: &NodeId| {
            *other == node
                || (self.can_call(node, *other)
                    && !self.has(*other, HealthIssue::Unreachable(node)))
        };
        self.issues.is_empty()
            || is_quorum(view, &view.replicas().into_iter().filter(is_connected).collect())
    }

    /// Returns whether a node is the likely cause of a congested link. That is the end with more
    /// congested links, or the target if both have as many.
    fn is_congested(&self, node: NodeId) -> bool {
        let links = || {
            self.issues().filter_map(|(from, issue)| match issue {
                HealthIssue::Congested(to) => Some([from, to]),
                _ => None,
            })
        };
        let count = |end| links().filter(|link| link.contains(&end)).count();
        let cause = |[from, to]: [NodeId; 2]| if count(from) > count(to) { from } else { to };
        links().any(|link| link.contains(&node) && cause(link) == node)
    }

    /// Returns whether a node can run the operations of a view without delay, because its disk and
    /// its network keep up and it [has a quorum](Self::has_quorum).
    pub fn can_serve(&self, node: NodeId, view: &View) -> bool {
        !self.has(node, HealthIssue::SlowDisk)
            && !self.is_congested(node)
            && self.has_quorum(node, view)
    }

    /// Returns the issues of one node.
    pub fn issues_of(&self, node: NodeId) -> BTreeSet<HealthIssue> {
        self.issues().filter(|(reporter, _)| *reporter == node).map(|(_, issue)| issue).collect()
    }

    /// Records whether a node has an issue, and returns whether that is news.
    fn set(&mut self, reporter: NodeId, issue: HealthIssue, is_present: bool) -> bool {
        if self.has(reporter, issue) == is_present {
            return false;
        }

        let now = Instant::now();
        if is_present {
            self.issues.insert((reporter, issue), now);
        } else {
            self.issues.remove(&(reporter, issue));
        }

        // Only these issues make a node miss requests.
        let absent_node = match issue {
            HealthIssue::Unreachable(node) => Some(node),
            HealthIssue::StalledDisk => Some(reporter),
            _ => None,
        };
        self.changed_at.extend(absent_node.map(|node| (node, now)));
        true
    }
}

/// The shared handle through which a node updates and observes its [`ClusterHealth`].
#[derive(Clone, Debug)]
pub struct HealthTracker {
    local_node: NodeId,
    health: watch::Sender<ClusterHealth>,
    started_at: Instant,
}

impl Default for HealthTracker {
    /// Creates a tracker for a component that runs without peers, and so never learns of an issue.
    fn default() -> Self {
        Self::new(NodeId(0))
    }
}

impl HealthTracker {
    /// Creates the tracker of a node, without any issues.
    pub fn new(local_node: NodeId) -> Self {
        Self { local_node, health: watch::Sender::default(), started_at: Instant::now() }
    }

    /// Returns for how long this node has seen none of `nodes` go down or come back.
    pub fn stable_for(&self, nodes: &[NodeId]) -> Duration {
        let health = self.current();
        let latest = nodes.iter().filter_map(|node| health.changed_at.get(node)).max();
        latest.unwrap_or(&self.started_at).elapsed()
    }

    /// Returns the current health. Updates block until the returned guard is dropped.
    pub fn current(&self) -> watch::Ref<'_, ClusterHealth> {
        self.health.borrow()
    }

    /// Returns a receiver that is notified of every later change.
    pub fn subscribe(&self) -> watch::Receiver<ClusterHealth> {
        self.health.subscribe()
    }

    /// Waits until `condition` holds.
    #[inline]
    pub async fn wait_for(&self, condition: impl FnMut(&ClusterHealth) -> bool) {
        // This cannot fail, because `self` keeps the channel open.
        let _ = self.subscribe().wait_for(condition).await;
    }

    /// Returns this node's own issues.
    pub fn local_issues(&self) -> BTreeSet<HealthIssue> {
        self.current().issues_of(self.local_node)
    }

    /// Records whether this node has an issue.
    pub fn set(&self, issue: HealthIssue, is_present: bool) {
        // A node has no address for itself, so one stray call would make it unreachable forever. It
        // would then leave its streams to other replicas, which still expect it to dispatch them.
        // Ignore such a call.
        if issue == HealthIssue::Unreachable(self.local_node) {
            return;
        }

        self.health.send_if_modified(|health| health.set(self.local_node, issue, is_present));
    }

    /// Records why this node cannot connect to a peer, or `None` if it can.
    pub fn set_dial_cause(&self, peer: NodeId, cause: Option<DialCause>) {
        self.health.send_if_modified(|health| {
            let previous = health.dial_cause(self.local_node, peer);
            if previous == cause {
                return false;
            }

            if let Some(previous) = previous {
                health.set(self.local_node, HealthIssue::DialFailed(peer, previous), false);
            }
            if let Some(cause) = cause {
                health.set(self.local_node, HealthIssue::DialFailed(peer, cause), true);
            }
            true
        });
    }

    /// Replaces the issues of a peer with those that it has reported.
    pub fn set_peer_issues(&self, peer: NodeId, reported: &BTreeSet<HealthIssue>) {
        self.health.send_if_modified(|health| {
            let previous = health.issues_of(peer);
            for issue in previous.symmetric_difference(reported) {
                health.set(peer, *issue, reported.contains(issue));
            }
            previous != *reported
        });
    }
}

#[cfg(test)]
mod tests {
    use super::HealthIssue::{Congested, SlowDisk, StalledDisk, Unreachable};
    use super::*;
    use tertulia_protocol::layout::view::ViewId;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn serving_nodes(issues: &[(NodeId, HealthIssue)]) -> Vec<NodeId> {
        let mut health = ClusterHealth::default();
        for (node, issue) in issues {
            health.set(*node, *issue, true);
        }

        let view = View::new(ViewId::NONE, vec![NODES.to_vec()]);
        NODES.into_iter().filter(|node| health.can_serve(*node, &view)).collect()
    }

    #[test]
    fn node_needs_a_working_disk_and_a_quorum_in_both_directions() {
        let [a, b, c] = NODES;
        assert_eq!(serving_nodes(&[]), NODES);
        assert_eq!(serving_nodes(&[(a, Unreachable(b)), (a, Unreachable(c))]), [b, c]);
        assert_eq!(serving_nodes(&[(b, Unreachable(a)), (c, Unreachable(a))]), [b, c]);
        assert_eq!(serving_nodes(&[(a, Unreachable(b)), (b, Unreachable(a))]), NODES);
        assert_eq!(serving_nodes(&[(a, SlowDisk)]), [b, c]);
        assert_eq!(serving_nodes(&[(a, SlowDisk), (a, StalledDisk), (b, Unreachable(c))]), []);
    }

    /// Covers UnhealthyNodesAreAvoided.
    #[test]
    fn node_is_never_unreachable_from_itself() {
        let tracker = HealthTracker::new(NODES[0]);
        tracker.set(Unreachable(NODES[0]), true);
        tracker.set(Unreachable(NODES[1]), true);
        assert_eq!(tracker.local_issues(), BTreeSet::from([Unreachable(NODES[1])]));
    }

    #[test]
    fn only_the_latest_dial_cause_is_kept() {
        let [a, b, _] = NODES;
        let tracker = HealthTracker::new(a);
        tracker.set_dial_cause(b, Some(DialCause::Unresolved));
        tracker.set_dial_cause(b, Some(DialCause::Starting));
        assert_eq!(tracker.current().dial_cause(a, b), Some(DialCause::Starting));

        tracker.set_dial_cause(b, None);
        assert_eq!(tracker.local_issues(), BTreeSet::new());
    }

    /// Covers UnhealthyNodesAreAvoided.
    #[test]
    fn congestion_is_attributed_to_the_node_with_the_thin_link() {
        let [a, b, c] = NODES;
        assert_eq!(serving_nodes(&[(b, Congested(a))]), [b, c]);
        assert_eq!(serving_nodes(&[(b, Congested(a)), (c, Congested(a))]), [b, c]);
        assert_eq!(serving_nodes(&[(a, Congested(b)), (a, Congested(c))]), [b, c]);
        assert_eq!(serving_nodes(&[(a, Congested(b)), (b, Congested(a))]), [c]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_beginning_and_the_end_of_an_outage_reset_the_stable_time() {
        let [a, b, c] = NODES;
        let tracker = HealthTracker::new(a);
        let is_reset_by = async |change: &dyn Fn()| {
            tokio::time::advance(Duration::from_secs(1)).await;
            change();
            tracker.stable_for(&[a, b]).is_zero()
        };

        assert!(is_reset_by(&|| tracker.set(Unreachable(b), true)).await);
        assert!(!is_reset_by(&|| tracker.set(Unreachable(b), true)).await);
        assert!(is_reset_by(&|| tracker.set(Unreachable(b), false)).await);
        assert!(!is_reset_by(&|| tracker.set(Congested(b), true)).await);
        assert!(!is_reset_by(&|| tracker.set(Unreachable(c), true)).await);

        assert!(is_reset_by(&|| tracker.set_peer_issues(c, &[Unreachable(b)].into())).await);
        assert!(is_reset_by(&|| tracker.set_peer_issues(c, &[].into())).await);
        assert!(is_reset_by(&|| tracker.set_peer_issues(b, &[StalledDisk].into())).await);
        assert!(!is_reset_by(&|| tracker.set_peer_issues(c, &[StalledDisk].into())).await);
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_report_does_not_restart_an_issue() {
        let tracker = HealthTracker::new(NODES[0]);
        let second = Duration::from_secs(1);
        tracker.set_peer_issues(NODES[1], &BTreeSet::from([SlowDisk]));
        tokio::time::advance(second).await;
        tracker.set_peer_issues(NODES[1], &BTreeSet::from([SlowDisk, StalledDisk]));
        let lasting = tracker.current().lasting(second);
        assert_eq!(lasting.issues().collect::<Vec<_>>(), [(NODES[1], SlowDisk)]);
    }
}
