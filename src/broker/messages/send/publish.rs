//! Publishes messages to topics.

use super::{
    Durability, OutgoingMessage, Producer, SendResult, SendStatus, SendTarget, Validation,
};
use crate::{BrokerError, BrokerResult, Caller};
use tertulia_base::boxed;
use tertulia_protocol::record::{Permission, Record, Topic};
use tertulia_replication::operations::send::StoreOutcome;

/// The result of publishing one message.
#[derive(Clone, Debug)]
pub struct PublishResult {
    pub result: SendResult,
    /// The number of subscriptions that matched the message.
    pub matched: i32,
}

impl Producer {
    /// Publishes messages to a topic. Each message reaches either all matching subscriptions or
    /// none. Returns one result per message, in order. With `require_route`, a message that matches
    /// no subscription is rejected.
    ///
    /// # Errors
    /// Returns a [`BrokerError`] if the whole request is rejected, in which case nothing is stored.
    #[boxed]
    pub async fn publish(
        &self,
        caller: &Caller,
        topic: &str,
        messages: Vec<OutgoingMessage>,
        durability: Durability,
        require_route: bool,
        key: Option<&str>,
    ) -> BrokerResult<Vec<PublishResult>> {
        let authorize = |_: &Record, value: &Topic| {
            self.ctx.access.require(caller, topic, value, Permission::Publish)
        };
        let (_, record) = self.lookup.find_object(caller, topic, authorize).await?;
        let value = record.topic().ok_or(BrokerError::TopicNotFound)?;
        let stream = self.lookup.stream_ref(&record, value)?;
        let target = SendTarget::for_topic(topic, stream, value)?;

        let (mut accepted, validations) = self.prepare_batch(caller, &target, messages, key)?;
        accepted.iter_mut().for_each(|message| message.requires_route = require_route);
        self.usage.charge_owner(target.owner, &accepted).await?;

        let sent = self.replicate(caller, &target, accepted, durability).await;
        let pace_until = Some(target.stream.deadline);
        self.links.forward_published_messages(&record, value, &sent.outcomes, pace_until).await;

        let matched = match_counts(&validations, &sent.outcomes);
        let mut results = self.build_send_results(&target, sent, validations, key).await;
        // The replicas store nothing for an unroutable message, not even its deduplication key, so
        // it is reported as failed.
        for (result, _) in results.iter_mut().zip(&matched).filter(|(_, count)| **count == 0) {
            if require_route && matches!(result.status, SendStatus::Stored { .. }) {
                result.status = SendStatus::Failed(BrokerError::Unroutable);
            }
        }

        let count =
            results.iter().filter(|r| matches!(r.status, SendStatus::Stored { .. })).count();
        metrics::counter!("tertulia_messages_published_total").increment(count as u64);
        let to_result = |(result, matched)| PublishResult { result, matched };
        Ok(results.into_iter().zip(matched).map(to_result).collect())
    }
}

/// Returns the number of matching subscriptions for each message of the request.
fn match_counts(validations: &[Validation], outcomes: &[StoreOutcome]) -> Vec<i32> {
    // Messages that failed validation have no entry in `outcomes`, and count as 0.
    let mut counts = outcomes.iter().map(match_count);
    validations
        .iter()
        .map(|validation| match validation {
            Validation::Accepted { .. } => counts.next().unwrap_or(0),
            Validation::Rejected(_) => 0,
        })
        .collect()
}

fn match_count(outcome: &StoreOutcome) -> i32 {
    match outcome {
        StoreOutcome::Done { matched, .. } => i32::try_from(*matched).unwrap_or(i32::MAX),
        StoreOutcome::NotStored(_) | StoreOutcome::Unknown => 0,
    }
}
