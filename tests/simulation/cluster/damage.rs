//! Damaged rows and failed reads. In a run they all strike the same machine, so two copies of everything stay intact.

use super::Cluster;
use crate::common::fault_disk::READ_ERROR;
use crate::disk::{Damage, METADATA, table_of};
use crate::sometimes;

impl Cluster {
    /// Damages a row on a machine's disk. A single node has each piece of metadata twice and messages once: it
    /// loses nothing as long as the damage of a run keeps to one table of metadata.
    pub(super) fn damage(&self, at: usize, place: u64, damage: Damage) {
        let table = match self.machines.len() {
            1 => METADATA[(self.seed / 4) as usize % METADATA.len()],
            _ => table_of(place),
        };
        if let Some(table) = self.machines[at].disk.borrow_mut().damage(table, place, damage) {
            self.shared.saw(sometimes::of_damaged(table), 1);
            self.shared.saw(sometimes::PAGE_ZEROED, u64::from(damage == Damage::ZeroedPage));
        }
    }

    /// Fails the next reads of a node that is up. Errors during a start come from bad sectors.
    pub(super) fn fail_reads(&self, at: usize, count: u64) {
        if self.machines[at].up_ms.get().is_some() {
            self.machines[at].disk.borrow().life().fail_next_reads(count);
        }
    }

    pub(super) fn count_failed_reads(&self, at: usize) {
        let failed = self.machines[at].disk.borrow().life().take_failed_reads();
        for (point, count) in [
            (sometimes::READ_FAILED, failed.transient),
            (sometimes::BAD_SECTOR_READ, failed.bad_sector),
        ] {
            if count > 0 {
                self.shared.saw(point, count);
            }
        }
    }

    /// A bad sector in an open segment of the journal keeps a node from starting, so the operator replaces the node.
    /// When the run can no longer afford that, the sector becomes readable instead. A single node gets no such
    /// help, because only rows that it has twice are damaged.
    pub(super) fn handle_unreadable_store(&self, at: usize, why: &str) {
        let has_failed_to_start = self.machines[at].up_ms.get().is_none();
        if !has_failed_to_start || !why.contains(READ_ERROR) || self.machines.len() == 1 {
            return;
        }
        if self.shared.may_lose_one.get() && !self.shared.healed.get() {
            self.machines[at].is_lost.set(true);
        } else {
            self.machines[at].disk.borrow().life().clear_bad_sectors();
        }
    }
}
