//! Sessions, and authentication by session token or API key.

use super::Access;
use super::passwords::password_caller;
use crate::audit::{AuditOutcome, log_node_action};
use crate::records::Step;
use crate::{BrokerError, BrokerResult, Caller, Credential, RequestOrigin};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::ids::{Generation, SessionId, UserId};
use tertulia_base::limits;
use tertulia_base::limits::{SESSION_SECONDS_MAX, SESSIONS_PER_USER_MAX};
use tertulia_base::names::UserName;
use tertulia_metadata::Draft;
use tertulia_protocol::record::{Kind, Record, RecordKey, RecordState, Session, User, Value};
use tertulia_security::{Token, TokenKind};
use tokio::sync::Notify;

/// The minimum lifetime of a session.
const SESSION_SECONDS_MIN: i32 = 60;

/// Options for a new session.
#[derive(Clone, Copy, Debug)]
pub struct SessionOptions {
    /// The session's lifetime, from 60 s to 30 days.
    pub ttl_seconds: i32,
    /// Whether the session is valid only from the address that logged in.
    pub is_address_bound: bool,
}

impl From<i32> for SessionOptions {
    /// Creates options for a session with this lifetime that is valid from any address.
    fn from(ttl_seconds: i32) -> Self {
        Self { ttl_seconds, is_address_bound: false }
    }
}

/// Users with too many sessions, and the signal that wakes the task that revokes the excess.
#[derive(Default)]
pub(crate) struct OverLimitUsers {
    users: Mutex<BTreeSet<UserId>>,
    notify: Notify,
}

impl OverLimitUsers {
    fn insert(&self, user: UserId) {
        self.users.lock().insert(user);
        self.notify.notify_one();
    }

    fn take(&self) -> BTreeSet<UserId> {
        std::mem::take(&mut *self.users.lock())
    }
}

/// The result of a successful login.
pub struct NewSession {
    /// The session token, which is shown only once.
    pub token: Token,
    pub session: Session,
    pub user_name: String,
}

impl Access {
    /// Authenticates a session token, an API key or an OIDC token.
    ///
    /// # Errors
    /// `Unauthenticated` for any invalid token, or `NotEnoughReplicas` if it cannot be verified.
    #[inline]
    pub async fn authenticate_bearer(
        &self,
        token: &str,
        origin: impl Into<RequestOrigin>,
    ) -> BrokerResult<Caller> {
        self.try_bearer(token, origin.into()).await
    }

    #[boxed]
    async fn try_bearer(&self, token: &str, origin: RequestOrigin) -> BrokerResult<Caller> {
        // A JWT has dots, and the broker's own tokens do not.
        if let Some(verifier) = self.token_verifier.as_deref().filter(|_| token.contains('.')) {
            return self.authenticate_token(verifier, token, origin).await;
        }
        let key = match tertulia_security::token_hash(token).ok_or(BrokerError::Unauthenticated)? {
            (TokenKind::Session, hash) => RecordKey::new(Kind::Session, hash),
            (TokenKind::ApiKey, hash) => RecordKey::new(Kind::ApiKey, hash),
        };
        self.authenticate_record(key, origin).await
    }

    /// Returns the caller that the session or API key under `key` stands for, if it is valid.
    pub(super) async fn authenticate_record(
        &self,
        key: RecordKey,
        origin: RequestOrigin,
    ) -> BrokerResult<Caller> {
        let record = self.records.find(&key, BrokerError::Unauthenticated).await?;
        let now_ms = self.clock.wall_ms();
        let (user, user_name, credential) = match &record.value {
            Value::Session(it) if !self.has_expired(it, now_ms) => {
                (it.user, &it.user_name, Credential::Session { id: it.id, key })
            }
            Value::ApiKey(it) if it.expires_ms.is_none_or(|expiry_ms| expiry_ms > now_ms) => {
                (it.user, &it.user_name, super::api_keys::credential(it))
            }
            _ => return Err(BrokerError::Unauthenticated),
        };
        let session = record.session();
        let check_user = || {
            let (name, owner) =
                self.catalog.user_by_id(user).ok_or(BrokerError::Unauthenticated)?;
            let accepts_credential = |it: &&User| {
                let is_valid = session.is_some_and(|cred| it.is_session_valid(cred))
                    || record.api_key().is_some_and(|cred| it.is_api_key_valid(cred));
                is_valid && !it.disabled
            };
            Ok((
                name,
                owner.user().filter(accepts_credential).ok_or(BrokerError::Unauthenticated)?.admin,
            ))
        };
        let keys = [RecordKey::new(Kind::User, user_name.as_str())];
        let (name, is_admin) = self.records.look_up(&keys, check_user).await?;
        if let Some(session) = session
            && session.is_address_bound
            && session.address != format_address(origin.address)
        {
            origin.audit.deny("wrong-address");
            return Err(BrokerError::Unauthenticated);
        }
        // A scoped API key never has administrator privileges.
        let is_scoped = matches!(&credential, Credential::ApiKey { scopes: Some(_), .. });
        Ok(Caller { user, name, is_admin: is_admin && !is_scoped, credential, origin })
    }

