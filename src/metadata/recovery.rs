//! Recovers records from a single acceptor's state. This is needed in two cases: when the cluster
//! has lost its majority and this node becomes the only acceptor of all records, and when rows are
//! corrupt on a single-node cluster.

use super::catalog::{Catalog, Scan};
use super::registers::RegistersOpenError;
use super::rows;
use super::version_floor;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tertulia_base::ids::Generation;
use tertulia_protocol::layout::versions::Layout;
use tertulia_protocol::record::{Kind, Phase, Record, RecordKey, RecordState, Value};
use tertulia_protocol::register::{Accepted, Acceptor, Ballot, Floor};
use tertulia_store::{ReadError, Row, RowOp, Table};

/// The amount by which recovery increases every record version. The lost acceptors may have decided
/// later versions than this node knows, and versions that clients remember must not match any new
/// record.
const VERSION_JUMP: u64 = 1 << 32;
/// The generation of the layout record, which is created only once.
const LAYOUT_GENERATION: Generation = Generation([0; 16]);

/// Number of rows per store read.
const BATCH_ROWS: usize = 1_000;

/// The stored state of one register.
#[derive(Default)]
struct StoredRegister {
    record: Option<Record>,
    promised: Ballot,
    /// Whether either of the register's two rows is unreadable.
    is_corrupt: bool,
}

impl StoredRegister {
    /// Keeps the later of the two records, because it may have been decided.
    fn merge(&mut self, record: Record) {
        if self.record.as_ref().is_none_or(|current| current.version < record.version) {
            self.record = Some(record);
        }
    }
}

/// Returns the writes that make this node the only acceptor under `layout`, and the display names
/// of the records that could not be recovered. All sessions are dropped, because the lost acceptors
/// may have revoked them.
///
/// # Errors
/// Returns [`RegistersOpenError`] if the tables cannot be read.
pub fn recover_as_single_node(
    scan: impl Scan,
    layout: &Layout,
) -> Result<(Vec<RowOp>, Vec<String>), RegistersOpenError> {
    let mut registers = read_registers(&scan)?;
    let floor = next_floor(&scan, &registers)?;
    let ballot = floor.ballot;

    // The layout's register is needed even if both of its rows are lost, so create it.
    let register = registers.entry(rows::row_key(&RecordKey::layout())).or_default();
    rows::read_layout(&scan).ok().flatten().into_iter().for_each(|record| register.merge(record));

    let mut ops = vec![version_floor::put(&floor)];
    let mut lost = BTreeSet::new();
    for (row_key, register) in registers {
        // The key of a corrupt row may be corrupt too. Such a row is deleted.
        let key = rows::record_key(&row_key).ok();
        let record = match (key.as_ref().map(|key| key.kind), register.record) {
            (Some(Kind::Layout), record) => Some(layout_record(record, layout)),
            (None | Some(Kind::Session), _) => None,
            (Some(_), record) => record.map(bump_version),
        };

        if record.is_none()
            && register.is_corrupt
            && let Some(key) = key.as_ref().filter(|key| key.kind != Kind::Session)
        {
            lost.insert(display_name(key));
        }

        let Some((key, record)) = key.zip(record.map(Arc::new)) else {
            let delete = |table| RowOp::Delete { table, key: row_key.clone().into() };
            ops.extend([Table::Records, Table::Acceptors].map(delete));
            continue;
        };

        ops.push(rows::put(&key, &record));
        let accepted = Some(Accepted { ballot, record });
        ops.push(super::acceptor::put(row_key, &Acceptor { promised: ballot, accepted }));
    }

    Ok((ops, lost.into_iter().collect()))
}

