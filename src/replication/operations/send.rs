//! The send path: assigns message ids, encrypts the messages and stores them on a majority.

use super::Operations;
use super::coalesced::{CoalescedSend, is_small};
use super::store_rounds::LocalVote;
use super::store_votes::EarlyOutcomes;
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use crate::replica::routes::Routes;
use crate::replica::rows::ROW_BYTES;
use crate::replica::store::{Assignment, IdSource};
use crate::replica::stream_cell::StreamCell;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::clock::Clock;
use tertulia_base::env::run_cpu_bound;
use tertulia_base::ids::{SubscriptionId, UserId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::dot::{DedupKey, DedupWindow, KeyedId};
use tertulia_protocol::message::envelope::{Content, Envelope, GroupHash, Header, Original};
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::quorum::is_quorum;
use tertulia_protocol::stream::{MessageId, StreamKind};
use tertulia_security::encryption::{content_mac, encrypt_message};
use tertulia_store::WriteClass;

/// Maximum number of times that filters are evaluated when the subscriptions keep changing.
const FILTER_ATTEMPTS_MAX: usize = 64;

/// Backoff schedule for a send that waits for the first reading of another member's clock. Members
/// read each other's clocks every second.
const CLOCK_BACKOFF_MS: [u64; 7] = [5, 15, 40, 100, 200, 400, 600];

/// The user who sends a message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sender {
    pub id: UserId,
    /// The user's name at the time of the send.
    pub name: String,
}

/// Identifies repeated attempts to store the same message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Dedup {
    /// The sender's idempotency key, valid for the stream's deduplication window [F1].
    Key(DedupKey),
    /// The id of a message copied from another stream, valid as long as its original may be copied
    /// again [F17].
    Copy(KeyedId, Arc<Original>),
}

/// A message to store in a stream.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewMessage {
    /// The part that is encrypted.
    pub content: Content,
    /// If `None`, each attempt stores a new message.
    pub dedup: Option<Dedup>,
    /// Time from the send until the message is due.
    pub delay_ms: u64,
    /// Time from the send until the message expires. If 0, only retention applies.
    pub ttl_ms: u64,
    /// The timing options as specified in the request. Deduplication compares them along with the
    /// content [F2].
    pub requested_times: Vec<u8>,
    /// Restricts delivery to one subscription, so that a dead letter returns only to the
    /// subscription it came from.
    pub only_subscription: Option<SubscriptionId>,
}

impl NewMessage {
    /// Creates a message with no deduplication, delay or TTL.
    #[must_use]
    pub fn new(content: Content) -> Self {
        Self {
            content,
            dedup: None,
            delay_ms: 0,
            ttl_ms: 0,
            requested_times: Vec::new(),
            only_subscription: None,
        }
    }

    pub(super) fn has_key(&self) -> bool {
        matches!(self.dedup, Some(Dedup::Key(_)))
    }

    fn has_delivery_meta(&self) -> bool {
        self.delay_ms > 0 || self.ttl_ms > 0 || self.content.group.is_some()
    }
}

/// The outcome of sending one message [R30].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreOutcome {
    /// The message is durable on a majority.
    Done {
        id: MessageId,
        /// Number of replicas that had durably stored the message at the time of the response.
        copies: usize,
        /// Whether the message already existed, so that this send added nothing.
        is_duplicate: bool,
        /// Number of subscriptions that receive the message. Always 0 for a queue.
        matched: usize,
        /// Whether the coordinating node's own replica has the message too.
        is_local: bool,
    },
    /// The message will never be delivered.
    NotStored(ReplicaError),
    /// The message may or may not be delivered.
    Unknown,
}

impl StoreOutcome {
    /// Combines this outcome with that of a later round, which cannot undo what this round stored
    /// or may have stored [R30].
    pub(super) fn followed_by(self, next: Self) -> Self {
        match (&self, &next) {
            (Self::Done { .. }, _) | (Self::Unknown, Self::NotStored(_)) => self,
            _ => next,
        }
    }
}

