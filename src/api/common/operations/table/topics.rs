//! The operations for topics, and their schedules and grants.

use super::{ALL_USERS, READ, ROUTING_HEADERS, SEND_EXAMPLES, TOPIC, WRITE};
use crate::operations::{AccessRule, Audit, Body, BodyLimit, Links, Operation, ScopedKeys};
use tertulia_api_types::codes::{
    ALREADY_EXISTS, CONFIG_CONFLICT, FORBIDDEN, IDEMPOTENCY_MISMATCH, NOT_EMPTY, NOT_OWNER,
    PRECONDITION_FAILED, QUOTA_EXCEEDED, SCHEDULE_NOT_FOUND, TOPIC_NOT_FOUND, UNROUTABLE,
    USER_NOT_FOUND,
};

pub(super) const OPERATIONS: &[Operation] = &[
    Operation {
        id: "put_topic",
        method: "PUT",
        path: "/v1/topics/{topic}",
        tag: "topics",
        description: "This operation is idempotent. If the topic exists and you own or manage it, \
            the request succeeds as long as the fields that you specify match its settings. If \
            another user owns it, `owner`, your credential or a reservation must also name that \
            user.",
        access: AccessRule::AnyUser,
        scoped_keys: ScopedKeys::Checked,
        body: Body::Json { example: "{}" },
        success: &[
            (200, "The topic already exists with the requested settings."),
            (201, "The topic was created."),
        ],
        response_headers: &["ETag"],
        links: Some(Links { to: &["publish_messages"], parameters: &[TOPIC] }),
        extra_codes: &[ALREADY_EXISTS, CONFIG_CONFLICT, QUOTA_EXCEEDED],
        ..WRITE
    },
    Operation {
        id: "list_topics",
        method: "GET",
        path: "/v1/topics",
        tag: "topics",
        description: "The `stats` field is omitted unless you pass `include=stats`.",
        access: AccessRule::AnyUser,
        scoped_keys: ScopedKeys::Filtered,
        success: &[(200, "A page of the topics that you can access, sorted by name.")],
        ..READ
    },
    Operation {
        id: "get_topic",
        method: "GET",
        path: "/v1/topics/{topic}",
        tag: "topics",
        access: AccessRule::AnyTopicPermission,
        scoped_keys: ScopedKeys::Checked,
        success: &[(200, "The topic.")],
        response_headers: &["ETag"],
        extra_codes: &[FORBIDDEN, TOPIC_NOT_FOUND],
        ..READ
    },
    Operation {
        id: "update_topic",
        method: "PATCH",
        path: "/v1/topics/{topic}",
        tag: "topics",
        description: "Omitted fields are left unchanged. `replicas` cannot be changed.",
        access: AccessRule::TopicPermission("manage"),
        scoped_keys: ScopedKeys::Checked,
        body: Body::Json { example: r#"{"retention_seconds": 86400}"# },
        success: &[(200, "The updated topic.")],
        response_headers: &["ETag"],
        extra_codes: &[FORBIDDEN, TOPIC_NOT_FOUND, PRECONDITION_FAILED],
        ..WRITE
    },
    Operation {
        id: "update_topic_tags",
        method: "PATCH",
        path: "/v1/topics/{topic}/tags",
        tag: "topics",
        description: "Other tags are left unchanged, even if they are being changed concurrently.",
        access: AccessRule::TopicPermission("manage"),
        scoped_keys: ScopedKeys::Checked,
        body: Body::Json { example: r#"{"set": {"team": "billing"}, "remove": ["draft"]}"# },
        success: &[(200, "The updated topic.")],
        response_headers: &["ETag"],
        extra_codes: &[FORBIDDEN, TOPIC_NOT_FOUND, PRECONDITION_FAILED],
        ..WRITE
    },
    Operation {
        id: "delete_topic",
        method: "DELETE",
        path: "/v1/topics/{topic}",
        tag: "topics",
        description: "Messages that were already delivered to queues are not affected. With \
            `messages=if_empty`, the topic is deleted only if it has no messages.",
        access: AccessRule::TopicOwner,
        scoped_keys: ScopedKeys::Checked,
        success: &[(
            204,
            "The topic, its subscriptions and their unsettled messages were deleted.",
        )],
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND, NOT_EMPTY, PRECONDITION_FAILED],
        ..WRITE
    },
    Operation {
        id: "list_topic_schedules",
        method: "GET",
        path: "/v1/topics/{topic}/schedules",
        tag: "topics",
        access: AccessRule::TopicPermission("manage"),
        scoped_keys: ScopedKeys::Checked,
        success: &[(200, "The schedules, without their messages.")],
        extra_codes: &[FORBIDDEN, TOPIC_NOT_FOUND],
        ..READ
    },
    Operation {
        id: "put_topic_schedule",
        method: "PUT",
        path: "/v1/topics/{topic}/schedules/{schedule}",
        tag: "topics",
        description: "Also requires `publish`. Each tick sends one message in your name, while \
            you have both permissions.",
        access: AccessRule::TopicPermission("manage"),
        scoped_keys: ScopedKeys::Checked,
        body: Body::Json {
            example: r#"{"cron": "0 3 * * *", "time_zone": "Europe/Madrid",
                "message": {"body": "report"}}"#,
        },
        success: &[
            (201, "The new schedule."),
            (200, "The schedule already exists with these settings."),
        ],
        response_headers: &["ETag"],
        extra_codes: &[FORBIDDEN, TOPIC_NOT_FOUND, CONFIG_CONFLICT, QUOTA_EXCEEDED],
        ..WRITE
    },
    Operation {
        id: "get_topic_schedule",
        method: "GET",
        path: "/v1/topics/{topic}/schedules/{schedule}",
        tag: "topics",
        access: AccessRule::TopicPermission("manage"),
        scoped_keys: ScopedKeys::Checked,
        success: &[(200, "The schedule.")],
        response_headers: &["ETag"],
        extra_codes: &[FORBIDDEN, TOPIC_NOT_FOUND, SCHEDULE_NOT_FOUND],
        ..READ
    },
    Operation {
        id: "update_topic_schedule",
        method: "PATCH",
        path: "/v1/topics/{topic}/schedules/{schedule}",
        tag: "topics",
        description: "Setting any field other than `paused` also requires `publish`, and makes \
            you the sender.",
        access: AccessRule::TopicPermission("manage"),
        scoped_keys: ScopedKeys::Checked,
        body: Body::Json { example: r#"{"paused": false}"# },
        success: &[(200, "The updated schedule.")],
        response_headers: &["ETag"],
        extra_codes: &[
            FORBIDDEN,
            TOPIC_NOT_FOUND,
            SCHEDULE_NOT_FOUND,
            PRECONDITION_FAILED,
            QUOTA_EXCEEDED,
        ],
        ..WRITE
    },
    Operation {
        id: "run_topic_schedule",
        method: "POST",
        path: "/v1/topics/{topic}/schedules/{schedule}/runs",
        tag: "topics",
        description: "Also requires `publish`. Sends the message once in your name, even if the \
            schedule is paused or suspended, unless it awaits an administrator's review. This is \
            not a tick: the message has no `scheduled_at`, and neither `next_at` nor \
            `last_outcome` changes.",
        access: AccessRule::TopicPermission("manage"),
        scoped_keys: ScopedKeys::Checked,
        success: &[(201, "The message was stored.")],
        extra_codes: &[
            FORBIDDEN,
            TOPIC_NOT_FOUND,
            SCHEDULE_NOT_FOUND,
            IDEMPOTENCY_MISMATCH,
            QUOTA_EXCEEDED,
        ],
        ..WRITE
    },
    Operation {
        id: "delete_topic_schedule",
        method: "DELETE",
        path: "/v1/topics/{topic}/schedules/{schedule}",
        tag: "topics",
        access: AccessRule::TopicPermission("manage"),
        scoped_keys: ScopedKeys::Checked,
        success: &[(204, "The schedule was deleted.")],
        extra_codes: &[FORBIDDEN, TOPIC_NOT_FOUND, SCHEDULE_NOT_FOUND, PRECONDITION_FAILED],
        ..WRITE
    },
    Operation {
        id: "list_topic_grants",
        method: "GET",
        path: "/v1/topics/{topic}/grants",
        tag: "topics",
        access: AccessRule::TopicOwner,
        scoped_keys: ScopedKeys::Checked,
        success: &[(200, "A page of grants, including matching pattern grants.")],
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND],
        ..READ
    },
    Operation {
        id: "put_topic_grant",
        method: "PUT",
        path: "/v1/topics/{topic}/grants/{username}",
        tag: "topics",
        description: "Replaces the user's existing grant. By default, only the owner can publish \
            to a topic.",
        access: AccessRule::TopicOwner,
        scoped_keys: ScopedKeys::Checked,
        body: Body::Json { example: r#"{"permissions": ["publish", "subscribe"]}"# },
        path_examples: &[ALL_USERS],
        success: &[(200, "The grant.")],
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND, USER_NOT_FOUND, QUOTA_EXCEEDED],
        ..WRITE
    },
    Operation {
        id: "delete_topic_grant",
        method: "DELETE",
        path: "/v1/topics/{topic}/grants/{username}",
        tag: "topics",
        access: AccessRule::TopicOwner,
        scoped_keys: ScopedKeys::Checked,
        path_examples: &[ALL_USERS],
        success: &[(204, "The grant was deleted or did not exist.")],
        extra_codes: &[NOT_OWNER, TOPIC_NOT_FOUND, USER_NOT_FOUND],
        ..WRITE
    },
    Operation {
        id: "publish_messages",
        method: "POST",
        path: "/v1/topics/{topic}/messages",
        tag: "topics",
        description: "Publishing is atomic per message: it reaches either all matching \
            subscriptions or none. A topic without subscriptions does not store messages. If no \
            message is stored, the request fails.",
        access: AccessRule::TopicPermission("publish"),
        scoped_keys: ScopedKeys::Checked,
        audit: Audit::IfDeniedOrAdmin,
        is_routine: true,
        body: Body::Json {
            example: r#"{"messages": [{"body": "goal", "routing_key": "sports.football"}]}"#,
        },
        body_limit: BodyLimit::NodeWide,
        extra_examples: SEND_EXAMPLES,
        success: &[(
            201,
            "At least one message was stored. The body has a result for each message.",
        )],
        response_headers: ROUTING_HEADERS,
        extra_codes: &[
            FORBIDDEN,
            TOPIC_NOT_FOUND,
            UNROUTABLE,
            IDEMPOTENCY_MISMATCH,
            QUOTA_EXCEEDED,
        ],
        ..WRITE
    },
    Operation {
        id: "publish_raw_message",
        method: "POST",
        path: "/v1/topics/{topic}/raw-messages",
        tag: "topics",
        description: "Like `publish_messages`, but the request body is a single message, as in \
            `send_raw_message`.",
        access: AccessRule::TopicPermission("publish"),
        scoped_keys: ScopedKeys::Checked,
        audit: Audit::IfDeniedOrAdmin,
        is_routine: true,
        body: Body::RawMessage { example: r#"{"drink": "tea"}"# },
        body_limit: BodyLimit::NodeWide,
        success: &[(201, "The message was stored. The body has its result.")],
        response_headers: ROUTING_HEADERS,
        extra_codes: &[
            FORBIDDEN,
            TOPIC_NOT_FOUND,
            UNROUTABLE,
            IDEMPOTENCY_MISMATCH,
            QUOTA_EXCEEDED,
        ],
        ..WRITE
    },
];