/// Reads the decided record and the vote of every register, by row key.
fn read_registers(scan: &impl Scan) -> Result<BTreeMap<Vec<u8>, StoredRegister>, ReadError> {
    let mut registers: BTreeMap<Vec<u8>, StoredRegister> = BTreeMap::new();

    for_each_row(scan, Table::Records, |key, row| {
        let register = registers.entry(key.clone()).or_default();
        match row.and_then(|row| rows::decode(rows::record_key(&key).ok()?.kind, &row).ok()) {
            Some(record) => register.merge(record),
            None => register.is_corrupt = true,
        }
    })?;

    for_each_row(scan, Table::Acceptors, |key, row| {
        let register = registers.entry(key).or_default();
        match row.and_then(|row| postcard::from_bytes::<Acceptor>(&row.bytes).ok()) {
            Some(state) => {
                register.promised = state.promised;
                let accepted = state.accepted.map(|accepted| Arc::unwrap_or_clone(accepted.record));
                accepted.into_iter().for_each(|record| register.merge(record));
            }
            None => register.is_corrupt = true,
        }
    })?;

    Ok(registers)
}

/// Returns the floor after the recovery. Its ballot is above all that this node has promised.
fn next_floor(
    scan: &impl Scan,
    registers: &BTreeMap<Vec<u8>, StoredRegister>,
) -> Result<Floor, RegistersOpenError> {
    let key = Bound::Included(version_floor::KEY);
    let row = scan(Table::Node, key, key, 1)?.pop();
    let floor = version_floor::read(row.and_then(|(_, row)| row.ok()))?;

    let promised = registers.values().map(|register| register.promised.counter).max().unwrap_or(0);
    let ballot = Ballot { counter: promised.max(floor.ballot.counter) + 1, proposer: 0 };
    Ok(Floor { version: floor.version + VERSION_JUMP, ballot })
}

/// Returns whether a record from another node's store is newer than the local one. It must have a
/// higher version and must not have an earlier update time. The version alone is not enough,
/// because this node has assigned its own versions since recovery, both to user changes and to
/// records merged from other stores. If the versions are equal, the later update wins, because
/// rewrapping a key raises the version but not the update time.
pub fn is_newer(other: &Record, local: &Record) -> bool {
    let times = updated_ms(other).zip(updated_ms(local));
    let version = local.version.checked_sub(VERSION_JUMP).unwrap_or(local.version);
    (other.version > version && times.is_none_or(|(other, local)| other >= local))
        || (other.version == version && times.is_some_and(|(other, local)| other > local))
}

/// Returns the wall time of a record's last update, if its kind has one.
fn updated_ms(record: &Record) -> Option<u64> {
    match &record.value {
        Value::User(user) => Some(user.updated_ms),
        Value::Queue(queue) => Some(queue.updated_ms),
        Value::Topic(topic) => Some(topic.updated_ms),
        Value::Subscription(subscription) => Some(subscription.updated_ms),
        _ => None,
    }
}

/// Raises the version of a record. Subscriptions return to the starting phase and are activated
/// again, because this node may not have been a replica of their topic.
fn bump_version(Record { version, mut value, generation, state }: Record) -> Record {
    match &mut value {
        Value::SubscriptionSet(set) => set.version += VERSION_JUMP,
        Value::Subscription(subscription) => subscription.phase = Phase::Starting,
        _ => {}
    }
    Record { version: version + VERSION_JUMP, value, generation, state }
}

/// Formats a key for display. Prints only the kind if the name is not human-readable.
fn display_name(RecordKey { kind, name }: &RecordKey) -> String {
    let name = match kind {
        Kind::ApiKey | Kind::SubscriptionSet | Kind::FirstAdmin | Kind::NamePolicy => {
            return format!("{kind:?}");
        }
        _ => String::from_utf8_lossy(name),
    };
    format!("{kind:?} {name}")
}

