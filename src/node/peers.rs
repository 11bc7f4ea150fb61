//! A node's connections to its peers: the peer listener, the dialers, gossip and the active layout.

use super::addresses::{self, GossipAddresses};
use super::bootstrap::{self, BOOTSTRAP_CALL, NOT_A_MEMBER};
use super::deps::NodeDeps;
use super::http_listener::HttpListener;
use super::join::{JOIN_CALL, JoinHandler, JoinStartup, Joiner};
use super::lost_member::{MEMBER_NOTICE_CALL, NoticeReceiver};
use super::ports::{GossipFactory, PeerEndpoint};
use super::reachability::Reachability;
use super::seeds::Seeds;
use super::start_error::StartError;
use super::starts::{Moves, PeerStarts, STARTS_CALL};
use super::startup::StartupState;
use super::wiring;
use crate::config::Settings;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_api_server::Readiness;
use tertulia_base::env::Rng;
use tertulia_base::format::FormatTracker;
use tertulia_base::ids::NodeId;
use tertulia_base::tasks::{OnStop, TaskRunner};
use tertulia_metadata::{Catalog, Layouts, RECORDS_CALL};
use tertulia_net::health::HealthTracker;
use tertulia_net::membership::{Health, LocalStatus, Member, MembershipDeps};
use tertulia_net::resolver::Resolver;
use tertulia_net::rpc::{
    AddressHash, Addresses, ClientPool, Dialer, Handler, LinkDeps, LocalIdentity, NO_CLUSTER,
    PeerLink, PeerServer,
};
use tertulia_protocol::layout::bootstrap::{BootstrapReport, BootstrapState};
use tertulia_protocol::layout::members::InitialLayout;
use tertulia_replication::Replication;
use tertulia_replication::operations::wire::FORWARD_CALL;
use tertulia_replication::quorum::peers::REPAIR_CALL;
use tertulia_replication::server::{forward_handler, repair_handler, replica_handlers};
use tertulia_security::{DatagramCipher, Keys, PeerTls};
use tertulia_store::Table;
use tokio::sync::watch;

/// RPC handlers by call kind.
type Handlers = BTreeMap<u16, Handler>;

/// The node's cluster state and peer connectivity, set up before its other components.
pub(super) struct PeerNetwork {
    /// The layout that the cluster was bootstrapped with.
    pub(super) initial_layout: InitialLayout,
    /// The active layout and this node's voting status.
    pub(super) layouts: Arc<Layouts>,
    pub(super) local: LocalIdentity,
    format: FormatTracker,
    pub(super) endpoint: PeerEndpoint,
    /// Identifies this node as one without a cluster, as it does until its start is confirmed.
    pub(super) dialer: Arc<Dialer>,
    /// The known peer addresses.
    pub(super) addresses: watch::Sender<Addresses>,
    /// This node's own address.
    pub(super) moves: Arc<Moves>,
    /// This node's record of the other members' last starts.
    pub(super) starts: Arc<PeerStarts>,
    pub(super) reachability: Arc<Reachability>,
    /// Handlers for calls from nodes that have not joined a cluster.
    non_member_handlers: Handlers,
    /// Learns whether a cluster expects a member at this node's address.
    pub(super) notices: NoticeReceiver,
    /// Handles other nodes' requests to join.
    pub(super) join_handler: Arc<JoinHandler>,
    /// Set if this node has yet to join through `cluster.join`.
    pub(super) joiner: Option<Joiner>,
}

