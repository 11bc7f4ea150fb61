//! A node from its start to its end.

use super::entrance::Entrance;
use super::identity::{self, NodeIdentity, Stamp};
use super::links::PeerLinks;
use super::member_file::MemberFile;
use super::opening::{check_keys, open_store, restore, standing_now};
use super::parts::Parts;
use super::seeds::Addresses;
use super::start_error::StartError;
use super::{starts, wiring};
use crate::config::Settings;
use futures_util::future::BoxFuture;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tertulia_api::Readiness;
use tertulia_base::clock::ServiceClock;
use tertulia_base::cluster_clock::ClusterClock;
use tertulia_base::hlc::HlcClock;
use tertulia_base::ids::{Boot, NodeId};
use tertulia_base::limits;
use tertulia_base::seams::Clock;
use tertulia_broker::Broker;
use tertulia_metadata::{Catalog, Registers};
use tertulia_net::membership::{Members, Membership};
use tertulia_protocol::layout::birth::BirthState;
use tertulia_protocol::layout::starts::{NodeStart, Starts};
use tertulia_replication::Replication;
use tertulia_replication::replica::damaged::Damaged;
use tertulia_security::Keys;
use tertulia_store::{OpenStore, RowOp, Store, StoreOptions, Table, WriteClass};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Waits for a part of the start, unless the store fails: a failed store keeps nothing any more, neither
/// for this node nor for the others, so the start would wait for ever [R7].
async fn unless_failed<T>(
    mut failed: watch::Receiver<bool>,
    start: impl Future<Output = Result<T, StartError>>,
) -> Result<T, StartError> {
    tokio::select! {
        done = start => done,
        Ok(_) = failed.wait_for(|failed| *failed) => {
            Err(StartError::Unusable("the store has failed; see the log".to_owned()))
        }
    }
}

/// A running node.
pub struct Node {
    pub(super) id: NodeId,
    pub(super) boot: Boot,
    pub(super) local: SocketAddr,
    pub(super) store: Store,
    pub(super) broker: Arc<Broker>,
    pub(super) registers: Arc<Registers>,
    pub(super) replication: Replication,
    /// Where other nodes connect, if that port was free.
    pub(super) peers_at: Option<SocketAddr>,
    /// See [`Parts::replaces`].
    pub(super) replaces: Option<NodeId>,
    /// Where other nodes were last seen.
    pub(super) addresses: watch::Receiver<Addresses>,
    /// The members that seem alive.
    pub(super) gossip: Membership,
    /// Cancelled when another process has started as this node.
    pub(super) displaced: CancellationToken,
    pub(super) ready: watch::Sender<Readiness>,
    /// Cancelled to end the work for clients: long polls answer, connections end.
    pub(super) stopping: CancellationToken,
    /// Cancelled to end the workers, after the last client.
    pub(super) workers: CancellationToken,
    /// Asks the worker of the certificate to look now; empty where there is none.
    pub(super) look: Option<mpsc::Sender<oneshot::Sender<()>>>,
    pub(super) tasks: TaskTracker,
    pub(super) server: TaskTracker,
}

/// Whether a node could rejoin its cluster with a new store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// It is one of several members.
    Clustered(MemberFile),
    /// It is the only member, or has left.
    Standalone,
    /// It is not a member yet, or has no peer addresses.
    Pending,
}

/// What is known of the node once its store is open.
pub(super) struct Born {
    pub identity: NodeIdentity,
    /// Its folder was made just now.
    pub is_fresh: bool,
    /// See [`Parts::replaces`].
    pub replaces: Option<NodeId>,
    /// Something is missing that was durable once, and that others may count on.
    pub has_lost: bool,
    /// This start.
    pub start: NodeStart,
    /// The starts that the others may know of.
    pub starts: Starts,
    /// How far it has come with its cluster.
    pub standing: BirthState,
    pub boot: Boot,
    pub store: Store,
    /// The decided records, as the store has them.
    pub catalog: Arc<Catalog>,
    pub service: Arc<ServiceClock>,
    /// The wall time that the members agree on.
    pub clock: Arc<ClusterClock>,
    pub hlc: Arc<HlcClock>,
    /// The streams whose rows are damaged on its disk.
    pub damaged: Arc<Damaged>,
}

