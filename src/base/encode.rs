//! Values as bytes, for whatever lies on a disk or goes over the wire thousands of times a second.

use postcard::ser_flavors::Flavor;
use serde::Serialize;

/// A value in postcard, written into a buffer with `capacity` bytes reserved: a buffer that has to grow for
/// each message costs more than the encoding. `capacity` may be a guess.
///
/// # Panics
/// When the value has a part that postcard refuses: a sequence of unknown length.
#[must_use]
pub fn encode<T: Serialize + ?Sized>(value: &T, capacity: usize) -> Vec<u8> {
    postcard::serialize_with_flavor(value, EncodedBytes(Vec::with_capacity(capacity)))
        .expect("all sequences have a known length")
}

/// The buffer of [`encode`]. That of `postcard::to_extend` takes a payload byte by byte.
struct EncodedBytes(Vec<u8>);

impl Flavor for EncodedBytes {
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
