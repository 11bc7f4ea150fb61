//! C-REVOKE: after a revocation is answered, no request that begins later can use the right. This holds for
//! sessions, grants and all other rights.

use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Act {
    /// The right was given; with `returned_ns` of `u64::MAX`, perhaps.
    Given,
    /// Its revocation was answered.
    Taken,
    /// It was used, and accepted.
    Used,
    /// It was tried, and refused.
    Refused,
}

/// An operation on a right.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Right {
    /// The name of the right: a session, a grant.
    pub name: String,
    pub process: u64,
    pub invoked_ns: u64,
    pub returned_ns: u64,
    pub act: Act,
}

/// Uses that began after the right was taken and before it could have been given again.
pub fn judge(rights: &[Right]) -> Vec<String> {
    let mut by_name: BTreeMap<&str, Vec<&Right>> = BTreeMap::new();
    for right in rights {
        by_name.entry(&right.name).or_default().push(right);
    }
    let mut wrong = Vec::new();
    for rights in by_name.values() {
        let of = |act: Act| rights.iter().filter(move |right| right.act == act);
        for used in of(Act::Used) {
            let took = |taken: &&&Right| {
                let again = |given: &&Right| {
                    given.returned_ns > taken.invoked_ns && given.invoked_ns < used.returned_ns
                };
                taken.returned_ns < used.invoked_ns && !of(Act::Given).any(again)
            };
            if let Some(taken) = of(Act::Taken).find(took) {
                wrong.push(format!("{used:?} after {taken:?}"));
            }
        }
    }
    wrong
}
