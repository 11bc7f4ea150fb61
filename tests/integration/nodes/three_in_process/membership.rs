//! Only the replicas of a stream vote on it and give evidence about it.

use super::{LEASE_MS, keyed};
use crate::common::eventually::eventually;
use crate::common::three::{Three, content};
use std::time::Duration;
use tertulia_base::ids::{Boot, NodeId};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::op::{Answer, ReplicaRefusal, StoreVote};
use tertulia_protocol::stream::MessageId;
use tertulia_replication::operations::send::{Outgoing, Stored};
use tertulia_replication::repair::RepairAnswer;

const NOT_MEMBER: Answer = Answer::Refused(ReplicaRefusal::NotMember);

fn minted_by(node: usize) -> Dot {
    Dot::Minted { node: NodeId(node as u64), boot: Boot(1), seq: 7 }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r1_f15_a_node_that_is_no_replica_neither_votes_nor_gives_evidence() {
    let five = Three::of(5).await;
    let (replicas, rest) = five.sides();
    let (replica, gateway) = (replicas[0], rest[0]);
    let stored = five.send_at(replica, Outgoing::plain(content("one")), true).await;
    assert!(matches!(stored, Stored::Done { copies: 3, .. }), "{stored:?}");
    assert_eq!(five.census_at(gateway).await, NOT_MEMBER);
    assert_eq!(five.store_only_at(gateway, minted_by(replica)).await, NOT_MEMBER);
    assert_eq!(five.count(gateway).await, 0);
    // Its empty context would say that the messages which a replica has open are settled.
    let told = five.evidence_of(replica, gateway).await;
    let is_none = |answer: &RepairAnswer| match answer {
        RepairAnswer::Differ(streams) => streams.is_empty(),
        answer => matches!(answer, RepairAnswer::Refused),
    };
    assert!(told.iter().all(is_none), "{told:?}");
    let told = five.evidence_of(replica, replicas[1]).await;
    assert!(!told.iter().any(is_none), "a replica answers: {told:?}");
    assert_eq!(five.census_at(replicas[1]).await, Answer::Counted(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r17_a_name_that_no_replica_of_the_stream_can_have_drawn_is_refused() {
    let five = Three::of(5).await;
    let (replicas, rest) = five.sides();
    assert_eq!(five.store_only_at(replicas[0], minted_by(rest[0])).await, NOT_MEMBER);
    // Nor can a node that is in no layout have drawn it: a member whose folder was wiped.
    assert_eq!(five.store_only_at(replicas[0], minted_by(99)).await, NOT_MEMBER);
    assert_eq!(five.count(replicas[0]).await, 0);
    let known = five.store_only_at(replicas[0], minted_by(replicas[1])).await;
    assert_eq!(known, Answer::Stored(vec![StoreVote::Stored]));
}

/// H16: its old data could bring back what the others have forgotten since, if it became a replica again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r15_r10_what_a_node_no_longer_keeps_is_gone_and_no_number_comes_twice() {
    let five = Three::of(5).await;
    let (replicas, _) = five.sides();
    let at = replicas[0];
    let (one, two) = (sent_at(&five, at).await, sent_at(&five, at).await);
    assert!(one < two && five.remembers(at, two).await);
    // The stream is in use all the time.
    assert_eq!(five.shed_without(at).await, 1);
    assert!(!five.remembers(at, one).await && !five.remembers(at, two).await);
    assert_eq!((five.count(at).await, five.count(replicas[1]).await), (0, 2));
    assert!(sent_at(&five, at).await > two, "others would take it for the old one");
    assert_eq!(five.count(replicas[1]).await, 3);
}

async fn sent_at(five: &Three, node: usize) -> Dot {
    match five.send_at(node, Outgoing::plain(content("one")), true).await {
        Stored::Done { id: MessageId::At(place), copies: 3, .. } => place.1,
        other => panic!("{other:?}"),
    }
}

/// A node that was away for long may not know yet that it is no replica any more. What it has is old, and
/// may be settled and forgotten [F1].
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r1_nothing_is_taken_from_a_node_that_does_not_replicate_a_stream() {
    let five = Three::of(5).await;
    let (replicas, others) = five.sides();
    five.replicate_at(others[0]).await;
    let stored = five.store_only_at(others[0], minted_by(others[0])).await;
    assert_eq!(stored, Answer::Stored(vec![StoreVote::Stored]));
    five.start_repair();
    five.differs(replicas[0], others[0] as u64);
    eventually("nothing is left to compare", Duration::from_secs(20), async || {
        five.has_compared(replicas[0], others[0] as u64)
    })
    .await;
    assert_eq!(five.count(replicas[0]).await, 0);
}

/// A member that rested is back: the others may have forgotten keys since, but no numbers. A topic may have
/// given its messages to readers that came later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r15_f1_a_returning_replica_keeps_numbered_messages_and_copies_the_others() {
    let three = Three::start().await;
    let (plain, other) = (sent_at(&three, 0).await, sent_at(&three, 0).await);
    let stored = three.send_at(0, keyed("key", "under a key"), true).await;
    assert!(matches!(stored, Stored::Done { copies: 3, .. }), "{stored:?}");
    three.receive_at(0, 1, LEASE_MS).await.unwrap();
    assert_eq!((three.shed_as_back(1).await, three.count(1).await), (1, 2));
    assert!(three.remembers(1, plain).await && three.remembers(1, other).await);
    three.catch_up(1, 0).await;
    assert_eq!(three.count(1).await, 3);
    // A second time gives the same result: nothing is left behind of what was removed.
    assert_eq!((three.shed_as_back(1).await, three.count(1).await), (1, 2));
}
