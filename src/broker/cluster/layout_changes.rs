//! What a node does by itself when the layout changes: it removes copies that it no longer has to keep,
//! makes new ones, and reports this in the layout.

use super::ClusterControl;
use super::layout::ONCE;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::limits::{
    HANDOVER_IDLE_STREAMS_AT_ONCE, HANDOVER_PAUSE, HANDOVER_STREAMS_AT_ONCE, HOMES, REVOKE_TIME,
};
use tertulia_base::roster::Worker;
use tertulia_metadata::layouts::InForce;
use tertulia_metadata::{ChangeError, Draft};
use tertulia_protocol::layout::changes::ChangePhase;
use tertulia_protocol::layout::seats::Seats;
use tertulia_protocol::record::{RecordKey, RecordState, Value};
use tertulia_replication::quorum::coordinator::StreamRef;
use tertulia_replication::repair::PeerCopy;
use tokio::time::Instant;

/// Attempts to change the layout when others change it at the same time.
pub(crate) const AMEND_TRIES: usize = 16;

impl ClusterControl {
    /// Worker: follows each version of the layout. Runs for ever.
    pub async fn run_layout_changes(self: Arc<Self>, worker: Worker) {
        let layouts = self.coordinator.layouts().clone();
        loop {
            let now = layouts.now();
            worker.begins();
            let followed = self.follow(&now).await;
            worker.rests(usize::from(followed.is_err()), followed.as_ref().err().cloned());
            let Err(obstacle) = followed else {
                layouts.after(now.seats.version).await;
                continue;
            };
            tracing::info!(obstacle, version = now.seats.version, "a change of the layout waits");
            let by_chance = Duration::from_millis(self.rng.below(500));
            tokio::time::sleep(HANDOVER_PAUSE + by_chance).await;
        }
    }

    /// Does what one version of the layout asks of this node. The error is for people.
    async fn follow(&self, now: &InForce) -> Result<(), String> {
        let (layouts, version) = (self.coordinator.layouts(), now.seats.version);
        let Some(change) = &now.seats.change else {
            if now.seats.is_put_to_rest(self.cluster.node) {
                // Back from a rest: most of the data here will be needed again, so none is removed.
                return self.wake(now).await;
            }
            self.shed(now).await?;
            return self.locate(now).await;
        };
        if !now.is_back {
            let since = now.seats.seat_of(self.cluster.node).map_or(0, |seat| seat.returns);
            self.shed(now).await?;
            let back = self.registers.has_come_back(layouts, since).await;
            back.map_err(|error| error.to_string())?;
            // From here on this node votes there: what it has now must stay.
            let now = layouts.now();
            return match now.seats.version == version {
                true => Box::pin(self.follow(&now)).await,
                false => Ok(()),
            };
        }
        if now.seats.is_put_to_rest(self.cluster.node) {
            // Another member took this node for gone, but it still has everything.
            return self.wake(now).await;
        }
        if !now.placement.copiers().contains(&self.cluster.node) {
            return Ok(());
        }
        if !layouts.has_copied(version) {
            if !now.has_room {
                self.shed(now).await?;
                let room = self.registers.has_made_room(layouts, change.began).await;
                room.map_err(|error| error.to_string())?;
            }
            self.copy(now, change.phase).await?;
            let copied = self.registers.has_copied(layouts, version).await;
            copied.map_err(|error| error.to_string())?;
        }
        self.say_copied(version).await
    }

    /// Removes data that other nodes keep, once no operation is under way that still needs it.
    async fn shed(&self, now: &InForce) -> Result<(), String> {
        // A queue whose record is damaged here may have to go too, so its record is fetched first.
        let is_alone = self.coordinator.layouts().is_alone();
        let is_missing = |key: &&RecordKey| !is_alone && self.catalog.get(key).is_none();
        for key in self.catalog.damaged().iter().filter(is_missing) {
            self.registers.confirm(key).await.map_err(|error| error.to_string())?;
        }
        if !self.coordinator.layouts().is_settled() {
            return Err("something is under way that began before".to_owned());
        }
        let streams = self.repairer.shed(now).await?;
        self.registers.shed().await.map_err(|error| error.to_string())?;
        tracing::debug!(version = now.seats.version, streams, "what others keep is removed");
        Ok(())
    }

