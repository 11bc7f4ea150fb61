//! The layout as this node knows it: which nodes decide what, and whether this one votes.
//!
//! The first version is made when the cluster forms; later ones are decided like any other record, and are
//! in force here once they are durable here. From then on this node votes on nothing of an earlier view.
//! Requests that it let in before may still run, and a new replica copies from this node only once they
//! have ended [F22].

use super::catalog::Catalog;
use super::registers::{ChangeError, Registers, RegistersOpenError};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use tertulia_base::ids::NodeId;
use tertulia_protocol::layout::members::Layout;
use tertulia_protocol::layout::placement::Placement;
use tertulia_protocol::layout::seats::Seats;
use tertulia_protocol::layout::view::{View, ViewId};
use tertulia_protocol::record::{Kind, Record, RecordKey, Value};
use tertulia_store::{RowOp, Store, Table, WriteClass};
use tokio::sync::watch;

/// The row of [`Table::Node`] with the last version in which this node has copied all it had to.
const COPIED: &[u8] = b"copied";
/// The row with the version that began the last change for which this new replica has removed old data.
const ROOM: &[u8] = b"room";
/// The row with the version since which this node is back from rest, once it has removed old data.
const BACK: &[u8] = b"back";
/// The only format so far.
const FORMAT: u8 = 1;

/// One version of the layout, in force at this node.
#[derive(Clone, Debug)]
pub struct InForce {
    /// The members and their seats.
    pub seats: Seats,
    /// Its name.
    pub id: ViewId,
    /// In which view this node votes; [`ViewId::NONE`]: in none.
    pub votes_in: ViewId,
    /// Whether this node has removed its old data where it is about to be a replica: it votes only then.
    pub has_room: bool,
    /// Whether this node has removed its old data where it is back from rest: it votes only then.
    pub is_back: bool,
    /// Which nodes replicate what.
    pub placement: Arc<Placement>,
    /// All other nodes that have to know what is decided: members, and nodes that are about to join.
    pub others: BTreeSet<NodeId>,
}

impl InForce {
    /// Whether this node, whose id is `node`, may vote in a view.
    #[must_use]
    pub fn is_in(&self, view: &View, node: NodeId) -> bool {
        view.has(node)
            && self.votes_in != ViewId::NONE
            && (self.has_room || !view.is_new(node))
            && (self.is_back || !view.is_back(node))
    }
}

/// How far this node has come with changes of the layout.
#[derive(Clone, Copy, Debug, Default)]
struct CopyProgress {
    /// The last version in which it has copied all it had to.
    copied: u64,
    /// The version that began the last change for which it has removed its old data as a new replica.
    room: u64,
    /// The version since which it is back from rest, once it has removed its old data.
    back: u64,
}

