#![allow(clippy::unwrap_used)]
use super::*;
use crate::testing::*;
use crate::{Broker, OwnerError, OwnershipPolicy, QueueChange, SubscriptionChange, etag};
use futures_util::future::join_all;
use tertulia_protocol::record::RecordKey;

fn with_max_size(max_message_bytes: i32) -> TopicChange {
    TopicChange { max_message_bytes: Some(max_message_bytes), ..TopicChange::default() }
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

fn key(name: &str) -> RecordKey {
    Topic::key(name).unwrap()
}

/// Leaves the topic sealed, as a crash after the first deletion step would.
async fn seal(broker: &Broker, name: &str, deletion: DeletionState) {
    let latest = broker.records.catalog.get(&key(name)).unwrap();
    let topic = latest.topic().unwrap().clone().with_deletion(deletion);
    let next = Draft {
        generation: latest.generation,
        state: RecordState::Sealed,
        value: Value::Topic(topic),
    };
    broker.records.registers.change(key(name), latest.version, next).await.unwrap();
}

#[tokio::test]
async fn put_applies_defaults_and_is_idempotent() {
    let Fixture { broker, root, ana, eva } = setup().await;
    let (created, original) =
        broker.objects.put_topic(&ana, "news", TopicChange::default()).await.unwrap();
    assert!(created);
    assert_eq!(original.value.config, Default::default());
    assert!(
        broker.deps.keys.unwrap(original.record.generation, &original.value.data_key).is_some()
    );

    let change = with_max_size(1 << 20);
    let unchanged = Ok((false, original.clone()));
    assert_eq!(broker.objects.put_topic(&ana, "news", change.clone()).await, unchanged);

    // Even an administrator must name the owner.
    let unnamed = broker.objects.put_topic(&root, "news", change.clone()).await;
    assert!(matches!(unnamed, Err(BrokerError::Owner(OwnerError::Taken { .. }))));
    let named = TopicDeclaration { change, owner: Some("ana".to_owned()), ..Default::default() };
    assert_eq!(broker.objects.declare_topic(&root, "news", named).await, unchanged);

    let change = TopicChange { max_bytes: Some(7), replicas: Some(2), ..with_max_size(5) };
    let Err(BrokerError::ConfigConflict(differences)) =
        broker.objects.put_topic(&ana, "news", change).await
    else {
        panic!()
    };
    let differences: Vec<_> =
        differences.iter().map(|it| (it.field, &*it.requested, &*it.actual)).collect();
    assert_eq!(
        differences,
        [("max_message_bytes", "5", "1048576"), ("replicas", "2", "3"), ("max_bytes", "7", "0")]
    );
    // The error does not reveal the topic's settings, and a queue may have the same name.
    let error = broker.objects.put_topic(&eva, "news", with_max_size(5)).await.unwrap_err();
    assert!(matches!(error, BrokerError::Owner(crate::OwnerError::Taken { kind: "topic", .. })));
    broker.objects.put_queue(&eva, "news", QueueChange::default()).await.unwrap();
}

#[tokio::test]
async fn concurrent_puts_create_one_topic() {
    let Fixture { broker, ana, eva, .. } = setup().await;
    let puts = [&ana, &eva, &ana, &eva]
        .map(|caller| broker.objects.put_topic(caller, "t", TopicChange::default()));
    let results = join_all(puts).await;
    assert_eq!(results.iter().filter(|it| matches!(it, Ok((true, _)))).count(), 1);
}

#[tokio::test]
async fn settings_have_bounds() {
    let Fixture { broker, ana, .. } = setup().await;
    let defaults = TopicChange::default();
    let retention = |n| TopicChange { retention_seconds: Some(n), ..defaults.clone() };
    let dedup = |n| TopicChange { dedup_window_seconds: Some(n), ..defaults.clone() };
    let max = |n| TopicChange { max_bytes: Some(n), ..defaults.clone() };
    for (change, field) in [
        (with_max_size(0), "max_message_bytes"),
        (retention(59), "retention_seconds"),
        (retention(315_360_001), "retention_seconds"),
        (dedup(-1), "dedup_window_seconds"),
        (dedup(604_801), "dedup_window_seconds"),
        (max(-1), "max_bytes"),
        (max(1 << 53), "max_bytes"),
        (TopicChange { replicas: Some(8), ..defaults.clone() }, "replicas"),
    ] {
        assert_eq!(
            invalid_field(&broker.objects.put_topic(&ana, "t", change).await.unwrap_err()),
            field
        );
    }
    assert_eq!(
        invalid_field(&broker.objects.put_topic(&ana, "no/name", defaults).await.unwrap_err()),
        "path.topic"
    );
}

#[tokio::test]
async fn permissions_are_denied_unless_granted() {
    let Fixture { broker, root, ana, eva } = setup().await;
    let (_, original) =
        broker.objects.put_topic(&ana, "news", TopicChange::default()).await.unwrap();
    let topic = || broker.objects.get_topic(&root, "news");
    for caller in [&ana, &root] {
        assert_eq!(broker.access.permissions_on(caller, "news", &original.value).len(), 3);
    }
    // Without a grant, only the owner can publish.
    assert_eq!(
        broker.access.require(&eva, "news", &original.value, Permission::Publish),
        Err(BrokerError::Forbidden { required: "publish" })
    );
    assert!(matches!(
        broker.objects.get_topic(&eva, "news").await,
        Err(BrokerError::Forbidden { .. })
    ));
    let permissions = [Permission::Publish, Permission::Subscribe];
    broker.grants.put_topic_grant(&ana, "news", "*", permissions.to_vec()).await.unwrap();
    assert_eq!(
        broker.access.permissions_on(&eva, "news", &topic().await.unwrap().value),
        permissions.into()
    );
    let error = broker
        .grants
        .put_topic_grant(&ana, "news", "eva", vec![Permission::Send])
        .await
        .unwrap_err();
    assert_eq!(invalid_field(&error), "permissions[0]");
    let not_owner = BrokerError::NotOwner { kind: "topic" };
    assert_eq!(
        broker.grants.list_topic_grants(&eva, "news", None, 10).await,
        Err(not_owner.clone())
    );
    assert_eq!(broker.deletions.delete_topic(&eva, "news", false, None).await, Err(not_owner));
    broker.grants.delete_topic_grant(&ana, "news", "*").await.unwrap();
    assert!(broker.access.permissions_on(&eva, "news", &topic().await.unwrap().value).is_empty());
    let missing = broker.grants.put_topic_grant(&ana, "x", "eva", vec![Permission::Publish]).await;
    assert_eq!(missing, Err(BrokerError::TopicNotFound));
}

#[tokio::test]
async fn update_requires_manage_and_current_etag() {
    let Fixture { broker, ana, eva, .. } = setup().await;
    let (_, original) =
        broker.objects.put_topic(&ana, "news", TopicChange::default()).await.unwrap();
    let etag = etag(&original.record);
    let update =
        |caller, change, if_match| broker.objects.update_topic(caller, "news", change, if_match);
    let result = update(&eva, with_max_size(9), None).await;
    assert_eq!(result, Err(BrokerError::Forbidden { required: "manage" }));
    let updated = update(&ana, with_max_size(9), Some(&etag)).await.unwrap();
    assert_eq!(updated.value.config.max_message_bytes, 9);
    assert_eq!(
        update(&ana, with_max_size(8), Some(&etag)).await,
        Err(BrokerError::PreconditionFailed)
    );
    let immutable = TopicChange { replicas: Some(2), ..TopicChange::default() };
    assert_eq!(invalid_field(&update(&ana, immutable, None).await.unwrap_err()), "replicas");
    let unchanged = TopicChange { replicas: Some(3), ..with_max_size(9) };
    assert_eq!(update(&ana, unchanged, None).await.unwrap(), updated);
}

#[tokio::test]
async fn list_returns_only_visible_topics() {
    let Fixture { broker, root, ana, eva } = setup().await;
    for (caller, topic) in [(&ana, "a1"), (&ana, "a2"), (&eva, "b1")] {
        broker.objects.put_topic(caller, topic, TopicChange::default()).await.unwrap();
    }
    broker.objects.put_queue(&ana, "a0", QueueChange::default()).await.unwrap();
    broker.grants.put_topic_grant(&ana, "a2", "eva", vec![Permission::Subscribe]).await.unwrap();
    let list = async |caller: &Caller, owner: Option<&str>, prefix: &str| {
        let page = broker.objects.list_topics(caller, owner, prefix, None, 100).await.unwrap();
        page.items.into_iter().map(|entry| entry.name).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(list(&root, None, "").await, "a1 a2 b1");
    assert_eq!(list(&eva, None, "").await, "a2 b1");
    assert_eq!(list(&eva, Some("ana"), "").await, "a2");
    assert_eq!(list(&ana, Some("me"), "a2").await, "a2");
    let page = broker.objects.list_topics(&root, None, "", None, 1).await.unwrap();
    let next = broker.objects.list_topics(&root, None, "", page.next.as_deref(), 1).await.unwrap();
    assert_eq!(next.items[0].name, "a2");
    // A cursor from a topic list is invalid for a queue list.
    let result = broker.objects.list_queues(&root, None, "", page.next.as_deref(), 1).await;
    assert_eq!(invalid_field(&result.unwrap_err()), "query.cursor");
}

#[tokio::test]
async fn interrupted_deletion_is_completed() {
    let Fixture { broker, ana, .. } = setup().await;
    let change = SubscriptionChange::default();
    for deletion in [DeletionState::Discard, DeletionState::IfEmpty] {
        broker.objects.put_topic(&ana, "news", TopicChange::default()).await.unwrap();
        for name in ["a", "b"] {
            broker.subscriptions.put_subscription(&ana, "news", name, &change).await.unwrap();
        }
        seal(&broker, "news", deletion).await;
        // A sealed topic is not found, but its name stays taken.
        let name_taken = Err(BrokerError::AlreadyExists { kind: "topic" });
        assert_eq!(
            broker.objects.put_topic(&ana, "news", TopicChange::default()).await,
            name_taken
        );
        let result = broker.subscriptions.put_subscription(&ana, "news", "c", &change).await;
        assert_eq!(result, Err(BrokerError::TopicNotFound));
        // Simulate a second crash after some of the subscriptions were freed.
        broker.records.free(&RecordKey::subscription("news", "a")).await.unwrap();
        broker.deletions.finish_deletions().await;
        assert_eq!(broker.records.catalog.get(&key("news")).unwrap().state, RecordState::Free);
        for name in ["a", "b"] {
            let record =
                broker.records.catalog.get(&RecordKey::subscription("news", name)).unwrap();
            assert_eq!(record.state, RecordState::Free);
        }
        assert!(
            broker.records.catalog.sealed_records().is_empty()
                && broker.records.catalog.orphaned_subscriptions().is_empty()
        );
    }
    broker.objects.put_topic(&ana, "news", TopicChange::default()).await.unwrap();
    broker.subscriptions.put_subscription(&ana, "news", "a", &change).await.unwrap();
    broker.deletions.delete_topic(&ana, "news", true, None).await.unwrap();
    // The request itself freed the subscription, without the deletion task.
    let freed = broker.records.catalog.get(&RecordKey::subscription("news", "a")).unwrap();
    assert_eq!(freed.state, RecordState::Free);
    assert_eq!(broker.objects.get_topic(&ana, "news").await, Err(BrokerError::TopicNotFound));
    let (_, new_topic) =
        broker.objects.put_topic(&ana, "news", TopicChange::default()).await.unwrap();
    assert_eq!(broker.objects.count_subscriptions(&new_topic.record), 0);
}

#[tokio::test]
async fn deleting_user_handles_its_topics_and_subscriptions() {
    let Fixture { broker, root, ana, eva } = setup().await;
    let change = SubscriptionChange::default();
    broker.objects.put_topic(&ana, "news", TopicChange::default()).await.unwrap();
    broker.grants.put_topic_grant(&ana, "news", "*", vec![Permission::Subscribe]).await.unwrap();
    for (caller, name) in [(&ana, "anas"), (&eva, "evas")] {
        broker.subscriptions.put_subscription(caller, "news", name, &change).await.unwrap();
    }
    let result = broker.ownership.delete_user(&ana, "me", OwnershipPolicy::Fail, None).await;
    assert!(matches!(result, Err(BrokerError::UserOwnsResources(_))));
    let to_root = OwnershipPolicy::Transfer(root.name.clone());
    let result = broker.ownership.delete_user(&ana, "me", to_root.clone(), None).await;
    assert_eq!(result, Err(BrokerError::Forbidden { required: "admin" }));
    broker.ownership.delete_user(&root, "ana", to_root, None).await.unwrap();
    assert_eq!(broker.objects.get_topic(&root, "news").await.unwrap().value.owner, root.user);
    assert_eq!(broker.records.catalog.count_subscriptions_owned_by(root.user), 1);
    let result = broker.ownership.delete_user(&eva, "me", OwnershipPolicy::Fail, None).await;
    assert!(result.unwrap_err().to_string().contains("owns subscription `news/evas`;"));
    broker.ownership.delete_user(&eva, "me", OwnershipPolicy::Delete, None).await.unwrap();
    let page = broker.subscriptions.list_subscriptions(&root, "news", None, 10).await.unwrap();
    assert_eq!(page.items.iter().map(|it| it.name.as_str()).collect::<Vec<_>>(), ["anas"]);
    broker.subscriptions.delete_subscription(&root, "news", "anas", None).await.unwrap();
    let leo = user(&broker, "leo").await;
    broker.objects.put_topic(&leo, "leos", TopicChange::default()).await.unwrap();
    broker.subscriptions.put_subscription(&root, "leos", "roots", &change).await.unwrap();
    broker.ownership.delete_user(&leo, "me", OwnershipPolicy::Delete, None).await.unwrap();
    assert_eq!(broker.objects.get_topic(&root, "leos").await, Err(BrokerError::TopicNotFound));
    assert!(broker.records.catalog.subscriptions_owned_by(root.user).is_empty());
}
