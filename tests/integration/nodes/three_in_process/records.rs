//! Replicas that know less of a stream's record than others do, or nothing.

use crate::common::three::Three;
use tertulia_base::ids::{Boot, NodeId};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::op::{Answer, ReplicaRefusal};
use tertulia_replication::operations::send::Stored;

/// A deletion was begun and refused: the record that lifts its seal has not reached all nodes yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f20_a_node_with_an_older_record_does_not_act_on_a_request_with_a_newer_one() {
    let five = Three::of(5).await;
    let (replicas, others) = five.sides();
    for node in replicas.iter().copied() {
        five.seal_at(node).await;
    }
    for node in &replicas[1..] {
        five.renew_at(*node).await;
    }
    let stored = five.send_as_of(others[0], 2, "one").await;
    assert!(matches!(stored, Stored::Done { .. }), "{stored:?}");
    let stored = five.send_as_of(others[0], 1, "two").await;
    assert_eq!(stored, Stored::NotStored(ReplicaRefusal::Sealed), "it acts on what was sealed");
}

/// [H49] A node that was away while a queue was deleted comes back with its messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r40_h49_nothing_is_kept_of_what_no_record_knows() {
    let three = Three::start().await;
    let dot = Dot::Minted { node: NodeId(2), boot: Boot(1), seq: 1 };
    let refused = three.store_unknown_at(0, dot).await;
    assert_eq!(refused, (Answer::Refused(ReplicaRefusal::Sealed), 0));
}
