//! Tests that coalesced requests keep their own senders and outcomes.

use super::*;
use futures_util::FutureExt as _;
use futures_util::future::{Either, join_all, select};
use std::collections::BTreeSet;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_protocol::op::{ReplicaError, SettleItem};

/// Covers G1 and G8.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coalesced_sends_keep_senders_keys_and_outcomes() {
    let cluster = ReplicaCluster::start().await;
    // The last two sends reuse an earlier key, one with the same content and one with different
    // content.
    let sends = (0..20).map(|user| (user, user)).chain([(10, 10), (10, 99)]);
    let send = |(user, text): (u8, u8)| {
        let message = NewMessage::new(content(&format!("user-{text}")));
        cluster.send_as_user(user, NewMessage { dedup: dedup_key(user, "key"), ..message })
    };
    let outcomes = join_all(sends.map(send)).await;
    let is_new =
        |outcome: &StoreOutcome| matches!(outcome, StoreOutcome::Done { is_duplicate: false, .. });
    assert!(outcomes[..10].iter().chain(&outcomes[11..20]).all(is_new), "{outcomes:?}");

    // The three sends with one key are concurrent, so any of them may be stored first.
    let conflict = StoreOutcome::NotStored(ReplicaError::ContentConflict);
    let winner = match [&outcomes[10], &outcomes[20], &outcomes[21]] {
        [new, StoreOutcome::Done { is_duplicate: true, .. }, other]
        | [StoreOutcome::Done { is_duplicate: true, .. }, new, other]
            if is_new(new) && *other == conflict =>
        {
            "user-10"
        }
        [first, second, new] if is_new(new) && *first == conflict && *second == conflict => {
            "user-99"
        }
        _ => panic!("{outcomes:?}"),
    };

    // The sends waited only for a majority, so the dispatcher may lag behind. Only an empty
    // response proves that the queue is drained (EmptyRequiresMajority).
    let mut deliveries = Vec::new();
    while let Some(batch) =
        Some(cluster.receive(100, LEASE_MS).await.unwrap()).filter(|it| !it.is_empty())
    {
        deliveries.extend(batch);
    }
    assert_eq!(deliveries.len(), 20);
    for delivery in deliveries {
        let sender = delivery.header.sender_name.as_str();
        assert!(delivery.content == content(if sender == "user-10" { winner } else { sender }));
    }
}

/// The other two replicas form a majority on their own. If they could respond before the local
/// replica has applied the operation, a redrive would count its messages as still dead.
#[tokio::test]
async fn local_replica_applies_ack_before_peers_respond() {
    let cluster = ReplicaCluster::start().await;
    cluster.send("one", true).await;
    let deliveries = cluster.receive(1, LEASE_MS).await.unwrap();
    assert_eq!(cluster.count(0).await, 1);
    let mut ack =
        Box::pin(cluster.settle(deliveries[0].lease.to_settle_item(SettleAction::Ack), false));
    assert_eq!(ack.as_mut().now_or_never(), None);
    // The runtime is single-threaded, so no other task runs before the replica has counted.
    assert_eq!(cluster.count(0).await, 0);
    assert_eq!(ack.await, SettleOutcome::Done);
}

/// Declaring a lease lost requires a response from every replica, and one replica is unresponsive.
/// The valid acks in the same batch must not wait for it. Covers G19.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ack_does_not_wait_for_lost_lease_in_its_batch() {
    let cluster = ReplicaCluster::start().await;
    for _ in 0..10 {
        cluster.send("one", true).await;
    }
    let deliveries = cluster.receive(10, LEASE_MS).await.unwrap();
    let acks: Vec<_> =
        deliveries.iter().map(|it| it.lease.to_settle_item(SettleAction::Ack)).collect();
    let foreign = SettleItem { requester: RequesterId([9; 16]), counter: 0, ..acks[9] };
    cluster.hold(2);
    let valid = Box::pin(join_all(acks[..9].iter().map(|ack| cluster.settle(*ack, false))));
    let Either::Left((valid, lost)) = select(valid, Box::pin(cluster.settle(foreign, false))).await
    else {
        panic!("the valid acks waited for the lost one");
    };
    cluster.release(2);
    assert_eq!((valid, lost.await), (vec![SettleOutcome::Done; 9], SettleOutcome::Lost));
}

