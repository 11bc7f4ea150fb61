//! Which nodes seem alive, and at which addresses.
//!
//! Knows: gossip (chitchat, which no other module names) over sealed datagrams; the few facts that
//! each node tells of itself; that a node started again is the same node.
//! Must not know: which nodes are members by right (`layout`), how calls are made (`rpc`). What it says is
//! a hint about which node to call first, never a fact to decide by.
//! Way in: `node` starts it. Way out: whole snapshots in a `watch`; datagrams of
//! `base::env::Net`.

mod fragments;
mod transport;

pub use transport::EncryptedTransport;

use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use tertulia_base::env::{DatagramSocket, Spawn};
use tertulia_base::ids::{Incarnation, NodeId};
use tertulia_base::limits;
use tertulia_base::names::Zone;
use tertulia_protocol::layout::view::ViewId;
use tertulia_security::DatagramCipher;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const RPC: &str = "rpc";
const HTTP: &str = "http";
const ZONE: &str = "zone";
const VERSION: &str = "version";
const LAYOUT: &str = "layout";
const RECORDS: &str = "records";
const REPLACES: &str = "replaces";
const HEALTH: &str = "ails";

/// What is wrong with a node, as it says itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Its disk is full up to its reserve: it stores nothing that is sent.
    pub is_disk_full: bool,
    /// Its disk is full, or will be soon.
    pub is_disk_low: bool,
    /// Rows about users, names or the node itself were found damaged on its disk since it started.
    pub had_corrupt_metadata: bool,
    /// Queues and topics that are damaged on its disk.
    pub corrupt_streams: u64,
    /// Messages that were found damaged on its disk. Not told by gossip: only the node itself knows.
    pub corrupt_messages: u64,
    /// Queues and topics that it has to keep by the last change of the layout, and has not copied yet.
    pub replicas_pending: u64,
    /// Queues and topics that its scrubber's current pass has not read yet; 0 between passes.
    pub scrub_remaining: u64,
    /// When its scrubber finished the last pass, Unix time in ms; 0: never.
    pub last_scrub_ms: u64,
    /// How far its wall clock is ahead of the cluster's; below 0: how far it is behind. Small differences are
    /// none.
    pub clock_offset_seconds: i64,
}

/// Returns what changes in a node's facts about itself: the digest of all records that it has, and what is
/// wrong with it.
pub type StatusProvider = Box<dyn Fn() -> (u64, Health) + Send + Sync>;

/// A node as gossip knows it: the latest start of it that was heard of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its boot.
    pub incarnation: Incarnation,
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
    pub health: Health,
    /// Whether it seems alive.
    pub is_alive: bool,
}

/// All nodes that gossip knows of, this one among them.
pub type Members = BTreeMap<NodeId, Member>;

/// The nodes whose disks are full up to the reserve: the others as they have reported it, `me` as `is_full` says.
#[must_use]
pub fn full_disks(members: &Members, local_node: NodeId, is_full: bool) -> BTreeSet<NodeId> {
    let full =
        members.iter().filter(|(node, member)| **node != local_node && member.health.is_disk_full);
    full.map(|(node, _)| *node).chain(is_full.then_some(local_node)).collect()
}

/// What gossip is started with.
pub struct MembershipDeps {
    /// This node.
    pub node: NodeId,
    /// What it tells of itself: `rpc` is where gossip reaches it too.
    pub local: Member,
    /// The cluster's name: nodes of other clusters are ignored.
    pub cluster_name: String,
    /// The hosts and ports of the other seeds.
    pub seeds: Vec<String>,
    /// The socket.
    pub socket: Box<dyn DatagramSocket>,
    /// Seals what goes over it.
    pub cipher: DatagramCipher,
    /// Gives `records` and `health` anew for each round of gossip.
    pub status: StatusProvider,
}

/// Why there is no gossip.
#[derive(Debug, thiserror::Error)]
#[error("failed to start gossip: {0}")]
pub struct GossipError(String);

/// The nodes that seem alive; none before gossip is started.
#[derive(Clone, Default)]
pub struct Membership {
    members_tx: watch::Sender<Members>,
    failed: CancellationToken,
}

