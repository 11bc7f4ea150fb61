//! The limits on the number of subscriptions, per user and per topic.

use crate::objects::Objects;
use crate::{BrokerError, BrokerResult, Caller};
use tertulia_base::ids::Generation;
use tertulia_base::limits::{SUBSCRIPTIONS_PER_TOPIC_MAX, SUBSCRIPTIONS_PER_USER_MAX};
use tertulia_base::shares::is_fair;
use tertulia_metadata::KeyLock;
use tertulia_protocol::record::{RecordKey, Topic};

impl Objects {
    /// Fails if the caller may not create another subscription to this topic. A topic's
    /// subscriptions are divided fairly among users, except that its owner may use all that remain.
    pub(super) fn check_subscription_limits(
        &self,
        caller: &Caller,
        generation: Generation,
        topic: &Topic,
    ) -> BrokerResult<()> {
        let exceeded = |resource, limit| Err(BrokerError::QuotaExceeded { resource, limit });
        let total = self.catalog.count_subscriptions_of(generation);
        if total >= SUBSCRIPTIONS_PER_TOPIC_MAX {
            return exceeded("subscriptions per topic", SUBSCRIPTIONS_PER_TOPIC_MAX);
        }
        if self.catalog.count_subscriptions_owned_by(caller.user) >= SUBSCRIPTIONS_PER_USER_MAX {
            return exceeded("subscriptions per user", SUBSCRIPTIONS_PER_USER_MAX);
        }
        if topic.owner != caller.user {
            let all = self.catalog.subscriptions_of(generation);
            let live = all.iter().filter_map(|(_, record)| record.subscription());
            let own = live.filter(|it| it.owner == caller.user).count();
            if !is_fair(SUBSCRIPTIONS_PER_TOPIC_MAX, total, own, 1) {
                return exceeded("subscriptions per user to this topic", own);
            }
        }
        self.access.check_queue_quota(caller.user, 1)
    }

    /// Serializes the caller's creations if a quota or a fair share applies to them.
    pub(super) async fn lock_subscription_limits(
        &self,
        caller: &Caller,
        topic: &RecordKey,
    ) -> Option<KeyLock<'_>> {
        let owner = self.catalog.live(topic).and_then(|record| Some(record.topic()?.owner));
        if owner == Some(caller.user) && !self.access.has_queue_quota(caller.user) {
            return None;
        }
        Some(self.access.lock_creations(caller).await)
    }
}
