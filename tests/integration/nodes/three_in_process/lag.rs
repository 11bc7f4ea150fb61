//! Tests that a replica is reported as behind if it lacks data, and only then.

use super::{LEASE_MS, ReplicaCluster, content, eventually, keyed};
use std::time::Duration;
use tertulia_base::ids::{Incarnation, NodeId};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::message::envelope::Content;
use tertulia_protocol::op::{ReleaseOutcome, SettleAction};
use tertulia_replication::operations::send::NewMessage;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Replica C stores a message that repair refuses to copy, so its digest never matches, as under
/// full load. C has everything that the others have, but they really do lack that message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_replica_is_not_behind_although_digests_never_match() {
    let cluster = ReplicaCluster::start().await;
    let [a, b, c] = cluster.replicas_and_others().0[..] else { panic!("expected three replicas") };
    let dot = Dot::Sequenced { node: NodeId(c as u64), incarnation: Incarnation(1), seq: 1 };
    cluster.store_only_at(c, dot).await;
    cluster.start_repair();
    let poison = SettleAction::Release { outcome: ReleaseOutcome::Poison, delay_ms: None };
    let mut round = 0;
    let mut rounds_reported = 0;
    // Continue for a while after the true report, in case a false one is about to follow.
    eventually("C reports that A and B are behind", TIMEOUT, async || {
        round += 1;
        let messages = vec![
            NewMessage::new(content("plain")),
            keyed(&format!("k{round}"), "keyed"),
            NewMessage::new(Content { group: Some(format!("g{round}")), ..content("grouped") }),
        ];
        cluster.send_batch_at(a, messages).await;
        let deliveries = cluster.receive_at(a, 2, LEASE_MS).await.unwrap();
        for (delivery, action) in deliveries.iter().zip([SettleAction::Ack, poison]) {
            cluster.settle_at(a, delivery.lease.to_settle_item(action), false).await;
        }
        for (node, peer) in [(a, b), (a, c), (b, a), (b, c)] {
            assert!(!cluster.is_behind(node, peer), "node {node} reports node {peer} as behind");
        }
        // Limit the load.
        tokio::time::sleep(Duration::from_millis(200)).await;
        rounds_reported += usize::from(cluster.is_behind(c, a) && cluster.is_behind(c, b));
        rounds_reported == 10
    })
    .await;
}

/// The replica responds to every probe, and its context does not list keyed messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_with_full_disk_is_behind_until_it_has_caught_up() {
    let cluster = ReplicaCluster::start().await;
    cluster.set_disk_full(2, true);
    eventually("node 2 notices its full disk", TIMEOUT, async || cluster.is_full(2)).await;
    cluster.send_at(0, keyed("k", "one"), false).await;
    cluster.start_repair();
    eventually("node 2 is behind", TIMEOUT, async || cluster.is_behind(0, 2)).await;
    assert!(!cluster.is_behind(2, 0) && !cluster.is_behind(0, 1));
    cluster.set_disk_full(2, false);
    eventually("node 2 is in sync", TIMEOUT, async || !cluster.is_behind(0, 2)).await;
    assert_eq!(cluster.count(2).await, 1);
}

/// After a layout change, a former replica may still have a comparison queued.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn comparison_does_not_outlive_the_role_as_a_replica() {
    let cluster = ReplicaCluster::with_nodes(5).await;
    let (replicas, others) = cluster.replicas_and_others();
    let replica = replicas[0];
    let former = others[0];
    cluster.send_at(replica, NewMessage::new(content("one")), true).await;
    cluster.queue_repair(former, replica as u64);
    cluster.start_repair();
    let is_done = async || cluster.is_repair_done(former, replica as u64);
    eventually("the comparison is dropped", TIMEOUT, is_done).await;
    assert!(!cluster.is_behind(former, replica));
}
