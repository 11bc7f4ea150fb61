//! A light load of plain, keyed and grouped sends and of publishes, with long-polling consumers. It
//! checks safety, and how long each send and delivery takes.

use crate::directed::{Script, TestResult, eventually};
use futures_util::future::join_all;
use hyper::Method;
use serde_json::json;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const LEASE_SECONDS: u64 = 5;
/// The latency limit for deliveries that may have to wait until a lease expires.
pub const DELAY_MAX: Duration = Duration::from_secs(2 * LEASE_SECONDS);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const SEND_INTERVAL_MS: u64 = 250;
const POLL_SECONDS: u64 = 1;
const GROUPS: usize = 3;
const VIOLATIONS_SHOWN_MAX: usize = 10;

const TOPIC: &str = "/topics/feed";
const SUBSCRIPTION: &str = "/topics/feed/subscriptions/direct";
const LINK: &str = "/topics/feed/subscriptions/link";
/// The queue that the link delivers into.
const INBOX: &str = "/queues/inbox";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Plain,
    /// Each message is sent twice with the same key, through different nodes.
    Keyed,
    Grouped,
}

const TARGETS: [(&str, Kind); 7] = [
    ("/queues/plain-1", Kind::Plain),
    ("/queues/plain-2", Kind::Plain),
    ("/queues/keyed-1", Kind::Keyed),
    ("/queues/keyed-2", Kind::Keyed),
    ("/queues/grouped-1", Kind::Grouped),
    ("/queues/grouped-2", Kind::Grouped),
    (TOPIC, Kind::Grouped),
];

