//! Whole nodes whose files are damaged while they are stopped.

use super::{Cluster, STREAM};
use crate::common::eventually::eventually;
use crate::common::fault_disk::{FaultDisk, SMALL_STORE, files_of};
use crate::common::one::{HERE, PASSWORD};
use crate::common::rows::{offsets_of, stored_rows};
use crate::common::three::{content, put_queue};
use crate::common::whole::Cluster as Whole;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::UserId;
use tertulia_base::limits::OPERATION_TIME;
use tertulia_base::rng::SystemRng;
use tertulia_broker::SessionTerms;
use tertulia_broker::cluster::layout::Ordered;
use tertulia_node::StartError;
use tertulia_node::config::Settings;
use tertulia_protocol::layout::changes::LayoutOrder;
use tertulia_replication::operations::send::{Outgoing, Sender};
use tertulia_replication::repair::ScrubSettings;
use tertulia_security::{DataKey, Keys};
use tertulia_store::{Store, Table};

const MESSAGES: usize = 10;
const PATIENCE: Duration = Duration::from_secs(60);

/// A cluster of `count` nodes, each of which has all messages of the queue.
async fn with_messages(count: usize) -> Cluster {
    let whole = Whole::of(count).await;
    let keys = Keys::derive(&whole.secret(), &Settings::default().cluster.name);
    let wrapped = keys.wrap(STREAM, &DataKey::generate(&SystemRng), &SystemRng);
    put_queue(whole.node(0).registers(), STREAM, &wrapped, 600).await;
    let cluster = Cluster { whole, wrapped };
    for n in 0..MESSAGES {
        cluster.send(0, &format!("message {n}"), true).await;
    }
    cluster
}

/// Flips a bit near the value of a table's first row, in each copy of its page. `shift` 0 hits the value, and -1 the
/// last key of the page.
fn flip(disk: &FaultDisk, table: Table, shift: isize) {
    let image = disk.image();
    for at in offsets_of(&image, &stored_rows(&image, table)[0]) {
        disk.flip(at.checked_add_signed(shift).unwrap(), 1);
    }
}

/// Damages a page of a node, and lets the node run into it.
async fn lose_page(cluster: &mut Cluster, at: usize, table: Table) {
    cluster.stop_node(at).await;
    flip(&cluster.disks[at], table, -1);
    cluster.start_node(at).await;
    let coordinator = &cluster.node(at).replication().coordinator;
    assert!(coordinator.replica().cell(STREAM).await.is_err(), "{table:?}");
    assert_eq!(coordinator.ailments().damaged_streams, 1);
}

