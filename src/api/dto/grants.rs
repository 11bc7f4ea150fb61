//! Grants.

use super::page;
use super::scalars::Time;
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use poem_openapi::{Enum, Object};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tertulia_protocol::record::{self, Grant};

/// Something that one may do with a queue or a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum Permission {
    /// Send into it.
    Send,
    /// Receive from it and settle.
    Receive,
    /// Look at its messages and take none.
    Browse,
    /// Publish on it (topics).
    Publish,
    /// Subscribe to it (topics).
    Subscribe,
    /// Change its settings.
    Manage,
}

impl From<record::Permission> for Permission {
    fn from(permission: record::Permission) -> Self {
        match permission {
            record::Permission::Send => Self::Send,
            record::Permission::Receive => Self::Receive,
            record::Permission::Manage => Self::Manage,
            record::Permission::Browse => Self::Browse,
            record::Permission::Publish => Self::Publish,
            record::Permission::Subscribe => Self::Subscribe,
        }
    }
}

impl From<Permission> for record::Permission {
    fn from(permission: Permission) -> Self {
        match permission {
            Permission::Send => Self::Send,
            Permission::Receive => Self::Receive,
            Permission::Manage => Self::Manage,
            Permission::Browse => Self::Browse,
            Permission::Publish => Self::Publish,
            Permission::Subscribe => Self::Subscribe,
        }
    }
}

/// Rights as answers list them: in the order of the document, whatever the order on disks.
#[must_use]
pub fn sorted_permissions(permissions: BTreeSet<record::Permission>) -> Vec<Permission> {
    let sorted: BTreeSet<Permission> = permissions.into_iter().map(Permission::from).collect();
    sorted.into_iter().collect()
}

/// What a user may do with a queue or a topic from now on; replaces what was granted before.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GrantRequest {
    /// The rights, each once. On a queue: `send`, `receive`, `browse`, `manage`; on a topic:
    /// `publish`, `subscribe`, `manage`.
    pub permissions: Vec<Permission>,
}

impl Validate for GrantRequest {
    const BOUNDS: &'static [Bound] = &[bound("permissions", Constraint::Distinct(1, 4))];

    fn validate(&self, violations: &mut Violations) {
        violations.check_distinct::<Self>("permissions", &self.permissions);
    }
}

/// What a user may do with a queue or a topic.
#[derive(Debug, Object, Serialize)]
pub struct GrantView {
    /// Who: a user's name, or `*` for every user.
    pub username: String,
    /// What.
    pub permissions: Vec<Permission>,
    /// Who granted it.
    pub granted_by: String,
    /// When.
    pub granted_at: Time,
}

impl From<Grant> for GrantView {
    fn from(grant: Grant) -> Self {
        Self {
            username: grant.grantee_name,
            permissions: sorted_permissions(grant.permissions),
            granted_by: grant.granted_by,
            granted_at: Time(grant.granted_ms),
        }
    }
}

page!(
    /// Grants, by user.
    GrantPage of GrantView
);
