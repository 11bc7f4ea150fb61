//! Three replicas in one process: real stores, real RPC, a network in memory whose links can be
//! cut, held back and doubled.
//!
//! Sends, receives and settlements return only when each replica has got its request or missed it for good.
//! So the links alone decide what a replica knows, and the order in which threads run does not.

use super::fault_disk::{FaultDisk, SMALL_STORE};
use super::memory_net::MemoryNet;
use super::under_way::UnderWay;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tertulia_base::clock::{Clock, ServiceClock, SystemClock};
use tertulia_base::cluster_clock::ClusterClock;
use tertulia_base::hlc::{Hlc, HlcClock};
use tertulia_base::ids::{Boot, Generation, LinkId, NodeId, RequesterId, SubscriptionId, UserId};
use tertulia_base::rng::{Rng, SystemRng};
use tertulia_base::roster::Roster;
use tertulia_base::seams::{Net, Spawn, SystemSpawn};
use tertulia_metadata::layouts::InForce;
use tertulia_metadata::{Catalog, Draft, HomesParts, Layouts, Registers};
use tertulia_net::membership::Members;
use tertulia_net::rpc;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::{DedupKey, DedupWindow};
use tertulia_protocol::crdt::dot::{Dot, Origin};
use tertulia_protocol::layout::members::Layout;
use tertulia_protocol::layout::placement::Placement;
use tertulia_protocol::layout::seats::Seats;
use tertulia_protocol::message::envelope::{Body, Content, Envelope, Header};
use tertulia_protocol::op::{
    Answer, Closes, LeaseDot, LeaseOp, LeaseVote, OpHeader, Purpose, ReplicaRefusal, Reply,
    Request, Seal, SettleAction, SettleItem, StoreOp,
};
use tertulia_protocol::record::{
    Ending, Filter, Kind, Queue, RecordKey, RecordState, Topic, Value,
};
use tertulia_protocol::settings::QueueConfig;
use tertulia_protocol::stream::{MessageId, Place, SubscriptionSet};
use tertulia_replication::Replication;
use tertulia_replication::maintenance::Maintenance;
use tertulia_replication::maintenance::links::{Link as Road, Tells};
use tertulia_replication::operations::Operations;
use tertulia_replication::operations::browse::Browse;
use tertulia_replication::operations::browse::Seen;
use tertulia_replication::operations::purge::Redriven;
use tertulia_replication::operations::receive::{Delivery, Granted, ReceiveError, Wanted};
use tertulia_replication::operations::send::{Outgoing, Sender, Stored};
use tertulia_replication::operations::settle::Settled;
use tertulia_replication::operations::wait::Listening;
use tertulia_replication::operations::wire::{FORWARD_CALL, Forwarded, Forwardee};
use tertulia_replication::quorum::coordinator::{Coordinator, CoordinatorParts, StreamRef};
use tertulia_replication::quorum::deadline::Deadline;
use tertulia_replication::quorum::peers::{CallError, Peer, Peers, REPAIR_CALL, RemotePeer};
use tertulia_replication::repair::{PeerCopy, RepairAnswer, RepairRequest, Repairer};
use tertulia_replication::replica::damaged::Damaged;
use tertulia_replication::replica::stream_cell::Side;
use tertulia_replication::replica::timers::Timers;
use tertulia_replication::replica::{Replica, ReplicaParts};
use tertulia_replication::server::{forward_handler, repair_handler, replica_handlers};
use tertulia_security::keys::{ClusterSecret, DataKey, Keys};
use tertulia_store::{Row, RowOp, ScannedRow, Store, StoreOptions, Table, WriteClass};
use tokio::sync::{Notify, watch};

/// The machine's clocks, moved ahead by the time that a test lets pass, and the wall clock by its steps too.
#[derive(Default)]
struct Ahead(AtomicU64, AtomicU64);

impl Clock for Ahead {
    fn wall_ms(&self) -> u64 {
        SystemClock.wall_ms() + self.0.load(Ordering::SeqCst) + self.1.load(Ordering::SeqCst)
    }
    fn boottime_ms(&self) -> u64 {
        SystemClock.boottime_ms() + self.0.load(Ordering::SeqCst)
    }
    fn kernel_boot_id(&self) -> u64 {
        SystemClock.kernel_boot_id()
    }
}

/// A link to one replica, and its faults.
pub struct Link {
    peer: Mutex<Option<Arc<RemotePeer>>>,
    alive: AtomicBool,
    held: AtomicBool,
    doubled: AtomicBool,
    impostor: AtomicBool,
    answers_lost: AtomicBool,
    asked: AtomicUsize,
    /// The size of the largest repair request so far, in bytes.
    longest_question: AtomicUsize,
    changed: Notify,
    under_way: UnderWay,
}

impl Link {
    fn new(under_way: &UnderWay) -> Arc<Self> {
        Arc::new(Self {
            peer: Mutex::new(None),
            alive: AtomicBool::new(true),
            held: AtomicBool::new(false),
            doubled: AtomicBool::new(false),
            impostor: AtomicBool::new(false),
            answers_lost: AtomicBool::new(false),
            asked: AtomicUsize::new(0),
            longest_question: AtomicUsize::new(0),
            changed: Notify::new(),
            under_way: under_way.clone(),
        })
    }

    async fn until(&self, met: impl Fn() -> bool) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if met() {
                return;
            }
            changed.await;
        }
    }
}

struct LinkPeer(Arc<Link>);

