//! Which nodes seem alive, and at which addresses.
//!
//! Knows: gossip (chitchat, which no other module names) over sealed datagrams; the few facts that
//! each node tells of itself; that a node started again is the same node.
//! Must not know: which nodes are members by right (`layout`), how calls are made (`rpc`). What it says is
//! a hint about which node to call first, never a fact to decide by.
//! Way in: `node` starts it. Way out: whole snapshots in a `watch`; datagrams of
//! `base::seams::Net`.

mod fragments;
mod transport;

pub use transport::SealedTransport;

use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use tertulia_base::ids::{Boot, NodeId};
use tertulia_base::limits;
use tertulia_base::names::Zone;
use tertulia_base::seams::{Datagrams, Spawn};
use tertulia_protocol::layout::view::ViewId;
use tertulia_security::DatagramSealer;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const RPC: &str = "rpc";
const HTTP: &str = "http";
const ZONE: &str = "zone";
const RELEASE: &str = "version";
const LAYOUT: &str = "layout";
const RECORDS: &str = "records";
const REPLACES: &str = "replaces";
const AILMENTS: &str = "ails";

/// What is wrong with a node, as it says itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ailments {
    /// Its disk is full up to its reserve: it stores nothing that is sent.
    pub is_disk_full: bool,
    /// Its disk is full, or will be soon.
    pub is_disk_low: bool,
    /// Rows about users, names or the node itself were found damaged on its disk since it started.
    pub had_damaged_metadata: bool,
    /// Queues and topics that are damaged on its disk.
    pub damaged_streams: u64,
    /// Messages that were found damaged on its disk. Not told by gossip: only the node itself knows.
    pub damaged_messages: u64,
    /// Queues and topics that it has to keep by the last change of the layout, and has not copied yet.
    pub streams_to_copy: u64,
    /// Queues and topics that its scrubber's current pass has not read yet; 0 between passes.
    pub scrub_remaining: u64,
    /// When its scrubber finished the last pass, Unix time in ms; 0: never.
    pub last_scrub_ms: u64,
    /// How far its wall clock is ahead of the cluster's; below 0: how far it is behind. Small differences are
    /// none.
    pub seconds_ahead: i64,
}

/// Returns what changes in a node's facts about itself: the digest of all records that it has, and what is
/// wrong with it.
pub type Condition = Box<dyn Fn() -> (u64, Ailments) + Send + Sync>;

/// A node as gossip knows it: the latest start of it that was heard of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its boot.
    pub boot: Boot,
    /// Where other nodes connect.
    pub rpc: Option<SocketAddr>,
    /// The host and port where clients connect.
    pub http: String,
    /// Where its machine stands, if it says so.
    pub zone: Option<Zone>,
    /// Its release.
    pub version: String,
    /// The layout that it goes by; `None` when it says nothing that is understood.
    pub layout: Option<ViewId>,
    /// The digest of all records that it had a moment ago; `None` when it says nothing that is understood.
    pub records: Option<u64>,
    /// The member whose damaged store it has set aside, and whose place it wants.
    pub replaces: Option<NodeId>,
    /// What is wrong with it.
    pub ailments: Ailments,
    /// Whether it seems alive.
    pub is_alive: bool,
}

/// All nodes that gossip knows of, this one among them.
pub type Members = BTreeMap<NodeId, Member>;

/// The nodes whose disks are full up to the reserve: the others as they have reported it, `me` as `is_full` says.
#[must_use]
pub fn full_disks(members: &Members, me: NodeId, is_full: bool) -> BTreeSet<NodeId> {
    let full = members.iter().filter(|(node, member)| **node != me && member.ailments.is_disk_full);
    full.map(|(node, _)| *node).chain(is_full.then_some(me)).collect()
}

/// What gossip is started with.
pub struct MembershipParts {
    /// This node.
    pub node: NodeId,
    /// What it tells of itself: `rpc` is where gossip reaches it too.
    pub me: Member,
    /// The cluster's name: nodes of other clusters are ignored.
    pub cluster_name: String,
    /// The hosts and ports of the other seeds.
    pub seeds: Vec<String>,
    /// The socket.
    pub socket: Box<dyn Datagrams>,
    /// Seals what goes over it.
    pub sealer: DatagramSealer,
    /// Gives `records` and `ailments` anew for each round of gossip.
    pub condition: Condition,
}

