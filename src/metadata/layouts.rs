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
use tertulia_protocol::layout::members::InitialLayout;
use tertulia_protocol::layout::placement::Placement;
use tertulia_protocol::layout::versions::Layout;
use tertulia_protocol::layout::view::{View, ViewId};
use tertulia_protocol::record::{Kind, Record, RecordKey, Value};
use tertulia_store::{RowOp, Store, Table, WriteClass};
use tokio::sync::watch;

/// The row of [`Table::Node`] with the last version in which this node has copied all it had to.
const COPIED_KEY: &[u8] = b"copied";
/// The row with the version that began the last change for which this new replica has removed old data.
const CHANGE_CLEANUP_KEY: &[u8] = b"room";
/// The row with the version since which this node is back from rest, once it has removed old data.
const REJOIN_CLEANUP_KEY: &[u8] = b"back";
/// The only format so far.
const FORMAT: u8 = 1;

/// One version of the layout, in force at this node.
#[derive(Clone, Debug)]
pub struct ActiveLayout {
    /// The members and their seats.
    pub layout: Layout,
    /// Its name.
    pub id: ViewId,
    /// In which view this node votes; [`ViewId::NONE`]: in none.
    pub voting_view: ViewId,
    /// Whether this node has removed its old data where it is about to be a replica: it votes only then.
    pub is_change_cleanup_done: bool,
    /// Whether this node has removed its old data where it is back from rest: it votes only then.
    pub is_rejoin_cleanup_done: bool,
    /// Which nodes replicate what.
    pub placement: Arc<Placement>,
    /// All other nodes that have to know what is decided: members, and nodes that are about to join.
    pub peers: BTreeSet<NodeId>,
}

impl ActiveLayout {
    /// Whether this node, whose id is `node`, may vote in a view.
    #[must_use]
    pub fn can_vote_in(&self, view: &View, node: NodeId) -> bool {
        view.contains(node)
            && self.voting_view != ViewId::NONE
            && (self.is_change_cleanup_done || !view.is_new(node))
            && (self.is_rejoin_cleanup_done || !view.is_rejoining(node))
    }
}

/// How far this node has come with changes of the layout.
#[derive(Clone, Copy, Debug, Default)]
struct CopyProgress {
    /// The last version in which it has copied all it had to.
    copied: u64,
    /// The version that began the last change for which it has removed its old data as a new replica.
    change_cleanup: u64,
    /// The version since which it is back from rest, once it has removed its old data.
    rejoin_cleanup: u64,
}

