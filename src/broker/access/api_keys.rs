//! API keys: credentials for programs, which live until they expire or are deleted.

use super::Access;
use super::rights::right_words;
use super::sessions::place;
use crate::{BrokerResult, Caller, Credential, Page, Refusal};
use std::collections::BTreeSet;
use std::sync::Arc;
use tertulia_base::ids::ApiKeyId;
use tertulia_base::limits::API_KEYS_PER_USER_MAX;
use tertulia_protocol::record::{ApiKey, Kind, Record, RecordKey, Right, Value};
use tertulia_security::{Token, TokenKind};

/// Characters of an API key's name, at most.
const NAME_CHARS_MAX: usize = 128;

impl Access {
    /// Makes an API key for the caller, that ends at wall time `expires_ms` if given, and gives no other
    /// rights than `scopes` if given. The token is its secret, which is shown only once.
    ///
    /// # Errors
    /// `Invalid`, `Quota`, `Overloaded`, `NotEnoughReplicas`.
    pub async fn create_api_key(
        &self,
        by: &Caller,
        name: &str,
        expires_ms: Option<u64>,
        scopes: Option<BTreeSet<Right>>,
    ) -> BrokerResult<(Token, ApiKey)> {
        let now_ms = self.clock.wall_ms();
        check_name(name)?;
        if scopes.as_ref().is_some_and(BTreeSet::is_empty) {
            let message = "a key without any right opens nothing; leave it out for all rights";
            return Err(Refusal::invalid("scopes", "length", message));
        }
        if expires_ms.is_some_and(|end| end <= now_ms) {
            let message = "a key ends in the future";
            return Err(Refusal::invalid("expires_at", "past", message));
        }
        self.check_not_outliving(by, expires_ms)?;
        // Read before the caller is judged again: a key must not outlive a password that has just changed.
        let epoch = self.enabled(by, |user| user.keys_epoch).filter(|_| self.is_current(by));
        let epoch = epoch.ok_or(Refusal::Unauthenticated)?;
        let is_good = |(_, record): &(RecordKey, Arc<Record>)| match &record.value {
            Value::ApiKey(it) => it.expires_ms.is_none_or(|end| end > now_ms) && it.epoch >= epoch,
            _ => false,
        };
        let (good, expired): (Vec<_>, Vec<_>) =
            self.catalog.api_keys_of(by.user).into_iter().partition(is_good);
        // Expired keys are kept for a day, unless there are too many.
        if expired.len() >= API_KEYS_PER_USER_MAX {
            self.records.free_all(expired.into_iter().map(|(key, _)| key).collect()).await?;
        }
        if good.len() >= API_KEYS_PER_USER_MAX {
            return Err(Refusal::Quota { what: "API keys", limit: API_KEYS_PER_USER_MAX });
        }
        let (token, hash) = self.keys.mint_token(TokenKind::ApiKey, &*self.rng);
        let api_key = ApiKey {
            id: ApiKeyId(hash),
            user: by.user,
            user_name: by.name.to_string(),
            name: name.to_owned(),
            created_ms: now_ms,
            expires_ms,
            scopes,
            epoch,
        };
        let key = RecordKey::new(Kind::ApiKey, hash);
        self.create(&key, Value::ApiKey(api_key.clone())).await?;
        let scopes =
            api_key.scopes.as_ref().map(|scopes| format!("scopes={}", right_words(scopes)));
        let (id, detail) = (api_key.id.to_string(), scopes.unwrap_or_default());
        by.note("create_api_key", ("api_key", &id), &detail);
        Ok((token, api_key))
    }

    /// Refuses a new key that would last longer than the key by which it is made.
    fn check_not_outliving(&self, by: &Caller, expires_ms: Option<u64>) -> BrokerResult<()> {
        let Credential::ApiKey { id, .. } = &by.credential else { return Ok(()) };
        let own = self.catalog.live(&RecordKey::new(Kind::ApiKey, id.0));
        match own.and_then(|record| record.api_key()?.expires_ms) {
            Some(end_ms) if expires_ms.is_none_or(|new_ms| new_ms > end_ms) => {
                let message = "a key that expires makes only keys that expire no later than itself";
                Err(Refusal::invalid("expires_at", "range", message))
            }
            _ => Ok(()),
        }
    }

