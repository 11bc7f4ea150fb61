//! Tests of `common::check::names`.

use common::check::names::*;

pub fn call(invoked_ns: u64, returned_ns: u64, op: NameOp) -> Call {
    Call { name: "n".to_owned(), process: 1, invoked_ns, returned_ns, op }
}

fn created(etag: &str) -> NameOp {
    NameOp::Created(etag.to_owned())
}

fn sent(body: &str) -> NameOp {
    NameOp::Sent(body.to_owned())
}

fn violation_names(findings: &Findings) -> Vec<&'static str> {
    findings.violations().into_iter().map(|(invariant, _)| invariant).collect()
}

#[test]
fn message_from_deleted_generation_is_detected() {
    let received = |body: &str| NameOp::Received(vec![body.to_owned()]);
    let mut calls = vec![
        call(0, 10, created("1")),
        call(11, 20, sent("a")),
        call(11, 25, sent("b")),
        call(21, 30, NameOp::Deleted),
        call(31, 40, created("4")),
        call(29, 50, received("a")),
        call(45, 50, received("b")),
    ];
    assert_eq!(
        check(&calls, 5).violations(),
        [],
        "each overlaps the deletion and may be ordered on either side of it"
    );
    calls.push(call(45, 50, received("a")));
    assert_eq!(violation_names(&check(&calls, 5)), ["C-GEN"]);
    calls.pop();
    calls.push(call(41, 45, NameOp::NotSent("c".to_owned())));
    calls.push(call(46, 50, received("c")));
    assert_eq!(violation_names(&check(&calls, 5)), ["C-GEN"]);
    assert_eq!(violation_names(&check(&[call(0, 1, received("z"))], 5)), ["C-GEN"]);
}

#[test]
fn send_after_deletion_is_detected() {
    let mut calls = vec![call(0, 10, created("1")), call(15, 30, NameOp::Deleted)];
    calls.push(call(29, 40, sent("a")));
    assert_eq!(check(&calls, 5).violations(), [], "the send started before the deletion returned");
    calls.push(call(31, 40, sent("b")));
    assert_eq!(violation_names(&check(&calls, 5)), ["G12"]);
    calls.push(call(38, NEVER, NameOp::Creating));
    assert_eq!(check(&calls, 5).violations(), [], "the queue may have been recreated");
}

#[test]
fn read_may_be_stale_within_bound() {
    let read = || NameOp::Read("1".to_owned());
    let mut calls = vec![call(0, 10, created("1")), call(15, 30, NameOp::Deleted)];
    calls.push(call(34, 36, read()));
    let findings = check(&calls, 5);
    assert_eq!((findings.violations().len(), findings.lagging_reads), (0, 1));
    calls.push(call(36, 37, read()));
    assert_eq!(violation_names(&check(&calls, 5)), ["stale"]);
}

#[test]
fn concurrent_creates_and_deletes_are_counted_but_allowed() {
    let found = NameOp::Found("1".to_owned());
    let calls = [call(0, 10, created("1")), call(5, 12, found), call(9, 20, NameOp::Deleted)];
    let findings = check(&calls, 5);
    assert_eq!((findings.concurrent_creates, findings.deletes_during_create), (1, 1));
    assert_eq!(findings.violations(), []);
}