impl Operations {
    /// Stores messages and returns one outcome per message, in order. A message is
    /// [`StoreOutcome::Done`] once it is durable on a majority. With `all_replicas`, also waits up to
    /// 5 s for the remaining replicas, but never fails once a majority has the message.
    pub async fn store(
        self: &Arc<Self>,
        stream: &StreamRef,
        sender: &Sender,
        messages: Vec<NewMessage>,
        all_replicas: bool,
    ) -> Vec<StoreOutcome> {
        self.coordinator.preload(stream).await;
        if !self.coordinator.has_space_for(stream) {
            return messages
                .iter()
                .map(|_| StoreOutcome::NotStored(ReplicaError::DiskFull))
                .collect();
        }
        // Send grouped and keyed messages through the dispatcher, which preserves the order within
        // a group [F25] and resolves races for a deduplication key [F2].
        let needs_dispatcher = messages.iter().any(|it| it.content.group.is_some() || it.has_key());
        let route = match needs_dispatcher {
            true => self.coordinator.route_to_dispatcher(stream),
            false => self.coordinator.route_to_replica(stream),
        };
        let Route::Remote(nodes) = route else {
            return self.store_local(stream, sender, messages, all_replicas).await;
        };
        let mut may_have_been_stored = false;
        let forwarding = self.forward_store(
            nodes,
            stream,
            (sender, &messages),
            all_replicas,
            &mut may_have_been_stored,
        );
        let outcomes = match Box::pin(forwarding).await {
            Ok(outcomes) => outcomes,
            // The other nodes may have corrupt replicas or full disks, so this replica takes over.
            Err(_)
                if self.coordinator.is_replica(stream)
                    && !stream.deadline.remaining().is_zero() =>
            {
                Box::pin(self.store_local(stream, sender, messages, all_replicas)).await
            }
            Err(error) => vec![StoreOutcome::NotStored(error); messages.len()],
        };
        match may_have_been_stored {
            true => outcomes.into_iter().map(|it| StoreOutcome::Unknown.followed_by(it)).collect(),
            false => outcomes,
        }
    }

    pub(crate) async fn store_local(
        self: &Arc<Self>,
        stream: &StreamRef,
        sender: &Sender,
        messages: Vec<NewMessage>,
        all_replicas: bool,
    ) -> Vec<StoreOutcome> {
        let (operations, count) = (self.clone(), messages.len());
        let send =
            CoalescedSend { operations, stream: stream.clone(), sender: sender.clone(), messages };
        if all_replicas || self.is_near_size_limit(stream) || !is_small(&send) {
            // Boxed so that this large future does not increase the size of every send's future.
            return Box::pin(self.store_unbatched(stream, sender, &send.messages, all_replicas))
                .await;
        }
        self.sends.submit(send).await.unwrap_or_else(|| vec![StoreOutcome::Unknown; count])
    }

    /// Stores the messages of one send without coalescing.
    pub(super) async fn store_unbatched(
        &self,
        stream: &StreamRef,
        sender: &Sender,
        messages: &[NewMessage],
        all_replicas: bool,
    ) -> Vec<StoreOutcome> {
        let messages: Vec<_> = messages.iter().map(|message| (sender, message)).collect();
        match self.store_batch(stream, &messages, all_replicas, &mut |_| {}).await {
            Ok(outcomes) => outcomes,
            // Retry one by one, so that a duplicate or a message that still fits is not rejected
            // with the rest.
            Err(ReplicaError::Full | ReplicaError::TooManyKeys) if messages.len() > 1 => {
                let mut outcomes = Vec::with_capacity(messages.len());
                for message in messages.chunks(1) {
                    let result = match stream.deadline.remaining().is_zero() {
                        true => Err(ReplicaError::Overloaded),
                        false => self.store_batch(stream, message, all_replicas, &mut |_| {}).await,
                    };
                    outcomes.extend(
                        result.unwrap_or_else(|error| vec![StoreOutcome::NotStored(error)]),
                    );
                }
                outcomes
            }
            Err(error) => messages.iter().map(|_| StoreOutcome::NotStored(error)).collect(),
        }
    }

    /// Stores messages on the local replica, then replicates them.
    ///
    /// # Errors
    /// Fails if the local replica accepts none of the messages.
    pub(super) async fn store_batch(
        &self,
        stream: &StreamRef,
        messages: &[(&Sender, &NewMessage)],
        all_replicas: bool,
        on_early: &mut EarlyOutcomes<'_>,
    ) -> Result<Vec<StoreOutcome>, ReplicaError> {
        if !self.coordinator.clock().is_synchronized() {
            Box::pin(self.await_cluster_time(stream)).await?;
        }
        for _ in 0..FILTER_ATTEMPTS_MAX {
            match self.originate(stream, messages).await {
                // The subscriptions have changed, so evaluate the filters again.
                Err(ReplicaError::StaleSubscriptions) => {}
                Err(error) => return Err(error),
                Ok(local_vote) => {
                    let mut outcomes =
                        self.replicate(stream, local_vote, all_replicas, on_early).await;
                    self.set_matched_counts_of_duplicates(stream, &mut outcomes);
                    return Ok(outcomes);
                }
            }
        }
        Err(ReplicaError::StaleSubscriptions)
    }

