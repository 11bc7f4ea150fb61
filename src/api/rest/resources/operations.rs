//! Operator endpoints: cluster state, layout, background tasks, probes and metrics.

use poem_openapi::OpenApi;
use tertulia_api_common::auth::Auth;
use tertulia_api_common::body::{EmptyResponse, JsonBody, JsonResponse, MetricsResponse};
use tertulia_api_common::context::RequestContext;
use tertulia_api_common::dto::convert::{FromBroker, IntoBroker, to_page};
use tertulia_api_common::dto::operations::task_view;
use tertulia_api_common::dto::problem::Problem;
use tertulia_api_common::params::Path;
use tertulia_api_types::layout::{LayoutChange, LayoutChangeRequest, LayoutView};
use tertulia_api_types::ok_to_stop::StopCheck;
use tertulia_api_types::operations::{ClusterView, Liveness, Readiness, TaskPage, UpgradeResult};
use tertulia_api_types::routing::NODE_ID_HEADER;
use tertulia_base::ids::NodeId;

/// Handlers for `/v1/cluster`, the probes and `/metrics`.
pub struct OperatorRoutes;

#[OpenApi]
impl OperatorRoutes {
    /// Get the cluster's nodes and their health
    #[oai(path = "/v1/cluster", method = "get", operation_id = "get_cluster")]
    async fn cluster(&self, auth: Auth) -> JsonResponse<ClusterView> {
        let state = auth.app.broker.cluster.state_for(&auth.caller).await;
        JsonResponse::ok(ClusterView::from_broker(state))
    }

    /// Get the cluster layout
    #[oai(path = "/v1/cluster/layout", method = "get", operation_id = "get_layout")]
    async fn layout(&self, auth: Auth) -> Result<JsonResponse<LayoutView>, Problem> {
        let layout = auth.app.broker.cluster.layout(&auth.caller).await?;
        Ok(JsonResponse::ok(LayoutView::from_broker(layout)))
    }

    /// Change the cluster layout
    #[oai(path = "/v1/cluster/layout/changes", method = "post", operation_id = "change_layout")]
    async fn change_layout(
        &self,
        auth: Auth,
        JsonBody(body): JsonBody<LayoutChangeRequest>,
    ) -> Result<JsonResponse<LayoutChange>, Problem> {
        let request = body.into_broker();
        let change = auth.app.broker.cluster.change_layout(&auth.caller, request).await?;
        let change = LayoutChange::from_broker(change);
        Ok(if request.is_dry_run {
            JsonResponse::ok(change)
        } else {
            JsonResponse::accepted(change)
        })
    }

    /// Raise the cluster's format level
    #[oai(path = "/v1/cluster/upgrade", method = "post", operation_id = "upgrade_cluster")]
    async fn upgrade(&self, auth: Auth) -> Result<JsonResponse<UpgradeResult>, Problem> {
        let upgrade = auth.app.broker.cluster.upgrade(&auth.caller).await?;
        Ok(JsonResponse::ok(UpgradeResult::from_broker(upgrade)))
    }

    /// Clear the reports of data loss
    #[oai(path = "/v1/cluster/losses", method = "delete", operation_id = "clear_losses")]
    async fn clear_losses(&self, auth: Auth) -> Result<EmptyResponse, Problem> {
        auth.app.broker.cluster.clear_losses(&auth.caller).await?;
        Ok(EmptyResponse::no_content())
    }

    /// Check whether a node can be stopped
    #[oai(
        path = "/v1/cluster/nodes/:node/ok-to-stop",
        method = "get",
        operation_id = "check_ok_to_stop"
    )]
    async fn ok_to_stop(
        &self,
        auth: Auth,
        /// The id of the node, as listed by `GET /v1/cluster`.
        node: Path<NodeId>,
    ) -> Result<JsonResponse<StopCheck>, Problem> {
        let impact = auth.app.broker.cluster.stop_impact(&auth.caller, node.0).await?;
        Ok(JsonResponse::ok(StopCheck::from_broker(impact)))
    }

    /// List the node's background tasks
    #[oai(path = "/v1/cluster/tasks", method = "get", operation_id = "list_tasks")]
    async fn tasks(&self, auth: Auth) -> Result<JsonResponse<TaskPage>, Problem> {
        let page = auth.app.broker.cluster.list_tasks(&auth.caller).await?;
        Ok(JsonResponse::ok(to_page(page, |(name, task)| task_view(name, task))))
    }

    /// Check liveness
    #[oai(path = "/livez", method = "get", operation_id = "get_liveness")]
    async fn liveness(&self) -> JsonResponse<Liveness> {
        let unoptimized = tertulia_base::build_info::IS_UNOPTIMIZED.then_some(true);
        JsonResponse::ok(Liveness { status: "live".to_owned(), unoptimized })
    }

    /// Check readiness
    #[oai(path = "/readyz", method = "get", operation_id = "get_readiness")]
    async fn readiness(&self, ctx: RequestContext) -> Result<JsonResponse<Readiness>, Problem> {
        if let Some(problem) = ctx.app.ready.borrow().problem() {
            return Err(problem);
        }

        let problems =
            Some(ctx.app.broker.cluster.local_problems()).filter(|problems| !problems.is_empty());
        let response = JsonResponse::ok(Readiness { ready: true, problems });
        Ok(response.header(NODE_ID_HEADER, Some(&ctx.app.node)))
    }

    /// Get metrics in the Prometheus text format
    #[oai(path = "/metrics", method = "get", operation_id = "get_metrics")]
    async fn metrics(&self, request: &poem::Request) -> Result<MetricsResponse, Problem> {
        crate::exposition::render(request).await.map(MetricsResponse)
    }
}
