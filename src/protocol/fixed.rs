//! Fixed encodings, for bytes that are encrypted, authenticated or hashed.
//!
//! A derived `Serialize` changes as soon as its type gains a field. Stored messages would then fail
//! to decrypt, and nodes would disagree on the hash of equal values. Here every field and variant
//! is listed, so the code does not compile until a new one is accounted for. To leave the bytes
//! unchanged, list a new field after `except`. Golden bytes in the tests pin every encoding.
//!
//! Scalars, strings and collections follow the stable postcard wire format.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Generation, Incarnation, LinkId, NodeId, SubscriptionId, UserId};
use tertulia_base::inline::InlineStr;
use tertulia_base::names::Zone;

/// A type with a fixed encoding.
pub(crate) trait Encode {
    /// Appends the encoding to `out`.
    fn write_to(&self, out: &mut Vec<u8>);
}

/// A type that can be read back from its fixed encoding.
pub(crate) trait Decode: Sized {
    /// Consumes one value from the start of `input`. Returns `None` if it is malformed.
    fn read_from(input: &mut &[u8]) -> Option<Self>;
}

/// Concatenates the encodings of `values`. `capacity` is an estimate of the size, in bytes.
pub(crate) fn encode(values: &[&dyn Encode], capacity: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(capacity);
    values.iter().for_each(|value| value.write_to(&mut out));
    out
}

/// Encodes a struct as the listed fields, in order. The fields after `except` are omitted, and
/// decode as their defaults.
macro_rules! fixed_struct {
    (Encode for $name:ident { $($field:ident),+ } $(except { $($omitted:ident),+ })?) => {
        impl $crate::fixed::Encode for $name {
            fn write_to(&self, out: &mut Vec<u8>) {
                let Self { $($field,)+ $($($omitted: _,)+)? } = self;
                $($crate::fixed::Encode::write_to($field, out);)+
            }
        }
    };
    (Encode + Decode for $name:ident { $($field:ident),+ } $(except { $($omitted:ident),+ })?) => {
        $crate::fixed::fixed_struct!(Encode for $name { $($field),+ } $(except { $($omitted),+ })?);

        impl $crate::fixed::Decode for $name {
            fn read_from(input: &mut &[u8]) -> Option<Self> {
                $(let $field = $crate::fixed::Decode::read_from(input)?;)+
                Some(Self { $($field,)+ $($($omitted: Default::default(),)+)? })
            }
        }
    };
}
pub(crate) use fixed_struct;

/// Encodes an enum as one byte for the variant, followed by the variant's fields.
macro_rules! fixed_enum {
    (Encode for $name:ident {
        $($tag:literal => $variant:ident $({ $($field:ident),+ })? $(($item:ident))?),+
    }) => {
        impl $crate::fixed::Encode for $name {
            fn write_to(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$variant $({ $($field),+ })? $(($item))? => {
                        out.push($tag);
                        $($($crate::fixed::Encode::write_to($field, out);)+)?
                        $($crate::fixed::Encode::write_to($item, out);)?
                    })+
                }
            }
        }
    };
    (Encode + Decode for $name:ident {
        $($tag:literal => $variant:ident $({ $($field:ident),+ })? $(($item:ident))?),+
    }) => {
        $crate::fixed::fixed_enum!(Encode for $name {
            $($tag => $variant $({ $($field),+ })? $(($item))?),+
        });

        impl $crate::fixed::Decode for $name {
            fn read_from(input: &mut &[u8]) -> Option<Self> {
                match <u8 as $crate::fixed::Decode>::read_from(input)? {
                    $($tag => {
                        $($(let $field = $crate::fixed::Decode::read_from(input)?;)+)?
                        $(let $item = $crate::fixed::Decode::read_from(input)?;)?
                        Some(Self::$variant $({ $($field),+ })? $(($item))?)
                    })+
                    _ => None,
                }
            }
        }
    };
}
pub(crate) use fixed_enum;

/// Encodes and decodes each newtype as its content.
macro_rules! fixed_newtypes {
    ($($name:ident),+) => {$(
        impl $crate::fixed::Encode for $name {
            fn write_to(&self, out: &mut Vec<u8>) {
                let Self(content) = self;
                $crate::fixed::Encode::write_to(content, out);
            }
        }

        impl $crate::fixed::Decode for $name {
            fn read_from(input: &mut &[u8]) -> Option<Self> {
                $crate::fixed::Decode::read_from(input).map(Self)
            }
        }
    )+};
}
pub(crate) use fixed_newtypes;

impl Encode for bool {
    fn write_to(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }
}

impl Encode for u8 {
    fn write_to(&self, out: &mut Vec<u8>) {
        out.push(*self);
    }
}

/// A varint: seven bits per byte, lowest first. The high bit is set in all bytes but the last.
impl Encode for u64 {
    #[inline]
    fn write_to(&self, out: &mut Vec<u8>) {
        match u8::try_from(*self) {
            Ok(byte @ ..0x80) => out.push(byte),
            _ => write_long_varint(*self, out),
        }
    }
}

/// Node ids and timestamps take up to ten bytes. Writing all ten and cutting off the unused ones is
/// faster than deciding on each.
fn write_long_varint(value: u64, out: &mut Vec<u8>) {
    let bytes: [u8; 10] = std::array::from_fn(|i| (value >> (7 * i)).to_le_bytes()[0] | 0x80);
    let last = out.len() + value.ilog2() as usize / 7;

    out.extend_from_slice(&bytes);
    out.truncate(last + 1);
    out[last] &= 0x7f;
}

