//! Receipts, which clients bring back.

use super::{OURS, Sevens, THEIRS, bent, within};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use std::sync::LazyLock;
use tertulia_base::ids::{Boot, NodeId};
use tertulia_base::limits::RECEIPT_CHARS_MAX;
use tertulia_broker::messages::receipts::Receipt;
use tertulia_security::{Keys, ReceiptSealer};

static HERE: LazyLock<ReceiptSealer> = LazyLock::new(|| sealer(&OURS, 1));
static THERE: LazyLock<ReceiptSealer> = LazyLock::new(|| sealer(&OURS, 2));
static ELSEWHERE: LazyLock<ReceiptSealer> = LazyLock::new(|| sealer(&THEIRS, 1));

fn sealer(keys: &Keys, node: u64) -> ReceiptSealer {
    ReceiptSealer::new(keys, NodeId(node), Boot(1), &Sevens)
}

/// The input is what a client sends, as it is or decoded; or what is in a receipt, and behind it
/// changes to the receipt.
pub fn laws(input: &[u8]) {
    let made_up = [String::from_utf8_lossy(input).into_owned(), URL_SAFE_NO_PAD.encode(input)];
    for text in &made_up {
        let opened = within(64 * 1_024, || Receipt::open(&HERE, text));
        assert_eq!(opened, None, "it was made up");
    }
    let Ok((receipt, changes)) = postcard::take_from_bytes::<Receipt>(input) else { return };
    let text = receipt.seal(&HERE);
    assert!(text.len() <= RECEIPT_CHARS_MAX);
    assert!(text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-'));
    assert_eq!(Receipt::open(&THERE, &text), Some(receipt), "any node opens it");
    assert_eq!(Receipt::open(&ELSEWHERE, &text), None, "no other cluster does");
    if let Ok(bent) = String::from_utf8(bent(text.as_bytes(), changes)) {
        let expected = (bent == text).then_some(receipt);
        assert_eq!(Receipt::open(&THERE, &bent), expected, "{bent}");
    }
}
