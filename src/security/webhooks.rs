//! Webhook signatures, as specified by Standard Webhooks (<https://www.standardwebhooks.com>).

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use std::ops::RangeInclusive;
use tertulia_base::env::Rng;
use zeroize::Zeroizing;

const PREFIX: &str = "whsec_";
/// The key sizes that the specification allows.
const KEY_BYTES: RangeInclusive<usize> = 24..=64;

/// The symmetric key with which the requests of a webhook are signed.
#[derive(Clone, PartialEq, Eq)]
pub struct WebhookSecret(Zeroizing<Vec<u8>>);

impl std::fmt::Debug for WebhookSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WebhookSecret")
    }
}

impl WebhookSecret {
    /// Generates a key of 32 bytes.
    pub fn generate(rng: &dyn Rng) -> Self {
        Self(Zeroizing::new(rng.bytes::<32>().to_vec()))
    }

    /// Parses `whsec_` followed by 24 to 64 bytes in standard, padded base64.
    pub fn parse(text: &str) -> Option<Self> {
        let key = Zeroizing::new(STANDARD.decode(text.strip_prefix(PREFIX)?).ok()?);
        KEY_BYTES.contains(&key.len()).then_some(Self(key))
    }

    /// Reverses [`Self::parse`].
    pub fn to_text(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(PREFIX.to_owned());
        STANDARD.encode_string(&*self.0, &mut text);
        text
    }

    /// Returns the `webhook-signature` header for a request whose `webhook-id` is `id` and whose
    /// `webhook-timestamp` is `unix_seconds`.
    pub fn sign(&self, id: &str, unix_seconds: u64, body: &[u8]) -> String {
        let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &self.0));
        context.update(format!("{id}.{unix_seconds}.").as_bytes());
        context.update(body);
        format!("v1,{}", STANDARD.encode(context.sign()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// The test vector that the reference libraries share.
    #[test]
    fn signature_matches_reference_libraries() {
        let text = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
        let secret = WebhookSecret::parse(text).unwrap();
        assert_eq!(
            secret.sign("msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, br#"{"test": 2432232314}"#),
            "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="
        );
        assert_eq!(*secret.to_text(), text);
    }

    #[test]
    fn secret_needs_prefix_and_24_to_64_bytes() {
        let is_valid = |prefix: &str, length| {
            WebhookSecret::parse(&format!("{prefix}{}", STANDARD.encode(vec![7; length]))).is_some()
        };
        assert_eq!([23, 24, 64, 65].map(|it| is_valid(PREFIX, it)), [false, true, true, false]);
        assert!(!is_valid("", 32));
    }
}
