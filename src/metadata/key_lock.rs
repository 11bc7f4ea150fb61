//! A lock per record: changes at one node run one after the other, so that they do not outbid each other.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use tertulia_protocol::record::RecordKey;
use tokio::sync::Notify;

/// The records that are being changed at this node.
#[derive(Default)]
pub struct KeyLocks {
    locked: Mutex<BTreeMap<RecordKey, Arc<Notify>>>,
}

/// The lock on one record; released when this is dropped.
pub struct KeyLock<'a> {
    locks: &'a KeyLocks,
    key: RecordKey,
}

impl KeyLocks {
    /// Waits until no other change of the record runs at this node. The wait has no deadline of its own:
    /// each change has one, and so has the request that waits.
    pub async fn lock(&self, key: &RecordKey) -> KeyLock<'_> {
        loop {
            let released = {
                let mut locked = self.locked.lock().unwrap_or_else(PoisonError::into_inner);
                match locked.get(key) {
                    // Registered under the lock, so that the end of the running change is not missed.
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
        let mut locked = self.locks.locked.lock().unwrap_or_else(PoisonError::into_inner);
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
        let (active, completed) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let work = || async {
            let _lock = locks.lock(&key).await;
            assert_eq!(active.fetch_add(1, Ordering::SeqCst), 0);
            tokio::task::yield_now().await;
            active.fetch_sub(1, Ordering::SeqCst);
            completed.fetch_add(1, Ordering::SeqCst);
        };
        futures_util::future::join_all((0..20).map(|_| work())).await;
        assert_eq!(completed.load(Ordering::SeqCst), 20);
        assert!(locks.locked.lock().unwrap_or_else(PoisonError::into_inner).is_empty());
    }
}
