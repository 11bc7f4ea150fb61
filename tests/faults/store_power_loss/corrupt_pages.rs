//! Corruption anywhere in the tables file: flipped bits, truncation, and zeroed, swapped or
//! unreadable pages.

use crate::{Model, TABLES, apply, contents, open, put, start, submit};
use common::fault_disk::{FaultDisk, SMALL_STORE, Xorshift, join_image, split_image};
use std::collections::BTreeMap;
use std::ops::Bound;
use tertulia_store::{
    OpenError, OpenStore, ReadError, RowOp, Store, Table, WriteClass, clear_data_loss,
};

pub const PAGE_BYTES: usize = 4_096;
const ROWS: u32 = 600;

pub fn key(n: u32) -> Vec<u8> {
    format!("key {n:05}").into_bytes()
}

/// Returns writes for every `step`th row of all tables. All versions have the same size, so old
/// copies of a page contain the same keys.
fn rows(version: u8, step: usize) -> Vec<RowOp> {
    let row = |n| TABLES.map(|table| put(table, &key(n), &[version; 60]));
    (0..ROWS).step_by(step).flat_map(row).collect()
}

/// Commits `ops` and closes the store, which checkpoints them. Returns whether the commit was
/// acknowledged.
pub async fn write(store: OpenStore, ops: Vec<RowOp>) -> bool {
    let store = start(store, 0, 0);
    let is_durable = submit(&store, WriteClass::Growth, ops).unwrap().await.is_ok();
    store.close().await;
    is_durable
}

/// Returns the image and the rows of a closed store that has had several checkpoints.
async fn closed_store() -> (Vec<u8>, Model) {
    let disk = FaultDisk::new();
    let mut model = Model::new();
    for ops in [rows(1, 1), rows(2, 1), rows(3, 7)] {
        apply(&mut model, &ops);
        assert!(write(open(&disk).unwrap(), ops).await);
    }
    (disk.image(), model)
}

/// Returns the offsets of the pages in the tables file that contain `bytes`.
fn pages_with(image: &[u8], bytes: &[u8]) -> Vec<usize> {
    let pages = split_image(image)[0].chunks(PAGE_BYTES).enumerate();
    let matching = pages.filter(|(_, page)| page.windows(bytes.len()).any(|it| it == bytes));
    matching.map(|(number, _)| number * PAGE_BYTES).collect()
}

pub fn with_changed_tables(image: &[u8], change: impl FnOnce(&mut Vec<u8>)) -> FaultDisk {
    let [tables, journal] = split_image(image);
    let mut tables = tables.to_vec();
    change(&mut tables);
    FaultDisk::with_image(join_image([&tables, journal]))
}

/// Zeroes the leaf pages that contain the middle row of each table.
fn without_middle_leaves(image: &[u8]) -> FaultDisk {
    let pages = pages_with(image, &key(ROWS / 2));
    with_changed_tables(image, |file| {
        for offset in pages {
            // The first byte of a leaf is 1.
            if file[offset] == 1 {
                file[offset..offset + PAGE_BYTES].fill(0);
            }
        }
    })
}

/// Checks that each row is intact, reported as corrupt, or in a lost range. Returns the number of
/// rows in lost ranges, or `None` if a scan failed.
fn check_rows(store: &OpenStore, model: &Model, case: &str) -> Option<usize> {
    let ranges = store.lost_ranges().unwrap().expect("no journal write should be lost");
    let mut lost = Some(0);
    for table in TABLES {
        let found = match store.scan(table, Bound::Unbounded, Bound::Unbounded, usize::MAX) {
            Ok(found) => found,
            Err(error) => {
                assert!(matches!(error, ReadError::CorruptPage { .. }), "{case}: {error}");
                lost = None;
                continue;
            }
        };
        let mut found: BTreeMap<_, _> = found.into_iter().collect();
        for ((_, key), value) in model.iter().filter(|((row_table, _), _)| *row_table == table) {
            match found.remove(key) {
                Some(Ok(row)) => assert!(row.bytes == value[..], "{case}: wrong value"),
                Some(Err(_)) => {}
                None => {
                    let is_reported = ranges.iter().any(|it| it.is_in(table) && it.overlaps(key));
                    assert!(is_reported, "{case}: a row is silently missing");
                    lost = lost.map(|count| count + 1);
                }
            }
        }
        assert!(found.is_empty(), "{case}: found a row that was never written");
    }
    lost
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_never_causes_silently_missing_or_stale_rows() {
    let (image, model) = closed_store().await;
    let file = split_image(&image)[0];
    let nonzero: Vec<usize> = (0..file.len()).filter(|offset| file[*offset] != 0).collect();
    let mut used_pages: Vec<usize> =
        nonzero.iter().map(|offset| offset / PAGE_BYTES * PAGE_BYTES).collect();
    used_pages.dedup();
    let mut rng = Xorshift::new(1);
    let mut outcomes = BTreeMap::<_, u32>::new();
    for round in 0..400 {
        let [page, other_page] =
            [(); 2].map(|()| used_pages[rng.below(used_pages.len() as u64) as usize]);
        let kind = ["flip", "zero", "swap", "unreadable", "truncate"][round % 5];
        let disk = with_changed_tables(&image, |tables| match kind {
            "flip" => tables[page + rng.below(400) as usize] ^= 1 << rng.below(8),
            "zero" => tables[page..page + PAGE_BYTES].fill(0),
            "swap" => {
                (0..PAGE_BYTES).for_each(|offset| tables.swap(page + offset, other_page + offset))
            }
            "truncate" => tables.truncate(page + 600),
            _ => {}
        });
        if kind == "unreadable" {
            disk.fail_table_reads_at(page as u64);
        }
        let outcome =
            exercise_corrupt_store(&disk, model.clone(), &format!("round {round}, {kind}")).await;
        *outcomes.entry((kind, outcome)).or_default() += 1;
    }
    println!("corruption in the tables: {outcomes:?}");
    for kind in ["flip", "zero", "swap", "unreadable"] {
        assert!(
            outcomes[&(kind, "rebuilt")] > outcomes.get(&(kind, "open failed")).map_or(0, |n| *n)
        );
    }
}

/// Reads from and writes to a corrupt store, and checks that it works after at most two starts.
/// Returns the outcome.
async fn exercise_corrupt_store(disk: &FaultDisk, mut model: Model, case: &str) -> &'static str {
    let mut lost = None;
    for version in [4, 5] {
        let store = match open(disk) {
            Ok(store) => store,
            Err(OpenError::Corrupt(_)) => return "open failed",
            Err(error) => panic!("{case}: {error}"),
        };
        lost = check_rows(&store, &model, case);
        apply(&mut model, &rows(version, 20));
        assert!(write(store, rows(version, 20)).await, "{case}");
    }
    match lost.unwrap_or_else(|| panic!("{case}: the second start did not rebuild the tables")) {
        0 => "no loss",
        _ => "rebuilt",
    }
}

