//! Rescheduling, and the steps that a move and a redrive from a dead-letter queue share.

use super::Messaging;
use super::redrive::RedriveReport;
use super::send::Due;
use super::sources::{Reading, Source};
use crate::{BrokerResult, Caller, Outcome, Refusal};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tertulia_protocol::message::envelope::Original;
use tertulia_protocol::record::Right;
use tertulia_protocol::stream::Standing;
use tertulia_replication::operations::browse::Seen;
use tertulia_replication::operations::moves::{self, Move, Moved};
use tertulia_replication::operations::send::{Dedup, Outgoing, Sender};

const UNKNOWN: Refusal = Refusal::NotEnoughReplicas { outcome: Outcome::Unknown };
/// How often rescheduling tries to lease a message that another request has, and the longest pause in ms.
const RESCHEDULE_TRIES: u32 = 20;
const RESCHEDULE_PAUSE_MS: u64 = 100;

/// A delayed message with its new time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rescheduled {
    /// Its id, which has not changed.
    pub id: String,
    /// When it is due, wall time in ms.
    pub ready_ms: u64,
}

impl Messaging {
    /// Gives another time to a delayed message that was never received. It keeps its id and its place in its group.
    ///
    /// # Errors
    /// `QueueNotFound`, `Forbidden`, `MessageNotFound`, `NotDelayed`, `Invalid`, `Overloaded`, `NotEnoughReplicas`.
    pub async fn reschedule(
        &self,
        by: &Caller,
        queue: &str,
        id: &str,
        due: Due,
    ) -> BrokerResult<Rescheduled> {
        let (reading, parsed) =
            self.reading_with(by, Source::Queue(queue), Right::Manage, id).await?;
        let Reading { stream, reader, address, retention_ms, .. } = &reading;
        for _ in 0..RESCHEDULE_TRIES {
            let finding = self.operations.find(stream, *reader, parsed, *retention_ms);
            let seen = self.or_refusal(address, finding.await).await?;
            let seen = seen.ok_or(Refusal::MessageNotFound)?;
            // A leased message that was never received is being rescheduled or moved by another request.
            if !matches!(seen.standing, Standing::Delayed | Standing::Leased)
                || seen.receive_count > 0
            {
                return Err(Refusal::NotDelayed);
            }
            let now_ms = self.clock.wall_ms();
            let delay_ms = new_delay_ms(&seen, due, now_ms, *retention_ms)?;
            let rescheduling = self.operations.reschedule(stream, seen.place, (now_ms, delay_ms));
            match self.or_refusal(address, rescheduling.await).await? {
                moves::Rescheduled::Done => {
                    by.note("reschedule", ("queue", queue), &format!("message={id}"));
                    return Ok(Rescheduled { id: id.to_owned(), ready_ms: now_ms + delay_ms });
                }
                moves::Rescheduled::Delivered => return Err(Refusal::NotDelayed),
                moves::Rescheduled::Unknown => return Err(UNKNOWN),
                moves::Rescheduled::Busy => {}
            }
            tokio::time::sleep(Duration::from_millis(self.rng.below(RESCHEDULE_PAUSE_MS))).await;
        }
        Err(Refusal::Overloaded { why: "another request is moving or rescheduling the message" })
    }

    /// Moves messages out of `from`, each into its target, and counts them in `done`. A message stays if it has no
    /// copy, is leased, or its group is in `held_groups`. The groups of those that stay are added there, so that
    /// later messages do not overtake them.
    pub(super) async fn requeue_all(
        &self,
        from: &Reading,
        all: Vec<(&Seen, &Reading, Option<Outgoing>)>,
        held_groups: &mut BTreeSet<String>,
        done: &mut RedriveReport,
    ) -> BrokerResult<()> {
        let (mut moves, mut ends) = (Vec::new(), Vec::new());
        for (seen, to, copy) in all {
            let is_held = seen.content.group.as_ref().is_some_and(|it| held_groups.contains(it));
            let Some(copy) = copy.filter(|_| !is_held && seen.standing != Standing::Leased) else {
                done.skipped += 1;
                held_groups.extend(seen.content.group.clone());
                continue;
            };
            let sender = Sender { id: seen.header.sender, name: seen.header.sender_name.clone() };
            moves.push(Move { place: seen.place, target: to.stream.clone(), sender, copy });
            ends.push((seen, to));
        }
        let outcomes = self.operations.move_all(&from.stream, moves).await;
        let outcomes = self.or_refusal(&from.address, outcomes).await?;
        self.objects.after_settling(from.stream.generation);
        let mut result = Ok(());
        for ((seen, to), outcome) in ends.into_iter().zip(outcomes) {
            match outcome {
                Moved::Done => done.moved += 1,
                Moved::Skipped if result.is_ok() => {
                    done.skipped += 1;
                    held_groups.extend(seen.content.group.clone());
                }
                Moved::Rejected(why) if result.is_ok() => {
                    result = Err(self.refusal_of(&to.address, why).await)
                }
                Moved::Unknown if result.is_ok() => result = Err(UNKNOWN),
                _ => {}
            }
        }
        result
    }
}

fn new_delay_ms(seen: &Seen, due: Due, now_ms: u64, retention_ms: u64) -> BrokerResult<u64> {
    let (field, delay_ms) = match due {
        Due::At(at_ms) => ("deliver_at", at_ms.saturating_sub(now_ms)),
        Due::After(seconds) => ("delay_seconds", u64::try_from(seconds).unwrap_or(0) * 1_000),
        Due::Default => ("delay_seconds", 0),
    };
    if delay_ms > retention_ms {
        let message = format!("later than the retention of {} s from now", retention_ms / 1_000);
        return Err(Refusal::invalid(field, "range", message));
    }
    let ttl_ms = seen.expires_in_ms.max(1);
    if seen.header.ttl_ms > 0 && ttl_ms <= delay_ms {
        let message = format!("the message's time to live ends before, in {} s", ttl_ms / 1_000);
        return Err(Refusal::invalid(field, "range", message));
    }
    Ok(delay_ms)
}

/// The copy of `seen` in `to`, without a delay or a time to live. Its name follows from the original's, so a move that
/// is repeated after a failure stores nothing twice.
pub(super) fn successor(from: &Reading, seen: &Seen, to: &Reading) -> Outgoing {
    let (stream, dot) = (from.stream.generation, seen.place.1);
    let original = Arc::new(Original { stream, reader: from.reader, dot, is_dead_letter: false });
    let dedup = Some(Dedup::Copy(dot.moved_from(stream, to.purges), original));
    let mut copy = Outgoing { dedup, ..Outgoing::plain(seen.content.clone()) };
    // Otherwise a redrive of the other queue would take it for a dead letter, and send it away.
    copy.content.died = None;
    copy
}
