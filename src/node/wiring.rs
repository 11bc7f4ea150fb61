//! Constructs the node's components and connects them.

use super::deps::NodeDeps;
use super::disk_monitor::DiskMonitor;
use super::disk_space::run_reclaim;
use super::http_listener::HttpListener;
use super::join::{JoinHandler, JoinStatus, Joiner};
use super::lifecycle::Node;
use super::oidc::Provider;
use super::peers::PeerNetwork;
use super::start_error::StartError;
use super::starts::StartReporter;
use super::startup::StartupState;
use super::webhooks;
use crate::config::Settings;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tertulia_api::{self as api, ApiDeps};
use tertulia_base::cluster_clock::ClusterClock;
use tertulia_base::env::Listener;
use tertulia_base::limits;
use tertulia_base::tasks::{Task, TaskRegistry};
use tertulia_broker::access::oidc::TokenVerifier;
use tertulia_broker::cluster::ClusterDeps;
use tertulia_broker::messages::webhooks::WebhookClient;
use tertulia_broker::{Broker, BrokerDeps, BrokerError, BrokerSettings};
use tertulia_httpd::App;
use tertulia_metadata::{Registers, RegistersDeps, TombstoneGcCursor};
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
use tokio_util::task::TaskTracker;

/// Interval between removals of expired sessions and API keys.
const CREDENTIAL_GC_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the host names for this node's certificate. Includes only names that the cluster CA
/// permits, because a single other name would invalidate the whole certificate.
pub(super) fn certificate_hosts(settings: &Settings) -> Vec<String> {
    let mut hosts = vec!["localhost".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned()];
    let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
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
#[must_use]
pub fn certificate_warning(settings: &Settings) -> Option<String> {
    let http = &settings.http;
    let host =
        http.advertise.as_ref().map_or_else(|| http.listen.ip().to_string(), |it| it.host.clone());
    let is_missing = http.certificate.is_none() && !http.ca_permitted_names.contains(&host);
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
    let replica = build_replica(deps, &startup, &peers, timers.clone());
    let StartupState { identity, incarnation, start, starts, store, clock, .. } = startup;
    let (tasks, stop_tasks) = (listener.tasks.clone(), listener.stop_tasks.clone());
    let peer_listen_addr = peers.endpoint.listener().map(Listener::local_addr);
    let (gossip, addresses) = (peers.endpoint.membership().clone(), peers.addresses.clone());
    let (cluster, superseded) =
        (cluster_deps(settings, &peers, &listener, startup.secrets), CancellationToken::new());
    let reporter =
        StartReporter::new(identity.node, (start, starts), (store.clone(), superseded.clone()));
    let join = (peers.join_handler.clone(), peers.joiner.take());
    let webhook_client = start_webhook_client((deps, &listener, clock.clone()), settings, &peers)?;
    let (registers, replication) =
        connect_replication((deps, &listener, clock), peers, replica, keys.clone(), reporter)?;
    enable_send_throttle(&replication, deps, settings);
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
        stopping: listener.stopping.clone(),
        cluster,
        tasks: listener.task_registry.clone(),
        memory: listener.memory.clone(),
        settings: broker_settings(settings),
    }));
    let spawn_task = |task| spawn_background(deps, &tasks, &stop_tasks, task);
    spawn_task(timers.run());
    spawn_broker_tasks(spawn_task, &broker, &registers, &listener.task_registry);
    spawn_task(scrubber_task(&replication, settings, &listener.task_registry));
    let health = replication.coordinator.peers().health().clone();
    spawn_task(Box::pin(DiskMonitor::new(store.clone(), identity.clone(), health).run()));
    spawn_task(Box::pin(run_reclaim(store.clone(), listener.task_registry.register("disk_space"))));
    Ok(Node {
        join_status: start_joins(join, (&broker, &replication), deps, spawn_task),
        id: identity.node,
        incarnation,
        local_addr: listener.local_addr,
        store,
        broker,
        registers,
        replication,
        peer_listen_addr,
        addresses,
        replaces: deps.replaces,
        gossip,
        superseded,
        ready: listener.ready,
        stopping: listener.stopping,
        stop_tasks,
        cert_reload: listener.cert_reload,
        tasks,
        server: listener.server,
    })
}

fn enable_send_throttle(replication: &Replication, deps: &NodeDeps, settings: &Settings) {
    let (utilization, percent) = (deps.cpu_utilization.clone(), settings.send_throttle_cpu_percent);
    let is_saturated = move || percent < 100 && utilization() * 100.0 >= percent as f64;
    replication.operations.set_saturation_probe(Box::new(is_saturated));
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
    let task = listener.task_registry.register("oidc_keys");
    listener.spawn.task(Box::pin(provider.clone().run(task)));
    Ok(Some(provider))
}

