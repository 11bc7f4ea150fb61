//! What one replica takes over from another, rule by rule.
use super::bench::*;
use crate::crdt::dot::KeyedId;
use crate::message::envelope::{GroupHash, Header};
use crate::op::{
    LeaseDot, LeaseOp, LeaseVote, Purpose, ReleaseOutcome, ReplicaRefusal, SettleAction, SettleVote,
};
use crate::record::Filter;
use crate::stream::*;
use tertulia_base::ids::{Boot, RequesterId};

pub(super) const S: SubscriptionId = SubscriptionId([1; 16]);

pub(super) fn two(kind: StreamKind, rules: Rules) -> (Bench, Bench) {
    (Bench::at(NodeId(1), kind, rules), Bench::at(NodeId(2), kind, rules))
}

/// Both replicas have the message, and the first one has settled it.
fn one_has_settled() -> (Bench, Bench, Dot) {
    let (mut a, mut b) = two(StreamKind::Queue, rules());
    let dot = a.send(1);
    let (_, changes) = b.stream.store(&store_op(vec![envelope(dot, 1)]), BOUNDS, 0, true).unwrap();
    b.commit(changes);
    let got = a.receive(1, 1_000, 1);
    assert_eq!(a.settle(got[0], SettleAction::Ack, 2), SettleVote::Counted);
    (a, b, dot)
}

#[test]
fn r13_g18_a_replica_that_lost_its_messages_gives_no_evidence_and_pulls_them_again() {
    let (mut a, mut b, settled) = one_has_settled();
    let lost = a.send(2);
    let (_, changes) = b.stream.store(&store_op(vec![envelope(lost, 2)]), BOUNDS, 0, true).unwrap();
    b.commit(changes);
    b.messages.clear();
    b.meta = b.meta.clone().after_damage(&DotSet::new());
    b.restart(Boot(2), 2);
    assert!(a.stream.merge_settled(&b.stream.summary(3), 3).is_empty());
    b.stream.merge_settled(&a.stream.summary(3), 3);
    assert!(b.stream.is_done(Q, settled));
    assert_eq!(b.stream.lacks(&a.stream.summary(3)), DotSet::from_iter([lost]));
}

/// Found by `src/protocol/tests/model`: the second vote on an acknowledgement came late. The message had been leased to
/// another client there meanwhile, and repair had told of the first vote.
#[test]
fn f4_what_repair_settles_over_a_lease_is_nobody_elses_word_while_it_runs() {
    let (mut a, mut b) = two(StreamKind::Queue, rules());
    assert!(
        b.receive(1, 1_000, 0).is_empty(),
        "its next request has another name than the first of a"
    );
    let dot = a.send(1);
    let (_, changes) = b.stream.store(&store_op(vec![envelope(dot, 1)]), BOUNDS, 0, true).unwrap();
    b.commit(changes);
    let first = a.receive(1, 1_000, 0)[0];
    let second = b.receive(1, 1_000, 500)[0];
    assert_eq!(a.settle(first, SettleAction::Ack, 900), SettleVote::Counted);
    let changes = b.stream.merge_settled(&a.stream.summary(900), 900);
    b.commit(changes);
    assert!(!b.stream.is_open(Q, dot));
    assert_eq!(b.settle(first, SettleAction::Ack, 901), SettleVote::Lacking);
    assert_eq!(b.settle(second, SettleAction::Ack, 901), SettleVote::Counted);
    assert_eq!(b.settle(first, SettleAction::Ack, 5_000), SettleVote::Counted);
}

#[test]
fn r36_of_another_set_of_readers_nothing_is_taken_for_settled() {
    let (a, mut b, dot) = one_has_settled();
    let mut told = a.stream.summary(3);
    told.set.0 = 9;
    assert!(b.stream.merge_settled(&told, 3).is_empty());
    // L1: another set under the same version is another set.
    let mut told = a.stream.summary(3);
    told.set.1 ^= 1;
    assert!(b.stream.merge_settled(&told, 3).is_empty());
    assert!(b.stream.is_open(Q, dot));
}

