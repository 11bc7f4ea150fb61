//! The readers of a topic. Their set is a register, decided at its homes by the broker; here it is
//! put into force at the topic's replicas [R36].

use super::Operations;
use super::payloads::Payload;
use super::wire::{ForwardRequest, ForwardResult};
use crate::quorum::coordinator::{CATCH_UP_DELAY, StreamRef};
use crate::quorum::routing::Route;
use crate::repair::{RepairError, RepairRequest, RepairResponse};
use crate::replica::stream_cell::StreamCell;
use std::sync::Arc;
use tertulia_base::ids::{NodeId, SubscriptionId};
use tertulia_base::limits::RECEIVE_BYTES_MAX;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::filter::{KeyCache, Matcher};
use tertulia_protocol::message::envelope::Content;
use tertulia_protocol::op::{ReplicaError, Request, SubscriptionOp};
use tertulia_protocol::record::Filter;
use tertulia_protocol::stream::{Position, SubscriptionSet};
use tokio::time::Instant;

/// Messages that a new reader adopts in one go.
const CHUNK: usize = 200;

impl Operations {
    /// Puts a decided set of readers into force at a majority of a topic's replicas: a publish that begins
    /// afterwards is evaluated on it or on a later one. It may be repeated, also after a later set.
    ///
    /// # Errors
    /// [`ReplicaError`]; without a majority it is [`ReplicaError::Overloaded`].
    pub async fn activate_set(
        &self,
        stream: &StreamRef,
        set: &SubscriptionSet,
    ) -> Result<(), ReplicaError> {
        let op = SubscriptionOp::Put(set.clone());
        match self.apply_on_majority(stream, Request::Subscription(stream.header(), op)).await? {
            Some(_) => Ok(()),
            None => Err(ReplicaError::Overloaded),
        }
    }

    /// Puts a decided set of readers into force at every replica. One that still took a reader for a new one
    /// would give it messages that it has settled.
    ///
    /// # Errors
    /// [`ReplicaError`]; when one replica does not answer it is [`ReplicaError::Overloaded`].
    pub async fn activate_set_on_all(
        &self,
        stream: &StreamRef,
        set: &SubscriptionSet,
    ) -> Result<(), ReplicaError> {
        let op = SubscriptionOp::Put(set.clone());
        match self.apply_on_all(stream, Request::Subscription(stream.header(), op)).await? {
            true => Ok(()),
            false => Err(ReplicaError::Overloaded),
        }
    }

    /// Gives a new reader the messages that are still kept for others and match its filter. Every replica
    /// takes part: one that missed it would tell the others that the reader is done with all older messages,
    /// and they would believe it. A node that is no replica hands this on to one. Returns whether there were
    /// any.
    ///
    /// # Errors
    /// [`ReplicaError`]. A repeat goes on where this ended, as a long backlog may take longer than one
    /// operation.
    pub async fn adopt_backlog(
        &self,
        stream: &StreamRef,
        id: SubscriptionId,
        filter: &Filter,
    ) -> Result<bool, ReplicaError> {
        self.coordinator.preload(stream).await;
        if let Route::Remote(nodes) = self.coordinator.route_to_replica(stream) {
            let operation = ForwardRequest::Adopt(stream.version(), id, filter.clone());
            return match self.forward_repeatable(nodes, stream.deadline, operation).await? {
                ForwardResult::Adopted(has_any) => Ok(has_any),
                _ => Err(ReplicaError::Overloaded),
            };
        }
        // First pulls what a majority has and this replica missed, so that nothing is left out.
        if !self.repairer.sync_with_read_quorum(stream, Instant::now()).await {
            return Err(ReplicaError::Overloaded);
        }
        let cell = self.replica.cell(stream.generation).await?;
        let set = cell.decide(|state| state.subscriptions().clone());
        cell.backfill_cursors().retain(|id, _| set.backfilling.contains(id));
        let mut after: Option<Position> = cell.backfill_cursors().get(&id).copied();
        let mut has_any = after.is_some();
        loop {
            // Messages are stored once per stream, under this id, for all readers.
            let (positions, next) =
                self.scan_positions(stream, SubscriptionId::QUEUE, after, CHUNK).await?;
            let payloads = self.read_payloads(stream, positions.clone(), RECEIVE_BYTES_MAX).await;
            let (matching, read_count) =
                self.select_matching(stream, &cell, (id, filter), &positions, payloads)?;
            if !matching.is_empty() {
                has_any = true;
                self.adopt_on_all(stream, id, matching).await?;
            }
            if read_count == 0 && !positions.is_empty() {
                return Err(ReplicaError::Overloaded);
            }
            if next.is_none() && read_count == positions.len() {
                cell.backfill_cursors().remove(&id);
                return Ok(has_any);
            }
            after = positions.get(read_count.saturating_sub(1)).copied().or(after);
            cell.backfill_cursors().extend(after.map(|after| (id, after)));
        }
    }

