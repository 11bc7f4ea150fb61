//! Tests the store on a faulty disk: power cuts at any moment, failing or blocked fsyncs, flipped
//! bits and a full disk.
#![allow(clippy::unwrap_used)]

mod corrupt_pages;
mod faulty_disks;
mod format_level;
mod reclaim;
mod reindex;
mod segments;
mod spare_segments;

use common::fault_disk::{FaultDisk, SMALL_STORE, Xorshift};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tertulia_base::env::{Disk, SystemSpawn};
use tertulia_store::StoreSettings;
use tertulia_store::{
    NoSpace, OpenError, OpenStore, ReadError, RowOp, Store, StoreClosed, StoreOptions, Table,
    Ticket, WriteClass,
};

const TABLES: [Table; 3] = [Table::Streams, Table::Messages, Table::Grants];
const STAMP_KEY: &[u8] = b"stamp";
/// The key of a row to which each submission writes its position in the submission order.
const POSITION_KEY: &[u8] = b"hot";

fn put(table: Table, key: &[u8], bytes: &[u8]) -> RowOp {
    RowOp::Put { table, key: key.to_vec().into(), tag: 1, bytes: bytes.to_vec().into() }
}

fn open(disk: &FaultDisk) -> Result<OpenStore, OpenError> {
    open_with(disk, SMALL_STORE.segment_bytes)
}

/// Opens the store. `segment_bytes` applies only if the store is new.
fn open_with(disk: &FaultDisk, segment_bytes: u64) -> Result<OpenStore, OpenError> {
    Store::open(Arc::new(disk.clone()), &StoreSettings { segment_bytes, ..SMALL_STORE })
}

fn start(open: OpenStore, last_commit: u64, reserve_bytes: u64) -> Store {
    let stamp = |n: u64| put(Table::Node, STAMP_KEY, &n.to_le_bytes());
    open.start(&SystemSpawn, StoreOptions { reserve_bytes, stamp: Arc::new(stamp) }, last_commit)
}

fn submit(store: &Store, class: WriteClass, ops: Vec<RowOp>) -> Result<Ticket, NoSpace> {
    let bytes = ops.iter().map(RowOp::bytes).sum();
    Ok(store.submit(store.admit(class, bytes)?, ops))
}

fn read_number(store: &OpenStore, key: &[u8]) -> u64 {
    let row = store.get(Table::Node, key).unwrap();
    row.map_or(0, |row| u64::from_le_bytes(row.bytes[..].try_into().unwrap()))
}

type Model = BTreeMap<(Table, Vec<u8>), Vec<u8>>;

fn apply(model: &mut Model, ops: &[RowOp]) {
    for op in ops {
        match op.clone() {
            RowOp::Put { table, key, bytes, .. } => {
                drop(model.insert((table, key.to_vec()), bytes.to_vec()))
            }
            RowOp::PutSpliced { key, bytes, .. } => {
                drop(model.insert((Table::Messages, key.to_vec()), bytes.to_vec()))
            }
            RowOp::Delete { table, key } => drop(model.remove(&(table, key.to_vec()))),
        }
    }
}

fn contents(store: &OpenStore) -> Model {
    let mut model = Model::new();
    for table in TABLES {
        for (key, row) in store.scan(table, Bound::Unbounded, Bound::Unbounded, usize::MAX).unwrap()
        {
            model.insert((table, key), row.unwrap().bytes.to_vec());
        }
    }
    model
}

fn random_ops(rng: &mut Xorshift) -> Vec<RowOp> {
    let rows = 1 + rng.below(6);
    let row = |_| {
        let table = *TABLES.get(rng.below(6) as usize).unwrap_or(&Table::Messages);
        let key = rng.below(60).to_be_bytes();
        match rng.below(4) {
            0 => RowOp::Delete { table, key: key.to_vec().into() },
            _ => {
                let len = [10, 700, 3000, 9000][rng.below(4) as usize];
                put(table, &key, &vec![rng.below(256) as u8; len])
            }
        }
    };
    (0..rows).map(row).collect()
}

/// The submissions in order, and which of them are known to be durable.
#[derive(Default)]
struct History {
    submitted: Vec<Vec<RowOp>>,
    /// The position (starting at 1) and commit number of every resolved ticket.
    resolved: Vec<(u64, u64)>,
    unresolved: u64,
}

