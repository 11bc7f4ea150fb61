//! Tests of `common::check::names`.

use crate::common::check::names::*;

pub fn call(invoked_ns: u64, returned_ns: u64, act: Act) -> Call {
    Call { name: "n".to_owned(), process: 1, invoked_ns, returned_ns, act }
}

fn created(etag: &str) -> Act {
    Act::Created(etag.to_owned())
}

fn sent(body: &str) -> Act {
    Act::Sent(body.to_owned())
}

fn names_of(findings: &Findings) -> Vec<&'static str> {
    findings.wrong().into_iter().map(|(law, _)| law).collect()
}

#[test]
fn a_message_of_an_earlier_creation_is_found_out() {
    let received = |body: &str| Act::Received(vec![body.to_owned()]);
    let mut calls = vec![
        call(0, 10, created("1")),
        call(11, 20, sent("a")),
        call(11, 25, sent("b")),
        call(21, 30, Act::Deleted),
        call(31, 40, created("4")),
        call(29, 50, received("a")),
        call(45, 50, received("b")),
    ];
    assert_eq!(judge(&calls, 5).wrong(), [], "each may have come before the deletion, or after");
    calls.push(call(45, 50, received("a")));
    assert_eq!(names_of(&judge(&calls, 5)), ["C-GEN"]);
    calls.pop();
    calls.push(call(41, 45, Act::NotSent("c".to_owned())));
    calls.push(call(46, 50, received("c")));
    assert_eq!(names_of(&judge(&calls, 5)), ["C-GEN"]);
    assert_eq!(names_of(&judge(&[call(0, 1, received("z"))], 5)), ["C-GEN"]);
}

#[test]
fn a_send_to_what_is_gone_is_found_out() {
    let mut calls = vec![call(0, 10, created("1")), call(15, 30, Act::Deleted)];
    calls.push(call(29, 40, sent("a")));
    assert_eq!(judge(&calls, 5).wrong(), [], "it began before the answer");
    calls.push(call(31, 40, sent("b")));
    assert_eq!(names_of(&judge(&calls, 5)), ["G12"]);
    calls.push(call(38, NEVER, Act::Creating));
    assert_eq!(judge(&calls, 5).wrong(), [], "somebody may have made it anew");
}

#[test]
fn a_look_may_be_behind_for_a_while() {
    let seen = || Act::Seen("1".to_owned());
    let mut calls = vec![call(0, 10, created("1")), call(15, 30, Act::Deleted)];
    calls.push(call(34, 36, seen()));
    let findings = judge(&calls, 5);
    assert_eq!((findings.wrong().len(), findings.behind), (0, 1));
    calls.push(call(36, 37, seen()));
    assert_eq!(names_of(&judge(&calls, 5)), ["stale"]);
}

#[test]
fn what_met_is_counted() {
    let found = Act::Found("1".to_owned());
    let calls = [call(0, 10, created("1")), call(5, 12, found), call(9, 20, Act::Deleted)];
    let findings = judge(&calls, 5);
    assert_eq!((findings.made_at_once, findings.deleted_while_made), (1, 1));
    assert_eq!(findings.wrong(), []);
}
