//! Probes that measure whether queues, subscriptions and links keep delivering. Each probe sends
//! one message at a time through one node, and receives it through another.

use crate::load::Load;
use common::reply::Reply;
use futures_util::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Number of probes of each kind. With 15 in total, each of five nodes very likely dispatches for
/// some of them.
const PROBES_PER_KIND: usize = 5;
/// The pause between two messages of a probe.
const INTERVAL: Duration = Duration::from_millis(100);
/// How long a probe retries before it reports that deliveries have stopped.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a probe waits for a response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);

/// A route that messages take through the broker. Paths are relative to `/v1`.
pub struct Probe {
    kind: &'static str,
    /// The queue or topic that the probe sends to.
    source: String,
    /// The queue or subscription that the probe receives from.
    target: String,
}

/// What a set of probes has observed.
#[derive(Default)]
pub struct Report {
    pub deliveries: usize,
    /// The longest time from the first attempt to send a message until its delivery, by kind of
    /// probe.
    pub longest_pause_ms: BTreeMap<&'static str, u64>,
    /// The longest time that one send took, whether or not it succeeded.
    pub longest_send_ms: u64,
    /// The number of failed requests, by operation and error.
    pub failed_requests: BTreeMap<String, usize>,
    /// The targets that delivered nothing for [`DELIVERY_TIMEOUT`].
    pub stalled: Vec<String>,
}

impl Report {
    fn record_pause(&mut self, kind: &'static str, pause_ms: u64) {
        let longest = self.longest_pause_ms.entry(kind).or_default();
        *longest = pause_ms.max(*longest);
    }

    fn merge(mut self, other: Self) -> Self {
        self.deliveries += other.deliveries;
        self.longest_send_ms = self.longest_send_ms.max(other.longest_send_ms);
        self.stalled.extend(other.stalled);
        for (kind, pause_ms) in other.longest_pause_ms {
            self.record_pause(kind, pause_ms);
        }
        for (error, count) in other.failed_requests {
            *self.failed_requests.entry(error).or_default() += count;
        }
        self
    }

    /// Returns the body of a successful response, or else counts the failure.
    fn check(&mut self, operation: &str, reply: Reply) -> Option<Value> {
        let error = match reply {
            Reply::Response(200..300, body) => return Some(body),
            Reply::Response(status, problem) => {
                format!("{status} {}", problem["code"].as_str().unwrap_or_default())
            }
            Reply::NotSent | Reply::Lost => "no response".to_owned(),
        };
        *self.failed_requests.entry(format!("{operation}: {error}")).or_default() += 1;
        None
    }
}

pub fn elapsed_ms(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap()
}

/// Creates the probes with their queues, topics, subscriptions and links.
pub async fn create(load: &Load) -> Vec<Probe> {
    let mut probes = Vec::new();
    for number in 0..PROBES_PER_KIND {
        let queue = format!("queues/direct-{number}");
        let topic = format!("topics/read-{number}");
        let subscription = format!("{topic}/subscriptions/probe");
        let link_topic = format!("topics/relay-{number}");
        let link_queue = format!("sink-{number}");
        let link_target = format!("queues/{link_queue}");
        for path in [&queue, &topic, &subscription, &link_topic, &link_target] {
            load.call_ok(0, Method::PUT, path, json!({})).await;
        }
        let link = format!("{link_topic}/subscriptions/probe");
        load.call_ok(0, Method::PUT, &link, json!({ "deliver_to": link_queue })).await;
        probes.extend([
            Probe { kind: "queue", source: queue.clone(), target: queue },
            Probe { kind: "subscription", source: topic, target: subscription },
            Probe { kind: "link", source: link_topic, target: link_target },
        ]);
    }
    probes
}

/// Runs the probes through `nodes`. Each probe sends its last message after `is_stopped` is set.
pub async fn run(
    probes: &[Probe],
    load: &Load,
    nodes: &[usize],
    is_stopped: &AtomicBool,
) -> Report {
    let reports = join_all(probes.iter().map(|probe| probe.run(load, nodes, is_stopped))).await;
    reports.into_iter().fold(Report::default(), Report::merge)
}

impl Probe {
    async fn run(&self, load: &Load, nodes: &[usize], is_stopped: &AtomicBool) -> Report {
        let mut report = Report::default();
        loop {
            let round = report.deliveries;
            let is_last = is_stopped.load(Ordering::SeqCst);
            let route = [nodes[round % nodes.len()], nodes[(round + 1) % nodes.len()]];
            if !self.deliver(load, route, &mut report).await {
                report.stalled.push(self.target.clone());
                return report;
            }
            report.deliveries += 1;
            if is_last {
                return report;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Returns whether a new message was delivered in time. The message is sent again after each
    /// receive that does not return it, because the failed node may hold a lease on the last copy.
    async fn deliver(&self, load: &Load, route: [usize; 2], report: &mut Report) -> bool {
        let [sender, consumer] = route;
        let messages = format!("{}/messages", self.source);
        let leases = format!("{}/leases", self.target);
        let body = load.now_ns().to_string();
        let started_at = Instant::now();
        while started_at.elapsed() < DELIVERY_TIMEOUT {
            let request = json!({ "messages": [{ "body": body }] });
            let sent_at = Instant::now();
            let reply = load
                .call(sender, Method::POST, &messages, Some(request), None, REQUEST_TIMEOUT)
                .await;
            report.longest_send_ms = report.longest_send_ms.max(elapsed_ms(sent_at));
            report.check("send", reply);
            let request = json!({ "max_messages": 10, "wait_seconds": 1 });
            let reply = load
                .call(consumer, Method::POST, &leases, Some(request), None, REQUEST_TIMEOUT)
                .await;
            report.record_pause(self.kind, elapsed_ms(started_at));
            let response = report.check("receive", reply).unwrap_or_default();
            let received = response["messages"].as_array().cloned().unwrap_or_default();
            for message in &received {
                let lease = format!("{leases}/{}", message["receipt"].as_str().unwrap());
                let reply =
                    load.call(consumer, Method::DELETE, &lease, None, None, REQUEST_TIMEOUT).await;
                report.check("ack", reply);
            }
            if received.iter().any(|message| message["body"] == body) {
                return started_at.elapsed() < DELIVERY_TIMEOUT;
            }
            if received.is_empty() {
                tokio::time::sleep(INTERVAL).await;
            }
        }
        false
    }
}