async fn run_submitter(store: Store, history: Arc<Mutex<History>>, seed: u64) {
    let mut rng = Xorshift::new(seed);
    loop {
        // Submit one to three batches before waiting for their tickets.
        let mut tickets = Vec::new();
        for _ in 0..=rng.below(3) {
            let mut ops = random_ops(&mut rng);
            let mut history = history.lock().unwrap();
            let position = history.submitted.len() as u64 + 1;
            ops.push(put(Table::Node, POSITION_KEY, &position.to_le_bytes()));
            history.submitted.push(ops.clone());
            tickets.push((position, submit(&store, WriteClass::Growth, ops).unwrap()));
        }
        for (position, ticket) in tickets {
            match ticket.await {
                Ok(commit) => history.lock().unwrap().resolved.push((position, commit)),
                Err(StoreClosed) => {
                    assert!(
                        *store.failed().borrow(),
                        "the store must report failure before a ticket fails"
                    );
                    history.lock().unwrap().unresolved += 1;
                }
            }
        }
        if *store.failed().borrow() {
            return;
        }
    }
}

/// Runs the store until a power cut. Returns the disk as it would be after a restart, and the
/// history.
async fn run_until_power_cut(disk: &FaultDisk, seed: u64) -> (FaultDisk, History) {
    let mut rng = Xorshift::new(seed ^ 0xabcd);
    let history = Arc::new(Mutex::new(History::default()));
    // The three segment sizes are: too small for some commits, quick to fill, and large.
    let segment_bytes = [24 << 10, 64 << 10, 1 << 20][(seed / 3 % 3) as usize];
    let store = start(open_with(disk, segment_bytes).unwrap(), 0, 0);
    let mode = seed % 3;
    if mode == 0 {
        // The power fails during a write or a sync.
        disk.cut_power_after(1 + rng.below(400));
    }
    let tasks: Vec<_> = (0..2 + rng.below(5))
        .map(|n| tokio::spawn(run_submitter(store.clone(), history.clone(), seed * 100 + n)))
        .collect();
    match mode {
        0 => {
            while !disk.is_power_off() {
                tokio::time::sleep(Duration::from_micros(200)).await;
            }
        }
        1 => tokio::time::sleep(Duration::from_micros(rng.below(20_000))).await,
        _ => {
            // The power fails while a sync is in progress.
            tokio::time::sleep(Duration::from_micros(rng.below(10_000))).await;
            disk.hold_sync();
            let blocked_disk = disk.clone();
            tokio::task::spawn_blocking(move || blocked_disk.wait_for_held_sync()).await.unwrap();
        }
    }
    let restarted = disk.power_loss(seed);
    for task in tasks {
        task.await.unwrap();
    }
    assert!(*store.failed().borrow());
    let history = std::mem::take(&mut *history.lock().unwrap());
    (restarted, history)
}

