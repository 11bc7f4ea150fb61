#![allow(clippy::unwrap_used)]
use super::*;
use tertulia_base::env::SystemSpawn;
use tertulia_base::os;

fn put(table: Table, key: &[u8], bytes: &[u8]) -> RowOp {
    RowOp::Put { table, key: key.into(), tag: 7, bytes: bytes.to_vec().into() }
}

fn delete(table: Table, key: &[u8]) -> RowOp {
    RowOp::Delete { table, key: key.into() }
}

fn options() -> StoreOptions {
    let stamp = |n: u64| put(Table::Node, b"stamp", &n.to_le_bytes());
    StoreOptions { reserve_bytes: 0, stamp: Arc::new(stamp) }
}

struct TestDir(tempfile::TempDir);

impl TestDir {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn disk(&self) -> Arc<FileDisk> {
        Arc::new(FileDisk::open(self.0.path().join("store")).unwrap())
    }

    /// Returns the paths of the tables file and the journal.
    fn files(&self) -> [std::path::PathBuf; 2] {
        std::fs::create_dir_all(self.0.path().join("store")).unwrap();
        FileDisk::FILES.map(|name| self.0.path().join("store").join(name))
    }

    fn open(&self) -> Result<OpenStore, OpenError> {
        Store::open(self.disk(), &small_settings())
    }

    fn start(&self, last_commit: u64) -> Store {
        self.open().unwrap().start(&SystemSpawn, options(), last_commit)
    }
}

fn submit(store: &Store, ops: Vec<RowOp>) -> Ticket {
    let bytes = ops.iter().map(RowOp::bytes).sum();
    store.submit(store.admit(WriteClass::Growth, bytes).unwrap(), ops)
}

fn value(store: &Store, table: Table, key: &[u8]) -> Option<Vec<u8>> {
    store.get(table, key).unwrap().map(|row| row.bytes.to_vec())
}

fn keys(rows: Vec<ScannedRow>) -> Vec<Vec<u8>> {
    rows.into_iter().map(|(key, row)| row.map(|_| key).unwrap()).collect()
}

#[tokio::test]
async fn spliced_row_is_read_back_even_if_it_exceeds_a_segment() {
    let dir = TestDir::new();
    let store = dir.start(0);
    for size in [100, small_settings().segment_bytes as usize] {
        let payload = vec![2_u8; size];
        let expected = [&[1][..], &payload[..], &[3][..]].concat();
        let mut row: Spliced = vec![1_u8].into();
        row.push_shared(payload.into());
        row.buffer_mut().push(3);
        let op = RowOp::PutSpliced { key: b"a"[..].into(), tag: 7, bytes: Box::new(row) };
        assert_eq!(op.bytes(), put(Table::Messages, b"a", &expected).bytes());
        submit(&store, vec![op]).await.unwrap();
        assert_eq!(value(&store, Table::Messages, b"a"), Some(expected));
    }
}

#[tokio::test]
async fn rows_and_stamp_survive_a_close() {
    let dir = TestDir::new();
    let store = dir.start(41);
    let ops = vec![put(Table::Messages, b"a", b"1"), put(Table::Streams, b"a", b"2")];
    assert_eq!(submit(&store, ops).await, Ok(42));
    assert_eq!(submit(&store, vec![delete(Table::Streams, b"a")]).await, Ok(43));
    assert_eq!(store.commit_number(), 43);
    store.close().await;
    let open = dir.open().unwrap();
    let stamp = open.get(Table::Node, b"stamp").unwrap().unwrap();
    assert_eq!(stamp.bytes[..], 43u64.to_le_bytes());
    let row = open.get(Table::Messages, b"a").unwrap().unwrap();
    assert_eq!((row.tag, &row.bytes[..]), (7, &b"1"[..]));
    assert_eq!(open.get(Table::Streams, b"a").unwrap(), None);
    assert_eq!(open.get(Table::Grants, b"a").unwrap(), None);
}

