//! Webhooks. Each is stored in the record of its queue or subscription, and is deleted with it.

use super::{Record, RecordState, TaskCreator, Value, record};
use tertulia_base::ids::Generation;

record! {
    /// Pushes the messages of a queue or subscription to an HTTPS endpoint.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Webhook from WebhookInit {
        /// A random id that every change replaces.
        revision: Generation,
        /// The URL, its credentials and the meaning of a 202, encrypted with the data key of the queue
        /// or topic. A rotation of the cluster secret therefore does not affect them.
        endpoint: Vec<u8>,
        /// The maximum number of concurrent requests.
        max_in_flight: u32,
        /// The timeout of one request, including the time to connect.
        timeout_seconds: u32,
        /// Who last set the webhook. Messages are received with this user's permissions.
        creator: TaskCreator,
        /// The time of the last change, in wall-clock ms.
        updated_ms: u64,
    }
}

impl WebhookInit {
    /// Returns a webhook that keeps the optional and unknown fields of the one that it replaces.
    pub fn replacing(self, previous: Option<&Webhook>) -> Webhook {
        match previous {
            Some(previous) => self.apply_to(previous.clone()),
            None => self.build(),
        }
    }
}

impl Record {
    /// Returns the webhook, if this is a live queue or subscription that has one.
    pub fn webhook(&self) -> Option<&Webhook> {
        match (self.state, &self.value) {
            (RecordState::Live, Value::Queue(queue)) => queue.webhook.as_deref(),
            (RecordState::Live, Value::Subscription(it)) => it.webhook.as_deref(),
            _ => None,
        }
    }
}

impl Value {
    /// Replaces the webhook, if this kind of value can have one, and changes nothing else.
    pub fn with_webhook(mut self, webhook: Option<Webhook>) -> Self {
        match &mut self {
            Self::Queue(queue) => queue.webhook = webhook.map(Box::new),
            Self::Subscription(subscription) => subscription.webhook = webhook.map(Box::new),
            _ => {}
        }
        self
    }
}
