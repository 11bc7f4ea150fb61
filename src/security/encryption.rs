//! Message encryption with AES-256-GCM under subkeys of the stream's data key (OnlySubkeysEncrypt),
//! and the keyed hashes of message content (ContentIsComparedByHash).

use super::ciphers::{self, NONCE_BYTES, TAG_BYTES};
use super::keys::{self, DataKey};
use aes_gcm::Aes256Gcm;
use std::sync::Arc;
use tertulia_base::ids::{Generation, Incarnation, NodeId, UserId};
use tertulia_base::inline::InlineBytes;
use tertulia_base::rng::Rng;
use tertulia_protocol::crdt::dot::{DedupKey, Dot};
use tertulia_protocol::message::envelope::{ClearFields, Content, Envelope, GroupHash, Header};

/// The number of low sequence number bits that share a subkey. One subkey thus encrypts 2^20
/// messages, far below NIST's limit of 2^32 for random nonces.
const SUBKEY_SEQ_BITS: u32 = 20;

const MESSAGE_LABEL: &[u8; 18] = b"tertulia/1 message";
const REASON_LABEL: &[u8; 17] = b"tertulia/1 reason";
const SCHEDULE_LABEL: &[u8; 19] = b"tertulia/1 schedule";
const WEBHOOK_LABEL: &[u8; 18] = b"tertulia/1 webhook";

/// Identifies a subkey of a data key. Consecutive messages from one incarnation share a subkey.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct SubkeyId {
    node: NodeId,
    incarnation: Incarnation,
    epoch: u64,
}

/// Encrypts a message for the stream with this key and generation.
pub fn encrypt_envelope(
    key: &DataKey,
    generation: Generation,
    fields: ClearFields,
    content: &Content,
    rng: &dyn Rng,
) -> Envelope {
    let dot = fields.header.dot;
    let nonce = rng.bytes();
    Envelope::encrypt(fields, generation, nonce, content, |aad, plaintext| {
        encrypt_message(key, &dot, aad, &nonce, plaintext)
    })
}

/// Reverses [`encrypt_envelope`]. Returns `None` if authentication fails, which callers must treat
/// as corruption, never as a missing message (CorruptIsNotAbsent).
pub fn decrypt_envelope(
    key: &DataKey,
    generation: Generation,
    envelope: &Envelope,
) -> Option<Content> {
    let dot = &envelope.header.dot;
    let aad = envelope.associated_data(generation);
    let plaintext = decrypt_message(key, dot, &aad, envelope.nonce(), envelope.ciphertext())?;
    Content::from_bytes(envelope.format, &plaintext)
}

/// Encrypts a message's content in place, and returns the tag. `aad` must cover every field that is
/// stored unencrypted with the message. Decryption needs the same `dot` and `aad`.
fn encrypt_message(
    key: &DataKey,
    dot: &Dot,
    aad: &[u8],
    nonce: &[u8; NONCE_BYTES],
    content: &mut [u8],
) -> [u8; TAG_BYTES] {
    ciphers::encrypt_in_place(&message_cipher(key, dot), nonce, &associated_data(dot, aad), content)
}

/// Reverses [`encrypt_message`]. Returns `None` if authentication fails.
fn decrypt_message(
    key: &DataKey,
    dot: &Dot,
    aad: &[u8],
    nonce: &[u8; 12],
    bytes: &[u8],
) -> Option<Vec<u8>> {
    ciphers::decrypt(&message_cipher(key, dot), nonce, &associated_data(dot, aad), bytes)
}

/// Encrypts a message's failure reason, and returns the nonce followed by the ciphertext. Each
/// message has its own subkey for reasons, separate from the one for its content. `aad` identifies
/// the stream and reader that the reason belongs to.
pub fn encrypt_reason(
    key: &DataKey,
    dot: &Dot,
    aad: &[u8],
    plaintext: &[u8],
    rng: &dyn Rng,
) -> Vec<u8> {
    encrypt_with_nonce(&reason_cipher(key, dot), aad, plaintext, rng)
}

