//! Server-sent events about the broker itself: the caller's totals, and the state of the cluster.

use super::PushSlot;
use super::event_stream::closing_event;
use crate::auth::Auth;
use crate::body::EventStream;
use crate::dto::backlogs::Sample;
use crate::dto::operations::ClusterView;
use crate::problem::Problem;
use bytes::Bytes;
use poem::Body;
use poem_openapi::OpenApi;
use serde::Serialize;
use tertulia_broker::End;
use tertulia_broker::backlogs::Watcher;

/// The handler of `/events`.
pub struct Events;

#[OpenApi(prefix_path = "/v1")]
impl Events {
    /// Follow the totals and the cluster
    #[oai(path = "/events", method = "get", operation_id = "stream_events")]
    async fn stream(&self, auth: Auth) -> Result<EventStream, Problem> {
        let watcher = auth.app.broker.backlogs.watch(auth.caller.clone())?;
        let place = auth.app.places.take(auth.caller.user, "events")?;
        let feed = RoundFeed { watcher, cluster: String::new(), _place: place };
        let pieces = futures_util::stream::unfold(Some(feed), async |feed| {
            let mut feed = feed?;
            let (text, feed) = match feed.next().await {
                Ok(text) => (text, Some(feed)),
                Err(end) => (closing_event(end), None),
            };
            Some((std::io::Result::Ok(Bytes::from(text)), feed))
        });
        Ok(EventStream(Body::from_bytes_stream(pieces)))
    }
}

struct RoundFeed {
    watcher: Watcher,
    /// The last event about the cluster.
    cluster: String,
    _place: PushSlot,
}

impl RoundFeed {
    /// The events of the next round.
    async fn next(&mut self) -> Result<String, End> {
        let totals = self.watcher.next().await.map_err(End::Refused)?.ok_or(End::Stopping)?;
        let mut text = event("counts", &Sample::from(totals));
        let cluster = event("cluster", &ClusterView::from(self.watcher.cluster().await));
        if cluster != self.cluster {
            text.push_str(&cluster);
            self.cluster = cluster;
        }
        Ok(text)
    }
}

fn event(name: &str, data: &impl Serialize) -> String {
    let json = serde_json::to_string(data).expect("an event is plain data");
    format!("event: {name}\ndata: {json}\n\n")
}
