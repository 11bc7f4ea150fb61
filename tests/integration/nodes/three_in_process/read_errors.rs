//! Tests that reads other than deliveries also report corruption (G18).

use super::{LEASE_MS, ReplicaCluster, id_of};
use common::replica_cluster::Components;
use futures_util::FutureExt as _;
use std::ops::Bound;
use tertulia_base::ids::{RequesterId, SubscriptionId};
use tertulia_base::scheduler::Turn;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::op::{LeaseDot, LeaseOp, Purpose, Request, Response, SettleAction, StoreOp};
use tertulia_protocol::stream::MessageId;
use tertulia_replication::replica::scan;
use tertulia_store::{Row, RowOp, Table, WriteClass};

const QUEUE: SubscriptionId = SubscriptionId::QUEUE;

#[derive(Clone, Copy, Debug)]
enum Read {
    RepeatedStore,
    ExpiryVote,
    HeadCheck,
    ExpirySweep,
}

/// Injects `fault`, then makes the dispatcher read its only message. Returns whether the
/// dispatcher's replica is marked corrupt, and the number of corrupt messages in it.
async fn read_after_fault(
    fault: impl AsyncFn(&ReplicaCluster, usize),
    read: Read,
) -> (bool, usize) {
    let cluster = ReplicaCluster::start().await;
    let node = cluster.replicas_and_others().0[0];
    let Components { replica, maintenance, stream } = cluster.components(node);
    let MessageId::At(position) = id_of(&cluster.send("one", true).await) else {
        panic!("expected a sequenced message id")
    };
    let message = scan::message(replica.store(), stream.generation, position).unwrap().unwrap();
    let header = stream.header();
    let cell = replica.cell(stream.generation).await.unwrap();
    fault(&cluster, node).await;
    match read {
        Read::RepeatedStore => {
            let op = StoreOp { header, envelopes: vec![message.envelope], closed: DotSet::new() };
            replica.handle(&Request::Store(op)).await.unwrap();
        }
        Read::ExpiryVote => {
            let op = LeaseOp {
                header,
                reader: QUEUE,
                requester: RequesterId([9; 16]),
                holder: "".into(),
                purpose: Purpose::Expire,
                counter: 1,
                duration_ms: LEASE_MS,
                dots: vec![LeaseDot::without_payload(position)],
                failures: Vec::new(),
            };
            replica.handle(&Request::Lease(op)).await.unwrap();
        }
        Read::HeadCheck => _ = maintenance.expiry.is_head_expired(&stream, QUEUE, 60_000).await,
        Read::ExpirySweep => {
            _ = maintenance.expiry.expire_head(&stream, QUEUE, 60_000, &mut Turn::unlimited()).await
        }
    }
    (!replica.corruption().is_empty(), cell.decide(|state| state.messages().corrupt_count()))
}

/// Covers G18.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_read_marks_replica_corrupt() {
    let mut unreported = Vec::new();
    for read in [Read::RepeatedStore, Read::ExpiryVote, Read::HeadCheck, Read::ExpirySweep] {
        let (is_corrupt, _) =
            read_after_fault(async |cluster, node| cluster.fail_reads(node, true), read).await;
        unreported.extend((!is_corrupt).then_some(read));
    }
    assert!(unreported.is_empty(), "these reads did not report the failure: {unreported:?}");
}

/// Covers G18.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_message_is_marked_corrupt() {
    let mut unreported = Vec::new();
    for read in [Read::ExpiryVote, Read::HeadCheck, Read::ExpirySweep] {
        let result =
            read_after_fault(async |cluster, node| cluster.corrupt_messages(node).await, read)
                .await;
        unreported.extend((result != (false, 1)).then_some(read));
    }
    assert!(unreported.is_empty(), "these reads did not report the corruption: {unreported:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_store_replaces_corrupt_message() {
    let cluster = ReplicaCluster::start().await;
    let Components { replica, stream, .. } = cluster.components(0);
    let MessageId::At(position) = id_of(&cluster.send("one", true).await) else {
        panic!("expected a sequenced message id")
    };
    let stored = || scan::message(replica.store(), stream.generation, position).unwrap();
    let envelopes = vec![stored().unwrap().envelope];
    cluster.corrupt_messages(0).await;
    let op = StoreOp { header: stream.header(), envelopes, closed: DotSet::new() };
    replica.handle(&Request::Store(op)).await.unwrap();
    assert!(stored().is_some());
}

/// Covers G22.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn browse_is_not_empty_when_first_read_fails() {
    let cluster = ReplicaCluster::start().await;
    let node = cluster.replicas_and_others().0[0];
    cluster.send("one", true).await;
    cluster.fail_reads(node, true);
    assert_ne!(cluster.browse_at(node).await, Ok(0));
}

/// Sets the format byte of every message on a node.
async fn set_format(cluster: &ReplicaCluster, node: usize, format: u8) {
    let Components { replica, .. } = cluster.components(node);
    let store = replica.store();
    let rows = store.scan(Table::Messages, Bound::Unbounded, Bound::Unbounded, 10).unwrap();
    for (key, row) in rows {
        let Row { tag, bytes } = row.unwrap();
        let bytes = [&[format][..], &bytes[1..]].concat();
        let op = RowOp::Put { table: Table::Messages, key: key.into(), tag, bytes: bytes.into() };
        let admission = store.admit(WriteClass::Reserve, op.bytes()).unwrap();
        store.submit(admission, vec![op]).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_in_unknown_format_is_not_treated_as_corrupt() {
    let cluster = ReplicaCluster::start().await;
    let node = cluster.replicas_and_others().0[0];
    let Components { replica, maintenance, stream } = cluster.components(node);
    let MessageId::At(position) = id_of(&cluster.send("one", true).await) else {
        panic!("expected a sequenced message id")
    };
    set_format(&cluster, node, 200).await;
    let error = scan::message(replica.store(), stream.generation, position).unwrap_err();
    assert!(error.to_string().contains("format 200"), "{error}");
    _ = maintenance.expiry.is_head_expired(&stream, QUEUE, 60_000).await;
    assert_ne!(cluster.browse_at(node).await, Ok(0));
    assert!(replica.corruption().is_empty());
    assert_eq!(cluster.corrupt_count(node).await, 0);
    set_format(&cluster, node, 1).await;
    assert_eq!(cluster.browse_at(node).await, Ok(1));
}

/// A lease request can bring a message to a replica before its `Store` does. If the message is then
/// acknowledged while the `Store` is compared with it, its missing row must not fail the send.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_store_succeeds_if_its_message_is_acknowledged_during_the_read() {
    let cluster = ReplicaCluster::start().await;
    let Components { replica, stream, .. } = cluster.components(0);
    let MessageId::At(position) = id_of(&cluster.send("one", true).await) else {
        panic!("expected a sequenced message id")
    };
    let message = scan::message(replica.store(), stream.generation, position).unwrap().unwrap();
    let deliveries = cluster.receive(1, LEASE_MS).await.unwrap();
    let envelopes = vec![message.envelope];
    let op = StoreOp { header: stream.header(), envelopes, closed: DotSet::new() };
    let request = Request::Store(op);

    cluster.hold_commits(0);
    let mut vote = Box::pin(replica.handle(&request));
    assert!(vote.as_mut().now_or_never().is_none());
    cluster.release_commits(0);
    cluster.settle(deliveries[0].lease.to_settle_item(SettleAction::Ack), false).await;
    replica.store().barrier().await.unwrap();

    let response = vote.await.unwrap();
    assert!(matches!(response, Response::Stored(_)), "{response:?}");
}
