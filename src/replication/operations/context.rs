//! The services that nearly every operation uses.

use super::disk_reader::DiskReader;
use super::forward::Forwarder;
use crate::quorum::coordinator::Coordinator;
use crate::repair::Repairer;
use crate::replica::Replica;
use std::sync::Arc;

/// The services that client operations and background work share. Each component holds its own
/// clone, which saves an indirection on every use.
///
/// A component that calls another operation holds it in a field of its own, so that its definition
/// shows what it depends on.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) replica: Arc<Replica>,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) repairer: Arc<Repairer>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) disk_reader: Arc<DiskReader>,
}

impl Context {
    pub(crate) fn new(coordinator: &Arc<Coordinator>, repairer: &Arc<Repairer>) -> Self {
        Self {
            replica: coordinator.replica().clone(),
            coordinator: coordinator.clone(),
            repairer: repairer.clone(),
            forwarder: Forwarder::new(coordinator),
            disk_reader: DiskReader::new(coordinator.replica()),
        }
    }
}
