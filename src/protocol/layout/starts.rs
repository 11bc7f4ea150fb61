//! Detection of a data directory that was restored from an older backup (RestoredNodesDoNotVote).
//!
//! A restored directory has lost everything that the node confirmed since the backup was taken:
//! acknowledgments, leases, promises and allocated sequence numbers. To detect this, each start
//! generates a random `nonce`, and the other members record the node's latest start and its commit
//! count. Before a node votes, it queries a majority for their records, compares them with its own
//! history, and then reports its new start to them.
//!
//! The loss of a commit that no other member knew about goes undetected, so a node reports its
//! commit count once per second ([`tertulia_base::limits::CHANGES_POLL_INTERVAL`]).

use serde::{Deserialize, Serialize};
use tertulia_base::ids::Incarnation;

/// The maximum number of starts in the history. Starts that were never reported are not included.
const STARTS_MAX: usize = 64;

/// One start of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStart {
    pub incarnation: Incarnation,
    /// A random value. Two copies of a data directory start with the same incarnation, but never
    /// with the same nonce.
    pub nonce: u64,
    /// The number of the latest commit that is known to be durable and that other nodes may rely
    /// on.
    pub commit: u64,
}

impl NodeStart {
    /// Returns whether both values describe the same start, regardless of their commit counts.
    pub fn is_same_start(&self, other: &Self) -> bool {
        (self.incarnation, self.nonce) == (other.incarnation, other.nonce)
    }

    /// Returns the start that a member should record after a node has sent `reported`: the later
    /// start, with its highest commit. If two different starts have the same incarnation, the one
    /// reported first is retained.
    pub fn merge(known: Option<Self>, reported: Self) -> Self {
        match known {
            Some(known) if known.is_same_start(&reported) => {
                Self { commit: known.commit.max(reported.commit), ..known }
            }
            Some(known) if known.incarnation >= reported.incarnation => known,
            _ => reported,
        }
    }
}

/// A node's persisted history of its own recent starts that other members may know about, oldest
/// first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartHistory(Vec<NodeStart>);

impl StartHistory {
    /// Records the last commit of a start, as found in the data directory.
    pub fn record_last_commit(&mut self, incarnation: Incarnation, commit: u64) {
        match self.0.last_mut() {
            Some(last) if last.incarnation == incarnation => last.commit = commit,
            // There is nothing to update: that start was never reported, or the data directory is
            // older than this history.
            Some(_) => {}
            None => self.0.push(NodeStart { incarnation, nonce: 0, commit }),
        }
    }

    /// Returns the history to persist when the node starts. `last` holds the incarnation and final
    /// commit of the previous start, which are recorded. If the node has never started before,
    /// `start` is appended instead.
    pub fn after_restart(mut self, last: Option<(Incarnation, u64)>, start: NodeStart) -> Self {
        match last {
            Some((incarnation, commit)) => self.record_last_commit(incarnation, commit),
            None => self.push(start),
        }
        self
    }

    /// Appends a start. The history must be persisted before the start is reported to another node.
    pub fn push(&mut self, start: NodeStart) {
        if self.0.len() >= STARTS_MAX {
            self.0.remove(0);
        }
        self.0.push(start);
    }

    /// Returns whether `start` is in the history, in which case other members may know about it.
    pub fn contains(&self, start: &NodeStart) -> bool {
        self.0.iter().any(|known| known.is_same_start(start))
    }

    /// Returns whether another member has observed a start or commit of this node that is missing
    /// from the history. If so, the data directory is outdated and the node must not vote.
    pub fn is_behind(&self, observed: &NodeStart) -> bool {
        match self.0.iter().find(|start| start.incarnation == observed.incarnation) {
            Some(start) => !start.is_same_start(observed) || observed.commit > start.commit,
            // Ignore a start that predates the history. It only shows that the member that recorded
            // it was offline for a long time.
            None => self.0.first().is_none_or(|first| observed.incarnation > first.incarnation),
        }
    }
}

#[cfg(test)]
mod tests;
