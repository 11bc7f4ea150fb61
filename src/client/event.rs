//! What a consumer reports while it runs.

use crate::error::Error;
use crate::message::{Failure, Message};

/// Something that a consumer deals with by itself, but that an operator may want to know.
#[derive(Debug)]
pub enum Event {
    /// A poll failed on every node, and is retried.
    PollFailed(Error),
    /// Settlements are failing on every node. They are retried for as long as the consumer runs,
    /// and it does not poll until they are through. This is reported once per outage.
    SettlementsDelayed(Error),
    /// A message may have crashed a worker, so it runs alone. It waits for the running jobs of the
    /// client, which starts no others until this one has ended.
    Isolating(Message),
    /// A lease could not be extended, so its handler is canceled.
    LeaseLost(Message, Error),
    /// A handler failed, and the broker has counted that.
    Failed(Message, Failure),
    /// A handler rejected a message, and the broker has dead-lettered it.
    Rejected(Message, Failure),
    /// A settlement failed for good, so the message may be delivered again.
    Unsettled(Message, Error),
    /// The consumer has shut down with [`Error::HandlerStuck`]. If the handler blocks the whole
    /// runtime, nothing can await that error, so this is the place to exit the process.
    Stuck(Error),
    /// The grace period has begun.
    ShuttingDown {
        /// The number of messages that are not settled yet.
        in_flight: usize,
    },
}

/// Logs an event of a consumer of `queue`, unless the application has a callback.
pub(crate) fn log(queue: &str, event: Event) {
    match event {
        // Outages.
        Event::PollFailed(error) => {
            tracing::warn!(queue, %error, "cannot receive messages; retrying");
        }
        Event::SettlementsDelayed(error) => {
            tracing::warn!(queue, %error, "cannot settle messages; retrying");
        }

        // Single messages.
        Event::Isolating(message) => {
            let uuid = message.uuid();
            tracing::warn!(
                queue,
                uuid,
                "message may have crashed a worker, so it runs alone; other jobs wait for it"
            );
        }
        Event::LeaseLost(message, error) => {
            tracing::warn!(queue, uuid = message.uuid(), %error, "lease lost");
        }
        Event::Failed(message, failure) | Event::Rejected(message, failure) => {
            let error = failure.summary();
            tracing::warn!(queue, uuid = message.uuid(), error, "handler failed");
        }
        Event::Unsettled(message, error) => {
            tracing::warn!(queue, uuid = message.uuid(), %error, "message may be delivered again");
        }

        // Shutdown.
        Event::Stuck(error) => tracing::error!(queue, %error, "consumer stopped"),
        Event::ShuttingDown { in_flight } => {
            tracing::info!(queue, in_flight, "consumer shutting down");
        }
    }
}
