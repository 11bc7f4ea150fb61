//! The `grant`, `revoke` and `grants` subcommands of queues and topics.

use super::parsers::{self, grantee, pattern};
use super::request::CliRequest;
use super::table::Column;
use clap::{Args, Subcommand, ValueEnum};
use hyper::Method;
use serde::Serialize;
use serde_json::json;

const COLUMNS: &[Column] = &[
    ("USER", "/username"),
    ("PERMISSIONS", "/permissions"),
    ("GRANTED BY", "/granted_by"),
    ("PATTERN", "/pattern"),
];

/// A permission on a queue or topic.
#[derive(Clone, Copy, Debug, Serialize, ValueEnum)]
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

/// What a grant applies to.
#[derive(Debug, Args)]
pub(super) struct GrantTarget {
    /// A name, or a prefix such as 'orders.*', which covers both your queues and your topics
    #[arg(value_parser = pattern)]
    name: String,
    /// Treat NAME as a pattern over the queues and topics of this user
    #[arg(long, value_name = "USER", value_parser = parsers::name)]
    owner: Option<String>,
}

impl GrantTarget {
    /// Returns the path of `user`'s grant, and a description of what it applies to.
    fn resolve(self, kind: &str, user: &str) -> (String, String) {
        let Self { name, owner } = self;
        if owner.is_none() && !name.ends_with('*') {
            return (format!("/v1/{kind}/{name}/grants/{user}"), name);
        }
        let path = format!("/v1/users/{}/grants/{name}/{user}", owner.as_deref().unwrap_or("me"));
        let whose = owner.map_or_else(|| "your".to_owned(), |owner| format!("{owner}'s"));
        (path, format!("{whose} queues and topics that match {name}"))
    }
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
    /// Builds the request. `kind` is `queues` or `topics`.
    pub(super) fn into_request(self, kind: &str) -> CliRequest {
        match self {
            Self::Grant { target, user, permissions } => {
                let (path, objects) = target.resolve(kind, &user);
                let message = format!("permissions on {objects} granted to {user}");
                CliRequest::with_message(Method::PUT, path, message)
                    .with_body(json!({ "permissions": permissions }))
            }
            Self::Revoke { target, user } => {
                let (path, objects) = target.resolve(kind, &user);
                let message = format!("permissions on {objects} revoked from {user}");
                CliRequest::with_message(Method::DELETE, path, message)
            }
            Self::Grants { name: Some(name), .. } => {
                CliRequest::list(&format!("/v1/{kind}/{name}/grants"), COLUMNS)
            }
            Self::Grants { name: None, owner } => {
                let owner = owner.as_deref().unwrap_or("me");
                CliRequest::list(&format!("/v1/users/{owner}/grants"), COLUMNS)
            }
        }
    }
}
