//! The settings of a schedule as requests specify them, and the stored form of its message.

use super::timetable::Timetable;
use crate::messages::send::{Due, OutgoingMessage};
use crate::{BrokerError, BrokerResult, Content, Difference};
use tertulia_base::env::Rng;
use tertulia_base::ids::Generation;
use tertulia_protocol::message::format::Format;
use tertulia_protocol::record::Timing;
use tertulia_security::DataKey;
use tertulia_security::encryption::{decrypt_schedule, encrypt_schedule};

const DEFAULT_TIME_ZONE: &str = "UTC";
const DEFAULT_CATCH_UP_SECONDS: u32 = 300;

/// The message that a schedule sends at each tick.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduledMessage {
    pub content: Content,
    /// With `None`, the queue's default delay applies.
    pub delay_seconds: Option<i32>,
    /// With `None`, only the retention applies.
    pub ttl_seconds: Option<i32>,
}

/// The plaintext of a [`ScheduledMessage`]: the content with its format, the delay and the TTL.
type Plaintext = (Format, Vec<u8>, Option<i32>, Option<i32>);

impl ScheduledMessage {
    /// Encrypts the message for the schedule with this generation.
    pub(crate) fn encrypt(&self, key: &DataKey, schedule: Generation, rng: &dyn Rng) -> Vec<u8> {
        let plaintext: Plaintext =
            (Format::V1, self.content.to_bytes(), self.delay_seconds, self.ttl_seconds);
        let bytes = postcard::to_stdvec(&plaintext).expect("plain data is always serializable");
        encrypt_schedule(key, schedule, &bytes, rng)
    }

    /// Reverses [`Self::encrypt`].
    pub(crate) fn decrypt(key: &DataKey, schedule: Generation, bytes: &[u8]) -> BrokerResult<Self> {
        let decode = |bytes: Vec<u8>| {
            let (format, content, delay_seconds, ttl_seconds): Plaintext =
                postcard::from_bytes(&bytes).ok()?;
            let content = Content::from_bytes(format, &content)?;
            Some(Self { content, delay_seconds, ttl_seconds })
        };
        decrypt_schedule(key, schedule, bytes).and_then(decode).ok_or_else(|| {
            tracing::error!(%schedule, "failed to decrypt the message of a schedule");
            BrokerError::Internal
        })
    }
}

impl From<ScheduledMessage> for OutgoingMessage {
    fn from(ScheduledMessage { content, delay_seconds, ttl_seconds }: ScheduledMessage) -> Self {
        let due = delay_seconds.map_or(Due::Default, Due::After);
        Self { content, dedup_id: None, ignores_mismatch: false, due, ttl_seconds }
    }
}

/// The settings that a request specifies. The others keep their current or default value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScheduleChange {
    pub cron: Option<String>,
    pub time_zone: Option<String>,
    pub catch_up_seconds: Option<u32>,
    pub paused: Option<bool>,
    pub message: Option<ScheduledMessage>,
}

impl ScheduleChange {
    /// Returns whether the change can affect which messages are sent, other than by pausing or
    /// resuming the schedule. Its author then becomes the sender.
    pub(super) fn redefines(&self) -> bool {
        *self != Self { paused: self.paused, ..Self::default() }
    }

    /// Returns the timing and the message of a new schedule.
    pub(crate) fn create(&self) -> BrokerResult<(Timing, &ScheduledMessage)> {
        let required = |field| {
            BrokerError::invalid(field, "required", "is required to create a schedule; add it")
        };
        let defaults = Timing {
            cron: self.cron.clone().ok_or_else(|| required("cron"))?,
            time_zone: DEFAULT_TIME_ZONE.to_owned(),
            catch_up_seconds: DEFAULT_CATCH_UP_SECONDS,
            paused: false,
        };
        let timing = self.update(&defaults)?;
        Ok((timing, self.message.as_ref().ok_or_else(|| required("message"))?))
    }

    /// Applies the change to a timing, and validates the result.
    pub(crate) fn update(&self, current: &Timing) -> BrokerResult<Timing> {
        let timing = Timing {
            cron: self.cron.as_ref().unwrap_or(&current.cron).clone(),
            time_zone: self.time_zone.as_ref().unwrap_or(&current.time_zone).clone(),
            catch_up_seconds: self.catch_up_seconds.unwrap_or(current.catch_up_seconds),
            paused: self.paused.unwrap_or(current.paused),
        };

        if !Timetable::parse(&timing)?.has_ticks() {
            let message = "the expression never matches; check the day and the month";
            return Err(BrokerError::invalid("cron", "range", message));
        }
        Ok(timing)
    }

    /// Formats the timing for the audit log. The message is confidential.
    pub(super) fn audit_detail(&self) -> String {
        // The text is not validated yet, so replace whatever could imitate another field.
        let is_unsafe = |it: char| !it.is_ascii_alphanumeric() && !"*/,-+#?@".contains(it);
        let safe = |text: &String| text.replace(is_unsafe, "_");

        let fields = [
            ("cron", self.cron.as_ref().map(safe)),
            ("time_zone", self.time_zone.as_ref().map(safe)),
            ("catch_up_seconds", self.catch_up_seconds.map(|it| it.to_string())),
            ("paused", self.paused.map(|it| it.to_string())),
            ("message", self.message.as_ref().map(|_| "set".to_owned())),
        ];
        let given = fields.into_iter().filter_map(|(name, it)| Some(format!("{name}={}", it?)));
        given.collect::<Vec<_>>().join(" ")
    }
}

/// Lists the settings in which a requested schedule differs from an existing one.
pub(super) fn differences(
    requested: &Timing,
    actual: &Timing,
    is_message_different: bool,
) -> Vec<Difference> {
    let fields = |timing: &Timing| {
        [
            ("cron", timing.cron.clone()),
            ("time_zone", timing.time_zone.clone()),
            ("catch_up_seconds", timing.catch_up_seconds.to_string()),
            ("paused", timing.paused.to_string()),
        ]
    };

    let timing = fields(requested).into_iter().zip(fields(actual)).filter(|(a, b)| a != b);
    let message = is_message_different
        .then(|| (("message", "this message".into()), ("message", "a different one".into())));
    let difference = |((field, requested), (_, actual))| Difference { field, requested, actual };
    timing.chain(message).map(difference).collect()
}
