//! Merges other members' stores into a recovered cluster (G17). After the loss of a majority, each
//! surviving store may lack data that another one has, so the recovered node imports from the
//! others.
//!
//! Each source store is treated as a replica that has been offline, and is compared using the
//! normal repair protocol.
//!
//! A single node soon garbage-collects tombstones and the deduplication keys of settled messages.
//! Merging a store after that resurrects the deleted records and settled messages, because they are
//! indistinguishable from ones that this node missed.

use super::deps::NodeDeps;
use super::identity::{NodeIdentity, Stamp};
use super::lifecycle::Node;
use super::start_error::StartError;
use crate::config::Settings;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::clock::ServiceClock;
use tertulia_base::env::{Clock, Disk, Spawn};
use tertulia_base::hlc::HlcClock;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::limits;
use tertulia_base::memory::{IndexLimits, MemoryPlan};
use tertulia_base::os;
use tertulia_base::tasks::TaskRunner;
use tertulia_broker::RegistrationPolicy;
use tertulia_metadata::{Catalog, Draft, Layouts, Registers, recovery};
use tertulia_protocol::layout::members::InitialLayout;
use tertulia_protocol::op::RoundResponse;
use tertulia_protocol::record::{Kind, Phase, Record, RecordKey, RecordState, Value};
use tertulia_replication::Replication;
use tertulia_replication::quorum::coordinator::StreamRef;
use tertulia_replication::quorum::peers::{CallError, EncodedRound, Peer, REPAIR_CALL, Role};
use tertulia_replication::repair::{RepairError, Repairer};
use tertulia_replication::replica::budget::MemoryBudget;
use tertulia_replication::replica::corruption::CorruptionTracker;
use tertulia_replication::replica::indexes::StreamIndexes;
use tertulia_replication::replica::timers::Timers;
use tertulia_replication::replica::{Replica, ReplicaDeps};
use tertulia_security::Keys;
use tertulia_store::StoreSettings;
use tertulia_store::{OpenStore, Store, StoreOptions, Table};
use tokio::time::Instant;

/// How long to wait for subscriptions to become active, and how often to check.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(30);
const ACTIVATION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The error message for a store from a different cluster.
pub const WRONG_CLUSTER: &str = "the store belongs to another cluster";

/// The result of a merge.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MergeReport {
    /// The number of users, API keys, queues, topics and subscriptions that were missing or
    /// outdated on this node.
    pub objects: usize,
    /// The number of messages added to queues and topics.
    pub messages: u64,
    /// The items that could not be merged, with reasons. Their source stores are still needed.
    pub skipped: Vec<String>,
    /// Resources that were deleted in a source store but still exist on this node. The operator
    /// decides whether to delete them.
    pub deleted_elsewhere: Vec<String>,
}

/// Another member's store, with a display name.
pub type NamedStore = (String, Arc<dyn Disk>);

/// The metadata records read from a store.
type StoredRecords = [(RecordKey, Arc<Record>)];

/// The keys of deleted records, each with the generation that was deleted.
type Tombstones = BTreeSet<(RecordKey, Generation)>;

/// Another member's store, opened for this merge only.
struct SourceStore {
    node: NodeId,
    store: Store,
    records: Arc<Catalog>,
    replica: Arc<Replica>,
    /// Whether the store lost a write. If so, a message missing from it is not necessarily settled,
    /// and each stream must be salvaged before it is read (CorruptReplicasGiveNoEvidence).
    has_data_loss: bool,
}

/// A replica that serves only repair requests.
struct RepairSource(Arc<Replica>);

impl Peer for RepairSource {
    fn call(
        &self,
        _: EncodedRound,
        _: Role,
        _: Duration,
    ) -> BoxFuture<'static, Result<RoundResponse, CallError>> {
        Box::pin(async { Err(CallError::NotSent) })
    }

    fn call_raw(
        &self,
        kind: u16,
        body: Bytes,
        _: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let replica = self.0.clone();
        Box::pin(async move {
            let request = postcard::from_bytes(&body).ok().filter(|_| kind == REPAIR_CALL);
            let response = replica.handle_repair(request.ok_or(CallError::NotSent)?).await;
            postcard::to_stdvec(&response).map(Bytes::from).map_err(|_| CallError::Lost)
        })
    }
}

