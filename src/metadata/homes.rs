//! The homes of records, which are their acceptors: which nodes decide what, how they are asked, and how
//! fresh this node's copy is [R42, F3].

use super::acceptor::Acceptors;
use super::catalog::Catalog;
use super::changelog::Feed;
use super::layouts::Layouts;
use super::learner::Learning;
use super::registers::{ChangeError, RegistersOpenError};
use super::version_floor::Floors;
use super::wire::{Named, Question, RECORDS_CALL, RegisterReply, Version};
use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tertulia_base::cluster_clock::ClusterClock;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::limits::{FRESH_TIME, REGISTER_CALL_TIME};
use tertulia_base::roster::Roster;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_base::seams::{Clock, Rng, Spawn};
use tertulia_net::membership::Members;
use tertulia_net::rpc::{Callers, Class};
use tertulia_protocol::layout::view::{View, ViewId};
use tertulia_protocol::quorum;
use tertulia_protocol::record::{Kind, Record, RecordKey, Value};
use tertulia_store::Store;
use tokio::sync::{Notify, mpsc, oneshot, watch};

/// What a node's registers are made of.
pub struct HomesParts {
    /// This node.
    pub node: NodeId,
    /// The node's store.
    pub store: Store,
    /// Its copy of the decided records, as the store has them.
    pub catalog: Arc<Catalog>,
    /// Which nodes decide what, and in which view this node votes.
    pub layouts: Arc<Layouts>,
    /// The other nodes.
    pub callers: Callers,
    /// Runs tasks; they end with the node.
    pub spawn: Arc<dyn Spawn>,
    /// The cluster clock; it is told what the other members' clocks show.
    pub clock: Arc<ClusterClock>,
    /// Random numbers: for back-off, and for the id of this run's feed.
    pub rng: Arc<dyn Rng>,
    /// The node's workers.
    pub roster: Arc<Roster>,
    /// The members as gossip knows them, each with a digest of its records.
    pub members: watch::Receiver<Members>,
}

/// The homes of all records, as this node sees them.
pub(super) struct Homes {
    pub(super) parts: HomesParts,
    pub(super) acceptors: Arc<Acceptors>,
    pub(super) learning: Arc<Learning>,
    pub(super) floors: Arc<Floors>,
    /// What changed here since the start, for other nodes that ask.
    pub(super) feed: Arc<Feed>,
    /// The greatest counter of a ballot met so far.
    pub(super) counter: AtomicU64,
    /// Locks on records that are being changed here: one change runs after the other.
    pub(super) turns: super::key_lock::KeyLocks,
    /// Names that this node was told to forget and could not, as a write about them was under way. The
    /// other members have forgotten them, so this node has to try again by itself.
    pub(super) left: Mutex<BTreeSet<Version>>,
    /// When this node last heard all that each other member knew.
    heard: Mutex<LastHeard>,
    /// Notified when `heard` changes.
    hears: Notify,
    /// The latest layout version that has reached every node, also those that have left by it. A node that
    /// it has not reached has heard nothing for so long that it trusts none of its records.
    pub(super) known_layout: AtomicU64,
    pub(super) listener: OnceLock<super::notices::RecordListener>,
}

/// When this node last heard all that each member knew: the time (boottime, ms) before it asked.
#[derive(Default)]
pub(super) struct LastHeard {
    asked_ms: BTreeMap<NodeId, u64>,
    /// The earliest of these times, if all other members are among them; with the layout that lists them.
    all: Option<(ViewId, u64)>,
    /// The time since which this node has heard from so many members that one of them is in every majority;
    /// with the layout that lists them.
    enough: Option<(ViewId, u64)>,
}

/// The reply of one home; `None`: none that can be counted.
pub(super) type HomeReply = (NodeId, Option<RegisterReply>);

impl Homes {
    pub(super) fn open(parts: HomesParts) -> Result<Arc<Self>, RegistersOpenError> {
        let feed = Arc::new(Feed::new((*parts.rng).u64()));
        let (store, floors) = (&parts.store, Arc::new(Floors::open(&parts.store)?));
        Ok(Arc::new(Self {
            acceptors: Acceptors::new(store.clone(), parts.spawn.clone(), floors.clone()),
            learning: Arc::new(Learning::new(
                store.clone(),
                parts.catalog.clone(),
                feed.clone(),
                parts.layouts.clone(),
            )),
            floors,
            feed,
            counter: AtomicU64::new(0),
            turns: super::key_lock::KeyLocks::default(),
            left: Mutex::default(),
            heard: Mutex::default(),
            hears: Notify::new(),
            known_layout: AtomicU64::new(1),
            listener: OnceLock::new(),
            parts,
        }))
    }

    /// Whether this node is a member. One that is only about to join knows too little yet.
    pub(super) fn is_member(&self) -> bool {
        self.parts.layouts.has_seat()
    }

