//! Sending: numbers messages, encrypts them, and stores them at a majority.

use super::Operations;
use super::gathered::{GatheredSend, is_short};
use super::store_votes::Sent;
use crate::base::clock::Clock;
use crate::base::hlc::Hlc;
use crate::base::ids::{SubscriptionId, UserId};
use crate::base::rules::{Rule, rule_on};
use crate::base::seams::long_work;
use crate::crdt::dot::Dot;
use crate::message::envelope::{Content, Envelope, GroupHash, Header, Original};
use crate::protocol::op::{Answer, ReplicaRefusal, Reply, Request, StoreOp, StoreVote};
use crate::protocol::quorum::Tally;
use crate::protocol::stream::{MessageId, StreamKind};
use crate::replication::quorum::coordinator::StreamRef;
use crate::replication::quorum::peers::CallError;
use crate::replication::quorum::routing::Route;
use crate::replication::replica::StoreFailed;
use crate::replication::replica::routes::Routes;
use crate::replication::replica::rows::ROW_BYTES;
use crate::security::sealing::{content_mac, seal_message};
use crate::store::WriteClass;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// How long `durability=all` waits for the copies beyond the majority.
const ALL_COPIES_TIME: Duration = Duration::from_secs(5);

/// How often filters are evaluated anew because the subscriptions have changed.
const SETS_MAX: usize = 64;

/// The user that sends.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sender {
    /// The user.
    pub id: UserId,
    /// Its name now.
    pub name: String,
}

/// A message on its way into a stream.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Outgoing {
    /// What is sealed.
    pub content: Content,
    /// Its dot, when it was sent with an `Idempotency-Key` [F1].
    pub named: Option<Dot>,
    /// It is due this long after a replica stored it, in ms.
    pub delay_ms: u64,
    /// It is dropped this long after a replica stored it, in ms; 0: by retention only.
    pub ttl_ms: u64,
    /// The times as the request gave them: part of what makes it the same message [F2].
    pub times_given: Vec<u8>,
    /// The one subscription that may get it: a dead letter goes back only to where it died.
    pub only_for: Option<SubscriptionId>,
}

impl Outgoing {
    /// A message without name and times.
    #[must_use]
    pub fn plain(content: Content) -> Self {
        Self {
            content,
            named: None,
            delay_ms: 0,
            ttl_ms: 0,
            times_given: Vec::new(),
            only_for: None,
        }
    }

    fn has_mark(&self) -> bool {
        self.delay_ms > 0 || self.ttl_ms > 0 || self.content.group.is_some()
    }
}

/// How the send of one message ended [R30].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stored {
    /// On disk on a majority.
    Done {
        /// Its name.
        id: MessageId,
        /// Copies on disk when answered.
        copies: usize,
        /// It was there before: this send has added nothing.
        is_duplicate: bool,
        /// Subscriptions that get it; 0 in queues.
        matched: usize,
        /// The replica of the node that coordinated it has it, too, and no other content under its name.
        is_here: bool,
    },
    /// It will never be delivered.
    NotStored(ReplicaRefusal),
    /// It may or may not be delivered.
    Unknown,
}

impl Stored {
    /// The outcome after one more round, which cannot undo what this round has or may have stored [R30].
    fn followed_by(self, next: Self) -> Self {
        match (&self, &next) {
            (Self::Done { .. }, _) | (Self::Unknown, Self::NotStored(_)) => self,
            _ => next,
        }
    }
}

impl Operations {
    /// Stores messages: each durable on a majority before it is [`Stored::Done`]. With
    /// `all_copies` it waits up to 5 s for the others too; never an error once a majority has it.
    /// One outcome per message, in order.
    pub async fn store(
        self: &Arc<Self>,
        stream: &StreamRef,
        sender: &Sender,
        messages: Vec<Outgoing>,
        all_copies: bool,
    ) -> Vec<Stored> {
        self.coordinator.touch(stream).await;
        if !self.coordinator.has_room_for(stream) {
            return messages.iter().map(|_| Stored::NotStored(ReplicaRefusal::DiskFull)).collect();
        }
        // The dispatcher keeps the order of a group [F25].
        let is_grouped = messages.iter().any(|message| message.content.group.is_some());
        let route = match is_grouped {
            true => self.coordinator.to_dispatcher(stream),
            false => self.coordinator.to_replica(stream),
        };
        if let Route::There(nodes) = route {
            match Box::pin(self.hand_on_store(nodes, stream, sender, &messages, all_copies)).await {
                Ok(stored) => return stored,
                // Their copies may be damaged, or their disks full: this replica takes over.
                Err(_)
                    if self.coordinator.is_replica(stream) && !stream.deadline.left().is_zero() => {
                }
                Err(refusal) => return vec![Stored::NotStored(refusal); messages.len()],
            }
        }
        self.store_here(stream, sender, messages, all_copies).await
    }

