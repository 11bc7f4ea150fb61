#![allow(clippy::unwrap_used)]
use super::*;
use crate::objects::subscriptions::trial::Trial;
use crate::testing::{broker, broker_and_clock, fault, log_in, user};
use crate::{
    Body, Broker, Credential, Durability, Messages, OutgoingMessage, QueueChange, ReceiveRequest,
    SubscriptionChange, TopicChange,
};
use tertulia_protocol::record::{Filter, Right};

fn messages(count: usize) -> Vec<OutgoingMessage> {
    (0..count).map(|_| OutgoingMessage::of(Body::Text("x".into()))).collect()
}

/// Makes a queue with so many messages.
async fn fill(broker: &Broker, by: &Caller, name: &str, count: usize) {
    broker.objects.put_queue(by, name, QueueChange::default()).await.unwrap();
    if count > 0 {
        broker.messages.send(by, name, messages(count), Durability::Quorum, None).await.unwrap();
    }
}

/// A round that counts anew: counts are used again for a while after they were made.
async fn round(broker: &Broker, round_ms: u64) {
    broker.backlogs.operations.forget_counts();
    broker.backlogs.collect(round_ms).await;
}

/// The names and ready messages of all pages, two rows at a time.
async fn table(broker: &Broker, by: &Caller, query: BacklogQuery) -> String {
    let (mut query, mut rows) = (BacklogQuery { limit: 2, ..query }, Vec::new());
    loop {
        let found = broker.backlogs.list(by, query.clone()).await.unwrap();
        let items = found.page.items.iter();
        rows.extend(items.map(|it| format!("{}={}", it.name, it.sample.level.messages[0])));
        query.cursor = found.page.next;
        if query.cursor.is_none() {
            assert_eq!(found.total, rows.len());
            return rows.join(" ");
        }
    }
}

fn by(sort: BacklogSort) -> BacklogQuery {
    BacklogQuery { sort, ..BacklogQuery::default() }
}

#[tokio::test]
async fn the_table_is_sorted_searched_and_paged() {
    let (broker, clock) = broker_and_clock();
    let ana = user(&broker, "ana").await;
    for (name, count) in [("Orders", 2), ("failed", 1), ("idle", 0), ("mail", 5), ("reorder", 2)] {
        fill(&broker, &ana, name, count).await;
        clock.advance_ms(1_000);
        // The test's broker keeps two streams in memory. The others keep their last counts.
        round(&broker, 0).await;
    }
    let change = QueueChange { dead_letter: Some("failed".into()), ..QueueChange::default() };
    broker.objects.update_queue(&ana, "mail", change, None).await.unwrap();
    round(&broker, 0).await;
    for (sort, expected) in [
        (BacklogSort::Name, "Orders=2 failed=1 idle=0 mail=5 reorder=2"),
        (BacklogSort::Ready, "mail=5 Orders=2 reorder=2 failed=1 idle=0"),
        (BacklogSort::OldestAge, "Orders=2 failed=1 mail=5 reorder=2 idle=0"),
        (BacklogSort::DeadLetters, "failed=1 Orders=2 idle=0 mail=5 reorder=2"),
    ] {
        assert_eq!(table(&broker, &ana, by(sort)).await, expected, "{sort:?}");
    }
    let search = BacklogQuery { search: "oRder".into(), ..BacklogQuery::default() };
    assert_eq!(table(&broker, &ana, search).await, "Orders=2 reorder=2");
    let first = BacklogQuery { limit: 3, ..BacklogQuery::default() };
    let page = broker.backlogs.list(&ana, first.clone()).await.unwrap().page;
    let is_counted: Vec<bool> = page.items.iter().map(|it| it.age_ms.is_some()).collect();
    assert_eq!(is_counted, [true, true, false]);
    let other = BacklogQuery { cursor: page.next, sort: BacklogSort::Bytes, ..first };
    assert_eq!(fault(&broker.backlogs.list(&ana, other).await.unwrap_err()), "query.cursor");
}

#[tokio::test]
async fn the_table_follows_records_at_once_and_counts_with_each_round() {
    let (broker, clock) = broker_and_clock();
    let (root, ana) = (user(&broker, "root").await, user(&broker, "ana").await);
    let rows = async |by| table(&broker, by, BacklogQuery::default()).await;
    fill(&broker, &root, "secret", 7).await;
    assert_eq!([rows(&root).await, rows(&ana).await], ["secret=0", ""]);
    fill(&broker, &ana, "own", 1).await;
    assert_eq!(rows(&ana).await, "own=0");
    round(&broker, 0).await;
    assert_eq!(rows(&ana).await, "own=1");
    clock.advance_ms(5_000);
    let later =
        broker.backlogs.list(&ana, BacklogQuery { limit: 1, ..by(BacklogSort::Name) }).await;
    assert!(later.unwrap().page.items[0].sample.oldest_age_seconds() >= 5);
}

#[tokio::test]
async fn a_limited_key_does_not_get_the_kept_table_of_its_user() {
    let broker = broker();
    let ana = user(&broker, "ana").await;
    fill(&broker, &ana, "own", 0).await;
    let scopes = Some([Right::Publish].into());
    let made = broker.access.create_api_key(&ana, "publisher", None, scopes.clone()).await;
    let credential = Credential::ApiKey { id: made.unwrap().1.id, scopes };
    let limited = Caller { credential, admin: false, ..ana.clone() };
    assert_eq!(table(&broker, &ana, BacklogQuery::default()).await, "own=0");
    assert_eq!(table(&broker, &limited, BacklogQuery::default()).await, "");
}

