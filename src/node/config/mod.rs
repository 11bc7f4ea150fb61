//! Settings: what an operator may say, where it comes from, and what of it makes sense.
//!
//! Knows: `config/default.toml`, the keys, the order of sources: defaults, file, environment,
//! flags.
//! Must not know: what the rooms make of a setting.
//! Way in: [`load`]. Way out: [`Settings`], or a refusal that names the key and the fix.

mod cluster;
mod settings;
mod sources;

pub use cluster::ClusterSettings;
pub use settings::{
    Advertise, AuthSettings, CertificateFiles, FirstAdmin, HttpSettings, LogFormat, LogSettings,
    Settings, ShutdownSettings,
};
pub use sources::{
    DEFAULTS, Overrides, RawAuth, RawCluster, RawHttp, RawLog, RawSettings, RawShutdown, RawStore,
    SECRET_VARIABLE, known_keys,
};

use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// Why there are no settings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// No setting has this name.
    #[error("{origin}: unknown setting `{key}`; valid settings are {}", known_keys().join(", "))]
    UnknownKey {
        /// The name.
        key: String,
        /// Where it was given.
        origin: String,
    },
    /// The value cannot be used.
    #[error("{key} ({origin}): {problem}; {fix}")]
    Invalid {
        /// The setting.
        key: String,
        /// Where its value was given.
        origin: String,
        /// What is wrong with the value.
        problem: String,
        /// What to do.
        fix: String,
    },
    /// A settings file cannot be read.
    #[error("config file {} cannot be read: {reason}", .file.display())]
    Unreadable {
        /// The file.
        file: PathBuf,
        /// What the system or the TOML parser says.
        reason: String,
    },
}

/// Reads the settings. `config_file` is the `--config` flag; `environment` is
/// `std::env::vars_os()`.
///
/// # Errors
/// [`SettingsError`] names the key and the fix.
pub fn load(
    config_file: Option<&Path>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    overrides: &Overrides,
) -> Result<Settings, SettingsError> {
    let figment = sources::layers(config_file, environment, overrides)?;
    let raw = sources::extract(&figment)?;
    Settings::check(&raw).map_err(|error| sources::with_origin(&figment, error))
}

impl Settings {
    /// Whether a cluster can be born with these settings: only a node that has none yet needs that.
    ///
    /// # Errors
    /// [`SettingsError::Invalid`].
    pub fn validate_for_bootstrap(&self) -> Result<(), SettingsError> {
        self.check_bootstrap().map_err(|settings::InvalidSetting { key, problem, fix }| {
            let (key, origin) = (key.to_owned(), "required to bootstrap the cluster".to_owned());
            SettingsError::Invalid { key, origin, problem, fix }
        })
    }
}

#[cfg(test)]
mod tests;
