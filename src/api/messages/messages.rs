//! Sending, receiving, browsing and purging the messages of a queue.

use super::admin::page_response;
use super::json;
use super::settlements::SettlementBatch;
use poem_openapi::OpenApi;
use std::time::Duration;
use tertulia_api_common::auth::Auth;
use tertulia_api_common::body::{JsonBody, JsonResponse};
use tertulia_api_common::dto::convert::{FromBroker, IntoBroker};
use tertulia_api_common::dto::messages::send_result;
use tertulia_api_common::dto::problem::{Problem, batch_problem};
use tertulia_api_common::dto::problem_names::name_objects;
use tertulia_api_common::params::{Cursor, IdempotencyKey, Limit, Path, Query, QueueSegment};
use tertulia_api_common::raw_message::{RawMessage, with_raw_field_names};
use tertulia_api_common::trace::with_traceparent;
use tertulia_api_httpd::in_flight::SlotHandle;
use tertulia_api_types::browse::{MessageInclude, MessagePage, MessageState, PurgeResult};
use tertulia_api_types::messages::{
    Durability, ReceiveRequest, ReceiveResponse, ReceivedMessage, SendRequest, SendResponse,
    SendResult,
};
use tertulia_api_types::routing::DISPATCHER_HEADER;
use tertulia_api_types::settlements::{SettlementRequest, SettlementResponse};
use tertulia_base::limits;
use tertulia_broker::purges::PurgeReport;
use tertulia_broker::{self as broker, Source};

/// The typical size in a response of a message's metadata, plus the result of one settlement.
const DELIVERY_METADATA_BYTES: usize = 1_024;

/// Handlers for `/queues/{queue}/messages` and `/queues/{queue}/leases`.
pub struct MessageRoutes;

#[OpenApi(prefix_path = "/v1")]
impl MessageRoutes {
    /// Send messages
    #[oai(path = "/queues/:queue/messages", method = "post", operation_id = "send_messages")]
    async fn send(
        &self,
        auth: Auth,
        /// The queue name.
        queue: Path<QueueSegment>,
        /// How many replicas must store the messages before the response is sent. Default:
        /// `quorum`.
        Query(durability): Query<Durability>,
        /// Identifies this request. If it is retried with the same key within the queue's
        /// `dedup_window_seconds`, each message is stored only once. The key must have 1 to 128
        /// visible ASCII characters.
        #[oai(name = "Idempotency-Key")]
        IdempotencyKey(key): IdempotencyKey,
        JsonBody(body): JsonBody<SendRequest>,
    ) -> Result<JsonResponse<SendResponse>, Problem> {
        let durability = durability.unwrap_or(Durability::Quorum).into_broker();
        let messages = with_traceparent(body.messages, auth.traceparent.as_ref());

        let broker = &auth.app.broker;
        let caller = &auth.caller;
        let key = key.as_deref();
        let results = broker.producer.send(caller, &queue, messages, durability, key).await?;

        let dispatcher = results.first().and_then(|it| it.forwarded_to);
        let response = send_response(results, "queue", &queue)?;
        Ok(JsonResponse::created(response)
            .encoder(json::encode)
            .header(DISPATCHER_HEADER, dispatcher))
    }

    /// Send a raw message
    #[oai(path = "/queues/:queue/raw-messages", method = "post", operation_id = "send_raw_message")]
    async fn send_raw(
        &self,
        auth: Auth,
        queue: Path<QueueSegment>,
        durability: Query<Durability>,
        #[oai(name = "Idempotency-Key")] key: IdempotencyKey,
        RawMessage(message): RawMessage,
    ) -> Result<JsonResponse<SendResponse>, Problem> {
        let batch = JsonBody(SendRequest { messages: vec![message] });
        self.send(auth, queue, durability, key, batch).await.map_err(with_raw_field_names)
    }