/// The dependencies needed to open another member's store.
struct StoreOpener<'a> {
    keys: Keys,
    settings: &'a Settings,
    clock: Arc<dyn Clock>,
    spawn: Arc<dyn Spawn>,
}

fn read_identity(
    store: &OpenStore,
    keys: &Keys,
    settings: &Settings,
) -> Result<(NodeIdentity, Stamp), StartError> {
    let row = |key| store.get(Table::Node, key).map_err(StartError::from);
    let (Some(identity), Some(stamp)) = (row(NodeIdentity::KEY)?, row(Stamp::KEY)?) else {
        return Err(StartError::UnusableStore("the store is empty".to_owned()));
    };
    let identity = NodeIdentity::read(&identity)?;
    let stamp = Stamp::read(&stamp)?;

    if !identity.shares_secret(keys) || identity.cluster_name != settings.cluster.name {
        return Err(StartError::WrongSecret { setting: "secret or cluster.name" });
    }
    if let Ok(catalog) = Catalog::open(|table, from, to, limit| store.scan(table, from, to, limit))
    {
        crate::store_init::check_required_secrets(&catalog, keys)?;
    }
    Ok((identity, stamp))
}

/// Returns the id of the node that owns a store, after checking that this node can merge it.
///
/// # Errors
/// Returns a human-readable message if the store cannot be merged.
pub fn store_owner(
    deps: &NodeDeps,
    settings: &Settings,
    disk: Arc<dyn Disk>,
) -> Result<NodeId, String> {
    let keys = Keys::derive(&deps.secret, &settings.cluster.name);
    Store::open_with(disk, &settings.store.engine(), &StreamIndexes)
        .map_err(StartError::from)
        .and_then(|store| read_identity(&store, &keys, settings))
        .map(|(identity, _)| identity.node)
        .map_err(|error| error.cause())
}

impl StoreOpener<'_> {
    /// Opens another member's store. `target_catalog` holds the records of the node being merged
    /// into.
    fn open(
        &self,
        disk: Arc<dyn Disk>,
        target_catalog: Arc<Catalog>,
    ) -> Result<SourceStore, StartError> {
        let Self { keys, settings, clock, spawn } = self;
        // The first open looks for corrupt pages, and the second one repairs them.
        Store::open_with(disk.clone(), &settings.store.engine(), &StreamIndexes)?
            .find_corrupt_pages();
        let open_store = Store::open_with(disk, &settings.store.engine(), &StreamIndexes)?;

        let (identity, stamp) = read_identity(&open_store, keys, settings)?;
        let records =
            Catalog::open(|table, from, to, limit| open_store.scan(table, from, to, limit))
                .map_err(|error| StartError::Records(error.to_string()))?;

        let node = identity.node;
        let has_data_loss = open_store.has_data_loss()?;
        let options = StoreOptions {
            reserve_bytes: 0,
            stamp: Arc::new(move |commit| Stamp { commit, ..stamp }.put()),
        };
        let store = open_store.start(&**spawn, options, stamp.commit);

        let service_clock = Arc::new(ServiceClock::resume(clock.clone(), Some(stamp.service)));
        let replica = Replica::new(ReplicaDeps {
            node,
            incarnation: stamp.incarnation,
            store: store.clone(),
            budget: MemoryBudget::new(
                MemoryPlan::for_limit(os::current().memory_limit()),
                target_catalog.clone(),
            ),
            catalog: target_catalog,
            service_clock: service_clock.clone(),
            hlc: Arc::new(HlcClock::new(clock.clone(), node, Some(stamp.hlc))),
            spawn: spawn.clone(),
            tasks: TaskRunner::system(),
            timers: Timers::new(service_clock),
            // Use a single-node layout, so that the replica responds for every stream in the store.
            layouts: Layouts::initial(node, &InitialLayout::single_node(node), true),
            streams_max: limits::STREAMS_LOADED_MAX,
            indexes: IndexLimits::for_limit(os::current().memory_limit()),
            corruption: CorruptionTracker::open(&store)?,
        });
        Ok(SourceStore { node, store, records, replica, has_data_loss })
    }
}

