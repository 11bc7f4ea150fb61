//! The queue or subscription that messages are received from.

use std::fmt;
use tertulia_base::names::{NameError, QueueName, SubscriptionName, TopicName};

/// Where messages are received from: a queue, or a subscription as `TOPIC/NAME`.
#[derive(Clone, Debug)]
pub struct Source {
    text: String,
    path: String,
}

impl Source {
    /// Parses the name of a queue, or `TOPIC/NAME`.
    ///
    /// # Errors
    /// Returns [`NameError`] if a name is invalid.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        let path = match text.split_once('/') {
            None => format!("/v1/queues/{}", QueueName::parse(text)?),
            Some((topic, name)) => {
                let topic = TopicName::parse(topic)?;
                let name = SubscriptionName::parse(name)?;
                format!("/v1/topics/{topic}/subscriptions/{name}")
            }
        };
        Ok(Self { text: text.to_owned(), path })
    }

    /// Returns the URL path of the queue or subscription itself.
    pub(crate) fn own_path(&self) -> &str {
        &self.path
    }

    /// Returns the URL path of a subresource, such as `leases`.
    pub fn path(&self, resource: &str) -> String {
        format!("{}/{resource}", self.path)
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_source_is_a_queue_or_a_subscription() {
        assert_eq!(Source::parse("orders").unwrap().path("leases"), "/v1/queues/orders/leases");
        let sports = Source::parse("news/sports").unwrap();
        assert_eq!(sports.path("messages"), "/v1/topics/news/subscriptions/sports/messages");
        for text in ["", "/", "news/", "/sports", "a/b/c", "a b", "..", "a?b"] {
            assert!(Source::parse(text).is_err(), "{text}");
        }
    }
}
