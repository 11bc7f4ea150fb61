//! Deletes users, and deletes or transfers the queues and topics that they own.

use super::Object;
use super::Objects;
use super::deletions::to_unknown_outcome;
use super::record_name;
use crate::access::last_admin::is_enabled_admin;
use crate::access::users::{user_draft, user_key};
use crate::records::free_draft;
use crate::{BrokerError, BrokerResult, Caller, Outcome, check_if_match};
use tertulia_base::boxed;
use tertulia_base::ids::UserId;
use tertulia_base::limits::{PROPOSAL_TIMEOUT, QUEUES_PER_USER_MAX, TOPICS_PER_USER_MAX};
use tertulia_base::names::UserName;
use tertulia_protocol::record::{Queue, Record, RecordKey, Topic, User};

/// The maximum number of failed acceptor queries while counting a user's objects. The count is
/// aborted when it is reached.
const CONFIRM_FAILURES_MAX: usize = 3;

/// How deleting a user treats the user's queues and topics. The user's subscriptions are always
/// deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OwnershipPolicy {
    /// Reject the deletion if the user owns any queue or topic.
    Fail,
    /// Delete the queues and topics too.
    Delete,
    /// Transfer the queues and topics to the given user.
    Transfer(UserName),
}

impl OwnershipPolicy {
    fn audit_detail(&self) -> String {
        match self {
            Self::Fail => String::new(),
            Self::Delete => "owned=delete".to_owned(),
            Self::Transfer(to) => format!("owned=transfer to={to}"),
        }
    }
}

impl Objects {
    /// Deletes a user along with its sessions, API keys and subscriptions. Its grants become
    /// invalid because they refer to its id.
    ///
    /// # Errors
    /// `LastAdmin`, `Forbidden` (also when a non-administrator requests a transfer),
    /// `UserNotFound`, `UserOwnsResources`, `Invalid`, `QuotaExceeded` (for the new owner),
    /// `NewOwnerNotFound`, `PreconditionFailed`, `Overloaded`, `NotEnoughReplicas`.
    #[boxed]
    pub async fn delete_user(
        &self,
        caller: &Caller,
        name: &str,
        policy: OwnershipPolicy,
        if_match: Option<&str>,
    ) -> BrokerResult<()> {
        caller.audit_attempt(&policy.audit_detail());
        if self.access.resolve_user(caller, name, if_match).await?.0 == caller.name {
            // The next request would recreate the user without its quotas.
            caller.reject_token("delete its own user")?;
        }
        // Sync first, or objects that this node does not know yet would be left without an owner.
        if !self.registers.wait_for_sync(PROPOSAL_TIMEOUT).await {
            return Err(BrokerError::NotEnoughReplicas { outcome: Outcome::NotStored });
        }
        // The sync may have changed the user or the caller's role.
        let (name, record) = self.access.resolve_user(caller, name, if_match).await?;
        let (key, user) = (user_key(&name), record.user().ok_or(BrokerError::UserNotFound)?);
        let check_request = |latest: &Record| {
            check_if_match(if_match, latest)?;
            if caller.user == user.id { Ok(()) } else { self.access.require_admin(caller) }
        };
        check_request(&record)?;
        self.access.require_another_admin(user)?;
        self.resolve_pending_deletions(user.id).await?;
        if let OwnershipPolicy::Transfer(to) = &policy {
            // Only an administrator may transfer, because the queues will count against the new
            // owner's quotas and can dead-letter into that user's queues.
            self.access.require_admin(caller)?;
            self.resolve_new_owner(user.id, to).await?;
        }
        let has_objects = policy != OwnershipPolicy::Fail && self.count_owned_locally(user.id) > 0;
        if has_objects {
            self.audit_disposal(caller, (user.id, &name), &policy);
        }
        let map_error = |error| if has_objects { to_unknown_outcome(error) } else { error };
        if has_objects && is_enabled_admin(user) {
            // Demote first: if the user turns out to be the last administrator, its objects must
            // remain intact.
            let demote = |latest: &Record, current: &User| {
                check_request(latest)?;
                let updated_ms = self.clock.wall_ms();
                Ok(user_draft(
                    latest.generation,
                    User { admin: false, updated_ms, ..current.clone() },
                ))
            };
            let (previous, demoted) =
                self.access.demote_or_remove_user(&key, user.id, demote).await?;
            self.dispose_or_restore(&key, &previous, &demoted, &policy).await?;
        } else {
            self.dispose_of_objects(user.id, &policy).await.map_err(map_error)?;
        }
        // Once its objects are deleted or transferred, the user is deleted regardless of later
        // changes.
        let remove = |latest: &Record, _: &User| match has_objects {
            true => Ok(free_draft(latest)),
            false => check_request(latest).map(|()| free_draft(latest)),
        };
        let (previous, removed) =
            self.access.demote_or_remove_user(&key, user.id, remove).await.map_err(map_error)?;
        // The user may have acquired objects in the meantime. Now that it is deleted, it cannot
        // acquire more.
        self.dispose_or_restore(&key, &previous, &removed, &policy).await?;
        caller.audit("delete_user", ("user", name.as_str()), "");
        let result = self.delete_subscriptions_owned_by(user.id).await;
        self.access.free_credentials(user.id).await;
        result.map_err(to_unknown_outcome)
    }

