//! Request and response types for subscriptions.

use super::browse::QueueStats;
use super::objects::{Strict, non_null_object};
use super::scalars::Time;
use super::settings::Settings;
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use super::{non_null, page};
use poem_openapi::{Enum, Object};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::limits;
use tertulia_broker::BlockedLink;
use tertulia_broker::objects::subscriptions::filter_test::FilterTest;
use tertulia_broker::{self as broker, Broker, Caller, Entry, SubscriptionChange};
use tertulia_protocol::message::attributes::is_attribute_key;
use tertulia_protocol::record::{self, Subscription};
use tertulia_protocol::settings::DeliveryChange;

/// The settings of a subscription. All fields are optional in requests. Responses include every
/// setting that has a value.
#[derive(Clone, Debug, Default, Object, Serialize)]
pub struct SubscriptionConfig {
    /// Selects the messages that the subscription receives. A message must match all conditions.
    /// The filter cannot be changed after creation. Default: all messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter: Option<SubscriptionFilter>,
    /// The starting position: `new` for messages published from now on, or `earliest` to include
    /// messages that the topic still stores, for other subscriptions or for replay. It cannot be
    /// changed after creation. Default: `new`, unless `start_at` is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<SubscriptionStart>,
    /// Replays the kept messages that were published at or after this time. It requires
    /// `keep_seconds` on the topic, must not be in the future, and cannot be combined with `start`
    /// or changed after creation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_at: Option<Time>,
    /// The name of a queue to deliver the messages to. It cannot be changed after creation.
    /// Default: none, so consumers receive directly from the subscription.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver_to: Option<String>,
    /// The remaining settings. The `spec` module adds their schemas to the OpenAPI document.
    #[oai(skip)]
    #[serde(flatten)]
    pub settings: Settings<DeliveryChange>,
}

// Not derived: with `flatten`, serde cannot reject unknown fields or name the field that has the
// wrong type.
impl<'de> Deserialize<'de> for SubscriptionConfig {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for SubscriptionConfig {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(name) = map.next_key::<String>()? {
            let duplicate = match name.as_str() {
                "filter" => self.filter.replace(map.next_value::<Strict<_>>()?.0).map(|_| "filter"),
                "start" => self.start.replace(map.next_value()?).map(|_| "start"),
                "start_at" => self.start_at.replace(map.next_value()?).map(|_| "start_at"),
                "deliver_to" => self.deliver_to.replace(map.next_value()?).map(|_| "deliver_to"),
                _ => self.settings.read_field(&name, &mut map).map(|()| None)?,
            };
            if let Some(field) = duplicate {
                return Err(serde::de::Error::duplicate_field(field));
            }
        }
        Ok(self)
    }
}

impl Validate for SubscriptionConfig {
    const IS_BODY_OPTIONAL: bool = true;
    const BOUNDS: &'static [Bound] = &[bound("deliver_to", Constraint::QueueName)];

    fn validate(&self, violations: &mut Violations) {
        violations.check_nested("filter", self.filter.as_ref());
        violations.check_text::<Self>("deliver_to", self.deliver_to.as_deref());
        if self.start.is_some() && self.start_at.is_some() {
            violations.add("start_at", "specify either start or start_at, not both", "conflict");
        }
        self.settings.validate(violations);
    }
}

/// Selects the messages that a subscription receives. A message must match all conditions.
#[derive(Clone, Debug, Object, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubscriptionFilter {
    /// A routing key pattern of up to 16 segments separated by `.`. `*` matches exactly one
    /// segment, and `#` matches zero or more. Default: all messages match, with or without a
    /// routing key.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub routing_key: Option<String>,
    /// The attributes that a message must have, with exactly these values. Default: none.
    #[serde(
        default,
        deserialize_with = "super::objects::non_null_string_map::<_, { limits::ATTRIBUTES_MAX }>"
    )]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attributes: Option<BTreeMap<String, String>>,
}

impl Validate for SubscriptionFilter {
    const BOUNDS: &'static [Bound] = &[
        bound("routing_key", Constraint::Text(1, limits::ROUTING_KEY_CHARS_MAX)),
        bound(
            "attributes",
            Constraint::Map(limits::ATTRIBUTES_MAX, limits::FILTER_VALUE_BYTES_MAX),
        ),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("routing_key", self.routing_key.as_deref());
        violations.check_map::<Self>("attributes", self.attributes.as_ref(), is_attribute_key);
    }
}

/// A sample message to test against the topic's subscription filters and, optionally, an additional
/// filter.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FilterTestRequest {
    /// The routing key of the sample message. Default: none.
    #[serde(default, deserialize_with = "non_null")]
    pub routing_key: Option<String>,
    /// The attributes of the sample message. Default: none.
    #[serde(
        default,
        deserialize_with = "super::objects::non_null_string_map::<_, { limits::ATTRIBUTES_MAX }>"
    )]
    pub attributes: Option<BTreeMap<String, String>>,
    /// An additional filter to test. It does not have to belong to a subscription.
    #[serde(default, deserialize_with = "non_null_object")]
    pub filter: Option<SubscriptionFilter>,
}

impl Validate for FilterTestRequest {
    const IS_BODY_OPTIONAL: bool = true;
    const BOUNDS: &'static [Bound] = &[
        bound("routing_key", Constraint::RoutingKey(limits::ROUTING_KEY_CHARS_MAX)),
        bound("attributes", Constraint::Map(limits::ATTRIBUTES_MAX, usize::MAX)),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("routing_key", self.routing_key.as_deref());
        violations.check_map::<Self>("attributes", self.attributes.as_ref(), is_attribute_key);
        violations.check_nested("filter", self.filter.as_ref());
    }
}

