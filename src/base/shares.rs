//! Fair sharing of a pool, so that no client can exhaust it.
//!
//! The first half of a pool is first come, first served. Beyond that, a holder may grow only to a
//! quarter of the free capacity. One holder therefore gets at most half, each further greedy holder
//! gets a fifth of the rest, and small requests still succeed. Network switches share their buffers
//! in the same way (dynamic thresholds, Choudhury and Hahne, 1998).
//!
//! [`crate::memory`] applies this rule to bytes, and [`crate::connections`] to sockets.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use tokio::sync::Mutex as AsyncMutex;

/// Returns whether a holder that has `allocated` units may get `additional` more. `total` is the
/// number of units in use across the pool.
pub fn is_fair(capacity: usize, total: usize, allocated: usize, additional: usize) -> bool {
    let free = capacity.saturating_sub(total);
    fits_in_first_half(capacity, total, additional)
        || allocated.saturating_add(additional) <= free.div_ceil(4)
}

#[inline]
fn fits_in_first_half(capacity: usize, total: usize, additional: usize) -> bool {
    total.saturating_add(additional) <= capacity / 2
}

/// Returns whether a queue that holds `queued` bytes may take `additional` more, for a queue that
/// does not track its holders. An item must leave room for 16 more of its size, up to an eighth of
/// the capacity, so large items cannot lock out smaller ones. A nearly empty queue takes any item.
pub fn leaves_room(capacity: usize, queued: usize, additional: usize) -> bool {
    let room = additional.saturating_mul(16).min(capacity / 8);
    queued <= capacity / 8 || queued.saturating_add(additional) <= capacity - room
}

/// Returns the address under which a client's share is counted. An IPv6 client controls a whole
/// /64, which counts as one address.
pub fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => IpAddr::V6((u128::from(v6) & !u128::from(u64::MAX)).into()),
        v4 => v4,
    }
}

/// Tracks how much of a pool each holder uses.
#[derive(Debug)]
pub struct Ledger<K> {
    capacity: usize,
    /// The sum of `allocated`.
    total: usize,
    /// Holders with no allocation have no entry.
    allocated: BTreeMap<K, usize>,
}

impl<K: Ord + Copy> Default for Ledger<K> {
    /// Creates a ledger for a pool whose capacity varies, and is passed to each check.
    fn default() -> Self {
        Self::new(0)
    }
}

impl<K: Ord + Copy> Ledger<K> {
    /// Creates a ledger for an unused pool.
    pub fn new(capacity: usize) -> Self {
        Self { capacity, total: 0, allocated: BTreeMap::new() }
    }

    /// Returns the amount allocated to all holders.
    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns whether `holder` may allocate `additional` units.
    pub fn allows(&self, holder: K, additional: usize) -> bool {
        self.allows_within(self.capacity, holder, additional)
    }

    /// Like [`Self::allows`], for a pool of the given capacity.
    pub fn allows_within(&self, capacity: usize, holder: K, additional: usize) -> bool {
        // The first test usually decides, and needs no lookup.
        fits_in_first_half(capacity, self.total, additional)
            || is_fair(capacity, self.total, self.allocated(holder), additional)
    }

    /// Returns the amount allocated to one holder.
    pub fn allocated(&self, holder: K) -> usize {
        self.allocated.get(&holder).copied().unwrap_or(0)
    }

    /// Returns whether some holder could not grow by a quarter in a pool of the given capacity.
    pub fn is_low(&self, capacity: usize) -> bool {
        let can_grow = |allocated: &usize| is_fair(capacity, self.total, *allocated, allocated / 4);
        !can_grow(&self.total) && !self.allocated.values().all(can_grow)
    }

    /// Records that one of the holder's allocations changed size. Does not check the holder's
    /// share.
    pub fn resize(&mut self, holder: K, before: usize, after: usize) {
        let allocated = self.allocated.entry(holder).or_default();
        *allocated = *allocated + after - before;
        if *allocated == 0 {
            self.allocated.remove(&holder);
        }
        self.total = self.total + after - before;
    }
}

/// A fairly shared pool of permits. Clones share the same pool.
#[derive(Clone, Debug)]
pub struct FairPool<K>(Arc<Mutex<Ledger<K>>>);

