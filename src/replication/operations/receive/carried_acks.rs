//! Acknowledgments that a receive carries. They travel to the dispatcher with the receive, and from
//! there to the replicas together with its lease request, so both take one round trip.

use crate::operations::Operations;
use crate::operations::receive::{LeasedBatch, ReceiveError, ReceiveOptions};
use crate::operations::settle::{Round, SettleOutcome};
use crate::quorum::coordinator::StreamRef;
use crate::replica::settings::reader_rules;
use std::sync::Arc;
use tertulia_base::ids::RequesterId;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::op::{ReplicaError, SettleItem};

/// Acknowledgments of leases that have not expired, and their outcomes so far.
#[derive(Clone, Debug, Default)]
pub struct CarriedAcks {
    pub(crate) items: Vec<SettleItem>,
    outcomes: Vec<SettleOutcome>,
}

impl CarriedAcks {
    /// Wraps acknowledgments that have not been sent anywhere yet.
    pub fn new(items: Vec<SettleItem>) -> Self {
        let outcomes = vec![SettleOutcome::Rejected(ReplicaError::Overloaded); items.len()];
        Self { items, outcomes }
    }

    /// Returns one outcome per acknowledgment, in order.
    pub fn into_outcomes(self) -> Vec<SettleOutcome> {
        self.outcomes
    }

    /// Adds the outcomes of an attempt. If an earlier attempt may have been recorded, only a
    /// success changes the outcome [G7].
    pub(crate) fn record(&mut self, attempt: impl IntoIterator<Item = SettleOutcome>) {
        for (outcome, new) in self.outcomes.iter_mut().zip(attempt) {
            *outcome = match (*outcome, new) {
                (SettleOutcome::Done, _) | (_, SettleOutcome::Done) => SettleOutcome::Done,
                (SettleOutcome::Unknown, _) => SettleOutcome::Unknown,
                _ => new,
            };
        }
    }

    /// Adds an attempt that may have run, but did not report its outcomes.
    pub(crate) fn record_unknown(&mut self) {
        self.record(std::iter::repeat(SettleOutcome::Unknown));
    }
}

impl Operations {
    /// Acknowledges messages and leases the next ones, with this node as the dispatcher.
    pub(crate) async fn ack_and_receive_local(
        self: &Arc<Self>,
        stream: &StreamRef,
        options: &ReceiveOptions,
        requester: RequesterId,
        acks: &mut CarriedAcks,
    ) -> Result<LeasedBatch, ReceiveError> {
        let receiving = self.receive_local(stream, options, requester);
        if acks.items.is_empty() {
            return receiving.await;
        }
        let items = acks.items.clone();
        let on_early = &mut |_: &dyn Fn(_) -> _| {};
        let settling =
            self.settle_round(stream, options.reader, items, Round::RecordWithReceive, on_early);
        // The first poll records the acknowledgments in this replica, so the receive already sees
        // the messages that they unblock.
        let (outcomes, received) = futures_util::future::join(settling, Box::pin(receiving)).await;
        let is_in_doubt = outcomes.contains(&SettleOutcome::Unknown);
        acks.record(outcomes);
        let batch = received?;
        let has_ordered_messages = || {
            let rules = reader_rules(self.replica.catalog(), stream.generation, options.reader);
            rules.is_ordered() && batch.deliveries.iter().any(|it| it.header.group.is_some())
        };
        if is_in_doubt && has_ordered_messages() && rule_on(Rule::AcksPrecedeTheNextLease) {
            // A message whose acknowledgment missed a majority may be delivered again, so the next
            // one of its group has to wait [F76]. Dropping the batch withdraws its leases.
            return Err(ReceiveError::NoQuorum);
        }
        Ok(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use SettleOutcome::{Done, Lost, Rejected, Unknown};

    #[test]
    fn g7_only_a_success_follows_an_attempt_that_may_have_been_recorded() {
        let rejected = Rejected(ReplicaError::DiskFull);
        let outcomes = vec![Unknown, Unknown, Unknown, Done, rejected, rejected];
        let mut acks = CarriedAcks { items: Vec::new(), outcomes };
        acks.record([Done, Lost, rejected, Unknown, Lost, Unknown]);
        assert_eq!(acks.into_outcomes(), [Done, Unknown, Unknown, Done, Lost, Unknown]);
    }
}
