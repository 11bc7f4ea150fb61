//! Why the broker refuses a request: one variant per reason. `api/problem.rs` turns each into a problem.

use super::access::quotas::Quota;
use super::cluster::layout::AtRisk;
use tertulia_protocol::settings::{Difference, Violation};

/// The name is new, or its deletion began and was refused: the client has to try again.
pub(super) const CHANGED_CONCURRENTLY: BrokerError =
    BrokerError::Overloaded { reason: "the resource was modified concurrently; retry the request" };

/// A refusal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BrokerError {
    /// No, unknown, expired or revoked credentials.
    #[error(
        "credentials are missing, unknown, expired or revoked; log in again or use a valid API key"
    )]
    Unauthenticated,
    /// The name and password do not belong together (or the user is unknown or disabled).
    #[error("incorrect username or password; check both and try again")]
    BadCredentials,
    /// The caller lacks a right.
    #[error(
        "permission denied: this operation requires `{required}`; ask the owner or an administrator for access"
    )]
    Forbidden {
        /// The missing right or role.
        required: &'static str,
    },
    /// The scopes of the caller's API key do not cover this.
    #[error(
        "the API key's scopes do not cover `{required}`; use a key that has the required scope, or an unrestricted key"
    )]
    OutOfScope {
        /// The missing right, or an operation that no API key with scopes may use.
        required: &'static str,
    },
    /// Only the owner or an administrator may do this.
    #[error(
        "you do not own this {kind}; ask its owner or an administrator to perform the operation"
    )]
    NotOwner {
        /// The kind of object.
        kind: &'static str,
    },
    /// Only administrators may register users here.
    #[error("registration is closed; ask an administrator to create the user")]
    RegistrationClosed,
    /// The setup token is wrong, or the cluster has an administrator already.
    #[error(
        "the setup token is invalid, or the cluster already has an administrator; check the setup-token file in a node's data directory, or ask an administrator to create the user"
    )]
    SetupTokenRejected,
    /// There is no such user.
    #[error("user not found; check the username")]
    UserNotFound,
    /// The caller has no such session.
    #[error("session not found; list your sessions to check the id")]
    SessionNotFound,
    /// The caller has no such API key.
    #[error("API key not found; list your API keys to check the id")]
    ApiKeyNotFound,
    /// There is no such queue.
    #[error("queue not found; check the name or create the queue")]
    QueueNotFound,
    /// There is no such topic.
    #[error("topic not found; check the name or create the topic")]
    TopicNotFound,
    /// There is no such subscription.
    #[error("subscription not found; check the name or create the subscription")]
    SubscriptionNotFound,
    /// There is no such message (any more).
    #[error("message not found; check the id and that the message has not been settled or expired")]
    MessageNotFound,
    /// The name is in use already.
    #[error("a {kind} with this name already exists; choose another name")]
    AlreadyExists {
        /// The kind of object.
        kind: &'static str,
    },
    /// It exists with other settings.
    #[error(
        "the resource already exists with different settings; update it instead, or send matching settings"
    )]
    ConfigConflict(
        /// The settings that differ.
        Vec<Difference>,
    ),
    /// The lease is over and another began.
    #[error(
        "the lease on the message was lost; stop processing it, and extend leases before they expire"
    )]
    LeaseLost,
    /// The queue or topic still has messages.
    #[error("the queue or topic still has messages; consume or purge them first")]
    NotEmpty,
    /// The user still owns objects.
    #[error("the user still owns {count} queues or topics; delete or transfer them first")]
    UserOwnsResources {
        /// How many.
        count: usize,
    },
    /// The queue accepts no more messages: it is deleted once it is empty.
    #[error("the queue is draining and accepts no new messages; send to another queue")]
    Draining,
    /// The message is due, or was received before: its time cannot be changed.
    #[error(
        "the message is not delayed; to postpone it, receive it and release it with `delay_seconds`"
    )]
    NotDelayed,
    /// No consumer holds the message.
    #[error("the message is not leased; get the message to check its state")]
    NotLeased,
    /// Another change of the layout is under way, or the layout kept changing.
    #[error(
        "another layout change is in progress or has just completed; check the layout and retry"
    )]
    LayoutChangeInProgress,
    /// Most copies of some queues and topics are on nodes that do not answer.
    #[error("{} queues or topics may lose their latest messages; restart the unreachable nodes, or set `accept_loss`", .0.count)]
    WouldLoseData(
        /// Which.
        AtRisk,
    ),
    /// `If-Match` names another version.
    #[error(
        "the resource's etag does not match `If-Match`; get the resource again and retry with its current etag"
    )]
    PreconditionFailed,
    /// Fields, headers or parameters are wrong.
    #[error("the request is invalid; correct the reported fields and retry")]
    Invalid(
        /// What is wrong; at least the first.
        Vec<FieldViolation>,
    ),
    /// The message is larger than the queue takes.
    #[error(
        "the message exceeds the limit of {limit} bytes; send a smaller message or raise `max_message_bytes`"
    )]
    TooLarge {
        /// Bytes of body, attributes and content type.
        limit: i32,
    },
    /// The subscription's messages go into a queue: they are received there.
    #[error("the subscription delivers to a queue; receive from the queue named in `deliver_to`")]
    DeliversToQueue,
    /// No subscription matches the message, and its sender required one.
    #[error(
        "no subscription of the topic matches the message; check the routing key and the subscription filters"
    )]
    Unroutable,
    /// The idempotency key was used for another message.
    #[error(
        "the idempotency key was already used for a different message; use a new key, or resend the original message"
    )]
    IdempotencyMismatch,
    /// The receipt is not of this queue.
    #[error(
        "the receipt is not valid for this queue or subscription; use the receipt returned when the message was received"
    )]
    InvalidReceipt,
    /// Too many attempts within a minute.
    #[error("too many attempts; retry in {retry_after_seconds} s")]
    RateLimited {
        /// When to try again, in seconds.
        retry_after_seconds: i32,
    },
    /// Too many messages are leased.
    #[error("too many messages are leased; settle some of them or raise `max_in_flight`")]
    InFlightLimit,
    /// A limit on how much there may be is reached.
    #[error("limit of {limit} {resource} reached; free some capacity and retry")]
    QuotaExceeded {
        /// What there are too many of.
        resource: &'static str,
        /// How many there may be.
        limit: usize,
    },
    /// A quota that an administrator has set for a user is used up.
    #[error("user {user} exceeded the `{}` quota of {limit}; reduce usage or ask an administrator to raise the quota", quota.name())]
    UserQuotaExceeded {
        /// The user's name: the caller, or the owner of a queue or topic.
        user: String,
        /// Which of its quotas.
        quota: Quota,
        /// The quota's value.
        limit: u64,
    },
    /// No majority confirmed.
    #[error(
        "not enough replicas confirmed the operation; check GET /v1/cluster for offline nodes and retry"
    )]
    NotEnoughReplicas {
        /// What became of the operation.
        outcome: Outcome,
    },
    /// The node takes no more at the moment; nothing was written.
    #[error("overloaded: {reason}")]
    Overloaded {
        /// What there is too much of.
        reason: &'static str,
    },
    /// A bug.
    #[error("internal error; check the node's log and report the problem")]
    Internal,
}

/// What is wrong with one field, header or parameter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldViolation {
    /// Which: `username`, `messages[3].body`, `query.limit`, `header.If-Match`, `path.queue`.
    pub field: String,
    /// What is wrong, for people.
    pub message: String,
    /// What is wrong, for programs.
    pub code: &'static str,
}

/// What is known of an operation that was not confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Refused everywhere before any write.
    NotStored,
    /// It may or may not have happened.
    Unknown,
}

impl BrokerError {
    /// One wrong field.
    pub(crate) fn invalid(field: &str, code: &'static str, message: impl Into<String>) -> Self {
        Self::Invalid(vec![FieldViolation::new(field, code, message)])
    }
}

impl From<Vec<Violation>> for BrokerError {
    fn from(violations: Vec<Violation>) -> Self {
        let convert = |it: Violation| FieldViolation::new(it.field, it.code, it.message);
        Self::Invalid(violations.into_iter().map(convert).collect())
    }
}

impl FieldViolation {
    /// A fault from its parts.
    pub fn new(field: &str, code: &'static str, message: impl Into<String>) -> Self {
        Self { field: field.to_owned(), message: message.into(), code }
    }
}
