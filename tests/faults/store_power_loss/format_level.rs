//! Tests that an old binary never opens a store that has data of a newer format level.

use crate::{open, put, start, submit};
use common::fault_disk::{FaultDisk, SMALL_STORE, split_image};
use std::sync::Arc;
use tertulia_base::format::FormatLevel;
use tertulia_store::{OpenError, OpenStore, Store, StoreSettings, Table, WriteClass};

fn open_with_new_binary(disk: &FaultDisk) -> OpenStore {
    let settings = StoreSettings { format_level_max: FormatLevel::TEST, ..SMALL_STORE };
    Store::open(Arc::new(disk.clone()), &settings).unwrap()
}

/// Raises the level, and returns whether a row was committed after that.
async fn raise_and_write(store: &Store) -> bool {
    store.format().raise(FormatLevel::TEST).unwrap();
    submit(store, WriteClass::Growth, vec![put(Table::Records, b"new", b"")]).unwrap().await.is_ok()
}

/// Returns whether the old binary rejects the store. If so, checks that it writes nothing.
fn is_rejected(image: &[u8]) -> bool {
    let disk = FaultDisk::with_image(image.to_vec());
    let Err(error) = open(&disk) else { return false };
    assert!(matches!(error, OpenError::UnsupportedLevel(_)), "{error}");
    assert!(disk.image() == image);
    true
}

#[tokio::test]
async fn level_is_durable_before_newer_data() {
    let mut outcomes = std::collections::BTreeSet::new();
    for seed in 0..160 {
        let disk = FaultDisk::new();
        let store = start(open_with_new_binary(&disk), 0, 0);
        disk.cut_power_after(1 + seed % 8);
        let is_committed = raise_and_write(&store).await;
        let disk = disk.power_loss(seed);
        let is_rejected = is_rejected(&disk.image());
        let has_row = open_with_new_binary(&disk).get(Table::Records, b"new").unwrap().is_some();
        assert!(has_row || !is_committed, "seed {seed}");
        outcomes.insert((is_rejected, has_row));
    }
    assert_eq!(outcomes, [(false, false), (true, false), (true, true)].into());
}

#[tokio::test]
async fn corrupt_copy_of_the_level_is_ignored_and_repaired() {
    let disk = FaultDisk::new();
    let store = start(open_with_new_binary(&disk), 0, 0);
    assert!(raise_and_write(&store).await);
    store.close().await;
    let image = disk.image();
    let journal = split_image(&image)[1];
    for offset in (0..38).chain(4_096..4_134) {
        let disk = FaultDisk::with_image(image.clone());
        disk.flip(image.len() - journal.len() + offset, 99);
        assert_ne!(split_image(&disk.image())[1][offset], journal[offset]);
        assert!(is_rejected(&disk.image()), "offset {offset}");
        drop(open_with_new_binary(&disk));
        assert_eq!(split_image(&disk.image())[1][offset], journal[offset]);
    }
}
