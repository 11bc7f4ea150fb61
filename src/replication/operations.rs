//! Client operations. Each runs on one node, which calls a quorum of replicas.
//!
//! - [`send`] stores new messages.
//! - [`settle`] ends or extends leases.
//! - [`receive`] leases messages to consumers.
//! - [`admin`] has all other operations, such as browse, purge, redrive and move.
//!
//! Each of these uses only those before it. They share `forward`, which runs an operation on
//! another node, `pacing` and `disk_reader`.

pub mod admin;
mod context;
pub(crate) mod disk_reader;
mod forward;
mod lease_payloads;
pub mod pacing;
pub mod receive;
pub mod send;
pub mod settle;
pub mod wire;

pub(crate) use context::Context;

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
    pub(crate) internal_leases: Arc<InternalLeases>,
    pub(crate) shutdown_holds: Arc<ShutdownHolds>,
}

impl Operations {
    /// Creates the components in dependency order.
    pub(super) fn new(ctx: &Context) -> Arc<Self> {
        let pacer = Pacer::new(ctx.replica.spawn().clone());
        let sends = Sends::new(ctx, &pacer);
        let settlements = Settlements::new(ctx);
        let internal_leases = InternalLeases::new(ctx, &settlements);

        let browser = Browser::new(ctx);
        let history = HistoryReader::new(ctx);
        let replica_status = ReplicaStatus::new(ctx);
        let shutdown_holds = ShutdownHolds::new(ctx);
        let leases = ActiveLeases::new(ctx);

        Arc::new(Self {
            receives: Receives::new(ctx, &settlements, &internal_leases),
            listeners: Listeners::new(&ctx.coordinator, &ctx.forwarder),
            searcher: Searcher::new(ctx, &history),
            workers: WorkerRegistry::new(ctx, &leases),
            leases,
            purger: Purger::new(ctx, &settlements, &browser),
            redriver: Redriver::new(ctx, &settlements, &internal_leases),
            mover: Mover::new(ctx, &sends, &settlements, &internal_leases, &shutdown_holds),
            retrier: Retrier::new(ctx, &settlements, &internal_leases),
            subscriptions: Subscriptions::new(ctx, &pacer),
            backup: MessageBackup::new(ctx, &sends, &settlements),
            counter: MessageCounter::new(ctx),
            cluster_stats: ClusterStats::new(ctx, &replica_status),
            reporter: NodeReporter::new(ctx),
            consumers: ConsumerRouter::new(ctx),
            last_outcomes: LastOutcomes::new(ctx),
            link_status: LinkStatus::new(ctx),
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
