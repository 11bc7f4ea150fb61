//! A purge meets a key under another stamp than the one that it saw [R31].
use super::*;

const KEY: Dot = Dot::Keyed(KeyedId([7; 16]));

/// Whether a replica confirms a purge.
fn purge_at(cluster: &mut Cluster, n: usize, scope: &PurgeScope) -> bool {
    let purged = cluster.replicas[n].stream.purge_within(1, Q, scope, cluster.now_ms);
    let Ok((_, changes)) = purged else { return false };
    cluster.replicas[n].commit(changes);
    cluster.sweep(n);
    true
}

pub(super) fn h39_a_purge_arrives_after_its_key_was_used_again() {
    let mut cluster = Cluster::new();
    cluster.store(0, KEY, 3);
    cluster.now_ms += 2 * BOUNDS.dedup_ms;
    let scope = cluster.replicas[0].stream.purge_scope();
    assert!(purge_at(&mut cluster, 0, &scope) && purge_at(&mut cluster, 1, &scope));
    cluster.store(0, KEY, 7);
    purge_at(&mut cluster, 2, &scope);
    cluster.heal();
}

/// C has the message from a retry of its send, and so under a later stamp than A and B.
#[test]
fn r31_the_second_try_of_a_purge_settles_a_message_with_two_stamps() {
    let mut cluster = Cluster::new();
    cluster.store(0, KEY, 3);
    cluster.store(2, KEY, 7);
    let first = cluster.replicas[0].stream.purge_scope();
    assert!(!purge_at(&mut cluster, 2, &first));
    let mut now = cluster.replicas[2].stream.purge_scope();
    now.merge(&cluster.replicas[0].stream.purge_scope());
    let second = first.renewed(now);
    for n in [0, 2] {
        assert!(purge_at(&mut cluster, n, &second));
        assert!(!cluster.replicas[n].stream.is_open(Q, KEY));
    }
}