/// Merges other members' stores into a stopped single node. Repeating a merge imports nothing
/// twice, except for data that this node has garbage-collected in between.
///
/// # Errors
/// Returns [`StartError`] if the node fails to start. Problems with a source store are reported in
/// [`MergeReport::skipped`].
#[boxed]
pub async fn merge_stores(
    deps: NodeDeps,
    settings: &Settings,
    sources: Vec<NamedStore>,
) -> Result<MergeReport, StartError> {
    let keys = Keys::derive(&deps.secret, &settings.cluster.name);
    let clock = deps.clock.clone();
    let spawn = deps.spawn.clone();
    let opener = StoreOpener { keys, settings, clock, spawn };

    // Look for corrupt pages in this node's store, so that the next open repairs them.
    Store::open_with(deps.disk.clone(), &settings.store.engine(), &StreamIndexes)?
        .find_corrupt_pages();

    // Read the tombstones first, because the node garbage-collects them once it starts.
    let deleted = read_tombstones(deps.disk.clone(), &settings.store.engine())?;
    let node = Node::start(deps, isolated_settings(settings)).await?;

    // The merge salvages the corrupt streams itself, and must not write to one during a salvage.
    let pause = node.replication().repairer.pause_resyncs().await;
    let mut report = MergeReport::default();
    let mut deletions = Vec::new();

    for (name, disk) in sources {
        let catalog = node.registers().catalog().clone();
        let other = match opener.open(disk, catalog) {
            Ok(other) => other,
            Err(error) => {
                report.skipped.push(format!("{name}: {}", error.cause()));
                continue;
            }
        };
        let layouts = node.replication().coordinator.layouts();
        if !layouts.current().layout.former_members.contains(&other.node) {
            report.skipped.push(format!("{name}: {WRONG_CLUSTER}"));
            continue;
        }

        node.store.format().raise(other.store.format().current())?;
        let records = other.records.all_records();
        merge_records(node.registers(), &records, &deleted, &mut report).await;
        deletions.extend(records.into_iter().filter(|(_, it)| it.state != RecordState::Live));

        merge_streams(&node, &other, &mut report).await;
        other.store.close().await;
    }
    drop(pause);

    // Apply deletions last, because a later store may add a record that an earlier one has deleted.
    merge_deletions(node.registers(), &deletions, &mut report).await;
    node.stop().await;
    Ok(report)
}

/// Reads the tombstones in a store.
fn read_tombstones(
    disk: Arc<dyn Disk>,
    settings: &StoreSettings,
) -> Result<Tombstones, StartError> {
    let store = Store::open_with(disk, settings, &StreamIndexes)?;
    let records = Catalog::open(|table, from, to, limit| store.scan(table, from, to, limit))
        .map_err(|error| StartError::Records(error.to_string()))?;
    let free =
        records.all_records().into_iter().filter(|(_, record)| record.state == RecordState::Free);
    Ok(free.map(|(key, record)| (key, record.generation)).collect())
}

/// Returns settings that make the node unreachable to clients and peers.
fn isolated_settings(settings: &Settings) -> Settings {
    let mut settings = settings.clone();
    let ephemeral = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    settings.http.listen = ephemeral;
    settings.http.advertise = None;
    settings.cluster.listen = Some(ephemeral);
    settings.cluster.advertise = None;
    settings.cluster.seeds.clear();
    settings.cluster.bootstrap_expect = None;
    settings.cluster.join = None;
    settings.auth.admin_username = None;
    settings.auth.admin_password_file = None;
    settings.auth.registration = RegistrationPolicy::Closed;
    settings
}

