//! Browsing messages without changing them, and manual interventions: delete one, purge.

use super::Messaging;
use super::sources::{Reading, Source};
use crate::cursors::{List, page_limit};
use crate::{BrokerResult, Caller, Outcome, Page, Refusal};
use std::sync::Arc;
use tertulia_base::memory::Reservation;
use tertulia_protocol::message::envelope::{Content, DeathReason};
use tertulia_protocol::record::Right;
use tertulia_protocol::stream::{MessageId, Place, Standing};
use tertulia_replication::operations::browse::{Browse, Seen};
use tertulia_replication::operations::settle::Settled;

/// The state of a message, as users see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageState {
    /// Waiting to be received, or for an older one of its group.
    Ready,
    /// Under a running lease.
    Leased,
    /// Not due yet.
    Delayed,
    /// A dead letter.
    Dead,
}

/// A browsed message.
#[derive(Clone, Debug)]
pub struct BrowsedMessage {
    /// Its id.
    pub id: String,
    /// What its sender sent; and where and why it died, if it did.
    pub content: Content,
    /// The name of its sender.
    pub sender: String,
    /// When, wall time in ms.
    pub sent_ms: u64,
    /// Leases so far.
    pub receive_count: i32,
    /// Failures so far.
    pub failure_count: i32,
    /// Its state.
    pub state: MessageState,
    /// When it is due, wall time in ms; only while it is delayed.
    pub ready_ms: Option<u64>,
    /// The name of the user who has it; only while it is leased.
    pub leased_by: Option<String>,
    /// The lease's end, wall time in ms; only while it is leased.
    pub lease_expires_ms: Option<u64>,
    /// Why it is or is not handed out, for people.
    pub explanation: String,
    /// The memory of the messages that were read together, if they are large. To be held until this one is
    /// encoded.
    pub memory: Option<Arc<Reservation>>,
}

impl Messaging {
    /// Looks at messages in dispatch order, of one state if given. Nothing changes.
    ///
    /// # Errors
    /// `Invalid`, `QueueNotFound`, `Forbidden`, `Overloaded`.
    pub async fn browse(
        &self,
        by: &Caller,
        source: Source<'_>,
        state: Option<MessageState>,
        cursor: Option<&str>,
        limit: i32,
    ) -> BrokerResult<Page<BrowsedMessage>> {
        let reading = self.reading(by, source, Right::Browse).await?;
        let limit = page_limit(limit)?;
        let word: &[u8] = state.map_or(b"", |state| word(state).as_bytes());
        let parts: [&[u8]; 4] =
            [b"messages", &reading.stream.generation.0, &reading.reader.0, word];
        let list = List::new(&parts);
        // A cursor holds a place. One that does not was made by another version, and is ignored.
        let place = |bytes: Vec<u8>| postcard::from_bytes::<Place>(&bytes).ok();
        let browse = Browse {
            state: state.map(standing),
            only_dead_letters: false,
            after: list.after(&self.keys, cursor)?.and_then(place),
            limit,
            bytes_max: self.memory.page_bytes_max(),
        };
        let looking =
            self.operations.browse(&reading.stream, reading.reader, browse, reading.retention_ms);
        let browsed = self.or_refusal(&reading.address, looking.await).await?;
        let memory = self.charge(by, browsed.items.iter().map(|seen| &seen.content))?;
        let items =
            browsed.items.into_iter().filter_map(|seen| self.browsed(&reading, seen, &memory));
        let bytes = |place: Place| postcard::to_stdvec(&place).expect("a place always encodes");
        let next = browsed.next.map(|place| list.cursor(&self.keys, &bytes(place)));
        Ok(Page { items: items.collect(), next })
    }

    /// Looks at one message.
    ///
    /// # Errors
    /// `QueueNotFound`, `Forbidden`, `MessageNotFound`, `Overloaded`.
    pub async fn get_message(
        &self,
        by: &Caller,
        source: Source<'_>,
        id: &str,
    ) -> BrokerResult<BrowsedMessage> {
        let (reading, id) = self.reading_with(by, source, Right::Browse, id).await?;
        let finding =
            self.operations.find(&reading.stream, reading.reader, id, reading.retention_ms);
        let seen = self.or_refusal(&reading.address, finding.await).await?;
        let memory = self.charge(by, seen.iter().map(|seen| &seen.content))?;
        seen.and_then(|seen| self.browsed(&reading, seen, &memory)).ok_or(Refusal::MessageNotFound)
    }

    /// A reader, and the message that an id names. An id of another stream may belong to a newer creation
    /// of the source, so the homes are asked for the present one [R41].
    pub(super) async fn reading_with(
        &self,
        by: &Caller,
        source: Source<'_>,
        right: Right,
        id: &str,
    ) -> BrokerResult<(Reading, MessageId)> {
        let mut reading = self.reading(by, source, right).await?;
        let mut parsed = MessageId::parse(id, reading.stream.generation);
        if MessageId::is_of_another(id, reading.stream.generation) {
            self.records.confirm_all(&source.keys()?).await?;
            reading = self.reading(by, source, right).await?;
            parsed = MessageId::parse(id, reading.stream.generation);
        }
        parsed.map(|id| (reading, id)).ok_or(Refusal::MessageNotFound)
    }

