//! Merges the stores of other members into a recovered cluster [G17]. When a majority is lost, each copy
//! that is left may lack something that another one has; so the copy that was made a cluster of its own
//! takes in the others.
//!
//! Each of the other stores counts as one more replica that was away for a while: repair compares with it.
//!
//! A node that runs alone soon forgets deleted names and the keys of settled messages. A store that is merged
//! after that brings them back: nothing tells them from names and messages that this copy has missed.

use super::identity::{NodeIdentity, Stamp};
use super::parts::Parts;
use super::running::Node;
use super::start_error::StartError;
use crate::config::Settings;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::clock::ServiceClock;
use tertulia_base::hlc::HlcClock;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::limits;
use tertulia_base::seams::{Clock, Disk, Spawn};
use tertulia_broker::RegistrationPolicy;
use tertulia_metadata::{Catalog, Draft, Layouts, Registers, recovering};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::layout::members::Layout;
use tertulia_protocol::op::{Reply, Request};
use tertulia_protocol::record::{Kind, Phase, Record, RecordKey, RecordState, Value};
use tertulia_replication::Replication;
use tertulia_replication::quorum::coordinator::StreamRef;
use tertulia_replication::quorum::peers::{CallError, Peer, REPAIR_CALL};
use tertulia_replication::repair::{RepairAnswer, RepairError, Repairer};
use tertulia_replication::replica::damaged::Damaged;
use tertulia_replication::replica::timers::Timers;
use tertulia_replication::replica::{Replica, ReplicaParts};
use tertulia_security::Keys;
use tertulia_store::StoreSettings;
use tertulia_store::{OpenStore, Store, StoreOptions, Table};
use tokio::time::Instant;

/// How long subscriptions have to begin, and how often that is looked at.
const BEGIN_TIME: Duration = Duration::from_secs(30);
const BEGIN_PAUSE: Duration = Duration::from_millis(50);

/// Why a store is not taken in.
pub const ANOTHER: &str = "it belongs to another cluster";

/// What was taken in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TakenIn {
    /// Users, API keys, queues, topics and subscriptions of which this copy knew nothing, or something older.
    pub names: usize,
    /// Messages that its queues and topics have more than before.
    pub messages: u64,
    /// What could not be taken in, and why: that copy is still needed.
    pub left_out: Vec<String>,
    /// What has ended according to another copy, and is still here: the operator decides.
    pub ended: Vec<String>,
}

/// Another member's store, and what people call it.
pub type NamedStore = (String, Arc<dyn Disk>);

/// Records as a store has them.
type StoredRecords = [(RecordKey, Arc<Record>)];

/// Deleted names, each with the generation that was deleted.
type Tombstones = BTreeSet<(RecordKey, Generation)>;

/// Another member's store, opened for this merge only.
struct Other {
    node: NodeId,
    store: Store,
    records: Arc<Catalog>,
    source: RepairSource,
}

/// A replica that answers repair requests only.
#[derive(Clone)]
struct RepairSource {
    replica: Arc<Replica>,
    /// The store has lost a write: a message that is missing there need not be settled [R13].
    has_lost: bool,
}

impl Peer for RepairSource {
    fn call(&self, _: Arc<Request>, _: Duration) -> BoxFuture<'static, Result<Reply, CallError>> {
        Box::pin(async { Err(CallError::NotAsked) })
    }

    fn ask(
        &self,
        kind: u16,
        body: Bytes,
        _: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let Self { replica, has_lost } = self.clone();
        Box::pin(async move {
            let request = postcard::from_bytes(&body).ok().filter(|_| kind == REPAIR_CALL);
            let mut answer = replica.answer_repair(request.ok_or(CallError::NotAsked)?).await;
            match &mut answer {
                RepairAnswer::Summary(summary) if has_lost => summary.context = DotSet::new(),
                RepairAnswer::Keyed(_, facts) if has_lost => {
                    facts.retain(|fact| !fact.open.is_empty());
                }
                _ => {}
            }
            postcard::to_stdvec(&answer).map(Bytes::from).map_err(|_| CallError::Lost)
        })
    }
}

