//! Extends and settles the leases of a consumer, or of one receive.
//!
//! Extensions are sent in batches. With a request each, the leases of one receive would all open a
//! connection at once. A process that is short of CPU time would then finish none of the handshakes,
//! and lose them.
//!
//! Batches do not wait for each other, and each tries every node at most once. An extension without
//! a definite result then joins a new batch, unless its lease has stopped waiting for it.

use crate::error::{Error, RequestError};
use crate::response::Response;
use crate::source::Source;
use crate::transport::{Route, Transport};
use crate::{retry, settlement};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tertulia_api_types::settlements::{ExtendItem, SettlementRequest, SettlementResult};
use tertulia_base::env::{Spawn as _, SystemSpawn};
use tertulia_base::limits::SETTLEMENT_BATCH_MAX;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

/// How long the first extension of a batch waits for others.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// The number of responses without a definite result that counts as an outage.
const INDEFINITE_RESULTS_MAX: u32 = 3;

/// Called whenever a request has failed on every node, before it is retried.
pub(crate) type OnOutage<'a> = dyn Fn(Error) + Sync + 'a;

/// Sends settlement requests, and repeats them until they have a definite result.
pub(crate) struct Settler {
    transport: Arc<Transport>,
    source: Source,
    /// Accepts extensions for the latest batch, until that is full or has been sent.
    open_batch: Mutex<Option<mpsc::Sender<Extension>>>,
}

impl Settler {
    pub(crate) fn new(transport: Arc<Transport>, source: Source) -> Self {
        Self { transport, source, open_batch: Mutex::default() }
    }

    /// Retries a request for one lease, which lasts `lease`, until it has a definite result.
    pub(crate) async fn settle(
        &self,
        body: &SettlementRequest,
        lease: Duration,
        on_outage: &OnOutage<'_>,
    ) -> Result<(), Error> {
        let request = settlement::request(&self.source, body, lease);
        let policy = |error: &RequestError| {
            if self.transport.is_outage(error) {
                on_outage(error.clone().into());
            }
            Some(settlement::limit_delay(retry::backoff(error), lease))
        };

        let mut failures: u32 = 0;
        loop {
            let route = self.transport.route();
            let response = self.transport.call(&request, &policy, None).await?;
            if let Some(result) = settlement::definite_results(&response).next().flatten() {
                return result.map(drop);
            }

            failures = failures.saturating_add(1);
            if failures >= INDEFINITE_RESULTS_MAX {
                on_outage(Error::Unconfirmed);
            }
            back_off(&self.transport, route, failures, None, lease).await;
        }
    }

    /// Retries an extension until it has a definite result, or this future is dropped.
    pub(crate) async fn extend(&self, item: ExtendItem) -> Result<SettlementResult, Error> {
        let mut attempt: u32 = 1;
        loop {
            let (reply, result) = oneshot::channel();
            self.add(Extension { item: item.clone(), attempt, reply });

            match result.await {
                Ok(result) => return result,
                Err(_) => attempt = attempt.saturating_add(1),
            }
        }
    }

    fn add(&self, extension: Extension) {
        let mut open_batch = self.open_batch.lock();
        let first = match &*open_batch {
            Some(sender) => sender.try_send(extension).err().map(|error| error.into_inner()),
            None => Some(extension),
        };
        let Some(first) = first else { return };

        let (sender, others) = mpsc::channel(SETTLEMENT_BATCH_MAX - 1);
        *open_batch = Some(sender);

        let transport = self.transport.clone();
        let batch = Batch { transport, source: self.source.clone(), extensions: vec![first] };
        SystemSpawn.task(Box::pin(batch.run(others)));
    }
}

