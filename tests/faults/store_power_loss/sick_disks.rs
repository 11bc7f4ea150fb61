//! A disk that others fill to the last byte, and one that goes on showing what its fsync has lost.

use crate::fault_disk::{FaultDisk, SMALL_STORE, Xorshift};
use crate::{Model, apply, contents, open, put, random_ops, start, submit};
use std::sync::Arc;
use tertulia_base::rules::{Rule, without};
use tertulia_base::seams::Disk as _;
use tertulia_store::StoreSettings;
use tertulia_store::{NoRoom, OpenError, OpenStore, RowOp, Store, Table, WriteClass};

const RESERVE_BYTES: u64 = 8 << 20;

/// Commits until the store fails or so many are done; keeps the model up with those that were acknowledged.
async fn commit_some(store: &Store, model: &mut Model, random: &mut Xorshift, count: u64) {
    for _ in 0..count {
        let ops = random_ops(random);
        if submit(store, WriteClass::Growth, ops.clone()).unwrap().await.is_ok() {
            apply(model, &ops);
        }
    }
}

/// An fsync fails, the store is opened again on the same machine, and later the power goes. Returns whether all is
/// there that the second process has read or was acknowledged.
async fn outlasts_a_failed_fsync(
    seed: u64,
    reopen: fn(&FaultDisk) -> Result<OpenStore, OpenError>,
) -> bool {
    let (disk, mut random, mut model) = (FaultDisk::new(), Xorshift::new(seed), Model::new());
    let store = start(open(&disk).unwrap(), 0, 0);
    commit_some(&store, &mut model, &mut random, seed % 40).await;
    disk.fail_sync(true);
    // The fsync of a commit fails, or that of the last checkpoint. So many payloads stay in the journal.
    if !seed.is_multiple_of(4) {
        let ops = (100..190_u8).map(|key| put(Table::Messages, &[key], &[key; 1_000])).collect();
        assert!(submit(&store, WriteClass::Growth, ops).unwrap().await.is_err());
    }
    store.close().await;
    let disk = disk.outlive();
    let again = reopen(&disk).unwrap();
    let mut seen = contents(&again);
    assert!(model.iter().all(|(key, value)| seen.get(key) == Some(value)), "seed {seed}");
    let store = start(again, 1_000, 0);
    commit_some(&store, &mut seen, &mut random, seed % 7).await;
    let Ok(last) = open(&disk.power_loss(seed)) else { return false };
    let has = |((table, key), value): (&(Table, Vec<u8>), &Vec<u8>)| {
        last.get(*table, key).is_ok_and(|row| row.is_some_and(|row| row.bytes == value[..]))
    };
    seen.iter().all(has) && !last.has_lost().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r56_a_start_does_not_believe_what_a_failed_fsync_has_left_in_the_cache() {
    const SEEDS: u64 = 100;
    let mut caught = 0;
    for seed in 0..SEEDS {
        assert!(outlasts_a_failed_fsync(seed, open).await, "seed {seed}");
        let trusting = |disk: &FaultDisk| without(Rule::StartsDistrustTheCache, || open(disk));
        caught += u64::from(!outlasts_a_failed_fsync(seed, trusting).await);
    }
    println!(
        "{SEEDS} seeds of a failed fsync: a start that believes the cache loses data in {caught}"
    );
    assert!(caught > SEEDS / 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r9_a_disk_that_others_keep_full_lets_the_store_start_remove_and_compact() {
    let (disk, settings) =
        (FaultDisk::new(), StoreSettings { reserve_bytes: RESERVE_BYTES, ..SMALL_STORE });
    let open = |disk: &FaultDisk| Store::open(Arc::new(disk.clone()), &settings).unwrap();
    let message = |n: u32| put(Table::Messages, &n.to_be_bytes(), &[7; 1_000]);
    let store = start(open(&disk), 0, RESERVE_BYTES);
    for first in (0..2_000).step_by(50) {
        submit(&store, WriteClass::Growth, (first..first + 50).map(message).collect())
            .unwrap()
            .await
            .unwrap();
    }
    let disk = disk.outlive();
    disk.fill_up();
    let store = start(open(&disk), 100, RESERVE_BYTES);
    assert_eq!(store.admit(WriteClass::Growth, 1).unwrap_err(), NoRoom::DiskFull);
    for n in 0..1_999_u32 {
        disk.fill_up();
        let removal = RowOp::Delete { table: Table::Messages, key: n.to_be_bytes().to_vec() };
        let ops = vec![removal, put(Table::Grants, &n.to_be_bytes(), &[1; 100])];
        submit(&store, WriteClass::Reserve, ops).unwrap().await.unwrap();
    }
    store.close().await;
    disk.fill_up();
    Store::compact(&disk, &settings).unwrap();
    disk.fill_up();
    assert_eq!(contents(&open(&disk)).len(), 2_000);
    let (refused, left) = (disk.refused_writes(), disk.ballast().bytes().unwrap());
    println!(
        "store on a full disk: {refused} writes took room from the ballast, {left} bytes of it are left"
    );
    assert!(refused > 0 && left > RESERVE_BYTES / 4);
}

#[test]
fn a_huge_reserve_does_not_fill_the_disk() {
    let disk = FaultDisk::new();
    Store::open(Arc::new(disk.clone()), &StoreSettings { reserve_bytes: 1 << 40, ..SMALL_STORE })
        .unwrap();
    assert_eq!(disk.ballast().bytes().unwrap(), 128 << 20);
}
