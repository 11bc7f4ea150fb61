//! Tests disks that are corrupt or full. The other replicas continue without interruption, and the
//! affected replica recovers automatically.

use super::{LEASE_MS, ReplicaCluster, content, eventually};
use std::time::Duration;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::limits::OPERATION_TIMEOUT;
use tertulia_protocol::op::{ReleaseOutcome, SettleAction};
use tertulia_replication::operations::receive::ReceiveError;
use tertulia_replication::operations::send::{NewMessage, StoreOutcome};
use tertulia_replication::operations::settle::SettleOutcome;
use tertulia_store::Table;

/// Two of three replicas grant a lease, and one of them loses its record of the grant. If it kept
/// voting, it could form a majority with the third replica, which was offline, and grant the lease
/// again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_that_lost_grants_votes_only_after_resync() {
    let cluster = ReplicaCluster::start().await;
    let [a, b, c] = cluster.replicas_and_others().0[..] else { panic!("expected three replicas") };
    cluster.send_at(a, NewMessage::new(content("one")), true).await;
    cluster.disconnect(c);
    assert_eq!(cluster.receive_at(a, 1, 100 * LEASE_MS).await.unwrap().len(), 1);
    cluster.reconnect(c).await;
    assert_eq!(cluster.leased_count(c).await, 0, "the replica missed the lease");
    assert!(cluster.corrupt_and_unload(b, Table::Grants).await);
    cluster.receive_at(b, 1, LEASE_MS).await.unwrap();
    assert!(!cluster.resync_step(b).await, "the replica must wait before resyncing");
    cluster.disconnect(a);
    let second = cluster.receive_at(c, 1, LEASE_MS).await.unwrap_or_default();
    assert!(second.is_empty(), "the message was leased twice");
    cluster.reconnect(a).await;
    assert!(
        !cluster.resync_step(b).await,
        "operations that the replica voted on may still be in flight"
    );
    cluster.advance_time(OPERATION_TIMEOUT + Duration::from_secs(1));
    assert!(cluster.resync_step(b).await);
    cluster.disconnect(a);
    assert!(
        cluster.receive_at(c, 1, LEASE_MS).await.unwrap().is_empty(),
        "the resynced replica should know the lease"
    );
}

/// Clients can send and receive through any node, whichever table is corrupt. Covers G19.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_stays_available_with_corrupt_row_in_any_table() {
    let tables =
        [Table::Streams, Table::Grants, Table::Attempts, Table::DeliveryMeta, Table::DedupKeys];
    for table in tables {
        let cluster = ReplicaCluster::start().await;
        let dispatcher = cluster.replicas_and_others().0[0];

        let delayed = NewMessage { delay_ms: 60_000, ..NewMessage::new(content("later")) };
        let keyed_message = super::keyed("k", "named");
        let plain = NewMessage::new(content("plain"));
        cluster.send_batch_at(dispatcher, vec![keyed_message, plain, delayed]).await;
        // Leave one message leased and one failed.
        let first = cluster.receive_at(dispatcher, 1, LEASE_MS).await.unwrap().remove(0);
        assert_eq!(cluster.receive_at(dispatcher, 1, LEASE_MS).await.unwrap().len(), 1);
        let action = SettleAction::Release { outcome: ReleaseOutcome::Failed, delay_ms: None };
        let failed = first.lease.to_settle_item(action);
        cluster.settle_at(dispatcher, failed, false).await;
        // The response may arrive before the dispatcher has written its own row.
        let try_corrupt_rows = async || cluster.corrupt_and_unload(dispatcher, table).await;
        eventually("the table has rows", Duration::from_secs(10), try_corrupt_rows).await;
        for node in 0..3 {
            let outcome = cluster.send_at(node, NewMessage::new(content("next")), false).await;
            assert!(
                matches!(outcome, StoreOutcome::Done { .. }),
                "{table:?} at {node}: {outcome:?}"
            );
            let deliveries = cluster.receive_at(node, 1, LEASE_MS).await;
            assert_eq!(
                deliveries.map(|deliveries| deliveries.len()).ok(),
                Some(1),
                "{table:?} at {node}"
            );
        }
        cluster.resync_step(dispatcher).await;
        cluster.advance_time(OPERATION_TIMEOUT + Duration::from_secs(1));
        assert!(cluster.resync_step(dispatcher).await, "{table:?}");
        let count = cluster.count(dispatcher).await;
        assert_eq!(
            count,
            cluster.count((dispatcher + 1) % 3).await,
            "{table:?}: the replica should have all messages again"
        );
    }
}

