//! Client operations: send, receive, settle, browse, purge and subscribe. Each operation runs on
//! one node, which calls a quorum of replicas.

pub mod admin;
mod coalesced;
mod coalescer;
pub(super) mod failure_reasons;
mod forward;
pub(super) mod payloads;
pub mod receive;
pub(super) mod refill;
pub mod send;
pub mod settle;
pub mod wire;

use super::quorum::coordinator::Coordinator;
use super::repair::Repairer;
use super::replica::Replica;
use coalesced::{CoalescedReceive, CoalescedSend, CoalescedSettlement};
use coalescer::Coalescer;
use std::sync::{Arc, OnceLock};
use tertulia_base::limits::LARGE_READS_BYTES_MAX;
use tokio::sync::Semaphore;

/// Runs client operations.
pub struct Operations {
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) replica: Arc<Replica>,
    repairer: Arc<Repairer>,
    /// Limits concurrent disk reads of large messages, with one permit per byte.
    large_reads: Arc<Semaphore>,
    sends: Arc<Coalescer<CoalescedSend>>,
    receives: Arc<Coalescer<CoalescedReceive>>,
    settlements: Arc<Coalescer<CoalescedSettlement>>,
    stats_cache: admin::cluster_stats::StatsCache,
    send_ids: send::ids::SendIdBudget,
    readiness_probe: OnceLock<admin::node_reports::ReadinessProbe>,
    saturation_probe: OnceLock<send::throttling::SaturationProbe>,
    link_probe: OnceLock<admin::link_status::LinkProbe>,
    consumer_canceller: OnceLock<admin::consumers::ConsumerCanceller>,
}

impl Operations {
    pub(super) fn new(coordinator: &Arc<Coordinator>, repairer: &Arc<Repairer>) -> Arc<Self> {
        Arc::new(Self {
            coordinator: coordinator.clone(),
            replica: coordinator.replica().clone(),
            repairer: repairer.clone(),
            large_reads: Arc::new(Semaphore::new(LARGE_READS_BYTES_MAX)),
            sends: Coalescer::new(coordinator.replica().spawn().clone()),
            receives: Coalescer::new(coordinator.replica().spawn().clone()),
            settlements: Coalescer::new(coordinator.replica().spawn().clone()),
            stats_cache: admin::cluster_stats::StatsCache::default(),
            send_ids: send::ids::SendIdBudget::default(),
            readiness_probe: OnceLock::new(),
            saturation_probe: OnceLock::new(),
            link_probe: OnceLock::new(),
            consumer_canceller: OnceLock::new(),
        })
    }
}
