//! Receipts, which a consumer presents to settle a message. They are encrypted so that clients can
//! neither read nor forge them. Any node can decrypt a receipt issued by another node of the
//! cluster.

use super::ciphers::{self, CipherCache, TAG_BYTES, epoch_of, nonce_of};
use super::keys::{self, KeySet, Keys};
use super::secret::SecretId;
use aes_gcm::Aes256Gcm;
use base64::Engine as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tertulia_base::ids::{Incarnation, NodeId};
use tertulia_base::limits::RECEIPT_CHARS_MAX;
use tertulia_base::rng::Rng;
use tertulia_base::simd_base64::URL_SAFE_NO_PAD;

const FORMAT: u8 = 1;
/// Domain separation label. Data encrypted for another purpose cannot be decrypted as a receipt.
const PURPOSE: &[u8; 18] = b"tertulia/1 receipt";
/// The size of the header, which holds the format, secret id, node, incarnation, salt and counter.
const HEADER_BYTES: usize = 1 + 4 + 4 * 8;

/// The largest plaintext whose receipt fits in [`RECEIPT_CHARS_MAX`].
pub const RECEIPT_BYTES_MAX: usize = RECEIPT_CHARS_MAX / 4 * 3 - HEADER_BYTES - TAG_BYTES;

/// Identifies a subkey of the receipt key. Sent in the plaintext header.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SubkeyId {
    secret: SecretId,
    node: NodeId,
    incarnation: Incarnation,
    /// Random for each `ReceiptCipher`. Without it, a node restored from a snapshot could reuse an
    /// incarnation and repeat nonces.
    salt: u64,
    /// The upper half of the counter. A subkey encrypts 2^32 receipts (OnlySubkeysEncrypt).
    epoch: u32,
}

/// Encrypts the receipts of one incarnation of a node, and decrypts those of any node.
pub struct ReceiptCipher {
    keys: Keys,
    node: NodeId,
    incarnation: Incarnation,
    salt: u64,
    /// The number of receipts encrypted so far. It serves as the nonce, so nonces never repeat
    /// under a subkey.
    counter: AtomicU64,
    subkeys: CipherCache<SubkeyId>,
}

impl ReceiptCipher {
    /// Creates a cipher for this incarnation of the node.
    pub fn new(keys: &Keys, node: NodeId, incarnation: Incarnation, rng: &dyn Rng) -> Self {
        Self {
            keys: keys.clone(),
            node,
            incarnation,
            salt: rng.u64(),
            counter: AtomicU64::new(0),
            subkeys: CipherCache::new(),
        }
    }

