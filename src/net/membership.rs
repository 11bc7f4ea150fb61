//! Tracks which nodes appear to be alive, and their addresses.
//!
//! This module runs gossip over encrypted datagrams, and is the only one that uses chitchat. Each
//! node publishes a few key-value entries about itself. A restarted node is recognized as the same
//! node.
//!
//! Gossip is independent of the layout, and works without RPC, although it prefers the address at
//! which RPC reached a node. Its output is only a hint about which node to call first, and never
//! affects the outcome of an operation.
//!
//! The node crate starts gossip. This module then publishes complete snapshots of the member list
//! through a `watch` channel.

mod fragments;
mod ping;
mod routes;
mod secrets;
mod transport;
mod usage;

pub use ping::{PingReply, ping};
pub use secrets::SecretReport;
pub use transport::EncryptedTransport;
pub use usage::Usage;

use crate::resolver::Resolver;
use crate::rpc::{AddressHash, Addresses};
use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState,
};
use futures_util::FutureExt as _;
use routes::{Router, Routes};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::env::{Clock, DatagramSocket, Spawn};
use tertulia_base::format::FormatLevel;
use tertulia_base::ids::{Incarnation, NodeId};
use tertulia_base::limits;
use tertulia_base::names::Zone;
use tertulia_protocol::layout::view::ViewId;
use tertulia_security::DatagramCipher;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const RPC_KEY: &str = "rpc";
const HTTP_KEY: &str = "http";
const ZONE_KEY: &str = "zone";
const VERSION_KEY: &str = "version";
const FORMAT_KEY: &str = "format";
const LAYOUT_KEY: &str = "layout";
const RECORDS_KEY: &str = "records";
const REPLACES_KEY: &str = "replaces";
const HEALTH_KEY: &str = "health";
const SECRETS_KEY: &str = "secrets";
const USAGE_KEY: &str = "usage";

/// A node's self-reported health.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Free disk space has dropped to `store.reserve_bytes`, so the node stores no new messages.
    pub is_disk_full: bool,
    /// The disk is full or nearly full.
    pub is_disk_low: bool,
    /// A user has used up its share of the node's memory budget, or nearly so.
    pub is_memory_low: bool,
    /// A corrupt page, or a corrupt row about users, names or the node itself, awaits repair.
    pub has_corrupt_metadata: bool,
    /// Number of queues and topics that are corrupt on this node's disk.
    pub corrupt_streams: u64,
    /// Number of corrupt messages found on disk. It is not gossiped, so only the node itself knows
    /// it.
    pub corrupt_messages: u64,
    /// Number of reports of data loss that no operator has cleared yet.
    pub loss_reports: u64,
    /// Number of lost messages in those reports.
    pub lost_messages: u64,
    /// Number of replicas that this node has yet to copy after the last layout change.
    pub replicas_pending: u64,
    /// Number of queues and topics that the current scrub pass has not read yet, or 0 between
    /// passes.
    pub scrub_remaining: u64,
    /// When the last scrub pass finished, as Unix time in ms, or 0 if none has.
    pub last_scrub_ms: u64,
    /// Offset of the node's wall clock from the cluster clock, positive if it is ahead. Small
    /// offsets are reported as 0.
    pub clock_offset_seconds: i64,
    /// Whether a task or a request has panicked recently.
    pub has_recent_panic: bool,
    /// Whether peers try to reach the node at an IP address that is not its own. Only gossip can
    /// tell them, because they cannot connect to it.
    pub has_foreign_address: bool,
}

/// The fields of this node's [`Member`] that change while it runs.
pub struct LocalStatus {
    pub records: u64,
    pub health: Health,
    pub secrets: SecretReport,
    pub usage: Usage,
}

/// Returns the changing part of a node's gossip state: the digest of all its metadata records, its
/// health, its secrets and its usage.
pub type StatusProvider = Box<dyn Fn() -> LocalStatus + Send + Sync>;

