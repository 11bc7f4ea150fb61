//! `tertulia consume`: runs a command for each message.
//!
//! One loop polls for as many messages as there are free slots. Each message then gets a task that
//! runs the command ([`child`]), and extends and settles its lease ([`leases`]).

mod child;
mod leases;
mod log;

use super::broker::RemoteBroker;
use super::output::is_closed;
use super::parsers::{Source, seconds};
use super::send_request::random_key;
use crate::exit::{CliError, FAILURE};
use crate::process::StopSignals;
use anyhow::anyhow;
use child::Child;
use clap::Args;
use leases::{Backoff, Lease, LeaseClient, LeaseError, Settlement};
use log::Log;
use serde_json::Value;
use std::ffi::OsString;
use std::future::pending;
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tertulia_base::env::{Spawn as _, SystemSpawn};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// The exit code that dead-letters a message: `EX_DATAERR` in sysexits.h.
const REJECT_EXIT_CODE: i32 = 65;
/// Each command needs three file descriptors, and the usual limit is 1,024.
const CONCURRENCY_MAX: i64 = 256;
/// How long a settlement may still take once the grace period is over.
const FINAL_SETTLEMENT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
#[command(after_help = "\
The command gets the message body on standard input. Its exit code settles the message:
  0      acknowledge it
  65     dead-letter it immediately
  other  count a failure and retry it later
The end of the command's standard error is recorded as the reason for a failure.

The environment variables TERTULIA_MESSAGE_ID, TERTULIA_MESSAGE_ATTRIBUTE_<KEY> and others with that
prefix describe the message. TERTULIA_TOKEN and TERTULIA_PASSWORD are not passed on.

Examples:
  tertulia consume orders -- ./prepare-order.sh
  tertulia consume news/sports --concurrency 8 -- sh -c 'cat >\"$TERTULIA_MESSAGE_ID.json\"'")]
pub(super) struct ConsumeFlags {
    /// Queue name, or subscription as TOPIC/NAME
    #[arg(value_parser = Source::parse)]
    source: Source,
    /// Maximum number of commands that run at once, up to 256
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=CONCURRENCY_MAX))]
    concurrency: u32,
    /// Stop a command that runs for longer than this, and count a failure
    #[arg(long, value_name = "DURATION", default_value = "30m", value_parser = positive_duration)]
    max_processing: Duration,
    /// How long running commands have to finish after SIGTERM, SIGHUP or Ctrl-C; a second SIGTERM
    /// or Ctrl-C ends this period early
    #[arg(long, value_name = "DURATION", default_value = "25s", value_parser = duration)]
    grace: Duration,
    /// The program to run for each message, and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    Ok(Duration::from_secs(seconds(text)?.unsigned_abs().into()))
}

fn positive_duration(text: &str) -> Result<Duration, &'static str> {
    Some(duration(text)?).filter(|it| !it.is_zero()).ok_or("expected at least 1s")
}

struct Worker {
    flags: ConsumeFlags,
    client: LeaseClient,
    log: Log,
    /// One permit per message that may be leased. A message holds its permit until it is settled.
    slots: Arc<Semaphore>,
    stopping: CancellationToken,
    grace_over: CancellationToken,
    /// Whether a command has exited with a code other than a shell's "cannot run".
    has_run: AtomicBool,
    /// The first error that stopped the worker.
    error: OnceLock<String>,
}

/// Runs `tertulia consume` until a signal or a permanent error stops it.
pub(super) async fn consume(broker: RemoteBroker, flags: ConsumeFlags) -> Result<(), CliError> {
    let signals = StopSignals::listen().map_err(|error| CliError::new(FAILURE, error))?;
    let (log, flushed) = Log::start();
    let worker = Arc::new(Worker {
        client: LeaseClient::new(broker, flags.source.clone()),
        log,
        slots: Arc::new(Semaphore::new(flags.concurrency as usize)),
        stopping: CancellationToken::new(),
        grace_over: CancellationToken::new(),
        has_run: AtomicBool::new(false),
        error: OnceLock::new(),
        flags,
    });
    tokio::select! {
        biased;
        () = worker.handle_signals(signals) => {}
        () = worker.run() => {}
    }
    let error = worker.error.get().cloned();
    drop(worker);
    flushed.await;
    error.map_or(Ok(()), |error| Err(anyhow!(error).into()))
}

impl Worker {
    /// Starts and ends the grace period. Never returns.
    async fn handle_signals(&self, mut signals: StopSignals) {
        tokio::select! {
            () = signals.next(false) => self.stopping.cancel(),
            () = self.stopping.cancelled() => {}
        }
        let grace = self.flags.grace;
        if self.slots.available_permits() < self.flags.concurrency as usize {
            self.log.report(format!("shutting down; commands have {grace:?} to finish")).await;
        }
        tokio::select! {
            () = signals.next(true) => {}
            () = sleep(grace) => {}
        }
        self.grace_over.cancel();
        pending().await
    }

    fn stop_with_error(&self, error: String) {
        let _ = self.error.set(error);
        self.stopping.cancel();
    }

    /// Receives messages until the worker stops, then waits until all of them are settled.
    async fn run(self: &Arc<Self>) {
        while self.stopping.run_until_cancelled(self.wait_for_capacity()).await.is_some() {
            let key = random_key();
            let count = self.slots.available_permits();
            let messages = match self.stopping.run_until_cancelled(self.poll(&key, count)).await {
                Some(messages) => messages,
                // The aborted poll may have leased messages. Their tasks requeue them.
                None => self.client.recover(&key, count).await,
            };
            for message in messages {
                let worker = self.clone();
                let lease = self.client.lease(&message);
                let slot = self.slots.clone().acquire_owned().await;
                SystemSpawn.task(Box::pin(async move {
                    worker.process(&message, &lease).await;
                    drop(slot);
                }));
            }
        }
        let _ = self.slots.acquire_many(self.flags.concurrency).await;
    }

