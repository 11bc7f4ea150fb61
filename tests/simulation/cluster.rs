//! The nodes of a run: machines with a disk and clocks that outlive the processes on them.

mod damage;

use crate::clock::{SimClock, sim_now};
use crate::disk::{Damage, End, SimDisk, Tempo};
use crate::faults::Fault;
use crate::link::HTTP_PORT;
use crate::net::SimNet;
use crate::rng::SimRng;
use crate::sometimes;
use crate::spawn::SimSpawn;
use crate::workload::Shared;
use std::cell::{Cell, RefCell};
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::names::Zone;
use tertulia_broker::RegistrationPolicy;
use tertulia_node::config::{Advertise, Settings};
use tertulia_node::recovery::SurvivingCopy;
use tertulia_node::{MemberState, Node, Parts, StartError};
use tertulia_security::ClusterSecret;
use tokio::sync::Notify;
use turmoil::Sim;

/// The clients' machine, by name.
pub const CLIENTS: &str = "clients";
/// The port for calls between nodes.
const PEER_PORT: u16 = 7421;
/// After how many ms a process that ended by itself is started again.
const RESTART_MS: u64 = 500;

/// For how many ms the machines that all lose their disks are down.
const LOST_MS: u64 = 10_000;

/// How often a running machine's disk is copied, in ms.
const COPY_MS: u64 = 4_000;

/// After how many ms without a network fault each node knows how far the others have come.
const HEARD_MS: u64 = 2_000;

/// The secret of the cluster.
pub fn secret() -> ClusterSecret {
    ClusterSecret::parse(&"A".repeat(44)).unwrap()
}

/// The state of the process on a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Process {
    Running,
    /// It ended by itself.
    Ended(String),
    /// It starts again at this time, in ms.
    Down(u64),
}

struct Machine {
    name: String,
    disk: RefCell<SimDisk>,
    clock: Arc<SimClock>,
    tempo: Arc<Tempo>,
    process: RefCell<Process>,
    /// How many processes have run on it.
    lives: Cell<u64>,
    /// Since when its node is up, in ms.
    up_ms: Cell<Option<u64>>,
    /// Set while a power loss is due: what becomes of unsynced writes, and for how long the machine is down.
    losing: Cell<Option<(u64, u64)>>,
    /// Its node found that the disk is an older copy.
    is_lost: Cell<bool>,
    /// The node that last ran on it as one of several members, as the file `member` has it.
    member: Cell<Option<NodeId>>,
    /// The member whose store was set aside here.
    replaces: Cell<Option<NodeId>>,
    /// Tells its process to end in order.
    told: Notify,
    /// All other disks are lost: its node is to go on as a cluster of its own.
    recovers: Cell<bool>,
    /// Where and how its disk is damaged before its next process starts.
    rots: Cell<Option<(u64, Damage)>>,
    /// Set while the disk fails: the fate of unsynced writes at the process's end, and how long it is down.
    failing: Cell<Option<(u64, u64)>>,
}

/// Looks once a second at what clients cannot see.
fn look_within(node: &Node, shared: Rc<Shared>) -> impl Future<Output = ()> + use<> {
    let id = node.id().0;
    let (registers, replica) =
        (node.registers().clone(), node.replication().coordinator.replica().clone());
    async move {
        let (mut last, mut damaged) = (registers.forgotten_up_to(), 0_usize);
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let now = registers.forgotten_up_to();
            shared.saw(sometimes::FORGOTTEN, u64::from(now > last));
            last = now;
            let left = replica.damaged().len();
            shared.saw(sometimes::RENEWED, damaged.saturating_sub(left) as u64);
            damaged = left;
            shared.damaged.borrow_mut().insert(id, left);
            shared.commits.borrow_mut().insert(id, replica.store().commit_number());
            for cell in replica.loaded() {
                let (holes, ended) = cell.decide(|s| (s.count_holes(), s.has_ended_lives()));
                shared.saw(sometimes::DAMAGED, u64::from(holes > 0));
                shared.saw(sometimes::LIFE_ENDED, u64::from(ended));
            }
        }
    }
}

