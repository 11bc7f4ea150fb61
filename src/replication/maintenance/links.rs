//! Links: the broker itself copies messages from one stream into another [F17].
//!
//! The copy's dot and content are pure functions of its source, so that copying twice stores once;
//! the target's majority comes first, then the settlement in the source. A crash between the two
//! is repaired by doing it again.

use super::Maintenance;
use crate::operations::payloads::Payload;
use crate::operations::purge::item;
use crate::operations::send::Stored;
use crate::operations::settle::Settled;
use crate::quorum::coordinator::StreamRef;
use crate::replica::stream_cell::StreamCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::clock::Clock;
use tertulia_base::ids::{LinkId, SubscriptionId};
use tertulia_base::limits::{LINK_HOPS_MAX, RECEIVE_BYTES_MAX};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_protocol::lease::Death;
use tertulia_protocol::message::envelope::{
    Content, Died, Envelope, GroupHash, Header, Kept, Original, Reason,
};
use tertulia_protocol::op::{
    Purpose, ReplicaRefusal, Request, SettleAction, SettleItem, StoreOp, StoreVote,
};
use tertulia_protocol::stream::{Place, Standing};
use tokio::time::Instant;

/// A one-way connection from a reader of one stream into another stream.
#[derive(Clone)]
pub struct Link {
    /// Its name; the same for every node.
    pub id: LinkId,
    /// Where messages are taken from.
    pub source: StreamRef,
    /// The reader of the source whose messages are taken.
    pub reader: SubscriptionId,
    /// Where they go.
    pub target: StreamRef,
    /// What copies tell of where they come from.
    pub tells: Tells,
}

impl Link {
    /// The link with fresh deadlines, for the next operation of a worker.
    #[must_use]
    pub fn anew(&self) -> Self {
        Self { source: self.source.anew(), target: self.target.anew(), ..self.clone() }
    }
}

/// What a copy tells of where it comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tells {
    /// The topic it was published to.
    Topic(String),
    /// The place in which it died.
    Death(String),
}

/// A message under way.
struct LinkCopy {
    place: Place,
    envelope: Arc<Envelope>,
}

impl Maintenance {
    /// Forwards messages that were left behind, like [`Maintenance::forward`]. Skips a keyed one until a majority
    /// holds it: it may yet lose its key to another message.
    ///
    /// # Errors
    /// As [`Maintenance::forward`].
    pub async fn forward_left(
        self: &Arc<Self>,
        link: &Link,
        mut places: Vec<Place>,
    ) -> Result<usize, ReplicaRefusal> {
        let keyed: Vec<KeyedId> = places.iter().filter_map(|(_, dot)| dot.key()).collect();
        if !keyed.is_empty() {
            let won = self.repairer.held_by_majority(&link.source, &keyed).await;
            places.retain(|(_, dot)| dot.key().is_none_or(|key| won.contains(&key)));
        }
        if places.is_empty() { Ok(0) } else { self.forward(link, places).await }
    }

