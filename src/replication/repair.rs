//! Repair: replicas compare what they know, and each takes in what it lacks.
//!
//! A replica pulls what it lacks, so the one that is behind sets the pace, and a pull that breaks off goes
//! on from what was taken in. Replicas compare a digest per stream; only where these differ they exchange
//! intervals of numbers, and only missing messages are sent. All calls are of the class `Repair`, which
//! delays no client's request.

pub(super) mod compare_all;
mod damaged_pages;
pub(super) mod drop_moved;
pub(super) mod handoff;
mod holes;
pub(super) mod key_conflicts;
pub(super) mod pull;
mod refill;
mod salvage;
pub mod schedule;
pub(super) mod scrub;
mod scrubber;
pub(super) mod wire;

use super::quorum::coordinator::{Coordinator, StreamRef};
use super::quorum::peers::CallError;
use super::replica::Replica;
use super::replica::rows::ROW_BYTES;
use super::replica::scan;
use super::replica::settings;
use super::replica::stream_cell::StreamCell;
pub use pull::PeerCopy;
use pull::put_off;
pub use scrubber::ScrubSettings;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_base::limits::{PULL_BYTES_MAX, PULL_MESSAGES_MAX};
use tertulia_base::seams::blocking;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_protocol::op::{Change, ReplicaRefusal};
use tertulia_protocol::stream::{Place, Repaired, Stream};
use tertulia_store::WriteClass;
use tokio::sync::{Mutex, Semaphore};
pub use wire::{RepairAnswer, RepairRequest};

/// How long a peer has for one answer.
const ANSWER_TIME: Duration = Duration::from_secs(5);
/// Places searched at a time for messages that a peer wants: finding a place costs as much as reading its
/// message.
const STRIDE: usize = 64;
/// Searches of that size for one answer, when few messages are wanted.
const STRIDES_MAX: usize = 64;
/// Keyed messages in one answer.
const FACTS_MAX: usize = 2_048;
/// Keyed messages asked for in one call.
const PULL_IDS_MAX: usize = 2_048;
/// Intervals of numbers in one answer.
const GAPS_MAX: usize = 65_536;
/// Attempts in one answer.
pub(super) const ATTEMPTS_MAX: usize = 1_024;

/// Why a comparison was not finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RepairError {
    /// The peer gave no answer, or refused.
    #[error("the peer gave no answer")]
    NoAnswer,
    /// This replica cannot store it now.
    #[error("what was pulled cannot be stored: {0}")]
    Refused(#[from] ReplicaRefusal),
}

impl From<CallError> for RepairError {
    fn from(_: CallError) -> Self {
        Self::NoAnswer
    }
}

fn journey(stream: &Stream, reader: SubscriptionId) -> RepairAnswer {
    stream.journey(reader).map_or(RepairAnswer::Refused, RepairAnswer::Journey)
}

