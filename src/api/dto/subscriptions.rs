//! Subscriptions.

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
use tertulia_base::limits;
use tertulia_broker::objects::subscriptions::filter_test::FilterTest;
use tertulia_broker::{self as broker, Broker, Entry, SubscriptionChange};
use tertulia_protocol::message::envelope::is_attribute_key;
use tertulia_protocol::record::{self, Subscription};
use tertulia_protocol::settings::DeliveryChange;

/// The settings of a subscription. Every field is optional in a request; a response has all that are set.
#[derive(Clone, Debug, Default, Object, Serialize)]
pub struct SubscriptionConfig {
    /// Which messages it wants; all conditions must hold. Fixed once the subscription exists.
    /// Default: all messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter: Option<SubscriptionFilter>,
    /// Where it begins. Fixed once the subscription exists. Default: `new`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<SubscriptionStart>,
    /// The queue that its messages are moved into. Fixed once the subscription exists. Default:
    /// none, they are received from the subscription.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver_to: Option<String>,
    /// The remaining fields. `spec` adds their schemas to the document.
    #[oai(skip)]
    #[serde(flatten)]
    pub settings: Settings<DeliveryChange>,
}

// Not derived: with `flatten`, serde cannot reject unknown fields or name the field that has the wrong type.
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
    const MAY_BE_ABSENT: bool = true;
    const BOUNDS: &'static [Bound] = &[bound("deliver_to", Constraint::QueueName)];

    fn validate(&self, violations: &mut Violations) {
        violations.check_nested("filter", self.filter.as_ref());
        violations.check_text::<Self>("deliver_to", self.deliver_to.as_deref());
        self.settings.validate(violations);
    }
}

/// Which messages a subscription wants: all conditions must hold.
#[derive(Clone, Debug, Object, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubscriptionFilter {
    /// Up to 16 words joined by `.`: `*` stands for exactly one word, `#` for any number. Default: any
    /// routing key, or none.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub routing_key: Option<String>,
    /// Attributes that a message must have, with these values. Default: none.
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
            Constraint::Map(limits::ATTRIBUTES_MAX, limits::ATTRIBUTE_VALUE_BYTES_MAX),
        ),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("routing_key", self.routing_key.as_deref());
        violations.check_map::<Self>("attributes", self.attributes.as_ref(), is_attribute_key);
    }
}

/// A message as filters see it, and a filter to try it against.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FilterTestRequest {
    /// The message's routing key. Default: none.
    #[serde(default, deserialize_with = "non_null")]
    pub routing_key: Option<String>,
    /// The message's attributes. Default: none.
    #[serde(
        default,
        deserialize_with = "super::objects::non_null_string_map::<_, { limits::ATTRIBUTES_MAX }>"
    )]
    pub attributes: Option<BTreeMap<String, String>>,
    /// A filter that no subscription needs to have yet.
    #[serde(default, deserialize_with = "non_null_object")]
    pub filter: Option<SubscriptionFilter>,
}

impl Validate for FilterTestRequest {
    const MAY_BE_ABSENT: bool = true;
    const BOUNDS: &'static [Bound] = &[
        bound("routing_key", Constraint::RoutingKey(limits::ROUTING_KEY_CHARS_MAX)),
        bound(
            "attributes",
            Constraint::Map(limits::ATTRIBUTES_MAX, limits::ATTRIBUTE_VALUE_BYTES_MAX),
        ),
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

/// The filters that the message of a trial passes.
#[derive(Debug, Object, Serialize)]
pub struct FilterTestResult {
    /// The subscriptions that would get the message, of those that you may see.
    pub subscriptions: Vec<String>,
    /// Whether the message passes the request's `filter`; absent without one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter_matches: Option<bool>,
}

/// Where a subscription begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum SubscriptionStart {
    /// With what is published from now on.
    New,
    /// With what is still kept for another subscription.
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
        Self {
            delivery: config.settings.0,
            filter: config.filter.map(Into::into),
            start: config.start.map(|start| match start {
                SubscriptionStart::New => record::Start::New,
                SubscriptionStart::Earliest => record::Start::Earliest,
            }),
            deliver_to: config.deliver_to,
        }
    }
}

impl From<Subscription> for SubscriptionConfig {
    fn from(subscription: Subscription) -> Self {
        Self {
            filter: Some(subscription.filter.into()),
            start: Some(match subscription.start {
                record::Start::New => SubscriptionStart::New,
                record::Start::Earliest => SubscriptionStart::Earliest,
            }),
            deliver_to: subscription.deliver_to.map(|target| target.name),
            settings: Settings::from_config(&subscription.config),
        }
    }
}

/// A subscription.
#[derive(Debug, Object, Serialize)]
pub struct SubscriptionView {
    /// The topic that it reads.
    pub topic: String,
    /// The name, unique among those of its topic.
    pub name: String,
    /// Who made it: the only one who receives from it.
    pub owner: String,
    /// `active`, or `suspended`: its creator lacks a right now, and nothing is delivered. More may
    /// come.
    pub status: String,
    /// What is missing where it is not active, for people.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status_detail: Option<String>,
    /// When it was created.
    pub created_at: Time,
    /// When its settings last changed.
    pub updated_at: Time,
    /// Names this version of the subscription, for `If-Match`.
    pub etag: String,
    /// Its settings, every field present that applies: may be sent back as they are.
    pub config: SubscriptionConfig,
    /// How many messages wait for it; only where one subscription is looked at, not in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stats: Option<QueueStats>,
}

impl SubscriptionView {
    /// A subscription of that topic.
    #[must_use]
    pub fn new(broker: &Broker, topic: &str, entry: Entry<Subscription>) -> Self {
        let subscription = entry.value;
        let suspension = broker.objects.suspension_reason_by_name(topic, &subscription);
        Self {
            topic: topic.to_owned(),
            name: entry.name,
            // A creator who is gone has no name any more, while the subscription is being deleted.
            owner: broker.access.user_name(subscription.owner).unwrap_or_default(),
            status: if suspension.is_some() { "suspended" } else { "active" }.to_owned(),
            status_detail: suspension.map(str::to_owned),
            created_at: Time(subscription.created_ms),
            updated_at: Time(subscription.updated_ms),
            etag: broker::etag(&entry.record),
            config: subscription.into(),
            stats: None,
        }
    }
}

page!(
    /// Subscriptions, by name.
    SubscriptionPage of SubscriptionView
);
