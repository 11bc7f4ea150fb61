//! Situations that a night of runs has to reach: a workload that never reaches one proves nothing about it.
//! Almost all are found in what clients saw, so that the product needs no code for them.

use crate::common::check::{Line, Op, Outcome};
use std::collections::BTreeMap;
use tertulia_store::Table;

/// Noted by clients and by the cluster as they run.
pub const KEYED_REPEAT: &str = "a keyed send repeated was answered from memory";
pub const BURIED: &str = "a dead letter was received";
pub const REDRIVEN: &str = "dead letters were redriven";
pub const PURGED: &str = "a purge took messages";
pub const BROWSED: &str = "messages were browsed";
pub const ELSEWHERE: &str = "an ack was done at another node than the receive";
pub const MOVED: &str = "a dead letter came where it was moved to";
pub const LEFT: &str = "a reader left its topic";
pub const SENT_DAILY: &str = "a key was used again after its window";
pub const FORGOTTEN: &str = "names that were free everywhere were forgotten";
pub const RESTORED: &str = "a disk was put back to what it was";
pub const STORE_REPLACED: &str = "a node that had set its store aside became a member again";
pub const DAMAGED: &str = "a message did not open, and its node knew";
pub const RENEWED: &str = "a stream whose rows were damaged was copied anew";
pub const LAST_BYTE: &str = "a node wrote to a disk that was full to the last byte";
pub const CACHE_LIED: &str = "a node started on a cache that showed what a failed fsync had lost";
pub const READ_FAILED: &str = "a read failed with a transient error";
pub const BAD_SECTOR_READ: &str = "a read ran into a bad sector";
pub const PAGE_ZEROED: &str = "a whole page was zeroed";
const DAMAGED_ROWS: [(Table, &str); 11] = [
    (Table::Node, "a row about the node itself was damaged"),
    (Table::Records, "a decided record was damaged"),
    (Table::Acceptors, "a vote on a record was damaged"),
    (Table::Streams, "a row of the table `streams` was damaged"),
    (Table::Messages, "a row of the table `messages` was damaged"),
    (Table::Sizes, "a row of the table `sizes` was damaged"),
    (Table::Grants, "a row of the table `grants` was damaged"),
    (Table::Attempts, "a row of the table `attempts` was damaged"),
    (Table::Open, "a row of the table `open` was damaged"),
    (Table::Marks, "a row of the table `marks` was damaged"),
    (Table::Identities, "a row of the table `identities` was damaged"),
];
pub const LIFE_ENDED: &str = "lives of nodes of which nothing was left were forgotten";
pub const REPLACED: &str = "a new node took the place of a lost one";
pub const RESIZED: &str = "a cluster grew from one to five, and shrank to one";
pub const WITHOUT_TWO: &str = "a name was judged while two of five members were away";
pub const LOST_TWO: &str = "two of five members were lost at once, and what was left went on";
pub const RECOVERED: &str = "what one member of three had went on as a cluster of its own";
const JOINED: &str = "a new node became one more member";
const DRAINED: &str = "a member handed over what it had, and left";
const WEIGHED: &str = "a member got more or less to keep";
const RESTED: &str = "a member that was away rested";
pub const RETURNED: &str = "two of three were enough while one of them still copied";
pub const BATCH_SETTLED: &str = "several leases were settled in one request";
pub const PUSHED: &str = "a message was pushed over an event stream";
/// Noted by `scenarios`.
pub const MOVED_BY_ID: &str = "a message was moved by its id";
pub const SENT_BACK_BY_ID: &str = "a message was redriven out of a dead-letter queue by its id";
pub const REDRIVEN_BY_ID: &str = "a dead letter was redriven in place by its id";
pub const FOUND_BY_ID: &str = "a message was fetched by its id";
pub const LISTED: &str = "a listing was checked for a message that must be in it";
pub const LEASE_ENDED: &str = "a manager ended a lease";
pub const SUBSCRIPTION_PURGED: &str = "a message was purged from a subscription";
pub const TOPIC_RECREATED: &str = "a topic was deleted with messages and created again";
pub const SAME_BODY_AGAIN: &str = "the same body was sent under a key after its window";
pub const RACE_LOST: &str = "a body lost the race for its key";
pub const MOVED_BY_HAND: &str = "a message was moved to another queue";
pub const SENT_BACK: &str = "a message was redriven out of a dead-letter queue";
pub const RESCHEDULED: &str = "a delayed message was rescheduled";
pub const IN_ORDER: &str = "the order of a published group was checked";

