//! Clients that contend for names, and clients that use rights which are revoked: queues are made and deleted
//! again and again under few names, sessions end, grants are revoked, a user is deleted and registers again,
//! through any node, while faults go on. `common::check::{names, rights}` judge it.

use crate::common::check::names::{self, Act, Call, NEVER};
use crate::common::check::rights::{self, Act as RightAct, Right};
use crate::common::fault_disk::Xorshift;
use crate::link::{Ask, Link, Reply, now_ns};
use crate::sometimes;
use crate::workload::{PASSWORD, Shared};
use hyper::Method;
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::limits::FRESH_TIME;
use tokio::task::JoinHandle;

/// The user who owns the queues.
const OWNER: &str = "ned";
/// The user who gets grants, is deleted, and registers again.
const GUEST: &str = "bob";
/// The queue that the guest may send to at times.
const SHARED: &str = "shared";
const NAMES: [&str; 2] = ["cup", "mug"];
const NAMERS: u64 = 3;
const GUESTS: u64 = 2;
/// Added to the freshness time, for clocks that run 1.5 % slow.
const SLACK: Duration = Duration::from_secs(1);
/// How much longer than another request a revocation may take, in s.
const REVOKE_S: u64 = 9;
/// A revocation that took longer than this waited for a member that was away.
const LONG_NS: u64 = 5_000_000_000;

/// What clients saw of names and rights.
#[derive(Default)]
pub struct NamesSeen {
    pub calls: Vec<Call>,
    pub rights: Vec<Right>,
    /// Sessions of the guest: token, and when the log-in was answered.
    sessions: Vec<(String, u64)>,
    /// How often the guest has registered.
    lives: u64,
}

/// The laws that were broken, with the operations that show it.
pub fn wrong(seen: &NamesSeen) -> Vec<String> {
    let behind = FRESH_TIME + SLACK;
    let findings = names::judge(&seen.calls, behind.as_nanos() as u64);
    let list = findings.wrong().into_iter();
    let mut wrong: Vec<String> =
        list.map(|(law, what)| format!("{law}: {}", what.join("\n"))).collect();
    wrong.extend(rights::judge(&seen.rights).into_iter().map(|what| format!("C-REVOKE: {what}")));
    wrong
}

/// How often each point of `sometimes` was reached.
pub fn points(seen: &NamesSeen) -> Vec<(&'static str, usize)> {
    let findings = names::judge(&seen.calls, u64::MAX);
    let took = |right: &&Right| right.act == RightAct::Taken;
    let long = |right: &&Right| right.returned_ns - right.invoked_ns > LONG_NS;
    let refused = seen.rights.iter().filter(|right| right.act == RightAct::Refused).count();
    vec![
        (sometimes::MADE_AT_ONCE, findings.made_at_once),
        (sometimes::DELETED_WHILE_MADE, findings.deleted_while_made),
        (sometimes::BEHIND, findings.behind),
        (sometimes::REVOKED_SLOWLY, seen.rights.iter().filter(took).filter(long).count()),
        (sometimes::USED_IN_VAIN, refused),
    ]
}

/// How often a name was created, deleted, found or said to be free while two members had been away for longer
/// than the freshness time, so that no node believed a copy that only they had confirmed.
pub fn without_two(seen: &NamesSeen, two_away: &[(u64, u64)]) -> u64 {
    let ns = |ms: u64| ms * 1_000_000;
    let fresh_ms = FRESH_TIME.as_millis() as u64;
    let times = two_away.iter().map(|(from_ms, to_ms)| (ns(from_ms + fresh_ms), ns(*to_ms)));
    let times: Vec<(u64, u64)> = times.collect();
    let is_judged =
        |act: &Act| matches!(act, Act::Created(_) | Act::Found(_) | Act::Deleted | Act::Absent);
    let changes = seen.calls.iter().filter(|call| is_judged(&call.act));
    let meanwhile = changes.filter(|call| {
        times.iter().any(|(from, to)| call.invoked_ns > *from && call.returned_ns < *to)
    });
    meanwhile.count() as u64
}

/// How many names had too many operations to be judged.
pub fn undecided(seen: &NamesSeen) -> usize {
    names::judge(&seen.calls, u64::MAX).undecided
}

/// A client of either kind.
struct Client {
    shared: Rc<Shared>,
    process: u64,
    nodes: usize,
    link: Link,
    dice: Xorshift,
    token: String,
    count: u64,
    /// The etag that it saw last under each name.
    met: [String; 2],
}

