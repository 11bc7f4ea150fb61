//! Members that exchange and compare their records.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::testing::{MEMBERS, Nodes, queue};
use crate::{Draft, Registers};
use futures_util::poll;
use tertulia_base::ids::{Generation, UserId};
use tertulia_protocol::record::{Kind, RecordState, User, Value};
use tertulia_protocol::register::Floor;

const NEWCOMER: NodeId = NodeId(3);

fn alice() -> (RecordKey, Arc<Record>) {
    let user = User {
        id: UserId([1; 16]),
        password: "phc".into(),
        password_version: 1,
        admin: false,
        disabled: false,
        created_ms: 1,
        updated_ms: 1,
        sessions_epoch: 0,
        spared: None,
        keys_epoch: 0,
        is_trusted: true,
        quotas: Default::default(),
    };
    let (generation, value) = (Generation([1; 16]), Value::User(user));
    let record = Record { generation, version: 1, state: RecordState::Live, value };
    (RecordKey::new(Kind::User, "alice"), Arc::new(record))
}

/// Returns once this node has compared its records with those of all others.
async fn until_fresh(registers: &Registers) {
    let fresh = async {
        while !registers.is_fresh() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), fresh).await.expect("all others answer");
}

/// No node sends the record as news. Only a comparison finds it, and the regular one is due in a minute.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_missed_is_found_once_gossip_tells_of_other_records() {
    let nodes = Nodes::default();
    let [one, two] = MEMBERS.map(|node| nodes.start(node));
    until_fresh(&one).await;
    until_fresh(&two).await;
    let (key, record) = alice();
    one.catalog().publish(&key, record.clone());
    nodes.tell(MEMBERS[0], one.catalog().digest());
    let mut changes = two.catalog().changed();
    let learnt = changes.wait_for(|_| two.catalog().get(&key).is_some());
    let time = COMPARE_RECORDS_PERIOD / 2;
    tokio::time::timeout(time, learnt).await.expect("it is compared before its time").unwrap();
    assert_eq!(two.catalog().digest(), one.catalog().digest());
}

#[tokio::test(start_paused = true)]
async fn records_are_compared_once_when_they_stay_apart() {
    let (mut apart, some) = (Apart::default(), Some((1, 2)));
    assert!(!apart.is_due(None) && !apart.is_due(some));
    tokio::time::advance(RECORDS_APART_TIME / 2).await;
    assert!(!apart.is_due(some) && !apart.is_due(Some((1, 3))), "something changes still");
    tokio::time::advance(RECORDS_APART_TIME).await;
    assert!(apart.is_due(Some((1, 3))));
    tokio::time::advance(RECORDS_APART_TIME).await;
    assert!(!apart.is_due(Some((1, 3))), "comparing again would find the same");
    assert!(!apart.is_due(None));
}

/// The new node was no member when alice was deleted, so it was not asked before her name was forgotten.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f28_a_new_member_drops_a_user_that_the_others_have_forgotten() {
    let nodes = Nodes::default();
    let members = MEMBERS.map(|node| nodes.start(node));
    let newcomer = nodes.start(NEWCOMER);
    let (key, record) = alice();
    newcomer.catalog().publish(&key, record.clone());
    until_fresh(&members[0]).await;
    let view = members[0].homes.parts.layouts.now().votes_in;
    newcomer.take_over(MEMBERS[0], view).await.unwrap();
    assert_eq!(newcomer.catalog().live(&key), Some(record), "nobody has forgotten any name");
    for member in &members {
        let _ = member.homes.floors.raise(Floor { version: 2, ..Floor::default() });
    }
    newcomer.take_over(MEMBERS[0], view).await.unwrap();
    assert_eq!(newcomer.catalog().live(&key), None);
}

/// The homes are asked before the queue is made, and their answers are read after that.
#[tokio::test]
async fn r41_what_is_made_while_its_homes_are_asked_is_not_taken_for_forgotten() {
    let nodes = Nodes::default();
    let [one, two] = MEMBERS.map(|node| nodes.start(node));
    let (key, draft) = queue("q");
    let mut asking = Box::pin(two.confirm(&key));
    assert!(poll!(asking.as_mut()).is_pending());
    // Later requests have been answered by now, so the answers to the first one have arrived, too.
    for _ in 0..3 {
        two.confirm(&key).await.unwrap();
    }
    one.change(key.clone(), 0, draft).await.unwrap();
    let mut changes = two.catalog().changed();
    let told = changes.wait_for(|_| two.catalog().live(&key).is_some());
    tokio::time::timeout(Duration::from_secs(30), told).await.expect("it is told").unwrap();
    asking.await.unwrap();
    assert!(two.catalog().live(&key).is_some());
}

/// The caller decides again by the record in the conflict, and answers "not found" when the queue is gone
/// [R41]. The node itself knows only that the queue was deleted, and not that it was made again.
#[tokio::test]
async fn r41_a_conflict_tells_what_is_decided_now() {
    let nodes = Nodes::default();
    let [one, two] = MEMBERS.map(|node| nodes.start(node));
    let (key, draft) = queue("q");
    let first = two.change(key.clone(), 0, draft.clone()).await.unwrap();
    let free =
        Draft { generation: first.generation, state: RecordState::Free, value: Value::Nothing };
    let free = two.change(key.clone(), first.version, free).await.unwrap();
    nodes.keep_news_from(MEMBERS[1]);
    one.confirm(&key).await.unwrap();
    let again = one.change(key.clone(), free.version, draft.clone()).await.unwrap();
    assert_eq!(two.catalog().get(&key), Some(free), "it is told no news");
    let late = two.change(key.clone(), first.version, draft).await;
    assert!(matches!(late, Err(ChangeError::Conflict(Some(told))) if told == again));
}
