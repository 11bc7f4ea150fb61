#![allow(clippy::unwrap_used)]
use super::*;
use crate::{FileDisk, Store, scratch, scratch_at};
use std::os::unix::fs::MetadataExt as _;
use tempfile::TempDir;
use tertulia_base::os;

fn start() -> (TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let store = scratch_at(dir.path());
    (dir, store)
}

#[tokio::test]
async fn pages_of_any_size_stay_intact_while_slots_are_reused() {
    let (_dir, store) = start();
    let file = store.index_file();
    let mut pages: Vec<(PageId, Vec<u8>)> = Vec::new();
    for step in 0..6_000_usize {
        let random = step * 2_654_435_761 / 1_024;
        let bytes = vec![step as u8; random % [100, 3_000, 9_000, 70_000][step % 4]];
        pages.push((file.write(&bytes).unwrap(), bytes));
        if pages.len() > 1_000 {
            let (id, bytes) = pages.swap_remove(random % pages.len());
            assert!(file.read(id).unwrap() == bytes);
            file.free(id);
            file.release_space();
        }
    }
    let live_bytes: u64 = pages.iter().map(|(id, _)| u64::from(id.len)).sum();
    assert!(file.allocated_bytes() < 2 * live_bytes + 42 * CHUNK_BYTES);
}

#[tokio::test]
async fn corrupt_stale_and_misdirected_pages_are_detected() {
    let (_dir, store) = start();
    let file = store.index_file();
    let old = file.write(b"old page").unwrap();
    file.free(old);
    let new = file.write(b"new page").unwrap();
    assert_eq!(old.offset, new.offset);
    for bytes in [b"new pagf", b"old page", b"any page", &[0; 8]] {
        file.file.write(new.offset, bytes).unwrap();
        assert_eq!(file.read(new).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
    assert!(!*store.failed().borrow());
}

#[tokio::test]
async fn leftover_file_is_removed_and_the_new_one_has_no_name() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(FileDisk::SCRATCH);
    std::fs::write(&path, b"leftover").unwrap();
    let store = scratch_at(dir.path());
    assert!(!path.exists());
    store.index_file().write(b"page").unwrap();
    assert!(!path.exists());
}

#[tokio::test]
async fn space_of_freed_pages_returns_to_the_file_system() {
    if !os::is_linux() {
        return;
    }
    let (dir, store) = start();
    let file = store.index_file();
    let mut ids: Vec<_> = (0..1_024).map(|_| file.write(&[7; 4_096]).unwrap()).collect();
    let target = dir.path().canonicalize().unwrap().join("scratch (deleted)");
    let mut descriptors = std::fs::read_dir("/proc/self/fd").unwrap().flatten().map(|it| it.path());
    let path = descriptors.find(|it| it.read_link().is_ok_and(|it| it == target)).unwrap();
    let disk_bytes = || path.metadata().unwrap().blocks() * 512;
    assert!(disk_bytes() >= 4 << 20);
    let kept = ids.remove(500);
    for id in ids {
        file.free(id);
    }
    file.release_space();
    assert_eq!(file.allocated_bytes(), CHUNK_BYTES);
    assert!(disk_bytes() < 2 * CHUNK_BYTES);
    assert_eq!(file.read(kept).unwrap(), [7; 4_096]);
}

#[tokio::test(start_paused = true)]
async fn writes_pause_after_an_error_and_during_a_stall() {
    // This store's directory no longer exists, so the file cannot be created.
    let store = scratch();
    let file = store.index_file();
    assert!(file.write(b"page").is_none());
    assert_eq!(file.slots.lock().used_bytes(), 0);
    assert!(!file.is_writable());
    tokio::time::advance(WRITE_PAUSE).await;
    assert!(file.is_writable());
    file.set_stalled(true);
    assert!(!file.is_writable());
}
