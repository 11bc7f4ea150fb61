//! The rows of the table of operations, in the document's order.

use super::{AccessRule, Operation};
use crate::codes;

macro_rules! operations {
    ($($id:ident $method:ident $path:literal $tag:ident $access:expr;
        $($flag:ident)* [$($status:literal $text:literal),*] [$($code:ident),*] $description:literal;)*) => {
        /// The rows, in the document's order.
        pub static OPERATIONS: &[Operation] = &[$(Operation {
            id: stringify!($id),
            method: stringify!($method),
            path: $path,
            tag: stringify!($tag),
            access: $access,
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

use AccessRule::{
    Admin, AnyQueuePermission, AnyTopicPermission, AnyUser, CreatorOrTopicOwner, OpenRegistration,
    OwnerOrAdmin, Public, QueueOwner, QueuePermission, SelfOrAdmin, SubscriptionCreator,
    TopicOwner, TopicPermission,
};

operations! {
    register_user POST "/v1/users" users OpenRegistration;
        body etag [201 "The user."]
        [UNAUTHENTICATED, REGISTRATION_CLOSED, ALREADY_EXISTS, USER_NOT_FOUND, RATE_LIMITED]
        "While a cluster has no administrator, a user becomes one by registering with `setup_token`, or \
        on the machine of a node that listens on a loopback address.";
    list_users GET "/v1/users" users Admin;
        [200 "A page of users, by name."] [FORBIDDEN] "";
    get_current_user GET "/v1/users/me" users AnyUser;
        etag [200 "The user."] [] "";
    get_user GET "/v1/users/{username}" users SelfOrAdmin;
        etag [200 "The user."] [FORBIDDEN, USER_NOT_FOUND]
        "Somebody else is 403, whether or not there is such a user.";
    update_user PATCH "/v1/users/{username}" users SelfOrAdmin;
        body etag [200 "The user as changed."]
        [FORBIDDEN, USER_NOT_FOUND, PRECONDITION_FAILED]
        "Yourself: the password only, with `current_password`. A new password, or `disabled`, \
        ends the user's other sessions. A new password also ends the API keys, unless `keep_api_keys`.";
    delete_user DELETE "/v1/users/{username}" users SelfOrAdmin;
        [204 "The user is gone."] [FORBIDDEN, USER_NOT_FOUND, USER_OWNS_RESOURCES, PRECONDITION_FAILED, QUOTA_EXCEEDED]
        "Sessions, keys and grants go with the user; messages sent keep the sender's name.";

    create_session POST "/v1/sessions" sessions Public;
        body [201 "The session and its token."] [BAD_CREDENTIALS, FORBIDDEN, RATE_LIMITED]
        "Unknown users and wrong passwords get the same answer after the same time.";
    list_sessions GET "/v1/sessions" sessions AnyUser;
        [200 "A page of your sessions."] [] "";
    delete_current_session DELETE "/v1/sessions/current" sessions AnyUser;
        [204 "The session has ended."] [SESSION_NOT_FOUND]
        "Ends the session that this request comes by. No node accepts its token any more.";
    delete_session DELETE "/v1/sessions/{session_id}" sessions OwnerOrAdmin;
        [204 "The session has ended."] [SESSION_NOT_FOUND]
        "No node accepts its token any more.";

    create_api_key POST "/v1/api-keys" api_keys AnyUser;
        body [201 "The key with its secret, shown once."] [QUOTA_EXCEEDED] "";
    list_api_keys GET "/v1/api-keys" api_keys AnyUser;
        [200 "A page of your API keys."] [] "";
    delete_api_key DELETE "/v1/api-keys/{api_key_id}" api_keys AnyUser;
        [204 "The key is gone."] [API_KEY_NOT_FOUND]
        "Your own alone: those of others are not found, not even by administrators.";

    put_queue PUT "/v1/queues/{queue}" queues AnyUser;
        body etag [200 "It exists and is as you want it.", 201 "It is created."]
        [ALREADY_EXISTS, CONFIG_CONFLICT, DRAINING, QUOTA_EXCEEDED]
        "If it exists and you own or manage it, only the fields you give must match: declare \
        your queues at every start.";
    list_queues GET "/v1/queues" queues AnyUser;
        [200 "A page of the queues that you may see, by name."] []
        "Without `stats`, unless `include=stats` asks for them.";
    get_queue GET "/v1/queues/{queue}" queues AnyQueuePermission;
        etag [200 "The queue."] [FORBIDDEN, QUEUE_NOT_FOUND] "";
    update_queue PATCH "/v1/queues/{queue}" queues QueuePermission("manage");
        body etag [200 "The queue as changed."]
        [FORBIDDEN, QUEUE_NOT_FOUND, PRECONDITION_FAILED]
        "Fields that are absent stay. `ordering` and `replicas` cannot change.";
    delete_queue DELETE "/v1/queues/{queue}" queues QueueOwner;
        [202 "It is being drained, and deleted when its last message is settled.",
        204 "It is gone, with its messages."]
        [NOT_OWNER, QUEUE_NOT_FOUND, NOT_EMPTY, PRECONDITION_FAILED]
        "`discard`: its messages are gone at once and for good. `drain`: sends are refused, the \
        rest goes on until the last message is settled. `refuse`: only if it is empty.";
    purge_queue DELETE "/v1/queues/{queue}/messages" queues QueuePermission("manage");
        [200 "How many messages were taken out."] [FORBIDDEN, QUEUE_NOT_FOUND]
        "Takes out everything that was acknowledged to its sender before the call, leased and \
        delayed messages and dead letters too, and nothing that is sent after the answer. The keys of \
        earlier sends are free again.";
    redrive_queue POST "/v1/queues/{queue}/redrives" queues QueuePermission("manage");
        body [200 "How many dead letters are ready again."]
        [FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DRAINING,
        QUOTA_EXCEEDED]
        "The oldest first, as if they had never failed. Those that died here become ready again. If \
        this is a dead-letter queue, its letters go back to the queue or subscription in which \
        they died, under new ids; you need the right to send there. Repeat until `remaining_count` is \
        0: `max_messages` and the pause between your calls set the pace.";
    move_messages POST "/v1/queues/{queue}/moves" queues QueuePermission("manage");
        body [200 "How many messages were moved."]
        [FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND, DRAINING, QUOTA_EXCEEDED]
        "Into another queue of the same owner. You also need `receive` here and `send` there. A message gets a \
        new id, and keeps its sender, its content and what is left of its delay and time to live; a dead letter \
        becomes an ordinary message. Leased messages, those too large or too late for that queue, and later ones \
        of their groups stay, and are in `skipped_count`. Each message is leased, copied and acknowledged, so it is \
        either moved or consumed. Only if a failure interrupts that after the copy is the message in both \
        queues. Repeat until `remaining_count` is 0.";
    list_queue_grants GET "/v1/queues/{queue}/grants" queues QueueOwner;
        [200 "A page of grants."] [NOT_OWNER, QUEUE_NOT_FOUND] "";
    put_queue_grant PUT "/v1/queues/{queue}/grants/{username}" queues QueueOwner;
        body [200 "The grant."] [NOT_OWNER, QUEUE_NOT_FOUND, USER_NOT_FOUND, QUOTA_EXCEEDED]
        "Replaces what that user was granted before. An API key grants only rights that are among its scopes.";
    delete_queue_grant DELETE "/v1/queues/{queue}/grants/{username}" queues QueueOwner;
        [204 "There is no such grant, or none any more."]
        [NOT_OWNER, QUEUE_NOT_FOUND, USER_NOT_FOUND] "";

    send_messages POST "/v1/queues/{queue}/messages" messages QueuePermission("send");
        body [201 "At least one message is stored; each has its result."]
        [FORBIDDEN, QUEUE_NOT_FOUND, DRAINING, IDEMPOTENCY_MISMATCH, QUOTA_EXCEEDED]
        "`quorum`: on disk on a majority before the answer. `all`: waits up to 5 seconds for the \
        others too. A request of which nothing is stored is never a success: it is the problem \
        of its first message. Repeat a request under the same `Idempotency-Key`: what is stored already \
        is a `duplicate` with the same id, the rest is stored now.";
    browse_messages GET "/v1/queues/{queue}/messages" messages QueuePermission("browse");
        [200 "A page of messages, in dispatch order."] [FORBIDDEN, QUEUE_NOT_FOUND]
        "Changes nothing. The pages contain every message that was acknowledged before the first one and is still \
        there; if a majority of the replicas cannot confirm that, the request fails with 503. \
        At most 8 MiB of bodies are looked at for one page: it may be shorter \
        than asked for, even empty, and have a next one.";
    get_message GET "/v1/queues/{queue}/messages/{message_id}" messages QueuePermission("browse");
        [200 "The message, with its body."] [FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND]
        "Changes nothing. `explanation` says why it is or is not handed out.";
    delete_message DELETE "/v1/queues/{queue}/messages/{message_id}" messages QueuePermission("manage");
        [204 "The message is gone, now or before."]
        [FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND]
        "Takes it out, delayed and leased too. Only what is no id at all is not found.";
    reschedule_message PATCH "/v1/queues/{queue}/messages/{message_id}" messages QueuePermission("manage");
        body [200 "Its new time."]
        [FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND, NOT_DELAYED]
        "For a delayed message that was never received. It keeps its id and its place in its group, and \
        its retention counts from the new time. Of two concurrent calls, the one that finishes last sets the time.";
    force_release POST "/v1/queues/{queue}/messages/{message_id}/releases" messages QueuePermission("manage");
        body [204 "The message is given back."]
        [FORBIDDEN, QUEUE_NOT_FOUND, MESSAGE_NOT_FOUND, NOT_LEASED]
        "Like `release_message`, without the receipt: for a consumer that has died or hangs. If it still works, \
        the next consumer works beside it, and its receipt is answered `lease-lost`. A repeated call may end the \
        lease of that next consumer.";
    receive_messages POST "/v1/queues/{queue}/leases" messages QueuePermission("receive");
        body [200 "Messages under lease; none when the queue had none."]
        [FORBIDDEN, QUEUE_NOT_FOUND, IN_FLIGHT_LIMIT]
        "A message is yours until its lease ends; then it is ready again. At most 8 MiB of bodies \
        come at once, and always at least one message.";
    stream_messages GET "/v1/queues/{queue}/stream" messages QueuePermission("receive");
        [200 "Server-sent events, for as long as you listen."] [FORBIDDEN, QUEUE_NOT_FOUND]
        "Messages come by themselves: `event: message` with one `ReceivedMessage` as JSON in \
        `data`, its id in `id`; a comment every 15 seconds; `event: closing` before the node ends \
        it. Settle by the routes below: at most `max_in_flight` messages are unsettled at a time. \
        While the connection lives the broker renews their leases, for `max_renewal_seconds` at most. \
        When it ends, unsettled messages are released at once and count a failure each; release them \
        first to hand them back. Unknown parameters are ignored here. Swagger UI shows nothing of a \
        stream: try `curl -N`.";
    ack_message DELETE "/v1/queues/{queue}/leases/{receipt}" messages QueuePermission("receive");
        [204 "The message is settled for good, now or before."]
        [FORBIDDEN, QUEUE_NOT_FOUND, LEASE_LOST, INVALID_RECEIPT]
        "After the lease has expired it still counts, unless another has begun.";
    extend_lease PATCH "/v1/queues/{queue}/leases/{receipt}" messages QueuePermission("receive");
        body [200 "The lease as extended."]
        [FORBIDDEN, QUEUE_NOT_FOUND, LEASE_LOST, INVALID_RECEIPT]
        "The receipt stays the same.";
    release_message POST "/v1/queues/{queue}/leases/{receipt}/releases" messages QueuePermission("receive");
        body [204 "The message is given back, now or before."]
        [FORBIDDEN, QUEUE_NOT_FOUND, LEASE_LOST, INVALID_RECEIPT] "";
    settle_messages POST "/v1/queues/{queue}/settlements" messages QueuePermission("receive");
        body [200 "The verdicts, in request order."] [FORBIDDEN, QUEUE_NOT_FOUND]
        "Keeps receipts out of the URL.";

    put_topic PUT "/v1/topics/{topic}" topics AnyUser;
        body etag [200 "It exists and is as you want it.", 201 "It is created."]
        [ALREADY_EXISTS, CONFIG_CONFLICT, QUOTA_EXCEEDED]
        "If it exists and you own or manage it, only the fields you give must match.";
    list_topics GET "/v1/topics" topics AnyUser;
        [200 "A page of the topics that you may see, by name."] []
        "Without `stats`, unless `include=stats` asks for them.";
    get_topic GET "/v1/topics/{topic}" topics AnyTopicPermission;
        etag [200 "The topic."] [FORBIDDEN, TOPIC_NOT_FOUND] "";
    update_topic PATCH "/v1/topics/{topic}" topics TopicPermission("manage");
        body etag [200 "The topic as changed."]
        [FORBIDDEN, TOPIC_NOT_FOUND, PRECONDITION_FAILED]
        "Fields that are absent stay. `replicas` cannot change.";
    delete_topic DELETE "/v1/topics/{topic}" topics TopicOwner;
        [204 "It is gone, with its subscriptions and what they had not settled."]
        [NOT_OWNER, TOPIC_NOT_FOUND, NOT_EMPTY, PRECONDITION_FAILED]
        "What was delivered into queues stays there. `refuse`: only if no message is left.";
    list_topic_grants GET "/v1/topics/{topic}/grants" topics TopicOwner;
        [200 "A page of grants."] [NOT_OWNER, TOPIC_NOT_FOUND] "";
    put_topic_grant PUT "/v1/topics/{topic}/grants/{username}" topics TopicOwner;
        body [200 "The grant."] [NOT_OWNER, TOPIC_NOT_FOUND, USER_NOT_FOUND, QUOTA_EXCEEDED]
        "Replaces what that user was granted before. Without a grant only the owner publishes.";
    delete_topic_grant DELETE "/v1/topics/{topic}/grants/{username}" topics TopicOwner;
        [204 "There is no such grant, or none any more."]
        [NOT_OWNER, TOPIC_NOT_FOUND, USER_NOT_FOUND] "";

    publish_messages POST "/v1/topics/{topic}/messages" topics TopicPermission("publish");
        body [201 "At least one message is stored; each has its result."]
        [FORBIDDEN, TOPIC_NOT_FOUND, UNROUTABLE, IDEMPOTENCY_MISMATCH, QUOTA_EXCEEDED]
        "Each message reaches every subscription that matches, or none. A topic without \
        subscriptions keeps nothing. A request of which nothing is stored is never a success.";

    put_subscription PUT "/v1/topics/{topic}/subscriptions/{subscription}" subscriptions
        TopicPermission("subscribe");
        body etag [200 "It exists and is as you want it.", 201 "It is created."]
        [FORBIDDEN, TOPIC_NOT_FOUND, QUEUE_NOT_FOUND, ALREADY_EXISTS, CONFIG_CONFLICT, DRAINING, QUOTA_EXCEEDED]
        "Whatever is published after the answer reaches it. With `deliver_to` the messages are \
        moved into that queue, which needs the right `send` there. If it exists and is yours, only \
        the fields you give must match.";
    list_subscriptions GET "/v1/topics/{topic}/subscriptions" subscriptions AnyUser;
        [200 "A page of subscriptions, by name."] [TOPIC_NOT_FOUND]
        "The topic's owner sees all, others their own. Without `stats`: look at one to see them.";
    test_filters POST "/v1/topics/{topic}/trials" subscriptions AnyTopicPermission;
        body [200 "The filters that the message passes."] [FORBIDDEN, TOPIC_NOT_FOUND]
        "Publishes nothing.";
    get_subscription GET "/v1/topics/{topic}/subscriptions/{subscription}" subscriptions CreatorOrTopicOwner;
        etag [200 "The subscription."] [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND]
        "A creator who loses `subscribe`, or `send` on the queue, has it `suspended`: nothing is \
        delivered, and messages wait until they expire.";
    update_subscription PATCH "/v1/topics/{topic}/subscriptions/{subscription}" subscriptions
        SubscriptionCreator;
        body etag [200 "The subscription as changed."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, PRECONDITION_FAILED]
        "Fields that are absent stay. `filter`, `start` and `deliver_to` cannot change.";
    delete_subscription DELETE "/v1/topics/{topic}/subscriptions/{subscription}" subscriptions
        CreatorOrTopicOwner;
        [204 "It is gone, and what it had not settled is gone for it only."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, PRECONDITION_FAILED] "";

    browse_subscription_messages
        GET "/v1/topics/{topic}/subscriptions/{subscription}/messages"
        subscriptions SubscriptionCreator;
        [200 "A page of messages, in dispatch order."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE]
        "As browsing a queue.";
    purge_subscription DELETE "/v1/topics/{topic}/subscriptions/{subscription}/messages"
        subscriptions SubscriptionCreator;
        [200 "How many messages it skipped."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE]
        "Skips to now: what was published before is done with for this subscription.";
    redrive_subscription POST "/v1/topics/{topic}/subscriptions/{subscription}/redrives"
        subscriptions SubscriptionCreator;
        body [200 "How many dead letters are ready again."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, MESSAGE_NOT_FOUND, DELIVERS_TO_QUEUE]
        "The oldest first, as if they had never failed. Repeat until `remaining_count` is 0.";
    get_subscription_message
        GET "/v1/topics/{topic}/subscriptions/{subscription}/messages/{message_id}"
        subscriptions SubscriptionCreator;
        [200 "The message, with its body."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE, MESSAGE_NOT_FOUND]
        "Changes nothing. `explanation` says why it is or is not handed out.";
    force_release_subscription_message
        POST "/v1/topics/{topic}/subscriptions/{subscription}/messages/{message_id}/releases"
        subscriptions SubscriptionCreator;
        body [204 "The message is given back."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE, MESSAGE_NOT_FOUND, NOT_LEASED]
        "As `force_release_message` does in a queue.";
    stream_subscription_messages GET "/v1/topics/{topic}/subscriptions/{subscription}/stream"
        subscriptions SubscriptionCreator;
        [200 "Server-sent events, for as long as you listen."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE]
        "As streaming from a queue.";
    receive_subscription_messages POST "/v1/topics/{topic}/subscriptions/{subscription}/leases"
        subscriptions SubscriptionCreator;
        body [200 "Messages under lease; none when the subscription had none."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE, IN_FLIGHT_LIMIT]
        "As receiving from a queue.";
    ack_subscription_message
        DELETE "/v1/topics/{topic}/subscriptions/{subscription}/leases/{receipt}"
        subscriptions SubscriptionCreator;
        [204 "The message is settled for this subscription, now or before."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE, LEASE_LOST,
        INVALID_RECEIPT]
        "After the lease has expired it still counts, unless another has begun.";
    extend_subscription_lease
        PATCH "/v1/topics/{topic}/subscriptions/{subscription}/leases/{receipt}"
        subscriptions SubscriptionCreator;
        body [200 "The lease as extended."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE, LEASE_LOST,
        INVALID_RECEIPT]
        "The receipt stays the same.";
    release_subscription_message
        POST "/v1/topics/{topic}/subscriptions/{subscription}/leases/{receipt}/releases"
        subscriptions SubscriptionCreator;
        body [204 "The message is given back, now or before."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE, LEASE_LOST,
        INVALID_RECEIPT]
        "";
    settle_subscription_messages
        POST "/v1/topics/{topic}/subscriptions/{subscription}/settlements"
        subscriptions SubscriptionCreator;
        body [200 "The verdicts, in request order."]
        [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND, DELIVERS_TO_QUEUE]
        "Keeps receipts out of the URL.";

    list_stats GET "/v1/backlogs" stats AnyUser;
        [200 "A page of what you may see."] []
        "Answered from counts that the nodes tell each other: every 10 seconds, and every 2 while somebody \
        looks. For the counts of this moment look at one queue. An item whose counts change between two \
        pages may be on both, or on neither.";
    get_stats_history GET "/v1/history" stats AnyUser;
        [200 "The totals of all queues and subscriptions that you may see."] []
        "Each node keeps an hour in memory, and begins anew when it starts. With more than some 150 busy \
        queues the curves get coarser, so that the memory stays bounded.";
    get_queue_stats_history GET "/v1/queues/{queue}/history" stats AnyQueuePermission;
        [200 "The queue's counts."] [FORBIDDEN, QUEUE_NOT_FOUND] "";
    get_topic_stats_history GET "/v1/topics/{topic}/history" stats AnyTopicPermission;
        [200 "The totals of the topic's subscriptions that you may see."] [FORBIDDEN, TOPIC_NOT_FOUND] "";
    get_subscription_stats_history GET "/v1/topics/{topic}/subscriptions/{subscription}/history"
        stats CreatorOrTopicOwner;
        [200 "The subscription's counts."] [NOT_OWNER, TOPIC_NOT_FOUND, SUBSCRIPTION_NOT_FOUND] "";

    stream_events GET "/v1/events" operations AnyUser;
        [200 "Server-sent events, for as long as you listen."] []
        "`event: counts` with the present totals of `get_stats_history` as a `Sample` in `data`, at once and \
        every 2 seconds; `event: cluster` with a `ClusterView`, at once and when it changes; `event: closing` \
        before the node ends the stream. Unknown parameters are ignored here. Swagger UI shows nothing of a \
        stream: try `curl -N`.";
    get_cluster GET "/v1/cluster" operations AnyUser; [200 "The cluster."] []
        "A view, not a verdict: each node tells what it sees itself. A node that is cut off from a \
        majority refuses, like every request that needs a login; `/readyz` says why.";
    get_layout GET "/v1/cluster/layout" operations Admin; [200 "The layout."] [FORBIDDEN]
        "The members that keep copies and vote, and the change under way.";
    change_layout POST "/v1/cluster/layout/changes" operations Admin;
        body [200 "What would happen.", 202 "The change is decided, and goes on by itself."]
        [FORBIDDEN, LAYOUT_CHANGE_IN_PROGRESS, WOULD_LOSE_DATA]
        "A node that comes is started with an empty data folder; `GET /v1/cluster` tells its id. Put it \
        in the place of a member that is lost (`replace`), or beside the others (`join`). A member that \
        is to go hands over what it has first (`drain`). While one is away the others can keep all copies \
        (`rest`). Whoever is to keep more than before copies it by \
        itself, while everything goes on; `GET /v1/cluster/layout` tells how far that is. A majority of \
        the members has to be there. An order that is given during a change becomes part of \
        that change: members that are lost together leave together. If it has to wait it is refused. An order \
        given twice changes nothing; the opposite order cancels it.";
    list_tasks GET "/v1/cluster/workers" operations Admin; [200 "The node's workers."] [FORBIDDEN]
        "Of the node that answers alone: ask each. Repair with a node that is away is `failing` as long \
        as something is to be compared with it.";
    get_liveness GET "/livez" operations Public; [200 "It runs."] [TOO_LARGE] "";
    get_readiness GET "/readyz" operations Public;
        [200 "It takes requests."] [TOO_LARGE, STARTING, NOT_READY, NOT_A_MEMBER] "";
    get_metrics GET "/metrics" operations Public; [200 "The numbers."]
        [UNAUTHENTICATED, TOO_LARGE, RATE_LIMITED, NOT_ENOUGH_REPLICAS]
        "Unless the setting `http.metrics` says otherwise, only a client on the node's own machine is \
        answered without credentials. An administrator also gets the quotas of users, and their use.";
}
