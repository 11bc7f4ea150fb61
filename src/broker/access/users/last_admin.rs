//! Ensures that the cluster never loses its last administrator.

use super::Users;
use crate::access::user_record::{live_user_with_id, user_draft, user_key};
use crate::records::Step;
use crate::{BrokerError, BrokerResult, Outcome};
use std::sync::Arc;
use tertulia_base::ids::{Generation, UserId};
use tertulia_metadata::Draft;
use tertulia_protocol::record::{Record, RecordKey, RecordState, User};

/// Returns whether a user is an administrator who can log in.
pub(crate) fn is_enabled_admin(user: &User) -> bool {
    user.admin && !user.disabled
}

impl Users {
    /// Fails if `user` is the only enabled administrator known to this node.
    pub(crate) fn require_another_admin(&self, user: &User) -> BrokerResult<()> {
        if is_enabled_admin(user) && self.ctx.catalog.count_admins() <= 1 {
            return Err(BrokerError::LastAdmin);
        }
        Ok(())
    }

    /// Verifies that an administrator remains after a change to a user's record has been decided.
    /// If two administrators remove each other concurrently on different nodes, both pass the check
    /// that precedes the change. At least one of the two requests then sees the other's change in
    /// this second check, rolls back its own, and fails.
    ///
    /// # Errors
    /// Returns `LastAdmin` if no administrator remained and the change was rolled back, or
    /// `NotEnoughReplicas` if it is unknown whether one remains.
    pub(super) async fn ensure_admin_remains(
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
        for name in self.ctx.catalog.admins() {
            let admin_key = user_key(&name);
            if self.ctx.records.confirm(&admin_key).await.is_err() {
                // This record's acceptors are unreachable. Try the next administrator, whose
                // acceptors may respond.
                is_uncertain = true;
                continue;
            }
            let record = self.ctx.catalog.live(&admin_key);
            if record.is_some_and(|record| record.user().is_some_and(is_enabled_admin)) {
                return Ok(());
            }
        }
        if is_uncertain {
            return Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown });
        }

        self.restore_user(key, before, updated).await?;
        tracing::warn!(
            "rolled back a change to a user because concurrent changes left the cluster with no administrator"
        );
        Err(BrokerError::LastAdmin)
    }

    /// Rolls back an update or deletion of a user, unless the record has changed again since.
    pub(crate) async fn restore_user(
        &self,
        key: &RecordKey,
        before: &User,
        updated: &Record,
    ) -> BrokerResult<()> {
        let rule = |latest: Option<&Arc<Record>>| match latest {
            Some(latest) if latest.version == updated.version => {
                Ok(Step::Write(self.restored_draft(latest, before)))
            }
            // Another request has changed the user in the meantime. Keep that change.
            Some(latest) => Ok(Step::Keep(Arc::clone(latest))),
            None => Err(BrokerError::UserNotFound),
        };
        self.ctx.records.update(key, rule).await.map(drop)
    }

    /// Drafts the version after `latest` that restores `before`. Revoked credentials stay revoked,
    /// and suspended work stays suspended.
    fn restored_draft(&self, latest: &Record, before: &User) -> Draft {
        let generation = match latest.state {
            RecordState::Free => Generation::random(&*self.ctx.rng),
            _ => latest.generation,
        };

        let current = latest.user().unwrap_or(before);
        let user = User {
            // Nodes cache passwords by version, so a version must never be reused.
            password_version: current.password_version.max(before.password_version) + 1,
            sessions_epoch: current.sessions_epoch.max(before.sessions_epoch),
            keys_epoch: current.keys_epoch.max(before.keys_epoch),
            work_epoch: current.work_epoch,
            ..before.clone()
        };
        user_draft(generation, user)
    }

    /// Replaces a user's record with the result of `next_draft`, provided that another
    /// administrator remains. Returns the previous user and the new record.
    pub(crate) async fn demote_or_remove_user(
        &self,
        key: &RecordKey,
        id: UserId,
        next_draft: impl Fn(&Record, &User) -> BrokerResult<Draft> + Sync,
    ) -> BrokerResult<(User, Arc<Record>)> {
        let _guard = self.admin_lock.lock().await;

        let mut before = None;
        let rule = |latest: Option<&Arc<Record>>| {
            let (latest, user) = live_user_with_id(latest, id)?;
            let next_draft = next_draft(latest, user)?;
            self.require_another_admin(user)?;
            before = Some(user.clone());
            Ok(Step::Write(next_draft))
        };
        let updated = self.ctx.records.update(key, rule).await?;

        let before = before.ok_or(BrokerError::Internal)?;
        self.ensure_admin_remains(key, &before, &updated).await?;
        Ok((before, updated))
    }
}
