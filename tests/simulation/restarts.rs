//! Restarts one node after another under every kind of request, and allows none of them to fail.

use crate::directed::{self, Script, TestResult, UNTIL_HEALED_MS, eventually, slow_tests};
use crate::env_number;
use crate::faults::Fault;
use crate::mixed_load::MixedLoad;
use futures_util::future::try_join_all;
use serde_json::json;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::limits::SHUTDOWN_DELAY;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
const NODES: usize = 3;
const SHARED_QUEUE: &str = "/queues/shared";
const WORKERS: usize = 6;

slow_tests! {
    rolling_restart_fails_no_request: restart_with_several_seeds();
}

fn restart_with_several_seeds() -> TestResult {
    let first = env_number("RESTART_FIRST").unwrap_or(1);
    let count = env_number("RESTART_SEEDS").unwrap_or(3);
    (first..first + count).try_for_each(restart)
}

fn restart(seed: u64) -> TestResult {
    directed::run_seed(seed, NODES, NODES, SECOND, |script| restart_under_load(script, seed))
        .map_err(|error| format!("seed {seed}: {error}"))
}

async fn restart_under_load(script: Rc<Script>, seed: u64) -> TestResult {
    let load = MixedLoad::prepare(script.clone(), seed, NODES).await?;
    script.put(0, SHARED_QUEUE, json!({})).await?;
    // Uneven disks and links make a lease reach the replicas at different times.
    let ms = UNTIL_HEALED_MS;
    let slow_down = |node| {
        [
            Fault::SlowCommits { node, commit_ms: 1 + load.random_below(40), ms },
            Fault::Delay {
                from: node,
                to: (node + 1) % NODES,
                max_ms: 1 + load.random_below(40),
                ms,
            },
        ]
    };
    script.inject((0..NODES).flat_map(slow_down).collect()).await;
    let is_done = Cell::new(false);
    let restart_all = async {
        for node in 0..NODES {
            restart_node(&script, &load, node).await?;
        }
        is_done.set(true);
        Ok(())
    };
    let workers = try_join_all((0..WORKERS).map(|_| work(&load, &is_done)));
    load.run_during(async { tokio::try_join!(restart_all, workers).map(drop) }).await
}

/// Restarts a node as behind a load balancer, and waits until it is ready again.
async fn restart_node(script: &Script, load: &MixedLoad, node: usize) -> TestResult {
    load.remove_node(node);
    sleep(SHUTDOWN_DELAY).await;
    script.inject(vec![Fault::Restart { node }]).await;
    eventually(RESTART_TIMEOUT, async || load.add_ready_nodes().await).await
}

/// Sends and consumes, in competition with the other workers.
async fn work(load: &MixedLoad, is_done: &Cell<bool>) -> TestResult {
    while !is_done.get() {
        load.send(SHARED_QUEUE, "m", None).await?;
        let response = load.post(SHARED_QUEUE, "leases", json!({ "max_messages": 3 })).await?;
        for message in response["messages"].as_array().unwrap() {
            load.ack(SHARED_QUEUE, message).await?;
        }
    }
    Ok(())
}