    /// Browse messages
    #[oai(path = "/queues/:queue/messages", method = "get", operation_id = "browse_messages")]
    async fn browse(
        &self,
        auth: Auth,
        /// The queue name.
        queue: Path<QueueSegment>,
        /// Return only messages in this state.
        Query(state): Query<MessageState>,
        /// Additional data to include: `body`.
        Query(include): Query<MessageInclude>,
        /// The maximum number of items per page. Default: 100.
        limit: Query<Limit>,
        /// The `next_cursor` of the previous page.
        cursor: Query<Cursor>,
    ) -> Result<JsonResponse<MessagePage>, Problem> {
        let broker = &auth.app.broker;
        let source = Source::Queue(&queue);
        let state = state.map(IntoBroker::into_broker);
        let page =
            broker.browsing.browse(&auth.caller, source, state, cursor.text(), limit.get()).await?;
        Ok(page_response(page, include))
    }

    /// Purge a queue
    #[oai(path = "/queues/:queue/messages", method = "delete", operation_id = "purge_queue")]
    async fn purge(
        &self,
        auth: Auth,
        /// The queue name.
        queue: Path<QueueSegment>,
    ) -> Result<JsonResponse<PurgeResult>, Problem> {
        let report = auth.app.broker.purges.purge(&auth.caller, Source::Queue(&queue)).await?;
        Ok(purge_response(report))
    }

    /// Receive messages
    #[oai(path = "/queues/:queue/leases", method = "post", operation_id = "receive_messages")]
    async fn receive(
        &self,
        auth: Auth,
        /// The queue name.
        queue: Path<QueueSegment>,
        /// Identifies this request. A retry with the same key returns the messages from the
        /// original request that are still leased. The key must have 1 to 128 visible ASCII
        /// characters and cannot be combined with `auto_ack`.
        #[oai(name = "Idempotency-Key")]
        IdempotencyKey(key): IdempotencyKey,
        JsonBody(body): JsonBody<ReceiveRequest>,
    ) -> Result<JsonResponse<ReceiveResponse>, Problem> {
        receive_from(&auth, Source::Queue(&queue), body, key).await
    }
}

/// Leases messages from a queue or subscription.
pub(super) async fn receive_from(
    auth: &Auth,
    source: Source<'_>,
    mut body: ReceiveRequest,
    key: Option<String>,
) -> Result<JsonResponse<ReceiveResponse>, Problem> {
    let broker = &auth.app.broker;
    if let Some(settlements) = body.settlements.take() {
        let request = broker::ReceiveRequest { key, ..body.into_broker() };
        return Box::pin(settle_and_receive(auth, source, settlements, request)).await;
    }

    let wait_seconds =
        body.wait_seconds.unwrap_or_else(|| broker.sources.default_wait_seconds(source));
    let request = broker::ReceiveRequest { key, wait_seconds, ..body.into_broker() };

    // The long-poll wait does not count toward the operation timeout.
    let wait = u64::try_from(request.wait_seconds).unwrap_or(0);
    auth.deadline.set(limits::OPERATION_TIMEOUT + Duration::from_secs(wait));

    // A waiting request releases its slot, so that other requests can use it.
    let on_idle = || auth.slot.iter().for_each(SlotHandle::release);
    let messages = broker.receiver.receive(&auth.caller, source, request, on_idle).await?;

    let dispatcher = broker.sources.forwards_receive_to(source);
    Ok(receive_response(messages, None).header(DISPATCHER_HEADER, dispatcher))
}

/// Settles leases and receives the next messages. If the receive succeeds, so does the request,
/// whatever the results of the settlements.
async fn settle_and_receive(
    auth: &Auth,
    source: Source<'_>,
    settlements: SettlementRequest,
    request: broker::ReceiveRequest,
) -> Result<JsonResponse<ReceiveResponse>, Problem> {
    let (batch, settlements) = SettlementBatch::parse(settlements, "settlements.")?;
    let settler = &auth.app.broker.settler;
    let (statuses, received) =
        settler.settle_and_receive(&auth.caller, source, settlements, request).await?;
    // The error of the receive alone would claim that the request changed nothing.
    let received = received.map_err(|error| Problem::from(error).with_unknown_outcome())?;

    let response = receive_response(received, Some(batch.into_response(statuses, source).0));
    Ok(response.header(DISPATCHER_HEADER, auth.app.broker.sources.forwards_receive_to(source)))
}

