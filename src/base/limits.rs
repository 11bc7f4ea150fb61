//! The limits of a node. Each comment names the setting that overrides the limit and the metric
//! that tracks it, if any. When a limit is "divided fairly", no user or address gets more than half
//! of it; see [`crate::shares`].

use std::time::Duration;

/// Maximum number of open client connections, divided fairly among addresses. Metric
/// `tertulia_http_connections`.
pub const CONNECTIONS_MAX: usize = 10_000;
/// Memory for the TLS and HTTP buffers of all client connections, divided fairly among addresses.
/// An address that exceeds its share loses its longest-idle connection. Metric
/// `tertulia_http_memory_bytes`.
pub const CONNECTION_POOL_BYTES_MAX: usize = 512 << 20;
/// Fixed memory charge per connection. `tests/bench/connections.py BINARY` measures the actual
/// usage of an idle connection.
pub const CONNECTION_OVERHEAD_BYTES: usize = 32 << 10;
/// Maximum size of a connection's read buffer, and also of its write buffer.
pub const CONNECTION_BUFFER_BYTES_MAX: usize = 128 << 10;
/// Maximum number of client requests in progress, not counting waiting receives. Divided fairly
/// among users, with all anonymous clients counted as one user. Further requests get 503
/// `overloaded`. Metric `tertulia_http_requests_in_flight`.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 2_048;
/// Maximum number of receive requests waiting for a message, divided fairly among users. Further
/// requests get 503 `overloaded`. Metric `tertulia_consumers_waiting`.
pub const CONSUMERS_WAITING_MAX: usize = 20_000;
/// Maximum number of parameters in a query string or form. A request with more gets 422
/// `validation-failed`. A raw message needs two for each attribute, and one for each other field.
pub const PARAMETERS_MAX: usize = 2 * ATTRIBUTES_MAX + 32;
/// Maximum size of a request's headers. A larger request gets 431 `too-large`. Metric
/// `tertulia_http_rejected_total`.
pub const HEADER_BYTES_MAX: usize = 64 << 10;
/// Maximum number of header fields in a request, matching hyper's limit for HTTP/1.1. A request
/// with more gets 431 `too-large`.
pub const HEADER_FIELDS_MAX: usize = 100;
/// Maximum size of a request's host: a DNS name and a port. Responses repeat it in URLs. A request
/// with a longer one gets 431 `too-large`.
pub const HOST_BYTES_MAX: usize = 260;
/// Timeout for reading a request's headers.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may stay idle between requests. This is longer than most clients' idle
/// timeout, so that the client closes first and no request races with the close. Setting
/// `http.idle_timeout_seconds`.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// Timeout for a client's TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for reading a request body.
pub const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of concurrent requests on one HTTP/2 connection.
pub const HTTP2_STREAMS_MAX: u32 = 128;
/// Maximum size of a request body. A larger body gets 413 `too-large`. Setting
/// `http.max_body_bytes`.
pub const BODY_BYTES_MAX: usize = 24 << 20;
/// Upper bound for `http.max_body_bytes`. A send is replicated in a single frame, which must also
/// hold the metadata of each message.
pub const BODY_BYTES_HARD_MAX: usize = FRAME_BYTES_MAX - (4 << 20);
/// The most that an export adds to a message: a failure reason in each subscription, with six bytes
/// per character, and the other delivery state.
pub const EXPORT_OVERHEAD_BYTES_MAX: usize =
    SUBSCRIPTIONS_PER_TOPIC_MAX * (6 * REASON_CHARS_MAX + 1_024);
