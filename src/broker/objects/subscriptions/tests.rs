#![allow(clippy::unwrap_used)]
use super::*;
use crate::DeliveryChange;
use crate::testing::*;
use crate::{Broker, Messages, Owned, QueueChange, TopicChange, etag};
use std::collections::BTreeMap;

fn none() -> SubscriptionChange {
    SubscriptionChange::default()
}

fn into(queue: &str) -> SubscriptionChange {
    SubscriptionChange { deliver_to: Some(queue.to_owned()), ..none() }
}

fn dead(queue: &str) -> SubscriptionChange {
    SubscriptionChange {
        delivery: DeliveryChange { dead_letter: Some(queue.to_owned()), ..Default::default() },
        ..none()
    }
}

fn pattern(pattern: &str) -> SubscriptionChange {
    let routing_key = Some(pattern.to_owned());
    SubscriptionChange {
        filter: Some(Filter { routing_key, attributes: BTreeMap::new() }),
        ..none()
    }
}

/// Root administers; ana owns the topic `news` and lets everybody subscribe; eva owns `evas`.
async fn scene() -> (Arc<Broker>, Caller, Caller, Caller) {
    let broker = broker();
    let root = user(&broker, "root").await;
    let ana = user(&broker, "ana").await;
    let eva = user(&broker, "eva").await;
    broker.objects.put_topic(&ana, "news", TopicChange::default()).await.unwrap();
    broker.objects.put_topic_grant(&ana, "news", "*", [Right::Subscribe]).await.unwrap();
    broker.objects.put_queue(&eva, "evas", QueueChange::default()).await.unwrap();
    (broker, root, ana, eva)
}

async fn put(broker: &Broker, by: &Caller, name: &str, given: &SubscriptionChange) -> Arc<Record> {
    let (created, entry) = broker.objects.put_subscription(by, "news", name, given).await.unwrap();
    assert!(created);
    entry.record
}

async fn names(broker: &Broker, by: &Caller) -> String {
    let page = broker.objects.list_subscriptions(by, "news", None, 100).await.unwrap();
    page.items.into_iter().map(|it| it.name).collect::<Vec<_>>().join(" ")
}

fn key(name: &str) -> RecordKey {
    RecordKey::subscription("news", name)
}

fn state(broker: &Broker, name: &str) -> RecordState {
    broker.records.catalog.get(&key(name)).unwrap().state
}

/// Puts a subscription's record where a crash may leave it.
async fn leave(broker: &Broker, name: &str, state: RecordState, phase: Phase) {
    let latest = broker.records.catalog.get(&key(name)).unwrap();
    let next = Subscription { phase, ..latest.subscription().unwrap().clone() };
    let next = draft(latest.generation, state, next);
    broker.records.registers.change(key(name), latest.version, next).await.unwrap();
}

/// Leaves a queue or topic in a state of its deletion, and nothing else done.
async fn abandon(broker: &Broker, key: &RecordKey, state: RecordState) {
    let latest = broker.records.catalog.get(key).unwrap();
    let value = match &latest.value {
        _ if state == RecordState::Free => Value::Nothing,
        Value::Queue(queue) => Value::Queue(queue.clone().with_ending(Ending::Discard)),
        Value::Topic(topic) => Value::Topic(topic.clone().with_ending(Ending::Discard)),
        other => panic!("{other:?}"),
    };
    let next = Draft { generation: latest.generation, state, value };
    broker.records.registers.change(key.clone(), latest.version, next).await.unwrap();
}

