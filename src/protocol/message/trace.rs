//! The W3C Trace Context of a message.

/// Returns whether `text` is a well-formed `traceparent`. The standard requires that a malformed
/// one is ignored.
pub fn is_traceparent(text: &str) -> bool {
    let is_hex = |part: &str| part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let lengths = text.split('-').map(|part| if is_hex(part) { part.len() } else { 0 });
    lengths.eq([2, 32, 16, 2])
}
