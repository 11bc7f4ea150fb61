//! The `webhooks.*` settings.

use super::values::networks;
use ipnet::IpNet;
use serde::Deserialize;
use std::path::PathBuf;

/// The `webhooks.*` settings.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WebhookSettings {
    /// `webhooks.enabled`: if false, the other settings have no effect.
    pub enabled: bool,
    /// `webhooks.allow`: the internal networks that webhooks may call.
    #[serde(deserialize_with = "networks")]
    pub allow: Vec<IpNet>,
    /// `webhooks.ca_file`: CA certificates to trust in addition to the system's.
    pub ca_file: Option<PathBuf>,
}
