//! Finds the lease that runs on a message, for a manager who ends it without its receipt [R57].

use super::Operations;
use crate::quorum::coordinator::{QuorumRequest, StreamRef};
use crate::replica::Replica;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::ids::{NodeId, SubscriptionId};
use tertulia_base::limits::COUNT_TIME;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::layout::view::View;
use tertulia_protocol::lease::Attempt;
use tertulia_protocol::op::{Answer, OpHeader, ReplicaRefusal, Request};
use tertulia_protocol::quorum::reached;
use tertulia_store::Ticket;
use tokio::sync::Notify;

impl Replica {
    /// Answers with the consumer's lease that runs on a message here, if there is one.
    pub(crate) async fn lease_on(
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
    /// The leases that a majority of the replicas may have on a message, the latest first. There is more than one only
    /// if a replica does not answer. A lease that only a minority has is left out: it reached no consumer, or has ended.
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
        if !rule_on(Rule::EndedLeasesAreFoundByMajority) {
            let (_, own) = self.replica.lease_on(&stream.header(), reader, dot).await?;
            return Ok(if let Answer::Held(own) = own { own } else { Vec::new() });
        }
        let (view, request) =
            (&stream.view, Arc::new(Request::LeaseOn(stream.header(), reader, dot)));
        let (mut reports, mut refusal, majority) = (LeaseReports::default(), None, Notify::new());
        let local = self.coordinator.own_vote(request.clone());
        let asking =
            self.coordinator.ask(stream, QuorumRequest::of(request), local, |node, answer| {
                match answer {
                    Ok(Answer::Held(running)) => {
                        reports.0.insert(node, running.first().copied());
                    }
                    Ok(Answer::Refused(why)) => refusal = Some(why),
                    _ => {}
                }
                if !reports.is_majority(view, |_| true) {
                    return false;
                }
                majority.notify_one();
                reports
                    .possible(view)
                    .iter()
                    .all(|lease| reports.is_majority(view, |it| is_same(it, lease)))
            });
        // A silent replica must not keep a manager from ending a lease.
        let patience = async {
            majority.notified().await;
            tokio::time::sleep(COUNT_TIME).await;
        };
        tokio::select! {
            biased;
            () = asking => {}
            () = patience => {}
        }
        if reports.is_majority(view, |_| true) { Ok(reports.possible(view)) } else { Err(refusal) }
    }
}

/// The lease that runs on a message at each replica that has answered.
#[derive(Default)]
struct LeaseReports(BTreeMap<NodeId, Option<Attempt>>);

fn is_same(report: &Option<Attempt>, lease: &Attempt) -> bool {
    report.is_some_and(|it| (it.counter, it.requester) == (lease.counter, lease.requester))
}

impl LeaseReports {
    /// Whether a majority has answered with a report that counts.
    fn is_majority(&self, view: &View, counts: impl Fn(&Option<Attempt>) -> bool) -> bool {
        reached(
            view,
            &self.0.iter().filter(|(_, report)| counts(report)).map(|(node, _)| *node).collect(),
        )
    }

    /// The reported leases that have a majority if the silent replicas have them too, the latest first.
    fn possible(&self, view: &View) -> Vec<Attempt> {
        let is_possible = |lease: &Attempt| {
            let may_have =
                |node: &NodeId| self.0.get(node).is_none_or(|report| is_same(report, lease));
            reached(view, &view.replicas().into_iter().filter(may_have).collect())
        };
        let mut leases: Vec<Attempt> =
            self.0.values().flatten().copied().filter(is_possible).collect();
        leases.sort_by_key(|it| {
            Reverse((it.counter, it.requester, it.receive_count, it.failure_count))
        });
        leases.dedup_by_key(|it| (it.counter, it.requester));
        leases
    }
}
