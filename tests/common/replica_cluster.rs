//! Three in-process replicas with real stores and real RPC, on an in-memory network whose links can
//! be cut, delayed or made to duplicate requests.
//!
//! Sends, receives and settlements return only after each replica has either received its request
//! or permanently missed it. A replica's state therefore depends only on the links, not on thread
//! scheduling.

use super::fault_disk::{FaultDisk, SMALL_STORE};
use super::in_flight::InFlight;
use super::memory_net::MemoryNet;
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
use tertulia_base::env::{Net, Spawn, SystemSpawn};
use tertulia_base::hlc::{Hlc, HlcClock};
use tertulia_base::ids::{
    Generation, Incarnation, LinkId, NodeId, RequesterId, SubscriptionId, UserId,
};
use tertulia_base::memory::{IndexLimits, MemoryPlan};
use tertulia_base::rng::{Rng, SystemRng};
use tertulia_base::scheduler::Turn;
use tertulia_base::tasks::TaskRunner;
use tertulia_metadata::layouts::ActiveLayout;
use tertulia_metadata::{Catalog, Draft, Layouts, Registers, RegistersDeps};
use tertulia_net::health::HealthTracker;
use tertulia_net::membership::Members;
use tertulia_net::rpc;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::{DedupKey, DedupWindow};
use tertulia_protocol::crdt::dot::{Dot, Origin};
use tertulia_protocol::layout::changes::LayoutCommand;
use tertulia_protocol::layout::members::InitialLayout;
use tertulia_protocol::layout::placement::Placement;
use tertulia_protocol::layout::versions::Layout;
use tertulia_protocol::message::envelope::{Body, ClearFields, Content, Envelope, Header};
use tertulia_protocol::message::format::Format;
use tertulia_protocol::op::{
    LeaseDot, LeaseOp, LeaseVote, OpHeader, Purpose, Reasons, ReplicaError, Request, Response,
    Round, RoundResponse, RoundVote, Seal, SealScope, SettleAction, SettleItem, SettleOp, StoreOp,
};
use tertulia_protocol::record::{
    DeletionState, Filter, Kind, Queue, QueueInit, Record, RecordKey, RecordState, TopicInit, Value,
};
use tertulia_protocol::settings::QueueConfig;
use tertulia_protocol::stream::{
    ChangesQuery, DedupEntry, KeyedSummary, MessageId, Position, ReaderFilter, SubscriptionSet,
};
use tertulia_replication::Replication;
use tertulia_replication::maintenance::Maintenance;
use tertulia_replication::maintenance::link_backlog::LinkBacklog;
use tertulia_replication::maintenance::links::{Link as DeliveryLink, Provenance};
use tertulia_replication::maintenance::message_cache::MessageCache;
use tertulia_replication::operations::Operations;
use tertulia_replication::operations::admin::browse::BrowseOptions;
use tertulia_replication::operations::admin::browse::MessageSnapshot;
use tertulia_replication::operations::admin::purge::PurgeOutcome;
use tertulia_replication::operations::admin::redrive::RedriveResult;
use tertulia_replication::operations::admin::subscribe::Backfill;
use tertulia_replication::operations::receive::carried_acks::CarriedAcks;
use tertulia_replication::operations::receive::wait::MessageListener;
use tertulia_replication::operations::receive::{
    Delivery, LeasedBatch, ReceiveError, ReceiveOptions,
};
use tertulia_replication::operations::send::{NewMessage, Sender, StoreOutcome};
use tertulia_replication::operations::settle::SettleOutcome;
use tertulia_replication::operations::wire::{FORWARD_CALL, ForwardRequest, ForwardResult};
use tertulia_replication::quorum::coordinator::{Coordinator, CoordinatorDeps, StreamRef};
use tertulia_replication::quorum::deadline::Deadline;
use tertulia_replication::quorum::peers::{
    CallError, EncodedRound, Peer, Peers, REPAIR_CALL, RemotePeer, Role,
};
use tertulia_replication::repair::{
    RepairError, RepairRequest, RepairResponse, Repairer, SourceCompleteness,
};
use tertulia_replication::replica::budget::MemoryBudget;
use tertulia_replication::replica::corruption::CorruptionTracker;
use tertulia_replication::replica::stream_cell::Side;
use tertulia_replication::replica::timers::Timers;
use tertulia_replication::replica::{Replica, ReplicaDeps};
use tertulia_replication::server::{forward_handler, repair_handler, replica_handlers};
use tertulia_security::{ClusterSecret, DataKey, Keys};
use tertulia_store::{Row, RowOp, ScannedRow, Store, StoreOptions, Table, WriteClass};
use tokio::sync::{Notify, watch};

/// The system clock, with injected faults.
#[derive(Default)]
struct OffsetClock {
    offset_ms: AtomicU64,
    /// An additional offset of the wall clock.
    wall_offset_ms: AtomicU64,
    /// Whether the next read of the wall clock panics.
    panics_once: AtomicBool,
}

impl Clock for OffsetClock {
    fn wall_ms(&self) -> u64 {
        assert!(!self.panics_once.swap(false, Ordering::SeqCst), "this panic is expected");
        SystemClock.wall_ms()
            + self.offset_ms.load(Ordering::SeqCst)
            + self.wall_offset_ms.load(Ordering::SeqCst)
    }
    fn boottime_ms(&self) -> u64 {
        SystemClock.boottime_ms() + self.offset_ms.load(Ordering::SeqCst)
    }
    fn kernel_boot_id(&self) -> u64 {
        SystemClock.kernel_boot_id()
    }
}

/// A link to one replica, with its injected faults.
pub struct Link {
    peer: Mutex<Option<Arc<RemotePeer>>>,
    is_up: AtomicBool,
    is_held: AtomicBool,
    is_duplicating: AtomicBool,
    is_spoofed: AtomicBool,
    drops_next_response: AtomicBool,
    vote_delay: Mutex<Duration>,
    response_count: AtomicUsize,
    /// The size of the largest repair request so far, in bytes.
    max_repair_bytes: AtomicUsize,
    /// The size of each completed repair call, including its response.
    repair_calls: Mutex<Vec<usize>>,
    is_repair_held: AtomicBool,
    changed: Notify,
    in_flight: InFlight,
}

impl Link {
    fn new(in_flight: &InFlight) -> Arc<Self> {
        Arc::new(Self {
            peer: Mutex::new(None),
            is_up: AtomicBool::new(true),
            is_held: AtomicBool::new(false),
            is_duplicating: AtomicBool::new(false),
            is_spoofed: AtomicBool::new(false),
            drops_next_response: AtomicBool::new(false),
            vote_delay: Mutex::default(),
            response_count: AtomicUsize::new(0),
            max_repair_bytes: AtomicUsize::new(0),
            repair_calls: Mutex::default(),
            is_repair_held: AtomicBool::new(false),
            changed: Notify::new(),
            in_flight: in_flight.clone(),
        })
    }

