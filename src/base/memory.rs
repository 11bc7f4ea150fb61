//! The memory that clients make a node hold: the buffers of connections, requests, their bodies, frames, messages
//! on their way out, and answers that are not read yet. Every byte is charged to an [`Account`], by the rule of
//! [`super::shares`].

use super::ids::UserId;
use super::limits::{
    CONNECTIONS_BYTES_MAX, REFUSALS_BYTES_MAX, STRANGERS_BYTES_MAX, USERS_BYTES_MAX,
};
use super::shares::{Ledger, network_of};
use bytes::Bytes;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The account has its share of the node's memory. Nothing was done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", Self::WHY)]
pub struct MemoryFull;

impl MemoryFull {
    /// What the client is told.
    pub const WHY: &str =
        "your requests and unread answers take their whole share of this node's memory";
}

/// The memory of one node. Clones are the same memory.
#[derive(Clone)]
pub struct Memory(Arc<Mutex<Pools>>);

struct Pools {
    users: Ledger<UserId>,
    /// The same bytes by address, so that many users at one address leave room for other addresses.
    addresses: Ledger<IpAddr>,
    strangers: Ledger<IpAddr>,
    refusals: Ledger<IpAddr>,
    connections: Ledger<IpAddr>,
}

/// The pool from which an account is served.
#[derive(Clone, Copy, Debug)]
enum Payer {
    User(UserId),
    Stranger,
    Refused,
    Connection { is_proxy: bool },
}

/// A client's claim on the memory.
#[derive(Clone)]
pub struct Account {
    memory: Memory,
    payer: Payer,
    network: IpAddr,
}

/// Bytes that are charged to an account until this is dropped.
pub struct Reservation {
    account: Account,
    bytes: usize,
}

impl Default for Memory {
    fn default() -> Self {
        Self::new(USERS_BYTES_MAX, STRANGERS_BYTES_MAX)
    }
}

impl Memory {
    /// A memory with so many bytes for all users, and so many for all clients that are not known.
    #[must_use]
    pub fn new(users_bytes: usize, strangers_bytes: usize) -> Self {
        Self(Arc::new(Mutex::new(Pools {
            users: Ledger::new(users_bytes),
            // An address gets more than a user: one greedy user must not stop others behind the same proxy.
            addresses: Ledger::new(users_bytes / 2 * 3),
            strangers: Ledger::new(strangers_bytes),
            refusals: Ledger::new(REFUSALS_BYTES_MAX),
            connections: Ledger::new(CONNECTIONS_BYTES_MAX),
        })))
    }

    /// The account of a user at an address.
    #[must_use]
    pub fn of_user(&self, user: UserId, address: IpAddr) -> Account {
        self.account(Payer::User(user), address)
    }

    /// The account of a client that has not shown valid credentials.
    #[must_use]
    pub fn of_stranger(&self, address: IpAddr) -> Account {
        self.account(Payer::Stranger, address)
    }

    /// The account for answers that tell a client why it is refused: its own account may be used up.
    #[must_use]
    pub fn of_refused(&self, address: IpAddr) -> Account {
        self.account(Payer::Refused, address)
    }

    /// The account for the buffers of an address's connections: a connection belongs to no user. `is_proxy`: the
    /// address stands for many clients, and may take all but an eighth of the pool.
    #[must_use]
    pub fn of_connections(&self, address: IpAddr, is_proxy: bool) -> Account {
        self.account(Payer::Connection { is_proxy }, address)
    }

    /// Bytes that all accounts hold together.
    #[must_use]
    pub fn taken(&self) -> usize {
        let pools = self.lock();
        let by_address = [&pools.strangers, &pools.refusals, &pools.connections];
        pools.users.total() + by_address.map(Ledger::total).iter().sum::<usize>()
    }

    fn account(&self, payer: Payer, address: IpAddr) -> Account {
        Account { memory: self.clone(), payer, network: network_of(address) }
    }

    fn lock(&self) -> MutexGuard<'_, Pools> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Pools {
    fn allows(&self, Account { payer, network, .. }: &Account, more: usize) -> bool {
        match *payer {
            Payer::User(user) => {
                self.users.allows(user, more) && self.addresses.allows(*network, more)
            }
            Payer::Stranger => self.strangers.allows(*network, more),
            Payer::Refused => self.refusals.allows(*network, more),
            Payer::Connection { is_proxy } => {
                (is_proxy && self.connections.total() + more <= CONNECTIONS_BYTES_MAX / 8 * 7)
                    || self.connections.allows(*network, more)
            }
        }
    }

    fn resize(&mut self, Account { payer, network, .. }: &Account, before: usize, after: usize) {
        let by_address = match *payer {
            Payer::User(user) => {
                self.users.resize(user, before, after);
                &mut self.addresses
            }
            Payer::Stranger => &mut self.strangers,
            Payer::Refused => &mut self.refusals,
            Payer::Connection { .. } => &mut self.connections,
        };
        by_address.resize(*network, before, after);
    }
}

impl Account {
    /// The user; `None`: a stranger.
    #[must_use]
    pub fn user(&self) -> Option<UserId> {
        match self.payer {
            Payer::User(user) => Some(user),
            Payer::Stranger | Payer::Refused | Payer::Connection { .. } => None,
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
        write!(f, "{} bytes for {:?}", self.bytes, self.account.payer)
    }
}

/// The same bytes, which keep a reservation until the last of them is written or dropped.
pub fn charged(bytes: Bytes, reservation: impl Send + 'static) -> Bytes {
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

    fn at(last: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, last])
    }

    fn all_of(account: &Account) -> Vec<Reservation> {
        std::iter::from_fn(|| account.reserve(1).ok()).collect()
    }

    #[test]
    fn strangers_users_and_addresses_each_leave_room_for_the_others() {
        let memory = Memory::new(1_000, 100);
        let user = |id, last| memory.of_user(UserId([id; 16]), at(last));
        let stranger = all_of(&memory.of_stranger(at(1)));
        let greedy = all_of(&user(1, 1));
        assert_eq!((stranger.len(), greedy.len()), (50, 500));
        assert!(user(1, 2).reserve(1).is_err(), "another address gives a user no more");
        assert!(memory.of_stranger(at(2)).reserve(10).is_ok());
        let neighbours: Vec<_> = (2..100).flat_map(|id| all_of(&user(id, 1))).collect();
        assert_eq!(neighbours.len(), 250, "an address has three quarters at most");
        assert!(user(100, 2).reserve(50).is_ok());
        drop((stranger, greedy, neighbours));
        assert_eq!(memory.taken(), 0);
    }

    #[test]
    fn bytes_are_charged_until_their_last_slice_is_dropped() {
        let memory = Memory::default();
        let held = memory.of_stranger(at(1)).reserve(5).unwrap();
        let last = charged(Bytes::from_static(b"hello"), held).slice(4..);
        assert_eq!((memory.taken(), &last[..]), (5, &b"o"[..]));
        drop(last);
        assert_eq!(memory.taken(), 0);
    }
}