/// Creates the records that this node lacks, and updates those that are newer in the source store.
/// `deleted` holds this node's tombstones.
async fn merge_records(
    registers: &Registers,
    records: &StoredRecords,
    deleted: &Tombstones,
    report: &mut MergeReport,
) {
    for (key, record) in records {
        // The recovery has replaced the layout and revoked all sessions, so they must not come
        // back. Records that are not live are left to `merge_deletions`.
        if matches!(key.kind, Kind::Layout | Kind::FirstAdmin | Kind::Session)
            || record.state != RecordState::Live
            || deleted.contains(&(key.clone(), record.generation))
        {
            continue;
        }
        match registers.catalog().get(key) {
            None => import_record(registers, key, 0, record, report).await,
            // Versions of a name never restart, so a higher version was created after the deletion
            // (VersionsNeverRestart).
            Some(existing) if existing.state == RecordState::Free => {
                if existing.generation != record.generation && recovery::is_newer(record, &existing)
                {
                    import_record(registers, key, existing.version, record, report).await;
                }
            }
            Some(existing) if existing.generation != record.generation => {
                report.skipped.push(format!(
                    "{}: a different resource with this name already exists",
                    display_key(key)
                ));
            }
            Some(existing) if existing.state != RecordState::Live => {}
            // Existing subscriptions and subscription sets are not overwritten. Activating the
            // imported subscriptions updates the sets.
            Some(_) if matches!(key.kind, Kind::SubscriptionSet | Kind::Subscription) => {}
            Some(existing)
                if existing.value != record.value && recovery::is_newer(record, &existing) =>
            {
                import_record(registers, key, existing.version, record, report).await;
            }
            Some(_) => {}
        }
    }
}

/// Revokes the API keys that were revoked in the source stores, and reports the users, queues and
/// topics that were deleted in them. `deletions` holds the sealed and free records of those stores.
async fn merge_deletions(
    registers: &Registers,
    deletions: &StoredRecords,
    report: &mut MergeReport,
) {
    for (key, record) in deletions {
        let Some(existing) = registers.catalog().get(key) else { continue };
        // A sealed record may have become live again since, so it counts only if it is newer. A
        // completed deletion is final, regardless of versions.
        let is_newer = record.state == RecordState::Free || recovery::is_newer(record, &existing);
        if !is_newer
            || existing.state != RecordState::Live
            || existing.generation != record.generation
        {
            continue;
        }

        match key.kind {
            Kind::ApiKey => import_record(registers, key, existing.version, record, report).await,
            Kind::User | Kind::Queue | Kind::Topic => {
                report.deleted_elsewhere.push(display_key(key))
            }
            _ => {}
        }
    }
}

/// Replaces the given version of a record with the record from a source store.
async fn import_record(
    registers: &Registers,
    key: &RecordKey,
    version: u64,
    record: &Record,
    report: &mut MergeReport,
) {
    let Record { generation, state, mut value, .. } = record.clone();
    if let Value::Subscription(subscription) = &mut value {
        subscription.phase = Phase::Starting;
    }

    match registers.change(key.clone(), version, Draft { generation, state, value }).await {
        Ok(_) => report.objects += 1,
        Err(error) => report.skipped.push(format!("{}: {error}", display_key(key))),
    }
}

/// Formats a record key for display.
fn display_key(RecordKey { kind, name }: &RecordKey) -> String {
    match std::str::from_utf8(name) {
        Ok(name) => format!("{kind:?} {name}"),
        Err(_) => format!("{kind:?}"),
    }
}

/// Imports the messages of a source store whose records have been merged.
async fn merge_streams(node: &Node, other: &SourceStore, report: &mut MergeReport) {
    let Replication { coordinator, repairer, .. } = node.replication();
    coordinator.peers().clone().insert(other.node, Arc::new(RepairSource(other.replica.clone())));

    // A corrupt topic cannot activate its subscriptions, so salvage it first. If that fails,
    // `merge_messages` tries again and reports the reason.
    for stream in coordinator.replica().corruption().streams() {
        if let Some(stream) = coordinator.find_stream(stream) {
            let _ = salvage_both_replicas(repairer, &stream, other).await;
        }
    }

    wait_for_subscriptions(node, report).await;
    merge_messages(node.replication(), other, report).await;
}

