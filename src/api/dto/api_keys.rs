//! Request and response types for API keys.

use super::grants::{Permission, sorted_permissions};
use super::objects::non_null_list;
use super::scalars::{Secret, Time};
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use super::{non_null, page};
use poem_openapi::Object;
use serde::{Deserialize, Serialize};
use tertulia_protocol::record::{self, ApiKey};

/// The number of distinct permissions.
const PERMISSION_COUNT: usize = record::Permission::ALL.len();

/// Parameters for creating an API key.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApiKeyRequest {
    /// A label for the key: 1 to 128 characters, with no control characters.
    pub name: String,
    /// The time at which the key expires. Default: the key never expires.
    #[serde(default, deserialize_with = "non_null")]
    pub expires_at: Option<Time>,
    /// Restricts the key to these permissions, which must be unique. A key never has more
    /// permissions than its owner. A scoped key cannot access the user, session, API key or
    /// administration endpoints, even with every scope. Creating queues, deleting queues and
    /// managing their grants require `manage`. Default: the key has the same access as its owner.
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

/// A newly created API key, including its secret.
#[derive(Debug, Object, Serialize)]
pub struct ApiKeyCreated {
    /// The unique id of the key.
    pub api_key_id: String,
    /// The label that the owner gave the key.
    pub name: String,
    /// The secret to send in the `Authorization: Bearer` header. It starts with `ttk_` and is
    /// returned only once.
    pub secret: Secret,
    /// The permissions that the key is restricted to. Omitted if the key has the same access as its
    /// owner.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scopes: Option<Vec<Permission>>,
    /// The time at which the key was created.
    pub created_at: Time,
    /// The time at which the key expires. Omitted if it never expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Time>,
}

impl ApiKeyCreated {
    /// Builds the response for a new key and its secret.
    #[must_use]
    pub fn new(secret: Secret, key: ApiKey) -> Self {
        let view = ApiKeyView::from(key);
        Self {
            api_key_id: view.api_key_id,
            name: view.name,
            secret,
            scopes: view.scopes,

            created_at: view.created_at,
            expires_at: view.expires_at,
        }
    }
}

/// An API key.
#[derive(Debug, Object, Serialize)]
pub struct ApiKeyView {
    /// The unique id of the key.
    pub api_key_id: String,
    /// The label that the owner gave the key.
    pub name: String,
    /// The permissions that the key is restricted to. Omitted if the key has the same access as its
    /// owner.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scopes: Option<Vec<Permission>>,
    /// The time at which the key was created.
    pub created_at: Time,
    /// The time at which the key expires. Omitted if it never expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Time>,
}

impl From<ApiKey> for ApiKeyView {
    fn from(key: ApiKey) -> Self {
        Self {
            api_key_id: key.id.to_string(),
            name: key.name,
            scopes: key.scopes.map(sorted_permissions),
            created_at: Time(key.created_ms),
            expires_at: key.expires_ms.map(Time),
        }
    }
}

page!(
    /// A page of API keys.
    ApiKeyPage of ApiKeyView
);
