#![allow(clippy::unwrap_used)]
use super::*;
use crate::messages::redrive::{Letters, RedriveReport};
use crate::messages::send::{Due, SendStatus};
use crate::testing::{broker, broker_and_clock, fault, user};
use crate::{
    Action, Body, Broker, Died, Durability, Messages, OutgoingMessage, QueueChange, Reason,
    ReceiveRequest, ReceivedMessage, ReleaseOutcome, Settlement,
};

const Q: Source<'static> = Source::Queue("q");

async fn send(broker: &Broker, by: &Caller, text: &str, due: Due) {
    let message = OutgoingMessage { due, ..OutgoingMessage::of(Body::Text(text.to_owned())) };
    let sent =
        broker.messages.send(by, "q", vec![message], Durability::Quorum, None).await.unwrap();
    assert_eq!(sent.len(), 1);
}

async fn receive(broker: &Broker, by: &Caller, max: i32) -> Vec<ReceivedMessage> {
    let request =
        ReceiveRequest { max_messages: max, lease_seconds: Some(60), ..ReceiveRequest::default() };
    broker.messages.receive(by, Q, request, || ()).await.unwrap()
}

async fn release(broker: &Broker, by: &Caller, message: &ReceivedMessage, outcome: ReleaseOutcome) {
    let action = Action::Release { outcome, delay_seconds: None };
    let settlement = Settlement::new(message.receipt.clone().unwrap(), action);
    broker.messages.settle(by, Q, vec![settlement]).await.unwrap();
}

/// The text, state and explanation of every message.
async fn all(
    broker: &Broker,
    by: &Caller,
    state: Option<MessageState>,
) -> Vec<(String, MessageState, String)> {
    let page = broker.messages.browse(by, Q, state, None, 100).await.unwrap();
    assert_eq!(page.next, None);
    let told = |m: BrowsedMessage| match m.content.body {
        Body::Text(text) => (text, m.state, m.explanation),
        Body::Binary(_) => panic!("text was sent"),
    };
    page.items.into_iter().map(told).collect()
}

#[tokio::test]
async fn a_dead_letter_tells_the_last_reason_wherever_it_is_shown() {
    let (broker, clock) = broker_and_clock();
    let ana = user(&broker, "ana").await;
    broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    let because = async |message: &ReceivedMessage, outcome, reason: &str| {
        let action = Action::Release { outcome, delay_seconds: None };
        let settlement = Settlement::new(message.receipt.clone().unwrap(), action);
        let reason = Some(Reason(reason.to_owned()));
        broker.messages.settle(&ana, Q, vec![Settlement { reason, ..settlement }]).await.unwrap();
    };
    for text in ["told", "untold"] {
        send(&broker, &ana, text, Due::Default).await;
    }
    let got = receive(&broker, &ana, 2).await;
    because(&got[0], ReleaseOutcome::Failed, "first").await;
    because(&got[1], ReleaseOutcome::Poison, "").await;
    clock.advance_ms(2_000);
    let again = receive(&broker, &ana, 1).await;
    because(&again[0], ReleaseOutcome::Poison, "no such account: ñ").await;
    let detail = |letter: &Option<Died>| {
        letter.as_ref().unwrap().detail.as_ref().map(|detail| detail.0.clone())
    };
    let told = Some("no such account: ñ".to_owned());
    let page = broker.messages.browse(&ana, Q, Some(MessageState::Dead), None, 100).await.unwrap();
    let shown: Vec<_> = page.items.iter().map(|item| detail(&item.content.died)).collect();
    assert_eq!(shown, [told.clone(), None]);
    let one = broker.messages.get_message(&ana, Q, &got[0].id).await.unwrap();
    assert_eq!(detail(&one.content.died), told);
    let key = Some("k".to_owned());
    let dead =
        ReceiveRequest { max_messages: 2, from_dead: true, key, ..ReceiveRequest::default() };
    for _ in 0..2 {
        // The second receive repeats the first one under its key.
        let received = broker.messages.receive(&ana, Q, dead.clone(), || ()).await.unwrap();
        let shown: Vec<_> = received.iter().map(|item| detail(&item.content.died)).collect();
        assert_eq!(shown, [told.clone(), None]);
    }
    assert!(!format!("{one:?}").contains("account"), "nor does it reach a log");
}

