//! Tests that a half-dead node stops nothing, and that the status and readiness report it
//! (UnhealthyNodesAreAvoided). Each test injects one fault into the node that dispatches the most
//! queues, while clients use the other nodes. Time is simulated, so the limits on latency do not
//! depend on the machine.

mod idle;
mod lagging;
mod late_sends;
mod link_settings;
mod load;
mod memory;
mod outdated_layouts;
mod purges;
mod receives;
mod reconfiguration;
mod replay;
mod schedules;
mod settlements;
mod suspensions;
mod transfers;
mod waiting;
mod webhooks;

use crate::directed::{self, Script, TestResult, UNTIL_HEALED_MS, eventually, slow_tests};
use crate::faults::Fault;
use load::{DELAY_MAX, Load};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use serde_json::json;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tertulia_base::rules::{Rule, without};
use tokio::time::sleep;

/// The longest pause that a failover may cause: 300 ms, plus the simulated network and disk time.
const FAILOVER_MAX: Duration = Duration::from_millis(300 + 60);
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(20);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum duration of a fault. In the slow tier, it outlasts idle connections and cached
/// records.
const FAULT_DURATION: Duration = Duration::from_secs(if cfg!(debug_assertions) { 2 } else { 12 });
const WARM_UP: Duration = Duration::from_secs(1);
const MONITOR_INTERVAL: Duration = Duration::from_millis(100);
const DURING_FAULT: &str = "during the fault";

#[derive(Clone, Copy, Debug)]
enum Failure {
    OutgoingBlocked,
    IncomingBlocked,
    CutOff,
    LinkCut,
    Frozen,
    HungDisk,
    SlowDisk,
    ThinLink,
    /// A thin link with a backlog of messages.
    CongestedLink,
    UdpBlocked,
}

impl Failure {
    fn faults(self, node: usize, nodes: usize) -> Vec<Fault> {
        let ms = UNTIL_HEALED_MS;
        let outgoing = Fault::BlockOutgoing { node, ms };
        let incoming = Fault::BlockIncoming { node, ms };
        match self {
            Self::OutgoingBlocked => vec![outgoing],
            Self::IncomingBlocked => vec![incoming],
            Self::CutOff => vec![outgoing, incoming, Fault::BlockUdp { node, ms }],
            Self::LinkCut => {
                vec![Fault::Partition { from: node, to: (node + 1) % nodes, is_one_way: false, ms }]
            }
            Self::Frozen => vec![Fault::Freeze { node, ms }],
            Self::HungDisk => vec![Fault::HungDisk { node, ms }],
            Self::SlowDisk => vec![Fault::SlowCommits { node, commit_ms: 2_000, ms }],
            Self::ThinLink | Self::CongestedLink => {
                vec![Fault::ThinLink { node, bytes_per_second: 32 << 10, ms }]
            }
            Self::UdpBlocked => vec![Fault::BlockUdp { node, ms }],
        }
    }

    /// Returns the cause that the status must give. A thin link that keeps up is not a problem.
    fn cause(self) -> Option<&'static str> {
        match self {
            Self::OutgoingBlocked => Some("outgoing connections"),
            Self::IncomingBlocked => Some("incoming connections"),
            Self::CutOff | Self::Frozen => Some("is unreachable"),
            Self::LinkCut => Some("cannot reach"),
            Self::HungDisk => Some("the disk has not completed"),
            Self::SlowDisk => Some("the disk is slow"),
            Self::ThinLink => None,
            Self::CongestedLink => Some("is congested"),
            Self::UdpBlocked => Some("UDP"),
        }
    }

    fn stays_ready(self) -> bool {
        matches!(
            self,
            Self::LinkCut
                | Self::SlowDisk
                | Self::ThinLink
                | Self::CongestedLink
                | Self::UdpBlocked
        )
    }

    fn latency_max(self) -> Duration {
        match self {
            Self::LinkCut
            | Self::HungDisk
            | Self::SlowDisk
            | Self::ThinLink
            | Self::CongestedLink => DELAY_MAX,
            _ => FAILOVER_MAX,
        }
    }
}

/// This is the only scenario in the fast tier.
#[test]
fn outgoing_blocked_3_nodes() {
    let path = concat!(module_path!(), "::outgoing_blocked_3_nodes");
    directed::isolate(path, || check(Failure::OutgoingBlocked, 3));
}

