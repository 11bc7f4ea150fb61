//! Giving back what was leased and never handed out, and what only a minority granted [R25].

use super::Operations;
use super::receive::{Granted, Lease, Wanted};
use super::settle::Settled;
use crate::quorum::coordinator::StreamRef;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::clock::Clock as _;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::op::{Answer, Request, SettleAction, SettleItem};

/// How often a withdrawal is tried, and the first pause between two tries; each next one is twice
/// as long.
const WITHDRAW_TRIES: u32 = 8;
const WITHDRAW_PAUSE: Duration = Duration::from_millis(50);

/// A receive that another node runs. When this is dropped without an answer, all that the request was granted
/// is withdrawn, also if the client is gone [R25].
pub(crate) struct Unanswered {
    operations: Arc<Operations>,
    stream: StreamRef,
    reader: SubscriptionId,
    /// `None`: it was answered, or its client may repeat it and gets the messages then [F26].
    requester: Option<RequesterId>,
}

impl Unanswered {
    pub(crate) fn of(
        operations: &Arc<Operations>,
        stream: &StreamRef,
        wanted: &Wanted,
        requester: RequesterId,
    ) -> Self {
        let is_wanted_back = wanted.requester.is_none() && rule_on(Rule::UnheardGrantsGoBack);
        let requester = is_wanted_back.then_some(requester);
        let (operations, stream) = (operations.clone(), stream.clone());
        Self { operations, stream, reader: wanted.reader, requester }
    }

    pub(crate) fn is_answered(&mut self) {
        self.requester = None;
    }
}

impl Drop for Unanswered {
    fn drop(&mut self) {
        let Some(requester) = self.requester else { return };
        let (operations, stream) = (self.operations.clone(), self.stream.clone());
        let reader = self.reader;
        self.operations.replica.spawn().task(Box::pin(async move {
            operations.withdraw_request(&stream, reader, requester).await;
        }));
    }
}

impl Granted {
    /// Keeps the leases that still run, and withdraws the others: their messages may be another consumer's
    /// by now [R20].
    pub fn keep_running(&mut self) {
        let now_ms = self.operations.coordinator.clock().boottime_ms();
        let is_over = |lease: &Lease| !lease.runs_at(now_ms) && rule_on(Rule::LateLeasesAreDropped);
        let over = self.deliveries.extract_if(.., |it| is_over(&it.lease)).map(|it| it.lease);
        self.operations.withdraw(&self.stream, self.reader, over.collect());
    }

    /// Keeps what was settled, and withdraws what certainly was not: else it would stay hidden for its lease
    /// and count as a failure. A message that may have been settled is neither kept nor withdrawn [F12].
    pub fn keep_settled(&mut self, settled: &[Settled]) {
        let mut back = Vec::new();
        let mut verdicts = settled.iter();
        self.deliveries.retain(|delivery| match verdicts.next() {
            Some(Settled::Done) => true,
            Some(Settled::Lost | Settled::Refused(_)) => {
                back.push(delivery.lease);
                false
            }
            Some(Settled::Unknown) => !rule_on(Rule::UncountedIsNotSettled),
            None => false,
        });
        self.operations.withdraw(&self.stream, self.reader, back);
    }
}

impl Operations {
    /// Withdraws all that a request was granted, at every replica that can be reached, until a majority has
    /// done so; the other replicas find its grants to be orphans [F10].
    async fn withdraw_request(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        requester: RequesterId,
    ) {
        metrics::counter!("tertulia_receives_withdrawn_total").increment(1);
        for tried in 0..WITHDRAW_TRIES {
            let stream = &stream.anew();
            let request = Request::Withdraw(stream.header(), reader, requester);
            let take = |answer| matches!(answer, Answer::Disowned(_));
            let (tally, _) = self.coordinator.poll(stream, request, take).await;
            if tally.reached() {
                return;
            }
            tokio::time::sleep(WITHDRAW_PAUSE * 2_u32.pow(tried)).await;
        }
    }

    /// Withdraws leases, and retries for a while if an overloaded node refuses: the messages would stay
    /// hidden until their leases end.
    async fn withdraw_until_done(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        mut items: Vec<SettleItem>,
    ) {
        for tried in 0..WITHDRAW_TRIES {
            let settled = self.settle(&stream.anew(), reader, items.clone(), false).await;
            let mut open =
                settled.iter().map(|s| matches!(s, Settled::Refused(_) | Settled::Unknown));
            items.retain(|_| open.next().unwrap_or(false));
            if items.is_empty() {
                return;
            }
            tokio::time::sleep(WITHDRAW_PAUSE * 2_u32.pow(tried)).await;
        }
    }

    /// Gives back leases whose messages were never handed out, in the background.
    pub(crate) fn withdraw(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        leases: Vec<Lease>,
    ) {
        let items = leases.iter().map(|lease| lease.item(SettleAction::Withdraw)).collect();
        self.withdraw_items(stream, reader, items);
    }

    pub(crate) fn withdraw_items(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        items: Vec<SettleItem>,
    ) {
        if items.is_empty() {
            return;
        }
        let (operations, stream) = (self.clone(), stream.clone());
        self.replica.spawn().task(Box::pin(async move {
            operations.withdraw_until_done(&stream, reader, items).await;
        }));
    }
}