impl Encode for u16 {
    fn write_to(&self, out: &mut Vec<u8>) {
        u64::from(*self).write_to(out);
    }
}

impl Encode for u32 {
    fn write_to(&self, out: &mut Vec<u8>) {
        u64::from(*self).write_to(out);
    }
}

impl Encode for usize {
    fn write_to(&self, out: &mut Vec<u8>) {
        (*self as u64).write_to(out);
    }
}

/// The zigzag encoding moves the sign to the lowest bit, so that small negative numbers are short.
impl Encode for i64 {
    fn write_to(&self, out: &mut Vec<u8>) {
        ((*self << 1) ^ (*self >> 63)).cast_unsigned().write_to(out);
    }
}

macro_rules! decode_with_postcard {
    ($($leaf:ty),+) => {$(
        impl Decode for $leaf {
            fn read_from(input: &mut &[u8]) -> Option<Self> {
                let (value, rest) = postcard::take_from_bytes::<Self>(*input).ok()?;
                *input = rest;
                Some(value)
            }
        }
    )+};
}

decode_with_postcard!(bool, u8, u32, u64, usize, i64, String, InlineStr, Bytes);
fixed_newtypes!(Generation, Incarnation, LinkId, NodeId, SubscriptionId, UserId);
fixed_struct!(Encode + Decode for Hlc { wall_ms, logical, node });

fn write_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    bytes.len().write_to(out);
    out.extend_from_slice(bytes);
}

impl Encode for Bytes {
    fn write_to(&self, out: &mut Vec<u8>) {
        write_bytes(self, out);
    }
}

impl Encode for String {
    fn write_to(&self, out: &mut Vec<u8>) {
        write_bytes(self.as_bytes(), out);
    }
}

impl Encode for InlineStr {
    fn write_to(&self, out: &mut Vec<u8>) {
        write_bytes(self.as_bytes(), out);
    }
}

impl Encode for Zone {
    fn write_to(&self, out: &mut Vec<u8>) {
        write_bytes(self.as_str().as_bytes(), out);
    }
}

impl<const N: usize> Encode for [u8; N] {
    fn write_to(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }
}

impl<const N: usize> Decode for [u8; N] {
    fn read_from(input: &mut &[u8]) -> Option<Self> {
        let (array, rest) = input.split_first_chunk::<N>()?;
        *input = rest;
        Some(*array)
    }
}

impl<T: Encode> Encode for Arc<T> {
    fn write_to(&self, out: &mut Vec<u8>) {
        T::write_to(self, out);
    }
}

impl<T: Decode> Decode for Arc<T> {
    fn read_from(input: &mut &[u8]) -> Option<Self> {
        T::read_from(input).map(Arc::new)
    }
}

impl<T: Encode> Encode for Box<T> {
    fn write_to(&self, out: &mut Vec<u8>) {
        T::write_to(self, out);
    }
}

impl<T: Decode> Decode for Box<T> {
    fn read_from(input: &mut &[u8]) -> Option<Self> {
        T::read_from(input).map(Box::new)
    }
}

impl<T: Encode> Encode for Option<T> {
    fn write_to(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.is_some()));
        if let Some(value) = self {
            value.write_to(out);
        }
    }
}

impl<T: Decode> Decode for Option<T> {
    fn read_from(input: &mut &[u8]) -> Option<Self> {
        if bool::read_from(input)? { T::read_from(input).map(Some) } else { Some(None) }
    }
}

impl<T: Encode> Encode for Vec<T> {
    fn write_to(&self, out: &mut Vec<u8>) {
        self.len().write_to(out);
        self.iter().for_each(|item| item.write_to(out));
    }
}

impl<T: Decode> Decode for Vec<T> {
    fn read_from(input: &mut &[u8]) -> Option<Self> {
        (0..usize::read_from(input)?).map(|_| T::read_from(input)).collect()
    }
}

impl<T: Encode> Encode for BTreeSet<T> {
    fn write_to(&self, out: &mut Vec<u8>) {
        self.len().write_to(out);
        self.iter().for_each(|item| item.write_to(out));
    }
}

impl<K: Encode, V: Encode> Encode for BTreeMap<K, V> {
    fn write_to(&self, out: &mut Vec<u8>) {
        self.len().write_to(out);
        for (key, value) in self {
            key.write_to(out);
            value.write_to(out);
        }
    }
}

impl<K: Decode + Ord, V: Decode> Decode for BTreeMap<K, V> {
    fn read_from(input: &mut &[u8]) -> Option<Self> {
        let len = usize::read_from(input)?;
        (0..len).map(|_| Some((K::read_from(input)?, V::read_from(input)?))).collect()
    }
}

impl<A: Encode, B: Encode> Encode for (A, B) {
    fn write_to(&self, out: &mut Vec<u8>) {
        self.0.write_to(out);
        self.1.write_to(out);
    }
}

impl<A: Encode, B: Encode, C: Encode> Encode for (A, B, C) {
    fn write_to(&self, out: &mut Vec<u8>) {
        self.0.write_to(out);
        self.1.write_to(out);
        self.2.write_to(out);
    }
}

/// Computes FNV-1a of a value's encoding, which is sufficient to detect accidental differences.
pub(crate) fn fnv(value: &dyn Encode) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    encode(&[value], 256).iter().fold(0xcbf2_9ce4_8422_2325, step)
}

#[cfg(test)]
mod tests;
