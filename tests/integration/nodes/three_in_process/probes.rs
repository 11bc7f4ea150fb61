//! Tests the probes with which a long poll confirms that a receive would return nothing.

use super::LEASE_MS;
use common::replica_cluster::{ReplicaCluster, content};
use std::time::Duration;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_replication::operations::send::NewMessage;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probe_requires_majority() {
    let cluster = ReplicaCluster::start().await;
    let listener = cluster.listen_at(0).await;
    let is_empty = || listener.probe(true, None, Duration::ZERO);
    assert!(is_empty().await);

    cluster.disconnect(0);
    cluster.send_at(1, NewMessage::new(content("one")), false).await;
    assert!(!is_empty().await, "node 0 alone cannot confirm that the queue is empty");

    cluster.reconnect(0).await;
    assert!(!is_empty().await, "the other replicas have a message");
}

/// Node 0 misses the first attempt of a keyed receive, and the retry waits there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probe_finds_lease_of_earlier_attempt() {
    let cluster = ReplicaCluster::start().await;
    let request = Some(RequesterId([7; 16]));
    let listener = cluster.listen_at(0).await;
    let is_empty = || listener.probe(true, request, Duration::ZERO);
    assert!(is_empty().await);

    cluster.disconnect(0);
    cluster.send_at(1, NewMessage::new(content("one")), false).await;
    let first = cluster.receive_as(1, SubscriptionId::QUEUE, request, 1, LEASE_MS).await;
    assert_eq!(first.unwrap().len(), 1);

    cluster.reconnect(0).await;
    assert!(!is_empty().await, "the retry must return the message of the first attempt");
}
