//! Tests for each rule by which a replica merges state from another during repair.
use super::harness::*;
use crate::crdt::dot::KeyedId;
use crate::lease::DeliveryRules;
use crate::message::envelope::{GroupHash, Header};
use crate::op::{
    LeaseDot, LeaseOp, LeaseVote, Purpose, ReleaseOutcome, ReplicaError, SettleAction, SettleVote,
};
use crate::stream::*;
use tertulia_base::ids::{Incarnation, RequesterId};

pub(super) const SUB: SubscriptionId = SubscriptionId([1; 16]);

pub(super) fn replica_pair(kind: StreamKind, rules: DeliveryRules) -> (TestReplica, TestReplica) {
    (TestReplica::on_node(NodeId(1), kind, rules), TestReplica::on_node(NodeId(2), kind, rules))
}

/// Stores a message on both replicas, and settles it only on the first. Returns its dot.
fn settle_on_first_only(a: &mut TestReplica, b: &mut TestReplica) -> Dot {
    let dot = a.send(1);
    let (_, changes) = b.stream.store(&store_op(vec![envelope(dot, 1)]), LIMITS, 0, true).unwrap();
    b.commit(changes);
    let items = a.receive(1, 1_000, 1);
    assert_eq!(a.settle(items[0], SettleAction::Ack, 2), SettleVote::Accepted);
    dot
}

/// Covers G18.
#[test]
fn corrupt_replica_settles_nothing_and_refetches_messages() {
    let (mut a, mut b) = replica_pair(StreamKind::Queue, rules());
    let settled = settle_on_first_only(&mut a, &mut b);
    let lost = a.send(2);
    let (_, changes) = b.stream.store(&store_op(vec![envelope(lost, 2)]), LIMITS, 0, true).unwrap();
    b.commit(changes);
    b.messages.clear();
    b.meta = b.meta.clone().after_corruption(&DotSet::new());
    b.restart(Incarnation(2), 2);

    let before = a.shared_state(3);
    a.sync_from(&mut b, 3);
    assert_eq!(a.shared_state(3), before);

    b.sync_from(&mut a, 3);
    assert!(b.stream.is_settled(Q, settled) && b.stream.is_pending(Q, lost));
}

/// Found by `src/protocol/tests/model`: an acknowledgment reached the second replica late. That
/// replica had meanwhile leased the message to another consumer and learned of the first replica's
/// vote through repair.
#[test]
fn message_settled_by_repair_accepts_only_active_holders_ack() {
    let (mut a, mut b) = replica_pair(StreamKind::Queue, rules());
    // This receive makes b's next requester id differ from a's first.
    assert!(b.receive(1, 1_000, 0).is_empty(), "b should have no messages yet");
    let dot = a.send(1);
    let (_, changes) = b.stream.store(&store_op(vec![envelope(dot, 1)]), LIMITS, 0, true).unwrap();
    b.commit(changes);
    let first = a.receive(1, 1_000, 0)[0];
    b.stream.queue_mut().leases_mut().raise_counter(first.counter);
    let second = b.receive(1, 1_000, 500)[0];
    assert_eq!(a.settle(first, SettleAction::Ack, 900), SettleVote::Accepted);
    b.sync_from(&mut a, 900);
    assert!(!b.stream.is_pending(Q, dot));
    assert_eq!(b.settle(first, SettleAction::Ack, 901), SettleVote::Abstained);
    assert_eq!(b.settle(second, SettleAction::Ack, 901), SettleVote::Accepted);
    assert_eq!(b.settle(first, SettleAction::Ack, 5_000), SettleVote::Accepted);
}

#[test]
fn description_for_other_subscription_set_settles_nothing() {
    let (mut a, mut b) = replica_pair(StreamKind::Queue, rules());
    let dot = settle_on_first_only(&mut a, &mut b);
    let settled = DotSet::from_iter([dot]);
    let description =
        Description { settled, ..a.stream.replicated().describe(&[Chunk::of_reader(Q, dot)], &[]) };

    // Subscription sets with the same version but different content also count as different.
    let (version, hash) = description.subscriptions;
    for subscriptions in [(9, hash), (version, hash ^ 1)] {
        let other = Description { subscriptions, ..description.clone() };
        assert!(b.stream.merge_description(&other, 3).is_empty());
        assert!(b.stream.is_pending(Q, dot));
    }

    b.stream.merge_description(&description, 3);
    assert!(b.stream.is_settled(Q, dot));
}

