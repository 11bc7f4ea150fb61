#![allow(clippy::unwrap_used)]
use super::*;
use crate::Broker;
use crate::etag;
use crate::testing::*;
use futures_util::StreamExt as _;
use futures_util::future::join_all;

fn with_lease(seconds: i32) -> QueueChange {
    QueueChange { lease_seconds: Some(seconds), ..QueueChange::default() }
}

fn owned_by_ana(change: QueueChange) -> QueueDeclaration {
    QueueDeclaration { change, owner: Some("ana".to_owned()), ..QueueDeclaration::default() }
}

fn with_max_size(bytes: i32) -> QueueChange {
    QueueChange { max_message_bytes: Some(bytes), ..QueueChange::default() }
}

fn with_replicas(count: i32) -> QueueChange {
    QueueChange { replicas: Some(count), ..QueueChange::default() }
}

struct Fixture {
    broker: Arc<Broker>,
    root: Caller,
    ana: Caller,
    eva: Caller,
}

async fn setup() -> Fixture {
    let broker = broker();
    let root = user(&broker, "root").await;
    let ana = user(&broker, "ana").await;
    let eva = user(&broker, "eva").await;
    Fixture { broker, root, ana, eva }
}

async fn grant(
    broker: &Broker,
    caller: &Caller,
    queue: &str,
    grantee: &str,
    permission: Permission,
) {
    broker.grants.put_grant(caller, queue, grantee, vec![permission]).await.unwrap();
}

/// Sets the state of the queue's record directly, as a deletion step would.
async fn force_state(broker: &Broker, queue: &str, state: RecordState, is_draining: bool) {
    let key = queue_key(&QueueName::parse(queue).unwrap());
    let latest = broker.records.catalog.get(&key).unwrap();
    let deletion = if is_draining { DeletionState::Drain } else { DeletionState::NotRequested };
    let queue = Queue { deletion, ..latest.queue().unwrap().clone() };
    let value = if state == RecordState::Free { Value::Empty } else { Value::Queue(queue) };
    let next = Draft { generation: latest.generation, state, value };
    broker.records.registers.change(key, latest.version, next).await.unwrap();
}

#[tokio::test]
async fn put_applies_defaults_and_is_idempotent() {
    let Fixture { broker, root, ana, .. } = setup().await;
    let (created, original) =
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    assert!(created);
    assert_eq!(original.value.config, Default::default());
    assert_eq!((original.value.owner, original.name.as_str()), (ana.user, "q"));
    assert!(
        broker.deps.keys.unwrap(original.record.generation, &original.value.data_key).is_some()
    );
    for change in [QueueChange::default(), with_lease(30), with_replicas(3), with_max_size(1 << 20)]
    {
        let unchanged = Ok((false, original.clone()));
        assert_eq!(broker.objects.put_queue(&ana, "q", change.clone()).await, unchanged);

        // Even an administrator must name the owner.
        assert!(is_taken(&broker.objects.put_queue(&root, "q", change.clone()).await.unwrap_err()));
        assert_eq!(broker.objects.declare_queue(&root, "q", owned_by_ana(change)).await, unchanged);
    }
    let change =
        QueueChange { lease_seconds: Some(31), replicas: Some(2), ..with_max_size(1 << 20) };
    let Err(BrokerError::ConfigConflict(differences)) =
        broker.objects.put_queue(&ana, "q", change.clone()).await
    else {
        panic!()
    };
    let fields: Vec<_> =
        differences.iter().map(|it| (it.field, &*it.requested, &*it.actual)).collect();
    assert_eq!(fields, [("lease_seconds", "31", "30"), ("replicas", "2", "3")]);
}

#[tokio::test]
async fn settings_have_bounds() {
    let Fixture { broker, ana, .. } = setup().await;
    broker.objects.put_queue(&ana, "there", QueueChange::default()).await.unwrap();
    for (change, field) in [
        (with_lease(-1), "lease_seconds"),
        (with_lease(43_201), "lease_seconds"),
        (with_max_size(0), "max_message_bytes"),
        (with_max_size(16_777_217), "max_message_bytes"),
        (with_replicas(0), "replicas"),
        (with_replicas(8), "replicas"),
    ] {
        assert_eq!(
            invalid_field(&broker.objects.put_queue(&ana, "q", change.clone()).await.unwrap_err()),
            field
        );
        let error = broker.objects.update_queue(&ana, "there", change, None).await.unwrap_err();
        assert_eq!(invalid_field(&error), field);
    }
    let error =
        broker.objects.put_queue(&ana, "no/name", QueueChange::default()).await.unwrap_err();
    assert_eq!(invalid_field(&error), "path.queue");
}

