//! Request and response types for webhooks.

use super::non_null;
use super::scalars::Time;
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use poem_openapi::Object;
use serde::{Deserialize, Serialize};
use tertulia_base::limits;
use tertulia_broker::messages::webhooks::{WebhookInfo, WebhookRequest};
use tertulia_protocol::record::CredentialId;

/// The settings of a webhook.
#[derive(Object, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WebhookConfig {
    /// The HTTPS URL that gets one `POST` per message, with a `ReceivedMessage` as its body. Its
    /// host must have only public addresses, unless the operator allows others.
    pub url: String,
    /// The signing secret: `whsec_` followed by 24 to 64 bytes in base64. Default: the current
    /// secret, or a random one for a new webhook.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// The maximum number of concurrent requests. Default: 10.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub max_in_flight: Option<i32>,
    /// How long to wait for a response, in seconds, including the time to connect. A timeout counts
    /// as a failed delivery. Default: 30.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<i32>,
}

impl Validate for WebhookConfig {
    const BOUNDS: &'static [Bound] = &[
        bound("url", Constraint::Printable(1, limits::WEBHOOK_URL_CHARS_MAX)),
        bound("secret", Constraint::Printable(1, limits::WEBHOOK_SECRET_CHARS_MAX)),
        bound("max_in_flight", Constraint::Number(1, limits::WEBHOOK_IN_FLIGHT_MAX)),
        bound("timeout_seconds", Constraint::Number(1, limits::WEBHOOK_TIMEOUT_SECONDS_MAX)),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("url", Some(&self.url));
        violations.check_text::<Self>("secret", self.secret.as_deref());
        violations.check_number::<Self>("max_in_flight", self.max_in_flight);
        violations.check_number::<Self>("timeout_seconds", self.timeout_seconds);
    }
}

impl From<WebhookConfig> for WebhookRequest {
    fn from(config: WebhookConfig) -> Self {
        Self {
            url: config.url,
            secret: config.secret.map(Into::into),
            max_in_flight: config
                .max_in_flight
                .map_or(limits::WEBHOOK_IN_FLIGHT_DEFAULT, i32::unsigned_abs),
            timeout_seconds: config
                .timeout_seconds
                .map_or(limits::WEBHOOK_TIMEOUT_SECONDS_DEFAULT, i32::unsigned_abs),
        }
    }
}

/// The webhook of a queue or subscription.
#[derive(Object, Serialize)]
pub struct WebhookView {
    /// The status: `active`, `paused` or `suspended`. A webhook is paused with its queue or
    /// subscription. It is suspended while `set_by` lacks a permission, after `api_key_id` is
    /// revoked, and while webhooks are disabled. New values may be added.
    pub status: String,
    /// A human-readable explanation of why the webhook is suspended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status_detail: Option<String>,
    /// The user who last set the webhook, and with whose permissions it receives messages.
    pub set_by: String,
    /// The API key with which the webhook was set. Omitted if it was set with another credential.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api_key_id: Option<String>,
    /// The time at which the webhook last changed.
    pub updated_at: Time,
    /// The signing secret. It is returned only once, when the webhook is created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// The settings, without the secret. You can send this object back unchanged in a request.
    pub config: WebhookConfig,
}

impl From<WebhookInfo> for WebhookView {
    fn from(WebhookInfo { url, webhook, secret, is_paused, suspension }: WebhookInfo) -> Self {
        let status = match suspension {
            Some(_) => "suspended",
            None if is_paused => "paused",
            None => "active",
        };
        Self {
            status: status.to_owned(),
            status_detail: suspension.map(str::to_owned),
            set_by: webhook.creator.user_name,
            api_key_id: match webhook.creator.credential {
                CredentialId::ApiKey(id) => Some(id.to_string()),
                _ => None,
            },
            updated_at: Time(webhook.updated_ms),
            secret: secret.map(|it| it.as_str().to_owned()),
            config: WebhookConfig {
                url,
                secret: None,
                max_in_flight: webhook.max_in_flight.try_into().ok(),
                timeout_seconds: webhook.timeout_seconds.try_into().ok(),
            },
        }
    }
}