impl Peer for LinkPeer {
    fn call(
        &self,
        request: Arc<Request>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, CallError>> {
        let link = self.0.clone();
        Box::pin(async move {
            // The replica is dead: the caller cannot know whether the request reached it.
            if !link.alive.load(Ordering::SeqCst) {
                return Err(CallError::Lost);
            }
            let peer = link.peer.lock().unwrap().clone().ok_or(CallError::NotAsked)?;
            let reply = link.under_way.count(peer.call(request.clone(), deadline)).await;
            link.asked.fetch_add(1, Ordering::SeqCst);
            link.changed.notify_waiters();
            if link.doubled.load(Ordering::SeqCst) {
                let again = peer.call(request, deadline).await?;
                // The first call stores the messages, the second one finds them: both must count as stored.
                let plain = |answer: &Answer| match answer {
                    Answer::Stored(votes) => format!("{} stored", votes.len()),
                    other => format!("{other:?}"),
                };
                assert_eq!(plain(&again.answer), plain(&reply.clone()?.answer));
            }
            link.until(|| !link.held.load(Ordering::SeqCst)).await;
            let mut reply = reply?;
            if link.impostor.load(Ordering::SeqCst) {
                reply.voter.node = NodeId(99);
            }
            Ok(reply)
        })
    }

    fn is_up(&self) -> bool {
        self.0.alive.load(Ordering::SeqCst)
    }

    fn ask(
        &self,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let link = self.0.clone();
        Box::pin(async move {
            if !link.alive.load(Ordering::SeqCst) {
                return Err(CallError::Lost);
            }
            let peer = link.peer.lock().unwrap().clone().ok_or(CallError::NotAsked)?;
            if kind == REPAIR_CALL {
                link.longest_question.fetch_max(body.len(), Ordering::SeqCst);
                link.changed.notify_waiters();
            }
            let answer = peer.ask(kind, body, deadline).await;
            if kind == FORWARD_CALL {
                link.asked.fetch_add(1, Ordering::SeqCst);
                link.changed.notify_waiters();
            }
            link.until(|| !link.held.load(Ordering::SeqCst)).await;
            if kind == FORWARD_CALL && link.answers_lost.swap(false, Ordering::SeqCst) {
                return Err(CallError::Lost);
            }
            answer
        })
    }
}

struct Member {
    registers: Arc<Registers>,
    replica: Arc<Replica>,
    coordinator: Arc<Coordinator>,
    repairer: Arc<Repairer>,
    operations: Arc<Operations>,
    maintenance: Arc<Maintenance>,
    /// The links to all nodes, by number; the one to itself is unused.
    links: Vec<Arc<Link>>,
    stream: StreamRef,
}

/// The cluster. Where no node is named, node 0 is the coordinator.
#[derive(Clone)]
pub struct Three(Arc<Inside>);

struct Inside {
    members: Vec<Member>,
    /// The queue's key.
    wrapped: Vec<u8>,
    ahead: Arc<Ahead>,
    disks: Vec<FaultDisk>,
    under_way: UnderWay,
}

const STREAM: Generation = Generation([3; 16]);

pub fn content(text: &str) -> Content {
    let content_type = "text/plain".to_owned();
    Content {
        body: Body::Text(text.to_owned()),
        content_type,
        attributes: BTreeMap::new(),
        routing_key: None,
        group: None,
        topic: None,
        died: None,
        traceparent: None,
    }
}

/// Records that each node decides alone: only messages are replicated in these tests.
fn registers_of_one(node: NodeId, store: &Store) -> Arc<Registers> {
    let catalog = Catalog::open(|table, from, to, most| store.scan(table, from, to, most));
    let registers = Registers::open(HomesParts {
        node,
        store: store.clone(),
        catalog: catalog.unwrap(),
        layouts: Layouts::first(node, &Layout::alone(node), true),
        callers: rpc::Callers::new(|node| panic!("node {node} decides no records here")),
        spawn: Arc::new(SystemSpawn),
        clock: ClusterClock::new(Arc::new(SystemClock)),
        rng: Arc::new(SystemRng),
        roster: Roster::new(Arc::new(SystemClock)),
        members: watch::channel(Members::new()).1,
    });
    registers.unwrap()
}

fn stamp() -> RowOp {
    RowOp::Put { table: Table::Node, key: b"stamp".to_vec(), tag: 1, bytes: vec![0] }
}

/// Puts the record of a queue with three replicas into the registers of one node.
pub async fn put_queue(
    registers: &Registers,
    generation: Generation,
    wrapped: &[u8],
    dedup_seconds: i32,
) {
    let config = QueueConfig { replicas: 3, dedup_seconds, ..QueueConfig::default() };
    let queue = Queue {
        owner: UserId([1; 16]),
        config,
        ending: Ending::No,
        data_key: wrapped.to_vec(),
        grants: BTreeMap::new(),
        created_ms: 0,
        updated_ms: 0,
        purges: 0,
    };
    let draft = Draft { generation, state: RecordState::Live, value: Value::Queue(queue) };
    registers.change(RecordKey::new(Kind::Queue, "q"), 0, draft).await.unwrap();
}

async fn put_topic(registers: &Registers, wrapped: &[u8]) {
    let topic = Topic {
        owner: UserId([1; 16]),
        config: Default::default(),
        ending: Ending::No,
        data_key: wrapped.to_vec(),
        grants: BTreeMap::new(),
        created_ms: 0,
        updated_ms: 0,
    };
    let draft = Draft { generation: STREAM, state: RecordState::Live, value: Value::Topic(topic) };
    registers.change(RecordKey::new(Kind::Topic, "t"), 0, draft).await.unwrap();
}

fn wanted(
    (reader, requester): (SubscriptionId, Option<RequesterId>),
    max: usize,
    duration_ms: u64,
) -> Wanted {
    Wanted {
        reader,
        holder: "bob".into(),
        requester,
        from_dead: false,
        max,
        bytes_max: 8 << 20,
        duration_ms,
        in_flight_max: 120_000,
        retention_ms: u64::MAX,
    }
}

impl Three {
    /// Three nodes, all of which replicate the stream.
    pub async fn start() -> Self {
        Self::of(3).await
    }

    /// `count` nodes, of which three replicate the stream.
    pub async fn of(count: u64) -> Self {
        Self::remembering(count, 600).await
    }

    /// `count` nodes, of which three replicate the stream, and remember keys for `dedup_seconds`.
    pub async fn remembering(count: u64, dedup_seconds: i32) -> Self {
        Self::made(count, async |registers, key| {
            put_queue(registers, STREAM, key, dedup_seconds).await;
        })
        .await
    }

    /// Three nodes, of which the last one does not have the queue's record.
    pub async fn unheard() -> Self {
        let told = AtomicUsize::new(0);
        Self::made(3, async |registers, key| {
            if told.fetch_add(1, Ordering::SeqCst) < 2 {
                put_queue(registers, STREAM, key, 600).await;
            }
        })
        .await
    }

    /// Gives a node the queue's record.
    pub async fn hear(&self, node: usize) {
        put_queue(&self.0.members[node].registers, STREAM, &self.0.wrapped, 600).await;
    }

    /// Notes that a node has to compare the stream with another one.
    pub fn differs(&self, node: usize, with: u64) {
        self.0.members[node].replica.unrepaired().note_for(NodeId(with), STREAM);
    }

