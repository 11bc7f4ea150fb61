//! Makes sure that the cluster never loses its last administrator.

use super::Access;
use super::users::{live_user, user_draft, user_key};
use crate::records::Step;
use crate::{BrokerError, BrokerResult, Outcome};
use std::sync::Arc;
use tertulia_base::ids::{Generation, UserId};
use tertulia_metadata::Draft;
use tertulia_protocol::record::{Record, RecordKey, RecordState, User};

/// The refusal of a change that would remove the last administrator.
pub(crate) const LAST_ADMIN_ERROR: BrokerError =
    BrokerError::Forbidden { required: "another administrator" };

/// Whether a user is an administrator that can log in.
pub(crate) fn is_enabled_admin(user: &User) -> bool {
    user.admin && !user.disabled
}

impl Access {
    /// Refuses when this user is the only enabled administrator that this node knows of.
    pub(crate) fn require_another_admin(&self, user: &User) -> BrokerResult<()> {
        if is_enabled_admin(user) && self.catalog.count_admins() <= 1 {
            return Err(LAST_ADMIN_ERROR);
        }
        Ok(())
    }

    /// Called after a change of a user's record was decided: if it removed an administrator, another one
    /// must be left. Two administrators that remove each other through two nodes at once both pass the check
    /// before the change. But at least one of the two requests then finds the other's change here, takes its
    /// own back, and is refused.
    ///
    /// # Errors
    /// `Forbidden` when no administrator was left and the change was taken back, `NotEnoughReplicas` when it
    /// is not known whether one is left.
    pub(crate) async fn ensure_admin_remains(
        &self,
        key: &RecordKey,
        before: &User,
        updated: &Arc<Record>,
    ) -> BrokerResult<()> {
        let is_still_admin = updated.user().is_some_and(is_enabled_admin);
        if !is_enabled_admin(before) || is_still_admin {
            return Ok(());
        }
        let mut is_uncertain = false;
        for name in self.catalog.admins() {
            let admin_key = user_key(&name);
            if self.records.confirm(&admin_key).await.is_err() {
                // The homes of this record do not answer; those of another administrator's may.
                is_uncertain = true;
                continue;
            }
            let record = self.catalog.live(&admin_key);
            if record.is_some_and(|record| record.user().is_some_and(is_enabled_admin)) {
                return Ok(());
            }
        }
        if is_uncertain {
            return Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown });
        }
        self.restore_user(key, before, updated).await?;
        tracing::warn!(
            "rolled back a user change because the last administrators removed each other concurrently"
        );
        Err(LAST_ADMIN_ERROR)
    }

    /// Takes back a change of a user, or its deletion, unless the record has changed again since.
    pub(crate) async fn restore_user(
        &self,
        key: &RecordKey,
        before: &User,
        updated: &Record,
    ) -> BrokerResult<()> {
        let rule = |latest: Option<&Arc<Record>>| match latest {
            Some(latest) if latest.version == updated.version => {
                let generation = match latest.state {
                    RecordState::Free => Generation::random(&*self.rng),
                    _ => latest.generation,
                };
                // Passwords that nodes remember belong to a version: none comes twice.
                let current = latest.user().unwrap_or(before);
                let user = User {
                    password_version: current.password_version.max(before.password_version) + 1,
                    sessions_epoch: current.sessions_epoch.max(before.sessions_epoch),
                    ..before.clone()
                };
                Ok(Step::Write(user_draft(generation, user)))
            }
            // Another request has changed the user since: its version stays.
            Some(latest) => Ok(Step::Keep(Arc::clone(latest))),
            None => Err(BrokerError::UserNotFound),
        };
        self.records.update(key, rule).await.map(drop)
    }

    /// Replaces a user's record by what `next_draft` makes of it, if another administrator is left then. Returns the
    /// user as it was and its new record.
    pub(crate) async fn retire_user(
        &self,
        key: &RecordKey,
        id: UserId,
        next_draft: impl Fn(&Record, &User) -> BrokerResult<Draft> + Sync,
    ) -> BrokerResult<(User, Arc<Record>)> {
        let _guard = self.admin_lock.lock().await;
        let mut before = None;
        let rule = |latest: Option<&Arc<Record>>| {
            let (latest, user) = live_user(latest)?;
            if user.id != id {
                return Err(BrokerError::UserNotFound);
            }
            let next_draft = next_draft(latest, user)?;
            self.require_another_admin(user)?;
            before = Some(user.clone());
            Ok(Step::Write(next_draft))
        };
        let updated = self.records.update(key, rule).await?;
        let before = before.ok_or(BrokerError::Internal)?;
        self.ensure_admin_remains(key, &before, &updated).await?;
        Ok((before, updated))
    }
}
