//! The operations on topics and subscriptions, followed by those for stats and operators.

use super::{AccessRule, Operation, codes};

operations! {
    put_topic PUT "/v1/topics/{topic}" topics AnyUser;
        body etag [200 "The topic already exists with the requested settings.", 201 "The topic was created."]
        [ALREADY_EXISTS, CONFIG_CONFLICT, QUOTA_EXCEEDED]
        "This operation is idempotent. If the topic exists and you own or manage it, the request \
        succeeds as long as the fields that you specify match its settings.";
    list_topics GET "/v1/topics" topics AnyUser;
        [200 "A page of the topics that you can access, sorted by name."] []
        "The `stats` field is omitted unless you pass `include=stats`.";
    get_topic GET "/v1/topics/{topic}" topics AnyTopicPermission;
        etag [200 "The topic."] [FORBIDDEN, TOPIC_NOT_FOUND] "";
    update_topic PATCH "/v1/topics/{topic}" topics TopicPermission("manage");
        body etag [200 "The updated topic."]
        [FORBIDDEN, TOPIC_NOT_FOUND, PRECONDITION_FAILED]
        "Omitted fields are left unchanged. `replicas` cannot be changed.";
    delete_topic DELETE "/v1/topics/{topic}" topics TopicOwner;
        [204 "The topic, its subscriptions and their unsettled messages were deleted."]
        [NOT_OWNER, TOPIC_NOT_FOUND, NOT_EMPTY, PRECONDITION_FAILED]
        "Messages that were already delivered to queues are not affected. With \
        `messages=if_empty`, the topic is deleted only if it has no messages.";
    list_topic_schedules GET "/v1/topics/{topic}/schedules" topics TopicPermission("manage");
        [200 "The schedules, without their messages."] [FORBIDDEN, TOPIC_NOT_FOUND] "";
    put_topic_schedule PUT "/v1/topics/{topic}/schedules/{schedule}" topics TopicPermission("manage");
        body etag [201 "The new schedule.", 200 "The schedule already exists with these settings."]
        [FORBIDDEN, TOPIC_NOT_FOUND, CONFIG_CONFLICT, QUOTA_EXCEEDED]
        "Also requires `publish`. Each tick sends one message in your name, while you have both permissions.";
    get_topic_schedule GET "/v1/topics/{topic}/schedules/{schedule}" topics TopicPermission("manage");
        etag [200 "The schedule."] [FORBIDDEN, TOPIC_NOT_FOUND, SCHEDULE_NOT_FOUND] "";
    update_topic_schedule PATCH "/v1/topics/{topic}/schedules/{schedule}" topics TopicPermission("manage");
        body etag [200 "The updated schedule."] [FORBIDDEN, TOPIC_NOT_FOUND, SCHEDULE_NOT_FOUND, PRECONDITION_FAILED, QUOTA_EXCEEDED]
        "Setting any field other than `paused` also requires `publish`, and makes you the sender.";
    delete_topic_schedule DELETE "/v1/topics/{topic}/schedules/{schedule}" topics TopicPermission("manage");
        [204 "The schedule was deleted."] [FORBIDDEN, TOPIC_NOT_FOUND, SCHEDULE_NOT_FOUND, PRECONDITION_FAILED] "";
    list_topic_grants GET "/v1/topics/{topic}/grants" topics TopicOwner;
        [200 "A page of grants, including matching pattern grants."] [NOT_OWNER, TOPIC_NOT_FOUND] "";
    put_topic_grant PUT "/v1/topics/{topic}/grants/{username}" topics TopicOwner;
        body [200 "The grant."] [NOT_OWNER, TOPIC_NOT_FOUND, USER_NOT_FOUND, QUOTA_EXCEEDED]
        "Replaces the user's existing grant. By default, only the owner can publish to a topic.";
    delete_topic_grant DELETE "/v1/topics/{topic}/grants/{username}" topics TopicOwner;
        [204 "The grant was deleted or did not exist."]
        [NOT_OWNER, TOPIC_NOT_FOUND, USER_NOT_FOUND] "";

    publish_messages POST "/v1/topics/{topic}/messages" topics TopicPermission("publish");
        body [201 "At least one message was stored. The body has a result for each message."]
        [FORBIDDEN, TOPIC_NOT_FOUND, UNROUTABLE, IDEMPOTENCY_MISMATCH, QUOTA_EXCEEDED]
        "Publishing is atomic per message: it reaches either all matching subscriptions or none. A \
        topic without subscriptions does not store messages. If no message is stored, the request \
        fails.";

    put_subscription PUT "/v1/topics/{topic}/subscriptions/{subscription}" subscriptions
        TopicPermission("subscribe");
        body etag [200 "The subscription already exists with the requested settings.", 201 "The subscription was created."]
        [FORBIDDEN, TOPIC_NOT_FOUND, QUEUE_NOT_FOUND, ALREADY_EXISTS, CONFIG_CONFLICT, DRAINING, QUOTA_EXCEEDED]
        "The subscription receives all matching messages that are published after the response. \
        With `deliver_to`, the messages are moved to that queue, which requires the `send` \
        permission on it. If the subscription exists and you own it, the request succeeds as long \
        as the fields that you specify match its settings.";
    list_subscriptions GET "/v1/topics/{topic}/subscriptions" subscriptions AnyUser;
        [200 "A page of subscriptions, sorted by name."] [TOPIC_NOT_FOUND]
        "The topic's owner sees all subscriptions, and other users see only their own. The `stats` \
        field is omitted; use `get_subscription` to get it.";
    test_filters POST "/v1/topics/{topic}/filter-tests" subscriptions AnyTopicPermission;
        body [200 "The filters that match the message."] [FORBIDDEN, TOPIC_NOT_FOUND]
        "This is a dry run that does not publish the message.";
    get_subscription GET "/v1/topics/{topic}/subscriptions/{subscription}" subscriptions CreatorOrTopicOwner;
        etag [200 "The subscription."] [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND]
        "If the creator loses the `subscribe` permission, or the `send` permission on the \
        `deliver_to` queue, the subscription becomes `suspended`. It then delivers no messages, \
        and they are retained until they expire.";
    update_subscription PATCH "/v1/topics/{topic}/subscriptions/{subscription}" subscriptions
        SubscriptionCreator;
        body etag [200 "The updated subscription."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, PRECONDITION_FAILED]
        "Omitted fields are left unchanged. `filter`, `start` and `deliver_to` cannot be changed.";
    delete_subscription DELETE "/v1/topics/{topic}/subscriptions/{subscription}" subscriptions
        CreatorOrTopicOwner;
        [204 "The subscription was deleted. Other subscriptions are not affected."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, PRECONDITION_FAILED] "";
    put_subscription_webhook PUT "/v1/topics/{topic}/subscriptions/{subscription}/push" subscriptions SubscriptionCreator;
        body [201 "The new webhook, with its signing secret.", 200 "The webhook, which already existed."]
        [NOT_OWNER, WEBHOOKS_DISABLED, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE, QUOTA_EXCEEDED]
        "Works like `put_queue_webhook`, and requires the `subscribe` permission on the topic.";
    get_subscription_webhook GET "/v1/topics/{topic}/subscriptions/{subscription}/push" subscriptions SubscriptionCreator;
        [200 "The webhook, without its secret."] [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, WEBHOOK_NOT_FOUND] "";
    delete_subscription_webhook DELETE "/v1/topics/{topic}/subscriptions/{subscription}/push" subscriptions SubscriptionCreator;
        [204 "The webhook was deleted."] [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, WEBHOOK_NOT_FOUND] "";

    browse_subscription_messages
        GET "/v1/topics/{topic}/subscriptions/{subscription}/messages"
        subscriptions SubscriptionCreator;
        [200 "A page of messages, in dispatch order."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE]
        "Works like `browse_messages` on a queue.";
    purge_subscription DELETE "/v1/topics/{topic}/subscriptions/{subscription}/messages"
        subscriptions SubscriptionCreator;
        [200 "The number of messages removed."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE]
        "Discards all messages published before this request, for this subscription only.";
    retry_subscription POST "/v1/topics/{topic}/subscriptions/{subscription}/retries"
        subscriptions SubscriptionCreator;
        body [200 "The number of messages retried."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, MESSAGE_NOT_FOUND, DELIVERS_TO_QUEUE]
        "Makes retrying messages due now instead of at the end of their backoff. They keep their \
        ids, failure counts, last errors and positions. Other messages are not \
        affected, so the request is safe to repeat while consumers are running.";
    redrive_subscription POST "/v1/topics/{topic}/subscriptions/{subscription}/redrives"
        subscriptions SubscriptionCreator;
        body [200 "The number of dead letters redriven."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, MESSAGE_NOT_FOUND, DELIVERS_TO_QUEUE]
        "Makes dead letters ready again, oldest first, and resets their failure counts. Repeat the \
        request until `remaining_count` is 0.";
    get_subscription_message
        GET "/v1/topics/{topic}/subscriptions/{subscription}/messages/{message_id}"
        subscriptions SubscriptionCreator;
        [200 "The message, including its body."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE, MESSAGE_NOT_FOUND]
        "Returns the message without leasing or modifying it. The `explanation` field describes \
        why it can or cannot be delivered.";
    delete_subscription_message
        DELETE "/v1/topics/{topic}/subscriptions/{subscription}/messages/{message_id}"
        subscriptions SubscriptionCreator;
        [204 "The message was deleted, or had already been deleted."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, MESSAGE_NOT_FOUND]
        "Works like `delete_message` on a queue. Other subscriptions still get the message.";
    force_release_subscription_message
        POST "/v1/topics/{topic}/subscriptions/{subscription}/messages/{message_id}/releases"
        subscriptions SubscriptionCreator;
        body [204 "The message was released."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE, MESSAGE_NOT_FOUND, NOT_LEASED]
        "Works like `force_release_message` on a queue.";
    stream_subscription_messages GET "/v1/topics/{topic}/subscriptions/{subscription}/stream"
        subscriptions SubscriptionCreator;
        [200 "A stream of server-sent events."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE]
        "Works like `stream_messages` on a queue.";
    receive_subscription_messages POST "/v1/topics/{topic}/subscriptions/{subscription}/leases"
        subscriptions SubscriptionCreator;
        body [200 "The leased messages. The list is empty if no message was available."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE]
        "Works like `receive_messages` on a queue.";
    ack_subscription_message
        DELETE "/v1/topics/{topic}/subscriptions/{subscription}/leases/{receipt}"
        subscriptions SubscriptionCreator;
        [204 "The message was acknowledged, or had already been acknowledged."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE, LEASE_LOST,
        INVALID_RECEIPT]
        "A late acknowledgment succeeds unless the message has been leased again. Other \
        subscriptions are not affected.";
    extend_subscription_lease
        PATCH "/v1/topics/{topic}/subscriptions/{subscription}/leases/{receipt}"
        subscriptions SubscriptionCreator;
        body [200 "The extended lease."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE, LEASE_LOST,
        INVALID_RECEIPT]
        "The receipt does not change.";
    release_subscription_message
        POST "/v1/topics/{topic}/subscriptions/{subscription}/leases/{receipt}/releases"
        subscriptions SubscriptionCreator;
        body [204 "The message was released, or had already been released."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE, LEASE_LOST,
        INVALID_RECEIPT]
        "";
    settle_subscription_messages
        POST "/v1/topics/{topic}/subscriptions/{subscription}/settlements"
        subscriptions SubscriptionCreator;
        body [200 "The result for each receipt, in request order."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE]
        "Receipts are sent in the request body, so they do not appear in URLs.";

    list_stats GET "/v1/stats" stats AnyUser;
        [200 "A page of statistics for the resources that you can access."] []
        "Returns cached statistics. The nodes exchange them every 10 seconds, or every 2 seconds \
        while a client is reading them. For up-to-date counts, request the individual queue. An \
        item whose statistics change between two page requests may appear on both pages or on \
        neither.";
    get_stats_history GET "/v1/stats/history" stats AnyUser;
        [200 "The totals of all queues and subscriptions that you can access."] []
        "Each node keeps one hour of history in memory and loses it on restart. With more than \
        about 150 active queues, the resolution is reduced to limit memory use.";
    get_queue_stats_history GET "/v1/queues/{queue}/stats/history" stats AnyQueuePermission;
        [200 "The queue's statistics history."] [FORBIDDEN, QUEUE_NOT_FOUND] "";
    get_topic_stats_history GET "/v1/topics/{topic}/stats/history" stats AnyTopicPermission;
        [200 "The totals of the topic's subscriptions that you can access."] [FORBIDDEN, TOPIC_NOT_FOUND] "";
    get_subscription_stats_history GET "/v1/topics/{topic}/subscriptions/{subscription}/stats/history"
        stats CreatorOrTopicOwner;
        [200 "The subscription's statistics history."] [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND] "";

    export_definitions POST "/v1/definitions/exports" backup Admin;
        body [200 "A page of definitions."] [FORBIDDEN]
        "Together, the pages contain everything that existed before the first request and still \
        does. An OIDC token cannot export credentials.";
    import_definitions POST "/v1/definitions/imports" backup Admin;
        body [204 "The definitions are valid and, unless `dry_run` is set, were imported."]
        [FORBIDDEN, QUOTA_EXCEEDED]
        "Validates all definitions, then creates and updates them one by one. Nothing is deleted, \
        and no quota applies. The request is idempotent but not atomic, so repeat it after an \
        error. Send about 50 definitions at a time. An OIDC token cannot import definitions.";
    export_messages POST "/v1/backup/exports" backup Admin;
        body [200 "A page of messages."] [FORBIDDEN, QUEUE_NOT_FOUND, TOPIC_NOT_FOUND]
        "Reads the unsettled messages of a queue, or those of a topic's subscriptions and the ones \
        that the topic keeps. The messages are not changed.";
    import_messages POST "/v1/backup/imports" backup Admin;
        body [204 "The messages are durable."] [FORBIDDEN, QUEUE_NOT_FOUND, TOPIC_NOT_FOUND, DRAINING, QUOTA_EXCEEDED]
        "Stores exported messages with their original senders, times and states. Of all limits, \
        only `max_bytes` applies. The request is safe to repeat at any time.";
    complete_backup POST "/v1/backup/completions" backup Admin;
        [204 "The time was recorded."] [FORBIDDEN]
        "Sets the metric `tertulia_backup_last_success_timestamp_seconds` on the responding node.";

    stream_events GET "/v1/events" operations AnyUser;
        [200 "A stream of server-sent events."] []
        "`event: stats` has the current totals of `get_stats_history` as a `StatsSample` in \
        `data`, and is sent on connect and every 2 seconds. `event: cluster` has a `ClusterView`, \
        and is sent on connect and whenever it changes. `event: closing` is sent before the node \
        closes the stream. Unknown query parameters are ignored. Swagger UI cannot display \
        streams, so use `curl -N`.";
    get_cluster GET "/v1/cluster" operations AnyUser; [200 "The cluster status."] []
        "Returns the responding node's own view of the cluster, which may differ between nodes. If \
        the node cannot reach a majority, this request fails like any other authenticated \
        request, and `/readyz` reports the reason.";
    get_layout GET "/v1/cluster/layout" operations Admin; [200 "The layout."] [FORBIDDEN]
        "Returns the members that store replicas and vote, and any change in progress.";
    change_layout POST "/v1/cluster/layout/changes" operations Admin;
        body [200 "A preview of the change.", 202 "The change was committed and continues in the background."]
        [FORBIDDEN, LAYOUT_CHANGE_IN_PROGRESS, WOULD_LOSE_DATA]
        "Start a new node with an empty data directory, and get its id from `GET /v1/cluster`. Use \
        `replace` to substitute it for a lost member, or `join` to add it to the cluster. Use \
        `drain` to move a member's data to other nodes before it leaves, and `exclude` to \
        re-replicate the data of an offline member. Nodes copy their newly assigned data in the \
        background while the cluster keeps serving requests, and `GET /v1/cluster/layout` reports \
        the progress. A majority of the members must be online. A request made during a change is \
        merged into that change, so members that were lost together can be removed together. A \
        request that cannot be merged is rejected. Repeating a request has no effect. To cancel a \
        pending request, send the opposite one, such as `drain` for a `join`.";
    upgrade_cluster POST "/v1/cluster/upgrade" operations Admin;
        [200 "Every member has stored the format level."] [FORBIDDEN, UPGRADE_BLOCKED]
        "Completes an upgrade after every node has been restarted with the new version. This \
        cannot be undone: versions older than the new level no longer start. Every member, \
        including an excluded one, must confirm its support within 2 seconds. Repeating the \
        request has no effect.";
    clear_losses DELETE "/v1/cluster/losses" operations Admin;
        [204 "The reports were cleared."] [FORBIDDEN]
        "If disk corruption destroys data that has no other replica, `GET /v1/cluster` lists the \
        loss among its problems until this request clears it. Administrators also see the names \
        of the queues and topics there. The request restores nothing, and fails if a node that is \
        known to have reports does not respond.";
    check_ok_to_stop GET "/v1/cluster/nodes/{node}/ok-to-stop" operations Admin;
        [200 "The result of the check, whether positive or negative."] [FORBIDDEN, NODE_NOT_FOUND]
        "Reports what would be unavailable while the node is stopped: everything that it \
        replicates and that has no working majority without it. The responding node queries all \
        other members, and waits up to 2 seconds for them. A lagging replica counts towards a \
        majority. The check reserves nothing, so stop only one node at a time.";
    list_tasks GET "/v1/cluster/tasks" operations Admin; [200 "The node's background tasks."] [FORBIDDEN]
        "Lists only the tasks of the responding node, so query each node separately. The repair \
        task for an offline node is `failing` as long as there is data to compare with that node.";
    get_liveness GET "/livez" operations Public; [200 "The process is running."] [TOO_LARGE] "";
    get_readiness GET "/readyz" operations Public;
        [200 "The node is ready to accept requests."] [TOO_LARGE, STARTING, NOT_READY, NOT_A_MEMBER] "";
    get_metrics GET "/metrics" operations Public; [200 "The metrics, in Prometheus text format."]
        [UNAUTHENTICATED, TOO_LARGE, RATE_LIMITED, NOT_ENOUGH_REPLICAS]
        "By default, only local clients can read metrics without credentials. The \
        `http.metrics_access` setting changes this. Administrators also get metrics on user \
        quotas and usage.";
}
