//! RPC handlers for other nodes' requests about streams.

mod slow_sends;

use super::operations::Operations;
use super::operations::receive::carried_acks::CarriedAcks;
use super::operations::receive::{LeasedBatch, ReceiveError, ReceiveOptions};
use super::operations::send::{SendParams, StoreOutcome};
use super::operations::wire::send::SendRequest;
use super::operations::wire::{ForwardRequest, ForwardResult, StreamVersion};
use super::quorum::coordinator::{CATCH_UP_DELAY, Coordinator, StreamRef};
use super::quorum::deadline::Deadline;
use super::quorum::peers::{REPLICA_CALL, SPARE_CALL};
use super::quorum::spares::SPARE_SYNC_DELAY;
use super::repair::{RepairRequest, RepairResponse};
use super::replica::Replica;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use slow_sends::{RunningSend, SlowSends};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::encode::encode_exact;
use tertulia_base::ids::{Generation, RequesterId};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_net::rpc::Handler;
use tertulia_protocol::op::{ReplicaError, Round};
use tertulia_protocol::record::Record;
use tertulia_store::Flush;

/// Runs the operations that other nodes forward to this one.
struct ForwardServer {
    coordinator: Arc<Coordinator>,
    replica: Arc<Replica>,
    operations: Arc<Operations>,
    slow_sends: SlowSends,
}

impl ForwardServer {
    /// Looks up the target stream on this node. Fails with `Behind` if the caller has a newer
    /// record (StaleRecordsAreNotUsed), or if the local replica is missing or corrupt. The caller
    /// then tries another node.
    async fn resolve_target(
        &self,
        target: StreamVersion,
        deadline: Deadline,
    ) -> Result<StreamRef, ReplicaError> {
        let find = || self.coordinator.find_stream(target.generation).ok_or(ReplicaError::Behind);
        let mut stream = find()?;
        if stream.record_version < target.record_version && rule_on(Rule::NewerRecordsAreFetched) {
            // Boxed so that this rare read does not increase the size of every operation's future.
            Box::pin(self.fetch_record(target.generation)).await;
            stream = find()?;
        }

        self.coordinator.preload(&stream).await;
        let is_replica = self.coordinator.is_replica(&stream);
        let is_older =
            rule_on(Rule::StaleRecordsAreNotUsed) && stream.record_version < target.record_version;
        if is_older || !is_replica {
            return Err(ReplicaError::Behind);
        }
        Ok(StreamRef { deadline, ..stream })
    }

    /// Tries to learn a change that has not reached this node yet. The other replicas may not have it
    /// either (NewerRecordsAreFetched).
    async fn fetch_record(&self, stream: Generation) {
        if let Some((key, _)) = self.replica.catalog().stream_by_generation(stream) {
            let read = self.coordinator.deps.registers.confirm(&key);
            _ = tokio::time::timeout(CATCH_UP_DELAY, read).await;
        }
    }

    /// Returns whether a receive failed for a reason specific to this replica, in which case the
    /// caller should try the next one.
    fn is_local_failure(&self, stream: &StreamRef, error: &ReceiveError) -> bool {
        use ReplicaError::{Corrupt, DiskFull, NotMember, Overloaded, Stopping};
        match error {
            ReceiveError::Rejected(Corrupt | DiskFull | NotMember | Overloaded | Stopping) => true,
            // Another replica may reach the nodes that this one cannot (ReceivesFailOver).
            ReceiveError::NoQuorum => rule_on(Rule::ReceivesFailOver),
            // A replica with a full disk may lack messages and cannot pull them.
            ReceiveError::Rejected(_) => {
                self.replica.store().is_full() || !self.replica.is_healthy(stream.generation)
            }
            _ => false,
        }
    }

    /// Schedules the delivery of forwarded messages to linked queues. The node that forwarded them
    /// cannot do that, because it does not store them, and the dispatcher is not notified
    /// (CoordinatorsRunLinks).
    fn schedule_links(&self, stream: &StreamRef) {
        let has_link =
            |record: &Record| record.subscription().is_some_and(|s| s.deliver_to.is_some());
        let readers = self.replica.catalog().forwarding_subscriptions_of(stream.generation);
        if readers.iter().any(|(_, record)| has_link(record)) {
            self.replica.maintenance_queue().push_published(stream.generation);
        }
    }

    async fn serve_send(
        &self,
        send: Arc<SendRequest>,
        deadline: Deadline,
    ) -> Result<Vec<StoreOutcome>, ReplicaError> {
        let SendRequest { stream: target, sender, messages, all_replicas } =
            Arc::unwrap_or_clone(send);

        // The send may be the copy of a move, whose original stays unless it is confirmed.
        let _token = self.replica.tasks().delay_stop().ok_or(ReplicaError::Behind)?;
        let stream = self.resolve_target(target, deadline).await?;
        let params = SendParams { stream: &stream, sender: &sender, all_replicas };
        let stored = self.operations.sends.admit(params, messages).await;
        self.schedule_links(&stream);
        Ok(stored)
    }

