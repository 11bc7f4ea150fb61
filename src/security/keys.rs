//! The cluster secret, the keys derived from it, and per-stream data keys.

use super::ciphers::{self, CipherCache, NONCE_BYTES};
use super::encryption::SubkeyId;
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use hkdf::Hkdf;
use sha2::Sha256;
use std::sync::Arc;
use subtle::ConstantTimeEq as _;
use tertulia_base::ids::Generation;
use tertulia_base::rng::Rng;
use zeroize::Zeroizing;

pub const SECRET_BYTES_MIN: usize = 32;

/// Accepts base64 with or without padding, since the tools that generate secrets differ.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The reason a cluster secret is invalid. It never includes the secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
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
}

/// The secret shared by the nodes of a cluster. It consists of at least 32 random bytes.
pub struct ClusterSecret(Zeroizing<Vec<u8>>);

impl ClusterSecret {
    /// Parses a base64 secret, ignoring surrounding whitespace such as a trailing newline.
    ///
    /// # Errors
    /// Returns a [`SecretError`] if the text is not base64 or the secret is too short.
    pub fn parse(text: &str) -> Result<Self, SecretError> {
        let mut bytes = Zeroizing::new(Vec::with_capacity(text.len()));
        BASE64.decode_vec(text.trim(), &mut bytes).map_err(|_| SecretError::NotBase64)?;
        if bytes.len() < SECRET_BYTES_MIN {
            return Err(SecretError::TooShort { bytes: bytes.len() });
        }
        Ok(Self(bytes))
    }

    /// Generates a random secret.
    #[must_use]
    pub fn generate(rng: &dyn Rng) -> Self {
        let mut bytes = Zeroizing::new(vec![0; SECRET_BYTES_MIN]);
        rng.fill(&mut bytes);
        Self(bytes)
    }

    /// Encodes the secret in the format that [`ClusterSecret::parse`] reads.
    #[must_use]
    pub fn to_base64(&self) -> Zeroizing<String> {
        Zeroizing::new(BASE64.encode(&*self.0))
    }
}

/// The long-lived keys of a cluster: HKDF-SHA256(secret, salt = cluster name, label) [F6]. They are
/// identical on every node, and none of them encrypts data directly [F7].
pub struct Keys {
    id: u32,
    /// Derives the subkeys for receipts.
    pub(super) receipt: Zeroizing<[u8; 32]>,
    /// The seed for the private key of the client CA. It is longer than a P-256 scalar, so that
    /// modular reduction introduces no bias.
    pub(super) client_ca: Zeroizing<[u8; 48]>,
    /// The seed for the private key of the node CA, used like `client_ca`.
    pub(super) node_ca: Zeroizing<[u8; 48]>,
    /// Derives the subkeys for datagrams.
    pub(super) gossip: Zeroizing<[u8; 32]>,
    /// Derives the keys that wrap data keys.
    store: Zeroizing<[u8; 32]>,
    /// Authenticates pagination cursors.
    cursor: MacKey,
    /// The setup token.
    setup: Zeroizing<[u8; 32]>,
}

impl Keys {
    /// Derives all keys of the named cluster.
    #[must_use]
    pub fn derive(secret: &ClusterSecret, cluster_name: &str) -> Self {
        let hkdf = Hkdf::<Sha256>::new(Some(cluster_name.as_bytes()), &secret.0);
        Self {
            id: u32::from_be_bytes(*expand(&hkdf, &[b"tertulia/1 key id"])),
            receipt: expand(&hkdf, &[b"tertulia/1 receipts"]),
            client_ca: expand(&hkdf, &[b"tertulia/1 client ca"]),
            node_ca: expand(&hkdf, &[b"tertulia/1 node ca"]),
            gossip: expand(&hkdf, &[b"tertulia/1 gossip"]),
            store: expand(&hkdf, &[b"tertulia/1 store"]),
            cursor: MacKey::new(&expand(&hkdf, &[b"tertulia/1 cursors"])),
            setup: expand(&hkdf, &[b"tertulia/1 setup token"]),
        }
    }