    pub(in crate::replication) async fn store_here(
        self: &Arc<Self>,
        stream: &StreamRef,
        sender: &Sender,
        messages: Vec<Outgoing>,
        all_copies: bool,
    ) -> Vec<Stored> {
        let (operations, count) = (self.clone(), messages.len());
        let send =
            GatheredSend { operations, stream: stream.clone(), sender: sender.clone(), messages };
        // Near `max_bytes` another replica would refuse a whole batch for the sake of one message.
        let is_bounded =
            self.replica.bounds(stream.generation).is_some_and(|(_, it)| it.bytes_max > 0);
        if all_copies || is_bounded || !is_short(&send) {
            // Boxed: all sends would carry the size of this future.
            return Box::pin(self.store_alone(stream, sender, &send.messages, all_copies)).await;
        }
        self.sends.decide(send).await.unwrap_or_else(|| vec![Stored::Unknown; count])
    }

    /// Stores the messages of one send, with no other's.
    pub(super) async fn store_alone(
        &self,
        stream: &StreamRef,
        sender: &Sender,
        messages: &[Outgoing],
        all_copies: bool,
    ) -> Vec<Stored> {
        let messages: Vec<_> = messages.iter().map(|message| (sender, message)).collect();
        match self.store_together(stream, &messages, all_copies).await {
            Ok(stored) => stored,
            // One by one: a message that is known already, or small enough, is not refused with the others.
            Err(ReplicaRefusal::Full | ReplicaRefusal::TooManyKeys) if messages.len() > 1 => {
                let mut each = Vec::with_capacity(messages.len());
                for message in messages.chunks(1) {
                    let alone = match stream.deadline.left().is_zero() {
                        true => Err(ReplicaRefusal::Overloaded),
                        false => self.store_together(stream, message, all_copies).await,
                    };
                    each.extend(alone.unwrap_or_else(|why| vec![Stored::NotStored(why)]));
                }
                each
            }
            Err(refusal) => messages.iter().map(|_| Stored::NotStored(refusal)).collect(),
        }
    }

    /// # Errors
    /// Why this replica takes none of them.
    pub(super) async fn store_together(
        &self,
        stream: &StreamRef,
        messages: &[(&Sender, &Outgoing)],
        all_copies: bool,
    ) -> Result<Vec<Stored>, ReplicaRefusal> {
        for _ in 0..SETS_MAX {
            match self.originate(stream, messages).await {
                // The subscriptions have changed: filters are evaluated anew.
                Err(ReplicaRefusal::StaleSet) => {}
                Err(refusal) => return Err(refusal),
                Ok((request, votes, local)) => {
                    let mut stored =
                        self.count_stores(stream, request, votes, local, all_copies).await;
                    self.recount_duplicates(stream, &mut stored);
                    return Ok(stored);
                }
            }
        }
        Err(ReplicaRefusal::StaleSet)
    }

    /// A repeat reaches nobody: its answer names the subscriptions that got the first publish.
    fn recount_duplicates(&self, stream: &StreamRef, stored: &mut [Stored]) {
        for stored in stored {
            if let Stored::Done { id, is_duplicate: true, matched, .. } = stored
                && let Some(cell) = self.replica.loaded_cell(stream.generation)
            {
                *matched = cell.decide(|state| state.matched(id.dot())).unwrap_or(*matched);
            }
        }
    }

    async fn originate(
        &self,
        stream: &StreamRef,
        sent: &[(&Sender, &Outgoing)],
    ) -> Result<
        (
            Arc<Request>,
            Vec<StoreVote>,
            impl Future<Output = Result<Reply, StoreFailed>> + Send + 'static + use<>,
        ),
        ReplicaRefusal,
    > {
        let replica = &self.replica;
        let messages: Vec<&Outgoing> = sent.iter().map(|(_, message)| *message).collect();
        let cell = replica.cell(stream.generation).await?;
        if messages.iter().any(|message| message.has_mark()) && !cell.has_room_for_marks() {
            return Err(ReplicaRefusal::TooManyMarks);
        }
        let is_topic =
            replica.bounds(stream.generation).is_some_and(|(kind, _)| kind == StreamKind::Topic);
        let is_keyed = messages.iter().any(|message| message.named.is_some());
        if is_topic && is_keyed && !self.confirm_set(stream, &cell).await {
            return Err(ReplicaRefusal::Overloaded);
        }
        let (set_version, matched) = match is_topic.then(|| cell.routes()) {
            Some(routes) => (routes.set().version, readers_of(&routes, &messages).await),
            None => (0, vec![Vec::new(); messages.len()]),
        };
        let plain: Vec<Vec<u8>> = messages.iter().map(|m| m.content.to_bytes()).collect();
        let bytes = plain.iter().map(|p| p.len() + ROW_BYTES).sum();
        // The key of a publish that reaches nobody is not remembered: a repeat may find a subscription.
        let named = |(message, matched): (&&Outgoing, &Vec<SubscriptionId>)| {
            let is_wanted = !is_topic || !matched.is_empty();
            message.named.filter(|dot| is_wanted || cell.decide(|state| state.is_known(*dot)))
        };
        let dots: Vec<Option<Dot>> = messages.iter().zip(&matched).map(named).collect();
        let admission = replica.admit(WriteClass::Growth, bytes)?;
        let (op, votes, ticket) = long_work(bytes, || {
            replica.originate(&cell, stream.header(), admission, &dots, |i, dot, hlc| {
                let matched = matched[i].clone();
                let header = self.head(stream, sent[i].0, messages[i], &plain[i], (dot, hlc));
                self.seal_message(
                    stream,
                    (Header { matched, set_version, ..header }, None),
                    &plain[i],
                )
            })
        })?;
        let local = {
            let (replica, votes) = (replica.clone(), votes.clone());
            async move { replica.stored(ticket, votes).await }
        };
        Ok((Arc::new(Request::Store(op)), votes, local))
    }