/// Found in the operations on names and rights.
pub const MADE_AT_ONCE: &str = "a name was made and found at once";
pub const DELETED_WHILE_MADE: &str = "a deletion met a creation";
pub const BEHIND: &str = "a look was behind, within the bound";
pub const REVOKED_SLOWLY: &str = "a revocation waited for a node that was away";
pub const USED_IN_VAIN: &str = "a right that was taken was refused";
/// Noted by the clients of `keepers`.
pub const SETTLED: &str = "somebody new made all that one may have";
/// Found in the history.
const CAME: &str = "a send of unknown outcome came";
const CAME_NOT: &str = "a send of unknown outcome did not come";
const REFUSED: &str = "a send was refused for certain";
const LAPSED: &str = "a lease lapsed and its message came again";
const LATE: &str = "a settlement came too late for its lease";
const UNSURE: &str = "a settlement ended without an answer";
const TAKEN: &str = "auto_ack took a message";
const TAKEN_UNSEEN: &str = "auto_ack ended without an answer";
const EXTENDED: &str = "a lease was extended";
const RELEASED: &str = "a lease was released and its message came again";
const RACED: &str = "two sends of one key overlapped";
const POINTS: &[&str] = &[
    BATCH_SETTLED,
    PUSHED,
    MOVED_BY_ID,
    SENT_BACK_BY_ID,
    REDRIVEN_BY_ID,
    FOUND_BY_ID,
    LISTED,
    LEASE_ENDED,
    SUBSCRIPTION_PURGED,
    TOPIC_RECREATED,
    SAME_BODY_AGAIN,
    RACE_LOST,
    MOVED_BY_HAND,
    SENT_BACK,
    RESCHEDULED,
    IN_ORDER,
    LAST_BYTE,
    CACHE_LIED,
    READ_FAILED,
    BAD_SECTOR_READ,
    PAGE_ZEROED,
    MOVED,
    KEYED_REPEAT,
    BURIED,
    REDRIVEN,
    PURGED,
    BROWSED,
    ELSEWHERE,
    LEFT,
    SENT_DAILY,
    FORGOTTEN,
    RESTORED,
    STORE_REPLACED,
    DAMAGED,
    RENEWED,
    LIFE_ENDED,
    REPLACED,
    RESIZED,
    WITHOUT_TWO,
    LOST_TWO,
    RECOVERED,
    JOINED,
    DRAINED,
    WEIGHED,
    RESTED,
    RETURNED,
    MADE_AT_ONCE,
    DELETED_WHILE_MADE,
    BEHIND,
    REVOKED_SLOWLY,
    USED_IN_VAIN,
    SETTLED,
    CAME,
    CAME_NOT,
    REFUSED,
    LAPSED,
    LATE,
    UNSURE,
    TAKEN,
    TAKEN_UNSEEN,
    EXTENDED,
    RELEASED,
    RACED,
];

/// The point for a change of the layout that was carried out.
pub fn of_change(kind: &str) -> &'static str {
    match kind {
        "join" => JOINED,
        "drain" => DRAINED,
        "weights" => WEIGHED,
        "rest" => RESTED,
        _ => REPLACED,
    }
}

/// The point for a damaged row of a table.
pub fn of_damaged(table: Table) -> &'static str {
    DAMAGED_ROWS.iter().find(|(it, _)| *it == table).unwrap().1
}

/// All points, each with a count of zero.
pub fn none() -> BTreeMap<String, u64> {
    let damaged = DAMAGED_ROWS.iter().map(|(_, point)| point);
    POINTS.iter().chain(damaged).map(|point| ((*point).to_owned(), 0)).collect()
}

/// How often each point was reached in a run.
pub fn points(history: &[Line], seen: &BTreeMap<&'static str, u64>) -> BTreeMap<String, u64> {
    let mut points = none();
    let mut hit = |point: &str, times: usize| {
        *points.entry(point.to_owned()).or_default() += times as u64;
    };
    seen.iter().for_each(|(point, times)| hit(point, *times as usize));
    let mut stories: BTreeMap<(&str, &str), Vec<&Line>> = BTreeMap::new();
    for line in history {
        let queue = line.queue.as_deref().unwrap_or_default();
        stories.entry((queue, &line.message)).or_default().push(line);
    }
    for lines in stories.values() {
        let of = |op: Op| lines.iter().filter(move |line| line.op == op);
        let count = |op: Op, outcome: Outcome| of(op).filter(|l| l.outcome == outcome).count();
        let came = count(Op::Receive, Outcome::Delivered) + count(Op::Take, Outcome::Delivered) > 0;
        let sends: Vec<_> = of(Op::Send).collect();
        let is_unsure = !sends.is_empty() && sends.iter().all(|s| s.outcome == Outcome::Unknown);
        hit(CAME, usize::from(is_unsure && came));
        hit(CAME_NOT, usize::from(is_unsure && !came));
        hit(REFUSED, count(Op::Send, Outcome::NotStored));
        let settles = |fence| {
            let settles = lines.iter().filter(|l| matches!(l.op, Op::Ack | Op::Release));
            settles.filter(move |l| l.fence == fence)
        };
        for receive in of(Op::Receive) {
            let again = of(Op::Receive).any(|later| later.fence > receive.fence);
            let settled = settles(receive.fence).collect::<Vec<_>>();
            hit(LAPSED, usize::from(again && settled.is_empty()));
            let done = |l: &&&&Line| l.op == Op::Release && l.outcome == Outcome::Done;
            hit(RELEASED, usize::from(again && settled.iter().any(|l| done(&l))));
        }
        hit(LATE, count(Op::Ack, Outcome::Lost) + count(Op::Release, Outcome::Lost));
        hit(UNSURE, count(Op::Ack, Outcome::Unknown) + count(Op::Release, Outcome::Unknown));
        hit(TAKEN, count(Op::Take, Outcome::Delivered));
        hit(TAKEN_UNSEEN, count(Op::Take, Outcome::Unknown));
        hit(EXTENDED, count(Op::Extend, Outcome::Done));
        let end = |line: &Line| line.returned_ns.unwrap_or(u64::MAX);
        let races = sends.windows(2).any(|two| {
            let (a, b) = (two[0], two[1]);
            a.key.is_some() && a.invoked_ns < end(b) && b.invoked_ns < end(a)
        });
        hit(RACED, usize::from(races));
    }
    points
}
