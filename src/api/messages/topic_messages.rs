//! Publishing to topics, and receiving and settling messages through subscriptions.

use super::admin::{message_response, page_response, search_in};
use super::json;
use super::messages::{purge_response, receive_from, send_response};
use super::settlements::{extend_one, force_release, settle_all, settle_one};
use poem_openapi::OpenApi;
use tertulia_api_common::auth::Auth;
use tertulia_api_common::body::{EmptyResponse, JsonBody, JsonResponse};
use tertulia_api_common::dto::convert::{FromBroker, IntoBroker};
use tertulia_api_common::dto::problem::Problem;
use tertulia_api_common::dto::publish::with_matches;
use tertulia_api_common::dto::settlements::release_settlement;
use tertulia_api_common::params::{
    Cursor, IdempotencyKey, Limit, MessageSegment, Path, Query, ReceiptSegment, RequireRoute,
    SubscriptionSegment, TopicSegment,
};
use tertulia_api_common::raw_message::{RawMessage, with_raw_field_names};
use tertulia_api_common::trace::with_traceparent;
use tertulia_api_types::browse::{
    BrowsedMessage, MessageInclude, MessagePage, MessageState, PurgeResult, RedriveRequest,
    RedriveResult,
};
use tertulia_api_types::failures::{RetryRequest, RetryResult};
use tertulia_api_types::messages::{Durability, ReceiveRequest, ReceiveResponse, SendRequest};
use tertulia_api_types::publish::PublishResponse;
use tertulia_api_types::routing::DISPATCHER_HEADER;
use tertulia_api_types::search::{SearchRequest, SearchResult};
use tertulia_api_types::settlements::{
    LeaseExtension, LeaseView, ReleaseRequest, SettlementRequest, SettlementResponse,
};
use tertulia_broker::{Action, PublishResult, Settlement, Source};

/// Handlers for `/topics/{topic}/messages` and `/topics/{topic}/subscriptions/{subscription}/…`.
pub struct TopicMessageRoutes;

/// Builds the response to a publish, by the same rules as for a batch send.
pub(crate) fn publish_response(
    outcomes: Vec<PublishResult>,
    topic: &str,
) -> Result<PublishResponse, Problem> {
    let matched = outcomes.iter().map(|outcome| outcome.matched).collect();
    let results = outcomes.into_iter().map(|outcome| outcome.result).collect();
    Ok(with_matches(send_response(results, "topic", topic)?, matched))
}

fn source<'a>(topic: &'a Path<TopicSegment>, name: &'a Path<SubscriptionSegment>) -> Source<'a> {
    Source::Subscription { topic, name }
}

#[OpenApi(prefix_path = "/v1")]
impl TopicMessageRoutes {
    /// Publish messages
    #[oai(path = "/topics/:topic/messages", method = "post", operation_id = "publish_messages")]
    async fn publish(
        &self,
        auth: Auth,
        /// The topic name.
        topic: Path<TopicSegment>,
        /// How many replicas must store the messages before the response is sent. Default:
        /// `quorum`.
        Query(durability): Query<Durability>,
        /// Whether to reject a message that matches no subscription. Default: `false`.
        require_route: Query<RequireRoute>,
        /// Identifies this request. If it is retried with the same key within the topic's
        /// `dedup_window_seconds`, each message is stored only once. The key must have 1 to 128
        /// visible ASCII characters.
        #[oai(name = "Idempotency-Key")]
        IdempotencyKey(key): IdempotencyKey,
        JsonBody(body): JsonBody<SendRequest>,
    ) -> Result<JsonResponse<PublishResponse>, Problem> {
        let durability = durability.unwrap_or(Durability::Quorum).into_broker();
        let messages = with_traceparent(body.messages, auth.traceparent.as_ref());

        let broker = &auth.app.broker;
        let caller = &auth.caller;
        let require_route = require_route.get();
        let key = key.as_deref();
        let results = broker
            .producer
            .publish(caller, &topic, messages, durability, require_route, key)
            .await?;

        let dispatcher = results.first().and_then(|it| it.result.forwarded_to);
        let response = publish_response(results, &topic)?;
        Ok(JsonResponse::created(response)
            .encoder(json::encode)
            .header(DISPATCHER_HEADER, dispatcher))
    }

