//! Locks out a compromised account, and lets an administrator review what it has left behind.

mod dead_letter_routes;
mod grants;
mod work;

pub use grants::RelatedGrant;
pub use work::WorkItem;

use crate::access::Context;
use crate::access::user_record::{NO_PASSWORD, live_user, user_draft, user_key};
use crate::access::users::Users;
use crate::access::work::{SUSPENSION_DETAIL, suspend_work};
use crate::objects::lookup::Lookup;
use crate::{BrokerError, BrokerResult, Caller, Outcome, Page};
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::ids::UserId;
use tertulia_base::limits::{PAGE_SIZE_DEFAULT, PROPOSAL_TIMEOUT};
use tertulia_base::names::UserName;
use tertulia_protocol::record::{Record, User};

/// The result of a lockout, with the first page of each list.
pub struct Lockout {
    pub work: Page<WorkItem>,
    pub grants: Page<RelatedGrant>,
}

/// The user that a request is about.
struct Account {
    id: UserId,
    name: UserName,
}

/// Locks out users, lists their background work and grants, and resumes that work. Every operation
/// requires an administrator, because a thief may still hold one of the user's credentials.
pub struct Lockouts {
    ctx: Context,
    users: Arc<Users>,
    lookup: Arc<Lookup>,
}

impl Lockouts {
    pub(crate) fn new(ctx: &Context, users: &Arc<Users>, lookup: &Arc<Lookup>) -> Self {
        Self { ctx: ctx.clone(), users: users.clone(), lookup: lookup.clone() }
    }

    /// Disables a user, revokes its password, sessions and API keys, and suspends its background
    /// work, all in one write. Once this returns, it applies on every node.
    #[boxed]
    pub async fn lock_out(&self, caller: &Caller, username: &str) -> BrokerResult<Lockout> {
        let account = self.resolve_account(caller, username).await?;
        if account.id == caller.user {
            return Err(BrokerError::SelfLockout);
        }

        let draft = |latest: &Record, user: &User| {
            self.ctx.access.require_admin(caller)?;
            BrokerResult::Ok(user_draft(latest.generation, self.locked_out(user.clone())))
        };
        let key = user_key(&account.name);
        let (_, record) = self.users.demote_or_remove_user(&key, account.id, draft).await?;
        let (_, user) = live_user(Some(&record))?;
        caller.audit("lock_out", "user", account.name.as_str(), SUSPENSION_DETAIL);

        self.users.free_revoked_credentials(user).await;
        self.sync_catalog(Outcome::Unknown).await?;
        Ok(Lockout {
            work: self.work_page(caller, &account, None, PAGE_SIZE_DEFAULT)?,
            grants: self.grants_page(&account, None, PAGE_SIZE_DEFAULT)?,
        })
    }

    fn locked_out(&self, mut user: User) -> User {
        // Disable the user as well, because nothing else revokes an OIDC token.
        user.disabled = true;
        if !user.is_oidc() {
            NO_PASSWORD.clone_into(&mut user.password);
            user.password_version += 1;
        }

        user.sessions_epoch += 1;
        user.exempt_session = None;
        user.keys_epoch += 1;
        user.updated_ms = self.ctx.clock.wall_ms();
        suspend_work(&mut user);
        user
    }

    async fn resolve_account(&self, caller: &Caller, username: &str) -> BrokerResult<Account> {
        self.ctx.access.confirm_admin(caller).await?;
        let (name, record) = self.ctx.access.resolve_user(caller, username, None).await?;
        let (_, user) = live_user(Some(&record))?;
        Ok(Account { id: user.id, name })
    }

    /// Ensures that a list includes what was created through other nodes before its first page.
    async fn prepare_list(&self, cursor: Option<&str>) -> BrokerResult<()> {
        if cursor.is_none() || !self.ctx.registers.is_fresh() {
            self.sync_catalog(Outcome::NotStored).await?;
        }
        Ok(())
    }

    async fn sync_catalog(&self, outcome: Outcome) -> BrokerResult<()> {
        let is_synced = self.ctx.registers.wait_for_sync(PROPOSAL_TIMEOUT).await;
        is_synced.then_some(()).ok_or(BrokerError::NotEnoughReplicas { outcome })
    }
}
