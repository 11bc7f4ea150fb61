//! Two contents race for one key: a vote is about one of them, never about the name alone.

use super::{LEASE_MS, Three, content, keyed};
use std::time::Duration;
use tertulia_protocol::op::{ReplicaRefusal, SettleAction};
use tertulia_protocol::stream::MessageId;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r11_the_losing_content_of_a_key_is_never_delivered() {
    let three = raced().await;
    three.kill(0);
    // Node 1 has another content under that key, and grants no lease of this one.
    let got = three.receive_at(2, 1, LEASE_MS).await.unwrap_or_default();
    assert!(got.is_empty(), "{:?} was never acknowledged", got[0].content);
    three.revive(0).await;
    three.kill(2);
    let got = three.receive_at(0, 1, LEASE_MS).await.unwrap();
    assert_eq!(got[0].content, content("yes"));
    assert_eq!(three.settle(got[0].lease.item(SettleAction::Ack), false).await, Settled::Done);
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

/// Node 2 has missed that the first message was settled and that another was sent by its key since.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f1_removal_by_id_removes_the_current_message_of_a_reused_key() {
    let three = Three::remembering(3, 0).await;
    let id = MessageId::Keyed(keyed("k", "one").named.unwrap());
    three.send_at(0, keyed("k", "one"), true).await;
    let got = three.receive_at(0, 1, LEASE_MS).await.unwrap();
    three.kill(2);
    let ack = got[0].lease.item(SettleAction::Ack);
    assert_eq!(three.settle(ack, false).await, Settled::Done);
    let again = three.send_at(0, keyed("k", "one"), false).await;
    assert!(matches!(again, Stored::Done { is_duplicate: false, .. }), "{again:?}");
    three.revive(2).await;
    assert_eq!(three.remove_at(2, id).await, Settled::Done);
    assert_eq!((three.count(0).await, three.count(1).await), (0, 0));
}

/// Node 2 has missed that the first message was settled: what waits there is not the second message. If it
/// counted as a copy, the second one would be lost with the disk of node 0.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f1_an_earlier_message_by_a_key_is_no_copy_of_the_next() {
    let three = Three::remembering(3, 0).await;
    three.send_at(0, keyed("k", "one"), true).await;
    // Where all replicas still have the first message, it stands for both.
    let again = three.send_at(0, keyed("k", "one"), false).await;
    assert!(matches!(again, Stored::Done { is_duplicate: true, .. }), "{again:?}");
    let got = three.receive_at(0, 1, LEASE_MS).await.unwrap();
    three.kill(2);
    let ack = got[0].lease.item(SettleAction::Ack);
    assert_eq!(three.settle(ack, false).await, Settled::Done);
    three.revive(2).await;
    three.kill(1);
    assert_eq!(three.send_at(0, keyed("k", "one"), false).await, Stored::Unknown);
    three.revive(1).await;
    let again = three.send_at(0, keyed("k", "one"), false).await;
    assert!(matches!(again, Stored::Done { .. }), "{again:?}");
}

/// Only the deduplication window tells a replica that a repeated acknowledgement is about an earlier message.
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
