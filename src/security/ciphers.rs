//! AES-256-GCM with short-lived keys: sealing in place, and the few expanded keys used last.

use aes_gcm::aead::AeadInOut;
use aes_gcm::{Aes256Gcm, KeyInit};
use std::sync::{Arc, Mutex, PoisonError};

/// Bytes of the proof at the end of all that is sealed.
pub(super) const TAG_BYTES: usize = 16;

/// Bytes of a nonce.
pub(super) const NONCE_BYTES: usize = 12;

/// A cipher from its key.
pub(super) fn cipher(key: &[u8; 32]) -> Aes256Gcm {
    Aes256Gcm::new(key.into())
}

/// Appends `plaintext`, sealed, to `out`.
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
    let tag = cipher
        .encrypt_inout_detached(nonce.into(), aad, (&mut out[start..]).into())
        .expect("the plaintext is far below the 64 GiB limit of AES-GCM");
    out.extend_from_slice(&tag);
}

/// What was sealed; `None` when key, nonce, associated data or bytes are not those of the sealing.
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

/// Expanded keys held at once by one cache: about 1 KiB each, so that one per live origin of a
/// stream finds room and a node with very many streams still stays small.
const CACHE_ENTRIES_MAX: usize = 4;

/// The ciphers used last, by what names their keys. Deriving and expanding a key takes a third of
/// the time of sealing 1 KiB, and messages come in runs under one key.
pub(super) struct CipherCache<Id> {
    /// The one used last comes first; at most [`CACHE_ENTRIES_MAX`].
    recent: Mutex<Vec<(Id, Arc<Aes256Gcm>)>>,
}

impl<Id: Eq> CipherCache<Id> {
    pub(super) fn new() -> Self {
        Self { recent: Mutex::new(Vec::new()) }
    }

    /// The cipher kept under the name.
    pub(super) fn get(&self, id: &Id) -> Option<Arc<Aes256Gcm>> {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        let index = recent.iter().position(|(cached, _)| cached == id)?;
        recent[..=index].rotate_right(1);
        Some(Arc::clone(&recent[0].1))
    }

    /// Keeps a cipher; the one unused for longest makes room.
    pub(super) fn insert(&self, id: Id, cipher: Arc<Aes256Gcm>) {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        if recent.iter().any(|(cached, _)| *cached == id) {
            return; // Another thread was quicker.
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
