//! Every kind of request, for tests in which none may fail.

use crate::connection::Connection;
use crate::directed::{Script, TestResult};
use common::fault_disk::Xorshift;
use futures_util::future::join_all;
use hyper::Method;
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

const CLIENTS: usize = 14;
const WAIT_SECONDS: u64 = 10;

/// Clients that each have a queue or topic of their own, and send each request to a random node.
pub struct MixedLoad {
    script: Rc<Script>,
    rng: RefCell<Xorshift>,
    /// The nodes that a load balancer would use.
    ready: RefCell<Vec<usize>>,
    is_done: Cell<bool>,
}

impl MixedLoad {
    /// Creates the queues. Requests go to the first `members` nodes.
    pub async fn prepare(script: Rc<Script>, seed: u64, members: usize) -> TestResult<Self> {
        for client in 0..CLIENTS {
            script.put(0, &format!("/queues/q{client}"), json!({})).await?;
        }
        script.put(0, "/queues/target", json!({})).await?;
        Ok(Self {
            script,
            rng: RefCell::new(Xorshift::new(seed)),
            ready: RefCell::new((0..members).collect()),
            is_done: Cell::new(false),
        })
    }

    /// Runs the clients until `operation` has finished. Fails if any request does.
    pub async fn run_during(&self, operation: impl Future<Output = TestResult>) -> TestResult {
        let operation = async {
            let result = operation.await;
            self.is_done.set(true);
            result
        };
        let clients = join_all((0..CLIENTS).map(|client| self.run_client(client)));
        let (result, results) = tokio::join!(operation, clients);
        let failures: Vec<_> = results.into_iter().filter_map(Result::err).collect();
        if failures.is_empty() { result } else { Err(failures.join("\n")) }
    }

    pub fn random_below(&self, bound: u64) -> u64 {
        self.rng.borrow_mut().below(bound)
    }

    /// Sends no new requests to a node.
    pub fn remove_node(&self, node: usize) {
        self.ready.borrow_mut().retain(|it| *it != node);
    }

    /// Fails until every node is ready.
    pub async fn add_ready_nodes(&self) -> TestResult {
        for node in 0..self.script.nodes {
            let is_known = self.ready.borrow().contains(&node);
            if !is_known && self.script.get(node, "/readyz").await.is_ok() {
                self.ready.borrow_mut().push(node);
            }
        }
        let ready = self.ready.borrow();
        (ready.len() == self.script.nodes).then_some(()).ok_or(format!("only {ready:?} are ready"))
    }

    fn pick_node(&self) -> usize {
        let ready = self.ready.borrow();
        ready[self.random_below(ready.len() as u64) as usize]
    }

    async fn call(&self, method: Method, path: &str, body: Option<Value>) -> TestResult<Value> {
        self.script.call(self.pick_node(), method, path, None, body).await
    }

    pub async fn post(&self, path: &str, resource: &str, body: Value) -> TestResult<Value> {
        self.call(Method::POST, &format!("{path}/{resource}"), Some(body)).await
    }

    pub async fn send(&self, path: &str, body: &str, key: Option<&str>) -> TestResult {
        let request = json!({ "messages": [{ "body": body }] });
        let path = format!("{path}/messages");
        self.script.call(self.pick_node(), Method::POST, &path, key, Some(request)).await.map(drop)
    }

    /// Receives the only message, which must have `body`.
    async fn receive(&self, path: &str, body: &str, key: Option<&str>) -> TestResult<Value> {
        let request = json!({ "max_messages": 10, "wait_seconds": WAIT_SECONDS });
        let path = format!("{path}/leases");
        let response =
            self.script.call(self.pick_node(), Method::POST, &path, key, Some(request)).await?;
        match &response["messages"].as_array().unwrap()[..] {
            [message] if message["body"] == body => Ok(message.clone()),
            _ => Err(format!("{path} returned {response} instead of {body}")),
        }
    }

    pub async fn ack(&self, path: &str, message: &Value) -> TestResult {
        self.call(Method::DELETE, &lease_path(path, message), None).await.map(drop)
    }

    async fn run_client(&self, client: usize) -> TestResult {
        let queue = &format!("/queues/q{client}");
        for round in (0..).take_while(|_| !self.is_done.get()) {
            let body = &format!("m{client}-{round}");
            let key = (client >= CLIENTS / 2).then_some(body.as_str());
            match client % (CLIENTS / 2) {
                0 => self.long_poll(queue, queue, body, key).await?,
                1 => self.extend_and_release(queue, body, key).await?,
                2 => self.push(queue, body, key).await?,
                3 => self.browse_and_delete(queue, body, key).await?,
                4 => self.redrive_and_move(queue, body, key).await?,
                5 => self.subscribe_and_publish(&format!("/topics/t{client}"), body, key).await?,
                _ => self.create_and_delete(&format!("/queues/{body}"), key).await?,
            }
        }
        Ok(())
    }