    /// The caller's own API keys, the oldest first; ended ones are left out.
    ///
    /// # Errors
    /// `Invalid`.
    pub async fn list_api_keys(
        &self,
        by: &Caller,
        cursor: Option<&str>,
        limit: i32,
    ) -> BrokerResult<Page<ApiKey>> {
        let now_ms = self.clock.wall_ms();
        let records = self.catalog.api_keys_of(by.user);
        let api_keys = records.iter().filter_map(|(_, record)| record.api_key());
        let is_kept = |key: &&ApiKey| self.enabled(by, |user| user.keeps_key(key)) == Some(true);
        let living = api_keys.filter(|key| key.expires_ms.is_none_or(|end| end > now_ms));
        let living = living.filter(is_kept).cloned();
        let order = |key: &ApiKey| place(key.created_ms, &key.id.0);
        self.page_of_own(b"api-keys", by, cursor, limit, living.collect(), order)
    }

    /// Ends one of the caller's own API keys; no node accepts it once this returns.
    ///
    /// # Errors
    /// `ApiKeyNotFound` also for keys of other users; `Overloaded`, `NotEnoughReplicas`.
    pub async fn delete_api_key(&self, by: &Caller, id: &str) -> BrokerResult<()> {
        let id = ApiKeyId::parse(id).ok_or(Refusal::ApiKeyNotFound)?;
        let key = RecordKey::new(Kind::ApiKey, id.0);
        let record = self.records.find(&key, Refusal::ApiKeyNotFound).await?;
        if record.api_key().is_none_or(|key| key.user != by.user) {
            return Err(Refusal::ApiKeyNotFound);
        }
        self.records.revoke(&key).await?;
        by.note("delete_api_key", ("api_key", &id.to_string()), "");
        Ok(())
    }
}

