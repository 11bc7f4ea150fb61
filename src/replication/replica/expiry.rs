//! When a message has expired, by this replica's own clocks.

use super::stream_cell::StreamCell;
use super::{Replica, scan, settings};
use tertulia_base::ids::SubscriptionId;
use tertulia_base::seams::blocking;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::message::envelope::Kept;
use tertulia_protocol::op::{LeaseOp, ReplicaRefusal};
use tertulia_protocol::stream::{Place, Stream};

impl Replica {
    /// Whether a message is kept whatever its age, as its retention began anew with its death or redrive [R35].
    pub(crate) fn is_spared(
        &self,
        state: &Stream,
        (reader, retention_ms): (SubscriptionId, u64),
        dot: Dot,
    ) -> bool {
        let since_ms = state.attempt(reader, dot).and_then(|attempt| attempt.retained_since_ms());
        since_ms.is_some_and(|since_ms| {
            self.parts.hlc.wall_ms() < since_ms.saturating_add(retention_ms)
        })
    }

    /// Whether a message has expired for a reader with that retention, in ms.
    pub(crate) fn has_expired(
        &self,
        cell: &StreamCell,
        (reader, retention_ms): (SubscriptionId, u64),
        kept: &Kept,
    ) -> bool {
        let dot = kept.envelope.header.dot;
        kept.ends_ms(retention_ms) <= self.parts.service.now_ms()
            && !cell.decide(|state| self.is_spared(state, (reader, retention_ms), dot))
    }

    /// Which messages of a lease request have expired here. The replica grants a lease to drop a message
    /// only for these, so one fast clock expires nothing [F18].
    pub(super) async fn are_over(
        &self,
        cell: &StreamCell,
        op: &LeaseOp,
    ) -> Result<Vec<bool>, ReplicaRefusal> {
        let rules = settings::reader(&self.parts.catalog, cell.generation, op.reader);
        let (store, generation) = (self.parts.store.clone(), cell.generation);
        store.barrier().await.map_err(|_| ReplicaRefusal::Stopping)?;
        // When sends under one key race, each replica keeps the stamp that it saw first.
        let own = |state: &Stream| op.dots.iter().map(|dot| state.own_place(dot.place)).collect();
        let places: Vec<Place> = cell.decide(|state| own(state));
        let read = move || {
            let of = |place| scan::message(&store, generation, place).ok().flatten();
            places.into_iter().map(of).collect::<Vec<_>>()
        };
        let kept = blocking(&*self.parts.spawn, read).await;
        let is_over = |kept: &Kept| self.has_expired(cell, (op.reader, rules.retention_ms), kept);
        Ok(kept.iter().map(|kept| kept.as_ref().is_some_and(is_over)).collect())
    }
}
