//! Builds the parts of a node and connects them.

use super::birth::NO_MEMBER;
use super::entrance::Entrance;
use super::links::PeerLinks;
use super::parts::Parts;
use super::replacement_hint;
use super::running::{Born, Node};
use super::start_error::{LOST, StartError};
use super::starts::Telling;
use crate::config::Settings;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tertulia_api::httpd::App;
use tertulia_api::{self as api, Api, Readiness};
use tertulia_base::cluster_clock::ClusterClock;
use tertulia_base::ids::NodeId;
use tertulia_base::limits;
use tertulia_base::roster::{Roster, Worker};
use tertulia_base::seams::Listener;
use tertulia_broker::cluster::ClusterParts;
use tertulia_broker::{Broker, BrokerParts, BrokerSettings, Refusal};
use tertulia_metadata::{Forgetting, HomesParts, Layouts, Registers};
use tertulia_net::membership::Ailments;
use tertulia_replication::Replication;
use tertulia_replication::quorum::coordinator::CoordinatorParts;
use tertulia_replication::quorum::peers::Peers;
use tertulia_replication::replica::timers::Timers;
use tertulia_replication::replica::{Replica, ReplicaParts};
use tertulia_security::{Keys, Passwords, ReceiptSealer};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// How often ended sessions and keys are freed.
const SWEEP_PERIOD: Duration = Duration::from_secs(30);
/// How often a node checks whether it hears from the others.
const STANDING_PERIOD: Duration = Duration::from_millis(250);

