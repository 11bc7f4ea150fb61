//! Deterministic simulation: runs complete nodes in one process and on one thread. The network,
//! disks, clocks and entropy all derive from a seed, so a seed determines a run. Faults are
//! injected while clients work. Then all faults are cleared, the queues must drain, and the client
//! history is checked against the invariants in `common::check`.
//!
//! `cargo test --release --test sim` runs `SIM_SEEDS` seeds starting at `SIM_FIRST`. Each seed runs
//! in a separate process, because `tokio` derives its own seeds from a per-process counter.
//!
//! `SIM_SEED=7 cargo test --release --test sim -- --exact one_seed --nocapture` runs one seed.
//! `SIM_TRACE=FILE` writes its trace, and `SIM_SCHEDULE=FILE` reads the faults from a JSON file.
//!
//! `SIM_SEED=7 SIM_SHRINK=1 cargo test --release --test sim -- --exact shrink --nocapture` searches
//! for the smallest set of faults with which the seed still fails.
#![allow(clippy::unwrap_used)]

mod addresses;
mod availability;
mod batch_order;
mod checkers;
mod clock;
mod cluster;
mod connection;
mod copies;
mod coverage;
mod data_loss;
mod dead_letters;
mod directed;
mod disk;
mod dns;
mod endpoint;
mod exclusion;
mod faults;
mod growth;
mod holds;
mod idle_consumers;
mod joins;
mod latent_corruption;
mod ledger;
mod log;
mod message_safety;
mod mixed_load;
mod names;
mod net;
mod ok_to_stop;
mod operator;
mod outcomes;
mod partial_failures;
mod persistence;
mod rare_cases;
mod raw_messages;
mod recovery;
mod restarts;
mod rng;
mod rotation;
mod scenarios;
mod sometimes;
mod spares;
mod spawn;
mod stall;
mod start_reports;
mod topics;
mod transfer_limits;
mod upgrades;
mod workload;

use cluster::{CLIENTS, Cluster};
use common::check::invariants::{self, Bounds, Counts};
use common::check::{Line, Op};
use faults::{Fault, Schedule};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use workload::{DRAIN_TIMEOUT, Shared};

/// The same allocator as in production.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The simulated time at which all faults are cleared.
const FAULT_PHASE_MS: u64 = 30_000;
const LATENCY_MAX_MS: u64 = 12;
const TICK: Duration = Duration::from_millis(2);
/// The number of seeds in the slow tier. Together they must reach every fault kind and coverage
/// point.
const SLOW_TIER_SEEDS: u64 = 120;
/// The number of seeds without optimization, where each takes about a minute.
const UNOPTIMIZED_SEEDS: u64 = 2;
/// A run that takes longer is considered hung and is killed. The limit is generous because CI runs
/// some seeds without optimization.
const RUN_TIMEOUT_SECONDS: u64 = 600;
const REPORT_PREFIX: &str = "SIM-REPORT ";

/// The results of one run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Report {
    seed: u64,
    violations: Vec<String>,
    simulated_ms: u64,
    real_ms: u64,
    operations: u64,
    starts: u64,
    trace_lines: usize,
    sent: usize,
    delivered: usize,
    acked: usize,
    /// The number of history entries for queues that may have lost messages. Weaker invariants
    /// apply to them.
    lossy: usize,
    recovered: usize,
    duplicated: usize,
    lease_intervals: usize,
    /// The number of recorded operations on names.
    name_ops: usize,
    /// The number of recorded operations on permissions.
    permission_ops: usize,
    /// The number of names with too many operations for the linearizability check.
    undecided: usize,
    faults: BTreeMap<String, u64>,
    /// The hit count of each coverage point.
    coverage: BTreeMap<String, u64>,
}

/// Collects panics in both the broker and the test. A panic in a spawned task would otherwise go
/// unnoticed.
fn collect_panics() -> Arc<Mutex<Vec<String>>> {
    let panics: Arc<Mutex<Vec<String>>> = Arc::default();
    let collected = panics.clone();
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // The store's writer catches the panics that redb raises on a failed disk.
        if !panic.location().is_some_and(|location| location.file().contains("/redb-")) {
            collected.lock().unwrap().push(format!("panic: {panic}"));
            previous_hook(panic);
        }
    }));
    panics
}

