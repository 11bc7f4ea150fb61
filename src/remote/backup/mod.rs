//! `tertulia backup` and `tertulia definitions`.

mod catalog;
mod create;
mod definitions;
mod file;
mod restore;

pub(super) use definitions::DefinitionsCommand;

use super::access::{AccessFlags, Output};
use super::broker::{RemoteBroker, RequestError};
use crate::env::PASSPHRASE_VARIABLE;
use crate::exit::CliError;
use crate::process::{print, print_stderr};
use crate::secrets::{prompt_secret, secret_from_file_or_env};
use anyhow::{Context as _, ensure};
use bytes::Bytes;
use clap::{Args, Subcommand};
use hyper::Method;
use serde::Serialize;
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;
use tertulia_base::rng::{Rng, SystemRng};
use tertulia_client::Call;
use zeroize::Zeroizing;

/// The number of requests for messages that are in flight at a time.
const CONCURRENCY: usize = 4;
/// How often a request is sent while the cluster is overloaded or has no majority.
const ATTEMPTS_MAX: u32 = 20;
const PASSPHRASE_CHARS_MIN: usize = 12;

#[derive(Debug, Subcommand)]
pub(super) enum BackupCommand {
    /// Write an encrypted backup of a running cluster
    Create(BackupFlags),
    /// Check that a backup is complete and intact, without a cluster
    Verify(BackupFlags),
    /// Restore a backup into a cluster that has no queues or topics
    Restore(BackupFlags),
}

#[derive(Debug, Args)]
pub(super) struct BackupFlags {
    /// The backup file
    file: PathBuf,
    /// Read the passphrase from a file, or from standard input for `-` [env: TERTULIA_PASSPHRASE,
    /// the passphrase itself] [default: prompt]
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
}

impl BackupFlags {
    fn passphrase(&self, is_new: bool) -> anyhow::Result<Zeroizing<String>> {
        let prompt = |text| prompt_secret("passphrase", text, "--passphrase-file");
        let given = secret_from_file_or_env(self.passphrase_file.as_deref(), PASSPHRASE_VARIABLE)?;
        let needs_confirmation = is_new && given.is_none();
        let passphrase = given.map_or_else(|| prompt("Passphrase: "), Ok)?;
        ensure!(
            !is_new || passphrase.chars().count() >= PASSPHRASE_CHARS_MIN,
            "the passphrase is too short; use at least {PASSPHRASE_CHARS_MIN} characters"
        );
        ensure!(
            !needs_confirmation || passphrase == prompt("Confirm passphrase: ")?,
            "the passphrases do not match; nothing was written"
        );
        Ok(passphrase)
    }
}

impl BackupCommand {
    pub(super) async fn run(self, access: &AccessFlags) -> Result<(), CliError> {
        let broker = || RemoteBroker::new(access.resolve()?, access.output);
        let (report, text) = match self {
            Self::Create(flags) => {
                let mut broker = broker()?;
                let (summary, warnings) =
                    create::create(&mut broker, &flags.file, &flags.passphrase(true)?).await?;
                for warning in &warnings {
                    print_stderr(&format!("warning: {warning}"));
                }
                let mut report = summary.to_json();
                report["warnings"] = warnings.into_iter().collect();
                (report, format!("wrote {}: {summary}\n", flags.file.display()))
            }
            Self::Verify(flags) => {
                let summary = file::verify(&flags.file, &flags.passphrase(false)?)?;
                (summary.to_json(), format!("{} is intact: {summary}\n", flags.file.display()))
            }
            Self::Restore(flags) => {
                restore::restore(&mut broker()?, &flags.file, &flags.passphrase(false)?).await?
            }
        };
        print(if access.output == Output::Json { format!("{report}\n") } else { text })
    }
}

/// Sends a request that is safe to repeat, and waits out failovers and rate limits.
async fn post(
    broker: &mut RemoteBroker,
    path: &str,
    body: &impl Serialize,
) -> Result<Bytes, RequestError> {
    let body = serde_json::to_vec(body).expect("requests are always serializable");
    let call = Call::new(Method::POST, path, body.into());
    let mut attempt = 1;
    loop {
        let error = match broker.call(&call, true, Duration::ZERO).await {
            Ok(response) => return Ok(response.body),
            Err(error) => error,
        };
        let delay = error.response().and_then(|it| it.retry_after());
        let Some(delay) = delay.filter(|_| attempt < ATTEMPTS_MAX) else { return Err(error) };
        let jitter = Duration::from_millis((&SystemRng as &dyn Rng).below(500));
        tokio::time::sleep(delay + jitter).await;
        attempt += 1;
    }
}

/// Like [`post`], for a small response. Returns `null` if it has no body.
async fn post_json(
    broker: &mut RemoteBroker,
    path: &str,
    body: &impl Serialize,
) -> Result<Value, CliError> {
    match post(broker, path, body).await {
        Ok(body) if body.is_empty() => Ok(Value::Null),
        Ok(body) => Ok(serde_json::from_slice(&body).context("the response is not JSON")?),
        Err(error) => Err(broker.explain(error).await),
    }
}
