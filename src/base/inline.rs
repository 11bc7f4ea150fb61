//! Strings for keys, names and rows, which need no allocation while they are short.
//!
//! They compare and hash like slices, and have the same postcard encoding as `Vec<u8>` and `String`.
//! Unlike a `SmallVec`, they have only two bytes of overhead, and a clone is a plain copy.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;

/// A byte string of any length, which is stored inline if it has at most `N` bytes. A value
/// below the default saves no space.
#[derive(Clone)]
pub struct InlineBytes<const N: usize = 30>(Storage<N>);

/// The value of a row. The short rows that accompany every commit fit inline.
pub type RowBytes = InlineBytes<INLINE_ROW_BYTES>;
pub(crate) const INLINE_ROW_BYTES: usize = 46;

#[derive(Clone)]
enum Storage<const N: usize> {
    Inline { len: u8, buffer: [u8; N] },
    Heap(Vec<u8>),
}

impl<const N: usize> InlineBytes<N> {
    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        match &self.0 {
            Storage::Inline { len, buffer } => buffer.split_at(*len as usize).0,
            Storage::Heap(bytes) => bytes,
        }
    }

    #[inline]
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        const { assert!(N <= u8::MAX as usize) };
        match &mut self.0 {
            Storage::Inline { len, buffer } if usize::from(*len) + bytes.len() <= N => {
                buffer[usize::from(*len)..][..bytes.len()].copy_from_slice(bytes);
                *len += bytes.len() as u8;
            }
            Storage::Inline { .. } => self.move_to_heap(bytes),
            Storage::Heap(heap) => heap.extend_from_slice(bytes),
        }
    }

    #[cold]
    fn move_to_heap(&mut self, suffix: &[u8]) {
        self.0 = Storage::Heap([self.as_slice(), suffix].concat());
    }
}

impl<const N: usize> Default for InlineBytes<N> {
    fn default() -> Self {
        Self(Storage::Inline { len: 0, buffer: [0; N] })
    }
}

impl<const N: usize> From<&[u8]> for InlineBytes<N> {
    #[inline]
    fn from(bytes: &[u8]) -> Self {
        let mut inline = Self::default();
        inline.extend_from_slice(bytes);
        inline
    }
}

impl<const N: usize> From<Vec<u8>> for InlineBytes<N> {
    fn from(bytes: Vec<u8>) -> Self {
        if bytes.len() <= N { Self::from(bytes.as_slice()) } else { Self(Storage::Heap(bytes)) }
    }
}

impl<const N: usize> Deref for InlineBytes<N> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl<const N: usize> Borrow<[u8]> for InlineBytes<N> {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self.as_slice()
    }
}

impl<const N: usize> PartialEq for InlineBytes<N> {
    fn eq(&self, other: &Self) -> bool {
        self.as_slice() == other.as_slice()
    }
}

impl<const N: usize> Eq for InlineBytes<N> {}

impl<const N: usize> PartialOrd for InlineBytes<N> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<const N: usize> Ord for InlineBytes<N> {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_slice().cmp(other.as_slice())
    }
}

impl<const N: usize> Hash for InlineBytes<N> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_slice().hash(state);
    }
}

impl<const N: usize> fmt::Debug for InlineBytes<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_slice(), f)
    }
}

impl<const N: usize> Serialize for InlineBytes<N> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.as_slice())
    }
}

impl<'de, const N: usize> Deserialize<'de> for InlineBytes<N> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(deserializer).map(Self::from)
    }
}

/// An immutable string of any length, which is stored inline if it has at most 30 bytes.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct InlineStr(InlineBytes);

impl InlineStr {
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(self.as_bytes()).expect("the bytes were copied from a string")
    }

    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_slice()
    }
}

impl From<&str> for InlineStr {
    fn from(text: &str) -> Self {
        Self(text.as_bytes().into())
    }
}

impl From<InlineStr> for String {
    fn from(text: InlineStr) -> Self {
        text.as_str().to_owned()
    }
}

impl fmt::Debug for InlineStr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

impl Serialize for InlineStr {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for InlineStr {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&str>::deserialize(deserializer).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encode::encode;

    #[test]
    fn encodings_equal_those_of_the_standard_types() {
        for len in [0, 1, 15, 16, 200] {
            let text = "é".repeat(len);
            let encoded = encode(&(&text, text.as_bytes().to_vec()), 0);
            let inline: (InlineStr, InlineBytes) = (text.as_str().into(), text.as_bytes().into());
            assert_eq!(encode(&inline, 0), encoded);
            assert_eq!(postcard::from_bytes::<(InlineStr, InlineBytes)>(&encoded), Ok(inline));
        }
        assert!(postcard::from_bytes::<InlineStr>(&[1, 0xff]).is_err());
    }

    #[test]
    fn content_and_order_survive_the_move_to_the_heap() {
        let last = InlineBytes::<4>::from(vec![1_u8]);
        let mut bytes = InlineBytes::<4>::default();
        for byte in 0..8_u8 {
            let shorter = bytes.clone();
            bytes.extend_from_slice(&[byte]);
            assert!(bytes.iter().copied().eq(0..=byte));
            assert!(shorter < bytes && bytes < last);
        }
    }
}
