//! Request and response types for API keys.

use super::grants::{Permission, sorted_permissions};
use super::objects::non_null_list;
use super::scalars::{Pattern, Secret, Time};
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use super::{non_null, page};
use poem_openapi::Object;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tertulia_base::limits::PATTERNS_PER_API_KEY_MAX;
use tertulia_base::names::NamePattern;
use tertulia_protocol::record::{self, ApiKey, NameLimits};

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
    /// Limits the key to these queues: 1 to 32 unique names or prefixes, such as `orders.*`. If
    /// `queues` or `topics` is present, the key cannot use or see any queue or topic that is not
    /// listed, and has the restrictions of a scoped key. Default: no limit by name.
    #[serde(default, deserialize_with = "non_null_list::<_, _, PATTERNS_PER_API_KEY_MAX>")]
    pub queues: Option<Vec<Pattern>>,
    /// Limits the key to these topics and their subscriptions, like `queues`.
    #[serde(default, deserialize_with = "non_null_list::<_, _, PATTERNS_PER_API_KEY_MAX>")]
    pub topics: Option<Vec<Pattern>>,
}

impl ApiKeyRequest {
    /// Returns the names that the key is limited to, or `None` if neither list is present.
    pub fn name_limits(&self) -> Option<NameLimits> {
        let to_set = |list: &Option<Vec<Pattern>>| -> BTreeSet<NamePattern> {
            list.iter().flatten().map(|pattern| pattern.0.clone()).collect()
        };
        let limits = NameLimits { queues: to_set(&self.queues), topics: to_set(&self.topics) };
        (self.queues.is_some() || self.topics.is_some()).then_some(limits)
    }
}

impl Validate for ApiKeyRequest {
    const BOUNDS: &'static [Bound] = &[
        bound("name", Constraint::Line(1, 128)),
        bound("scopes", Constraint::Distinct(1, PERMISSION_COUNT)),
        bound("queues", Constraint::Distinct(1, PATTERNS_PER_API_KEY_MAX)),
        bound("topics", Constraint::Distinct(1, PATTERNS_PER_API_KEY_MAX)),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("name", Some(&self.name));
        if let Some(scopes) = &self.scopes {
            violations.check_distinct::<Self>("scopes", scopes);
        }
        for (field, patterns) in [("queues", &self.queues), ("topics", &self.topics)] {
            if let Some(patterns) = patterns {
                violations.check_distinct::<Self>(field, patterns);
            }
        }
    }
}

/// A newly created API key, including its secrets.
#[derive(Debug, Object, Serialize)]
pub struct ApiKeyCreated {
    /// The unique id of the key.
    pub api_key_id: String,
    /// The label that the owner gave the key.
    pub name: String,
    /// The secret to send in the `Authorization: Bearer` header. It starts with `ttk_` and is
    /// returned only once.
    pub secret: Secret,
    /// The access key id for the SQS API: `TK` and 32 hexadecimal digits. It is not a secret.
    pub access_key_id: String,
    /// The secret access key for the SQS API: 40 letters and digits. It is returned only once.
    pub secret_access_key: Secret,
    /// The permissions that the key is restricted to. Omitted if the key has the same access as its
    /// owner.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scopes: Option<Vec<Permission>>,
    /// The queues that the key is limited to. Omitted if it lists none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queues: Option<Vec<Pattern>>,
    /// The topics that the key is limited to. Omitted if it lists none. A key without `queues` and
    /// `topics` is not limited by name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topics: Option<Vec<Pattern>>,
    /// The time at which the key was created.
    pub created_at: Time,
    /// The time at which the key expires. Omitted if it never expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Time>,
}

impl ApiKeyCreated {
    /// Builds the response for a new key and its secrets.
    pub fn new(secret: Secret, secret_access_key: Secret, key: ApiKey) -> Self {
        let view = ApiKeyView::from(key);
        Self {
            api_key_id: view.api_key_id,
            name: view.name,
            secret,
            access_key_id: view.access_key_id,
            secret_access_key,
            scopes: view.scopes,
            queues: view.queues,
            topics: view.topics,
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
    /// The access key id for the SQS API: `TK` and 32 hexadecimal digits. It is not a secret.
    pub access_key_id: String,
    /// The label that the owner gave the key.
    pub name: String,
    /// The permissions that the key is restricted to. Omitted if the key has the same access as its
    /// owner.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scopes: Option<Vec<Permission>>,
    /// The queues that the key is limited to. Omitted if it lists none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queues: Option<Vec<Pattern>>,
    /// The topics that the key is limited to. Omitted if it lists none. A key without `queues` and
    /// `topics` is not limited by name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topics: Option<Vec<Pattern>>,
    /// The time at which the key was created.
    pub created_at: Time,
    /// The time at which the key expires. Omitted if it never expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Time>,
}

impl From<ApiKey> for ApiKeyView {
    fn from(key: ApiKey) -> Self {
        let names = key.names.unwrap_or_default();
        let to_list = |patterns: BTreeSet<NamePattern>| -> Option<Vec<Pattern>> {
            (!patterns.is_empty()).then(|| patterns.into_iter().map(Pattern).collect())
        };
        Self {
            api_key_id: key.id.to_string(),
            access_key_id: key.id.to_access_key_id(),
            name: key.name,
            scopes: key.scopes.map(sorted_permissions),
            queues: to_list(names.queues),
            topics: to_list(names.topics),
            created_at: Time(key.created_ms),
            expires_at: key.expires_ms.map(Time),
        }
    }
}

page!(
    /// A page of API keys.
    ApiKeyPage of ApiKeyView
);