/// Waits before the next attempt for a `lease`, and leaves `route` if the transport would not. The last
/// attempt failed with `error`, or had no definite result.
async fn back_off(
    transport: &Transport,
    route: Route,
    failures: u32,
    error: Option<&RequestError>,
    lease: Duration,
) {
    // A round does not fail over after an internal error or a proxy's page. It does not after
    // indefinite results either, which a node that is cut off from the others gives forever.
    if error.map_or(failures > 1, |error| !error.is_unavailable()) {
        transport.move_on(route);
    }

    let retry_after = error.and_then(RequestError::response).and_then(Response::retry_after);
    sleep(settlement::limit_delay(retry::delay(failures, retry_after), lease)).await;
}

struct Extension {
    item: ExtendItem,
    /// Counts from 1.
    attempt: u32,
    /// Dropping it starts the next attempt. It is closed once the job has ended or the lease has
    /// expired.
    reply: oneshot::Sender<Result<SettlementResult, Error>>,
}

/// Why a round of attempts has no response.
enum RoundError {
    /// No lease is waiting for it anymore.
    Canceled,
    Transient(RequestError),
    Permanent(RequestError),
}

struct Batch {
    transport: Arc<Transport>,
    source: Source,
    /// The extensions that have no definite result yet.
    extensions: Vec<Extension>,
}

impl Batch {
    async fn run(mut self, others: mpsc::Receiver<Extension>) {
        self.collect(others).await;
        let seconds = self.extensions.iter().map(|extension| extension.item.lease_seconds).min();
        let Some(seconds) = seconds else { return };
        let shortest_lease = Duration::from_secs(seconds.unsigned_abs().into());

        let route = self.transport.route();
        match self.post(shortest_lease).await {
            Ok(response) => {
                self.reply(&response);
                self.retry(route, None, shortest_lease).await;
            }
            Err(RoundError::Transient(error)) => {
                self.retry(route, Some(&error), shortest_lease).await;
            }
            Err(RoundError::Permanent(error)) => self.fail(&error),
            Err(RoundError::Canceled) => {}
        }
    }

    async fn collect(&mut self, mut others: mpsc::Receiver<Extension>) {
        sleep(BATCH_DELAY).await;

        others.close();
        while let Some(extension) = others.recv().await {
            self.extensions.push(extension);
        }

        // A canceled extension would keep its message from other consumers.
        self.extensions.retain(|extension| !extension.reply.is_closed());
    }

    async fn post(&mut self, shortest_lease: Duration) -> Result<Response, RoundError> {
        let items = self.extensions.iter().map(|extension| extension.item.clone().into());
        let body =
            SettlementRequest { extend: Some(items.collect()), ..SettlementRequest::default() };
        let request = settlement::request(&self.source, &body, shortest_lease);

        // The transport consults the policy only if a retry may succeed.
        let is_transient = AtomicBool::new(false);
        let give_up = |_: &RequestError| {
            is_transient.store(true, Ordering::Relaxed);
            None
        };
        let all_canceled = async {
            for extension in &mut self.extensions {
                extension.reply.closed().await;
            }
        };

        let result = tokio::select! {
            biased;
            () = all_canceled => return Err(RoundError::Canceled),
            result = self.transport.call(&request, &give_up, None) => result,
        };
        if is_transient.load(Ordering::Relaxed) {
            result.map_err(RoundError::Transient)
        } else {
            result.map_err(RoundError::Permanent)
        }
    }

    /// Passes on the definite results, and keeps the other extensions.
    fn reply(&mut self, response: &Response) {
        let mut results = settlement::definite_results(response);
        for extension in std::mem::take(&mut self.extensions) {
            match results.next().flatten() {
                Some(result) => _ = extension.reply.send(result),
                None => self.extensions.push(extension),
            }
        }
    }

    fn fail(self, error: &RequestError) {
        for extension in self.extensions {
            _ = extension.reply.send(Err(error.clone().into()));
        }
    }

    /// Drops the remaining extensions after a common delay, so that they are retried together.
    async fn retry(self, route: Route, error: Option<&RequestError>, shortest_lease: Duration) {
        if let Some(failures) = self.extensions.iter().map(|extension| extension.attempt).max() {
            back_off(&self.transport, route, failures, error, shortest_lease).await;
        }
    }
}
