//! A round: the requests that a coordinator sends to a replica in one call, and its votes on them.

use super::{Request, Response};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tertulia_base::ids::NodeId;

/// Independent requests, which a replica decides in order and makes durable in one commit. An empty
/// round makes it sync the commits that it has deferred.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Round {
    pub items: Vec<RoundItem>,
}

/// One request of a [`Round`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RoundItem {
    pub request: Arc<Request>,
    /// How long before the deadline of the call this request's own deadline expires, in ms
    /// (OperationsHaveDeadlines).
    pub expires_early_ms: u32,
}

/// A replica's response to a [`Round`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundResponse {
    /// The responding node (OnlyReplicasVote).
    pub voter: NodeId,
    /// One vote per request.
    pub votes: Vec<RoundVote>,
}

/// What became of one request of a [`Round`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoundVote {
    /// The replica has decided, and any write is durable (FsyncPrecedesResponse).
    Cast(Response),
    /// The request arrived after its deadline, and had no effect.
    Late,
    /// The decision has to wait, for example until the stream is loaded. The request had no effect,
    /// and the coordinator repeats it in a call of its own.
    Postponed,
    /// The request may have taken effect, but the replica cannot confirm that.
    Unknown,
}

impl Round {
    /// Creates a round with a single request.
    pub fn of(request: Arc<Request>) -> Self {
        Self { items: vec![RoundItem { request, expires_early_ms: 0 }] }
    }
}

impl Request {
    /// Returns whether a request may share a round. Such a request normally needs no disk read, and
    /// has no effect before the decision that ends it.
    pub fn can_share_round(&self) -> bool {
        match self {
            Self::Store(_) | Self::Settle(_) => true,
            Self::Lease(op) => !op.purpose.needs_expiry_check(),
            _ => false,
        }
    }
}