    async fn wait_until(&self, condition: impl Fn() -> bool) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if condition() {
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
        round: EncodedRound,
        _: Role,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<RoundResponse, CallError>> {
        let link = self.0.clone();
        Box::pin(async move {
            // The replica is down, and the caller cannot know whether the request reached it.
            if !link.is_up.load(Ordering::SeqCst) {
                return Err(CallError::Lost);
            }
            let peer = link.peer.lock().unwrap().clone().ok_or(CallError::NotSent)?;
            let reply =
                link.in_flight.track(peer.call(round.clone(), Role::Needed, deadline)).await;
            link.response_count.fetch_add(1, Ordering::SeqCst);
            link.changed.notify_waiters();
            if link.is_duplicating.load(Ordering::SeqCst) {
                let second = peer.call(round, Role::Needed, deadline).await?;
                // The first call stores the messages and the second finds them already stored. Both
                // must report success.
                let summarize = |vote: &RoundVote| match vote {
                    RoundVote::Cast(Response::Stored(votes)) => format!("{} stored", votes.len()),
                    other => format!("{other:?}"),
                };
                let [first, second] = [reply.clone()?, second]
                    .map(|it| it.votes.iter().map(summarize).collect::<Vec<_>>());
                assert_eq!(first, second);
            }
            link.wait_until(|| !link.is_held.load(Ordering::SeqCst)).await;
            let delay = *link.vote_delay.lock().unwrap();
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            let mut reply = reply?;
            if link.is_spoofed.load(Ordering::SeqCst) {
                reply.voter = NodeId(99);
            }
            Ok(reply)
        })
    }

    fn is_up(&self) -> bool {
        self.0.is_up.load(Ordering::SeqCst)
    }

    fn call_raw(
        &self,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let link = self.0.clone();
        Box::pin(async move {
            if !link.is_up.load(Ordering::SeqCst) {
                return Err(CallError::Lost);
            }
            let peer = link.peer.lock().unwrap().clone().ok_or(CallError::NotSent)?;
            if kind == REPAIR_CALL {
                link.max_repair_bytes.fetch_max(body.len(), Ordering::SeqCst);
                link.changed.notify_waiters();
            }
            let request_bytes = body.len();
            let result = peer.call_raw(kind, body, deadline).await;
            if kind == REPAIR_CALL {
                let bytes = request_bytes + result.as_ref().map_or(0, Bytes::len);
                link.repair_calls.lock().unwrap().push(bytes);
                link.wait_until(|| !link.is_repair_held.load(Ordering::SeqCst)).await;
            }
            if kind == FORWARD_CALL {
                link.response_count.fetch_add(1, Ordering::SeqCst);
                link.changed.notify_waiters();
            }
            link.wait_until(|| !link.is_held.load(Ordering::SeqCst)).await;
            if kind == FORWARD_CALL && link.drops_next_response.swap(false, Ordering::SeqCst) {
                return Err(CallError::Lost);
            }
            result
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
    /// The links to all nodes, by index. The link to this node itself is unused.
    links: Vec<Arc<Link>>,
    stream: StreamRef,
    clock: Arc<ClusterClock>,
}

/// The parts of one node that tests call directly.
pub struct Components<'a> {
    pub replica: &'a Arc<Replica>,
    pub maintenance: &'a Arc<Maintenance>,
    pub stream: StreamRef,
}

/// A cluster of replicas. A method with the suffix `_at` runs on the given node. Methods that take
/// no node use node 0 as the coordinator.
#[derive(Clone)]
pub struct ReplicaCluster(Arc<Inner>);

struct Inner {
    members: Vec<Member>,
    /// The queue's wrapped data key.
    wrapped_key: Vec<u8>,
    offset_clock: Arc<OffsetClock>,
    disks: Vec<FaultDisk>,
    in_flight: InFlight,
}

const STREAM: Generation = Generation([3; 16]);

pub fn content(text: &str) -> Content {
    Content { content_type: "text/plain".to_owned(), ..Content::new(Body::Text(text.to_owned())) }
}

/// Opens single-node registers, because these tests replicate only messages, not metadata.
fn single_node_registers(node: NodeId, store: &Store) -> Arc<Registers> {
    let catalog = Catalog::open(|table, from, to, limit| store.scan(table, from, to, limit));
    let registers = Registers::open(RegistersDeps {
        node,
        store: store.clone(),
        catalog: catalog.unwrap(),
        layouts: Layouts::initial(node, &InitialLayout::single_node(node), true),
        rpc_clients: rpc::ClientPool::new(|node| panic!("unexpected metadata call to node {node}")),
        spawn: Arc::new(SystemSpawn),
        clock: ClusterClock::new(Arc::new(SystemClock)),
        rng: Arc::new(SystemRng),
        tasks: TaskRunner::system(),
        members: watch::channel(Members::new()).1,
    });
    registers.unwrap()
}

fn stamp_row() -> RowOp {
    RowOp::Put { table: Table::Node, key: b"stamp".to_vec().into(), tag: 1, bytes: vec![0].into() }
}

/// Writes the record of a queue with three replicas to one node's registers.
pub async fn put_queue(
    registers: &Registers,
    generation: Generation,
    wrapped_key: &[u8],
    dedup_window_seconds: i32,
) {
    let config = QueueConfig { replicas: 3, dedup_window_seconds, ..QueueConfig::default() };
    put_queue_with(registers, generation, wrapped_key, config).await;
}

async fn put_queue_with(
    registers: &Registers,
    generation: Generation,
    wrapped_key: &[u8],
    config: QueueConfig,
) {
    let queue = QueueInit {
        owner: UserId([1; 16]),
        config,
        deletion: DeletionState::NotRequested,
        data_key: wrapped_key.to_vec(),
        grants: BTreeMap::new(),
        created_ms: 0,
        updated_ms: 0,
        purges: 0,
        renewals: 0,
        tags: BTreeMap::new(),
        move_tasks: Default::default(),
        webhook: None,
    }
    .build();
    let draft = Draft { generation, state: RecordState::Live, value: Value::Queue(queue) };
    registers.change(RecordKey::new(Kind::Queue, "q"), 0, draft).await.unwrap();
}

async fn put_topic(registers: &Registers, wrapped_key: &[u8]) {
    let topic = TopicInit {
        owner: UserId([1; 16]),
        config: Default::default(),
        deletion: DeletionState::NotRequested,
        data_key: wrapped_key.to_vec(),
        grants: BTreeMap::new(),
        created_ms: 0,
        updated_ms: 0,
        keep_epoch: 0,
    }
    .build();
    let draft = Draft { generation: STREAM, state: RecordState::Live, value: Value::Topic(topic) };
    registers.change(RecordKey::new(Kind::Topic, "t"), 0, draft).await.unwrap();
}

fn receive_options(
    reader: SubscriptionId,
    requester: Option<RequesterId>,
    max: usize,
    duration_ms: u64,
) -> ReceiveOptions {
    ReceiveOptions {
        reader,
        holder: "bob".into(),
        requester,
        from_dead: false,
        max,
        max_per_group: 1,
        bytes_max: 8 << 20,
        duration_ms,
        in_flight_max: 120_000,
        retention_ms: u64::MAX,
    }
}

impl ReplicaCluster {
    /// Starts three nodes, all of which replicate the stream.
    pub async fn start() -> Self {
        Self::with_nodes(3).await
    }

    /// Starts `count` nodes, three of which replicate the stream.
    pub async fn with_nodes(count: u64) -> Self {
        Self::with_dedup_window(count, 600).await
    }

    /// Starts `count` nodes, three of which replicate the stream, with the given deduplication
    /// window.
    pub async fn with_dedup_window(count: u64, dedup_window_seconds: i32) -> Self {
        Self::build(count, async |registers, key| {
            put_queue(registers, STREAM, key, dedup_window_seconds).await;
        })
        .await
    }

    /// Starts `count` nodes, three of which replicate a queue that delivers each group in order.
    pub async fn with_ordered_queue(count: u64) -> Self {
        Self::build(count, async |registers, key| {
            let ordering = tertulia_protocol::settings::Ordering::Group;
            let config = QueueConfig { replicas: 3, ordering, ..QueueConfig::default() };
            put_queue_with(registers, STREAM, key, config).await;
        })
        .await
    }

    /// Starts three nodes, the last of which lacks the queue's record.
    pub async fn with_missing_record() -> Self {
        let calls = AtomicUsize::new(0);
        Self::build(3, async |registers, key| {
            if calls.fetch_add(1, Ordering::SeqCst) < 2 {
                put_queue(registers, STREAM, key, 600).await;
            }
        })
        .await
    }

    /// Writes the queue's record on a node.
    pub async fn add_record(&self, node: usize) {
        put_queue(&self.0.members[node].registers, STREAM, &self.0.wrapped_key, 600).await;
    }

    /// Frees the queue's name on a node and drops its rows, as the deletion task does.
    pub async fn delete_queue_at(&self, node: usize) {
        let Member { registers, repairer, coordinator, .. } = &self.0.members[node];
        let free = Draft { generation: STREAM, state: RecordState::Free, value: Value::Empty };
        registers.change(RecordKey::new(Kind::Queue, "q"), 1, free).await.unwrap();
        repairer.drop_rows(STREAM).await.unwrap();
        coordinator.forget(STREAM);
    }

    /// Queues a repair of the stream between a node and a peer.
    pub fn queue_repair(&self, node: usize, peer: u64) {
        self.0.members[node].replica.repair_queue().push_for(NodeId(peer), STREAM);
    }

    /// Returns whether a node has no repairs pending with a peer.
    pub fn is_repair_done(&self, node: usize, peer: u64) -> bool {
        self.0.members[node].replica.repair_queue().due_times(NodeId(peer)).is_empty()
    }

    /// Returns whether `node` reports that the replica on `peer` is behind.
    pub fn is_behind(&self, node: usize, peer: usize) -> bool {
        self.0.members[node].operations.replica_status.lag_of(NodeId(peer as u64)).streams > 0
    }

    /// Starts three nodes whose stream is a topic.
    pub async fn with_topic() -> Self {
        Self::build(3, async |registers, key| put_topic(registers, key).await).await
    }

    async fn build(count: u64, put_record: impl AsyncFn(&Registers, &[u8])) -> Self {
        let offset_clock = Arc::new(OffsetClock::default());
        let in_flight = InFlight::default();
        let clock: Arc<dyn Clock> = offset_clock.clone();
        let rng: Arc<dyn Rng> = Arc::new(SystemRng);
        let spawn: Arc<dyn Spawn> = Arc::new(SystemSpawn);
        let net = Arc::new(MemoryNet::default());
        let keys = Arc::new(Keys::derive(&ClusterSecret::generate(&*rng), "three"));
        let wrapped_key = keys.wrap(STREAM, &DataKey::generate(&*rng), &*rng);
        let nodes: Vec<NodeId> = (0..count).map(NodeId).collect();
        let layout =
            InitialLayout { version: 1, slots: 256, members: nodes.iter().copied().collect() };
        let mut members = Vec::new();
        let mut disks = Vec::new();
        for node in nodes.clone() {
            let disk = FaultDisk::new();
            let open = Store::open(Arc::new(disk.clone()), &SMALL_STORE).unwrap();
            let options = StoreOptions { reserve_bytes: 0, stamp: Arc::new(|_| stamp_row()) };
            let store = open.start(&*spawn, options, 0);
            let registers = single_node_registers(node, &store);
            let catalog = registers.catalog().clone();
            put_record(&registers, &wrapped_key).await;
            let service_clock = Arc::new(ServiceClock::resume(clock.clone(), None));
            let timers = Timers::new(service_clock.clone());
            let tasks = TaskRunner::new(clock.clone(), rng.clone(), Arc::new(in_flight.clone()));
            timers.clone().start(&TaskRunner::system());
            let cluster_clock = ClusterClock::new(clock.clone());
            let hlc = Arc::new(HlcClock::new(cluster_clock.clone(), node, None));
            let incarnation = Incarnation(1);
            let spawn = Arc::new(in_flight.clone());
            let store_clone = store.clone();
            let layouts = Layouts::initial(node, &layout, true);
            let deps = ReplicaDeps {
                node,
                incarnation,
                store,
                budget: MemoryBudget::new(MemoryPlan::for_limit(None), catalog.clone()),
                catalog,
                service_clock,
                hlc,
                spawn,
                tasks,
                timers,
                layouts: layouts.clone(),
                streams_max: 2,
                indexes: IndexLimits::for_limit(None),
                corruption: CorruptionTracker::open(&store_clone).unwrap(),
            };
            let replica = Replica::new(deps);
            let links: Vec<Arc<Link>> = nodes.iter().map(|_| Link::new(&in_flight)).collect();
            let mut peers = Peers::with_health(HealthTracker::new(node));
            for to in nodes.iter().copied().filter(|to| *to != node) {
                let index = usize::try_from(to.0).unwrap();
                peers.insert(to, Arc::new(LinkPeer(links[index].clone())) as Arc<dyn Peer>);
            }
            let deps = CoordinatorDeps {
                registers: registers.clone(),
                replica: replica.clone(),
                peers,
                layouts,
                members: watch::channel(Members::new()).1,
                keys: keys.clone(),
                clock: cluster_clock.clone(),
                rng: rng.clone(),
            };
            let replication = Replication::new(deps);
            let Replication { coordinator, repairer, operations, maintenance } = replication;
            let stream = coordinator.stream(STREAM, 1, &wrapped_key, 3).unwrap();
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
                clock: cluster_clock,
            });
        }
        let cluster =
            Self(Arc::new(Inner { members, wrapped_key, offset_clock, disks, in_flight }));
        for node in 0..nodes.len() {
            cluster.serve(node, &net, &spawn).await;
        }
        cluster
    }

    /// Starts a node's RPC server on the in-memory network, and connects the other nodes to it.
    async fn serve(&self, node: usize, net: &Arc<MemoryNet>, spawn: &Arc<dyn Spawn>) {
        let addr: SocketAddr = format!("127.0.0.1:{}", 7_000 + node).parse().unwrap();
        let listener = net.bind(addr).await.unwrap();
        let Member { replica, coordinator, operations, .. } = &self.0.members[node];
        let mut handlers = BTreeMap::from(replica_handlers(replica));
        handlers.insert(REPAIR_CALL, repair_handler(replica.clone()));
        handlers.insert(FORWARD_CALL, forward_handler(coordinator, operations));
        let handlers = Arc::new(handlers);
        let spawner = spawn.clone();
        spawn.task(Box::pin(async move {
            while let Ok((stream, _)) = listener.accept().await {
                spawner.task(Box::pin(rpc::serve(
                    stream,
                    rpc::Class::Data,
                    Default::default(),
                    handlers.clone(),
                    HealthTracker::default(),
                    spawner.clone(),
                )));
            }
        }));
        for (_, member) in self.0.members.iter().enumerate().filter(|(from, _)| *from != node) {
            let stream = net.connect(addr).await.unwrap();
            let client =
                rpc::PeerClient::new(stream, rpc::Class::Data, Default::default(), &**spawn);
            *member.links[node].peer.lock().unwrap() = Some(Arc::new(RemotePeer::new(client)));
        }
    }

    /// Runs an operation and waits for its remaining in-flight requests, but not for responses that
    /// are being held.
    async fn run_and_wait_idle<T>(&self, operation: impl Future<Output = T>) -> T {
        let outcome = operation.await;
        self.0.in_flight.wait_idle().await;
        outcome
    }

    /// Returns all links of a node, in both directions.
    fn links_of(&self, node: usize) -> impl Iterator<Item = &Arc<Link>> {
        let members = &self.0.members;
        members.iter().map(move |member| &member.links[node]).chain(&members[node].links)
    }

    /// Cuts all links to and from a node, so that its peers see it as down.
    pub fn disconnect(&self, node: usize) {
        self.links_of(node).for_each(|link| link.is_up.store(false, Ordering::SeqCst));
    }

    /// Restores the links to and from a node.
    pub async fn reconnect(&self, node: usize) {
        self.0.in_flight.wait_idle().await;
        self.links_of(node).for_each(|link| link.is_up.store(true, Ordering::SeqCst));
    }

    /// Cuts the links between two nodes.
    pub fn cut(&self, a: usize, b: usize) {
        let members = &self.0.members;
        members[a].links[b].is_up.store(false, Ordering::SeqCst);
        members[b].links[a].is_up.store(false, Ordering::SeqCst);
    }

    /// Returns a node's view of the cluster's health. Only the test changes it, not the links.
    pub fn health(&self, node: usize) -> &HealthTracker {
        self.0.members[node].coordinator.peers().health()
    }

    /// Makes this node's responses to node 0 carry a different node id.
    pub fn spoof_node_id(&self, node: usize) {
        self.0.members[0].links[node].is_spoofed.store(true, Ordering::SeqCst);
    }

    /// Makes a node garbage-collect the deduplication keys that have expired on all replicas.
    pub async fn gc_dedup_keys(&self, node: usize) {
        self.0.members[node].maintenance.key_gc.gc_dedup_keys().await;
    }

    /// Makes a node drop its data as if it had been removed from the layout. Returns the number of
    /// affected streams.
    pub async fn drop_as_removed(&self, node: usize) -> usize {
        let Member { coordinator, repairer, .. } = &self.0.members[node];
        let current = coordinator.layouts().current();
        let others = current.layout.member_ids().filter(|it| *it != NodeId(node as u64)).collect();
        let placement = Placement::new(&Layout::initial(&InitialLayout::new(others)));
        let next = ActiveLayout { placement: Arc::new(placement), ..(*current).clone() };
        repairer.drop_moved_streams(&next).await.unwrap()
    }

    /// Makes a node drop its data as if it were rejoining after an exclusion. Returns the number of
    /// affected streams.
    pub async fn drop_as_rejoining(&self, node: usize) -> usize {
        let Member { coordinator, repairer, .. } = &self.0.members[node];
        let current = coordinator.layouts().current();
        let mut layout = current.layout.clone();
        let member = layout.members.get_mut(&NodeId(node as u64)).unwrap();
        member.is_excluded = true;
        member.rejoining_since = layout.version;
        let placement = Arc::new(Placement::new(&layout));
        let next = ActiveLayout { placement, is_rejoin_cleanup_done: false, ..(*current).clone() };
        repairer.drop_moved_streams(&next).await.unwrap()
    }

    /// Activates the next version of the layout, with the same members, on one node only.
    pub fn advance_layout_at(&self, node: usize) {
        let mut layout = self.0.members[node].coordinator.layouts().current().layout.clone();
        layout.version += 1;
        self.activate_layout_at(node, layout);
    }

    /// Puts all nodes into the joint phase of draining `node`. No data is copied.
    pub async fn start_draining(&self, node: usize) {
        let current = self.0.members[node].coordinator.layouts().current();
        let drain = LayoutCommand::Drain(NodeId(node as u64));
        let mut layout = current.layout.apply(drain, |_| false).unwrap();
        for copier in Placement::new(&layout).copiers() {
            layout = layout.mark_copied(copier).unwrap();
        }
        let start_version = layout.change.as_ref().unwrap().start_version;
        for (node, Member { registers, coordinator, .. }) in self.0.members.iter().enumerate() {
            self.activate_layout_at(node, layout.clone());
            registers.mark_change_cleanup_done(coordinator.layouts(), start_version).await.unwrap();
        }
    }

    fn activate_layout_at(&self, node: usize, layout: Layout) {
        let version = layout.version;
        let value = Value::Layout(layout);
        let record = Record { version, generation: STREAM, state: RecordState::Live, value };
        self.0.members[node].coordinator.layouts().activate(&record);
    }

    /// Makes a node act as if the layout had just changed.
    pub fn record_transition_at(&self, node: usize) {
        self.0.members[node].coordinator.layouts().record_transition();
    }

    /// Returns whether a node has ever seen the message with this id.
    pub async fn is_known(&self, node: usize, dot: Dot) -> bool {
        let cell = self.0.members[node].replica.cell(STREAM).await.unwrap();
        cell.decide(|stream| stream.is_known(dot))
    }

    /// Holds the responses from `to` to `from`.
    pub fn hold_between(&self, from: usize, to: usize) {
        self.0.members[from].links[to].is_held.store(true, Ordering::SeqCst);
    }

    /// Delays every vote that `to` returns to `from`.
    pub fn delay_votes_between(&self, from: usize, to: usize, delay: Duration) {
        *self.0.members[from].links[to].vote_delay.lock().unwrap() = delay;
    }

    /// Drops the response to the next operation that `from` forwards to `to`.
    pub fn drop_next_response(&self, from: usize, to: usize) {
        self.0.members[from].links[to].drops_next_response.store(true, Ordering::SeqCst);
    }

    pub fn release_between(&self, from: usize, to: usize) {
        let link = &self.0.members[from].links[to];
        link.is_held.store(false, Ordering::SeqCst);
        link.changed.notify_waiters();
    }

    /// Waits until `to` has responded to `from`. The response may still be held.
    pub async fn wait_for_response_between(&self, from: usize, to: usize) {
        let link = &self.0.members[from].links[to];
        link.wait_until(|| link.response_count.load(Ordering::SeqCst) > 0).await;
    }

    pub fn hold(&self, node: usize) {
        self.hold_between(0, node);
    }

    pub fn release(&self, node: usize) {
        self.release_between(0, node);
    }

    pub fn duplicate_requests(&self, node: usize) {
        self.0.members[0].links[node].is_duplicating.store(true, Ordering::SeqCst);
    }

    /// Waits until the node has responded to node 0. The response may still be held.
    pub async fn wait_for_response(&self, node: usize) {
        self.wait_for_response_between(0, node).await;
    }

    /// Advances the clocks of all nodes together.
    pub fn advance_time(&self, time: Duration) {
        let ms = u64::try_from(time.as_millis()).unwrap();
        self.0.offset_clock.offset_ms.fetch_add(ms, Ordering::SeqCst);
    }

    /// Returns the cluster clock of a node's coordinator.
    pub fn clock(&self, node: usize) -> &ClusterClock {
        &self.0.members[node].clock
    }

    /// Steps the wall clocks of all nodes forward.
    pub fn step_wall_clocks(&self, step: Duration) {
        let ms = u64::try_from(step.as_millis()).unwrap();
        self.0.offset_clock.wall_offset_ms.fetch_add(ms, Ordering::SeqCst);
    }

    /// Makes the next read of a wall clock panic.
    pub fn panic_in_next_clock_read(&self) {
        self.0.offset_clock.panics_once.store(true, Ordering::SeqCst);
    }

    /// Repairs a node's replica from another node.
    pub async fn catch_up(&self, node: usize, from: u64) {
        self.try_catch_up(node, from).await.unwrap();
    }

    pub async fn try_catch_up(&self, node: usize, from: u64) -> Result<(), RepairError> {
        let member = &self.0.members[node];
        member.repairer.catch_up(&member.stream.with_new_deadline(), NodeId(from)).await
    }

    /// Returns how many of a peer's unsettled messages a node lacks.
    pub async fn count_missing(&self, node: usize, peer: u64) -> usize {
        self.0.members[node].repairer.count_missing(STREAM, NodeId(peer)).await.unwrap()
    }

    /// Makes a node copy the stream from other nodes, as in a layout change. Returns whether it is
    /// then certain to have all messages.
    pub async fn take_over(&self, node: usize, from: &[usize]) -> bool {
        let Member { repairer, stream, .. } = &self.0.members[node];
        let mut copies = BTreeMap::from([(NodeId(node as u64), SourceCompleteness::Complete)]);
        for other in from.iter().map(|other| NodeId(*other as u64)) {
            copies.insert(
                other,
                repairer.take_over(&stream.with_new_deadline(), other).await.unwrap(),
            );
        }
        repairer.is_fully_copied(stream, &copies)
    }

    /// Returns the size in bytes of the largest repair request from one node to another.
    pub fn max_repair_bytes(&self, from: usize, to: usize) -> usize {
        self.0.members[from].links[to].max_repair_bytes.load(Ordering::SeqCst)
    }

    /// Waits until `from` has sent a repair request to `to`.
    pub async fn wait_for_repair_request(&self, from: usize, to: usize) {
        let link = &self.0.members[from].links[to];
        link.wait_until(|| link.max_repair_bytes.load(Ordering::SeqCst) > 0).await;
    }

    /// Starts the repair tasks of all nodes.
    pub fn start_repair(&self) {
        for member in &self.0.members {
            member.maintenance.checks.clone().start_repair(member.replica.tasks());
        }
    }

    /// Cuts a link in one direction.
    pub fn cut_one_way(&self, from: usize, to: usize) {
        self.0.members[from].links[to].is_up.store(false, Ordering::SeqCst);
    }

    /// Makes a node check all its lease grants, regardless of their age.
    pub async fn check_grants(&self, node: usize) {
        self.run_and_wait_idle(
            self.0.members[node].maintenance.orphan_leases.check_grants(Duration::ZERO),
        )
        .await;
    }

    /// Truncates all message rows on a node's disk to half their length.
    pub async fn corrupt_messages(&self, node: usize) {
        self.corrupt_table(node, Table::Messages).await;
    }

    /// Returns a node's components, for tests that call them directly.
    pub fn components(&self, node: usize) -> Components<'_> {
        let Member { replica, maintenance, stream, .. } = &self.0.members[node];
        Components { replica, maintenance, stream: stream.with_new_deadline() }
    }

