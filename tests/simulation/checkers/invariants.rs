//! Tests of `common::check::invariants`.

use common::check::invariants::*;
use common::check::{Line, Op, Outcome};

const BOUNDS: Bounds = Bounds { early_expiry_per_mille: 0, drain_ns: 60_000_000_000 };
const SECOND_NS: u64 = 1_000_000_000;

fn line(op: Op, from: u64, to: u64, outcome: Outcome) -> Line {
    let mut line = Line::pending(op, 0, from, "a");
    line.queue = Some("q".into());
    line.returned_ns = (to > 0).then_some(to);
    line.outcome = outcome;
    line
}

fn sent() -> Line {
    line(Op::Send, 1, 2, Outcome::Stored)
}

fn received(from: u64, to: u64, fence: i64) -> Line {
    let mut line = line(Op::Receive, from, to, Outcome::Delivered);
    line.fence = Some(fence);
    line.lease_ms = Some(1_000);
    line.id = Some("1".into());
    line
}

fn with_fence(mut line: Line, fence: i64) -> Line {
    line.fence = Some(fence);
    line
}

fn acked(from: u64, to: u64, fence: i64) -> Line {
    with_fence(line(Op::Ack, from, to, Outcome::Done), fence)
}

fn drained() -> Line {
    line(Op::Drain, 100 * SECOND_NS, 101 * SECOND_NS, Outcome::Done)
}

fn violations(lines: &[Line]) -> Vec<&'static str> {
    check(lines, BOUNDS).violations().into_iter().map(|(name, _)| name).collect()
}

#[test]
fn valid_history_has_no_violations() {
    let lines = [
        sent(),
        received(3, 4, 1),
        received(SECOND_NS + 5, SECOND_NS + 6, 2),
        acked(SECOND_NS + 7, SECOND_NS + 8, 2),
    ];
    let mut lines = lines.to_vec();
    lines.push(drained());
    assert_eq!(violations(&lines), [""; 0]);
    let counts = check(&lines, BOUNDS).counts;
    assert_eq!((counts.sent, counts.delivered, counts.acked, counts.lease_intervals), (1, 2, 1, 2));
}

#[test]
fn each_violation_is_detected() {
    assert_eq!(violations(&[sent(), drained()]), ["lost"]);
    assert_eq!(violations(&[received(3, 4, 1)]), ["unexpected"]);
    let rejected = line(Op::Send, 1, 2, Outcome::NotStored);
    assert_eq!(violations(&[rejected, received(3, 4, 1)]), ["delivered_after_rejection"]);
    let redelivered = [sent(), received(3, 4, 1), acked(5, 6, 1), received(7, 8, 2), drained()];
    assert_eq!(violations(&redelivered), ["delivered_after_ack"]);
    let racing = [sent(), received(3, 4, 1), acked(5, 8, 1), received(7, 9, 2), drained()];
    assert_eq!(violations(&racing), [""; 0], "the receive started before the ack returned");
    let second = received(2 * SECOND_NS, 2 * SECOND_NS + 1, 1);
    let ack = acked(2 * SECOND_NS + 2, 2 * SECOND_NS + 3, 1);
    assert_eq!(
        violations(&[sent(), received(3, 4, 2), second, ack, drained()]),
        ["fence_regressed"]
    );
    let lost = with_fence(line(Op::Ack, 5, 6, Outcome::Lost), 1);
    assert_eq!(violations(&[sent(), received(3, 4, 1), lost, drained()]), ["unaccounted"]);
    let ack = acked(5, 6, 1);
    assert_eq!(violations(&[sent(), received(3, 4, 1), ack.clone()]), ["not_drained"]);
    let late = line(Op::Drain, SECOND_NS, 62 * SECOND_NS, Outcome::Done);
    assert_eq!(violations(&[sent(), received(3, 4, 1), ack, late]), ["not_drained"]);
}

