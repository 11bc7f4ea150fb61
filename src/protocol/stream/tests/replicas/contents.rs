//! Sends that compete for one key, and sends that reuse it [F1, F2, R11, R31].

use super::*;
use crate::layout::view::{View, ViewId};
use std::sync::Arc;

impl Cluster {
    pub(super) fn resolve_conflicts(&mut self, at: usize, facts: &[KeyedFact]) {
        let nodes = self.replicas.iter().map(|bench| bench.me).collect();
        let view = View::new(ViewId { version: 1, hash: 0 }, vec![nodes]);
        for conflict in self.replicas[at].stream.conflicts(facts) {
            let report =
                |n: usize| (self.replicas[n].me, self.replicas[n].stream.holding(&conflict));
            let holders = (0..3).filter(|n| Some(*n) != self.away).map(report).collect();
            let resolution = conflict.resolve(&view, &holders);
            let changes =
                self.replicas[at].stream.resolve_conflict(conflict, resolution, self.now_ms);
            self.replicas[at].commit(changes);
        }
    }

    /// Asks some replicas to store a message. Returns whether a majority has it.
    pub(super) fn offer(&mut self, message: &Arc<Envelope>, reach: u8) -> bool {
        let (dot, now_ms) = (message.header.dot, self.now_ms);
        self.tried.insert(dot);
        let votes = reached(None, reach).map(|n| self.replicas[n].bring(message.clone(), now_ms));
        votes.filter(|vote| !matches!(vote, StoreVote::KeyTaken { .. })).count() >= MAJORITY
    }

    /// A cluster in which each replica has got one of these messages.
    fn raced(messages: [&Arc<Envelope>; 3]) -> Self {
        let mut cluster = Self { now_ms: 990, ..Self::new() };
        for (n, message) in messages.into_iter().enumerate() {
            cluster.offer(message, 1 << n);
        }
        cluster
    }

    /// The replicas that have a message open, as a mask.
    fn holders(&self, message: &Envelope) -> u8 {
        (0..3).map(|n| u8::from(self.replicas[n].stream.is_open(Q, message.header.dot)) << n).sum()
    }

    fn deliver(&mut self, message: &Envelope, reach: u8) {
        let at = reach.trailing_zeros() as usize;
        self.lease(at, Purpose::Deliver, (message.header.hlc, message.header.dot), reach, reach);
    }
}

/// C sleeps through the end of the first message and the second send, and reports the first as settled.
pub(super) fn h39_a_key_is_used_again_while_a_replica_is_away() {
    let mut cluster = Cluster::new();
    let first = keyed(7, 1, cluster.now_ms);
    cluster.offer(&first, 0b111);
    cluster.deliver(&first, 0b111);
    cluster.settle(0, 0, 0b111);
    cluster.now_ms += 2 * BOUNDS.dedup_ms;
    let second = keyed(7, 1, cluster.now_ms);
    assert!(cluster.offer(&second, 0b011));
    cluster.tell_all();
    assert!(cluster.holders(&second) == 0b111, "G1: the second message is lost");
    cluster.heal();
}

#[test]
fn r31_a_key_is_free_when_its_window_ends_although_its_message_waits() {
    let mut cluster = Cluster::new();
    let sends = [(1, 10), (1, 1_010), (2, 2_010)].map(|(content, at_ms)| keyed(7, content, at_ms));
    for send in &sends {
        cluster.now_ms = send.header.sent_ms;
        assert!(cluster.offer(send, 0b011));
    }
    assert!(!cluster.offer(&keyed(7, 3, 3_009), 0b011), "the last window is still open");
    cluster.tell_all();
    assert!(sends.iter().all(|send| cluster.holders(send) == 0b111));
    cluster.heal();
}

#[test]
fn r31_the_window_of_a_send_counts_from_its_first_attempt_on_every_replica() {
    let (first, retry) = (keyed(7, 1, 10), keyed(7, 1, 900));
    let mut cluster = Cluster::raced([&first, &retry, &retry]);
    cluster.tell_all();
    assert!(cluster.offer(&keyed(7, 2, 1_010), 0b110));
}

