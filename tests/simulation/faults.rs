//! What goes wrong in a run, and when: plain data, drawn from the seed, printed as JSON, replayed
//! and shrunk.

use crate::common::check::{Line, Outcome};
use crate::common::fault_disk::Xorshift;
use crate::disk::Corruption;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A fault. Nodes are numbers from 0; in links the number after the last node is the clients' machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
pub enum Fault {
    /// The process is killed, and started again.
    Kill { node: usize, down_ms: u64 },
    /// The process is told to end, does so in order, and is started again.
    Restart { node: usize },
    /// The power fails during one of the next disk operations: `operations` says which.
    PowerLoss { node: usize, operations: u64, tear_seed: u64, down_ms: u64 },
    /// Wall time jumps.
    ClockStep { node: usize, by_ms: i64 },
    /// The clock runs fast or slow, within the bound.
    ClockRate { node: usize, fast_ppm: i64 },
    /// No message comes through, in both directions or in one.
    Partition { from: usize, to: usize, is_one_way: bool, ms: u64 },
    /// Messages are held back, and then delivered all at once.
    Hold { from: usize, to: usize, ms: u64 },
    /// `per_mille` messages in a thousand break the link for a while; connections over it go silent.
    Loss { from: usize, to: usize, per_mille: u64, ms: u64 },
    /// Messages take longer.
    Delay { from: usize, to: usize, max_ms: u64, ms: u64 },
    /// fsync fails: the process must end, and what was not synced is kept, lost or torn. With an even `tear_seed` the
    /// machine runs on, and its cache still shows what was lost.
    FailSync { node: usize, tear_seed: u64, down_ms: u64 },
    /// Writes fail.
    FailWrites { node: usize, tear_seed: u64, down_ms: u64 },
    /// The disk has only so many bytes left. With none, another program also takes every byte that comes free.
    DiskFull { node: usize, free_bytes: u64, ms: u64 },
    /// fsync takes about so long.
    SlowSync { node: usize, sync_ms: u64, ms: u64 },
    /// The machine stands still: nothing goes in or out, nothing is written.
    Pause { node: usize, ms: u64 },
    /// A stored row is damaged; `is_offline`: while the process is stopped in order and started again.
    CorruptRow { node: usize, selector: u64, corruption: Corruption, is_offline: bool },
    /// The next `count` reads fail, and later ones succeed again.
    FailReads { node: usize, count: u64 },
    /// The disk is empty after a restart.
    Wipe { node: usize, down_ms: u64 },
    /// An older copy of the disk is restored.
    Restore { node: usize, down_ms: u64 },
    /// Two processes are gone at once, for longer than other nodes believe their last answers.
    KillTwo { nodes: [usize; 2], down_ms: u64 },
    /// Two disks are empty after a restart.
    WipeTwo { nodes: [usize; 2], down_ms: u64 },
}

/// When, in ms of simulated time, and what.
pub type Schedule = Vec<(u64, Fault)>;

/// All kinds. The last ones destroy what a node has promised, or strike two nodes at once: they need other
/// nodes that go on.
const KINDS: [&str; 20] = [
    "kill",
    "restart",
    "power_loss",
    "clock_step",
    "clock_rate",
    "partition",
    "hold",
    "loss",
    "delay",
    "fail_sync",
    "fail_writes",
    "disk_full",
    "slow_sync",
    "pause",
    "corrupt_row",
    "fail_reads",
    "wipe",
    "restore",
    "kill_two",
    "wipe_two",
];
const SINGLE_NODE_KINDS: usize = 15;
const THREE_NODE_KINDS: usize = 18;
/// The least mean time between two times that two nodes are away, in ms.
const KILL_TWO_INTERVAL_MIN_MS: f64 = 15_000.0;
/// The mean time between attempts to destroy two disks, in ms. In most cases the cluster may not lose two.
const WIPE_TWO_INTERVAL_MS: f64 = 5_000.0;

/// The kinds that can happen among `nodes` nodes.
pub fn kinds(nodes: usize) -> Vec<&'static str> {
    let count = match nodes {
        5.. => KINDS.len(),
        3.. => THREE_NODE_KINDS,
        _ => SINGLE_NODE_KINDS,
    };
    KINDS[..count].to_vec()
}

impl Fault {
    pub fn kind(&self) -> String {
        let value = serde_json::to_value(self).unwrap();
        value["kind"].as_str().unwrap().to_owned()
    }

