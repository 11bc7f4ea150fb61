//! The limits on webhooks.

use std::time::Duration;

/// Maximum number of webhooks that one user has set. Setting more fails with 429 `quota-exceeded`.
pub const WEBHOOKS_PER_USER_MAX: usize = 1_000;
/// Maximum `max_in_flight` of a webhook.
pub const WEBHOOK_IN_FLIGHT_MAX: i64 = 100;
/// The `max_in_flight` of a webhook that does not set it.
pub const WEBHOOK_IN_FLIGHT_DEFAULT: u32 = 10;
/// The `timeout_seconds` of a webhook that does not set it.
pub const WEBHOOK_TIMEOUT_SECONDS_DEFAULT: u32 = 30;
/// Maximum `timeout_seconds` of a webhook.
pub const WEBHOOK_TIMEOUT_SECONDS_MAX: i64 = 300;
/// Maximum length of a webhook's URL, in characters.
pub const WEBHOOK_URL_CHARS_MAX: usize = 2_048;
/// Maximum length of a webhook's secret: its prefix, and 64 bytes in base64.
pub const WEBHOOK_SECRET_CHARS_MAX: usize = 94;
/// Maximum number of concurrent deliveries per node, shared fairly between users. Further messages
/// wait in their queues.
pub const WEBHOOK_CALLS_MAX: usize = 512;
/// Maximum number of concurrent challenges per node, shared fairly between users. Further requests
/// fail with 503 `overloaded`.
pub const WEBHOOK_CHALLENGES_MAX: usize = 32;
/// How long a new endpoint has to echo its challenge.
pub const WEBHOOK_CHALLENGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest delay that an endpoint can request with `Retry-After`.
pub const WEBHOOK_RETRY_AFTER_SECONDS_MAX: u64 = 3_600;
