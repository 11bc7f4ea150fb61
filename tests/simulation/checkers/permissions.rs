//! Tests of `common::check::permissions`.

use common::check::permissions::*;

fn op(invoked_ns: u64, returned_ns: u64, action: PermissionAction) -> PermissionOp {
    PermissionOp { name: "s".to_owned(), process: 1, invoked_ns, returned_ns, action }
}

#[test]
fn use_after_revocation_is_detected() {
    let mut ops = vec![op(0, 10, PermissionAction::Granted), op(20, 30, PermissionAction::Revoked)];
    ops.push(op(29, 40, PermissionAction::Used));
    ops.push(op(31, 40, PermissionAction::Denied));
    assert_eq!(check(&ops), Vec::<String>::new(), "the use started before the revocation returned");
    ops.push(op(31, 40, PermissionAction::Used));
    assert_eq!(check(&ops).len(), 1);
    // A grant that started after the use does not excuse it, but one that may have preceded it
    // does.
    ops.push(op(41, 50, PermissionAction::Granted));
    assert_eq!(check(&ops).len(), 1);
    ops.push(op(39, u64::MAX, PermissionAction::Granted));
    assert_eq!(check(&ops), Vec::<String>::new());
}

#[test]
fn grant_concurrent_with_revocation_may_win() {
    let mut ops = vec![op(20, 30, PermissionAction::Revoked), op(50, 60, PermissionAction::Used)];
    assert_eq!(check(&ops).len(), 1);
    ops.push(op(10, 21, PermissionAction::Granted));
    assert_eq!(check(&ops), Vec::<String>::new());
}
