//! Fast serialization for values that are written to disk or the network thousands of times per
//! second.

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