#[test]
fn keyed_send_creates_one_message() {
    let mut keyed = sent();
    keyed.key = Some("k".into());
    let mut other = received(5, 6, 1);
    other.id = Some("2".into());
    let first = acked(7, 8, 1);
    let second = acked(9, 10, 1);
    // Both leases have fencing token 1, so only the ids distinguish the messages.
    let mut lines = vec![keyed.clone(), keyed, received(5, 6, 1), other, first, second, drained()];
    assert!(violations(&lines).contains(&"dedup_failed"));
    lines[0].key = None;
    lines[1].key = None;
    assert!(!violations(&lines).contains(&"dedup_failed"));
    assert_eq!(check(&lines, BOUNDS).counts.duplicated, 1);
}

#[test]
fn overlapping_leases_are_detected() {
    let check_second_lease = |second: Line| {
        let ack = acked(second.returned_ns.unwrap() + 1, second.returned_ns.unwrap() + 2, 2);
        violations(&[sent(), received(3, 4, 1), second, ack, drained()])
    };
    assert_eq!(
        check_second_lease(received(SECOND_NS / 2, SECOND_NS / 2 + 1, 2)),
        ["overlapping_leases"]
    );
    assert_eq!(
        check_second_lease(received(SECOND_NS / 2, SECOND_NS + 4, 2)),
        [""; 0],
        "the first lease may have expired by then"
    );
    let released = with_fence(line(Op::Release, 5, 0, Outcome::Unknown), 1);
    let second = received(SECOND_NS / 2, SECOND_NS / 2 + 1, 2);
    let ack = acked(SECOND_NS, SECOND_NS + 1, 2);
    let after_release = [sent(), received(3, 4, 1), released, second, ack.clone(), drained()];
    assert_eq!(violations(&after_release), [""; 0]);
    let mut extended = with_fence(line(Op::Extend, 5, 6, Outcome::Done), 1);
    extended.lease_ms = Some(10_000);
    let second = received(2 * SECOND_NS, 2 * SECOND_NS + 1, 2);
    let ack = acked(3 * SECOND_NS, 3 * SECOND_NS + 1, 2);
    let lines = [sent(), received(3, 4, 1), extended.clone(), second, ack, drained()];
    assert_eq!(violations(&lines), ["overlapping_leases"]);
    extended.outcome = Outcome::Unknown;
    let mut lines = lines.to_vec();
    lines[2] = extended;
    assert_eq!(violations(&lines), [""; 0]);
}

#[test]
fn auto_ack_delivers_at_most_once() {
    let auto_ack = |from: u64, fence: i64| {
        let mut auto_ack = line(Op::AutoAck, from, from + 3, Outcome::Delivered);
        auto_ack.fence = Some(fence);
        auto_ack.id = Some("1".into());
        auto_ack
    };
    assert_eq!(violations(&[sent(), auto_ack(3, 1), drained()]), [""; 0]);
    assert_eq!(
        violations(&[sent(), auto_ack(3, 1), auto_ack(4, 2), drained()]),
        ["auto_acked_twice"]
    );
    let redelivered = [sent(), auto_ack(3, 1), received(7, 8, 2), drained()];
    assert_eq!(violations(&redelivered), ["delivered_after_ack"]);
    let mut unknown = line(Op::AutoAck, 3, 0, Outcome::Unknown);
    unknown.message = String::new();
    assert_eq!(
        violations(&[sent(), unknown.clone(), drained()]),
        [""; 0],
        "the lost response may have contained the message"
    );
    let mut second = sent();
    second.message = "b".into();
    assert_eq!(
        violations(&[sent(), second, unknown, drained()]),
        ["lost"],
        "the lost response contained at most one message"
    );
}

#[test]
fn purged_message_must_not_be_delivered() {
    let purge = line(Op::Purge, 3, 4, Outcome::Done);
    assert_eq!(violations(&[sent(), purge.clone(), drained()]), [""; 0]);
    let resend = line(Op::Send, 5, 6, Outcome::Stored);
    assert_eq!(
        violations(&[sent(), purge.clone(), resend, drained()]),
        ["lost"],
        "the purge freed the key"
    );
    assert_eq!(
        violations(&[sent(), purge, received(5, 6, 1), drained()]),
        ["delivered_after_purge"]
    );
    let mut with_ttl = sent();
    with_ttl.ttl_ms = Some(1);
    assert_eq!(violations(&[with_ttl, drained()]), [""; 0]);
}
