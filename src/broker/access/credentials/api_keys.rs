//! API keys: credentials for applications, valid until they expire or are deleted.

use super::Credentials;
use crate::access::permissions::format_permissions;
use crate::{BrokerError, BrokerResult, Caller, Credential};
use std::collections::BTreeSet;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::ids::{ApiKeyId, Generation};
use tertulia_base::limits::API_KEYS_PER_USER_MAX;
use tertulia_protocol::record::{
    ApiKey, ApiKeyInit, Kind, NameLimits, Permission, Record, RecordKey, Value,
};
use tertulia_security::{DataKey, Token, TokenKind};

/// The maximum length of an API key's name, in characters.
const NAME_CHARS_MAX: usize = 128;

impl Credentials {
    /// Creates an API key for the caller. If given, `expires_ms` is its wall-clock expiry time and
    /// `scopes` restricts its permissions. The returned token is the key's secret and is shown only
    /// once.
    #[boxed]
    pub async fn create_api_key(
        &self,
        caller: &Caller,
        name: &str,
        expires_ms: Option<u64>,
        scopes: Option<BTreeSet<Permission>>,
    ) -> BrokerResult<(Token, ApiKey)> {
        self.create_limited_api_key(caller, name, expires_ms, scopes, None, None).await
    }

    /// Like [`Self::create_api_key`], but `names`, if given, limits the key to those queues and
    /// topics, and `owner` to those of the user with that name.
    #[boxed]
    pub async fn create_limited_api_key(
        &self,
        caller: &Caller,
        name: &str,
        expires_ms: Option<u64>,
        scopes: Option<BTreeSet<Permission>>,
        names: Option<NameLimits>,
        owner: Option<&str>,
    ) -> BrokerResult<(Token, ApiKey)> {
        caller.reject_token("create API keys")?;

        let now_ms = self.ctx.clock.wall_ms();
        check_name(name)?;
        if scopes.as_ref().is_some_and(BTreeSet::is_empty) {
            let message = "API key scopes must not be empty; list at least one permission, or omit `scopes` for an unrestricted key";
            return Err(BrokerError::invalid("scopes", "length", message));
        }
        if expires_ms.is_some_and(|expiry_ms| expiry_ms <= now_ms) {
            let message = "API key expiry is in the past; set a future time or omit `expires_at`";
            return Err(BrokerError::invalid("expires_at", "in-the-past", message));
        }
        self.check_expiry_limit(caller, expires_ms)?;
        let owner = match owner {
            Some(name) => Some(self.ctx.access.find_owner(name).await?),
            None => None,
        };

        let _guard = self.ctx.access.lock_creations(caller).await;
        // Read the epoch before revalidating the caller, so that the key cannot survive a
        // concurrent password change.
        let epoch = self
            .ctx
            .access
            .with_caller(caller, |user| user.keys_epoch)
            .filter(|_| self.ctx.access.is_credential_valid(caller))
            .ok_or(BrokerError::Unauthenticated)?;

        let is_active = |(_, record): &(RecordKey, Arc<Record>)| match &record.value {
            Value::ApiKey(api_key) => {
                api_key.expires_ms.is_none_or(|expiry_ms| expiry_ms > now_ms)
                    && api_key.epoch >= epoch
            }
            _ => false,
        };
        let (active, expired): (Vec<_>, Vec<_>) =
            self.ctx.catalog.api_keys_of(caller.user).into_iter().partition(is_active);
        // Expired keys are normally kept for a day. Delete them early if there are too many.
        if expired.len() >= API_KEYS_PER_USER_MAX {
            let keys = expired.into_iter().map(|(key, _)| key).collect();
            crate::effects::untracked(self.ctx.records.free_all(keys)).await?;
        }
        if active.len() >= API_KEYS_PER_USER_MAX {
            return Err(BrokerError::QuotaExceeded {
                resource: "API keys",
                limit: API_KEYS_PER_USER_MAX,
            });
        }

        let (token, hash) = tertulia_security::generate_token(TokenKind::ApiKey, &*self.ctx.rng);
        let secret = DataKey::generate(&*self.ctx.rng);
        let api_key = ApiKey {
            owner,
            ..ApiKeyInit {
                id: ApiKeyId(hash),
                user: caller.user,
                user_name: caller.name.to_string(),
                name: name.to_owned(),
                created_ms: now_ms,
                expires_ms,
                scopes,
                epoch,
                names,
                signing_secret: self.ctx.keys.wrap(Generation(hash), &secret, &*self.ctx.rng),
            }
            .build()
        };

        let key = RecordKey::new(Kind::ApiKey, hash);
        let id = api_key.id.to_string();
        let detail = format_limits(&api_key);
        caller.audit("create_api_key", "api_key", &id, &detail);
        self.add_credential(&key, Value::ApiKey(api_key.clone())).await?;
        Ok((token, api_key))
    }

