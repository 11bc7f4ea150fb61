//! Whole nodes in one process and one thread: network, disk, clocks and entropy come from a seed, so a seed
//! determines a run. Faults strike while clients work. Then all faults end, queues must run empty, and the
//! laws of `common::check::laws` judge what clients saw.
//!
//! `cargo test --release --test sim` runs `SIM_SEEDS` seeds from `SIM_FIRST` on, each in a process of its
//! own: `tokio` counts its seeds by process. `SIM_SEED=7 cargo test --release --test sim -- --exact one_seed
//! --nocapture` runs one; `SIM_TRACE=FILE` writes its trace, `SIM_SCHEDULE=FILE` takes the faults from a file
//! as JSON. `SIM_SEED=7 SIM_SHRINK=1 cargo test --release --test sim -- --exact shrink --nocapture` looks for
//! the fewest faults with which the seed still fails.
#![allow(clippy::unwrap_used)]

mod availability;
mod checkers;
mod clock;
mod cluster;
#[path = "../common/mod.rs"]
mod common;
mod coverage;
mod deaths;
mod disk;
mod faults;
mod finale;
mod keepers;
mod link;
mod log;
mod losses;
mod names;
mod net;
mod operator;
mod rng;
mod scenarios;
mod sometimes;
mod spares;
mod spawn;
mod topics;
mod workload;

use cluster::{CLIENTS, Cluster};
use common::check::laws::{self, Counts, Terms};
use faults::{Fault, Schedule};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use workload::{DRAIN, Shared};

/// The allocator of the product.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// When the faults end.
const FAULTS_MS: u64 = 30_000;
const LATENCY_MAX_MS: u64 = 12;
const TICK: Duration = Duration::from_millis(2);
/// The seeds of the slow tier. That many must reach every fault and every coverage point.
const SEEDS: u64 = 200;
/// The seeds of the fast tier, where an unoptimized seed takes half a minute.
const SAMPLE_SEEDS: u64 = 2;
/// A run that takes longer than this hangs, and is ended. CI runs seeds at a low priority beside other tests.
const RUN_SECONDS: u64 = 600;
const MARK: &str = "SIM-REPORT ";

/// The results of one run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Report {
    seed: u64,
    wrong: Vec<String>,
    simulated_ms: u64,
    real_ms: u64,
    operations: u64,
    starts: u64,
    lines: usize,
    sent: usize,
    delivered: usize,
    acked: usize,
    /// Lines of queues that lost messages: the laws ask less of these.
    lacking: usize,
    recovered: usize,
    duplicated: usize,
    holds: usize,
    /// Operations on names whose outcome says something, and on rights.
    named: usize,
    used: usize,
    /// Names with too many operations to be ordered.
    undecided: usize,
    faults: BTreeMap<String, u64>,
    /// How often each point was reached that a night of runs has to reach.
    sometimes: BTreeMap<String, u64>,
}

/// Collects the panics of the product and of the test: a panic in a task would otherwise go unseen.
fn watch_panics() -> Arc<Mutex<Vec<String>>> {
    let panics: Arc<Mutex<Vec<String>>> = Arc::default();
    let seen = panics.clone();
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // redb's panics on a dead disk are caught by the store's writer.
        if !panic.location().is_some_and(|at| at.file().contains("/redb-")) {
            seen.lock().unwrap().push(format!("panic: {panic}"));
            before(panic);
        }
    }));
    panics
}

/// How many nodes a run has. Mostly three, which replicate everything; one in every fourth seed, four in
/// every eighth, and five in every eighth, where any two may be lost. Or as many as [`sizes`] needs, or
/// `SIM_NODES`.
fn nodes(seed: u64) -> usize {
    let drawn = match seed % 8 {
        _ if !sizes(seed).is_empty() => 5,
        0 | 4 => 1,
        5 => 4,
        7 => 5,
        _ => 3,
    };
    number("SIM_NODES").unwrap_or(drawn) as usize
}

