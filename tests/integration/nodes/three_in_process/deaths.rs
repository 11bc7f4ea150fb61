//! Messages that have failed too often.

use super::{LEASE_MS, Three, id_of};
use std::time::Duration;
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::op::{ReleaseOutcome, SettleAction};
use tertulia_protocol::stream::{MessageId, Standing};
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

/// A message is sent, and dies a day later, while node 2 is away.
async fn die_while_away(three: &Three) -> MessageId {
    three.kill(2);
    let id = id_of(&three.send("poison", false).await);
    three.pass(DAY);
    let lease = three.receive_at(0, 1, LEASE_MS).await.unwrap()[0].lease;
    let action = SettleAction::Release { outcome: ReleaseOutcome::Poison, delay_ms: None };
    assert_eq!(three.settle_at(0, lease.item(action), false).await, Settled::Done);
    id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r29_one_round_of_repair_copies_a_message_and_its_death() {
    let three = Three::start().await;
    let id = die_while_away(&three).await;
    three.revive(2).await;
    three.catch_up(2, 0).await;
    assert_eq!(three.find_at(2, id).await.unwrap().standing, Standing::Dead);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g21_a_repaired_dead_letter_keeps_the_start_of_its_retention() {
    const DAY_MS: u64 = 86_400_000;
    let three = Three::start().await;
    let dot = die_while_away(&three).await.dot();
    three.pass(DAY);
    // By the wall clock alone, the retention would now be over.
    three.step_wall_clocks(30 * DAY);
    three.revive(2).await;
    three.catch_up(2, 0).await;
    let (replica, _, stream) = three.parts(2);
    let cell = replica.cell(stream.generation).await.unwrap();
    let until_ms = cell.decide(|it| it.retained_until_ms(SubscriptionId::QUEUE, dot, 3 * DAY_MS));
    let left_ms = until_ms.unwrap().saturating_sub(replica.service().now_ms());
    assert!(left_ms.abs_diff(2 * DAY_MS) < 60_000, "{left_ms} ms are left");
}
