//! Every bound of a node on one page: its value and unit, the setting that changes it (where one
//! does), and the metric that shows it being met. Of a bound that is called shared, one user or address gets
//! half at most; `base::shares` has the rule.

use std::time::Duration;

/// Open client connections, shared by address. Metric `tertulia_http_connections`.
pub const CONNECTIONS_MAX: usize = 10_000;
/// Bytes of memory for the TLS and HTTP buffers of all client connections, shared by address. Above it the
/// address's longest idle connection is closed. Metric `tertulia_http_memory_bytes`.
pub const CONNECTION_POOL_BYTES_MAX: usize = 512 << 20;
/// Bytes that each connection is charged. `tests/bench/connections.py BINARY` measures what an idle one takes.
pub const CONNECTION_OVERHEAD_BYTES: usize = 32 << 10;
/// Bytes to which a connection's buffers grow at most for what it reads, and again for what it cannot write.
pub const CONNECTION_BUFFER_BYTES_MAX: usize = 128 << 10;
/// Client requests being worked on, waits not counted; shared by user, with all strangers as one. Above it
/// 503 `overloaded`. Metric `tertulia_http_requests_in_flight`.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 2_048;
/// Receives waiting for a message, shared by user; above it 503 `overloaded`. Metric
/// `tertulia_receivers_waiting`.
pub const CONSUMERS_WAITING_MAX: usize = 20_000;
/// Parameters in a request's query or form; above it 422 `validation`.
pub const PARAMETERS_MAX: usize = 32;
/// Bytes of a request's header; above it 431 `too-large`. Metric `tertulia_http_refused_total`.
pub const HEADER_BYTES_MAX: usize = 64 << 10;
/// Fields of a request's header, as hyper bounds them for HTTP/1.1; above it 431 `too-large`.
pub const HEADER_FIELDS_MAX: usize = 100;
/// Time a client has for a request's header.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time a connection may stay open between two requests: longer than most clients keep one, so
/// that the client closes it first and no request crosses the closing. Setting `http.idle_seconds`.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// Time a client has for the TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time a client has for a request's body.
pub const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// Requests at once on one HTTP/2 connection.
pub const HTTP2_STREAMS_MAX: u32 = 128;
/// Bytes of a request's body. Setting `http.max_body_bytes`; above it 413 `too-large`.
pub const BODY_BYTES_MAX: usize = 24 << 20;
/// What `http.max_body_bytes` may be at most: a send goes to the other nodes in one frame, with what
/// each message has beside its body.
pub const BODY_BYTES_HARD_MAX: usize = FRAME_BYTES_MAX - (4 << 20);
/// Bytes of a request's body where no credentials are needed; above it 413 `too-large`.
pub const PUBLIC_BODY_BYTES_MAX: usize = 64 << 10;
/// Bytes of a body that carries no messages; above it 413 `too-large`.
pub const CONTROL_BODY_BYTES_MAX: usize = 1 << 20;
/// Bytes of a refused body that are read and thrown away so that the client sees the answer.
pub const BODY_DISCARD_BYTES_MAX: usize = 64 << 20;
/// Time for which a refused body is read and thrown away.
pub const BODY_DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of memory for the requests, bodies, frames and unread answers of all users; shared by user, and an
/// address gets three quarters at most. Above it 503 `overloaded`. Metric `tertulia_http_memory_bytes`.
pub const USER_POOL_BYTES_MAX: usize = 768 << 20;
/// Bytes of memory for clients that have not shown valid credentials, shared by address.
pub const ANONYMOUS_POOL_BYTES_MAX: usize = 32 << 20;
/// Bytes of memory for unread answers that refuse a request, shared by address; above it they have no body.
pub const ERROR_POOL_BYTES_MAX: usize = 16 << 20;
/// Bytes that a request, a WebSocket or a consumer is charged for its tasks and buffers, beside its head and
/// its body. `tests/bench/connections.py BINARY` measures what a waiting request takes.
pub const REQUEST_OVERHEAD_BYTES: usize = 32 << 10;
/// How many times its size a complete body is charged: it is parsed, sealed and written while it is kept.
pub const BODY_COST_FACTOR: usize = 4;
/// Bytes of an unfinished head that a connection holds without being charged: one frame of HTTP/2.
pub const SMALL_HEAD_BYTES_MAX: usize = 16 << 10;
/// Bytes that a larger head is charged, as a stranger's, until it is complete. In HTTP/2 a single byte may stand
/// for a whole field, so the bytes that have arrived say nothing of the table that is built from them.
pub const LARGE_HEAD_BYTES: usize = 8 * HEADER_BYTES_MAX;
/// Bytes that an answer is charged until it is read, beside its body.
pub const RESPONSE_OVERHEAD_BYTES: usize = 4 << 10;
/// Bytes of request bodies that an HTTP/2 client may send on one connection before the node reads them.
pub const HTTP2_WINDOW_BYTES: u32 = 1 << 20;
/// Bytes of a large answer that are handed to a connection at once. A client that does not take so many
/// within [`BODY_TIMEOUT`] loses the answer.
pub const RESPONSE_CHUNK_BYTES: usize = 64 << 10;
/// Bytes of large messages that are being read from the disk at once; further reads wait.
pub const LARGE_READS_BYTES_MAX: usize = 32 << 20;
/// Bytes up to which a read from the disk does not count as large.
pub const SMALL_READ_BYTES_MAX: usize = 256 << 10;
/// Bytes up to which parsing, sealing, opening and encoding keep a thread of the runtime from its other tasks.
pub const INLINE_WORK_BYTES_MAX: usize = 256 << 10;
/// Larger bodies and frames that are being parsed at once, on half of the cores at most; further ones wait.
pub const LARGE_PARSE_CONCURRENCY: usize = 4;
/// Time an operation may take, waits for messages apart [R54].
pub const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Event streams and WebSockets open at once, shared by user; above it 503 `overloaded`. Metric
/// `tertulia_push_connections`.
pub const PUSH_CONNECTIONS_MAX: usize = 5_000;
/// Consumers of one WebSocket; above it 429 `quota`.
pub const CONSUMERS_PER_CONNECTION_MAX: usize = 100;
/// Operations at once on one WebSocket; above it nothing more is read from it.
pub const CONNECTION_OPERATIONS_MAX: usize = 16;
/// Messages a consumer may still be sent: its credit.
pub const CREDIT_MAX: i32 = 1_000;
/// Messages that one consumer may hold unsettled; above it nothing is pushed to it.
pub const CONSUMER_UNSETTLED_MAX: usize = 10_000;
/// Messages that an event stream's client may hold unsettled.
pub const SSE_IN_FLIGHT_MAX: i32 = 100;
/// Messages that an event stream's client may hold unsettled, by default.
pub const SSE_IN_FLIGHT_DEFAULT: i32 = 10;
/// Messages leased ahead for a consumer.
pub const PREFETCH_MESSAGES_MAX: usize = 16;
/// Bytes of bodies leased ahead for a consumer; one message always fits.
pub const PREFETCH_BYTES_MAX: usize = 256 << 10;
/// Time for which a message leased ahead may lie before it is given back, in ms; half its lease
/// where that is shorter.
pub const PREFETCH_AGE_MS_MAX: u64 = 10_000;
/// How often a consumer's leases, rights and session are looked at when nothing else happens.
pub const CONSUMER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Silence after which an event stream gets a comment.
pub const SSE_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Time a WebSocket's client has for its first frame, if it brought no credentials.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a WebSocket's client is pinged.
pub const PING_INTERVAL: Duration = Duration::from_secs(20);
/// Silence after which a WebSocket is closed.
pub const WEBSOCKET_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Messages in one send.
pub const SEND_BATCH_MAX: usize = 100;
/// Messages in one receive.
pub const RECEIVE_BATCH_MAX: i32 = 100;
/// Bytes of bodies in one receive's answer; at least one message always fits.
pub const RECEIVE_BYTES_MAX: usize = 8 << 20;
/// Receipts in one settlement.
pub const SETTLEMENT_BATCH_MAX: usize = 1_000;
/// Characters of the reason that is given with a release.
pub const REASON_CHARS_MAX: usize = 1_024;
/// Dead letters in one redrive.
pub const REDRIVE_BATCH_MAX: usize = 1_000;
/// Dead letters in one redrive, by default.
pub const REDRIVE_BATCH_DEFAULT: i32 = 100;
/// Keyed messages that one queue or topic remembers; above it 429 `quota`. While a replica is away, none is
/// forgotten. Metric `tertulia_remembered_keys`, the sum of all queues and topics.
pub const DEDUP_KEYS_MAX: usize = 1_000_000;
/// Messages with a delay, a time to live or a group that all queues together remember in memory, shared by
/// the queues' owners; above it 503 `overloaded`. Metric `tertulia_marks`.
pub const DELIVERY_META_ENTRIES_MAX: usize = 1_000_000;
/// Links that a message may pass one after the other. A message that would pass more is in a loop, and
/// stays where it is. Metric `tertulia_link_loops_total`.
pub const LINK_HOPS_MAX: u8 = 8;
/// Seconds a receive may wait.
pub const WAIT_SECONDS_MAX: i32 = 30;
/// Seconds of a lease.
pub const LEASE_SECONDS_MAX: i32 = 43_200;
/// Bytes of one message's body, attributes and content type, at most.
pub const MESSAGE_BYTES_MAX: i32 = 16 << 20;
/// Copies of a stream, at most.
pub const REPLICAS_MAX: i32 = 7;
/// Attributes of one message.
pub const ATTRIBUTES_MAX: usize = 32;
/// Bytes of one attribute's value.
pub const ATTRIBUTE_VALUE_BYTES_MAX: usize = 1_024;
/// Characters of an attribute's key.
pub const ATTRIBUTE_KEY_CHARS_MAX: usize = 128;
/// Characters of a group's name, of a message's `dedup_id`, and of an `Idempotency-Key`.
pub const KEY_CHARS_MAX: usize = 128;
/// Seconds of a delay or a time to live, whatever the queue's retention.
pub const DELAY_SECONDS_MAX: i32 = 315_360_000;
/// Characters of a content type.
pub const CONTENT_TYPE_CHARS_MAX: usize = 255;
/// Characters of a routing key, and of a pattern of them.
pub const ROUTING_KEY_CHARS_MAX: usize = 255;
/// Words of a pattern of routing keys; below 32, as each takes a bit.
pub const PATTERN_SEGMENTS_MAX: usize = 16;
/// Bytes of all messages of one queue or topic, as far as its `max_bytes` may go: the largest whole
/// number that every JSON reader keeps exactly. Above that setting 429 `quota`.
pub const STREAM_BYTES_MAX: i64 = (1 << 53) - 1;
/// Characters of a receipt.
pub const RECEIPT_CHARS_MAX: usize = 512;

