//! A node's connections to the others: where it finds them, where they find it, and what layout is in
//! force.

use super::birth::{self, BIRTH_CALL, NO_MEMBER};
use super::entrance::Entrance;
use super::identity::{self, ADDRESSES_KEY};
use super::parts::Parts;
use super::ports::{Gossip, Reach};
use super::running::Born;
use super::seeds::{Addresses, Seeds};
use super::start_error::StartError;
use super::starts::{MemberMemory, STARTS_CALL};
use super::wiring;
use crate::config::Settings;
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use tertulia_api::Readiness;
use tertulia_base::ids::{Boot, NodeId};
use tertulia_base::roster::Roster;
use tertulia_base::seams::{Rng, Spawn};
use tertulia_metadata::{Catalog, Layouts, RECORDS_CALL};
use tertulia_net::membership::{Ailments, Member, MembershipParts};
use tertulia_net::rpc::{
    Callers, Dialer, Doors, Handler, LinkParts, Myself, NO_CLUSTER, PeerLink, Whereabouts,
};
use tertulia_protocol::layout::birth::{BirthReport, BirthState};
use tertulia_protocol::layout::members::Layout;
use tertulia_replication::Replication;
use tertulia_replication::operations::wire::FORWARD_CALL;
use tertulia_replication::quorum::peers::REPAIR_CALL;
use tertulia_replication::server::{forward_handler, repair_handler, replica_handlers};
use tertulia_security::{DatagramSealer, Keys, PeerTls};
use tertulia_store::{Store, Table, WriteClass};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// What answers calls, by kind.
type Handlers = BTreeMap<u16, Handler>;

/// What a node knows of its cluster before its other parts are built.
pub(super) struct PeerLinks {
    /// The layout that the cluster was born with.
    pub(super) first: Layout,
    /// The layout in force, and whether the node votes.
    pub(super) layouts: Arc<Layouts>,
    pub(super) me: Myself,
    pub(super) reach: Reach,
    pub(super) tls: Option<PeerTls>,
    /// Where nodes are reached, as far as that is known.
    pub(super) addresses: watch::Receiver<Addresses>,
    /// Handlers for calls of nodes that are in no cluster yet.
    strangers: Handlers,
}

impl PeerLinks {
    /// Opens the port for other nodes, and waits until a layout is in force. Calls to replicas are not
    /// served yet.
    ///
    /// # Errors
    /// [`StartError`].
    pub(super) async fn begin(
        parts: &Parts,
        settings: &Settings,
        keys: &Keys,
        born: &Born,
        entrance: &Entrance,
    ) -> Result<Self, StartError> {
        let node = born.identity.node;
        let known = match &born.standing {
            BirthState::InForce { layout, is_member } => {
                Some((layout.clone(), layouts(born, layout, *is_member)?))
            }
            _ => None,
        };
        let is_alone = known.as_ref().is_some_and(|(_, layouts)| layouts.is_alone());
        let world = (parts.net.clone(), parts.rng.clone());
        let reach = Reach::open(world, settings, !is_alone).await?;
        let tls = match parts.peer_tls {
            true => Some(PeerTls::new(keys, &settings.cluster.name, node, &*parts.rng)?),
            false => None,
        };
        let me = Myself { cluster: NO_CLUSTER, node, boot: born.boot };
        let remembered = identity::read_addresses(born.store.get(Table::Node, ADDRESSES_KEY)?)?;
        let place = |(node, at)| (node, Whereabouts { at, boot: Boot(0) });
        let remembered = remembered.into_iter().map(place).collect();
        let addresses = watch::channel(remembered).0;
        let dialer = Dialer {
            net: parts.net.clone(),
            spawn: entrance.spawn.clone(),
            addresses: addresses.subscribe(),
            tls: tls.clone(),
            me,
        };
        let found = addresses.subscribe();
        let mut seeds = Seeds::new(settings.other_seeds(), dialer, addresses);
        let spawn = entrance.spawn.clone();
        let (handlers, strangers) = (Arc::default(), Arc::default());
        let doors =
            Doors { tls: tls.clone(), me, handlers, strangers, addresses: found.clone(), spawn };
        let waits = (&entrance.ready, &*parts.rng);
        let (first, layouts) =
            enter((born, settings), known, (doors, &reach, &mut seeds), waits).await?;
        match layouts.votes() {
            true => {
                tracing::info!(%node, members = layouts.now().seats.len(), "the layout is in force")
            }
            false => tracing::warn!(%node, "{NO_MEMBER}"),
        }
        let mut links = Self {
            me: Myself { cluster: first.hash(), ..me },
            strangers: strangers_of(settings, (&first, &layouts), born, me)?,
            first,
            layouts,
            reach,
            tls,
            addresses: found,
        };
        links.follow(parts, settings, keys, (born, entrance), seeds).await?;
        Ok(links)
    }

