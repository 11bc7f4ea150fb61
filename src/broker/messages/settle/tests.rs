//! Tests for deferred acks, and for messages that outlast their last lease on a queue with
//! `dead_letter_on_receive`.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::testing::{TestClock, broker_and_clock, queue_record, user};
use crate::{Body, Broker, Durability, MessagePolicy, OutgoingMessage, QueueChange};
use futures_util::FutureExt as _;
use std::pin::pin;
use std::sync::Arc;

/// Sends a message to the queue `q`, receives it and returns its receipt.
async fn send_and_lease(broker: &Broker, caller: &Caller) -> String {
    let messages = vec![OutgoingMessage::from_body(Body::Text("job".into()))];
    broker.producer.send(caller, "q", messages, Durability::Quorum, None).await.unwrap();

    let request = ReceiveRequest { max_messages: 1, ..ReceiveRequest::default() };
    let received = broker.receiver.receive(caller, Source::Queue("q"), request, || ()).await;
    received.unwrap().remove(0).receipt.unwrap()
}

/// A queue `q` whose only message has outlasted its last lease.
struct Fixture {
    broker: Arc<Broker>,
    clock: Arc<TestClock>,
    ana: Caller,
    receipt: String,
}

impl Fixture {
    async fn new() -> Self {
        let (broker, clock) = broker_and_clock();
        let ana = user(&broker, "ana").await;
        broker.objects.put_queue(&ana, "dead", QueueChange::default()).await.unwrap();
        let change = QueueChange {
            max_failures: Some(1),
            ordering: Some(Ordering::Group),
            retention_seconds: Some(60),
            dead_letter_queue: Some("dead".into()),
            dead_letter_on_receive: Some(true),
            ..QueueChange::default()
        };
        broker.objects.put_queue(&ana, "q", change).await.unwrap();

        let receipt = send_and_lease(&broker, &ana).await;
        clock.advance_ms(40_000);
        let fixture = Self { broker, clock, ana, receipt };
        assert_eq!(fixture.ready_and_moved().await, (1, 0));
        fixture
    }

    /// Runs maintenance. Returns the number of ready messages and of those in the dead-letter queue.
    async fn ready_and_moved(&self) -> (i64, i64) {
        self.broker.maintainer.scan_for_expired_messages().await;
        self.broker
            .maintainer
            .maintain_stream(queue_record(&self.broker, "q").generation)
            .await
            .unwrap();
        let entry = self.broker.objects.get_queue(&self.ana, "q").await.unwrap();
        let stats = self.broker.message_stats.queue_stats(&entry).await.unwrap();
        (stats.ready, stats.in_dead_letter_queue.unwrap())
    }
}

#[tokio::test]
async fn finished_jobs_stay_finished() {
    let fixture = Fixture::new().await;
    let receipts = vec![fixture.receipt.clone()];
    let statuses = fixture.broker.settler.delete_received(&fixture.ana, "q", receipts).await;
    assert!(matches!(statuses.unwrap()[..], [SettleStatus::Done { .. }]));
    assert_eq!(fixture.ready_and_moved().await, (0, 0));
}

#[tokio::test]
async fn exhausted_message_is_dead_lettered_when_its_retention_ends() {
    let fixture = Fixture::new().await;
    fixture.clock.advance_ms(60_000);
    assert_eq!(fixture.ready_and_moved().await, (0, 1));
}

#[tokio::test]
async fn exhausted_message_does_not_block_a_drain() {
    let fixture = Fixture::new().await;
    fixture
        .broker
        .deletions
        .delete_queue(&fixture.ana, "q", MessagePolicy::Drain, None)
        .await
        .unwrap();
    assert_eq!(fixture.ready_and_moved().await, (0, 1));
}

#[tokio::test]
async fn late_delete_succeeds_while_the_dead_letter_is_leased() {
    let Fixture { broker, ana, receipt, .. } = Fixture::new().await;
    let request = ReceiveRequest { max_messages: 1, from_dead: true, ..ReceiveRequest::default() };
    let received = broker.receiver.receive(&ana, Source::Queue("q"), request, || ()).await;
    assert_eq!(received.unwrap().len(), 1);
    let statuses = broker.settler.delete_received(&ana, "q", vec![receipt]).await;
    assert!(matches!(statuses.unwrap()[..], [SettleStatus::Done { .. }]));
}

/// Acks a lease that is `age_ms` old, and returns whether the ack waits for a round.
async fn is_ack_deferred(change: QueueChange, is_awaited: bool, age_ms: u64) -> bool {
    let (broker, clock) = broker_and_clock();
    let ana = user(&broker, "ana").await;
    let change = QueueChange { lease_seconds: Some(30), ..change };
    broker.objects.put_queue(&ana, "q", change).await.unwrap();

    let receipt = send_and_lease(&broker, &ana).await;
    clock.advance_ms(age_ms);

    let replica = broker.deps.replication.coordinator.replica();
    let cell = replica.cell(queue_record(&broker, "q").generation).await.unwrap();
    let count = || cell.decide(|stream| stream.count());

    // Let the round of the lease end. Unless it is deferred, the ack is then decided in its first poll.
    tokio::task::yield_now().await;
    let ack = Settlement { is_awaited, ..Settlement::new(receipt, Action::Ack) };
    let mut settling = pin!(broker.settler.settle(&ana, Source::Queue("q"), vec![ack]));
    assert!(settling.as_mut().now_or_never().is_none());
    let is_deferred = count() == 1;

    assert!(matches!(settling.await.unwrap()[..], [SettleStatus::Done { .. }]));
    assert_eq!(count(), 0);
    is_deferred
}

#[tokio::test]
async fn ack_is_deferred_only_if_it_is_not_awaited_and_its_lease_has_time() {
    assert!(is_ack_deferred(QueueChange::default(), false, 0).await);
    assert!(!is_ack_deferred(QueueChange::default(), true, 0).await);
    assert!(!is_ack_deferred(QueueChange::default(), false, 29_500).await);
}

#[tokio::test]
async fn ack_is_not_deferred_if_it_could_hold_back_another_message() {
    let ordered = QueueChange { ordering: Some(Ordering::Group), ..QueueChange::default() };
    assert!(!is_ack_deferred(ordered, false, 0).await);

    let limited = QueueChange { max_in_flight: Some(999), ..QueueChange::default() };
    assert!(!is_ack_deferred(limited, false, 0).await);

    let limited_per_group = QueueChange {
        ordering: Some(Ordering::Fair),
        max_in_flight_per_group: Some(1),
        ..QueueChange::default()
    };
    assert!(!is_ack_deferred(limited_per_group, false, 0).await);
}