/// Held by a request while it runs: it counts for the layout version that was in force when it came.
#[derive(Clone, Debug)]
pub struct Pass(#[allow(dead_code, reason = "it is there to be dropped")] Arc<()>);

#[derive(Clone)]
struct LayoutVersion {
    in_force: Arc<InForce>,
    pass: Arc<()>,
}

/// The versions of the layout at this node.
pub struct Layouts {
    node: NodeId,
    /// Whether this node was a member when the cluster formed, and remembers all its votes since.
    is_born_member: bool,
    progress: Mutex<CopyProgress>,
    now: watch::Sender<LayoutVersion>,
    /// The passes of requests that were let in under earlier versions.
    before: Mutex<Vec<Weak<()>>>,
}

impl Layouts {
    /// The layout of a node that knows only the first version.
    #[must_use]
    pub fn first(node: NodeId, layout: &Layout, is_member: bool) -> Arc<Self> {
        Self::new(node, Seats::first(layout), is_member, CopyProgress::default())
    }

    /// The layout as the node's folder has it. `is_member`: of the first one, with all its votes since.
    ///
    /// # Errors
    /// [`RegistersOpenError`] when the folder cannot be read.
    pub fn open(
        node: NodeId,
        first: &Layout,
        is_member: bool,
        (store, catalog): (&Store, &Catalog),
    ) -> Result<Arc<Self>, RegistersOpenError> {
        let version = |key| match store.get(Table::Node, key)? {
            Some(row) => postcard::from_bytes(&row.bytes)
                .map_err(|_| RegistersOpenError::Corrupt { kind: Kind::Layout }),
            None => Ok(0),
        };
        let progress =
            CopyProgress { copied: version(COPIED)?, room: version(ROOM)?, back: version(BACK)? };
        let later = catalog.get(&RecordKey::layout()).and_then(|record| seats_of(&record).cloned());
        let seats = later.unwrap_or_else(|| Seats::first(first));
        Ok(Self::new(node, seats, is_member, progress))
    }

    fn new(node: NodeId, seats: Seats, is_born_member: bool, progress: CopyProgress) -> Arc<Self> {
        let in_force = Arc::new(in_force(node, seats, is_born_member, progress));
        let now = watch::Sender::new(LayoutVersion { in_force, pass: Arc::default() });
        let (progress, before) = (Mutex::new(progress), Mutex::default());
        Arc::new(Self { node, is_born_member, progress, now, before })
    }

    fn progress(&self) -> MutexGuard<'_, CopyProgress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The version in force.
    #[must_use]
    pub fn now(&self) -> Arc<InForce> {
        self.now.borrow().in_force.clone()
    }

    /// Lets a request in. Its view has to be checked after this call, not before.
    #[must_use]
    pub fn pass(&self) -> Pass {
        Pass(self.now.borrow().pass.clone())
    }

    /// Whether all requests have ended here that were let in under an earlier version.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let mut before = self.before.lock().unwrap_or_else(PoisonError::into_inner);
        before.retain(|pass| pass.strong_count() > 0);
        before.is_empty()
    }

    /// Whether this node votes on anything.
    #[must_use]
    pub fn votes(&self) -> bool {
        self.now.borrow().in_force.votes_in != ViewId::NONE
    }

    /// Whether this node has a seat, and votes by it.
    #[must_use]
    pub fn has_seat(&self) -> bool {
        let now = self.now();
        now.votes_in != ViewId::NONE && now.seats.has(self.node)
    }

    /// Whether this node's folder is from before the node got its seat: it is an older copy then [R4].
    #[must_use]
    pub fn predates_its_seat(&self) -> bool {
        let now = self.now();
        let has_joined = now.seats.seat_of(self.node).is_some_and(|seat| seat.since > 1);
        has_joined && now.votes_in == ViewId::NONE
    }

    /// Whether this node is a majority by itself: the only member, and no other node is about to join.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        let now = self.now();
        now.votes_in != ViewId::NONE && now.others.is_empty()
    }

    /// Whether this node is about to become a member.
    #[must_use]
    pub fn is_called(&self) -> bool {
        self.now().seats.comes(self.node)
    }

    /// Whether this node has copied all it had to in that version.
    #[must_use]
    pub fn has_copied(&self, version: u64) -> bool {
        self.progress().copied == version
    }

    /// All other nodes that have to know what is decided.
    #[must_use]
    pub fn others(&self) -> BTreeSet<NodeId> {
        self.now().others.clone()
    }

    /// Returns the version in force once it is later than this one.
    pub async fn after(&self, version: u64) -> Arc<InForce> {
        let mut now = self.now.subscribe();
        let later = now.wait_for(|now| now.in_force.seats.version > version).await;
        later.map_or_else(|_| self.now(), |now| now.in_force.clone())
    }

    /// Puts a layout into force that is decided and durable here. An earlier one changes nothing.
    pub(super) fn adopt(&self, record: &Record) {
        let Some(seats) = seats_of(record) else { return };
        let copied = |seats: &Seats| seats.change.as_ref().map_or(0, |it| it.copied.len());
        self.now.send_if_modified(|now| {
            let held = &now.in_force.seats;
            if held.version == seats.version && copied(held) < copied(seats) {
                // The layout is the same, but another node has finished copying.
                now.in_force =
                    Arc::new(InForce { seats: seats.clone(), ..(*now.in_force).clone() });
                return true;
            }
            if held.version >= seats.version {
                return false;
            }
            let progress = *self.progress();
            let next = in_force(self.node, seats.clone(), self.is_born_member, progress);
            tracing::info!(version = seats.version, votes = next.votes_in == next.id, "new layout");
            let mut before = self.before.lock().unwrap_or_else(PoisonError::into_inner);
            before.push(Arc::downgrade(&now.pass));
            *now = LayoutVersion { in_force: Arc::new(next), pass: Arc::default() };
            true
        });
    }

    fn has_come_back(&self, since: u64) {
        self.progress().back = since;
        self.now.send_if_modified(|now| {
            let is_it = now.in_force.seats.seat_of(self.node).is_some_and(|it| it.returns == since);
            if is_it {
                now.in_force = Arc::new(InForce { is_back: true, ..(*now.in_force).clone() });
            }
            is_it
        });
    }

    fn has_made_room(&self, began: u64) {
        self.progress().room = began;
        self.now.send_if_modified(|now| {
            let is_it = now.in_force.seats.change.as_ref().is_some_and(|it| it.began == began);
            if is_it {
                now.in_force = Arc::new(InForce { has_room: true, ..(*now.in_force).clone() });
            }
            is_it
        });
    }
}