#[test]
fn f2_a_replica_drops_its_message_for_that_of_a_majority() {
    // Another content, and the same content in the next period.
    for loser in [keyed(7, 2, 980), keyed(7, 1, 1_005)] {
        let winner = keyed(7, 1, 990);
        let mut cluster = Cluster::raced([&winner, &winner, &loser]);
        cluster.tell_all();
        assert_eq!((cluster.holders(&winner), cluster.holders(&loser)), (0b111, 0));
        assert!(!cluster.offer(&loser, 0b111));
        cluster.heal();
    }
}

#[test]
fn f2_a_replica_that_holds_neither_decides_the_race() {
    let (one, two, mut cluster) = (keyed(7, 1, 10), keyed(7, 2, 10), Cluster::new());
    cluster.offer(&one, 0b001);
    cluster.offer(&two, 0b010);
    cluster.repair(0, 1);
    assert_eq!((cluster.holders(&one), cluster.holders(&two)), (0b001, 0b010));
    cluster.repair(2, 1);
    cluster.repair(0, 1);
    assert_eq!((cluster.holders(&one), cluster.holders(&two)), (0, 0b111));
    cluster.heal();
}

#[test]
fn f2_contents_that_may_both_be_acknowledged_are_both_delivered() {
    let (one, two) = (keyed(7, 1, 980), keyed(7, 2, 990));
    let mut cluster = Cluster { away: Some(2), ..Cluster::raced([&one, &two, &two]) };
    cluster.repair(0, 1);
    cluster.repair(1, 0);
    cluster.deliver(&one, 0b011);
    cluster.deliver(&two, 0b011);
    assert_eq!(cluster.won.len(), 2, "nothing waits for the third replica");
    cluster.away = None;
    cluster.heal();
}

#[test]
fn f2_three_contents_on_three_replicas_do_not_stall() {
    let sends = [1, 2, 3].map(|content| keyed(7, content, 990));
    let mut cluster = Cluster::raced(sends.each_ref());
    cluster.tell_all();
    assert!(sends.iter().any(|send| cluster.holders(send) == 0b111));
    cluster.heal();
}

#[test]
fn g8_a_retry_in_the_next_period_is_delivered_once_with_a_replica_away() {
    for is_delivered in [false, true] {
        let (first, retry) = (keyed(7, 1, 990), keyed(7, 1, 1_005));
        let mut cluster = Cluster::raced([&first, &retry, &retry]);
        if is_delivered {
            cluster.deliver(&retry, 0b110);
        }
        cluster.away = Some(2);
        cluster.repair(1, 0);
        cluster.repair(0, 1);
        let held = (cluster.holders(&first), cluster.holders(&retry));
        assert_eq!(held, if is_delivered { (0, 0b111) } else { (0b011, 0b100) });
        cluster.away = None;
        cluster.heal();
    }
}

#[test]
fn f1_the_winner_of_a_key_is_remembered_while_a_replica_holds_the_loser() {
    let (winner, loser) = (keyed(7, 1, 990), keyed(7, 1, 1_005));
    let mut cluster = Cluster::raced([&winner, &winner, &loser]);
    cluster.deliver(&winner, 0b011);
    cluster.settle(0, 0, 0b011);
    cluster.now_ms += 9 * BOUNDS.dedup_ms;
    (0..3).for_each(|n| cluster.retire(n));
    cluster.tell_all();
    assert_eq!(cluster.holders(&loser), 0);
}

#[test]
fn r11_a_lease_of_one_content_is_not_granted_by_the_holder_of_another() {
    let (winner, loser) = (keyed(7, 1, 990), keyed(7, 2, 990));
    let mut cluster = Cluster::raced([&loser, &winner, &winner]);
    cluster.deliver(&loser, 0b111);
    assert!(cluster.won.is_empty());
    assert_eq!(cluster.holders(&loser), 0b001);
}

#[test]
fn a_message_that_cannot_be_won_is_left_alone_for_a_while() {
    let mut bench = Bench::new();
    bench.send(1);
    let stream = &mut bench.stream;
    let (place, payload) = stream.pick(Q, 1, 10).pop().unwrap();
    stream.set_aside(Q, place, 2_000, 10);
    stream.unpick(Q, place, payload, 10);
    assert!(stream.pick(Q, 1, 11).is_empty());
    assert_eq!(stream.next_wake_ms(), Some(2_000));
    assert_eq!(stream.wake(Q, 2_000), 1);
    assert_eq!(stream.pick(Q, 1, 2_000).len(), 1);
}