    /// Whether a node has nothing left to compare with another.
    pub fn has_compared(&self, node: usize, with: u64) -> bool {
        self.0.members[node].replica.unrepaired().all_since(NodeId(with)).is_empty()
    }

    /// Three nodes whose stream is a topic.
    pub async fn topic() -> Self {
        Self::made(3, async |registers, key| put_topic(registers, key).await).await
    }

    async fn made(count: u64, put: impl AsyncFn(&Registers, &[u8])) -> Self {
        let (ahead, under_way) = (Arc::new(Ahead::default()), UnderWay::default());
        let (clock, rng): (Arc<dyn Clock>, Arc<dyn Rng>) = (ahead.clone(), Arc::new(SystemRng));
        let spawn: Arc<dyn Spawn> = Arc::new(SystemSpawn);
        let net = Arc::new(MemoryNet::default());
        let keys = Arc::new(Keys::derive(&ClusterSecret::generate(&*rng), "three"));
        let wrapped = keys.wrap(STREAM, &DataKey::generate(&*rng), &*rng);
        let nodes: Vec<NodeId> = (0..count).map(NodeId).collect();
        let layout = Layout { version: 1, slots: 256, members: nodes.iter().copied().collect() };
        let (mut members, mut disks) = (Vec::new(), Vec::new());
        for node in nodes.clone() {
            let disk = FaultDisk::new();
            let open = Store::open(Arc::new(disk.clone()), &SMALL_STORE).unwrap();
            let options = StoreOptions { reserve_bytes: 0, stamp: Arc::new(|_| stamp()) };
            let store = open.start(&*spawn, options, 0);
            let registers = registers_of_one(node, &store);
            let catalog = registers.catalog().clone();
            put(&registers, &wrapped).await;
            let service = Arc::new(ServiceClock::resume(clock.clone(), None));
            let lapses = Timers::new(service.clone());
            spawn.task(Box::pin(lapses.clone().run()));
            let hlc = Arc::new(HlcClock::new(clock.clone(), node, None));
            let (boot, spawn, store_of) = (Boot(1), Arc::new(under_way.clone()), store.clone());
            let layouts = Layouts::first(node, &layout, true);
            let parts = ReplicaParts {
                node,
                boot,
                store,
                catalog,
                service,
                hlc,
                spawn,
                lapses,
                layouts: layouts.clone(),
                streams_max: 2,
                damaged: Damaged::open(&store_of).unwrap(),
            };
            let replica = Replica::new(parts);
            let links: Vec<Arc<Link>> = nodes.iter().map(|_| Link::new(&under_way)).collect();
            let mut peers = Peers::new();
            for to in nodes.iter().copied().filter(|to| *to != node) {
                let at = usize::try_from(to.0).unwrap();
                peers.insert(to, Arc::new(LinkPeer(links[at].clone())) as Arc<dyn Peer>);
            }
            let parts = CoordinatorParts {
                replica: replica.clone(),
                peers,
                layouts,
                members: watch::channel(Members::new()).1,
                keys: keys.clone(),
                clock: ClusterClock::new(clock.clone()),
                rng: rng.clone(),
            };
            let rooms = Replication::new(parts);
            let Replication { coordinator, repairer, operations, maintenance } = rooms;
            let stream = coordinator.stream(STREAM, 1, &wrapped, 3).unwrap();
            disks.push(disk);
            members.push(Member {
                registers,
                replica,
                coordinator,
                repairer,
                operations,
                maintenance,
                links,
                stream,
            });
        }
        let three = Self(Arc::new(Inside { members, wrapped, ahead, disks, under_way }));
        for node in 0..nodes.len() {
            three.serve(node, &net, &spawn).await;
        }
        three
    }

    /// Serves a node's RPC at an address of the memory network, and connects the others to it.
    async fn serve(&self, node: usize, net: &Arc<MemoryNet>, spawn: &Arc<dyn Spawn>) {
        let at: SocketAddr = format!("127.0.0.1:{}", 7_000 + node).parse().unwrap();
        let listener = net.bind(at).await.unwrap();
        let Member { replica, operations, .. } = &self.0.members[node];
        let mut handlers = BTreeMap::from(replica_handlers(replica));
        handlers.insert(REPAIR_CALL, repair_handler(replica.clone()));
        handlers.insert(FORWARD_CALL, forward_handler(operations.clone()));
        let handlers = Arc::new(handlers);
        let serving = spawn.clone();
        spawn.task(Box::pin(async move {
            while let Ok((stream, _)) = listener.accept().await {
                serving.task(Box::pin(rpc::serve(
                    stream,
                    rpc::Class::Data,
                    handlers.clone(),
                    serving.clone(),
                )));
            }
        }));
        for (_, member) in self.0.members.iter().enumerate().filter(|(from, _)| *from != node) {
            let stream = net.connect(at).await.unwrap();
            let client = rpc::PeerClient::new(stream, rpc::Class::Data, &**spawn);
            *member.links[node].peer.lock().unwrap() = Some(Arc::new(RemotePeer::new(client)));
        }
    }

    /// Runs an operation, and waits for the requests that it leaves behind. Answers that are held back are
    /// not waited for.
    async fn finished<T>(&self, operation: impl Future<Output = T>) -> T {
        let outcome = operation.await;
        self.0.under_way.until_none().await;
        outcome
    }

    /// All links of a node, in both directions.
    fn links_of(&self, node: usize) -> impl Iterator<Item = &Arc<Link>> {
        let members = &self.0.members;
        members.iter().map(move |member| &member.links[node]).chain(&members[node].links)
    }

    pub fn kill(&self, node: usize) {
        self.links_of(node).for_each(|link| link.alive.store(false, Ordering::SeqCst));
    }

    /// Makes the links to and from a node work again.
    pub async fn revive(&self, node: usize) {
        self.0.under_way.until_none().await;
        self.links_of(node).for_each(|link| link.alive.store(true, Ordering::SeqCst));
    }

    /// Breaks the links between two nodes.
    pub fn cut(&self, a: usize, b: usize) {
        let members = &self.0.members;
        members[a].links[b].alive.store(false, Ordering::SeqCst);
        members[b].links[a].alive.store(false, Ordering::SeqCst);
    }

    /// From now on node 0 gets this node's answers under another node's id.
    pub fn replace(&self, node: usize) {
        self.0.members[0].links[node].impostor.store(true, Ordering::SeqCst);
    }

    /// Lets a node forget the keys whose window is over on all replicas.
    pub async fn retire(&self, node: usize) {
        self.0.members[node].maintenance.retire_keyed().await;
    }

