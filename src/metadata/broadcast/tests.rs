//! Tests of record sync and comparison between members.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::testing::{MEMBERS, TestCluster, queue};
use crate::{Draft, Registers};
use futures_util::poll;
use tertulia_base::ids::{Generation, UserId};
use tertulia_protocol::layout::changes::LayoutCommand;
use tertulia_protocol::record::{Kind, RecordState, UserInit, Value};
use tertulia_protocol::register::Floor;

const NEW_NODE: NodeId = NodeId(3);

fn alice() -> (RecordKey, Arc<Record>) {
    let user = UserInit {
        id: UserId([1; 16]),
        password: "phc".into(),
        password_version: 1,
        admin: false,
        disabled: false,
        created_ms: 1,
        updated_ms: 1,
        sessions_epoch: 0,
        exempt_session: None,
        keys_epoch: 0,
        is_trusted: true,
        quotas: Default::default(),
        pattern_grants: Default::default(),
    }
    .build();
    let generation = Generation([1; 16]);
    let value = Value::User(user);
    let record = Record { generation, version: 1, state: RecordState::Live, value };
    (RecordKey::new(Kind::User, "alice"), Arc::new(record))
}

/// Waits until this node has compared its records with those of all other members.
async fn wait_until_fresh(registers: &Registers) {
    let fresh = async {
        while !registers.is_fresh() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), fresh)
        .await
        .expect("all other members should respond");
}

/// The record is in no changelog. Only a comparison can find it, and the periodic one is not due
/// for a minute.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossiped_digest_mismatch_finds_missed_record() {
    let nodes = TestCluster::default();
    let [node1, node2] = MEMBERS.map(|node| nodes.start(node));
    wait_until_fresh(&node1).await;
    wait_until_fresh(&node2).await;
    let (key, record) = alice();
    node1.catalog().publish(&key, record.clone());
    nodes.gossip_digest(MEMBERS[0], node1.catalog().digest());
    let mut changes = node2.catalog().watch_changes();
    let learned = changes.wait_for(|_| node2.catalog().get(&key).is_some());
    let timeout = COMPARE_RECORDS_INTERVAL / 2;
    tokio::time::timeout(timeout, learned)
        .await
        .expect("the mismatch should trigger an early comparison")
        .unwrap();
    assert_eq!(node2.catalog().digest(), node1.catalog().digest());
}

#[tokio::test(start_paused = true)]
async fn persistent_mismatch_triggers_one_comparison() {
    let mut mismatch = DigestMismatch::default();
    let digests = Some((1, 2));
    assert!(!mismatch.update_and_check(None) && !mismatch.update_and_check(digests));
    tokio::time::advance(DIGEST_MISMATCH_GRACE / 2).await;
    assert!(
        !mismatch.update_and_check(digests) && !mismatch.update_and_check(Some((1, 3))),
        "the digests are still changing"
    );
    tokio::time::advance(DIGEST_MISMATCH_GRACE).await;
    assert!(mismatch.update_and_check(Some((1, 3))));
    tokio::time::advance(DIGEST_MISMATCH_GRACE).await;
    assert!(
        !mismatch.update_and_check(Some((1, 3))),
        "the same mismatch must not trigger a second comparison"
    );
    assert!(!mismatch.update_and_check(None));
}

/// The new node was not a member when the user was deleted, so it did not take part in
/// garbage-collecting the tombstone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_member_drops_user_collected_by_others() {
    let nodes = TestCluster::default();
    let members = MEMBERS.map(|node| nodes.start(node));
    let new_node = nodes.start(NEW_NODE);
    let (key, record) = alice();
    new_node.catalog().publish(&key, record.clone());
    wait_until_fresh(&members[0]).await;
    let view = members[0].client.deps.layouts.current().voting_view;
    new_node.copy_votes_from(MEMBERS[0], view).await.unwrap();
    assert_eq!(new_node.catalog().live(&key), Some(record), "no tombstone has been collected yet");
    for member in &members {
        let _ = member.client.floor.raise(Floor { version: 2, ..Floor::default() });
    }
    new_node.copy_votes_from(MEMBERS[0], view).await.unwrap();
    assert_eq!(new_node.catalog().live(&key), None);
}