/// Reverses [`encrypt_reason`]. Returns `None` if authentication fails.
pub fn decrypt_reason(key: &DataKey, dot: &Dot, aad: &[u8], encrypted: &[u8]) -> Option<Vec<u8>> {
    decrypt_with_nonce(&reason_cipher(key, dot), aad, encrypted)
}

/// Encrypts the message of the schedule with this generation, and returns the nonce followed by the
/// ciphertext. Each schedule has its own subkey.
pub fn encrypt_schedule(
    key: &DataKey,
    schedule: Generation,
    plaintext: &[u8],
    rng: &dyn Rng,
) -> Vec<u8> {
    encrypt_with_nonce(&record_cipher(key, SCHEDULE_LABEL, schedule), &[], plaintext, rng)
}

/// Reverses [`encrypt_schedule`]. Returns `None` if authentication fails.
pub fn decrypt_schedule(key: &DataKey, schedule: Generation, encrypted: &[u8]) -> Option<Vec<u8>> {
    decrypt_with_nonce(&record_cipher(key, SCHEDULE_LABEL, schedule), &[], encrypted)
}

/// Like [`encrypt_schedule`], for the URL and secret of the webhook with this revision.
pub fn encrypt_webhook(key: &DataKey, id: Generation, plaintext: &[u8], rng: &dyn Rng) -> Vec<u8> {
    encrypt_with_nonce(&record_cipher(key, WEBHOOK_LABEL, id), &[], plaintext, rng)
}

/// Reverses [`encrypt_webhook`]. Returns `None` if authentication fails.
pub fn decrypt_webhook(key: &DataKey, id: Generation, encrypted: &[u8]) -> Option<Vec<u8>> {
    decrypt_with_nonce(&record_cipher(key, WEBHOOK_LABEL, id), &[], encrypted)
}

fn encrypt_with_nonce(cipher: &Aes256Gcm, aad: &[u8], plaintext: &[u8], rng: &dyn Rng) -> Vec<u8> {
    let nonce: [u8; NONCE_BYTES] = rng.bytes();
    let mut encrypted = nonce.to_vec();
    ciphers::encrypt_into(cipher, &nonce, aad, plaintext, &mut encrypted);
    encrypted
}

fn decrypt_with_nonce(cipher: &Aes256Gcm, aad: &[u8], encrypted: &[u8]) -> Option<Vec<u8>> {
    let (nonce, bytes) = encrypted.split_first_chunk::<NONCE_BYTES>()?;
    ciphers::decrypt(cipher, nonce, aad, bytes)
}

fn record_cipher(key: &DataKey, label: &[u8], id: Generation) -> Aes256Gcm {
    ciphers::cipher(&keys::subkey(key.bytes(), &[label, &id.0]))
}

fn reason_cipher(key: &DataKey, dot: &Dot) -> Aes256Gcm {
    ciphers::cipher(&keys::subkey(key.bytes(), &[REASON_LABEL, &dot.to_bytes()]))
}

/// Returns the content hash of a send. `content` is the output of [`Content::dedup_bytes`], and
/// `times` encodes the delay and TTL that the sender requested.
pub fn send_mac(key: &DataKey, content: &[u8], sender: UserId, times: &[u8]) -> [u8; 32] {
    content_mac(key, &[content, &sender.0, times])
}

/// Returns the content hash of a message that is forwarded over a link. It covers the content, and
/// the sender and TTL of the source message.
pub fn copy_mac(key: &DataKey, content: &Content, source: &Header) -> [u8; 32] {
    let ttl = source.ttl_ms.to_le_bytes();
    content_mac(key, &[b"copy", &content.copy_bytes(), &source.sender.0, &ttl])
}

