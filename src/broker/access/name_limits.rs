//! API keys that are limited to certain queues and topics. Such a key cannot use any other queue or
//! topic, and responses do not reveal their names to it.

use crate::{BrokerError, BrokerResult, Caller, Content, Credential, Difference};
use tertulia_protocol::record::{Kind, NameLimits};

impl Caller {
    /// Returns the names that the caller's API key is limited to, if it is.
    pub fn name_limits(&self) -> Option<&NameLimits> {
        let Credential::ApiKey { names, .. } = &self.credential else { return None };
        names.as_deref()
    }

    /// Returns whether the caller's credential extends to the queue, topic or subscription with
    /// this name. The caller still needs a permission to use it.
    pub fn covers(&self, kind: Kind, name: &str) -> bool {
        self.name_limits().is_none_or(|limits| limits.covers(kind, name))
    }

    /// Fails unless [`Self::covers`] holds. Operations call this before they look up a name, so
    /// that the error is the same whether or not the object exists.
    pub(crate) fn require_name(&self, kind: Kind, name: &str) -> BrokerResult<()> {
        if self.covers(kind, name) {
            return Ok(());
        }
        let kind = if kind == Kind::Queue { "queue" } else { "topic" };
        let name = name.split_once('/').map_or(name, |(topic, _)| topic).to_owned();
        Err(BrokerError::NameOutOfScope { kind, name })
    }

    /// Like [`Self::require_name`], for the queue named in a setting. An empty name means no queue.
    pub(crate) fn require_target_name(&self, queue: Option<&str>) -> BrokerResult<()> {
        let queue = queue.filter(|name| !name.is_empty());
        queue.map_or(Ok(()), |name| self.require_name(Kind::Queue, name))
    }

    /// Removes the names that the caller may not see from a message's origin.
    pub(crate) fn redact_content(&self, content: &mut Content) {
        content.topic.take_if(|topic| !self.covers(Kind::Topic, topic));
        if let (None, Some(notification)) = (&content.topic, &mut content.notification) {
            notification.subscription.clear();
        }

        if let Some(dead_letter) = &mut content.dead_letter {
            let is_subscription = dead_letter.source.contains('/');
            let kind = if is_subscription { Kind::Subscription } else { Kind::Queue };
            if !self.covers(kind, &dead_letter.source) {
                dead_letter.source.clear();
            }
        }
    }

    /// Returns the error for settings that differ, without the names that the caller may not see.
    pub(crate) fn config_conflict(&self, mut differences: Vec<Difference>) -> BrokerError {
        for Difference { field, actual, .. } in &mut differences {
            let is_queue_name = matches!(*field, "dead_letter_queue" | "deliver_to");
            if is_queue_name && !self.covers(Kind::Queue, actual) {
                "a different value".clone_into(actual);
            }
        }
        BrokerError::ConfigConflict(differences)
    }
}