/// Even the receive that hits the read error succeeds, whether or not it was forwarded. Covers G19.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_stays_available_after_dispatcher_read_error() {
    for entry_index in 0..2 {
        let cluster = ReplicaCluster::start().await;
        let replicas = cluster.replicas_and_others().0;
        cluster.send("one", true).await;
        cluster.unload(replicas[0]);
        assert_eq!(
            cluster.count(replicas[0]).await,
            1,
            "the message should be loaded without its payload"
        );
        cluster.fail_reads(replicas[0], true);
        let deliveries = cluster.receive_at(replicas[entry_index], 1, 100 * LEASE_MS).await;
        assert_eq!(
            deliveries.map(|deliveries| deliveries.len()),
            Ok(1),
            "receive on replica {entry_index}"
        );
        assert!(!cluster.resync_step(replicas[0]).await, "the replica should be marked corrupt");
        cluster.fail_reads(replicas[0], false);
        cluster.advance_time(OPERATION_TIMEOUT + Duration::from_secs(1));
        assert!(cluster.resync_step(replicas[0]).await);
        assert_eq!(cluster.count(replicas[0]).await, 1);
    }
}

/// The dispatcher's disk is full, so it misses new messages. They must still be delivered.
/// Covers G19.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_stays_available_with_one_full_disk() {
    let cluster = ReplicaCluster::start().await;
    let dispatcher = cluster.replicas_and_others().0[0];
    cluster.send("before", true).await;
    cluster.set_disk_full(dispatcher, true);
    let is_full = async || cluster.is_full(dispatcher);
    eventually("the store detects the full disk", Duration::from_secs(10), is_full).await;
    for node in 0..3 {
        let outcome = cluster.send_at(node, NewMessage::new(content("one")), false).await;
        assert!(matches!(outcome, StoreOutcome::Done { copies: 2, .. }), "at {node}: {outcome:?}");
    }
    let mut received = 0;
    for node in [0, 1, 2, 0] {
        received += cluster.receive_at(node, 1, LEASE_MS).await.unwrap().len();
    }
    assert_eq!(received, 4);
    cluster.set_disk_full(dispatcher, false);
}

/// A message is stored on two replicas. One has lost it and the other is offline, so the queue must
/// not be reported as empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_peer_does_not_confirm_empty_queue() {
    let cluster = ReplicaCluster::start().await;
    let [a, b, c] = cluster.replicas_and_others().0[..] else { panic!("expected three replicas") };
    cluster.disconnect(a);
    cluster.send_at(b, NewMessage::new(content("one")), true).await;
    cluster.reconnect(a).await;
    cluster.lose_messages(b).await;
    cluster.disconnect(c);
    assert_eq!(cluster.receive_at(a, 1, LEASE_MS).await.err(), Some(ReceiveError::NoQuorum));
    cluster.reconnect(c).await;
    assert_eq!(cluster.receive_at(a, 1, LEASE_MS).await.unwrap().len(), 1);
}

/// Covers G19.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grouped_sends_succeed_while_dispatcher_is_corrupt() {
    let cluster = ReplicaCluster::start().await;
    cluster.send("before", true).await;
    assert!(cluster.corrupt_and_unload(cluster.replicas_and_others().0[0], Table::Streams).await);
    let mut message = NewMessage::new(content("next"));
    message.content.group = Some("g".into());
    for node in 0..3 {
        let outcome = cluster.send_at(node, message.clone(), false).await;
        assert!(matches!(outcome, StoreOutcome::Done { .. }), "at {node}: {outcome:?}");
    }
}

