//! Redrive: dead letters go back to where they died. Those that are still there become ready again; those that
//! a link has moved into a dead-letter queue are moved back.

use super::Messaging;
use super::browse::whole;
use super::requeue::successor;
use super::sources::{Reading, Source};
use super::stats::QueueStats;
use crate::{BrokerResult, Caller, Outcome, Refusal};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::limits::{OPERATION_TIME, REDRIVE_BATCH_MAX};
use tertulia_protocol::record::{Ending, Right};
use tertulia_protocol::stream::{MessageId, Standing};
use tertulia_replication::operations::browse::{Browse, Seen};
use tertulia_replication::operations::send::Outgoing;
use tertulia_replication::operations::settle::Settled;
use tokio::time::Instant;

/// Messages of a dead-letter queue that are read and moved at once.
pub(super) const PAGE: usize = 100;

/// Which dead letters go back.
#[derive(Clone, Debug)]
pub enum Letters {
    /// The oldest, so many at most.
    Oldest(i32),
    /// Those with these ids.
    Named(Vec<String>),
}

/// What a redrive did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RedriveReport {
    /// Messages that are ready again.
    pub moved: i64,
    /// Dead letters that a further redrive may bring back.
    pub remaining: i64,
    /// Messages that were looked at and stay: named ones that never died, leased letters, and those whose
    /// origin takes none.
    pub skipped: i64,
}

impl RedriveReport {
    /// Decides whether a call that ended so is a success.
    pub(super) fn conclude(&mut self, ended: BrokerResult<()>) -> BrokerResult<()> {
        match ended {
            Err(refusal) if self.moved == 0 => return Err(refusal),
            // The next call meets the obstacle first, and tells of it.
            Err(_) => self.remaining = self.remaining.max(1),
            // No majority confirmed any of them. An error stops clients that repeat the call until none
            // remains.
            Ok(()) if self.moved == 0 && self.remaining > 0 => {
                return Err(Refusal::NotEnoughReplicas { outcome: Outcome::Unknown });
            }
            Ok(()) => {}
        }
        Ok(())
    }
}

impl Messaging {
    /// Brings dead letters back to the queue or subscription in which they died.
    ///
    /// # Errors
    /// `QueueNotFound`, `Forbidden`, `MessageNotFound`, `Overloaded`, `NotEnoughReplicas`, those of a send.
    pub async fn redrive(
        &self,
        by: &Caller,
        source: Source<'_>,
        letters: Letters,
    ) -> BrokerResult<RedriveReport> {
        let reading = self.reading(by, source, Right::Manage).await?;
        let mut done = RedriveReport::default();
        let ended = match letters {
            Letters::Oldest(max) => {
                let max = usize::try_from(max).unwrap_or(0).clamp(1, REDRIVE_BATCH_MAX);
                self.redrive_oldest(by, &reading, max, &mut done).await
            }
            Letters::Named(ids) => self.redrive_named(by, source, &ids, &mut done).await,
        };
        done.conclude(ended)?;
        let detail = format!("messages={}", done.moved);
        by.note("redrive", (reading.address.kind(), &reading.address.to_string()), &detail);
        Ok(done)
    }

    async fn redrive_oldest(
        &self,
        by: &Caller,
        from: &Reading,
        max: usize,
        done: &mut RedriveReport,
    ) -> BrokerResult<()> {
        // Letters first: one that has died here once more is on its way only once.
        let is_whole = self.send_oldest_back(by, from, max, done).await;
        let room = max.saturating_sub(done.moved as usize);
        if room > 0 && is_whole.is_ok() {
            let redriving = self.operations.redrive(&from.stream, from.reader, room);
            let in_place = self.or_refusal(&from.address, redriving.await).await?;
            done.moved += whole(in_place.moved);
            done.remaining = whole(in_place.remaining);
        }
        if room == 0 || is_whole != Ok(true) {
            let counting = self.operations.stats(&from.stream, from.reader);
            let counted = self.or_refusal(&from.address, counting.await).await?;
            let QueueStats { ready, delayed, leased, dead, .. } = self.shown(counted, &from.stream);
            let letters = (ready + delayed + leased - done.skipped).max(0);
            done.remaining = if is_whole == Ok(true) { dead } else { (dead + letters).max(1) };
        }
        is_whole.map(drop)
    }

    /// Moves up to `max` letters out of a dead-letter queue. Returns whether all of its letters were looked at.
    async fn send_oldest_back(
        &self,
        by: &Caller,
        from: &Reading,
        max: usize,
        done: &mut RedriveReport,
    ) -> BrokerResult<bool> {
        // Half of the time is left for the last page, and for the answer.
        let ends = Instant::now() + OPERATION_TIME / 2;
        let mut browse = Browse {
            state: None,
            only_dead_letters: true,
            after: None,
            limit: PAGE,
            bytes_max: self.memory.page_bytes_max(),
        };
        let mut held_groups = BTreeSet::new();
        while from.is_queue() {
            let looking =
                self.operations.browse(&from.stream, from.reader, browse, from.retention_ms);
            let mut page = self.or_refusal(&from.address, looking.await).await?;

            page.items.retain(|seen| seen.content.died.is_some());
            let _memory = self.charge(by, page.items.iter().map(|seen| &seen.content))?;
            let is_whole =
                self.send_back(by, from, &page.items, (max, &mut held_groups), done).await?;
            if !is_whole || (page.next.is_some() && Instant::now() >= ends) {
                return Ok(false);
            }
            let Some(next) = page.next else { break };
            browse.after = Some(next);
        }
        Ok(true)
    }

