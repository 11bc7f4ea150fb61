//! A single-node cluster grows to three nodes under load, and one of the three is killed during the
//! change. `CHAOS_GROWTHS=20 cargo test --release --test chaos growth` covers every node and phase.
//! `CHAOS_FIRST=14` starts at that scenario.

use crate::cluster::{Cluster, NODES};
use crate::load::{Load, MIXED};
use crate::{CLUSTER_LOCK, FaultWindow, KILL_DURATION, check_history};
use common::eventually::eventually;
use common::reply::Reply;
use reqwest::Method;
use serde_json::json;
use std::time::Duration;

/// Number of scenarios to run, unless `CHAOS_GROWTHS` is set.
const DEFAULT_RUNS: usize = 1;
/// Number of queues that exist before the cluster grows. The same number are created and deleted
/// beforehand.
const QUEUES: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(60);
/// The phases of the change in which a node is killed. In the last one, the new nodes are already
/// members.
const PHASES: [&str; 3] = ["joint", "copy", "done"];

/// Specifies which node is killed in which phase, and whether both new nodes join in one change.
#[derive(Clone, Copy, Debug)]
struct Scenario {
    victim: usize,
    phase: &'static str,
    joins_together: bool,
}

impl Scenario {
    /// The first nine scenarios cover each node and phase. The next nine repeat them with the new
    /// nodes joining one at a time.
    fn nth(n: usize) -> Self {
        let phase = PHASES[(n + n / NODES) % PHASES.len()];
        Self { victim: (n + 1) % NODES, phase, joins_together: (n / 9).is_multiple_of(2) }
    }

    /// Returns whether the surviving nodes can still make progress.
    fn keeps_majority(self) -> bool {
        self.victim > 0 && (self.joins_together || self.phase != "done" || self.victim > 1)
    }
}

/// Returns the phase of the current layout change, as reported by the first node.
async fn current_phase(load: &Load) -> String {
    match load.call(0, Method::GET, "cluster/layout", None, None, Duration::from_secs(10)).await {
        Reply::Response(200, layout) => {
            layout["change"]["phase"].as_str().unwrap_or("done").to_owned()
        }
        _ => String::new(),
    }
}

async fn run_scenario(scenario: Scenario) {
    let mut cluster = Cluster::single_node().await;
    let load = Load::new(&cluster).await;
    for index in 0..QUEUES {
        load.call_ok(0, Method::PUT, &format!("queues/kept-{index}"), json!({})).await;
        load.call_ok(0, Method::PUT, &format!("queues/gone-{index}"), json!({})).await;
        load.call_ok(0, Method::DELETE, &format!("queues/gone-{index}"), json!({})).await;
    }
    let clients = load.start_clients(MIXED);
    let mut new_ids = Vec::new();
    for index in 1..NODES {
        new_ids
            .push(cluster.wait_for_readyz(index, 503).await["node"].as_str().unwrap().to_owned());
    }
    let first_batch = if scenario.joins_together { &new_ids[..] } else { &new_ids[..1] };
    for node in first_batch {
        load.join(node).await;
    }
    eventually(scenario.phase, TIMEOUT, async || current_phase(&load).await == scenario.phase)
        .await;
    cluster.node(scenario.victim).kill();
    let killed_ns = load.now_ns();
    if scenario.keeps_majority() {
        let current =
            || FaultWindow { description: String::new(), from_ns: killed_ns, to_ns: load.now_ns() };
        let has_progress = async || current().count_acknowledged(&load.history()) > 0;
        eventually("the surviving nodes make progress", 3 * KILL_DURATION, has_progress).await;
    }
    let window = FaultWindow::sleep_for(&load, format!("{scenario:?}"), KILL_DURATION).await;
    cluster.start(scenario.victim).await;
    for index in 1..=first_batch.len() {
        cluster.wait_for_readyz(index, 200).await;
    }
    for node in &new_ids[first_batch.len()..] {
        load.join(node).await;
    }
    for index in 0..NODES {
        cluster.wait_for_readyz(index, 200).await;
        for queue_index in 0..QUEUES {
            for (prefix, status) in [("kept", 200), ("gone", 404)] {
                let path = format!("queues/{prefix}-{queue_index}");
                let reply = load.call(index, Method::GET, &path, None, None, TIMEOUT).await;
                assert!(
                    matches!(reply, Reply::Response(actual, _) if actual == status),
                    "{path} on node {index}: {reply:?}"
                );
            }
        }
    }
    load.drain(clients, load.now_ns()).await;
    let history = load.history();
    let findings = check_history(&history);
    let acknowledged = window.count_acknowledged(&history);
    println!(
        "chaos: {scenario:?}: {:?}; acknowledged during the fault: {acknowledged}",
        findings.counts
    );
    assert!(findings.violations().is_empty(), "{scenario:?}: {:?}", findings.violations());
    assert!(
        acknowledged > 0 || !scenario.keeps_majority(),
        "{scenario:?}: no progress during the fault"
    );
}

/// Covers G16.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_failure_during_growth_loses_nothing() {
    let _guard = CLUSTER_LOCK.lock().await;
    let env_number = |name| std::env::var(name).ok().map(|text| text.parse::<usize>().unwrap());
    let first = env_number("CHAOS_FIRST").unwrap_or(0);
    let count = env_number("CHAOS_GROWTHS").unwrap_or(DEFAULT_RUNS);
    for n in first..first + count {
        run_scenario(Scenario::nth(n)).await;
    }
    assert!(count > 0);
}
