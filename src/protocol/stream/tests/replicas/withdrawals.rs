//! Tests that a request granted by only a minority leaves no state that affects the actual lease
//! holder.
use super::*;

fn lease_op(item: SettleItem) -> LeaseOp {
    let SettleItem { position, requester, counter, .. } = item;
    LeaseOp {
        header: op_header(1),
        reader: Q,
        requester,
        holder: "bob".into(),
        purpose: Purpose::Deliver,
        counter,
        duration_ms: LEASE_MS,
        dots: vec![LeaseDot::without_payload(position)],
        failures: vec![(0, 0)],
    }
}

/// Sends a lease request for a message to the given replicas.
fn request_lease(
    cluster: &mut Cluster,
    position: Position,
    counter: u64,
    nodes: &[usize],
) -> SettleItem {
    let requester = RequesterId(u128::from(counter).to_be_bytes());
    let (receive_count, failure_count, action) = (1, 0, SettleAction::Ack);
    let item = SettleItem { position, requester, counter, receive_count, failure_count, action };
    for n in nodes {
        cluster.wake(*n);
        cluster.lease_at(*n, &lease_op(item));
    }
    item
}

fn settle_on(
    cluster: &mut Cluster,
    item: SettleItem,
    action: SettleAction,
    nodes: &[usize],
) -> usize {
    let votes = nodes.iter().map(|n| cluster.settle_at(*n, SettleItem { action, ..item }));
    votes.filter(|vote| *vote == SettleVote::Accepted).count()
}

fn with_one_message() -> (Cluster, Position) {
    let mut cluster = Cluster::new();
    let dot = cluster.replicas[0].stream.next_dot(0);
    cluster.store(0, dot, 7);
    let position = *cluster.replicas[0].messages.keys().next().unwrap();
    (cluster, position)
}

/// X has a lease granted by A and B. Y requests the same message, gets a grant only from C, and
/// withdraws. A goes offline, and X acknowledges within its lease, so B and C must form the
/// majority.
#[test]
fn b5_withdrawn_grant_does_not_block_ack_of_active_lease() {
    for reaches_c in [true, false] {
        let (mut cluster, position) = with_one_message();
        let x = request_lease(&mut cluster, position, 1, &[0, 1]);
        // Y's request reaches C either before its withdrawal or not at all.
        let y =
            request_lease(&mut cluster, position, 2, if reaches_c { &[0, 1, 2] } else { &[0, 1] });
        settle_on(&mut cluster, y, SettleAction::Withdraw, &[0, 1, 2]);
        cluster.apply(Step::Restart { node: 2 });
        assert_eq!(
            settle_on(&mut cluster, x, SettleAction::Ack, &[1, 2]),
            MAJORITY,
            "reaches_c: {reaches_c}"
        );
    }
}

#[test]
fn r25_request_arriving_after_its_withdrawal_is_rejected() {
    let (mut cluster, position) = with_one_message();
    let late = request_lease(&mut cluster, position, 2, &[]);
    settle_on(&mut cluster, late, SettleAction::Withdraw, &[2]);
    assert_eq!(cluster.lease_at(2, &lease_op(late)), LeaseVote::LowBallot { max_rejected: 2 });
}

/// X had a lease from A and B that expired. W then leased the message from B and C and released it
/// as failed. Y gets a grant only from C and withdraws. When X's acknowledgment finally arrives, A
/// knows of no later lease, so C must remember W's lease in order to reject it.
#[test]
fn b5_withdrawal_restores_previous_lease() {
    let (mut cluster, position) = with_one_message();
    let x = request_lease(&mut cluster, position, 1, &[0, 1]);
    cluster.now_ms += 2 * LEASE_MS;
    let w = request_lease(&mut cluster, position, 2, &[1, 2]);
    assert_eq!(settle_on(&mut cluster, w, FAILED, &[1, 2]), MAJORITY);
    let y = request_lease(&mut cluster, position, 3, &[2]);
    settle_on(&mut cluster, y, SettleAction::Withdraw, &[0, 1, 2]);
    cluster.apply(Step::Restart { node: 2 });
    assert!(
        settle_on(&mut cluster, x, SettleAction::Ack, &[0, 2]) < MAJORITY,
        "another consumer has since leased the message"
    );
    let failures = cluster.replicas[2].stream.failures(Q, position.1, cluster.now_ms);
    assert_eq!(failures, (0, 1), "that consumer's failure should still count");
}

/// X has a lease granted by A and B. C is a new replica and has already granted the message to Y
/// when it copies their leases. No other replica grants Y's request, so Y withdraws.
#[test]
fn r49_copied_lease_survives_withdrawal_of_local_grant() {
    for should_restart in [false, true] {
        let (mut cluster, position) = with_one_message();
        request_lease(&mut cluster, position, 1, &[0, 1]);
        let y = request_lease(&mut cluster, position, 2, &[2]);
        let now_ms = cluster.now_ms;
        let snapshot = cluster.replicas[0].stream.lease_snapshot(Q, None, 9, now_ms);
        let changes = cluster.replicas[2].stream.merge_leases(Q, &snapshot, now_ms);
        cluster.replicas[2].commit(changes);
        if should_restart {
            cluster.apply(Step::Restart { node: 2 });
        }
        settle_on(&mut cluster, y, SettleAction::Withdraw, &[2]);
        let z = request_lease(&mut cluster, position, 3, &[]);
        cluster.wake(2);
        assert_eq!(
            cluster.lease_at(2, &lease_op(z)),
            LeaseVote::AlreadyLeased,
            "should_restart: {should_restart}"
        );
    }
}
