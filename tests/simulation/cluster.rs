//! The simulated cluster: machines whose disks and clocks outlive the processes that run on them.

mod addresses;
mod copies;
mod corruption;

pub use copies::{SpareSetup, SpareState};

use crate::clock::{SimClock, sim_now};
use crate::connection::HTTP_PORT;
use crate::disk::{Corruption, DiskLatency, SimDisk, StopKind};
use crate::dns::{Dns, PEER_PORT};
use crate::faults::{Fault, uses_names};
use crate::net::SimNet;
use crate::rng::SimRng;
use crate::sometimes;
use crate::spawn::SimSpawn;
use crate::stall::PartialFailures;
use crate::workload::Shared;
use copies::Spares;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::memory::{IndexLimits, MemoryPlan};
use tertulia_base::names::Zone;
use tertulia_broker::RegistrationPolicy;
use tertulia_node::config::{HostPort, Settings};
use tertulia_node::recovery::SurvivorData;
use tertulia_node::{MemberState, Node, NodeDeps, StartError};
use tertulia_security::ClusterSecret;
use tertulia_store::Table;
use tokio::sync::Notify;
use turmoil::Sim;

/// The host name of the clients' machine.
pub const CLIENTS: &str = "clients";
/// The delay before a process that exited is restarted.
const RESTART_DELAY_MS: u64 = 500;

/// How long the wiped machines stay down in the recovery test.
const WIPED_DOWN_MS: u64 = 10_000;

/// The interval between backups of a running machine's disk.
const BACKUP_INTERVAL_MS: u64 = 4_000;

/// How long after the last network fault every node can be assumed to know the progress of every
/// other node.
const PROGRESS_SYNC_MS: u64 = 2_000;

/// Returns the cluster secret.
pub fn secret() -> ClusterSecret {
    ClusterSecret::parse(&"A".repeat(44)).unwrap()
}

/// The state of the process on a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Process {
    Running,
    /// The process exited for this reason.
    Exited(String),
    /// The process restarts at this time, in ms.
    Down(u64),
}

struct Machine {
    name: String,
    disk: RefCell<SimDisk>,
    clock: Arc<SimClock>,
    latency: Arc<DiskLatency>,
    process: RefCell<Process>,
    /// The number of processes that have started on this machine.
    start_count: Cell<u64>,
    /// The time at which the node finished starting, or `None` if it is not up.
    up_since_ms: Cell<Option<u64>>,
    /// Set while a power loss is pending: the seed that decides which unsynced writes survive, and
    /// the downtime in ms.
    pending_power_loss: Cell<Option<(u64, u64)>>,
    /// Whether the store is stale or unreadable, and must be set aside before the next start.
    is_store_unusable: Cell<bool>,
    /// The contents of the `member` file: the last node that ran on this machine as a member of a
    /// multi-node cluster.
    member: Cell<Option<NodeId>>,
    /// The member whose store was set aside on this machine.
    replaces: Cell<Option<NodeId>>,
    /// Requests a graceful shutdown of the process.
    shutdown: Notify,
    /// Whether the next start must recover the node as a single-node cluster, because all other
    /// disks are lost.
    must_recover: Cell<bool>,
    /// The table, row selector and corruption to apply before the next process starts.
    pending_corruption: Cell<Option<(Table, u64, Corruption)>>,
    /// Set while the disk is failing: the seed that decides which unsynced writes survive the exit,
    /// and the downtime in ms.
    disk_failure: Cell<Option<(u64, u64)>>,
    /// The arguments of `tertulia cluster set-addresses`, if it is to run before the next start.
    pending_addresses: Cell<Option<BTreeMap<NodeId, String>>>,
    /// Whether the machine has a new name, under which no node has started yet.
    is_moving: Cell<bool>,
    /// Whether the node has begun to shut down.
    is_stopping: Cell<bool>,
    /// Whether the disk was ever corrupted or restored.
    may_have_lost_data: Cell<bool>,
}

