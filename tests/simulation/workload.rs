//! The main client workload, over HTTP. It uses few queues and keys to create contention, and
//! records its operations in the history.

mod consumers;

use crate::clock::sim_now;
use crate::cluster::secret;
use crate::connection::{ApiRequest, Connection, Reply, now_ns};
use crate::dead_letters;
use crate::names::{self, NamesLog};
use crate::operator;
use crate::persistence::{self, PersistenceLog};
use crate::raw_messages::alternating_route;
use crate::sometimes;
use crate::topics::{self, TopicsLog};
use common::check::{Line, Op, Outcome};
use common::fault_disk::Xorshift;
use common::reply::{is_empty, send_outcomes};
use hyper::Method;
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::format::FormatLevel;
use tertulia_base::limits::REVOCATION_TIMEOUT;
use tertulia_node::config::Settings;
use tertulia_protocol::record::Quotas;
use tertulia_security::Keys;

pub const PASSWORD: &str = "correct horse battery";
const QUEUES: [&str; 3] = ["jobs", "turns", AUTO_ACK_QUEUE];
/// The queue whose consumers receive with `auto_ack`.
const AUTO_ACK_QUEUE: &str = "once";
const CLIENT_COUNT: u64 = 8;
/// How long queues may take to drain after the last fault.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// State that the clients and the harness share on one thread.
#[derive(Default)]
pub struct Shared {
    /// One line per event. The same seed always produces the same trace.
    pub trace: RefCell<Vec<String>>,
    pub history: RefCell<Vec<Line>>,
    /// Overrides the size of the memory budget of each node that starts.
    pub memory_budget_bytes: Cell<Option<usize>>,
    /// The quotas of new users.
    pub default_quotas: Quotas,
    /// The number of requests that clients have started.
    pub operations: Cell<u64>,
    /// The ids of the API operations that have succeeded for a client.
    pub succeeded: RefCell<BTreeSet<&'static str>>,
    /// Whether all faults have been cleared.
    pub is_healed: Cell<bool>,
    /// Whether trace lines are also printed as they are recorded.
    pub prints_trace: bool,
    pub token: RefCell<String>,
    /// The list of secrets for the next start of each machine that does not use the default one.
    pub secrets: RefCell<BTreeMap<usize, String>>,
    /// The highest format level of each machine whose binary a scenario has chosen.
    pub binaries: RefCell<BTreeMap<usize, FormatLevel>>,
    /// The queue, key and body of each keyed send.
    pub keyed_sends: RefCell<Vec<(&'static str, String, String)>>,
    /// The hit count of each coverage point in `sometimes`.
    pub coverage: RefCell<BTreeMap<&'static str, u64>>,
    /// The recorded operations on names and permissions.
    pub names: RefCell<NamesLog>,
    /// The objects that must persist, and the violations found for them.
    pub persistence: RefCell<PersistenceLog>,
    /// The recorded publishes and subscriptions.
    pub topics: RefCell<TopicsLog>,
    /// The id of the node on each machine, once it has started.
    pub nodes: RefCell<Vec<Option<u64>>>,
    /// Whether the cluster is large enough for one member to lose its disk.
    pub may_lose_one_member: Cell<bool>,
    /// Whether two members may lose their disks at the same time.
    pub may_lose_two_members: Cell<bool>,
    /// The queues and topics that the cluster reported as at risk of data loss.
    pub lossy_streams: RefCell<BTreeSet<String>>,
    /// The number of corrupt streams, by node id.
    pub corrupt_streams: RefCell<BTreeMap<u64, usize>>,
    /// The number of tombstones of queues and topics, by node id, in directed scenarios.
    pub stream_tombstones: RefCell<BTreeMap<u64, usize>>,
    /// The last commit number, by node id.
    pub commits: RefCell<BTreeMap<u64, u64>>,
    /// The zone of each machine, or an empty string if it has none.
    pub zones: RefCell<Vec<String>>,
    /// The start and end, in ms, of each period in which two of five members were down.
    pub double_outages: RefCell<Vec<(u64, u64)>>,
    /// The times at which an excluded member was seen catching up.
    pub catch_up_times_ms: RefCell<Vec<u64>>,
    /// The only machine that keeps its disk in the recovery test. Setting this triggers the loss of
    /// all other disks.
    pub survivor: Cell<Option<usize>>,
    /// The machines whose process the operator wants restarted.
    pub restart_requests: RefCell<BTreeSet<usize>>,
    /// Whether a random fault has started a copy of a data directory at an address of its own.
    pub had_copy_at_new_address: Cell<bool>,
    /// The machines whose node has not restarted yet, and may find its store unusable when it does.
    pub restarting: RefCell<BTreeSet<usize>>,
    /// Whether a majority of the clocks stays accurate.
    pub has_accurate_clocks: Cell<bool>,
    /// Whether all scenarios run, instead of the half that the seed selects.
    pub runs_all_scenarios: bool,
    /// Whether the nodes that are not initial members set `cluster.join`, instead of waiting for
    /// the operator to add them.
    pub uses_join_setting: bool,
    /// Saves the periodic copies of the disks in a run that never restores one.
    pub skips_disk_backups: bool,
    /// Set in directed scenarios, which may sample the nodes more often than once per second.
    pub monitor_interval: Option<Duration>,
    /// Each stream with the id of every node that was seen dispatching it, in directed scenarios.
    pub dispatchers: RefCell<BTreeSet<(String, u64)>>,
    /// The invariant violations that `scenarios` found.
    pub violations: RefCell<Vec<String>>,
}

impl Shared {
    pub fn hit(&self, point: &'static str, count: u64) {
        *self.coverage.borrow_mut().entry(point).or_default() += count;
    }

