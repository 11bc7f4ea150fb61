//! Tests three full nodes, started as in production and connected by mTLS over TCP.
#![allow(clippy::unwrap_used)]

mod corrupt_disks;
mod lost_leases;
mod routing_headers;

use common::eventually::eventually;
use common::fault_disk::FaultDisk;
use common::node_cluster::{Cluster as BaseCluster, NODE_COUNT};
use common::replica_cluster::{content, put_queue};
use common::single_node::{LOCALHOST, PASSWORD};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::{Generation, SubscriptionId, UserId};
use tertulia_base::rng::SystemRng;
use tertulia_broker::{DeletionOutcome, MessagePolicy, QueueChange, SessionOptions};
use tertulia_node::config::Settings;
use tertulia_node::{Node, StartError};
use tertulia_protocol::op::{SettleAction, SettleItem};
use tertulia_replication::operations::receive::carried_acks::CarriedAcks;
use tertulia_replication::operations::receive::{Delivery, Lease, ReceiveError, ReceiveOptions};
use tertulia_replication::operations::send::{NewMessage, Sender, StoreOutcome};
use tertulia_replication::operations::settle::SettleOutcome;
use tertulia_replication::quorum::coordinator::StreamRef;
use tertulia_security::{DataKey, Keys};
use tokio::net::TcpStream;

const STREAM: Generation = Generation([3; 16]);

/// Three nodes with one queue.
struct Cluster {
    inner: BaseCluster,
    wrapped_key: Vec<u8>,
}

impl Deref for Cluster {
    type Target = BaseCluster;

    fn deref(&self) -> &BaseCluster {
        &self.inner
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut BaseCluster {
        &mut self.inner
    }
}

impl Cluster {
    async fn start() -> Self {
        let inner = BaseCluster::start().await;
        let keys = Keys::derive(&inner.secret(), &Settings::default().cluster.name);
        let wrapped_key = keys.wrap(STREAM, &DataKey::generate(&SystemRng), &SystemRng);
        put_queue(inner.node(0).registers(), STREAM, &wrapped_key, 600).await;
        Self { inner, wrapped_key }
    }

    fn stream(&self, node: &Node) -> StreamRef {
        node.replication().coordinator.stream(STREAM, 1, &self.wrapped_key, 3).unwrap()
    }

    async fn send(&self, index: usize, text: &str, wait_for_all: bool) -> StoreOutcome {
        self.send_via(self.node(index), text, wait_for_all).await
    }

    async fn send_via(&self, node: &Node, text: &str, wait_for_all: bool) -> StoreOutcome {
        let sender = Sender { id: UserId([1; 16]), name: "alice".into() };
        let message = vec![NewMessage::new(content(text))];
        node.replication()
            .operations
            .sends
            .send(&self.stream(node), &sender, message, wait_for_all)
            .await
            .outcomes
            .remove(0)
    }

    async fn receive(&self, node: &Node) -> Result<Vec<Delivery>, ReceiveError> {
        self.receive_up_to(node, 10).await
    }

    async fn receive_up_to(&self, node: &Node, max: usize) -> Result<Vec<Delivery>, ReceiveError> {
        let options = ReceiveOptions {
            reader: SubscriptionId::QUEUE,
            holder: "bob".into(),
            requester: None,
            from_dead: false,
            max,
            max_per_group: 1,
            bytes_max: 8 << 20,
            duration_ms: 60_000,
            in_flight_max: 120_000,
            retention_ms: u64::MAX,
        };
        let acks = &mut CarriedAcks::default();
        let granted = node
            .replication()
            .operations
            .receives
            .receive(&self.stream(node), &options, acks)
            .await?;
        Ok(granted.into_deliveries())
    }

