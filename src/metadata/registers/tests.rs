#![allow(clippy::unwrap_used)]
use super::*;
use crate::TombstoneGcCursor;
use crate::rows;
use crate::testing::{single_node_registers, try_single_node_registers};
use futures_util::future::join_all;
use futures_util::poll;
use std::collections::BTreeMap;
use tertulia_base::ids::{ApiKeyId, NodeId, SessionId, UserId};
use tertulia_base::names::{QueueName, SubscriptionName, TopicName, UserName};
use tertulia_protocol::record::{
    ApiKeyInit, DeletionState, Filter, Phase, QueueInit, SessionInit, Start, SubscriptionInit,
    Target, TopicInit, UserInit,
};
use tertulia_protocol::settings::QueueConfig;
use tertulia_protocol::settings::{SubscriptionConfig, TopicConfig};
use tertulia_store::{Row, RowOp, Store, Table};

mod outcomes;
mod subscriptions;

const NODE: NodeId = NodeId(1);

struct Fixture {
    store: Store,
    registers: Arc<Registers>,
    catalog: Arc<Catalog>,
}

fn open() -> Fixture {
    let store = tertulia_store::scratch();
    let (registers, catalog) = reopen(store.clone());
    Fixture { store, registers, catalog }
}

fn reopen(store: Store) -> (Arc<Registers>, Arc<Catalog>) {
    let registers = single_node_registers(NODE, store);
    let catalog = registers.catalog().clone();
    (registers, catalog)
}

fn generation(n: u8) -> Generation {
    Generation([n; 16])
}

fn draft(state: RecordState, value: Value) -> Draft {
    Draft { generation: generation(1), state, value }
}

fn user(id: u8, admin: bool) -> Value {
    Value::User(
        UserInit {
            id: UserId([id; 16]),
            password: "phc".into(),
            password_version: 1,
            admin,
            disabled: false,
            created_ms: 1,
            updated_ms: 1,
            sessions_epoch: 4,
            exempt_session: None,
            keys_epoch: 0,
            is_trusted: true,
            quotas: Default::default(),
            pattern_grants: Default::default(),
        }
        .build(),
    )
}

fn queue(owner: u8, created_ms: u64) -> Value {
    Value::Queue(
        QueueInit {
            owner: UserId([owner; 16]),
            config: QueueConfig { replicas: 1, ..QueueConfig::default() },
            deletion: DeletionState::NotRequested,
            data_key: vec![],
            grants: BTreeMap::new(),
            created_ms,
            updated_ms: created_ms,
            purges: 0,
            renewals: 0,
            tags: BTreeMap::new(),
            move_tasks: Default::default(),
            webhook: None,
        }
        .build(),
    )
}

fn topic(owner: u8) -> Value {
    let config = TopicConfig { replicas: 1, ..TopicConfig::default() };
    Value::Topic(
        TopicInit {
            owner: UserId([owner; 16]),
            config,
            deletion: DeletionState::NotRequested,
            data_key: vec![],
            grants: BTreeMap::new(),
            created_ms: 1,
            updated_ms: 1,
            keep_epoch: 0,
        }
        .build(),
    )
}

fn subscription(topic: u8, owner: u8, queue: Option<u8>, phase: Phase) -> Value {
    let config = SubscriptionConfig::default();
    let deliver_to = queue.map(|n| Target { name: "orders".into(), generation: generation(n) });
    Value::Subscription(
        SubscriptionInit {
            webhook: None,
            topic: generation(topic),
            owner: UserId([owner; 16]),
            config,
            filter: Filter::default(),
            start: Start::New,
            deliver_to,
            phase,
            renewals: 0,
            created_ms: 1,
            updated_ms: 1,
        }
        .build(),
    )
}

fn session(id: u8, owner: u8, created_ms: u64, expires_ms: u64) -> Value {
    Value::Session(
        SessionInit {
            id: SessionId([id; 16]),
            user: UserId([owner; 16]),
            user_name: "x".into(),
            created_ms,
            expires_ms,
            address: String::new(),
            epoch: 4,
            is_address_bound: false,
            kernel_boot_id: 0,
            expires_boottime_ms: 0,
        }
        .build(),
    )
}

