//! Spreads decided records: pushed to all nodes at once; and each node asks all others every second.

use super::homes::Homes;
use super::index::is_long_over;
use super::registers::ChangeError;
use super::wire::{Named, Question, RegisterReply, Version};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tertulia_base::clock::Clock;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::{
    COMPARE_RECORDS_PERIOD, NEWS_PERIOD, PULL_RECORDS_MAX, RECORDS_APART_TIME, REGISTER_CALL_TIME,
    REVOKE_TIME, SPREAD_TIME,
};
use tertulia_base::roster::Worker;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::quorum::reached;
use tertulia_protocol::record::{Record, RecordKey};
use tokio::time::Instant;

/// Whether all records are compared with those of a member when it is asked for its changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Compare {
    /// Only when its feed does not go back far enough.
    IfNeeded,
    /// In any case.
    All,
    /// In any case. The homes of each name that the member lacks are asked whether it was forgotten.
    AndForget,
}

/// The digests of all records here and at another member, while gossip says that they differ.
#[derive(Debug, Default)]
struct Apart {
    digests: Option<(u64, u64)>,
    since: Option<Instant>,
}

impl Apart {
    /// Whether to compare all records: the same two digests have differed for so long that no change on its
    /// way explains it. Returns `true` once.
    fn is_due(&mut self, digests: Option<(u64, u64)>) -> bool {
        if digests != self.digests {
            *self = Self { digests, since: digests.map(|_| Instant::now()) };
        }
        self.since.take_if(|since| since.elapsed() >= RECORDS_APART_TIME).is_some()
    }
}

/// This node's position in the feed of another.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FeedPosition {
    feed: u64,
    after: u64,
}

impl Homes {
    /// Makes a decided record known. If it revokes a right, on return every member knows it, or has heard
    /// nothing for so long that it asks a majority before it trusts its copy [R42, F3]. Any other record is
    /// known on return to all members that seem alive, as far as they answer in [`SPREAD_TIME`].
    ///
    /// # Errors
    /// [`ChangeError::Unknown`]: the record is decided, but too few nodes have confirmed that they know it.
    pub(super) async fn spread(
        self: &Arc<Self>,
        key: &RecordKey,
        record: &Arc<Record>,
        revokes: bool,
    ) -> Result<(), ChangeError> {
        let named = || vec![(key.clone(), Arc::clone(record))];
        let question = Question::Decided(named());
        let mut answers = self.ask_all(&self.others(), &question, REGISTER_CALL_TIME);
        self.learn(named()).await?;
        let mut awaited: BTreeSet<NodeId> =
            self.others().into_iter().filter(|node| revokes || self.is_up(*node)).collect();
        let mut knowing = BTreeSet::from([self.parts.node]);
        let view = self.view_of(key);
        let (began, mut enough) = (Instant::now(), None);
        let time = if revokes { REGISTER_CALL_TIME } else { SPREAD_TIME };
        while !awaited.is_empty() {
            if enough.is_none() && reached(&view, &knowing) {
                enough = Some(Instant::now());
            }
            let told = tokio::time::timeout_at(began + time, answers.recv()).await;
            let Ok(Some((node, reply))) = told else { break };
            if let Some(RegisterReply::Learned) = reply {
                knowing.insert(node);
                awaited.remove(&node);
            } else if !revokes {
                awaited.remove(&node);
            }
        }
        // A node that has left by the last layout may not know that yet, and trust its copy.
        let is_quiet = self.known_layout.load(Ordering::SeqCst) >= self.layout_version();
        if !revokes || (awaited.is_empty() && is_quiet) || !rule_on(Rule::RevocationsReachAll) {
            return Ok(());
        }
        let enough = match enough {
            None if reached(&view, &knowing) => Instant::now(),
            None => return Err(ChangeError::Unknown),
            Some(enough) => enough,
        };
        tokio::time::sleep_until(enough + REVOKE_TIME).await;
        Ok(())
    }

    /// Asks each other member for its changes every second, until that member has left or this node stops.
    pub(super) fn follow_all(self: &Arc<Self>) {
        let homes = Arc::clone(self);
        self.parts.spawn.task(Box::pin(async move { homes.follow_layouts().await }));
    }