/// A single bit in the header selects the commit that redb opens, and no redb checksum covers it.
/// Flipping it must not bring back an older commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_header_or_checksum_block_loses_nothing() {
    let (image, model) = closed_store().await;
    let flipped = (0..8).map(|bit| with_changed_tables(&image, |file| file[9] ^= 1 << bit));
    let zeroed = (0..4)
        .map(|n| with_changed_tables(&image, |file| file[n * PAGE_BYTES..][..PAGE_BYTES].fill(0)));
    for disk in flipped.chain(zeroed) {
        let store = open(&disk).unwrap();
        assert!(contents(&store) == model && !store.has_data_loss().unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_page_affects_only_its_own_rows() {
    let (image, model) = closed_store().await;
    let disk = without_middle_leaves(&image);
    let store = open(&disk).unwrap();
    assert!(matches!(store.get(Table::Grants, &key(ROWS / 2)), Err(ReadError::CorruptPage { .. })));
    assert!(store.get(Table::Grants, &key(0)).unwrap().is_some());
    drop(store);
    // The power fails at each step of the rebuild.
    let corrupt_image = disk.image();
    for cut in 1.. {
        let disk = FaultDisk::with_image(corrupt_image.clone());
        disk.cut_power_after(cut);
        let is_done = open(&disk).is_ok();
        let lost = check_rows(&open(&disk.power_loss(cut)).unwrap(), &model, "rebuilt").unwrap();
        // One page per table. A message's row is only a pointer, so its page holds more rows.
        assert!((3..=2 * PAGE_BYTES / 70 + PAGE_BYTES / 34).contains(&lost), "{lost}");
        if is_done {
            break;
        }
    }
    assert!(Store::compact(&disk, &SMALL_STORE, &tertulia_store::NoIndexes).is_err());
    assert!(check_rows(&open(&disk).unwrap(), &model, "not compacted").is_some());
}

/// The journal contains a write to the corrupt page, and a `clear_data_loss` that predates the
/// rebuild.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replay_into_corrupt_page_rebuilds_and_reports_loss() {
    let (image, mut model) = closed_store().await;
    let disk = without_middle_leaves(&image);
    let store = start(open(&disk).unwrap(), 0, 0);
    let ops = vec![put(Table::Grants, &key(ROWS / 2), b"new"), clear_data_loss()];
    apply(&mut model, &ops);
    submit(&store, WriteClass::Growth, ops).unwrap().await.unwrap();
    let store = open(&disk.after_crash()).unwrap();
    assert!(check_rows(&store, &model, "replayed").unwrap() > 0);
    assert_eq!(store.get(Table::Grants, &key(ROWS / 2)).unwrap().unwrap().bytes[..], *b"new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn online_rebuild_loses_only_ranges_reported_as_lost() {
    let (image, model) = closed_store().await;
    let disk = without_middle_leaves(&image);
    let store = start(open(&disk).unwrap(), 0, 0);
    let first = store.assess_loss().unwrap();
    assert_eq!(
        store.rebuild(first).await,
        Ok(false),
        "the assessment should have found new corruption"
    );
    let assessment = store.assess_loss().unwrap();
    let ranges = assessment.ranges.clone();
    assert_eq!(store.rebuild(assessment).await, Ok(true));
    assert_eq!(store.pending_corruption(), None);
    let ops = vec![put(Table::Grants, &key(ROWS / 2), b"new")];
    submit(&store, WriteClass::Growth, ops).unwrap().await.unwrap();
    store.close().await;
    let remaining = contents(&open(&disk).unwrap());
    assert_eq!(remaining[&(Table::Grants, key(ROWS / 2))], b"new");
    for (row @ (table, key), value) in &model {
        let is_reported = ranges.iter().any(|it| it.is_in(*table) && it.overlaps(key));
        assert!(is_reported || remaining.get(row) == Some(value));
    }
}
