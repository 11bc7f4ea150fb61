//! Tests that `ok-to-stop` permits a stop exactly if every queue keeps a healthy majority. Each test
//! checks every node, stops one that is reported as ok to stop, and then uses every queue.

use crate::directed::{
    self, Script, TestResult, UNTIL_HEALED_MS, eventually, slow_tests, smoke_tests,
};
use crate::faults::Fault;
use serde_json::json;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::limits::RECORD_CACHE_TTL;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);
const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// With only two queues on five nodes, there are always two nodes that share no queue.
const QUEUES: [&str; 2] = ["queues/a", "queues/b"];

#[derive(Clone, Copy)]
enum Failure {
    Killed,
    Frozen,
    OutgoingBlocked,
    IncomingBlocked,
    HungDisk,
}

impl Failure {
    fn fault(self, node: usize) -> Fault {
        let ms = UNTIL_HEALED_MS;
        match self {
            Self::Killed => Fault::Kill { node, down_ms: ms },
            Self::Frozen => Fault::Freeze { node, ms },
            Self::OutgoingBlocked => Fault::BlockOutgoing { node, ms },
            Self::IncomingBlocked => Fault::BlockIncoming { node, ms },
            Self::HungDisk => Fault::HungDisk { node, ms },
        }
    }
}

smoke_tests! {
    killed_3_nodes: check(Some(Failure::Killed), 3);
}

slow_tests! {
    healthy_3_nodes: check(None, 3);
    healthy_5_nodes: check(None, 5);
    killed_5_nodes: check(Some(Failure::Killed), 5);
    frozen_3_nodes: check(Some(Failure::Frozen), 3);
    frozen_5_nodes: check(Some(Failure::Frozen), 5);
    outgoing_blocked_3_nodes: check(Some(Failure::OutgoingBlocked), 3);
    outgoing_blocked_5_nodes: check(Some(Failure::OutgoingBlocked), 5);
    incoming_blocked_3_nodes: check(Some(Failure::IncomingBlocked), 3);
    incoming_blocked_5_nodes: check(Some(Failure::IncomingBlocked), 5);
    hung_disk_3_nodes: check(Some(Failure::HungDisk), 3);
    hung_disk_5_nodes: check(Some(Failure::HungDisk), 5);
}

fn check(failure: Option<Failure>, nodes: usize) -> TestResult {
    directed::run(nodes, SECOND, |script| stop_one_node(script, failure))
}

async fn stop_one_node(script: Rc<Script>, failure: Option<Failure>) -> TestResult {
    let replicas = [create(&script, QUEUES[0]).await?, create(&script, QUEUES[1]).await?];
    // If possible, choose a node that replicates only the first queue.
    let chosen = *replicas[0].difference(&replicas[1]).chain(&replicas[0]).next().unwrap();
    let faulty = failure.map(|_| chosen);
    let observer = (chosen + 1) % script.nodes;
    if let Some(failure) = failure {
        script.inject(vec![failure.fault(chosen)]).await;
        wait_until_not_ready(&script, chosen, observer).await?;
    }
    let mut permitted = Vec::new();
    for node in 0..script.nodes {
        let loses_majority = |it: &BTreeSet<usize>| {
            it.contains(&node) && faulty.is_some_and(|other| other != node && it.contains(&other))
        };
        let queues = QUEUES.into_iter().zip(&replicas).filter(|(_, it)| loses_majority(it));
        let expected: Vec<&str> = queues.map(|(queue, _)| queue).collect();
        check_response(&script, observer, node, &expected).await?;
        permitted.extend(expected.is_empty().then_some(node));
    }
    // Among three nodes, only the faulty one may stop. Otherwise, stop a healthy one.
    let stopped = permitted.into_iter().find(|node| Some(*node) != faulty).unwrap_or(chosen);
    assert!(script.nodes == 3 || Some(stopped) != faulty, "no healthy node may stop");
    script.inject(vec![Failure::Killed.fault(stopped)]).await;
    // Cached records would hide a lost majority for the metadata.
    sleep(RECORD_CACHE_TTL + SECOND).await;
    for node in (0..script.nodes).filter(|node| *node != stopped && Some(*node) != faulty) {
        for queue in QUEUES {
            let result = send_and_receive(&script, node, queue).await;
            result.map_err(|error| format!("n{stopped} was not ok to stop: {error}"))?;
        }
    }
    Ok(())
}

/// Creates a queue and returns the nodes that replicate it.
async fn create(script: &Script, queue: &str) -> TestResult<BTreeSet<usize>> {
    let path = format!("/{queue}");
    script.put(0, &path, json!({})).await?;
    let view = script.get(0, &path).await?;
    let listed = view["stats"]["replicas"].as_array().unwrap();
    let is_replica = |node: &usize| listed.iter().any(|it| it["node"] == script.node_id(*node));
    let replicas: BTreeSet<usize> = (0..script.nodes).filter(is_replica).collect();
    assert_eq!(replicas.len(), 3, "{view}");
    Ok(replicas)
}

/// Sends messages meanwhile, so that the fault hits writes in progress.
async fn wait_until_not_ready(script: &Script, faulty: usize, sender: usize) -> TestResult {
    eventually(DETECTION_TIMEOUT, async || {
        send(script, sender, QUEUES[0], "before the stop").await?;
        match script.get(faulty, "/readyz").await {
            Ok(_) => Err(format!("n{faulty} is still ready")),
            Err(_) => Ok(()),
        }
    })
    .await
}

/// Checks that `observer` lists exactly the `expected` queues as unavailable without `node`, and
/// that it permits the stop exactly if there are none.
async fn check_response(
    script: &Script,
    observer: usize,
    node: usize,
    expected: &[&str],
) -> TestResult {
    let path = format!("/cluster/nodes/{}/ok-to-stop", script.node_id(node));
    let response = script.get(observer, &path).await?;
    let names = response["unavailable"].as_array().unwrap().iter().filter_map(|it| it.as_str());
    let queues: Vec<&str> = names.filter(|name| name.starts_with("queues/")).collect();
    match queues == expected && response["ok_to_stop"] == expected.is_empty() {
        true => Ok(()),
        false => Err(format!("without n{node}, {expected:?} would be unavailable, got {response}")),
    }
}

async fn send(script: &Script, node: usize, queue: &str, body: &str) -> TestResult {
    let request = json!({ "messages": [{ "body": body }] });
    script.post(node, &format!("/{queue}/messages"), request).await.map(drop)
}

/// Passes a message through a queue. No request may fail.
async fn send_and_receive(script: &Script, node: usize, queue: &str) -> TestResult {
    let body = format!("through n{node}");
    send(script, node, queue, &body).await?;
    let deadline = Instant::now() + DELIVERY_TIMEOUT;
    while Instant::now() < deadline {
        if script.receive(node, &format!("/{queue}")).await?.contains(&body) {
            return Ok(());
        }
    }
    Err(format!("{queue} did not deliver a message on n{node}"))
}
