//! Tests corruption that stays unread until the cluster depends on the corrupt copy. In random
//! seeds, the clients read most data too soon for that.

use crate::directed::{self, Script, TestResult, UNTIL_HEALED_MS, eventually, slow_tests};
use crate::disk::Corruption;
use crate::faults::Fault;
use hyper::Method;
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::Duration;
use tertulia_store::Table;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(40);
const QUEUE: &str = "/queues/q";
const MESSAGES: &str = "/queues/q/messages";
const LEASES: &str = "/queues/q/leases";

slow_tests! {
    corrupt_lease_key_allows_no_second_lease: directed::run(3, SECOND, corrupt_lease_key);
    drain_repairs_the_remaining_copy: directed::run(3, SECOND, drain_to_corrupt_node);
    single_node_with_corrupt_vote_grows: directed::run_with_joiners(3, 1, SECOND, grow);
}

/// Restarts node 0 with a corrupt `byte` in the first row of `table`. The number of rows must be a
/// power of two, or another row is selected.
async fn corrupt(script: &Script, table: Table, byte: u64, corruption: Corruption) -> TestResult {
    script.apply(move |it, _| it.restart_with_corruption(0, table, byte << 20, corruption)).await;
    let point = crate::sometimes::point_for_corrupt_row(table);
    let check = async || script.shared.coverage.borrow().get(point).map(drop).ok_or(point.into());
    eventually(TIMEOUT, check).await.map_err(|error| format!("not reached {error}"))
}

/// Nodes 0 and 1 store a lease. Node 0 then forms a majority with node 2, which missed the lease.
async fn corrupt_lease_key(script: Rc<Script>) -> TestResult {
    script.put(0, QUEUE, json!({})).await?;
    script.post(0, MESSAGES, json!({ "messages": [{ "body": "only once" }] })).await?;
    sleep(2 * SECOND).await;
    script.inject(vec![Fault::Kill { node: 2, down_ms: 15_000 }]).await;
    let first = script.post(0, LEASES, json!({ "lease_seconds": 3_600 })).await?;
    let receipt = first["messages"][0]["receipt"].as_str().ok_or("no message was delivered")?;
    script.inject(vec![Fault::Kill { node: 1, down_ms: UNTIL_HEALED_MS }]).await;
    // The key starts with the queue's id.
    corrupt(&script, Table::Grants, 7, Corruption::FlippedKey).await?;
    // Receives may fail until node 1 is back.
    for _ in 0..25 {
        sleep(SECOND).await;
        assert_eq!(script.receive(2, QUEUE).await.unwrap_or_default(), [""; 0], "leased twice");
    }
    script.heal().await;
    let bodies = eventually(TIMEOUT, async || script.receive(0, QUEUE).await).await?;
    assert_eq!(bodies, [""; 0], "leased twice");
    script.call(0, Method::DELETE, &format!("{LEASES}/{receipt}"), None, None).await.map(drop)
}

/// Creates the queue `q` and returns the bodies that it sent to it. They fill several journal
/// segments, so the first one is not read at startup.
pub async fn fill_journal(script: &Script, node: usize) -> TestResult<Vec<String>> {
    script.put(0, QUEUE, json!({})).await?;
    let bodies: Vec<String> = (0..64).map(|n| format!("{n:04}").repeat(1_024)).collect();
    for batch in bodies.chunks(4) {
        let messages: Vec<Value> = batch.iter().map(|body| json!({ "body": body })).collect();
        script.post(node, MESSAGES, json!({ "messages": messages })).await?;
    }
    sleep(2 * SECOND).await;
    Ok(bodies)
}

async fn drain_to_corrupt_node(script: Rc<Script>) -> TestResult {
    let bodies = fill_journal(&script, 0).await?;
    corrupt(&script, Table::Messages, 100, Corruption::FlippedBit).await?;
    for node in [2, 1] {
        let drain = json!({ "kind": "drain", "node": script.node_id(node) });
        let request = async || script.post(0, "/cluster/layout/changes", drain.clone()).await;
        eventually(TIMEOUT, request).await?;
        script.wait_for_members(node).await?;
        script.inject(vec![Fault::Kill { node, down_ms: UNTIL_HEALED_MS }]).await;
    }
    let delivered = eventually(TIMEOUT, async || script.receive(0, QUEUE).await).await?;
    assert!(delivered == bodies, "{} of {} messages arrived", delivered.len(), bodies.len());
    Ok(())
}

async fn grow(script: Rc<Script>) -> TestResult {
    script.put(0, QUEUE, json!({})).await?;
    script.post(0, MESSAGES, json!({ "messages": [{ "body": "kept" }] })).await?;
    corrupt(&script, Table::Acceptors, 20, Corruption::FlippedBit).await?;
    script.heal().await;
    script.wait_for_members(3).await?;
    assert_eq!(script.receive(0, QUEUE).await?, ["kept"]);
    Ok(())
}
