//! Publishing, which is sending into a topic.

use super::Messaging;
use super::send::{Durability, Intake, OutgoingMessage, SendResult, SendStatus};
use crate::{Address, BrokerResult, Caller, Refusal};
use tertulia_base::names::TopicName;
use tertulia_protocol::record::{Record, Right, Topic};
use tertulia_replication::operations::send::{Sender, Stored};

/// How the publish of one message ended.
#[derive(Clone, Debug)]
pub struct PublishResult {
    /// As for a send.
    pub result: SendResult,
    /// Subscriptions that get it.
    pub matched: i32,
}

impl Messaging {
    /// Publishes messages to a topic: each reaches every subscription that matches, or none. One
    /// result per message, in order. With `require_route` a message that no subscription wants is
    /// refused.
    ///
    /// # Errors
    /// [`Refusal`] when the request as a whole is refused; nothing is stored then.
    pub async fn publish(
        &self,
        by: &Caller,
        topic: &str,
        messages: Vec<OutgoingMessage>,
        durability: Durability,
        require_route: bool,
        key: Option<&str>,
    ) -> BrokerResult<Vec<PublishResult>> {
        let admit = |_: &Record, topic: &Topic| self.access.require(by, topic, Right::Publish);
        let (_, record) = self.objects.object_named(topic, admit).await?;
        let value = record.topic().ok_or(Refusal::TopicNotFound)?;
        let name = TopicName::parse(topic).map_err(|_| Refusal::TopicNotFound)?;
        let intake = Intake {
            address: Address::Topic(name),
            generation: record.generation,
            retention: value.config.clone(),
            delay_seconds: 0,
            purges: 0,
        };
        let stream = self.objects.stream_of(&record, value)?;
        let (fits, verdicts) = self.take_in(by, &intake, messages, key)?;
        self.charge_owner(value.owner, &fits).await?;
        let stored = if fits.is_empty() {
            Vec::new()
        } else {
            let sender = Sender { id: by.user, name: by.name.to_string() };
            let all = durability == Durability::All;
            self.operations.store(&stream, &sender, fits, all).await
        };
        self.forward_published(&record, value, &stored).await;
        // Messages that were refused before the store have no entry in `stored`.
        let mut of_stored = stored.iter().map(matched_by);
        let matched: Vec<i32> = verdicts
            .iter()
            .map(|verdict| if verdict.is_none() { of_stored.next().unwrap_or(0) } else { 0 })
            .collect();
        let mut results = self.results(&intake, stored, verdicts).await;
        // The replicas keep nothing of a message that no subscription wants, not even its key.
        for (result, _) in results.iter_mut().zip(&matched).filter(|(_, count)| **count == 0) {
            if require_route && matches!(result.status, SendStatus::Stored { .. }) {
                result.status = SendStatus::Failed(Refusal::Unroutable);
            }
        }
        let count =
            results.iter().filter(|r| matches!(r.status, SendStatus::Stored { .. })).count();
        metrics::counter!("tertulia_messages_published_total").increment(count as u64);
        let published = |(result, matched)| PublishResult { result, matched };
        Ok(results.into_iter().zip(matched).map(published).collect())
    }
}

fn matched_by(stored: &Stored) -> i32 {
    match stored {
        Stored::Done { matched, .. } => i32::try_from(*matched).unwrap_or(i32::MAX),
        Stored::NotStored(_) | Stored::Unknown => 0,
    }
}