    /// Sets whether payload reads fail on a node's disk.
    pub fn fail_reads(&self, node: usize, fail: bool) {
        self.0.disks[node].fail_journal_reads(fail);
    }

    /// Starts a commit that does not become durable until [`Self::release_commits`].
    pub fn hold_commits(&self, node: usize) {
        self.0.disks[node].hold_sync();
        let store = self.0.members[node].replica.store();
        let op = RowOp::Delete { table: Table::Messages, key: vec![u8::MAX; 64].into() };
        drop(store.submit(store.admit(WriteClass::Reserve, op.bytes()).unwrap(), vec![op]));
    }

    pub fn release_commits(&self, node: usize) {
        self.0.disks[node].release_sync();
    }

    /// Fills a node's disk completely, or removes the size limit.
    pub fn set_disk_full(&self, node: usize, is_full: bool) {
        self.0.disks[node].set_capacity(is_full.then_some(0));
    }

    /// Returns whether a node has detected that its disk is full.
    pub fn is_full(&self, node: usize) -> bool {
        self.0.members[node].replica.store().is_full()
    }

    /// Corrupts a table on a node's disk and unloads the stream. Returns whether the table had any
    /// rows.
    pub async fn corrupt_and_unload(&self, node: usize, table: Table) -> bool {
        let count = self.corrupt_table(node, table).await;
        self.unload(node);
        count > 0
    }

