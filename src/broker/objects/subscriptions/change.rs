//! Validates requested subscription settings and compares them with existing ones.

use crate::audit::{format_settings, safe_name};
use crate::{BrokerError, BrokerResult, Caller, Difference, FieldViolation};
use tertulia_base::names::QueueName;
use tertulia_protocol::record::{Filter, Start, Subscription};
use tertulia_protocol::settings::{Change as _, DeliveryChange};

/// The subscription settings in a request. `None` means that a setting was not specified.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionChange {
    /// The settings that can be changed after creation.
    pub delivery: DeliveryChange,
    /// Selects the messages that the subscription receives. Immutable.
    pub filter: Option<Filter>,
    /// Which of the messages that are already stored the subscription receives. Immutable.
    pub start: Option<Start>,
    /// The queue that the subscription delivers into. Immutable.
    pub deliver_to: Option<String>,
}

impl SubscriptionChange {
    /// Formats the target, the start and the settings of a new subscription for the audit log.
    pub(super) fn audit_detail(&self) -> String {
        let target = self.deliver_to.as_deref().map(|it| format!("deliver_to={} ", safe_name(it)));
        let start = self
            .start
            .filter(|it| *it != Start::New)
            .map(|it| format!("start={} ", format_start(it)))
            .unwrap_or_default();
        (target.unwrap_or_default() + &start + &format_settings(&self.delivery))
            .trim_end()
            .to_owned()
    }

    /// Validates the settings, and checks that the caller's credential covers the queues in them.
    pub(super) fn validate_for(&self, caller: &Caller) -> BrokerResult<()> {
        self.validate()?;
        caller.require_target_name(self.deliver_to.as_deref())?;
        caller.require_target_name(self.delivery.dead_letter_queue.as_deref())
    }

    pub(crate) fn validate(&self) -> BrokerResult<()> {
        self.delivery.validate()?;
        self.check_idle(self.deliver_to.is_some())?;

        let mut violations = Vec::new();
        if let Some(Err(error)) = self.filter.as_ref().map(Filter::check) {
            violations.push(FieldViolation::new(
                &format!("filter.{}", error.field()),
                "filter",
                error.to_string(),
            ));
        }
        if let Some(Err(error)) = self.deliver_to.as_deref().map(QueueName::parse) {
            violations.push(FieldViolation::new("deliver_to", "name", error.to_string()));
        }
        if violations.is_empty() { Ok(()) } else { Err(BrokerError::Invalid(violations)) }
    }

    /// Rejects `idle_seconds` on a link. It cannot have consumers, so it would expire while it
    /// is delivering messages.
    pub(crate) fn check_idle(&self, is_link: bool) -> BrokerResult<()> {
        if is_link && self.delivery.idle_seconds.is_some_and(|seconds| seconds > 0) {
            let message = "`idle_seconds` cannot be combined with `deliver_to`; set it on the \
                           queue instead, whose expiry also deletes this subscription";
            return Err(BrokerError::invalid("idle_seconds", "conflict", message));
        }
        Ok(())
    }

    /// Rejects any change to an immutable setting.
    pub(crate) fn check_immutable(&self, subscription: &Subscription) -> BrokerResult<()> {
        match self.immutable_differences(subscription).first() {
            Some(Difference { field, .. }) => {
                let message = format!(
                    "`{field}` cannot be changed after the subscription is created; \
                     delete and recreate the subscription to change it"
                );
                Err(BrokerError::invalid(field, "immutable", message))
            }
            None => Ok(()),
        }
    }

    /// Returns the requested settings that differ from the subscription's.
    pub(super) fn differences(&self, subscription: &Subscription) -> Vec<Difference> {
        let mut differences = self.immutable_differences(subscription);
        differences.extend(self.delivery.differences(&subscription.config));
        differences
    }

    fn immutable_differences(&self, subscription: &Subscription) -> Vec<Difference> {
        let filter = self.filter.as_ref().map(format_filter);
        let start = self.start.map(format_start);
        let start_field = if let Some(Start::At(_)) = self.start { "start_at" } else { "start" };
        let target = subscription.deliver_to.as_ref().map(|it| it.name.as_str());
        let fields = [
            diff_field("filter", filter.as_deref(), &format_filter(&subscription.filter)),
            diff_field(start_field, start.as_deref(), &format_start(subscription.start)),
            diff_field("deliver_to", self.deliver_to.as_deref(), target.unwrap_or("not set")),
        ];
        fields.into_iter().flatten().collect()
    }
}

fn diff_field(field: &'static str, requested: Option<&str>, actual: &str) -> Option<Difference> {
    let requested = requested.filter(|requested| *requested != actual)?;
    Some(Difference { field, requested: requested.to_owned(), actual: actual.to_owned() })
}

fn format_start(start: Start) -> String {
    match start {
        Start::New => "new".to_owned(),
        Start::Earliest => "earliest".to_owned(),
        Start::At(ms) => jiff::Timestamp::from_millisecond(ms.cast_signed())
            .map_or_else(|_| ms.to_string(), |time| format!("{time:.3}")),
    }
}

/// Formats a filter as one line. Two filters produce the same string only if they are equal.
fn format_filter(filter: &Filter) -> String {
    let pattern = filter.routing_key.iter().map(|pattern| format!("routing_key {pattern:?}"));
    let attributes =
        filter.attributes.iter().map(|(key, value)| format!("attribute {key}={value:?}"));
    let conditions: Vec<String> = pattern.chain(attributes).collect();
    if conditions.is_empty() { "no filter".to_owned() } else { conditions.join(" and ") }
}