#[tokio::test]
async fn each_copy_of_a_table_restores_the_rows_that_are_corrupt_in_the_other() {
    let dir = TestDir::new();
    let store = dir.start(0);
    let votes = [(b"a", b"the first vote"), (b"b", b"the other vote")];
    let ops = votes.map(|(key, vote)| put(Table::Acceptors, key, vote));
    submit(&store, ops.into()).await.unwrap();
    store.close().await;

    // A value starts with its tag, which the mirror inverts.
    let [tables, _] = dir.files();
    let mut file = std::fs::read(&tables).unwrap();
    for ((_, vote), tag) in votes.into_iter().zip([7, !7]) {
        let is_row = |row: &[u8]| row[0] == tag && row.ends_with(vote);
        let start = file.windows(codec::HEADER_BYTES + vote.len()).position(is_row).unwrap();
        file[start + codec::HEADER_BYTES] ^= 1;
    }
    std::fs::write(&tables, file).unwrap();

    let store = dir.start(1);
    for (key, vote) in votes {
        assert_eq!(value(&store, Table::Acceptors, key).unwrap(), vote);
    }
    assert!(!store.has_corrupt_metadata());
}

#[tokio::test]
async fn last_op_on_a_key_wins() {
    let dir = TestDir::new();
    let store = dir.start(0);
    let a = &b"a"[..];
    let b = &b"b"[..];
    let table = Table::Records;
    let first = submit(&store, vec![put(table, a, b"1"), delete(table, b), put(table, b, b"1")]);
    let second = submit(&store, vec![put(table, a, b"2"), delete(table, b)]);
    assert!(first.await.unwrap() <= second.await.unwrap());
    assert_eq!(value(&store, table, a).unwrap(), b"2");
    assert_eq!(value(&store, table, b), None);
}

#[tokio::test]
async fn barrier_waits_for_earlier_writes_without_a_commit() {
    let dir = TestDir::new();
    let store = dir.start(0);
    assert_eq!(store.barrier().await, Ok(0));
    let write = submit(&store, vec![put(Table::Grants, b"k", b"v")]);
    assert_eq!(store.barrier().await, Ok(1));
    assert_eq!(write.await, Ok(1));
    assert_eq!(store.barrier().await, Ok(1));
    assert_eq!(store.commit_number(), 1);
}

/// Submits a row whose fsync may be deferred for `seconds`, and returns a future that waits for it.
fn put_deferred(store: &Store, seconds: u64) -> impl Future<Output = Result<u64, StoreClosed>> {
    let flush = Flush::Within(std::time::Duration::from_secs(seconds));
    let admission = store.admit(WriteClass::Growth, 100).unwrap().with_flush(flush);
    store.wait_durable(store.submit(admission, vec![put(Table::Grants, b"k", b"late")]), flush)
}

#[tokio::test]
async fn deferred_write_commits_on_barrier_or_timeout_or_close() {
    let dir = TestDir::new();
    let store = dir.start(0);
    let first = put_deferred(&store, 3_600);
    assert_eq!(store.barrier().await, Ok(1));
    assert_eq!(first.await, Ok(1));
    assert_eq!(put_deferred(&store, 0).await, Ok(2));
    let last = put_deferred(&store, 3_600);
    store.clone().close().await;
    assert_eq!(last.await, Ok(3));
}

#[test]
fn deferred_write_wakes_the_writer_when_cancelled() {
    use futures_util::FutureExt as _;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let _entered = runtime.enter();
    let (sender, mut receiver) = queue::queue();
    let hour = std::time::Duration::from_secs(3_600);
    sender.send(WriterCommand::Close, Flush::Within(hour)).unwrap();
    assert_eq!(sender.await_deferred_commit(hour, std::future::ready(7)).now_or_never(), Some(7));
    assert_eq!(receiver.wait().now_or_never(), None);
    assert_eq!(
        sender.await_deferred_commit(hour, std::future::pending::<()>()).now_or_never(),
        None
    );
    assert_eq!(receiver.wait().now_or_never(), Some(Some(())));
}

