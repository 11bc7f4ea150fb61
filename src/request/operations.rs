//! The operations table, with one entry per API operation. It drives the OpenAPI document, the
//! check of returned error codes, the `Allow` header and the route templates in logs.

mod table;

pub use table::OPERATIONS;

use tertulia_base::limits;
use tertulia_types::codes::{self, Code};

/// Who is authorized to call an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessRule {
    /// Anyone, without credentials.
    Public,
    /// Anyone if registration is open, otherwise administrators.
    OpenRegistration,
    /// Any authenticated user.
    AnyUser,
    /// Administrators.
    Admin,
    /// The user named in the path, or administrators.
    SelfOrAdmin,
    /// The queue's owner, or administrators.
    QueueOwner,
    /// Users with any permission on the queue.
    AnyQueuePermission,
    /// Users with this permission on the queue.
    QueuePermission(&'static str),
    /// The topic's owner, or administrators.
    TopicOwner,
    /// Users with any permission on the topic.
    AnyTopicPermission,
    /// Users with this permission on the topic.
    TopicPermission(&'static str),
    /// The subscription's creator, the topic's owner, or administrators.
    CreatorOrTopicOwner,
    /// The subscription's creator, or administrators.
    SubscriptionCreator,
}

impl AccessRule {
    /// Returns the description of this rule for the OpenAPI document.
    pub fn description(self) -> String {
        match self {
            Self::Public => "Does not require authentication.".to_owned(),
            Self::OpenRegistration => "Open to anyone while registration is open, otherwise \
                restricted to administrators. Credentials are optional, but invalid ones are \
                rejected."
                .to_owned(),
            Self::AnyUser => "Available to any authenticated user.".to_owned(),
            Self::Admin => "Restricted to administrators.".to_owned(),
            Self::SelfOrAdmin => "Restricted to the specified user and administrators.".to_owned(),
            Self::QueueOwner => "Restricted to the queue's owner and administrators.".to_owned(),
            Self::TopicOwner => "Restricted to the topic's owner and administrators.".to_owned(),
            Self::AnyTopicPermission => "Requires any permission on the topic.".to_owned(),
            Self::TopicPermission(permission) => {
                format!(
                    "Requires the `{permission}` permission on the topic. The owner and \
                    administrators always have it."
                )
            }
            Self::CreatorOrTopicOwner => {
                "Restricted to the subscription's creator, the topic's owner and administrators."
                    .to_owned()
            }
            Self::SubscriptionCreator => {
                "Restricted to the subscription's creator and administrators.".to_owned()
            }
            Self::AnyQueuePermission => "Requires any permission on the queue.".to_owned(),
            Self::QueuePermission(permission) => {
                format!(
                    "Requires the `{permission}` permission on the queue. The owner and \
                    administrators always have it."
                )
            }
        }
    }

    /// Returns whether a request without credentials can succeed.
    pub fn is_public(self) -> bool {
        matches!(self, Self::Public | Self::OpenRegistration)
    }
}

/// An API operation.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    /// The operation id, from which generated clients derive their method names.
    pub id: &'static str,
    /// The HTTP method.
    pub method: &'static str,
    /// The path template, as it appears in the OpenAPI document.
    pub path: &'static str,
    /// The OpenAPI tag.
    pub tag: &'static str,
    /// Who is authorized to call the operation.
    pub access: AccessRule,
    /// Whether the operation takes a request body.
    pub has_body: bool,
    /// Whether successful responses have an `ETag` header.
    pub has_etag: bool,
    /// The success statuses and their descriptions.
    pub success: &'static [(u16, &'static str)],
    /// The description in the OpenAPI document. May be empty.
    pub description: &'static str,
    /// The error codes specific to this operation, in addition to those that similar operations
    /// share.
    extra_codes: &'static [Code],
}

impl Operation {
    /// Returns whether the operation responds with server-sent events.
    pub fn is_event_stream(&self) -> bool {
        self.id.starts_with("stream_")
    }

    /// Returns whether the request body is the body of a message, instead of a JSON document.
    pub fn takes_raw_message(&self) -> bool {
        matches!(self.id, "send_raw_message" | "publish_raw_message")
    }

    /// Returns every error code that the operation can return, sorted by status.
    pub fn codes(&self) -> Vec<Code> {
        codes::ALL.iter().copied().filter(|code| self.may_fail_with(*code)).collect()
    }

    /// Returns whether the operation can fail with `code`.
    fn may_fail_with(&self, code: Code) -> bool {
        let rules: &[(bool, &[Code])] = &[
            (true, self.extra_codes),
            (true, &[codes::INTERNAL, codes::OVERLOADED]),
            (self.is_versioned(), &[codes::VALIDATION_FAILED, codes::NOT_ENOUGH_REPLICAS]),
            (!self.access.is_public(), &[codes::UNAUTHENTICATED, codes::RATE_LIMITED]),
            (self.may_reject_scoped_key(), &[codes::FORBIDDEN]),
            (self.has_body, BODY_CODES),
        ];
        rules.iter().any(|(applies, codes)| *applies && codes.contains(&code))
    }

    /// Returns whether the table allows this error code for the operation. Request body errors are
    /// always allowed, because the transport can return them for any operation.
    pub fn declares_code(&self, name: &str) -> bool {
        let found = codes::ALL.iter().find(|code| code.id == name);
        found.is_some_and(|code| self.may_fail_with(*code) || BODY_CODES.contains(code))
    }

