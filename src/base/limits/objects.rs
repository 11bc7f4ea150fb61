//! The limits on the number of queues, topics, subscriptions and schedules, and on a schedule's fields.

/// Maximum number of queues per user. Creating more fails with 429 `quota-exceeded`.
pub const QUEUES_PER_USER_MAX: usize = 10_000;
/// Maximum number of topics per user. Creating more fails with 429 `quota-exceeded`.
pub const TOPICS_PER_USER_MAX: usize = 10_000;
/// Maximum number of subscriptions per user. Creating more fails with 429 `quota-exceeded`.
pub const SUBSCRIPTIONS_PER_USER_MAX: usize = 10_000;
/// Maximum number of subscriptions per topic. Users other than the topic's owner get a fair share.
/// Creating more fails with 429 `quota-exceeded`.
pub const SUBSCRIPTIONS_PER_TOPIC_MAX: usize = 1_000;
/// Minimum `idle_seconds` other than 0. It leaves time for a failover.
pub const IDLE_SECONDS_MIN: i64 = 10;
/// Maximum number of schedules per queue or topic. Creating more fails with 429 `quota-exceeded`.
pub const SCHEDULES_PER_STREAM_MAX: usize = 100;
/// Maximum number of schedules with the same sender. Creating more fails with 429 `quota-exceeded`.
pub const SCHEDULES_PER_USER_MAX: usize = 10_000;
/// Maximum size of a schedule's message, which every node keeps in memory.
pub const SCHEDULE_MESSAGE_BYTES_MAX: usize = 16 << 10;
/// Maximum length of a cron expression, in characters.
pub const CRON_CHARS_MAX: usize = 256;
/// Maximum length of the name of a time zone, in characters.
pub const TIME_ZONE_CHARS_MAX: usize = 64;
/// Minimum `catch_up_seconds`. It leaves time for a failover.
pub const CATCH_UP_SECONDS_MIN: u32 = 10;
/// Maximum `catch_up_seconds`.
pub const CATCH_UP_SECONDS_MAX: u32 = 86_400;
