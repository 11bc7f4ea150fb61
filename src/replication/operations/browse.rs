//! Browsing: looks at messages without leasing them.

use super::Operations;
use super::payloads::Payload;
use super::wire::{Forwarded, Forwardee};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use crate::replica::scan;
use crate::replica::stream_cell::StreamCell;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tertulia_base::ids::{Generation, SubscriptionId};
use tertulia_base::seams::blocking;
use tertulia_protocol::lease::{Attempt, Death, Hold};
use tertulia_protocol::message::envelope::{Content, Header, Kept, Reason};
use tertulia_protocol::op::{ReplicaRefusal, SettleItem};
use tertulia_protocol::stream::{MessageId, Place, Standing};

/// Places looked at in one go.
const STRIDE: usize = 512;
/// Strides per request. A search for rare messages in a long queue ends there, with a cursor to go on.
const STRIDES_MAX: usize = 64;

/// How many messages of a reader are in which state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    /// Waiting to be received.
    pub ready: u64,
    /// Under a running lease.
    pub leased: u64,
    /// Not due yet.
    pub delayed: u64,
    /// Dead.
    pub dead: u64,
    /// Bytes of all of them, as kept.
    pub bytes: u64,
    /// How long the oldest has been here, in ms; 0: there is none.
    pub oldest_age_ms: u64,
    /// Receivers that wait at this node.
    pub waiting: usize,
}

/// What a stream keeps for all its readers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// Messages, each once.
    pub messages: u64,
    /// Bytes of all of them, as kept.
    pub bytes: u64,
    /// Rows of a purge are still being removed.
    pub is_being_purged: bool,
}

/// Which messages to look at.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Browse {
    /// Only those in this state.
    pub state: Option<Standing>,
    /// Only those that may be dead letters of other queues.
    pub only_dead_letters: bool,
    /// Only those behind this place.
    pub after: Option<Place>,
    /// Messages at most.
    pub limit: usize,
    /// Bytes of payloads at most, but one message always fits.
    pub bytes_max: usize,
}

/// A message that was looked at.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Seen {
    /// Where it is in the order.
    pub place: Place,
    /// Its state.
    pub standing: Standing,
    /// The clear part.
    pub header: Header,
    /// What was sent.
    pub content: Content,
    /// Leases so far.
    pub receive_count: u32,
    /// Failures so far.
    pub failure_count: u32,
    /// When its lease ends, in ms from now.
    pub lease_ends_in_ms: Option<u64>,
    /// When it is due, in ms from now.
    pub due_in_ms: Option<u64>,
    /// The name of the user who has it.
    pub held_by: Option<String>,
    /// When and why it died.
    pub death: Option<Death>,
    /// It is dead, or was redriven in place: its time to live holds no more [R35].
    pub has_died: bool,
    /// Why it failed last, if it is dead and its consumer gave a reason.
    pub detail: Option<Reason>,
    /// When it is dropped, in ms from now.
    pub expires_in_ms: u64,
}

/// Messages that were looked at.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Browsed {
    /// In dispatch order.
    pub items: Vec<Seen>,
    /// Where to go on; none: there are no more.
    pub next: Option<Place>,
}

/// What is known of a message without its payload.
struct Facts {
    place: Place,
    standing: Standing,
    counts: (u32, u32),
    lease_ends_ms: Option<u64>,
    due_ms: Option<u64>,
    held_by: Option<String>,
    death: Option<Death>,
    has_died: bool,
}

fn facts(cell: &StreamCell, reader: SubscriptionId, places: &[Place], now_ms: u64) -> Vec<Facts> {
    cell.decide(|state| {
        let of = |place: &Place| {
            let dot = place.1;
            let standing = state.standing(reader, *place, now_ms);
            let attempt = state.attempt(reader, dot);
            let lease_ends_ms = attempt.and_then(|a| match a.hold {
                Hold::Leased { until_ms } if standing == Standing::Leased => Some(until_ms),
                _ => None,
            });
            let held_by = lease_ends_ms.and_then(|_| state.holder(reader, dot).map(str::to_owned));
            Facts {
                place: *place,
                standing,
                counts: attempt.map_or((0, 0), |a| (a.receive_count, a.failures(now_ms))),
                lease_ends_ms,
                due_ms: (standing == Standing::Delayed).then(|| state.due_ms(reader, dot)),
                held_by,
                death: attempt.and_then(|a| a.death),
                has_died: attempt.is_some_and(Attempt::has_died),
            }
        };
        places.iter().map(of).collect()
    })
}

