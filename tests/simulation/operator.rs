//! The operator of the cluster: when a machine has lost its disk, its new node replaces the old one. Where
//! there are more machines than copies, members leave, join again as new nodes, and change their weight while
//! clients work. A member that is away may be put to rest. Some clusters grow and shrink by plan.

use crate::clock::sim_now;
use crate::common::fault_disk::Xorshift;
use crate::faults::has_rest;
use crate::link::Reply;
use crate::sometimes;
use crate::workload::{Client, DRAIN, Shared};
use hyper::Method;
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::Duration;

/// The operator's number among the clients.
const OPERATOR: u64 = 90;

/// How long a restarted node may take to find out whether it is still a member.
const PATIENCE: Duration = Duration::from_secs(6);

/// With fewer members than this none is drained without need: a lost one could not be replaced then.
const MEMBERS_MIN: usize = 4;

/// An id as nodes write it.
fn id(node: u64) -> String {
    format!("{node:016x}")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The change of the layout that is needed to have `wanted` members, by the current layout and the nodes on
/// the machines.
fn need(layout: &Value, machines: &[Option<u64>], wanted: usize) -> Option<Value> {
    let ids = |list: &Value| -> Vec<String> {
        list.as_array().into_iter().flatten().map(|node| text(node).to_owned()).collect()
    };
    let members = layout["members"].as_array()?.iter().map(|it| text(&it["node"]).to_owned());
    let members: Vec<String> = members.collect();
    let [joining, leaving] = ["joining", "leaving"].map(|list| ids(&layout["change"][list]));
    let now: Vec<String> = machines.iter().flatten().map(|node| id(*node)).collect();
    if let Some(lost) = joining.iter().find(|node| !now.contains(node)) {
        return Some(json!({ "kind": "remove", "node": lost }));
    }
    let stay: Vec<&String> =
        members.iter().filter(|node| !leaving.contains(node)).chain(&joining).collect();
    let new = now.iter().find(|node| !members.contains(node) && !joining.contains(node));
    match (stay.iter().find(|node| !now.contains(node)), new) {
        (Some(lost), Some(new)) => {
            Some(json!({ "kind": "replace", "node": lost, "new_node": new }))
        }
        // The lost member's machine comes back with a new node.
        (Some(_), None) => None,
        (None, Some(new)) if stay.len() < wanted => Some(json!({ "kind": "join", "node": new })),
        (None, _) if stay.len() > wanted => Some(json!({ "kind": "drain", "node": stay.last() })),
        _ => None,
    }
}

/// The order that gives up a member without a machine, if a change says that it waits for that.
fn give_up(layout: &Value, machines: &[Option<u64>]) -> Option<Value> {
    let reasons = layout["change"]["waiting_for"].as_array()?.iter().map(text);
    let awaited = reasons.filter(|reason| reason.ends_with("accept_loss"));
    let awaited: Vec<&str> = awaited.filter_map(|reason| reason.split(' ').nth(1)).collect();
    // A member that still has its disk comes back.
    let may_return = machines.iter().flatten().any(|node| awaited.contains(&id(*node).as_str()));
    let node = awaited.first().filter(|_| !may_return)?;
    Some(json!({ "kind": "remove", "node": node, "accept_loss": true }))
}

/// Whether each member has a machine; its process may be down.
fn are_there(layout: &Value, machines: &[Option<u64>]) -> bool {
    let is_there = |member: &Value| machines.iter().flatten().any(|it| id(*it) == member["node"]);
    layout["members"].as_array().into_iter().flatten().all(is_there)
}

/// Whether the layout has the right zone for each member.
fn is_located(layout: &Value, shared: &Shared) -> bool {
    let nodes = shared.nodes.borrow();
    layout["members"].as_array().into_iter().flatten().all(|member| {
        let at = nodes.iter().position(|node| node.is_some_and(|it| id(it) == member["node"]));
        at.is_none_or(|at| member["zone"] == shared.zones.borrow()[at].as_str())
    })
}

/// A random change, for when none is needed.
fn idea(layout: &Value, random: &mut Xorshift, rests: bool) -> Option<Value> {
    let members = layout["members"].as_array()?;
    let node = &members[random.below(members.len() as u64) as usize]["node"];
    // The cluster refuses to rest a member that answers.
    if rests || random.below(3) == 0 {
        return Some(json!({ "kind": "rest", "node": node }));
    }
    match random.below(5) {
        _ if members.len() < MEMBERS_MIN => None,
        0 => Some(json!({ "kind": "drain", "node": node })),
        1 => Some(json!({ "kind": "weights", "node": node, "weight": 1 + random.below(4) })),
        _ => None,
    }
}

/// Changes the layout where needed, from the first fault until all is whole again. `sizes`: the numbers of
/// members that the cluster is to have, one after the other; none: as many as there are machines.
pub async fn run(shared: Rc<Shared>, seed: u64, nodes: usize, sizes: &[usize]) {
    let mut client = Client::new(&shared, seed, OPERATOR, nodes);
    let mut random = Xorshift::new(seed ^ 0x1a_70_07);
    let (mut since, mut sizes) = (None, sizes.iter().copied().peekable());
    let (is_planned, mut is_over) = (sizes.peek().is_some(), false);
    let mut wanted = sizes.next().unwrap_or(nodes);
    // The kind of the last change, until it is done.
    let mut ordered: Option<String> = None;
    // A loss was accepted, but the answer did not come: the layout says what is given up.
    let mut is_unsure = false;
    if nodes == 1 {
        return;
    }
    loop {
        client.pause(1_000).await;
        client.log_in().await;
        let layout = client.call(Method::GET, "/cluster/layout", None, None, 0).await;
        if let Reply::Answer(200, layout) = &layout {
            let is_whole = layout["change"].is_null();
            if is_unsure && !is_whole {
                shared.lose(&layout["change"]["at_risk"]);
            }
            let rests = |member: &Value| member["resting"] == true;
            let is_awake = !layout["members"].as_array().is_some_and(|it| it.iter().any(rests));
            if layout["change"]["kind"] == "join" && !is_awake {
                shared.returning.borrow_mut().push(sim_now().as_millis() as u64);
            }
            let count = layout["members"].as_array().map_or(0, Vec::len);
            if is_whole && count == wanted {
                match sizes.next() {
                    // The time limit starts anew for each size.
                    Some(size) => (wanted, since) = (size, None),
                    None if is_planned && !is_over => {
                        shared.saw(sometimes::RESIZED, 1);
                        is_over = true;
                    }
                    None => {}
                }
            }
            let needed = need(layout, &shared.nodes.borrow(), wanted);
            // To drain a node that still joins takes its change back. Done every time, no change that takes longer
            // than a pause of this loop would ever end.
            let joining = layout["change"]["joining"].as_array();
            let takes_back = |order: &Value| {
                order["kind"] == "drain" && joining.is_some_and(|it| it.contains(&order["node"]))
            };
            let needed = needed.filter(|order| !(shared.healed.get() && takes_back(order)));
            let needed = needed.or_else(|| give_up(layout, &shared.nodes.borrow()));
            // A cluster of two cannot lose one. During a change the members that hand over are still needed.
            if is_whole {
                shared.may_lose_one.set(count >= 3 && wanted >= 3);
            }
            if let Some(kind) = ordered.take_if(|_| is_whole) {
                shared.saw(sometimes::of_change(&kind), 1);
            }
            let is_as_wanted = is_whole && is_awake && needed.is_none();
            let are_there = are_there(layout, &shared.nodes.borrow());
            shared.may_lose_two.set(is_as_wanted && are_there && count >= 5);
            let is_sound = shared.damaged.borrow().iter().all(|(node, damaged)| {
                *damaged == 0 || !shared.nodes.borrow().contains(&Some(*node))
            });
            let is_done = is_as_wanted && is_sound && is_located(layout, &shared);
            // A member that has just lost its disk needs no order yet: its successor is still starting.
            let is_done = is_done && are_there && sizes.peek().is_none();
            let is_done = is_done && shared.restarting.borrow().is_empty();
            if is_done && count == wanted && shared.healed.get() {
                return;
            }
            // Two can be lost only while all nodes are members: half of the large clusters stay like that.
            let is_calm = nodes >= 5 && (seed / 8).is_multiple_of(2);
            let is_free = is_whole && !shared.healed.get() && !is_planned && !is_calm;
            let idea = || idea(layout, &mut random, has_rest(seed)).filter(|_| is_free);
            if let Some(mut order) = needed.or_else(idea) {
                let spare = order["new_node"].as_str().unwrap_or(text(&order["node"])).to_owned();
                let kind = text(&order["kind"]).to_owned();
                let path = "/cluster/layout/changes";
                let mut reply = client.call(Method::POST, path, None, Some(order.clone()), 0).await;
                if matches!(&reply, Reply::Answer(409, why) if why["code"] == "would-lose-data") {
                    order["accept_loss"] = json!(true);
                    reply = client.call(Method::POST, path, None, Some(order.clone()), 0).await;
                }
                if order["accept_loss"] == true {
                    if let Reply::Answer(202, change) = &reply {
                        shared.lose(&change["at_risk"]);
                    }
                    is_unsure |= !matches!(reply, Reply::Answer(200..500, _));
                }
                if matches!(reply, Reply::Answer(202, _)) {
                    ordered = Some(kind);
                } else if matches!(reply, Reply::Answer(422, _))
                    && !["rest", "drain"].contains(&kind.as_str())
                {
                    // The new node's folder is from an earlier membership, which it finds out when it starts.
                    let is_it = |node: &Option<u64>| node.is_some_and(|node| id(node) == spare);
                    let at = shared.nodes.borrow().iter().position(is_it);
                    shared.again.borrow_mut().extend(at);
                    // The node needs a while for that, as it asks others.
                    tokio::time::sleep(PATIENCE).await;
                }
            }
        }
        if shared.healed.get() {
            let began = *since.get_or_insert(sim_now());
            assert!(sim_now() < began + DRAIN, "the layout is not what it should be");
        }
    }
}
