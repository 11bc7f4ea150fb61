//! Starts copies of one and of all data directories, with the originals running and stopped (G36).

use crate::addresses::{
    OBSERVATION, RECOVERY_TIMEOUT, SECOND, addresses_on, expect_cluster, expect_no_exit,
    expect_originals, expect_waiting, inject_on_all, prepare,
};
use crate::cluster::{SpareSetup, SpareState};
use crate::directed::{
    self, Script, TestResult, UNTIL_HEALED_MS, eventually, slow_tests, smoke_tests,
};
use crate::dns::machine_at;
use crate::faults::Fault;
use crate::operator::RESTART_ADVICE;
use serde_json::json;
use std::collections::BTreeMap;
use std::rc::Rc;
use tertulia_base::ids::NodeId;
use tertulia_base::rules::{Rule, without};
use tokio::time::sleep;

/// The member whose data directory is copied.
const ORIGINAL: usize = 2;
const CONFIRMED: &str = "the copy was confirmed";

smoke_tests! {
    copy_of_running_member_exits: check_rule(Rule::OnlyConfirmedProcessesSpeak, copy_running);
    copies_of_stopped_cluster_leave_it_alone:
        check_rule(Rule::MovingMajoritiesWait, copy_all_stopped);
    move_that_meets_a_copy_needs_a_restart: directed::run(3, SECOND, copy_during_move);
}

slow_tests! {
    copy_with_same_address_exits: directed::run(3, SECOND, copy_running_with_same_address);
    copy_with_same_address_waits_for_stopped_member:
        check_rule(Rule::OnlyConfirmedProcessesSpeak, copy_stopped_with_same_address);
    outdated_copy_of_rebooting_member_exits: directed::run(3, SECOND, copy_rebooting);
    copy_from_before_join_waits_for_dns: directed::run(3, SECOND, copy_before_join);
    current_copy_of_stopped_member_is_a_move: directed::run(3, SECOND, copy_stopped);
    copies_of_running_cluster_exit: directed::run(3, SECOND, copy_all_running);
    copies_with_new_addresses_form_own_cluster: directed::run(3, SECOND, rehearse);
}

/// Runs a scenario, and checks that a copy is confirmed in it without `rule`.
fn check_rule<F>(rule: Rule, scenario: fn(Rc<Script>) -> F) -> TestResult
where
    F: Future<Output = TestResult> + 'static,
{
    let run = || directed::run(3, SECOND, scenario);
    run()?;
    match without(rule, run) {
        Err(error) if error.contains(CONFIRMED) => Ok(()),
        other => Err(format!("expected a confirmed copy without the rule, got {other:?}")),
    }
}

/// Returns the setup of a spare machine with a snapshot of a member's disk.
async fn snapshot(script: &Script, original: usize) -> SpareSetup {
    let image = script.query(move |cluster, _| cluster.snapshot(original)).await;
    SpareSetup { original, image: Some(image), ..SpareSetup::default() }
}

async fn start(script: &Script, setup: SpareSetup) -> usize {
    script.query(|cluster, sim| cluster.start_spare(sim, setup)).await
}

/// Starts copies of all members at the same instant, with each other as their seeds.
async fn start_all(script: &Script, addresses: Option<BTreeMap<NodeId, String>>) -> Vec<usize> {
    let count = script.nodes;
    let start = script.query(move |cluster, sim| {
        let spares = Vec::from_iter((cluster.next_spare()..).take(count));
        for original in 0..count {
            let setup = SpareSetup {
                original,
                image: Some(cluster.snapshot(original)),
                keeps_address: false,
                seeds: Some(spares.clone()),
                addresses: addresses.clone(),
            };
            cluster.start_spare(sim, setup);
        }
        spares
    });
    start.await
}

/// Returns the state of a copy. Fails if it has acted as a member.
async fn unconfirmed_state(script: &Script, spare: usize) -> TestResult<SpareState> {
    let state = script.query(move |cluster, _| cluster.spare_state(spare)).await;
    let has_gossiped = script.query(move |cluster, _| cluster.dns.has_gossiped(spare)).await;
    if has_gossiped || matches!(state, SpareState::Running(_)) {
        return Err(format!("{CONFIRMED} on n{spare}"));
    }
    Ok(state)
}