    /// Starts gossip, and keeps the addresses of the other members up to date.
    async fn follow(
        &mut self,
        parts: &Parts,
        settings: &Settings,
        keys: &Keys,
        (born, entrance): (&Born, &Entrance),
        seeds: Seeds,
    ) -> Result<(), StartError> {
        let (node, spawn) = (self.me.node, &entrance.spawn);
        let members = self.reach.membership().members();
        spawn.task(Box::pin(seeds.follow(members, self.layouts.clone(), (node, self.first.id()))));
        let gossip = self.gossip(parts, settings, keys, (born, entrance));
        self.reach.tell(gossip, &**spawn).await?;
        spawn.task(Box::pin(seeds.search(self.layouts.clone(), parts.rng.clone())));
        let remembers =
            remember_addresses(born.store.clone(), self.addresses.clone(), self.layouts.clone());
        spawn.task(Box::pin(remembers));
        Ok(())
    }

    fn gossip(
        &self,
        parts: &Parts,
        settings: &Settings,
        keys: &Keys,
        (born, entrance): (&Born, &Entrance),
    ) -> Gossip {
        let (node, boot) = (self.me.node, born.boot);
        let mut seeds = settings.other_seeds();
        // A member may be started without seeds.
        seeds.extend(self.addresses.borrow().values().map(|known| known.at.to_string()));
        let sealer = DatagramSealer::new(keys, node, boot, &*parts.rng);
        let (cluster_name, catalog) = (settings.cluster.name.clone(), born.catalog.clone());
        let (store, damaged) = (born.store.clone(), born.damaged.clone());
        let clock = born.clock.clone();
        let me = Member {
            boot,
            rpc: None,
            http: wiring::address(settings, entrance),
            zone: settings.cluster.zone,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            layout: Some(self.first.id()),
            records: None,
            replaces: born.replaces,
            ailments: Ailments::default(),
            is_alive: true,
        };
        Box::new(move |socket, told| MembershipParts {
            node,
            me: Member { rpc: Some(told), ..me },
            cluster_name,
            seeds: seeds.into_iter().collect(),
            socket,
            sealer,
            condition: Box::new(move || {
                let seconds_ahead = clock.seconds_ahead();
                (catalog.digest(), Ailments { seconds_ahead, ..damaged.ailments(&store) })
            }),
        })
    }

    /// Callers to the other nodes; `me` is what this node says of itself.
    pub(super) fn callers(&self, me: Myself, parts: &Parts, spawn: &Arc<dyn Spawn>) -> Callers {
        let dial = Arc::new(Dialer {
            net: parts.net.clone(),
            spawn: spawn.clone(),
            addresses: self.addresses.clone(),
            tls: self.tls.clone(),
            me,
        });
        let (spawn, rng) = (spawn.clone(), parts.rng.clone());
        Callers::new(move |node| {
            let (dial, spawn, rng) = (dial.clone(), spawn.clone(), rng.clone());
            PeerLink::new(&LinkParts { node, dial, spawn, rng })
        })
    }

    /// Serves other nodes while this node may not know yet whether it may vote.
    pub(super) fn doors_for_strangers(&self, me: Myself, spawn: &Arc<dyn Spawn>) -> Doors {
        let strangers = Arc::new(self.strangers.clone());
        let (tls, spawn) = (self.tls.clone(), spawn.clone());
        Doors {
            tls,
            me,
            handlers: Arc::default(),
            strangers,
            addresses: self.addresses.clone(),
            spawn,
        }
    }

    /// Serves the other nodes until this node's workers are stopped.
    pub(super) fn serve(
        self,
        replication: &Replication,
        records: Handler,
        spawn: &Arc<dyn Spawn>,
        roster: &Arc<Roster>,
    ) {
        let doors = self.doors_for_strangers(self.me, spawn);
        let replica = replication.coordinator.replica();
        let mut handlers = BTreeMap::from([
            (REPAIR_CALL, repair_handler(replica.clone())),
            (FORWARD_CALL, forward_handler(replication.operations.clone())),
            (RECORDS_CALL, records),
        ]);
        handlers.extend(replica_handlers(replica));
        let starts = self.strangers.get_key_value(&STARTS_CALL);
        handlers.extend(starts.map(|(kind, handler)| (*kind, handler.clone())));
        spawn.task(Box::pin(replication.maintenance.clone().run_repair(roster.clone())));
        let worker = roster.enter("checks of old leases");
        spawn.task(Box::pin(replication.maintenance.clone().run_grant_checks(worker)));
        let doors = Doors { handlers: Arc::new(handlers), ..doors };
        // Owns the port: it closes with the node.
        spawn.task(Box::pin(self.reach.serve(doors)));
    }
}

