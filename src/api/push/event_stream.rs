//! Server-sent events: one stream, one consumer. Its messages are settled by the other routes.

use super::PushSlot;
use crate::auth::Auth;
use crate::body::EventStream;
use crate::dto::messages::ReceivedMessage;
use crate::params::{
    InFlightMax, LeaseSeconds, Path, Query, QueueSegment, SubscriptionSegment, TopicSegment,
};
use crate::problem::Problem;
use bytes::Bytes;
use futures_util::Stream;
use poem::Body;
use poem_openapi::OpenApi;
use std::io;
use tertulia_base::limits;
use tertulia_base::memory::charged;
use tertulia_base::seams::long_work;
use tertulia_broker::messages::consumers::ConsumerTerms;
use tertulia_broker::{Consumer, End, Farewell, FlowControl, SourceName};

/// The handlers of `…/stream`.
pub struct Streams;

#[OpenApi(prefix_path = "/v1")]
impl Streams {
    /// Receive messages as they come
    #[oai(path = "/queues/:queue/stream", method = "get", operation_id = "stream_messages")]
    async fn stream(
        &self,
        auth: Auth,
        /// The queue's name.
        queue: Path<QueueSegment>,
        /// Seconds of each lease. Default: the queue's.
        lease_seconds: Query<LeaseSeconds>,
        /// Unsettled messages at a time. Default: 10.
        max_in_flight: Query<InFlightMax>,
    ) -> Result<EventStream, Problem> {
        open(&auth, SourceName::Queue(queue.0.0), &lease_seconds, &max_in_flight).await
    }

    /// Receive messages of a subscription as they come
    #[oai(
        path = "/topics/:topic/subscriptions/:subscription/stream",
        method = "get",
        operation_id = "stream_subscription_messages"
    )]
    async fn stream_subscription(
        &self,
        auth: Auth,
        /// The topic's name.
        topic: Path<TopicSegment>,
        /// The subscription's name.
        subscription: Path<SubscriptionSegment>,
        /// Seconds of each lease. Default: the subscription's.
        lease_seconds: Query<LeaseSeconds>,
        /// Unsettled messages at a time. Default: 10.
        max_in_flight: Query<InFlightMax>,
    ) -> Result<EventStream, Problem> {
        let source = SourceName::Subscription { topic: topic.0.0, name: subscription.0.0 };
        open(&auth, source, &lease_seconds, &max_in_flight).await
    }
}

async fn open(
    auth: &Auth,
    source: SourceName,
    lease_seconds: &Query<LeaseSeconds>,
    max_in_flight: &Query<InFlightMax>,
) -> Result<EventStream, Problem> {
    let default = limits::STREAM_IN_FLIGHT_DEFAULT;
    let max = max_in_flight.0.as_ref().map_or(default, |max| max.get());
    let terms = ConsumerTerms {
        source,
        lease_seconds: lease_seconds.0.as_ref().map(|seconds| seconds.get()),
        window: FlowControl::Unsettled(usize::try_from(max).unwrap_or(1)),
    };
    let broker = &auth.app.broker;
    let consumer = broker.messages.consume(auth.caller.clone(), terms).await?;
    let place = auth.app.places.take(auth.caller.user, "event_stream")?;
    let feed = EventFeed { consumer, at: At::Beginning, _place: place };
    Ok(EventStream(Body::from_bytes_stream(events(feed))))
}

struct EventFeed {
    consumer: Consumer,
    at: At,
    _place: PushSlot,
}

enum At {
    Beginning,
    Open,
    /// The client was told that the stream ends.
    Closing,
}

/// The stream's text, piece by piece. Dropped with the connection, its messages count as failed.
fn events(feed: EventFeed) -> impl Stream<Item = io::Result<Bytes>> + Send {
    futures_util::stream::unfold(feed, |mut feed| async move {
        let mut memory = None;
        let text = match feed.at {
            // Something at once, so that the client sees the header's end through any proxy.
            At::Beginning => {
                feed.at = At::Open;
                ": open\n\n".to_owned()
            }
            At::Open => {
                let period = limits::STREAM_COMMENT_PERIOD;
                match tokio::time::timeout(period, feed.consumer.next()).await {
                    Err(_) => ":\n\n".to_owned(),
                    Ok(Ok(mut message)) => {
                        memory = message.memory.take();
                        long_work(message.content.size(), || message_event(&message.into()))
                    }
                    Ok(Err(end)) => {
                        feed.at = At::Closing;
                        closing_event(end)
                    }
                }
            }
            At::Closing => {
                feed.consumer.end(Farewell::Failed).await;
                return None;
            }
        };
        Some((Ok(charged(Bytes::from(text), memory)), feed))
    })
}

fn message_event(message: &ReceivedMessage) -> String {
    // JSON escapes its line ends: it is one line.
    let json = serde_json::to_string(message).expect("a message is plain data");
    let mut event = format!("event: message\nid: {}\ndata: {json}\n\n", message.id);
    // Some clients also split lines at these characters, which JSON leaves as they are.
    for (end, escaped) in [("\u{85}", "\\u0085"), ("\u{2028}", "\\u2028"), ("\u{2029}", "\\u2029")]
    {
        if event.contains(end) {
            event = event.replace(end, escaped);
        }
    }
    event
}

pub(super) fn closing_event(end: End) -> String {
    let reason = match end {
        End::Stopping | End::Cancelled => "stopping".to_owned(),
        End::Refused(refusal) => Problem::from(refusal).code,
    };
    format!("event: closing\ndata: {{\"reason\":\"{reason}\"}}\n\n")
}
