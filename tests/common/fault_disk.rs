//! An in-memory disk that injects faults, such as power loss, I/O errors, corruption and lack of
//! space.
//!
//! The disk has two files: the tables and the journal. An *image* is the length of the tables file
//! (eight bytes), followed by the contents of both files.
#![allow(dead_code)]

use crate::fault_scratch::Scratch;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, mpsc};
use tertulia_base::env::{BallastFile, BlockFile, Disk, ScratchFile};
use tertulia_base::format::FormatLevel;
use tertulia_store::StoreSettings;

const SECTOR_BYTES: usize = 512;
const BLOCK_BYTES: usize = 4096;
/// The error message of an injected read failure.
pub const READ_ERROR: &str = "EIO on read";

/// Settings for an in-memory store whose segments fill up after a few dozen commits.
pub const SMALL_STORE: StoreSettings = StoreSettings {
    cache_bytes: 1 << 20,
    segment_bytes: 256 << 10,
    reserve_bytes: 0,
    format_level_max: FormatLevel::LATEST,
};

/// Combines the tables file and the journal file into an image.
pub fn join_image([tables, journal]: [&[u8]; 2]) -> Vec<u8> {
    [&tables.len().to_le_bytes(), tables, journal].concat()
}

/// Splits an image into the tables file and the journal file.
pub fn split_image(image: &[u8]) -> [&[u8]; 2] {
    let (len, files) = image.split_first_chunk().unwrap();
    files.split_at(usize::from_le_bytes(*len)).into()
}

#[derive(Debug)]
enum PendingOp {
    Write(u64, Vec<u8>),
    SetLen(u64),
}

/// A fault-injecting disk. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct FaultDisk {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Signaled when a sync starts waiting, and when blocked syncs may continue.
    changed: Condvar,
}

/// One of the disk's files. The index is 0 for the tables and 1 for the journal.
#[derive(Debug)]
struct FaultFile(FaultDisk, usize);

#[derive(Debug, Default)]
struct FileState {
    /// The contents that readers see.
    cached: Vec<u8>,
    /// The contents as of the last sync.
    durable: Vec<u8>,
    /// Writes since the last sync, in order.
    pending: Vec<PendingOp>,
    /// Whether each block of `cached` has been written.
    allocated: Vec<bool>,
    /// Whether `cached` contains writes that a failed sync has lost.
    has_lost_writes: bool,
    /// Offsets that are unreadable until they are written or discarded. They persist across
    /// restarts and power losses.
    bad_sectors: BTreeSet<u64>,
}

/// The number of failed reads, by cause.
#[derive(Clone, Copy, Debug, Default)]
pub struct FailedReads {
    pub transient: u64,
    pub bad_sector: u64,
}

#[derive(Debug, Default)]
struct State {
    /// The tables and the journal.
    files: [FileState; 2],
    scratch: Scratch,
    scratch_hold: Option<mpsc::Receiver<()>>,
    is_power_off: bool,
    fail_sync: bool,
    fail_writes: bool,
    fail_journal_reads: bool,
    fail_discards: bool,
    /// Number of upcoming reads that will fail.
    reads_to_fail: u64,
    failed_reads: FailedReads,
    hold_sync: bool,
    syncs_held: usize,
    capacity: Option<u64>,
    ballast_bytes: u64,
    has_had_ballast: bool,
    /// The number of writes rejected for lack of space, and whether the last write was one of them.
    rejected_writes: u64,
    is_out_of_space: bool,
    /// Number of writes, length changes and syncs until the scheduled power failure.
    operations_left: Option<u64>,
    operations: u64,
    syncs: u64,
    discards: u64,
    /// The most bytes freed by a single call, for the tables file and for the journal.
    largest_release_bytes: [u64; 2],
}

impl FaultDisk {
    /// Creates an empty disk without faults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a disk whose durable contents are `image`.
    pub fn with_image(image: Vec<u8>) -> Self {
        let disk = Self::new();
        disk.lock().files = split_image(&image).map(|file| FileState {
            cached: file.to_vec(),
            durable: file.to_vec(),
            pending: Vec::new(),
            allocated: file.chunks(BLOCK_BYTES).map(|block| block != [0; BLOCK_BYTES]).collect(),
            has_lost_writes: false,
            bad_sectors: BTreeSet::new(),
        });
        disk
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock().unwrap()
    }

