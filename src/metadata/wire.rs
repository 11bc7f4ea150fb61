//! Questions and answers between nodes about records. Encoded as postcard: variants are only appended.

use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tertulia_base::ids::NodeId;
use tertulia_protocol::layout::view::ViewId;
use tertulia_protocol::record::{Record, RecordKey};
use tertulia_protocol::register::{Accepted, Acceptor, Ballot, Floor};

/// The RPC kind of questions about records.
pub const RECORDS_CALL: u16 = 4;

/// A record and its name.
pub(super) type NamedRecord = (RecordKey, Arc<Record>);

/// A name at a version.
pub(super) type KeyVersion = (RecordKey, u64);

/// A question about records to another node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// To a home: promise this ballot.
    Prepare(ViewId, RecordKey, Ballot),
    /// To a home: accept this record in that ballot.
    Accept(ViewId, RecordKey, Ballot, Arc<Record>),
    /// To a home: what has it accepted?
    Read(ViewId, RecordKey),
    /// These records are decided.
    Decided(Vec<NamedRecord>),
    /// Which records have changed since this position in that feed? Each run of a node has its own feed.
    Changes { log_id: u64, after: u64 },
    /// The digests of all buckets.
    Digests,
    /// The versions of the records in one bucket.
    Versions(u8),
    /// These records.
    Pull(Vec<RecordKey>),
    /// Are these names free at your node, at these versions, and has it dropped their data?
    CheckFree(Vec<KeyVersion>),
    /// These names are free at all members: forget them.
    Collect(Vec<KeyVersion>),
    /// What have you promised and accepted for the names that the node `to` has to copy, from the one after
    /// `after`? Answered once your node has finished all that it began before that view.
    Acceptors { view: ViewId, to: NodeId, after: Option<RecordKey> },
    /// A notice for the listener at that node.
    Notice(Vec<u8>),
}

/// Whether a name is free at a node; of several nodes' answers the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum FreeStatus {
    /// It is free here, or forgotten.
    Free,
    /// The node's catalog says so, but its acceptor, as one of the name's homes, has missed the decision.
    AcceptorBehind,
    /// It is not free here, or its data is not dropped yet, or the node cannot tell.
    NotFree,
}

/// An answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Response {
    /// Nothing was done: this node is no home in that view, or its store takes no more writes.
    Rejected,
    /// The ballot is promised; with the latest record that the home has accepted.
    Promised(Option<Accepted>),
    /// The record is accepted.
    Accepted,
    /// A greater ballot was promised: this one.
    Preempted(Ballot),
    /// The latest record that the home has accepted, and the greatest version that it has forgotten.
    State(Option<Accepted>, u64),
    /// The records are durable here, or greater versions of them.
    Learned,
    /// What changed, up to the position `upto`; `None`: the feed does not go back far enough, compare
    /// digests. `clocks`: what the wall clocks of the node and of
    /// the members that it cannot reach show, in ms.
    Changes {
        log_id: u64,
        next_position: u64,
        changed: Option<Vec<KeyVersion>>,
        clocks: Vec<(NodeId, u64)>,
    },
    /// One digest per bucket.
    Digests(Vec<u64>),
    /// The versions of the records in the bucket.
    Versions(Vec<KeyVersion>),
    /// Of the records asked for, as many as fit; at least one if any is there.
    Records(Vec<NamedRecord>),
    /// The ballot is promised. The home remembers nothing of the name: new versions begin above this one.
    Vacant(u64),
    /// One answer per name.
    FreeStatus(Vec<FreeStatus>),
    /// How many names were forgotten.
    Collected(usize),
    /// Acceptor states in the order of names, and the name after which the next page begins, if any.
    Acceptors { floor: Floor, states: Vec<(RecordKey, Acceptor)>, next: Option<RecordKey> },
    /// The notice has arrived.
    NoticeReceived,
    /// Nothing was read: the home has another version of the layout, or is still getting ready for this one.
    ViewMismatch,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::Draft;
    use crate::testing::queue;
    use tertulia_base::sizes::assert_size;
    use tertulia_protocol::record::Kind;

    /// A member that compares everything asks for 256 digests, and for all versions where they differ.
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
        // The settings add some 5 bytes for each row of their table.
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
        assert_eq!(bytes(&Request::Changes { log_id: 5, after: 6 }), [4, 5, 6]);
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
            clocks: vec![(NodeId(3), 4)],
        };
        assert_eq!(response(&changes), [6, 1, 2, 0, 1, 3, 4]);
    }
}