    /// Evicts the stream from a node's memory, so that the next request loads it from disk.
    pub fn unload(&self, node: usize) {
        self.0.members[node].replica.forget(STREAM);
    }

    /// Deletes a replica's message rows, and makes the replica detect that it is corrupt.
    pub async fn lose_messages(&self, node: usize) {
        self.lose_rows(node, Table::Messages).await;
        self.mark_corrupt(node).await;
    }

    /// Deletes all rows of a node's table, and returns their number.
    pub async fn lose_rows(&self, node: usize, table: Table) -> usize {
        let store = self.0.members[node].replica.store();
        let rows = store.keys(table, Bound::Unbounded, Bound::Unbounded, 100).unwrap();
        let ops: Vec<_> =
            rows.into_iter().map(|(key, _)| RowOp::Delete { table, key: key.into() }).collect();
        let count = ops.len();
        let bytes = ops.iter().map(RowOp::bytes).sum();
        store.submit(store.admit(WriteClass::Reserve, bytes).unwrap(), ops).await.unwrap();
        count
    }

    /// Makes `node` request that `other` verify its stored messages. Returns whether they are
    /// intact.
    pub async fn verify_on_peer(&self, node: usize, other: usize) -> bool {
        self.0.members[node].repairer.verify_on_peer(STREAM, NodeId(other as u64)).await.unwrap()
    }

