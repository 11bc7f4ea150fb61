//! Who may do what with a queue or a topic.

use super::parsers::{grantee, name};
use super::request::CliRequest;
use super::table::Column;
use clap::{Subcommand, ValueEnum};
use hyper::Method;
use serde::Serialize;
use serde_json::json;

const COLUMNS: &[Column] =
    &[("USER", "/username"), ("PERMISSIONS", "/permissions"), ("GRANTED BY", "/granted_by")];

/// What one may do.
#[derive(Clone, Copy, Debug, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub(super) enum Permission {
    /// Send into a queue
    Send,
    /// Receive from a queue, and settle
    Receive,
    /// Look at a queue's messages
    Browse,
    /// Publish on a topic
    Publish,
    /// Subscribe to a topic
    Subscribe,
    /// Change its settings
    Manage,
}

#[derive(Debug, Subcommand)]
pub(super) enum GrantCommand {
    /// Let somebody use it, with these rights and no others
    Grant {
        #[arg(value_parser = name)]
        name: String,
        /// A user, or '*' for every user
        #[arg(value_parser = grantee)]
        user: String,
        #[arg(value_name = "PERMISSION", required = true, value_delimiter = ',')]
        permissions: Vec<Permission>,
    },
    /// Take somebody's rights away
    Revoke {
        #[arg(value_parser = name)]
        name: String,
        /// A user, or '*' for what every user was granted
        #[arg(value_parser = grantee)]
        user: String,
    },
    /// List who may use it, beside its owner
    Grants {
        #[arg(value_parser = name)]
        name: String,
    },
}

impl GrantCommand {
    /// `kind`: `queues` or `topics`.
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