/// Maximum body size on routes that need no authentication. A larger body gets 413 `too-large`.
pub const PUBLIC_BODY_BYTES_MAX: usize = 64 << 10;
/// Maximum body size on routes that carry no messages. A larger body gets 413 `too-large`.
pub const CONTROL_BODY_BYTES_MAX: usize = 1 << 20;
/// How much of a rejected body is read and discarded so that the client receives the response.
pub const BODY_DISCARD_BYTES_MAX: usize = 64 << 20;
/// Timeout for discarding a rejected body.
pub const BODY_DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Memory for the requests, bodies, frames and unread responses of all users. Divided fairly among
/// users, and one address gets at most three quarters. Further requests get 503 `overloaded`.
/// Metric `tertulia_http_memory_bytes`.
pub const USER_POOL_BYTES_MAX: usize = 768 << 20;
/// Memory for clients without valid credentials, divided fairly among addresses.
pub const ANONYMOUS_POOL_BYTES_MAX: usize = 32 << 20;
/// Memory for unread error responses, divided fairly among addresses. Further error responses are
/// sent without a body.
pub const ERROR_POOL_BYTES_MAX: usize = 16 << 20;
/// Fixed memory charge for the tasks and buffers of a request, WebSocket or consumer, in addition
/// to its head and body. `tests/bench/connections.py BINARY` measures the actual usage of a waiting
/// request.
pub const REQUEST_OVERHEAD_BYTES: usize = 32 << 10;
/// Memory charge for a complete body, as a multiple of its size. The body stays in memory while it
/// is parsed, encrypted and written.
pub const BODY_COST_FACTOR: usize = 4;
/// How much of an incomplete request head is buffered without a memory charge: one HTTP/2 frame.
pub const SMALL_HEAD_BYTES_MAX: usize = 16 << 10;
/// Memory charged to the anonymous pool while a head above [`SMALL_HEAD_BYTES_MAX`] is read. The
/// charge is fixed because in HTTP/2 a single byte can expand to a whole field, so the bytes
/// received do not predict the decoded size.
pub const LARGE_HEAD_CHARGE_BYTES: usize = 8 * HEADER_BYTES_MAX;
/// Fixed memory charge for an unread response, in addition to its body.
pub const RESPONSE_OVERHEAD_BYTES: usize = 4 << 10;
/// Bytes of request bodies that an HTTP/2 client may send on one connection before the node reads
/// them.
pub const HTTP2_WINDOW_BYTES: u32 = 1 << 20;
/// Large responses are written in chunks of this size. The response is aborted if the client does
/// not read a chunk within [`BODY_TIMEOUT`], unless it is an event stream with unsettled messages.
pub const RESPONSE_CHUNK_BYTES: usize = 64 << 10;
/// Maximum total size of concurrent large disk reads. Further reads wait.
pub const LARGE_READS_BYTES_MAX: usize = 32 << 20;
/// Disk reads up to this size do not count as large.
pub const SMALL_READ_BYTES_MAX: usize = 256 << 10;
/// Inputs up to this size are parsed, encrypted, decrypted and encoded directly on a runtime worker
/// thread.
pub const INLINE_WORK_BYTES_MAX: usize = 256 << 10;
/// Maximum number of inputs larger than [`INLINE_WORK_BYTES_MAX`] that are parsed concurrently.
/// Parsing also uses at most half of the cores. Further inputs wait.
pub const LARGE_PARSE_CONCURRENCY: usize = 4;
/// Timeout for an operation, excluding time spent waiting for messages. No node starts any part of
/// the operation later than this (OperationsHaveDeadlines).
pub const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval between requests for the console, the API documents or the metrics from one address,
/// once it has used up [`PACED_BURST`]. Faster requests wait.
pub const PACED_INTERVAL: Duration = Duration::from_millis(20);
/// How many paced requests an address can make without waiting.
pub const PACED_BURST: u32 = 100;
/// A paced request that would have to wait longer gets 503 `overloaded`.
pub const PACED_WAIT_MAX: Duration = Duration::from_secs(5);