impl Facts {
    fn seen(self, kept: &Kept, content: Content, now_ms: u64, expires_ms: u64) -> Seen {
        Seen {
            place: self.place,
            standing: self.standing,
            header: kept.envelope.header.clone(),
            content,
            receive_count: self.counts.0,
            failure_count: self.counts.1,
            lease_ends_in_ms: self.lease_ends_ms.map(|at| at.saturating_sub(now_ms)),
            due_in_ms: self.due_ms.map(|at| at.saturating_sub(now_ms)),
            held_by: self.held_by,
            death: self.death,
            has_died: self.has_died,
            detail: None,
            expires_in_ms: expires_ms.saturating_sub(now_ms),
        }
    }

    /// Whether a browse for this state shows the message.
    fn is(&self, wanted: Option<Standing>) -> bool {
        let shown = match self.standing {
            Standing::Settled | Standing::Expired => return false,
            Standing::Blocked => Standing::Ready,
            Standing::Failed => Standing::Dead,
            other => other,
        };
        wanted.is_none_or(|wanted| wanted == shown)
    }
}

impl Operations {
    /// Counts a reader's messages as this replica has them.
    pub(crate) async fn count_here(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<Stats, ReplicaRefusal> {
        let replica = &self.replica;
        let cell = replica.cell(stream.generation).await?;
        let counts = replica.decide(&cell, reader, |state, _| state.counts(reader));
        // Those that failed too often count as dead, as browsing shows them.
        let dead = counts.dead + counts.failed;
        let mut oldest_age_ms = 0;
        if counts.ready + counts.leased + counts.delayed + dead > 0 {
            let first = self.places(stream, reader, None, 1).await?.0.first().copied();
            let kept = self.read(stream, first.into_iter().collect(), 1).await.pop();
            if let Some(Payload::Here(kept)) = kept {
                oldest_age_ms = kept.age_ms(replica.service().now_ms());
            }
        }
        Ok(Stats {
            ready: counts.ready,
            leased: counts.leased,
            delayed: counts.delayed,
            dead,
            bytes: counts.bytes,
            oldest_age_ms,
            waiting: cell.waiting(reader),
        })
    }

    /// How much longer leases run, in ms, as far as this node's replica knows by itself: 0 for one that was
    /// settled or given back; `None` if it does not know.
    #[must_use]
    pub fn leases_left(
        &self,
        (stream, reader): (Generation, SubscriptionId),
        leases: &[SettleItem],
    ) -> Vec<Option<u64>> {
        let replica = &self.replica;
        let Some(cell) = replica.loaded_cell(stream) else { return vec![None; leases.len()] };
        replica.look(&cell, |state, now_ms| {
            let left = |lease: &SettleItem| {
                let dot = lease.place.1;
                match state.attempt(reader, dot) {
                    Some(attempt) if attempt.is_of(lease) => match attempt.hold {
                        // The lease may have been extended by a majority without this replica.
                        Hold::Leased { until_ms } if until_ms <= now_ms => None,
                        Hold::Leased { until_ms } => Some(until_ms - now_ms),
                        Hold::Released { .. } | Hold::Dead => Some(0),
                    },
                    // This replica missed the lease, or granted another one that no majority did.
                    Some(_) => None,
                    None => state.is_done(reader, dot).then_some(0),
                }
            };
            leases.iter().map(left).collect()
        })
    }

    /// Counts what a stream keeps for all its readers, each message once. Reads no disk.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when the stream is gone or cannot be read.
    pub async fn kept(&self, stream: &StreamRef) -> Result<Totals, ReplicaRefusal> {
        let Route::There(nodes) = self.coordinator.to_replica(stream) else {
            return self.kept_here(stream).await;
        };
        match self
            .hand_on_repeatable(nodes, stream.deadline, Forwarded::Kept(stream.target()))
            .await?
        {
            Forwardee::Kept(totals) => Ok(totals),
            _ => Err(ReplicaRefusal::Overloaded),
        }
    }

    pub(crate) async fn kept_here(&self, stream: &StreamRef) -> Result<Totals, ReplicaRefusal> {
        let cell = self.replica.cell(stream.generation).await?;
        Ok(cell.decide(|state| Totals {
            messages: state.count(),
            bytes: state.bytes(),
            is_being_purged: !state.unswept().is_empty(),
        }))
    }

    /// A reader's places on the disk.
    pub(crate) async fn places(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        after: Option<Place>,
        limit: usize,
    ) -> Result<scan::PlacePage, ReplicaRefusal> {
        let (store, generation) = (self.replica.store().clone(), stream.generation);
        // What is queued for the disk must be on it before the disk is asked.
        store.barrier().await.map_err(|_| ReplicaRefusal::Stopping)?;
        let read = move || scan::places(&store, generation, reader, after, limit);
        let read = blocking(&**self.replica.spawn(), read).await;
        read.map_err(|error| self.replica.note_unread(generation, &error))
    }

    /// Where these messages are, as far as they are known here.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when the stream is gone or cannot be read.
    pub async fn places_of(
        &self,
        stream: &StreamRef,
        ids: &[MessageId],
    ) -> Result<Vec<Place>, ReplicaRefusal> {
        let cell = self.replica.cell(stream.generation).await?;
        Ok(cell.decide(|state| ids.iter().filter_map(|id| state.place_of(*id)).collect()))
    }

    /// Looks at a reader's messages in dispatch order. The page leaves out none that was acknowledged before the
    /// call [F27]. Nothing changes.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when the stream is gone or cannot be read, or too few replicas respond.
    pub async fn browse(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        browse: Browse,
        retention_ms: u64,
    ) -> Result<Browsed, ReplicaRefusal> {
        self.coordinator.touch(stream).await;
        if let Route::There(nodes) = self.coordinator.to_replica(stream) {
            let operation = Forwarded::Browse(stream.target(), reader, browse, retention_ms);
            return match self.hand_on_repeatable(nodes, stream.deadline, operation).await? {
                Forwardee::Browsed(browsed) => Ok(browsed),
                _ => Err(ReplicaRefusal::Overloaded),
            };
        }
        let cell = self.replica.cell(stream.generation).await?;
        // The first try may find damaged messages, which the second one copies from the other replicas.
        for _ in 0..2 {
            if !self.repairer.confirm(stream, tokio::time::Instant::now()).await {
                return Err(ReplicaRefusal::Behind);
            }
            match self.page((stream, &cell), reader, browse, retention_ms).await {
                Err(ReplicaRefusal::Behind) => {}
                page => return page,
            }
        }
        Err(ReplicaRefusal::Behind)
    }

    /// A page of this replica's messages. Fails with [`ReplicaRefusal::Behind`] if one of them is damaged.
    async fn page(
        &self,
        (stream, cell): (&StreamRef, &Arc<StreamCell>),
        reader: SubscriptionId,
        browse: Browse,
        retention_ms: u64,
    ) -> Result<Browsed, ReplicaRefusal> {
        let replica = &self.replica;
        let is_all = !browse.only_dead_letters;
        if !replica.decide(cell, reader, |state, _| is_all || state.may_have_dead_letters(reader)) {
            return Ok(Browsed::default());
        }
        let mut after = browse.after;
        let mut found: Vec<Facts> = Vec::new();
        let mut is_end = false;
        for _ in 0..STRIDES_MAX {
            let (places, next) = self.places(stream, reader, after, STRIDE).await?;
            let now_ms = replica.service().now_ms();
            let mut all = facts(cell, reader, &places, now_ms);
            cell.decide(|state| all.retain(|it| is_all || state.may_be_dead_letter(it.place.1)));
            is_end = next.is_none();
            after = places.last().copied().or(after);
            found.extend(all.into_iter().filter(|facts| facts.is(browse.state)));
            if is_end || found.len() > browse.limit {
                break;
            }
        }
        if found.len() > browse.limit {
            found.truncate(browse.limit);
            (after, is_end) = (found.last().map(|facts| facts.place), false);
        }
        let opening =
            self.open_seen((stream, cell), found, browse, (reader, retention_ms), (after, is_end));
        let mut browsed = opening.await?;
        self.add_reasons(cell, stream, reader, &mut browsed.items).await;
        Ok(browsed)
    }

    async fn open_seen(
        &self,
        (stream, cell): (&StreamRef, &StreamCell),
        found: Vec<Facts>,
        browse: Browse,
        (reader, retention_ms): (SubscriptionId, u64),
        (after, is_end): (Option<Place>, bool),
    ) -> Result<Browsed, ReplicaRefusal> {
        let places: Vec<Place> = found.iter().map(|facts| facts.place).collect();
        let (read, _turn) = self.read_in_turn(stream, places, browse.bytes_max).await;
        if read.is_empty() && !found.is_empty() {
            // The first read failed. An empty page without a cursor would look like the end of the queue.
            self.replica.check_sound(stream.generation)?;
            return Err(ReplicaRefusal::Stopping);
        }
        let mut read = read.into_iter();
        let now_ms = self.replica.service().now_ms();
        let mut browsed = Browsed { items: Vec::new(), next: after.filter(|_| !is_end) };
        let mut last = browse.after;
        let mut has_holes = false;
        for facts in found {
            let place = facts.place;
            let opened = match read.next() {
                Some(Payload::Here(kept)) => {
                    stream.open(&kept.envelope).map(|content| (kept, content))
                }
                Some(Payload::Nothing) => None,
                // There is enough already: the next page begins here.
                Some(Payload::Later) | None => {
                    browsed.next = last;
                    break;
                }
            };
            if let Some((kept, content)) = opened {
                let expires_ms = cell.decide(|state| state.expires_ms(reader, &kept, retention_ms));
                browsed.items.push(facts.seen(&kept, content, now_ms, expires_ms));
            } else {
                self.replica.note_hole(cell, place);
                has_holes |= cell.decide(|state| state.is_hole(place));
            }
            last = Some(place);
        }
        // The only replica lists what is intact, and reports the rest in its health.
        if has_holes && stream.view.replicas().len() > 1 {
            Err(ReplicaRefusal::Behind)
        } else {
            Ok(browsed)
        }
    }

    /// Looks at one message; `None` when it is not there (any more).
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when the stream is gone or cannot be read.
    pub async fn find(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        id: MessageId,
        retention_ms: u64,
    ) -> Result<Option<Seen>, ReplicaRefusal> {
        self.coordinator.touch(stream).await;
        if let Route::There(nodes) = self.coordinator.to_replica(stream) {
            let operation = Forwarded::Find(stream.target(), reader, id, retention_ms);
            return match self.hand_on_repeatable(nodes, stream.deadline, operation).await? {
                Forwardee::Found(seen) => Ok(seen.map(|seen| *seen)),
                _ => Err(ReplicaRefusal::Overloaded),
            };
        }
        let replica = &self.replica;
        let cell = replica.cell(stream.generation).await?;
        let Some(place) = self.place_or_none(&cell, stream, reader, id).await? else {
            return Ok(None);
        };
        let (mut found, turn) = self.read_in_turn(stream, vec![place], 1).await;
        let now_ms = replica.service().now_ms();
        let facts = facts(&cell, reader, &[place], now_ms).pop();
        let opened = match found.pop() {
            Some(Payload::Here(kept)) => stream.open(&kept.envelope).map(|content| (kept, content)),
            _ => None,
        };
        drop(turn);
        let (Some((kept, content)), Some(facts)) = (opened, facts) else {
            self.replica.note_hole(&cell, place);
            // What does not open is there all the same [G18]: another replica may have it whole.
            let is_open = replica.decide(&cell, reader, |state, _| state.is_open(reader, place.1));
            return if is_open { Err(ReplicaRefusal::Behind) } else { Ok(None) };
        };
        let expires_ms = cell.decide(|state| state.expires_ms(reader, &kept, retention_ms));
        let mut seen = vec![facts.seen(&kept, content, now_ms, expires_ms)];
        self.add_reasons(&cell, stream, reader, &mut seen).await;
        Ok(seen.pop())
    }

    /// Adds the last failure reason to dead messages.
    async fn add_reasons(
        &self,
        cell: &StreamCell,
        stream: &StreamRef,
        reader: SubscriptionId,
        seen: &mut [Seen],
    ) {
        let mut dead: Vec<&mut Seen> = seen.iter_mut().filter(|it| it.death.is_some()).collect();
        let dots = dead.iter().map(|it| it.place.1).collect();
        let reasons = self.reasons(cell, stream, reader, dots).await;
        for (seen, reason) in dead.iter_mut().zip(reasons) {
            seen.detail = reason;
        }
    }

    /// The place of an open message. `None` only after so many replicas were asked that no message on a
    /// majority can be missed [F27].
    pub(crate) async fn place_or_none(
        &self,
        cell: &Arc<StreamCell>,
        stream: &StreamRef,
        reader: SubscriptionId,
        id: MessageId,
    ) -> Result<Option<Place>, ReplicaRefusal> {
        let began = tokio::time::Instant::now();
        let place = || {
            self.replica.decide(cell, reader, |state, _| {
                state.place_of(id).filter(|place| state.is_open(reader, place.1))
            })
        };
        if let Some(place) = place() {
            return Ok(Some(place));
        }
        if !self.repairer.confirm(stream, began).await {
            return Err(ReplicaRefusal::Overloaded);
        }
        Ok(place())
    }
}
