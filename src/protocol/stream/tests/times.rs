//! Delay, time to live and retention of a message that was stored elsewhere before it came here.
use super::bench::*;
use crate::lease::Hold;
use crate::message::envelope::{Header, Kept};
use crate::op::{LeaseDot, LeaseOp, LeaseVote, Purpose};
use crate::stream::*;

const HOUR_MS: u64 = 3_600_000;
const NOW_MS: u64 = 100 * HOUR_MS;
const DOT: Dot = Dot::Minted { node: NodeId(2), boot: BOOT, seq: 1 };

/// A replica that has got a message of that age by repair.
fn brought(age_ms: u64, edit: impl FnOnce(&mut Header)) -> (Bench, Place) {
    let mut bench = Bench::new();
    let mut header = head(DOT, 1);
    edit(&mut header);
    let place = (header.hlc, DOT);
    let repaired = [Repaired { envelope: sealed(header), open: vec![Q], age_ms }];
    let changes = bench.stream.merge_messages(&repaired, NOW_MS);
    bench.commit(changes);
    (bench, place)
}

#[test]
fn f11_of_one_report_a_fiftieth_and_a_second_do_not_count_for_a_delay() {
    let (mut bench, place) = brought(10 * HOUR_MS, |header| header.delay_ms = 12 * HOUR_MS);
    let due_ms = NOW_MS + 2 * HOUR_MS + HOUR_MS / 5 + 1_000;
    let mut standing = |now_ms| {
        bench.stream.wake(Q, now_ms);
        bench.stream.standing(Q, place, now_ms)
    };
    assert_eq!(standing(due_ms - 1), Standing::Delayed);
    assert_eq!(standing(due_ms), Standing::Ready);
    // A reported age of less than a second does not count.
    let (bench, place) = brought(900, |header| header.delay_ms = 1_000);
    assert_eq!(bench.stream.standing(Q, place, NOW_MS + 999), Standing::Delayed);
}

#[test]
fn r22_ttl_and_retention_go_on_in_full_over_a_restart() {
    let (mut bench, place) = brought(10 * HOUR_MS, |header| header.ttl_ms = 12 * HOUR_MS);
    let end_ms = NOW_MS + 2 * HOUR_MS;
    assert_eq!(bench.stream.standing(Q, place, end_ms - 1), Standing::Ready);
    assert_eq!(bench.stream.standing(Q, place, end_ms), Standing::Expired);
    bench.restart(Boot(2), NOW_MS);
    assert_eq!(bench.stream.standing(Q, place, end_ms), Standing::Expired);
    let kept = Kept::from_bytes(&bench.messages[&place]).unwrap();
    assert_eq!(kept.ends_ms(20 * HOUR_MS), end_ms);
    // What is over stays over, even if the message is older than this replica's clock.
    let (bench, place) = brought(NOW_MS * 2, |header| header.ttl_ms = HOUR_MS);
    assert_eq!(bench.stream.standing(Q, place, NOW_MS), Standing::Expired);
}

#[test]
fn r22_the_payload_of_a_lease_brings_its_age_along() {
    let mut bench = Bench::new();
    let header = Header { delay_ms: HOUR_MS, ..head(DOT, 1) };
    let (place, envelope) = ((header.hlc, DOT), Some(sealed(header)));
    let dot = |age_ms| LeaseDot { place, envelope, age_ms, content_mac: None, open: Vec::new() };
    let op = LeaseOp {
        header: super::bench::header(1),
        reader: Q,
        requester: tertulia_base::ids::RequesterId([1; 16]),
        holder: "bob".into(),
        purpose: Purpose::Deliver,
        counter: 1,
        duration_ms: 1_000,
        dots: vec![dot(2 * HOUR_MS)],
        failures: vec![(0, 0)],
    };
    let (votes, _) = bench.stream.lease(&op, NOW_MS, NOW_MS).unwrap();
    assert!(matches!(votes[0], LeaseVote::Granted { .. }), "{votes:?}");
}

#[test]
fn what_others_have_under_lease_is_left_alone_and_comes_back() {
    let mut bench = Bench::new();
    let (first, second) = (bench.send(1), bench.send(2));
    let place = *bench.messages.keys().next().unwrap();
    let attempt = Attempt {
        place,
        counter: 7,
        requester: tertulia_base::ids::RequesterId([9; 16]),
        receive_count: 1,
        failure_count: 0,
        hold: Hold::Leased { until_ms: 60_000 },
        death: None,
        redrives: 0,
        redriven_ms: 0,
    };
    let theirs = Leases { top: 7, now_ms: 500, attempts: vec![attempt] };
    bench.stream.leave_to_others(Q, &theirs, 2_000, 10);
    let mut heads = |now_ms| {
        let picked = bench.stream.pick(Q, 2, now_ms);
        picked.into_iter().map(|(place, _)| place.1).collect::<Vec<_>>()
    };
    assert_eq!(heads(20), [second]);
    // Another message is set aside meanwhile, after the time of the first is over.
    bench.stream.set_aside(Q, (place.0, second), 9_000, 3_000);
    assert_eq!(bench.stream.wake(Q, 3_000), 1);
    assert_eq!(bench.stream.pick(Q, 2, 3_000)[0].0.1, first);
}
