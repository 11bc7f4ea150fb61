//! The readers of a topic. Their set is a register, decided at its homes by the broker; here it is
//! put into force at the topic's replicas [R36].

use super::Operations;
use super::payloads::Payload;
use super::wire::{Forwarded, Forwardee};
use crate::quorum::coordinator::{BEHIND_PAUSE, StreamRef};
use crate::quorum::routing::Route;
use crate::repair::{RepairAnswer, RepairError, RepairRequest};
use crate::replica::stream_cell::StreamCell;
use std::sync::Arc;
use tertulia_base::ids::{NodeId, SubscriptionId};
use tertulia_base::limits::RECEIVE_BYTES_MAX;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::filter::{KnownKeys, Matcher};
use tertulia_protocol::message::envelope::Content;
use tertulia_protocol::op::{ReplicaRefusal, Request, SubscriptionOp};
use tertulia_protocol::record::Filter;
use tertulia_protocol::stream::{Place, SubscriptionSet};
use tokio::time::Instant;

/// Messages that a new reader adopts in one go.
const CHUNK: usize = 200;

impl Operations {
    /// Puts a decided set of readers into force at a majority of a topic's replicas: a publish that begins
    /// afterwards is evaluated on it or on a later one. It may be repeated, also after a later set.
    ///
    /// # Errors
    /// [`ReplicaRefusal`]; without a majority it is [`ReplicaRefusal::Overloaded`].
    pub async fn put_set(
        &self,
        stream: &StreamRef,
        set: &SubscriptionSet,
    ) -> Result<(), ReplicaRefusal> {
        let op = SubscriptionOp::Put(set.clone());
        match self.count_up(stream, Request::Subscription(stream.header(), op)).await? {
            Some(_) => Ok(()),
            None => Err(ReplicaRefusal::Overloaded),
        }
    }

    /// Puts a decided set of readers into force at every replica. One that still took a reader for a new one
    /// would give it messages that it has settled.
    ///
    /// # Errors
    /// [`ReplicaRefusal`]; when one replica does not answer it is [`ReplicaRefusal::Overloaded`].
    pub async fn put_set_at_all(
        &self,
        stream: &StreamRef,
        set: &SubscriptionSet,
    ) -> Result<(), ReplicaRefusal> {
        let op = SubscriptionOp::Put(set.clone());
        match self.count_all(stream, Request::Subscription(stream.header(), op)).await? {
            true => Ok(()),
            false => Err(ReplicaRefusal::Overloaded),
        }
    }

    /// Gives a new reader the messages that are still kept for others and match its filter. Every replica
    /// takes part: one that missed it would tell the others that the reader is done with all older messages,
    /// and they would believe it. A node that is no replica hands this on to one. Returns whether there were
    /// any.
    ///
    /// # Errors
    /// [`ReplicaRefusal`]. A repeat goes on where this ended, as a long backlog may take longer than one
    /// operation.
    pub async fn adopt_kept(
        &self,
        stream: &StreamRef,
        id: SubscriptionId,
        filter: &Filter,
    ) -> Result<bool, ReplicaRefusal> {
        self.coordinator.touch(stream).await;
        if let Route::There(nodes) = self.coordinator.to_replica(stream) {
            let operation = Forwarded::Adopt(stream.target(), id, filter.clone());
            return match self.hand_on_repeatable(nodes, stream.deadline, operation).await? {
                Forwardee::Adopted(has_any) => Ok(has_any),
                _ => Err(ReplicaRefusal::Overloaded),
            };
        }
        // First pulls what a majority has and this replica missed, so that nothing is left out.
        if !self.repairer.confirm(stream, Instant::now()).await {
            return Err(ReplicaRefusal::Overloaded);
        }
        let cell = self.replica.cell(stream.generation).await?;
        let set = cell.decide(|state| state.set().clone());
        cell.adopted().retain(|id, _| set.beginning.contains(id));
        let mut after: Option<Place> = cell.adopted().get(&id).copied();
        let mut has_any = after.is_some();
        loop {
            // Messages are stored once per stream, under this id, for all readers.
            let (places, next) = self.places(stream, SubscriptionId::QUEUE, after, CHUNK).await?;
            let found = self.read(stream, places.clone(), RECEIVE_BYTES_MAX).await;
            let (wanted, read) = self.wanted(stream, &cell, (id, filter), &places, found)?;
            if !wanted.is_empty() {
                has_any = true;
                self.adopt_at_all(stream, id, wanted).await?;
            }
            if read == 0 && !places.is_empty() {
                return Err(ReplicaRefusal::Overloaded);
            }
            if next.is_none() && read == places.len() {
                cell.adopted().remove(&id);
                return Ok(has_any);
            }
            after = places.get(read.saturating_sub(1)).copied().or(after);
            cell.adopted().extend(after.map(|after| (id, after)));
        }
    }