/// Maximum number of open event streams and WebSockets, divided fairly among users. Further
/// requests get 503 `overloaded`. Metric `tertulia_push_connections`.
pub const PUSH_CONNECTIONS_MAX: usize = 5_000;
/// Maximum number of consumers on one WebSocket. Further consumers get 429 `quota-exceeded`.
pub const CONSUMERS_PER_CONNECTION_MAX: usize = 100;
/// Maximum number of small concurrent operations on one WebSocket; a large one counts as up to 8.
/// At the limit, the node stops reading from the socket.
pub const CONNECTION_OPERATIONS_MAX: usize = 128;
/// Maximum credit of a consumer, which is the number of messages that may still be pushed to it.
pub const CREDIT_MAX: i32 = 1_000;
/// Maximum number of unsettled messages per consumer. At the limit, the node stops pushing to it.
pub const CONSUMER_UNSETTLED_MAX: usize = 10_000;
/// Maximum number of unsettled messages per event stream.
pub const SSE_IN_FLIGHT_MAX: i32 = 100;
/// Default limit on unsettled messages per event stream.
pub const SSE_IN_FLIGHT_DEFAULT: i32 = 10;
/// Maximum number of messages prefetched (leased in advance) for a consumer.
pub const PREFETCH_MESSAGES_MAX: usize = 100;
/// Maximum total size of the bodies prefetched for a consumer. One message is always allowed.
pub const PREFETCH_BYTES_MAX: usize = 256 << 10;
/// A prefetched message is released after this long, or after half of its lease if that is shorter.
pub const PREFETCH_AGE_MS_MAX: u64 = 10_000;
/// How often the leases, permissions and session of an idle consumer are checked.
pub const CONSUMER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An event stream gets a keep-alive comment after being idle for this long.
pub const SSE_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Timeout for the first frame of a WebSocket that was opened without credentials.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the node pings a WebSocket client.
pub const PING_INTERVAL: Duration = Duration::from_secs(20);
/// A WebSocket without unsettled messages is closed when nothing has been received on it for this
/// long.
pub const WEBSOCKET_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// An accepted connection is closed when its host has sent no TCP segment for this long. Linux
/// probes a closed receive window every 120 seconds, and its timer can be an eighth late.
pub const TCP_SILENCE_TIMEOUT: Duration = Duration::from_secs(135);
/// How long a stopping node waits for the replicas to detach the leases of its consumers
/// (DetachedLeasesAreNotFailures).
pub const DETACH_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of messages in one send.
pub const SEND_BATCH_MAX: usize = 100;
/// Maximum number of messages in one receive.
pub const RECEIVE_BATCH_MAX: i32 = 100;
/// Maximum total size of the bodies in one receive response. One message is always allowed.
pub const RECEIVE_BYTES_MAX: usize = 8 << 20;
/// Maximum number of receipts in one settlement request.
pub const SETTLEMENT_BATCH_MAX: usize = 1_000;
/// Maximum length of a release reason.
pub const REASON_CHARS_MAX: usize = 1_024;
/// Maximum number of dead letters in one redrive.
pub const REDRIVE_BATCH_MAX: usize = 1_000;
/// Default number of dead letters in one redrive.
pub const REDRIVE_BATCH_DEFAULT: i32 = 100;
/// Number of deduplication keys that an owner may have on a node in addition to its message quota,
/// if it has no byte quota. Further keyed sends get 429 `quota-exceeded`. Metric
/// `tertulia_dedup_keys`, summed over all owners.
pub const DEDUP_KEYS_WITHOUT_BYTE_QUOTA: usize = 1_000_000;
/// Number of deduplication keys that an owner may have on a node, however small its quotas are.
pub const DEDUP_KEYS_PER_OWNER_MIN: usize = 50_000;
/// The part of a byte quota that allows one more deduplication key: about the size of its row.
pub const DEDUP_KEY_BYTES: u64 = 128;
/// Memory for the state of queues, topics and subscriptions, divided fairly among their owners.
/// Further messages and subscriptions get 503 `overloaded`. Metric `tertulia_memory_budget_bytes`.
pub const MEMORY_BUDGET_BYTES_MAX: usize = 1 << 30;
/// The part of [`MEMORY_BUDGET_BYTES_MAX`] that caches the positions of ready messages.
pub const WINDOW_BYTES_MAX: usize = 32 << 20;
/// Fixed memory charge for a loaded queue or topic.
pub const STREAM_OVERHEAD_BYTES: usize = 8 << 10;
/// Fixed memory charge for a subscription's record and reader, in addition to its filter.
pub const SUBSCRIPTION_OVERHEAD_BYTES: usize = 8 << 10;
/// A publish or a pull is split into parts that add about this many messages to subscriptions.
pub const FAN_OUT_ROWS_MAX: usize = 8_192;
/// The highest priority of a message. The lowest, and the default, is 0.
pub const PRIORITY_MAX: u8 = 31;
/// Maximum number of links that a message may traverse. Beyond that, the message is assumed to be
/// in a loop and is not forwarded. Metric `tertulia_link_loops_total`.
pub const LINK_HOPS_MAX: u8 = 8;
/// Maximum number of messages that a link moves in one batch.
pub const TRANSFER_MESSAGES_MAX: usize = 100;
/// Maximum size of a batch that a link moves at a quota or on a full disk. One message is always
/// allowed. Metric `tertulia_links_blocked`.
pub const OVERDRAFT_BYTES_MAX: u64 = 1 << 20;
/// Maximum wait time of a receive.
pub const WAIT_SECONDS_MAX: i32 = 30;
/// Maximum lease duration.
pub const LEASE_SECONDS_MAX: i32 = 43_200;
/// Maximum size of a message, counting its body, attributes and content type.
pub const MESSAGE_BYTES_MAX: i32 = 16 << 20;
/// Maximum number of replicas of a stream.
pub const REPLICAS_MAX: i32 = 7;
/// Maximum length of a `group_id`, a `dedup_id` or an `Idempotency-Key`.
pub const KEY_CHARS_MAX: usize = 128;
/// Maximum delay or TTL, regardless of the queue's retention.
pub const DELAY_SECONDS_MAX: i32 = 315_360_000;

/// Maximum number of attributes per message.
pub const ATTRIBUTES_MAX: usize = 32;
/// Maximum size of an attribute value in a filter. In a message, only the message size limits it.
pub const FILTER_VALUE_BYTES_MAX: usize = 1_024;
/// Maximum size of an attribute key.
pub const ATTRIBUTE_KEY_BYTES_MAX: usize = 256;
/// Maximum size of an attribute type, including its label.
pub const ATTRIBUTE_TYPE_BYTES_MAX: usize = 256;
/// Maximum length of an AWS X-Ray trace header.
pub const AWS_TRACE_HEADER_CHARS_MAX: usize = 1_024;
/// Maximum length of a message's subject.
pub const SUBJECT_CHARS_MAX: usize = 100;

/// Maximum length of a content type.
pub const CONTENT_TYPE_CHARS_MAX: usize = 255;
/// Maximum length of a routing key or routing pattern.
pub const ROUTING_KEY_CHARS_MAX: usize = 255;
/// Maximum number of segments in a routing pattern. Must be below 32, because matching uses one bit
/// per segment.
pub const PATTERN_SEGMENTS_MAX: usize = 16;
/// Upper bound for the `max_bytes` setting of a queue or topic: the largest integer that every JSON
/// parser represents exactly. Sends that exceed `max_bytes` get 429 `quota-exceeded`.
pub const STREAM_BYTES_MAX: i64 = (1 << 53) - 1;
/// Maximum length of a receipt.
pub const RECEIPT_CHARS_MAX: usize = 512;

/// Maximum page size of a list.
pub const PAGE_SIZE_MAX: i32 = 500;
/// Default page size of a list.
pub const PAGE_SIZE_DEFAULT: i32 = 100;
/// The maximum length of the text of a search, in characters.
pub const SEARCH_TEXT_CHARS_MAX: usize = 1_024;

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

