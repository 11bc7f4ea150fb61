//! A redrive that only some replicas know of ends no running lease [R29].
use super::*;

/// A message that is dead at all replicas.
fn dead_letter() -> (Cluster, Place) {
    let mut cluster = Cluster::new();
    cluster.take(Step::Send { at: 0, reach: 7 });
    let place = *cluster.replicas[0].messages.keys().next().unwrap();
    for _ in 0..2 {
        cluster.lease(0, Purpose::Deliver, place, 7, 0);
        cluster.now_ms += 2 * LEASE_MS;
    }
    cluster.take(Step::Bury { at: 0, reach: 7 });
    (cluster, place)
}

/// A and B redrive a message and lease it. C misses both, and learns of the redrive by repair.
fn leased_after_a_missed_redrive() -> (Cluster, SettleItem) {
    let (mut cluster, place) = dead_letter();
    cluster.take(Step::Redrive { at: 0, reach: 3 });
    cluster.lease(0, Purpose::Deliver, place, 3, 0);
    cluster.repair(2, 0);
    let lease = cluster.won[2].item;
    (cluster, lease)
}

pub(super) fn h28_repair_copies_a_running_lease() {
    let (mut cluster, lease) = leased_after_a_missed_redrive();
    cluster.check_leases(0, 2);
    cluster.lease(0, Purpose::Deliver, lease.place, 7, 7);
    cluster.heal();
}

#[test]
fn r29_a_replica_that_copied_a_redrive_counts_the_ack_of_the_running_lease() {
    let (mut cluster, lease) = leased_after_a_missed_redrive();
    let ack = SettleItem { action: SettleAction::Ack, ..lease };
    assert_eq!(cluster.settle_at(2, ack), SettleVote::Counted);
}

/// A consumer holds a dead letter. C misses the extension of the lease, and so counts a redrive.
#[test]
fn r29_a_redrive_at_a_replica_that_missed_an_extension_does_not_end_the_lease() {
    let (mut cluster, place) = dead_letter();
    cluster.lease(0, Purpose::DeliverDead, place, 7, 0);
    let Attempt { requester, counter, .. } =
        *cluster.replicas[0].stream.attempt(Q, place.1).unwrap();
    let action = SettleAction::Extend { duration_ms: 10 * LEASE_MS };
    let extension = SettleItem { requester, counter, action, ..cluster.won[0].item };
    for n in [0, 1] {
        assert_eq!(cluster.settle_at(n, extension), SettleVote::Counted);
    }
    cluster.now_ms += 2 * LEASE_MS;
    cluster.wake(2);
    cluster.take(Step::Redrive { at: 2, reach: 7 });
    cluster.check_leases(0, 2);
    assert_eq!(cluster.replicas[0].stream.standing(Q, place, cluster.now_ms), Standing::Leased);
}
