//! Reads leases, schedules, settlements and dead letters from a majority. A single replica may have
//! missed a change, or may have one that no other replica has.

use super::{ATTEMPTS_MAX, RepairError, RepairRequest, RepairResponse, Repairer};
use crate::quorum::coordinator::StreamRef;
use crate::replica::stream_cell::StreamCell;
use futures_util::StreamExt as _;
use futures_util::future::{join, try_join};
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tertulia_base::ids::{Incarnation, LinkId, NodeId, SubscriptionId};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::lease::Attempt;
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::quorum::is_quorum;
use tertulia_protocol::stream::{LeaseSnapshot, Position};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

/// Sorts after the dot of every message.
const MAX_DOT: Dot = Dot::Derived {
    link: LinkId([u8::MAX; 16]),
    hop: u8::MAX,
    node: NodeId(u64::MAX),
    incarnation: Incarnation(0),
    seq: u64::MAX,
};

impl Repairer {
    /// Returns the lease states of up to [`ATTEMPTS_MAX`] messages on each replica of a majority.
    /// This node need not be a replica.
    ///
    /// # Errors
    /// Returns [`ReplicaError::Behind`] if no majority responds in time.
    pub(crate) async fn read_lease_states(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        positions: &[Position],
    ) -> Result<BTreeMap<NodeId, LeaseSnapshot>, ReplicaError> {
        assert!(positions.len() <= ATTEMPTS_MAX, "a response would be truncated");
        let stream = &*self.coordinator.with_current_view(stream);
        let dots: &DotSet = &positions.iter().map(|position| position.1).collect();
        let query = |node| async move {
            let states = RepairRequest::Attempts(stream.generation, reader, dots.clone());
            // This page is empty, but has the clock reading that the lease states refer to.
            let clock = RepairRequest::Leases(stream.generation, reader, Some(MAX_DOT));
            match join(self.call_replica(node, states), self.call_replica(node, clock)).await {
                (
                    Some(RepairResponse::Attempts(mut attempts)),
                    Some(RepairResponse::Leases(page)),
                ) => {
                    attempts.sort_unstable_by_key(|it| it.position.1);
                    Some((node, LeaseSnapshot { attempts, ..page }))
                }
                _ => None,
            }
        };
        let round = async {
            let mut calls: FuturesUnordered<_> =
                stream.view.replicas().into_iter().map(query).collect();
            let mut states = BTreeMap::new();
            while !dots.is_empty() && !is_quorum(&stream.view, &states.keys().copied().collect()) {
                states.extend(calls.next().await?);
            }
            Some(states)
        };
        let states = timeout(stream.deadline.remaining(), Box::pin(round)).await;
        states.ok().flatten().ok_or(ReplicaError::Behind)
    }

    /// Settles a message locally if a majority has settled it [F90]. Returns whether a majority
    /// responded. While the message is pending, this is much cheaper than comparing the whole stream.
    pub(crate) async fn sync_settlement(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        dot: Dot,
    ) -> bool {
        let started_at = Instant::now();
        let differs = &AtomicBool::new(false);
        let query = |peer| async move {
            let state = RepairRequest::NotPending(stream.generation, reader, vec![dot]);
            // The response to this request reports the peer's layout version [F27].
            let layout = RepairRequest::SubscriptionsVersion(stream.generation);
            let (state, _) =
                try_join(self.call_peer(peer, state), self.call_peer(peer, layout)).await?;
            // The peer has either settled the message or never stored it.
            if !matches!(state, RepairResponse::Settled(not_pending) if not_pending == [false]) {
                differs.store(true, Ordering::Relaxed);
            }
            Ok(true)
        };
        let sync = async {
            self.query_quorum(stream, &Mutex::new(None), started_at, query).await
                && (!differs.load(Ordering::Relaxed)
                    || self.sync_with_quorum(stream, started_at).await)
        };
        timeout(stream.deadline.remaining(), Box::pin(sync)).await.unwrap_or(false)
    }

    /// Returns whether a majority agrees with this replica that no dead letter is left to
    /// redrive [F85].
    pub(crate) async fn confirm_no_dead_letters(
        &self,
        (stream, cell): (&StreamRef, &Arc<StreamCell>),
        reader: SubscriptionId,
    ) -> bool {
        let query = |peer| async move {
            let mut summary = self.summary_from(peer, stream.generation).await?;
            let mut states = summary.dead_letter_states.remove(&reader).unwrap_or_default();
            states.retain(|(_, is_dead, _), _| *is_dead);
            let agrees = self.replica.with_state(cell, |state, now_ms| {
                let is_in_use = |it: &Attempt| it.dead_letter.is_some() && it.is_leased(now_ms);
                states.values().flat_map(DotSet::iter).all(|dot| {
                    state.is_settled(reader, dot)
                        || state.attempt(reader, dot).is_some_and(is_in_use)
                })
            });
            if agrees { Ok(true) } else { Err(RepairError::Rejected(ReplicaError::Behind)) }
        };
        let last_success = Mutex::new(None);
        // This replica is part of the majority, so its state must be durable too.
        let round = async {
            self.query_quorum(stream, &last_success, Instant::now(), query).await
                && self.replica.store().barrier().await.is_ok()
        };
        // If one peer disagrees and the other hangs, the caller needs time for another attempt.
        timeout(stream.deadline.remaining() / 2, round).await.unwrap_or(false)
    }
}
