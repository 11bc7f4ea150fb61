//! Entropy derived from the seed. Nodes get it through the `Rng` trait, and code that calls libc
//! gets it from our override of `getrandom`.

use common::fault_disk::Xorshift;
use std::cell::Cell;
use std::sync::Mutex;
use tertulia_base::rng::Rng;

/// A node's random number generator.
pub struct SimRng(Mutex<Xorshift>);

impl SimRng {
    pub fn new(seed: u64) -> Self {
        Self(Mutex::new(Xorshift::new(seed)))
    }
}

impl Rng for SimRng {
    fn fill(&self, buffer: &mut [u8]) {
        let mut rng = self.0.lock().unwrap();
        buffer.fill_with(|| (rng.next() >> 24) as u8);
    }
}

thread_local! {
    /// The state is per thread, so that other threads of the test binary cannot affect a run.
    static STATE: Cell<u64> = const { Cell::new(0x9e37_79b9_7f4a_7c15) };
}

/// Seeds `getrandom` for this thread. Must be called before the thread consumes any entropy.
pub fn seed_thread(seed: u64) {
    STATE.with(|state| state.set(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1));
}

/// Overrides libc's `getrandom` in this binary, which `RandomState`, `rand` and `uuid` call. Each
/// thread has its own random sequence, and a run uses one thread.
///
/// # Safety
/// `buffer` must be valid for writes of `len` bytes, as libc requires.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, _flags: u32) -> isize {
    STATE.with(|state| {
        let mut x = state.get();
        for index in 0..len {
            x ^= x << 13;
            x ^= x >> 7;
            x ^= x << 17;
            // SAFETY: `index` is less than `len`.
            unsafe { *buffer.add(index) = (x >> 24) as u8 };
        }
        state.set(x);
    });
    len as isize
}