    /// Adds the queues and topics that are about to be deleted or transferred to the audit record.
    fn audit_disposal(
        &self,
        caller: &Caller,
        (id, name): (UserId, &UserName),
        policy: &OwnershipPolicy,
    ) {
        let (queues, topics) =
            (Queue::owned_by(&self.catalog, id), Topic::owned_by(&self.catalog, id));
        let queues = queues.into_iter().map(|(key, _)| format!("queue/{}", record_name(&key)));
        let topics = topics.into_iter().map(|(key, _)| format!("topic/{}", record_name(&key)));
        let objects: Vec<_> = queues.chain(topics).collect();
        let list = format!("total={} objects={}", objects.len(), objects.join(","));
        let (event, detail) = match policy {
            OwnershipPolicy::Transfer(to) => ("transfer_owned", format!("to={to} {list}")),
            _ => ("delete_owned", list),
        };
        caller.audit(event, ("user", name.as_str()), &detail);
    }

    /// Applies `policy` to the objects of a user whose record was already demoted or freed
    /// (`updated`). If that fails, restores the user's record.
    async fn dispose_or_restore(
        &self,
        key: &RecordKey,
        user: &User,
        updated: &Record,
        policy: &OwnershipPolicy,
    ) -> BrokerResult<()> {
        if self.count_owned_locally(user.id) == 0 {
            return Ok(());
        }
        let Err(error) = self.dispose_of_objects(user.id, policy).await else { return Ok(()) };
        let result = self.access.restore_user(key, user, updated).await;
        // The restore fails if another user has taken the name. The objects then have no owner, and
        // only administrators can manage them.
        match result.is_ok() && self.catalog.user_by_id(user.id).is_some() {
            true => Err(to_unknown_outcome(error)),
            false => Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown }),
        }
    }

    /// Applies `policy` to a user's objects: deletes them, transfers them, or fails if there are
    /// any.
    async fn dispose_of_objects(&self, user: UserId, policy: &OwnershipPolicy) -> BrokerResult<()> {
        match policy {
            OwnershipPolicy::Fail => {
                let count = self.count_owned_objects(user).await?;
                if count == 0 { Ok(()) } else { Err(BrokerError::UserOwnsResources { count }) }
            }
            OwnershipPolicy::Delete => {
                self.delete_owned_objects::<Topic>(user).await?;
                self.delete_owned_objects::<Queue>(user).await
            }
            OwnershipPolicy::Transfer(to) => {
                let new_owner = self.resolve_new_owner(user, to).await?;
                self.transfer_all::<Topic>(user, new_owner, to).await?;
                self.transfer_all::<Queue>(user, new_owner, to).await
            }
        }
    }

    /// Returns the number of a user's live queues and topics in this node's catalog.
    fn count_owned_locally(&self, user: UserId) -> usize {
        self.catalog.count_queues_of(user) + self.catalog.count_topics_of(user)
    }

    /// Returns the number of queues and topics that a user owns. The local catalog may list objects
    /// that other nodes have already deleted or transferred. This therefore confirms the objects
    /// with their acceptors one by one, until it finds one that still exists [R41].
    async fn count_owned_objects(&self, user: UserId) -> BrokerResult<usize> {
        let (queues, topics) =
            (Queue::owned_by(&self.catalog, user), Topic::owned_by(&self.catalog, user));
        let (mut result, mut failures) = (Ok(()), 0);
        for (key, record) in queues.into_iter().chain(topics) {
            if let Err(error) = self.records.confirm(&key).await {
                // The acceptors of another object may be reachable. Limit the attempts, because
                // there may be thousands of objects.
                (result, failures) = (Err(error), failures + 1);
                if failures == CONFIRM_FAILURES_MAX {
                    break;
                }
                continue;
            }
            if self
                .catalog
                .live(&key)
                .is_some_and(|current| current.generation == record.generation)
            {
                result = Ok(());
                break;
            }
        }
        result?;
        Ok(self.count_owned_locally(user))
    }

    /// Returns the id of the user who takes over the objects of `from`, checking that the user
    /// exists and stays within the limits.
    async fn resolve_new_owner(&self, from: UserId, to: &UserName) -> BrokerResult<UserId> {
        let not_found = || BrokerError::NewOwnerNotFound { name: to.to_string() };
        let record = self.records.find(&user_key(to), not_found()).await?;
        let new_owner = record.user().ok_or_else(not_found)?.id;
        if new_owner == from {
            let message = "the new owner is the user being deleted; choose a different user";
            return Err(BrokerError::invalid("query.new_owner", "invalid", message));
        }
        self.check_transfer_limits(new_owner, from).map(|()| new_owner)
    }

    /// Fails if the transfer would put the new owner over its quota, or over the per-user limit
    /// for queues or topics.
    fn check_transfer_limits(&self, new_owner: UserId, from: UserId) -> BrokerResult<()> {
        let queues = self.catalog.count_queues_of(new_owner) + self.catalog.count_queues_of(from);
        if queues > QUEUES_PER_USER_MAX {
            return Err(BrokerError::QuotaExceeded {
                resource: "queues",
                limit: QUEUES_PER_USER_MAX,
            });
        }
        let topics = self.catalog.count_topics_of(new_owner) + self.catalog.count_topics_of(from);
        if topics > TOPICS_PER_USER_MAX {
            return Err(BrokerError::QuotaExceeded {
                resource: "topics",
                limit: TOPICS_PER_USER_MAX,
            });
        }
        self.access.check_queue_quota(new_owner, self.count_owned_locally(from))
    }

    async fn delete_owned_objects<T: Object>(&self, user: UserId) -> BrokerResult<()> {
        for (key, record) in T::owned_by(&self.catalog, user) {
            self.delete_owned_object::<T>(&key, &record).await?;
        }
        Ok(())
    }

    async fn transfer_all<T: Object>(
        &self,
        from: UserId,
        new_owner: UserId,
        new_owner_name: &UserName,
    ) -> BrokerResult<()> {
        for (key, _) in T::owned_by(&self.catalog, from) {
            self.transfer::<T>(&key, from, new_owner).await?;
            // The new owner may have been deleted concurrently by a request that missed this
            // object.
            self.records.confirm(&user_key(new_owner_name)).await?;
            if self.catalog.user_by_id(new_owner).is_none() {
                self.transfer::<T>(&key, new_owner, from).await?;
                return Err(BrokerError::NewOwnerNotFound { name: new_owner_name.to_string() });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