    async fn wait_for_capacity(&self) {
        let _ = self.slots.acquire().await;
        // Finished commands would pile up, each with output that cannot be written.
        self.log.wait_until_writable().await;
    }

    /// Retries one poll until it succeeds. Every attempt has the same idempotency key, so a lost
    /// response loses no lease.
    async fn poll(&self, key: &str, count: usize) -> Vec<Value> {
        let mut backoff = Backoff::default();
        loop {
            let started_at = Instant::now();
            match self.client.poll(key, count).await {
                Ok(messages) => {
                    // A node that is shutting down ends long polls immediately.
                    if messages.is_empty() && started_at.elapsed() < Duration::from_secs(1) {
                        backoff.wait(Duration::ZERO).await;
                    }
                    return messages;
                }
                Err(LeaseError::Transient { detail, retry_after }) => {
                    self.log.report(format!("{detail}\n  retrying")).await;
                    backoff.wait(retry_after).await;
                }
                Err(error) => {
                    self.stop_with_error(error.to_string());
                    return Vec::new();
                }
            }
        }
    }

    /// Runs the command for one message while extending its lease, and settles it.
    async fn process(&self, message: &Value, lease: &Lease) {
        let id = message["id"].as_str().unwrap_or_default();
        let lost = CancellationToken::new();
        let keep = async {
            let error = self.client.keep(lease).await;
            lost.cancel();
            self.log.report(format!("message {id}: stopping the command: {error}")).await;
            pending().await
        };
        let settlement: Option<Settlement> = tokio::select! {
            biased;
            settlement = self.run_command(message, &lost) => settlement,
            never = keep => never,
        };
        let Some(settlement) = settlement else { return };
        let give_up = async {
            self.grace_over.cancelled().await;
            sleep(FINAL_SETTLEMENT_TIMEOUT).await;
        };
        let result = tokio::select! {
            result = self.client.settle(lease, &settlement) => result,
            () = give_up => Err(LeaseError::Unconfirmed),
        };
        let report = match (result, settlement) {
            (Err(error), _) => format!("may be delivered again: {error}"),
            (Ok(()), Settlement::Ack | Settlement::Requeue) => return,
            (Ok(()), Settlement::Fail { cause, .. }) => format!("failed: {cause}"),
            (Ok(()), Settlement::Reject { .. }) => "was rejected and dead-lettered".to_owned(),
        };
        self.log.report(format!("message {id} {report}")).await;
    }

    /// Returns how to settle the message, or `None` if its lease was lost.
    async fn run_command(&self, message: &Value, lost: &CancellationToken) -> Option<Settlement> {
        if self.stopping.is_cancelled() {
            return Some(Settlement::Requeue);
        }
        let ConsumeFlags { command, source, max_processing, .. } = &self.flags;
        let mut child = match Child::spawn(command, source, message, &self.log) {
            Ok(child) => child,
            Err(error) => {
                self.cannot_run(&error.to_string());
                return Some(Settlement::Requeue);
            }
        };
        // The exit code of a command that we stop is ignored, because many programs exit with 0 on
        // SIGTERM without having finished.
        let is_timed_out = tokio::select! {
            biased;
            Ok(status) = child.wait() => return Some(self.finish(child, status).await),
            () = sleep(*max_processing) => true,
            () = lost.cancelled() => false,
            () = self.grace_over.cancelled() => false,
        };
        child.stop().await;
        if lost.is_cancelled() {
            None
        } else if is_timed_out {
            let cause = format!("the command exceeded --max-processing ({max_processing:?})");
            Some(Settlement::Fail { reason: child.reason(&cause, true), cause })
        } else {
            Some(Settlement::Requeue)
        }
    }

    /// Returns the settlement for a command that has exited by itself.
    async fn finish(&self, mut child: Child, status: ExitStatus) -> Settlement {
        // A shell returns these codes if it cannot run a program.
        let is_unrunnable = matches!(status.code(), Some(126 | 127));
        let has_run = self.has_run.fetch_or(!is_unrunnable, Ordering::Relaxed);
        if status.success() {
            return Settlement::Ack;
        }
        // The cause may also be the message, so it still counts a failure. If it were requeued, it
        // would stop the worker after every restart.
        if is_unrunnable && !has_run {
            self.cannot_run(&status.to_string());
        }
        child.drain_stderr().await;
        // Leftover processes must not overlap with the retry.
        child.stop().await;
        // Some service managers signal every process of a service, not only the main one.
        if self.stopping.is_cancelled() && child::was_interrupted(status) {
            return Settlement::Requeue;
        }
        let cause = format!("the command ended with {status}");
        // Commands share our standard output. Once its reader or terminal is gone, each one that
        // writes to it fails, whatever its message is.
        if status.code() != Some(REJECT_EXIT_CODE) && is_closed() {
            self.stop_with_error(format!(
                "standard output is closed, and {cause}\n  \
                 redirect the output to a file if the worker has to outlive its reader or terminal"
            ));
            return Settlement::Requeue;
        }
        let reason = child.reason(&cause, status.code().is_none());
        match status.code() {
            Some(REJECT_EXIT_CODE) => Settlement::Reject { reason },
            _ => Settlement::Fail { cause, reason },
        }
    }

    fn cannot_run(&self, cause: &str) {
        let program = self.flags.command[0].display();
        self.stop_with_error(format!(
            "cannot run {program}: {cause}\n  \
             check that the command, and any program that it starts, exists and is executable"
        ));
    }
}