    /// Copies all that this node has to keep, from so many members that nothing decided is missing.
    async fn copy(&self, now: &InForce, phase: ChangePhase) -> Result<(), String> {
        let me = self.cluster.node;
        let mut told = BTreeSet::new();
        for node in now.seats.members() {
            // This node need not ask itself.
            if node == me || self.registers.take_over(node, now.id).await.is_ok() {
                told.insert(node);
            }
        }
        let since = Instant::now();
        // A queue whose record this node does not know would be left out. A member may have accepted a
        // record without learning that it was decided, so it also asks the replicas: those with messages of
        // a queue know its record.
        let comes = now.seats.comes(me);
        let queues = now.placement.views(HOMES).filter(|view| !comes && view.has_to_copy(me));
        if !now.placement.homes().chain(queues).all(|view| self.repairer.is_all_told(&view, &told))
        {
            return Err("too few of the members tell what they have decided so far".to_owned());
        }
        // Reading a stream back does not reach the pages that are in the cache [R2].
        if !comes && !self.repairer.verify_cached(None).await {
            return Err("this node's tables are damaged".to_owned());
        }
        let is_copied = self.copy_all(&told).await;
        self.coordinator.replica().damaged().tell_to_copy(0);
        if !is_copied {
            return Err(
                "too few replicas of a queue or topic respond, or one is being repaired".to_owned()
            );
        }
        if phase == ChangePhase::Joint {
            // The new replicas may soon decide without the old ones. A node that still uses an older layout
            // has then heard nothing for so long that it no longer believes its records.
            tokio::time::sleep_until(since + REVOKE_TIME).await;
        }
        Ok(())
    }

    /// Copies all streams that this node has to keep, and reports how many are left. Returns whether
    /// nothing can be missing.
    async fn copy_all(&self, told: &BTreeSet<NodeId>) -> bool {
        let has_to_copy = |stream: &Generation| {
            let stream = self.coordinator.stream_of(*stream);
            stream.is_some_and(|it| it.view.has_to_copy(self.cluster.node))
        };
        let mut left = self.catalog.streams();
        left.retain(has_to_copy);
        while !left.is_empty() {
            self.coordinator.replica().damaged().tell_to_copy(left.len());
            let later = left.split_off(left.len().min(HANDOVER_IDLE_STREAMS_AT_ONCE));
            if !self.copy_streams(&left, told).await {
                return false;
            }
            left = later;
        }
        true
    }

    /// Copies those of some streams that this node has to keep. Returns whether nothing can be missing.
    /// Most queues are empty most of the time, so a replica answers for many of them at once.
    async fn copy_streams(&self, streams: &[Generation], told: &BTreeSet<NodeId>) -> bool {
        let me = self.cluster.node;
        let streams = streams.iter().filter_map(|stream| self.coordinator.stream_of(*stream));
        let streams: Vec<StreamRef> = streams.filter(|it| it.view.has_to_copy(me)).collect();
        let mut done: BTreeMap<Generation, BTreeMap<NodeId, PeerCopy>> = BTreeMap::new();
        for node in told.iter().copied() {
            let before = streams.iter().filter(|stream| stream.view.before().has(node));
            let before: Vec<Generation> = before.map(|stream| stream.generation).collect();
            let copied = match node == me {
                // This node need not ask itself.
                true => before,
                // A replica that does not answer is asked again for each stream.
                false => self.repairer.take_over_idle(before, node).await.unwrap_or_default(),
            };
            for stream in copied {
                done.entry(stream).or_default().insert(node, PeerCopy::Whole);
            }
        }
        let copied = stream::iter(streams)
            .map(|stream| {
                let done = done.remove(&stream.generation).unwrap_or_default();
                self.copy_stream(stream, told, done)
            })
            .buffer_unordered(HANDOVER_STREAMS_AT_ONCE);
        copied.all(std::future::ready).await
    }

