//! A backup collects the definitions of several listings. If a user keeps deleting and creating
//! objects, they can add up to more than a cluster accepts, although no cluster ever had them all.

use super::catalog::{Catalog, Key};
use super::definition::{Definition, Kind};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::limits::SUBSCRIPTIONS_PER_TOPIC_MAX;
use tertulia_protocol::backup::Message;

/// Finds the definitions that a backup does not need.
#[derive(Default)]
pub(super) struct Surplus {
    /// The queues, topics and subscriptions that have messages in the backup.
    with_messages: BTreeSet<Key>,
    /// The subscriptions with redriven messages, which may be older than the subscription.
    with_redrives: BTreeSet<Key>,
}

impl Surplus {
    pub(super) fn record_messages(&mut self, kind: Kind, name: &str, messages: &[Message]) {
        self.with_messages.insert((kind, name.to_owned()));
        self.with_messages.extend(subscriptions_of(name, messages.iter()));
        let redriven = messages.iter().filter(|it| it.moved_id.is_some());
        self.with_redrives.extend(subscriptions_of(name, redriven));
    }

    /// Removes the surplus from `catalog`, given the keys of the first listing and the last listing.
    /// Returns warnings.
    pub(super) fn remove(
        &self,
        catalog: &mut Catalog,
        first: &BTreeSet<Key>,
        last: &Catalog,
    ) -> BTreeSet<String> {
        self.remove_deleted(catalog, last);
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        let mut warnings = BTreeSet::new();
        let mut keys: Vec<Key> =
            catalog.0.keys().filter(|it| it.0 == Kind::Subscription).cloned().collect();
        // After those that existed throughout, prefer the subscriptions that may have the only copy of
        // a message from before the backup [G31].
        keys.sort_by_cached_key(|key| {
            let is_old = first.contains(key);
            let is_live = last.0.contains_key(key);
            let has_redrives = self.with_redrives.contains(key);
            let forwards = catalog
                .0
                .get(key)
                .is_some_and(|it| it.deliver_to().is_some() || !it.dead_letter_queue().is_empty());
            Reverse([
                is_old && is_live,
                is_live && has_redrives,
                is_old && forwards,
                is_old,
                is_live,
            ])
        });
        for key in keys {
            let (topic, _) = key.1.split_once('/').unwrap_or_default();
            let count = counts.entry(topic.to_owned()).or_default();
            *count += 1;
            if *count > SUBSCRIPTIONS_PER_TOPIC_MAX {
                warnings.insert(format!(
                    "topic {topic} had more than {SUBSCRIPTIONS_PER_TOPIC_MAX} subscriptions in the \
                     course of the backup, which lacks some that were created or deleted meanwhile"
                ));
                if self.with_messages.contains(&key) {
                    warnings.insert(format!(
                        "the backup lacks subscription {} and its messages; keep the previous \
                         backup, and create another",
                        key.1
                    ));
                }
                catalog.0.remove(&key);
            }
        }
        warnings
    }

    /// Removes what was deleted during the backup, unless the backup has messages of it. They may be
    /// the only copies of messages that have left it.
    fn remove_deleted(&self, catalog: &mut Catalog, last: &Catalog) {
        let is_needed = |key: &Key| last.0.contains_key(key) || self.with_messages.contains(key);
        let needed = catalog.0.iter().filter(|(key, _)| is_needed(key));
        let streams: BTreeSet<Key> = needed
            .flat_map(|(_, it)| it.streams())
            .map(|(kind, name)| (kind, name.clone()))
            .collect();
        catalog.0.retain(|key, _| key.0 == Kind::User || is_needed(key) || streams.contains(key));
        for (_, definition) in catalog.0.iter_mut().filter(|(key, _)| !last.0.contains_key(*key)) {
            // Tags can take many times the memory of their queue or topic.
            match definition {
                Definition::Queue(queue) => queue.tags.clear(),
                Definition::Topic(topic) => topic.tags.clear(),
                _ => {}
            }
        }
    }
}

/// Returns the subscriptions of `topic` that have any of these messages.
fn subscriptions_of<'a>(topic: &str, messages: impl Iterator<Item = &'a Message>) -> Vec<Key> {
    let deliveries = messages.flat_map(|it| &it.deliveries);
    let names: BTreeSet<_> = deliveries.filter_map(|it| it.subscription.as_ref()).collect();
    names.iter().map(|it| (Kind::Subscription, format!("{topic}/{it}"))).collect()
}
