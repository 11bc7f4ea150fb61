//! Readers that get messages which were kept before they subscribed.
use super::bench::*;
use super::repairs::{S, two};
use crate::crdt::dot::KeyedId;
use crate::message::envelope::Header;
use crate::op::{LeaseDot, LeaseOp, Purpose, ReplicaRefusal};
use crate::record::Filter;
use crate::stream::*;
use tertulia_base::ids::RequesterId;

/// S has subscribed to messages that were kept for another reader. A replica that gets such a message later
/// has to open it for S, or it would seem to say that S is done with it.
#[test]
fn r36_what_a_reader_adopted_is_open_for_it_wherever_it_comes_later() {
    const OLD: SubscriptionId = SubscriptionId([9; 16]);
    for is_leased in [false, true] {
        let (mut a, mut b) = two(StreamKind::Topic, rules());
        let mut set = SubscriptionSet::default();
        let dot = a.stream.mint(0);
        let header = Header { set_version: 1, matched: vec![OLD], ..head(dot, 1) };
        let (place, envelope) = ((header.hlc, dot), sealed(header));
        for (version, id) in [(1, OLD), (2, S)] {
            set.version = version;
            set.filters.insert(id, Filter::default());
            set.beginning = [id].into();
            put(&set, [&mut a, &mut b]);
            if version == 1 {
                let op = store_op(vec![envelope.clone()]);
                let (_, changes) = a.stream.store(&op, BOUNDS, 0, true).unwrap();
                a.commit(changes);
            }
        }
        let changes = a.stream.adopt(1, S, &[place], 0).unwrap();
        a.commit(changes);
        assert_eq!(
            b.stream.adopt(1, S, &[place], 0),
            Err(ReplicaRefusal::Behind),
            "it would not get it"
        );
        let open = a.stream.open_for_whom(dot);
        let changes = if is_leased {
            let brought = LeaseDot { place, envelope: Some(envelope), open, retained_from_ms: 0 };
            let op = LeaseOp {
                header: super::bench::header(1),
                reader: OLD,
                requester: RequesterId([8; 16]),
                holder: "bob".into(),
                purpose: Purpose::Deliver,
                counter: 1,
                duration_ms: 1_000,
                dots: vec![brought],
                failures: Vec::new(),
            };
            b.stream.lease(&op, 1, 1).unwrap().1
        } else {
            b.stream.merge_messages(&[Repaired { envelope, open, retained_from_ms: 0 }], 1)
        };
        b.commit(changes);
        (set.version, set.beginning) = (3, BTreeSet::new());
        put(&set, [&mut a, &mut b]);
        a.stream.merge_settled(&b.stream.summary(2), 2);
        assert!(a.stream.is_open(S, dot) && b.stream.is_open(S, dot), "{is_leased}");
    }
}

fn put(set: &SubscriptionSet, benches: [&mut Bench; 2]) {
    for bench in benches {
        let changes = bench.stream.put_set(1, set, &|_| rules(), 0).unwrap();
        bench.commit(changes);
    }
}

/// B has not opened the kept messages for S yet: it has them for OLD alone, and would seem to say that S is
/// done with them.
#[test]
fn r36_a_starting_reader_reports_no_message_as_settled() {
    const OLD: SubscriptionId = SubscriptionId([9; 16]);
    let (mut a, mut b) = two(StreamKind::Topic, rules());
    let of = |version, ids: &[SubscriptionId], beginning: &[SubscriptionId]| SubscriptionSet {
        version,
        filters: ids.iter().map(|id| (*id, Filter::default())).collect(),
        beginning: beginning.iter().copied().collect(),
    };
    put(&of(1, &[OLD], &[]), [&mut a, &mut b]);
    let (minted, keyed) = (a.stream.mint(0), Dot::Keyed(KeyedId([7; 16])));
    let heads =
        [minted, keyed].map(|dot| Header { set_version: 1, matched: vec![OLD], ..head(dot, 1) });
    let places = heads.clone().map(|header| (header.hlc, header.dot));
    let op = store_op(heads.map(sealed).to_vec());
    for bench in [&mut a, &mut b] {
        let (_, changes) = bench.stream.store(&op, BOUNDS, 0, true).unwrap();
        bench.commit(changes);
    }
    put(&of(2, &[OLD, S], &[S]), [&mut a, &mut b]);
    let changes = a.stream.adopt(1, S, &places, 0).unwrap();
    a.commit(changes);
    let told = (b.stream.summary(1), b.stream.set().mark(), b.stream.keyed_facts(7, None, 9));
    let mut changes = a.stream.merge_settled(&told.0, 1);
    changes.extend(a.stream.merge_keyed(told.1, &told.2, 1));
    a.commit(changes);
    assert!(a.stream.is_open(S, minted), "by the summary");
    assert!(a.stream.is_open(S, keyed), "by the facts");
}

/// Two nodes may have stamped a message: a row under the other stamp would stay when the message goes.
#[test]
fn f1_a_keyed_message_is_given_by_the_stamp_that_it_has_here() {
    const OLD: SubscriptionId = SubscriptionId([9; 16]);
    let (mut a, _) = two(StreamKind::Topic, rules());
    let dot = Dot::Keyed(KeyedId([7; 16]));
    let filters = [OLD, S].map(|id| (id, Filter::default())).into();
    let set = SubscriptionSet { version: 1, filters, beginning: [S].into() };
    a.stream.put_set(1, &set, &|_| rules(), 0).unwrap();
    let header = Header { set_version: 1, matched: vec![OLD], ..head(dot, 1) };
    let here = (header.hlc, dot);
    a.stream.store(&store_op(vec![sealed(header)]), BOUNDS, 0, true).unwrap();
    let elsewhere = (head(dot, 9).hlc, dot);
    let changes = a.stream.adopt(1, S, &[elsewhere], 0).unwrap();
    assert_eq!(changes, [Change::PutOpen(S, here)]);
}
