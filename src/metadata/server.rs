//! Handles metadata requests from other nodes.

use super::client::AcceptorClient;
use super::start_reports::StartReport;
use super::wire::{RecordEntry, Request, Response};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tertulia_base::cluster_clock::ClockReport;
use tertulia_base::limits::{CHANGES_BATCH_MAX, PULL_RECORDS_BYTES_MAX, PULL_RECORDS_MAX};
use tertulia_net::rpc::Handler;
use tertulia_protocol::layout::view::ViewId;
use tertulia_protocol::record::{Record, RecordKey};
use tertulia_protocol::register::Ballot;
use tertulia_store::WriteClass;

/// Returns the RPC handler for metadata requests.
pub(super) fn handler(client: Arc<AcceptorClient>) -> Handler {
    Arc::new(move |body: Bytes, _time_left| {
        let client = Arc::clone(&client);
        Box::pin(async move {
            let response = match postcard::from_bytes::<Request>(&body) {
                Ok(request) => client.handle(request).await,
                // The request is malformed.
                Err(_) => Response::Rejected,
            };
            postcard::to_stdvec(&response).ok().map(Bytes::from)
        })
    })
}

impl AcceptorClient {
    pub(super) async fn handle(self: &Arc<Self>, request: Request) -> Response {
        match request {
            Request::Prepare(view, key, ballot) => self.prepare(view, &key, ballot).await,
            Request::Accept(view, key, ballot, record) => {
                self.accept(view, &key, ballot, record).await
            }
            Request::Read(view, key) if self.is_acceptor(view, &key) => {
                match self.acceptors.read(&key).await {
                    Ok(state) => Response::State(state.accepted, self.floor.get().version),
                    Err(_) => Response::Rejected,
                }
            }
            Request::Read(..) if self.deps.layouts.is_voter() => Response::ViewMismatch,
            Request::Read(..) => Response::Rejected,
            Request::Decided(records) => match self.learn_reported_records(records).await {
                Ok(()) => Response::Learned,
                Err(_) => Response::Rejected,
            },
            Request::Changes { log_id, after, relays_clocks, report } => {
                self.changes(log_id, after, relays_clocks, report.as_ref())
            }
            Request::Digests => Response::Digests(self.deps.catalog.digests()),
            Request::Versions(bucket) => Response::Versions(self.deps.catalog.versions(bucket)),
            Request::Pull(keys) => Response::Records(self.load_records(&keys)),
            Request::CheckFree(view, tombstones) => {
                Response::FreeStatus(self.free_statuses(view, &tombstones).await)
            }
            Request::Collect(tombstones) => match self.collect_local_tombstones(tombstones).await {
                Some(count) => Response::Collected(count),
                None => Response::Rejected,
            },
            Request::Acceptors { view, to, after } => self.serve_handoff(view, to, after).await,
            Request::Notice(notice) => {
                self.notice_listener.get().into_iter().for_each(|listener| listener(&notice));
                Response::NoticeReceived
            }
        }
    }

    /// Reads the changelog, and adds this node's clock and optionally those of the other members.
    /// Never waits for the disk.
    fn changes(
        &self,
        log_id: u64,
        after: u64,
        relays_clocks: bool,
        report: Option<&StartReport>,
    ) -> Response {
        let delivery = self.start_reports.get().zip(report);
        let is_start_known = delivery.is_some_and(|(reports, report)| reports.receive(report));
        let batch = self.changelog.read_after(log_id, after, CHANGES_BATCH_MAX);

        let mut clocks = if relays_clocks { self.deps.clock.peer_reports() } else { Vec::new() };
        let wall_ms = self.deps.clock.vote_ms();
        clocks.push(ClockReport { member: self.deps.node, wall_ms, age_ms: 0 });

        Response::Changes {
            log_id: self.changelog.id,
            next_position: batch.next_position,
            changed: batch.changed,
            clocks,
            is_start_known,
        }
    }

    /// Returns whether this node votes on the record in the given view.
    fn is_acceptor(&self, view: ViewId, key: &RecordKey) -> bool {
        let record_view = self.view_of(key);
        let active = self.deps.layouts.current();
        view == record_view.id()
            && view == active.voting_view
            && active.can_vote_in(&record_view, self.deps.node)
    }

    async fn prepare(&self, view: ViewId, key: &RecordKey, ballot: Ballot) -> Response {
        let _guard = self.deps.layouts.start_request();
        if !self.is_acceptor(view, key) {
            return Response::Rejected;
        }
        self.ballot_counter.fetch_max(ballot.counter, Ordering::SeqCst);

        // A promise may use the disk reserve: it is small, and a deletion needs one even on a full
        // disk (DiskSpaceIsReservedFirst).
        let result =
            self.acceptors.execute(key, WriteClass::Reserve, |it| it.prepare(ballot)).await;
        match result {
            Ok(Ok(None)) => Response::Vacant(self.floor.get().version),
            Ok(Ok(accepted)) => Response::Promised(accepted),
            Ok(Err(preempted)) => Response::Preempted(preempted.0),
            Err(_) => Response::Rejected,
        }
    }

    async fn accept(
        &self,
        view: ViewId,
        key: &RecordKey,
        ballot: Ballot,
        record: Arc<Record>,
    ) -> Response {
        let _guard = self.deps.layouts.start_request();
        if !self.is_acceptor(view, key) {
            return Response::ViewMismatch;
        }

        let current = self.deps.catalog.get(key);
        // During a layout change, nodes that copy from this acceptor need its records decided even
        // if disks are full.
        let class = match self.deps.layouts.current().layout.change {
            Some(_) => WriteClass::Reserve,
            None => super::registers::write_class(current.as_deref(), &record),
        };
        match self.acceptors.execute(key, class, |it| it.accept(ballot, record)).await {
            Ok(Ok(())) => Response::Accepted,
            Ok(Err(preempted)) => Response::Preempted(preempted.0),
            Err(_) => Response::Rejected,
        }
    }

    fn load_records(&self, keys: &[RecordKey]) -> Vec<RecordEntry> {
        let mut records = Vec::new();
        let mut bytes = 0;
        for key in keys.iter().take(PULL_RECORDS_MAX) {
            let Some(record) = self.deps.catalog.get(key) else { continue };
            bytes += super::rows::encode(&record).len();
            if !records.is_empty() && bytes > PULL_RECORDS_BYTES_MAX {
                break;
            }
            records.push((key.clone(), record));
        }
        records
    }
}