/// If two different subscription sets ever share a version, a replica can know messages that were
/// never pending for any of its readers. This must not be taken as proof that they are settled,
/// whether they are keyed or sequenced.
#[test]
fn conflicting_sets_with_same_version_settle_nothing() {
    const OTHER: SubscriptionId = SubscriptionId([77; 16]);
    let (mut a, mut c) = replica_pair(StreamKind::Topic, rules());
    for (replica, id) in [(&mut a, SUB), (&mut c, OTHER)] {
        let mut set = SubscriptionSet { version: 1, ..SubscriptionSet::default() };
        set.filters.insert(id, ReaderFilter::All);
        let changes = replica.stream.put_subscriptions(1, &set, &|_| rules(), 0).unwrap();
        replica.commit(changes);
    }
    let sequenced = a.stream.next_dot(0);
    let keyed = Dot::Keyed(KeyedId([7; 16]));
    for (n, dot) in [(1, sequenced), (2, keyed)] {
        let mut message = (**envelope(dot, n)).clone();
        message.header.set_version = 1;
        message.header.matched = vec![SUB];
        let op = store_op(vec![envelope_from(message)]);
        for replica in [&mut a, &mut c] {
            let (_, changes) = replica.stream.store(&op, LIMITS, 0, true).unwrap();
            replica.commit(changes);
        }
        assert!(
            a.stream.is_pending(SUB, dot)
                && c.stream.is_known(dot)
                && !c.stream.messages().contains(dot)
        );
    }

    assert_ne!(a.hashed(1).digest(), c.hashed(1).digest());
    let before = a.shared_state(1);
    a.sync_from(&mut c, 1);
    assert_eq!(a.shared_state(1), before);
    assert!(a.stream.is_pending(SUB, sequenced), "c knows the message but never had it pending");
    assert!(a.stream.is_pending(SUB, keyed), "c knows the key but never had the message pending");
}

#[test]
fn replica_rejects_message_matched_against_newer_subscriptions() {
    let (mut a, mut b) = replica_pair(StreamKind::Topic, rules());
    let mut set = SubscriptionSet { version: 1, ..SubscriptionSet::default() };
    set.filters.insert(SUB, ReaderFilter::All);
    let changes = a.stream.put_subscriptions(1, &set, &|_| rules(), 0).unwrap();
    a.commit(changes);
    let dot = a.send_with(1, 0, |header| (header.set_version, header.matched) = (1, vec![SUB]));
    let stored =
        crate::message::envelope::StoredMessage::from_bytes(a.messages.values().next().unwrap());
    let envelope = stored.unwrap().envelope;
    let op = store_op(vec![envelope.clone()]);
    assert_eq!(b.stream.store(&op, LIMITS, 0, true).unwrap_err(), ReplicaError::Behind);
    let repaired = [RepairMessage {
        envelope,
        pending: vec![SUB],
        retained_from_ms: 0,
        pin: None,
        place: None,
    }];
    assert!(b.stream.merge_messages(&repaired, 0).is_empty() && !b.stream.is_known(dot));
    // Once the replica has the subscription set, it accepts the message and delivers it to the
    // reader.
    let changes = b.stream.merge_subscriptions(&set, &|_| rules(), 0);
    b.commit(changes);
    let changes = b.stream.merge_messages(&repaired, 0);
    b.commit(changes);
    assert_eq!(b.receive_as(SUB, 9, 1_000, 1).len(), 1);
    // Recording an ack for a message that never arrived would settle it for every reader, so the
    // replica abstains.
    let (mut c, _) = replica_pair(StreamKind::Topic, rules());
    let changes = c.stream.merge_subscriptions(&set, &|_| rules(), 0);
    c.commit(changes);
    let items = a.receive_as(SUB, 9, 1_000, 1);
    let vote = c.settle_as(SUB, items[0], SettleAction::Ack, 2);
    assert_eq!(vote, SettleVote::Missing { may_have_moved: false });
    assert!(!c.stream.is_known(dot));
}

#[test]
fn topic_replica_rejects_purge_of_missing_messages() {
    let (mut a, _) = replica_pair(StreamKind::Topic, rules());
    let mut set = SubscriptionSet { version: 1, ..SubscriptionSet::default() };
    set.filters.insert(SUB, ReaderFilter::All);
    let changes = a.stream.merge_subscriptions(&set, &|_| rules(), 0);
    a.commit(changes);
    let missing = Dot::Sequenced { node: NodeId(2), incarnation: INCARNATION, seq: 1 };
    let purged = a.stream.purge(1, SUB, &DotSet::from_iter([missing]), 0);
    assert_eq!(purged.unwrap_err(), ReplicaError::Behind);
}