    fn head(
        &self,
        stream: &StreamRef,
        sender: &Sender,
        message: &Outgoing,
        plain: &[u8],
        (dot, hlc): (Dot, Hlc),
    ) -> Header {
        let mac = content_mac(
            &stream.key,
            &[message.content.compared(plain), &sender.id.0, &message.times_given],
        );
        let group = self.group_hash(stream, &message.content);
        Header {
            dot,
            sender: sender.id,
            sender_name: sender.name.clone(),
            hlc,
            sent_ms: self.coordinator.clock().wall_ms(),
            content_mac: mac,
            delay_ms: message.delay_ms,
            ttl_ms: message.ttl_ms,
            group,
            hop: 0,
            set_version: 0,
            matched: Vec::new(),
        }
    }

    pub(in crate::replication) fn group_hash(
        &self,
        stream: &StreamRef,
        content: &Content,
    ) -> Option<GroupHash> {
        let group = content.group.as_ref()?;
        let hash = content_mac(&stream.key, &[b"group", group.as_bytes()]);
        Some(GroupHash(hash[..16].try_into().expect("16 of 32 bytes")))
    }

    /// The content hash of a linked copy: of its content, its sender and its time to live.
    pub(in crate::replication) fn copy_mac(
        &self,
        stream: &StreamRef,
        plain: &[u8],
        source: &Header,
    ) -> [u8; 32] {
        let times = source.ttl_ms.to_le_bytes();
        content_mac(&stream.key, &[b"copy", plain, &source.sender.0, &times])
    }

    /// `original`: what it is a copy of.
    pub(in crate::replication) fn seal_message(
        &self,
        stream: &StreamRef,
        (header, original): (Header, Option<Arc<Original>>),
        plain: &[u8],
    ) -> Arc<Envelope> {
        let bound = header.associated(stream.generation, original.as_deref());
        let sealed = seal_message(&stream.key, &header.dot, &bound, plain, self.coordinator.rng());
        Arc::new(Envelope { header, nonce: sealed.nonce, sealed: sealed.bytes.into(), original })
    }

    /// Has replicas store messages and counts their votes. When the layout changes meanwhile all replicas are
    /// asked anew: votes of two views are never added up [R3].
    pub(in crate::replication) async fn count_stores(
        &self,
        stream: &StreamRef,
        request: Arc<Request>,
        own: Vec<StoreVote>,
        local: impl Future<Output = Result<Reply, StoreFailed>> + Send + 'static,
        all_copies: bool,
    ) -> Vec<Stored> {
        let Request::Store(op) = &*request else { return Vec::new() };
        let asked = request.clone();
        let (mut stored, mut has_moved) =
            self.count_once(stream, asked, (own.clone(), true), local, all_copies).await;
        let mut stream = Cow::Borrowed(stream);
        while has_moved && !stream.deadline.left().is_zero() {
            let Some(later) = self.coordinator.later_view(&stream).await else { break };
            stream = Cow::Owned(later);
            let op = StoreOp { header: stream.header(), ..op.clone() };
            let request = Arc::new(Request::Store(op));
            let local = self.coordinator.own_vote(request.clone());
            let again = self.count_once(&stream, request, (own.clone(), false), local, all_copies);
            let (next, moves_on) = again.await;
            has_moved = moves_on;
            stored =
                stored.into_iter().zip(next).map(|(first, next)| first.followed_by(next)).collect();
        }
        stored
    }

