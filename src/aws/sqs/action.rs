//! The actions of the SQS API.

use tertulia_request::aws::AwsAction;

macro_rules! actions {
    ($($name:ident),* $(,)?) => {
        /// An action of the SQS API, version 2012-11-05.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Action {
            $($name),*
        }

        impl Action {
            /// Every action, including those that are rejected as unsupported.
            pub const ALL: &'static [Self] = &[$(Self::$name),*];

            /// Returns the action's name in the API, such as `SendMessage`.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name)),*
                }
            }

            /// Returns the action's name in logs, metrics and audit records: `sqs:SendMessage`.
            const fn label(self) -> &'static str {
                match self {
                    $(Self::$name => concat!("sqs:", stringify!($name))),*
                }
            }
        }
    };
}

actions![
    SendMessage,
    SendMessageBatch,
    ReceiveMessage,
    DeleteMessage,
    DeleteMessageBatch,
    ChangeMessageVisibility,
    ChangeMessageVisibilityBatch,
    CreateQueue,
    DeleteQueue,
    PurgeQueue,
    GetQueueUrl,
    GetQueueAttributes,
    SetQueueAttributes,
    ListQueues,
    ListDeadLetterSourceQueues,
    ListQueueTags,
    TagQueue,
    UntagQueue,
    StartMessageMoveTask,
    CancelMessageMoveTask,
    ListMessageMoveTasks,
    AddPermission,
    RemovePermission,
];

impl Action {
    /// Returns the action with this name, which is case-sensitive.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|action| action.name() == name)
    }

    /// Returns what the middleware needs to know about the action.
    pub(super) fn describe(self) -> AwsAction {
        AwsAction {
            label: self.label(),
            is_read: self.is_read(),
            is_message_operation: self.is_message_operation(),
            is_receive: self == Self::ReceiveMessage,
        }
    }

    /// Returns whether the action is read-only.
    fn is_read(self) -> bool {
        self.name().starts_with("Get") || self.name().starts_with("List")
    }

    /// Returns whether clients call the action for every message.
    fn is_message_operation(self) -> bool {
        matches!(
            self,
            Self::SendMessage
                | Self::SendMessageBatch
                | Self::ReceiveMessage
                | Self::DeleteMessage
                | Self::DeleteMessageBatch
                | Self::ChangeMessageVisibility
                | Self::ChangeMessageVisibilityBatch
        )
    }

    /// Returns whether the action has a `QueueUrl` parameter.
    pub(super) fn has_queue_url(self) -> bool {
        !matches!(
            self,
            Self::CreateQueue
                | Self::GetQueueUrl
                | Self::ListQueues
                | Self::StartMessageMoveTask
                | Self::CancelMessageMoveTask
                | Self::ListMessageMoveTasks
        )
    }
}