impl PeerNetwork {
    /// Opens the peer port and waits for an active layout. Neither gossips nor serves replica calls
    /// yet.
    ///
    /// # Errors
    /// Returns [`StartError`] if the port cannot be opened or bootstrap fails.
    pub(super) async fn connect(
        deps: &NodeDeps,
        settings: &Settings,
        keys: &Keys,
        startup: &StartupState,
        listener: &HttpListener,
    ) -> Result<Self, StartError> {
        let node = startup.identity.node;
        let stored = open_stored_layouts(startup)?;
        let is_single_node = stored.as_ref().is_some_and(|(_, layouts)| layouts.is_single_node());

        // A single node can serve without its peer port, which it needs only for others to join.
        let is_required = !is_single_node;
        let endpoint =
            PeerEndpoint::open(deps.net.clone(), deps.rng.clone(), settings, is_required).await?;
        let addresses = watch::Sender::default();
        let dialer =
            non_member_dialer(deps, settings, keys, startup, listener, &endpoint, &addresses)?;

        let resolver = LayoutResolver {
            startup,
            settings,
            endpoint: &endpoint,
            ready: &listener.ready,
            rng: &*deps.rng,
        };
        let (initial_layout, layouts) = resolver.resolve(stored, &dialer).await?;
        log_layout(node, &layouts, settings.cluster.join.is_some() && startup.replaces.is_none());
        let moves =
            Arc::new(load_addresses(startup, &layouts, endpoint.advertised_addr(), &addresses)?);

        let store = startup.store.clone();
        let peer_starts = PeerStarts::open(
            store,
            layouts.clone(),
            dialer.clone(),
            addresses.clone(),
            moves.clone(),
        )?;
        let join_handler = JoinHandler::new(initial_layout.hash(), dialer.clone());
        let notices = NoticeReceiver::new(moves.address(), layouts.clone(), startup, settings);
        let non_member_handlers = BTreeMap::from([
            (BOOTSTRAP_CALL, active_state_handler(settings, &initial_layout, &layouts, startup)),
            (STARTS_CALL, peer_starts.clone().handler()),
            (JOIN_CALL, join_handler.clone().rpc_handler()),
            (MEMBER_NOTICE_CALL, notices.handler()),
        ]);

        let reachability = Reachability::new(
            dialer.clone(),
            initial_layout.clone(),
            endpoint.advertised_addr(),
            settings.cluster_listen().ip(),
        );
        let mut peers = Self {
            reachability,
            local: LocalIdentity { cluster: initial_layout.hash(), ..dialer.local },
            format: startup.store.format().clone(),
            non_member_handlers,
            initial_layout,
            layouts,
            endpoint,
            dialer,
            addresses,
            moves,
            starts: peer_starts,
            notices,
            join_handler,
            joiner: None,
        };
        peers.joiner = Joiner::new(startup, settings, &peers);
        Ok(peers)
    }

    /// Starts gossip. A process does this only once its start is confirmed, because gossip speaks
    /// for its node (OnlyConfirmedProcessesSpeak).
    ///
    /// # Errors
    /// Returns [`StartError::Gossip`] if gossip fails to start.
    pub(super) async fn start_gossip(
        &mut self,
        deps: &NodeDeps,
        settings: &Settings,
        keys: &Keys,
        startup: &StartupState,
        listener: &HttpListener,
    ) -> Result<(), StartError> {
        let gossip = self.gossip_factory(deps, settings, keys, startup, listener);
        self.endpoint.start_gossip(gossip, &*listener.spawn).await?;

        let task = GossipAddresses {
            addresses: self.addresses.clone(),
            members: self.endpoint.membership().members(),
            layouts: self.layouts.clone(),
            local: self.local.node,
            initial: self.initial_layout.id(),
            version: 0,
            warned: BTreeSet::new(),
        };
        task.start(&listener.tasks);
        Ok(())
    }

