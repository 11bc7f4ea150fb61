//! The dispatcher: hands messages out.
//!
//! Any replica may dispatch, as the leases of a majority keep that safe; by habit one does. It picks messages
//! at the head of its own copy, opens them, asks for leases, and gives back what it could not win or hand
//! over.

use super::Operations;
use super::payloads::{OpenMessage, Opened};
use super::refused_grants::Heard;
use crate::quorum::coordinator::{QuorumRequest, StreamRef};
use crate::quorum::routing::Route;
use crate::replica::stream_cell::{Side, StreamCell};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::clock::Clock;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::lease::Death;
use tertulia_protocol::message::envelope::{Content, Header, Reason};
use tertulia_protocol::op::{
    Answer, LeaseDot, LeaseOp, LeaseVote, Purpose, ReplicaRefusal, Request, SettleAction,
    SettleItem,
};
use tertulia_protocol::quorum::Tally;
use tertulia_protocol::stream::{PickedMessage, Place};

/// How often a receive looks for other messages after other requests won what it found. The random pauses
/// between are this long at first, in ms, and may double each time, up to the longest.
const CANDIDATES_LOST_MAX: u32 = 12;
const LOST_PAUSE_MS: u64 = 4;
const LOST_PAUSE_MAX_MS: u64 = 128;

/// A message under lease.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Delivery {
    /// The clear part.
    pub header: Header,
    /// What was sent.
    pub content: Content,
    /// The lease.
    pub lease: Lease,
    /// When and why it died, if it is dead.
    pub death: Option<Death>,
    /// Why it failed last, if it is dead and its consumer gave a reason.
    pub detail: Option<Reason>,
}

/// What a receive asks for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Wanted {
    /// For which reader.
    pub reader: SubscriptionId,
    /// The name of the user who asks.
    pub holder: String,
    /// The id of a request that its client may repeat; else a fresh one is drawn [F9, F26].
    pub requester: Option<RequesterId>,
    /// Dead messages instead of ready ones.
    pub from_dead: bool,
    /// Messages at most.
    pub max: usize,
    /// Bytes at most, but one message always fits.
    pub bytes_max: usize,
    /// How long the leases run, in ms.
    pub duration_ms: u64,
    /// Messages of the reader under lease at once.
    pub in_flight_max: usize,
    /// How long messages are kept, in ms.
    pub retention_ms: u64,
}

impl Wanted {
    /// Which messages are wanted.
    #[must_use]
    pub fn side(&self) -> Side {
        if self.from_dead { Side::Dead } else { Side::Ready }
    }
}

/// A won lease, as its holder sees it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Lease {
    /// The message.
    pub place: Place,
    /// The holder.
    pub requester: RequesterId,
    /// The fence.
    pub counter: u64,
    /// Leases so far.
    pub receive_count: u32,
    /// Failures so far.
    pub failure_count: u32,
    /// `CLOCK_BOOTTIME` from before the first request, in ms: the lease counts from there [R20].
    pub began_ms: u64,
    /// How long, in ms.
    pub duration_ms: u64,
}

impl Lease {
    /// Whether its holder may still count on it, by `CLOCK_BOOTTIME` in ms.
    #[must_use]
    pub fn runs_at(&self, boottime_ms: u64) -> bool {
        boottime_ms.saturating_sub(self.began_ms) < self.duration_ms
    }

    /// The settlement of this lease.
    #[must_use]
    pub fn item(&self, action: SettleAction) -> SettleItem {
        let Self { place, requester, counter, receive_count, failure_count, .. } = *self;
        SettleItem { place, requester, counter, receive_count, failure_count, action }
    }
}

/// Why nothing can be received now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReceiveError {
    /// Too many messages of the stream are under lease.
    InFlightLimit,
    /// Refused before any write.
    Refused(ReplicaRefusal),
    /// No majority answered.
    NoQuorum,
    /// Other requests won all that was found, again and again: there may be more.
    Contended,
}

/// Picked messages: they go back to their places unless they are granted.
pub(crate) struct Picked {
    pub(crate) cell: Arc<StreamCell>,
    pub(crate) operations: Arc<Operations>,
    pub(crate) reader: SubscriptionId,
    pub(crate) side: Side,
    pub(crate) messages: Vec<PickedMessage>,
}

