//! Messages on their way: send, publish, receive, settle, browse, consumers, links, expiry.

pub mod browse;
pub mod consumers;
pub mod depths;
mod end_lease;
pub(super) mod expiry;
pub(super) mod links;
mod moving;
pub mod publish;
pub mod receipts;
pub mod receive;
pub mod redrive;
pub(super) mod replica_refusals;
pub mod requeue;
pub mod send;
pub mod settle;
pub mod sources;
pub mod stats;
#[cfg(test)]
mod upkeep_tests;
pub mod usage;

use super::access::Access;
use super::objects::Objects;
use super::records::Records;
use super::{BrokerParts, Caller};
use std::sync::Arc;
use tertulia_base::ids::UserId;
use tertulia_base::limits::RECEIVERS_WAITING_MAX;
use tertulia_base::memory::{Account, Memory};
use tertulia_base::seams::{Clock, Rng};
use tertulia_base::shares::Shares;
use tertulia_metadata::{Catalog, Registers};
use tertulia_replication::maintenance::Maintenance;
use tertulia_replication::operations::Operations;
use tertulia_replication::quorum::coordinator::Coordinator;
use tertulia_security::{Keys, ReceiptSealer};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

/// Takes messages in, hands them out, and moves them along links.
pub struct Messaging {
    records: Arc<Records>,
    access: Arc<Access>,
    objects: Arc<Objects>,
    catalog: Arc<Catalog>,
    registers: Arc<Registers>,
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) operations: Arc<Operations>,
    pub(super) maintenance: Arc<Maintenance>,
    keys: Arc<Keys>,
    receipts: Arc<ReceiptSealer>,
    clock: Arc<dyn Clock>,
    rng: Arc<dyn Rng>,
    stopping: CancellationToken,
    /// The leases of pushed messages, whose consumers are notified when one is settled.
    consumers: consumers::LeaseHolders,
    /// Places for receivers that wait.
    waits: Shares<UserId>,
    /// Places for receivers that put off their first try.
    delays: Semaphore,
    memory: Memory,
    meters: usage::Meters,
}

impl Messaging {
    pub(super) fn new(
        parts: &BrokerParts,
        records: &Arc<Records>,
        access: &Arc<Access>,
        objects: &Arc<Objects>,
        memory: &Memory,
    ) -> Self {
        Self {
            records: records.clone(),
            access: access.clone(),
            objects: objects.clone(),
            catalog: parts.registers.catalog().clone(),
            registers: parts.registers.clone(),
            coordinator: parts.replication.coordinator.clone(),
            operations: parts.replication.operations.clone(),
            maintenance: parts.replication.maintenance.clone(),
            keys: parts.keys.clone(),
            receipts: parts.receipts.clone(),
            clock: parts.clock.clone(),
            rng: parts.rng.clone(),
            stopping: parts.stopping.clone(),
            consumers: consumers::LeaseHolders::default(),
            waits: Shares::new(RECEIVERS_WAITING_MAX),
            delays: Semaphore::new(receive::DELAYED_RECEIVERS_MAX),
            memory: memory.clone(),
            meters: usage::Meters::default(),
        }
    }

    /// The account to which a caller's messages and consumers are charged.
    fn account(&self, by: &Caller) -> Account {
        self.memory.of_user(by.user, by.origin.address)
    }
}
