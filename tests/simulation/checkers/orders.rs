//! Tests of `common::check::names::orders`.

use crate::common::check::names::orders::*;
use crate::common::check::names::{Act, Call, NEVER};

fn explains(calls: &[(u64, u64, Act)]) -> bool {
    let call = |(invoked_ns, returned_ns, act): &(u64, u64, Act)| {
        let (name, act) = ("n".to_owned(), act.clone());
        Call { name, process: 1, invoked_ns: *invoked_ns, returned_ns: *returned_ns, act }
    };
    let calls: Vec<Call> = calls.iter().map(call).collect();
    explain(&calls.iter().collect::<Vec<_>>()).is_ok_and(|is_decided| is_decided)
}

fn created(etag: &str) -> Act {
    Act::Created(etag.to_owned())
}

fn found(etag: &str) -> Act {
    Act::Found(etag.to_owned())
}

#[test]
fn what_can_be_ordered_is() {
    assert!(explains(&[(0, 10, created("1")), (11, 20, Act::Deleted), (21, 30, created("4"))]));
    // Overlapping operations can be ordered in any way.
    assert!(explains(&[(0, 30, created("1")), (1, 10, found("1")), (2, 20, Act::Absent)]));
    assert!(explains(&[(0, 10, created("1")), (5, 12, Act::Deleted), (6, 11, created("4"))]));
    assert!(explains(&[(0, NEVER, Act::Creating), (50, 60, found("1"))]));
    assert!(explains(&[(0, NEVER, Act::Creating), (5, 6, Act::Absent), (50, 60, found("1"))]));
    let both = [(0, 10, created("1")), (11, 20, Act::Deleted), (12, 21, Act::Deleted)];
    assert!(explains(&both));
    let unseen = (11, NEVER, Act::Deleting);
    let absent = (12, 13, Act::Absent);
    assert!(explains(&[(0, 10, created("1")), unseen, absent, (14, 20, Act::Deleted)]));
    let late = (12, NEVER, Act::Deleting);
    assert!(explains(&[(0, 10, created("1")), late.clone(), (13, 20, found("1"))]));
    assert!(explains(&[(0, 10, created("1")), late, (99, 120, created("4"))]));
    assert!(explains(&[(0, 10, found("1")), (11, 20, Act::Deleted)]), "it made it itself");
}

#[test]
fn what_cannot_be_ordered_is_found_out() {
    // Created twice, without a deletion between.
    assert!(!explains(&[(0, 10, created("1")), (5, 20, created("2"))]));
    assert!(!explains(&[(0, 10, created("1")), (11, 20, created("1"))]));
    // Deleted twice.
    let twice = [(0, 10, created("1")), (11, 20, Act::Deleted), (21, 30, Act::Deleted)];
    assert!(!explains(&twice));
    // The first deletion is too old to be still worked on.
    let late = (JOINED_NS + 11, JOINED_NS + 20, Act::Deleted);
    let absent = (12, 13, Act::Absent);
    let unseen = (11, NEVER, Act::Deleting);
    assert!(!explains(&[(0, 10, created("1")), unseen, absent, late]));
    // Found after its deletion; absent although it exists.
    assert!(!explains(&[(0, 10, created("1")), (11, 20, Act::Deleted), (21, 30, found("1"))]));
    assert!(!explains(&[(0, 10, created("1")), (11, 20, Act::Absent)]));
    // A creation of unknown outcome takes effect once at most, and is not found again after its deletion.
    let unknown = (0, NEVER, Act::Creating);
    let mut calls = vec![unknown.clone(), (5, 9, Act::Deleted), (10, 19, found("1"))];
    calls.push((20, 29, Act::Deleted));
    calls.push((30, 39, Act::Deleted));
    assert!(!explains(&calls));
    let gone = [(10, 19, found("1")), (20, 29, Act::Deleted), (30, 39, found("1"))];
    assert!(!explains(&[&[unknown.clone(), unknown][..], &gone].concat()));
    // A deletion of unknown outcome takes effect once at most.
    let late = (12, NEVER, Act::Deleting);
    let thrice = [(13, 20, created("4")), (21, 30, created("7"))];
    assert!(!explains(&[&[(0, 10, created("1")), late][..], &thrice].concat()));
    // An operation cannot take effect before it begins.
    let early = [(0, 10, created("1")), (11, 20, Act::Absent), (21, NEVER, Act::Deleting)];
    assert!(!explains(&early));
}
