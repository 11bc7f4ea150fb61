//! The definition of a link, which connects a reader of one stream to another stream.

use crate::quorum::coordinator::StreamRef;
use tertulia_base::ids::{LinkId, SubscriptionId};
use tertulia_protocol::admission::Ingress;

/// A one-way connection from a reader of one stream to another stream.
#[derive(Clone)]
pub struct Link {
    /// Identifies the link, and is the same on every node.
    pub id: LinkId,
    pub source: StreamRef,
    /// The reader whose messages are forwarded.
    pub reader: SubscriptionId,
    pub target: StreamRef,
    /// The source that is recorded in each copy.
    pub provenance: Provenance,
}

impl Link {
    pub fn ingress(&self) -> Ingress {
        match self.provenance {
            Provenance::Topic(_) => Ingress::Link,
            Provenance::DeadLetter(_) => Ingress::DeadLetter,
        }
    }

    /// Returns the link with fresh deadlines, for a background task's next operation.
    pub fn with_new_deadline(&self) -> Self {
        Self {
            source: self.source.with_new_deadline(),
            target: self.target.with_new_deadline(),
            ..self.clone()
        }
    }
}

/// The messages that one attempt has taken off a link's backlog.
#[derive(Clone, Copy, Debug, Default)]
pub struct Moved {
    /// The number of messages that were copied, dead-lettered or filtered out.
    pub count: usize,
    /// How many of them did not match the filter policy.
    pub filtered: usize,
}

/// Where a forwarded message came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Provenance {
    /// The topic that the message was published to.
    Topic(String),
    /// The queue or subscription in which the message was dead-lettered.
    DeadLetter(String),
}
