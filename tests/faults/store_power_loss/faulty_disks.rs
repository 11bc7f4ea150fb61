//! Tests a disk that other processes fill completely, and a disk whose cache still serves writes
//! that a failed fsync has lost.

use crate::{Model, apply, contents, open, put, random_ops, start, submit};
use common::fault_disk::{FaultDisk, SMALL_STORE, Xorshift};
use std::sync::Arc;
use tertulia_base::env::Disk as _;
use tertulia_base::rules::{Rule, without};
use tertulia_store::StoreSettings;
use tertulia_store::{NoSpace, OpenError, OpenStore, RowOp, Store, Table, WriteClass};

const RESERVE_BYTES: u64 = 8 << 20;

/// Submits `count` random commits, and applies the acknowledged ones to the model.
async fn commit_random_ops(store: &Store, model: &mut Model, rng: &mut Xorshift, count: u64) {
    for _ in 0..count {
        let ops = random_ops(rng);
        if submit(store, WriteClass::Growth, ops.clone()).unwrap().await.is_ok() {
            apply(model, &ops);
        }
    }
}

/// Fails an fsync, reopens the store without a reboot, and later cuts the power. Returns whether
/// everything that the second process read or had acknowledged survives.
async fn survives_failed_fsync(
    seed: u64,
    reopen: fn(&FaultDisk) -> Result<OpenStore, OpenError>,
) -> bool {
    let disk = FaultDisk::new();
    let mut rng = Xorshift::new(seed);
    let mut model = Model::new();
    let store = start(open(&disk).unwrap(), 0, 0);
    commit_random_ops(&store, &mut model, &mut rng, seed % 40).await;
    disk.fail_sync(true);
    // Fail the fsync of either a commit or the final checkpoint. The commit has enough payloads for
    // them to stay in their segment instead of being copied.
    if !seed.is_multiple_of(4) {
        let ops = (100..190_u8).map(|key| put(Table::Messages, &[key], &[key; 1_000])).collect();
        assert!(submit(&store, WriteClass::Growth, ops).unwrap().await.is_err());
    }
    store.close().await;
    let disk = disk.after_crash();
    let reopened = reopen(&disk).unwrap();
    let mut expected = contents(&reopened);
    assert!(model.iter().all(|(key, value)| expected.get(key) == Some(value)), "seed {seed}");
    let store = start(reopened, 1_000, 0);
    commit_random_ops(&store, &mut expected, &mut rng, seed % 7).await;
    let Ok(last) = open(&disk.power_loss(seed)) else { return false };
    let is_stored = |((table, key), value): (&(Table, Vec<u8>), &Vec<u8>)| {
        last.get(*table, key).is_ok_and(|row| row.is_some_and(|row| row.bytes == value[..]))
    };
    expected.iter().all(is_stored) && !last.has_data_loss().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_ignores_page_cache_after_failed_fsync() {
    const SEEDS: u64 = 100;
    let mut seeds_with_loss = 0;
    for seed in 0..SEEDS {
        assert!(survives_failed_fsync(seed, open).await, "seed {seed}");
        let open_with_cache =
            |disk: &FaultDisk| without(Rule::StartupDropsPageCache, || open(disk));
        seeds_with_loss += u64::from(!survives_failed_fsync(seed, open_with_cache).await);
    }
    println!(
        "failed fsync: trusting the page cache at startup loses data in {seeds_with_loss} of {SEEDS} seeds"
    );
    assert!(seeds_with_loss > SEEDS / 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_starts_deletes_and_compacts_on_externally_filled_disk() {
    let disk = FaultDisk::new();
    let settings = StoreSettings { reserve_bytes: RESERVE_BYTES, ..SMALL_STORE };
    let open = |disk: &FaultDisk| Store::open(Arc::new(disk.clone()), &settings).unwrap();
    let message = |n: u32| put(Table::Messages, &n.to_be_bytes(), &[7; 1_000]);
    let store = start(open(&disk), 0, RESERVE_BYTES);
    for first in (0..2_000).step_by(50) {
        submit(&store, WriteClass::Growth, (first..first + 50).map(message).collect())
            .unwrap()
            .await
            .unwrap();
    }
    let disk = disk.after_crash();
    disk.fill_up();
    let store = start(open(&disk), 100, RESERVE_BYTES);
    assert_eq!(store.admit(WriteClass::Growth, 1).unwrap_err(), NoSpace::DiskFull);
    for n in 0..1_999_u32 {
        disk.fill_up();
        let removal =
            RowOp::Delete { table: Table::Messages, key: n.to_be_bytes().to_vec().into() };
        let ops = vec![removal, put(Table::Grants, &n.to_be_bytes(), &[1; 100])];
        submit(&store, WriteClass::Reserve, ops).unwrap().await.unwrap();
    }
    store.close().await;
    disk.fill_up();
    Store::compact(&disk, &settings, &tertulia_store::NoIndexes).unwrap();
    disk.fill_up();
    assert_eq!(contents(&open(&disk)).len(), 2_000);
    let rejected = disk.rejected_writes();
    let ballast_bytes = disk.ballast().bytes().unwrap();
    println!(
        "store on a full disk: {rejected} writes took space from the ballast, {ballast_bytes} bytes of ballast remain"
    );
    assert!(rejected > 0 && ballast_bytes > RESERVE_BYTES / 4);
}

#[test]
fn huge_reserve_does_not_fill_the_disk() {
    let disk = FaultDisk::new();
    Store::open(Arc::new(disk.clone()), &StoreSettings { reserve_bytes: 1 << 40, ..SMALL_STORE })
        .unwrap();
    assert_eq!(disk.ballast().bytes().unwrap(), 128 << 20);
}
