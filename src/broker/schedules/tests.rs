#![allow(clippy::unwrap_used)]
use super::runner::{Tick, Timer};
use super::*;
use crate::testing::{broker, queue_record, user};
use crate::{Body, Broker, Content, MessagePolicy, QueueChange};

const PARENT: ParentName<'static> = ParentName::Queue("q");
const NAME: &str = "s";
const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;

fn change(cron: &str) -> ScheduleChange {
    let content = Content::new(Body::Text("confidential".into()));
    let message = Some(ScheduledMessage { content, delay_seconds: None, ttl_seconds: None });
    ScheduleChange { cron: Some(cron.into()), message, ..ScheduleChange::default() }
}

struct Fixture {
    broker: Arc<Broker>,
    ana: Caller,
    entry: Entry<Schedule>,
}

/// Creates a queue with a schedule. The broker does not run it.
async fn setup(cron: &str) -> Fixture {
    let broker = broker();
    let ana = user(&broker, "ana").await;
    broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    let (_, info) = broker.schedules.put_schedule(&ana, PARENT, NAME, &change(cron)).await.unwrap();
    Fixture { broker, ana, entry: info.entry }
}

#[tokio::test]
async fn only_the_latest_tick_is_caught_up() {
    let Fixture { entry: hourly, .. } = setup("@hourly").await;
    let first = (hourly.value.created_ms / HOUR + 1) * HOUR;
    let due = |now_ms| Timer::default().due(&hourly.record, now_ms);
    assert_eq!(due(hourly.value.created_ms), None);
    assert_eq!(due(first - 1), None);
    assert_eq!(due(first), Some(Tick { at_ms: first, deadline_ms: first + 5 * MINUTE }));
    assert_eq!(due(first + 5 * MINUTE - 1), due(first));
    assert_eq!(due(first + 5 * MINUTE), None);

    let Fixture { entry: frequent, .. } = setup("* * * * *").await;
    let at_ms = first + 3 * MINUTE;
    let tick = Timer::default().due(&frequent.record, at_ms + 1);
    assert_eq!(tick, Some(Tick { at_ms, deadline_ms: at_ms + MINUTE }));
}

#[tokio::test]
async fn small_clock_step_repeats_no_tick_and_large_one_does_not_stop_the_schedule() {
    let Fixture { entry: Entry { record, value, .. }, .. } = setup("* * * * *").await;
    let mut timer = Timer::default();
    let now_ms = (value.created_ms / HOUR + 10) * HOUR;
    let tick = timer.due(&record, now_ms).unwrap();
    timer.finish(tick);
    assert_eq!(timer.due(&record, now_ms + 1), None);
    assert_eq!(timer.due(&record, now_ms - 10 * MINUTE), None);
    assert!(timer.due(&record, now_ms - 2 * HOUR).is_some());
    assert!(timer.due(&record, value.created_ms - 2 * HOUR).is_some());
}

#[tokio::test]
async fn message_is_encrypted_for_one_schedule() {
    let Fixture { broker, entry: Entry { record, value, .. }, .. } = setup("@daily").await;
    assert!(!value.message.windows(12).any(|it| it == b"confidential"));
    let parent = broker.schedules.local_parent(&value.parent).unwrap();
    assert_eq!(parent.decrypt(&record).ok(), change("").message);
    let other = Record { generation: Generation([7; 16]), ..(*record).clone() };
    assert_eq!(parent.decrypt(&other), Err(BrokerError::Internal));
}

/// The schedule is written after the deletion of its queue has looked for schedules.
#[tokio::test]
async fn schedule_that_outlives_its_queue_is_invisible_and_then_deleted() {
    let Fixture { broker, ana, entry: Entry { record, value, .. } } = setup("@daily").await;
    let key = RecordKey::schedule(value.stream, "s");
    broker.deletions.delete_queue(&ana, "q", MessagePolicy::Discard, None).await.unwrap();
    assert_eq!(broker.records.catalog.count_schedules_sent_by(ana.user), 0);
    broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    let generation = record.generation;
    let rule = |_: Option<&Arc<Record>>| {
        Ok(Step::Write(Draft { generation, state: RecordState::Live, value: record.value.clone() }))
    };
    broker.records.update(&key, rule).await.unwrap();
    assert_eq!(
        broker.schedules.get_schedule(&ana, PARENT, NAME).await.err(),
        Some(BrokerError::ScheduleNotFound)
    );
    broker.schedules.put_schedule(&ana, PARENT, NAME, &change("@hourly")).await.unwrap();
    assert_eq!(broker.deletions.finish_deletions().await, None);
    assert_eq!(broker.records.catalog.scheduled_streams(), [queue_record(&broker, "q").generation]);
}

#[tokio::test]
async fn queue_has_a_limited_number_of_schedules() {
    let Fixture { broker, ana, .. } = setup("@daily").await;
    let daily = change("@daily");
    for count in 1..=SCHEDULES_PER_STREAM_MAX {
        let name = count.to_string();
        let result = broker.schedules.put_schedule(&ana, PARENT, &name, &daily).await;
        let is_rejected = matches!(result, Err(BrokerError::QuotaExceeded { .. }));
        assert_eq!(is_rejected, count == SCHEDULES_PER_STREAM_MAX, "{result:?}");
    }
}

#[tokio::test]
async fn schedule_is_transferred_with_its_queue() {
    let broker = broker();
    let root = user(&broker, "root").await;
    let ana = user(&broker, "ana").await;
    broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    broker.schedules.put_schedule(&ana, PARENT, NAME, &change("@hourly")).await.unwrap();
    let policy = crate::OwnershipPolicy::Transfer(root.name.clone());
    broker.ownership.delete_user(&root, "ana", policy, None).await.unwrap();
    let info = broker.schedules.get_schedule(&root, PARENT, NAME).await.unwrap();
    assert_eq!(info.entry.value.sender_name, "root");
    assert_eq!(info.suspension, None);
}