    /// Copies messages of the source into the target, then settles them in the source. Takes only those that
    /// are ready, or dead if the link moves dead letters. Returns how many were moved; those that met an
    /// obstacle stay where they are.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when the source is gone or cannot be read, or the first obstacle when nothing
    /// could be moved, or not all that fits into memory at once.
    pub async fn forward(
        self: &Arc<Self>,
        link: &Link,
        places: Vec<Place>,
    ) -> Result<usize, ReplicaRefusal> {
        let cell = self.replica.cell(link.source.generation).await?;
        let free = self.free(link, &cell, &places).await?;
        let places: Vec<Place> = free.iter().map(|(place, _)| *place).collect();
        let reasons = match link.tells {
            Tells::Death(_) => {
                let dots = places.iter().map(|place| place.1).collect();
                self.operations.reasons(&cell, &link.source, link.reader, dots).await
            }
            Tells::Topic(_) => vec![None; places.len()],
        };
        let mut left: Vec<_> = free.into_iter().zip(reasons).collect();
        let (mut moved, mut result, mut held_groups) = (0, Ok(()), BTreeSet::new());
        while !left.is_empty() && result.is_ok() {
            let places = left.iter().map(|((place, _), _)| *place).collect();
            // As much as fits into memory at once.
            let found = self.operations.read(&link.source, places, RECEIVE_BYTES_MAX).await;
            if found.is_empty() || link.source.deadline.left().is_zero() {
                result = Err(ReplicaRefusal::Overloaded);
                break;
            }
            let later = left.split_off(found.len());
            let copies = self.copies(link, &cell, left.into_iter().zip(found), &mut held_groups);
            let count = copies.len();
            if !copies.is_empty() {
                match self.move_copies(link, copies).await {
                    Ok(more) => {
                        moved += more;
                        // What comes later must not overtake the rest.
                        if more < count && matches!(link.tells, Tells::Topic(_)) {
                            break;
                        }
                    }
                    Err(why) => result = Err(why),
                }
            }
            left = later;
        }
        if moved > 0 {
            self.note_copies(&cell, link, moved);
        }
        result.map(|()| moved)
    }

    /// Those of some messages that a link may move now, in order, each with its death if it is dead.
    async fn free(
        &self,
        link: &Link,
        cell: &Arc<StreamCell>,
        places: &[Place],
    ) -> Result<Vec<(Place, Option<Death>)>, ReplicaRefusal> {
        let (replica, reader) = (&self.replica, link.reader);
        if matches!(link.tells, Tells::Death(_)) {
            return Ok(replica.decide(cell, reader, |state, now_ms| {
                let dead = places
                    .iter()
                    .filter(|at| state.standing(reader, **at, now_ms) == Standing::Dead);
                dead.map(|at| (*at, state.attempt(reader, at.1).and_then(|it| it.death))).collect()
            }));
        }
        // This replica may have missed an older message of a group [F25].
        let is_ordered =
            replica.decide(cell, reader, |state, _| state.is_any_ordered(reader, places));
        if is_ordered && !self.repairer.confirm(&link.source, Instant::now()).await {
            return Err(ReplicaRefusal::Behind);
        }
        let going =
            replica.decide(cell, reader, |state, now_ms| state.forwardable(reader, places, now_ms));
        Ok(going.into_iter().map(|place| (place, None)).collect())
    }

    /// The copies of what was read. `held_groups`: the groups of which a message stays, so that later ones stay too.
    fn copies(
        &self,
        link: &Link,
        cell: &StreamCell,
        read: impl Iterator<Item = (((Place, Option<Death>), Option<Reason>), Payload)>,
        held_groups: &mut BTreeSet<GroupHash>,
    ) -> Vec<LinkCopy> {
        let (mut copies, mut is_circle) = (Vec::new(), false);
        for (((place, death), reason), found) in read {
            let group = cell.decide(|state| state.mark(place.1).and_then(|mark| mark.group));
            let is_held = group.is_some_and(|group| held_groups.contains(&group));
            let opened = match found {
                Payload::Here(kept) if !is_held => {
                    Some(link.source.open(&kept.envelope).map(|it| (it, kept)))
                }
                Payload::Nothing => Some(None),
                Payload::Here(_) | Payload::Later => None,
            };
            let count = copies.len();
            match opened {
                Some(Some(opened)) => {
                    copies.extend(self.copy(link, place, opened, (death, reason)));
                    is_circle |= copies.len() == count;
                }
                // Perhaps only this link reads the message: if the hole were not noted, it would never be
                // repaired.
                Some(None) => self.replica.note_hole(cell, place),
                None => {}
            }
            if copies.len() == count
                && cell.decide(|state| {
                    state.is_any_ordered(link.reader, &[place])
                        && state.is_open(link.reader, place.1)
                })
            {
                held_groups.extend(group);
            }
        }
        if is_circle {
            let stream = link.source.generation;
            tracing::warn!(%stream, "messages went in a circle: they stay");
        }
        copies
    }

