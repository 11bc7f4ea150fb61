//! Validated names. They are parsed once at the boundary, and all other code takes the typed value.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::sync::Arc;

/// The pattern that every name must match, as published in the OpenAPI document.
pub const NAME_PATTERN: &str = "^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$";

/// The reason a name is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("name must be 1 to 128 characters long")]
    Length,
    #[error("zone must be 1 to 32 characters long")]
    ZoneLength,
    #[error("name must start with a letter or a digit")]
    FirstCharacter,
    /// The name contains a character outside `A–Z a–z 0–9 . _ -`.
    #[error("name may contain only letters, digits, '.', '_' and '-'")]
    Character,
    #[error("user name 'me' is reserved because it refers to the caller")]
    Reserved,
}

fn validate(text: &str) -> Result<(), NameError> {
    if text.is_empty() || text.len() > 128 {
        return Err(NameError::Length);
    }
    if !text.as_bytes()[0].is_ascii_alphanumeric() {
        return Err(NameError::FirstCharacter);
    }
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    if !text.bytes().all(allowed) {
        return Err(NameError::Character);
    }
    Ok(())
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $reserved:expr) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Parses and validates a name.
            ///
            /// # Errors
            /// Returns a [`NameError`] that identifies the violated constraint.
            pub fn parse(text: &str) -> Result<Self, NameError> {
                Self::check(text).map(|()| Self(text.into()))
            }

            /// Validates a name without copying it.
            ///
            /// # Errors
            /// Same as [`Self::parse`].
            pub fn check(text: &str) -> Result<(), NameError> {
                validate(text)?;
                if $reserved.contains(&text) {
                    return Err(NameError::Reserved);
                }
                Ok(())
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

name!(
    /// A user's name, case-sensitive, unique among users.
    UserName,
    ["me"]
);
name!(
    /// A queue's name, case-sensitive, unique among queues.
    QueueName,
    [""; 0]
);
name!(
    /// A topic's name, case-sensitive, unique among topics.
    TopicName,
    [""; 0]
);
name!(
    /// A subscription's name, case-sensitive, unique among those of its topic.
    SubscriptionName,
    [""; 0]
);
name!(
    /// A schedule's name, case-sensitive, unique among those of its queue or topic.
    ScheduleName,
    [""; 0]
);

/// The reason a [`NamePattern`] is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    #[error("'*' may appear only once, at the end of a pattern, as in `orders.*`")]
    Wildcard,
    #[error(transparent)]
    Name(#[from] NameError),
}

/// Selects queues or topics by name: an exact name, or a prefix followed by one `*`. The prefix may
/// be empty, so `*` matches every name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamePattern(String);

impl NamePattern {
    /// Parses and validates a pattern.
    ///
    /// # Errors
    /// Returns a [`PatternError`] that identifies the violated constraint.
    pub fn parse(text: &str) -> Result<Self, PatternError> {
        let name = text.strip_suffix('*').unwrap_or(text);
        if name.contains('*') {
            return Err(PatternError::Wildcard);
        }
        if text != "*" {
            validate(name)?;
        }
        Ok(Self(text.to_owned()))
    }

    /// Returns whether the pattern matches `name`. If `name` is the text of another pattern, this
    /// returns whether the pattern matches every name that the other one does.
    pub fn matches(&self, name: &str) -> bool {
        match self.0.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == self.0,
        }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for NamePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Serialize for NamePattern {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for NamePattern {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(&String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

const ZONE_BYTES_MAX: usize = 32;

/// The failure domain of a machine, such as a rack or a building. A zone is a valid name of at most
/// 32 characters. It is stored inline so that a layout member can be `Copy`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Zone {
    /// Padded with zeros, which cannot occur in a name.
    bytes: [u8; ZONE_BYTES_MAX],
}

impl Zone {
    /// Parses and validates a zone.
    ///
    /// # Errors
    /// Returns a [`NameError`] that identifies the violated constraint.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        if text.is_empty() || text.len() > ZONE_BYTES_MAX {
            return Err(NameError::ZoneLength);
        }
        validate(text)?;
        let mut bytes = [0; ZONE_BYTES_MAX];
        bytes[..text.len()].copy_from_slice(text.as_bytes());
        Ok(Self { bytes })
    }

    pub fn as_str(&self) -> &str {
        let end = self.bytes.iter().position(|byte| *byte == 0).unwrap_or(ZONE_BYTES_MAX);
        std::str::from_utf8(&self.bytes[..end]).unwrap_or_default()
    }
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.as_str())
    }
}

impl Serialize for Zone {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Zone {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <&str>::deserialize(deserializer)?;
        Self::parse(text).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn zone_is_validated_and_round_trips() {
        for valid in ["a", "eu-south-2b", &"x".repeat(32)] {
            let zone = Zone::parse(valid).unwrap();
            assert_eq!(zone.as_str(), valid);
            let bytes = postcard::to_stdvec(&zone).unwrap();
            assert_eq!((bytes.len(), postcard::from_bytes(&bytes)), (valid.len() + 1, Ok(zone)));
        }
        assert_eq!(Zone::parse(""), Err(NameError::ZoneLength));
        assert_eq!(Zone::parse(&"x".repeat(33)), Err(NameError::ZoneLength));
        assert_eq!(Zone::parse("hall 1"), Err(NameError::Character));
        assert!(postcard::from_bytes::<Zone>(&[1, 0]).is_err());
    }

    #[test]
    fn pattern_is_an_exact_name_or_a_prefix() {
        let matches = |pattern, name| NamePattern::parse(pattern).unwrap().matches(name);
        assert!(matches("orders", "orders") && !matches("orders", "orders.eu"));
        assert!(matches("orders.*", "orders.eu") && matches("orders.*", "orders."));
        assert!(!matches("orders.*", "orders") && !matches("orders.*", "Orders.eu"));
        assert!(!matches("orders.*", "ordersXeu") && matches("*", "anything"));
        // A pattern matches the text of the patterns that it includes.
        assert!(matches("orders.*", "orders.eu.*") && matches("orders.*", "orders.*"));
        assert!(!matches("orders.*", "orders*") && !matches("orders", "orders*"));
        for invalid in ["**", "*.eu", "a*b", "a**"] {
            assert_eq!(NamePattern::parse(invalid), Err(PatternError::Wildcard), "{invalid}");
        }
        for invalid in ["", ".*", "a/b", "a #"] {
            assert!(NamePattern::parse(invalid).is_err(), "{invalid}");
        }
        assert!(postcard::from_bytes::<NamePattern>(&[2, b'*', b'*']).is_err());
    }

    #[test]
    fn names_are_validated() {
        for valid in ["a", "A-1._x", &"x".repeat(128), "0"] {
            assert!(QueueName::parse(valid).is_ok(), "{valid}");
        }
        assert_eq!(QueueName::parse(""), Err(NameError::Length));
        assert_eq!(QueueName::parse(&"x".repeat(129)), Err(NameError::Length));
        assert_eq!(QueueName::parse(".a"), Err(NameError::FirstCharacter));
        assert_eq!(QueueName::parse("a b"), Err(NameError::Character));
        assert_eq!(QueueName::parse("añ"), Err(NameError::Character));
        assert_eq!(UserName::parse("me"), Err(NameError::Reserved));
        assert!(QueueName::parse("me").is_ok());
    }
}