    /// Lets a node remove what it would not keep under a layout without it. Returns from how many streams.
    pub async fn shed_without(&self, node: usize) -> usize {
        let Member { coordinator, repairer, .. } = &self.0.members[node];
        let now = coordinator.layouts().now();
        let others = now.seats.members().filter(|it| *it != NodeId(node as u64)).collect();
        let placement = Placement::new(&Seats::first(&Layout::first(others)));
        let next = InForce { placement: Arc::new(placement), ..(*now).clone() };
        repairer.shed(&next).await.unwrap()
    }

    /// Lets a node that rested and has returned remove what it may not keep. Returns from how many streams.
    pub async fn shed_as_back(&self, node: usize) -> usize {
        let Member { coordinator, repairer, .. } = &self.0.members[node];
        let now = coordinator.layouts().now();
        let mut seats = now.seats.clone();
        let seat = seats.seats.get_mut(&NodeId(node as u64)).unwrap();
        (seat.rests, seat.returns) = (true, seats.version);
        let placement = Arc::new(Placement::new(&seats));
        let next = InForce { placement, is_back: false, ..(*now).clone() };
        repairer.shed(&next).await.unwrap()
    }

    /// Whether a node knows the name of a message.
    pub async fn remembers(&self, node: usize, dot: Dot) -> bool {
        let cell = self.0.members[node].replica.cell(STREAM).await.unwrap();
        cell.decide(|stream| stream.is_known(dot))
    }

    /// Holds back the answers that `from` gets from `to`.
    pub fn hold_between(&self, from: usize, to: usize) {
        self.0.members[from].links[to].held.store(true, Ordering::SeqCst);
    }

    /// Loses the next answer of `to` to an operation that `from` forwards to it.
    pub fn lose_answers_between(&self, from: usize, to: usize) {
        self.0.members[from].links[to].answers_lost.store(true, Ordering::SeqCst);
    }

    pub fn let_go_between(&self, from: usize, to: usize) {
        let link = &self.0.members[from].links[to];
        link.held.store(false, Ordering::SeqCst);
        link.changed.notify_waiters();
    }

    /// Returns once `to` has answered `from` (the answer may still be held back).
    pub async fn asked_between(&self, from: usize, to: usize) {
        let link = &self.0.members[from].links[to];
        link.until(|| link.asked.load(Ordering::SeqCst) > 0).await;
    }

    pub fn hold(&self, node: usize) {
        self.hold_between(0, node);
    }

    pub fn let_go(&self, node: usize) {
        self.let_go_between(0, node);
    }

    pub fn double_answers(&self, node: usize) {
        self.0.members[0].links[node].doubled.store(true, Ordering::SeqCst);
    }

    /// Returns once the node has answered node 0 (its answer may still be held back).
    pub async fn asked(&self, node: usize) {
        self.asked_between(0, node).await;
    }

    /// Lets time pass at all nodes at once.
    pub fn pass(&self, time: Duration) {
        let ms = u64::try_from(time.as_millis()).unwrap();
        self.0.ahead.0.fetch_add(ms, Ordering::SeqCst);
    }

    /// Steps the wall clocks of all nodes forward.
    pub fn step_wall_clocks(&self, step: Duration) {
        self.0.ahead.1.fetch_add(u64::try_from(step.as_millis()).unwrap(), Ordering::SeqCst);
    }

    /// Repairs the stream of a node from another one.
    pub async fn catch_up(&self, node: usize, from: u64) {
        let member = &self.0.members[node];
        member.repairer.catch_up(&member.stream.anew(), NodeId(from)).await.unwrap();
    }

    /// Lets a node take the stream over from other nodes, as in a change of the layout. Returns whether it
    /// is sure to have all messages then.
    pub async fn take_over(&self, node: usize, from: &[usize]) -> bool {
        let Member { repairer, stream, .. } = &self.0.members[node];
        let mut copies = BTreeMap::from([(NodeId(node as u64), PeerCopy::Whole)]);
        for other in from.iter().map(|other| NodeId(*other as u64)) {
            copies.insert(other, repairer.take_over(&stream.anew(), other).await.unwrap());
        }
        repairer.is_all_copied(stream, &copies)
    }

    /// The size of the largest repair request from one node to another, in bytes.
    pub fn longest_question(&self, from: usize, to: usize) -> usize {
        self.0.members[from].links[to].longest_question.load(Ordering::SeqCst)
    }

    /// Returns once `from` has sent a repair request to `to`.
    pub async fn compared_between(&self, from: usize, to: usize) {
        let link = &self.0.members[from].links[to];
        link.until(|| link.longest_question.load(Ordering::SeqCst) > 0).await;
    }

    /// Starts the repair workers of all nodes.
    pub fn start_repair(&self) {
        for member in &self.0.members {
            let roster = Roster::new(Arc::new(SystemClock));
            tokio::spawn(member.maintenance.clone().run_repair(roster));
        }
    }

    /// Breaks one link, in one direction.
    pub fn deafen(&self, from: usize, to: usize) {
        self.0.members[from].links[to].alive.store(false, Ordering::SeqCst);
    }

    /// Lets a node check all its grants, whatever their age.
    pub async fn check_grants(&self, node: usize) {
        self.finished(self.0.members[node].maintenance.check_grants(Duration::ZERO)).await;
    }

    /// Cuts all message rows on a node's disk in half.
    pub async fn damage(&self, node: usize) {
        self.damage_in(node, Table::Messages).await;
    }

    /// The parts of a node, for tests that call them directly.
    pub fn parts(&self, node: usize) -> (&Arc<Replica>, &Arc<Maintenance>, StreamRef) {
        let Member { replica, maintenance, stream, .. } = &self.0.members[node];
        (replica, maintenance, stream.anew())
    }

    /// Whether a node's disk fails to read payloads.
    pub fn fail_reads(&self, node: usize, fail: bool) {
        self.0.disks[node].fail_journal_reads(fail);
    }

    /// Fills the disk of a node to the last byte, or makes room again.
    pub fn fill(&self, node: usize, is_full: bool) {
        self.0.disks[node].set_cap(is_full.then_some(0));
    }

    /// Whether a node knows that its disk is full.
    pub fn is_full(&self, node: usize) -> bool {
        self.0.members[node].replica.store().is_full()
    }

