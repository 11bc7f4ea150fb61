//! Who may access a subscription. Subscriptions have no grants of their own, and an API key covers
//! them if it covers their topic.

use super::ResolvedSubscription;
use crate::access::permissions::require_scope;
use crate::objects::{Objects, key_name};
use crate::{BrokerError, BrokerResult, Caller};
use tertulia_protocol::record::{Kind, Permission, Record};

impl Objects {
    /// Checks that the caller may read and delete the subscription, as its creator or as the
    /// topic's owner. An API key needs the `subscribe` scope for the former and `manage` for the
    /// latter.
    pub(super) fn require_visible(
        &self,
        caller: &Caller,
        resolved: &ResolvedSubscription,
    ) -> BrokerResult<()> {
        let topic = resolved.topic.topic().ok_or(BrokerError::TopicNotFound)?;
        let topic_name = key_name(&resolved.key).split('/').next().unwrap_or_default();
        if self.access.may_act_for(caller, (Kind::Topic, topic_name), topic.owner)
            && require_scope(caller, Permission::Manage).is_ok()
        {
            return Ok(());
        }
        self.require_creator(caller, topic_name, &resolved.record)
    }

    /// Checks that the caller created this subscription of `topic`, or is an administrator.
    pub(crate) fn require_creator(
        &self,
        caller: &Caller,
        topic: &str,
        record: &Record,
    ) -> BrokerResult<()> {
        let subscription = record.subscription().ok_or(BrokerError::SubscriptionNotFound)?;
        require_scope(caller, Permission::Subscribe)?;
        if self.access.may_act_for(caller, (Kind::Topic, topic), subscription.owner) {
            return Ok(());
        }
        Err(BrokerError::NotOwner { kind: "subscription" })
    }
}
