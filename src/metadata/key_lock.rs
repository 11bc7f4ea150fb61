//! Per-record locks. They serialize changes on one node, so that local proposers do not preempt
//! each other.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_protocol::record::RecordKey;
use tokio::sync::Notify;

/// The records that are being changed on this node.
#[derive(Default)]
pub struct KeyLocks {
    locked: Mutex<BTreeMap<RecordKey, Arc<Notify>>>,
}

/// The lock on one record, released on drop.
pub struct KeyLock<'a> {
    locks: &'a KeyLocks,
    key: RecordKey,
}

impl KeyLocks {
    /// Waits until no other change of the record is running on this node. The wait needs no
    /// timeout, because both the running change and the waiting request have one.
    #[boxed]
    pub async fn lock<'a>(&'a self, key: &RecordKey) -> KeyLock<'a> {
        loop {
            let released = {
                let mut locked = self.locked.lock();
                match locked.get(key) {
                    // Register under the mutex, so that the release cannot be missed.
                    Some(released) => Arc::clone(released).notified_owned(),
                    None => {
                        locked.insert(key.clone(), Arc::default());
                        return KeyLock { locks: self, key: key.clone() };
                    }
                }
            };
            released.await;
        }
    }
}

impl Drop for KeyLock<'_> {
    fn drop(&mut self) {
        let mut locked = self.locks.locked.lock();
        if let Some(released) = locked.remove(&self.key) {
            released.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tertulia_protocol::record::Kind;

    #[tokio::test]
    async fn lock_is_exclusive_and_all_waiters_finish() {
        let locks = KeyLocks::default();
        let key = RecordKey::new(Kind::Queue, "q");
        let active = AtomicUsize::new(0);
        let completed = AtomicUsize::new(0);
        let work = || async {
            let _lock = locks.lock(&key).await;
            assert_eq!(active.fetch_add(1, Ordering::SeqCst), 0);
            tokio::task::yield_now().await;
            active.fetch_sub(1, Ordering::SeqCst);
            completed.fetch_add(1, Ordering::SeqCst);
        };
        futures_util::future::join_all((0..20).map(|_| work())).await;
        assert_eq!(completed.load(Ordering::SeqCst), 20);
        assert!(locks.locked.lock().is_empty());
    }
}
