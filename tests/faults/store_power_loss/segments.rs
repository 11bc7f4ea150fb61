//! Tests how journal segments use and release disk space, and reads while rows move from segments
//! into the tables.

use crate::{
    Model, STAMP_KEY, apply, contents, open, open_with, put, random_ops, read_number, start, submit,
};
use common::fault_disk::{FaultDisk, SMALL_STORE, Xorshift, split_image};
use std::ops::Bound;
use std::time::Duration;
use tertulia_store::{RowOp, Store, Table, WriteClass};

const SEGMENT_BYTES: u64 = SMALL_STORE.segment_bytes;

/// Returns whether a file contains `bytes`.
pub fn contains(file: &[u8], bytes: &[u8]) -> bool {
    file.windows(bytes.len()).any(|it| it == bytes)
}

pub fn body(n: u32) -> Vec<u8> {
    format!("<message {n:05}>").repeat(66).into_bytes()
}

pub fn message(n: u32) -> RowOp {
    put(Table::Messages, &n.to_be_bytes(), &body(n))
}

pub fn removal(n: u32) -> RowOp {
    RowOp::Delete { table: Table::Messages, key: n.to_be_bytes().to_vec().into() }
}

pub async fn commit(store: &Store, ops: impl IntoIterator<Item = RowOp>) {
    submit(store, WriteClass::Growth, ops.into_iter().collect()).unwrap().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_syncs_once_and_writes_payloads_once() {
    const COMMITS: u32 = 200;
    let disk = FaultDisk::new();
    let store = start(open_with(&disk, 1 << 20).unwrap(), 0, 0);
    let syncs_before = disk.syncs();
    for n in 0..COMMITS {
        commit(&store, (n * 20..n * 20 + 20).map(message)).await;
    }
    let syncs = disk.syncs() - syncs_before;
    assert!(
        (200..=212).contains(&syncs),
        "{syncs}: expected one sync per commit and two per checkpoint"
    );
    assert_eq!(
        read_number(&open(&FaultDisk::with_image(disk.durable_image())).unwrap(), STAMP_KEY),
        200
    );
    store.close().await;
    let image = disk.image();
    let [tables, journal] = split_image(&image);
    assert!(contains(journal, &body(7)) && !contains(tables, b"<message "));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_lived_messages_use_three_segments_and_skip_the_tables() {
    let disk = FaultDisk::new();
    let store = start(open(&disk).unwrap(), 0, 0);
    commit(&store, [message(0)]).await;
    for n in 1..1_000 {
        commit(&store, [message(n), removal(n - 1)]).await;
        // The third holds the messages that were still present when their segment was closed.
        assert!(disk.journal_bytes() <= 3 * SEGMENT_BYTES + 8_192);
    }
    store.close().await;
    assert!(!contains(split_image(&disk.image())[0], b"<message "));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn few_long_lived_messages_do_not_pin_segments() {
    const COUNT: u32 = 5_000;
    let disk = FaultDisk::new();
    let store = start(open(&disk).unwrap(), 0, 0);
    for first in (0..COUNT).step_by(50) {
        commit(&store, (first..first + 50).map(message)).await;
    }
    assert!(disk.journal_bytes() > 18 * SEGMENT_BYTES);
    commit(&store, (0..COUNT).filter(|n| n % 100 != 0).map(removal)).await;
    // Unrelated writes trigger checkpoints.
    for _ in 0..100 {
        commit(&store, [put(Table::Grants, b"other", &[0; 60_000])]).await;
    }
    store.close().await;
    assert!(disk.journal_bytes() <= 7 * SEGMENT_BYTES, "{}", disk.journal_bytes());
    let remaining = contents(&open(&disk).unwrap());
    for n in (0..COUNT).step_by(100) {
        assert!(remaining[&(Table::Messages, n.to_be_bytes().to_vec())] == body(n), "message {n}");
    }
    assert_eq!(remaining.len(), 51);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_segments_keep_payloads_and_do_not_block_checkpoints() {
    let disk = FaultDisk::new();
    let store = start(open(&disk).unwrap(), 0, 0);
    disk.fail_journal_reads(true);
    // Each segment is sparse, so its payloads would normally be copied.
    for n in 0..40 {
        commit(&store, [message(n), put(Table::Grants, b"other", &[0; 60_000])]).await;
    }
    store.close().await;
    disk.fail_journal_reads(false);
    let remaining = contents(&open(&disk).unwrap());
    assert!(
        (0..40_u32).all(|n| remaining[&(Table::Messages, n.to_be_bytes().to_vec())] == body(n))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn free_segments_are_released_despite_power_loss() {
    let disk = FaultDisk::new();
    let store = start(open(&disk).unwrap(), 0, 0);
    for first in (0..2_000).step_by(50) {
        commit(&store, (first..first + 50).map(message)).await;
    }
    commit(&store, (0..2_000).map(removal)).await;
    store.close().await;
    for seed in 0..20 {
        let restarted = disk.power_loss(seed);
        drop(open(&restarted).unwrap());
        assert!(restarted.journal_bytes() <= 2 * SEGMENT_BYTES + 8_192, "seed {seed}");
    }
}

/// The last row is near the end of the tables file, which therefore shrinks only by compaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn space_freed_in_the_tables_admits_writes_before_and_after_a_restart() {
    let disk = FaultDisk::new();
    disk.set_capacity(Some(200 << 20));
    let store = start(open(&disk).unwrap(), 0, 8 << 20);
    let large = |n: u32| vec![put(Table::Messages, &n.to_be_bytes(), &vec![5; 500_000])];
    let mut count = 0;
    while let Ok(ticket) = submit(&store, WriteClass::Growth, large(count)) {
        count += u32::from(ticket.await.is_ok());
    }
    submit(&store, WriteClass::Reserve, (0..count - 1).map(removal).collect())
        .unwrap()
        .await
        .unwrap();
    store.reclaim(Duration::ZERO).await.unwrap();
    store.reclaim(Duration::ZERO).await.unwrap();
    assert!(store.admit(WriteClass::Growth, 40 << 20).is_ok());
    let store = start(open(&disk.after_crash()).unwrap(), 1_000, 8 << 20);
    assert!(store.admit(WriteClass::Growth, 40 << 20).is_ok());
    for first in (1_000..13_000).step_by(50) {
        commit(&store, (first..first + 50).map(message)).await;
    }
}

/// The index of a journal record lists its rows, so a corrupt index loses the whole commit. This is
/// detected even for the last record, because the seal after it proves that it was durable.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_index_loses_its_commit_and_is_detected() {
    let disk = FaultDisk::new();
    let store = start(open(&disk).unwrap(), 0, 0);
    let keys = [b"first key", b"other key", b"final key"];
    for key in keys {
        commit(&store, [put(Table::Grants, key, b"granted")]).await;
    }
    let image = disk.image();
    for corrupt_key in keys {
        let disk = FaultDisk::with_image(image.clone());
        disk.flip(image.windows(corrupt_key.len()).position(|it| it == corrupt_key).unwrap(), 1);
        let store = open(&disk).unwrap();
        let is_present = keys.map(|key| store.get(Table::Grants, key).unwrap().is_some());
        assert_eq!(is_present, keys.map(|key| key != corrupt_key));
        assert!(store.has_data_loss().unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_continues_past_corrupt_payloads_before_checkpoint() {
    let disk = FaultDisk::new();
    let store = start(open(&disk).unwrap(), 0, 0);
    commit(&store, (0..10).map(message)).await;
    let image = disk.image();
    for n in 0..3 {
        disk.flip(image.windows(15).position(|it| *it == body(n)[..15]).unwrap(), 1);
    }
    let found = store.keys(Table::Messages, Bound::Unbounded, Bound::Unbounded, 2).unwrap();
    let sizes: Vec<_> = found.into_iter().map(|(_, size)| size).collect();
    assert_eq!(sizes, [None, None, None, Some(990), Some(990)]);
}

/// The process is killed between a journal record's write and its fsync, and the next process loses
/// power.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replayed_record_is_durable() {
    for seed in 0..10 {
        let disk = FaultDisk::new();
        let store = start(open(&disk).unwrap(), 0, 0);
        disk.hold_sync();
        let _ticket = submit(&store, WriteClass::Growth, (0..100).map(message).collect());
        disk.wait_for_held_sync();
        let disk = disk.after_crash();
        let replayed = contents(&open(&disk).unwrap());
        assert_eq!(replayed.len(), 100);
        assert!(contents(&open(&disk.power_loss(seed)).unwrap()) == replayed, "seed {seed}");
    }
}

/// Rows may be in the active segment, in the segment being checkpointed, or in the tables.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_find_committed_rows_in_journal_and_tables() {
    const COMMITS: u64 = 3_000;
    let disk = FaultDisk::new();
    let mut model = Model::new();
    let mut rng = Xorshift::new(1);
    let store = start(open_with(&disk, 64 << 10).unwrap(), 0, 0);
    let reader = std::thread::spawn({
        let store = store.clone();
        // A segment must not be reused during a read.
        move || {
            while let Ok(rows) = store.keys(Table::Messages, Bound::Unbounded, Bound::Unbounded, 99)
            {
                assert!(rows.iter().all(|(_, size)| size.is_some()), "a payload was overwritten");
            }
        }
    });
    for _ in 0..COMMITS {
        let ops = random_ops(&mut rng);
        apply(&mut model, &ops);
        commit(&store, ops).await;
        let table = crate::TABLES[rng.below(3) as usize];
        let [from, to] = [(); 2].map(|()| rng.below(60).to_be_bytes());
        let limit = rng.below(20) as usize;
        let found = store.scan(table, Bound::Excluded(&from), Bound::Included(&to), limit).unwrap();
        let found = found.into_iter().map(|(key, row)| (key, row.unwrap().bytes.to_vec()));
        let expected = model.iter().filter(|((row_table, key), _)| {
            *row_table == table && **key > from[..] && **key <= to[..]
        });
        assert!(
            found.eq(expected.take(limit).map(|((_, key), value)| (key.clone(), value.clone())))
        );
        let row = store.get(table, &from).unwrap().map(|row| row.bytes.to_vec());
        assert!(row.as_ref() == model.get(&(table, from.to_vec())));
    }
    store.close().await;
    reader.join().unwrap();
    assert!(contents(&open(&disk).unwrap()) == model);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zeros_are_written_ahead_only_after_consecutive_small_commits() {
    let disk = FaultDisk::new();
    let store = start(open_with(&disk, 4 << 20).unwrap(), 0, 0);
    let zeros =
        || split_image(&disk.image())[1].iter().rev().take_while(|byte| **byte == 0).count();
    for n in 0..20 {
        commit(&store, [message(n)]).await;
        assert!(zeros() < 4_096, "commit {n}");
        commit(&store, (100..120).map(message)).await;
    }
    for n in 0..16 {
        commit(&store, [message(n)]).await;
    }
    assert!(zeros() > 100_000);
}

/// The file system blocks commits while it frees blocks, so the store frees them in small steps.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn free_segments_are_released_one_mebibyte_at_a_time() {
    let disk = FaultDisk::new();
    let store = start(open_with(&disk, 4 << 20).unwrap(), 0, 0);
    for first in (0..20_000).step_by(500) {
        commit(&store, (first..first + 500).map(message)).await;
    }
    commit(&store, (0..20_000).map(removal)).await;
    store.close().await;
    assert_eq!(disk.largest_release_bytes(), 1 << 20);
}

/// Creates a store with `count` messages under prefix 1, and up to 300 each under prefixes 0 and 2
/// in the same segments.
async fn disk_with_three_ranges(count: u32) -> FaultDisk {
    let disk = FaultDisk::new();
    let store = start(open(&disk).unwrap(), 0, 0);
    let key = |prefix: u8, n: u32| [&[prefix][..], &n.to_be_bytes()].concat();
    for n in 0..count.div_ceil(50) {
        let in_range = (n * 50..n * 50 + 50).map(|n| put(Table::Messages, &key(1, n), &[7; 100]));
        let others = [0, 2].map(|prefix| put(Table::Messages, &key(prefix, n), &body(n)));
        commit(&store, in_range.chain(others.into_iter().filter(|_| n < 300))).await;
    }
    store.close().await;
    FaultDisk::with_image(disk.image())
}

fn rows_outside_swept_range(mut rows: Model) -> Model {
    rows.retain(|(_, key), _| key[0] != 1);
    rows
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sweep_removes_range_without_commits_or_payload_reads() {
    let disk = disk_with_three_ranges(40_000).await;
    let opened = open(&disk).unwrap();
    let bytes_before = disk.journal_bytes();
    let others = rows_outside_swept_range(contents(&opened));
    let store = start(opened, 0, 0);
    disk.fail_journal_reads(true);
    store.sweep(Table::Messages, &[1], Duration::ZERO).await.unwrap();
    disk.fail_journal_reads(false);
    assert_eq!(store.commit_number(), 0);
    let restarted = disk.power_loss(0);
    assert!(others.len() == 600 && contents(&open(&restarted).unwrap()) == others);
    assert!(restarted.journal_bytes() < bytes_before / 2, "free segments must be released");
}

/// The clock is paused, so only the sweep's own timers advance it.
#[tokio::test(start_paused = true)]
async fn sweep_pauses_between_steps_unless_disk_is_nearly_full() {
    const PAUSE: Duration = Duration::from_secs(3);
    let image = disk_with_three_ranges(40_000).await.image();
    for (reserve_bytes, pauses) in [(0, 2), (1 << 50, 0)] {
        let store = start(open(&FaultDisk::with_image(image.clone())).unwrap(), 0, reserve_bytes);
        let started_at = tokio::time::Instant::now();
        store.sweep(Table::Messages, &[1], PAUSE).await.unwrap();
        assert_eq!(started_at.elapsed().as_secs(), pauses * PAUSE.as_secs());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_cut_during_sweep_loses_no_other_rows() {
    let image = disk_with_three_ranges(20_000).await.image();
    let mut unfinished = 0;
    let mut finished = 0;
    for seed in 0..40 {
        let disk = FaultDisk::with_image(image.clone());
        let opened = open(&disk).unwrap();
        let mut expected = rows_outside_swept_range(contents(&opened));
        let store = start(opened, 0, 0);
        disk.cut_power_after(1 + seed * seed);
        // Segments fill up during the sweep, and the ones that it frees are reused.
        let write = async {
            for n in 0..200 {
                let ops = vec![put(Table::Messages, &[3, n], &[n; 20_000])];
                match submit(&store, WriteClass::Growth, ops.clone()).unwrap().await {
                    Ok(_) => apply(&mut expected, &ops),
                    Err(_) => break,
                }
            }
        };
        let (swept, ()) = tokio::join!(store.sweep(Table::Messages, &[1], Duration::ZERO), write);
        let remaining = contents(&open(&disk.power_loss(seed)).unwrap());
        assert!(
            expected.iter().all(|(key, value)| remaining.get(key) == Some(value)),
            "seed {seed}"
        );
        assert!(swept.is_err() || remaining.keys().all(|(_, key)| key[0] != 1), "seed {seed}");
        *(if swept.is_ok() { &mut finished } else { &mut unfinished }) += 1;
    }
    println!("store: {unfinished} power cuts during a sweep, {finished} after it");
    assert!(unfinished > 0 && finished > 0);
}