    /// Returns whether the path is under `/v1`.
    pub fn is_versioned(&self) -> bool {
        self.path.starts_with("/v1/")
    }

    /// Returns the maximum size of the request body in bytes, or `None` if only the node's global
    /// limit applies.
    pub fn body_bytes_max(&self) -> Option<usize> {
        match self.access {
            AccessRule::Public | AccessRule::OpenRegistration => {
                Some(limits::PUBLIC_BODY_BYTES_MAX)
            }
            _ if !self.has_body => Some(limits::PUBLIC_BODY_BYTES_MAX),
            _ if matches!(self.id, "send_messages" | "publish_messages") => None,
            _ if self.takes_raw_message() => None,
            _ if self.id.starts_with("import_") => None,
            // A batch of releases may carry a stack trace for each message.
            _ if self.id.starts_with("settle_") => None,
            _ => Some(limits::CONTROL_BODY_BYTES_MAX),
        }
    }

    /// Returns whether the operation always requires credentials.
    pub fn requires_auth(&self) -> bool {
        !matches!(self.access, AccessRule::Public | AccessRule::OpenRegistration)
    }

    /// Returns whether a scoped API key can call the operation. Messaging operations accept scoped
    /// keys, while account and cluster administration operations do not. An operation with a new
    /// tag rejects them until the tag is listed here.
    pub fn accepts_scoped_keys(&self) -> bool {
        matches!(self.tag, "queues" | "messages" | "topics" | "subscriptions" | "stats")
    }

    /// Returns whether the operation can reject a scoped API key. Public operations ignore
    /// credentials, and list operations filter their results instead.
    fn may_reject_scoped_key(&self) -> bool {
        self.access != AccessRule::Public
            && !matches!(
                self.id,
                "list_queues" | "list_topics" | "list_stats" | "get_stats_history" | "list_workers"
            )
    }

    /// Returns whether every request gets an audit record. That is the default for a write. Reads
    /// and the operations that clients call for each message are recorded only if they are denied
    /// or need the administrator role.
    pub fn is_always_audited(&self) -> bool {
        !self.is_read()
            && !matches!(
                self.id,
                "send_messages"
                    | "publish_messages"
                    | "send_raw_message"
                    | "publish_raw_message"
                    | "receive_messages"
                    | "ack_message"
                    | "extend_lease"
                    | "release_message"
                    | "settle_messages"
                    | "record_queue_heartbeat"
                    | "record_subscription_heartbeat"
                    | "receive_subscription_messages"
                    | "ack_subscription_message"
                    | "extend_subscription_lease"
                    | "release_subscription_message"
                    | "settle_subscription_messages"
                    | "test_filters"
            )
    }

    /// Returns whether the operation is read-only. A search uses POST to keep its text out of URLs.
    pub fn is_read(&self) -> bool {
        self.method == "GET" || self.id.starts_with("search_")
    }
}

const BODY_CODES: &[Code] = &[
    codes::MALFORMED_REQUEST,
    codes::BODY_TIMEOUT,
    codes::TOO_LARGE,
    codes::UNSUPPORTED_MEDIA_TYPE,
];

/// The tags and their descriptions, in document order.
pub const TAGS: &[(&str, &str)] = &[
    ("users", "User accounts, with their quotas, grants and reserved names."),
    ("sessions", "Log in to get a bearer token, and log out to revoke it."),
    ("api_keys", "Long-lived credentials for applications, sent as bearer tokens."),
    (
        "queues",
        "Queues and their grants. Creating a queue is idempotent, so do it on every startup.",
    ),
    ("messages", "Send, receive, acknowledge and release messages, and extend their leases."),
    (
        "topics",
        "Topics and their grants. A topic delivers each message to every matching subscription.",
    ),
    ("subscriptions", "Named consumers of a topic, each with its own position and filter."),
    ("stats", "Message counts and rates, their history for the last hour, and workers."),
    ("backup", "Exports and imports, which `tertulia backup` and `tertulia definitions` use."),
    ("operations", "Health checks, metrics and cluster administration."),
];

/// The paths that are served in addition to the operations. They support only `GET`.
pub const EXTRA_PATHS: &[&str] = &[
    "/",
    "/docs/websocket",
    "/console/{file}",
    "/console/vendor/{file}",
    "/openapi.json",
    "/openapi.yaml",
    "/docs",
    "/docs/",
    "/v1",
    "/v1/",
    "/v1/connect",
    "/mom/openapi.json",
    "/mom/openapi.yaml",
    "/mom/docs",
    "/mom/docs/",
];

/// Returns the operation with the given id.
pub fn by_id(id: &str) -> Option<&'static Operation> {
    OPERATIONS.iter().find(|operation| operation.id == id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_entries_are_complete() {
        let ids: std::collections::BTreeSet<_> = OPERATIONS.iter().map(|o| o.id).collect();
        assert_eq!(ids.len(), OPERATIONS.len());
        for operation in OPERATIONS {
            assert!(TAGS.iter().any(|(tag, _)| *tag == operation.tag), "{}", operation.id);
            assert!(!operation.success.is_empty(), "{}", operation.id);
            assert!(operation.declares_code("internal") && operation.declares_code("overloaded"));
        }
    }
}
