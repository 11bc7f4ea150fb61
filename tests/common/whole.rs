//! Three whole nodes, started as in production and connected by mTLS over TCP. Their disks and clocks outlive
//! the processes.

use super::eventually::eventually;
use super::fault_disk::{FaultDisk, SMALL_STORE};
use super::process::Ports;
use futures_util::future::join_all;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tertulia_base::clock::{Clock, SystemClock};
use tertulia_base::ids::NodeId;
use tertulia_base::rng::SystemRng;
use tertulia_node::config::Settings;
use tertulia_node::{Node, Parts, StartError};
use tertulia_security::ClusterSecret;

pub const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// The machine's clocks, moved ahead by the time that a test lets pass.
#[derive(Default)]
pub struct Ahead {
    all_ms: AtomicU64,
    /// By how much more the wall clock alone is off.
    wall_ms: AtomicI64,
}

impl Ahead {
    pub fn advance_ms(&self, ms: u64) {
        self.all_ms.fetch_add(ms, Ordering::SeqCst);
    }

    pub fn set_wall_off(&self, ms: i64) {
        self.wall_ms.store(ms, Ordering::SeqCst);
    }
}

impl Clock for Ahead {
    fn wall_ms(&self) -> u64 {
        let right_ms = SystemClock.wall_ms() + self.all_ms.load(Ordering::SeqCst);
        right_ms.saturating_add_signed(self.wall_ms.load(Ordering::SeqCst))
    }
    fn boottime_ms(&self) -> u64 {
        SystemClock.boottime_ms() + self.all_ms.load(Ordering::SeqCst)
    }
    fn kernel_boot_id(&self) -> u64 {
        SystemClock.kernel_boot_id()
    }
}

/// The nodes, their disks and their addresses.
pub struct Cluster {
    pub disks: Vec<FaultDisk>,
    pub clocks: Vec<Arc<Ahead>>,
    pub nodes: Vec<Option<Node>>,
    /// The ids of the nodes.
    pub ids: Vec<NodeId>,
    /// The addresses for calls between nodes.
    peers: Vec<SocketAddr>,
    /// Keeps the ports of stopped nodes from other tests and from outgoing connections.
    ports: Ports,
    /// How many of the ports are given out.
    ports_used: AtomicUsize,
    secret: String,
}

/// The usual number of nodes.
pub const COUNT: usize = 3;

impl Cluster {
    /// Three nodes that founded a cluster together, without any objects.
    pub async fn start() -> Self {
        Self::of(COUNT).await
    }

    /// `count` nodes that founded a cluster together.
    pub async fn of(count: usize) -> Self {
        let ports = Ports::claim();
        let mut cluster = Self {
            disks: (0..count).map(|_| FaultDisk::new()).collect(),
            clocks: (0..count).map(|_| Arc::default()).collect(),
            nodes: (0..count).map(|_| None).collect(),
            ids: Vec::new(),
            peers: (0..count).map(|at| ports.address(at)).collect(),
            ports,
            ports_used: count.into(),
            secret: ClusterSecret::generate(&SystemRng).to_base64().to_string(),
        };
        cluster.start_all().await;
        cluster.ids = cluster.nodes.iter().flatten().map(Node::id).collect();
        for node in cluster.nodes.iter().flatten() {
            // A node that is ready has heard all others.
            node.ready_within(Duration::from_secs(60)).await;
            cluster.until_reached_from(node).await;
        }
        cluster
    }

    /// Waits until a node takes all members for alive. Then it has a connection for each class of calls, and
    /// a send with `durability=all` waits for all replicas.
    pub async fn until_reached_from(&self, node: &Node) {
        let others = self.ids.iter().filter(|id| **id != node.id());
        let are_alive =
            async || others.clone().all(|id| node.replication().coordinator.peers().alive(*id));
        eventually("a node takes the members for alive", Duration::from_secs(60), are_alive).await;
    }

    pub fn secret(&self) -> ClusterSecret {
        ClusterSecret::parse(&self.secret).unwrap()
    }

    /// Starts a node on a disk: at the address of member `at`, or at a new one.
    pub async fn try_node(
        &self,
        at: Option<usize>,
        disk: &FaultDisk,
        clock: Arc<Ahead>,
    ) -> Result<Node, StartError> {
        let parts = Parts {
            clock,
            password_cost_log2: 4,
            ..Parts::system(Arc::new(disk.clone()), self.secret(), Arc::new(String::new))
        };
        let own = self
            .ports
            .address(at.unwrap_or_else(|| self.ports_used.fetch_add(1, Ordering::SeqCst)));
        let mut settings = Settings::default();
        settings.store.segment_bytes = SMALL_STORE.segment_bytes;
        settings.http.listen = ANY_PORT;
        settings.cluster.listen = Some(own);
        settings.cluster.seeds = self.peers.iter().chain([&own]).map(ToString::to_string).collect();
        settings.cluster.expected = Some(settings.cluster.seeds.len() as u64);
        Node::start(parts, settings).await
    }

    /// Starts a member again.
    pub async fn start_node(&mut self, at: usize) {
        let node = self.try_node(Some(at), &self.disks[at], self.clocks[at].clone()).await;
        self.nodes[at] = Some(node.unwrap());
    }

    /// Starts all nodes at once: each needs a majority that tells what it remembers of the node's last start.
    pub async fn start_all(&mut self) {
        let start = |at: usize| self.try_node(Some(at), &self.disks[at], self.clocks[at].clone());
        let nodes = join_all((0..self.disks.len()).map(start)).await;
        self.nodes = nodes.into_iter().map(|node| Some(node.unwrap())).collect();
    }

    pub async fn stop_node(&mut self, at: usize) {
        let stopping = self.nodes[at].take().unwrap().stop();
        tokio::time::timeout(Duration::from_secs(20), stopping).await.expect("a node stops");
    }

    pub fn node(&self, at: usize) -> &Node {
        self.nodes[at].as_ref().unwrap()
    }
}
