//! Laws of everything that reads what comes from outside: a function for each reader, which takes
//! any bytes at all and panics when a law is broken.
//!
//! `cargo fuzz` looks for such bytes by itself (`fuzz_targets/`); `tests/fuzz/replay.rs` tries the same
//! ones at every run.
#![allow(clippy::unwrap_used)]

mod bodies;
mod config;
mod cursors;
mod filters;
mod frames;
mod gossip;
mod intervals;
mod names;
mod receipts;

use std::sync::LazyLock;
use tertulia_base::rng::Rng;
use tertulia_security::{ClusterSecret, Keys};

/// Holds bytes against the laws of a reader.
type Laws = fn(&[u8]);

/// What reads, and its laws.
pub const READERS: [(&str, Laws); 9] = [
    ("bodies", bodies::laws),
    ("config", config::laws),
    ("cursors", cursors::laws),
    ("filters", filters::laws),
    ("frames", frames::laws),
    ("gossip", gossip::laws),
    ("intervals", intervals::laws),
    ("names", names::laws),
    ("receipts", receipts::laws),
];

/// Holds the bytes against the laws of a reader.
pub fn judge(reader: &str, input: &[u8]) {
    let (_, laws) = READERS.iter().find(|(name, _)| *name == reader).unwrap();
    laws(input);
}

/// The keys of a cluster, and those of a stranger.
static OURS: LazyLock<Keys> = LazyLock::new(|| keys('A'));
static THEIRS: LazyLock<Keys> = LazyLock::new(|| keys('Q'));

fn keys(secret: char) -> Keys {
    let secret = ClusterSecret::parse(&secret.to_string().repeat(44)).unwrap();
    Keys::derive(&secret, "fuzz")
}

/// No entropy: what fails once fails again.
struct Sevens;

impl Rng for Sevens {
    fn fill(&self, buffer: &mut [u8]) {
        buffer.fill(7);
    }
}

/// Runs it, and demands that it never held more memory than that.
fn within<T>(bytes: usize, run: impl FnOnce() -> T) -> T {
    let mut result = None;
    let held = allocation_counter::measure(|| result = Some(run())).bytes_max;
    assert!(held <= bytes as u64, "it held {held} bytes, may hold {bytes}");
    result.unwrap()
}

/// The bytes with changes made to them: three bytes say where, what kind, and which.
fn bent(bytes: &[u8], changes: &[u8]) -> Vec<u8> {
    let mut bent = bytes.to_vec();
    for change in changes.chunks_exact(3) {
        let at = usize::from(change[0]) % bent.len().max(1);
        match change[1] % 4 {
            _ if bent.is_empty() => bent.push(change[2]),
            0 => bent[at] ^= change[2],
            1 => bent[at] = change[2],
            2 => bent.truncate(at),
            _ => bent.insert(at, change[2]),
        }
    }
    bent
}
