#![allow(clippy::unwrap_used)]
use super::*;
use crate::messages::sources::Source;
use crate::testing::{TestClock, broker_and_clock, log_in, user};
use crate::{Action, Body, Broker, Caller, OutgoingMessage, QueueChange, Settlement};
use tertulia_base::rules::{Rule, without};
use tertulia_base::tasks::{catch_interruption, interrupt};
use tertulia_protocol::record::Permission;

struct Fixture {
    broker: Arc<Broker>,
    clock: Arc<TestClock>,
    ana: Caller,
}

async fn setup() -> Fixture {
    let (broker, clock) = broker_and_clock();
    let ana = user(&broker, "ana").await;
    let no_backoff = QueueChange { backoff_min_seconds: Some(0), ..QueueChange::default() };
    broker.objects.put_queue(&ana, "q", no_backoff).await.unwrap();
    Fixture { broker, clock, ana }
}

impl Fixture {
    async fn send(&self, count: usize) {
        let message = |i: usize| OutgoingMessage::from_body(Body::Text(i.to_string()));
        let messages = (0..count).map(message).collect();
        self.broker
            .producer
            .send(&self.ana, "q", messages, crate::Durability::Quorum, None)
            .await
            .unwrap();
    }

    async fn consume(&self, caller: &Caller, flow_control: FlowControl) -> Consumer {
        let source = SourceName::Queue("q".into());
        let options = ConsumerOptions { source, lease_seconds: Some(60), flow_control };
        self.broker.consumers.consume(caller.clone(), options).await.unwrap()
    }

    async fn settle(&self, message: &ReceivedMessage, action: Action) {
        let receipt = message.receipt.clone().unwrap();
        let settlement = vec![Settlement::new(receipt, action)];
        self.broker.settler.settle(&self.ana, Source::Queue("q"), settlement).await.unwrap();
    }

    /// Settles a message as another node would, without notifying this node's consumers.
    async fn settle_via_other_node(&self, message: &ReceivedMessage, action: SettleAction) {
        let receipt =
            Receipt::decrypt(&self.broker.deps.receipts, message.receipt.as_deref().unwrap())
                .unwrap();
        let (_, record) =
            self.broker.records.catalog.stream_by_generation(receipt.generation).unwrap();
        let stream = self.broker.lookup.live_stream(&record).unwrap();
        let items = vec![receipt.to_settle_item(action)];
        let outcomes = self
            .broker
            .deps
            .replication
            .operations
            .settlements
            .settle(&stream, receipt.reader, items, false)
            .await;
        assert_eq!(outcomes, [SettleOutcome::Done]);
    }

    async fn receive(&self, max_messages: i32) -> Vec<ReceivedMessage> {
        let request =
            ReceiveRequest { max_messages, wait_seconds: 10, ..ReceiveRequest::default() };
        self.broker.receiver.receive(&self.ana, Source::Queue("q"), request, || {}).await.unwrap()
    }
}

async fn next(consumer: &mut Consumer) -> Result<ReceivedMessage, StopReason> {
    tokio::time::timeout(Duration::from_secs(10), consumer.next())
        .await
        .expect("no message arrived")
}

/// Returns whether the consumer has nothing to deliver. A short timeout suffices, because all state
/// is in memory.
async fn is_blocked(consumer: &mut Consumer) -> bool {
    tokio::time::timeout(Duration::from_millis(50), consumer.next()).await.is_err()
}

#[tokio::test]
async fn delivery_pauses_until_consumer_adds_credit() {
    let fixture = setup().await;
    fixture.send(5).await;
    let mut consumer = fixture.consume(&fixture.ana, FlowControl::Credit(2)).await;
    let first = next(&mut consumer).await.unwrap();
    next(&mut consumer).await.unwrap();
    fixture.settle(&first, Action::Ack).await;
    assert!(is_blocked(&mut consumer).await, "a settlement should not add credit");
    assert_eq!(fixture.receive(10).await.len(), 3, "the other messages should not be leased");
    consumer.handle().add_credit(1000).unwrap();
    assert!(matches!(consumer.handle().add_credit(1), Err(BrokerError::Invalid(_))));
    fixture.send(1).await;
    assert_eq!(next(&mut consumer).await.unwrap().failure_count, 0);
}

