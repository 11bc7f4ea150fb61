//! The rows of the operations table. Each row ends with `..READ` or `..WRITE`, which supply the
//! defaults, so it lists only what is particular to its operation.
//!
//! The examples follow one scenario: alice registers, creates the queue `orders`, then sends,
//! receives and acknowledges a message. The topic examples use the topic `news` and its
//! subscription `sports`. Each request works unmodified on a new node, except that receipts and ids
//! must be filled in.

mod backup;
mod cluster;
mod credentials;
mod messages;
mod queues;
mod stats;
mod subscriptions;
mod topics;
mod users;
mod workers;

use super::{AccessRule, Audit, Body, BodyLimit, Example, Operation, ScopedKeys};
use std::sync::LazyLock;

/// All operations, in document order.
pub static OPERATIONS: LazyLock<Vec<Operation>> = LazyLock::new(|| {
    [
        users::OPERATIONS,
        credentials::OPERATIONS,
        queues::OPERATIONS,
        messages::OPERATIONS,
        topics::OPERATIONS,
        subscriptions::OPERATIONS,
        workers::OPERATIONS,
        stats::OPERATIONS,
        backup::OPERATIONS,
        cluster::OPERATIONS,
    ]
    .concat()
});

/// The defaults of an operation that changes something. They are the strictest choices, so a row
/// has to ask for each exemption. Every row sets `id`, `method`, `path`, `tag`, `access` and
/// `success`.
const WRITE: Operation = Operation {
    id: "",
    method: "",
    path: "",
    tag: "",
    description: "",
    access: AccessRule::Admin,
    scoped_keys: ScopedKeys::Rejected,
    audit: Audit::Always,
    is_read: false,
    is_routine: false,
    is_event_stream: false,
    is_import: false,
    is_probe: false,
    is_paced: false,
    cancel_on_disconnect: false,
    body: Body::None,
    body_limit: BodyLimit::Standard,
    extra_examples: &[],
    path_examples: &[],
    success: &[],
    response_headers: &[],
    links: None,
    extra_codes: &[],
};

/// The defaults of an operation that changes nothing.
const READ: Operation = Operation { is_read: true, audit: Audit::IfDeniedOrAdmin, ..WRITE };

// The path parameters that links pass on.
const QUEUE: (&str, &str) = ("queue", "$request.path.queue");
const TOPIC: (&str, &str) = ("topic", "$request.path.topic");
const SUBSCRIPTION: (&str, &str) = ("subscription", "$request.path.subscription");
const RECEIPT: (&str, &str) = ("receipt", "$response.body#/messages/0/receipt");

/// The examples grant to all users, because a new node has no other user yet.
const ALL_USERS: (&str, &str) = ("username", "*");

/// The examples that sending and publishing share.
const SEND_EXAMPLES: &[Example] = &[
    Example {
        name: "delay",
        summary: "Delayed by one minute",
        json: r#"{"messages": [{"body": "later", "delay_seconds": 60}]}"#,
    },
    Example {
        name: "key",
        summary: "Deduplicated by id",
        json: r#"{"messages": [{"body": "once", "dedup_id": "order-17"}]}"#,
    },
    Example {
        name: "group",
        summary: "Ordered within a group",
        json: r#"{"messages": [{"body": "first", "group_id": "table-4"}]}"#,
    },
    Example {
        name: "priority",
        summary: "Delivered ahead of the backlog",
        json: r#"{"messages": [{"body": "urgent", "priority": 9}]}"#,
    },
    Example {
        name: "bytes",
        summary: "Binary body",
        json: r#"{"messages": [{"body_base64": "AAEC"}]}"#,
    },
];

/// The response headers of an operation that may be forwarded to the dispatcher.
const ROUTING_HEADERS: &[&str] = &["X-Dispatcher", "X-Node-Stopping"];
