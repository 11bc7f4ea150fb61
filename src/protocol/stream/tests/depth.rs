//! Tests for the counts, the oldest age and the failure counter that users see.

use super::*;
use crate::crdt::dot::KeyedId;
use crate::message::envelope::Original;
use tertulia_base::ids::{Generation, LinkId};

/// Returns the oldest due time after scanning the replica's rows as far as necessary, ten at a time.
fn oldest_due_ms(replica: &mut TestReplica) -> Option<u64> {
    while let Some(after) = replica.stream.queue_mut().start_oldest_scan() {
        let rows = replica.messages.keys().copied().filter(|it| *it > after);
        let page: Vec<Position> = rows.take(10).collect();
        assert!(!page.is_empty(), "the scan should find the oldest message");
        replica.stream.queue_mut().finish_oldest_scan(&page);
    }
    replica.stream.queue_mut().depth().oldest_due_ms
}

/// Settles messages without picking them, as a replica that is not the dispatcher does.
fn settle_first(replica: &mut TestReplica, count: usize) {
    let positions = replica.messages.keys().copied().take(count).collect();
    for item in replica.lease(Q, positions, Purpose::Deliver, 1_000, 0) {
        replica.settle(item, SettleAction::Ack, 0);
    }
}

#[test]
fn follower_finds_oldest_message_beyond_its_window() {
    let mut replica = TestReplica::new();
    let window = limits::WINDOW_MESSAGES_MAX as u64;
    for n in 0..window + 50 {
        // The delayed messages are in the way of the scan.
        let delay_ms = if (window..window + 25).contains(&n) { 1_000_000 } else { 0 };
        replica.send_with(n, 0, |header| header.delay_ms = delay_ms);
    }
    assert_eq!(oldest_due_ms(&mut replica), Some(0));
    settle_first(&mut replica, limits::WINDOW_MESSAGES_MAX);
    assert!(replica.stream.queue_mut().needs_oldest_scan());
    assert_eq!(oldest_due_ms(&mut replica), Some(window + 25));
    replica.restart(Incarnation(2), 0);
    assert_eq!(oldest_due_ms(&mut replica), Some(window + 25));
}

#[test]
fn message_stored_during_oldest_scan_is_not_missed() {
    let mut replica = TestReplica::new();
    let window = limits::WINDOW_MESSAGES_MAX as u64;
    for n in 0..=window {
        replica.send(2 * n);
    }
    settle_first(&mut replica, limits::WINDOW_MESSAGES_MAX);
    assert!(replica.stream.queue_mut().start_oldest_scan().is_some());
    let page: Vec<Position> = replica.messages.keys().copied().collect();
    replica.send(2 * window - 1);
    replica.stream.queue_mut().finish_oldest_scan(&page);
    assert_eq!(oldest_due_ms(&mut replica), Some(2 * window - 1));
}

#[test]
fn age_counts_from_first_due_time_and_each_failure_counts_once() {
    let mut replica = TestReplica::new();
    replica.send_with(0, 0, |header| header.delay_ms = 5_000);
    assert_eq!(oldest_due_ms(&mut replica), None);
    let lease = replica.receive(1, 1_000, 6_000)[0];
    replica.stream.queue_mut().wake(20_000);
    // The consumer reports the failure after its lease has expired, and repeats the request.
    let outcome = crate::op::ReleaseOutcome::Failed;
    for _ in 0..2 {
        replica.settle(lease, SettleAction::Release { outcome, delay_ms: Some(60_000) }, 20_000);
    }
    assert_eq!(replica.stream.queue_mut().sample_failures(true), (1, 1));
    assert_eq!(replica.stream.queue_mut().sample_failures(false), (1, 0));
    for incarnation in [2, 3] {
        let depth = replica.stream.queue_mut().depth();
        assert_eq!((depth.messages, depth.oldest_due_ms), ([0, 0, 0, 1, 0], Some(5_000)));
        replica.restart(Incarnation(incarnation), 21_000);
    }
    let lease = replica.receive(1, 1_000, 90_000)[0];
    replica.settle(lease, REQUEUE, 90_000);
    assert_eq!(replica.stream.queue_mut().sample_failures(true), (0, 0));
}

#[test]
fn dead_letters_from_other_queues_are_dead_and_have_no_age() {
    let mut replica = TestReplica::new();
    let link = LinkId::for_dead_letters([1; 16]);
    let source = Dot::Sequenced { node: NODE_ID, incarnation: INCARNATION, seq: 1 };
    replica.store(envelope(source.derive_copy(link, 1), 1), 0);
    let mut keyed = (**envelope(Dot::Keyed(KeyedId([7; 16])), 2)).clone();
    let stream = Generation([1; 16]);
    let dead_letter_link = Some(link);
    keyed.original = Some(Arc::new(Original { stream, reader: Q, dot: source, dead_letter_link }));
    keyed.header.dedup = None;
    replica.store(envelope_from(keyed), 0);
    replica.send(3);
    let summary = |replica: &mut TestReplica| {
        let depth = replica.stream.queue_mut().depth();
        (depth.messages, depth.dead_letters_by_link, depth.oldest_due_ms)
    };
    assert_eq!(summary(&mut replica), ([1, 0, 0, 0, 2], vec![(link, 2)], Some(3)));
    let lease = replica.receive(1, 1_000, 0)[0];
    replica.restart(Incarnation(2), 0);
    assert_eq!(summary(&mut replica), ([1, 1, 0, 0, 1], vec![(link, 2)], Some(3)));
    replica.settle(lease, SettleAction::Ack, 0);
    assert_eq!(summary(&mut replica), ([1, 0, 0, 0, 1], vec![(link, 1)], Some(3)));
    let seen = replica.stream.list_all_for_purge(Q);
    replica.stream.purge(1, Q, &seen, 0).unwrap();
    assert_eq!(replica.stream.queue_mut().depth(), Depth::default());
}