/// Maximum number of tags per queue.
pub const TAGS_MAX: usize = 50;
/// Maximum length of a tag's key, in characters.
pub const TAG_KEY_CHARS_MAX: usize = 128;
/// Maximum length of a tag's value, in characters.
pub const TAG_VALUE_CHARS_MAX: usize = 256;
/// Maximum total size of the keys and values of a queue's tags, which every node keeps in memory.
/// ASCII tags cannot reach it.
pub const TAGS_BYTES_MAX: usize = 20 << 10;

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
/// Maximum length of a webhook's `Authorization` header, in characters.
pub const WEBHOOK_AUTHORIZATION_CHARS_MAX: usize = 4_096;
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

/// Maximum number of sessions per user. Starting another one revokes the oldest.
pub const SESSIONS_PER_USER_MAX: usize = 100;
/// Maximum number of API keys per user. Creating more fails with 429 `quota-exceeded`.
pub const API_KEYS_PER_USER_MAX: usize = 100;
/// Maximum number of permission grants per object. Adding more fails with 429 `quota-exceeded`.
pub const GRANTS_PER_OBJECT_MAX: usize = 1_000;
/// Maximum number of pattern grants per owner. Adding more fails with 429 `quota-exceeded`.
pub const PATTERN_GRANTS_PER_USER_MAX: usize = 100;
/// Maximum number of reserved prefixes in a cluster. Adding more fails with 429 `quota-exceeded`.
pub const RESERVATIONS_MAX: usize = 1_000;
/// Maximum number of patterns in an API key's `queues`, and in its `topics`.
pub const PATTERNS_PER_API_KEY_MAX: usize = 32;
/// Default session lifetime.
pub const SESSION_SECONDS_DEFAULT: i32 = 43_200;
/// Maximum session lifetime.
pub const SESSION_SECONDS_MAX: i32 = 2_592_000;
/// Maximum number of failed logins per user name and address, summed over all nodes. Further
/// attempts get 429 `rate-limited`.
pub const FAILED_LOGINS_PER_MINUTE: u32 = 10;
/// Maximum number of failed logins per user name, summed over all addresses. Beyond that, logins
/// are only accepted from addresses that the user has logged in from before.
pub const FAILED_LOGINS_TOTAL_PER_MINUTE: u32 = 100;
/// How long a node remembers that a user logged in from an address.
pub const KNOWN_ADDRESS_TTL_MS: u64 = 30 * 24 * 3_600 * 1_000;
/// Maximum number of logins per address. Further attempts get 429 `rate-limited`.
pub const LOGINS_PER_MINUTE: u32 = 300;
/// Maximum number of registrations per address. Further attempts get 429 `rate-limited`.
pub const REGISTRATIONS_PER_MINUTE: u32 = 100;
/// Maximum size of an OIDC token. A larger one gets 401 `unauthenticated`.
pub const OIDC_TOKEN_BYTES_MAX: usize = 12 << 10;
/// Maximum number of OIDC tokens per address that fail verification within 10 seconds. Further
/// tokens that have not been verified before get 429 `rate-limited`.
pub const OIDC_FAILURES_PER_10_SECONDS: u32 = 100;
/// Maximum number of requests per OIDC subject that find their username taken within 10 seconds.
/// Further requests get 429 `rate-limited`.
pub const OIDC_NAME_CONFLICTS_PER_10_SECONDS: u32 = 10;
/// Maximum number of keys that an OIDC token is checked against, if its header does not select one.
pub const OIDC_KEYS_PER_TOKEN_MAX: usize = 4;
/// Maximum number of verified OIDC tokens that a node caches.
pub const OIDC_CACHED_TOKENS_MAX: usize = 4_096;
/// Maximum size of an identity provider's discovery document or key set.
pub const OIDC_DOCUMENT_BYTES_MAX: usize = 256 << 10;
/// Timeout for fetching an identity provider's keys, including discovery.
pub const OIDC_FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between the key fetches that tokens can trigger.
pub const OIDC_FETCH_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// Maximum number of names and addresses that a rate limiter tracks.
pub const RATE_LIMIT_ENTRIES_MAX: usize = 100_000;
/// Delay between the expiry of a session or API key and the deletion of its record. A node whose
/// clock is ahead by less than this never deletes a valid credential.
pub const CREDENTIAL_GC_DELAY_MS: u64 = 24 * 3_600 * 1_000;
/// Maximum number of expired sessions and API keys deleted in one batch.
pub const CREDENTIAL_GC_BATCH_MAX: usize = 500;
/// How old the stored time of an API key's last use must be before another use replaces it.
pub const API_KEY_USE_INTERVAL_MS: u64 = 12 * 3_600 * 1_000;
/// Once this many of a user's deleted sessions and API keys await garbage collection, new ones must
/// fit in that user's share of the memory budget.
pub const DELETED_CREDENTIALS_EXEMPT_MAX: usize = 500;
/// Maximum number of concurrent password hashes. Each one needs 32 MiB and a core. Metric
/// `tertulia_password_hashes_total`.
pub const PASSWORD_HASH_CONCURRENCY: usize = 2;
/// Maximum number of passwords waiting to be hashed. Further requests get 503 `overloaded`.
pub const PASSWORD_HASH_QUEUE_MAX: usize = 32;
/// Maximum number of passwords per address that are being hashed or are queued for hashing. Further
/// requests from the address wait for a permit without delaying other addresses.
pub const PASSWORD_HASHES_PER_ADDRESS: usize = 2;
/// How long a request waits for its address's hashing permit before it fails with 503 `overloaded`.
pub const PASSWORD_PERMIT_TIMEOUT: Duration = Duration::from_secs(8);
/// How long quota checks reuse a count of a user's messages. A slow count is reused for ten times
/// as long as it took.
pub const USAGE_CACHE_TTL: Duration = Duration::from_secs(1);
/// Maximum value of a quota: the largest integer that every JSON parser represents exactly.
pub const QUOTA_MAX: i64 = STREAM_BYTES_MAX;
/// Maximum number of entries in the cache of verified HTTP Basic passwords. Each entry is tied to a
/// version of its user.
pub const PASSWORD_CACHE_ENTRIES_MAX: usize = 10_000;