/// The acceptors respond before the queue is created, but their responses are processed afterward.
#[tokio::test]
async fn record_created_during_quorum_read_stays_live() {
    let nodes = TestCluster::default();
    let [node1, node2] = MEMBERS.map(|node| nodes.start(node));
    let (key, draft) = queue("q");
    let mut read = Box::pin(node2.confirm(&key));
    assert!(poll!(read.as_mut()).is_pending());
    // Once later requests have completed, the responses to the first one have arrived too.
    for _ in 0..3 {
        node2.confirm(&key).await.unwrap();
    }
    node1.change(key.clone(), 0, draft).await.unwrap();
    let mut changes = node2.catalog().watch_changes();
    let learned = changes.wait_for(|_| node2.catalog().live(&key).is_some());
    tokio::time::timeout(Duration::from_secs(30), learned)
        .await
        .expect("the record should reach the second node")
        .unwrap();
    read.await.unwrap();
    assert!(node2.catalog().live(&key).is_some());
}

/// The caller retries based on the record in the conflict, and responds "not found" if the queue is
/// deleted (NotFoundRequiresQuorum). The local node has seen the deletion, but not the re-creation.
#[tokio::test]
async fn conflict_returns_latest_decided_record() {
    let nodes = TestCluster::default();
    let [node1, node2] = MEMBERS.map(|node| nodes.start(node));
    let (key, draft) = queue("q");
    let first = node2.change(key.clone(), 0, draft.clone()).await.unwrap();
    let free =
        Draft { generation: first.generation, state: RecordState::Free, value: Value::Empty };
    let free = node2.change(key.clone(), first.version, free).await.unwrap();
    nodes.block_sync(MEMBERS[1]);
    node1.confirm(&key).await.unwrap();
    let recreated = node1.change(key.clone(), free.version, draft.clone()).await.unwrap();
    assert_eq!(node2.catalog().get(&key), Some(free), "the second node must not receive changes");
    let stale_change = node2.change(key.clone(), first.version, draft).await;
    assert!(
        matches!(stale_change, Err(ChangeError::Conflict(Some(current))) if current == recreated)
    );
}

/// Node 1 has garbage-collected tombstones, and has missed the first layout change and a record.
/// Both have a version below its floor. Returns its layout version after it has pulled the record.
async fn layout_version_after_pull() -> u64 {
    let nodes = TestCluster::default();
    let node2 = nodes.start(MEMBERS[1]);
    let (key, record) = alice();
    let command = LayoutCommand::Join { node: NEW_NODE, weight: 1, zone: None };
    let next = node2.client.deps.layouts.current().layout.apply(command, |_| false).unwrap();
    let layout = Arc::new(Record { value: Value::Layout(next), ..(*record).clone() });
    node2.client.learn(vec![(key.clone(), record), (RecordKey::layout(), layout)]).await.unwrap();
    let node1 = nodes.start(MEMBERS[0]);
    let _ = node1.client.floor.raise(Floor { version: 10, ..Floor::default() });
    // Node 2 cannot push the layout.
    nodes.stop(MEMBERS[0]);
    node1.client.pull_records(MEMBERS[1], vec![key]).await;
    node1.client.layout_version()
}

/// Covers LayoutIsLearnedUnconfirmed.
#[test]
fn node_that_cannot_confirm_a_record_learns_the_layout() {
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(layout_version_after_pull())
    };
    assert_eq!(run(), 2);
    assert_eq!(tertulia_base::rules::without(Rule::LayoutIsLearnedUnconfirmed, run), 1);
}

#[tokio::test]
async fn propagation_continues_if_the_active_layout_is_not_in_the_catalog_yet() {
    let nodes = TestCluster::default();
    let client = nodes.start(MEMBERS[0]).client.clone();
    let command = LayoutCommand::Join { node: NodeId(3), weight: 1, zone: None };
    let layout = client.deps.layouts.current().layout.apply(command, |_| false).unwrap();
    let version = layout.version;
    let generation = Generation([0; 16]);
    let value = Value::Layout(layout);
    client.deps.layouts.activate(&Record {
        generation,
        version: 1,
        state: RecordState::Live,
        value,
    });
    let step = client.propagate_layout(version).await;
    assert_ne!(format!("{step:?}"), format!("{:?}", Step::DONE));
}
