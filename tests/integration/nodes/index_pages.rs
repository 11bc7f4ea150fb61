//! Tests full nodes whose indexes do not fit in memory: lost pages, full disks and slow loads.

use common::node_cluster::Cluster;
use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tertulia_api_server::Readiness;
use tertulia_base::ids::{Generation, LinkId, SubscriptionId};
use tertulia_base::memory::IndexLimits;
use tertulia_base::names::QueueName;
use tertulia_base::tasks::catch_interruption;
use tertulia_broker::messages::consumers::ConsumerOptions;
use tertulia_broker::{
    Body, Broker, Caller, Consumer, Durability, FlowControl, OutgoingMessage, QueueChange,
    ReceiveRequest, Source, SourceName,
};
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::stream::MemoryUse;
use tertulia_replication::maintenance::link_backlog::LinkBacklog;
use tertulia_replication::maintenance::links::{Link, Provenance};
use tertulia_replication::replica::Replica;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

const MESSAGES: usize = 100;
const CACHE_BYTES: usize = 16 << 10;

/// A cluster with a backlog in the queue `jobs`, whose dispatcher is stopped and will start with a
/// tiny cache. The queue `other` is empty.
struct Backlog {
    cluster: Cluster,
    ana: Caller,
    stream: Generation,
    node: usize,
}

impl Backlog {
    async fn new(nodes: usize) -> Self {
        let mut cluster = Cluster::with_nodes(nodes).await;
        cluster.register(0, "ana").await;
        let ana = cluster.authenticate(0, &cluster.log_in(0, "ana").await).await.unwrap();
        let broker = cluster.broker(0);
        for queue in ["other", "jobs"] {
            broker.objects.put_queue(&ana, queue, QueueChange::default()).await.unwrap();
        }
        let name = QueueName::parse("jobs").unwrap();
        let coordinator = |node| &cluster.node(node).replication().coordinator;
        let record = |node| coordinator(node).replica().catalog().queue(&name);
        cluster.eventually(0, async |_: &Broker| (0..nodes).all(|it| record(it).is_some())).await;
        let message = |n| {
            let mut message = OutgoingMessage::from_body(Body::Text("x".into()));
            message.content.group = Some(format!("g{n}"));
            message
        };
        let messages = (0..MESSAGES).map(message).collect();
        broker.producer.send(&ana, "jobs", messages, Durability::All, None).await.unwrap();
        let stream = record(0).unwrap().generation;
        let dispatcher = coordinator(0).find_stream(stream).unwrap().view.replicas()[0];
        let node = cluster.ids.iter().position(|id| *id == dispatcher).unwrap();
        cluster.stop_node(node).await;
        cluster.indexes =
            IndexLimits { cache_bytes: CACHE_BYTES, small_load_bytes: 100, ..IndexLimits::TINY };
        Self { cluster, ana, stream, node }
    }

    async fn start(&mut self) -> Arc<Replica> {
        self.cluster.start_and_connect(self.node).await;
        self.cluster.wait_for_peers(self.cluster.node(self.node)).await;
        self.cluster.node(self.node).replication().coordinator.replica().clone()
    }

    async fn wait_until_ready(&self) {
        let node = self.cluster.node(self.node);
        let is_ready = async |_: &Broker| node.readiness() == Readiness::Ready;
        self.cluster.eventually(self.node, is_ready).await;
    }

    /// Moves the indexes of `jobs` to the disk, and corrupts them there.
    async fn lose_pages(&self, replica: &Replica) {
        replica.wait_for_cell(self.stream).await.unwrap().decide(|state| {
            while state.pager().cached_bytes() > 0 {
                state.evict();
            }
        });
        self.cluster.disks[self.node].with_scratch(|it| it.corrupt(1));
    }

    /// Opens a push consumer that holds one message, with a lease that outlasts the test.
    async fn open_consumer(&self) -> Consumer {
        let options = ConsumerOptions {
            source: SourceName::Queue("jobs".into()),
            lease_seconds: Some(600),
            flow_control: FlowControl::Unsettled(1),
        };
        let consumers = &self.cluster.broker(self.node).consumers;
        let mut consumer = consumers.consume(self.ana.clone(), options).await.unwrap();

        consumer.next().await.unwrap();
        consumer
    }

