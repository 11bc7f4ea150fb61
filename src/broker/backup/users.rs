//! Converts the definitions of users, pattern grants and API keys to records.

use super::import::{Definition, Import, NO_USER, invalid, quota_change};
use super::objects::{check_range, parse_api_key_id, parse_permissions};
use crate::BrokerResult;
use crate::access::oidc::{SUBJECT_HASH_BYTES, is_oidc_username};
use crate::access::user_record::{NO_PASSWORD, parse_user_name, user_key};
use crate::error::CHANGED_CONCURRENTLY;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use std::collections::BTreeMap;
use tertulia_base::ids::{ApiKeyId, Generation, UserId};
use tertulia_base::limits;
use tertulia_base::names::NamePattern;
use tertulia_protocol::backup::definitions as exported;
use tertulia_protocol::backup::messages::{check_times, parse_hex};
use tertulia_protocol::record::{
    ApiKey, ApiKeyInit, Kind, NameLimits, Permission, RecordKey, User, Value,
};
use tertulia_security::DataKey;
use zeroize::Zeroizing;

/// The maximum length of an API key's name, in characters.
const TEXT_CHARS_MAX: usize = 256;

/// Returns whether `text` is a scrypt hash in PHC format whose cost a login accepts: at most 512 MiB
/// and four passes.
fn is_usable_hash(text: &str) -> bool {
    let check = || {
        let (cost_log2, rest) = text.strip_prefix("$scrypt$ln=")?.split_once(",r=")?;
        let (block_size, rest) = rest.split_once(",p=")?;
        let (passes, rest) = rest.split_once('$')?;
        let (salt, hash) = rest.split_once('$')?;
        let number = |it: &str| it.parse::<u32>().ok().filter(|_| !it.starts_with(['0', '+']));
        let length = |it: &str| STANDARD_NO_PAD.decode(it).ok().map(|bytes| bytes.len());
        let blocks = 1u64.checked_shl(number(cost_log2)?)?;
        let memory = blocks.checked_mul(128 * u64::from(number(block_size)?))?;
        let is_complete = (8..=48).contains(&length(salt)?) && (10..=64).contains(&length(hash)?);
        Some(is_complete && memory <= 512 << 20 && number(passes)? <= 4)
    };
    check() == Some(true)
}

impl Definition for exported::User {
    fn label(&self) -> (&'static str, String) {
        ("user", self.name.clone())
    }

    fn key(&self, _: &Import<'_>) -> BrokerResult<RecordKey> {
        Ok(user_key(&parse_user_name(&self.name)?))
    }

    /// An existing user keeps its credentials, and is updated in a later step.
    fn value(
        &self,
        import: &Import<'_>,
        _: Generation,
        current: Option<&Value>,
    ) -> BrokerResult<Value> {
        for quota in quota_change(self).0.into_iter().flatten() {
            check_range("a quota", quota, 0..=limits::QUOTA_MAX as u64)?;
        }
        let is_oidc = is_oidc_username(&self.name);
        let is_admin = self.admin == Some(true);
        if is_oidc && (is_admin || self.password_hash.is_some()) {
            return Err(invalid("an OIDC user has no password, and its role comes from its token"));
        }
        if self.password_hash.as_deref().is_some_and(|it| it != NO_PASSWORD && !is_usable_hash(it))
        {
            return Err(invalid(
                "`password_hash` is not a usable scrypt hash; copy it from an export, or omit it",
            ));
        }
        // This also ensures that an administrator who can log in remains.
        let loses_access = self.admin == Some(false) || self.disabled == Some(true);
        if loses_access && self.name == import.caller.name.as_str() {
            return Err(invalid(
                "an import cannot demote or disable the user who runs it; run it as another \
                 administrator",
            ));
        }
        if let Some(current) = current {
            return Ok(current.clone());
        }
        let mut user = User::new(UserId::random(&*import.backups.rng), import.now_ms);
        user.is_creation_denied = self.can_create == Some(false);
        if is_oidc {
            let subject = self.oidc_subject.as_deref().unwrap_or_default();
            let subject =
                parse_hex::<SUBJECT_HASH_BYTES>("oidc_subject", subject).map_err(invalid)?;
            if let Some((other, _)) = import.backups.catalog.user_by_id_prefix(&subject) {
                return Err(invalid(format!(
                    "user `{other}` has the same subject; delete that user"
                )));
            }
            user.id.0[..SUBJECT_HASH_BYTES].copy_from_slice(&subject);
        } else {
            self.password_hash.as_deref().unwrap_or(NO_PASSWORD).clone_into(&mut user.password);
            user.password_version = 1;
        }
        // A backup specifies all quotas, so a restore gets none of the defaults.
        let quotas = quota_change(self).apply_to(import.backups.default_quotas);
        Ok(Value::User(User {
            admin: is_admin,
            disabled: self.disabled == Some(true),
            quotas,
            ..user
        }))
    }
}

