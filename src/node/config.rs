//! Loads and validates the node's settings.
//!
//! [`load`] merges four sources, in increasing order of precedence: the defaults in
//! `config/default.toml`, the config file, environment variables and flags. It returns
//! [`Settings`], or an error that names the key and the fix. This module must not know how other
//! crates use a setting.
//!
//! A setting is a field of its section's struct, which states its type and range, and an entry in
//! `config/default.toml`, which has its documentation and its default or an example.

mod address;
mod auth;
mod cluster;
mod http;
mod keys;
mod oidc;
mod settings;
mod sign_on;
mod sources;
mod store;
mod values;
mod webhooks;

pub use address::HostPort;
pub use auth::AuthSettings;
pub use cluster::ClusterSettings;
pub use http::{CertificateFiles, HttpSettings};
pub use keys::{DEFAULTS, known_keys};
pub(crate) use oidc::parse_provider_url;
pub use oidc::{KeySource, MappedAccess, OidcSettings};
pub use settings::{LogFormat, LogSettings, SendThrottleSettings, Settings, ShutdownSettings};
pub use sign_on::SignOnSettings;
pub use sources::{Overrides, SECRET_VARIABLE};
pub use store::StoreSettings;
pub use webhooks::WebhookSettings;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use tertulia_broker::suggestions;

/// An error loading the settings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// The key is not a known setting.
    #[error("{origin}: unknown setting `{key}`; {}", unknown_key_remedy(key))]
    UnknownKey {
        key: String,
        /// The source that specified the key.
        origin: String,
    },
    /// The value is invalid.
    #[error("{key} ({origin}): {problem}; {fix}")]
    Invalid {
        key: String,
        /// The source that specified the value.
        origin: String,
        problem: String,
        fix: String,
    },
    /// A config file cannot be read or parsed.
    #[error("config file {} cannot be read: {reason}", .file.display())]
    Unreadable {
        file: PathBuf,
        /// The I/O or TOML parse error.
        reason: String,
    },
}

/// Says how to fix an unknown key. A top-level setting at the end of a file ends up in the file's
/// last section, so that case gets a remedy of its own.
fn unknown_key_remedy(key: &str) -> String {
    let known = known_keys();
    if let Some((_, name)) = key.rsplit_once('.')
        && known.contains(&name)
    {
        return format!("`{name}` belongs to no section, so move it above the first one");
    }

    match suggestions::closest(key, &known)[..] {
        [similar] => format!("did you mean `{similar}` ({})?", sources::variable_name(similar)),
        _ => format!("valid settings are {}", known.join(", ")),
    }
}

/// Loads the settings. `config_file` is the `--config` flag, and `environment` is
/// `std::env::vars_os()`.
///
/// # Errors
/// Returns a [`SettingsError`] that names the key and the fix.
pub fn load(
    config_file: Option<&Path>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    overrides: &Overrides,
) -> Result<Settings, SettingsError> {
    let figment = sources::merge_layers(config_file, environment, overrides)?;
    let settings = sources::extract(&figment)?;
    settings.check().map_err(|error| sources::with_origin(&figment, error))?;
    Ok(settings)
}

impl Settings {
    /// Checks that these settings can bootstrap a cluster. Required only for a node that has not
    /// joined one yet.
    ///
    /// # Errors
    /// Returns [`SettingsError::Invalid`] if the seeds are inconsistent.
    pub fn validate_for_bootstrap(&self) -> Result<(), SettingsError> {
        self.check_bootstrap().map_err(|values::InvalidSetting { key, problem, fix }| {
            let key = key.to_owned();
            let origin = "required to bootstrap the cluster".to_owned();
            SettingsError::Invalid { key, origin, problem, fix }
        })
    }
}

#[cfg(test)]
mod tests;
