//! Keeps the peers' records of a confirmed start up to date.
//!
//! The commit count travels in the polls for changed records, but a poll only updates a start that
//! the peer has recorded. So this node calls a peer separately if the peer has no such record, or if
//! a poll fails or is overdue. That is also how a process learns that a later one has superseded
//! it, since the peers then reject its polls.

use super::{PeerStarts, STARTS_CALL, StartPhase, StartRequest, StartResponse};
use crate::identity;
use crate::peers::PeerNetwork;
use crate::startup::StartupState;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tertulia_base::env::Spawn;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::{CHANGES_POLL_INTERVAL, REGISTER_CALL_TIMEOUT};
use tertulia_base::tasks::{Step, Task, TaskRunner, Wake};
use tertulia_metadata::{Layouts, Registers, StartReport, StartReports};
use tertulia_net::rpc::{Class, ClientPool};
use tertulia_protocol::layout::starts::{NodeStart, StartHistory};
use tertulia_store::{Store, WriteClass};
use tokio_util::sync::CancellationToken;

/// Reports this node's commit count to its peers, so that they can detect if its data directory is
/// replaced by an older copy.
pub(crate) struct StartReporter {
    node: NodeId,
    /// The address that this node advertises.
    address: String,
    start: NodeStart,
    /// The starts that peers may know about, including this one.
    starts: StartHistory,
    /// Whether `starts` is durable. No peer may record this start before that.
    is_persisted: AtomicBool,
    store: Store,
    layouts: Arc<Layouts>,
    peer_starts: Arc<PeerStarts>,
    clients: ClientPool,
    spawn: Arc<dyn Spawn>,
    /// Cancelled when a later start of this node is detected elsewhere.
    superseded: CancellationToken,
}

/// Checks this start against each layout version, and reports it if the node votes in that version.
struct ReportTask {
    reporter: Arc<StartReporter>,
    version: u64,
}

impl Task for ReportTask {
    async fn step(&mut self) -> Step {
        let layouts = &self.reporter.layouts;
        self.version = layouts.current().layout.version;
        if layouts.is_data_dir_stale() {
            self.reporter.request_shutdown();
            return Step::DONE;
        }
        if !layouts.is_voter() || layouts.is_single_node() {
            return Step::next(Wake::EVENT);
        }

        if self.reporter.persist_start().await.is_none() {
            let error = "failed to record this start in the local store";
            return Step::next(Wake::after(CHANGES_POLL_INTERVAL)).error(Some(error));
        }

        for peer in layouts.peers() {
            self.reporter.clone().report_separately(peer);
        }
        Step::next(Wake::EVENT)
    }

    async fn event(&mut self) {
        self.reporter.layouts.wait_for_newer(self.version).await;
    }
}

impl StartReports for StartReporter {
    fn current(&self) -> StartReport {
        let start = NodeStart { commit: self.store.last_external_commit(), ..self.start };
        StartReport { node: self.node, address: self.address.clone(), start }
    }

    fn receive(&self, report: &StartReport) -> bool {
        self.peer_starts.update(report.node, &report.address, report.start)
    }

    fn report_separately(self: Arc<Self>, peer: NodeId) {
        let is_persisted = self.is_persisted.load(Ordering::Acquire);
        if !is_persisted || !self.layouts.is_voter() || self.superseded.is_cancelled() {
            return;
        }

        // Each report runs on its own, so a slow member delays none to the others. The timeouts of
        // its calls limit how many run at once.
        self.spawn.clone().task(Box::pin(async move {
            if self.query_and_report(peer).await == Some(true) {
                self.request_shutdown();
            }
        }));
    }
}

impl StartReporter {
    /// Creates a reporter for the current start.
    pub(crate) fn new(
        startup: &StartupState,
        peers: &PeerNetwork,
        clients: ClientPool,
        superseded: CancellationToken,
    ) -> Self {
        let mut starts = startup.starts.clone();
        let is_persisted = starts.contains(&startup.start);
        if !is_persisted {
            starts.push(startup.start);
        }

        Self {
            node: startup.identity.node,
            address: peers.moves.address().to_owned(),
            start: startup.start,
            starts,
            is_persisted: AtomicBool::new(is_persisted),
            store: startup.store.clone(),
            layouts: peers.layouts.clone(),
            peer_starts: peers.starts.clone(),
            clients,
            spawn: peers.dialer.spawn.clone(),
            superseded,
        }
    }

    /// Starts reporting in the polls of `registers`.
    pub(crate) fn start(self, tasks: &Arc<TaskRunner>, registers: &Registers) {
        let reporter = Arc::new(self);
        registers.carry_start_reports(reporter.clone());
        tasks.start("start_reports", move || ReportTask { reporter: reporter.clone(), version: 0 });
    }

    /// Has `peer` record this start, unless it knows that the data directory is outdated. Returns
    /// whether it knows that, or `None` if a call fails.
    async fn query_and_report(&self, peer: NodeId) -> Option<bool> {
        // A report overwrites the peer's record, so query that first (RestoredNodesDoNotVote).
        match self.call(peer, false).await?.start {
            // The query has updated the commit count, as a poll does.
            Some(known) if known.is_same_start(&self.start) => Some(false),
            Some(known) if self.starts.is_behind(&known) => Some(true),
            _ => {
                let recorded = self.call(peer, true).await?.start?;
                Some(!recorded.is_same_start(&self.start))
            }
        }
    }

    /// Sends this start to `peer`. Returns `None` unless the peer responds and has this node in its
    /// layout.
    async fn call(&self, peer: NodeId, is_report: bool) -> Option<StartResponse> {
        let StartReport { node, address, start } = self.current();
        let body = StartRequest { node, address, start, is_report, phase: StartPhase::Confirmed };

        let client = self.clients.get(peer);
        let result =
            client.call(Class::Control, STARTS_CALL, body.encode(), REGISTER_CALL_TIMEOUT).await;
        postcard::from_bytes::<StartResponse>(&result.ok()?).ok().filter(StartResponse::is_found)
    }

    /// Signals the node to exit because its data directory is not the latest copy.
    fn request_shutdown(&self) {
        tracing::error!(
            "this node's data directory is outdated: it was restored from an older backup, or another process was started on a copy of it"
        );
        self.superseded.cancel();
    }

    /// Makes the start history durable. Returns `None` if the write fails.
    /// [`verify_start`](super::verify_start) has normally done that, but not on a node that became
    /// a member after startup.
    async fn persist_start(&self) -> Option<()> {
        if !self.is_persisted.load(Ordering::Acquire) {
            let row = identity::put_start_history(&self.starts);
            let admission = self.store.admit(WriteClass::Reserve, row.bytes()).ok()?;
            self.store.submit(admission, vec![row]).await.ok()?;
            self.is_persisted.store(true, Ordering::Release);
        }
        Some(())
    }
}
