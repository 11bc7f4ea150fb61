//! Move tasks, which are stored in the record of their source queue. A compare-and-swap on that
//! record therefore admits one running task per queue, and deleting the queue deletes its tasks.

use super::{Target, record};
use serde::{Deserialize, Serialize};
use tertulia_base::ids::{ApiKeyId, MoveTaskId, SessionId, UserId};

/// The most recent move tasks of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveTasks {
    /// Newest first. Only the first can be running.
    pub recent: Vec<MoveTask>,
    /// The number of versions of the queue's record that changed only its tasks. They do not count
    /// toward its etag.
    pub writes: u64,
}

impl MoveTasks {
    /// Returns the running task, if there is one.
    pub fn running(&self) -> Option<&MoveTask> {
        self.recent.first().filter(|task| task.state == MoveTaskState::Running)
    }
}

record! {
    /// A request to move the messages of a queue in the background.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct MoveTask from MoveTaskInit {
        id: MoveTaskId,
        /// The destination, or `None` to return each dead letter to its source.
        to: Option<Target>,
        /// The rate limit, or `None` if there is none.
        messages_per_second: Option<u32>,
        creator: TaskCreator,
        /// The start time, in wall-clock ms.
        started_ms: u64,
        state: MoveTaskState,
        /// The number of messages in the queue at the start.
        total: u64,
        /// A lower bound on the number of messages moved.
        moved: u64,
        /// The number of messages that a completed task left in the queue.
        skipped: u64,
    }
}

/// The state of a move task. Every stored state but `Running` is final.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveTaskState {
    Running,
    Completed,
    Canceled,
    /// Contains the reason, which names no queue.
    Failed(String),
    /// How a running task is reported while it is suspended. This state is never stored, because it
    /// depends on the record of the task's user.
    Suspended,
}

impl MoveTaskState {
    /// Returns the name that the API and the metrics use.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Completed => "completed",
            Self::Canceled => "canceled",
            Self::Failed(_) => "failed",
            Self::Suspended => "suspended",
        }
    }
}

/// The user and credential whose permissions a task has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskCreator {
    pub user: UserId,
    /// Used to look up the user record.
    pub user_name: String,
    pub credential: CredentialId,
}

/// Identifies a credential without revealing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CredentialId {
    Session(SessionId),
    ApiKey(ApiKeyId),
    /// Contains the user's `password_version`.
    Password(u64),
    /// No credential. The task has the stored permissions of its user.
    Delegated,
}
