//! The limits of connections between nodes, and of failover.

use super::OPERATION_TIMEOUT;
use std::time::Duration;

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
/// this long [R54].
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
/// Maximum number of messages per second that a node gives an id before it forwards them. Further
/// sends without a key are not retried if their replica fails.
pub const SEND_IDS_PER_SECOND_MAX: usize = 500;
/// A queue or topic that remembers this many deduplication keys accepts no more of those ids, so
/// that they do not use up [`super::DEDUP_KEYS_MAX`].
pub const SEND_IDS_PER_STREAM_MAX: usize = 20_000;
