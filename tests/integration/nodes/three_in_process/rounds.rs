//! Tests that requests share calls and commits, and still keep their own outcomes.

use super::*;
use common::replica_cluster::store_request;
use futures_util::future::{join, join_all};
use std::ops::Bound::Unbounded;
use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::layout::view::ViewId;
use tertulia_protocol::op::{OpHeader, ReplicaError, Round, RoundItem, RoundVote};
use tertulia_replication::operations::send::Sender;
use tertulia_store::Table;

fn store_item(header: OpHeader, seq: u64, expires_early_ms: u32) -> RoundItem {
    let dot = Dot::Sequenced { node: NodeId(0), incarnation: Incarnation(1), seq };
    RoundItem { request: Arc::new(store_request(header, dot)), expires_early_ms }
}

fn messages_on_disk(cluster: &ReplicaCluster, node: usize) -> usize {
    let store = cluster.components(node).replica.store();
    store.keys(Table::Messages, Unbounded, Unbounded, 100).unwrap().len()
}

fn commit_number(cluster: &ReplicaCluster, node: usize) -> u64 {
    cluster.components(node).replica.store().commit_number()
}

/// Covers G1 and G7.
#[tokio::test]
async fn replica_commits_what_it_accepts_of_a_round_once_and_nothing_else() {
    let cluster = ReplicaCluster::start().await;
    assert_eq!(cluster.count(1).await, 0);
    let header = cluster.components(1).stream.header();
    let before = commit_number(&cluster, 1);

    let items = vec![
        store_item(header, 1, 0),
        store_item(OpHeader { view: ViewId::NONE, ..header }, 2, 0),
        store_item(header, 3, 60_000),
        store_item(header, 4, 0),
    ];
    let votes = cluster.send_round(1, &Round { items }).await;

    let stored = RoundVote::Cast(Response::Stored(vec![StoreVote::Stored]));
    let rejected = RoundVote::Cast(Response::Rejected(ReplicaError::ViewChanged));
    assert_eq!(votes, [stored.clone(), rejected, RoundVote::Late, stored]);
    assert_eq!((messages_on_disk(&cluster, 1), commit_number(&cluster, 1)), (2, before + 1));
}

#[tokio::test]
async fn panic_in_one_request_leaves_the_rest_of_its_round_to_be_stored() {
    let cluster = ReplicaCluster::start().await;
    assert_eq!(cluster.count(1).await, 0);
    let header = cluster.components(1).stream.header();
    let items = vec![store_item(header, 1, 0), store_item(header, 2, 0)];

    cluster.panic_in_next_clock_read();
    let votes = cluster.send_round(1, &Round { items }).await;

    let stored = RoundVote::Cast(Response::Stored(vec![StoreVote::Stored]));
    assert_eq!(votes, [RoundVote::Unknown, stored]);
    assert_eq!(messages_on_disk(&cluster, 1), 1);
}

/// Covers G7.
#[tokio::test]
async fn request_for_a_stream_that_is_not_loaded_is_postponed_without_effect() {
    let cluster = ReplicaCluster::start().await;
    cluster.unload(1);
    let header = cluster.components(1).stream.header();

    let items = vec![store_item(header, 1, 0), store_item(header, 2, 0)];
    let votes = cluster.send_round(1, &Round { items: items.clone() }).await;
    assert_eq!(votes, [RoundVote::Postponed, RoundVote::Postponed]);
    assert_eq!(cluster.count(1).await, 0);

    cluster.unload(1);
    let votes = cluster.send_round(1, &Round::of(items[0].request.clone())).await;
    assert_eq!(votes, [RoundVote::Cast(Response::Stored(vec![StoreVote::Stored]))]);
}

#[tokio::test]
async fn lease_of_a_waiting_consumer_travels_with_the_store() {
    let cluster = ReplicaCluster::start().await;
    let (replicas, _) = cluster.replicas_and_others();
    let dispatcher = replicas[0];
    let peer = replicas[1];
    for node in replicas {
        assert_eq!(cluster.count(node).await, 0);
    }

    let listener = cluster.listen_at(dispatcher).await;
    let consumer = async {
        listener.signal().notified().await;
        cluster.receive_as(dispatcher, SubscriptionId::QUEUE, None, 1, LEASE_MS).await.unwrap()
    };
    let send = cluster.send_at(dispatcher, NewMessage::new(content("one")), true);
    let before = commit_number(&cluster, dispatcher);
    let (deliveries, _) = join(consumer, send).await;

    assert_eq!(deliveries.len(), 1);
    assert_eq!(cluster.response_count(dispatcher, peer), 1);
    assert_eq!(commit_number(&cluster, dispatcher), before + 1);
}

/// Covers G1 and G8.
#[tokio::test]
async fn forwarded_sends_share_calls_and_keep_their_outcomes() {
    let cluster = ReplicaCluster::with_nodes(4).await;
    let (replicas, others) = cluster.replicas_and_others();
    let (operations, _) = cluster.operations_at(others[0]);
    let stream = cluster.components(others[0]).stream.with_new_deadline();

    let send = async |(user, text): (u8, u8)| {
        let sender = Sender { id: UserId([user; 16]), name: format!("{text}").as_str().into() };
        let message = NewMessage::new(content(&format!("{text}")));
        let message = NewMessage { dedup: dedup_key(user, "key"), ..message };
        operations.sends.send(&stream, &sender, vec![message], false).await.outcomes.remove(0)
    };
    let is_new = |it: &StoreOutcome| matches!(it, StoreOutcome::Done { is_duplicate: false, .. });
    assert!(is_new(&send((0, 0)).await));

    // The last send reuses that key with different content.
    let sends = (1..24).map(|user| (user, user)).chain([(0, 99)]);
    let outcomes = join_all(sends.map(send)).await;
    assert!(outcomes[..23].iter().all(is_new), "{outcomes:?}");
    assert_eq!(outcomes[23], StoreOutcome::NotStored(ReplicaError::ContentConflict));

    // The first ones go alone, and the conflict may be awaited separately.
    let calls = cluster.response_count(others[0], replicas[0]);
    assert!(calls <= 10, "25 sends took {calls} calls");

    let deliveries = cluster.receive_at(replicas[0], 100, LEASE_MS).await.unwrap();
    assert_eq!(deliveries.len(), 24);
    assert!(deliveries.iter().all(|it| it.content == content(it.header.sender_name.as_str())));
}
