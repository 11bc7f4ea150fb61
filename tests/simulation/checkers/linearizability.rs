//! Tests of `common::check::names::linearizability`.

use common::check::names::linearizability::*;
use common::check::names::{Call, NEVER, NameOp};

fn is_linearizable(calls: &[(u64, u64, NameOp)]) -> bool {
    let call = |(invoked_ns, returned_ns, op): &(u64, u64, NameOp)| {
        let name = "n".to_owned();
        let op = op.clone();
        Call { name, process: 1, invoked_ns: *invoked_ns, returned_ns: *returned_ns, op }
    };
    let calls: Vec<Call> = calls.iter().map(call).collect();
    check(&calls.iter().collect::<Vec<_>>()).is_ok_and(|is_decided| is_decided)
}

fn created(etag: &str) -> NameOp {
    NameOp::Created(etag.to_owned())
}

fn found(etag: &str) -> NameOp {
    NameOp::Found(etag.to_owned())
}

#[test]
fn linearizable_histories_are_accepted() {
    assert!(is_linearizable(&[
        (0, 10, created("1")),
        (11, 20, NameOp::Deleted),
        (21, 30, created("4"))
    ]));
    // Overlapping operations may take effect in any order.
    assert!(is_linearizable(&[
        (0, 30, created("1")),
        (1, 10, found("1")),
        (2, 20, NameOp::Absent)
    ]));
    assert!(is_linearizable(&[
        (0, 10, created("1")),
        (5, 12, NameOp::Deleted),
        (6, 11, created("4"))
    ]));
    assert!(is_linearizable(&[(0, NEVER, NameOp::Creating), (50, 60, found("1"))]));
    assert!(is_linearizable(&[
        (0, NEVER, NameOp::Creating),
        (5, 6, NameOp::Absent),
        (50, 60, found("1"))
    ]));
    let concurrent_deletes =
        [(0, 10, created("1")), (11, 20, NameOp::Deleted), (12, 21, NameOp::Deleted)];
    assert!(is_linearizable(&concurrent_deletes));
    let unknown_delete = (11, NEVER, NameOp::Deleting);
    let absent = (12, 13, NameOp::Absent);
    assert!(is_linearizable(&[
        (0, 10, created("1")),
        unknown_delete,
        absent,
        (14, 20, NameOp::Deleted)
    ]));
    let late_delete = (12, NEVER, NameOp::Deleting);
    assert!(is_linearizable(&[(0, 10, created("1")), late_delete.clone(), (13, 20, found("1"))]));
    assert!(is_linearizable(&[(0, 10, created("1")), late_delete, (99, 120, created("4"))]));
    assert!(
        is_linearizable(&[(0, 10, found("1")), (11, 20, NameOp::Deleted)]),
        "the request that found the queue may have created it"
    );
}

#[test]
fn non_linearizable_histories_are_rejected() {
    // The name is created twice without a deletion in between.
    assert!(!is_linearizable(&[(0, 10, created("1")), (5, 20, created("2"))]));
    assert!(!is_linearizable(&[(0, 10, created("1")), (11, 20, created("1"))]));
    // The name is deleted twice.
    let deleted_twice =
        [(0, 10, created("1")), (11, 20, NameOp::Deleted), (21, 30, NameOp::Deleted)];
    assert!(!is_linearizable(&deleted_twice));
    // The first deletion is too old to still be in progress.
    let late_delete = (DELETE_OVERLAP_NS + 11, DELETE_OVERLAP_NS + 20, NameOp::Deleted);
    let absent = (12, 13, NameOp::Absent);
    let unknown_delete = (11, NEVER, NameOp::Deleting);
    assert!(!is_linearizable(&[(0, 10, created("1")), unknown_delete, absent, late_delete]));
    // The name is found after its deletion, or is absent although it exists.
    assert!(!is_linearizable(&[
        (0, 10, created("1")),
        (11, 20, NameOp::Deleted),
        (21, 30, found("1"))
    ]));
    assert!(!is_linearizable(&[(0, 10, created("1")), (11, 20, NameOp::Absent)]));
    // A creation with an unknown outcome takes effect at most once, and cannot be found again after
    // its deletion.
    let unknown = (0, NEVER, NameOp::Creating);
    let mut calls = vec![unknown.clone(), (5, 9, NameOp::Deleted), (10, 19, found("1"))];
    calls.push((20, 29, NameOp::Deleted));
    calls.push((30, 39, NameOp::Deleted));
    assert!(!is_linearizable(&calls));
    let found_after_delete =
        [(10, 19, found("1")), (20, 29, NameOp::Deleted), (30, 39, found("1"))];
    assert!(!is_linearizable(&[&[unknown.clone(), unknown][..], &found_after_delete].concat()));
    // A deletion with an unknown outcome takes effect at most once.
    let late_delete = (12, NEVER, NameOp::Deleting);
    let recreations = [(13, 20, created("4")), (21, 30, created("7"))];
    assert!(!is_linearizable(&[&[(0, 10, created("1")), late_delete][..], &recreations].concat()));
    // An operation cannot take effect before it starts.
    let absent_too_early =
        [(0, 10, created("1")), (11, 20, NameOp::Absent), (21, NEVER, NameOp::Deleting)];
    assert!(!is_linearizable(&absent_too_early));
}