impl Born {
    /// Reads the node's own rows, counts the boot, and starts the store. Also returns the rows that record the boot.
    fn of(
        (open, catalog): (OpenStore, Arc<Catalog>),
        (parts, machine, clock): (&Parts, Arc<dyn Clock>, Arc<ClusterClock>),
        settings: &Settings,
        keys: &Keys,
    ) -> Result<(Self, Vec<RowOp>), StartError> {
        let identity = match open.get(Table::Node, NodeIdentity::KEY)? {
            Some(row) => NodeIdentity::read(&row)?,
            None => NodeIdentity {
                node: NodeId((*parts.rng).u64()),
                secret_id: keys.id(),
                cluster_name: settings.cluster.name.clone(),
            },
        };
        let standing = match open.get(Table::Node, identity::STANDING_KEY)? {
            Some(row) => identity::read_standing(&row)?,
            None => BirthState::Waiting,
        };
        check_keys(&identity, settings, keys, &standing, &catalog)?;
        let standing = standing_now(standing, identity.node, settings, parts.replaces.is_some())?;
        let mut rows = vec![identity.put(), identity::put_standing(&standing)];
        let damage = restore(identity.node, &open, &catalog, &standing, &mut rows)?;
        let last = match open.get(Table::Node, Stamp::KEY)? {
            Some(row) => Some(Stamp::read(&row)?),
            None => None,
        };
        // Not only the next number: a folder restored from a copy has forgotten some boots, and receipts
        // and ids from then would fit new messages.
        let next = last.map_or(0, |stamp| stamp.boot.0) + 1;
        let boot = Boot(next.max(machine.wall_ms() / 1_000));
        let start = NodeStart { boot, life: (*parts.rng).u64(), commit: 0 };
        let starts = identity::read_starts(open.get(Table::Node, identity::STARTS_KEY)?)?;
        let starts = starts.after(last.as_ref().map(|last| (last.boot, last.commit)), start);
        rows.push(identity::put_starts(&starts));
        let service = Arc::new(ServiceClock::resume(machine, last.map(|stamp| stamp.service)));
        let hlc = Arc::new(HlcClock::new(clock.clone(), identity.node, last.map(|it| it.hlc)));
        let stamp = {
            let (service, hlc) = (service.clone(), hlc.clone());
            Arc::new(move |commit| {
                Stamp { boot, commit, service: service.stamp(), hlc: hlc.last() }.put()
            })
        };
        let options = StoreOptions { reserve_bytes: settings.store.reserve_bytes, stamp };
        let store = open.start(&*parts.spawn, options, last.map_or(0, |stamp| stamp.commit));
        let (is_fresh, damaged) = (last.is_none(), Damaged::open(&store)?);
        rows.extend(damaged.note_lost(&damage.streams));
        let born = Self {
            identity,
            is_fresh,
            replaces: parts.replaces,
            has_lost: damage.has_lost,
            start,
            starts,
            standing,
            boot,
            store,
            catalog,
            service,
            clock,
            hlc,
            damaged,
        };
        Ok((born, rows))
    }

    /// Makes rows durable.
    ///
    /// # Errors
    /// [`StartError::Unusable`].
    pub(super) async fn put(&self, rows: Vec<RowOp>) -> Result<(), StartError> {
        let unusable = |error: &dyn std::fmt::Display| StartError::Unusable(error.to_string());
        let bytes = rows.iter().map(RowOp::bytes).sum();
        let admission = self.store.admit(WriteClass::Reserve, bytes).map_err(|e| unusable(&e))?;
        self.store.submit(admission, rows).await.map_err(|e| unusable(&e))?;
        Ok(())
    }
}