impl Machine {
    fn new(seed: u64, index: usize, shared: &Shared) -> Self {
        Self {
            name: format!("n{index}"),
            disk: RefCell::new(SimDisk::new()),
            clock: Arc::new(SimClock::new(1 + index as u64, shared.has_accurate_clocks.get())),
            latency: Arc::new(DiskLatency::new(seed ^ (index as u64) << 32)),
            process: RefCell::new(Process::Running),
            start_count: Cell::new(0),
            up_since_ms: Cell::new(None),
            pending_power_loss: Cell::new(None),
            disk_failure: Cell::new(None),
            is_store_unusable: Cell::new(false),
            member: Cell::new(None),
            replaces: Cell::new(None),
            shutdown: Notify::new(),
            must_recover: Cell::new(false),
            pending_corruption: Cell::new(None),
            pending_addresses: Cell::new(None),
            is_moving: Cell::new(false),
            is_stopping: Cell::new(false),
            may_have_lost_data: Cell::new(false),
        }
    }
}

/// Does what `tertulia cluster set-addresses` does on a stopped node.
async fn set_addresses(deps: &NodeDeps, settings: &Settings, addresses: &BTreeMap<NodeId, String>) {
    let result = tertulia_node::addresses::set_addresses(deps, settings, addresses).await;
    result.unwrap_or_else(|error| panic!("set-addresses failed: {error}"));
}

/// Samples node state that clients cannot see, by default once per second.
fn monitor_internals(node: &Node, shared: Rc<Shared>) -> impl Future<Output = ()> + use<> {
    let id = node.id().0;
    let coordinator = node.replication().coordinator.clone();
    let registers = node.registers().clone();
    let replica = coordinator.replica().clone();
    async move {
        let mut last_floor = registers.floor_version();
        let mut last_corrupt = 0_usize;
        loop {
            tokio::time::sleep(shared.monitor_interval.unwrap_or(Duration::from_secs(1))).await;
            let floor = registers.floor_version();
            shared.hit(sometimes::TOMBSTONES_COLLECTED, u64::from(floor > last_floor));
            let layout = &coordinator.layouts().current().layout;
            let has_excluded = layout.change.is_none() && !layout.is_stable();
            let has_collected = has_excluded && floor > last_floor;
            shared.hit(sometimes::COLLECTED_DURING_EXCLUSION, u64::from(has_collected));
            last_floor = floor;
            if shared.monitor_interval.is_some() {
                let count = registers.catalog().freed_streams().len();
                shared.stream_tombstones.borrow_mut().insert(id, count);
            }
            let corrupt = replica.corruption().len();
            shared.hit(
                sometimes::CORRUPT_STREAM_REPAIRED,
                last_corrupt.saturating_sub(corrupt) as u64,
            );
            last_corrupt = corrupt;
            shared.corrupt_streams.borrow_mut().insert(id, corrupt);
            shared.commits.borrow_mut().insert(id, replica.store().commit_number());
            for cell in replica.loaded_cells() {
                let (corrupt_messages, has_retired) =
                    cell.decide(|s| (s.messages().corrupt_count(), s.context().has_retired()));
                shared.hit(sometimes::CORRUPT_MESSAGE_FOUND, u64::from(corrupt_messages > 0));
                shared.hit(sometimes::INCARNATIONS_RETIRED, u64::from(has_retired));
                if shared.monitor_interval.is_some()
                    && let Some(stream) = coordinator.find_stream(cell.generation)
                    && coordinator.is_dispatcher(&stream)
                {
                    shared.dispatchers.borrow_mut().insert((cell.generation.to_string(), id));
                }
            }
        }
    }
}

/// All machines of a run.
pub struct Cluster {
    seed: u64,
    /// The number of machines that bootstrap the cluster. They come first in `machines`.
    initial_members: usize,
    machines: Vec<Machine>,
    shared: Rc<Shared>,
    /// Temporary faults, each with the time in ms at which it is cleared.
    active_faults: RefCell<Vec<(u64, Fault)>>,
    partial_failures: PartialFailures,
    pub dns: Dns,
    spares: Spares,
    /// The time at which the last fault that delays progress reports was cleared.
    reports_resumed_ms: Cell<u64>,
    /// The total number of process starts on all machines.
    pub starts: Cell<u64>,
}

