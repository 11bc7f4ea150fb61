//! Old grants are checked with the other replicas: one that no majority can have confirmed would hide its
//! messages until it runs out [F10].

use super::Maintenance;
use crate::quorum::coordinator::StreamRef;
use crate::repair::{ATTEMPTS_MAX, RepairAnswer, RepairRequest};
use crate::replica::Replica;
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::{NodeId, RequesterId, SubscriptionId};
use tertulia_base::limits::GRANT_CHECK_TIME;
use tertulia_base::roster::Worker;
use tertulia_protocol::lease::Hold;
use tertulia_protocol::op::{Answer, OpHeader, ReplicaRefusal, Request};
use tertulia_protocol::quorum::covers;
use tertulia_protocol::stream::Stream;
use tertulia_store::{Ticket, WriteClass};

/// Grants checked in one go.
const CHUNK: usize = 256;
/// How long the other replicas have to answer.
const ANSWER_TIME: Duration = Duration::from_secs(5);

impl Replica {
    /// Promises durably to refuse these ballots, except those whose lease runs here.
    pub(crate) async fn disown(
        &self,
        header: &OpHeader,
        reader: SubscriptionId,
        ballots: &[(RequesterId, u64)],
    ) -> Result<(Ticket, Answer), ReplicaRefusal> {
        let cell = self.cell_of(header).await?;
        let admission = self.admit(WriteClass::Reserve, ballots.len() * ROW_BYTES)?;
        let (ticket, disowned) = self.decide(&cell, reader, |stream, now_ms| {
            let (mut disowned, mut changes) = (Vec::with_capacity(ballots.len()), Vec::new());
            for ballot in ballots {
                let (is_refused, change) = stream.disown(reader, *ballot, now_ms);
                disowned.push(is_refused);
                changes.extend(change);
            }
            (self.submit(admission, cell.generation, stream, changes), disowned)
        });
        Ok((ticket, Answer::Disowned(disowned)))
    }

    /// Undoes what a request was granted here, and grants it nothing more [R25].
    pub(crate) async fn withdraw(
        &self,
        header: &OpHeader,
        reader: SubscriptionId,
        requester: RequesterId,
    ) -> Result<(Ticket, Answer), ReplicaRefusal> {
        let cell = self.cell_of(header).await?;
        let admission = self.admit(WriteClass::Reserve, CHUNK * ROW_BYTES)?;
        let ticket = self.decide(&cell, reader, |stream, now_ms| {
            let changes = stream.withdraw_request(reader, requester, now_ms)?;
            Ok(self.submit(admission, cell.generation, stream, changes))
        })?;
        Ok((ticket, Answer::Disowned(vec![true])))
    }
}

impl Maintenance {
    /// Worker: checks old grants now and then. Runs for ever.
    pub async fn run_grant_checks(self: Arc<Self>, worker: Worker) {
        loop {
            tokio::time::sleep(GRANT_CHECK_TIME / 2).await;
            if !self.coordinator.layouts().votes() {
                continue;
            }
            worker.begins();
            self.check_grants(GRANT_CHECK_TIME).await;
            worker.rests(0, None);
        }
    }

    /// Checks the grants of that age at this node's replica that were not checked yet.
    pub async fn check_grants(&self, age: Duration) {
        for cell in self.replica.in_need_of_upkeep() {
            if let Some(stream) = self.coordinator.stream_of(cell.generation) {
                self.check_grants_of(&stream, &cell, age).await;
                self.check_long_leases_of(&stream, &cell, 3 * age).await;
            }
        }
    }

    async fn check_grants_of(&self, stream: &StreamRef, cell: &Arc<StreamCell>, age: Duration) {
        let replica = &self.replica;
        let now_ms = replica.service().now_ms();
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let before_ms = now_ms.saturating_sub(age_ms);
        let old = cell.decide(|state| state.unchecked_grants(before_ms, now_ms, CHUNK));
        let readers: BTreeSet<SubscriptionId> = old.iter().map(|(reader, ..)| *reader).collect();
        for reader in readers {
            let of_reader = old.iter().filter(|(id, ..)| *id == reader);
            let ballots: Vec<(RequesterId, u64)> =
                of_reader.map(|(_, requester, counter)| (*requester, *counter)).collect();
            self.check_ballots(stream, cell, reader, ballots).await;
        }
    }