/// Maximum total size of the writes queued for the disk. Further writes get 503 `overloaded`.
/// Metric `tertulia_store_waiting_bytes`.
pub const STORE_WAITING_BYTES_MAX: usize = 64 << 20;
/// The part of [`STORE_WAITING_BYTES_MAX`] that is reserved for settlements, releases and deletes.
pub const STORE_WAITING_BYTES_RESERVE: usize = 8 << 20;
/// Maximum number of rows in one commit. Metric `tertulia_commit_rows`.
pub const COMMIT_ROWS_MAX: usize = 8_192;
/// Maximum size of one commit.
pub const COMMIT_BYTES_MAX: usize = 16 << 20;
/// Size of a journal segment. Crash recovery reads two segments, and the rows of two segments are
/// held in memory, without their payloads. Setting `store.segment_bytes`. Metric
/// `tertulia_journal_segments`.
pub const SEGMENT_BYTES: u64 = 16 << 20;
/// A checkpoint writes the memtable to the tables when it reaches this many rows. The checkpoint in
/// progress may hold the same number again. Metric `tertulia_checkpoint_duration_seconds`.
pub const MEMTABLE_ROWS_MAX: usize = 16_384;
/// Age at which a segment's next commit starts a checkpoint. This limits the impact of corruption:
/// after a crash, a corrupt journal record loses a whole commit, but a corrupt table only one row.
pub const SEGMENT_AGE_MAX: Duration = Duration::from_secs(60);
/// Maximum number of journal segments that may stay less than a quarter full, because consumers may
/// soon empty them. The payloads of any further sparse segments are copied together.
pub const SPARSE_SEGMENTS_MAX: usize = 4;
/// Maximum number of free journal segments whose disk space a busy store keeps for its next
/// commits. Any further free segments are returned to the file system.
pub const SPARE_SEGMENTS_MAX: usize = 4;
/// A running node shrinks `tables.redb` only while its rows take at most this many bytes, because
/// reads wait for the compaction.
pub const ONLINE_COMPACTION_BYTES_MAX: u64 = 8 << 20;
/// When free disk space falls below this, sends fail with 503 `overloaded`, while settlements and
/// deletes continue. Setting `store.reserve_bytes`. Metric `tertulia_store_free_bytes`.
pub const DISK_RESERVE_BYTES: u64 = 256 << 20;
/// Maximum size of the ballast file, which holds at most half of the disk reserve. This is enough
/// for the largest checkpoint. Metric `tertulia_store_ballast_bytes`.
pub const BALLAST_BYTES_MAX: u64 = 128 << 20;
/// A node reports low disk space when less than this multiple of the disk reserve is free. Metric
/// `tertulia_store_low`.
pub const DISK_LOW_FACTOR: u64 = 4;
/// Maximum total size of the log lines waiting to be written. Further lines are dropped. Metric
/// `tertulia_log_lines_dropped_total`.
pub const LOG_WAITING_BYTES_MAX: usize = 1 << 20;
/// A rejection or warning is logged once within this window. Repeats are only counted.
pub const LOG_DEDUP_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of distinct rejections or warnings of one kind logged per window. The rest are
/// counted by address.
pub const LOG_VARIANTS_MAX: usize = 256;
/// Maximum number of queues and subscriptions listed by `/metrics`, which picks those with the most
/// messages. Metric `tertulia_queues_left_out`.
pub const METRICS_QUEUES_MAX: usize = 200;
/// Maximum number of queues and subscriptions whose stats a node reports to its peers. It picks
/// those with the most messages.
pub const STATS_ENTRIES_MAX: usize = 20_000;
/// Maximum number of named workers that a node tracks, shared fairly among users. A worker counts
/// once for each of its sources. Further workers are served, but not listed. Metric
/// `tertulia_worker_requests_untracked_total`.
pub const WORKERS_MAX: usize = 4_096;
/// Maximum number of those workers' jobs that a node tracks, shared fairly among users.
pub const WORKER_JOBS_MAX: usize = 16_384;
/// Maximum number of jobs that are listed for one source of a worker.
pub const WORKER_JOBS_LISTED_MAX: usize = 100;
/// How long a worker may be silent before it is offline. This is three of its heartbeats.
pub const WORKER_OFFLINE_AFTER_MS: u64 = 30_000;
/// How long a silent worker without leases stays listed.
pub const WORKER_RETENTION_MS: u64 = 600_000;
/// Timeout for fetching a peer's stats.
pub const PEER_STATS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a member keeps serving after a shutdown signal while reporting that it is not ready, so
/// that load balancers can stop routing to it. Setting `shutdown.delay_seconds`.
pub const SHUTDOWN_DELAY: Duration = Duration::from_secs(2);
/// Size of the page cache. Setting `store.cache_bytes`.
pub const CACHE_BYTES: usize = 32 << 20;
/// Maximum number of idle queues and topics whose state stays in memory. Those in use may exceed
/// the limit. Metric `tertulia_streams_loaded`.
pub const STREAMS_LOADED_MAX: usize = 10_000;
/// Maximum number of message positions in memory per queue. The rest are read from disk on demand.
pub const WINDOW_MESSAGES_MAX: usize = 4_096;
/// Maximum total size of the encrypted payloads cached until delivery, across all queues. Metric
/// `tertulia_payload_cache_bytes`.
pub const PAYLOAD_CACHE_BYTES_MAX: usize = 32 << 20;
/// How often the service clock is persisted when there are no other writes.
pub const SERVICE_CLOCK_PERSIST_INTERVAL: Duration = Duration::from_secs(10);
/// How far a timestamp may be ahead of the local clock and still be merged
/// (FutureTimestampsAreRejected).
pub const HLC_SKEW_MS_MAX: u64 = 500;
/// Number of placement slots in a cluster, fixed at bootstrap.
pub const SLOTS: u16 = 256;

