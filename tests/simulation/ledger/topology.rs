//! The queues, topics and subscriptions that exist, as the API describes them.

use serde_json::Value;
use std::collections::BTreeMap;

/// The path of a queue, subscription or topic, such as `queues/q0`. A topic is the place of the
/// messages that it keeps for replay.
pub type Place = String;

/// The filter policies in use. Messages have either the attribute `k=a` or none.
pub const WITH_ATTRIBUTE: &str = r#"{"k":["a"]}"#;
pub const WITHOUT_ATTRIBUTE: &str = r#"{"k":[{"exists":false}]}"#;

pub fn has_attribute(message: &Value) -> bool {
    message["attributes"]["k"] == "a"
}

pub fn queue(name: &str) -> Place {
    format!("queues/{name}")
}

pub fn name_of(place: &str) -> &str {
    place.rsplit('/').next().unwrap()
}

pub fn is_queue(place: &str) -> bool {
    place.starts_with("queues/")
}

pub fn is_topic(place: &str) -> bool {
    !is_queue(place) && topic_of(place).is_none()
}

/// Returns the topic of a subscription.
pub fn topic_of(place: &str) -> Option<&str> {
    place.split_once("/subscriptions/").map(|(topic, _)| topic)
}

#[derive(Clone, Default)]
pub struct Topology(pub BTreeMap<Place, Value>);

impl Topology {
    pub fn places(&self) -> impl Iterator<Item = &Place> {
        self.0.keys()
    }

    pub fn field(&self, place: &str, name: &str) -> &Value {
        self.0.get(place).map_or(&Value::Null, |view| &view[name])
    }

    pub fn setting(&self, place: &str, name: &str) -> &Value {
        &self.field(place, "config")[name]
    }

    /// Returns a setting that is given in seconds, or 0 if the place does not have it.
    pub fn setting_ms(&self, place: &str, name: &str) -> u64 {
        self.setting(place, name).as_u64().unwrap_or(0) * 1_000
    }

    pub fn retention_ms(&self, place: &str) -> u64 {
        let name = if is_topic(place) { "keep_seconds" } else { "retention_seconds" };
        self.setting_ms(topic_of(place).unwrap_or(place), name)
    }

    pub fn link_target(&self, place: &str) -> Option<Place> {
        self.setting(place, "deliver_to").as_str().map(queue)
    }

    /// Returns the queue that `dead_letter_queue` names, whether or not it can take dead letters.
    pub fn dead_letter_route(&self, place: &str) -> Option<Place> {
        self.setting(place, "dead_letter_queue").as_str().map(queue)
    }

    pub fn dead_letter_queue(&self, place: &str) -> Option<Place> {
        let target = self.dead_letter_route(place)?;
        let has_same_owner = self.field(&target, "owner") == self.field(place, "owner");
        (has_same_owner && !self.is_draining(&target)).then_some(target)
    }

    /// Returns whether dead letters wait for a dead-letter queue, even if that does not exist.
    pub fn holds_dead_letters(&self, place: &str) -> bool {
        self.setting(place, "dead_letter_queue").as_str().is_some_and(|name| !name.is_empty())
    }

    pub fn dead_letters_expired(&self, place: &str) -> bool {
        let target = self.link_target(place);
        self.setting(target.as_deref().unwrap_or(place), "dead_letter_expired") == true
    }

    pub fn is_draining(&self, place: &str) -> bool {
        self.field(place, "state") == "draining"
    }

    pub fn is_temporary(&self, place: &str) -> bool {
        self.setting_ms(place, "idle_seconds") > 0
    }

    /// Returns a place and the subscriptions that cannot exist without it.
    pub fn with_dependents(&self, place: &str) -> Vec<Place> {
        let depends = |it: &&Place| {
            topic_of(it) == Some(place) || self.link_target(it).as_deref() == Some(place)
        };
        self.places().filter(depends).cloned().chain([place.to_owned()]).collect()
    }

    /// Returns whether a message passes a subscription's filter, which has no wildcards.
    pub fn matches(&self, place: &str, message: &Value) -> bool {
        let filter = self.setting(place, "filter");
        let key = &filter["routing_key"];
        let mut attributes = filter["attributes"].as_object().into_iter().flatten();
        (key.is_null() || *key == message["routing_key"])
            && attributes.all(|(name, value)| message["attributes"][name] == *value)
    }

    /// Returns whether a link's filter policy rejects a message. No body is JSON, so none matches.
    pub fn filters_out(&self, place: &str, has_attribute: bool) -> bool {
        match self.setting(place, "filter_policy").as_str() {
            None | Some("") => false,
            Some(_) if self.setting(place, "filter_policy_scope") == "body" => true,
            Some(WITH_ATTRIBUTE) => !has_attribute,
            // As in SNS, a message without any attributes matches no policy, not even this one.
            Some(WITHOUT_ATTRIBUTE) => true,
            Some(policy) => panic!("unknown filter policy {policy}"),
        }
    }

    /// Returns the places that must get a message that is sent to a queue or topic.
    pub fn recipients(&self, target: &str, message: &Value) -> Vec<Place> {
        let is_subscribed = |it: &&Place| {
            topic_of(it) == Some(target)
                && self.field(it, "status") != "starting"
                && self.matches(it, message)
        };
        let stores = is_queue(target) || self.retention_ms(target) > 0;
        let subscriptions = self.places().filter(is_subscribed).cloned();
        subscriptions.chain(stores.then(|| target.to_owned())).collect()
    }
}
