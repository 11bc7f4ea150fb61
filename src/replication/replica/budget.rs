//! The node's budget for the state that streams and records keep in memory.
//!
//! Indexes of messages are paged, so they count only if their pages cannot be evicted. The budget is
//! divided as follows:
//!
//! - **Records** may take half. Every node has all of them and cannot evict any, so they are counted
//!   in the catalog. The charge for a subscription includes its reader.
//! - **Loaded streams** get what the records leave of three quarters. They are charged to
//!   their owners, and idle ones are evicted before anything is rejected.
//! - **Windows** take up to an eighth. They are a cache, so they shrink and cause no rejection.
//! - The last eighth is a **reserve** for work that is under way.
//!
//! Receives, settlements and repair are charged, but never rejected.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use tertulia_base::ids::UserId;
use tertulia_base::limits::DEDUP_KEYS_PER_OWNER_MIN;
use tertulia_base::memory::MemoryPlan;
use tertulia_base::shares::{Ledger, is_fair};
use tertulia_metadata::Catalog;
use tertulia_protocol::paging::PageCache;
use tertulia_protocol::stream::MemoryUse;

/// How much of the budget an operation may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowance {
    Share,
    /// For a send that its coordinator has already stored, and for a move, which frees what it adds.
    ShareAndReserve,
    /// For a restore. Shares depend on the order of the writes, which it does not preserve. The
    /// reserve is still divided fairly, so one owner cannot crowd out the others.
    Total,
}

/// The memory use of all streams and records on this node.
pub struct MemoryBudget {
    plan: MemoryPlan,
    catalog: Arc<Catalog>,
    pages: OnceLock<Arc<PageCache>>,
    owners: Mutex<Owners>,
    window_bytes: AtomicUsize,
    payload_bytes: AtomicUsize,
    delivery_meta: AtomicUsize,
    corrupt_messages: AtomicUsize,
}

/// What the loaded streams of each owner hold.
#[derive(Default)]
struct Owners {
    state_bytes: Ledger<UserId>,
    dedup_keys: Ledger<UserId>,
}

impl MemoryBudget {
    /// Creates the budget of a node that has no stream loaded.
    pub fn new(plan: MemoryPlan, catalog: Arc<Catalog>) -> Arc<Self> {
        Arc::new(Self {
            plan,
            catalog,
            pages: OnceLock::new(),
            owners: Mutex::default(),
            window_bytes: AtomicUsize::new(0),
            payload_bytes: AtomicUsize::new(0),
            delivery_meta: AtomicUsize::new(0),
            corrupt_messages: AtomicUsize::new(0),
        })
    }

    /// Counts what a page cache holds beyond its own limit from now on.
    pub(super) fn include_pages(&self, pages: &Arc<PageCache>) {
        self.pages.get_or_init(|| pages.clone());
    }

    fn unevictable_bytes(&self) -> usize {
        self.pages.get().map_or(0, |pages| pages.excess_bytes())
    }

    /// Returns how the node's memory is divided.
    pub fn plan(&self) -> &MemoryPlan {
        &self.plan
    }

    /// Charges `usage` to an owner until the result is dropped. Does not check the owner's share.
    pub fn charge(self: &Arc<Self>, owner: UserId, usage: MemoryUse) -> Charge {
        self.account(owner, MemoryUse::default(), usage);
        Charge { budget: self.clone(), current: Mutex::new((owner, usage)) }
    }

    /// Returns whether the payload cache is below its limit.
    pub fn can_cache_payloads(&self) -> bool {
        self.payload_bytes.load(Relaxed) < self.plan.payload_cache_bytes
    }

    /// Returns the size of all windows, without their payloads.
    pub fn window_bytes(&self) -> usize {
        self.window_bytes.load(Relaxed)
    }

    /// Returns the size of all loaded streams, without their caches.
    pub fn state_bytes(&self) -> usize {
        self.owners.lock().state_bytes.total()
    }

    /// Returns the number of stored messages that are corrupt.
    pub(crate) fn corrupt_messages(&self) -> usize {
        self.corrupt_messages.load(Relaxed)
    }

    fn record_capacity(&self) -> usize {
        self.plan.budget_bytes / 2
    }

    /// Records that were created under a higher limit must not stop all sends, so they count
    /// only up to their capacity.
    fn state_capacity(&self) -> usize {
        let records = self.catalog.with_record_bytes(Ledger::total);
        self.plan.budget_bytes / 4 * 3 - records.min(self.record_capacity())
    }

    /// Returns how many bytes the eviction of idle streams should free. The remaining ones are too
    /// few to cause a warning or a rejection.
    pub(super) fn surplus_state_bytes(&self) -> usize {
        (self.state_bytes() + self.unevictable_bytes())
            .saturating_sub(self.state_capacity() / 8 * 3)
    }

    /// Returns whether a user's records may grow by `bytes`.
    pub fn allows_record_growth(&self, user: UserId, bytes: usize) -> bool {
        let capacity = self.record_capacity();
        self.catalog.with_record_bytes(|it| it.allows_within(capacity, user, bytes))
    }