impl Replica {
    /// Answers another replica's question about a stream. All that the answer says is durable here.
    pub async fn answer_repair(&self, request: RepairRequest) -> RepairAnswer {
        let answered = match request {
            RepairRequest::Compare(asker, digests) => self.compare(asker, digests).await,
            RepairRequest::Summary(stream) => {
                self.tell(stream, |s, now_ms| RepairAnswer::Summary(Box::new(s.summary(now_ms))))
                    .await
            }
            RepairRequest::Settled(stream, ids) => {
                self.tell(stream, |s, _| RepairAnswer::Settled(s.are_settled(&ids))).await
            }
            RepairRequest::AreOver(stream, messages) => {
                let told =
                    |s: &mut Stream, now_ms| RepairAnswer::Settled(s.are_over(&messages, now_ms));
                self.tell(stream, told).await
            }
            RepairRequest::HaveLeft(stream, reader, dots) => {
                self.tell(stream, |s, _| RepairAnswer::Settled(s.have_left(reader, &dots))).await
            }
            RepairRequest::Set(stream) => {
                self.tell(stream, |s, _| RepairAnswer::Set((**s.set()).clone())).await
            }
            RepairRequest::Keyed(stream, bucket, after) => {
                self.tell(stream, |s, _| {
                    let facts = s.keyed_facts(bucket, after, FACTS_MAX);
                    RepairAnswer::Keyed(s.set().mark(), facts)
                })
                .await
            }
            RepairRequest::Attempts(stream, reader, dots) => {
                self.tell(stream, |s, _| {
                    RepairAnswer::Attempts(s.attempts_at(reader, &dots, ATTEMPTS_MAX))
                })
                .await
            }
            RepairRequest::Holds(stream, ids) => {
                let held = |s: &Stream| ids.iter().map(|id| s.is_known(Dot::Keyed(*id))).collect();
                self.tell(stream, |s, _| RepairAnswer::Settled(held(s))).await
            }
            RepairRequest::Conflicts(stream, conflicts) => {
                let held = |s: &Stream| conflicts.iter().map(|it| s.holding(it)).collect();
                self.tell(stream, |s, _| RepairAnswer::Holdings(held(s))).await
            }
            RepairRequest::SetVersion(stream) => {
                self.tell(stream, |s, _| RepairAnswer::SetVersion(s.set().version)).await
            }
            RepairRequest::Leases(stream, reader, after) => {
                self.tell(stream, |s, now_ms| {
                    RepairAnswer::Leases(s.leases(reader, after, ATTEMPTS_MAX, now_ms))
                })
                .await
            }
            RepairRequest::Journey(stream, reader) => {
                self.tell(stream, |s, _| journey(s, reader)).await
            }
            RepairRequest::Gaps(stream, below) => {
                self.tell(stream, |s, _| RepairAnswer::Gaps(s.gaps(&below, GAPS_MAX))).await
            }
            RepairRequest::Lives(stream, route) => {
                self.tell(stream, |s, _| RepairAnswer::Lives(s.lives(route))).await
            }
            RepairRequest::Slots(asker, digests) => self.slots_apart(asker, &digests),
            RepairRequest::ReadBack(stream, after) => self.read_back_part(stream, after).await,
            RepairRequest::Idle(streams) => self.tell_idle(streams).await,
            RepairRequest::Pull(stream, dots, after) => self.give(stream, dots, after).await,
            RepairRequest::PullKeyed(stream, ids) => self.give_keyed(stream, &ids).await,
        };
        answered.unwrap_or(RepairAnswer::Refused)
    }

    /// A stream about which this node may answer: one that it replicates, with an undamaged copy [R1].
    async fn cell_told(&self, stream: Generation) -> Result<Arc<StreamCell>, ReplicaRefusal> {
        self.check_sound(stream)?;
        self.cell(stream).await
    }

    async fn tell(
        &self,
        stream: Generation,
        tell: impl FnOnce(&mut Stream, u64) -> RepairAnswer,
    ) -> Result<RepairAnswer, ReplicaRefusal> {
        let cell = self.cell_told(stream).await?;
        let told = self.look(&cell, |stream, now_ms| tell(stream, now_ms));
        self.store().barrier().await.map_err(|_| ReplicaRefusal::Stopping)?;
        Ok(told)
    }

    async fn compare(
        &self,
        asker: NodeId,
        digests: Vec<(Generation, u64)>,
    ) -> Result<RepairAnswer, ReplicaRefusal> {
        let mut differ = Vec::new();
        self.check_member()?;
        for (stream, theirs) in digests {
            // Rows of a stream that this node does not replicate are no evidence [R1].
            if self.check_sound(stream).is_err() {
                continue;
            }
            let is_same = match self.cell(stream).await {
                Ok(cell) => self.digest(&cell) == theirs,
                // No record of the stream is here yet: once there is one, the digests of its slot differ.
                Err(ReplicaRefusal::Sealed) => true,
                Err(_) => false,
            };
            if !is_same {
                self.unrepaired().note_for(asker, stream);
                differ.push(stream);
            }
        }
        self.store().barrier().await.map_err(|_| ReplicaRefusal::Stopping)?;
        Ok(RepairAnswer::Differ(differ))
    }

