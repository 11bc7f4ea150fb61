//! Tests two nodes that start with `cluster.join` at the same instant.

use crate::directed::{self, Script, TestResult, eventually, slow_tests};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);
const QUEUES: [&str; 4] = ["/queues/a", "/queues/b", "/queues/c", "/queues/d"];
const BODY: &str = "before the join";

slow_tests! {
    two_nodes_join_through_one_member: directed::run_with_joiners(3, 1, SECOND, join);
    two_nodes_join_through_different_members: directed::run_with_joiners(5, 3, SECOND, join);
}

async fn join(script: Rc<Script>) -> TestResult {
    for queue in QUEUES {
        script.put(0, queue, json!({})).await?;
        let request = json!({ "messages": [{ "body": BODY }] });
        script.post(0, &format!("{queue}/messages"), request).await?;
    }
    script.heal().await;
    eventually(JOIN_TIMEOUT, async || check_all_are_members(&script).await).await?;
    for (index, queue) in QUEUES.into_iter().enumerate() {
        let joiner = script.nodes - 1 - index % 2;
        let bodies = script.receive(joiner, queue).await?;
        if bodies != [BODY] {
            return Err(format!("{queue} delivered {bodies:?} on n{joiner}"));
        }
    }
    Ok(())
}

/// Checks that every node is ready, and that its layout consists of all nodes and is not changing.
async fn check_all_are_members(script: &Script) -> TestResult {
    for node in 0..script.nodes {
        script.get(node, "/readyz").await?;
    }
    let ids: BTreeSet<String> = (0..script.nodes).map(|node| script.node_id(node)).collect();
    let id_of = |member: &Value| member["node"].as_str().unwrap().to_owned();
    for node in 0..script.nodes {
        let layout = script.get(node, "/cluster/layout").await?;
        let members: BTreeSet<String> =
            layout["members"].as_array().unwrap().iter().map(id_of).collect();
        if members != ids || !layout["change"].is_null() {
            return Err(format!("n{node} has the layout {layout}"));
        }
    }
    Ok(())
}
