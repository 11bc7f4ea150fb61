//! Clients that publish to topics, and subscriptions that come and go. A published message counts as a send
//! to each subscription that it matches, so the laws of queues judge topics too (C-CONS, G2). A link brings
//! everything into a queue, exactly one copy each.

use crate::common::check::{Line, Op, Outcome};
use crate::common::reply::{is_empty, outcomes};
use crate::link::{Reply, now_ns};
use crate::sometimes;
use crate::workload::{Client, DRAIN, Shared};
use hyper::Method;
use serde_json::{Value, json};
use std::rc::Rc;
use tokio::task::JoinHandle;

const TOPIC: &str = "topics/news";
/// A topic that soon forgets keys. Its link leads into the same queue.
const DAILY: &str = "topics/daily";
const DAILY_LINK: &str = "topics/daily/subscriptions/link";
/// For how long that topic remembers keys, and how long clients wait before they use a key again, in s.
const DAILY_KEYS_S: u64 = 3;
const DAY_S: u64 = 5;
/// Stands for the routing key of messages to that topic, which no filter matches.
const DAILY_WORD: u64 = WORDS;
const LINK: &str = "topics/news/subscriptions/link";
/// The queue that the links deliver into.
pub const INBOX: &str = "inbox";
const PUBLISHERS: u64 = 2;
const READERS: u64 = 2;
/// How many routing keys there are.
const WORDS: u64 = 3;

/// One attempt to publish, with the number of its routing key.
struct Published {
    attempt: Line,
    word: u64,
}

/// A subscription, from the first request for it to the last.
#[derive(Clone)]
struct Reader {
    /// Its path, or the queue that it delivers into.
    place: &'static str,
    /// The one routing key that it filters for; `None`: all.
    word: Option<u64>,
    asked_ns: u64,
    /// When its creation was answered.
    ready_ns: u64,
    /// When its deletion began.
    ended_ns: Option<u64>,
}

/// What clients saw of the topic.
#[derive(Default)]
pub struct TopicsSeen {
    published: Vec<Published>,
    readers: Vec<Reader>,
    /// Keyed attempts: key, body, routing key.
    keyed: Vec<(String, String, u64)>,
}

impl TopicsSeen {
    /// What was published, as sends to the subscriptions that match. A subscription must get what was first
    /// published after its creation was answered, and nothing that was answered before the creation began.
    pub fn sends(&self) -> Vec<Line> {
        let mut sends = Vec::new();
        for Published { attempt, word } in &self.published {
            let same = self.published.iter().filter(|p| p.attempt.message == attempt.message);
            let first_ns = same.map(|p| p.attempt.invoked_ns).min().unwrap_or_default();
            let reads = |r: &&Reader| match r.word {
                Some(wanted) => wanted == *word,
                None => r.place == INBOX || *word != DAILY_WORD,
            };
            for reader in self.readers.iter().filter(reads) {
                if attempt.returned_ns.is_some_and(|at| at < reader.asked_ns) {
                    continue;
                }
                let mut send = attempt.clone();
                send.queue = Some(reader.place.to_owned());
                let is_owed = reader.ready_ns < first_ns && reader.ended_ns.is_none();
                if !is_owed && send.outcome == Outcome::Stored {
                    (send.outcome, send.returned_ns) = (Outcome::Unknown, None);
                }
                sends.push(send);
            }
        }
        sends
    }
}

/// Makes the topic, the queue and the link between them.
pub async fn set_up(client: &mut Client) {
    let link = json!({ "deliver_to": INBOX });
    let few = json!({ "max_failures": 3, "backoff_max_seconds": 1, "lease_seconds": 5 });
    client.put(&format!("queues/{INBOX}"), &few).await;
    client.put(TOPIC, &json!({})).await;
    client.put(DAILY, &json!({ "dedup_seconds": DAILY_KEYS_S })).await;
    let asked_ns = now_ns();
    client.put(LINK, &link).await;
    client.put(DAILY_LINK, &link).await;
    let ready_ns = now_ns();
    let link = Reader { place: INBOX, word: None, asked_ns, ready_ns, ended_ns: None };
    client.shared.topics.borrow_mut().readers.push(link);
}

async fn publish(client: &mut Client) {
    let shared = client.shared.clone();
    let (mut key, mut word) = (None, client.dice.below(WORDS));
    client.count += 1;
    let mut body = format!("p{}-{}", client.process, client.count);
    if client.dice.below(2) == 0 {
        let keyed = &mut shared.topics.borrow_mut().keyed;
        if keyed.is_empty() || client.dice.below(3) == 0 {
            keyed.push((format!("key-{body}"), body.clone(), word));
        }
        // Mostly one of the last keys: that is where the races are.
        let back = client.dice.below(keyed.len().min(4) as u64) as usize;
        let (its_key, its_body, its_word) = keyed[keyed.len() - 1 - back].clone();
        (key, body, word) = (Some(its_key), its_body, its_word);
    }
    let mut attempt = Line::open(Op::Send, client.process, now_ns(), &body);
    attempt.key.clone_from(&key);
    let message = json!({ "messages": [{ "body": body, "routing_key": format!("w{word}") }] });
    let path = format!("/{TOPIC}/messages");
    let reply = client.call(Method::POST, &path, key.as_deref(), Some(message), 0).await;
    attempt.outcome = outcomes(&reply, 1)[0];
    attempt.returned_ns = (attempt.outcome != Outcome::Unknown).then(now_ns);
    shared.topics.borrow_mut().published.push(Published { attempt, word });
}

