//! Client operations: send, receive, settle, browse, purge and subscribe. Each operation runs on
//! one node, which calls a quorum of replicas.

mod active_leases;
pub mod backup;
pub mod browse;
pub mod carried_acks;
pub mod cluster_stats;
mod coalesced;
mod coalescer;
pub mod consumers;
pub(super) mod failure_reasons;
mod forward;
mod grant;
pub(super) mod internal_leases;
pub(super) mod keyed_receive;
pub mod link_status;
mod loss_reports;
pub mod moves;
pub mod node_reports;
pub(super) mod payloads;
pub mod purge;
pub mod receive;
pub(super) mod refill;
pub(super) mod rejected_grants;
pub mod retry;
pub mod send;
mod send_ids;
pub mod settle;
pub mod stats;
mod store_rounds;
mod store_votes;
pub mod subscribe;
pub mod throttling;
pub mod wait;
pub mod wire;
pub(super) mod withdraw;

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
    stats_cache: cluster_stats::StatsCache,
    send_ids: send_ids::SendIdBudget,
    readiness_probe: OnceLock<node_reports::ReadinessProbe>,
    saturation_probe: OnceLock<throttling::SaturationProbe>,
    link_probe: OnceLock<link_status::LinkProbe>,
    consumer_canceller: OnceLock<consumers::ConsumerCanceller>,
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
            stats_cache: cluster_stats::StatsCache::default(),
            send_ids: send_ids::SendIdBudget::default(),
            readiness_probe: OnceLock::new(),
            saturation_probe: OnceLock::new(),
            link_probe: OnceLock::new(),
            consumer_canceller: OnceLock::new(),
        })
    }
}