    /// Records the loss of two members, and the queues and topics that it puts at risk.
    pub fn record_loss(&self, at_risk: &Value) {
        self.hit(sometimes::TWO_MEMBERS_LOST, 1);
        let names = at_risk.as_array().into_iter().flatten().filter_map(Value::as_str);
        self.lossy_streams.borrow_mut().extend(names.map(str::to_owned));
    }

    pub fn log(&self, now: Duration, event: &str) {
        let line = format!("{:>6}.{:03} {event}", now.as_millis(), now.subsec_micros() % 1_000);
        if self.prints_trace {
            println!("{line}");
        }
        self.trace.borrow_mut().push(line);
    }
}

/// A client that sends one request at a time over one connection.
pub struct Client {
    pub shared: Rc<Shared>,
    pub process: u64,
    connection: Connection,
    pub rng: Xorshift,
    pub counter: u64,
}

/// Returns whether `queue` is a subscription path rather than a queue name.
fn is_subscription(queue: &str) -> bool {
    queue.contains('/')
}

fn path_of(queue: &str) -> String {
    if is_subscription(queue) { format!("/{queue}") } else { format!("/queues/{queue}") }
}

pub struct Lease {
    queue: &'static str,
    body: String,
    receipt: String,
    fence: i64,
    node: u64,
}

impl Client {
    pub fn new(shared: &Rc<Shared>, seed: u64, process: u64, nodes: usize) -> Self {
        let rng = Xorshift::new(seed.wrapping_mul(1_009).wrapping_add(process));
        let connection = Connection::new(shared, seed, process, nodes);
        Self { shared: shared.clone(), process, connection, rng, counter: 0 }
    }

    /// Sends one request, using the session that all clients of this workload share.
    pub async fn call(
        &mut self,
        method: Method,
        path: &str,
        key: Option<&str>,
        body: Option<Value>,
        wait_s: u64,
    ) -> Reply {
        let token = self.shared.token.borrow().clone();
        let reply = self
            .connection
            .call(ApiRequest { method, path, token: &token, key, body, wait_s })
            .await;
        if matches!(reply, Reply::Response(401, _)) {
            self.shared.token.borrow_mut().clear();
        }
        reply
    }