#[tokio::test]
async fn settlement_or_lease_expiry_frees_capacity() {
    let fixture = setup().await;
    fixture.send(4).await;
    let mut consumer = fixture.consume(&fixture.ana, FlowControl::Unsettled(2)).await;
    let first = next(&mut consumer).await.unwrap();
    let second = next(&mut consumer).await.unwrap();
    assert!(is_blocked(&mut consumer).await, "two unsettled messages should use up the capacity");
    fixture.settle(&second, Action::Extend { lease_seconds: 600 }).await;
    assert!(is_blocked(&mut consumer).await, "an extension should not free capacity");
    fixture.settle(&first, Action::Ack).await;
    next(&mut consumer).await.unwrap();
    assert!(is_blocked(&mut consumer).await);
    fixture.clock.advance_ms(60_000);
    next(&mut consumer).await.unwrap();
    assert_eq!(consumer.handle().unsettled(), 2);
    assert_eq!(fixture.broker.consumers.lease_holders.lock().len(), 2);
}

#[tokio::test]
async fn settlement_via_other_node_frees_capacity() {
    let fixture = setup().await;
    fixture.send(2).await;
    let mut consumer = fixture.consume(&fixture.ana, FlowControl::Unsettled(1)).await;
    let first = next(&mut consumer).await.unwrap();
    assert!(is_blocked(&mut consumer).await);
    fixture.settle_via_other_node(&first, SettleAction::Ack).await;
    assert_ne!(next(&mut consumer).await.unwrap().id, first.id);
}

#[tokio::test]
async fn lease_extended_via_other_node_is_released_on_close() {
    let fixture = setup().await;
    fixture.send(1).await;
    let mut consumer = fixture.consume(&fixture.ana, FlowControl::Unsettled(1)).await;
    let first = next(&mut consumer).await.unwrap();
    fixture.settle_via_other_node(&first, SettleAction::Extend { duration_ms: 600_000 }).await;
    fixture.clock.advance_ms(70_000);
    assert!(is_blocked(&mut consumer).await, "the lease should still be active");
    consumer.close(CloseMode::Requeue).await;
    assert_eq!(fixture.receive(1).await[0].id, first.id);
}

#[tokio::test]
async fn close_releases_unsettled_messages() {
    let fixture = setup().await;
    fixture.send(3).await;
    for (mode, failures) in [(CloseMode::Requeue, 0), (CloseMode::Disconnected, 1)] {
        let mut consumer = fixture.consume(&fixture.ana, FlowControl::Credit(3)).await;
        let first = next(&mut consumer).await.unwrap();
        consumer.close(mode).await;
        let redelivered = fixture.receive(10).await;
        assert_eq!(redelivered.len(), 3, "prefetched messages should be released too");
        for message in &redelivered {
            let was_delivered = message.id == first.id;
            let counts = (message.receive_count, message.failure_count);
            assert_eq!(
                message.failure_count,
                if was_delivered { failures } else { 0 },
                "{counts:?}"
            );
            let outcome = ReleaseOutcome::Requeue;
            fixture.settle(message, Action::Release { outcome, delay_seconds: None }).await;
        }
        assert!(fixture.broker.consumers.lease_holders.lock().is_empty());
    }
}

#[tokio::test]
async fn dropping_consumer_counts_as_failure() {
    let fixture = setup().await;
    fixture.send(1).await;
    let mut consumer = fixture.consume(&fixture.ana, FlowControl::Credit(1)).await;
    next(&mut consumer).await.unwrap();
    drop(consumer);
    let message = fixture.receive(1).await.remove(0);
    assert_eq!(message.failure_count, 1);
    let lookup = fixture.broker.browsing.get_message(&fixture.ana, Source::Queue("q"), &message.id);
    assert_eq!(lookup.await.unwrap().last_error.unwrap().kind, crate::FailureKind::Disconnected);
}

