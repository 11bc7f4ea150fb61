//! Tests the real coordinator with three replicas, each on a real store, connected by the real RPC
//! layer over an in-memory network. With one replica down a send is stored, with two down it is
//! reported as unknown, and a late response is not counted twice.
#![allow(clippy::unwrap_used)]

mod carried_acks;
mod catch_up;
mod change_logs;
mod coalescing;
mod corruption;
mod dead_letters;
mod failover;
mod force_release;
mod gate;
mod key_conflicts;
mod keyed_receives;
mod lag;
mod membership;
mod memory;
mod moves;
mod offline;
mod probes;
mod purges;
mod read_errors;
mod records;
mod retries;
mod rounds;
mod sequences;
mod timing;
mod topics;

use common::eventually::eventually;
use common::replica_cluster::{ReplicaCluster, content};
use std::time::Duration;
use tertulia_base::ids::{Generation, Incarnation, NodeId, UserId};
use tertulia_protocol::crdt::dot::{DedupKey, Dot, SendKey};
use tertulia_protocol::op::{LeaseVote, Response, SettleAction, StoreVote};
use tertulia_protocol::stream::{MessageId, Position};
use tertulia_replication::operations::receive::ReceiveError;
use tertulia_replication::operations::send::Dedup;
use tertulia_replication::operations::send::NewMessage;
use tertulia_replication::operations::send::StoreOutcome;
use tertulia_replication::operations::settle::SettleOutcome;

const LEASE_MS: u64 = 60_000;

/// Covers G1.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn send_reaches_majority_or_all_replicas_as_requested() {
    let cluster = ReplicaCluster::start().await;
    let outcome = cluster.send("one", false).await;
    assert!(matches!(&outcome, StoreOutcome::Done { copies, .. } if *copies >= 2), "{outcome:?}");
    let outcome = cluster.send("two", true).await;
    assert!(matches!(&outcome, StoreOutcome::Done { copies: 3, .. }), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spare_replica_responds_only_after_fsync() {
    let cluster = ReplicaCluster::start().await;
    let dot = Dot::Sequenced { node: NodeId(2), incarnation: Incarnation(1), seq: 1 };
    let (response, on_disk) = cluster.store_at_spare(2, dot).await;
    assert_eq!((response, on_disk), (Response::Stored(vec![StoreVote::Stored]), 1));
}

/// `durability=all` waits five seconds for all replicas. Here even the second replica confirms only
/// after that, and the send must still succeed. Covers G1.
#[tokio::test]
async fn send_with_durability_all_waits_for_slow_majority() {
    let cluster = ReplicaCluster::start().await;
    cluster.hold(1);
    cluster.hold(2);
    let respond_late = async {
        cluster.wait_for_response(1).await;
        // The clock is paused, so it advances directly to the next timer.
        tokio::time::pause();
        tokio::time::sleep(Duration::from_millis(5_010)).await;
        tokio::time::resume();
        cluster.release(1);
    };
    let (outcome, ()) = tokio::join!(cluster.send("one", true), respond_late);
    assert!(matches!(outcome, StoreOutcome::Done { copies: 2, .. }), "{outcome:?}");
}

/// The ack did not reach a majority, so another consumer may still receive the message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auto_ack_with_unknown_outcome_delivers_nothing() {
    let cluster = ReplicaCluster::start().await;
    cluster.send("one", true).await;
    assert_eq!(cluster.auto_ack_and_disconnect_at(0).await.len(), 0);
    cluster.advance_time(Duration::from_secs(60));
    assert_eq!(cluster.receive_at(1, 1, LEASE_MS).await.unwrap().len(), 1);
}