/// Why there is no gossip.
#[derive(Debug, thiserror::Error)]
#[error("gossip does not start: {0}")]
pub struct NoGossip(String);

/// The nodes that seem alive; none before gossip is started.
#[derive(Clone, Default)]
pub struct Membership {
    tell: watch::Sender<Members>,
    died: CancellationToken,
}

impl Membership {
    /// Starts gossip; it ends with the tasks of `spawn`.
    ///
    /// # Errors
    /// [`NoGossip`].
    pub async fn start(&self, parts: MembershipParts, spawn: &dyn Spawn) -> Result<(), NoGossip> {
        let no = |error: anyhow::Error| NoGossip(error.to_string());
        let Some(at) = parts.me.rpc else { return Err(NoGossip("it has no address".to_owned())) };
        let (records, ailments) = (parts.condition)();
        let me = Member { records: Some(records), ailments, ..parts.me };
        let facts = facts(&me);
        let bytes: usize = facts.iter().map(|(key, value)| key.len() + value.len()).sum();
        if bytes > limits::GOSSIP_NODE_BYTES_MAX {
            let most = limits::GOSSIP_NODE_BYTES_MAX;
            return Err(NoGossip(format!("{bytes} bytes of facts, at most {most} are told")));
        }
        let id = ChitchatId::new(parts.node.to_string(), me.boot.0, at);
        let listen = parts.socket.local_addr();
        let transport = SealedTransport::new(parts.socket, parts.sealer);
        let config = config(id, parts.cluster_name, parts.seeds, listen);
        let handle = chitchat::spawn_chitchat(config, facts, &transport).await.map_err(no)?;
        let (tell, died) = (self.tell.clone(), self.died.clone());
        let watches = Watches { handle, tell, condition: parts.condition, died };
        spawn.task(Box::pin(watches.run()));
        Ok(())
    }

    /// All known nodes; a new snapshot whenever something changes.
    #[must_use]
    pub fn members(&self) -> watch::Receiver<Members> {
        self.tell.subscribe()
    }

    /// Cancelled when gossip has ended by itself: then the node must end too, since it would be
    /// taken for dead while it is not.
    #[must_use]
    pub fn died(&self) -> CancellationToken {
        self.died.clone()
    }
}

fn config(
    chitchat_id: ChitchatId,
    cluster_id: String,
    seed_nodes: Vec<String>,
    listen_addr: SocketAddr,
) -> ChitchatConfig {
    let gossip_interval = limits::GOSSIP_PERIOD;
    ChitchatConfig {
        chitchat_id,
        cluster_id,
        gossip_interval,
        listen_addr,
        seed_nodes,
        // Dead after about eight mean intervals; a young node's mean is taken for this at first.
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: 8.0,
            sampling_window_size: 1_000,
            max_interval: 20 * gossip_interval,
            initial_interval: 2 * gossip_interval,
            dead_node_grace_period: limits::GOSSIP_MEMORY_TIME,
        },
        marked_for_deletion_grace_period: limits::GOSSIP_MEMORY_TIME,
        catchup_callback: None,
        extra_liveness_predicate: None,
    }
}

/// Worker: publishes what gossip knows, and finds out when it has ended.
struct Watches {
    /// Gossip ends when this is dropped.
    handle: ChitchatHandle,
    tell: watch::Sender<Members>,
    condition: Condition,
    died: CancellationToken,
}

impl Watches {
    async fn run(self) {
        let why = tokio::select! {
            ended = self.handle.termination_watcher() => {
                ended.err().map_or_else(|| "it was told to".to_owned(), |error| error.to_string())
            }
            () = self.tell_all() => "it answers no more".to_owned(),
        };
        tracing::error!(why, "gossip has ended");
        self.died.cancel();
    }

    /// Returns when gossip does not answer.
    async fn tell_all(&self) {
        let mut period = tokio::time::interval(limits::GOSSIP_PERIOD);
        loop {
            period.tick().await;
            let (records, ailments) = (self.condition)();
            let told = [(RECORDS, as_hex(records)), (AILMENTS, write_ailments(ailments))];
            let looking = self.handle.with_chitchat(|chitchat| {
                for (key, value) in &told {
                    if chitchat.self_node_state().get(key) != Some(value) {
                        chitchat.self_node_state().set(*key, value);
                    }
                }
                members(chitchat)
            });
            let Ok(now) = tokio::time::timeout(limits::GOSSIP_STUCK_TIME, looking).await else {
                return;
            };
            let alive = now.values().filter(|member| member.is_alive).count();
            metrics::gauge!("tertulia_members", "state" => "alive").set(alive as f64);
            metrics::gauge!("tertulia_members", "state" => "gone").set((now.len() - alive) as f64);
            self.tell.send_if_modified(|known| {
                let is_news = *known != now;
                *known = now;
                is_news
            });
        }
    }
}

