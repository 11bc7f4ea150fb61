//! Decides which schedules, webhooks, move tasks and purges this node runs.
//!
//! Each runs on the dispatcher of its queue or topic. A node can become the dispatcher without any
//! change to a record, so it keeps scanning for as long as the cluster has such work. Otherwise it
//! sleeps until a record changes.

use crate::objects::lookup::Lookup;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::Generation;
use tertulia_base::tasks::changed;
use tertulia_metadata::Catalog;
use tokio::sync::watch;

/// How often a node checks whether it has become a dispatcher.
pub(crate) const TAKEOVER_INTERVAL: Duration = Duration::from_secs(1);

/// The scan for one kind of work.
pub(crate) struct TakeoverScan {
    lookup: Arc<Lookup>,
    changes: watch::Receiver<u64>,
    is_idle: bool,
}

impl TakeoverScan {
    pub(crate) fn new(lookup: &Arc<Lookup>, catalog: &Catalog) -> Self {
        Self { lookup: lookup.clone(), changes: catalog.watch_changes(), is_idle: true }
    }

    /// Returns the part of the cluster's `work` whose queue or topic this node dispatches.
    pub(crate) fn select<T>(
        &mut self,
        mut work: Vec<T>,
        stream_of: fn(&T) -> Generation,
    ) -> Vec<T> {
        self.is_idle = work.is_empty();
        work.retain(|it| self.lookup.dispatches(stream_of(it)));
        work
    }

    /// Returns whether the last scan found no work in the whole cluster.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_idle
    }

    /// Waits until a record changes.
    pub(crate) async fn changed(&mut self) {
        changed(&mut self.changes).await;
    }
}