/// All machines.
pub struct Cluster {
    seed: u64,
    /// How many machines found the cluster: the first ones.
    born: usize,
    machines: Vec<Machine>,
    shared: Rc<Shared>,
    /// Faults that end by themselves, and when, in ms.
    ends: RefCell<Vec<(u64, Fault)>>,
    /// When the last network fault ended, in ms.
    whole_ms: Cell<u64>,
    /// How many processes were started on all machines.
    pub starts: Cell<u64>,
}

impl Cluster {
    /// `nodes` machines, of which the first `born` found the cluster.
    pub fn new(seed: u64, (nodes, born): (usize, usize), shared: Rc<Shared>) -> Rc<Self> {
        let machine = |at: usize| Machine {
            name: format!("n{at}"),
            disk: RefCell::new(SimDisk::new()),
            clock: Arc::new(SimClock::new(1 + at as u64, shared.has_good_clocks.get())),
            tempo: Arc::new(Tempo::new(seed ^ (at as u64) << 32)),
            process: RefCell::new(Process::Running),
            lives: Cell::new(0),
            up_ms: Cell::new(None),
            losing: Cell::new(None),
            failing: Cell::new(None),
            is_lost: Cell::new(false),
            member: Cell::new(None),
            replaces: Cell::new(None),
            told: Notify::new(),
            recovers: Cell::new(false),
            rots: Cell::new(None),
        };
        let machines = (0..nodes).map(machine).collect();
        let (ends, starts) = (RefCell::default(), Cell::default());
        *shared.nodes.borrow_mut() = vec![None; nodes];
        // Every second large cluster is spread over three zones.
        let has_zones = nodes >= 5 && (seed / 16) % 2 == 1;
        let zone = |at| if has_zones { format!("hall-{}", at % 3) } else { String::new() };
        *shared.zones.borrow_mut() = (0..nodes).map(zone).collect();
        shared.may_lose_one.set(born >= 3);
        let whole_ms = Cell::new(0);
        Rc::new(Self { seed, born, machines, shared, ends, whole_ms, starts })
    }

    /// What the node on machine `at` is started with.
    fn parts(&self, at: usize) -> Parts {
        let machine = &self.machines[at];
        let life = machine.lives.get() + 1;
        machine.lives.set(life);
        self.starts.set(self.starts.get() + 1);
        Parts {
            net: Arc::new(SimNet),
            disk: Arc::new(machine.disk.borrow().life().clone()),
            clock: machine.clock.clone(),
            rng: Arc::new(SimRng::new(self.seed ^ (at as u64) << 48 ^ life << 32)),
            spawn: Arc::new(SimSpawn(machine.tempo.clone())),
            secret: secret(),
            admin_password: None,
            password_cost_log2: 1,
            metrics: Arc::new(String::new),
            memory: tertulia_base::memory::MemoryPlan::within(None),
            peer_tls: false,
            replaces: machine.replaces.get(),
            before_serving: None,
            readiness: Default::default(),
        }
    }

    /// A node's settings, as in any cluster: it knows the others only by their addresses. HTTP and calls
    /// between nodes go without TLS: `aws-lc` takes its entropy from the kernel, and a handshake costs more
    /// than the rest of a request. All above TLS is what production runs.
    fn settings(&self, at: usize) -> Settings {
        let address = |name: &str| turmoil::lookup(name).to_string();
        let mut settings = Settings::default();
        settings.http.listen = (Ipv4Addr::UNSPECIFIED, HTTP_PORT).into();
        settings.http.tls = false;
        settings.auth.registration = RegistrationPolicy::Open;
        // The cache is so small that rows are read from the disk again, and damage is found.
        settings.store.cache_bytes = 1 << 16;
        // A run passes many checkpoints.
        settings.store.segment_bytes = [64 << 10, 256 << 10][at % 2];
        settings.cluster.zone = Zone::parse(&self.shared.zones.borrow()[at]).ok();
        let host = address(&self.machines[at].name);
        settings.http.advertise = Some(Advertise { host, port: HTTP_PORT });
        settings.cluster.listen = Some((Ipv4Addr::UNSPECIFIED, PEER_PORT).into());
        // The founders know only each other, and a single one has no seeds. Later machines know all.
        let known = if at < self.born { self.born } else { self.machines.len() };
        if known > 1 {
            let seed = |it: &Machine| format!("{}:{PEER_PORT}", address(&it.name));
            settings.cluster.seeds = self.machines[..known].iter().map(seed).collect();
            settings.cluster.expected = Some(known as u64);
        }
        settings
    }