#[tokio::test]
async fn a_subscription_is_made_active_and_then_matches() {
    let (broker, _, _, eva) = scene().await;
    let made = put(&broker, &eva, "a", &none()).await;
    let subscription = made.subscription().unwrap();
    assert_eq!((subscription.phase, subscription.start), (Phase::Active, Start::New));
    assert_eq!(subscription.config, Default::default());
    let same = SubscriptionChange {
        delivery: DeliveryChange {
            lease_seconds: Some(30),
            dead_letter: Some(String::new()),
            ..Default::default()
        },
        start: Some(Start::New),
        filter: Some(Filter::default()),
        deliver_to: None,
    };
    for given in [none(), same] {
        let (created, entry) =
            broker.objects.put_subscription(&eva, "news", "a", &given).await.unwrap();
        assert_eq!((created, entry.record), (false, made.clone()));
    }
    let other = SubscriptionChange {
        delivery: DeliveryChange {
            paused: Some(true),
            max_failures: Some(1),
            dead_letter: Some("evas".into()),
            ..Default::default()
        },
        start: Some(Start::Earliest),
        deliver_to: Some("evas".into()),
        ..pattern("a.#")
    };
    let refused = broker.objects.put_subscription(&eva, "news", "a", &other).await;
    let Err(Refusal::ConfigDiffers(told)) = refused else { panic!() };
    let fields: Vec<_> = told.iter().map(|it| it.field).collect();
    let wanted = ["filter", "start", "deliver_to", "max_failures", "dead_letter", "paused"];
    assert_eq!(fields, wanted);
}

#[tokio::test]
async fn what_a_subscription_may_be() {
    let (broker, _, ana, eva) = scene().await;
    let number = |lease_seconds| SubscriptionChange {
        delivery: DeliveryChange { lease_seconds: Some(lease_seconds), ..Default::default() },
        ..none()
    };
    let backoff = SubscriptionChange {
        delivery: DeliveryChange {
            backoff_min_seconds: Some(9),
            backoff_max_seconds: Some(8),
            ..Default::default()
        },
        ..none()
    };
    broker.objects.put_queue(&ana, "anas", QueueChange::default()).await.unwrap();
    for (given, field) in [
        (number(0), "lease_seconds"),
        (
            SubscriptionChange {
                delivery: DeliveryChange { max_in_flight: Some(0), ..Default::default() },
                ..none()
            },
            "max_in_flight",
        ),
        (
            SubscriptionChange {
                delivery: DeliveryChange { max_failures: Some(1_001), ..Default::default() },
                ..none()
            },
            "max_failures",
        ),
        (backoff, "backoff_min_seconds"),
        (pattern("a..b"), "filter.routing_key"),
        (into("no/name"), "deliver_to"),
        (into(""), "deliver_to"),
        (dead("no/name"), "dead_letter"),
        (dead("nowhere"), "dead_letter"),
        (dead("anas"), "dead_letter"),
    ] {
        let refused = broker.objects.put_subscription(&eva, "news", "a", &given).await.unwrap_err();
        assert_eq!(fault(&refused), field);
    }
    let put = async |topic: &str, name: &str| {
        broker.objects.put_subscription(&eva, topic, name, &none()).await
    };
    assert_eq!(fault(&put("news", "no/name").await.unwrap_err()), "path.subscription");
    assert_eq!(fault(&put("no/name", "a").await.unwrap_err()), "path.topic");
    assert_eq!(put("x", "a").await, Err(Refusal::TopicNotFound));
    assert_eq!(names(&broker, &ana).await, "");
}

#[tokio::test]
async fn it_takes_subscribe_on_the_topic_and_send_on_the_queue() {
    let (broker, root, ana, eva) = scene().await;
    broker.objects.put_queue(&ana, "anas", QueueChange::default()).await.unwrap();
    let put =
        async |by: &Caller, given| broker.objects.put_subscription(by, "news", "a", &given).await;
    let needs = |needs| Err(Refusal::Forbidden { needs });
    assert_eq!(put(&eva, into("anas")).await, needs("send"));
    assert_eq!(put(&eva, into("x")).await, Err(Refusal::QueueNotFound));
    broker.objects.delete_topic_grant(&ana, "news", "*").await.unwrap();
    assert_eq!(put(&eva, into("evas")).await, needs("subscribe"));
    broker.objects.put_topic_grant(&ana, "news", "eva", [Right::Subscribe]).await.unwrap();
    broker.objects.delete_queue(&eva, "evas", Messages::Refuse, None).await.unwrap();
    assert_eq!(put(&eva, into("evas")).await, Err(Refusal::QueueNotFound));
    broker.objects.put_grant(&ana, "anas", "eva", [Right::Send]).await.unwrap();
    let (created, made) = put(&eva, into("anas")).await.unwrap();
    assert!(created);
    let queue = broker.objects.get_queue(&ana, "anas").await.unwrap().record;
    assert_eq!(made.value.deliver_to.unwrap().generation, queue.generation);
    assert_eq!(broker.objects.links_into(queue.generation), [("news".to_owned(), "a".to_owned())]);
    // The name is eva's now, whatever others may do with the topic.
    assert_eq!(put(&ana, none()).await, Err(Refusal::NameTaken { what: "subscription" }));
    assert!(!put(&root, none()).await.unwrap().0);
    let leo = user(&broker, "leo").await;
    assert_eq!(put(&leo, none()).await, needs("subscribe"));
}

