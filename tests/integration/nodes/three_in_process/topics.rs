//! Subscriptions, and the copies that links make, while a node is away.

use super::{LEASE_MS, Three, content, eventually, keyed};
use std::time::Duration;
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::op::SettleAction;
use tertulia_replication::operations::send::{Outgoing, Stored};
use tertulia_replication::operations::settle::Settled;

const OLD: SubscriptionId = SubscriptionId([1; 16]);
const NEW: SubscriptionId = SubscriptionId([2; 16]);

/// Node 0 misses that NEW subscribes, and then takes the first attempt at a publish. With its old set it
/// would keep the message for OLD alone, the others would refuse it, and its copy would spread by repair.
/// The repeated publish would then count as known, and never reach NEW.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r36_a_keyed_publish_reaches_a_subscription_that_its_coordinator_missed() {
    let three = Three::topic().await;
    three.put_set_at(0, 1, &[OLD]).await;
    three.kill(0);
    three.put_set_at(1, 2, &[OLD, NEW]).await;
    three.revive(0).await;
    three.coordinate_at(0, keyed("k", "one")).await;
    for (node, peer) in [(0, 1), (1, 0), (2, 0)] {
        three.catch_up(node, peer).await;
    }
    for delivery in three.read_at(1, OLD).await {
        let ack = delivery.lease.item(SettleAction::Ack);
        assert_eq!(three.settle_as(1, OLD, ack).await, Settled::Done);
    }
    let stored = three.send_at(1, keyed("k", "one"), false).await;
    assert!(matches!(stored, Stored::Done { .. }), "{stored:?}");
    assert_eq!(three.read_at(2, NEW).await.len(), 1, "NEW was there before the first attempt");
}

/// The first node's copy reaches no other replica; they hear of it after another node has made one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f17_a_copy_that_another_node_makes_again_is_the_same() {
    let three = Three::start().await;
    three.send("one", true).await;
    three.kill(0);
    assert!(three.forward_at(0).await.is_err(), "no majority has the copy");
    // Node 0's own disk may answer after the outcome is known.
    let has_both = async || three.count(0).await == 2;
    eventually("the message and its copy are there", Duration::from_secs(20), has_both).await;
    assert_eq!(three.forward_at(1).await, Ok(1));
    three.revive(0).await;
    for (node, peer) in [(0, 1), (1, 0), (2, 0)] {
        three.catch_up(node, peer).await;
    }
    assert_eq!(three.receive_at(1, 10, 5_000).await.unwrap().len(), 1);
}

/// Each of the two copies misses another replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f16_what_one_replica_has_missed_is_no_gap() {
    let three = Three::start().await;
    let (replicas, _) = three.sides();
    let [first, node, last] = replicas[..] else { panic!("{replicas:?}") };
    for away in [first, last] {
        three.kill(away);
        three.send_at(node, Outgoing::plain(content("one")), false).await;
        assert_eq!(three.forward_at(node).await, Ok(1));
        three.revive(away).await;
    }
    let copies = [three.count(first).await, three.count(node).await, three.count(last).await];
    assert_eq!(copies, [1, 2, 1], "a replica that was away lacks that copy");
    three.close_gaps_at(node).await;
    for (node, peer) in [(first, node), (last, node), (node, first), (node, last)] {
        three.catch_up(node, peer as u64).await;
    }
    assert_eq!(three.receive_at(node, 10, 5_000).await.unwrap().len(), 2);
}

/// A link that takes every second message: its target would remember the number of each copy by itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f16_the_gaps_between_copies_are_closed() {
    let three = Three::start().await;
    let messages = (0..40).map(|n| Outgoing::plain(content(&n.to_string()))).collect();
    three.send_all_at(0, messages).await;
    for (n, delivery) in three.receive(40, LEASE_MS).await.unwrap().into_iter().enumerate() {
        let action = if n % 2 == 0 { SettleAction::Ack } else { SettleAction::Withdraw };
        assert_eq!(three.settle(delivery.lease.item(action), false).await, Settled::Done);
    }
    assert_eq!(three.forward_at(0).await, Ok(20));
    // Gaps are closed along with the next copies. What lies behind the last copy is the only gap left.
    let mut copied = 20;
    let closed = async || {
        three.send("more", false).await;
        copied += three.forward_at(0).await.unwrap();
        three.intervals().await == [1, 1, 1]
    };
    eventually("the gaps are closed", Duration::from_secs(20), closed).await;
    assert_eq!(three.receive(10 * copied, 5_000).await.unwrap().len(), copied);
}

/// A replica of the source that does not answer may still have the message open, and copy it again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f17_a_copy_is_forgotten_when_nobody_can_make_it_again() {
    let three = Three::start().await;
    three.send_at(0, keyed("k", "one"), true).await;
    assert_eq!(three.forward_some_at(0, |_| true).await, Ok(1));
    let copy = three.receive(10, 1_000).await.unwrap().remove(0);
    let dot = copy.header.dot;
    assert_eq!(three.settle(copy.lease.item(SettleAction::Ack), true).await, Settled::Done);
    // The last replica may record that after the answer.
    let is_over = async || {
        let mut at_all = true;
        for node in 0..3 {
            at_all &= three.remembers(node, dot).await && three.count(node).await == 0;
        }
        at_all
    };
    eventually("it is over at each replica", Duration::from_secs(20), is_over).await;
    let forgets = async |after_s| {
        three.pass(Duration::from_secs(after_s));
        three.retire(0).await;
        !three.remembers(0, dot).await
    };
    assert!(!forgets(50).await, "it is young");
    assert!(!forgets(20).await, "what was on its way may still come");
    three.kill(2);
    assert!(!forgets(40).await, "somebody does not answer");
    three.revive(2).await;
    assert!(forgets(1).await);
}