    /// Corrupts a replica's metadata row, and triggers a read that detects the corruption.
    pub async fn mark_corrupt(&self, node: usize) {
        assert!(self.corrupt_and_unload(node, Table::Streams).await);
        assert!(self.0.members[node].replica.cell(STREAM).await.is_err());
    }

    /// Runs all steps of the resync of a corrupt replica.
    pub async fn resync(&self, node: usize) {
        assert!(
            !self.resync_step(node).await,
            "the resync should wait for earlier votes that may be in flight"
        );
        self.advance_time(tertulia_base::limits::OPERATION_TIMEOUT + Duration::from_secs(1));
        assert!(self.resync_step(node).await, "the resync should have finished");
    }

    /// Runs the next resync step for a node's corrupt streams. Returns whether none remain.
    pub async fn resync_step(&self, node: usize) -> bool {
        let Member { repairer, replica, .. } = &self.0.members[node];
        repairer.resync_corrupt_streams().await;
        replica.corruption().is_empty()
    }

    /// Truncates all rows of a node's table to half their length, and returns their number.
    async fn corrupt_table(&self, node: usize, table: Table) -> usize {
        let store = self.0.members[node].replica.store();
        let rows = store.scan(table, Bound::Unbounded, Bound::Unbounded, 1_000).unwrap();
        let truncate = |(key, row): ScannedRow| {
            let Row { tag, bytes } = row.unwrap();
            let bytes = bytes[..bytes.len() / 2].to_vec();
            RowOp::Put { table, key: key.into(), tag, bytes: bytes.into() }
        };
        let ops: Vec<RowOp> = rows.into_iter().map(truncate).collect();
        let bytes = ops.iter().map(RowOp::bytes).sum();
        let admission = store.admit(WriteClass::Reserve, bytes).unwrap();
        let count = ops.len();
        store.submit(admission, ops).await.unwrap();
        count
    }

    /// Marks a message's payload as corrupt on a node.
    pub async fn mark_message_corrupt(&self, node: usize, position: Position) -> bool {
        let cell = self.0.members[node].replica.cell(STREAM).await.unwrap();
        cell.decide(|stream| stream.mark_corrupt(position))
    }

    /// Returns the number of leased messages on one replica.
    pub async fn leased_count(&self, node: usize) -> usize {
        let cell = self.0.members[node].replica.cell(STREAM).await.unwrap();
        cell.decide(|stream| {
            stream.with_reader(SubscriptionId::QUEUE, |it| it.leases().in_flight())
        })
    }

    /// Returns the number of corrupt messages on a node.
    pub async fn corrupt_count(&self, node: usize) -> usize {
        let cell = self.0.members[node].replica.cell(STREAM).await.unwrap();
        cell.decide(|stream| stream.messages().corrupt_count())
    }

    /// Leases a message on one replica only, like a coordinator that crashes before contacting the
    /// other replicas.
    pub async fn lease_only_at(
        &self,
        node: usize,
        position: Position,
        duration_ms: u64,
    ) -> LeaseVote {
        let Member { replica, stream, .. } = &self.0.members[node];
        let op = LeaseOp {
            header: stream.header(),
            reader: SubscriptionId::QUEUE,
            requester: RequesterId([9; 16]),
            holder: "unknown".into(),
            purpose: Purpose::Deliver,
            counter: 1,
            duration_ms,
            dots: vec![LeaseDot::without_payload(position)],
            failures: Vec::new(),
        };
        match replica.handle(&Request::Lease(op)).await.unwrap() {
            Response::Leased(votes) => votes[0],
            other => panic!("{other:?}"),
        }
    }

    /// Withdraws the lease of [`Self::lease_only_at`], in the same view.
    pub async fn withdraw_only_at(&self, node: usize, position: Position) -> Response {
        let Member { replica, stream, .. } = &self.0.members[node];
        let item = SettleItem {
            position,
            requester: RequesterId([9; 16]),
            counter: 1,
            receive_count: 0,
            failure_count: 0,
            action: SettleAction::Withdraw,
        };
        let op = SettleOp {
            header: stream.header(),
            reader: SubscriptionId::QUEUE,
            check_only: false,
            items: vec![item],
            reasons: Reasons::new(),
        };
        replica.handle(&Request::Settle(op)).await.unwrap()
    }

    /// Returns the nodes that replicate the stream, in preference order, and the remaining nodes.
    pub fn replicas_and_others(&self) -> (Vec<usize>, Vec<usize>) {
        let replicas: Vec<usize> = self.0.members[0]
            .stream
            .view
            .replicas()
            .iter()
            .map(|node| usize::try_from(node.0).unwrap())
            .collect();
        let others = (0..self.0.members.len()).filter(|node| !replicas.contains(node)).collect();
        (replicas, others)
    }

    /// Registers a listener for ready messages on a node.
    pub async fn listen_at(&self, node: usize) -> MessageListener {
        let Member { operations, stream, .. } = &self.0.members[node];
        operations
            .listeners
            .listen(&stream.with_new_deadline(), SubscriptionId::QUEUE, Side::Ready)
            .await
            .unwrap()
    }

    /// Looks up a message, with `node` as the coordinator.
    pub async fn find_at(&self, node: usize, id: MessageId) -> Option<MessageSnapshot> {
        let Member { operations, stream, .. } = &self.0.members[node];
        operations
            .browser
            .find(&stream.with_new_deadline(), SubscriptionId::QUEUE, id, u64::MAX)
            .await
            .unwrap()
    }

    /// Returns the active leases that a node finds on a message.
    pub async fn active_leases_at(
        &self,
        node: usize,
        dot: Dot,
    ) -> Vec<tertulia_protocol::lease::Attempt> {
        let Member { operations, stream, .. } = &self.0.members[node];
        operations
            .leases
            .active_leases(&stream.with_new_deadline(), SubscriptionId::QUEUE, dot)
            .await
            .unwrap()
    }

    /// Retries all retrying messages, with `node` as the coordinator. Returns how many.
    pub async fn retry_at(&self, node: usize, now_ms: u64) -> u64 {
        let Member { operations, stream, .. } = &self.0.members[node];
        let stream = stream.with_new_deadline();
        let retrying = operations.retrier.retry(&stream, SubscriptionId::QUEUE, None, 100, now_ms);
        self.run_and_wait_idle(retrying).await.unwrap().retried
    }

    /// Redrives dead letters, with `node` as the coordinator.
    pub async fn redrive_at(&self, node: usize, max: usize) -> RedriveResult {
        let Member { operations, stream, .. } = &self.0.members[node];
        self.run_and_wait_idle(operations.redriver.redrive(
            &stream.with_new_deadline(),
            SubscriptionId::QUEUE,
            max,
        ))
        .await
        .unwrap()
    }

    /// Returns a node's operations, and a stream reference with which the node runs them itself.
    pub fn operations_at(&self, node: usize) -> (&Arc<Operations>, StreamRef) {
        (&self.0.members[node].operations, self.forwarded_stream_ref(node))
    }

    /// Removes a message, with `node` as the coordinator.
    pub async fn remove_at(&self, node: usize, id: MessageId) -> SettleOutcome {
        let Member { operations, stream, .. } = &self.0.members[node];
        self.run_and_wait_idle(operations.purger.remove(
            &stream.with_new_deadline(),
            SubscriptionId::QUEUE,
            id,
        ))
        .await
    }

    pub async fn purge_at(&self, node: usize) -> Result<Option<u64>, ReplicaError> {
        self.purge_subscription_at(node, SubscriptionId::QUEUE).await
    }

    pub async fn purge_subscription_at(
        &self,
        node: usize,
        reader: SubscriptionId,
    ) -> Result<Option<u64>, ReplicaError> {
        let Member { operations, stream, .. } = &self.0.members[node];
        let stream = stream.with_new_deadline();
        let purge = operations.purger.purge(&stream, reader, u64::MAX, Duration::ZERO);
        Ok(match self.run_and_wait_idle(purge).await? {
            PurgeOutcome::Done(count) => Some(count),
            PurgeOutcome::Unfinished(_) => None,
        })
    }

    /// Returns the number of repair calls on a link since this was last called, and their bytes.
    pub fn take_repair_traffic(&self, from: usize, to: usize) -> (usize, usize) {
        let calls =
            std::mem::take(&mut *self.0.members[from].links[to].repair_calls.lock().unwrap());
        (calls.len(), calls.iter().sum())
    }