#[tokio::test]
async fn a_browse_tells_what_each_message_waits_for() {
    let (broker, clock) = broker_and_clock();
    let ana = user(&broker, "ana").await;
    broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    for text in ["poison", "leased", "ready"] {
        send(&broker, &ana, text, Due::Default).await;
    }
    send(&broker, &ana, "later", Due::After(300)).await;
    let got = receive(&broker, &ana, 2).await;
    release(&broker, &ana, &got[0], ReleaseOutcome::Poison).await;
    clock.advance_ms(10_500);
    use MessageState::{Dead, Delayed, Leased, Ready};
    let poison = "dead because a consumer called it poison: redrive it, receive it with from=dead, or \
         delete it";
    let expected = [
        ("poison", Dead, poison),
        // A replica holds 60 s for 61.5 s [R20].
        ("leased", Leased, "leased by ana for another 51 s"),
        ("ready", Ready, "ready: waits for a receive"),
        ("later", Delayed, "not due for another 5 minutes"),
    ];
    let expected: Vec<_> =
        expected.map(|(text, state, why)| (text.to_owned(), state, why.to_owned())).into();
    assert_eq!(all(&broker, &ana, None).await, expected);
    for one in expected {
        assert_eq!(all(&broker, &ana, Some(one.1)).await, [one]);
    }
    let page = broker.messages.browse(&ana, Q, Some(Delayed), None, 1).await.unwrap();
    let now_ms = broker.messages.clock.wall_ms();
    assert_eq!(page.items[0].ready_ms.map(|at| at - now_ms), Some(289_500));
    assert!(page.items[0].lease_expires_ms.is_none() && page.items[0].leased_by.is_none());
    let entry = broker.objects.get_queue(&ana, "q").await.unwrap();
    let stats = broker.messages.queue_stats(&entry).await.unwrap();
    assert_eq!((stats.ready, stats.leased, stats.delayed, stats.dead), (1, 1, 1, 1));
    assert_eq!((stats.oldest_age_seconds, stats.replicas.len()), (10, 1));
    assert!(stats.bytes > 0);
}

/// No worker runs here, so no message becomes a dead letter or is dropped.
#[tokio::test]
async fn what_waits_to_be_buried_is_counted_as_dead_and_holds_up_a_deletion() {
    let (broker, clock) = broker_and_clock();
    let ana = user(&broker, "ana").await;
    let change = QueueChange { max_failures: Some(1), ..QueueChange::default() };
    broker.objects.put_queue(&ana, "q", change).await.unwrap();
    send(&broker, &ana, "failed", Due::Default).await;
    receive(&broker, &ana, 1).await;
    clock.advance_ms(62_000);
    let stats = async || {
        let entry = broker.objects.get_queue(&ana, "q").await.unwrap();
        let stats = broker.messages.queue_stats(&entry).await.unwrap();
        (stats.ready, stats.leased, stats.delayed, stats.dead)
    };
    assert_eq!(stats().await, (0, 0, 0, 1));
    let dead = broker.messages.browse(&ana, Q, Some(MessageState::Dead), None, 9).await.unwrap();
    assert_eq!(dead.items.len(), 1, "a look shows what is counted");
    let refused = broker.objects.delete_queue(&ana, "q", Messages::Refuse, None).await;
    assert!(matches!(refused, Err(Refusal::NotEmpty)), "{refused:?}");
    broker.objects.delete_queue(&ana, "q", Messages::Drain, None).await.unwrap();
    broker.objects.finish_deletions().await;
    assert_eq!(stats().await, (0, 0, 0, 1), "a drained queue ends when nothing is left");
}

#[tokio::test]
async fn pages_follow_each_other_and_keep_to_their_list() {
    let broker = broker();
    let ana = user(&broker, "ana").await;
    broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    for n in 0..5 {
        send(&broker, &ana, &n.to_string(), Due::Default).await;
    }
    let (mut cursor, mut ids) = (None, Vec::new());
    for size in [2, 2, 1] {
        let page = broker.messages.browse(&ana, Q, None, cursor.as_deref(), 2).await.unwrap();
        assert_eq!(page.items.len(), size);
        ids.extend(page.items.into_iter().map(|m| m.id));
        let ready = Some(MessageState::Ready);
        if let Some(foreign) = &page.next {
            let refused =
                broker.messages.browse(&ana, Q, ready, Some(foreign), 2).await.unwrap_err();
            assert_eq!(fault(&refused), "query.cursor");
        }
        cursor = page.next;
    }
    assert_eq!(cursor, None);
    let sent: Vec<_> = receive(&broker, &ana, 10).await.into_iter().map(|m| m.id).collect();
    assert_eq!(ids, sent, "in dispatch order, each once");
}