/// Returns the number of nodes for a seed. Most seeds use three nodes, each of which replicates
/// everything. One seed in four uses a single node, one in eight uses four, and one in eight uses
/// five, of which any two may be lost. Seeds with [`planned_sizes`] use five. `SIM_NODES` overrides
/// the result.
fn node_count(seed: u64) -> usize {
    let default = match seed % 8 {
        _ if !planned_sizes(seed).is_empty() => 5,
        0 | 4 => 1,
        5 => 4,
        7 => 5,
        _ => 3,
    };
    env_number("SIM_NODES").unwrap_or(default) as usize
}

/// Returns the sequence of member counts that the cluster is resized to. The cluster is resized for
/// one seed in sixteen, or if `SIM_RESIZE=1`. Otherwise the list is empty, and every node is a
/// member.
fn planned_sizes(seed: u64) -> &'static [usize] {
    if seed % 16 == 9 || env_number("SIM_RESIZE").is_some() { &[3, 5, 3, 1] } else { &[] }
}

/// Returns how many nodes bootstrap the cluster. The other nodes join while clients work.
/// `SIM_INITIAL_MEMBERS` overrides the result.
fn initial_member_count(seed: u64, nodes: usize) -> usize {
    let default = match seed % 8 {
        _ if !planned_sizes(seed).is_empty() => 1,
        2 => 1,
        6 => 2,
        _ => nodes,
    };
    env_number("SIM_INITIAL_MEMBERS").map_or(default, |count| count as usize).min(nodes)
}

/// Returns whether a majority of the clocks stays accurate, which holds for three seeds in four.
/// Timing invariants apply only to these seeds. In the other seeds, the clocks start minutes apart
/// and any of them may step by years.
fn has_accurate_clocks(seed: u64) -> bool {
    (seed / 16 + seed) % 4 != 3
}

/// Treats each keyed send as two sends without a key. A step of the cluster clock may end a
/// deduplication window between a send and its retry, and a node that forwards a keyed send retries
/// it too.
fn allow_duplicates_of_keyed_sends(history: &mut Vec<Line>) {
    let mut retries = Vec::new();
    for line in history.iter_mut() {
        if line.key.take().is_some() && line.op == Op::Send {
            retries.push(line.clone());
        }
    }
    for send in &retries {
        separate_resent_message(history, send);
    }
    history.extend(retries);
}

/// Gives a new id to the deliveries that may result from a keyed send after an ack. If the cluster
/// clock steps away and back, the first message is forgotten, and the send stores a new message
/// with the same id.
fn separate_resent_message(history: &mut [Line], send: &Line) {
    let end_ns = |line: &Line| line.returned_ns.unwrap_or(u64::MAX);
    let is_same = |line: &Line| (&line.queue, &line.message) == (&send.queue, &send.message);
    let acks = history.iter().filter(|it| is_same(it) && matches!(it.op, Op::Ack | Op::AutoAck));
    let Some(acked_ns) = acks.map(|it| it.invoked_ns).filter(|ns| *ns < end_ns(send)).max() else {
        return;
    };
    for line in history.iter_mut().filter(|it| is_same(it) && it.invoked_ns > acked_ns) {
        if end_ns(line) > send.invoked_ns {
            line.id.iter_mut().for_each(|id| id.push('+'));
        }
    }
}

/// Builds the simulated network and time source for a run.
fn build_sim(seed: u64) -> turmoil::Sim<'static> {
    sim_builder(seed).build()
}

fn sim_builder(seed: u64) -> turmoil::Builder {
    let mut builder = turmoil::Builder::new();
    builder
        .rng_seed(seed)
        .epoch(std::time::UNIX_EPOCH)
        .tick_duration(TICK)
        .min_message_latency(Duration::from_micros(200))
        .max_message_latency(Duration::from_millis(LATENCY_MAX_MS))
        .simulation_duration(Duration::from_millis(FAULT_PHASE_MS) + 3 * DRAIN_TIMEOUT)
        .tcp_capacity(4_096)
        .enable_random_order();
    builder
}

