//! The trial of a message against a topic's filters. Nothing is published.

use crate::objects::{Objects, name_of};
use crate::{BrokerResult, Caller, Refusal};
use std::collections::BTreeMap;
use tertulia_protocol::filter::{KnownKeys, Matcher};
use tertulia_protocol::record::Filter;

/// A message as filters see it, and a filter that no subscription needs to have yet.
#[derive(Clone, Debug, Default)]
pub struct Trial {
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
    pub async fn try_filters(
        &self,
        by: &Caller,
        topic: &str,
        trial: &Trial,
    ) -> BrokerResult<(Vec<String>, Option<bool>)> {
        if let Some(Err(error)) = trial.filter.as_ref().map(Filter::check) {
            let field = format!("filter.{}", error.field());
            return Err(Refusal::invalid(&field, "filter", error.to_string()));
        }
        let passes = |filter: &Filter| {
            let (matcher, key) = (Matcher::new([filter]), trial.routing_key.as_deref());
            !matcher.passed(key, &trial.attributes, &mut KnownKeys::new()).is_empty()
        };
        let mut names = Vec::new();
        // One filter at a time: a thousand large ones together would take tens of megabytes.
        for (key, record) in self.subscriptions_seen(by, &self.get_topic(by, topic).await?.record) {
            if record.subscription().is_some_and(|it| passes(&it.filter)) {
                names.push(name_of(&key).split_off(topic.len() + 1));
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok((names, trial.filter.as_ref().map(passes)))
    }
}
