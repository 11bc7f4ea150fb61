//! Cells: each runs one workload under one kind of fault, on three hosts that `netns.sh` makes of one
//! machine. Each cell has a cluster of its own and writes its result as a line into a file; a cell that is
//! in that file is not run again.

use crate::cluster::{CLOCK, Cluster, NODES, Place};
use crate::common::check::laws::Counts;
use crate::common::one::Dice;
use crate::load::{Load, MIXES, Mix};
use crate::{TURN, Window, grow, judge};
use serde_json::{Value, json};
use std::fs::File;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// The kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// One node and the two others do not reach each other; clients reach all.
    Halves,
    /// Neither nodes nor clients reach a node.
    Cable,
    /// Two nodes do not reach each other; the third reaches both.
    Bridge,
    /// What each node sends reaches only the next one.
    Ring,
    /// What a node sends to the others is lost, what they send to it is not.
    OneWay,
    /// Like `Halves`, on and off several times a second.
    Flapping,
    /// A machine loses its power: what its node did not sync is gone.
    PowerLoss,
    /// A node's disk has no room.
    DiskFull,
    /// A node's wall clock is set hours ahead or back.
    ClockStep,
    /// kill -9.
    Kill,
    /// SIGSTOP.
    Freeze,
}

const FAULTS: [Fault; 11] = [
    Fault::Halves,
    Fault::Cable,
    Fault::Bridge,
    Fault::Ring,
    Fault::OneWay,
    Fault::Flapping,
    Fault::PowerLoss,
    Fault::DiskFull,
    Fault::ClockStep,
    Fault::Kill,
    Fault::Freeze,
];

const SECONDS: u64 = 20;
/// A node's disk, in MiB: a few times what one commit may take.
const DISK_MIB: u64 = 512;
/// The file system writes nothing by itself for so long, nor does the kernel (`netns.sh`): what a node does
/// not sync is lost with the power.
const UNSYNCED: &str = "loop,commit=600";
/// Below that much free disk, and a commit's, a node takes no messages.
const RESERVE_BYTES: &str = "33554432";

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).map_or(otherwise, |text| text.parse().unwrap())
}

fn run(program: &str, args: &[&str]) {
    let done = Command::new(program).args(args).output().unwrap();
    assert!(done.status.success(), "{program} {args:?}: {done:?}");
}

fn host(at: usize) -> String {
    format!("10.77.0.{}", at + 1)
}

/// Drops the packets that match this.
fn mute(which: &[&str]) {
    let rule = ["add", "rule", "bridge", "fault", "forward", "ip"];
    run("nft", &[&rule[..], which, &["drop"]].concat());
}

fn cut(at: usize, is_both_ways: bool) {
    mute(&["saddr", &host(at)]);
    if is_both_ways {
        mute(&["daddr", &host(at)]);
    }
}

/// Drops what one node sends to another.
fn deafen(from: usize, to: usize) {
    mute(&["saddr", &host(from % NODES), "ip", "daddr", &host(to % NODES)]);
}

fn join() {
    run("nft", &["flush", "chain", "bridge", "fault", "forward"]);
}

/// A disk in a file, with a file system that keeps what was synced.
fn mount_image(folder: &Path) {
    let (image, data) = (folder.join("disk"), folder.join("data"));
    run("mount", &["-o", UNSYNCED, &image.display().to_string(), &data.display().to_string()]);
}

/// The power goes: the next start finds what lies in the file now. What the kernel still has in memory is
/// written when the file system is unmounted, and thrown away.
fn lose_power(folder: &Path) {
    let (image, kept, data) = (folder.join("disk"), folder.join("kept"), folder.join("data"));
    run("cp", &["--sparse=always", &image.display().to_string(), &kept.display().to_string()]);
    run("umount", &[&data.display().to_string()]);
    std::fs::rename(kept, image).unwrap();
    mount_image(folder);
}

/// Writes until nothing more fits.
fn fill(path: &Path) {
    let (mut file, zeros) = (File::create(path).unwrap(), vec![0; 1 << 20]);
    while file.write_all(&zeros).is_ok() {}
}

