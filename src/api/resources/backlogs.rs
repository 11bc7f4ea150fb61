//! Counts of many queues at once, and their history.

use crate::auth::Auth;
use crate::body::JsonResponse;
use crate::dto::backlogs::{BacklogKind, BacklogPage, BacklogSort, History};
use crate::params::{
    Cursor, Limit, Path, Query, QueueSegment, Search, SubscriptionSegment, TopicSegment,
};
use crate::problem::Problem;
use poem_openapi::OpenApi;
use tertulia_broker::Source;
use tertulia_broker::backlogs::{BacklogQuery, Subject};

/// The handlers of `/backlogs` and `…/history`.
pub struct BacklogRoutes;

#[OpenApi(prefix_path = "/v1")]
impl BacklogRoutes {
    /// Search and sort queues, topics and subscriptions by what waits there
    #[oai(path = "/backlogs", method = "get", operation_id = "list_backlogs")]
    async fn list(
        &self,
        auth: Auth,
        /// Only this kind. Default: queues and subscriptions.
        kind: Query<BacklogKind>,
        /// Only names that contain this text, in any case.
        search: Query<Search>,
        /// The order. Default: `name`.
        sort: Query<BacklogSort>,
        /// Items on a page. Default: 100.
        limit: Query<Limit>,
        /// Where the page before ended: its `next_cursor`.
        cursor: Query<Cursor>,
    ) -> Result<JsonResponse<BacklogPage>, Problem> {
        let query = BacklogQuery {
            kind: kind.0.map(Into::into),
            search: search.text().unwrap_or_default().to_owned(),
            sort: sort.0.map(Into::into).unwrap_or_default(),
            cursor: cursor.text().map(str::to_owned),
            limit: limit.get(),
        };
        let broker = &auth.app.broker;
        let page = broker.backlogs.list(&auth.caller, query).await?;
        Ok(JsonResponse::ok(BacklogPage::new(broker, page)))
    }

    /// The totals of the last hour
    #[oai(path = "/history", method = "get", operation_id = "get_history")]
    async fn totals(&self, auth: Auth) -> Result<JsonResponse<History>, Problem> {
        history(&auth, Subject::All).await
    }

    /// A queue's counts of the last hour
    #[oai(path = "/queues/:queue/history", method = "get", operation_id = "get_queue_history")]
    async fn of_queue(
        &self,
        auth: Auth,
        /// The queue's name.
        queue: Path<QueueSegment>,
    ) -> Result<JsonResponse<History>, Problem> {
        history(&auth, Subject::One(Source::Queue(&queue.0.0))).await
    }

    /// A topic's counts of the last hour
    #[oai(path = "/topics/:topic/history", method = "get", operation_id = "get_topic_history")]
    async fn of_topic(
        &self,
        auth: Auth,
        /// The topic's name.
        topic: Path<TopicSegment>,
    ) -> Result<JsonResponse<History>, Problem> {
        history(&auth, Subject::Topic(&topic.0.0)).await
    }

    /// A subscription's counts of the last hour
    #[oai(
        path = "/topics/:topic/subscriptions/:subscription/history",
        method = "get",
        operation_id = "get_subscription_history"
    )]
    async fn of_subscription(
        &self,
        auth: Auth,
        /// The topic's name.
        topic: Path<TopicSegment>,
        /// The subscription's name.
        subscription: Path<SubscriptionSegment>,
    ) -> Result<JsonResponse<History>, Problem> {
        let source = Source::Subscription { topic: &topic.0.0, name: &subscription.0.0 };
        history(&auth, Subject::One(source)).await
    }
}

async fn history(auth: &Auth, subject: Subject<'_>) -> Result<JsonResponse<History>, Problem> {
    let samples = Box::pin(auth.app.broker.backlogs.history(&auth.caller, subject)).await?;
    Ok(JsonResponse::ok(samples.into()))
}