#[tokio::test]
async fn a_user_learns_nothing_of_what_it_may_not_see() {
    let broker = broker();
    let (root, ana) = (user(&broker, "root").await, user(&broker, "ana").await);
    fill(&broker, &root, "secret", 7).await;
    fill(&broker, &ana, "own", 1).await;
    round(&broker, 0).await;
    broker.objects.put_topic(&ana, "news", TopicChange::default()).await.unwrap();
    broker.objects.put_topic(&root, "plans", TopicChange::default()).await.unwrap();
    for (by, topic, name) in [(&ana, "news", "a"), (&root, "news", "r"), (&root, "plans", "r")] {
        broker.objects.put_subscription(by, topic, name, &Default::default()).await.unwrap();
    }
    for (topic, count) in [("news", 10), ("plans", 100)] {
        let all = messages(count);
        broker.messages.publish(&root, topic, all, Durability::Quorum, false, None).await.unwrap();
    }
    round(&broker, 0).await;
    assert_eq!(table(&broker, &ana, BacklogQuery::default()).await, "news/a=10 news/r=10 own=1");
    let topics = BacklogQuery { kind: Some(BacklogKind::Topic), ..BacklogQuery::default() };
    assert_eq!(table(&broker, &ana, topics.clone()).await, "news=20");
    assert_eq!(table(&broker, &root, topics).await, "news=20 plans=100");
    let ready = async |by, subject| {
        broker.backlogs.history(by, subject).await.map(|samples| samples[0].level.messages[0])
    };
    assert_eq!(
        [ready(&ana, Subject::All).await, ready(&root, Subject::All).await],
        [Ok(21), Ok(128)]
    );
    let of_plans = Source::Subscription { topic: "plans", name: "r" };
    for hidden in
        [Subject::One(Source::Queue("secret")), Subject::Topic("plans"), Subject::One(of_plans)]
    {
        assert!(ready(&ana, hidden).await.is_err() && ready(&root, hidden).await.is_ok());
    }
    let totals = broker.backlogs.watch(ana.clone()).unwrap().next().await.unwrap().unwrap();
    assert_eq!(totals.level.total(), 21);
}

#[tokio::test]
async fn the_history_has_the_rates_of_each_step_and_a_new_queue_has_no_past() {
    let broker = broker();
    let ana = user(&broker, "ana").await;
    round(&broker, 0).await;
    fill(&broker, &ana, "q", 30).await;
    round(&broker, STEP_MS).await;
    let take = ReceiveRequest { max_messages: 20, auto_ack: true, ..ReceiveRequest::default() };
    broker.messages.receive(&ana, Source::Queue("q"), take, || ()).await.unwrap();
    round(&broker, 2 * STEP_MS).await;
    let curve = async |subject| -> Vec<_> {
        let samples = broker.backlogs.history(&ana, subject).await.unwrap();
        samples.iter().map(|it| (it.level.total(), it.in_per_second, it.out_per_second)).collect()
    };
    let (queue, expected) =
        (Subject::One(Source::Queue("q")), [(0, 0., 0.), (30, 3., 0.), (10, 0., 2.)]);
    assert_eq!(curve(queue).await, expected);
    let now = broker.backlogs.watch(ana.clone()).unwrap().next().await.unwrap().unwrap();
    assert_eq!((now.in_per_second, now.out_per_second), (1.5, 1.));
    broker.objects.delete_queue(&ana, "q", Messages::Discard, None).await.unwrap();
    fill(&broker, &ana, "q", 0).await;
    assert_eq!(curve(queue).await, [(0, 0., 0.); 3]);
    assert_eq!(curve(Subject::All).await, expected);
}

#[tokio::test]
async fn a_watcher_ends_with_its_session_and_a_user_has_a_share_of_watchers() {
    let broker = broker();
    let (root, _) = (user(&broker, "root").await, user(&broker, "ana").await);
    let ana = log_in(&broker, "ana").await;
    let mut all: Vec<_> =
        std::iter::from_fn(|| broker.backlogs.watch(ana.clone()).ok()).take(999).collect();
    assert_eq!(all.len(), WATCHERS_MAX / 2);
    assert!(broker.backlogs.watch(root).is_ok());
    assert!(all[0].next().await.is_ok());
    broker.access.log_out_current(&ana).await.unwrap();
    round(&broker, 0).await;
    assert_eq!(all[0].next().await, Err(Refusal::Unauthenticated));
}

#[tokio::test]
async fn a_trial_names_the_subscriptions_that_would_get_a_message() {
    let broker = broker();
    let ana = user(&broker, "ana").await;
    broker.objects.put_topic(&ana, "t", TopicChange::default()).await.unwrap();
    let filter = |key: &str| Some(Filter { routing_key: Some(key.into()), ..Filter::default() });
    for (name, key) in [("all", "#"), ("eu", "eu.*"), ("us", "us.*")] {
        let change = SubscriptionChange { filter: filter(key), ..Default::default() };
        broker.objects.put_subscription(&ana, "t", name, &change).await.unwrap();
    }
    let tried = async |filter| {
        let trial = Trial { routing_key: Some("us.ny".into()), filter, ..Trial::default() };
        broker.objects.try_filters(&ana, "t", &trial).await
    };
    let names = vec!["all".to_owned(), "us".to_owned()];
    for (own, passes) in [(None, None), (filter("*.ny"), Some(true)), (filter("*"), Some(false))] {
        assert_eq!(tried(own).await, Ok((names.clone(), passes)));
    }
    assert_eq!(fault(&tried(filter("a..b")).await.unwrap_err()), "filter.routing_key");
}
