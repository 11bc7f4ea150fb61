//! The operations for cluster administration, health checks and metrics.

use super::{READ, WRITE};
use crate::operations::{AccessRule, Body, Operation};
use tertulia_api_types::codes::{
    FORBIDDEN, LAYOUT_CHANGE_IN_PROGRESS, NODE_NOT_FOUND, NOT_A_MEMBER, NOT_ENOUGH_REPLICAS,
    NOT_READY, RATE_LIMITED, STARTING, TOO_LARGE, UNAUTHENTICATED, UPGRADE_BLOCKED,
    WOULD_LOSE_DATA,
};

pub(super) const OPERATIONS: &[Operation] = &[
    Operation {
        id: "stream_events",
        method: "GET",
        path: "/v1/events",
        tag: "operations",
        description: "`event: stats` has the current totals of `get_stats_history` as a \
            `StatsSample` in `data`, and is sent on connect and every 2 seconds. `event: cluster` \
            has a `ClusterView`, and is sent on connect and whenever it changes. `event: closing` \
            is sent before the node closes the stream. Unknown query parameters are ignored. \
            Swagger UI cannot display streams, so use `curl -N`.",
        access: AccessRule::AnyUser,
        is_event_stream: true,
        success: &[(200, "A stream of server-sent events.")],
        ..READ
    },
    Operation {
        id: "get_cluster",
        method: "GET",
        path: "/v1/cluster",
        tag: "operations",
        description: "Returns the responding node's own view of the cluster, which may differ \
            between nodes. If the node cannot reach a majority, this request fails like any other \
            authenticated request, and `/readyz` reports the reason.",
        access: AccessRule::AnyUser,
        success: &[(200, "The cluster status.")],
        ..READ
    },
    Operation {
        id: "get_layout",
        method: "GET",
        path: "/v1/cluster/layout",
        tag: "operations",
        description: "Returns the members that store replicas and vote, and any change in \
            progress.",
        access: AccessRule::Admin,
        success: &[(200, "The layout.")],
        extra_codes: &[FORBIDDEN],
        ..READ
    },
    Operation {
        id: "change_layout",
        method: "POST",
        path: "/v1/cluster/layout/changes",
        tag: "operations",
        description: "Start a new node with an empty data directory, and get its id from `GET \
            /v1/cluster`. Use `replace` to substitute it for a lost member, or `join` to add it \
            to the cluster. Use `drain` to move a member's data to other nodes before it leaves, \
            and `exclude` to re-replicate the data of an offline member. Nodes copy their newly \
            assigned data in the background while the cluster keeps serving requests, and `GET \
            /v1/cluster/layout` reports the progress. A majority of the members must be online. A \
            request made during a change is merged into that change, so members that were lost \
            together can be removed together. A request that cannot be merged is rejected. \
            Repeating a request has no effect. To cancel a pending request, send the opposite \
            one, such as `drain` for a `join`.",
        access: AccessRule::Admin,
        body: Body::Json {
            example: r#"{"kind": "replace", "node": "5f0c1d2e3a4b5c6d",
                "new_node": "8a1b2c3d4e5f6071"}"#,
        },
        success: &[
            (200, "A preview of the change."),
            (202, "The change was committed and continues in the background."),
        ],
        extra_codes: &[FORBIDDEN, LAYOUT_CHANGE_IN_PROGRESS, WOULD_LOSE_DATA],
        ..WRITE
    },
    Operation {
        id: "upgrade_cluster",
        method: "POST",
        path: "/v1/cluster/upgrade",
        tag: "operations",
        description: "Completes an upgrade after every node has been restarted with the new \
            version. This cannot be undone: versions older than the new level no longer start. \
            Every member, including an excluded one, must confirm its support within 2 seconds. \
            Repeating the request has no effect.",
        access: AccessRule::Admin,
        success: &[(200, "Every member has stored the format level.")],
        extra_codes: &[FORBIDDEN, UPGRADE_BLOCKED],
        ..WRITE
    },
    Operation {
        id: "clear_losses",
        method: "DELETE",
        path: "/v1/cluster/losses",
        tag: "operations",
        description: "If disk corruption destroys data that has no other replica, `GET \
            /v1/cluster` lists the loss among its problems until this request clears it. \
            Administrators also see the names of the queues and topics there. The request \
            restores nothing, and fails if a node that is known to have reports does not respond.",
        access: AccessRule::Admin,
        success: &[(204, "The reports were cleared.")],
        extra_codes: &[FORBIDDEN],
        ..WRITE
    },
    Operation {
        id: "check_ok_to_stop",
        method: "GET",
        path: "/v1/cluster/nodes/{node}/ok-to-stop",
        tag: "operations",
        description: "Reports what would be unavailable while the node is stopped: everything \
            that it replicates and that has no working majority without it. The responding node \
            queries all other members, and waits up to 2 seconds for them. A lagging replica \
            counts towards a majority. The check reserves nothing, so stop only one node at a \
            time.",
        access: AccessRule::Admin,
        success: &[(200, "The result of the check, whether positive or negative.")],
        extra_codes: &[FORBIDDEN, NODE_NOT_FOUND],
        ..READ
    },
    Operation {
        id: "list_tasks",
        method: "GET",
        path: "/v1/cluster/tasks",
        tag: "operations",
        description: "Lists only the tasks of the responding node, so query each node separately. \
            The repair task for an offline node is `failing` as long as there is data to compare \
            with that node.",
        access: AccessRule::Admin,
        success: &[(200, "The node's background tasks.")],
        extra_codes: &[FORBIDDEN],
        ..READ
    },
    Operation {
        id: "get_liveness",
        method: "GET",
        path: "/livez",
        tag: "operations",
        access: AccessRule::Public,
        is_probe: true,
        success: &[(200, "The process is running.")],
        extra_codes: &[TOO_LARGE],
        ..READ
    },
    Operation {
        id: "get_readiness",
        method: "GET",
        path: "/readyz",
        tag: "operations",
        access: AccessRule::Public,
        is_probe: true,
        success: &[(200, "The node is ready to accept requests.")],
        response_headers: &["X-Node-Id"],
        extra_codes: &[TOO_LARGE, STARTING, NOT_READY, NOT_A_MEMBER],
        ..READ
    },
    Operation {
        id: "get_metrics",
        method: "GET",
        path: "/metrics",
        tag: "operations",
        description: "Requires credentials, except for local clients in trial mode. The \
            `http.metrics_access` setting changes this. Administrators also get metrics on user \
            quotas and usage.",
        access: AccessRule::Public,
        is_paced: true,
        success: &[(200, "The metrics, in Prometheus text format.")],
        extra_codes: &[UNAUTHENTICATED, TOO_LARGE, RATE_LIMITED, NOT_ENOUGH_REPLICAS],
        ..READ
    },
];
