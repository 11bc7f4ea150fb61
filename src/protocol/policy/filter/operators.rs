//! The values and operators that a filter policy lists for one key.

use crate::policy::{Object, one_or_many, quote};
use ipnet::IpNet;
use serde_json::{Number, Value};
use std::borrow::Cow;
use std::net::IpAddr;
use std::ops::{Bound, RangeBounds as _};

pub(super) const OPERATORS: [&str; 7] =
    ["prefix", "suffix", "equals-ignore-case", "anything-but", "numeric", "exists", "cidr"];

/// A JSON value other than an array or an object. Equal numbers are equal scalars, however they
/// are written. The order is only for searching.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scalar<'a> {
    Null,
    Boolean(bool),
    /// Kept apart from floats, which cannot represent all 64-bit ids.
    Integer(i128),
    /// The bits of an `f64`.
    Float(u64),
    Text(Cow<'a, str>),
}

impl Scalar<'_> {
    pub(super) fn from_f64(number: f64) -> Self {
        if number.fract() == 0.0 && number.abs() <= u64::MAX as f64 {
            Self::Integer(number as i128)
        } else {
            Self::Float(number.to_bits())
        }
    }

    pub(super) fn from_number(number: &Number) -> Option<Self> {
        number.as_i128().map(Self::Integer).or_else(|| number.as_f64().map(Self::from_f64))
    }

    fn from_json(value: &Value) -> Option<Self> {
        match value {
            Value::Null => Some(Self::Null),
            Value::Bool(value) => Some(Self::Boolean(*value)),
            Value::Number(number) => Self::from_number(number),
            Value::String(text) => Some(Self::Text(Cow::Owned(text.clone()))),
            Value::Array(_) | Value::Object(_) => None,
        }
    }

    fn as_str(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    fn as_f64(&self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(*number as f64),
            Self::Float(bits) => Some(f64::from_bits(*bits)),
            _ => None,
        }
    }
}