    /// Holds back the responses to a node's repair calls forever.
    pub fn hold_repair_from(&self, node: usize) {
        for link in &self.0.members[node].links {
            link.is_repair_held.store(true, Ordering::SeqCst);
        }
    }

    /// Returns the stream's digest on each node.
    pub async fn digests(&self) -> Vec<u64> {
        let mut digests = Vec::new();
        for member in &self.0.members {
            let cell = member.replica.cell(STREAM).await.unwrap();
            digests.push(member.replica.digest(&cell).await);
        }
        digests
    }

    pub async fn send(&self, text: &str, wait_for_all: bool) -> StoreOutcome {
        self.send_at(0, NewMessage::new(content(text)), wait_for_all).await
    }

    pub async fn send_at(
        &self,
        node: usize,
        message: NewMessage,
        wait_for_all: bool,
    ) -> StoreOutcome {
        let sender = Sender { id: UserId([1; 16]), name: "alice".into() };
        let Member { operations, stream, .. } = &self.0.members[node];
        self.run_and_wait_idle(operations.sends.send(
            &stream.with_new_deadline(),
            &sender,
            vec![message],
            wait_for_all,
        ))
        .await
        .outcomes
        .remove(0)
    }

    /// Makes a node coordinate a send itself, as after a failover, even if the message has a key or
    /// a group.
    pub async fn coordinate_at(&self, node: usize, message: NewMessage) -> StoreOutcome {
        let sender = Sender { id: UserId([1; 16]), name: "alice".into() };
        let operations = &self.0.members[node].operations;
        let stream = self.forwarded_stream_ref(node);
        self.run_and_wait_idle(operations.sends.send(&stream, &sender, vec![message], false))
            .await
            .outcomes
            .remove(0)
    }

    /// Returns a stream reference that marks an operation as already forwarded, so that `node` runs
    /// the operation itself.
    fn forwarded_stream_ref(&self, node: usize) -> StreamRef {
        let deadline = Deadline::forwarded(Duration::from_secs(60));
        StreamRef { deadline, ..self.0.members[node].stream.clone() }
    }

    /// Makes node 0 coordinate a send for another user. Waits only for a majority of the replicas.
    pub async fn send_as_user(&self, user: u8, message: NewMessage) -> StoreOutcome {
        let sender =
            Sender { id: UserId([user; 16]), name: format!("user-{user}").as_str().into() };
        let operations = &self.0.members[0].operations;
        let stream = self.forwarded_stream_ref(0);
        operations.sends.send(&stream, &sender, vec![message], false).await.outcomes.remove(0)
    }

    /// Sends a batch, and returns the outcome of each message.
    pub async fn try_send_batch_at(
        &self,
        node: usize,
        messages: Vec<NewMessage>,
    ) -> Vec<StoreOutcome> {
        let sender = Sender { id: UserId([1; 16]), name: "alice".into() };
        let Member { operations, stream, .. } = &self.0.members[node];
        let stream = stream.with_new_deadline();
        self.run_and_wait_idle(operations.sends.send(&stream, &sender, messages, false))
            .await
            .outcomes
    }

    pub async fn send_batch_at(&self, node: usize, messages: Vec<NewMessage>) {
        let outcomes = self.try_send_batch_at(node, messages).await;
        assert!(
            outcomes.iter().all(|outcome| matches!(outcome, StoreOutcome::Done { .. })),
            "{outcomes:?}"
        );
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
        self.receive_as(node, SubscriptionId::QUEUE, None, max, lease_ms).await
    }

    /// Acknowledges messages and receives one, in the same request.
    pub async fn ack_and_receive_at(
        &self,
        node: usize,
        acks: Vec<SettleItem>,
    ) -> (Vec<SettleOutcome>, Result<Vec<Delivery>, ReceiveError>) {
        let Member { operations, stream, .. } = &self.0.members[node];
        let stream = stream.with_new_deadline();
        let mut acks = CarriedAcks::new(acks);
        let options = receive_options(SubscriptionId::QUEUE, None, 1, 60_000);
        let received =
            self.run_and_wait_idle(operations.receives.receive(&stream, &options, &mut acks)).await;
        (acks.into_outcomes().into_vec(), received.map(LeasedBatch::into_deliveries))
    }

    /// Receives one message on the first node. A coalesced batch is limited to `bytes_max`.
    pub async fn receive_with_byte_limit(&self, bytes_max: usize) -> Vec<Delivery> {
        let options = receive_options(SubscriptionId::QUEUE, None, 1, 60_000);
        self.receive_with(0, ReceiveOptions { bytes_max, ..options }).await
    }

    /// Receives one message, skipping those that are older than `retention_ms`.
    pub async fn receive_retained_at(&self, node: usize, retention_ms: u64) -> Vec<Delivery> {
        let options = receive_options(SubscriptionId::QUEUE, None, 1, 30_000);
        self.receive_with(node, ReceiveOptions { retention_ms, ..options }).await
    }

    async fn receive_with(&self, node: usize, options: ReceiveOptions) -> Vec<Delivery> {
        let Member { operations, stream, .. } = &self.0.members[node];
        let stream = stream.with_new_deadline();
        let acks = &mut CarriedAcks::default();
        let batch =
            self.run_and_wait_idle(operations.receives.receive(&stream, &options, acks)).await;
        batch.unwrap().into_deliveries()
    }

    /// Makes a node expire the messages that it considers expired, and returns their number.
    pub async fn expire_at(&self, node: usize) -> u64 {
        let Member { maintenance, stream, .. } = &self.0.members[node];
        let mut turn = Turn::unlimited();
        let work = maintenance.expiry.maintain(stream, SubscriptionId::QUEUE, &mut turn);
        self.run_and_wait_idle(work).await.unwrap().expired
    }

    /// Receives with an idempotency key.
    pub async fn receive_keyed_at(
        &self,
        node: usize,
        max: usize,
        lease_ms: u64,
    ) -> Result<Vec<Delivery>, ReceiveError> {
        let requester = Some(RequesterId([7; 16]));
        self.receive_as(node, SubscriptionId::QUEUE, requester, max, lease_ms).await
    }

    /// Forwards a receive to a node after the requester has withdrawn it on all replicas.
    pub async fn receive_after_withdrawal_at(
        &self,
        node: usize,
    ) -> Result<Vec<Delivery>, ReceiveError> {
        let requester = RequesterId([8; 16]);
        for Member { replica, stream, .. } in &self.0.members {
            let withdraw = Request::Withdraw(stream.header(), SubscriptionId::QUEUE, requester);
            let response = replica.handle(&withdraw).await.unwrap();
            assert!(matches!(response, Response::BallotsRejected(_)), "{response:?}");
        }
        let target = postcard::to_stdvec(&(STREAM, 1_u64)).unwrap();
        let target = postcard::from_bytes(&target).unwrap();
        let options = receive_options(SubscriptionId::QUEUE, None, 1, 60_000);
        let operation = ForwardRequest::Receive(target, options, requester, Vec::new());
        let from = (node + 1) % self.0.members.len();
        let link = LinkPeer(self.0.members[from].links[node].clone());
        let body = postcard::to_stdvec(&operation).unwrap().into();
        let result = link.call_raw(FORWARD_CALL, body, Duration::from_secs(10)).await.unwrap();
        match postcard::from_bytes(&result).unwrap() {
            ForwardResult::Received(received, _) => received,
            other => panic!("{other:?}"),
        }
    }

    /// Receives for a subscription of the topic.
    pub async fn receive_subscription_at(
        &self,
        node: usize,
        reader: SubscriptionId,
    ) -> Vec<Delivery> {
        self.receive_as(node, reader, None, 10, 5_000).await.unwrap()
    }

    /// Activates a subscription set in which no subscription has a filter.
    pub async fn activate_subscriptions_at(
        &self,
        node: usize,
        version: u64,
        readers: &[SubscriptionId],
    ) {
        let filters = readers.iter().map(|id| (*id, ReaderFilter::All)).collect();
        let Member { operations, replica, stream, .. } = &self.0.members[node];
        // A local vote that waits for the stream to load does not count as in flight.
        replica.cell(STREAM).await.unwrap();
        let set = SubscriptionSet { version, filters, ..SubscriptionSet::default() };
        self.run_and_wait_idle(
            operations.subscriptions.activate_subscriptions(&stream.with_new_deadline(), &set),
        )
        .await
        .unwrap();
    }