    /// Messages for a replica that lacks them, in the order of their places.
    async fn give(
        &self,
        stream: Generation,
        dots: DotSet,
        mut after: Option<Place>,
    ) -> Result<RepairAnswer, ReplicaRefusal> {
        let store = self.store().clone();
        let find = move || {
            let (places, next) =
                scan::places(&store, stream, SubscriptionId::QUEUE, after, STRIDE)?;
            after = next;
            let wanted = places.into_iter().filter(|place| dots.contains(place.1)).collect();
            Ok::<_, scan::LoadError>((wanted, next))
        };
        self.give_found(&self.cell_told(stream).await?, find).await
    }

    /// Keyed messages for a replica that lacks them. Their rows are read one by one: names do not
    /// lie beside each other.
    async fn give_keyed(
        &self,
        stream: Generation,
        ids: &[KeyedId],
    ) -> Result<RepairAnswer, ReplicaRefusal> {
        let cell = self.cell_told(stream).await?;
        let ids = &ids[..ids.len().min(PULL_IDS_MAX)];
        let mut places = cell.decide(|state| state.keyed_places(ids));
        self.give_found(&cell, move || Ok((std::mem::take(&mut places), None))).await
    }

    /// Answers with the messages at the places that `find` gives, as many as one answer holds, and after
    /// which place to go on. Calls `find` again as long as there is more.
    async fn give_found(
        &self,
        cell: &Arc<StreamCell>,
        mut find: impl FnMut() -> Result<scan::PlacePage, scan::LoadError> + Send + 'static,
    ) -> Result<RepairAnswer, ReplicaRefusal> {
        let (store, stream) = (self.store().clone(), cell.generation);
        store.barrier().await.map_err(|_| ReplicaRefusal::Stopping)?;
        let copy = (stream, self.is_only_copy(stream));
        let read = move || {
            let (mut kept, mut damaged, mut bytes, mut next) = (Vec::new(), Vec::new(), 0, None);
            for _ in 0..STRIDES_MAX {
                let places;
                (places, next) = find()?;
                for place in places {
                    match scan::payload(&store, copy, place)? {
                        Some(message) => {
                            bytes += message.envelope.sealed.len();
                            kept.push(message);
                        }
                        None => damaged.push(place),
                    }
                    if bytes >= PULL_BYTES_MAX || kept.len() >= PULL_MESSAGES_MAX {
                        return Ok((kept, damaged, Some(place)));
                    }
                }
                if next.is_none() {
                    break;
                }
            }
            Ok::<_, scan::LoadError>((kept, damaged, next))
        };
        let read = blocking(&**self.spawn(), read).await;
        let (kept, damaged, next) = read.map_err(|error| self.note_unread(stream, &error))?;
        // The next summary names these holes, so the peer knows that it has to ask other replicas.
        damaged.into_iter().for_each(|place| self.note_hole(cell, place));
        let messages = cell.decide(|state| {
            let repaired = |kept: tertulia_protocol::message::envelope::Kept| Repaired {
                open: state.open_for_whom(kept.envelope.header.dot),
                retained_from_ms: state.retained_from_ms(&kept),
                envelope: kept.envelope,
            };
            // Messages that were settled while they were read are left out.
            kept.into_iter().map(repaired).filter(|repaired| !repaired.open.is_empty()).collect()
        });
        Ok(RepairAnswer::Messages(messages, next))
    }

