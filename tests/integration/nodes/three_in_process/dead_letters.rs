//! Tests messages that exceed their failure limit.

use super::{LEASE_MS, ReplicaCluster, id_of};
use std::time::Duration;
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::op::{ReleaseOutcome, SettleAction};
use tertulia_protocol::stream::{MessageId, MessageState};
use tertulia_replication::operations::settle::SettleOutcome;

/// A duration that is longer than any retry backoff.
const DAY: Duration = Duration::from_secs(86_400);

/// No background task dead-letters messages in this test, so the redrive has to do it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f18_any_node_redrives_message_right_after_final_failure() {
    let cluster = ReplicaCluster::start().await;
    cluster.send("hopeless", true).await;
    let mut failures = 0;
    loop {
        let deliveries = cluster.receive_at(1, 1, LEASE_MS).await.unwrap();
        let Some(delivery) = deliveries.first() else { break };
        let action = SettleAction::Release { outcome: ReleaseOutcome::Failed, delay_ms: None };
        let settled = cluster.settle_at(2, delivery.lease.to_settle_item(action), false).await;
        assert_eq!(settled, SettleOutcome::Done);
        failures += 1;
        cluster.advance_time(DAY);
    }
    assert!(failures > 1, "the message should be redelivered up to the failure limit");
    let redriven = cluster.redrive_at(2, 10).await;
    assert_eq!((redriven.moved, redriven.remaining), (1, 0));
    assert_eq!(
        cluster.receive_at(0, 1, LEASE_MS).await.unwrap().len(),
        1,
        "the redriven message should be deliverable"
    );
}

/// Sends a message and dead-letters it a day later, while node 2 is offline.
async fn dead_letter_while_offline(cluster: &ReplicaCluster) -> MessageId {
    cluster.disconnect(2);
    let id = id_of(&cluster.send("poison", false).await);
    cluster.advance_time(DAY);
    let lease = cluster.receive_at(0, 1, LEASE_MS).await.unwrap()[0].lease;
    let action = SettleAction::Release { outcome: ReleaseOutcome::Poison, delay_ms: None };
    assert_eq!(
        cluster.settle_at(0, lease.to_settle_item(action), false).await,
        SettleOutcome::Done
    );
    id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r29_one_repair_round_copies_message_and_dead_letter_state() {
    let cluster = ReplicaCluster::start().await;
    let id = dead_letter_while_offline(&cluster).await;
    cluster.reconnect(2).await;
    cluster.catch_up(2, 0).await;
    assert_eq!(cluster.find_at(2, id).await.unwrap().state, MessageState::Dead);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g21_repaired_dead_letter_keeps_retention_start() {
    const DAY_MS: u64 = 86_400_000;
    let cluster = ReplicaCluster::start().await;
    let dot = dead_letter_while_offline(&cluster).await.dot();
    cluster.advance_time(DAY);
    // By the wall clock alone, the retention period would now have expired.
    cluster.step_wall_clocks(30 * DAY);
    cluster.reconnect(2).await;
    cluster.catch_up(2, 0).await;
    let (replica, _, stream) = cluster.components(2);
    let cell = replica.cell(stream.generation).await.unwrap();
    let until_ms = cell.decide(|it| it.retained_until_ms(SubscriptionId::QUEUE, dot, 3 * DAY_MS));
    let remaining_ms = until_ms.unwrap().saturating_sub(replica.service_clock().now_ms());
    assert!(remaining_ms.abs_diff(2 * DAY_MS) < 60_000, "{remaining_ms} ms remaining");
}