#[tokio::test]
async fn the_topics_owner_sees_and_deletes_all_and_others_their_own() {
    let (broker, root, ana, eva) = scene().await;
    let leo = user(&broker, "leo").await;
    put(&broker, &eva, "evas", &none()).await;
    put(&broker, &leo, "leos", &none()).await;
    assert_eq!(names(&broker, &ana).await, "evas leos");
    assert_eq!(names(&broker, &root).await, "evas leos");
    assert_eq!(names(&broker, &eva).await, "evas");
    let not_owner = Refusal::NotOwner { what: "subscription" };
    let get = |by, name| broker.objects.get_subscription(by, "news", name);
    assert_eq!(get(&eva, "leos").await, Err(not_owner.clone()));
    assert_eq!(get(&eva, "nothing").await, Err(Refusal::SubscriptionNotFound));
    assert_eq!(get(&ana, "leos").await.unwrap().value.owner, leo.user);
    let update = async |by: &Caller| {
        broker.objects.update_subscription(by, "news", "leos", &none(), None).await
    };
    assert_eq!(update(&ana).await, Err(not_owner.clone()));
    assert!(update(&leo).await.is_ok());
    let delete = |by, name, etag| broker.objects.delete_subscription(by, "news", name, etag);
    assert_eq!(delete(&eva, "leos", None).await, Err(not_owner));
    assert_eq!(delete(&ana, "leos", Some("stale")).await, Err(Refusal::PreconditionFailed));
    delete(&ana, "leos", None).await.unwrap();
    delete(&eva, "evas", None).await.unwrap();
    assert_eq!(delete(&eva, "evas", None).await, Err(Refusal::SubscriptionNotFound));
    assert_eq!(names(&broker, &ana).await, "");
}

#[tokio::test]
async fn pages_go_on_at_their_cursor() {
    let (broker, _, ana, eva) = scene().await;
    for n in 0..5 {
        put(&broker, &eva, &format!("s{n}"), &none()).await;
    }
    let first = broker.objects.list_subscriptions(&ana, "news", None, 3).await.unwrap();
    let cursor = first.next.as_deref();
    let next = broker.objects.list_subscriptions(&ana, "news", cursor, 3).await.unwrap();
    assert_eq!((next.items[0].name.as_str(), next.items.len()), ("s3", 2));
    assert_eq!(next.next, None);
    broker.objects.put_topic(&ana, "other", TopicChange::default()).await.unwrap();
    let foreign = broker.objects.list_subscriptions(&ana, "other", cursor, 3).await.unwrap_err();
    assert_eq!(fault(&foreign), "query.cursor");
}