/// A sorted list of scalars.
#[derive(Debug)]
struct ScalarSet(Box<[Scalar<'static>]>);

impl ScalarSet {
    fn new(mut values: Vec<Scalar<'static>>) -> Self {
        values.sort_unstable();
        Self(values.into())
    }

    fn contains(&self, value: &Scalar<'_>) -> bool {
        let values: &[Scalar<'_>] = &self.0;
        values.binary_search(value).is_ok()
    }

    fn heap_bytes(&self) -> usize {
        size_of_val(&*self.0)
            + self.0.iter().filter_map(Scalar::as_str).map(str::len).sum::<usize>()
    }
}

#[derive(Debug)]
enum Operator {
    OneOf(ScalarSet),
    AnythingBut(ScalarSet),
    Prefix(String),
    AnythingButPrefix(String),
    Suffix(String),
    /// Holds the text in lowercase.
    EqualsIgnoreCase(String),
    Numeric(Bound<f64>, Bound<f64>),
    Exists(bool),
    Cidr(IpNet),
}

impl Operator {
    fn parse(object: &Object) -> Result<Self, String> {
        let entry = object.iter().next().filter(|_| object.len() == 1);
        let (name, operand) = entry.ok_or("each object in the list must have one operator")?;

        let text = operand.as_str();
        let (operator, expected) = match name.as_str() {
            "prefix" => (text.map(|it| Self::Prefix(it.to_owned())), "a string"),
            "suffix" => (text.map(|it| Self::Suffix(it.to_owned())), "a string"),
            "equals-ignore-case" => {
                (text.map(|it| Self::EqualsIgnoreCase(lowercase(it).collect())), "a string")
            }
            "anything-but" => (
                Self::parse_anything_but(operand),
                r#"a string, a number, a list of either, or {"prefix": "text"}"#,
            ),
            "numeric" => (
                Self::parse_numeric(operand),
                r#"a comparison such as ["=", 5], or an ascending range such as [">", 0, "<=", 5]"#,
            ),
            "exists" => (operand.as_bool().map(Self::Exists), "true or false"),
            "cidr" => (
                text.and_then(|it| it.parse().ok()).map(Self::Cidr),
                "an address range such as 10.0.0.0/24",
            ),
            _ => {
                let known = OPERATORS.join(", ");
                return Err(format!("{} is not a supported operator; use {known}", quote(name)));
            }
        };

        operator.ok_or_else(|| format!("`{name}` must be {expected}"))
    }

    fn parse_anything_but(operand: &Value) -> Option<Self> {
        if let Value::Object(object) = operand {
            let prefix = object.get("prefix")?.as_str()?;
            let is_valid = object.len() == 1 && !prefix.is_empty();
            return is_valid.then(|| Self::AnythingButPrefix(prefix.to_owned()));
        }
        let values = one_or_many(operand);
        let has_one_type =
            values.iter().all(Value::is_string) || values.iter().all(Value::is_number);
        let excluded = ScalarSet::new(values.iter().filter_map(Scalar::from_json).collect());
        (has_one_type && !values.is_empty()).then_some(Self::AnythingBut(excluded))
    }

    fn parse_numeric(operand: &Value) -> Option<Self> {
        let terms: Vec<_> =
            operand.as_array()?.chunks(2).map(Self::parse_comparison).collect::<Option<_>>()?;
        match terms[..] {
            [(lower, upper)] => Some(Self::Numeric(lower, upper)),
            [(lower, Bound::Unbounded), (Bound::Unbounded, upper)] => {
                (operand[1].as_f64() < operand[3].as_f64()).then_some(Self::Numeric(lower, upper))
            }
            _ => None,
        }
    }

    /// Parses an operator and a number, such as `[">", 0]`, as a lower and an upper bound.
    fn parse_comparison(term: &[Value]) -> Option<(Bound<f64>, Bound<f64>)> {
        let number = term.get(1)?.as_f64()?;
        match term[0].as_str()? {
            "=" => Some((Bound::Included(number), Bound::Included(number))),
            ">" => Some((Bound::Excluded(number), Bound::Unbounded)),
            ">=" => Some((Bound::Included(number), Bound::Unbounded)),
            "<" => Some((Bound::Unbounded, Bound::Excluded(number))),
            "<=" => Some((Bound::Unbounded, Bound::Included(number))),
            _ => None,
        }
    }

    fn matches(&self, value: &Scalar<'_>) -> bool {
        let text = value.as_str();
        match self {
            Self::OneOf(values) => values.contains(value),
            Self::AnythingBut(values) => !values.contains(value),
            Self::Prefix(prefix) => text.is_some_and(|it| it.starts_with(prefix)),
            Self::AnythingButPrefix(prefix) => !text.is_some_and(|it| it.starts_with(prefix)),
            Self::Suffix(suffix) => text.is_some_and(|it| it.ends_with(suffix)),
            Self::EqualsIgnoreCase(other) => text.is_some_and(|it| lowercase(it).eq(other.chars())),
            Self::Numeric(lower, upper) => {
                value.as_f64().is_some_and(|it| (*lower, *upper).contains(&it))
            }
            Self::Exists(exists) => *exists && *value != Scalar::Null && text != Some(""),
            Self::Cidr(range) => {
                let address = text.and_then(|it| it.parse::<IpAddr>().ok());
                address.is_some_and(|it| range.contains(&it))
            }
        }
    }

    /// Estimates the time that [`Self::matches`] takes, in simple comparisons.
    fn steps(&self) -> usize {
        match self {
            Self::OneOf(values) | Self::AnythingBut(values) => 1 + values.0.len().ilog2() as usize,
            Self::EqualsIgnoreCase(text) => 1 + text.len() / 4,
            Self::Cidr(_) => 4,
            _ => 1,
        }
    }

    fn heap_bytes(&self) -> usize {
        match self {
            Self::OneOf(values) | Self::AnythingBut(values) => values.heap_bytes(),
            Self::Prefix(text)
            | Self::AnythingButPrefix(text)
            | Self::Suffix(text)
            | Self::EqualsIgnoreCase(text) => text.capacity(),
            Self::Numeric(..) | Self::Exists(_) | Self::Cidr(_) => 0,
        }
    }
}

fn lowercase(text: &str) -> impl Iterator<Item = char> {
    text.chars().flat_map(char::to_lowercase)
}

/// The values that a key accepts: those that match any of its operators.
#[derive(Debug)]
pub(super) struct Accepted {
    operators: Box<[Operator]>,
    /// The cost of [`Self::contains`], in simple comparisons.
    pub(super) steps: usize,
}

impl Accepted {
    pub(super) fn parse(list: &[Value]) -> Result<Self, String> {
        if list.is_empty() || list.iter().any(Value::is_array) {
            return Err("list one or more values or operators, without nested arrays".to_owned());
        }
        let objects = list.iter().filter_map(Value::as_object);
        let mut operators = objects.map(Operator::parse).collect::<Result<Vec<_>, _>>()?;
        let values: Vec<_> = list.iter().filter_map(Scalar::from_json).collect();
        if !values.is_empty() {
            operators.push(Operator::OneOf(ScalarSet::new(values)));
        }
        let steps = operators.iter().map(Operator::steps).sum();
        Ok(Self { operators: operators.into(), steps })
    }

    pub(super) fn contains(&self, value: &Scalar<'_>) -> bool {
        self.operators.iter().any(|it| it.matches(value))
    }

    /// Returns whether a message without the key is accepted.
    pub(super) fn allows_absence(&self) -> bool {
        self.operators.iter().any(|it| matches!(it, Operator::Exists(false)))
    }

    pub(super) fn heap_bytes(&self) -> usize {
        size_of_val(&*self.operators)
            + self.operators.iter().map(Operator::heap_bytes).sum::<usize>()
    }
}
