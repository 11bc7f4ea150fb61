//! Decodes parts of a request target.

use std::borrow::Cow;

/// Splits a path at its slashes. For segments this short, `str::split` takes several times as long.
#[inline]
pub fn segments(path: &str) -> impl Iterator<Item = &[u8]> {
    path.as_bytes().split(|byte| *byte == b'/')
}

/// Percent-decodes a path segment. Returns `None` if an escape is malformed or the result is not
/// UTF-8.
pub fn percent_decode(segment: &str) -> Option<Cow<'_, str>> {
    if !segment.contains('%') {
        return Some(Cow::Borrowed(segment));
    }
    let mut bytes = Vec::with_capacity(segment.len());
    let mut input = segment.bytes();
    while let Some(byte) = input.next() {
        let mut digit = || char::from(input.next()?).to_digit(16);
        bytes.push(if byte == b'%' { (digit()? * 16 + digit()?) as u8 } else { byte });
    }
    String::from_utf8(bytes).ok().map(Cow::Owned)
}