impl Cluster {
    /// Creates `nodes` machines, of which the first `initial_members` bootstrap the cluster.
    pub fn new(seed: u64, nodes: usize, initial_members: usize, shared: Rc<Shared>) -> Rc<Self> {
        let machines = (0..nodes).map(|index| Machine::new(seed, index, &shared)).collect();
        let dns = Dns::new(uses_names(seed));
        (0..nodes).for_each(|index| dns.publish(index));
        *shared.nodes.borrow_mut() = vec![None; nodes];
        // Half of the large clusters are spread over three zones.
        let has_zones = nodes >= 5 && (seed / 16) % 2 == 1;
        let zone = |index| if has_zones { format!("hall-{}", index % 3) } else { String::new() };
        *shared.zones.borrow_mut() = (0..nodes).map(zone).collect();
        shared.may_lose_one_member.set(initial_members >= 3);
        let reports_resumed_ms = Cell::new(0);
        Rc::new(Self {
            seed,
            initial_members,
            machines,
            shared,
            active_faults: RefCell::default(),
            partial_failures: PartialFailures::default(),
            dns,
            spares: Spares::default(),
            reports_resumed_ms,
            starts: Cell::default(),
        })
    }

    /// Counts a new process start on a machine and returns the dependencies for its node.
    fn prepare_start(&self, index: usize) -> NodeDeps {
        let machine = &self.machines[index];
        machine.start_count.set(machine.start_count.get() + 1);
        self.starts.set(self.starts.get() + 1);
        self.deps(index, machine)
    }

    fn deps(&self, index: usize, machine: &Machine) -> NodeDeps {
        let start_count = machine.start_count.get();
        let mut memory = MemoryPlan::for_limit(None);
        // Four seeds in five page their indexes. The seed of the directed tests does not.
        if self.seed % 5 != 1 {
            let cache_bytes =
                IndexLimits::TINY.cache_bytes << (3 * ((self.seed / 5 + index as u64) % 3));
            memory.indexes = IndexLimits { cache_bytes, ..IndexLimits::TINY };
        }
        if self.seed % 5 == 2 {
            // Windows shrink at every opportunity.
            memory.window_bytes = 0;
        }
        memory.budget_bytes = self.shared.memory_budget_bytes.get().unwrap_or(memory.budget_bytes);
        NodeDeps {
            net: Arc::new(SimNet {
                node: index,
                failures: self.partial_failures.clone(),
                dns: self.dns.clone(),
            }),
            disk: Arc::new(machine.disk.borrow().current().clone()),
            clock: machine.clock.clone(),
            rng: Arc::new(SimRng::new(self.seed ^ (index as u64) << 48 ^ start_count << 32)),
            spawn: Arc::new(SimSpawn {
                node: index,
                latency: machine.latency.clone(),
                failures: self.partial_failures.clone(),
            }),
            secret: match self.shared.secrets.borrow().get(&index) {
                Some(list) => ClusterSecret::parse(list).unwrap(),
                None => secret(),
            },
            may_share_secret: false,
            admin_password: None,
            password_cost_log2: 1,
            cpu_utilization: Arc::new(|| 1.0),
            metrics: Arc::new(String::new),
            memory,
            memory_limit_bytes: None,
            resident_memory: || None,
            // `aws-lc` takes its entropy from the kernel, and a handshake costs more than the rest
            // of a request. Everything above TLS is production code.
            uses_tls: false,
            replaces: machine.replaces.get(),
            joined_through: None,
            before_serving: None,
            readiness: Default::default(),
        }
    }

