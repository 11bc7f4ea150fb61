//! Tests of `common::check`.

use common::check::*;
use proptest::prelude::*;
use std::collections::BTreeSet;

fn event(kind: &str, body: &str) -> Event {
    let body = body.to_owned();
    match kind {
        "sending" => Event::Sending { body },
        "sent" => Event::Sent { body },
        "rejected" => Event::NotSent { body },
        _ => Event::Acked { body },
    }
}

fn delivered(body: &str, fence: i64, invoked: usize) -> Event {
    Event::Delivered { body: body.to_owned(), fence, invoked }
}

#[test]
fn each_violation_is_detected() {
    let lost = check(&[event("sending", "a"), event("sent", "a")]);
    assert_eq!(lost.lost.len(), 1);
    assert_eq!(check(&[delivered("a", 1, 0)]).unexpected.len(), 1);
    let rejected = [event("sending", "a"), event("rejected", "a"), delivered("a", 1, 2)];
    assert_eq!(check(&rejected).delivered_after_rejection.len(), 1);
    let mut redelivered = vec![event("sending", "a"), event("sent", "a"), delivered("a", 1, 2)];
    redelivered.push(event("acked", "a"));
    redelivered.push(delivered("a", 2, 3));
    assert!(
        check(&redelivered).delivered_after_ack.is_empty(),
        "the receive started before the ack returned"
    );
    redelivered.push(delivered("a", 3, 5));
    assert_eq!(check(&redelivered).delivered_after_ack.len(), 1);
    redelivered.push(delivered("a", 3, 4));
    assert_eq!(check(&redelivered).fence_regressed.len(), 1);
    let mut regressed = vec![event("sending", "a"), delivered("a", 2, 1)];
    regressed.push(delivered("a", 1, 1));
    assert!(check(&regressed).fence_regressed.is_empty(), "these receives overlapped");
    regressed.push(delivered("a", 1, 3));
    assert_eq!(check(&regressed).fence_regressed.len(), 1);
    let mut unsettled = vec![event("sending", "a"), event("sent", "a"), delivered("a", 1, 2)];
    assert_eq!((check(&unsettled).unsettled.len(), check(&unsettled).lost.len()), (1, 0));
    unsettled.push(Event::Acking { body: "a".to_owned() });
    assert!(check(&unsettled).unsettled.is_empty());
    let history = History::default();
    history.record_id("q a".to_owned(), "x");
    history.record_id("q a".to_owned(), "x");
    assert!(history.check().multiple_ids.is_empty());
    history.record_id("q a".to_owned(), "y");
    assert_eq!(history.check().multiple_ids.len(), 1);
    assert_eq!(check(&read(&write(&redelivered)).unwrap()), check(&redelivered));
}

fn any_event() -> impl Strategy<Value = Event> {
    (0..7u8, "[abc]", 0..6i64, 0..60usize).prop_map(|(kind, body, fence, ago)| match kind {
        0 => Event::Sending { body },
        1 => Event::Sent { body },
        2 => Event::NotSent { body },
        3 => Event::Acking { body },
        4 => Event::Acked { body },
        5 => Event::AckLost { body },
        _ => Event::Delivered { body, fence, invoked: ago },
    })
}

proptest! {
    #[test]
    fn file_round_trip_preserves_check_result(
        mut events in prop::collection::vec(any_event(), 0..40),
    ) {
        for (index, event) in events.iter_mut().enumerate() {
            if let Event::Delivered { invoked, .. } = event {
                *invoked = index.saturating_sub(*invoked);
            }
        }
        // Drop responses that have no invocation. Writing the file would add the missing
        // invocation, so the two results would differ.
        let mut started = BTreeSet::new();
        let events: Vec<Event> = events
            .into_iter()
            .filter(|event| match event {
                Event::Sending { body } => started.insert((true, body.clone())),
                Event::Acking { body } => started.insert((false, body.clone())),
                Event::Sent { body } | Event::NotSent { body } => {
                    started.contains(&(true, body.clone()))
                }
                Event::Acked { body } | Event::AckLost { body } => {
                    started.contains(&(false, body.clone()))
                }
                Event::Delivered { .. } => true,
            })
            .collect();
        let text = write(&events);
        prop_assert_eq!(check(&read(&text).unwrap()), check(&events));
        let reversed: String = text.lines().rev().flat_map(|line| [line, "\n"]).collect();
        prop_assert_eq!(check(&read(&reversed).unwrap()), check(&events));
    }
}

#[test]
fn invalid_history_file_is_rejected() {
    let parse_line = |fields: &str| {
        read(&format!("{{\"process\":1,\"message\":\"a\",\"invoked_ns\":5,{fields}}}"))
    };
    assert!(parse_line("\"op\":\"send\",\"outcome\":\"unknown\"").is_ok());
    for fields in [
        "\"op\":\"send\",\"outcome\":\"stored\"",
        "\"op\":\"send\",\"outcome\":\"stored\",\"returned_ns\":4",
        "\"op\":\"send\",\"outcome\":\"done\",\"returned_ns\":6",
        "\"op\":\"receive\",\"outcome\":\"delivered\",\"returned_ns\":6",
        "\"op\":\"receive\",\"outcome\":\"delivered\",\"fence\":6",
        "\"op\":\"send\",\"outcome\":\"unknown\",\"colour\":\"red\"",
    ] {
        assert!(parse_line(fields).is_err(), "{fields}");
    }
}