    /// Waits until this node has read another member's clock, unless it is the stream's only
    /// replica. A message with a wrong timestamp would be stored locally, and its retry would get a
    /// different deduplication window [F33].
    async fn await_cluster_time(&self, stream: &StreamRef) -> Result<(), ReplicaError> {
        let is_sole_replica = is_quorum(&stream.view, &BTreeSet::from([self.replica.node()]));
        if is_sole_replica || !rule_on(Rule::SendsRequireClusterTime) {
            return Ok(());
        }
        for backoff in CLOCK_BACKOFF_MS.map(Duration::from_millis) {
            tokio::time::sleep(backoff.min(stream.deadline.remaining())).await;
            if self.coordinator.clock().is_synchronized() {
                return Ok(());
            }
        }
        Err(ReplicaError::Behind)
    }

    /// Sets each duplicate's `matched` to the number of subscriptions that received the first
    /// publish. The duplicate itself is not delivered.
    fn set_matched_counts_of_duplicates(&self, stream: &StreamRef, outcomes: &mut [StoreOutcome]) {
        for outcome in outcomes {
            if let StoreOutcome::Done { id, is_duplicate: true, matched, .. } = outcome
                && let Some(cell) = self.replica.loaded_cell(stream.generation)
            {
                *matched = cell.decide(|state| state.matched_count(id.dot())).unwrap_or(*matched);
            }
        }
    }

    async fn originate(
        &self,
        stream: &StreamRef,
        entries: &[(&Sender, &NewMessage)],
    ) -> Result<LocalVote, ReplicaError> {
        let replica = &self.replica;
        let messages: Vec<&NewMessage> = entries.iter().map(|(_, message)| *message).collect();
        let cell = replica.cell(stream.generation).await?;
        if messages.iter().any(|message| message.has_delivery_meta())
            && !cell.can_store_delivery_meta()
        {
            return Err(ReplicaError::DeliveryMetaLimit);
        }
        let is_topic =
            replica.bounds(stream.generation).is_some_and(|(kind, _)| kind == StreamKind::Topic);
        let is_keyed = messages.iter().any(|message| message.dedup.is_some());
        if is_topic && is_keyed && !self.confirm_subscriptions(stream, &cell).await {
            return Err(ReplicaError::Overloaded);
        }
        let (set_version, matched) = match is_topic.then(|| cell.routes()) {
            Some(routes) => {
                (routes.subscriptions().version, match_readers(&routes, &messages).await)
            }
            None => (0, vec![Vec::new(); messages.len()]),
        };
        let plaintexts: Vec<Vec<u8>> = messages.iter().map(|m| m.content.to_bytes()).collect();
        let bytes = plaintexts.iter().map(|p| p.len() + ROW_BYTES).sum();
        let mac = |((sender, message), plaintext): (&(&Sender, &NewMessage), &Vec<u8>)| {
            content_mac(
                &stream.key,
                &[message.content.dedup_bytes(plaintext), &sender.id.0, &message.requested_times],
            )
        };
        let macs: Vec<[u8; 32]> =
            run_cpu_bound(bytes, || entries.iter().zip(&plaintexts).map(mac).collect());
        let id_source = |i: usize| {
            let is_routed = !is_topic || !matched[i].is_empty();
            (
                self.choose_id_source(&cell, messages[i], macs[i], is_routed),
                messages[i].content.group.is_some(),
            )
        };
        let id_sources: Vec<_> = (0..messages.len()).map(id_source).collect();
        let admission = replica.admit(WriteClass::Growth, bytes)?;
        run_cpu_bound(bytes, || {
            replica.originate(&cell, stream.header(), admission, &id_sources, |i, assigned| {
                let (header, original) = self.build_header(stream, entries[i], macs[i], assigned);
                let header = Header { matched: matched[i].clone(), set_version, ..header };
                self.encrypt_message(stream, (header, original), &plaintexts[i])
            })
        })
    }

