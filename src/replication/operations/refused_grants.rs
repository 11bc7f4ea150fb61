//! What a dispatcher learns from replicas that refused a lease: without it, it would ask for the same
//! messages again.

use super::Operations;
use super::receive::Granted;
use crate::repair::{ATTEMPTS_MAX, RepairAnswer, RepairRequest};
use crate::replica::stream_cell::StreamCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tertulia_base::ids::{NodeId, SubscriptionId};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::op::{Failures, LeaseVote};
use tertulia_protocol::stream::Place;
use tokio::time::Instant;

/// How long a message is skipped that other replicas have under lease, paused, or with another content. By
/// then repair has usually compared them.
const ASIDE_MS: u64 = 2_000;
/// A pause of another replica that is no longer than this may only mean that the message came later there.
const MOMENT_MS: u64 = 500;
/// The shortest time between two looks at the leases that others remember of a stream.
const LEASES_PERIOD: Duration = Duration::from_secs(1);

/// What the votes on a lease say beside yes and no.
#[derive(Default)]
pub(crate) struct Heard {
    /// The highest counter that others have seen.
    highest: u64,
    /// Messages that failed too often, as others count.
    exhausted: BTreeMap<Dot, Failures>,
    /// Messages whose keys others have given to a rival [F2].
    contested: BTreeSet<Place>,
    /// Messages under another lease, and the replica that says so.
    held: BTreeMap<Place, NodeId>,
    /// Messages that are not due, in how many ms they will be, and the replica that says so.
    paused: BTreeMap<Place, (u64, NodeId)>,
    /// A replica knows more of a message: that it is settled, or dead, or not due.
    is_behind: bool,
}

impl Heard {
    pub(crate) fn note(&mut self, node: NodeId, place: Place, vote: LeaseVote) {
        match vote {
            LeaseVote::LowBallot { above } => self.highest = self.highest.max(above),
            LeaseVote::Exhausted { failures } => {
                let known = self.exhausted.entry(place.1).or_default();
                *known = failures.max(*known);
            }
            LeaseVote::OtherContent => _ = self.contested.insert(place),
            LeaseVote::Held => _ = self.held.insert(place, node),
            LeaseVote::NotFit { due_in_ms } if due_in_ms > 0 => {
                let paused = self.paused.entry(place).or_insert((due_in_ms, node));
                *paused = (*paused).max((due_in_ms, node));
            }
            LeaseVote::Settled | LeaseVote::NotFit { .. } | LeaseVote::Blocked => {
                self.is_behind = true;
            }
            LeaseVote::Granted { .. } | LeaseVote::NeedsPayload => {}
        }
    }
}

impl Operations {
    /// Acts on the refusals. The next ballot goes above the highest that others have seen. Messages that
    /// others count as exhausted are buried. Those with another content elsewhere are compared soon, and
    /// skipped until then unless they were won. If nothing was won, this replica first learns what others
    /// know of the stream: after an absence it would find the same messages again and again, and never those
    /// behind them.
    pub(crate) async fn heed(&self, granted: &Granted, heard: Heard) {
        let Heard { highest, exhausted, mut contested, mut held, mut paused, is_behind } = heard;
        let (replica, reader) = (&self.replica, granted.reader);
        if !contested.is_empty() {
            replica.unrepaired().note(granted.stream.generation);
        }
        for won in &granted.deliveries {
            contested.remove(&won.lease.place);
            held.remove(&won.lease.place);
            paused.remove(&won.lease.place);
        }
        let Ok(cell) = replica.cell(granted.stream.generation).await else { return };
        let now_ms = replica.service().now_ms();
        cell.decide(|state| {
            state.raise(reader, highest);
            for (dot, failures) in exhausted {
                state.raise_failures(reader, dot, failures);
            }
            for place in contested.into_iter().chain(held.keys().copied()) {
                state.set_aside(reader, place, now_ms + ASIDE_MS, now_ms);
            }
            for (place, (due_in_ms, _)) in &paused {
                state.set_aside(reader, *place, now_ms + ASIDE_MS.min(*due_in_ms), now_ms);
            }
        });
        if !granted.deliveries.is_empty() {
            return;
        }
        // A message that was stored here a moment earlier is also due here a moment earlier.
        let long = paused.into_values().find(|(due_in_ms, _)| *due_in_ms > MOMENT_MS);
        if let Some(from) = held.into_values().next().or(long.map(|(_, node)| node)) {
            self.leave_to_others(&cell, from, reader).await;
        }
        if is_behind {
            // If a replica does not answer, the next refusal leads here again.
            let _ = self.repairer.confirm(&granted.stream, Instant::now()).await;
        }
    }

    /// Asks another replica which messages are under lease or paused, and skips them for a while.
    async fn leave_to_others(&self, cell: &StreamCell, from: NodeId, reader: SubscriptionId) {
        let mut last = cell.leases_learned.lock().await;
        if last.is_some_and(|at| at.elapsed() < LEASES_PERIOD) {
            return;
        }
        *last = Some(Instant::now());
        let (replica, mut after) = (&self.replica, None);
        loop {
            let request = RepairRequest::Leases(cell.generation, reader, after);
            let Ok(RepairAnswer::Leases(leases)) = self.repairer.ask_repair(from, request).await
            else {
                return;
            };
            let now_ms = replica.service().now_ms();
            cell.decide(|s| s.leave_to_others(reader, &leases, now_ms + ASIDE_MS, now_ms));
            match leases.attempts.last() {
                Some(last) if leases.attempts.len() >= ATTEMPTS_MAX => after = Some(last.place.1),
                _ => return,
            }
        }
    }
}