/// Number of acceptors per record in a cluster of up to four members.
pub const ACCEPTORS: usize = 3;
/// Number of acceptors per record in a cluster with at least this many members. Any two of them may
/// fail.
pub const ACCEPTORS_MAX: usize = 5;
/// How long a member must be offline before it is excluded and its data is re-replicated. Until
/// then, an `Idempotency-Key` is retained if the member may still store its message.
pub const EXCLUDE_AFTER: Duration = Duration::from_secs(15 * 60);
/// How often a node checks for offline members.
pub const EXCLUSION_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum delay before a node retries a failed handoff during a layout change.
pub const HANDOFF_BACKOFF: Duration = Duration::from_millis(500);
/// How long a new layout may take to reach all healthy nodes. One that misses the broadcast learns
/// it from its next poll (OperationsFollowTheLayout).
pub const LAYOUT_PROPAGATION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a new subscription set may take to reach all replicas of a topic without failing a
/// publish. A change to the subscriptions of a busy topic takes this long (SubscriptionSetsOverlap).
pub const SUBSCRIPTION_OVERLAP: Duration = Duration::from_millis(200);
/// How long a layout change may block a quorum by waiting for a member that only the change needs.
/// After that, the change is rolled back to its first phase.
pub const ROLLBACK_AFTER: Duration = Duration::from_secs(2);
/// Maximum number of queues and topics without unsettled messages that a new replica requests from
/// an old one in one call.
pub const HANDOFF_IDLE_STREAMS_MAX: usize = 256;
/// Maximum number of queues and topics with unsettled messages that a new replica copies
/// concurrently.
pub const HANDOFF_CONCURRENCY: usize = 16;
/// How long a long poll delays its first attempt when the local node has no message for it.
pub const FIRST_POLL_DELAY: Duration = Duration::from_millis(20);
/// Rows deleted per commit when a node drops a stream that it no longer replicates.
pub const DROP_BATCH_ROWS: usize = 1_000;
/// Maximum weight of a member. A member's share of the replicas is proportional to its weight.
pub const WEIGHT_MAX: u8 = 16;
/// Timeout for one request about a record to one node.
pub const REGISTER_CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for deciding a change to a record. On timeout, the request fails with 503 and an
/// `outcome`. Metric `tertulia_metadata_proposals_total`.
pub const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a write to a record waits for all live nodes to learn of it before it responds.
pub const BROADCAST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node trusts a cached record after its last contact with the record's acceptors. This
/// bounds the delay of a revocation (CachedRecordsExpire). Metric
/// `tertulia_metadata_quorum_reads_total`.
pub const RECORD_CACHE_TTL: Duration = Duration::from_secs(5);
/// How long a revocation waits for an unresponsive member. This is [`RECORD_CACHE_TTL`] plus a
/// margin, because that member's clock may run 2 % slower.
pub const REVOCATION_TIMEOUT: Duration = Duration::from_millis(5_200);
/// How often a node polls each other member for changes to records. A poll also reports the node's
/// commit count. If its data directory is restored from a backup, the loss of commits made since
/// the last report goes undetected (G17).
pub const CHANGES_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of entries in a node's changelog. A peer that is further behind compares digests
/// instead.
pub const CHANGELOG_ENTRIES_MAX: usize = 65_536;
/// Maximum number of changes to metadata records in one response.
pub const CHANGES_BATCH_MAX: usize = 1_000;
/// Maximum number of metadata records requested in one call.
pub const PULL_RECORDS_MAX: usize = 256;
/// Maximum total size of the records in one response. One record is always allowed.
pub const PULL_RECORDS_BYTES_MAX: usize = 1 << 20;
/// How long the gossiped record digests of two members may differ before the records are compared.
/// A recent change propagates within this time.
pub const DIGEST_MISMATCH_GRACE: Duration = Duration::from_secs(5);
/// How often a node compares all its records with those of each other member.
pub const COMPARE_RECORDS_INTERVAL: Duration = Duration::from_secs(60);
/// How often a node looks for tombstones of deleted names that can be removed.
pub const TOMBSTONE_GC_INTERVAL: Duration = Duration::from_secs(5);
/// How long the tombstone of a session or API key is kept after the credential's expiry time. A
/// node that was offline for longer sees on its own clock that the credential has expired
/// (RecordTombstonesAreCollected).
pub const TOMBSTONE_TTL_MS: u64 = 3_600_000;

