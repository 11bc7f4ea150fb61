//! Resolves the endpoints, the CA certificate and the credentials. Flags override environment
//! variables, which override the profile. The default is a broker that was started in the current
//! directory.

use super::profile;
use crate::exit::CliError;
use crate::process::print;
use crate::secrets::secret_from_file_or_env;
use crate::table::to_json;
use anyhow::{Context as _, anyhow};
use clap::{Args, ValueEnum};
use serde::Serialize;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use tertulia_base::files::replace_file;
use tertulia_client::env::{
    self, CA_VARIABLE, DEFAULT_ENDPOINT, ENDPOINT_VARIABLE, LOCAL_CA_PATHS, TOKEN_FILE_VARIABLE,
    TOKEN_VARIABLE,
};
use tertulia_client::{Endpoint, Profile};
use tertulia_types::scalars::Secret;

/// The system CA bundles of Debian, Fedora, SUSE and Alpine. macOS uses the same path as Alpine.
const SYSTEM_CA_PATHS: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The output format. The variants have no doc comments, which keeps the help short.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Output {
    Table,
    Json,
}

impl Output {
    /// Prints what a command has done, either as `report` or as `text`.
    pub(super) fn print(self, report: &impl Serialize, text: &str) -> Result<(), CliError> {
        match self {
            Self::Json => print(format!("{}\n", to_json(report))),
            Self::Table => print(text),
        }
    }
}

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Connection options")]
pub(super) struct AccessFlags {
    /// Node URL; repeat to fail over to other nodes [env: TERTULIA_ENDPOINT, comma-separated]
    #[arg(long = "endpoint", value_name = "URL", global = true)]
    endpoints: Vec<Endpoint>,
    /// CA certificate to trust, in PEM format [env: TERTULIA_CA]
    #[arg(long, value_name = "FILE", global = true)]
    ca: Option<PathBuf>,
    /// Read an API key secret, a session token or an OIDC token from a file [env:
    /// TERTULIA_TOKEN_FILE, or TERTULIA_TOKEN for the token itself]
    #[arg(long, value_name = "FILE", global = true)]
    pub token_file: Option<PathBuf>,
    /// File in which `login` saves the connection options [env: TERTULIA_PROFILE] [default:
    /// ~/.config/tertulia/profile.json]
    #[arg(long, value_name = "FILE", global = true)]
    profile: Option<PathBuf>,
    /// Output format: human-readable text, or the broker's JSON response
    #[arg(long, short, value_enum, value_name = "FORMAT", default_value = "table", global = true)]
    pub output: Output,
}

/// The resolved connection options.
#[derive(Clone)]
pub(super) struct RemoteAccess {
    /// Never empty.
    pub endpoints: Vec<Endpoint>,
    /// The CA certificate as PEM. `None` selects the system's CA bundle.
    pub ca: Option<String>,
    /// The user that the credentials belong to, if known.
    pub username: Option<String>,
    pub token: Option<Secret>,
    /// The file that `token` came from, if it can be read again.
    pub token_file: Option<PathBuf>,
    /// Whether the token comes from a flag or the environment instead of the profile.
    pub is_token_explicit: bool,
    /// The CA certificates that follow `ca` in a secret rotation. They are tried with the token.
    pub rotated_ca: Option<String>,
    /// Another CA certificate to try if the others do not verify the broker.
    pub fallback_ca: Option<String>,
}

impl RemoteAccess {
    /// Returns the options of a profile, without regard to flags and environment variables.
    pub(super) fn from_profile(profile: Profile) -> anyhow::Result<Self> {
        merge(AccessOptions { endpoints: Vec::new(), ca: None, token: None }, Some(profile))
    }

    /// Returns exactly these options, without regard to the profile and environment variables.
    pub(super) fn explicit(
        endpoint: Endpoint,
        ca: &Path,
        token: Option<Secret>,
    ) -> anyhow::Result<Self> {
        merge(AccessOptions { endpoints: vec![endpoint], ca: Some(read_pem(ca)?), token }, None)
    }

    /// Returns whether the token is a JWT. Session tokens and API keys have no dots.
    pub(super) fn has_oidc_token(&self) -> bool {
        self.token.as_ref().is_some_and(|token| token.as_str().contains('.'))
    }

    /// Returns the options to try if the broker's certificate is not trusted. With an unrelated CA
    /// they have no token, because it was meant for another broker.
    pub(super) fn fallback(&self) -> Option<Self> {
        if self.rotated_ca.is_some() {
            return Some(Self { ca: self.rotated_ca.clone(), rotated_ca: None, ..self.clone() });
        }
        let ca = Some(self.fallback_ca.clone()?);
        Some(Self { ca, token: None, fallback_ca: None, ..self.clone() })
    }
}