    /// Applies a change that repair makes, and waits until it is durable.
    pub(super) async fn take_in<T>(
        &self,
        cell: &Arc<StreamCell>,
        (class, bytes): (WriteClass, usize),
        merge: impl FnOnce(&mut Stream, u64) -> (T, Vec<Change>),
    ) -> Result<T, ReplicaRefusal> {
        let _pass = self.parts.layouts.pass();
        self.check_replica(cell.generation)?;
        if self.damaged().is_unreadable(cell.generation) {
            return Err(ReplicaRefusal::Damaged);
        }
        let admission = self.admit(class, bytes)?;
        let (result, ticket, changed, now_ms) = self.look(cell, |stream, now_ms| {
            let (result, changes) = merge(stream, now_ms);
            let changed = !changes.is_empty();
            (result, self.submit(admission, cell.generation, stream, changes), changed, now_ms)
        });
        if changed {
            if let Some(at_ms) = cell.wake(now_ms) {
                self.lapses().watch(cell, at_ms);
            }
            cell.note_left_over();
            cell.ring_all();
        }
        ticket.await.map_err(|_| ReplicaRefusal::Stopping)?;
        Ok(result)
    }
}

/// Concurrent rounds that check which keyed messages a majority holds.
const MAJORITY_CHECKS_MAX: usize = 4;

/// Brings this node's replica up to what the others know.
pub struct Repairer {
    coordinator: Arc<Coordinator>,
    replica: Arc<Replica>,
    /// Held during a round that checks which keyed messages a majority holds.
    majority_checks: Semaphore,
    /// Held while a stream's rows are salvaged or removed: a mix of both could leave a context without its messages.
    rewriting: Mutex<()>,
}

impl Repairer {
    pub(super) fn new(coordinator: &Arc<Coordinator>) -> Arc<Self> {
        let (coordinator, replica) = (coordinator.clone(), coordinator.replica().clone());
        let majority_checks = Semaphore::new(MAJORITY_CHECKS_MAX);
        Arc::new(Self { coordinator, replica, majority_checks, rewriting: Mutex::default() })
    }

    pub(super) async fn ask_repair(
        &self,
        peer: NodeId,
        request: RepairRequest,
    ) -> Result<RepairAnswer, RepairError> {
        let peer = self.coordinator.peers().get(peer).ok_or(RepairError::NoAnswer)?;
        match wire::ask(&*peer, &request, ANSWER_TIME).await? {
            RepairAnswer::Refused => Err(RepairError::NoAnswer),
            answer => Ok(answer),
        }
    }

    pub(super) async fn learn_set(
        &self,
        cell: &Arc<StreamCell>,
        peer: NodeId,
    ) -> Result<(), RepairError> {
        let request = RepairRequest::Set(cell.generation);
        let RepairAnswer::Set(set) = self.ask_repair(peer, request).await? else {
            return Err(RepairError::NoAnswer);
        };
        let replica = &self.replica;
        let rules = |id| settings::reader(replica.catalog(), cell.generation, id);
        let size = (WriteClass::Reserve, (4 + set.filters.len()) * ROW_BYTES);
        replica
            .take_in(cell, size, |state, now_ms| ((), state.merge_set(&set, &rules, now_ms)))
            .await?;
        Ok(())
    }

    /// Learns what a peer knows of a bucket of keyed messages. Missing ones are added to `wanted`, and
    /// pulled whenever there are enough for a call.
    pub(super) async fn learn_keyed(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        (peer, bucket): (NodeId, u8),
        wanted: &mut Vec<KeyedId>,
    ) -> Result<(), RepairError> {
        let (mut after, mut refused) = (None, None);
        loop {
            let request = RepairRequest::Keyed(cell.generation, bucket, after);
            let RepairAnswer::Keyed(set, facts) = self.ask_repair(peer, request).await? else {
                return Err(RepairError::NoAnswer);
            };
            let Some(last) = facts.last() else { return refused.map_or(Ok(()), Err) };
            after = Some(last.id);
            let is_end = facts.len() < FACTS_MAX;
            self.resolve_conflicts(stream, cell, &facts).await?;
            let size = (WriteClass::Reserve, facts.len() * ROW_BYTES);
            let lacking = self
                .replica
                .take_in(cell, size, |state, now_ms| {
                    let changes = state.merge_keyed(set, &facts, now_ms);
                    (state.lacks_keyed(&facts), changes)
                })
                .await?;
            wanted.extend(lacking);
            if wanted.len() >= PULL_IDS_MAX {
                put_off(self.pull_keyed(stream, cell, peer, wanted).await, &mut refused)?;
                wanted.clear();
            }
            if is_end {
                return refused.map_or(Ok(()), Err);
            }
        }
    }

