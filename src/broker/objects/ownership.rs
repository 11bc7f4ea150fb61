//! Deleting a user, and what becomes of the queues and topics that it owns.

use super::Object;
use super::Objects;
use super::deletions::once_begun;
use crate::access::last_admin::administers;
use crate::access::users::{live, user_key};
use crate::records::free_draft;
use crate::{BrokerResult, Caller, Outcome, Refusal, check_if_match};
use tertulia_base::ids::UserId;
use tertulia_base::limits::{QUEUES_PER_USER_MAX, REGISTER_TIME, TOPICS_PER_USER_MAX};
use tertulia_base::names::UserName;
use tertulia_protocol::record::{Queue, Record, RecordKey, Topic, User};

/// Counting gives up after this many objects whose homes do not answer.
const SILENT_MAX: usize = 3;

/// What becomes of a deleted user's queues and topics. Its subscriptions go with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owned {
    /// A user that owns any is not deleted.
    Refuse,
    /// They are deleted, too.
    Delete,
    /// They are transferred to this user.
    Transfer(UserName),
}

impl Objects {
    /// Deletes a user with its sessions, API keys, subscriptions and (as they name its id) grants.
    ///
    /// # Errors
    /// `Forbidden` (also for the last administrator, and for a transfer by a user who is none),
    /// `UserNotFound`, `StillOwns`, `Invalid`,
    /// `Quota` of the new owner, `PreconditionFailed`, `Overloaded`, `NotEnoughReplicas`.
    pub async fn delete_user(
        &self,
        by: &Caller,
        name: &str,
        owned: Owned,
        if_match: Option<&str>,
    ) -> BrokerResult<()> {
        self.access.user_for(by, name, if_match).await?;
        // Objects of the user that this node does not know yet would be left without an owner.
        if !self.registers.hears_within(REGISTER_TIME).await {
            return Err(Refusal::NotEnoughReplicas { outcome: Outcome::NotStored });
        }
        // The news may have changed the user, or the caller's role.
        let (name, record) = self.access.user_for(by, name, if_match).await?;
        let (key, user) = (user_key(&name), record.user().ok_or(Refusal::UserNotFound)?);
        let may_begin = |latest: &Record| {
            check_if_match(if_match, latest)?;
            if by.user == user.id { Ok(()) } else { self.access.require_admin(by) }
        };
        may_begin(&record)?;
        self.access.require_another_admin(user)?;
        self.decide_deletions_of(user.id).await?;
        if let Owned::Transfer(to) = &owned {
            // The queues would count against the heir's quotas, and their dead letters go to its queues.
            self.access.require_admin(by)?;
            self.heir(user.id, to).await?;
        }
        let gives_up = owned != Owned::Refuse && self.count_known(user.id) > 0;
        let failed = |refusal| if gives_up { once_begun(refusal) } else { refusal };
        if gives_up && administers(user) {
            // The role goes first: if the user has to stay as the last administrator, its objects stay too.
            let demoted = |latest: &Record, now: &User| {
                may_begin(latest)?;
                let updated_ms = self.clock.wall_ms();
                Ok(live(latest.generation, User { admin: false, updated_ms, ..now.clone() }))
            };
            let (before, demoted) = self.access.retire_user(&key, user.id, demoted).await?;
            self.give_up_or_restore(&key, &before, &demoted, &owned).await?;
        } else {
            self.give_up_objects(user.id, &owned).await.map_err(failed)?;
        }
        // Once its objects are deleted or transferred, the user is deleted whatever has changed since.
        let freed = |latest: &Record, _: &User| match gives_up {
            true => Ok(free_draft(latest)),
            false => may_begin(latest).map(|()| free_draft(latest)),
        };
        let (before, freed) =
            self.access.retire_user(&key, user.id, freed).await.map_err(failed)?;
        // The user may have got objects in the meantime. No more can follow, as it is gone now.
        self.give_up_or_restore(&key, &before, &freed, &owned).await?;
        by.note("delete_user", ("user", name.as_str()), "");
        let ended = self.end_subscriptions_by(user.id).await;
        self.access.clear_credentials(user.id).await;
        ended.map_err(once_begun)
    }