fn run(seed: u64, schedule: &Schedule) -> Report {
    let panics = collect_panics();
    let started = Instant::now();
    let shared =
        Rc::new(Shared { prints_trace: env_number("SIM_LIVE").is_some(), ..Shared::default() });
    shared.has_accurate_clocks.set(has_accurate_clocks(seed));
    clock::set_first_full_minute(12_000 + seed * 7_919 % 16_000);
    let mut sim = build_sim(seed);
    let cluster = Cluster::new(
        seed,
        node_count(seed),
        initial_member_count(seed, node_count(seed)),
        shared.clone(),
    );
    cluster.add_hosts(&mut sim);
    let clients =
        workload::run_clients(shared.clone(), seed, node_count(seed), planned_sizes(seed));
    let recovery = recovery::run(shared.clone(), seed, node_count(seed));
    sim.client(CLIENTS, async move {
        clients.await;
        if recovery::is_enabled(seed) {
            recovery.await;
        }
        Ok(())
    });
    let mut next_fault = 0;
    let mut violations = Vec::new();
    loop {
        let now_ms = sim.elapsed().as_millis() as u64;
        while next_fault < schedule.len() && schedule[next_fault].0 <= now_ms {
            cluster.inject(&mut sim, &schedule[next_fault].1);
            next_fault += 1;
        }
        if now_ms >= FAULT_PHASE_MS && !shared.is_healed.get() {
            cluster.heal(&mut sim);
        }
        cluster.tick(&mut sim);
        match sim.step() {
            Ok(false) => {}
            Ok(true) => break,
            Err(error) => {
                violations.push(format!("simulation failed: {error}"));
                break;
            }
        }
    }
    let bounds = Bounds { early_expiry_per_mille: 0, drain_ns: DRAIN_TIMEOUT.as_nanos() as u64 };
    let mut history = shared.history.borrow().clone();
    history = dead_letters::merge_queues(history, &shared);
    history.extend(shared.topics.borrow().sends());
    if !has_accurate_clocks(seed) {
        allow_duplicates_of_keyed_sends(&mut history);
    }
    let lossy_streams = shared.lossy_streams.borrow();
    // The scenarios' invariants do not apply once a majority of replicas has been lost.
    violations.extend(shared.violations.take().into_iter().filter(|_| lossy_streams.is_empty()));
    let lossy = history
        .extract_if(.., |line| data_loss::belongs_to_lossy_queue(line, &lossy_streams))
        .collect::<Vec<_>>();
    violations.extend(data_loss::violations(&lossy, bounds));
    let findings = invariants::check(&history, bounds);
    for (invariant, messages) in findings.violations() {
        violations.push(format!("{invariant}: {messages:?}"));
        for line in history.iter().filter(|line| messages.contains(&line.message)).take(40) {
            println!("  {}", serde_json::to_string(line).unwrap());
        }
    }
    let names_log = shared.names.borrow();
    violations.extend(names::violations(&names_log));
    violations.extend(persistence::violations(&shared.persistence.borrow()));
    let mut coverage = sometimes::count_hits(&history, &shared.coverage.borrow());
    for (point, hits) in names::coverage_hits(&names_log) {
        *coverage.entry(point.to_owned()).or_default() += hits as u64;
    }
    *coverage.entry(sometimes::NAME_OP_WITH_TWO_DOWN.to_owned()).or_default() +=
        names::count_during_double_outage(&names_log, &shared.double_outages.borrow());
    let rejoin_hits = coverage.entry(sometimes::SERVED_DURING_REJOIN.to_owned()).or_default();
    *rejoin_hits += faults::count_successes_during_rejoin(
        schedule,
        &shared.catch_up_times_ms.borrow(),
        &history,
    );
    violations.extend(panics.lock().unwrap().drain(..));
    let trace = shared.trace.borrow();
    if let Ok(path) = std::env::var("SIM_TRACE") {
        std::fs::write(path, trace.join("\n") + "\n").unwrap();
    }
    if let Ok(path) = std::env::var("SIM_HISTORY") {
        let to_json_line = |line| serde_json::to_string(line).unwrap() + "\n";
        std::fs::write(path, history.iter().map(to_json_line).collect::<String>()).unwrap();
    }
    let Counts { sent, delivered, acked, recovered, duplicated, lease_intervals } = findings.counts;
    Report {
        seed,
        violations,
        simulated_ms: sim.elapsed().as_millis() as u64,
        real_ms: started.elapsed().as_millis() as u64,
        operations: shared.operations.get(),
        starts: cluster.starts.get(),
        trace_lines: trace.len(),
        sent,
        delivered,
        acked,
        lossy: lossy.len(),
        recovered,
        duplicated,
        lease_intervals,
        faults: faults::count_by_kind(schedule),
        coverage,
        name_ops: names_log.calls.len(),
        permission_ops: names_log.permission_ops.len(),
        undecided: names::count_undecided(&names_log),
    }
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

/// Runs the seed in `SIM_SEED` on a new thread, which has not consumed any entropy yet.
#[test]
fn one_seed() {
    let Some(seed) = env_number("SIM_SEED") else { return };
    let schedule = match std::env::var("SIM_SCHEDULE") {
        Ok(path) => serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap(),
        Err(_) => faults::generate(seed, node_count(seed), FAULT_PHASE_MS),
    };
    if env_number("SIM_QUIET").is_none() {
        println!("{}", serde_json::to_string(&schedule).unwrap());
    }
    log::init();
    let work = move || {
        rng::seed_thread(seed);
        run(seed, &schedule)
    };
    let report = std::thread::spawn(work).join().unwrap();
    println!("{REPORT_PREFIX}{}", serde_json::to_string(&report).unwrap());
    assert!(report.violations.is_empty(), "seed {seed}: {:#?}", report.violations);
}

/// Runs a seed in a child process.
fn run_in_subprocess(seed: u64, extra_env: &[(&str, &Path)]) -> Report {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "one_seed", "--nocapture"]);
    command.env("SIM_SEED", seed.to_string()).env("SIM_QUIET", "1").stdin(Stdio::null());
    command.envs(extra_env.iter().map(|(name, value)| (name, value.as_os_str())));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let id = child.id();
    // The watchdog kills a hung child, so that the threads that read its pipes do not block
    // forever.
    let (done_tx, done_rx) = std::sync::mpsc::channel::<()>();
    let stdout = child.stdout.take().unwrap();
    let stderr = child.stderr.take().unwrap();
    let read = |mut pipe: Box<dyn std::io::Read + Send>| {
        std::thread::spawn(move || {
            let mut bytes = Vec::new();
            let _ = pipe.read_to_end(&mut bytes);
            String::from_utf8_lossy(&bytes).into_owned()
        })
    };
    let out = read(Box::new(stdout));
    let err = read(Box::new(stderr));
    let watchdog = std::thread::spawn(move || {
        let limit = Duration::from_secs(RUN_TIMEOUT_SECONDS);
        if done_rx.recv_timeout(limit) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
            let _ = child.kill();
        }
        child.wait().unwrap()
    });
    let out = out.join().unwrap();
    let err = err.join().unwrap();
    drop(done_tx);
    let status = watchdog.join().unwrap();
    let report =
        out.lines().find_map(|line| line.split_once(REPORT_PREFIX).map(|(_, report)| report));
    match report {
        Some(report) => {
            let report: Report = serde_json::from_str(report).unwrap();
            if !report.violations.is_empty() {
                println!("{out}");
            }
            report
        }
        None => {
            let failure = format!("process {id} exited without a report: {status}\n{out}\n{err}");
            Report { seed, violations: vec![failure], ..Report::default() }
        }
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow")]
fn seeds() {
    if env_number("SIM_SEED").is_some() {
        return;
    }
    let default = if cfg!(debug_assertions) { UNOPTIMIZED_SEEDS } else { SLOW_TIER_SEEDS };
    let count = env_number("SIM_SEEDS").unwrap_or(default);
    let first = env_number("SIM_FIRST").unwrap_or(1);
    let next_seed = AtomicU64::new(first);
    let reports = Mutex::new(Vec::new());
    let started = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let seed = next_seed.fetch_add(1, Ordering::SeqCst);
                    if seed >= first + count {
                        return;
                    }
                    let report = run_in_subprocess(seed, &[]);
                    reports.lock().unwrap().push(report);
                }
            });
        }
    });
    let reports = reports.into_inner().unwrap();
    let sum = |field: fn(&Report) -> u64| reports.iter().map(field).sum::<u64>();
    let mut kinds: BTreeMap<String, u64> = faults::kinds(5)
        .into_iter()
        .chain(faults::PARTIAL_KINDS)
        .chain(faults::PAGE_KINDS)
        .chain(faults::ADDRESS_KINDS)
        .map(|kind| (kind.to_owned(), 0))
        .collect();
    for (kind, hits) in reports.iter().flat_map(|report| &report.faults) {
        *kinds.entry(kind.clone()).or_default() += hits;
    }
    let simulated = sum(|r| r.simulated_ms);
    let cpu = sum(|r| r.real_ms).max(1);
    println!(
        "simulation: {count} seeds, {} s simulated in {} s, {}x per core, {} operations, {} starts",
        simulated / 1_000,
        started.elapsed().as_secs(),
        simulated / cpu,
        sum(|r| r.operations),
        sum(|r| r.starts),
    );
    println!(
        "  {} sent, {} deliveries, {} acked, {} delivered after an unknown outcome, {} duplicated without a \
         key, {} lease intervals",
        sum(|r| r.sent as u64),
        sum(|r| r.delivered as u64),
        sum(|r| r.acked as u64),
        sum(|r| r.recovered as u64),
        sum(|r| r.duplicated as u64),
        sum(|r| r.lease_intervals as u64),
    );
    println!(
        "  {} name operations, {} names undecided, {} permission operations",
        sum(|r| r.name_ops as u64),
        sum(|r| r.undecided as u64),
        sum(|r| r.permission_ops as u64),
    );
    println!("  faults: {kinds:?}");
    let mut points = sometimes::zero_counts();
    for (point, hits) in reports.iter().flat_map(|report| &report.coverage) {
        *points.entry(point.clone()).or_default() += hits;
    }
    for (point, hits) in &points {
        println!("  {hits:>8} {point}");
    }
    let failed: Vec<_> = reports.iter().filter(|report| !report.violations.is_empty()).collect();
    for report in &failed {
        println!("seed {}: {:#?}", report.seed, report.violations);
    }
    let failed_seeds: Vec<u64> = failed.iter().map(|report| report.seed).collect();
    assert!(failed.is_empty(), "failed seeds: {failed_seeds:?}");
    let is_trivial = |report: &Report| {
        report.operations < 300
            || report.faults.values().sum::<u64>() < 3
            || report.acked + report.lossy == 0
    };
    let trivial: Vec<u64> = reports.iter().filter(|r| is_trivial(r)).map(|r| r.seed).collect();
    assert!(trivial.is_empty(), "seeds with too few operations, faults or acks: {trivial:?}");
    let totals = [sum(|r| r.lease_intervals as u64), sum(|r| r.recovered as u64), simulated];
    assert!(
        count < SLOW_TIER_SEEDS || totals.iter().all(|total| *total > 0),
        "a total is zero: {totals:?}"
    );
    assert!(
        count < SLOW_TIER_SEEDS || kinds.values().all(|hits| *hits > 0),
        "a fault kind was never injected: {kinds:?}"
    );
    points.retain(|point, hits| *hits == 0 && !sometimes::DIRECTED.contains(&point.as_str()));
    assert!(
        count < SLOW_TIER_SEEDS || points.is_empty(),
        "these coverage points were never reached: {:?}",
        points.keys()
    );
}

