//! The `auth.oidc.*` settings.

use super::settings::{InvalidSetting, check_range, invalid};
use hyper::Uri;
use serde::Deserialize;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::names::{NamePattern, UserName};
use tertulia_broker::access::oidc::{MappedGrant, is_oidc_username};
use tertulia_broker::access::permissions::permission_name;
use tertulia_protocol::record::{PatternGrant, Permission};

/// The `auth.oidc.*` settings before validation.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct RawOidc {
    issuer: Option<String>,
    audience: Option<String>,
    jwks_url: Option<String>,
    jwks_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
    refresh_seconds: u64,
    username_claim: String,
    groups_claim: String,
    mappings: Option<Vec<RawMapping>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawMapping {
    group: String,
    role: Option<String>,
    owner: Option<String>,
    pattern: Option<String>,
    permissions: Option<Vec<String>>,
}

/// The `auth.oidc.*` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OidcSettings {
    /// `auth.oidc.issuer`: the exact value of the `iss` claim.
    pub issuer: String,
    /// `auth.oidc.audience`: a value that the `aud` claim must contain.
    pub audience: String,
    pub key_source: KeySource,
    /// `auth.oidc.ca_file`: CA certificates to trust in addition to the system's.
    pub ca_file: Option<PathBuf>,
    /// `auth.oidc.refresh_seconds`: the longest time between two fetches of the keys.
    pub refresh: Duration,
    /// `auth.oidc.username_claim`
    pub username_claim: String,
    /// `auth.oidc.groups_claim`
    pub groups_claim: String,
    /// `auth.oidc.mappings`: each group and the access that it gives. Never empty.
    pub mappings: Vec<(String, MappedAccess)>,
}

/// Where the provider's public keys come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeySource {
    /// The URL of the issuer's discovery document.
    Discovery(Uri),
    /// `auth.oidc.jwks_url`
    Url(Uri),
    /// `auth.oidc.jwks_file`
    File(PathBuf),
}

/// What membership in a group gives a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MappedAccess {
    /// Only the access that every user has.
    User,
    Admin,
    Grant(Arc<MappedGrant>),
}

/// Parses a URL of the provider. Returns `None` unless it uses HTTPS, or HTTP on a loopback
/// address, and has no credentials.
pub(crate) fn parse_provider_url(text: &str) -> Option<Uri> {
    let url: Uri = text.parse().ok()?;
    let host = url.host()?.trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let is_secure = url.scheme_str()? == "https" || (url.scheme_str()? == "http" && is_loopback);
    let has_credentials = url.authority()?.as_str().contains('@');
    (is_secure && !has_credentials).then_some(url)
}

fn check_url(key: &'static str, text: &str) -> Result<Uri, InvalidSetting> {
    // The value is not quoted, because it may contain a password.
    let problem = "not an HTTPS URL without credentials";
    let fix =
        "use a URL such as https://id.example.com/realms/main, or http:// for a loopback address";
    parse_provider_url(text).map_or_else(|| invalid(key, problem, fix), Ok)
}

/// Validates the settings. Returns `None` if OIDC is not configured.
pub(super) fn check(raw: &RawOidc) -> Result<Option<OidcSettings>, InvalidSetting> {
    let Some(issuer) = &raw.issuer else {
        let has_files = raw.jwks_file.is_some() || raw.ca_file.is_some();
        if raw.audience.is_some() || raw.jwks_url.is_some() || raw.mappings.is_some() || has_files {
            let problem = "required when other auth.oidc settings are set";
            return invalid("auth.oidc.issuer", problem, "set it to the tokens' `iss` claim");
        }
        return Ok(None);
    };

    check_url("auth.oidc.issuer", issuer)?;
    let audience =
        required("auth.oidc.audience", raw.audience.as_ref(), "set it to the tokens' `aud` claim")?;
    let key_source = check_key_source(raw, issuer)?;
    let refresh_seconds = check_range("auth.oidc.refresh_seconds", raw.refresh_seconds, 1, 86_400)?;

    let fix = "set it to the name of a claim";
    Ok(Some(OidcSettings {
        issuer: issuer.clone(),
        audience,
        key_source,
        ca_file: raw.ca_file.clone(),
        refresh: Duration::from_secs(refresh_seconds),
        username_claim: required("auth.oidc.username_claim", Some(&raw.username_claim), fix)?,
        groups_claim: required("auth.oidc.groups_claim", Some(&raw.groups_claim), fix)?,
        mappings: check_mappings(raw.mappings.as_deref().unwrap_or_default())?,
    }))
}