/// Publishes a new content under an earlier key, long after the topic forgot the key. `round`: the number of
/// the key, and whether nothing was stored under it yet. After any other outcome than "stored" the next
/// publish takes a new key, as some replicas may have the message.
async fn publish_daily(client: &mut Client, round: &mut (u64, bool)) {
    let (key, is_first) = *round;
    client.count += 1;
    let body = format!("d{}-{}", client.process, client.count);
    let mut attempt = Line::open(Op::Send, client.process, now_ns(), &body);
    let key = format!("daily-{}-{key}", client.process);
    let message = json!({ "messages": [{ "body": body, "routing_key": "none" }] });
    let path = format!("/{DAILY}/messages");
    let reply = client.call(Method::POST, &path, Some(&key), Some(message), 0).await;
    attempt.outcome = match outcomes(&reply, 1)[0] {
        // A replica that missed the previous message may have stored this one. Replicas settle that while
        // they remember the key, which is not long enough here.
        Outcome::NotStored => Outcome::Unknown,
        outcome => outcome,
    };
    attempt.returned_ns = (attempt.outcome != Outcome::Unknown).then(now_ns);
    match attempt.outcome {
        Outcome::Stored if !is_first => client.shared.saw(sometimes::SENT_DAILY, 1),
        Outcome::Stored => round.1 = false,
        _ => *round = (round.0 + 1, true),
    }
    let published = Published { attempt, word: DAILY_WORD };
    client.shared.topics.borrow_mut().published.push(published);
}

/// Makes a subscription, reads from it for a while, and mostly deletes it then.
async fn read(client: &mut Client) {
    let shared = client.shared.clone();
    client.count += 1;
    let place = format!("{TOPIC}/subscriptions/r{}-{}", client.process, client.count);
    let place: &'static str = place.leak();
    let word = (client.dice.below(2) == 0).then(|| client.dice.below(WORDS));
    let mut config = json!({ "max_failures": 3, "backoff_max_seconds": 1, "lease_seconds": 5 });
    if let Some(word) = word {
        config["filter"] = json!({ "routing_key": format!("w{word}") });
    }
    let asked_ns = now_ns();
    client.put(place, &config).await;
    let ready_ns = now_ns();
    let mut reader = Reader { place, word, asked_ns, ready_ns, ended_ns: None };
    for _ in 0..10 + client.dice.below(40) {
        if shared.healed.get() {
            break;
        }
        client.log_in().await;
        let queue = if client.dice.below(4) == 0 { INBOX } else { place };
        client.work(queue).await;
        client.pause(80).await;
    }
    if !shared.healed.get() && client.dice.below(3) > 0 {
        reader.ended_ns = Some(now_ns());
        client.call(Method::DELETE, &format!("/{place}"), None, None, 0).await;
        shared.saw(sometimes::LEFT, 1);
    }
    shared.topics.borrow_mut().readers.push(reader);
}

/// Starts the clients, which run until the faults are over.
pub fn clients(shared: &Rc<Shared>, seed: u64, nodes: usize) -> Vec<JoinHandle<()>> {
    let all = (0..PUBLISHERS + READERS).map(|at| {
        let mut client = Client::new(shared, seed, 40 + at, nodes);
        tokio::task::spawn_local(async move {
            let (mut next_ns, mut round) = (0, (0, true));
            while !client.shared.healed.get() {
                client.log_in().await;
                match at < PUBLISHERS {
                    true if now_ns() >= next_ns => {
                        publish_daily(&mut client, &mut round).await;
                        next_ns = now_ns() + DAY_S * 1_000_000_000;
                    }
                    true => publish(&mut client).await,
                    false => read(&mut client).await,
                }
                client.pause(80).await;
            }
        })
    });
    all.collect()
}

/// Waits until the links have delivered everything, and then empties the subscriptions that are left.
pub async fn drain(shared: &Rc<Shared>, seed: u64, nodes: usize) {
    let readers = shared.topics.borrow().readers.clone();
    let stay = readers.iter().filter(|reader| reader.ended_ns.is_none());
    let draining = stay.enumerate().map(|(at, reader)| {
        let mut client = Client::new(shared, seed, 200 + at as u64, nodes);
        let place = reader.place;
        tokio::task::spawn_local(async move {
            if place == INBOX {
                bring(&mut client).await;
            }
            client.drain(place).await;
        })
    });
    for draining in draining.collect::<Vec<_>>() {
        draining.await.unwrap();
    }
}

async fn bring(client: &mut Client) {
    let until_ns = now_ns() + DRAIN.as_nanos() as u64;
    while now_ns() < until_ns {
        client.log_in().await;
        let mut is_done = true;
        for link in [LINK, DAILY_LINK] {
            let reply = client.call(Method::GET, &format!("/{link}"), None, None, 0).await;
            let is_empty = |view: &Value| is_empty(&view["stats"]);
            is_done &= matches!(reply, Reply::Answer(200, view) if is_empty(&view));
        }
        if is_done {
            return;
        }
        // A message under a reused key waits until the previous one is settled.
        for taken in client.receive(INBOX, 100, 5).await {
            client.settle(&taken, Op::Ack, 0, "").await;
        }
        client.pause(300).await;
    }
}