/// What is needed to open another member's store.
struct StoreOpener<'a> {
    keys: Keys,
    settings: &'a Settings,
    clock: Arc<dyn Clock>,
    spawn: Arc<dyn Spawn>,
}

fn identity(
    open: &OpenStore,
    keys: &Keys,
    settings: &Settings,
) -> Result<(NodeIdentity, Stamp), StartError> {
    let row = |key| open.get(Table::Node, key).map_err(StartError::from);
    let (Some(identity), Some(stamp)) = (row(NodeIdentity::KEY)?, row(Stamp::KEY)?) else {
        return Err(StartError::Unusable("it is empty".to_owned()));
    };
    let (identity, stamp) = (NodeIdentity::read(&identity)?, Stamp::read(&stamp)?);
    if identity.secret_id != keys.id() || identity.cluster_name != settings.cluster.name {
        return Err(StartError::WrongSecret { what: "secret or cluster.name" });
    }
    Ok((identity, stamp))
}

/// The node that a store belongs to, if this node could take it in.
///
/// # Errors
/// What is wrong with it, for people.
pub fn whose(parts: &Parts, settings: &Settings, file: Arc<dyn Disk>) -> Result<NodeId, String> {
    let keys = Keys::derive(&parts.secret, &settings.cluster.name);
    let open = Store::open(file, &settings.store).map_err(StartError::from);
    let read = open.and_then(|open| identity(&open, &keys, settings));
    read.map(|(identity, _)| identity.node).map_err(|error| error.cause())
}

impl StoreOpener<'_> {
    /// Opens the store of another member. `known`: the records of the node that takes it in.
    fn open(&self, file: Arc<dyn Disk>, known: Arc<Catalog>) -> Result<Other, StartError> {
        let Self { keys, settings, clock, spawn } = self;
        Store::open(file.clone(), &settings.store)?.find_damaged_pages();
        let open = Store::open(file, &settings.store)?;
        let (identity, stamp) = identity(&open, keys, settings)?;
        let records = Catalog::open(|table, from, to, most| open.scan(table, from, to, most));
        let records = records.map_err(|error| StartError::Records(error.to_string()))?;
        let (node, has_lost) = (identity.node, open.has_lost()?);
        let options = StoreOptions {
            reserve_bytes: 0,
            stamp: Arc::new(move |commit| Stamp { commit, ..stamp }.put()),
        };
        let store = open.start(&**spawn, options, stamp.commit);
        let service = Arc::new(ServiceClock::resume(clock.clone(), Some(stamp.service)));
        let replica = Replica::new(ReplicaParts {
            node,
            boot: stamp.boot,
            store: store.clone(),
            catalog: known,
            service: service.clone(),
            hlc: Arc::new(HlcClock::new(clock.clone(), node, Some(stamp.hlc))),
            spawn: spawn.clone(),
            lapses: Timers::new(service),
            // All that the store has is evidence.
            layouts: Layouts::first(node, &Layout::alone(node), true),
            streams_max: limits::STREAMS_LOADED_MAX,
            damaged: Damaged::open(&store)?,
        });
        Ok(Other { node, store, records, source: RepairSource { replica, has_lost } })
    }
}

