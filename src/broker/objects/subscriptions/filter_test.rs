//! The trial of a message against a topic's filters. Nothing is published.

use crate::objects::{Objects, record_name};
use crate::{BrokerError, BrokerResult, Caller};
use std::collections::BTreeMap;
use tertulia_protocol::filter::{KeyCache, Matcher};
use tertulia_protocol::record::Filter;

/// A message as filters see it, and a filter that no subscription needs to have yet.
#[derive(Clone, Debug, Default)]
pub struct FilterTest {
    /// The message's routing key.
    pub routing_key: Option<String>,
    /// The message's attributes.
    pub attributes: BTreeMap<String, String>,
    /// The further filter.
    pub filter: Option<Filter>,
}

impl Objects {
    /// The names of the subscriptions that the caller may see and whose filters the message passes, and whether it
    /// passes the trial's own filter.
    ///
    /// # Errors
    /// `Invalid`, `TopicNotFound`, `Forbidden`.
    pub async fn test_filters(
        &self,
        caller: &Caller,
        topic: &str,
        test: &FilterTest,
    ) -> BrokerResult<(Vec<String>, Option<bool>)> {
        if let Some(Err(error)) = test.filter.as_ref().map(Filter::check) {
            let field = format!("filter.{}", error.field());
            return Err(BrokerError::invalid(&field, "filter", error.to_string()));
        }
        let is_match = |filter: &Filter| {
            let (matcher, key) = (Matcher::new([filter]), test.routing_key.as_deref());
            !matcher.matches(key, &test.attributes, &mut KeyCache::new()).is_empty()
        };
        let mut names = Vec::new();
        // One filter at a time: a thousand large ones together would take tens of megabytes.
        for (key, record) in
            self.visible_subscriptions(caller, &self.get_topic(caller, topic).await?.record)
        {
            if record.subscription().is_some_and(|it| is_match(&it.filter)) {
                names.push(record_name(&key).split_off(topic.len() + 1));
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok((names, test.filter.as_ref().map(is_match)))
    }
}