    /// Encrypts `plaintext` and encodes it as base64url. The result has 4 characters per 3 bytes,
    /// plus 71 for the header and tag.
    ///
    /// # Panics
    /// Panics if `plaintext` is longer than [`RECEIPT_BYTES_MAX`], because the API would reject
    /// such a receipt.
    pub fn encrypt(&self, plaintext: &[u8]) -> String {
        assert!(
            plaintext.len() <= RECEIPT_BYTES_MAX,
            "a receipt of {} bytes exceeds the size limit",
            plaintext.len()
        );

        let counter = self.counter.fetch_add(1, Ordering::Relaxed);
        let id = SubkeyId {
            secret: self.keys.id(),
            node: self.node,
            incarnation: self.incarnation,
            salt: self.salt,
            epoch: epoch_of(counter),
        };
        let cipher = self.subkeys.get(&id).unwrap_or_else(|| {
            let cipher = Self::derive_cipher(self.keys.first(), id);
            self.subkeys.insert(id, Arc::clone(&cipher));
            cipher
        });

        let header = write_header(id, counter);
        let mut bytes = Vec::with_capacity(HEADER_BYTES + plaintext.len() + TAG_BYTES);
        bytes.extend_from_slice(&header);
        ciphers::encrypt_into(
            &cipher,
            &nonce_of(counter),
            &associated_data(&header),
            plaintext,
            &mut bytes,
        );
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Decrypts a receipt. Returns `None` unless a node of this cluster issued it with a secret
    /// that is still listed.
    pub fn decrypt(&self, text: &str) -> Option<Vec<u8>> {
        if text.len() > RECEIPT_CHARS_MAX {
            return None;
        }

        let mut buffer = [0_u8; RECEIPT_CHARS_MAX];
        let len = URL_SAFE_NO_PAD.decode_slice(text, &mut buffer).ok()?;
        let (header, ciphertext) = buffer[..len].split_first_chunk::<HEADER_BYTES>()?;
        let (id, counter) = read_header(header)?;

        let decrypt = |cipher: &Aes256Gcm| {
            ciphers::decrypt(cipher, &nonce_of(counter), &associated_data(header), ciphertext)
        };
        if let Some(cipher) = self.subkeys.get(&id) {
            return decrypt(&cipher);
        }

        let cipher = Self::derive_cipher(self.keys.find(id.secret)?, id);
        let plaintext = decrypt(&cipher)?;
        // Cache the subkey only after authentication, so that forged headers cannot evict subkeys
        // in use.
        self.subkeys.insert(id, cipher);
        Some(plaintext)
    }

    fn derive_cipher(set: &KeySet, id: SubkeyId) -> Arc<Aes256Gcm> {
        let info: [&[u8]; 5] = [
            PURPOSE,
            &id.node.0.to_be_bytes(),
            &id.incarnation.0.to_be_bytes(),
            &id.salt.to_be_bytes(),
            &id.epoch.to_be_bytes(),
        ];
        Arc::new(ciphers::cipher(&keys::subkey(&set.receipt, &info)))
    }
}

fn associated_data(header: &[u8; HEADER_BYTES]) -> [u8; PURPOSE.len() + HEADER_BYTES] {
    let mut aad = [0; PURPOSE.len() + HEADER_BYTES];
    aad[..PURPOSE.len()].copy_from_slice(PURPOSE);
    aad[PURPOSE.len()..].copy_from_slice(header);
    aad
}

fn write_header(id: SubkeyId, counter: u64) -> [u8; HEADER_BYTES] {
    let mut header = [FORMAT; HEADER_BYTES];
    header[1..5].copy_from_slice(&id.secret.0.to_be_bytes());
    let fields = [id.node.0, id.incarnation.0, id.salt, counter];
    for (chunk, field) in header[5..].chunks_exact_mut(8).zip(fields) {
        chunk.copy_from_slice(&field.to_be_bytes());
    }
    header
}

fn read_header(header: &[u8; HEADER_BYTES]) -> Option<(SubkeyId, u64)> {
    let (&FORMAT, fields) = header.split_first()? else {
        return None;
    };

    let (secret, fields) = fields.split_first_chunk::<4>()?;
    let mut fields =
        fields.chunks_exact(8).filter_map(|field| field.try_into().ok().map(u64::from_be_bytes));
    let node = fields.next()?;
    let incarnation = fields.next()?;
    let salt = fields.next()?;
    let counter = fields.next()?;

    let id = SubkeyId {
        secret: SecretId(u32::from_be_bytes(*secret)),
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
        salt,
        epoch: epoch_of(counter),
    };
    Some((id, counter))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::ClusterSecret;
    use crate::keys::tests::{check_rotation, golden_keys};
    use proptest::prelude::*;
    use std::collections::BTreeSet;
    use tertulia_base::rng::SystemRng;

    fn new_cipher(node: u64, incarnation: u64) -> ReceiptCipher {
        ReceiptCipher::new(&golden_keys(), NodeId(node), Incarnation(incarnation), &SystemRng)
    }

    proptest! {
        #[test]
        fn any_node_decrypts_a_receipt(
            plaintext in proptest::collection::vec(any::<u8>(), 0..=RECEIPT_BYTES_MAX),
            (node, incarnation) in any::<(u64, u64)>(),
        ) {
            let remote = new_cipher(node, incarnation);
            let local = new_cipher(7, 7);
            let text = remote.encrypt(&plaintext);
            prop_assert!(text.len() <= RECEIPT_CHARS_MAX);
            for cipher in [&remote, &local, &local] {
                let decrypted = cipher.decrypt(&text);
                prop_assert_eq!(decrypted.as_ref(), Some(&plaintext));
            }
        }

        #[test]
        fn random_string_is_rejected(text in "[A-Za-z0-9_-]{0,600}") {
            prop_assert_eq!(new_cipher(1, 1).decrypt(&text), None);
        }
    }

    #[test]
    fn tampered_receipt_is_rejected() {
        let cipher = new_cipher(1, 2);
        let text = cipher.encrypt(&[3; 48]);
        let bytes = URL_SAFE_NO_PAD.decode(&text).unwrap();
        for index in 0..bytes.len() * 8 {
            let mut tampered = bytes.clone();
            tampered[index / 8] ^= 1 << (index % 8);
            assert_eq!(cipher.decrypt(&URL_SAFE_NO_PAD.encode(tampered)), None);
        }
        for index in 0..text.len() {
            for replacement in ["A", "B", "_", "=", ""] {
                let tampered = format!("{}{replacement}{}", &text[..index], &text[index + 1..]);
                assert!(tampered == text || cipher.decrypt(&tampered).is_none());
            }
            assert_eq!(cipher.decrypt(&text[..index]), None);
        }
        assert_eq!(cipher.decrypt(&format!("{text}A")), None);
        assert_eq!(cipher.decrypt("é"), None);
    }

    #[test]
    fn receipt_of_another_cluster_is_rejected() {
        let text = new_cipher(1, 2).encrypt(b"plain");
        let secret = ClusterSecret::generate(&SystemRng);
        let keys = Keys::derive(&secret, "prod");
        let other = ReceiptCipher::new(&keys, NodeId(1), Incarnation(2), &SystemRng);
        assert_eq!(other.decrypt(&text), None);
    }

    #[test]
    fn receipts_survive_a_rotation() {
        let cipher = |keys: &Keys| ReceiptCipher::new(keys, NodeId(1), Incarnation(2), &SystemRng);
        check_rotation(|from, to| cipher(to).decrypt(&cipher(from).encrypt(b"plain")).is_some());
    }

    #[test]
    fn receipts_are_short() {
        let cipher = new_cipher(u64::MAX, u64::MAX);
        assert_eq!(cipher.encrypt(&[0; 48]).len(), 135);
        assert_eq!(cipher.encrypt(&[0; 120]).len(), 231);
        assert_eq!(cipher.encrypt(&[0; RECEIPT_BYTES_MAX]).len(), RECEIPT_CHARS_MAX);
    }

    #[test]
    #[should_panic(expected = "exceeds the size limit")]
    fn oversized_receipt_panics() {
        let _ = new_cipher(1, 1).encrypt(&[0; RECEIPT_BYTES_MAX + 1]);
    }

    #[test]
    fn nonces_are_unique_per_subkey() {
        let cipher = new_cipher(1, 1);
        let texts = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..4)
                .map(|_| scope.spawn(|| (0..500).map(|_| cipher.encrypt(b"")).collect::<Vec<_>>()))
                .collect();
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect::<Vec<_>>()
        });
        let headers: BTreeSet<_> = texts.iter().map(|text| &text[..50]).collect();
        assert_eq!(headers.len(), 2_000);
    }

    #[test]
    fn subkey_rotates_after_2_pow_32_receipts() {
        let local = new_cipher(1, 1);
        local.counter.store(u64::from(u32::MAX), Ordering::Relaxed);
        let last = local.encrypt(b"last");
        let first = local.encrypt(b"first");
        for cipher in [&local, &new_cipher(2, 2)] {
            assert_eq!(cipher.decrypt(&last).unwrap(), b"last");
            assert_eq!(cipher.decrypt(&first).unwrap(), b"first");
        }
        let bytes = URL_SAFE_NO_PAD.decode(&first).unwrap();
        let (id, counter) = read_header(bytes.first_chunk().unwrap()).unwrap();
        assert_eq!((id.epoch, counter), (1, 1 << 32));
    }

    #[test]
    fn forged_headers_do_not_evict_subkeys() {
        let local = new_cipher(1, 1);
        let receipt = new_cipher(2, 2).encrypt(b"plain");
        assert!(local.decrypt(&receipt).is_some());
        let bytes = URL_SAFE_NO_PAD.decode(&receipt).unwrap();
        let (id, _) = read_header(bytes.first_chunk().unwrap()).unwrap();
        for node in 100..120 {
            let mut forged = bytes.clone();
            forged[12] = node;
            assert_eq!(local.decrypt(&URL_SAFE_NO_PAD.encode(forged)), None);
        }
        assert!(local.subkeys.get(&id).is_some());
    }

    /// Receipts issued by an earlier release must stay valid, because consumers hold them across an
    /// upgrade.
    #[test]
    fn golden_receipt_decrypts() {
        assert_eq!(new_cipher(1, 1).decrypt(GOLDEN_RECEIPT).unwrap(), b"plain");
    }

    const GOLDEN_RECEIPT: &str =
        "AUJAM2UAAAAAAAAREQAAAAAAAAAWMzMzM0REREQAAAAFAAAABrYgVkre0eBlnqDuAwmML2QoSaveHg";
}
