//! The interface to the HTTP client that calls webhook endpoints.

use crate::{BrokerError, BrokerResult, ReceivedMessage};
use futures_util::future::BoxFuture;
use std::time::Duration;
use tertulia_base::env::Rng;
use tertulia_base::ids::{Generation, UserId};
use tertulia_protocol::record::Webhook;
use tertulia_security::encryption::{decrypt_webhook, encrypt_webhook};
use tertulia_security::{DataKey, WebhookSecret};
use zeroize::Zeroizing;

/// Where requests go, and how they are signed. The URL may contain a token, so it is never logged.
#[derive(Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub url: String,
    pub secret: WebhookSecret,
    /// The `Authorization` header, in printable ASCII. Empty if there is none.
    pub authorization: Zeroizing<String>,
    /// Whether a 202 response acknowledges the message.
    pub ack_on_202: bool,
}

impl Endpoint {
    /// Returns the header for an endpoint at `url` that replaces `current`. A stored header never
    /// goes to another URL, or anyone who may set the webhook could read it.
    pub(crate) fn next_authorization(
        current: Option<&Self>,
        url: &str,
        requested: Option<Zeroizing<String>>,
    ) -> Zeroizing<String> {
        let kept = || current.filter(|it| it.url == url).map(|it| it.authorization.clone());
        requested.or_else(kept).unwrap_or_default()
    }

    /// Returns three lines: `SECRET URL`, `ack_on_202` and `authorization`.
    pub(super) fn encode(&self) -> Zeroizing<String> {
        let secret = self.secret.to_text();
        let ack_on_202 = if self.ack_on_202 { "true" } else { "false" };
        let parts = [secret.as_str(), " ", &self.url, "\n", ack_on_202, "\n", &self.authorization];
        Zeroizing::new(parts.concat())
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let mut lines = text.split('\n');
        let (secret, url) = lines.next()?.split_once(' ')?;
        let secret = WebhookSecret::parse(secret)?;
        let ack_on_202 = lines.next()?.parse().ok()?;
        let authorization = Zeroizing::new(lines.next()?.to_owned());

        // A further line would be lost in the next change, so new settings are fields of `Webhook`.
        let endpoint = Self { url: url.to_owned(), secret, authorization, ack_on_202 };
        lines.next().is_none().then_some(endpoint)
    }

    pub(crate) fn encrypt(&self, key: &DataKey, revision: Generation, rng: &dyn Rng) -> Vec<u8> {
        encrypt_webhook(key, revision, self.encode().as_bytes(), rng)
    }

    pub(crate) fn decrypt(key: &DataKey, webhook: &Webhook) -> BrokerResult<Self> {
        let decode = || {
            let bytes = Zeroizing::new(decrypt_webhook(key, webhook.revision, &webhook.endpoint)?);
            Self::decode(std::str::from_utf8(&bytes).ok()?)
        };
        decode().ok_or_else(|| {
            tracing::error!("failed to decrypt the endpoint of a webhook");
            BrokerError::Internal
        })
    }
}

/// What every request to an endpoint needs.
pub struct Call<'a> {
    pub endpoint: &'a Endpoint,
    /// The user whose share of this node's resources the request uses.
    pub user: UserId,
    /// The `webhook-id`, which is the same for every attempt to deliver a message.
    pub id: String,
    pub timeout: Duration,
}

/// The endpoint's response to a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// The message was processed.
    Processed,
    /// The endpoint will settle the message with its receipt.
    Accepted,
    /// The endpoint is busy, and wants the message again after this delay.
    RetryAfter(Duration),
    /// Contains the reason, which quotes neither the URL nor the response body.
    Failed(String),
}

/// Sends signed requests to the endpoints that the operator allows.
pub trait WebhookClient: Send + Sync {
    /// Checks that the URL is allowed, and that its endpoint echoes a challenge. The error explains
    /// the problem and its remedy.
    fn verify<'a>(&'a self, call: Call<'a>) -> BoxFuture<'a, Result<(), String>>;

    /// Delivers one message.
    fn deliver<'a>(
        &'a self,
        call: Call<'a>,
        message: ReceivedMessage,
    ) -> BoxFuture<'a, CallOutcome>;
}