/// Runs seeds outside the default range that exposed rare bugs: a purge that only one replica
/// applied (331), a retry through a node with a slow clock (421), a keyed publish on a node with an
/// outdated layout (459), a restart with one wrong clock and one unknown clock (513), a node that
/// never learned the new layout (1043), a layout change that waited for lost members (1415), a data
/// directory that was created before its node joined (1613), and an index page that was lost during
/// a shutdown (941282884).
#[test]
#[cfg_attr(debug_assertions, ignore = "slow")]
fn seeds_that_once_failed() {
    if env_number("SIM_SEED").is_some() {
        return;
    }
    for seed in [331, 421, 459, 513, 1_043, 1_415, 1_613, 941_282_884] {
        let report = run_in_subprocess(seed, &[]);
        assert!(report.violations.is_empty(), "{report:#?}");
    }
}

/// The same seed produces the same trace, line by line, and a different seed produces a different
/// trace.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow")]
fn same_seed_produces_same_trace() {
    if env_number("SIM_SEED").is_some() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let trace = |seed: u64, name: &str| {
        let path = dir.path().join(name);
        run_in_subprocess(seed, &[("SIM_TRACE", &path)]);
        std::fs::read_to_string(path).unwrap()
    };
    let first = trace(3, "a");
    let repeat = trace(3, "b");
    let other = trace(4, "c");
    assert!(first.lines().count() >= 1_000, "{} lines", first.lines().count());
    if let Some((index, (a, b))) =
        first.lines().zip(repeat.lines()).enumerate().find(|(_, (a, b))| a != b)
    {
        panic!("line {index} differs:\n  {a}\n  {b}");
    }
    assert_eq!(first.len(), repeat.len());
    assert_ne!(first, other);
    println!("determinism: {} identical trace lines", first.lines().count());
}

