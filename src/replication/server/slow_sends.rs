//! Keeps a forwarded send that has to wait, for example for a disputed key, from holding up the
//! others of its call. It continues in the background, and the caller awaits it separately.

use crate::operations::wire::send::{SendResult, StoreOutcome};
use crate::quorum::deadline::Deadline;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::env::Spawn;
use tertulia_base::rng::Rng;
use tertulia_protocol::op::ReplicaError;
use tokio::sync::oneshot;
use tokio::time::{sleep_until, timeout, timeout_at};

/// How long the response waits for the other sends once the first has finished.
const PATIENCE: Duration = Duration::from_millis(20);

type Outcomes = Result<Vec<StoreOutcome>, ReplicaError>;
pub(super) type RunningSend = BoxFuture<'static, Outcomes>;

/// Runs the sends of shared calls.
pub(super) struct SlowSends {
    spawn: Arc<dyn Spawn>,
    rng: Arc<dyn Rng>,
    /// The sends that no caller awaits yet, until their deadline. The ids are random, so that those
    /// of an earlier process match none.
    unclaimed: Arc<Mutex<BTreeMap<u64, oneshot::Receiver<Outcomes>>>>,
}

impl SlowSends {
    pub(super) fn new(spawn: Arc<dyn Spawn>, rng: Arc<dyn Rng>) -> Self {
        Self { spawn, rng, unclaimed: Arc::default() }
    }

    /// Runs sends until the first has finished, and briefly waits for the others.
    pub(super) async fn run_all(
        &self,
        sends: Vec<RunningSend>,
        deadline: Deadline,
    ) -> Vec<SendResult> {
        let mut finished = vec![None; sends.len()];
        let with_index = |(index, send): (usize, RunningSend)| send.map(move |it| (index, it));
        let mut running: FuturesUnordered<_> =
            sends.into_iter().enumerate().map(with_index).collect();

        let mut next = running.next().await;
        let draining = async {
            while let Some((index, outcomes)) = next {
                finished[index] = Some(outcomes);
                next = running.next().await;
            }
        };
        _ = timeout(PATIENCE, draining).await;

        let mut replies = BTreeMap::new();
        let mut to_result = |(index, outcomes): (usize, Option<Outcomes>)| {
            outcomes.map(SendResult::Finished).unwrap_or_else(|| {
                let id = self.rng.u64();
                let (reply, receiver) = oneshot::channel();
                self.unclaimed.lock().insert(id, receiver);
                replies.insert(index, (id, reply));
                SendResult::Running(id)
            })
        };
        let results = finished.into_iter().enumerate().map(&mut to_result).collect();
        if replies.is_empty() {
            return results;
        }

        let unclaimed = self.unclaimed.clone();
        self.spawn.task(Box::pin(async move {
            let ids: Vec<u64> = replies.values().map(|(id, _)| *id).collect();
            while let Ok(Some((index, outcomes))) =
                timeout_at(deadline.expires_at(), running.next()).await
            {
                _ = replies.remove(&index).map(|(_, reply)| reply.send(outcomes));
            }
            drop((running, replies));

            sleep_until(deadline.expires_at()).await;
            ids.iter().for_each(|id| _ = unclaimed.lock().remove(id));
        }));
        results
    }

    /// Waits for a send that was still running. Returns `None` if its outcome is unknown.
    pub(super) async fn finish(&self, id: u64) -> Option<Outcomes> {
        let receiver = self.unclaimed.lock().remove(&id)?;
        receiver.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tertulia_base::env::SystemSpawn;
    use tertulia_base::rng::SystemRng;
    use tokio::time::{Instant, sleep};

    fn send_taking(ms: u64) -> RunningSend {
        Box::pin(sleep(Duration::from_millis(ms)).map(|()| Ok(vec![StoreOutcome::Unknown])))
    }

    #[tokio::test(start_paused = true)]
    async fn slow_send_is_awaited_separately_or_forgotten() {
        let sends = SlowSends::new(Arc::new(SystemSpawn), Arc::new(SystemRng));
        let deadline = Deadline::start();
        let started_at = Instant::now();

        let results = sends.run_all([2_000, 5, 10, 3_000].map(send_taking).into(), deadline).await;
        assert_eq!(started_at.elapsed(), Duration::from_millis(5) + PATIENCE);
        let [SendResult::Running(id), SendResult::Finished(_), SendResult::Finished(_), _] =
            results[..]
        else {
            panic!("{results:?}")
        };

        assert_eq!(sends.finish(id).await, Some(Ok(vec![StoreOutcome::Unknown])));
        assert_eq!(sends.finish(id).await, None);

        sleep(deadline.remaining() + PATIENCE).await;
        assert!(sends.unclaimed.lock().is_empty());
    }
}
