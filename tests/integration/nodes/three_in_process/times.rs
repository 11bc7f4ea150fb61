//! A delay goes on from where it stands when a message is repaired to another replica.

use super::{LEASE_MS, Three, content, keyed};
use std::time::Duration;
use tertulia_replication::operations::send::{Outgoing, Stored};

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f11_a_delay_goes_on_where_a_message_is_repaired_late() {
    let three = Three::start().await;
    let delay_ms = 12 * 3_600_000;
    let message = Outgoing { delay_ms, ..Outgoing::plain(content("later")) };
    three.kill(2);
    let stored = three.send_at(0, message, false).await;
    assert!(matches!(stored, Stored::Done { copies: 2, .. }), "{stored:?}");
    three.revive(2).await;
    three.pass(11 * HOUR);
    three.catch_up(2, 0).await;
    three.kill(1);
    three.pass(HOUR / 2);
    assert!(three.receive_at(2, 1, LEASE_MS).await.unwrap().is_empty(), "early is not allowed");
    // The age that one replica reports counts but for a fiftieth, by which its clock may be fast.
    three.pass(HOUR);
    let got = three.receive_at(2, 1, LEASE_MS).await.unwrap();
    assert_eq!(got.len(), 1, "two replicas have it, and it is due at both");
}

/// A repeat could arrive after a short window has ended, and would be stored as a second message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g7_a_keyed_send_is_repeated_after_a_lost_answer_only_if_its_window_is_long() {
    for (dedup_seconds, is_repeated) in [(1, false), (600, true)] {
        let three = Three::remembering(3, dedup_seconds).await;
        let [dispatcher, other, _] = three.sides().0[..] else { panic!("three replicas") };
        three.lose_answers_between(other, dispatcher);
        let stored = three.send_at(other, keyed("k", "one"), false).await;
        match is_repeated {
            true => assert!(matches!(stored, Stored::Done { .. }), "{stored:?}"),
            false => assert_eq!(stored, Stored::Unknown),
        }
        assert_eq!(three.count(dispatcher).await, 1);
    }
}
