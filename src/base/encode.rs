//! Fast serialization for values that are written to disk or the network thousands of times per
//! second.

use crate::inline::{INLINE_ROW_BYTES, RowBytes};
use crate::spliced::Spliced;
use bytes::Bytes;
use postcard::ser_flavors::{Flavor, Size};
use serde::Serialize;

/// Serializes `value` with postcard into a buffer preallocated to `capacity` bytes, which may be an
/// estimate. Growing the buffer for each message would cost more than the encoding itself.
///
/// # Panics
/// Panics if the value contains a sequence of unknown length, which postcard does not support.
pub fn encode<T: Serialize + ?Sized>(value: &T, capacity: usize) -> Vec<u8> {
    postcard::serialize_with_flavor(value, OutputBuffer(Vec::with_capacity(capacity)))
        .expect("all sequences have a known length")
}

/// Like [`encode`], for a value of unknown size. Measuring it first is cheaper than moving its
/// payloads each time that the buffer grows.
pub fn encode_exact<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    encode(value, postcard::serialize_with_flavor(value, Size::default()).unwrap_or(0))
}

/// Like [`encode`], but does not allocate for a short row.
pub fn encode_row<T: Serialize>(value: &T) -> RowBytes {
    const CAPACITY: usize = 96;
    let mut buffer = [0; INLINE_ROW_BYTES];
    match postcard::to_slice(value, &mut buffer) {
        Ok(bytes) => RowBytes::from(&*bytes),
        Err(_) => encode(value, CAPACITY).into(),
    }
}

/// Like [`encode`], but shares `payloads` instead of copying them. They are fields of `value`, in the
/// order in which they are encoded. `capacity` includes them.
pub fn encode_sharing<T: Serialize>(value: &T, capacity: usize, payloads: &[&Bytes]) -> Spliced {
    let shared_bytes: usize = payloads.iter().map(|payload| payload.len()).sum();
    let buffer: Vec<u8> = Vec::with_capacity(capacity.saturating_sub(shared_bytes));
    postcard::serialize_with_flavor(value, SharingBuffer { output: buffer.into(), payloads })
        .expect("all sequences have a known length")
}

/// The output buffer of [`encode_sharing`]. It recognizes a payload by its address and length.
struct SharingBuffer<'a> {
    output: Spliced,
    /// The payloads that have not been encoded yet.
    payloads: &'a [&'a Bytes],
}

impl Flavor for SharingBuffer<'_> {
    type Output = Spliced;

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.output.buffer_mut().push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        match self.payloads.split_first() {
            Some((&next, rest)) if std::ptr::eq(bytes, &next[..]) => {
                self.output.push_shared(next.clone());
                self.payloads = rest;
            }
            _ => self.output.buffer_mut().extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> postcard::Result<Spliced> {
        Ok(self.output)
    }
}

/// The output buffer of [`encode`]. It copies payloads in bulk, whereas `postcard::to_extend`
/// copies them byte by byte.
struct OutputBuffer(Vec<u8>);

impl Flavor for OutputBuffer {
    type Output = Vec<u8>;

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<Vec<u8>> {
        Ok(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sharing_does_not_change_the_encoding() {
        let first = Bytes::from(vec![1_u8; 200]);
        let second = Bytes::from(vec![2_u8; 300]);
        let value = (7_u8, first.slice(..9), &first, "between", &second, 8_u8);
        for (payloads, shared) in
            [(vec![], 0), (vec![&first, &second], 2), (vec![&second, &first], 1)]
        {
            let spliced = encode_sharing(&value, 0, &payloads).freeze();
            assert_eq!(spliced.to_vec(), encode(&value, 0));
            assert_eq!(spliced.size(), spliced.to_vec().len());
            assert_eq!(spliced.parts().count(), 2 * shared + 1);
        }
    }
}
