//! Request and response types for permission grants.

use super::page;
use super::scalars::{Pattern, Time};
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use poem_openapi::{Enum, Object};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tertulia_broker::ListedGrant;
use tertulia_protocol::record::{self, Grant};

/// A permission on a queue or topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum Permission {
    /// Send messages to the queue.
    Send,
    /// Receive and settle messages from the queue.
    Receive,
    /// Inspect the queue's messages without leasing them.
    Browse,
    /// Publish messages to the topic.
    Publish,
    /// Create subscriptions to the topic.
    Subscribe,
    /// Change the settings of the queue or topic.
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

/// Returns the permissions in the order that the API documents, which differs from the stored
/// order.
pub fn sorted_permissions(permissions: BTreeSet<record::Permission>) -> Vec<Permission> {
    let sorted: BTreeSet<Permission> = permissions.into_iter().map(Permission::from).collect();
    sorted.into_iter().collect()
}

/// The part of a pattern grant that a request changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum)]
#[oai(rename_all = "snake_case")]
pub enum GrantKind {
    /// The permissions that apply to queues.
    Queue,
    /// The permissions that apply to topics.
    Topic,
}

impl From<GrantKind> for record::Kind {
    fn from(kind: GrantKind) -> Self {
        match kind {
            GrantKind::Queue => Self::Queue,
            GrantKind::Topic => Self::Topic,
        }
    }
}

/// The permissions to grant a user on a queue or topic. They replace the user's existing grant.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GrantRequest {
    /// The permissions, without duplicates. Queues support `send`, `receive`, `browse` and
    /// `manage`. Topics support `publish`, `subscribe` and `manage`. A pattern grant supports all
    /// of them.
    pub permissions: Vec<Permission>,
}

impl Validate for GrantRequest {
    const BOUNDS: &'static [Bound] =
        &[bound("permissions", Constraint::Distinct(1, record::Permission::ALL.len()))];

    fn validate(&self, violations: &mut Violations) {
        violations.check_distinct::<Self>("permissions", &self.permissions);
    }
}

/// The permissions granted to a user on a queue or topic.
#[derive(Debug, Object, Serialize)]
pub struct GrantView {
    /// The username of the grantee, or `*` for all users.
    pub username: String,
    /// The pattern, if this is a pattern grant. Omitted for a grant on a single queue or topic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pattern: Option<Pattern>,
    /// The granted permissions.
    pub permissions: Vec<Permission>,
    /// The user who made the grant.
    pub granted_by: String,
    /// The time at which the grant was made.
    pub granted_at: Time,
}

impl From<Grant> for GrantView {
    fn from(grant: Grant) -> Self {
        Self {
            username: grant.grantee_name,
            pattern: None,
            permissions: sorted_permissions(grant.permissions),
            granted_by: grant.granted_by,
            granted_at: Time(grant.granted_ms),
        }
    }
}

impl From<ListedGrant> for GrantView {
    fn from(listed: ListedGrant) -> Self {
        Self { pattern: listed.pattern.map(Pattern), ..Self::from(listed.grant) }
    }
}

page!(
    /// A page of grants, sorted by user.
    GrantPage of GrantView
);