    /// Cuts the power and returns the disk as it would be after a restart. Each unsynced write
    /// independently survives, is lost or is torn. The fraction that survives depends on the seed
    /// and can be 100%, so even unacknowledged writes may be present.
    pub fn power_loss(&self, seed: u64) -> Self {
        self.cut_power();
        let state = self.lock();
        let mut rng = Xorshift::new(seed);
        let survival_percent = [33, 66, 95, 100][rng.below(4) as usize];
        let [tables, journal] =
            state.files.each_ref().map(|file| file.after_power_loss(&mut rng, survival_percent));
        let next = Self::with_image(join_image([&tables, &journal]));
        next.lock().ballast_bytes = state.ballast_bytes;
        for (new_file, old) in next.lock().files.iter_mut().zip(&state.files) {
            new_file.bad_sectors.clone_from(&old.bad_sectors);
        }
        next
    }

    /// Returns the disk as it would be after the process is killed: all writes are visible, but
    /// unsynced ones may still be lost later. The old disk fails from now on.
    pub fn after_crash(&self) -> Self {
        self.cut_power();
        let mut state = self.lock();
        let disk = Self::new();
        {
            let mut next = disk.lock();
            next.files = state.files.each_mut().map(|file| FileState {
                cached: file.cached.clone(),
                durable: file.durable.clone(),
                pending: std::mem::take(&mut file.pending),
                allocated: file.allocated.clone(),
                has_lost_writes: file.has_lost_writes,
                bad_sectors: file.bad_sectors.clone(),
            });
            next.capacity = state.capacity;
            next.ballast_bytes = state.ballast_bytes;
            next.has_had_ballast = state.has_had_ballast;
        }
        disk
    }

    /// Returns the image as of the last sync.
    pub fn durable_image(&self) -> Vec<u8> {
        join_image(self.lock().files.each_ref().map(|file| &file.durable[..]))
    }

    /// Makes every write and sync fail from now on, including blocked syncs.
    pub fn cut_power(&self) {
        self.lock().is_power_off = true;
        self.shared.changed.notify_all();
    }

    /// Schedules a power failure during the `n`th write, length change or sync from now.
    pub fn cut_power_after(&self, n: u64) {
        self.lock().operations_left = Some(n);
    }

    pub fn is_power_off(&self) -> bool {
        self.lock().is_power_off
    }

    /// Sets whether syncs fail with EIO.
    pub fn fail_sync(&self, fail: bool) {
        self.lock().fail_sync = fail;
    }

    /// Sets whether writes fail with EIO.
    pub fn fail_writes(&self, fail: bool) {
        self.lock().fail_writes = fail;
    }

    /// Sets whether discards fail, as on a file system without holes. The scratch file is exempt.
    pub fn fail_discards(&self, fail: bool) {
        self.lock().fail_discards = fail;
    }

    /// Inspects or damages the scratch file.
    pub fn with_scratch<T>(&self, f: impl FnOnce(&mut Scratch) -> T) -> T {
        f(&mut self.lock().scratch)
    }

    /// Blocks the next write to a scratch file until the result is dropped.
    pub fn hold_next_scratch_write(&self) -> mpsc::Sender<()> {
        let (sender, receiver) = mpsc::channel();
        self.lock().scratch_hold = Some(receiver);
        sender
    }

    /// Sets whether journal reads fail with EIO.
    pub fn fail_journal_reads(&self, fail: bool) {
        self.lock().fail_journal_reads = fail;
    }

    /// Makes reads that cover this offset of the tables file fail with EIO, until a write remaps
    /// the sector.
    pub fn fail_table_reads_at(&self, offset: u64) {
        self.lock().files[0].bad_sectors.insert(offset);
    }

    /// Injects a bad sector at an image offset, which may be in either file.
    pub fn fail_reads_at(&self, offset: usize) {
        let mut state = self.lock();
        let (file, offset) = state.locate(offset);
        file.bad_sectors.insert(offset as u64);
    }

    /// Makes all bad sectors readable again, with their contents intact.
    pub fn clear_bad_sectors(&self) {
        self.lock().files.iter_mut().for_each(|file| file.bad_sectors.clear());
    }

    /// Makes the next `count` reads of either file fail with EIO.
    pub fn fail_next_reads(&self, count: u64) {
        self.lock().reads_to_fail = count;
    }

    /// Returns and resets the counts of failed reads.
    pub fn take_failed_reads(&self) -> FailedReads {
        std::mem::take(&mut self.lock().failed_reads)
    }

    /// Sets the disk size in bytes. `None` means unlimited.
    pub fn set_capacity(&self, capacity: Option<u64>) {
        self.lock().capacity = capacity;
    }