/// Held by a request while it runs: it counts for the layout version that was in force when it came.
#[derive(Clone, Debug)]
pub struct RequestGuard(#[allow(dead_code, reason = "only held until dropped")] Arc<()>);

#[derive(Clone)]
struct LayoutVersion {
    active: Arc<ActiveLayout>,
    guard: Arc<()>,
}

/// The versions of the layout at this node.
pub struct Layouts {
    node: NodeId,
    /// Whether this node was a member when the cluster formed, and remembers all its votes since.
    is_initial_member: bool,
    progress: Mutex<CopyProgress>,
    current: watch::Sender<LayoutVersion>,
    /// The passes of requests that were let in under earlier versions.
    old_guards: Mutex<Vec<Weak<()>>>,
}

impl Layouts {
    /// The layout of a node that knows only the first version.
    #[must_use]
    pub fn initial(node: NodeId, layout: &InitialLayout, is_member: bool) -> Arc<Self> {
        Self::new(node, Layout::initial(layout), is_member, CopyProgress::default())
    }

    /// The layout as the node's folder has it. `is_member`: of the first one, with all its votes since.
    ///
    /// # Errors
    /// [`RegistersOpenError`] when the folder cannot be read.
    pub fn open(
        node: NodeId,
        initial: &InitialLayout,
        is_member: bool,
        (store, catalog): (&Store, &Catalog),
    ) -> Result<Arc<Self>, RegistersOpenError> {
        let version = |key| match store.get(Table::Node, key)? {
            Some(row) => postcard::from_bytes(&row.bytes)
                .map_err(|_| RegistersOpenError::Corrupt { kind: Kind::Layout }),
            None => Ok(0),
        };
        let progress = CopyProgress {
            copied: version(COPIED_KEY)?,
            change_cleanup: version(CHANGE_CLEANUP_KEY)?,
            rejoin_cleanup: version(REJOIN_CLEANUP_KEY)?,
        };
        let decided =
            catalog.get(&RecordKey::layout()).and_then(|record| layout_of(&record).cloned());
        let layout = decided.unwrap_or_else(|| Layout::initial(initial));
        Ok(Self::new(node, layout, is_member, progress))
    }

    fn new(
        node: NodeId,
        layout: Layout,
        is_initial_member: bool,
        progress: CopyProgress,
    ) -> Arc<Self> {
        let active = Arc::new(build_active(node, layout, is_initial_member, progress));
        let current = watch::Sender::new(LayoutVersion { active, guard: Arc::default() });
        let (progress, old_guards) = (Mutex::new(progress), Mutex::default());
        Arc::new(Self { node, is_initial_member, progress, current, old_guards })
    }

    fn progress(&self) -> MutexGuard<'_, CopyProgress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The version in force.
    #[must_use]
    pub fn current(&self) -> Arc<ActiveLayout> {
        self.current.borrow().active.clone()
    }

    /// Lets a request in. Its view has to be checked after this call, not before.
    #[must_use]
    pub fn start_request(&self) -> RequestGuard {
        RequestGuard(self.current.borrow().guard.clone())
    }

    /// Whether all requests have ended here that were let in under an earlier version.
    #[must_use]
    pub fn has_finished_old_requests(&self) -> bool {
        let mut old_guards = self.old_guards.lock().unwrap_or_else(PoisonError::into_inner);
        old_guards.retain(|guard| guard.strong_count() > 0);
        old_guards.is_empty()
    }

    /// Whether this node votes on anything.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.current.borrow().active.voting_view != ViewId::NONE
    }

    /// Whether this node has a seat, and votes by it.
    #[must_use]
    pub fn is_voting_member(&self) -> bool {
        let active = self.current();
        active.voting_view != ViewId::NONE && active.layout.is_member(self.node)
    }

    /// Whether this node's folder is from before the node got its seat: it is an older copy then [R4].
    #[must_use]
    pub fn is_data_dir_stale(&self) -> bool {
        let active = self.current();
        let has_joined = active.layout.member(self.node).is_some_and(|member| member.since > 1);
        has_joined && active.voting_view == ViewId::NONE
    }

    /// Whether this node is a majority by itself: the only member, and no other node is about to join.
    #[must_use]
    pub fn is_single_node(&self) -> bool {
        let active = self.current();
        active.voting_view != ViewId::NONE && active.peers.is_empty()
    }

    /// Whether this node is about to become a member.
    #[must_use]
    pub fn is_joining(&self) -> bool {
        self.current().layout.is_joining(self.node)
    }

    /// Whether this node has copied all it had to in that version.
    #[must_use]
    pub fn has_copied(&self, version: u64) -> bool {
        self.progress().copied == version
    }

    /// All other nodes that have to know what is decided.
    #[must_use]
    pub fn peers(&self) -> BTreeSet<NodeId> {
        self.current().peers.clone()
    }

    /// Returns the version in force once it is later than this one.
    pub async fn wait_for_newer(&self, version: u64) -> Arc<ActiveLayout> {
        let mut current = self.current.subscribe();
        let newer = current.wait_for(|current| current.active.layout.version > version).await;
        newer.map_or_else(|_| self.current(), |current| current.active.clone())
    }

    /// Puts a layout into force that is decided and durable here. An earlier one changes nothing.
    pub(super) fn activate(&self, record: &Record) {
        let Some(layout) = layout_of(record) else { return };
        let copied_count = |layout: &Layout| layout.change.as_ref().map_or(0, |it| it.copied.len());
        self.current.send_if_modified(|current| {
            let installed = &current.active.layout;
            if installed.version == layout.version && copied_count(installed) < copied_count(layout)
            {
                // The layout is the same, but another node has finished copying.
                current.active =
                    Arc::new(ActiveLayout { layout: layout.clone(), ..(*current.active).clone() });
                return true;
            }
            if installed.version >= layout.version {
                return false;
            }
            let progress = *self.progress();
            let next = build_active(self.node, layout.clone(), self.is_initial_member, progress);
            tracing::info!(
                version = layout.version,
                votes = next.voting_view == next.id,
                "activated new layout"
            );
            let mut old_guards = self.old_guards.lock().unwrap_or_else(PoisonError::into_inner);
            old_guards.push(Arc::downgrade(&current.guard));
            *current = LayoutVersion { active: Arc::new(next), guard: Arc::default() };
            true
        });
    }

    fn mark_rejoin_cleanup_done(&self, since: u64) {
        self.progress().rejoin_cleanup = since;
        self.current.send_if_modified(|current| {
            let is_match = current
                .active
                .layout
                .member(self.node)
                .is_some_and(|it| it.rejoining_since == since);
            if is_match {
                current.active = Arc::new(ActiveLayout {
                    is_rejoin_cleanup_done: true,
                    ..(*current.active).clone()
                });
            }
            is_match
        });
    }

    fn mark_change_cleanup_done(&self, start_version: u64) {
        self.progress().change_cleanup = start_version;
        self.current.send_if_modified(|current| {
            let is_match = current
                .active
                .layout
                .change
                .as_ref()
                .is_some_and(|it| it.start_version == start_version);
            if is_match {
                current.active = Arc::new(ActiveLayout {
                    is_change_cleanup_done: true,
                    ..(*current.active).clone()
                });
            }
            is_match
        });
    }
}