impl From<FilterTestRequest> for FilterTest {
    fn from(FilterTestRequest { routing_key, attributes, filter }: FilterTestRequest) -> Self {
        Self {
            routing_key,
            attributes: attributes.unwrap_or_default(),
            filter: filter.map(Into::into),
        }
    }
}

/// The result of a filter test.
#[derive(Debug, Object, Serialize)]
pub struct FilterTestResult {
    /// The names of the subscriptions that match the message. Includes only subscriptions that you
    /// can access.
    pub subscriptions: Vec<String>,
    /// Whether the message matches the request's `filter`. Omitted if the request had no filter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter_matches: Option<bool>,
}

/// The starting position of a new subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum SubscriptionStart {
    /// Starts with the messages published from now on.
    New,
    /// Starts with the messages that the topic still stores.
    Earliest,
}

impl From<SubscriptionFilter> for record::Filter {
    fn from(filter: SubscriptionFilter) -> Self {
        let attributes = filter.attributes.unwrap_or_default();
        Self { routing_key: filter.routing_key, attributes }
    }
}

impl From<record::Filter> for SubscriptionFilter {
    fn from(filter: record::Filter) -> Self {
        let attributes = (!filter.attributes.is_empty()).then_some(filter.attributes);
        Self { routing_key: filter.routing_key, attributes }
    }
}

impl From<SubscriptionConfig> for SubscriptionChange {
    fn from(config: SubscriptionConfig) -> Self {
        let start = config.start.map(|start| match start {
            SubscriptionStart::New => record::Start::New,
            SubscriptionStart::Earliest => record::Start::Earliest,
        });
        Self {
            delivery: config.settings.0,
            filter: config.filter.map(Into::into),
            start: start.or(config.start_at.map(|time| record::Start::At(time.0))),
            deliver_to: config.deliver_to,
        }
    }
}

impl From<Subscription> for SubscriptionConfig {
    fn from(subscription: Subscription) -> Self {
        let (start, start_at) = match subscription.start {
            record::Start::New => (Some(SubscriptionStart::New), None),
            record::Start::Earliest => (Some(SubscriptionStart::Earliest), None),
            record::Start::At(ms) => (None, Some(Time(ms))),
        };
        Self {
            filter: Some(subscription.filter.into()),
            start,
            start_at,
            deliver_to: subscription.deliver_to.map(|target| target.name),
            settings: Settings::from_config(&subscription.config),
        }
    }
}

/// A subscription.
#[derive(Debug, Object, Serialize)]
pub struct SubscriptionView {
    /// The name of the subscription's topic.
    pub topic: String,
    /// The name of the subscription, unique within its topic.
    pub name: String,
    /// The username of the subscription's creator, who is its only consumer.
    pub owner: String,
    /// The status: `active`, `starting`, `suspended` or `blocked`. A subscription is starting until
    /// its creation is complete, and suspended while its creator lacks a required permission. In
    /// both cases it delivers no messages. It is blocked while its `deliver_to` queue does not accept
    /// its backlog. New values may be added.
    pub status: String,
    /// A human-readable explanation of why the subscription is suspended or blocked, or else of why
    /// its dead letters cannot be moved to its dead-letter queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status_detail: Option<String>,
    /// The time at which the subscription was created.
    pub created_at: Time,
    /// The time at which the subscription's settings last changed.
    pub updated_at: Time,
    /// The current version of the subscription. Pass it in `If-Match` to make a request
    /// conditional.
    pub etag: String,
    /// All settings that apply to the subscription. You can send this object back unchanged in a
    /// request.
    pub config: SubscriptionConfig,
    /// Whether a webhook receives the messages. Omitted if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_webhook: Option<bool>,
    /// Message counts and replica status. Lists do not include this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stats: Option<QueueStats>,
}

impl SubscriptionView {
    /// Builds the view of a subscription to `topic` for `caller`, without statistics.
    /// `blocked_links` are those of the topic.
    pub fn new(
        broker: &Broker,
        caller: &Caller,
        topic: &str,
        entry: Entry<Subscription>,
        blocked_links: &[BlockedLink],
    ) -> Self {
        let reader = SubscriptionId::from_generation(entry.record.generation);
        let own_links = blocked_links.iter().filter(|it| it.reader == reader);
        let blocked = own_links.min_by_key(|it| it.moves_dead_letters);
        let mut subscription = entry.value;
        let suspension = broker.objects.suspension_reason_by_name(topic, &subscription);
        let status = match (suspension, subscription.phase) {
            (Some(_), _) => "suspended",
            (None, record::Phase::Starting) => "starting",
            _ if blocked.is_some_and(|it| !it.moves_dead_letters) => "blocked",
            (None, record::Phase::Active) => "active",
        };
        let is_hidden = |queue: &str| !caller.covers(record::Kind::Queue, queue);
        subscription.deliver_to.take_if(|target| is_hidden(&target.name));
        subscription.config.dead_letter_queue.take_if(|name| is_hidden(name));
        Self {
            topic: topic.to_owned(),
            name: entry.name,
            // The name is empty if the creator was deleted and the subscription is still being
            // removed.
            owner: broker.access.user_name(subscription.owner).unwrap_or_default(),
            status: status.to_owned(),
            status_detail: suspension.or(blocked.map(|it| it.reason.as_str())).map(str::to_owned),
            created_at: Time(subscription.created_ms),
            updated_at: Time(subscription.updated_ms),
            etag: broker::etag(&entry.record),
            has_webhook: subscription.webhook.is_some().then_some(true),
            config: subscription.into(),
            stats: None,
        }
    }
}

page!(
    /// A page of subscriptions, sorted by name.
    SubscriptionPage of SubscriptionView
);
