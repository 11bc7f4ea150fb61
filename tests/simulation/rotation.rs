//! Tests rotations of the cluster secret that are interrupted or abandoned.

use crate::cluster::secret;
use crate::directed::{self, Script, TestResult, UNTIL_HEALED_MS, eventually, slow_tests};
use crate::faults::Fault;
use serde_json::json;
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::rules::{Rule, without};
use tokio::time::sleep;

const MONITOR_INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(30);
/// Long enough for a node to restart.
const RESTART: Duration = Duration::from_secs(2);
const QUEUE: &str = "/queues/orders";

slow_tests! {
    h80_rotation_can_be_abandoned_while_a_member_is_offline: check_offline_member();
    rotation_can_be_reversed_after_rewrapping: directed::run(3, MONITOR_INTERVAL, go_back);
}

fn check_offline_member() -> TestResult {
    let run = || directed::run(3, MONITOR_INTERVAL, abandon_with_offline_member);
    run()?;
    match without(Rule::RewrapRequiresAllMembers, run) {
        Err(error) if error.contains("the message is unavailable") => Ok(()),
        other => Err(format!("expected an unavailable message without F48, got {other:?}")),
    }
}

/// Restarts `nodes` together with a list of secrets, such as `new,old`.
async fn restart(script: &Script, nodes: &[usize], list: &str) {
    let value = |name: &str| match name {
        "old" => secret().to_base64().to_string(),
        _ => "B".repeat(44),
    };
    let list = list.split(',').map(value).collect::<Vec<_>>().join(",");
    script.shared.secrets.borrow_mut().extend(nodes.iter().map(|node| (*node, list.clone())));
    script.inject(nodes.iter().map(|&node| Fault::Kill { node, down_ms: 100 }).collect()).await;
    sleep(RESTART).await;
}

async fn wait_for_phase(script: &Script, phase: &str) -> TestResult {
    let check = async || {
        let cluster = script.get(0, "/cluster").await?;
        match &cluster["secret_rotation"] {
            rotation if rotation["phase"] == phase => Ok(()),
            rotation => Err(format!("expected the phase {phase}, got {rotation}")),
        }
    };
    eventually(TIMEOUT, check).await
}

async fn send_message(script: &Script) -> TestResult {
    script.put(0, QUEUE, json!({})).await?;
    let request = json!({ "messages": [{ "body": "kept" }] });
    script.post(0, &format!("{QUEUE}/messages"), request).await.map(|_| ())
}

async fn expect_message(script: &Script) -> TestResult {
    let check = async || match script.receive(0, QUEUE).await {
        Ok(bodies) if bodies == ["kept"] => Ok(()),
        other => Err(format!("the message is unavailable: {other:?}")),
    };
    eventually(TIMEOUT, check).await
}

/// Two members switch to the new secret while the third, which lacks it, is offline. The operator
/// then returns to the old secret, which must still be sufficient [F48].
async fn abandon_with_offline_member(script: Rc<Script>) -> TestResult {
    send_message(&script).await?;
    script.inject(vec![Fault::Kill { node: 2, down_ms: UNTIL_HEALED_MS }]).await;
    restart(&script, &[0, 1], "new,old").await;
    wait_for_phase(&script, "waiting").await?;
    sleep(TIMEOUT / 2).await;
    restart(&script, &[0, 1], "old").await;
    script.heal().await;
    expect_message(&script).await
}

/// The operator goes back after the keys were rewrapped, so they must be rewrapped again.
async fn go_back(script: Rc<Script>) -> TestResult {
    send_message(&script).await?;
    for (list, phase) in [("old,new", "added"), ("new,old", "removing"), ("old,new", "added")] {
        for node in 0..3 {
            restart(&script, &[node], list).await;
        }
        wait_for_phase(&script, phase).await?;
    }
    restart(&script, &[0, 1, 2], "old").await;
    expect_message(&script).await
}
