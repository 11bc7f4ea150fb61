//! Operations on messages. Each type uses only those listed before it:
//!
//! - [`sources::Sources`] resolves the queue or subscription of a request.
//! - [`send::Producer`] sends and publishes.
//! - [`receive::Receiver`] leases messages.
//! - [`consumers::Consumers`] pushes them to connected clients.
//! - [`settle::Settler`] acknowledges, extends and releases leases.
//! - [`browse::Browsing`] reads messages without changing them.
//! - [`search::Searches`] finds them by id or content.
//! - [`moves::Moves`] moves and redrives them.
//! - [`admin::MessageAdmin`] changes or deletes them in place.
//! - [`stats::MessageStats`] counts them.
//! - [`workers::Workers`] shows who holds them.
//! - `expiry::Maintainer` expires, dead-letters and forwards them in the background.

pub mod admin;
pub mod browse;
pub mod consumers;
mod counters;
pub(super) mod expiry;
mod long_poll;
pub mod moves;
pub mod receipts;
pub mod receive;
pub(super) mod replica_errors;
pub mod search;
pub mod send;
pub mod settle;
pub mod sources;
pub mod stats;
pub mod workers;

use crate::{BrokerResult, Caller};
use std::sync::Arc;
use tertulia_base::limits;
use tertulia_base::memory::{Account, Memory, Reservation};
use tertulia_protocol::message::envelope::Content;

/// Returns the memory account that is charged for the caller's messages and consumers.
fn account(memory: &Memory, caller: &Caller) -> Account {
    memory.user_account(caller.user, caller.origin.address)
}

/// Reserves memory for messages on the caller's account. Small batches are covered by the request's
/// own reservation.
pub(crate) fn reserve_memory<'a>(
    memory: &Memory,
    caller: &Caller,
    contents: impl Iterator<Item = &'a Content>,
) -> BrokerResult<Option<Arc<Reservation>>> {
    reserve_bytes(memory, caller, contents.map(Content::memory_size).sum())
}

/// Like [`reserve_memory`], for messages that total `bytes`.
fn reserve_bytes(
    memory: &Memory,
    caller: &Caller,
    bytes: usize,
) -> BrokerResult<Option<Arc<Reservation>>> {
    if bytes <= limits::RESPONSE_OVERHEAD_BYTES {
        return Ok(None);
    }
    // Reserve for both the raw content and its JSON encoding.
    Ok(Some(Arc::new(account(memory, caller).reserve(2 * bytes)?)))
}

/// Converts a count to the integer type of API responses, saturating on overflow.
pub(crate) fn saturating_i64(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

fn saturating_i32(n: u64) -> i32 {
    i32::try_from(n).unwrap_or(i32::MAX)
}

#[cfg(test)]
mod tests {
    mod maintenance;
    mod panics;
}