#[test]
fn repaired_message_is_deliverable_again() {
    let (mut a, _) = replica_pair(StreamKind::Queue, rules());
    let dot = a.send(1);
    let position = *a.messages.keys().next().unwrap();
    assert_eq!(
        a.stream.queue_mut().pick(1, 0).len(),
        1,
        "corruption is detected only after the message is picked"
    );
    assert!(a.stream.mark_corrupt(position));
    assert!(a.receive(1, 1_000, 1).is_empty());
    let repaired = [RepairMessage {
        envelope: envelope(dot, 1),
        pending: vec![Q],
        retained_from_ms: 0,
        pin: None,
        place: None,
    }];
    let changes = a.stream.merge_messages(&repaired, 2);
    a.commit(changes);
    assert_eq!((a.stream.messages().corrupt_count(), a.receive(1, 1_000, 3).len()), (0, 1));
}

/// Found by simulation seed 1218: once a request had picked a corrupt dead letter, no later request
/// could receive it (CorruptIsNotAbsent).
#[test]
fn corrupt_dead_letter_is_deliverable_after_repair() {
    let (mut a, _) = replica_pair(StreamKind::Queue, rules());
    let dot = a.send(1);
    let position = *a.messages.keys().next().unwrap();
    let items = a.receive(1, 1_000, 1);
    let poison = SettleAction::Release { outcome: ReleaseOutcome::Poison, delay_ms: None };
    assert_eq!(a.settle(items[0], poison, 2), SettleVote::Accepted);
    assert_eq!(
        a.stream.queue_mut().pick_dead_letters(1).len(),
        1,
        "corruption is detected only after the message is picked"
    );
    assert!(a.stream.mark_corrupt(position));
    assert!(a.stream.queue_mut().pick_dead_letters(1).is_empty());
    let repaired = [RepairMessage {
        envelope: envelope(dot, 1),
        pending: vec![Q],
        retained_from_ms: 0,
        pin: None,
        place: None,
    }];
    let changes = a.stream.merge_messages(&repaired, 3);
    a.commit(changes);
    assert_eq!(a.stream.queue_mut().pick_dead_letters(1), [(position, None)]);
}

/// Found by the corruption campaign: a message that had lost both its payload and its delivery
/// metadata was restored without its delay, TTL and group (CorruptIsNotAbsent).
#[test]
fn restored_message_keeps_delay_ttl_and_group() {
    let (mut a, _) =
        replica_pair(StreamKind::Queue, DeliveryRules { ordering: Ordering::Group, ..rules() });
    let group = Some(GroupHash([1; 16]));
    let header = Header { group, sent_ms: 0, ..message_header(a.stream.next_dot(0), 1) };
    let first = (header.hlc, header.dot);
    let envelope = envelope_with(Header { delay_ms: 1_000, ttl_ms: 5_000, ..header });
    a.store(envelope.clone(), 0);
    a.send_with(2, 0, |header| header.group = group);
    let second = *a.messages.keys().next_back().unwrap();

    a.delivery_meta.remove(&first.1);
    a.restart(Incarnation(2), 0);
    assert!(a.stream.mark_corrupt(first));
    let repaired =
        [RepairMessage { envelope, pending: vec![Q], retained_from_ms: 0, pin: None, place: None }];
    let changes = a.stream.merge_messages(&repaired, 0);
    a.commit(changes);

    assert!(a.delivery_meta.contains_key(&first.1), "the metadata should be persisted");
    assert_eq!(a.stream.message_state(Q, first, 0), MessageState::Delayed);
    assert_eq!(a.stream.message_state(Q, second, 0), MessageState::Blocked);
    assert!(a.stream.queue_mut().pick(2, 0).is_empty());
    a.stream.queue_mut().wake(2_000);
    assert_eq!(a.stream.queue_mut().pick(2, 2_000), [(first, None)]);
    a.stream.queue_mut().wake(6_000);
    let due = a.stream.queue().due_for_maintenance(2);
    assert!(matches!(due[..], [(position, Purpose::Expire)] if position == first));
}