/// Starts all of them.
pub fn clients(shared: &Rc<Shared>, seed: u64, nodes: usize) -> Vec<JoinHandle<()>> {
    let client = |process| Client {
        shared: shared.clone(),
        process,
        nodes,
        link: Link::new(shared, seed, process, nodes),
        dice: Xorshift::new(seed.wrapping_mul(4_001).wrapping_add(process)),
        token: String::new(),
        count: 0,
        met: Default::default(),
    };
    let mut all = Vec::new();
    for process in 200..200 + NAMERS {
        let mut client = client(process);
        all.push(tokio::task::spawn_local(async move { client.fight_for_names().await }));
    }
    let mut host = client(210);
    all.push(tokio::task::spawn_local(async move { host.give_and_take().await }));
    for process in 220..220 + GUESTS {
        let mut guest = client(process);
        all.push(tokio::task::spawn_local(async move { guest.use_rights().await }));
    }
    all
}

impl Client {
    async fn pause(&mut self, max_ms: u64) {
        let ms = 1 + self.dice.below(max_ms);
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    fn is_over(&self) -> bool {
        self.shared.healed.get()
    }

    /// One request in the client's session, mostly through another node than the last.
    async fn call(
        &mut self,
        method: Method,
        path: &str,
        body: Option<Value>,
        wait_s: u64,
    ) -> Reply {
        let token = self.token.clone();
        self.call_as(&token, method, path, body, wait_s).await
    }

    async fn call_as(
        &mut self,
        token: &str,
        method: Method,
        path: &str,
        body: Option<Value>,
        wait_s: u64,
    ) -> Reply {
        if self.dice.below(4) > 0 {
            self.link.leave();
        }
        self.link.call(Ask { method, path, token, key: None, body, wait_s }).await
    }

    async fn register(&mut self, name: &str) -> Reply {
        let who = json!({ "username": name, "password": PASSWORD });
        self.call_as("", Method::POST, "/users", Some(who), 2).await
    }

    async fn log_in(&mut self, name: &str) -> Option<String> {
        let who = json!({ "username": name, "password": PASSWORD });
        match self.call_as("", Method::POST, "/sessions", Some(who), 2).await {
            Reply::Answer(201, session) => Some(session["token"].as_str().unwrap().to_owned()),
            _ => None,
        }
    }

    /// Logs in as the owner, if need be; whether there is a session.
    async fn be_owner(&mut self) -> bool {
        if self.token.is_empty() {
            self.register(OWNER).await;
            self.token = self.log_in(OWNER).await.unwrap_or_default();
        }
        !self.token.is_empty()
    }

    /// Drops a session that is no longer accepted.
    fn look_at(&mut self, reply: &Reply) {
        if matches!(reply, Reply::Answer(401, _)) {
            self.token.clear();
        }
    }

    fn tell(&self, name: &str, invoked_ns: u64, act: Act) {
        let is_open = matches!(act, Act::Creating | Act::Deleting | Act::Sending(_));
        let returned_ns = if is_open { NEVER } else { now_ns() };
        let (name, process) = (name.to_owned(), self.process);
        let call = Call { name, process, invoked_ns, returned_ns, act };
        self.shared.names.borrow_mut().calls.push(call);
    }

    fn tell_right(&self, name: String, invoked_ns: u64, returned_ns: u64, act: RightAct) {
        let right = Right { name, process: self.process, invoked_ns, returned_ns, act };
        self.shared.names.borrow_mut().rights.push(right);
    }

    async fn fight_for_names(&mut self) {
        while !self.is_over() {
            if !self.be_owner().await {
                self.pause(300).await;
                continue;
            }
            // All clients contend for one name most of the time, and now and then only create and delete.
            let second = now_ns() / 1_000_000_000;
            let which = (second / 2 + u64::from(self.dice.below(6) == 0)) as usize % NAMES.len();
            let is_storm = second.is_multiple_of(5);
            match self.dice.below(if is_storm { 10 } else { 20 }) {
                0..6 => self.put(which).await,
                6..10 => self.delete(which).await,
                10..13 => self.look(which).await,
                13..17 => self.send(which).await,
                _ => self.receive(which).await,
            }
            self.pause(if is_storm { 40 } else { 150 }).await;
        }
        // At the end, each node is asked for each name.
        for name in NAMES {
            for _ in 0..self.nodes {
                self.link.leave();
                let at = NAMES.iter().position(|it| *it == name).unwrap();
                self.look(at).await;
            }
        }
    }

    /// Records an answer other than success.
    fn tell_rest(&mut self, name: &str, began: u64, reply: &Reply, unknown: Option<Act>) {
        self.look_at(reply);
        match (reply, unknown) {
            (Reply::Answer(404, _), _) => self.tell(name, began, Act::Absent),
            (Reply::Answer(400..500, _) | Reply::NotSent, _) => {}
            (Reply::Answer(503, problem), _) if problem["outcome"] == "not_stored" => {}
            (_, Some(act)) => self.tell(name, began, act),
            (_, None) => {}
        }
    }

    async fn put(&mut self, which: usize) {
        let (name, began, wait_s) = (NAMES[which], now_ns(), self.dice.below(5));
        let path = format!("/queues/{name}");
        let reply = self.call(Method::PUT, &path, Some(json!({})), wait_s).await;
        match &reply {
            Reply::Answer(status @ (200 | 201), view) => {
                let etag = view["etag"].as_str().unwrap().to_owned();
                self.met[which].clone_from(&etag);
                let act = if *status == 201 { Act::Created(etag) } else { Act::Found(etag) };
                self.tell(name, began, act);
            }
            _ => self.tell_rest(name, began, &reply, Some(Act::Creating)),
        }
    }

    async fn delete(&mut self, which: usize) {
        let (name, began, wait_s) = (NAMES[which], now_ns(), self.dice.below(5));
        let path = format!("/queues/{name}");
        let reply = self.call(Method::DELETE, &path, None, wait_s).await;
        match &reply {
            Reply::Answer(204, _) => self.tell(name, began, Act::Deleted),
            _ => self.tell_rest(name, began, &reply, Some(Act::Deleting)),
        }
    }

    async fn look(&mut self, which: usize) {
        let (name, began) = (NAMES[which], now_ns());
        let reply = self.call(Method::GET, &format!("/queues/{name}"), None, 0).await;
        match &reply {
            Reply::Answer(200, view) => {
                let etag = view["etag"].as_str().unwrap().to_owned();
                self.tell(name, began, Act::Seen(etag));
            }
            _ => self.tell_rest(name, began, &reply, None),
        }
    }

    async fn send(&mut self, which: usize) {
        self.count += 1;
        let body = format!("c{}-{} after {}", self.process, self.count, self.met[which]);
        let (name, began) = (NAMES[which], now_ns());
        let wish = json!({ "messages": [{ "body": body }] });
        let path = format!("/queues/{name}/messages");
        let reply = self.call(Method::POST, &path, Some(wish), 2).await;
        let is_refused = reply.outcome() == crate::common::check::Outcome::NotStored;
        match &reply {
            Reply::Answer(201, _) => self.tell(name, began, Act::Sent(body)),
            _ if is_refused => self.tell(name, began, Act::NotSent(body)),
            _ => self.tell(name, began, Act::Sending(body)),
        }
        self.tell_rest(name, began, &reply, None);
    }

    async fn receive(&mut self, which: usize) {
        let (name, began, wait_s) = (NAMES[which], now_ns(), self.dice.below(2));
        let wish = json!({ "max_messages": 5, "lease_seconds": 1, "wait_seconds": wait_s });
        let path = format!("/queues/{name}/leases");
        let reply = self.call(Method::POST, &path, Some(wish), wait_s).await;
        match &reply {
            Reply::Answer(200, answer) => {
                let messages = answer["messages"].as_array().unwrap().iter();
                let bodies = messages.map(|it| it["body"].as_str().unwrap().to_owned()).collect();
                self.tell(name, began, Act::Received(bodies));
            }
            _ => self.tell_rest(name, began, &reply, None),
        }
    }

    /// The host owns the queue that the guest may send to. It grants and revokes that right, and deletes the
    /// guest, who registers again at once.
    async fn give_and_take(&mut self) {
        while !self.is_over() {
            // An administrator: the first user of all.
            self.token = self.shared.token.borrow().clone();
            match self.dice.below(10) {
                0..2 => drop(
                    self.call(Method::PUT, &format!("/queues/{SHARED}"), Some(json!({})), 2).await,
                ),
                2..6 => self.grant().await,
                6..9 => self.revoke().await,
                _ => self.replace_guest().await,
            }
            self.pause(400).await;
        }
    }

    fn grant_name() -> String {
        format!("{GUEST} may send to {SHARED}")
    }

    async fn grant(&mut self) {
        let (path, began) = (format!("/queues/{SHARED}/grants/{GUEST}"), now_ns());
        let wish = json!({ "rights": ["send"] });
        let reply = self.call(Method::PUT, &path, Some(wish), 2).await;
        let returned = match &reply {
            Reply::Answer(200, _) => now_ns(),
            Reply::Answer(400..500, _) | Reply::NotSent => return,
            _ => NEVER,
        };
        self.tell_right(Self::grant_name(), began, returned, RightAct::Given);
    }

    /// Repeats the revocation until it is answered. A repeated one may be answered at once, and from then on
    /// the right must be gone.
    async fn revoke(&mut self) {
        let path = format!("/queues/{SHARED}/grants/{GUEST}");
        for _ in 0..3 {
            let (began, wait_s) = (now_ns(), [0, REVOKE_S][self.dice.below(2) as usize]);
            match self.call(Method::DELETE, &path, None, wait_s).await {
                Reply::Answer(204, _) => {
                    return self.tell_right(Self::grant_name(), began, now_ns(), RightAct::Taken);
                }
                Reply::Answer(400..500, _) => return,
                _ => self.pause(100).await,
            }
        }
    }

    async fn replace_guest(&mut self) {
        let began = now_ns();
        let reply = self.call(Method::DELETE, &format!("/users/{GUEST}"), None, REVOKE_S).await;
        if matches!(reply, Reply::Answer(204, _)) {
            let now = now_ns();
            let sessions = self.shared.names.borrow().sessions.clone();
            let before = |session: &&(String, u64)| session.1 < began;
            for (token, _) in sessions.iter().filter(before) {
                self.tell_right(token.clone(), began, now, RightAct::Taken);
            }
            // A new user of that name does not inherit the grants.
            self.tell_right(Self::grant_name(), began, now, RightAct::Taken);
        }
        if matches!(self.register(GUEST).await, Reply::Answer(201, _)) {
            self.shared.names.borrow_mut().lives += 1;
        }
    }

    /// A guest logs in, uses the session and its grants, logs out, and goes on trying.
    async fn use_rights(&mut self) {
        while !self.is_over() {
            if self.shared.names.borrow().lives == 0 {
                self.register(GUEST).await;
            }
            let Some(token) = self.log_in(GUEST).await else {
                self.pause(400).await;
                continue;
            };
            self.shared.names.borrow_mut().sessions.push((token.clone(), now_ns()));
            for _ in 0..3 + self.dice.below(12) {
                self.use_once(&token).await;
                self.pause(250).await;
            }
            self.log_out(&token).await;
            for _ in 0..3 + self.dice.below(6) {
                self.use_once(&token).await;
                self.pause(600).await;
            }
        }
    }

    /// Uses the session once: reads its own user, or sends.
    async fn use_once(&mut self, token: &str) {
        let began = now_ns();
        if self.dice.below(3) == 0 {
            let reply = self.call_as(token, Method::GET, "/users/me", None, 0).await;
            return self.tell_use(token.to_owned(), began, &reply, 200);
        }
        self.count += 1;
        let wish = json!({ "messages": [{ "body": format!("g{}-{}", self.process, self.count) }] });
        let path = format!("/queues/{SHARED}/messages");
        let reply = self.call_as(token, Method::POST, &path, Some(wish), 2).await;
        self.tell_use(token.to_owned(), began, &reply, 201);
        self.tell_use(Self::grant_name(), began, &reply, 201);
    }

    fn tell_use(&self, right: String, began: u64, reply: &Reply, accepted: u16) {
        let act = match reply {
            Reply::Answer(status, _) if *status == accepted => RightAct::Used,
            Reply::Answer(401 | 403, _) => RightAct::Refused,
            _ => return,
        };
        self.tell_right(right, began, now_ns(), act);
    }

    /// Logs out; now and then through two nodes at once.
    async fn log_out(&mut self, token: &str) {
        let twice = self.dice.below(3) == 0;
        let seed = self.dice.next();
        let other = Link::new(&self.shared, seed, self.process + 1_000, self.nodes);
        let mut other = other;
        let ask = || Ask {
            method: Method::DELETE,
            path: "/sessions/current",
            token,
            key: None,
            body: None,
            wait_s: REVOKE_S,
        };
        self.link.leave();
        let began = now_ns();
        let one = async { (self.link.call(ask()).await, now_ns()) };
        let two = async {
            match twice {
                true => Some((other.call(ask()).await, now_ns())),
                false => None,
            }
        };
        let (one, two) = tokio::join!(one, two);
        for (reply, at) in std::iter::once(one).chain(two) {
            if matches!(reply, Reply::Answer(204, _)) {
                self.tell_right(token.to_owned(), began, at, RightAct::Taken);
            }
        }
    }
}