impl Definition for exported::PatternGrant {
    fn label(&self) -> (&'static str, String) {
        ("pattern_grant", format!("{}/{}", self.owner, self.grantee))
    }

    fn key(&self, import: &Import<'_>) -> BrokerResult<RecordKey> {
        import.user_id(&self.owner).map(|_| RecordKey::new(Kind::User, self.owner.as_str()))
    }

    fn value(
        &self,
        import: &Import<'_>,
        _: Generation,
        current: Option<&Value>,
    ) -> BrokerResult<Value> {
        let mut owner = match current {
            Some(Value::User(user)) => user.clone(),
            _ if import.user_id(&self.owner)? == NO_USER => User::new(NO_USER, import.now_ms),
            _ => return Err(CHANGED_CONCURRENTLY),
        };
        let pattern = NamePattern::parse(&self.pattern).map_err(|it| invalid(it.to_string()))?;
        let permissions = parse_permissions(&self.permissions, &Permission::ALL)?;
        let grants = owner.pattern_grants.entry(import.grantee(&self.grantee)?).or_default();
        import.set_grant(grants, pattern, &self.grantee, permissions);
        let count: usize = owner.pattern_grants.values().map(BTreeMap::len).sum();
        let counts = 0..=limits::PATTERN_GRANTS_PER_USER_MAX as u64;
        check_range("the number of the owner's pattern grants", count, counts)?;
        Ok(Value::User(owner))
    }
}

impl Definition for exported::ApiKey {
    fn label(&self) -> (&'static str, String) {
        ("api_key", self.id.clone())
    }

    fn key(&self, _: &Import<'_>) -> BrokerResult<RecordKey> {
        Ok(RecordKey::new(Kind::ApiKey, parse_api_key_id(&self.id)?.0))
    }

    fn generation(&self) -> Option<Generation> {
        ApiKeyId::parse(&self.id).map(|id| Generation(id.0))
    }

    /// An API key never changes.
    fn value(
        &self,
        import: &Import<'_>,
        id: Generation,
        current: Option<&Value>,
    ) -> BrokerResult<Value> {
        if let Some(current) = current {
            return Ok(current.clone());
        }
        let backups = import.backups;
        let user = import.user_id(&self.user)?;
        let epoch =
            backups.catalog.user_by_id(user).and_then(|(_, it)| Some(it.user()?.keys_epoch));
        check_range("the length of `name`", self.name.chars().count(), 1..=TEXT_CHARS_MAX as u64)?;
        check_times([Some(self.created_at_ms), self.expires_at_ms]).map_err(invalid)?;
        let secret = parse_hex("signing_secret", &self.signing_secret).map_err(invalid)?;
        let secret = DataKey::from_bytes(Zeroizing::new(secret));
        let to_scopes = |names| parse_permissions(names, &Permission::ALL);
        let to_limits = |exported::NameLimits { queues, topics }| NameLimits { queues, topics };
        let owner = self.owner.as_deref().map(|name| import.owner_ref(name)).transpose()?;
        Ok(Value::ApiKey(ApiKey {
            owner,
            ..ApiKeyInit {
                id: ApiKeyId(id.0),
                user,
                user_name: self.user.clone(),
                name: self.name.clone(),
                created_ms: self.created_at_ms,
                expires_ms: self.expires_at_ms,
                scopes: self.scopes.as_ref().map(to_scopes).transpose()?,
                epoch: epoch.unwrap_or(0),
                names: self.names.clone().map(to_limits),
                signing_secret: backups.keys.wrap(id, &secret, &*backups.rng),
            }
            .build()
        }))
    }
}