/// Returns the latest layout that this node has learned or accepted.
///
/// # Errors
/// Returns [`RegistersOpenError`] if the tables cannot be read.
pub fn latest_layout(scan: impl Scan) -> Result<Option<Layout>, RegistersOpenError> {
    let mut register = StoredRegister::default();
    rows::read_layout(&scan).ok().flatten().into_iter().for_each(|record| register.merge(record));

    let key = rows::row_key(&RecordKey::layout());
    let bound = Bound::Included(&key[..]);
    let accepted = scan(Table::Acceptors, bound, bound, 1)?
        .pop()
        .and_then(|(_, row)| row.ok())
        .and_then(|row| postcard::from_bytes::<Acceptor>(&row.bytes).ok())
        .and_then(|state| state.accepted);
    accepted.into_iter().for_each(|it| register.merge(Arc::unwrap_or_clone(it.record)));

    Ok(register.record.and_then(|record| match record.value {
        Value::Layout(layout) => Some(layout),
        _ => None,
    }))
}

fn layout_record(previous: Option<Record>, layout: &Layout) -> Record {
    let (generation, version) =
        previous.map_or((LAYOUT_GENERATION, 0), |it| (it.generation, it.version));
    let value = Value::Layout(layout.clone());
    Record { generation, version: version + VERSION_JUMP, state: RecordState::Live, value }
}

impl Catalog {
    /// Restores records with corrupt rows from this node's acceptor state, and returns the rows to
    /// write. Valid only if this node is the only acceptor of all records, because only then is
    /// every accepted record decided.
    ///
    /// # Errors
    /// Returns [`RegistersOpenError`] if the rows cannot be read.
    pub fn restore(&self, scan: impl Scan) -> Result<Vec<RowOp>, RegistersOpenError> {
        let mut restored = Vec::new();
        let mut is_partial = false;
        for_each_row(&scan, Table::Acceptors, |row_key, row| {
            let state = row.and_then(|row| postcard::from_bytes::<Acceptor>(&row.bytes).ok());
            let (Ok(key), Some(state)) = (rows::record_key(&row_key), state) else {
                is_partial = true;
                return;
            };

            let known_version = self.get(&key).map_or(0, |record| record.version);
            if let Some(accepted) = state.accepted.filter(|it| it.record.version > known_version) {
                restored.push(rows::put(&key, &accepted.record));
                self.publish(&key, accepted.record);
            }
        })?;

        self.is_partial.store(is_partial, Ordering::Relaxed);
        Ok(restored)
    }

    /// Rebuilds corrupt votes from the decided records, and returns the rows to write. If
    /// `has_lost_rows` is set, also rebuilds missing votes.
    ///
    /// Valid only at startup on a node that is the only acceptor of all records. In that case no
    /// proposal is in flight, and the node has learned each record in the commit that accepted it.
    /// This cannot be left until later: once another node starts joining, this node can no longer
    /// repair its votes on its own.
    ///
    /// # Errors
    /// Returns [`ReadError`] if the rows cannot be read.
    pub fn restore_votes(
        &self,
        scan: impl Scan,
        has_lost_rows: bool,
    ) -> Result<Vec<RowOp>, ReadError> {
        let mut row_keys = BTreeSet::new();
        if has_lost_rows {
            row_keys.insert(rows::row_key(&RecordKey::layout()));
            for_each_row(&scan, Table::Records, |row_key, _| _ = row_keys.insert(row_key))?;
        }

        let mut counter = 0;
        for_each_row(&scan, Table::Acceptors, |row_key, row| {
            match row.and_then(|row| postcard::from_bytes::<Acceptor>(&row.bytes).ok()) {
                Some(state) => {
                    counter = counter.max(state.promised.counter);
                    row_keys.remove(&row_key);
                }
                None => _ = row_keys.insert(row_key),
            }
        })?;

        let ballot = Ballot { counter: counter + 1, proposer: 0 };
        let vote = |row_key: Vec<u8>| {
            let key = rows::record_key(&row_key).ok()?;
            let accepted = self.get(&key).map(|record| Accepted { ballot, record });
            // If the record is corrupt too, the register's state is unknown. Write no vote, so that
            // the name is not treated as free.
            (accepted.is_some() || !self.corrupt_keys().contains(&key))
                .then(|| super::acceptor::put(row_key, &Acceptor { promised: ballot, accepted }))
        };
        Ok(row_keys.into_iter().filter_map(vote).collect())
    }