#[tokio::test]
async fn stale_prefetched_messages_are_released() {
    let fixture = setup().await;
    fixture.send(3).await;
    let mut consumer = fixture.consume(&fixture.ana, FlowControl::Unsettled(3)).await;
    next(&mut consumer).await.unwrap();
    fixture.clock.advance_ms(limits::PREFETCH_AGE_MS_MAX);
    let messages = fixture.receive(10).await;
    assert_eq!(messages.len(), 2);
    assert!(messages.iter().all(|m| (m.receive_count, m.failure_count) == (1, 0)));
    assert_eq!(consumer.handle().unsettled(), 1);
}

#[tokio::test]
async fn withdrawn_message_counts_as_never_leased() {
    let fixture = setup().await;
    fixture.send(1).await;
    let mut consumer = fixture.consume(&fixture.ana, FlowControl::Credit(1)).await;
    let message = next(&mut consumer).await.unwrap();
    consumer.withdraw(&message);
    let redelivered = fixture.receive(1).await;
    assert_eq!((redelivered[0].receive_count, redelivered[0].failure_count), (1, 0));
}

#[tokio::test]
async fn permissions_are_checked_on_each_delivery() {
    let fixture = setup().await;
    let eva = user(&fixture.broker, "eva").await;
    let grant = vec![Permission::Receive];
    fixture.broker.grants.put_grant(&fixture.ana, "q", "eva", grant).await.unwrap();
    fixture.send(3).await;
    let mut consumer = fixture.consume(&eva, FlowControl::Credit(3)).await;
    next(&mut consumer).await.unwrap();
    fixture.broker.grants.delete_grant(&fixture.ana, "q", "eva").await.unwrap();
    let forbidden = StopReason::Rejected(BrokerError::Forbidden { required: "receive" });
    assert_eq!(next(&mut consumer).await.unwrap_err(), forbidden);
    consumer.close(CloseMode::Disconnected).await;
    let messages = fixture.receive(10).await;
    let failures: i32 = messages.iter().map(|m| m.failure_count).sum();
    assert_eq!((messages.len(), failures), (3, 0), "all messages should be requeued");
}

#[tokio::test]
async fn logout_stops_waiting_consumers() {
    let fixture = setup().await;
    let session = log_in(&fixture.broker, "ana").await;
    let mut consumer = fixture.consume(&session, FlowControl::Credit(3)).await;
    assert!(is_blocked(&mut consumer).await);
    fixture.broker.credentials.log_out_current(&session).await.unwrap();
    let unauthenticated = StopReason::Rejected(BrokerError::Unauthenticated);
    assert_eq!(next(&mut consumer).await.unwrap_err(), unauthenticated);
}

#[tokio::test]
async fn password_change_invalidates_existing_callers() {
    let fixture = setup().await;
    assert!(fixture.broker.access.is_credential_valid(&fixture.ana));
    let patch = crate::UserPatch {
        password: Some("another horse".into()),
        current_password: Some(crate::testing::PASSWORD.into()),
        ..Default::default()
    };
    fixture.broker.users.update_user(&fixture.ana, "ana", patch, None).await.unwrap();
    assert!(!fixture.broker.access.is_credential_valid(&fixture.ana));
}

#[tokio::test]
async fn shutdown_stops_consumer() {
    let fixture = setup().await;
    let mut consumer = fixture.consume(&fixture.ana, FlowControl::Credit(3)).await;
    assert!(is_blocked(&mut consumer).await);
    fixture.broker.deps.stopping.cancel();
    assert_eq!(next(&mut consumer).await.unwrap_err(), StopReason::Stopping);
}

impl Fixture {
    /// Runs a worker that takes all the messages it can get and then crashes. Returns how many it
    /// held.
    async fn crash(&self) -> usize {
        let mut consumer = self.consume(&self.ana, FlowControl::Unsettled(10)).await;
        next(&mut consumer).await.unwrap();
        let held = 1 + std::iter::from_fn(|| consumer.0.deliver()).count();

        consumer.close(CloseMode::Disconnected).await;
        held
    }
}