fn receive_response(
    messages: Vec<broker::ReceivedMessage>,
    settlements: Option<SettlementResponse>,
) -> JsonResponse<ReceiveResponse> {
    let bytes =
        messages.iter().map(|message| message.content.size() + DELIVERY_METADATA_BYTES).sum();
    let memory = messages.first().and_then(|message| message.memory.clone());
    let messages = messages.into_iter().map(ReceivedMessage::from_broker).collect();
    JsonResponse::with_messages(ReceiveResponse { messages, settlements }, bytes, memory)
        .encoder(json::encode)
}

/// Builds the response to a batch send, with one result per message. If no message was stored,
/// returns a problem that lists every failure instead. `kind` and `name` identify the queue or topic
/// in error messages.
pub(crate) fn send_response(
    results: Vec<broker::SendResult>,
    kind: &str,
    name: &str,
) -> Result<SendResponse, Problem> {
    let outcomes = results.into_iter().enumerate();
    let outcomes: Vec<_> = outcomes.map(|(i, result)| send_result(i, result.status)).collect();
    let failed_count = outcomes.iter().filter(|(_, problem)| problem.is_some()).count();
    if failed_count < outcomes.len() || outcomes.is_empty() {
        let failed_count = i32::try_from(failed_count).unwrap_or(i32::MAX);
        let with_names = |(result, problem): (SendResult, Option<Problem>)| SendResult {
            detail: problem.map(|problem| name_objects(&problem.body.detail, &[(kind, name)])),
            ..result
        };
        let results = outcomes.into_iter().map(with_names).collect();
        return Ok(SendResponse { results, failed_count });
    }
    let problems: Vec<Problem> = outcomes.into_iter().filter_map(|(_, problem)| problem).collect();
    Err(batch_problem(problems, |index| format!("messages[{index}]")))
}

/// Responds with 202 if the purge is still running.
pub(super) fn purge_response(
    PurgeReport { count, is_running }: PurgeReport,
) -> JsonResponse<PurgeResult> {
    let result =
        PurgeResult { purged_count: count, approximate: is_running, in_progress: is_running };
    if is_running { JsonResponse::accepted(result) } else { JsonResponse::ok(result) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tertulia_broker::SendStatus;
    use tertulia_broker::error::BrokerError;

    fn result(status: SendStatus) -> broker::SendResult {
        broker::SendResult { status, forwarded_to: None }
    }

    fn failed() -> broker::SendResult {
        result(SendStatus::Failed(BrokerError::Draining))
    }

    #[test]
    fn batch_with_one_stored_message_succeeds() {
        let stored = result(SendStatus::Stored {
            id: "a".into(),
            uuid: [0; 16],
            sequence_number: 0,
            replicas: 1,
            is_duplicate: false,
        });
        let response = send_response(vec![failed(), stored], "queue", "orders").unwrap();
        assert_eq!(response.failed_count, 1);
        assert_eq!(response.results[0].code.as_deref(), Some("draining"));
        assert_eq!((response.results[1].index, response.results[1].status.as_str()), (1, "stored"));
    }

    #[test]
    fn batch_with_no_stored_message_fails() {
        let problem = send_response(vec![failed(), failed()], "queue", "orders").unwrap_err();
        assert_eq!((problem.body.status, problem.body.code.as_str()), (409, "draining"));
        assert_eq!(problem.body.errors.unwrap()[1].field, "messages[1]");
        let mismatch =
            || result(SendStatus::Failed(BrokerError::IdempotencyMismatch { key: None }));
        let problem = send_response(vec![mismatch(), mismatch()], "queue", "orders").unwrap_err();
        assert_eq!(
            (problem.body.status, problem.body.code.as_str()),
            (422, "idempotency-mismatch")
        );
        let unknown = result(SendStatus::Unknown("late".into()));
        let problem = send_response(vec![failed(), unknown], "queue", "orders").unwrap_err();
        assert_eq!((problem.body.status, problem.body.outcome.as_deref()), (503, Some("unknown")));
    }
}
