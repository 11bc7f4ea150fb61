//! Constructs the node's components and connects them.

use super::deps::NodeDeps;
use super::disk_monitor::DiskMonitor;
use super::disk_space::start_reclaim;
use super::http_listener::HttpListener;
use super::join::{JoinHandler, JoinStatus, Joiner};
use super::lifecycle::Node;
use super::lost_member::NoticeSender;
use super::oidc::Provider;
use super::peers::PeerNetwork;
use super::start_error::StartError;
use super::starts::StartReporter;
use super::startup::StartupState;
use super::usage::UsageMeter;
use super::webhooks;
use crate::config::Settings;
use std::sync::Arc;
use std::time::Duration;
use tertulia_api_httpd::App;
use tertulia_api_server::{self as api, ApiDeps};
use tertulia_base::cluster_clock::ClusterClock;
use tertulia_base::env::Listener;
use tertulia_base::limits;
use tertulia_base::tasks::{OnStop, Step, Task, TaskRunner, Wake};
use tertulia_broker::access::oidc::TokenVerifier;
use tertulia_broker::webhooks::WebhookClient;
use tertulia_broker::{Broker, BrokerDeps, BrokerError, BrokerSettings, ClusterDeps};
use tertulia_metadata::{Registers, RegistersDeps};
use tertulia_net::membership::SecretReport;
use tertulia_replication::Replication;
use tertulia_replication::quorum::coordinator::CoordinatorDeps;
use tertulia_replication::quorum::peers::Peers;
use tertulia_replication::replica::timers::Timers;
use tertulia_replication::replica::{Replica, ReplicaDeps};
use tertulia_security::{Keys, Passwords, ReceiptCipher};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Interval between removals of expired sessions and API keys.
const CREDENTIAL_GC_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the host names for this node's certificate. Includes only names that the cluster CA
/// permits, because a single other name would invalidate the whole certificate.
pub(super) fn certificate_hosts(settings: &Settings) -> Vec<String> {
    let mut hosts = vec!["localhost".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned()];
    let hostname = tertulia_base::os::hostname();
    let listen = settings.http.listen.ip();
    let advertised = settings.http.advertise.as_ref().map(|a| a.host.clone());
    let listen_host = (!listen.is_unspecified()).then(|| listen.to_string());
    let own_hosts = [Some(hostname), listen_host, advertised].into_iter().flatten();
    // Behind a load balancer that passes TLS through, clients reach every node under the same name.
    let shared_hosts = settings.http.ca_permitted_names.domains.iter().cloned();

    for host in own_hosts.chain(shared_hosts) {
        // Skip a host name that is not valid in a certificate; clients could not use it anyway.
        let is_valid = rustls_pki_types::ServerName::try_from(host.as_str()).is_ok();
        if is_valid && settings.http.ca_permitted_names.contains(&host) && !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    hosts
}

/// Returns a warning for the operator if the certificate is not valid for the host that clients
/// connect to.
pub fn certificate_warning(settings: &Settings) -> Option<String> {
    let http = &settings.http;
    let host =
        http.advertise.as_ref().map_or_else(|| http.listen.ip().to_string(), |it| it.host.clone());
    let is_missing = http.certificate_file.is_none() && !http.ca_permitted_names.contains(&host);
    is_missing.then(|| {
        format!(
            "this node's certificate is not valid for {host}; add the host, its domain or its network \
             to http.ca_permitted_names on every node and give clients the new ca.pem, or set \
             http.certificate_file"
        )
    })
}

/// Builds a node's components, from the replica up to the broker, and starts their background
/// tasks.
pub(super) fn assemble(
    deps: &NodeDeps,
    settings: &Settings,
    keys: Arc<Keys>,
    startup: StartupState,
    listener: HttpListener,
    mut peers: PeerNetwork,
) -> Result<Node, StartError> {
    let timers = Timers::new(startup.service_clock.clone());
    let tasks = listener.tasks.clone();
    let replica = build_replica(deps, settings, &startup, &peers, timers.clone(), tasks.clone());

    // `connect_replication` consumes `peers`, so take what the node needs from it first.
    let peer_listen_addr = peers.endpoint.listener().map(Listener::local_addr);
    let gossip = peers.endpoint.membership().clone();
    let addresses = peers.dialer.addresses.clone();
    let peer_address = peers.moves.address().to_owned();
    let cluster =
        cluster_deps(settings, &peers, &listener, startup.secrets.clone(), startup.usage.clone());
    let join_handler = peers.join_handler.clone();
    let joiner = peers.joiner.take();
    let notices = peers.notices.clone();

    let webhook_client =
        start_webhook_client(deps, &listener, startup.clock.clone(), settings, &peers)?;
    let superseded = CancellationToken::new();
    let (registers, replication) =
        connect_replication(deps, &listener, &startup, peers, replica, keys.clone(), &superseded)?;
    enable_send_throttle(&replication, deps, settings);

    let StartupState { identity, incarnation, store, usage, .. } = startup;
    let token_verifier = start_oidc(deps, settings, &listener)?;
    let broker = Arc::new(Broker::new(&BrokerDeps {
        registers: registers.clone(),
        receipts: Arc::new(ReceiptCipher::new(&keys, identity.node, incarnation, &*deps.rng)),
        keys,
        passwords: Arc::new(password_hasher(deps)),
        token_verifier,
        webhook_client,
        clock: deps.clock.clone(),
        rng: deps.rng.clone(),
        replication: replication.clone(),
        stopping: tasks.stopping().clone(),
        cluster,
        tasks: tasks.clone(),
        memory: listener.memory.clone(),
        settings: broker_settings(settings),
    }));

    timers.start(&tasks);
    start_maintenance(&tasks, settings, &broker, &registers, &replication);
    let health = replication.coordinator.peers().health().clone();
    let disk_monitor = DiskMonitor::new(store.clone(), identity.clone(), health);
    tasks.start("disk_monitor", move || disk_monitor.clone());
    start_reclaim(&tasks, store.clone());

    Ok(Node {
        join_status: start_joins(join_handler, joiner, &broker, &replication, &tasks),
        id: identity.node,
        incarnation,
        local_addr: listener.local_addr,
        store,
        broker,
        registers,
        replication,
        peer_listen_addr,
        peer_address,
        addresses,
        notices,
        replaces: deps.replaces,
        gossip,
        usage,
        superseded,
        ready: listener.ready,
        grace: settings.shutdown.grace,
        cert_reload: listener.cert_reload,
        tasks,
        server: listener.server,
    })
}

fn enable_send_throttle(replication: &Replication, deps: &NodeDeps, settings: &Settings) {
    let utilization = deps.cpu_utilization.clone();
    let percent = settings.send_throttle.cpu_percent;
    let is_saturated = move || percent < 100 && utilization() * 100.0 >= percent as f64;
    replication.operations.sends.set_saturation_probe(Box::new(is_saturated));
}

/// Starts fetching the identity provider's keys, if one is configured.
fn start_oidc(
    deps: &NodeDeps,
    settings: &Settings,
    listener: &HttpListener,
) -> Result<Option<Arc<dyn TokenVerifier>>, StartError> {
    let Some(oidc) = &settings.auth.oidc else { return Ok(None) };
    let provider =
        Provider::open(oidc, &settings.data_dir, deps).map_err(StartError::UnusableFile)?;
    provider.clone().start(&listener.tasks);
    Ok(Some(provider))
}

/// Creates the client that calls webhook endpoints, if webhooks are enabled.
fn start_webhook_client(
    deps: &NodeDeps,
    listener: &HttpListener,
    clock: Arc<ClusterClock>,
    settings: &Settings,
    peers: &PeerNetwork,
) -> Result<Option<Arc<dyn WebhookClient>>, StartError> {
    let settings = &settings.webhooks;
    if !settings.enabled {
        return Ok(None);
    }

    let members = peers.endpoint.membership().members();
    let client = Arc::new(
        webhooks::Client::new(settings, deps, clock, members).map_err(StartError::UnusableFile)?,
    );
    client.clone().start_cleanup(&listener.tasks);
    Ok(Some(client))
}

fn build_replica(
    deps: &NodeDeps,
    settings: &Settings,
    startup: &StartupState,
    peers: &PeerNetwork,
    timers: Arc<Timers>,
    tasks: Arc<TaskRunner>,
) -> Arc<Replica> {
    let mut indexes = deps.memory.indexes;
    let default_bytes = indexes.cache_bytes.min(settings.store.cache_bytes);
    indexes.cache_bytes = settings.store.index_cache_bytes.unwrap_or(default_bytes);
    Replica::new(ReplicaDeps {
        node: startup.identity.node,
        incarnation: startup.incarnation,
        store: startup.store.clone(),
        catalog: startup.catalog.clone(),
        service_clock: startup.service_clock.clone(),
        hlc: startup.hlc.clone(),
        spawn: deps.spawn.clone(),
        tasks,
        timers,
        layouts: peers.layouts.clone(),
        budget: startup.budget.clone(),
        streams_max: limits::STREAMS_LOADED_MAX,
        indexes,
        corruption: startup.corruption.clone(),
    })
}

/// Starts admitting other nodes, and starts this node's own join if it has one.
fn start_joins(
    handler: Arc<JoinHandler>,
    joiner: Option<Joiner>,
    broker: &Arc<Broker>,
    replication: &Replication,
    tasks: &Arc<TaskRunner>,
) -> JoinStatus {
    handler.enable(broker.cluster.clone());
    let Some(joiner) = joiner else { return JoinStatus::default() };
    let status = joiner.status();
    joiner.start(tasks, replication.coordinator.clone());
    status
}

/// Starts the background tasks of the replica, the broker and the registers.
fn start_maintenance(
    tasks: &Arc<TaskRunner>,
    settings: &Settings,
    broker: &Arc<Broker>,
    registers: &Arc<Registers>,
    replication: &Replication,
) {
    replication.coordinator.replica().clone().start_eviction();
    start_broker_tasks(tasks, broker.clone());
    registers.clone().start_tombstone_gc(tasks);
    replication.repairer.clone().start_scrubber(tasks, settings.store.scrub());
}

fn start_broker_tasks(tasks: &Arc<TaskRunner>, broker: Arc<Broker>) {
    broker.deletions.clone().start_deletions(tasks);
    broker.idle.clone().start_idle_expiry(tasks);
    broker.cluster.start_tasks();
    broker.start_message_tasks();
    broker.stats.clone().start_polling(tasks);
    tasks.start("credential_gc", move || CredentialGc {
        broker: broker.clone(),
        sweep_at: Instant::now() + CREDENTIAL_GC_INTERVAL,
    });
}

fn broker_settings(settings: &Settings) -> BrokerSettings {
    BrokerSettings {
        registration: settings.auth.registration,
        has_configured_admin: settings.auth.admin_username.is_some(),
        default_quotas: settings.auth.default_quotas,
        api_key_max_ttl_seconds: Some(settings.auth.api_key_max_ttl_seconds).filter(|it| *it > 0),
    }
}

fn password_hasher(deps: &NodeDeps) -> Passwords {
    Passwords::new(deps.password_cost_log2, deps.spawn.clone(), deps.rng.clone())
        .with_concurrency(deps.memory.hash_concurrency)
}

/// Builds the cluster information that the broker exposes.
fn cluster_deps(
    settings: &Settings,
    peers: &PeerNetwork,
    listener: &HttpListener,
    secrets: watch::Sender<SecretReport>,
    usage: Arc<UsageMeter>,
) -> ClusterDeps {
    ClusterDeps {
        node: peers.local.node,
        address: client_address(settings, listener),
        zone: settings.cluster.zone,
        initial_layout: peers.initial_layout.clone(),
        members: peers.endpoint.membership().members(),
        dialer: peers.dialer.clone(),
        secrets,
        usage: Arc::new(move || usage.current()),
    }
}

/// Returns the host and port that clients connect to.
pub(super) fn client_address(settings: &Settings, listener: &HttpListener) -> String {
    let advertised = settings.http.advertise.as_ref().map(ToString::to_string);
    advertised.unwrap_or_else(|| listener.local_addr.to_string())
}

/// Connects this node's metadata registers and replica to those of the other members.
fn connect_replication(
    deps: &NodeDeps,
    listener: &HttpListener,
    startup: &StartupState,
    peers: PeerNetwork,
    replica: Arc<Replica>,
    keys: Arc<Keys>,
    superseded: &CancellationToken,
) -> Result<(Arc<Registers>, Replication), StartError> {
    let HttpListener { spawn, tasks, .. } = listener;
    let clients = peers.client_pool(deps.rng.clone());
    let registers = Registers::open(RegistersDeps {
        node: peers.local.node,
        store: replica.store().clone(),
        catalog: replica.catalog().clone(),
        layouts: peers.layouts.clone(),
        rpc_clients: clients.clone(),
        spawn: spawn.clone(),
        clock: startup.clock.clone(),
        rng: deps.rng.clone(),
        tasks: tasks.clone(),
        members: peers.endpoint.membership().members(),
    })?;

    let replication = Replication::new(CoordinatorDeps {
        registers: registers.clone(),
        replica,
        peers: Peers::with_clients(clients.clone()),
        layouts: peers.layouts.clone(),
        members: peers.endpoint.membership().members(),
        keys,
        clock: startup.clock.clone(),
        rng: deps.rng.clone(),
    });

    StartReporter::new(startup, &peers, clients.clone(), superseded.clone())
        .start(tasks, &registers);
    NoticeSender::start(&peers, clients.clone(), tasks);
    peers.serve(&replication, registers.handler(), clients, tasks);
    replication.maintenance.checks.clone().start_repair(tasks);
    replication.maintenance.orphan_leases.clone().start_grant_checks(tasks);
    replication.maintenance.key_gc.clone().start_key_gc(tasks);
    Ok((registers, replication))
}

/// Creates the configured administrator once a quorum is available.
#[derive(Clone)]
pub(super) struct EnsureAdmin {
    pub broker: Arc<Broker>,
    pub name: String,
    pub password: zeroize::Zeroizing<String>,
}

impl Task for EnsureAdmin {
    async fn step(&mut self) -> Step {
        match self.broker.users.ensure_admin(&self.name, &self.password).await {
            Ok(()) => Step::DONE,
            Err(
                error @ (BrokerError::Overloaded { .. } | BrokerError::NotEnoughReplicas { .. }),
            ) => {
                let pause = Duration::from_millis(500);
                Step::next(Wake::after(pause).jitter(pause)).transient_error(Some(error))
            }
            Err(error) => {
                tracing::error!(%error, "failed to create the administrator configured in auth.admin_username");
                Step::DONE
            }
        }
    }
}

/// Removes expired sessions and API keys, revokes the excess sessions of users over the limit, and
/// stores when API keys were last used.
struct CredentialGc {
    broker: Arc<Broker>,
    sweep_at: Instant,
}

impl Task for CredentialGc {
    const FIRST: Wake = Wake::event_or(CREDENTIAL_GC_INTERVAL);

    async fn step(&mut self) -> Step {
        let result = if self.sweep_at <= Instant::now() {
            let result = self.broker.credentials.sweep().await;
            self.sweep_at = Instant::now() + CREDENTIAL_GC_INTERVAL;
            result
        } else {
            self.broker.credentials.revoke_excess_sessions().await
        };

        if let Err(error) = &result {
            tracing::warn!(%error, "failed to clean up sessions and API keys; will retry");
        }

        let stored = self.broker.access.store_key_uses().await;
        let step = Step::next(Wake::event_or(self.sweep_at - Instant::now()));
        match result {
            Ok(_) => step.transient_error(stored.err()),
            Err(error) => step.error(Some(error)),
        }
    }

    async fn event(&mut self) {
        tokio::select! {
            biased;
            () = self.broker.credentials.wait_for_excess_sessions() => {}
            () = self.broker.access.wait_for_key_uses() => {}
        }
    }
}

/// Returns the function that renders the metrics, with the node's current usage.
fn metrics_renderer(node: &Node, deps: &NodeDeps) -> Arc<dyn Fn() -> String + Send + Sync> {
    let usage = node.usage.clone();
    let render = deps.metrics.clone();

    Arc::new(move || {
        usage.export_metrics();
        render()
    })
}

/// Builds the HTTP API.
pub(super) fn build_api(node: &Node, deps: &NodeDeps, settings: &Settings) -> App {
    let max_body_bytes = settings.http.max_body_bytes.min(deps.memory.body_bytes_max());
    if max_body_bytes < settings.http.max_body_bytes {
        tracing::info!(
            max_body_bytes,
            "lowered http.max_body_bytes to fit the container's memory limit"
        );
    }

    let api = ApiDeps {
        broker: node.broker.clone(),
        node: node.id,
        ready: node.ready.subscribe(),
        metrics: metrics_renderer(node, deps),
        metrics_access: settings.http.metrics_access,
        rng: deps.rng.clone(),
        clock: deps.clock.clone(),
        max_body_bytes,
        cors_origins: settings.http.cors_origins.clone(),
        trusted_proxies: settings.http.trusted_proxies.clone(),
        sign_on: settings.auth.oidc.as_ref().and_then(|oidc| oidc.sign_on()),
        // It continues the writes whose clients have disconnected.
        spawn: node.tasks.spawner(OnStop::Finish),
    };
    api::endpoint(api).into()
}
