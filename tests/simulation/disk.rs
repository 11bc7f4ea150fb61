//! A node's disk across restarts, and how slow it is. Each process has a `FaultDisk` of its own, so that a
//! dead one writes nothing more.

use crate::common::fault_disk::{FaultDisk, Xorshift, files_of};
use crate::common::rows::{offsets_of, stored_rows};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;
use tertulia_store::Table;

/// How long commits take.
#[derive(Debug)]
pub struct DiskLatency(Mutex<LatencyState>);

#[derive(Debug)]
struct LatencyState {
    rng: Xorshift,
    max_us: u64,
}

/// A healthy disk syncs within this time.
const SYNC_MAX_US: u64 = 3_000;

impl DiskLatency {
    pub fn new(seed: u64) -> Self {
        Self(Mutex::new(LatencyState { rng: Xorshift::new(seed), max_us: SYNC_MAX_US }))
    }

    /// How long the next commit waits.
    pub fn sample(&self) -> Duration {
        let mut state = self.0.lock().unwrap();
        let max_us = state.max_us;
        Duration::from_micros(state.rng.below(max_us) + max_us / 4)
    }

    /// Sets about how long commits take; `None`: as on a healthy disk.
    pub fn set(&self, sync_ms: Option<u64>) {
        self.0.lock().unwrap().max_us = sync_ms.map_or(SYNC_MAX_US, |ms| ms * 1_000);
    }
}

/// How a process on a disk ends, and what is left on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopKind {
    /// The process is gone, the machine runs on.
    Killed,
    /// Each write that was not synced is kept, lost or torn, as this number decides.
    PowerLoss(u64),
    /// The disk is empty.
    Wiped,
    /// An older copy of the disk is back. The number chooses among the copies that are kept.
    Restored(u64),
}

/// What happens to a stored row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Corruption {
    FlippedBit,
    /// Its whole page reads as zeros, including the keys and the other rows.
    ZeroedPage,
    /// Reads of it fail with EIO until it is overwritten.
    BadSector,
}

/// One machine's disk.
#[derive(Debug)]
pub struct SimDisk {
    current: FaultDisk,
    /// Whether a node has run on it: before that there is nothing to restore.
    has_data: bool,
    backups: VecDeque<Backup>,
}

/// What was durable at a time, in ms.
#[derive(Debug)]
struct Backup {
    at_ms: u64,
    image: Vec<u8>,
}

/// How many rows are looked for in the file before damage is given up.
const CANDIDATE_ROWS_MAX: usize = 20;
/// How many copies are kept.
const BACKUPS_MAX: usize = 3;
/// How old a copy must be to be restored. A node reports once a second to the others how far it has come, and
/// they can only notice the loss of what was reported.
const BACKUP_AGE_MIN_MS: u64 = 3_000;

/// The tables of streams, but for the messages.
const STREAM_TABLES: [Table; 7] = [
    Table::Streams,
    Table::Sizes,
    Table::Grants,
    Table::Attempts,
    Table::Pending,
    Table::DeliveryMeta,
    Table::DedupKeys,
];

/// The tables of records, and the node's own rows.
pub const METADATA_TABLES: [Table; 3] = [Table::Node, Table::Records, Table::Acceptors];

/// The table that damage strikes in a cluster. A third of it strikes metadata, a fifth messages.
pub fn select_table(selector: u64) -> Table {
    match (selector >> 48) as usize % (3 * METADATA_TABLES.len()) {
        index if index < METADATA_TABLES.len() => METADATA_TABLES[index],
        _ => *STREAM_TABLES
            .get((selector >> 40) as usize % (STREAM_TABLES.len() + 3))
            .unwrap_or(&Table::Messages),
    }
}

impl SimDisk {
    pub fn new() -> Self {
        let (current, backups) = (FaultDisk::new(), VecDeque::new());
        Self { current, has_data: false, backups }
    }

    /// Notes that a node runs on it.
    pub fn mark_used(&mut self) {
        self.has_data = true;
    }

    /// The disk of the process that runs now.
    pub fn current(&self) -> &FaultDisk {
        &self.current
    }

    /// Keeps what is durable, for a later [`StopKind::Restored`].
    pub fn take_backup(&mut self, now_ms: u64) {
        if !self.has_data {
            return;
        }
        if self.backups.len() >= BACKUPS_MAX {
            self.backups.pop_front();
        }
        self.backups.push_back(Backup { at_ms: now_ms, image: self.current.durable_image() });
    }

    /// Damages a row in each place where the files have it: the store leaves older copies of pages about. If the
    /// table is empty, a message is damaged instead, unless the table is one of metadata. Returns the table
    /// that was hit.
    pub fn corrupt_row(
        &mut self,
        mut table: Table,
        selector: u64,
        corruption: Corruption,
    ) -> Option<Table> {
        let image = self.current.image();
        let mut rows = stored_rows(&image, table);
        if rows.is_empty() && !METADATA_TABLES.contains(&table) {
            (table, rows) = (Table::Messages, stored_rows(&image, Table::Messages));
        }
        // A zeroed block at the journal's end looks like a torn write, which the guarantees exclude.
        let journal_bytes =
            if corruption == Corruption::ZeroedPage { files_of(&image)[1].len() } else { 0 };
        let image = &image[..image.len() - journal_bytes];
        // A recent row may be in the journal alone: then the next row is tried.
        let candidates = rows.iter().cycle().skip(selector as usize % rows.len().max(1));
        for row in candidates.take(rows.len().min(CANDIDATE_ROWS_MAX)) {
            let offsets = offsets_of(image, row);
            let (byte, mask) = ((selector >> 20) as usize % row.len(), 1 << (selector >> 56 & 7));
            for offset in offsets.iter().map(|row_offset| row_offset + byte) {
                match corruption {
                    Corruption::FlippedBit => self.current.flip(offset, mask),
                    Corruption::ZeroedPage => self.current.zero_block(offset),
                    Corruption::BadSector => self.current.fail_reads_at(offset),
                }
            }
            if !offsets.is_empty() {
                return Some(table);
            }
        }
        None
    }

    /// Whether there is a copy that is old enough to be restored.
    pub fn has_restorable_backup(&self, now_ms: u64) -> bool {
        self.restorable_backups(now_ms) > 0
    }

    fn restorable_backups(&self, now_ms: u64) -> usize {
        self.backups.iter().filter(|backup| backup.at_ms + BACKUP_AGE_MIN_MS <= now_ms).count()
    }

    /// Ends the disk of the running process, before the process itself ends, and makes that of the next one.
    pub fn stop(&mut self, kind: StopKind, now_ms: u64) {
        self.current = match kind {
            StopKind::Killed => self.current.after_crash(),
            StopKind::PowerLoss(tear_seed) => self.current.power_loss(tear_seed),
            StopKind::Restored(choice) => {
                self.current.cut_power();
                let backup = &self.backups[choice as usize % self.restorable_backups(now_ms)];
                self.has_data = true;
                FaultDisk::with_image(backup.image.clone())
            }
            StopKind::Wiped => {
                self.current.cut_power();
                self.has_data = false;
                FaultDisk::new()
            }
        };
    }

    /// Ends all faults of the disk. Damage stays until the node repairs it.
    pub fn heal(&self) {
        self.current.fail_next_reads(0);
        self.current.fail_sync(false);
        self.current.fail_writes(false);
        self.current.set_cap(None);
    }
}
