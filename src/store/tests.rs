#![allow(clippy::unwrap_used)]
use super::*;
use tertulia_base::seams::SystemSpawn;

fn put(table: Table, key: &[u8], bytes: &[u8]) -> RowOp {
    RowOp::Put { table, key: key.to_vec(), tag: 7, bytes: bytes.to_vec() }
}

fn delete(table: Table, key: &[u8]) -> RowOp {
    RowOp::Delete { table, key: key.to_vec() }
}

fn options() -> StoreOptions {
    let stamp = |n: u64| put(Table::Node, b"stamp", &n.to_le_bytes());
    StoreOptions { reserve_bytes: 0, stamp: Arc::new(stamp) }
}

struct Home(tempfile::TempDir);

impl Home {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn disk(&self) -> Arc<FileDisk> {
        Arc::new(FileDisk::open(self.0.path().join("store")).unwrap())
    }

    /// The files of the tables and of the journal.
    fn files(&self) -> [std::path::PathBuf; 2] {
        std::fs::create_dir_all(self.0.path().join("store")).unwrap();
        FileDisk::FILES.map(|name| self.0.path().join("store").join(name))
    }

    fn open(&self) -> Result<OpenStore, OpenError> {
        Store::open(self.disk(), &small())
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
async fn rows_and_the_stamp_outlive_a_close() {
    let home = Home::new();
    let store = home.start(41);
    let many = vec![put(Table::Messages, b"a", b"1"), put(Table::Streams, b"a", b"2")];
    assert_eq!(submit(&store, many).await, Ok(42));
    assert_eq!(submit(&store, vec![delete(Table::Streams, b"a")]).await, Ok(43));
    assert_eq!(store.commit_number(), 43);
    store.close().await;
    let open = home.open().unwrap();
    let stamp = open.get(Table::Node, b"stamp").unwrap().unwrap();
    assert_eq!(stamp.bytes[..], 43u64.to_le_bytes());
    let row = open.get(Table::Messages, b"a").unwrap().unwrap();
    assert_eq!((row.tag, &row.bytes[..]), (7, &b"1"[..]));
    assert_eq!(open.get(Table::Streams, b"a").unwrap(), None);
    assert_eq!(open.get(Table::Grants, b"a").unwrap(), None);
}

#[tokio::test]
async fn of_two_ops_on_a_key_the_later_wins() {
    let home = Home::new();
    let store = home.start(0);
    let (a, b, t) = (&b"a"[..], &b"b"[..], Table::Records);
    let first = submit(&store, vec![put(t, a, b"1"), delete(t, b), put(t, b, b"1")]);
    let second = submit(&store, vec![put(t, a, b"2"), delete(t, b)]);
    assert!(first.await.unwrap() <= second.await.unwrap());
    assert_eq!(value(&store, t, a).unwrap(), b"2");
    assert_eq!(value(&store, t, b), None);
}

#[tokio::test]
async fn a_barrier_waits_for_all_before_it_and_costs_no_commit() {
    let home = Home::new();
    let store = home.start(0);
    assert_eq!(store.barrier().await, Ok(0));
    let write = submit(&store, vec![put(Table::Grants, b"k", b"v")]);
    assert_eq!(store.barrier().await, Ok(1));
    assert_eq!(write.await, Ok(1));
    assert_eq!(store.barrier().await, Ok(1));
    assert_eq!(store.commit_number(), 1);
}

/// Submits a row whose fsync may wait for so many seconds, and returns the wait for it.
fn put_off(store: &Store, seconds: u64) -> impl Future<Output = Result<u64, StoreClosed>> {
    let flush = Flush::Within(std::time::Duration::from_secs(seconds));
    let admission = store.admit(WriteClass::Growth, 100).unwrap().with(flush);
    store.durable(store.submit(admission, vec![put(Table::Grants, b"k", b"late")]), flush)
}

#[tokio::test]
async fn a_write_that_may_wait_is_committed_with_the_next_after_its_time_and_at_the_end() {
    let home = Home::new();
    let store = home.start(0);
    let first = put_off(&store, 3_600);
    assert_eq!(store.barrier().await, Ok(1));
    assert_eq!(first.await, Ok(1));
    assert_eq!(put_off(&store, 0).await, Ok(2));
    let last = put_off(&store, 3_600);
    store.clone().close().await;
    assert_eq!(last.await, Ok(3));
}

#[test]
fn the_writer_is_woken_for_a_write_that_may_wait_only_when_its_caller_leaves() {
    use futures_util::FutureExt as _;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let _entered = runtime.enter();
    let ((sender, mut receiver), hour) = (queue::queue(), std::time::Duration::from_secs(3_600));
    sender.send(WriterCommand::Close, Flush::Within(hour)).unwrap();
    assert_eq!(sender.wake_within(hour, std::future::ready(7)).now_or_never(), Some(7));
    assert_eq!(receiver.wait().now_or_never(), None);
    assert_eq!(sender.wake_within(hour, std::future::pending::<()>()).now_or_never(), None);
    assert_eq!(receiver.wait().now_or_never(), Some(Some(())));
}

#[tokio::test]
async fn a_scan_keeps_to_its_bounds_and_its_limit() {
    let home = Home::new();
    let store = home.start(0);
    let ops = (0..100u8).map(|n| put(Table::Messages, &[n], &[n; 300])).collect();
    submit(&store, ops).await.unwrap();
    let scan = |from, to, limit| keys(store.scan(Table::Messages, from, to, limit).unwrap());
    let key = |from: u8, to: u8| (from..to).map(|n| vec![n]).collect::<Vec<_>>();
    assert_eq!(scan(Bound::Unbounded, Bound::Unbounded, 1000), key(0, 100));
    assert_eq!(scan(Bound::Included(&[5]), Bound::Excluded(&[9]), 1000), key(5, 9));
    assert_eq!(scan(Bound::Excluded(&[5]), Bound::Included(&[9]), 1000), key(6, 10));
    assert_eq!(scan(Bound::Excluded(&[5]), Bound::Unbounded, 3), key(6, 9));
    assert!(scan(Bound::Included(&[9]), Bound::Excluded(&[5]), 9).is_empty());
    assert!(scan(Bound::Unbounded, Bound::Unbounded, 0).is_empty());
    let empty = store.scan(Table::Grants, Bound::Included(&[9]), Bound::Unbounded, 9);
    assert!(empty.unwrap().is_empty());
}

#[tokio::test]
async fn close_commits_what_was_submitted_and_refuses_the_rest() {
    let home = Home::new();
    let store = home.start(0);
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
    let open = home.open().unwrap();
    let rows = open.scan(Table::Messages, Bound::Unbounded, Bound::Unbounded, 1000).unwrap();
    assert_eq!(rows.len(), 500);
}

#[tokio::test]
async fn r7_a_panic_in_a_commit_fails_the_store() {
    let home = Home::new();
    let options = StoreOptions { reserve_bytes: 0, stamp: Arc::new(|_| panic!("on purpose")) };
    let store = home.open().unwrap().start(&SystemSpawn, options, 0);
    assert_eq!(submit(&store, vec![put(Table::Grants, b"k", b"v")]).await, Err(StoreClosed));
    assert!(*store.failed().borrow());
    assert_eq!(store.barrier().await, Err(StoreClosed));
    assert_eq!(store.shared.space.waiting_bytes(), 0);
}

#[tokio::test]
async fn another_schema_is_refused_with_the_remedy() {
    for (schema, remedy) in
        [(9u32, "start the version that wrote it"), (6, "move or delete the data directory")]
    {
        let home = Home::new();
        let store = home.start(0);
        let (key, bytes) = (schema::SCHEMA_KEY.to_vec(), schema.to_le_bytes().to_vec());
        submit(&store, vec![RowOp::Put { table: Table::Node, key, tag: 1, bytes }]).await.unwrap();
        store.close().await;
        let error = home.open().err().unwrap().to_string();
        assert!(error.contains(&format!("schema {schema}")) && error.contains(remedy), "{error}");
    }
}

#[tokio::test]
async fn a_table_that_should_be_there_is_not_made_anew() {
    let home = Home::new();
    home.start(0).close().await;
    let [tables, journal] = disk::GuardedFile::both(&*home.disk(), 0);
    drop(journal);
    let tables = paged_file::PagedFile::open(tables).unwrap();
    let file = redb::Database::builder().create_with_backend(tables).unwrap();
    let write = file.begin_write().unwrap();
    let table = redb::TableDefinition::<&[u8], &[u8]>::new("acceptors");
    assert!(write.delete_table(table).unwrap());
    write.commit().unwrap();
    drop(file);
    assert!(matches!(home.open(), Err(OpenError::Damaged(_))));
}

/// Damages each byte of the key and of the value, in each place where the file has the row. The second round
/// shows that the first one was mended: it damages the other copy.
#[tokio::test]
async fn r8_a_damaged_row_of_the_node_is_mended_from_its_other_copy() {
    const KEY: &[u8] = b"identity";
    let (home, bytes) = (Home::new(), b"node 7");
    let store = home.start(0);
    submit(&store, vec![put(Table::Node, KEY, bytes)]).await.unwrap();
    store.close().await;
    let [path, _] = home.files();
    let flip = |tag: u8, at: usize| {
        let mut stored = vec![0; codec::HEADER_BYTES + bytes.len()];
        codec::encode_into(&mut stored, KEY, tag, bytes);
        let mut file = std::fs::read(&path).unwrap();
        let mut flipped = 0;
        for page in file.chunks_mut(4_096) {
            let find = |part: &[u8]| page.windows(part.len()).position(|it| it == part);
            let (Some(key), Some(value)) = (find(KEY), find(&stored)) else { continue };
            page[at.checked_sub(KEY.len()).map_or(key + at, |at| value + at)] ^= 0x10;
            flipped += 1;
        }
        assert!(flipped > 0, "the row with the tag {tag} is whole");
        std::fs::write(&path, file).unwrap();
    };
    for at in 0..KEY.len() + codec::HEADER_BYTES + bytes.len() {
        for tag in [7, !7] {
            flip(tag, at);
            let open = home.open().unwrap();
            let row = open.get(Table::Node, KEY).unwrap().unwrap();
            assert_eq!((row.tag, &row.bytes[..]), (7, &bytes[..]), "byte {at}");
        }
    }
}

#[test]
fn what_is_no_store_is_refused_and_left_alone() {
    let home = Home::new();
    let [path, _] = home.files();
    for content in [&b"some text"[..], &[0; 100], &[1; 100_000]] {
        std::io::Write::write_all(&mut std::fs::File::create(&path).unwrap(), content).unwrap();
        match home.open() {
            // A power cut can leave zeros in a file that never held anything.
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
    assert!(matches!(home.open(), Err(OpenError::NotAStore(_))));
}

/// Checkpoints run meanwhile, and take the rows out of the memtable.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_ticket_tells_is_there_to_read() {
    let home = Home::new();
    let store = home.start(0);
    for n in 0_u32..2_000 {
        let key = n.to_be_bytes();
        submit(&store, vec![put(Table::Grants, &key, b"granted")]).await.unwrap();
        assert!(value(&store, Table::Grants, &key).is_some(), "{n}");
    }
}

#[tokio::test]
async fn neither_file_opens_without_the_other_or_with_that_of_another_store() {
    let (home, other) = (Home::new(), Home::new());
    for home in [&home, &other] {
        let store = home.start(0);
        submit(&store, vec![put(Table::Grants, b"k", b"v")]).await.unwrap();
        store.close().await;
    }
    Store::compact(&*home.disk(), &small()).unwrap();
    for (own, foreign) in home.files().iter().zip(other.files()) {
        let whole = std::fs::read(own).unwrap();
        for wrong in [Vec::new(), std::fs::read(foreign).unwrap()] {
            std::fs::write(own, wrong).unwrap();
            assert!(matches!(home.open(), Err(OpenError::Incomplete(_))), "{own:?}");
        }
        std::fs::write(own, whole).unwrap();
        assert!(home.open().unwrap().get(Table::Grants, b"k").unwrap().is_some());
    }
}

#[tokio::test]
async fn compacting_gives_back_the_room_of_removed_rows() {
    let home = Home::new();
    let store = home.start(0);
    // Too large for a segment, so the tables get them.
    for n in 0..20 {
        submit(&store, vec![put(Table::Messages, &[n], &vec![7; 500_000])]).await.unwrap();
    }
    submit(&store, (0..19).map(|n| delete(Table::Messages, &[n])).collect()).await.unwrap();
    store.close().await;
    let taken = || FileDisk::taken_bytes(&home.0.path().join("store")).unwrap();
    let before = taken();
    Store::compact(&*home.disk(), &small()).unwrap();
    assert!(taken() < before / 2, "{before}");
    assert_eq!(value(&home.start(21), Table::Messages, &[19]).unwrap().len(), 500_000);
}