fn required(
    key: &'static str,
    value: Option<&String>,
    fix: &str,
) -> Result<String, InvalidSetting> {
    match value {
        Some(value) if !value.is_empty() => Ok(value.clone()),
        _ => invalid(key, "required when auth.oidc.issuer is set", fix),
    }
}

fn check_key_source(raw: &RawOidc, issuer: &str) -> Result<KeySource, InvalidSetting> {
    match (&raw.jwks_url, &raw.jwks_file) {
        (None, None) => {
            let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
            Ok(KeySource::Discovery(check_url("auth.oidc.issuer", &url)?))
        }
        (Some(url), None) => Ok(KeySource::Url(check_url("auth.oidc.jwks_url", url)?)),
        (None, Some(file)) => Ok(KeySource::File(file.clone())),
        (Some(_), Some(_)) => {
            let problem = "cannot be combined with auth.oidc.jwks_url";
            invalid("auth.oidc.jwks_file", problem, "remove one of the two settings")
        }
    }
}

pub(super) const MAPPINGS_FIX: &str = "use a list of tables, each with `group` and either `role` \
                                       (admin or user) or `owner`, `pattern` and `permissions`";

fn check_mappings(raw: &[RawMapping]) -> Result<Vec<(String, MappedAccess)>, InvalidSetting> {
    const KEY: &str = "auth.oidc.mappings";
    if raw.is_empty() {
        return invalid(KEY, "without a mapping, every token would be rejected", MAPPINGS_FIX);
    }
    let check = |mapping: &RawMapping| match check_mapping(mapping) {
        Ok(access) => Ok((mapping.group.clone(), access)),
        Err(problem) => invalid(KEY, format!("group `{}`: {problem}", mapping.group), MAPPINGS_FIX),
    };
    raw.iter().map(check).collect()
}

fn check_mapping(raw: &RawMapping) -> Result<MappedAccess, String> {
    if raw.group.is_empty() {
        return Err("`group` is empty".to_owned());
    }

    let (owner, pattern, names) =
        match (raw.role.as_deref(), &raw.owner, &raw.pattern, &raw.permissions) {
            (Some("admin"), None, None, None) => return Ok(MappedAccess::Admin),
            (Some("user"), None, None, None) => return Ok(MappedAccess::User),
            (None, Some(owner), Some(pattern), Some(names)) if !names.is_empty() => {
                (owner, pattern, names)
            }
            (Some(role), None, None, None) => return Err(format!("unknown role `{role}`")),
            (Some(_), ..) => {
                return Err("`role` cannot be combined with a grant in one mapping".to_owned());
            }
            (None, Some(_), Some(_), Some(_)) => return Err("`permissions` is empty".to_owned()),
            _ => return Err("neither a role nor a complete grant".to_owned()),
        };

    // Users may choose their own name at the provider, so an OIDC name proves nothing until taken
    // and cannot be the owner.
    if is_oidc_username(owner) {
        return Err("`owner` must be a local user".to_owned());
    }
    let owner = UserName::parse(owner).map_err(|error| format!("`owner`: {error}"))?;
    let pattern = NamePattern::parse(pattern).map_err(|error| format!("`pattern`: {error}"))?;

    let permissions = names.iter().map(|name| parse_permission(name)).collect::<Result<_, _>>()?;
    let grant = PatternGrant { pattern, permissions };
    Ok(MappedAccess::Grant(Arc::new(MappedGrant { owner, grant })))
}

fn parse_permission(name: &str) -> Result<Permission, String> {
    let found = Permission::ALL.iter().copied().find(|it| permission_name(*it) == name);
    found.ok_or_else(|| format!("unknown permission `{name}`"))
}