/// Creates the client that calls webhook endpoints, if webhooks are enabled.
fn start_webhook_client(
    (deps, listener, clock): (&NodeDeps, &HttpListener, Arc<ClusterClock>),
    settings: &Settings,
    peers: &PeerNetwork,
) -> Result<Option<Arc<dyn WebhookClient>>, StartError> {
    let Some(settings) = &settings.webhooks else { return Ok(None) };
    let client =
        webhooks::Client::new(settings, deps, clock, peers.endpoint.membership().members());
    let client = Arc::new(client.map_err(StartError::UnusableFile)?);
    listener.spawn.task(Box::pin(client.clone().run_cleanup()));
    Ok(Some(client))
}

fn build_replica(
    deps: &NodeDeps,
    startup: &StartupState,
    peers: &PeerNetwork,
    timers: Arc<Timers>,
) -> Arc<Replica> {
    Replica::new(ReplicaDeps {
        node: startup.identity.node,
        incarnation: startup.incarnation,
        store: startup.store.clone(),
        catalog: startup.catalog.clone(),
        service_clock: startup.service_clock.clone(),
        hlc: startup.hlc.clone(),
        spawn: deps.spawn.clone(),
        timers,
        layouts: peers.layouts.clone(),
        streams_max: limits::STREAMS_LOADED_MAX,
        corruption: startup.corruption.clone(),
    })
}

/// Starts admitting other nodes, and starts this node's own join if it has one.
fn start_joins(
    (handler, joiner): (Arc<JoinHandler>, Option<Joiner>),
    (broker, replication): (&Arc<Broker>, &Replication),
    deps: &NodeDeps,
    spawn_task: impl Fn(TaskFuture),
) -> JoinStatus {
    handler.enable(broker.cluster.clone());
    let Some(joiner) = joiner else { return JoinStatus::default() };
    let status = joiner.status();
    spawn_task(Box::pin(joiner.run(replication.coordinator.clone(), deps.rng.clone())));
    status
}

fn scrubber_task(
    replication: &Replication,
    settings: &Settings,
    task_registry: &TaskRegistry,
) -> TaskFuture {
    let (repairer, settings, task) =
        (replication.repairer.clone(), settings.scrub, task_registry.register("scrubber"));
    Box::pin(async move { repairer.run_scrubber(settings, task).await })
}

/// Starts the broker's background tasks.
fn spawn_broker_tasks(
    spawn_task: impl Fn(TaskFuture),
    broker: &Arc<Broker>,
    registers: &Arc<Registers>,
    task_registry: &TaskRegistry,
) {
    spawn_task(Box::pin(broker.objects.clone().run_deletions(task_registry.register("deletions"))));
    spawn_task(Box::pin(
        broker.cluster.clone().run_layout_changes(task_registry.register("layout_changes")),
    ));
    spawn_task(Box::pin(
        broker.cluster.clone().run_rollback(task_registry.register("layout_rollback")),
    ));
    spawn_task(Box::pin(
        broker.cluster.clone().run_replacements(task_registry.register("store_replacement")),
    ));
    spawn_task(Box::pin(
        broker.objects.clone().run_idle_expiry(task_registry.register("idle_expiry")),
    ));
    spawn_task(Box::pin(
        broker.cluster.clone().run_exclusion(task_registry.register("member_exclusion")),
    ));
    spawn_task(Box::pin(
        broker.messages.clone().run_maintenance(task_registry.register("maintenance")),
    ));
    spawn_task(Box::pin(
        broker.messages.clone().run_move_tasks(task_registry.register("move_tasks")),
    ));
    spawn_task(Box::pin(
        broker.messages.clone().run_schedules(task_registry.register("schedules")),
    ));
    spawn_task(Box::pin(broker.messages.clone().run_webhooks(task_registry.register("webhooks"))));
    spawn_task(Box::pin(broker.cluster.clone().run_rewrap(task_registry.register("key_rewrap"))));
    spawn_task(Box::pin(broker.stats.clone().run(task_registry.register("stats"))));
    spawn_task(Box::pin(run_credential_gc(
        broker.clone(),
        task_registry.register("credential_gc"),
    )));
    spawn_task(Box::pin(run_tombstone_gc(
        registers.clone(),
        task_registry.register("tombstone_gc"),
    )));
}

