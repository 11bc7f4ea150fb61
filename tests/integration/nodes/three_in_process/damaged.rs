//! A disk that has lost rows, or has no room: the others go on at once, and the replica comes back by itself.

use super::{LEASE_MS, Three, content, eventually};
use std::time::Duration;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::limits::OPERATION_TIME;
use tertulia_protocol::op::{ReleaseOutcome, SettleAction};
use tertulia_replication::operations::receive::ReceiveError;
use tertulia_replication::operations::send::{Outgoing, Stored};
use tertulia_replication::operations::settle::Settled;
use tertulia_store::Table;

/// Two of three replicas have granted a lease, and one of them loses the record of that. With the third,
/// which was away, it would be a majority that does not know the lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r8_a_replica_that_lost_its_grants_votes_only_after_copying_them() {
    let three = Three::start().await;
    let [a, b, c] = three.sides().0[..] else { panic!("three replicas") };
    three.send_at(a, Outgoing::plain(content("one")), true).await;
    three.kill(c);
    assert_eq!(three.receive_at(a, 1, 100 * LEASE_MS).await.unwrap().len(), 1);
    three.revive(c).await;
    assert_eq!(three.leased(c).await, 0, "it has missed the lease");
    assert!(three.read_damaged(b, Table::Grants).await);
    three.receive_at(b, 1, LEASE_MS).await.unwrap();
    assert!(!three.renew(b).await, "it waits before it copies");
    three.kill(a);
    let again = three.receive_at(c, 1, LEASE_MS).await.unwrap_or_default();
    assert!(again.is_empty(), "two hold one message");
    three.revive(a).await;
    assert!(!three.renew(b).await, "what it has voted for may be under way");
    three.pass(OPERATION_TIME + Duration::from_secs(1));
    assert!(three.renew(b).await);
    three.kill(a);
    assert!(three.receive_at(c, 1, LEASE_MS).await.unwrap().is_empty(), "it knows of the lease");
}

/// Whichever table is damaged, clients can send and receive through any node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g19_a_damaged_row_of_any_table_stops_nothing() {
    let tables = [Table::Streams, Table::Grants, Table::Attempts, Table::Marks, Table::Identities];
    for table in tables {
        let three = Three::start().await;
        let dispatcher = three.sides().0[0];

        let late = Outgoing { delay_ms: 60_000, ..Outgoing::plain(content("later")) };
        let named = super::keyed("k", "named");
        let plain = Outgoing::plain(content("plain"));
        three.send_all_at(dispatcher, vec![named, plain, late]).await;
        // One message is leased, and one has failed.
        let first = three.receive_at(dispatcher, 1, LEASE_MS).await.unwrap().remove(0);
        assert_eq!(three.receive_at(dispatcher, 1, LEASE_MS).await.unwrap().len(), 1);
        let action = SettleAction::Release { outcome: ReleaseOutcome::Failed, delay_ms: None };
        let failed = first.lease.item(action);
        three.settle_at(dispatcher, failed, false).await;
        // The answer may come before the dispatcher has written its own row.
        let is_damaged = async || three.read_damaged(dispatcher, table).await;
        eventually("the table has rows", Duration::from_secs(10), is_damaged).await;
        for node in 0..3 {
            let sent = three.send_at(node, Outgoing::plain(content("next")), false).await;
            assert!(matches!(sent, Stored::Done { .. }), "{table:?} at {node}: {sent:?}");
            let got = three.receive_at(node, 1, LEASE_MS).await;
            assert_eq!(got.map(|got| got.len()).ok(), Some(1), "{table:?} at {node}");
        }
        three.renew(dispatcher).await;
        three.pass(OPERATION_TIME + Duration::from_secs(1));
        assert!(three.renew(dispatcher).await, "{table:?}");
        let count = three.count(dispatcher).await;
        assert_eq!(count, three.count((dispatcher + 1) % 3).await, "{table:?}: it has all again");
    }
}

/// The receive that runs into the error succeeds too, whether it was forwarded or not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g19_a_read_error_at_the_dispatcher_stops_nothing() {
    for through in 0..2 {
        let three = Three::start().await;
        let replicas = three.sides().0;
        three.send("one", true).await;
        three.unload(replicas[0]);
        assert_eq!(three.count(replicas[0]).await, 1, "it is loaded, without its payload");
        three.fail_reads(replicas[0], true);
        let got = three.receive_at(replicas[through], 1, 100 * LEASE_MS).await;
        assert_eq!(got.map(|got| got.len()), Ok(1), "through replica {through}");
        assert!(!three.renew(replicas[0]).await, "it is damaged");
        three.fail_reads(replicas[0], false);
        three.pass(OPERATION_TIME + Duration::from_secs(1));
        assert!(three.renew(replicas[0]).await);
        assert_eq!(three.count(replicas[0]).await, 1);
    }
}