fn seats_of(record: &Record) -> Option<&Seats> {
    match &record.value {
        Value::Layout(seats) => Some(seats),
        _ => None,
    }
}

fn in_force(node: NodeId, seats: Seats, is_born_member: bool, progress: CopyProgress) -> InForce {
    let votes = match seats.seat_of(node) {
        Some(seat) if seat.since == 1 => is_born_member,
        // A node that has not copied since it joined runs on an older copy of its folder [R4].
        Some(seat) => seat.since <= progress.copied,
        None => seats.comes(node),
    };
    let (id, placement) = (seats.id(), Arc::new(Placement::new(&seats)));
    let has_room = seats.change.as_ref().is_none_or(|change| progress.room == change.began);
    let returns = seats.seat_of(node).map_or(0, |seat| seat.returns);
    let is_back = returns == 0 || progress.back == returns;
    let mut others = seats.involved();
    others.remove(&node);
    let votes_in = if votes { id } else { ViewId::NONE };
    InForce { seats, id, votes_in, has_room, is_back, placement, others }
}

impl Registers {
    /// Notes, durably, that this node has removed its old data where it is about to be a replica or a home.
    /// `began`: the version of the layout that began this change. From now on the node votes there.
    ///
    /// # Errors
    /// As the store says.
    pub async fn has_made_room(&self, layouts: &Layouts, began: u64) -> Result<(), ChangeError> {
        self.note_progress(ROOM, began).await?;
        layouts.has_made_room(began);
        Ok(())
    }

    /// Notes, durably, that this node has removed its old data where it is a replica again. `since`: the
    /// version of the layout since which it is back from rest. From now on the node votes there.
    ///
    /// # Errors
    /// As the store says.
    pub async fn has_come_back(&self, layouts: &Layouts, since: u64) -> Result<(), ChangeError> {
        self.note_progress(BACK, since).await?;
        layouts.has_come_back(since);
        Ok(())
    }

    /// Notes, durably, that this node has copied all it had to in that version of the layout.
    ///
    /// # Errors
    /// As the store says.
    pub async fn has_copied(&self, layouts: &Layouts, version: u64) -> Result<(), ChangeError> {
        self.note_progress(COPIED, version).await?;
        layouts.progress().copied = version;
        Ok(())
    }

    async fn note_progress(&self, key: &[u8], version: u64) -> Result<(), ChangeError> {
        let bytes = postcard::to_stdvec(&version).expect("a number always encodes");
        let row = RowOp::Put { table: Table::Node, key: key.to_vec(), tag: FORMAT, bytes };
        let full = |_| ChangeError::NotStored("too many writes are waiting for the disk");
        let store = &self.homes.parts.store;
        let admission = store.admit(WriteClass::Reserve, row.bytes()).map_err(full)?;
        store.submit(admission, vec![row]).await.map_err(|_| ChangeError::Unknown)?;
        Ok(())
    }
}
