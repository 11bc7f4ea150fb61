//! Types for move tasks.

use super::non_null;
use super::scalars::Time;
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use poem_openapi::Object;
use serde::{Deserialize, Serialize};
use tertulia_broker::messages::move_tasks::RATE_MAX;
use tertulia_protocol::record::{MoveTask, MoveTaskState};

/// The destination and the rate of a move task.
#[derive(Debug, Default, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MoveTaskRequest {
    /// The name of the destination queue. It must be a different queue with the same owner.
    /// Default: each dead letter returns to its source queue or subscription.
    #[serde(default, deserialize_with = "non_null")]
    pub to: Option<String>,
    /// The maximum number of messages to move per second. Default: no limit.
    #[serde(default, deserialize_with = "non_null")]
    pub max_messages_per_second: Option<i32>,
}

impl Validate for MoveTaskRequest {
    const IS_BODY_OPTIONAL: bool = true;
    const BOUNDS: &'static [Bound] = &[
        bound("to", Constraint::QueueName),
        bound("max_messages_per_second", Constraint::Number(1, RATE_MAX as i64)),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("to", self.to.as_deref());
        violations.check_number::<Self>("max_messages_per_second", self.max_messages_per_second);
    }
}

/// A task that moves the messages of a queue in the background.
#[derive(Debug, Object, Serialize)]
pub struct MoveTaskView {
    /// The id of the task.
    pub task_id: String,
    /// The state: `running`, `completed`, `canceled` or `failed`. New values may be added.
    pub state: String,
    /// The name of the destination queue. Omitted if dead letters return to their sources, and
    /// empty if your API key is limited to other queues.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The maximum number of messages moved per second. Omitted if there is no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_messages_per_second: Option<i32>,
    /// The name of the user who started the task.
    pub started_by: String,
    /// The time at which the task was started.
    pub started_at: Time,
    /// The number of messages that were in the queue when the task was started.
    pub total_count: i64,
    /// The number of messages moved. It is updated about once a second, and may be too low after a
    /// node failure.
    pub moved_count: i64,
    /// The number of messages that the task could not move. It is 0 unless the task has completed.
    pub skipped_count: i64,
    /// Why the task failed. Present only in the state `failed`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure_reason: Option<String>,
}

impl From<MoveTask> for MoveTaskView {
    fn from(task: MoveTask) -> Self {
        let count = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        Self {
            task_id: task.id.to_string(),
            state: task.state.as_str().to_owned(),
            to: task.to.map(|to| to.name),
            max_messages_per_second: task.messages_per_second.and_then(|it| it.try_into().ok()),
            started_by: task.creator.user_name,
            started_at: Time(task.started_ms),
            total_count: count(task.total),
            moved_count: count(task.moved),
            skipped_count: count(task.skipped),
            failure_reason: match task.state {
                MoveTaskState::Failed(reason) => Some(reason),
                _ => None,
            },
        }
    }
}

/// The most recent move tasks of a queue.
#[derive(Debug, Object, Serialize)]
pub struct MoveTaskList {
    /// Up to ten tasks, newest first.
    pub items: Vec<MoveTaskView>,
}
