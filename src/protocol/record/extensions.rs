//! The fields that format level 0.3 adds to records, and the encoding of a [`Value`].
//!
//! A released type must keep its bytes, so serde skips its `extension` field. A value whose extension
//! is the default is encoded as at level 0.2, and any other as an appended variant. Each value
//! therefore has one encoding, whatever the level.

use super::{
    ApiKey, Approval, NamePolicy, Queue, Schedule, Session, Subscription, Topic, User, UserRef,
    Value,
};
use crate::layout::versions::Layout;
use crate::settings::DedupScope;
use crate::stream::SubscriptionSet;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Cow::{self, Borrowed};
use std::collections::BTreeMap;
use tertulia_base::format::FormatLevel;
use tertulia_base::ids::UserId;

/// The fields of a [`User`] that require format level 0.3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserExtension {
    /// Incremented by each change that suspends the user's background work. Work from an earlier
    /// epoch does not run.
    pub work_epoch: u64,
    /// Whether the user may not create queues or topics.
    pub is_creation_denied: bool,
}

/// The fields of an [`ApiKey`] that require format level 0.3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKeyExtension {
    /// If set, the key is limited to the queues and topics of this user.
    pub owner: Option<UserRef>,
}

/// The fields of a [`Subscription`] that require format level 0.3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionExtension {
    /// The approval of the link or the webhook. A subscription cannot have both.
    pub approval: Approval,
}

/// The fields of a [`Schedule`] that require format level 0.3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleExtension {
    pub approval: Approval,
}

/// The fields of a [`Queue`] that require format level 0.3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueExtension {
    pub webhook_approval: Approval,
    /// The approval of the newest move task.
    pub move_task_approval: Approval,
}

/// The fields of a [`Topic`] that require format level 0.3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicExtension {
    /// Key-value metadata that users define. The broker does not interpret it.
    pub tags: BTreeMap<String, String>,
}

