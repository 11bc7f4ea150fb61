//! AES-256-GCM with short-lived keys: in-place encryption and a small LRU cache of expanded keys.

use aes_gcm::aead::AeadInOut;
use aes_gcm::{Aes256Gcm, KeyInit};
use parking_lot::Mutex;
use std::sync::Arc;

/// The size of the authentication tag at the end of every ciphertext.
pub(super) const TAG_BYTES: usize = 16;

pub(super) const NONCE_BYTES: usize = 12;

/// Returns the epoch that selects the subkey, so that each is used at most 2^32 times
/// (OnlySubkeysEncrypt).
pub(super) fn epoch_of(counter: u64) -> u32 {
    (counter >> 32) as u32
}

/// Returns the nonce for a counter value, which must not be used twice with one key.
pub(super) fn nonce_of(counter: u64) -> [u8; NONCE_BYTES] {
    let mut nonce = [0; NONCE_BYTES];
    nonce[4..].copy_from_slice(&counter.to_be_bytes());
    nonce
}

/// Creates a cipher from a key.
pub(super) fn cipher(key: &[u8; 32]) -> Aes256Gcm {
    Aes256Gcm::new(key.into())
}

/// Encrypts `plaintext` and appends the ciphertext and tag to `out`.
pub(super) fn encrypt_into(
    cipher: &Aes256Gcm,
    nonce: &[u8; NONCE_BYTES],
    aad: &[u8],
    plaintext: &[u8],
    out: &mut Vec<u8>,
) {
    let start = out.len();
    out.reserve(plaintext.len() + TAG_BYTES);
    out.extend_from_slice(plaintext);
    let tag = encrypt_in_place(cipher, nonce, aad, &mut out[start..]);
    out.extend_from_slice(&tag);
}

/// Encrypts `bytes`, and returns the tag.
pub(super) fn encrypt_in_place(
    cipher: &Aes256Gcm,
    nonce: &[u8; NONCE_BYTES],
    aad: &[u8],
    bytes: &mut [u8],
) -> [u8; TAG_BYTES] {
    let tag = cipher.encrypt_inout_detached(nonce.into(), aad, bytes.into());
    tag.expect("the plaintext is far below the 64 GiB limit of AES-GCM").into()
}

/// Decrypts `ciphertext`. Returns `None` if the key, nonce, associated data or ciphertext fails
/// authentication.
pub(super) fn decrypt(
    cipher: &Aes256Gcm,
    nonce: &[u8; NONCE_BYTES],
    aad: &[u8],
    ciphertext: &[u8],
) -> Option<Vec<u8>> {
    let (body, tag) = ciphertext.split_last_chunk::<TAG_BYTES>()?;
    let mut plaintext = body.to_vec();
    cipher
        .decrypt_inout_detached(nonce.into(), aad, plaintext.as_mut_slice().into(), tag.into())
        .ok()?;
    Some(plaintext)
}

/// Maximum number of expanded keys per cache, at about 1 KiB each. This is enough for one key per
/// active origin of a stream, and keeps memory usage low on a node with many streams.
const CACHE_ENTRIES_MAX: usize = 4;

/// An LRU cache of ciphers by key id. Deriving and expanding a key takes a third as long as
/// encrypting 1 KiB, and consecutive messages usually share a key.
pub(super) struct CipherCache<Id> {
    /// Up to [`CACHE_ENTRIES_MAX`] entries, most recently used first.
    recent: Mutex<Vec<(Id, Arc<Aes256Gcm>)>>,
}

impl<Id: Eq> CipherCache<Id> {
    pub(super) fn new() -> Self {
        Self { recent: Mutex::new(Vec::new()) }
    }

    /// Returns the cached cipher for `id` and marks it as most recently used.
    pub(super) fn get(&self, id: &Id) -> Option<Arc<Aes256Gcm>> {
        let mut recent = self.recent.lock();
        let index = recent.iter().position(|(cached, _)| cached == id)?;
        recent[..=index].rotate_right(1);
        Some(Arc::clone(&recent[0].1))
    }

    /// Caches a cipher, evicting the least recently used one if the cache is full.
    pub(super) fn insert(&self, id: Id, cipher: Arc<Aes256Gcm>) {
        let mut recent = self.recent.lock();
        if recent.iter().any(|(cached, _)| *cached == id) {
            return; // Another thread inserted it first.
        }
        recent.truncate(CACHE_ENTRIES_MAX - 1);
        recent.insert(0, (id, cipher));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_recently_used_cipher_is_evicted() {
        let ciphers = CipherCache::new();
        for id in 0..CACHE_ENTRIES_MAX {
            ciphers.insert(id, Arc::new(cipher(&[0; 32])));
        }
        assert!(ciphers.get(&0).is_some());
        ciphers.insert(99, Arc::new(cipher(&[0; 32])));
        assert!(ciphers.get(&0).is_some());
        assert!(ciphers.get(&99).is_some());
        assert!(ciphers.get(&1).is_none());
    }
}