/// The options given by flags or environment variables.
struct AccessOptions {
    endpoints: Vec<Endpoint>,
    ca: Option<String>,
    token: Option<Secret>,
}

impl AccessFlags {
    pub(super) fn profile_path(&self) -> anyhow::Result<PathBuf> {
        profile::resolve_path(self.profile.as_deref())
    }

    /// Returns a file that contains the CA certificate `pem`, for other programs. If only the
    /// profile has the certificate, it is saved next to the profile.
    pub(super) fn ca_path(&self, pem: &str) -> PathBuf {
        let mut candidates =
            self.explicit_ca().into_iter().chain(LOCAL_CA_PATHS.map(PathBuf::from));
        let found =
            candidates.find(|path| path.is_file() && read_pem(path).is_ok_and(|text| text == pem));
        found.or_else(|| self.save_ca(pem)).unwrap_or_else(|| PathBuf::from("/path/to/ca.pem"))
    }

    /// Saves a CA certificate next to the profile, and returns its path.
    fn save_ca(&self, pem: &str) -> Option<PathBuf> {
        // The name depends on the content, so that no other cluster's file is overwritten.
        let [a, b, c, d, ..] = tertulia_security::sha256(pem.as_bytes());
        let name = format!("ca-{:08x}.pem", u32::from_be_bytes([a, b, c, d]));
        let path = self.profile_path().ok()?.with_file_name(name);
        replace_file(&path, pem.as_bytes(), 0o644).is_ok().then_some(path)
    }

    fn explicit_ca(&self) -> Option<PathBuf> {
        self.ca.clone().or_else(|| env::var(CA_VARIABLE).map(PathBuf::from))
    }

    /// Returns whether the resolved CA `pem` was configured, now or at an earlier login, rather than
    /// found in the current directory.
    pub(super) fn is_configured_ca(&self, pem: &str) -> bool {
        let saved = self.profile_path().and_then(|path| profile::read(&path)).ok().flatten();
        self.explicit_ca().is_some()
            || saved.is_some_and(|it| !it.loopback_only && it.ca.as_deref() == Some(pem))
    }

    fn explicit_options(&self, token_file: Option<&Path>) -> anyhow::Result<AccessOptions> {
        let mut endpoints = self.endpoints.clone();
        if endpoints.is_empty() {
            endpoints = env::endpoints().context(ENDPOINT_VARIABLE)?;
        }
        let ca = self.explicit_ca().map(|path| read_pem(&path)).transpose()?;
        let token = secret_from_file_or_env(token_file, TOKEN_VARIABLE)?;
        Ok(AccessOptions { endpoints, ca, token: token.map(|it| Secret::new(&it)) })
    }

    /// Resolves the connection options. An explicit token takes precedence over the saved session.
    pub(super) fn resolve(&self) -> anyhow::Result<RemoteAccess> {
        let from_env = env::var(TOKEN_FILE_VARIABLE).filter(|_| env::var(TOKEN_VARIABLE).is_none());
        let token_file = self.token_file.clone().or(from_env.map(PathBuf::from));
        let explicit = self.explicit_options(token_file.as_deref())?;

        // A script that sets every option must not fail because of a broken profile, so it is not
        // read.
        let is_complete =
            !explicit.endpoints.is_empty() && explicit.ca.is_some() && explicit.token.is_some();
        let profile = if is_complete { None } else { profile::read(&self.profile_path()?)? };

        // `/dev/stdin` and `/dev/fd/N` may keep their offset, even if they refer to a regular file,
        // so they are never read again.
        let is_stream = |path: &Path| {
            ["-", "/dev/stdin", "/dev/fd"].iter().any(|prefix| path.starts_with(prefix))
        };
        let token_file = token_file.filter(|path| path.is_file() && !is_stream(path));
        Ok(RemoteAccess { token_file, ..merge(explicit, profile)? })
    }

    /// Resolves the connection options for `login`. They include no token.
    pub(super) fn resolve_for_login(&self) -> anyhow::Result<RemoteAccess> {
        // Standard input can be read only once, so the token file is left to the caller.
        let explicit = AccessOptions { token: None, ..self.explicit_options(None)? };
        let profile = profile::read(&self.profile_path()?);
        if explicit.endpoints.is_empty() {
            return Ok(RemoteAccess { token: None, ..merge(explicit, profile?)? });
        }

        // The endpoint may belong to another cluster, so the saved CA is only the second choice.
        let profile = profile.ok().flatten();
        let username = profile.as_ref().map(|it| it.username.clone());
        let fallback_ca = profile
            .filter(|it| explicit.ca.is_none() && it.vouches_for(&explicit.endpoints))
            .and_then(|it| it.ca);
        Ok(RemoteAccess { username, fallback_ca, ..merge(explicit, None)? })
    }
}

