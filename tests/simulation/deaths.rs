//! A queue whose dead letters move to another one [R33]. The laws judge the two as one queue: a message that
//! is done with in one of them must not be delivered by the other.

use crate::common::check::{Line, Op, Outcome};
use crate::sometimes;
use crate::workload::{Client, Shared};
use serde_json::json;
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::task::JoinHandle;

pub const MORTAL: &str = "mortal";
pub const MORGUE: &str = "morgue";
const CLIENTS: u64 = 2;
/// Added to the fences of the second queue: greater than any fence that a message has before it dies.
const AFTER_DEATH: i64 = 1 << 40;

/// Makes both queues.
pub async fn set_up(client: &mut Client) {
    client
        .put(&format!("queues/{MORGUE}"), &json!({ "backoff_max_seconds": 0, "lease_seconds": 5 }))
        .await;
    let mortal = json!({ "max_failures": 2, "lease_seconds": 5, "dead_letter": MORGUE });
    client.put(&format!("queues/{MORTAL}"), &mortal).await;
}

/// Whether the dead letters of a queue move away by themselves. A client that redrives one may get the
/// message twice, if the node that moved it crashed between the two queues.
pub fn leave(queue: &str) -> bool {
    queue == MORTAL
}

async fn fail(client: &mut Client) {
    for taken in client.receive(MORTAL, 4, 3).await {
        let outcome = if client.dice.below(2) == 0 { "poison" } else { "failed" };
        client.settle(&taken, Op::Release, 0, outcome).await;
    }
}

/// Starts the clients, which run until the faults are over.
pub fn clients(shared: &Rc<Shared>, seed: u64, nodes: usize) -> Vec<JoinHandle<()>> {
    let all = (0..CLIENTS).map(|at| {
        let mut client = Client::new(shared, seed, 50 + at, nodes);
        tokio::task::spawn_local(async move {
            while !client.shared.healed.get() {
                client.log_in().await;
                match client.dice.below(10) {
                    0..4 => client.send(MORTAL).await,
                    4..7 => fail(&mut client).await,
                    7 => client.work(MORTAL).await,
                    _ => client.work(MORGUE).await,
                }
                client.pause(150).await;
            }
        })
    });
    all.collect()
}

/// Empties the first queue and then the second.
pub async fn drain(shared: &Rc<Shared>, seed: u64, nodes: usize) {
    let mut client = Client::new(shared, seed, 300, nodes);
    client.drain(MORTAL).await;
    client.drain(MORGUE).await;
}

/// Rewrites the history so that both queues are one.
pub fn as_one(history: Vec<Line>, shared: &Shared) -> Vec<Line> {
    let is_empty = |line: &Line| line.op == Op::Drain && line.outcome == Outcome::Done;
    let of = |queue: &str, line: &Line| line.queue.as_deref() == Some(queue);
    let is_drained = history.iter().any(|line| is_empty(line) && of(MORGUE, line));
    // The moved copy has an id of its own, and two copies have two.
    let mut names: BTreeMap<(bool, String), Vec<String>> = BTreeMap::new();
    let mut lines = Vec::new();
    for mut line in history {
        let has_moved = of(MORGUE, &line);
        if has_moved || of(MORTAL, &line) {
            if is_empty(&line) && !is_drained {
                continue;
            }
            if let Some(id) = &line.id {
                let known = names.entry((has_moved, line.message.clone())).or_default();
                let at = known.iter().position(|name| name == id).unwrap_or_else(|| {
                    known.push(id.clone());
                    known.len() - 1
                });
                line.id = Some(at.to_string());
            }
        }
        if has_moved {
            shared.saw(sometimes::MOVED, u64::from(line.op == Op::Receive));
            line.queue = Some(MORTAL.to_owned());
            line.fence = line.fence.map(|fence| fence + AFTER_DEATH);
        }
        lines.push(line);
    }
    lines
}
