//! Three whole nodes, started as production starts them, joined by mTLS over TCP.
#![allow(clippy::unwrap_used)]

mod damaged_disks;

use super::common::eventually::eventually;
use super::common::fault_disk::FaultDisk;
use super::common::one::{HERE, PASSWORD};
use super::common::three::{content, put_queue};
use super::common::whole::{COUNT, Cluster as Whole};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::{Generation, SubscriptionId, UserId};
use tertulia_base::rng::SystemRng;
use tertulia_broker::{Deleted, Messages, QueueChange, SessionTerms};
use tertulia_node::config::Settings;
use tertulia_node::{Node, StartError};
use tertulia_protocol::op::{SettleAction, SettleItem};
use tertulia_replication::operations::receive::{Delivery, Lease, ReceiveError, Wanted};
use tertulia_replication::operations::send::{Outgoing, Sender, Stored};
use tertulia_replication::operations::settle::Settled;
use tertulia_replication::quorum::coordinator::StreamRef;
use tertulia_security::{DataKey, Keys};
use tokio::net::TcpStream;

const STREAM: Generation = Generation([3; 16]);

/// Three nodes that all know one queue.
struct Cluster {
    whole: Whole,
    wrapped: Vec<u8>,
}

impl Deref for Cluster {
    type Target = Whole;

    fn deref(&self) -> &Whole {
        &self.whole
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Whole {
        &mut self.whole
    }
}

impl Cluster {
    async fn start() -> Self {
        let whole = Whole::start().await;
        let keys = Keys::derive(&whole.secret(), &Settings::default().cluster.name);
        let wrapped = keys.wrap(STREAM, &DataKey::generate(&SystemRng), &SystemRng);
        put_queue(whole.node(0).registers(), STREAM, &wrapped, 600).await;
        Self { whole, wrapped }
    }

    fn stream(&self, node: &Node) -> StreamRef {
        node.replication().coordinator.stream(STREAM, 1, &self.wrapped, 3).unwrap()
    }

    async fn send(&self, at: usize, text: &str, all: bool) -> Stored {
        self.send_by(self.node(at), text, all).await
    }

    async fn send_by(&self, node: &Node, text: &str, all: bool) -> Stored {
        let sender = Sender { id: UserId([1; 16]), name: "alice".into() };
        let message = vec![Outgoing::plain(content(text))];
        node.replication()
            .operations
            .store(&self.stream(node), &sender, message, all)
            .await
            .remove(0)
    }

    async fn receive(&self, node: &Node) -> Result<Vec<Delivery>, ReceiveError> {
        self.receive_up_to(node, 10).await
    }

    async fn receive_up_to(&self, node: &Node, max: usize) -> Result<Vec<Delivery>, ReceiveError> {
        let wanted = Wanted {
            reader: SubscriptionId::QUEUE,
            holder: "bob".into(),
            requester: None,
            from_dead: false,
            max,
            bytes_max: 8 << 20,
            duration_ms: 60_000,
            in_flight_max: 120_000,
            retention_ms: u64::MAX,
        };
        let granted =
            node.replication().operations.try_receive(&self.stream(node), &wanted).await?;
        Ok(granted.hand_over())
    }

