//! The scratch file of a [`FaultDisk`](crate::fault_disk::FaultDisk).

use std::collections::{BTreeMap, BTreeSet};
use std::io;

#[derive(Debug, Default)]
pub struct Scratch {
    /// The last write to each offset.
    pages: BTreeMap<u64, Vec<u8>>,
    /// The offsets of the pages that are corrupt or stale.
    damaged: BTreeSet<u64>,
    pub fails_writes: bool,
    /// Whether the next write reports success, but leaves the previous contents.
    pub loses_next_write: bool,
    pub allocated_bytes: u64,
    pub reads: u64,
    pub damaged_reads: u64,
}

impl Scratch {
    /// Flips a bit in every `stride`th page.
    pub fn corrupt(&mut self, stride: usize) {
        for (offset, page) in self.pages.iter_mut().step_by(stride) {
            page[0] ^= u8::from(self.damaged.insert(*offset));
        }
    }

    pub fn read(&mut self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.reads += 1;
        self.damaged_reads += u64::from(self.damaged.contains(&offset));
        let page = self.pages.get(&offset).ok_or(io::ErrorKind::UnexpectedEof)?;
        let len = page.len().min(out.len());
        out[..len].copy_from_slice(&page[..len]);
        Ok(())
    }

    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.fails_writes {
            return Err(io::Error::other("EIO on write"));
        }
        if std::mem::take(&mut self.loses_next_write) {
            self.damaged.insert(offset);
        } else {
            self.damaged.remove(&offset);
            self.allocated_bytes += bytes.len() as u64;
            let old = self.pages.insert(offset, bytes.to_vec()).unwrap_or_default();
            self.allocated_bytes -= old.len() as u64;
        }
        Ok(())
    }

    pub fn discard(&mut self, offset: u64, len: u64) {
        for (_, page) in self.pages.extract_if(offset..offset + len, |_, _| true) {
            self.allocated_bytes -= page.len() as u64;
        }
    }
}