    fn gossip_factory(
        &self,
        deps: &NodeDeps,
        settings: &Settings,
        keys: &Keys,
        startup: &StartupState,
        listener: &HttpListener,
    ) -> GossipFactory {
        let node = self.local.node;
        let incarnation = startup.incarnation;
        let addresses = self.addresses.subscribe();
        let resolver = self.dialer.resolver.clone();

        // A member ignores its seeds. In a copy of the cluster, they may lead to the original.
        let is_member = self.layouts.is_voting_member() && !addresses.borrow().is_empty();
        let seeds = if is_member { Vec::new() } else { Vec::from_iter(settings.other_seeds()) };

        let cipher = DatagramCipher::new(keys, node, incarnation, &*deps.rng);
        let cluster_name = settings.cluster.name.clone();
        let clock = startup.clock.clone();
        let local = self.local_member(settings, startup, listener);
        let status = status_probe(startup, listener.tasks.clone(), self.reachability.clone());

        Box::new(move |socket| MembershipDeps {
            node,
            local,
            cluster_name,
            addresses,
            seeds,
            resolver,
            socket,
            cipher,
            clock,
            status: Box::new(status),
        })
    }

    /// Returns what this node gossips about itself at first.
    fn local_member(
        &self,
        settings: &Settings,
        startup: &StartupState,
        listener: &HttpListener,
    ) -> Member {
        Member {
            incarnation: startup.incarnation,
            name: self.moves.address().to_owned(),
            resolved: None,
            http: wiring::client_address(settings, listener),
            zone: settings.cluster.zone,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            format_level_max: Some(self.format.report().max),
            layout: Some(self.initial_layout.id()),
            records: None,
            replaces: startup.replaces,
            health: Health::default(),
            secrets: Default::default(),
            usage: None,
            is_alive: true,
        }
    }

    /// Creates the pool of RPC clients with which this node calls its peers as a member.
    pub(super) fn client_pool(&self, rng: Arc<dyn Rng>) -> ClientPool {
        let local = self.local;
        let dial =
            Arc::new(Dialer { local, format: self.format.clone(), ..(*self.dialer).clone() });
        let health = HealthTracker::new(local.node);

        ClientPool::with_health(health.clone(), move |node| {
            let spawn = dial.spawn.clone();
            let dial = dial.clone();
            let health = Some(health.clone());
            PeerLink::new(&LinkDeps { node, dial, spawn, rng: rng.clone(), health })
        })
    }

    /// Returns a server with only the non-member handlers, for use until the start is confirmed.
    pub(super) fn non_member_server(&self) -> PeerServer {
        let non_member_handlers = Arc::new(self.non_member_handlers.clone());
        PeerServer { non_member_handlers, ..bootstrap_server(&self.dialer) }
    }

    /// Serves peer RPCs until the node's background tasks are stopped.
    pub(super) fn serve(
        self,
        replication: &Replication,
        metadata_handler: Handler,
        clients: ClientPool,
        tasks: &Arc<TaskRunner>,
    ) {
        let replica = replication.coordinator.replica();
        let mut handlers = BTreeMap::from([
            (REPAIR_CALL, repair_handler(replica.clone())),
            (FORWARD_CALL, forward_handler(&replication.coordinator, &replication.operations)),
            (RECORDS_CALL, metadata_handler),
        ]);
        handlers.extend(replica_handlers(replica));

        let starts = self.non_member_handlers.get_key_value(&STARTS_CALL);
        handlers.extend(starts.map(|(kind, handler)| (*kind, handler.clone())));

        let server = PeerServer {
            local: self.local,
            format: self.format.clone(),
            handlers: Arc::new(handlers),
            clients: Some(clients),
            ..self.non_member_server()
        };
        // This task owns the port, so the port closes when the node stops.
        tasks.spawn_essential(OnStop::Cancel, Box::pin(self.endpoint.serve(server)));
    }
}

