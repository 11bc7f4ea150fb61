//! The memory that clients make a node hold: the buffers of connections, requests, their bodies, frames, messages
//! on their way out, and answers that are not read yet. Every byte is charged to an [`Account`], by the rule of
//! [`super::shares`].

use super::ids::UserId;
use super::limits::{
    ANONYMOUS_POOL_BYTES_MAX, BODY_COST_FACTOR, CONNECTION_POOL_BYTES_MAX, ERROR_POOL_BYTES_MAX,
    PASSWORD_HASH_CONCURRENCY, RECEIVE_BYTES_MAX, USER_POOL_BYTES_MAX,
};
use super::shares::{Ledger, network_of};
use bytes::Bytes;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The account has its share of the node's memory. Nothing was done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", Self::MESSAGE)]
pub struct MemoryFull;

impl MemoryFull {
    /// What the client is told.
    pub const MESSAGE: &str =
        "your pending requests and unread responses exceed your share of this node's memory";
}

/// Bytes that a node takes beside the pools for clients: the program, its caches, hashes of passwords, and the rows
/// of the journal.
const BASELINE_BYTES: usize = 192 << 20;

/// The sizes of the pools in bytes, and what else depends on the memory that a node may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPlan {
    users: usize,
    anonymous: usize,
    errors: usize,
    connections: usize,
    /// Passwords that are hashed at once.
    pub hash_concurrency: usize,
}

impl MemoryPlan {
    /// The plan for a process that is killed above `limit` bytes. Limits below 256 MiB are planned like 256 MiB; from
    /// 2,240 MiB on, and without a limit, each pool has its full size.
    #[must_use]
    pub fn for_limit(limit: Option<usize>) -> Self {
        let available = limit.unwrap_or(usize::MAX).saturating_sub(BASELINE_BYTES).max(64 << 20);
        Self {
            users: USER_POOL_BYTES_MAX.min(available / 2),
            anonymous: ANONYMOUS_POOL_BYTES_MAX.min(available / 16),
            errors: ERROR_POOL_BYTES_MAX.min(available / 32),
            connections: CONNECTION_POOL_BYTES_MAX.min(available / 4),
            hash_concurrency: if available < 256 << 20 { 1 } else { PASSWORD_HASH_CONCURRENCY },
        }
    }

    /// Bytes of the largest body that fits into one user's share. A larger one could only ever be answered
    /// `overloaded`, which tells the client to try again.
    #[must_use]
    pub fn body_bytes_max(&self) -> usize {
        self.users / 2 / (BODY_COST_FACTOR + 1)
    }
}

/// The memory of one node. Clones are the same memory.
#[derive(Clone)]
pub struct Memory(Arc<Mutex<Pools>>);

struct Pools {
    users: Ledger<UserId>,
    /// The same bytes by address, so that many users at one address leave room for other addresses.
    addresses: Ledger<IpAddr>,
    anonymous: Ledger<IpAddr>,
    errors: Ledger<IpAddr>,
    connections: Ledger<IpAddr>,
    plan: MemoryPlan,
}

/// The pool from which an account is served.
#[derive(Clone, Copy, Debug)]
enum PoolKind {
    User(UserId),
    Anonymous,
    ErrorResponse,
    Connection { is_proxy: bool },
}

/// A client's claim on the memory.
#[derive(Clone)]
pub struct Account {
    memory: Memory,
    pool: PoolKind,
    network: IpAddr,
}

/// Bytes that are charged to an account until this is dropped.
pub struct Reservation {
    account: Account,
    bytes: usize,
}

impl Default for Memory {
    fn default() -> Self {
        Self::with_plan(MemoryPlan::for_limit(None))
    }
}

impl Memory {
    /// A memory with so many bytes for all users, and so many for all clients that are not known.
    #[cfg(any(test, feature = "checks"))]
    #[must_use]
    pub fn new(users: usize, anonymous: usize) -> Self {
        Self::with_plan(MemoryPlan { users, anonymous, ..MemoryPlan::for_limit(None) })
    }

