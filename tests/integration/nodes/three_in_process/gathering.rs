//! Requests that are decided together keep their own senders and outcomes.

use super::*;
use futures_util::FutureExt as _;
use futures_util::future::{Either, join_all, select};
use std::collections::BTreeSet;
use tertulia_base::ids::RequesterId;
use tertulia_protocol::op::{ReplicaRefusal, SettleItem};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g1_g8_sends_that_come_at_once_keep_their_senders_keys_and_outcomes() {
    let three = Three::start().await;
    // The last two repeat a key from the middle: one with its content, one with another.
    let sends = (0..20).map(|user| (user, user)).chain([(10, 10), (10, 99)]);
    let send = |(user, text): (u8, u8)| {
        let message = Outgoing::plain(content(&format!("user-{text}")));
        three.send_by(user, Outgoing { dedup: key_of(user, "key"), ..message })
    };
    let stored = join_all(sends.map(send)).await;
    let is_new = |stored: &Stored| matches!(stored, Stored::Done { is_duplicate: false, .. });
    assert!(stored[..20].iter().all(is_new), "{stored:?}");
    assert!(matches!(stored[20], Stored::Done { is_duplicate: true, .. }), "{stored:?}");
    assert_eq!(stored[21], Stored::NotStored(ReplicaRefusal::OtherContent));
    // The dispatcher may be the replica that no send waited for. Only an empty answer says that nothing is left [R26].
    let mut got = Vec::new();
    while let Some(more) =
        Some(three.receive(100, LEASE_MS).await.unwrap()).filter(|it| !it.is_empty())
    {
        got.extend(more);
    }
    assert_eq!(got.len(), 20);
    assert!(got.iter().all(|it| it.content == content(&it.header.sender_name)));
}

/// The two others are a majority. If they answered first, a redrive would count its messages as still dead.
#[tokio::test]
async fn the_replica_of_the_coordinator_decides_before_the_others_can_answer() {
    let three = Three::start().await;
    three.send("one", true).await;
    let got = three.receive(1, LEASE_MS).await.unwrap();
    assert_eq!(three.count(0).await, 1);
    let mut ack = Box::pin(three.settle(got[0].lease.item(SettleAction::Ack), false));
    assert_eq!(ack.as_mut().now_or_never(), None);
    // The runtime has one thread, so no task runs until the replica has counted.
    assert_eq!(three.count(0).await, 0);
    assert_eq!(ack.await, Settled::Done);
}

/// That a lease is lost needs the word of every replica, and one is silent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g19_an_acknowledgement_does_not_wait_for_a_lost_one_in_its_batch() {
    let three = Three::start().await;
    for _ in 0..10 {
        three.send("one", true).await;
    }
    let got = three.receive(10, LEASE_MS).await.unwrap();
    let acks: Vec<_> = got.iter().map(|it| it.lease.item(SettleAction::Ack)).collect();
    let foreign = SettleItem { requester: RequesterId([9; 16]), counter: 0, ..acks[9] };
    three.hold(2);
    let good = Box::pin(join_all(acks[..9].iter().map(|ack| three.settle(*ack, false))));
    let Either::Left((good, lost)) = select(good, Box::pin(three.settle(foreign, false))).await
    else {
        panic!("the others have waited for the lost one");
    };
    three.let_go(2);
    assert_eq!((good, lost.await), (vec![Settled::Done; 9], Settled::Lost));
}

/// A replica knows another content under one key, so that send needs the word of the third, which is silent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g19_a_send_does_not_wait_for_a_disputed_one_in_its_batch() {
    let three = Three::start().await;
    let send = |user: u8| {
        three.send_by(
            user,
            Outgoing { dedup: key_of(user, "key"), ..Outgoing::plain(content("new")) },
        )
    };
    let Some(Dedup::Key(key)) = key_of(9, "key") else { unreachable!() };
    three.occupy_key_at(1, key).await;
    three.hold(2);
    let good = Box::pin(join_all((0..9).map(send)));
    let Either::Left((good, disputed)) = select(good, Box::pin(send(9))).await else {
        panic!("the others have waited for the disputed one");
    };
    three.let_go(2);
    let all = [good, vec![disputed.await]].concat();
    assert!(all.iter().all(|stored| matches!(stored, Stored::Done { .. })), "{all:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g3_receives_that_come_at_once_share_a_decision_and_no_message() {
    for node in 0..3 {
        let three = Three::start().await;
        for _ in 0..25 {
            three.send("one", true).await;
        }
        // Those that want another duration must not get this one.
        let receive = |n: u64| three.receive_at(node, 1, LEASE_MS + n % 2);
        let got: Vec<_> =
            join_all((0..30).map(receive)).await.into_iter().map(Result::unwrap).collect();
        for (n, got) in (0..).zip(&got) {
            assert!(
                got.len() <= 1 && got.iter().all(|it| it.lease.duration_ms == LEASE_MS + n % 2)
            );
        }
        let leases = || got.iter().flatten().map(|it| it.lease);
        assert_eq!(
            (leases().count(), leases().map(|it| it.place).collect::<BTreeSet<_>>().len()),
            (25, 25)
        );
        let decisions: BTreeSet<_> = leases().map(|it| it.requester).collect();
        assert!(decisions.len() <= 10, "{}", decisions.len());
    }
}

/// A batch gets at most the bytes of one receive: those that it leaves out look again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r26_a_receive_that_its_batch_has_no_message_for_is_not_told_that_the_queue_is_empty() {
    let three = Three::start().await;
    for _ in 0..14 {
        three.send(&"x".repeat(900_000), true).await;
    }
    let got = join_all((0..14).map(|_| three.receive(1, LEASE_MS))).await;
    assert_eq!(got.into_iter().map(|it| it.unwrap().len()).collect::<Vec<_>>(), [1; 14]);
}
