//! API keys.

use super::grants::{Permission, sorted_permissions};
use super::objects::non_null_list;
use super::scalars::{Secret, Time};
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use super::{non_null, page};
use poem_openapi::Object;
use serde::{Deserialize, Serialize};
use tertulia_protocol::record::{self, ApiKey};

/// How many rights there are.
const PERMISSION_COUNT: usize = record::Permission::ALL.len();

/// A new API key.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApiKeyRequest {
    /// What you call it: 1 to 128 characters, no control characters.
    pub name: String,
    /// When it ends. Default: never.
    #[serde(default, deserialize_with = "non_null")]
    pub expires_at: Option<Time>,
    /// All that the key may do, of what you may do yourself; each right once. Such a key never
    /// reaches users, sessions, API keys and administration, even with all rights given. Creating
    /// and deleting queues and granting on them need `manage`. Default: the key is you.
    #[serde(default, deserialize_with = "non_null_list::<_, _, PERMISSION_COUNT>")]
    pub scopes: Option<Vec<Permission>>,
}

impl Validate for ApiKeyRequest {
    const BOUNDS: &'static [Bound] = &[
        bound("name", Constraint::Line(1, 128)),
        bound("scopes", Constraint::Distinct(1, PERMISSION_COUNT)),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("name", Some(&self.name));
        if let Some(scopes) = &self.scopes {
            violations.check_distinct::<Self>("scopes", scopes);
        }
    }
}

/// A new API key, with its secret.
#[derive(Debug, Object, Serialize)]
pub struct ApiKeyCreated {
    /// Names the key in lists.
    pub api_key_id: String,
    /// What its owner calls it.
    pub name: String,
    /// The secret to send as `Authorization: Bearer`; begins with `ttk_`. Shown once.
    pub secret: Secret,
    /// All that it may do, of what its owner may.
    pub scopes: Vec<Permission>,
    /// Whether it is limited to `scopes`; else it is its owner, in users and administration too.
    pub limited: bool,
    /// When it was made.
    pub created_at: Time,
    /// When it ends; absent: never.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Time>,
}

impl ApiKeyCreated {
    /// A key with its secret.
    #[must_use]
    pub fn new(secret: Secret, key: ApiKey) -> Self {
        let view = ApiKeyView::from(key);
        Self {
            api_key_id: view.api_key_id,
            name: view.name,
            secret,
            scopes: view.scopes,
            limited: view.limited,
            created_at: view.created_at,
            expires_at: view.expires_at,
        }
    }
}

/// An API key.
#[derive(Debug, Object, Serialize)]
pub struct ApiKeyView {
    /// Names the key.
    pub api_key_id: String,
    /// What its owner calls it.
    pub name: String,
    /// All that it may do, of what its owner may.
    pub scopes: Vec<Permission>,
    /// Whether it is limited to `scopes`; else it is its owner, in users and administration too.
    pub limited: bool,
    /// When it was made.
    pub created_at: Time,
    /// When it ends; absent: never.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Time>,
}

impl From<ApiKey> for ApiKeyView {
    fn from(key: ApiKey) -> Self {
        Self {
            api_key_id: key.id.to_string(),
            name: key.name,
            limited: key.scopes.is_some(),
            scopes: sorted_permissions(
                key.scopes.unwrap_or_else(|| record::Permission::ALL.into()),
            ),
            created_at: Time(key.created_ms),
            expires_at: key.expires_ms.map(Time),
        }
    }
}

page!(
    /// API keys.
    ApiKeyPage of ApiKeyView
);
