//! Counts of many queues at once, and their history.

use super::scalars::Time;
use poem_openapi::{Enum, Object};
use serde::Serialize;
use tertulia_broker::{Broker, stats};

/// What a row of backlogs stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum)]
#[oai(rename_all = "snake_case")]
pub enum ResourceKind {
    /// A queue.
    Queue,
    /// A topic: the sum of those of its subscriptions that you may see.
    Topic,
    /// A subscription.
    Subscription,
}

impl From<ResourceKind> for stats::ResourceKind {
    fn from(kind: ResourceKind) -> Self {
        match kind {
            ResourceKind::Queue => Self::Queue,
            ResourceKind::Topic => Self::Topic,
            ResourceKind::Subscription => Self::Subscription,
        }
    }
}

/// The order of backlogs. Names ascend; numbers descend, and equal ones go by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum)]
#[oai(rename_all = "snake_case")]
#[allow(missing_docs, reason = "each variant is named after the statistic that it sorts by")]
pub enum StatsSort {
    Name,
    Ready,
    Leased,
    Delayed,
    Dead,
    DeadLetters,
    Bytes,
    OldestAge,
}

impl From<StatsSort> for stats::StatsSort {
    fn from(sort: StatsSort) -> Self {
        match sort {
            StatsSort::Name => Self::Name,
            StatsSort::Ready => Self::Ready,
            StatsSort::Leased => Self::Leased,
            StatsSort::Delayed => Self::Delayed,
            StatsSort::Dead => Self::Dead,
            StatsSort::DeadLetters => Self::DeadLetters,
            StatsSort::Bytes => Self::Bytes,
            StatsSort::OldestAge => Self::OldestAge,
        }
    }
}

/// What waits in a queue, topic or subscription, as its dispatcher last told the node that answers.
#[derive(Debug, Object, Serialize)]
pub struct ResourceStats {
    /// `queue`, `topic` or `subscription`; more may come.
    pub kind: String,
    /// Its name; `topic/subscription` for a subscription.
    pub name: String,
    /// Its owner, or the creator of a subscription.
    pub owner: String,
    /// Whether receives find nothing, by its settings.
    pub paused: bool,
    /// Messages that wait to be received.
    pub ready: i64,
    /// Messages under a running lease.
    pub leased: i64,
    /// Messages that are not due yet.
    pub delayed: i64,
    /// Messages that died here and stay here.
    pub dead: i64,
    /// As `dead`; but all its messages if it is the `dead_letter` queue of another.
    pub dead_letters: i64,
    /// Bytes of all its messages, as kept.
    pub bytes: i64,
    /// Seconds since the oldest message was sent that is ready or leased; 0: there is none.
    pub oldest_age_seconds: i64,
    /// Receivers that wait for messages.
    pub consumers_waiting: i64,
    /// Replicas that are away or behind.
    pub replicas_behind: i64,
    /// Messages that were stored, per second, over the last 10 to 20 seconds.
    pub in_per_second: f64,
    /// Messages that were settled, expired, moved or purged, per second, over that time.
    pub out_per_second: f64,
    /// How old these counts are. Absent: no node has counted it, and it is shown as empty. Nodes count what was used
    /// since they started, and soon after a start all that has messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stats_age_ms: Option<i64>,
}

/// A page of backlogs.
#[derive(Debug, Object, Serialize)]
pub struct StatsPage {
    /// The items, in order.
    pub items: Vec<ResourceStats>,
    /// Asks for the next page as `cursor`; absent on the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
    /// Items on all pages.
    pub total_count: i64,
    /// How long ago the node asked the members for their counts.
    pub stats_age_ms: i64,
}

fn to_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

impl StatsPage {
    /// A page of the broker's.
    #[must_use]
    pub fn new(broker: &Broker, stats_page: stats::StatsPage) -> Self {
        Self {
            items: stats_page
                .page
                .items
                .into_iter()
                .map(|row| ResourceStats::new(broker, row))
                .collect(),
            next_cursor: stats_page.page.next,
            total_count: to_i64(stats_page.total as u64),
            stats_age_ms: to_i64(stats_page.stats_age_ms),
        }
    }
}

impl ResourceStats {
    fn new(broker: &Broker, row: stats::ResourceStats) -> Self {
        let kind = match row.kind {
            stats::ResourceKind::Queue => "queue",
            stats::ResourceKind::Topic => "topic",
            stats::ResourceKind::Subscription => "subscription",
        };
        let [ready, leased, delayed, dead] = row.sample.level.messages.map(to_i64);
        Self {
            kind: kind.to_owned(),
            name: row.name,
            owner: broker.access.user_name(row.owner).unwrap_or_default(),
            paused: row.is_paused,
            ready,
            leased,
            delayed,
            dead,
            dead_letters: to_i64(row.dead_letters),
            bytes: to_i64(row.sample.level.bytes),
            oldest_age_seconds: to_i64(row.sample.oldest_age_seconds()),
            consumers_waiting: to_i64(row.consumers_waiting),
            replicas_behind: to_i64(row.replicas_behind),
            in_per_second: row.sample.in_per_second,
            out_per_second: row.sample.out_per_second,
            stats_age_ms: row.stats_age_ms.map(to_i64),
        }
    }
}

/// What some queues and subscriptions held at a time, and how fast that changed just before.
#[derive(Debug, Object, Serialize)]
pub struct StatsSample {
    /// The time.
    pub at: Time,
    /// Messages that waited to be received.
    pub ready: i64,
    /// Messages under a running lease.
    pub leased: i64,
    /// Messages that were not due yet.
    pub delayed: i64,
    /// Dead messages that stay where they died.
    pub dead: i64,
    /// Bytes of all of them, as kept.
    pub bytes: i64,
    /// Seconds since the oldest was sent that was ready or leased; 0: there was none.
    pub oldest_age_seconds: i64,
    /// Messages that were stored, per second. A published message counts once for each subscription.
    pub in_per_second: f64,
    /// Messages that were settled, expired, moved or purged, per second.
    pub out_per_second: f64,
}

impl From<stats::Sample> for StatsSample {
    fn from(sample: stats::Sample) -> Self {
        let [ready, leased, delayed, dead] = sample.level.messages.map(to_i64);
        Self {
            at: Time(sample.at_ms),
            ready,
            leased,
            delayed,
            dead,
            bytes: to_i64(sample.level.bytes),
            oldest_age_seconds: to_i64(sample.oldest_age_seconds()),
            in_per_second: sample.in_per_second,
            out_per_second: sample.out_per_second,
        }
    }
}

/// The counts of the last hour, or since the node started that answers.
#[derive(Debug, Object, Serialize)]
pub struct StatsHistory {
    /// Seconds from one sample to the next.
    pub step_seconds: i64,
    /// The samples, the oldest first.
    pub samples: Vec<StatsSample>,
}

impl From<Vec<stats::Sample>> for StatsHistory {
    fn from(samples: Vec<stats::Sample>) -> Self {
        let samples = samples.into_iter().map(Into::into).collect();
        Self { step_seconds: to_i64(stats::STEP_SECONDS), samples }
    }
}
