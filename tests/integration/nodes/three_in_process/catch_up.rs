//! Tests that a replica catches up after a long outage without blocking other replicas.

use super::{ReplicaCluster, content, eventually, keyed};
use std::time::Duration;
use tertulia_replication::operations::send::{NewMessage, StoreOutcome};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyed_messages_are_requested_in_bounded_batches() {
    const MESSAGES: usize = 5_000;
    let cluster = ReplicaCluster::start().await;
    cluster.disconnect(2);
    for chunk in 0..MESSAGES / 100 {
        let message = |n: usize| keyed(&format!("k{}", chunk * 100 + n), "x");
        cluster.send_batch_at(0, (0..100).map(message).collect()).await;
    }
    cluster.reconnect(2).await;
    cluster.catch_up(2, 0).await;
    assert_eq!(cluster.count(2).await, MESSAGES as u64);
    // The request holds 2,048 message ids of 16 bytes each, plus the stream id.
    let largest = cluster.max_repair_bytes(2, 0);
    assert!(largest <= 2_048 * 16 + 64, "the largest request has {largest} bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_peer_does_not_block_repair_with_other_peers() {
    let cluster = ReplicaCluster::start().await;
    cluster.cut(0, 1);
    cluster.hold_between(0, 2);
    cluster.start_repair();
    let outcome = cluster.send_at(1, NewMessage::new(content("one")), false).await;
    assert!(matches!(outcome, StoreOutcome::Done { copies: 2, .. }), "{outcome:?}");
    cluster.wait_for_repair_request(0, 2).await;
    // Node 2 never responds, but node 1 becomes reachable again.
    cluster.reconnect(0).await;
    let has_message = async || cluster.count(0).await > 0;
    eventually("node 0 has pulled the message from node 1", Duration::from_secs(15), has_message)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_that_learns_of_queue_late_gets_earlier_messages() {
    let cluster = ReplicaCluster::with_missing_record().await;
    assert!(matches!(cluster.send("one", false).await, StoreOutcome::Done { copies: 2, .. }));
    cluster.start_repair();
    for node in [0, 1] {
        cluster.wait_for_repair_request(node, 2).await;
        let has_compared = async || cluster.is_repair_done(node, 2);
        eventually(
            "the comparison with node 2 has finished",
            Duration::from_secs(15),
            has_compared,
        )
        .await;
    }
    cluster.add_record(2).await;
    // There are no further writes and no waiting consumers, so only the slot digests reveal the
    // difference.
    let has_message = async || cluster.count(2).await > 0;
    eventually("node 2 has the message", Duration::from_secs(30), has_message).await;
}
