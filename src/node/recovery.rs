//! Recovery when the majority of a cluster is gone: the copy that one member has becomes a cluster of its
//! own, with another id and another node. The old members and the new cluster refuse each other.

use super::identity::{self, ADDRESSES_KEY, NodeIdentity, STANDING_KEY, STARTS_KEY, Stamp};
use super::parts::Parts;
use super::seeds::Seeds;
use super::start_error::StartError;
use crate::config::Settings;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use tertulia_base::ids::NodeId;
use tertulia_metadata::{Catalog, recovering};
use tertulia_net::rpc::{Dialer, Myself, NO_CLUSTER};
use tertulia_protocol::layout::birth::{BirthReport, BirthState};
use tertulia_protocol::layout::members::Layout;
use tertulia_protocol::layout::placement::Placement;
use tertulia_protocol::layout::seats::{Seat, Seats};
use tertulia_protocol::record::Kind;
use tertulia_security::{Keys, PeerTls};
use tertulia_store::{
    OpenStore, RowOp, ScannedRow, Store, StoreOptions, Table, WriteClass, complete,
};
use tokio::sync::watch;

/// By how much a recovery raises the version of the layout: the lost members may have decided layouts that
/// this one does not know.
const LATER: u64 = 1_000;

/// A member's copy, while its node is stopped.
pub struct SurvivingCopy {
    store: OpenStore,
    identity: NodeIdentity,
    stamp: Stamp,
    first: Layout,
    seats: Seats,
    catalog: Arc<Catalog>,
    addresses: BTreeMap<NodeId, SocketAddr>,
}

/// Why a copy cannot be made a cluster of its own.
#[derive(Debug, thiserror::Error)]
pub enum NotRecovered {
    /// The store does not open, or is another's.
    #[error(transparent)]
    Unusable(#[from] StartError),
    /// There is nothing to recover.
    #[error("{0}")]
    NoMember(&'static str),
    /// It is a cluster of its own already.
    #[error("the node is the only member: start it; there is nothing to recover")]
    Alone,
    /// The old cluster can go on.
    #[error(
        "{answering} of the other members answer; with this node that is a majority of the {members}: start it \
         instead. A member that is lost is replaced with `tertulia cluster replace`. If this one does not start, \
         stop the others, and recover the best copy"
    )]
    Majority {
        /// How many of the others answer.
        answering: usize,
        /// How many members there are.
        members: usize,
    },
    /// That was done before.
    #[error(
        "node {node} of another cluster answers where a member was: it was recovered there. Start this node with an \
         empty data folder, and have it join that cluster"
    )]
    Recovered {
        /// The node that answers.
        node: NodeId,
    },
    /// Another copy is better.
    #[error("node {node} answers, and knows a later layout: that copy is the later one")]
    Older {
        /// The node that answers.
        node: NodeId,
    },
}

/// What a copy has, and what it may lack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survey {
    /// The node that the copy belongs to.
    pub node: NodeId,
    /// When the latest message that the copy knows of was sent, in ms since 1970; 0: there was none.
    pub last_sent_ms: u64,
    /// The other members, and where they were, if that is known.
    pub others: BTreeMap<NodeId, Option<SocketAddr>>,
    /// Users in it.
    pub users: usize,
    /// Queues and topics in it.
    pub streams: usize,
    /// Queues and topics of which this member had no complete copy, by name.
    pub not_here: Vec<String>,
}

