//! The keys and types of message attributes.
//!
//! A type is `String`, `Number` or `Binary`, optionally followed by a dot and a label that the
//! sender chooses, as in `Binary.png`. Every value is held as text, a binary one in base64.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tertulia_base::limits::{ATTRIBUTE_KEY_BYTES_MAX, ATTRIBUTE_TYPE_BYTES_MAX};

/// The type of an attribute that has no entry in `Content::attribute_types`.
pub const DEFAULT_TYPE: &str = "String";

/// The reason why a type or a typed value is rejected. The message follows the attribute's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TypeError {
    #[error(
        "must have the type String, Number or Binary, optionally followed by a dot and a label, \
         in at most {ATTRIBUTE_TYPE_BYTES_MAX} bytes"
    )]
    Unknown,
    #[error("has the type Number, so its value must be a decimal number such as -1.5 or 2e10")]
    NotANumber,
    #[error("has the type Binary, so its value must be standard, padded base64")]
    NotBase64,
}

/// Returns whether `key` consists of letters, digits, `.`, `_` and `-`, and has 1 to 256 bytes.
pub fn is_attribute_key(key: &str) -> bool {
    let is_allowed = |c: char| c.is_alphanumeric() || matches!(c, '.' | '_' | '-');
    (1..=ATTRIBUTE_KEY_BYTES_MAX).contains(&key.len()) && key.chars().all(is_allowed)
}

/// Returns whether values of this type are binary.
pub fn is_binary(type_name: &str) -> bool {
    type_name.split('.').next() == Some("Binary")
}

/// Checks that `type_name` is a type, and that `value` has it.
///
/// # Errors
/// See [`TypeError`].
pub fn check_type(type_name: &str, value: &str) -> Result<(), TypeError> {
    let (base, label) = type_name.split_once('.').unzip();
    let is_label = |label: &str| !label.is_empty() && !label.contains(char::is_control);
    if type_name.len() > ATTRIBUTE_TYPE_BYTES_MAX || !label.is_none_or(is_label) {
        return Err(TypeError::Unknown);
    }
    match base.unwrap_or(type_name) {
        "Number" if !value.parse().is_ok_and(f64::is_finite) => Err(TypeError::NotANumber),
        "Binary" if STANDARD.decode(value).is_err() => Err(TypeError::NotBase64),
        "String" | "Number" | "Binary" => Ok(()),
        _ => Err(TypeError::Unknown),
    }
}

/// Returns the size of a value in bytes. A binary value counts with its decoded size.
pub fn value_size(type_name: &str, value: &str) -> usize {
    if is_binary(type_name) { value.trim_end_matches('=').len() * 3 / 4 } else { value.len() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_must_have_their_type() {
        let long_label = format!("String.{}", "x".repeat(250));
        for (type_name, value, expected) in [
            ("String", "", Ok(())),
            ("Number.float", "-1.5e3", Ok(())),
            ("Binary.image.png", "AP8=", Ok(())),
            ("Number", "NaN", Err(TypeError::NotANumber)),
            ("Number", " 1", Err(TypeError::NotANumber)),
            ("Binary", "AP8", Err(TypeError::NotBase64)),
            ("string", "", Err(TypeError::Unknown)),
            ("String.", "", Err(TypeError::Unknown)),
            ("String.\n", "", Err(TypeError::Unknown)),
            ("BinaryData", "", Err(TypeError::Unknown)),
            (long_label.as_str(), "", Err(TypeError::Unknown)),
        ] {
            assert_eq!(check_type(type_name, value), expected, "{type_name} {value}");
        }
    }

    #[test]
    fn binary_values_count_with_their_decoded_size() {
        for size in 0..8 {
            assert_eq!(value_size("Binary.x", &STANDARD.encode(vec![0; size])), size);
        }
    }
}
