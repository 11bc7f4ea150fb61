//! The open connections of a listener, by address. An address gets its share by the rule of
//! [`super::shares`]; beyond it, the connection that has been idle longest makes room for the new one. The
//! memory for their buffers is shared in the same way.

use super::memory::{Account, MemoryFull, Reservation};
use super::shares::{is_fair, network_of};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The connections of one listener. Clones are the same table.
#[derive(Clone)]
pub struct Connections(Arc<Mutex<ConnectionTable>>);

struct ConnectionTable {
    capacity: usize,
    /// How many connections `by_network` holds.
    count: usize,
    /// The number of the latest connection.
    last: u64,
    by_network: BTreeMap<IpAddr, BTreeMap<u64, ListedConnection>>,
}

struct ListedConnection {
    activity: Arc<Activity>,
    /// Kept here and not with the connection, so that an eviction makes room at once.
    buffers: Option<Reservation>,
}

struct Activity {
    evicted: CancellationToken,
    /// The requests in progress, and when the last one ended or the connection began.
    state: Mutex<(usize, Instant)>,
}

impl Activity {
    fn state(&self) -> MutexGuard<'_, (usize, Instant)> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn idle_since(&self) -> Option<Instant> {
        let (requests, since) = *self.state();
        (requests == 0).then_some(since)
    }
}

/// A connection's place in the table, until it is dropped or evicted.
pub struct Admitted {
    table: Connections,
    network: IpAddr,
    number: u64,
    activity: Arc<Activity>,
}

/// A request in progress: its connection is not idle until this is dropped.
pub struct Busy(Arc<Activity>);

impl Connections {
    /// A table for so many connections.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        let table = ConnectionTable { capacity, count: 0, last: 0, by_network: BTreeMap::new() };
        Self(Arc::new(Mutex::new(table)))
    }

    fn lock(&self) -> MutexGuard<'_, ConnectionTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives a new connection a place. `is_proxy`: the address stands for many clients, so it may take
    /// whatever is free. `None`: there is no room, and no connection can make any.
    #[must_use]
    pub fn admit(&self, address: IpAddr, is_proxy: bool) -> Option<Admitted> {
        let (network, mut table) = (network_of(address), self.lock());
        let own = table.by_network.get(&network).map_or(0, BTreeMap::len);
        if !is_fair(table.capacity, table.count, if is_proxy { 0 } else { own }, 1) {
            // An address makes room for itself. One that has nothing finds room at the largest.
            let largest = || table.by_network.iter().max_by_key(|(_, open)| open.len());
            let from = if own > 0 { network } else { *largest()?.0 };
            table.evict_from(from, None)?;
        }
        let state = Mutex::new((0, Instant::now()));
        let activity = Arc::new(Activity { evicted: CancellationToken::new(), state });
        (table.last, table.count) = (table.last + 1, table.count + 1);
        let number = table.last;
        let listed = ListedConnection { activity: activity.clone(), buffers: None };
        table.by_network.entry(network).or_default().insert(number, listed);
        Some(Admitted { table: self.clone(), network, number, activity })
    }
}

impl ConnectionTable {
    /// Ends the connection of a network that has been idle longest, but not `spared`; `None`: all others are busy.
    fn evict_from(&mut self, network: IpAddr, spared: Option<u64>) -> Option<()> {
        let open = self.by_network.get(&network)?.iter();
        let others = open.filter(|(number, _)| Some(**number) != spared);
        let (_, number) =
            others.filter_map(|(number, it)| Some((it.activity.idle_since()?, *number))).min()?;
        self.remove(network, number)?.activity.evicted.cancel();
        Some(())
    }

    fn remove(&mut self, network: IpAddr, number: u64) -> Option<ListedConnection> {
        let open = self.by_network.get_mut(&network)?;
        let removed = open.remove(&number)?;
        if open.is_empty() {
            self.by_network.remove(&network);
        }
        self.count -= 1;
        Some(removed)
    }
}

impl Admitted {
    /// Returns when the connection has to end, because its place was given to another one.
    pub async fn evicted(&self) {
        self.activity.evicted.cancelled().await;
    }

