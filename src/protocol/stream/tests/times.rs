//! Delays, TTLs and retention across copies, reboots and steps of the clock [F11].

use super::bench::*;
use crate::lease::Hold;
use crate::message::envelope::{Header, Kept};
use crate::stream::*;
use crate::time::{ClockOffset, SKEW_MS};

const HOUR_MS: u64 = 3_600_000;
const SKEW: u64 = SKEW_MS.unsigned_abs();
/// When the messages are sent, on the cluster clock.
const SENT_MS: u64 = 1_000 * HOUR_MS;
const DOT: Dot = Dot::Minted { node: NodeId(2), boot: BOOT, seq: 1 };

/// A message with a delay of 12 hours and a TTL of 20.
fn header() -> Header {
    Header { delay_ms: 12 * HOUR_MS, ttl_ms: 20 * HOUR_MS, ..head(DOT, SENT_MS) }
}

impl Bench {
    /// The state of the message at a reading of the service clock, `age_ms` after its send by the cluster clock.
    fn state(&mut self, now_ms: u64, age_ms: i64) -> Standing {
        let wall_ms = SENT_MS.saturating_add_signed(age_ms);
        self.stream.set_clock(ClockOffset::between(now_ms, wall_ms), now_ms);
        self.stream.wake(Q, now_ms);
        let standing = self.stream.standing(Q, (header().hlc, DOT), now_ms);
        assert_eq!(self.stream.counts(Q).delayed, u64::from(standing == Standing::Delayed));
        assert_eq!(self.stream.has_doomed(Q), standing == Standing::Expired);
        standing
    }

    fn retained_until_ms(&self, retention_ms: u64) -> u64 {
        let kept = Kept::from_bytes(self.messages.values().next().unwrap()).unwrap();
        self.stream.expires_ms(Q, &kept, retention_ms)
    }
}

/// A replica that stores the message when it is sent, at 0 on its service clock.
fn witness(header: Header) -> Bench {
    let mut bench = Bench::new();
    bench.state(0, 0);
    bench.bring(sealed(header), 0);
    bench
}

fn hours(count: i64) -> i64 {
    count * HOUR_MS.cast_signed()
}

#[test]
fn f11_a_new_node_keeps_the_deadlines_of_a_message_that_is_older_than_it() {
    let mut bench = Bench::new();
    bench.state(0, hours(10));
    let changes = bench.stream.merge_messages(
        &[Repaired { envelope: sealed(header()), open: vec![Q], retained_from_ms: 0 }],
        0,
    );
    bench.commit(changes);
    assert_eq!(bench.retained_until_ms(HOUR_MS), 3 * HOUR_MS + SKEW);
    assert_eq!(bench.state(2 * HOUR_MS, hours(12)), Standing::Delayed);
    assert_eq!(bench.state(2 * HOUR_MS + SKEW, hours(12) + SKEW_MS), Standing::Ready);
    assert_eq!(bench.state(10 * HOUR_MS + SKEW, hours(20) + SKEW_MS), Standing::Expired);
}

#[test]
fn f11_a_step_of_the_clock_does_not_shorten_the_retention_of_later_copies() {
    let mut old = witness(Header { ttl_ms: 0, ..header() });
    old.state(HOUR_MS, hours(900));
    let kept = Kept::from_bytes(old.messages.values().next().unwrap()).unwrap();
    let retained_from_ms = old.stream.retained_from_ms(&kept);
    let mut new = Bench::new();
    new.state(0, hours(900));
    let copy = Repaired { envelope: kept.envelope, open: vec![Q], retained_from_ms };
    let changes = new.stream.merge_messages(&[copy], 0);
    new.commit(changes);
    assert_eq!(new.retained_until_ms(HOUR_MS), old.retained_until_ms(HOUR_MS) - HOUR_MS);
}

#[test]
fn f11_the_time_for_which_a_machine_was_off_counts_for_delays_and_ttls() {
    let mut bench = witness(header());
    bench.restart(Boot(2), 5);
    assert_eq!(bench.state(5, hours(11)), Standing::Delayed);
    assert_eq!(bench.state(5, hours(13)), Standing::Ready);
    assert_eq!(bench.state(5, hours(21)), Standing::Expired);
}

#[test]
fn f11_a_clock_that_is_set_back_postpones_nothing() {
    let mut bench = witness(header());
    assert_eq!(bench.state(12 * HOUR_MS - 1, hours(-900)), Standing::Delayed);
    assert_eq!(bench.state(12 * HOUR_MS, hours(-900)), Standing::Ready);
    assert_eq!(bench.state(20 * HOUR_MS, hours(-900)), Standing::Expired);
}

#[test]
fn f11_deadlines_recover_when_a_clock_that_was_ahead_is_corrected() {
    let mut bench = witness(header());
    assert_eq!(bench.state(1, hours(900)), Standing::Expired);
    assert_eq!(bench.state(2, 2), Standing::Delayed);
    assert_eq!(bench.state(20 * HOUR_MS, hours(20)), Standing::Expired);
}

#[test]
fn f11_no_step_of_the_clock_shortens_the_retention_of_a_message_or_a_dead_letter() {
    let mut bench = witness(head(DOT, SENT_MS));
    bench.state(1, hours(90_000));
    assert_eq!(bench.retained_until_ms(HOUR_MS), HOUR_MS);
    bench.stream.set_clock(ClockOffset::default(), 50);
    let lease = bench.receive(1, 1_000, 50)[0];
    let poison = crate::op::SettleAction::Release {
        outcome: crate::op::ReleaseOutcome::Poison,
        delay_ms: None,
    };
    bench.settle(lease, poison, 60);
    bench.state(70, hours(90_000));
    assert_eq!(bench.retained_until_ms(HOUR_MS), HOUR_MS + 60);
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
        schedule: None,
        changed_ms: 0,
        is_move: false,
    };
    let theirs = Leases { top: 7, moved: 0, now_ms: 500, attempts: vec![attempt] };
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
