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
pub(super) type Named = (RecordKey, Arc<Record>);

/// A name at a version.
pub(super) type Version = (RecordKey, u64);

/// A question about records to another node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Question {
    /// To a home: promise this ballot.
    Prepare(ViewId, RecordKey, Ballot),
    /// To a home: accept this record in that ballot.
    Accept(ViewId, RecordKey, Ballot, Arc<Record>),
    /// To a home: what has it accepted?
    Read(ViewId, RecordKey),
    /// These records are decided.
    Decided(Vec<Named>),
    /// Which records have changed since this position in that feed? Each run of a node has its own feed.
    News { feed: u64, after: u64 },
    /// The digests of all buckets.
    Digests,
    /// The versions of the records in one bucket.
    Versions(u8),
    /// These records.
    Pull(Vec<RecordKey>),
    /// Are these names free at your node, at these versions, and has it dropped their data?
    AreFree(Vec<Version>),
    /// These names are free at all members: forget them.
    Forget(Vec<Version>),
    /// What have you promised and accepted for the names that the node `to` has to copy, from the one after
    /// `after`? Answered once your node has finished all that it began before that view.
    Acceptors { view: ViewId, to: NodeId, after: Option<RecordKey> },
    /// A notice for the listener at that node.
    Notice(Vec<u8>),
}

/// Whether a name is free at a node; of several nodes' answers the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Freed {
    /// It is free here, or forgotten.
    Yes,
    /// The node's catalog says so, but its acceptor, as one of the name's homes, has missed the decision.
    Missed,
    /// It is not free here, or its data is not dropped yet, or the node cannot tell.
    No,
}

/// An answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum RegisterReply {
    /// Nothing was done: this node is no home in that view, or its store takes no more writes.
    Refused,
    /// The ballot is promised; with the latest record that the home has accepted.
    Promised(Option<Accepted>),
    /// The record is accepted.
    Accepted,
    /// A greater ballot was promised: this one.
    Outbid(Ballot),
    /// The latest record that the home has accepted, and the greatest version that it has forgotten.
    Held(Option<Accepted>, u64),
    /// The records are durable here, or greater versions of them.
    Learned,
    /// What changed, up to the position `upto`; `None`: the feed does not go back far enough, compare
    /// digests. `clocks`: what the wall clocks of the node and of
    /// the members that it cannot reach show, in ms.
    News { feed: u64, upto: u64, changed: Option<Vec<Version>>, clocks: Vec<(NodeId, u64)> },
    /// One digest per bucket.
    Digests(Vec<u64>),
    /// The versions of the records in the bucket.
    Versions(Vec<Version>),
    /// Of the records asked for, as many as fit; at least one if any is there.
    Records(Vec<Named>),
    /// The ballot is promised. The home remembers nothing of the name: new versions begin above this one.
    Vacant(u64),
    /// One answer per name.
    Freed(Vec<Freed>),
    /// How many names were forgotten.
    Forgotten(usize),
    /// Acceptor states in the order of names, and the name after which the next page begins, if any.
    Acceptors { floor: Floor, states: Vec<(RecordKey, Acceptor)>, next: Option<RecordKey> },
    /// The notice has arrived.
    Noted,
    /// Nothing was read: the home has another version of the layout, or is still getting ready for this one.
    OtherView,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::Draft;
    use crate::testing::queue;
    use tertulia_base::sizes::pin;
    use tertulia_protocol::record::Kind;

    /// A member that compares everything asks for 256 digests, and for all versions where they differ.
    #[test]
    fn what_tells_one_record_is_small() {
        let bytes = |reply: &RegisterReply| postcard::to_stdvec(reply).unwrap().len();
        pin("256 digests", bytes(&RegisterReply::Digests(vec![u64::MAX; 256])), 2_563);
        let key = |n: u16| RecordKey::new(Kind::Queue, format!("orders-{n:05}"));
        let versions = |count| RegisterReply::Versions((0..count).map(|n| (key(n), 3)).collect());
        pin("a version", (bytes(&versions(1_100)) - bytes(&versions(100))) / 1_000, 15);
        let (_, Draft { generation, state, value }) = queue("");
        let queue = Arc::new(Record { generation, version: 3, state, value });
        let record = |n| (key(n), queue.clone());
        let records = |count| RegisterReply::Records((0..count).map(record).collect());
        let each = (bytes(&records(1_100)) - bytes(&records(100))) / 1_000;
        // The settings add some 5 bytes for each row of their table.
        let settings = postcard::to_stdvec(&queue.queue().unwrap().config).unwrap().len();
        pin("a queue without its settings", each - settings, 126);
    }

    #[test]
    fn golden_bytes_of_the_questions() {
        let view = ViewId { version: 1, hash: 2 };
        let key = RecordKey::new(Kind::Queue, "q");
        let bytes = |question: &Question| postcard::to_stdvec(question).unwrap();
        let ballot = Ballot { counter: 3, proposer: 4 };
        let prepare = Question::Prepare(view, key.clone(), ballot);
        assert_eq!(bytes(&prepare), [0, 1, 2, 3, 1, b'q', 3, 4]);
        assert_eq!(bytes(&Question::Read(view, key.clone())), [2, 1, 2, 3, 1, b'q']);
        assert_eq!(bytes(&Question::News { feed: 5, after: 6 }), [4, 5, 6]);
        assert_eq!(bytes(&Question::Digests), [5]);
        assert_eq!(bytes(&Question::Versions(7)), [6, 7]);
        assert_eq!(bytes(&Question::Pull(vec![key])), [7, 1, 3, 1, b'q']);
        let reply = |reply: &RegisterReply| postcard::to_stdvec(reply).unwrap();
        assert_eq!(reply(&RegisterReply::Refused), [0]);
        assert_eq!(reply(&RegisterReply::Promised(None)), [1, 0]);
        assert_eq!(reply(&RegisterReply::Learned), [5]);
        let news =
            RegisterReply::News { feed: 1, upto: 2, changed: None, clocks: vec![(NodeId(3), 4)] };
        assert_eq!(reply(&news), [6, 1, 2, 0, 1, 3, 4]);
    }
}
