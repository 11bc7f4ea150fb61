//! Reads that deliver nothing report damage too [G18].

use super::{LEASE_MS, Three, id_of};
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::op::{LeaseDot, LeaseOp, Purpose, Request, StoreOp};
use tertulia_protocol::stream::MessageId;
use tertulia_replication::replica::scan;

const QUEUE: SubscriptionId = SubscriptionId::QUEUE;

#[derive(Clone, Copy, Debug)]
enum Read {
    RepeatedStore,
    ExpiryVote,
    HeadCheck,
    ExpirySweep,
}

/// Has the dispatcher read its only message after `fault`. Returns whether its copy of the queue is marked as
/// damaged then, and its number of holes.
async fn read_after(fault: impl AsyncFn(&Three, usize), read: Read) -> (bool, usize) {
    let three = Three::start().await;
    let node = three.sides().0[0];
    let (replica, maintenance, stream) = three.parts(node);
    let MessageId::At(place) = id_of(&three.send("one", true).await) else { panic!("no key") };
    let kept = scan::message(replica.store(), stream.generation, place).unwrap().unwrap();
    let (header, cell) = (stream.header(), replica.cell(stream.generation).await.unwrap());
    fault(&three, node).await;
    match read {
        Read::RepeatedStore => {
            let op = StoreOp { header, envelopes: vec![kept.envelope], closed: DotSet::new() };
            replica.handle(&Request::Store(op)).await.unwrap();
        }
        Read::ExpiryVote => {
            let op = LeaseOp {
                header,
                reader: QUEUE,
                requester: RequesterId([9; 16]),
                holder: String::new(),
                purpose: Purpose::Expire,
                counter: 1,
                duration_ms: LEASE_MS,
                dots: vec![LeaseDot::bare(place)],
                failures: Vec::new(),
            };
            replica.handle(&Request::Lease(op)).await.unwrap();
        }
        Read::HeadCheck => _ = maintenance.head_is_over(&stream, QUEUE, 60_000).await,
        Read::ExpirySweep => _ = maintenance.expire_head(&stream, QUEUE, 60_000).await,
    }
    (!replica.damaged().is_empty(), cell.decide(|state| state.count_holes()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g18_a_failed_read_marks_the_copy_as_damaged() {
    let mut unreported = Vec::new();
    for read in [Read::RepeatedStore, Read::ExpiryVote, Read::HeadCheck, Read::ExpirySweep] {
        let (is_damaged, _) =
            read_after(async |three, node| three.fail_reads(node, true), read).await;
        unreported.extend((!is_damaged).then_some(read));
    }
    assert!(unreported.is_empty(), "{unreported:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g18_a_damaged_message_becomes_a_hole() {
    let mut unreported = Vec::new();
    for read in [Read::ExpiryVote, Read::HeadCheck, Read::ExpirySweep] {
        let found = read_after(async |three, node| three.damage(node).await, read).await;
        unreported.extend((found != (false, 1)).then_some(read));
    }
    assert!(unreported.is_empty(), "{unreported:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f23_a_repeated_store_replaces_a_damaged_message() {
    let three = Three::start().await;
    let (replica, _, stream) = three.parts(0);
    let MessageId::At(place) = id_of(&three.send("one", true).await) else { panic!("no key") };
    let stored = || scan::message(replica.store(), stream.generation, place).unwrap();
    let envelopes = vec![stored().unwrap().envelope];
    three.damage(0).await;
    let op = StoreOp { header: stream.header(), envelopes, closed: DotSet::new() };
    replica.handle(&Request::Store(op)).await.unwrap();
    assert!(stored().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g22_a_listing_whose_first_read_fails_is_not_empty() {
    let three = Three::start().await;
    let node = three.sides().0[0];
    three.send("one", true).await;
    three.fail_reads(node, true);
    assert_ne!(three.browse_at(node).await, Ok(0));
}