    pub async fn pause(&mut self, max_ms: u64) {
        let ms = 1 + self.rng.below(max_ms);
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    /// Registers the first user and logs in, retrying each step until it succeeds.
    pub async fn register(&mut self) {
        self.connection.pin_to_first_node(true);
        let token = Keys::derive(&secret(), &Settings::default().cluster.name).setup_token();
        let credentials =
            json!({ "username": "alice", "password": PASSWORD, "setup_token": *token });
        // After a lost response, the retry finds the token used (403) or the name taken (409).
        while !matches!(
            self.call(Method::POST, "/users", None, Some(credentials.clone()), 0).await,
            Reply::Response(201 | 403 | 409, _)
        ) {
            self.pause(100).await;
        }
        self.log_in().await;
    }

    /// Registers, logs in and creates the queues.
    async fn setup(&mut self) {
        self.register().await;
        self.connection.pin_to_first_node(true);
        let mut base_config =
            json!({ "max_failures": 3, "backoff_max_seconds": 1, "lease_seconds": 5 });
        if self.rng.below(2) == 0 {
            base_config["ordering"] = json!("fair");
            base_config["max_in_flight_per_group"] = json!(2);
        }
        let ordered_config = json!({ "max_failures": 3, "backoff_max_seconds": 1, "lease_seconds": 5, "ordering": "group" });
        for (queue, config) in QUEUES.iter().zip([base_config.clone(), ordered_config, base_config])
        {
            self.put(&format!("queues/{queue}"), &config).await;
        }
        topics::setup(self).await;
        dead_letters::setup(self).await;
        self.connection.pin_to_first_node(false);
    }

    /// Creates an object, retrying until the request succeeds.
    pub async fn put(&mut self, path: &str, config: &Value) {
        while !matches!(
            self.call(Method::PUT, &format!("/{path}"), None, Some(config.clone()), 0).await,
            Reply::Response(200 | 201, _)
        ) {
            self.pause(100).await;
            self.log_in().await;
        }
    }

    pub async fn log_in(&mut self) {
        if self.shared.token.borrow().is_empty() {
            self.connection.pin_to_first_node(true);
        }
        while self.shared.token.borrow().is_empty() {
            let credentials = json!({ "username": "alice", "password": PASSWORD });
            let reply = self.call(Method::POST, "/sessions", None, Some(credentials), 0).await;
            match reply {
                Reply::Response(201, session) => {
                    let token = session["token"].as_str().unwrap().to_owned();
                    *self.shared.token.borrow_mut() = token;
                }
                _ => self.pause(300).await,
            }
        }
        if self.connection.is_pinned() {
            self.connection.pin_to_first_node(false);
        }
    }

    fn new_line(&self, op: Op, queue: &str, body: &str) -> Line {
        let mut line = Line::pending(op, self.process, now_ns(), body);
        line.queue = Some(queue.to_owned());
        line
    }

    /// Adds operations and their outcomes to the history. An operation with an unknown outcome has
    /// no return time.
    fn record(&self, mut lines: Vec<Line>, outcomes: &[Outcome]) {
        for (line, outcome) in lines.iter_mut().zip(outcomes) {
            line.outcome = *outcome;
            line.returned_ns = (*outcome != Outcome::Unknown).then(now_ns);
        }
        self.shared.history.borrow_mut().extend(lines);
    }

    pub async fn send(&mut self, queue: &'static str) {
        let count = 1 + self.rng.below(3);
        let mut messages = Vec::new();
        let mut lines = Vec::new();
        for _ in 0..count {
            self.counter += 1;
            let body = format!("c{}-{}", self.process, self.counter);
            let mut message = json!({ "body": body });
            let mut line = self.new_line(Op::Send, queue, &body);
            if self.rng.below(4) == 0 {
                message["priority"] = json!(self.rng.below(32));
            }
            if self.rng.below(8) < if queue == "turns" { 6 } else { 1 } {
                message["group_id"] = json!(format!("g{}", self.rng.below(3)));
            }
            if self.rng.below(8) == 0 {
                message["delay_seconds"] = json!(self.rng.below(6));
            }
            if self.rng.below(12) == 0 {
                let ttl_s = 1 + self.rng.below(8);
                message["ttl_seconds"] = json!(ttl_s);
                line.ttl_ms = Some(ttl_s * 1_000);
            }
            messages.push(message);
            lines.push(line);
        }
        let path = format!("/queues/{queue}/messages");
        let body = json!({ "messages": messages });
        let reply = self.call(Method::POST, &path, None, Some(body), 0).await;
        let outcomes = send_outcomes(&reply, lines.len());
        self.record(lines, &outcomes);
    }

    /// Sends with a new or an earlier idempotency key, possibly while the first send with that key
    /// is still in flight.
    async fn send_keyed(&mut self, queue: &'static str) {
        let is_new_key = self.shared.keyed_sends.borrow().is_empty() || self.rng.below(3) == 0;
        if is_new_key {
            self.counter += 1;
            let body = format!("k{}-{}", self.process, self.counter);
            self.shared.keyed_sends.borrow_mut().push((queue, format!("key-{body}"), body));
        }
        let (queue, key, body) = {
            let keyed = self.shared.keyed_sends.borrow();
            // Prefer recent keys, which are the most likely to race.
            let recent = keyed.len().min(6) as u64;
            let offset = if self.rng.below(5) == 0 { keyed.len() as u64 } else { recent };
            let offset = if is_new_key { 1 } else { 1 + self.rng.below(offset) };
            keyed[keyed.len() - offset as usize].clone()
        };
        let mut line = self.new_line(Op::Send, queue, &body);
        line.key = Some(key.clone());
        let path = format!("/queues/{queue}{}", alternating_route(self.counter));
        let message = json!({ "messages": [{ "body": body }] });
        let reply = self.call(Method::POST, &path, Some(&key), Some(message), 0).await;
        let outcomes = send_outcomes(&reply, 1);
        if matches!(&reply, Reply::Response(201, response) if response["results"][0]["status"] == "duplicate")
        {
            self.shared.hit(sometimes::SEND_DEDUPLICATED, 1);
        }
        self.record(vec![line], &outcomes);
    }

    pub async fn receive(&mut self, queue: &'static str, max: u64, lease_s: u64) -> Vec<Lease> {
        let wait_s = self.rng.below(3);
        let from_dead = self.rng.below(12) == 0 && !dead_letters::has_dead_letter_queue(queue);
        self.receive_from(queue, from_dead, max, lease_s, wait_s).await
    }

    async fn receive_from(
        &mut self,
        queue: &'static str,
        from_dead: bool,
        max: u64,
        lease_s: u64,
        wait_s: u64,
    ) -> Vec<Lease> {
        let mut request =
            json!({ "max_messages": max, "lease_seconds": lease_s, "wait_seconds": wait_s });
        if from_dead {
            request["from"] = json!("dead");
        }
        let started_ns = now_ns();
        let path = format!("{}/leases", path_of(queue));
        let reply = self.call(Method::POST, &path, None, Some(request), wait_s).await;
        let Reply::Response(200, response) = reply else { return Vec::new() };
        let messages = response["messages"].as_array().unwrap();
        self.shared.hit(
            sometimes::DEAD_LETTER_RECEIVED,
            if from_dead { messages.len() as u64 } else { 0 },
        );
        let record =
            |message| self.record_delivery(queue, message, started_ns, Some(lease_s * 1_000));
        messages.iter().map(record).collect()
    }

    /// Settles or extends one lease and records the result in the history.
    pub async fn settle(&mut self, lease: &Lease, op: Op, lease_s: u64, outcome: &str) {
        let mut line = self.new_line(op, lease.queue, &lease.body);
        line.fence = Some(lease.fence);
        let path = format!("{}/leases/{}", path_of(lease.queue), lease.receipt);
        let reply = match op {
            Op::Extend => {
                line.lease_ms = Some(lease_s * 1_000);
                let request = json!({ "lease_seconds": lease_s });
                self.call(Method::PATCH, &path, None, Some(request), 0).await
            }
            Op::Release => {
                let request = json!({ "outcome": outcome });
                self.call(Method::POST, &format!("{path}/releases"), None, Some(request), 0).await
            }
            _ => self.call(Method::DELETE, &path, None, None, 0).await,
        };
        let result = reply.settle_outcome();
        let is_other_node =
            op == Op::Ack && result == Outcome::Done && self.connection.node != lease.node;
        self.shared.hit(sometimes::ACKED_ON_OTHER_NODE, u64::from(is_other_node));
        self.record(vec![line], &[result]);
    }

    /// Receives one message with `auto_ack`. With a larger batch, a lost response could drop an
    /// unknown number of messages (AutoAckRequiresMajority).
    async fn receive_auto_ack(&mut self, queue: &'static str) {
        let wait_s = self.rng.below(3);
        let request = json!({ "max_messages": 1, "auto_ack": true, "wait_seconds": wait_s });
        let mut line = self.new_line(Op::AutoAck, queue, "");
        let path = format!("/queues/{queue}/leases");
        match self.call(Method::POST, &path, None, Some(request), wait_s).await {
            Reply::Response(200, response) => {
                let Some(message) = response["messages"].as_array().unwrap().first() else {
                    return;
                };
                line.message = message["body"].as_str().unwrap().to_owned();
                line.id = message["id"].as_str().map(str::to_owned);
                line.fence = message["fencing_token"].as_i64();
                self.record(vec![line], &[Outcome::Delivered]);
            }
            Reply::Response(503, problem) if problem["outcome"] == "not_stored" => {}
            Reply::Response(400..500, _) | Reply::NotSent => {}
            _ => self.record(vec![line], &[Outcome::Unknown]),
        }
    }

    async fn browse(&mut self, queue: &'static str) {
        let path = format!("/queues/{queue}/messages");
        let reply = self.call(Method::GET, &path, None, None, 0).await;
        let Reply::Response(200, page) = reply else { return };
        let count = page["items"].as_array().map_or(0, Vec::len);
        self.shared.hit(sometimes::BROWSED, count as u64);
    }

    async fn purge(&mut self, queue: &'static str) {
        let line = self.new_line(Op::Purge, queue, "");
        let path = format!("/queues/{queue}/messages");
        let reply = self.call(Method::DELETE, &path, None, None, 0).await;
        if let Reply::Response(200, response) = &reply {
            let count = response["purged_count"].as_u64().unwrap();
            self.shared.hit(sometimes::PURGED, u64::from(count > 0));
        }

        let outcome = if matches!(reply, Reply::Response(202, _)) {
            self.wait_for_purge(&format!("/queues/{queue}")).await;
            Outcome::Done
        } else {
            reply.settle_outcome()
        };
        self.record(vec![line], &[outcome]);
    }

    /// Waits until a purge that got 202 has finished. Panics if it does not once the faults are over.
    pub async fn wait_for_purge(&mut self, source: &str) {
        // Until then, a node may not know that the purge has started.
        tokio::time::sleep(REVOCATION_TIMEOUT).await;

        let mut healed_at = None;
        loop {
            self.log_in().await;
            let reply = self.call(Method::GET, source, None, None, 0).await;
            if matches!(&reply, Reply::Response(200, view) if view["purge_in_progress"].is_null()) {
                return;
            }

            if self.shared.is_healed.get() {
                let waited = healed_at.get_or_insert_with(tokio::time::Instant::now).elapsed();
                assert!(waited < DRAIN_TIMEOUT, "the purge of {source} does not finish: {reply:?}");
            }
            self.pause(1_000).await;
        }
    }

    async fn redrive(&mut self, queue: &'static str) {
        let request = json!({ "max_messages": 100 });
        let path = format!("/queues/{queue}/redrives");
        let reply = self.call(Method::POST, &path, None, Some(request), 0).await;
        if let Reply::Response(200, response) = reply {
            let count = response["moved_count"].as_u64().unwrap();
            self.shared.hit(sometimes::REDRIVEN, u64::from(count > 0));
        }
    }

    async fn run(&mut self) {
        while !self.shared.is_healed.get() {
            self.log_in().await;
            let queue = QUEUES[self.rng.below(9) as usize * 3 / 10];
            match self.rng.below(60) {
                0..14 => self.send(queue).await,
                14..24 => self.send_keyed(queue).await,
                24..56 if queue == AUTO_ACK_QUEUE => self.receive_auto_ack(queue).await,
                24..56 => self.consume(queue).await,
                56 => self.browse(queue).await,
                57..59 => self.redrive(queue).await,
                _ if self.rng.below(4) == 0 => self.purge(queue).await,
                _ => {}
            }
            self.pause(80).await;
        }
    }

    /// Receives and acknowledges all messages, including dead letters, until the queue reports that
    /// it is empty.
    pub async fn drain(&mut self, queue: &'static str) {
        let mut line = self.new_line(Op::Drain, queue, "");
        let deadline = sim_now() + DRAIN_TIMEOUT;
        while sim_now() < deadline {
            self.log_in().await;
            let leases = self.receive(queue, 100, 5).await;
            for lease in &leases {
                self.settle(lease, Op::Ack, 0, "").await;
            }
            if !leases.is_empty() {
                continue;
            }
            if is_subscription(queue) || queue == dead_letters::DEAD_LETTER_QUEUE {
                // Receive these dead letters directly. A redrive would refill their source queue.
                for lease in self.receive_from(queue, true, 100, 5, 0).await {
                    self.settle(&lease, Op::Ack, 0, "").await;
                }
            } else if !dead_letters::has_dead_letter_queue(queue) {
                self.redrive(queue).await;
            }
            let reply = self.call(Method::GET, &path_of(queue), None, None, 0).await;
            // Require exact stats for a queue with a dead-letter queue, because a replica that is
            // ahead of its peers may have dead letters that have not been moved yet.
            let is_exact = |stats: &Value| {
                !dead_letters::has_dead_letter_queue(queue) || stats["approximate"] == false
            };
            let is_drained = |view: &Value| is_empty(&view["stats"]) && is_exact(&view["stats"]);
            if matches!(reply, Reply::Response(200, view) if is_drained(&view)) {
                line.outcome = Outcome::Done;
                line.returned_ns = Some(now_ns());
                break;
            }
            self.pause(300).await;
        }
        if line.outcome != Outcome::Done {
            // List the remaining messages a few times, so that the trace shows what is stuck.
            for _ in 0..6 {
                let path = format!("{}/messages?limit=20", path_of(queue));
                self.call(Method::GET, &path, None, None, 0).await;
            }
        }
        self.shared.history.borrow_mut().push(line);
    }
}

/// Runs all clients, from creating the first queue to draining the last one.
pub async fn run_clients(shared: Rc<Shared>, seed: u64, nodes: usize, sizes: &'static [usize]) {
    Client::new(&shared, seed, 0, nodes).setup().await;
    let spawn_worker = |process| {
        let mut client = Client::new(&shared, seed, process, nodes);
        tokio::task::spawn_local(async move { client.run().await })
    };
    let mut tasks: Vec<_> = (1..=CLIENT_COUNT).map(spawn_worker).collect();
    tasks.extend(names::spawn_clients(&shared, seed, nodes));
    tasks.extend(topics::spawn_clients(&shared, seed, nodes));
    tasks.extend(dead_letters::spawn_clients(&shared, seed, nodes));
    tasks.extend(persistence::spawn_clients(&shared, seed, nodes));
    tasks.push(tokio::task::spawn_local(crate::upgrades::run_client(shared.clone(), seed, nodes)));
    let scenarios = crate::scenarios::start(&shared, seed, nodes);
    let operator = tokio::task::spawn_local(operator::run(shared.clone(), seed, nodes, sizes));
    for task in tasks {
        task.await.unwrap();
    }
    let spawn_drain = |(index, queue): (usize, &'static str)| {
        let mut client = Client::new(&shared, seed, 100 + index as u64, nodes);
        tokio::task::spawn_local(async move { client.drain(queue).await })
    };
    let tasks: Vec<_> = QUEUES.into_iter().enumerate().map(spawn_drain).collect();
    tokio::join!(topics::drain(&shared, seed, nodes), dead_letters::drain(&shared, seed, nodes));
    for task in tasks.into_iter().chain(scenarios) {
        task.await.unwrap();
    }
    operator.await.unwrap();
}