/// Items on one page of a list.
pub const PAGE_MAX: i32 = 500;
/// Items on one page of a list, by default.
pub const PAGE_DEFAULT: i32 = 100;
/// Queues of one user; above it 429 `quota`.
pub const QUEUES_PER_USER_MAX: usize = 10_000;
/// Topics of one user; above it 429 `quota`.
pub const TOPICS_PER_USER_MAX: usize = 10_000;
/// Subscriptions of one topic; above it 429 `quota`.
pub const SUBSCRIPTIONS_PER_TOPIC_MAX: usize = 1_000;
/// Sessions of one user; the oldest ends when one more begins.
pub const SESSIONS_PER_USER_MAX: usize = 100;
/// API keys of one user; above it 429 `quota`.
pub const API_KEYS_PER_USER_MAX: usize = 100;
/// Grants of one object; above it 429 `quota`.
pub const GRANTS_PER_OBJECT_MAX: usize = 1_000;
/// Seconds of a session where the caller says nothing.
pub const SESSION_SECONDS_DEFAULT: i32 = 43_200;
/// Seconds of a session.
pub const SESSION_SECONDS_MAX: i32 = 2_592_000;
/// Failed logins of one user name from one address in a minute, at all nodes together; above it 429
/// `rate-limited`.
pub const FAILED_LOGINS_PER_MINUTE: u32 = 10;
/// Failed logins of one user name from all addresses in a minute; above it only addresses are let in from
/// which the user has logged in before.
pub const FAILED_LOGINS_TOTAL_PER_MINUTE: u32 = 100;
/// How long a node remembers that a user has logged in from an address, in ms.
pub const KNOWN_ADDRESS_TTL_MS: u64 = 30 * 24 * 3_600 * 1_000;
/// Logins from one address in a minute; above it 429 `rate-limited`.
pub const LOGINS_PER_MINUTE: u32 = 300;
/// Registrations from one address in a minute; above it 429 `rate-limited`.
pub const REGISTRATIONS_PER_MINUTE: u32 = 100;
/// Names and addresses whose rates are remembered at once.
pub const RATE_LIMIT_ENTRIES_MAX: usize = 100_000;
/// How long after their end the records of sessions and API keys are freed, in ms. A node whose clock is
/// ahead by less ends none too early.
pub const CREDENTIAL_GC_DELAY_MS: u64 = 24 * 3_600 * 1_000;
/// Ended sessions and API keys whose records are freed in one go.
pub const CREDENTIAL_GC_BATCH_MAX: usize = 500;
/// Passwords being hashed at once: each takes 32 MiB and a core. Metric
/// `tertulia_password_hashes_total`.
pub const PASSWORD_HASH_CONCURRENCY: usize = 2;
/// Passwords waiting to be hashed; above it 503 `overloaded`.
pub const PASSWORD_HASH_QUEUE_MAX: usize = 32;
/// Passwords of one address that are being hashed, or wait among [`PASSWORD_HASH_QUEUE_MAX`]. Its other
/// requests wait for their turn without delaying other addresses.
pub const PASSWORD_HASHES_PER_ADDRESS: usize = 2;
/// How long a request waits for the turn of its address; after it 503 `overloaded`.
pub const PASSWORD_PERMIT_TIMEOUT: Duration = Duration::from_secs(8);
/// How old a count of a user's messages may be until a quota has them counted again. A count that takes long
/// is used for ten times as long as it took.
pub const USAGE_CACHE_TTL: Duration = Duration::from_secs(1);
/// The greatest value of a quota: the largest whole number that every JSON reader keeps exactly.
pub const QUOTA_MAX: i64 = STREAM_BYTES_MAX;
/// Passwords remembered as checked against a version of their user (HTTP Basic).
pub const BASIC_CACHE_ENTRIES_MAX: usize = 10_000;

