//! The kinds of quota, which errors, the API and the checks in `access` and `usage` all name.

use tertulia_protocol::record::Quotas;

/// One of a user's quotas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    /// Messages in all queues and topics that the user owns.
    Messages,
    /// The total size of those messages.
    Bytes,
    /// Queues, topics and subscriptions that the user owns, and schedules that it is the sender of.
    Queues,
    /// Requests per second, counted per node.
    RequestsPerSecond,
}

impl Quota {
    pub const ALL: [Self; 4] = [Self::Messages, Self::Bytes, Self::Queues, Self::RequestsPerSecond];

    /// Returns the quota's name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Messages => "messages",
            Self::Bytes => "bytes",
            Self::Queues => "queues",
            Self::RequestsPerSecond => "requests_per_second",
        }
    }

    /// Returns the limit, or `None` if this quota is not set.
    pub fn limit_in(self, quotas: &Quotas) -> Option<u64> {
        let value = match self {
            Self::Messages => quotas.messages,
            Self::Bytes => quotas.bytes,
            Self::Queues => quotas.queues,
            Self::RequestsPerSecond => quotas.requests_per_second,
        };
        (value > 0).then_some(value)
    }
}
