//! Finds the lease that runs on a message, for a manager who ends it without its receipt [R57].

use super::Operations;
use crate::base::ids::SubscriptionId;
use crate::base::rules::{Rule, rule_on};
use crate::crdt::dot::Dot;
use crate::protocol::lease::Attempt;
use crate::protocol::op::{Answer, OpHeader, ReplicaRefusal, Request};
use crate::replication::quorum::coordinator::StreamRef;
use crate::replication::replica::Replica;
use crate::store::Ticket;
use std::cmp::Reverse;

impl Replica {
    /// Answers with the consumer's lease that runs on a message here, if there is one.
    pub(in crate::replication) async fn lease_on(
        &self,
        header: &OpHeader,
        reader: SubscriptionId,
        dot: Dot,
    ) -> Result<(Ticket, Answer), ReplicaRefusal> {
        let cell = self.cell_of(header).await?;
        let running = self.decide(&cell, reader, |state, now_ms| {
            // The broker's own leases have no holder's name: it is moving or dropping the message.
            let is_consumers = state.holder(reader, dot) != Some("");
            state.attempt(reader, dot).copied().filter(|it| is_consumers && it.is_held(now_ms))
        });
        Ok((self.store().barrier(), Answer::Held(running.into_iter().collect())))
    }
}

impl Operations {
    /// The leases that run on a message at some replica of a majority, the latest first. The lease of its consumer is
    /// among them, if it has one; others were granted by a minority, or have ended unknown to a replica.
    ///
    /// # Errors
    /// When no majority answers: why a replica refused, if one did.
    pub async fn running_leases(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        dot: Dot,
    ) -> Result<Vec<Attempt>, Option<ReplicaRefusal>> {
        let stream = &*self.coordinator.renewed(stream);
        let mut running = Vec::new();
        let mut take = |answer| match answer {
            Answer::Held(attempts) => {
                running.extend(attempts);
                true
            }
            _ => false,
        };
        if !rule_on(Rule::EndedLeasesAreFoundByMajority) {
            take(self.replica.lease_on(&stream.header(), reader, dot).await?.1);
            return Ok(running);
        }
        let request = Request::LeaseOn(stream.header(), reader, dot);
        let (tally, refusal) = self.coordinator.poll(stream, request, take).await;
        running.sort_by_key(|it| {
            Reverse((it.counter, it.requester, it.receive_count, it.failure_count))
        });
        running.dedup_by_key(|it| (it.counter, it.requester));
        if tally.reached() { Ok(running) } else { Err(refusal) }
    }
}