    /// Charges the connection's buffers with so many bytes, instead of what they were charged before. Idle
    /// connections of the same address make room.
    ///
    /// # Errors
    /// [`MemoryFull`]: the others are all busy, or this one is evicted. It has to end.
    pub fn charge(&self, account: &Account, bytes: usize) -> Result<(), MemoryFull> {
        let mut table = self.table.lock();
        loop {
            let open = table.by_network.get_mut(&self.network);
            let listed = open.and_then(|open| open.get_mut(&self.number)).ok_or(MemoryFull)?;
            let held = listed.buffers.get_or_insert_with(|| account.empty());
            if held.grow_to(bytes).is_ok() {
                held.set(bytes);
                return Ok(());
            }
            table.evict_from(self.network, Some(self.number)).ok_or(MemoryFull)?;
        }
    }

    /// Notes that a request begins.
    #[must_use]
    pub fn busy(&self) -> Busy {
        self.activity.state().0 += 1;
        Busy(self.activity.clone())
    }

    /// Returns when the connection has had no request in progress for so long.
    pub async fn idle_for(&self, time: Duration) {
        loop {
            let due = self.activity.idle_since().unwrap_or_else(Instant::now) + time;
            if due <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(due).await;
        }
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.table.lock().remove(self.network, self.number);
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        let mut state = self.0.state();
        *state = (state.0 - 1, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn at(last: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, last])
    }

    fn evicted(all: &[Admitted]) -> Vec<bool> {
        all.iter().map(|it| it.activity.evicted.is_cancelled()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_beyond_its_share_loses_its_longest_idle_connection() {
        let table = Connections::new(6);
        let open: Vec<_> = (0..3).map(|_| table.admit(at(1), false).unwrap()).collect();
        let first = open[0].busy();
        tokio::time::advance(Duration::from_secs(1)).await;
        drop(open[1].busy());
        let fourth = table.admit(at(1), false).unwrap();
        assert_eq!(evicted(&open), [false, false, true]);
        let _all_busy = (first, open[1].busy(), fourth.busy());
        assert!(table.admit(at(1), false).is_none());
        assert!(table.admit(at(2), false).is_some(), "other addresses find room");
    }

    #[tokio::test]
    async fn a_proxy_may_fill_the_table_and_a_new_address_still_finds_room() {
        let table = Connections::new(4);
        let open: Vec<_> = (0..4).map(|_| table.admit(at(1), true).unwrap()).collect();
        assert_eq!(evicted(&open), [false; 4]);
        let other = table.admit(at(2), false).unwrap();
        assert_eq!(evicted(&open), [true, false, false, false]);
        drop((open, other));
        let table = table.lock();
        assert_eq!((table.count, table.by_network.len()), (0, 0));
    }

    #[tokio::test]
    async fn idle_connections_make_room_for_the_buffers_of_their_address() {
        use crate::limits::CONNECTIONS_BYTES_MAX as ALL;
        let (table, memory) = (Connections::new(10), crate::memory::Memory::default());
        let open: Vec<_> = (0..3).map(|_| table.admit(at(1), false).unwrap()).collect();
        let account = memory.of_connections(at(1), false);
        open.iter().for_each(|it| it.charge(&account, ALL / 8).unwrap());
        let _busy = open[1].busy();
        open[0].charge(&account, ALL / 8 * 3).unwrap();
        assert_eq!((evicted(&open), memory.taken()), (vec![false, false, true], ALL / 2));
        assert_eq!(open[0].charge(&account, ALL / 2), Err(MemoryFull));
        assert_eq!(open[2].charge(&account, 1), Err(MemoryFull), "it is evicted");
        let proxy = table.admit(at(2), true).unwrap();
        proxy.charge(&memory.of_connections(at(2), true), ALL / 8 * 3).unwrap();
        assert!(memory.of_connections(at(3), false).reserve(ALL / 64).is_ok());
        drop((open, proxy));
        assert_eq!(memory.taken(), 0);
    }
}