    /// Publish a raw message
    #[oai(
        path = "/topics/:topic/raw-messages",
        method = "post",
        operation_id = "publish_raw_message"
    )]
    async fn publish_raw(
        &self,
        auth: Auth,
        topic: Path<TopicSegment>,
        durability: Query<Durability>,
        require_route: Query<RequireRoute>,
        #[oai(name = "Idempotency-Key")] key: IdempotencyKey,
        RawMessage(message): RawMessage,
    ) -> Result<JsonResponse<PublishResponse>, Problem> {
        let batch = JsonBody(SendRequest { messages: vec![message] });
        self.publish(auth, topic, durability, require_route, key, batch)
            .await
            .map_err(with_raw_field_names)
    }

    /// Browse a subscription's messages
    #[oai(
        path = "/topics/:topic/subscriptions/:subscription/messages",
        method = "get",
        operation_id = "browse_subscription_messages"
    )]
    #[allow(clippy::too_many_arguments, reason = "each argument is a route parameter")]
    async fn browse(
        &self,
        auth: Auth,
        /// The topic name.
        topic: Path<TopicSegment>,
        /// The subscription name.
        subscription: Path<SubscriptionSegment>,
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
        let source = source(&topic, &subscription);
        let state = state.map(IntoBroker::into_broker);
        let page =
            broker.browsing.browse(&auth.caller, source, state, cursor.text(), limit.get()).await?;
        Ok(page_response(page, include))
    }

    /// Purge a subscription
    #[oai(
        path = "/topics/:topic/subscriptions/:subscription/messages",
        method = "delete",
        operation_id = "purge_subscription"
    )]
    async fn purge(
        &self,
        auth: Auth,
        /// The topic name.
        topic: Path<TopicSegment>,
        /// The subscription name.
        subscription: Path<SubscriptionSegment>,
    ) -> Result<JsonResponse<PurgeResult>, Problem> {
        let report =
            auth.app.broker.purges.purge(&auth.caller, source(&topic, &subscription)).await?;
        Ok(purge_response(report))
    }

    /// Search a subscription's messages
    #[oai(
        path = "/topics/:topic/subscriptions/:subscription/searches",
        method = "post",
        operation_id = "search_subscription_messages"
    )]
    async fn search(
        &self,
        auth: Auth,
        /// The topic name.
        topic: Path<TopicSegment>,
        /// The subscription name.
        subscription: Path<SubscriptionSegment>,
        JsonBody(body): JsonBody<SearchRequest>,
    ) -> Result<JsonResponse<SearchResult>, Problem> {
        search_in(&auth, source(&topic, &subscription), body).await
    }

    /// Retry a subscription's failed messages now
    #[oai(
        path = "/topics/:topic/subscriptions/:subscription/retries",
        method = "post",
        operation_id = "retry_subscription"
    )]
    async fn retry(
        &self,
        auth: Auth,
        /// The topic name.
        topic: Path<TopicSegment>,
        /// The subscription name.
        subscription: Path<SubscriptionSegment>,
        JsonBody(body): JsonBody<RetryRequest>,
    ) -> Result<JsonResponse<RetryResult>, Problem> {
        let message_admin = &auth.app.broker.message_admin;
        let source = source(&topic, &subscription);
        let report = message_admin.retry(&auth.caller, source, body.into_broker()).await?;
        Ok(JsonResponse::ok(RetryResult::from_broker(report)))
    }

    /// Redrive a subscription's dead letters
    #[oai(
        path = "/topics/:topic/subscriptions/:subscription/redrives",
        method = "post",
        operation_id = "redrive_subscription"
    )]
    async fn redrive(
        &self,
        auth: Auth,
        /// The topic name.
        topic: Path<TopicSegment>,
        /// The subscription name.
        subscription: Path<SubscriptionSegment>,
        JsonBody(body): JsonBody<RedriveRequest>,
    ) -> Result<JsonResponse<RedriveResult>, Problem> {
        let moves = &auth.app.broker.moves;
        let source = source(&topic, &subscription);
        let report = moves.redrive(&auth.caller, source, body.into_broker()).await?;
        Ok(JsonResponse::ok(RedriveResult::from_broker(report)))
    }

    /// Get a subscription message
    #[oai(
        path = "/topics/:topic/subscriptions/:subscription/messages/:message_id",
        method = "get",
        operation_id = "get_subscription_message"
    )]
    async fn get(
        &self,
        auth: Auth,
        /// The topic name.
        topic: Path<TopicSegment>,
        /// The subscription name.
        subscription: Path<SubscriptionSegment>,
        /// The message id. Replace the example with your own.
        message_id: Path<MessageSegment>,
    ) -> Result<JsonResponse<BrowsedMessage>, Problem> {
        let broker = &auth.app.broker;
        let source = source(&topic, &subscription);
        let message = broker.browsing.get_message(&auth.caller, source, &message_id).await?;
        Ok(message_response(message))
    }

    /// Delete a subscription message
    #[oai(
        path = "/topics/:topic/subscriptions/:subscription/messages/:message_id",
        method = "delete",
        operation_id = "delete_subscription_message"
    )]
    async fn delete(
        &self,
        auth: Auth,
        /// The topic name.
        topic: Path<TopicSegment>,
        /// The subscription name.
        subscription: Path<SubscriptionSegment>,
        /// The message id. Replace the example with your own.
        message_id: Path<MessageSegment>,
    ) -> Result<EmptyResponse, Problem> {
        let source = source(&topic, &subscription);
        auth.app.broker.message_admin.delete_message(&auth.caller, source, &message_id).await?;
        Ok(EmptyResponse::no_content())
    }

    /// Force-release a leased subscription message
    #[oai(
        path = "/topics/:topic/subscriptions/:subscription/messages/:message_id/releases",
        method = "post",
        operation_id = "force_release_subscription_message"
    )]
    async fn force_release(
        &self,
        auth: Auth,
        /// The topic name.
        topic: Path<TopicSegment>,
        /// The subscription name.
        subscription: Path<SubscriptionSegment>,
        /// The message id. Replace the example with your own.
        message_id: Path<MessageSegment>,
        JsonBody(body): JsonBody<ReleaseRequest>,
    ) -> Result<EmptyResponse, Problem> {
        force_release(&auth, source(&topic, &subscription), &message_id, body).await
    }

    /// Receive messages from a subscription
    #[oai(
        path = "/topics/:topic/subscriptions/:subscription/leases",
        method = "post",
        operation_id = "receive_subscription_messages"
    )]
    async fn receive(
        &self,
        auth: Auth,
        /// The topic name.
        topic: Path<TopicSegment>,
        /// The subscription name.
        subscription: Path<SubscriptionSegment>,
        /// Identifies this request. A retry with the same key returns the messages from the
        /// original request that are still leased. The key must have 1 to 128 visible ASCII
        /// characters and cannot be combined with `auto_ack`.
        #[oai(name = "Idempotency-Key")]
        IdempotencyKey(key): IdempotencyKey,
        JsonBody(body): JsonBody<ReceiveRequest>,
    ) -> Result<JsonResponse<ReceiveResponse>, Problem> {
        receive_from(&auth, source(&topic, &subscription), body, key).await
    }

    /// Acknowledge a subscription message
    #[oai(
        path = "/topics/:topic/subscriptions/:subscription/leases/:receipt",
        method = "delete",
        operation_id = "ack_subscription_message"
    )]
    async fn ack(
        &self,
        auth: Auth,
        /// The topic name.
        topic: Path<TopicSegment>,
        /// The subscription name.
        subscription: Path<SubscriptionSegment>,
        /// The receipt returned by `receive_subscription_messages`. Replace the example with your
        /// own.
        receipt: Path<ReceiptSegment>,
    ) -> Result<EmptyResponse, Problem> {
        settle_one(
            &auth.app.broker,
            &auth.caller,
            source(&topic, &subscription),
            Settlement::new(receipt.into_string(), Action::Ack),
        )
        .await?;
        Ok(EmptyResponse::no_content())
    }

    /// Extend the lease on a subscription message
    #[oai(
        path = "/topics/:topic/subscriptions/:subscription/leases/:receipt",
        method = "patch",
        operation_id = "extend_subscription_lease"
    )]
    async fn extend(
        &self,
        auth: Auth,
        /// The topic name.
        topic: Path<TopicSegment>,
        /// The subscription name.
        subscription: Path<SubscriptionSegment>,
        /// The receipt returned by `receive_subscription_messages`. Replace the example with your
        /// own.
        receipt: Path<ReceiptSegment>,
        JsonBody(body): JsonBody<LeaseExtension>,
    ) -> Result<JsonResponse<LeaseView>, Problem> {
        extend_one(&auth, source(&topic, &subscription), receipt.into_string(), &body).await
    }

    /// Release a subscription message
    #[oai(
        path = "/topics/:topic/subscriptions/:subscription/leases/:receipt/releases",
        method = "post",
        operation_id = "release_subscription_message"
    )]
    async fn release(
        &self,
        auth: Auth,
        /// The topic name.
        topic: Path<TopicSegment>,
        /// The subscription name.
        subscription: Path<SubscriptionSegment>,
        /// The receipt returned by `receive_subscription_messages`. Replace the example with your
        /// own.
        receipt: Path<ReceiptSegment>,
        JsonBody(body): JsonBody<ReleaseRequest>,
    ) -> Result<EmptyResponse, Problem> {
        let source = source(&topic, &subscription);
        let ReleaseRequest { outcome, delay_seconds, reason } = body;
        let release = release_settlement(receipt.into_string(), outcome, delay_seconds, reason);
        settle_one(&auth.app.broker, &auth.caller, source, release).await?;
        Ok(EmptyResponse::no_content())
    }

    /// Settle a batch of subscription leases
    #[oai(
        path = "/topics/:topic/subscriptions/:subscription/settlements",
        method = "post",
        operation_id = "settle_subscription_messages"
    )]
    async fn settle(
        &self,
        auth: Auth,
        /// The topic name.
        topic: Path<TopicSegment>,
        /// The subscription name.
        subscription: Path<SubscriptionSegment>,
        JsonBody(body): JsonBody<SettlementRequest>,
    ) -> Result<JsonResponse<SettlementResponse>, Problem> {
        settle_all(&auth, source(&topic, &subscription), body).await
    }
}