    /// A memory with the pools of a plan.
    #[must_use]
    pub fn with_plan(plan: MemoryPlan) -> Self {
        Self(Arc::new(Mutex::new(Pools {
            users: Ledger::new(plan.users),
            // An address gets more than a user: one greedy user must not stop others behind the same proxy.
            addresses: Ledger::new(plan.users / 2 * 3),
            anonymous: Ledger::new(plan.anonymous),
            errors: Ledger::new(plan.errors),
            connections: Ledger::new(plan.connections),
            plan,
        })))
    }

    /// The account of a user at an address.
    #[must_use]
    pub fn user_account(&self, user: UserId, address: IpAddr) -> Account {
        self.account(PoolKind::User(user), address)
    }

    /// The account of a client that has not shown valid credentials.
    #[must_use]
    pub fn anonymous_account(&self, address: IpAddr) -> Account {
        self.account(PoolKind::Anonymous, address)
    }

    /// The account for answers that tell a client why it is refused: its own account may be used up.
    #[must_use]
    pub fn error_account(&self, address: IpAddr) -> Account {
        self.account(PoolKind::ErrorResponse, address)
    }

    /// The account for the buffers of an address's connections: a connection belongs to no user. `is_proxy`: the
    /// address stands for many clients, and may take all but an eighth of the pool.
    #[must_use]
    pub fn connection_account(&self, address: IpAddr, is_proxy: bool) -> Account {
        self.account(PoolKind::Connection { is_proxy }, address)
    }

    /// Bytes of messages at which a receive or a look stops reading, so that its answer fits into the user's share.
    #[must_use]
    pub fn page_bytes_max(&self) -> usize {
        RECEIVE_BYTES_MAX.min(self.lock().plan.users / 16)
    }

    /// Bytes that all accounts hold together.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        let pools = self.lock();
        let by_address = [&pools.anonymous, &pools.errors, &pools.connections];
        pools.users.total() + by_address.map(Ledger::total).iter().sum::<usize>()
    }

    fn account(&self, pool: PoolKind, address: IpAddr) -> Account {
        Account { memory: self.clone(), pool, network: network_of(address) }
    }

    fn lock(&self) -> MutexGuard<'_, Pools> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Pools {
    fn allows(&self, Account { pool, network, .. }: &Account, additional: usize) -> bool {
        match *pool {
            PoolKind::User(user) => {
                self.users.allows(user, additional) && self.addresses.allows(*network, additional)
            }
            PoolKind::Anonymous => self.anonymous.allows(*network, additional),
            PoolKind::ErrorResponse => self.errors.allows(*network, additional),
            PoolKind::Connection { is_proxy } => {
                (is_proxy && self.connections.total() + additional <= self.plan.connections / 8 * 7)
                    || self.connections.allows(*network, additional)
            }
        }
    }

    fn resize(&mut self, Account { pool, network, .. }: &Account, before: usize, after: usize) {
        let by_address = match *pool {
            PoolKind::User(user) => {
                self.users.resize(user, before, after);
                &mut self.addresses
            }
            PoolKind::Anonymous => &mut self.anonymous,
            PoolKind::ErrorResponse => &mut self.errors,
            PoolKind::Connection { .. } => &mut self.connections,
        };
        by_address.resize(*network, before, after);
    }
}

impl Account {
    /// The user; `None`: a stranger.
    #[must_use]
    pub fn user(&self) -> Option<UserId> {
        match self.pool {
            PoolKind::User(user) => Some(user),
            PoolKind::Anonymous | PoolKind::ErrorResponse | PoolKind::Connection { .. } => None,
        }
    }

    /// A reservation of nothing, which can grow.
    #[must_use]
    pub fn empty(&self) -> Reservation {
        Reservation { account: self.clone(), bytes: 0 }
    }

    /// Reserves so many bytes.
    ///
    /// # Errors
    /// [`MemoryFull`].
    pub fn reserve(&self, bytes: usize) -> Result<Reservation, MemoryFull> {
        let mut reservation = self.empty();
        reservation.grow_to(bytes).map(|()| reservation)
    }
}

