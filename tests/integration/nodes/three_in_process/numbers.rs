//! The numbers that messages get.

use super::{LEASE_MS, Three, content, eventually};
use std::time::Duration;
use tertulia_base::ids::{Boot, NodeId};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::op::Answer;
use tertulia_replication::operations::send::{Outgoing, Stored};

/// By a bug, or a forged message, two nodes believe that they know a thousand messages that node 0 has not
/// sent yet [H15].
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r14_a_replica_that_claims_undrawn_numbers_has_no_vote_on_them() {
    let three = Three::start().await;
    three.send("before", true).await;
    for node in [1, 2] {
        three.believe(node, (0, 1), 1_000).await;
    }
    assert_eq!(three.send("lost on them", false).await, Stored::Unknown);
    // Node 0 skips these numbers from then on.
    let stored = three.send_at(0, Outgoing::plain(content("after")), true).await;
    assert!(matches!(stored, Stored::Done { copies: 3, .. }), "{stored:?}");
    assert_eq!((three.count(1).await, three.count(2).await), (2, 2));
}

/// A node that is restarted each week must not leave an entry for each boot in a stream.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f16_lives_of_which_nothing_is_left_are_forgotten() {
    let three = Three::start().await;
    let weeks = async |boots: std::ops::RangeInclusive<u64>| {
        for boot in boots {
            for node in 0..3 {
                three.believe(node, (1, boot), 5).await;
            }
        }
    };
    weeks(2..=9).await;
    assert_eq!(three.lives().await, [8; 3]);
    three.kill(2);
    assert_eq!(three.end_lives_at(0).await, None, "one of them cannot tell");
    three.revive(2).await;
    three.end_lives_at(0).await.unwrap();
    assert_eq!(three.lives().await, [1; 3]);
    // One replica alone has a message of the next boot.
    let dot = Dot::Minted { node: NodeId(1), boot: Boot(10), seq: 1 };
    assert!(matches!(three.store_only_at(2, dot).await, Answer::Stored(_)));
    weeks(11..=14).await;
    three.end_lives_at(0).await.unwrap();
    assert_eq!(three.lives().await, [4, 4, 5]);
    three.catch_up(2, 0).await;
    assert_eq!(three.count(2).await, 1, "it is not over");
}

/// [R13] Found by the simulation: a send reached one disk alone, and was damaged there. No other replica
/// could give it, and it held up its group for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r13_a_damaged_message_that_no_other_replica_has_is_given_up() {
    let three = Three::start().await;
    let dispatcher = three.sides().0[0];
    let dot = Dot::Minted { node: NodeId(2), boot: Boot(1), seq: 1 };
    // The payload that is stored here does not open.
    assert!(matches!(three.store_only_at(dispatcher, dot).await, Answer::Stored(_)));
    assert!(three.receive_at(dispatcher, 1, LEASE_MS).await.unwrap().is_empty());
    assert_eq!((three.count(dispatcher).await, three.holes(dispatcher).await), (1, 1));
    three.start_repair();
    let is_gone = async || three.count(dispatcher).await == 0;
    eventually("it is given up", Duration::from_secs(60), is_gone).await;
}

/// [R13] Found by the simulation: a dead letter that was damaged at its dispatcher never left its queue, as
/// the link took a message that does not open for nothing to move.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r13_a_link_that_meets_a_damaged_message_has_it_mended() {
    let three = Three::start().await;
    let dot = Dot::Minted { node: NodeId(2), boot: Boot(1), seq: 1 };
    assert!(matches!(three.store_only_at(0, dot).await, Answer::Stored(_)));
    assert_eq!((three.forward_at(0).await, three.holes(0).await), (Ok(0), 1));
}

/// Browsing a queue left out the damaged message, and the damage was not noted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r13_a_look_that_meets_a_damaged_message_has_it_mended() {
    let three = Three::start().await;
    let dot = Dot::Minted { node: NodeId(2), boot: Boot(1), seq: 1 };
    assert!(matches!(three.store_only_at(0, dot).await, Answer::Stored(_)));
    assert!(three.browse_at(0).await.is_err(), "the listing would be incomplete");
    assert_eq!(three.holes(0).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f27_a_listing_through_a_replica_that_was_away_is_complete_or_fails() {
    let three = Three::start().await;
    three.kill(2);
    three.send("one", false).await;
    assert!(three.browse_at(2).await.is_err());
    three.revive(2).await;
    assert_eq!(three.browse_at(2).await, Ok(1));
}
