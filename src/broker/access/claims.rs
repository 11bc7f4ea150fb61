//! Names the credentials that were not accepted, for the audit log.

use super::Access;
use crate::{BrokerError, Credential, RequestOrigin};
use tertulia_base::ids::{ApiKeyId, SessionId};
use tertulia_base::names::UserName;
use tertulia_protocol::record::{Kind, RecordKey};
use tertulia_security::TokenKind;

impl Access {
    /// Notes an attempt to use a password. The name is logged only if such a user exists, because
    /// otherwise it may be a password that was typed into the wrong field.
    pub fn audit_password_attempt(&self, name: &str, origin: &RequestOrigin) {
        let user = UserName::parse(name).ok().filter(|name| self.catalog.user(name).is_some());
        origin.audit.set_claim(user.as_ref().map(UserName::as_str), "password".to_owned());
    }

    /// Notes a bearer token that was not accepted. The public id is derived from the token, so it
    /// is known even after the session or API key has been deleted.
    pub fn audit_rejected_token(&self, token: &str, error: &BrokerError, origin: &RequestOrigin) {
        let (key, credential) = match tertulia_security::token_hash(token) {
            Some((TokenKind::Session, hash)) => {
                (Some(RecordKey::new(Kind::Session, hash)), format!("session/{}", SessionId(hash)))
            }
            Some((TokenKind::ApiKey, hash)) => {
                (Some(RecordKey::new(Kind::ApiKey, hash)), format!("api_key/{}", ApiKeyId(hash)))
            }
            None => match self.token_verifier.as_ref().and_then(|it| it.cached(token)) {
                // A genuine OIDC token that has expired, for example.
                Some(claims) => (None, Credential::Token { claims }.audit_id()),
                None => (None, "bearer".to_owned()),
            },
        };
        let record = key.and_then(|key| self.catalog.live(&key));
        let user = record.as_ref().and_then(|record| {
            let session_user = record.session().map(|it| it.user_name.as_str());
            session_user.or(record.api_key().map(|it| it.user_name.as_str()))
        });
        origin.audit.set_claim(user, credential);
        origin.audit.deny_for(error);
    }
}