    /// Damages a table on a node's disk and unloads the stream. Returns whether the table had any rows.
    pub async fn read_damaged(&self, node: usize, table: Table) -> bool {
        let count = self.damage_in(node, table).await;
        self.unload(node);
        count > 0
    }

    /// Drops the stream from a node's memory: the next request loads it from the disk.
    pub fn unload(&self, node: usize) {
        self.0.members[node].replica.forget(STREAM);
    }

    /// Lets a replica lose its message rows, and notice that its copy is damaged.
    pub async fn lose_messages(&self, node: usize) {
        self.lose_rows(node, Table::Messages).await;
        self.mark_damaged(node).await;
    }

    /// Deletes all rows of a node's table. Returns how many there were.
    pub async fn lose_rows(&self, node: usize, table: Table) -> usize {
        let store = self.0.members[node].replica.store();
        let rows = store.keys(table, Bound::Unbounded, Bound::Unbounded, 100).unwrap();
        let ops: Vec<_> = rows.into_iter().map(|(key, _)| RowOp::Delete { table, key }).collect();
        let (count, bytes) = (ops.len(), ops.iter().map(RowOp::bytes).sum());
        store.submit(store.admit(WriteClass::Reserve, bytes).unwrap(), ops).await.unwrap();
        count
    }

    /// Lets one node have another one read its messages back. Returns whether they are intact.
    pub async fn read_back(&self, node: usize, other: usize) -> bool {
        self.0.members[node].repairer.read_back_at(STREAM, NodeId(other as u64)).await.unwrap()
    }

    /// Damages a replica's meta row, and lets it run into that.
    pub async fn mark_damaged(&self, node: usize) {
        assert!(self.read_damaged(node, Table::Streams).await);
        assert!(self.0.members[node].replica.cell(STREAM).await.is_err());
    }

    /// Takes a damaged replica through all steps of its repair.
    pub async fn refill(&self, node: usize) {
        assert!(!self.renew(node).await, "its earlier votes may still be under way");
        self.pass(tertulia_base::limits::OPERATION_TIME + Duration::from_secs(1));
        assert!(self.renew(node).await, "it is repaired");
    }

    /// Lets a node take the next step in repairing its damaged streams. Returns whether none is left.
    pub async fn renew(&self, node: usize) -> bool {
        let Member { repairer, replica, .. } = &self.0.members[node];
        repairer.refill_damaged().await;
        replica.damaged().is_empty()
    }

    /// Cuts all rows of a node's table in half. Returns how many there are.
    async fn damage_in(&self, node: usize, table: Table) -> usize {
        let store = self.0.members[node].replica.store();
        let rows = store.scan(table, Bound::Unbounded, Bound::Unbounded, 100).unwrap();
        let halved = |(key, row): ScannedRow| {
            let Row { tag, bytes } = row.unwrap();
            let bytes = bytes[..bytes.len() / 2].to_vec();
            RowOp::Put { table, key, tag, bytes }
        };
        let ops: Vec<RowOp> = rows.into_iter().map(halved).collect();
        let bytes = ops.iter().map(RowOp::bytes).sum();
        let admission = store.admit(WriteClass::Reserve, bytes).unwrap();
        let count = ops.len();
        store.submit(admission, ops).await.unwrap();
        count
    }

    /// Notes at a node that a message's payload does not open.
    pub async fn note_hole(&self, node: usize, place: Place) -> bool {
        let cell = self.0.members[node].replica.cell(STREAM).await.unwrap();
        cell.decide(|stream| stream.note_hole(place))
    }

    /// How many messages are under lease at one replica.
    pub async fn leased(&self, node: usize) -> usize {
        let cell = self.0.members[node].replica.cell(STREAM).await.unwrap();
        cell.decide(|stream| stream.in_flight(SubscriptionId::QUEUE))
    }

    /// How many holes a node has.
    pub async fn holes(&self, node: usize) -> usize {
        let cell = self.0.members[node].replica.cell(STREAM).await.unwrap();
        cell.decide(|stream| stream.count_holes())
    }

    /// Leases a message at one replica only, like a coordinator that dies before it has asked the others.
    pub async fn lease_only_at(&self, node: usize, place: Place, duration_ms: u64) -> LeaseVote {
        let Member { replica, stream, .. } = &self.0.members[node];
        let op = LeaseOp {
            header: stream.header(),
            reader: SubscriptionId::QUEUE,
            requester: RequesterId([9; 16]),
            holder: "nobody".into(),
            purpose: Purpose::Deliver,
            counter: 1,
            duration_ms,
            dots: vec![LeaseDot::bare(place)],
            failures: Vec::new(),
        };
        match replica.handle(&Request::Lease(op)).await.unwrap().answer {
            Answer::Leased(votes) => votes[0],
            other => panic!("{other:?}"),
        }
    }

    /// The nodes that replicate the stream, in preference order, and the other nodes.
    pub fn sides(&self) -> (Vec<usize>, Vec<usize>) {
        let replicas: Vec<usize> = self.0.members[0]
            .stream
            .view
            .replicas()
            .iter()
            .map(|node| usize::try_from(node.0).unwrap())
            .collect();
        let rest = (0..self.0.members.len()).filter(|node| !replicas.contains(node)).collect();
        (replicas, rest)
    }

    /// Listens for messages at a node.
    pub async fn listening_at(&self, node: usize) -> Listening {
        let Member { operations, stream, .. } = &self.0.members[node];
        operations.listen(&stream.anew(), SubscriptionId::QUEUE, Side::Ready).await.unwrap()
    }

    /// Looks up a message through a node.
    pub async fn find_at(&self, node: usize, id: MessageId) -> Option<Seen> {
        let Member { operations, stream, .. } = &self.0.members[node];
        operations.find(&stream.anew(), SubscriptionId::QUEUE, id, u64::MAX).await.unwrap()
    }

    /// The leases that a node finds on a message.
    pub async fn running_leases_at(
        &self,
        node: usize,
        dot: Dot,
    ) -> Vec<tertulia_protocol::lease::Attempt> {
        let Member { operations, stream, .. } = &self.0.members[node];
        operations.running_leases(&stream.anew(), SubscriptionId::QUEUE, dot).await.unwrap()
    }

    /// Redrives dead letters through a node.
    pub async fn redrive_at(&self, node: usize, max: usize) -> Redriven {
        let Member { operations, stream, .. } = &self.0.members[node];
        self.finished(operations.redrive(&stream.anew(), SubscriptionId::QUEUE, max)).await.unwrap()
    }

