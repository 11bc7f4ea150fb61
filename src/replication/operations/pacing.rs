//! Paces the large writes of owners who have a request quota.
//!
//! That quota counts requests, but one publish can write a row for each of many subscriptions, and
//! other users' writes wait behind those rows. Each node therefore runs an owner's large writes in
//! short steps, one at a time. The pause after a step is proportional to its duration, so the pace
//! adapts to the hardware.

use crate::quorum::coordinator::StreamRef;
use crate::quorum::deadline::Deadline;
use crate::replica::settings;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::env::Spawn;
use tertulia_base::ids::UserId;
use tertulia_metadata::Catalog;
use tertulia_protocol::op::ReplicaError;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, oneshot};
use tokio::time::{Instant, sleep, timeout};

/// The number of rows, one per message and subscription, from which a write is large.
pub const LARGE_WRITE_ROWS: usize = 512;
/// The size from which a write is large.
pub(super) const LARGE_WRITE_BYTES: usize = 1 << 20;
/// The length of a pause, relative to the step before it.
const PAUSE_FACTOR: u32 = 3;
/// How long a step keeps its turn, so that a stalled stream does not block its owner's other ones.
const TURN_MAX: Duration = Duration::from_millis(500);
/// The part of its deadline that a step does not spend waiting, to avoid an unknown outcome.
const STEP_RESERVE: Duration = Duration::from_secs(1);
/// With less time left, a request does not pause unless others compete with it, so it can finish.
const SKIP_PAUSE_BELOW: Duration = Duration::from_secs(5);
/// The maximum number of steps per owner that wait. A forwarded one occupies a call between nodes.
const WAITING_MAX: usize = 128;

/// Whether a step is followed by a pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    BackToBack,
    WithPause,
}

/// The right to run a step, which ends when this is dropped.
pub struct Turn {
    _running: oneshot::Sender<()>,
}

/// Returns the owner of a stream if its writes are paced. A sole owner delays no one else.
pub fn paced_owner(catalog: &Catalog, stream: &StreamRef) -> Option<UserId> {
    let owner = settings::owner(catalog, stream.generation);
    let (_, record) = catalog.user_by_id(owner)?;
    let has_quota = record.user()?.quotas.requests_per_second > 0;
    (has_quota && catalog.has_other_owners(owner)).then_some(owner)
}

/// Gives turns to the steps of each owner, in arrival order.
pub struct Pacer {
    spawn: Arc<dyn Spawn>,
    /// When each owner's next step may start. Locked during a step.
    owners: Mutex<BTreeMap<UserId, Arc<AsyncMutex<Instant>>>>,
}

impl Pacer {
    pub(super) fn new(spawn: Arc<dyn Spawn>) -> Arc<Self> {
        Arc::new(Self { spawn, owners: Mutex::default() })
    }

    /// Waits until the owner's earlier steps and their pauses have ended.
    ///
    /// # Errors
    /// Returns [`ReplicaError::Overloaded`] if too many steps are waiting, or the deadline is near.
    #[boxed]
    pub async fn take_turn(
        &self,
        owner: UserId,
        deadline: Deadline,
        pace: Pace,
    ) -> Result<Turn, ReplicaError> {
        let lock = self.lock_of(owner);
        if count_others(&lock) > WAITING_MAX {
            return Err(ReplicaError::Overloaded);
        }

        let wait_max = || deadline.remaining().saturating_sub(STEP_RESERVE);
        let locked = timeout(wait_max(), lock.lock_owned()).await;
        let mut next_at = locked.map_err(|_| ReplicaError::Overloaded)?;

        let pause = next_at.saturating_duration_since(Instant::now()).min(wait_max());
        let is_alone = count_others(OwnedMutexGuard::mutex(&next_at)) == 0;
        let skips_pause = is_alone && deadline.remaining() < SKIP_PAUSE_BELOW;
        if !pause.is_zero() && !skips_pause {
            sleep(pause).await;
        }
        metrics::counter!("tertulia_writes_paced_total").increment(1);

        // The task holds the lock until the turn ends, and then sets the pause before the next one.
        let (running, finished) = oneshot::channel::<()>();
        let started_at = Instant::now();
        self.spawn.task(Box::pin(async move {
            let _ = timeout(TURN_MAX, finished).await;
            if pace == Pace::WithPause {
                *next_at = Instant::now() + PAUSE_FACTOR * started_at.elapsed().min(TURN_MAX);
            }
        }));
        Ok(Turn { _running: running })
    }

    /// Returns an owner's lock, and forgets the owners who neither write nor pause.
    fn lock_of(&self, owner: UserId) -> Arc<AsyncMutex<Instant>> {
        let now = Instant::now();
        let mut owners = self.owners.lock();
        owners.retain(|_, lock| {
            Arc::strong_count(lock) > 1 || lock.try_lock().is_ok_and(|at| *at > now)
        });
        owners.entry(owner).or_insert_with(|| Arc::new(AsyncMutex::new(now))).clone()
    }
}

/// Returns how many other steps hold or await a lock. The caller and the map also refer to it.
fn count_others(lock: &Arc<AsyncMutex<Instant>>) -> usize {
    Arc::strong_count(lock).saturating_sub(2)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use futures_util::future::join_all;
    use tertulia_base::env::SystemSpawn;

    const ANA: UserId = UserId([1; 16]);
    const EVA: UserId = UserId([2; 16]);
    const STEP: Duration = Duration::from_millis(100);

    /// Runs one step, and returns how long it has waited.
    async fn step(pacer: &Pacer, owner: UserId, deadline: Deadline) -> Option<Duration> {
        let started_at = Instant::now();
        let _turn = pacer.take_turn(owner, deadline, Pace::WithPause).await.ok()?;
        let waited = started_at.elapsed();
        sleep(STEP).await;
        Some(waited)
    }

    #[tokio::test(start_paused = true)]
    async fn steps_wait_only_for_their_own_owner() {
        let pacer = Pacer::new(Arc::new(SystemSpawn));
        let waits = join_all([ANA, ANA, EVA].map(|it| step(&pacer, it, Deadline::start()))).await;
        assert_eq!(waits, [Some(Duration::ZERO), Some(4 * STEP), Some(Duration::ZERO)]);
    }

    #[tokio::test(start_paused = true)]
    async fn lone_request_stops_pausing_before_its_deadline() {
        let pacer = Pacer::new(Arc::new(SystemSpawn));
        let deadline = Deadline::start();
        for _ in 0..40 {
            step(&pacer, ANA, deadline).await.unwrap();
        }
        assert!(deadline.remaining() > STEP_RESERVE);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_step_loses_its_turn() {
        let pacer = Pacer::new(Arc::new(SystemSpawn));
        let _stalled = pacer.take_turn(ANA, Deadline::start(), Pace::BackToBack).await.unwrap();
        assert_eq!(step(&pacer, ANA, Deadline::forwarded(STEP_RESERVE)).await, None);
        assert_eq!(step(&pacer, ANA, Deadline::start()).await, Some(TURN_MAX));
    }
}
