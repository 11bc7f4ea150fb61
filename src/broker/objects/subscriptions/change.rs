//! Settings of a subscription that were given: their bounds, and what is fixed.

use super::*;
use tertulia_protocol::settings::DeliveryChange;

/// Settings of a subscription that were given; what is absent is not asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionChange {
    /// The settings that can be changed later.
    pub delivery: DeliveryChange,
    /// Which messages it gets. Fixed.
    pub filter: Option<Filter>,
    /// Whether it begins with new messages or with the oldest that is kept. Fixed.
    pub start: Option<Start>,
    /// The queue that it delivers into. Fixed.
    pub deliver_to: Option<String>,
}

impl SubscriptionChange {
    pub(super) fn check(&self) -> BrokerResult<()> {
        self.delivery.validate()?;
        let mut faults = Vec::new();
        if let Some(Err(error)) = self.filter.as_ref().map(Filter::check) {
            faults.push(Fault::new(
                &format!("filter.{}", error.field()),
                "filter",
                error.to_string(),
            ));
        }
        if let Some(Err(error)) = self.deliver_to.as_deref().map(QueueName::parse) {
            faults.push(Fault::new("deliver_to", "name", error.to_string()));
        }
        if faults.is_empty() { Ok(()) } else { Err(Refusal::Invalid(faults)) }
    }

    /// Refuses to change a fixed setting.
    pub(super) fn check_fixed(&self, subscription: &Subscription) -> BrokerResult<()> {
        match self.fixed_differences(subscription).first() {
            Some(Difference { field, .. }) => {
                let message = format!("`{field}` is fixed once the subscription exists");
                Err(Refusal::invalid(field, "immutable", message))
            }
            None => Ok(()),
        }
    }

    /// The given settings that differ from those of the subscription.
    pub(super) fn differences(&self, subscription: &Subscription) -> Vec<Difference> {
        let mut found = self.fixed_differences(subscription);
        found.extend(self.delivery.differences(&subscription.config));
        found
    }

    fn fixed_differences(&self, subscription: &Subscription) -> Vec<Difference> {
        let filter = self.filter.as_ref().map(filter_text);
        let start = self.start.map(start_text);
        let target = subscription.deliver_to.as_ref().map(|it| it.name.as_str());
        let fields = [
            differing("filter", filter.as_deref(), &filter_text(&subscription.filter)),
            differing("start", start, start_text(subscription.start)),
            differing("deliver_to", self.deliver_to.as_deref(), target.unwrap_or_default()),
        ];
        fields.into_iter().flatten().collect()
    }
}

fn differing(field: &'static str, wanted: Option<&str>, actual: &str) -> Option<Difference> {
    let wanted = wanted.filter(|wanted| *wanted != actual)?;
    Some(Difference { field, wanted: wanted.to_owned(), actual: actual.to_owned() })
}

fn start_text(start: Start) -> &'static str {
    match start {
        Start::New => "new",
        Start::Earliest => "earliest",
    }
}

/// A filter as one line of text; equal filters have equal texts.
fn filter_text(filter: &Filter) -> String {
    format!("routing_key {:?}, attributes {:?}", filter.routing_key, filter.attributes)
}
