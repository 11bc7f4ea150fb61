//! THE table: a row per operation. The document, the answers' check, `Allow` and the log's route
//! templates all read it.

mod table;

pub use table::OPERATIONS;

use crate::codes::{self, Code};
use tertulia_base::limits;

/// Who may do it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessRule {
    /// Anybody, without credentials.
    Public,
    /// Anybody where registration is open, else administrators.
    OpenRegistration,
    /// Any user.
    AnyUser,
    /// Administrators.
    Admin,
    /// The user in the path, or administrators.
    SelfOrAdmin,
    /// Whose it is, or administrators.
    OwnerOrAdmin,
    /// The queue's owner, or administrators.
    QueueOwner,
    /// Any right on the queue.
    AnyQueuePermission,
    /// This right on the queue.
    QueuePermission(&'static str),
    /// The topic's owner, or administrators.
    TopicOwner,
    /// Any right on the topic.
    AnyTopicPermission,
    /// This right on the topic.
    TopicPermission(&'static str),
    /// The subscription's creator, the topic's owner, or administrators.
    CreatorOrTopicOwner,
    /// The subscription's creator, or administrators.
    SubscriptionCreator,
}

impl AccessRule {
    /// The same in words.
    #[must_use]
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
            Self::OwnerOrAdmin => "Restricted to the owner and administrators.".to_owned(),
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

    /// Whether a request without credentials may succeed.
    #[must_use]
    pub fn is_public(self) -> bool {
        matches!(self, Self::Public | Self::OpenRegistration)
    }
}

/// One operation.
#[derive(Debug)]
pub struct Operation {
    /// Its id, the same in every client.
    pub id: &'static str,
    /// Its method.
    pub method: &'static str,
    /// Its path, as the document writes it.
    pub path: &'static str,
    /// Its tag.
    pub tag: &'static str,
    /// Who may do it.
    pub access: AccessRule,
    /// Whether it takes a body.
    pub has_body: bool,
    /// Whether its answers carry an etag.
    pub has_etag: bool,
    /// How it may succeed.
    pub success: &'static [(u16, &'static str)],
    /// What to know about it.
    pub description: &'static str,
    /// How it may fail, beside what all operations of its kind share.
    extra_codes: &'static [Code],
}

impl Operation {
    /// Whether it answers with server-sent events.
    #[must_use]
    pub fn is_event_stream(&self) -> bool {
        self.id.starts_with("stream_")
    }

    /// Every code it may answer with, by status.
    #[must_use]
    pub fn codes(&self) -> Vec<Code> {
        codes::ALL.iter().copied().filter(|code| self.may_fail_with(*code)).collect()
    }

    /// Whether it may answer with a code.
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

    /// Whether a problem's code is in its row. What the transport refuses is of no operation.
    #[must_use]
    pub fn declares_code(&self, name: &str) -> bool {
        let found = codes::ALL.iter().find(|code| code.id == name);
        found.is_some_and(|code| self.may_fail_with(*code) || BODY_CODES.contains(code))
    }

    /// Whether it lies under `/v1`.
    #[must_use]
    pub fn is_versioned(&self) -> bool {
        self.path.starts_with("/v1/")
    }

    /// Bytes of its body, at most; `None`: what the node takes at all.
    #[must_use]
    pub fn body_bytes_max(&self) -> Option<usize> {
        match self.access {
            AccessRule::Public | AccessRule::OpenRegistration => {
                Some(limits::PUBLIC_BODY_BYTES_MAX)
            }
            _ if !self.has_body => Some(limits::PUBLIC_BODY_BYTES_MAX),
            _ if matches!(self.id, "send_messages" | "publish_messages") => None,
            _ => Some(limits::CONTROL_BODY_BYTES_MAX),
        }
    }

    /// Whether nobody may do it without credentials.
    #[must_use]
    pub fn requires_auth(&self) -> bool {
        !matches!(self.access, AccessRule::Public | AccessRule::OpenRegistration)
    }

    /// Whether an API key with scopes gets so far at all: what is about messages, not about
    /// identities and the node. What is new is not, until it is named here.
    #[must_use]
    pub fn accepts_scoped_keys(&self) -> bool {
        matches!(self.tag, "queues" | "messages" | "topics" | "subscriptions" | "stats")
    }

    /// Whether an API key with scopes may be refused: everywhere but where credentials are not
    /// looked at, and in lists, which show less.
    fn may_reject_scoped_key(&self) -> bool {
        self.access != AccessRule::Public
            && !matches!(
                self.id,
                "list_queues"
                    | "list_topics"
                    | "list_subscriptions"
                    | "list_stats"
                    | "get_stats_history"
            )
    }

    /// Whether it changes nothing.
    #[must_use]
    pub fn is_read(&self) -> bool {
        self.method == "GET"
    }
}

const BODY_CODES: &[Code] = &[
    codes::MALFORMED_REQUEST,
    codes::BODY_TIMEOUT,
    codes::TOO_LARGE,
    codes::UNSUPPORTED_MEDIA_TYPE,
];

/// Tags, in the document's order.
pub const TAGS: &[(&str, &str)] = &[
    ("users", "User accounts. Start here: register a user, then authorize."),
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
    ("stats", "Current message counts and rates, and their history for the last hour."),
    ("operations", "Health checks, metrics and cluster administration."),
];

/// The paths that are served beside the operations, all by `GET`.
pub const EXTRA_PATHS: &[&str] = &[
    "/",
    "/docs/websocket",
    "/console/{file}",
    "/console/vendor/{file}",
    "/openapi.json",
    "/openapi.yaml",
    "/docs",
    "/docs/",
    "/v1/connect",
    "/mom/openapi.json",
    "/mom/openapi.yaml",
    "/mom/docs",
    "/mom/docs/",
];

/// The row of an operation id.
#[must_use]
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