fn broker_settings(settings: &Settings) -> BrokerSettings {
    BrokerSettings {
        registration: settings.auth.registration,
        has_configured_admin: settings.auth.first_admin.is_some(),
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
) -> ClusterDeps {
    ClusterDeps {
        node: peers.local.node,
        address: client_address(settings, listener),
        zone: settings.cluster.zone,
        initial_layout: peers.initial_layout.clone(),
        members: peers.endpoint.membership().members(),
        secrets,
    }
}

/// Returns the host and port that clients connect to.
pub(super) fn client_address(settings: &Settings, listener: &HttpListener) -> String {
    let advertised = settings.http.advertise.as_ref().map(ToString::to_string);
    advertised.unwrap_or_else(|| listener.local_addr.to_string())
}

/// Connects this node's metadata registers and replica to those of the other members.
fn connect_replication(
    (deps, listener, clock): (&NodeDeps, &HttpListener, Arc<ClusterClock>),
    peers: PeerNetwork,
    replica: Arc<Replica>,
    keys: Arc<Keys>,
    reporter: StartReporter,
) -> Result<(Arc<Registers>, Replication), StartError> {
    let (spawn, task_registry) = (&listener.spawn, &listener.task_registry);
    let clients = peers.client_pool(peers.local, deps, spawn);
    let registers = Registers::open(RegistersDeps {
        node: peers.local.node,
        store: replica.store().clone(),
        catalog: replica.catalog().clone(),
        layouts: peers.layouts.clone(),
        rpc_clients: clients.clone(),
        spawn: spawn.clone(),
        clock: clock.clone(),
        rng: deps.rng.clone(),
        tasks: task_registry.clone(),
        members: peers.endpoint.membership().members(),
    });
    let registers = registers?;
    let replication = Replication::new(CoordinatorDeps {
        replica,
        peers: Peers::with_clients(clients.clone()),
        layouts: peers.layouts.clone(),
        members: peers.endpoint.membership().members(),
        keys,
        clock,
        rng: deps.rng.clone(),
    });
    spawn.task(Box::pin(reporter.run(clients.clone(), peers.layouts.clone())));
    peers.serve(&replication, registers.handler(), clients, spawn, task_registry);
    let task = task_registry.register("dedup_key_gc");
    spawn.task(Box::pin(replication.maintenance.clone().run_key_gc(task)));
    Ok((registers, replication))
}

type TaskFuture = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;

/// Spawns a background task that runs until it finishes or `stop` is cancelled.
pub(super) fn spawn_background(
    deps: &NodeDeps,
    tasks: &TaskTracker,
    stop: &CancellationToken,
    task: TaskFuture,
) {
    let stop = stop.clone();
    let cancellable = async move {
        tokio::select! {
            () = task => {}
            () = stop.cancelled() => {}
        }
    };
    deps.spawn.task(Box::pin(tasks.track_future(cancellable)));
}

/// Spawns a background task that creates the configured administrator once a quorum is available.
pub(super) fn spawn_ensure_admin(
    node: &Node,
    deps: &NodeDeps,
    name: String,
    password: zeroize::Zeroizing<String>,
) {
    let (broker, rng) = (node.broker.clone(), deps.rng.clone());
    let ensure = async move {
        loop {
            match broker.access.ensure_admin(&name, &password).await {
                Ok(()) => return,
                Err(BrokerError::Overloaded { .. } | BrokerError::NotEnoughReplicas { .. }) => {}
                Err(error) => {
                    tracing::error!(%error, "failed to create the administrator configured in auth.admin_username");
                    return;
                }
            }
            let backoff = Duration::from_millis(500 + (*rng).u64() % 500);
            tokio::time::sleep(backoff).await;
        }
    };
    spawn_background(deps, &node.tasks, &node.stop_tasks, Box::pin(ensure));
}

/// Background task that removes expired sessions and API keys, and revokes the excess sessions of
/// users over the limit.
async fn run_credential_gc(broker: Arc<Broker>, task: Task) {
    let mut next_run = Instant::now() + CREDENTIAL_GC_INTERVAL;
    loop {
        let is_periodic_run = tokio::select! {
            () = tokio::time::sleep_until(next_run) => true,
            () = broker.access.wait_for_excess_sessions() => false,
        };
        task.start_run();
        let result = match is_periodic_run {
            true => broker.access.sweep().await,
            false => broker.access.revoke_excess_sessions().await,
        };
        if is_periodic_run {
            next_run = Instant::now() + CREDENTIAL_GC_INTERVAL;
        }
        if let Err(error) = &result {
            tracing::warn!(%error, "failed to clean up sessions and API keys; will retry");
        }
        task.finish_run(0, result.err().map(|error| error.to_string()));
    }
}

/// Background task that garbage-collects tombstones and repairs corrupt votes.
async fn run_tombstone_gc(registers: Arc<Registers>, task: Task) {
    let mut cursor = TombstoneGcCursor::default();
    loop {
        tokio::time::sleep(limits::TOMBSTONE_GC_INTERVAL).await;
        task.start_run();
        registers.collect_tombstones(&mut cursor).await;
        registers.repair_votes().await;
        task.finish_run(0, None);
    }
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
        metrics: deps.metrics.clone(),
        metrics_access: settings.http.metrics_access,
        rng: deps.rng.clone(),
        clock: deps.clock.clone(),
        max_body_bytes,
        cors_origins: settings.http.cors_origins.clone(),
        trusted_proxies: settings.http.trusted_proxies.clone(),
        spawn: deps.spawn.clone(),
    };
    api::endpoint(api).into()
}