/// The numbers of members that the cluster is to have, one after the other: in every sixteenth seed, and in
/// each with `SIM_RESIZE=1`. Empty: as many members as there are nodes.
fn sizes(seed: u64) -> &'static [usize] {
    if seed % 16 == 9 || number("SIM_RESIZE").is_some() { &[3, 5, 3, 1] } else { &[] }
}

/// How many of the nodes found the cluster; the others join while clients work. Or `SIM_BORN`.
fn born(seed: u64, nodes: usize) -> usize {
    let drawn = match seed % 8 {
        _ if !sizes(seed).is_empty() => 1,
        2 => 1,
        6 => 2,
        _ => nodes,
    };
    number("SIM_BORN").map_or(drawn, |born| born as usize).min(nodes)
}

/// Whether a majority of the clocks stays right, as in three seeds of four. Only then do the laws about time apply.
/// In the other seeds the clocks start minutes apart, and any of them may step by years.
fn has_good_clocks(seed: u64) -> bool {
    (seed / 16 + seed) % 4 != 3
}

/// The network and the time of a run.
fn world(seed: u64) -> turmoil::Sim<'static> {
    turmoil::Builder::new()
        .rng_seed(seed)
        .epoch(std::time::UNIX_EPOCH)
        .tick_duration(TICK)
        .min_message_latency(Duration::from_micros(200))
        .max_message_latency(Duration::from_millis(LATENCY_MAX_MS))
        .simulation_duration(Duration::from_millis(FAULTS_MS) + 3 * DRAIN)
        .tcp_capacity(4_096)
        .enable_random_order()
        .build()
}