    /// Removes a message through a node.
    pub async fn remove_at(&self, node: usize, id: MessageId) -> Settled {
        let Member { operations, stream, .. } = &self.0.members[node];
        self.finished(operations.remove(&stream.anew(), SubscriptionId::QUEUE, id)).await
    }

    pub async fn purge_at(&self, node: usize) -> Result<Option<u64>, ReplicaRefusal> {
        self.purge_as(node, SubscriptionId::QUEUE).await
    }

    pub async fn purge_as(
        &self,
        node: usize,
        reader: SubscriptionId,
    ) -> Result<Option<u64>, ReplicaRefusal> {
        let Member { operations, stream, .. } = &self.0.members[node];
        self.finished(operations.purge(&stream.anew(), reader)).await
    }

    /// The digest of the stream at each node.
    pub async fn digests(&self) -> Vec<u64> {
        let mut digests = Vec::new();
        for member in &self.0.members {
            let cell = member.replica.cell(STREAM).await.unwrap();
            digests.push(member.replica.digest(&cell));
        }
        digests
    }

    pub async fn send(&self, text: &str, all: bool) -> Stored {
        self.send_at(0, Outgoing::plain(content(text)), all).await
    }

    pub async fn send_at(&self, node: usize, message: Outgoing, all: bool) -> Stored {
        let sender = Sender { id: UserId([1; 16]), name: "alice".into() };
        let Member { operations, stream, .. } = &self.0.members[node];
        self.finished(operations.store(&stream.anew(), &sender, vec![message], all)).await.remove(0)
    }

    /// Has a node coordinate a send itself, as after a failover, even if it has a key or a group.
    pub async fn coordinate_at(&self, node: usize, message: Outgoing) -> Stored {
        let sender = Sender { id: UserId([1; 16]), name: "alice".into() };
        let (operations, stream) = (&self.0.members[node].operations, self.forwarded_to(node));
        self.finished(operations.store(&stream, &sender, vec![message], false)).await.remove(0)
    }

    /// The stream of an operation that was forwarded to a node, and so runs there.
    fn forwarded_to(&self, node: usize) -> StreamRef {
        let deadline = Deadline::handed_on(Duration::from_secs(60));
        StreamRef { deadline, ..self.0.members[node].stream.clone() }
    }

    /// Has node 0 coordinate a send of another user. It does not wait for the replicas beyond a majority.
    pub async fn send_by(&self, user: u8, message: Outgoing) -> Stored {
        let sender = Sender { id: UserId([user; 16]), name: format!("user-{user}") };
        let (operations, stream) = (&self.0.members[0].operations, self.forwarded_to(0));
        operations.store(&stream, &sender, vec![message], false).await.remove(0)
    }

    pub async fn send_all_at(&self, node: usize, messages: Vec<Outgoing>) {
        let sender = Sender { id: UserId([1; 16]), name: "alice".into() };
        let Member { operations, stream, .. } = &self.0.members[node];
        let stored =
            self.finished(operations.store(&stream.anew(), &sender, messages, false)).await;
        assert!(stored.iter().all(|stored| matches!(stored, Stored::Done { .. })), "{stored:?}");
    }

    pub async fn receive(&self, max: usize, lease_ms: u64) -> Result<Vec<Delivery>, ReceiveError> {
        self.receive_at(0, max, lease_ms).await
    }

    pub async fn receive_at(
        &self,
        node: usize,
        max: usize,
        lease_ms: u64,
    ) -> Result<Vec<Delivery>, ReceiveError> {
        self.receive_as(node, (SubscriptionId::QUEUE, None), max, lease_ms).await
    }

    /// Receives under an idempotency key.
    pub async fn receive_keyed_at(
        &self,
        node: usize,
        max: usize,
        lease_ms: u64,
    ) -> Result<Vec<Delivery>, ReceiveError> {
        let requester = Some(RequesterId([7; 16]));
        self.receive_as(node, (SubscriptionId::QUEUE, requester), max, lease_ms).await
    }

    /// Forwards a receive to a node after its sender has given up and withdrawn it at all replicas.
    pub async fn receive_in_vain_at(&self, node: usize) -> Result<Vec<Delivery>, ReceiveError> {
        let requester = RequesterId([8; 16]);
        for Member { replica, stream, .. } in &self.0.members {
            let given_up = Request::Withdraw(stream.header(), SubscriptionId::QUEUE, requester);
            let told = replica.handle(&given_up).await.unwrap().answer;
            assert!(matches!(told, Answer::Disowned(_)), "{told:?}");
        }
        let target = postcard::to_stdvec(&(STREAM, 1_u64)).unwrap();
        let target = postcard::from_bytes(&target).unwrap();
        let wanted = wanted((SubscriptionId::QUEUE, None), 1, 60_000);
        let operation = Forwarded::Receive(target, wanted, requester);
        let from = (node + 1) % self.0.members.len();
        let link = LinkPeer(self.0.members[from].links[node].clone());
        let body = postcard::to_stdvec(&operation).unwrap().into();
        let done = link.ask(FORWARD_CALL, body, Duration::from_secs(10)).await.unwrap();
        match postcard::from_bytes(&done).unwrap() {
            Forwardee::Received(received) => received,
            other => panic!("{other:?}"),
        }
    }

    /// Receives for a subscription of the topic.
    pub async fn read_at(&self, node: usize, reader: SubscriptionId) -> Vec<Delivery> {
        self.receive_as(node, (reader, None), 10, 5_000).await.unwrap()
    }

    /// Puts a set of subscriptions without filters into force.
    pub async fn put_set_at(&self, node: usize, version: u64, readers: &[SubscriptionId]) {
        let filters = readers.iter().map(|id| (*id, Filter::default())).collect();
        let Member { operations, stream, .. } = &self.0.members[node];
        let set = SubscriptionSet { version, filters, ..SubscriptionSet::default() };
        self.finished(operations.put_set(&stream.anew(), &set)).await.unwrap();
    }

    async fn receive_as(
        &self,
        node: usize,
        (reader, requester): (SubscriptionId, Option<RequesterId>),
        max: usize,
        lease_ms: u64,
    ) -> Result<Vec<Delivery>, ReceiveError> {
        Ok(self.granted_at(node, (reader, requester), max, lease_ms).await?.hand_over())
    }

