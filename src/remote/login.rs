//! `tertulia login` and `tertulia logout`: create or revoke a session, and save or delete the
//! profile.

use super::access::{AccessFlags, Output, RemoteAccess};
use super::broker::RemoteBroker;
use super::parsers::{name, seconds};
use super::profile::Profile;
use crate::env::PASSWORD_VARIABLE;
use crate::exit::{CliError, USAGE};
use crate::process::print;
use crate::secrets::{prompt_password, read_secret, secret_from_file_or_env};
use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tertulia_client::{Call, Endpoint};
use zeroize::Zeroizing;

/// Discovery stops once the profile has this many endpoints, which is enough for failover.
const ENDPOINTS_MAX: usize = 5;

#[derive(Debug, Args)]
#[command(after_help = "\
Without --endpoint, the endpoints of the last login are used, or else https://localhost:7420. The
other nodes of the cluster are discovered and saved for failover. If the current directory contains
tertulia-data/ca.pem or tertulia-dev/ca.pem, that certificate is trusted. Elsewhere, pass the ca.pem
from the broker's data directory with --ca.

If you have no account yet, create one with `tertulia user create`.

With --token-file and no username, the token is checked and saved in place of a new session.

Examples:
  tertulia login alice
  tertulia login alice --endpoint https://broker1.example.com:7420 --ca ca.pem
  tertulia login alice --password-file - <password
  tertulia login --token-file - <oidc-token")]
pub(super) struct LoginFlags {
    /// Username [default: the user of the last login]
    #[arg(value_parser = name)]
    name: Option<String>,
    /// Read the password from a file, or from standard input with `-`, instead of prompting [env:
    /// TERTULIA_PASSWORD]
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Lifetime of the session [default: 12h]
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    ttl: Option<i32>,
}

/// Runs `tertulia login`.
pub(super) async fn login(flags: LoginFlags, access: &AccessFlags) -> Result<(), CliError> {
    let path = access.profile_path()?;
    let resolved = access.resolve_for_login()?;
    if let (Some(file), None, None) = (&access.token_file, &flags.name, &flags.password_file) {
        return save_token(read_secret(file)?, resolved, access.output, &path).await;
    }
    let name = flags.name.or_else(|| resolved.username.clone());
    let missing = || anyhow!("a username is required; run `tertulia login NAME`");
    let name = name.ok_or_else(|| CliError::new(USAGE, missing()))?;
    let resolved = RemoteAccess { username: Some(name.clone()), ..resolved };
    let mut broker = RemoteBroker::new(resolved, access.output)?;
    let file = flags.password_file.as_deref();
    let password = match secret_from_file_or_env(file, PASSWORD_VARIABLE)? {
        Some(password) => password,
        None => prompt_password(&format!("Password for {name}: "), "--password-file")?,
    };
    let mut body = json!({ "username": name, "password": *password });
    if let Some(ttl) = flags.ttl {
        body["ttl_seconds"] = json!(ttl);
    }
    // A retry is safe: a duplicate session is harmless and expires.
    let result = broker.call_json(Method::POST, "/v1/sessions", Some(&body), true).await;
    let (_, mut session) = result?;
    let Value::String(token) = session["token"].take() else {
        return Err(anyhow!("{} returned no session token", broker.endpoint()).into());
    };
    let token = Zeroizing::new(token);
    broker.authorize(&token)?;
    let node = broker.endpoint().clone();
    let RemoteAccess { mut endpoints, ca, .. } = broker.access().clone();
    discover_endpoints(&mut broker, &mut endpoints).await;
    Profile { endpoints, ca, username: name, token }.write(&path)?;
    if let Some(fields) = session.as_object_mut() {
        // The token is saved in the profile and never printed.
        fields.remove("token");
    }
    broker.print(&session, |session| {
        let name = session["username"].as_str().unwrap_or_default();
        let expires_at = session["expires_at"].as_str().unwrap_or_default();
        format!(
            "logged in as {name} at {node} until {expires_at}\n  profile saved to {}\n",
            path.display()
        )
    })
}

