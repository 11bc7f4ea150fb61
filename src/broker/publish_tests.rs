//! Topics end to end: publish, filter, receive, links, dead letters; and forwarding that is repeated, as
//! after a crash.
#![allow(clippy::unwrap_used)]

use super::messages::stats::TopicStats;
use super::testing::{broker, broker_and_clock, user};
use super::{
    Action, Body, Broker, Caller, DeliveryChange, Durability, OutgoingMessage, QueueChange, Reason,
    ReceiveRequest, ReceivedMessage, Refusal, ReleaseOutcome, SendStatus, Settlement, Source,
    SubscriptionChange, TopicChange,
};
use std::sync::Arc;
use tertulia_protocol::record::Start;

fn message(text: &str, routing_key: &str) -> OutgoingMessage {
    let routing_key = Some(routing_key.to_owned());
    let mut message = OutgoingMessage::of(Body::Text(text.to_owned()));
    message.content.routing_key = routing_key;
    message
}

async fn publish(broker: &Arc<Broker>, by: &Caller, text: &str, routing_key: &str) -> i32 {
    let messages = vec![message(text, routing_key)];
    let published =
        broker.messages.publish(by, "news", messages, Durability::Quorum, false, None).await;
    let published = published.unwrap().remove(0);
    assert!(matches!(published.result.status, SendStatus::Stored { .. }));
    published.matched
}

async fn subscribe(broker: &Broker, by: &Caller, name: &str, change: SubscriptionChange) {
    broker.objects.put_subscription(by, "news", name, &change).await.unwrap();
}

fn filter(routing_key: &str) -> SubscriptionChange {
    let filter = tertulia_protocol::record::Filter {
        routing_key: Some(routing_key.to_owned()),
        ..Default::default()
    };
    SubscriptionChange { filter: Some(filter), ..SubscriptionChange::default() }
}

async fn receive(broker: &Broker, by: &Caller, source: Source<'_>) -> Vec<ReceivedMessage> {
    let request = ReceiveRequest { max_messages: 10, ..ReceiveRequest::default() };
    broker.messages.receive(by, source, request, || {}).await.unwrap()
}

fn texts(messages: &[ReceivedMessage]) -> Vec<String> {
    let text = |message: &ReceivedMessage| match &message.content.body {
        Body::Text(text) => text.clone(),
        Body::Binary(_) => String::new(),
    };
    messages.iter().map(text).collect()
}

fn sub(name: &str) -> Source<'_> {
    Source::Subscription { topic: "news", name }
}

async fn news(broker: &Broker) -> Caller {
    let ana = user(broker, "ana").await;
    broker.objects.put_topic(&ana, "news", TopicChange::default()).await.unwrap();
    ana
}

#[tokio::test]
async fn g2_a_publish_reaches_every_subscription_that_matches_and_no_other() {
    let broker = broker();
    let ana = news(&broker).await;
    assert_eq!(publish(&broker, &ana, "nobody", "sports.tennis").await, 0);
    subscribe(&broker, &ana, "all", SubscriptionChange::default()).await;
    subscribe(&broker, &ana, "sports", filter("sports.*")).await;
    assert_eq!(publish(&broker, &ana, "one", "sports.tennis").await, 2);
    assert_eq!(publish(&broker, &ana, "two", "weather").await, 1);
    assert_eq!(texts(&receive(&broker, &ana, sub("all")).await), ["one", "two"]);
    let got = receive(&broker, &ana, sub("sports")).await;
    assert_eq!(texts(&got), ["one"]);
    let receipt = got[0].receipt.clone().unwrap();
    let ack = vec![Settlement::new(receipt.clone(), Action::Ack)];
    broker.messages.settle(&ana, sub("sports"), ack.clone()).await.unwrap();
    let other = broker.messages.settle(&ana, sub("all"), ack).await.unwrap();
    assert!(matches!(other[0], super::Verdict::Invalid), "a receipt is of one subscription");
    let eva = user(&broker, "eva").await;
    let request = ReceiveRequest { max_messages: 1, ..ReceiveRequest::default() };
    let refused = broker.messages.receive(&eva, sub("all"), request, || {}).await.unwrap_err();
    assert_eq!(refused, Refusal::NotOwner { what: "subscription" });
}