    /// Receives and acknowledges `count` messages through a node.
    async fn consume(&self, node: usize, count: usize) {
        let receiver = &self.cluster.broker(node).receiver;
        let mut remaining = count;
        while remaining > 0 {
            let max_messages = remaining.try_into().unwrap();
            let request = ReceiveRequest {
                max_messages,
                auto_ack: true,
                wait_seconds: 20,
                ..ReceiveRequest::default()
            };
            let received = receiver.receive(&self.ana, Source::Queue("jobs"), request, || ()).await;
            let received = received.unwrap().len();
            assert_ne!(received, 0, "{remaining} messages are missing");
            remaining -= received;
        }
    }
}

/// A WebSocket connection to a node.
struct Socket(WebSocketStream<TcpStream>);

impl Socket {
    async fn connect(cluster: &Cluster, node: usize) -> Self {
        let address = cluster.node(node).local_addr();
        let token = cluster.log_in(node, "ana").await;

        let mut request = format!("ws://{address}/v1/connect").into_client_request().unwrap();
        let headers = request.headers_mut();
        headers.insert("sec-websocket-protocol", "tertulia.v1".parse().unwrap());
        headers.insert("authorization", format!("Bearer {token}").parse().unwrap());

        let stream = TcpStream::connect(address).await.unwrap();
        Self(tokio_tungstenite::client_async(request, stream).await.unwrap().0)
    }

    /// Asks for one message of a queue, with a lease that outlasts the test.
    async fn subscribe(&mut self, queue: &str) {
        let frame = json!({
            "op": "subscribe", "ref": queue, "queue": queue, "credit": 1, "lease_seconds": 600,
        });
        self.0.send(Message::text(frame.to_string())).await.unwrap();
    }

    /// Returns the next pushed message, or `None` once the connection has ended.
    async fn next_message(&mut self) -> Option<Value> {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            let next = timeout_at(deadline, self.0.next()).await;
            let frame = next.expect("timed out waiting for a frame")?.ok()?;
            let Message::Text(text) = frame else { continue };

            let frame: Value = serde_json::from_str(&text).unwrap();
            if frame["event"] == "message" {
                return Some(frame);
            }
            assert_eq!(frame["status"], 200, "{frame}");
        }
    }
}

#[tokio::test]
async fn lost_page_interrupts_a_request_and_reloads_only_its_stream() {
    let mut backlog = Backlog::new(1).await;
    let replica = backlog.start().await;
    let Backlog { cluster, ana, stream, .. } = &backlog;
    let cell = replica.wait_for_cell(*stream).await.unwrap();
    backlog.lose_pages(&replica).await;
    assert!(catch_interruption(backlog.consume(0, 1)).await.is_none());
    assert!(catch_interruption(async { cell.decide(|it| it.count()) }).await.is_none());
    drop(cell);

    cluster.send_as(0, ana, "other").await.unwrap();
    backlog.consume(0, MESSAGES).await;
    assert_eq!(replica.loaded_message_count(*stream), Some(0));
    assert!(!replica.tasks().has_recent_panic());
    assert!(replica.corruption().streams().is_empty());
}

/// A pass may end because its task is unwinding, and unwinding again would abort the process.
#[tokio::test]
async fn link_pass_ends_without_unwinding_after_a_lost_page() {
    let mut backlog = Backlog::new(1).await;
    let replica = backlog.start().await;
    let cell = replica.wait_for_cell(backlog.stream).await.unwrap();
    let replication = backlog.cluster.node(0).replication();
    let stream = replication.coordinator.find_stream(backlog.stream).unwrap();
    let link = Link {
        id: LinkId([1; 16]),
        source: stream.clone(),
        reader: SubscriptionId::QUEUE,
        target: stream,
        provenance: Provenance::Topic("events".into()),
    };
    // The first pass to end detects the loss, and the second finds the stream poisoned.
    let mut passes = Vec::new();
    for _ in 0..2 {
        let mut pass = LinkBacklog::open(&replication.maintenance.links, &link).await.unwrap();
        assert_eq!(pass.next_batch(1).await.unwrap().len(), 1);
        passes.push(pass);
    }
    backlog.lose_pages(&replica).await;
    for pass in passes {
        assert!(catch_interruption(async { drop(pass) }).await.is_some());
        assert!(catch_interruption(async { cell.decide(|it| it.count()) }).await.is_none());
    }
    drop(cell);
    backlog.consume(0, MESSAGES).await;
}

/// Like a link pass, a consumer may be dropped by a task that is unwinding.
#[tokio::test]
async fn dropped_consumer_releases_its_message_after_a_lost_page() {
    let mut backlog = Backlog::new(1).await;
    let replica = backlog.start().await;
    let consumer = backlog.open_consumer().await;

    backlog.lose_pages(&replica).await;
    assert!(catch_interruption(async { drop(consumer) }).await.is_some());
    assert!(replica.loaded_cell(backlog.stream).is_none(), "the loss should have been detected");

    backlog.consume(0, MESSAGES).await;
}