#[tokio::test]
async fn scan_respects_bounds_and_limit() {
    let dir = TestDir::new();
    let store = dir.start(0);
    let ops = (0..100u8).map(|n| put(Table::Messages, &[n], &[n; 300])).collect();
    submit(&store, ops).await.unwrap();
    let scan = |from, to, limit| keys(store.scan(Table::Messages, from, to, limit).unwrap());
    let key_range = |from: u8, to: u8| (from..to).map(|n| vec![n]).collect::<Vec<_>>();
    assert_eq!(scan(Bound::Unbounded, Bound::Unbounded, 1000), key_range(0, 100));
    assert_eq!(scan(Bound::Included(&[5]), Bound::Excluded(&[9]), 1000), key_range(5, 9));
    assert_eq!(scan(Bound::Excluded(&[5]), Bound::Included(&[9]), 1000), key_range(6, 10));
    assert_eq!(scan(Bound::Excluded(&[5]), Bound::Unbounded, 3), key_range(6, 9));
    assert!(scan(Bound::Included(&[9]), Bound::Excluded(&[5]), 9).is_empty());
    assert!(scan(Bound::Unbounded, Bound::Unbounded, 0).is_empty());
    let empty = store.scan(Table::Grants, Bound::Included(&[9]), Bound::Unbounded, 9);
    assert!(empty.unwrap().is_empty());
}

#[tokio::test]
async fn close_commits_pending_writes_and_rejects_new_ones() {
    let dir = TestDir::new();
    let store = dir.start(0);
    let other = store.clone();
    let tickets: Vec<_> = (0..500u32)
        .map(|n| submit(&store, vec![put(Table::Messages, &n.to_be_bytes(), b"")]))
        .collect();
    store.close().await;
    for ticket in tickets {
        ticket.await.unwrap();
    }
    assert_eq!(other.barrier().await, Err(StoreClosed));
    assert!(matches!(other.get(Table::Messages, b""), Err(ReadError::Closed)));
    assert!(!*other.failed().borrow());
    assert_eq!(other.shared.space.waiting_bytes(), 0);
    other.close().await;
    let open = dir.open().unwrap();
    let rows = open.scan(Table::Messages, Bound::Unbounded, Bound::Unbounded, 1000).unwrap();
    assert_eq!(rows.len(), 500);
}

#[tokio::test]
async fn panic_in_a_commit_fails_the_store() {
    let dir = TestDir::new();
    let options = StoreOptions { reserve_bytes: 0, stamp: Arc::new(|_| panic!("injected panic")) };
    let store = dir.open().unwrap().start(&SystemSpawn, options, 0);
    assert_eq!(submit(&store, vec![put(Table::Grants, b"k", b"v")]).await, Err(StoreClosed));
    assert!(*store.failed().borrow());
    assert_eq!(store.barrier().await, Err(StoreClosed));
    assert_eq!(store.shared.space.waiting_bytes(), 0);
}

/// Sets one byte in both copies of a file's header, whose last four bytes are a checksum.
fn edit_header(path: &std::path::Path, header_bytes: usize, offset: usize, value: u8) {
    let mut file = std::fs::read(path).unwrap();
    for start in [0, 4_096] {
        let (body, checksum) = file[start..start + header_bytes].split_at_mut(header_bytes - 4);
        body[offset] = value;
        checksum.copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
    }
    std::fs::write(path, file).unwrap();
}

/// Any other error would count as data loss, and a member would set its store aside.
#[tokio::test]
async fn obsolete_store_is_recognized_by_either_file_and_left_unchanged() {
    for destroyed in [None, Some(0), Some(1)] {
        let dir = TestDir::new();
        let store = dir.start(0);
        submit(&store, vec![put(Table::Records, b"key", b"value")]).await.unwrap();
        store.close().await;

        // Give the tables the version 0, and the journal the level 0.3.
        let files = dir.files();
        edit_header(&files[0], 512, 505, 0);
        edit_header(&files[1], 38, 33, 3);
        if let Some(index) = destroyed {
            std::fs::write(&files[index], [1; 16_384]).unwrap();
        }
        let read_files = || files.each_ref().map(|path| std::fs::read(path).unwrap());
        let before = read_files();

        let result = FileDisk::check_format(&dir.0.path().join("store"));
        assert!(matches!(result, Err(OpenError::Obsolete)), "{destroyed:?}: {result:?}");
        assert!(matches!(dir.open(), Err(OpenError::Obsolete)), "{destroyed:?}");
        assert!(read_files() == before, "{destroyed:?}");
    }
}