#[tokio::test]
async fn one_message_is_found_and_taken_out_by_its_id() {
    let broker = broker();
    let ana = user(&broker, "ana").await;
    broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    send(&broker, &ana, "later", Due::After(60)).await;
    let id = broker.messages.browse(&ana, Q, None, None, 1).await.unwrap().items.remove(0).id;
    let found = broker.messages.get_message(&ana, Q, &id).await.unwrap();
    assert_eq!((found.content.body, found.sender.as_str()), (Body::Text("later".into()), "ana"));
    for no_id in ["", "AAAA", &id[1..], &format!("{id}A")] {
        let nothing = Refusal::MessageNotFound;
        assert_eq!(
            broker.messages.get_message(&ana, Q, no_id).await.unwrap_err(),
            nothing,
            "{no_id}"
        );
        assert_eq!(broker.messages.delete_message(&ana, Q, no_id).await.unwrap_err(), nothing);
    }
    for _ in 0..2 {
        broker.messages.delete_message(&ana, Q, &id).await.unwrap();
        let gone = broker.messages.get_message(&ana, Q, &id).await.unwrap_err();
        assert_eq!(gone, Refusal::MessageNotFound);
    }
}

#[tokio::test]
async fn the_id_of_one_queues_message_names_none_of_another() {
    let broker = broker();
    let ana = user(&broker, "ana").await;
    let mut ids = Vec::new();
    for queue in ["q", "other"] {
        broker.objects.put_queue(&ana, queue, QueueChange::default()).await.unwrap();
        let message = vec![OutgoingMessage::of(Body::Text(queue.to_owned()))];
        let sent =
            broker.messages.send(&ana, queue, message, Durability::Quorum, None).await.unwrap();
        let SendStatus::Stored { id, .. } = &sent[0].status else { panic!("{sent:?}") };
        ids.push(id.clone());
    }
    let nothing = Refusal::MessageNotFound;
    assert_eq!(broker.messages.get_message(&ana, Q, &ids[1]).await.unwrap_err(), nothing);
    assert_eq!(broker.messages.delete_message(&ana, Q, &ids[1]).await.unwrap_err(), nothing);
    assert_eq!(
        broker.messages.get_message(&ana, Q, &ids[0]).await.unwrap().content.body,
        Body::Text("q".into())
    );
}

#[tokio::test]
async fn a_purge_takes_leased_delayed_and_dead_ones_and_nothing_sent_later() {
    let broker = broker();
    let ana = user(&broker, "ana").await;
    broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    for text in ["dead", "leased", "ready"] {
        send(&broker, &ana, text, Due::Default).await;
    }
    send(&broker, &ana, "later", Due::After(60)).await;
    let got = receive(&broker, &ana, 2).await;
    release(&broker, &ana, &got[0], ReleaseOutcome::Poison).await;
    assert_eq!(broker.messages.purge(&ana, Q).await, Ok(4));
    assert_eq!(all(&broker, &ana, None).await, []);
    send(&broker, &ana, "after", Due::Default).await;
    assert_eq!(receive(&broker, &ana, 10).await.len(), 1);
}

#[tokio::test]
async fn the_last_message_taken_out_of_a_draining_queue_ends_it() {
    let broker = broker();
    let ana = user(&broker, "ana").await;
    for purge in [true, false] {
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        send(&broker, &ana, "last", Due::Default).await;
        let id = broker.messages.browse(&ana, Q, None, None, 1).await.unwrap().items.remove(0).id;
        broker.objects.delete_queue(&ana, "q", Messages::Drain, None).await.unwrap();
        let rings = broker.objects.deletions.notified();
        if purge {
            assert_eq!(broker.messages.purge(&ana, Q).await, Ok(1));
        } else {
            broker.messages.delete_message(&ana, Q, &id).await.unwrap();
        }
        let time = std::time::Duration::from_secs(10);
        tokio::time::timeout(time, rings).await.expect("nobody told the worker");
        broker.objects.delete_queue(&ana, "q", Messages::Discard, None).await.unwrap();
    }
}