#[tokio::test]
async fn websocket_counts_no_failure_in_another_queue_after_a_lost_page() {
    let mut backlog = Backlog::new(1).await;
    // The pages of `other` must stay in the cache, so that only `jobs` loses any.
    backlog.cluster.indexes.cache_bytes = 16 << 20;
    let replica = backlog.start().await;
    let Backlog { cluster, ana, .. } = &backlog;
    cluster.send_as(0, ana, "other").await.unwrap();

    let mut socket = Socket::connect(cluster, 0).await;
    socket.subscribe("other").await;
    socket.next_message().await.unwrap();

    // If a background task finds the loss first, the connection survives, and gets another turn.
    for turn in 1.. {
        backlog.lose_pages(&replica).await;
        socket.subscribe("jobs").await;
        if socket.next_message().await.is_none() {
            break;
        }
        assert!(turn < 30, "a lost page should have ended the connection");
    }

    let request = ReceiveRequest { max_messages: 1, wait_seconds: 20, ..ReceiveRequest::default() };
    let receiver = &cluster.broker(0).receiver;
    let received = receiver.receive(ana, Source::Queue("other"), request, || ()).await.unwrap();
    assert_eq!((received[0].receive_count, received[0].failure_count), (2, 0));
}

#[tokio::test]
async fn node_with_a_consumer_stops_in_order_after_a_lost_page() {
    let mut backlog = Backlog::new(1).await;
    let replica = backlog.start().await;
    let _consumer = backlog.open_consumer().await;
    let old_cell = Arc::downgrade(&replica.loaded_cell(backlog.stream).unwrap());

    backlog.lose_pages(&replica).await;
    assert!(catch_interruption(backlog.cluster.stop_node(0)).await.is_some());

    // Detaching the consumer's lease has loaded the stream again.
    let new_cell = Arc::downgrade(&replica.loaded_cell(backlog.stream).unwrap());
    assert!(!new_cell.ptr_eq(&old_cell), "the loss should have been detected");
}

#[tokio::test]
async fn indexes_are_rebuilt_on_a_full_disk_and_release_their_space() {
    let mut backlog = Backlog::new(1).await;
    let disk = backlog.cluster.disks[0].clone();
    disk.set_capacity(Some(disk.allocated_bytes() + (64 << 20)));
    let replica = backlog.start().await;
    replica.wait_for_cell(backlog.stream).await.unwrap();
    assert!(replica.store().is_full());
    let file = replica.store().index_file();
    assert_ne!(file.allocated_bytes(), 0);
    let has_shrunk = async |_: &Broker| replica.index_cache_bytes() <= CACHE_BYTES / 4 * 3;
    backlog.cluster.eventually(0, has_shrunk).await;
    backlog.consume(0, MESSAGES).await;
    backlog.cluster.eventually(0, async |_: &Broker| file.allocated_bytes() == 0).await;
}

#[tokio::test]
async fn disk_without_any_space_keeps_pages_in_memory_up_to_a_limit() {
    let mut backlog = Backlog::new(1).await;
    backlog.cluster.disks[0].fill_up();
    backlog.cluster.indexes.cache_bytes = 1_000;
    let cell = backlog.start().await.wait_for_cell(backlog.stream).await.unwrap();
    let bytes = cell.decide(|state| state.pager().cached_bytes());
    drop(cell);
    backlog.cluster.stop_node(0).await;

    // The first limit is reached while rows are read, and the second while they are indexed.
    for (overflow_bytes, small_load_bytes) in [(2_000, 100), (bytes / 10 * 9, usize::MAX)] {
        backlog.cluster.indexes.overflow_bytes = overflow_bytes;
        backlog.cluster.indexes.small_load_bytes = small_load_bytes;
        let result = backlog.start().await.wait_for_cell(backlog.stream).await;
        assert_eq!(result.err(), Some(ReplicaError::DiskFull));
        backlog.cluster.stop_node(0).await;
    }

    backlog.cluster.indexes.overflow_bytes = usize::MAX;
    backlog.start().await;
    backlog.consume(0, MESSAGES).await;
}

