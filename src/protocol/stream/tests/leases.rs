//! Requests for leases that a replica meets after a restart, or with a damaged message.
use super::bench::*;
use super::repairs::two;
use crate::crdt::dot::KeyedId;
use crate::op::{LeaseDot, LeaseOp, LeaseVote, Purpose};
use crate::stream::*;
use tertulia_base::ids::{Boot, RequesterId};

/// A request for a lease of one message.
fn ask(requester: u8, counter: u64, dot: LeaseDot, duration_ms: u64) -> LeaseOp {
    LeaseOp {
        header: header(1),
        reader: Q,
        requester: RequesterId([requester; 16]),
        holder: "bob".into(),
        purpose: Purpose::Deliver,
        counter,
        duration_ms,
        dots: vec![dot],
        failures: Vec::new(),
    }
}

/// Found by reading: after a restart the replica believed an earlier, lapsed lease of a message, and would have
/// granted the message again while another consumer held it.
#[test]
fn g3_r24_a_restart_keeps_the_latest_lease_of_a_message() {
    let (mut a, _) = two(StreamKind::Queue, rules());
    a.send(1);
    a.send(2);
    let places: Vec<Place> = a.messages.keys().copied().collect();
    let long = 1_000_000;
    // One request asks twice: its row has the second counter, and still names the first message, which another
    // request has leased since.
    for (op, now_ms) in [
        (ask(9, 5, LeaseDot::bare(places[0]), 1_000), 0),
        (ask(9, 20, LeaseDot::bare(places[1]), long), 1),
        (ask(1, 10, LeaseDot::bare(places[0]), long), 5_000),
    ] {
        let (votes, changes) = a.stream.lease(&op, now_ms, now_ms).unwrap();
        assert!(matches!(votes[..], [LeaseVote::Granted { .. }]), "{votes:?}");
        a.commit(changes);
    }
    a.restart(Boot(2), 5_001);
    let (votes, _) =
        a.stream.lease(&ask(3, 30, LeaseDot::bare(places[0]), long), 5_002, 5_002).unwrap();
    assert_eq!(votes, [LeaseVote::Held]);
}

/// Found by reading: the message stayed a hole, and the replica asked for its payload again and again.
#[test]
fn r27_a_lease_that_brings_the_payload_fills_the_hole_of_a_keyed_message() {
    let (mut a, _) = two(StreamKind::Queue, rules());
    let dot = Dot::Keyed(KeyedId([7; 16]));
    let (_, changes) = a.stream.store(&store_op(vec![envelope(dot, 1)]), BOUNDS, 0, true).unwrap();
    a.commit(changes);
    let place = *a.messages.keys().next().unwrap();
    assert!(a.stream.note_hole(place));
    let brought = LeaseDot { envelope: Some(envelope(dot, 1)), ..LeaseDot::bare(place) };
    let op = ask(9, 1, brought, 1_000);
    let (votes, _) = a.stream.lease(&op, 1, 1).unwrap();
    assert!(matches!(votes[..], [LeaseVote::Granted { .. }]), "{votes:?}");
    assert_eq!(a.stream.count_holes(), 0);
}
