//! What the catalog tells of subscriptions.
use super::*;

#[tokio::test]
async fn subscriptions_are_found_by_what_they_name() {
    let (store, registers, before) = open();
    let live = RecordState::Live;
    let sub = |name| RecordKey::subscription("news", name);
    step(&registers, &key(Kind::User, "ana"), 1, live, user(1, false)).await;
    step(&registers, &key(Kind::Topic, "news"), 2, live, topic(1)).await;
    step(&registers, &key(Kind::Queue, "orders"), 3, live, queue(1, 1)).await;
    step(&registers, &sub("a"), 4, live, subscription(2, 1, None, Phase::Active)).await;
    step(&registers, &sub("b"), 5, live, subscription(2, 1, Some(3), Phase::Starting)).await;
    step(&registers, &sub("c"), 6, RecordState::Sealed, subscription(2, 1, Some(3), Phase::Active))
        .await;
    step(&registers, &sub("old"), 7, live, subscription(9, 1, None, Phase::Active)).await;
    let (_, after) = reopen(store);
    for catalog in [&*before, &*after] {
        let (ana, news) = (UserId([1; 16]), TopicName::parse("news").unwrap());
        let found = |name| catalog.subscription(&news, &SubscriptionName::parse(name).unwrap());
        assert_eq!(catalog.topics_of(ana)[0].0, news);
        assert_eq!((catalog.count_topics_of(ana), catalog.count_queues_of(ana)), (1, 1));
        assert_eq!(
            catalog.stream_by_generation(generation(2)).unwrap().0,
            key(Kind::Topic, "news")
        );
        assert!(found("a").is_some() && found("b").is_some());
        // One is being deleted, the other is of an earlier creation of the topic.
        assert!(found("c").is_none() && found("old").is_none());
        let of_topic = catalog.subscriptions_of(generation(2));
        assert_eq!(names(&of_topic), ["news/a", "news/b", "news/c"]);
        assert_eq!(catalog.count_subscriptions_of(generation(2)), 3);
        assert_eq!(names(&catalog.links_into(generation(3))), ["news/b", "news/c"]);
        assert_eq!(catalog.subscriptions_by(ana).len(), 4);
        assert_eq!(names(&catalog.starting()), ["news/b"]);
        assert_eq!(names(&catalog.sealed()), ["news/c"]);
        assert_eq!(names(&catalog.strays()), ["news/old"]);
    }
    step(&registers, &sub("b"), 5, live, subscription(2, 1, Some(3), Phase::Active)).await;
    step(&registers, &sub("c"), 6, RecordState::Free, Value::Nothing).await;
    assert!(before.starting().is_empty());
    assert_eq!(names(&before.links_into(generation(3))), ["news/b"]);
    assert_eq!(before.count_subscriptions_of(generation(2)), 2);
}

#[tokio::test]
async fn a_subscription_strays_when_what_it_names_is_gone_in_whatever_order() {
    let (_store, registers, catalog) = open();
    let live = RecordState::Live;
    let (user_key, topic_key) = (key(Kind::User, "ana"), key(Kind::Topic, "news"));
    let queue_key = key(Kind::Queue, "orders");
    let sub = RecordKey::subscription("news", "a");
    let strays = || catalog.strays().len();
    step(&registers, &sub, 4, live, subscription(2, 1, Some(3), Phase::Active)).await;
    assert_eq!(strays(), 1);
    step(&registers, &user_key, 1, live, user(1, false)).await;
    step(&registers, &topic_key, 2, live, topic(1)).await;
    assert_eq!(strays(), 1);
    step(&registers, &queue_key, 3, live, queue(1, 1)).await;
    assert_eq!(strays(), 0);
    // While they are being deleted their own deletion takes it along.
    for (key, n, value) in [(&topic_key, 2, topic(1)), (&queue_key, 3, queue(1, 1))] {
        step(&registers, key, n, RecordState::Sealed, value.clone()).await;
        assert_eq!(strays(), 0);
        step(&registers, key, n, RecordState::Free, Value::Nothing).await;
        assert_eq!(strays(), 1);
        // The same name is another thing now.
        step(&registers, key, n + 10, live, value.clone()).await;
        assert_eq!(strays(), 1);
        step(&registers, key, n + 10, RecordState::Free, Value::Nothing).await;
        step(&registers, key, n, live, value).await;
        assert_eq!(strays(), 0);
    }
    step(&registers, &user_key, 1, RecordState::Free, Value::Nothing).await;
    assert_eq!(strays(), 1);
    step(&registers, &sub, 4, RecordState::Sealed, subscription(2, 1, Some(3), Phase::Active))
        .await;
    assert_eq!(strays(), 0);
}
