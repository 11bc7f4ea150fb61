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
        "Always 1; the label tells the version."),
    metric("tertulia_ready", Gauge, Count, &[],
        "1 while /readyz says that the node takes requests."),
    metric("tertulia_log_lines_dropped_total", Counter, Count, &[],
        "Log lines that were dropped because standard error did not take them."),
    metric("tertulia_messages", Gauge, Count, &["state"],
        "Messages of the queues and subscriptions that this node dispatches: the sum of all nodes is the cluster's."),
    metric("tertulia_oldest_message_age_seconds", Gauge, Seconds, &[],
        "Time since the oldest of them was sent that is ready or leased."),
    metric("tertulia_queues_under_replicated", Gauge, Count, &[],
        "Queues and subscriptions that this node dispatches, and of which a replica is away or behind."),
    metric("tertulia_streams_to_copy", Gauge, Count, &[],
        "Queues and topics that this node has to keep since the layout changed, and has not copied yet."),
    metric("tertulia_clock_ahead_seconds", Gauge, Seconds, &[],
        "How far the machine's clock is ahead of the cluster's time; 0 within five seconds."),
    metric("tertulia_http_requests_total", Counter, Count, &["method", "route", "status"],
        "Requests answered, by method, route and status."),
    metric("tertulia_http_request_seconds", Histogram, Seconds, &["route"],
        "Time from a request's header to its answer, waits for messages included."),
    metric("tertulia_http_requests_in_flight", Gauge, Count, &[],
        "Requests being worked on, those that only wait for messages left out."),
    metric("tertulia_http_connections", Gauge, Count, &[],
        "Open client connections."),
    metric("tertulia_http_memory_bytes", Gauge, Bytes, &[],
        "Memory charged to clients: connections, requests, bodies, frames, and answers that are not read yet."),
    metric("tertulia_http_refused_total", Counter, Count, &["reason"],
        "Connections and requests turned away before they reached a handler."),
    metric("tertulia_certificate_expiry_timestamp_seconds", Gauge, Seconds, &[],
        "When the certificate that clients see ends, in seconds since 1970."),
    metric("tertulia_certificate_reloads_total", Counter, Count, &["outcome"],
        "Certificates that took the place of another while the node ran, and refused ones."),
    metric("tertulia_sends_total", Counter, Count, &["outcome"],
        "Send requests, by what became of them."),
    metric("tertulia_receives_total", Counter, Count, &[],
        "Receive requests answered, empty answers included."),
    metric("tertulia_messages_sent_total", Counter, Count, &[],
        "Messages stored durably."),
    metric("tertulia_messages_received_total", Counter, Count, &[],
        "Messages handed to receivers, repeats included."),
    metric("tertulia_leases_total", Counter, Count, &[],
        "Leases granted on messages."),
    metric("tertulia_settles_total", Counter, Count, &["action", "outcome"],
        "Receipts settled, extended or released, by what became of them."),
    metric("tertulia_receivers_waiting", Gauge, Count, &[],
        "Receives that wait for a message."),
    metric("tertulia_push_connections", Gauge, Count, &["kind"],
        "Open event streams and WebSockets."),
    metric("tertulia_leases_renewed_total", Counter, Count, &[],
        "Leases of pushed messages that the broker has renewed for their consumers."),
    metric("tertulia_messages_pushed_total", Counter, Count, &[],
        "Messages pushed over event streams and WebSockets, repeats included."),
    metric("tertulia_messages_published_total", Counter, Count, &[],
        "Messages published durably."),
    metric("tertulia_messages_forwarded_total", Counter, Count, &[],
        "Messages that the broker moved along links."),
    metric("tertulia_link_loops_total", Counter, Count, &[],
        "Messages that had come by as many links as may be, and stayed."),
    metric("tertulia_messages_expired_total", Counter, Count, &[],
        "Messages dropped because their time was over."),
    metric("tertulia_messages_dead_total", Counter, Count, &[],
        "Messages that became dead letters."),
    metric("tertulia_dead_letters_stuck_total", Counter, Count, &[],
        "Tries to move dead messages that met an obstacle: they stay in place."),
    metric("tertulia_upkeep_failures_total", Counter, Count, &[],
        "Times that the worker of expiry and deaths was refused and tries again."),
    metric("tertulia_marks", Gauge, Count, &[],
        "Messages whose delay, time to live or group is held in memory."),
    metric("tertulia_remembered_keys", Gauge, Count, &[],
        "Keys of messages that queues and topics in memory remember; each may have a million."),
    metric("tertulia_streams_loaded", Gauge, Count, &[],
        "Queues and topics whose state is in memory."),
    metric("tertulia_streams_let_go_total", Counter, Count, &[],
        "Idle queues and topics whose state was dropped from memory to make room."),
    metric("tertulia_in_flight_refused_total", Counter, Count, &[],
        "Receives refused because too many messages of the queue are under lease."),
    metric("tertulia_holes", Gauge, Count, &[],
        "Messages whose payload cannot be opened and awaits repair."),
    metric("tertulia_messages_repaired_total", Counter, Count, &[],
        "Messages that this node lacked and took from another replica."),
    metric("tertulia_names_forgotten_total", Counter, Count, &[],
        "Free names that were forgotten here, as they are free everywhere."),
    metric("tertulia_numbers_not_drawn_total", Counter, Count, &[],
        "Answers of replicas that know messages which this node has not sent: must stay 0."),
    metric("tertulia_set_clashes_total", Counter, Count, &[],
        "Comparisons that found two sets of readers under one version: must stay 0."),
    metric("tertulia_key_conflicts_total", Counter, Count, &[],
        "Conflicts between two messages under one deduplication key that this replica has resolved."),
    metric("tertulia_comparisons_due", Gauge, Count, &[],
        "Streams that are to be compared with other replicas."),
    metric("tertulia_orphan_grants_total", Counter, Count, &[],
        "Leases dropped because no majority holds them."),
    metric("tertulia_receives_withdrawn_total", Counter, Count, &[],
        "Receives withdrawn as a whole because the answer of their dispatcher was lost."),
    metric("tertulia_record_clashes_total", Counter, Count, &[],
        "Records found decided twice, which must never happen."),
    metric("tertulia_register_rounds_total", Counter, Count, &["outcome"],
        "Changes of records put to their homes, by what became of them."),
    metric("tertulia_register_confirms_total", Counter, Count, &[],
        "Records asked of a majority of their homes before they were believed."),
    metric("tertulia_records_pulled_total", Counter, Count, &[],
        "Records that another node had told of and this one had missed."),
    metric("tertulia_password_hashes_total", Counter, Count, &[],
        "Passwords hashed, to store or to check them."),
    metric("tertulia_logins_total", Counter, Count, &["outcome"],
        "Logins, by what became of them."),
    metric("tertulia_peer_connections", Gauge, Count, &[],
        "Open connections that came from other nodes."),
    metric("tertulia_peer_refused_total", Counter, Count, &["reason"],
        "Connections from other nodes turned away."),
    metric("tertulia_peer_calls_total", Counter, Count, &["class"],
        "Calls made of other nodes, whatever became of them."),
    metric("tertulia_peer_bytes_total", Counter, Bytes, &["class"],
        "Bytes of the calls made of other nodes and of their answers, without framing and TLS."),
    metric("tertulia_peer_lost_total", Counter, Count, &[],
        "Connections to other nodes that broke or fell silent."),
    metric("tertulia_peer_calls_late_total", Counter, Count, &[],
        "Calls of other nodes refused because they came after their time."),
    metric("tertulia_members", Gauge, Count, &["state"],
        "Nodes that gossip knows of: alive, or remembered."),
    metric("tertulia_gossip_refused_total", Counter, Count, &[],
        "Datagrams thrown away: of strangers, repeated, bent, or not to be put together."),
    metric("tertulia_gathered_requests_total", Counter, Count, &[],
        "Sends, receives and settlements that were decided together with an earlier one, and needed no quorum of their own."),
    metric("tertulia_spares_hurried_total", Counter, Count, &[],
        "Replicas that were allowed to put off their fsync and were then needed, as the others were late or disagreed."),
    metric("tertulia_commits_total", Counter, Count, &[],
        "Commits of the store."),
    metric("tertulia_commit_rows", Histogram, Count, &[],
        "Rows written in one commit."),
    metric("tertulia_commit_bytes", Histogram, Bytes, &[],
        "Bytes written in one commit, keys included."),
    metric("tertulia_fsync_seconds", Histogram, Seconds, &[],
        "Time until the disk has made a commit durable."),
    metric("tertulia_checkpoint_seconds", Histogram, Seconds, &[],
        "Time to put the rows of one segment of the journal into the tables, beside the commits."),
    metric("tertulia_journal_segments", Gauge, Count, &[],
        "Segments of the journal that are open or hold payloads, as of the last checkpoint."),
    metric("tertulia_store_waiting_bytes", Gauge, Bytes, &[],
        "Writes that wait for their commit."),
    metric("tertulia_store_free_bytes", Gauge, Bytes, &[],
        "Free space of the disk under the store, with the ballast."),
    metric("tertulia_store_ballast_bytes", Gauge, Bytes, &[],
        "Room that the store holds for a disk that other programs fill; when it is gone, writes fail."),
    metric("tertulia_store_low", Gauge, Count, &[],
        "1 while the disk has less room than four times its reserve."),
    metric("tertulia_store_full", Gauge, Count, &[],
        "1 while the disk is full up to its reserve, and stores nothing that is sent."),
    metric("tertulia_metadata_damaged", Gauge, Count, &[],
        "1 if damaged pages or metadata were found since the node started, or the only copy of a queue or topic lost rows."),
    metric("tertulia_streams_damaged", Gauge, Count, &[],
        "Queues and topics that are damaged on this disk: they do not vote until they are repaired."),
    metric("tertulia_scrub_remaining_streams", Gauge, Count, &[],
        "Queues and topics that the scrubber's current pass has not read yet."),
    metric("tertulia_scrub_last_pass_timestamp_seconds", Gauge, Seconds, &[],
        "When the scrubber finished its last pass, in Unix time. 0 before the first one."),
    metric("tertulia_payload_cache_bytes", Gauge, Bytes, &[],
        "Sealed payloads kept in memory until delivered."),
];