    async fn ack(&self, node: &Node, lease: &Lease) -> Vec<Settled> {
        let item = SettleItem {
            place: lease.place,
            requester: lease.requester,
            counter: lease.counter,
            receive_count: lease.receive_count,
            failure_count: lease.failure_count,
            action: SettleAction::Ack,
        };
        let stream = self.stream(node);
        node.replication()
            .operations
            .settle(&stream, SubscriptionId::QUEUE, vec![item], false)
            .await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g1_what_one_node_stored_another_receives() {
    let cluster = Cluster::start().await;
    let stored = cluster.send(0, "one", true).await;
    assert!(matches!(stored, Stored::Done { copies: 3, .. }), "{stored:?}");
    let got = cluster.receive(cluster.node(1)).await.unwrap();
    assert_eq!(got.len(), 1);
    assert_eq!(got[0].content, content("one"));
    assert!(cluster.receive(cluster.node(2)).await.unwrap().is_empty(), "it is under lease");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g19_one_stopped_the_others_go_on_and_it_is_found_again() {
    let mut cluster = Cluster::start().await;
    cluster.send(0, "zero", true).await;
    let before = cluster.node(2).boot();
    cluster.stop_node(2).await;
    let stored = cluster.send(0, "one", false).await;
    assert!(matches!(stored, Stored::Done { copies: 2, .. }), "{stored:?}");
    cluster.start_node(2).await;
    assert!(cluster.node(2).boot() > before);
    // No other node was restarted: only a send to all copies can tell that the third is back.
    let stored = cluster.send(0, "two", true).await;
    assert!(matches!(stored, Stored::Done { copies: 3, .. }), "{stored:?}");
    // A node counts as alive when each class of calls has its connection again.
    let is_alive = async || cluster.node(0).replication().coordinator.peers().alive(cluster.ids[2]);
    eventually("the first takes it for alive", Duration::from_secs(30), is_alive).await;
    // And the node that came back reaches the others.
    cluster.until_reached_from(cluster.node(2)).await;
    let stored = cluster.send(2, "three", true).await;
    assert!(matches!(stored, Stored::Done { copies: 3, .. }), "{stored:?}");
}

/// H4, H12: an older copy has forgotten what the node has answered, and would draw its numbers again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r4_f14_a_node_that_was_put_back_does_not_vote_again() {
    let mut cluster = Cluster::start().await;
    cluster.stop_node(2).await;
    let copy = cluster.disks[2].durable_image();
    cluster.start_node(2).await;
    cluster.stop_node(2).await;
    let clock = cluster.clocks[2].clone();
    let refused = cluster.try_node(Some(2), &FaultDisk::with_image(copy), clock).await;
    assert!(matches!(refused, Err(StartError::OlderCopy { node }) if node == cluster.ids[2]));
    // The folder as it was before still works.
    cluster.start_node(2).await;
    cluster.until_reached_from(cluster.node(2)).await;
    let stored = cluster.send(2, "one", true).await;
    assert!(matches!(stored, Stored::Done { copies: 3, .. }), "{stored:?}");
}

/// Otherwise it would wait for ever: it cannot store what others tell it, and is not restarted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r7_a_node_whose_store_fails_while_it_waits_for_the_others_ends() {
    let mut cluster = Cluster::start().await;
    let at = cluster.node(2).peers_addr().unwrap();
    for at in 0..COUNT {
        cluster.stop_node(at).await;
    }
    let start = |at: usize| {
        let clock = cluster.clocks[at].clone();
        cluster.try_node(Some(at), &cluster.disks[at], clock)
    };
    let breaks = async {
        while TcpStream::connect(at).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        cluster.disks[2].fail_writes(true);
        // Node 0 tells node 2 of its start.
        start(0).await.map(drop)
    };
    let ended = async {
        tokio::select! {
            ended = start(2) => ended.map(drop),
            other = breaks => panic!("nobody could tell the first enough: {other:?}"),
        }
    };
    let ended = tokio::time::timeout(Duration::from_secs(30), ended).await.expect("it ends");
    assert!(matches!(ended, Err(StartError::Unusable(_))), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g19_two_stopped_nothing_is_stored_and_nobody_waits_long() {
    let mut cluster = Cluster::start().await;
    cluster.send(0, "zero", true).await;
    cluster.stop_node(1).await;
    cluster.stop_node(2).await;
    let sending = cluster.send(0, "one", false);
    let stored = tokio::time::timeout(Duration::from_secs(4), sending).await.unwrap();
    assert_eq!(stored, Stored::Unknown);
    assert!(!cluster.node(0).replication().coordinator.peers().alive(cluster.ids[1]));
}

/// A node whose disk was lost is a new one: it has no vote, and serves clients through the members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f15_a_gateway_sends_receives_and_settles_by_the_members() {
    let cluster = Cluster::start().await;
    let gateway = cluster.try_node(None, &FaultDisk::new(), Arc::default()).await.unwrap();
    cluster.until_reached_from(&gateway).await;
    let stored = cluster.send_by(&gateway, "one", true).await;
    assert!(matches!(stored, Stored::Done { copies: 3, .. }), "{stored:?}");
    assert_eq!(
        gateway.replication().coordinator.census(&cluster.stream(&gateway), None).await,
        Some(1)
    );
    let got = cluster.receive(&gateway).await.unwrap();
    assert_eq!(cluster.ack(&gateway, &got[0].lease).await, [Settled::Done]);
    assert_eq!(
        cluster.node(0).replication().coordinator.census(&cluster.stream(&gateway), None).await,
        Some(0)
    );
    gateway.stop().await;
}

/// The value of a counter over all of its labels, without the classes of calls that run in the background.
fn counted(metrics: &PrometheusHandle, name: &str) -> f64 {
    let text = metrics.render();
    let is_own = |line: &&str| line.contains("repair") || line.contains("control");
    let lines = text.lines().filter(|line| line.starts_with(name) && !is_own(line));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

/// Calls, bytes and fsyncs of one operation, which is done `times` times in a row. Calls that hurry a spare replica
/// are left out: their number depends on how busy the machine is.
async fn cost(
    (cluster, metrics): (&Cluster, &PrometheusHandle),
    what: &str,
    times: u32,
    mut one: impl AsyncFnMut(),
) -> [f64; 3] {
    let now = || {
        let syncs = cluster.disks.iter().map(FaultDisk::syncs).sum::<u64>() as f64;
        let (calls, bytes) = ("tertulia_peer_calls_total", "tertulia_peer_bytes_total");
        let hurried = counted(metrics, "tertulia_spares_hurried_total");
        [counted(metrics, calls) - hurried, counted(metrics, bytes), syncs]
    };
    let before = now();
    for _ in 0..times {
        one().await;
    }
    let after = now();
    let [calls, bytes, syncs] = std::array::from_fn(|i| (after[i] - before[i]) / f64::from(times));
    println!("{what}: {calls:.2} calls, {bytes:.0} bytes, {syncs:.2} fsyncs on three disks");
    [calls, bytes, syncs]
}

/// On one thread, so that a recorder of its own sees what these nodes do and nothing else. A replica that
/// is behind gets several requests in one call, and takes them with one fsync: on a busy machine an
/// operation costs less, and never more. Sends wait for all copies, else they would be batched, too.
#[tokio::test]
async fn a_send_a_lease_and_an_ack_cost_a_call_a_replica_and_an_fsync_a_disk() {
    const TIMES: u32 = 100;
    let recorder = PrometheusBuilder::new().build_recorder();
    let metrics = recorder.handle();
    let _here = metrics::set_default_local_recorder(&recorder);
    let cluster = Cluster::start().await;
    cluster.send(0, "warm", true).await;
    let seen = (&cluster, &metrics);
    let text = "x".repeat(1_024);
    let [calls, bytes, syncs] = cost(seen, "send of 1 KiB", TIMES, async || {
        assert!(matches!(cluster.send(0, &text, true).await, Stored::Done { .. }));
    })
    .await;
    assert!((1.9..=2.1).contains(&calls) && (1.0..=3.3).contains(&syncs));
    assert!((2_048.0..=2_800.0).contains(&bytes));
    let mut leases = Vec::new();
    let [calls, _, syncs] = cost(seen, "lease of 1 message", TIMES, async || {
        let got = cluster.receive_up_to(cluster.node(0), 1).await.unwrap();
        leases.extend(got.into_iter().map(|delivery| delivery.lease));
    })
    .await;
    // One more call where another node dispatches.
    assert!((1.0..=3.2).contains(&calls) && (1.0..=3.3).contains(&syncs));
    assert_eq!(leases.len(), TIMES as usize);
    // A call is counted when it returns, and calls for the leases may still be in flight from any node to its spare
    // replica. A send that waits for all replicas flushes those of the node that it goes through.
    for node in 0..COUNT {
        cluster.send(node, "synced by all", true).await;
    }
    let mut leases = leases.into_iter();
    let [calls, _, syncs] = cost(seen, "ack of 1 message", TIMES, async || {
        let lease = leases.next().unwrap();
        assert_eq!(cluster.ack(cluster.node(0), &lease).await, [Settled::Done]);
    })
    .await;
    assert!((1.0..=2.1).contains(&calls) && (1.0..=3.3).contains(&syncs));
}

/// The request that asks whether a queue is empty also closes it: to close it first would be another round.
/// Only one deletion, as the worker that finishes deletions would take part in the next.
#[tokio::test]
async fn deleting_an_empty_queue_costs_three_calls_a_replica() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let metrics = recorder.handle();
    let _here = metrics::set_default_local_recorder(&recorder);
    let cluster = Cluster::start().await;
    let broker = cluster.node(0).broker();
    broker.access.register(None, HERE, "ana", PASSWORD).await.unwrap();
    let terms = SessionTerms { ttl_seconds: 600, bound: false };
    let session = broker.access.log_in("ana", PASSWORD, terms, HERE).await.unwrap();
    let by = broker.access.authenticate_bearer(session.token.as_str(), HERE).await.unwrap();
    broker.objects.put_queue(&by, "empty", QueueChange::default()).await.unwrap();
    let [calls, ..] = cost((&cluster, &metrics), "deletion of an empty queue", 1, async || {
        let deleted = broker.objects.delete_queue(&by, "empty", Messages::Refuse, None).await;
        assert_eq!(deleted, Ok(Deleted::Gone));
    })
    .await;
    // Counted, closed and counted again, closed for good: by two other replicas, and one may be late.
    assert!((3.0..=6.0).contains(&calls), "{calls}");
}
