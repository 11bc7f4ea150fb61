//! Tests of what a preempted proposer concludes from a later version of its record.
use super::*;
use crate::proposer::{Proposal, to_outcome};
use crate::testing::{self, MEMBERS, TestCluster};
use crate::wire::Request;
use std::sync::atomic::{AtomicBool, Ordering};
use tertulia_net::rpc::Handler;
use tertulia_protocol::layout::view::ViewId;
use tertulia_protocol::register::Floor;

fn live_record(id: u8, version: u64, value: Value) -> Arc<Record> {
    Arc::new(Record { generation: generation(id), version, state: RecordState::Live, value })
}

fn may_have_won(own: &Arc<Record>, decided: Arc<Record>) -> bool {
    let proposal = Proposal { record: own, is_create: true };
    matches!(to_outcome(proposal, decided, true), Outcome::Lost { may_have_won: true, .. })
}

#[test]
fn creation_has_lost_if_too_few_versions_passed_to_delete_it() {
    for value in [queue(1, 1), topic(1), subscription(9, 1, None, Phase::Active)] {
        let own = live_record(1, 5, value.clone());
        let after_rival = |version| may_have_won(&own, live_record(2, version, value.clone()));
        assert_eq!([5, 6, 7, 8].map(after_rival), [false, false, false, true], "{value:?}");
        assert!(may_have_won(&own, live_record(1, 6, value)));
    }
}

#[test]
fn creation_may_have_won_if_its_record_needs_no_seal() {
    let own = live_record(1, 5, subscription(8, 1, None, Phase::Starting));
    let on_recreated_topic = live_record(2, 6, subscription(9, 1, None, Phase::Starting));
    assert!(may_have_won(&own, on_recreated_topic));

    let own = live_record(1, 5, user(1, false));
    assert!(may_have_won(&own, live_record(2, 7, user(2, false))));
}

/// Returns a handler for which a layout change and the collection of a tombstone happen just before
/// its first accept request. If `is_lost`, the response to that request is lost.
fn interrupt_first_accept(acceptor: Arc<Registers>, is_lost: bool) -> Handler {
    let is_first = AtomicBool::new(true);
    Arc::new(move |body, deadline| {
        let Request::Accept(_, key, ballot, record) = postcard::from_bytes(&body).unwrap() else {
            return acceptor.handler()(body, deadline);
        };
        if !is_first.swap(false, Ordering::SeqCst) {
            return acceptor.handler()(body, deadline);
        }

        let _ = acceptor.client.floor.raise(Floor { version: 10, ..Floor::default() });
        let outdated = postcard::to_stdvec(&Request::Accept(ViewId::NONE, key, ballot, record));
        let response = acceptor.handler()(outdated.unwrap().into(), deadline);
        Box::pin(async move { response.await.filter(|_| !is_lost) })
    })
}

async fn create_while_floor_rises(is_response_lost: bool) -> Result<Arc<Record>, ChangeError> {
    let nodes = TestCluster::default();
    for (node, is_lost) in MEMBERS.into_iter().zip([false, is_response_lost]) {
        nodes.intercept(node, interrupt_first_accept(nodes.start(node), is_lost));
    }

    let (key, draft) = testing::queue("q");
    nodes.start(NodeId(3)).change(key, 0, draft).await
}

#[tokio::test]
async fn creation_that_all_acceptors_rejected_is_repeated_above_the_floor() {
    assert_eq!(create_while_floor_rises(false).await.unwrap().version, 11);
}

/// The record may have been decided, deleted and garbage-collected, and must not be created twice.
#[tokio::test]
async fn creation_that_an_acceptor_may_have_stored_is_not_repeated() {
    let result = create_while_floor_rises(true).await;
    assert!(matches!(result, Err(ChangeError::Unknown)), "{result:?}");
}