    /// Adds a reader that replays the whole history. Returns whether its backfill succeeded.
    pub async fn replay_at(&self, node: usize, reader: SubscriptionId) -> bool {
        let Member { operations, replica, stream, .. } = &self.0.members[node];
        let stream = stream.with_new_deadline();
        let cell = replica.cell(STREAM).await.unwrap();
        let mut set = cell.decide(|state| SubscriptionSet::clone(state.subscriptions()));
        set.filters.insert(reader, ReaderFilter::All);
        set.version += 1;
        set.backfilling = [reader].into();
        self.run_and_wait_idle(operations.subscriptions.activate_subscriptions(&stream, &set))
            .await
            .unwrap();
        let backfill = Backfill { reader, filter: Filter::default(), replay_from_ms: Some(0) };
        set.version += 1;
        set.backfilling = [].into();
        operations.subscriptions.backfill_reader(&stream, &backfill).await.is_ok()
            && operations.subscriptions.activate_subscriptions_on_all(&stream, &set).await.is_ok()
    }

    pub async fn receive_as(
        &self,
        node: usize,
        reader: SubscriptionId,
        requester: Option<RequesterId>,
        max: usize,
        lease_ms: u64,
    ) -> Result<Vec<Delivery>, ReceiveError> {
        Ok(self.lease_at(node, reader, requester, max, lease_ms).await?.into_deliveries())
    }

    async fn lease_at(
        &self,
        node: usize,
        reader: SubscriptionId,
        requester: Option<RequesterId>,
        max: usize,
        lease_ms: u64,
    ) -> Result<LeasedBatch, ReceiveError> {
        let Member { operations, stream, .. } = &self.0.members[node];
        self.run_and_wait_idle(operations.receives.receive(
            &stream.with_new_deadline(),
            &receive_options(reader, requester, max, lease_ms),
            &mut CarriedAcks::default(),
        ))
        .await
    }

    /// Receives one message with `auto_ack`, and disconnects the node before the ack, so that the
    /// ack's outcome is unknown.
    pub async fn auto_ack_and_disconnect_at(&self, node: usize) -> Vec<Delivery> {
        let mut batch = self.lease_at(node, SubscriptionId::QUEUE, None, 1, 5_000).await.unwrap();
        assert_eq!(batch.deliveries.len(), 1);
        self.disconnect(node);
        let ack = batch.deliveries[0].lease.to_settle_item(SettleAction::Ack);
        let outcome = self.settle_at(node, ack, false).await;
        assert_eq!(outcome, SettleOutcome::Unknown);
        batch.retain_settled(&[outcome]);
        batch.into_deliveries()
    }

    /// Returns a link from the queue to itself.
    pub fn self_link(&self, node: usize) -> DeliveryLink {
        let stream = &self.0.members[node].stream;
        DeliveryLink {
            id: LinkId([5; 16]),
            source: stream.with_new_deadline(),
            reader: SubscriptionId::QUEUE,
            target: stream.with_new_deadline(),
            provenance: Provenance::Topic("t".into()),
        }
    }

    /// Browses all messages, with `node` as the coordinator. Returns the number of messages listed.
    pub async fn browse_at(&self, node: usize) -> Result<usize, ReplicaError> {
        let Member { operations, stream, .. } = &self.0.members[node];
        let browse = BrowseOptions {
            only_dead_letters: false,
            state: None,
            after: None,
            limit: 100,
            bytes_max: 1 << 20,
        };
        let page = operations
            .browser
            .browse(&stream.with_new_deadline(), SubscriptionId::QUEUE, browse, 600_000)
            .await;
        page.map(|page| page.items.len())
    }

    /// Makes a node forward all unkeyed messages over the queue's link to itself.
    pub async fn forward_at(&self, node: usize) -> Result<usize, ReplicaError> {
        self.forward_matching_at(node, |dot| matches!(dot, Dot::Sequenced { .. })).await
    }

    /// Makes a node forward the messages that match `filter` over the queue's link to itself.
    pub async fn forward_matching_at(
        &self,
        node: usize,
        filter: impl Fn(Dot) -> bool,
    ) -> Result<usize, ReplicaError> {
        let maintenance = &self.0.members[node].maintenance;
        let link = self.self_link(node);
        let mut positions =
            LinkBacklog::open(&maintenance.links, &link).await?.next_batch(u64::MAX).await?;
        positions.retain(|(_, dot)| filter(*dot));

        let cache = MessageCache::default();
        self.run_and_wait_idle(maintenance.links.forward(&link, positions, &cache))
            .await
            .map(|it| it.count)
    }

    /// Makes a node close the gaps in the sequence numbers of the forwarded messages.
    pub async fn close_gaps_at(&self, node: usize) {
        let maintenance = &self.0.members[node].maintenance;
        let link = self.self_link(node);
        maintenance.compactor.close_gaps(&link).await.expect("all replicas should respond");
    }

    /// Returns the number of gaps in the sequence numbers of forwarded messages, for each node's
    /// context.
    pub async fn forwarded_gap_counts(&self) -> Vec<usize> {
        let mut counts = Vec::new();
        for member in &self.0.members {
            let context = member
                .replica
                .cell(STREAM)
                .await
                .unwrap()
                .decide(|stream| DotSet::clone(stream.context()));
            let count_gaps = |origin| context.gaps(origin, u64::MAX).count();
            counts.push(context.origins().filter(|it| it.route.is_some()).map(count_gaps).sum());
        }
        counts
    }

    /// Returns the number of origins (node and incarnation) in each replica's context.
    pub async fn origin_counts(&self) -> Vec<usize> {
        let mut counts = Vec::new();
        for member in &self.0.members {
            let cell = member.replica.cell(STREAM).await.unwrap();
            counts.push(cell.decide(|stream| stream.context().origins().count()));
        }
        counts
    }

    /// Makes a node merge the retired incarnations that have no messages left into one entry.
    pub async fn prune_incarnations_at(&self, node: usize) -> Option<()> {
        let Member { maintenance, stream, .. } = &self.0.members[node];
        maintenance.compactor.prune_incarnations(&stream.with_new_deadline()).await
    }

    /// Receives messages, waiting for a notification whenever none are ready.
    pub async fn receive_within(
        &self,
        timeout: Duration,
        max: usize,
        lease_ms: u64,
    ) -> Vec<Delivery> {
        let Member { operations, stream, .. } = &self.0.members[0];
        let listener = operations
            .listeners
            .listen(&stream.with_new_deadline(), SubscriptionId::QUEUE, Side::Ready)
            .await
            .unwrap();
        let wait = async {
            loop {
                let notified = listener.signal().notified();
                tokio::pin!(notified);
                notified.as_mut().enable();
                match self.receive(max, lease_ms).await {
                    Ok(deliveries) if !deliveries.is_empty() => return deliveries,
                    Ok(_) => notified.await,
                    Err(error) => panic!("{error:?}"),
                }
            }
        };
        tokio::time::timeout(timeout, wait)
            .await
            .expect("a message should become ready before the timeout")
    }

    pub async fn settle(&self, item: SettleItem, is_late: bool) -> SettleOutcome {
        self.settle_at(0, item, is_late).await
    }

    pub async fn settle_at(&self, node: usize, item: SettleItem, is_late: bool) -> SettleOutcome {
        let Member { operations, stream, .. } = &self.0.members[node];
        self.run_and_wait_idle(operations.settlements.settle(
            &stream.with_new_deadline(),
            SubscriptionId::QUEUE,
            vec![item],
            is_late,
        ))
        .await[0]
    }

    /// Settles one message for a subscription of the topic.
    pub async fn settle_subscription_at(
        &self,
        node: usize,
        reader: SubscriptionId,
        item: SettleItem,
    ) -> SettleOutcome {
        let Member { operations, stream, .. } = &self.0.members[node];
        self.run_and_wait_idle(operations.settlements.settle(
            &stream.with_new_deadline(),
            reader,
            vec![item],
            false,
        ))
        .await[0]
    }

    /// Sends each kind of repair request about the stream from `from` to `node`, and returns the
    /// responses.
    pub async fn repair_responses(&self, from: usize, node: usize) -> Vec<RepairResponse> {
        let query = ChangesQuery { digest: 1, cursor: None, unmerged: Vec::new(), entries_max: 0 };
        let requests = [
            RepairRequest::Compare(NodeId(from as u64), vec![(STREAM, 1)]),
            RepairRequest::Changes(STREAM, query),
            RepairRequest::ListRanges(STREAM, Vec::new()),
            RepairRequest::Describe(STREAM, Vec::new(), Vec::new()),
            RepairRequest::Availability(STREAM, DotSet::new()),
            RepairRequest::Settled(STREAM, Vec::new()),
            RepairRequest::Pull(STREAM, DotSet::new(), None),
        ];
        let peer = LinkPeer(self.0.members[from].links[node].clone());
        let mut responses = Vec::new();
        for request in requests {
            let body = postcard::to_stdvec(&request).unwrap().into();
            let response = peer.call_raw(REPAIR_CALL, body, Duration::from_secs(5)).await.unwrap();
            responses.push(postcard::from_bytes(&response).unwrap());
        }
        responses
    }