    /// Returns a fingerprint of the secret and the cluster name that does not reveal the secret.
    /// Stored rows include it, to detect a wrong secret and to identify a previous one.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Returns the token for registering the first administrator. It is the same on every node and
    /// does not reveal the secret.
    #[must_use]
    pub fn setup_token(&self) -> Zeroizing<String> {
        let mut token = Zeroizing::new(String::with_capacity(48));
        token.push_str("ttf_");
        URL_SAFE_NO_PAD.encode_string(&self.setup[..], &mut token);
        token
    }

    /// Returns whether `text` is the setup token, comparing in constant time.
    #[must_use]
    pub fn is_setup_token(&self, text: &str) -> bool {
        text.trim().as_bytes().ct_eq(self.setup_token().as_bytes()).into()
    }

    /// Wraps a stream's data key for storage in its record. The result has 61 bytes: format tag,
    /// nonce and encrypted key.
    #[must_use]
    pub fn wrap(&self, generation: Generation, key: &DataKey, rng: &dyn Rng) -> Vec<u8> {
        let nonce = rng.bytes();
        let mut out = Vec::with_capacity(WRAPPED_BYTES);
        out.push(WRAP_FORMAT);
        out.extend_from_slice(&nonce);
        let cipher = ciphers::cipher(&self.wrapping_key(generation));
        ciphers::encrypt_into(&cipher, &nonce, &wrap_aad(generation), &*key.0.bytes, &mut out);
        out
    }

    /// Reverses [`Keys::wrap`]. Returns `None` unless the key was wrapped for the same generation
    /// under the same secret.
    #[must_use]
    pub fn unwrap(&self, generation: Generation, wrapped: &[u8]) -> Option<DataKey> {
        let (&WRAP_FORMAT, rest) = wrapped.split_first()? else {
            return None;
        };
        let (nonce, ciphertext) = rest.split_first_chunk::<NONCE_BYTES>()?;
        let cipher = ciphers::cipher(&self.wrapping_key(generation));
        let plaintext = ciphers::decrypt(&cipher, nonce, &wrap_aad(generation), ciphertext)?;
        let plaintext = Zeroizing::new(plaintext);
        let mut bytes = Zeroizing::new([0; 32]);
        if plaintext.len() != bytes.len() {
            return None;
        }
        bytes.copy_from_slice(&plaintext);
        Some(DataKey::from_bytes(bytes))
    }

    /// Computes a MAC over the parts of a cursor, so that clients cannot forge one. The MAC covers
    /// the boundaries between the parts.
    #[must_use]
    pub fn cursor_mac(&self, parts: &[&[u8]]) -> [u8; 16] {
        let mac = self.cursor.mac(parts);
        let mut truncated = [0; 16];
        truncated.copy_from_slice(&mac[..16]);
        truncated
    }

    /// Derives one key per generation, so that the store key never encrypts data directly [F7].
    fn wrapping_key(&self, generation: Generation) -> Zeroizing<[u8; 32]> {
        subkey(&self.store, &[b"tertulia/1 wrap", &generation.0])
    }
}

const WRAP_FORMAT: u8 = 1;
const WRAPPED_BYTES: usize = 1 + NONCE_BYTES + 32 + ciphers::TAG_BYTES;

fn wrap_aad(generation: Generation) -> [u8; 17] {
    let mut out = [WRAP_FORMAT; 17];
    out[1..].copy_from_slice(&generation.0);
    out
}

/// A stream's key, generated randomly for each generation. Messages are encrypted under subkeys of
/// it. Clones share the key and its cache.
#[derive(Clone)]
pub struct DataKey(Arc<DataKeyInner>);

struct DataKeyInner {
    bytes: Zeroizing<[u8; 32]>,
    mac: MacKey,
    subkeys: CipherCache<SubkeyId>,
}

impl DataKey {
    /// Generates a random key.
    #[must_use]
    pub fn generate(rng: &dyn Rng) -> Self {
        let mut bytes = Zeroizing::new([0; 32]);
        rng.fill(&mut *bytes);
        Self::from_bytes(bytes)
    }

