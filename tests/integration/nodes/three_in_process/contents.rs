//! Sends that race for one key, and sends that reuse it.

use super::{LEASE_MS, Three, content, id_of, keyed};
use futures_util::future::join_all;
use std::time::Duration;
use tertulia_protocol::op::{ReplicaRefusal, SettleAction};
use tertulia_replication::operations::send::Stored;
use tertulia_replication::operations::settle::Settled;

/// "yes" is acknowledged by nodes 0 and 1, "no" is at node 2 alone.
async fn raced() -> Three {
    let three = Three::start().await;
    three.kill(2);
    let stored = three.send_at(0, keyed("k", "yes"), false).await;
    assert!(matches!(stored, Stored::Done { copies: 2, .. }), "{stored:?}");
    three.revive(2).await;
    three.cut(0, 2);
    three.cut(1, 2);
    assert_eq!(three.send_at(2, keyed("k", "no"), false).await, Stored::Unknown);
    three.revive(2).await;
    three
}

/// Nodes 1 and 2 cannot tell which of the two was acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f2_with_a_replica_away_neither_content_is_dropped_and_the_queue_does_not_stall() {
    let three = raced().await;
    three.kill(0);
    three.catch_up(1, 2).await;
    three.catch_up(2, 1).await;
    let got = three.receive_at(2, 9, LEASE_MS).await.unwrap();
    assert_eq!(
        got.iter().map(|it| it.content.clone()).collect::<Vec<_>>(),
        [content("yes"), content("no")]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f2_sends_that_race_through_different_nodes_have_one_winner() {
    for away in [None, Some(0), Some(1), Some(2)] {
        let three = Three::start().await;
        away.into_iter().for_each(|node| three.kill(node));
        let nodes: Vec<usize> = (0..3).filter(|node| Some(*node) != away).collect();
        for key in (0..10).map(|key| key.to_string()) {
            let send = |node: &usize| three.send_at(*node, keyed(&key, &node.to_string()), false);
            let mut stored = join_all(nodes.iter().map(send)).await;
            stored.retain(|it| *it != Stored::NotStored(ReplicaRefusal::OtherContent));
            assert!(matches!(stored[..], [Stored::Done { .. }]), "{away:?}: {stored:?}");
        }
        assert_eq!(three.count(nodes[0]).await, 10);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f2_a_body_is_not_rejected_for_one_that_no_majority_has() {
    let three = Three::start().await;
    three.kill(2);
    assert_eq!(three.send_at(2, keyed("k", "one"), false).await, Stored::Unknown);
    let retryable = Stored::NotStored(ReplicaRefusal::Behind);
    assert_eq!(three.send_at(2, keyed("k", "two"), false).await, retryable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g7_a_coordinator_drops_its_copy_before_it_reports_a_mismatch() {
    let three = Three::start().await;
    let dispatcher = three.sides().0[0];
    three.kill(dispatcher);
    id_of(&three.send_at((dispatcher + 1) % 3, keyed("k", "yes"), false).await);
    three.revive(dispatcher).await;
    let other = three.send_at(dispatcher, keyed("k", "no"), false).await;
    assert_eq!(other, Stored::NotStored(ReplicaRefusal::OtherContent));
    assert_eq!(three.count(dispatcher).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f1_a_mismatch_reported_by_a_majority_is_certain_with_any_replica_away() {
    let three = Three::start().await;
    three.kill(2);
    let stored = three.send_at(0, keyed("k", "yes"), false).await;
    assert!(matches!(stored, Stored::Done { copies: 2, .. }), "{stored:?}");
    let other = three.send_at(1, keyed("k", "no"), false).await;
    assert_eq!(other, Stored::NotStored(ReplicaRefusal::OtherContent));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f1_a_replica_with_the_losing_content_of_a_key_takes_the_winning_one() {
    let three = raced().await;
    three.catch_up(2, 0).await;
    let digests = three.digests().await;
    assert!(digests.iter().all(|digest| *digest == digests[0]), "or they compare for ever");
    // Any two of the three replicas are enough again.
    three.kill(0);
    let got = three.receive_at(2, 1, LEASE_MS).await.unwrap();
    assert_eq!(got[0].content, content("yes"));
    assert_eq!(
        three.settle_at(2, got[0].lease.item(SettleAction::Ack), false).await,
        Settled::Done
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r31_a_key_is_free_after_its_window_and_each_send_has_an_id_of_its_own() {
    let three = Three::remembering(3, 60).await;
    let first = id_of(&three.send_at(0, keyed("k", "one"), true).await);
    assert_eq!(id_of(&three.send_at(1, keyed("k", "one"), true).await), first);
    three.pass(Duration::from_secs(61));
    let again = three.send_at(2, keyed("k", "one"), true).await;
    assert!(matches!(again, Stored::Done { is_duplicate: false, .. }), "{again:?}");
    assert_eq!(three.remove_at(2, first).await, Settled::Done);
    let got = three.receive(9, LEASE_MS).await.unwrap();
    assert_eq!(got.iter().map(|it| it.header.dot).collect::<Vec<_>>(), [id_of(&again).dot()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f1_a_stream_that_was_just_loaded_tells_two_messages_under_one_key_apart() {
    let three = Three::remembering(3, 1).await;
    three.kill(2);
    three.send_at(0, keyed("k", "one"), false).await;
    let ack = three.receive(1, LEASE_MS).await.unwrap()[0].lease.item(SettleAction::Ack);
    assert_eq!(three.settle(ack, false).await, Settled::Done);
    three.pass(Duration::from_secs(5));
    three.send_at(0, keyed("k", "two"), false).await;
    three.unload(0);
    three.unload(1);
    assert_eq!(three.settle(ack, false).await, Settled::Done);
    assert_eq!((three.count(0).await, three.count(1).await), (1, 1));
}
