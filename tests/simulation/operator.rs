//! The simulated operator. When a machine loses its disk, the operator replaces the old node with
//! the new one, in a race with the members, which do so unless data may be lost.
//!
//! In clusters with more machines than replicas, it also drains members, adds them
//! back as new nodes and changes weights while clients work. It may exclude an offline member, and
//! it resizes some clusters according to a plan.

use crate::clock::sim_now;
use crate::connection::{ApiRequest, Connection, Reply};
use crate::faults::has_exclusion;
use crate::sometimes;
use crate::workload::{Client, DRAIN_TIMEOUT, Shared};
use common::fault_disk::Xorshift;
use hyper::Method;
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::Duration;

const CLIENT_ID: u64 = 90;

/// How long a restarted node may take to find out whether it is still a member.
const MEMBERSHIP_CHECK_TIME: Duration = Duration::from_secs(6);

/// How long a move may wait after the faults are cleared, before the operator asks for the reason.
const MOVE_PATIENCE: Duration = Duration::from_secs(20);

/// What a moving node says if it has seen a copy of another member, which looks like a second move.
pub const RESTART_ADVICE: &str = "stop any copy of another member's data directory, and restart";

/// The minimum number of members for a random drain or weight change. In a smaller cluster, a lost
/// member could not be replaced after a drain.
const MEMBERS_MIN: usize = 4;

