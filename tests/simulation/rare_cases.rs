//! Reaches the coverage points in [`sometimes::DIRECTED`], which random seeds hit too rarely to
//! depend on.

use crate::connection::now_ns;
use crate::directed::{self, Script, TestResult, UNTIL_HEALED_MS, eventually, slow_tests};
use crate::faults::{Fault, Schedule};
use crate::names::{self, NamesLog};
use crate::{TICK, sometimes};
use common::check::names::{Call, NameOp};
use hyper::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::limits::RECORD_CACHE_TTL;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

slow_tests! {
    stale_read_ends_within_bound: directed::run(3, SECOND, read_deleted_queues);
    // Repair takes only a few round trips, so sample the nodes at every step.
    corrupt_message_is_detected_and_repaired: directed::run(3, TICK, browse_corrupt_message);
}

/// Cuts off each node in turn, deletes a queue through another node, and keeps reading the queue
/// through the first one.
async fn read_deleted_queues(script: Rc<Script>) -> TestResult {
    let mut log = NamesLog::default();
    let etag = |view: Value| view["etag"].as_str().unwrap().to_owned();
    for node in 0..3 {
        let path = format!("/queues/q{node}");
        let others = [(node + 1) % 3, (node + 2) % 3];
        let mut record = |invoked_ns, op| {
            let name = path.clone();
            log.calls.push(Call { name, process: 0, invoked_ns, returned_ns: now_ns(), op });
        };
        let started_ns = now_ns();
        record(started_ns, NameOp::Created(etag(script.put(others[0], &path, json!({})).await?)));
        sleep(SECOND).await;
        eventually(RECOVERY_TIMEOUT, async || script.get(node, &path).await).await?;
        let cut = |to| Fault::Hold { from: node, to, ms: UNTIL_HEALED_MS };
        script.inject(others.map(cut).to_vec()).await;
        let started_ns = now_ns();
        script.call(others[0], Method::DELETE, &path, None, None).await?;
        record(started_ns, NameOp::Deleted);
        for pause in [TICK, RECORD_CACHE_TTL + 2 * SECOND] {
            sleep(pause).await;
            let started_ns = now_ns();
            if let Ok(view) = script.get(node, &path).await {
                record(started_ns, NameOp::Read(etag(view)));
            }
        }
        script.heal().await;
        sleep(RECORD_CACHE_TTL).await;
    }
    assert_eq!(names::violations(&log), [""; 0]);
    let is_hit = |(point, hits): (&str, usize)| point == sometimes::STALE_READ && hits > 0;
    assert!(names::coverage_hits(&log).into_iter().any(is_hit), "no stale read: {:?}", log.calls);
    Ok(())
}

/// Flips a bit in a message while its node is down, and then browses the queue through that node.
async fn browse_corrupt_message(script: Rc<Script>) -> TestResult {
    const NODE: usize = 2;
    let bodies = crate::latent_corruption::fill_journal(&script, NODE).await?;
    script.inject(vec![Fault::Kill { node: NODE, down_ms: 500 }]).await;
    script.apply(|cluster, _| cluster.corrupt_first_message(NODE)).await;
    let browse = async || script.get(NODE, "/queues/q/messages?limit=100&include=body").await;
    let page = eventually(RECOVERY_TIMEOUT, browse).await?;
    let items = page["items"].as_array().unwrap();
    let listed: BTreeSet<&str> = items.iter().filter_map(|item| item["body"].as_str()).collect();
    let missing = bodies.iter().position(|body| !listed.contains(body.as_str()));
    assert_eq!(missing, None, "n{NODE} did not list the message with this index");
    let hits = script.shared.coverage.borrow().get(sometimes::CORRUPT_MESSAGE_FOUND).copied();
    assert!(hits > Some(0), "n{NODE} did not detect the corrupt message");
    Ok(())
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow")]
fn cluster_continues_after_losing_two_of_five_members() {
    // This seed has five nodes, and its operator makes no random layout changes.
    const SEED: u64 = 39;
    if crate::env_number("SIM_SEED").is_some() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let faults = dir.path().join("faults");
    let schedule: Schedule = vec![(12_000, Fault::WipeTwo { nodes: [1, 2], down_ms: 500 })];
    std::fs::write(&faults, serde_json::to_string(&schedule).unwrap()).unwrap();
    let report = crate::run_in_subprocess(SEED, &[("SIM_SCHEDULE", &faults)]);
    assert!(report.violations.is_empty(), "{report:#?}");
    assert!(report.coverage[sometimes::TWO_MEMBERS_LOST] > 0, "{report:#?}");
}
