//! Whether the node takes requests: handed down by the node that serves the API.

use super::codes;
use super::problem::Problem;

/// Whether the node takes requests, and if not, why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// It does.
    Ready,
    /// Not yet.
    Starting(String),
    /// Not now.
    NotReady(String),
    /// Not as long as it is no member of the cluster.
    NotAMember(String),
    /// It still does, but is about to end: clients should turn to other nodes.
    Stopping,
}

impl Default for Readiness {
    fn default() -> Self {
        Self::Starting("the node is starting".to_owned())
    }
}

impl Readiness {
    /// What is answered as long as it takes none.
    #[must_use]
    pub fn problem(&self) -> Option<Problem> {
        match self {
            Self::Ready => None,
            Self::Starting(reason) => Some(Problem::new(codes::STARTING, reason)),
            Self::NotReady(reason) => Some(Problem::new(codes::NOT_READY, reason)),
            Self::NotAMember(reason) => Some(Problem::new(codes::NOT_A_MEMBER, reason)),
            Self::Stopping => Some(Problem::new(codes::NOT_READY, "the node is stopping")),
        }
    }
}
