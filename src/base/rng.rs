//! Randomness. This is the only module that gets random bytes from the operating system, so a
//! simulation can give every node a seeded source instead.

use std::cell::RefCell;
use std::time::Duration;
use zeroize::Zeroize as _;

/// A source of random bytes that is suitable for keys and ids.
pub trait Rng: Send + Sync {
    /// Fills `buffer` with random bytes.
    fn fill(&self, buffer: &mut [u8]);
}

impl dyn Rng + '_ {
    /// Returns an array of random bytes.
    pub fn bytes<const N: usize>(&self) -> [u8; N] {
        let mut out = [0; N];
        self.fill(&mut out);
        out
    }

    /// Returns 64 random bits.
    pub fn u64(&self) -> u64 {
        u64::from_le_bytes(self.bytes())
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0. Intended for jitter: the modulo bias
    /// is negligible for small bounds.
    pub fn below(&self, bound: u64) -> u64 {
        self.u64() % bound.max(1)
    }

    /// Returns a whole number of milliseconds below `bound`, or zero if `bound` is less than 1 ms.
    pub fn duration_below(&self, bound: Duration) -> Duration {
        match u64::try_from(bound.as_millis()).unwrap_or(u64::MAX) {
            0 => Duration::ZERO,
            bound_ms => Duration::from_millis(self.below(bound_ms)),
        }
    }
}

/// The number of bytes fetched from the operating system per call. Each message consumes 60 random
/// bytes.
const BLOCK_BYTES: usize = 512;

/// Random bytes fetched from the operating system. The first `remaining` bytes are unused.
struct EntropyBlock {
    bytes: [u8; BLOCK_BYTES],
    remaining: usize,
}

thread_local! {
    static BLOCK: RefCell<EntropyBlock> = const { RefCell::new(EntropyBlock { bytes: [0; BLOCK_BYTES], remaining: 0 }) };
}

/// The operating system's entropy, fetched in blocks. Each byte is returned once and then zeroed.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemRng;

/// Panics on failure, because a node cannot generate keys without entropy.
#[expect(clippy::disallowed_methods, reason = "wraps the system's entropy source")]
fn fill_from_os(buffer: &mut [u8]) {
    getrandom::fill(buffer).expect("failed to get random bytes from the operating system");
}

impl Rng for SystemRng {
    fn fill(&self, buffer: &mut [u8]) {
        if buffer.len() > BLOCK_BYTES {
            return fill_from_os(buffer);
        }
        BLOCK.with_borrow_mut(|block| {
            if block.remaining < buffer.len() {
                fill_from_os(&mut block.bytes);
                block.remaining = BLOCK_BYTES;
            }
            let start = block.remaining - buffer.len();
            let chunk = &mut block.bytes[start..block.remaining];
            buffer.copy_from_slice(chunk);
            chunk.zeroize();
            block.remaining = start;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn random_bytes_are_unique_and_erased_from_the_buffer() {
        let rng: &dyn Rng = &SystemRng;
        let values: BTreeSet<[u8; 12]> = (0..1_000).map(|_| rng.bytes()).collect();
        assert_eq!(values.len(), 1_000);
        assert!(!values.contains(&[0; 12]));
        BLOCK.with_borrow(|block| {
            assert!(block.bytes[block.remaining..].iter().all(|byte| *byte == 0));
            assert!(block.remaining > 0);
        });
        let mut first = [0; BLOCK_BYTES + 1];
        let mut second = [0; BLOCK_BYTES + 1];
        rng.fill(&mut first);
        rng.fill(&mut second);
        assert_ne!(first, second);
    }
}
