//! How long the service is interrupted when nodes die, freeze and come back. Measured and printed; a test
//! fails only where it takes far too long.

use crate::TURN;
use crate::cluster::{Cluster, NODES};
use crate::common::eventually::eventually;
use crate::common::reply::Reply;
use crate::load::Load;
use futures_util::future::join_all;
use reqwest::Method;
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Each queue has its replicas in another order: any node is the dispatcher of some.
const QUEUES: usize = 8;
/// A longer interruption is a failure on any machine.
const GAP_MAX: Duration = Duration::from_secs(10);
/// An answer takes no longer, beside what was asked to wait, and what a loaded machine adds.
const ANSWER_MAX: Duration = Duration::from_secs(12);

/// The median and the 99th percentile, in ms.
fn percentiles(mut gaps: Vec<Duration>) -> (u128, u128) {
    gaps.sort_unstable();
    let at = |percent: usize| gaps[(gaps.len() * percent).div_ceil(100) - 1].as_millis();
    (at(50), at(99))
}

/// Sends one message, and repeats that under its key until it is stored.
async fn send(load: &Load, at: usize, queue: &str, key: &str) {
    let path = format!("queues/{queue}/messages");
    let wish = json!({ "messages": [{ "body": key }] });
    loop {
        let ask = (Some(key), ANSWER_MAX);
        let reply = load.call(at, Method::POST, &path, Some(wish.clone()), ask).await;
        match reply {
            Reply::Answer(201, _) => return,
            Reply::Answer(503, _) | Reply::NotSent | Reply::Lost => {}
            Reply::Answer(_, problem) => panic!("{queue}: {problem}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Receives and acknowledges one message, and repeats the request until there is one. Returns when it came.
async fn receive(load: Arc<Load>, at: usize, queue: String) -> (Instant, String) {
    let path = format!("queues/{queue}/leases");
    loop {
        let wish = json!({ "wait_seconds": 20, "lease_seconds": 60 });
        let patience = Duration::from_secs(20) + ANSWER_MAX;
        let reply = load.call(at, Method::POST, &path, Some(wish), (None, patience)).await;
        let came = Instant::now();
        if let Reply::Answer(200, answer) = reply
            && let Some(message) = answer["messages"].get(0)
        {
            let lease = format!("{path}/{}", message["receipt"].as_str().unwrap());
            let acked = load.call(at, Method::DELETE, &lease, None, (None, ANSWER_MAX)).await;
            assert!(matches!(acked, Reply::Answer(204, _)));
            return (came, message["body"].as_str().unwrap().to_owned());
        }
    }
}

/// Returns when a receiver waits at each queue.
async fn all_wait(load: &Load, at: usize, queues: &[String]) {
    for queue in queues {
        let path = format!("queues/{queue}");
        eventually("somebody waits", Duration::from_secs(60), async || {
            let (_, view) = load.must(at, Method::GET, &path, json!({})).await;
            view["stats"]["receivers_waiting"] == 1
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g19_a_waiting_receive_gets_the_next_message_when_any_other_node_dies() {
    let _turn = TURN.lock().await;
    let mut cluster = Cluster::born().await;
    let load = Load::new(&cluster).await;
    let queues: Vec<String> = (0..QUEUES).map(|n| format!("q{n}")).collect();
    for queue in &queues {
        load.must(0, Method::PUT, &format!("queues/{queue}"), json!({})).await;
    }
    let (mut sends, mut receives) = (Vec::new(), Vec::new());
    for dies in 0..NODES {
        let (one, other) = ((dies + 1) % NODES, (dies + 2) % NODES);
        let wait = |queue: &String| tokio::spawn(receive(load.clone(), one, queue.clone()));
        let waiting: Vec<_> = queues.iter().map(wait).collect();
        all_wait(&load, one, &queues).await;
        cluster.node(dies).kill();
        let killed = Instant::now();
        let key = format!("after-{dies}");
        let sending = queues.iter().map(|queue| async {
            send(&load, other, queue, &key).await;
            killed.elapsed()
        });
        sends.extend(join_all(sending).await);
        for came in join_all(waiting).await {
            let (at, body) = came.unwrap();
            assert_eq!(body, key);
            receives.push(at - killed);
        }
        cluster.start(dies).await;
        cluster.says(dies, 200).await;
    }
    let ((send, send_99), (receive, receive_99)) =
        (percentiles(sends), percentiles(receives.clone()));
    println!(
        "chaos: after a kill the next send is stored in p50 {send} ms, p99 {send_99} ms, and received \
         in p50 {receive} ms, p99 {receive_99} ms, of {} each",
        receives.len()
    );
    assert!(receives.iter().all(|gap| *gap < GAP_MAX), "{receives:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_refuses_in_time_and_serves_again_once_it_is_none() {
    let _turn = TURN.lock().await;
    let mut cluster = Cluster::born().await;
    let load = Load::new(&cluster).await;
    let (mut answers, mut gaps) = (Vec::new(), Vec::new());
    for at in 0..NODES {
        let others = [(at + 1) % NODES, (at + 2) % NODES];
        others.iter().for_each(|other| cluster.node(*other).freeze());
        let wishes = [
            ("queues/jobs/messages", json!({ "messages": [{ "body": "nobody has it" }] })),
            ("queues/jobs/leases", json!({})),
        ];
        for (path, wish) in wishes {
            let asked = Instant::now();
            let reply = load.call(at, Method::POST, path, Some(wish), (None, ANSWER_MAX)).await;
            let Reply::Answer(status, problem) = reply else { panic!("{path}: no answer in time") };
            assert_eq!((status, &problem["code"]), (503, &json!("not-enough-replicas")), "{path}");
            answers.push(asked.elapsed());
        }
        others.iter().for_each(|other| cluster.node(*other).thaw());
        let healed = Instant::now();
        send(&load, at, "jobs", &format!("healed-{at}")).await;
        gaps.push(healed.elapsed());
    }
    let ((answer, answer_99), (gap, gap_99)) = (percentiles(answers), percentiles(gaps.clone()));
    println!(
        "chaos: a minority refuses in p50 {answer} ms, p99 {answer_99} ms, and stores again in p50 \
         {gap} ms, p99 {gap_99} ms after its end"
    );
    assert!(gaps.iter().all(|gap| *gap < GAP_MAX), "{gaps:?}");
}
