//! Messages that have failed too often.

use super::{LEASE_MS, Three};
use std::time::Duration;
use tertulia_protocol::op::{ReleaseOutcome, SettleAction};
use tertulia_replication::operations::settle::Settled;

/// Longer than any pause after a failure.
const DAY: Duration = Duration::from_secs(86_400);

/// No worker declares messages dead here: only the redrive itself does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f18_what_has_just_failed_for_the_last_time_is_brought_back_by_any_node() {
    let three = Three::start().await;
    three.send("hopeless", true).await;
    let mut failures = 0;
    loop {
        let got = three.receive_at(1, 1, LEASE_MS).await.unwrap();
        let Some(delivery) = got.first() else { break };
        let action = SettleAction::Release { outcome: ReleaseOutcome::Failed, delay_ms: None };
        let settled = three.settle_at(2, delivery.lease.item(action), false).await;
        assert_eq!(settled, Settled::Done);
        failures += 1;
        three.pass(DAY);
    }
    assert!(failures > 1, "it came back until it had failed too often");
    let redriven = three.redrive_at(2, 10).await;
    assert_eq!((redriven.moved, redriven.remaining), (1, 0));
    assert_eq!(
        three.receive_at(0, 1, LEASE_MS).await.unwrap().len(),
        1,
        "as if it had never failed"
    );
}
