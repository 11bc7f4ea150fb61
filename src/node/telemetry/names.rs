//! Every metric of a node: the one place that documents them.

use metrics::Unit;

/// What a metric does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    /// Only rises.
    Counter,
    /// Rises and falls.
    Gauge,
    /// Counts observations in buckets.
    Histogram,
}

impl MetricKind {
    /// Prometheus's word for it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

/// A metric and what it means.
#[derive(Clone, Copy, Debug)]
pub struct Metric {
    /// Its name, as scraped.
    pub name: &'static str,
    /// What it does.
    pub kind: MetricKind,
    /// The unit of its values.
    pub unit: Unit,
    /// What it means.
    pub help: &'static str,
    /// The labels that every use of it carries.
    pub labels: &'static [&'static str],
}

const fn metric(
    name: &'static str,
    kind: MetricKind,
    unit: Unit,
    labels: &'static [&'static str],
    help: &'static str,
) -> Metric {
    Metric { name, kind, unit, help, labels }
}

use MetricKind::{Counter, Gauge, Histogram};
use Unit::{Bytes, Count, Seconds};

/// All metrics.
#[rustfmt::skip]
pub const METRICS: &[Metric] = &[
    metric("tertulia_build_info", Gauge, Count, &["version"],
        "Build information. The value is always 1, and the version label holds the running version."),
    metric("tertulia_ready", Gauge, Count, &[],
        "Whether the node is ready to serve requests, as reported by /readyz. 1 if it is, 0 otherwise."),
    metric("tertulia_log_lines_dropped_total", Counter, Count, &[],
        "Total number of log lines dropped because standard error was blocked or closed."),
    metric("tertulia_messages", Gauge, Count, &["state"],
        "Number of messages in the queues and subscriptions that this node dispatches. Sum over all nodes for the cluster total."),
    metric("tertulia_oldest_message_age_seconds", Gauge, Seconds, &[],
        "Age of the oldest ready or leased message in the queues and subscriptions that this node dispatches."),
    metric("tertulia_queues_under_replicated", Gauge, Count, &[],
        "Number of queues and subscriptions dispatched by this node that have an offline or lagging replica."),
    metric("tertulia_replicas_pending", Gauge, Count, &[],
        "Number of queues and topics assigned to this node by a layout change that it has not copied yet."),
    metric("tertulia_clock_offset_seconds", Gauge, Seconds, &[],
        "Offset of the system clock from cluster time. Positive if the clock is ahead, and 0 if it is within five seconds."),
    metric("tertulia_http_requests_total", Counter, Count, &["method", "route", "status"],
        "Total number of completed HTTP requests, by method, route and status."),
    metric("tertulia_http_request_duration_seconds", Histogram, Seconds, &["route"],
        "Latency distribution of HTTP requests, from request header to response, including long polling."),
    metric("tertulia_http_requests_in_flight", Gauge, Count, &[],
        "Number of HTTP requests in progress, excluding those that are only waiting for messages."),
    metric("tertulia_http_connections", Gauge, Count, &[],
        "Number of open client connections."),
    metric("tertulia_http_memory_bytes", Gauge, Bytes, &[],
        "Memory used for client connections, requests, bodies, frames and unread responses."),
    metric("tertulia_http_rejected_total", Counter, Count, &["reason"],
        "Total number of connections and requests rejected before reaching a handler, by reason."),
    metric("tertulia_certificate_expiry_timestamp_seconds", Gauge, Seconds, &[],
        "Expiry time of the certificate served to clients, in seconds since the Unix epoch."),
    metric("tertulia_certificate_reloads_total", Counter, Count, &["outcome"],
        "Total number of certificate reloads, by outcome (replaced or rejected)."),
    metric("tertulia_sends_total", Counter, Count, &["outcome"],
        "Total number of send requests, by outcome."),
    metric("tertulia_receives_total", Counter, Count, &[],
        "Total number of completed receive requests, including those that returned no messages."),
    metric("tertulia_messages_sent_total", Counter, Count, &[],
        "Total number of messages sent and stored durably."),
    metric("tertulia_messages_received_total", Counter, Count, &[],
        "Total number of messages delivered to consumers, including redeliveries."),
    metric("tertulia_leases_total", Counter, Count, &[],
        "Total number of message leases granted."),
    metric("tertulia_settlements_total", Counter, Count, &["action", "outcome"],
        "Total number of receipts settled, extended or released, by action and outcome."),
    metric("tertulia_consumers_waiting", Gauge, Count, &[],
        "Number of receive requests waiting for a message."),
    metric("tertulia_push_connections", Gauge, Count, &["kind"],
        "Number of open event streams and WebSockets."),
    metric("tertulia_leases_renewed_total", Counter, Count, &[],
        "Total number of leases on pushed messages that the broker renewed on behalf of consumers."),
    metric("tertulia_messages_pushed_total", Counter, Count, &[],
        "Total number of messages pushed over event streams and WebSockets, including redeliveries."),
    metric("tertulia_messages_published_total", Counter, Count, &[],
        "Total number of messages published and stored durably."),
    metric("tertulia_messages_forwarded_total", Counter, Count, &[],
        "Total number of messages forwarded over links."),
    metric("tertulia_link_loops_total", Counter, Count, &[],
        "Total number of messages not forwarded because they reached the link hop limit."),
    metric("tertulia_messages_expired_total", Counter, Count, &[],
        "Total number of messages dropped because they expired."),
    metric("tertulia_messages_dead_lettered_total", Counter, Count, &[],
        "Total number of messages dead-lettered."),
    metric("tertulia_dead_letters_stuck_total", Counter, Count, &[],
        "Total number of failed attempts to move dead letters to a dead-letter queue. The messages stay in their source queue."),
    metric("tertulia_maintenance_errors_total", Counter, Count, &[],
        "Total number of errors while expiring or dead-lettering messages. Failed work is retried."),
    metric("tertulia_delivery_metadata_entries", Gauge, Count, &[],
        "Number of messages whose delay, time to live or group id is held in memory."),
    metric("tertulia_dedup_keys", Gauge, Count, &[],
        "Number of deduplication keys in loaded queues and topics. Each queue or topic holds up to one million."),
    metric("tertulia_streams_loaded", Gauge, Count, &[],
        "Number of queues and topics loaded in memory."),
    metric("tertulia_stream_evictions_total", Counter, Count, &[],
        "Total number of idle queues and topics evicted from memory."),
    metric("tertulia_in_flight_rejected_total", Counter, Count, &[],
        "Total number of receive requests rejected because the queue reached its in-flight limit."),
    metric("tertulia_corrupt_messages", Gauge, Count, &[],
        "Number of messages with an unreadable payload that are awaiting repair."),
    metric("tertulia_messages_repaired_total", Counter, Count, &[],
        "Total number of missing messages that this node fetched from other replicas."),
    metric("tertulia_tombstones_collected_total", Counter, Count, &[],
        "Total number of tombstones of deleted names that this node garbage-collected."),
    metric("tertulia_numbers_not_drawn_total", Counter, Count, &[],
        "Answers of replicas that know messages which this node has not sent: must stay 0."),
    metric("tertulia_set_clashes_total", Counter, Count, &[],
        "Comparisons that found two sets of readers under one version: must stay 0."),
    metric("tertulia_dedup_conflicts_total", Counter, Count, &[],
        "Total number of conflicts between messages with the same deduplication key that this replica resolved."),
    metric("tertulia_repairs_pending", Gauge, Count, &[],
        "Number of queues and topics waiting to be compared with other replicas."),
    metric("tertulia_orphan_leases_total", Counter, Count, &[],
        "Total number of leases dropped because they were not held by a majority."),
    metric("tertulia_receives_withdrawn_total", Counter, Count, &[],
        "Total number of receive requests rolled back because the dispatcher's response was lost."),
    metric("tertulia_record_clashes_total", Counter, Count, &[],
        "Records found decided twice, which must never happen."),
    metric("tertulia_metadata_proposals_total", Counter, Count, &["outcome"],
        "Total number of metadata change proposals, by outcome."),
    metric("tertulia_metadata_quorum_reads_total", Counter, Count, &[],
        "Total number of metadata records confirmed by a quorum read."),
    metric("tertulia_records_pulled_total", Counter, Count, &[],
        "Total number of missed metadata records fetched from other nodes."),
    metric("tertulia_password_hashes_total", Counter, Count, &[],
        "Total number of password hashes computed to store or verify a password."),
    metric("tertulia_logins_total", Counter, Count, &["outcome"],
        "Total number of login attempts, by outcome."),
    metric("tertulia_peer_connections", Gauge, Count, &[],
        "Number of open inbound peer connections."),
    metric("tertulia_peer_rejected_total", Counter, Count, &["reason"],
        "Total number of inbound peer connections rejected, by reason."),
    metric("tertulia_peer_calls_total", Counter, Count, &["class"],
        "Total number of RPCs sent to peers, regardless of outcome."),
    metric("tertulia_peer_bytes_total", Counter, Bytes, &["class"],
        "Total number of request and response bytes of RPCs sent to peers, excluding framing and TLS."),
    metric("tertulia_peer_disconnects_total", Counter, Count, &[],
        "Total number of outbound peer connections that failed or timed out."),
    metric("tertulia_peer_calls_late_total", Counter, Count, &[],
        "Total number of RPCs from peers rejected because their deadline had passed."),
    metric("tertulia_members", Gauge, Count, &["state"],
        "Number of nodes known through gossip, by state (alive or gone)."),
    metric("tertulia_gossip_rejected_total", Counter, Count, &[],
        "Total number of gossip datagrams dropped because they were unauthenticated, replayed, corrupt or malformed."),
    metric("tertulia_requests_coalesced_total", Counter, Count, &[],
        "Total number of sends, receives and settlements coalesced into the quorum round of an earlier request."),
    metric("tertulia_deferred_syncs_forced_total", Counter, Count, &[],
        "Total number of deferred fsyncs forced on spare replicas because other replicas were slow or disagreed."),
    metric("tertulia_commits_total", Counter, Count, &[],
        "Total number of store commits."),
    metric("tertulia_commit_rows", Histogram, Count, &[],
        "Distribution of the number of rows per commit."),
    metric("tertulia_commit_bytes", Histogram, Bytes, &[],
        "Distribution of commit sizes in bytes, including keys."),
    metric("tertulia_fsync_duration_seconds", Histogram, Seconds, &[],
        "Latency distribution of the fsync that makes a commit durable."),
    metric("tertulia_checkpoint_duration_seconds", Histogram, Seconds, &[],
        "Latency distribution of checkpoints, which apply one journal segment to the tables in the background."),
    metric("tertulia_journal_segments", Gauge, Count, &[],
        "Number of journal segments that are open or contain payloads, as of the last checkpoint."),
    metric("tertulia_store_waiting_bytes", Gauge, Bytes, &[],
        "Size in bytes of the writes waiting to be committed."),
    metric("tertulia_store_free_bytes", Gauge, Bytes, &[],
        "Free disk space available to the store, including the ballast."),
    metric("tertulia_store_ballast_bytes", Gauge, Bytes, &[],
        "Disk space preallocated in case other programs fill the disk. Writes fail once it is used up."),
    metric("tertulia_store_low", Gauge, Count, &[],
        "Whether free disk space is below four times the reserve. 1 if it is, 0 otherwise."),
    metric("tertulia_store_full", Gauge, Count, &[],
        "Whether the disk is full except for the reserve, so that new messages are not stored. 1 if it is, 0 otherwise."),
    metric("tertulia_metadata_corrupt", Gauge, Count, &[],
        "Whether corrupt pages or metadata were found since startup, or the only replica of a queue or topic lost rows. 1 if so, 0 otherwise."),
    metric("tertulia_streams_corrupt", Gauge, Count, &[],
        "Number of queues and topics that are corrupt on this node. These replicas do not vote until they are repaired."),
    metric("tertulia_scrub_remaining_streams", Gauge, Count, &[],
        "Number of queues and topics remaining in the current scrub pass."),
    metric("tertulia_scrub_last_pass_timestamp_seconds", Gauge, Seconds, &[],
        "Completion time of the last scrub pass, in seconds since the Unix epoch. 0 until the first pass completes."),
    metric("tertulia_payload_cache_bytes", Gauge, Bytes, &[],
        "Size in bytes of the encrypted payloads cached in memory until delivery."),
];
