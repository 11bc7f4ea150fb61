//! The metadata RPC messages. They are encoded with postcard, so variants may only be appended.

use super::start_reports::StartReport;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tertulia_base::cluster_clock::ClockReport;
use tertulia_base::ids::NodeId;
use tertulia_protocol::layout::view::ViewId;
use tertulia_protocol::record::{Record, RecordKey};
use tertulia_protocol::register::{Accepted, Acceptor, Ballot, Floor};

/// The RPC kind of metadata requests.
pub const RECORDS_CALL: u16 = 4;

/// A record and its key.
pub(super) type RecordEntry = (RecordKey, Arc<Record>);

/// A record key and a version of that record.
pub(super) type KeyVersion = (RecordKey, u64);

/// A metadata request to another node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Requests that an acceptor promise the ballot.
    Prepare(ViewId, RecordKey, Ballot),
    /// Requests that an acceptor accept the record in the ballot.
    Accept(ViewId, RecordKey, Ballot, Arc<Record>),
    /// Reads the record that an acceptor has accepted.
    Read(ViewId, RecordKey),
    /// Announces decided records.
    Decided(Vec<RecordEntry>),
    /// Fetches the changes after a position in a changelog. Each incarnation of a node has its own
    /// log. Without `relays_clocks`, the response has only the receiver's own clock, so its size
    /// does not depend on the number of members. `report` has the sender's start and commit count.
    Changes { log_id: u64, after: u64, relays_clocks: bool, report: Option<StartReport> },
    /// Fetches the digests of all buckets.
    Digests,
    /// Fetches the versions of the records in one bucket.
    Versions(u8),
    /// Fetches the records with these keys.
    Pull(Vec<RecordKey>),
    /// Checks, for each key, whether the receiver has a tombstone at this version and has deleted
    /// the record's data. The view determines which members the sender asks.
    CheckFree(ViewId, Vec<KeyVersion>),
    /// Garbage-collects these tombstones. All members that are not excluded must have reported them
    /// as free.
    Collect(Vec<KeyVersion>),
    /// Fetches the acceptor states that node `to` must copy, starting after the key `after`.
    /// Succeeds only once the receiver has finished all requests from before `view`.
    Acceptors { view: ViewId, to: NodeId, after: Option<RecordKey> },
    /// Delivers a notice to the receiver's listener.
    Notice(Vec<u8>),
}

/// Whether a name is free on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum FreeStatus {
    /// The name is free and the node is not its acceptor, or the node has already garbage-collected
    /// the tombstone.
    Free,
    /// The name is free, and the node's acceptor has accepted the tombstone.
    Accepted,
    /// The name is free in the node's catalog, but the node's acceptor has no vote.
    Vacant,
    /// The name is free in the node's catalog, but the node's acceptor missed the decision.
    AcceptorBehind,
    /// The name is not free, its data is not deleted yet, or the node cannot determine its status.
    NotFree,
}

impl FreeStatus {
    /// Returns the status across two nodes. An acceptor without a vote is behind only if another
    /// one has a vote. Otherwise the tombstone was garbage-collected before that node noticed the
    /// deletion, and there is nothing left to accept.
    pub(super) fn join(self, other: Self) -> Self {
        match (self.min(other), self.max(other)) {
            (Self::Accepted, Self::Vacant) => Self::AcceptorBehind,
            (_, worst) => worst,
        }
    }
}