#[tokio::test]
async fn what_nobody_wants_is_refused_where_a_route_is_required() {
    let broker = broker();
    let ana = news(&broker).await;
    subscribe(&broker, &ana, "sports", filter("sports.#")).await;
    let messages = vec![message("a", "weather"), message("b", "sports")];
    let published =
        broker.messages.publish(&ana, "news", messages, Durability::Quorum, true, None).await;
    let published = published.unwrap();
    assert!(matches!(published[0].result.status, SendStatus::Failed(Refusal::Unroutable)));
    assert_eq!((published[0].matched, published[1].matched), (0, 1));
    assert_eq!(texts(&receive(&broker, &ana, sub("sports")).await), ["b"]);
}

#[tokio::test]
async fn a_late_subscription_starts_new_or_with_what_is_kept_for_another() {
    let broker = broker();
    let ana = news(&broker).await;
    subscribe(&broker, &ana, "first", SubscriptionChange::default()).await;
    publish(&broker, &ana, "old", "sports").await;
    publish(&broker, &ana, "other", "weather").await;
    subscribe(&broker, &ana, "new", SubscriptionChange::default()).await;
    let earliest = SubscriptionChange { start: Some(Start::Earliest), ..filter("sports") };
    subscribe(&broker, &ana, "early", earliest).await;
    publish(&broker, &ana, "young", "sports").await;
    assert_eq!(texts(&receive(&broker, &ana, sub("new")).await), ["young"]);
    assert_eq!(texts(&receive(&broker, &ana, sub("early")).await), ["old", "young"]);
    assert_eq!(receive(&broker, &ana, sub("first")).await.len(), 3);
}

#[tokio::test]
async fn g15_a_link_puts_exactly_one_copy_into_its_queue_however_often_it_is_forwarded() {
    let broker = broker();
    let ana = news(&broker).await;
    broker.objects.put_queue(&ana, "inbox", QueueChange::default()).await.unwrap();
    let into = SubscriptionChange { deliver_to: Some("inbox".into()), ..filter("sports.#") };
    subscribe(&broker, &ana, "link", into).await;
    assert_eq!(publish(&broker, &ana, "goal", "sports.football").await, 1);
    assert_eq!(publish(&broker, &ana, "rain", "weather").await, 0);
    let got = receive(&broker, &ana, Source::Queue("inbox")).await;
    assert_eq!(texts(&got), ["goal"]);
    assert_eq!((got[0].content.topic.as_deref(), got[0].sender.as_str()), (Some("news"), "ana"));
    let receipt = got[0].receipt.clone().unwrap();
    let ack = vec![Settlement::new(receipt, Action::Ack)];
    broker.messages.settle(&ana, Source::Queue("inbox"), ack).await.unwrap();
    let request = ReceiveRequest { max_messages: 1, ..ReceiveRequest::default() };
    let refused = broker.messages.receive(&ana, sub("link"), request, || {}).await.unwrap_err();
    assert_eq!(refused, Refusal::DeliversToQueue);
    // The topic has nothing left to forward, so forwarding again moves nothing.
    let record =
        broker.records.catalog.topic(&tertulia_base::names::TopicName::parse("news").unwrap());
    let record = record.unwrap();
    broker.messages.forward_left(&record, record.topic().unwrap()).await.unwrap();
    assert!(receive(&broker, &ana, Source::Queue("inbox")).await.is_empty());
}