    /// The homes of a record: placed like a stream, by its name. The next layout is decided by all members
    /// of the one in force, without the nodes that are about to join: so the members can always take a
    /// change back.
    pub(super) fn view_of(&self, key: &RecordKey) -> View {
        let now = self.parts.layouts.now();
        if key.kind == Kind::Layout {
            return now.placement.members().clone().decided_before();
        }
        let hash = Sha256::new().chain_update(super::rows::row_key(key)).finalize();
        let name: [u8; 16] = hash[..16].try_into().expect("16 of 32 bytes");
        now.placement.homes_of(Generation(name))
    }

    /// The homes of which a majority has to accept a record. A layout with new seats also needs a majority
    /// of the new members: they decide the layout after it, and have to find this one.
    pub(super) fn accepting(&self, view: &View, record: &Record) -> View {
        let seats = &self.parts.layouts.now().seats.seats;
        match &record.value {
            Value::Layout(next) if next.seats != *seats => view.clone().decided_by_all(),
            _ => view.clone(),
        }
    }

    fn heard(&self) -> MutexGuard<'_, LastHeard> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that this node has heard all that a member knew at the time `asked_ms`.
    pub(super) fn has_heard(&self, member: NodeId, asked_ms: u64) {
        let now = self.parts.layouts.now();
        let mut heard = self.heard();
        heard.asked_ms.insert(member, asked_ms);
        let earliest = now.others.iter().map(|other| heard.asked_ms.get(other).copied()).min();
        heard.all = earliest.flatten().map(|earliest| (now.id, earliest));
        let mut latest: Vec<(u64, NodeId)> =
            heard.asked_ms.iter().map(|(node, asked_ms)| (*asked_ms, *node)).collect();
        latest.sort_unstable_by(|a, b| b.cmp(a));
        let mut by = BTreeSet::from([self.parts.node]);
        let enough = latest.into_iter().find(|(_, node)| {
            by.insert(*node);
            quorum::covers(now.placement.members(), &by)
        });
        heard.enough = enough.map(|(asked_ms, _)| (now.id, asked_ms));
        drop(heard);
        self.hears.notify_waiters();
    }

    fn is_recent(&self, asked_ms: u64) -> bool {
        let fresh_ms = u64::try_from(FRESH_TIME.as_millis()).unwrap_or(u64::MAX);
        self.parts.clock.boottime_ms().saturating_sub(asked_ms) < fresh_ms
    }

    /// Whether this node must have heard of any layout that has been in force for [`FRESH_TIME`]. By a
    /// later one a record may have other homes, and revocations there do not wait for nodes that have left.
    pub(super) fn is_layout_fresh(&self) -> bool {
        let (enough, now) = (self.heard().enough, self.parts.layouts.now());
        let is_now = |(layout, asked_ms)| layout == now.id && self.is_recent(asked_ms);
        // Every request asks this, so the usual case is fast: enough members were heard of late.
        (enough.is_some_and(is_now) && self.is_member()) || self.is_fresh(now.placement.members())
    }

    /// Whether this node's copy of a record can be believed: see [`Homes::is_fresh`]. Usually all other
    /// members were heard of late, and the record's homes need not be looked up.
    pub(super) fn is_fresh_on(&self, key: &RecordKey) -> bool {
        let (heard_all, now) = (self.heard().all, self.parts.layouts.now());
        let is_now = |(layout, asked_ms)| layout == now.id && self.is_recent(asked_ms);
        let has_heard_all = now.others.is_empty() || heard_all.is_some_and(is_now);
        let is_heard = || self.is_layout_fresh() && self.is_fresh(&self.view_of(key));
        (has_heard_all && self.is_member()) || is_heard()
    }

    /// Whether this node knows every revocation that was decided more than [`FRESH_TIME`] ago: it has heard
    /// from so many homes of the record that one of them is in every majority. Revocations do not wait for
    /// a node that is no member, so such a node is never fresh.
    pub(super) fn is_fresh(&self, view: &View) -> bool {
        if !rule_on(Rule::IsolatedNodesTrustNothing) {
            return true;
        }
        self.is_member() && self.has_heard_out(view, |asked_ms| self.is_recent(asked_ms))
    }

    /// Whether this node has heard from one home of every majority, asked at a time that `counts` accepts.
    fn has_heard_out(&self, view: &View, counts: impl Fn(u64) -> bool) -> bool {
        let heard = self.heard();
        let homes = view.replicas().into_iter().filter(|home| {
            let asked_ms = heard.asked_ms.get(home).copied();
            *home == self.parts.node || asked_ms.is_some_and(&counts)
        });
        quorum::covers(view, &homes.collect())
    }

    /// Whether this node's copy of every record can be believed: see [`Homes::is_fresh`].
    pub(super) fn is_fresh_everywhere(&self) -> bool {
        self.parts.layouts.now().placement.homes().all(|view| self.is_fresh(&view))
    }

    /// Returns once what this node knows of every record can be believed.
    pub(super) async fn until_fresh(&self) {
        loop {
            let hears = self.hears.notified();
            if self.is_fresh_everywhere() {
                return;
            }
            hears.await;
        }
    }

