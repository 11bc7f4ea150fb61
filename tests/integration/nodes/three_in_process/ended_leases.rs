//! A manager ends a lease through a node that has missed it.

use super::*;
use tertulia_base::rules::{Rule, without};
use tertulia_protocol::op::{ReleaseOutcome, SettleItem};

/// Two replicas grant a lease; the third has granted another one, which no majority did. The manager asks the third.
/// Returns whether the consumer's lease has ended.
fn is_ended() -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let three = Three::start().await;
        three.send("one", true).await;
        three.kill(2);
        let held = three.receive_at(0, 1, LEASE_MS).await.unwrap().remove(0).lease;
        three.lease_only_at(2, held.place, LEASE_MS).await;
        three.revive(2).await;
        let action = SettleAction::Release { outcome: ReleaseOutcome::Failed, delay_ms: Some(0) };
        for found in three.running_leases_at(2, held.place.1).await {
            let item = SettleItem {
                requester: found.requester,
                counter: found.counter,
                ..held.item(action)
            };
            three.settle_at(2, item, true).await;
        }
        let extension = held.item(SettleAction::Extend { duration_ms: LEASE_MS });
        three.settle_at(0, extension, true).await == Settled::Lost
    })
}

#[test]
fn r57_a_lease_is_ended_through_a_node_that_has_missed_it() {
    assert!(is_ended());
    assert!(!without(Rule::EndedLeasesAreFoundByMajority, is_ended));
}

/// Ending it would count a failure for a message that no consumer has seen [R28].
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r57_a_lease_of_one_replica_is_none_unless_a_silent_one_may_have_it_too() {
    let three = Three::start().await;
    let Stored::Done { id: MessageId::At(place), .. } = three.send("one", true).await else {
        panic!()
    };
    three.lease_only_at(2, place, LEASE_MS).await;
    assert_eq!(three.running_leases_at(2, place.1).await, []);
    three.hold_between(2, 0);
    assert_eq!(three.running_leases_at(2, place.1).await.len(), 1);
    three.let_go_between(2, 0);
}
