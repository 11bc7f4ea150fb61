//! Deserializes untrusted JSON with errors whose size does not depend on the input.
//!
//! Serde quotes an unexpected name or string in full, and escaping can make it six times as long.
//! Rejecting a large body would then take many times its size in memory.

use serde::de::value::MapAccessDeserializer;
use serde::de::{
    self, Deserialize, DeserializeOwned, DeserializeSeed, Deserializer, Expected, IntoDeserializer,
    MapAccess, SeqAccess, Unexpected, Visitor,
};
use std::fmt;
use tertulia_api_types::batch_item::first_chars;
use tertulia_base::limits::{ATTRIBUTE_KEY_BYTES_MAX, TAG_KEY_CHARS_MAX};

/// How much of a name or string an error quotes, and how much of a key is read. Every valid key is
/// shorter, so validation still rejects one that was truncated.
const QUOTE_CHARS_MAX: usize = 1_024;
const _: () = assert!(QUOTE_CHARS_MAX > ATTRIBUTE_KEY_BYTES_MAX);
const _: () = assert!(QUOTE_CHARS_MAX > TAG_KEY_CHARS_MAX);

/// Like [`serde_json::from_slice`], but with short errors.
///
/// # Errors
/// Returns an error if `json` is malformed or is not a valid `T`.
pub fn from_slice<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let value = unwrap_error(T::deserialize(ShortErrors::new(&mut deserializer)))?;
    deserializer.end().map(|()| value)
}

/// Deserializes a `T` while tracking the path, which is slow, so that an error can name the field.
///
/// # Errors
/// Returns an error if the input is malformed or is not a valid `T`.
pub fn with_path<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<T, serde_path_to_error::Error<D::Error>> {
    serde_path_to_error::deserialize(ShortErrors::new(deserializer)).map_err(|error| {
        serde_path_to_error::Error::new(error.path().clone(), error.into_inner().0)
    })
}

/// Wraps a self-describing deserializer, so that its errors truncate what they quote.
///
/// The wrapper also surrounds the seeds, sequences and maps that the deserializer passes on, so it
/// applies at every depth.
struct ShortErrors<T> {
    inner: T,
    /// The length to which strings are truncated. Only keys have a limit.
    chars_max: usize,
}

impl<T> ShortErrors<T> {
    fn new(inner: T) -> Self {
        Self { inner, chars_max: usize::MAX }
    }

    fn for_key(inner: T) -> Self {
        Self { inner, chars_max: QUOTE_CHARS_MAX }
    }
}

/// An error of the wrapped deserializer.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct ShortError<E>(E);

impl<E: de::Error> de::Error for ShortError<E> {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self(E::custom(message))
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self(E::invalid_type(shorten(found), expected))
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self(E::invalid_value(shorten(found), expected))
    }

    fn unknown_variant(name: &str, known: &'static [&'static str]) -> Self {
        Self(E::unknown_variant(first_chars(name, QUOTE_CHARS_MAX), known))
    }
}

fn shorten(found: Unexpected<'_>) -> Unexpected<'_> {
    match found {
        Unexpected::Str(text) => Unexpected::Str(first_chars(text, QUOTE_CHARS_MAX)),
        other => other,
    }
}

fn unwrap_error<T, E>(result: Result<T, ShortError<E>>) -> Result<T, E> {
    result.map_err(|ShortError(error)| error)
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for ShortErrors<D> {
    type Error = ShortError<D::Error>;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        let visitor = ShortErrors { inner: visitor, chars_max: self.chars_max };
        self.inner.deserialize_any(visitor).map_err(ShortError)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        self.inner.deserialize_option(ShortErrors::new(visitor)).map_err(ShortError)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        self.inner.deserialize_ignored_any(visitor).map_err(ShortError)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        self.deserialize_any(EnumVisitor(visitor))
    }

    // Given a type hint, `serde_json` would report a mismatch itself, and quote the whole string.
    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf
        unit unit_struct seq tuple tuple_struct map struct identifier
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for ShortErrors<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    fn visit_unit<E: de::Error>(self) -> Result<V::Value, E> {
        self.inner.visit_unit()
    }

    fn visit_none<E: de::Error>(self) -> Result<V::Value, E> {
        self.inner.visit_none()
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<V::Value, E> {
        self.inner.visit_bool(value)
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<V::Value, E> {
        self.inner.visit_i64(value)
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<V::Value, E> {
        self.inner.visit_u64(value)
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<V::Value, E> {
        self.inner.visit_f64(value)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<V::Value, E> {
        unwrap_error(self.inner.visit_str(first_chars(text, self.chars_max)))
    }

    fn visit_borrowed_str<E: de::Error>(self, text: &'de str) -> Result<V::Value, E> {
        unwrap_error(self.inner.visit_borrowed_str(first_chars(text, self.chars_max)))
    }

    fn visit_string<E: de::Error>(self, mut text: String) -> Result<V::Value, E> {
        text.truncate(first_chars(&text, self.chars_max).len());
        unwrap_error(self.inner.visit_string(text))
    }

    fn visit_some<D: Deserializer<'de>>(self, value: D) -> Result<V::Value, D::Error> {
        unwrap_error(self.inner.visit_some(ShortErrors::new(value)))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<V::Value, A::Error> {
        unwrap_error(self.inner.visit_seq(ShortErrors::new(seq)))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        unwrap_error(self.inner.visit_map(ShortErrors::new(map)))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for ShortErrors<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        let deserializer = ShortErrors { inner: deserializer, chars_max: self.chars_max };
        unwrap_error(self.inner.deserialize(deserializer))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for ShortErrors<A> {
    type Error = ShortError<A::Error>;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Self::Error> {
        self.inner.next_element_seed(ShortErrors::new(seed)).map_err(ShortError)
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for ShortErrors<A> {
    type Error = ShortError<A::Error>;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Self::Error> {
        self.inner.next_key_seed(ShortErrors::for_key(seed)).map_err(ShortError)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<S::Value, Self::Error> {
        self.inner.next_value_seed(ShortErrors::new(seed)).map_err(ShortError)
    }
}

/// Reads an enum from the name of a variant, or from an object with that name as its only key.
struct EnumVisitor<V>(V);

impl<'de, V: Visitor<'de>> Visitor<'de> for EnumVisitor<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<V::Value, E> {
        // `serde_path_to_error` copies the name into the path.
        self.0.visit_enum(first_chars(name, QUOTE_CHARS_MAX).into_deserializer())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        self.0.visit_enum(MapAccessDeserializer::new(map))
    }
}
