//! Pairs each [`ForwardRequest`] with the type of its response.

use crate::operations::wire::admin::{
    Backfill, BlockedLink, BrowseOptions, BrowsePage, ExportOptions, ExportPage, MessageSnapshot,
    NodeReport, ReaderStats, RedriveResult, Stats, Totals,
};
use crate::operations::wire::outcomes::LastOutcome;
use crate::operations::wire::receive::{Delivery, ReceiveError, ReceiveOptions, SettleOutcome};
use crate::operations::wire::search::{SearchOptions, SearchPage};
use crate::operations::wire::send::{SendRequest, StoreOutcome};
use crate::operations::wire::wait::{Probe, WatchChange, WatchEvent, WatchSessionId};
use crate::operations::wire::workers::{LeaseQuery, WorkerKey, WorkerReport};
use crate::operations::wire::{ForwardRequest, ForwardResult};
use crate::quorum::coordinator::StreamRef;
use crate::replica::losses::LossReport;
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::format::FormatReport;
use tertulia_base::ids::{Generation, RequesterId, SubscriptionId, UserId};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::message::envelope::{Envelope, Reason};
use tertulia_protocol::op::{OpHeader, SettleItem};
use tertulia_protocol::record::NameLimits;
use tertulia_protocol::stream::{MessageId, Position};

/// A request whose response is a `T`.
pub(crate) struct Call<T> {
    pub(super) request: ForwardRequest,
    /// Returns `None` for the response to a different request.
    pub(super) parse: fn(ForwardResult) -> Option<T>,
}

/// Builds a [`Call`] from a request and the [`ForwardResult`] variant of its response.
macro_rules! call {
    ($request:expr, $variant:ident) => {
        call!($request, ForwardResult::$variant(response) => response)
    };
    ($request:expr, $pattern:pat => $response:expr) => {
        Call {
            request: $request,
            parse: |result| if let $pattern = result { Some($response) } else { None },
        }
    };
}

/// The response to a [`receive`].
pub(crate) struct ReceiveResponse {
    pub(crate) deliveries: Result<Vec<Delivery>, ReceiveError>,
    /// One outcome per acknowledgment.
    pub(crate) acks: Vec<SettleOutcome>,
}

pub(crate) fn send(request: Arc<SendRequest>) -> Call<Vec<StoreOutcome>> {
    call!(ForwardRequest::Store(request), Stored)
}

pub(crate) fn store_copies(
    stream: &StreamRef,
    envelopes: Vec<Arc<Envelope>>,
) -> Call<Vec<StoreOutcome>> {
    call!(ForwardRequest::StoreCopies(stream.version(), envelopes), Stored)
}

pub(crate) fn receive(
    stream: &StreamRef,
    options: ReceiveOptions,
    requester: RequesterId,
    acks: Vec<SettleItem>,
) -> Call<ReceiveResponse> {
    let request = ForwardRequest::Receive(stream.version(), options, requester, acks);
    call!(request, ForwardResult::Received(deliveries, acks) => ReceiveResponse { deliveries, acks })
}

/// The response says whether the session is open.
pub(crate) fn update_watches(id: WatchSessionId, changes: Vec<WatchChange>) -> Call<bool> {
    call!(ForwardRequest::UpdateWatches(id, changes), WatchesUpdated)
}

pub(crate) fn poll_watches(id: WatchSessionId) -> Call<Vec<WatchEvent>> {
    call!(ForwardRequest::PollWatches(id), WatchEvents)
}

pub(crate) fn probe(probes: Vec<(OpHeader, Probe)>) -> Call<Vec<Option<bool>>> {
    call!(ForwardRequest::Probe(probes), Probed)
}

pub(crate) fn browse(
    stream: &StreamRef,
    reader: SubscriptionId,
    options: BrowseOptions,
    retention_ms: u64,
) -> Call<BrowsePage> {
    call!(ForwardRequest::Browse(stream.version(), reader, options, retention_ms), Browsed)
}