/// Waits until a copy has exited with an error that contains `reason`.
async fn expect_exit(script: &Script, spare: usize, reason: &str) -> TestResult {
    let has_ended = async || match script.query(move |it, _| it.spare_state(spare)).await {
        SpareState::Starting => Err(format!("n{spare} is still starting")),
        _ => Ok(()),
    };
    eventually(RECOVERY_TIMEOUT, has_ended).await?;

    match unconfirmed_state(script, spare).await? {
        SpareState::Failed(error) if error.contains(reason) => Ok(()),
        state => Err(format!("n{spare} should have exited with {reason:?}: {state:?}")),
    }
}

/// Waits until a copy has exited, and has named its original.
async fn expect_duplicate(script: &Script, spare: usize, original: usize) -> TestResult {
    let address = script.query(move |cluster, _| cluster.dns.address(original)).await;
    expect_exit(script, spare, &format!("is already running at {address}")).await
}

/// Checks that the originals are unharmed, also after a restart of each.
async fn expect_unharmed(script: &Script, ids: &[String]) -> TestResult {
    for node in 0..script.nodes {
        script.inject(vec![Fault::Kill { node, down_ms: 100 }]).await;
        eventually(RECOVERY_TIMEOUT, async || script.get(node, "/readyz").await).await?;
    }
    expect_originals(script, ids).await?;
    expect_no_exit(script)
}

async fn copy_running(script: Rc<Script>) -> TestResult {
    let ids = prepare(&script).await?;
    let spare = start(&script, snapshot(&script, ORIGINAL).await).await;
    expect_duplicate(&script, spare, ORIGINAL).await?;
    expect_unharmed(&script, &ids).await
}

async fn copy_running_with_same_address(script: Rc<Script>) -> TestResult {
    let ids = prepare(&script).await?;
    let setup = SpareSetup { keeps_address: true, ..snapshot(&script, ORIGINAL).await };
    let spare = start(&script, setup).await;
    expect_duplicate(&script, spare, ORIGINAL).await?;
    expect_unharmed(&script, &ids).await
}

async fn copy_stopped_with_same_address(script: Rc<Script>) -> TestResult {
    let ids = prepare(&script).await?;
    script.inject(vec![Fault::Kill { node: ORIGINAL, down_ms: UNTIL_HEALED_MS }]).await;
    let setup = SpareSetup { keeps_address: true, ..snapshot(&script, ORIGINAL).await };
    let spare = start(&script, setup).await;

    sleep(OBSERVATION).await;
    unconfirmed_state(&script, spare).await?;
    expect_waiting(&script, &[spare], "it cannot reach this node").await?;

    script.heal().await;
    expect_duplicate(&script, spare, ORIGINAL).await?;
    expect_unharmed(&script, &ids).await
}

async fn copy_rebooting(script: Rc<Script>) -> TestResult {
    let setup = snapshot(&script, ORIGINAL).await;
    let ids = prepare(&script).await?;
    script.inject(vec![Fault::Kill { node: ORIGINAL, down_ms: UNTIL_HEALED_MS }]).await;
    let spare = start(&script, setup).await;
    expect_exit(&script, spare, "is an outdated copy").await?;

    script.heal().await;
    expect_unharmed(&script, &ids).await
}

/// The copy takes itself for a non-member, and can reach no member at first.
async fn copy_before_join(script: Rc<Script>) -> TestResult {
    let mut ids = prepare(&script).await?;
    let block = Fault::BlockIncoming { node: ORIGINAL, ms: UNTIL_HEALED_MS };
    script.inject(vec![block, Fault::Wipe { node: ORIGINAL, down_ms: 100 }]).await;
    sleep(3 * SECOND).await;
    let setup = snapshot(&script, ORIGINAL).await;

    script.heal().await;
    script.wait_for_replacement(&ids[ORIGINAL]).await?;
    ids[ORIGINAL] = script.node_id(ORIGINAL);

    let spare = script.query(|cluster, _| cluster.next_spare()).await;
    script.inject(vec![Fault::FailLookups { node: spare, ms: UNTIL_HEALED_MS }]).await;
    start(&script, setup).await;
    sleep(OBSERVATION).await;
    unconfirmed_state(&script, spare).await?;
    expect_waiting(&script, &[spare], "cannot resolve").await?;

    script.heal().await;
    expect_duplicate(&script, spare, ORIGINAL).await?;
    expect_originals(&script, &ids).await
}