    /// Those of some messages that a new reader is to get, and how many of them could be read.
    fn select_matching(
        &self,
        stream: &StreamRef,
        cell: &StreamCell,
        (id, filter): (SubscriptionId, &Filter),
        positions: &[Position],
        read_result: Vec<Payload>,
    ) -> Result<(Vec<Position>, usize), ReplicaError> {
        let matcher = Matcher::new([filter]);
        let is_match = |Content { routing_key, attributes, .. }: &Content| {
            !matcher.matches(routing_key.as_deref(), attributes, &mut KeyCache::new()).is_empty()
        };
        // What is damaged here is noted as a hole, which repair fills before the next try if a replica that
        // answers has the message. One that is still a hole then is left out.
        let is_single = stream.view.replicas().len() == 1;
        let is_newly_corrupt = |position: &Position| {
            !is_single && cell.decide(|s| s.is_present(position.1) && !s.is_corrupt(*position))
        };
        let (mut matching, mut read_count, mut has_corrupt) = (Vec::new(), 0, false);
        for (position, read_result) in positions.iter().zip(read_result) {
            let decrypted = match read_result {
                Payload::Skipped => break,
                Payload::Found(stored) => {
                    stream.decrypt(&stored.envelope).map(|content| (stored, content))
                }
                Payload::Missing => None,
            };
            match decrypted {
                // Published to this reader already. A keyed message is looked at all the same: another
                // replica may have it from an earlier attempt, made before the reader joined.
                Some((stored, _))
                    if position.1.key().is_none()
                        && stored.envelope.header.matched.contains(&id) => {}
                Some((_, content)) => matching.extend(is_match(&content).then_some(*position)),
                None if is_newly_corrupt(position) => {
                    self.replica.mark_message_corrupt(cell, *position);
                    has_corrupt = true;
                }
                None => {}
            }
            read_count += 1;
        }
        if has_corrupt {
            return Err(ReplicaError::Overloaded);
        }
        Ok((matching, read_count))
    }

    async fn adopt_on_all(
        &self,
        stream: &StreamRef,
        id: SubscriptionId,
        mut positions: Vec<Position>,
    ) -> Result<(), ReplicaError> {
        loop {
            let op = SubscriptionOp::Adopt(id, positions.clone());
            let request = Request::Subscription(stream.header(), op);
            match self.apply_on_all(stream, request).await {
                Ok(true) => return Ok(()),
                Ok(false) => return Err(ReplicaError::Overloaded),
                // Repair brings the replica what it lacks within a second or so.
                Err(ReplicaError::Behind) if stream.deadline.remaining() > CATCH_UP_DELAY => {
                    tokio::time::sleep(CATCH_UP_DELAY).await;
                    // Leaves out messages that were settled meanwhile: those do not come any more.
                    let cell = self.replica.cell(stream.generation).await?;
                    cell.decide(|state| positions.retain(|position| state.is_present(position.1)));
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Makes sure that this replica has every set of readers that was in force when this began, at the price
    /// of a round to the other replicas. One round serves all callers that began to wait before it.
    ///
    /// Only needed for keyed messages. One that is evaluated on an older set is refused by a majority, but
    /// stays on this replica and spreads by repair. The retry is then answered as a duplicate, and a reader
    /// that had joined before the first attempt never gets it [R36]. A message without a key is sent anew.
    pub(crate) async fn confirm_set(&self, stream: &StreamRef, cell: &Arc<StreamCell>) -> bool {
        if stream.view.replicas() == [self.replica.node()]
            || !rule_on(Rule::KeyedPublishSeesAllReaders)
        {
            return true;
        }
        let query = |peer| async move { self.fetch_newer_set(cell, peer).await.is_ok() };
        // A read quorum is not enough. One of two replicas is one by itself, also when a third has joined in its absence
        // and the other two have changed the set.
        let is_quorum = tertulia_protocol::quorum::is_quorum;
        self.repairer
            .query_quorum(stream, &cell.set_confirmed_at, Instant::now(), is_quorum, query)
            .await
    }

    async fn fetch_newer_set(
        &self,
        cell: &Arc<StreamCell>,
        peer: NodeId,
    ) -> Result<(), RepairError> {
        let request = RepairRequest::SetVersion(cell.generation);
        let RepairResponse::SetVersion(peer_version) =
            self.repairer.call_peer(peer, request).await?
        else {
            return Err(RepairError::NoResponse);
        };
        match peer_version > cell.decide(|state| state.subscriptions().version) {
            true => self.repairer.fetch_set(cell, peer).await,
            false => Ok(()),
        }
    }
}