fn is_taken(error: &BrokerError) -> bool {
    matches!(error, BrokerError::Owner(crate::OwnerError::Taken { kind: "queue", .. }))
}

#[tokio::test]
async fn concurrent_puts_create_one_queue() {
    let Fixture { broker, ana, eva, .. } = setup().await;
    let puts = [&ana, &eva, &ana, &eva, &ana];
    let puts = puts.map(|caller| broker.objects.put_queue(caller, "q", QueueChange::default()));
    let results = join_all(puts).await;
    assert_eq!(results.iter().filter(|it| matches!(it, Ok((true, _)))).count(), 1);
    let owner = queue_record(&broker, "q").queue().unwrap().owner;
    for (result, caller) in results.iter().zip([&ana, &eva, &ana, &eva, &ana]) {
        match result {
            Ok(_) => assert_eq!(caller.user, owner),
            Err(error) => assert!(is_taken(error) && caller.user != owner),
        }
    }
}

#[tokio::test]
async fn put_on_existing_queue_requires_manage_permission() {
    let Fixture { broker, ana, eva, .. } = setup().await;
    broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    let put = |change| broker.objects.declare_queue(&eva, "q", owned_by_ana(change));
    assert!(is_taken(&put(QueueChange::default()).await.unwrap_err()));
    grant(&broker, &ana, "q", "eva", Permission::Receive).await;
    // The error does not reveal the queue's settings.
    assert!(is_taken(&put(with_lease(7)).await.unwrap_err()));
    grant(&broker, &ana, "q", "eva", Permission::Manage).await;
    assert!(!put(QueueChange::default()).await.unwrap().0);
    assert!(matches!(put(with_lease(7)).await, Err(BrokerError::ConfigConflict(_))));

    // The permission is not enough without the owner's name.
    assert!(is_taken(&broker.objects.put_queue(&eva, "q", with_lease(7)).await.unwrap_err()));
}

#[tokio::test]
async fn name_stays_taken_until_deletion_completes() {
    let Fixture { broker, root, ana, eva } = setup().await;
    let (_, first) = broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    let put = |caller| broker.objects.put_queue(caller, "q", QueueChange::default());
    let name_taken = BrokerError::AlreadyExists { kind: "queue" };
    force_state(&broker, "q", RecordState::Live, true).await;
    assert_eq!(put(&ana).await, Err(BrokerError::Draining));
    assert!(is_taken(&put(&eva).await.unwrap_err()));
    force_state(&broker, "q", RecordState::Sealed, true).await;
    for caller in [&ana, &eva, &root] {
        assert_eq!(put(caller).await, Err(name_taken.clone()));
        assert_eq!(broker.objects.get_queue(caller, "q").await, Err(BrokerError::QueueNotFound));
    }
    let key = queue_key(&QueueName::parse("q").unwrap());
    assert!(broker.records.free(&key).await.unwrap());
    let (created, second) = put(&eva).await.unwrap();
    assert!(created);
    assert_ne!(second.record.generation, first.record.generation);
    assert!(second.record.version > first.record.version);
    assert_ne!(etag(&second.record), etag(&first.record));
}

#[tokio::test]
async fn get_requires_any_permission() {
    let Fixture { broker, root, ana, eva } = setup().await;
    broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    assert!(broker.objects.get_queue(&root, "q").await.is_ok());
    let result = broker.objects.get_queue(&eva, "q").await;
    assert!(matches!(result, Err(BrokerError::Forbidden { .. })));
    for permission in <Queue as crate::object::Object>::PERMISSIONS.iter().copied() {
        grant(&broker, &ana, "q", "eva", permission).await;
        assert_eq!(broker.objects.get_queue(&eva, "q").await.unwrap().name, "q");
    }
    assert_eq!(broker.objects.get_queue(&eva, "x").await, Err(BrokerError::QueueNotFound));
    assert_eq!(
        invalid_field(&broker.objects.get_queue(&eva, "no/name").await.unwrap_err()),
        "path.queue"
    );
}

