//! What the settings of a stream mean to the protocol, read from its record.

use tertulia_base::ids::{Generation, SubscriptionId, UserId};
use tertulia_base::limits;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_metadata::Catalog;
use tertulia_protocol::lease::Rules;
use tertulia_protocol::record::{Ending, Kind, RecordKey, RecordState, Value};
use tertulia_protocol::settings::{Ordering, QueueConfig, SubscriptionConfig, TopicConfig};
use tertulia_protocol::stream::{Bounds, StreamKind, SubscriptionSet};

/// Rules of a reader without a record: its messages neither die nor expire.
const NONE: Rules = Rules {
    max_failures: 0,
    backoff_min_ms: 0,
    backoff_max_ms: 0,
    retention_ms: u64::MAX,
    is_grouped: false,
};

fn ms(seconds: i32) -> u64 {
    u64::try_from(seconds).unwrap_or(0) * 1_000
}

/// What a queue's settings mean.
#[must_use]
pub fn of_queue(config: &QueueConfig) -> Rules {
    Rules {
        max_failures: u32::try_from(config.max_failures).unwrap_or(0),
        backoff_min_ms: ms(config.backoff_min_seconds),
        backoff_max_ms: ms(config.backoff_max_seconds),
        retention_ms: ms(config.retention_seconds),
        is_grouped: config.ordering == Ordering::Group,
    }
}

/// What a subscription's settings mean, with those of its topic.
#[must_use]
pub fn of_subscription(config: &SubscriptionConfig, topic: &TopicConfig) -> Rules {
    Rules {
        max_failures: u32::try_from(config.max_failures).unwrap_or(0),
        backoff_min_ms: ms(config.backoff_min_seconds),
        backoff_max_ms: ms(config.backoff_max_seconds),
        retention_ms: ms(topic.retention_seconds),
        is_grouped: config.ordering == Ordering::Group,
    }
}

fn bounds(dedup_seconds: i32, max_bytes: i64) -> Bounds {
    Bounds {
        dedup_ms: ms(dedup_seconds),
        bytes_max: u64::try_from(max_bytes).unwrap_or(0),
        keys_max: limits::IDENTITIES_MAX,
    }
}

/// The owner of a stream, by its record. Streams without a record share an id that no user has.
pub(super) fn owner(catalog: &Catalog, generation: Generation) -> UserId {
    match catalog.stream_by_generation(generation).as_ref().map(|(_, record)| &record.value) {
        Some(Value::Queue(queue)) => queue.owner,
        Some(Value::Topic(topic)) => topic.owner,
        _ => UserId([0; 16]),
    }
}

/// The kind of a stream and its limits, by its record; `None`: it has no record.
pub(crate) fn stream(catalog: &Catalog, generation: Generation) -> Option<(StreamKind, Bounds)> {
    let Some((_, record)) = catalog.stream_by_generation(generation) else {
        // [R40] A stream that was deleted long ago has no record either, and must not come back.
        return (!rule_on(Rule::OnlyKnownStreamsAreKept))
            .then(|| (StreamKind::Queue, bounds(0, 0)));
    };
    match &record.value {
        Value::Queue(queue) => {
            let config = &queue.config;
            Some((StreamKind::Queue, bounds(config.dedup_seconds, config.max_bytes)))
        }
        Value::Topic(topic) => {
            let config = &topic.config;
            Some((StreamKind::Topic, bounds(config.dedup_seconds, config.max_bytes)))
        }
        _ => None,
    }
}

/// The name of the queue or topic of a stream, for operators; empty: it has no record.
#[must_use]
pub fn name(catalog: &Catalog, generation: Generation) -> String {
    let (key, _) = catalog.stream_by_generation(generation).unzip();
    key.map(|key| String::from_utf8_lossy(&key.name).into_owned()).unwrap_or_default()
}

/// The latest decided subscription set of a topic that this node knows of.
pub(crate) fn subscriptions(catalog: &Catalog, topic: Generation) -> Option<SubscriptionSet> {
    match &catalog.get(&RecordKey::new(Kind::Readers, topic.0))?.value {
        Value::Readers(set) => Some(set.clone()),
        _ => None,
    }
}

/// Whether a queue or topic is being deleted with all its messages.
pub(crate) fn is_discarded(catalog: &Catalog, generation: Generation) -> bool {
    let Some((_, record)) = catalog.stream_by_generation(generation) else { return true };
    let ending = match &record.value {
        Value::Queue(queue) => queue.ending,
        Value::Topic(topic) => topic.ending,
        _ => return false,
    };
    record.state == RecordState::Sealed && ending == Ending::Discard
}

/// Whether a queue makes dead letters of its expired messages.
pub(crate) fn buries_expired(catalog: &Catalog, generation: Generation) -> bool {
    let record = catalog.stream_by_generation(generation);
    record.is_some_and(|(_, it)| it.queue().is_some_and(|queue| queue.config.dead_letter_expired))
}

/// How many replicas the record of a stream asks for; `None`: it has no record.
pub(crate) fn replicas(catalog: &Catalog, generation: Generation) -> Option<usize> {
    let (_, record) = catalog.stream_by_generation(generation)?;
    let wanted = match &record.value {
        Value::Queue(queue) => queue.config.replicas,
        Value::Topic(topic) => topic.config.replicas,
        _ => return None,
    };
    Some(usize::try_from(wanted).unwrap_or(1).max(1))
}

/// The rules that a reader's record sets.
#[must_use]
pub fn reader(catalog: &Catalog, generation: Generation, id: SubscriptionId) -> Rules {
    let Some((_, stream)) = catalog.stream_by_generation(generation) else { return NONE };
    match &stream.value {
        Value::Queue(queue) => of_queue(&queue.config),
        Value::Topic(topic) => {
            let found = catalog.subscription_by_generation(Generation(id.0));
            match found.as_ref().map(|(_, record)| &record.value) {
                Some(Value::Subscription(it)) => {
                    let rules = of_subscription(&it.config, &topic.config);
                    // A link keeps the order that its queue promises.
                    let is_ordered =
                        |target| reader(catalog, target, SubscriptionId::QUEUE).is_grouped;
                    let feeds_ordered =
                        it.deliver_to.as_ref().is_some_and(|to| is_ordered(to.generation));
                    Rules { is_grouped: rules.is_grouped || feeds_ordered, ..rules }
                }
                _ => NONE,
            }
        }
        _ => NONE,
    }
}
