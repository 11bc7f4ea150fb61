//! OIDC tokens, and the users that they stand for.
//!
//! A token's user is created on first use and has no password. Its name starts with `oidc.`, which
//! local users cannot register. Its role and mapped grants are never stored: they come from the
//! token of each request.

use crate::{BrokerError, BrokerResult, Caller, Credential};
use futures_util::future::BoxFuture;
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use tertulia_base::names::UserName;
use tertulia_protocol::record::PatternGrant;

/// The prefix of the name of every OIDC user.
const USERNAME_PREFIX: &str = "oidc.";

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

pub(super) const fn invalid_token(reason: &'static str) -> BrokerError {
    BrokerError::InvalidToken { reason }
}

impl TokenClaims {
    /// Returns the name for a new user. Characters that a name cannot contain become `_`.
    pub(super) fn new_user_name(&self) -> BrokerResult<UserName> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-');
        let name = self.username.replace(|c| !is_allowed(c), "_");
        UserName::parse(&format!("{USERNAME_PREFIX}{name}")).map_err(|_| {
            invalid_token("has a username of more than 123 characters; use a shorter claim")
        })
    }

    pub(super) fn subject_hash(&self) -> [u8; 32] {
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