pub(crate) fn find(
    stream: &StreamRef,
    reader: SubscriptionId,
    id: MessageId,
    retention_ms: u64,
) -> Call<Option<MessageSnapshot>> {
    let request = ForwardRequest::Find(stream.version(), reader, id, retention_ms);
    call!(request, ForwardResult::Found(message) => message.map(|it| *it))
}

pub(crate) fn search(
    stream: &StreamRef,
    reader: SubscriptionId,
    options: SearchOptions,
) -> Call<SearchPage> {
    call!(ForwardRequest::Search(stream.version(), reader, Box::new(options)), Searched)
}

pub(crate) fn reasons(
    stream: &StreamRef,
    reader: SubscriptionId,
    dots: Vec<Dot>,
) -> Call<Vec<Option<Reason>>> {
    call!(ForwardRequest::Reasons(stream.version(), reader, dots), Reasons)
}

pub(crate) fn redrive(
    stream: &StreamRef,
    reader: SubscriptionId,
    max: usize,
) -> Call<RedriveResult> {
    call!(ForwardRequest::Redrive(stream.version(), reader, max), Redriven)
}

pub(crate) fn lease_for_move(
    stream: &StreamRef,
    reader: SubscriptionId,
    positions: Vec<Position>,
) -> Call<Vec<SettleItem>> {
    call!(ForwardRequest::LeaseForMove(stream.version(), reader, positions), Leased)
}

pub(crate) fn backfill(stream: &StreamRef, backfill: Backfill) -> Call<bool> {
    call!(ForwardRequest::Backfill(stream.version(), backfill), Backfilled)
}

pub(crate) fn export(stream: &StreamRef, options: ExportOptions) -> Call<ExportPage> {
    call!(ForwardRequest::Export(stream.version(), options), Exported)
}

pub(crate) fn stats(stream: &StreamRef, reader: SubscriptionId) -> Call<Stats> {
    call!(ForwardRequest::Stats(stream.version(), reader), Stats)
}

pub(crate) fn totals(stream: &StreamRef) -> Call<Totals> {
    call!(ForwardRequest::Totals(stream.version()), Totals)
}

pub(crate) fn blocked_links(stream: Generation) -> Call<Vec<BlockedLink>> {
    call!(ForwardRequest::BlockedLinks(stream), BlockedLinks)
}

pub(crate) fn last_outcomes(ids: Vec<Generation>) -> Call<BTreeMap<Generation, LastOutcome>> {
    call!(ForwardRequest::LastOutcomes(ids), LastOutcomes)
}

pub(crate) fn cluster_stats() -> Call<Vec<ReaderStats>> {
    call!(ForwardRequest::ClusterStats, ClusterStats)
}

pub(crate) fn workers() -> Call<Vec<(WorkerKey, WorkerReport)>> {
    call!(ForwardRequest::Workers, Workers)
}

pub(crate) fn check_leases(queries: Vec<LeaseQuery>) -> Call<Vec<Vec<Option<u64>>>> {
    call!(ForwardRequest::CheckLeases(queries), LeasesChecked)
}

pub(crate) fn node_report() -> Call<NodeReport> {
    call!(ForwardRequest::NodeReport, NodeReport)
}

pub(crate) fn format_report() -> Call<Option<FormatReport>> {
    call!(ForwardRequest::FormatReport, FormatReport)
}

pub(crate) fn loss_reports() -> Call<Vec<LossReport>> {
    call!(ForwardRequest::LossReports, LossReports)
}

pub(crate) fn clear_loss_reports() -> Call<bool> {
    call!(ForwardRequest::ClearLossReports, LossReportsCleared)
}

pub(crate) fn cancel_consumer(number: u64, user: UserId, names: Option<NameLimits>) -> Call<bool> {
    call!(ForwardRequest::CancelConsumer(number, user, names), ConsumerCancelled)
}

pub(crate) fn hold_shutdown(id: RequesterId) -> Call<bool> {
    call!(ForwardRequest::HoldShutdown(id), ShutdownHeld)
}

pub(crate) fn release_shutdown(id: RequesterId) -> Call<()> {
    call!(ForwardRequest::ReleaseShutdown(id), ForwardResult::ShutdownReleased => ())
}
