//! The reasons why the broker rejects a request. Clients see these messages as the `detail` of an
//! HTTP problem, and `dto/problem.rs` assigns the codes.

use super::owner_error::OwnerError;
use super::quota::Quota;
use super::resource_names::ResourceNames;
use tertulia_base::format::FormatLevel;
use tertulia_base::ids::NodeId;
use tertulia_base::memory::MemoryFull;
use tertulia_metadata::ChangeError;
use tertulia_protocol::settings::{Difference, Violation};

/// The error returned when a resource was just created, or when a deletion of it started and was
/// then rejected. The client must retry.
pub(super) const CHANGED_CONCURRENTLY: BrokerError =
    BrokerError::Overloaded { reason: "the resource was modified concurrently; retry the request" };

/// The maximum number of at-risk queues and topics that a response lists by name.
pub const AT_RISK_NAMES_MAX: usize = 100;

/// The result of a broker operation.
pub type BrokerResult<T> = Result<T, BrokerError>;

/// An error returned by a broker operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BrokerError {
    /// The credentials are missing, unknown, expired or revoked.
    #[error("the credentials are unknown, expired or revoked; log in again or use a valid API key")]
    Unauthenticated,
    /// An OIDC token was rejected.
    #[error("the token {reason}")]
    InvalidToken {
        /// The rest of the message: the cause, then the remedy.
        reason: &'static str,
    },
    /// The operation is not available with an OIDC token, whatever its role.
    #[error("an OIDC token cannot {action}; use the credentials of a local user")]
    TokenNotAllowed { action: &'static str },
    /// The password is wrong, or the user is unknown or disabled.
    #[error("incorrect username or password")]
    BadCredentials,
    /// The caller lacks a permission or role.
    #[error("{}", forbidden_message(required))]
    Forbidden {
        /// The missing permission or role.
        required: &'static str,
    },
    /// The caller's user could do this as an administrator, but its API key is not one.
    #[error("{}", key_is_not_admin_message(required))]
    KeyIsNotAdmin {
        /// The missing permission or role.
        required: &'static str,
    },
    /// The scopes of the caller's API key do not cover the operation.
    #[error(
        "the API key's scopes do not allow `{required}`; log in, or use an API key with broader scopes"
    )]
    OutOfScope {
        /// The missing permission, or an operation that no scoped API key may use.
        required: &'static str,
    },
    /// The caller's API key is limited to other queues or topics.
    #[error(
        "the API key's scopes do not include the {kind} `{name}`; log in, or use an API key whose `{kind}s` match it"
    )]
    NameOutOfScope {
        /// `queue` or `topic`.
        kind: &'static str,
        /// The name in the request.
        name: String,
    },
    #[error(
        "only the owner of this {kind} or an administrator can perform this operation; ask one of them to do it"
    )]
    NotOwner {
        /// The kind of resource, such as `queue`.
        kind: &'static str,
    },
    /// The request used plain HTTP, which the policy of a queue or topic denies.
    #[error("the policy of {kind} `{name}` requires TLS; connect with an https:// URL")]
    TlsRequired { kind: &'static str, name: String },
    #[error(transparent)]
    Owner(#[from] OwnerError),
    /// Only administrators may register users.
    #[error(
        "registration is closed; ask an administrator to create the user, or register the first \
         administrator with the `setup_token` from the setup-token file in a node's data directory"
    )]
    RegistrationClosed,
    #[error("the last administrator cannot be removed; make another user an administrator first")]
    LastAdmin,
    #[error(
        "you cannot lock out your own account; ask another administrator, or change your password and then delete all your API keys"
    )]
    SelfLockout,
    #[error("the user is disabled, so its work cannot run; enable the user first")]
    UserDisabled,
    #[error(
        "the user has no such webhook, schedule, link or move task; list the user's work to check `resource`"
    )]
    WorkNotFound,
    #[error(
        "the setup token is invalid, or the cluster already has an administrator; check the setup-token file in a node's data directory, or ask an administrator to create the user"
    )]
    SetupTokenRejected,
    #[error("user not found; check the username")]
    UserNotFound,
    /// The user who should receive a deleted user's queues and topics does not exist.
    #[error("the new owner `{name}` was not found; check the username")]
    NewOwnerNotFound { name: String },
    /// The session does not exist or belongs to another user.
    #[error("session not found; list your sessions to check the id")]
    SessionNotFound,
    /// The API key does not exist or belongs to another user.
    #[error("API key not found; list the API keys to check the id")]
    ApiKeyNotFound,
    #[error(
        "node {node} not found; list the node ids with `tertulia cluster status` or GET /v1/cluster"
    )]
    NodeNotFound { node: NodeId },
    /// The consumer has closed or belongs to another user.
    #[error("consumer not found; use the X-Consumer-Id header of an open event stream of yours")]
    ConsumerNotFound,
    #[error("queue not found; check the name or create the queue")]
    QueueNotFound,
    #[error("topic not found; check the name or create the topic")]
    TopicNotFound,
    #[error("subscription not found; check the name or create the subscription")]
    SubscriptionNotFound,
    #[error("schedule not found; check the name or create the schedule")]
    ScheduleNotFound,
    #[error("no webhook is set; create one with PUT")]
    WebhookNotFound,
    #[error("webhooks are disabled; the operator must set `webhooks.enabled` on every node")]
    WebhooksDisabled,
    /// The message never existed or has been removed.
    #[error("message not found; check the id and that the message has not been settled or expired")]
    MessageNotFound,
    #[error("a {kind} with this name already exists; choose another name")]
    AlreadyExists {
        /// The kind of resource, such as `queue`.
        kind: &'static str,
    },
    #[error(
        "the resource already exists with different settings; send matching settings, or update the resource with PATCH"
    )]
    ConfigConflict(
        /// The settings that differ.
        Vec<Difference>,
    ),
    /// The lease expired and the message was leased again.
    #[error(
        "the lease is no longer valid, so the request had no effect; stop processing the message, because another consumer may have received it"
    )]
    LeaseLost,
    #[error(
        "the queue or topic still has messages (including leased ones); consume or purge them first, and set `keep_seconds` to 0 on a topic that keeps them"
    )]
    NotEmpty,
    #[error(
        "the user still owns {0}; delete them first, or pass `owned=delete` or `owned=transfer`"
    )]
    UserOwnsResources(ResourceNames),
    /// A deletion that must keep messages would delete or stop other resources.
    #[error("{cause}: {resources}; {remedy}")]
    InUse { cause: &'static str, resources: ResourceNames, remedy: &'static str },
    /// The queue accepts no new messages and is deleted once it is empty.
    #[error("the queue is draining and accepts no new messages; send to another queue")]
    Draining,
    /// The message is already due, leased or dead, so it cannot be rescheduled.
    #[error(
        "the message is already due, leased or dead; to postpone a ready message, receive it and release it with `delay_seconds`"
    )]
    NotDelayed,
    #[error("the message is not leased by any consumer; get the message to check its state")]
    NotLeased,
    #[error("move task not found; list the queue's move tasks to see their ids")]
    MoveTaskNotFound,
    #[error("a move task is already running for this queue; wait for it to end, or cancel it")]
    MoveTaskRunning,
    /// Another layout change is in progress, or the layout kept changing concurrently.
    #[error(
        "another layout change is in progress or has just completed; check GET /v1/cluster/layout and retry"
    )]
    LayoutChangeInProgress,
    /// Some members have not confirmed that they support a higher format level than `level`.
    #[error("the format level is {level}, and not every member can confirm an upgrade: {}", blockers.join("; "))]
    UpgradeBlocked { level: FormatLevel, blockers: Vec<String> },
    /// A majority of the replicas of some queues and topics are on unreachable nodes.
    #[error(
        "the latest messages of {0} may be lost because most of their replicas are on unreachable \
         nodes; restart those nodes, or set `accept_loss` to accept the loss"
    )]
    WouldLoseData(
        /// The affected queues and topics.
        AtRisk,
    ),
    #[error(
        "`If-Match` does not match the current etag, so nothing was changed; get the resource again and retry"
    )]
    PreconditionFailed,
    /// One or more fields, headers or parameters are invalid.
    #[error("the request is invalid; correct the reported fields and retry")]
    Invalid(
        /// The violations. Contains at least the first one.
        Vec<FieldViolation>,
    ),
    #[error(
        "the message's body, attributes and content type total {size} bytes, which exceeds the \
         limit of {limit} bytes; send a smaller message or raise `max_message_bytes`"
    )]
    TooLarge {
        /// The combined size of body, attributes and content type, in bytes.
        size: usize,
        /// The maximum size, in bytes.
        limit: i32,
    },
    #[error("the subscription delivers to a queue; use the queue named in `deliver_to` instead")]
    DeliversToQueue,
    /// No subscription matches the message, and the publisher required a match.
    #[error(
        "no subscription matches the message, so it was not stored; check the routing key and the filters"
    )]
    Unroutable,
    #[error(
        "the idempotency key{} was already used for a different message; use a new key, or resend the original message",
        key.as_ref().map_or_else(String::new, |key| format!(" `{key}`"))
    )]
    IdempotencyMismatch {
        /// The message's `dedup_id` or the request's key, if the client supplied one.
        key: Option<String>,
    },
    #[error(
        "the receipt is not valid for this queue or subscription; use the receipt returned with the message"
    )]
    InvalidReceipt,
    /// The client made too many attempts within a minute.
    #[error("too many attempts; retry in {retry_after_seconds} s")]
    RateLimited { retry_after_seconds: i32 },
    /// A limit on the number or size of resources has been reached.
    #[error("the limit of {limit} {resource} has been reached; free up capacity and retry")]
    QuotaExceeded {
        /// The limited resource, such as `API keys`.
        resource: &'static str,
        limit: usize,
    },
    /// A quota that an administrator set for a user has been exceeded.
    #[error("user {user} exceeded the `{}` quota of {limit}; reduce usage or ask an administrator to raise the quota", quota.name())]
    UserQuotaExceeded {
        /// The name of the caller, or of the owner of the queue or topic.
        user: String,
        quota: Quota,
        limit: u64,
    },
    /// The operation timed out or did not reach a quorum.
    #[error(
        "a disk is slow, the broker is overloaded or, in a cluster, too many nodes are down; retry, and check GET /v1/cluster for the cause"
    )]
    NotEnoughReplicas {
        /// Whether the operation may have taken effect.
        outcome: Outcome,
    },
    /// The node cannot accept the request right now. Nothing was written.
    #[error("{reason}")]
    Overloaded {
        /// The cause, which is shown to the client.
        reason: &'static str,
    },
    /// Indicates a bug in the broker.
    #[error("internal error")]
    Internal,
}