fn api_key(owner: u8, expires_ms: Option<u64>) -> Value {
    Value::ApiKey(
        ApiKeyInit {
            id: ApiKeyId([9; 16]),
            user: UserId([owner; 16]),
            user_name: "x".into(),
            name: "ci".into(),
            created_ms: 1,
            expires_ms,
            scopes: None,
            names: None,
            signing_secret: Vec::new(),
            epoch: 0,
        }
        .build(),
    )
}

fn key(kind: Kind, name: &str) -> RecordKey {
    RecordKey::new(kind, name)
}

async fn put(registers: &Registers, key: &RecordKey, value: Value) -> Arc<Record> {
    let version = registers.catalog().get(key).map_or(0, |record| record.version);
    registers.change(key.clone(), version, draft(RecordState::Live, value)).await.unwrap()
}

async fn free(registers: &Registers, key: &RecordKey) -> Arc<Record> {
    let record = registers.catalog().get(key).unwrap();
    let next = draft(RecordState::Free, Value::Empty);
    registers.change(key.clone(), record.version, next).await.unwrap()
}

#[tokio::test]
async fn field_is_not_written_below_its_format_level() {
    let Fixture { registers, catalog, .. } = open();
    let key = key(Kind::Session, "s");
    let Value::Session(mut session) = session(1, 1, 1, 2) else { unreachable!() };
    session.is_from_next_release = true;

    let next = draft(RecordState::Live, Value::Session(session));
    let result = registers.change(key.clone(), 0, next).await;
    let error = result.unwrap_err().to_string();
    assert!(error.contains("level 99.0") && error.contains("tertulia cluster upgrade"), "{error}");
    assert_eq!(catalog.get(&key), None);
}

#[tokio::test]
async fn one_concurrent_change_wins_and_losers_see_the_stored_winner() {
    let Fixture { store, registers, catalog } = open();
    let key = key(Kind::Queue, "orders");
    let change = |n: u64| {
        let registers = Arc::clone(&registers);
        let key = key.clone();
        async move {
            let result =
                registers.change(key.clone(), 0, draft(RecordState::Live, queue(1, n))).await;
            // After either a success or a conflict, the winning record is already in the catalog.
            (result, registers.catalog().get(&key).unwrap())
        }
    };
    let results = join_all((0..8).map(change)).await;
    let winners: Vec<_> = results.iter().filter_map(|(result, _)| result.as_ref().ok()).collect();
    assert_eq!(winners.len(), 1);
    for (result, seen) in &results {
        assert_eq!(seen, winners[0]);
        if let Err(error) = result {
            assert!(matches!(error, ChangeError::Conflict(Some(it)) if it == winners[0]));
        }
    }
    let row = store.get(Table::Records, &rows::row_key(&key)).unwrap().unwrap();
    assert_eq!(rows::decode(Kind::Queue, &row).unwrap(), **winners[0]);
    assert_eq!(catalog.get(&key).unwrap().version, 1);
}

#[tokio::test]
async fn change_is_invisible_until_durable() {
    let Fixture { registers, catalog, .. } = open();
    let key = key(Kind::Queue, "orders");
    let mut changed = catalog.watch_changes();
    changed.mark_unchanged();
    let change = registers.change(key.clone(), 0, draft(RecordState::Live, queue(1, 1)));
    tokio::pin!(change);
    assert!(poll!(&mut change).is_pending());
    assert!(catalog.get(&key).is_none());
    assert!(!changed.has_changed().unwrap());
    let record = change.await.unwrap();
    assert_eq!(catalog.get(&key), Some(record));
    assert!(changed.has_changed().unwrap());
}

#[tokio::test]
async fn canceled_change_still_completes() {
    let Fixture { registers, catalog, .. } = open();
    let key = key(Kind::Queue, "orders");
    {
        let change = registers.change(key.clone(), 0, draft(RecordState::Live, queue(1, 7)));
        tokio::pin!(change);
        assert!(poll!(&mut change).is_pending());
    }
    let second = registers.change(key.clone(), 0, draft(RecordState::Live, queue(1, 8))).await;
    assert!(matches!(second, Err(ChangeError::Conflict(Some(it))) if it.version == 1));
    assert_eq!(catalog.get(&key).unwrap().value, queue(1, 7));
}

/// On a single node, a new queue costs one fsync for the promise, the acceptance and the record.
#[tokio::test]
async fn single_node_decides_in_one_commit() {
    let Fixture { store, registers, .. } = open();
    let key = key(Kind::Queue, "orders");
    let before = store.commit_number();
    put(&registers, &key, queue(1, 1)).await;
    assert_eq!(store.commit_number(), before + 1);
    for table in [Table::Records, Table::Acceptors] {
        assert!(store.get(table, &rows::row_key(&key)).unwrap().is_some());
    }
}

