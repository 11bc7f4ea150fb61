//! Tracks the open connections of a listener by address. Each address gets a fair share as defined
//! in [`super::shares`]. Beyond that share, a new connection evicts the one that has been idle
//! longest. Buffer memory is shared in the same way.

use super::memory::{Account, MemoryFull, Reservation};
use super::shares::{is_fair, network_of};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The connections of one listener. Clones share the same table.
#[derive(Clone)]
pub struct Connections(Arc<Mutex<ConnectionTable>>);

struct ConnectionTable {
    capacity: usize,
    /// The total number of connections in `by_network`.
    count: usize,
    last_id: u64,
    by_network: BTreeMap<IpAddr, BTreeMap<u64, ConnectionEntry>>,
}

struct ConnectionEntry {
    activity: Arc<Activity>,
    /// Owned by the table rather than the connection, so that an eviction frees the memory
    /// immediately.
    buffers: Option<Reservation>,
}

struct Activity {
    evicted: CancellationToken,
    /// The number of requests in progress, and when the last request finished or the connection was
    /// opened.
    state: Mutex<(usize, Instant)>,
}

impl Activity {
    fn idle_since(&self) -> Option<Instant> {
        let (requests, since) = *self.state.lock();
        (requests == 0).then_some(since)
    }
}

/// Holds a connection's entry in the table until the permit is dropped or the connection is
/// evicted.
pub struct ConnectionPermit {
    table: Connections,
    network: IpAddr,
    id: u64,
    activity: Arc<Activity>,
}

/// Marks a connection as busy with a request until the guard is dropped.
pub struct RequestGuard(Arc<Activity>);

impl Connections {
    /// Creates a table for up to `capacity` connections.
    pub fn new(capacity: usize) -> Self {
        let table = ConnectionTable { capacity, count: 0, last_id: 0, by_network: BTreeMap::new() };
        Self(Arc::new(Mutex::new(table)))
    }

    fn lock(&self) -> MutexGuard<'_, ConnectionTable> {
        self.0.lock()
    }

    /// Admits a new connection, evicting an idle one if necessary. A proxy represents many clients,
    /// so it may use all free capacity. Returns `None` if the limit is reached and no connection
    /// can be evicted.
    pub fn admit(&self, address: IpAddr, is_proxy: bool) -> Option<ConnectionPermit> {
        let network = network_of(address);
        let mut table = self.lock();

        let network_count = table.by_network.get(&network).map_or(0, BTreeMap::len);
        if !is_fair(table.capacity, table.count, if is_proxy { 0 } else { network_count }, 1) {
            // Evict one of this address's connections. If it has none, pick the address with the
            // most connections.
            let largest =
                || table.by_network.iter().max_by_key(|(_, connections)| connections.len());
            let victim = if network_count > 0 { network } else { *largest()?.0 };
            table.evict_from(victim, None)?;
        }

        let state = Mutex::new((0, Instant::now()));
        let activity = Arc::new(Activity { evicted: CancellationToken::new(), state });

        table.last_id += 1;
        table.count += 1;
        let id = table.last_id;
        let entry = ConnectionEntry { activity: activity.clone(), buffers: None };
        table.by_network.entry(network).or_default().insert(id, entry);
        Some(ConnectionPermit { table: self.clone(), network, id, activity })
    }
}

impl ConnectionTable {
    /// Evicts the longest-idle connection of `network` other than `except`. Returns `None` if all
    /// candidates are busy.
    fn evict_from(&mut self, network: IpAddr, except: Option<u64>) -> Option<()> {
        let connections = self.by_network.get(&network)?.iter();
        let candidates = connections.filter(|(id, _)| Some(**id) != except);
        let (_, id) = candidates
            .filter_map(|(id, connection)| Some((connection.activity.idle_since()?, *id)))
            .min()?;
        self.remove(network, id)?.activity.evicted.cancel();
        Some(())
    }

    fn remove(&mut self, network: IpAddr, id: u64) -> Option<ConnectionEntry> {
        let connections = self.by_network.get_mut(&network)?;
        let removed = connections.remove(&id)?;
        if connections.is_empty() {
            self.by_network.remove(&network);
        }
        self.count -= 1;
        Some(removed)
    }
}

impl ConnectionPermit {
    /// Waits until the connection has been evicted and must be closed.
    #[inline]
    pub async fn evicted(&self) {
        self.activity.evicted.cancelled().await;
    }