/// One replica has different content under one key, so that send needs a response from the third
/// replica, which is unresponsive. Covers G19.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn send_does_not_wait_for_conflicting_send_in_its_batch() {
    let cluster = ReplicaCluster::start().await;
    let send = |user: u8| {
        cluster.send_as_user(
            user,
            NewMessage { dedup: dedup_key(user, "key"), ..NewMessage::new(content("new")) },
        )
    };
    let Some(Dedup::Key(key)) = dedup_key(9, "key") else { unreachable!() };
    cluster.occupy_key_at(1, key).await;
    cluster.hold(2);
    let valid = Box::pin(join_all((0..9).map(send)));
    let Either::Left((valid, conflicting)) = select(valid, Box::pin(send(9))).await else {
        panic!("the other sends waited for the conflicting one");
    };
    cluster.release(2);
    let outcomes = [valid, vec![conflicting.await]].concat();
    assert!(
        outcomes.iter().all(|outcome| matches!(outcome, StoreOutcome::Done { .. })),
        "{outcomes:?}"
    );
}

/// Covers G3.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_receives_share_a_round_but_not_messages() {
    for node in 0..3 {
        let cluster = ReplicaCluster::start().await;
        for _ in 0..25 {
            cluster.send("one", true).await;
        }
        // Receives that request different lease durations must each get their own.
        let receive = |n: u64| cluster.receive_at(node, 1, LEASE_MS + n % 2);
        let batches: Vec<_> =
            join_all((0..30).map(receive)).await.into_iter().map(Result::unwrap).collect();
        for (n, deliveries) in (0..).zip(&batches) {
            assert!(
                deliveries.len() <= 1
                    && deliveries.iter().all(|it| it.lease.duration_ms == LEASE_MS + n % 2)
            );
        }
        let leases = || batches.iter().flatten().map(|it| it.lease);
        assert_eq!(
            (leases().count(), leases().map(|it| it.position).collect::<BTreeSet<_>>().len()),
            (25, 25)
        );
        let requesters: BTreeSet<_> = leases().map(|it| it.requester).collect();
        assert!(requesters.len() <= 10, "{}", requesters.len());
    }
}

/// A coalesced batch has the same byte limit as a single receive. Receives that are left without a
/// message must try again instead of returning empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receive_left_out_of_batch_does_not_return_empty() {
    let cluster = ReplicaCluster::start().await;
    for _ in 0..14 {
        cluster.send(&"x".repeat(1_000), true).await;
    }
    let deliveries = join_all((0..14).map(|_| cluster.receive_with_byte_limit(3_000))).await;
    assert_eq!(deliveries.iter().map(Vec::len).collect::<Vec<_>>(), [1; 14]);
}

/// The third receive has to queue behind the other two, and its client leaves before it starts.
#[tokio::test]
async fn abandoned_keyed_receive_does_not_start() {
    let cluster = ReplicaCluster::start().await;
    for _ in 0..4 {
        cluster.send("one", true).await;
    }
    let receive = |key| {
        Box::pin(cluster.receive_as(
            1,
            SubscriptionId::QUEUE,
            Some(RequesterId([key; 16])),
            1,
            LEASE_MS,
        ))
    };
    let mut receives = Vec::from([1, 2, 3, 4].map(receive));
    assert!(receives.iter_mut().all(|it| it.now_or_never().is_none()));
    drop(receives.remove(2));
    let tokens = join_all(receives).await.into_iter().map(|it| it.unwrap()[0].lease.counter);
    let last = cluster.receive(4, LEASE_MS).await.unwrap();
    // A receive that had started would have used up a fencing token.
    let last_tokens: Vec<_> = last.iter().map(|it| it.lease.counter).collect();
    assert_eq!(last_tokens, [tokens.min().unwrap() + 3]);
}

/// A replica compares this field to detect an id that was used for two sends.
#[tokio::test]
async fn sends_without_keys_have_distinct_content_macs() {
    let cluster = ReplicaCluster::start().await;
    join_all([0; 5].map(|_| cluster.send("same", true))).await;
    let deliveries = cluster.receive(5, LEASE_MS).await.unwrap();
    assert_eq!(deliveries.iter().map(|it| it.header.content_mac).collect::<BTreeSet<_>>().len(), 5);
}