#[tokio::test]
async fn dead_letters_are_driven_back_the_oldest_first() {
    let broker = broker();
    let ana = user(&broker, "ana").await;
    broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    for text in ["a", "b", "c"] {
        send(&broker, &ana, text, Due::Default).await;
    }
    for message in receive(&broker, &ana, 3).await {
        release(&broker, &ana, &message, ReleaseOutcome::Poison).await;
    }
    assert!(receive(&broker, &ana, 3).await.is_empty());
    assert_eq!(
        broker.messages.redrive(&ana, Q, Letters::Oldest(2)).await,
        Ok(RedriveReport { moved: 2, remaining: 1, skipped: 0 })
    );
    let got = receive(&broker, &ana, 3).await;
    let bodies: Vec<_> = got.iter().map(|m| m.content.body.clone()).collect();
    assert_eq!(bodies, ["a", "b"].map(|text| Body::Text(text.into())));
    assert!(got.iter().all(|m| m.failure_count == 0 && m.content.died.is_none()));
    assert_eq!(
        broker.messages.redrive(&ana, Q, Letters::Oldest(1_000)).await,
        Ok(RedriveReport { moved: 1, remaining: 0, skipped: 0 })
    );
    assert_eq!(
        broker.messages.redrive(&ana, Q, Letters::Oldest(1_000)).await,
        Ok(RedriveReport { moved: 0, remaining: 0, skipped: 0 })
    );
}

#[test]
fn spans_are_rounded_up_to_what_people_say() {
    for (ms, words) in [
        (0, "0 s"),
        (1, "1 s"),
        (119_000, "119 s"),
        (119_001, "2 minutes"),
        (7_200_000, "2 hours"),
        (172_800_000, "2 days"),
    ] {
        assert_eq!(span(ms), words, "{ms}");
    }
}

#[tokio::test]
async fn r35_the_retention_counts_anew_from_a_death_and_from_a_redrive() {
    let (broker, clock) = broker_and_clock();
    let ana = user(&broker, "ana").await;
    let brief = QueueChange { retention_seconds: Some(100), ..QueueChange::default() };
    broker.objects.put_queue(&ana, "q", brief).await.unwrap();
    let after = async |seconds: u64| {
        clock.advance_ms(seconds * 1_000);
        broker.messages.look_at_heads(None).await;
        all(&broker, &ana, None)
            .await
            .into_iter()
            .map(|(text, state, _)| (text, state))
            .collect::<Vec<_>>()
    };
    let only = |state| [("bad".to_owned(), state)];
    for text in ["bad", "never received"] {
        send(&broker, &ana, text, Due::Default).await;
    }
    after(80).await;
    release(&broker, &ana, &receive(&broker, &ana, 1).await[0], ReleaseOutcome::Poison).await;
    assert_eq!(after(80).await, only(MessageState::Dead));
    broker.messages.redrive(&ana, Q, Letters::Oldest(1)).await.unwrap();
    assert_eq!(after(80).await, only(MessageState::Ready));
    assert_eq!(after(30).await, []);
}

#[tokio::test]
async fn a_move_takes_all_that_no_consumer_has_and_that_fits() {
    let broker = broker();
    let (root, ana) = (user(&broker, "root").await, user(&broker, "ana").await);
    let small = QueueChange { max_message_bytes: Some(1_024), ..QueueChange::default() };
    for (by, name) in [(&ana, "q"), (&ana, "to"), (&root, "foreign")] {
        let change = if name == "to" { small.clone() } else { QueueChange::default() };
        broker.objects.put_queue(by, name, change).await.unwrap();
    }
    for text in ["leased", "dead", &"large".repeat(999), "ready"] {
        send(&broker, &ana, text, Due::Default).await;
    }
    send(&broker, &ana, "later", Due::After(600)).await;
    let held = receive(&broker, &ana, 2).await;
    release(&broker, &ana, &held[1], ReleaseOutcome::Poison).await;
    let moved =
        async |to, max| broker.messages.move_messages(&root, ("q", to), Letters::Oldest(max)).await;
    for unfit in ["q", "foreign", "missing"] {
        assert_eq!(fault(&moved(unfit, 1).await.unwrap_err()), "to");
    }
    assert_eq!(moved("to", 1).await, Ok(RedriveReport { moved: 1, remaining: 3, skipped: 1 }));
    assert_eq!(moved("to", 9).await, Ok(RedriveReport { moved: 2, remaining: 0, skipped: 2 }));
    assert_eq!(all(&broker, &ana, None).await.len(), 2);
    let there =
        broker.messages.browse(&ana, Source::Queue("to"), None, None, 9).await.unwrap().items;
    let state_of = |text: &str| {
        let found = there.iter().find(|it| it.content.body == Body::Text(text.into())).unwrap();
        (found.state, found.sender.as_str())
    };
    let (ready, delayed) = ((MessageState::Ready, "ana"), (MessageState::Delayed, "ana"));
    assert_eq!(["dead", "ready", "later"].map(state_of), [ready, ready, delayed]);
    let named = Letters::Named(vec![there[0].id.clone()]);
    for (moved, skipped) in [(1, 0), (0, 1)] {
        let back = broker.messages.move_messages(&ana, ("to", "q"), named.clone()).await;
        assert_eq!(back, Ok(RedriveReport { moved, remaining: 0, skipped }));
    }
}

