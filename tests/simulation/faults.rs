//! What goes wrong in a run, and when: plain data, drawn from the seed, printed as JSON, replayed
//! and shrunk.

use crate::common::check::{Line, Outcome};
use crate::common::fault_disk::Xorshift;
use crate::disk::Damage;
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
    PowerLoss { node: usize, operations: u64, fate: u64, down_ms: u64 },
    /// Wall time jumps.
    ClockStep { node: usize, by_ms: i64 },
    /// The clock runs fast or slow, within the bound.
    ClockRate { node: usize, fast_ppm: i64 },
    /// No message comes through, in both directions or in one.
    Partition { from: usize, to: usize, one_way: bool, ms: u64 },
    /// Messages are held back, and then delivered all at once.
    Hold { from: usize, to: usize, ms: u64 },
    /// `per_mille` messages in a thousand break the link for a while; connections over it go silent.
    Loss { from: usize, to: usize, per_mille: u64, ms: u64 },
    /// Messages take longer.
    Delay { from: usize, to: usize, max_ms: u64, ms: u64 },
    /// fsync fails: the process must end, and what was not synced is kept, lost or torn. With an even `fate` the
    /// machine runs on, and its cache still shows what was lost.
    FailSync { node: usize, fate: u64, down_ms: u64 },
    /// Writes fail.
    FailWrites { node: usize, fate: u64, down_ms: u64 },
    /// The disk has only so many bytes left. With none, another program also takes every byte that comes free.
    DiskFull { node: usize, spare_bytes: u64, ms: u64 },
    /// fsync takes about so long.
    SlowSync { node: usize, sync_ms: u64, ms: u64 },
    /// The machine stands still: nothing goes in or out, nothing is written.
    Pause { node: usize, ms: u64 },
    /// A stored row is damaged; `at_rest`: while the process is stopped in order and started again.
    Damage { node: usize, place: u64, damage: Damage, at_rest: bool },
    /// The next `count` reads fail, and later ones succeed again.
    FailReads { node: usize, count: u64 },
    /// The disk is empty after a restart.
    Wipe { node: usize, down_ms: u64 },
    /// An older copy of the disk is restored.
    Restore { node: usize, down_ms: u64 },
    /// Two processes are gone at once, for longer than other nodes believe their last answers.
    TwoAway { nodes: [usize; 2], down_ms: u64 },
    /// Two disks are empty after a restart.
    LoseTwo { nodes: [usize; 2], down_ms: u64 },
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
    "damage",
    "fail_reads",
    "wipe",
    "restore",
    "two_away",
    "lose_two",
];
const KINDS_OF_ONE: usize = 15;
const KINDS_OF_THREE: usize = 18;
/// The least mean time between two times that two nodes are away, in ms.
const AWAY_MS: f64 = 15_000.0;
/// The mean time between attempts to destroy two disks, in ms. In most cases the cluster may not lose two.
const LOSE_MS: f64 = 5_000.0;

/// The kinds that can happen among `nodes` nodes.
pub fn kinds(nodes: usize) -> Vec<&'static str> {
    let count = match nodes {
        5.. => KINDS.len(),
        3.. => KINDS_OF_THREE,
        _ => KINDS_OF_ONE,
    };
    KINDS[..count].to_vec()
}

impl Fault {
    pub fn kind(&self) -> String {
        let value = serde_json::to_value(self).unwrap();
        value["kind"].as_str().unwrap().to_owned()
    }