    /// Whether it disturbs messages between nodes.
    pub fn is_network_fault(&self) -> bool {
        matches!(
            self,
            Self::Partition { .. }
                | Self::Hold { .. }
                | Self::Loss { .. }
                | Self::Delay { .. }
                | Self::Pause { .. }
        )
    }
}

/// First faults come after the clients' queues are made.
const FIRST_FAULT_MS: u64 = 2_000;

/// Whether one of three nodes is away for so long that it is put to rest, and another one goes away as soon
/// as the first is back. Every sixteenth seed.
pub fn has_exclusion(seed: u64) -> bool {
    seed % 16 == 11
}

/// When the first node is back, in ms, and for how long the other one is away then.
const REJOIN_MS: u64 = 21_500;
const SECOND_DOWN_MS: u64 = 6_000;

fn exclusion_schedule(rng: &mut Xorshift) -> Schedule {
    let node = rng.below(3) as usize;
    let second_node = (node + 1 + rng.below(2) as usize) % 3;
    let second_kill_ms = REJOIN_MS + rng.below(3_000);
    let down_ms = REJOIN_MS - FIRST_FAULT_MS;
    vec![
        (FIRST_FAULT_MS, Fault::Kill { node, down_ms }),
        (second_kill_ms, Fault::Kill { node: second_node, down_ms: SECOND_DOWN_MS }),
        (second_kill_ms + SECOND_DOWN_MS + 500, Fault::Restart { node }),
    ]
}

/// How many operations succeeded while one node was away and another one still copied what it had missed.
pub fn count_successes_during_rejoin(
    schedule: &Schedule,
    catch_up_ms: &[u64],
    history: &[Line],
) -> u64 {
    let outages = schedule.iter().filter_map(|(at_ms, fault)| match fault {
        Fault::Kill { down_ms, .. } => Some(*at_ms + 500..*at_ms + down_ms),
        _ => None,
    });
    let outages: Vec<_> = outages.collect();
    let is_success = |line: &&Line| matches!(line.outcome, Outcome::Stored | Outcome::Done);
    let completions = history.iter().filter(is_success).filter_map(|line| line.returned_ns);
    let is_in_window = |at_ms: &u64| {
        let is_catching_up =
            catch_up_ms.iter().any(|seen_ms| (*seen_ms..seen_ms + 1_000).contains(at_ms));
        is_catching_up && outages.iter().any(|outages| outages.contains(at_ms))
    };
    completions.map(|at_ns| at_ns / 1_000_000).filter(is_in_window).count() as u64
}

/// Each kind of fault is on with p = 1/2, at a rate of its own between one in 30 s and one in 2 s.
pub fn generate(seed: u64, nodes: usize, until_ms: u64) -> Schedule {
    let mut rng = Xorshift::new(seed ^ 0x5eed_fa17);
    if has_exclusion(seed) && nodes == 3 {
        return exclusion_schedule(&mut rng);
    }
    // A generator of its own, so that the seeds which once failed keep their other faults.
    let mut read_rng = Xorshift::new(seed ^ 0xbad_4ead);
    loop {
        let mut schedule = Schedule::new();
        for kind in kinds(nodes) {
            let rng = if kind == "fail_reads" { &mut read_rng } else { &mut rng };
            // Few clusters are large enough to lose two nodes, so these kinds are always on there.
            let hits_two_nodes = matches!(kind, "kill_two" | "wipe_two");
            if rng.below(2) == 0 && !hits_two_nodes {
                continue;
            }
            let rate_ln = rng.below(1_000) as f64 / 1_000.0 * 15f64.ln();
            let mean_ms = match kind {
                "kill_two" => (30_000.0 / rate_ln.exp()).max(KILL_TWO_INTERVAL_MIN_MS),
                "wipe_two" => WIPE_TWO_INTERVAL_MS,
                _ => 30_000.0 / rate_ln.exp(),
            };
            let mut at_ms = FIRST_FAULT_MS as f64;
            loop {
                let uniform = (rng.below(1_000_000) + 1) as f64 / 1_000_001.0;
                at_ms -= uniform.ln() * mean_ms;
                if at_ms as u64 >= until_ms {
                    break;
                }
                schedule.push((at_ms as u64, random_fault(kind, rng, seed, nodes)));
            }
        }
        schedule.sort_by_key(|(at_ms, _)| *at_ms);
        if schedule.len() >= 3 {
            return schedule;
        }
    }
}

