//! The cluster secret. During a rotation it is a list: the first entry encrypts and signs, and all
//! entries are accepted.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde::{Deserialize, Serialize};
use tertulia_base::rng::Rng;
use zeroize::Zeroizing;

/// The minimum length of a secret.
pub const SECRET_BYTES_MIN: usize = 32;
/// The maximum number of secrets in the list. A rotation needs two.
pub const SECRETS_MAX: usize = 4;

/// Accepts base64 with or without padding, since the tools that generate secrets differ.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// A fingerprint of a secret and the cluster name that does not reveal the secret. It is displayed
/// as 8 hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecretId(pub u32);

impl std::fmt::Display for SecretId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// The reason a cluster secret is invalid. It never includes the secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    /// The secret is not standard base64 (the alphabet with `+` and `/`).
    #[error("the cluster secret is not valid base64; generate one with `openssl rand -base64 32`")]
    NotBase64,
    /// The secret is shorter than [`SECRET_BYTES_MIN`].
    #[error(
        "the cluster secret has {bytes} bytes but needs at least 32 random bytes; generate one with `openssl rand -base64 32`"
    )]
    TooShort {
        /// The decoded length.
        bytes: usize,
    },
    /// The secret equals an earlier entry of the list.
    #[error("the cluster secret is listed twice; remove the duplicate")]
    Duplicate,
    /// The list has more than [`SECRETS_MAX`] entries.
    #[error(
        "{count} cluster secrets are listed, but at most 4 are allowed; remove the unused ones"
    )]
    TooMany {
        /// The number of entries.
        count: usize,
    },
    /// One entry of a list is invalid.
    #[error("entry {position} of the list: {error}")]
    Entry {
        /// The position in the list, starting at 1.
        position: usize,
        error: Box<SecretError>,
    },
}

/// The secrets shared by the nodes of a cluster: 1 to [`SECRETS_MAX`] different entries of at least
/// 32 random bytes each.
pub struct ClusterSecret(pub(super) Vec<Zeroizing<Vec<u8>>>);

impl ClusterSecret {
    /// Parses base64 secrets that are separated by commas or newlines. Ignores whitespace around
    /// an entry, and empty entries.
    ///
    /// # Errors
    /// Returns a [`SecretError`] if an entry is invalid or repeated, or if there are too many.
    pub fn parse(text: &str) -> Result<Self, SecretError> {
        let entries: Vec<&str> =
            text.split([',', '\n']).map(str::trim).filter(|entry| !entry.is_empty()).collect();
        match entries.len() {
            0 => return Err(SecretError::TooShort { bytes: 0 }),
            count if count > SECRETS_MAX => return Err(SecretError::TooMany { count }),
            _ => {}
        }

        let mut list = Self(Vec::new());
        for (index, entry) in entries.iter().enumerate() {
            list.push(entry).map_err(|error| match entries.len() {
                1 => error,
                _ => SecretError::Entry { position: index + 1, error: Box::new(error) },
            })?;
        }
        Ok(list)
    }

    fn push(&mut self, entry: &str) -> Result<(), SecretError> {
        let mut bytes = Zeroizing::new(Vec::with_capacity(entry.len()));
        BASE64.decode_vec(entry, &mut bytes).map_err(|_| SecretError::NotBase64)?;
        if bytes.len() < SECRET_BYTES_MIN {
            return Err(SecretError::TooShort { bytes: bytes.len() });
        }
        if self.0.contains(&bytes) {
            return Err(SecretError::Duplicate);
        }
        self.0.push(bytes);
        Ok(())
    }

    /// Generates a single random secret.
    pub fn generate(rng: &dyn Rng) -> Self {
        let mut bytes = Zeroizing::new(vec![0; SECRET_BYTES_MIN]);
        rng.fill(&mut bytes);
        Self(vec![bytes])
    }

    /// Encodes the secrets, one per line, without a trailing newline.
    pub fn to_base64(&self) -> Zeroizing<String> {
        // Preallocate, because reallocating would leave a copy of the secrets in memory.
        let capacity = self.0.iter().map(|bytes| 2 * bytes.len()).sum();
        let mut text = Zeroizing::new(String::with_capacity(capacity));
        for bytes in &self.0 {
            if !text.is_empty() {
                text.push('\n');
            }
            BASE64.encode_string(bytes.as_slice(), &mut text);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tertulia_base::rng::SystemRng;

    fn parse_error(text: &str) -> Option<SecretError> {
        ClusterSecret::parse(text).err()
    }

    #[test]
    fn secret_round_trips_through_base64() {
        let secret = ClusterSecret::generate(&SystemRng);
        let text = secret.to_base64();
        assert!(ClusterSecret::parse(&text).unwrap().0 == secret.0);
        let with_whitespace = format!("  {}\n", text.trim_end_matches('='));
        assert!(ClusterSecret::parse(&with_whitespace).unwrap().0 == secret.0);
    }

    #[test]
    fn short_or_malformed_secret_is_rejected() {
        let short = BASE64.encode([7; 31]);
        assert_eq!(parse_error(&short), Some(SecretError::TooShort { bytes: 31 }));
        assert_eq!(parse_error(""), Some(SecretError::TooShort { bytes: 0 }));
        assert_eq!(parse_error(" ,\n"), Some(SecretError::TooShort { bytes: 0 }));
        assert_eq!(parse_error("not base64!"), Some(SecretError::NotBase64));
    }

    #[test]
    fn list_is_separated_by_commas_or_newlines() {
        let first = BASE64.encode([2; 32]);
        let second = BASE64.encode([1; 32]);
        for separator in [",", " , ", "\n", "\r\n\n"] {
            let list = ClusterSecret::parse(&format!("{first}{separator}{second}\n")).unwrap();
            assert_eq!(*list.to_base64(), format!("{first}\n{second}"));
        }
    }

    #[test]
    fn invalid_list_is_rejected_without_quoting_it() {
        let valid = BASE64.encode([2; 32]);
        let second = |error| Some(SecretError::Entry { position: 2, error: Box::new(error) });
        let repeated = format!("{valid},{}", valid.trim_end_matches('='));
        assert_eq!(parse_error(&repeated), second(SecretError::Duplicate));
        assert!(!parse_error(&repeated).unwrap().to_string().contains(&valid[..8]));
        assert_eq!(parse_error(&format!("{valid}\n!")), second(SecretError::NotBase64));
        let entries: Vec<String> = (0..5_u8).map(|byte| BASE64.encode([byte; 32])).collect();
        assert_eq!(parse_error(&entries[..SECRETS_MAX].join(",")), None);
        assert_eq!(parse_error(&entries.join(",")), Some(SecretError::TooMany { count: 5 }));
    }
}
