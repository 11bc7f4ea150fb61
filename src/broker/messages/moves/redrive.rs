//! Redrive returns dead letters to their original queue or subscription. Dead letters that never
//! left it become ready again, and those in a dead-letter queue are moved back.

use super::{Moves, PAGE_SIZE, RedriveReport, Selection, Skips, copy_for_move};
use crate::messages::sources::{Source, SourceInfo};
use crate::messages::{reserve_memory, saturating_i64};
use crate::{BrokerError, BrokerResult, Caller, effects};
use std::collections::BTreeMap;
use tertulia_base::boxed;
use tertulia_base::limits::{OPERATION_TIMEOUT, REDRIVE_BATCH_MAX};
use tertulia_protocol::admission::Ingress;
use tertulia_protocol::record::{DeletionState, Permission};
use tertulia_protocol::stream::MessageState;
use tertulia_replication::operations::admin::browse::{BrowseOptions, MessageSnapshot};
use tertulia_replication::operations::send::NewMessage;
use tertulia_replication::operations::settle::SettleOutcome;
use tokio::time::Instant;

impl Moves {
    /// Returns dead letters to the queue or subscription in which they were dead-lettered.
    ///
    /// # Errors
    /// `QueueNotFound`, `Forbidden`, `MessageNotFound`, `Overloaded`, `NotEnoughReplicas`, and the
    /// errors of a send.
    #[boxed]
    pub async fn redrive(
        &self,
        caller: &Caller,
        source: Source<'_>,
        selection: Selection,
    ) -> BrokerResult<RedriveReport> {
        let info = self.sources.resolve_source(caller, source, Permission::Manage).await?;
        let mut report = RedriveReport::default();
        let result = match selection {
            Selection::Oldest(max) => {
                let max = usize::try_from(max).unwrap_or(0).clamp(1, REDRIVE_BATCH_MAX);
                self.redrive_oldest(caller, &info, max, &mut report).await
            }
            Selection::Ids(ids) => self.redrive_by_ids(caller, source, &ids, &mut report).await,
        };
        report.finalize(result)?;
        self.wake_link(&info);
        let detail = format!("messages={}", report.moved);
        caller.audit("redrive", info.address.kind(), &info.address.to_string(), &detail);
        Ok(report)
    }

    async fn redrive_oldest(
        &self,
        caller: &Caller,
        from: &SourceInfo,
        max: usize,
        report: &mut RedriveReport,
    ) -> BrokerResult<()> {
        // Move the dead letters from other sources first. A message that was dead-lettered again in
        // this queue then goes straight back to its origin, and is not redriven twice.
        let scan_result = self.move_oldest_to_origin(caller, from, max, report).await;
        let moves_left = max.saturating_sub(report.moved as usize);
        // Even with no moves left, only a majority can confirm that nothing remains
        // [RedrivesRequireMajority].
        if scan_result.is_ok() {
            let request = self.redriver.redrive(&from.stream, from.reader, moves_left);
            let in_place = self.errors.translate_result(&from.address, request.await).await?;
            // The dead letters that remain include those whose redrive has an unknown outcome.
            if in_place.moved > 0 || in_place.remaining > 0 {
                effects::record_write();
            }
            report.moved += saturating_i64(in_place.moved);
            report.remaining = saturating_i64(in_place.remaining);
        }
        if scan_result != Ok(true) {
            let stats_query = self.counter.stats(&from.stream, from.reader);
            let stats = self.errors.translate_result(&from.address, stats_query.await).await?;
            // Do not subtract the skipped messages, which may have been acknowledged meanwhile.
            report.remaining = saturating_i64(stats.stats.depth.total().max(1));
        }
        scan_result.map(drop)
    }

    /// Moves up to `max` messages out of a dead-letter queue. Returns whether all its dead letters
    /// were examined.
    async fn move_oldest_to_origin(
        &self,
        caller: &Caller,
        from: &SourceInfo,
        max: usize,
        report: &mut RedriveReport,
    ) -> BrokerResult<bool> {
        // Reserve half of the time for the last page and the response.
        let deadline = Instant::now() + OPERATION_TIMEOUT / 2;
        let mut options = BrowseOptions {
            state: None,
            only_dead_letters: true,
            after: None,
            limit: PAGE_SIZE,
            bytes_max: self.memory.page_bytes_max(),
        };
        let mut skips = Skips::default();
        while from.is_queue() {
            let query = self.browser.browse(&from.stream, from.reader, options, from.retention_ms);
            let mut page = self.errors.translate_result(&from.address, query.await).await?;

            page.items.retain(|snapshot| snapshot.content.dead_letter.is_some());
            let _memory = reserve_memory(
                &self.memory,
                caller,
                page.items.iter().map(|snapshot| &snapshot.content),
            )?;
            let is_complete =
                self.move_to_origin(caller, from, &page.items, max, &mut skips, report).await?;
            if !is_complete || (page.next.is_some() && Instant::now() >= deadline) {
                return Ok(false);
            }
            let Some(next) = page.next else { break };
            options.after = Some(next);
        }
        Ok(true)
    }