/// The copy becomes the member, and so it is the original directory that must not start.
async fn copy_stopped(script: Rc<Script>) -> TestResult {
    let ids = prepare(&script).await?;
    script.inject(vec![Fault::Kill { node: ORIGINAL, down_ms: UNTIL_HEALED_MS }]).await;
    let spare = start(&script, snapshot(&script, ORIGINAL).await).await;
    eventually(RECOVERY_TIMEOUT, async || script.get(spare, "/readyz").await).await?;

    script.heal().await;
    sleep(3 * SECOND).await;
    match expect_no_exit(&script) {
        Err(exit) if exit.contains("is already running at") => {}
        other => return Err(format!("the old directory should not have started: {other:?}")),
    }
    expect_cluster(&script, &[spare, 0, 1], &ids).await
}

/// To the moving member, the copy of another one looks like a majority at new addresses.
async fn copy_during_move(script: Rc<Script>) -> TestResult {
    const MOVING: usize = 1;
    let setup = snapshot(&script, ORIGINAL).await;
    let ids = prepare(&script).await?;
    let kill = Fault::Kill { node: ORIGINAL, down_ms: UNTIL_HEALED_MS };
    script.inject(vec![kill, Fault::Move { node: MOVING, down_ms: 101 }]).await;
    let spare = start(&script, setup).await;
    expect_exit(&script, spare, "is an outdated copy").await?;

    let is_blocked = async || expect_waiting(&script, &[MOVING], RESTART_ADVICE).await;
    eventually(RECOVERY_TIMEOUT, is_blocked).await?;
    script.heal().await;
    sleep(OBSERVATION).await;
    is_blocked().await?;

    script.inject(vec![Fault::Kill { node: MOVING, down_ms: 100 }]).await;
    expect_originals(&script, &ids).await?;
    expect_no_exit(&script)
}

async fn copy_all_running(script: Rc<Script>) -> TestResult {
    let ids = prepare(&script).await?;
    for (original, spare) in start_all(&script, None).await.into_iter().enumerate() {
        expect_duplicate(&script, spare, original).await?;
    }
    expect_unharmed(&script, &ids).await
}

/// The originals return one at a time. To the first two, the last copy looks like a move.
async fn copy_all_stopped(script: Rc<Script>) -> TestResult {
    let ids = prepare(&script).await?;
    inject_on_all(&script, |node| Fault::Kill { node, down_ms: UNTIL_HEALED_MS }).await;
    let spares = start_all(&script, None).await;
    sleep(OBSERVATION).await;
    expect_waiting(&script, &spares, "set-addresses").await?;

    for original in [0, 1] {
        script.apply(move |cluster, _| cluster.start(original)).await;
        expect_duplicate(&script, spares[original], original).await?;
    }
    sleep(OBSERVATION).await;
    unconfirmed_state(&script, spares[2]).await?;

    script.heal().await;
    expect_duplicate(&script, spares[2], 2).await?;
    expect_unharmed(&script, &ids).await
}

/// After `set-addresses`, the copies are a separate cluster that never contacts the original one.
async fn rehearse(script: Rc<Script>) -> TestResult {
    let ids = prepare(&script).await?;
    let first = script.query(|cluster, _| cluster.next_spare()).await;
    let addresses = addresses_on(&script, first..first + script.nodes, &ids).await;
    let spares = start_all(&script, Some(addresses)).await;
    expect_cluster(&script, &spares, &ids).await?;
    script.put(first, "/queues/rehearsal", json!({})).await?;

    // The copies have consumed their message, and the originals must still have theirs.
    expect_unharmed(&script, &ids).await?;
    let dns = script.query(|cluster, _| cluster.dns.clone()).await;
    for machine in (0..script.nodes).chain(spares) {
        let mut peers = dns.take_contacts(machine).into_iter().filter_map(machine_at);
        if let Some(peer) = peers.find(|peer| (*peer >= first) != (machine >= first)) {
            return Err(format!("n{machine} has contacted n{peer}"));
        }
    }
    Ok(())
}