/// The gossiped state of a node's latest known incarnation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub incarnation: Incarnation,
    /// The `host:port` that the node advertises to other nodes. Empty if it is not known yet.
    pub name: String,
    /// The address that gossip for the node is sent to, as resolved on this node.
    pub resolved: Option<SocketAddr>,
    /// The host and port that clients connect to.
    pub http: String,
    /// The node's zone, if it reports one.
    pub zone: Option<Zone>,
    /// The software version.
    pub version: String,
    /// The highest format level that the software supports, if it is known yet.
    pub format_level_max: Option<FormatLevel>,
    /// The node's active layout, or `None` if the entry is missing or malformed.
    pub layout: Option<ViewId>,
    /// A recent digest of all the node's metadata records, or `None` if the entry is missing or
    /// malformed.
    pub records: Option<u64>,
    /// The member that this node wants to replace. After a node has moved its corrupt store aside
    /// and restarted under a new id, this is its previous id.
    pub replaces: Option<NodeId>,
    pub health: Health,
    pub secrets: SecretReport,
    /// The node's last reported usage, or `None` if the entry is missing or malformed.
    pub usage: Option<Usage>,
    /// Whether the failure detector considers the node alive.
    pub is_alive: bool,
}

/// All nodes known through gossip, including the local node.
pub type Members = BTreeMap<NodeId, Member>;

/// Returns the nodes whose disks are full. Uses `is_full` for the local node and gossip for all
/// others.
pub fn full_disks(members: &Members, local_node: NodeId, is_full: bool) -> BTreeSet<NodeId> {
    let full =
        members.iter().filter(|(node, member)| **node != local_node && member.health.is_disk_full);
    full.map(|(node, _)| *node).chain(is_full.then_some(local_node)).collect()
}

/// The arguments of [`Membership::start`].
pub struct MembershipDeps {
    /// The local node's id.
    pub node: NodeId,
    /// The state to advertise.
    pub local: Member,
    /// Nodes with a different cluster name are ignored.
    pub cluster_name: String,
    /// The nodes to gossip with. These addresses take precedence over the gossiped ones.
    pub addresses: watch::Receiver<Addresses>,
    /// The hosts and ports of further nodes to contact.
    pub seeds: Vec<String>,
    pub resolver: Resolver,
    pub socket: Box<dyn DatagramSocket>,
    /// Encrypts and decrypts the datagrams.
    pub cipher: DatagramCipher,
    /// The cluster clock, which is reported in replies to a [`ping()`].
    pub clock: Arc<dyn Clock>,
    /// Supplies the current status for each gossip round.
    pub status: StatusProvider,
}

/// Gossip could not be started.
#[derive(Debug, thiserror::Error)]
#[error("failed to start gossip: {0}")]
pub struct GossipError(String);

/// A handle to the gossiped member list, which is empty until gossip starts.
#[derive(Clone, Default)]
pub struct Membership {
    members_tx: watch::Sender<Members>,
    failed: CancellationToken,
}

