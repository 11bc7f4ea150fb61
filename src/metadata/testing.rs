//! Nodes for tests that decide records together, without a network between them.

#![allow(clippy::unwrap_used)]
use super::wire::Question;
use super::{Catalog, Draft, HomesParts, Layouts, RECORDS_CALL, Registers, RegistersOpenError};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tertulia_base::clock::SystemClock;
use tertulia_base::cluster_clock::ClusterClock;
use tertulia_base::ids::{Boot, Generation, NodeId, UserId};
use tertulia_base::rng::SystemRng;
use tertulia_base::roster::Roster;
use tertulia_base::seams::SystemSpawn;
use tertulia_net::membership::{Ailments, Member, Members};
use tertulia_net::rpc::{Callers, CallingNode, Class, Handler, RpcError};
use tertulia_protocol::layout::members::Layout;
use tertulia_protocol::record::{Ending, Kind, Queue, RecordKey, RecordState, Value};
use tertulia_store::Store;
use tokio::sync::watch;

/// The members of the cluster. Others may be started, too.
pub const MEMBERS: [NodeId; 2] = [NodeId(1), NodeId(2)];

/// The nodes that answer, and those that are told of no decided records.
#[derive(Default)]
struct Answering {
    handlers: BTreeMap<NodeId, Handler>,
    deaf: BTreeSet<NodeId>,
    /// The nodes that do not seem alive.
    lost: BTreeSet<NodeId>,
}

/// How one node calls another.
struct Direct {
    answering: Arc<Mutex<Answering>>,
    from: NodeId,
    to: NodeId,
}

impl Direct {
    fn handler(&self, body: &Bytes) -> Option<Handler> {
        let answering = self.answering.lock().unwrap();
        let is_deaf = [self.from, self.to].iter().any(|node| answering.deaf.contains(node));
        let question = postcard::from_bytes(body).unwrap();
        let is_news =
            !matches!(question, Question::Prepare(..) | Question::Accept(..) | Question::Read(..));
        answering.handlers.get(&self.to).filter(|_| !(is_deaf && is_news)).cloned()
    }
}

impl CallingNode for Direct {
    fn call(
        &self,
        _: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Bytes, RpcError>> {
        assert_eq!(kind, RECORDS_CALL);
        let handler = self.handler(&body);
        Box::pin(async move {
            handler.ok_or(RpcError::NotSent)?(body, deadline).await.ok_or(RpcError::Lost)
        })
    }

    fn is_up(&self) -> bool {
        !self.answering.lock().unwrap().lost.contains(&self.to)
    }
}

/// The nodes of one test.
#[derive(Default)]
pub struct Nodes {
    answering: Arc<Mutex<Answering>>,
    gossip: watch::Sender<Members>,
}

impl Nodes {
    /// Starts a node that knows nothing.
    pub fn start(&self, node: NodeId) -> Arc<Registers> {
        self.start_on_disk(node).1
    }

    /// Starts a node and returns its store, too.
    pub fn start_on_disk(&self, node: NodeId) -> (Store, Arc<Registers>) {
        let store = tertulia_store::scratch();
        let layout = Layout::first(MEMBERS.into_iter().collect());
        let answering = self.answering.clone();
        let registers = open(
            Layouts::first(node, &layout, MEMBERS.contains(&node)),
            node,
            store.clone(),
            Callers::new(move |to| {
                Arc::new(Direct { answering: answering.clone(), from: node, to })
            }),
            self.gossip.subscribe(),
        );
        let registers = registers.unwrap();
        self.answering.lock().unwrap().handlers.insert(node, registers.handler());
        (store, registers)
    }

    /// A node does not answer any more.
    pub fn stop(&self, node: NodeId) {
        self.answering.lock().unwrap().handlers.remove(&node);
    }

    /// A node does not answer any more, and the other nodes have noticed.
    pub fn lose(&self, node: NodeId) {
        self.stop(node);
        self.answering.lock().unwrap().lost.insert(node);
    }

    /// A node votes, but is told of no decided records.
    pub fn keep_news_from(&self, node: NodeId) {
        self.answering.lock().unwrap().deaf.insert(node);
    }

    /// Gossip says that this node's records have this digest.
    pub fn tell(&self, node: NodeId, records: u64) {
        let member = Member {
            boot: Boot(1),
            rpc: None,
            http: String::new(),
            zone: None,
            version: String::new(),
            layout: None,
            records: Some(records),
            replaces: None,
            ailments: Ailments::default(),
            is_alive: true,
        };
        self.gossip.send_modify(|all| _ = all.insert(node, member));
    }
}

fn open(
    layouts: Arc<Layouts>,
    node: NodeId,
    store: Store,
    callers: Callers,
    members: watch::Receiver<Members>,
) -> Result<Arc<Registers>, RegistersOpenError> {
    let catalog = Catalog::open(|table, from, to, most| store.scan(table, from, to, most))?;
    Registers::open(HomesParts {
        node,
        store,
        catalog,
        layouts,
        callers,
        spawn: Arc::new(SystemSpawn),
        clock: ClusterClock::new(Arc::new(SystemClock)),
        rng: Arc::new(SystemRng),
        roster: Roster::new(Arc::new(SystemClock)),
        members,
    })
}

/// The registers of a node that is the only member of its cluster.
pub fn try_registers_alone(
    node: NodeId,
    store: Store,
) -> Result<Arc<Registers>, RegistersOpenError> {
    let layouts = Layouts::first(node, &Layout::alone(node), true);
    let callers = Callers::new(|to| panic!("node {to} is called, and there is no other"));
    open(layouts, node, store, callers, watch::channel(Members::new()).1)
}

/// The registers of a single node, on a store that can be read.
pub fn registers_alone(node: NodeId, store: Store) -> Arc<Registers> {
    try_registers_alone(node, store).unwrap()
}

/// A new queue of this name.
pub fn queue(name: &str) -> (RecordKey, Draft) {
    let (created_ms, updated_ms) = (1_800_000_000_000, 1_800_000_000_000);
    let (owner, ending, grants) = (UserId([1; 16]), Ending::No, BTreeMap::new());
    // As long as a wrapped key.
    let (config, data_key) = (Default::default(), vec![1; 64]);
    let queue =
        Queue { owner, config, ending, data_key, grants, created_ms, updated_ms, purges: 0 };
    let (generation, value) = (Generation([1; 16]), Value::Queue(queue));
    (RecordKey::new(Kind::Queue, name), Draft { generation, state: RecordState::Live, value })
}
