//! Calls between nodes, as length-delimited postcard frames over mTLS, or over any byte
//! stream.
//!
//! Knows: frames, deadlines, cancellation, bounds on what is under way; the identity of a far end, and how
//! to connect to it again.
//! Must not know: what a call means: it carries a kind and bytes; wire types live with their
//! owner, and `node` fills the table of handlers.
//! Way in: `replication::peers`. Way out: a byte stream of `base::env::Net`.
//!
//! Each [`Class`] of calls has a connection of its own. A repair's 30 MiB in front of a vote would
//! delay the vote as long as both share one stream of bytes, however they are weighed against each
//! other inside; on two connections the kernel shares the line, and each has its own bound.
//!
//! # No call is begun late [R54]
//! A frame may lie in a buffer for an hour: of a frozen process, of a line that stalls. Clocks of
//! two nodes may be any distance apart, so no stamp of the caller's can tell. The answering end
//! therefore times calls by *its own* clock: every [`limits::PEER_HEARTBEAT_INTERVAL`] it tells its reading
//! in a `Heartbeat`, and a call carries the last reading that its caller had heard when it left. That
//! reading was taken before the call left, so `now - heard` is never less than the time that the
//! call was under way, whatever the clocks. A call that is older than its deadline (the rest of its
//! operation's life) and [`limits::CALL_DEADLINE_SLACK`] is refused before it is looked at, and one
//! that is begun has only what is left. So nothing is begun later than the life of an operation and
//! the slack after the operation began: 10.5 s. The caller sends each beat back, and either end
//! drops a connection on which it reads nothing for [`limits::PEER_IDLE_TIMEOUT`].

mod client;
mod dialer;
mod frame;
mod handshake;
mod link;
mod listener;
mod pool;
mod server;

pub use client::PeerClient;
pub use dialer::{Dial, DialError, Dialer, PeerAddress};
pub use frame::{CallRejection, Frame};
pub use handshake::{Handshake, HandshakeError, LocalIdentity, NO_CLUSTER};
pub use link::{LinkDeps, PeerLink};
pub use listener::PeerServer;
pub use pool::ClientPool;
pub use server::{Handler, serve};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Sink, SinkExt as _};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tertulia_base::limits;
use tokio::sync::mpsc;

/// What calls are for: each class has a connection and a bound of its own, so that none starves
/// another. Only appended to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Class {
    /// Records and the layout.
    Control,
    /// Reads and writes of streams.
    Data,
    /// Bringing replicas up to date.
    Repair,
}

impl Class {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Control, Self::Data, Self::Repair];

    /// Its name, in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Data => "data",
            Self::Repair => "repair",
        }
    }

    /// Calls of the class at once on one connection.
    #[must_use]
    pub fn calls_max(self) -> usize {
        match self {
            Self::Control => limits::CONTROL_CALLS_MAX,
            Self::Data => limits::DATA_CALLS_MAX,
            Self::Repair => limits::REPAIR_CALLS_MAX,
        }
    }
}

/// Makes calls to another node.
pub trait RpcClient: Send + Sync {
    /// Calls it.
    ///
    /// # Errors
    /// [`RpcError`]; `NotSent`, `Refused(Overloaded)` and `Refused(Late)` mean that nothing was done.
    fn call(
        &self,
        class: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Bytes, RpcError>>;
    /// Whether an answer is to be expected: false once it was found unreachable or silent.
    fn is_up(&self) -> bool;
}

/// Why a call has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RpcError {
    /// The call never left: nothing was done.
    #[error("the call was not sent")]
    NotSent,
    /// It left, and no answer came: whether it was done is not known.
    #[error("no response from the peer")]
    Lost,
    /// The far end refused.
    #[error(transparent)]
    Rejected(#[from] CallRejection),
}

/// Writes frames until all senders are gone or the connection breaks; one flush for all that is ready.
async fn write_frames(mut sink: impl Sink<Frame> + Unpin, mut frames: mpsc::Receiver<Frame>) {
    let mut is_batching = false;
    while let Some(frame) = frames.recv().await {
        if is_batching {
            // Tasks that can run now go first: what they have to send leaves with it. A frame that
            // comes alone is not to wait for tasks that send nothing.
            tokio::task::yield_now().await;
        }
        is_batching = false;
        let mut result = sink.feed(frame).await;
        while let (Ok(()), Ok(frame)) = (&result, frames.try_recv()) {
            is_batching = true;
            result = sink.feed(frame).await;
        }
        if result.is_err() || sink.flush().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod deadline_tests;