/// Bytes of writes waiting for the disk; above it 503 `overloaded`. Metric
/// `tertulia_store_waiting_bytes`.
pub const STORE_WAITING_BYTES_MAX: usize = 64 << 20;
/// The part of [`STORE_WAITING_BYTES_MAX`] that only settles, releases and deletes may use.
pub const STORE_WAITING_BYTES_RESERVE: usize = 8 << 20;
/// Rows in one commit. Metric `tertulia_commit_rows`.
pub const COMMIT_ROWS_MAX: usize = 8_192;
/// Bytes in one commit.
pub const COMMIT_BYTES_MAX: usize = 16 << 20;
/// Bytes of one segment of the journal. A start after a kill reads two of them, and the rows of two are in memory,
/// without the payloads. Setting `store.segment_bytes`. Metric `tertulia_journal_segments`.
pub const SEGMENT_BYTES: u64 = 16 << 20;
/// Rows in memory after which a checkpoint puts them into the tables; as many again are on their way there. Metric
/// `tertulia_checkpoint_seconds`.
pub const MEMTABLE_ROWS_MAX: usize = 16_384;
/// Age of a segment from which its next commit begins a checkpoint. Until then, a damaged record costs a whole
/// commit if the node is killed; in the tables it would cost one row.
pub const SEGMENT_AGE_MAX: Duration = Duration::from_secs(60);
/// Segments of which less than a quarter is in use and that are left as they are: a queue that is being read
/// empties them soon. The payloads of further ones are moved into the tables.
pub const SPARSE_SEGMENTS_MAX: usize = 4;
/// Bytes of free disk below which sends are refused with 503 `overloaded`; settles and deletes go
/// on. Setting `store.reserve_bytes`. Metric `tertulia_store_free_bytes`.
pub const DISK_RESERVE_BYTES: u64 = 256 << 20;
/// Bytes of the reserve that are held in a file, and half of it at most: room for the largest checkpoint. Metric
/// `tertulia_store_ballast_bytes`.
pub const BALLAST_BYTES_MAX: u64 = 128 << 20;
/// With less room than so many reserves a node reports its disk as nearly full. Metric `tertulia_store_low`.
pub const DISK_LOW_FACTOR: u64 = 4;
/// Bytes of log lines that wait to be written; further lines are dropped. Metric
/// `tertulia_log_lines_dropped_total`.
pub const LOG_WAITING_BYTES_MAX: usize = 1 << 20;
/// Time within which a refusal or a warning is logged once; its repeats are counted.
pub const LOG_DEDUP_WINDOW: Duration = Duration::from_secs(60);
/// Different refusals or warnings of one kind that are logged within that time; the others are counted by address.
pub const LOG_VARIANTS_MAX: usize = 256;
/// Queues and subscriptions that one answer of `/metrics` names: those with the most messages. Metric
/// `tertulia_queues_left_out`.
pub const METRICS_QUEUES_MAX: usize = 200;
/// Queues and subscriptions whose counts one node tells the others: those with the most messages.
pub const STATS_READERS_MAX: usize = 20_000;
/// How long a node has to tell its counts.
pub const PEER_STATS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time for which a member that is told to end is not ready and still answers, so that a load balancer turns away
/// from it first. Setting `shutdown.notice_seconds`.
pub const SHUTDOWN_DELAY: Duration = Duration::from_secs(2);
/// Bytes of the page cache. Setting `store.cache_bytes`.
pub const CACHE_BYTES: usize = 32 << 20;
/// Queues and topics whose state is kept in memory while they are not in use; those in use may be more.
/// Metric `tertulia_streams_loaded`.
pub const STREAMS_LOADED_MAX: usize = 10_000;
/// Messages of one queue whose place is held in memory; the rest is read when it is their turn.
pub const WINDOW_MESSAGES_MAX: usize = 4_096;
/// Bytes of sealed payloads kept in memory until delivered, all queues together. Metric
/// `tertulia_payload_cache_bytes`.
pub const PAYLOAD_CACHE_BYTES_MAX: usize = 32 << 20;
/// How often the service clock is persisted when nothing else is written.
pub const SERVICE_CLOCK_PERSIST_INTERVAL: Duration = Duration::from_secs(10);
/// How far ahead of this node's clock a stamp may be and still be merged, in ms [R44].
pub const HLC_SKEW_MS_MAX: u64 = 500;
/// Placement slots of a cluster, fixed when it is founded.
pub const SLOTS: u16 = 256;