    /// Rejects a new key that would outlive the key used to create it.
    fn check_expiry_limit(&self, caller: &Caller, expires_ms: Option<u64>) -> BrokerResult<()> {
        let Credential::ApiKey { id, .. } = &caller.credential else { return Ok(()) };
        let caller_key = self.ctx.catalog.live(&RecordKey::new(Kind::ApiKey, id.0));
        match caller_key.and_then(|record| record.api_key()?.expires_ms) {
            Some(limit_ms) if expires_ms.is_none_or(|new_ms| new_ms > limit_ms) => {
                let message = "the new API key would outlive the key used to create it; set `expires_at` no later than that key's expiry";
                Err(BrokerError::invalid("expires_at", "range", message))
            }
            _ => Ok(()),
        }
    }
}

/// Formats a key's scopes, names and owner for the audit log.
fn format_limits(key: &ApiKey) -> String {
    let mut limits = Vec::new();
    limits.extend(key.scopes.iter().map(|scopes| format!("scopes={}", format_permissions(scopes))));
    if let Some(names) = &key.names {
        for (field, patterns) in [("queues", &names.queues), ("topics", &names.topics)] {
            let patterns: Vec<_> = patterns.iter().map(ToString::to_string).collect();
            limits.push(format!("{field}={}", patterns.join(",")));
        }
    }
    limits.extend(key.owner.iter().map(|it| format!("owner={}", it.name)));
    limits.join(" ")
}