#[tokio::test]
async fn missing_table_is_reported_as_corruption() {
    let dir = TestDir::new();
    dir.start(0).close().await;
    let [tables, journal] = disk::GuardedFile::pair(&*dir.disk(), 0);
    drop(journal);
    let tables = paged_file::PagedFile::open(tables).unwrap();
    let file = redb::Database::builder().create_with_backend(tables).unwrap();
    let write = file.begin_write().unwrap();
    let table = redb::TableDefinition::<&[u8], &[u8]>::new("acceptors");
    assert!(write.delete_table(table).unwrap());
    write.commit().unwrap();
    drop(file);
    assert!(matches!(dir.open(), Err(OpenError::Corrupt(_))));
}

/// Corrupts each byte of the key and the value in turn, wherever the row occurs in the file. Each
/// byte is corrupted first in one copy and then in the other, which proves that the first copy was
/// repaired.
#[tokio::test]
async fn corrupt_node_row_is_repaired_from_its_other_copy() {
    const KEY: &[u8] = b"identity";
    let dir = TestDir::new();
    let bytes = b"node 7";
    let store = dir.start(0);
    submit(&store, vec![put(Table::Node, KEY, bytes)]).await.unwrap();
    store.close().await;
    let [path, _] = dir.files();
    let flip = |tag: u8, offset: usize| {
        let mut stored = vec![0; codec::HEADER_BYTES + bytes.len()];
        codec::encode_into(&mut stored, KEY, tag, bytes);
        let mut file = std::fs::read(&path).unwrap();
        let mut flipped = 0;
        for page in file.chunks_mut(4_096) {
            let find = |part: &[u8]| page.windows(part.len()).position(|window| window == part);
            let (Some(key), Some(value)) = (find(KEY), find(&stored)) else { continue };
            page[offset.checked_sub(KEY.len()).map_or(key + offset, |offset| value + offset)] ^=
                0x10;
            flipped += 1;
        }
        assert!(flipped > 0, "no intact row with tag {tag} was found");
        std::fs::write(&path, file).unwrap();
    };
    for offset in 0..KEY.len() + codec::HEADER_BYTES + bytes.len() {
        for tag in [7, !7] {
            flip(tag, offset);
            let open = dir.open().unwrap();
            let row = open.get(Table::Node, KEY).unwrap().unwrap();
            assert_eq!((row.tag, &row.bytes[..]), (7, &bytes[..]), "byte {offset}");
        }
    }
}

#[tokio::test]
async fn prefetch_skips_only_the_rows_that_it_cannot_read() {
    let dir = TestDir::new();
    let store = dir.start(0);
    let payload = |n: u8| format!("payload {n}").into_bytes();
    for commit in [0..4, 5..7] {
        let ops = commit.map(|n| put(Table::Messages, &[n], &payload(n)));
        submit(&store, ops.collect()).await.unwrap();
    }

    let keys: Vec<RowKey> = (0..7).map(|n| vec![n].into()).collect();
    let prefetch = |store: &Store, bytes_max| -> Vec<_> {
        let rows = store.prefetch_messages(&keys, bytes_max).into_iter();
        rows.map(|row| row.map(|row| row.bytes.to_vec())).collect()
    };
    let mut expected: Vec<_> = (0..7).map(|n| (n != 4).then(|| payload(n))).collect();
    assert_eq!(prefetch(&store, usize::MAX), expected);
    assert_eq!(prefetch(&store, 1), expected[..1]);

    // After a close, the rows are found through the tables instead of the memtable.
    store.close().await;
    let [_, journal] = dir.files();
    let mut bytes = std::fs::read(&journal).unwrap();
    while let Some(start) = bytes.windows(9).position(|window| window == payload(1)) {
        bytes[start] ^= 1;
    }
    std::fs::write(journal, bytes).unwrap();

    expected[1] = None;
    assert_eq!(prefetch(&dir.start(2), usize::MAX), expected);
}