/// Maximum number of concurrent stream reads and writes on one peer connection. The peer rejects
/// further calls as `overloaded`. Each class of calls has its own connection.
pub const DATA_CALLS_MAX: usize = 1_024;
/// Maximum number of concurrent calls about records and the layout on one peer connection.
pub const CONTROL_CALLS_MAX: usize = 256;
/// Maximum number of concurrent repair calls per peer connection. Kept low because they are large.
pub const REPAIR_CALLS_MAX: usize = 16;
/// Maximum number of open inbound peer connections. Metric `tertulia_peer_connections`.
pub const PEER_CONNECTIONS_MAX: usize = 1_024;
/// Maximum number of peer connections that have not authenticated yet, divided fairly among
/// addresses. The addresses of members have a separate pool of the same size.
pub const PEER_HANDSHAKES_MAX: usize = 256;
/// Timeout for connecting to a peer including the TLS handshake, and for the TLS handshake of an
/// inbound connection.
pub const PEER_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the RPC handshake on a peer connection, covering both directions.
pub const PEER_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of an RPC handshake message.
pub const PEER_HANDSHAKE_BYTES_MAX: usize = 1_024;
/// How long a peer may stay silent while calls are pending. After that, the next call that times
/// out closes the connection.
pub const PEER_UNRESPONSIVE_AFTER: Duration = Duration::from_secs(2);
/// Interval between heartbeats on a peer connection. The server sends them, with its clock reading.
pub const PEER_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Either side closes a peer connection, dropping any data in flight, when it has read nothing for
/// this long (OperationsHaveDeadlines).
pub const PEER_IDLE_TIMEOUT: Duration = OPERATION_TIMEOUT;
/// Added to a call's deadline when its age is checked. The age is measured from the last heartbeat,
/// so it is overestimated by up to one heartbeat interval.
pub const CALL_DEADLINE_SLACK: Duration = Duration::from_millis(500);
/// Backoff after the first failed attempt to connect to a peer. It doubles up to
/// [`PEER_BACKOFF_MAX`], and jitter shortens it by up to half.
pub const PEER_BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Maximum backoff between attempts to connect to a peer.
pub const PEER_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// How long a peer may appear to be starting before failures to connect to it are logged as
/// warnings.
pub const PEER_START_GRACE: Duration = Duration::from_secs(10);
/// How long a call waits for a connection.
pub const PEER_WAIT_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between heartbeats while the server is working on a call.
pub const BUSY_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);
/// How long a call waits for a response or a heartbeat before requests are routed around the peer.
/// The measured round trip and recent delays extend it, up to [`PEER_UNRESPONSIVE_AFTER`]. Metric
/// `tertulia_peer_stalls_total`.
pub const PEER_STALL_TIMEOUT_MIN: Duration = Duration::from_millis(150);
/// The round-trip time, including the time spent behind queued data, at which a connection counts
/// as congested. It recovers at half of this time. Metric `tertulia_peers_congested`.
pub const PEER_CONGESTED_AFTER: Duration = Duration::from_secs(1);
/// How long a commit or a read may take before requests are routed around the node. Metric
/// `tertulia_disk_slow`.
pub const DISK_SLOW_AFTER: Duration = Duration::from_secs(1);
/// How long a commit or a read may take before the node is not ready and counts as down. Metric
/// `tertulia_disk_stalled`.
pub const DISK_STALLED_AFTER: Duration = Duration::from_secs(5);
/// A node gives messages an id before it forwards them, unless it forwards more than this many per
/// second. Sends without a key are then not retried if their replica fails.
pub const SEND_IDS_PER_SECOND_MAX: usize = 500;
/// A queue or topic that remembers this many deduplication keys accepts no more of those ids, so
/// that they do not use up the keys that its owner's quotas allow.
pub const SEND_IDS_PER_STREAM_MAX: usize = 20_000;

