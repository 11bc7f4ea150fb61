//! Moving messages from one queue into another of the same owner, by the steps of `requeue`.
//!
//! A message keeps its sender. So it must not cross to another owner, whose consumers would take it for a message that
//! the sender sent to them.

use super::Messaging;
use super::browse::whole;
use super::redrive::{Letters, PAGE, RedriveReport};
use super::requeue::successor;
use super::sources::{Reading, Source};
use crate::{BrokerResult, Caller, Refusal};
use std::collections::BTreeSet;
use tertulia_base::limits::{OPERATION_TIME, REDRIVE_BATCH_MAX};
use tertulia_protocol::record::{Ending, Right};
use tertulia_replication::operations::browse::{Browse, Seen};
use tertulia_replication::operations::send::Outgoing;
use tokio::time::Instant;

/// The two queues of a move.
struct Route {
    from: Reading,
    to: Reading,
    /// Bytes of the largest message that `to` takes.
    message_bytes_max: usize,
    /// Groups of which a message stays. Their later messages stay too, or they would overtake it.
    held_groups: BTreeSet<String>,
}

impl Route {
    /// The message that takes the place of `seen`, with what is left of its delay and its time to live. `None`: it
    /// stays, because the other queue would refuse it.
    fn successor(&self, seen: &Seen) -> Option<Outgoing> {
        let delay_ms = seen.due_in_ms.unwrap_or(0);
        if seen.content.size() > self.message_bytes_max || delay_ms > self.to.retention_ms {
            return None;
        }
        let has_ttl = seen.header.ttl_ms > 0 && !seen.has_died;
        let ttl_ms = if has_ttl { seen.expires_in_ms.max(1) } else { 0 };
        Some(Outgoing { delay_ms, ttl_ms, ..successor(&self.from, seen, &self.to) })
    }
}

impl Messaging {
    /// Moves messages of a queue into another one, where they get new ids and have never failed.
    ///
    /// # Errors
    /// `Invalid`, `QueueNotFound`, `Forbidden`, `MessageNotFound`, `Overloaded`, `NotEnoughReplicas`, those of a send.
    pub async fn move_messages(
        &self,
        by: &Caller,
        (from, to): (&str, &str),
        chosen: Letters,
    ) -> BrokerResult<RedriveReport> {
        let route = &mut self.route(by, from, to).await?;
        let mut done = RedriveReport::default();
        let ended = match chosen {
            Letters::Oldest(max) => {
                let max = usize::try_from(max).unwrap_or(0).clamp(1, REDRIVE_BATCH_MAX);
                self.move_oldest(by, route, max, &mut done).await
            }
            Letters::Named(ids) => self.move_named(by, from, route, &ids, &mut done).await,
        };
        done.conclude(ended)?;
        by.note("move", ("queue", from), &format!("to={to} messages={}", done.moved));
        Ok(done)
    }

    async fn route(&self, by: &Caller, from: &str, to: &str) -> BrokerResult<Route> {
        let unfit =
            || Refusal::invalid("to", "unfit", "it must name another queue of the same owner");
        self.reading(by, Source::Queue(from), Right::Manage).await?;
        // The caller may be able to read the messages in the other queue.
        let from = self.reading(by, Source::Queue(from), Right::Receive).await?;
        let to = match self.reading(by, Source::Queue(to), Right::Send).await {
            Err(Refusal::QueueNotFound) => return Err(unfit()),
            other => other?,
        };
        let record = self.catalog.stream_by_generation(to.stream.generation);
        let queue = record.as_ref().and_then(|(_, record)| record.queue()).ok_or_else(unfit)?;
        if to.owner != from.owner || to.stream.generation == from.stream.generation {
            return Err(unfit());
        }
        if queue.ending != Ending::No {
            return Err(Refusal::Draining);
        }
        let message_bytes_max = usize::try_from(queue.config.max_message_bytes).unwrap_or(0);
        Ok(Route { from, to, message_bytes_max, held_groups: BTreeSet::new() })
    }

    async fn move_oldest(
        &self,
        by: &Caller,
        route: &mut Route,
        max: usize,
        done: &mut RedriveReport,
    ) -> BrokerResult<()> {
        // Half of the time is left for the last page, and for the answer.
        let (from, ends) = (route.from.clone(), Instant::now() + OPERATION_TIME / 2);
        let mut after = None;
        while (done.moved as usize) < max && Instant::now() < ends {
            let limit = PAGE.min(max - done.moved as usize);
            let browse = Browse {
                state: None,
                only_dead_letters: false,
                after,
                limit,
                bytes_max: self.memory.page_bytes_max(),
            };
            let looking =
                self.operations.browse(&from.stream, from.reader, browse, from.retention_ms);
            let page = self.or_refusal(&from.address, looking.await).await?;
            self.move_seen(by, route, &page.items, done).await?;
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
        if done.moved == 0 {
            return Err(Refusal::Overloaded {
                why: "too many of the first messages have to stay: name others by id",
            });
        }
        let counting = self.operations.stats(&from.stream, from.reader);
        let stats = self.or_refusal(&from.address, counting.await).await?.stats;
        let left = whole(stats.ready + stats.leased + stats.delayed + stats.dead);
        done.remaining = (left - done.skipped).max(0);
        Ok(())
    }

    async fn move_named(
        &self,
        by: &Caller,
        queue: &str,
        route: &mut Route,
        ids: &[String],
        done: &mut RedriveReport,
    ) -> BrokerResult<()> {
        for id in self.oldest_first(by, Source::Queue(queue), ids).await? {
            let (from, id) = self.reading_with(by, Source::Queue(queue), Right::Manage, id).await?;
            if from.stream.generation != route.from.stream.generation {
                return Err(Refusal::MessageNotFound);
            }
            let finding = self.operations.find(&from.stream, from.reader, id, from.retention_ms);
            match self.or_refusal(&from.address, finding.await).await? {
                Some(seen) => self.move_seen(by, route, &[seen], done).await?,
                None => done.skipped += 1,
            }
        }
        Ok(())
    }

    async fn move_seen(
        &self,
        by: &Caller,
        route: &mut Route,
        all: &[Seen],
        done: &mut RedriveReport,
    ) -> BrokerResult<()> {
        let _memory = self.charge(by, all.iter().map(|seen| &seen.content))?;
        let to = &route.to;
        let all = all.iter().map(|seen| (seen, to, route.successor(seen))).collect();
        self.requeue_all(&route.from, all, &mut route.held_groups, done).await
    }
}
