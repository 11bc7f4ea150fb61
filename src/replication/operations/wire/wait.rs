//! The requests that a node makes on behalf of its waiting consumers.

use crate::replica::readiness::Readiness;
use crate::replica::stream_cell::Side;
use serde::{Deserialize, Serialize};
use tertulia_base::ids::{Generation, NodeId, RequesterId, SubscriptionId};

/// The messages that a consumer waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WatchTarget {
    pub(crate) stream: Generation,
    pub(crate) reader: SubscriptionId,
    pub(crate) side: Side,
}

/// Identifies the watches that one node has on another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchSessionId {
    /// The watching node.
    pub(crate) node: NodeId,
    pub(crate) nonce: u64,
}

/// Identifies a watch within its session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WatchId(pub(crate) u64);

/// A change to a session.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum WatchChange {
    /// Opens the session, which replaces any earlier session of the same node.
    Open,
    Add {
        id: WatchId,
        target: WatchTarget,
        consumers: usize,
    },
    /// Updates the number of waiting consumers, which is only used for stats.
    Count {
        id: WatchId,
        consumers: usize,
    },
    Remove(WatchId),
}

/// What a replica reports about a watch.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum WatchEvent {
    Wake(WatchId, Readiness),
    /// The node cannot serve the stream, so the watch must move to another replica.
    Ended(WatchId),
}

/// Asks a replica whether a receive would return nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Probe {
    pub(crate) reader: SubscriptionId,
    /// Where to look for new messages, if anywhere.
    pub(crate) side: Option<Side>,
    /// The keyed receive whose leases to look for.
    pub(crate) request: Option<RequesterId>,
}