    /// Runs a forwarded receive. Fails with `Behind` if another replica may do better.
    async fn serve_receive(
        &self,
        stream: &StreamRef,
        options: &ReceiveOptions,
        requester: RequesterId,
        mut acks: CarriedAcks,
    ) -> Result<ForwardResult, ReplicaError> {
        let received =
            self.operations.receives.dispatch(stream, options, requester, &mut acks).await;
        if received.as_ref().is_err_and(|error| self.is_local_failure(stream, error)) {
            return Err(ReplicaError::Behind);
        }
        Ok(ForwardResult::Received(
            received.map(LeasedBatch::into_deliveries),
            acks.into_outcomes().into_vec(),
        ))
    }

    /// Runs a request that reads messages without changing them.
    async fn serve_read(
        &self,
        stream: &StreamRef,
        request: ForwardRequest,
    ) -> Result<ForwardResult, ReplicaError> {
        let Operations { browser, searcher, history, .. } = &*self.operations;
        Ok(match request {
            ForwardRequest::Browse(_, reader, options, retention_ms) => {
                ForwardResult::Browsed(browser.browse(stream, reader, options, retention_ms).await?)
            }
            ForwardRequest::Find(_, reader, id, retention_ms) => ForwardResult::Found(
                browser.find(stream, reader, id, retention_ms).await?.map(Box::new),
            ),
            ForwardRequest::Search(_, reader, options) => {
                ForwardResult::Searched(searcher.search(stream, reader, &options).await?)
            }
            ForwardRequest::Reasons(_, reader, dots) => {
                ForwardResult::Reasons(history.local_reasons(stream, reader, dots).await?)
            }
            _ => return Err(ReplicaError::Behind),
        })
    }

    /// Runs an operation that another node forwarded, within its remaining time.
    async fn run(
        self: &Arc<Self>,
        operation: ForwardRequest,
        deadline: Deadline,
    ) -> Result<ForwardResult, ReplicaError> {
        let operations = &self.operations;
        let resolve = |target| self.resolve_target(target, deadline);

        Ok(match operation {
            ForwardRequest::Store(send) => {
                ForwardResult::Stored(self.serve_send(send, deadline).await?)
            }
            ForwardRequest::StoreEach(sends) => {
                let serve = |send| {
                    let server = self.clone();
                    Box::pin(async move { server.serve_send(send, deadline).await }) as RunningSend
                };
                let sends = sends.into_iter().map(serve).collect();
                ForwardResult::StoredEach(self.slow_sends.run_all(sends, deadline).await)
            }
            ForwardRequest::AwaitSend(id) => {
                ForwardResult::SendFinished(self.slow_sends.finish(id).await)
            }
            ForwardRequest::StoreCopies(target, envelopes) => {
                let stream = resolve(target).await?;
                ForwardResult::Stored(operations.sends.coordinate_copies(&stream, envelopes).await)
            }

            ForwardRequest::Receive(target, options, requester, acks) => {
                let stream = resolve(target).await?;
                self.serve_receive(&stream, &options, requester, CarriedAcks::new(acks)).await?
            }
            ForwardRequest::Browse(target, ..)
            | ForwardRequest::Find(target, ..)
            | ForwardRequest::Search(target, ..)
            | ForwardRequest::Reasons(target, ..) => {
                self.serve_read(&resolve(target).await?, operation).await?
            }

            ForwardRequest::Redrive(target, reader, max) => {
                let stream = resolve(target).await?;
                ForwardResult::Redriven(operations.redriver.redrive(&stream, reader, max).await?)
            }
            ForwardRequest::Stats(target, reader) => {
                let stream = resolve(target).await?;
                ForwardResult::Stats(operations.counter.local_stats(&stream, reader).await?)
            }
            ForwardRequest::Totals(target) => ForwardResult::Totals(
                operations.counter.local_totals(&resolve(target).await?).await?,
            ),
            ForwardRequest::LeaseForMove(target, reader, positions) => {
                let _token = self.replica.tasks().delay_stop().ok_or(ReplicaError::Behind)?;
                let stream = resolve(target).await?;
                ForwardResult::Leased(
                    operations.internal_leases.lease_for_move(&stream, reader, positions).await?,
                )
            }
            ForwardRequest::Export(target, options) => ForwardResult::Exported(
                operations.backup.export_local(&resolve(target).await?, options).await?,
            ),
            ForwardRequest::Backfill(target, backfill) => {
                let stream = resolve(target).await?;
                ForwardResult::Backfilled(
                    operations.subscriptions.backfill_reader(&stream, &backfill).await?,
                )
            }
            _ => self.serve_node_request(operation).await?,
        })
    }