/// Without its sizes, a replica would take all messages for settled, and tell the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r8_g18_a_queue_that_lost_a_page_is_copied_from_the_other_replicas() {
    let mut cluster = with_messages(3).await;
    lose_page(&mut cluster, 2, Table::Sizes).await;
    expect_copied(cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r8_g18_a_queue_that_lost_a_page_is_also_copied_after_a_rebuild_at_the_start() {
    let mut cluster = with_messages(3).await;
    cluster.stop_node(2).await;
    flip(&cluster.disks[2], Table::Sizes, -1);
    let store = Store::open(Arc::new(cluster.disks[2].clone()), &SMALL_STORE).unwrap();
    assert!(store.scan(Table::Sizes, Bound::Unbounded, Bound::Unbounded, 1).is_err());
    drop(store);
    cluster.start_node(2).await;
    expect_copied(cluster).await;
}

/// Node 2 does not vote until it has all messages again.
async fn expect_copied(mut cluster: Cluster) {
    assert!(cluster.node(2).replication().coordinator.ailments().had_damaged_metadata);
    let replica = cluster.node(2).replication().coordinator.replica().clone();
    assert!(!replica.is_sound(STREAM));
    eventually("its rows are salvaged", PATIENCE, async || replica.cell(STREAM).await.is_ok())
        .await;
    cluster.clocks[2].advance_ms(2 * OPERATION_TIME.as_millis() as u64);
    eventually("it is copied", PATIENCE, async || replica.is_sound(STREAM)).await;
    assert_eq!(replica.count_loaded(STREAM), Some(MESSAGES as u64));
    cluster.stop_node(0).await;
    assert_eq!(cluster.receive(cluster.node(2)).await.unwrap().len(), MESSAGES);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r8_a_sole_member_that_lost_a_page_serves_what_is_intact() {
    let mut cluster = with_messages(1).await;
    lose_page(&mut cluster, 0, Table::Sizes).await;
    cluster.stop_node(0).await;
    flip(&cluster.disks[0], Table::Records, -1);
    cluster.start_node(0).await;
    let coordinator = &cluster.node(0).replication().coordinator;
    eventually("it serves again", PATIENCE, async || coordinator.replica().is_sound(STREAM)).await;
    assert!(coordinator.ailments().had_damaged_metadata);
    cluster.send(0, "later", true).await;
    assert_eq!(cluster.receive_up_to(cluster.node(0), 20).await.unwrap().len(), MESSAGES + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r8_a_member_that_lost_a_page_of_votes_does_not_vote_again() {
    let mut cluster = with_messages(3).await;
    cluster.stop_node(2).await;
    flip(&cluster.disks[2], Table::Acceptors, -1);
    let started = cluster.try_node(Some(2), &cluster.disks[2], cluster.clocks[2].clone()).await;
    assert!(matches!(started, Err(StartError::OlderCopy { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r2_g1_a_drain_repairs_unread_damage_before_the_good_copy_leaves() {
    let mut cluster = with_messages(2).await;
    cluster.stop_node(0).await;
    flip(&cluster.disks[0], Table::Messages, 0);
    cluster.start_node(0).await;
    cluster.node(0).ready_within(PATIENCE).await;
    cluster.until_reached_from(cluster.node(0)).await;
    let broker = cluster.node(0).broker().clone();
    broker.access.register(None, HERE, "ana", PASSWORD).await.unwrap();
    let terms = SessionTerms { ttl_seconds: 600, bound: false };
    let session = broker.access.log_in("ana", PASSWORD, terms, HERE).await.unwrap();
    let by = broker.access.authenticate_bearer(session.token.as_str(), HERE).await.unwrap();
    let order = LayoutOrder::Drain(cluster.ids[1]);
    let ordered = Ordered { order, accepts_loss: false, is_dry: false };
    broker.cluster.change_layout(&by, ordered).await.unwrap();
    let layouts = cluster.node(0).replication().coordinator.layouts().clone();
    eventually("the drain ends", PATIENCE, async || layouts.is_alone()).await;
    cluster.stop_node(1).await;
    assert_eq!(cluster.receive(cluster.node(0)).await.unwrap().len(), MESSAGES);
}

/// A joining node needs every vote, and by then the old member can no longer repair one on its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r8_a_sole_member_rewrites_damaged_and_lost_votes_when_it_starts() {
    let mut cluster = with_messages(1).await;
    for shift in [0, -1] {
        cluster.stop_node(0).await;
        let votes = |disk: &FaultDisk| stored_rows(&disk.image(), Table::Acceptors).len();
        let before = votes(&cluster.disks[0]);
        flip(&cluster.disks[0], Table::Acceptors, shift);
        assert!(votes(&cluster.disks[0]) < before);
        cluster.start_node(0).await;
        assert!(votes(&cluster.disks[0]) >= before, "shift {shift}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g18_the_scrubber_has_a_message_repaired_that_nobody_receives() {
    let mut cluster = with_messages(3).await;
    cluster.stop_node(2).await;
    flip(&cluster.disks[2], Table::Messages, 0);
    cluster.start_node(2).await;
    let intact = || stored_rows(&cluster.disks[2].image(), Table::Messages).len();
    assert_eq!(intact(), MESSAGES - 1);
    assert_eq!(cluster.node(2).replication().repairer.scrub_all(ScrubSettings::default()).await, 0);
    eventually("it is repaired", PATIENCE, async || intact() == MESSAGES).await;
}

/// A scrub reads one table after the other, so it sees messages that are newer than the context it has read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g19_scrubbing_a_busy_queue_finds_no_damage() {
    let cluster = with_messages(1).await;
    // Reading their timers takes long enough for sends to come in between.
    let delayed = Outgoing { delay_ms: 600_000, ..Outgoing::plain(content("later")) };
    let sender = Sender { id: UserId([1; 16]), name: "alice".into() };
    let (operations, stream) =
        (&cluster.node(0).replication().operations, cluster.stream(cluster.node(0)));
    operations.store(&stream, &sender, vec![delayed; 1_000], false).await;
    let sending = async || {
        for _ in 0..200 {
            cluster.send(0, "more", false).await;
        }
    };
    let scrubbing =
        async { while cluster.node(0).replication().repairer.read_back(STREAM).await.is_ok() {} };
    tokio::select! {
        _ = futures_util::future::join_all((0..8).map(|_| sending())) => {}
        () = scrubbing => panic!("a healthy queue counts as damaged"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g18_the_scrubber_finds_damage_under_a_cached_page() {
    let mut cluster = with_messages(3).await;
    // A restart moves the rows from the journal into the tables.
    cluster.stop_node(2).await;
    cluster.start_node(2).await;
    let node = cluster.node(2);
    node.replication().repairer.scrub_all(ScrubSettings::default()).await;
    assert!(!node.has_damaged_pages());
    flip(&cluster.disks[2], Table::Sizes, -1);
    node.replication().repairer.scrub_all(ScrubSettings::default()).await;
    assert!(node.has_damaged_pages());
    tokio::time::timeout(PATIENCE, node.must_end()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g18_a_sole_member_loses_nothing_to_a_page_that_is_unreadable_for_a_while() {
    let mut cluster = with_messages(1).await;
    cluster.stop_node(0).await;
    let (disk, image) = (cluster.disks[0].clone(), cluster.disks[0].image());
    let row = &stored_rows(&image, Table::Sizes)[0];
    for at in offsets_of(files_of(&image)[0], row) {
        disk.fail_table_reads_at(at as u64);
    }
    cluster.start_node(0).await;
    let replica = cluster.node(0).replication().coordinator.replica().clone();
    assert!(replica.cell(STREAM).await.is_err());
    // The first read counts as three, and each attempt to repair the page adds one.
    let mut failed = 0;
    let has_retried = async || {
        failed += disk.take_failed_reads().bad_sector;
        failed >= 5
    };
    eventually("it keeps trying", PATIENCE, has_retried).await;
    assert!(replica.store().pending_damage().is_some(), "the page is given up");
    disk.clear_bad_sectors();
    eventually("it serves again", PATIENCE, async || replica.is_sound(STREAM)).await;
    assert_eq!(cluster.receive(cluster.node(0)).await.unwrap().len(), MESSAGES);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g18_a_sole_member_delivers_messages_that_were_unreadable_for_a_while() {
    let cluster = with_messages(1).await;
    let node = cluster.node(0);
    // This drops the cached payloads.
    node.replication().coordinator.replica().forget(STREAM);
    let cell = node.replication().coordinator.replica().cell(STREAM).await.unwrap();
    let holes = || cell.decide(|stream| stream.count_holes());
    cluster.disks[0].fail_journal_reads(true);
    assert!(cluster.receive(node).await.unwrap_or_default().is_empty());
    assert_eq!(holes(), MESSAGES);
    cluster.disks[0].fail_journal_reads(false);
    eventually("they are read again", PATIENCE, async || holes() == 0).await;
    assert_eq!(cluster.receive(node).await.unwrap().len(), MESSAGES);
}