    /// Asks the other replicas which leases that run for longer than `than` are over. If this one missed the
    /// settlement, it would hide the messages until the leases run out.
    async fn check_long_leases_of(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        than: Duration,
    ) {
        let replica = &self.replica;
        let me = replica.node();
        let than_ms = u64::try_from(than.as_millis()).unwrap_or(u64::MAX);
        for reader in cell.decide(|state| state.readers()) {
            let beyond_ms = replica.service().now_ms().saturating_add(than_ms);
            let long = cell.decide(|state| state.long_leases(reader, beyond_ms, ATTEMPTS_MAX));
            if long.is_empty() {
                continue;
            }
            let others = stream.view.replicas().into_iter().filter(|node| *node != me);
            let ask = |node| {
                let request = RepairRequest::Attempts(stream.generation, reader, long.clone());
                self.repairer.ask_repair(node, request)
            };
            for answer in join_all(others.map(ask)).await {
                // A replica that does not answer now is asked again before long.
                let Ok(RepairAnswer::Attempts(mut told)) = answer else { continue };
                told.retain(|attempt| !matches!(attempt.hold, Hold::Leased { .. }));
                if told.is_empty() {
                    continue;
                }
                let size = (WriteClass::Reserve, told.len() * ROW_BYTES);
                let merge =
                    |state: &mut Stream, now_ms| ((), state.merge_ends(reader, &told, now_ms));
                if let Err(error) = replica.take_in(cell, size, merge).await {
                    tracing::debug!(%error, "that leases are over is not taken in");
                }
            }
        }
    }

    async fn check_ballots(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        reader: SubscriptionId,
        ballots: Vec<(RequesterId, u64)>,
    ) {
        let replica = &self.replica;
        let me = replica.node();
        let request = Arc::new(Request::Disown(stream.header(), reader, ballots.clone()));
        let others: Vec<NodeId> =
            stream.view.replicas().into_iter().filter(|node| *node != me).collect();
        let ask = |node: NodeId| {
            let (peer, request) = (self.coordinator.peers().get(node), request.clone());
            async move { Some((node, peer?.call(request, ANSWER_TIME).await.ok()?.answer)) }
        };
        let told = |answer: Option<(NodeId, Answer)>| match answer {
            Some((node, Answer::Disowned(words))) => Some((node, words)),
            _ => None,
        };
        let answers: Vec<(NodeId, Vec<bool>)> = join_all(others.iter().map(|node| ask(*node)))
            .await
            .into_iter()
            .filter_map(told)
            .collect();
        for (i, ballot) in ballots.iter().enumerate() {
            let disowns = |(node, words): &(NodeId, Vec<bool>)| {
                (words.get(i) == Some(&true)).then_some(*node)
            };
            let disowned_by: BTreeSet<NodeId> = answers.iter().filter_map(disowns).collect();
            if covers(&stream.view, &disowned_by) {
                self.drop_orphan(cell, reader, *ballot);
            } else {
                // Another replica has the lease too, so it stands. If one did not answer, it is checked
                // again.
                let is_sure = answers.len() == others.len();
                let again = (!is_sure).then(|| replica.service().now_ms());
                cell.decide(|state| state.checked(reader, ballot.0, again));
            }
        }
    }

    fn drop_orphan(
        &self,
        cell: &Arc<StreamCell>,
        reader: SubscriptionId,
        ballot: (RequesterId, u64),
    ) {
        let replica = &self.replica;
        let Ok(admission) = replica.admit(WriteClass::Reserve, CHUNK * ROW_BYTES) else { return };
        metrics::counter!("tertulia_orphan_grants_total").increment(1);
        tracing::info!(stream = %cell.generation, "a grant that nobody holds is dropped [F10]");
        // The ticket is not awaited: whatever depends on this change is committed after it.
        let _ticket = replica.decide(cell, reader, |stream, now_ms| {
            let changes = stream.drop_grant(reader, ballot, now_ms);
            replica.submit(admission, cell.generation, stream, changes)
        });
    }
}
