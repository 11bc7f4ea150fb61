//! C-REVOKE: after a revocation is answered, no request that begins later can use the right. This holds for
//! sessions, grants and all other rights.

use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum PermissionAction {
    /// The right was given; with `returned_ns` of `u64::MAX`, perhaps.
    Granted,
    /// Its revocation was answered.
    Revoked,
    /// It was used, and accepted.
    Used,
    /// It was tried, and refused.
    Denied,
}

/// An operation on a right.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PermissionOp {
    /// The name of the right: a session, a grant.
    pub name: String,
    pub process: u64,
    pub invoked_ns: u64,
    pub returned_ns: u64,
    pub action: PermissionAction,
}

/// Uses that began after the right was taken and before it could have been given again.
pub fn check(ops: &[PermissionOp]) -> Vec<String> {
    let mut by_name: BTreeMap<&str, Vec<&PermissionOp>> = BTreeMap::new();
    for op in ops {
        by_name.entry(&op.name).or_default().push(op);
    }
    let mut violations = Vec::new();
    for ops in by_name.values() {
        let with_action =
            |action: PermissionAction| ops.iter().filter(move |op| op.action == action);
        for usage in with_action(PermissionAction::Used) {
            let is_in_effect = |revocation: &&&PermissionOp| {
                let may_regrant = |grant: &&PermissionOp| {
                    grant.returned_ns > revocation.invoked_ns
                        && grant.invoked_ns < usage.returned_ns
                };
                revocation.returned_ns < usage.invoked_ns
                    && !with_action(PermissionAction::Granted).any(may_regrant)
            };
            if let Some(revocation) = with_action(PermissionAction::Revoked).find(is_in_effect) {
                violations.push(format!("{usage:?} after {revocation:?}"));
            }
        }
    }
    violations
}