impl SurvivingCopy {
    /// Opens the store of a node that is stopped.
    ///
    /// # Errors
    /// [`NotRecovered`].
    pub fn open(parts: &Parts, settings: &Settings) -> Result<Self, NotRecovered> {
        let keys = Keys::derive(&parts.secret, &settings.cluster.name);
        let store = Store::open(parts.disk.clone(), &settings.store);
        let store = store.map_err(StartError::from)?;
        let get = |key| store.get(Table::Node, key).map_err(StartError::from);
        let (Some(identity), Some(stamp)) = (get(NodeIdentity::KEY)?, get(Stamp::KEY)?) else {
            return Err(NotRecovered::NoMember("the store is empty: there is nothing to recover"));
        };
        let identity = NodeIdentity::read(&identity).map_err(StartError::from)?;
        let stamp = Stamp::read(&stamp).map_err(StartError::from)?;
        if identity.secret_id != keys.id() || identity.cluster_name != settings.cluster.name {
            return Err(StartError::WrongSecret { what: "secret or cluster.name" }.into());
        }
        let standing = get(STANDING_KEY)?.map(|row| identity::read_standing(&row)).transpose();
        let Some(BirthState::InForce { layout: first, .. }) = standing.map_err(StartError::from)?
        else {
            return Err(NotRecovered::NoMember(
                "its cluster was never born: empty the data folder",
            ));
        };
        // Unreadable rows are left out here; `recover` names them.
        let sound = |(_, row): &ScannedRow| row.is_ok();
        let catalog = Catalog::open(|table, from, to, most| {
            store.scan(table, from, to, most).map(|rows| rows.into_iter().filter(sound).collect())
        });
        let catalog = catalog.map_err(|error| StartError::Records(error.to_string()))?;
        let later =
            recovering::latest_layout(|table, from, to, most| store.scan(table, from, to, most));
        let later = later.map_err(|error| StartError::Records(error.to_string()))?;
        let seats = later.unwrap_or_else(|| Seats::first(&first));
        if !seats.involves(identity.node) && !seats.past.contains(&identity.node) {
            return Err(NotRecovered::NoMember("the node never was a member: it has no copies"));
        }
        let is_damaged =
            recovering::is_damaged(|table, from, to, most| store.scan(table, from, to, most));
        let is_damaged =
            is_damaged.map_err(StartError::from)? || store.has_lost().map_err(StartError::from)?;
        if seats.len() == 1 && seats.has(identity.node) && !is_damaged {
            return Err(NotRecovered::Alone);
        }
        let addresses = identity::read_addresses(get(ADDRESSES_KEY)?).map_err(StartError::from)?;
        Ok(Self { store, identity, stamp, first, seats, catalog, addresses })
    }

    /// Whether a node was a member with this one.
    #[must_use]
    pub fn has_met(&self, node: NodeId) -> bool {
        self.seats.involves(node) || self.seats.past.contains(&node)
    }

    /// What the copy has, and what it may lack.
    #[must_use]
    pub fn found(&self) -> Survey {
        let me = self.identity.node;
        let place = |node: NodeId| (node, self.addresses.get(&node).copied());
        let placement = Placement::new(&self.seats);
        let streams = self.catalog.copies_wanted();
        // A member that was just coming back had only begun to copy.
        let returns = self.seats.returning() == Some(me);
        let is_elsewhere = |(stream, wanted): &(_, usize)| {
            returns || !placement.view_of(*stream, *wanted).before().has(me)
        };
        let name = |stream| {
            let (key, _) = self.catalog.stream_by_generation(stream)?;
            let kind = if key.kind == Kind::Topic { "topics" } else { "queues" };
            Some(format!("{kind}/{}", String::from_utf8_lossy(&key.name)))
        };
        let not_here = streams.iter().copied().filter(is_elsewhere);
        let mut not_here: Vec<String> = not_here.filter_map(|(stream, _)| name(stream)).collect();
        not_here.sort_unstable();
        Survey {
            node: me,
            last_sent_ms: self.stamp.hlc.wall_ms,
            others: self.seats.members().filter(|node| *node != me).map(place).collect(),
            users: self.catalog.count_users(),
            streams: streams.len(),
            not_here,
        }
    }