#[test]
fn foreign_file_is_rejected_and_left_unchanged() {
    let dir = TestDir::new();
    let [path, _] = dir.files();
    for content in [&b"some text"[..], &[0; 100], &[1; 100_000]] {
        std::io::Write::write_all(&mut std::fs::File::create(&path).unwrap(), content).unwrap();
        match dir.open() {
            // A power loss can leave zeros in a file that never held data.
            Ok(_) => assert_eq!(content, [0; 100]),
            Err(error) => {
                assert!(matches!(error, OpenError::NotAStore(_)), "{error}");
                assert_eq!(std::fs::read(&path).unwrap(), content);
            }
        }
    }
    std::fs::remove_file(&path).unwrap();
    let other = redb::Database::create(&path).unwrap();
    let write = other.begin_write().unwrap();
    write.open_table(redb::TableDefinition::<u64, u64>::new("theirs")).unwrap();
    write.commit().unwrap();
    drop(other);
    assert!(matches!(dir.open(), Err(OpenError::NotAStore(_))));
}

/// Concurrent checkpoints move the rows out of the memtable during this test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn row_is_readable_once_its_ticket_resolves() {
    let dir = TestDir::new();
    let store = dir.start(0);
    for n in 0_u32..2_000 {
        let key = n.to_be_bytes();
        submit(&store, vec![put(Table::Grants, &key, b"granted")]).await.unwrap();
        assert!(value(&store, Table::Grants, &key).is_some(), "{n}");
    }
}

#[tokio::test]
async fn missing_or_mismatched_file_is_rejected() {
    let dir = TestDir::new();
    let other = TestDir::new();
    for dir in [&dir, &other] {
        let store = dir.start(0);
        submit(&store, vec![put(Table::Grants, b"k", b"v")]).await.unwrap();
        store.close().await;
    }
    Store::compact(&*dir.disk(), &small_settings(), &NoIndexes).unwrap();
    for (own_file, foreign) in dir.files().iter().zip(other.files()) {
        let original = std::fs::read(own_file).unwrap();
        for replacement in [Vec::new(), std::fs::read(foreign).unwrap()] {
            std::fs::write(own_file, replacement).unwrap();
            assert!(matches!(dir.open(), Err(OpenError::Incomplete(_))), "{own_file:?}");
        }
        std::fs::write(own_file, original).unwrap();
        assert!(dir.open().unwrap().get(Table::Grants, b"k").unwrap().is_some());
    }
}

#[tokio::test]
async fn compaction_frees_the_space_of_removed_rows() {
    let dir = TestDir::new();
    let store = dir.start(0);
    // These rows are too large for a segment, so they go directly into the tables.
    for n in 0..20 {
        submit(&store, vec![put(Table::Messages, &[n], &vec![7; 500_000])]).await.unwrap();
    }
    submit(&store, (0..19).map(|n| delete(Table::Messages, &[n])).collect()).await.unwrap();
    store.close().await;
    let allocated = || FileDisk::allocated_bytes(&dir.0.path().join("store")).unwrap();
    let before = allocated();
    Store::compact(&*dir.disk(), &small_settings(), &NoIndexes).unwrap();
    assert!(allocated() < before / 2, "{before}");
    assert_eq!(value(&dir.start(21), Table::Messages, &[19]).unwrap().len(), 500_000);
}

impl TestDir {
    fn allocated_bytes(&self) -> u64 {
        FileDisk::allocated_bytes(&self.0.path().join("store")).unwrap()
    }
}

/// The first call may stop early because of the writes before it.
async fn reclaim(store: &Store) {
    for _ in 0..2 {
        store.reclaim(Duration::ZERO).await.unwrap();
    }
}

#[tokio::test]
async fn reclaim_releases_segments_that_a_remainder_is_spread_over() {
    const COUNT: u32 = 4_000;
    let body = |n: u32| n.to_be_bytes().repeat(250);
    // Batches of 500 are too large for a segment.
    for (batch, keep_every) in [(50, 100), (50, 3), (500, 3), (4, 100)] {
        let dir = TestDir::new();
        let store = dir.start(0);
        for first in (0..COUNT).step_by(batch as usize) {
            let message = |n: u32| put(Table::Messages, &n.to_be_bytes(), &body(n));
            submit(&store, (first..first + batch).map(message).collect()).await.unwrap();
        }
        let removed = (0..COUNT).filter(|n| n % keep_every != 0);
        let removals = removed.map(|n| delete(Table::Messages, &n.to_be_bytes()));
        submit(&store, removals.collect()).await.unwrap();
        reclaim(&store).await;
        let bytes_max = u64::from(2 * COUNT / keep_every * 1_000) + (1 << 20);
        // Other systems reuse free segments, but cannot return their space.
        if os::is_linux() {
            assert!(dir.allocated_bytes() < bytes_max, "{batch}: {}", dir.allocated_bytes());
        }
        let files = || dir.files().map(|path| std::fs::read(path).unwrap());
        let before = files();
        reclaim(&store).await;
        assert!(files() == before, "an idle store should not be written to");
        store.close().await;
        let store = dir.start(0);
        for n in 0..COUNT {
            let expected = (n % keep_every == 0).then(|| body(n));
            assert!(value(&store, Table::Messages, &n.to_be_bytes()) == expected, "message {n}");
        }
    }
}

