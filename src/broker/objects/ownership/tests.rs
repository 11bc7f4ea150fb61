//! Tests for deleting a user while other requests change the user's objects.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::testing::{broker, queue_record, user};
use crate::{
    Body, Broker, Durability, OutgoingMessage, QueueChange, SubscriptionChange, TopicChange,
    UserPatch,
};
use futures_util::poll;
use std::sync::Arc;
use tertulia_metadata::Draft;
use tertulia_protocol::record::{DeletionState, RecordState};

struct Fixture {
    broker: Arc<Broker>,
    root: Caller,
    eva: Caller,
}

/// Creates a broker with an administrator and the user `eva`.
async fn setup() -> Fixture {
    let broker = broker();
    let root = user(&broker, "root").await;
    let eva = user(&broker, "eva").await;
    Fixture { broker, root, eva }
}

fn one_message() -> Vec<OutgoingMessage> {
    vec![OutgoingMessage::from_body(Body::Text("kept".into()))]
}

/// Runs only the first step of a deletion with `messages=if_empty`. The next step will find a
/// message.
async fn seal<T: Object>(broker: &Broker, name: &str) {
    let key = T::key(name).unwrap();
    let latest = broker.records.catalog.get(&key).unwrap();
    let value = T::from_value(&latest.value)
        .unwrap()
        .clone()
        .with_deletion(DeletionState::IfEmpty)
        .into_value();
    let next = Draft { generation: latest.generation, state: RecordState::Sealed, value };
    broker.records.registers.change(key, latest.version, next).await.unwrap();
}

#[tokio::test]
async fn concurrent_transfer_to_user_aborts_its_deletion() {
    let Fixture { broker, root, eva } = setup().await;
    broker.objects.put_queue(&root, "q", QueueChange::default()).await.unwrap();
    // The deletion finds no queues, then blocks on this lock before freeing the username.
    let lock = broker.users.admin_lock.lock().await;
    let mut deletion =
        Box::pin(broker.ownership.delete_user(&root, "eva", OwnershipPolicy::Fail, None));
    assert!(poll!(&mut deletion).is_pending());
    broker.ownership.transfer(&Queue::key("q").unwrap(), root.user, eva.user).await.unwrap();
    drop(lock);
    assert!(matches!(deletion.await, Err(BrokerError::UserOwnsResources(_))));
    assert_eq!(broker.objects.get_queue(&eva, "q").await.unwrap().value.owner, eva.user);
}

#[tokio::test]
async fn transfer_to_deleted_user_is_rolled_back() {
    let Fixture { broker, root, eva } = setup().await;
    broker.objects.put_queue(&root, "q", QueueChange::default()).await.unwrap();
    broker.ownership.delete_user(&root, "eva", OwnershipPolicy::Fail, None).await.unwrap();
    let result = broker.ownership.transfer_all(root.user, eva.user, &eva.name).await;
    assert_eq!(result, Err(BrokerError::NewOwnerNotFound { name: "eva".into() }));
    assert_eq!(queue_record(&broker, "q").queue().unwrap().owner, root.user);
}

#[tokio::test]
async fn user_who_becomes_last_admin_keeps_its_queues() {
    let Fixture { broker, root, eva } = setup().await;
    let promotion = UserPatch { admin: Some(true), ..UserPatch::default() };
    broker.users.update_user(&root, "eva", promotion, None).await.unwrap();
    broker.objects.put_queue(&eva, "q", QueueChange::default()).await.unwrap();
    let lock = broker.users.admin_lock.lock().await;
    let mut deletion =
        Box::pin(broker.ownership.delete_user(&eva, "me", OwnershipPolicy::Delete, None));
    assert!(poll!(&mut deletion).is_pending());
    // Simulate another node deleting the other administrator.
    broker.records.free(&user_key(&root.name)).await.unwrap();
    drop(lock);
    assert_eq!(deletion.await, Err(BrokerError::LastAdmin));
    broker.objects.get_queue(&eva, "q").await.unwrap();
}

#[tokio::test]
async fn queue_with_cancelable_deletion_keeps_its_owner() {
    let Fixture { broker, root, eva } = setup().await;
    broker.objects.put_queue(&eva, "q", QueueChange::default()).await.unwrap();
    broker.producer.send(&eva, "q", one_message(), Durability::Quorum, None).await.unwrap();
    seal::<Queue>(&broker, "q").await;
    let result = broker.ownership.delete_user(&root, "eva", OwnershipPolicy::Fail, None).await;
    assert!(matches!(result, Err(BrokerError::UserOwnsResources(_))));
}

#[tokio::test]
async fn subscription_deleted_while_topic_is_sealed_leaves_reader_set() {
    let Fixture { broker, root, eva } = setup().await;
    let topic =
        broker.objects.put_topic(&eva, "news", TopicChange::default()).await.unwrap().1.record;
    for (caller, name) in [(&eva, "stays"), (&root, "ends")] {
        broker
            .subscriptions
            .put_subscription(caller, "news", name, &SubscriptionChange::default())
            .await
            .unwrap();
    }
    broker
        .producer
        .publish(&eva, "news", one_message(), Durability::Quorum, true, None)
        .await
        .unwrap();
    seal::<Topic>(&broker, "news").await;
    let result = broker.lifecycle.delete_subscriptions_owned_by(root.user).await;
    // The first run of the deletion task cancels the topic's deletion. The subscription is deleted
    // by the second run at the latest.
    broker.deletions.finish_deletions().await;
    assert_eq!(broker.deletions.finish_deletions().await, None);
    assert_eq!(crate::testing::subscription_set(&broker, topic.generation).filters.len(), 1);
    assert_eq!(result, Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown }));
}
