//! The tags of a queue or topic: key-value metadata that users define.

use super::Objects;
use crate::audit::safe_name;
use crate::object::{Object, covered_key, next_version_draft, require_live, to_entry};
use crate::records::Step;
use crate::{BrokerError, BrokerResult, Caller, Difference, Entry, check_if_match};
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::limits::{TAG_KEY_CHARS_MAX, TAG_VALUE_CHARS_MAX, TAGS_BYTES_MAX, TAGS_MAX};
use tertulia_protocol::record::{Permission, Queue, Record, Topic};

/// The values of tags, by key.
pub type Tags = BTreeMap<String, String>;

/// A change to some tags of a queue or topic. The others stay as they are.
#[derive(Clone, Debug, Default)]
pub struct TagChange {
    /// The tags to add or overwrite.
    pub set: Tags,
    /// The keys of the tags to remove. A key that does not exist is ignored, and `set` takes
    /// precedence.
    pub remove: Vec<String>,
}

impl TagChange {
    fn apply(&self, current: &Tags) -> Tags {
        let mut tags = current.clone();
        for removed in &self.remove {
            tags.remove(removed);
        }
        tags.extend(self.set.clone());
        tags
    }

    fn audit_detail(&self) -> String {
        let details = [format_keys("set", self.set.keys()), format_keys("remove", &self.remove)];
        details.join(" ").trim().to_owned()
    }
}

impl Objects {
    /// Sets and removes tags. The change applies to the latest version of the queue, so concurrent
    /// changes to different keys all take effect.
    #[boxed]
    pub async fn update_queue_tags(
        &self,
        caller: &Caller,
        name: &str,
        change: TagChange,
        if_match: Option<&str>,
    ) -> BrokerResult<Entry<Queue>> {
        self.update_tags(caller, name, change, if_match).await
    }

    /// Like [`Self::update_queue_tags`], for a topic.
    #[boxed]
    pub async fn update_topic_tags(
        &self,
        caller: &Caller,
        name: &str,
        change: TagChange,
        if_match: Option<&str>,
    ) -> BrokerResult<Entry<Topic>> {
        self.update_tags(caller, name, change, if_match).await
    }

    async fn update_tags<T: Object>(
        &self,
        caller: &Caller,
        name: &str,
        change: TagChange,
        if_match: Option<&str>,
    ) -> BrokerResult<Entry<T>> {
        caller.audit_attempt(&change.audit_detail());

        let key = covered_key::<T>(caller, name)?;
        validate(&change.set)?;

        let rule = |latest: Option<&Arc<Record>>| {
            let (latest, object) = require_live::<T>(latest)?;
            self.ctx.access.require(caller, name, object, Permission::Manage)?;
            check_if_match(if_match, latest)?;
            self.update_tags_step(caller, name, &change, latest, object)
        };
        to_entry(&key, self.ctx.records.update_audited(caller, &key, &[], rule).await?)
    }

    /// Returns the step that applies a change to `object`, which is the value of `latest`.
    fn update_tags_step<T: Object>(
        &self,
        caller: &Caller,
        name: &str,
        change: &TagChange,
        latest: &Arc<Record>,
        object: &T,
    ) -> BrokerResult<Step> {
        let tags = change.apply(object.tags());
        if tags == *object.tags() {
            return Ok(Step::Keep(Arc::clone(latest)));
        }
        validate(&tags)?;

        let next = object.clone().with_tags(tags);
        let draft = next_version_draft(latest, next, self.ctx.clock.wall_ms());
        caller.audit("update_tags", T::KIND_NAME, name, &change.audit_detail());
        Ok(Step::Write(draft))
    }
}

/// Returns the first of the `requested` tags that `actual` does not have.
pub(super) fn difference(requested: &Tags, actual: &Tags) -> Option<Difference> {
    let (key, value) = requested.iter().find(|(key, value)| actual.get(*key) != Some(*value))?;
    let actual = actual.get(key).cloned().unwrap_or_default();
    Some(Difference { field: "tags", requested: value.clone(), actual })
}

/// Checks tags against the limits of one queue or topic.
pub(crate) fn validate(tags: &Tags) -> BrokerResult<()> {
    let reject = |code, message: String| Err(BrokerError::invalid("set", code, message));
    let bytes: usize = tags.iter().map(|(key, value)| key.len() + value.len()).sum();
    if tags.len() > TAGS_MAX || bytes > TAGS_BYTES_MAX {
        let message = format!(
            "a queue or topic can have at most {TAGS_MAX} tags with a total of {TAGS_BYTES_MAX} \
             bytes; remove some tags"
        );
        return reject("length", message);
    }

    // SQS responses may be XML, which cannot represent the last two characters either.
    let is_forbidden = |it: char| it.is_control() || matches!(it, '\u{fffe}' | '\u{ffff}');
    for (key, value) in tags {
        if !(1..=TAG_KEY_CHARS_MAX).contains(&key.chars().count())
            || value.chars().count() > TAG_VALUE_CHARS_MAX
        {
            let message = format!(
                "a tag must have a key of 1 to {TAG_KEY_CHARS_MAX} characters and a value of at \
                 most {TAG_VALUE_CHARS_MAX}"
            );
            return reject("length", message);
        }
        if key.contains(is_forbidden) || value.contains(is_forbidden) {
            return reject("pattern", "a tag must not contain control characters".to_owned());
        }
    }
    Ok(())
}

/// Formats keys for the audit log, as `label=a,b`. Values are never logged, because they are
/// arbitrary text.
pub(super) fn format_keys<'a>(label: &str, keys: impl IntoIterator<Item = &'a String>) -> String {
    let keys: Vec<_> = keys.into_iter().take(TAGS_MAX).map(|key| safe_name(key)).collect();
    if keys.is_empty() { String::new() } else { format!("{label}={}", keys.join(",")) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::QueueChange;
    use crate::testing::{broker, user};
    use futures_util::future::join_all;

    fn set(key: &str, value: &str) -> TagChange {
        TagChange { set: Tags::from([(key.to_owned(), value.to_owned())]), remove: Vec::new() }
    }

    #[tokio::test]
    async fn concurrent_changes_all_take_effect_up_to_the_limit() {
        let broker = broker();
        let objects = &broker.objects;
        let ana = user(&broker, "ana").await;
        objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        let update = |change: TagChange| objects.update_queue_tags(&ana, "q", change, None);
        let results = join_all((0..=TAGS_MAX).map(|n| update(set(&n.to_string(), "")))).await;
        assert_eq!(results.iter().filter(|it| it.is_ok()).count(), TAGS_MAX);
        let tags = objects.get_queue(&ana, "q").await.unwrap().value.tags;
        assert_eq!(tags.len(), TAGS_MAX);
        let change = TagChange { remove: tags.into_keys().collect(), ..set("team", "a") };
        assert_eq!(update(change).await.unwrap().value.tags, set("team", "a").set);
    }

    #[test]
    fn keys_and_values_are_bounded() {
        assert!(validate(&set(&"ñ".repeat(128), &"ñ".repeat(256)).set).is_ok());
        let long_key = "k".repeat(129);
        let long_value = "v".repeat(257);
        for (key, value) in [("", ""), (&*long_key, ""), ("k", &*long_value), ("k", "\n")] {
            assert!(validate(&set(key, value).set).is_err(), "{key} {value}");
        }
        let wide: Tags = (0..TAGS_MAX).map(|n| (n.to_string(), "語".repeat(256))).collect();
        assert!(validate(&wide).is_err());
    }
}
