//! A node that has not heard of the latest records asks their homes before it refuses a request.
#![allow(clippy::unwrap_used)]
use super::refusal::CHANGED;
use super::{Address, Outcome, Refusal};
use crate::records::Step;
use crate::testing::{HERE, PASSWORD, broker_among, broker_at, user};
use crate::{
    Body, Broker, Durability, Messages, OutgoingMessage, Owned, QueueChange, ReceiveRequest,
    Source, SubscriptionChange, TopicChange, UserPatch, etag,
};
use futures_util::FutureExt as _;
use std::sync::Arc;
use tertulia_base::ids::UserId;
use tertulia_base::limits::REGISTER_TIME;
use tertulia_base::names::QueueName;
use tertulia_base::rules::{Rule, without};
use tertulia_metadata::testing::{MEMBERS, Nodes, queue};
use tertulia_metadata::{Draft, Registers};
use tertulia_protocol::op;
use tertulia_protocol::record::{
    Grant, Grantee, Kind, Record, RecordKey, RecordState, Right, Value,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r41_a_name_that_was_made_anew_elsewhere_is_not_said_to_be_gone() {
    let nodes = Nodes::default();
    let (broker, other) = (broker_among(&nodes), nodes.start(MEMBERS[1]));
    user(&broker, "ana").await;
    let (name, sealed) = (QueueName::parse("q").unwrap(), op::ReplicaRefusal::Sealed);
    let address = Address::Queue(name.clone());
    assert_eq!(broker.messages.refusal_of(&address, sealed).await, Refusal::QueueNotFound);
    nodes.keep_news_from(MEMBERS[0]);
    let (key, draft) = queue("q");
    other.change(key, 0, draft).await.unwrap();
    assert!(broker.records.catalog.queue(&name).is_none(), "it has not heard of it");
    assert_eq!(broker.messages.refusal_of(&address, sealed).await, CHANGED);
    nodes.stop(MEMBERS[1]);
    let unknown = Address::Queue(QueueName::parse("p").unwrap());
    assert_eq!(broker.messages.refusal_of(&unknown, sealed).await, CHANGED, "nobody can tell");
}

/// From now on this node learns of nothing that is decided elsewhere.
fn keep_in_the_dark(nodes: &Nodes, other: &Arc<Registers>, key: &RecordKey) -> Arc<Record> {
    nodes.keep_news_from(MEMBERS[0]);
    other.catalog().get(key).unwrap()
}

/// A node judged by its outdated record that nothing was to be changed, and a subscription stayed among
/// the readers for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r41_that_nothing_is_to_be_changed_is_asked_of_the_homes() {
    let nodes = Nodes::default();
    let (broker, other) = (broker_among(&nodes), nodes.start(MEMBERS[1]));
    let (key, draft) = queue("q");
    broker.records.registers.change(key.clone(), 0, draft.clone()).await.unwrap();
    other.confirm(&key).await.unwrap();
    let first = keep_in_the_dark(&nodes, &other, &key);
    let Value::Queue(mut paused) = first.value.clone() else { unreachable!() };
    paused.config.paused = true;
    let next = Draft { value: Value::Queue(paused), ..draft.clone() };
    other.change(key.clone(), first.version, next).await.unwrap();
    assert_eq!(
        broker.records.catalog.get(&key).unwrap().version,
        first.version,
        "it is in the dark"
    );
    let resume = |latest: Option<&Arc<Record>>| {
        let latest = latest.unwrap();
        let mut next = latest.queue().unwrap().clone();
        if !std::mem::take(&mut next.config.paused) {
            return Ok(Step::Keep(Arc::clone(latest)));
        }
        Ok(Step::Write(Draft { value: Value::Queue(next), ..draft.clone() }))
    };
    broker.records.alter(&key, resume).await.unwrap();
    other.confirm(&key).await.unwrap();
    assert!(!other.catalog().get(&key).unwrap().queue().unwrap().config.paused);
}