/// The latest start of each node; chitchat remembers earlier ones beside it.
fn members(chitchat: &Chitchat) -> Members {
    let mut members = Members::new();
    let me = chitchat.self_chitchat_id();
    for (id, state) in chitchat.node_states() {
        let is_alive = id == me || chitchat.live_nodes().any(|live| live == id);
        let Some((node, member)) = read(id, state, is_alive) else { continue };
        match members.get(&node) {
            Some(Member { boot, .. }) if *boot > member.boot => {}
            _ => drop(members.insert(node, member)),
        }
    }
    members
}

fn read(id: &ChitchatId, state: &NodeState, is_alive: bool) -> Option<(NodeId, Member)> {
    let node = NodeId(u64::from_str_radix(&id.node_id, 16).ok()?);
    let text = |key| state.get(key).unwrap_or_default().to_owned();
    let member = Member {
        boot: Boot(id.generation_id),
        rpc: state.get(RPC).and_then(|at| at.parse().ok()),
        http: text(HTTP),
        zone: state.get(ZONE).and_then(|zone| Zone::parse(zone).ok()),
        version: text(RELEASE),
        layout: state.get(LAYOUT).and_then(read_layout),
        records: state.get(RECORDS).and_then(|hex| u64::from_str_radix(hex, 16).ok()),
        replaces: state.get(REPLACES).and_then(NodeId::parse),
        ailments: state.get(AILMENTS).and_then(read_ailments).unwrap_or_default(),
        is_alive,
    };
    Some((node, member))
}

fn read_layout(text: &str) -> Option<ViewId> {
    let (version, hash) = text.split_once('/')?;
    let hash = u64::from_str_radix(hash, 16).ok()?;
    Some(ViewId { version: version.parse().ok()?, hash })
}

fn write_ailments(ailments: Ailments) -> String {
    let Ailments { is_disk_full, damaged_streams, streams_to_copy, seconds_ahead, .. } = ailments;
    let (full, metadata) = (u8::from(is_disk_full), u8::from(ailments.had_damaged_metadata));
    let low = u8::from(ailments.is_disk_low);
    let scrub = format!("{}/{}", ailments.scrub_remaining, ailments.last_scrub_ms);
    format!("{full}/{low}/{metadata}/{damaged_streams}/{streams_to_copy}/{scrub}/{seconds_ahead}")
}

fn read_ailments(text: &str) -> Option<Ailments> {
    let mut parts = text.split('/');
    let mut next = || parts.next()?.parse::<u64>().ok();
    let (is_disk_full, is_disk_low, had_damaged_metadata) =
        (next()? == 1, next()? == 1, next()? == 1);
    let (damaged_streams, streams_to_copy) = (next()?, next()?);
    let (scrub_remaining, last_scrub_ms) = (next()?, next()?);
    let seconds_ahead = parts.next()?.parse().ok()?;
    let damaged_messages = 0;
    Some(Ailments {
        is_disk_full,
        is_disk_low,
        had_damaged_metadata,
        damaged_streams,
        damaged_messages,
        streams_to_copy,
        scrub_remaining,
        last_scrub_ms,
        seconds_ahead,
    })
}

fn as_hex(digest: u64) -> String {
    format!("{digest:016x}")
}

fn facts(me: &Member) -> Vec<(String, String)> {
    let layout = me.layout.map(|ViewId { version, hash }| format!("{version}/{hash:016x}"));
    let facts = [
        (RPC, me.rpc.map(|at| at.to_string())),
        (HTTP, Some(me.http.clone())),
        (ZONE, me.zone.map(|zone| zone.to_string())),
        (RELEASE, Some(me.version.clone())),
        (LAYOUT, layout),
        (RECORDS, me.records.map(as_hex)),
        (REPLACES, me.replaces.map(|node| node.to_string())),
        (AILMENTS, Some(write_ailments(me.ailments))),
    ];
    facts.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
}

#[cfg(test)]
mod tests;