    /// One round at the replicas, and whether to repeat it because one of them is in another view.
    async fn count_once(
        &self,
        stream: &StreamRef,
        request: Arc<Request>,
        (own, is_first_round): (Vec<StoreVote>, bool),
        local: impl Future<Output = Result<Reply, StoreFailed>> + Send + 'static,
        all_copies: bool,
    ) -> (Vec<Stored>, bool) {
        let Request::Store(op) = &*request else { return (Vec::new(), false) };
        let mut has_moved = false;
        let new = |(envelope, vote): (&Arc<Envelope>, StoreVote)| Sent {
            id: MessageId::of((envelope.header.hlc, envelope.header.dot)),
            matched: envelope.header.matched.len(),
            is_duplicate: vote == StoreVote::Known,
            is_here: vote != StoreVote::OtherContent,
            is_first_round,
            tally: Tally::new(stream.view.clone()),
            clash: Tally::new(stream.view.clone()),
            earlier: Tally::new(stream.view.clone()),
            refusal: ReplicaRefusal::OtherContent,
        };
        let mut sent: Vec<Sent> = op.envelopes.iter().zip(own).map(new).collect();
        // A replica that knows numbers never drawn here would take the next messages for known ones [R14].
        let mut beyond = 0;
        let is_beyond = |number| {
            rule_on(Rule::NumbersComeFromTheirNode)
                && number > self.replica.minted(stream.generation)
        };
        let certain = Notify::new();
        let counting =
            self.coordinator.ask(stream, request.clone(), None, local, |node, answer| {
                for (i, sent) in sent.iter_mut().enumerate() {
                    match &answer {
                        Ok(Answer::Stored(votes)) => match votes.get(i) {
                            Some(StoreVote::KnownUpTo(number)) if is_beyond(*number) => {
                                beyond = beyond.max(*number);
                                sent.lost(node);
                            }
                            vote => sent.count(node, vote),
                        },
                        Ok(Answer::Refused(why)) => {
                            has_moved |= *why == ReplicaRefusal::ViewChanged;
                            sent.refuse(node, *why);
                        }
                        Err(CallError::NotAsked) => {
                            sent.refuse(node, ReplicaRefusal::Overloaded);
                        }
                        Ok(_) | Err(CallError::Lost) => sent.lost(node),
                    }
                }
                let is_certain = sent.iter().all(Sent::is_certain);
                if is_certain && all_copies {
                    certain.notify_one();
                }
                is_certain && (!all_copies || sent.iter().all(|sent| sent.tally.complete()))
            });
        tokio::select! {
            biased;
            () = counting => {}
            () = give_up_on_copies(&certain), if all_copies => {}
        }
        if beyond > 0 {
            self.mint_above(stream, beyond).await;
        }
        let stored: Vec<Stored> = sent.into_iter().map(Sent::outcome).collect();
        let is_done = stored.iter().all(|stored| matches!(stored, Stored::Done { .. }));
        (stored, has_moved && !is_done)
    }

    async fn mint_above(&self, stream: &StreamRef, number: u64) {
        tracing::error!(stream = %stream.generation, number, "others know messages never sent here");
        metrics::counter!("tertulia_numbers_not_drawn_total").increment(1);
        let replica = &self.replica;
        let Ok(cell) = replica.cell(stream.generation).await else { return };
        let size = (WriteClass::Reserve, ROW_BYTES);
        // If it cannot be written the next send meets it again.
        let _ = replica.take_in(&cell, size, |state, _| ((), state.mint_above(number))).await;
    }
}

/// For each message of a topic, the subscriptions that get it.
async fn readers_of(routes: &Routes, messages: &[&Outgoing]) -> Vec<Vec<SubscriptionId>> {
    let mut matched =
        routes.matched(messages.iter().map(|message| &message.content).collect()).await;
    for (readers, message) in matched.iter_mut().zip(messages) {
        readers.retain(|reader| message.only_for.is_none_or(|only| only == *reader));
    }
    matched
}

/// Ends the wait for all copies, but not before the outcome is `certain`: the majority has until the
/// deadline, as in any send.
async fn give_up_on_copies(certain: &Notify) {
    tokio::time::sleep(ALL_COPIES_TIME).await;
    certain.notified().await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::dot::KeyedId;

    #[test]
    fn r30_a_second_round_does_not_take_back_what_the_first_one_stored() {
        let id = MessageId::Keyed(Dot::Keyed(KeyedId([7; 16])));
        let done = Stored::Done { id, copies: 2, is_duplicate: false, matched: 0, is_here: true };
        let rising = [Stored::NotStored(ReplicaRefusal::ViewChanged), Stored::Unknown, done];
        for (i, first) in rising.iter().enumerate() {
            for (j, next) in rising.iter().enumerate() {
                assert_eq!(first.clone().followed_by(next.clone()), rising[i.max(j)]);
            }
        }
    }
}