/// Covers G19.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operations_succeed_with_one_replica_down() {
    let cluster = ReplicaCluster::start().await;
    cluster.disconnect(2);
    assert!(matches!(cluster.send("one", false).await, StoreOutcome::Done { copies: 2, .. }));
    let deliveries = cluster.receive(10, LEASE_MS).await.unwrap();
    assert_eq!(deliveries.len(), 1);
    assert_eq!(deliveries[0].content, content("one"));
    let ack = deliveries[0].lease.to_settle_item(SettleAction::Ack);
    assert_eq!(cluster.settle(ack, false).await, SettleOutcome::Done);
    assert!(cluster.receive(10, LEASE_MS).await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn send_outcome_is_unknown_with_two_replicas_down() {
    let cluster = ReplicaCluster::start().await;
    cluster.disconnect(1);
    cluster.disconnect(2);
    assert_eq!(cluster.send("one", false).await, StoreOutcome::Unknown);
    // One replica has the message, but it cannot be delivered because a lease requires a majority.
    assert_eq!(cluster.receive(10, LEASE_MS).await.err(), Some(ReceiveError::NoQuorum));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ack_is_unknown_with_two_replicas_down_and_succeeds_on_retry() {
    let cluster = ReplicaCluster::start().await;
    cluster.send("one", true).await;
    let deliveries = cluster.receive(1, LEASE_MS).await.unwrap();
    cluster.disconnect(1);
    cluster.disconnect(2);
    let ack = deliveries[0].lease.to_settle_item(SettleAction::Ack);
    assert_eq!(cluster.settle(ack, false).await, SettleOutcome::Unknown);
    cluster.reconnect(1).await;
    assert_eq!(cluster.settle(ack, false).await, SettleOutcome::Done);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_or_duplicate_response_is_not_counted_twice() {
    let cluster = ReplicaCluster::start().await;
    cluster.disconnect(2);
    // Node 1's response is delayed and duplicated, as if two nodes had responded.
    cluster.duplicate_requests(1);
    cluster.hold(1);
    let handle = cluster.clone();
    let send = tokio::spawn(async move { handle.send("one", false).await });
    cluster.wait_for_response(1).await;
    assert!(!send.is_finished(), "one replica is not a majority");
    cluster.release(1);
    assert!(matches!(send.await.unwrap(), StoreOutcome::Done { copies: 2, .. }));

    cluster.disconnect(1);
    let outcome = cluster.send("two", false).await;
    assert_eq!(outcome, StoreOutcome::Unknown, "the local vote must be counted only once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_request_carries_missing_payload() {
    let cluster = ReplicaCluster::start().await;
    cluster.disconnect(1);
    assert!(matches!(cluster.send("one", false).await, StoreOutcome::Done { copies: 2, .. }));
    cluster.reconnect(1).await;
    cluster.disconnect(2);
    let deliveries = cluster.receive(1, LEASE_MS).await.unwrap();
    assert_eq!(deliveries.len(), 1, "node 1 should receive the payload and grant the lease");
    assert_eq!(cluster.count(1).await, 1);
}

/// Covers G3.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn minority_lease_is_withdrawn() {
    let cluster = ReplicaCluster::start().await;
    cluster.send("one", true).await;
    cluster.disconnect(1);
    cluster.disconnect(2);
    assert_eq!(cluster.receive(1, LEASE_MS).await.err(), Some(ReceiveError::NoQuorum));
    cluster.reconnect(1).await;
    // The partial grant was withdrawn, so the next consumer does not have to wait for it to expire
    // (ReleaseUndeliveredLeases).
    let deliveries = cluster.receive_within(Duration::from_secs(20), 1, LEASE_MS).await;
    assert_eq!(deliveries[0].lease.receive_count, 1, "the message was never delivered before");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ack_of_superseded_lease_is_rejected_everywhere() {
    let cluster = ReplicaCluster::start().await;
    cluster.send("one", true).await;
    let first = cluster.receive(1, 2_000).await.unwrap();
    let second = cluster.receive_within(Duration::from_secs(20), 1, LEASE_MS).await;
    let late = first[0].lease.to_settle_item(SettleAction::Ack);
    assert_eq!(cluster.settle(late, true).await, SettleOutcome::Lost);
    for node in 0..3 {
        assert_eq!(cluster.count(node).await, 1, "node {node} applied a rejected ack");
    }
    let ack = second[0].lease.to_settle_item(SettleAction::Ack);
    assert_eq!(cluster.settle(ack, false).await, SettleOutcome::Done);
}

fn dedup_key(user: u8, key: &str) -> Option<Dedup> {
    let key = DedupKey::new(Generation([3; 16]), 0, UserId([user; 16]), SendKey::Dedup(key));
    Some(Dedup::Key(key))
}

fn keyed(key: &str, text: &str) -> NewMessage {
    NewMessage { dedup: dedup_key(1, key), ..NewMessage::new(content(text)) }
}

/// Returns the message id of a successful send.
fn id_of(outcome: &StoreOutcome) -> MessageId {
    let StoreOutcome::Done { id, .. } = outcome else { panic!("not stored: {outcome:?}") };
    *id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_replica_syncs_messages_and_settlements() {
    let cluster = ReplicaCluster::start().await;
    cluster.disconnect(2);
    for text in ["one", "two", "three"] {
        cluster.send(text, false).await;
    }
    cluster.send_at(1, keyed("k", "four"), false).await;
    let deliveries = cluster.receive(2, LEASE_MS).await.unwrap();
    let ack = deliveries[0].lease.to_settle_item(SettleAction::Ack);
    assert_eq!(cluster.settle(ack, false).await, SettleOutcome::Done);
    cluster.reconnect(2).await;
    assert_eq!(cluster.count(2).await, 0);
    cluster.catch_up(2, 0).await;
    assert_eq!(cluster.count(2).await, 3, "three messages are pending and one is settled");
    // Node 2's vote counts immediately, and the acknowledged message is never redelivered.
    cluster.disconnect(0);
    let remaining = cluster.receive_at(2, 10, LEASE_MS).await.unwrap();
    let texts: Vec<_> = remaining.iter().map(|delivery| delivery.content.clone()).collect();
    assert_eq!(texts, [content("three"), content("four")], "message `two` is leased on node 1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repair_makes_replicas_converge() {
    let cluster = ReplicaCluster::start().await;
    cluster.start_repair();
    cluster.cut(0, 2);
    for n in 0..50 {
        cluster.send(&format!("a{n}"), false).await;
        cluster.send_at(2, keyed(&format!("k{}", n % 20), &format!("b{}", n % 20)), false).await;
    }
    let deliveries = cluster.receive(30, LEASE_MS).await.unwrap();
    for delivery in &deliveries[..20] {
        let ack = delivery.lease.to_settle_item(SettleAction::Ack);
        assert_eq!(cluster.settle(ack, false).await, SettleOutcome::Done);
    }
    cluster.reconnect(0).await;
    cluster.reconnect(2).await;
    let digests_match = async || {
        let digests = cluster.digests().await;
        digests.iter().all(|digest| *digest == digests[0])
    };
    eventually("all three digests match", Duration::from_secs(20), digests_match).await;
    for node in 0..3 {
        assert_eq!(cluster.count(node).await, 50, "node {node}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_result_requires_majority() {
    let cluster = ReplicaCluster::start().await;
    cluster.cut(0, 1);
    cluster.cut(0, 2);
    let outcome = cluster.send_at(1, NewMessage::new(content("one")), false).await;
    assert!(matches!(outcome, StoreOutcome::Done { copies: 2, .. }));
    assert_eq!(
        cluster.receive(1, LEASE_MS).await.err(),
        Some(ReceiveError::NoQuorum),
        "node 0 alone cannot confirm that the queue is empty"
    );
    cluster.reconnect(0).await;
    let deliveries = cluster.receive(1, LEASE_MS).await.unwrap();
    assert_eq!(deliveries.len(), 1, "node 0 should query its peers before responding");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_missing_keyed_message_cannot_confirm_ack() {
    let cluster = ReplicaCluster::start().await;
    cluster.disconnect(2);
    cluster.send_at(0, keyed("k", "one"), false).await;
    let deliveries = cluster.receive(1, LEASE_MS).await.unwrap();
    cluster.reconnect(2).await;
    cluster.disconnect(1);
    let ack = deliveries[0].lease.to_settle_item(SettleAction::Ack);
    assert_eq!(
        cluster.settle(ack, false).await,
        SettleOutcome::Unknown,
        "node 2 cannot record the ack"
    );
    cluster.catch_up(2, 0).await;
    assert_eq!(cluster.settle(ack, false).await, SettleOutcome::Done);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn send_receive_extend_and_ack_work_through_any_node() {
    let cluster = ReplicaCluster::with_nodes(5).await;
    let (replicas, others) = cluster.replicas_and_others();
    assert_eq!((replicas.len(), others.len()), (3, 2));
    // The two nodes that are not replicas handle requests like any other node.
    let a = others[0];
    let b = others[1];
    let StoreOutcome::Done { id, copies, .. } =
        cluster.send_at(a, NewMessage::new(content("one")), true).await
    else {
        panic!("the message was not stored");
    };
    assert_eq!(copies, 3);
    assert_eq!(cluster.find_at(b, id).await.unwrap().content, content("one"));
    let deliveries = cluster.receive_at(b, 1, LEASE_MS).await.unwrap();
    assert_eq!(deliveries[0].content, content("one"));
    assert!(
        cluster.receive_at(replicas[2], 1, LEASE_MS).await.unwrap().is_empty(),
        "the message is leased"
    );
    let extension =
        deliveries[0].lease.to_settle_item(SettleAction::Extend { duration_ms: 2 * LEASE_MS });
    assert_eq!(cluster.settle_at(replicas[1], extension, false).await, SettleOutcome::Done);
    let ack = deliveries[0].lease.to_settle_item(SettleAction::Ack);
    assert_eq!(cluster.settle_at(a, ack, false).await, SettleOutcome::Done);
    assert!(cluster.receive_at(b, 1, LEASE_MS).await.unwrap().is_empty());
    assert!(cluster.find_at(a, id).await.is_none());
    assert_eq!(cluster.count(a).await, 0, "a non-replica stores nothing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_replica_is_notified_of_message_and_can_remove_it() {
    let cluster = ReplicaCluster::with_nodes(5).await;
    let (replicas, others) = cluster.replicas_and_others();
    let listener = cluster.listen_at(others[0]).await;
    let notified = listener.signal().notified();
    let outcome = cluster.send_at(replicas[1], NewMessage::new(content("one")), false).await;
    let StoreOutcome::Done { id, .. } = outcome else { panic!("the message was not stored") };
    tokio::time::timeout(Duration::from_secs(20), notified)
        .await
        .expect("the listener should be notified");
    assert_eq!(cluster.remove_at(others[1], id).await, SettleOutcome::Done);
    assert!(cluster.receive_at(others[0], 1, LEASE_MS).await.unwrap().is_empty());
}

/// The first replica queried has the message but cannot read it (G18). The message must not be
/// reported as missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_replica_finds_message_that_is_corrupt_on_one_replica() {
    let cluster = ReplicaCluster::with_nodes(5).await;
    let (replicas, others) = cluster.replicas_and_others();
    let outcome = cluster.send_at(others[0], NewMessage::new(content("one")), true).await;
    let StoreOutcome::Done { id, .. } = outcome else { panic!("the message was not stored") };
    cluster.corrupt_messages(replicas[0]).await;
    let found = cluster.find_at(others[0], id).await;
    assert_eq!(found.map(|snapshot| snapshot.content), Some(content("one")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_replica_takes_over_from_failed_dispatcher() {
    let cluster = ReplicaCluster::start().await;
    let (replicas, _) = cluster.replicas_and_others();
    for text in ["one", "two"] {
        cluster.send_at(replicas[2], NewMessage::new(content(text)), true).await;
    }
    assert_eq!(cluster.receive_at(replicas[2], 1, LEASE_MS).await.unwrap().len(), 1);
    cluster.disconnect(replicas[0]);
    let deliveries = cluster.receive_at(replicas[2], 2, LEASE_MS).await.unwrap();
    assert_eq!(deliveries.len(), 1, "message `one` is still leased, whichever node dispatched it");
    assert_eq!(deliveries[0].content, content("two"));
}

fn position_of(outcome: &StoreOutcome) -> Position {
    match outcome {
        StoreOutcome::Done { id: MessageId::At(position), .. } => *position,
        other => panic!("{other:?}"),
    }
}

/// Only the dispatcher grants the lease. The client disconnects while the dispatcher is fetching
/// the leases of the replica that rejected the request. The test runs on a single thread, so the
/// fetch cannot complete before the client has disconnected.
#[tokio::test]
async fn minority_grant_is_withdrawn_when_client_disconnects() {
    let cluster = ReplicaCluster::start().await;
    let [a, b, c] = cluster.replicas_and_others().0[..] else { panic!("expected three replicas") };
    let position = position_of(&cluster.send("one", true).await);
    cluster.disconnect(c);
    cluster.lease_only_at(b, position, LEASE_MS).await;
    tokio::select! {
        biased;
        () = cluster.wait_for_repair_request(a, b) => {}
        result = cluster.receive_at(a, 1, LEASE_MS) => panic!("the receive returned early: {result:?}"),
    }
    let is_free = async || cluster.leased_count(a).await == 0;
    eventually("the grant is withdrawn", Duration::from_secs(10), is_free).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_sealed_as_empty_rejects_late_send() {
    let cluster = ReplicaCluster::start().await;
    let send = || keyed("k", "one");
    // The send reaches only one replica.
    cluster.disconnect(0);
    assert_eq!(cluster.send_at(0, send(), false).await, StoreOutcome::Unknown);
    // The other two replicas seal the queue and count zero messages.
    assert_eq!(cluster.seal_and_count_at(1).await, Some(0));
    // A late retry of the send must not be accepted by a majority.
    cluster.reconnect(0).await;
    let late = cluster.send_at(0, send(), false).await;
    assert!(!matches!(late, StoreOutcome::Done { .. }), "{late:?}");
}

/// A replica that missed an ack must sync before it counts. Otherwise the deletion of a queue that
/// was just emptied would be rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_syncs_settlements_before_counting() {
    let cluster = ReplicaCluster::start().await;
    cluster.send("one", true).await;
    let deliveries = cluster.receive(1, LEASE_MS).await.unwrap();
    cluster.disconnect(2);
    let ack = deliveries[0].lease.to_settle_item(SettleAction::Ack);
    assert_eq!(cluster.settle(ack, false).await, SettleOutcome::Done);
    cluster.reconnect(2).await;
    cluster.disconnect(1);
    cluster.start_repair();
    assert_eq!(cluster.seal_and_count_at(0).await, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn minority_grant_is_dropped_after_peers_reject_its_ballot() {
    let cluster = ReplicaCluster::start().await;
    let (replicas, _) = cluster.replicas_and_others();
    let first = replicas[0];
    let position = position_of(&cluster.send("one", true).await);
    let granted = cluster.lease_only_at(first, position, 12 * 3_600_000).await;
    assert!(matches!(granted, LeaseVote::Granted { .. }));
    // The dispatcher considers the message leased for twelve hours.
    assert!(cluster.receive_at(first, 1, LEASE_MS).await.unwrap().is_empty());
    cluster.check_grants(first).await;
    // The crashed requester's ballot arrives late and is rejected.
    let late = cluster.lease_only_at(replicas[1], position, LEASE_MS).await;
    assert!(matches!(late, LeaseVote::LowBallot { .. }), "{late:?}");
    assert_eq!(cluster.receive_at(first, 1, LEASE_MS).await.unwrap().len(), 1);
    // A lease granted by a majority is not dropped, whichever replica checks it.
    for node in &replicas {
        cluster.check_grants(*node).await;
    }
    assert!(cluster.receive_at(first, 1, LEASE_MS).await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grant_stays_if_too_few_peers_respond() {
    let cluster = ReplicaCluster::start().await;
    let (replicas, _) = cluster.replicas_and_others();
    let position = position_of(&cluster.send("one", true).await);
    cluster.lease_only_at(replicas[0], position, LEASE_MS).await;
    cluster.disconnect(replicas[2]);
    cluster.check_grants(replicas[0]).await;
    // The unreachable replica may also have granted the lease.
    assert!(cluster.receive_at(replicas[0], 1, LEASE_MS).await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_message_is_refetched_and_never_treated_as_settled() {
    let cluster = ReplicaCluster::start().await;
    let (replicas, _) = cluster.replicas_and_others();
    let position = position_of(&cluster.send("one", true).await);
    let a = replicas[0];
    let b = replicas[1];
    let c = replicas[2];
    assert!(cluster.mark_message_corrupt(c, position).await);
    // A replica with a corrupt message does not report it as settled, so the other replicas keep
    // it.
    cluster.catch_up(a, c as u64).await;
    assert_eq!((cluster.count(a).await, cluster.corrupt_count(c).await), (1, 1));
    // The replica grants a lease only once it has the payload (GrantsRequirePayload).
    cluster.disconnect(b);
    assert_eq!(cluster.receive_at(a, 1, LEASE_MS).await.unwrap().len(), 1);
    assert_eq!(cluster.corrupt_count(c).await, 0, "the lease request should restore the payload");
    cluster.reconnect(b).await;
    assert!(cluster.mark_message_corrupt(b, position).await);
    cluster.catch_up(b, c as u64).await;
    assert_eq!(cluster.corrupt_count(b).await, 0, "repair should also restore the payload");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_that_expires_in_transit_is_not_delivered() {
    let cluster = ReplicaCluster::with_nodes(5).await;
    let (replicas, others) = cluster.replicas_and_others();
    let dispatcher = replicas[0];
    let entry_node = others[0];
    cluster.send_at(replicas[1], NewMessage::new(content("one")), true).await;
    cluster.hold_between(entry_node, dispatcher);
    let handle = cluster.clone();
    let received = tokio::spawn(async move { handle.receive_at(entry_node, 1, LEASE_MS).await });
    cluster.wait_for_response_between(entry_node, dispatcher).await;
    cluster.advance_time(Duration::from_millis(LEASE_MS));
    cluster.release_between(entry_node, dispatcher);
    assert!(received.await.unwrap().unwrap().is_empty(), "an expired lease must not be delivered");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_responding_in_place_of_member_has_no_vote() {
    let cluster = ReplicaCluster::start().await;
    cluster.spoof_node_id(1);
    cluster.disconnect(2);
    assert_eq!(
        cluster.send("one", false).await,
        StoreOutcome::Unknown,
        "only node 0 has a valid vote"
    );
}

/// One garbage collection run removes all expired keys. Otherwise a queue that receives many keyed
/// messages would soon start rejecting them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_expired_keys_are_collected() {
    let cluster = ReplicaCluster::with_dedup_window(3, 0).await;
    let keys: Vec<String> = (0..3_000).map(|n| format!("k{n}")).collect();
    let mut dots = Vec::new();
    for chunk in keys.chunks(100) {
        cluster.send_batch_at(0, chunk.iter().map(|key| keyed(key, "x")).collect()).await;
        let deliveries = cluster.receive_at(0, 100, LEASE_MS).await.unwrap();
        dots.extend(deliveries.iter().map(|it| it.header.dot));
        let acks = deliveries.iter().map(|it| it.lease.to_settle_item(SettleAction::Ack));
        for outcome in
            futures_util::future::join_all(acks.map(|ack| cluster.settle(ack, true))).await
        {
            assert_eq!(outcome, SettleOutcome::Done);
        }
    }
    cluster.catch_up(1, 0).await;
    cluster.catch_up(2, 0).await;
    cluster.gc_dedup_keys(0).await;
    assert!(cluster.is_known(0, dots[dots.len() - 1]).await, "a retry may still be in flight");
    cluster.advance_time(Duration::from_secs(12));
    cluster.gc_dedup_keys(0).await;
    assert_eq!(dots.len(), keys.len());
    for dot in dots {
        assert!(!cluster.is_known(0, dot).await, "{dot}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_is_collected_only_once_settled_on_all_replicas() {
    let cluster = ReplicaCluster::with_dedup_window(3, 0).await;
    let dot = id_of(&cluster.send_at(0, keyed("k", "one"), true).await).dot();
    cluster.advance_time(Duration::from_secs(12));
    let deliveries = cluster.receive_at(0, 1, LEASE_MS).await.unwrap();
    cluster.disconnect(2);
    let ack = deliveries[0].lease.to_settle_item(SettleAction::Ack);
    assert_eq!(cluster.settle(ack, false).await, SettleOutcome::Done);
    cluster.gc_dedup_keys(0).await;
    assert!(cluster.is_known(0, dot).await, "the state of node 2 is unknown");
    cluster.reconnect(2).await;
    cluster.gc_dedup_keys(0).await;
    assert!(cluster.is_known(0, dot).await, "node 2 missed the ack");
    // Repair does not copy node 2's stale message back to the replicas that have settled it.
    cluster.catch_up(0, 2).await;
    assert_eq!(cluster.count(0).await, 0);
    cluster.catch_up(2, 0).await;
    for node in 0..3 {
        cluster.gc_dedup_keys(node).await;
        assert!(!cluster.is_known(node, dot).await, "node {node}");
    }
}

/// A message that was selected for a canceled receive must become available again. Otherwise it
/// would count as ready, but would not be delivered until the node restarts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_selected_for_canceled_receive_stays_available() {
    let cluster = ReplicaCluster::start().await;
    let dispatcher = cluster.replicas_and_others().0[0];
    cluster.send("one", true).await;
    assert!(cluster.receive_after_withdrawal_at(dispatcher).await.is_err());
    let next = cluster.receive_at(dispatcher, 1, LEASE_MS).await.unwrap();
    assert_eq!(
        (next.len(), next[0].lease.receive_count),
        (1, 1),
        "the message was never delivered before"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_are_withdrawn_if_response_is_lost() {
    let cluster = ReplicaCluster::with_nodes(5).await;
    let (replicas, others) = cluster.replicas_and_others();
    let dispatcher = replicas[0];
    let entry_node = others[0];
    cluster.send_at(replicas[1], NewMessage::new(content("one")), true).await;
    cluster.drop_next_response(entry_node, dispatcher);
    // No other consumer could receive the message during this twelve-hour lease.
    let mut deliveries = cluster.receive_at(entry_node, 1, 12 * 3_600_000).await.unwrap();
    cluster.wait_for_response_between(entry_node, dispatcher).await;
    // The entry node may already have retried at the next dispatcher and received the message.
    eventually("the message is available again", Duration::from_secs(20), async || {
        if deliveries.is_empty() {
            deliveries = cluster.receive_at(others[1], 1, LEASE_MS).await.unwrap();
        }
        !deliveries.is_empty()
    })
    .await;
    assert_eq!(
        deliveries[0].lease.failure_count, 0,
        "the lost response must not count as a failure"
    );
    assert_eq!(deliveries[0].lease.receive_count, 1, "the message was never delivered before");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyed_receive_returns_same_lease_after_failover() {
    let cluster = ReplicaCluster::start().await;
    let (replicas, _) = cluster.replicas_and_others();
    let a = replicas[0];
    let b = replicas[1];
    let c = replicas[2];
    // Replica B misses both the first message and its lease.
    cluster.cut(a, b);
    cluster.cut(c, b);
    cluster.send_at(a, NewMessage::new(content("one")), false).await;
    let first = cluster.receive_keyed_at(a, 1, LEASE_MS).await.unwrap();
    assert_eq!(first[0].content, content("one"));
    cluster.reconnect(b).await;
    assert_eq!(cluster.count(b).await, 0, "replica B missed the message");
    cluster.disconnect(a);
    cluster.send_at(b, NewMessage::new(content("two")), false).await;
    let retried = cluster.receive_keyed_at(b, 1, LEASE_MS).await.unwrap();
    assert_eq!(retried.len(), 1);
    assert_eq!(retried[0].content, content("one"), "the retry must return the same message");
    assert_eq!(
        retried[0].lease.counter, first[0].lease.counter,
        "the retry must return the same lease"
    );
    let ack = first[0].lease.to_settle_item(SettleAction::Ack);
    assert_eq!(cluster.settle_at(b, ack, false).await, SettleOutcome::Done);
}
