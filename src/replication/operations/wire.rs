//! Operations that another node runs, as they go over the wire.

use super::browse::{BrowseOptions, BrowsePage, MessageSnapshot, Stats};
use super::purge::RedriveResult;
use super::receive::{Delivery, ReceiveError, ReceiveOptions};
use super::send::{NewMessage, Sender, StoreOutcome};
use crate::quorum::coordinator::StreamRef;
use crate::replica::stream_cell::Side;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tertulia_base::ids::{Generation, RequesterId, SubscriptionId};
use tertulia_base::limits::OPERATION_TIMEOUT;
use tertulia_protocol::op::{ReplicaError, SettleItem};
use tertulia_protocol::record::Filter;
use tertulia_protocol::stream::{MessageId, Position};

/// The RPC kind of operations that are handed on.
pub const FORWARD_CALL: u16 = 3;

/// How long a dispatcher has to serve a receive before another is asked.
pub(super) const DISPATCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The stream that an operation is about, as its sender knows it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct StreamVersion {
    pub(crate) generation: Generation,
    pub(crate) record_version: u64,
}

/// An operation that is handed on. Sent as postcard: only appended to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ForwardRequest {
    /// Store messages.
    Store(StreamVersion, Sender, Vec<NewMessage>, bool),
    /// Lease messages that are there now to this request, which the calling node withdraws if it gets no
    /// answer [R25].
    Receive(StreamVersion, ReceiveOptions, RequesterId),
    /// Answer when a message may have become ready, or after [`WATCH_TIMEOUT`].
    Watch(StreamVersion, SubscriptionId, Side),
    /// Look at messages.
    Browse(StreamVersion, SubscriptionId, BrowseOptions, u64),
    /// Look at one message.
    Find(StreamVersion, SubscriptionId, MessageId, u64),
    /// Bring dead messages back.
    Redrive(StreamVersion, SubscriptionId, usize),
    /// Count messages.
    Stats(StreamVersion, SubscriptionId),
    /// Give a new reader what is still kept and what it wants.
    Adopt(StreamVersion, SubscriptionId, Filter),
    /// Count what is kept for all readers.
    Totals(StreamVersion),
    /// Count the messages of all streams that the node dispatches.
    ClusterStats,
    /// Lease messages to the broker, to move or reschedule them.
    LeaseForMove(StreamVersion, SubscriptionId, Vec<Position>),
}

impl ForwardRequest {
    /// How long one node has for it before the next one is asked, if it may be done twice.
    pub(super) fn timeout(&self) -> Duration {
        match self {
            // It looks at all that is kept.
            Self::Adopt(..) => OPERATION_TIMEOUT,
            _ => DISPATCH_TIMEOUT,
        }
    }
}

/// The outcome of an operation that was handed on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ForwardResult {
    /// Nothing was done.
    Rejected(ReplicaError),
    /// One outcome per message.
    Stored(Vec<StoreOutcome>),
    /// Leased messages.
    Received(Result<Vec<Delivery>, ReceiveError>),
    /// Something may be ready.
    Watched,
    /// Messages.
    Browsed(BrowsePage),
    /// A message.
    Found(Option<Box<MessageSnapshot>>),
    /// How many dead messages are ready again.
    Redriven(RedriveResult),
    /// Message counts.
    Stats(Stats),
    /// The new reader has its messages; whether there were any.
    Adopted(bool),
    /// What is kept.
    Totals(super::browse::Totals),
    /// The counts of the streams that the node dispatches.
    ClusterStats(Vec<super::cluster_stats::ReaderStats>),
    /// An acknowledgement, yet to be sent, for each message that was leased.
    Leased(Vec<SettleItem>),
}

impl StreamRef {
    pub(crate) fn version(&self) -> StreamVersion {
        StreamVersion { generation: self.generation, record_version: self.record_version }
    }
}