#[tokio::test]
async fn update_requires_manage_and_cannot_change_replicas() {
    let Fixture { broker, ana, eva, .. } = setup().await;
    let (_, original) = broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    let update = |caller, change| broker.objects.update_queue(caller, "q", change, None);
    let forbidden = Err(BrokerError::Forbidden { required: "manage" });
    assert_eq!(update(&eva, with_lease(60)).await, forbidden);
    grant(&broker, &ana, "q", "eva", Permission::Manage).await;
    let updated = update(&eva, with_lease(60)).await.unwrap().value;
    assert_eq!((updated.config.lease_seconds, updated.owner), (60, ana.user));
    assert_eq!(updated.config.max_message_bytes, original.value.config.max_message_bytes);
    let result = update(&ana, with_replicas(1)).await;
    assert!(matches!(&result, Err(BrokerError::Invalid(it))
        if it[0].field == "replicas" && it[0].code == "immutable"));
    let before = broker.objects.get_queue(&ana, "q").await.unwrap();
    assert_eq!(update(&ana, with_replicas(3)).await.unwrap(), before);
    let missing = broker.objects.update_queue(&ana, "x", with_lease(60), None).await;
    assert_eq!(missing, Err(BrokerError::QueueNotFound));
}

#[tokio::test]
async fn last_writer_wins_per_field_without_if_match() {
    let Fixture { broker, ana, .. } = setup().await;
    let (_, original) = broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    let changes = [with_lease(60), with_max_size(2_000)]
        .map(|it| broker.objects.update_queue(&ana, "q", it, None));
    for result in join_all(changes).await {
        result.unwrap();
    }
    let config = broker.objects.get_queue(&ana, "q").await.unwrap().value.config;
    assert_eq!((config.lease_seconds, config.max_message_bytes), (60, 2_000));
    let old_etag = etag(&original.record);
    let result = broker.objects.update_queue(&ana, "q", with_lease(5), Some(&old_etag)).await;
    assert_eq!(result, Err(BrokerError::PreconditionFailed));
    let current_etag = etag(&broker.objects.get_queue(&ana, "q").await.unwrap().record);
    let updates =
        [5, 6].map(|n| broker.objects.update_queue(&ana, "q", with_lease(n), Some(&current_etag)));
    let results = join_all(updates).await;
    assert_eq!(results.iter().filter(|it| it.is_ok()).count(), 1);
    assert!(results.contains(&Err(BrokerError::PreconditionFailed)));
}

