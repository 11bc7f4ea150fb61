//! Requests that are decided together keep their own senders and outcomes.

use super::*;
use futures_util::future::{Either, join_all, select};
use tertulia::base::ids::RequesterId;
use tertulia::protocol::op::{ReplicaRefusal, SettleItem};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g1_g8_sends_that_come_at_once_keep_their_senders_keys_and_outcomes() {
    let three = Three::start().await;
    // The last two repeat a key from the middle: one with its content, one with another.
    let sends = (0..20).map(|user| (user, user)).chain([(10, 10), (10, 99)]);
    let send = |(user, text): (u8, u8)| {
        let named = Dot::keyed(Generation([1; 16]), UserId([user; 16]), SendKey::Dedup("key"));
        let message = Outgoing::plain(content(&format!("user-{text}")));
        three.send_by(user, Outgoing { named: Some(named), ..message })
    };
    let stored = join_all(sends.map(send)).await;
    let is_new = |stored: &Stored| matches!(stored, Stored::Done { is_duplicate: false, .. });
    assert!(stored[..20].iter().all(is_new), "{stored:?}");
    assert!(matches!(stored[20], Stored::Done { is_duplicate: true, .. }), "{stored:?}");
    assert_eq!(stored[21], Stored::NotStored(ReplicaRefusal::OtherContent));
    let got = three.receive(100, LEASE_MS).await.unwrap();
    assert_eq!(got.len(), 20);
    assert!(got.iter().all(|it| it.content == content(&it.header.sender_name)));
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