#[tokio::test]
async fn g14_the_dead_leave_for_the_queue_that_was_named_or_stay() {
    let broker = broker();
    let ana = news(&broker).await;
    broker.objects.put_queue(&ana, "graves", QueueChange::default()).await.unwrap();
    let mortal = SubscriptionChange {
        delivery: DeliveryChange {
            max_failures: Some(1),
            dead_letter: Some("graves".into()),
            ..Default::default()
        },
        ..SubscriptionChange::default()
    };
    subscribe(&broker, &ana, "mortal", mortal).await;
    publish(&broker, &ana, "ill", "x").await;
    let got = receive(&broker, &ana, sub("mortal")).await;
    let action = Action::Release { outcome: ReleaseOutcome::Failed, delay_seconds: None };
    let receipt = got[0].receipt.clone().unwrap();
    let reason = Some(Reason("too ill".to_owned()));
    let settlement = Settlement { reason: reason.clone(), ..Settlement::new(receipt, action) };
    broker.messages.settle(&ana, sub("mortal"), vec![settlement]).await.unwrap();
    let name = tertulia_base::names::TopicName::parse("news").unwrap();
    let record = broker.records.catalog.topic(&name).unwrap();
    let key = tertulia_protocol::record::RecordKey::new(
        tertulia_protocol::record::Kind::Topic,
        name.as_str(),
    );
    let stream = broker.objects.stream_of(&record, record.topic().unwrap()).unwrap();
    for _ in 0..2 {
        broker.messages.move_dead(&key, &record, &stream).await;
    }
    let got = receive(&broker, &ana, Source::Queue("graves")).await;
    assert_eq!(texts(&got), ["ill"]);
    let died = got[0].content.died.clone().unwrap();
    assert_eq!((died.place.as_str(), died.detail), ("news/mortal", reason));
    assert!(receive(&broker, &ana, sub("mortal")).await.is_empty());
}

#[tokio::test]
async fn a_topic_counts_each_message_once_and_a_subscription_its_own() {
    let broker = broker();
    let ana = news(&broker).await;
    subscribe(&broker, &ana, "all", SubscriptionChange::default()).await;
    subscribe(&broker, &ana, "sports", filter("sports.*")).await;
    let of_topic = async || {
        let entry = broker.objects.get_topic(&ana, "news").await.unwrap();
        broker.messages.topic_stats(&entry).await.unwrap()
    };
    let of = async |name: &str| {
        let entry = broker.objects.get_subscription(&ana, "news", name).await.unwrap();
        let stats = broker.messages.subscription_stats(&entry).await.unwrap();
        assert_eq!((stats.replicas.len(), stats.receivers_waiting), (1, 0));
        (stats.ready, stats.leased, stats.dead, stats.bytes)
    };
    let empty = TopicStats { messages: 0, bytes: 0, approximate: false };
    assert_eq!(of_topic().await, empty);
    publish(&broker, &ana, "one", "sports.tennis").await;
    publish(&broker, &ana, "two", "sports.golf").await;
    publish(&broker, &ana, "rain", "weather").await;
    let kept = of_topic().await;
    assert_eq!((kept.messages, kept.approximate), (3, false));
    let (ready, _, _, bytes) = of("all").await;
    assert_eq!((ready, bytes), (3, kept.bytes), "all of them are its own");
    let got = receive(&broker, &ana, sub("sports")).await;
    let action = Action::Release { outcome: ReleaseOutcome::Poison, delay_seconds: None };
    let poison = Settlement::new(got[0].receipt.clone().unwrap(), action);
    broker.messages.settle(&ana, sub("sports"), vec![poison]).await.unwrap();
    let (ready, leased, dead, bytes) = of("sports").await;
    assert_eq!((ready, leased, dead), (0, 1, 1));
    assert!(0 < bytes && bytes < kept.bytes);
    broker.messages.purge(&ana, sub("all")).await.unwrap();
    assert_eq!(of("all").await, (0, 0, 0, 0));
    assert!(of_topic().await.approximate, "the rows are still being removed");
    let name = tertulia_base::names::TopicName::parse("news").unwrap();
    let record = broker.records.catalog.topic(&name).unwrap();
    let stream = broker.objects.stream_of(&record, record.topic().unwrap()).unwrap();
    let reader = tertulia_base::ids::SubscriptionId::of(record.generation);
    broker.messages.maintenance.attend(&stream, reader).await.unwrap();
    let left = of_topic().await;
    assert_eq!((left.messages, left.approximate), (2, false), "the other one holds two");
    assert!(left.bytes < kept.bytes);
}