    async fn follow_layouts(self: Arc<Self>) {
        let mut followed = BTreeSet::new();
        loop {
            let others = self.parts.layouts.others();
            for node in others.difference(&followed).copied() {
                let homes = Arc::clone(&self);
                let worker = self.parts.roster.enter(format!("records of {node}"));
                self.parts.spawn.task(Box::pin(async move { homes.follow(node, worker).await }));
            }
            self.parts.clock.keep(&others);
            self.parts.clock.set_member(self.parts.layouts.now().seats.involves(self.parts.node));
            followed = others;
            let version = self.layout_version();
            if version > 1 {
                let homes = Arc::clone(&self);
                self.parts
                    .spawn
                    .task(Box::pin(async move { homes.make_layout_known(version).await }));
            }
            self.parts.layouts.after(version).await;
        }
    }

    pub(super) fn layout_version(&self) -> u64 {
        self.parts.layouts.now().seats.version
    }

    /// Waits until no node goes by an earlier layout any more: from then on a revocation has to wait only
    /// for the members of this one.
    async fn make_layout_known(self: Arc<Self>, version: u64) {
        let key = RecordKey::layout();
        while self.layout_version() == version {
            let Some(record) = self.parts.catalog.get(&key) else { return };
            if self.spread(&key, &record, true).await.is_ok() {
                tokio::time::sleep(REVOKE_TIME).await;
                self.known_layout.fetch_max(version, Ordering::SeqCst);
                return;
            }
            tokio::time::sleep(NEWS_PERIOD).await;
        }
    }

    async fn follow(self: Arc<Self>, node: NodeId, worker: Worker) {
        let mut place = FeedPosition::default();
        let mut compared: Option<Instant> = None;
        let mut apart = Apart::default();
        while self.parts.layouts.others().contains(&node) {
            let due = compared.is_none_or(|at| at.elapsed() >= COMPARE_RECORDS_PERIOD)
                | apart.is_due(self.digests_apart(node));
            let compare = if due { Compare::All } else { Compare::IfNeeded };
            worker.begins();
            let heard = self.hear(node, &mut place, compare).await;
            worker.rests(0, heard.is_none().then(|| "the node does not answer".to_owned()));
            match heard {
                Some(true) => compared = Some(Instant::now()),
                Some(false) => {}
                // The member may have restarted: everything is compared again.
                None => compared = None,
            }
            let period_ms = u64::try_from(NEWS_PERIOD.as_millis()).unwrap_or(1_000);
            let cut = (*self.parts.rng).u64() % (period_ms / 4);
            tokio::time::sleep(Duration::from_millis(period_ms - cut)).await;
        }
    }

    fn digests_apart(&self, node: NodeId) -> Option<(u64, u64)> {
        let theirs = self.parts.members.borrow().get(&node)?.records?;
        Some((self.parts.catalog.digest(), theirs)).filter(|(ours, theirs)| ours != theirs)
    }

    /// Takes over all that a member knows now; returns whether all records were compared.
    pub(super) async fn hear(
        self: &Arc<Self>,
        node: NodeId,
        place: &mut FeedPosition,
        compare: Compare,
    ) -> Option<bool> {
        let asked_ms = self.parts.clock.boottime_ms();
        let mut compared = false;
        loop {
            let question = Question::News { feed: place.feed, after: place.after };
            let began_ms = self.parts.clock.boottime_ms();
            let RegisterReply::News { feed, upto, changed, clocks } =
                self.ask(node, &question).await?
            else {
                return None;
            };
            self.hear_clocks(node, &clocks, began_ms);
            let Some(changed) = changed else {
                // Later changes follow that position in the feed; comparing finds all earlier ones.
                self.compare_with(node, compare).await?;
                compared = true;
                *place = FeedPosition { feed, after: upto };
                continue;
            };
            let is_all = changed.is_empty();
            let wanted = self.lacking(changed);
            self.pull(node, wanted).await?;
            *place = FeedPosition { feed, after: upto };
            if is_all {
                break;
            }
        }
        if compare != Compare::IfNeeded && !compared {
            self.compare_with(node, compare).await?;
            compared = true;
        }
        self.has_heard(node, asked_ms);
        Some(compared)
    }