#[tokio::test]
async fn suspects_are_delivered_alone_and_only_the_culprit_fails() {
    let fixture = setup().await;
    fixture.send(3).await;
    fixture.crash().await;
    fixture.crash().await;
    fixture.send(1).await;

    let mut consumer = fixture.consume(&fixture.ana, FlowControl::Unsettled(10)).await;
    let first = next(&mut consumer).await.unwrap();
    assert_eq!((first.receive_count, first.failure_count), (3, 0));
    assert!(is_blocked(&mut consumer).await, "a suspect should have no neighbors");

    fixture.settle(&first, Action::Ack).await;
    let culprit = next(&mut consumer).await.unwrap();
    consumer.close(CloseMode::Disconnected).await;

    let remaining = fixture.receive(10).await;
    assert_eq!(remaining.len(), 3);
    for message in remaining {
        assert_eq!(message.failure_count, i32::from(message.id == culprit.id));
        assert_eq!(message.is_suspect, message.receive_count > 2);
    }
}

/// Sends three messages to a worker that crashes three times. Returns how many messages it held at
/// each crash, and the total number of failures that were counted.
async fn crash_three_times() -> ([usize; 3], i32) {
    let fixture = setup().await;
    fixture.send(3).await;
    let held = [fixture.crash().await, fixture.crash().await, fixture.crash().await];

    let messages = fixture.receive(10).await;
    assert_eq!(messages.len(), 3);
    (held, messages.iter().map(|message| message.failure_count).sum())
}

/// Also tests the rule's mutant: with the rule disabled, no crash counts as a failure, so the
/// culprit would be redelivered forever.
#[test]
fn third_crash_counts_as_a_failure() {
    // Use a single thread, because rules are disabled per thread.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let run = || runtime.block_on(Box::pin(crash_three_times()));
    assert_eq!(run(), ([3, 3, 1], 1));
    assert_eq!(without(Rule::SuspectsAreDeliveredAlone, run), ([3, 3, 3], 0));
}

#[tokio::test]
async fn suspect_waits_for_a_long_job_instead_of_being_withdrawn() {
    let fixture = setup().await;
    fixture.send(3).await;
    let mut busy = fixture.consume(&fixture.ana, FlowControl::Credit(1)).await;
    let job = next(&mut busy).await.unwrap();
    assert_eq!([fixture.crash().await, fixture.crash().await], [2, 2]);

    busy.handle().add_credit(1).unwrap();
    busy.0.prefetch(1, 60).await.unwrap();
    assert!(is_blocked(&mut busy).await, "the suspect should wait for the job");
    let waiting = busy.0.lock().prefetched[0].receipt;
    for _ in 0..4 {
        fixture.clock.advance_ms(5_000);
        busy.0.renew_waiting_suspect().await;
        busy.0.maintain();
    }
    fixture.settle(&job, Action::Ack).await;
    let suspect = next(&mut busy).await.unwrap();
    assert!(suspect.is_suspect);
    assert!(busy.0.lock().unsettled.contains_key(&lease_key(&waiting)), "it should keep its lease");
}

#[tokio::test]
async fn cancelled_consumer_ends_once_its_messages_are_settled() {
    let fixture = setup().await;
    let eva = user(&fixture.broker, "eva").await;
    fixture.send(2).await;
    let mut consumer = fixture.consume(&fixture.ana, FlowControl::Unsettled(2)).await;
    let first = next(&mut consumer).await.unwrap();
    let id = consumer.id();
    assert_eq!(
        fixture.broker.consumers.cancel_consumer(&eva, &id).await,
        Err(BrokerError::ConsumerNotFound)
    );
    fixture.broker.consumers.cancel_consumer(&fixture.ana, &id).await.unwrap();
    assert!(is_blocked(&mut consumer).await, "one message is unsettled");
    assert_eq!(fixture.receive(10).await[0].receive_count, 1, "the other was never delivered");
    fixture.settle(&first, Action::Ack).await;
    assert_eq!(next(&mut consumer).await.unwrap_err(), StopReason::Cancelled);
}

