//! Moves messages between two queues with the same owner.
//!
//! A moved message keeps its sender. It must therefore not reach another owner, whose consumers
//! would assume that the sender had addressed it to them.

use super::Messaging;
use super::browse::saturating_i64;
use super::redrive::{PAGE_SIZE, RedriveReport, Selection};
use super::reschedule::{Skips, copy_for_move};
use super::sources::{Source, SourceInfo};
use crate::{BrokerError, BrokerResult, Caller};
use tertulia_base::boxed;
use tertulia_base::limits::{OPERATION_TIMEOUT, REDRIVE_BATCH_MAX};
use tertulia_protocol::admission::Ingress;
use tertulia_protocol::record::{DeletionState, Permission};
use tertulia_replication::operations::admin::browse::{BrowseOptions, MessageSnapshot};
use tertulia_replication::operations::send::NewMessage;
use tokio::time::Instant;

/// The code of the field violation which reports that the target queue of a move does not exist.
pub const TARGET_NOT_FOUND: &str = "not-found";

/// The source and target queue of a move.
pub(super) struct Route {
    from: SourceInfo,
    pub(super) to: SourceInfo,
    /// The maximum message size of `to`.
    message_bytes_max: usize,
}

impl Route {
    /// Builds the message to store in the target queue, with the remaining delay and time to live.
    /// Returns `None` if the target would reject it.
    fn prepare_copy(&self, snapshot: &MessageSnapshot) -> Option<NewMessage> {
        let delay_ms = snapshot.due_in_ms.unwrap_or(0);
        if snapshot.content.size() > self.message_bytes_max || delay_ms > self.to.retention_ms {
            return None;
        }
        let has_ttl = snapshot.header.ttl_ms > 0 && !snapshot.was_dead_lettered;
        let ttl_ms = if has_ttl { snapshot.expires_in_ms.max(1) } else { 0 };
        Some(NewMessage { delay_ms, ttl_ms, ..copy_for_move(&self.from, snapshot, &self.to) })
    }
}

impl Messaging {
    /// Moves messages to another queue, where they get new ids and a failure count of 0.
    ///
    /// # Errors
    /// `Invalid`, `QueueNotFound`, `Forbidden`, `MessageNotFound`, `Overloaded`,
    /// `NotEnoughReplicas`, and the errors of a send.
    #[boxed]
    pub async fn move_messages(
        &self,
        caller: &Caller,
        (from, to): (&str, &str),
        selection: Selection,
    ) -> BrokerResult<RedriveReport> {
        caller.audit_attempt(&format!("to={}", crate::audit::safe_name(to)));
        let route = &self.resolve_route(caller, from, to).await?;
        let mut report = RedriveReport::default();
        let result = match selection {
            Selection::Oldest(max) => {
                let max = usize::try_from(max).unwrap_or(0).clamp(1, REDRIVE_BATCH_MAX);
                self.move_oldest(caller, route, max, &mut report).await
            }
            Selection::Ids(ids) => self.move_by_ids(caller, from, route, &ids, &mut report).await,
        };
        report.finalize(result)?;
        caller.audit("move", ("queue", from), &format!("to={to} messages={}", report.moved));
        Ok(report)
    }

    /// Resolves the queue that messages are moved out of.
    pub(super) async fn resolve_move_source(
        &self,
        caller: &Caller,
        queue: &str,
    ) -> BrokerResult<SourceInfo> {
        self.resolve_source(caller, Source::Queue(queue), Permission::Manage).await?;
        // Also require the receive permission. Otherwise the caller could read the messages by
        // moving them to a queue that it can receive from.
        self.resolve_source(caller, Source::Queue(queue), Permission::Receive).await
    }

