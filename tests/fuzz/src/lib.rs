//! Fuzz invariants for all code that parses untrusted input. Each target has a function that
//! accepts arbitrary bytes and panics if an invariant is violated.
//!
//! `cargo fuzz` searches for failing inputs (`fuzz_targets/`). `tests/fuzz/replay.rs` runs a fixed
//! set of inputs.
#![allow(clippy::unwrap_used)]

mod bodies;
mod config;
mod cursors;
mod filters;
mod frames;
mod gossip;
mod intervals;
mod names;
mod policies;
mod receipts;
mod sqs;

use std::sync::LazyLock;
use tertulia_base::rng::Rng;
use tertulia_security::{ClusterSecret, Keys};

/// Checks the invariants of one target on an input.
type CheckFn = fn(&[u8]);

/// The name and the check function of each fuzz target.
pub const TARGETS: [(&str, CheckFn); 13] = [
    ("bodies", bodies::check),
    ("config", config::check),
    ("cursors", cursors::check),
    ("filter_policies", policies::check_filter),
    ("filters", filters::check),
    ("frames", frames::check),
    ("gossip", gossip::check),
    ("intervals", intervals::check),
    ("names", names::check),
    ("queue_policies", policies::check_queue),
    ("receipts", receipts::check),
    ("sqs_json", sqs::check_json),
    ("sqs_query", sqs::check_query),
];

/// Checks the invariants of the named target on `input`.
pub fn check(target: &str, input: &[u8]) {
    let (_, check_input) = TARGETS.iter().find(|(name, _)| *name == target).unwrap();
    check_input(input);
}

/// The keys of the cluster under test.
static CLUSTER_KEYS: LazyLock<Keys> = LazyLock::new(|| derive_keys('A'));
/// The keys of another cluster. Forgeries are checked against these, so no target may compare their
/// ciphertexts: libFuzzer copies the operands of comparisons into its inputs.
static FOREIGN_KEYS: LazyLock<Keys> = LazyLock::new(|| derive_keys('Q'));

fn derive_keys(secret: char) -> Keys {
    let secret = ClusterSecret::parse(&secret.to_string().repeat(44)).unwrap();
    Keys::derive(&secret, "fuzz")
}

/// An RNG that always returns the same bytes, so that failures are reproducible.
struct ConstantRng;

impl Rng for ConstantRng {
    fn fill(&self, buffer: &mut [u8]) {
        buffer.fill(7);
    }
}

/// Calls `run` and asserts that its peak allocation does not exceed `bytes_max`.
fn with_alloc_limit<T>(bytes_max: usize, run: impl FnOnce() -> T) -> T {
    let mut result = None;
    let peak = allocation_counter::measure(|| result = Some(run())).bytes_max;
    assert!(
        peak <= bytes_max as u64,
        "peak allocation of {peak} bytes exceeds the limit of {bytes_max}"
    );
    result.unwrap()
}

/// Returns a mutated copy of `bytes`. Each mutation is three bytes: offset, kind and value.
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
