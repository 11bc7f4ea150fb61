//! Stores the messages of a request that cannot all be stored in one decision, without leaving a gap
//! in an ordered group (BatchesAreStoredWithoutGaps).
//!
//! If a message fails and the client sends it again, it is ordered after everything that was stored
//! meanwhile. The later messages of its group in the same request must therefore fail too.
//!
//! `tertulia_protocol::stream::predecessors` keeps the order when repair transfers the messages.

use super::{Batch, NewMessage, SendParams, Sends, StoreOutcome};
use crate::replica::settings;
use std::collections::BTreeMap;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::stream::StreamKind;

/// The groups of a request in which a message has to be sent again, each with the error that their
/// later messages get.
struct FailedGroups<'a> {
    is_ordered: bool,
    errors: BTreeMap<&'a str, ReplicaError>,
}

impl<'a> FailedGroups<'a> {
    fn error_for(&self, message: &NewMessage) -> Option<ReplicaError> {
        self.errors.get(message.content.group.as_deref()?).copied()
    }

    fn record(&mut self, message: &'a NewMessage, outcome: &StoreOutcome) {
        let error = match outcome {
            // A conflict is final, so nothing will be sent again.
            StoreOutcome::Done { .. } | StoreOutcome::NotStored(ReplicaError::ContentConflict) => {
                return;
            }
            StoreOutcome::NotStored(error) => *error,
            StoreOutcome::Unknown => ReplicaError::Overloaded,
        };

        if let Some(group) = message.content.group.as_deref().filter(|_| self.is_ordered) {
            self.errors.entry(group).or_insert(error);
        }
    }
}

/// Returns whether an error may apply to only some messages of a batch. A duplicate adds nothing,
/// and a smaller message may still fit.
fn is_limit(error: ReplicaError) -> bool {
    matches!(error, ReplicaError::Full | ReplicaError::TooManyKeys)
}

impl Sends {
    /// Stores the messages of one send without combining it with others.
    pub(super) async fn commit_alone(
        &self,
        params: SendParams<'_>,
        messages: &[NewMessage],
    ) -> Vec<StoreOutcome> {
        let first_part = self.commit_messages(params, messages, None).await;
        match first_part {
            Ok(outcomes) if outcomes.len() == messages.len() => outcomes,
            Ok(outcomes) => Box::pin(self.commit_rest(params, messages, outcomes, false)).await,
            Err(error) if is_limit(error) && messages.len() > 1 => {
                Box::pin(self.commit_rest(params, messages, Vec::new(), true)).await
            }
            Err(error) => vec![StoreOutcome::NotStored(error); messages.len()],
        }
    }

    /// Stores the messages of a send after the first ones, which have these `outcomes`. At a limit,
    /// it stores them one by one.
    pub(super) async fn commit_rest(
        &self,
        params: SendParams<'_>,
        messages: &[NewMessage],
        mut outcomes: Vec<StoreOutcome>,
        mut is_at_limit: bool,
    ) -> Vec<StoreOutcome> {
        let mut failed =
            FailedGroups { is_ordered: self.keeps_order(params), errors: BTreeMap::new() };
        for (message, outcome) in messages.iter().zip(&outcomes) {
            failed.record(message, outcome);
        }

        while let rest @ [next, ..] = &messages[outcomes.len()..] {
            if params.stream.deadline.remaining().is_zero() {
                break;
            }

            // A message of a failed group goes alone, because it may still be a duplicate.
            let reject_new = failed.error_for(next);
            let count = if is_at_limit || reject_new.is_some() {
                1
            } else {
                rest.iter().take_while(|message| failed.error_for(message).is_none()).count()
            };

            let part = match self.commit_messages(params, &rest[..count], reject_new).await {
                Ok(part) => part,
                Err(error) if is_limit(error) && count > 1 => {
                    is_at_limit = true;
                    continue;
                }
                Err(error) => vec![StoreOutcome::NotStored(error); count],
            };

            for (message, outcome) in rest.iter().zip(part) {
                failed.record(message, &outcome);
                outcomes.push(outcome);
            }
        }

        outcomes.resize(messages.len(), StoreOutcome::NotStored(ReplicaError::Overloaded));
        outcomes
    }

    async fn commit_messages(
        &self,
        SendParams { stream, sender, all_replicas }: SendParams<'_>,
        messages: &[NewMessage],
        reject_new: Option<ReplicaError>,
    ) -> Result<Vec<StoreOutcome>, ReplicaError> {
        let messages: Vec<_> = messages.iter().map(|message| (sender, message)).collect();
        let batch = Batch { stream, messages: &messages, all_replicas, reject_new };
        self.commit_part(batch, &mut |_| {}).await
    }

    /// Returns whether the order of a stream's groups matters. That of a topic's always does,
    /// because any subscription may be ordered, even one that does not exist yet.
    fn keeps_order(&self, params: SendParams<'_>) -> bool {
        let generation = params.stream.generation;
        let is_topic =
            self.ctx.replica.bounds(generation).is_some_and(|(kind, _)| kind == StreamKind::Topic);
        let rules =
            settings::reader_rules(self.ctx.replica.catalog(), generation, SubscriptionId::QUEUE);

        (is_topic || rules.is_ordered()) && rule_on(Rule::BatchesAreStoredWithoutGaps)
    }
}