    pub(super) async fn resolve_route(
        &self,
        caller: &Caller,
        from: &str,
        to: &str,
    ) -> BrokerResult<Route> {
        let invalid_target = |code, reason: &str| {
            let message =
                format!("target queue `{to}` {reason}; choose another queue of the same owner");
            BrokerError::invalid("to", code, message)
        };
        let missing_target = || invalid_target(TARGET_NOT_FOUND, "does not exist");
        let from = self.resolve_move_source(caller, from).await?;
        let to = match self.resolve_source(caller, Source::Queue(to), Permission::Send).await {
            Err(BrokerError::QueueNotFound) => return Err(missing_target()),
            other => other?,
        };
        let record = self.catalog.stream_by_generation(to.stream.generation);
        let queue =
            record.as_ref().and_then(|(_, record)| record.queue()).ok_or_else(missing_target)?;
        if to.owner != from.owner {
            return Err(invalid_target("invalid", "has a different owner"));
        }
        if to.stream.generation == from.stream.generation {
            return Err(invalid_target("invalid", "is the source queue"));
        }
        if queue.deletion != DeletionState::NotRequested {
            return Err(BrokerError::Draining);
        }
        let message_bytes_max =
            Ingress::Move.policy().message_bytes_max(queue.config.max_message_bytes);
        Ok(Route { from, to, message_bytes_max })
    }

    async fn move_oldest(
        &self,
        caller: &Caller,
        route: &Route,
        max: usize,
        report: &mut RedriveReport,
    ) -> BrokerResult<()> {
        // Reserve half of the time for the last page and the response.
        let from = route.from.clone();
        let deadline = Instant::now() + OPERATION_TIMEOUT / 2;
        let mut after = None;
        let mut skips = Skips::default();
        while (report.moved as usize) < max && Instant::now() < deadline {
            let limit = PAGE_SIZE.min(max - report.moved as usize);
            let options = BrowseOptions {
                state: None,
                only_dead_letters: false,
                after,
                limit,
                bytes_max: self.memory.page_bytes_max(),
            };
            let query = self.operations.browser.browse(
                &from.stream,
                from.reader,
                options,
                from.retention_ms,
            );
            let page = self.translate_result(&from.address, query.await).await?;
            self.move_snapshots(caller, route, &page.items, &mut skips, report).await?;
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
        if report.moved == 0 {
            return Err(BrokerError::Overloaded {
                reason: "the move timed out without finding a movable message: the oldest are leased, \
                         exceed the target queue's max_message_bytes or retention_seconds, or \
                         follow a skipped message in their group; retry later, raise the \
                         target's limits, or select other messages with message_ids",
            });
        }
        let stats_query = self.operations.counter.stats(&from.stream, from.reader);
        let stats = self.translate_result(&from.address, stats_query.await).await?.stats;
        let total = saturating_i64(stats.depth.total());
        // Only a call that reaches the end of the queue may report 0. Do not subtract the skipped
        // messages: those that were acknowledged meanwhile are already missing from the total.
        report.remaining = total.max(1);
        Ok(())
    }

    async fn move_by_ids(
        &self,
        caller: &Caller,
        queue: &str,
        route: &Route,
        ids: &[String],
        report: &mut RedriveReport,
    ) -> BrokerResult<()> {
        let mut skips = Skips::default();
        for id in self.sort_oldest_first(caller, Source::Queue(queue), ids).await? {
            let (from, id) =
                self.resolve_message(caller, Source::Queue(queue), Permission::Manage, id).await?;
            if from.stream.generation != route.from.stream.generation {
                return Err(BrokerError::MessageNotFound);
            }
            let lookup =
                self.operations.browser.find(&from.stream, from.reader, id, from.retention_ms);
            match self.translate_result(&from.address, lookup.await).await? {
                Some(snapshot) => {
                    self.move_snapshots(caller, route, &[snapshot], &mut skips, report).await?
                }
                None => report.skipped += 1,
            }
        }
        Ok(())
    }

    pub(super) async fn move_snapshots(
        &self,
        caller: &Caller,
        route: &Route,
        snapshots: &[MessageSnapshot],
        skips: &mut Skips,
        report: &mut RedriveReport,
    ) -> BrokerResult<()> {
        let _memory =
            self.reserve_memory(caller, snapshots.iter().map(|snapshot| &snapshot.content))?;
        let to = &route.to;
        let items =
            snapshots.iter().map(|snapshot| (snapshot, to, route.prepare_copy(snapshot))).collect();
        self.move_batch(&route.from, items, Ingress::Move, skips, report).await
    }
}