    /// Copies a stream from those of its replicas that are in `told` and not yet `done`. Returns whether
    /// nothing can be missing.
    async fn copy_stream(
        &self,
        stream: StreamRef,
        told: &BTreeSet<NodeId>,
        mut done: BTreeMap<NodeId, PeerCopy>,
    ) -> bool {
        let left = |node: &NodeId| told.contains(node) && !done.contains_key(node);
        let left: Vec<NodeId> = stream.view.before().replicas().into_iter().filter(left).collect();
        let is_idle = left.is_empty();
        // A replica that stays while others leave: the copy below fills the holes that this finds [R2].
        if !is_idle
            && stream.view.before().has(self.cluster.node)
            && let Err(error) = self.repairer.read_back(stream.generation).await
        {
            tracing::info!(?error, stream = %stream.generation, "a stream cannot be read back");
            return self.coordinator.stream_of(stream.generation).is_none();
        }
        for node in left {
            match self.repairer.take_over(&stream.anew(), node).await {
                Ok(copy) => drop(done.insert(node, copy)),
                Err(error) => {
                    let stream = stream.generation;
                    tracing::info!(%error, %node, %stream, "a stream is not copied yet");
                }
            }
        }
        let is_copied = self.repairer.is_all_copied(&stream, &done)
            && !self.awaits_repair(&stream, &done)
            && (is_idle || self.are_others_intact(&stream, told).await);
        // A stream that was deleted meanwhile needs no copies.
        is_copied || self.coordinator.stream_of(stream.generation).is_none()
    }

    /// Whether this node's copy is damaged, and can be repaired before its set of replicas shrinks [R2].
    fn awaits_repair(&self, stream: &StreamRef, copied: &BTreeMap<NodeId, PeerCopy>) -> bool {
        let [old, new] = stream.view.sets() else { return false };
        new.len() < old.len()
            && old.iter().all(|node| copied.contains_key(node))
            && self.coordinator.replica().damaged().has(stream.generation)
    }

    /// Before a new replica takes over from one that still responds, the replicas that stay read their copies back
    /// [R2]. Returns whether those that respond are intact.
    async fn are_others_intact(&self, stream: &StreamRef, responding: &BTreeSet<NodeId>) -> bool {
        let view = &stream.view;
        let [old, new] = view.sets() else { return true };
        let (staying, leaving): (Vec<NodeId>, Vec<NodeId>) = old
            .iter()
            .filter(|node| responding.contains(node))
            .partition(|node| new.contains(node));
        // The second phase only adds what was written during the first.
        let is_first_phase = view.deciding().len() == 1;
        if !is_first_phase || !view.is_new(self.cluster.node) || leaving.is_empty() {
            return true;
        }
        let read = staying.iter().map(|node| self.repairer.read_back_at(stream.generation, *node));
        join_all(read).await.into_iter().all(|is_intact| is_intact == Ok(true))
    }

    /// Reports in the layout that this node has copied all it had to. The last node to do so ends the
    /// phase.
    async fn say_copied(&self, version: u64) -> Result<(), String> {
        let me = self.cluster.node;
        let said = |seats: &Seats| {
            let is_said = seats.change.as_ref().is_none_or(|change| change.copied.contains(&me));
            if is_said { None } else { seats.copied_by(me) }
        };
        self.amend_layout(version, said).await
    }

    /// Replaces that version of the layout by what `amended` returns; `None`: there is nothing to change.
    /// Does nothing if the layout has another version by now.
    ///
    /// # Errors
    /// Why it could not be decided, for people.
    pub(crate) async fn amend_layout(
        &self,
        version: u64,
        amended: impl Fn(&Seats) -> Option<Seats>,
    ) -> Result<(), String> {
        let key = RecordKey::layout();
        for _ in 0..AMEND_TRIES {
            self.registers.confirm(&key).await.map_err(|error| error.to_string())?;
            let Some(record) = self.catalog.get(&key) else { break };
            let Value::Layout(seats) = &record.value else { break };
            let next = Some(seats).filter(|seats| seats.version == version).and_then(&amended);
            let Some(next) = next else { return Ok(()) };
            let draft =
                Draft { generation: ONCE, state: RecordState::Live, value: Value::Layout(next) };
            match self.registers.change(key.clone(), record.version, draft).await {
                Ok(_) => return Ok(()),
                Err(ChangeError::Conflict(_)) => {}
                Err(error) => return Err(error.to_string()),
            }
        }
        Err("others change the layout at the same time".to_owned())
    }
}