/// A broker with Ana's queues `q` and `to`.
async fn with_two_queues(broker: &Broker) -> Caller {
    let ana = user(broker, "ana").await;
    for name in ["q", "to"] {
        broker.objects.put_queue(&ana, name, QueueChange::default()).await.unwrap();
    }
    ana
}

async fn move_all(broker: &Broker, by: &Caller) -> BrokerResult<(i64, i64)> {
    let done = broker.messages.move_messages(by, ("q", "to"), Letters::Oldest(100)).await?;
    Ok((done.moved, done.skipped))
}

async fn moved(broker: &Broker, by: &Caller) -> usize {
    broker.messages.browse(by, Source::Queue("to"), None, None, 9).await.unwrap().items.len()
}

#[tokio::test]
async fn r35_a_redriven_message_is_moved_without_its_old_time_to_live() {
    let (broker, clock) = broker_and_clock();
    let ana = with_two_queues(&broker).await;
    let brief =
        OutgoingMessage { ttl_seconds: Some(60), ..OutgoingMessage::of(Body::Text("x".into())) };
    broker.messages.send(&ana, "q", vec![brief], Durability::Quorum, None).await.unwrap();
    release(&broker, &ana, &receive(&broker, &ana, 1).await[0], ReleaseOutcome::Poison).await;
    clock.advance_ms(3_600_000);
    broker.messages.redrive(&ana, Q, Letters::Oldest(1)).await.unwrap();
    assert_eq!(move_all(&broker, &ana).await, Ok((1, 0)));
    clock.advance_ms(1_000);
    assert_eq!(moved(&broker, &ana).await, 1);
}

#[tokio::test]
async fn r34_a_move_that_is_repeated_after_a_purge_of_its_target_stores_the_message_again() {
    use crate::messages::requeue::successor;
    use tertulia_replication::operations::send::Sender;
    let broker = broker();
    let (ana, messages) = (with_two_queues(&broker).await, &broker.messages);
    send(&broker, &ana, "x", Due::Default).await;
    // The first step of a move that then fails.
    let reading =
        async |name| messages.reading(&ana, Source::Queue(name), Right::Manage).await.unwrap();
    let (from, to) = (reading("q").await, reading("to").await);
    let all = Browse { only_dead_letters: false, state: None, after: None, limit: 1, bytes_max: 1 };
    let found = messages.operations.browse(&from.stream, from.reader, all, from.retention_ms).await;
    let message = successor(&from, &found.unwrap().items[0], &to);
    let sender = Sender { id: ana.user, name: "ana".into() };
    messages.operations.store(&to.stream, &sender, vec![message], false).await;
    assert_eq!(moved(&broker, &ana).await, 1);
    messages.purge(&ana, Source::Queue("to")).await.unwrap();
    assert_eq!((move_all(&broker, &ana).await, moved(&broker, &ana).await), (Ok((1, 0)), 1));
}

#[tokio::test]
async fn a_move_keeps_a_group_behind_its_leased_message_and_needs_the_right_to_receive() {
    let broker = broker();
    let (ana, eva) = (with_two_queues(&broker).await, user(&broker, "eva").await);
    let of_group = |group: &str| {
        let mut message = OutgoingMessage::of(Body::Text("x".into()));
        message.content.group = Some(group.into());
        message
    };
    let all = ["a", "a", "b"].map(of_group).into();
    broker.messages.send(&ana, "q", all, Durability::Quorum, None).await.unwrap();
    receive(&broker, &ana, 1).await;
    assert_eq!(move_all(&broker, &ana).await, Ok((1, 2)));
    for (queue, right) in [("q", Right::Manage), ("to", Right::Send)] {
        broker.objects.put_grant(&ana, queue, "eva", [right]).await.unwrap();
    }
    assert_eq!(move_all(&broker, &eva).await, Err(Refusal::Forbidden { needs: "receive" }));
}
