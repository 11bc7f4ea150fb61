use super::*;
use std::net::Ipv4Addr;

fn open_trail(is_always_recorded: bool) -> (Arc<AuditTrail>, AuditGuard) {
    let trail = AuditTrail::new("op", is_always_recorded, Ipv4Addr::LOCALHOST.into(), "r".into());
    let guard = trail.guard();
    (trail, guard)
}

fn summary(trail: &AuditTrail) -> (String, AuditClass) {
    let (record, class) = trail.summarize(&trail.state());
    (format!("{} {} {}", record.outcome, record.reason, record.detail), class)
}

#[test]
fn late_result_replaces_a_timeout_in_either_order() {
    let outcomes = [(AuditOutcome::Unknown, "not-enough-replicas"), (AuditOutcome::Ok, "")];
    for order in [[0, 1], [1, 0]] {
        let (trail, _guard) = open_trail(true);
        trail.set_identity("ana", "password".to_owned());
        for index in order {
            trail.set_outcome(outcomes[index].0, outcomes[index].1);
        }
        assert_eq!(summary(&trail), ("ok  ".to_owned(), AuditClass::Change));
    }
}

#[test]
fn anonymous_request_is_repeatable_unless_it_changes_something() {
    let (trail, _guard) = open_trail(true);
    trail.set_outcome(AuditOutcome::Ok, "");
    assert_eq!(summary(&trail).1, AuditClass::Repeatable);
    trail.add_change("register", "user", "ana", "attempt=1");
    trail.add_change("register", "user", "ana", "attempt=2");
    assert_eq!(summary(&trail), ("ok  register attempt=2".to_owned(), AuditClass::Change));
}

#[test]
fn hidden_denial_is_recorded_as_a_denial() {
    let cases = [(AuditOutcome::Invalid, "denied"), (AuditOutcome::Ok, "partial")];
    for (outcome, expected) in cases {
        let (trail, _guard) = open_trail(false);
        trail.set_outcome(outcome, "session-not-found");
        assert!(!trail.may_be_recorded());
        trail.deny("not-owner");
        assert!(trail.may_be_recorded());
        assert_eq!(summary(&trail), (format!("{expected} not-owner "), AuditClass::Repeatable));
    }
}

#[test]
fn client_input_cannot_inject_text() {
    for name in ["a\nb", "a b", "a\" user=\"root", "a\u{2028}", ""] {
        assert_eq!(format_object("queue", name), "queue/(invalid)");
    }
    assert_eq!(record::sanitize("a\r\n\u{1b}\u{2028}b"), "a????b");
    assert_eq!(record::sanitize(&format!("id=ttk_{}", "A".repeat(43))), "id=ttk_[redacted]");
}