fn layout_of(record: &Record) -> Option<&Layout> {
    match &record.value {
        Value::Layout(layout) => Some(layout),
        _ => None,
    }
}

fn build_active(
    node: NodeId,
    layout: Layout,
    is_initial_member: bool,
    progress: CopyProgress,
) -> ActiveLayout {
    let is_voter = match layout.member(node) {
        Some(member) if member.since == 1 => is_initial_member,
        // A node that has not copied since it joined runs on an older copy of its folder [R4].
        Some(member) => member.since <= progress.copied,
        None => layout.is_joining(node),
    };
    let (id, placement) = (layout.id(), Arc::new(Placement::new(&layout)));
    let is_change_cleanup_done =
        layout.change.as_ref().is_none_or(|change| progress.change_cleanup == change.start_version);
    let rejoin_version = layout.member(node).map_or(0, |member| member.rejoining_since);
    let is_rejoin_cleanup_done = rejoin_version == 0 || progress.rejoin_cleanup == rejoin_version;
    let mut peers = layout.participants();
    peers.remove(&node);
    let voting_view = if is_voter { id } else { ViewId::NONE };
    ActiveLayout {
        layout,
        id,
        voting_view,
        is_change_cleanup_done,
        is_rejoin_cleanup_done,
        placement,
        peers,
    }
}

impl Registers {
    /// Notes, durably, that this node has removed its old data where it is about to be a replica or a home.
    /// `start_version`: the version of the layout that began this change. From now on the node votes there.
    ///
    /// # Errors
    /// As the store says.
    pub async fn mark_change_cleanup_done(
        &self,
        layouts: &Layouts,
        start_version: u64,
    ) -> Result<(), ChangeError> {
        self.persist_progress(CHANGE_CLEANUP_KEY, start_version).await?;
        layouts.mark_change_cleanup_done(start_version);
        Ok(())
    }

    /// Notes, durably, that this node has removed its old data where it is a replica again. `since`: the
    /// version of the layout since which it is back from rest. From now on the node votes there.
    ///
    /// # Errors
    /// As the store says.
    pub async fn mark_rejoin_cleanup_done(
        &self,
        layouts: &Layouts,
        since: u64,
    ) -> Result<(), ChangeError> {
        self.persist_progress(REJOIN_CLEANUP_KEY, since).await?;
        layouts.mark_rejoin_cleanup_done(since);
        Ok(())
    }

    /// Notes, durably, that this node has copied all it had to in that version of the layout.
    ///
    /// # Errors
    /// As the store says.
    pub async fn mark_copied(&self, layouts: &Layouts, version: u64) -> Result<(), ChangeError> {
        self.persist_progress(COPIED_KEY, version).await?;
        layouts.progress().copied = version;
        Ok(())
    }

    async fn persist_progress(&self, key: &[u8], version: u64) -> Result<(), ChangeError> {
        let bytes = postcard::to_stdvec(&version).expect("serializing an integer cannot fail");
        let row = RowOp::Put { table: Table::Node, key: key.to_vec(), tag: FORMAT, bytes };
        let overloaded = |_| ChangeError::NotStored("too many writes are waiting for the disk");
        let store = &self.client.deps.store;
        let admission = store.admit(WriteClass::Reserve, row.bytes()).map_err(overloaded)?;
        store.submit(admission, vec![row]).await.map_err(|_| ChangeError::Unknown)?;
        Ok(())
    }
}