fn random_fault(kind: &str, rng: &mut Xorshift, seed: u64, nodes: usize) -> Fault {
    let node = rng.below(nodes as u64) as usize;
    let down_ms = 20 + rng.below(3_000);
    let ms = 50 + rng.below(4_000);
    let tear_seed = rng.next();
    // A link has at least one node; the other end may be the clients' machine.
    let to = (node + 1 + rng.below(nodes as u64) as usize) % (nodes + 1);
    // Faults that destroy one disk strike the same machine in all of a run, and the first only if it is alone.
    let victim = (1 + (seed / 4) as usize % (nodes - 1).max(1)) % nodes;
    let (from, to) = if rng.below(2) == 0 { (node, to) } else { (to, node) };
    match kind {
        "kill" => Fault::Kill { node, down_ms },
        "restart" => Fault::Restart { node },
        "power_loss" => {
            Fault::PowerLoss { node, operations: 1 + rng.below(60), tear_seed, down_ms }
        }
        "clock_step" => {
            let max_step_ms = [500, 60_000, 86_400_000, 3 * 31_536_000_000][rng.below(4) as usize];
            Fault::ClockStep { node, by_ms: rng.below(2 * max_step_ms) as i64 - max_step_ms as i64 }
        }
        "clock_rate" => Fault::ClockRate { node, fast_ppm: rng.below(30_001) as i64 - 15_000 },
        "partition" => Fault::Partition { from, to, is_one_way: rng.below(2) == 0, ms },
        "hold" => Fault::Hold { from, to, ms },
        "loss" => Fault::Loss { from, to, per_mille: 1 + rng.below(100), ms },
        "delay" => Fault::Delay { from, to, max_ms: 20 + rng.below(2_000), ms },
        "fail_sync" => Fault::FailSync { node, tear_seed, down_ms },
        "fail_writes" => Fault::FailWrites { node, tear_seed, down_ms },
        "disk_full" => {
            let free_bytes = [rng.below(64 << 10), 64 << 20, 0, 0][rng.below(4) as usize];
            Fault::DiskFull { node, free_bytes, ms }
        }
        "slow_sync" => Fault::SlowSync { node, sync_ms: 20 + rng.below(1_500), ms },
        "pause" => Fault::Pause { node, ms },
        "corrupt_row" => {
            let selector = rng.next();
            let corruption = match (selector >> 32) % 5 {
                0 | 1 => Corruption::FlippedBit,
                2 | 3 => Corruption::BadSector,
                _ => Corruption::ZeroedPage,
            };
            Fault::CorruptRow {
                node: victim,
                selector,
                corruption,
                is_offline: !selector.is_multiple_of(3),
            }
        }
        // The store tries a page three times, so some of these are hidden by retries and some are not.
        "fail_reads" => Fault::FailReads { node: victim, count: 1 + rng.below(6) },
        "wipe" => Fault::Wipe { node: victim, down_ms },
        "restore" => Fault::Restore { node: victim, down_ms },
        "kill_two" => {
            let unknown = (node + 1 + rng.below(nodes as u64 - 1) as usize) % nodes;
            Fault::KillTwo { nodes: [node, unknown], down_ms: 8_000 + rng.below(8_000) }
        }
        "wipe_two" => {
            let unknown = (victim + 1 + rng.below(nodes as u64 - 1) as usize) % nodes;
            Fault::WipeTwo { nodes: [victim, unknown], down_ms }
        }
        unknown => panic!("unknown fault kind: {unknown}"),
    }
}

/// How often each kind is in a schedule.
pub fn count_by_kind(schedule: &Schedule) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for (_, fault) in schedule {
        *counts.entry(fault.kind()).or_default() += 1;
    }
    counts
}

/// The smallest schedule found that still fails: first whole kinds are dropped, then halves,
/// quarters and so on of what is left.
pub fn shrink(schedule: Schedule, fails: impl Fn(&Schedule) -> bool) -> Schedule {
    let mut smallest = schedule;
    for kind in KINDS {
        let candidate: Schedule =
            smallest.iter().filter(|(_, f)| f.kind() != kind).cloned().collect();
        if candidate.len() < smallest.len() && fails(&candidate) {
            smallest = candidate;
        }
    }
    let mut chunk = smallest.len().div_ceil(2);
    while chunk > 0 {
        let mut start = 0;
        while start < smallest.len() {
            let mut candidate = smallest.clone();
            candidate.drain(start..(start + chunk).min(smallest.len()));
            if fails(&candidate) { smallest = candidate } else { start += chunk }
        }
        chunk /= 2;
    }
    smallest
}
