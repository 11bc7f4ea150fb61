//! Tests for messages copied from another stream, whose ids are hashes: how they are deduplicated
//! and when their ids are forgotten (ForwardedIdsDeriveFromSource).

use super::*;
use crate::crdt::dot::KeyedId;
use crate::message::envelope::{Envelope, Original};
use tertulia_base::ids::Generation;

const ID: KeyedId = KeyedId([7; 16]);

fn forwarded_message(sent_ms: u64) -> Arc<Envelope> {
    let mut envelope = (**envelope(Dot::Keyed(ID), sent_ms)).clone();
    let stream = Generation([1; 16]);
    let reader = SubscriptionId([2; 16]);
    let dot = Dot::Keyed(KeyedId([3; 16]));
    envelope.original = Some(Arc::new(Original { stream, reader, dot, dead_letter_link: None }));
    envelope.header.dedup = None;
    envelope_from(envelope)
}

impl TestReplica {
    fn ack(&mut self, now_ms: u64) {
        let items = self.receive(1, 1_000, now_ms);
        assert_eq!(self.settle(items[0], SettleAction::Ack, now_ms), SettleVote::Accepted);
    }
}

#[test]
fn copy_is_deduplicated_at_any_later_time() {
    let mut replica = TestReplica::new();
    assert_eq!(replica.store(forwarded_message(1), 0), StoreVote::Stored);
    replica.ack(30);
    replica.restart(Incarnation(2), 40);
    let known = StoreVote::Known(forwarded_message(1).header.hlc);
    for now_ms in [50, 9 * LIMITS.dedup_window_ms, 900_000] {
        assert_eq!(replica.store(forwarded_message(1), now_ms), known);
        assert_eq!(
            replica.store(forwarded_message(now_ms), now_ms),
            known,
            "a different timestamp should not prevent deduplication"
        );
    }
    assert!(replica.is_clean());
}

#[test]
fn settlement_does_not_affect_next_message_with_same_key() {
    let mut replica = TestReplica::new();
    let now_ms = LIMITS.dedup_window_ms;
    replica.store(keyed_envelope(7, 1, 0), 0);
    let first = replica.receive(1, 9 * now_ms, 0)[0];
    assert_eq!(replica.settle(first, SettleAction::Ack, 1), SettleVote::Accepted);
    assert_eq!(replica.store(keyed_envelope(7, 1, now_ms), now_ms), StoreVote::Stored);
    assert_eq!(replica.settle(first, SettleAction::Remove, now_ms), SettleVote::Accepted);
    assert_eq!(replica.settle(first, SettleAction::Ack, now_ms), SettleVote::Accepted);
    replica.restart(Incarnation(2), now_ms);
    assert_eq!(
        replica.receive(1, 9, now_ms)[0].receive_count,
        1,
        "the second message should still be pending"
    );
}

#[test]
fn copy_is_forgotten_after_original_is_seen_settled_twice() {
    let mut replica = TestReplica::new();
    replica.store(forwarded_message(0), 0);
    assert_eq!(
        replica.stream.key_collector().copies_to_check(None, 90_000),
        (vec![], None),
        "the copy is still pending"
    );
    replica.ack(1);
    assert_eq!(
        replica.stream.key_collector().copies_to_check(None, 59_999),
        (vec![], None),
        "the copy is too recent"
    );
    let count_due = |replica: &mut TestReplica, now_ms| {
        replica.stream.key_collector().copies_to_check(None, now_ms).0.len()
    };
    assert_eq!(count_due(&mut replica, 60_000), 1);
    let mut record = |is_settled, now_ms| {
        let retirable =
            replica.stream.key_collector().record_original_checks(&[(ID, is_settled)], now_ms);
        (retirable.len(), count_due(&mut replica, now_ms))
    };
    assert_eq!(record(false, 60_000), (0, 1));
    assert_eq!(record(true, 61_000), (0, 0), "a request in flight may still arrive");
    assert_eq!(record(false, 77_000), (0, 1), "the original is pending again");
    assert_eq!(record(true, 80_000), (0, 0));
    assert_eq!(record(true, 94_999), (0, 0));
    assert_eq!(record(true, 95_000), (1, 1));
    let changes = replica.stream.key_collector().retire_keys(&[ID], 95_000);
    replica.commit(changes);
    assert!(replica.dedup_keys.is_empty());
    assert_eq!(replica.stream.key_collector().copies_to_check(None, 500_000), (vec![], None));
}