/// The response to a [`Request`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Response {
    /// The request had no effect: the node is not an acceptor in that view, or its store is
    /// rejecting writes.
    Rejected,
    /// The ballot is promised. Contains the acceptor's latest accepted record.
    Promised(Option<Accepted>),
    Accepted,
    /// The acceptor has already promised this higher ballot.
    Preempted(Ballot),
    /// The acceptor's latest accepted record, and its version floor, which is the highest version
    /// of any tombstone that it has garbage-collected.
    State(Option<Accepted>, u64),
    /// The records, or later versions of them, are durable on the node.
    Learned,
    /// The changes up to `next_position`. If `changed` is `None`, the changelog does not go back
    /// far enough and the caller must compare digests. `clocks` contains the votes on the cluster
    /// time of the node and, if requested, of the other members. `is_start_known` says whether the
    /// node has a record of the reported start.
    Changes {
        log_id: u64,
        next_position: u64,
        changed: Option<Vec<KeyVersion>>,
        clocks: Vec<ClockReport>,
        is_start_known: bool,
    },
    /// One digest per bucket.
    Digests(Vec<u64>),
    /// The versions of the records in the bucket.
    Versions(Vec<KeyVersion>),
    /// As many of the requested records as fit, and at least one if any exists.
    Records(Vec<RecordEntry>),
    /// The ballot is promised, and the acceptor has no record for the key. Contains the acceptor's
    /// version floor, which new versions must exceed.
    Vacant(u64),
    /// One status per requested key.
    FreeStatus(Vec<FreeStatus>),
    /// The number of garbage-collected tombstones.
    Collected(usize),
    /// Acceptor states in key order, and the cursor for the next page, if any.
    Acceptors {
        floor: Floor,
        states: Vec<(RecordKey, Acceptor)>,
        next: Option<RecordKey>,
    },
    NoticeReceived,
    /// Nothing was read or accepted: the acceptor has a different layout version, or is still
    /// preparing for this one.
    ViewMismatch,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::Draft;
    use crate::testing::queue;
    use tertulia_base::ids::Incarnation;
    use tertulia_base::sizes::assert_size;
    use tertulia_protocol::layout::starts::NodeStart;
    use tertulia_protocol::record::Kind;

    /// A full comparison fetches 256 digests, then all versions in the buckets that differ.
    #[test]
    fn per_record_wire_size_is_small() {
        let bytes = |response: &Response| postcard::to_stdvec(response).unwrap().len();
        assert_size("256 digests", bytes(&Response::Digests(vec![u64::MAX; 256])), 2_563);
        let key = |n: u16| RecordKey::new(Kind::Queue, format!("orders-{n:05}"));
        let versions = |count| Response::Versions((0..count).map(|n| (key(n), 3)).collect());
        assert_size("a version", (bytes(&versions(1_100)) - bytes(&versions(100))) / 1_000, 15);
        let (_, Draft { generation, state, value }) = queue("");
        let queue = Arc::new(Record { generation, version: 3, state, value });
        let record = |n| (key(n), queue.clone());
        let records = |count| Response::Records((0..count).map(record).collect());
        let record_bytes = (bytes(&records(1_100)) - bytes(&records(100))) / 1_000;
        // Exclude the settings, because each new setting adds about 5 bytes.
        let settings = postcard::to_stdvec(&queue.queue().unwrap().config).unwrap().len();
        assert_size("a queue without its settings", record_bytes - settings, 126);
    }

    #[test]
    fn messages_match_golden_bytes() {
        let view = ViewId { version: 1, hash: 2 };
        let key = RecordKey::new(Kind::Queue, "q");
        let bytes = |request: &Request| postcard::to_stdvec(request).unwrap();
        let ballot = Ballot { counter: 3, proposer: 4 };
        let prepare = Request::Prepare(view, key.clone(), ballot);
        assert_eq!(bytes(&prepare), [0, 1, 2, 3, 1, b'q', 3, 4]);
        assert_eq!(bytes(&Request::Read(view, key.clone())), [2, 1, 2, 3, 1, b'q']);
        let start = NodeStart { incarnation: Incarnation(8), nonce: 9, commit: 10 };
        let report = Some(StartReport { node: NodeId(7), address: "a".to_owned(), start });
        let poll = Request::Changes { log_id: 5, after: 6, relays_clocks: true, report };
        assert_eq!(bytes(&poll), [4, 5, 6, 1, 1, 7, 1, b'a', 8, 9, 10]);
        assert_eq!(bytes(&Request::Digests), [5]);
        assert_eq!(bytes(&Request::Versions(7)), [6, 7]);
        assert_eq!(bytes(&Request::Pull(vec![key])), [7, 1, 3, 1, b'q']);
        let response = |response: &Response| postcard::to_stdvec(response).unwrap();
        assert_eq!(response(&Response::Rejected), [0]);
        assert_eq!(response(&Response::Promised(None)), [1, 0]);
        assert_eq!(response(&Response::Learned), [5]);
        let changes = Response::Changes {
            log_id: 1,
            next_position: 2,
            changed: None,
            clocks: vec![ClockReport { member: NodeId(3), wall_ms: 4, age_ms: 5 }],
            is_start_known: true,
        };
        assert_eq!(response(&changes), [6, 1, 2, 0, 1, 3, 4, 5, 1]);
    }
}
