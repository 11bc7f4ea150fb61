//! Two clients change the tags of one queue or topic concurrently. A tag whose addition was
//! acknowledged must be in every later version, until its client tries to remove it.

use super::Session;
use common::reply::Reply;
use hyper::Method;
use serde_json::json;
use std::cell::RefCell;
use std::collections::BTreeSet;

const ROUNDS: usize = 8;
/// The number of rounds after which a client removes a tag.
const LIFETIME_ROUNDS: usize = 3;

pub(super) async fn run(path: &str, [first, second]: [Session; 2]) {
    let present = RefCell::new(BTreeSet::new());
    tokio::join!(change_tags(first, path, "a", &present), change_tags(second, path, "b", &present));
}

/// Adds a new tag in each round and removes an old one. `present` holds the keys that must exist.
async fn change_tags(
    mut session: Session,
    path: &str,
    prefix: &str,
    present: &RefCell<BTreeSet<String>>,
) {
    session.0.put(path, &json!({})).await;
    for round in LIFETIME_ROUNDS..LIFETIME_ROUNDS + ROUNDS {
        if !session.is_running() {
            return;
        }
        let [old, new] = [round - LIFETIME_ROUNDS, round].map(|it| format!("{prefix}{it}"));
        present.borrow_mut().remove(&old);
        let before = present.borrow().clone();
        let body = json!({ "set": { new.as_str(): "" }, "remove": [old] });
        let reply = session.call(Method::PATCH, &format!("{path}/tags"), Some(body)).await;
        if let Reply::Response(200, object) = reply {
            let mut present = present.borrow_mut();
            for key in before.intersection(&present).chain([&new]) {
                if object["tags"].get(key).is_none() {
                    session.record_violation(format!("tag_lost: {key} in {}", object["tags"]));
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
