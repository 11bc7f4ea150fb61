#![allow(clippy::unwrap_used)]
use super::*;
use crate::testing::{broker, queue_record, stop_tasks, user};
use crate::{Body, Broker, Durability, OutgoingMessage, QueueChange, etag};

/// Creates a broker with the queues `from` and `to`. It does not run tasks.
async fn setup() -> (Arc<Broker>, Caller) {
    let broker = broker();
    let ana = user(&broker, "ana").await;
    for queue in ["from", "to"] {
        broker.objects.put_queue(&ana, queue, QueueChange::default()).await.unwrap();
    }
    (broker, ana)
}

#[tokio::test]
async fn one_task_runs_at_a_time_and_the_history_is_bounded() {
    let (broker, ana) = setup().await;
    let mut ids = Vec::new();
    for _ in 0..=HISTORY_MAX {
        let task = broker.move_tasks.start_move_task(&ana, "from", Some("to"), None).await.unwrap();
        let second = broker.move_tasks.start_move_task(&ana, "from", None, None).await;
        assert_eq!(second, Err(BrokerError::MoveTaskRunning));
        assert_eq!(broker.records.catalog.moving_queues().len(), 1);
        let canceled =
            broker.move_tasks.cancel_move_task(&ana, "from", &task.id.to_string()).await.unwrap();
        assert_eq!(canceled.state, MoveTaskState::Canceled);
        assert!(broker.records.catalog.moving_queues().is_empty());
        ids.insert(0, task.id);
    }
    let oldest = ids.pop().unwrap().to_string();
    let tasks = broker.move_tasks.list_move_tasks(&ana, "from").await.unwrap();
    assert_eq!(tasks.iter().map(|task| task.id).collect::<Vec<_>>(), ids);
    let result = broker.move_tasks.cancel_move_task(&ana, "from", &oldest).await;
    assert_eq!(result, Err(BrokerError::MoveTaskNotFound));
}

#[tokio::test]
async fn tasks_do_not_change_the_etag() {
    let (broker, ana) = setup().await;
    let before = etag(&queue_record(&broker, "from"));
    broker.move_tasks.start_move_task(&ana, "from", Some("to"), None).await.unwrap();
    assert_eq!(etag(&queue_record(&broker, "from")), before);
    let change = QueueChange { paused: Some(true), ..QueueChange::default() };
    let updated = broker.objects.update_queue(&ana, "from", change, Some(&before)).await.unwrap();
    assert_ne!(etag(&updated.record), before);
    assert!(updated.value.move_tasks.running().is_some());
}

#[tokio::test]
async fn orderly_stop_leaves_no_message_in_both_queues() {
    let (broker, ana) = setup().await;
    let mut message = OutgoingMessage::from_body(Body::Text("x".into()));
    message.content.group = Some("g".to_owned());
    broker.producer.send(&ana, "from", vec![message; 50], Durability::Quorum, None).await.unwrap();
    broker.move_tasks.start_move_task(&ana, "from", Some("to"), None).await.unwrap();
    broker.start_message_tasks();
    let replica = broker.deps.replication.coordinator.replica();
    let count =
        |queue| replica.loaded_message_count(queue_record(&broker, queue).generation).unwrap_or(0);
    while count("to") == 0 {
        tokio::task::yield_now().await;
    }
    stop_tasks(&broker).await;
    assert_eq!(count("from") + count("to"), 50);
    let task = broker.move_tasks.list_move_tasks(&ana, "from").await.unwrap().remove(0);
    assert_eq!((task.state, task.moved), (MoveTaskState::Running, count("to")));
}