fn merge(explicit: AccessOptions, profile: Option<Profile>) -> anyhow::Result<RemoteAccess> {
    match profile {
        Some(profile) => Ok(with_profile(explicit, profile)),
        None => with_defaults(explicit),
    }
}

/// Completes the options with the broker that was started in the current directory.
fn with_defaults(explicit: AccessOptions) -> anyhow::Result<RemoteAccess> {
    let endpoints = if explicit.endpoints.is_empty() {
        vec![Endpoint::parse(DEFAULT_ENDPOINT)?]
    } else {
        explicit.endpoints
    };
    let ca = explicit.ca.map_or_else(|| local_ca(&endpoints), |ca| Ok(Some(ca)))?;

    Ok(RemoteAccess {
        endpoints,
        ca,
        username: None,
        is_token_explicit: explicit.token.is_some(),
        token: explicit.token,
        token_file: None,
        rotated_ca: None,
        fallback_ca: None,
    })
}

/// Completes the options with those of a profile.
fn with_profile(explicit: AccessOptions, profile: Profile) -> RemoteAccess {
    let is_token_explicit = explicit.token.is_some();
    let endpoints =
        if explicit.endpoints.is_empty() { profile.endpoints.clone() } else { explicit.endpoints };

    // A broker that was recreated in the current directory has a new CA, so fall back to its file.
    // Such a file must never vouch for a remote host.
    let may_fall_back =
        explicit.ca.is_none() && !is_token_explicit && endpoints.iter().all(Endpoint::is_loopback);
    let mut fallback_ca = if may_fall_back { local_ca(&endpoints).ok().flatten() } else { None };
    let mut ca =
        explicit.ca.or_else(|| profile.ca.clone().filter(|_| profile.vouches_for(&endpoints)));

    // Send the session token only to the saved endpoints, or to endpoints that are verified by the
    // saved cluster CA.
    let is_known = endpoints.iter().all(|endpoint| profile.endpoints.contains(endpoint));
    let shared_ca = ca.as_deref().zip(profile.ca.as_deref()).and_then(|(a, b)| shared_ca(a, b));
    let is_same_cluster = (ca == profile.ca || shared_ca.is_some()) && profile.covers(&endpoints);

    // A secret rotation adds and removes certificates, but a file can also combine the CAs of
    // several clusters. At a new endpoint, only a saved certificate identifies the cluster.
    if is_same_cluster && !is_known && !is_token_explicit && ca != profile.ca {
        fallback_ca = std::mem::replace(&mut ca, shared_ca);
    }
    let rotated_ca = if may_fall_back && is_known { rotated_local_ca(&profile) } else { None };

    let (username, token) = match explicit.token {
        Some(token) => (None, Some(token)),
        None => (Some(profile.username), is_same_cluster.then_some(profile.token)),
    };
    RemoteAccess {
        endpoints,
        ca,
        username,
        token,
        token_file: None,
        is_token_explicit,
        rotated_ca,
        fallback_ca,
    }
}

/// Returns the base64 text of each certificate in a PEM file.
fn certificates(pem: &str) -> BTreeSet<String> {
    let blocks = pem.split("-----BEGIN CERTIFICATE-----").skip(1);
    let bodies = blocks.filter_map(|block| block.split_once("-----END"));
    bodies.map(|(body, _)| body.split_whitespace().collect::<String>()).collect()
}

/// Returns the certificates that are in both PEM files, or `None` if there are none.
fn shared_ca(first: &str, second: &str) -> Option<String> {
    let first = certificates(first);
    let second = certificates(second);
    let to_pem =
        |body: &String| format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
    let shared: Vec<String> = first.intersection(&second).map(to_pem).collect();
    (!shared.is_empty()).then(|| shared.concat())
}

/// Returns the CA file of a broker in the current directory if it shares a certificate with the
/// profile, as it does during a secret rotation. Use it only for saved loopback endpoints.
/// Certificates are public, so another user's file proves nothing.
fn rotated_local_ca(profile: &Profile) -> Option<String> {
    let saved = profile.ca.as_deref()?;
    let uid = rustix::process::geteuid().as_raw();
    let paths = LOCAL_CA_PATHS.iter().map(Path::new);
    let own = paths.filter(|path| path.metadata().is_ok_and(|file| file.uid() == uid));
    own.filter_map(|path| read_pem(path).ok())
        .find(|pem| pem != saved && shared_ca(pem, saved).is_some())
}

/// Returns the CA certificates of the brokers that were started in the current directory.
/// Anyone may have put them there, so they vouch only for loopback hosts.
pub(super) fn local_ca(endpoints: &[Endpoint]) -> anyhow::Result<Option<String>> {
    if !endpoints.iter().all(Endpoint::is_loopback) {
        return Ok(None);
    }
    let paths = LOCAL_CA_PATHS.iter().map(Path::new).filter(|path| path.exists());
    let certificates = paths.map(read_pem).collect::<anyhow::Result<Vec<_>>>()?;
    Ok((!certificates.is_empty()).then(|| certificates.concat()))
}