fn check_name(name: &str) -> BrokerResult<()> {
    if !(1..=NAME_CHARS_MAX).contains(&name.chars().count()) {
        let message =
            format!("API key name is empty or too long; use 1 to {NAME_CHARS_MAX} characters");
        return Err(BrokerError::invalid("name", "length", message));
    }
    if name.chars().any(char::is_control) {
        let message = "API key name must not contain control characters; remove them";
        return Err(BrokerError::invalid("name", "pattern", message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::UserPatch;
    use crate::testing::*;
    use tertulia_base::clock::Clock as _;
    use tertulia_base::limits::CREDENTIAL_GC_DELAY_MS;

    #[tokio::test]
    async fn key_authenticates_until_deleted_or_expired() {
        let (broker, clock) = broker_and_clock();
        let ana = user(&broker, "ana").await;
        let (permanent_token, permanent_key) =
            broker.credentials.create_api_key(&ana, "ci", None, None).await.unwrap();
        let expiry_ms = clock.wall_ms() + 1_000;
        let (expiring_token, expiring_key) =
            broker.credentials.create_api_key(&ana, "día 2", Some(expiry_ms), None).await.unwrap();
        assert!(permanent_token.as_str().starts_with("ttk_"));
        let caller = broker
            .authenticator
            .authenticate_bearer(expiring_token.as_str(), CLIENT_IP)
            .await
            .unwrap();
        assert_eq!((caller.user, caller.is_admin), (ana.user, true));
        let listed = broker.credentials.list_api_keys(&ana, "me", None, 100).await.unwrap().items;
        assert_eq!(sorted(&listed), sorted(&[permanent_key.clone(), expiring_key]));
        clock.advance_ms(1_000);
        let auth_error = async |token: &Token| {
            broker.authenticator.authenticate_bearer(token.as_str(), CLIENT_IP).await.unwrap_err()
        };
        assert_eq!(auth_error(&expiring_token).await, BrokerError::Unauthenticated);
        let listed = broker.credentials.list_api_keys(&ana, "me", None, 100).await.unwrap().items;
        assert_eq!(listed, std::slice::from_ref(&permanent_key));
        broker
            .authenticator
            .authenticate_bearer(permanent_token.as_str(), CLIENT_IP)
            .await
            .unwrap();
        broker.credentials.delete_api_key(&ana, "me", &permanent_key.id.to_string()).await.unwrap();
        assert_eq!(auth_error(&permanent_token).await, BrokerError::Unauthenticated);
        let result =
            broker.credentials.delete_api_key(&ana, "me", &permanent_key.id.to_string()).await;
        assert_eq!(result, Err(BrokerError::ApiKeyNotFound));
        clock.advance_ms(CREDENTIAL_GC_DELAY_MS);
        assert_eq!(broker.credentials.sweep().await, Ok(1));
    }

    fn sorted(keys: &[ApiKey]) -> Vec<ApiKey> {
        let mut keys = keys.to_vec();
        keys.sort_by_key(|key| key.id);
        keys
    }

    #[tokio::test]
    async fn key_of_another_user_is_not_found() {
        let broker = broker();
        let root = user(&broker, "root").await;
        let ana = user(&broker, "ana").await;
        let (_, key) = broker.credentials.create_api_key(&ana, "ci", None, None).await.unwrap();
        for id in [key.id.to_string(), "nonsense".into()] {
            let result = broker.credentials.delete_api_key(&root, "me", &id).await;
            assert_eq!(result, Err(BrokerError::ApiKeyNotFound));
        }
        assert!(
            broker
                .credentials
                .list_api_keys(&root, "me", None, 100)
                .await
                .unwrap()
                .items
                .is_empty()
        );
    }

    #[tokio::test]
    async fn name_expiry_and_scopes_are_validated() {
        let (broker, clock) = broker_and_clock();
        let ana = user(&broker, "ana").await;
        let too_long = "é".repeat(129);
        for (name, expiry_ms, field) in [
            ("", None, "name"),
            (too_long.as_str(), None, "name"),
            ("a\nb", None, "name"),
            ("ci", Some(clock.wall_ms()), "expires_at"),
        ] {
            let error =
                broker.credentials.create_api_key(&ana, name, expiry_ms, None).await.err().unwrap();
            assert_eq!(invalid_field(&error), field);
        }
        let result =
            broker.credentials.create_api_key(&ana, "ci", None, Some(BTreeSet::new())).await;
        assert_eq!(invalid_field(&result.err().unwrap()), "scopes");
        let longest = "é".repeat(128);
        assert!(broker.credentials.create_api_key(&ana, &longest, None, None).await.is_ok());
    }

    #[tokio::test]
    async fn user_has_at_most_100_keys() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        for n in 0..API_KEYS_PER_USER_MAX {
            broker.credentials.create_api_key(&ana, &n.to_string(), None, None).await.unwrap();
        }
        let error = broker.credentials.create_api_key(&ana, "more", None, None).await.err();
        assert_eq!(error, Some(BrokerError::QuotaExceeded { resource: "API keys", limit: 100 }));
        let first = broker.credentials.list_api_keys(&ana, "me", None, 60).await.unwrap();
        let next =
            broker.credentials.list_api_keys(&ana, "me", first.next.as_deref(), 60).await.unwrap();
        assert_eq!((first.items.len(), next.items.len(), next.next), (60, 40, None));
        assert!(next.items.iter().all(|key| !first.items.contains(key)));
    }

    #[tokio::test]
    async fn password_change_revokes_keys_and_disabling_suspends_them() {
        let broker = broker();
        let root = user(&broker, "root").await;
        let ana = user(&broker, "ana").await;
        let (token, _) = broker.credentials.create_api_key(&ana, "ci", None, None).await.unwrap();
        let patch = UserPatch { password: Some("another one".into()), ..UserPatch::default() };
        let keep_keys = UserPatch { keep_api_keys: true, ..patch.clone() };
        broker.users.update_user(&root, "ana", keep_keys, None).await.unwrap();
        broker.authenticator.authenticate_bearer(token.as_str(), CLIENT_IP).await.unwrap();
        let disabled =
            |is_disabled| UserPatch { disabled: Some(is_disabled), ..UserPatch::default() };
        broker.users.update_user(&root, "ana", disabled(true), None).await.unwrap();
        let error =
            broker.authenticator.authenticate_bearer(token.as_str(), CLIENT_IP).await.unwrap_err();
        assert_eq!(error, BrokerError::Unauthenticated);
        broker.users.update_user(&root, "ana", disabled(false), None).await.unwrap();
        let key_caller =
            broker.authenticator.authenticate_bearer(token.as_str(), CLIENT_IP).await.unwrap();
        broker.users.update_user(&root, "ana", patch, None).await.unwrap();
        let error =
            broker.authenticator.authenticate_bearer(token.as_str(), CLIENT_IP).await.unwrap_err();
        assert_eq!(error, BrokerError::Unauthenticated);
        for stale_caller in [&ana, &key_caller] {
            let result = broker.credentials.create_api_key(stale_caller, "late", None, None).await;
            assert_eq!(result.err(), Some(BrokerError::Unauthenticated));
        }
    }

    #[tokio::test]
    async fn expiring_key_cannot_create_longer_lived_key() {
        let (broker, clock) = broker_and_clock();
        let ana = user(&broker, "ana").await;
        let expiry_ms = clock.wall_ms() + 1_000;
        let (token, _) =
            broker.credentials.create_api_key(&ana, "ci", Some(expiry_ms), None).await.unwrap();
        let key_caller =
            broker.authenticator.authenticate_bearer(token.as_str(), CLIENT_IP).await.unwrap();
        for later_ms in [None, Some(expiry_ms + 1)] {
            let result =
                broker.credentials.create_api_key(&key_caller, "more", later_ms, None).await;
            assert_eq!(invalid_field(&result.err().unwrap()), "expires_at");
        }
        broker
            .credentials
            .create_api_key(&key_caller, "more", Some(expiry_ms), None)
            .await
            .unwrap();
    }
}
