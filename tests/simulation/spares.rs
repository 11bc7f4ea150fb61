//! Tests the spare replica, which defers its fsync. Deferring must save commits, and clients must
//! wait neither for the deferred fsync nor for a slow disk.

use crate::cluster::{CLIENTS, Cluster};
use crate::connection::{ApiRequest, Connection, Reply};
use crate::faults::Fault;
use crate::workload::{Client, Shared};
use hyper::Method;
use serde_json::{Value, json};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::limits::RECORD_CACHE_TTL;
use tertulia_replication::quorum::spares::SPARE_SYNC_DELAY;
use tokio::time::{Instant, sleep};

const SEED: u64 = 1;
const NODES: usize = 3;
const MESSAGES: u64 = 200;
/// Both the commit latency of a slow disk and the duration of the fault.
const SLOW_DISK_MS: u64 = 1_000;

/// A client that uses one queue through the first node.
struct QueueClient {
    shared: Rc<Shared>,
    connection: Connection,
}

impl QueueClient {
    async fn call_ok(&mut self, method: Method, suffix: &str, body: Value) -> Value {
        let token = self.shared.token.borrow().clone();
        let path = format!("/queues/q{suffix}");
        let request = ApiRequest {
            method,
            path: &path,
            token: &token,
            key: None,
            body: Some(body),
            wait_s: 0,
        };
        match self.connection.call(request).await {
            Reply::Response(200..300, response) => response,
            other => panic!("{path}: {other:?}"),
        }
    }

    /// Sends a message and returns the latency.
    async fn send(&mut self) -> Duration {
        let started = Instant::now();
        self.call_ok(Method::POST, "/messages", json!({ "messages": [{ "body": "" }] })).await;
        started.elapsed()
    }

    /// Returns the total number of commits on all nodes. The counters are sampled once per second,
    /// so this first waits for the next sample.
    async fn total_commits(&self) -> u64 {
        sleep(Duration::from_millis(1_500)).await;
        self.shared.commits.borrow().values().sum()
    }

    /// Returns the mean number of commits on all nodes for a message that is sent, received and
    /// acknowledged.
    async fn commits_per_message(&mut self) -> f64 {
        let before = self.total_commits().await;
        for _ in 0..MESSAGES {
            self.send().await;
            let leased = self.call_ok(Method::POST, "/leases", json!({})).await;
            let ack = json!({ "ack": [leased["messages"][0]["receipt"]] });
            self.call_ok(Method::POST, "/settlements", ack).await;
        }
        (self.total_commits().await - before) as f64 / MESSAGES as f64
    }

    /// Returns the highest send latency while each node's disk is slowed down in turn.
    async fn max_send_latency(&mut self, slow_node: &Cell<Option<usize>>) -> Duration {
        let mut longest = Duration::ZERO;
        for round in 0..5 * NODES {
            for sent in 0..8 {
                slow_node.set((sent == 4).then_some(round % NODES));
                // Wait out any fsync that an earlier send deferred, so that it cannot speed up the
                // next send.
                sleep(SPARE_SYNC_DELAY).await;
                longest = longest.max(self.send().await);
            }
            sleep(Duration::from_millis(3 * SLOW_DISK_MS)).await;
        }
        longest
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow")]
fn spare_replica_saves_commits_without_delaying_clients() {
    if crate::env_number("SIM_SEED").is_some() {
        return;
    }
    crate::rng::seed_thread(SEED);
    let shared = Rc::new(Shared::default());
    let mut sim = crate::build_sim(SEED);
    sim.set_max_message_latency(Duration::from_millis(1));
    let cluster = Cluster::new(SEED, NODES, NODES, shared.clone());
    cluster.add_hosts(&mut sim);
    let slow_node = Rc::new(Cell::new(None));
    let slow_node_handle = slow_node.clone();
    sim.client(CLIENTS, async move {
        Client::new(&shared, SEED, 0, NODES).register().await;
        sleep(RECORD_CACHE_TTL).await;
        let mut client =
            QueueClient { connection: Connection::new(&shared, SEED, 0, NODES), shared };
        client.connection.pin_to_first_node(true);
        client.call_ok(Method::PUT, "", json!({})).await;
        let commits = client.commits_per_message().await;
        let longest = client.max_send_latency(&slow_node_handle).await;
        println!("spares: {commits} commits per message, the longest send took {longest:?}");
        assert!(
            commits < 7.5,
            "a send, lease and ack should take about 6 commits (two nodes), not 9 (three nodes)"
        );
        assert!(
            longest < SPARE_SYNC_DELAY,
            "a spare replica must be flushed when the quorum needs it"
        );
        Ok(())
    });
    while !sim.step().unwrap() {
        if let Some(node) = slow_node.take() {
            cluster.inject(
                &mut sim,
                &Fault::SlowSync { node, sync_ms: SLOW_DISK_MS, ms: SLOW_DISK_MS },
            );
        }
        cluster.tick(&mut sim);
    }
}