fn check_recovered_store(restarted: &FaultDisk, history: &History, seed: u64) -> OpenStore {
    let store = open(restarted).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    let stored = read_number(&store, POSITION_KEY);
    let commit = read_number(&store, STAMP_KEY);
    for (position, resolved_commit) in &history.resolved {
        assert!(
            position <= &stored,
            "seed {seed}: submission {position} was acknowledged, but only {stored} are stored"
        );
        assert!(
            resolved_commit <= &commit,
            "seed {seed}: commit {resolved_commit} was reported, but the last is {commit}"
        );
    }
    let mut sorted = history.resolved.clone();
    sorted.sort_unstable();
    assert!(
        sorted.is_sorted_by_key(|(_, commit)| *commit),
        "seed {seed}: commits are out of order"
    );
    assert!(!store.has_data_loss().unwrap(), "seed {seed}: a power cut was reported as data loss");
    // The store must contain a prefix of the submissions, each of them complete, and nothing else.
    let mut model = Model::new();
    history.submitted[..stored as usize].iter().for_each(|ops| apply(&mut model, ops));
    model.retain(|(table, _), _| *table != Table::Node);
    assert!(
        contents(&store) == model,
        "seed {seed}: the contents do not match the first {stored} submissions"
    );
    store
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resolved_tickets_survive_power_cut() {
    const SEEDS: u64 = 300;
    let mut submitted = 0;
    let mut resolved = 0;
    let mut unresolved = 0;
    let mut stored_unresolved = 0;
    let first: u64 = std::env::var("POWER_LOSS_FIRST").map_or(0, |text| text.parse().unwrap());
    for seed in first..first + SEEDS {
        let (mut restarted, history) = run_until_power_cut(&FaultDisk::new(), seed).await;
        if seed % 2 == 0 {
            // The power fails again during journal replay.
            restarted.cut_power_after(1 + seed / 2 % 40);
            drop(open(&restarted));
            restarted = restarted.power_loss(seed);
        }
        let reopened = check_recovered_store(&restarted, &history, seed);
        let stored = read_number(&reopened, POSITION_KEY);
        let commit = read_number(&reopened, STAMP_KEY);
        submitted += history.submitted.len() as u64;
        resolved += history.resolved.len() as u64;
        unresolved += history.unresolved;
        stored_unresolved +=
            stored - history.resolved.iter().map(|(position, _)| *position).max().unwrap_or(0);
        // The store is writable again, and the new row is durable too.
        let store = start(reopened, commit, 0);
        let ticket = submit(&store, WriteClass::Growth, vec![put(Table::Grants, b"new", b"row")]);
        assert_eq!(ticket.unwrap().await, Ok(commit + 1));
        let last = open(&restarted.power_loss(seed + 1)).unwrap();
        assert_eq!(last.get(Table::Grants, b"new").unwrap().unwrap().bytes[..], *b"row");
    }
    println!(
        "{SEEDS} seeds: {SEEDS} power cuts under load and {SEEDS} more after the first commit following recovery; \
         {submitted} submissions: {resolved} acknowledged and stored, \
         {unresolved} failed, {stored_unresolved} stored but not acknowledged"
    );
    assert!(resolved > SEEDS && unresolved > SEEDS && stored_unresolved > 0);
}

#[test]
fn store_opens_after_power_cut_during_creation() {
    let reference = FaultDisk::new();
    drop(open(&reference).unwrap());
    let operations = reference.operations();
    for cut in 1..=operations {
        for seed in 0..20 {
            let disk = FaultDisk::new();
            disk.cut_power_after(cut);
            drop(open(&disk));
            let restarted = disk.power_loss(seed);
            open(&restarted).unwrap_or_else(|error| panic!("cut {cut}, seed {seed}: {error}"));
        }
    }
    println!("{} power cuts during store creation", operations * 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_ticket_resolves_while_sync_is_blocked() {
    let disk = FaultDisk::new();
    let store = start(open(&disk).unwrap(), 0, 0);
    disk.hold_sync();
    let submit = |n: u8| submit(&store, WriteClass::Growth, vec![put(Table::Grants, &[n], &[n])]);
    let mut tickets: Vec<_> = (0..100).map(|n| submit(n).unwrap()).collect();
    tickets.push(store.barrier());
    for ticket in &mut tickets {
        let early = tokio::time::timeout(Duration::from_millis(5), ticket).await;
        assert!(early.is_err(), "a ticket resolved before its sync returned");
    }
    assert!(!*store.failed().borrow());
    assert_eq!(store.commit_number(), 0);
    disk.release_sync();
    for ticket in tickets {
        ticket.await.unwrap();
    }
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_write_or_sync_stops_the_store() {
    for fail in [FaultDisk::fail_sync, FaultDisk::fail_writes] {
        let disk = FaultDisk::new();
        let store = start(open(&disk).unwrap(), 0, 0);
        let submit =
            |n: u8| submit(&store, WriteClass::Growth, vec![put(Table::Grants, &[n], &[n])]);
        submit(1).unwrap().await.unwrap();
        fail(&disk, true);
        let tickets: Vec<_> = (2..50).map(|n| submit(n).unwrap()).collect();
        for ticket in tickets {
            assert_eq!(ticket.await, Err(StoreClosed));
            assert!(*store.failed().borrow());
        }
        // The store does not retry, even after the disk has recovered.
        fail(&disk, false);
        let operations = disk.operations();
        assert_eq!(submit(50).unwrap().await, Err(StoreClosed));
        assert_eq!(store.barrier().await, Err(StoreClosed));
        assert_eq!(store.commit_number(), 1);
        store.close().await;
        assert_eq!(disk.operations(), operations, "the writer must have stopped");
        let reopened = open(&disk.power_loss(1)).unwrap();
        assert!(reopened.get(Table::Grants, &[1]).unwrap().is_some());
    }
}

/// A sole replica omits corrupt messages from a listing, but must not omit intact ones (G22).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_store_does_not_report_rows_as_corrupt() {
    let disk = FaultDisk::new();
    let store = start(open(&disk).unwrap(), 0, 0);
    let submit = |n: u8| submit(&store, WriteClass::Growth, vec![put(Table::Messages, &[n], &[n])]);
    submit(1).unwrap().await.unwrap();
    disk.fail_journal_reads(true);
    let read = || store.get(Table::Messages, &[1]);
    assert!(matches!(read(), Err(ReadError::Disk(_) | ReadError::Corrupt(_))), "{:?}", read());
    disk.fail_writes(true);
    assert_eq!(submit(2).unwrap().await, Err(StoreClosed));
    assert!(matches!(read(), Err(ReadError::Closed)), "{:?}", read());
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_rejects_growth_but_accepts_settlements() {
    let disk = FaultDisk::new();
    let opened = open(&disk).unwrap();
    // Set the size before the store starts, because it does not check free space on every write.
    disk.set_capacity(Some(disk.allocated_bytes() + (180 << 20)));
    let store = start(opened, 0, 16 << 20);
    // Half of the bodies are too large for a segment.
    let body = |n: u32| vec![5; [100 << 10, 400 << 10][n as usize % 2]];
    let mut rows = 0u32;
    let error = loop {
        let op = put(Table::Messages, &rows.to_be_bytes(), &body(rows));
        match submit(&store, WriteClass::Growth, vec![op]) {
            Ok(ticket) => assert!(ticket.await.is_ok(), "an admitted write found the disk full"),
            Err(error) => break error,
        }
        rows += 1;
        assert!(rows < 2000, "growth was never rejected");
    };
    assert_eq!(error, NoSpace::DiskFull);
    let free_bytes = disk.journal().free_bytes().unwrap();
    for n in 0..rows {
        let ops = vec![
            RowOp::Delete { table: Table::Messages, key: n.to_be_bytes().to_vec().into() },
            put(Table::Grants, &n.to_be_bytes(), b"settled"),
        ];
        submit(&store, WriteClass::Reserve, ops).unwrap().await.unwrap();
    }
    let has_space = async || {
        store.reclaim(Duration::ZERO).await.unwrap();
        store.admit(WriteClass::Growth, 10 << 20).is_ok()
    };
    common::eventually::eventually("disk space is reclaimed", Duration::from_secs(30), has_space)
        .await;
    assert!(!*store.failed().borrow());
    println!(
        "growth rejected after {rows} rows with {free_bytes} bytes free; {} after all were \
         deleted",
        disk.journal().free_bytes().unwrap()
    );
    store.close().await;
}

/// Returns an eight-byte key that is easy to find in a file.
fn known_key(n: u64) -> [u8; 8] {
    (u64::from_be_bytes(*b"key\0\0\0\0\0") + n).to_be_bytes()
}

fn known_rows() -> Model {
    let row = |n: u64| {
        let len = [3, 90, 400, 1500, 6000][n as usize % 5];
        ((TABLES[n as usize % 3], known_key(n * 2).to_vec()), vec![n as u8; len])
    };
    (0..240).map(row).collect()
}

#[derive(Debug, Default)]
struct FlipOutcomes {
    open_failed: u32,
    no_effect: u32,
    corrupt_rows: u32,
    corrupt_pages: u32,
    write_failed: u32,
}

/// Reads all rows with both gets and scans, and panics if a value is wrong or a row is silently
/// missing. Returns the numbers of corrupt row errors and corrupt page errors.
fn read_all(store: &OpenStore, model: &Model, flip: u64) -> (u32, u32) {
    let mut corrupt_rows = 0;
    let mut corrupt_pages = 0;
    let mut count = |error: ReadError| match error {
        ReadError::Corrupt(_) => corrupt_rows += 1,
        ReadError::CorruptPage { .. } => corrupt_pages += 1,
        other => panic!("flip {flip}: {other}"),
    };
    for ((table, key), value) in model {
        match store.get(*table, key) {
            Ok(Some(row)) => {
                assert!(row.tag == 1 && row.bytes == value[..], "flip {flip}: wrong value")
            }
            Ok(None) => panic!("flip {flip}: an existing row was reported as absent"),
            Err(error) => count(error),
        }
        let mut absent = key.clone();
        absent[7] += 1;
        match store.get(*table, &absent) {
            Ok(row) => assert_eq!(row, None, "flip {flip}"),
            Err(error) => count(error),
        }
    }
    for table in TABLES {
        let expected = || model.iter().filter(|((row_table, _), _)| *row_table == table);
        let start = known_key(200);
        for from in [Bound::Unbounded, Bound::Included(&start[..])] {
            match store.scan(table, from, Bound::Unbounded, usize::MAX) {
                Ok(rows) => {
                    let corrupt_count = rows.iter().filter(|(_, row)| row.is_err()).count();
                    let intact: BTreeMap<_, _> =
                        rows.into_iter().filter_map(|(key, row)| Some((key, row.ok()?))).collect();
                    let is_in_range = |key: &[u8]| from == Bound::Unbounded || key >= &start[..];
                    let missing = expected()
                        .filter(|((_, key), _)| is_in_range(key) && !intact.contains_key(key))
                        .count();
                    assert!(missing <= corrupt_count, "flip {flip}: a scan omitted a row");
                    for (key, row) in intact {
                        let value = model
                            .get(&(table, key))
                            .expect("a scan returned a row that was never written");
                        assert!(
                            row.bytes == value[..],
                            "flip {flip}: a scan returned a wrong value"
                        );
                    }
                }
                Err(error) => count(error),
            }
        }
    }
    (corrupt_rows, corrupt_pages)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flipped_bit_never_yields_wrong_data() {
    const FLIPS: u64 = 200;
    let disk = FaultDisk::new();
    // The segment is large enough for the commit, and small enough for its payloads to stay in the
    // journal.
    let store = start(open_with(&disk, 448 << 10).unwrap(), 0, 0);
    let model = known_rows();
    let ops = model.iter().map(|((table, key), value)| put(*table, key, value)).collect();
    submit(&store, WriteClass::Growth, ops).unwrap().await.unwrap();
    store.close().await;
    let image = disk.image();
    // Flip only nonzero bytes, so that no flip is wasted on a free page. Every second flip hits a
    // key, where it can mislead lookups.
    let nonzero: Vec<usize> = (8..image.len()).filter(|offset| image[*offset] != 0).collect();
    let keys: Vec<usize> =
        (0..image.len()).filter(|offset| image[*offset..].starts_with(b"key")).collect();
    let mut rng = Xorshift::new(7);
    let mut outcomes = FlipOutcomes::default();
    for flip in 0..FLIPS {
        let disk = FaultDisk::with_image(image.clone());
        let offset = match flip % 2 {
            0 => nonzero[rng.below(nonzero.len() as u64) as usize],
            _ => keys[rng.below(keys.len() as u64) as usize] + rng.below(8) as usize,
        };
        disk.flip(offset, 1 << rng.below(8));
        let Ok(open) = open(&disk) else {
            outcomes.open_failed += 1;
            continue;
        };
        match read_all(&open, &model, flip) {
            (0, 0) => outcomes.no_effect += 1,
            (_, 0) => outcomes.corrupt_rows += 1,
            _ => outcomes.corrupt_pages += 1,
        }
        let store = start(open, 1, 0);
        let write = put(Table::Messages, &flip.to_be_bytes(), b"new");
        let write = submit(&store, WriteClass::Growth, vec![write]).unwrap().await;
        assert_eq!(write.is_err(), *store.failed().borrow());
        outcomes.write_failed += u32::from(write.is_err());
        store.close().await;
    }
    println!("{FLIPS} flipped bits: {outcomes:?}");
    assert!(outcomes.corrupt_rows > 20 && outcomes.corrupt_pages > 20, "{outcomes:?}");
}

/// The store was not closed, and the corrupt row belongs to either the last commit or an earlier
/// one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_row_after_kill_loses_only_that_row() {
    let disk = FaultDisk::new();
    let store = start(open(&disk).unwrap(), 0, 0);
    let value = |key: u8| format!("the value of row {key:03}").into_bytes();
    for commit in [0..100, 100..200] {
        let ops = commit.map(|key| put(Table::Messages, &[key], &value(key))).collect();
        submit(&store, WriteClass::Growth, ops).unwrap().await.unwrap();
    }
    let image = disk.image();
    for corrupt_key in [0, 199] {
        let disk = FaultDisk::with_image(image.clone());
        let bytes = value(corrupt_key);
        let offsets = (0..image.len()).filter(|offset| image[*offset..].starts_with(&bytes));
        offsets.for_each(|offset| disk.flip(offset, 1));
        let store = open(&disk).unwrap();
        let is_lost = |key: &u8| !matches!(store.get(Table::Messages, &[*key]), Ok(Some(_)));
        assert_eq!((0..200).filter(is_lost).collect::<Vec<_>>(), [corrupt_key]);
        assert!(!store.has_data_loss().unwrap());
    }
}