    /// Chooses how a message gets its id. A publish that matches no subscription does not occupy
    /// its deduplication key, because a retry may match a subscription.
    fn choose_id_source(
        &self,
        cell: &StreamCell,
        message: &NewMessage,
        content_mac: [u8; 32],
        is_routed: bool,
    ) -> IdSource {
        let is_taken = |key| {
            let now = DedupWindow::new(key, self.coordinator.clock().wall_ms(), 1);
            cell.decide(|state| state.is_key_taken(now))
        };
        match message.dedup {
            Some(Dedup::Key(key)) if is_routed || is_taken(key) => {
                IdSource::Keyed(key, content_mac)
            }
            Some(Dedup::Copy(id, _)) if is_routed => IdSource::Explicit(id),
            _ => IdSource::Sequenced,
        }
    }

    fn build_header(
        &self,
        stream: &StreamRef,
        (sender, message): (&Sender, &NewMessage),
        content_mac: [u8; 32],
        Assignment { position, sent_ms, dedup }: Assignment,
    ) -> (Header, Option<Arc<Original>>) {
        let header = Header {
            sender_name: sender.name.clone(),
            sent_ms,
            dedup,
            delay_ms: message.delay_ms,
            ttl_ms: message.ttl_ms,
            group: self.group_hash(stream, &message.content),
            ..Header::new(position, sender.id, content_mac)
        };
        match &message.dedup {
            Some(Dedup::Copy(_, original)) if position.1.key().is_some() => {
                (header, Some(original.clone()))
            }
            _ => (header, None),
        }
    }

    pub(crate) fn group_hash(&self, stream: &StreamRef, content: &Content) -> Option<GroupHash> {
        let group = content.group.as_ref()?;
        let hash = content_mac(&stream.key, &[b"group", group.as_bytes()]);
        Some(GroupHash(hash[..16].try_into().expect("the slice is 16 bytes long")))
    }

    /// Returns the content hash of a message forwarded over a link. It covers the content, sender
    /// and TTL.
    pub(crate) fn copy_mac(
        &self,
        stream: &StreamRef,
        plaintext: &[u8],
        source: &Header,
    ) -> [u8; 32] {
        let times = source.ttl_ms.to_le_bytes();
        content_mac(&stream.key, &[b"copy", plaintext, &source.sender.0, &times])
    }

    /// Encrypts a message into an envelope. `original` is set if the message is a keyed copy.
    pub(crate) fn encrypt_message(
        &self,
        stream: &StreamRef,
        (header, original): (Header, Option<Arc<Original>>),
        plaintext: &[u8],
    ) -> Arc<Envelope> {
        let aad = header.associated_data(stream.generation, original.as_deref());
        let encrypted =
            encrypt_message(&stream.key, &header.dot, &aad, plaintext, self.coordinator.rng());
        Arc::new(Envelope {
            header,
            nonce: encrypted.nonce,
            ciphertext: encrypted.bytes.into(),
            original,
        })
    }
}

/// Returns the matching subscriptions for each message published to a topic.
async fn match_readers(routes: &Routes, messages: &[&NewMessage]) -> Vec<Vec<SubscriptionId>> {
    let mut matched =
        routes.match_readers(messages.iter().map(|message| &message.content).collect()).await;
    for (readers, message) in matched.iter_mut().zip(messages) {
        readers.retain(|reader| message.only_subscription.is_none_or(|target| target == *reader));
    }
    matched
}

#[cfg(test)]
mod tests {
    use super::*;
    use tertulia_protocol::crdt::dot::Dot;
    use tertulia_protocol::crdt::dot::KeyedId;

    #[test]
    fn r30_later_round_does_not_undo_an_earlier_outcome() {
        let id = MessageId::Keyed(Dot::Keyed(KeyedId([7; 16])));
        let done =
            StoreOutcome::Done { id, copies: 2, is_duplicate: false, matched: 0, is_local: true };
        let ascending =
            [StoreOutcome::NotStored(ReplicaError::ViewChanged), StoreOutcome::Unknown, done];
        for (i, first) in ascending.iter().enumerate() {
            for (j, next) in ascending.iter().enumerate() {
                assert_eq!(first.clone().followed_by(next.clone()), ascending[i.max(j)]);
            }
        }
    }
}