#[tokio::test]
async fn wrong_expected_version_is_a_conflict() {
    let Fixture { registers, .. } = open();
    let key = key(Kind::User, "ana");
    let next = || draft(RecordState::Live, user(1, false));
    let missing = registers.change(key.clone(), 1, next()).await;
    assert!(matches!(missing, Err(ChangeError::Conflict(None))));
    registers.change(key.clone(), 0, next()).await.unwrap();
    for stale in [0, 2, 7] {
        let error = registers.change(key.clone(), stale, next()).await;
        assert!(matches!(error, Err(ChangeError::Conflict(Some(it))) if it.version == 1));
    }
}

#[tokio::test]
async fn versions_continue_across_deletion_and_restart() {
    let Fixture { store, registers, .. } = open();
    let key = key(Kind::User, "ana");
    put(&registers, &key, user(1, false)).await;
    assert_eq!(free(&registers, &key).await.version, 2);
    let (registers, catalog) = reopen(store);
    assert!(catalog.live(&key).is_none());
    assert_eq!(catalog.get(&key).unwrap().state, RecordState::Free);
    assert_eq!(put(&registers, &key, user(2, false)).await.version, 3);
}

#[tokio::test]
async fn deleted_session_leaves_no_row_after_gc() {
    let Fixture { store, registers, catalog } = open();
    let session_key = key(Kind::Session, "hash");
    put(&registers, &key(Kind::User, "ana"), user(1, false)).await;
    put(&registers, &session_key, session(1, 1, 5, 10)).await;
    free(&registers, &session_key).await;
    assert!(catalog.live(&session_key).is_none());
    assert!(catalog.sessions_of(UserId([1; 16])).is_empty());
    assert!(catalog.expired_credentials(u64::MAX).is_empty());
    assert_eq!(registers.collect_tombstones(&mut TombstoneGcCursor::default()).await, 1);
    assert!(catalog.get(&session_key).is_none());
    for table in [Table::Records, Table::Acceptors] {
        assert!(store.get(table, &rows::row_key(&session_key)).unwrap().is_none());
    }
    let retry = draft(RecordState::Free, Value::Empty);
    let retry = registers.change(session_key, 1, retry).await;
    assert!(matches!(retry, Err(ChangeError::Conflict(None))));
}

#[tokio::test]
async fn catalog_is_identical_after_reopen() {
    let Fixture { store, registers, catalog: before } = open();
    put(&registers, &key(Kind::User, "ana"), user(1, true)).await;
    put(&registers, &key(Kind::User, "eva"), user(2, false)).await;
    put(&registers, &key(Kind::Queue, "orders"), queue(1, 1)).await;
    put(&registers, &key(Kind::Session, "s"), session(1, 1, 5, 10)).await;
    put(&registers, &key(Kind::ApiKey, "k"), api_key(1, None)).await;
    let sealed = key(Kind::Queue, "old");
    for (version, state) in [(0, RecordState::Live), (1, RecordState::Sealed)] {
        let next = Draft { generation: generation(2), state, value: queue(1, 1) };
        registers.change(sealed.clone(), version, next).await.unwrap();
    }
    let (_, after) = reopen(store);
    for catalog in [&*before, &*after] {
        let ana = UserId([1; 16]);
        assert_eq!((catalog.count_users(), catalog.count_admins()), (2, 1));
        assert_eq!(catalog.user_by_id(ana).unwrap().0.as_str(), "ana");
        assert!(catalog.user(&UserName::parse("eva").unwrap()).is_some());
        assert_eq!(catalog.sessions_of(ana).len(), 1);
        assert_eq!(catalog.api_keys_of(ana).len(), 1);
        let owned: Vec<_> = catalog.queues_of(ana).into_iter().map(|(name, _)| name).collect();
        assert_eq!(owned, [QueueName::parse("orders").unwrap()]);
        assert_eq!(catalog.count_queues_of(ana), 1);
        assert_eq!(
            catalog.stream_by_generation(generation(1)).unwrap().0,
            key(Kind::Queue, "orders")
        );
        // The data of a sealed queue belongs to it until its name is free.
        assert_eq!(catalog.stream_by_generation(generation(2)).unwrap().0, sealed);
        assert!(catalog.queue(&QueueName::parse("old").unwrap()).is_none());
        assert_eq!(catalog.sealed_records().len(), 1);
        assert_eq!(catalog.sealed_records()[0].0, sealed);
        assert_eq!(catalog.expired_credentials(10), [key(Kind::Session, "s")]);
        assert!(catalog.expired_credentials(9).is_empty());
    }
}