    /// Runs a request that is addressed to this node, rather than to its replica of one stream.
    async fn serve_node_request(
        &self,
        request: ForwardRequest,
    ) -> Result<ForwardResult, ReplicaError> {
        let operations = &self.operations;
        let listeners = &operations.listeners;
        let workers = &operations.workers;

        Ok(match request {
            ForwardRequest::UpdateWatches(id, changes) => {
                ForwardResult::WatchesUpdated(listeners.server.update(id, changes))
            }
            ForwardRequest::PollWatches(id) => ForwardResult::WatchEvents(
                listeners.server.poll(id).await.ok_or(ReplicaError::Behind)?,
            ),
            ForwardRequest::Probe(it) => ForwardResult::Probed(listeners.prober.answer(it).await),
            ForwardRequest::HoldShutdown(id) => {
                ForwardResult::ShutdownHeld(operations.shutdown_holds.grant_local(id))
            }
            ForwardRequest::ReleaseShutdown(id) => {
                operations.shutdown_holds.release_local(id);
                ForwardResult::ShutdownReleased
            }
            ForwardRequest::LastOutcomes(ids) => {
                ForwardResult::LastOutcomes(operations.last_outcomes.local(&ids))
            }
            ForwardRequest::BlockedLinks(stream) => {
                ForwardResult::BlockedLinks(operations.link_status.local_blocked_links(stream))
            }
            ForwardRequest::ClusterStats => ForwardResult::ClusterStats(
                operations.cluster_stats.dispatched_reader_stats().await,
            ),
            ForwardRequest::Workers => ForwardResult::Workers(workers.local_reports().await),
            ForwardRequest::CheckLeases(it) => {
                ForwardResult::LeasesChecked(workers.check_leases(&it))
            }
            ForwardRequest::NodeReport => {
                ForwardResult::NodeReport(operations.reporter.local_report())
            }
            ForwardRequest::FormatReport => {
                ForwardResult::FormatReport(operations.reporter.local_format_report().await)
            }
            ForwardRequest::LossReports => {
                ForwardResult::LossReports(operations.reporter.local_loss_reports())
            }
            ForwardRequest::ClearLossReports => ForwardResult::LossReportsCleared(
                operations.reporter.clear_local_loss_reports().await,
            ),
            ForwardRequest::CancelConsumer(number, user, names) => {
                ForwardResult::ConsumerCancelled(operations.consumers.cancel_local_consumer(
                    number,
                    user,
                    names.as_ref(),
                ))
            }
            _ => return Err(ReplicaError::Behind),
        })
    }
}

/// Returns the handler for operations that other nodes forward.
pub fn forward_handler(coordinator: &Arc<Coordinator>, operations: &Arc<Operations>) -> Handler {
    let server = Arc::new(ForwardServer {
        coordinator: coordinator.clone(),
        replica: coordinator.replica().clone(),
        operations: operations.clone(),
        slow_sends: SlowSends::new(
            coordinator.replica().spawn().clone(),
            coordinator.deps.rng.clone(),
        ),
    });
    Arc::new(move |body: Bytes, time_left: Duration| {
        let server = server.clone();
        Box::pin(async move {
            let result = match decode::<ForwardRequest>(body) {
                Ok(operation) => server.run(operation, Deadline::forwarded(time_left)).await,
                // The request is malformed and was not run.
                Err(_) => Err(ReplicaError::Behind),
            };
            Some(encode_exact(&result.unwrap_or_else(ForwardResult::Rejected)).into())
        })
    })
}

/// Returns the handler for repair requests from other replicas.
pub fn repair_handler(replica: Arc<Replica>) -> Handler {
    Arc::new(move |body: Bytes, _time_left| {
        let replica = replica.clone();
        Box::pin(async move {
            let response = match postcard::from_bytes::<RepairRequest>(&body) {
                Ok(request) => replica.handle_repair(request).await,
                // The request is malformed.
                Err(_) => RepairResponse::Rejected,
            };
            Some(encode_exact(&response).into())
        })
    })
}

/// Returns the handlers for requests from other coordinators, each with its RPC kind.
pub fn replica_handlers(replica: &Arc<Replica>) -> [(u16, Handler); 2] {
    let kinds = [(REPLICA_CALL, Flush::Now), (SPARE_CALL, Flush::Within(SPARE_SYNC_DELAY))];
    kinds.map(|(kind, flush)| (kind, replica_handler(replica.clone(), flush)))
}

fn replica_handler(replica: Arc<Replica>, flush: Flush) -> Handler {
    Arc::new(move |body: Bytes, time_left| {
        let replica = replica.clone();
        Box::pin(async move {
            let round = decode::<Round>(body).ok()?;
            let response = replica.handle_round(round, time_left, flush).await;
            Some(encode_exact(&response).into())
        })
    })
}

/// Decodes a request and releases its frame, so that the connection can reuse its read buffer while
/// the request waits.
fn decode<T: DeserializeOwned>(body: Bytes) -> postcard::Result<T> {
    postcard::from_bytes(&body)
}