/// Homes of a record, its acceptors, in a cluster of up to four members.
pub const ACCEPTORS: usize = 3;
/// Homes of a record in a cluster of at least so many members: any two of them may fail.
pub const ACCEPTORS_MAX: usize = 5;
/// How long a member has to be away until the others keep all copies without it. Until then, no
/// `Idempotency-Key` is forgotten of which it may still have a message.
pub const EXCLUDE_AFTER: Duration = Duration::from_secs(15 * 60);
/// How often a node checks which members are away.
pub const EXCLUSION_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How often a node that has something to copy for a change of the layout tries again what it could not
/// copy, at most.
pub const HANDOFF_BACKOFF: Duration = Duration::from_millis(500);
/// How long a member that is needed only because of a change of the layout may block a majority, until the
/// change is taken back to its first phase.
pub const ROLLBACK_AFTER: Duration = Duration::from_secs(2);
/// Queues and topics without open messages that a new replica asks an old one for in one call.
pub const HANDOFF_IDLE_BATCH_MAX: usize = 256;
/// Queues and topics with open messages that a new replica copies at once.
pub const HANDOFF_CONCURRENCY: usize = 16;
/// How long a receiver that may wait puts off its first try, while its node has no message for it.
pub const FIRST_POLL_DELAY: Duration = Duration::from_millis(20);
/// Rows of a stream that a node no longer has to keep, removed in one commit.
pub const DROP_BATCH_ROWS: usize = 1_000;
/// The greatest weight of a member: its share of the copies, where another member has 1.
pub const WEIGHT_MAX: u8 = 16;
/// Time for one question about a record to one node.
pub const REGISTER_CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Time to decide a change of a record; above it 503 with `outcome`. Metric
/// `tertulia_register_rounds_total`.
pub const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for which the answer to a change waits until all nodes that seem alive know it.
pub const BROADCAST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node believes its copy of a record, which may have been revoked, after it last heard from the
/// record's homes [R42]. Metric `tertulia_register_confirms_total`.
pub const RECORD_CACHE_TTL: Duration = Duration::from_secs(5);
/// How long a revocation waits for a member that does not answer: [`RECORD_CACHE_TTL`] by that member's clock,
/// which may run 2 % slower.
pub const REVOCATION_TIMEOUT: Duration = Duration::from_millis(5_200);
/// How often a node asks each other member what has changed.
pub const CHANGES_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Changes of records that a node remembers in order; a node that is further behind compares digests.
pub const CHANGELOG_ENTRIES_MAX: usize = 65_536;
/// Changes of records told in one answer.
pub const CHANGES_BATCH_MAX: usize = 1_000;
/// Records asked for in one call.
pub const PULL_RECORDS_MAX: usize = 256;
/// Bytes of records in one answer, but one always fits.
pub const PULL_RECORDS_BYTES_MAX: usize = 1 << 20;
/// How long the digests of two members' records may differ in gossip until the records are compared: a
/// change that was just decided arrives sooner.
pub const DIGEST_MISMATCH_GRACE: Duration = Duration::from_secs(5);
/// How often a node compares all its records with each other member's.
pub const COMPARE_RECORDS_INTERVAL: Duration = Duration::from_secs(60);
/// How often free names are looked for that can be forgotten.
pub const TOMBSTONE_GC_INTERVAL: Duration = Duration::from_secs(5);
/// How long an ended session or API key is remembered after its time, in ms. A node that was away for
/// longer finds by its own clock that it has ended [F28].
pub const TOMBSTONE_TTL_MS: u64 = 3_600_000;