/// Finds the layout that the cluster was founded with, and the one in force: from the node's folder, or
/// from its seeds.
async fn enter(
    (born, settings): (&Born, &Settings),
    known: Option<(Layout, Arc<Layouts>)>,
    (doors, reach, seeds): (Doors, &Reach, &mut Seeds),
    waits: (&watch::Sender<Readiness>, &dyn Rng),
) -> Result<(Layout, Arc<Layouts>), StartError> {
    let (shows, shown) = watch::channel(BirthReport {
        node: born.identity.node,
        seeds: settings.cluster.seeds.clone(),
        standing: born.standing.clone(),
        version: known.as_ref().map_or(0, |(_, layouts)| layouts.now().seats.version),
        is_used: !born.catalog.is_unused(),
    });
    let handler = birth::handler(move || shown.borrow().clone());
    let doors = Doors { strangers: Arc::new(BTreeMap::from([(BIRTH_CALL, handler)])), ..doors };
    if let Some((first, layouts)) = known {
        if layouts.is_alone() && !seeds.is_empty() {
            birth::look_around((&shows, doors), reach, seeds).await?;
        }
        return Ok((first, layouts));
    }
    let (first, is_member) = birth::attend((born, shows, doors), reach, seeds, waits).await?;
    let layouts = layouts(born, &first, is_member)?;
    Ok((first, layouts))
}

/// The layout in force, as the node's folder has it.
fn layouts(born: &Born, first: &Layout, is_member: bool) -> Result<Arc<Layouts>, StartError> {
    let kept = (&born.store, &*born.catalog);
    Layouts::open(born.identity.node, first, is_member, kept)
        .map_err(|error| StartError::Records(error.to_string()))
}

/// Handlers for calls of nodes that are in no cluster yet, or do not know yet whether they may vote.
fn strangers_of(
    settings: &Settings,
    (first, layouts): (&Layout, &Arc<Layouts>),
    born: &Born,
    Myself { node, .. }: Myself,
) -> Result<Handlers, StartError> {
    let memory = MemberMemory::open(born.store.clone(), layouts.clone())?;
    let (seeds, layouts) = (settings.cluster.seeds.clone(), layouts.clone());
    let (layout, catalog): (Layout, Arc<Catalog>) = (first.clone(), born.catalog.clone());
    let shown = move || BirthReport {
        node,
        seeds: seeds.clone(),
        standing: BirthState::InForce { layout: layout.clone(), is_member: layouts.votes() },
        version: layouts.now().seats.version,
        is_used: !catalog.is_unused(),
    };
    Ok(BTreeMap::from([(BIRTH_CALL, birth::handler(shown)), (STARTS_CALL, memory.handler())]))
}

/// Worker: stores the addresses of the other members, so that the node can start without seeds.
async fn remember_addresses(
    store: Store,
    mut addresses: watch::Receiver<Addresses>,
    layouts: Arc<Layouts>,
) {
    let mut kept = BTreeMap::new();
    loop {
        let mut known: BTreeMap<NodeId, SocketAddr> =
            addresses.borrow_and_update().iter().map(|(node, known)| (*node, known.at)).collect();
        let layout = layouts.now();
        known.retain(|node, _| layout.others.contains(node));
        let row = identity::put_addresses(&known);
        if known != kept
            && let Ok(admission) = store.admit(WriteClass::Reserve, row.bytes())
        {
            // Nothing waits for this write.
            drop(store.note(admission, vec![row]));
            kept = known;
        }
        tokio::select! {
            changed = addresses.changed() => if changed.is_err() { return },
            _ = layouts.after(layout.seats.version) => {}
        }
    }
}

/// Spawns tasks that are cancelled when the node stops, and waited for.
pub(super) struct NodeTasks {
    pub(super) spawn: Arc<dyn Spawn>,
    pub(super) tasks: TaskTracker,
    pub(super) stop: CancellationToken,
}

impl Spawn for NodeTasks {
    fn task(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        let until = async move {
            tokio::select! {
                () = task => {}
                () = stop.cancelled() => {}
            }
        };
        self.spawn.task(Box::pin(self.tasks.track_future(until)));
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) {
        self.spawn.blocking(work);
    }

    fn dedicated(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.spawn.dedicated(name, task);
    }
}
