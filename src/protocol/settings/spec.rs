//! The description of one setting, and setting values in a form that does not depend on their Rust type.

use serde::{Deserialize, Serialize};
use std::fmt;
use tertulia_base::names::QueueName;

/// One row of the settings table.
#[derive(Debug)]
pub struct Setting {
    /// Identifies the setting on disk and between nodes.
    pub tag: u16,
    /// The field name in the API.
    pub name: &'static str,
    /// The valid values.
    pub kind: Kind,
    /// The width of the Rust type in bits. For an integer it is also the width in the API: 32 or 64.
    pub bits: usize,
    /// Whether the setting is fixed once its object exists.
    pub immutable: bool,
    /// Whether `/v1`, the command line and the console omit the setting.
    pub hidden: bool,
    pub(super) doc: &'static str,
    pub(super) default: fn() -> Value,
}

/// The valid values of a setting.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// An integer in an inclusive range.
    Integer { min: i64, max: i64, unit: Unit },
    /// True or false.
    Boolean,
    /// The name of a queue, or the empty string for none.
    QueueName,
    /// A text with a syntax of its own, or the empty string for none.
    Text {
        /// The maximum length: in bytes for JSON, and otherwise in characters.
        length_max: usize,
        /// Whether the text is a JSON document.
        is_json: bool,
        /// Returns the error message for an invalid text.
        check: fn(&str) -> Result<(), String>,
    },
    /// One of a fixed set of strings.
    Choice {
        /// The name of the enum in the OpenAPI document.
        name: &'static str,
        /// The description of the enum.
        description: &'static str,
        /// The allowed values.
        values: &'static [&'static str],
    },
}

/// What an integer setting measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Unit {
    /// A duration.
    Seconds,
    /// A size.
    Bytes,
    /// A number of things.
    Count,
}

pub(super) const fn seconds(min: i64, max: i64) -> Kind {
    Kind::Integer { min, max, unit: Unit::Seconds }
}

pub(super) const fn bytes(min: i64, max: i64) -> Kind {
    Kind::Integer { min, max, unit: Unit::Bytes }
}

pub(super) const fn count(min: i64, max: i64) -> Kind {
    Kind::Integer { min, max, unit: Unit::Count }
}

/// The value of a setting. This enum is a stored format: every setting must fit one of its variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Value {
    /// For [`Kind::Integer`].
    Integer(i64),
    /// For [`Kind::Boolean`].
    Boolean(bool),
    /// For [`Kind::QueueName`], [`Kind::Text`] and [`Kind::Choice`].
    Text(String),
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Integer(value) => value.fmt(f),
            Self::Boolean(value) => value.fmt(f),
            Self::Text(value) => value.fmt(f),
        }
    }
}

/// The reason why a requested setting value is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The setting's name.
    pub field: &'static str,
    /// The error code: `range`, `name`, `invalid`, `conflict` or `immutable`.
    pub code: &'static str,
    /// The error message.
    pub message: String,
}

/// A setting whose current value differs from the requested one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The setting's name.
    pub field: &'static str,
    /// The requested value.
    pub requested: String,
    /// The current value.
    pub actual: String,
}

impl Setting {
    /// Returns the user-facing description, without the default.
    pub fn description(&self) -> String {
        let immutable = if self.immutable { " Cannot be changed after creation." } else { "" };
        format!("{}{immutable}", self.doc.trim())
    }

    /// Returns the default, or `None` if the setting is unset by default.
    pub fn default_value(&self) -> Option<Value> {
        Some((self.default)()).filter(|value| !value.is_unset())
    }

    /// Compares two valid values. In JSON, whitespace and the order of keys do not matter.
    pub(super) fn is_same(&self, first: &Value, second: &Value) -> bool {
        let parse = |value: &Value| match (self.kind, value) {
            (Kind::Text { is_json: true, .. }, Value::Text(text)) => {
                serde_json::from_str::<serde_json::Value>(text).ok()
            }
            _ => None,
        };
        first == second || parse(first).is_some_and(|json| parse(second) == Some(json))
    }

    pub(super) fn validate(&self, value: &Value) -> Option<Violation> {
        let (code, message) = match (self.kind, value) {
            (Kind::Integer { min, max, .. }, Value::Integer(n)) if !(min..=max).contains(n) => {
                ("range", format!("must be a number from {min} to {max}, not {n}"))
            }
            (Kind::QueueName, Value::Text(name)) if !name.is_empty() => {
                ("name", QueueName::parse(name).err()?.to_string())
            }
            (Kind::Text { check, .. }, Value::Text(text)) if !text.is_empty() => {
                ("invalid", check(text).err()?)
            }
            _ => return None,
        };
        Some(Violation { field: self.name, code, message })
    }
}

impl Value {
    /// Returns whether this is the empty string, which means "not set".
    pub fn is_unset(&self) -> bool {
        matches!(self, Self::Text(text) if text.is_empty())
    }
}

/// A Rust type that a setting can have.
pub trait Field {
    /// The type in a request. It differs from `Self` only for settings that can be unset.
    type Input: Field + Clone;

    /// Returns the stored form.
    fn to_value(&self) -> Value;

    /// Converts from the stored form. Returns `None` if the value does not fit the type.
    fn from_value(value: Value) -> Option<Self>
    where
        Self: Sized;
}

/// Implements [`Field`] for types that convert to and from the content of one [`Value`] variant.
macro_rules! scalar_fields {
    ($($type:ty => $variant:ident),*) => {$(
        impl Field for $type {
            type Input = Self;

            fn to_value(&self) -> Value {
                Value::$variant(self.clone().into())
            }

            fn from_value(value: Value) -> Option<Self> {
                let Value::$variant(value) = value else { return None };
                value.try_into().ok()
            }
        }
    )*};
}
scalar_fields!(i32 => Integer, i64 => Integer, bool => Boolean, String => Text);

impl Field for Option<String> {
    type Input = String;

    fn to_value(&self) -> Value {
        Value::Text(self.clone().unwrap_or_default())
    }

    fn from_value(value: Value) -> Option<Self> {
        String::from_value(value).map(|text| Some(text).filter(|text| !text.is_empty()))
    }
}

/// Declares an enum for a [`Kind::Choice`] setting. Each variant's string is its API name and its stored form.
macro_rules! choice {
    (#[doc = $doc:literal] $name:ident { $($(#[$meta:meta])* $variant:ident = $text:literal,)+ }) => {
        #[doc = $doc]
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$meta])* $variant,)+
        }

        impl $name {
            const KIND: Kind = Kind::Choice {
                name: stringify!($name),
                description: $doc.trim_ascii(),
                values: &[$($text),+],
            };
        }

        impl spec::Field for $name {
            type Input = Self;

            fn to_value(&self) -> Value {
                Value::Text(match self { $(Self::$variant => $text,)+ }.to_owned())
            }

            fn from_value(value: Value) -> Option<Self> {
                match String::from_value(value)?.as_str() {
                    $($text => Some(Self::$variant),)+
                    _ => None,
                }
            }
        }
    };
}
pub(super) use choice;