impl Membership {
    /// Starts gossip, which runs until the tasks of `spawn` are stopped.
    ///
    /// # Errors
    /// Returns [`GossipError`] if the node's gossip state is too large, or chitchat fails to start.
    #[boxed]
    pub async fn start(&self, deps: MembershipDeps, spawn: &dyn Spawn) -> Result<(), GossipError> {
        let LocalStatus { records, health, secrets, usage } = (deps.status)();
        let local =
            Member { records: Some(records), health, secrets, usage: Some(usage), ..deps.local };
        let entries = gossip_entries(&local);
        let bytes: usize = entries.iter().map(|(key, value)| key.len() + value.len()).sum();
        if bytes > limits::GOSSIP_NODE_BYTES_MAX {
            let max = limits::GOSSIP_NODE_BYTES_MAX;
            return Err(GossipError(format!(
                "the node's gossip state is {bytes} bytes, but the limit is {max}"
            )));
        }

        let id = ChitchatId::new(
            deps.node.to_string(),
            local.incarnation.0,
            routes::placeholder(deps.node),
        );
        let listen = deps.socket.local_addr();
        let routes = Routes::default();
        let transport = EncryptedTransport::new(deps.socket, deps.cipher, deps.clock)
            .with_routes(AddressHash::of(&local.name), routes.clone());
        let config = chitchat_config(id, deps.cluster_name, listen);
        let handle = chitchat::spawn_chitchat(config, entries, &transport)
            .await
            .map_err(|error| GossipError(error.to_string()))?;

        let router = Router {
            local: deps.node,
            is_ipv4: listen.is_ipv4(),
            addresses: deps.addresses,
            seeds: deps.seeds,
            resolver: deps.resolver,
            routes,
            contact_count: 0,
        };
        let members_tx = self.members_tx.clone();
        let failed = self.failed.clone();
        let monitor = GossipMonitor { handle, members_tx, status: deps.status, failed };
        spawn.task(Box::pin(monitor.run(router)));
        Ok(())
    }

    /// Returns a receiver that gets a new snapshot of all known nodes on every change.
    pub fn members(&self) -> watch::Receiver<Members> {
        self.members_tx.subscribe()
    }

    /// Returns a token that is cancelled if gossip stops unexpectedly. The node must then exit,
    /// because its peers would consider it dead while it is still running.
    pub fn failed(&self) -> CancellationToken {
        self.failed.clone()
    }
}