/// A data directory that was restored from a backup is detected even if one member is slow to
/// commit. The slow member must not delay the node's progress reports to the other members.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow")]
fn stale_disk_is_detected_despite_slow_member() {
    if env_number("SIM_SEED").is_some() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let faults = dir.path().join("faults");
    let trace = dir.path().join("trace");
    // A node reports its progress once per second. With one of these start times, the other member
    // is already slow when the node sends its last report before the backup is taken.
    for slow_from_ms in [10_600, 10_900, 11_200] {
        let schedule: Schedule = vec![
            (slow_from_ms, Fault::SlowSync { node: 2, sync_ms: 20_000, ms: 5_000 }),
            // Restores the backup taken at 12 s.
            (15_010, Fault::Restore { node: 1, down_ms: 20 }),
        ];
        std::fs::write(&faults, serde_json::to_string(&schedule).unwrap()).unwrap();
        let report = run_in_subprocess(1, &[("SIM_SCHEDULE", &faults), ("SIM_TRACE", &trace)]);
        assert!(report.violations.is_empty(), "{report:#?}");
        assert!(report.coverage[sometimes::DISK_RESTORED] > 0, "{report:#?}");
        let trace = std::fs::read_to_string(&trace).unwrap();
        let is_detection =
            |line: &str| line.contains("n1 exited: ") && line.contains("its data is an older copy");
        assert!(
            trace.lines().any(is_detection),
            "stale data was not detected with a member slow from {slow_from_ms} ms"
        );
    }
}

/// Searches for the smallest set of faults with which a seed still fails.
#[test]
fn shrink() {
    let (Some(seed), Some(_)) = (env_number("SIM_SEED"), env_number("SIM_SHRINK")) else { return };
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("schedule");
    let fails = |schedule: &Schedule| {
        std::fs::write(&path, serde_json::to_string(schedule).unwrap()).unwrap();
        let report = run_in_subprocess(seed, &[("SIM_SCHEDULE", &path)]);
        println!("{} faults: {} violations", schedule.len(), report.violations.len());
        !report.violations.is_empty()
    };
    let full = faults::generate(seed, node_count(seed), FAULT_PHASE_MS);
    assert!(fails(&full), "seed {seed} does not fail");
    let minimal = faults::shrink(full, fails);
    println!(
        "seed {seed} fails with these faults:\n{}",
        serde_json::to_string_pretty(&minimal).unwrap()
    );
}
