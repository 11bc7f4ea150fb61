//! Asks the other members, before the node votes on anything, whether its folder is an older copy of
//! itself, and remembers their starts for them in turn. The rules are in `layout::starts` [R4, F14].

use super::birth::{beside, jittered};
use super::entrance::Entrance;
use super::identity;
use super::links::PeerLinks;
use super::parts::Parts;
use super::running::Born;
use super::start_error::{LOST, StartError};
use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tertulia_api::Readiness;
use tertulia_base::ids::NodeId;
use tertulia_base::limits;
use tertulia_base::seams::Rng;
use tertulia_metadata::Layouts;
use tertulia_net::rpc::{Callers, Class, Handler, Myself, NO_CLUSTER};
use tertulia_protocol::layout::starts::{NodeStart, Starts};
use tertulia_store::{Store, Table, WriteClass};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The kind of call by which a node asks what another remembers of it, and tells of its start. Nodes that
/// are in no cluster may make it too: until a node has the answer, it is in none.
pub(super) const STARTS_CALL: u16 = 101;

/// What a node says of itself. Only appended to.
#[derive(Debug, Serialize, Deserialize)]
struct StartNotice {
    node: NodeId,
    /// `None`: it only asks.
    start: Option<NodeStart>,
}

/// What another node answers.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct StartMemory {
    start: Option<NodeStart>,
    /// The node has lost its seat: that is decided.
    is_past: bool,
}

/// What this node remembers of the starts of the other members.
pub(super) struct MemberMemory {
    store: Store,
    layouts: Arc<Layouts>,
    known: Mutex<BTreeMap<NodeId, Known>>,
}

#[derive(Clone, Copy)]
struct Known {
    start: NodeStart,
    /// The start as it is on disk, where it outlasts a restart of this node.
    durable: Option<NodeStart>,
}

impl MemberMemory {
    /// Reads from the store what is remembered.
    ///
    /// # Errors
    /// When a row cannot be read.
    pub(super) fn open(store: Store, layouts: Arc<Layouts>) -> Result<Arc<Self>, StartError> {
        let mut known = BTreeMap::new();
        for node in layouts.now().seats.involved() {
            let row = store.get(Table::Node, &identity::start_key(node));
            if let Some(row) = row? {
                let start = identity::read_start(&row)?;
                known.insert(node, Known { start, durable: Some(start) });
            }
        }
        Ok(Arc::new(Self { store, layouts, known: Mutex::new(known) }))
    }

    /// Answers what is remembered of a node, after it has told of its start. `None`: that could not be made
    /// durable, or the node is no member.
    async fn hear(&self, told: StartNotice) -> Option<StartMemory> {
        let seats = &self.layouts.now().seats;
        if !seats.involves(told.node) {
            let is_past = seats.past.contains(&told.node);
            return is_past.then_some(StartMemory { start: None, is_past });
        }
        let remembered = |start| StartMemory { start, is_past: false };
        let now = {
            let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
            let before = known.get(&told.node).copied();
            let Some(start) = told.start else {
                return Some(remembered(before.map(|known| known.start)));
            };
            let start = NodeStart::remember(before.map(|known| known.start), start);
            let now = Known { start, durable: before.and_then(|known| known.durable) };
            known.insert(told.node, now);
            now
        };
        // The start is durable before it is answered: else the other node's folder could be replaced by an
        // older copy, unnoticed once this node has restarted.
        if now.durable != Some(now.start) {
            let row = identity::put_start(told.node, &now.start);
            let admission = self.store.admit(WriteClass::Reserve, row.bytes()).ok()?;
            // A greater number of commits alone is noted without counting as a commit that others have to
            // know: else two idle nodes would tell each other of new commits for ever.
            let is_same = now.durable.is_some_and(|durable| durable.is_same(&now.start));
            let written = match is_same {
                true => self.store.note(admission, vec![row]),
                false => self.store.submit(admission, vec![row]),
            };
            written.await.ok()?;
            let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(known) = known.get_mut(&told.node) {
                known.durable = Some(now.start);
            }
        }
        Some(remembered(Some(now.start)))
    }

    /// Answers the others.
    pub(super) fn handler(self: &Arc<Self>) -> Handler {
        let memory = self.clone();
        Arc::new(move |body, _left| {
            let memory = memory.clone();
            Box::pin(async move {
                let told = postcard::take_from_bytes::<StartNotice>(&body).ok()?.0;
                let answer = memory.hear(told).await?;
                postcard::to_stdvec(&answer).ok().map(Bytes::from)
            })
        })
    }
}