    /// Starts a session. If the user then has more than 100, a background task revokes the oldest.
    ///
    /// # Errors
    /// `Invalid` (for a lifetime outside 60 s to 30 days), `BadCredentials`, `RateLimited`,
    /// `Overloaded`, `NotEnoughReplicas`.
    #[inline]
    pub async fn log_in(
        &self,
        name: &str,
        password: &str,
        options: impl Into<SessionOptions>,
        origin: impl Into<RequestOrigin>,
    ) -> BrokerResult<NewSession> {
        self.create_session(name, password, options.into(), origin.into()).await
    }

    #[boxed]
    async fn create_session(
        &self,
        name: &str,
        password: &str,
        options: SessionOptions,
        origin: RequestOrigin,
    ) -> BrokerResult<NewSession> {
        let ttl_ms = session_ttl_ms(options.ttl_seconds)?;
        let (name, user) = self.check_password(name, password, &origin).await?;
        let (token, hash) = tertulia_security::generate_token(TokenKind::Session, &*self.rng);
        let now_ms = self.clock.wall_ms();
        let session = Session {
            id: SessionId(hash),
            user: user.id,
            user_name: name.to_string(),
            created_ms: now_ms,
            expires_ms: now_ms + ttl_ms,
            address: format_address(origin.address),
            epoch: user.sessions_epoch,
            is_address_bound: options.is_address_bound,
            kernel_boot_id: self.kernel_boot_id,
            expires_boottime_ms: self.clock.boottime_ms() + ttl_ms,
        };
        let key = RecordKey::new(Kind::Session, hash);
        self.add_credential(&key, Value::Session(session.clone())).await?;
        // A concurrent password change or disabling of the user also revokes this session.
        if !self.is_user_unchanged(&name, &user) {
            self.records.free(&key).await?;
            return Err(BrokerError::BadCredentials);
        }
        let caller = password_caller(name.clone(), &user, &origin);
        caller.audit("login", ("session", &session.id.to_string()), "");
        if self.catalog.sessions_of(user.id).len() > SESSIONS_PER_USER_MAX {
            self.over_limit_users.insert(user.id);
        }
        Ok(NewSession { token, session, user_name: name.to_string() })
    }

    /// Revokes the caller's current session. Once this returns, no node accepts it.
    ///
    /// # Errors
    /// `SessionNotFound` (if the caller is not using a session), `Overloaded`, `NotEnoughReplicas`.
    #[boxed]
    pub async fn log_out_current(&self, caller: &Caller) -> BrokerResult<()> {
        let Credential::Session { key, id } = &caller.credential else {
            return Err(BrokerError::SessionNotFound);
        };
        self.records.revoke(key).await?;
        caller.audit("logout", ("session", &id.to_string()), "");
        Ok(())
    }

    /// Deletes at most 500 expired or orphaned sessions and API keys, and returns the count. Also
    /// promotes the first administrator if a crash interrupted the promotion.
    ///
    /// # Errors
    /// `Overloaded`, `NotEnoughReplicas`.
    #[boxed]
    pub async fn sweep(&self) -> BrokerResult<usize> {
        self.promote_first_admin().await?;
        let now_ms = self.clock.wall_ms();
        self.registers.collect_expired_credentials(now_ms).await;
        // Delay deletion in case this clock is wrong. Expired credentials are rejected anyway.
        let cutoff_ms = now_ms.saturating_sub(limits::CREDENTIAL_GC_DELAY_MS);
        let mut keys = self.catalog.expired_credentials(cutoff_ms);
        keys.retain(|key| self.registers.is_cleanup_owner(key) && self.is_obsolete(key, cutoff_ms));
        self.records.free_all(keys).await
    }

