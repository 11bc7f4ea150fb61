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
pub struct Tempo(Mutex<Pace>);

#[derive(Debug)]
struct Pace {
    random: Xorshift,
    max_us: u64,
}

/// A healthy disk syncs within this time.
const SYNC_MAX_US: u64 = 3_000;

impl Tempo {
    pub fn new(seed: u64) -> Self {
        Self(Mutex::new(Pace { random: Xorshift::new(seed), max_us: SYNC_MAX_US }))
    }

    /// How long the next commit waits.
    pub fn next(&self) -> Duration {
        let mut pace = self.0.lock().unwrap();
        let max_us = pace.max_us;
        Duration::from_micros(pace.random.below(max_us) + max_us / 4)
    }

    /// Sets about how long commits take; `None`: as on a healthy disk.
    pub fn set(&self, sync_ms: Option<u64>) {
        self.0.lock().unwrap().max_us = sync_ms.map_or(SYNC_MAX_US, |ms| ms * 1_000);
    }
}

/// How a process on a disk ends, and what is left on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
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
pub enum Damage {
    FlippedBit,
    /// Its whole page reads as zeros, including the keys and the other rows.
    ZeroedPage,
    /// Reads of it fail with EIO until it is overwritten.
    BadSector,
}

/// One machine's disk.
#[derive(Debug)]
pub struct SimDisk {
    life: FaultDisk,
    /// Whether a node has run on it: before that there is nothing to restore.
    is_made: bool,
    copies: VecDeque<Copy>,
}

/// What was durable at a time, in ms.
#[derive(Debug)]
struct Copy {
    at_ms: u64,
    image: Vec<u8>,
}

/// How many rows are looked for in the file before damage is given up.
const ROWS_TRIED: usize = 20;
/// How many copies are kept.
const COPIES_MAX: usize = 3;
/// How old a copy must be to be restored. A node reports once a second to the others how far it has come, and
/// they can only notice the loss of what was reported.
const COPY_AGE_MS: u64 = 3_000;

/// The tables of streams, but for the messages.
const TABLES: [Table; 7] = [
    Table::Streams,
    Table::Sizes,
    Table::Grants,
    Table::Attempts,
    Table::Open,
    Table::Marks,
    Table::Identities,
];

/// The tables of records, and the node's own rows.
pub const METADATA: [Table; 3] = [Table::Node, Table::Records, Table::Acceptors];

/// The table that damage strikes in a cluster. A third of it strikes metadata, a fifth messages.
pub fn table_of(place: u64) -> Table {
    match (place >> 48) as usize % (3 * METADATA.len()) {
        at if at < METADATA.len() => METADATA[at],
        _ => *TABLES.get((place >> 40) as usize % (TABLES.len() + 3)).unwrap_or(&Table::Messages),
    }
}

impl SimDisk {
    pub fn new() -> Self {
        let (life, copies) = (FaultDisk::new(), VecDeque::new());
        Self { life, is_made: false, copies }
    }

    /// Notes that a node runs on it.
    pub fn is_used(&mut self) {
        self.is_made = true;
    }

    /// The disk of the process that runs now.
    pub fn life(&self) -> &FaultDisk {
        &self.life
    }

    /// Keeps what is durable, for a later [`End::Restored`].
    pub fn copy(&mut self, now_ms: u64) {
        if !self.is_made {
            return;
        }
        if self.copies.len() >= COPIES_MAX {
            self.copies.pop_front();
        }
        self.copies.push_back(Copy { at_ms: now_ms, image: self.life.durable_image() });
    }

    /// Damages a row in each place where the files have it: the store leaves older copies of pages about. If the
    /// table is empty, a message is damaged instead, unless the table is one of metadata. Returns the table
    /// that was hit.
    pub fn damage(&mut self, mut table: Table, place: u64, damage: Damage) -> Option<Table> {
        let image = self.life.image();
        let mut rows = stored_rows(&image, table);
        if rows.is_empty() && !METADATA.contains(&table) {
            (table, rows) = (Table::Messages, stored_rows(&image, Table::Messages));
        }
        // A zeroed block at the journal's end looks like a torn write, which the guarantees exclude.
        let journal_bytes =
            if damage == Damage::ZeroedPage { files_of(&image)[1].len() } else { 0 };
        let image = &image[..image.len() - journal_bytes];
        // A recent row may be in the journal alone: then the next row is tried.
        let turns = rows.iter().cycle().skip(place as usize % rows.len().max(1));
        for row in turns.take(rows.len().min(ROWS_TRIED)) {
            let found = offsets_of(image, row);
            let (byte, mask) = ((place >> 20) as usize % row.len(), 1 << (place >> 56 & 7));
            for offset in found.iter().map(|at| at + byte) {
                match damage {
                    Damage::FlippedBit => self.life.flip(offset, mask),
                    Damage::ZeroedPage => self.life.zero_block(offset),
                    Damage::BadSector => self.life.fail_reads_at(offset),
                }
            }
            if !found.is_empty() {
                return Some(table);
            }
        }
        None
    }

    /// Whether there is a copy that is old enough to be restored.
    pub fn has_copy(&self, now_ms: u64) -> bool {
        self.old_copies(now_ms) > 0
    }

    fn old_copies(&self, now_ms: u64) -> usize {
        self.copies.iter().filter(|copy| copy.at_ms + COPY_AGE_MS <= now_ms).count()
    }

    /// Ends the disk of the running process, before the process itself ends, and makes that of the next one.
    pub fn end(&mut self, end: End, now_ms: u64) {
        self.life = match end {
            End::Killed => self.life.outlive(),
            End::PowerLoss(fate) => self.life.power_loss(fate),
            End::Restored(which) => {
                self.life.cut_power();
                let copy = &self.copies[which as usize % self.old_copies(now_ms)];
                self.is_made = true;
                FaultDisk::with_image(copy.image.clone())
            }
            End::Wiped => {
                self.life.cut_power();
                self.is_made = false;
                FaultDisk::new()
            }
        };
    }

    /// Ends all faults of the disk. Damage stays until the node repairs it.
    pub fn heal(&self) {
        self.life.fail_next_reads(0);
        self.life.fail_sync(false);
        self.life.fail_writes(false);
        self.life.set_cap(None);
    }
}