    pub(super) fn from_bytes(bytes: Zeroizing<[u8; 32]>) -> Self {
        let mac = MacKey::new(&subkey(&bytes, &[b"tertulia/1 content"]));
        Self(Arc::new(DataKeyInner { bytes, mac, subkeys: CipherCache::new() }))
    }

    /// Returns the raw key. Use it only to derive subkeys.
    pub(super) fn bytes(&self) -> &[u8; 32] {
        &self.0.bytes
    }

    /// Returns the key for `content_mac`.
    pub(super) fn mac_key(&self) -> &MacKey {
        &self.0.mac
    }

    /// Returns the cache of recently used subkeys.
    pub(super) fn subkeys(&self) -> &CipherCache<SubkeyId> {
        &self.0.subkeys
    }
}

/// Derives a subkey with HKDF-Expand. The extract step is unnecessary because `key` is uniformly
/// random. The parts of `info` are concatenated, so callers must pass one label and fixed-length
/// parts.
pub(super) fn subkey(key: &[u8; 32], info: &[&[u8]]) -> Zeroizing<[u8; 32]> {
    let hkdf = Hkdf::<Sha256>::from_prk(key).expect("the key is as long as a SHA-256 hash");
    expand(&hkdf, info)
}

fn expand<const N: usize>(hkdf: &Hkdf<Sha256>, info: &[&[u8]]) -> Zeroizing<[u8; N]> {
    let mut out = Zeroizing::new([0; N]);
    hkdf.expand_multi_info(info, &mut *out).expect("HKDF-SHA256 can output up to 8,160 bytes");
    out
}

/// An HMAC-SHA256 key. Hashing is a large part of the cost of a send, so this uses the TLS
/// library's implementation, which is twice as fast as pure Rust on CPUs without SHA instructions.
pub(super) struct MacKey(hmac::Key);

impl MacKey {
    pub(super) fn new(key: &[u8; 32]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, key))
    }

    /// Computes the MAC of `parts`, each prefixed with its length (8 bytes, little endian).
    pub(super) fn mac(&self, parts: &[&[u8]]) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.0);
        for part in parts {
            context.update(&(part.len() as u64).to_le_bytes());
            context.update(part);
        }
        tag_bytes(&context.sign())
    }

    /// Computes the MAC of the concatenated `parts`. All parts but the last must have a fixed
    /// length.
    pub(super) fn mac_concatenated(&self, parts: &[&[u8]]) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.0);
        parts.iter().for_each(|part| context.update(part));
        tag_bytes(&context.sign())
    }
}