    /// Gives up the objects of a user whose record was `changed` on the way to its deletion. If they have to
    /// stay, that change is taken back.
    async fn give_up_or_restore(
        &self,
        key: &RecordKey,
        user: &User,
        changed: &Record,
        owned: &Owned,
    ) -> BrokerResult<()> {
        if self.count_known(user.id) == 0 {
            return Ok(());
        }
        let Err(refusal) = self.give_up_objects(user.id, owned).await else { return Ok(()) };
        let restored = self.access.restore_user(key, user, changed).await;
        // Another user may have taken the name. The objects are then left to the administrators.
        match restored.is_ok() && self.catalog.user_by_id(user.id).is_some() {
            true => Err(once_begun(refusal)),
            false => Err(Refusal::NotEnoughReplicas { outcome: Outcome::Unknown }),
        }
    }

    /// Deletes or transfers what a user owns, object by object; or refuses if it owns anything, as `owned`
    /// says.
    async fn give_up_objects(&self, user: UserId, owned: &Owned) -> BrokerResult<()> {
        match owned {
            Owned::Refuse => {
                let count = self.count_owned(user).await?;
                if count == 0 { Ok(()) } else { Err(Refusal::StillOwns { count }) }
            }
            Owned::Delete => {
                self.delete_all_of::<Topic>(user).await?;
                self.delete_all_of::<Queue>(user).await
            }
            Owned::Transfer(to) => {
                let heir = self.heir(user, to).await?;
                self.transfer_all::<Topic>(user, heir, to).await?;
                self.transfer_all::<Queue>(user, heir, to).await
            }
        }
    }

    /// How many live queues and topics of a user this node knows.
    fn count_known(&self, user: UserId) -> usize {
        self.catalog.count_queues_of(user) + self.catalog.count_topics_of(user)
    }

    /// How many queues and topics a user owns. Other nodes may have deleted or transferred those known
    /// here, so the homes of one after another are asked until one is confirmed to exist [R41].
    async fn count_owned(&self, user: UserId) -> BrokerResult<usize> {
        let (queues, topics) =
            (Queue::owned_by(&self.catalog, user), Topic::owned_by(&self.catalog, user));
        let (mut confirmed, mut silent) = (Ok(()), 0);
        for (key, record) in queues.into_iter().chain(topics) {
            if let Err(refusal) = self.records.confirm(&key).await {
                // The homes of another object may answer. There may be thousands, so the attempts are
                // limited.
                (confirmed, silent) = (Err(refusal), silent + 1);
                if silent == SILENT_MAX {
                    break;
                }
                continue;
            }
            if self.catalog.live(&key).is_some_and(|now| now.generation == record.generation) {
                confirmed = Ok(());
                break;
            }
        }
        confirmed?;
        Ok(self.count_known(user))
    }

    /// The user that takes over the objects of `from`, if it exists and has room for them.
    async fn heir(&self, from: UserId, to: &UserName) -> BrokerResult<UserId> {
        let record = self.records.find(&user_key(to), Refusal::UserNotFound).await?;
        let heir = record.user().ok_or(Refusal::UserNotFound)?.id;
        if heir == from {
            let message = "the new owner is the user to be deleted";
            return Err(Refusal::invalid("query.new_owner", "same", message));
        }
        self.require_room(heir, from).map(|()| heir)
    }

    /// Refuses when the heir would own more than a user may.
    fn require_room(&self, heir: UserId, from: UserId) -> BrokerResult<()> {
        let queues = self.catalog.count_queues_of(heir) + self.catalog.count_queues_of(from);
        if queues > QUEUES_PER_USER_MAX {
            return Err(Refusal::Quota { what: "queues", limit: QUEUES_PER_USER_MAX });
        }
        let topics = self.catalog.count_topics_of(heir) + self.catalog.count_topics_of(from);
        if topics > TOPICS_PER_USER_MAX {
            return Err(Refusal::Quota { what: "topics", limit: TOPICS_PER_USER_MAX });
        }
        Ok(())
    }

    async fn delete_all_of<T: Object>(&self, user: UserId) -> BrokerResult<()> {
        for (key, record) in T::owned_by(&self.catalog, user) {
            self.delete_owned::<T>(&key, &record).await?;
        }
        Ok(())
    }

    async fn transfer_all<T: Object>(
        &self,
        from: UserId,
        heir: UserId,
        heir_name: &UserName,
    ) -> BrokerResult<()> {
        for (key, _) in T::owned_by(&self.catalog, from) {
            self.transfer::<T>(&key, from, heir).await?;
            // The heir may have been deleted meanwhile, by a request that did not see this object.
            self.records.confirm(&user_key(heir_name)).await?;
            if self.catalog.user_by_id(heir).is_none() {
                self.transfer::<T>(&key, heir, from).await?;
                return Err(Refusal::UserNotFound);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
