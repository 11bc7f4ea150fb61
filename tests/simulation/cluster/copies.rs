//! Spare machines, each of which runs one process: usually on a copy of a member's data directory.
//!
//! An up-to-date copy at a new address may take the place of a member that does not respond, because
//! that is a move. The random faults therefore start only copies that must be rejected.

use super::{Cluster, Machine, RESTART_DELAY_MS};
use crate::clock::sim_now;
use crate::disk::{SimDisk, StopKind};
use crate::dns::PEER_PORT;
use crate::faults::{CopyKind, Fault};
use crate::sometimes;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tertulia_base::ids::NodeId;
use tertulia_node::config::{HostPort, Settings};
use tertulia_node::{Node, NodeDeps, StartError};
use turmoil::Sim;

/// The index of the first spare machine. It is above those of the members and the clients.
const FIRST_SPARE: usize = 100;

/// What to start on a spare machine.
#[derive(Default)]
pub struct SpareSetup {
    /// The machine whose settings are copied.
    pub original: usize,
    /// The contents of the disk, or `None` for an empty one.
    pub image: Option<Vec<u8>>,
    /// Whether the node advertises the original's address instead of that of its own machine.
    pub keeps_address: bool,
    /// The machines to list as seeds, instead of the original's seeds.
    pub seeds: Option<Vec<usize>>,
    /// The arguments of `tertulia cluster set-addresses`, if it is to run first.
    pub addresses: Option<BTreeMap<NodeId, String>>,
}

/// The state of the process on a spare machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SpareState {
    Starting,
    Running(NodeId),
    /// The start failed with this error.
    Failed(String),
}

/// The spare machines, and the copies that random faults have made.
#[derive(Default)]
pub(super) struct Spares {
    states: RefCell<Vec<Rc<RefCell<SpareState>>>>,
    copies: RefCell<Vec<Snapshot>>,
    /// The machines whose data directory was copied, each with the member that ran on it.
    originals: RefCell<BTreeSet<(usize, NodeId)>>,
}

/// A copy that must never be confirmed.
struct Snapshot {
    original: usize,
    member: NodeId,
    kind: CopyKind,
    /// How long the original is stopped when the copy starts.
    down_ms: Option<u64>,
    /// The time at which the copy is discarded.
    until_ms: u64,
    /// The contents of the disk, until the copy starts.
    image: Option<Vec<u8>>,
    /// The machine on which the copy runs, once it has started.
    spare: Option<usize>,
}

/// Runs a node on a spare machine, and records in `state` how its start ends.
async fn run_spare(
    deps: NodeDeps,
    settings: Settings,
    addresses: Option<BTreeMap<NodeId, String>>,
    state: Rc<RefCell<SpareState>>,
) -> turmoil::Result {
    if let Some(addresses) = addresses {
        super::set_addresses(&deps, &settings, &addresses).await;
    }

    let result = Node::start(deps, settings).await;
    state.replace(match &result {
        Ok(node) => SpareState::Running(node.id()),
        Err(error) => SpareState::Failed(error.to_string()),
    });
    std::future::pending().await
}

impl Cluster {
    /// Returns the contents of a machine's disk, as a snapshot of its volume would have them.
    pub fn snapshot(&self, index: usize) -> Vec<u8> {
        self.machines[index].disk.borrow().current().durable_image()
    }

    /// Restarts a machine with the contents of a snapshot.
    pub fn restore(&self, sim: &mut Sim<'_>, index: usize, image: Vec<u8>) {
        self.stop(sim, index, StopKind::Killed, RESTART_DELAY_MS);
        self.machines[index].disk.replace(SimDisk::with_image(image));
    }

    /// Returns the index that the next spare machine gets.
    pub fn next_spare(&self) -> usize {
        FIRST_SPARE + self.spares.states.borrow().len()
    }

    pub fn spare_state(&self, index: usize) -> SpareState {
        self.spares.states.borrow()[index - FIRST_SPARE].borrow().clone()
    }

    /// Starts a process on a new machine, and returns the index of that machine.
    pub fn start_spare(&self, sim: &mut Sim<'_>, setup: SpareSetup) -> usize {
        let index = self.next_spare();
        let machine = Machine::new(self.seed, index, &self.shared);
        if let Some(image) = setup.image {
            machine.disk.replace(SimDisk::with_image(image));
        }
        self.dns.publish(index);

        let mut settings = self.settings(setup.original);
        if !setup.keeps_address {
            let host = self.dns.host(index);
            settings.cluster.advertise = Some(HostPort { host, port: PEER_PORT });
        }
        if let Some(seeds) = setup.seeds {
            settings.cluster.seeds = seeds.iter().map(|seed| self.dns.address(*seed)).collect();
        }

        let state = Rc::new(RefCell::new(SpareState::Starting));
        self.spares.states.borrow_mut().push(state.clone());
        self.log(sim, &format!("n{index} started with the settings of n{}", setup.original));

        let deps = self.deps(index, &machine);
        let process = Cell::new(Some(run_spare(deps, settings, setup.addresses, state)));
        sim.host(machine.name, move || process.take().expect("a spare is never restarted"));
        index
    }

