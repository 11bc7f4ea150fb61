//! The final phase of some runs: all members but one lose their disks at the same time, and the
//! survivor recovers as a single-node cluster. This must work regardless of the earlier faults.

use crate::clock::sim_now;
use crate::sometimes;
use crate::workload::{Client, DRAIN_TIMEOUT, Shared};
use common::reply::Reply;
use hyper::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::rc::Rc;

const CLIENT_ID: u64 = 91;
const QUEUE: &str = "queues/kept";
const MESSAGES: usize = 5;

/// Returns whether a run ends with a recovery. One seed in sixteen does, and all those seeds have
/// three members.
pub fn is_enabled(seed: u64) -> bool {
    seed % 16 == 3
}

/// Receives messages with the given request body. Returns an empty list if the request fails.
async fn receive(client: &mut Client, request: Value) -> Vec<Value> {
    client.log_in().await;
    match client.call(Method::POST, &format!("/{QUEUE}/leases"), None, Some(request), 1).await {
        Reply::Response(200, response) => response["messages"].as_array().unwrap().clone(),
        _ => Vec::new(),
    }
}

/// Checks that messages stored on every member survive the recovery, and that fencing tokens keep
/// increasing.
pub async fn run(shared: Rc<Shared>, seed: u64, nodes: usize) {
    let mut client = Client::new(&shared, seed, CLIENT_ID, nodes);
    client.log_in().await;
    client.put(QUEUE, &json!({})).await;
    let deadline = sim_now() + DRAIN_TIMEOUT;
    let messages: Vec<Value> = (0..MESSAGES).map(|n| json!({ "body": n.to_string() })).collect();
    let path = format!("/{QUEUE}/messages?durability=all");
    let request = json!({ "messages": messages });
    while !matches!(
        client.call(Method::POST, &path, Some("kept"), Some(request.clone()), 0).await,
        Reply::Response(201, _)
    ) {
        assert!(sim_now() < deadline, "timed out storing messages on all members");
        client.pause(300).await;
        client.log_in().await;
    }
    let mut fence = 0;
    while fence == 0 {
        assert!(sim_now() < deadline, "timed out leasing a message");
        let leased = receive(&mut client, json!({ "max_messages": 1, "lease_seconds": 1 })).await;
        fence = leased.first().map_or(0, |message| message["fencing_token"].as_u64().unwrap());
    }

    shared.survivor.set(Some(0));
    let deadline = sim_now() + DRAIN_TIMEOUT;
    let mut recovered = BTreeSet::new();
    while recovered.len() < MESSAGES {
        assert!(sim_now() < deadline, "timed out after recovering only {recovered:?}");
        client.pause(300).await;
        let request = json!({ "max_messages": 10, "lease_seconds": 60, "wait_seconds": 1 });
        for message in receive(&mut client, request).await {
            assert!(
                message["fencing_token"].as_u64().unwrap() > fence,
                "fencing tokens must increase"
            );
            recovered.insert(message["body"].as_str().unwrap().to_owned());
        }
    }
    shared.hit(sometimes::RECOVERED, 1);
}
