//! Message operations: send, publish, receive, settle, browse, push consumers, links and expiry.

mod blocked_links;
pub mod browse;
pub mod consumers;
pub mod depths;
pub(super) mod expiry;
mod force_release;
pub(super) mod links;
#[cfg(test)]
mod maintenance_tests;
pub mod move_tasks;
pub mod moves;
#[cfg(test)]
mod panic_tests;
pub mod publish;
pub mod receipts;
pub mod receive;
pub mod redrive;
pub(super) mod replica_errors;
pub mod reschedule;
mod retry;
pub mod schedules;
pub mod send;
pub mod settle;
pub mod sources;
pub mod stats;
pub mod usage;
pub mod webhooks;

use super::access::Access;
use super::objects::Objects;
use super::records::Records;
use super::{BrokerDeps, Caller};
use std::sync::Arc;
use tertulia_base::env::{Clock, Rng};
use tertulia_base::ids::UserId;
use tertulia_base::limits::CONSUMERS_WAITING_MAX;
use tertulia_base::memory::{Account, Memory};
use tertulia_base::shares::FairPool;
use tertulia_base::tasks::TaskRunner;
use tertulia_metadata::{Catalog, Registers};
use tertulia_protocol::record::Record;
use tertulia_replication::maintenance::Maintenance;
use tertulia_replication::operations::Operations;
use tertulia_replication::quorum::coordinator::Coordinator;
use tertulia_security::{Keys, ReceiptCipher};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

/// Accepts and delivers messages, and forwards them over links.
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
    receipts: Arc<ReceiptCipher>,
    clock: Arc<dyn Clock>,
    rng: Arc<dyn Rng>,
    stopping: CancellationToken,
    /// Maps the lease of each pushed message to its consumer, which is notified of the settlement.
    consumers: consumers::LeaseHolders,
    open_consumers: Arc<consumers::OpenConsumers>,
    /// Limits the number of long polls, with a share for each user.
    wait_permits: FairPool<UserId>,
    /// Limits the number of receives that delay their first attempt.
    delay_permits: Semaphore,
    memory: Memory,
    meters: usage::Meters,
    blocked_links: Arc<blocked_links::BlockedLinks>,
    webhooks: webhooks::Webhooks,
    pub(super) failure_rates: stats::FailureRates,
}

impl Messaging {
    /// Starts the tasks that expire, move, schedule and deliver messages.
    pub fn start_tasks(self: &Arc<Self>) {
        self.clone().start_maintenance(self.tasks());
        self.clone().start_move_tasks(self.tasks());
        self.clone().start_schedules(self.tasks());
        self.clone().start_webhooks(self.tasks());
    }

    fn tasks(&self) -> &Arc<TaskRunner> {
        self.coordinator.replica().tasks()
    }

    pub(super) fn new(
        deps: &BrokerDeps,
        records: &Arc<Records>,
        access: &Arc<Access>,
        objects: &Arc<Objects>,
        memory: &Memory,
    ) -> Self {
        let blocked_links = Arc::new(blocked_links::BlockedLinks::default());
        let probe = blocked_links.clone();
        deps.replication
            .operations
            .link_status
            .set_link_probe(Box::new(move |stream| probe.report(stream)));
        Self {
            records: records.clone(),
            access: access.clone(),
            objects: objects.clone(),
            catalog: deps.registers.catalog().clone(),
            registers: deps.registers.clone(),
            coordinator: deps.replication.coordinator.clone(),
            operations: deps.replication.operations.clone(),
            maintenance: deps.replication.maintenance.clone(),
            keys: deps.keys.clone(),
            receipts: deps.receipts.clone(),
            clock: deps.clock.clone(),
            rng: deps.rng.clone(),
            stopping: deps.stopping.clone(),
            consumers: consumers::LeaseHolders::default(),
            open_consumers: consumers::OpenConsumers::new(&deps.replication.operations),
            wait_permits: FairPool::new(CONSUMERS_WAITING_MAX),
            delay_permits: Semaphore::new(receive::DELAYED_RECEIVES_MAX),
            memory: memory.clone(),
            meters: usage::Meters::default(),
            blocked_links,
            webhooks: webhooks::Webhooks::new(deps.webhook_client.clone()),
            failure_rates: stats::FailureRates::default(),
        }
    }

    /// Returns whether this node is the dispatcher of a live queue or topic.
    fn dispatches(&self, record: &Record) -> bool {
        self.objects.live_stream(record).is_some_and(|stream| {
            self.coordinator.is_replica(&stream) && self.coordinator.is_dispatcher(&stream)
        })
    }

    /// Returns the memory account that is charged for the caller's messages and consumers.
    fn account(&self, caller: &Caller) -> Account {
        self.memory.user_account(caller.user, caller.origin.address)
    }
}
