//! Bounds of request fields, written once: checked here, printed by the document.

use crate::problem::Problem;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::NodeId;
use tertulia_base::names::{NAME_PATTERN, QueueName, UserName};
use tertulia_broker::error::FieldViolation;

/// The pattern of texts that may stand in a header.
pub const PRINTABLE_PATTERN: &str = "^[ -~]*$";
/// The pattern of words joined by dots.
pub const ROUTING_KEY_PATTERN: &str = "^[^.]+(\\.[^.]+)*$";
/// The pattern of bytes: standard base64 with padding, and no bits left over.
pub const BASE64_PATTERN: &str =
    "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$";
/// The pattern of a node's id.
pub const NODE_PATTERN: &str = "^[0-9a-f]{16}$";
/// Faults told of, at most: enough to mend a request, too few to fill an answer.
const VIOLATIONS_MAX: usize = 20;

/// What a field may be.
#[derive(Clone, Copy, Debug)]
pub enum Constraint {
    /// A whole number within these.
    Number(i64, i64),
    /// A text of so many characters.
    Text(usize, usize),
    /// A printable ASCII text of so many characters.
    Printable(usize, usize),
    /// A text of so many characters, none of them a control character.
    Line(usize, usize),
    /// Words joined by dots, of so many characters in all at most.
    RoutingKey(usize),
    /// A user's name.
    UserName,
    /// A queue's name.
    QueueName,
    /// A queue's name; the empty text stands for none.
    QueueNameOrEmpty,
    /// A node's id.
    NodeId,
    /// Bytes, as their type reads them.
    Base64,
    /// A list of so many items.
    Items(usize, usize),
    /// The same, each once.
    Distinct(usize, usize),
    /// A list of at most so many texts, each of 1 to so many characters.
    TextList(usize, usize),
    /// A map of at most so many entries, with values of at most so many bytes.
    Map(usize, usize),
}

/// A field and what it may be.
#[derive(Clone, Copy, Debug)]
pub struct Bound {
    /// The field.
    pub field: &'static str,
    /// The rule.
    pub constraint: Constraint,
}

/// Shorthand for a row of `BOUNDS`.
#[must_use]
pub const fn bound(field: &'static str, constraint: Constraint) -> Bound {
    Bound { field, constraint }
}

/// A request's type that knows its bounds.
pub trait Validate: Sized + Send {
    /// No body at all means `{}`: every field is optional.
    const MAY_BE_ABSENT: bool = false;
    /// The fields with bounds.
    const BOUNDS: &'static [Bound] = &[];

    /// Collects what is wrong.
    fn validate(&self, violations: &mut Violations);
}

/// What is wrong with a request, so far.
#[derive(Default)]
pub struct Violations {
    prefix: String,
    errors: Vec<FieldViolation>,
}

impl Violations {
    /// The problem, if anything is wrong.
    ///
    /// # Errors
    /// 422 `validation` with the faults.
    pub fn into_result(self) -> Result<(), Problem> {
        if self.errors.is_empty() { Ok(()) } else { Err(Problem::from_violations(self.errors)) }
    }

    /// Adds a fault of a field.
    pub fn add(&mut self, field: &str, message: impl Into<String>, code: &'static str) {
        if self.errors.len() < VIOLATIONS_MAX {
            let field = format!("{}{field}", self.prefix);
            self.errors.push(FieldViolation { field, message: message.into(), code });
        }
    }

    /// Checks the items of a list.
    pub fn check_each<T: Validate>(&mut self, field: &str, items: &[T]) {
        let prefix_len = self.prefix.len();
        for (index, item) in items.iter().enumerate() {
            if self.errors.len() >= VIOLATIONS_MAX {
                return;
            }
            use std::fmt::Write as _;
            let _ = write!(self.prefix, "{field}[{index}].");
            item.validate(self);
            self.prefix.truncate(prefix_len);
        }
    }

    /// Checks an object inside, if given.
    pub fn check_nested<T: Validate>(&mut self, field: &str, object: Option<&T>) {
        let Some(object) = object else { return };
        let prefix_len = self.prefix.len();
        self.prefix.push_str(field);
        self.prefix.push('.');
        object.validate(self);
        self.prefix.truncate(prefix_len);
    }

    /// Checks a number of `T`, if given.
    pub fn check_number<T: Validate>(
        &mut self,
        field: &'static str,
        value: Option<impl Into<i64>>,
    ) {
        let (Some(value), Constraint::Number(min, max)) =
            (value.map(Into::into), constraint_for::<T>(field))
        else {
            return;
        };
        if !(min..=max).contains(&value) {
            self.add(field, format!("must be a number from {min} to {max}"), "range");
        }
    }

