//! Situations that a night of runs has to reach: a workload that never reaches one proves nothing about it.
//! Almost all are found in what clients saw, so that the product needs no code for them.

use crate::common::check::{Line, Op, Outcome};
use std::collections::BTreeMap;
use tertulia_store::Table;

/// Noted by clients and by the cluster as they run.
pub const SEND_DEDUPLICATED: &str = "a keyed send repeated was answered from memory";
pub const DEAD_LETTER_RECEIVED: &str = "a dead letter was received";
pub const REDRIVEN: &str = "dead letters were redriven";
pub const PURGED: &str = "a purge took messages";
pub const BROWSED: &str = "messages were browsed";
pub const ACKED_ON_OTHER_NODE: &str = "an ack was done at another node than the receive";
pub const DEAD_LETTER_MOVED: &str = "a dead letter came where it was moved to";
pub const SUBSCRIPTION_DELETED: &str = "a reader left its topic";
pub const KEY_REUSED: &str = "a key was used again after its window";
pub const TOMBSTONES_COLLECTED: &str = "names that were free everywhere were forgotten";
pub const DISK_RESTORED: &str = "a disk was put back to what it was";
pub const STORE_REPLACED: &str = "a node that had set its store aside became a member again";
pub const CORRUPT_MESSAGE_FOUND: &str = "a message did not open, and its node knew";
pub const CORRUPT_STREAM_REPAIRED: &str = "a stream whose rows were damaged was copied anew";
pub const FULL_DISK_WRITE: &str = "a node wrote to a disk that was full to the last byte";
pub const STALE_PAGE_CACHE: &str =
    "a node started on a cache that showed what a failed fsync had lost";
pub const READ_FAILED: &str = "a read failed with a transient error";
pub const BAD_SECTOR_READ: &str = "a read ran into a bad sector";
pub const PAGE_ZEROED: &str = "a whole page was zeroed";
const CORRUPT_ROWS: [(Table, &str); 11] = [
    (Table::Node, "a row about the node itself was damaged"),
    (Table::Records, "a decided record was damaged"),
    (Table::Acceptors, "a vote on a record was damaged"),
    (Table::Streams, "a row of the table `streams` was damaged"),
    (Table::Messages, "a row of the table `messages` was damaged"),
    (Table::Sizes, "a row of the table `sizes` was damaged"),
    (Table::Grants, "a row of the table `grants` was damaged"),
    (Table::Attempts, "a row of the table `attempts` was damaged"),
    (Table::Pending, "a row of the table `open` was damaged"),
    (Table::DeliveryMeta, "a row of the table `marks` was damaged"),
    (Table::DedupKeys, "a row of the table `identities` was damaged"),
];
pub const INCARNATIONS_RETIRED: &str = "lives of nodes of which nothing was left were forgotten";
pub const REPLACED: &str = "a new node took the place of a lost one";
pub const RESIZED: &str = "a cluster grew from one to five, and shrank to one";
pub const NAME_OP_WITH_TWO_DOWN: &str = "a name was judged while two of five members were away";
pub const LOST_TWO: &str = "two of five members were lost at once, and what was left went on";
pub const RECOVERED: &str = "what one member of three had went on as a cluster of its own";
const JOINED: &str = "a new node became one more member";
const DRAINED: &str = "a member handed over what it had, and left";
const WEIGHT_CHANGED: &str = "a member got more or less to keep";
const EXCLUDED: &str = "a member that was away rested";
pub const SERVED_DURING_REJOIN: &str = "two of three were enough while one of them still copied";
pub const BATCH_SETTLED: &str = "several leases were settled in one request";
pub const PUSHED: &str = "a message was pushed over an event stream";
/// Noted by `scenarios`.
pub const MOVED_BY_ID: &str = "a message was moved by its id";
pub const REDRIVEN_TO_SOURCE_BY_ID: &str =
    "a message was redriven out of a dead-letter queue by its id";