    /// Sets the memory charged for the connection's buffers to `bytes`, evicting idle connections
    /// of the same address if necessary.
    ///
    /// # Errors
    /// Returns [`MemoryFull`] if all other connections are busy or this one was evicted. The caller
    /// must close the connection.
    pub fn charge(&self, account: &Account, bytes: usize) -> Result<(), MemoryFull> {
        let mut table = self.table.lock();
        loop {
            let connections = table.by_network.get_mut(&self.network);
            let entry = connections
                .and_then(|connections| connections.get_mut(&self.id))
                .ok_or(MemoryFull)?;
            let reservation = entry.buffers.get_or_insert_with(|| account.empty_reservation());
            if reservation.grow_to(bytes).is_ok() {
                reservation.set(bytes);
                return Ok(());
            }
            table.evict_from(self.network, Some(self.id)).ok_or(MemoryFull)?;
        }
    }

    /// Marks the connection as busy until the returned guard is dropped.
    pub fn start_request(&self) -> RequestGuard {
        self.activity.state.lock().0 += 1;
        RequestGuard(self.activity.clone())
    }

    /// Waits until the connection has been idle for `duration`.
    #[inline]
    pub async fn idle_for(&self, duration: Duration) {
        loop {
            let deadline = self.activity.idle_since().unwrap_or_else(Instant::now) + duration;
            if deadline <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(deadline).await;
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.table.lock().remove(self.network, self.id);
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        *state = (state.0 - 1, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn address(octet: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, octet])
    }

    fn eviction_flags(permits: &[ConnectionPermit]) -> Vec<bool> {
        permits.iter().map(|permit| permit.activity.evicted.is_cancelled()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn address_over_its_share_loses_longest_idle_connection() {
        let table = Connections::new(6);
        let permits: Vec<_> = (0..3).map(|_| table.admit(address(1), false).unwrap()).collect();
        let first = permits[0].start_request();
        tokio::time::advance(Duration::from_secs(1)).await;
        drop(permits[1].start_request());
        let fourth = table.admit(address(1), false).unwrap();
        assert_eq!(eviction_flags(&permits), [false, false, true]);
        let _all_busy = (first, permits[1].start_request(), fourth.start_request());
        assert!(table.admit(address(1), false).is_none());
        assert!(table.admit(address(2), false).is_some(), "other addresses are still admitted");
    }

    #[tokio::test]
    async fn new_address_is_admitted_when_proxy_fills_table() {
        let table = Connections::new(4);
        let permits: Vec<_> = (0..4).map(|_| table.admit(address(1), true).unwrap()).collect();
        assert_eq!(eviction_flags(&permits), [false; 4]);
        let other = table.admit(address(2), false).unwrap();
        assert_eq!(eviction_flags(&permits), [true, false, false, false]);
        drop((permits, other));
        let table = table.lock();
        assert_eq!((table.count, table.by_network.len()), (0, 0));
    }

    #[tokio::test]
    async fn idle_connections_are_evicted_to_free_buffer_memory() {
        use crate::limits::CONNECTION_POOL_BYTES_MAX as POOL_BYTES;
        let table = Connections::new(10);
        let memory = crate::memory::Memory::default();
        let permits: Vec<_> = (0..3).map(|_| table.admit(address(1), false).unwrap()).collect();
        let account = memory.connection_account(address(1), false);
        permits.iter().for_each(|permit| permit.charge(&account, POOL_BYTES / 8).unwrap());
        let _busy = permits[1].start_request();
        permits[0].charge(&account, POOL_BYTES / 8 * 3).unwrap();
        assert_eq!(
            (eviction_flags(&permits), memory.used_bytes()),
            (vec![false, false, true], POOL_BYTES / 2)
        );
        assert_eq!(permits[0].charge(&account, POOL_BYTES / 2), Err(MemoryFull));
        assert_eq!(permits[2].charge(&account, 1), Err(MemoryFull), "the connection was evicted");
        let proxy = table.admit(address(2), true).unwrap();
        proxy.charge(&memory.connection_account(address(2), true), POOL_BYTES / 8 * 3).unwrap();
        assert!(memory.connection_account(address(3), false).reserve(POOL_BYTES / 64).is_ok());
        drop((permits, proxy));
        assert_eq!(memory.used_bytes(), 0);
    }
}