/// Bytes of one frame between nodes.
pub const FRAME_BYTES_MAX: usize = 32 << 20;
/// How long a node that is no replica of a stream watches it at a replica before it asks again.
pub const WATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// How often replicas compare their streams, when something has changed or a receiver waits.
pub const COMPARE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a replica may not be known to have all of a stream before it is reported as behind.
pub const REPLICA_LAG_THRESHOLD: Duration = Duration::from_secs(3);
/// How long a replica has to count messages.
pub const COUNT_TIMEOUT: Duration = Duration::from_millis(500);
/// Streams compared in one call.
pub const COMPARE_STREAMS_MAX: usize = 1_024;
/// How often replicas compare the digests of all their slots.
pub const COMPARE_SLOTS_INTERVAL: Duration = Duration::from_secs(5);
/// Streams whose digests are told in one answer; those of one slot always fit.
pub const SLOT_STREAMS_MAX: usize = 65_536;
/// Messages that a peer is sent in one answer.
pub const PULL_MESSAGES_MAX: usize = 512;
/// Messages of several sends, receives or settlements that are decided together. Metric `tertulia_gathered_requests_total`.
pub const COALESCED_MESSAGES_MAX: usize = 256;
/// Time for which a batch of them that is not decided yet keeps the next one waiting.
pub const COALESCE_WAIT_MAX: Duration = Duration::from_millis(50);
/// Messages of several sends that go to a replica in one call; those of one send always fit.
pub const PEER_BATCH_MESSAGES_MAX: usize = 512;
/// Bytes of messages of several sends that go to a replica in one call.
pub const PEER_BATCH_BYTES_MAX: usize = 1 << 20;
/// Bytes that wait to be sent to one replica, which may have stopped answering. What comes beyond them is
/// not sent; repair brings it.
pub const SEND_QUEUE_BYTES_MAX: usize = 64 << 20;
/// Bytes of messages that a peer is sent in one answer, but one message always fits.
pub const PULL_BYTES_MAX: usize = 1 << 20;
/// How old a grant is before a replica asks whether others hold it too.
pub const ORPHAN_CHECK_AGE: Duration = Duration::from_secs(10);
/// Copies along a link after which the gaps between their numbers are closed [F16].
pub const CLOSE_GAPS_AFTER_COPIES: usize = 16;
/// The least time between two closings of one link's gaps.
pub const CLOSE_GAPS_INTERVAL: Duration = Duration::from_secs(1);
/// Ended boots of nodes that a stream remembers one by one, until they are folded into one entry [F16].
pub const PAST_INCARNATIONS_MAX: usize = 3;
/// The least time between two attempts to fold the ended boots of one stream, or of one link's copies.
pub const FOLD_INCARNATIONS_INTERVAL: Duration = Duration::from_secs(10);
/// How often keyed messages whose window is over are looked for.
pub const DEDUP_KEY_GC_INTERVAL: Duration = Duration::from_secs(10);
/// Reads and writes of streams at once on one connection between nodes; above it the far end
/// answers `overloaded`. Each class of calls has a connection of its own.
pub const DATA_CALLS_MAX: usize = 1_024;
/// Calls about records and the layout at once on one connection between nodes.
pub const CONTROL_CALLS_MAX: usize = 256;
/// Repair calls at once on one connection between nodes: few and large.
pub const REPAIR_CALLS_MAX: usize = 16;
/// Open connections of other nodes. Metric `tertulia_peer_connections`.
pub const PEER_CONNECTIONS_MAX: usize = 1_024;
/// Connections that have not yet shown which node they come from, shared by address. The addresses of members
/// have as many again for themselves.
pub const PEER_HANDSHAKES_MAX: usize = 256;
/// Time to connect to another node and shake hands with it, or to shake hands with one that connects.
pub const PEER_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for both greetings of a connection between nodes.
pub const PEER_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of a greeting between nodes.
pub const PEER_HANDSHAKE_BYTES_MAX: usize = 1_024;
/// Time for which nothing at all was read from a node that was asked, until a call that ran into
/// its deadline ends the connection.
pub const PEER_UNRESPONSIVE_AFTER: Duration = Duration::from_secs(2);
/// Time between two heartbeats on a connection between nodes. The answering end sends them, with its clock.
pub const PEER_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which nothing at all was read from the far end, until either end drops the connection,
/// and with it whatever was still on its way [R54].
pub const PEER_IDLE_TIMEOUT: Duration = OPERATION_TIMEOUT;
/// Added to a call's deadline when its age is checked: the age is counted from the last heartbeat, and so
/// overestimated by up to one period.
pub const CALL_DEADLINE_SLACK: Duration = Duration::from_millis(500);
/// Receive requests of a reader that were withdrawn as a whole, and are remembered until none of their
/// messages can arrive any more; more are refused as `overloaded`.
pub const WITHDRAWN_REQUESTS_MAX: usize = 4_096;
/// Moved messages and removed dead letters that a reader remembers for an hour. Beyond that, every acknowledgement
/// of a settled message under an older lease gets 409.
pub const MOVE_TOMBSTONES_MAX: usize = 16_384;
/// Pause after the first failed attempt to reach a node; each next one is twice as long, up to
/// [`PEER_BACKOFF_MAX`], and up to half shorter by chance.
pub const PEER_BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Pause between two attempts to reach a node, at most.
pub const PEER_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Time for which a call waits for a connection.
pub const PEER_WAIT_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a node tells the others how many commits it has made. If its folder is replaced by an older
/// copy, the loss of later commits goes unnoticed.
pub const COMMIT_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Nodes that found a cluster together. Setting `cluster.seeds`.
pub const SEEDS_MAX: usize = 200;
/// Time to ask one node how far the founding of the cluster is, the connection to it included.
pub const BOOTSTRAP_CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two rounds of questions before the cluster is founded, at first; each next one is twice as
/// long, up to [`BOOTSTRAP_BACKOFF_MAX`], and up to half shorter by chance.
pub const BOOTSTRAP_BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Pause between two rounds of questions before the cluster is founded, at most.
pub const BOOTSTRAP_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// How often a node that is alone tries to open the port for other nodes, if the port was taken when it
/// started; up to half shorter by chance.
pub const PEER_BIND_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Pause between two rounds of looking for members whose addresses are unknown, at most.
pub const DISCOVERY_BACKOFF_MAX: Duration = Duration::from_secs(10);
/// Bytes of one datagram between nodes: below what any line carries in one piece.
pub const DATAGRAM_BYTES_MAX: usize = 1_200;
/// Messages in pieces whose rest has not come yet; above it the oldest is given up.
pub const PARTIAL_MESSAGES_MAX: usize = 64;
/// Time between two rounds of gossip.
pub const GOSSIP_INTERVAL: Duration = Duration::from_millis(500);
/// How long the gossip task may not respond until the node ends.
pub const GOSSIP_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of what gossip tells of one node.
pub const GOSSIP_NODE_BYTES_MAX: usize = 1_024;
/// How long a node that is gone is remembered.
pub const GOSSIP_DEAD_NODE_TTL: Duration = Duration::from_secs(3_600);