/// The names under which a client may reach this node, as far as the cluster's authority may speak for them:
/// one other name would make the whole certificate invalid.
pub(super) fn hosts(settings: &Settings) -> Vec<String> {
    let mut hosts = vec!["localhost".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned()];
    let own = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let listen = settings.http.listen.ip();
    let advertised = settings.http.advertise.as_ref().map(|a| a.host.clone());
    let listened = (!listen.is_unspecified()).then(|| listen.to_string());
    for host in [Some(own), listened, advertised].into_iter().flatten() {
        // A machine may have a name that fits no certificate; clients cannot use it either.
        let fits = rustls_pki_types::ServerName::try_from(host.as_str()).is_ok();
        if fits && settings.http.certificate_names.has(&host) && !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    hosts
}

/// What an operator has to be told if clients cannot verify this node under the host that they are to use.
#[must_use]
pub fn uncertified(settings: &Settings) -> Option<String> {
    let http = &settings.http;
    let host =
        http.advertise.as_ref().map_or_else(|| http.listen.ip().to_string(), |it| it.host.clone());
    let is_missing = http.tls && http.certificate.is_none() && !http.certificate_names.has(&host);
    is_missing.then(|| {
        format!(
            "the certificate of this node is not valid for {host}; add that host, its domain or its network \
             to http.certificate_names on every node and give clients the new ca.pem, or set \
             http.certificate_file"
        )
    })
}

/// Builds the layers from the bottom up.
pub(super) fn assemble(
    parts: &Parts,
    settings: &Settings,
    keys: Arc<Keys>,
    born: Born,
    entrance: Entrance,
    links: PeerLinks,
) -> Result<Node, StartError> {
    let Born { identity, boot, start, starts, store, catalog, service, .. } = born;
    let (tasks, workers) = (entrance.tasks.clone(), entrance.workers.clone());
    let lapses = Timers::new(service.clone());
    let replica = Replica::new(ReplicaParts {
        node: identity.node,
        boot,
        store: store.clone(),
        catalog,
        service,
        hlc: born.hlc,
        spawn: parts.spawn.clone(),
        lapses: lapses.clone(),
        layouts: links.layouts.clone(),
        streams_max: limits::STREAMS_LOADED_MAX,
        damaged: born.damaged,
    });
    let peers_at = links.reach.listener().map(Listener::local_addr);
    let (gossip, addresses) = (links.reach.membership().clone(), links.addresses.clone());
    let (cluster, displaced) = (cluster(settings, &links, &entrance), CancellationToken::new());
    let telling = Telling::new(identity.node, (start, starts), (store.clone(), displaced.clone()));
    let (registers, replication) =
        join_others((parts, &entrance, born.clock), links, replica, keys.clone(), telling)?;
    let broker = Arc::new(Broker::new(&BrokerParts {
        registers: registers.clone(),
        receipts: Arc::new(ReceiptSealer::new(&keys, identity.node, boot, &*parts.rng)),
        keys,
        passwords: Arc::new(passwords(parts)),
        clock: parts.clock.clone(),
        rng: parts.rng.clone(),
        replication: replication.clone(),
        stopping: entrance.stopping.clone(),
        cluster,
        roster: entrance.roster.clone(),
        memory: entrance.memory.clone(),
        settings: broker_settings(settings),
    }));
    let work = |task| spawn_worker(parts, &tasks, &workers, task);
    work(Box::pin(lapses.run()));
    employ(work, &broker, &registers, &entrance.roster);
    work(scrub(&replication, settings, &entrance.roster));
    work(Box::pin(Node::keep_time(store.clone(), identity.clone(), workers.clone())));
    Ok(Node {
        id: identity.node,
        boot,
        local: entrance.local,
        store,
        broker,
        registers,
        replication,
        peers_at,
        addresses,
        replaces: parts.replaces,
        gossip,
        displaced,
        ready: entrance.ready,
        stopping: entrance.stopping,
        workers,
        look: entrance.look,
        tasks,
        server: entrance.server,
    })
}

fn scrub(replication: &Replication, settings: &Settings, roster: &Roster) -> Task {
    let (repairer, settings, worker) =
        (replication.repairer.clone(), settings.scrub, roster.enter("scrubber"));
    Box::pin(async move { repairer.run_scrubber(settings, worker).await })
}

/// Starts the broker's workers.
fn employ(work: impl Fn(Task), broker: &Arc<Broker>, registers: &Arc<Registers>, roster: &Roster) {
    work(Box::pin(broker.objects.clone().run_deletions(roster.enter("deletions"))));
    work(Box::pin(
        broker.cluster.clone().run_layout_changes(roster.enter("changes of the layout")),
    ));
    work(Box::pin(
        broker.cluster.clone().run_stepping_back(roster.enter("changes that hold things up")),
    ));
    work(Box::pin(
        broker.cluster.clone().run_replacements(roster.enter("replacement of damaged stores")),
    ));
    work(Box::pin(broker.cluster.clone().run_resting(roster.enter("members that are away"))));
    work(Box::pin(
        broker.messages.clone().run_upkeep(roster.enter("expiry, dead letters and links")),
    ));
    work(Box::pin(broker.backlogs.clone().run(roster.enter("counts of all queues"))));
    work(Box::pin(sweep(broker.clone(), roster.enter("ended sessions and keys"))));
    work(Box::pin(forget_names(registers.clone(), roster.enter("free names"))));
}

fn broker_settings(settings: &Settings) -> BrokerSettings {
    BrokerSettings {
        registration: settings.auth.registration,
        admin_configured: settings.auth.first_admin.is_some(),
    }
}

fn passwords(parts: &Parts) -> Passwords {
    Passwords::new(parts.password_cost_log2, parts.spawn.clone(), parts.rng.clone())
        .at_once(parts.memory.hashes_at_once)
}

/// What the broker may tell of the cluster.
fn cluster(settings: &Settings, links: &PeerLinks, entrance: &Entrance) -> ClusterParts {
    ClusterParts {
        node: links.me.node,
        address: address(settings, entrance),
        zone: settings.cluster.zone,
        layout: links.first.clone(),
        members: links.reach.membership().members(),
    }
}

/// The host and port where clients connect.
pub(super) fn address(settings: &Settings, entrance: &Entrance) -> String {
    let told = settings.http.advertise.as_ref().map(ToString::to_string);
    told.unwrap_or_else(|| entrance.local.to_string())
}

/// Joins this node's records and its replica with those of the other members.
fn join_others(
    (parts, entrance, clock): (&Parts, &Entrance, Arc<ClusterClock>),
    links: PeerLinks,
    replica: Arc<Replica>,
    keys: Arc<Keys>,
    telling: Telling,
) -> Result<(Arc<Registers>, Replication), StartError> {
    let (spawn, roster) = (&entrance.spawn, &entrance.roster);
    let callers = links.callers(links.me, parts, spawn);
    let registers = Registers::open(HomesParts {
        node: links.me.node,
        store: replica.store().clone(),
        catalog: replica.catalog().clone(),
        layouts: links.layouts.clone(),
        callers: callers.clone(),
        spawn: spawn.clone(),
        clock: clock.clone(),
        rng: parts.rng.clone(),
        roster: roster.clone(),
        members: links.reach.membership().members(),
    });
    let registers = registers?;
    let replication = Replication::new(CoordinatorParts {
        replica,
        peers: Peers::over(callers.clone()),
        layouts: links.layouts.clone(),
        members: links.reach.membership().members(),
        keys,
        clock,
        rng: parts.rng.clone(),
    });
    spawn.task(Box::pin(telling.run(callers, links.layouts.clone())));
    links.serve(&replication, registers.handler(), spawn, roster);
    let worker = roster.enter("forgetting of old keys");
    spawn.task(Box::pin(replication.maintenance.clone().run_retiring(worker)));
    Ok((registers, replication))
}

type Task = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;

/// Runs a worker until it ends or the node's workers are stopped.
pub(super) fn spawn_worker(
    parts: &Parts,
    tasks: &TaskTracker,
    stop: &CancellationToken,
    task: Task,
) {
    let stop = stop.clone();
    let until = async move {
        tokio::select! {
            () = task => {}
            () = stop.cancelled() => {}
        }
    };
    parts.spawn.task(Box::pin(tasks.track_future(until)));
}

/// Whether a node takes requests.
pub(super) fn standing(node: &Node) -> Readiness {
    standing_of(
        &node.registers,
        node.replication.coordinator.layouts(),
        &node.broker,
        node.replaces,
    )
}

fn standing_of(
    registers: &Registers,
    layouts: &Layouts,
    broker: &Broker,
    replaces: Option<NodeId>,
) -> Readiness {
    if layouts.is_called() {
        return Readiness::NotReady("the node copies what it has to know as a member".into());
    }
    match (layouts.has_seat(), registers.knows_layout()) {
        (false, _) => Readiness::NotAMember(
            match replaces.filter(|old| !layouts.now().seats.past.contains(old)) {
                Some(old) => format!("this node is no member yet. {}", replacement_hint(old)),
                None => NO_MEMBER.to_owned(),
            },
        ),
        (true, true) => Readiness::Ready,
        (true, false) if registers.is_catching_up() => {
            Readiness::NotReady("the node takes in what it missed".into())
        }
        (true, false) => {
            let away: Vec<String> =
                broker.cluster.members_away().iter().map(NodeId::to_string).collect();
            let these = if away.is_empty() { "" } else { "; these do not: " };
            let away = away.join(", ");
            Readiness::NotReady(format!("too few of the other members answer{these}{away}. {LOST}"))
        }
    }
}

/// Worker: keeps up to date whether this node takes requests. It does not while it is cut off from a
/// majority of the others.
pub(super) fn watch_standing(node: &Node, parts: &Parts) {
    let (registers, ready) = (node.registers.clone(), node.ready.clone());
    let layouts = node.replication.coordinator.layouts().clone();
    let (stopping, broker) = (node.stopping.clone(), node.broker.clone());
    let (coordinator, replaces) = (node.replication.coordinator.clone(), node.replaces);
    let watch = async move {
        let mut known = Vec::new();
        while !stopping.is_cancelled() {
            show(coordinator.ailments());
            let problems = broker.cluster.own_problems();
            if problems != known {
                match problems.is_empty() {
                    true => tracing::info!("nothing is wrong with the disk any more"),
                    false => tracing::warn!("{}", problems.join("; ")),
                }
                known = problems;
                // Receivers that wait here may have to wait at another node now, or can wait here again.
                coordinator.replica().loaded().iter().for_each(|cell| cell.ring_all());
            }
            let standing = standing_of(&registers, &layouts, &broker, replaces);
            ready.send_if_modified(|now| {
                let is_news = *now != standing && *now != Readiness::Stopping;
                if is_news {
                    now.clone_from(&standing);
                }
                is_news
            });
            metrics::gauge!("tertulia_ready").set(u8::from(*ready.borrow() == Readiness::Ready));
            tokio::time::sleep(STANDING_PERIOD).await;
        }
    };
    spawn_worker(parts, &node.tasks, &node.workers, Box::pin(watch));
}

/// Sets the metrics of what is wrong with the node.
fn show(ailments: Ailments) {
    metrics::gauge!("tertulia_store_full").set(u8::from(ailments.is_disk_full));
    metrics::gauge!("tertulia_store_low").set(u8::from(ailments.is_disk_low));
    metrics::gauge!("tertulia_metadata_damaged").set(u8::from(ailments.had_damaged_metadata));
    metrics::gauge!("tertulia_streams_damaged").set(ailments.damaged_streams as f64);
    metrics::gauge!("tertulia_streams_to_copy").set(ailments.streams_to_copy as f64);
    metrics::gauge!("tertulia_scrub_remaining_streams").set(ailments.scrub_remaining as f64);
    metrics::gauge!("tertulia_scrub_last_pass_timestamp_seconds")
        .set((ailments.last_scrub_ms / 1_000) as f64);
    metrics::gauge!("tertulia_clock_ahead_seconds").set(ailments.seconds_ahead as f64);
}

/// Worker: makes the configured administrator once enough of the other nodes are there.
pub(super) fn ensure_admin_later(
    node: &Node,
    parts: &Parts,
    name: String,
    password: zeroize::Zeroizing<String>,
) {
    let (broker, rng) = (node.broker.clone(), parts.rng.clone());
    let ensure = async move {
        loop {
            match broker.access.ensure_admin(&name, &password).await {
                Ok(()) => return,
                Err(Refusal::Overloaded { .. } | Refusal::NotEnoughReplicas { .. }) => {}
                Err(refusal) => {
                    tracing::error!(%refusal, "auth.admin_username cannot be made administrator");
                    return;
                }
            }
            let pause = Duration::from_millis(500 + (*rng).u64() % 500);
            tokio::time::sleep(pause).await;
        }
    };
    spawn_worker(parts, &node.tasks, &node.workers, Box::pin(ensure));
}

/// Worker: frees the records of ended sessions and keys, and ends surplus sessions of users with too many.
async fn sweep(broker: Arc<Broker>, worker: Worker) {
    let mut due = Instant::now() + SWEEP_PERIOD;
    loop {
        let is_due = tokio::select! {
            () = tokio::time::sleep_until(due) => true,
            () = broker.access.crowded() => false,
        };
        worker.begins();
        let swept = match is_due {
            true => broker.access.sweep().await,
            false => broker.access.end_surplus().await,
        };
        if is_due {
            due = Instant::now() + SWEEP_PERIOD;
        }
        if let Err(refusal) = &swept {
            tracing::warn!(%refusal, "ended sessions have to wait");
        }
        worker.rests(0, swept.err().map(|refusal| refusal.to_string()));
    }
}

/// Worker: forgets names that are free everywhere, and repairs damaged votes.
async fn forget_names(registers: Arc<Registers>, worker: Worker) {
    let mut at = Forgetting::default();
    loop {
        tokio::time::sleep(limits::FORGET_PERIOD).await;
        worker.begins();
        registers.forget_free(&mut at).await;
        registers.heal().await;
        worker.rests(0, None);
    }
}

/// What the node answers requests with.
pub(super) fn api(node: &Node, parts: &Parts, settings: &Settings) -> App {
    let max_body_bytes = settings.http.max_body_bytes.min(parts.memory.body_bytes_max());
    if max_body_bytes < settings.http.max_body_bytes {
        tracing::info!(max_body_bytes, "the container's memory limit lowers http.max_body_bytes");
    }
    let api = Api {
        broker: node.broker.clone(),
        node: node.id,
        ready: node.ready.subscribe(),
        metrics: parts.metrics.clone(),
        metrics_access: settings.http.metrics,
        rng: parts.rng.clone(),
        clock: parts.clock.clone(),
        max_body_bytes,
        cors_origins: settings.http.cors_origins.clone(),
        trusted_proxies: settings.http.trusted_proxies.clone(),
        spawn: parts.spawn.clone(),
    };
    api::endpoint(api).into()
}