    pub(super) async fn pull_keyed(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        peer: NodeId,
        wanted: &[KeyedId],
    ) -> Result<(), RepairError> {
        let mut rest = wanted;
        while !rest.is_empty() {
            drop(self.replica.admit(WriteClass::Growth, PULL_BYTES_MAX)?);
            let asked = &rest[..rest.len().min(PULL_IDS_MAX)];
            let request = RepairRequest::PullKeyed(stream.generation, asked.to_vec());
            let RepairAnswer::Messages(messages, next) = self.ask_repair(peer, request).await?
            else {
                return Err(RepairError::NoAnswer);
            };
            self.take_messages(stream, cell, messages).await?;
            let last = next.and_then(|(_, dot)| asked.iter().position(|id| dot == Dot::Keyed(*id)));
            rest = &rest[last.map_or(asked.len(), |last| last + 1)..];
        }
        Ok(())
    }

    pub(super) async fn pull(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        peer: NodeId,
        wanted: &DotSet,
    ) -> Result<(), RepairError> {
        if wanted.is_empty() {
            return Ok(());
        }
        // While the disk is full nothing is pulled, or the same messages would be sent over and over.
        drop(self.replica.admit(WriteClass::Growth, PULL_BYTES_MAX)?);
        let ask = |after| async move {
            let request = RepairRequest::Pull(stream.generation, wanted.clone(), after);
            match self.ask_repair(peer, request).await? {
                RepairAnswer::Messages(messages, next) => Ok((messages, next)),
                _ => Err(RepairError::NoAnswer),
            }
        };
        let (mut messages, mut next) = ask(None).await?;
        while next.is_some() {
            // The peer reads while this node writes.
            let taking = self.take_messages(stream, cell, messages);
            ((), (messages, next)) = futures_util::future::try_join(taking, ask(next)).await?;
        }
        self.take_messages(stream, cell, messages).await
    }

    async fn take_messages(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        messages: Vec<Repaired>,
    ) -> Result<(), RepairError> {
        // A message that does not open is damaged at the peer, and is not stored [G18].
        let opens = |repaired: &Repaired| stream.open(&repaired.envelope).is_some();
        let messages: Vec<Repaired> = messages.into_iter().filter(opens).collect();
        if messages.is_empty() {
            return Ok(());
        }
        let weight = |r: &Repaired| r.envelope.sealed.len() + ROW_BYTES;
        let size = (WriteClass::Growth, messages.iter().map(weight).sum());
        metrics::counter!("tertulia_messages_repaired_total").increment(messages.len() as u64);
        self.replica
            .take_in(cell, size, |state, now_ms| ((), state.merge_messages(&messages, now_ms)))
            .await?;
        Ok(())
    }

    pub(super) async fn learn_fates(
        &self,
        cell: &Arc<StreamCell>,
        peer: NodeId,
        reader: SubscriptionId,
        mut dots: DotSet,
    ) -> Result<(), RepairError> {
        while !dots.is_empty() {
            let request = RepairRequest::Attempts(cell.generation, reader, dots.clone());
            let RepairAnswer::Attempts(attempts) = self.ask_repair(peer, request).await? else {
                return Err(RepairError::NoAnswer);
            };
            if attempts.is_empty() {
                return Ok(());
            }
            dots.subtract(&attempts.iter().map(|attempt| attempt.place.1).collect());
            let size = (WriteClass::Reserve, attempts.len() * ROW_BYTES);
            self.replica
                .take_in(cell, size, |state, now_ms| {
                    ((), state.merge_fates(reader, &attempts, now_ms))
                })
                .await?;
        }
        Ok(())
    }
}