/// Has a node that is alone, and is not running, take in what other members' stores have. Doing it again takes
/// nothing twice, except what this node has forgotten in between.
///
/// # Errors
/// [`StartError`] when the node does not start. What is wrong with another store is told as left out.
pub async fn take_in(
    parts: Parts,
    settings: &Settings,
    others: Vec<NamedStore>,
) -> Result<TakenIn, StartError> {
    let keys = Keys::derive(&parts.secret, &settings.cluster.name);
    let (clock, spawn) = (parts.clock.clone(), parts.spawn.clone());
    let opener = StoreOpener { keys, settings, clock, spawn };
    Store::open(parts.disk.clone(), &settings.store)?.find_damaged_pages();
    // Read before the node starts, because it forgets them then.
    let deleted = tombstones(parts.disk.clone(), &settings.store)?;
    let node = Node::start(parts, unseen(settings)).await?;
    let (mut taken, mut ended) = (TakenIn::default(), Vec::new());
    for (name, file) in others {
        let known = node.registers().catalog().clone();
        match opener.open(file, known) {
            Ok(other)
                if node
                    .replication()
                    .coordinator
                    .layouts()
                    .now()
                    .seats
                    .past
                    .contains(&other.node) =>
            {
                let records = other.records.all();
                take_names(node.registers(), &records, &deleted, &mut taken).await;
                ended.extend(
                    records.into_iter().filter(|(_, record)| record.state != RecordState::Live),
                );
                begin_subscriptions(&node, &mut taken).await;
                take_messages(node.replication(), &other, &mut taken).await;
                other.store.close().await;
            }
            Ok(_) => taken.left_out.push(format!("{name}: {ANOTHER}")),
            Err(error) => taken.left_out.push(format!("{name}: {}", error.cause())),
        }
    }
    // Last, because one store may have brought a name that an earlier one knows to be deleted.
    take_deletions(node.registers(), &ended, &mut taken).await;
    node.stop().await;
    Ok(taken)
}

/// The deletions that a store remembers.
fn tombstones(file: Arc<dyn Disk>, settings: &StoreSettings) -> Result<Tombstones, StartError> {
    let open = Store::open(file, settings)?;
    let records = Catalog::open(|table, from, to, most| open.scan(table, from, to, most));
    let records = records.map_err(|error| StartError::Records(error.to_string()))?;
    let free = records.all().into_iter().filter(|(_, record)| record.state == RecordState::Free);
    Ok(free.map(|(key, record)| (key, record.generation)).collect())
}

/// The settings of a node that neither clients nor other nodes find.
fn unseen(settings: &Settings) -> Settings {
    let mut settings = settings.clone();
    let nowhere = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    (settings.http.listen, settings.http.advertise) = (nowhere, None);
    (settings.cluster.listen, settings.cluster.advertise) = (Some(nowhere), None);
    settings.cluster.seeds.clear();
    settings.cluster.expected = None;
    (settings.auth.first_admin, settings.auth.registration) = (None, RegistrationPolicy::Closed);
    settings
}

/// Creates the names that this node does not know, and updates those of which the other copy has a later
/// version. `deleted`: the names that were deleted here.
async fn take_names(
    registers: &Registers,
    records: &StoredRecords,
    deleted: &Tombstones,
    taken: &mut TakenIn,
) {
    for (key, record) in records {
        if matches!(key.kind, Kind::Layout | Kind::FirstAdmin | Kind::Session)
            || record.state != RecordState::Live
            || deleted.contains(&(key.clone(), record.generation))
        {
            continue;
        }
        match registers.catalog().get(key) {
            None => take_record(registers, key, 0, record, taken).await,
            // Versions of a name never start again, so a later one was made after the deletion [F8].
            Some(known) if known.state == RecordState::Free => {
                if known.generation != record.generation && recovering::is_later(record, &known) {
                    take_record(registers, key, known.version, record, taken).await;
                }
            }
            Some(known) if known.generation != record.generation => {
                taken.left_out.push(format!("{}: another one of that name is here", shown(key)));
            }
            Some(known) if known.state != RecordState::Live => {}
            // Topics and subscriptions are put into force anew.
            Some(_) if matches!(key.kind, Kind::Readers | Kind::Subscription) => {}
            Some(known) if known.value != record.value && recovering::is_later(record, &known) => {
                take_record(registers, key, known.version, record, taken).await;
            }
            Some(_) => {}
        }
    }
}

/// Revokes the API keys that other copies know to be revoked, and reports the users, queues and topics that
/// they know to be deleted. `ended`: the records of those copies that are sealed or free.
async fn take_deletions(registers: &Registers, ended: &StoredRecords, taken: &mut TakenIn) {
    for (key, record) in ended {
        let Some(known) = registers.catalog().get(key) else { continue };
        // A seal may have been lifted since; a deletion is final, whatever the versions say.
        let is_later = record.state == RecordState::Free || recovering::is_later(record, &known);
        if !is_later || known.state != RecordState::Live || known.generation != record.generation {
            continue;
        }
        match key.kind {
            Kind::ApiKey => take_record(registers, key, known.version, record, taken).await,
            Kind::User | Kind::Queue | Kind::Topic => taken.ended.push(shown(key)),
            _ => {}
        }
    }
}

