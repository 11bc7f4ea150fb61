//! Settling: what became of leased messages, recorded at a majority.

use super::Operations;
use super::gathered::{GatheredSettlement, is_short};
use crate::quorum::coordinator::{QuorumRequest, StreamRef};
use crate::quorum::peers::CallError;
use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::op::{
    Answer, QuorumOutcome, Reasons, ReplicaRefusal, Request, SettleItem, SettleOp, SettleVote,
};
use tertulia_protocol::quorum::Tally;

/// How the settlement of one message ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settled {
    /// Durable on a majority.
    Done,
    /// The lease is another's, or was released; recorded nowhere.
    Lost,
    /// Refused everywhere before any write.
    Refused(ReplicaRefusal),
    /// It may or may not be recorded; repeating it is safe.
    Unknown,
}

/// Called while a round goes on, with the outcomes that are certain by now, by the items' positions.
type Meanwhile<'a> = dyn FnMut(&dyn Fn(usize) -> Option<Settled>) + Send + 'a;

impl Operations {
    /// Settles, extends, releases. `late`: the leases are over as far as the holder can tell, so
    /// a majority is asked first, and a lease that is another's by now is answered
    /// [`Settled::Lost`] without writing anything [F4].
    pub async fn settle(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        items: Vec<SettleItem>,
        late: bool,
    ) -> Vec<Settled> {
        self.settle_because(stream, reader, items, late, Reasons::new()).await
    }

    /// Settles like [`Self::settle`], and records why messages failed.
    pub async fn settle_because(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        items: Vec<SettleItem>,
        late: bool,
        reasons: Reasons,
    ) -> Vec<Settled> {
        let renewed = self.coordinator.renewed(stream);
        let stream = &*renewed;
        let alone = stream.view.replicas().len() == 1;
        if !late || alone {
            let (operations, count) = (self.clone(), items.len());
            let it =
                GatheredSettlement { operations, stream: stream.clone(), reader, items, reasons };
            if is_short(&it) {
                return self
                    .settlements
                    .decide(it)
                    .await
                    .unwrap_or_else(|| vec![Settled::Unknown; count]);
            }
            return self
                .settle_round(stream, reader, it.items, Some(it.reasons), &mut |_| {})
                .await;
        }
        let checked = self.settle_round(stream, reader, items.clone(), None, &mut |_| {}).await;
        let open: Vec<SettleItem> = items
            .iter()
            .zip(&checked)
            .filter(|(_, checked)| **checked != Settled::Lost)
            .map(|(item, _)| *item)
            .collect();
        let settled = self.settle_round(stream, reader, open, Some(reasons), &mut |_| {}).await;
        let mut settled = settled.into_iter();
        let merge = |checked| match checked {
            Settled::Lost => Settled::Lost,
            _ => settled.next().unwrap_or(Settled::Unknown),
        };
        checked.into_iter().map(merge).collect()
    }

    /// One round at the replicas. With `None` as reasons they only answer how they would vote, and write
    /// nothing.
    pub(super) async fn settle_round(
        self: &Arc<Self>,
        stream: &StreamRef,
        reader: SubscriptionId,
        items: Vec<SettleItem>,
        reasons: Option<Reasons>,
        meanwhile: &mut Meanwhile<'_>,
    ) -> Vec<Settled> {
        let check_only = reasons.is_none();
        if items.is_empty() {
            return Vec::new();
        }
        let mut tallies: Vec<Tally> =
            items.iter().map(|_| Tally::new(stream.view.clone())).collect();
        // Replicas that say that the lease is lost: another one was granted since, or the message is settled.
        let mut against = tallies.clone();
        let mut refusal = None;
        let (header, reasons) = (stream.header(), reasons.unwrap_or_default());
        let op = SettleOp { header, reader, check_only, items, reasons };
        let request = Arc::new(Request::Settle(op));
        let local = self.coordinator.own_vote(request.clone());
        self.coordinator
            .ask(stream, QuorumRequest::of(request), local, |node, answer| {
                for (i, tally) in tallies.iter_mut().enumerate() {
                    match &answer {
                        Ok(Answer::Settled(votes)) => match votes.get(i) {
                            Some(SettleVote::Counted) => tally.yes(node),
                            Some(SettleVote::Lost) => {
                                tally.no(node);
                                against[i].yes(node);
                            }
                            // The replica takes no side, as it lacks the message. By the time of a retry it
                            // may have it.
                            Some(SettleVote::Lacking) | None => tally.lost(node),
                        },
                        // A replica that refused or was not asked says nothing about the lease.
                        Ok(Answer::Refused(_)) | Err(CallError::NotAsked) if check_only => {
                            tally.lost(node);
                        }
                        Ok(Answer::Refused(why)) => {
                            refusal = Some(*why);
                            tally.no(node);
                        }
                        Err(CallError::NotAsked) => tally.no(node),
                        Ok(_) | Err(CallError::Lost) => tally.lost(node),
                    }
                }
                let certain = |t: &Tally| t.outcome().is_some() || (check_only && t.refused());
                let is_over = tallies.iter().all(certain);
                if !is_over {
                    meanwhile(&|i| {
                        let settled =
                            || verdict(&tallies[i], against[i].reached(), refusal, check_only);
                        certain(&tallies[i]).then(settled)
                    });
                }
                is_over
            })
            .await;
        let verdict = |(tally, against): (&Tally, &Tally)| {
            verdict(tally, against.reached(), refusal, check_only)
        };
        tallies.iter().zip(&against).map(verdict).collect()
    }
}

/// [`Settled::Lost`] needs a majority that says so: a replica that was not asked, or cannot write, says
/// nothing about the lease.
fn verdict(
    tally: &Tally,
    is_lost: bool,
    refusal: Option<ReplicaRefusal>,
    check_only: bool,
) -> Settled {
    if check_only && tally.refused() {
        return Settled::Lost;
    }
    match tally.outcome() {
        Some(QuorumOutcome::Done) => Settled::Done,
        Some(QuorumOutcome::NotStored) if is_lost => Settled::Lost,
        Some(QuorumOutcome::NotStored) => {
            Settled::Refused(refusal.unwrap_or(ReplicaRefusal::Overloaded))
        }
        Some(QuorumOutcome::Unknown) | None => Settled::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tertulia_base::ids::NodeId;
    use tertulia_protocol::layout::view::{View, ViewId};

    /// G3: its consumer would drop its work, though the lease runs.
    #[test]
    fn r30_a_lease_is_lost_only_when_a_majority_says_so() {
        let mut tally = Tally::new(View::new(ViewId::NONE, vec![vec![NodeId(1)]]));
        tally.no(NodeId(1));
        let nobody_asked = Settled::Refused(ReplicaRefusal::Overloaded);
        assert_eq!(verdict(&tally, false, None, false), nobody_asked);
        assert_eq!(verdict(&tally, true, Some(ReplicaRefusal::Stopping), false), Settled::Lost);
    }
}