    /// Returns a node's settings. As in a real cluster, the node knows its peers only by address.
    fn settings(&self, index: usize) -> Settings {
        let mut settings = Settings::default();
        settings.http.listen = (Ipv4Addr::UNSPECIFIED, HTTP_PORT).into();
        settings.auth.registration = RegistrationPolicy::Open;
        settings.auth.default_quotas = self.shared.default_quotas;
        // Directed scenarios use no tokens.
        settings.auth.oidc =
            self.shared.monitor_interval.is_none().then(crate::scenarios::oidc_settings);
        settings.webhooks = crate::endpoint::webhook_settings();
        // A tiny cache forces rows to be reread from disk, which exposes corruption.
        settings.store.cache_bytes = 1 << 16;
        // Small segments cause many checkpoints per run.
        settings.store.segment_bytes = [64 << 10, 256 << 10][index % 2];
        settings.store.format_level_max =
            crate::upgrades::binary(&self.shared, index, self.machines[index].start_count.get());
        settings.cluster.zone = Zone::parse(&self.shared.zones.borrow()[index]).ok();
        let host = self.dns.host(index);
        settings.http.advertise = Some(HostPort { host, port: HTTP_PORT });
        settings.cluster.listen = Some((Ipv4Addr::UNSPECIFIED, PEER_PORT).into());
        if self.shared.uses_join_setting && index >= self.initial_members {
            settings.cluster.join = Some(self.dns.address(index % self.initial_members));
            return settings;
        }
        // Initial members list only each other as seeds, and a sole initial member has none. Nodes
        // that join later list all machines.
        let seed_count =
            if index < self.initial_members { self.initial_members } else { self.machines.len() };
        if seed_count > 1 {
            settings.cluster.seeds = (0..seed_count).map(|seed| self.dns.address(seed)).collect();
            settings.cluster.bootstrap_expect = Some(seed_count as u64);
        }
        settings
    }

    /// Adds the machines to the simulation.
    pub fn add_hosts(self: &Rc<Self>, sim: &mut Sim<'_>) {
        for index in 0..self.machines.len() {
            let cluster = self.clone();
            sim.host(self.machines[index].name.as_str(), move || {
                let cluster = cluster.clone();
                async move {
                    let reason = cluster.run_node(index).await;
                    *cluster.machines[index].process.borrow_mut() = Process::Exited(reason);
                    // `tick` then kills the remaining tasks of the process.
                    std::future::pending().await
                }
            });
        }
    }

    /// Runs a node until it exits, and returns the reason.
    async fn run_node(&self, index: usize) -> String {
        let name = &self.machines[index].name;
        if self.machines[index].must_recover.take() {
            let deps = self.prepare_start(index);
            let settings = self.settings(index);
            let surviving =
                SurvivorData::open(&deps, &settings).unwrap_or_else(|error| panic!("{error}"));
            surviving.check_peers(&deps, &settings).await.unwrap();
            surviving.recover(&deps).await.unwrap();
        }
        if let Some(addresses) = self.machines[index].pending_addresses.take() {
            set_addresses(&self.prepare_start(index), &self.settings(index), &addresses).await;
        }

        let result = Node::start(self.prepare_start(index), self.settings(index)).await;
        match result.inspect_err(|error| self.check_original(index, error)) {
            Ok(node) => {
                let is_member = self.machines[index].member.get() == Some(node.id());
                let has_moved = self.machines[index].is_moving.take() && is_member;
                self.shared.hit(sometimes::MEMBER_MOVED, u64::from(has_moved));
                self.shared.nodes.borrow_mut()[index] = Some(node.id().0);
                // In most seeds, the change logs are so short that they overflow.
                if let Some(entries) =
                    [Some(0), None, Some(3), Some(8), Some(32)][self.seed as usize % 5]
                {
                    node.replication().coordinator.replica().limit_change_logs(entries);
                }
                self.shared.restarting.borrow_mut().remove(&index);
                self.machines[index].disk.borrow_mut().mark_used();
                self.machines[index].up_since_ms.set(Some(sim_now().as_millis() as u64));
                self.shared.log(
                    sim_now(),
                    &format!("{name} started, incarnation {}", node.incarnation().0),
                );
                tokio::task::spawn_local(monitor_internals(&node, self.shared.clone()));
                let reason = tokio::select! {
                    reason = node.wait_for_fatal_error() => Some(reason.to_owned()),
                    error = node.wait_for_unsupported_level() => Some(error.to_string()),
                    () = self.machines[index].shutdown.notified() => None,
                    () = self.track_membership(index, &node) => None,
                };
                self.machines[index].is_stopping.set(true);
                match reason {
                    Some(reason) => {
                        node.abort();
                        reason
                    }
                    None => {
                        node.stop().await;
                        "shutdown was requested".to_owned()
                    }
                }
            }
            Err(
                error @ (StartError::StaleData { .. }
                | StartError::StaleCopy { .. }
                | StartError::Replaced { .. }
                | StartError::UnusedStore { .. }),
            ) => {
                // Like `tertulia serve`, set the store aside and start a new node. At a new
                // address, the error tells the operator to do that.
                self.machines[index].is_store_unusable.set(true);
                error.to_string()
            }
            // Without the table directory, the node cannot even read its own identity.
            Err(error)
                if error.is_data_loss() && self.machines[index].disk.borrow().has_corrupt_root =>
            {
                self.machines[index].is_store_unusable.set(true);
                error.to_string()
            }
            // A corrupt row must never prevent a node from starting, regardless of how its last
            // process exited.
            Err(error) if error.to_string().contains("corrupt") => panic!("{name}: {error}"),
            Err(error) => format!("failed to start: {error}"),
        }
    }

