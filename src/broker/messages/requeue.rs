//! Moving a message by hand: it is stored anew, and then removed from where it was [R33].
//!
//! The new message has the old one's sender and content, and a key that follows from the old one's name. So a
//! move that is repeated after a failure stores nothing twice. Like a deletion, a move takes no lease [R32]: a
//! consumer that receives the old message at that moment works on it, too.

use super::Messaging;
use super::send::Due;
use super::sources::{Reading, Source};
use crate::{BrokerResult, Caller, Outcome, Refusal};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use tertulia_protocol::crdt::dot::{Dot, SendKey};
use tertulia_protocol::record::Right;
use tertulia_protocol::stream::{MessageId, Standing};
use tertulia_replication::operations::browse::Seen;
use tertulia_replication::operations::send::{Outgoing, Sender, Stored};
use tertulia_replication::operations::settle::Settled;

const UNKNOWN: Refusal = Refusal::NotEnoughReplicas { outcome: Outcome::Unknown };

/// A delayed message with its new time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rescheduled {
    /// Its new id.
    pub id: String,
    /// When it is due, wall time in ms.
    pub ready_ms: u64,
}

impl Messaging {
    /// Gives another time to a delayed message that was never received. It gets a new id.
    ///
    /// # Errors
    /// `QueueNotFound`, `Forbidden`, `MessageNotFound`, `NotDelayed`, `Invalid`, those of a send.
    pub async fn reschedule(
        &self,
        by: &Caller,
        queue: &str,
        id: &str,
        due: Due,
    ) -> BrokerResult<Rescheduled> {
        let (reading, parsed) =
            self.reading_with(by, Source::Queue(queue), Right::Manage, id).await?;
        let finding =
            self.operations.find(&reading.stream, reading.reader, parsed, reading.retention_ms);
        let seen = self.or_refusal(&reading.address, finding.await).await?;
        let seen = seen.ok_or(Refusal::MessageNotFound)?;
        if seen.standing != Standing::Delayed || seen.receive_count > 0 {
            return Err(Refusal::NotDelayed);
        }
        let now_ms = self.clock.wall_ms();
        let (field, delay_ms) = match due {
            Due::At(at_ms) => ("deliver_at", at_ms.saturating_sub(now_ms)),
            Due::After(seconds) => ("delay_seconds", u64::try_from(seconds).unwrap_or(0) * 1_000),
            Due::Default => ("delay_seconds", 0),
        };
        let ttl_ms = if seen.header.ttl_ms == 0 { 0 } else { seen.expires_in_ms.max(1) };
        if delay_ms > reading.retention_ms {
            let message =
                format!("later than the retention of {} s from now", reading.retention_ms / 1_000);
            return Err(Refusal::invalid(field, "range", message));
        }
        if ttl_ms > 0 && ttl_ms <= delay_ms {
            let message =
                format!("the message's time to live ends before, in {} s", ttl_ms / 1_000);
            return Err(Refusal::invalid(field, "range", message));
        }
        let message = Outgoing { delay_ms, ttl_ms, ..successor(&reading, &seen, &reading) };
        let new = self.requeue(&reading, &seen, &reading, message).await?;
        by.note("reschedule", ("queue", queue), &format!("message={id}"));
        // Another call may have stored the successor first, with its own time. One that is gone was due.
        let finding =
            self.operations.find(&reading.stream, reading.reader, new, reading.retention_ms);
        let ready_ms = finding.await.map_or(now_ms + delay_ms, |stored| {
            stored.map_or(now_ms, |it| it.header.sent_ms + it.header.delay_ms)
        });
        Ok(Rescheduled { id: new.text(reading.stream.generation), ready_ms })
    }

    /// Requeues messages until each group of them meets an obstacle. Messages of one group go one after the other, so
    /// that they keep their order; all others go at once. Adds those that were moved to `moved`.
    pub(super) async fn requeue_all(
        &self,
        from: &Reading,
        all: Vec<(&Seen, &Reading, Outgoing)>,
        moved: &mut i64,
    ) -> BrokerResult<()> {
        let mut lanes: BTreeMap<Result<&str, usize>, Vec<_>> = BTreeMap::new();
        for (at, one) in all.into_iter().enumerate() {
            lanes.entry(one.0.content.group.as_deref().ok_or(at)).or_default().push(one);
        }
        let lanes =
            join_all(lanes.into_values().map(|lane| self.requeue_in_order(from, lane))).await;
        *moved += lanes.iter().map(|(moved, _)| moved).sum::<i64>();
        lanes.into_iter().try_for_each(|(_, ended)| ended)
    }

    /// Returns how many messages were moved before one met an obstacle, and the obstacle.
    async fn requeue_in_order(
        &self,
        from: &Reading,
        lane: Vec<(&Seen, &Reading, Outgoing)>,
    ) -> (i64, BrokerResult<()>) {
        let mut moved = 0;
        for (seen, to, message) in lane {
            let moving = self.requeue(from, seen, to, message);
            if let Err(refusal) = Box::pin(moving).await {
                return (moved, Err(refusal));
            }
            moved += 1;
        }
        (moved, Ok(()))
    }

    /// Stores `message` in a stream, then removes the message `seen` from its queue. Returns the new name.
    async fn requeue(
        &self,
        from: &Reading,
        seen: &Seen,
        Reading { stream, address, .. }: &Reading,
        message: Outgoing,
    ) -> BrokerResult<MessageId> {
        let sender = Sender { id: seen.header.sender, name: seen.header.sender_name.clone() };
        let needs_reader = message.only_for.is_some();
        let id = match self.operations.store(stream, &sender, vec![message], false).await.pop() {
            Some(Stored::Done { matched: 0, .. }) if needs_reader => {
                return Err(Refusal::SubscriptionNotFound);
            }
            Some(Stored::Done { id, .. }) => id,
            Some(Stored::NotStored(why)) => return Err(self.refusal_of(address, why).await),
            Some(Stored::Unknown) | None => return Err(UNKNOWN),
        };
        if self.operations.remove_at(&from.stream, from.reader, seen.place).await != Settled::Done {
            return Err(UNKNOWN);
        }
        self.objects.after_settling(from.stream.generation);
        Ok(id)
    }
}

/// The message that takes the place of `seen` in `to`, without a delay or a time to live.
pub(super) fn successor(from: &Reading, seen: &Seen, to: &Reading) -> Outgoing {
    // A keyed message's name may have belonged to an earlier message; the time of the send tells them apart.
    let old = format!(
        "{}/{}",
        MessageId::of(seen.place).text(from.stream.generation),
        seen.header.sent_ms
    );
    let named = Dot::keyed(to.stream.generation, seen.header.sender, SendKey::Successor(&old));
    // A purge may have taken the successor that a failed move stored. Its key must not count any more [R34].
    let named = named.after_purges(to.purges);
    Outgoing { named: Some(named), ..Outgoing::plain(seen.content.clone()) }
}
