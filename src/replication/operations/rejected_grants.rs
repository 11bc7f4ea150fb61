//! What a dispatcher learns from replicas that refused a lease: without it, it would ask for the same
//! messages again.

use super::Operations;
use super::receive::LeasedBatch;
use crate::repair::{ATTEMPTS_MAX, RepairRequest, RepairResponse};
use crate::replica::stream_cell::StreamCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tertulia_base::ids::{NodeId, SubscriptionId};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::op::{Failures, LeaseVote};
use tertulia_protocol::stream::Position;
use tokio::time::Instant;

/// How long a message is skipped that other replicas have under lease, paused, or with another content. By
/// then repair has usually compared them.
const SKIP_MS: u64 = 2_000;
/// A pause of another replica that is no longer than this may only mean that the message came later there.
const ARRIVAL_SKEW_MS: u64 = 500;
/// The shortest time between two looks at the leases that others remember of a stream.
const LEASE_QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// What the votes on a lease say beside yes and no.
#[derive(Default)]
pub(crate) struct VoteHints {
    /// The highest counter that others have seen.
    highest: u64,
    /// Messages that failed too often, as others count.
    exhausted: BTreeMap<Dot, Failures>,
    /// Messages whose keys others have given to a rival [F2].
    contested: BTreeSet<Position>,
    /// Messages under another lease, and the replica that says so.
    leased: BTreeMap<Position, NodeId>,
    /// Messages that are not due, in how many ms they will be, and the replica that says so.
    delayed: BTreeMap<Position, (u64, NodeId)>,
    /// A replica knows more of a message: that it is settled, or dead, or not due.
    is_behind: bool,
}

impl VoteHints {
    pub(crate) fn record(&mut self, node: NodeId, position: Position, vote: LeaseVote) {
        match vote {
            LeaseVote::LowBallot { above } => self.highest = self.highest.max(above),
            LeaseVote::Exhausted { failures } => {
                let known = self.exhausted.entry(position.1).or_default();
                *known = failures.max(*known);
            }
            LeaseVote::ContentConflict => _ = self.contested.insert(position),
            LeaseVote::AlreadyLeased => _ = self.leased.insert(position, node),
            LeaseVote::Ineligible { due_in_ms } if due_in_ms > 0 => {
                let delayed = self.delayed.entry(position).or_insert((due_in_ms, node));
                *delayed = (*delayed).max((due_in_ms, node));
            }
            LeaseVote::Settled | LeaseVote::Ineligible { .. } | LeaseVote::Blocked => {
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
    pub(crate) async fn apply_hints(&self, batch: &LeasedBatch, hints: VoteHints) {
        let VoteHints { highest, exhausted, mut contested, mut leased, mut delayed, is_behind } =
            hints;
        let (replica, reader) = (&self.replica, batch.reader);
        if !contested.is_empty() {
            replica.repair_queue().mark_changed(batch.stream.generation);
        }
        for delivery in &batch.deliveries {
            contested.remove(&delivery.lease.position);
            leased.remove(&delivery.lease.position);
            delayed.remove(&delivery.lease.position);
        }
        let Ok(cell) = replica.cell(batch.stream.generation).await else { return };
        let now_ms = replica.service_clock().now_ms();
        cell.decide(|state| {
            state.raise_counter(reader, highest);
            for (dot, failures) in exhausted {
                state.raise_failures(reader, dot, failures);
            }
            for position in contested.into_iter().chain(leased.keys().copied()) {
                state.defer(reader, position, now_ms + SKIP_MS, now_ms);
            }
            for (position, (due_in_ms, _)) in &delayed {
                state.defer(reader, *position, now_ms + SKIP_MS.min(*due_in_ms), now_ms);
            }
        });
        if !batch.deliveries.is_empty() {
            return;
        }
        // A message that was stored here a moment earlier is also due here a moment earlier.
        let long_delay = delayed.into_values().find(|(due_in_ms, _)| *due_in_ms > ARRIVAL_SKEW_MS);
        if let Some(peer) = leased.into_values().next().or(long_delay.map(|(_, node)| node)) {
            self.skip_peer_leases(&cell, peer, reader).await;
        }
        if is_behind {
            // If a replica does not answer, the next refusal leads here again.
            let _ = self.repairer.sync_with_read_quorum(&batch.stream, Instant::now()).await;
        }
    }

    /// Asks another replica which messages are under lease or paused, and skips them for a while.
    async fn skip_peer_leases(&self, cell: &StreamCell, peer: NodeId, reader: SubscriptionId) {
        let mut last = cell.leases_fetched_at.lock().await;
        if last.is_some_and(|at| at.elapsed() < LEASE_QUERY_INTERVAL) {
            return;
        }
        *last = Some(Instant::now());
        let (replica, mut after) = (&self.replica, None);
        loop {
            let request = RepairRequest::Leases(cell.generation, reader, after);
            let Ok(RepairResponse::Leases(leases)) = self.repairer.call_peer(peer, request).await
            else {
                return;
            };
            let now_ms = replica.service_clock().now_ms();
            cell.decide(|s| s.defer_remote_leases(reader, &leases, now_ms + SKIP_MS, now_ms));
            match leases.attempts.last() {
                Some(last) if leases.attempts.len() >= ATTEMPTS_MAX => {
                    after = Some(last.position.1)
                }
                _ => return,
            }
        }
    }
}
