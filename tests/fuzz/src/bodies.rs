//! Request bodies: JSON for the REST routes, and forms and JSON for the MOM routes. Parsing a body
//! must not allocate more than a few times its size, however repetitive the body is.

use super::with_alloc_limit;
use std::io::Write as _;
use tertulia_api_common::dto::decode::{Nulls, decode, decode_with};
use tertulia_api_common::legacy::find_operation;
use tertulia_api_rest::legacy::{read_form, read_json};
use tertulia_api_types::messages::SendRequest;
use tertulia_api_types::settlements::SettlementRequest;
use tertulia_api_types::subscriptions::SubscriptionConfig;
use tertulia_api_types::users::UserPatch;
use tertulia_base::limits::PARAMETERS_MAX;

/// How many times the middle of an input is repeated to build a long body. Only inputs whose length
/// is a multiple of [`LONG_BODY_INTERVAL`] are expanded this way.
const REPEATS: usize = 5_000;
const LONG_BODY_INTERVAL: usize = 32;
/// Allowance in bytes for the longest lists that a request may contain, and for its validation
/// errors.
const LIST_ALLOWANCE_BYTES: usize = 256 << 10;

/// Interprets the input as a body in three lines: a prefix, a repeated middle and a suffix. In the
/// middle, `$` is replaced by the repetition number.
pub fn check(input: &[u8]) {
    let mut lines = input.splitn(3, |byte| *byte == b'\n');
    let [mut body, middle, suffix] = [(); 3].map(|()| lines.next().unwrap_or_default().to_vec());
    for number in 0..if input.len().is_multiple_of(LONG_BODY_INTERVAL) { REPEATS } else { 1 } {
        for byte in &middle {
            match byte {
                b'$' => write!(body, "{number}").unwrap(),
                other => body.push(*other),
            }
        }
    }
    body.extend(suffix);

    // The normalized text, the parser's buffer for a string with escapes, which doubles as it
    // grows, and the value.
    let bytes_max = 4 * body.len() + LIST_ALLOWANCE_BYTES;
    with_alloc_limit(bytes_max, || drop(decode::<SendRequest>(&body)));
    with_alloc_limit(bytes_max, || drop(decode::<SettlementRequest>(&body)));
    with_alloc_limit(bytes_max, || drop(decode::<SubscriptionConfig>(&body)));
    with_alloc_limit(bytes_max, || drop(decode_with::<UserPatch>(&body, Nulls::Keep)));

    let publish = find_operation("POST", "/publishMessage").unwrap();
    // Decoding `+` and `%` takes up to three times the size of a value. Each invalid UTF-8 byte then
    // expands to three, in a buffer that doubles from two to four times that size.
    let form = with_alloc_limit(9 * body.len() + LIST_ALLOWANCE_BYTES, || read_form(&body));
    for pairs in
        [form, with_alloc_limit(bytes_max, || read_json(publish, &body))].into_iter().flatten()
    {
        assert!(pairs.len() <= PARAMETERS_MAX);
    }
}
