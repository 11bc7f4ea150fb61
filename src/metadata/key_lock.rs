//! A lock per record: changes at one node run one after the other, so that they do not outbid each other.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use tertulia_protocol::record::RecordKey;
use tokio::sync::Notify;

/// The records that are being changed at this node.
#[derive(Default)]
pub struct KeyLocks {
    taken: Mutex<BTreeMap<RecordKey, Arc<Notify>>>,
}

/// The lock on one record; released when this is dropped.
pub struct KeyLock<'a> {
    turns: &'a KeyLocks,
    key: RecordKey,
}

impl KeyLocks {
    /// Waits until no other change of the record runs at this node. The wait has no deadline of its own:
    /// each change has one, and so has the request that waits.
    pub async fn take(&self, key: &RecordKey) -> KeyLock<'_> {
        loop {
            let over = {
                let mut taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
                match taken.get(key) {
                    // Registered under the lock, so that the end of the running change is not missed.
                    Some(over) => Arc::clone(over).notified_owned(),
                    None => {
                        taken.insert(key.clone(), Arc::default());
                        return KeyLock { turns: self, key: key.clone() };
                    }
                }
            };
            over.await;
        }
    }
}

impl Drop for KeyLock<'_> {
    fn drop(&mut self) {
        let mut taken = self.turns.taken.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(over) = taken.remove(&self.key) {
            over.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tertulia_protocol::record::Kind;

    #[tokio::test]
    async fn one_at_a_time_and_everybody_in_the_end() {
        let turns = KeyLocks::default();
        let key = RecordKey::new(Kind::Queue, "q");
        let (inside, done) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let work = || async {
            let _turn = turns.take(&key).await;
            assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0);
            tokio::task::yield_now().await;
            inside.fetch_sub(1, Ordering::SeqCst);
            done.fetch_add(1, Ordering::SeqCst);
        };
        futures_util::future::join_all((0..20).map(|_| work())).await;
        assert_eq!(done.load(Ordering::SeqCst), 20);
        assert!(turns.taken.lock().unwrap_or_else(PoisonError::into_inner).is_empty());
    }
}