/// Checks an existing token and saves it in the profile at `path`.
async fn save_token(
    token: Zeroizing<String>,
    access: RemoteAccess,
    output: Output,
    path: &Path,
) -> Result<(), CliError> {
    // Find the CA that verifies the broker first, because a token is never sent under a fallback.
    let mut anonymous = RemoteBroker::new(access, output)?;
    let probe = Call::new(Method::GET, "/livez", Bytes::new());
    if let Err(error) = anonymous.call(&probe, true, Duration::ZERO).await {
        return Err(anonymous.explain(error).await);
    }
    let access = anonymous.access().clone();
    let access = RemoteAccess {
        token: Some(token.clone()),
        is_token_explicit: true,
        rotated_ca: None,
        fallback_ca: None,
        ..access
    };
    let mut broker = RemoteBroker::new(access, output)?;
    let (_, user) = broker.call_json(Method::GET, "/v1/users/me", None, true).await?;
    let name = user["username"].as_str().unwrap_or_default();
    let node = broker.endpoint().clone();
    let RemoteAccess { mut endpoints, ca, .. } = broker.access().clone();
    discover_endpoints(&mut broker, &mut endpoints).await;
    Profile { endpoints, ca, username: name.to_owned(), token }.write(path)?;
    broker.print(&user, |_| {
        format!("logged in as {name} at {node}\n  profile saved to {}\n", path.display())
    })
}

/// Adds the cluster's other nodes to `endpoints`. Errors are ignored, because one working endpoint
/// is enough.
async fn discover_endpoints(broker: &mut RemoteBroker, endpoints: &mut Vec<Endpoint>) {
    let Ok((_, cluster)) = broker.call_json(Method::GET, "/v1/cluster", None, true).await else {
        return;
    };
    let members = cluster["members"].as_array().map_or(&[][..], Vec::as_slice);
    for member in members.iter().filter(|member| member["node"] != cluster["node"]) {
        let address = member["address"].as_str().unwrap_or_default();
        let endpoint = Endpoint::parse(&format!("https://{address}"));
        match endpoint.ok().filter(|endpoint| !endpoints.contains(endpoint)) {
            Some(endpoint) if endpoints.len() < ENDPOINTS_MAX => endpoints.push(endpoint),
            _ => {}
        }
    }
}

/// Runs `tertulia logout`.
pub(super) async fn logout(access: &AccessFlags) -> Result<(), CliError> {
    let path = access.profile_path()?;
    let Some(profile) = Profile::read(&path)? else {
        return print_status(access.output, "not logged in");
    };
    let username = profile.username.clone();
    let result = revoke_session(access, profile).await;
    // Delete the token even if the broker could not revoke it.
    remove_profile(&path)?;
    result.map_err(|failure| {
        // Omit the remedy: without the token, the request cannot be repeated.
        let message = failure.error.to_string();
        let cause = message.lines().next().unwrap_or_default();
        anyhow!("logged out locally, but the session stays valid until it expires: {cause}")
    })?;
    print_status(access.output, &format!("{username} logged out"))
}

async fn revoke_session(access: &AccessFlags, profile: Profile) -> Result<(), CliError> {
    // The fallback CA is tried without the token, so the request would only appear to succeed.
    let saved = RemoteAccess { fallback_ca: None, ..RemoteAccess::from_profile(profile)? };
    let mut broker = RemoteBroker::new(saved, access.output)?;
    let call = Call::new(Method::DELETE, "/v1/sessions/current", Bytes::new());
    match broker.call(&call, true, Duration::ZERO).await {
        Ok(_) => Ok(()),
        // The session has already expired or been revoked.
        Err(error) if error.code() == "unauthenticated" => Ok(()),
        // The saved token is an OIDC token or an API key, which has no session.
        Err(error) if error.code() == "session-not-found" => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn remove_profile(path: &Path) -> anyhow::Result<()> {
    std::fs::remove_file(path).with_context(|| path.display().to_string())
}

fn print_status(output: Output, message: &str) -> Result<(), CliError> {
    match output {
        Output::Table => print(format!("{message}\n")),
        Output::Json => Ok(()),
    }
}