#[tokio::test]
async fn corrupt_row_is_an_error_not_absent() {
    let Fixture { store, registers, .. } = open();
    put(&registers, &key(Kind::Queue, "orders"), queue(1, 1)).await;
    let op = RowOp::Put {
        table: Table::Records,
        key: rows::row_key(&key(Kind::User, "ana")).into(),
        tag: rows::FORMAT,
        bytes: vec![1, 2, 3].into(),
    };
    let admission = store.admit(WriteClass::Growth, 10).unwrap();
    store.submit(admission, vec![op]).await.unwrap();
    let error = try_single_node_registers(NODE, store).err().unwrap();
    assert!(matches!(error, RegistersOpenError::Corrupt { kind: Kind::User }));
    assert!(error.to_string().contains("User"));
}

#[tokio::test]
async fn page_lists_live_records_by_kind_and_prefix_in_order() {
    let Fixture { registers, catalog, .. } = open();
    for n in 0..600u32 {
        put(&registers, &key(Kind::Queue, &format!("a{n:03}")), queue(1, u64::from(n))).await;
    }
    put(&registers, &key(Kind::Queue, "b"), queue(1, 0)).await;
    put(&registers, &key(Kind::User, "a0"), user(1, false)).await;
    free(&registers, &key(Kind::Queue, "a001")).await;
    let names =
        |prefix: &str, after: Option<&str>, limit, filter: &dyn Fn(&RecordKey, &Record) -> bool| {
            let after = after.map(str::as_bytes);
            let page = catalog.page(Kind::Queue, prefix.as_bytes(), after, limit, filter);
            page.into_iter()
                .map(|(key, _)| String::from_utf8(key.name.to_vec()).unwrap())
                .collect::<Vec<_>>()
        };
    let accept_all = |_: &RecordKey, _: &Record| true;
    assert_eq!(names("a", None, 3, &accept_all), ["a000", "a002", "a003"]);
    assert_eq!(names("a", Some("a598"), 3, &accept_all), ["a599"]);
    assert_eq!(names("", Some("a599"), 3, &accept_all), ["b"]);
    assert_eq!(names("b", Some("a"), 3, &accept_all), ["b"]);
    assert!(names("a", Some("b"), 3, &accept_all).is_empty());
    assert!(names("c", None, 3, &accept_all).is_empty());
    assert_eq!(names("", None, 1_000, &accept_all).len(), 600);
    // The scan spans more than one batch, and the filter may read the catalog.
    let late_names =
        |key: &RecordKey, _: &Record| catalog.live(key).is_some() && key.name[..] >= b"a550"[..];
    assert_eq!(names("a", None, 2, &late_names), ["a550", "a551"]);
}

#[tokio::test]
async fn credentials_of_deleted_user_are_swept() {
    let Fixture { registers, catalog, .. } = open();
    let ana = key(Kind::User, "ana");
    let session_key = key(Kind::Session, "s");
    let api_record_key = key(Kind::ApiKey, "k");
    put(&registers, &ana, user(1, false)).await;
    put(&registers, &session_key, session(1, 1, 5, 1_000)).await;
    put(&registers, &api_record_key, api_key(1, None)).await;
    put(&registers, &ana, user(1, true)).await;
    assert!(catalog.expired_credentials(10).is_empty());
    free(&registers, &ana).await;
    assert_eq!(catalog.expired_credentials(10), [session_key.clone(), api_record_key]);
    // This session was created after its user was deleted.
    put(&registers, &key(Kind::Session, "t"), session(2, 1, 5, 1_000)).await;
    assert_eq!(catalog.expired_credentials(10).len(), 3);
    free(&registers, &session_key).await;
    assert_eq!(catalog.expired_credentials(10).len(), 2);
    // Records arrive in any order. If the user's record arrives last, the session's original expiry
    // time is restored.
    put(&registers, &ana, user(1, false)).await;
    assert!(catalog.expired_credentials(10).is_empty());
    assert_eq!(catalog.expired_credentials(1_000), [key(Kind::Session, "t")]);
}