fn chitchat_config(
    chitchat_id: ChitchatId,
    cluster_id: String,
    listen_addr: SocketAddr,
) -> ChitchatConfig {
    let gossip_interval = limits::GOSSIP_INTERVAL;
    ChitchatConfig {
        chitchat_id,
        cluster_id,
        gossip_interval,
        listen_addr,
        // chitchat would wait for their lookups at startup, and repeat them only once a minute.
        seed_nodes: Vec::new(),
        // A node is declared dead after about eight mean intervals. `initial_interval` seeds the
        // mean for a new node.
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

/// The task that publishes the member list and detects when gossip stops.
struct GossipMonitor {
    /// Dropping the handle stops gossip.
    handle: ChitchatHandle,
    members_tx: watch::Sender<Members>,
    status: StatusProvider,
    failed: CancellationToken,
}

impl GossipMonitor {
    async fn run(self, router: Router) {
        let reason = tokio::select! {
            result = self.handle.termination_watcher() => {
                result.err().map_or_else(|| "the gossip task exited".to_owned(), |error| error.to_string())
            }
            result = AssertUnwindSafe(self.publish_loop(router)).catch_unwind() => match result {
                Ok(()) => "the gossip task is unresponsive".to_owned(),
                Err(_) => "publishing the node's status panicked".to_owned(),
            },
        };
        tracing::error!(reason, "gossip stopped");
        self.failed.cancel();
    }

    /// Updates the local entries and publishes the member list every round. Returns if gossip
    /// becomes unresponsive.
    async fn publish_loop(&self, mut router: Router) {
        let mut ticker = tokio::time::interval(limits::GOSSIP_INTERVAL);
        loop {
            ticker.tick().await;

            let LocalStatus { records, health, secrets, usage } = (self.status)();
            let entries = [
                (RECORDS_KEY, to_hex(records)),
                (HEALTH_KEY, format_health(health)),
                (SECRETS_KEY, secrets.encode()),
                (USAGE_KEY, usage.encode()),
            ];

            let update = self.handle.with_chitchat(|chitchat| {
                for (key, value) in &entries {
                    if chitchat.self_node_state().get(key) != Some(value) {
                        chitchat.self_node_state().set(*key, value);
                    }
                }
                collect_members(chitchat)
            });
            let Ok(mut snapshot) = tokio::time::timeout(limits::GOSSIP_STALL_TIMEOUT, update).await
            else {
                return;
            };

            router.update(&mut snapshot);
            for contact in router.next_contacts(&snapshot) {
                // This fails only if gossip has stopped, which `run` notices.
                let _ = self.handle.gossip(contact);
            }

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

/// Returns the latest incarnation of each node. chitchat also retains earlier ones.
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
        name: get_string(RPC_KEY),
        resolved: None,
        http: get_string(HTTP_KEY),
        zone: state.get(ZONE_KEY).and_then(|zone| Zone::parse(zone).ok()),
        version: get_string(VERSION_KEY),
        format_level_max: state.get(FORMAT_KEY).and_then(FormatLevel::parse),
        layout: state.get(LAYOUT_KEY).and_then(parse_layout),
        records: state.get(RECORDS_KEY).and_then(|hex| u64::from_str_radix(hex, 16).ok()),
        replaces: state.get(REPLACES_KEY).and_then(NodeId::parse),
        health: state.get(HEALTH_KEY).and_then(parse_health).unwrap_or_default(),
        secrets: state.get(SECRETS_KEY).and_then(SecretReport::decode).unwrap_or_default(),
        usage: state.get(USAGE_KEY).and_then(Usage::decode),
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
    let full = u8::from(is_disk_full);
    let metadata = u8::from(health.has_corrupt_metadata);
    let low = u8::from(health.is_disk_low);
    let memory = u8::from(health.is_memory_low);
    let panicked = u8::from(health.has_recent_panic);
    let foreign = u8::from(health.has_foreign_address);
    let losses = format!("{}/{}", health.loss_reports, health.lost_messages);
    let scrub = format!("{}/{}", health.scrub_remaining, health.last_scrub_ms);

    format!(
        "{full}/{low}/{metadata}/{corrupt_streams}/{replicas_pending}/{scrub}/{clock_offset_seconds}/{losses}/{memory}/{panicked}/{foreign}"
    )
}

/// Decodes the text of [`format_health`]. Ignores any fields that a later version has appended.
fn parse_health(text: &str) -> Option<Health> {
    let mut fields = text.split('/');

    // The fields are read in the order in which they are written here.
    Some(Health {
        is_disk_full: fields.next()? == "1",
        is_disk_low: fields.next()? == "1",
        has_corrupt_metadata: fields.next()? == "1",
        corrupt_streams: fields.next()?.parse().ok()?,
        replicas_pending: fields.next()?.parse().ok()?,
        scrub_remaining: fields.next()?.parse().ok()?,
        last_scrub_ms: fields.next()?.parse().ok()?,
        clock_offset_seconds: fields.next()?.parse().ok()?,
        loss_reports: fields.next()?.parse().ok()?,
        lost_messages: fields.next()?.parse().ok()?,
        is_memory_low: fields.next()? == "1",
        has_recent_panic: fields.next()? == "1",
        has_foreign_address: fields.next()? == "1",
        corrupt_messages: 0,
    })
}

fn to_hex(digest: u64) -> String {
    format!("{digest:016x}")
}

fn gossip_entries(local: &Member) -> Vec<(String, String)> {
    let layout = local.layout.map(|ViewId { version, hash }| format!("{version}/{hash:016x}"));
    let entries = [
        (RPC_KEY, Some(local.name.clone())),
        (HTTP_KEY, Some(local.http.clone())),
        (ZONE_KEY, local.zone.map(|zone| zone.to_string())),
        (VERSION_KEY, Some(local.version.clone())),
        (FORMAT_KEY, local.format_level_max.map(|level| level.to_string())),
        (LAYOUT_KEY, layout),
        (RECORDS_KEY, local.records.map(to_hex)),
        (REPLACES_KEY, local.replaces.map(|node| node.to_string())),
        (HEALTH_KEY, Some(format_health(local.health))),
        (SECRETS_KEY, Some(local.secrets.encode())),
        (USAGE_KEY, local.usage.as_ref().map(Usage::encode)),
    ];
    entries.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
}

#[cfg(test)]
mod tests;
