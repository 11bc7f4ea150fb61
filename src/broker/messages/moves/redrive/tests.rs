#![allow(clippy::unwrap_used)]
use super::*;
use crate::testing::{broker, queue_record, user};
use crate::{
    Action, Body, Broker, Durability, OutgoingMessage, QueueChange, ReceiveRequest,
    ReceivedMessage, ReleaseOutcome, Settlement,
};
use std::sync::Arc;

async fn receive(broker: &Broker, caller: &Caller, queue: &str, max: i32) -> Vec<ReceivedMessage> {
    let request = ReceiveRequest { max_messages: max, ..ReceiveRequest::default() };
    broker.receiver.receive(caller, Source::Queue(queue), request, || ()).await.unwrap()
}

/// Creates a broker with one dead letter from `q` for each of `groups`. The dead letters are in
/// `queue`, which is `q` or `dlq`.
async fn broker_with_dead_letters(queue: &str, groups: &[Option<&str>]) -> (Arc<Broker>, Caller) {
    let broker = broker();
    let ana = user(&broker, "ana").await;
    let dead_letter_queue = (queue != "q").then(|| queue.to_owned());
    broker.objects.put_queue(&ana, "dlq", QueueChange::default()).await.unwrap();
    let change = QueueChange { dead_letter_queue, ..QueueChange::default() };
    broker.objects.put_queue(&ana, "q", change).await.unwrap();
    let message = |group: &Option<&str>| {
        let mut message = OutgoingMessage::from_body(Body::Text("x".into()));
        message.content.group = group.map(str::to_owned);
        message
    };
    let messages = groups.iter().map(message).collect();
    broker.producer.send(&ana, "q", messages, Durability::Quorum, None).await.unwrap();
    let action = Action::Release { outcome: ReleaseOutcome::Poison, delay_seconds: None };
    let received = receive(&broker, &ana, "q", 100).await.into_iter();
    let poison = received.map(|it| Settlement::new(it.receipt.unwrap(), action)).collect();
    broker.settler.settle(&ana, Source::Queue("q"), poison).await.unwrap();
    broker.maintainer.maintain_stream(queue_record(&broker, "q").generation).await.unwrap();
    (broker, ana)
}

/// Selects all messages of a queue by id, newest first.
async fn select_all_by_id(broker: &Broker, caller: &Caller, queue: &str) -> Selection {
    let page = broker.browsing.browse(caller, Source::Queue(queue), None, None, 100).await.unwrap();
    Selection::Ids(page.items.into_iter().rev().map(|it| it.id).collect())
}

/// Runs four clients that each redrive one message at a time until none remains.
async fn redrive_concurrently(queue: &'static str) {
    let (broker, ana) = broker_with_dead_letters(queue, &[None; 100]).await;
    let client = |_| {
        let broker = broker.clone();
        let ana = ana.clone();
        tokio::spawn(async move {
            let mut moved = 0;
            loop {
                let request =
                    broker.moves.redrive(&ana, Source::Queue(queue), Selection::Oldest(1));
                let report = request.await.unwrap();
                moved += report.moved;
                if report.remaining == 0 {
                    return moved;
                }
            }
        })
    };
    let mut moved = 0;
    for client in [(); 4].map(client) {
        moved += client.await.unwrap();
    }
    assert_eq!((moved, receive(&broker, &ana, "q", 100).await.len()), (100, 100));
}

#[tokio::test]
async fn concurrent_redrives_of_a_dead_letter_queue_all_succeed() {
    redrive_concurrently("dlq").await;
}

#[tokio::test]
async fn concurrent_redrives_in_place_all_succeed() {
    redrive_concurrently("q").await;
}

#[tokio::test]
async fn leased_dead_letter_blocks_only_its_group() {
    for is_by_id in [true, false] {
        let (broker, ana) =
            broker_with_dead_letters("dlq", &[Some("a"), Some("a"), Some("b")]).await;
        receive(&broker, &ana, "dlq", 1).await;
        let selection = if is_by_id {
            select_all_by_id(&broker, &ana, "dlq").await
        } else {
            Selection::Oldest(1)
        };
        let report = broker.moves.redrive(&ana, Source::Queue("dlq"), selection).await.unwrap();
        assert_eq!((report.moved, report.skipped), (1, 2), "by id: {is_by_id}");
        assert_eq!(receive(&broker, &ana, "q", 9).await[0].content.group.as_deref(), Some("b"));
    }
}

#[tokio::test]
async fn redrive_by_id_skips_group_with_leased_dead_letter() {
    let (broker, ana) = broker_with_dead_letters("q", &[Some("a"), Some("a"), Some("b")]).await;
    let source = Source::Queue("q");
    let selection = select_all_by_id(&broker, &ana, "q").await;
    let request = ReceiveRequest { max_messages: 1, from_dead: true, ..ReceiveRequest::default() };
    broker.receiver.receive(&ana, source, request, || ()).await.unwrap();
    let report = broker.moves.redrive(&ana, source, selection).await;
    assert_eq!(report, Ok(RedriveReport { moved: 1, remaining: 0, skipped: 2 }));
}

#[tokio::test]
async fn leased_message_blocks_its_group_in_move_by_id() {
    let (broker, ana) = broker_with_dead_letters("dlq", &[Some("a"), Some("a"), Some("b")]).await;
    receive(&broker, &ana, "dlq", 1).await;
    let selection = select_all_by_id(&broker, &ana, "dlq").await;
    let report = broker.moves.move_messages(&ana, "dlq", "q", selection).await;
    assert_eq!(report, Ok(RedriveReport { moved: 1, remaining: 0, skipped: 2 }));
}