/// The answers of the nodes that answer in time.
struct StartReplies {
    /// The nodes that answered.
    by: BTreeSet<NodeId>,
    /// What each of them remembers of the node.
    starts: Vec<NodeStart>,
    /// How many of them are members: a newcomer remembers nothing yet.
    members: usize,
    /// One of them says that the node has lost its seat.
    is_past: bool,
}

/// Asks some of the others what they remember of `node`, and tells them of `start`.
async fn ask(
    (callers, layouts): (&Callers, &Layouts),
    node: NodeId,
    start: Option<NodeStart>,
    (time, is_asked): (Duration, impl Fn(&NodeId) -> bool),
) -> StartReplies {
    let told = postcard::to_stdvec(&StartNotice { node, start }).expect("a start always encodes");
    let told = Bytes::from(told);
    let now = layouts.now();
    let asking = now.others.iter().copied().filter(is_asked).map(|other| {
        let (caller, told) = (callers.get(other), told.clone());
        async move {
            let call = caller.call(Class::Control, STARTS_CALL, told, time);
            Some((other, postcard::from_bytes::<StartMemory>(&call.await.ok()?).ok()?))
        }
    });
    let heard: Vec<_> = join_all(asking).await.into_iter().flatten().collect();
    let members = heard.iter().filter(|(other, _)| now.seats.has(*other)).count();
    let is_past = heard.iter().any(|(_, it)| it.is_past);
    let by = heard.iter().map(|(other, _)| *other).collect();
    let starts = heard.into_iter().filter_map(|(_, it)| it.start).collect();
    StartReplies { by, starts, members, is_past }
}

/// Finds out whether the node may vote: asks a majority of the members what they remember of it, and tells
/// as many of this start. Waits for them as long as it takes, and answers their calls meanwhile. Members
/// that do not answer now are asked later, by [`Telling`].
///
/// # Errors
/// [`StartError::OlderCopy`], [`StartError::Replaced`]: it may not, ever again.
pub(super) async fn compare(
    parts: &Parts,
    born: &mut Born,
    entrance: &Entrance,
    links: &PeerLinks,
) -> Result<(), StartError> {
    if links.layouts.predates_its_seat() {
        return Err(StartError::OlderCopy { node: born.identity.node });
    }
    // A new node has nothing to forget, and without other members there is none to ask.
    if !links.layouts.votes() || links.layouts.is_alone() || born.is_fresh {
        return Ok(());
    }
    let me = Myself { cluster: NO_CLUSTER, ..links.me };
    let doors = links.doors_for_strangers(me, &entrance.spawn);
    let callers = links.callers(me, parts, &entrance.spawn);
    let enough = links.layouts.now().seats.len() / 2;
    let layouts = &links.layouts;
    let asking =
        Asking { born, callers, layouts, enough, ready: &entrance.ready, rng: &*parts.rng };
    beside(doors, &links.reach, asking.run()).await
}

struct Asking<'a> {
    born: &'a mut Born,
    callers: Callers,
    layouts: &'a Layouts,
    /// How many of the others make a majority with this node.
    enough: usize,
    ready: &'a tokio::sync::watch::Sender<Readiness>,
    rng: &'a dyn Rng,
}