/// Replaces that version of a name by another copy's record.
async fn take_record(
    registers: &Registers,
    key: &RecordKey,
    version: u64,
    record: &Record,
    taken: &mut TakenIn,
) {
    let Record { generation, state, mut value, .. } = record.clone();
    if let Value::Subscription(subscription) = &mut value {
        subscription.phase = Phase::Starting;
    }
    match registers.change(key.clone(), version, Draft { generation, state, value }).await {
        Ok(_) => taken.names += 1,
        Err(error) => taken.left_out.push(format!("{}: {error}", shown(key))),
    }
}

/// A name for people.
fn shown(RecordKey { kind, name }: &RecordKey) -> String {
    match std::str::from_utf8(name) {
        Ok(name) => format!("{kind:?} {name}"),
        Err(_) => format!("{kind:?}"),
    }
}

/// Waits until the new subscriptions are in force: before that, a topic keeps nothing for them.
async fn begin_subscriptions(node: &Node, taken: &mut TakenIn) {
    let until = Instant::now() + BEGIN_TIME;
    while let [(key, _), ..] = &node.registers().catalog().starting()[..] {
        if Instant::now() > until {
            taken.left_out.push(format!("{}: it does not begin", shown(key)));
            return;
        }
        tokio::time::sleep(BEGIN_PAUSE).await;
    }
}

/// Either copy of a stream may be damaged, and still have the only intact copy of a message.
async fn salvage_both(
    repairer: &Repairer,
    stream: &StreamRef,
    other: &Other,
) -> Result<(), &'static str> {
    let RepairSource { replica, has_lost } = &other.source;
    if *has_lost || replica.cell(stream.generation).await.is_err() {
        repairer.salvage_source(stream, replica).await?;
    }
    repairer.salvage_for(stream, other.node).await
}