    /// Leases dead letters, which clients may receive or redrive too, and drops the copies of those not won.
    /// All other messages of a link are read by it alone. Returns the settlement for each message that is
    /// left.
    async fn hold(
        self: &Arc<Self>,
        link: &Link,
        copies: &mut Vec<LinkCopy>,
    ) -> Result<BTreeMap<Dot, SettleItem>, ReplicaRefusal> {
        if matches!(link.tells, Tells::Topic(_)) {
            let remove = |copy: &LinkCopy| (copy.place.1, item(copy.place, SettleAction::Remove));
            return Ok(copies.iter().map(remove).collect());
        }
        let places = copies.iter().map(|copy| copy.place).collect();
        let won =
            self.operations.take(&link.source, link.reader, places, Purpose::DeliverDead).await?;
        let won: BTreeMap<Dot, SettleItem> =
            won.into_iter().map(|ack| (ack.place.1, ack)).collect();
        copies.retain(|copy| won.contains_key(&copy.place.1));
        Ok(won)
    }

    /// Stores copies in the target, in order, as many as fit. A full queue refuses a batch as a whole, so
    /// smaller ones are tried.
    async fn store_copies(self: &Arc<Self>, link: &Link, copies: &[LinkCopy]) -> Vec<Stored> {
        let is_refused = |it: &Stored| {
            matches!(it, Stored::NotStored(ReplicaRefusal::Full | ReplicaRefusal::TooManyKeys))
        };
        let (mut stored, mut at_once) = (Vec::with_capacity(copies.len()), copies.len());
        while stored.len() < copies.len() {
            let left = &copies[stored.len()..];
            let some = &left[..at_once.min(left.len())];
            let told = self.store_copies_together(link, some).await;
            if told.iter().all(|it| matches!(it, Stored::Done { .. })) {
                stored.extend(told);
            } else if !told.iter().all(is_refused) {
                // What comes later must not overtake it.
                stored.extend(told);
                stored.resize(copies.len(), Stored::NotStored(ReplicaRefusal::Overloaded));
            } else if some.len() > 1 && !link.target.deadline.left().is_zero() {
                at_once = some.len() / 2;
            } else {
                stored.extend(left.iter().map(|_| told[0].clone()));
            }
        }
        stored
    }

    async fn store_copies_together(
        self: &Arc<Self>,
        link: &Link,
        copies: &[LinkCopy],
    ) -> Vec<Stored> {
        let envelopes: Vec<Arc<Envelope>> = copies.iter().map(|c| c.envelope.clone()).collect();
        let votes = vec![StoreVote::Stored; envelopes.len()];
        let op = StoreOp { header: link.target.header(), envelopes, closed: DotSet::new() };
        let request = Arc::new(Request::Store(op));
        let local = self.coordinator.own_vote(request.clone());
        self.operations
            .count_stores(&link.target, request, votes, local, (false, &mut |_| {}))
            .await
    }

    async fn move_copies(
        self: &Arc<Self>,
        link: &Link,
        mut copies: Vec<LinkCopy>,
    ) -> Result<usize, ReplicaRefusal> {
        let mut held = self.hold(link, &mut copies).await?;
        if copies.is_empty() {
            return Ok(0);
        }
        let stored = self.store_copies(link, &copies).await;
        let mut obstacle = None;
        let mut items = Vec::new();
        for (copy, stored) in copies.iter().zip(stored) {
            match stored {
                Stored::Done { .. } => items.extend(held.remove(&copy.place.1)),
                Stored::NotStored(why) => obstacle = obstacle.or(Some(why)),
                Stored::Unknown => obstacle = obstacle.or(Some(ReplicaRefusal::Overloaded)),
            }
        }
        if matches!(link.tells, Tells::Death(_)) {
            // What could not be moved is dead as before.
            let back = |ack: SettleItem| SettleItem { action: SettleAction::Withdraw, ..ack };
            let back = held.into_values().map(back).collect();
            self.operations.withdraw_items(&link.source, link.reader, back);
        }
        let settled = self.operations.settle(&link.source, link.reader, items, false).await;
        let moved = settled.iter().filter(|settled| **settled == Settled::Done).count();
        metrics::counter!("tertulia_messages_forwarded_total").increment(moved as u64);
        match obstacle {
            Some(why) if moved == 0 => Err(why),
            _ => Ok(moved),
        }
    }

