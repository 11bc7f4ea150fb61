//! Restoring the index of the payloads after one of its pages is lost.

use crate::corrupt_pages::{PAGE_BYTES, key, with_changed_tables, write};
use crate::{Model, apply, contents, open, put};
use common::fault_disk::{FaultDisk, SMALL_STORE, split_image};
use std::sync::Arc;
use tertulia_node::StreamIndexes;
use tertulia_protocol::stream::SubscriptionSet;
use tertulia_store::{
    IndexRules, Lookup, OpenError, OpenStore, RowOp, Store, SurvivingRows, Table,
};

const MESSAGES: u32 = 300;
/// The type byte at the start of a branch page.
const BRANCH: u8 = 2;

/// Every third message has been deleted, and has a row in `Grants` that says so.
struct Rules;

impl IndexRules for Rules {
    fn is_stored(&self, rows: &SurvivingRows, key: &[u8]) -> bool {
        key.starts_with(b"key") && rows.get(Table::Grants, key) == Lookup::Absent
    }

    fn pending_keys(&self, _: &SurvivingRows, _: &[u8]) -> Vec<Vec<u8>> {
        Vec::new()
    }
}

fn reopen(disk: &FaultDisk) -> Result<OpenStore, OpenError> {
    Store::open_with(Arc::new(disk.clone()), &SMALL_STORE, &Rules)
}

fn delete(n: u32) -> RowOp {
    RowOp::Delete { table: Table::Messages, key: key(n).into() }
}

/// Returns a store whose payloads are in their original segment, relocated, and in the tables.
async fn closed_store() -> (Vec<u8>, Model) {
    let segment_bytes = SMALL_STORE.segment_bytes as usize;
    let message = |n: u32, bytes| put(Table::Messages, &key(n), &vec![n as u8; bytes]);
    let settle = |n| [delete(n), put(Table::Grants, &key(n), b"")];
    let commits: [Vec<RowOp>; 4] = [
        (0..200).map(|n| message(n, segment_bytes / 400)).collect(),
        (200..MESSAGES - 1).map(|n| message(n, 20)).collect(),
        vec![message(MESSAGES - 1, segment_bytes / 6)],
        (0..MESSAGES).step_by(3).flat_map(settle).collect(),
    ];
    let disk = FaultDisk::new();
    let mut model = Model::new();
    for ops in commits {
        apply(&mut model, &ops);
        assert!(write(open(&disk).unwrap(), ops).await);
    }
    (disk.image(), model)
}

/// Covers G18.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_loss_during_a_rebuild_loses_no_payload() {
    let (image, model) = closed_store().await;
    let disk = with_changed_tables(&image, |file| {
        let pages = file.chunks_mut(PAGE_BYTES).filter(|page| page[0] == BRANCH);
        pages.filter(|page| page.windows(3).any(|it| it == b"key")).for_each(|page| page.fill(0));
    });
    assert!(reopen(&disk).unwrap().get(Table::Messages, &key(1)).is_err());
    let corrupt_image = disk.image();
    for cut in 1.. {
        let disk = FaultDisk::with_image(corrupt_image.clone());
        disk.cut_power_after(cut);
        let is_done = reopen(&disk).is_ok();
        assert!(contents(&reopen(&disk.power_loss(cut)).unwrap()) == model, "cut {cut}");
        if is_done {
            break;
        }
    }
    // The segments are released with their last restored payload.
    assert!(write(reopen(&disk).unwrap(), (0..MESSAGES).map(delete).collect()).await);
    for _ in 0..2 {
        assert!(write(reopen(&disk).unwrap(), vec![delete(0)]).await);
    }
    let journal_bytes = split_image(&disk.image())[1].len() as u64;
    assert!(journal_bytes <= 2 * (SMALL_STORE.segment_bytes + PAGE_BYTES as u64));
}

/// The store verifies the restored rows by their number, so they must include those of a removed
/// subscription that have not been swept yet. Otherwise these could hide a superfluous row.
#[tokio::test]
async fn rebuild_counts_the_unswept_rows_of_a_removed_subscription() {
    let stream = &b"the topic's id.."[..];
    let reader = &[stream, b"a removed reader"].concat()[..];
    // A timestamp and a sequenced dot.
    let position = &[0; 45][..];
    let unswept = [reader, position].concat();
    let no_subscriptions = postcard::to_stdvec(&SubscriptionSet::default()).unwrap();
    let rows = vec![
        put(Table::Streams, &[stream, b"set"].concat(), &no_subscriptions),
        put(Table::Streams, reader, b""),
        put(Table::Messages, &[stream, position].concat(), b"no header"),
        put(Table::Pending, &unswept, b""),
    ];
    let disk = FaultDisk::new();
    assert!(write(open(&disk).unwrap(), rows).await);
    let disk = with_changed_tables(&disk.image(), |file| {
        let has_row = |page: &&mut [u8]| page.windows(unswept.len()).any(|it| it == unswept);
        file.chunks_mut(PAGE_BYTES).filter(has_row).for_each(|page| page.fill(0));
    });
    let read = || {
        let store = Store::open_with(Arc::new(disk.clone()), &SMALL_STORE, &StreamIndexes);
        store.unwrap().get(Table::Pending, &unswept)
    };
    assert!(read().is_err());
    let restored = read().unwrap().expect("the row should be restored");
    assert!(restored.bytes.is_empty(), "the row should be verified");
}
