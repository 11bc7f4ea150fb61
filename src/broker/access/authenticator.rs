//! Turns the credential of a request into a [`Caller`]. Passwords, OIDC tokens and request
//! signatures have modules of their own.

mod claims;
pub(super) mod passwords;
pub(crate) mod signatures;
mod tokens;

use super::logins::{HashLimiter, LoginLimiter};
use super::oidc::TokenVerifier;
use super::password_cache::PasswordCache;
use super::permissions::api_key_credential;
use super::rate_limits::RateLimiter;
use crate::access::Context;
use crate::{BrokerDeps, BrokerError, BrokerResult, Caller, Credential, RequestOrigin};
use signatures::SigningKeys;
use std::net::IpAddr;
use std::sync::Arc;
use tertulia_base::ids::UserId;
use tertulia_base::names::UserName;
use tertulia_base::{boxed, limits};
use tertulia_protocol::record::{Kind, Quotas, Record, RecordKey, User, Value};
use tertulia_security::{HashedToken, Passwords, TokenKind};

/// Checks passwords, tokens and signatures, and limits attempts to guess them.
pub struct Authenticator {
    ctx: Context,
    passwords: Arc<Passwords>,
    token_verifier: Option<Arc<dyn TokenVerifier>>,
    default_quotas: Quotas,
    password_cache: PasswordCache,
    login_limiter: LoginLimiter,
    hash_limiter: HashLimiter,
    /// Counts password checks per address.
    login_rate: RateLimiter<IpAddr>,
    /// Counts the OIDC tokens per address that failed verification.
    invalid_token_rate: RateLimiter<IpAddr>,
    /// Counts wrong request signatures per address.
    invalid_signature_rate: RateLimiter<IpAddr>,
    signing_keys: SigningKeys,
    /// Counts the requests per OIDC subject whose username belongs to another subject.
    name_conflict_rate: RateLimiter<Vec<u8>>,
}

impl Authenticator {
    pub(crate) fn new(ctx: &Context, deps: &BrokerDeps) -> Self {
        Self {
            ctx: ctx.clone(),
            passwords: deps.passwords.clone(),
            token_verifier: deps.token_verifier.clone(),
            default_quotas: deps.settings.default_quotas,
            password_cache: PasswordCache::new(&*ctx.rng),
            login_limiter: LoginLimiter::new(&ctx.registers, ctx.clock.clone()),
            hash_limiter: HashLimiter::default(),
            login_rate: RateLimiter::per_minute(limits::LOGINS_PER_MINUTE),
            invalid_token_rate: RateLimiter::new(10_000, limits::OIDC_FAILURES_PER_10_SECONDS),
            invalid_signature_rate: RateLimiter::new(10_000, signatures::FAILURES_PER_10_SECONDS),
            signing_keys: SigningKeys::default(),
            name_conflict_rate: RateLimiter::new(
                10_000,
                limits::OIDC_NAME_CONFLICTS_PER_10_SECONDS,
            ),
        }
    }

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

        let token = HashedToken::new(token).ok_or(BrokerError::Unauthenticated)?;
        self.authenticate_hashed(token, origin).await
    }

    /// Authenticates a session token or an API key that has already been hashed.
    ///
    /// # Errors
    /// The same as [`Self::authenticate_bearer`].
    #[boxed]
    pub async fn authenticate_hashed(
        &self,
        token: HashedToken,
        origin: RequestOrigin,
    ) -> BrokerResult<Caller> {
        let key = match token.into_parts() {
            (TokenKind::Session, hash) => RecordKey::new(Kind::Session, hash),
            (TokenKind::ApiKey, hash) => RecordKey::new(Kind::ApiKey, hash),
        };
        let (caller, record) = self.authenticate_record(key, origin).await?;
        self.ctx.access.note_use(&record);
        Ok(caller)
    }

    /// Returns the caller that the session or API key under `key` stands for and the credential's
    /// record, if it is valid.
    async fn authenticate_record(
        &self,
        key: RecordKey,
        origin: RequestOrigin,
    ) -> BrokerResult<(Caller, Arc<Record>)> {
        let record = self.ctx.records.find(&key, BrokerError::Unauthenticated).await?;
        let now_ms = self.ctx.clock.wall_ms();
        let (user, user_name, credential) = match &record.value {
            Value::Session(session) if !self.ctx.access.has_expired(session, now_ms) => {
                (session.user, &session.user_name, Credential::Session { id: session.id, key })
            }
            Value::ApiKey(api_key) if api_key.expires_ms.is_none_or(|ms| ms > now_ms) => {
                (api_key.user, &api_key.user_name, api_key_credential(api_key))
            }
            _ => return Err(BrokerError::Unauthenticated),
        };

        let keys = [RecordKey::new(Kind::User, user_name.as_str())];
        let check = || self.check_holder(user, &record);
        let (name, is_admin) = self.ctx.records.look_up(&keys, check).await?;

        if let Some(session) = record.session()
            && session.is_address_bound
            && session.address != format_address(origin.address)
        {
            origin.audit.deny("wrong-address");
            return Err(BrokerError::Unauthenticated);
        }

        let mut caller = Caller { user, name, is_admin, credential, origin };
        caller.is_admin &= caller.scopes().is_none() && !caller.is_non_admin_key();
        Ok((caller, record))
    }

    /// Checks that a user is enabled and has not revoked a session or API key. Returns the user's
    /// name, and whether it is an administrator.
    fn check_holder(&self, user: UserId, credential: &Record) -> BrokerResult<(UserName, bool)> {
        let (name, record) =
            self.ctx.catalog.user_by_id(user).ok_or(BrokerError::Unauthenticated)?;

        let accepts_credential = |holder: &&User| {
            let is_valid =
                credential.session().is_some_and(|session| holder.is_session_valid(session))
                    || credential.api_key().is_some_and(|key| holder.is_api_key_valid(key));
            is_valid && !holder.disabled
        };
        let holder =
            record.user().filter(accepts_credential).ok_or(BrokerError::Unauthenticated)?;
        Ok((name, holder.admin))
    }
}

/// Formats an address the way session records store it.
pub(super) fn format_address(address: IpAddr) -> String {
    address.to_canonical().to_string()
}
