//! The operations for subscriptions, and their webhooks and messages.

use super::{READ, RECEIPT, ROUTING_HEADERS, SUBSCRIPTION, TOPIC, WRITE};
use crate::operations::{AccessRule, Audit, Body, BodyLimit, Links, Operation, ScopedKeys};
use tertulia_api_types::codes::{
    ALREADY_EXISTS, CONFIG_CONFLICT, DELIVERS_TO_QUEUE, DRAINING, FORBIDDEN, INVALID_RECEIPT,
    LEASE_LOST, MESSAGE_NOT_FOUND, NOT_LEASED, NOT_OWNER, PRECONDITION_FAILED, QUEUE_NOT_FOUND,
    QUOTA_EXCEEDED, SUBSCRIPTION_NOT_FOUND, TOPIC_NOT_FOUND, WEBHOOK_NOT_FOUND, WEBHOOKS_DISABLED,
};

pub(super) const OPERATIONS: &[Operation] = &[
    Operation {
        id: "put_subscription",
        method: "PUT",
        path: "/v1/topics/{topic}/subscriptions/{subscription}",
        tag: "subscriptions",
        description: "The subscription receives all matching messages that are published after \
            the response. With `deliver_to`, the messages are moved to that queue, which requires \
            the `send` permission on it, and also `manage` if another user owns it. If the \
            subscription exists and you own it, the request succeeds as long as the fields that \
            you specify match its settings. An administrator can also declare another user's \
            subscription, if `owner`, the credential or a reservation names that user.",
        access: AccessRule::TopicPermission("subscribe"),
        scoped_keys: ScopedKeys::Checked,
        body: Body::Json { example: r#"{"filter": {"routing_key": "sports.#"}}"# },
        success: &[
            (200, "The subscription already exists with the requested settings."),
            (201, "The subscription was created."),
        ],
        response_headers: &["ETag"],
        links: Some(Links {
            to: &["receive_subscription_messages"],
            parameters: &[TOPIC, SUBSCRIPTION],
        }),
        extra_codes: &[
            FORBIDDEN,
            TOPIC_NOT_FOUND,
            QUEUE_NOT_FOUND,
            ALREADY_EXISTS,
            CONFIG_CONFLICT,
            DRAINING,
            QUOTA_EXCEEDED,
        ],
        ..WRITE
    },
    Operation {
        id: "list_subscriptions",
        method: "GET",
        path: "/v1/topics/{topic}/subscriptions",
        tag: "subscriptions",
        description: "The topic's owner sees all subscriptions, and other users see only their \
            own. The `stats` field is omitted; use `get_subscription` to get it.",
        access: AccessRule::AnyUser,
        scoped_keys: ScopedKeys::Checked,
        success: &[(200, "A page of subscriptions, sorted by name.")],
        extra_codes: &[TOPIC_NOT_FOUND],
        ..READ
    },
    Operation {
        id: "test_filters",
        method: "POST",
        path: "/v1/topics/{topic}/filter-tests",
        tag: "subscriptions",
        description: "This is a dry run that does not publish the message.",
        access: AccessRule::AnyTopicPermission,
        scoped_keys: ScopedKeys::Checked,
        audit: Audit::IfDeniedOrAdmin,
        body: Body::Json {
            example: r#"{"routing_key": "sports.football",
                "filter": {"routing_key": "*.football"}}"#,
        },
        success: &[(200, "The filters that match the message.")],
        extra_codes: &[FORBIDDEN, TOPIC_NOT_FOUND],
        ..WRITE
    },
    Operation {
        id: "get_subscription",
        method: "GET",
        path: "/v1/topics/{topic}/subscriptions/{subscription}",
        tag: "subscriptions",
        description: "If the creator loses the `subscribe` permission, or the `send` permission \
            on the `deliver_to` queue, the subscription becomes `suspended`. It then delivers no \
            messages, and they are retained until they expire. A creator without `subscribe` gets \
            no `stats`.",
        access: AccessRule::CreatorOrTopicOwner,
        scoped_keys: ScopedKeys::Checked,
        success: &[(200, "The subscription.")],
        response_headers: &["ETag"],
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND],
        ..READ
    },
    Operation {
        id: "update_subscription",
        method: "PATCH",
        path: "/v1/topics/{topic}/subscriptions/{subscription}",
        tag: "subscriptions",
        description: "Omitted fields are left unchanged. `filter`, `start` and `deliver_to` \
            cannot be changed.",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        body: Body::Json { example: r#"{"lease_seconds": 60}"# },
        success: &[(200, "The updated subscription.")],
        response_headers: &["ETag"],
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, PRECONDITION_FAILED],
        ..WRITE
    },
    Operation {
        id: "delete_subscription",
        method: "DELETE",
        path: "/v1/topics/{topic}/subscriptions/{subscription}",
        tag: "subscriptions",
        access: AccessRule::CreatorOrTopicOwner,
        scoped_keys: ScopedKeys::Checked,
        success: &[(204, "The subscription was deleted. Other subscriptions are not affected.")],
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, PRECONDITION_FAILED],
        ..WRITE
    },
    Operation {
        id: "put_subscription_webhook",
        method: "PUT",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/push",
        tag: "subscriptions",
        description: "Works like `put_queue_webhook`, and requires the `subscribe` permission on \
            the topic.",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        body: Body::Json { example: r#"{"url": "https://example.com/hooks/orders"}"# },
        success: &[
            (201, "The new webhook, with its signing secret."),
            (200, "The webhook, which already existed."),
        ],
        extra_codes: &[
            NOT_OWNER,
            WEBHOOKS_DISABLED,
            TOPIC_NOT_FOUND,
            SUBSCRIPTION_NOT_FOUND,
            DELIVERS_TO_QUEUE,
            QUOTA_EXCEEDED,
        ],
        ..WRITE
    },
    Operation {
        id: "get_subscription_webhook",
        method: "GET",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/push",
        tag: "subscriptions",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        success: &[(200, "The webhook, without its secret.")],
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, WEBHOOK_NOT_FOUND],
        ..READ
    },
    Operation {
        id: "delete_subscription_webhook",
        method: "DELETE",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/push",
        tag: "subscriptions",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        success: &[(204, "The webhook was deleted.")],
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, WEBHOOK_NOT_FOUND],
        ..WRITE
    },
    Operation {
        id: "browse_subscription_messages",
        method: "GET",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/messages",
        tag: "subscriptions",
        description: "Works like `browse_messages` on a queue.",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        is_routine: true,
        success: &[(200, "A page of messages, in dispatch order.")],
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE],
        ..READ
    },
    Operation {
        id: "search_subscription_messages",
        method: "POST",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/searches",
        tag: "subscriptions",
        description: "Works like `search_messages` on a queue.",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        is_routine: true,
        body: Body::Json { example: r#"{"text": "hello"}"# },
        success: &[(200, "A page of matches, and the progress of the search.")],
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND],
        // A search uses POST only to keep its text out of URLs.
        ..READ
    },
    Operation {
        id: "purge_subscription",
        method: "DELETE",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/messages",
        tag: "subscriptions",
        description: "Discards all messages published before this request, for this subscription \
            only.",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        success: &[
            (200, "The number of messages removed."),
            (202, "The purge is stored, and finishes in the background."),
        ],
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE],
        ..WRITE
    },
    Operation {
        id: "retry_subscription",
        method: "POST",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/retries",
        tag: "subscriptions",
        description: "Makes retrying messages due now instead of at the end of their backoff. \
            They keep their ids, failure counts, last errors and positions. Other messages are \
            not affected, so the request is safe to repeat while consumers are running.",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        body: Body::Json { example: r#"{"max_messages": 100}"# },
        success: &[(200, "The number of messages retried.")],
        extra_codes: &[
            NOT_OWNER,
            TOPIC_NOT_FOUND,
            SUBSCRIPTION_NOT_FOUND,
            MESSAGE_NOT_FOUND,
            DELIVERS_TO_QUEUE,
        ],
        ..WRITE
    },
    Operation {
        id: "redrive_subscription",
        method: "POST",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/redrives",
        tag: "subscriptions",
        description: "Makes dead letters ready again, oldest first, and resets their failure \
            counts. Repeat the request until `remaining_count` is 0.",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        body: Body::Json { example: r#"{"max_messages": 100}"# },
        success: &[(200, "The number of dead letters redriven.")],
        extra_codes: &[
            NOT_OWNER,
            TOPIC_NOT_FOUND,
            SUBSCRIPTION_NOT_FOUND,
            MESSAGE_NOT_FOUND,
            DELIVERS_TO_QUEUE,
        ],
        ..WRITE
    },
    Operation {
        id: "get_subscription_message",
        method: "GET",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/messages/{message_id}",
        tag: "subscriptions",
        description: "Returns the message without leasing or modifying it. The `explanation` \
            field describes why it can or cannot be delivered.",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        is_routine: true,
        success: &[(200, "The message, including its body.")],
        extra_codes: &[
            NOT_OWNER,
            TOPIC_NOT_FOUND,
            SUBSCRIPTION_NOT_FOUND,
            DELIVERS_TO_QUEUE,
            MESSAGE_NOT_FOUND,
        ],
        ..READ
    },
    Operation {
        id: "delete_subscription_message",
        method: "DELETE",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/messages/{message_id}",
        tag: "subscriptions",
        description: "Works like `delete_message` on a queue. Other subscriptions still get the \
            message.",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        is_routine: true,
        success: &[(204, "The message was deleted, or had already been deleted.")],
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, MESSAGE_NOT_FOUND],
        ..WRITE
    },
    Operation {
        id: "force_release_subscription_message",
        method: "POST",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/messages/{message_id}/releases",
        tag: "subscriptions",
        description: "Works like `force_release_message` on a queue.",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        is_routine: true,
        body: Body::Json { example: r#"{"outcome": "failed", "reason": "the consumer crashed"}"# },
        success: &[(204, "The message was released.")],
        extra_codes: &[
            NOT_OWNER,
            TOPIC_NOT_FOUND,
            SUBSCRIPTION_NOT_FOUND,
            DELIVERS_TO_QUEUE,
            MESSAGE_NOT_FOUND,
            NOT_LEASED,
        ],
        ..WRITE
    },
    Operation {
        id: "stream_subscription_messages",
        method: "GET",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/stream",
        tag: "subscriptions",
        description: "Works like `stream_messages` on a queue.",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        is_routine: true,
        is_event_stream: true,
        success: &[(200, "A stream of server-sent events.")],
        response_headers: &["X-Consumer-Id"],
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE],
        ..READ
    },
    Operation {
        id: "receive_subscription_messages",
        method: "POST",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/leases",
        tag: "subscriptions",
        description: "Works like `receive_messages` on a queue.",
        access: AccessRule::SubscriptionCreator,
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
            to: &[
                "ack_subscription_message",
                "extend_subscription_lease",
                "release_subscription_message",
            ],
            parameters: &[TOPIC, SUBSCRIPTION, RECEIPT],
        }),
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE],
        ..WRITE
    },
    Operation {
        id: "ack_subscription_message",
        method: "DELETE",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/leases/{receipt}",
        tag: "subscriptions",
        description: "A late acknowledgment succeeds unless the message has been leased again. \
            Other subscriptions are not affected.",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        audit: Audit::IfDeniedOrAdmin,
        is_routine: true,
        success: &[(204, "The message was acknowledged, or had already been acknowledged.")],
        extra_codes: &[
            NOT_OWNER,
            TOPIC_NOT_FOUND,
            SUBSCRIPTION_NOT_FOUND,
            DELIVERS_TO_QUEUE,
            LEASE_LOST,
            INVALID_RECEIPT,
        ],
        ..WRITE
    },
    Operation {
        id: "extend_subscription_lease",
        method: "PATCH",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/leases/{receipt}",
        tag: "subscriptions",
        description: "The receipt does not change.",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        audit: Audit::IfDeniedOrAdmin,
        is_routine: true,
        body: Body::Json { example: r#"{"lease_seconds": 600}"# },
        success: &[(200, "The extended lease.")],
        extra_codes: &[
            NOT_OWNER,
            TOPIC_NOT_FOUND,
            SUBSCRIPTION_NOT_FOUND,
            DELIVERS_TO_QUEUE,
            LEASE_LOST,
            INVALID_RECEIPT,
        ],
        ..WRITE
    },
    Operation {
        id: "release_subscription_message",
        method: "POST",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/leases/{receipt}/releases",
        tag: "subscriptions",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        audit: Audit::IfDeniedOrAdmin,
        is_routine: true,
        body: Body::Json { example: r#"{"outcome": "requeue"}"# },
        success: &[(204, "The message was released, or had already been released.")],
        extra_codes: &[
            NOT_OWNER,
            TOPIC_NOT_FOUND,
            SUBSCRIPTION_NOT_FOUND,
            DELIVERS_TO_QUEUE,
            LEASE_LOST,
            INVALID_RECEIPT,
        ],
        ..WRITE
    },
    Operation {
        id: "settle_subscription_messages",
        method: "POST",
        path: "/v1/topics/{topic}/subscriptions/{subscription}/settlements",
        tag: "subscriptions",
        description: "Receipts are sent in the request body, so they do not appear in URLs.",
        access: AccessRule::SubscriptionCreator,
        scoped_keys: ScopedKeys::Checked,
        audit: Audit::IfDeniedOrAdmin,
        is_routine: true,
        body: Body::Json { example: r#"{"ack": ["AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU"]}"# },
        // A batch of releases may carry a stack trace for each message.
        body_limit: BodyLimit::NodeWide,
        success: &[(200, "The result for each receipt, in request order.")],
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE],
        ..WRITE
    },
];