    async fn ack(&self, node: &Node, lease: &Lease) -> Vec<SettleOutcome> {
        let item = SettleItem {
            position: lease.position,
            requester: lease.requester,
            counter: lease.counter,
            receive_count: lease.receive_count,
            failure_count: lease.failure_count,
            action: SettleAction::Ack,
        };
        let stream = self.stream(node);
        node.replication()
            .operations
            .settlements
            .settle(&stream, SubscriptionId::QUEUE, vec![item], false)
            .await
    }
}

/// Covers G1.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_sent_through_one_node_is_received_through_another() {
    let cluster = Cluster::start().await;
    let outcome = cluster.send(0, "one", true).await;
    assert!(matches!(outcome, StoreOutcome::Done { copies: 3, .. }), "{outcome:?}");
    let deliveries = cluster.receive(cluster.node(1)).await.unwrap();
    assert_eq!(deliveries.len(), 1);
    assert_eq!(deliveries[0].content, content("one"));
    assert!(cluster.receive(cluster.node(2)).await.unwrap().is_empty(), "the message is leased");
}

/// Covers G19.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_tolerates_stopped_node_and_reconnects() {
    let mut cluster = Cluster::start().await;
    cluster.send(0, "zero", true).await;
    let before = cluster.node(2).incarnation();
    cluster.stop_node(2).await;
    let outcome = cluster.send(0, "one", false).await;
    assert!(matches!(outcome, StoreOutcome::Done { copies: 2, .. }), "{outcome:?}");
    cluster.start_node(2).await;
    assert!(cluster.node(2).incarnation() > before);
    // A node counts as alive once the connections of all call classes are restored.
    let is_alive = async || cluster.node(0).replication().coordinator.peers().is_up(cluster.ids[2]);
    eventually("node 0 considers node 2 alive", Duration::from_secs(30), is_alive).await;
    // Only node 2 was restarted. A send that waits for all replicas shows that node 0 can reach it
    // again.
    let outcome = cluster.send(0, "two", true).await;
    assert!(matches!(outcome, StoreOutcome::Done { copies: 3, .. }), "{outcome:?}");
    // The restarted node can also reach its peers.
    cluster.wait_for_peers(cluster.node(2)).await;
    let outcome = cluster.send(2, "three", true).await;
    assert!(matches!(outcome, StoreOutcome::Done { copies: 3, .. }), "{outcome:?}");
}

/// A data directory that is restored from an older backup lacks the node's later votes, and the
/// node would reuse its sequence numbers (RestoredNodesDoNotVote, DotsIncludeIncarnation).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_restored_from_old_backup_does_not_vote() {
    let mut cluster = Cluster::start().await;
    cluster.stop_node(2).await;
    let backup = cluster.disks[2].durable_image();
    cluster.start_node(2).await;
    cluster.stop_node(2).await;
    let clock = cluster.clocks[2].clone();
    let result = cluster.try_start_node(Some(2), &FaultDisk::with_image(backup), clock).await;
    assert!(matches!(result, Err(StartError::StaleData { node }) if node == cluster.ids[2]));
    // The up-to-date data directory still works.
    cluster.start_and_connect(2).await;
    cluster.wait_for_peers(cluster.node(2)).await;
    let outcome = cluster.send(2, "one", true).await;
    assert!(matches!(outcome, StoreOutcome::Done { copies: 3, .. }), "{outcome:?}");
}

/// The original writes nothing after the snapshot, so its peers cannot tell that the copy is older.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_that_met_its_original_does_not_pass_as_a_move_later() {
    let mut cluster = Cluster::start().await;
    cluster.stop_node(2).await;
    cluster.start_and_connect(2).await;
    cluster.wait_for_peers(cluster.node(2)).await;
    let copy = FaultDisk::with_image(cluster.disks[2].durable_image());

    let result = cluster.try_start_node(None, &copy, Arc::default()).await.map(drop);
    assert!(matches!(result, Err(StartError::Copy { .. })), "{result:?}");

    cluster.stop_node(2).await;
    let result = cluster.try_start_node(None, &copy, Arc::default()).await.map(drop);
    assert!(matches!(result, Err(StartError::StaleCopy { .. })), "{result:?}");
    cluster.start_and_connect(2).await;
}

