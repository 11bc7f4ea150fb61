//! The `grant`, `revoke` and `grants` subcommands of queues and topics.

use super::broker::RemoteBroker;
use super::parsers::{self, grantee, pattern};
use super::request::{CliRequest, fetch_items};
use super::table::Column;
use crate::exit::CliError;
use clap::{Args, Subcommand, ValueEnum};
use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeSet;

const COLUMNS: &[Column] = &[
    ("USER", "/username"),
    ("PERMISSIONS", "/permissions"),
    ("GRANTED BY", "/granted_by"),
    ("PATTERN", "/pattern"),
];

/// A permission on a queue or topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub(super) enum Permission {
    /// Send messages to a queue
    Send,
    /// Receive and settle messages from a queue
    Receive,
    /// Browse the messages of a queue
    Browse,
    /// Publish to a topic
    Publish,
    /// Subscribe to a topic
    Subscribe,
    /// Change the settings
    Manage,
}

impl Permission {
    /// Returns whether the permission applies to a `kind`, which is `queue` or `topic`.
    fn applies_to(self, kind: &str) -> bool {
        match self {
            Self::Send | Self::Receive | Self::Browse => kind == "queue",
            Self::Publish | Self::Subscribe => kind == "topic",
            Self::Manage => true,
        }
    }
}

/// What a grant applies to.
#[derive(Debug, Args)]
pub(super) struct GrantTarget {
    /// A name, or a prefix such as 'orders.*', which covers only what you own
    #[arg(value_parser = pattern)]
    name: String,
    /// Treat NAME as a pattern over the queues and topics of this user
    #[arg(long, value_name = "USER", value_parser = parsers::name)]
    owner: Option<String>,
}

impl GrantTarget {
    /// Builds the request that sets `user`'s permissions, or revokes them if `permissions` is empty.
    async fn into_request(
        self,
        kind: &str,
        user: &str,
        permissions: BTreeSet<Permission>,
        broker: &mut RemoteBroker,
    ) -> Result<CliRequest, CliError> {
        let Self { name, owner } = self;
        let action = if permissions.is_empty() { "revoked from" } else { "granted to" };
        let mut warnings = Vec::new();
        let (path, objects) = if owner.is_none() && !name.ends_with('*') {
            if permissions.is_empty() {
                warnings = remaining_access(broker, kind, &name, user).await;
            }
            (format!("/v1/{kind}s/{name}/grants/{user}"), name)
        } else {
            let list = format!("/v1/users/{}/grants", owner.as_deref().unwrap_or("me"));
            let grants = fetch_items(broker, &list).await?;
            let grant = grants.iter().find(|it| it["pattern"] == name && it["username"] == user);
            let old: Option<BTreeSet<Permission>> =
                grant.and_then(|it| serde_json::from_value(it["permissions"].clone()).ok());
            if loses_manage(&old.unwrap_or_default(), &permissions, kind) {
                warnings.push(format!("{user} loses `manage` on both queues and topics"));
            }
            let whose = owner.map_or_else(|| "your".to_owned(), |owner| format!("{owner}'s"));
            (
                format!("{list}/{name}/{user}?kind={kind}"),
                format!("{whose} {kind}s that match {name}"),
            )
        };
        let message = format!("permissions on {objects} {action} {user}");
        let request = if permissions.is_empty() {
            CliRequest::with_message(Method::DELETE, path, message)
        } else {
            CliRequest::with_message(Method::PUT, path, message)
                .with_body(json!({ "permissions": permissions }))
        };
        Ok(request.with_warnings(warnings))
    }
}

/// Returns whether setting the permissions for `kind` to `new` takes `manage` out of a pattern
/// grant that continues to exist.
fn loses_manage(old: &BTreeSet<Permission>, new: &BTreeSet<Permission>, kind: &str) -> bool {
    let has_kind = old.iter().any(|it| *it != Permission::Manage && it.applies_to(kind));
    let has_other_kind = old.iter().any(|it| !it.applies_to(kind));
    let is_replaced = if new.is_empty() { has_other_kind } else { has_kind || !has_other_kind };
    is_replaced && old.contains(&Permission::Manage) && !new.contains(&Permission::Manage)
}

/// Returns a warning for each pattern grant that gives `user` access to a queue or topic. A failed
/// lookup is ignored, because it must not prevent a revocation.
async fn remaining_access(
    broker: &mut RemoteBroker,
    kind: &str,
    name: &str,
    user: &str,
) -> Vec<String> {
    let path = format!("/v1/{kind}s/{name}");
    let mut grants = fetch_items(broker, &format!("{path}/grants")).await.unwrap_or_default();
    grants.retain(|it| {
        it["pattern"].is_string() && (it["username"] == user || it["username"] == "*")
    });
    if grants.is_empty() {
        return Vec::new();
    }
    let (_, object) = broker.call_json(Method::GET, &path, None, true).await.unwrap_or_default();
    let mut warnings = Vec::new();
    for grant in &grants {
        let [pattern, grantee, grantor] = ["pattern", "username", "granted_by"]
            .map(|key| grant[key].as_str().unwrap_or_default());
        let owner = object["owner"].as_str().unwrap_or(grantor);
        warnings.push(format!(
            "{user} keeps access through the pattern grant {pattern}; to revoke it, run \
             `tertulia {kind} revoke '{pattern}' '{grantee}' --owner {owner}`"
        ));
    }
    warnings
}

#[derive(Debug, Subcommand)]
pub(super) enum GrantCommand {
    /// Grant permissions to a user, replacing any existing grant
    Grant {
        #[command(flatten)]
        target: GrantTarget,
        /// Username, or '*' for all users
        #[arg(value_parser = grantee)]
        user: String,
        #[arg(value_name = "PERMISSION", required = true, value_delimiter = ',')]
        permissions: Vec<Permission>,
    },
    /// Revoke a user's permissions
    Revoke {
        #[command(flatten)]
        target: GrantTarget,
        /// Username, or '*' for the grant to all users
        #[arg(value_parser = grantee)]
        user: String,
    },
    /// List the permissions granted to users other than the owner
    Grants {
        /// Without a name, list all your pattern grants
        #[arg(value_parser = parsers::name)]
        name: Option<String>,
        /// List the pattern grants of this user
        #[arg(long, value_name = "USER", value_parser = parsers::name, conflicts_with = "name")]
        owner: Option<String>,
    },
}

impl GrantCommand {
    /// Builds the request. `kind` is `queue` or `topic`.
    pub(super) async fn into_request(
        self,
        kind: &str,
        broker: &mut RemoteBroker,
    ) -> Result<CliRequest, CliError> {
        match self {
            Self::Grant { target, user, permissions } => {
                target.into_request(kind, &user, permissions.into_iter().collect(), broker).await
            }
            Self::Revoke { target, user } => {
                target.into_request(kind, &user, BTreeSet::new(), broker).await
            }
            Self::Grants { name: Some(name), .. } => {
                Ok(CliRequest::list(&format!("/v1/{kind}s/{name}/grants"), COLUMNS))
            }
            Self::Grants { name: None, owner } => {
                let owner = owner.as_deref().unwrap_or("me");
                Ok(CliRequest::list(&format!("/v1/users/{owner}/grants"), COLUMNS))
            }
        }
    }
}