    async fn granted_at(
        &self,
        node: usize,
        (reader, requester): (SubscriptionId, Option<RequesterId>),
        max: usize,
        lease_ms: u64,
    ) -> Result<Granted, ReceiveError> {
        let Member { operations, stream, .. } = &self.0.members[node];
        self.finished(
            operations.try_receive(&stream.anew(), &wanted((reader, requester), max, lease_ms)),
        )
        .await
    }

    /// Receives one message with `auto_ack`, while the node is cut off from the others: the outcome of the
    /// acknowledgement is unknown.
    pub async fn receive_cut_off_at(&self, node: usize) -> Vec<Delivery> {
        let reader = (SubscriptionId::QUEUE, None);
        let mut granted = self.granted_at(node, reader, 1, 5_000).await.unwrap();
        assert_eq!(granted.deliveries.len(), 1);
        self.kill(node);
        let ack = granted.deliveries[0].lease.item(SettleAction::Ack);
        let settled = self.settle_at(node, ack, false).await;
        assert_eq!(settled, Settled::Unknown);
        granted.keep_settled(&[settled]);
        granted.hand_over()
    }

    /// A link from the queue to itself.
    fn road_of(&self, node: usize) -> Road {
        let stream = &self.0.members[node].stream;
        Road {
            id: LinkId([5; 16]),
            source: stream.anew(),
            reader: SubscriptionId::QUEUE,
            target: stream.anew(),
            tells: Tells::Topic("t".into()),
        }
    }

    /// Browses all messages through a node. Returns how many are shown.
    pub async fn browse_at(&self, node: usize) -> Result<usize, ReplicaRefusal> {
        let Member { operations, stream, .. } = &self.0.members[node];
        let browse = Browse {
            only_dead_letters: false,
            state: None,
            after: None,
            limit: 100,
            bytes_max: 1 << 20,
        };
        let seen = operations.browse(&stream.anew(), SubscriptionId::QUEUE, browse, 600_000).await;
        seen.map(|seen| seen.items.len())
    }

    /// Moves all messages that were sent without a key along that link, through a node.
    pub async fn forward_at(&self, node: usize) -> Result<usize, ReplicaRefusal> {
        self.forward_some_at(node, |dot| matches!(dot, Dot::Minted { .. })).await
    }

    /// Moves the messages that `which` selects along that link, through a node.
    pub async fn forward_some_at(
        &self,
        node: usize,
        which: impl Fn(Dot) -> bool,
    ) -> Result<usize, ReplicaRefusal> {
        let (maintenance, link) = (&self.0.members[node].maintenance, self.road_of(node));
        let (mut places, _) = maintenance.movable(&link, None, 100).await?;
        places.retain(|(_, dot)| which(*dot));
        self.finished(maintenance.forward(&link, places)).await
    }

    /// Closes the gaps in the numbers of the linked copies, through a node.
    pub async fn close_gaps_at(&self, node: usize) {
        let (maintenance, link) = (&self.0.members[node].maintenance, self.road_of(node));
        maintenance.close_gaps(&link).await.expect("all replicas answer");
    }

    /// How many intervals of linked copies are in each node's context.
    pub async fn intervals(&self) -> Vec<usize> {
        let mut intervals = Vec::new();
        for member in &self.0.members {
            let context =
                member.replica.cell(STREAM).await.unwrap().decide(|s| s.summary(0).context);
            let of = |origin| context.gaps(origin, u64::MAX).count();
            intervals.push(context.origins().filter(|it| it.route.is_some()).map(of).sum());
        }
        intervals
    }

    /// How many origins (a node and its boot number) are in each replica's context.
    pub async fn lives(&self) -> Vec<usize> {
        let mut lives = Vec::new();
        for member in &self.0.members {
            let cell = member.replica.cell(STREAM).await.unwrap();
            lives.push(cell.decide(|stream| stream.summary(0).context.origins().count()));
        }
        lives
    }

    /// Lets a node fold the origins that ended, and have no messages left, into one entry.
    pub async fn end_lives_at(&self, node: usize) -> Option<()> {
        let Member { maintenance, stream, .. } = &self.0.members[node];
        maintenance.end_lives(&stream.anew()).await
    }

    /// Receives, and waits for the notification that messages are ready.
    pub async fn received_within(
        &self,
        within: Duration,
        max: usize,
        lease_ms: u64,
    ) -> Vec<Delivery> {
        let Member { operations, stream, .. } = &self.0.members[0];
        let listening =
            operations.listen(&stream.anew(), SubscriptionId::QUEUE, Side::Ready).await.unwrap();
        let wait = async {
            loop {
                let news = listening.bell().notified();
                tokio::pin!(news);
                news.as_mut().enable();
                match self.receive(max, lease_ms).await {
                    Ok(got) if !got.is_empty() => return got,
                    Ok(_) => news.await,
                    Err(error) => panic!("{error:?}"),
                }
            }
        };
        tokio::time::timeout(within, wait).await.expect("a message becomes ready in time")
    }

    pub async fn settle(&self, item: SettleItem, late: bool) -> Settled {
        self.settle_at(0, item, late).await
    }

    pub async fn settle_at(&self, node: usize, item: SettleItem, late: bool) -> Settled {
        let Member { operations, stream, .. } = &self.0.members[node];
        self.finished(operations.settle(&stream.anew(), SubscriptionId::QUEUE, vec![item], late))
            .await[0]
    }

    /// Settles one message for a subscription of the topic.
    pub async fn settle_as(
        &self,
        node: usize,
        reader: SubscriptionId,
        item: SettleItem,
    ) -> Settled {
        let Member { operations, stream, .. } = &self.0.members[node];
        self.finished(operations.settle(&stream.anew(), reader, vec![item], false)).await[0]
    }

    /// The answers of `node` when `from` asks it for evidence about the stream.
    pub async fn evidence_of(&self, from: usize, node: usize) -> Vec<RepairAnswer> {
        let requests = [
            RepairRequest::Compare(NodeId(from as u64), vec![(STREAM, 1)]),
            RepairRequest::Summary(STREAM),
            RepairRequest::Settled(STREAM, Vec::new()),
            RepairRequest::Pull(STREAM, DotSet::new(), None),
        ];
        let peer = LinkPeer(self.0.members[from].links[node].clone());
        let mut answers = Vec::new();
        for request in requests {
            let body = postcard::to_stdvec(&request).unwrap().into();
            let answer = peer.ask(REPAIR_CALL, body, Duration::from_secs(5)).await.unwrap();
            answers.push(postcard::from_bytes(&answer).unwrap());
        }
        answers
    }