/// A node with a failed store cannot persist what its peers report. If its start did not fail, it
/// would wait forever and never be restarted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_fails_if_store_fails_while_waiting_for_peers() {
    let mut cluster = Cluster::start().await;
    let peer_addr = cluster.node(2).peer_listen_addr().unwrap();
    for index in 0..NODE_COUNT {
        cluster.stop_node(index).await;
    }
    let start = |index: usize| {
        let clock = cluster.clocks[index].clone();
        cluster.try_start_node(Some(index), &cluster.disks[index], clock)
    };
    let break_disk = async {
        while TcpStream::connect(peer_addr).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        cluster.disks[2].fail_writes(true);
        // Node 0 reports its start to node 2.
        start(0).await.map(drop)
    };
    let result = async {
        tokio::select! {
            result = start(2) => result.map(drop),
            result = break_disk => panic!("node 0 should still be waiting for its peers: {result:?}"),
        }
    };
    let result = tokio::time::timeout(Duration::from_secs(30), result)
        .await
        .expect("the start should fail in time");
    assert!(matches!(result, Err(StartError::UnusableStore(_))), "{result:?}");
}

/// Covers G19.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn send_fails_fast_with_two_nodes_stopped() {
    let mut cluster = Cluster::start().await;
    cluster.send(0, "zero", true).await;
    cluster.stop_node(1).await;
    cluster.stop_node(2).await;
    let sending = cluster.send(0, "one", false);
    let outcome = tokio::time::timeout(Duration::from_secs(4), sending).await.unwrap();
    assert_eq!(outcome, StoreOutcome::Unknown);
    assert!(!cluster.node(0).replication().coordinator.peers().is_up(cluster.ids[1]));
}

/// A node that lost its disk is a new node. It has no vote and serves clients through the members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_member_sends_receives_and_settles_through_members() {
    let cluster = Cluster::start().await;
    let non_member = cluster.try_start_node(None, &FaultDisk::new(), Arc::default()).await.unwrap();
    cluster.wait_for_peers(&non_member).await;
    let outcome = cluster.send_via(&non_member, "one", true).await;
    assert!(matches!(outcome, StoreOutcome::Done { copies: 3, .. }), "{outcome:?}");
    assert_eq!(
        non_member
            .replication()
            .coordinator
            .message_count(&cluster.stream(&non_member), None)
            .await,
        Some(1)
    );
    let deliveries = cluster.receive(&non_member).await.unwrap();
    assert_eq!(cluster.ack(&non_member, &deliveries[0].lease).await, [SettleOutcome::Done]);
    assert_eq!(
        cluster
            .node(0)
            .replication()
            .coordinator
            .message_count(&cluster.stream(&non_member), None)
            .await,
        Some(0)
    );
    non_member.stop().await;
}

