//! Tests the steps that return disk space on a running store: evacuating segments, and compacting
//! the tables.

use crate::segments::{body, commit, message, removal};
use crate::{Model, apply, contents, open, put, start, submit};
use common::fault_disk::{FaultDisk, SMALL_STORE};
use std::time::Duration;
use tertulia_store::{ReadError, RowOp, Store, Table, WriteClass};

const SEGMENT_BYTES: u64 = SMALL_STORE.segment_bytes;

/// Returns whether the store is still running. The first call may stop early because of the writes
/// before it.
async fn reclaim(store: &Store) -> bool {
    store.reclaim(Duration::ZERO).await.is_ok() && store.reclaim(Duration::ZERO).await.is_ok()
}

/// Returns a closed store in which every third message of several segments is left.
async fn image_with_wasteful_segments() -> Vec<u8> {
    let disk = FaultDisk::new();
    let store = start(open(&disk).unwrap(), 0, 0);
    for first in (0..1_200).step_by(50) {
        commit(&store, (first..first + 50).map(message)).await;
    }
    commit(&store, (0..1_200).filter(|n| n % 3 != 0).map(removal)).await;
    store.close().await;
    disk.image()
}

/// Returns a closed store whose tables file is large and nearly empty.
async fn image_with_wasteful_tables() -> Vec<u8> {
    let disk = FaultDisk::new();
    let store = start(open(&disk).unwrap(), 0, 0);
    commit(&store, (1..=28).map(|n| put(Table::Grants, &[n], &vec![n; 1_000_000]))).await;
    commit(&store, (0..100).map(message).chain([put(Table::Streams, b"s", b"a stream's row")]))
        .await;
    commit(&store, (1..28).map(|n| RowOp::Delete { table: Table::Grants, key: vec![n].into() }))
        .await;
    store.close().await;
    disk.image()
}

/// Cuts the power at every `step`th disk operation of a reclaim, until one finishes. Returns the
/// disk of that last run.
async fn cut_power_during_reclaim(image: &[u8], step: usize) -> FaultDisk {
    let expected = contents(&open(&FaultDisk::with_image(image.to_vec())).unwrap());
    for cut in (1..).step_by(step) {
        let disk = FaultDisk::with_image(image.to_vec());
        let store = start(open(&disk).unwrap(), 0, 0);
        disk.cut_power_after(cut);
        let is_done = reclaim(&store).await && !disk.is_power_off();
        let restarted = open(&disk.power_loss(cut)).unwrap();
        assert!(contents(&restarted) == expected, "cut {cut}");
        assert!(!restarted.has_data_loss().unwrap(), "cut {cut}");
        if is_done {
            return disk;
        }
    }
    unreachable!("the loop has no end")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_cut_during_evacuation_loses_nothing() {
    let disk = cut_power_during_reclaim(&image_with_wasteful_segments().await, 3).await;
    assert!(disk.journal_bytes() < 3 * SEGMENT_BYTES, "{}", disk.journal_bytes());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_cut_during_online_compaction_loses_nothing() {
    let disk = cut_power_during_reclaim(&image_with_wasteful_tables().await, 5).await;
    assert!(disk.allocated_bytes() < 4 << 20, "{}", disk.allocated_bytes());
}

/// Messages are replaced and removed while they are copied, and freed segments are reused. Every
/// fifth commit is too large for a segment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evacuation_does_not_undo_concurrent_commits() {
    let image = image_with_wasteful_segments().await;
    for seed in 0..30 {
        let disk = FaultDisk::with_image(image.clone());
        let opened = open(&disk).unwrap();
        let mut acknowledged: Model = contents(&opened);
        let mut submitted = acknowledged.clone();
        let store = start(opened, 0, 0);
        disk.cut_power_after(1 + seed * seed);
        let write = async {
            for n in 0_u32.. {
                let keys = (0..if n % 5 == 4 { 300 } else { 20 }).map(|i| (n * 57 + i * 3) % 1_200);
                let replace = |key: u32| put(Table::Messages, &key.to_be_bytes(), &body(n));
                let ops: Vec<_> = keys.map(replace).chain([removal(n * 93 % 1_200)]).collect();
                apply(&mut submitted, &ops);
                if submit(&store, WriteClass::Growth, ops.clone()).unwrap().await.is_err() {
                    break;
                }
                apply(&mut acknowledged, &ops);
            }
        };
        tokio::join!(write, async { while reclaim(&store).await {} });
        let found = contents(&open(&disk.power_loss(seed)).unwrap());
        assert!(found == acknowledged || found == submitted, "seed {seed}");
    }
}

/// Flips a bit in every occurrence of `bytes`.
fn with_corrupt(image: &[u8], bytes: &[u8]) -> FaultDisk {
    let disk = FaultDisk::with_image(image.to_vec());
    let is_match = |at: &usize| image[*at] == bytes[0] && image[*at..].starts_with(bytes);
    (0..image.len()).filter(is_match).for_each(|offset| disk.flip(offset, 1));
    disk
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evacuation_does_not_hide_a_corrupt_payload() {
    let disk = with_corrupt(&image_with_wasteful_segments().await, &body(300));
    let store = start(open(&disk).unwrap(), 0, 0);
    assert!(reclaim(&store).await);
    for n in (0..1_200_u32).step_by(3) {
        match store.get(Table::Messages, &n.to_be_bytes()) {
            Ok(row) => assert!(n != 300 && row.unwrap().bytes == body(n), "message {n}"),
            Err(error) => assert!(n == 300 && matches!(error, ReadError::Corrupt(_)), "{error}"),
        }
    }
}

/// redb would not open these tables after an interrupted compaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tables_with_a_corrupt_row_are_not_compacted() {
    let disk = with_corrupt(&image_with_wasteful_tables().await, b"a stream's row");
    let store = start(open(&disk).unwrap(), 0, 0);
    assert!(reclaim(&store).await);
    assert!(disk.allocated_bytes() > 16 << 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evacuation_needs_little_free_space_and_never_fills_the_disk() {
    let image = image_with_wasteful_segments().await;
    for (free_bytes, is_released) in [(0, false), (4 * SEGMENT_BYTES, true)] {
        let disk = FaultDisk::with_image(image.clone());
        let opened = open(&disk).unwrap();
        disk.set_capacity(Some(disk.allocated_bytes() + free_bytes));
        let store = start(opened, 0, 0);
        assert!(reclaim(&store).await);
        assert_eq!(disk.journal_bytes() < 3 * SEGMENT_BYTES, is_released);
        assert_eq!(disk.rejected_writes(), 0);
    }
}