impl From<MemoryFull> for BrokerError {
    fn from(MemoryFull: MemoryFull) -> Self {
        Self::Overloaded { reason: MemoryFull::MESSAGE }
    }
}

/// Converts a failed record change to the error that the client receives.
pub(crate) fn map_change_error(error: &ChangeError) -> BrokerError {
    match error {
        ChangeError::Conflict(_) => BrokerError::PreconditionFailed,
        ChangeError::NotStored(reason) => BrokerError::Overloaded { reason },
        ChangeError::LevelTooLow { .. } => BrokerError::invalid("", "invalid", error.to_string()),
        ChangeError::Unknown | ChangeError::Superseded => {
            BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown }
        }
        ChangeError::NoQuorum | ChangeError::Excluded => {
            BrokerError::NotEnoughReplicas { outcome: Outcome::NotStored }
        }
    }
}

/// Queues and topics that have lost, or will lose, so many replicas that the remaining ones have no
/// quorum, or may lack the latest messages or settlements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AtRisk {
    pub count: u64,
    /// The first [`AT_RISK_NAMES_MAX`] names in sorted order, such as `queues/orders`.
    pub names: Vec<String>,
}

impl AtRisk {
    pub(super) fn new(mut names: Vec<String>) -> Self {
        names.sort_unstable();
        let count = names.len() as u64;
        names.truncate(AT_RISK_NAMES_MAX);
        Self { count, names }
    }
}