fn run(seed: u64, schedule: &Schedule) -> Report {
    let panics = watch_panics();
    let began = Instant::now();
    let shared = Rc::new(Shared { live: number("SIM_LIVE").is_some(), ..Shared::default() });
    shared.has_good_clocks.set(has_good_clocks(seed));
    let mut sim = world(seed);
    let cluster = Cluster::new(seed, (nodes(seed), born(seed, nodes(seed))), shared.clone());
    cluster.enter(&mut sim);
    let clients = workload::clients(shared.clone(), seed, nodes(seed), sizes(seed));
    let finale = finale::run(shared.clone(), seed, nodes(seed));
    sim.client(CLIENTS, async move {
        clients.await;
        if finale::is_due(seed) {
            finale.await;
        }
        Ok(())
    });
    let mut next = 0;
    let mut wrong = Vec::new();
    loop {
        let now_ms = sim.elapsed().as_millis() as u64;
        while next < schedule.len() && schedule[next].0 <= now_ms {
            cluster.strike(&mut sim, &schedule[next].1);
            next += 1;
        }
        if now_ms >= FAULTS_MS && !shared.healed.get() {
            cluster.heal(&mut sim);
        }
        cluster.tend(&mut sim);
        match sim.step() {
            Ok(false) => {}
            Ok(true) => break,
            Err(error) => {
                wrong.push(format!("the run failed: {error}"));
                break;
            }
        }
    }
    let terms = Terms { early_per_mille: 0, drain_ns: DRAIN.as_nanos() as u64 };
    let mut history = shared.history.borrow().clone();
    history = deaths::as_one(history, &shared);
    history.extend(shared.topics.borrow().sends());
    if !has_good_clocks(seed) {
        // A clock step may end a deduplication window between a send and its retry.
        history.iter_mut().for_each(|line| line.key = None);
    }
    let lost = shared.lost.borrow();
    // The scenarios promise nothing after a majority of disks was lost.
    wrong.extend(shared.violations.take().into_iter().filter(|_| lost.is_empty()));
    let lacking = history.extract_if(.., |line| losses::may_lack(line, &lost)).collect::<Vec<_>>();
    wrong.extend(losses::wrong(&lacking, terms));
    let findings = laws::judge(&history, terms);
    for (law, messages) in findings.wrong() {
        wrong.push(format!("{law}: {messages:?}"));
        for line in history.iter().filter(|line| messages.contains(&line.message)).take(40) {
            println!("  {}", serde_json::to_string(line).unwrap());
        }
    }
    let seen = shared.names.borrow();
    wrong.extend(names::wrong(&seen));
    wrong.extend(keepers::wrong(&shared.keepers.borrow()));
    let mut sometimes = sometimes::points(&history, &shared.seen.borrow());
    for (point, times) in names::points(&seen) {
        *sometimes.entry(point.to_owned()).or_default() += times as u64;
    }
    *sometimes.entry(sometimes::WITHOUT_TWO.to_owned()).or_default() +=
        names::without_two(&seen, &shared.two_away.borrow());
    let returned = sometimes.entry(sometimes::RETURNED.to_owned()).or_default();
    *returned += faults::went_on(schedule, &shared.returning.borrow(), &history);
    wrong.extend(panics.lock().unwrap().drain(..));
    let trace = shared.trace.borrow();
    if let Ok(path) = std::env::var("SIM_TRACE") {
        std::fs::write(path, trace.join("\n") + "\n").unwrap();
    }
    if let Ok(path) = std::env::var("SIM_HISTORY") {
        let text = |line| serde_json::to_string(line).unwrap() + "\n";
        std::fs::write(path, history.iter().map(text).collect::<String>()).unwrap();
    }
    let Counts { sent, delivered, acked, recovered, duplicated, holds } = findings.counts;
    Report {
        seed,
        wrong,
        simulated_ms: sim.elapsed().as_millis() as u64,
        real_ms: began.elapsed().as_millis() as u64,
        operations: shared.operations.get(),
        starts: cluster.starts.get(),
        lines: trace.len(),
        sent,
        delivered,
        acked,
        lacking: lacking.len(),
        recovered,
        duplicated,
        holds,
        faults: faults::count(schedule),
        sometimes,
        named: seen.calls.len(),
        used: seen.rights.len(),
        undecided: names::undecided(&seen),
    }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

/// Runs the seed that the environment names, on a new thread, which has asked for no entropy yet.
#[test]
fn one_seed() {
    let Some(seed) = number("SIM_SEED") else { return };
    let schedule = match std::env::var("SIM_SCHEDULE") {
        Ok(path) => serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap(),
        Err(_) => faults::draw(seed, nodes(seed), FAULTS_MS),
    };
    if number("SIM_QUIET").is_none() {
        println!("{}", serde_json::to_string(&schedule).unwrap());
    }
    log::begin();
    let work = move || {
        rng::seed_thread(seed);
        run(seed, &schedule)
    };
    let report = std::thread::spawn(work).join().unwrap();
    println!("{MARK}{}", serde_json::to_string(&report).unwrap());
    assert!(report.wrong.is_empty(), "seed {seed}: {:#?}", report.wrong);
}

/// Runs a seed in a process of its own.
fn apart(seed: u64, more: &[(&str, &Path)]) -> Report {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "one_seed", "--nocapture"]);
    command.env("SIM_SEED", seed.to_string()).env("SIM_QUIET", "1").stdin(Stdio::null());
    command.envs(more.iter().map(|(name, value)| (name, value.as_os_str())));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let id = child.id();
    // The threads that read the pipes must not wait for ever: the watchdog ends a child that hangs.
    let (done, waits) = std::sync::mpsc::channel::<()>();
    let stdout = child.stdout.take().unwrap();
    let stderr = child.stderr.take().unwrap();
    let read = |mut pipe: Box<dyn std::io::Read + Send>| {
        std::thread::spawn(move || {
            let mut text = Vec::new();
            let _ = pipe.read_to_end(&mut text);
            String::from_utf8_lossy(&text).into_owned()
        })
    };
    let (out, err) = (read(Box::new(stdout)), read(Box::new(stderr)));
    let watchdog = std::thread::spawn(move || {
        let limit = Duration::from_secs(RUN_SECONDS);
        if waits.recv_timeout(limit) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
            let _ = child.kill();
        }
        child.wait().unwrap()
    });
    let (out, err) = (out.join().unwrap(), err.join().unwrap());
    drop(done);
    let status = watchdog.join().unwrap();
    let report = out.lines().find_map(|line| line.split_once(MARK).map(|(_, report)| report));
    match report {
        Some(report) => {
            let report: Report = serde_json::from_str(report).unwrap();
            if !report.wrong.is_empty() {
                println!("{out}");
            }
            report
        }
        None => {
            let wrong = format!("process {id} ended without a report: {status}\n{out}\n{err}");
            Report { seed, wrong: vec![wrong], ..Report::default() }
        }
    }
}

