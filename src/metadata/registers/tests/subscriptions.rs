//! Tests of the catalog's subscription indexes.
use super::*;

#[tokio::test]
async fn subscriptions_are_indexed_by_topic_queue_and_owner() {
    let Fixture { store, registers, catalog: before } = open();
    let live = RecordState::Live;
    let subscription_key = |name| RecordKey::subscription("news", name);
    write_version(&registers, &key(Kind::User, "ana"), 1, live, user(1, false)).await;
    write_version(&registers, &key(Kind::Topic, "news"), 2, live, topic(1)).await;
    write_version(&registers, &key(Kind::Queue, "orders"), 3, live, queue(1, 1)).await;
    write_version(
        &registers,
        &subscription_key("a"),
        4,
        live,
        subscription(2, 1, None, Phase::Active),
    )
    .await;
    write_version(
        &registers,
        &subscription_key("b"),
        5,
        live,
        subscription(2, 1, Some(3), Phase::Starting),
    )
    .await;
    write_version(
        &registers,
        &subscription_key("c"),
        6,
        RecordState::Sealed,
        subscription(2, 1, Some(3), Phase::Active),
    )
    .await;
    write_version(
        &registers,
        &subscription_key("old"),
        7,
        live,
        subscription(9, 1, None, Phase::Active),
    )
    .await;
    let (_, after) = reopen(store);
    for catalog in [&*before, &*after] {
        let ana = UserId([1; 16]);
        let news = TopicName::parse("news").unwrap();
        let lookup = |name| catalog.subscription(&news, &SubscriptionName::parse(name).unwrap());
        assert_eq!(catalog.topics_of(ana)[0].0, news);
        assert_eq!((catalog.count_topics_of(ana), catalog.count_queues_of(ana)), (1, 1));
        assert_eq!(
            catalog.stream_by_generation(generation(2)).unwrap().0,
            key(Kind::Topic, "news")
        );
        assert!(lookup("a").is_some() && lookup("b").is_some());
        // "c" is being deleted, and "old" belongs to an earlier generation of the topic.
        assert!(lookup("c").is_none() && lookup("old").is_none());
        let topic_subscriptions = catalog.subscriptions_of(generation(2));
        assert_eq!(names(&topic_subscriptions), ["news/a", "news/b", "news/c"]);
        assert_eq!(catalog.count_subscriptions_of(generation(2)), 3);
        assert_eq!(names(&catalog.links_into(generation(3))), ["news/b", "news/c"]);
        assert_eq!(catalog.subscriptions_owned_by(ana).len(), 4);
        assert_eq!(names(&catalog.starting_subscriptions()), ["news/b"]);
        assert_eq!(names(&catalog.sealed_records()), ["news/c"]);
        assert_eq!(names(&catalog.orphaned_subscriptions()), ["news/old"]);
    }
    write_version(
        &registers,
        &subscription_key("b"),
        5,
        live,
        subscription(2, 1, Some(3), Phase::Active),
    )
    .await;
    write_version(&registers, &subscription_key("c"), 6, RecordState::Free, Value::Empty).await;
    assert!(before.starting_subscriptions().is_empty());
    assert_eq!(names(&before.links_into(generation(3))), ["news/b"]);
    assert_eq!(before.count_subscriptions_of(generation(2)), 2);
}

#[tokio::test]
async fn subscription_is_orphaned_when_a_dependency_is_missing() {
    let Fixture { registers, catalog, .. } = open();
    let live = RecordState::Live;
    let user_key = key(Kind::User, "ana");
    let topic_key = key(Kind::Topic, "news");
    let queue_key = key(Kind::Queue, "orders");
    let subscription_key = RecordKey::subscription("news", "a");
    let orphan_count = || catalog.orphaned_subscriptions().len();
    write_version(
        &registers,
        &subscription_key,
        4,
        live,
        subscription(2, 1, Some(3), Phase::Active),
    )
    .await;
    assert_eq!(orphan_count(), 1);
    write_version(&registers, &user_key, 1, live, user(1, false)).await;
    write_version(&registers, &topic_key, 2, live, topic(1)).await;
    assert_eq!(orphan_count(), 1);
    write_version(&registers, &queue_key, 3, live, queue(1, 1)).await;
    assert_eq!(orphan_count(), 0);
    // A sealed topic or queue does not orphan the subscription, because the deletion in progress
    // will remove the subscription too.
    for (key, n, value) in [(&topic_key, 2, topic(1)), (&queue_key, 3, queue(1, 1))] {
        write_version(&registers, key, n, RecordState::Sealed, value.clone()).await;
        assert_eq!(orphan_count(), 0);
        write_version(&registers, key, n, RecordState::Free, Value::Empty).await;
        assert_eq!(orphan_count(), 1);
        // The same name with a new generation is a different resource.
        write_version(&registers, key, n + 10, live, value.clone()).await;
        assert_eq!(orphan_count(), 1);
        write_version(&registers, key, n + 10, RecordState::Free, Value::Empty).await;
        write_version(&registers, key, n, live, value).await;
        assert_eq!(orphan_count(), 0);
    }
    write_version(&registers, &user_key, 1, RecordState::Free, Value::Empty).await;
    assert_eq!(orphan_count(), 0, "a subscription outlives its owner");
    write_version(&registers, &topic_key, 2, RecordState::Free, Value::Empty).await;
    assert_eq!(orphan_count(), 1);
    write_version(
        &registers,
        &subscription_key,
        4,
        RecordState::Sealed,
        subscription(2, 1, Some(3), Phase::Active),
    )
    .await;
    assert_eq!(orphan_count(), 0);
}
