//! Request bodies of SQS and SNS, in each protocol. Decoding a body allocates a bounded amount of
//! memory, and a rejection is a short error that blames the sender.

use super::with_alloc_limit;
use bytes::Bytes;
use tertulia_api_aws::error::AwsError;
use tertulia_api_aws::sns;
use tertulia_api_aws::sqs::dispatch::decode_only;

/// Allowance in bytes for a form with the maximum number of parameters at the maximum depth.
const TREE_ALLOWANCE_BYTES: usize = 6 << 20;
/// The copies of a string: the body, the parser's buffer, which doubles as it grows, and the value.
const COPIES_MAX: usize = 4;

/// Interprets the input's first line as the `X-Amz-Target` header, and the rest as the body.
pub fn check_json(input: &[u8]) {
    let mut lines = input.splitn(2, |byte| *byte == b'\n');
    let target = lines.next();
    let body = lines.next().unwrap_or_default();
    is_accepted(target, body);
}

/// Interprets the input as a form, and then as the body of a message in a form.
pub fn check_query(input: &[u8]) {
    is_accepted(None, input);
    check_decoder(input, || sns::decode_only(input));
    let mut form = String::from("Action=SendMessage&QueueUrl=q&MessageBody=");
    form.extend(url::form_urlencoded::byte_serialize(input));
    assert_eq!(is_accepted(None, form.as_bytes()), std::str::from_utf8(input).is_ok());
}

fn is_accepted(target: Option<&[u8]>, body: &[u8]) -> bool {
    check_decoder(body, || decode_only(target, Bytes::copy_from_slice(body)))
}

/// Returns whether `decode` accepts the body.
fn check_decoder(body: &[u8], decode: impl FnOnce() -> Result<(), AwsError>) -> bool {
    let bytes_max = COPIES_MAX * body.len() + TREE_ALLOWANCE_BYTES;
    let result = with_alloc_limit(bytes_max, decode);
    if let Err(error) = &result {
        assert!(error.is_sender_fault() && error.message.chars().count() < 1_000, "{error}");
    }
    result.is_ok()
}