    /// Returns whether a session or API key has expired or its user was deleted [R40].
    fn is_obsolete(&self, key: &RecordKey, now_ms: u64) -> bool {
        self.catalog.live(key).is_some_and(|record| match &record.value {
            Value::Session(it) => self.has_expired(it, now_ms) || self.is_user_deleted(it.user),
            Value::ApiKey(it) => {
                it.expires_ms.is_some_and(|ms| ms <= now_ms) || self.is_user_deleted(it.user)
            }
            _ => false,
        })
    }

    /// Returns whether the user still has the id, password and epoch of `checked`, and is enabled.
    pub(super) fn is_user_unchanged(&self, name: &UserName, checked: &User) -> bool {
        self.catalog.user(name).is_some_and(|record| {
            record.user().is_some_and(|current| {
                current.id == checked.id
                    && current.password_version == checked.password_version
                    && current.sessions_epoch == checked.sessions_epoch
                    && !current.disabled
            })
        })
    }

    /// Waits until some user has too many sessions.
    #[boxed]
    pub async fn wait_for_excess_sessions(&self) {
        self.over_limit_users.notify.notified().await;
    }

    /// Revokes the oldest sessions of users that have too many, and returns how many. Runs in the
    /// background, not at login, because revocation is slow while nodes are offline [R42].
    ///
    /// # Errors
    /// `Overloaded`, `NotEnoughReplicas`.
    #[boxed]
    pub async fn revoke_excess_sessions(&self) -> BrokerResult<usize> {
        let mut excess = Vec::new();
        let now_ms = self.clock.wall_ms();
        for user in self.over_limit_users.take() {
            let mut sessions = self.catalog.sessions_of(user);
            // Revoke invalid and future-dated sessions first. A future-dated session comes from a
            // clock that was ahead, and would otherwise outlive every new session.
            let owner = self.catalog.user_by_id(user);
            let is_valid = |session: &Session| {
                owner
                    .as_ref()
                    .and_then(|it| it.1.user())
                    .is_none_or(|user| user.is_session_valid(session))
            };
            sessions.sort_by_key(|(_, record)| {
                record.session().is_none_or(|it| {
                    it.created_ms <= now_ms && !self.has_expired(it, now_ms) && is_valid(it)
                })
            });
            let count = sessions.len().saturating_sub(SESSIONS_PER_USER_MAX);
            excess.extend(sessions.into_iter().take(count).map(|(key, _)| key));
        }
        let ids = excess.iter().filter_map(|key| Some(self.catalog.live(key)?.session()?.id));
        let ids: Vec<_> = ids.collect();
        let result = self.records.free_all(excess).await;
        let outcome = if result.is_ok() { AuditOutcome::Ok } else { AuditOutcome::Unknown };
        for id in ids {
            log_node_action("revoke_excess_session", ("session", &id.to_string()), outcome, "");
        }
        result
    }

    /// Creates a credential's record. The key is random, so the record cannot exist yet.
    pub(crate) async fn add_credential(&self, key: &RecordKey, value: Value) -> BrokerResult<()> {
        let generation = match &value {
            // A rotation rewraps the signing secret under the record's generation.
            Value::ApiKey(api_key) => Generation(api_key.id.0),
            _ => Generation::random(&*self.rng),
        };
        let rule = |latest: Option<&Arc<Record>>| match latest {
            Some(_) => Err(BrokerError::Internal),
            None => Ok(Step::Write(Draft {
                generation,
                state: RecordState::Live,
                value: value.clone(),
            })),
        };
        self.records.update(key, rule).await.map(|_| ())
    }
}

fn session_ttl_ms(ttl_seconds: i32) -> BrokerResult<u64> {
    match u64::try_from(ttl_seconds) {
        Ok(seconds) if (SESSION_SECONDS_MIN..=SESSION_SECONDS_MAX).contains(&ttl_seconds) => {
            Ok(seconds * 1_000)
        }
        _ => {
            let message = format!(
                "session TTL is out of range; use {SESSION_SECONDS_MIN} to {SESSION_SECONDS_MAX} s"
            );
            Err(BrokerError::invalid("ttl_seconds", "range", message))
        }
    }
}

/// Formats an address the way session records store it.
fn format_address(address: IpAddr) -> String {
    address.to_canonical().to_string()
}

#[cfg(test)]
mod tests;