/// A message is stored on two replicas. The dispatcher has lost it and the other replica is
/// offline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_dispatcher_does_not_count_its_own_vote() {
    let cluster = ReplicaCluster::start().await;
    let [a, b, c] = cluster.replicas_and_others().0[..] else { panic!("expected three replicas") };
    cluster.disconnect(b);
    cluster.send_at(a, NewMessage::new(content("one")), true).await;
    cluster.reconnect(b).await;
    cluster.lose_messages(a).await;
    cluster.disconnect(c);
    assert_eq!(cluster.receive_at(a, 1, LEASE_MS).await.err(), Some(ReceiveError::NoQuorum));
}

/// A message is stored on two replicas and is corrupt on one of them. The corrupt replica and the
/// third one form a majority, but copying only from those two would miss the message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_from_corrupt_replica_does_not_complete_handoff() {
    let cluster = ReplicaCluster::start().await;
    let [a, b, c] = cluster.replicas_and_others().0[..] else { panic!("expected three replicas") };
    cluster.disconnect(a);
    cluster.send_at(b, NewMessage::new(content("one")), true).await;
    cluster.reconnect(a).await;
    cluster.corrupt_messages(b).await;
    assert!(!cluster.take_over(a, &[b]).await);
    assert_eq!(cluster.count(a).await, 0);
    assert!(cluster.take_over(a, &[b, c]).await);
    assert_eq!(cluster.count(a).await, 1);
}

/// The only intact copy of a message is on the replica whose other rows are corrupt. Covers G18.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repairing_a_queue_keeps_its_intact_messages() {
    let cluster = ReplicaCluster::start().await;
    let [a, b, c] = cluster.replicas_and_others().0[..] else { panic!("expected three replicas") };
    cluster.disconnect(a);
    cluster.send_at(b, NewMessage::new(content("one")), true).await;
    cluster.reconnect(a).await;
    cluster.corrupt_messages(c).await;
    cluster.mark_corrupt(b).await;
    cluster.resync(b).await;
    let deliveries = cluster.receive_at(a, 10, LEASE_MS).await.unwrap();
    assert_eq!(deliveries.into_iter().map(|it| it.content).collect::<Vec<_>>(), [content("one")]);
}

/// The corrupt replica missed an ack for one subscription and loses the rows of the other
/// subscription. Covers G18.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repairing_a_topic_neither_settles_nor_reopens_a_message() {
    let readers @ [acked, pending] = [1, 2].map(|id| SubscriptionId([id; 16]));
    let cluster = ReplicaCluster::with_topic().await;
    cluster.activate_subscriptions_at(0, 1, &readers).await;
    let [a, b, c] = cluster.replicas_and_others().0[..] else { panic!("expected three replicas") };
    cluster.send_at(a, NewMessage::new(content("one")), true).await;
    cluster.disconnect(b);
    let ack =
        cluster.receive_subscription_at(a, acked).await[0].lease.to_settle_item(SettleAction::Ack);
    assert_eq!(cluster.settle_subscription_at(a, acked, ack).await, SettleOutcome::Done);
    cluster.reconnect(b).await;
    assert!(cluster.lose_rows(b, Table::Pending).await > 0);
    cluster.mark_corrupt(b).await;
    cluster.resync(b).await;
    cluster.catch_up(c, b as u64).await;
    cluster.disconnect(a);
    assert!(cluster.receive_subscription_at(b, acked).await.is_empty());
    assert_eq!(cluster.receive_subscription_at(b, pending).await.len(), 1);
}

/// Before a replica is removed, the remaining replicas verify their data. If one of them has
/// undetected corruption, the departing replica may hold the last intact copy of a message.
/// Covers G18.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verification_detects_corruption_on_peer() {
    let cluster = ReplicaCluster::start().await;
    let [a, b, c] = cluster.replicas_and_others().0[..] else { panic!("expected three replicas") };
    cluster.send("one", true).await;
    cluster.corrupt_messages(b).await;
    assert_eq!(
        [cluster.verify_on_peer(a, b).await, cluster.verify_on_peer(a, c).await],
        [false, true]
    );
    cluster.catch_up(b, c as u64).await;
    assert!(cluster.verify_on_peer(a, b).await);
}
