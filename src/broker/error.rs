//! Why the broker refuses a request: one variant per reason. `api/problem.rs` turns each into a problem.

use super::access::quotas::Quota;
use super::cluster::layout::AtRisk;
use tertulia_protocol::settings::{Difference, Violation};

/// The name is new, or its deletion began and was refused: the client has to try again.
pub(super) const CHANGED_CONCURRENTLY: BrokerError =
    BrokerError::Overloaded { reason: "it has just changed" };

/// A refusal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BrokerError {
    /// No, unknown, expired or revoked credentials.
    #[error("no valid credentials")]
    Unauthenticated,
    /// The name and password do not belong together (or the user is unknown or disabled).
    #[error("the user name or the password is wrong")]
    BadCredentials,
    /// The caller lacks a right.
    #[error("this needs: {required}")]
    Forbidden {
        /// The missing right or role.
        required: &'static str,
    },
    /// The scopes of the caller's API key do not cover this.
    #[error("the API key is limited to its scopes, which do not cover: {required}")]
    OutOfScope {
        /// The missing right, or an operation that no API key with scopes may use.
        required: &'static str,
    },
    /// Only the owner or an administrator may do this.
    #[error("only the owner of the {kind} or an administrator may do this")]
    NotOwner {
        /// The kind of object.
        kind: &'static str,
    },
    /// Only administrators may register users here.
    #[error("registration is closed")]
    RegistrationClosed,
    /// The setup token is wrong, or the cluster has an administrator already.
    #[error("the setup token is wrong, or the cluster has its first administrator already")]
    SetupTokenRejected,
    /// There is no such user.
    #[error("there is no such user")]
    UserNotFound,
    /// The caller has no such session.
    #[error("there is no such session")]
    SessionNotFound,
    /// The caller has no such API key.
    #[error("there is no such API key")]
    ApiKeyNotFound,
    /// There is no such queue.
    #[error("there is no such queue")]
    QueueNotFound,
    /// There is no such topic.
    #[error("there is no such topic")]
    TopicNotFound,
    /// There is no such subscription.
    #[error("there is no such subscription")]
    SubscriptionNotFound,
    /// There is no such message (any more).
    #[error("there is no such message")]
    MessageNotFound,
    /// The name is in use already.
    #[error("the name of the {kind} is taken")]
    AlreadyExists {
        /// The kind of object.
        kind: &'static str,
    },
    /// It exists with other settings.
    #[error("it exists with other settings")]
    ConfigConflict(
        /// The settings that differ.
        Vec<Difference>,
    ),
    /// The lease is over and another began.
    #[error("the lease is lost")]
    LeaseLost,
    /// The queue or topic still has messages.
    #[error("it is not empty")]
    NotEmpty,
    /// The user still owns objects.
    #[error("the user still owns {count} objects")]
    UserOwnsResources {
        /// How many.
        count: usize,
    },
    /// The queue accepts no more messages: it is deleted once it is empty.
    #[error("the queue is draining")]
    Draining,
    /// The message is due, or was received before: its time cannot be changed.
    #[error("the message is not delayed")]
    NotDelayed,
    /// No consumer holds the message.
    #[error("the message is not leased")]
    NotLeased,
    /// Another change of the layout is under way, or the layout kept changing.
    #[error("the layout has changed, or is being changed")]
    LayoutChangeInProgress,
    /// Most copies of some queues and topics are on nodes that do not answer.
    #[error("{} queues and topics may lose their latest messages", .0.count)]
    WouldLoseData(
        /// Which.
        AtRisk,
    ),
    /// `If-Match` names another version.
    #[error("it has changed since that etag")]
    PreconditionFailed,
    /// Fields, headers or parameters are wrong.
    #[error("the request is not valid")]
    Invalid(
        /// What is wrong; at least the first.
        Vec<FieldViolation>,
    ),
    /// The message is larger than the queue takes.
    #[error("a message may have at most {limit} bytes here")]
    TooLarge {
        /// Bytes of body, attributes and content type.
        limit: i32,
    },
    /// The subscription's messages go into a queue: they are received there.
    #[error("the subscription delivers into a queue")]
    DeliversToQueue,
    /// No subscription matches the message, and its sender required one.
    #[error("no subscription matches")]
    Unroutable,
    /// The idempotency key was used for another message.
    #[error("another message was sent under this key")]
    IdempotencyMismatch,
    /// The receipt is not of this queue.
    #[error("the receipt is not valid here")]
    InvalidReceipt,
    /// Too many attempts within a minute.
    #[error("too many attempts; try again in {retry_after_seconds} s")]
    RateLimited {
        /// When to try again, in seconds.
        retry_after_seconds: i32,
    },
    /// Too many messages are leased.
    #[error("too many messages are leased")]
    InFlightLimit,
    /// A limit on how much there may be is reached.
    #[error("at most {limit} {resource}")]
    QuotaExceeded {
        /// What there are too many of.
        resource: &'static str,
        /// How many there may be.
        limit: usize,
    },
    /// A quota that an administrator has set for a user is used up.
    #[error("the quota `{}` of the user {user} is used up: at most {limit}", quota.name())]
    UserQuotaExceeded {
        /// The user's name: the caller, or the owner of a queue or topic.
        user: String,
        /// Which of its quotas.
        quota: Quota,
        /// The quota's value.
        limit: u64,
    },
    /// No majority confirmed.
    #[error("not enough replicas confirmed")]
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
    #[error("internal error")]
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
