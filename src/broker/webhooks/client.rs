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
}

impl Endpoint {
    pub(crate) fn encrypt(&self, key: &DataKey, revision: Generation, rng: &dyn Rng) -> Vec<u8> {
        let plaintext = Zeroizing::new([self.secret.to_text().as_str(), &self.url].join(" "));
        encrypt_webhook(key, revision, plaintext.as_bytes(), rng)
    }

    pub(crate) fn decrypt(key: &DataKey, webhook: &Webhook) -> BrokerResult<Self> {
        let decode = || {
            let bytes = Zeroizing::new(decrypt_webhook(key, webhook.revision, &webhook.endpoint)?);
            let (secret, url) = std::str::from_utf8(&bytes).ok()?.split_once(' ')?;
            Some(Self { url: url.to_owned(), secret: WebhookSecret::parse(secret)? })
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