    /// Adds the machines to the simulation.
    pub fn enter(self: &Rc<Self>, sim: &mut Sim<'_>) {
        for at in 0..self.machines.len() {
            let cluster = self.clone();
            sim.host(self.machines[at].name.as_str(), move || {
                let cluster = cluster.clone();
                async move {
                    let why = cluster.live(at).await;
                    *cluster.machines[at].process.borrow_mut() = Process::Ended(why);
                    // The harness ends what is left of the process.
                    std::future::pending().await
                }
            });
        }
    }

    /// Runs a node until it ends by itself, and says why it ended.
    async fn live(&self, at: usize) -> String {
        let name = &self.machines[at].name;
        if self.machines[at].recovers.take() {
            let (parts, settings) = (self.parts(at), self.settings(at));
            let copy =
                SurvivingCopy::open(&parts, &settings).unwrap_or_else(|error| panic!("{error}"));
            copy.check_others(&parts, &settings).await.unwrap();
            copy.recover(&parts).await.unwrap();
        }
        match Node::start(self.parts(at), self.settings(at)).await {
            Ok(node) => {
                self.shared.nodes.borrow_mut()[at] = Some(node.id().0);
                self.shared.restarting.borrow_mut().remove(&at);
                self.machines[at].disk.borrow_mut().is_used();
                self.machines[at].up_ms.set(Some(sim_now().as_millis() as u64));
                self.shared.note(sim_now(), &format!("{name} up, boot {}", node.boot().0));
                tokio::task::spawn_local(look_within(&node, self.shared.clone()));
                let why = tokio::select! {
                    why = node.must_end() => Some(why.to_owned()),
                    () = self.machines[at].told.notified() => None,
                    () = self.track_membership(at, &node) => None,
                };
                match why {
                    Some(why) => {
                        node.abandon();
                        why
                    }
                    None => {
                        node.stop().await;
                        "it was told to".to_owned()
                    }
                }
            }
            Err(
                error @ (StartError::OlderCopy { .. }
                | StartError::Replaced { .. }
                | StartError::Unused { .. }),
            ) => {
                // As `tertulia serve` does: the store is set aside, and a new node starts.
                self.machines[at].is_lost.set(true);
                error.to_string()
            }
            // No row keeps a node from starting, however its last process has ended.
            Err(error) if error.to_string().contains("damaged") => panic!("{name}: {error}"),
            Err(error) => format!("it did not start: {error}"),
        }
    }

