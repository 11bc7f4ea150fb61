//! Tests retries when the replicas disagree about a backoff.

use super::{LEASE_MS, ReplicaCluster};
use tertulia_protocol::op::{ReleaseOutcome, SettleAction};
use tertulia_replication::operations::settle::SettleOutcome;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f44_replica_that_missed_the_failure_retries_the_message() {
    let cluster = ReplicaCluster::start().await;
    cluster.send("failing", true).await;
    cluster.disconnect(2);
    let delivery = cluster.receive_at(0, 1, LEASE_MS).await.unwrap().remove(0);
    let action = SettleAction::Release { outcome: ReleaseOutcome::Failed, delay_ms: Some(600_000) };
    let item = delivery.lease.to_settle_item(action);
    assert_eq!(cluster.settle_at(0, item, false).await, SettleOutcome::Done);
    cluster.reconnect(2).await;
    cluster.disconnect(0);
    let now_ms = delivery.header.sent_ms;
    assert_eq!(cluster.retry_at(2, now_ms).await, 1);
    assert_eq!(cluster.retry_at(2, now_ms).await, 0, "a repeated retry should find nothing");
    let again = cluster.receive_at(2, 1, LEASE_MS).await.unwrap()[0].lease.to_settle_item(action);
    assert_eq!((again.position, again.failure_count), (item.position, 1));
}
