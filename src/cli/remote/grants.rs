//! The `grant`, `revoke` and `grants` subcommands of queues and topics.

use super::parsers::{grantee, name};
use super::request::CliRequest;
use super::table::Column;
use clap::{Subcommand, ValueEnum};
use hyper::Method;
use serde::Serialize;
use serde_json::json;

const COLUMNS: &[Column] =
    &[("USER", "/username"), ("PERMISSIONS", "/permissions"), ("GRANTED BY", "/granted_by")];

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

#[derive(Debug, Subcommand)]
pub(super) enum GrantCommand {
    /// Grant permissions to a user, replacing any existing grant
    Grant {
        #[arg(value_parser = name)]
        name: String,
        /// Username, or '*' for all users
        #[arg(value_parser = grantee)]
        user: String,
        #[arg(value_name = "PERMISSION", required = true, value_delimiter = ',')]
        permissions: Vec<Permission>,
    },
    /// Revoke a user's permissions
    Revoke {
        #[arg(value_parser = name)]
        name: String,
        /// Username, or '*' for the grant to all users
        #[arg(value_parser = grantee)]
        user: String,
    },
    /// List the permissions granted to users other than the owner
    Grants {
        #[arg(value_parser = name)]
        name: String,
    },
}

impl GrantCommand {
    /// Builds the request. `kind` is `queues` or `topics`.
    pub(super) fn into_request(self, kind: &str) -> CliRequest {
        match self {
            Self::Grant { name, user, permissions } => {
                let message = format!("permissions on {name} granted to {user}");
                let path = format!("/v1/{kind}/{name}/grants/{user}");
                CliRequest::with_message(Method::PUT, path, message)
                    .with_body(json!({ "permissions": permissions }))
            }
            Self::Revoke { name, user } => {
                let message = format!("permissions on {name} revoked from {user}");
                CliRequest::with_message(
                    Method::DELETE,
                    format!("/v1/{kind}/{name}/grants/{user}"),
                    message,
                )
            }
            Self::Grants { name } => {
                CliRequest::list(&format!("/v1/{kind}/{name}/grants"), COLUMNS)
            }
        }
    }
}