/// The node dropped the grant of a user that it did not know yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r40_a_change_of_grants_keeps_those_of_a_user_not_yet_known_here() {
    let nodes = Nodes::default();
    let (broker, _other) = (broker_among(&nodes), nodes.start(MEMBERS[1]));
    let root = user(&broker, "root").await;
    broker.objects.put_queue(&root, "q", QueueChange::default()).await.unwrap();
    let key = RecordKey::new(Kind::Queue, "q");
    let unheard = Grantee::User(UserId([7; 16]));
    let latest = broker.records.catalog.get(&key).unwrap();
    let mut granted = latest.queue().unwrap().clone();
    let grant = Grant {
        rights: [Right::Send].into(),
        granted_by: "root".into(),
        granted_ms: 0,
        grantee_name: "eva".into(),
    };
    granted.grants.insert(unheard, grant);
    let next = Draft {
        generation: latest.generation,
        state: RecordState::Live,
        value: Value::Queue(granted),
    };
    broker.records.registers.change(key.clone(), latest.version, next).await.unwrap();
    broker.objects.put_grant(&root, "q", "*", [Right::Send]).await.unwrap();
    let grants = broker.records.catalog.get(&key).unwrap().queue().unwrap().grants.clone();
    assert!(grants.len() == 2 && grants.contains_key(&unheard), "{grants:?}");
}

/// Otherwise a queue that was just created through another node would be left without an owner.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f21_no_user_is_deleted_by_a_node_that_cannot_ask_what_they_own() {
    let nodes = Nodes::default();
    let (broker, other) = (broker_among(&nodes), nodes.start(MEMBERS[1]));
    let root = user(&broker, "root").await;
    let eva = user(&broker, "eva").await;
    assert!(broker.records.registers.fresh_within(REGISTER_TIME).await);
    let eva_key = RecordKey::new(Kind::User, "eva");
    other.confirm(&eva_key).await.unwrap();
    keep_in_the_dark(&nodes, &other, &eva_key);
    let (key, draft) = queue("q");
    let Value::Queue(mut owned) = draft.value.clone() else { unreachable!() };
    owned.owner = eva.user;
    other.change(key, 0, Draft { value: Value::Queue(owned), ..draft }).await.unwrap();
    let deleted = broker.objects.delete_user(&root, "eva", Owned::Refuse, None).await;
    assert_eq!(deleted, Err(Refusal::NotEnoughReplicas { outcome: Outcome::NotStored }));
    other.confirm(&eva_key).await.unwrap();
    assert!(other.catalog().live(&eva_key).is_some());
}

/// Found by the simulation: subscribing to a new topic was answered with "not found", as two of its
/// replicas did not know it yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r41_a_topic_is_gone_when_its_homes_say_so_and_not_its_replicas() {
    let nodes = Nodes::default();
    let (broker, other) = (broker_among(&nodes), nodes.start(MEMBERS[1]));
    let (key, draft) = queue("q");
    let made = other.change(key.clone(), 0, draft.clone()).await.unwrap();
    broker.records.confirm(&key).await.unwrap();
    let told = async || {
        let sealed: Result<(), _> = Err(op::ReplicaRefusal::Sealed);
        broker.objects.or_refusal_of_topic(made.generation, sealed).await
    };
    assert_eq!(told().await, Err(CHANGED));
    nodes.keep_news_from(MEMBERS[0]);
    let free = Draft { state: RecordState::Free, value: Value::Nothing, ..draft };
    other.change(key, made.version, free).await.unwrap();
    assert_eq!(told().await, Err(Refusal::TopicNotFound));
}