    /// Simulates another process using up all free space.
    pub fn fill_up(&self) {
        let mut state = self.lock();
        state.capacity = Some(state.allocated_bytes());
    }

    /// Returns the number of writes rejected for lack of space.
    pub fn rejected_writes(&self) -> u64 {
        self.lock().rejected_writes
    }

    /// Returns whether the last write failed for lack of space even though the store had already
    /// allocated its ballast.
    pub fn has_failed_for_space(&self) -> bool {
        let state = self.lock();
        state.is_out_of_space && state.has_had_ballast
    }

    /// Returns whether readers see writes that a failed sync has lost.
    pub fn has_lost_writes(&self) -> bool {
        self.lock().files.iter().any(|file| file.has_lost_writes && file.cached != file.uncached())
    }

    /// Blocks syncs until `release_sync` is called or the power fails.
    pub fn hold_sync(&self) {
        self.lock().hold_sync = true;
    }

    /// Unblocks syncs.
    pub fn release_sync(&self) {
        self.lock().hold_sync = false;
        self.shared.changed.notify_all();
    }

    /// Waits until a sync is blocked.
    pub fn wait_for_held_sync(&self) {
        let mut state = self.lock();
        while state.syncs_held == 0 {
            state = self.shared.changed.wait(state).unwrap();
        }
    }

    /// Returns the number of successful syncs.
    pub fn syncs(&self) -> u64 {
        self.lock().syncs
    }

    /// Returns the number of discards, not counting those of the scratch file.
    pub fn discards(&self) -> u64 {
        self.lock().discards
    }

    /// Returns the number of writes, length changes and syncs so far.
    pub fn operations(&self) -> u64 {
        self.lock().operations
    }

    /// Returns the size of all written blocks plus the ballast.
    pub fn allocated_bytes(&self) -> u64 {
        self.lock().allocated_bytes()
    }

    /// Returns the size of the journal's written blocks.
    pub fn journal_bytes(&self) -> u64 {
        self.lock().files[1].allocated_bytes()
    }

    /// Returns the most journal bytes that a single call has freed.
    pub fn largest_release_bytes(&self) -> u64 {
        self.lock().largest_release_bytes[1]
    }

    /// Returns the image as readers see it.
    pub fn image(&self) -> Vec<u8> {
        join_image(self.lock().files.each_ref().map(|file| &file.cached[..]))
    }

    /// Silently flips bits in one byte of the image.
    pub fn flip(&self, offset: usize, mask: u8) {
        let mut state = self.lock();
        let (file, offset) = state.locate(offset);
        file.cached[offset] ^= mask;
        if let Some(byte) = file.durable.get_mut(offset) {
            *byte ^= mask;
        }
    }

    /// Silently zeroes the block that contains this image offset.
    pub fn zero_block(&self, offset: usize) {
        let mut state = self.lock();
        let (file, offset) = state.locate(offset);
        for bytes in [&mut file.cached, &mut file.durable] {
            if let Some(block) = bytes.chunks_mut(BLOCK_BYTES).nth(offset / BLOCK_BYTES) {
                block.fill(0);
            }
        }
    }
}

impl PendingOp {
    fn apply(&self, image: &mut Vec<u8>) {
        match self {
            Self::SetLen(len) => resize(image, *len as usize),
            Self::Write(offset, bytes) => {
                let offset = *offset as usize;
                let end = offset + bytes.len();
                if image.len() < end {
                    resize(image, end);
                }
                image[offset..end].copy_from_slice(bytes);
            }
        }
    }
}

impl State {
    /// Translates an image offset into a file and an offset within it.
    fn locate(&mut self, offset: usize) -> (&mut FileState, usize) {
        let offset = offset - size_of::<usize>();
        let tables_len = self.files[0].cached.len();
        let (file, offset) =
            if offset < tables_len { (0, offset) } else { (1, offset - tables_len) };
        (&mut self.files[file], offset)
    }

    fn allocated_bytes(&self) -> u64 {
        self.ballast_bytes
            + self.scratch.allocated_bytes
            + self.files.iter().map(FileState::allocated_bytes).sum::<u64>()
    }

    /// Applies a change that may free blocks, and updates `largest_release_bytes`.
    fn release(&mut self, file: usize, change: impl FnOnce(&mut FileState)) {
        let before = self.files[file].allocated_bytes();
        change(&mut self.files[file]);
        let released = before.saturating_sub(self.files[file].allocated_bytes());
        self.largest_release_bytes[file] = self.largest_release_bytes[file].max(released);
    }

