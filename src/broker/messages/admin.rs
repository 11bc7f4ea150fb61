//! Reschedules delayed messages. Also contains the code shared by the move and redrive operations.

use super::Messaging;
use super::redrive::RedriveReport;
use super::send::Due;
use super::sources::{Source, SourceInfo};
use crate::{BrokerError, BrokerResult, Caller, Outcome};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_protocol::admission::{AtLimit, Ingress, Load};
use tertulia_protocol::message::envelope::Original;
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::record::Permission;
use tertulia_protocol::stream::MessageState;
use tertulia_replication::operations::admin::browse::MessageSnapshot;
use tertulia_replication::operations::admin::moves::{self, Move, MoveOutcome};
use tertulia_replication::operations::send::{Dedup, NewMessage, Sender};

const UNKNOWN_OUTCOME: BrokerError = BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown };
/// The maximum number of attempts to lease a message that another request has leased.
const RESCHEDULE_ATTEMPTS: u32 = 20;
const RESCHEDULE_BACKOFF_MS_MAX: u64 = 100;

/// A delayed message with its new delivery time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RescheduledMessage {
    /// The message id, which does not change.
    pub id: String,
    /// When the message is due (wall clock, ms).
    pub ready_ms: u64,
}

/// What the messages that a move has skipped so far mean for the rest of it.
#[derive(Default)]
pub(super) struct Skips {
    /// Groups with a skipped message. Their later messages are skipped too, to preserve the order.
    pub(super) groups: BTreeSet<String>,
    /// Whether a message was skipped because of a lease, so that a later attempt may move it.
    pub(super) has_leased: bool,
}

impl Messaging {
    /// Changes the delivery time of a message that is not due yet. The message keeps its id, its
    /// failure count and its position in its group.
    ///
    /// # Errors
    /// `QueueNotFound`, `Forbidden`, `MessageNotFound`, `NotDelayed`, `Invalid`, `Overloaded`,
    /// `NotEnoughReplicas`.
    #[boxed]
    pub async fn reschedule(
        &self,
        caller: &Caller,
        queue: &str,
        id: &str,
        due: Due,
    ) -> BrokerResult<RescheduledMessage> {
        let (info, parsed_id) =
            self.resolve_message(caller, Source::Queue(queue), Permission::Manage, id).await?;
        let SourceInfo { stream, reader, address, retention_ms, .. } = &info;
        for _ in 0..RESCHEDULE_ATTEMPTS {
            let lookup = self.operations.browser.find(stream, *reader, parsed_id, *retention_ms);
            let snapshot = self.translate_result(address, lookup.await).await?;
            let snapshot = snapshot.ok_or(BrokerError::MessageNotFound)?;
            let was_received = snapshot.receive_count > 0;
            // If a never-received message is leased, another request is rescheduling or moving it.
            let is_busy = snapshot.state == MessageState::Leased && !was_received;
            if snapshot.due_in_ms.is_none() && !is_busy {
                return Err(BrokerError::NotDelayed);
            }
            let now_ms = self.clock.wall_ms();
            let delay_ms = new_delay_ms(&snapshot, due, now_ms, *retention_ms)?;
            if delay_ms > 0 {
                self.authorize_delay(caller, Source::Queue(queue)).await?;
            }
            let request = self.operations.mover.reschedule(
                stream,
                snapshot.position,
                now_ms,
                delay_ms,
                was_received,
            );
            match self.translate_result(address, request.await).await? {
                moves::RescheduleOutcome::Done => {
                    caller.audit("reschedule", ("queue", queue), "");
                    return Ok(RescheduledMessage {
                        id: id.to_owned(),
                        ready_ms: now_ms + delay_ms,
                    });
                }
                moves::RescheduleOutcome::Delivered => return Err(BrokerError::NotDelayed),
                moves::RescheduleOutcome::Unknown => return Err(UNKNOWN_OUTCOME),
                moves::RescheduleOutcome::Busy => {}
            }
            tokio::time::sleep(Duration::from_millis(self.rng.below(RESCHEDULE_BACKOFF_MS_MAX)))
                .await;
        }
        Err(BrokerError::Overloaded {
            reason: "another request is moving or rescheduling the message; retry later",
        })
    }

    /// Requires `receive` if delaying a message until it expires would move it to a dead-letter
    /// queue, where the caller may read it.
    pub(super) async fn authorize_delay(
        &self,
        caller: &Caller,
        source: Source<'_>,
    ) -> BrokerResult<()> {
        let Source::Queue(name) = source else { return Ok(()) };
        let config = self.objects.get_queue(caller, name).await?.value.config;
        if config.dead_letter_expired && config.dead_letter_queue.is_some() {
            self.resolve_source(caller, source, Permission::Receive).await?;
        }
        Ok(())
    }

