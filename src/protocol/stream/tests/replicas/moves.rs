//! Tests for the leases that the broker takes to move or reschedule a message
//! (MaintenanceRequiresLease, MovesInvalidateOldLeases).

use super::*;

impl Cluster {
    /// Returns a cluster in which all replicas store one message that is delayed by `delay_ms`.
    fn with_message(delay_ms: u64) -> (Self, Position) {
        let mut cluster = Self::new();
        let dot = cluster.replicas[0].stream.next_dot(0);
        let message =
            envelope_with(crate::message::envelope::Header { delay_ms, ..message_header(dot, 10) });
        cluster.try_store(&message, 0b111);
        (cluster, (message.header.hlc, dot))
    }

    /// Leases a message to the broker on replicas A and B, then settles both leases with `action`.
    fn lease_and_settle(&mut self, position: Position, action: SettleAction) {
        for replica in &mut self.replicas[..2] {
            let leases = replica.lease(Q, vec![position], Purpose::Move, LEASE_MS, self.now_ms);
            assert_eq!(replica.settle(leases[0], action, self.now_ms), SettleVote::Accepted);
        }
    }

    /// Returns a cluster whose message was moved to another queue after its lease expired.
    fn with_moved_message() -> Self {
        let (mut cluster, position) = Self::with_message(0);
        cluster.lease(0, Purpose::Deliver, position, 0b111, 0);
        cluster.now_ms += 2 * LEASE_MS;
        cluster.lease_and_settle(position, SettleAction::Ack);
        cluster.repair_all();
        cluster
    }
}

/// Covers MovesInvalidateOldLeases.
pub(super) fn expired_lease_acked_after_move() {
    let mut cluster = Cluster::with_moved_message();
    (0..3).for_each(|node| cluster.apply(Step::Restart { node }));
    cluster.settle(0, 0, 0b111);
    assert!(
        cluster.settled.is_empty(),
        "G4: an ack was accepted for a message that was moved to another queue"
    );
}

#[test]
fn new_replica_rejects_ack_of_lease_before_move() {
    let cluster = Cluster::with_moved_message();
    let mut new = TestReplica::on_node(NodeId(4), StreamKind::Queue, rules());
    let now_ms = cluster.now_ms;
    let idle = cluster.replicas[0].stream.idle_snapshot().unwrap();
    let changes = new.stream.merge_idle_snapshot(&idle).unwrap();
    new.commit(changes);
    new.restart(Incarnation(2), now_ms);
    assert_eq!(new.settle(cluster.leases[0].item, SettleAction::Ack, now_ms), SettleVote::Gone);
}

#[test]
fn old_leases_stay_rejected_after_tombstone_removal() {
    let mut cluster = Cluster::with_moved_message();
    let replica = &mut cluster.replicas[0];
    let now_ms = cluster.now_ms + 3_600_000;
    replica.send_with(now_ms, now_ms, |_| {});
    let position = replica.receive(1, LEASE_MS, now_ms)[0].position;
    let lease = replica.lease(Q, vec![position], Purpose::Move, LEASE_MS, now_ms + 2 * LEASE_MS)[0];
    replica.settle(lease, SettleAction::Ack, now_ms + 2 * LEASE_MS);
    assert_eq!(replica.attempts.len(), 1, "the first tombstone should have been removed");
    replica.restart(Incarnation(2), now_ms);
    assert_eq!(replica.settle(cluster.leases[0].item, SettleAction::Ack, now_ms), SettleVote::Gone);
}

#[test]
fn move_skips_leased_message_and_is_not_a_failure() {
    let (mut cluster, position) = Cluster::with_message(0);
    let replica = &mut cluster.replicas[0];
    assert_eq!(replica.lease(Q, vec![position], Purpose::Move, LEASE_MS, 10).len(), 1);
    assert!(replica.receive(1, LEASE_MS, 20).is_empty());
    let lease = replica.receive(1, LEASE_MS, 2 * LEASE_MS)[0];
    assert_eq!((lease.receive_count, lease.failure_count), (1, 0));
    assert!(replica.lease(Q, vec![position], Purpose::Move, LEASE_MS, 2 * LEASE_MS).is_empty());
}

#[test]
fn latest_schedule_replicates_and_survives_restart() {
    for delays_ms in [[90_000, 2_000], [2_000, 90_000]] {
        let (mut cluster, position) = Cluster::with_message(50_000);
        for delay_ms in delays_ms {
            cluster.now_ms += 100;
            cluster.lease_and_settle(
                position,
                SettleAction::Reschedule { from_ms: cluster.now_ms, delay_ms },
            );
            cluster.repair_all();
        }
        let now_ms = cluster.now_ms;
        let due_ms = cluster.now_ms + delays_ms[1];
        for replica in &mut cluster.replicas {
            replica.restart(Incarnation(2), now_ms);
            assert_eq!(replica.stream.queue().due_ms(position.1), due_ms);
            assert_eq!(
                replica.stream.attempt(Q, position.1).unwrap().retained_until_ms(7),
                Some(due_ms + 7)
            );
        }
    }
}