    async fn long_poll(&self, to: &str, from: &str, body: &str, key: Option<&str>) -> TestResult {
        let (message, ()) =
            tokio::try_join!(self.receive(from, body, key), self.send(to, body, key))?;
        self.ack(from, &message).await
    }

    async fn extend_and_release(&self, queue: &str, body: &str, key: Option<&str>) -> TestResult {
        self.send(queue, body, key).await?;
        let lease = lease_path(queue, &self.receive(queue, body, key).await?);
        self.call(Method::PATCH, &lease, Some(json!({ "lease_seconds": 60 }))).await?;
        self.post(&lease, "releases", json!({ "outcome": "requeue" })).await?;
        let message = self.receive(queue, body, None).await?;
        let request = json!({ "settlements": { "ack": [message["receipt"]] } });
        let response = self.post(queue, "leases", request).await?;
        expect(queue, &response, "/settlements/results/0/status", json!("done"))
    }

    async fn push(&self, queue: &str, body: &str, key: Option<&str>) -> TestResult {
        let mut connection = Connection::new(&self.script.shared, 0, 0, self.script.nodes);
        let node = self.pick_node();
        connection.pin_to(node);
        let token = self.script.shared.token.borrow().clone();
        let stream = connection.open_stream(&format!("{queue}/stream"), &token).await;
        let mut stream = stream.ok_or(format!("{queue} refused a stream"))?;
        let is_in_use = || !self.is_done.get() && self.ready.borrow().contains(&node);
        for number in (0..).take_while(|_| is_in_use()) {
            let body = format!("{body}-{number}");
            self.send(queue, &body, key.and(Some(&body))).await?;
            let pushed = timeout(Duration::from_secs(WAIT_SECONDS), stream.next_message()).await;
            let message = pushed.ok().flatten().ok_or(format!("{queue} did not push {body}"))?;
            expect(queue, &message, "/body", json!(body))?;
            self.ack(queue, &message).await?;
        }
        Ok(())
    }

    async fn browse_and_delete(&self, queue: &str, body: &str, key: Option<&str>) -> TestResult {
        self.send(queue, body, key).await?;
        let page = self.call(Method::GET, &format!("{queue}/messages?include=body"), None).await?;
        expect(queue, &page, "/items/0/body", json!(body))?;
        let message = message_path(queue, &page["items"][0]);
        self.call(Method::GET, &message, None).await?;
        self.call(Method::GET, queue, None).await?;
        self.call(Method::DELETE, &message, None).await.map(drop)
    }

    async fn redrive_and_move(&self, queue: &str, body: &str, key: Option<&str>) -> TestResult {
        self.send(queue, body, key).await?;
        let message = self.receive(queue, body, None).await?;
        let poison = json!({ "outcome": "poison" });
        self.post(&lease_path(queue, &message), "releases", poison).await?;
        self.post(queue, "redrives", json!({})).await?;
        self.receive(queue, body, None).await?;
        let requeue = json!({ "outcome": "requeue" });
        self.post(&message_path(queue, &message), "releases", requeue).await?;
        let report = self.post(queue, "moves", json!({ "to": "target" })).await?;
        expect(queue, &report, "/moved_count", json!(1))
    }

    async fn subscribe_and_publish(
        &self,
        topic: &str,
        body: &str,
        key: Option<&str>,
    ) -> TestResult {
        let subscription = format!("{topic}/subscriptions/{body}");
        self.call(Method::PUT, topic, Some(json!({}))).await?;
        self.call(Method::PUT, &subscription, Some(json!({}))).await?;
        self.long_poll(topic, &subscription, body, key).await?;
        self.call(Method::DELETE, &subscription, None).await.map(drop)
    }

    async fn create_and_delete(&self, queue: &str, key: Option<&str>) -> TestResult {
        self.call(Method::PUT, queue, Some(json!({}))).await?;
        self.send(queue, "purged", key).await?;
        self.call(Method::DELETE, &format!("{queue}/messages"), None).await?;
        self.call(Method::DELETE, queue, None).await.map(drop)
    }
}

pub fn lease_path(source: &str, message: &Value) -> String {
    format!("{source}/leases/{}", message["receipt"].as_str().unwrap())
}

fn message_path(source: &str, message: &Value) -> String {
    format!("{source}/messages/{}", message["id"].as_str().unwrap())
}

fn expect(path: &str, response: &Value, pointer: &str, expected: Value) -> TestResult {
    let is_expected = response.pointer(pointer) == Some(&expected);
    is_expected.then_some(()).ok_or(format!("{path}: {pointer} is not {expected} in {response}"))
}