/// Returns the system's CA bundle.
pub(super) fn system_ca() -> anyhow::Result<String> {
    let path = SYSTEM_CA_PATHS
        .iter()
        .map(Path::new)
        .find(|path| path.exists())
        .ok_or_else(|| anyhow!("no system CA bundle found; specify a certificate with --ca"))?;
    read_pem(path)
}

fn read_pem(path: &Path) -> anyhow::Result<String> {
    let text = std::fs::read_to_string(path);
    text.with_context(|| format!("cannot read CA certificate {}", path.display()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn endpoint(host: &str) -> Endpoint {
        Endpoint::parse(host).or_else(|_| Endpoint::parse(&format!("https://{host}"))).unwrap()
    }

    /// Returns whether the profile's token would be sent to `host`.
    fn is_token_sent(host: &str, explicit_ca: Option<&str>, profile_ca: Option<&str>) -> bool {
        let profile = Profile {
            loopback_only: false,
            endpoints: vec![endpoint("one"), endpoint("two")],
            ca: profile_ca.map(str::to_owned),
            username: "alice".to_owned(),
            token: Secret::new("tts_x"),
        };
        let ca = explicit_ca.map(str::to_owned);
        let explicit = AccessOptions { endpoints: vec![endpoint(host)], ca, token: None };
        merge(explicit, Some(profile)).unwrap().token.is_some()
    }

    #[test]
    fn session_token_is_sent_only_to_its_cluster() {
        assert!(is_token_sent("two", None, None));
        assert!(is_token_sent("two", None, Some("own")));
        assert!(is_token_sent("three", None, Some("own")), "a node of the same cluster");
        assert!(is_token_sent("three", Some("own"), Some("own")));
        assert!(
            !is_token_sent("three", None, None),
            "anyone can get a certificate from a public CA"
        );
        assert!(!is_token_sent("three", Some("other"), Some("own")));
        assert!(!is_token_sent("two", Some("other"), None));
        assert!(
            !is_token_sent("http://localhost:1", None, Some("own")),
            "plain HTTP presents no certificate"
        );
    }

    #[test]
    fn token_is_not_sent_under_the_fallback_ca() {
        let access = RemoteAccess {
            endpoints: vec![endpoint("localhost:7420")],
            ca: Some("old".to_owned()),
            username: Some("alice".to_owned()),
            token: Some(Secret::new("tts_x")),
            token_file: None,
            is_token_explicit: false,
            rotated_ca: None,
            fallback_ca: Some("new".to_owned()),
        };
        let fallback = access.fallback().unwrap();
        assert_eq!(fallback.ca.as_deref(), Some("new"));
        assert!(fallback.token.is_none() && fallback.fallback().is_none());
    }

    #[test]
    fn session_token_survives_a_secret_rotation() {
        let pem = |names: &[&str]| {
            let block = |it: &&str| {
                format!("-----BEGIN CERTIFICATE-----\n{it}\n-----END CERTIFICATE-----\n")
            };
            names.iter().map(block).collect::<Vec<_>>().concat()
        };
        let old = pem(&["old"]);
        let both = pem(&["new", "old"]);
        let new = pem(&["new"]);
        assert!(is_token_sent("two", Some(&both), Some(&old)));
        assert!(is_token_sent("two", Some(&new), Some(&both)));
        assert!(!is_token_sent("two", Some(&new), Some(&old)));
        assert!(!is_token_sent("http://localhost:1", Some(&both), Some(&old)));

        let profile = Profile {
            loopback_only: false,
            endpoints: vec![endpoint("one")],
            ca: Some(old.clone()),
            username: "alice".to_owned(),
            token: Secret::new("tts_x"),
        };
        let ca = Some(both.clone());
        let explicit = AccessOptions { endpoints: vec![endpoint("three")], ca, token: None };
        let access = merge(explicit, Some(profile)).unwrap();
        let fallback = access.fallback().unwrap();
        assert_eq!((access.ca, access.token.is_some()), (Some(old), true));
        assert_eq!((fallback.ca, fallback.token.is_some()), (Some(both), false));
    }

    #[test]
    fn explicit_token_is_used() {
        let explicit = AccessOptions {
            endpoints: Vec::new(),
            ca: Some("own".to_owned()),
            token: Some(Secret::new("ttk_x")),
        };
        let access = merge(explicit, None).unwrap();
        assert_eq!(access.endpoints, [endpoint("localhost:7420")]);
        assert_eq!(access.token.unwrap().as_str(), "ttk_x");
    }
}