fn tag_bytes(tag: &hmac::Tag) -> [u8; 32] {
    tag.as_ref().try_into().expect("an HMAC-SHA256 tag has 32 bytes")
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tertulia_base::rng::SystemRng;

    /// Returns the keys for the golden vectors: secret bytes 0 to 31, cluster name "prod".
    pub(crate) fn golden_keys() -> Keys {
        let secret = ClusterSecret(Zeroizing::new((0..32).collect()));
        Keys::derive(&secret, "prod")
    }

    pub(crate) fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn secret_round_trips_through_base64() {
        let secret = ClusterSecret::generate(&SystemRng);
        let text = secret.to_base64();
        assert_eq!(*ClusterSecret::parse(&text).unwrap().0, *secret.0);
        let with_whitespace = format!("  {}\n", text.trim_end_matches('='));
        assert_eq!(*ClusterSecret::parse(&with_whitespace).unwrap().0, *secret.0);
    }

    #[test]
    fn short_or_malformed_secret_is_rejected() {
        let short = BASE64.encode([7; 31]);
        assert_eq!(ClusterSecret::parse(&short).err(), Some(SecretError::TooShort { bytes: 31 }));
        let empty = ClusterSecret::parse("");
        assert_eq!(empty.err(), Some(SecretError::TooShort { bytes: 0 }));
        let malformed = ClusterSecret::parse("not base64!");
        assert_eq!(malformed.err(), Some(SecretError::NotBase64));
    }

    #[test]
    fn keys_differ_by_label_secret_and_cluster_name() {
        let keys = golden_keys();
        assert_ne!(*keys.store, *keys.receipt);
        assert_ne!(*keys.store, *keys.gossip);
        let secret = ClusterSecret(Zeroizing::new((0..32).collect()));
        assert_ne!(*Keys::derive(&secret, "test").store, *keys.store);
        assert_ne!(Keys::derive(&secret, "test").id(), keys.id());
        let other = ClusterSecret(Zeroizing::new((1..33).collect()));
        assert_ne!(*Keys::derive(&other, "prod").store, *keys.store);
    }

    /// Changing a derivation would lock every existing cluster out of its data.
    #[test]
    fn derivation_matches_golden_values() {
        let keys = golden_keys();
        assert_eq!(keys.id(), GOLDEN_ID);
        assert_eq!(hex(&*keys.receipt), GOLDEN_RECEIPT);
        assert_eq!(hex(&*keys.store), GOLDEN_STORE);
        assert_eq!(hex(&*keys.client_ca), GOLDEN_CLIENT_CA);
        assert_eq!(hex(&*keys.node_ca), GOLDEN_NODE_CA);
        assert_eq!(hex(&keys.cursor_mac(&[b"ab", b"c"])), GOLDEN_CURSOR_MAC);
    }

    #[test]
    fn wrapped_key_is_bound_to_its_generation() {
        let keys = golden_keys();
        let key = DataKey::generate(&SystemRng);
        let generation = Generation::random(&SystemRng);
        let wrapped = keys.wrap(generation, &key, &SystemRng);
        assert_eq!(wrapped.len(), WRAPPED_BYTES);
        let unwrapped = keys.unwrap(generation, &wrapped).unwrap();
        assert_eq!(unwrapped.bytes(), key.bytes());
        assert!(keys.unwrap(Generation::random(&SystemRng), &wrapped).is_none());
        let other_keys = Keys::derive(&ClusterSecret::generate(&SystemRng), "prod");
        assert!(other_keys.unwrap(generation, &wrapped).is_none());
        for index in 0..wrapped.len() {
            let mut tampered = wrapped.clone();
            tampered[index] ^= 1;
            assert!(keys.unwrap(generation, &tampered).is_none());
            assert!(keys.unwrap(generation, &wrapped[..index]).is_none());
        }
    }

    /// Keys wrapped by an earlier release must stay readable.
    #[test]
    fn golden_wrapped_key_unwraps() {
        let wrapped = (0..GOLDEN_WRAPPED.len())
            .step_by(2)
            .map(|index| u8::from_str_radix(&GOLDEN_WRAPPED[index..index + 2], 16).unwrap())
            .collect::<Vec<_>>();
        let key = golden_keys().unwrap(Generation([9; 16]), &wrapped).unwrap();
        assert_eq!(key.bytes(), &[5; 32]);
    }

    #[test]
    fn cursor_mac_depends_on_part_boundaries() {
        let keys = golden_keys();
        assert_ne!(keys.cursor_mac(&[b"ab", b"c"]), keys.cursor_mac(&[b"a", b"bc"]));
        assert_ne!(keys.cursor_mac(&[b"abc"]), keys.cursor_mac(&[b"abc", b""]));
    }

    const GOLDEN_ID: u32 = 0x42403365;
    const GOLDEN_RECEIPT: &str = "5509e4530ff240230ec3a71b40bff2195b5b6b1fae7187a5ee887bf8d4021ad4";
    const GOLDEN_STORE: &str = "d0c444fe22c41a24cf9d4dbe6363927aceb6748a7a56ccbb848a357a93274abe";
    const GOLDEN_CLIENT_CA: &str = "2cb9b3c771ff856e544b32b67a5621dd873ef02a27eed5568f4217a61367fce4de8af8a88fb99e723ed96ca2cb10c2c6";
    const GOLDEN_NODE_CA: &str = "f8b3f5698266e493cf66af520e2aa8e86feddbea4eb5ae6905354d104d969077b671166467b11733d075c398a6a1dc87";
    const GOLDEN_CURSOR_MAC: &str = "c4723dd407299e71cec64655016fdabb";
    const GOLDEN_WRAPPED: &str = "01000102030405060708090a0bf4d0d014dee28a2907526ade7e6ce0fe14e63ef924854c223d3b9dcd03a29fd8776e9591e701c26e90d1038780455295";
}
