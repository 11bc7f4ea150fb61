//! Batch items that are parsed one by one, so that an invalid item does not fail the others.

use super::validate::Validate;
use crate::decode::decode;
use crate::problem::{FieldError, Problem};
use poem_openapi::registry::{MetaSchemaRef, Registry};
use poem_openapi::types::{ParseError, ParseFromJSON, ParseResult, ToJSON, Type};
use serde::de::{self, DeserializeOwned, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use tertulia_base::limits::REASON_CHARS_MAX;

/// The number of fields to keep of an object. No valid item has this many.
const FIELDS_MAX: usize = 8;

/// Any JSON value in the place of a `T`, which must be a string or an object of scalars. The OpenAPI
/// document shows the schema of `T`.
#[derive(Debug)]
pub struct BatchItem<T>(Shallow, PhantomData<T>);

/// A JSON value, without the parts that no item uses, so that its size is bounded.
#[derive(Debug)]
enum Shallow {
    /// A scalar, or an empty array in place of any array. Strings are cut to the length of the
    /// longest field, which is a release's reason.
    Value(Value),
    /// An object as JSON text, which takes less memory than a map. Null fields are omitted, and
    /// nested objects are empty.
    Object(Box<str>),
}

impl BatchItem<String> {
    /// Returns the string.
    ///
    /// # Errors
    /// Returns a 422 `validation-failed` problem for `path` if the item is not a string.
    pub fn into_string(self, path: impl fmt::Display) -> Result<String, Problem> {
        match self.0 {
            Shallow::Value(Value::String(text)) => Ok(text),
            _ => Err(Problem::invalid(path.to_string(), "must be a string", "type")),
        }
    }
}

impl<T: DeserializeOwned + Validate> BatchItem<T> {
    /// Deserializes and validates the object.
    ///
    /// # Errors
    /// Returns a 422 `validation-failed` problem whose fields start with `path`.
    pub fn parse(&self, path: impl fmt::Display) -> Result<T, Problem> {
        let Shallow::Object(json) = &self.0 else {
            return Err(Problem::invalid(path.to_string(), "must be an object", "type"));
        };
        decode(json.as_bytes()).map_err(|mut problem| {
            let prefix = |error: &mut FieldError| error.field = format!("{path}.{}", error.field);
            problem.errors.iter_mut().flatten().for_each(prefix);
            problem.detail = format!("{path}.{}", problem.detail);
            problem
        })
    }

    /// Returns a string field, even if the item is invalid.
    pub fn string_field(&self, name: &str) -> Option<String> {
        let item: Value = serde_json::from_str(&self.0.to_string()).ok()?;
        Some(item.get(name)?.as_str()?.to_owned())
    }
}

impl<'de, T> Deserialize<'de> for BatchItem<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let visitor = ShallowVisitor { fields_max: FIELDS_MAX };
        Ok(Self(deserializer.deserialize_any(visitor)?, PhantomData))
    }
}

struct ShallowVisitor {
    fields_max: usize,
}

impl<'de> de::DeserializeSeed<'de> for ShallowVisitor {
    type Value = Shallow;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Shallow, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ShallowVisitor {
    type Value = Shallow;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Shallow, E> {
        Ok(Shallow::Value(Value::Null))
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Shallow, E> {
        Ok(Shallow::Value(value.into()))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Shallow, E> {
        Ok(Shallow::Value(value.into()))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Shallow, E> {
        Ok(Shallow::Value(value.into()))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Shallow, E> {
        Ok(Shallow::Value(value.into()))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Shallow, E> {
        Ok(Shallow::Value(first_chars(text, REASON_CHARS_MAX).into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<Shallow, A::Error> {
        IgnoredAny.visit_seq(seq).map(|_| Shallow::Value(Value::Array(Vec::new())))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Shallow, A::Error> {
        let mut fields = Vec::new();
        while fields.len() < self.fields_max {
            let Some(name) = map.next_key_seed(Self { fields_max: 0 })? else {
                return Ok(Shallow::object(&fields));
            };
            match map.next_value_seed(Self { fields_max: 0 })? {
                Shallow::Value(Value::Null) => {}
                value => fields.push(format!("{name}:{value}")),
            }
        }
        IgnoredAny.visit_map(map).map(|_| Shallow::object(&fields))
    }
}

impl Shallow {
    fn object(fields: &[String]) -> Self {
        Self::Object(["{", &fields.join(","), "}"].concat().into())
    }
}

impl fmt::Display for Shallow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Value(value) => write!(f, "{value}"),
            Self::Object(json) => f.write_str(json),
        }
    }
}

/// Returns the first `count` characters of `text`.
pub(super) fn first_chars(text: &str, count: usize) -> &str {
    if text.len() <= count {
        return text;
    }
    text.char_indices().nth(count).map_or(text, |(end, _)| &text[..end])
}

impl<T: Type> Type for BatchItem<T> {
    const IS_REQUIRED: bool = true;
    type RawValueType = Self;
    type RawElementValueType = Self;

    fn name() -> Cow<'static, str> {
        T::name()
    }

    fn schema_ref() -> MetaSchemaRef {
        T::schema_ref()
    }

    fn register(registry: &mut Registry) {
        T::register(registry);
    }

    fn as_raw_value(&self) -> Option<&Self> {
        Some(self)
    }

    fn raw_element_iter<'a>(&'a self) -> Box<dyn Iterator<Item = &'a Self> + 'a> {
        Box::new(std::iter::once(self))
    }
}

impl<T: Type> ParseFromJSON for BatchItem<T> {
    fn parse_from_json(value: Option<Value>) -> ParseResult<Self> {
        serde_json::from_value(value.unwrap_or_default()).map_err(ParseError::custom)
    }
}

impl<T: Type> ToJSON for BatchItem<T> {
    fn to_json(&self) -> Option<Value> {
        serde_json::from_str(&self.0.to_string()).ok()
    }
}