/// Formats a node id as the API does.
fn format_id(node: u64) -> String {
    format!("{node:016x}")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the next layout change that is needed to reach `target_size` members, given the current
/// layout and the node on each machine.
fn needed_change(layout: &Value, machines: &[Option<u64>], target_size: usize) -> Option<Value> {
    let ids = |list: &Value| -> Vec<String> {
        list.as_array().into_iter().flatten().map(|node| text(node).to_owned()).collect()
    };
    let members =
        layout["members"].as_array()?.iter().map(|member| text(&member["node"]).to_owned());
    let members: Vec<String> = members.collect();
    let [joining, leaving] = ["joining", "leaving"].map(|list| ids(&layout["change"][list]));
    let present: Vec<String> = machines.iter().flatten().map(|node| format_id(*node)).collect();
    if let Some(lost) = joining.iter().find(|node| !present.contains(node)) {
        return Some(json!({ "kind": "remove", "node": lost }));
    }
    let remaining: Vec<&String> =
        members.iter().filter(|node| !leaving.contains(node)).chain(&joining).collect();
    let new = present.iter().find(|node| !members.contains(node) && !joining.contains(node));
    match (remaining.iter().find(|node| !present.contains(node)), new) {
        (Some(lost), Some(new)) => {
            Some(json!({ "kind": "replace", "node": lost, "new_node": new }))
        }
        // Wait for the lost member's machine to restart with a new node.
        (Some(_), None) => None,
        (None, Some(new)) if remaining.len() < target_size => {
            Some(json!({ "kind": "join", "node": new }))
        }
        (None, _) if remaining.len() > target_size => {
            Some(json!({ "kind": "drain", "node": remaining.last() }))
        }
        _ => None,
    }
}

/// Returns a request to remove a lost member with `accept_loss`, if the current change cannot
/// proceed without it.
fn forced_removal(layout: &Value, machines: &[Option<u64>]) -> Option<Value> {
    let reasons = layout["change"]["waiting_for"].as_array()?.iter().map(text);
    let awaited = reasons.filter(|reason| reason.ends_with("accept_loss"));
    let awaited: Vec<&str> = awaited.filter_map(|reason| reason.split(' ').nth(1)).collect();
    // A member that still has its disk will return.
    let may_return =
        machines.iter().flatten().any(|node| awaited.contains(&format_id(*node).as_str()));
    let node = awaited.first().filter(|_| !may_return)?;
    Some(json!({ "kind": "remove", "node": node, "accept_loss": true }))
}

/// Returns whether every member still exists on a machine, even if its process is down.
fn all_members_present(layout: &Value, machines: &[Option<u64>]) -> bool {
    let is_present =
        |member: &Value| machines.iter().flatten().any(|node| format_id(*node) == member["node"]);
    layout["members"].as_array().into_iter().flatten().all(is_present)
}

/// Returns whether the layout has the correct zone for every member.
fn has_correct_zones(layout: &Value, shared: &Shared) -> bool {
    let nodes = shared.nodes.borrow();
    layout["members"].as_array().into_iter().flatten().all(|member| {
        let index =
            nodes.iter().position(|node| node.is_some_and(|id| format_id(id) == member["node"]));
        index.is_none_or(|index| member["zone"] == shared.zones.borrow()[index].as_str())
    })
}

/// Picks a random layout change, or none. Used when no change is needed.
fn random_change(layout: &Value, rng: &mut Xorshift, must_exclude: bool) -> Option<Value> {
    let members = layout["members"].as_array()?;
    let node = &members[rng.below(members.len() as u64) as usize]["node"];
    // The cluster rejects the exclusion of a reachable member.
    if must_exclude || rng.below(3) == 0 {
        return Some(json!({ "kind": "exclude", "node": node }));
    }
    match rng.below(5) {
        _ if members.len() < MEMBERS_MIN => None,
        0 => Some(json!({ "kind": "drain", "node": node })),
        1 => Some(json!({ "kind": "set_weight", "node": node, "weight": 1 + rng.below(4) })),
        _ => None,
    }
}

/// Restarts the nodes that ask for it because of a copy (MovingMajoritiesWait).
async fn restart_blocked_moves(shared: &Rc<Shared>, seed: u64, nodes: usize) {
    let mut connection = Connection::new(shared, seed, CLIENT_ID, nodes);
    for index in 0..nodes {
        let path = "/readyz";
        let request =
            ApiRequest { method: Method::GET, path, token: "", key: None, body: None, wait_s: 0 };
        connection.pin_to(index);

        if let Reply::Response(503, problem) = connection.call(request).await
            && text(&problem["detail"]).contains(RESTART_ADVICE)
        {
            shared.restart_requests.borrow_mut().insert(index);
        }
    }
}

/// Changes the layout as needed, until the faults are cleared and the cluster is healthy again.
/// `sizes` is the sequence of member counts to resize the cluster to. If it is empty, every machine
/// should be a member.
pub async fn run(shared: Rc<Shared>, seed: u64, nodes: usize, sizes: &[usize]) {
    let mut client = Client::new(&shared, seed, CLIENT_ID, nodes);
    let mut rng = Xorshift::new(seed ^ 0x1a_70_07);
    let mut waiting_since = None;
    let mut sizes = sizes.iter().copied().peekable();
    let has_resize_plan = sizes.peek().is_some();
    let mut is_resize_done = false;
    let mut target_size = sizes.next().unwrap_or(nodes);
    // The kind of the last requested change, until it completes.
    let mut pending_kind: Option<String> = None;
    // Set if a request with `accept_loss` had an unknown outcome. The streams at risk are then read
    // from the layout instead of the response.
    let mut is_loss_unconfirmed = false;
    if nodes == 1 {
        return;
    }
    loop {
        client.pause(1_000).await;
        client.log_in().await;
        let layout = client.call(Method::GET, "/cluster/layout", None, None, 0).await;
        if let Reply::Response(200, layout) = &layout {
            let is_stable = layout["change"].is_null();
            if is_loss_unconfirmed && !is_stable {
                shared.record_loss(&layout["change"]["at_risk"]);
            }
            let is_excluded = |member: &Value| member["excluded"] == true;
            let all_active =
                !layout["members"].as_array().is_some_and(|it| it.iter().any(is_excluded));
            if layout["change"]["kind"] == "join" && !all_active {
                shared.catch_up_times_ms.borrow_mut().push(sim_now().as_millis() as u64);
            }
            let count = layout["members"].as_array().map_or(0, Vec::len);
            if is_stable && count == target_size {
                match sizes.next() {
                    // The time limit restarts for each size.
                    Some(size) => (target_size, waiting_since) = (size, None),
                    None if has_resize_plan && !is_resize_done => {
                        shared.hit(sometimes::RESIZED, 1);
                        is_resize_done = true;
                    }
                    None => {}
                }
            }
            let needed = needed_change(layout, &shared.nodes.borrow(), target_size);
            // Draining a node that is still joining cancels its join. Stop doing that once the
            // faults are cleared, or a change that takes longer than one iteration of this loop
            // would never complete.
            let joining = layout["change"]["joining"].as_array();
            let cancels_join = |command: &Value| {
                command["kind"] == "drain"
                    && joining.is_some_and(|it| it.contains(&command["node"]))
            };
            let needed =
                needed.filter(|command| !(shared.is_healed.get() && cancels_join(command)));
            let needed = needed.or_else(|| forced_removal(layout, &shared.nodes.borrow()));
            // A cluster of two cannot lose a member. During a change, the leaving members are still
            // needed.
            if is_stable {
                shared.may_lose_one_member.set(count >= 3 && target_size >= 3);
            }
            if let Some(kind) = pending_kind.take_if(|_| is_stable) {
                shared.hit(sometimes::point_for_change(&kind), 1);
            }
            let is_converged = is_stable && all_active && needed.is_none();
            let all_present = all_members_present(layout, &shared.nodes.borrow());
            shared.may_lose_two_members.set(is_converged && all_present && count >= 5);
            let is_intact = shared.corrupt_streams.borrow().iter().all(|(node, corrupt)| {
                *corrupt == 0 || !shared.nodes.borrow().contains(&Some(*node))
            });
            let is_done = is_converged && is_intact && has_correct_zones(layout, &shared);
            // A member that has just lost its disk needs no change yet, because its replacement is
            // still starting. The operator is not done in that case.
            let is_done = is_done && all_present && sizes.peek().is_none();
            let is_done = is_done && shared.restarting.borrow().is_empty();
            if is_done && count == target_size && shared.is_healed.get() {
                return;
            }
            // Two members can be lost only while all nodes are members, so half of the large
            // clusters get no random changes.
            let keeps_all_members = nodes >= 5 && (seed / 8).is_multiple_of(2);
            let allows_random_change =
                is_stable && !shared.is_healed.get() && !has_resize_plan && !keeps_all_members;
            let pick_random = || {
                random_change(layout, &mut rng, has_exclusion(seed))
                    .filter(|_| allows_random_change)
            };
            if let Some(mut command) = needed.or_else(pick_random) {
                let target_node =
                    command["new_node"].as_str().unwrap_or(text(&command["node"])).to_owned();
                let kind = text(&command["kind"]).to_owned();
                let path = "/cluster/layout/changes";
                let mut reply =
                    client.call(Method::POST, path, None, Some(command.clone()), 0).await;
                if matches!(&reply, Reply::Response(409, problem) if problem["code"] == "would-lose-data")
                {
                    command["accept_loss"] = json!(true);
                    reply = client.call(Method::POST, path, None, Some(command.clone()), 0).await;
                }
                if command["accept_loss"] == true {
                    if let Reply::Response(202, change) = &reply {
                        shared.record_loss(&change["at_risk"]);
                    }
                    is_loss_unconfirmed |= !matches!(reply, Reply::Response(200..500, _));
                }
                if matches!(reply, Reply::Response(202, _)) {
                    pending_kind = Some(kind);
                } else if matches!(reply, Reply::Response(422, _))
                    && !["exclude", "drain"].contains(&kind.as_str())
                {
                    // The new node's data directory is from an earlier membership. Restart the node
                    // so that it detects this.
                    let is_target = |node: &Option<u64>| {
                        node.is_some_and(|node| format_id(node) == target_node)
                    };
                    let index = shared.nodes.borrow().iter().position(is_target);
                    shared.restart_requests.borrow_mut().extend(index);
                    // The check takes a while, because the node must query its peers.
                    tokio::time::sleep(MEMBERSHIP_CHECK_TIME).await;
                }
            }
        }
        if shared.is_healed.get() {
            let started = *waiting_since.get_or_insert(sim_now());
            if sim_now() >= started + MOVE_PATIENCE && shared.had_copy_at_new_address.take() {
                restart_blocked_moves(&shared, seed, nodes).await;
            }
            assert!(
                sim_now() < started + DRAIN_TIMEOUT,
                "the layout did not converge after the faults were cleared"
            );
        }
    }
}
