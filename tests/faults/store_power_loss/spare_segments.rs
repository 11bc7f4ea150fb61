//! Tests the free segments whose blocks a busy store keeps: their reuse, their release, and power
//! cuts while they still hold old records.

use crate::segments::{body, commit, contains, message, removal};
use crate::{Model, apply, contents, open, put, start, submit};
use common::fault_disk::{FaultDisk, SMALL_STORE, Xorshift, split_image};
use std::time::Duration;
use tertulia_base::limits::SPARE_SEGMENTS_MAX;
use tertulia_store::{CHECKPOINT_BYTES_MAX, NoIndexes, RowOp, Store, Table, WriteClass};

const JOURNAL_HEADER_BYTES: usize = 8_192;
const OPEN_SEGMENTS: usize = 2;
/// The number of spares in [`store_with_spares`].
const SPARES: usize = 3;
const MESSAGES_PER_BATCH: u32 = 50;
const BATCHES_PER_SEGMENT: u32 = 4;
/// The distance between the first message numbers of consecutive backlogs.
const BACKLOG_STRIDE: u32 = 2_000;

fn batch(first: u32) -> Vec<RowOp> {
    (first..first + MESSAGES_PER_BATCH).map(message).collect()
}

/// Returns the commits of a backlog that fills up to ten segments and is then removed. The
/// checkpoint of its last segment frees all of them.
fn backlog(number: u32, segments: u32) -> Vec<Vec<RowOp>> {
    let first = number * BACKLOG_STRIDE;
    let messages = first..first + segments * BATCHES_PER_SEGMENT * MESSAGES_PER_BATCH;
    let removals: Vec<RowOp> = messages.clone().map(removal).collect();
    messages.step_by(MESSAGES_PER_BATCH as usize).map(batch).chain([removals]).collect()
}

async fn commit_backlog(store: &Store, number: u32, segments: u32) {
    for ops in backlog(number, segments) {
        commit(store, ops).await;
    }
}

/// A sweep runs after the checkpoints that have started, and this one finds nothing to remove.
async fn wait_for_checkpoint(store: &Store) {
    store.sweep(Table::Streams, b"absent", Duration::ZERO).await.unwrap();
}

/// Fills a new segment with a row that [`contents`] omits, and waits for the checkpoint of the
/// previous segment.
async fn fill_next_segment(store: &Store) {
    commit(store, [put(Table::Attempts, b"filler", &vec![7; 230_000])]).await;
    wait_for_checkpoint(store).await;
}

/// Returns the number of segments that have been written and not released since.
fn written_segments(disk: &FaultDisk) -> usize {
    let image = disk.image();
    let [_, journal] = split_image(&image);
    let segments = journal[JOURNAL_HEADER_BYTES..].chunks(SMALL_STORE.segment_bytes as usize);
    segments.filter(|segment| segment.iter().any(|byte| *byte != 0)).count()
}