    /// A member has told the time after it was asked at `began_ms`, on the boottime clock.
    fn hear_clocks(&self, teller: NodeId, clocks: &[(NodeId, u64)], began_ms: u64) {
        let clock = &self.parts.clock;
        let read_at = began_ms..=clock.boottime_ms();
        for (member, wall_ms) in clocks.iter().filter(|(member, _)| *member != self.parts.node) {
            match *member == teller {
                true => clock.hear(*member, *wall_ms, &read_at),
                false => clock.hear_of(*member, *wall_ms, &read_at),
            }
        }
        // One of them may have left while it was asked.
        clock.keep(&self.parts.layouts.others());
    }

    /// Compares all records by digest and takes over what is newer there.
    async fn compare_with(self: &Arc<Self>, node: NodeId, compare: Compare) -> Option<()> {
        let RegisterReply::Digests(theirs) = self.ask(node, &Question::Digests).await? else {
            return None;
        };
        let ours = self.parts.catalog.digests();
        // Each node begins with another bucket: what was pulled from one is not pulled from the next.
        let first = node.0.to_le_bytes()[0];
        for bucket in (0..=u8::MAX).map(|step| first.wrapping_add(step)) {
            if ours.get(usize::from(bucket)) == theirs.get(usize::from(bucket)) {
                continue;
            }
            let RegisterReply::Versions(versions) =
                self.ask(node, &Question::Versions(bucket)).await?
            else {
                return None;
            };
            if compare == Compare::AndForget {
                self.free_forgotten(bucket, &versions).await?;
            }
            let wanted = self.lacking(versions);
            self.pull(node, wanted).await?;
        }
        Some(())
    }

    /// Asks the homes about all names in a bucket that are known here, but not to a member.
    async fn free_forgotten(self: &Arc<Self>, bucket: u8, known: &[Version]) -> Option<()> {
        let known: BTreeSet<&RecordKey> = known.iter().map(|(key, _)| key).collect();
        for (key, _) in self.parts.catalog.versions(bucket) {
            // Homes of which most are lost and given up cannot answer.
            if !known.contains(&key) && self.may_decide(&key) {
                self.confirm(&key).await.ok()?;
            }
        }
        Some(())
    }

    /// The names of the reported records that are newer than those here.
    fn lacking(&self, told: Vec<Version>) -> Vec<RecordKey> {
        let is_newer = |(key, version): &Version| {
            self.parts.catalog.get(key).map_or(0, |held| held.version) < *version
        };
        let newer: BTreeSet<RecordKey> =
            told.into_iter().filter(is_newer).map(|(key, _)| key).collect();
        newer.into_iter().collect()
    }

    async fn pull(self: &Arc<Self>, node: NodeId, mut wanted: Vec<RecordKey>) -> Option<()> {
        while !wanted.is_empty() {
            let some: Vec<RecordKey> = wanted.iter().take(PULL_RECORDS_MAX).cloned().collect();
            let RegisterReply::Records(records) =
                self.ask(node, &Question::Pull(some.clone())).await?
            else {
                return None;
            };
            let got: BTreeSet<&RecordKey> = records.iter().map(|(key, _)| key).collect();
            match got.iter().next_back() {
                // The answer has the order of the question: names left out before its last are forgotten.
                Some(last) => wanted.retain(|key| key > *last),
                None => wanted.retain(|key| !some.contains(key)),
            }
            let now_ms = self.parts.clock.wall_ms();
            // A record that is known here is replaced whatever this node's wall clock says: even if the
            // clock is wrong for a while, the end of a session must not be missed.
            let is_wanted = |(key, record): &Named| {
                !is_long_over(record, now_ms) || self.parts.catalog.get(key).is_some()
            };
            let records: Vec<Named> = records.into_iter().filter(is_wanted).collect();
            metrics::counter!("tertulia_records_pulled_total").increment(records.len() as u64);
            self.learn_told(records).await.ok()?;
        }
        Some(())
    }
}

#[cfg(test)]
mod tests;
