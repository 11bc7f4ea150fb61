//! A keyed receive that is repeated gets the messages that its first try won [F26]. So a lost answer costs no
//! lease, even if the node that served the first try is gone.
//!
//! A majority is asked, so one of its replicas was in the majority that granted. The leases found are
//! extended, which again a majority decides.

use super::Operations;
use super::payloads::Payload;
use super::receive::{Delivery, Granted, Lease, ReceiveError, Wanted};
use super::settle::Settled;
use crate::quorum::coordinator::StreamRef;
use crate::replica::Replica;
use crate::replica::stream_cell::StreamCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::lease::Attempt;
use tertulia_protocol::op::{Answer, OpHeader, ReplicaRefusal, Request, SettleAction};
use tertulia_store::Ticket;

impl Replica {
    /// What is leased to a request here.
    pub(crate) async fn held(
        &self,
        header: &OpHeader,
        reader: SubscriptionId,
        requester: RequesterId,
    ) -> Result<(Ticket, Answer), ReplicaRefusal> {
        let cell = self.cell_of(header).await?;
        let held =
            self.decide(&cell, reader, |state, now_ms| state.leased_to(reader, requester, now_ms));
        Ok((self.store().barrier(), Answer::Held(held)))
    }
}

impl Operations {
    /// The messages that this request holds already, with their leases extended [F26]; `None`: none.
    ///
    /// # Errors
    /// [`ReceiveError::NoQuorum`]: no majority answered.
    pub(crate) async fn repeat(
        self: &Arc<Self>,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
        wanted: &Wanted,
        began_ms: u64,
    ) -> Result<Option<Granted>, ReceiveError> {
        let (reader, duration_ms) = (wanted.reader, wanted.duration_ms);
        let Some(requester) =
            wanted.requester.filter(|_| rule_on(Rule::RepeatedReceiveGetsItsLeases))
        else {
            return Ok(None);
        };
        let held = self.held_by(stream, reader, requester).await?;
        self.fetch(cell, stream, &held).await;
        // Each replica may keep a keyed message under a stamp of its own.
        let own = |attempt: Attempt| {
            let place = cell.decide(|state| state.own_place(attempt.place));
            Attempt { place, ..attempt }
        };
        let mut held: Vec<Attempt> = held.into_iter().map(own).collect();
        // Tries of one request that ran at once may together hold more than `max`: the rest comes when these
        // are settled.
        held.sort_by_key(|attempt| attempt.place);
        if wanted.max > 0 {
            held.truncate(wanted.max);
        }
        let places = held.iter().map(|attempt| attempt.place).collect();
        let found = self.read(stream, places, wanted.bytes_max).await;
        held.truncate(found.len());
        let lease = |attempt: &Attempt| Lease {
            place: attempt.place,
            requester: attempt.requester,
            counter: attempt.counter,
            receive_count: attempt.receive_count,
            failure_count: attempt.failure_count,
            began_ms,
            duration_ms,
        };
        let leases: Vec<Lease> = held.iter().map(lease).collect();
        let extend = |lease: &Lease| lease.item(SettleAction::Extend { duration_ms });
        let items = leases.iter().map(extend).collect();
        let settled = self.settle(stream, reader, items, false).await;
        let mut deliveries = Vec::new();
        for (((lease, attempt), settled), found) in leases.iter().zip(&held).zip(settled).zip(found)
        {
            if settled == Settled::Done
                && let Payload::Here(kept) = found
                && let Some(content) = stream.open(&kept.envelope)
            {
                let (header, death) = (kept.envelope.header.clone(), attempt.death);
                let (lease, detail) = (*lease, None);
                deliveries.push(Delivery { header, content, lease, death, detail });
            }
        }
        let (operations, stream) = (self.clone(), stream.clone());
        let granted = Granted { operations, stream, reader, deliveries, is_repeat: true };
        Ok((!granted.deliveries.is_empty()).then_some(granted))
    }

    /// The leases that a majority of the replicas knows for a request, each message with its highest ballot.
    async fn held_by(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        requester: RequesterId,
    ) -> Result<Vec<Attempt>, ReceiveError> {
        let mut held: BTreeMap<Dot, Attempt> = BTreeMap::new();
        let take = |answer| {
            let Answer::Held(attempts) = answer else { return false };
            for attempt in attempts {
                let known = held.entry(attempt.place.1).or_insert(attempt);
                if attempt.counter > known.counter {
                    *known = attempt;
                }
                known.receive_count = known.receive_count.max(attempt.receive_count);
                known.failure_count = known.failure_count.max(attempt.failure_count);
            }
            true
        };
        let request = Request::Held(stream.header(), reader, requester);
        let (tally, _) = self.coordinator.poll(stream, request, take).await;
        if !tally.reached() {
            return Err(ReceiveError::NoQuorum);
        }
        Ok(held.into_values().collect())
    }

    /// Pulls the messages that the request holds and this replica lacks.
    async fn fetch(&self, cell: &Arc<StreamCell>, stream: &StreamRef, held: &[Attempt]) {
        let lacks =
            || cell.decide(|state| held.iter().any(|attempt| !state.is_known(attempt.place.1)));
        let me = self.replica.node();
        for peer in stream.view.replicas().into_iter().filter(|node| *node != me) {
            if !lacks() {
                return;
            }
            let pulling = self.repairer.catch_up(stream, peer);
            let _ = tokio::time::timeout(stream.deadline.left() / 2, pulling).await;
        }
    }
}