/// Returns the hash of the content's group id, if it has one.
pub fn group_hash(key: &DataKey, content: &Content) -> Option<GroupHash> {
    let hash = content_mac(key, &[b"group", content.group.as_ref()?.as_bytes()]);
    Some(GroupHash(hash[..16].try_into().expect("the slice is 16 bytes long")))
}

/// Returns the form in which a deduplication key is stored. The header is not encrypted, so the
/// plain hash would confirm a guess of the `dedup_id`, or of the body that it was derived from.
pub fn conceal_dedup_key(key: &DataKey, dedup_key: DedupKey) -> DedupKey {
    let hash = content_mac(key, &[b"dedup", &dedup_key.0]);
    DedupKey(hash[..16].try_into().expect("the slice is 16 bytes long"))
}

/// Computes a keyed hash of a message's content. Encrypting the same content twice yields different
/// ciphertexts, so contents are compared by this hash (ContentIsComparedByHash). The hash covers
/// the boundaries between the parts.
fn content_mac(key: &DataKey, parts: &[&[u8]]) -> [u8; 32] {
    key.mac_key().mac(parts)
}

fn message_cipher(key: &DataKey, dot: &Dot) -> Arc<Aes256Gcm> {
    let Dot::Sequenced { node, incarnation, seq } = *dot else {
        // A keyed or derived dot has its own subkey, because several nodes may encrypt the message
        // (OnlySubkeysEncrypt).
        return Arc::new(ciphers::cipher(&keys::subkey(
            key.bytes(),
            &[MESSAGE_LABEL, &dot.to_bytes()],
        )));
    };
    let id = SubkeyId { node, incarnation, epoch: seq >> SUBKEY_SEQ_BITS };
    key.subkeys().get(&id).unwrap_or_else(|| {
        let cipher = Arc::new(derive_cipher(key, id));
        key.subkeys().insert(id, Arc::clone(&cipher));
        cipher
    })
}

fn derive_cipher(key: &DataKey, id: SubkeyId) -> Aes256Gcm {
    let info: [&[u8]; 4] = [
        MESSAGE_LABEL,
        &id.node.0.to_be_bytes(),
        &id.incarnation.0.to_be_bytes(),
        &id.epoch.to_be_bytes(),
    ];
    ciphers::cipher(&keys::subkey(key.bytes(), &info))
}

/// Builds the associated data from a label, the full dot (the subkey covers only part of it) and
/// the caller's fields.
fn associated_data(dot: &Dot, aad: &[u8]) -> InlineBytes<254> {
    let mut full_aad = InlineBytes::<254>::default();
    full_aad.extend_from_slice(MESSAGE_LABEL);
    match *dot {
        Dot::Sequenced { node, incarnation, seq } => {
            full_aad.extend_from_slice(&[0]);
            full_aad.extend_from_slice(&node.0.to_be_bytes());
            full_aad.extend_from_slice(&incarnation.0.to_be_bytes());
            full_aad.extend_from_slice(&seq.to_be_bytes());
        }
        Dot::Keyed(_) | Dot::Derived { .. } => full_aad.extend_from_slice(&dot.to_bytes()),
    }
    full_aad.extend_from_slice(aad);
    full_aad
}