    /// Sorts message ids into the order of their queue, so that moving them keeps the order of each group.
    pub(super) async fn oldest_first<'a>(
        &self,
        by: &Caller,
        source: Source<'_>,
        ids: &'a [String],
    ) -> BrokerResult<Vec<&'a String>> {
        let mut placed = Vec::with_capacity(ids.len());
        for text in ids {
            let (from, id) = self.reading_with(by, source, Right::Manage, text).await?;
            let place = match id {
                MessageId::At(place) => Some(place),
                // Only these ids do not contain their place. The payload is not kept: all of them may not fit.
                MessageId::Keyed(_) => {
                    let finding =
                        self.operations.find(&from.stream, from.reader, id, from.retention_ms);
                    self.or_refusal(&from.address, finding.await).await?.map(|seen| seen.place)
                }
            };
            placed.push((place, text));
        }
        placed.sort();
        Ok(placed.into_iter().map(|(_, text)| text).collect())
    }

    async fn redrive_named(
        &self,
        by: &Caller,
        source: Source<'_>,
        ids: &[String],
        done: &mut RedriveReport,
    ) -> BrokerResult<()> {
        let mut held_groups = BTreeSet::new();
        for id in self.oldest_first(by, source, ids).await? {
            let (from, id) = self.reading_with(by, source, Right::Manage, id).await?;
            let finding = self.operations.find(&from.stream, from.reader, id, from.retention_ms);
            match self.or_refusal(&from.address, finding.await).await? {
                Some(seen) if seen.content.died.is_some() && from.is_queue() => {
                    self.send_back(by, &from, &[seen], (usize::MAX, &mut held_groups), done)
                        .await?;
                }
                Some(seen) if seen.death.is_some() => {
                    let group = seen.content.group;
                    let is_held = group.as_ref().is_some_and(|it| held_groups.contains(it));
                    let settled = match seen.standing == Standing::Dead && !is_held {
                        true => {
                            self.operations.redrive_at(&from.stream, from.reader, seen.place).await
                        }
                        false => Settled::Lost,
                    };
                    match settled {
                        Settled::Done => done.moved += 1,
                        Settled::Lost => done.skipped += 1,
                        Settled::Refused(_) | Settled::Unknown => done.remaining += 1,
                    }
                    held_groups.extend(group.filter(|_| settled != Settled::Done));
                }
                _ => done.skipped += 1,
            }
        }
        Ok(())
    }

    /// Moves messages of a dead-letter queue back to where they died, until `done` counts `max` moved ones. Returns
    /// whether all of them were looked at.
    async fn send_back(
        &self,
        by: &Caller,
        from: &Reading,
        mut messages: &[Seen],
        (max, held_groups): (usize, &mut BTreeSet<String>),
        done: &mut RedriveReport,
    ) -> BrokerResult<bool> {
        let mut origins: BTreeMap<&str, Option<Reading>> = BTreeMap::new();
        for died in messages.iter().filter_map(|seen| seen.content.died.as_ref()) {
            if !origins.contains_key(died.place.as_str()) {
                origins.insert(&died.place, self.origin(by, from, &died.place).await?);
            }
        }
        let origin = |seen: &Seen| origins[seen.content.died.as_ref()?.place.as_str()].as_ref();
        // In batches: a letter that turns out to stay, as when another redrive has it, leaves room for the next one.
        loop {
            let can_go = |at: &usize| {
                messages[*at].standing != Standing::Leased && origin(&messages[*at]).is_some()
            };
            let room = max.saturating_sub(done.moved as usize);
            let end = (0..messages.len()).filter(can_go).nth(room).unwrap_or(messages.len());
            if end == 0 {
                return Ok(messages.is_empty());
            }
            let (batch, rest) = messages.split_at(end);
            let mut going = Vec::new();
            for seen in batch {
                // A letter without a way back would hold up its group forever, so it holds up nothing.
                let Some(to) = origin(seen) else {
                    done.skipped += 1;
                    continue;
                };
                let only_for = (!to.is_queue()).then_some(to.reader);
                going.push((seen, to, Some(Outgoing { only_for, ..successor(from, seen, to) })));
            }
            self.requeue_all(from, going, held_groups, done).await?;
            messages = rest;
        }
    }

    /// The queue or subscription in which a message of the dead-letter queue `from` died; `None`: it is gone,
    /// drains, has another owner by now, or the caller may not send there.
    async fn origin(
        &self,
        by: &Caller,
        from: &Reading,
        place: &str,
    ) -> BrokerResult<Option<Reading>> {
        let (source, right) = match place.split_once('/') {
            Some((topic, name)) => (Source::Subscription { topic, name }, Right::Manage),
            None => (Source::Queue(place), Right::Send),
        };
        let origin = match self.reading(by, source, right).await {
            Ok(origin) => origin,
            Err(refusal @ (Refusal::NotEnoughReplicas { .. } | Refusal::Overloaded { .. })) => {
                return Err(refusal);
            }
            Err(_) => return Ok(None),
        };
        let record = self.catalog.stream_by_generation(origin.stream.generation);
        let drains = record
            .is_some_and(|(_, it)| it.queue().is_some_and(|queue| queue.ending != Ending::No));
        Ok((origin.owner == from.owner && !origin.is_suspended && !drains).then_some(origin))
    }
}

#[cfg(test)]
mod tests;