impl Node {
    /// Starts a node: listens, opens the store, makes its boot durable, serves.
    ///
    /// # Errors
    /// [`StartError`]; nothing is served then.
    pub fn start(parts: Parts, settings: Settings) -> BoxFuture<'static, Result<Self, StartError>> {
        // Boxed, or each test program would compile the whole start of a node again.
        Box::pin(Self::start_unless(std::future::pending(), parts, settings))
    }

    /// Starts a node like [`Node::start`], but gives up once `told` is done: a start may wait for other
    /// nodes for as long as it takes. If it fails, the store is closed when this returns, and its
    /// file can be opened again. Only a store that is still being opened is not waited for: ending the process
    /// then is as safe as a kill.
    ///
    /// # Errors
    /// [`StartError`]; nothing is served then.
    pub async fn start_unless(
        told: impl Future<Output = ()>,
        mut parts: Parts,
        settings: Settings,
    ) -> Result<Self, StartError> {
        let keys = Arc::new(Keys::derive(&parts.secret, &settings.cluster.name));
        let clock = ClusterClock::new(parts.clock.clone());
        let machine = std::mem::replace(&mut parts.clock, clock.clone());
        let mut store = None;
        let start = async {
            let entrance = Entrance::open(&parts, &settings, &keys).await?;
            // Ends all that runs if the start fails from here on, or is dropped.
            let closes = entrance.closes();
            let opened = open_store(&parts, &settings).await?;
            let (born, rows) = Born::of(opened, (&parts, machine, clock), &settings, &keys)?;
            store = Some(born.store.clone());
            // The boot is fsynced before the node does anything else [R10].
            born.put(rows).await?;
            tracing::info!(node = %born.identity.node, boot = born.boot.0, "the store is open");
            let node = Self::begin(parts, settings, keys, (born, entrance)).await?;
            closes.into_iter().for_each(|guard| drop(guard.disarm()));
            Ok(node)
        };
        let started = tokio::select! {
            // A start that is given up at the moment it succeeds counts as given up.
            biased;
            () = told => Err(StartError::GivenUp),
            started = start => started,
        };
        if let Some(store) = store.filter(|_| started.is_err()) {
            store.close().await;
        }
        started
    }

    /// All of the start that comes after the store is open.
    async fn begin(
        mut parts: Parts,
        settings: Settings,
        keys: Arc<Keys>,
        (mut born, entrance): (Born, Entrance),
    ) -> Result<Self, StartError> {
        let _ = entrance.starting.node.set(born.identity.node);
        entrance.ready.send_replace(Readiness::default());
        if let Some(hook) = parts.before_serving.take() {
            let lacks_admin =
                born.catalog.count_admins() == 0 && settings.auth.first_admin.is_none();
            hook(lacks_admin).map_err(StartError::Unusable)?;
        }
        let failed = born.store.failed();
        let links = PeerLinks::begin(&parts, &settings, &keys, &born, &entrance);
        let links = unless_failed(failed.clone(), links).await?;
        let id = links.me.node;
        if links.layouts.now().seats.past.contains(&id) {
            return Err(StartError::Replaced { node: id });
        }
        unless_failed(failed, starts::compare(&parts, &mut born, &entrance, &links)).await?;
        // A node that is alone can make its first administrator now: no other node has to agree.
        let is_alone = links.layouts.is_alone();
        let starting = entrance.starting.clone();
        let node = wiring::assemble(&parts, &settings, keys, born, entrance, links)?;
        if let (Some(admin), Some(password)) = (&settings.auth.first_admin, &parts.admin_password) {
            if is_alone {
                let made = node.broker.access.ensure_admin(admin.username.as_str(), password).await;
                made.map_err(StartError::Admin)?;
            } else {
                wiring::ensure_admin_later(
                    &node,
                    &parts,
                    admin.username.to_string(),
                    password.clone(),
                );
            }
        }
        starting.serve(wiring::api(&node, &parts, &settings));
        node.ready.send_replace(wiring::standing(&node));
        wiring::watch_standing(&node, &parts);
        Ok(node)
    }

    /// This node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// How often it was started.
    #[must_use]
    pub fn boot(&self) -> Boot {
        self.boot
    }

    /// Where clients connect.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Whether it takes requests, and if not, why.
    #[must_use]
    pub fn readiness(&self) -> Readiness {
        self.ready.borrow().clone()
    }

    /// Returns when it takes requests, or is known never to, or this time has passed.
    pub async fn ready_within(&self, wait: Duration) {
        let mut ready = self.ready.subscribe();
        let is_known = |now: &Readiness| matches!(now, Readiness::Ready | Readiness::NotAMember(_));
        // After a timeout, `readiness` says why it takes no requests.
        let _ = tokio::time::timeout(wait, ready.wait_for(is_known)).await;
    }

    /// Whether the cluster still waits for its first administrator, as far as this node knows.
    #[must_use]
    pub fn wants_first_admin(&self) -> bool {
        self.broker.access.wants_first_admin()
    }

    /// Checks now, and not only at the next interval, whether clients are to see another certificate.
    /// Returns when new connections see it.
    pub async fn look_at_certificate(&self) {
        let (done, looked) = oneshot::channel();
        if let Some(look) = &self.look
            && look.send(done).await.is_ok()
        {
            let _ = looked.await;
        }
    }

    /// Turns true when the store has failed: the process must end [R7].
    #[must_use]
    pub fn failed(&self) -> watch::Receiver<bool> {
        self.store.failed()
    }

    /// Returns why the process must end, when it must.
    pub async fn must_end(&self) -> &'static str {
        let mut failed = self.store.failed();
        let gossip_died = self.gossip.died();
        tokio::select! {
            // Nothing that was written since the last fsync may be believed: end at once [R7].
            _ = failed.wait_for(|failed| *failed) => "the store has failed; see the log",
            () = self.replication.coordinator.replica().damaged().restart_requested() => {
                "the tables have damage that only a start repairs"
            }
            // The other members take this node for dead.
            () = gossip_died.cancelled() => "gossip has ended; see the log",
            () = self.displaced.cancelled() => {
                "another process has started with a copy of this node's data folder, or this is an older one"
            }
        }
    }

    /// Whether the tables have damaged pages, which the next start repairs.
    #[must_use]
    pub fn has_damaged_pages(&self) -> bool {
        self.store.pending_damage().is_some()
    }

    /// What the file `member` has to say.
    #[must_use]
    pub fn member_state(&self) -> MemberState {
        let layout = self.replication.coordinator.layouts().now();
        let (seats, addresses) = (&layout.seats, self.addresses.borrow());
        if seats.past.contains(&self.id) || (seats.has(self.id) && seats.len() == 1) {
            return MemberState::Standalone;
        }
        let peers = layout.others.iter().filter_map(|node| Some(addresses.get(node)?.at));
        let member = MemberFile { node: self.id, peers: peers.collect() };
        match seats.has(self.id) && !member.peers.is_empty() {
            true => MemberState::Clustered(member),
            false => MemberState::Pending,
        }
    }

    /// The nodes that gossip knows of.
    #[must_use]
    pub fn members(&self) -> watch::Receiver<Members> {
        self.gossip.members()
    }

    /// The product's rules, for code that uses a node without HTTP.
    #[must_use]
    pub fn broker(&self) -> &Arc<Broker> {
        &self.broker
    }

    /// The records, for code that uses a node without HTTP.
    #[must_use]
    pub fn registers(&self) -> &Arc<Registers> {
        &self.registers
    }

    /// Its part in the replication of streams, for code that uses a node without HTTP.
    #[must_use]
    pub fn replication(&self) -> &Replication {
        &self.replication
    }

    /// Where other nodes connect; `None`: its port is not open yet.
    #[must_use]
    pub fn peers_addr(&self) -> Option<SocketAddr> {
        self.peers_at
    }

    /// Stops at once and writes nothing more, like a process that crashes.
    pub fn abandon(self) {
        self.stopping.cancel();
        self.workers.cancel();
    }

    /// Says that the node is not ready, and goes on answering for so long; `None`: for [`limits::NOTICE_TIME`] if
    /// there are other members. A load balancer turns to the other nodes meanwhile.
    pub async fn give_notice(&self, time: Option<Duration>) {
        let is_alone = self.replication.coordinator.layouts().is_alone();
        let time = time.unwrap_or(if is_alone { Duration::ZERO } else { limits::NOTICE_TIME });
        self.ready.send_replace(Readiness::Stopping);
        if !time.is_zero() {
            tracing::info!(
                seconds = time.as_secs(),
                "not ready any more; requests are answered until the port closes"
            );
            tokio::time::sleep(time).await;
        }
    }

    /// Drains: not ready, no new connections, long polls answer with what they have, running
    /// requests get the grace period; then the last commit.
    pub async fn stop(self) {
        self.ready.send_replace(Readiness::Stopping);
        self.stopping.cancel();
        self.server.close();
        self.server.wait().await;
        self.workers.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.store.clone().close().await;
        tracing::info!("stopped");
    }

    /// Persists the service clock when nothing else is written [F11].
    pub(super) async fn keep_time(store: Store, identity: NodeIdentity, stop: CancellationToken) {
        let mut last = store.commit_number();
        loop {
            tokio::select! {
                () = tokio::time::sleep(limits::SERVICE_CLOCK_PERIOD) => {}
                () = stop.cancelled() => return,
            }
            if store.commit_number() == last
                && let Ok(admission) = store.admit(WriteClass::Reserve, 256)
                && store.note(admission, vec![identity.put()]).await.is_err()
            {
                return;
            }
            last = store.commit_number();
        }
    }
}
