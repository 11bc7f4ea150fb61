//! Publishing, which is sending into a topic.

use super::Messaging;
use super::send::{Durability, Intake, OutgoingMessage, SendResult, SendStatus};
use crate::base::names::TopicName;
use crate::broker::{Address, BrokerResult, Caller, Refusal};
use crate::protocol::record::{Record, Right, Topic};
use crate::replication::operations::send::{Outgoing, Sender, Stored};
use crate::replication::replica::routes::Routes;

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
            message_bytes_max: value.config.max_message_bytes,
            delay_seconds: 0,
            retention_seconds: value.config.retention_seconds,
            dedup_seconds: value.config.dedup_seconds,
        };
        let stream = self.objects.stream_of(&record, value)?;
        let (mut fits, mut verdicts) = self.take_in(by, &intake, messages, key)?;
        if require_route {
            let readers = self.objects.readers_of(record.generation).await?;
            let routes = self.coordinator.replica().routes_of(record.generation, readers);
            refuse_unroutable(&routes, &mut fits, &mut verdicts).await;
        }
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
        let results = self.results(&intake, stored, verdicts).await;
        let count =
            results.iter().filter(|r| matches!(r.status, SendStatus::Stored { .. })).count();
        metrics::counter!("tertulia_messages_published_total").increment(count as u64);
        let published = |(result, matched)| PublishResult { result, matched };
        Ok(results.into_iter().zip(matched).map(published).collect())
    }
}

/// Refuses the messages that no subscription wants.
async fn refuse_unroutable(
    routes: &Routes,
    fits: &mut Vec<Outgoing>,
    verdicts: &mut [Option<Refusal>],
) {
    let contents = fits.iter().map(|message| &message.content).collect();
    let matched = routes.matched(contents).await;
    let wanted: Vec<bool> = matched.iter().map(|readers| !readers.is_empty()).collect();
    let mut each = wanted.iter();
    for verdict in verdicts.iter_mut().filter(|verdict| verdict.is_none()) {
        if each.next() == Some(&false) {
            *verdict = Some(Refusal::Unroutable);
        }
    }
    let mut each = wanted.iter();
    fits.retain(|_| each.next() == Some(&true));
}

fn matched_by(stored: &Stored) -> i32 {
    match stored {
        Stored::Done { matched, .. } => i32::try_from(*matched).unwrap_or(i32::MAX),
        Stored::NotStored(_) | Stored::Unknown => 0,
    }
}