    /// Makes a node believe that all messages up to a number, of another node's boot, are done with.
    pub async fn believe(&self, node: usize, (of, boot): (usize, u64), up_to: u64) {
        let cell = self.0.members[node].replica.cell(STREAM).await.unwrap();
        cell.decide(|stream| {
            let mut told = stream.summary(0);
            let (node, boot) = (NodeId(of as u64), Boot(boot));
            told.context.insert_range(Origin { route: None, node, boot }, 1, up_to);
            stream.merge_settled(&told, 0);
        });
    }

    /// Gives a node the next version of the stream's record, with the same content.
    pub async fn renew_at(&self, node: usize) {
        self.change_at(node, |_| ()).await;
    }

    /// Makes a node believe that all nodes replicate the queue.
    pub async fn replicate_at(&self, node: usize) {
        let all = i32::try_from(self.0.members.len()).unwrap();
        self.change_at(node, |queue| queue.config.replicas = all).await;
    }

    async fn change_at(&self, node: usize, change: impl Fn(&mut Queue)) {
        let registers = &self.0.members[node].registers;
        let key = RecordKey::new(Kind::Queue, "q");
        let record = registers.catalog().get(&key).unwrap();
        let mut value = record.value.clone();
        if let Value::Queue(queue) = &mut value {
            change(queue);
        }
        let draft = Draft { generation: record.generation, state: record.state, value };
        registers.change(key, record.version, draft).await.unwrap();
    }

    /// Seals one replica against requests that name the first version of the stream's record.
    pub async fn seal_at(&self, node: usize) {
        let Member { replica, stream, .. } = &self.0.members[node];
        let seal = Seal { record_version: 1, closes: Closes::All, name: "q".into() };
        let sealed = replica.handle(&Request::Seal(stream.header(), seal)).await.unwrap();
        assert_eq!(sealed.answer, Answer::Sealed);
    }

    /// Sends through a node that knows `record_version` of the stream's record.
    pub async fn send_as_of(&self, node: usize, record_version: u64, text: &str) -> Stored {
        let sender = Sender { id: UserId([1; 16]), name: "alice".into() };
        let Member { operations, stream, .. } = &self.0.members[node];
        let stream = StreamRef { record_version, ..stream.anew() };
        let messages = vec![Outgoing::plain(content(text))];
        self.finished(operations.store(&stream, &sender, messages, false)).await.remove(0)
    }

    /// The answer of one replica to a request to store a message of this name.
    pub async fn store_only_at(&self, node: usize, dot: Dot) -> Answer {
        let header = self.0.members[node].stream.header();
        self.store_of_at(node, header, dot).await
    }

    /// Stores a message under a key at one node only.
    pub async fn occupy_key_at(&self, node: usize, key: DedupKey) {
        let Member { replica, stream, .. } = &self.0.members[node];
        let window = DedupWindow::new(key, SystemClock.wall_ms(), 600_000);
        let Request::Store(mut op) =
            store_request(stream.header(), Dot::Keyed(window.name(&[0; 32])))
        else {
            unreachable!()
        };
        Arc::make_mut(&mut op.envelopes[0]).header.dedup = Some(window);
        replica.handle(&Request::Store(op)).await.unwrap();
    }

    /// Asks a node to store a message in a stream without a record. Returns the answer, and how many messages
    /// the node then has on its disk.
    pub async fn store_unknown_at(&self, node: usize, dot: Dot) -> (Answer, usize) {
        let Member { replica, stream, .. } = &self.0.members[node];
        let header = OpHeader { stream: Generation([9; 16]), ..stream.header() };
        let answer = self.store_of_at(node, header, dot).await;
        let all = (Bound::Unbounded, Bound::Unbounded);
        (answer, replica.store().keys(Table::Messages, all.0, all.1, 10).unwrap().len())
    }

    async fn store_of_at(&self, node: usize, of: OpHeader, dot: Dot) -> Answer {
        self.0.members[node].replica.handle(&store_request(of, dot)).await.unwrap().answer
    }

    /// Has node 0 ask another node, as a spare, to store a message. Returns the answer, and how many messages
    /// that node has on its disk when the answer comes.
    pub async fn store_at_spare(&self, node: usize, dot: Dot) -> (Answer, usize) {
        let Member { replica, stream, .. } = &self.0.members[node];
        let peer = self.0.members[0].links[node].peer.lock().unwrap().clone().unwrap();
        let request = Arc::new(store_request(stream.header(), dot));
        let reply = peer.call_as_spare(request, Duration::from_secs(10)).await.unwrap();
        let stored = replica.store().keys(Table::Messages, Bound::Unbounded, Bound::Unbounded, 10);
        (reply.answer, stored.unwrap().len())
    }

    /// Seals the stream for sends through a node, and counts its messages.
    pub async fn close_and_count_at(&self, node: usize) -> Option<u64> {
        let Member { coordinator, stream, .. } = &self.0.members[node];
        let record_version = stream.header().record_version;
        let seal = Seal { record_version, closes: Closes::Sends, name: "q".into() };
        self.finished(coordinator.census(&stream.anew(), Some(seal))).await
    }

    /// The answer of one replica to a request that changes nothing.
    pub async fn census_at(&self, node: usize) -> Answer {
        let Member { replica, stream, .. } = &self.0.members[node];
        replica.handle(&Request::Census(stream.header())).await.unwrap().answer
    }

    /// How many messages one replica has.
    pub async fn count(&self, node: usize) -> u64 {
        let request = Request::Census(self.0.members[node].stream.header());
        match self.0.members[node].replica.handle(&request).await.unwrap().answer {
            Answer::Counted(count) => count,
            // The node is no replica and refuses to answer, so its copy is read directly.
            Answer::Refused(ReplicaRefusal::NotMember) => {
                let cell = self.0.members[node].replica.cell(STREAM).await.unwrap();
                cell.decide(|stream| stream.count())
            }
            other => panic!("{other:?}"),
        }
    }
}

/// A request to store one message, whose payload does not open.
fn store_request(of: OpHeader, dot: Dot) -> Request {
    let hlc = Hlc { wall_ms: SystemClock.wall_ms(), logical: 0, node: NodeId(0) };
    let header = Header::plain((hlc, dot), UserId([1; 16]), [0; 32]);
    let envelope =
        Arc::new(Envelope { header, nonce: [0; 12], sealed: vec![1].into(), original: None });
    Request::Store(StoreOp { header: of, envelopes: vec![envelope], closed: DotSet::new() })
}