/// Waits until new subscriptions are active. Until then, a topic retains no messages for them.
async fn wait_for_subscriptions(node: &Node, report: &mut MergeReport) {
    let deadline = Instant::now() + ACTIVATION_TIMEOUT;
    while let [(key, _), ..] = &node.registers().catalog().starting_subscriptions()[..] {
        if Instant::now() > deadline {
            report.skipped.push(format!(
                "{}: timed out waiting for the subscription to become active",
                display_key(key)
            ));
            return;
        }
        tokio::time::sleep(ACTIVATION_POLL_INTERVAL).await;
    }
}

/// Salvages both replicas of a stream. Either may be corrupt and still hold the only intact copy of
/// a message.
async fn salvage_both_replicas(
    repairer: &Repairer,
    stream: &StreamRef,
    other: &SourceStore,
) -> Result<(), &'static str> {
    let SourceStore { replica, has_data_loss, .. } = other;
    if *has_data_loss || replica.wait_for_cell(stream.generation).await.is_err() {
        repairer.salvage_source(stream, replica).await?;
    }
    repairer.salvage_target(stream, other.node).await
}

/// Compares every queue and topic with the source store, and imports the missing messages.
async fn merge_messages(replication: &Replication, other: &SourceStore, report: &mut MergeReport) {
    let coordinator = &replication.coordinator;
    let replica = coordinator.replica();
    for stream in replica.catalog().streams() {
        let Some(stream_ref) = coordinator.find_stream(stream) else { continue };
        let Some((key, _)) = replica.catalog().stream_by_generation(stream) else { continue };
        if let Err(problem) = import_messages(replication, &stream_ref, other, report).await {
            report.skipped.push(format!("{}: {problem}", display_key(&key)));
        }
    }
}

