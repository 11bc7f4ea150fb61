//! Two clients change the tags of one queue concurrently. A tag whose addition was acknowledged
//! must be in every later version of the queue, until its client tries to remove it.

use super::Session;
use common::reply::Reply;
use hyper::Method;
use serde_json::json;
use std::cell::RefCell;
use std::collections::BTreeSet;

const QUEUE: &str = "queues/tagged";
const ROUNDS: usize = 8;
/// The number of rounds after which a client removes a tag.
const LIFETIME_ROUNDS: usize = 3;

pub(super) async fn run([first, second]: [Session; 2]) {
    let present = RefCell::new(BTreeSet::new());
    tokio::join!(change_tags(first, "a", &present), change_tags(second, "b", &present));
}

/// Adds a new tag in each round and removes an old one. `present` holds the keys that must exist.
async fn change_tags(mut session: Session, prefix: &str, present: &RefCell<BTreeSet<String>>) {
    session.0.put(QUEUE, &json!({})).await;
    for round in LIFETIME_ROUNDS..LIFETIME_ROUNDS + ROUNDS {
        if !session.is_running() {
            return;
        }
        let [old, new] = [round - LIFETIME_ROUNDS, round].map(|it| format!("{prefix}{it}"));
        present.borrow_mut().remove(&old);
        let before = present.borrow().clone();
        let body = json!({ "set": { new.as_str(): "" }, "remove": [old] });
        let reply = session.call(Method::PATCH, &format!("{QUEUE}/tags"), Some(body)).await;
        if let Reply::Response(200, queue) = reply {
            let mut present = present.borrow_mut();
            for key in before.intersection(&present).chain([&new]) {
                if queue["tags"].get(key).is_none() {
                    session.record_violation(format!("tag_lost: {key} in {}", queue["tags"]));
                }
            }
            present.insert(new);
        }
        // Every other round follows immediately, so that the clients' updates overlap.
        if round.is_multiple_of(2) {
            session.0.pause(8_000).await;
        }
    }
}