/// A permit that returns to its pool when dropped.
#[derive(Debug)]
pub struct FairPermit<K: Ord + Copy> {
    pool: FairPool<K>,
    holder: K,
}

impl<K: Ord + Copy> FairPool<K> {
    /// Creates a pool of `capacity` permits.
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(Mutex::new(Ledger::new(capacity))))
    }

    fn lock(&self) -> MutexGuard<'_, Ledger<K>> {
        self.0.lock()
    }

    /// Acquires a permit, or returns `None` if the holder has used up its share.
    pub fn try_acquire(&self, holder: K) -> Option<FairPermit<K>> {
        let mut ledger = self.lock();
        ledger.allows(holder, 1).then(|| {
            ledger.resize(holder, 0, 1);
            FairPermit { pool: self.clone(), holder }
        })
    }
}

impl<K: Ord + Copy> Drop for FairPermit<K> {
    fn drop(&mut self) {
        self.pool.lock().resize(self.holder, 1, 0);
    }
}

/// One lock per holder. If each holder takes its own lock before it waits for a shared one, the
/// holders take turns, however many requests each of them has.
#[derive(Debug)]
pub struct HolderLocks<K>(Mutex<BTreeMap<K, Weak<AsyncMutex<()>>>>);

impl<K> Default for HolderLocks<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord> HolderLocks<K> {
    /// Returns a holder's lock, and forgets those that are no longer in use.
    pub fn get(&self, holder: K) -> Arc<AsyncMutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&holder).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(holder, Arc::downgrade(&lock));
        lock
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn holder_waits_only_for_itself() {
        let locks = HolderLocks::default();
        let _guard = locks.get("ana").try_lock_owned().unwrap();
        assert!(locks.get("eva").try_lock_owned().is_ok());
        assert!(locks.get("ana").try_lock_owned().is_err());
        assert_eq!(locks.0.lock().len(), 1);
    }

    #[test]
    fn large_items_leave_room_for_smaller_ones() {
        let capacity = 32 << 20;
        let mut queued = 0;
        for size in [24 << 20, 1 << 20, 64 << 10, 1 << 10] {
            assert!(leaves_room(capacity, queued, size), "{size} bytes after {queued}");
            while leaves_room(capacity, queued, size) {
                queued += size;
            }
        }
        assert!(queued <= capacity);
        assert!(leaves_room(capacity, 1_000, capacity));
    }

    #[test]
    fn first_holder_gets_half_and_others_a_fifth_of_the_rest() {
        let pool = FairPool::new(10_000);
        let exhaust =
            |holder: u8| std::iter::from_fn(|| pool.try_acquire(holder)).collect::<Vec<_>>();
        let permits: Vec<_> = (0..20).map(exhaust).collect();
        let counts: Vec<usize> = permits.iter().map(Vec::len).collect();
        assert_eq!(counts[..4], [5_000, 1_000, 800, 640]);
        assert!(pool.try_acquire(20).is_some(), "twenty greedy holders do not exhaust the pool");
        drop(permits);
        let ledger = pool.lock();
        assert_eq!((ledger.total, ledger.allocated.len()), (0, 0));
    }

    #[test]
    fn ipv6_network_counts_as_one_holder() {
        let network = |text: &str| network_of(text.parse().unwrap());
        assert_eq!(network("2001:db8::1"), network("2001:db8::ffff:2"));
        assert_ne!(network("2001:db8::1"), network("2001:db8:0:1::1"));
        assert_eq!(network("::ffff:192.0.2.1"), network("192.0.2.1"));
    }

    proptest! {
        #[test]
        fn allocations_never_exceed_capacity(
            capacity in 0usize..200,
            requests in proptest::collection::vec((0u8..30, 1usize..60), 0..200),
        ) {
            let mut ledger = Ledger::new(capacity);
            for (holder, additional) in requests {
                if ledger.allows(holder, additional) {
                    ledger.resize(holder, 0, additional);
                }
                prop_assert!(ledger.total() <= capacity);
                prop_assert!(ledger.allocated.values().all(|allocated| *allocated <= capacity.div_ceil(2)));
            }
        }
    }
}