/// L1: should two sets ever stand under one version, a replica knows messages that its own set
/// never opened. That is no evidence that they are settled, whether they have a key or not.
#[test]
fn r36_two_sets_under_one_version_settle_nothing_for_each_other() {
    const OTHER: SubscriptionId = SubscriptionId([77; 16]);
    let (mut a, mut c) = two(StreamKind::Topic, rules());
    for (bench, id) in [(&mut a, S), (&mut c, OTHER)] {
        let mut set = SubscriptionSet { version: 1, ..SubscriptionSet::default() };
        set.filters.insert(id, Filter::default());
        let changes = bench.stream.put_set(1, &set, &|_| rules(), 0).unwrap();
        bench.commit(changes);
    }
    let minted = a.stream.mint(0);
    let keyed = Dot::Keyed(KeyedId([7; 16]));
    for (n, dot) in [(1, minted), (2, keyed)] {
        let mut sent = (*envelope(dot, n)).clone();
        (sent.header.set_version, sent.header.matched) = (1, vec![S]);
        let op = store_op(vec![Arc::new(sent)]);
        for bench in [&mut a, &mut c] {
            let (_, changes) = bench.stream.store(&op, BOUNDS, 0, true).unwrap();
            bench.commit(changes);
        }
        assert!(a.stream.is_open(S, dot) && c.stream.is_known(dot) && !c.stream.is_present(dot));
    }
    let theirs = c.stream.summary(1);
    assert_ne!(theirs.clone().digest(), a.stream.summary(1).digest());
    assert!(a.stream.merge_settled(&theirs, 1).is_empty());
    assert!(a.stream.is_open(S, minted), "known there, and open for nobody there");
    let facts = c.stream.keyed_facts(7, None, 9);
    assert_eq!(facts.len(), 1);
    assert!(a.stream.merge_keyed(theirs.set, &facts, 1).is_empty());
    assert!(a.stream.is_open(S, keyed), "its key is known there, and it is open for nobody there");
}

#[test]
fn f23_a_replica_takes_nothing_that_was_matched_on_a_newer_set() {
    let (mut a, mut b) = two(StreamKind::Topic, rules());
    let mut set = SubscriptionSet { version: 1, ..SubscriptionSet::default() };
    set.filters.insert(S, Filter::default());
    let changes = a.stream.put_set(1, &set, &|_| rules(), 0).unwrap();
    a.commit(changes);
    let dot = a.send_with(1, 0, |header| (header.set_version, header.matched) = (1, vec![S]));
    let kept = crate::message::envelope::Kept::from_bytes(a.messages.values().next().unwrap());
    let envelope = kept.unwrap().envelope;
    let op = store_op(vec![envelope.clone()]);
    assert_eq!(b.stream.store(&op, BOUNDS, 0, true).unwrap_err(), ReplicaRefusal::Behind);
    let repaired = [Repaired { envelope, open: vec![S], retained_from_ms: 0 }];
    assert!(b.stream.merge_messages(&repaired, 0).is_empty() && !b.stream.is_known(dot));
    // Once it has the set it takes the message, and the reader gets it.
    let changes = b.stream.merge_set(&set, &|_| rules(), 0);
    b.commit(changes);
    let changes = b.stream.merge_messages(&repaired, 0);
    b.commit(changes);
    assert_eq!(b.receive_by(S, 9, 1_000, 1).len(), 1);
    // An ack of a message that never came would speak for every reader: the replica does not vote.
    let (mut c, _) = two(StreamKind::Topic, rules());
    let changes = c.stream.merge_set(&set, &|_| rules(), 0);
    c.commit(changes);
    let got = a.receive_by(S, 9, 1_000, 1);
    assert_eq!(c.settle_by(S, got[0], SettleAction::Ack, 2), SettleVote::Lacking);
    assert!(!c.stream.is_known(dot));
}

#[test]
fn a_purge_of_what_a_topics_replica_lacks_waits_for_it() {
    let (mut a, _) = two(StreamKind::Topic, rules());
    let mut set = SubscriptionSet { version: 1, ..SubscriptionSet::default() };
    set.filters.insert(S, Filter::default());
    let changes = a.stream.merge_set(&set, &|_| rules(), 0);
    a.commit(changes);
    let missing = Dot::Minted { node: NodeId(2), boot: BOOT, seq: 1 };
    let purged = a.stream.purge(1, S, &DotSet::from_iter([missing]), 0);
    assert_eq!(purged.unwrap_err(), ReplicaRefusal::Behind);
}

#[test]
fn a_filled_hole_goes_back_to_its_place() {
    let (mut a, _) = two(StreamKind::Queue, rules());
    let dot = a.send(1);
    let place = *a.messages.keys().next().unwrap();
    assert_eq!(a.stream.pick(Q, 1, 0).len(), 1, "whoever opens it finds the hole");
    assert!(a.stream.note_hole(place));
    assert!(a.receive(1, 1_000, 1).is_empty());
    let repaired = [Repaired { envelope: envelope(dot, 1), open: vec![Q], retained_from_ms: 0 }];
    let changes = a.stream.merge_messages(&repaired, 2);
    a.commit(changes);
    assert_eq!((a.stream.count_holes(), a.receive(1, 1_000, 3).len()), (0, 1));
}