    /// Whether it disturbs messages between nodes.
    pub fn is_of_network(&self) -> bool {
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
const FIRST_MS: u64 = 2_000;

/// Whether one of three nodes is away for so long that it is put to rest, and another one goes away as soon
/// as the first is back. Every sixteenth seed.
pub fn has_rest(seed: u64) -> bool {
    seed % 16 == 11
}

/// When the first node is back, in ms, and for how long the other one is away then.
const BACK_MS: u64 = 21_500;
const OTHER_AWAY_MS: u64 = 6_000;

fn with_rest(random: &mut Xorshift) -> Schedule {
    let node = random.below(3) as usize;
    let other = (node + 1 + random.below(2) as usize) % 3;
    let goes_ms = BACK_MS + random.below(3_000);
    let down_ms = BACK_MS - FIRST_MS;
    vec![
        (FIRST_MS, Fault::Kill { node, down_ms }),
        (goes_ms, Fault::Kill { node: other, down_ms: OTHER_AWAY_MS }),
        (goes_ms + OTHER_AWAY_MS + 500, Fault::Restart { node }),
    ]
}

/// How many operations succeeded while one node was away and another one still copied what it had missed.
pub fn went_on(schedule: &Schedule, copying_ms: &[u64], history: &[Line]) -> u64 {
    let away = schedule.iter().filter_map(|(at_ms, fault)| match fault {
        Fault::Kill { down_ms, .. } => Some(*at_ms + 500..*at_ms + down_ms),
        _ => None,
    });
    let away: Vec<_> = away.collect();
    let is_done = |line: &&Line| matches!(line.outcome, Outcome::Stored | Outcome::Done);
    let ended = history.iter().filter(is_done).filter_map(|line| line.returned_ns);
    let is_meant = |at_ms: &u64| {
        let copies = copying_ms.iter().any(|seen_ms| (*seen_ms..seen_ms + 1_000).contains(at_ms));
        copies && away.iter().any(|away| away.contains(at_ms))
    };
    ended.map(|at_ns| at_ns / 1_000_000).filter(is_meant).count() as u64
}

/// Each kind of fault is on with p = 1/2, at a rate of its own between one in 30 s and one in 2 s.
pub fn draw(seed: u64, nodes: usize, until_ms: u64) -> Schedule {
    let mut random = Xorshift::new(seed ^ 0x5eed_fa17);
    if has_rest(seed) && nodes == 3 {
        return with_rest(&mut random);
    }
    // A generator of its own, so that the seeds which once failed keep their other faults.
    let mut for_reads = Xorshift::new(seed ^ 0xbad_4ead);
    loop {
        let mut schedule = Schedule::new();
        for kind in kinds(nodes) {
            let random = if kind == "fail_reads" { &mut for_reads } else { &mut random };
            // Few clusters are large enough to lose two nodes, so these kinds are always on there.
            let takes_two = matches!(kind, "two_away" | "lose_two");
            if random.below(2) == 0 && !takes_two {
                continue;
            }
            let rate_ln = random.below(1_000) as f64 / 1_000.0 * 15f64.ln();
            let mean_ms = match kind {
                "two_away" => (30_000.0 / rate_ln.exp()).max(AWAY_MS),
                "lose_two" => LOSE_MS,
                _ => 30_000.0 / rate_ln.exp(),
            };
            let mut at = FIRST_MS as f64;
            loop {
                let uniform = (random.below(1_000_000) + 1) as f64 / 1_000_001.0;
                at -= uniform.ln() * mean_ms;
                if at as u64 >= until_ms {
                    break;
                }
                schedule.push((at as u64, one(kind, random, seed, nodes)));
            }
        }
        schedule.sort_by_key(|(at, _)| *at);
        if schedule.len() >= 3 {
            return schedule;
        }
    }
}

fn one(kind: &str, random: &mut Xorshift, seed: u64, nodes: usize) -> Fault {
    let node = random.below(nodes as u64) as usize;
    let down_ms = 20 + random.below(3_000);
    let ms = 50 + random.below(4_000);
    let fate = random.next();
    // A link has at least one node; the other end may be the clients' machine.
    let to = (node + 1 + random.below(nodes as u64) as usize) % (nodes + 1);
    // Faults that destroy one disk strike the same machine in all of a run, and the first only if it is alone.
    let victim = (1 + (seed / 4) as usize % (nodes - 1).max(1)) % nodes;
    let (from, to) = if random.below(2) == 0 { (node, to) } else { (to, node) };
    match kind {
        "kill" => Fault::Kill { node, down_ms },
        "restart" => Fault::Restart { node },
        "power_loss" => Fault::PowerLoss { node, operations: 1 + random.below(60), fate, down_ms },
        "clock_step" => {
            let reach = [500, 60_000, 86_400_000, 3 * 31_536_000_000][random.below(4) as usize];
            Fault::ClockStep { node, by_ms: random.below(2 * reach) as i64 - reach as i64 }
        }
        "clock_rate" => Fault::ClockRate { node, fast_ppm: random.below(30_001) as i64 - 15_000 },
        "partition" => Fault::Partition { from, to, one_way: random.below(2) == 0, ms },
        "hold" => Fault::Hold { from, to, ms },
        "loss" => Fault::Loss { from, to, per_mille: 1 + random.below(100), ms },
        "delay" => Fault::Delay { from, to, max_ms: 20 + random.below(2_000), ms },
        "fail_sync" => Fault::FailSync { node, fate, down_ms },
        "fail_writes" => Fault::FailWrites { node, fate, down_ms },
        "disk_full" => {
            let spare_bytes = [random.below(64 << 10), 64 << 20, 0, 0][random.below(4) as usize];
            Fault::DiskFull { node, spare_bytes, ms }
        }
        "slow_sync" => Fault::SlowSync { node, sync_ms: 20 + random.below(1_500), ms },
        "pause" => Fault::Pause { node, ms },
        "damage" => {
            let place = random.next();
            let damage = match (place >> 32) % 5 {
                0 | 1 => Damage::FlippedBit,
                2 | 3 => Damage::BadSector,
                _ => Damage::ZeroedPage,
            };
            Fault::Damage { node: victim, place, damage, at_rest: !place.is_multiple_of(3) }
        }
        // The store tries a page three times, so some of these are hidden by retries and some are not.
        "fail_reads" => Fault::FailReads { node: victim, count: 1 + random.below(6) },
        "wipe" => Fault::Wipe { node: victim, down_ms },
        "restore" => Fault::Restore { node: victim, down_ms },
        "two_away" => {
            let other = (node + 1 + random.below(nodes as u64 - 1) as usize) % nodes;
            Fault::TwoAway { nodes: [node, other], down_ms: 8_000 + random.below(8_000) }
        }
        "lose_two" => {
            let other = (victim + 1 + random.below(nodes as u64 - 1) as usize) % nodes;
            Fault::LoseTwo { nodes: [victim, other], down_ms }
        }
        other => panic!("no such kind: {other}"),
    }
}

/// How often each kind is in a schedule.
pub fn count(schedule: &Schedule) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for (_, fault) in schedule {
        *counts.entry(fault.kind()).or_default() += 1;
    }
    counts
}

/// The smallest schedule found that still fails: first whole kinds are dropped, then halves,
/// quarters and so on of what is left.
pub fn shrink(schedule: Schedule, fails: impl Fn(&Schedule) -> bool) -> Schedule {
    let mut left = schedule;
    for kind in KINDS {
        let without: Schedule = left.iter().filter(|(_, f)| f.kind() != kind).cloned().collect();
        if without.len() < left.len() && fails(&without) {
            left = without;
        }
    }
    let mut chunk = left.len().div_ceil(2);
    while chunk > 0 {
        let mut at = 0;
        while at < left.len() {
            let mut without = left.clone();
            without.drain(at..(at + chunk).min(left.len()));
            if fails(&without) { left = without } else { at += chunk }
        }
        chunk /= 2;
    }
    left
}