pub const REDRIVEN_BY_ID: &str = "a dead letter was redriven in place by its id";
pub const FOUND_BY_ID: &str = "a message was fetched by its id";
pub const LISTED: &str = "a listing was checked for a message that must be in it";
pub const FORCE_RELEASED: &str = "a manager ended a lease";
pub const SUBSCRIPTION_PURGED: &str = "a message was purged from a subscription";
pub const TOPIC_RECREATED: &str = "a topic was deleted with messages and created again";
pub const BODY_RESENT: &str = "the same body was sent under a key after its window";
pub const RACE_LOST: &str = "a body lost the race for its key";
pub const MOVED_MANUALLY: &str = "a message was moved to another queue";
pub const REDRIVEN_TO_SOURCE: &str = "a message was redriven out of a dead-letter queue";
pub const RESCHEDULED: &str = "a delayed message was rescheduled";
pub const IN_ORDER: &str = "the order of a published group was checked";

/// Found in the operations on names and rights.
pub const CONCURRENT_CREATE: &str = "a name was made and found at once";
pub const DELETE_DURING_CREATE: &str = "a deletion met a creation";
pub const STALE_READ: &str = "a look was behind, within the bound";
pub const SLOW_REVOCATION: &str = "a revocation waited for a node that was away";
pub const REVOKED_USE_REJECTED: &str = "a right that was taken was refused";
/// Noted by the clients of `keepers`.
pub const OBJECTS_CREATED: &str = "somebody new made all that one may have";
/// Found in the history.
const UNKNOWN_SEND_DELIVERED: &str = "a send of unknown outcome came";
const UNKNOWN_SEND_NOT_DELIVERED: &str = "a send of unknown outcome did not come";
const SEND_REJECTED: &str = "a send was refused for certain";
const LEASE_EXPIRED: &str = "a lease lapsed and its message came again";
const LATE_SETTLEMENT: &str = "a settlement came too late for its lease";
const UNKNOWN_SETTLEMENT: &str = "a settlement ended without an answer";
const AUTO_ACKED: &str = "auto_ack took a message";
const UNKNOWN_AUTO_ACK: &str = "auto_ack ended without an answer";
const EXTENDED: &str = "a lease was extended";
const RELEASED: &str = "a lease was released and its message came again";
const KEY_RACE: &str = "two sends of one key overlapped";
const POINTS: &[&str] = &[
    BATCH_SETTLED,
    PUSHED,
    MOVED_BY_ID,
    REDRIVEN_TO_SOURCE_BY_ID,
    REDRIVEN_BY_ID,
    FOUND_BY_ID,
    LISTED,
    FORCE_RELEASED,
    SUBSCRIPTION_PURGED,
    TOPIC_RECREATED,
    BODY_RESENT,
    RACE_LOST,
    MOVED_MANUALLY,
    REDRIVEN_TO_SOURCE,
    RESCHEDULED,
    IN_ORDER,
    FULL_DISK_WRITE,
    STALE_PAGE_CACHE,
    READ_FAILED,
    BAD_SECTOR_READ,
    PAGE_ZEROED,
    DEAD_LETTER_MOVED,
    SEND_DEDUPLICATED,
    DEAD_LETTER_RECEIVED,
    REDRIVEN,
    PURGED,
    BROWSED,
    ACKED_ON_OTHER_NODE,
    SUBSCRIPTION_DELETED,
    KEY_REUSED,
    TOMBSTONES_COLLECTED,
    DISK_RESTORED,
    STORE_REPLACED,
    CORRUPT_MESSAGE_FOUND,
    CORRUPT_STREAM_REPAIRED,
    INCARNATIONS_RETIRED,
    REPLACED,
    RESIZED,
    NAME_OP_WITH_TWO_DOWN,
    LOST_TWO,
    RECOVERED,
    JOINED,
    DRAINED,
    WEIGHT_CHANGED,
    EXCLUDED,
    SERVED_DURING_REJOIN,
    CONCURRENT_CREATE,
    DELETE_DURING_CREATE,
    STALE_READ,
    SLOW_REVOCATION,
    REVOKED_USE_REJECTED,
    OBJECTS_CREATED,
    UNKNOWN_SEND_DELIVERED,
    UNKNOWN_SEND_NOT_DELIVERED,
    SEND_REJECTED,
    LEASE_EXPIRED,
    LATE_SETTLEMENT,
    UNKNOWN_SETTLEMENT,
    AUTO_ACKED,
    UNKNOWN_AUTO_ACK,
    EXTENDED,
    RELEASED,
    KEY_RACE,
];