impl Asking<'_> {
    async fn run(self) -> Result<(), StartError> {
        let node = self.born.identity.node;
        let (mut asked, mut pause) = (BTreeSet::new(), limits::BIRTH_PAUSE_MIN);
        loop {
            // A node that is told of this start forgets the one before, so it is asked about that one
            // first.
            let heard = self.ask(None, |other| !asked.contains(other)).await?;
            if heard.starts.iter().any(|heard| self.born.starts.lacks(heard)) {
                return Err(StartError::OlderCopy { node });
            }
            asked.extend(heard.by);
            let seats = &self.layouts.now().seats;
            let members = asked.iter().filter(|other| seats.has(**other)).count();
            if members >= self.enough {
                if self.born.has_lost {
                    return Err(StartError::OlderCopy { node });
                }
                let start = self.born.start;
                if !self.born.starts.knows(&start) {
                    self.born.starts.begin(start);
                    self.born.put(vec![identity::put_starts(&self.born.starts)]).await?;
                }
                let heard = self.ask(Some(start), |other| asked.contains(other)).await?;
                // Another process was faster, with another copy of this folder.
                if heard.starts.iter().any(|heard| !heard.is_same(&start)) {
                    return Err(StartError::OlderCopy { node });
                }
                if heard.members >= self.enough {
                    return Ok(());
                }
            }
            self.say(members);
            tokio::time::sleep(jittered(pause, self.rng)).await;
            pause = (pause * 2).min(limits::BIRTH_PAUSE_MAX);
        }
    }

    async fn ask(
        &self,
        start: Option<NodeStart>,
        is_asked: impl Fn(&NodeId) -> bool,
    ) -> Result<StartReplies, StartError> {
        let node = self.born.identity.node;
        let asked = (limits::BIRTH_ASK_TIME, is_asked);
        let heard = ask((&self.callers, self.layouts), node, start, asked).await;
        if heard.is_past { Err(StartError::Replaced { node }) } else { Ok(heard) }
    }

    fn say(&self, heard: usize) {
        let Self { enough, .. } = self;
        let why = format!(
            "it asks the other nodes what they remember of its last start; {heard} of them answer, \
             {enough} have to. {LOST}"
        );
        let next = Readiness::Starting(why);
        if *self.ready.borrow() != next {
            tracing::warn!(heard, enough, "too few of the other nodes answer to start");
            self.ready.send_replace(next);
        }
    }
}

/// Tells the others how far this start has come, so that they notice when its folder is replaced by an
/// older copy.
pub(super) struct Telling {
    node: NodeId,
    start: NodeStart,
    /// The starts that the others may know of.
    starts: Starts,
    store: Store,
    /// Cancelled when a later start of this node is under way elsewhere.
    displaced: CancellationToken,
}

impl Telling {
    /// Of a node whose folder knows of these starts; the last one is under way.
    pub(super) fn new(
        node: NodeId,
        (start, starts): (NodeStart, Starts),
        (store, displaced): (Store, CancellationToken),
    ) -> Self {
        Self { node, start, starts, store, displaced }
    }

    /// Worker: runs for ever, or until it hears that a later start of this node is under way elsewhere.
    /// Pauses while the node has no vote, or there are no other members.
    pub(super) async fn run(mut self, callers: Callers, layouts: Arc<Layouts>) {
        let mut asked = BTreeSet::new();
        loop {
            let version = layouts.now().seats.version;
            if layouts.predates_its_seat() {
                return self.end();
            }
            if !layouts.votes() || layouts.is_alone() {
                layouts.after(version).await;
                continue;
            }
            if !self.remembers().await {
                tokio::time::sleep(limits::START_TELL_PERIOD).await;
                continue;
            }
            let now = NodeStart { commit: self.store.last_word(), ..self.start };
            // A slow member must not delay the next report to the others: an older copy that is newer than
            // the last report goes unnoticed.
            let (period, began) = (limits::START_TELL_PERIOD, Instant::now());
            let others = (&callers, &*layouts);
            let is_asked = |other: &NodeId| asked.contains(other);
            let (heard, new) = tokio::join!(
                ask(others, self.node, Some(now), (period, is_asked)),
                // A member that was away when this node started may know that its folder is an older copy.
                ask(others, self.node, None, (period, |other: &NodeId| !is_asked(other))),
            );
            let is_older = |heard: &NodeStart| !heard.is_same(&now) && self.starts.lacks(heard);
            if heard.starts.iter().any(|heard| !heard.is_same(&now))
                || new.starts.iter().any(is_older)
            {
                return self.end();
            }
            if !new.by.is_empty() {
                // They are told of this start at once, not only after the next period.
                asked.extend(new.by);
                continue;
            }
            tokio::time::sleep_until(began + period).await;
        }
    }

    /// Ends the node: its folder is not the latest one.
    fn end(&self) {
        tracing::error!(
            "another process has started with a copy of this node's data folder, or this is an older one"
        );
        self.displaced.cancel();
    }

    /// Makes this start durable before any member is told of it. A node that became a member just now has
    /// not done that yet.
    async fn remembers(&mut self) -> bool {
        if self.starts.knows(&self.start) {
            return true;
        }
        let mut starts = self.starts.clone();
        starts.begin(self.start);
        let row = identity::put_starts(&starts);
        let Ok(admission) = self.store.admit(WriteClass::Reserve, row.bytes()) else {
            return false;
        };
        if self.store.submit(admission, vec![row]).await.is_err() {
            return false;
        }
        self.starts = starts;
        true
    }
}
