//! Asks the replicas that are low on memory before a send is stored. If they rejected it afterwards,
//! its outcome would be unknown, and repair would copy it to them anyway (SendsProbeLowMemory).

use super::{NewMessage, Sends};
use crate::quorum::coordinator::{QuorumRequest, StreamRef};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::admission::Ingress;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::op::{ReplicaError, Request, Response, StoreOp};
use tertulia_protocol::quorum::is_quorum;
use tokio::time::Instant;

/// How long a successful probe is valid. The reserve of the budget covers the sends in between.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

impl Sends {
    /// Returns whether the memory budgets of other replicas would deny these messages a majority.
    /// The probe is an empty batch, which stores nothing.
    #[boxed]
    pub(super) async fn do_peers_lack_memory(
        &self,
        stream: &StreamRef,
        messages: &[NewMessage],
    ) -> bool {
        let is_limited = |message: &NewMessage| message.ingress() == Ingress::Send;
        let Some(cell) = self.ctx.replica.loaded_cell(stream.generation) else { return false };
        let is_recent =
            cell.memory_probed_at.lock().is_some_and(|at| at.elapsed() < PROBE_INTERVAL);
        if is_recent || !messages.iter().any(is_limited) || !rule_on(Rule::SendsProbeLowMemory) {
            return false;
        }

        let op = StoreOp { header: stream.header(), envelopes: Vec::new(), closed: DotSet::new() };
        let request = Arc::new(Request::Store(op));
        let mut accepted = BTreeSet::new();
        let mut rejected = BTreeSet::new();
        self.ctx
            .coordinator
            .broadcast(stream, QuorumRequest::new(request), None, |node, response| {
                match response {
                    Ok(Response::Rejected(ReplicaError::MemoryLimit)) => _ = rejected.insert(node),
                    Ok(_) => _ = accepted.insert(node),
                    Err(_) => {}
                }
                is_quorum(&stream.view, &accepted)
            })
            .await;

        if is_quorum(&stream.view, &accepted) {
            *cell.memory_probed_at.lock() = Some(Instant::now());
            return false;
        }
        // If this replica lacks memory too, it rejects the send itself, but recognizes a duplicate.
        !rejected.is_empty() && !rejected.contains(&self.ctx.replica.node())
    }
}