    /// Makes sure that the old cluster cannot go on: else there would be two.
    ///
    /// # Errors
    /// [`NotRecovered::Majority`], [`NotRecovered::Older`], [`NotRecovered::Recovered`].
    pub async fn check_others(
        &self,
        parts: &Parts,
        settings: &Settings,
    ) -> Result<(), NotRecovered> {
        let keys = Keys::derive(&parts.secret, &settings.cluster.name);
        let node = self.identity.node;
        let tls = PeerTls::new(&keys, &settings.cluster.name, node, &*parts.rng);
        let addresses = watch::channel(BTreeMap::new()).0;
        let dialer = Dialer {
            net: parts.net.clone(),
            spawn: parts.spawn.clone(),
            addresses: addresses.subscribe(),
            tls: Some(tls.map_err(StartError::from)?),
            me: Myself { cluster: NO_CLUSTER, node, boot: self.stamp.boot },
        };
        let mut places: BTreeSet<String> =
            self.addresses.values().map(SocketAddr::to_string).collect();
        places.extend(settings.other_seeds());
        let round = Seeds::new(places, dialer, addresses).round().await;
        let is_of_it = |standing: &BirthState| matches!(standing, BirthState::InForce { layout, .. } if *layout == self.first);
        let mut shown: Vec<_> = round.into_values().flatten().collect();
        // A node that this copy was recovered from has the older data, and does not count.
        let is_other = |shown: &&BirthReport| {
            self.seats.len() > 1
                && !self.seats.past.contains(&shown.node)
                && shown.is_used
                && matches!(shown.standing, BirthState::InForce { .. })
                && !is_of_it(&shown.standing)
        };
        if let Some(other) = shown.iter().find(is_other) {
            return Err(NotRecovered::Recovered { node: other.node });
        }
        shown.retain(|shown| is_of_it(&shown.standing) && shown.node != node);
        if let Some(later) = shown.iter().find(|shown| shown.version > self.seats.version) {
            return Err(NotRecovered::Older { node: later.node });
        }
        let answering: BTreeSet<NodeId> =
            shown.iter().map(|shown| shown.node).filter(|node| self.seats.has(*node)).collect();
        let (answering, members) = (answering.len(), self.seats.len());
        match answering > 0 && answering + 1 > members / 2 {
            true => Err(NotRecovered::Majority { answering, members }),
            false => Ok(()),
        }
    }

    /// Makes the copy a cluster of its own, in one commit. Answers the new node, and the names that could
    /// not be read.
    ///
    /// # Errors
    /// [`StartError`]; nothing has changed then.
    pub async fn recover(self, parts: &Parts) -> Result<(NodeId, Vec<String>), StartError> {
        let Self { store, identity, stamp, seats, .. } = self;
        let node = NodeId((*parts.rng).u64());
        let layout = alone(&seats, identity.node, node);
        let scan = |table, from: std::ops::Bound<&[u8]>, to: std::ops::Bound<&[u8]>, most| {
            store.scan(table, from, to, most)
        };
        let (mut ops, unreadable) = recovering::alone(scan, &layout)
            .map_err(|error| StartError::Records(error.to_string()))?;
        ops.push(NodeIdentity { node, ..identity }.put());
        ops.push(identity::put_standing(&BirthState::alone(node)));
        ops.push(complete());
        // The stored starts and addresses are about nodes that are no members any more.
        let starts = layout.past.iter().map(|node| identity::start_key(*node));
        let old = starts.chain([ADDRESSES_KEY.to_vec(), STARTS_KEY.to_vec()]);
        ops.extend(old.map(|key| RowOp::Delete { table: Table::Node, key }));
        let stamp_of = Arc::new(move |commit| Stamp { commit, ..stamp }.put());
        let options = StoreOptions { reserve_bytes: 0, stamp: stamp_of };
        let store = store.start(&*parts.spawn, options, stamp.commit);
        let unusable = |error: &dyn std::fmt::Display| StartError::Unusable(error.to_string());
        // All in one commit, however large: nothing else writes.
        let admission = store.admit(WriteClass::Reserve, 0);
        let written = store.submit(admission.map_err(|error| unusable(&error))?, ops).await;
        store.close().await;
        written.map_err(|error| unusable(&error))?;
        Ok((node, unreadable))
    }
}

/// The layout whose only member is the new node. Fences rise above all that the old members may have
/// granted.
fn alone(before: &Seats, old: NodeId, node: NodeId) -> Seats {
    let version = before.version + LATER;
    let zone = before.seat_of(old).and_then(|seat| seat.zone);
    let mut past = before.past.clone();
    past.extend(before.involved());
    past.insert(old);
    Seats {
        version,
        slots: before.slots,
        seats: BTreeMap::from([(node, Seat::new(node, 1, 1, zone))]),
        change: None,
        past,
        gave_up: version,
    }
}