/// Returns the sum of a counter over all labels, excluding the background call classes.
fn counter_total(metrics: &PrometheusHandle, name: &str) -> f64 {
    let text = metrics.render();
    let is_background = |line: &&str| line.contains("repair") || line.contains("control");
    let lines = text.lines().filter(|line| line.starts_with(name) && !is_background(line));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

/// Runs an operation `times` times and returns its average calls and bytes, and its median fsyncs.
/// Calls that flush a spare replica are excluded, because their number depends on machine load.
async fn measure_cost(
    cluster: &Cluster,
    metrics: &PrometheusHandle,
    label: &str,
    times: u32,
    mut operation: impl AsyncFnMut(),
) -> [f64; 3] {
    let total_syncs = || cluster.disks.iter().map(FaultDisk::syncs).sum::<u64>();
    let snapshot = || {
        let calls = "tertulia_peer_calls_total";
        let bytes = "tertulia_peer_bytes_total";
        let flushes = counter_total(metrics, "tertulia_deferred_syncs_forced_total");
        [counter_total(metrics, calls) - flushes, counter_total(metrics, bytes)]
    };

    let before = snapshot();
    let mut syncs_of_runs = Vec::new();
    for _ in 0..times {
        let syncs_before = total_syncs();
        operation().await;
        syncs_of_runs.push(total_syncs() - syncs_before);
    }
    let after = snapshot();

    // Background tasks sync at intervals, so the average would grow with the time that the runs take.
    syncs_of_runs.sort_unstable();
    let syncs = syncs_of_runs[syncs_of_runs.len() / 2] as f64;
    let [calls, bytes] = std::array::from_fn(|i| (after[i] - before[i]) / f64::from(times));
    println!("{label}: {calls:.2} calls, {bytes:.0} bytes, {syncs:.2} fsyncs on three disks");
    [calls, bytes, syncs]
}

/// The test runs on one thread, so that a local metrics recorder sees only these nodes. The limits
/// are upper bounds: on a busy machine, a lagging replica gets several requests in one call and
/// persists them with one fsync. Sends wait for all replicas, so they are not batched in this way.
#[tokio::test]
async fn send_lease_and_ack_cost_one_call_and_fsync_per_replica() {
    const TIMES: u32 = 100;
    let recorder = PrometheusBuilder::new().build_recorder();
    let metrics = recorder.handle();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let cluster = Cluster::start().await;
    cluster.send(0, "warm", true).await;
    let text = "x".repeat(1_024);
    let [calls, bytes, syncs] =
        measure_cost(&cluster, &metrics, "send of 1 KiB", TIMES, async || {
            assert!(matches!(cluster.send(0, &text, true).await, StoreOutcome::Done { .. }));
        })
        .await;
    assert!((1.9..=2.1).contains(&calls) && (1.0..=3.3).contains(&syncs));
    assert!((2_048.0..=2_800.0).contains(&bytes));
    let mut leases = Vec::new();
    let [calls, _, syncs] =
        measure_cost(&cluster, &metrics, "lease of 1 message", TIMES, async || {
            let deliveries = cluster.receive_up_to(cluster.node(0), 1).await.unwrap();
            leases.extend(deliveries.into_iter().map(|delivery| delivery.lease));
        })
        .await;
    // There is one more call if another node is the dispatcher.
    assert!((1.0..=3.2).contains(&calls) && (1.0..=3.3).contains(&syncs));
    assert_eq!(leases.len(), TIMES as usize);
    // A call is counted when it returns, and lease calls from any node to its spare replica may
    // still be in flight. A send that waits for all replicas flushes its coordinator's pending
    // calls, so send through every node.
    for node in 0..NODE_COUNT {
        cluster.send(node, "synced by all", true).await;
    }
    let mut leases = leases.into_iter();
    let [calls, _, syncs] =
        measure_cost(&cluster, &metrics, "ack of 1 message", TIMES, async || {
            let lease = leases.next().unwrap();
            assert_eq!(cluster.ack(cluster.node(0), &lease).await, [SettleOutcome::Done]);
        })
        .await;
    assert!((1.0..=2.1).contains(&calls) && (1.0..=3.3).contains(&syncs));
}

/// The request that checks whether a queue is empty also seals it, which saves a round trip. The
/// test deletes only one queue, because the background deletion task would take part in the next
/// deletion.
#[tokio::test]
async fn deleting_empty_queue_costs_three_calls_per_replica() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let metrics = recorder.handle();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let cluster = Cluster::start().await;
    let broker = cluster.node(0).broker();
    broker.users.register(None, LOCALHOST, "ana", PASSWORD).await.unwrap();
    let options = SessionOptions { ttl_seconds: 600, is_address_bound: false };
    let session = broker.credentials.log_in("ana", PASSWORD, options, LOCALHOST).await.unwrap();
    let caller =
        broker.authenticator.authenticate_bearer(session.token.as_str(), LOCALHOST).await.unwrap();
    broker.objects.put_queue(&caller, "empty", QueueChange::default()).await.unwrap();
    let [calls, ..] =
        measure_cost(&cluster, &metrics, "deletion of an empty queue", 1, async || {
            let deleted =
                broker.deletions.delete_queue(&caller, "empty", MessagePolicy::IfEmpty, None).await;
            assert_eq!(deleted, Ok(DeletionOutcome::Deleted));
        })
        .await;
    // Each of the two other replicas counts, then seals and recounts, then seals permanently. One
    // of them may be late.
    assert!((3.0..=6.0).contains(&calls), "{calls}");
}
