//! Authentication by OIDC token, and the users that such tokens stand for.
//!
//! A token's user is created on first use and has no password. Its name starts with `oidc.`, which
//! local users cannot register. Its role and mapped grants are never stored: they come from the
//! token of each request.

use super::Access;
use super::users::{UserPatch, user_draft, user_key};
use crate::records::Step;
use crate::{BrokerError, BrokerResult, Caller, Credential, Outcome, RequestOrigin};
use futures_util::future::BoxFuture;
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use tertulia_base::ids::{Generation, UserId};
use tertulia_base::limits;
use tertulia_base::names::UserName;
use tertulia_base::shares::network_of;
use tertulia_protocol::record::{PatternGrant, Record, RecordState, User};

/// The prefix of the name of every OIDC user.
const USERNAME_PREFIX: &str = "oidc.";
/// How far the provider's clock may be ahead, in ms. `exp` gets no leeway.
const NOT_BEFORE_LEEWAY_MS: u64 = 30_000;
/// How many bytes of an OIDC user's id identify the issuer and subject. The rest is random, so that
/// a user who is deleted and returns does not inherit the old grants.
pub(crate) const SUBJECT_HASH_BYTES: usize = 12;

/// Verifies the signature, issuer and audience of tokens. The broker checks their lifetime.
pub trait TokenVerifier: Send + Sync {
    /// Returns the claims of a token that was verified recently.
    fn cached(&self, token: &str) -> Option<Arc<TokenClaims>>;

    /// Verifies a token. Fails with `InvalidToken`, or with `Overloaded` if the provider's keys are
    /// unavailable.
    fn verify<'a>(&'a self, token: &'a str) -> BoxFuture<'a, BrokerResult<Arc<TokenClaims>>>;

    /// Returns whether the provider still publishes the key with this fingerprint.
    fn has_key(&self, fingerprint: &[u8; 32]) -> bool;

    /// Returns whether a mapped grant covers the queues and topics of the user with this name.
    fn is_mapped_owner(&self, name: &UserName) -> bool;
}

/// A verified token's identity and the access that it maps to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TokenClaims {
    /// Identifies the token in the audit log. It is a prefix of the token's hash.
    pub id: String,
    pub issuer: String,
    pub subject: String,
    /// The value of the username claim, which need not be a valid name.
    pub username: String,
    /// `nbf` in wall-clock ms, or 0.
    pub not_before_ms: u64,
    /// `exp` in wall-clock ms.
    pub expires_ms: u64,
    /// The fingerprint of the key that signed the token.
    pub key_fingerprint: [u8; 32],
    /// Whether any mapping applies to the token. If none does, the token is rejected.
    pub is_mapped: bool,
    pub is_admin: bool,
    pub grants: Vec<Arc<MappedGrant>>,
}

/// A pattern grant that a token carries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MappedGrant {
    /// The local user whose queues and topics the grant covers.
    pub owner: UserName,
    pub grant: PatternGrant,
}

/// Returns whether a name is reserved for OIDC users.
pub fn is_oidc_username(name: &str) -> bool {
    name.get(..USERNAME_PREFIX.len()).is_some_and(|it| it.eq_ignore_ascii_case(USERNAME_PREFIX))
}

const fn invalid_token(reason: &'static str) -> BrokerError {
    BrokerError::InvalidToken { reason }
}

impl TokenClaims {
    /// Returns the name for a new user. Characters that a name cannot contain become `_`.
    fn new_user_name(&self) -> BrokerResult<UserName> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-');
        let name = self.username.replace(|c| !is_allowed(c), "_");
        UserName::parse(&format!("{USERNAME_PREFIX}{name}")).map_err(|_| {
            invalid_token("has a username of more than 123 characters; use a shorter claim")
        })
    }

    fn subject_hash(&self) -> [u8; 32] {
        Sha256::new()
            .chain_update(b"tertulia/1 oidc subject")
            .chain_update(Sha256::digest(self.issuer.as_bytes()))
            .chain_update(self.subject.as_bytes())
            .finalize()
            .into()
    }
}

impl Caller {
    /// Returns the claims of the caller's OIDC token, or `None` for any other credential.
    pub fn token(&self) -> Option<&TokenClaims> {
        match &self.credential {
            Credential::Token { claims } => Some(claims),
            _ => None,
        }
    }

    /// Fails if the caller uses an OIDC token. Guards operations whose effect would give the
    /// token's holder access after the token has expired.
    pub(crate) fn reject_token(&self, action: &'static str) -> BrokerResult<()> {
        self.token().map_or(Ok(()), |_| Err(BrokerError::TokenNotAllowed { action }))
    }
}

impl UserPatch {
    /// Rejects a change that would turn a token into a lasting credential, or give an OIDC user
    /// access that does not come from a token.
    pub(super) fn check_oidc(&self, caller: &Caller, target: &User) -> BrokerResult<()> {
        let field = match (&self.password, self.admin) {
            (Some(_), _) => "password",
            (None, Some(true)) => "roles",
            _ => return Ok(()),
        };
        caller.reject_token("set passwords or assign the admin role")?;
        if target.is_oidc() {
            let message = "an OIDC user has no password, and its role comes from its token; \
                           make the change at the identity provider";
            return Err(BrokerError::invalid(field, "conflict", message));
        }
        Ok(())
    }
}