/// Compares every queue and topic with the other copy, and takes in what this one lacks.
async fn take_messages(rooms: &Replication, other: &Other, taken: &mut TakenIn) {
    let Replication { coordinator, repairer, .. } = rooms;
    coordinator.peers().clone().insert(other.node, Arc::new(other.source.clone()));
    let replica = coordinator.replica();
    let count = async |stream: Generation| match replica.cell(stream).await {
        Ok(cell) => cell.decide(|state| state.count()),
        Err(_) => 0,
    };
    for stream in replica.catalog().streams() {
        let Some(compared) = coordinator.stream_of(stream) else { continue };
        let Some((key, _)) = replica.catalog().stream_by_generation(stream) else { continue };
        let before = count(stream).await;
        if let Err(why) = salvage_both(repairer, &compared, other).await {
            taken.left_out.push(format!("{}: {why}", shown(&key)));
            continue;
        }
        let scrubbed = repairer.scrub(stream).await;
        let caught_up = repairer.catch_up(&compared, other.node).await;
        let lacking = match (scrubbed, caught_up) {
            (Err(why), _) | (_, Err(RepairError::Refused(why))) => {
                taken.left_out.push(format!("{}: {why}", shown(&key)));
                continue;
            }
            (_, Err(RepairError::NoAnswer)) => None,
            _ => repairer.still_lacks(stream, other.node).await.ok(),
        };
        let holes = match replica.cell(stream).await {
            Ok(cell) => cell.decide(|state| state.count_holes()),
            Err(_) => 0,
        };
        taken.messages += count(stream).await.saturating_sub(before);
        let what = match lacking {
            None => "it is damaged in the other copy".to_owned(),
            Some(0) if holes == 0 => continue,
            Some(0) => format!("{holes} messages are damaged in this copy"),
            Some(lacking) => format!("{lacking} messages are damaged in the other copy"),
        };
        taken.left_out.push(format!("{}: {what}", shown(&key)));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tertulia_metadata::testing::{queue, registers_alone};
    use tertulia_store::{FileDisk, scratch, scratch_at, small};

    /// The records of a copy that has one queue.
    fn copy_with_queue(version: u64, updated_ms: u64) -> [(RecordKey, Arc<Record>); 1] {
        let (key, Draft { generation, state, mut value }) = queue("q");
        if let Value::Queue(queue) = &mut value {
            queue.updated_ms = updated_ms;
        }
        [(key, Arc::new(Record { generation, version, state, value }))]
    }

    #[tokio::test]
    async fn g17_an_older_record_of_another_copy_does_not_replace_a_later_one() {
        let (registers, mut taken) = (registers_alone(NodeId(1), scratch()), TakenIn::default());
        for (version, updated_ms, kept_ms) in [(4, 400, 400), (9, 900, 900), (7, 700, 900)] {
            let copy = copy_with_queue(version, updated_ms);
            take_names(&registers, &copy, &Tombstones::new(), &mut taken).await;
            let kept = registers.catalog().get(&copy[0].0).unwrap();
            assert_eq!(kept.queue().unwrap().updated_ms, kept_ms);
        }
    }

    #[tokio::test]
    async fn g17_a_deleted_name_that_is_forgotten_during_the_merge_does_not_come_back() {
        let folder = tempfile::tempdir().unwrap();
        let (store, (key, draft)) = (scratch_at(folder.path()), queue("q"));
        let before = registers_alone(NodeId(1), store.clone());
        before.change(key.clone(), 0, draft.clone()).await.unwrap();
        let free = Draft { state: RecordState::Free, value: Value::Nothing, ..draft };
        before.change(key.clone(), 1, free).await.unwrap();
        store.close().await;
        // The registers keep their files locked.
        let unlocked = tempfile::tempdir().unwrap();
        for name in FileDisk::FILES {
            std::fs::copy(folder.path().join(name), unlocked.path().join(name)).unwrap();
        }
        let deleted =
            tombstones(Arc::new(FileDisk::open(unlocked.path()).unwrap()), &small()).unwrap();

        let forgetful = registers_alone(NodeId(1), scratch());
        take_names(&forgetful, &copy_with_queue(1, 100), &deleted, &mut TakenIn::default()).await;
        assert_eq!(forgetful.catalog().get(&key), None);
    }

    #[tokio::test]
    async fn g17_a_deletion_in_another_copy_is_reported_whatever_its_version() {
        let (registers, mut taken) = (registers_alone(NodeId(1), scratch()), TakenIn::default());
        let (key, draft) = queue("q");
        registers.change(key.clone(), 0, draft.clone()).await.unwrap();
        let own = registers.change(key.clone(), 1, draft).await.unwrap();
        let ended = |state| [(key.clone(), Arc::new(Record { state, ..(*own).clone() }))];
        take_deletions(&registers, &ended(RecordState::Sealed), &mut taken).await;
        assert!(taken.ended.is_empty(), "a seal that is not later may have been lifted");
        take_deletions(&registers, &ended(RecordState::Free), &mut taken).await;
        assert_eq!(taken.ended, ["Queue q"]);
    }

    #[tokio::test]
    async fn g17_a_name_that_was_deleted_here_and_made_anew_in_another_copy_is_taken() {
        let (registers, mut taken) = (registers_alone(NodeId(1), scratch()), TakenIn::default());
        let (key, draft) = queue("q");
        let deleted = Draft { generation: Generation([9; 16]), ..draft };
        registers.change(key.clone(), 0, deleted.clone()).await.unwrap();
        let free = Draft { state: RecordState::Free, value: Value::Nothing, ..deleted };
        registers.change(key.clone(), 1, free).await.unwrap();
        for (version, is_taken) in [(1, false), (3, true)] {
            let copy = copy_with_queue(version, 100);
            take_names(&registers, &copy, &Tombstones::new(), &mut taken).await;
            assert_eq!(registers.catalog().live(&key).is_some(), is_taken, "version {version}");
        }
    }
}