impl Membership {
    /// Starts gossip; it ends with the tasks of `spawn`.
    ///
    /// # Errors
    /// [`GossipError`].
    pub async fn start(&self, deps: MembershipDeps, spawn: &dyn Spawn) -> Result<(), GossipError> {
        let to_error = |error: anyhow::Error| GossipError(error.to_string());
        let Some(addr) = deps.local.rpc else {
            return Err(GossipError("this node has no RPC address".to_owned()));
        };
        let (records, health) = (deps.status)();
        let local = Member { records: Some(records), health, ..deps.local };
        let entries = gossip_entries(&local);
        let bytes: usize = entries.iter().map(|(key, value)| key.len() + value.len()).sum();
        if bytes > limits::GOSSIP_NODE_BYTES_MAX {
            let max = limits::GOSSIP_NODE_BYTES_MAX;
            return Err(GossipError(format!(
                "the node's gossip state is {bytes} bytes, but the limit is {max}"
            )));
        }
        let id = ChitchatId::new(deps.node.to_string(), local.incarnation.0, addr);
        let listen = deps.socket.local_addr();
        let transport = EncryptedTransport::new(deps.socket, deps.cipher);
        let config = config(id, deps.cluster_name, deps.seeds, listen);
        let handle =
            chitchat::spawn_chitchat(config, entries, &transport).await.map_err(to_error)?;
        let (members_tx, failed) = (self.members_tx.clone(), self.failed.clone());
        let monitor = GossipMonitor { handle, members_tx, status: deps.status, failed };
        spawn.task(Box::pin(monitor.run()));
        Ok(())
    }

    /// All known nodes; a new snapshot whenever something changes.
    #[must_use]
    pub fn members(&self) -> watch::Receiver<Members> {
        self.members_tx.subscribe()
    }

    /// Cancelled when gossip has ended by itself: then the node must end too, since it would be
    /// taken for dead while it is not.
    #[must_use]
    pub fn failed(&self) -> CancellationToken {
        self.failed.clone()
    }
}

fn config(
    chitchat_id: ChitchatId,
    cluster_id: String,
    seed_nodes: Vec<String>,
    listen_addr: SocketAddr,
) -> ChitchatConfig {
    let gossip_interval = limits::GOSSIP_INTERVAL;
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
            dead_node_grace_period: limits::GOSSIP_DEAD_NODE_TTL,
        },
        marked_for_deletion_grace_period: limits::GOSSIP_DEAD_NODE_TTL,
        catchup_callback: None,
        extra_liveness_predicate: None,
    }
}

/// Worker: publishes what gossip knows, and finds out when it has ended.
struct GossipMonitor {
    /// Gossip ends when this is dropped.
    handle: ChitchatHandle,
    members_tx: watch::Sender<Members>,
    status: StatusProvider,
    failed: CancellationToken,
}

impl GossipMonitor {
    async fn run(self) {
        let reason = tokio::select! {
            result = self.handle.termination_watcher() => {
                result.err().map_or_else(|| "shutdown requested".to_owned(), |error| error.to_string())
            }
            () = self.publish_loop() => "the gossip task is unresponsive".to_owned(),
        };
        tracing::error!(reason, "gossip stopped");
        self.failed.cancel();
    }

    /// Returns when gossip does not answer.
    async fn publish_loop(&self) {
        let mut period = tokio::time::interval(limits::GOSSIP_INTERVAL);
        loop {
            period.tick().await;
            let (records, health) = (self.status)();
            let entries = [(RECORDS, to_hex(records)), (HEALTH, format_health(health))];
            let update = self.handle.with_chitchat(|chitchat| {
                for (key, value) in &entries {
                    if chitchat.self_node_state().get(key) != Some(value) {
                        chitchat.self_node_state().set(*key, value);
                    }
                }
                collect_members(chitchat)
            });
            let Ok(snapshot) = tokio::time::timeout(limits::GOSSIP_STALL_TIMEOUT, update).await
            else {
                return;
            };
            let alive = snapshot.values().filter(|member| member.is_alive).count();
            metrics::gauge!("tertulia_members", "state" => "alive").set(alive as f64);
            metrics::gauge!("tertulia_members", "state" => "gone")
                .set((snapshot.len() - alive) as f64);
            self.members_tx.send_if_modified(|current| {
                let has_changed = *current != snapshot;
                *current = snapshot;
                has_changed
            });
        }
    }
}