slow_tests! {
    outgoing_blocked_5_nodes: check(Failure::OutgoingBlocked, 5);
    incoming_blocked_3_nodes: check(Failure::IncomingBlocked, 3);
    incoming_blocked_5_nodes: check(Failure::IncomingBlocked, 5);
    cut_off_3_nodes: check(Failure::CutOff, 3);
    cut_off_5_nodes: check(Failure::CutOff, 5);
    link_cut_3_nodes: check(Failure::LinkCut, 3);
    link_cut_5_nodes: check(Failure::LinkCut, 5);
    frozen_3_nodes: check(Failure::Frozen, 3);
    frozen_5_nodes: check(Failure::Frozen, 5);
    hung_disk_3_nodes: check(Failure::HungDisk, 3);
    hung_disk_5_nodes: check(Failure::HungDisk, 5);
    slow_disk_3_nodes: check(Failure::SlowDisk, 3);
    slow_disk_5_nodes: check(Failure::SlowDisk, 5);
    thin_link_3_nodes: check(Failure::ThinLink, 3);
    thin_link_5_nodes: check(Failure::ThinLink, 5);
    congested_link_3_nodes: check(Failure::CongestedLink, 3);
    congested_link_5_nodes: check(Failure::CongestedLink, 5);
    udp_blocked_3_nodes: check(Failure::UdpBlocked, 3);
    udp_blocked_5_nodes: check(Failure::UdpBlocked, 5);
    distant_3_nodes: check_distant_nodes(3);
    distant_5_nodes: check_distant_nodes(5);
    mutant_waits_for_frozen_node: check_mutant(Failure::Frozen, 3, " took ");
    /// Covers UnhealthyNodesAreAvoided.
    mutant_waits_behind_backlog: check_mutant(Failure::CongestedLink, 5, " failed");
}

fn check(failure: Failure, nodes: usize) -> TestResult {
    directed::run(nodes, MONITOR_INTERVAL, |script| survive(script, failure))
        .map_err(|error| format!("{failure:?}, {nodes} nodes: {error}"))
}

fn check_mutant(failure: Failure, nodes: usize, symptom: &str) -> TestResult {
    match without(Rule::UnhealthyNodesAreAvoided, || check(failure, nodes)) {
        Err(error) if error.contains(DURING_FAULT) && error.contains(symptom) => Ok(()),
        other => Err(format!("expected {symptom:?} without the rule, got {other:?}")),
    }
}

async fn survive(script: Rc<Script>, failure: Failure) -> TestResult {
    let load = Load::start(&script).await?;
    load.run("before the fault", Some(DELAY_MAX), wait(WARM_UP)).await?;
    let node = busiest_dispatcher(&script);
    load.avoid(node).await;
    script.inject(failure.faults(node, script.nodes)).await;
    let diagnose = async || check_diagnosis(&script, failure, node).await;
    let observe = async {
        if matches!(failure, Failure::CongestedLink) {
            send_backlog(&script, node).await?;
        }
        let (diagnosis, ()) =
            tokio::join!(eventually(DIAGNOSIS_TIMEOUT, &diagnose), sleep(FAULT_DURATION));
        diagnosis?;
        diagnose().await.map_err(|error| format!("the diagnosis did not last: {error}"))
    };
    let phase = format!("{DURING_FAULT} on n{node}");
    load.run(&phase, Some(failure.latency_max()), observe).await?;
    script.heal().await;
    let recover = async {
        sleep(WARM_UP).await;
        eventually(RECOVERY_TIMEOUT, async || check_healthy(&script).await).await
    };
    load.run(&format!("after the fault on n{node}"), None, recover).await
}

/// Sends 1 MiB through each of the other replicas of a queue that `faulty` replicates.
async fn send_backlog(script: &Script, faulty: usize) -> TestResult {
    let healthy = || (0..script.nodes).filter(|node| *node != faulty);
    let request = json!({ "messages": vec![json!({ "body": "x".repeat(64 << 10) }); 4] });
    let entry = (faulty + 1) % script.nodes;
    for number in 0..20 {
        let queue = format!("/queues/backlog-{number}");
        script.put(entry, &queue, json!({})).await?;
        let view = script.get(entry, &queue).await?;
        let replicas = view["stats"]["replicas"].as_array().unwrap();
        let is_replica =
            |node: &usize| replicas.iter().any(|it| it["node"] == script.node_id(*node));
        if is_replica(&faulty) {
            for node in healthy().filter(is_replica).flat_map(|node| [node; 4]) {
                script.post(node, &format!("{queue}/messages"), request.clone()).await?;
            }
            return Ok(());
        }
    }
    Err(format!("n{faulty} replicates none of the queues"))
}

