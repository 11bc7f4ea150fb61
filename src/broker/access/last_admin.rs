//! Makes sure that the cluster never loses its last administrator.

use super::Access;
use super::users::{live, live_user, user_key};
use crate::records::Step;
use crate::{BrokerResult, Outcome, Refusal};
use std::sync::Arc;
use tertulia_base::ids::{Generation, UserId};
use tertulia_metadata::Draft;
use tertulia_protocol::record::{Record, RecordKey, RecordState, User};

/// The refusal of a change that would remove the last administrator.
pub(crate) const NEEDS_ANOTHER: Refusal = Refusal::Forbidden { needs: "another administrator" };

/// Whether a user is an administrator that can log in.
pub(crate) fn administers(user: &User) -> bool {
    user.admin && !user.disabled
}

impl Access {
    /// Refuses when this user is the only enabled administrator that this node knows of.
    pub(crate) fn require_another_admin(&self, user: &User) -> BrokerResult<()> {
        if administers(user) && self.catalog.count_admins() <= 1 {
            return Err(NEEDS_ANOTHER);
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
    pub(crate) async fn keep_an_admin(
        &self,
        key: &RecordKey,
        before: &User,
        changed: &Arc<Record>,
    ) -> BrokerResult<()> {
        let is_still = changed.user().is_some_and(administers);
        if !administers(before) || is_still {
            return Ok(());
        }
        let mut is_unsure = false;
        for name in self.catalog.admins() {
            let other = user_key(&name);
            if self.records.confirm(&other).await.is_err() {
                // The homes of this record do not answer; those of another administrator's may.
                is_unsure = true;
                continue;
            }
            let record = self.catalog.live(&other);
            if record.is_some_and(|record| record.user().is_some_and(administers)) {
                return Ok(());
            }
        }
        if is_unsure {
            return Err(Refusal::NotEnoughReplicas { outcome: Outcome::Unknown });
        }
        self.restore_user(key, before, changed).await?;
        tracing::warn!("the last administrators removed each other at once: one of them stays");
        Err(NEEDS_ANOTHER)
    }

    /// Takes back a change of a user, or its deletion, unless the record has changed again since.
    pub(crate) async fn restore_user(
        &self,
        key: &RecordKey,
        before: &User,
        changed: &Record,
    ) -> BrokerResult<()> {
        let rule = |latest: Option<&Arc<Record>>| match latest {
            Some(latest) if latest.version == changed.version => {
                let generation = match latest.state {
                    RecordState::Free => Generation::random(&*self.rng),
                    _ => latest.generation,
                };
                // Passwords that nodes remember belong to a version: none comes twice.
                let now = latest.user().unwrap_or(before);
                let user = User {
                    password_version: now.password_version.max(before.password_version) + 1,
                    sessions_epoch: now.sessions_epoch.max(before.sessions_epoch),
                    ..before.clone()
                };
                Ok(Step::Write(live(generation, user)))
            }
            // Another request has changed the user since: its version stays.
            Some(latest) => Ok(Step::Keep(Arc::clone(latest))),
            None => Err(Refusal::UserNotFound),
        };
        self.records.alter(key, rule).await.map(drop)
    }

    /// Replaces a user's record by what `next` makes of it, if another administrator is left then. Returns the
    /// user as it was and its new record.
    pub(crate) async fn retire_user(
        &self,
        key: &RecordKey,
        id: UserId,
        next: impl Fn(&Record, &User) -> BrokerResult<Draft> + Sync,
    ) -> BrokerResult<(User, Arc<Record>)> {
        let _admins = self.admins.lock().await;
        let mut before = None;
        let rule = |latest: Option<&Arc<Record>>| {
            let (latest, user) = live_user(latest)?;
            if user.id != id {
                return Err(Refusal::UserNotFound);
            }
            let next = next(latest, user)?;
            self.require_another_admin(user)?;
            before = Some(user.clone());
            Ok(Step::Write(next))
        };
        let changed = self.records.alter(key, rule).await?;
        let before = before.ok_or(Refusal::Internal)?;
        self.keep_an_admin(key, &before, &changed).await?;
        Ok((before, changed))
    }
}