#[test]
fn seeds() {
    if number("SIM_SEED").is_some() {
        return;
    }
    let default = if cfg!(debug_assertions) { SAMPLE_SEEDS } else { SEEDS };
    let (count, first) = (number("SIM_SEEDS").unwrap_or(default), number("SIM_FIRST").unwrap_or(1));
    let next = AtomicU64::new(first);
    let reports = Mutex::new(Vec::new());
    let began = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::SeqCst);
                    if seed >= first + count {
                        return;
                    }
                    let report = apart(seed, &[]);
                    reports.lock().unwrap().push(report);
                }
            });
        }
    });
    let reports = reports.into_inner().unwrap();
    let sum = |of: fn(&Report) -> u64| reports.iter().map(of).sum::<u64>();
    let mut kinds: BTreeMap<String, u64> =
        faults::kinds(5).into_iter().map(|kind| (kind.to_owned(), 0)).collect();
    for (kind, times) in reports.iter().flat_map(|report| &report.faults) {
        *kinds.entry(kind.clone()).or_default() += times;
    }
    let (simulated, cpu) = (sum(|r| r.simulated_ms), sum(|r| r.real_ms).max(1));
    println!(
        "simulation: {count} seeds, {} s simulated in {} s, {}x per core, {} operations, {} starts",
        simulated / 1_000,
        began.elapsed().as_secs(),
        simulated / cpu,
        sum(|r| r.operations),
        sum(|r| r.starts),
    );
    println!(
        "  {} sent, {} deliveries, {} acked, {} of unknown outcome that came, {} doubled without a \
         key, {} holds",
        sum(|r| r.sent as u64),
        sum(|r| r.delivered as u64),
        sum(|r| r.acked as u64),
        sum(|r| r.recovered as u64),
        sum(|r| r.duplicated as u64),
        sum(|r| r.holds as u64),
    );
    println!(
        "  {} operations on names, {} names undecided, {} uses of rights",
        sum(|r| r.named as u64),
        sum(|r| r.undecided as u64),
        sum(|r| r.used as u64),
    );
    println!("  faults: {kinds:?}");
    let mut points = sometimes::none();
    for (point, times) in reports.iter().flat_map(|report| &report.sometimes) {
        *points.entry(point.clone()).or_default() += times;
    }
    for (point, times) in &points {
        println!("  {times:>8} {point}");
    }
    let failed: Vec<_> = reports.iter().filter(|report| !report.wrong.is_empty()).collect();
    for report in &failed {
        println!("seed {}: {:#?}", report.seed, report.wrong);
    }
    let names: Vec<u64> = failed.iter().map(|report| report.seed).collect();
    assert!(failed.is_empty(), "seeds that failed: {names:?}");
    let tame = |report: &Report| {
        report.operations < 300
            || report.faults.values().sum::<u64>() < 3
            || report.acked + report.lacking == 0
    };
    let tame: Vec<u64> = reports.iter().filter(|r| tame(r)).map(|r| r.seed).collect();
    assert!(tame.is_empty(), "too tame: {tame:?}");
    let counted = [sum(|r| r.holds as u64), sum(|r| r.recovered as u64), simulated];
    assert!(count < SEEDS || counted.iter().all(|count| *count > 0), "{counted:?}");
    assert!(count < SEEDS || kinds.values().all(|times| *times > 0), "{kinds:?}");
    assert!(count < SEEDS || points.values().all(|times| *times > 0), "{points:?}");
}