impl Drop for Picked {
    fn drop(&mut self) {
        if self.messages.is_empty() {
            return;
        }
        let now_ms = self.operations.replica.service().now_ms();
        let messages = std::mem::take(&mut self.messages);
        let count = messages.len();
        let keep = self.operations.replica.has_room();
        let reader = self.reader;
        self.cell.decide(|stream| {
            for (place, payload) in messages {
                stream.unpick(reader, place, payload.filter(|_| keep), now_ms);
            }
        });
        self.cell.ring(reader, self.side, count);
    }
}

/// Leased messages on their way to the client: the leases are withdrawn unless they are handed over.
pub struct Granted {
    pub(crate) operations: Arc<Operations>,
    pub(crate) stream: StreamRef,
    pub(crate) reader: SubscriptionId,
    /// What was won, in dispatch order.
    pub deliveries: Vec<Delivery>,
    /// The answer to an earlier try may have handed them over already: then they are not withdrawn.
    pub(crate) is_repeat: bool,
}

impl Granted {
    /// Takes the messages out for the client: their leases are kept.
    #[must_use]
    pub fn hand_over(mut self) -> Vec<Delivery> {
        std::mem::take(&mut self.deliveries)
    }

    /// Takes out the first messages, so many at most, for another client.
    pub(super) fn split_off(&mut self, count: usize) -> Self {
        let deliveries = self.deliveries.drain(..count.min(self.deliveries.len())).collect();
        Self {
            operations: self.operations.clone(),
            stream: self.stream.clone(),
            deliveries,
            ..*self
        }
    }
}

impl Drop for Granted {
    fn drop(&mut self) {
        if self.is_repeat {
            return;
        }
        let leases = self.deliveries.iter().map(|d| d.lease).collect();
        self.operations.withdraw(&self.stream, self.reader, leases);
    }
}

impl Operations {
    /// [`Self::try_receive`] in a decision of its own.
    pub(super) async fn receive_alone(
        self: &Arc<Self>,
        stream: &StreamRef,
        wanted: &Wanted,
    ) -> Result<Granted, ReceiveError> {
        let renewed = self.coordinator.renewed(stream);
        let stream = &*renewed;
        self.coordinator.touch(stream).await;
        if let Route::There(nodes) = self.coordinator.to_dispatcher(stream) {
            if let Some(received) = self.hand_on_receive(nodes, stream, wanted).await {
                return received;
            }
            if !self.coordinator.is_replica(stream) {
                return Err(ReceiveError::NoQuorum);
            }
        }
        let received = self.receive_here(stream, wanted, self.requester(wanted)).await;
        // The receive may have found this copy damaged: then another replica serves it.
        if received.is_err()
            && !self.replica.is_sound(stream.generation)
            && let Route::There(nodes) = self.coordinator.to_dispatcher(stream)
        {
            return self.hand_on_receive(nodes, stream, wanted).await.unwrap_or(received);
        }
        received
    }

    /// The id of one try of a receive [F9]. The tries of a keyed request share a part of it.
    pub(crate) fn requester(&self, wanted: &Wanted) -> RequesterId {
        match wanted.requester {
            Some(request) => request.another_try(self.coordinator.rng()),
            None => RequesterId::random(self.coordinator.rng()),
        }
    }

    pub(crate) async fn receive_here(
        self: &Arc<Self>,
        stream: &StreamRef,
        wanted: &Wanted,
        requester: RequesterId,
    ) -> Result<Granted, ReceiveError> {
        let began_ms = self.coordinator.clock().boottime_ms();
        let replica = &self.replica;
        replica.check_member().map_err(ReceiveError::Refused)?;
        let cell = replica.cell(stream.generation).await.map_err(ReceiveError::Refused)?;
        if let Some(mut granted) = self.repeat(&cell, stream, wanted, began_ms).await? {
            self.tell_reasons(&cell, &mut granted).await;
            return Ok(granted);
        }
        let mut sure_since = tokio::time::Instant::now();
        let (mut is_sure, mut lost) = (false, 0);
        if wanted.max == 0 {
            // Paused: nothing is looked for.
            return Ok(self.nothing(stream, wanted));
        }
        loop {
            if stream.deadline.left().is_zero() {
                return Err(ReceiveError::NoQuorum);
            }
            let renewed = self.coordinator.renewed(stream);
            let stream = &*renewed;
            let picked = self.pick(&cell, stream, wanted).await?;
            let found = !picked.messages.is_empty();
            let opened = self.open(picked, stream, wanted).await;
            let is_stuck = opened.is_stuck;
            if !opened.messages.is_empty() {
                let mut granted = self.grant(opened, stream, wanted, (requester, began_ms)).await?;
                if !granted.deliveries.is_empty() {
                    self.tell_reasons(&cell, &mut granted).await;
                    return Ok(granted);
                }
                // Other replicas know more of these messages, or other receives want them too [R25, F27].
                lost += 1;
                if lost == CANDIDATES_LOST_MAX {
                    return Err(ReceiveError::Contended);
                }
                let pause_ms = (LOST_PAUSE_MS << lost).min(LOST_PAUSE_MAX_MS);
                let jitter = self.coordinator.rng().below(pause_ms);
                tokio::time::sleep(Duration::from_millis(jitter)).await;
                (is_sure, sure_since) = (false, tokio::time::Instant::now());
            } else if !found {
                // "Empty" is answered only after enough replicas were asked that no message on a majority is
                // missed [R26].
                if is_sure || !rule_on(Rule::EmptyNeedsMajority) {
                    return Ok(self.nothing(stream, wanted));
                }
                if !self.repairer.confirm(stream, sure_since).await {
                    return Err(ReceiveError::NoQuorum);
                }
                is_sure = true;
            } else if is_stuck {
                // The disk does not answer, and what went back would be found again at once.
                return Err(ReceiveError::Refused(ReplicaRefusal::Overloaded));
            }
            // Otherwise all that was found had expired: there may be more behind it.
        }
    }