    /// Does what `tertulia serve` does with the file `member`. Runs for ever.
    async fn track_membership(&self, at: usize, node: &Node) {
        let machine = &self.machines[at];
        loop {
            match node.member_state() {
                MemberState::Clustered(member) => {
                    machine.member.set(Some(member.node));
                    let has_replaced = machine.replaces.take().is_some();
                    self.shared.saw(sometimes::STORE_REPLACED, u64::from(has_replaced));
                }
                MemberState::Standalone => {
                    machine.member.set(None);
                    machine.replaces.set(None);
                }
                MemberState::Pending => {}
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    fn host(&self, at: usize) -> &str {
        self.machines.get(at).map_or(CLIENTS, |machine| machine.name.as_str())
    }

    fn note(&self, sim: &Sim<'_>, what: &str) {
        self.shared.note(sim.elapsed(), what);
    }

    /// Ends the process on a machine. Its disk ends first: a dead process writes nothing more.
    fn end(&self, sim: &mut Sim<'_>, at: usize, end: End, down_ms: u64) {
        let machine = &self.machines[at];
        let now_ms = sim.elapsed().as_millis() as u64;
        self.note(sim, &format!("{} ends: {end:?}, down for {down_ms} ms", machine.name));
        machine.disk.borrow_mut().end(end, now_ms);
        if end == End::Wiped {
            self.shared.nodes.borrow_mut()[at] = None;
            // A store that is set aside leaves the file `member`; a lost disk does not.
            let member = machine.member.get().filter(|_| machine.is_lost.take());
            machine.member.set(member);
            machine.replaces.set(member);
        }
        self.shared.restarting.borrow_mut().insert(at);
        machine.is_lost.set(false);
        machine.losing.set(None);
        machine.failing.set(None);
        machine.up_ms.set(None);
        sim.crash(machine.name.as_str());
        if end != End::Killed {
            machine.clock.reboot(now_ms);
        }
        *machine.process.borrow_mut() = Process::Down(now_ms + down_ms);
    }

    /// Whether every node knows how far every other one has come. An older copy that is restored before that
    /// may go unnoticed while the nodes that know are away: then two of three have failed.
    fn all_have_heard(&self, now_ms: u64) -> bool {
        let is_old = |since: u64| since + HEARD_MS <= now_ms;
        let is_cut = self.ends.borrow().iter().any(|(_, fault)| fault.is_of_network());
        !is_cut
            && is_old(self.whole_ms.get())
            && self.machines.iter().all(|machine| machine.up_ms.get().is_some_and(is_old))
    }

    /// Whether a machine's clock may be wrong. With good clocks that is one machine, if others outvote it.
    fn may_be_wrong(&self, at: usize) -> bool {
        let is_outvoted = self.born >= 3 && at == (self.seed / 8) as usize % self.born;
        is_outvoted || !self.shared.has_good_clocks.get()
    }

    /// Makes a fault happen.
    pub fn strike(&self, sim: &mut Sim<'_>, fault: &Fault) {
        self.note(sim, &format!("fault {fault:?}"));
        let now_ms = sim.elapsed().as_millis() as u64;
        let later = |ms: u64| self.ends.borrow_mut().push((now_ms + ms, fault.clone()));
        let running = |at: usize| *self.machines[at].process.borrow() == Process::Running;
        let may_lose = self.shared.may_lose_one.get();
        let may_rot = may_lose || self.machines.len() == 1;
        match *fault {
            Fault::Kill { node, down_ms } if running(node) => {
                self.end(sim, node, End::Killed, down_ms);
            }
            Fault::Restart { node } if running(node) => self.machines[node].told.notify_waiters(),
            Fault::TwoAway { nodes, down_ms } => {
                if self.born >= 5 && nodes.into_iter().all(running) {
                    self.shared.two_away.borrow_mut().push((now_ms, now_ms + down_ms));
                }
                for node in nodes.into_iter().filter(|node| running(*node)) {
                    self.end(sim, node, End::Killed, down_ms);
                }
            }
            Fault::LoseTwo { nodes, down_ms }
                if self.shared.may_lose_two.take() && nodes.into_iter().all(running) =>
            {
                nodes.into_iter().for_each(|node| self.end(sim, node, End::Wiped, down_ms));
            }
            Fault::Wipe { node, down_ms } if running(node) && may_lose => {
                self.end(sim, node, End::Wiped, down_ms);
            }
            Fault::Restore { node, down_ms }
                if may_lose
                    && self.all_have_heard(now_ms)
                    && self.machines[node].disk.borrow().has_copy(now_ms) =>
            {
                self.shared.saw(sometimes::RESTORED, 1);
                self.end(sim, node, End::Restored(down_ms), down_ms);
            }
            Fault::PowerLoss { node, operations, fate, down_ms } if running(node) => {
                let machine = &self.machines[node];
                machine.losing.set(Some((fate, down_ms)));
                machine.disk.borrow().life().cut_power_after(operations);
            }
            Fault::FailSync { node, fate, down_ms } if running(node) => {
                self.machines[node].failing.set(Some((fate, down_ms)));
                self.machines[node].disk.borrow().life().fail_sync(true);
            }
            Fault::FailWrites { node, fate, down_ms } if running(node) => {
                self.machines[node].failing.set(Some((fate, down_ms)));
                self.machines[node].disk.borrow().life().fail_writes(true);
            }
            Fault::DiskFull { node, spare_bytes, ms } => {
                let disk = self.machines[node].disk.borrow();
                disk.life().set_cap(Some(disk.life().taken_bytes() + spare_bytes));
                later(ms);
            }
            Fault::Damage { node, place, damage, at_rest: true } if may_rot && running(node) => {
                self.machines[node].rots.set(Some((place, damage)));
                self.shared.restarting.borrow_mut().insert(node);
                self.machines[node].told.notify_waiters();
            }
            Fault::Damage { node, place, damage, .. } if may_lose => {
                self.damage(node, place, damage)
            }
            Fault::FailReads { node, count } if may_lose => self.fail_reads(node, count),
            Fault::ClockStep { node, by_ms } if self.may_be_wrong(node) => {
                self.machines[node].clock.step(by_ms)
            }
            Fault::ClockRate { node, fast_ppm } if self.may_be_wrong(node) => {
                self.machines[node].clock.set_rate(now_ms, fast_ppm);
            }
            Fault::SlowSync { node, sync_ms, ms } => {
                self.machines[node].tempo.set(Some(sync_ms));
                later(ms);
            }
            Fault::Pause { node, ms } => {
                self.machines[node].tempo.set(Some(ms));
                (0..=self.machines.len()).filter(|to| *to != node).for_each(|to| {
                    sim.hold(self.host(node), self.host(to));
                });
                later(ms);
            }
            Fault::Partition { from, to, one_way: true, ms } => {
                sim.partition_oneway(self.host(from), self.host(to));
                later(ms);
            }
            Fault::Partition { from, to, one_way: false, ms } => {
                sim.partition(self.host(from), self.host(to));
                later(ms);
            }
            Fault::Hold { from, to, ms } => {
                sim.hold(self.host(from), self.host(to));
                later(ms);
            }
            Fault::Loss { from, to, per_mille, ms } => {
                let rate = per_mille as f64 / 1_000.0;
                sim.set_link_fail_rate(self.host(from), self.host(to), rate);
                later(ms);
            }
            Fault::Delay { from, to, max_ms, ms } => {
                let max = Duration::from_millis(max_ms);
                sim.set_link_max_message_latency(self.host(from), self.host(to), max);
                later(ms);
            }
            // The fault cannot happen now: the node does not run, or the cluster may not lose it.
            _ => {}
        }
    }

    fn lift(&self, sim: &mut Sim<'_>, fault: &Fault) {
        if fault.is_of_network() {
            self.whole_ms.set(sim.elapsed().as_millis() as u64);
        }
        match *fault {
            Fault::DiskFull { node, .. } => {
                let disk = self.machines[node].disk.borrow();
                if disk.life().refused_writes() > 0 {
                    self.shared.saw(sometimes::LAST_BYTE, 1);
                }
                disk.life().set_cap(None);
            }
            Fault::SlowSync { node, .. } => self.machines[node].tempo.set(None),
            Fault::Pause { node, .. } => {
                self.machines[node].tempo.set(None);
                (0..=self.machines.len()).filter(|to| *to != node).for_each(|to| {
                    sim.release(self.host(node), self.host(to));
                });
            }
            Fault::Partition { from, to, .. } => sim.repair(self.host(from), self.host(to)),
            Fault::Hold { from, to, .. } => sim.release(self.host(from), self.host(to)),
            Fault::Loss { from, to, .. } => {
                sim.set_link_fail_rate(self.host(from), self.host(to), 0.0);
                sim.repair(self.host(from), self.host(to));
            }
            Fault::Delay { from, to, .. } => {
                let max = Duration::from_millis(super::LATENCY_MAX_MS);
                sim.set_link_max_message_latency(self.host(from), self.host(to), max);
            }
            _ => {}
        }
    }

    /// Once a step: ends faults that are over, and starts processes that ended again.
    pub fn tend(&self, sim: &mut Sim<'_>) {
        let now_ms = sim.elapsed().as_millis() as u64;
        let over: Vec<(u64, Fault)> =
            self.ends.borrow_mut().extract_if(.., |(at, _)| *at <= now_ms).collect();
        for (_, fault) in over {
            self.lift(sim, &fault);
        }
        for (_, fault) in self.ends.borrow().iter() {
            if let Fault::DiskFull { node, spare_bytes: 0, .. } = fault {
                self.machines[*node].disk.borrow().life().fill_up();
            }
        }
        if let Some(left) = self.shared.survivor.take() {
            self.machines[left].recovers.set(true);
            self.end(sim, left, End::Killed, RESTART_MS);
            let others = (0..self.machines.len()).filter(|at| *at != left);
            others.for_each(|at| self.end(sim, at, End::Wiped, LOST_MS));
        }
        for (at, machine) in self.machines.iter().enumerate() {
            self.count_failed_reads(at);
            let is_cut = machine.disk.borrow().life().power_is_off();
            let process = machine.process.borrow().clone();
            match (process, machine.losing.get()) {
                (Process::Down(until), _) if until <= now_ms => {
                    machine.disk.borrow_mut().copy(now_ms);
                    if let Some((place, damage)) = machine.rots.take() {
                        self.damage(at, place, damage);
                    }
                    if machine.disk.borrow().life().shows_lost_writes() {
                        self.shared.saw(sometimes::CACHE_LIED, 1);
                    }
                    *machine.process.borrow_mut() = Process::Running;
                    sim.bounce(machine.name.as_str());
                }
                (Process::Down(_), _) => {}
                (_, Some((fate, down_ms))) if is_cut => {
                    self.end(sim, at, End::PowerLoss(fate), down_ms);
                }
                (Process::Ended(why), _) => {
                    self.note(sim, &format!("{} ended: {why}", machine.name));
                    let has_starved = machine.disk.borrow().life().has_failed_for_room();
                    assert!(!has_starved, "R9: {} has ended for lack of room: {why}", machine.name);
                    self.handle_unreadable_store(at, &why);
                    let (end, down_ms) = match machine.failing.get() {
                        _ if machine.is_lost.get() => (End::Wiped, RESTART_MS),
                        Some((fate, down_ms)) if fate.is_multiple_of(2) => (End::Killed, down_ms),
                        Some((fate, down_ms)) => (End::PowerLoss(fate), down_ms),
                        None => (End::Killed, RESTART_MS),
                    };
                    self.end(sim, at, end, down_ms);
                }
                (Process::Running, _) if self.shared.again.borrow_mut().remove(&at) => {
                    self.end(sim, at, End::Killed, RESTART_MS);
                }
                (Process::Running, _) if now_ms.is_multiple_of(COPY_MS) => {
                    machine.disk.borrow_mut().copy(now_ms);
                }
                (Process::Running, _) => {}
            }
        }
    }

    /// Ends all faults.
    pub fn heal(&self, sim: &mut Sim<'_>) {
        let ends = std::mem::take(&mut *self.ends.borrow_mut());
        for (_, fault) in ends {
            self.lift(sim, &fault);
        }
        for at in 0..self.machines.len() {
            let machine = &self.machines[at];
            machine.tempo.set(None);
            machine.clock.set_rate(sim.elapsed().as_millis() as u64, 0);
            machine.disk.borrow().heal();
            if machine.losing.get().is_some() {
                // The power loss was to strike in a disk operation that has not come.
                let (fate, down_ms) = machine.losing.take().unwrap_or_default();
                self.end(sim, at, End::PowerLoss(fate), down_ms);
            }
            if let Process::Down(until) = &mut *machine.process.borrow_mut() {
                *until = 0;
            }
        }
        self.note(sim, "healed");
        self.shared.healed.set(true);
    }
}