#[tokio::test]
async fn leases_outlive_a_stopping_node_and_expire_without_a_failure() {
    let fixture = setup().await;
    fixture.send(2).await;
    let mut consumer = fixture.consume(&fixture.ana, FlowControl::Unsettled(2)).await;
    let running = next(&mut consumer).await.unwrap();
    let waiting = next(&mut consumer).await.unwrap();
    fixture.broker.deps.stopping.cancel();
    fixture.broker.consumers.close_consumers().await;
    assert!(fixture.receive(10).await.is_empty(), "both messages should still be leased");
    fixture.settle_via_other_node(&running, SettleAction::Ack).await;
    fixture.clock.advance_ms(70_000);
    let redelivered: Vec<_> =
        fixture.receive(10).await.into_iter().map(|it| (it.id, it.failure_count)).collect();
    assert_eq!(redelivered, [(waiting.id, 0)]);
}

#[tokio::test]
async fn interrupted_consumer_does_not_count_a_failure() {
    let fixture = setup().await;
    fixture.send(1).await;
    let mut consumer = fixture.consume(&fixture.ana, FlowControl::Unsettled(1)).await;
    next(&mut consumer).await.unwrap();

    let connection = async move {
        let _consumer = consumer;
        interrupt();
    };
    assert!(catch_interruption(connection).await.is_none());

    assert_eq!(fixture.receive(1).await[0].failure_count, 0);
}

#[tokio::test]
async fn subscription_consumer_supports_pause_and_release() {
    use crate::{SubscriptionChange, TopicChange};
    let Fixture { broker, clock, ana } = setup().await;
    let change = |paused| SubscriptionChange {
        delivery: crate::DeliveryChange { paused: Some(paused), ..Default::default() },
        ..Default::default()
    };
    broker.objects.put_topic(&ana, "t", TopicChange::default()).await.unwrap();
    broker.subscriptions.put_subscription(&ana, "t", "s", &change(false)).await.unwrap();
    let messages =
        ["1", "2"].map(|text| OutgoingMessage::from_body(Body::Text(text.into()))).into();
    let durability = crate::Durability::Quorum;
    broker.producer.publish(&ana, "t", messages, durability, true, None).await.unwrap();
    let source = SourceName::Subscription { topic: "t".into(), name: "s".into() };
    let flow_control = FlowControl::Credit(2);
    let options = ConsumerOptions { source: source.clone(), lease_seconds: Some(60), flow_control };
    let mut consumer = broker.consumers.consume(ana.clone(), options).await.unwrap();
    let first = next(&mut consumer).await.unwrap();
    let receipt = first.receipt.unwrap();
    assert_eq!(broker.settler.receipt_source(&receipt).await, Ok(source.clone()));
    broker.subscriptions.update_subscription(&ana, "t", "s", &change(true), None).await.unwrap();
    assert!(is_blocked(&mut consumer).await, "prefetched messages should wait while paused");
    broker.subscriptions.update_subscription(&ana, "t", "s", &change(false), None).await.unwrap();
    let second = next(&mut consumer).await.unwrap();
    let settlement = Settlement::new(receipt, Action::Ack);
    broker.settler.settle(&ana, source.as_source(), vec![settlement]).await.unwrap();
    assert_eq!(consumer.handle().unsettled(), 1);
    consumer.close(CloseMode::Disconnected).await;
    let request = ReceiveRequest { max_messages: 10, ..ReceiveRequest::default() };
    clock.advance_ms(2_000);
    let redelivered =
        broker.receiver.receive(&ana, source.as_source(), request, || {}).await.unwrap();
    let redelivered: Vec<_> = redelivered.into_iter().map(|m| (m.id, m.failure_count)).collect();
    assert_eq!(redelivered, [(second.id, 1)]);
}