/// The dispatcher can store nothing, and so lacks new messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g19_a_full_disk_stops_nothing() {
    let three = Three::start().await;
    let dispatcher = three.sides().0[0];
    three.send("before", true).await;
    three.fill(dispatcher, true);
    let is_full = async || three.is_full(dispatcher);
    eventually("the store has noticed", Duration::from_secs(10), is_full).await;
    for node in 0..3 {
        let sent = three.send_at(node, Outgoing::plain(content("one")), false).await;
        assert!(matches!(sent, Stored::Done { copies: 2, .. }), "at {node}: {sent:?}");
    }
    let mut got = 0;
    for node in [0, 1, 2, 0] {
        got += three.receive_at(node, 1, LEASE_MS).await.unwrap().len();
    }
    assert_eq!(got, 4);
    three.fill(dispatcher, false);
}

/// A message is stored at two replicas. One has lost it, the other is away: the queue is not empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r13_f27_a_peer_that_cannot_tell_what_it_lost_does_not_confirm_an_empty_queue() {
    let three = Three::start().await;
    let [a, b, c] = three.sides().0[..] else { panic!("three replicas") };
    three.kill(a);
    three.send_at(b, Outgoing::plain(content("one")), true).await;
    three.revive(a).await;
    three.lose_messages(b).await;
    three.kill(c);
    assert_eq!(three.receive_at(a, 1, LEASE_MS).await.err(), Some(ReceiveError::NoQuorum));
    three.revive(c).await;
    assert_eq!(three.receive_at(a, 1, LEASE_MS).await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g19_grouped_sends_go_on_while_the_copy_of_the_dispatcher_is_damaged() {
    let three = Three::start().await;
    three.send("before", true).await;
    assert!(three.read_damaged(three.sides().0[0], Table::Streams).await);
    let mut message = Outgoing::plain(content("next"));
    message.content.group = Some("g".into());
    for node in 0..3 {
        let sent = three.send_at(node, message.clone(), false).await;
        assert!(matches!(sent, Stored::Done { .. }), "at {node}: {sent:?}");
    }
}

/// A message is stored at two replicas. The dispatcher has lost it, the other one is away.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r13_f27_a_dispatcher_that_cannot_tell_what_it_lost_does_not_count_itself() {
    let three = Three::start().await;
    let [a, b, c] = three.sides().0[..] else { panic!("three replicas") };
    three.kill(b);
    three.send_at(a, Outgoing::plain(content("one")), true).await;
    three.revive(b).await;
    three.lose_messages(a).await;
    three.kill(c);
    assert_eq!(three.receive_at(a, 1, LEASE_MS).await.err(), Some(ReceiveError::NoQuorum));
}

/// A message is stored at two replicas and damaged at one of them. A copy from the damaged replica and the
/// third one is a copy from a majority, and lacks the message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r2_r13_a_copy_from_a_damaged_replica_does_not_end_a_handoff() {
    let three = Three::start().await;
    let [a, b, c] = three.sides().0[..] else { panic!("three replicas") };
    three.kill(a);
    three.send_at(b, Outgoing::plain(content("one")), true).await;
    three.revive(a).await;
    three.damage(b).await;
    assert!(!three.take_over(a, &[b]).await);
    assert_eq!(three.count(a).await, 0);
    assert!(three.take_over(a, &[b, c]).await);
    assert_eq!(three.count(a).await, 1);
}

/// The only intact copy of a message is at the replica whose other rows are damaged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r13_g18_repairing_a_queue_keeps_its_intact_messages() {
    let three = Three::start().await;
    let [a, b, c] = three.sides().0[..] else { panic!("three replicas") };
    three.kill(a);
    three.send_at(b, Outgoing::plain(content("one")), true).await;
    three.revive(a).await;
    three.damage(c).await;
    three.mark_damaged(b).await;
    three.refill(b).await;
    let got = three.receive_at(a, 10, LEASE_MS).await.unwrap();
    assert_eq!(got.into_iter().map(|it| it.content).collect::<Vec<_>>(), [content("one")]);
}

/// The damaged replica has missed an acknowledgement of one subscription, and loses the rows of the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r13_g18_repairing_a_topic_neither_settles_nor_reopens_a_message() {
    let readers @ [done, waiting] = [1, 2].map(|id| SubscriptionId([id; 16]));
    let three = Three::topic().await;
    three.put_set_at(0, 1, &readers).await;
    let [a, b, c] = three.sides().0[..] else { panic!("three replicas") };
    three.send_at(a, Outgoing::plain(content("one")), true).await;
    three.kill(b);
    let ack = three.read_at(a, done).await[0].lease.item(SettleAction::Ack);
    assert_eq!(three.settle_as(a, done, ack).await, Settled::Done);
    three.revive(b).await;
    assert!(three.lose_rows(b, Table::Open).await > 0);
    three.mark_damaged(b).await;
    three.refill(b).await;
    three.catch_up(c, b as u64).await;
    three.kill(a);
    assert!(three.read_at(b, done).await.is_empty());
    assert_eq!(three.read_at(b, waiting).await.len(), 1);
}

/// A replica that stays has unread damage. The one that leaves may hold the last intact copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r2_g18_a_read_back_finds_damage_at_another_replica() {
    let three = Three::start().await;
    let [a, b, c] = three.sides().0[..] else { panic!("three replicas") };
    three.send("one", true).await;
    three.damage(b).await;
    assert_eq!([three.read_back(a, b).await, three.read_back(a, c).await], [false, true]);
    three.catch_up(b, c as u64).await;
    assert!(three.read_back(a, b).await);
}