/// The latest start of each node; chitchat remembers earlier ones beside it.
fn collect_members(chitchat: &Chitchat) -> Members {
    let mut members = Members::new();
    let local_id = chitchat.self_chitchat_id();
    for (id, state) in chitchat.node_states() {
        let is_alive = id == local_id || chitchat.live_nodes().any(|live| live == id);
        let Some((node, member)) = parse_member(id, state, is_alive) else { continue };
        match members.get(&node) {
            Some(Member { incarnation, .. }) if *incarnation > member.incarnation => {}
            _ => drop(members.insert(node, member)),
        }
    }
    members
}

fn parse_member(id: &ChitchatId, state: &NodeState, is_alive: bool) -> Option<(NodeId, Member)> {
    let node = NodeId(u64::from_str_radix(&id.node_id, 16).ok()?);
    let get_string = |key| state.get(key).unwrap_or_default().to_owned();
    let member = Member {
        incarnation: Incarnation(id.generation_id),
        rpc: state.get(RPC).and_then(|addr| addr.parse().ok()),
        http: get_string(HTTP),
        zone: state.get(ZONE).and_then(|zone| Zone::parse(zone).ok()),
        version: get_string(VERSION),
        layout: state.get(LAYOUT).and_then(parse_layout),
        records: state.get(RECORDS).and_then(|hex| u64::from_str_radix(hex, 16).ok()),
        replaces: state.get(REPLACES).and_then(NodeId::parse),
        health: state.get(HEALTH).and_then(parse_health).unwrap_or_default(),
        is_alive,
    };
    Some((node, member))
}

fn parse_layout(text: &str) -> Option<ViewId> {
    let (version, hash) = text.split_once('/')?;
    let hash = u64::from_str_radix(hash, 16).ok()?;
    Some(ViewId { version: version.parse().ok()?, hash })
}

fn format_health(health: Health) -> String {
    let Health { is_disk_full, corrupt_streams, replicas_pending, clock_offset_seconds, .. } =
        health;
    let (full, metadata) = (u8::from(is_disk_full), u8::from(health.had_corrupt_metadata));
    let low = u8::from(health.is_disk_low);
    let scrub = format!("{}/{}", health.scrub_remaining, health.last_scrub_ms);
    format!(
        "{full}/{low}/{metadata}/{corrupt_streams}/{replicas_pending}/{scrub}/{clock_offset_seconds}"
    )
}

fn parse_health(text: &str) -> Option<Health> {
    let mut fields = text.split('/');
    let mut next = || fields.next()?.parse::<u64>().ok();
    let (is_disk_full, is_disk_low, had_corrupt_metadata) =
        (next()? == 1, next()? == 1, next()? == 1);
    let (corrupt_streams, replicas_pending) = (next()?, next()?);
    let (scrub_remaining, last_scrub_ms) = (next()?, next()?);
    let clock_offset_seconds = fields.next()?.parse().ok()?;
    let corrupt_messages = 0;
    Some(Health {
        is_disk_full,
        is_disk_low,
        had_corrupt_metadata,
        corrupt_streams,
        corrupt_messages,
        replicas_pending,
        scrub_remaining,
        last_scrub_ms,
        clock_offset_seconds,
    })
}

fn to_hex(digest: u64) -> String {
    format!("{digest:016x}")
}

fn gossip_entries(local: &Member) -> Vec<(String, String)> {
    let layout = local.layout.map(|ViewId { version, hash }| format!("{version}/{hash:016x}"));
    let entries = [
        (RPC, local.rpc.map(|addr| addr.to_string())),
        (HTTP, Some(local.http.clone())),
        (ZONE, local.zone.map(|zone| zone.to_string())),
        (VERSION, Some(local.version.clone())),
        (LAYOUT, layout),
        (RECORDS, local.records.map(to_hex)),
        (REPLACES, local.replaces.map(|node| node.to_string())),
        (HEALTH, Some(format_health(local.health))),
    ];
    entries.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
}

#[cfg(test)]
mod tests;
