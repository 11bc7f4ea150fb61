//! What clients ask for: send, receive, settle, browse, purge, subscribe. Each runs on one node, which asks a
//! quorum of replicas.

pub mod browse;
pub mod census;
pub(super) mod failure_reasons;
mod gathered;
mod gathering;
pub(super) mod hand_back;
mod hand_on;
pub(super) mod keyed_receive;
pub mod moves;
pub(super) mod payloads;
pub mod purge;
pub mod receive;
pub(super) mod refill;
pub(super) mod refused_grants;
mod running_leases;
pub mod send;
pub mod settle;
pub mod stats;
mod store_rounds;
mod store_votes;
pub mod subscribe;
pub(super) mod take;
pub mod wait;
pub mod wire;

use super::quorum::coordinator::Coordinator;
use super::repair::Repairer;
use super::replica::Replica;
use gathered::{GatheredReceive, GatheredSend, GatheredSettlement};
use gathering::Gatherer;
use std::sync::Arc;
use tertulia_base::limits::LARGE_READS_BYTES_MAX;
use tokio::sync::Semaphore;

/// Runs what clients ask for.
pub struct Operations {
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) replica: Arc<Replica>,
    repairer: Arc<Repairer>,
    /// A permit for each byte of large messages that may be on its way from the disk.
    large_reads: Arc<Semaphore>,
    sends: Arc<Gatherer<GatheredSend>>,
    receives: Arc<Gatherer<GatheredReceive>>,
    settlements: Arc<Gatherer<GatheredSettlement>>,
    last_counts: census::LastCounts,
}

impl Operations {
    pub(super) fn new(coordinator: &Arc<Coordinator>, repairer: &Arc<Repairer>) -> Arc<Self> {
        Arc::new(Self {
            coordinator: coordinator.clone(),
            replica: coordinator.replica().clone(),
            repairer: repairer.clone(),
            large_reads: Arc::new(Semaphore::new(LARGE_READS_BYTES_MAX)),
            sends: Gatherer::new(coordinator.replica().spawn().clone()),
            receives: Gatherer::new(coordinator.replica().spawn().clone()),
            settlements: Gatherer::new(coordinator.replica().spawn().clone()),
            last_counts: census::LastCounts::default(),
        })
    }
}
