//! `tertulia api-key`: manages API keys.

use super::access::{AccessFlags, Output};
use super::broker::RemoteBroker;
use super::grants::Permission;
use super::parsers::{pattern, seconds};
use super::request::CliRequest;
use super::sessions::{HolderFlag, RevokeFlags};
use super::table::Column;
use crate::exit::CliError;
use crate::process::print;
use crate::suggest::{quote, quote_path};
use clap::Subcommand;
use serde_json::{Value, json};
use std::path::Path;
use tertulia_base::clock::{Clock as _, SystemClock};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

const COLUMNS: &[Column] = &[
    ("ID", "/api_key_id"),
    ("NAME", "/name"),
    ("RESTRICTED TO", "/scopes"),
    ("QUEUES", "/queues"),
    ("TOPICS", "/topics"),
    ("CREATED", "/created_at"),
    ("EXPIRES", "/expires_at"),
];
const FIELDS: &[&str] =
    &["api_key_id", "name", "scopes", "queues", "topics", "expires_at", "secret"];

#[derive(Debug, Subcommand)]
pub(super) enum ApiKeyCommand {
    /// Create an API key and print its secret and its SQS credentials, which are shown only once
    #[command(after_help = "Examples:\n  tertulia api-key create checkout --scope send\n  \
                            tertulia api-key create worker --scope receive --queue 'orders.*'\n  \
                            tertulia api-key create checkout -o json | jq -r .secret >checkout.key\n  \
                            tertulia api-key create celery | grep ^export >sqs.env")]
    Create {
        /// Name of the key
        name: String,
        /// Restrict the key to a subset of your permissions; can be repeated [default:
        /// unrestricted]
        #[arg(long = "scope", value_name = "PERMISSION", value_delimiter = ',')]
        scopes: Vec<Permission>,
        /// Limit the key to a queue, or to a prefix such as 'orders.*'; can be repeated. With
        /// --queue or --topic, everything that is not listed is denied
        #[arg(long = "queue", value_name = "PATTERN", value_delimiter = ',', value_parser = pattern)]
        queues: Vec<String>,
        /// Limit the key to a topic and its subscriptions, or to a prefix; can be repeated
        #[arg(long = "topic", value_name = "PATTERN", value_delimiter = ',', value_parser = pattern)]
        topics: Vec<String>,
        /// Time until the key expires [default: never]
        #[arg(long, value_name = "DURATION", value_parser = seconds)]
        expires_in: Option<i32>,
    },
    /// List API keys
    List(HolderFlag),
    /// Delete one API key or all of them
    #[command(after_help = "Examples:\n  tertulia api-key delete --user bob --all")]
    Delete(RevokeFlags),
}

impl ApiKeyCommand {
    pub(super) async fn run(self, flags: &AccessFlags) -> Result<(), CliError> {
        let mut broker = RemoteBroker::new(flags.resolve()?, flags.output)?;
        let prints_snippet = matches!(self, Self::Create { .. }) && broker.output == Output::Table;
        let response = self.into_request()?.execute(&mut broker).await?;
        if prints_snippet {
            let ca = broker.access().ca.as_deref().filter(|_| !broker.endpoint().is_plain_http());
            let ca_path = ca.map(|pem| flags.ca_path(pem));
            print(sqs_snippet(&broker.endpoint().to_string(), &response, ca_path.as_deref()))?;
        }
        Ok(())
    }

    fn into_request(self) -> anyhow::Result<CliRequest> {
        Ok(match self {
            Self::Create { name, scopes, queues, topics, expires_in } => {
                let mut body = json!({ "name": name });
                if !scopes.is_empty() {
                    body["scopes"] = json!(scopes);
                }
                for (field, patterns) in [("queues", queues), ("topics", topics)] {
                    if !patterns.is_empty() {
                        body[field] = json!(patterns);
                    }
                }
                if let Some(seconds) = expires_in {
                    body["expires_at"] = json!(timestamp_after(seconds)?);
                }
                CliRequest::post("/v1/api-keys", FIELDS, body)
            }
            Self::List(holder) => CliRequest::list(&holder.path("api-keys"), COLUMNS),
            Self::Delete(flags) => flags.into_request("api-keys", "API key", "deleted"),
        })
    }
}

/// Returns the shell commands that point the AWS SDKs at the broker, with a new key's credentials.
fn sqs_snippet(endpoint: &str, key: &Value, ca_path: Option<&Path>) -> String {
    let field = |name: &str| quote(key[name].as_str().unwrap_or_default());
    let mut variables = vec![
        ("AWS_ENDPOINT_URL_SQS", quote(endpoint)),
        ("AWS_REGION", "us-east-1".to_owned()),
        ("AWS_DEFAULT_REGION", "us-east-1".to_owned()),
        ("AWS_ACCESS_KEY_ID", field("access_key_id")),
        ("AWS_SECRET_ACCESS_KEY", field("secret_access_key")),
    ];
    if let Some(path) = ca_path {
        variables.extend(["AWS_CA_BUNDLE", "NODE_EXTRA_CA_CERTS"].map(|it| (it, quote_path(path))));
    }
    let lines: Vec<_> =
        variables.iter().map(|(name, value)| format!("export {name}={value}\n")).collect();
    format!("\n# For programs that use the Amazon SQS API:\n{}", lines.concat())
}

/// Returns the RFC 3339 timestamp that is `seconds` from now.
fn timestamp_after(seconds: i32) -> anyhow::Result<String> {
    let now = i64::try_from(SystemClock.wall_ms() / 1_000)?;
    Ok(OffsetDateTime::from_unix_timestamp(now + i64::from(seconds))?.format(&Rfc3339)?)
}
