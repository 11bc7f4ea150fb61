//! Tests moves of messages that were rescheduled after the move had read them.

use super::*;
use tertulia_base::clock::Clock;
use tertulia_replication::operations::admin::moves::{Move, MoveOutcome, RescheduleOutcome};
use tertulia_replication::operations::send::Sender;

const HOUR_MS: u64 = 3_600_000;

/// Node 2 misses the reschedule, and then moves the message to the end of the same queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn h118_f86_move_keeps_the_latest_schedule() {
    for hours in [0, 3] {
        let cluster = ReplicaCluster::start().await;
        let copy = NewMessage { delay_ms: HOUR_MS, ..NewMessage::new(content("timer")) };
        let id = id_of(&cluster.send_at(0, copy.clone(), true).await);
        let position = cluster.find_at(2, id).await.unwrap().position;
        cluster.disconnect(2);
        let (operations, stream) = cluster.operations_at(0);
        let now_ms = cluster.clock(0).wall_ms();
        let outcome =
            operations.mover.reschedule(&stream, position, now_ms, hours * HOUR_MS, false).await;
        assert_eq!(outcome, Ok(RescheduleOutcome::Done));
        cluster.reconnect(2).await;

        let (operations, stream) = cluster.operations_at(2);
        let sender = Sender { id: UserId([1; 16]), name: "alice".into() };
        let target = stream.clone();
        let entry = Move { position, target, sender, copy, keeps_delay: true };
        assert_eq!(
            operations.mover.move_all(&stream, vec![entry]).await,
            Ok(vec![MoveOutcome::Done])
        );
        for hour in 0..=hours {
            cluster.reconnect(2).await;
            let deliveries = cluster.receive_at(0, 9, LEASE_MS).await.unwrap();
            assert_eq!(deliveries.len(), usize::from(hour == hours), "hour {hour} of {hours}");
            cluster.advance_time(Duration::from_millis(HOUR_MS + 60_000));
        }
    }
}