    /// Counts an operation, and returns whether the power fails during it. In that case the write
    /// stays pending and reports an error.
    fn count_operation(&mut self) -> io::Result<bool> {
        if self.is_power_off {
            return Err(io::Error::other("the power is off"));
        }
        self.operations += 1;
        if let Some(remaining) = &mut self.operations_left {
            *remaining = remaining.saturating_sub(1);
            self.is_power_off = *remaining == 0;
        }
        Ok(self.is_power_off)
    }
}

impl FileState {
    fn allocated_bytes(&self) -> u64 {
        (self.allocated.iter().filter(|allocated| **allocated).count() * BLOCK_BYTES) as u64
    }

    fn after_power_loss(&self, rng: &mut Xorshift, survival_percent: u64) -> Vec<u8> {
        let mut image = self.durable.clone();
        for pending in &self.pending {
            let outcome = if rng.below(100) < survival_percent { 1 } else { 2 * rng.below(2) };
            match (outcome, pending) {
                (0, _) => {}
                (1, _) | (_, PendingOp::SetLen(_)) => pending.apply(&mut image),
                (_, PendingOp::Write(offset, bytes)) => {
                    for (sector, torn) in bytes.chunks(SECTOR_BYTES).enumerate() {
                        if rng.next().is_multiple_of(2) {
                            let offset = offset + (sector * SECTOR_BYTES) as u64;
                            PendingOp::Write(offset, torn.to_vec()).apply(&mut image);
                        }
                    }
                }
            }
        }
        image
    }

    /// Returns the contents that readers see once the cache is dropped.
    fn uncached(&self) -> Vec<u8> {
        let mut image = self.durable.clone();
        self.pending.iter().for_each(|pending| pending.apply(&mut image));
        image
    }

    /// Persists some pending writes and permanently loses the rest. The file length is preserved.
    fn fail_sync(&mut self, seed: u64) {
        self.durable = self.after_power_loss(&mut Xorshift::new(seed), 33);
        self.pending = vec![PendingOp::SetLen(self.cached.len() as u64)];
        self.has_lost_writes = true;
    }

    /// Returns the blocks that a write would newly allocate.
    fn new_blocks(&self, offset: u64, len: usize) -> Vec<usize> {
        let first = offset as usize / BLOCK_BYTES;
        let end = (offset as usize + len).div_ceil(BLOCK_BYTES);
        (first..end).filter(|block| !self.allocated.get(*block).copied().unwrap_or(false)).collect()
    }

    fn apply_unsynced(&mut self, pending: PendingOp) {
        let replaced = match &pending {
            PendingOp::Write(offset, bytes) => *offset..offset + bytes.len() as u64,
            PendingOp::SetLen(len) => *len..u64::MAX,
        };
        self.bad_sectors.retain(|offset| !replaced.contains(offset));
        pending.apply(&mut self.cached);
        self.allocated.resize(self.cached.len().div_ceil(BLOCK_BYTES), false);
        self.pending.push(pending);
    }
}

fn check_power(is_power_off: bool) -> io::Result<()> {
    if is_power_off { Err(io::Error::other("the power failed")) } else { Ok(()) }
}

impl Disk for FaultDisk {
    fn tables(&self) -> Arc<dyn BlockFile> {
        Arc::new(FaultFile(self.clone(), 0))
    }

    fn journal(&self) -> Arc<dyn BlockFile> {
        Arc::new(FaultFile(self.clone(), 1))
    }

    fn ballast(&self) -> Arc<dyn BallastFile> {
        Arc::new(self.clone())
    }

    fn scratch(&self) -> Arc<dyn ScratchFile> {
        self.lock().scratch = Scratch::default();
        Arc::new(self.clone())
    }
}

impl ScratchFile for FaultDisk {
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.lock().scratch.read(offset, out)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let hold = self.lock().scratch_hold.take();
        _ = hold.map(|it| it.recv());
        let mut state = self.lock();
        if state.capacity.is_some_and(|max| state.allocated_bytes() + bytes.len() as u64 > max) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.scratch.write(offset, bytes)
    }

    fn discard(&self, offset: u64, len: u64) -> io::Result<()> {
        self.lock().scratch.discard(offset, len);
        Ok(())
    }
}

impl BallastFile for FaultDisk {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.lock().ballast_bytes)
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.lock();
        let growth = bytes.saturating_sub(state.ballast_bytes);
        if growth > 0
            && state.capacity.is_some_and(|capacity| state.allocated_bytes() + growth > capacity)
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.ballast_bytes = bytes;
        state.has_had_ballast |= bytes > 0;
        Ok(())
    }
}

