//! Push delivery over server-sent events and WebSockets. Both transports are thin layers: the
//! broker decides which messages a consumer receives and what happens to those it leaves unsettled.

mod admission;
pub mod event_stream;
pub mod events;
mod frames;
mod groups;
mod handshake;
mod metered;
mod operations;
mod outbox;
mod pipeline;
mod socket;
pub mod websocket;

use super::context::RequestContext;
use super::problem::Problem;
use tertulia_base::ids::UserId;
use tertulia_base::limits;
use tertulia_base::shares::{FairPermit, FairPool};
use tertulia_broker::error::BrokerError;

/// The node's pool of slots for open event streams and WebSockets, which do not use request slots.
pub struct PushSlots(FairPool<UserId>);

impl Default for PushSlots {
    fn default() -> Self {
        Self(FairPool::new(limits::PUSH_CONNECTIONS_MAX))
    }
}

/// The slot of an open event stream or WebSocket. It is released on drop.
pub(super) struct PushSlot {
    kind: &'static str,
    _permit: FairPermit<UserId>,
}

impl PushSlots {
    /// Acquires a slot for a user.
    fn acquire(&self, user: UserId, kind: &'static str) -> Result<PushSlot, Problem> {
        let reason = "you have too many open event streams and WebSockets; close some and retry";
        let permit = self.0.try_acquire(user).ok_or(BrokerError::Overloaded { reason })?;
        metrics::gauge!("tertulia_push_connections", "kind" => kind).increment(1.0);
        Ok(PushSlot { kind, _permit: permit })
    }
}

impl Drop for PushSlot {
    fn drop(&mut self) {
        metrics::gauge!("tertulia_push_connections", "kind" => self.kind).decrement(1.0);
    }
}

/// Fills in the request id and the node of a problem that is sent in a frame.
fn with_request_info(mut problem: Problem, context: &RequestContext) -> Problem {
    problem.request_id.clone_from(&context.request_id);
    problem.node.clone_from(&context.app.node);
    problem
}