fn check_name(name: &str) -> BrokerResult<()> {
    if !(1..=NAME_CHARS_MAX).contains(&name.chars().count()) {
        let message = format!("a key's name has 1 to {NAME_CHARS_MAX} characters");
        return Err(Refusal::invalid("name", "length", message));
    }
    if name.chars().any(char::is_control) {
        let message = "a key's name has no control characters";
        return Err(Refusal::invalid("name", "pattern", message));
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
    use tertulia_base::limits::SWEEP_LATE_MS;

    #[tokio::test]
    async fn a_key_is_its_user_until_it_is_deleted_or_expires() {
        let (broker, clock) = broker_and_clock();
        let ana = user(&broker, "ana").await;
        let (forever, first) = broker.access.create_api_key(&ana, "ci", None, None).await.unwrap();
        let end = clock.wall_ms() + 1_000;
        let (brief, second) =
            broker.access.create_api_key(&ana, "día 2", Some(end), None).await.unwrap();
        assert!(forever.as_str().starts_with("ttk_"));
        let caller = broker.access.authenticate_bearer(brief.as_str(), HERE).await.unwrap();
        assert_eq!((caller.user, caller.admin), (ana.user, true));
        let listed = broker.access.list_api_keys(&ana, None, 100).await.unwrap().items;
        assert_eq!(sorted(&listed), sorted(&[first.clone(), second]));
        clock.advance_ms(1_000);
        let refused = async |token: &Token| {
            broker.access.authenticate_bearer(token.as_str(), HERE).await.unwrap_err()
        };
        assert_eq!(refused(&brief).await, Refusal::Unauthenticated);
        let listed = broker.access.list_api_keys(&ana, None, 100).await.unwrap().items;
        assert_eq!(listed, std::slice::from_ref(&first));
        broker.access.authenticate_bearer(forever.as_str(), HERE).await.unwrap();
        broker.access.delete_api_key(&ana, &first.id.to_string()).await.unwrap();
        assert_eq!(refused(&forever).await, Refusal::Unauthenticated);
        let again = broker.access.delete_api_key(&ana, &first.id.to_string()).await;
        assert_eq!(again, Err(Refusal::ApiKeyNotFound));
        clock.advance_ms(SWEEP_LATE_MS);
        assert_eq!(broker.access.sweep().await, Ok(1));
    }

    fn sorted(keys: &[ApiKey]) -> Vec<ApiKey> {
        let mut keys = keys.to_vec();
        keys.sort_by_key(|key| key.id);
        keys
    }

    #[tokio::test]
    async fn a_key_of_others_is_not_found() {
        let broker = broker();
        let root = user(&broker, "root").await;
        let ana = user(&broker, "ana").await;
        let (_, key) = broker.access.create_api_key(&ana, "ci", None, None).await.unwrap();
        for id in [key.id.to_string(), "nonsense".into()] {
            let refused = broker.access.delete_api_key(&root, &id).await;
            assert_eq!(refused, Err(Refusal::ApiKeyNotFound));
        }
        assert!(broker.access.list_api_keys(&root, None, 100).await.unwrap().items.is_empty());
    }

    #[tokio::test]
    async fn what_a_key_may_be_called_and_when_it_may_end() {
        let (broker, clock) = broker_and_clock();
        let ana = user(&broker, "ana").await;
        let long = "é".repeat(129);
        for (name, end, field) in [
            ("", None, "name"),
            (long.as_str(), None, "name"),
            ("a\nb", None, "name"),
            ("ci", Some(clock.wall_ms()), "expires_at"),
        ] {
            let refused = broker.access.create_api_key(&ana, name, end, None).await.err().unwrap();
            assert_eq!(fault(&refused), field);
        }
        let none = broker.access.create_api_key(&ana, "ci", None, Some(BTreeSet::new())).await;
        assert_eq!(fault(&none.err().unwrap()), "scopes");
        let edge = "é".repeat(128);
        assert!(broker.access.create_api_key(&ana, &edge, None, None).await.is_ok());
    }

    #[tokio::test]
    async fn a_user_has_at_most_100_keys() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        for n in 0..API_KEYS_PER_USER_MAX {
            broker.access.create_api_key(&ana, &n.to_string(), None, None).await.unwrap();
        }
        let refused = broker.access.create_api_key(&ana, "more", None, None).await.err();
        assert_eq!(refused, Some(Refusal::Quota { what: "API keys", limit: 100 }));
        let first = broker.access.list_api_keys(&ana, None, 60).await.unwrap();
        let next = broker.access.list_api_keys(&ana, first.next.as_deref(), 60).await.unwrap();
        assert_eq!((first.items.len(), next.items.len(), next.next), (60, 40, None));
        assert!(next.items.iter().all(|key| !first.items.contains(key)));
    }

    #[tokio::test]
    async fn a_new_password_ends_keys_unless_they_are_kept_and_disabled_stops_them() {
        let broker = broker();
        let root = user(&broker, "root").await;
        let ana = user(&broker, "ana").await;
        let (token, _) = broker.access.create_api_key(&ana, "ci", None, None).await.unwrap();
        let patch = UserPatch { password: Some("another one".into()), ..UserPatch::default() };
        let keeping = UserPatch { keeps_api_keys: true, ..patch.clone() };
        broker.access.update_user(&root, "ana", keeping, None).await.unwrap();
        broker.access.authenticate_bearer(token.as_str(), HERE).await.unwrap();
        let disabled = |yes| UserPatch { disabled: Some(yes), ..UserPatch::default() };
        broker.access.update_user(&root, "ana", disabled(true), None).await.unwrap();
        let refused = broker.access.authenticate_bearer(token.as_str(), HERE).await.unwrap_err();
        assert_eq!(refused, Refusal::Unauthenticated);
        broker.access.update_user(&root, "ana", disabled(false), None).await.unwrap();
        let by_key = broker.access.authenticate_bearer(token.as_str(), HERE).await.unwrap();
        broker.access.update_user(&root, "ana", patch, None).await.unwrap();
        let refused = broker.access.authenticate_bearer(token.as_str(), HERE).await.unwrap_err();
        assert_eq!(refused, Refusal::Unauthenticated);
        for late in [&ana, &by_key] {
            let made = broker.access.create_api_key(late, "late", None, None).await;
            assert_eq!(made.err(), Some(Refusal::Unauthenticated));
        }
    }

    #[tokio::test]
    async fn a_key_that_expires_makes_no_key_that_outlives_it() {
        let (broker, clock) = broker_and_clock();
        let (ana, end) = (user(&broker, "ana").await, clock.wall_ms() + 1_000);
        let (token, _) = broker.access.create_api_key(&ana, "ci", Some(end), None).await.unwrap();
        let key = broker.access.authenticate_bearer(token.as_str(), HERE).await.unwrap();
        for later in [None, Some(end + 1)] {
            let refused = broker.access.create_api_key(&key, "more", later, None).await;
            assert_eq!(fault(&refused.err().unwrap()), "expires_at");
        }
        broker.access.create_api_key(&key, "more", Some(end), None).await.unwrap();
    }
}