    /// Those of some messages that a new reader is to get, and how many of them could be read.
    fn wanted(
        &self,
        stream: &StreamRef,
        cell: &StreamCell,
        (id, filter): (SubscriptionId, &Filter),
        places: &[Place],
        found: Vec<Payload>,
    ) -> Result<(Vec<Place>, usize), ReplicaRefusal> {
        let matcher = Matcher::new([filter]);
        let wants = |Content { routing_key, attributes, .. }: &Content| {
            !matcher.passed(routing_key.as_deref(), attributes, &mut KnownKeys::new()).is_empty()
        };
        // What is damaged here is noted as a hole, which repair fills before the next try if a replica that
        // answers has the message. One that is still a hole then is left out.
        let is_sole = stream.view.replicas().len() == 1;
        let is_news = |place: &Place| {
            !is_sole && cell.decide(|s| s.is_present(place.1) && !s.is_hole(*place))
        };
        let (mut wanted, mut read, mut has_hole) = (Vec::new(), 0, false);
        for (place, found) in places.iter().zip(found) {
            let opened = match found {
                Payload::Later => break,
                Payload::Here(kept) => stream.open(&kept.envelope).map(|content| (kept, content)),
                Payload::Nothing => None,
            };
            match opened {
                // Published to this reader already. A keyed message is looked at all the same: another
                // replica may have it from an earlier attempt, made before the reader joined.
                Some((kept, _))
                    if place.1.key().is_none() && kept.envelope.header.matched.contains(&id) => {}
                Some((_, content)) => wanted.extend(wants(&content).then_some(*place)),
                None if is_news(place) => {
                    self.replica.note_hole(cell, *place);
                    has_hole = true;
                }
                None => {}
            }
            read += 1;
        }
        if has_hole {
            return Err(ReplicaRefusal::Overloaded);
        }
        Ok((wanted, read))
    }

    async fn adopt_at_all(
        &self,
        stream: &StreamRef,
        id: SubscriptionId,
        mut places: Vec<Place>,
    ) -> Result<(), ReplicaRefusal> {
        loop {
            let op = SubscriptionOp::Adopt(id, places.clone());
            let request = Request::Subscription(stream.header(), op);
            match self.count_all(stream, request).await {
                Ok(true) => return Ok(()),
                Ok(false) => return Err(ReplicaRefusal::Overloaded),
                // Repair brings the replica what it lacks within a second or so.
                Err(ReplicaRefusal::Behind) if stream.deadline.left() > BEHIND_PAUSE => {
                    tokio::time::sleep(BEHIND_PAUSE).await;
                    // Leaves out messages that were settled meanwhile: those do not come any more.
                    let cell = self.replica.cell(stream.generation).await?;
                    cell.decide(|state| places.retain(|place| state.is_present(place.1)));
                }
                Err(refusal) => return Err(refusal),
            }
        }
    }

    /// Makes sure that this replica has every set of readers that was in force when this began, at the price
    /// of a round to the other replicas. One round serves all callers that began to wait before it.
    ///
    /// Only needed for keyed messages. One that is evaluated on an older set is refused by a majority, but
    /// stays on this replica and spreads by repair. The retry is then answered as a duplicate, and a reader
    /// that had joined before the first attempt never gets it [R36]. A message without a key is sent anew.
    pub(crate) async fn confirm_set(&self, stream: &StreamRef, cell: &Arc<StreamCell>) -> bool {
        if stream.view.replicas() == [self.replica.node()]
            || !rule_on(Rule::KeyedPublishSeesAllReaders)
        {
            return true;
        }
        let ask = |peer| async move { self.learn_later_set(cell, peer).await.is_ok() };
        // A read quorum is not enough. One of two replicas is one by itself, also when a third has joined in its absence
        // and the other two have changed the set.
        let is_quorum = tertulia_protocol::quorum::reached;
        self.repairer.ask_quorum(stream, &cell.set_confirmed, Instant::now(), is_quorum, ask).await
    }

    async fn learn_later_set(
        &self,
        cell: &Arc<StreamCell>,
        peer: NodeId,
    ) -> Result<(), RepairError> {
        let request = RepairRequest::SetVersion(cell.generation);
        let RepairAnswer::SetVersion(theirs) = self.repairer.ask_repair(peer, request).await?
        else {
            return Err(RepairError::NoAnswer);
        };
        match theirs > cell.decide(|state| state.set().version) {
            true => self.repairer.learn_set(cell, peer).await,
            false => Ok(()),
        }
    }
}