impl BlockFile for FaultFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.lock().files[self.1].cached.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut state = self.0.lock();
        let range = offset..offset.saturating_add(out.len() as u64);
        let is_bad = state.files[self.1].bad_sectors.range(range).next().is_some();
        let is_transient = state.reads_to_fail > 0;
        state.reads_to_fail -= u64::from(is_transient);
        state.failed_reads.transient += u64::from(is_transient);
        state.failed_reads.bad_sector += u64::from(is_bad);
        if is_bad || is_transient || (self.1 == 1 && state.fail_journal_reads) {
            return Err(io::Error::other(READ_ERROR));
        }
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        let end = offset.saturating_add(out.len());
        let bytes = state.files[self.1].cached.get(offset..end);
        out.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.0.lock();
        let is_power_off = state.count_operation()?;
        if state.fail_writes {
            return Err(io::Error::other("EIO on write"));
        }
        let blocks = state.files[self.1].new_blocks(offset, bytes.len());
        let needed = (blocks.len() * BLOCK_BYTES) as u64;
        state.is_out_of_space = state
            .capacity
            .is_some_and(|capacity| needed > 0 && state.allocated_bytes() + needed > capacity);
        if state.is_out_of_space {
            state.rejected_writes += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.files[self.1].apply_unsynced(PendingOp::Write(offset, bytes.to_vec()));
        blocks.into_iter().for_each(|block| state.files[self.1].allocated[block] = true);
        check_power(is_power_off)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.0.lock();
        let is_power_off = state.count_operation()?;
        state.release(self.1, |file| file.apply_unsynced(PendingOp::SetLen(len)));
        check_power(is_power_off)
    }

    fn discard(&self, offset: u64, len: u64) -> io::Result<()> {
        let mut state = self.0.lock();
        if state.fail_discards {
            return Err(io::ErrorKind::Unsupported.into());
        }

        let is_power_off = state.count_operation()?;
        state.discards += 1;
        state.release(self.1, |file| {
            let first = offset as usize;
            let end = file.cached.len().min((offset + len) as usize);
            if first < end {
                file.apply_unsynced(PendingOp::Write(offset, vec![0; end - first]));
                file.allocated[first.div_ceil(BLOCK_BYTES)..end / BLOCK_BYTES].fill(false);
            }
        });
        check_power(is_power_off)
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        check_power(state.count_operation()?)?;
        // A sync does not cover writes that are issued while it runs.
        let covered = state.files[self.1].pending.len();
        state.syncs_held += 1;
        if state.hold_sync {
            self.0.shared.changed.notify_all();
        }
        while state.hold_sync && !state.is_power_off {
            state = self.0.shared.changed.wait(state).unwrap();
        }
        state.syncs_held -= 1;
        check_power(state.is_power_off)?;
        if state.fail_sync {
            let seed = state.operations;
            state.files[self.1].fail_sync(seed);
            return Err(io::Error::other("EIO on fsync"));
        }
        state.syncs += 1;
        let covered: Vec<_> = state.files[self.1].pending.drain(..covered).collect();
        covered.iter().for_each(|pending| pending.apply(&mut state.files[self.1].durable));
        Ok(())
    }

    fn drop_cache(&self, range: Range<u64>) -> io::Result<()> {
        let file = &mut self.0.lock().files[self.1];
        if file.has_lost_writes {
            let [start, end] =
                [range.start, range.end].map(|offset| file.cached.len().min(offset as usize));
            let uncached = file.uncached();
            file.cached[start..end].copy_from_slice(&uncached[start..end]);
        }
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let state = self.0.lock();
        Ok(state
            .capacity
            .map_or(1 << 50, |capacity| capacity.saturating_sub(state.allocated_bytes())))
    }
}

/// A small seeded random number generator.
#[derive(Debug)]
pub struct Xorshift(u64);

impl Xorshift {
    pub fn new(seed: u64) -> Self {
        Self(seed.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    /// Returns a random number less than `n`.
    pub fn below(&mut self, n: u64) -> u64 {
        (self.next() >> 11) % n
    }
}

/// Truncates `image` or pads it with zeros. `Vec::resize` writes byte by byte unless optimized.
fn resize(image: &mut Vec<u8>, len: usize) {
    static ZEROS: [u8; 4_096] = [0; _];
    image.truncate(len);
    image.reserve(len - image.len());
    while image.len() < len {
        image.extend_from_slice(&ZEROS[..ZEROS.len().min(len - image.len())]);
    }
}