#[tokio::test]
async fn list_returns_only_visible_queues() {
    let Fixture { broker, root, ana, eva } = setup().await;
    for (caller, queue) in [(&ana, "a1"), (&ana, "a2"), (&eva, "b1"), (&root, "c1"), (&ana, "a3")] {
        broker.objects.put_queue(caller, queue, QueueChange::default()).await.unwrap();
    }
    grant(&broker, &root, "c1", "*", Permission::Send).await;
    grant(&broker, &ana, "a2", "eva", Permission::Receive).await;
    let list = async |caller: &Caller, owner: Option<&str>, prefix: &str| {
        let page = broker.objects.list_queues(caller, owner, prefix, None, 100).await.unwrap();
        page.items.into_iter().map(|entry| entry.name).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(list(&root, None, "").await, "a1 a2 a3 b1 c1");
    assert_eq!(list(&ana, None, "").await, "a1 a2 a3 c1");
    assert_eq!(list(&eva, None, "").await, "a2 b1 c1");
    assert_eq!(list(&eva, None, "a").await, "a2");
    assert_eq!(list(&eva, Some("me"), "").await, "b1");
    assert_eq!(list(&eva, Some("ana"), "").await, "a2");
    assert_eq!(list(&eva, Some("unknown"), "").await, "");
    assert_eq!(list(&root, Some("ana"), "a3").await, "a3");
    let error = broker.objects.list_queues(&eva, Some("no name"), "", None, 100).await.unwrap_err();
    assert_eq!(invalid_field(&error), "query.owner");
}

#[tokio::test]
async fn cursor_resumes_only_its_own_list() {
    let Fixture { broker, root, ana, .. } = setup().await;
    for n in 0..7 {
        broker.objects.put_queue(&ana, &format!("q{n}"), QueueChange::default()).await.unwrap();
    }
    for owner in [None, Some("ana"), Some("me")] {
        let mut names = Vec::new();
        let mut cursor = None;
        loop {
            let page =
                broker.objects.list_queues(&ana, owner, "q", cursor.as_deref(), 3).await.unwrap();
            names.extend(page.items.into_iter().map(|entry| entry.name));
            cursor = page.next;
            if cursor.is_none() {
                break;
            }
        }
        assert_eq!(names, (0..7).map(|n| format!("q{n}")).collect::<Vec<_>>());
    }
    let page = broker.objects.list_queues(&ana, Some("me"), "q", None, 3).await.unwrap();
    let cursor = page.next.as_deref();
    for (caller, owner, prefix) in
        [(&ana, None, "q"), (&ana, Some("me"), ""), (&root, Some("me"), "q")]
    {
        let error = broker.objects.list_queues(caller, owner, prefix, cursor, 3).await.unwrap_err();
        assert_eq!(invalid_field(&error), "query.cursor");
    }
    // A cursor stays valid after the last queue of its page is deleted.
    broker.records.free(&queue_key(&QueueName::parse("q2").unwrap())).await.unwrap();
    let next = broker.objects.list_queues(&ana, Some("me"), "q", cursor, 3).await.unwrap();
    assert_eq!(next.items[0].name, "q3");
}

#[tokio::test]
#[cfg_attr(debug_assertions, ignore = "slow")]
async fn user_has_at_most_10000_queues() {
    let Fixture { broker, root, ana, eva } = setup().await;
    let change = QueueChange::default();
    let (_, original) = broker.objects.put_queue(&ana, "q", change.clone()).await.unwrap();
    let proposals = (1..QUEUES_PER_USER_MAX).map(|n| {
        let generation = Generation::random(&*broker.deps.rng);
        let value = Value::Queue(original.value.clone());
        let next = Draft { generation, state: RecordState::Live, value };
        broker.records.registers.change(RecordKey::new(Kind::Queue, format!("x{n}")), 0, next)
    });
    // Concurrent changes share an fsync.
    let results = futures_util::stream::iter(proposals).buffer_unordered(32);
    results.for_each(async |result| drop(result.unwrap())).await;
    let limit = QUEUES_PER_USER_MAX;
    let result = broker.objects.put_queue(&ana, "more", change.clone()).await;
    assert_eq!(result, Err(BrokerError::QuotaExceeded { resource: "queues", limit }));
    assert!(broker.objects.put_queue(&ana, "q", change.clone()).await.is_ok());
    broker.objects.put_queue(&eva, "more", change).await.unwrap();
    let policy = crate::OwnershipPolicy::Transfer(ana.name.clone());
    let result = broker.ownership.delete_user(&root, "eva", policy, None).await;
    assert_eq!(result, Err(BrokerError::QuotaExceeded { resource: "queues", limit }));
}

#[tokio::test]
async fn deleted_user_cannot_create_queue() {
    let Fixture { broker, ana, .. } = setup().await;
    broker.ownership.delete_user(&ana, "me", crate::OwnershipPolicy::Fail, None).await.unwrap();
    let result = broker.objects.put_queue(&ana, "q", QueueChange::default()).await;
    assert_eq!(result, Err(BrokerError::Unauthenticated));
    let key = queue_key(&QueueName::parse("q").unwrap());
    assert!(broker.records.catalog.live(&key).is_none());
}

#[tokio::test]
#[cfg_attr(debug_assertions, ignore = "slow")]
async fn dropping_large_queue_bypasses_journal() {
    use crate::{Body, Durability, MessagePolicy, OutgoingMessage};
    use tertulia_replication::replica::scan::deletions;
    let Fixture { broker, ana, .. } = setup().await;
    broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    let stream = queue_record(&broker, "q").generation;
    for _ in 0..300 {
        let batch = (0..100).map(|_| OutgoingMessage::from_body(Body::Text("x".into()))).collect();
        broker.producer.send(&ana, "q", batch, Durability::Quorum, None).await.unwrap();
    }
    broker.deletions.delete_queue(&ana, "q", MessagePolicy::Discard, None).await.unwrap();
    let store = broker.deps.replication.coordinator.replica().store();
    let before = store.commit_number();
    assert_eq!(broker.deletions.finish_deletions().await, None);
    assert_eq!(deletions(store, stream, 1).unwrap(), []);
    let commits = store.commit_number() - before;
    assert!(commits < 10, "{commits} commits; deleting row by row would take 30");
}
