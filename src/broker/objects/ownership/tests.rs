//! A user is deleted while other requests change what it owns.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::access::last_admin::NEEDS_ANOTHER;
use crate::testing::{broker, queue_record, user};
use crate::{
    Body, Broker, Durability, OutgoingMessage, QueueChange, SubscriptionChange, TopicChange,
    UserPatch,
};
use futures_util::poll;
use std::sync::Arc;
use tertulia_metadata::Draft;
use tertulia_protocol::record::{Ending, RecordState};

/// A broker with an administrator and the user `eva`.
async fn scene() -> (Arc<Broker>, Caller, Caller) {
    let broker = broker();
    let (root, eva) = (user(&broker, "root").await, user(&broker, "eva").await);
    (broker, root, eva)
}

fn one_message() -> Vec<OutgoingMessage> {
    vec![OutgoingMessage::of(Body::Text("kept".into()))]
}

/// The first step of a deletion with `messages=refuse`, which will find a message.
async fn seal<T: Object>(broker: &Broker, name: &str) {
    let key = T::key(name).unwrap();
    let latest = broker.records.catalog.get(&key).unwrap();
    let value = T::of(&latest.value).unwrap().clone().with_ending(Ending::IfEmpty).into_value();
    let next = Draft { generation: latest.generation, state: RecordState::Sealed, value };
    broker.records.registers.change(key, latest.version, next).await.unwrap();
}

#[tokio::test]
async fn a_queue_that_is_transferred_to_a_user_during_its_deletion_keeps_the_user() {
    let (broker, root, eva) = scene().await;
    broker.objects.put_queue(&root, "q", QueueChange::default()).await.unwrap();
    // The deletion counts no queue, and stops at this lock before it frees the user's name.
    let lock = broker.access.admins.lock().await;
    let mut deleting = Box::pin(broker.objects.delete_user(&root, "eva", Owned::Refuse, None));
    assert!(poll!(&mut deleting).is_pending());
    broker.objects.transfer::<Queue>(&Queue::key("q").unwrap(), root.user, eva.user).await.unwrap();
    drop(lock);
    assert_eq!(deleting.await, Err(Refusal::StillOwns { count: 1 }));
    assert_eq!(broker.objects.get_queue(&eva, "q").await.unwrap().value.owner, eva.user);
}

#[tokio::test]
async fn a_queue_comes_back_from_an_heir_that_was_deleted_meanwhile() {
    let (broker, root, eva) = scene().await;
    broker.objects.put_queue(&root, "q", QueueChange::default()).await.unwrap();
    broker.objects.delete_user(&root, "eva", Owned::Refuse, None).await.unwrap();
    let transferred = broker.objects.transfer_all::<Queue>(root.user, eva.user, &eva.name).await;
    assert_eq!(transferred, Err(Refusal::UserNotFound));
    assert_eq!(queue_record(&broker, "q").queue().unwrap().owner, root.user);
}

#[tokio::test]
async fn a_user_that_turns_out_to_be_the_last_administrator_keeps_its_queues() {
    let (broker, root, eva) = scene().await;
    let promotion = UserPatch { admin: Some(true), ..UserPatch::default() };
    broker.access.update_user(&root, "eva", promotion, None).await.unwrap();
    broker.objects.put_queue(&eva, "q", QueueChange::default()).await.unwrap();
    let lock = broker.access.admins.lock().await;
    let mut deleting = Box::pin(broker.objects.delete_user(&eva, "me", Owned::Delete, None));
    assert!(poll!(&mut deleting).is_pending());
    // Another node deletes the other administrator.
    broker.records.free(&user_key(&root.name)).await.unwrap();
    drop(lock);
    assert_eq!(deleting.await, Err(NEEDS_ANOTHER));
    broker.objects.get_queue(&eva, "q").await.unwrap();
}

#[tokio::test]
async fn f5_a_queue_whose_deletion_may_be_taken_back_still_has_its_owner() {
    let (broker, root, eva) = scene().await;
    broker.objects.put_queue(&eva, "q", QueueChange::default()).await.unwrap();
    broker.messages.send(&eva, "q", one_message(), Durability::Quorum, None).await.unwrap();
    seal::<Queue>(&broker, "q").await;
    let deleted = broker.objects.delete_user(&root, "eva", Owned::Refuse, None).await;
    assert_eq!(deleted, Err(Refusal::StillOwns { count: 1 }));
}

#[tokio::test]
async fn f5_a_subscription_that_ends_while_its_topic_is_sealed_is_no_reader_afterwards() {
    let (broker, root, eva) = scene().await;
    let topic =
        broker.objects.put_topic(&eva, "news", TopicChange::default()).await.unwrap().1.record;
    for (by, name) in [(&eva, "stays"), (&root, "ends")] {
        broker
            .objects
            .put_subscription(by, "news", name, &SubscriptionChange::default())
            .await
            .unwrap();
    }
    broker
        .messages
        .publish(&eva, "news", one_message(), Durability::Quorum, true, None)
        .await
        .unwrap();
    seal::<Topic>(&broker, "news").await;
    let ended = broker.objects.end_subscriptions_by(root.user).await;
    // One round of the worker takes the topic's deletion back; the next at the latest ends the subscription.
    broker.objects.finish_deletions().await;
    assert_eq!(broker.objects.finish_deletions().await, None);
    assert_eq!(crate::testing::readers_of(&broker, topic.generation).filters.len(), 1);
    assert_eq!(ended, Err(Refusal::NotEnoughReplicas { outcome: Outcome::Unknown }));
}