/// The first message of a group reached only one replica, where it became corrupt
/// (CorruptIsNotAbsent).
#[test]
fn discarding_corrupt_message_unblocks_group() {
    let (mut a, _) =
        replica_pair(StreamKind::Queue, DeliveryRules { ordering: Ordering::Group, ..rules() });
    let group = Some(GroupHash([1; 16]));
    for n in 1..=2 {
        let header = Header { group, ..message_header(a.stream.next_dot(0), n) };
        let op = store_op(vec![envelope_with(header)]);
        let (_, changes) = a.stream.store(&op, LIMITS, 0, true).unwrap();
        a.commit(changes);
    }
    let [first, second] = *a.messages.keys().copied().collect::<Vec<_>>() else {
        panic!("expected two messages")
    };
    assert_eq!(
        a.stream.queue_mut().pick(2, 0).len(),
        1,
        "the second message should wait for the first"
    );
    assert!(a.stream.mark_corrupt(first));
    let intact = DotSet::from_iter([second.1]);
    assert_eq!(
        a.stream.discard_corrupt_messages(&intact, 0),
        (0, vec![]),
        "an intact message should not be discarded"
    );
    let corrupt = a.stream.messages().corrupt_dots();
    let (discarded, changes) = a.stream.discard_corrupt_messages(&corrupt, 0);
    a.commit(changes);
    assert_eq!((discarded, a.stream.messages().corrupt_count(), a.stream.count()), (1, 0, 1));
    assert_eq!(a.stream.queue_mut().pick(2, 0)[0].0, second);
}

#[test]
fn purge_during_sweep_is_left_for_next_sweep() {
    let mut a = TestReplica::new();
    let dots = [a.send(1), a.send(2)];
    let positions: Vec<Position> = a.messages.keys().copied().collect();
    let purge = |a: &mut TestReplica, dot: Dot| {
        let (_, changes) = a.stream.purge(1, Q, &DotSet::from_iter([dot]), 0).unwrap();
        a.commit(changes);
    };
    purge(&mut a, dots[1]);
    let sweep = a.stream.queue_mut().take_sweep();
    // The first message is purged after the sweep has already passed it.
    purge(&mut a, dots[0]);
    let changes = a.stream.continue_sweep(Q, sweep, &positions[1..], None);
    a.commit(changes);
    assert_eq!(a.stream.unswept_readers(), [Q]);
    a.restart(Incarnation(2), 1);
    assert_eq!(a.stream.count(), 0, "purged messages should stay purged");
}

#[test]
fn missed_failure_is_propagated_and_leads_to_dead_lettering() {
    let rules = DeliveryRules { max_failures: 1, ..rules() };
    let (mut a, mut b) = replica_pair(StreamKind::Queue, rules);
    let dot = a.send(1);
    let (_, changes) = b.stream.store(&store_op(vec![envelope(dot, 1)]), LIMITS, 0, true).unwrap();
    b.commit(changes);
    // The lease expires on only one replica.
    a.receive(1, 1_000, 0);
    a.stream.queue_mut().wake(2_000);
    let lease_op = |purpose, counter, failures| LeaseOp {
        header: op_header(1),
        reader: Q,
        requester: RequesterId([8; 16]),
        holder: "bob".into(),
        purpose,
        counter,
        duration_ms: 1_000,
        dots: vec![LeaseDot::without_payload((message_header(dot, 1).hlc, dot))],
        failures,
    };
    let (votes, _) = a.stream.lease(&lease_op(Purpose::Deliver, 5, vec![]), 2_000, 0).unwrap();
    assert_eq!(votes, [LeaseVote::Exhausted { failures: (0, 1) }]);
    // B missed the failure and has just granted a lease. The reported failure takes effect once
    // that lease is withdrawn.
    let items = b.receive(1, 1_000, 2_000);
    let changes = b.stream.queue_mut().raise_failures(&[(dot, (0, 1))].into(), 2_000);
    b.commit(changes);
    b.settle(items[0], SettleAction::Withdraw, 2_001);
    assert_eq!(b.stream.queue().due_for_maintenance(9).len(), 1);
    // A replica that missed the failure trusts the failure count in the dead-letter request.
    let (mut c, _) = replica_pair(StreamKind::Queue, rules);
    let (_, changes) = c.stream.store(&store_op(vec![envelope(dot, 1)]), LIMITS, 0, true).unwrap();
    c.commit(changes);
    let (votes, _) =
        c.stream.lease(&lease_op(Purpose::DeadLetter, 5, vec![(0, 0)]), 2_000, 0).unwrap();
    assert_eq!(votes, [LeaseVote::Ineligible { due_in_ms: 0 }]);
    let (votes, _) =
        c.stream.lease(&lease_op(Purpose::DeadLetter, 6, vec![(0, 1)]), 2_000, 0).unwrap();
    assert_eq!(
        votes,
        [LeaseVote::Granted { receive_count: 0, failure_count: 1, first_received_ms: 0 }]
    );
}