#[tokio::test]
async fn some_settings_change_and_others_are_fixed() {
    let (broker, _, _, eva) = scene().await;
    let made = put(&broker, &eva, "a", &pattern("a.*")).await;
    let update = async |change, etag: Option<&str>| {
        broker.objects.update_subscription(&eva, "news", "a", &change, etag).await
    };
    let mut change = dead("evas");
    change.delivery.lease_seconds = Some(60);
    let changed = update(change.clone(), Some(&etag(&made))).await.unwrap();
    assert_eq!(changed.value.config.lease_seconds, 60);
    assert_eq!(changed.value.config.dead_letter.as_deref(), Some("evas"));
    assert_eq!(update(dead(""), Some(&etag(&made))).await, Err(Refusal::PreconditionFailed));
    // A fixed setting may be given if it stays as it is.
    let same = SubscriptionChange { start: Some(Start::New), ..pattern("a.*") };
    assert_eq!(update(same, None).await.unwrap().record, changed.record);
    let earliest = SubscriptionChange { start: Some(Start::Earliest), ..none() };
    for (fixed, field) in
        [(pattern("b"), "filter"), (earliest, "start"), (into("evas"), "deliver_to")]
    {
        let Err(Refusal::Invalid(faults)) = update(fixed, None).await else { panic!("{field}") };
        assert_eq!((faults[0].field.as_str(), faults[0].code), (field, "immutable"));
    }
    assert_eq!(fault(&update(dead("nowhere"), None).await.unwrap_err()), "dead_letter");
    assert_eq!(update(dead(""), None).await.unwrap().value.config.dead_letter, None);
}

#[tokio::test]
async fn a_link_is_suspended_when_its_creator_loses_a_right() {
    let (broker, root, ana, eva) = scene().await;
    broker.objects.put_queue(&ana, "anas", QueueChange::default()).await.unwrap();
    broker.objects.put_grant(&ana, "anas", "eva", [Right::Send]).await.unwrap();
    let made = put(&broker, &eva, "a", &into("anas")).await;
    let why = || broker.objects.suspension_in("news", made.subscription().unwrap());
    assert_eq!(why(), None);
    broker.objects.delete_grant(&ana, "anas", "eva").await.unwrap();
    assert!(why().unwrap().contains("`send`"));
    broker.objects.put_grant(&ana, "anas", "eva", [Right::Send]).await.unwrap();
    broker.objects.delete_topic_grant(&ana, "news", "*").await.unwrap();
    assert!(why().unwrap().contains("`subscribe`"));
    broker.objects.put_topic_grant(&ana, "news", "*", [Right::Subscribe]).await.unwrap();
    assert_eq!(why(), None);
    let disable = crate::UserPatch { disabled: Some(true), ..Default::default() };
    broker.access.update_user(&root, "eva", disable, None).await.unwrap();
    assert!(why().unwrap().contains("`subscribe`"));
}

#[tokio::test]
async fn a_topic_has_at_most_1000_subscriptions() {
    let (broker, _, _, eva) = scene().await;
    let made = put(&broker, &eva, "s", &none()).await;
    for n in 1..SUBSCRIPTIONS_PER_TOPIC_MAX {
        let subscription = made.subscription().unwrap().clone();
        let next = draft(Generation::random(&*broker.objects.rng), RecordState::Live, subscription);
        broker.records.registers.change(key(&format!("x{n}")), 0, next).await.unwrap();
    }
    let limit = SUBSCRIPTIONS_PER_TOPIC_MAX;
    let refused = broker.objects.put_subscription(&eva, "news", "more", &none()).await;
    assert_eq!(refused, Err(Refusal::Quota { what: "subscriptions of one topic", limit }));
    broker.objects.put_subscription(&eva, "news", "s", &none()).await.unwrap();
    broker.objects.delete_subscription(&eva, "news", "s", None).await.unwrap();
    put(&broker, &eva, "more", &none()).await;
}

#[tokio::test]
async fn any_request_that_finds_a_starting_subscription_completes_it() {
    let (broker, _, ana, eva) = scene().await;
    put(&broker, &eva, "a", &none()).await;
    let phase = || broker.records.catalog.get(&key("a")).unwrap().subscription().unwrap().phase;
    for reader in 0..4 {
        leave(&broker, "a", RecordState::Live, Phase::Starting).await;
        assert_eq!(broker.records.catalog.starting().len(), 1);
        match reader {
            0 => drop(broker.objects.get_subscription(&ana, "news", "a").await.unwrap()),
            1 => drop(broker.objects.put_subscription(&eva, "news", "a", &none()).await.unwrap()),
            2 => {
                drop(
                    broker
                        .objects
                        .update_subscription(&eva, "news", "a", &none(), None)
                        .await
                        .unwrap(),
                );
            }
            _ => drop(broker.objects.finish_deletions().await),
        }
        assert_eq!(phase(), Phase::Active, "reader {reader}");
        assert!(broker.records.catalog.starting().is_empty());
    }
}

