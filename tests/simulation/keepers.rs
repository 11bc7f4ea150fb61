//! Clients whose objects must last: each registers, makes an API key, a queue, a topic, a subscription and a
//! link, through any node, and goes on to use them. Meanwhile nodes are away, come back or join, and learn of
//! these objects in any order. What is not deleted must be there for its owner at every node [R40, R41]: an
//! object that a node has not learned of yet is not gone.

use crate::clock::sim_now;
use crate::common::fault_disk::Xorshift;
use crate::link::{Ask, Link, Reply, now_ns};
use crate::sometimes;
use crate::workload::{DRAIN, PASSWORD, Shared};
use hyper::Method;
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinHandle;

const KEEPERS: u64 = 2;

/// An object that must last.
#[derive(Clone)]
struct Kept {
    /// The path under which its owner finds it.
    path: String,
    /// Its owner's API key.
    secret: Rc<str>,
    since_ns: u64,
}

/// What keepers saw.
#[derive(Default)]
pub struct KeepersSeen {
    kept: Vec<Kept>,
    wrong: Vec<String>,
}

/// The objects that were missing, and requests that were wrongly refused.
pub fn wrong(seen: &KeepersSeen) -> impl Iterator<Item = String> {
    seen.wrong.iter().map(|what| format!("C-KEEP: {what}"))
}

struct Keeper {
    shared: Rc<Shared>,
    process: u64,
    link: Link,
    dice: Xorshift,
    count: u64,
}

/// Starts the clients. They run until the faults are over, and then look at each object once more.
pub fn clients(shared: &Rc<Shared>, seed: u64, nodes: usize) -> Vec<JoinHandle<()>> {
    let all = (0..KEEPERS).map(|at| {
        let process = 60 + at;
        let mut keeper = Keeper {
            shared: shared.clone(),
            process,
            link: Link::new(shared, seed, process, nodes),
            dice: Xorshift::new(seed.wrapping_mul(6_007).wrapping_add(process)),
            count: 0,
        };
        tokio::task::spawn_local(async move { keeper.run().await })
    });
    all.collect()
}

impl Keeper {
    fn is_over(&self) -> bool {
        self.shared.healed.get()
    }

    async fn pause(&mut self, max_ms: u64) {
        let ms = 1 + self.dice.below(max_ms);
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    /// One request, mostly through another node than the last.
    async fn ask(&mut self, token: &str, method: Method, path: &str, body: Option<Value>) -> Reply {
        if self.dice.below(4) > 0 {
            self.link.leave();
        }
        self.link.call(Ask { method, path, token, key: None, body, wait_s: 2 }).await
    }

    /// Repeats a request until it succeeds. A refusal is an error, unless an earlier try may have been
    /// carried out. `None` when it is refused, or when the faults end first.
    async fn insist(
        &mut self,
        token: &str,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Option<Value> {
        let mut is_unsure = false;
        while !self.is_over() {
            match self.ask(token, method.clone(), path, body.clone()).await {
                Reply::Answer(200..300, answer) => return Some(answer),
                Reply::Answer(404 | 409, _) if is_unsure => return Some(Value::Null),
                // A clock that is stepped ahead ends sessions, but not API keys.
                Reply::Answer(401, _) if token.starts_with("tts_") => return None,
                Reply::Answer(400..429, problem) => {
                    self.tell(&format!("{method} {path} was refused: {problem}"));
                    return None;
                }
                Reply::NotSent => {}
                reply => is_unsure |= reply.outcome() == crate::common::check::Outcome::Unknown,
            }
            self.pause(300).await;
        }
        None
    }

    fn tell(&self, what: &str) {
        let at = sim_now().as_millis();
        self.shared
            .keepers
            .borrow_mut()
            .wrong
            .push(format!("c{} at {at} ms: {what}", self.process));
    }

    async fn run(&mut self) {
        while !self.is_over() {
            if self.dice.below(12) == 0 {
                self.settle().await;
            } else {
                self.look().await;
            }
            self.pause(400).await;
        }
        let kept = self.shared.keepers.borrow().kept.clone();
        for (at, kept) in kept.iter().enumerate() {
            if at as u64 % KEEPERS == self.process % KEEPERS {
                self.find_at_last(kept).await;
            }
        }
    }

    /// Registers a new user, and makes one object of each kind.
    async fn settle(&mut self) -> Option<()> {
        self.count += 1;
        let name = format!("k{}-{}", self.process, self.count);
        let who = json!({ "username": name, "password": PASSWORD });
        let user = self.insist("", Method::POST, "/users", Some(who.clone())).await?;
        if user["roles"].as_array().is_some_and(|roles| !roles.is_empty()) {
            self.tell(&format!("{name} was made more than a user: {user}"));
        }
        let session = self.insist("", Method::POST, "/sessions", Some(who)).await?;
        let token = session["token"].as_str()?.to_owned();
        let label = json!({ "name": "kept" });
        let key = self.insist(&token, Method::POST, "/api-keys", Some(label)).await?;
        let secret: Rc<str> = key["secret"].as_str()?.into();
        self.keep("/users/me".to_owned(), &secret);
        let (queue, topic) = (format!("/queues/{name}"), format!("/topics/{name}"));
        let reader = format!("{topic}/subscriptions/reader");
        let link = format!("{topic}/subscriptions/link");
        for (path, config) in [
            (queue, json!({})),
            (topic, json!({})),
            (reader, json!({})),
            (link, json!({ "deliver_to": name })),
        ] {
            self.insist(&secret, Method::PUT, &path, Some(config)).await?;
            self.keep(path, &secret);
        }
        // One more key is deleted, by the id from the answer to its creation.
        let label = json!({ "name": "brief" });
        let brief = self.insist(&token, Method::POST, "/api-keys", Some(label)).await?;
        let path = format!("/api-keys/{}", brief["api_key_id"].as_str()?);
        self.insist(&secret, Method::DELETE, &path, None).await?;
        self.shared.saw(sometimes::SETTLED, 1);
        Some(())
    }

    fn keep(&self, path: String, secret: &Rc<str>) {
        let kept = Kept { path, secret: secret.clone(), since_ns: now_ns() };
        self.shared.keepers.borrow_mut().kept.push(kept);
    }

    /// Looks for an object of any client, mostly a new one.
    async fn look(&mut self) {
        let kept = {
            let all = &self.shared.keepers.borrow().kept;
            if all.is_empty() {
                return;
            }
            let reach = if self.dice.below(2) == 0 { all.len() } else { all.len().min(6) };
            all[all.len() - 1 - self.dice.below(reach as u64) as usize].clone()
        };
        self.find(&kept).await;
    }

    async fn find(&mut self, kept: &Kept) -> Option<Value> {
        match self.ask(&kept.secret, Method::GET, &kept.path, None).await {
            Reply::Answer(200, view) => Some(view),
            Reply::Answer(400..429, problem) => {
                let since_ms = kept.since_ns / 1_000_000;
                self.tell(&format!("{}, kept since {since_ms} ms: {problem}", kept.path));
                None
            }
            _ => None,
        }
    }

    /// After the faults the object must be there, and active.
    async fn find_at_last(&mut self, kept: &Kept) {
        let (until, before) = (sim_now() + DRAIN, self.shared.keepers.borrow().wrong.len());
        while sim_now() < until {
            match self.find(kept).await {
                Some(view) if view["status"].is_null() || view["status"] == "active" => return,
                _ if self.shared.keepers.borrow().wrong.len() > before => return,
                _ => self.pause(500).await,
            }
        }
        self.tell(&format!("{} is not at work again", kept.path));
    }
}