/// Returns a dialer that identifies this node as one without a cluster.
fn non_member_dialer(
    deps: &NodeDeps,
    settings: &Settings,
    keys: &Keys,
    startup: &StartupState,
    listener: &HttpListener,
    endpoint: &PeerEndpoint,
    addresses: &watch::Sender<Addresses>,
) -> Result<Arc<Dialer>, StartError> {
    let node = startup.identity.node;
    let incarnation = startup.incarnation;
    let address = AddressHash::of(&endpoint.advertised_addr());
    let build_tls = || PeerTls::new(keys, &settings.cluster.name, node, &*deps.rng);

    Ok(Arc::new(Dialer {
        net: deps.net.clone(),
        spawn: listener.spawn.clone(),
        addresses: addresses.subscribe(),
        resolver: Resolver::new(deps.net.clone(), listener.spawn.clone()),
        tls: deps.uses_tls.then(build_tls).transpose()?,
        local: LocalIdentity {
            cluster: NO_CLUSTER,
            node,
            incarnation,
            nonce: startup.start.nonce,
            address,
        },
        format: FormatTracker::default(),
    }))
}

/// Returns a server without handlers that has the same identity as `dialer`.
fn bootstrap_server(dialer: &Dialer) -> PeerServer {
    PeerServer {
        tls: dialer.tls.clone(),
        local: dialer.local,
        format: FormatTracker::default(),
        handlers: Arc::default(),
        non_member_handlers: Arc::default(),
        resolver: dialer.resolver.clone(),
        clients: None,
        spawn: dialer.spawn.clone(),
    }
}

/// Returns the function that reports the changing part of what this node gossips.
fn status_probe(
    startup: &StartupState,
    tasks: Arc<TaskRunner>,
    reachability: Arc<Reachability>,
) -> impl Fn() -> LocalStatus + use<> {
    let catalog = startup.catalog.clone();
    let store = startup.store.clone();
    let corruption = startup.corruption.clone();
    let clock = startup.clock.clone();
    let secrets = startup.secrets.subscribe();
    let budget = startup.budget.clone();
    let usage = startup.usage.clone();

    move || LocalStatus {
        records: catalog.digest(),
        health: Health {
            clock_offset_seconds: clock.offset_seconds(),
            has_recent_panic: tasks.has_recent_panic(),
            has_foreign_address: reachability.has_foreign_address(),
            is_memory_low: budget.is_low(),
            ..corruption.health(&store)
        },
        secrets: secrets.borrow().clone(),
        usage: usage.current(),
    }
}

/// Determines which cluster a starting node belongs to.
struct LayoutResolver<'a> {
    startup: &'a StartupState,
    settings: &'a Settings,
    endpoint: &'a PeerEndpoint,
    ready: &'a watch::Sender<Readiness>,
    rng: &'a dyn Rng,
}

impl LayoutResolver<'_> {
    /// Returns the initial and the active layout, either from the data directory or by querying the
    /// seeds. Meanwhile, responds to the same queries from other nodes.
    async fn resolve(
        self,
        stored: Option<(InitialLayout, Arc<Layouts>)>,
        dialer: &Arc<Dialer>,
    ) -> Result<(InitialLayout, Arc<Layouts>), StartError> {
        let Self { startup, settings, endpoint, ready, rng } = self;
        let (report_tx, report_rx) = watch::channel(BootstrapReport {
            node: startup.identity.node,
            seeds: settings.cluster.seeds.clone(),
            state: startup.bootstrap_state.clone(),
            version: stored.as_ref().map_or(0, |(_, layouts)| layouts.current().layout.version),
            has_data: !startup.catalog.is_unused(),
            format: startup.store.format().report(),
        });
        let handler = bootstrap::handler(move || report_rx.borrow().clone());
        let server = PeerServer {
            non_member_handlers: Arc::new(BTreeMap::from([(BOOTSTRAP_CALL, handler)])),
            ..bootstrap_server(dialer)
        };

        let seeds = &mut Seeds::new(settings.other_seeds(), dialer.clone());
        let join = JoinStartup::new(startup, settings, dialer.clone(), ready, rng);
        if let Some((initial, layouts)) = stored {
            // A single node may have to give way to a cluster that its seeds belong to.
            let must_check_seeds = layouts.is_single_node() && !seeds.is_empty();
            if must_check_seeds || join.is_some() {
                let checks = async {
                    if let Some(join) = &join {
                        join.check_cluster(&initial, layouts.is_single_node()).await?;
                    }
                    if must_check_seeds {
                        bootstrap::check_seeds(&report_tx, seeds).await
                    } else {
                        Ok(())
                    }
                };
                bootstrap::serve_during(server, endpoint, checks).await?;
            }
            return Ok((initial, layouts));
        }

        let (initial, is_member) = match join {
            Some(join) => {
                // This node never votes, so others must not count on it as an initial member.
                report_tx.send_modify(|report| report.seeds.clear());
                (bootstrap::serve_during(server, endpoint, join.adopt_cluster()).await?, false)
            }
            None => bootstrap::run(startup, report_tx, server, endpoint, seeds, ready, rng).await?,
        };
        let layouts = open_layouts(startup, &initial, is_member)?;
        Ok((initial, layouts))
    }
}