#[tokio::test]
async fn the_worker_completes_a_subscriptions_deletion() {
    let (broker, _, _, eva) = scene().await;
    for phase in [Phase::Starting, Phase::Active] {
        put(&broker, &eva, "a", &none()).await;
        leave(&broker, "a", RecordState::Sealed, phase).await;
        let gone = broker.objects.get_subscription(&eva, "news", "a").await;
        assert_eq!(gone, Err(Refusal::SubscriptionNotFound));
        let refused = broker.objects.put_subscription(&eva, "news", "a", &none()).await;
        assert_eq!(refused, Err(Refusal::NameTaken { what: "subscription" }));
        broker.objects.finish_deletions().await;
        assert_eq!(state(&broker, "a"), RecordState::Free);
    }
}

#[tokio::test]
async fn a_queue_takes_along_what_delivers_into_it() {
    let (broker, _, _, eva) = scene().await;
    let queue_key = RecordKey::new(Kind::Queue, "evas");
    // Step 0 deletes the queue. Steps 1 and 2 leave its record as a crash may, for the worker to finish.
    for step in 0..3 {
        put(&broker, &eva, "link", &into("evas")).await;
        put(&broker, &eva, "other", &none()).await;
        match step {
            0 => {
                broker.objects.delete_queue(&eva, "evas", Messages::Discard, None).await.unwrap();
                // Ended by the deletion itself, without the worker.
                assert_eq!(state(&broker, "link"), RecordState::Free);
            }
            1 => abandon(&broker, &queue_key, RecordState::Sealed).await,
            // As if the subscription had been written by a request that read the queue before its deletion.
            _ => abandon(&broker, &queue_key, RecordState::Free).await,
        }
        broker.objects.finish_deletions().await;
        assert_eq!(broker.records.catalog.get(&queue_key).unwrap().state, RecordState::Free);
        assert_eq!(state(&broker, "link"), RecordState::Free, "step {step}");
        assert_eq!(state(&broker, "other"), RecordState::Live);
        broker.objects.delete_subscription(&eva, "news", "other", None).await.unwrap();
        broker.objects.put_queue(&eva, "evas", QueueChange::default()).await.unwrap();
    }
}

#[tokio::test]
async fn f17_a_topic_made_again_starts_with_no_subscriptions() {
    let (broker, _, ana, eva) = scene().await;
    let topic_key = RecordKey::new(Kind::Topic, "news");
    let old = put(&broker, &eva, "a", &none()).await;
    put(&broker, &eva, "b", &none()).await;
    // As if the subscriptions had been written by requests that read the topic before its deletion.
    abandon(&broker, &topic_key, RecordState::Free).await;
    let (_, again) = broker.objects.put_topic(&ana, "news", TopicChange::default()).await.unwrap();
    broker.objects.put_topic_grant(&ana, "news", "*", [Right::Subscribe]).await.unwrap();
    assert_eq!(names(&broker, &ana).await, "");
    assert_eq!(broker.objects.count_subscriptions(&again.record), 0);
    let gone = broker.objects.get_subscription(&eva, "news", "a").await;
    assert_eq!(gone, Err(Refusal::SubscriptionNotFound));
    // The name is free for a new subscription, which the clean-up of the old one does not touch.
    let new = put(&broker, &eva, "a", &none()).await;
    assert_ne!(new.generation, old.generation);
    broker.objects.end_subscription(&key("a"), &old).await.unwrap();
    broker.objects.finish_deletions().await;
    assert_eq!((state(&broker, "a"), state(&broker, "b")), (RecordState::Live, RecordState::Free));
    assert_eq!(names(&broker, &ana).await, "a");
}

