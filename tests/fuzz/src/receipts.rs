//! Receipts sent back by clients.

use super::{CLUSTER_KEYS, ConstantRng, FOREIGN_KEYS, mutate, with_alloc_limit};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use std::sync::LazyLock;
use tertulia_base::ids::{Incarnation, NodeId};
use tertulia_base::limits::RECEIPT_CHARS_MAX;
use tertulia_broker::messages::receipts::Receipt;
use tertulia_security::{Keys, ReceiptCipher};

static ISSUER: LazyLock<ReceiptCipher> = LazyLock::new(|| cipher(&CLUSTER_KEYS, 1));
static PEER: LazyLock<ReceiptCipher> = LazyLock::new(|| cipher(&CLUSTER_KEYS, 2));
static FOREIGN: LazyLock<ReceiptCipher> = LazyLock::new(|| cipher(&FOREIGN_KEYS, 1));

fn cipher(keys: &Keys, node: u64) -> ReceiptCipher {
    ReceiptCipher::new(keys, NodeId(node), Incarnation(1), &ConstantRng)
}

/// Interprets the input in two ways: as a receipt sent by a client, before or after base64
/// decoding, and as the plaintext of a receipt followed by mutations to apply after encryption.
pub fn check(input: &[u8]) {
    let forged = [String::from_utf8_lossy(input).into_owned(), URL_SAFE_NO_PAD.encode(input)];
    for text in &forged {
        let decrypted = with_alloc_limit(64 * 1_024, || Receipt::decrypt(&FOREIGN, text));
        assert_eq!(decrypted, None, "accepted a forged receipt");
    }
    let Ok((receipt, mutations)) = postcard::take_from_bytes::<Receipt>(input) else { return };
    let text = receipt.encrypt(&ISSUER);
    assert!(text.len() <= RECEIPT_CHARS_MAX);
    assert!(text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-'));
    assert_eq!(
        Receipt::decrypt(&PEER, &text),
        Some(receipt),
        "any node must be able to decrypt the receipt"
    );
    assert_eq!(Receipt::decrypt(&FOREIGN, &text), None, "another cluster decrypted the receipt");
    if let Ok(mutated) = String::from_utf8(mutate(text.as_bytes(), mutations)) {
        let expected = (mutated == text).then_some(receipt);
        assert_eq!(Receipt::decrypt(&PEER, &mutated), expected, "{mutated}");
    }
}