/// Names the requests that a node refuses although another node has just made what they need. The node votes
/// and hears no news, so each request finds its records missing or outdated.
async fn refused_by_outdated_copies() -> Vec<&'static str> {
    let nodes = Nodes::default();
    let (here, there) = (broker_among(&nodes), broker_at(&nodes, MEMBERS[1]));
    let (root, eva) = (user(&here, "root").await, user(&here, "eva").await);
    here.objects.put_queue(&root, "old", QueueChange::default()).await.unwrap();
    assert!(there.records.registers.hears_within(10 * REGISTER_TIME).await);
    nodes.keep_news_from(MEMBERS[0]);
    for name in ["get", "send", "receive", "browse", "update", "delete", "dead", "target"] {
        there.objects.put_queue(&eva, name, QueueChange::default()).await.unwrap();
    }
    for name in ["publish", "subscribe"] {
        there.objects.put_topic(&eva, name, TopicChange::default()).await.unwrap();
    }
    for name in ["login", "grantee", "seen"] {
        user(&there, name).await;
    }
    let token = there.access.log_in("eva", PASSWORD, 600, HERE).await.unwrap().token;
    there.objects.put_grant(&root, "old", "eva", [Right::Send]).await.unwrap();
    let version = etag(&there.objects.get_queue(&eva, "update").await.unwrap().record);
    let promotion = UserPatch { admin: Some(true), ..UserPatch::default() };
    there.access.update_user(&root, "eva", promotion, None).await.unwrap();

    let (one, quorum) = (|| vec![OutgoingMessage::of(Body::Text("a".into()))], Durability::Quorum);
    let request = ReceiveRequest { max_messages: 1, ..ReceiveRequest::default() };
    let pause = QueueChange { paused: Some(true), ..QueueChange::default() };
    let bury = QueueChange { dead_letter: Some("dead".into()), ..QueueChange::default() };
    let link = SubscriptionChange { deliver_to: Some("target".into()), ..Default::default() };
    let (here, by): (&Broker, _) = (&here, &eva);
    let served: [_; REQUESTS] = [
        ("token", here.access.authenticate_bearer(token.as_str(), HERE).await.is_ok()),
        ("login", here.access.log_in("login", PASSWORD, 600, HERE).await.is_ok()),
        ("get", here.objects.get_queue(by, "get").await.is_ok()),
        ("right", here.objects.get_queue(by, "old").await.is_ok()),
        ("send", here.messages.send(by, "send", one(), quorum, None).boxed().await.is_ok()),
        (
            "receive",
            here.messages
                .receive(by, Source::Queue("receive"), request, || {})
                .boxed()
                .await
                .is_ok(),
        ),
        (
            "browse",
            here.messages.browse(by, Source::Queue("browse"), None, None, 1).boxed().await.is_ok(),
        ),
        ("update", here.objects.update_queue(by, "update", pause, Some(&version)).await.is_ok()),
        (
            "delete",
            here.objects.delete_queue(by, "delete", Messages::Discard, None).boxed().await.is_ok(),
        ),
        ("dead letters", here.objects.put_queue(by, "new", bury).boxed().await.is_ok()),
        (
            "publish",
            here.messages.publish(by, "publish", one(), quorum, false, None).boxed().await.is_ok(),
        ),
        (
            "subscribe",
            here.objects.put_subscription(by, "subscribe", "s", &link).boxed().await.is_ok(),
        ),
        ("grantee", here.objects.put_grant(&root, "old", "grantee", [Right::Send]).await.is_ok()),
        ("user", here.access.get_user(&root, "seen").await.is_ok()),
        ("role", here.access.list_users(by, "", None, 1).await.is_ok()),
    ];
    served.into_iter().filter(|(_, is_served)| !is_served).map(|(name, _)| name).collect()
}

/// How many requests `refused_by_outdated_copies` makes.
const REQUESTS: usize = 15;

/// Also the mutant of the rule: without it every one of the requests is refused.
#[test]
fn r41_every_look_up_asks_the_homes_before_it_refuses() {
    // One thread, as a rule is taken out by thread.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let refused = || runtime.block_on(Box::pin(refused_by_outdated_copies()));
    assert_eq!(refused(), [""; 0]);
    let mutant = without(Rule::DenialsAreConfirmed, refused);
    assert_eq!(mutant.len(), REQUESTS, "{mutant:?}");
}

#[tokio::test]
async fn r41_an_outdated_topic_does_not_replace_a_subscription_of_the_new_one() {
    let nodes = Nodes::default();
    let (here, there) = (broker_among(&nodes), broker_at(&nodes, MEMBERS[1]));
    let (root, given) = (user(&here, "root").await, SubscriptionChange::default());
    here.objects.put_topic(&root, "news", TopicChange::default()).await.unwrap();
    assert!(there.records.registers.hears_within(10 * REGISTER_TIME).await);
    nodes.keep_news_from(MEMBERS[0]);
    there.objects.delete_topic(&root, "news", false, None).await.unwrap();
    there.objects.put_topic(&root, "news", TopicChange::default()).await.unwrap();
    let made = there.objects.put_subscription(&root, "news", "s", &given).await.unwrap().1;
    let again = here.objects.put_subscription(&root, "news", "s", &given).await;
    assert_eq!(again, Ok((false, made)));
}
