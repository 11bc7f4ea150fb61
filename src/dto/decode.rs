//! Deserializes and validates JSON request bodies, without an intermediate value tree.

pub use crate::lenient::Nulls;
use crate::lenient::{normalize, repair_values};
use crate::problem::{Problem, truncate};
use crate::validate::{Validate, Violations};
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use tertulia_types::codes;

/// A `T` that is deserialized with [`Validate::deserialize_body`].
struct Body<T>(T);

impl<'de, T: Validate> Deserialize<'de> for Body<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::deserialize_body(deserializer).map(Self)
    }
}

/// Deserializes and validates a body. A `null` field is treated as absent.
///
/// # Errors
/// Returns 400 `malformed-request` if the body is not JSON, and 422 `validation-failed` if a field
/// is invalid.
pub fn decode<T: Validate>(bytes: &[u8]) -> Result<T, Problem> {
    decode_with(bytes, Nulls::Drop)
}

/// Like [`decode`], but `nulls` specifies how to treat a `null` field.
///
/// # Errors
/// The same as those of [`decode`].
pub fn decode_with<T: Validate>(bytes: &[u8], nulls: Nulls) -> Result<T, Problem> {
    // Generated Go clients send `null` for an omitted body.
    let is_absent = bytes.is_empty() || bytes.trim_ascii() == b"null";
    let bytes = if is_absent && T::IS_BODY_OPTIONAL { b"{}" } else { bytes };
    let value = match serde_json::from_slice::<Body<T>>(bytes) {
        Ok(Body(value)) => value,
        Err(_) => parse_leniently(check_json(bytes)?, nulls)?,
    };
    let mut violations = Violations::default();
    value.validate(&mut violations);
    violations.into_result().map(|()| value)
}

/// Checks that a body is well-formed JSON and returns it as a string.
fn check_json(bytes: &[u8]) -> Result<&str, Problem> {
    let malformed = |detail: String| Problem::new(codes::MALFORMED_REQUEST, detail);
    if bytes.is_empty() {
        return Err(malformed("the request body is empty; send a JSON object".to_owned()));
    }
    let text = std::str::from_utf8(bytes)
        .map_err(|_| malformed("the request body is not valid UTF-8".to_owned()))?;
    match serde_json::from_str::<IgnoredAny>(text) {
        Ok(_) => Ok(text),
        Err(error) => Err(malformed(format!("the request body is not valid JSON: {error}"))),
    }
}

/// Normalizes and parses JSON that failed strict deserialization.
fn parse_leniently<T: Validate>(json: &str, nulls: Nulls) -> Result<T, Problem> {
    let value = parse_with_path(&match normalize(json, Nulls::Drop) {
        json if T::REPAIRS_VALUES => repair_values(json),
        json => json,
    })?;
    if nulls == Nulls::Drop {
        return Ok(value);
    }
    // In a PATCH, null could mean either "clear" or "leave unchanged", so reject it instead of
    // guessing.
    parse_with_path(&normalize(json, Nulls::Keep)).map_err(|problem| {
        let field = problem.body.errors.into_iter().flatten().next().map(|error| error.field);
        let message = "must not be null; omit the field to keep its value, or clear it with \
                       \"\" (for a name) or 0 (for a limit)";
        Problem::invalid(field.unwrap_or_default(), message, "type")
    })
}

/// Parses JSON while tracking the path, so that an error can name the invalid field.
fn parse_with_path<T: Validate>(json: &str) -> Result<T, Problem> {
    let mut deserializer = serde_json::Deserializer::from_str(json);
    match serde_path_to_error::deserialize::<_, Body<T>>(&mut deserializer) {
        Ok(Body(value)) => Ok(value),
        // The input is well-formed JSON, so any error is a schema mismatch.
        Err(error) => {
            let path = error.path().to_string();
            Err(field_error(&path, &error.into_inner().to_string()))
        }
    }
}

/// Converts a serde error message to a validation problem for the affected field.
fn field_error(path: &str, message: &str) -> Problem {
    let message = message.rsplit_once(" at line ").map_or(message, |(text, _)| text);
    let message = &truncate(message, 300);
    let path = if path == "." { "" } else { path };
    let name_after = |prefix: &str| message.strip_prefix(prefix)?.split('`').next();
    let qualify = |name: &str| match path {
        "" => name.to_owned(),
        parent if parent == name || parent.ends_with(&format!(".{name}")) => parent.to_owned(),
        parent => format!("{parent}.{name}"),
    };
    if let Some(name) = name_after("missing field `") {
        return Problem::invalid(qualify(name), "this field is required", "required");
    }
    if let Some(name) = name_after("unknown field `") {
        return Problem::invalid(
            qualify(name),
            "unknown field; check the spelling or remove it",
            "unknown",
        );
    }
    if let Some(name) = name_after("duplicate field `") {
        return Problem::invalid(
            qualify(name),
            "duplicate field; specify it only once",
            "repeated",
        );
    }
    Problem::invalid(path, message, "type")
}

#[cfg(test)]
#[path = "decode_tests.rs"]
mod tests;