/// Maximum size of a frame between nodes.
pub const FRAME_BYTES_MAX: usize = 32 << 20;
/// Maximum number of concurrent receives that a node forwards to one peer. Further ones wait, which
/// leaves room for sends and votes.
pub const CONSUMER_CALLS_MAX: usize = DATA_CALLS_MAX * 3 / 8;
/// How long one call waits for the events of all watches that a node has on a peer. On timeout, the
/// node repeats the call.
pub const WATCH_POLL_TIMEOUT: Duration = Duration::from_secs(15);
/// How often replicas compare streams that have changed.
pub const COMPARE_INTERVAL: Duration = Duration::from_secs(1);
/// A replica is reported as lagging if it lacks something that another replica had this long ago.
pub const REPLICA_LAG_THRESHOLD: Duration = Duration::from_secs(10);
/// Timeout for fetching message counts from a replica.
pub const COUNT_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of streams compared in one call.
pub const COMPARE_STREAMS_MAX: usize = 1_024;
/// Maximum number of entries in a stream's change log. The logs share the node's page cache.
pub const CHANGE_LOG_ENTRIES_MAX: usize = 1 << 18;
/// How often replicas compare the digests of all their slots.
pub const COMPARE_SLOTS_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of stream digests in one response. One full slot is always allowed.
pub const SLOT_STREAMS_MAX: usize = 65_536;
/// Maximum number of messages in one pull response. Client requests can wait behind one response.
pub const PULL_MESSAGES_MAX: usize = 128;
/// Maximum number of messages in a batch of combined sends, receives or settlements. Metric
/// `tertulia_requests_coalesced_total`.
pub const COMBINED_MESSAGES_MAX: usize = 256;
/// Maximum time that a deferred acknowledgment waits for another request's round.
pub const DEFERRED_ACK_DELAY: Duration = Duration::from_millis(50);
/// Maximum total size of the requests in one round. One request is always allowed.
pub const ROUND_BYTES_MAX: usize = 1 << 20;
/// Maximum number of rounds that one replica has not responded to, which leaves room for forwarded
/// requests. Further ones wait while they are awaited, or else reach the replica through repair.
pub const ROUND_CALLS_MAX: usize = DATA_CALLS_MAX / 2;
/// Like [`ROUND_CALLS_MAX`], for the total size of those rounds.
pub const SEND_QUEUE_BYTES_MAX: usize = 64 << 20;
/// Maximum total size of the messages in one pull response. One message is always allowed.
pub const PULL_BYTES_MAX: usize = 1 << 20;
/// Age at which a replica checks whether the other replicas also have a lease that it granted.
pub const GRANT_CHECK_AGE: Duration = Duration::from_secs(10);
/// Number of messages copied over a link before the gaps between their sequence numbers are closed
/// (ContextsAreCompacted).
pub const CLOSE_GAPS_AFTER_MESSAGES: usize = 16;
/// Minimum interval between two attempts to close the gaps of one link.
pub const CLOSE_GAPS_INTERVAL: Duration = Duration::from_secs(1);
/// Number of past incarnations that a stream tracks individually before they are folded into one
/// entry (ContextsAreCompacted).
pub const PAST_INCARNATIONS_MAX: usize = 3;
/// Minimum interval between two attempts to fold the past incarnations of one stream or link.
pub const FOLD_INCARNATIONS_INTERVAL: Duration = Duration::from_secs(10);
/// How often a node looks for keyed messages whose deduplication window has expired.
pub const DEDUP_KEY_GC_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of fully withdrawn receive requests that a reader tracks until none of their
/// messages can still arrive. Further withdrawals are rejected as `overloaded`.
pub const WITHDRAWN_REQUESTS_MAX: usize = 4_096;
/// Maximum number of tombstones of moved messages and removed dead letters per reader. Each is kept
/// for an hour. Beyond the limit, every ack of a settled message under an older lease gets 409.
pub const MOVE_TOMBSTONES_MAX: usize = 16_384;
/// Maximum number of nodes that bootstrap a cluster together. Setting `cluster.seeds`.
pub const SEEDS_MAX: usize = 200;
/// Timeout for querying one node's bootstrap state, including the time to connect.
pub const BOOTSTRAP_CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Initial backoff between bootstrap rounds. It doubles up to [`BOOTSTRAP_BACKOFF_MAX`], and jitter
/// shortens it by up to half.
pub const BOOTSTRAP_BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Maximum backoff between bootstrap rounds.
pub const BOOTSTRAP_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// How often a single node retries binding the peer port if the port was in use at startup. Jitter
/// shortens the interval by up to half.
pub const PEER_BIND_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// How long a connection attempt waits for the DNS lookup of a node that it has no address for.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of IP addresses that are tried for one host name.
pub const ADDRESSES_PER_NAME_MAX: usize = 8;
/// How long a connection attempt waits for one address of a node before it also tries the next.
pub const PEER_ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// How long a member waits for a process to respond at an address, when another member starts.
pub const START_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of a datagram between nodes, small enough to avoid IP fragmentation.
pub const DATAGRAM_BYTES_MAX: usize = 1_200;
/// Maximum number of fragmented messages awaiting reassembly. Beyond that, the oldest is dropped.
pub const PARTIAL_MESSAGES_MAX: usize = 64;
/// Interval between gossip rounds.
pub const GOSSIP_INTERVAL: Duration = Duration::from_millis(500);
/// The node exits if the gossip task is unresponsive for this long.
pub const GOSSIP_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of one node's gossip state.
pub const GOSSIP_NODE_BYTES_MAX: usize = 1_024;
/// How long gossip remembers a node that is down.
pub const GOSSIP_DEAD_NODE_TTL: Duration = Duration::from_secs(3_600);