#[tokio::test]
async fn r33_a_queue_sends_its_dead_on_and_no_two_queues_send_them_round() {
    let broker = broker();
    let ana = user(&broker, "ana").await;
    let into = |name: &str| QueueChange {
        max_failures: Some(1),
        dead_letter: Some(name.to_owned()),
        ..QueueChange::default()
    };
    broker.objects.put_queue(&ana, "graves", QueueChange::default()).await.unwrap();
    broker.objects.put_queue(&ana, "work", into("graves")).await.unwrap();
    let round = broker.objects.update_queue(&ana, "graves", into("work"), None).await.unwrap_err();
    assert!(matches!(round, Refusal::Invalid(faults) if faults[0].field == "dead_letter"));
    assert!(broker.objects.put_queue(&ana, "self", into("self")).await.is_err());
    assert!(broker.objects.put_queue(&ana, "lost", into("nowhere")).await.is_err());
    let message = vec![OutgoingMessage::of(Body::Text("ill".into()))];
    broker.messages.send(&ana, "work", message, Durability::Quorum, None).await.unwrap();
    let got = receive(&broker, &ana, Source::Queue("work")).await;
    let action = Action::Release { outcome: ReleaseOutcome::Failed, delay_seconds: None };
    let receipt = got[0].receipt.clone().unwrap();
    broker
        .messages
        .settle(&ana, Source::Queue("work"), vec![Settlement::new(receipt, action)])
        .await
        .unwrap();
    let name = tertulia_base::names::QueueName::parse("work").unwrap();
    let record = broker.records.catalog.queue(&name).unwrap();
    let key = super::objects::queues::queue_key(&name);
    let stream = broker.objects.stream_of(&record, record.queue().unwrap()).unwrap();
    broker.messages.move_dead(&key, &record, &stream).await;
    let got = receive(&broker, &ana, Source::Queue("graves")).await;
    assert_eq!(texts(&got), ["ill"]);
    assert_eq!(got[0].content.died.clone().unwrap().place, "work");
    let none = QueueChange { dead_letter: Some(String::new()), ..QueueChange::default() };
    let entry = broker.objects.update_queue(&ana, "work", none, None).await.unwrap();
    assert_eq!(entry.value.config.dead_letter, None);
}

#[tokio::test]
async fn a_link_moves_more_than_fits_into_memory_at_once_and_in_order() {
    let broker = broker();
    let ana = news(&broker).await;
    broker.objects.put_queue(&ana, "inbox", QueueChange::default()).await.unwrap();
    let into = SubscriptionChange { deliver_to: Some("inbox".into()), ..Default::default() };
    subscribe(&broker, &ana, "link", into).await;
    let names: Vec<String> = (10..22).map(|n| n.to_string()).collect();
    let messages = names.iter().map(|name| message(&name.repeat(500_000), "x")).collect();
    broker.messages.publish(&ana, "news", messages, Durability::Quorum, false, None).await.unwrap();
    let mut got = Vec::new();
    while got.len() < names.len() {
        let some = receive(&broker, &ana, Source::Queue("inbox")).await;
        assert!(!some.is_empty(), "{got:?}");
        got.extend(texts(&some).iter().map(|text| text[..2].to_owned()));
    }
    assert_eq!(got, names);
}

/// Releases all messages of a queue as poison, and moves them to the queue for its dead letters.
async fn bury(broker: &Arc<Broker>, by: &Caller, queue: &str) {
    let request = ReceiveRequest { max_messages: 100, ..ReceiveRequest::default() };
    let got = broker.messages.receive(by, Source::Queue(queue), request, || {}).await.unwrap();
    let action = Action::Release { outcome: ReleaseOutcome::Poison, delay_seconds: None };
    let poison = |message: ReceivedMessage| Settlement::new(message.receipt.unwrap(), action);
    let all = got.into_iter().map(poison).collect();
    broker.messages.settle(by, Source::Queue(queue), all).await.unwrap();
    let name = tertulia_base::names::QueueName::parse(queue).unwrap();
    let record = broker.records.catalog.queue(&name).unwrap();
    let stream = broker.objects.live_stream(&record).unwrap();
    broker.messages.move_dead(&super::objects::queues::queue_key(&name), &record, &stream).await;
}