impl std::fmt::Display for AtRisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.names[..self.names.len().min(3)].join(", "))?;
        if self.count > 3 {
            write!(f, " and {} more", self.count - 3)?;
        }
        Ok(())
    }
}

/// A validation error in one field, header or parameter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldViolation {
    /// The location, such as `username`, `messages[3].body`, `query.limit`, `header.If-Match` or
    /// `path.queue`.
    pub field: String,
    /// A human-readable description.
    pub message: String,
    /// A machine-readable error code.
    pub code: &'static str,
}

/// The outcome of an operation that did not reach a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Every replica rejected the operation before writing anything.
    NotStored,
    /// The operation may or may not have taken effect.
    Unknown,
}

/// Returns the message for a missing role, a missing permission, or a list of permissions of which
/// the caller has none.
fn forbidden_message(required: &str) -> String {
    const REMEDY: &str = "ask the owner or an administrator for access";
    match required {
        "admin" => "this operation requires the `admin` role; ask an administrator".to_owned(),
        list if list.contains(' ') => {
            format!("this operation requires one of the permissions {list}; {REMEDY}")
        }
        _ => format!("this operation requires the `{required}` permission; {REMEDY}"),
    }
}

/// Like [`forbidden_message`], for an administrator's API key that lacks the role.
fn key_is_not_admin_message(required: &str) -> String {
    const CAUSE: &str = "the API key lacks its user's `admin` role";
    const REMEDY: &str = "use a key that was created with `\"admin\": true` or `--admin`";
    match required {
        "admin" => format!("{CAUSE}, which this operation requires; log in, or {REMEDY}"),
        list if list.contains(' ') => format!(
            "this operation requires one of the permissions {list}, and {CAUSE}; ask the owner \
             for access, or {REMEDY}"
        ),
        _ => format!(
            "this operation requires the `{required}` permission, and {CAUSE}; ask the owner for \
             access, or {REMEDY}"
        ),
    }
}

impl BrokerError {
    /// Creates a validation error for a single field.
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
    pub fn new(field: &str, code: &'static str, message: impl Into<String>) -> Self {
        Self { field: field.to_owned(), message: message.into(), code }
    }
}

/// Maps the error of a deletion that is recorded but incomplete. The outcome is reported as
/// unknown, never as "not stored", because any node that reads the record completes the deletion.
pub(crate) fn to_unknown_outcome(error: BrokerError) -> BrokerError {
    match error {
        BrokerError::NotEnoughReplicas { .. } | BrokerError::Overloaded { .. } => {
            BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown }
        }
        other => other,
    }
}
