//! The services that nearly every component of the broker uses.

use super::Access;
use crate::BrokerDeps;
use crate::records::Records;
use std::sync::Arc;
use tertulia_base::env::{Clock, Rng};
use tertulia_base::memory::Memory;
use tertulia_base::tasks::TaskRunner;
use tertulia_metadata::{Catalog, Registers};
use tertulia_security::Keys;
use tokio_util::sync::CancellationToken;

/// The services that the components above [`Access`] share. Each component holds its own clone,
/// which saves an indirection on every use.
///
/// A component that calls another one holds it in a field of its own, so that its definition shows
/// what it depends on. This type is in `access` so that the module order keeps such components out.
#[derive(Clone)]
pub(crate) struct Context {
    /// This node's copy of the decided records.
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) registers: Arc<Registers>,
    pub(crate) records: Arc<Records>,
    pub(crate) access: Arc<Access>,
    /// The keys derived from the cluster secret.
    pub(crate) keys: Arc<Keys>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) rng: Arc<dyn Rng>,
    /// The budget for memory allocated on behalf of clients.
    pub(crate) memory: Memory,
    pub(crate) tasks: Arc<TaskRunner>,
    /// Canceled on shutdown, so that waiting requests return early.
    pub(crate) stopping: CancellationToken,
}

impl Context {
    pub(crate) fn new(deps: &BrokerDeps) -> Self {
        let records = Arc::new(Records::new(deps));
        let access = Arc::new(Access::new(deps, &records));

        Self {
            catalog: deps.registers.catalog().clone(),
            registers: deps.registers.clone(),
            records,
            access,
            keys: deps.keys.clone(),
            clock: deps.clock.clone(),
            rng: deps.rng.clone(),
            memory: deps.memory.clone(),
            tasks: deps.tasks.clone(),
            stopping: deps.stopping.clone(),
        }
    }
}