    /// Maintains the simulated `member` file as `tertulia serve` does. Never returns.
    async fn track_membership(&self, index: usize, node: &Node) {
        let machine = &self.machines[index];
        loop {
            match node.member_state() {
                MemberState::Clustered(member) => {
                    machine.member.set(Some(member.node));
                    let has_replaced = machine.replaces.take().is_some();
                    self.shared.hit(sometimes::STORE_REPLACED, u64::from(has_replaced));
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

    fn host(&self, index: usize) -> &str {
        self.machines.get(index).map_or(CLIENTS, |machine| machine.name.as_str())
    }

    fn log(&self, sim: &Sim<'_>, event: &str) {
        self.shared.log(sim.elapsed(), event);
    }

    /// Stops the process on a machine. Detaches the disk first, so that the dying process cannot
    /// write to it.
    pub fn stop(&self, sim: &mut Sim<'_>, index: usize, kind: StopKind, down_ms: u64) {
        let machine = &self.machines[index];
        let now_ms = sim.elapsed().as_millis() as u64;
        self.log(sim, &format!("{} stopped: {kind:?}, down for {down_ms} ms", machine.name));
        machine.disk.borrow_mut().stop(kind, now_ms);
        if kind == StopKind::Wiped {
            self.shared.nodes.borrow_mut()[index] = None;
            // The `member` file survives when a store is set aside, but not when the disk is lost.
            let member = machine.member.get().filter(|_| machine.is_store_unusable.take());
            machine.member.set(member);
            machine.replaces.set(member);
        }
        self.shared.restarting.borrow_mut().insert(index);
        machine.is_store_unusable.set(false);
        machine.pending_power_loss.set(None);
        machine.disk_failure.set(None);
        machine.up_since_ms.set(None);
        machine.is_stopping.set(false);
        sim.crash(machine.name.as_str());
        if kind != StopKind::Killed {
            machine.clock.reboot(now_ms);
        }
        *machine.process.borrow_mut() = Process::Down(now_ms + down_ms);
    }

    /// Returns whether every node knows the progress of every other node. Backups are restored only
    /// when this holds. Otherwise the only nodes that could detect the restore might be down, which
    /// would amount to two failures among three nodes.
    fn is_progress_known(&self, now_ms: u64) -> bool {
        let is_old_enough = |since_ms: u64| since_ms + PROGRESS_SYNC_MS <= now_ms;
        let are_reports_delayed =
            self.active_faults.borrow().iter().any(|(_, fault)| fault.delays_progress_reports());
        !are_reports_delayed
            && is_old_enough(self.reports_resumed_ms.get())
            && self
                .machines
                .iter()
                .all(|machine| machine.up_since_ms.get().is_some_and(is_old_enough))
    }

    /// Returns whether a machine's clock may be skewed. In runs with accurate clocks, only one
    /// machine qualifies, and only if accurate clocks form a majority.
    fn may_skew_clock(&self, index: usize) -> bool {
        let is_designated_machine =
            self.initial_members >= 3 && index == (self.seed / 8) as usize % self.initial_members;
        is_designated_machine || !self.shared.has_accurate_clocks.get()
    }

    /// Returns whether some member's clock still has a vote after a step of one machine's clock.
    /// Otherwise each member would follow its own, and reject the sends of those that are ahead.
    fn keeps_a_valid_clock(&self, index: usize, by_ms: i64) -> bool {
        let is_valid_after_step = |(other, machine): (usize, &Machine)| {
            let step_ms = if other == index { by_ms } else { 0 };
            let is_relevant = other == index || machine.member.get().is_some();
            is_relevant && machine.clock.is_valid_after(step_ms)
        };
        self.machines.len() == 1 || self.machines.iter().enumerate().any(is_valid_after_step)
    }

    /// Injects a fault.
    pub fn inject(&self, sim: &mut Sim<'_>, fault: &Fault) {
        self.log(sim, &format!("fault {fault:?}"));
        let now_ms = sim.elapsed().as_millis() as u64;
        let clear_after =
            |ms: u64| self.active_faults.borrow_mut().push((now_ms + ms, fault.clone()));
        let is_running = |index: usize| *self.machines[index].process.borrow() == Process::Running;
        let may_lose_one_member = self.shared.may_lose_one_member.get();
        let may_corrupt = may_lose_one_member || self.machines.len() == 1;
        if let Some(ms) = fault.partial_failure_ms() {
            self.partial_failures.add(fault);
            clear_after(ms);
        }
        match *fault {
            // Some libraries spawn their own tasks, which keep running but must not be heard.
            Fault::Freeze { node, .. } => self.hold_links(sim, node),
            Fault::Kill { node, down_ms } if is_running(node) => {
                self.stop(sim, node, StopKind::Killed, down_ms);
            }
            Fault::Restart { node } if is_running(node) => {
                self.machines[node].shutdown.notify_waiters()
            }
            Fault::KillTwo { nodes, down_ms } => {
                if self.initial_members >= 5 && nodes.into_iter().all(is_running) {
                    self.shared.double_outages.borrow_mut().push((now_ms, now_ms + down_ms));
                }
                for node in nodes.into_iter().filter(|node| is_running(*node)) {
                    self.stop(sim, node, StopKind::Killed, down_ms);
                }
            }
            Fault::WipeTwo { nodes, down_ms }
                if self.shared.may_lose_two_members.take() && nodes.into_iter().all(is_running) =>
            {
                nodes.into_iter().for_each(|node| self.stop(sim, node, StopKind::Wiped, down_ms));
            }
            Fault::Wipe { node, down_ms } if is_running(node) && may_lose_one_member => {
                self.stop(sim, node, StopKind::Wiped, down_ms);
            }
            Fault::Restore { node, down_ms }
                if may_lose_one_member
                    && self.is_progress_known(now_ms)
                    && self.machines[node].disk.borrow().has_restorable_backup(now_ms) =>
            {
                self.shared.hit(sometimes::DISK_RESTORED, 1);
                self.machines[node].may_have_lost_data.set(true);
                self.stop(sim, node, StopKind::Restored(down_ms), down_ms);
            }
            Fault::PowerLoss { node, operations, tear_seed, down_ms } if is_running(node) => {
                let machine = &self.machines[node];
                machine.pending_power_loss.set(Some((tear_seed, down_ms)));
                machine.disk.borrow().current().cut_power_after(operations);
            }
            Fault::FailSync { node, tear_seed, down_ms } if is_running(node) => {
                self.machines[node].disk_failure.set(Some((tear_seed, down_ms)));
                self.machines[node].disk.borrow().current().fail_sync(true);
            }
            Fault::FailWrites { node, tear_seed, down_ms } if is_running(node) => {
                self.machines[node].disk_failure.set(Some((tear_seed, down_ms)));
                self.machines[node].disk.borrow().current().fail_writes(true);
            }
            Fault::DiskFull { node, free_bytes, ms } => {
                let disk = self.machines[node].disk.borrow();
                disk.current().set_capacity(Some(disk.current().allocated_bytes() + free_bytes));
                clear_after(ms);
            }
            Fault::CorruptRow { node, selector, corruption, is_offline: true }
                if may_corrupt && is_running(node) =>
            {
                self.restart_with_corruption(node, self.table_for(selector), selector, corruption);
            }
            Fault::CorruptRow { node, selector, corruption, .. } if may_lose_one_member => {
                self.corrupt_row(node, self.table_for(selector), selector, corruption)
            }
            Fault::FailReads { node, count } if may_lose_one_member => self.fail_reads(node, count),
            Fault::CorruptPages { node, stride } => {
                self.with_scratch(node, |it| it.corrupt(stride))
            }
            Fault::StalePage { node } => self.with_scratch(node, |it| it.loses_next_write = true),
            Fault::UnwritablePages { node, ms } => {
                self.with_scratch(node, |it| it.fails_writes = true);
                clear_after(ms);
            }
            Fault::ClockStep { node, by_ms }
                if self.may_skew_clock(node) && self.keeps_a_valid_clock(node, by_ms) =>
            {
                self.machines[node].clock.step(by_ms)
            }
            Fault::ClockRate { node, fast_ppm } if self.may_skew_clock(node) => {
                self.machines[node].clock.set_rate(now_ms, fast_ppm);
            }
            Fault::SlowSync { node, sync_ms, ms } => {
                self.machines[node].latency.set(Some(sync_ms));
                clear_after(ms);
            }
            Fault::Pause { node, ms } => {
                self.machines[node].latency.set(Some(ms));
                self.hold_links(sim, node);
                clear_after(ms);
            }
            Fault::Partition { from, to, is_one_way: true, ms } => {
                sim.partition_oneway(self.host(from), self.host(to));
                clear_after(ms);
            }
            Fault::Partition { from, to, is_one_way: false, ms } => {
                sim.partition(self.host(from), self.host(to));
                clear_after(ms);
            }
            Fault::Hold { from, to, ms } => {
                sim.hold(self.host(from), self.host(to));
                clear_after(ms);
            }
            Fault::Loss { from, to, per_mille, ms } => {
                let rate = per_mille as f64 / 1_000.0;
                sim.set_link_fail_rate(self.host(from), self.host(to), rate);
                clear_after(ms);
            }
            Fault::Delay { from, to, max_ms, ms } => {
                let max = Duration::from_millis(max_ms);
                sim.set_link_max_message_latency(self.host(from), self.host(to), max);
                clear_after(ms);
            }
            Fault::Copy { .. } => self.inject_copy(sim, fault),
            // Partial failures were added above. Apart from those of addresses, any other fault is
            // skipped, because the node is not running or the cluster cannot afford to lose it.
            _ => self.inject_address_fault(sim, fault),
        }
    }

    fn hold_links(&self, sim: &Sim<'_>, node: usize) {
        let others = (0..=self.machines.len()).filter(|to| *to != node);
        others.for_each(|to| sim.hold(self.host(node), self.host(to)));
    }

    fn release_links(&self, sim: &Sim<'_>, node: usize) {
        let others = (0..=self.machines.len()).filter(|to| *to != node);
        others.for_each(|to| sim.release(self.host(node), self.host(to)));
    }

    fn clear(&self, sim: &mut Sim<'_>, fault: &Fault) {
        self.partial_failures.remove(fault);
        self.clear_address_fault(fault);
        if fault.delays_progress_reports() {
            self.reports_resumed_ms.set(sim.elapsed().as_millis() as u64);
        }
        match *fault {
            Fault::DiskFull { node, .. } => {
                let disk = self.machines[node].disk.borrow();
                if disk.current().rejected_writes() > 0 {
                    self.shared.hit(sometimes::FULL_DISK_WRITE, 1);
                }
                disk.current().set_capacity(None);
            }
            Fault::UnwritablePages { node, .. } => {
                self.with_scratch(node, |it| it.fails_writes = false)
            }
            Fault::SlowSync { node, .. } => self.machines[node].latency.set(None),
            Fault::Pause { node, .. } => {
                self.machines[node].latency.set(None);
                self.release_links(sim, node);
            }
            Fault::Freeze { node, .. } => self.release_links(sim, node),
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

    /// Clears expired faults and restarts processes that have exited. Called once per simulation
    /// step.
    pub fn tick(&self, sim: &mut Sim<'_>) {
        let now_ms = sim.elapsed().as_millis() as u64;
        let expired: Vec<(u64, Fault)> = self
            .active_faults
            .borrow_mut()
            .extract_if(.., |(until_ms, _)| *until_ms <= now_ms)
            .collect();
        for (_, fault) in expired {
            self.clear(sim, &fault);
        }
        for (_, fault) in self.active_faults.borrow().iter() {
            if let Fault::DiskFull { node, free_bytes: 0, .. } = fault {
                self.machines[*node].disk.borrow().current().fill_up();
            }
        }
        self.shared.hit(sometimes::LOOKUP_FAILED, self.dns.take_failed_lookups());
        self.tick_copies(sim);
        if let Some(survivor) = self.shared.survivor.take() {
            self.machines[survivor].must_recover.set(true);
            self.stop(sim, survivor, StopKind::Killed, RESTART_DELAY_MS);
            let others = (0..self.machines.len()).filter(|index| *index != survivor);
            others.for_each(|index| self.stop(sim, index, StopKind::Wiped, WIPED_DOWN_MS));
        }
        for (index, machine) in self.machines.iter().enumerate() {
            self.count_failed_reads(index);
            let is_power_off = machine.disk.borrow().current().is_power_off();
            let process = machine.process.borrow().clone();
            match (process, machine.pending_power_loss.get()) {
                (Process::Down(until_ms), _) if until_ms <= now_ms => {
                    machine.disk.borrow_mut().take_backup(now_ms);
                    if let Some((table, selector, corruption)) = machine.pending_corruption.take() {
                        self.corrupt_row(index, table, selector, corruption);
                    }
                    if machine.disk.borrow().current().has_lost_writes() {
                        self.shared.hit(sometimes::STALE_PAGE_CACHE, 1);
                    }
                    *machine.process.borrow_mut() = Process::Running;
                    sim.bounce(machine.name.as_str());
                }
                (Process::Down(_), _) => {}
                (_, Some((tear_seed, down_ms))) if is_power_off => {
                    self.stop(sim, index, StopKind::PowerLoss(tear_seed), down_ms);
                }
                (Process::Exited(reason), _) => {
                    self.log(sim, &format!("{} exited: {reason}", machine.name));
                    let ran_out_of_space = machine.disk.borrow().current().has_failed_for_space();
                    assert!(
                        !ran_out_of_space,
                        "{} exited because its disk was full, instead of rejecting writes: {reason}",
                        machine.name
                    );
                    self.handle_unreadable_store(index, &reason);
                    let (kind, down_ms) = match machine.disk_failure.get() {
                        _ if machine.is_store_unusable.get() => (StopKind::Wiped, RESTART_DELAY_MS),
                        Some((tear_seed, down_ms)) if tear_seed.is_multiple_of(2) => {
                            (StopKind::Killed, down_ms)
                        }
                        Some((tear_seed, down_ms)) => (StopKind::PowerLoss(tear_seed), down_ms),
                        None => (StopKind::Killed, RESTART_DELAY_MS),
                    };
                    self.stop(sim, index, kind, down_ms);
                }
                (Process::Running, _)
                    if self.shared.restart_requests.borrow_mut().remove(&index) =>
                {
                    self.stop(sim, index, StopKind::Killed, RESTART_DELAY_MS);
                }
                (Process::Running, _)
                    if now_ms.is_multiple_of(BACKUP_INTERVAL_MS)
                        && !self.shared.skips_disk_backups =>
                {
                    machine.disk.borrow_mut().take_backup(now_ms);
                }
                (Process::Running, _) => {}
            }
        }
    }

    /// Clears all faults.
    pub fn heal(&self, sim: &mut Sim<'_>) {
        let active_faults = std::mem::take(&mut *self.active_faults.borrow_mut());
        for (_, fault) in active_faults {
            self.clear(sim, &fault);
        }
        for index in 0..self.machines.len() {
            let machine = &self.machines[index];
            machine.latency.set(None);
            machine.clock.set_rate(sim.elapsed().as_millis() as u64, 0);
            machine.disk.borrow().heal();
            if machine.pending_power_loss.get().is_some() {
                // The disk operation that would have triggered the power loss never happened.
                let (tear_seed, down_ms) = machine.pending_power_loss.take().unwrap_or_default();
                self.stop(sim, index, StopKind::PowerLoss(tear_seed), down_ms);
            }
            self.start(index);
        }
        self.log(sim, "healed");
        self.shared.is_healed.set(true);
    }
}
