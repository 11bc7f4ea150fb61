//! Stores the copies that a link or a restore has made. Their ids derive from their originals, so
//! they need none of the earlier steps of a send, and this node need not be a replica.

use super::{Sends, StoreOutcome};
use crate::operations::forward::calls;
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use std::sync::Arc;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::message::envelope::Envelope;
use tertulia_protocol::op::{StoreOp, StoreVote};

impl Sends {
    /// Stores a link's copies in its queue. If that has a `max_bytes`, its dispatcher decides whether
    /// they fit before any other replica gets them (CoordinatorsApplyMaxBytes).
    pub(crate) async fn store_link_copies(
        &self,
        stream: &StreamRef,
        envelopes: Vec<Arc<Envelope>>,
    ) -> Vec<StoreOutcome> {
        let has_limit = self
            .ctx
            .replica
            .bounds(stream.generation)
            .is_some_and(|(_, limits)| limits.bytes_max > 0);
        if !has_limit || !rule_on(Rule::CoordinatorsApplyMaxBytes) {
            let op = StoreOp { header: stream.header(), envelopes, closed: DotSet::new() };
            return self.replicate_copies(stream, op).await;
        }

        self.ctx.coordinator.preload(stream).await;
        if let Route::Remote(nodes) = self.ctx.coordinator.route_to_dispatcher(stream) {
            let call = || calls::store_copies(stream, envelopes.clone());
            let forwarded = Box::pin(self.ctx.forwarder.forward(nodes, stream, call)).await;

            // An earlier attempt may have stored the copies. That does no harm, because the link
            // repeats them under the same ids.
            if let Some(result) = forwarded.into_result() {
                let rejected = |error| vec![StoreOutcome::NotStored(error); envelopes.len()];
                return result.unwrap_or_else(rejected);
            }
        }

        Box::pin(self.coordinate_copies(stream, envelopes)).await
    }

    /// Stores copies on the local replica if they fit, and then on the others.
    pub(crate) async fn coordinate_copies(
        &self,
        stream: &StreamRef,
        envelopes: Vec<Arc<Envelope>>,
    ) -> Vec<StoreOutcome> {
        let stream = &*self.ctx.coordinator.with_current_view(stream);
        let count = envelopes.len();
        let op = StoreOp { header: stream.header(), envelopes, closed: DotSet::new() };

        match self.ctx.replica.originate_copies(op).await {
            Ok(write) => self.replicate(stream, write, false, &mut |_| {}).await,
            Err(error) => vec![StoreOutcome::NotStored(error); count],
        }
    }

    /// Sends copies to all replicas at once, regardless of `max_bytes`.
    pub(crate) async fn replicate_copies(
        &self,
        stream: &StreamRef,
        op: StoreOp,
    ) -> Vec<StoreOutcome> {
        let votes = vec![StoreVote::Stored; op.envelopes.len()];
        self.reach_majority(stream, op, &votes, None, false, &mut |_| {}).await
    }
}
