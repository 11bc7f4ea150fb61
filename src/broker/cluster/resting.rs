//! Changes of the layout that members order by themselves. A member that is away for long is put to rest:
//! the others take over its copies, and need not remember what it may have missed. When it is back, it
//! wakes itself and copies what it has missed. A member whose machine is in another zone by now corrects
//! the layout.

use super::ClusterControl;
use super::layout::Ordered;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::{REST_AFTER, REST_PERIOD};
use tertulia_base::roster::Worker;
use tertulia_metadata::layouts::InForce;
use tertulia_protocol::layout::changes::LayoutOrder;
use tokio::time::Instant;

/// Since when each absent member is away.
#[derive(Debug, Default)]
struct Absences(BTreeMap<NodeId, Instant>);

impl Absences {
    /// Notes which members are away now. Returns those that have been for [`REST_AFTER`].
    fn note(&mut self, away: Vec<NodeId>, now: Instant) -> Vec<NodeId> {
        self.0.retain(|node, _| away.contains(node));
        away.into_iter()
            .filter(|node| now.duration_since(*self.0.entry(*node).or_insert(now)) >= REST_AFTER)
            .collect()
    }
}

impl ClusterControl {
    /// Worker: puts members to rest that are away for long. Runs for ever.
    pub async fn run_resting(self: Arc<Self>, worker: Worker) {
        let mut absences = Absences::default();
        loop {
            let by_chance = self.rng.below(REST_PERIOD.as_secs() * 1_000);
            tokio::time::sleep(REST_PERIOD / 2 + Duration::from_millis(by_chance)).await;
            worker.begins();
            let now = self.coordinator.layouts().now();
            let seats = &now.seats;
            // The goal of a change counts, as a member that was about to wake may be away again.
            let rests = |node| seats.goal().values().any(|seat| seat.node == node && seat.rests);
            let mut away: Vec<NodeId> = seats.members().collect();
            away.retain(|node| !rests(*node) && self.is_away(*node));
            let mut obstacle = match seats.change.is_none() {
                true => self.locate(&now).await.err(),
                false => None,
            };
            for node in absences.note(away, Instant::now()) {
                match self.turn(LayoutOrder::Rest(node)).await {
                    Ok(()) => tracing::warn!(%node, "a member that is away for long rests"),
                    Err(why) => obstacle = Some(why),
                }
            }
            worker.rests(absences.0.len(), obstacle);
        }
    }

    /// Whether neither calls nor gossip reach a member.
    pub(crate) fn is_away(&self, node: NodeId) -> bool {
        let heard = self.cluster.members.borrow().get(&node).is_some_and(|it| it.is_alive);
        !heard && !self.coordinator.is_up(node)
    }

    /// Wakes this node if it rests, or cancels its rest if that is under way.
    pub(crate) async fn wake(&self, now: &InForce) -> Result<(), String> {
        let me = self.cluster.node;
        if now.seats.is_put_to_rest(me) { self.turn(LayoutOrder::Wake(me)).await } else { Ok(()) }
    }

    /// Corrects this node's zone in the layout if its settings name another one.
    pub(crate) async fn locate(&self, now: &InForce) -> Result<(), String> {
        let (node, zone) = (self.cluster.node, self.cluster.zone);
        let is_moved = now.seats.seat_of(node).is_some_and(|seat| seat.zone != zone);
        if !is_moved {
            return Ok(());
        }
        // This change moves copies of other nodes too, and would wait for one that is away.
        if !now.seats.members().all(|node| self.coordinator.is_up(node)) {
            return Ok(());
        }
        self.turn(LayoutOrder::Locate { node, zone }).await
    }

    /// Requests a layout change on behalf of the cluster.
    pub(super) async fn turn(&self, order: LayoutOrder) -> Result<(), String> {
        let ordered = Ordered { order, accepts_loss: false, is_dry: false };
        let done = self.order_layout(ordered).await;
        done.map(|_| ())
            .map_err(|why| format!("{:?} of node {}: {why}", order.kind(), order.node()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_returns_in_time_does_not_rest() {
        let (mut absences, began) = (Absences::default(), Instant::now());
        let (a, b) = (NodeId(1), NodeId(2));
        let half = REST_AFTER / 2;
        assert_eq!(absences.note(vec![a, b], began), []);
        assert_eq!(absences.note(vec![a], began + half), []);
        assert_eq!(absences.note(vec![a, b], began + 2 * half), [a]);
        assert_eq!(absences.note(vec![a, b], began + 4 * half), [a, b]);
    }
}
