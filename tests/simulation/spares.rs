//! The third replica puts off its fsync: that saves commits, and no client waits for it or for a slow disk.

use crate::cluster::{CLIENTS, Cluster};
use crate::faults::Fault;
use crate::link::{Ask, Link, Reply};
use crate::workload::{Client, Shared};
use hyper::Method;
use serde_json::{Value, json};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::limits::FRESH_TIME;
use tertulia_replication::quorum::spares::SPARE_TIME;
use tokio::time::{Instant, sleep};

const SEED: u64 = 1;
const NODES: usize = 3;
const MESSAGES: u64 = 200;
/// How long a slow disk takes for a commit, and for how long it is slow, in ms.
const SLOW_MS: u64 = 1_000;

/// A client of the first node, and of one queue.
struct Worker {
    shared: Rc<Shared>,
    link: Link,
}

impl Worker {
    async fn must(&mut self, method: Method, below: &str, body: Value) -> Value {
        let (token, path) = (self.shared.token.borrow().clone(), format!("/queues/q{below}"));
        let ask =
            Ask { method, path: &path, token: &token, key: None, body: Some(body), wait_s: 0 };
        match self.link.call(ask).await {
            Reply::Answer(200..300, answer) => answer,
            other => panic!("{path}: {other:?}"),
        }
    }

    /// Sends a message, and returns how long that took.
    async fn send(&mut self) -> Duration {
        let began = Instant::now();
        self.must(Method::POST, "/messages", json!({ "messages": [{ "body": "" }] })).await;
        began.elapsed()
    }

    /// The commits of all nodes so far. Each node's number is noted once a second.
    async fn commits(&self) -> u64 {
        sleep(Duration::from_millis(1_500)).await;
        self.shared.commits.borrow().values().sum()
    }

    /// The commits of all nodes for one message that is sent, received and acknowledged.
    async fn commits_per_message(&mut self) -> f64 {
        let before = self.commits().await;
        for _ in 0..MESSAGES {
            self.send().await;
            let leased = self.must(Method::POST, "/leases", json!({})).await;
            let ack = json!({ "ack": [leased["messages"][0]["receipt"]] });
            self.must(Method::POST, "/settlements", ack).await;
        }
        (self.commits().await - before) as f64 / MESSAGES as f64
    }

    /// The longest send while the disk of each node in turn becomes slow.
    async fn longest_send(&mut self, slow: &Cell<Option<usize>>) -> Duration {
        let mut longest = Duration::ZERO;
        for turn in 0..5 * NODES {
            for sent in 0..8 {
                slow.set((sent == 4).then_some(turn % NODES));
                // No fsync that an earlier send has put off comes to the aid of the next one.
                sleep(SPARE_TIME).await;
                longest = longest.max(self.send().await);
            }
            sleep(Duration::from_millis(3 * SLOW_MS)).await;
        }
        longest
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow")]
fn a_spare_replica_saves_commits_and_keeps_no_client_waiting() {
    if crate::number("SIM_SEED").is_some() {
        return;
    }
    crate::rng::seed_thread(SEED);
    let (shared, mut sim) = (Rc::new(Shared::default()), crate::world(SEED));
    sim.set_max_message_latency(Duration::from_millis(1));
    let cluster = Cluster::new(SEED, (NODES, NODES), shared.clone());
    cluster.enter(&mut sim);
    let slow = Rc::new(Cell::new(None));
    let next = slow.clone();
    sim.client(CLIENTS, async move {
        Client::new(&shared, SEED, 0, NODES).register().await;
        sleep(FRESH_TIME).await;
        let mut worker = Worker { link: Link::new(&shared, SEED, 0, NODES), shared };
        worker.link.stay_at_first(true);
        worker.must(Method::PUT, "", json!({})).await;
        let commits = worker.commits_per_message().await;
        let longest = worker.longest_send(&next).await;
        println!("spares: {commits} commits for a message, the longest send took {longest:?}");
        assert!(commits < 7.5, "three steps take 6 commits on two nodes, and 9 on three");
        assert!(longest < SPARE_TIME, "a spare that is needed is hurried");
        Ok(())
    });
    while !sim.step().unwrap() {
        if let Some(node) = slow.take() {
            cluster.strike(&mut sim, &Fault::SlowSync { node, sync_ms: SLOW_MS, ms: SLOW_MS });
        }
        cluster.tend(&mut sim);
    }
}
