//! Tests of `common::check`.

use crate::common::check::*;
use proptest::prelude::*;
use std::collections::BTreeSet;

fn event(word: &str, body: &str) -> Event {
    let body = body.to_owned();
    match word {
        "sending" => Event::Sending { body },
        "sent" => Event::Sent { body },
        "refused" => Event::NotSent { body },
        _ => Event::Acked { body },
    }
}

fn delivered(body: &str, fence: i64, invoked: usize) -> Event {
    Event::Delivered { body: body.to_owned(), fence, invoked }
}

#[test]
fn each_checker_objects_to_what_it_is_for() {
    let lost = check(&[event("sending", "a"), event("sent", "a")]);
    assert_eq!(lost.lost.len(), 1);
    assert_eq!(check(&[delivered("a", 1, 0)]).unexpected.len(), 1);
    let came = [event("sending", "a"), event("refused", "a"), delivered("a", 1, 2)];
    assert_eq!(check(&came).refused_but_came.len(), 1);
    let mut back = vec![event("sending", "a"), event("sent", "a"), delivered("a", 1, 2)];
    back.push(event("acked", "a"));
    back.push(delivered("a", 2, 3));
    assert!(check(&back).back_after_ack.is_empty(), "that receive began before the answer");
    back.push(delivered("a", 3, 5));
    assert_eq!(check(&back).back_after_ack.len(), 1);
    back.push(delivered("a", 3, 4));
    assert_eq!(check(&back).fence_fell.len(), 1);
    let mut fell = vec![event("sending", "a"), delivered("a", 2, 1)];
    fell.push(delivered("a", 1, 1));
    assert!(check(&fell).fence_fell.is_empty(), "these receives overlapped");
    fell.push(delivered("a", 1, 3));
    assert_eq!(check(&fell).fence_fell.len(), 1);
    let mut left = vec![event("sending", "a"), event("sent", "a"), delivered("a", 1, 2)];
    assert_eq!((check(&left).left.len(), check(&left).lost.len()), (1, 0));
    left.push(Event::Acking { body: "a".to_owned() });
    assert!(check(&left).left.is_empty());
    let history = History::default();
    history.note_id("q a".to_owned(), "x");
    history.note_id("q a".to_owned(), "x");
    assert!(history.verdict().renamed.is_empty());
    history.note_id("q a".to_owned(), "y");
    assert_eq!(history.verdict().renamed.len(), 1);
    assert_eq!(check(&read(&write(&back)).unwrap()), check(&back));
}

fn step() -> impl Strategy<Value = Event> {
    (0..7u8, "[abc]", 0..6i64, 0..60usize).prop_map(|(what, body, fence, ago)| match what {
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
    fn a_history_is_judged_alike_in_memory_and_in_its_file(
        mut events in prop::collection::vec(step(), 0..40),
    ) {
        for (at, event) in events.iter_mut().enumerate() {
            if let Event::Delivered { invoked, .. } = event {
                *invoked = at.saturating_sub(*invoked);
            }
        }
        // Drops answers without an invocation: only the file would give them one.
        let mut began = BTreeSet::new();
        let events: Vec<Event> = events
            .into_iter()
            .filter(|event| match event {
                Event::Sending { body } => began.insert((true, body.clone())),
                Event::Acking { body } => began.insert((false, body.clone())),
                Event::Sent { body } | Event::NotSent { body } => {
                    began.contains(&(true, body.clone()))
                }
                Event::Acked { body } | Event::AckLost { body } => {
                    began.contains(&(false, body.clone()))
                }
                Event::Delivered { .. } => true,
            })
            .collect();
        let text = write(&events);
        prop_assert_eq!(check(&read(&text).unwrap()), check(&events));
        let backwards: String = text.lines().rev().flat_map(|line| [line, "\n"]).collect();
        prop_assert_eq!(check(&read(&backwards).unwrap()), check(&events));
    }
}

#[test]
fn a_file_that_makes_no_sense_is_refused() {
    let line =
        |rest: &str| read(&format!("{{\"process\":1,\"message\":\"a\",\"invoked_ns\":5,{rest}}}"));
    assert!(line("\"op\":\"send\",\"outcome\":\"unknown\"").is_ok());
    for rest in [
        "\"op\":\"send\",\"outcome\":\"stored\"",
        "\"op\":\"send\",\"outcome\":\"stored\",\"returned_ns\":4",
        "\"op\":\"send\",\"outcome\":\"done\",\"returned_ns\":6",
        "\"op\":\"receive\",\"outcome\":\"delivered\",\"returned_ns\":6",
        "\"op\":\"receive\",\"outcome\":\"delivered\",\"fence\":6",
        "\"op\":\"send\",\"outcome\":\"unknown\",\"colour\":\"red\"",
    ] {
        assert!(line(rest).is_err(), "{rest}");
    }
}
