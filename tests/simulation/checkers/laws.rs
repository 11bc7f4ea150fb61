//! Tests of `common::check::laws`.

use crate::common::check::laws::*;
use crate::common::check::{Line, Op, Outcome};

const TERMS: Terms = Terms { early_per_mille: 0, drain_ns: 60_000_000_000 };
const SECOND: u64 = 1_000_000_000;

fn line(op: Op, from: u64, to: u64, outcome: Outcome) -> Line {
    let mut line = Line::open(op, 0, from, "a");
    line.queue = Some("q".into());
    line.returned_ns = (to > 0).then_some(to);
    line.outcome = outcome;
    line
}

fn sent() -> Line {
    line(Op::Send, 1, 2, Outcome::Stored)
}

fn got(from: u64, to: u64, fence: i64) -> Line {
    let mut line = line(Op::Receive, from, to, Outcome::Delivered);
    (line.fence, line.lease_ms, line.id) = (Some(fence), Some(1_000), Some("1".into()));
    line
}

fn of(mut line: Line, fence: i64) -> Line {
    line.fence = Some(fence);
    line
}

fn acked(from: u64, to: u64, fence: i64) -> Line {
    of(line(Op::Ack, from, to, Outcome::Done), fence)
}

fn drained() -> Line {
    line(Op::Drain, 100 * SECOND, 101 * SECOND, Outcome::Done)
}

fn wrong(lines: &[Line]) -> Vec<&'static str> {
    judge(lines, TERMS).wrong().into_iter().map(|(name, _)| name).collect()
}

#[test]
fn a_good_story_breaks_no_law() {
    let lines =
        [sent(), got(3, 4, 1), got(SECOND + 5, SECOND + 6, 2), acked(SECOND + 7, SECOND + 8, 2)];
    let mut lines = lines.to_vec();
    lines.push(drained());
    assert_eq!(wrong(&lines), [""; 0]);
    let counts = judge(&lines, TERMS).counts;
    assert_eq!((counts.sent, counts.delivered, counts.acked, counts.holds), (1, 2, 1, 2));
}

#[test]
fn each_law_objects_to_what_breaks_it() {
    assert_eq!(wrong(&[sent(), drained()]), ["lost"]);
    assert_eq!(wrong(&[got(3, 4, 1)]), ["unexpected"]);
    let refused = line(Op::Send, 1, 2, Outcome::NotStored);
    assert_eq!(wrong(&[refused, got(3, 4, 1)]), ["refused_but_came"]);
    let back = [sent(), got(3, 4, 1), acked(5, 6, 1), got(7, 8, 2), drained()];
    assert_eq!(wrong(&back), ["back_after_ack"]);
    let racing = [sent(), got(3, 4, 1), acked(5, 8, 1), got(7, 9, 2), drained()];
    assert_eq!(wrong(&racing), [""; 0], "that receive began before the answer");
    let second = got(2 * SECOND, 2 * SECOND + 1, 1);
    let ack = acked(2 * SECOND + 2, 2 * SECOND + 3, 1);
    assert_eq!(wrong(&[sent(), got(3, 4, 2), second, ack, drained()]), ["fence_fell"]);
    let lost = of(line(Op::Ack, 5, 6, Outcome::Lost), 1);
    assert_eq!(wrong(&[sent(), got(3, 4, 1), lost, drained()]), ["unaccounted"]);
    let ack = acked(5, 6, 1);
    assert_eq!(wrong(&[sent(), got(3, 4, 1), ack.clone()]), ["not_drained"]);
    let late = line(Op::Drain, SECOND, 62 * SECOND, Outcome::Done);
    assert_eq!(wrong(&[sent(), got(3, 4, 1), ack, late]), ["not_drained"]);
}

#[test]
fn a_keyed_send_is_one_message() {
    let mut keyed = sent();
    keyed.key = Some("k".into());
    let mut other = got(5, 6, 1);
    other.id = Some("2".into());
    let (first, second) = (acked(7, 8, 1), acked(9, 10, 1));
    // Both leases are of fence 1; only the ids tell the messages apart.
    let mut lines = vec![keyed.clone(), keyed, got(5, 6, 1), other, first, second, drained()];
    assert!(wrong(&lines).contains(&"doubled"));
    lines[0].key = None;
    lines[1].key = None;
    assert!(!wrong(&lines).contains(&"doubled"));
    assert_eq!(judge(&lines, TERMS).counts.duplicated, 1);
}

#[test]
fn c_lease_two_may_not_hold_one_message() {
    let two = |second: Line| {
        let ack = acked(second.returned_ns.unwrap() + 1, second.returned_ns.unwrap() + 2, 2);
        wrong(&[sent(), got(3, 4, 1), second, ack, drained()])
    };
    assert_eq!(two(got(SECOND / 2, SECOND / 2 + 1, 2)), ["held_twice"]);
    assert_eq!(two(got(SECOND / 2, SECOND + 4, 2)), [""; 0], "the first may be over by then");
    let released = of(line(Op::Release, 5, 0, Outcome::Unknown), 1);
    let second = got(SECOND / 2, SECOND / 2 + 1, 2);
    let ack = acked(SECOND, SECOND + 1, 2);
    let given = [sent(), got(3, 4, 1), released, second, ack.clone(), drained()];
    assert_eq!(wrong(&given), [""; 0]);
    let mut extended = of(line(Op::Extend, 5, 6, Outcome::Done), 1);
    extended.lease_ms = Some(10_000);
    let second = got(2 * SECOND, 2 * SECOND + 1, 2);
    let ack = acked(3 * SECOND, 3 * SECOND + 1, 2);
    let lines = [sent(), got(3, 4, 1), extended.clone(), second, ack, drained()];
    assert_eq!(wrong(&lines), ["held_twice"]);
    extended.outcome = Outcome::Unknown;
    let mut lines = lines.to_vec();
    lines[2] = extended;
    assert_eq!(wrong(&lines), [""; 0]);
}

#[test]
fn what_a_receive_settles_is_given_once() {
    let take = |from: u64, fence: i64| {
        let mut take = line(Op::Take, from, from + 3, Outcome::Delivered);
        (take.fence, take.id) = (Some(fence), Some("1".into()));
        take
    };
    assert_eq!(wrong(&[sent(), take(3, 1), drained()]), [""; 0]);
    assert_eq!(wrong(&[sent(), take(3, 1), take(4, 2), drained()]), ["taken_twice"]);
    let back = [sent(), take(3, 1), got(7, 8, 2), drained()];
    assert_eq!(wrong(&back), ["back_after_ack"]);
    let mut unseen = line(Op::Take, 3, 0, Outcome::Unknown);
    unseen.message = String::new();
    assert_eq!(wrong(&[sent(), unseen.clone(), drained()]), [""; 0], "it may have had it");
    let mut second = sent();
    second.message = "b".into();
    assert_eq!(wrong(&[sent(), second, unseen, drained()]), ["lost"], "it had one at most");
}

#[test]
fn what_was_purged_is_gone() {
    let purge = line(Op::Purge, 3, 4, Outcome::Done);
    assert_eq!(wrong(&[sent(), purge.clone(), drained()]), [""; 0]);
    let again = line(Op::Send, 5, 6, Outcome::Stored);
    assert_eq!(wrong(&[sent(), purge.clone(), again, drained()]), ["lost"], "its key is free");
    assert_eq!(wrong(&[sent(), purge, got(5, 6, 1), drained()]), ["back_after_purge"]);
    let mut mortal = sent();
    mortal.ttl_ms = Some(1);
    assert_eq!(wrong(&[mortal, drained()]), [""; 0]);
}
