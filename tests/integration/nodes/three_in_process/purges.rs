//! A purge takes out what a majority has seen, while others go on.

use super::id_of;
use super::{Three, eventually, keyed};
use std::time::Duration;
use tertulia_replication::operations::settle::Settled;

/// A message that is settled and forgotten after the purge has looked can no longer be settled by it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f1_a_purge_does_not_wait_for_a_key_that_is_forgotten_meanwhile() {
    let three = Three::remembering(3, 0).await;

    // Sent through node 1, so that the first requests of node 0 are those of the purge.
    let id = id_of(&three.send_at(1, keyed("k", "one"), true).await);
    let dot = id.dot();
    three.pass(Duration::from_secs(12));
    three.hold(1);
    three.hold(2);
    let forgetting = async {
        for other in [1, 2] {
            three.asked(other).await;
        }
        assert_eq!(three.remove_at(1, id).await, Settled::Done);
        let forgotten = async || {
            three.retire(1).await;
            three.retire(2).await;
            !three.remembers(1, dot).await && !three.remembers(2, dot).await
        };
        eventually("the others have forgotten it", Duration::from_secs(20), forgotten).await;
        three.let_go(1);
        three.let_go(2);
    };
    let (purged, ()) = tokio::join!(three.purge_at(0), forgetting);
    assert_eq!(purged, Ok(Some(0)), "it has seen the message, and nobody had it any more");
}

/// One replica purges, one rejects the request, and one is down. Repair will spread the purge.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r30_a_purge_that_one_replica_applied_is_not_reported_as_rejected() {
    let reader = tertulia_base::ids::SubscriptionId([1; 16]);
    let three = Three::topic().await;
    three.kill(2);
    three.put_set_at(0, 1, &[reader]).await;
    three.revive(2).await;
    three.kill(1);
    assert_eq!(three.purge_as(0, reader).await, Ok(None));
}
