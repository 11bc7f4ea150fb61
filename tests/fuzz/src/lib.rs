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
type CheckFn = fn(&[u8]);

/// What reads, and its laws.
pub const TARGETS: [(&str, CheckFn); 9] = [
    ("bodies", bodies::check),
    ("config", config::check),
    ("cursors", cursors::check),
    ("filters", filters::check),
    ("frames", frames::check),
    ("gossip", gossip::check),
    ("intervals", intervals::check),
    ("names", names::check),
    ("receipts", receipts::check),
];

/// Holds the bytes against the laws of a reader.
pub fn check(target: &str, input: &[u8]) {
    let (_, check_input) = TARGETS.iter().find(|(name, _)| *name == target).unwrap();
    check_input(input);
}

/// The keys of a cluster, and those of a stranger.
static CLUSTER_KEYS: LazyLock<Keys> = LazyLock::new(|| derive_keys('A'));
static FOREIGN_KEYS: LazyLock<Keys> = LazyLock::new(|| derive_keys('Q'));

fn derive_keys(secret: char) -> Keys {
    let secret = ClusterSecret::parse(&secret.to_string().repeat(44)).unwrap();
    Keys::derive(&secret, "fuzz")
}

/// No entropy: what fails once fails again.
struct ConstantRng;

impl Rng for ConstantRng {
    fn fill(&self, buffer: &mut [u8]) {
        buffer.fill(7);
    }
}

/// Runs it, and demands that it never held more memory than that.
fn with_alloc_limit<T>(bytes_max: usize, run: impl FnOnce() -> T) -> T {
    let mut result = None;
    let peak = allocation_counter::measure(|| result = Some(run())).bytes_max;
    assert!(
        peak <= bytes_max as u64,
        "peak allocation of {peak} bytes exceeds the limit of {bytes_max}"
    );
    result.unwrap()
}

/// The bytes with changes made to them: three bytes say where, what kind, and which.
fn mutate(bytes: &[u8], mutations: &[u8]) -> Vec<u8> {
    let mut mutated = bytes.to_vec();
    for mutation in mutations.chunks_exact(3) {
        let index = usize::from(mutation[0]) % mutated.len().max(1);
        match mutation[1] % 4 {
            _ if mutated.is_empty() => mutated.push(mutation[2]),
            0 => mutated[index] ^= mutation[2],
            1 => mutated[index] = mutation[2],
            2 => mutated.truncate(index),
            _ => mutated.insert(index, mutation[2]),
        }
    }
    mutated
}