    fn nothing(self: &Arc<Self>, stream: &StreamRef, wanted: &Wanted) -> Granted {
        let (operations, stream) = (self.clone(), stream.clone());
        let (reader, deliveries) = (wanted.reader, Vec::new());
        Granted { operations, stream, reader, deliveries, is_repeat: false }
    }

    async fn pick(
        self: &Arc<Self>,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
        wanted: &Wanted,
    ) -> Result<Picked, ReceiveError> {
        let (reader, side) = (wanted.reader, wanted.side());
        let take = || {
            self.replica.decide(cell, reader, |state, now_ms| {
                let room = wanted.in_flight_max.saturating_sub(state.in_flight(reader));
                if room == 0 {
                    metrics::counter!("tertulia_in_flight_refused_total").increment(1);
                    return Err(ReceiveError::InFlightLimit);
                }
                let max = wanted.max.min(room);
                if side == Side::Dead {
                    return Ok((state.pick_dead(reader, max), false));
                }
                let messages = state.pick(reader, max, now_ms);
                let dry = messages.is_empty() && state.unread_after(reader).is_some();
                Ok((messages, dry))
            })
        };
        loop {
            let (messages, dry) = take()?;
            let (cell, operations) = (cell.clone(), self.clone());
            if !dry {
                return Ok(Picked { cell, operations, reader, side, messages });
            }
            self.refill(&cell, stream, reader).await.map_err(ReceiveError::Refused)?;
        }
    }

    async fn grant(
        self: &Arc<Self>,
        mut opened: Opened,
        stream: &StreamRef,
        wanted: &Wanted,
        (requester, began_ms): (RequesterId, u64),
    ) -> Result<Granted, ReceiveError> {
        let (reader, duration_ms) = (wanted.reader, wanted.duration_ms);
        let replica = &self.replica;
        let cell = opened.picked.cell.clone();
        let mut op = LeaseOp {
            header: stream.header(),
            reader,
            requester,
            holder: wanted.holder.clone(),
            purpose: match wanted.side() {
                Side::Ready => Purpose::Deliver,
                Side::Dead => Purpose::DeliverDead,
            },
            counter: 0,
            duration_ms,
            dots: opened.messages.iter().map(|m| LeaseDot::bare(m.place)).collect(),
            failures: Vec::new(),
        };
        let (ticket, votes) = replica.lease(&cell, &mut op).map_err(ReceiveError::Refused)?;
        if votes.iter().all(|vote| matches!(vote, LeaseVote::LowBallot { .. })) {
            // This replica has just drawn the counter itself. It refuses it only for a request that was
            // withdrawn, and no client waits for that any more.
            return Err(ReceiveError::Contended);
        }
        let mut deaths = deaths_of(&cell, wanted, &op).into_iter();
        // What this replica does not grant goes back to its place, whatever the others vote: without a grant
        // that ends here, nothing else would bring it back.
        let mut own = votes.iter().map(|vote| matches!(vote, LeaseVote::Granted { .. }));
        opened.picked.messages.retain(|_| own.next() != Some(true));
        let lease = |m: &OpenMessage| Lease {
            place: m.place,
            requester: op.requester,
            counter: op.counter,
            receive_count: 0,
            failure_count: 0,
            began_ms,
            duration_ms,
        };
        let deliver = |m: OpenMessage| Delivery {
            lease: lease(&m),
            header: m.kept.envelope.header.clone(),
            content: m.content,
            death: deaths.next().flatten(),
            detail: None,
        };
        let with_payload = with_payload(&cell, &op, &opened.messages);
        let deliveries = opened.messages.drain(..).map(deliver).collect();
        // From here on, dropping `granted` gives the messages back.
        let (operations, stream) = (self.clone(), stream.clone());
        let granted = Granted { operations, stream, reader, deliveries, is_repeat: false };
        let replica = replica.clone();
        let local = async move { replica.leased(ticket, votes).await };
        let [request, fallback] = [op, with_payload].map(|op| Arc::new(Request::Lease(op)));
        let request = QuorumRequest { fallback: Some(fallback), ..QuorumRequest::of(request) };
        self.count_grants(granted, request, local).await
    }