#[tokio::test]
async fn reclaim_copies_nothing_under_load() {
    let dir = TestDir::new();
    let store = dir.start(0);
    let key = |n: u32| n.to_be_bytes();
    for first in (0..1_000).step_by(50) {
        let message = |n| put(Table::Messages, &key(n), &[7; 1_000]);
        submit(&store, (first..first + 50).map(message).collect()).await.unwrap();
    }
    let removals = (0..400).step_by(2).map(|n| delete(Table::Messages, &key(n)));
    submit(&store, removals.collect()).await.unwrap();
    let copied_records = || {
        let journal = &store.shared.rows.journal;
        let records = (0..16).flat_map(|segment| journal.records(segment, 0).unwrap());
        records.filter(|record| record.number == 0).count()
    };
    store.reclaim(Duration::ZERO).await.unwrap();
    assert_eq!(copied_records(), 0);
    let read_ahead = store.read_ahead();
    store.reclaim(Duration::ZERO).await.unwrap();
    assert_eq!(copied_records(), 0);
    drop(read_ahead);
    store.reclaim(Duration::ZERO).await.unwrap();
    assert!(copied_records() > 0);
}

#[tokio::test]
async fn reclaim_shrinks_the_tables_once_they_are_small() {
    let dir = TestDir::new();
    let store = dir.start(0);
    let row = |n: u8| put(Table::Grants, &[u8::from(n % 5 == 4), n], &vec![n; 1_000_000]);
    submit(&store, (0..50).map(row).collect()).await.unwrap();
    store.sweep(Table::Grants, &[0], Duration::ZERO).await.unwrap();
    reclaim(&store).await;
    assert!(dir.allocated_bytes() > 30 << 20, "large tables should not be compacted");
    submit(&store, (0..45).map(|n| delete(Table::Grants, &[1, n])).collect()).await.unwrap();
    store.close().await;
    let store = dir.start(0);
    reclaim(&store).await;
    assert!(dir.allocated_bytes() < 4 << 20, "{}", dir.allocated_bytes());
    assert!(value(&store, Table::Grants, &[1, 49]) == Some(vec![49; 1_000_000]));
}

#[tokio::test]
async fn visit_merges_the_tables_with_recent_changes_across_batches() {
    let dir = TestDir::new();
    let tables = [Table::Attempts, Table::Messages];
    let store = dir.start(0);
    for table in tables {
        let ops = (5..400_u16).map(|n| put(table, &(2 * n).to_be_bytes(), &[1; 1_000]));
        submit(&store, ops.collect()).await.unwrap();
    }
    store.close().await;
    let store = dir.start(2);
    for table in tables {
        let puts = (0..300_u16).map(|n| put(table, &(3 * n).to_be_bytes(), b"new"));
        let deletes = (0..180_u16).map(|n| delete(table, &(5 * n).to_be_bytes()));
        submit(&store, puts.chain(deletes).collect()).await.unwrap();
        let [first, last] = [6_u16, 888].map(u16::to_be_bytes);
        let mut visited = Vec::new();
        let _read_ahead = store.read_ahead();
        let result = store.visit::<ReadError>(table, &first, &last, &mut |key, bytes| {
            visited.push((key.to_vec(), bytes.to_vec()));
            Ok(())
        });
        result.unwrap();
        let rows = store.scan(table, Bound::Included(&first), Bound::Included(&last), 1_000);
        let rows = rows.unwrap().into_iter().map(|(key, row)| (key, row.unwrap().bytes.to_vec()));
        assert!(rows.eq(visited));
    }
}
