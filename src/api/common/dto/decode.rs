//! Deserializes and validates JSON request bodies, without an intermediate value tree.

pub use crate::dto::lenient::Nulls;
use crate::dto::lenient::{normalize, repair_values};
use crate::dto::mismatch::Shape;
use crate::dto::problem::Problem;
use crate::dto::short_errors::{from_slice, with_path};
use crate::dto::validate::{Validate, Violations};
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use tertulia_api_types::codes;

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
    let value = match from_slice::<Body<T>>(bytes) {
        Ok(Body(value)) => value,
        Err(_) => parse_leniently(check_json::<T>(bytes)?, nulls)?,
    };
    let mut violations = Violations::default();
    value.validate(&mut violations);
    violations.into_result().map(|()| value)
}

/// Checks that a body is well-formed JSON and returns it as a string.
fn check_json<T: Validate>(bytes: &[u8]) -> Result<&str, Problem> {
    let usage = T::USAGE.unwrap_or("send a JSON object");
    let malformed = |why: String| Problem::new(codes::MALFORMED_REQUEST, format!("{why}; {usage}"));

    if bytes.is_empty() {
        return Err(malformed("the request body is empty".to_owned()));
    }
    let text = std::str::from_utf8(bytes)
        .map_err(|_| malformed("the request body is not valid UTF-8".to_owned()))?;

    match serde_json::from_str::<IgnoredAny>(text) {
        Ok(_) => Ok(text),
        Err(error) => Err(malformed(syntax_error(&error))),
    }
}

/// Says where a body stops being JSON. The parser's own text would use its internal terms.
fn syntax_error(error: &serde_json::Error) -> String {
    if error.is_eof() {
        return "the request body is not valid JSON: it ends before a closing quote or bracket"
            .to_owned();
    }

    let line = error.line();
    let column = error.column();
    format!(
        "the request body is not valid JSON: check the quotes and commas near line {line}, \
         column {column}"
    )
}

/// Normalizes and parses JSON that failed strict deserialization.
fn parse_leniently<T: Validate>(json: &str, nulls: Nulls) -> Result<T, Problem> {
    let value: T = parse_with_path(&match normalize(json, Nulls::Drop) {
        json if T::REPAIRS_VALUES => repair_values(json),
        json => json,
    })?;
    if nulls == Nulls::Drop {
        return Ok(value);
    }
    drop(value);

    // In a PATCH, null could mean either "clear" or "leave unchanged", so reject it instead of
    // guessing.
    parse_with_path(&normalize(json, Nulls::Keep)).map_err(|problem| {
        // A misspelled field was dropped in the first pass, because its value is null.
        if problem.body.errors.iter().flatten().any(|error| error.code == "unknown") {
            return problem;
        }

        let field = problem.body.errors.into_iter().flatten().next().map(|error| error.field);
        let message = "must not be null; omit the field to keep its value, or clear it with \
                       \"\" (for a name) or 0 (for a limit)";
        Problem::invalid(field.unwrap_or_default(), message, "type")
    })
}

/// Parses JSON while tracking the path, so that an error can name the invalid field.
fn parse_with_path<T: Validate>(json: &str) -> Result<T, Problem> {
    let mut deserializer = serde_json::Deserializer::from_str(json);
    match with_path::<_, Body<T>>(&mut deserializer) {
        Ok(Body(value)) => Ok(value),
        // The input is well-formed JSON, so any error is a schema mismatch.
        Err(error) => {
            let parse = |json: &str| from_slice::<Body<T>>(json.as_bytes()).map(drop);
            Err(Shape { parse, usage: T::USAGE }.explain(&error))
        }
    }
}

#[cfg(test)]
mod tests;