    /// Deletes one message, even if it is leased. Succeeds also if it is gone already.
    ///
    /// # Errors
    /// `QueueNotFound`, `Forbidden`, `MessageNotFound` for what is no id of its messages, `Overloaded`,
    /// `NotEnoughReplicas`.
    pub async fn delete_message(
        &self,
        by: &Caller,
        source: Source<'_>,
        id: &str,
    ) -> BrokerResult<()> {
        let (reading, parsed) = self.reading_with(by, source, Right::Manage, id).await?;
        match self.operations.remove(&reading.stream, reading.reader, parsed).await {
            Settled::Done | Settled::Lost => {}
            Settled::Refused(why) => return Err(self.refusal_of(&reading.address, why).await),
            Settled::Unknown => {
                return Err(Refusal::NotEnoughReplicas { outcome: Outcome::Unknown });
            }
        }
        by.note(
            "delete_message",
            (reading.address.kind(), &reading.address.to_string()),
            &format!("message={id}"),
        );
        self.objects.after_settling(reading.stream.generation);
        Ok(())
    }

    /// Deletes every message that was acknowledged to its sender before, and none that is sent after.
    /// Returns how many there were.
    ///
    /// # Errors
    /// `QueueNotFound`, `Forbidden`, `Overloaded`, `NotEnoughReplicas`.
    pub async fn purge(&self, by: &Caller, source: Source<'_>) -> BrokerResult<i64> {
        // First, so that no message survives the purge under a key that is forgotten [R34].
        if let Source::Queue(name) = source {
            self.objects.count_purge(by, name).await?;
        }
        let reading = self.reading(by, source, Right::Manage).await?;
        let purged = self.operations.purge(&reading.stream, reading.reader).await;
        let count = match purged {
            Ok(Some(count)) => count,
            Ok(None) => return Err(Refusal::NotEnoughReplicas { outcome: Outcome::Unknown }),
            Err(why) => return Err(self.refusal_of(&reading.address, why).await),
        };
        by.note(
            "purge",
            (reading.address.kind(), &reading.address.to_string()),
            &format!("messages={count}"),
        );
        self.objects.after_settling(reading.stream.generation);
        Ok(whole(count))
    }

    /// A message as users see it; `None` if it is settled or expired.
    fn browsed(
        &self,
        reading: &Reading,
        seen: Seen,
        memory: &Option<Arc<Reservation>>,
    ) -> Option<BrowsedMessage> {
        let state = match seen.standing {
            Standing::Settled | Standing::Expired => return None,
            Standing::Ready | Standing::Blocked => MessageState::Ready,
            Standing::Leased => MessageState::Leased,
            Standing::Delayed => MessageState::Delayed,
            Standing::Dead | Standing::Failed => MessageState::Dead,
        };
        let explanation = explain(&seen, reading.is_paused);
        let wall_ms = self.clock.wall_ms();
        let here = seen.death.map(|death| reading.died(death, seen.detail));
        let content = Content { died: here.or(seen.content.died), ..seen.content };
        Some(BrowsedMessage {
            id: MessageId::of(seen.place).text(reading.stream.generation),
            content,
            sender: seen.header.sender_name,
            sent_ms: seen.header.sent_ms,
            receive_count: i32::try_from(seen.receive_count).unwrap_or(i32::MAX),
            failure_count: i32::try_from(seen.failure_count).unwrap_or(i32::MAX),
            state,
            ready_ms: seen.due_in_ms.map(|ms| wall_ms + ms),
            leased_by: seen.held_by,
            lease_expires_ms: seen.lease_ends_in_ms.map(|ms| wall_ms + ms),
            explanation,
            memory: memory.clone(),
        })
    }
}

fn standing(state: MessageState) -> Standing {
    match state {
        MessageState::Ready => Standing::Ready,
        MessageState::Leased => Standing::Leased,
        MessageState::Delayed => Standing::Delayed,
        MessageState::Dead => Standing::Dead,
    }
}

fn word(state: MessageState) -> &'static str {
    match state {
        MessageState::Ready => "ready",
        MessageState::Leased => "leased",
        MessageState::Delayed => "delayed",
        MessageState::Dead => "dead",
    }
}

/// Why a message is or is not handed out.
fn explain(seen: &Seen, is_paused: bool) -> String {
    let failures = match seen.failure_count {
        1 => "1 failure".to_owned(),
        count => format!("{count} failures"),
    };
    match seen.standing {
        Standing::Leased => {
            let time = span(seen.lease_ends_in_ms.unwrap_or(0));
            match &seen.held_by {
                Some(name) => format!("leased by {name} for another {time}"),
                None => format!("leased for another {time}"),
            }
        }
        Standing::Delayed => {
            let time = span(seen.due_in_ms.unwrap_or(0));
            let after =
                if seen.failure_count > 0 { format!(", after {failures}") } else { String::new() };
            format!("not due for another {time}{after}")
        }
        Standing::Dead | Standing::Failed => {
            let why = match seen.death.map(|death| death.reason) {
                Some(DeathReason::Poison) => "dead because a consumer called it poison".to_owned(),
                Some(DeathReason::Expired) => "dead because its time was over".to_owned(),
                Some(DeathReason::MaxFailures) | None => format!("dead after {failures}"),
            };
            format!("{why}: redrive it, receive it with from=dead, or delete it")
        }
        Standing::Blocked => "waits for an older message of its group".to_owned(),
        Standing::Ready if is_paused => "ready, but the queue is paused".to_owned(),
        Standing::Ready => "ready: waits for a receive".to_owned(),
        Standing::Settled | Standing::Expired => "it is gone".to_owned(),
    }
}

/// A span of time in words, rounded up.
fn span(ms: u64) -> String {
    let seconds = ms.div_ceil(1_000);
    let of = |count: u64, unit: &str| match count {
        1 => format!("1 {unit}"),
        count => format!("{count} {unit}s"),
    };
    match seconds {
        0..=119 => format!("{seconds} s"),
        120..=7_199 => of(seconds.div_ceil(60), "minute"),
        7_200..=172_799 => of(seconds.div_ceil(3_600), "hour"),
        _ => of(seconds.div_ceil(86_400), "day"),
    }
}

/// A count in the integer type of API answers.
pub(crate) fn whole(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
