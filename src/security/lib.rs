//! Cryptography: key derivation, encryption at rest, password hashing, tokens, receipts and
//! certificates.
//!
//! This crate must not depend on permissions, storage, HTTP or the network. It verifies that a
//! credential is authentic, but does not decide what the credential allows.
//!
//! At startup a node parses the [`ClusterSecret`] and derives all [`Keys`] from it with HKDF-SHA256
//! (KeysDeriveFromClusterSecret). Requests then use [`Passwords`], [`Token`], [`encrypt_envelope`]
//! and [`ReceiptCipher`].
//!
//! Two rules hold throughout. A long-lived key never encrypts data itself: it derives subkeys that
//! each encrypt a bounded amount (OnlySubkeysEncrypt). Secrets are zeroed on drop and do not
//! implement `Debug`.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod backup;
mod certificate_names;
mod ciphers;
pub mod datagrams;
pub mod encryption;
pub mod keys;
pub mod passwords;
pub mod receipts;
mod secret;
pub mod signing;
pub mod tls;
pub mod tokens;
mod webhooks;

pub use certificate_names::{CertificateNames, is_host_name};
pub use datagrams::{DATAGRAM_OVERHEAD_BYTES, DatagramCipher, DatagramSender};
pub use encryption::{decrypt_envelope, encrypt_envelope};
pub use keys::{DataKey, Keys, required_secret};
pub use passwords::{HashQueueFull, Passwords};
pub use receipts::ReceiptCipher;
pub use secret::{ClusterSecret, SECRET_BYTES_MIN, SECRETS_MAX, SecretError, SecretId};
pub use signing::{SecretAccessKey, SigningKey, sha256};
pub use tls::peers::{PeerTls, node_id_of};
pub use tls::{Certificate, ClientCa, IssuedCert, ServingCert, TlsError, server_config};
pub use tokens::{
    HashedToken, Token, TokenHasher, TokenKind, generate_token, redact_tokens, token_hash,
};
pub use webhooks::WebhookSecret;