    /// Returns by how much the records of all users together may grow.
    pub fn free_record_bytes(&self) -> usize {
        self.record_capacity().saturating_sub(self.catalog.with_record_bytes(Ledger::total))
    }

    /// Returns whether one of an owner's streams may grow. It has `cached_bytes` of pages, and is
    /// charged for as many of those that the cache cannot evict.
    pub(super) fn allows_growth(
        &self,
        owner: UserId,
        cached_bytes: usize,
        allowance: Allowance,
    ) -> bool {
        let reserve = self.plan.budget_bytes / 8;
        let capacity = match allowance {
            Allowance::Share => self.state_capacity(),
            Allowance::ShareAndReserve | Allowance::Total => self.state_capacity() + reserve,
        };
        let unevictable = self.unevictable_bytes();
        let state = &self.owners.lock().state_bytes;
        let allocated = state.allocated(owner) + unevictable.min(cached_bytes);
        let total = state.total() + unevictable;
        is_fair(capacity, total, allocated, 0)
            || (allowance == Allowance::Total && total + reserve <= capacity)
    }

    /// Returns whether an owner's quotas allow more deduplication keys on this node.
    pub(super) fn allows_keys(&self, owner: UserId) -> bool {
        let count = self.owners.lock().dedup_keys.allocated(owner);
        let max = || self.catalog.user_by_id(owner)?.1.user()?.quotas.dedup_keys_max();
        count < DEDUP_KEYS_PER_OWNER_MIN || max().is_none_or(|max| count < max)
    }

    /// Returns whether some user has used up its share, or nearly so.
    pub fn is_low(&self) -> bool {
        let capacity = self.record_capacity();
        if self.catalog.with_record_bytes(|it| it.is_low(capacity)) {
            return true;
        }
        // The pages of a single owner must cause a warning at two fifths of the capacity.
        let capacity = self.state_capacity().saturating_sub(self.unevictable_bytes() / 2 * 5);
        self.owners.lock().state_bytes.is_low(capacity)
    }

    /// Updates the metrics of the budget.
    #[allow(clippy::cast_precision_loss, reason = "only used for gauges")]
    pub fn export_metrics(&self) {
        metrics::gauge!("tertulia_memory_budget_bytes").set(self.plan.budget_bytes as f64);
        for (kind, bytes) in [
            ("records", self.catalog.with_record_bytes(Ledger::total)),
            ("streams", self.state_bytes()),
            ("unevictable_pages", self.unevictable_bytes()),
            ("windows", self.window_bytes()),
        ] {
            metrics::gauge!("tertulia_memory_budget_used_bytes", "kind" => kind).set(bytes as f64);
        }
    }

    #[allow(clippy::cast_precision_loss, reason = "only used for gauges")]
    fn account(&self, owner: UserId, before: MemoryUse, after: MemoryUse) {
        adjust(&self.window_bytes, before.window_bytes, after.window_bytes);
        if let Some(total) = adjust(&self.payload_bytes, before.payload_bytes, after.payload_bytes)
        {
            metrics::gauge!("tertulia_payload_cache_bytes").set(total as f64);
        }
        if let Some(total) = adjust(&self.corrupt_messages, before.corrupt, after.corrupt) {
            metrics::gauge!("tertulia_corrupt_messages").set(total as f64);
        }
        if let Some(total) = adjust(&self.delivery_meta, before.delivery_meta, after.delivery_meta)
        {
            metrics::gauge!("tertulia_delivery_metadata_entries").set(total as f64);
        }

        if before.state_bytes != after.state_bytes {
            self.owners.lock().state_bytes.resize(owner, before.state_bytes, after.state_bytes);
        }
        if before.dedup_keys != after.dedup_keys {
            let keys = &mut self.owners.lock().dedup_keys;
            keys.resize(owner, before.dedup_keys, after.dedup_keys);
            metrics::gauge!("tertulia_dedup_keys").set(keys.total() as f64);
        }
    }
}

/// Updates a total after one of its terms changed from `before` to `after`. Returns the new total
/// if it changed.
fn adjust(total: &AtomicUsize, before: usize, after: usize) -> Option<usize> {
    let change = after.wrapping_sub(before);
    (change != 0).then(|| total.fetch_add(change, Relaxed).wrapping_add(change))
}

/// The memory use of one stream, which counts against its owner's share until it is dropped.
#[must_use]
pub struct Charge {
    budget: Arc<MemoryBudget>,
    current: Mutex<(UserId, MemoryUse)>,
}

impl Charge {
    pub(super) fn usage(&self) -> MemoryUse {
        self.current.lock().1
    }

    pub(super) fn set_usage(&self, next: MemoryUse) {
        let (owner, usage) = &mut *self.current.lock();
        self.budget.account(*owner, std::mem::replace(usage, next), next);
    }

    pub(super) fn set_owner(&self, next: UserId) {
        let (owner, usage) = &mut *self.current.lock();
        if *owner != next {
            self.budget.account(std::mem::replace(owner, next), *usage, MemoryUse::default());
            self.budget.account(next, MemoryUse::default(), *usage);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set_usage(MemoryUse::default());
    }
}