    /// On `node` only, marks the unseen messages of another node's incarnation as settled, up to
    /// sequence number `up_to`.
    pub async fn mark_settled(&self, node: usize, origin: usize, incarnation: u64, up_to: u64) {
        let cell = self.0.members[node].replica.cell(STREAM).await.unwrap();
        let node = NodeId(origin as u64);
        let incarnation = Incarnation(incarnation);
        let mut dots = DotSet::new();
        dots.insert_range(Origin { route: None, node, incarnation }, 1, up_to);

        cell.decide(|stream| {
            let unseen = stream.context().unseen(&dots);
            stream.merge_settled(stream.subscriptions().fingerprint(), &unseen, 0)
        });
    }

    /// Makes `node` remember the keys of `count` settled messages, in memory only.
    pub async fn remember_keys_at(&self, node: usize, count: usize) {
        let hlc = Hlc { wall_ms: SystemClock.wall_ms(), logical: 0, node: NodeId(0) };
        let content_mac = [0; 32];
        let summarize = |n: usize| {
            let window =
                DedupWindow::new(DedupKey((n as u128).to_le_bytes()), hlc.wall_ms, 600_000);
            let entry = DedupEntry {
                content_mac,
                hlc,
                window,
                original: None,
                matched_count: 0,
                pin: None,
                purges: 0,
            };
            let id = window.message_id(&content_mac);
            KeyedSummary { id, entry, pending: Vec::new(), is_delivered: true, order_hlc: None }
        };
        let summaries: Vec<_> = (0..count).map(summarize).collect();
        let cell = self.0.members[node].replica.cell(STREAM).await.unwrap();
        cell.decide(|stream| {
            let fingerprint = stream.subscriptions().fingerprint();
            stream.merge_keyed_summaries(fingerprint, &summaries, 0);
        });
    }

    /// Increments the version of the stream's record on a node without changing its content.
    pub async fn bump_record_at(&self, node: usize) {
        self.change_record_at(node, |_| ()).await;
    }

    /// Changes one node's record of the queue so that all nodes are replicas.
    pub async fn replicate_everywhere_at(&self, node: usize) {
        let node_count = i32::try_from(self.0.members.len()).unwrap();
        self.change_record_at(node, |queue| queue.config.replicas = node_count).await;
    }

    async fn change_record_at(&self, node: usize, change: impl Fn(&mut Queue)) {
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

    /// Seals one replica against requests that carry the first version of the stream's record.
    pub async fn seal_at(&self, node: usize) {
        let Member { replica, stream, .. } = &self.0.members[node];
        let seal = Seal { record_version: 1, scope: SealScope::All, name: "q".into() };
        let sealed = replica.handle(&Request::Seal(stream.header(), seal)).await.unwrap();
        assert_eq!(sealed, Response::Sealed);
    }

    /// Sends a message through a node, which acts as if it had version `record_version` of the
    /// stream's record.
    pub async fn send_with_record_version(
        &self,
        node: usize,
        record_version: u64,
        text: &str,
    ) -> StoreOutcome {
        let sender = Sender { id: UserId([1; 16]), name: "alice".into() };
        let Member { operations, stream, .. } = &self.0.members[node];
        let stream = StreamRef { record_version, ..stream.with_new_deadline() };
        let messages = vec![NewMessage::new(content(text))];
        self.run_and_wait_idle(operations.sends.send(&stream, &sender, messages, false))
            .await
            .outcomes
            .remove(0)
    }

    /// Sends a store request for this message id to one replica only, and returns its response.
    pub async fn store_only_at(&self, node: usize, dot: Dot) -> Response {
        let header = self.0.members[node].stream.header();
        self.store_with_header(node, header, dot).await
    }

    /// Stores a keyed message on one node only, so that the key is taken on that node.
    pub async fn occupy_key_at(&self, node: usize, key: DedupKey) {
        let Member { replica, stream, .. } = &self.0.members[node];
        let window = DedupWindow::new(key, SystemClock.wall_ms(), 600_000);
        let Request::Store(mut op) =
            store_request(stream.header(), Dot::Keyed(window.message_id(&[0; 32])))
        else {
            unreachable!()
        };
        let mut fields = ClearFields::clone(&op.envelopes[0]);
        fields.header.dedup = Some(window);
        op.envelopes = vec![Arc::new(Envelope::new(fields, [0; 12], &[1]))];
        replica.handle(&Request::Store(op)).await.unwrap();
    }

    /// Sends a node a store request for a stream that has no record. Returns the response and the
    /// number of messages on the node's disk afterward.
    pub async fn store_to_unknown_stream_at(&self, node: usize, dot: Dot) -> (Response, usize) {
        let Member { replica, stream, .. } = &self.0.members[node];
        let header = OpHeader { stream: Generation([9; 16]), ..stream.header() };
        let response = self.store_with_header(node, header, dot).await;
        let bounds = (Bound::Unbounded, Bound::Unbounded);
        (response, replica.store().keys(Table::Messages, bounds.0, bounds.1, 10).unwrap().len())
    }

    async fn store_with_header(&self, node: usize, op_header: OpHeader, dot: Dot) -> Response {
        self.0.members[node].replica.handle(&store_request(op_header, dot)).await.unwrap()
    }

    /// Sends a store request from node 0 to `node`, treating it as a spare replica. Returns the
    /// response and the number of messages on that node's disk when the response arrives.
    pub async fn store_at_spare(&self, node: usize, dot: Dot) -> (Response, usize) {
        let Member { replica, stream, .. } = &self.0.members[node];
        let peer = self.0.members[0].links[node].peer.lock().unwrap().clone().unwrap();
        let request = Arc::new(store_request(stream.header(), dot));
        let round = EncodedRound::new(&Round::of(request));
        let mut reply = peer.call(round, Role::Spare, Duration::from_secs(10)).await.unwrap();
        let RoundVote::Cast(response) = reply.votes.remove(0) else { panic!("expected a vote") };
        let stored = replica.store().keys(Table::Messages, Bound::Unbounded, Bound::Unbounded, 10);
        (response, stored.unwrap().len())
    }

    /// Sends a round from node 0 to `node`, and returns its votes.
    pub async fn send_round(&self, node: usize, round: &Round) -> Vec<RoundVote> {
        let peer = self.0.members[0].links[node].peer.lock().unwrap().clone().unwrap();
        let call = peer.call(EncodedRound::new(round), Role::Needed, Duration::from_secs(10));
        call.await.unwrap().votes
    }

    /// Returns how many rounds and forwarded calls of `from` the node `to` has responded to.
    pub fn response_count(&self, from: usize, to: usize) -> usize {
        self.0.members[from].links[to].response_count.load(Ordering::SeqCst)
    }

    /// Makes a node seal the stream against sends and count its messages.
    pub async fn seal_and_count_at(&self, node: usize) -> Option<u64> {
        let Member { coordinator, stream, .. } = &self.0.members[node];
        let record_version = stream.header().record_version;
        let seal = Seal { record_version, scope: SealScope::Sends, name: "q".into() };
        self.run_and_wait_idle(coordinator.message_count(&stream.with_new_deadline(), Some(seal)))
            .await
    }

    /// Returns one replica's response to a stats request, which changes nothing.
    pub async fn stats_at(&self, node: usize) -> Response {
        let Member { replica, stream, .. } = &self.0.members[node];
        replica.handle(&Request::Stats(stream.header())).await.unwrap()
    }

    /// Returns the number of messages on one replica.
    pub async fn count(&self, node: usize) -> u64 {
        let request = Request::Stats(self.0.members[node].stream.header());
        match self.0.members[node].replica.handle(&request).await.unwrap() {
            Response::Count(count) => count,
            // The node is not a replica and rejects the request, so read its data directly.
            Response::Rejected(ReplicaError::NotMember) => {
                let cell = self.0.members[node].replica.cell(STREAM).await.unwrap();
                cell.decide(|stream| stream.count())
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Builds a request to store one message whose payload cannot be decrypted.
pub fn store_request(op_header: OpHeader, dot: Dot) -> Request {
    let hlc = Hlc { wall_ms: SystemClock.wall_ms(), logical: 0, node: NodeId(0) };
    let header = Header::new((hlc, dot), UserId([1; 16]), [0; 32]);
    let fields = ClearFields { format: Format::V1, header, original: None };
    let envelope = Arc::new(Envelope::new(fields, [0; 12], &[1]));
    Request::Store(StoreOp { header: op_header, envelopes: vec![envelope], closed: DotSet::new() })
}