/// A third replica is catching up. While a message is in flight to it, the other replicas settle
/// the message and then forget it because the third replica does not have it.
#[test]
fn late_repair_does_not_resurrect_forgotten_message() {
    let (mut a, mut c) = replica_pair(StreamKind::Queue, rules());
    let id = KeyedId([7; 16]);
    let now_ms = 5_000;
    let envelope = envelope(Dot::Keyed(id), 1);
    let window = envelope.header.dedup.unwrap();
    let (_, changes) = a.stream.store(&store_op(vec![envelope.clone()]), LIMITS, 0, true).unwrap();
    a.commit(changes);
    let late = RepairMessage {
        envelope,
        pending: a.stream.readers().needing(Dot::Keyed(id)),
        retained_from_ms: 0,
        pin: None,
        place: None,
    };
    let items = a.receive(1, 1_000, 1);
    a.settle(items[0], SettleAction::Ack, 2);
    assert_eq!(a.retirable_keys(now_ms, 0, 9), [id]);
    assert_eq!(a.retirable_keys(now_ms, now_ms, 9), [], "a request may still be in flight");
    assert_eq!(c.stream.key_collector().vote_on_retirement(&[(id, window)], now_ms), [true]);
    let changes = a.stream.key_collector().retire_keys(&[id], now_ms);
    a.commit(changes);
    let changes = c.stream.merge_messages(std::slice::from_ref(&late), now_ms + 9_000);
    c.commit(changes);
    let summaries = c.stream.replicated().describe(&[Chunk::Key(id)], &[]).keyed;
    assert!(a.stream.replicated().missing_keyed_ids(&summaries).is_empty(), "{summaries:?}");
    // A minute later, no stale repair can still be in flight, so the replica accepts the message.
    assert!(!c.stream.merge_messages(&[late], now_ms + 60_000).is_empty());
}

#[test]
fn idle_stream_is_copied_in_one_step() {
    let (mut a, mut b) = replica_pair(StreamKind::Queue, rules());
    assert!(a.stream.idle_snapshot().is_some_and(|idle| idle.is_unused()));
    let dot = a.send(1);
    assert_eq!(a.stream.idle_snapshot(), None, "a stream with a message is not idle");
    let items = a.receive(1, 1_000, 0);
    a.settle_as(Q, items[0], SettleAction::Ack, 1);
    let idle = a.stream.idle_snapshot().unwrap();
    let changes = b.stream.merge_idle_snapshot(&idle).unwrap();
    b.commit(changes);
    b.restart(Incarnation(2), 1);
    assert!(b.stream.is_known(dot) && b.stream.queue().leases().next_counter() > items[0].counter);
    assert_eq!(b.shared_state(1), a.shared_state(1));
    b.send(2);
    assert_eq!(
        b.stream.merge_idle_snapshot(&idle),
        None,
        "a stream with a message should not merge an idle snapshot"
    );
}

/// A lease request carrying the payload is still in flight when the other replicas forget the
/// settled message.
#[test]
fn late_lease_request_does_not_resurrect_forgotten_message() {
    let mut replica = TestReplica::new();
    let envelope = envelope(Dot::Keyed(KeyedId([7; 16])), 1);
    let position = (envelope.header.hlc, envelope.header.dot);
    assert_eq!(
        replica
            .stream
            .key_collector()
            .vote_on_retirement(&[(KeyedId([7; 16]), envelope.header.dedup.unwrap())], 5_000),
        [true]
    );
    let late = LeaseOp {
        header: op_header(1),
        reader: Q,
        requester: RequesterId([8; 16]),
        holder: "bob".into(),
        purpose: Purpose::Deliver,
        counter: 1,
        duration_ms: 1_000,
        dots: vec![LeaseDot { envelope: Some(envelope), ..LeaseDot::without_payload(position) }],
        failures: Vec::new(),
    };
    let (votes, _) = replica.stream.lease(&late, 6_000, 6_000).unwrap();
    assert_eq!(votes, [LeaseVote::NeedsPayload]);
    assert!(!replica.stream.is_known(position.1));
}