/// [R13] Found by seed 1218 of the simulation: a request for dead letters that met a damaged one kept it
/// from all later requests.
#[test]
fn r13_a_dead_letter_that_did_not_open_is_received_once_it_is_whole() {
    let (mut a, _) = two(StreamKind::Queue, rules());
    let dot = a.send(1);
    let place = *a.messages.keys().next().unwrap();
    let got = a.receive(1, 1_000, 1);
    let poison = SettleAction::Release { outcome: ReleaseOutcome::Poison, delay_ms: None };
    assert_eq!(a.settle(got[0], poison, 2), SettleVote::Counted);
    assert_eq!(a.stream.pick_dead(Q, 1).len(), 1, "whoever opens it finds the hole");
    assert!(a.stream.note_hole(place));
    assert!(a.stream.pick_dead(Q, 1).is_empty());
    let repaired = [Repaired { envelope: envelope(dot, 1), open: vec![Q], retained_from_ms: 0 }];
    let changes = a.stream.merge_messages(&repaired, 3);
    a.commit(changes);
    assert_eq!(a.stream.pick_dead(Q, 1), [(place, None)]);
}

/// [R13] The first message of a group reached this disk alone, and is damaged there.
#[test]
fn r13_a_hole_that_is_given_up_holds_nobody_back() {
    let (mut a, _) = two(StreamKind::Queue, Rules { is_grouped: true, ..rules() });
    let group = Some(GroupHash([1; 16]));
    for n in 1..=2 {
        let header = Header { group, ..head(a.stream.mint(0), n) };
        let op = store_op(vec![sealed(header)]);
        let (_, changes) = a.stream.store(&op, BOUNDS, 0, true).unwrap();
        a.commit(changes);
    }
    let [first, second] = *a.messages.keys().copied().collect::<Vec<_>>() else { panic!() };
    assert_eq!(a.stream.pick(Q, 2, 0).len(), 1, "the second waits for the first");
    assert!(a.stream.note_hole(first));
    let other = DotSet::from_iter([second.1]);
    assert_eq!(a.stream.give_up_holes(&other, 0), (0, vec![]), "it is whole");
    let holes = a.stream.holes();
    let (given_up, changes) = a.stream.give_up_holes(&holes, 0);
    a.commit(changes);
    assert_eq!((given_up, a.stream.count_holes(), a.stream.count()), (1, 0, 1));
    assert_eq!(a.stream.pick(Q, 2, 0)[0].0, second);
}

#[test]
fn what_is_purged_during_a_sweep_is_for_the_next_one() {
    let mut a = Bench::new();
    let dots = [a.send(1), a.send(2)];
    let places: Vec<Place> = a.messages.keys().copied().collect();
    let purge = |a: &mut Bench, dot: Dot| {
        let (_, changes) = a.stream.purge(1, Q, &DotSet::from_iter([dot]), 0).unwrap();
        a.commit(changes);
    };
    purge(&mut a, dots[1]);
    let all = a.stream.to_sweep(Q);
    // The sweep has passed the first message when that is purged, too.
    purge(&mut a, dots[0]);
    let mut changes = a.stream.sweep(Q, &places[1..]);
    changes.extend(a.stream.swept(Q, &all));
    a.commit(changes);
    assert_eq!(a.stream.unswept(), [Q]);
    a.restart(Boot(2), 1);
    assert_eq!(a.stream.count(), 0, "what was purged stays purged");
}

#[test]
fn repair_brings_a_missed_failure_and_the_message_is_declared_dead() {
    let rules = Rules { max_failures: 1, ..rules() };
    let (mut a, mut b) = two(StreamKind::Queue, rules);
    let dot = a.send(1);
    let (_, changes) = b.stream.store(&store_op(vec![envelope(dot, 1)]), BOUNDS, 0, true).unwrap();
    b.commit(changes);
    // The lease lapses at one replica alone.
    a.receive(1, 1_000, 0);
    a.stream.wake(Q, 2_000);
    let ask = |purpose, counter, failures| LeaseOp {
        header: header(1),
        reader: Q,
        requester: RequesterId([8; 16]),
        holder: "bob".into(),
        purpose,
        counter,
        duration_ms: 1_000,
        dots: vec![LeaseDot::bare((head(dot, 1).hlc, dot))],
        failures,
    };
    let (votes, _) = a.stream.lease(&ask(Purpose::Deliver, 5, vec![]), 2_000, 0).unwrap();
    assert_eq!(votes, [LeaseVote::Exhausted { failures: (0, 1) }]);
    // B missed the failure, and has just granted a lease. Told of it, B knows once the lease is given back.
    let got = b.receive(1, 1_000, 2_000);
    b.stream.raise_failures(Q, dot, (0, 1));
    b.settle(got[0], SettleAction::Withdraw, 2_001);
    assert_eq!(b.stream.doomed(Q, 9).len(), 1);
    // A replica that has not heard of the failure yet believes the one that asks to bury.
    let (mut c, _) = two(StreamKind::Queue, rules);
    let (_, changes) = c.stream.store(&store_op(vec![envelope(dot, 1)]), BOUNDS, 0, true).unwrap();
    c.commit(changes);
    let (votes, _) = c.stream.lease(&ask(Purpose::Bury, 5, vec![(0, 0)]), 2_000, 0).unwrap();
    assert_eq!(votes, [LeaseVote::NotFit { due_in_ms: 0 }]);
    let (votes, _) = c.stream.lease(&ask(Purpose::Bury, 6, vec![(0, 1)]), 2_000, 0).unwrap();
    assert_eq!(votes, [LeaseVote::Granted { receive_count: 0, failure_count: 1 }]);
}