/// Starts a busy store without messages. Its current segment is full. The next one and the spares
/// still hold the records of backlog 2.
async fn store_with_spares(disk: &FaultDisk) -> Store {
    let store = start(open(disk).unwrap(), 0, 0);

    // The segments of the first backlog are discarded, which shows that the disk supports holes.
    for number in 0..3 {
        commit_backlog(&store, number, 4).await;
    }
    fill_next_segment(&store).await;

    assert_eq!(written_segments(disk), OPEN_SEGMENTS + SPARES);
    store
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recurring_backlog_reuses_spares_without_discards() {
    let disk = FaultDisk::new();
    let store = store_with_spares(&disk).await;
    let discards = disk.discards();
    assert!(discards > 0);

    for number in 3..8 {
        commit_backlog(&store, number, 4).await;
        // The store is busy, so this releases nothing.
        store.reclaim(Duration::ZERO).await.unwrap();
    }
    fill_next_segment(&store).await;

    assert_eq!(disk.discards(), discards);
    assert_eq!(written_segments(&disk), OPEN_SEGMENTS + SPARES);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn number_of_spares_is_bounded() {
    let disk = FaultDisk::new();
    let store = store_with_spares(&disk).await;

    commit_backlog(&store, 3, 10).await;
    fill_next_segment(&store).await;

    assert_eq!(written_segments(&disk), OPEN_SEGMENTS + SPARE_SEGMENTS_MAX);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_store_releases_spares() {
    let disk = FaultDisk::new();
    let store = store_with_spares(&disk).await;

    store.reclaim(Duration::ZERO).await.unwrap();
    assert_eq!(written_segments(&disk), OPEN_SEGMENTS + SPARES, "the store is still busy");

    store.reclaim(Duration::ZERO).await.unwrap();
    assert_eq!(written_segments(&disk), OPEN_SEGMENTS);

    let operations = disk.operations();
    store.reclaim(Duration::ZERO).await.unwrap();
    assert_eq!(disk.operations(), operations, "an idle store should not be written to");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_store_releases_spares_when_space_is_low() {
    for is_checkpoint in [false, true] {
        let disk = FaultDisk::new();
        let store = store_with_spares(&disk).await;

        // The writer queries the free space again once its last reading is 50 ms old.
        disk.set_capacity(Some(disk.allocated_bytes() + CHECKPOINT_BYTES_MAX * 3 / 2));
        tokio::time::sleep(Duration::from_millis(60)).await;
        store.barrier().await.unwrap();

        if is_checkpoint {
            fill_next_segment(&store).await;
        } else {
            store.reclaim(Duration::ZERO).await.unwrap();
        }
        assert!(written_segments(&disk) <= OPEN_SEGMENTS, "checkpoint: {is_checkpoint}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closing_releases_spares() {
    let disk = FaultDisk::new();
    store_with_spares(&disk).await.close().await;
    assert_eq!(written_segments(&disk), OPEN_SEGMENTS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_and_compaction_release_the_spares_of_a_killed_store() {
    let disk = FaultDisk::new();
    let _store = store_with_spares(&disk).await;

    let restarted = disk.power_loss(0);
    drop(open(&restarted).unwrap());
    assert!(written_segments(&restarted) <= OPEN_SEGMENTS);

    // A compaction leaves one page of the first segment.
    let compacted = disk.power_loss(0);
    Store::compact(&compacted, &SMALL_STORE, &NoIndexes).unwrap();
    assert!(written_segments(&compacted) <= 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_store_truncates_the_journal_on_a_disk_without_holes() {
    let disk = FaultDisk::new();
    disk.fail_discards(true);
    let store = store_with_spares(&disk).await;

    // The writer leaves the last segment of the file for the first one.
    fill_next_segment(&store).await;

    assert_eq!(written_segments(&disk), OPEN_SEGMENTS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_cut_in_a_reused_segment_replays_no_old_record() {
    let disk = FaultDisk::new();
    let store = store_with_spares(&disk).await;
    fill_next_segment(&store).await;

    // This commit starts a former spare, in which old records add other messages. An old record in
    // the other open segment removes these ones.
    let first = 2 * BACKLOG_STRIDE;
    let mut acknowledged = Model::new();
    apply(&mut acknowledged, &batch(first));
    commit(&store, batch(first)).await;
    wait_for_checkpoint(&store).await;
    assert!(contains(split_image(&disk.image())[1], &body(first + 499)));

    // This one overwrites an old record of the same size, and is never synced.
    let ops = batch(3 * BACKLOG_STRIDE);
    let mut submitted = acknowledged.clone();
    apply(&mut submitted, &ops);
    disk.hold_sync();
    let _ticket = submit(&store, WriteClass::Growth, ops).unwrap();
    disk.wait_for_held_sync();
    assert!(!contains(split_image(&disk.image())[1], &body(first + 499)));

    let mut lost = 0;
    for seed in 0..40 {
        let restarted = open(&disk.power_loss(seed)).unwrap();
        let found = contents(&restarted);
        assert!(found == acknowledged || found == submitted, "seed {seed}");
        assert!(!restarted.has_data_loss().unwrap(), "seed {seed}");
        lost += u32::from(found == acknowledged);
    }
    assert!(lost > 0);
}

/// Commits backlogs of random sizes until the store fails, and sometimes lets it become idle.
/// Returns its contents without and with the last commit.
async fn commit_until_failure(store: &Store, rng: &mut Xorshift) -> [Model; 2] {
    let mut acknowledged = Model::new();
    let mut submitted = Model::new();
    let mut number = 3;

    loop {
        for ops in backlog(number, 1 + rng.below(6) as u32) {
            apply(&mut submitted, &ops);
            if submit(store, WriteClass::Growth, ops.clone()).unwrap().await.is_err() {
                return [acknowledged, submitted];
            }
            apply(&mut acknowledged, &ops);
        }

        // The second call releases the spares. If the power fails here, the next commit fails too.
        for _ in 0..rng.below(3) {
            let _ = store.reclaim(Duration::ZERO).await;
        }
        number += 1;
    }
}

/// Every run starts with spares, so the power fails while they are reused, kept or released.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_power_cuts_with_spares_lose_and_revive_nothing() {
    for seed in 0..40 {
        let mut rng = Xorshift::new(seed);
        let disk = FaultDisk::new();
        let store = store_with_spares(&disk).await;

        disk.cut_power_after(1 + rng.below(600));
        let expected = commit_until_failure(&store, &mut rng).await;

        let restarted = open(&disk.power_loss(seed)).unwrap();
        assert!(expected.contains(&contents(&restarted)), "seed {seed}");
        assert!(!restarted.has_data_loss().unwrap(), "seed {seed}");
    }
}