    /// The copy of a message; `None` after too many hops. Its name and content hash depend on the message and
    /// the link alone, so that all nodes make the same copy.
    fn copy(
        &self,
        link: &Link,
        place: Place,
        (mut content, kept): (Content, Kept),
        (death, detail): (Option<Death>, Option<Reason>),
    ) -> Option<LinkCopy> {
        let source = &kept.envelope.header;
        let hop = source.hop + 1;
        if hop > LINK_HOPS_MAX {
            metrics::counter!("tertulia_link_loops_total").increment(1);
            return None;
        }
        // The content hash leaves out when and why the message died, now or before: replicas may differ in
        // that, and it is still one copy [F2].
        let (died, traceparent) = (content.died.take(), content.traceparent.take());
        let same = self.operations.copy_mac(&link.target, &content.to_bytes(), source);
        (content.died, content.traceparent) = (died, traceparent);
        let content = match &link.tells {
            Tells::Topic(topic) => Content { topic: Some(topic.clone()), ..content },
            Tells::Death(at) => {
                let died = death.map(|death| Died {
                    place: at.clone(),
                    reason: death.reason,
                    died_ms: death.died_ms,
                    detail,
                });
                Content { died, ..content }
            }
        };
        let plain = content.to_bytes();
        let route = if rule_on(Rule::CopiesAreNamedBySource) {
            link.id
        } else {
            LinkId(self.coordinator.rng().bytes())
        };
        let dot = source.dot.copied_by(route, hop);
        let is_dead_letter = matches!(link.tells, Tells::Death(_));
        // Only a keyed copy names its original: the dot of a numbered one tells it.
        let original = dot.key().map(|_| {
            let (stream, reader) = (link.source.generation, link.reader);
            Arc::new(Original { stream, reader, dot: source.dot, is_dead_letter })
        });
        let now_ms = self.coordinator.clock().wall_ms();
        let ttl_ms =
            source.ttl_ms.saturating_sub(now_ms.saturating_sub(source.entered_ms())).max(1);
        let header = Header {
            dot,
            content_mac: same,
            group: self.operations.group_hash(&link.target, &content),
            // It waited in the source; here it is due.
            delay_ms: 0,
            // A time to live ends with the message's death [R35].
            ttl_ms: if is_dead_letter || source.ttl_ms == 0 { 0 } else { ttl_ms },
            waited_ms: now_ms.saturating_sub(source.sent_ms),
            dedup: None,
            hop,
            set_version: 0,
            matched: Vec::new(),
            ..source.clone()
        };
        let envelope = self.operations.seal_message(&link.target, (header, original), &plain);
        Some(LinkCopy { place, envelope })
    }

    /// Places after `after` whose messages a link may move now; and where to go on, `None` at the end.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when the stream is gone or cannot be read.
    pub async fn movable(
        &self,
        link: &Link,
        mut after: Option<Place>,
        max: usize,
    ) -> Result<(Vec<Place>, Option<Place>), ReplicaRefusal> {
        let replica = &self.replica;
        let cell = replica.cell(link.source.generation).await?;
        if matches!(link.tells, Tells::Death(_)) {
            let dead = replica.decide(&cell, link.reader, |s, _| s.dead(link.reader, after, max));
            let next = dead.last().copied().filter(|_| dead.len() == max);
            return Ok((dead, next));
        }
        loop {
            let (places, next) =
                self.operations.places(&link.source, link.reader, after, max).await?;
            let ready = replica.decide(&cell, link.reader, |state, now_ms| {
                state.forwardable(link.reader, &places, now_ms)
            });
            if !ready.is_empty() || next.is_none() {
                return Ok((ready, next));
            }
            after = next;
        }
    }
}
