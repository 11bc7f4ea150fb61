//! Confirms that a process may speak for a member.
//!
//! A data directory can be restored from an older backup, copied, or moved to another machine. So
//! until a majority has confirmed its start, a process neither votes nor gossips, and calls its
//! peers only as a non-member. A peer confirms a start under these conditions:
//!
//! - It finds this very process at the address that the process advertises, and no other process
//!   with that id at the address that it has stored (OnlyConfirmedProcessesSpeak).
//! - It knows of no start or commit of the node that is missing from the node's history. The rules
//!   for that are in `layout::starts` (RestoredNodesDoNotVote).
//!
//! [`check`] is the side of the starting node, and [`records`] that of its peers. [`moves`] keeps
//! copies of a whole cluster away from the original. Once confirmed, the [`reporter`] keeps the
//! peers' records up to date.

mod check;
mod moves;
mod records;
mod reporter;

pub(super) use check::verify_start;
pub(super) use moves::Moves;
pub(super) use records::PeerStarts;
pub(super) use reporter::StartReporter;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::NodeId;
use tertulia_metadata::Layouts;
use tertulia_net::health::DialCause;
use tertulia_net::rpc::{DialError, Dialer};
use tertulia_protocol::layout::starts::NodeStart;

/// RPC kind that queries a peer's record of this node's last start and reports the current one.
/// Open to non-members, because a node does not act as a member until it has the response.
pub(super) const STARTS_CALL: u16 = 101;

/// A node's query or report about its own start. It is the same at every format level.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct StartRequest {
    node: NodeId,
    /// The address that the node advertises.
    address: String,
    start: NodeStart,
    /// Whether the peer is to record the start and the address, instead of only being queried. A
    /// query of a confirmed process still updates the commit count of a start that is recorded.
    is_report: bool,
    phase: StartPhase,
}

impl StartRequest {
    fn encode(&self) -> Bytes {
        postcard::to_stdvec(self).expect("serializing a start cannot fail").into()
    }
}

/// How far the start of the requesting process has got.
/// Its call is the same at every format level, so it must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum StartPhase {
    /// It is starting at the address that it had before.
    Starting,
    /// It is starting at a new address.
    Moving,
    /// A majority has confirmed it.
    Confirmed,
}

/// The peer's response to a [`StartRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
struct StartResponse {
    /// The address that the peer advertises.
    address: String,
    /// The addresses that the peer has for the other participants. Empty once the start is confirmed.
    addresses: BTreeMap<NodeId, String>,
    /// The peer's layout. Empty once the start is confirmed.
    layout: LayoutSummary,
    /// The other members that the peer has seen waiting at new addresses.
    moves: BTreeMap<NodeId, String>,
    /// The peer's record of the requesting node's last start.
    start: Option<NodeStart>,
    verdict: Verdict,
}

impl StartResponse {
    fn is_found(&self) -> bool {
        matches!(self.verdict, Verdict::Found { .. })
    }
}

/// The nodes of one layout version.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct LayoutSummary {
    version: u64,
    members: BTreeSet<NodeId>,
    /// The members and the joining nodes.
    participants: BTreeSet<NodeId>,
}

impl LayoutSummary {
    fn of(layouts: &Layouts) -> Self {
        let layout = &layouts.current().layout;
        Self {
            version: layout.version,
            members: layout.member_ids().collect(),
            participants: layout.participants(),
        }
    }
}

/// What the peer makes of the requesting process.
/// Its call is the same at every format level, so it must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Verdict {
    /// The process is the only one that responds for the node. Its start is recorded if it asked
    /// for that.
    Found {
        /// Whether the process has the address that the peer had stored for the node.
        is_at_stored_address: bool,
    },
    /// The peer could not establish that, for this reason.
    NotFound(String),
    /// Another process responds for the node at this address.
    Duplicate(String),
    /// The node is not in the peer's layout.
    NotAMember,
    /// A committed layout has removed the node.
    Removed,
    /// The peer cannot connect to the process, for this reason.
    Unreachable(String, DialCause),
}

/// Why a node got no response from another.
struct Failure {
    reason: String,
    /// Set if it could not connect.
    cause: Option<DialCause>,
}

impl Failure {
    /// Describes an attempt to connect to `address` that was abandoned.
    fn timed_out(dialer: &Dialer, address: &str) -> Self {
        let dialed = dialer.resolver.candidates(address).first().copied();
        let cause = dialed.map_or(DialCause::Unresolved, DialCause::NoResponse);
        Self { reason: "the connection timed out".to_owned(), cause: Some(cause) }
    }
}

impl From<DialError> for Failure {
    fn from(error: DialError) -> Self {
        Self { reason: error.to_string(), cause: error.cause() }
    }
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self { reason, cause: None }
    }
}