    /// Moves messages from `from` to their targets and counts them in `report`. A message is
    /// skipped if its `NewMessage` is `None`, if it is leased, or if its group is in `skips`.
    /// Skipped messages are added to `skips`, so that later messages do not overtake them.
    pub(super) async fn move_batch(
        &self,
        from: &SourceInfo,
        items: Vec<(&MessageSnapshot, &SourceInfo, Option<NewMessage>)>,
        ingress: Ingress,
        skips: &mut Skips,
        report: &mut RedriveReport,
    ) -> BrokerResult<()> {
        let mut moves = Vec::new();
        let mut targets = Vec::new();
        for (snapshot, to, copy) in items {
            let is_blocked =
                snapshot.content.group.as_ref().is_some_and(|it| skips.groups.contains(it));
            let Some(copy) = copy.filter(|_| !is_blocked && snapshot.state != MessageState::Leased)
            else {
                report.skipped += 1;
                skips.has_leased |= snapshot.state == MessageState::Leased;
                skips.groups.extend(snapshot.content.group.clone());
                continue;
            };
            let sender =
                Sender { id: snapshot.header.sender, name: snapshot.header.sender_name.clone() };
            moves.push(Move {
                position: snapshot.position,
                target: to.stream.clone(),
                sender,
                copy,
                delay_ms_max: (ingress == Ingress::Move).then_some(to.retention_ms),
            });
            targets.push((snapshot, to));
        }
        let destinations: BTreeMap<_, _> =
            targets.iter().map(|(_, to)| ((to.stream.generation, to.reader), *to)).collect();
        for to in destinations.values() {
            self.translate_result(&to.address, self.check_disk_space(ingress, to).await).await?;
        }
        let outcomes = self.operations.mover.move_all(&from.stream, moves).await;
        let outcomes = self.translate_result(&from.address, outcomes).await?;
        self.objects.notify_if_drained(from.stream.generation);
        destinations.values().for_each(|to| self.wake_link(to));
        let mut result = Ok(());
        for ((snapshot, to), outcome) in targets.into_iter().zip(outcomes) {
            match outcome {
                MoveOutcome::Done => report.moved += 1,
                MoveOutcome::Skipped if result.is_ok() => {
                    report.skipped += 1;
                    skips.has_leased = true;
                    skips.groups.extend(snapshot.content.group.clone());
                }
                MoveOutcome::Rejected(error) if result.is_ok() => {
                    result = Err(self.translate_error(&to.address, error).await)
                }
                MoveOutcome::Unknown if result.is_ok() => result = Err(UNKNOWN_OUTCOME),
                _ => {}
            }
        }
        result
    }

    /// Decides whether a batch may enter `to` if its disk is full. The replicas cannot do that,
    /// because they get the messages one by one.
    async fn check_disk_space(
        &self,
        ingress: Ingress,
        to: &SourceInfo,
    ) -> Result<(), ReplicaError> {
        if ingress.policy().disk != AtLimit::Exchange || self.coordinator.has_space_for(&to.stream)
        {
            return Ok(());
        }
        let stats = self.operations.counter.stats(&to.stream, to.reader).await?.stats;
        if Load::from(&stats.depth).is_starved() { Ok(()) } else { Err(ReplicaError::DiskFull) }
    }

    /// Has the messages that were returned to a subscription forwarded, if it is a link.
    pub(super) fn wake_link(&self, source: &SourceInfo) {
        if source.is_link {
            self.coordinator.replica().maintenance_queue().push_published(source.stream.generation);
        }
    }
}

fn new_delay_ms(
    snapshot: &MessageSnapshot,
    due: Due,
    now_ms: u64,
    retention_ms: u64,
) -> BrokerResult<u64> {
    let (field, delay_ms) = match due {
        Due::At(at_ms) => ("deliver_at", at_ms.saturating_sub(now_ms)),
        Due::After(seconds) => ("delay_seconds", u64::try_from(seconds).unwrap_or(0) * 1_000),
        Due::Default => ("delay_seconds", 0),
    };
    if snapshot.was_dead_lettered && delay_ms > 0 {
        let message = "a redriven message cannot be postponed; \
                       set delay_seconds to 0 to deliver it now";
        return Err(BrokerError::invalid(field, "range", message.to_owned()));
    }
    if delay_ms > retention_ms {
        let message = format!(
            "the delay exceeds the queue's retention of {} s; \
             choose an earlier time, or raise retention_seconds",
            retention_ms / 1_000
        );
        return Err(BrokerError::invalid(field, "range", message));
    }
    let ttl_ms = snapshot.expires_in_ms.max(1);
    if snapshot.header.ttl_ms > 0 && ttl_ms <= delay_ms {
        let message = format!(
            "the message expires in {} s, before it would be due; choose an earlier time",
            ttl_ms / 1_000
        );
        return Err(BrokerError::invalid(field, "range", message));
    }
    Ok(delay_ms)
}

/// Builds the message that a move stores in `to`, without a delay or time to live. Its id is
/// derived from the original's, so retrying a failed move stores no duplicate.
pub(super) fn copy_for_move(
    from: &SourceInfo,
    snapshot: &MessageSnapshot,
    to: &SourceInfo,
) -> NewMessage {
    let stream = from.stream.generation;
    let dot = snapshot.position.1;
    let original = Arc::new(Original { stream, reader: from.reader, dot, dead_letter_link: None });
    let dedup = Some(Dedup::Copy(dot.moved_id(stream, to.purges), original));
    let mut copy = NewMessage { dedup, ..NewMessage::new(snapshot.content.clone()) };
    copy.content.first_id = Some(snapshot.content.uuid(stream, dot));
    // Clear the dead-letter details, or a redrive of the target queue would treat the moved message
    // as a dead letter and move it again.
    copy.content.dead_letter = None;
    copy
}
