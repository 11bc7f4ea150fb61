//! Keeps a forwarded send that has to wait, for example for a disputed key, from holding up the
//! others of its call. It continues in the background, and the caller awaits it separately.

use crate::operations::wire::send::{SendResult, StoreOutcome};
use crate::quorum::deadline::Deadline;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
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
/// The slow sends that no caller awaits yet, by id.
type Unclaimed = Mutex<BTreeMap<u64, oneshot::Receiver<Outcomes>>>;

struct SlowSend {
    /// It is random, so that an id from an earlier process matches none.
    id: u64,
    reply: oneshot::Sender<Outcomes>,
}

/// Runs the sends of shared calls.
pub(super) struct SlowSends {
    spawn: Arc<dyn Spawn>,
    rng: Arc<dyn Rng>,
    unclaimed: Arc<Unclaimed>,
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

        let mut slow = BTreeMap::new();
        let mut results = Vec::with_capacity(finished.len());
        for (index, outcomes) in finished.into_iter().enumerate() {
            results.push(match outcomes {
                Some(outcomes) => SendResult::Finished(outcomes),
                None => SendResult::Running(slow.entry(index).or_insert(self.register()).id),
            });
        }

        if !slow.is_empty() {
            let unclaimed = self.unclaimed.clone();
            self.spawn.task(Box::pin(finish_all(running, slow, unclaimed, deadline)));
        }
        results
    }

    fn register(&self) -> SlowSend {
        let id = self.rng.u64();
        let (reply, receiver) = oneshot::channel();
        self.unclaimed.lock().insert(id, receiver);
        SlowSend { id, reply }
    }

    /// Waits for a send that was still running. Returns `None` if its outcome is unknown.
    pub(super) async fn finish(&self, id: u64) -> Option<Outcomes> {
        let receiver = self.unclaimed.lock().remove(&id)?;
        receiver.await.ok()
    }
}

/// Runs the slow sends of one call, each with its index. Forgets them at the deadline.
async fn finish_all(
    mut running: impl Stream<Item = (usize, Outcomes)> + Unpin,
    mut slow: BTreeMap<usize, SlowSend>,
    unclaimed: Arc<Unclaimed>,
    deadline: Deadline,
) {
    let ids: Vec<u64> = slow.values().map(|send| send.id).collect();
    let expires_at = deadline.expires_at();
    while let Ok(Some((index, outcomes))) = timeout_at(expires_at, running.next()).await {
        _ = slow.remove(&index).map(|send| send.reply.send(outcomes));
    }
    drop((running, slow));

    sleep_until(expires_at).await;
    ids.iter().for_each(|id| _ = unclaimed.lock().remove(id));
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