#[tokio::test]
async fn f17_what_cannot_leave_holds_up_nothing_behind_it() {
    let broker = broker();
    let ana = user(&broker, "ana").await;
    let last = usize::from(tertulia_base::limits::LINK_HOPS_MAX);
    let names: Vec<String> = (0..=last).map(|n| format!("q{n}")).collect();
    let into =
        |name: &str| QueueChange { dead_letter: Some(name.to_owned()), ..QueueChange::default() };
    broker.objects.put_queue(&ana, "graves", QueueChange::default()).await.unwrap();
    broker.objects.put_queue(&ana, &names[last], QueueChange::default()).await.unwrap();
    for pair in names.windows(2).rev() {
        broker.objects.put_queue(&ana, &pair[0], into(&pair[1])).await.unwrap();
    }
    let send = async |queue: &str, text: &str, count| {
        let messages = vec![OutgoingMessage::of(Body::Text(text.into())); count];
        broker.messages.send(&ana, queue, messages, Durability::Quorum, None).await.unwrap();
    };
    // A hundred messages that have made as many hops as a message may make.
    send(&names[0], "far", 100).await;
    for name in &names[..=last] {
        bury(&broker, &ana, name).await;
    }
    broker.objects.update_queue(&ana, &names[last - 1], into(""), None).await.unwrap();
    broker.objects.update_queue(&ana, &names[last], into("graves"), None).await.unwrap();
    send(&names[last], "behind", 1).await;
    bury(&broker, &ana, &names[last]).await;
    assert_eq!(texts(&receive(&broker, &ana, Source::Queue("graves")).await), ["behind"]);
}

/// If only all or nothing could move, the link would be blocked while the messages do not fit together.
#[tokio::test]
async fn a_link_moves_as_much_as_fits_into_a_full_queue_and_in_order() {
    let broker = broker();
    let ana = news(&broker).await;
    let small = QueueChange { max_bytes: Some(4_000), ..QueueChange::default() };
    broker.objects.put_queue(&ana, "inbox", small).await.unwrap();
    let into = SubscriptionChange { deliver_to: Some("inbox".into()), ..filter("#") };
    subscribe(&broker, &ana, "link", into).await;
    let texts_of = |n: usize| format!("{n} {}", "x".repeat(800));
    for n in 0..10 {
        publish(&broker, &ana, &texts_of(n), "x").await;
    }
    let record =
        broker.records.catalog.topic(&tertulia_base::names::TopicName::parse("news").unwrap());
    let record = record.unwrap();
    let mut got = Vec::new();
    for _ in 0..10 {
        // The result may be an error, as some messages are left.
        let _ = broker.messages.forward_left(&record, record.topic().unwrap()).await;
        for message in receive(&broker, &ana, Source::Queue("inbox")).await {
            got.extend(texts(std::slice::from_ref(&message)));
            let ack = vec![Settlement::new(message.receipt.unwrap(), Action::Ack)];
            broker.messages.settle(&ana, Source::Queue("inbox"), ack).await.unwrap();
        }
    }
    assert_eq!(got, (0..10).map(texts_of).collect::<Vec<_>>());
}

#[tokio::test]
async fn each_result_tells_its_own_matches_also_behind_one_that_was_refused() {
    let broker = broker();
    let ana = news(&broker).await;
    subscribe(&broker, &ana, "all", SubscriptionChange::default()).await;
    let named =
        |text: &str| OutgoingMessage { dedup_id: Some("one".into()), ..message(text, "sports") };
    let publish = |messages| {
        let (broker, ana) = (broker.clone(), ana.clone());
        async move {
            broker
                .messages
                .publish(&ana, "news", messages, Durability::Quorum, false, None)
                .await
                .unwrap()
        }
    };
    publish(vec![named("first")]).await;
    let published = publish(vec![named("another"), message("new", "sports")]).await;
    let mismatch = &published[0].result.status;
    assert!(matches!(mismatch, SendStatus::Failed(Refusal::IdempotencyMismatch)));
    assert_eq!((published[0].matched, published[1].matched), (0, 1));
}