    /// Marks the catalog as not partial. Called when other nodes can supply the missing records.
    pub fn clear_partial(&self) {
        self.is_partial.store(false, Ordering::Relaxed);
    }
}

/// Returns whether any record row or acceptor row is unreadable.
///
/// # Errors
/// Returns [`ReadError`] if a table cannot be scanned.
pub fn has_corrupt_rows(scan: impl Scan) -> Result<bool, ReadError> {
    let mut is_corrupt = rows::read_layout(&scan).is_err();
    for table in [Table::Records, Table::Acceptors] {
        for_each_row(&scan, table, |_, row| is_corrupt |= row.is_none())?;
    }
    Ok(is_corrupt)
}

/// Calls `visit` with each row of a table. An unreadable row is passed as `None`, and its key may
/// be wrong.
pub(super) fn for_each_row(
    scan: &impl Scan,
    table: Table,
    mut visit: impl FnMut(Vec<u8>, Option<Row>),
) -> Result<(), ReadError> {
    let mut last: Option<Vec<u8>> = None;
    loop {
        let from = last.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let rows = scan(table, from, Bound::Unbounded, BATCH_ROWS)?;
        let last_intact = rows.iter().rfind(|(_, row)| row.is_ok()).map(|(key, _)| key.clone());
        let is_last_batch = rows.len() < BATCH_ROWS || last_intact.is_none();
        rows.into_iter().for_each(|(key, row)| visit(key, row.ok()));
        if is_last_batch {
            return Ok(());
        }
        last = last_intact;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::Catalog;
    use crate::rows::put as record_row;
    use crate::testing::queue;
    use tertulia_base::ids::{NodeId, SubscriptionId};
    use tertulia_protocol::layout::members::InitialLayout;
    use tertulia_protocol::stream::ReaderFilter;
    use tertulia_protocol::stream::SubscriptionSet;
    use tertulia_store::{CorruptRow, Store, WriteClass};

    fn record(version: u64, value: Value) -> Record {
        Record { generation: Generation([7; 16]), version, state: RecordState::Live, value }
    }

    fn vote_row(key: &RecordKey, record: &Record) -> RowOp {
        let ballot = Ballot { counter: 9, proposer: 3 };
        let accepted = Some(Accepted { ballot, record: Arc::new(record.clone()) });
        super::super::acceptor::put(rows::row_key(key), &Acceptor { promised: ballot, accepted })
    }

    async fn write(store: &Store, ops: Vec<RowOp>) {
        let admission = store.admit(WriteClass::Reserve, 0).unwrap();
        store.submit(admission, ops).await.unwrap();
    }

    #[tokio::test]
    async fn recovered_versions_exceed_all_possible_earlier_ones() {
        let store = tertulia_store::scratch();
        let (orders, draft) = queue("orders");
        let (only_accepted, _) = queue("late");
        let session = RecordKey::new(Kind::Session, [1; 32]);
        let readers = RecordKey::new(Kind::SubscriptionSet, [2; 16]);
        let filters = BTreeMap::from([(SubscriptionId([3; 16]), ReaderFilter::All)]);
        let set = SubscriptionSet { version: 5, filters, ..SubscriptionSet::default() };
        let unreadable = RecordKey::new(Kind::User, "eva");
        let corrupt_row = |table| {
            let key = rows::row_key(&unreadable);
            RowOp::Put { table, key: key.into(), tag: rows::FORMAT, bytes: vec![0xff; 3].into() }
        };
        let rows = vec![
            record_row(&orders, &record(4, draft.value.clone())),
            vote_row(&orders, &record(6, draft.value.clone())),
            vote_row(&only_accepted, &record(1, draft.value.clone())),
            record_row(&session, &record(1, Value::Empty)),
            vote_row(&session, &record(1, Value::Empty)),
            record_row(&readers, &record(5, Value::SubscriptionSet(set))),
            corrupt_row(Table::Records),
            corrupt_row(Table::Acceptors),
        ];
        write(&store, rows).await;
        let scan =
            |table, from: Bound<&[u8]>, to: Bound<&[u8]>, limit| store.scan(table, from, to, limit);
        let single_node_layout = Layout::initial(&InitialLayout::single_node(NodeId(8)));
        let (ops, lost) = recover_as_single_node(scan, &single_node_layout).unwrap();
        assert_eq!(lost, ["User eva"]);
        write(&store, ops).await;
        let catalog = Catalog::open(scan).unwrap();
        let version = |key| catalog.get(key).map(|record| record.version);
        assert_eq!(
            (version(&orders), version(&only_accepted)),
            (Some(6 + VERSION_JUMP), Some(1 + VERSION_JUMP))
        );
        assert_eq!((version(&session), version(&unreadable)), (None, None));
        let is_readers = |value: &Value| matches!(value, Value::SubscriptionSet(set) if set.version == 5 + VERSION_JUMP);
        assert!(is_readers(&catalog.get(&readers).unwrap().value));
        assert_eq!(latest_layout(scan).unwrap(), Some(single_node_layout));
        // The node can vote on the recovered records, and new records get versions above the floor.
        let row = store.get(Table::Acceptors, &rows::row_key(&readers)).unwrap().unwrap();
        let state: Acceptor = postcard::from_bytes(&row.bytes).unwrap();
        assert!(state.accepted.is_some() && state.promised.counter > 9);
        let floor =
            version_floor::read(store.get(Table::Node, version_floor::KEY).unwrap()).unwrap();
        assert_eq!(floor.version, VERSION_JUMP);
    }

    /// Returns a scan that reports one record's row as corrupt.
    fn scan_with_corrupt_row(store: &Store, corrupt_key: Vec<u8>) -> impl Scan {
        move |table, from: Bound<&[u8]>, to: Bound<&[u8]>, limit| {
            let mut rows = store.scan(table, from, to, limit)?;
            let corrupt =
                rows.iter_mut().filter(|(key, _)| table != Table::Acceptors && *key == corrupt_key);
            corrupt.for_each(|(key, row)| *row = Err(CorruptRow { table, key: key.clone() }));
            Ok(rows)
        }
    }

    /// A single node restores the record from its acceptor. In a cluster, the other members send it
    /// again.
    #[tokio::test]
    async fn corrupt_record_is_skipped_and_restored_from_acceptor() {
        let store = tertulia_store::scratch();
        let (orders, draft) = queue("orders");
        let (other, _) = queue("other");
        let record = record(4, draft.value);
        let rows = vec![
            record_row(&orders, &record),
            vote_row(&orders, &record),
            record_row(&other, &record),
        ];
        write(&store, rows).await;
        let scan = scan_with_corrupt_row(&store, rows::row_key(&orders));
        let catalog = Catalog::open(&scan).unwrap();
        assert_eq!(catalog.corrupt_keys(), std::slice::from_ref(&orders));
        assert!(catalog.get(&orders).is_none() && catalog.get(&other).is_some());
        assert_eq!(catalog.restore(&scan).unwrap(), [record_row(&orders, &record)]);
        assert_eq!(catalog.get(&orders).as_deref(), Some(&record));
        // The node must not fall back to an earlier layout when the row of the latest one is
        // corrupt.
        let layout = RecordKey::layout();
        write(&store, vec![record_row(&layout, &record)]).await;
        assert!(Catalog::open(scan_with_corrupt_row(&store, b"layout".to_vec())).is_err());
    }
}
