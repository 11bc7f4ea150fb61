//! The last outcome of each schedule and webhook. It is kept only in the memory of the node that
//! ran it, so that a tick or a delivery writes no metadata. Other nodes query it.

use crate::operations::Context;
use crate::operations::forward::calls;
use crate::quorum::routing::Route;
use futures_util::future::join_all;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_protocol::record::RecordKey;

pub use crate::operations::wire::outcomes::{LastOutcome, OutcomeKind};

/// Outcomes by id, which is the generation of a schedule or the revision of a webhook.
pub type OutcomeMap = BTreeMap<Generation, LastOutcome>;

#[derive(Default)]
struct Table {
    entries: BTreeMap<Generation, (RecordKey, LastOutcome)>,
    /// The size at which the entries of deleted schedules and webhooks are next removed.
    prune_at: usize,
}

/// Stores the outcomes on this node, and collects those on others.
pub struct LastOutcomes {
    ctx: Context,
    table: Mutex<Table>,
}

impl LastOutcomes {
    pub(crate) fn new(ctx: &Context) -> Arc<Self> {
        Arc::new(Self { ctx: ctx.clone(), table: Mutex::default() })
    }

    /// Sets the outcome of the schedule or webhook in the record with this key.
    pub fn record(&self, key: &RecordKey, id: Generation, outcome: LastOutcome) {
        let mut table = self.table.lock();
        if let Some(entry) = table.entries.get_mut(&id) {
            entry.1 = outcome;
            return;
        }
        if table.entries.len() >= table.prune_at {
            table.entries.retain(|id, (key, _)| self.exists(key, *id));
            table.prune_at = 2 * table.entries.len();
        }
        table.entries.insert(id, (key.clone(), outcome));
    }

    fn exists(&self, key: &RecordKey, id: Generation) -> bool {
        let record = self.ctx.coordinator.replica().catalog().live(key);
        record.is_some_and(|record| {
            record.webhook().map_or(record.generation, |hook| hook.revision) == id
        })
    }

    /// Returns the kind of outcome that this node has recorded.
    pub fn local_kind(&self, id: Generation) -> Option<OutcomeKind> {
        self.table.lock().entries.get(&id).map(|(_, outcome)| outcome.kind)
    }

    pub(crate) fn local(&self, ids: &[Generation]) -> OutcomeMap {
        let table = self.table.lock();
        ids.iter().filter_map(|id| Some((*id, table.entries.get(id)?.1.clone()))).collect()
    }

    /// Returns the outcomes that a stream's dispatcher has, or `None` if it does not respond.
    ///
    /// A dispatcher that was frozen or cut off does not know that another replica stood in for it,
    /// so their later outcomes take precedence.
    #[boxed]
    pub async fn collect(&self, stream: Generation, ids: &[Generation]) -> Option<OutcomeMap> {
        let stream = self.ctx.coordinator.find_stream(stream)?;
        let dispatcher = match self.ctx.coordinator.route_to_dispatcher(&stream) {
            Route::Local => self.ctx.coordinator.replica().node(),
            Route::Remote(nodes) => *nodes.first()?,
        };

        let mut others = stream.view.replicas();
        others.retain(|node| *node != dispatcher && self.ctx.coordinator.is_up(*node));
        let queries: Vec<_> = others.into_iter().map(|node| self.query(node, ids)).collect();
        let (outcomes, others) = tokio::join!(self.query(dispatcher, ids), join_all(queries));

        let mut outcomes = outcomes?;
        for (id, other) in others.into_iter().flatten().flatten() {
            if let Some(outcome) = outcomes.get_mut(&id)
                && supersedes(&other, outcome)
            {
                *outcome = other;
            }
        }
        Some(outcomes)
    }

    async fn query(&self, node: NodeId, ids: &[Generation]) -> Option<OutcomeMap> {
        if node == self.ctx.coordinator.replica().node() {
            return Some(self.local(ids));
        }
        self.ctx.forwarder.call_node(node, calls::last_outcomes(ids.to_vec())).await
    }
}

fn supersedes(other: &LastOutcome, outcome: &LastOutcome) -> bool {
    match other.kind {
        OutcomeKind::NotRun | OutcomeKind::Unknown => false,
        // A tick is sent if any node has sent it.
        OutcomeKind::Sent => other.at_ms >= outcome.at_ms,
        _ => other.at_ms > outcome.at_ms,
    }
}
