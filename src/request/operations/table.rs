//! The entries of the operations table, in document order.

use super::{AccessRule, Operation};
use tertulia_types::codes;

macro_rules! operations {
    ($($id:ident $method:ident $path:literal $tag:ident $access:ident$(($permission:literal))?;
        $($flag:ident)* [$($status:literal $text:literal),*] [$($code:ident),*] $description:literal;)*) => {
        /// All operations, in document order.
        pub static OPERATIONS: &[Operation] = &[$(Operation {
            id: stringify!($id),
            method: stringify!($method),
            path: $path,
            tag: stringify!($tag),
            access: AccessRule::$access$(($permission))?,
            has_body: operations!(@ body $($flag)*),
            has_etag: operations!(@ etag $($flag)*),
            success: &[$(($status, $text)),*],
            description: $description,
            extra_codes: &[$(codes::$code),*],
        }),*];
    };
    (@ body body $($rest:ident)*) => { true };
    (@ etag etag $($rest:ident)*) => { true };
    (@ $want:ident $other:ident $($rest:ident)*) => { operations!(@ $want $($rest)*) };
    (@ $want:ident) => { false };
}

operations! {
    register_user POST "/v1/users" users OpenRegistration;
        body etag [201 "The new user."]
        [UNAUTHENTICATED, REGISTRATION_CLOSED, ALREADY_EXISTS, USER_NOT_FOUND, RATE_LIMITED]
        "While the cluster has no administrator, a user becomes one by registering with \
        `setup_token`, or by registering locally on a node that listens on a loopback address.";
    list_users GET "/v1/users" users Admin;
        [200 "A page of users, sorted by name."] [FORBIDDEN] "";
    get_current_user GET "/v1/users/me" users AnyUser;
        etag [200 "The authenticated user."] [] "";
    get_user GET "/v1/users/{username}" users SelfOrAdmin;
        etag [200 "The user."] [FORBIDDEN, USER_NOT_FOUND]
        "Unless you are an administrator, requesting another user returns 403, whether or not that \
        user exists.";
    update_user PATCH "/v1/users/{username}" users SelfOrAdmin;
        body etag [200 "The updated user."]
        [FORBIDDEN, USER_NOT_FOUND, PRECONDITION_FAILED]
        "On your own account you can change only the password, which requires `current_password`. \
        Changing the password or disabling the user revokes the user's other sessions. Changing \
        the password also revokes the user's API keys, unless `keep_api_keys` is true. If an \
        administrator revokes another user's keys in this way, that user's background work is \
        suspended, as `background_work` reports.";
    delete_user DELETE "/v1/users/{username}" users SelfOrAdmin;
        [204 "The user was deleted."] [FORBIDDEN, USER_NOT_FOUND, USER_OWNS_RESOURCES, IN_USE, PRECONDITION_FAILED, QUOTA_EXCEEDED]
        "Also deletes the user's sessions, API keys and grants. Messages that the user sent keep \
        the sender's name. The `owned` parameter applies to the user's queues, topics and \
        subscriptions. A transfer fails with `in-use` if it would suspend a subscription, end \
        a move task, or give the new owner a queue or topic that it may not create. It also \
        transfers the user's reservations, which otherwise stay in force.";
    lock_out_user POST "/v1/users/{username}/lockout" users Admin;
        [200 "The user is locked out on all nodes."] [FORBIDDEN, USER_NOT_FOUND]
        "Disables the user, revokes the password, sessions and API keys, and suspends the user's \
        webhooks, schedules, links and move tasks. To restore access, set a new password, enable \
        the user, and resume each item after reviewing it. You cannot lock out yourself.";
    list_user_work GET "/v1/users/{username}/work" users Admin;
        [200 "A page of the user's background work."] [FORBIDDEN, USER_NOT_FOUND]
        "Lists the webhooks, schedules, links and unfinished move tasks that run in the user's \
        name, including those on other owners' queues and topics. Also lists the dead-letter \
        routes that the user can change, which a revocation does not suspend.";
    resume_user_work POST "/v1/users/{username}/work/resumptions" users Admin;
        body [204 "The item was resumed, or no revocation had suspended it."]
        [FORBIDDEN, USER_NOT_FOUND, WORK_NOT_FOUND, USER_DISABLED]
        "The item continues with the user's permissions, and no longer depends on a credential \
        that was revoked. If it is paused, it stays paused.";
    list_related_grants GET "/v1/users/{username}/related-grants" users Admin;
        [200 "A page of the grants that involve the user."] [FORBIDDEN, USER_NOT_FOUND]
        "Lists the grants and pattern grants that were made by the user, to the user, or on the \
        user's queues and topics.";
    list_pattern_grants GET "/v1/users/{username}/grants" users SelfOrAdmin;
        [200 "A page of the pattern grants on the user's queues and topics."] [FORBIDDEN, USER_NOT_FOUND] "";
    put_pattern_grant PUT "/v1/users/{username}/grants/{pattern}/{grantee}" users SelfOrAdmin;
        body [200 "The grant."] [FORBIDDEN, USER_NOT_FOUND, QUOTA_EXCEEDED]
        "Applies to all queues and topics that the user owns, now or later, and whose names match \
        the pattern. Replaces the grantee's existing grant with the same pattern.";
    delete_pattern_grant DELETE "/v1/users/{username}/grants/{pattern}/{grantee}" users SelfOrAdmin;
        [204 "The grant was deleted or did not exist."] [FORBIDDEN, USER_NOT_FOUND]
        "Deletes only the grant with exactly this pattern.";
    list_reservations GET "/v1/reservations" users Admin;
        [200 "A page of reservations, with their conflicts."] [FORBIDDEN] "";
    put_reservation PUT "/v1/reservations/{pattern}" users Admin;
        body [200 "The reservation, with the existing queues and topics that conflict with it."]
        [FORBIDDEN, USER_NOT_FOUND, ALREADY_EXISTS, QUOTA_EXCEEDED]
        "From the response on, only `owner` can create queues and topics whose names match, on \
        every node. If several reservations match a name, the longest one applies. A prefix that \
        is reserved for another user fails with `already-exists`, unless that user was deleted.";
    delete_reservation DELETE "/v1/reservations/{pattern}" users Admin;
        [204 "The reservation was deleted or did not exist."] [FORBIDDEN]
        "Deletes only the reservation with exactly this pattern, and no queue or topic.";

    create_session POST "/v1/sessions" sessions Public;
        body [201 "The new session, including its token."] [BAD_CREDENTIALS, FORBIDDEN, RATE_LIMITED]
        "An unknown username and a wrong password produce the same response and take the same \
        time.";
    list_sessions GET "/v1/sessions" sessions AnyUser;
        [200 "A page of your sessions."] [] "";
    delete_current_session DELETE "/v1/sessions/current" sessions AnyUser;
        [204 "The session was revoked."] [SESSION_NOT_FOUND]
        "Revokes the session that authenticated this request. Its token stops working on all \
        nodes.";
    delete_session DELETE "/v1/sessions/{session_id}" sessions AnyUser;
        [204 "The session was revoked."] [SESSION_NOT_FOUND]
        "Revokes one of your own sessions. Its token stops working on all nodes.";
    list_user_sessions GET "/v1/users/{username}/sessions" sessions SelfOrAdmin;
        [200 "A page of the user's sessions, oldest first."] [FORBIDDEN, USER_NOT_FOUND] "";
    delete_all_user_sessions DELETE "/v1/users/{username}/sessions" sessions SelfOrAdmin;
        [204 "The sessions were revoked."] [FORBIDDEN, USER_NOT_FOUND]
        "Every session of the user stops working on all nodes, including the one that \
        authenticated this request. The user's password and API keys keep working.";
    delete_user_session DELETE "/v1/users/{username}/sessions/{session_id}" sessions SelfOrAdmin;
        [204 "The session was revoked."] [FORBIDDEN, USER_NOT_FOUND, SESSION_NOT_FOUND]
        "The session's token stops working on all nodes.";

    create_api_key POST "/v1/api-keys" api_keys AnyUser;
        body [201 "The new API key, including its secret, which is returned only once."] [USER_NOT_FOUND, QUOTA_EXCEEDED] "";
    list_api_keys GET "/v1/api-keys" api_keys AnyUser;
        [200 "A page of your API keys."] [] "";
    delete_api_key DELETE "/v1/api-keys/{api_key_id}" api_keys AnyUser;
        [204 "The API key was deleted."] [API_KEY_NOT_FOUND]
        "Deletes one of your own keys. For another user's key, use `delete_user_api_key`.";
    list_user_api_keys GET "/v1/users/{username}/api-keys" api_keys SelfOrAdmin;
        [200 "A page of the user's API keys, oldest first."] [FORBIDDEN, USER_NOT_FOUND] "";
    delete_all_user_api_keys DELETE "/v1/users/{username}/api-keys" api_keys SelfOrAdmin;
        [204 "The API keys were deleted."] [FORBIDDEN, USER_NOT_FOUND]
        "Every API key of the user stops working on all nodes, including the one that \
        authenticated this request. The user's password and sessions keep working. If an \
        administrator makes the request, it also suspends the user's webhooks, schedules, links \
        and move tasks: see `list_user_work`.";
    delete_user_api_key DELETE "/v1/users/{username}/api-keys/{api_key_id}" api_keys SelfOrAdmin;
        [204 "The API key was deleted."] [FORBIDDEN, USER_NOT_FOUND, API_KEY_NOT_FOUND]
        "The key stops working on all nodes. Keys that were created with it keep working.";

    put_queue PUT "/v1/queues/{queue}" queues AnyUser;
        body etag [200 "The queue already exists with the requested settings.", 201 "The queue was created."]
        [ALREADY_EXISTS, CONFIG_CONFLICT, DRAINING, QUOTA_EXCEEDED]
        "This operation is idempotent, so applications can declare their queues on every startup. \
        If the queue exists and you own or manage it, the request succeeds as long as the fields \
        that you specify match its settings. If another user owns it, `owner`, your credential or \
        a reservation must also name that user.";
    list_queues GET "/v1/queues" queues AnyUser;
        [200 "A page of the queues that you can access, sorted by name."] []
        "The `stats` field is omitted unless you pass `include=stats`.";
    get_queue GET "/v1/queues/{queue}" queues AnyQueuePermission;
        etag [200 "The queue."] [FORBIDDEN, QUEUE_NOT_FOUND] "";
    update_queue PATCH "/v1/queues/{queue}" queues QueuePermission("manage");
        body etag [200 "The updated queue."]
        [FORBIDDEN, NOT_OWNER, QUEUE_NOT_FOUND, PRECONDITION_FAILED]
        "Omitted fields are left unchanged. `ordering` and `replicas` cannot be changed. If the queue \
        has a `dead_letter_queue` after the change, changing it or any setting that affects when \
        messages become dead letters also requires `receive`. Only the owner can change `idle_seconds`.";
    update_queue_tags PATCH "/v1/queues/{queue}/tags" queues QueuePermission("manage");
        body etag [200 "The updated queue."] [FORBIDDEN, QUEUE_NOT_FOUND, PRECONDITION_FAILED]
        "Other tags are left unchanged, even if they are being changed concurrently.";
    delete_queue DELETE "/v1/queues/{queue}" queues QueueOwner;
        [202 "The queue is draining and will be deleted when its last message is settled.",
        204 "The queue and its messages were deleted."]
        [NOT_OWNER, QUEUE_NOT_FOUND, NOT_EMPTY, IN_USE, PRECONDITION_FAILED]
        "The `messages` parameter controls what happens to remaining messages. `discard` deletes \
        them immediately and permanently. `drain` rejects new messages and keeps delivering until \
        the last message is settled. `if_empty` deletes the queue only if it is empty. \
        `discard` also deletes the subscriptions that deliver to the queue, with their messages. \
        The other two fail with `in-use` while there are such subscriptions.";
    purge_queue DELETE "/v1/queues/{queue}/messages" queues QueuePermission("manage");
        [200 "The number of messages removed.", 202 "The purge is stored, and finishes in the background."]
        [FORBIDDEN, QUEUE_NOT_FOUND]
        "Removes every message whose send was acknowledged before this request, including leased \
        messages, delayed messages and dead letters. Messages sent after the response are not \
        affected. The deduplication keys of earlier sends can be used again.";
    retry_queue POST "/v1/queues/{queue}/retries" queues QueuePermission("manage");
        body [200 "The number of messages retried."]
        [FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND]
        "Makes retrying messages due now instead of at the end of their backoff. They keep their \
        ids, failure counts, last errors and positions. Other messages are not \
        affected, so the request is safe to repeat while consumers are running.";
    redrive_queue POST "/v1/queues/{queue}/redrives" queues QueuePermission("manage");
        body [200 "The number of dead letters redriven."]
        [FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DRAINING,
        QUOTA_EXCEEDED]
        "Makes dead letters deliverable again, oldest first, and resets their failure counts. \
        Messages that were dead-lettered in this queue become ready again. If this is a \
        dead-letter queue, its dead letters return to their source queue or subscription with new \
        ids, which requires `receive` on this queue and permission to send to the source. Repeat \
        the request until `remaining_count` is 0. To limit the rate, adjust `max_messages` and the delay between \
        requests. As with a move, a failure can leave a returned message in both queues.";
    move_messages POST "/v1/queues/{queue}/moves" queues QueuePermission("manage");
        body [200 "The number of messages moved."]
        [FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND, DRAINING, QUOTA_EXCEEDED]
        "Moves messages to another queue with the same owner. Also requires `receive` on the \
        source queue and `send` on the destination. A moved message gets a new id and keeps its \
        sender, its content, and its remaining delay and time to live. A dead letter becomes an \
        ordinary message. A message is skipped, and counted in `skipped_count`, if it is leased, \
        if its size or delay exceeds the destination's limits, or if an earlier message in its \
        group was skipped. Each message is leased, copied and acknowledged, so a consumer cannot \
        receive it during the move. It ends up in both queues only if a failure interrupts the \
        move after the copy. Repeat the request until `remaining_count` is 0. After a failed request, \
        its messages may be skipped for about 30 seconds, because they are still leased.";
    start_move_task POST "/v1/queues/{queue}/move-tasks" queues QueuePermission("manage");
        body [201 "The new task."] [FORBIDDEN, QUEUE_NOT_FOUND, DRAINING, MOVE_TASK_RUNNING]
        "Moves the messages that are now in the queue in the background, like repeated requests to \
        `/moves`. Without `to`, it returns the messages of a dead-letter queue to their sources. \
        Also requires `receive` on this queue and `send` on the destination. The task fails if \
        your credential or permissions end, and cannot be started with an OIDC token.";
    list_move_tasks GET "/v1/queues/{queue}/move-tasks" queues QueuePermission("manage");
        [200 "The ten most recent tasks, newest first."] [FORBIDDEN, QUEUE_NOT_FOUND] "";
    cancel_move_task DELETE "/v1/queues/{queue}/move-tasks/{task_id}" queues QueuePermission("manage");
        [200 "The task, which is no longer running."] [FORBIDDEN, QUEUE_NOT_FOUND, MOVE_TASK_NOT_FOUND]
        "Moved messages stay in their destination, and a batch that is in progress finishes. A \
        task that has already ended is not changed.";
    list_queue_schedules GET "/v1/queues/{queue}/schedules" queues QueuePermission("manage");
        [200 "The schedules, without their messages."] [FORBIDDEN, QUEUE_NOT_FOUND] "";
    put_queue_schedule PUT "/v1/queues/{queue}/schedules/{schedule}" queues QueuePermission("manage");
        body etag [201 "The new schedule.", 200 "The schedule already exists with these settings."]
        [FORBIDDEN, QUEUE_NOT_FOUND, CONFIG_CONFLICT, DRAINING, QUOTA_EXCEEDED]
        "Also requires `send`. Each tick sends one message in your name, while you have both permissions.";
    get_queue_schedule GET "/v1/queues/{queue}/schedules/{schedule}" queues QueuePermission("manage");
        etag [200 "The schedule."] [FORBIDDEN, QUEUE_NOT_FOUND, SCHEDULE_NOT_FOUND] "";
    update_queue_schedule PATCH "/v1/queues/{queue}/schedules/{schedule}" queues QueuePermission("manage");
        body etag [200 "The updated schedule."] [FORBIDDEN, QUEUE_NOT_FOUND, SCHEDULE_NOT_FOUND, PRECONDITION_FAILED, QUOTA_EXCEEDED]
        "Setting any field other than `paused` also requires `send`, and makes you the sender.";
    run_queue_schedule POST "/v1/queues/{queue}/schedules/{schedule}/runs" queues QueuePermission("manage");
        [201 "The message was stored."]
        [FORBIDDEN, QUEUE_NOT_FOUND, SCHEDULE_NOT_FOUND, DRAINING, IDEMPOTENCY_MISMATCH, QUOTA_EXCEEDED]
        "Also requires `send`. Sends the message once in your name, even if the schedule is paused \
        or suspended, unless it awaits an administrator's review. \
        This is not a tick: the message has no `scheduled_at`, and neither `next_at` \
        nor `last_outcome` changes.";
    delete_queue_schedule DELETE "/v1/queues/{queue}/schedules/{schedule}" queues QueuePermission("manage");
        [204 "The schedule was deleted."] [FORBIDDEN, QUEUE_NOT_FOUND, SCHEDULE_NOT_FOUND, PRECONDITION_FAILED] "";
    put_queue_webhook PUT "/v1/queues/{queue}/push" queues QueuePermission("manage");
        body [201 "The new webhook, with its signing secret.", 200 "The webhook, which already existed."]
        [FORBIDDEN, WEBHOOKS_DISABLED, QUEUE_NOT_FOUND, QUOTA_EXCEEDED]
        "Also requires `receive`, and pushes messages only while you have both permissions. A new \
        URL first gets `{\"type\": \"webhook.challenge\", \"challenge\": \"VALUE\"}`, and must respond \
        within 5 seconds with `VALUE` as the whole body. Requests are signed as Standard Webhooks \
        specifies. A 2xx response acknowledges the message, except that 202 leaves it leased for \
        you to settle, unless `ack_on_202` is set. A 429 or 503 with `Retry-After` delays it. \
        Anything else is a failed delivery.";
    get_queue_webhook GET "/v1/queues/{queue}/push" queues QueuePermission("manage");
        [200 "The webhook, without its secret."] [FORBIDDEN, QUEUE_NOT_FOUND, WEBHOOK_NOT_FOUND] "";
    delete_queue_webhook DELETE "/v1/queues/{queue}/push" queues QueuePermission("manage");
        [204 "The webhook was deleted."] [FORBIDDEN, QUEUE_NOT_FOUND, WEBHOOK_NOT_FOUND]
        "Requests that are in progress finish, and all other messages stay in the queue.";
    list_queue_grants GET "/v1/queues/{queue}/grants" queues QueueOwner;
        [200 "A page of grants, including matching pattern grants."] [NOT_OWNER, QUEUE_NOT_FOUND] "";
    put_queue_grant PUT "/v1/queues/{queue}/grants/{username}" queues QueueOwner;
        body [200 "The grant."] [NOT_OWNER, QUEUE_NOT_FOUND, USER_NOT_FOUND, QUOTA_EXCEEDED]
        "Replaces the user's existing grant. An API key can grant only the permissions that are in \
        its scopes.";
    delete_queue_grant DELETE "/v1/queues/{queue}/grants/{username}" queues QueueOwner;
        [204 "The grant was deleted or did not exist."]
        [NOT_OWNER, QUEUE_NOT_FOUND, USER_NOT_FOUND] "";

    send_messages POST "/v1/queues/{queue}/messages" messages QueuePermission("send");
        body [201 "At least one message was stored. The body has a result for each message."]
        [FORBIDDEN, QUEUE_NOT_FOUND, DRAINING, IDEMPOTENCY_MISMATCH, QUOTA_EXCEEDED]
        "With `quorum` durability, the request returns once a majority of the replicas has \
        persisted the messages. With `all`, it also waits up to 5 seconds for the remaining \
        replicas. If no message is stored, the request fails with the error of its first message. \
        To retry safely, send the same `Idempotency-Key`: messages that are already stored are \
        reported as `duplicate` with their original ids, and the rest are stored.";
    browse_messages GET "/v1/queues/{queue}/messages" messages QueuePermission("browse");
        [200 "A page of messages, in dispatch order."] [FORBIDDEN, QUEUE_NOT_FOUND]
        "Lists messages without leasing or modifying them. The pages include every message whose \
        send was acknowledged before the first page was requested and that is still in the queue. \
        If a majority of the replicas cannot confirm this, the request fails with 503. Each page \
        scans at most 8 MiB of message bodies, so a page can be shorter than requested, or even \
        empty, and still have a next page.";
    send_raw_message POST "/v1/queues/{queue}/raw-messages" messages QueuePermission("send");
        body [201 "The message was stored. The body has its result."]
        [FORBIDDEN, QUEUE_NOT_FOUND, DRAINING, IDEMPOTENCY_MISMATCH, QUOTA_EXCEEDED]
        "Like `send_messages`, but the request body is a single message, which keeps the \
        request's `Content-Type`. Consumers get it in `body_base64` if that is \
        `application/octet-stream` or if it is not valid UTF-8, and otherwise in `body`. A browser \
        needs a Bearer token to use a content type that a form can send, such as `text/plain`.";
    search_messages POST "/v1/queues/{queue}/searches" messages QueuePermission("browse");
        body [200 "A page of matches, and the progress of the search."] [FORBIDDEN, QUEUE_NOT_FOUND]
        "Scans the queue and then its dead-letter queue, without leasing or modifying messages. The \
        dead-letter queue requires its own `browse` permission. Each request scans for about a \
        quarter of a second. Repeat it with `next_cursor` until there is none, or stop to cancel the \
        search. After a 503, retry with the same cursor. A `complete` search has covered every \
        message that was confirmed before it started and is still stored, in any state. \
        Acknowledged messages are not kept.";
    get_message GET "/v1/queues/{queue}/messages/{message_id}" messages QueuePermission("browse");
        [200 "The message, including its body."] [FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND]
        "Returns the message without leasing or modifying it. The `explanation` field describes \
        why it can or cannot be delivered.";
    delete_message DELETE "/v1/queues/{queue}/messages/{message_id}" messages QueuePermission("manage");
        [204 "The message was deleted, or had already been deleted."]
        [FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND]
        "Deletes the message, even if it is delayed or leased. An unknown id is not an error; only \
        a malformed id returns `message-not-found`.";
    reschedule_message PATCH "/v1/queues/{queue}/messages/{message_id}" messages QueuePermission("manage");
        body [200 "The new delivery time."]
        [FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND, NOT_DELAYED]
        "Applies only to a delayed or retrying message. The message keeps its id, its failure \
        count and its position, and its retention period starts at the new time. A \
        message that was redriven in place can be made due now, but not postponed. If two \
        requests run concurrently, the one that finishes last sets the time. If the queue moves \
        expired messages to a dead-letter queue, a time in the future also requires `receive`.";
    force_release_message POST "/v1/queues/{queue}/messages/{message_id}/releases" messages QueuePermission("manage");
        body [204 "The message was released."]
        [FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND, NOT_LEASED]
        "Works like `release_message` but does not need the receipt. Use it when a consumer has \
        crashed or is stuck. If that consumer is still running, it may process the message \
        concurrently with the next consumer, and its receipt fails with `lease-lost`. Retrying \
        this request may revoke the next consumer's lease. If the queue has a dead-letter queue, a \
        release that counts as a failure also requires `receive`. So does a release with a delay, \
        if `dead_letter_expired` is set too.";
    receive_messages POST "/v1/queues/{queue}/leases" messages QueuePermission("receive");
        body [200 "The leased messages. The list is empty if no message was available."]
        [FORBIDDEN, QUEUE_NOT_FOUND]
        "Each message is leased to you. If you do not settle it before the lease expires, it \
        becomes ready again. A response contains at most 8 MiB of message bodies, except that a \
        single larger message is still returned. While `max_in_flight` messages are leased, no \
        message is available, and a long poll waits for a lease to end. `max_in_flight_per_group` \
        and `rate_limit_messages` also hold messages back without an error. Messages with a higher \
        `priority` are returned first. A busy consumer can settle its previous messages in the \
        same request, with `settlements`.";
    stream_messages GET "/v1/queues/{queue}/stream" messages QueuePermission("receive");
        [200 "A stream of server-sent events."] [FORBIDDEN, QUEUE_NOT_FOUND]
        "Pushes messages as they become ready. Each `event: message` has one `ReceivedMessage` as \
        JSON in `data` and the message id in `id`. The node sends a comment every 15 seconds, and \
        `event: closing` before it closes the stream. Settle the messages with the endpoints \
        below. At most `max_in_flight` messages are unsettled at a time. While the connection is \
        open, the broker renews their leases for up to `max_renewal_seconds`. Call \
        `cancel_consumer` before you disconnect. Otherwise a sole unsettled message counts as a \
        failure, and several are requeued and then pushed one at a time. Unknown query parameters \
        are ignored. Swagger UI cannot display streams, so use `curl -N`.";
    cancel_consumer DELETE "/v1/consumers/{consumer_id}" messages AnyUser;
        [204 "No more messages will be pushed."] [CONSUMER_NOT_FOUND]
        "Works through any node, but only for the user who opened the event stream. The broker \
        keeps renewing the leases of the stream's unsettled messages, and ends the stream once \
        they are settled. If you disconnect earlier, they are requeued without a failure.";
    ack_message DELETE "/v1/queues/{queue}/leases/{receipt}" messages QueuePermission("receive");
        [204 "The message was acknowledged, or had already been acknowledged."]
        [FORBIDDEN, QUEUE_NOT_FOUND, LEASE_LOST, INVALID_RECEIPT]
        "A late acknowledgment succeeds unless the message has been leased again.";
    extend_lease PATCH "/v1/queues/{queue}/leases/{receipt}" messages QueuePermission("receive");
        body [200 "The extended lease."]
        [FORBIDDEN, QUEUE_NOT_FOUND, LEASE_LOST, INVALID_RECEIPT]
        "The receipt does not change.";
    release_message POST "/v1/queues/{queue}/leases/{receipt}/releases" messages QueuePermission("receive");
        body [204 "The message was released, or had already been released."]
        [FORBIDDEN, QUEUE_NOT_FOUND, LEASE_LOST, INVALID_RECEIPT] "";
    settle_messages POST "/v1/queues/{queue}/settlements" messages QueuePermission("receive");
        body [200 "The result for each receipt, in request order."] [FORBIDDEN, QUEUE_NOT_FOUND]
        "Each item succeeds or fails on its own. An item with an invalid field gets the status \
        `invalid`, and fails the request only if all items have one. Receipts are sent in the \
        request body, so they do not appear in URLs.";
    put_topic PUT "/v1/topics/{topic}" topics AnyUser;
        body etag [200 "The topic already exists with the requested settings.", 201 "The topic was created."]
        [ALREADY_EXISTS, CONFIG_CONFLICT, QUOTA_EXCEEDED]
        "This operation is idempotent. If the topic exists and you own or manage it, the request \
        succeeds as long as the fields that you specify match its settings. If another user owns \
        it, `owner`, your credential or a reservation must also name that user.";
    list_topics GET "/v1/topics" topics AnyUser;
        [200 "A page of the topics that you can access, sorted by name."] []
        "The `stats` field is omitted unless you pass `include=stats`.";
    get_topic GET "/v1/topics/{topic}" topics AnyTopicPermission;
        etag [200 "The topic."] [FORBIDDEN, TOPIC_NOT_FOUND] "";
    update_topic PATCH "/v1/topics/{topic}" topics TopicPermission("manage");
        body etag [200 "The updated topic."]
        [FORBIDDEN, TOPIC_NOT_FOUND, PRECONDITION_FAILED]
        "Omitted fields are left unchanged. `replicas` cannot be changed.";
    update_topic_tags PATCH "/v1/topics/{topic}/tags" topics TopicPermission("manage");
        body etag [200 "The updated topic."] [FORBIDDEN, TOPIC_NOT_FOUND, PRECONDITION_FAILED]
        "Other tags are left unchanged, even if they are being changed concurrently.";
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
    run_topic_schedule POST "/v1/topics/{topic}/schedules/{schedule}/runs" topics TopicPermission("manage");
        [201 "The message was stored."]
        [FORBIDDEN, TOPIC_NOT_FOUND, SCHEDULE_NOT_FOUND, IDEMPOTENCY_MISMATCH, QUOTA_EXCEEDED]
        "Also requires `publish`. Sends the message once in your name, even if the schedule is paused \
        or suspended, unless it awaits an administrator's review. \
        This is not a tick: the message has no `scheduled_at`, and neither `next_at` \
        nor `last_outcome` changes.";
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
    publish_raw_message POST "/v1/topics/{topic}/raw-messages" topics TopicPermission("publish");
        body [201 "The message was stored. The body has its result."]
        [FORBIDDEN, TOPIC_NOT_FOUND, UNROUTABLE, IDEMPOTENCY_MISMATCH, QUOTA_EXCEEDED]
        "Like `publish_messages`, but the request body is a single message, as in \
        `send_raw_message`.";

    put_subscription PUT "/v1/topics/{topic}/subscriptions/{subscription}" subscriptions
        TopicPermission("subscribe");
        body etag [200 "The subscription already exists with the requested settings.", 201 "The subscription was created."]
        [FORBIDDEN, TOPIC_NOT_FOUND, QUEUE_NOT_FOUND, ALREADY_EXISTS, CONFIG_CONFLICT, DRAINING, QUOTA_EXCEEDED]
        "The subscription receives all matching messages that are published after the response. \
        With `deliver_to`, the messages are moved to that queue, which requires the `send` \
        permission on it, and also `manage` if another user owns it. \
        If the subscription exists and you own it, the request succeeds as long \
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
    search_subscription_messages POST "/v1/topics/{topic}/subscriptions/{subscription}/searches"
        subscriptions SubscriptionCreator;
        body [200 "A page of matches, and the progress of the search."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND]
        "Works like `search_messages` on a queue.";
    purge_subscription DELETE "/v1/topics/{topic}/subscriptions/{subscription}/messages"
        subscriptions SubscriptionCreator;
        [200 "The number of messages removed.", 202 "The purge is stored, and finishes in the background."]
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

    list_workers GET "/v1/workers" stats AnyUser;
        [200 "A page of the workers whose queues or subscriptions you can browse, sorted by name."] []
        "A consumer is listed if it sends the header `X-Worker-Name` when it receives, settles or \
        opens a stream or WebSocket. The optional header `X-Worker-Id` distinguishes processes with \
        the same name. Each has 1 to 128 printable ASCII characters. The list is kept in memory, and \
        may be 2 seconds old. An offline worker is removed after 10 minutes, unless it holds a lease.";
    list_queue_workers GET "/v1/queues/{queue}/workers" stats QueuePermission("browse");
        [200 "A page of the queue's workers, sorted by name."] [FORBIDDEN, QUEUE_NOT_FOUND]
        "Works like `list_workers`. Each worker includes its other sources that you can browse.";
    list_subscription_workers GET "/v1/topics/{topic}/subscriptions/{subscription}/workers"
        stats SubscriptionCreator;
        [200 "A page of the subscription's workers, sorted by name."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND]
        "Works like `list_queue_workers`.";
    record_queue_heartbeat POST "/v1/queues/{queue}/heartbeats" messages QueuePermission("receive");
        body [200 "The number of receipts that were accepted."] [FORBIDDEN, QUEUE_NOT_FOUND]
        "Keeps the worker named in `X-Worker-Name` from appearing as `offline` in `list_workers` \
        while it is too busy to receive. Send one every 10 seconds. A heartbeat does not extend \
        leases, and writes nothing to disk.";
    record_subscription_heartbeat POST "/v1/topics/{topic}/subscriptions/{subscription}/heartbeats"
        subscriptions SubscriptionCreator;
        body [200 "The number of receipts that were accepted."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE]
        "Works like `record_queue_heartbeat`.";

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
        "Stores exported messages with their original senders, times and states. Quotas and \
        size limits do not apply. The request is safe to repeat at any time.";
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