/// The point for a change of the layout that was carried out.
pub fn for_change(kind: &str) -> &'static str {
    match kind {
        "join" => JOINED,
        "drain" => DRAINED,
        "weights" => WEIGHT_CHANGED,
        "rest" => EXCLUDED,
        _ => REPLACED,
    }
}

/// The point for a damaged row of a table.
pub fn for_corrupt_row(table: Table) -> &'static str {
    CORRUPT_ROWS.iter().find(|(candidate, _)| *candidate == table).unwrap().1
}

/// All points, each with a count of zero.
pub fn zero_counts() -> BTreeMap<String, u64> {
    let corrupt_rows = CORRUPT_ROWS.iter().map(|(_, point)| point);
    POINTS.iter().chain(corrupt_rows).map(|point| ((*point).to_owned(), 0)).collect()
}

/// How often each point was reached in a run.
pub fn count_hits(
    history: &[Line],
    recorded: &BTreeMap<&'static str, u64>,
) -> BTreeMap<String, u64> {
    let mut hits = zero_counts();
    let mut hit = |point: &str, hit_count: usize| {
        *hits.entry(point.to_owned()).or_default() += hit_count as u64;
    };
    recorded.iter().for_each(|(point, hit_count)| hit(point, *hit_count as usize));
    let mut by_message: BTreeMap<(&str, &str), Vec<&Line>> = BTreeMap::new();
    for line in history {
        let queue = line.queue.as_deref().unwrap_or_default();
        by_message.entry((queue, &line.message)).or_default().push(line);
    }
    for lines in by_message.values() {
        let with_op = |op: Op| lines.iter().filter(move |line| line.op == op);
        let count = |op: Op, outcome: Outcome| with_op(op).filter(|l| l.outcome == outcome).count();
        let was_delivered =
            count(Op::Receive, Outcome::Delivered) + count(Op::Take, Outcome::Delivered) > 0;
        let sends: Vec<_> = with_op(Op::Send).collect();
        let is_unknown = !sends.is_empty() && sends.iter().all(|s| s.outcome == Outcome::Unknown);
        hit(UNKNOWN_SEND_DELIVERED, usize::from(is_unknown && was_delivered));
        hit(UNKNOWN_SEND_NOT_DELIVERED, usize::from(is_unknown && !was_delivered));
        hit(SEND_REJECTED, count(Op::Send, Outcome::NotStored));
        let settlements = |fence| {
            let settlements = lines.iter().filter(|l| matches!(l.op, Op::Ack | Op::Release));
            settlements.filter(move |l| l.fence == fence)
        };
        for receive in with_op(Op::Receive) {
            let was_redelivered = with_op(Op::Receive).any(|later| later.fence > receive.fence);
            let settled = settlements(receive.fence).collect::<Vec<_>>();
            hit(LEASE_EXPIRED, usize::from(was_redelivered && settled.is_empty()));
            let is_release = |l: &&&&Line| l.op == Op::Release && l.outcome == Outcome::Done;
            hit(RELEASED, usize::from(was_redelivered && settled.iter().any(|l| is_release(&l))));
        }
        hit(LATE_SETTLEMENT, count(Op::Ack, Outcome::Lost) + count(Op::Release, Outcome::Lost));
        hit(
            UNKNOWN_SETTLEMENT,
            count(Op::Ack, Outcome::Unknown) + count(Op::Release, Outcome::Unknown),
        );
        hit(AUTO_ACKED, count(Op::Take, Outcome::Delivered));
        hit(UNKNOWN_AUTO_ACK, count(Op::Take, Outcome::Unknown));
        hit(EXTENDED, count(Op::Extend, Outcome::Done));
        let end = |line: &Line| line.returned_ns.unwrap_or(u64::MAX);
        let has_race = sends.windows(2).any(|pair| {
            let (a, b) = (pair[0], pair[1]);
            a.key.is_some() && a.invoked_ns < end(b) && b.invoked_ns < end(a)
        });
        hit(KEY_RACE, usize::from(has_race));
    }
    hits
}
