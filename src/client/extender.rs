//! Extends the leases of a consumer, or of one receive, in batches.
//!
//! One request is in flight at a time, and the extensions that fall due meanwhile share the next.
//! With a request each, they would all open a connection at once. A process that is short of CPU time
//! would then finish none of the handshakes, and lose its leases.

use crate::error::{Error, RequestError};
use crate::response::Response;
use crate::source::Source;
use crate::transport::Transport;
use crate::{retry, settlement};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tertulia_api_types::settlements::{ExtendItem, SettlementRequest, SettlementResult};
use tertulia_base::env::{Spawn as _, SystemSpawn};
use tertulia_base::limits::SETTLEMENT_BATCH_MAX;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

/// Queues extensions for a background task, which ends after this handle is dropped.
pub(crate) struct Extender {
    pub transport: Arc<Transport>,
    pub source: Source,
    /// Set by the first extension, because most leases are settled before they need one.
    queue: OnceLock<mpsc::Sender<Extension>>,
}

impl Extender {
    pub(crate) fn new(transport: Arc<Transport>, source: Source) -> Self {
        Self { transport, source, queue: OnceLock::new() }
    }

    /// Retries an extension until it has a definite result, or this future is dropped.
    pub(crate) async fn extend(&self, item: ExtendItem) -> Result<SettlementResult, Error> {
        let (reply, result) = oneshot::channel();
        let queue = self.queue.get_or_init(|| self.spawn_task());

        // Both steps fail only if the runtime of the task has shut down.
        queue.send(Extension { item, reply }).await.map_err(|_| Error::Unconfirmed)?;
        result.await.unwrap_or(Err(Error::Unconfirmed))
    }

    fn spawn_task(&self) -> mpsc::Sender<Extension> {
        let (sender, queue) = mpsc::channel(SETTLEMENT_BATCH_MAX);
        let task = Task {
            transport: self.transport.clone(),
            source: self.source.clone(),
            queue,
            batch: Vec::new(),
        };

        SystemSpawn.task(Box::pin(task.run()));
        sender
    }
}

struct Extension {
    item: ExtendItem,
    reply: oneshot::Sender<Result<SettlementResult, Error>>,
}

impl Extension {
    /// Returns whether the lease has stopped waiting, because its job has ended or it has expired.
    fn is_canceled(&self) -> bool {
        self.reply.is_closed()
    }
}

struct Task {
    transport: Arc<Transport>,
    source: Source,
    queue: mpsc::Receiver<Extension>,
    /// The extensions of the next request. They stay until they have a definite result.
    batch: Vec<Extension>,
}

impl Task {
    async fn run(mut self) {
        let mut failures: u32 = 0;
        while let Some(lease) = self.fill_batch().await {
            let route = self.transport.route();
            match self.post(lease).await {
                Ok(Some(response)) => self.reply(&response),
                Ok(None) => continue,
                Err(error) => self.fail(&error.into()),
            }

            if self.batch.is_empty() {
                failures = 0;
                continue;
            }

            // A node that is cut off from the others would give this response forever.
            failures = failures.saturating_add(1);
            if failures > 1 {
                self.transport.move_on(route);
            }
            sleep(settlement::limit_delay(retry::delay(failures, None), lease)).await;
        }
    }

    /// Waits until the batch has an extension that is still wanted, and returns the shortest lease
    /// in it. Returns `None` once the [`Extender`] is gone.
    async fn fill_batch(&mut self) -> Option<Duration> {
        loop {
            while self.batch.len() < SETTLEMENT_BATCH_MAX
                && let Ok(extension) = self.queue.try_recv()
            {
                self.batch.push(extension);
            }
            self.batch.retain(|extension| !extension.is_canceled());

            match self.batch.iter().map(|extension| extension.item.lease_seconds).min() {
                Some(seconds) => return Some(Duration::from_secs(seconds.unsigned_abs().into())),
                None => self.batch.push(self.queue.recv().await?),
            }
        }
    }

    /// Sends the batch, however long an outage lasts. Returns `None` instead of repeating an
    /// extension that has been canceled, which would keep its message from other consumers.
    async fn post(&self, lease: Duration) -> Result<Option<Response>, RequestError> {
        let items = self.batch.iter().map(|extension| extension.item.clone().into()).collect();
        let body = SettlementRequest { extend: Some(items), ..SettlementRequest::default() };
        let request = settlement::request(&self.source, &body, lease);

        let is_stale = AtomicBool::new(false);
        let policy = |error: &RequestError| {
            if self.batch.iter().any(Extension::is_canceled) {
                is_stale.store(true, Ordering::Relaxed);
                return None;
            }
            Some(settlement::limit_delay(retry::backoff(error), lease))
        };

        match self.transport.call(&request, &policy, None).await {
            Ok(response) => Ok(Some(response)),
            Err(_) if is_stale.load(Ordering::Relaxed) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Passes on the definite results, and leaves the other extensions in the batch.
    fn reply(&mut self, response: &Response) {
        let mut results = settlement::definite_results(response);
        for extension in std::mem::take(&mut self.batch) {
            match results.next().flatten() {
                Some(result) => _ = extension.reply.send(result),
                None => self.batch.push(extension),
            }
        }
    }

    fn fail(&mut self, error: &Error) {
        for extension in self.batch.drain(..) {
            _ = extension.reply.send(Err(error.clone()));
        }
    }
}