/// Three hosts whose clocks can be set, and whose disks are small; they are file systems in a file where
/// the power goes. With `grown` the first node is a cluster of its own, and the others are no members yet.
async fn hosts(fault: Fault, grown: bool) -> Cluster {
    let place = |at: usize| Place {
        namespace: Some(format!("tertulia-{}-{at}", number("CHAOS_LANE", 0))),
        address: SocketAddr::new(host(at).parse().unwrap(), 7420),
    };
    let settings = [
        ("TERTULIA_HTTP__CERTIFICATE_NAMES", "10.0.0.0/8"),
        ("TERTULIA_STORE__RESERVE_BYTES", RESERVE_BYTES),
        ("LD_PRELOAD", "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ("FAKETIME_CACHE_DURATION", "1"),
    ];
    let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    let mut cluster = Cluster::unborn((0..NODES).map(place).collect(), settings);
    for at in 0..NODES {
        let folder = cluster.folder(at);
        let disk = folder.join("data");
        std::fs::create_dir(&disk).unwrap();
        if fault == Fault::PowerLoss {
            let image = folder.join("disk");
            File::create(&image).unwrap().set_len(DISK_MIB << 20).unwrap();
            run("mkfs.ext4", &["-q", "-F", &image.display().to_string()]);
            mount_image(&folder);
        } else {
            let size = format!("size={DISK_MIB}m");
            run("mount", &["-t", "tmpfs", "-o", &size, "tmpfs", &disk.display().to_string()]);
        }
        std::fs::write(folder.join(CLOCK), "+0").unwrap();
    }
    match grown {
        true => cluster.start_alone().await,
        false => cluster.start_all().await,
    }
    cluster
}

/// A fault at a node, and its end.
struct Strike {
    fault: Fault,
    at: usize,
    dice: Dice,
}

impl Strike {
    async fn run(&mut self, cluster: &mut Cluster) {
        let Self { fault, at, .. } = *self;
        let clock = cluster.folder(at).join(CLOCK);
        let filler = cluster.folder(at).join("data/filler");
        match fault {
            Fault::Halves => cut(at, true),
            Fault::Bridge => {
                deafen(at, at + 1);
                deafen(at + 1, at);
            }
            Fault::Ring => (0..NODES).for_each(|from| deafen(from, from + NODES - 1)),
            Fault::OneWay => cut(at, false),
            Fault::Cable => run("ip", &["link", "set", &format!("port-{at}"), "down"]),
            Fault::Flapping => {
                for _ in 0..10 {
                    cut(at, true);
                    self.pause(50, 400).await;
                    join();
                    self.pause(50, 400).await;
                }
            }
            Fault::DiskFull => fill(&filler),
            Fault::ClockStep => {
                let hours = 1 + self.dice.roll(30);
                let sign = ["+", "-"][self.dice.roll(2) as usize];
                std::fs::write(&clock, format!("{sign}{hours}h")).unwrap();
            }
            Fault::Kill => cluster.node(at).kill(),
            Fault::PowerLoss => {
                cluster.node(at).kill();
                lose_power(&cluster.folder(at));
            }
            Fault::Freeze => cluster.node(at).freeze(),
        }
        self.pause(1_000, 4_000).await;
        match fault {
            Fault::Halves | Fault::Bridge | Fault::Ring | Fault::OneWay | Fault::Flapping => join(),
            Fault::Cable => run("ip", &["link", "set", &format!("port-{at}"), "up"]),
            Fault::DiskFull => _ = std::fs::remove_file(&filler),
            Fault::ClockStep => std::fs::write(&clock, "+0").unwrap(),
            Fault::Kill | Fault::PowerLoss => cluster.start(at).await,
            Fault::Freeze => cluster.node(at).thaw(),
        }
        self.pause(500, 1_500).await;
    }

    async fn pause(&mut self, from_ms: u64, to_ms: u64) {
        let ms = from_ms + self.dice.roll(to_ms - from_ms);
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}

/// Runs one cell; returns its line of the results.
async fn cell(mix: Mix, fault: Fault, time: Duration, grown: bool) -> Value {
    let mut cluster = hosts(fault, grown).await;
    let load = Load::new(&cluster).await;
    let clients = load.begin(mix);
    if grown {
        grow(&cluster, &load).await;
    }
    let (mut dice, began) = (Dice::new(fault as u64 + 1), Instant::now());
    let (mut windows, mut ended) = (Vec::new(), 0);
    while began.elapsed() < time {
        let at = usize::try_from(dice.roll(NODES as u64)).unwrap();
        let mut strike = Strike { fault, at, dice: Dice::new(dice.roll(u64::MAX)) };
        let from_ns = load.now_ns();
        strike.run(&mut cluster).await;
        windows.push(Window { what: format!("{fault:?} {at}"), from_ns, to_ns: load.now_ns() });
        // A node may end rather than go on with a disk that failed it [R7].
        if !cluster.node(at).runs() {
            ended += 1;
            cluster.start(at).await;
        }
    }
    load.drain(clients, load.now_ns()).await;
    cluster.kill_all();
    for at in 0..NODES {
        run("umount", &[&cluster.folder(at).join("data").display().to_string()]);
    }
    let history = load.history();
    let findings = judge(&history);
    let least = windows.iter().map(|window| window.acknowledged(&history)).min();
    let Counts { sent, delivered, acked, recovered, holds, .. } = findings.counts;
    json!({
        "workload": mix.name, "fault": format!("{fault:?}"), "grown": grown, "faults": windows.len(),
        "nodes_ended": ended, "sent": sent, "delivered": delivered, "acked": acked,
        "recovered": recovered, "holds": holds, "least_acknowledged_in_a_fault": least,
        "wrong": findings.wrong().iter().map(|(law, them)| (*law, them.len())).collect::<Vec<_>>(),
    })
}

/// Whether a line of the results is about this cell.
fn is_of(line: &str, mix: Mix, fault: Fault, grown: bool) -> bool {
    let line: Value = serde_json::from_str(line).unwrap();
    line["workload"] == mix.name && line["fault"] == format!("{fault:?}") && line["grown"] == grown
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cells() {
    let Some(results) = std::env::var_os("CHAOS_RESULTS") else { return };
    let _turn = TURN.lock().await;
    let time = Duration::from_secs(number("CHAOS_SECONDS", SECONDS));
    // Several processes run this test at once, and share the cells.
    let (lane, lanes) = (number("CHAOS_LANE", 0), number("CHAOS_LANES", 1));
    run("nft", &["add", "table", "bridge", "fault"]);
    let hook = "{ type filter hook forward priority 0; }";
    run("nft", &["add", "chain", "bridge", "fault", "forward", hook]);
    let only = std::env::var("CHAOS_ONLY").unwrap_or_default();
    let grown = number("CHAOS_GROWN", 0) == 1;
    let mut failed = Vec::new();
    let all = MIXES.into_iter().flat_map(|mix| FAULTS.map(|fault| (mix, fault)));
    for (mix, fault) in (0..).zip(all).filter(|(at, _)| at % lanes == lane).map(|(_, cell)| cell) {
        let known = std::fs::read_to_string(&results).unwrap_or_default();
        let name = format!("{} {fault:?}", mix.name);
        let is_meant = only.split(' ').all(|word| name.contains(word));
        if !is_meant || known.lines().any(|line| is_of(line, mix, fault, grown)) {
            continue;
        }
        let line = cell(mix, fault, time, grown).await;
        println!("chaos: {line}");
        let mut file = File::options().create(true).append(true).open(&results).unwrap();
        file.write_all(format!("{line}\n").as_bytes()).unwrap();
        // In a ring no node has a majority.
        let is_served = line["least_acknowledged_in_a_fault"] != 0 || fault == Fault::Ring;
        if line["wrong"] != json!([]) || !is_served {
            failed.push(line);
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
}
