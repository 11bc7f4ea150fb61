//! What queues, topics and subscriptions have in common: how they are listed, and their settings.

use super::order::CliRequest;
use super::table::Column;
use super::words::{name, query, seconds};
use clap::Args;
use serde::Serialize;

/// Which queues or topics are listed.
#[derive(Debug, Args)]
pub(super) struct Listed {
    /// Only this user's; `me`: yours
    #[arg(long, value_name = "USER", value_parser = name)]
    owner: Option<String>,
    /// Only names that begin so
    #[arg(long, value_parser = name)]
    prefix: Option<String>,
}

impl Listed {
    /// `kind`: `queues` or `topics`.
    pub(super) fn order(&self, kind: &str, columns: &'static [Column]) -> CliRequest {
        let (owner, prefix) = (self.owner.as_deref(), self.prefix.as_deref());
        let said = [("include", Some("stats")), ("owner", owner), ("prefix", prefix)];
        CliRequest::list(&format!("/v1/{kind}{}", query(&said)), columns)
    }
}

/// What a queue or a topic keeps.
#[derive(Debug, Args, Serialize)]
pub(super) struct Keeping {
    /// How long a message that nobody settles is kept [default: 14d]
    #[arg(long = "retention", value_name = "TIME", value_parser = seconds)]
    retention_seconds: Option<i32>,
    /// How long the --key of a message is remembered [default: 10m]
    #[arg(long = "dedup", value_name = "TIME", value_parser = seconds)]
    dedup_seconds: Option<i32>,
    /// Bytes of one message [default: 1048576]
    #[arg(long, value_name = "BYTES")]
    max_message_bytes: Option<i32>,
    /// Bytes of all messages; 0: no limit [default: 0]
    #[arg(long, value_name = "BYTES")]
    max_bytes: Option<i64>,
}

/// How a queue or a subscription hands its messages out.
#[derive(Debug, Args, Serialize)]
pub(super) struct DeliveryFlags {
    /// How long a received message is its receiver's [default: 30s]
    #[arg(long = "lease", value_name = "TIME", value_parser = seconds)]
    lease_seconds: Option<i32>,
    /// Failures after which a message is dead; 0: never [default: 10]
    #[arg(long, value_name = "N")]
    max_failures: Option<i32>,
    /// The queue of yours that takes the dead ones; '' has them stay [default: they stay]
    #[arg(long, value_name = "QUEUE")]
    dead_letter: Option<String>,
    /// The pause after a first failure, twice as long after each next one [default: 1s]
    #[arg(long = "backoff-min", value_name = "TIME", value_parser = seconds)]
    backoff_min_seconds: Option<i32>,
    /// The longest such pause [default: 10m]
    #[arg(long = "backoff-max", value_name = "TIME", value_parser = seconds)]
    backoff_max_seconds: Option<i32>,
    /// For how long the broker renews the leases of messages on a stream [default: 30m]
    #[arg(long = "max-renewal", value_name = "TIME", value_parser = seconds)]
    max_renewal_seconds: Option<i32>,
    /// Messages under lease at once [default: 120000]
    #[arg(long, value_name = "N")]
    max_in_flight: Option<i32>,
    /// Nothing is delivered; --paused=false has it go on
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true")]
    paused: Option<bool>,
}