/// Loads the other members' stored addresses into `known`, and compares this node's own with the
/// one that it advertises now.
fn load_addresses(
    startup: &StartupState,
    layouts: &Layouts,
    advertised: String,
    known: &watch::Sender<Addresses>,
) -> Result<Moves, StartError> {
    let node = startup.identity.node;
    let participants = layouts.current().layout.participants();
    let mut stored = addresses::load(participants, |key| startup.store.get(Table::Node, key))?;

    // A single node and a non-member are free to move, because no member depends on their address.
    let own = stored.remove(&node).filter(|_| !layouts.is_single_node());
    known.send_modify(|known| {
        for (peer, address) in &stored {
            addresses::set(known, *peer, address);
        }
    });
    Ok(Moves::new(node, advertised, own))
}

/// Logs the size of the active layout, or that this node is not a member. A node that joins
/// by itself reports its own progress instead.
fn log_layout(node: NodeId, layouts: &Layouts, joins_by_itself: bool) {
    if layouts.is_voter() {
        tracing::info!(%node, members = layouts.current().layout.len(), "loaded the active layout");
        return;
    }

    // A former member needs no message either, because its start fails with an error that gives
    // the reason.
    if !joins_by_itself && !layouts.current().layout.former_members.contains(&node) {
        tracing::info!(%node, "{NOT_A_MEMBER}");
    }
}

/// Returns the initial and the active layout, if the node already belongs to a cluster.
fn open_stored_layouts(
    startup: &StartupState,
) -> Result<Option<(InitialLayout, Arc<Layouts>)>, StartError> {
    let BootstrapState::Active { layout, is_member } = &startup.bootstrap_state else {
        return Ok(None);
    };
    Ok(Some((layout.clone(), open_layouts(startup, layout, *is_member)?)))
}

/// Loads the active layout from the store.
fn open_layouts(
    startup: &StartupState,
    initial: &InitialLayout,
    is_member: bool,
) -> Result<Arc<Layouts>, StartError> {
    Layouts::open(startup.identity.node, initial, is_member, &startup.store, &startup.catalog)
        .map_err(|error| StartError::Records(error.to_string()))
}

/// Returns the handler that reports the bootstrap state of a node that has a cluster.
fn active_state_handler(
    settings: &Settings,
    initial: &InitialLayout,
    layouts: &Arc<Layouts>,
    startup: &StartupState,
) -> Handler {
    let node = startup.identity.node;
    let seeds = settings.cluster.seeds.clone();
    let layouts = layouts.clone();
    let layout: InitialLayout = initial.clone();
    let catalog: Arc<Catalog> = startup.catalog.clone();
    let format = startup.store.format().clone();

    bootstrap::handler(move || BootstrapReport {
        node,
        seeds: seeds.clone(),
        state: BootstrapState::Active { layout: layout.clone(), is_member: layouts.is_voter() },
        version: layouts.current().layout.version,
        has_data: !catalog.is_unused(),
        format: format.report(),
    })
}