async fn wait(duration: Duration) -> TestResult {
    sleep(duration).await;
    Ok(())
}

fn busiest_dispatcher(script: &Script) -> usize {
    let dispatchers = script.shared.dispatchers.borrow();
    let ids = script.shared.nodes.borrow();
    let count = |node: usize| dispatchers.iter().filter(|(_, id)| Some(*id) == ids[node]).count();
    (0..script.nodes).max_by_key(|node| count(*node)).unwrap()
}

/// Checks that a healthy node's status names the faulty node and the cause, and that each node's
/// readiness is correct.
async fn check_diagnosis(script: &Script, failure: Failure, faulty: usize) -> TestResult {
    // This node is at neither end of a cut link.
    let observer = (faulty + 2) % script.nodes;
    if let Some(cause) = failure.cause() {
        let id = script.node_id(faulty);
        let status = script.get(observer, "/cluster").await?;
        let problems = &status["problems"];
        let mut texts = problems.as_array().unwrap().iter().filter_map(|it| it.as_str());
        if !texts.any(|text| text.contains(&id) && text.contains(cause)) {
            return Err(format!("n{observer} does not report {id} with {cause:?}: {problems}"));
        }
    }
    for node in 0..script.nodes {
        let should_be_ready = node != faulty || failure.stays_ready();
        let readiness = script.get(node, "/readyz").await;
        if readiness.is_ok() != should_be_ready {
            return Err(format!("n{node} has the wrong readiness: {readiness:?}"));
        }
    }
    Ok(())
}

async fn check_healthy(script: &Script) -> TestResult {
    for node in 0..script.nodes {
        script.get(node, "/readyz").await?;
        let status = script.get(node, "/cluster").await?;
        if status["healthy"] != true {
            return Err(format!("n{node} reports problems: {}", status["problems"]));
        }
    }
    Ok(())
}

/// Sets the one-way latency between all nodes.
pub async fn set_latency(script: &Script, latency: Duration) {
    let pairs = (0..script.nodes).flat_map(|a| (0..a).map(move |b| (a, b)));
    for (a, b) in pairs.map(|(a, b)| (format!("n{a}"), format!("n{b}"))) {
        script.apply(move |_, sim| sim.set_link_latency(a.as_str(), b.as_str(), latency)).await;
    }
}

/// Runs a scenario, and then again without `rule`, which must fail with `symptom`.
pub fn check_rule<F: Future<Output = TestResult> + 'static>(
    nodes: usize,
    scenario: fn(Rc<Script>) -> F,
    rule: Rule,
    symptom: &str,
) -> TestResult {
    let run = || directed::run(nodes, MONITOR_INTERVAL, scenario);
    run()?;
    match without(rule, run) {
        Err(error) if error.contains(symptom) => Ok(()),
        other => Err(format!("expected {symptom:?} without {rule:?}, got {other:?}")),
    }
}

fn check_distant_nodes(nodes: usize) -> TestResult {
    let recorder = PrometheusBuilder::new().build_recorder();
    let scenario = |script| stay_stable(script, recorder.handle());
    metrics::with_local_recorder(&recorder, || directed::run(nodes, MONITOR_INTERVAL, scenario))
}

/// With 100 ms between nodes in each direction, no peer may stall and no dispatcher may change.
async fn stay_stable(script: Rc<Script>, metrics: PrometheusHandle) -> TestResult {
    let stall_count = || {
        let text = metrics.render();
        let value = text.lines().find_map(|line| line.strip_prefix("tertulia_peer_stalls_total "));
        value.map_or(0, |value| value.parse::<u64>().unwrap())
    };
    let load = Load::start(&script).await?;
    set_latency(&script, Duration::from_millis(100)).await;
    load.run("warm-up", None, wait(5 * WARM_UP)).await?;
    let stalls_before = stall_count();
    script.shared.dispatchers.borrow_mut().clear();
    load.run("without a fault", Some(DELAY_MAX), wait(FAULT_DURATION)).await?;
    assert_eq!(stall_count(), stalls_before, "a peer stalled");
    let dispatchers = script.shared.dispatchers.take();
    let streams: BTreeSet<&String> = dispatchers.iter().map(|(stream, _)| stream).collect();
    assert!(!streams.is_empty(), "no dispatcher was observed");
    assert_eq!(streams.len(), dispatchers.len(), "a dispatcher changed: {dispatchers:?}");
    check_healthy(&script).await
}
