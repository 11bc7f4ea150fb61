#![allow(clippy::unwrap_used)]

use super::*;
use crate::stream::tests::harness::keyed_envelope;

/// Keys with started hashes, and the changes that they have made.
struct Fixture {
    keys: Keys,
    hashes: ChunkHashes,
    changes: Vec<Change>,
}

impl Fixture {
    fn new() -> Self {
        let pager = Pager::default();
        let mut hashes = ChunkHashes::new(&pager);
        hashes.start(false, 1, usize::MAX, &Default::default());
        Self { keys: Keys::new(&pager), hashes, changes: Vec::new() }
    }

    fn put(&mut self, id: KeyedId, entry: &DedupEntry, is_stored: bool) {
        self.keys.put(id, entry.clone(), is_stored, &mut self.hashes, &mut self.changes);
    }

    fn expired_at(&self, wall_ms: u64) -> Vec<KeyedId> {
        self.keys.expired_at(wall_ms, 0, None).map(|(_, id)| id).collect()
    }
}

fn sent(key: u8, content: u8, wall_ms: u64) -> (KeyedId, DedupEntry) {
    let envelope = keyed_envelope(key, content, wall_ms);
    let id = envelope.header.dot.key().unwrap();
    (id, DedupEntry::from_envelope(id, &envelope))
}

#[test]
fn each_change_writes_its_row_and_marks_its_chunk() {
    let mut fixture = Fixture::new();
    let (id, entry) = sent(1, 1, 1_000);

    fixture.put(id, &entry, false);
    assert_eq!(fixture.hashes.pop_dirty(), Some((Chunk::Key(id), true)));
    fixture.hashes.set(Chunk::Key(id), 1);

    fixture.keys.remove(id, Report::No, &mut fixture.hashes, &mut fixture.changes);
    assert_eq!(fixture.hashes.pop_dirty(), Some((Chunk::Key(id), false)));
    assert_eq!(fixture.changes, [Change::PutDedupEntry(id, entry), Change::DeleteDedupEntry(id)]);
}

#[test]
fn forgetting_a_key_without_a_hash_leaves_no_work_for_a_comparison() {
    let mut fixture = Fixture::new();
    let (id, entry) = sent(1, 1, 1_000);
    fixture.put(id, &entry, false);
    fixture.hashes.pop_dirty();

    fixture.keys.remove(id, Report::No, &mut fixture.hashes, &mut fixture.changes);
    assert_eq!(fixture.hashes.pop_dirty(), None);
}

#[test]
fn removed_entry_leaves_every_index() {
    let mut fixture = Fixture::new();
    let (id, entry) = sent(1, 1, 1_000);
    fixture.put(id, &entry, false);
    assert!(fixture.keys.is_taken(entry.window));

    fixture.keys.remove(id, Report::No, &mut fixture.hashes, &mut fixture.changes);
    let Keys { by_id, by_expiry, by_key, copies, .. } = &fixture.keys;
    assert_eq!(by_id.len() + by_expiry.len() + by_key.len() + copies.len(), 0);
}

#[test]
fn entry_cannot_expire_while_its_message_is_stored() {
    let mut fixture = Fixture::new();
    let (id, entry) = sent(1, 1, 1_000);

    fixture.put(id, &entry, true);
    assert_eq!(fixture.expired_at(entry.window.until_ms), []);

    fixture.keys.release(id);
    assert_eq!(fixture.expired_at(entry.window.until_ms - 1), []);
    assert_eq!(fixture.expired_at(entry.window.until_ms), [id]);
}

#[test]
fn shortened_window_replaces_the_old_one() {
    let mut fixture = Fixture::new();
    let (id, retry) = sent(1, 1, 5_000);
    let first = DedupEntry { window: sent(1, 1, 1_000).1.window, ..retry.clone() };

    fixture.put(id, &retry, false);
    fixture.put(id, &first, false);
    assert_eq!(fixture.expired_at(first.window.until_ms), [id]);
    assert_eq!(fixture.expired_at(retry.window.until_ms), [id]);
    assert_eq!(fixture.keys.overlapping(first.window).count(), 1);
}