#[tokio::test]
async fn conflicting_and_older_versions_are_ignored() {
    let Fixture { registers, catalog, .. } = open();
    let key = key(Kind::User, "ana");
    put(&registers, &key, user(1, false)).await;
    let latest = put(&registers, &key, user(1, true)).await;
    let record = |version, value| {
        Arc::new(Record { generation: generation(1), version, state: RecordState::Live, value })
    };
    catalog.publish(&key, record(1, user(1, false)));
    catalog.publish(&key, record(2, user(2, false)));
    assert_eq!(catalog.get(&key), Some(latest));
    catalog.publish(&key, record(9, user(1, false)));
    assert_eq!(catalog.get(&key).unwrap().version, 9);
    assert_eq!(catalog.count_admins(), 0);
}

#[test]
fn deletions_may_use_the_reserve() {
    let record = |state, value| Record { generation: generation(1), version: 1, state, value };
    let live = |value| record(RecordState::Live, value);
    let class = |next: &Record| write_class(None, next);
    assert_eq!(class(&live(user(1, true))), WriteClass::Growth);
    assert_eq!(
        class(&live(session(1, 1, 1, 1))),
        WriteClass::Reserve,
        "users must be able to log in to empty a queue"
    );
    assert_eq!(class(&live(queue(1, 1))), WriteClass::Growth);
    assert_eq!(class(&record(RecordState::Free, Value::Empty)), WriteClass::Reserve);
    assert_eq!(class(&record(RecordState::Sealed, queue(1, 1))), WriteClass::Reserve);
    let Value::User(mut disabled) = user(1, true) else { unreachable!() };
    disabled.disabled = true;
    assert_eq!(class(&live(Value::User(disabled))), WriteClass::Reserve);
    let Value::Queue(mut draining) = queue(1, 1) else { unreachable!() };
    draining.deletion = DeletionState::Drain;
    assert_eq!(class(&live(Value::Queue(draining))), WriteClass::Reserve);
    let Value::Queue(mut granted) = queue(1, 1) else { unreachable!() };
    let grant = tertulia_protocol::record::Grant {
        permissions: Default::default(),
        granted_by: String::new(),
        granted_ms: 0,
        grantee_name: String::new(),
    };
    granted.grants.insert(tertulia_protocol::record::Grantee::Everyone, grant);
    let granted = live(Value::Queue(granted));
    assert_eq!(write_class(Some(&granted), &live(queue(1, 1))), WriteClass::Reserve);
    assert_eq!(
        write_class(Some(&live(queue(1, 1))), &granted),
        WriteClass::Reserve,
        "a grant may resume a subscription whose backlog fills the disk"
    );
    assert_eq!(
        write_class(Some(&granted), &granted),
        WriteClass::Reserve,
        "a purge or a settings change"
    );
    let row = Row { tag: rows::FORMAT, bytes: rows::encode(&granted).into() };
    assert_eq!(rows::decode(Kind::Queue, &row).unwrap(), granted);
}

/// Writes the next version of a record with generation `n`.
async fn write_version(
    registers: &Registers,
    key: &RecordKey,
    n: u8,
    state: RecordState,
    value: Value,
) {
    let version = registers.catalog().get(key).map_or(0, |record| record.version);
    let next = Draft { generation: generation(n), state, value };
    registers.change(key.clone(), version, next).await.unwrap();
}

fn names(records: &[(RecordKey, Arc<Record>)]) -> Vec<&str> {
    records.iter().map(|(key, _)| std::str::from_utf8(&key.name).unwrap()).collect()
}

#[tokio::test]
async fn highest_learned_version_is_persisted() {
    let Fixture { store, registers, catalog } = open();
    let user_record = |version, admin| {
        let generation = generation(1);
        let value = user(1, admin);
        Arc::new(Record { generation, version, state: RecordState::Live, value })
    };
    let ana = key(Kind::User, "ana");
    registers.client.learn(vec![(ana.clone(), user_record(5, true))]).await.unwrap();
    registers.client.learn(vec![(ana.clone(), user_record(4, false))]).await.unwrap();
    assert_eq!(catalog.get(&ana), Some(user_record(5, true)));
    assert_eq!(reopen(store).1.get(&ana), Some(user_record(5, true)));
}