/// The stored and transmitted form of a [`Value`]. Variants may only be appended.
#[derive(Serialize, Deserialize)]
enum StoredValue<'a> {
    Empty,
    User(Cow<'a, User>),
    Session(Cow<'a, Session>),
    ApiKey(Cow<'a, ApiKey>),
    Queue(Cow<'a, Queue>),
    FirstAdmin(UserId),
    Topic(Cow<'a, Topic>),
    Subscription(Cow<'a, Subscription>),
    SubscriptionSet(Cow<'a, SubscriptionSet>),
    Layout(Cow<'a, Layout>),
    Schedule(Cow<'a, Schedule>),
    ExtendedUser(Cow<'a, User>, Cow<'a, UserExtension>),
    ExtendedApiKey(Cow<'a, ApiKey>, Cow<'a, ApiKeyExtension>),
    ExtendedSubscription(Cow<'a, Subscription>, Cow<'a, SubscriptionExtension>),
    ExtendedSchedule(Cow<'a, Schedule>, Cow<'a, ScheduleExtension>),
    ExtendedQueue(Cow<'a, Queue>, Cow<'a, QueueExtension>),
    NamePolicy(Cow<'a, NamePolicy>),
    ExtendedTopic(Cow<'a, Topic>, Cow<'a, TopicExtension>),
}

impl Value {
    /// Returns the lowest format level at which this value may be written.
    pub fn format_level(&self) -> FormatLevel {
        let is_new = self.is_extended() || self.setting_of_level_0_3().is_some();
        if is_new { FormatLevel::V0_3 } else { FormatLevel::FIRST }
    }

    /// Returns the name of a setting that is in use and requires format level 0.3.
    pub fn setting_of_level_0_3(&self) -> Option<&'static str> {
        match self {
            Self::Queue(it) if it.config.policy.is_some() => Some("policy"),
            Self::Queue(it) if it.config.redrive_allow_policy.is_some() => {
                Some("redrive_allow_policy")
            }
            Self::Topic(it) if it.config.display_name.is_some() => Some("display_name"),
            Self::Topic(it) if it.config.content_dedup => Some("content_dedup"),
            Self::Topic(it) if it.config.dedup_scope != DedupScope::Sender => Some("dedup_scope"),
            Self::Topic(it) if !it.extension.tags.is_empty() => Some("tags"),
            Self::Subscription(it) => it.config.first_link_setting(),
            _ => None,
        }
    }

    fn is_extended(&self) -> bool {
        match self {
            Self::User(it) => it.extension != UserExtension::default(),
            Self::ApiKey(it) => it.extension != ApiKeyExtension::default(),
            Self::Subscription(it) => it.extension != SubscriptionExtension::default(),
            Self::Schedule(it) => it.extension != ScheduleExtension::default(),
            Self::Queue(it) => it.extension != QueueExtension::default(),
            Self::Topic(it) => it.extension != TopicExtension::default(),
            Self::NamePolicy(_) => true,
            _ => false,
        }
    }
}

impl<'a> From<&'a Value> for StoredValue<'a> {
    fn from(value: &'a Value) -> Self {
        let is_extended = value.is_extended();
        match value {
            Value::User(it) if is_extended => {
                Self::ExtendedUser(Borrowed(it), Borrowed(&it.extension))
            }
            Value::ApiKey(it) if is_extended => {
                Self::ExtendedApiKey(Borrowed(it), Borrowed(&it.extension))
            }
            Value::Subscription(it) if is_extended => {
                Self::ExtendedSubscription(Borrowed(it), Borrowed(&it.extension))
            }
            Value::Schedule(it) if is_extended => {
                Self::ExtendedSchedule(Borrowed(it), Borrowed(&it.extension))
            }
            Value::Queue(it) if is_extended => {
                Self::ExtendedQueue(Borrowed(it), Borrowed(&it.extension))
            }
            Value::Topic(it) if is_extended => {
                Self::ExtendedTopic(Borrowed(it), Borrowed(&it.extension))
            }
            Value::Empty => Self::Empty,
            Value::User(it) => Self::User(Borrowed(it)),
            Value::Session(it) => Self::Session(Borrowed(it)),
            Value::ApiKey(it) => Self::ApiKey(Borrowed(it)),
            Value::Queue(it) => Self::Queue(Borrowed(it)),
            Value::FirstAdmin(it) => Self::FirstAdmin(*it),
            Value::Topic(it) => Self::Topic(Borrowed(it)),
            Value::Subscription(it) => Self::Subscription(Borrowed(it)),
            Value::SubscriptionSet(it) => Self::SubscriptionSet(Borrowed(it)),
            Value::Layout(it) => Self::Layout(Borrowed(it)),
            Value::Schedule(it) => Self::Schedule(Borrowed(it)),
            Value::NamePolicy(it) => Self::NamePolicy(Borrowed(it)),
        }
    }
}

impl StoredValue<'_> {
    fn into_value(self) -> Value {
        match self {
            Self::Empty => Value::Empty,
            Self::User(it) => Value::User(it.into_owned()),
            Self::Session(it) => Value::Session(it.into_owned()),
            Self::ApiKey(it) => Value::ApiKey(it.into_owned()),
            Self::Queue(it) => Value::Queue(it.into_owned()),
            Self::FirstAdmin(it) => Value::FirstAdmin(it),
            Self::Topic(it) => Value::Topic(it.into_owned()),
            Self::Subscription(it) => Value::Subscription(it.into_owned()),
            Self::SubscriptionSet(it) => Value::SubscriptionSet(it.into_owned()),
            Self::Layout(it) => Value::Layout(it.into_owned()),
            Self::Schedule(it) => Value::Schedule(it.into_owned()),
            Self::NamePolicy(it) => Value::NamePolicy(it.into_owned()),
            Self::ExtendedUser(it, extension) => {
                Value::User(User { extension: extension.into_owned(), ..it.into_owned() })
            }
            Self::ExtendedApiKey(it, extension) => {
                Value::ApiKey(ApiKey { extension: extension.into_owned(), ..it.into_owned() })
            }
            Self::ExtendedSubscription(it, extension) => {
                let extension = extension.into_owned();
                Value::Subscription(Subscription { extension, ..it.into_owned() })
            }
            Self::ExtendedQueue(it, extension) => {
                Value::Queue(Queue { extension: extension.into_owned(), ..it.into_owned() })
            }
            Self::ExtendedTopic(it, extension) => {
                Value::Topic(Topic { extension: extension.into_owned(), ..it.into_owned() })
            }
            Self::ExtendedSchedule(it, extension) => {
                Value::Schedule(Schedule { extension: extension.into_owned(), ..it.into_owned() })
            }
        }
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        StoredValue::from(self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        StoredValue::deserialize(deserializer).map(StoredValue::into_value)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn an_extension_is_encoded_only_if_it_is_set() {
        let plain = User::new(UserId([1; 16]), 5);
        let mut extended = plain.clone();
        extended.extension.work_epoch = 1;
        let cases = [(plain, 1, FormatLevel::FIRST), (extended, 11, FormatLevel::V0_3)];
        for (user, variant, level) in cases {
            let value = Value::User(user);
            let bytes = postcard::to_stdvec(&value).unwrap();
            assert_eq!((bytes[0], value.format_level()), (variant, level));
            assert_eq!(postcard::from_bytes::<Value>(&bytes).unwrap(), value);
        }
    }
}
