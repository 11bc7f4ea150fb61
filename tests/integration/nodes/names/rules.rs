//! What whole nodes do wrong when one of the rules of names, rights and credentials is taken out.

use super::{key_of, text};
use crate::common::one::{HERE, PASSWORD};
use crate::common::whole::Cluster;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::ops::Bound;
use tertulia_broker::{
    Broker, Deleted, Messages, Owned, QueueChange, ReceiveRequest, Refusal, Source, UserPatch,
};
use tertulia_protocol::record::Right;
use tertulia_protocol::register::Acceptor;
use tertulia_store::{RowOp, Table, WriteClass};
use tokio::sync::Notify;

/// Otherwise a node that knows the deleted queue would keep its old record for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f8_a_name_made_anew_is_newer_than_all_that_it_was() {
    let cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let token = cluster.token(0, "ana").await;
    let by = cluster.with(0, &token).await.unwrap();
    let mut last = 0;
    for at in 0..3 {
        let made =
            cluster.broker(at).objects.put_queue(&by, "q", QueueChange::default()).await.unwrap();
        assert!(made.0, "it is new");
        let record = made.1.record;
        assert!(record.version > last, "it has version {}, and had {last}", record.version);
        // Its deletion takes two more versions: sealed, and free.
        last = record.version + 2;
        for other in 0..3 {
            let has_it = async |broker: &Broker| {
                broker.objects.get_queue(&by, "q").await.unwrap().record == record
            };
            cluster.eventually(other, has_it).await;
        }
        let deleted =
            cluster.broker(at).objects.delete_queue(&by, "q", Messages::Discard, None).await;
        assert_eq!(deleted, Ok(Deleted::Gone));
    }
}

/// A cluster that had grown from one node once took its queues for deleted, as their homes had promised
/// nothing about them, and dropped their messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f28_that_the_homes_know_nothing_of_a_queue_does_not_end_it() {
    let cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let token = cluster.token(0, "ana").await;
    let by = cluster.with(0, &token).await.unwrap();
    cluster.broker(0).objects.put_queue(&by, "precious", QueueChange::default()).await.unwrap();
    cluster.send(0, &token, "precious").await.unwrap();
    for at in 0..3 {
        let store = cluster.node(at).replication().coordinator.replica().store();
        let vote = || {
            let rows = store.keys(Table::Acceptors, Bound::Unbounded, Bound::Unbounded, 100);
            rows.unwrap().into_iter().map(|(key, _)| key).find(|key| key.ends_with(b"precious"))
        };
        // Two homes decide: the third may have only promised so far, and would write the row again.
        let has_accepted = |key: Vec<u8>| {
            let row = store.get(Table::Acceptors, &key).unwrap().unwrap();
            postcard::from_bytes::<Acceptor>(&row.bytes).unwrap().accepted.is_some()
        };
        cluster.eventually(at, async |_| vote().is_some_and(has_accepted)).await;
        let key = vote().unwrap();
        let row = RowOp::Delete { table: Table::Acceptors, key };
        let admission = store.admit(WriteClass::Reserve, row.bytes()).unwrap();
        store.submit(admission, vec![row]).await.unwrap();
    }
    for at in 0..3 {
        cluster.node(at).registers().confirm(&key_of("precious")).await.unwrap();
        cluster.send(at, &token, "precious").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f21_a_password_that_a_node_remembers_dies_with_its_version() {
    let cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let basic =
        async |password| cluster.broker(0).access.authenticate_basic("ana", password, HERE).await;
    basic(PASSWORD).await.unwrap();
    let by = cluster.with(1, &cluster.token(1, "ana").await).await.unwrap();
    let password = Some("another horse battery".to_owned());
    let current_password = Some(PASSWORD.to_owned());
    let patch = UserPatch { password, current_password, ..UserPatch::default() };
    cluster.broker(1).access.update_user(&by, "ana", patch, None).await.unwrap();
    assert_eq!(basic(PASSWORD).await.err(), Some(Refusal::BadCredentials));
    basic("another horse battery").await.unwrap();
}

/// [H48] The node comes back with messages of the old queue, and its name is in use again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r39_h48_what_a_node_kept_of_a_deleted_queue_is_not_in_the_new_one() {
    let mut cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let token = cluster.token(0, "ana").await;
    let by = cluster.with(0, &token).await.unwrap();
    let old =
        cluster.broker(0).objects.put_queue(&by, "q", QueueChange::default()).await.unwrap().1;
    // Sent through the node that will be away, so that it has the message for certain.
    cluster.send(2, &token, "q").await.unwrap();
    cluster.stop_node(2).await;
    let deleted = cluster.broker(0).objects.delete_queue(&by, "q", Messages::Discard, None).await;
    assert_eq!(deleted, Ok(Deleted::Gone));
    let new =
        cluster.broker(1).objects.put_queue(&by, "q", QueueChange::default()).await.unwrap().1;
    // All data is stored under the generation.
    assert_ne!(new.record.generation, old.record.generation);
    cluster.start_node(2).await;
    cluster.until_reached_from(cluster.node(2)).await;
    let by = cluster.with(2, &token).await.unwrap();
    let request = ReceiveRequest { max_messages: 10, wait_seconds: 2, ..Default::default() };
    let got =
        cluster.broker(2).messages.receive(&by, Source::Queue("q"), request, || {}).await.unwrap();
    assert!(got.is_empty(), "{}", text(&got[0].content.body));
}