    /// Returns once this node has heard again from every member that seems alive, and of every record from
    /// so many homes that it knows what was decided before the call.
    pub(super) async fn until_heard_anew(&self) {
        let since_ms = self.parts.clock.boottime_ms();
        loop {
            let hears = self.hears.notified();
            let layout = self.parts.layouts.now();
            let is_heard = |other: &NodeId| {
                let asked_ms = self.heard().asked_ms.get(other).copied();
                asked_ms.is_some_and(|asked_ms| asked_ms >= since_ms)
            };
            let anew = |view: View| self.has_heard_out(&view, |asked_ms| asked_ms >= since_ms);
            if self.parts.layouts.others().iter().all(|it| is_heard(it) || !self.is_up(*it))
                && layout.placement.homes().all(anew)
            {
                return;
            }
            hears.await;
        }
    }

    /// Whether so many members seem alive that this node learns the layout in force by hearing from them.
    pub(super) fn reaches_enough(&self) -> bool {
        let now = self.parts.layouts.now();
        let view = now.placement.members();
        let here = |home: &NodeId| *home == self.parts.node || self.is_up(*home);
        quorum::covers(view, &view.replicas().into_iter().filter(here).collect())
    }

    /// Whether this node is the first of a record's homes that seems alive: that one cleans the record up.
    pub(super) fn minds(&self, key: &RecordKey) -> bool {
        let lives = |home: &NodeId| *home == self.parts.node || self.is_up(*home);
        self.view_of(key).replicas().into_iter().find(lives) == Some(self.parts.node)
    }

    /// A greater counter than any met so far. The wall clock only saves rounds: no decision depends on it.
    pub(super) fn next_counter(&self) -> u64 {
        let now = self.parts.clock.wall_ms();
        let last = self.counter.fetch_max(now, Ordering::SeqCst).max(now);
        self.counter.fetch_max(last + 1, Ordering::SeqCst).max(last + 1)
    }

    /// Asks all homes of a record at once. The calls go on to their end even if the caller stops waiting.
    pub(super) fn ask_homes(
        self: &Arc<Self>,
        view: &View,
        question: &Question,
    ) -> mpsc::Receiver<HomeReply> {
        self.ask_all(&view.replicas(), question, REGISTER_CALL_TIME)
    }

    /// Asks several nodes at once.
    pub(super) fn ask_all(
        self: &Arc<Self>,
        nodes: &[NodeId],
        question: &Question,
        deadline: Duration,
    ) -> mpsc::Receiver<HomeReply> {
        let (answers, receiver) = mpsc::channel(nodes.len().max(1));
        let body: Bytes = encode(question).into();
        for node in nodes.iter().copied() {
            let (homes, answers) = (Arc::clone(self), answers.clone());
            let (question, body) = (question.clone(), body.clone());
            self.parts.spawn.task(Box::pin(async move {
                let reply = if node == homes.parts.node {
                    Some(homes.answer(question).await)
                } else {
                    homes.ask_encoded(node, body, deadline).await
                };
                let _ = answers.send((node, reply)).await;
            }));
        }
        receiver
    }

    /// Asks one other node.
    pub(super) async fn ask(&self, node: NodeId, question: &Question) -> Option<RegisterReply> {
        self.ask_encoded(node, encode(question).into(), REGISTER_CALL_TIME).await
    }

    async fn ask_encoded(
        &self,
        node: NodeId,
        body: Bytes,
        deadline: Duration,
    ) -> Option<RegisterReply> {
        let caller = self.parts.callers.get(node);
        let answer = caller.call(Class::Control, RECORDS_CALL, body, deadline).await.ok()?;
        postcard::from_bytes(&answer).ok()
    }

    /// The other members, and the nodes that are about to join.
    pub(super) fn others(&self) -> Vec<NodeId> {
        self.parts.layouts.now().others.iter().copied().collect()
    }

    /// Whether that member seems alive, so that it can be expected to answer.
    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.parts.callers.get(node).is_up()
    }

    /// Takes over records that are decided for certain. Records that other nodes report go through
    /// [`Homes::learn_told`].
    ///
    /// # Errors
    /// As the store says.
    pub(super) async fn learn(&self, records: Vec<Named>) -> Result<(), ChangeError> {
        let is_known = |(key, record): &Named| {
            self.parts.catalog.get(key).is_some_and(|held| held.version >= record.version)
        };
        // What is in the catalog is durable.
        if records.iter().all(is_known) {
            return Ok(());
        }
        let learning = Arc::clone(&self.learning);
        let learnt = self.to_the_end(async move { learning.learn(records).await }).await;
        learnt.unwrap_or(Err(ChangeError::Unknown))
    }

    /// Runs `work` to its end even if the caller stops waiting; `None`: the node stops.
    pub(super) async fn to_the_end<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let (done, ended) = oneshot::channel();
        self.parts.spawn.task(Box::pin(async move {
            let _ = done.send(work.await);
        }));
        ended.await.ok()
    }
}

fn encode(question: &Question) -> Vec<u8> {
    postcard::to_stdvec(question).expect("a question has no part that postcard refuses")
}