impl Reservation {
    /// Holds at least so many bytes.
    ///
    /// # Errors
    /// [`MemoryFull`]; the reservation keeps its size then.
    pub fn grow_to(&mut self, bytes: usize) -> Result<(), MemoryFull> {
        if bytes <= self.bytes {
            return Ok(());
        }
        let mut pools = self.account.memory.lock();
        if !pools.allows(&self.account, bytes - self.bytes) {
            return Err(MemoryFull);
        }
        pools.resize(&self.account, self.bytes, bytes);
        self.bytes = bytes;
        Ok(())
    }

    /// Holds exactly so many bytes, even beyond the account's share: for memory that is in use already.
    pub fn set(&mut self, bytes: usize) {
        if bytes != self.bytes {
            self.account.memory.lock().resize(&self.account, self.bytes, bytes);
            self.bytes = bytes;
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl std::fmt::Debug for Reservation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes for {:?}", self.bytes, self.account.pool)
    }
}

/// The same bytes, which keep a reservation until the last of them is written or dropped.
pub fn attach_reservation(bytes: Bytes, reservation: impl Send + 'static) -> Bytes {
    struct Owner<R> {
        bytes: Bytes,
        _reservation: R,
    }
    impl<R> AsRef<[u8]> for Owner<R> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    Bytes::from_owner(Owner { bytes, _reservation: reservation })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn address(octet: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, octet])
    }

    fn exhaust(account: &Account) -> Vec<Reservation> {
        std::iter::from_fn(|| account.reserve(1).ok()).collect()
    }

    #[test]
    fn no_user_or_address_can_exhaust_a_pool() {
        let memory = Memory::new(1_000, 100);
        let user = |id, octet| memory.user_account(UserId([id; 16]), address(octet));
        let anonymous = exhaust(&memory.anonymous_account(address(1)));
        let greedy = exhaust(&user(1, 1));
        assert_eq!((anonymous.len(), greedy.len()), (50, 500));
        assert!(
            user(1, 2).reserve(1).is_err(),
            "a second address does not increase a user's share"
        );
        assert!(memory.anonymous_account(address(2)).reserve(10).is_ok());
        let neighbors: Vec<_> = (2..100).flat_map(|id| exhaust(&user(id, 1))).collect();
        assert_eq!(neighbors.len(), 250, "an address gets at most three quarters");
        assert!(user(100, 2).reserve(50).is_ok());
        drop((anonymous, greedy, neighbors));
        assert_eq!(memory.used_bytes(), 0);
    }

    #[test]
    fn bytes_are_charged_until_their_last_slice_is_dropped() {
        let memory = Memory::default();
        let reservation = memory.anonymous_account(address(1)).reserve(5).unwrap();
        let tail = attach_reservation(Bytes::from_static(b"hello"), reservation).slice(4..);
        assert_eq!((memory.used_bytes(), &tail[..]), (5, &b"o"[..]));
        drop(tail);
        assert_eq!(memory.used_bytes(), 0);
    }

    #[test]
    fn pools_fit_memory_limit_and_default_to_full_size() {
        for limit in [256 << 20, 512 << 20, 1 << 30, 2 << 30] {
            let plan = MemoryPlan::for_limit(Some(limit));
            let pools = plan.users + plan.anonymous + plan.errors + plan.connections;
            assert!(BASELINE_BYTES + pools <= limit, "{plan:?}");
            let account =
                Memory::with_plan(plan).user_account(UserId([1; 16]), [192, 0, 2, 1].into());
            assert!(account.reserve(BODY_COST_FACTOR * plan.body_bytes_max() + (1 << 20)).is_ok());
        }
        assert_eq!(MemoryPlan::for_limit(Some(2_240 << 20)), MemoryPlan::for_limit(None));
        assert!(MemoryPlan::for_limit(None).body_bytes_max() >= crate::limits::BODY_BYTES_HARD_MAX);
    }
}
