//! How a node detects that its data folder was restored from an older copy [R4, F14].
//!
//! A restored folder has lost what the node answered since the copy was made: acknowledgements, leases,
//! promises, and which numbers it gave to messages. So each start draws a random `life`, and the other
//! members remember the node's last start and how many commits it had made. Before a node votes, it asks a
//! majority what they remember, compares that with its folder, and then reports its new start to them.
//!
//! Losing a commit that no other member knew of goes unnoticed, so a node reports its commits once a second
//! ([`tertulia_base::limits::COMMIT_REPORT_INTERVAL`]).

use serde::{Deserialize, Serialize};
use tertulia_base::ids::Incarnation;

/// The most starts that a folder remembers. Starts that were never reported are not among them.
const STARTS_MAX: usize = 64;

/// A start of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStart {
    /// The node's boot number.
    pub incarnation: Incarnation,
    /// Random: two copies of one folder start with the same boot number, but never with the same `life`.
    pub nonce: u64,
    /// The last commit that other nodes may rely on, as far as it is known to be durable.
    pub commit: u64,
}

impl NodeStart {
    /// Whether both are the same start, however many commits each one counts.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        (self.incarnation, self.nonce) == (other.incarnation, other.nonce)
    }

    /// What a member remembers of a node after the node reported `reported`: the later start, with its highest
    /// commit. Of two different starts with one boot number, the one that was reported first stays.
    #[must_use]
    pub fn merge(known: Option<Self>, reported: Self) -> Self {
        match known {
            Some(known) if known.is_same(&reported) => {
                Self { commit: known.commit.max(reported.commit), ..known }
            }
            Some(known) if known.incarnation >= reported.incarnation => known,
            _ => reported,
        }
    }
}

/// A node's own starts in its folder: the last ones that other members may have heard of, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartHistory(Vec<NodeStart>);

impl StartHistory {
    /// Notes the last commit of a start, as found in the folder.
    pub fn record_last_commit(&mut self, incarnation: Incarnation, commit: u64) {
        match self.0.last_mut() {
            Some(last) if last.incarnation == incarnation => last.commit = commit,
            // That start was never reported, or the folder is older than this list.
            Some(_) => {}
            None => self.0.push(NodeStart { incarnation, nonce: 0, commit }),
        }
    }

    /// The list to keep when the node starts again: with the last commit of the start before, or with its
    /// first start.
    #[must_use]
    pub fn after_restart(mut self, last: Option<(Incarnation, u64)>, start: NodeStart) -> Self {
        match last {
            Some((incarnation, commit)) => self.record_last_commit(incarnation, commit),
            None => self.push(start),
        }
        self
    }

    /// Notes a start. This has to be durable before another node is told of it.
    pub fn push(&mut self, start: NodeStart) {
        if self.0.len() >= STARTS_MAX {
            self.0.remove(0);
        }
        self.0.push(start);
    }

    /// Whether other members may have been told of a start.
    #[must_use]
    pub fn contains(&self, start: &NodeStart) -> bool {
        self.0.iter().any(|known| known.is_same(start))
    }

    /// Whether another member remembers something of this node that its folder lacks: then the folder is an
    /// older copy, and the node must not vote.
    #[must_use]
    pub fn is_behind(&self, observed: &NodeStart) -> bool {
        match self.0.iter().find(|start| start.incarnation == observed.incarnation) {
            Some(start) => !start.is_same(observed) || observed.commit > start.commit,
            // A start from before this list proves nothing: the member that remembers it was away for long.
            None => self.0.first().is_none_or(|first| observed.incarnation > first.incarnation),
        }
    }
}

#[cfg(test)]
#[path = "starts_tests.rs"]
mod tests;
