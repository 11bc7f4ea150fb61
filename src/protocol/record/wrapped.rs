//! The fields of records that are encrypted with the cluster secret. A rotation rewraps them, and a
//! node does not start without the secrets that they need. A new wrapped field must be added to all
//! three items here.

use super::{Kind, Record, RecordState, Value};

impl Kind {
    /// The kinds of records that can have a wrapped key.
    pub const WITH_WRAPPED_KEY: [Self; 3] = [Self::Queue, Self::Topic, Self::ApiKey];
}

impl Record {
    /// Returns the record's wrapped key. A sealed record still needs its key, because the deletion
    /// can be canceled. A free one never does.
    pub fn wrapped_key(&self) -> Option<&[u8]> {
        match &self.value {
            _ if self.state == RecordState::Free => None,
            Value::Queue(queue) => Some(queue.data_key.as_slice()),
            Value::Topic(topic) => Some(topic.data_key.as_slice()),
            Value::ApiKey(key) => Some(key.signing_secret.as_slice()),
            _ => None,
        }
    }
}

impl Value {
    /// Replaces the wrapped key, if this kind of value has one, and changes nothing else.
    pub fn with_wrapped_key(mut self, wrapped: Vec<u8>) -> Self {
        match &mut self {
            Self::Queue(queue) => queue.data_key = wrapped,
            Self::Topic(topic) => topic.data_key = wrapped,
            Self::ApiKey(key) => key.signing_secret = wrapped,
            _ => {}
        }
        self
    }
}