    /// Copies the data directory of a member that is up. Ignores any other fault.
    pub(super) fn inject_copy(&self, sim: &mut Sim<'_>, fault: &Fault) {
        let Fault::Copy { node, copy: kind, down_ms, ms } = *fault else { return };
        let Some(member) = self.running_member(node) else { return };

        let until_ms = sim.elapsed().as_millis() as u64 + ms;
        let image = Some(self.snapshot(node));
        let copy = Snapshot { original: node, member, kind, down_ms, until_ms, image, spare: None };
        self.spares.copies.borrow_mut().push(copy);
        self.spares.originals.borrow_mut().insert((node, member));

        // Once the original has started again, a majority knows that the copy is outdated.
        if kind == CopyKind::Outdated {
            self.stop(sim, node, StopKind::Killed, RESTART_DELAY_MS);
        }
    }

    /// Returns the node on a machine, if it is up and one of several members.
    fn running_member(&self, index: usize) -> Option<NodeId> {
        let node = self.shared.nodes.borrow()[index].map(NodeId);
        self.machines[index].member.get().filter(|it| self.is_up(index) && Some(*it) == node)
    }

    /// Starts, checks and stops the copies. Called once per simulation step.
    pub(super) fn tick_copies(&self, sim: &mut Sim<'_>) {
        self.spares.copies.borrow_mut().retain_mut(|copy| {
            let is_needed = self.advance_copy(sim, copy);
            if let Some(spare) = copy.spare.filter(|_| !is_needed) {
                self.log(sim, &format!("n{spare} stopped: {:?}", self.spare_state(spare)));
                sim.crash(format!("n{spare}"));
            }
            is_needed
        });
    }

    /// Returns whether the copy is to be kept.
    fn advance_copy(&self, sim: &mut Sim<'_>, copy: &mut Snapshot) -> bool {
        let now_ms = sim.elapsed().as_millis() as u64;
        let is_original_up = self.running_member(copy.original) == Some(copy.member);
        let must_be_rejected =
            copy.kind != CopyKind::UpToDate || (is_original_up && self.is_progress_known(now_ms));
        if now_ms >= copy.until_ms || self.shared.is_healed.get() || !must_be_rejected {
            return false;
        }

        match copy.spare {
            Some(spare) => return self.check_copy(copy, spare),
            None if is_original_up => self.start_copy(sim, copy),
            None => {}
        }
        true
    }

    fn start_copy(&self, sim: &mut Sim<'_>, copy: &mut Snapshot) {
        if let Some(down_ms) = copy.down_ms {
            self.stop(sim, copy.original, StopKind::Killed, down_ms);
        }

        let setup = SpareSetup {
            original: copy.original,
            image: copy.image.take(),
            keeps_address: copy.kind == CopyKind::SameAddress,
            ..SpareSetup::default()
        };
        self.shared.had_copy_at_new_address.update(|had_one| had_one || !setup.keeps_address);
        copy.spare = Some(self.start_spare(sim, setup));
    }

    /// Checks that a copy has not acted as the member (OnlyConfirmedProcessesSpeak). Returns whether
    /// it is still starting.
    fn check_copy(&self, copy: &Snapshot, spare: usize) -> bool {
        let Snapshot { original, kind, .. } = copy;
        let state = self.spare_state(spare);
        assert!(
            !matches!(state, SpareState::Running(_)) && !self.dns.has_gossiped(spare),
            "copy_confirmed: n{spare} acts as a member on a copy of n{original} ({kind:?})"
        );

        if matches!(&state, SpareState::Failed(error) if error.contains(" copy")) {
            self.shared.hit(sometimes::COPY_REJECTED, 1);
        }
        state == SpareState::Starting
    }

    /// Checks that a copy is not the reason why the node on a machine cannot start.
    pub(super) fn check_original(&self, index: usize, error: &StartError) {
        let machine = &self.machines[index];
        let originals = self.spares.originals.borrow();
        let was_copied = machine.member.get().is_some_and(|it| originals.contains(&(index, it)));

        let is_displaced = match error {
            StartError::Copy { .. } => true,
            StartError::StaleData { .. } | StartError::StaleCopy { .. } => {
                !machine.may_have_lost_data.get()
            }
            _ => false,
        };
        assert!(
            !(was_copied && is_displaced),
            "original_displaced: n{index} failed to start at {:?}: {error}",
            sim_now()
        );
    }
}