#[tokio::test]
async fn slow_load_outlives_its_requests_which_go_to_other_replicas() {
    let mut backlog = Backlog::new(3).await;
    let hold = backlog.cluster.disks[backlog.node].hold_next_scratch_write();
    let replica = backlog.start().await;
    let Backlog { cluster, ana, stream, node } = &backlog;
    // A second load would not be held, and would succeed.
    for _ in 0..2 {
        assert_eq!(replica.cell(*stream).await.err(), Some(ReplicaError::Overloaded));
    }
    cluster.send_as(*node, ana, "other").await.unwrap();
    cluster.send_as(*node, ana, "jobs").await.unwrap();
    for node in 0..3 {
        backlog.consume(node, 1).await;
    }
    assert!(replica.is_loading(*stream));
    assert!(replica.unfinished_loads().contains(stream));
    drop(hold);
    let expected = Some(MESSAGES as u64 - 2);
    cluster
        .eventually(0, async |_: &Broker| replica.loaded_message_count(*stream) == expected)
        .await;
}

#[tokio::test]
async fn slow_load_does_not_delay_a_stop() {
    let mut backlog = Backlog::new(1).await;
    let _hold = backlog.cluster.disks[0].hold_next_scratch_write();
    let replica = backlog.start().await;
    let (result, ()) =
        tokio::join!(replica.wait_for_cell(backlog.stream), backlog.cluster.stop_node(0));
    assert_eq!(result.err(), Some(ReplicaError::Stopping));
}

#[tokio::test]
async fn node_is_not_ready_until_a_large_replica_that_no_request_has_used_is_loaded() {
    let mut backlog = Backlog::new(3).await;
    let hold = backlog.cluster.disks[backlog.node].hold_next_scratch_write();
    let replica = backlog.start().await;
    let Backlog { cluster, stream, node, .. } = &backlog;
    let reporter = &cluster.node(*node).replication().operations.reporter;
    let report = async || {
        reporter.node_reports(&[replica.node()].into()).await.remove(&replica.node()).unwrap()
    };

    // The empty queue does not wait for the large one.
    let is_waiting = async |_: &Broker| match cluster.node(*node).readiness() {
        Readiness::NotReady(reason) => reason.ends_with("missed messages (1 remaining)"),
        other => panic!("the node is {other:?}"),
    };
    cluster.eventually(*node, is_waiting).await;
    assert_eq!(report().await.unavailable_streams, Some([*stream].into()));

    drop(hold);
    backlog.wait_until_ready().await;
    assert!(report().await.is_ready);
    assert_eq!(report().await.unavailable_streams, Some([].into()));
    assert_eq!(replica.loaded_message_count(*stream), Some(MESSAGES as u64));
}

#[tokio::test]
async fn node_is_ready_while_it_loads_a_queue_that_has_no_majority_without_it() {
    let mut backlog = Backlog::new(3).await;
    let _hold = backlog.cluster.disks[backlog.node].hold_next_scratch_write();
    let replica = backlog.start().await;
    backlog.cluster.stop_node((backlog.node + 1) % 3).await;

    backlog.wait_until_ready().await;
    assert_eq!(replica.loaded_message_count(backlog.stream), None);
    backlog.cluster.send_as(backlog.node, &backlog.ana, "other").await.unwrap();
}

#[tokio::test]
async fn node_is_ready_although_a_replica_cannot_be_loaded() {
    let mut backlog = Backlog::new(3).await;
    backlog.cluster.disks[backlog.node].fill_up();
    backlog.cluster.indexes.cache_bytes = 1_000;
    backlog.cluster.indexes.overflow_bytes = 2_000;
    let replica = backlog.start().await;

    backlog.wait_until_ready().await;
    assert_eq!(replica.wait_for_cell(backlog.stream).await.err(), Some(ReplicaError::DiskFull));
}

#[tokio::test]
async fn send_is_not_stored_if_only_the_other_replicas_lack_memory() {
    let mut backlog = Backlog::new(3).await;
    let replica = backlog.start().await;
    let Backlog { cluster, ana, stream, node } = &backlog;
    replica.wait_for_cell(*stream).await.unwrap();
    let charges = [1, 2].map(|offset| {
        let budget = cluster.node((node + offset) % 3).replication().coordinator.replica().budget();
        let usage = MemoryUse { state_bytes: budget.plan().budget_bytes, ..MemoryUse::default() };
        budget.charge(ana.user, usage)
    });
    let members = cluster.node(*node).members();
    let is_reported =
        async |_: &Broker| members.borrow().values().any(|it| it.health.is_memory_low);
    cluster.eventually(*node, is_reported).await;
    _ = cluster.send_as(*node, ana, "jobs").await;
    assert_eq!(replica.loaded_message_count(*stream), Some(MESSAGES as u64));
    drop(charges);
    cluster.send_as(*node, ana, "jobs").await.unwrap();
}
