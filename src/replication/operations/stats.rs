//! How many messages there are, and which nodes have copies of them. These are estimates: a replica may have
//! missed changes, so each is asked, and no decision depends on the result.

use super::Operations;
use super::browse::Stats;
use super::wire::{Forwarded, Forwardee};
use crate::quorum::coordinator::StreamRef;
use futures_util::future::{BoxFuture, FutureExt as _, join_all};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_base::limits::{BEHIND_TIME, COUNT_TIME};
use tertulia_base::seams::blocking;
use tertulia_protocol::op::ReplicaRefusal;

/// What the replicas of a stream count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counted {
    /// The counts of the median replica.
    pub stats: Stats,
    /// The replicas differ, or one did not answer.
    pub is_estimate: bool,
}

/// How a replica seems to stand, seen from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyState {
    /// It has what this node has.
    InSync,
    /// For longer than [`BEHIND_TIME`] it was not seen to have what this node has.
    Behind,
    /// It does not answer.
    Unreachable,
}

/// What a node may lack, seen from this one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lacking {
    /// Streams of which it was not seen to have all.
    pub streams: u64,
    /// How long the oldest of them has been so.
    pub oldest: Duration,
}

impl Operations {
    /// Counts a reader's messages: the median of all replicas that answer, as the median one knows what a
    /// majority has decided.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], when no replica can tell.
    pub async fn stats(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
    ) -> Result<Counted, ReplicaRefusal> {
        let me = self.replica.node();
        let asked = stream.view.replicas();
        let count = asked.len();
        let counting =
            asked.into_iter().map(|node| self.count_at(node, node == me, stream, reader));
        let mut said = Vec::with_capacity(count);
        let mut refusal = ReplicaRefusal::Overloaded;
        for answer in join_all(counting).await {
            match answer {
                Ok(stats) => said.push(stats),
                Err(why) => refusal = why,
            }
        }
        let Some(first) = said.first() else { return Err(refusal) };
        let same = |other: &Stats| other.numbers()[..5] == first.numbers()[..5];
        Ok(Counted {
            stats: middle(&said),
            is_estimate: said.len() < count || !said.iter().all(same),
        })
    }

    fn count_at<'a>(
        &'a self,
        node: NodeId,
        is_here: bool,
        stream: &'a StreamRef,
        reader: SubscriptionId,
    ) -> BoxFuture<'a, Result<Stats, ReplicaRefusal>> {
        async move {
            if is_here {
                return self.count_here(stream, reader).await;
            }
            let operation = Forwarded::Stats(stream.target(), reader);
            match self.hand_on(node, operation, stream.deadline.left().min(COUNT_TIME)).await {
                Ok(Forwardee::Counted(stats)) => Ok(stats),
                Ok(Forwardee::Refused(refusal)) => Err(refusal),
                _ => Err(ReplicaRefusal::Overloaded),
            }
        }
        .boxed()
    }

    /// Of how many streams each member keeps copies.
    pub async fn streams_by_member(&self) -> BTreeMap<NodeId, u64> {
        let spawn = self.replica.spawn().clone();
        let (catalog, layout) =
            (Arc::clone(self.replica.catalog()), self.coordinator.layouts().now());
        let count = move || {
            let mut slots = BTreeMap::<(u16, usize), u64>::new();
            for (stream, wanted) in catalog.copies_wanted() {
                *slots.entry((layout.placement.slot_of(stream), wanted)).or_default() += 1;
            }
            let mut counted = BTreeMap::new();
            for ((slot, wanted), streams) in slots {
                for node in layout.placement.view_of_slot(slot, wanted).replicas() {
                    *counted.entry(node).or_default() += streams;
                }
            }
            counted
        };
        // There may be very many of them.
        blocking(&*spawn, count).await
    }

    /// How a replica of a stream seems to stand. For a stream that this node does not replicate, it only
    /// knows whether the node answers.
    #[must_use]
    pub fn copy_state(&self, node: NodeId, stream: Generation) -> CopyState {
        if !self.coordinator.is_up(node) {
            return CopyState::Unreachable;
        }
        let since = self.replica.unrepaired().since(node, stream);
        match since.is_some_and(|since| since.elapsed() > BEHIND_TIME) {
            true => CopyState::Behind,
            false => CopyState::InSync,
        }
    }

    /// What a node may lack of what this one has.
    #[must_use]
    pub fn lacking(&self, node: NodeId) -> Lacking {
        let is_up = self.coordinator.is_up(node);
        let since = self.replica.unrepaired().all_since(node);
        let ages = since.into_iter().map(|since| since.elapsed());
        ages.filter(|age| !is_up || *age > BEHIND_TIME).fold(Lacking::default(), |all, age| {
            Lacking { streams: all.streams + 1, oldest: all.oldest.max(age) }
        })
    }
}

/// The counts of the median replica by number of messages; of an even number, the upper one. All come from
/// one replica, as counts of several would not add up: a message that is ready at one, leased at the next and
/// dead at the third would be nowhere. Receivers wait at one node each, so those are added up.
fn middle(said: &[Stats]) -> Stats {
    let mut all = said.to_vec();
    all.sort_unstable_by_key(|stats| {
        (stats.ready + stats.leased + stats.delayed + stats.dead, stats.numbers())
    });
    let waiting = said.iter().map(|stats| stats.waiting).sum();
    Stats { waiting, ..all[all.len() / 2] }
}

impl Stats {
    /// All that is counted of messages, in the order of the fields.
    fn numbers(&self) -> [u64; 6] {
        [self.ready, self.leased, self.delayed, self.dead, self.bytes, self.oldest_age_ms]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats(ready: u64, leased: u64, waiting: usize) -> Stats {
        Stats { ready, leased, waiting, bytes: 10, ..Stats::default() }
    }

    #[test]
    fn one_replica_that_has_missed_something_changes_nothing() {
        let said = [stats(2, 0, 1), stats(0, 2, 0), stats(0, 2, 3)];
        assert_eq!(middle(&said), stats(0, 2, 4));
        assert_eq!(middle(&said[..1]), stats(2, 0, 1));
    }

    #[test]
    fn what_is_something_else_to_each_replica_is_somewhere() {
        let dead = Stats { dead: 3, ..stats(0, 0, 0) };
        let counted = middle(&[stats(3, 0, 0), stats(0, 3, 0), dead]);
        assert_eq!(counted.ready + counted.leased + counted.delayed + counted.dead, 3);
    }
}
