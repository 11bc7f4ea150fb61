//! Secret access keys, and the cryptography of AWS Signature Version 4.
//!
//! Verifying a signature takes the secret itself, so a hash of it will not do. An API key's record
//! holds a random key, wrapped like a stream's data key, from which the secret is derived.

use super::keys::{DataKey, subkey};
use aws_lc_rs::{digest, hmac};
use zeroize::Zeroizing;

/// Letters and digits, so that a secret can be put into a URL without escaping.
const ALPHABET: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
const SECRET_CHARS: usize = 40;

/// The secret with which a client signs its requests: 40 letters and digits, or 238 random bits.
pub struct SecretAccessKey(Zeroizing<String>);

impl SecretAccessKey {
    /// Derives the secret from the key in an API key's record.
    pub fn derive(key: &DataKey) -> Self {
        let bytes = subkey(key.bytes(), &[b"tertulia/1 secret access key"]);
        let mut text = Zeroizing::new(String::with_capacity(SECRET_CHARS));
        for half in [&bytes[..16], &bytes[16..]] {
            let mut number = half.iter().fold(0_u128, |sum, byte| (sum << 8) | u128::from(*byte));
            for _ in 0..SECRET_CHARS / 2 {
                text.push(char::from(ALPHABET[(number % 62) as usize]));
                number /= 62;
            }
        }
        Self(text)
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Derives the signing key for a credential scope: `DATE/REGION/SERVICE/aws4_request`.
    pub fn signing_key(&self, scope: &str) -> SigningKey {
        let first = Zeroizing::new(["AWS4", self.as_str()].concat());
        let next = |key: hmac::Key, part: &str| {
            hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&key, part.as_bytes()).as_ref())
        };
        SigningKey(scope.split('/').fold(hmac::Key::new(hmac::HMAC_SHA256, first.as_bytes()), next))
    }
}

/// The key that signs requests for one day, region and service.
pub struct SigningKey(hmac::Key);

impl SigningKey {
    /// Returns whether `signature` was made for `string_to_sign`, comparing in constant time.
    pub fn verify(&self, string_to_sign: &str, signature: &[u8; 32]) -> bool {
        hmac::verify(&self.0, string_to_sign.as_bytes(), signature).is_ok()
    }
}

/// Computes a SHA-256 hash with the TLS library, which is twice as fast as pure Rust on CPUs
/// without SHA instructions.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest::digest(&digest::SHA256, bytes).as_ref());
    hash
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Changing the derivation would invalidate every secret access key.
    #[test]
    fn secret_matches_golden_value() {
        let secret = SecretAccessKey::derive(&DataKey::from_bytes(Zeroizing::new([5; 32])));
        assert_eq!(secret.as_str(), "QLlhfLuuJFHifIfzvLNrtFajACf2xovdVvzYDRGR");
    }

    /// The signature was computed by botocore.
    #[test]
    fn signature_is_valid_only_for_its_scope_and_text() {
        let secret = SecretAccessKey(Zeroizing::new("secret".to_owned()));
        let hex = "5c854ff29b916c8671a8e37cea13ced252fdaf54c6060fc56235ef5488664260";
        let signature: [u8; 32] =
            std::array::from_fn(|i| u8::from_str_radix(&hex[2 * i..2 * i + 2], 16).unwrap());
        let key = secret.signing_key("20260102/us-east-1/sqs/aws4_request");
        assert!(key.verify("text", &signature));
        assert!(!key.verify("text.", &signature));
        let next_day = secret.signing_key("20260103/us-east-1/sqs/aws4_request");
        assert!(!next_day.verify("text", &signature));
    }
}
