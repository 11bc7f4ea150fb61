//! Settling leases: acknowledge, extend, release.

use super::json;
use poem_openapi::OpenApi;
use tertulia_api_common::auth::Auth;
use tertulia_api_common::body::{EmptyResponse, JsonBody, JsonResponse};
use tertulia_api_common::dto::problem::{Problem, batch_problem};
use tertulia_api_common::dto::problem_names::name_objects;
use tertulia_api_common::dto::settlements::{
    ReceiptPosition, lease_view, parse_items, release_settlement, settlement_result,
    to_settle_result,
};
use tertulia_api_common::params::{Path, QueueSegment, ReceiptSegment};
use tertulia_api_types::codes;
use tertulia_api_types::settlements::{
    LeaseExtension, LeaseView, ReleaseRequest, SettlementRequest, SettlementResponse,
    SettlementResult,
};
use tertulia_broker::{Action, Broker, Caller, ExtendedLease, SettleStatus, Settlement, Source};

/// Handlers for `/queues/{queue}/leases/{receipt}` and `/queues/{queue}/settlements`.
pub struct SettlementRoutes;

#[OpenApi(prefix_path = "/v1")]
impl SettlementRoutes {
    /// Acknowledge a message
    #[oai(path = "/queues/:queue/leases/:receipt", method = "delete", operation_id = "ack_message")]
    async fn ack(
        &self,
        auth: Auth,
        /// The queue name.
        queue: Path<QueueSegment>,
        /// The receipt returned by `receive_messages`. Replace the example with your own.
        receipt: Path<ReceiptSegment>,
    ) -> Result<EmptyResponse, Problem> {
        settle_one(
            &auth.app.broker,
            &auth.caller,
            Source::Queue(&queue),
            Settlement::new(receipt.into_string(), Action::Ack),
        )
        .await?;
        Ok(EmptyResponse::no_content())
    }

    /// Extend a lease
    #[oai(path = "/queues/:queue/leases/:receipt", method = "patch", operation_id = "extend_lease")]
    async fn extend(
        &self,
        auth: Auth,
        /// The queue name.
        queue: Path<QueueSegment>,
        /// The receipt returned by `receive_messages`. Replace the example with your own.
        receipt: Path<ReceiptSegment>,
        JsonBody(body): JsonBody<LeaseExtension>,
    ) -> Result<JsonResponse<LeaseView>, Problem> {
        extend_one(&auth, Source::Queue(&queue), receipt.into_string(), &body).await
    }

    /// Release a message
    #[oai(
        path = "/queues/:queue/leases/:receipt/releases",
        method = "post",
        operation_id = "release_message"
    )]
    async fn release(
        &self,
        auth: Auth,
        /// The queue name.
        queue: Path<QueueSegment>,
        /// The receipt returned by `receive_messages`. Replace the example with your own.
        receipt: Path<ReceiptSegment>,
        JsonBody(body): JsonBody<ReleaseRequest>,
    ) -> Result<EmptyResponse, Problem> {
        let source = Source::Queue(&queue);
        let ReleaseRequest { outcome, delay_seconds, reason } = body;
        let release = release_settlement(receipt.into_string(), outcome, delay_seconds, reason);
        settle_one(&auth.app.broker, &auth.caller, source, release).await?;
        Ok(EmptyResponse::no_content())
    }

    /// Settle a batch of leases
    #[oai(path = "/queues/:queue/settlements", method = "post", operation_id = "settle_messages")]
    async fn settle(
        &self,
        auth: Auth,
        /// The queue name.
        queue: Path<QueueSegment>,
        JsonBody(body): JsonBody<SettlementRequest>,
    ) -> Result<JsonResponse<SettlementResponse>, Problem> {
        settle_all(&auth, Source::Queue(&queue), body).await
    }
}

/// Settles a batch of leases.
pub(super) async fn settle_all(
    auth: &Auth,
    source: Source<'_>,
    body: SettlementRequest,
) -> Result<JsonResponse<SettlementResponse>, Problem> {
    let (batch, settlements) = SettlementBatch::parse(body, "")?;
    let statuses = auth.app.broker.settler.settle(&auth.caller, source, settlements).await?;
    let (response, unresolved) = batch.into_response(statuses, source);
    unresolved.map_or_else(|| Ok(JsonResponse::ok(response).encoder(json::encode)), Err)
}