    /// Checks a text of `T`, if given.
    pub fn check_text<T: Validate>(&mut self, field: &'static str, value: Option<&str>) {
        let Some(value) = value else { return };
        match constraint_for::<T>(field) {
            Constraint::UserName => {
                if let Err(error) = UserName::parse(value) {
                    self.add(field, error.to_string(), "name");
                }
            }
            Constraint::QueueNameOrEmpty if value.is_empty() => {}
            Constraint::QueueName | Constraint::QueueNameOrEmpty => {
                if let Err(error) = QueueName::parse(value) {
                    self.add(field, error.to_string(), "name");
                }
            }
            Constraint::NodeId if NodeId::parse(value).is_none() => {
                self.add(field, "must be a node id of 16 lowercase hexadecimal digits", "pattern");
            }
            Constraint::Text(min, max) => self.check_length(field, value.chars().count(), min, max),
            Constraint::Printable(min, max) => {
                self.check_length(field, value.chars().count(), min, max);
                if !value.bytes().all(|b| matches!(b, b' '..=b'~')) {
                    self.add(field, "must contain only printable ASCII characters", "pattern");
                }
            }
            Constraint::Line(min, max) => {
                self.check_length(field, value.chars().count(), min, max);
                if value.chars().any(char::is_control) {
                    self.add(field, "must not contain control characters", "pattern");
                }
            }
            Constraint::RoutingKey(max) => {
                self.check_length(field, value.chars().count(), 1, max);
                if value.split('.').any(str::is_empty) {
                    self.add(
                        field,
                        "must consist of non-empty segments separated by '.'",
                        "pattern",
                    );
                }
            }
            _ => {}
        }
    }

    fn check_length(&mut self, field: &str, length: usize, min: usize, max: usize) {
        if !(min..=max).contains(&length) {
            self.add(field, format!("must have {min} to {max} characters"), "length");
        }
    }

    /// Checks how many items a list of `T` has.
    pub fn check_count<T: Validate>(&mut self, field: &'static str, count: usize) {
        let (Constraint::Items(min, max) | Constraint::Distinct(min, max)) =
            constraint_for::<T>(field)
        else {
            return;
        };
        if !(min..=max).contains(&count) {
            self.add(field, format!("must have {min} to {max} items"), "length");
        }
    }

    /// Checks a list of `T` in which nothing comes twice.
    pub fn check_distinct<T: Validate>(&mut self, field: &'static str, items: &[impl Ord]) {
        self.check_count::<T>(field, items.len());
        if items.iter().collect::<BTreeSet<_>>().len() < items.len() {
            self.add(field, "must not contain duplicates", "repeated");
        }
    }

    /// Checks a map of `T`, if given.
    pub fn check_map<T: Validate>(
        &mut self,
        field: &'static str,
        value: Option<&BTreeMap<String, String>>,
        is_valid_key: fn(&str) -> bool,
    ) {
        let (Some(map), Constraint::Map(max_entries, max_bytes)) =
            (value, constraint_for::<T>(field))
        else {
            return;
        };
        if map.len() > max_entries {
            self.add(field, format!("must have at most {max_entries} entries"), "length");
        }
        for (key, value) in map {
            if !is_valid_key(key) {
                let key_prefix: String = key.chars().take(40).collect();
                let message = format!(
                    "{key_prefix:?} is not a valid key; use 1 to 128 characters from A-Z a-z 0-9 . _ -"
                );
                self.add(field, message, "key");
            } else if value.len() > max_bytes {
                self.add(
                    &format!("{field}.{key}"),
                    format!("must have at most {max_bytes} bytes"),
                    "length",
                );
            }
        }
    }
}

/// The rule of a field.
fn constraint_for<T: Validate>(field: &str) -> Constraint {
    let bound = T::BOUNDS.iter().find(|bound| bound.field == field);
    bound.expect("every validated field is listed in BOUNDS").constraint
}

impl Constraint {
    /// What the document says: schema keywords and their values.
    #[must_use]
    pub fn keywords(&self) -> Vec<(&'static str, serde_json::Value)> {
        match *self {
            Self::Number(min, max) => vec![("minimum", min.into()), ("maximum", max.into())],
            // No pattern of control characters means the same in Ruby, PHP and Java.
            Self::Text(min, max) | Self::Line(min, max) => {
                vec![("minLength", min.into()), ("maxLength", max.into())]
            }
            Self::Printable(min, max) => vec![
                ("minLength", min.into()),
                ("maxLength", max.into()),
                ("pattern", PRINTABLE_PATTERN.into()),
            ],
            Self::RoutingKey(max) => vec![
                ("minLength", 1.into()),
                ("maxLength", max.into()),
                ("pattern", ROUTING_KEY_PATTERN.into()),
            ],
            Self::UserName => vec![
                ("minLength", 1.into()),
                ("maxLength", 128.into()),
                ("pattern", NAME_PATTERN.into()),
            ],
            Self::QueueName => Self::UserName.keywords(),
            Self::QueueNameOrEmpty => vec![
                ("maxLength", 128.into()),
                ("pattern", format!("^({})?$", NAME_PATTERN.trim_matches(['^', '$'])).into()),
            ],
            Self::NodeId => vec![("pattern", NODE_PATTERN.into())],
            Self::Base64 => vec![("pattern", BASE64_PATTERN.into())],
            Self::Items(min, max) => vec![("minItems", min.into()), ("maxItems", max.into())],
            Self::Distinct(min, max) => vec![
                ("minItems", min.into()),
                ("maxItems", max.into()),
                ("uniqueItems", true.into()),
            ],
            Self::TextList(max_items, max_chars) => vec![
                ("maxItems", max_items.into()),
                ("items", json!({ "type": "string", "minLength": 1, "maxLength": max_chars })),
            ],
            Self::Map(max_entries, _) => vec![("maxProperties", max_entries.into())],
        }
    }
}