#[tokio::test]
async fn what_a_user_made_goes_with_the_user() {
    let (broker, root, ana, eva) = scene().await;
    put(&broker, &eva, "a", &none()).await;
    broker.objects.delete_user(&eva, "me", Owned::Delete, None).await.unwrap();
    assert_eq!(state(&broker, "a"), RecordState::Free);
    // A crash came between the user's record and the subscription's.
    let leo = user(&broker, "leo").await;
    put(&broker, &leo, "b", &none()).await;
    broker.records.free(&RecordKey::new(Kind::User, "leo")).await.unwrap();
    assert_eq!(names(&broker, &ana).await, "b");
    broker.access.has_long_missed(leo.user);
    broker.objects.finish_deletions().await;
    assert_eq!(
        (state(&broker, "b"), names(&broker, &root).await.as_str()),
        (RecordState::Free, "")
    );
    let refused = broker.objects.put_subscription(&leo, "news", "c", &none()).await;
    assert!(refused.is_err());
}

/// They all change the one record of the topic's readers.
#[tokio::test]
async fn many_subscriptions_of_one_topic_go_with_their_user() {
    let (broker, root, _, eva) = scene().await;
    for n in 0..100 {
        put(&broker, &eva, &format!("s{n}"), &none()).await;
    }
    broker.objects.delete_user(&eva, "me", Owned::Delete, None).await.unwrap();
    assert_eq!(names(&broker, &root).await, "");
}

#[tokio::test]
async fn a_topic_and_its_subscriptions_may_go_at_once() {
    let (broker, _, ana, eva) = scene().await;
    put(&broker, &eva, "a", &none()).await;
    let link = into("evas");
    let (deleted, put, unsubscribed) = tokio::join!(
        broker.objects.delete_topic(&ana, "news", false, None),
        broker.objects.put_subscription(&eva, "news", "b", &link),
        broker.objects.delete_subscription(&eva, "news", "a", None),
    );
    deleted.unwrap();
    assert!(unsubscribed.is_ok() || unsubscribed == Err(Refusal::TopicNotFound));
    // A retry may be asked for between the seal of the data and the end of the name.
    assert!(
        matches!(put, Ok(_) | Err(Refusal::TopicNotFound | Refusal::Overloaded { .. })),
        "{put:?}"
    );
    broker.objects.finish_deletions().await;
    assert!(broker.records.catalog.subscriptions_by(eva.user).is_empty());
}

#[tokio::test]
async fn r45_a_user_that_lost_the_subscribe_right_sees_no_message() {
    let (broker, root, ana, eva) = scene().await;
    put(&broker, &eva, "a", &none()).await;
    broker.objects.delete_topic_grant(&ana, "news", "*").await.unwrap();
    let source = crate::Source::Subscription { topic: "news", name: "a" };
    let refused = broker.messages.browse(&eva, source, None, None, 10).await.err();
    assert_eq!(refused, Some(Refusal::Forbidden { needs: "subscribe" }));
    assert!(broker.messages.browse(&root, source, None, None, 10).await.is_ok());
    let request = crate::ReceiveRequest {
        from_dead: true,
        max_messages: 1,
        ..crate::ReceiveRequest::default()
    };
    assert_eq!(broker.messages.receive(&eva, source, request, || {}).await.unwrap().len(), 0);
}

/// The subscription is deleted before its creation is completed.
#[tokio::test]
async fn r36_what_ended_before_it_had_begun_is_no_reader() {
    let (broker, _, _, eva) = scene().await;
    put(&broker, &eva, "a", &none()).await;
    leave(&broker, "a", RecordState::Live, Phase::Starting).await;
    let starting = broker.records.catalog.get(&key("a")).unwrap();
    broker.objects.delete_subscription(&eva, "news", "a", None).await.unwrap();
    let started = broker.objects.started(&key("a"), starting.clone()).await;
    assert_eq!(started, Err(Refusal::SubscriptionNotFound));
    let (topic, _) = broker.objects.topic_of(&starting).unwrap();
    let readers = crate::testing::readers_of(&broker, topic.generation);
    assert!(readers.filters.is_empty(), "{readers:?}");
}