#[tokio::test]
async fn a_keyed_publish_is_in_its_linked_queue_when_it_is_answered() {
    let broker = broker();
    let ana = news(&broker).await;
    broker.objects.put_queue(&ana, "inbox", QueueChange::default()).await.unwrap();
    let into = SubscriptionChange { deliver_to: Some("inbox".into()), ..Default::default() };
    subscribe(&broker, &ana, "link", into).await;
    for _ in 0..2 {
        let messages = vec![message("once", "x")];
        let by_key = broker
            .messages
            .publish(&ana, "news", messages, Durability::Quorum, false, Some("key"))
            .await;
        by_key.unwrap();
    }
    assert_eq!(texts(&receive(&broker, &ana, Source::Queue("inbox")).await), ["once"]);
}

#[tokio::test]
async fn r45_a_link_waits_without_its_right_and_goes_on_with_it() {
    let broker = broker();
    let ana = news(&broker).await;
    let eva = user(&broker, "eva").await;
    broker.objects.put_queue(&ana, "inbox", QueueChange::default()).await.unwrap();
    broker
        .objects
        .put_topic_grant(&ana, "news", "eva", [tertulia_protocol::record::Right::Subscribe])
        .await
        .unwrap();
    broker
        .objects
        .put_grant(&ana, "inbox", "eva", [tertulia_protocol::record::Right::Send])
        .await
        .unwrap();
    let into = SubscriptionChange { deliver_to: Some("inbox".into()), ..Default::default() };
    subscribe(&broker, &eva, "link", into).await;
    broker.objects.delete_grant(&ana, "inbox", "eva").await.unwrap();
    assert_eq!(publish(&broker, &ana, "waits", "x").await, 1);
    assert!(receive(&broker, &ana, Source::Queue("inbox")).await.is_empty());
    broker
        .objects
        .put_grant(&ana, "inbox", "eva", [tertulia_protocol::record::Right::Send])
        .await
        .unwrap();
    // As the worker does: queues first, then topics.
    let topics = broker.messages.look_at_heads(None).await;
    broker.messages.look_at_heads(topics).await;
    for stream in broker.messages.coordinator.replica().left_over().take() {
        broker.messages.attend(stream).await.unwrap();
    }
    assert_eq!(texts(&receive(&broker, &ana, Source::Queue("inbox")).await), ["waits"]);
}

#[tokio::test]
async fn f1_a_key_used_again_after_its_window_is_another_message_behind_a_link_too() {
    let (broker, clock) = broker_and_clock();
    let ana = news(&broker).await;
    broker.objects.put_queue(&ana, "inbox", QueueChange::default()).await.unwrap();
    let into = SubscriptionChange { deliver_to: Some("inbox".into()), ..Default::default() };
    subscribe(&broker, &ana, "link", into).await;
    for text in ["monday", "tuesday"] {
        let report = OutgoingMessage { dedup_id: Some("report".into()), ..message(text, "daily") };
        for is_again in [false, true] {
            let messages = vec![report.clone()];
            let published = broker
                .messages
                .publish(&ana, "news", messages, Durability::Quorum, false, None)
                .await;
            match published.unwrap().remove(0).result.status {
                SendStatus::Stored { is_duplicate, .. } => assert_eq!(is_duplicate, is_again),
                other => panic!("{other:?}"),
            }
        }
        let got = receive(&broker, &ana, Source::Queue("inbox")).await;
        assert_eq!(texts(&got), [text]);
        let ack = Settlement::new(got[0].receipt.clone().unwrap(), Action::Ack);
        broker.messages.settle(&ana, Source::Queue("inbox"), vec![ack]).await.unwrap();
        clock.advance_ms(601_000);
    }
}