    async fn redrive_by_ids(
        &self,
        caller: &Caller,
        source: Source<'_>,
        ids: &[String],
        report: &mut RedriveReport,
    ) -> BrokerResult<()> {
        let mut skips = Skips::default();
        for id in self.sort_oldest_first(caller, source, ids).await? {
            let (from, id) =
                self.sources.resolve_message(caller, source, Permission::Manage, id).await?;
            let lookup = self.browser.find(&from.stream, from.reader, id, from.retention_ms);

            match self.errors.translate_result(&from.address, lookup.await).await? {
                Some(snapshot) if snapshot.content.dead_letter.is_some() && from.is_queue() => {
                    self.move_to_origin(caller, &from, &[snapshot], usize::MAX, &mut skips, report)
                        .await?;
                }
                // An earlier attempt may have redriven the message on only one replica
                // [RedrivesRequireMajority].
                Some(snapshot) if snapshot.was_dead_lettered => {
                    let group = snapshot.content.group;
                    let is_dead = snapshot.dead_letter.is_some();
                    let is_blocked = group.as_ref().is_some_and(|it| skips.groups.contains(it));
                    let outcome = match snapshot.state != MessageState::Leased && !is_blocked {
                        true => {
                            self.redriver
                                .redrive_at(&from.stream, from.reader, snapshot.position, is_dead)
                                .await
                        }
                        false => SettleOutcome::Lost,
                    };

                    if outcome == SettleOutcome::Unknown {
                        effects::record_write();
                    }
                    match outcome {
                        SettleOutcome::Done => report.moved += 1,
                        SettleOutcome::Lost => report.skipped += 1,
                        SettleOutcome::Rejected(_) | SettleOutcome::Unknown => {
                            report.remaining += 1
                        }
                    }

                    let is_redriven = outcome == SettleOutcome::Done
                        || (outcome == SettleOutcome::Lost && !is_dead);
                    skips.groups.extend(group.filter(|_| !is_redriven));
                }
                _ => report.skipped += 1,
            }
        }
        Ok(())
    }

    /// Moves messages from a dead-letter queue back to their origins until `report.moved` reaches
    /// `max`. Returns whether all messages were examined.
    pub(crate) async fn move_to_origin(
        &self,
        caller: &Caller,
        from: &SourceInfo,
        mut messages: &[MessageSnapshot],
        max: usize,
        skips: &mut Skips,
        report: &mut RedriveReport,
    ) -> BrokerResult<bool> {
        // As with a move, the caller could read the messages in their destination.
        if !messages.is_empty() {
            let name = from.address.to_string();
            self.sources.resolve_source(caller, Source::Queue(&name), Permission::Receive).await?;
        }
        let mut origins: BTreeMap<&str, Option<SourceInfo>> = BTreeMap::new();
        for dead_letter in
            messages.iter().filter_map(|snapshot| snapshot.content.dead_letter.as_ref())
        {
            if !origins.contains_key(dead_letter.source.as_str()) {
                origins.insert(
                    &dead_letter.source,
                    self.resolve_origin(caller, from, &dead_letter.source).await?,
                );
            }
        }
        let origin_for = |snapshot: &MessageSnapshot| {
            origins[snapshot.content.dead_letter.as_ref()?.source.as_str()].as_ref()
        };
        // A skipped message (such as one leased by another redrive) does not count toward `max`, so
        // more than one batch may be needed.
        loop {
            let is_movable = |index: &usize| {
                messages[*index].state != MessageState::Leased
                    && origin_for(&messages[*index]).is_some()
            };
            let moves_left = max.saturating_sub(report.moved as usize);
            let end =
                (0..messages.len()).filter(is_movable).nth(moves_left).unwrap_or(messages.len());
            if end == 0 {
                return Ok(messages.is_empty());
            }
            let (batch, rest) = messages.split_at(end);
            let mut moves = Vec::new();
            for snapshot in batch {
                // A dead letter without a usable origin can never be moved, so it must not block
                // its group.
                let Some(to) = origin_for(snapshot) else {
                    report.skipped += 1;
                    continue;
                };
                let only_subscription = (!to.is_queue()).then_some(to.reader);
                moves.push((
                    snapshot,
                    to,
                    Some(NewMessage { only_subscription, ..copy_for_move(from, snapshot, to) }),
                ));
            }
            self.move_batch(from, moves, Ingress::Redrive, skips, report).await?;
            messages = rest;
        }
    }

    /// Resolves the origin of a message in the dead-letter queue `from`. Returns `None` if the
    /// origin is deleted, draining, suspended or owned by another user, or if the caller may not
    /// send to it.
    async fn resolve_origin(
        &self,
        caller: &Caller,
        from: &SourceInfo,
        origin_name: &str,
    ) -> BrokerResult<Option<SourceInfo>> {
        let (source, permission) = match origin_name.split_once('/') {
            Some((topic, name)) => (Source::Subscription { topic, name }, Permission::Manage),
            None => (Source::Queue(origin_name), Permission::Send),
        };
        let origin = match self.sources.resolve_source(caller, source, permission).await {
            Ok(origin) => origin,
            Err(
                error @ (BrokerError::NotEnoughReplicas { .. } | BrokerError::Overloaded { .. }),
            ) => {
                return Err(error);
            }
            Err(error) => {
                caller.origin.audit.deny_for(&error);
                return Ok(None);
            }
        };
        let record = self.catalog.stream_by_generation(origin.stream.generation);
        let is_draining = record.is_some_and(|(_, it)| {
            it.queue().is_some_and(|queue| queue.deletion != DeletionState::NotRequested)
        });
        Ok((origin.owner == from.owner && !origin.is_suspended && !is_draining).then_some(origin))
    }
}

#[cfg(test)]
mod tests;