    async fn count_grants(
        self: &Arc<Self>,
        mut granted: Granted,
        request: QuorumRequest,
        local: impl Future<Output = Result<tertulia_protocol::op::Reply, crate::replica::StoreFailed>>
        + Send
        + 'static,
    ) -> Result<Granted, ReceiveError> {
        let asked = granted.stream.clone();
        let view = asked.view.clone();
        let mut tallies: Vec<Tally> =
            granted.deliveries.iter().map(|_| Tally::new(view.clone())).collect();
        let mut counts = vec![(0, 0); tallies.len()];
        let mut answers = Tally::new(view.clone());
        let mut heard = Heard::default();
        self.coordinator
            .ask(&asked, request, local, |node, answer| {
                match answer {
                    Ok(Answer::Leased(votes)) => {
                        answers.yes(node);
                        for (i, vote) in votes.iter().enumerate().take(tallies.len()) {
                            if let LeaseVote::Granted { receive_count, failure_count } = vote {
                                // The maximum over the granting majority [F9].
                                counts[i].0 = counts[i].0.max(*receive_count);
                                counts[i].1 = counts[i].1.max(*failure_count);
                                tallies[i].yes(node);
                            } else {
                                tallies[i].no(node);
                            }
                            heard.note(node, granted.deliveries[i].lease.place, *vote);
                        }
                    }
                    _ => {
                        answers.lost(node);
                        tallies.iter_mut().for_each(|tally| tally.lost(node));
                    }
                }
                // The tallies may be certain before a majority has answered, and it matters whether one does.
                answers.outcome().is_some() && tallies.iter().all(|tally| tally.outcome().is_some())
            })
            .await;
        let (mut won, mut lost) = (Vec::new(), Vec::new());
        let now_ms = self.coordinator.clock().boottime_ms();
        for (i, mut delivery) in std::mem::take(&mut granted.deliveries).into_iter().enumerate() {
            (delivery.lease.receive_count, delivery.lease.failure_count) = counts[i];
            // A lease that ran out while the replicas answered is not handed over [R20].
            if tallies[i].reached() && delivery.lease.runs_at(now_ms) {
                won.push(delivery)
            } else {
                lost.push(delivery)
            }
        }
        granted.deliveries = won;
        // Dropping this withdraws the lost leases, also if the client leaves during `heed` [R25].
        let (operations, reader) = (self.clone(), granted.reader);
        let lost =
            Granted { operations, stream: asked, reader, deliveries: lost, is_repeat: false };
        self.heed(&granted, heard).await;
        drop(lost);
        if answers.reached() { Ok(granted) } else { Err(ReceiveError::NoQuorum) }
    }
}

/// The lease request with payloads, for a replica that lacks the messages.
fn with_payload(cell: &StreamCell, op: &LeaseOp, messages: &[OpenMessage]) -> LeaseOp {
    let mut op = op.clone();
    cell.decide(|state| {
        for (dot, m) in op.dots.iter_mut().zip(messages) {
            dot.envelope = Some(m.kept.envelope.clone());
            dot.retained_from_ms = state.retained_from_ms(&m.kept);
            if op.reader != SubscriptionId::QUEUE {
                dot.open = state.open_for_whom(dot.place.1);
            }
        }
    });
    op
}

/// When and why the leased messages died, if dead ones are wanted.
fn deaths_of(cell: &StreamCell, wanted: &Wanted, op: &LeaseOp) -> Vec<Option<Death>> {
    if !wanted.from_dead {
        return Vec::new();
    }
    cell.decide(|state| {
        let death =
            |dot: &LeaseDot| state.attempt(wanted.reader, dot.place.1).and_then(|a| a.death);
        op.dots.iter().map(death).collect()
    })
}