/// [H52] No change of the rights overwrites another one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r43_h52_grants_given_and_taken_through_all_nodes_at_once_all_count() {
    let cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let names: Vec<String> = (0..9).map(|n| format!("user{n}")).collect();
    for name in &names {
        cluster.register(0, name).await;
    }
    let by = cluster.with(0, &cluster.token(0, "ana").await).await.unwrap();
    cluster.broker(0).objects.put_queue(&by, "q", QueueChange::default()).await.unwrap();
    let (taken, given) = names.split_at(3);
    for name in taken {
        cluster.broker(0).objects.put_grant(&by, "q", name, [Right::Send]).await.unwrap();
    }
    let changes = names.iter().enumerate().map(|(n, name)| {
        let (broker, by, is_taken) = (cluster.broker(n % 3), &by, n < taken.len());
        async move {
            match is_taken {
                true => broker.objects.delete_grant(by, "q", name).await,
                false => broker.objects.put_grant(by, "q", name, [Right::Send]).await.map(drop),
            }
        }
    });
    let changed: Result<Vec<()>, Refusal> = join_all(changes).await.into_iter().collect();
    changed.unwrap();
    for at in 0..3 {
        // A grant is answered without waiting long for a slow node.
        cluster.node(at).registers().confirm(&key_of("q")).await.unwrap();
        let grants =
            cluster.broker(at).objects.list_grants(&by, "q", None, 100).await.unwrap().items;
        let has: BTreeSet<&str> = grants.iter().map(|it| it.grantee_name.as_str()).collect();
        assert_eq!(has, given.iter().map(String::as_str).collect(), "node {at}");
    }
}

/// [H54] The session ends while its receive request waits, and then a message comes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r45_h54_a_waiting_receive_gets_nothing_after_a_logout_at_another_node() {
    let cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let (token, other) = (cluster.token(0, "ana").await, cluster.token(1, "ana").await);
    let by = cluster.with(2, &token).await.unwrap();
    cluster.broker(2).objects.put_queue(&by, "q", QueueChange::default()).await.unwrap();
    let waits = Notify::new();
    let request = ReceiveRequest { max_messages: 1, wait_seconds: 20, ..Default::default() };
    let source = Source::Queue("q");
    let receive = cluster.broker(2).messages.receive(&by, source, request, || waits.notify_one());
    let log_out = async {
        waits.notified().await;
        let here = cluster.with(0, &token).await.unwrap();
        cluster.broker(0).access.log_out_current(&here).await.unwrap();
        cluster.send(1, &other, "q").await.unwrap();
    };
    let (received, ()) = tokio::join!(receive, log_out);
    assert_eq!(received.err(), Some(Refusal::Unauthenticated));
}

/// Each finds the other administrator there when it begins: if it did not look again once its change is
/// decided, none would be left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutual_removal_of_two_administrators_through_two_nodes_leaves_one() {
    let (cluster, names) = (Cluster::start().await, ["ana", "eva"]);
    cluster.register(0, names[0]).await;
    cluster.register(1, names[1]).await;
    let tokens = [cluster.token(0, names[0]).await, cluster.token(1, names[1]).await];
    let admin = |yes| UserPatch { admin: Some(yes), ..UserPatch::default() };
    let count = |at: usize| cluster.node(at).registers().catalog().count_admins();
    let mut left = 0;
    for round in 0..10 {
        let [ana, eva] = [0, 1].map(|at| cluster.with(at, &tokens[at]));
        let by = [ana.await.unwrap(), eva.await.unwrap()];
        // The administrator that is left gives the right back to the other one.
        let is_left = async |broker: &Broker| {
            broker.access.get_user(&by[left], "me").await.is_ok_and(|user| user.value.admin)
        };
        cluster.eventually(left, is_left).await;
        cluster
            .broker(left)
            .access
            .update_user(&by[left], names[1 - left], admin(true), None)
            .await
            .unwrap();
        for at in [0, 1] {
            cluster.eventually(at, async |_| count(at) == 2).await;
        }
        let (one, other) = if round < 9 {
            let demote = |at: usize| {
                cluster.broker(at).access.update_user(&by[at], names[1 - at], admin(false), None)
            };
            let (one, other) = tokio::join!(demote(0), demote(1));
            (one.map(drop), other.map(drop))
        } else {
            let delete = |at: usize| {
                cluster.broker(at).objects.delete_user(&by[at], names[1 - at], Owned::Refuse, None)
            };
            tokio::join!(delete(0), delete(1))
        };
        assert!(one.is_err() || other.is_err(), "round {round}: nobody is left");
        left = usize::from(other.is_ok());
        for at in 0..3 {
            cluster.eventually(at, async |_| count(at) > 0).await;
        }
    }
}

/// The queue would stay, without an owner.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_away_deletes_nobody_before_it_knows_what_they_own() {
    // A node hears of names in the order of their hashes: of this one last.
    let (mut cluster, jobs) = (Cluster::start().await, "jobs228");
    cluster.register(0, "ana").await;
    cluster.register(0, "eva").await;
    let token = cluster.token(0, "eva").await;
    let by = cluster.with(0, &cluster.token(0, "ana").await).await.unwrap();
    cluster.stop_node(2).await;
    for n in 0..60 {
        let queue = format!("q{n}");
        cluster.broker(0).objects.put_queue(&by, &queue, QueueChange::default()).await.unwrap();
    }
    let eva = cluster.with(0, &token).await.unwrap();
    cluster.broker(0).objects.put_queue(&eva, jobs, QueueChange::default()).await.unwrap();
    cluster.start_node(2).await;
    let deleted = cluster.broker(2).objects.delete_user(&eva, "me", Owned::Refuse, None).await;
    assert_eq!(deleted, Err(Refusal::StillOwns { count: 1 }));
}
