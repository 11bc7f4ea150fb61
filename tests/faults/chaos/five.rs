//! Five processes of which two die: for a while, and at last for good.
//! `CHAOS_PAIRS=10 cargo test --release --test chaos five` goes through every pair.

use crate::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::one::PASSWORD;
use crate::common::reply::Reply;
use crate::load::{Load, MIXED};
use crate::{IN_TIME, TURN, conclude};
use reqwest::Method;
use serde_json::{Value, json};
use std::time::Instant;
use tertulia_base::limits::FRESH_TIME;

const FIVE: usize = 5;
/// All pairs. The first two have four different nodes.
const PAIRS: [[usize; 2]; 10] =
    [[0, 1], [2, 4], [0, 3], [1, 2], [3, 4], [0, 2], [1, 3], [0, 4], [2, 3], [1, 4]];
/// How many pairs die, unless `CHAOS_PAIRS` says another number.
const PAIRS_IN_CI: usize = 2;
/// Queues with three copies: enough that some have two of them on any pair, and some have not.
const QUEUES: usize = 40;

/// A queue, and the nodes that keep its copies.
struct Placed {
    path: String,
    replicas: Vec<usize>,
}

impl Placed {
    async fn new(load: &Load, ids: &[String], number: usize) -> Self {
        let path = format!("queues/of-three-{number}");
        load.must(number % FIVE, Method::PUT, &path, json!({})).await;
        let (_, view) = load.must(0, Method::GET, &path, json!({})).await;
        let index = |replica: &Value| ids.iter().position(|id| replica["node"] == **id).unwrap();
        Self {
            replicas: view["stats"]["replicas"].as_array().unwrap().iter().map(index).collect(),
            path,
        }
    }

    fn survives(&self, dead: [usize; 2]) -> bool {
        !dead.iter().all(|node| self.replicas.contains(node))
    }

    /// Sends through one node, and receives that message through another one.
    async fn serves(&self, load: &Load, [sender, receiver]: [usize; 2]) {
        let wish = json!({ "messages": [{ "body": "hello" }] });
        load.must(sender, Method::POST, &format!("{}/messages", self.path), wish).await;
        let take = json!({ "auto_ack": true, "wait_seconds": 5 });
        let (_, taken) =
            load.must(receiver, Method::POST, &format!("{}/leases", self.path), take).await;
        assert_eq!(taken["messages"][0]["body"], "hello", "{}", self.path);
    }
}

/// The user who signs in again and again. Beyond 100 sessions a user's oldest ends, so it is not the clients' user.
fn visitor() -> Value {
    json!({ "username": "visitor", "password": PASSWORD })
}

/// Kills two nodes; returns the others once each of them has noticed.
async fn kill(cluster: &mut Cluster, load: &Load, dead: [usize; 2]) -> Vec<usize> {
    dead.iter().for_each(|at| cluster.node(*at).kill());
    let living: Vec<usize> = (0..FIVE).filter(|at| !dead.contains(at)).collect();
    for at in &living {
        eventually("the dead are named", IN_TIME, async || {
            let (_, status) = load.must(*at, Method::GET, "cluster", json!({})).await;
            let members = status["members"].as_array().unwrap();
            members.iter().filter(|member| member["state"] != "alive").count() == dead.len()
        })
        .await;
    }
    living
}

/// Every name, every sign-in and each queue with a majority works, without a single refusal, for longer than
/// a node believes records whose homes it has not heard from.
async fn all_else_works(
    cluster: &Cluster,
    load: &Load,
    queues: &[Placed],
    living: &[usize],
    dead: [usize; 2],
) {
    let (began, mut round) = (Instant::now(), 0);
    while round < living.len() || began.elapsed() < FRESH_TIME + FRESH_TIME / 2 {
        let (at, other) = (living[round % living.len()], living[(round + 1) % living.len()]);
        let url = format!("{}/readyz", cluster.urls()[at]);
        assert_eq!(cluster.client().get(url).send().await.unwrap().status(), 200);
        load.must(at, Method::POST, "sessions", visitor()).await;
        let new = format!("topics/new-{}-{}-{round}", dead[0], dead[1]);
        assert_eq!(load.must(at, Method::PUT, &new, json!({})).await.0, 201);
        for queue in queues.iter().filter(|queue| queue.survives(dead)) {
            queue.serves(load, [at, other]).await;
        }
        round += 1;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g19_two_dead_of_five_stop_only_the_queues_that_have_both() {
    let _turn = TURN.lock().await;
    let mut cluster = Cluster::born_of(FIVE).await;
    let load = Load::new(&cluster).await;
    load.must(0, Method::POST, "users", visitor()).await;
    let (mut ids, mut queues) = (Vec::new(), Vec::new());
    for at in 0..FIVE {
        ids.push(load.id_of(at).await);
    }
    for number in 0..QUEUES {
        queues.push(Placed::new(&load, &ids, number).await);
    }
    let clients = load.begin(MIXED);
    let pairs = std::env::var("CHAOS_PAIRS").map_or(PAIRS_IN_CI, |text| text.parse().unwrap());
    for dead in PAIRS.into_iter().take(pairs) {
        let living = kill(&mut cluster, &load, dead).await;
        all_else_works(&cluster, &load, &queues, &living, dead).await;
        let serving = queues.iter().filter(|queue| queue.survives(dead)).count();
        println!("chaos: {serving} of {QUEUES} queues serve while {dead:?} of five are dead");
        assert!(serving > 0);
        for at in dead {
            cluster.start(at).await;
            cluster.says(at, 200).await;
        }
    }
    conclude(&load, clients, &[]).await;

    // Two that hold the majority of a queue are lost for good, and leave together.
    let dead = [queues[0].replicas[0], queues[0].replicas[1]];
    let living = kill(&mut cluster, &load, dead).await;
    let order = async |node: usize, accept_loss: bool| {
        let order = json!({ "kind": "remove", "node": ids[node], "accept_loss": accept_loss });
        load.call(living[0], Method::POST, "cluster/layout/changes", Some(order), (None, IN_TIME))
            .await
    };
    for node in dead {
        let mut reply = order(node, false).await;
        if node == dead[1] || !matches!(reply, Reply::Answer(202, _)) {
            let is_refused =
                matches!(&reply, Reply::Answer(409, it) if it["code"] == "would-lose-data");
            assert!(is_refused, "{reply:?}");
            reply = order(node, true).await;
        }
        assert!(matches!(reply, Reply::Answer(202, _)), "{reply:?}");
    }
    for at in &living {
        eventually("three members are left", IN_TIME, async || {
            let reply = load.call(*at, Method::GET, "cluster/layout", None, (None, IN_TIME)).await;
            matches!(reply, Reply::Answer(200, layout) if layout["change"].is_null())
        })
        .await;
    }
    for queue in &queues {
        queue.serves(&load, [living[0], living[1]]).await;
    }
}
