//! Entropy: the only place that asks the operating system for random bytes, so that a
//! simulation can hand every node a seeded source instead.

use std::cell::RefCell;
use zeroize::Zeroize as _;

/// A source of random bytes, fit for keys and ids.
pub trait Rng: Send + Sync {
    /// Fills the buffer.
    fn fill(&self, buffer: &mut [u8]);
}

impl dyn Rng + '_ {
    /// An array of random bytes.
    #[must_use]
    pub fn bytes<const N: usize>(&self) -> [u8; N] {
        let mut out = [0; N];
        self.fill(&mut out);
        out
    }

    /// 64 random bits.
    #[must_use]
    pub fn u64(&self) -> u64 {
        u64::from_le_bytes(self.bytes())
    }

    /// A number below a bound that is not 0, for jitter: as good as even while the bound is small.
    #[must_use]
    pub fn below(&self, bound: u64) -> u64 {
        self.u64() % bound.max(1)
    }
}

/// How much is asked of the operating system at once, in bytes: a message takes 28 of them.
const DRAWN: usize = 512;

/// What was drawn and not given out yet.
struct Drawn {
    bytes: [u8; DRAWN],
    left: usize,
}

thread_local! {
    static DRAWN_HERE: RefCell<Drawn> = const { RefCell::new(Drawn { bytes: [0; DRAWN], left: 0 }) };
}

/// The operating system's entropy, drawn in blocks: each byte is given out once, and kept no longer.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemRng;

/// Without entropy there are no keys: nothing sensible can go on.
#[expect(clippy::disallowed_methods, reason = "the seam to the system's entropy")]
fn ask_system(buffer: &mut [u8]) {
    getrandom::fill(buffer).expect("the operating system gives random bytes");
}

impl Rng for SystemRng {
    fn fill(&self, buffer: &mut [u8]) {
        if buffer.len() > DRAWN {
            return ask_system(buffer);
        }
        DRAWN_HERE.with_borrow_mut(|drawn| {
            if drawn.left < buffer.len() {
                ask_system(&mut drawn.bytes);
                drawn.left = DRAWN;
            }
            let from = drawn.left - buffer.len();
            let given = &mut drawn.bytes[from..drawn.left];
            buffer.copy_from_slice(given);
            given.zeroize();
            drawn.left = from;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn no_byte_is_given_out_twice_or_kept() {
        let rng: &dyn Rng = &SystemRng;
        let drawn: BTreeSet<[u8; 12]> = (0..1_000).map(|_| rng.bytes()).collect();
        assert_eq!(drawn.len(), 1_000);
        assert!(!drawn.contains(&[0; 12]));
        DRAWN_HERE.with_borrow(|drawn| {
            assert!(drawn.bytes[drawn.left..].iter().all(|byte| *byte == 0));
            assert!(drawn.left > 0);
        });
        let (mut one, mut other) = ([0; DRAWN + 1], [0; DRAWN + 1]);
        rng.fill(&mut one);
        rng.fill(&mut other);
        assert_ne!(one, other);
    }
}