/// Imports the missing messages of one stream and counts them in `report`. Fails with the reason if
/// any are left behind.
async fn import_messages(
    replication: &Replication,
    stream_ref: &StreamRef,
    other: &SourceStore,
    report: &mut MergeReport,
) -> Result<(), String> {
    let Replication { coordinator, repairer, .. } = replication;
    let replica = coordinator.replica();
    let stream = stream_ref.generation;
    let count = async |stream: Generation| match replica.wait_for_cell(stream).await {
        Ok(cell) => cell.decide(|state| state.count()),
        Err(_) => 0,
    };
    let count_before = count(stream).await;

    salvage_both_replicas(repairer, stream_ref, other).await?;
    let scrub_result = repairer.scrub(stream).await;
    let repair_result = repairer.catch_up(stream_ref, other.node).await;

    // The number of messages that the source has but could not supply, or `None` if it is unknown.
    let missing = match (scrub_result, repair_result) {
        (Err(reason), _) | (_, Err(RepairError::Rejected(reason))) => {
            return Err(reason.to_string());
        }
        (_, Err(RepairError::NoResponse)) => None,
        _ => repairer.count_missing(stream, other.node).await.ok(),
    };

    let corrupt = match replica.wait_for_cell(stream).await {
        Ok(cell) => cell.decide(|state| state.messages().corrupt_count()),
        Err(_) => 0,
    };
    report.messages += count(stream).await.saturating_sub(count_before);

    match missing {
        None => Err("its data is corrupt in the other store".to_owned()),
        Some(0) if corrupt == 0 => Ok(()),
        Some(0) => Err(format!("{corrupt} messages are corrupt in this node's store")),
        Some(missing) => Err(format!("{missing} messages are corrupt in the other store")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tertulia_metadata::testing::{queue, single_node_registers};
    use tertulia_store::{FileDisk, scratch, scratch_at, small_settings};

    /// Returns the records of a source store that contains one queue.
    fn source_with_queue(version: u64, updated_ms: u64) -> [(RecordKey, Arc<Record>); 1] {
        let (key, Draft { generation, state, mut value }) = queue("q");
        if let Value::Queue(queue) = &mut value {
            queue.updated_ms = updated_ms;
        }
        [(key, Arc::new(Record { generation, version, state, value }))]
    }

    #[test]
    fn local_rewrap_does_not_hide_an_update_in_the_source() {
        let [(_, rewrapped)] = source_with_queue(6, 500);
        let [(_, updated)] = source_with_queue(6, 600);
        assert!(recovery::is_newer(&updated, &rewrapped));
        assert!(!recovery::is_newer(&rewrapped, &updated));
        assert!(!recovery::is_newer(&updated, &updated));
    }

    /// Covers G17.
    #[tokio::test]
    async fn older_record_does_not_replace_newer_one() {
        let registers = single_node_registers(NodeId(1), scratch());
        let mut report = MergeReport::default();
        for (version, updated_ms, expected_ms) in [(4, 400, 400), (9, 900, 900), (7, 700, 900)] {
            let source = source_with_queue(version, updated_ms);
            merge_records(&registers, &source, &Tombstones::new(), &mut report).await;
            let stored = registers.catalog().get(&source[0].0).unwrap();
            assert_eq!(stored.queue().unwrap().updated_ms, expected_ms);
        }
    }

    /// Covers G17.
    #[tokio::test]
    async fn tombstone_collected_during_merge_still_applies() {
        let dir = tempfile::tempdir().unwrap();
        let store = scratch_at(dir.path());
        let (key, draft) = queue("q");
        let registers = single_node_registers(NodeId(1), store.clone());
        registers.change(key.clone(), 0, draft.clone()).await.unwrap();
        let free = Draft { state: RecordState::Free, value: Value::Empty, ..draft };
        registers.change(key.clone(), 1, free).await.unwrap();
        store.close().await;
        // The registers still hold the file locks, so read a copy of the files.
        let unlocked_dir = tempfile::tempdir().unwrap();
        for name in FileDisk::FILES {
            std::fs::copy(dir.path().join(name), unlocked_dir.path().join(name)).unwrap();
        }
        let deleted = read_tombstones(
            Arc::new(FileDisk::open(unlocked_dir.path()).unwrap()),
            &small_settings(),
        )
        .unwrap();

        let without_tombstones = single_node_registers(NodeId(1), scratch());
        merge_records(
            &without_tombstones,
            &source_with_queue(1, 100),
            &deleted,
            &mut MergeReport::default(),
        )
        .await;
        assert_eq!(without_tombstones.catalog().get(&key), None);
    }

    /// Covers G17.
    #[tokio::test]
    async fn deletion_is_reported_regardless_of_version() {
        let registers = single_node_registers(NodeId(1), scratch());
        let mut report = MergeReport::default();
        let (key, draft) = queue("q");
        registers.change(key.clone(), 0, draft.clone()).await.unwrap();
        let record = registers.change(key.clone(), 1, draft).await.unwrap();
        let in_state = |state| [(key.clone(), Arc::new(Record { state, ..(*record).clone() }))];
        merge_deletions(&registers, &in_state(RecordState::Sealed), &mut report).await;
        assert!(
            report.deleted_elsewhere.is_empty(),
            "a sealed record that is not newer may have become live again"
        );
        merge_deletions(&registers, &in_state(RecordState::Free), &mut report).await;
        assert_eq!(report.deleted_elsewhere, ["Queue q"]);
    }

    /// Covers G17.
    #[tokio::test]
    async fn name_recreated_in_another_store_is_merged() {
        let registers = single_node_registers(NodeId(1), scratch());
        let mut report = MergeReport::default();
        let (key, draft) = queue("q");
        let old_draft = Draft { generation: Generation([9; 16]), ..draft };
        registers.change(key.clone(), 0, old_draft.clone()).await.unwrap();
        let free = Draft { state: RecordState::Free, value: Value::Empty, ..old_draft };
        registers.change(key.clone(), 1, free).await.unwrap();
        for (version, is_merged) in [(1, false), (3, true)] {
            let source = source_with_queue(version, 100);
            merge_records(&registers, &source, &Tombstones::new(), &mut report).await;
            assert_eq!(registers.catalog().live(&key).is_some(), is_merged, "version {version}");
        }
    }
}
