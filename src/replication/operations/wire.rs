//! Operations that another node runs, as they go over the wire.

use super::browse::{Browse, Browsed, Seen, Stats};
use super::purge::Redriven;
use super::receive::{Delivery, ReceiveError, Wanted};
use super::send::{Outgoing, Sender, Stored};
use crate::quorum::coordinator::StreamRef;
use crate::replica::stream_cell::Side;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tertulia_base::ids::{Generation, RequesterId, SubscriptionId};
use tertulia_base::limits::OPERATION_TIME;
use tertulia_protocol::op::{ReplicaRefusal, SettleItem};
use tertulia_protocol::record::Filter;
use tertulia_protocol::stream::{MessageId, Place};

/// The RPC kind of operations that are handed on.
pub const FORWARD_CALL: u16 = 3;

/// How long a dispatcher has to serve a receive before another is asked.
pub(super) const DISPATCH_TIME: Duration = Duration::from_secs(2);

/// The stream that an operation is about, as its sender knows it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct StreamVersion {
    pub(crate) generation: Generation,
    pub(crate) record_version: u64,
}

/// An operation that is handed on. Sent as postcard: only appended to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Forwarded {
    /// Store messages.
    Store(StreamVersion, Sender, Vec<Outgoing>, bool),
    /// Lease messages that are there now to this request, which the calling node withdraws if it gets no
    /// answer [R25].
    Receive(StreamVersion, Wanted, RequesterId),
    /// Answer when a message may have become ready, or after [`WATCH_TIME`].
    Watch(StreamVersion, SubscriptionId, Side),
    /// Look at messages.
    Browse(StreamVersion, SubscriptionId, Browse, u64),
    /// Look at one message.
    Find(StreamVersion, SubscriptionId, MessageId, u64),
    /// Bring dead messages back.
    Redrive(StreamVersion, SubscriptionId, usize),
    /// Count messages.
    Stats(StreamVersion, SubscriptionId),
    /// Give a new reader what is still kept and what it wants.
    Adopt(StreamVersion, SubscriptionId, Filter),
    /// Count what is kept for all readers.
    Kept(StreamVersion),
    /// Count the messages of all streams that the node dispatches.
    Census,
    /// Lease messages to the broker, to move or reschedule them.
    Take(StreamVersion, SubscriptionId, Vec<Place>),
}

impl Forwarded {
    /// How long one node has for it before the next one is asked, if it may be done twice.
    pub(super) fn time(&self) -> Duration {
        match self {
            // It looks at all that is kept.
            Self::Adopt(..) => OPERATION_TIME,
            _ => DISPATCH_TIME,
        }
    }
}

/// The outcome of an operation that was handed on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Forwardee {
    /// Nothing was done.
    Refused(ReplicaRefusal),
    /// One outcome per message.
    Stored(Vec<Stored>),
    /// Leased messages.
    Received(Result<Vec<Delivery>, ReceiveError>),
    /// Something may be ready.
    Watched,
    /// Messages.
    Browsed(Browsed),
    /// A message.
    Found(Option<Box<Seen>>),
    /// How many dead messages are ready again.
    Redriven(Redriven),
    /// Message counts.
    Counted(Stats),
    /// The new reader has its messages; whether there were any.
    Adopted(bool),
    /// What is kept.
    Kept(super::browse::Totals),
    /// The counts of the streams that the node dispatches.
    Census(Vec<super::census::ReaderCounts>),
    /// An acknowledgement, yet to be sent, for each message that was leased.
    Taken(Vec<SettleItem>),
}

impl StreamRef {
    pub(crate) fn target(&self) -> StreamVersion {
        StreamVersion { generation: self.generation, record_version: self.record_version }
    }
}