/// Returns the queues and subscriptions that deliver the messages sent to `target`.
fn sources_of(target: &'static str) -> Vec<&'static str> {
    if target == TOPIC { vec![SUBSCRIPTION, INBOX] } else { vec![target] }
}

/// A confirmed send that one source must deliver.
struct Sent {
    source: &'static str,
    body: String,
    group: Option<usize>,
    confirmed_at: Instant,
}

/// The first delivery of a message.
struct Delivery {
    id: String,
    node: usize,
    at: Instant,
    /// The number of first deliveries that came before this one.
    position: usize,
    is_acked: bool,
}

pub struct Load {
    script: Rc<Script>,
    /// The nodes that clients connect to.
    nodes: RefCell<Vec<usize>>,
    /// While this is set, requests must succeed and take at most this long.
    latency_max: Cell<Option<Duration>>,
    is_sending: Cell<bool>,
    last_number: Cell<u64>,
    /// The sends of the current phase, in the order of their confirmation.
    sent: RefCell<Vec<Sent>>,
    /// The deliveries by source and body.
    deliveries: RefCell<BTreeMap<(&'static str, String), Delivery>>,
    violations: RefCell<Vec<String>>,
}

impl Load {
    /// Creates the queues and the topic, and starts the consumers.
    pub async fn start(script: &Rc<Script>) -> TestResult<Rc<Self>> {
        let plain = json!({ "lease_seconds": LEASE_SECONDS, "backoff_max_seconds": 0 });
        let mut ordered = plain.clone();
        ordered["ordering"] = json!("group");
        for (queue, kind) in TARGETS.into_iter().filter(|(target, _)| *target != TOPIC) {
            let config = if kind == Kind::Grouped { &ordered } else { &plain };
            script.put(0, queue, config.clone()).await?;
        }
        script.put(0, INBOX, ordered.clone()).await?;
        script.put(0, TOPIC, json!({})).await?;
        script.put(0, SUBSCRIPTION, ordered).await?;
        script.put(0, LINK, json!({ "deliver_to": "inbox" })).await?;
        let load = Rc::new(Self {
            script: script.clone(),
            nodes: RefCell::new((0..script.nodes).collect()),
            latency_max: Cell::new(None),
            is_sending: Cell::new(false),
            last_number: Cell::new(0),
            sent: RefCell::default(),
            deliveries: RefCell::default(),
            violations: RefCell::default(),
        });
        let sources = TARGETS.into_iter().flat_map(|(target, _)| sources_of(target));
        for (index, source) in sources.enumerate() {
            tokio::task::spawn_local(load.clone().consume(index, source));
        }
        Ok(load)
    }

    /// Moves all clients off a node, and waits until their last polls on it have ended.
    pub async fn avoid(&self, node: usize) {
        self.nodes.borrow_mut().retain(|other| *other != node);
        sleep(Duration::from_secs(POLL_SECONDS) + Duration::from_millis(200)).await;
    }

    /// Sends messages until `until` completes, and then waits for their delivery. No message is
    /// leased between two phases, so a fault that starts there cannot strand a lease.
    pub async fn run(
        &self,
        phase: &str,
        latency_max: Option<Duration>,
        until: impl Future<Output = TestResult>,
    ) -> TestResult {
        self.latency_max.set(latency_max);
        self.is_sending.set(true);
        let produce = |(index, (target, kind))| self.produce(index, target, kind);
        let stop = async {
            let result = until.await;
            self.is_sending.set(false);
            result
        };
        let (longest_sends, result) =
            tokio::join!(join_all(TARGETS.into_iter().enumerate().map(produce)), stop);
        let drained = eventually(DRAIN_TIMEOUT, async || self.check_drained()).await;
        let send = longest_sends.into_iter().max();
        let delivery = self.check_deliveries();
        println!("{phase}: longest send {:?}, longest delivery {delivery:?}", send.unwrap());
        let mut violations = self.violations.take();
        violations.truncate(VIOLATIONS_SHOWN_MAX);
        violations.extend([result, drained].into_iter().filter_map(Result::err));
        match violations.is_empty() {
            true => Ok(()),
            false => Err(format!("{phase}:\n  {}", violations.join("\n  "))),
        }
    }

    fn node(&self, index: usize) -> usize {
        let nodes = self.nodes.borrow();
        nodes[index % nodes.len()]
    }

    fn report(&self, violation: String) {
        self.violations.borrow_mut().push(violation);
    }

    fn report_failed_request(&self, error: String) {
        if self.latency_max.get().is_some() {
            self.report(error);
        }
    }

    /// Sends one message at a time, through each node in turn. Returns the highest latency.
    async fn produce(&self, index: usize, target: &'static str, kind: Kind) -> Duration {
        let path = format!("{target}/messages");
        let mut longest = Duration::ZERO;
        let mut round = index;
        while self.is_sending.get() {
            round += 1;
            self.last_number.set(self.last_number.get() + 1);
            let body = format!("m{}", self.last_number.get());
            let mut message = json!({ "body": body });
            // Consecutive messages of a group must go through different nodes.
            let group = (kind == Kind::Grouped).then_some(round / 2 % GROUPS);
            if let Some(group) = group {
                message["group_id"] = json!(format!("g{group}"));
            }
            let key = (kind == Kind::Keyed).then_some(body.as_str());
            for attempt in 0..=usize::from(key.is_some()) {
                let node = self.node(round + attempt);
                let started = Instant::now();
                let request = Some(json!({ "messages": [message] }));
                match self.script.call(node, Method::POST, &path, key, request).await {
                    Ok(_) => self.record_send(target, &body, group),
                    Err(error) => self.report_failed_request(format!("{body}: {error}")),
                }
                let latency = started.elapsed();
                longest = longest.max(latency);
                if self.latency_max.get().is_some_and(|max| latency > max) {
                    self.report(format!("sending {body} to {target} on n{node} took {latency:?}"));
                }
            }
            sleep(Duration::from_millis(SEND_INTERVAL_MS + 7 * index as u64)).await;
        }
        longest
    }

    fn record_send(&self, target: &'static str, body: &str, group: Option<usize>) {
        let confirmed_at = Instant::now();
        let sent = |source| Sent { source, body: body.to_owned(), group, confirmed_at };
        self.sent.borrow_mut().extend(sources_of(target).into_iter().map(sent));
    }

    async fn consume(self: Rc<Self>, index: usize, source: &'static str) {
        loop {
            if let Err(error) = self.receive_and_ack(self.node(index), source).await {
                self.report_failed_request(error);
                sleep(Duration::from_millis(SEND_INTERVAL_MS)).await;
            }
        }
    }

    async fn receive_and_ack(&self, node: usize, source: &'static str) -> TestResult {
        let request = json!({ "max_messages": 10, "wait_seconds": POLL_SECONDS });
        let response = self.script.post(node, &format!("{source}/leases"), request).await?;
        let messages = response["messages"].as_array().unwrap();
        for message in messages {
            let [body, id] = ["body", "id"].map(|field| message[field].as_str().unwrap());
            self.record_delivery(node, source, body, id);
        }
        let acks = messages.iter().map(|message| async move {
            let [body, receipt] = ["body", "receipt"].map(|field| message[field].as_str().unwrap());
            let path = format!("{source}/leases/{receipt}");
            let result = self.script.call(node, Method::DELETE, &path, None, None).await;
            let mut deliveries = self.deliveries.borrow_mut();
            deliveries.get_mut(&(source, body.to_owned())).unwrap().is_acked |= result.is_ok();
            result.map(drop)
        });
        join_all(acks).await.into_iter().collect()
    }

    fn record_delivery(&self, node: usize, source: &'static str, body: &str, id: &str) {
        let mut deliveries = self.deliveries.borrow_mut();
        let at = Instant::now();
        let position = deliveries.len();
        let delivery = Delivery { id: id.to_owned(), node, at, position, is_acked: false };
        let first = deliveries.entry((source, body.to_owned())).or_insert(delivery);
        if first.id != id {
            self.report(format!("{source} stored {body} twice, as {} and {id}", first.id));
        } else if first.is_acked {
            self.report(format!("{source} delivered {body} on n{node} after its ack"));
        }
    }

    fn check_drained(&self) -> TestResult {
        let deliveries = self.deliveries.borrow();
        for Sent { source, body, .. } in self.sent.borrow().iter() {
            if !deliveries.contains_key(&(*source, body.clone())) {
                return Err(format!("{source} has not delivered {body}"));
            }
        }
        Ok(())
    }

    /// Checks the latency and group order of this phase's deliveries. Returns the highest latency.
    fn check_deliveries(&self) -> Duration {
        let deliveries = self.deliveries.borrow();
        let mut longest = Duration::ZERO;
        let mut last_positions = BTreeMap::new();
        for Sent { source, body, group, confirmed_at } in self.sent.take() {
            let Some(delivery) = deliveries.get(&(source, body.clone())) else { continue };
            let latency = delivery.at.saturating_duration_since(confirmed_at);
            longest = longest.max(latency);
            // A link copies messages in the background, so the failover limit does not apply.
            let max =
                self.latency_max.get().map(|max| if source == INBOX { DELAY_MAX } else { max });
            if max.is_some_and(|max| latency > max) {
                let node = delivery.node;
                self.report(format!("delivering {body} from {source} on n{node} took {latency:?}"));
            }
            if let Some(group) = group
                && last_positions.insert((source, group), delivery.position)
                    > Some(delivery.position)
            {
                self.report(format!("{source} delivered {body} out of order in group g{group}"));
            }
        }
        longest
    }
}
