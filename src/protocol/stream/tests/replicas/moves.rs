//! Leases by which the broker moves or reschedules a message [F18, R58].

use super::*;

impl Cluster {
    /// One message on all replicas, with this delay.
    fn with_message(delay_ms: u64) -> (Self, Place) {
        let mut cluster = Self::new();
        let dot = cluster.replicas[0].stream.mint(0);
        let message = sealed(crate::message::envelope::Header { delay_ms, ..head(dot, 10) });
        cluster.offer(&message, 0b111);
        (cluster, (message.header.hlc, dot))
    }

    /// Leases a message to the broker at A and B, and ends that lease there.
    fn manage(&mut self, place: Place, action: SettleAction) {
        for bench in &mut self.replicas[..2] {
            let leases = bench.lease(Q, vec![place], Purpose::Move, LEASE_MS, self.now_ms);
            assert_eq!(bench.settle(leases[0], action, self.now_ms), SettleVote::Counted);
        }
    }

    /// A message whose lease has expired, and which was then moved away.
    fn moved_after_a_lease() -> Self {
        let (mut cluster, place) = Self::with_message(0);
        cluster.lease(0, Purpose::Deliver, place, 0b111, 0);
        cluster.now_ms += 2 * LEASE_MS;
        cluster.manage(place, SettleAction::Ack);
        cluster.tell_all();
        cluster
    }
}

pub(super) fn h56_an_expired_lease_is_acknowledged_after_a_move() {
    let mut cluster = Cluster::moved_after_a_lease();
    (0..3).for_each(|at| cluster.take(Step::Restart { at }));
    cluster.settle(0, 0, 0b111);
    assert!(cluster.done.is_empty(), "G4: 204 for a message that lives on in another queue");
}

#[test]
fn r58_a_new_replica_rejects_the_acknowledgement_of_a_lease_from_before_a_move() {
    let cluster = Cluster::moved_after_a_lease();
    let (mut new, now_ms) = (Bench::at(NodeId(4), StreamKind::Queue, rules()), cluster.now_ms);
    let idle = cluster.replicas[0].stream.idle(now_ms).unwrap();
    let changes = new.stream.merge_idle(&idle, now_ms).unwrap();
    new.commit(changes);
    new.restart(Boot(2), now_ms);
    assert_eq!(new.settle(cluster.won[0].item, SettleAction::Ack, now_ms), SettleVote::Lost);
}

#[test]
fn r58_a_forgotten_tombstone_still_rejects_older_leases() {
    let mut cluster = Cluster::moved_after_a_lease();
    let (bench, now_ms) = (&mut cluster.replicas[0], cluster.now_ms + 3_600_000);
    bench.send_with(now_ms, now_ms, |_| {});
    let place = bench.receive(1, LEASE_MS, now_ms)[0].place;
    let lease = bench.lease(Q, vec![place], Purpose::Move, LEASE_MS, now_ms + 2 * LEASE_MS)[0];
    bench.settle(lease, SettleAction::Ack, now_ms + 2 * LEASE_MS);
    assert_eq!(bench.attempts.len(), 1, "the first tombstone is gone");
    bench.restart(Boot(2), now_ms);
    assert_eq!(bench.settle(cluster.won[0].item, SettleAction::Ack, now_ms), SettleVote::Lost);
}

#[test]
fn f18_a_move_neither_takes_a_leased_message_nor_counts_as_a_failure() {
    let (mut cluster, place) = Cluster::with_message(0);
    let bench = &mut cluster.replicas[0];
    assert_eq!(bench.lease(Q, vec![place], Purpose::Move, LEASE_MS, 10).len(), 1);
    assert!(bench.receive(1, LEASE_MS, 20).is_empty());
    let lease = bench.receive(1, LEASE_MS, 2 * LEASE_MS)[0];
    assert_eq!((lease.receive_count, lease.failure_count), (1, 0));
    assert!(bench.lease(Q, vec![place], Purpose::Move, LEASE_MS, 2 * LEASE_MS).is_empty());
}

#[test]
fn f11_the_latest_schedule_reaches_every_replica_and_survives_a_restart() {
    for delays_ms in [[90_000, 2_000], [2_000, 90_000]] {
        let (mut cluster, place) = Cluster::with_message(50_000);
        for delay_ms in delays_ms {
            cluster.now_ms += 100;
            cluster.manage(place, SettleAction::Reschedule { from_ms: cluster.now_ms, delay_ms });
            cluster.tell_all();
        }
        let (now_ms, due_ms) = (cluster.now_ms, cluster.now_ms + delays_ms[1]);
        for bench in &mut cluster.replicas {
            bench.restart(Boot(2), now_ms);
            assert_eq!(bench.stream.due_ms(Q, place.1), due_ms);
            assert_eq!(bench.stream.retained_until_ms(Q, place.1, 7), Some(due_ms + 7));
        }
    }
}
