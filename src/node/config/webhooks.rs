//! The `webhooks.*` settings.

use super::settings::{InvalidSetting, parse_networks};
use ipnet::IpNet;
use serde::Deserialize;
use std::path::PathBuf;

/// The `webhooks.*` settings before validation.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct RawWebhooks {
    enabled: bool,
    allow: Vec<String>,
    ca_file: Option<PathBuf>,
}

/// The `webhooks.*` settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebhookSettings {
    /// `webhooks.allow`: the internal networks that webhooks may call.
    pub allow: Vec<IpNet>,
    /// `webhooks.ca_file`: CA certificates to trust in addition to the system's.
    pub ca_file: Option<PathBuf>,
}

/// Validates the settings. Returns `None` unless `webhooks.enabled` is set.
pub(super) fn check(raw: &RawWebhooks) -> Result<Option<WebhookSettings>, InvalidSetting> {
    let allow = parse_networks("webhooks.allow", &raw.allow)?;
    Ok(raw.enabled.then(|| WebhookSettings { allow, ca_file: raw.ca_file.clone() }))
}
