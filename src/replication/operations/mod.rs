//! Client operations. Each runs on one node, which calls a quorum of replicas.
//!
//! - [`send`] stores new messages.
//! - [`settle`] ends or extends leases.
//! - [`receive`] leases messages to consumers.
//! - [`admin`] has all other operations, such as browse, purge, redrive and move.
//!
//! Each of these uses only those before it. They share `forward`, which runs an operation on
//! another node, `coalescer`, which merges concurrent requests, `pacing` and `disk_reader`.

pub mod admin;
mod coalescer;
pub(crate) mod disk_reader;
mod forward;
mod lease_payloads;
pub mod pacing;
pub mod receive;
pub mod send;
pub mod settle;
pub mod wire;

use super::quorum::coordinator::Coordinator;
use super::repair::Repairer;
use admin::active_leases::ActiveLeases;
use admin::backup::MessageBackup;
use admin::browse::Browser;
use admin::cluster_stats::ClusterStats;
use admin::consumers::ConsumerRouter;
use admin::history::HistoryReader;
use admin::last_outcomes::LastOutcomes;
use admin::link_status::LinkStatus;
use admin::moves::Mover;
use admin::node_reports::NodeReporter;
use admin::purge::Purger;
use admin::redrive::Redriver;
use admin::replica_status::ReplicaStatus;
use admin::retry::Retrier;
use admin::search::Searcher;
use admin::shutdown_holds::ShutdownHolds;
use admin::stats::MessageCounter;
use admin::subscribe::Subscriptions;
use admin::workers::WorkerRegistry;
use disk_reader::DiskReader;
use forward::Forwarder;
use pacing::Pacer;
use receive::Receives;
use receive::wait::Listeners;
use send::Sends;
use settle::Settlements;
use settle::internal_leases::InternalLeases;
use std::sync::Arc;

/// One value for each message of a request. Most requests have a single message.
pub type PerMessage<T> = smallvec::SmallVec<[T; 1]>;

/// The components that run client operations.
pub struct Operations {
    pub pacer: Arc<Pacer>,
    pub sends: Arc<Sends>,
    pub settlements: Arc<Settlements>,
    pub receives: Arc<Receives>,
    pub listeners: Arc<Listeners>,
    pub leases: Arc<ActiveLeases>,
    pub workers: Arc<WorkerRegistry>,
    pub browser: Arc<Browser>,
    pub history: Arc<HistoryReader>,
    pub searcher: Arc<Searcher>,
    pub purger: Arc<Purger>,
    pub redriver: Arc<Redriver>,
    pub mover: Arc<Mover>,
    pub retrier: Arc<Retrier>,
    pub subscriptions: Arc<Subscriptions>,
    pub backup: Arc<MessageBackup>,
    pub counter: Arc<MessageCounter>,
    pub replica_status: Arc<ReplicaStatus>,
    pub cluster_stats: Arc<ClusterStats>,
    pub reporter: Arc<NodeReporter>,
    pub consumers: Arc<ConsumerRouter>,
    pub last_outcomes: Arc<LastOutcomes>,
    pub link_status: Arc<LinkStatus>,
    pub(crate) disk_reader: Arc<DiskReader>,
    pub(crate) internal_leases: Arc<InternalLeases>,
    pub(crate) shutdown_holds: Arc<ShutdownHolds>,
}

impl Operations {
    /// Creates the components in dependency order.
    pub(super) fn new(coordinator: &Arc<Coordinator>, repairer: &Arc<Repairer>) -> Arc<Self> {
        let forwarder = Forwarder::new(coordinator);
        let disk_reader = DiskReader::new(coordinator.replica());
        let pacer = Pacer::new(coordinator.replica().spawn().clone());

        let sends = Sends::new(coordinator, repairer, &forwarder, &pacer);
        let settlements = Settlements::new(coordinator, repairer);
        let internal_leases =
            InternalLeases::new(coordinator, repairer, &forwarder, &disk_reader, &settlements);

        let browser = Browser::new(coordinator, repairer, &forwarder, &disk_reader);
        let history = HistoryReader::new(coordinator, repairer, &forwarder, &disk_reader);
        let replica_status = ReplicaStatus::new(coordinator, repairer);
        let shutdown_holds = ShutdownHolds::new(coordinator, &forwarder);
        let leases = ActiveLeases::new(coordinator);

        Arc::new(Self {
            receives: Receives::new(
                coordinator,
                repairer,
                &forwarder,
                &disk_reader,
                &settlements,
                &internal_leases,
            ),
            listeners: Listeners::new(coordinator, &forwarder),
            searcher: Searcher::new(coordinator, repairer, &forwarder, &disk_reader, &history),
            workers: WorkerRegistry::new(coordinator, &forwarder, &leases),
            leases,
            purger: Purger::new(coordinator, repairer, &settlements, &browser),
            redriver: Redriver::new(
                coordinator,
                repairer,
                &forwarder,
                &settlements,
                &internal_leases,
            ),
            mover: Mover::new(
                coordinator,
                repairer,
                &sends,
                &settlements,
                &internal_leases,
                &shutdown_holds,
            ),
            retrier: Retrier::new(coordinator, &settlements, &internal_leases),
            subscriptions: Subscriptions::new(
                coordinator,
                repairer,
                &forwarder,
                &disk_reader,
                &pacer,
            ),
            backup: MessageBackup::new(
                coordinator,
                repairer,
                &forwarder,
                &disk_reader,
                &sends,
                &settlements,
            ),
            counter: MessageCounter::new(coordinator, &forwarder, &disk_reader),
            cluster_stats: ClusterStats::new(
                coordinator,
                &forwarder,
                &disk_reader,
                &replica_status,
            ),
            reporter: NodeReporter::new(coordinator, &forwarder),
            consumers: ConsumerRouter::new(coordinator, &forwarder),
            last_outcomes: LastOutcomes::new(coordinator, &forwarder),
            link_status: LinkStatus::new(coordinator, &forwarder),
            disk_reader,
            pacer,
            sends,
            settlements,
            internal_leases,
            shutdown_holds,
            browser,
            history,
            replica_status,
        })
    }
}
