//! Checks C-REVOKE: once a revocation has returned, no request that starts later can use the
//! permission. This applies to sessions, grants and every other kind of permission.

use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum PermissionAction {
    /// The permission was granted. If `returned_ns` is `u64::MAX`, the outcome is unknown.
    Granted,
    /// A revocation succeeded.
    Revoked,
    /// A request that needs the permission was accepted.
    Used,
    /// A request that needs the permission was rejected.
    Denied,
}

/// An operation on a permission.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PermissionOp {
    /// Identifies the session or grant.
    pub name: String,
    pub process: u64,
    pub invoked_ns: u64,
    pub returned_ns: u64,
    pub action: PermissionAction,
}

/// Returns the uses that started after a revocation and before the permission could have been
/// granted again.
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
                violations.push(format!("{usage:?} was accepted after {revocation:?}"));
            }
        }
    }
    violations
}
