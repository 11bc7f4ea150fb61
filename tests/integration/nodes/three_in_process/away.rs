//! A node was away, and its replica does not know what became of messages since. It is the first of the
//! stream's replicas, so that it dispatches again as soon as it is back.

use super::{LEASE_MS, Outgoing, Settled};
use crate::common::three::{Three, content};
use std::time::Duration;
use tertulia_protocol::op::{ReleaseOutcome, SettleAction};
use tertulia_replication::operations::receive::Delivery;

/// More messages than one receive request tries one after another.
const MISSED: usize = 40;

/// The cluster, the node that was away, another node, and the messages that were received through that one
/// meanwhile: all but a last one.
async fn back_again() -> (Three, usize, usize, Vec<Delivery>) {
    let three = Three::start().await;
    let (replicas, _) = three.sides();
    let (away, other) = (replicas[0], replicas[1]);
    for n in 0..MISSED {
        three.send_at(other, Outgoing::plain(content(&n.to_string())), true).await;
    }
    three.kill(away);
    let got = three.receive_at(other, MISSED, LEASE_MS).await.unwrap();
    assert_eq!(got.len(), MISSED);
    three.revive(away).await;
    three.send_at(other, Outgoing::plain(content("last")), true).await;
    (three, away, other, got)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r26_what_is_leased_elsewhere_hides_nothing_behind_it() {
    let (three, away, _, _) = back_again().await;
    let got = three.receive_at(away, 1, LEASE_MS).await.unwrap();
    assert_eq!(got[0].content, content("last"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r26_what_is_settled_elsewhere_hides_nothing_behind_it() {
    let (three, away, other, got) = back_again().await;
    three.kill(away);
    for delivery in got {
        let ack = delivery.lease.item(SettleAction::Ack);
        assert_eq!(three.settle_at(other, ack, false).await, Settled::Done);
    }
    three.revive(away).await;
    let got = three.receive_at(away, 1, LEASE_MS).await.unwrap();
    assert_eq!(got[0].content, content("last"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_receive_rechecks_a_message_leased_through_another_node() {
    let (three, away, _, _) = back_again().await;
    let listening = three.listening_at(away).await;
    // The holder may give the message back without this node hearing of it.
    let news = listening.bell().notified();
    three.start_repair();
    tokio::time::timeout(Duration::from_secs(20), news).await.expect("the bell rings");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r26_what_is_paused_elsewhere_hides_nothing_behind_it() {
    let (three, away, other, got) = back_again().await;
    three.kill(away);
    for delivery in got {
        let (outcome, delay_ms) = (ReleaseOutcome::HandedBack, Some(3_600_000));
        let release = delivery.lease.item(SettleAction::Release { outcome, delay_ms });
        assert_eq!(three.settle_at(other, release, false).await, Settled::Done);
    }
    three.revive(away).await;
    let got = three.receive_at(away, 1, LEASE_MS).await.unwrap();
    assert_eq!(got[0].content, content("last"));
}

/// Otherwise the message stays hidden until its lease ends, which may be in twelve hours.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f10_a_node_hears_of_what_was_given_back_without_it() {
    let three = Three::start().await;
    let (replicas, _) = three.sides();
    let (first, other) = (replicas[0], replicas[1]);
    let send = |text| three.send_at(other, Outgoing::plain(content(text)), true);
    send("kept").await;
    send("given back").await;
    let got = three.receive_at(first, 2, 12 * 3_600_000).await.unwrap();
    three.check_grants(first).await;
    three.kill(first);
    let action = SettleAction::Release { outcome: ReleaseOutcome::HandedBack, delay_ms: None };
    let release = three.settle_at(other, got[1].lease.item(action), false).await;
    assert_eq!(release, Settled::Done);
    three.revive(first).await;
    assert!(three.receive_at(first, 2, LEASE_MS).await.unwrap().is_empty(), "it does not know");
    three.check_grants(first).await;
    let got = three.receive_at(first, 2, LEASE_MS).await.unwrap();
    let bodies: Vec<_> = got.iter().map(|delivery| &delivery.content).collect();
    assert_eq!(bodies, [&content("given back")], "the other one is somebody's");
}
