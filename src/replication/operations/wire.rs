//! The wire format of forwarded operations. Fields are encoded by position, so a released type must
//! never change. Each operation re-exports the types that its callers need.

pub(super) mod admin;
pub(super) mod outcomes;
pub(super) mod receive;
pub(super) mod search;
pub(crate) mod send;
pub(super) mod wait;
pub(super) mod workers;

use crate::quorum::coordinator::StreamRef;
use crate::replica::losses::LossReport;
use admin::{
    Backfill, BlockedLink, BrowseOptions, BrowsePage, ExportOptions, ExportPage, MessageSnapshot,
    NodeReport, ReaderStats, RedriveResult, Stats, Totals,
};
use outcomes::LastOutcome;
use receive::{Delivery, ReceiveError, ReceiveOptions, SettleOutcome};
use search::{SearchOptions, SearchPage};
use send::{SendRequest, SendResult, StoreOutcome};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::format::FormatReport;
use tertulia_base::ids::{Generation, RequesterId, SubscriptionId, UserId};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::message::envelope::{Envelope, Reason};
use tertulia_protocol::op::{OpHeader, ReplicaError, SettleItem};
use tertulia_protocol::record::NameLimits;
use tertulia_protocol::stream::{MessageId, Position};
use wait::{Probe, WatchChange, WatchEvent, WatchSessionId};
use workers::{LeaseQuery, WorkerKey, WorkerReport};

/// The RPC kind for forwarded operations.
pub const FORWARD_CALL: u16 = 3;

/// The stream that an operation targets, in the version known to the sender.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct StreamVersion {
    pub(crate) generation: Generation,
    pub(crate) record_version: u64,
}

/// A forwarded operation. Encoded with postcard, so variants may only be appended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ForwardRequest {
    /// Store messages.
    Store(Arc<SendRequest>),
    /// Record these acknowledgments, and lease the available messages to this request. The caller
    /// withdraws the leases if it gets no response (ReleaseUndeliveredLeases).
    Receive(StreamVersion, ReceiveOptions, RequesterId, Vec<SettleItem>),
    /// Return a page of messages. The last field is the retention period in ms.
    Browse(StreamVersion, SubscriptionId, BrowseOptions, u64),
    /// Return one message. The last field is the retention period in ms.
    Find(StreamVersion, SubscriptionId, MessageId, u64),
    /// Make dead messages ready again. The last field is the maximum number of messages.
    Redrive(StreamVersion, SubscriptionId, usize),
    /// Count messages.
    Stats(StreamVersion, SubscriptionId),
    /// Give a new reader the stored messages that match its filter and start.
    Backfill(StreamVersion, Backfill),
    /// Return the stream's totals across all readers.
    Totals(StreamVersion),
    /// Count the messages of all streams that the node dispatches.
    ClusterStats,
    /// Lease messages to the broker, to move or reschedule them.
    LeaseForMove(StreamVersion, SubscriptionId, Vec<Position>),
    /// Report whether the node can vote.
    NodeReport,
    /// Stop deliveries to the push consumer with this number, if it belongs to the user.
    CancelConsumer(u64, UserId, Option<NameLimits>),
    /// Return a page of messages for a backup.
    Export(StreamVersion, ExportOptions),
    /// Returns the node's format levels, once the current one is durable.
    FormatReport,
    /// Return the blocked links of a stream that the node dispatches.
    BlockedLinks(Generation),
    /// Return the node's loss reports.
    LossReports,
    /// Delete the node's loss reports.
    ClearLossReports,
    /// Delay an orderly stop until the hold with this id is released.
    HoldShutdown(RequesterId),
    /// End that hold.
    ReleaseShutdown(RequesterId),
    /// Change the caller's watches.
    UpdateWatches(WatchSessionId, Vec<WatchChange>),
    /// Respond when any of those watches has an event.
    PollWatches(WatchSessionId),
    /// Report which of these receives would return nothing.
    Probe(Vec<(OpHeader, Probe)>),
    /// Return the last outcomes of these schedules or webhooks.
    LastOutcomes(Vec<Generation>),
    /// Return a page of a search.
    Search(StreamVersion, SubscriptionId, Box<SearchOptions>),
    /// Return the replica's reason for the last failure of each message.
    Reasons(StreamVersion, SubscriptionId, Vec<Dot>),
    /// Return the node's named workers.
    Workers,
    /// Report how much time remains of these leases.
    CheckLeases(Vec<LeaseQuery>),
    /// Store a link's copies, if they fit in the queue's `max_bytes`.
    StoreCopies(StreamVersion, Vec<Arc<Envelope>>),
    /// Run several sends, each with its own result.
    StoreEach(Vec<Arc<SendRequest>>),
    /// Respond when the send that was still running under this id has finished.
    AwaitSend(u64),
}

/// The result of a forwarded operation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ForwardResult {
    /// The operation was rejected and had no effect.
    Rejected(ReplicaError),
    /// One outcome per message.
    Stored(Vec<StoreOutcome>),
    /// The leased messages, and one outcome per acknowledgment.
    Received(Result<Vec<Delivery>, ReceiveError>, Vec<SettleOutcome>),
    Browsed(BrowsePage),
    Found(Option<Box<MessageSnapshot>>),
    Redriven(RedriveResult),
    Stats(Stats),
    /// The backfill is complete. The flag is set if any message matched the filter.
    Backfilled(bool),
    Totals(Totals),
    /// The stats of the streams that the node dispatches.
    ClusterStats(Vec<ReaderStats>),
    /// A lease handle for each leased message. The caller uses it to settle the message.
    Leased(Vec<SettleItem>),
    NodeReport(NodeReport),
    /// The flag is set if the user has such a consumer.
    ConsumerCancelled(bool),
    Exported(ExportPage),
    /// `None` if the node's disk has failed or stalled.
    FormatReport(Option<FormatReport>),
    BlockedLinks(Vec<BlockedLink>),
    LossReports(Vec<LossReport>),
    /// The flag is set if the deletion is durable.
    LossReportsCleared(bool),
    /// The flag is set unless the node is already stopping.
    ShutdownHeld(bool),
    ShutdownReleased,
    /// The flag is set unless the session has ended.
    WatchesUpdated(bool),
    WatchEvents(Vec<WatchEvent>),
    /// For each probe, whether the replica has nothing, or `None` if it may not vote.
    Probed(Vec<Option<bool>>),
    LastOutcomes(BTreeMap<Generation, LastOutcome>),
    Searched(SearchPage),
    Reasons(Vec<Option<Reason>>),
    Workers(Vec<(WorkerKey, WorkerReport)>),
    /// For each lease of each query, its remaining time in ms, if the replica knows it.
    LeasesChecked(Vec<Vec<Option<u64>>>),
    /// One result per send.
    StoredEach(Vec<SendResult>),
    /// `None` if the node does not know how the send has ended.
    SendFinished(Option<Result<Vec<StoreOutcome>, ReplicaError>>),
}

impl StreamRef {
    pub(crate) fn version(&self) -> StreamVersion {
        StreamVersion { generation: self.generation, record_version: self.record_version }
    }
}