/// The items of a settlement request, each with the result of its validation.
pub(super) struct SettlementBatch {
    items: Vec<(ReceiptPosition, Result<(), Problem>)>,
    /// The path of the settlement request within the request body.
    prefix: &'static str,
}

impl SettlementBatch {
    /// Validates the items, and returns the valid ones. Fails if there are none.
    pub(super) fn parse(
        body: SettlementRequest,
        prefix: &'static str,
    ) -> Result<(Self, Vec<Settlement>), Problem> {
        let mut settlements = Vec::new();
        let check = |(position, item): (_, Result<_, _>)| {
            (position, item.map(|valid| settlements.push(valid)))
        };
        let items: Vec<(_, Result<(), Problem>)> =
            parse_items(body, prefix).into_iter().map(check).collect();
        if let (true, Some((_, Err(problem)))) = (settlements.is_empty(), items.first()) {
            return Err(problem.clone());
        }
        Ok((Self { items, prefix }, settlements))
    }

    /// Builds the response from the statuses of the valid items. If no item has a final result, also
    /// returns the problem of the whole batch.
    pub(super) fn into_response(
        self,
        statuses: Vec<SettleStatus>,
        source: Source<'_>,
    ) -> (SettlementResponse, Option<Problem>) {
        let mut statuses = statuses.into_iter();
        let to_result = |(position, check): (_, Result<(), Problem>)| {
            let status = check.map(|()| statuses.next().unwrap_or(SettleStatus::Unknown));
            settlement_result(position, status)
        };
        let outcomes: Vec<_> = self.items.into_iter().map(to_result).collect();

        let is_unresolved =
            |result: &SettlementResult| matches!(result.status.as_str(), "unknown" | "rejected");
        let unresolved = outcomes.iter().all(|(result, _)| is_unresolved(result)).then(|| {
            let problems = outcomes.iter().filter_map(|(_, problem)| problem.clone()).collect();
            batch_problem(problems, |i| {
                let SettlementResult { action, index, .. } = &outcomes[i].0;
                format!("{}{action}[{index}]", self.prefix)
            })
        });

        let failed = outcomes.iter().filter(|(_, problem)| problem.is_some()).count();
        let objects: &[(&str, &str)] = match source {
            Source::Queue(name) => &[("queue", name)],
            Source::Subscription { topic, name } => &[("topic", topic), ("subscription", name)],
        };
        let results = outcomes
            .into_iter()
            .map(|(result, problem)| SettlementResult {
                detail: problem.map(|problem| name_objects(&problem.body.detail, objects)),
                ..result
            })
            .collect();

        let failed_count = i32::try_from(failed).unwrap_or(i32::MAX);
        (SettlementResponse { results, failed_count }, unresolved)
    }
}

/// Extends one lease.
pub(super) async fn extend_one(
    auth: &Auth,
    source: Source<'_>,
    receipt: String,
    body: &LeaseExtension,
) -> Result<JsonResponse<LeaseView>, Problem> {
    let action = Action::extension(body.lease_seconds, body.fail_on_expiry);
    let settlement = Settlement::new(receipt.clone(), action);
    let lease = settle_one(&auth.app.broker, &auth.caller, source, settlement)
        .await?
        .ok_or_else(|| Problem::new(codes::INTERNAL, "internal error"))?;
    Ok(JsonResponse::ok(lease_view(receipt, &lease)))
}

/// Settles one lease.
pub(crate) async fn settle_one(
    broker: &Broker,
    caller: &Caller,
    source: Source<'_>,
    settlement: Settlement,
) -> Result<Option<ExtendedLease>, Problem> {
    let statuses = broker.settler.settle(caller, source, vec![settlement]).await?;
    let status = statuses
        .into_iter()
        .next()
        .ok_or_else(|| Problem::new(codes::INTERNAL, "internal error"))?;
    to_settle_result(status).map_err(|(_, problem)| problem)
}

/// Releases a leased message without a receipt, regardless of which consumer holds the lease.
pub(super) async fn force_release(
    auth: &Auth,
    source: Source<'_>,
    id: &str,
    body: ReleaseRequest,
) -> Result<EmptyResponse, Problem> {
    let release = release_settlement(String::new(), body.outcome, body.delay_seconds, body.reason);
    auth.app.broker.message_admin.force_release(&auth.caller, source, id, release).await?;
    Ok(EmptyResponse::no_content())
}