/// Seeds beyond the usual ones, which met rare failures: a purge that only one replica applied (331), a keyed
/// publish at a node with an outdated layout (459), a change that waits for members that are lost (1415), and a
/// folder from before its node joined (1613).
#[test]
#[cfg_attr(debug_assertions, ignore = "slow")]
fn seeds_that_once_failed() {
    if number("SIM_SEED").is_some() {
        return;
    }
    for seed in [331, 459, 1_415, 1_613] {
        let report = apart(seed, &[]);
        assert!(report.wrong.is_empty(), "{report:#?}");
    }
}

/// A seed determines a run: the same seed gives the same trace, line by line, and another seed another trace.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow")]
fn meta() {
    if number("SIM_SEED").is_some() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let trace = |seed: u64, name: &str| {
        let path = folder.path().join(name);
        apart(seed, &[("SIM_TRACE", &path)]);
        std::fs::read_to_string(path).unwrap()
    };
    let (first, again, other) = (trace(3, "a"), trace(3, "b"), trace(4, "c"));
    assert!(first.lines().count() >= 1_000, "{} lines", first.lines().count());
    if let Some((at, (a, b))) =
        first.lines().zip(again.lines()).enumerate().find(|(_, (a, b))| a != b)
    {
        panic!("line {at} differs:\n  {a}\n  {b}");
    }
    assert_eq!(first.len(), again.len());
    assert_ne!(first, other);
    println!("meta: {} lines twice the same", first.lines().count());
}

/// An older copy of a folder is detected although one member is slow to commit: the slow member does not keep
/// the others from learning in time how far the node had come.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow")]
fn r4_a_slow_member_hides_no_older_copy() {
    if number("SIM_SEED").is_some() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let (faults, trace) = (folder.path().join("faults"), folder.path().join("trace"));
    // A node reports once a second how far it has come. With one of these start times, its last report before
    // the copy is made goes out when the other member is already slow.
    for slow_from_ms in [10_600, 10_900, 11_200] {
        let schedule: Schedule = vec![
            (slow_from_ms, Fault::SlowSync { node: 2, sync_ms: 20_000, ms: 5_000 }),
            // What was on the disk at 12 s.
            (15_010, Fault::Restore { node: 1, down_ms: 20 }),
        ];
        std::fs::write(&faults, serde_json::to_string(&schedule).unwrap()).unwrap();
        let report = apart(1, &[("SIM_SCHEDULE", &faults), ("SIM_TRACE", &trace)]);
        assert!(report.wrong.is_empty(), "{report:#?}");
        let trace = std::fs::read_to_string(&trace).unwrap();
        let found = "n1 ended: the data is an older copy";
        assert!(trace.contains(found), "unseen, when slow from {slow_from_ms} ms on");
    }
}

/// Looks for the fewest faults with which a seed still fails.
#[test]
fn shrink() {
    let (Some(seed), Some(_)) = (number("SIM_SEED"), number("SIM_SHRINK")) else { return };
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("schedule");
    let fails = |schedule: &Schedule| {
        std::fs::write(&path, serde_json::to_string(schedule).unwrap()).unwrap();
        let report = apart(seed, &[("SIM_SCHEDULE", &path)]);
        println!("{} faults: {}", schedule.len(), report.wrong.len());
        !report.wrong.is_empty()
    };
    let all = faults::draw(seed, nodes(seed), FAULTS_MS);
    assert!(fails(&all), "seed {seed} does not fail");
    let left = faults::shrink(all, fails);
    println!("seed {seed} fails with these:\n{}", serde_json::to_string_pretty(&left).unwrap());
}