const _: () = assert!(NONCE_BYTES == 12);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::keys::tests::hex;
    use proptest::prelude::*;
    use tertulia_base::hlc::Hlc;
    use tertulia_base::ids::{LinkId, SubscriptionId};
    use tertulia_base::rng::{Rng, SystemRng};
    use tertulia_protocol::crdt::dot::{DedupWindow, KeyedId};
    use tertulia_protocol::failure::{FailureKind, LastError};
    use tertulia_protocol::message::envelope::{
        Body, DeadLetterInfo, DeadLetterReason, Original, Reason, StoredMessage,
    };
    use tertulia_protocol::message::format::Format;
    use zeroize::Zeroizing;

    fn dot(node: u64, incarnation: u64, seq: u64) -> Dot {
        Dot::Sequenced { node: NodeId(node), incarnation: Incarnation(incarnation), seq }
    }

    fn fixed_key() -> DataKey {
        DataKey::from_bytes(Zeroizing::new([5; 32]))
    }

    struct Ciphertext {
        nonce: [u8; 12],
        bytes: Vec<u8>,
    }

    fn encrypt(
        key: &DataKey,
        dot: &Dot,
        aad: &[u8],
        mut bytes: Vec<u8>,
        rng: &dyn Rng,
    ) -> Ciphertext {
        let nonce = rng.bytes();
        let tag = encrypt_message(key, dot, aad, &nonce, &mut bytes);
        bytes.extend(tag);
        Ciphertext { nonce, bytes }
    }

    struct ConstantRng;
    impl Rng for ConstantRng {
        fn fill(&self, buffer: &mut [u8]) {
            buffer.fill(7);
        }
    }

    proptest! {
        #[test]
        fn message_round_trips(
            (node, incarnation, seq) in any::<(u64, u64, u64)>(),
            aad in proptest::collection::vec(any::<u8>(), 0..64),
            plaintext in proptest::collection::vec(any::<u8>(), 0..2_048),
        ) {
            let key = fixed_key();
            let dot = dot(node, incarnation, seq);
            let encrypted = encrypt(&key, &dot, &aad, plaintext.clone(), &SystemRng);
            prop_assert_eq!(encrypted.bytes.len(), plaintext.len() + 16);
            // Decrypt with a clone of the key, and with a key whose cache is empty.
            for key in [key.clone(), fixed_key()] {
                let decrypted = decrypt_message(&key, &dot, &aad, &encrypted.nonce, &encrypted.bytes);
                prop_assert_eq!(decrypted.as_ref(), Some(&plaintext));
            }
        }

        #[test]
        fn tampered_message_is_rejected(index in 0usize..(12 + 100 + 16), bit in 0u32..8) {
            let key = fixed_key();
            let mut encrypted = encrypt(&key, &dot(1, 2, 3), b"a", vec![9; 100], &SystemRng);
            match index.checked_sub(12) {
                None => encrypted.nonce[index] ^= 1 << bit,
                Some(index) => encrypted.bytes[index] ^= 1 << bit,
            }
            let decrypted = decrypt_message(&key, &dot(1, 2, 3), b"a", &encrypted.nonce, &encrypted.bytes);
            prop_assert_eq!(decrypted, None);
        }
    }

    #[test]
    fn wrong_dot_key_or_associated_data_is_rejected() {
        let key = fixed_key();
        let original = dot(1, 2, 3);
        let encrypted = encrypt(&key, &original, b"ad", b"plain".to_vec(), &SystemRng);
        let decrypt = |key: &DataKey, dot: &Dot, aad: &[u8]| {
            decrypt_message(key, dot, aad, &encrypted.nonce, &encrypted.bytes)
        };
        assert_eq!(decrypt(&key, &original, b"ad").as_deref(), Some(&b"plain"[..]));
        for other in [dot(2, 2, 3), dot(1, 3, 3), dot(1, 2, 4), dot(1, 2, 3 + (1 << 20))] {
            assert_eq!(decrypt(&key, &other, b"ad"), None);
        }
        for other in [&b""[..], b"a", b"ad ", b"da"] {
            assert_eq!(decrypt(&key, &original, other), None);
        }
        assert_eq!(decrypt(&DataKey::generate(&SystemRng), &original, b"ad"), None);
        for len in 0..encrypted.bytes.len() {
            let truncated = &encrypted.bytes[..len];
            assert_eq!(decrypt_message(&key, &original, b"ad", &encrypted.nonce, truncated), None);
        }
    }

    #[test]
    fn reason_is_bound_to_its_message() {
        let key = fixed_key();
        let original = dot(1, 2, 3);
        let encrypted = encrypt_reason(&key, &original, b"ad", b"why", &SystemRng);
        assert!(!encrypted.windows(3).any(|window| window == b"why"));
        assert_eq!(
            decrypt_reason(&key, &original, b"ad", &encrypted).as_deref(),
            Some(&b"why"[..])
        );
        assert_eq!(decrypt_reason(&key, &dot(1, 2, 4), b"ad", &encrypted), None);
        assert_eq!(decrypt_reason(&key, &original, b"da", &encrypted), None);
        assert_eq!(
            decrypt_reason(&DataKey::generate(&SystemRng), &original, b"ad", &encrypted),
            None
        );
        for len in 0..encrypted.len() {
            assert_eq!(decrypt_reason(&key, &original, b"ad", &encrypted[..len]), None);
        }
        // The reason uses a different key than the message, so the ciphertexts differ even with the
        // same nonce and associated data.
        let message_bytes = encrypt(&key, &original, b"", b"why".to_vec(), &ConstantRng).bytes;
        assert_ne!(
            encrypt_reason(&key, &original, &associated_data(&original, b""), b"why", &ConstantRng)
                [12..],
            message_bytes
        );
    }

    #[test]
    fn ciphertext_is_randomized_and_mac_is_deterministic() {
        let key = fixed_key();
        let fields = ClearFields { format: Format::V1, header: golden_header(), original: None };
        let [first, second] = [fields.clone(), fields].map(|fields| {
            encrypt_envelope(&key, Generation([9; 16]), fields, &golden_content(), &SystemRng)
        });
        assert_ne!(first.nonce(), second.nonce());
        assert_ne!(first.ciphertext(), second.ciphertext());
        assert_eq!(content_mac(&key, &[b"plain"]), content_mac(&fixed_key(), &[b"plain"]));
        assert_ne!(content_mac(&key, &[b"ab", b"c"]), content_mac(&key, &[b"a", b"bc"]));
        let other = DataKey::generate(&SystemRng);
        assert_ne!(content_mac(&key, &[b"plain"]), content_mac(&other, &[b"plain"]));
    }

    /// Changing the cipher would make stored messages unreadable. Changing the MAC would make
    /// identical messages compare as different.
    #[test]
    fn ciphertext_and_mac_match_golden_values() {
        let key = fixed_key();
        assert_eq!(hex(&content_mac(&key, &[b"ab", b"c"])), GOLDEN_MAC);
        let encrypted =
            encrypt(&key, &dot(1, 2, (3 << 20) | 4), b"ad", b"plain".to_vec(), &ConstantRng);
        assert_eq!(encrypted.nonce, [7; 12]);
        assert_eq!(hex(&encrypted.bytes), GOLDEN_CIPHERTEXT);
    }

    /// Returns a header in which every field of format 1 is set.
    fn golden_header() -> Header {
        Header {
            dot: Dot::Keyed(KeyedId([6; 16])),
            sender: UserId([7; 16]),
            sender_name: "alice".into(),
            hlc: Hlc { wall_ms: 300, logical: 5, node: NodeId(1) },
            sent_ms: 301,
            waited_ms: 2,
            dedup: Some(DedupWindow { key: DedupKey([4; 16]), from_ms: 10, until_ms: 20 }),
            content_mac: [8; 32],
            delay_ms: 11,
            ttl_ms: 12,
            group: Some(GroupHash([1; 16])),
            priority: 31,
            hop: 200,
            purges: 14,
            set_version: 13,
            matched: vec![SubscriptionId([3; 16])],
        }
    }

    /// Returns content in which every field of format 1 is set.
    fn golden_content() -> Content {
        let reason = Some(Reason("why".into()));
        Content {
            body: Body::Binary(vec![0, 255].into()),
            content_type: "a/b".into(),
            attributes: [("k".to_owned(), "v".to_owned())].into(),
            attribute_types: [("k".to_owned(), "String.x".to_owned())].into(),
            routing_key: Some("r".into()),
            group: Some("g".into()),
            priority: 31,
            dedup_id: Some("d".into()),
            first_id: Some([5; 16]),
            scheduled_ms: Some(6),
            topic: Some("t".into()),
            dead_letter: Some(DeadLetterInfo {
                source: "q".into(),
                reason: DeadLetterReason::Expired,
                dead_lettered_ms: 3,
                last_error: Some(LastError { kind: FailureKind::Disconnected, reason }),
                receive_count: 4,
                first_received_ms: Some(5),
            }),
            traceparent: Some("p".into()),
            aws_trace_header: Some("x".into()),
            subject: None,
            notification: None,
        }
    }

    /// Every later version must decrypt this row.
    #[test]
    fn stored_message_of_format_1_decrypts() {
        let key = fixed_key();
        let generation = Generation([9; 16]);
        let original = Original {
            stream: Generation([10; 16]),
            reader: SubscriptionId([11; 16]),
            dot: dot(2, 3, 4).derive_copy(LinkId([12; 16]), 1),
            dead_letter_link: Some(LinkId([13; 16])),
        };
        let original = Some(Arc::new(original));
        let fields = ClearFields { format: Format::V1, header: golden_header(), original };
        let envelope = encrypt_envelope(&key, generation, fields, &golden_content(), &ConstantRng);

        let message = StoredMessage { received_ms: -7, envelope: Arc::new(envelope) };
        let row = message.to_bytes();
        assert_eq!(hex(&row), GOLDEN_ROW);

        let stored = StoredMessage::from_bytes(&row).unwrap();
        assert_eq!((stored.received_ms, &stored.envelope), (-7, &message.envelope));
        assert_eq!(decrypt_envelope(&key, generation, &stored.envelope), Some(golden_content()));
    }

    #[test]
    fn content_hashes_and_reason_match_golden_values() {
        let key = fixed_key();
        let header = golden_header();
        let content = golden_content();
        let plaintext = content.to_bytes();
        assert_eq!(
            hex(&send_mac(&key, content.dedup_bytes(&plaintext), header.sender, &[1, 2, 3])),
            "fb96e43f6f90f6d8043bfa2b1199224ad23c3a3e79f9cb54280a606b3cc37301"
        );
        assert_eq!(
            hex(&copy_mac(&key, &content, &header)),
            "e708101af07c3706159c360746b39906716e19cdbe86848efb30122026d3af24"
        );
        assert_eq!(
            hex(&conceal_dedup_key(&key, DedupKey([4; 16])).0),
            "3e230658b0b3783f83ab58fadf4f1e7b"
        );
        assert_eq!(hex(&group_hash(&key, &content).unwrap().0), "1aab3d012c793c3036569f2725008300");
        assert_eq!(
            hex(&encrypt_reason(&key, &dot(1, 2, 3), b"ad", b"why", &ConstantRng)),
            "0707070707070707070707074e3208cc69bf773cf4441c5d29b210848ce5e1"
        );
    }

    const GOLDEN_ROW: &str = "\
        010d01060606060606060606060606060606060707070707070707070707070707070705616c696365ac0205\
        01ad020201040404040404040404040404040404040a14080808080808080808080808080808080808080808\
        08080808080808080808080b0c01010101010101010101010101010101011fc80e0d01030303030303030303\
        0303030303030307070707070707070707070760d081aa16e82913460849f1cbdecc0d32aa9058a2dd635cbb\
        29281b346e0dce5f0fed16e42c15a750fd510d4b86a3652ccd3509e1218e7167d16ff57842d496d29e6f544f\
        805a54b3de2c5f064778743f77d7f95c57ae1b30087ad3fd8efca8aa010a0a0a0a0a0a0a0a0a0a0a0a0a0a0a\
        0a0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b020c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c01020304010d0d0d0d0d\
        0d0d0d0d0d0d0d0d0d0d0d";
    const GOLDEN_MAC: &str = "c4682155e4563962368019e10035b1b302219ae45c7165f25b30faee776c1b25";
    const GOLDEN_CIPHERTEXT: &str = "e78061f5e155d459473b11a58da95ef02058e368de";
}
