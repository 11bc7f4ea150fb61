//! The operations for the messages of a queue.

use super::{QUEUE, READ, RECEIPT, ROUTING_HEADERS, SEND_EXAMPLES, WRITE};
use crate::operations::{AccessRule, Audit, Body, BodyLimit, Links, Operation, ScopedKeys};
use tertulia_api_types::codes::{
    CONSUMER_NOT_FOUND, DRAINING, FORBIDDEN, IDEMPOTENCY_MISMATCH, INVALID_RECEIPT, LEASE_LOST,
    MESSAGE_NOT_FOUND, NOT_DELAYED, NOT_LEASED, QUEUE_NOT_FOUND, QUOTA_EXCEEDED,
};

pub(super) const OPERATIONS: &[Operation] = &[
    Operation {
        id: "send_messages",
        method: "POST",
        path: "/v1/queues/{queue}/messages",
        tag: "messages",
        description: "With `quorum` durability, the request returns once a majority of the \
            replicas has persisted the messages. With `all`, it also waits up to 5 seconds for \
            the remaining replicas. If no message is stored, the request fails with the error of \
            its first message. To retry safely, send the same `Idempotency-Key`: messages that \
            are already stored are reported as `duplicate` with their original ids, and the rest \
            are stored.",
        access: AccessRule::QueuePermission("send"),
        scoped_keys: ScopedKeys::Checked,
        audit: Audit::IfDeniedOrAdmin,
        is_routine: true,
        body: Body::Json {
            example: r#"{"messages": [{"body": "hello", "attributes": {"source": "web"}}]}"#,
        },
        body_limit: BodyLimit::NodeWide,
        extra_examples: SEND_EXAMPLES,
        success: &[(
            201,
            "At least one message was stored. The body has a result for each message.",
        )],
        response_headers: ROUTING_HEADERS,
        links: Some(Links {
            to: &["get_message", "reschedule_message", "delete_message"],
            parameters: &[QUEUE, ("message_id", "$response.body#/results/0/id")],
        }),
        extra_codes: &[FORBIDDEN, QUEUE_NOT_FOUND, DRAINING, IDEMPOTENCY_MISMATCH, QUOTA_EXCEEDED],
        ..WRITE
    },
    Operation {
        id: "browse_messages",
        method: "GET",
        path: "/v1/queues/{queue}/messages",
        tag: "messages",
        description: "Lists messages without leasing or modifying them. The pages include every \
            message whose send was acknowledged before the first page was requested and that is \
            still in the queue. If a majority of the replicas cannot confirm this, the request \
            fails with 503. Each page scans at most 8 MiB of message bodies, so a page can be \
            shorter than requested, or even empty, and still have a next page.",
        access: AccessRule::QueuePermission("browse"),
        scoped_keys: ScopedKeys::Checked,
        is_routine: true,
        success: &[(200, "A page of messages, in dispatch order.")],
        extra_codes: &[FORBIDDEN, QUEUE_NOT_FOUND],
        ..READ
    },
    Operation {
        id: "send_raw_message",
        method: "POST",
        path: "/v1/queues/{queue}/raw-messages",
        tag: "messages",
        description: "Like `send_messages`, but the request body is a single message, which keeps \
            the request's `Content-Type`. Consumers get it in `body_base64` if that is \
            `application/octet-stream` or if it is not valid UTF-8, and otherwise in `body`. A \
            browser needs a Bearer token to use a content type that a form can send, such as \
            `text/plain`.",
        access: AccessRule::QueuePermission("send"),
        scoped_keys: ScopedKeys::Checked,
        audit: Audit::IfDeniedOrAdmin,
        is_routine: true,
        body: Body::RawMessage { example: r#"{"drink": "tea"}"# },
        body_limit: BodyLimit::NodeWide,
        success: &[(201, "The message was stored. The body has its result.")],
        response_headers: ROUTING_HEADERS,
        extra_codes: &[FORBIDDEN, QUEUE_NOT_FOUND, DRAINING, IDEMPOTENCY_MISMATCH, QUOTA_EXCEEDED],
        ..WRITE
    },
    Operation {
        id: "search_messages",
        method: "POST",
        path: "/v1/queues/{queue}/searches",
        tag: "messages",
        description: "Scans the queue and then its dead-letter queue, without leasing or \
            modifying messages. The dead-letter queue requires its own `browse` permission. Each \
            request scans for about a quarter of a second. Repeat it with `next_cursor` until \
            there is none, or stop to cancel the search. After a 503, retry with the same cursor. \
            A `complete` search has covered every message that was confirmed before it started \
            and is still stored, in any state. Acknowledged messages are not kept.",
        access: AccessRule::QueuePermission("browse"),
        scoped_keys: ScopedKeys::Checked,
        is_routine: true,
        body: Body::Json { example: r#"{"text": "hello"}"# },
        success: &[(200, "A page of matches, and the progress of the search.")],
        extra_codes: &[FORBIDDEN, QUEUE_NOT_FOUND],
        // A search uses POST only to keep its text out of URLs.
        ..READ
    },
    Operation {
        id: "get_message",
        method: "GET",
        path: "/v1/queues/{queue}/messages/{message_id}",
        tag: "messages",
        description: "Returns the message without leasing or modifying it. The `explanation` \
            field describes why it can or cannot be delivered.",
        access: AccessRule::QueuePermission("browse"),
        scoped_keys: ScopedKeys::Checked,
        is_routine: true,
        success: &[(200, "The message, including its body.")],
        extra_codes: &[FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND],
        ..READ
    },
    Operation {
        id: "delete_message",
        method: "DELETE",
        path: "/v1/queues/{queue}/messages/{message_id}",
        tag: "messages",
        description: "Deletes the message, even if it is delayed or leased. An unknown id is not \
            an error; only a malformed id returns `message-not-found`.",
        access: AccessRule::QueuePermission("manage"),
        scoped_keys: ScopedKeys::Checked,
        is_routine: true,
        success: &[(204, "The message was deleted, or had already been deleted.")],
        extra_codes: &[FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND],
        ..WRITE
    },
    Operation {
        id: "reschedule_message",
        method: "PATCH",
        path: "/v1/queues/{queue}/messages/{message_id}",
        tag: "messages",
        description: "Applies only to a delayed or retrying message. The message keeps its id, \
            its failure count and its position, and its retention period starts at the new time. \
            A message that was redriven in place can be made due now, but not postponed. If two \
            requests run concurrently, the one that finishes last sets the time. If the queue \
            moves expired messages to a dead-letter queue, a time in the future also requires \
            `receive`.",
        access: AccessRule::QueuePermission("manage"),
        scoped_keys: ScopedKeys::Checked,
        is_routine: true,
        body: Body::Json { example: r#"{"delay_seconds": 60}"# },
        success: &[(200, "The new delivery time.")],
        extra_codes: &[FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND, NOT_DELAYED],
        ..WRITE
    },
    Operation {
        id: "force_release_message",
        method: "POST",
        path: "/v1/queues/{queue}/messages/{message_id}/releases",
        tag: "messages",
        description: "Works like `release_message` but does not need the receipt. Use it when a \
            consumer has crashed or is stuck. If that consumer is still running, it may process \
            the message concurrently with the next consumer, and its receipt fails with \
            `lease-lost`. Retrying this request may revoke the next consumer's lease. If the \
            queue has a dead-letter queue, a release that counts as a failure also requires \
            `receive`. So does a release with a delay, if `dead_letter_expired` is set too.",
        access: AccessRule::QueuePermission("manage"),
        scoped_keys: ScopedKeys::Checked,
        is_routine: true,
        body: Body::Json { example: r#"{"outcome": "failed", "reason": "the consumer crashed"}"# },
        success: &[(204, "The message was released.")],
        extra_codes: &[FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND, NOT_LEASED],
        ..WRITE
    },
    Operation {
        id: "receive_messages",
        method: "POST",
        path: "/v1/queues/{queue}/leases",
        tag: "messages",
        description: "Each message is leased to you. If you do not settle it before the lease \
            expires, it becomes ready again. A response contains at most 8 MiB of message bodies, \
            except that a single larger message is still returned. While `max_in_flight` messages \
            are leased, no message is available, and a long poll waits for a lease to end. \
            `max_in_flight_per_group` and `rate_limit_messages` also hold messages back without \
            an error. Messages with a higher `priority` are returned first. A busy consumer can \
            settle its previous messages in the same request, with `settlements`.",
        access: AccessRule::QueuePermission("receive"),
        scoped_keys: ScopedKeys::Checked,
        audit: Audit::IfDeniedOrAdmin,
        is_routine: true,
        cancel_on_disconnect: true,
        body: Body::Json {
            example: r#"{"max_messages": 1, "wait_seconds": 5, "lease_seconds": 600}"#,
        },
        success: &[(200, "The leased messages. The list is empty if no message was available.")],
        response_headers: ROUTING_HEADERS,
        links: Some(Links {
            to: &["ack_message", "extend_lease", "release_message"],
            parameters: &[QUEUE, RECEIPT],
        }),
        extra_codes: &[FORBIDDEN, QUEUE_NOT_FOUND],
        ..WRITE
    },
    Operation {
        id: "stream_messages",
        method: "GET",
        path: "/v1/queues/{queue}/stream",
        tag: "messages",
        description: "Pushes messages as they become ready. Each `event: message` has one \
            `ReceivedMessage` as JSON in `data` and the message id in `id`. The node sends a \
            comment every 15 seconds, and `event: closing` before it closes the stream. Settle \
            the messages with the endpoints below. At most `max_in_flight` messages are unsettled \
            at a time. While the connection is open, the broker renews their leases for up to \
            `max_renewal_seconds`. Call `cancel_consumer` before you disconnect. Otherwise a sole \
            unsettled message counts as a failure, and several are requeued and then pushed one \
            at a time. Unknown query parameters are ignored. Swagger UI cannot display streams, \
            so use `curl -N`.",
        access: AccessRule::QueuePermission("receive"),
        scoped_keys: ScopedKeys::Checked,
        is_routine: true,
        is_event_stream: true,
        success: &[(200, "A stream of server-sent events.")],
        response_headers: &["X-Consumer-Id"],
        extra_codes: &[FORBIDDEN, QUEUE_NOT_FOUND],
        ..READ
    },
    Operation {
        id: "cancel_consumer",
        method: "DELETE",
        path: "/v1/consumers/{consumer_id}",
        tag: "messages",
        description: "Works through any node, but only for the user who opened the event stream. \
            The broker keeps renewing the leases of the stream's unsettled messages, and ends the \
            stream once they are settled. If you disconnect earlier, they are requeued without a \
            failure.",
        access: AccessRule::AnyUser,
        scoped_keys: ScopedKeys::Checked,
        is_routine: true,
        success: &[(204, "No more messages will be pushed.")],
        extra_codes: &[CONSUMER_NOT_FOUND],
        ..WRITE
    },
    Operation {
        id: "ack_message",
        method: "DELETE",
        path: "/v1/queues/{queue}/leases/{receipt}",
        tag: "messages",
        description: "A late acknowledgment succeeds unless the message has been leased again.",
        access: AccessRule::QueuePermission("receive"),
        scoped_keys: ScopedKeys::Checked,
        audit: Audit::IfDeniedOrAdmin,
        is_routine: true,
        success: &[(204, "The message was acknowledged, or had already been acknowledged.")],
        extra_codes: &[FORBIDDEN, QUEUE_NOT_FOUND, LEASE_LOST, INVALID_RECEIPT],
        ..WRITE
    },
    Operation {
        id: "extend_lease",
        method: "PATCH",
        path: "/v1/queues/{queue}/leases/{receipt}",
        tag: "messages",
        description: "The receipt does not change.",
        access: AccessRule::QueuePermission("receive"),
        scoped_keys: ScopedKeys::Checked,
        audit: Audit::IfDeniedOrAdmin,
        is_routine: true,
        body: Body::Json { example: r#"{"lease_seconds": 600}"# },
        success: &[(200, "The extended lease.")],
        extra_codes: &[FORBIDDEN, QUEUE_NOT_FOUND, LEASE_LOST, INVALID_RECEIPT],
        ..WRITE
    },
    Operation {
        id: "release_message",
        method: "POST",
        path: "/v1/queues/{queue}/leases/{receipt}/releases",
        tag: "messages",
        access: AccessRule::QueuePermission("receive"),
        scoped_keys: ScopedKeys::Checked,
        audit: Audit::IfDeniedOrAdmin,
        is_routine: true,
        body: Body::Json { example: r#"{"outcome": "requeue"}"# },
        success: &[(204, "The message was released, or had already been released.")],
        extra_codes: &[FORBIDDEN, QUEUE_NOT_FOUND, LEASE_LOST, INVALID_RECEIPT],
        ..WRITE
    },
    Operation {
        id: "settle_messages",
        method: "POST",
        path: "/v1/queues/{queue}/settlements",
        tag: "messages",
        description: "Each item succeeds or fails on its own. An item with an invalid field gets \
            the status `invalid`, and fails the request only if all items have one. Receipts are \
            sent in the request body, so they do not appear in URLs.",
        access: AccessRule::QueuePermission("receive"),
        scoped_keys: ScopedKeys::Checked,
        audit: Audit::IfDeniedOrAdmin,
        is_routine: true,
        body: Body::Json { example: r#"{"ack": ["AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU"]}"# },
        // A batch of releases may carry a stack trace for each message.
        body_limit: BodyLimit::NodeWide,
        success: &[(200, "The result for each receipt, in request order.")],
        extra_codes: &[FORBIDDEN, QUEUE_NOT_FOUND],
        ..WRITE
    },
];
