//! Copies whose names are hashes: which of them are the same, and when they are forgotten [F17].

use super::*;
use crate::crdt::dot::KeyedId;
use crate::message::envelope::{Envelope, Original};
use tertulia_base::ids::Generation;

const ID: KeyedId = KeyedId([7; 16]);

fn copy(sent_ms: u64) -> Arc<Envelope> {
    let mut envelope = (*envelope(Dot::Keyed(ID), sent_ms)).clone();
    let (stream, reader) = (Generation([1; 16]), SubscriptionId([2; 16]));
    let dot = Dot::Keyed(KeyedId([3; 16]));
    envelope.original = Some(Arc::new(Original { stream, reader, dot, is_dead_letter: false }));
    envelope.header.dedup = None;
    Arc::new(envelope)
}

impl Bench {
    fn ack(&mut self, now_ms: u64) {
        let got = self.receive(1, 1_000, now_ms);
        assert_eq!(self.settle(got[0], SettleAction::Ack, now_ms), SettleVote::Counted);
    }
}

#[test]
fn f17_a_copy_is_the_same_however_late_it_is_made_again() {
    let mut bench = Bench::new();
    assert_eq!(bench.bring(copy(1), 0), StoreVote::Stored);
    bench.ack(30);
    bench.restart(Boot(2), 40);
    for now_ms in [50, 9 * BOUNDS.dedup_ms, 900_000] {
        assert_eq!(bench.bring(copy(1), now_ms), StoreVote::Known);
        assert_eq!(bench.bring(copy(now_ms), now_ms), StoreVote::Known, "by another stamp");
    }
    assert!(bench.is_clean());
}

#[test]
fn f1_what_is_said_of_a_message_is_not_said_of_the_next_one_by_its_key() {
    let (mut bench, now_ms) = (Bench::new(), BOUNDS.dedup_ms);
    bench.bring(keyed(7, 1, 0), 0);
    let first = bench.receive(1, 9 * now_ms, 0)[0];
    assert_eq!(bench.settle(first, SettleAction::Ack, 1), SettleVote::Counted);
    assert_eq!(bench.bring(keyed(7, 1, now_ms), now_ms), StoreVote::Stored);
    assert_eq!(bench.settle(first, SettleAction::Remove, now_ms), SettleVote::Counted);
    assert_eq!(bench.settle(first, SettleAction::Ack, now_ms), SettleVote::Counted);
    bench.restart(Boot(2), now_ms);
    assert_eq!(bench.receive(1, 9, now_ms)[0].receive_count, 1, "the next one is there");
}

#[test]
fn f17_a_copy_is_forgotten_when_its_original_was_found_to_be_over_twice() {
    let mut bench = Bench::new();
    bench.bring(copy(0), 0);
    assert_eq!(bench.stream.ended_copies(None, 90_000), (vec![], None), "it is here still");
    bench.ack(1);
    assert_eq!(bench.stream.ended_copies(None, 59_999), (vec![], None), "it is young");
    let asked = |bench: &Bench, now_ms| bench.stream.ended_copies(None, now_ms).0.len();
    assert_eq!(asked(&bench, 60_000), 1);
    let mut told = |is_over, now_ms| {
        let over = bench.stream.note_originals(&[(ID, is_over)], now_ms);
        (over.len(), asked(&bench, now_ms))
    };
    assert_eq!(told(false, 60_000), (0, 1));
    assert_eq!(told(true, 61_000), (0, 0), "what was on its way may still come");
    assert_eq!(told(false, 77_000), (0, 1), "it came");
    assert_eq!(told(true, 80_000), (0, 0));
    assert_eq!(told(true, 94_999), (0, 0));
    assert_eq!(told(true, 95_000), (1, 1));
    let changes = bench.stream.retire(&[ID], 95_000);
    bench.commit(changes);
    assert!(bench.identities.is_empty());
    assert_eq!(bench.stream.ended_copies(None, 500_000), (vec![], None));
}

#[test]
fn f17_a_source_says_of_each_message_whether_its_reader_is_done_with_it() {
    let mut bench = Bench::new();
    let dots = [bench.send(1), bench.send(2)];
    bench.ack(3);
    assert_eq!(bench.stream.have_left(Q, &dots), vec![true, false]);
    assert_eq!(bench.stream.have_left(SubscriptionId([9; 16]), &dots), vec![true, true]);
}
