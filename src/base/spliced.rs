//! Encoded values that refer to their large payloads instead of containing copies of them.

use bytes::Bytes;

/// A shorter payload is cheaper to copy than to share.
pub const SHARED_BYTES_MIN: usize = 8 << 10;

/// A byte string that consists of a buffer, with shared payloads inserted into it. Two strings are
/// equal only if they are also divided in the same way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spliced<B = Vec<u8>> {
    buffer: B,
    /// Each payload with its offset in `buffer`, in ascending order.
    payloads: Vec<(usize, Bytes)>,
}

impl<B> From<B> for Spliced<B> {
    fn from(buffer: B) -> Self {
        Self { buffer, payloads: Vec::new() }
    }
}

impl<B: AsRef<[u8]>> Spliced<B> {
    /// Returns the length in bytes, including the payloads.
    pub fn size(&self) -> usize {
        let payload_bytes: usize = self.payloads.iter().map(|(_, payload)| payload.len()).sum();
        self.buffer.as_ref().len() + payload_bytes
    }

    /// Returns the contiguous parts in order. Some may be empty.
    pub fn parts(&self) -> impl Iterator<Item = &[u8]> + Clone {
        let buffer = self.buffer.as_ref();
        let last_offset = self.payloads.last().map_or(0, |(offset, _)| *offset);
        let pairs = self.payloads.iter().scan(0, move |start: &mut usize, (offset, payload)| {
            Some([&buffer[std::mem::replace(start, *offset)..*offset], &payload[..]])
        });
        pairs.flatten().chain([&buffer[last_offset..]])
    }

    /// Copies all parts into one buffer.
    pub fn to_vec(&self) -> Vec<u8> {
        self.parts().collect::<Vec<_>>().concat()
    }
}

impl Spliced {
    /// Returns the buffer, to which the caller may only append.
    #[inline]
    pub fn buffer_mut(&mut self) -> &mut Vec<u8> {
        &mut self.buffer
    }

    /// Appends a payload without copying it.
    pub fn push_shared(&mut self, payload: Bytes) {
        self.payloads.push((self.buffer.len(), payload));
    }

    /// Converts to a form whose clones share the buffer too.
    pub fn freeze(self) -> Spliced<Bytes> {
        Spliced { buffer: self.buffer.into(), payloads: self.payloads }
    }

    /// Returns the buffer if it holds all the bytes.
    ///
    /// # Errors
    /// Returns `self` if it has a shared payload.
    pub fn into_contiguous(self) -> Result<Vec<u8>, Self> {
        if self.payloads.is_empty() { Ok(self.buffer) } else { Err(self) }
    }
}