/// A third replica is catching up: a message on its way to it is settled meanwhile, and forgotten by the
/// others, as the third one does not have it.
#[test]
fn f1_what_was_on_its_way_when_all_called_it_settled_does_not_come_back() {
    let (mut a, mut c) = two(StreamKind::Queue, rules());
    let (id, now_ms) = (KeyedId([7; 16]), 5_000);
    let envelope = envelope(Dot::Keyed(id), 1);
    let window = envelope.header.dedup.unwrap();
    let (_, changes) = a.stream.store(&store_op(vec![envelope.clone()]), BOUNDS, 0, true).unwrap();
    a.commit(changes);
    let late =
        Repaired { envelope, open: a.stream.open_for_whom(Dot::Keyed(id)), retained_from_ms: 0 };
    let got = a.receive(1, 1_000, 1);
    a.settle(got[0], SettleAction::Ack, 2);
    assert_eq!(a.stream.retirable(now_ms, 0, 9), [id]);
    assert_eq!(a.stream.retirable(now_ms, now_ms, 9), [], "a request may still be on its way");
    assert_eq!(c.stream.are_over(&[(id, window)], now_ms), [true]);
    let changes = a.stream.retire(&[id], now_ms);
    a.commit(changes);
    let changes = c.stream.merge_messages(std::slice::from_ref(&late), now_ms + 9_000);
    c.commit(changes);
    let told = c.stream.keyed_facts(7, None, 9);
    assert!(a.stream.lacks_keyed(&told).is_empty(), "{told:?}");
    // Long after that no copy is on its way any more.
    assert!(!c.stream.merge_messages(&[late], now_ms + 60_000).is_empty());
}

#[test]
fn r24_what_is_known_of_an_idle_stream_is_taken_over_at_once() {
    let (mut a, mut b) = two(StreamKind::Queue, rules());
    assert!(a.stream.idle(0).is_some_and(|idle| idle.is_unused()));
    let dot = a.send(1);
    assert_eq!(a.stream.idle(0), None, "a message is here");
    let got = a.receive(1, 1_000, 0);
    a.settle_by(Q, got[0], SettleAction::Ack, 1);
    let idle = a.stream.idle(1).unwrap();
    let changes = b.stream.merge_idle(&idle, 1).unwrap();
    b.commit(changes);
    b.restart(Boot(2), 1);
    assert!(b.stream.is_known(dot) && b.stream.next_counter(Q) > got[0].counter);
    assert_eq!(b.stream.summary(1).digest(), a.stream.summary(1).digest());
    b.send(2);
    assert_eq!(b.stream.merge_idle(&idle, 1), None, "something is here");
}

/// A lease request with the payload is still on its way when the other replicas forget the settled message.
#[test]
fn f1_a_late_lease_request_does_not_bring_back_a_message_that_was_reported_as_over() {
    let mut bench = Bench::new();
    let envelope = envelope(Dot::Keyed(KeyedId([7; 16])), 1);
    let place = (envelope.header.hlc, envelope.header.dot);
    assert_eq!(
        bench.stream.are_over(&[(KeyedId([7; 16]), envelope.header.dedup.unwrap())], 5_000),
        [true]
    );
    let late = LeaseOp {
        header: header(1),
        reader: Q,
        requester: RequesterId([8; 16]),
        holder: "bob".into(),
        purpose: Purpose::Deliver,
        counter: 1,
        duration_ms: 1_000,
        dots: vec![LeaseDot { envelope: Some(envelope), ..LeaseDot::bare(place) }],
        failures: Vec::new(),
    };
    let (votes, _) = bench.stream.lease(&late, 6_000, 6_000).unwrap();
    assert_eq!(votes, [LeaseVote::NeedsPayload]);
    assert!(!bench.stream.is_known(place.1));
}