impl Access {
    /// Authenticates an OIDC token, and creates its user if there is none yet.
    pub(super) async fn authenticate_token(
        &self,
        verifier: &dyn TokenVerifier,
        token: &str,
        origin: RequestOrigin,
    ) -> BrokerResult<Caller> {
        let claims = self.verify_token(verifier, token, &origin).await?;
        let now_ms = self.clock.wall_ms();
        if claims.expires_ms <= now_ms {
            return Err(invalid_token("has expired; get a new one"));
        }
        if claims.not_before_ms > now_ms.saturating_add(NOT_BEFORE_LEEWAY_MS) {
            return Err(invalid_token("is not valid yet; check the clocks"));
        }
        if !claims.is_mapped {
            return Err(invalid_token(
                "has no group that is listed in auth.oidc.mappings; ask an administrator for access",
            ));
        }
        let hash = claims.subject_hash();
        let hash = &hash[..SUBJECT_HASH_BYTES];
        let ((name, user), is_created) = match self.find_subject(hash) {
            Some(found) => (found, false),
            // Boxed so that this rare path does not enlarge every request's future.
            None => Box::pin(self.create_subject(hash, &claims)).await?,
        };
        let is_admin = claims.is_admin;
        let caller =
            Caller { user, name, is_admin, credential: Credential::Token { claims }, origin };
        let disabled = || invalid_token("belongs to a disabled user; ask an administrator");
        let check = || self.with_caller(&caller, |_| ()).ok_or_else(disabled);
        self.records.look_up(&[user_key(&caller.name)], check).await?;
        if is_created {
            caller.audit("first_use", ("user", caller.name.as_str()), "");
        }
        Ok(caller)
    }

    /// Verifies a token, subject to the limit on failures per address. Cached tokens are exempt, so
    /// that an attacker who shares an address does not interrupt its other clients.
    async fn verify_token(
        &self,
        verifier: &dyn TokenVerifier,
        token: &str,
        origin: &RequestOrigin,
    ) -> BrokerResult<Arc<TokenClaims>> {
        if token.len() > limits::OIDC_TOKEN_BYTES_MAX {
            return Err(invalid_token("is larger than 12 KiB; have the provider omit claims"));
        }
        if let Some(claims) = verifier.cached(token) {
            return Ok(claims);
        }
        let network = network_of(origin.address);
        self.invalid_token_rate.check(&network, self.clock.boottime_ms())?;
        let result = verifier.verify(token).await;
        if matches!(result, Err(BrokerError::InvalidToken { .. })) {
            self.invalid_token_rate.acquire(&network, self.clock.boottime_ms())?;
        }
        result
    }

    /// Finds the user with this subject hash. A user keeps its name if the username claim changes,
    /// so a rename at the provider does not escape quotas or re-enable the user.
    fn find_subject(&self, hash: &[u8]) -> Option<(UserName, UserId)> {
        let (name, record) = self.catalog.user_by_id_prefix(hash)?;
        Some((name, record.user().filter(|user| user.is_oidc())?.id))
    }

    /// Returns the name of the user that a verified token stands for, if that user exists.
    pub(super) fn token_user(&self, claims: &TokenClaims) -> Option<UserName> {
        self.find_subject(&claims.subject_hash()[..SUBJECT_HASH_BYTES]).map(|(name, _)| name)
    }

    /// Returns the user with this subject hash, and whether this call created it.
    async fn create_subject(
        &self,
        hash: &[u8],
        claims: &TokenClaims,
    ) -> BrokerResult<((UserName, UserId), bool)> {
        let name = claims.new_user_name()?;
        let subject = hash.to_vec();
        self.name_conflict_rate.check(&subject, self.clock.boottime_ms())?;
        // Another node may know the user already, under an earlier name.
        if !self.registers.wait_for_sync(limits::PROPOSAL_TIMEOUT).await {
            return Err(BrokerError::NotEnoughReplicas { outcome: Outcome::NotStored });
        }
        if let Some(found) = self.find_subject(hash) {
            return Ok((found, false));
        }
        let rng = &*self.rng;
        let now_ms = self.clock.wall_ms();
        let mut id = UserId::random(rng);
        id.0[..hash.len()].copy_from_slice(hash);
        let user = User::new(id, now_ms);
        let rule = |latest: Option<&Arc<Record>>| match latest {
            Some(record) if record.state != RecordState::Free => Ok(Step::Keep(Arc::clone(record))),
            _ => Ok(Step::Write(user_draft(Generation::random(rng), user.clone()))),
        };
        self.records.update(&user_key(&name), rule).await?;
        if let Some((name, user)) = self.find_subject(hash) {
            return Ok(((name, user), user == id));
        }
        self.name_conflict_rate.acquire(&subject, self.clock.boottime_ms())?;
        Err(invalid_token(
            "has a username that belongs to another subject; ask an administrator to delete that user",
        ))
    }

    /// Returns whether a token has neither expired nor lost its signing key.
    pub(super) fn is_token_valid(&self, claims: &TokenClaims, now_ms: u64) -> bool {
        claims.expires_ms > now_ms
            && self.token_verifier.as_ref().is_some_and(|it| it.has_key(&claims.key_fingerprint))
    }

    /// Returns whether `user` is an enabled OIDC user.
    pub(crate) fn is_oidc_user(&self, user: UserId) -> bool {
        let found = self.catalog.user_by_id(user);
        found
            .is_some_and(|(_, record)| record.user().is_some_and(|it| it.is_oidc() && !it.disabled))
    }

    /// Rejects a name that a new local user must not take. Mappings refer to owners by name, so
    /// anyone who registered an owner's name would receive the messages meant for that owner.
    pub(super) fn check_reserved_name(&self, name: &UserName, is_admin: bool) -> BrokerResult<()> {
        if !is_admin && self.token_verifier.as_ref().is_some_and(|it| it.is_mapped_owner(name)) {
            let message = "this name is reserved; ask an administrator to create the user";
            return Err(BrokerError::invalid("username", "reserved", message));
        }
        Ok(())
    }
}
