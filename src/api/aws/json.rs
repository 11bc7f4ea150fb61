//! The JSON protocol. Bodies are converted directly to and from the actions' types.

use crate::error::AwsError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tertulia_api_common::dto::short_errors;

/// The maximum number of values in a request of either protocol. A value of a few bytes takes far
/// more memory once it is decoded. A full batch has about 400.
pub(crate) const VALUES_MAX: usize = 1_024;
/// The typical size of a response, excluding its messages.
pub(crate) const RESPONSE_METADATA_BYTES: usize = 1_024;

/// Decodes a request body.
pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, AwsError> {
    let body: &[u8] = if body.is_empty() { b"{}" } else { body };
    // Serde would also fill a struct from an array.
    if !body.trim_ascii_start().starts_with(b"{") {
        return Err(AwsError::serialization("the request body must be a JSON object"));
    }
    if has_too_many(body, |byte| byte == b',') {
        return Err(too_many_values());
    }
    short_errors::from_slice(body).or_else(|_| {
        // Tracking the path is slow, so it is done only to describe an error.
        let mut deserializer = serde_json::Deserializer::from_slice(body);
        let value = short_errors::with_path(&mut deserializer).map_err(to_aws_error)?;
        deserializer.end().map(|()| value).map_err(|error| malformed(&error))
    })
}

/// Decodes parameters that have the shape of a request body.
pub(crate) fn decode_value<T: DeserializeOwned>(value: Value) -> Result<T, AwsError> {
    short_errors::with_path(value).map_err(to_aws_error)
}

pub(crate) fn too_many_values() -> AwsError {
    AwsError::invalid_parameter_value(format!(
        "the request has more than {VALUES_MAX} values; split it into several requests"
    ))
}

/// Parses a parameter that contains JSON. Returns `None` if it is malformed or has too many values.
pub(crate) fn parse_parameter(text: &str) -> Option<Value> {
    if has_too_many(text.as_bytes(), |byte| matches!(byte, b',' | b'[' | b'{')) {
        return None;
    }
    serde_json::from_str(text).ok()
}

/// Returns whether a body has at least [`VALUES_MAX`] delimiters outside its strings.
fn has_too_many(body: &[u8], is_delimiter: impl Fn(u8) -> bool) -> bool {
    // Counting all delimiters is much faster, and is enough for most bodies.
    if body.iter().filter(|byte| is_delimiter(**byte)).count() < VALUES_MAX {
        return false;
    }

    let mut delimiters = 0;
    let mut in_string = false;
    let mut bytes = body.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => in_string = !in_string,
            _ if !in_string && is_delimiter(*byte) => delimiters += 1,
            _ => {}
        }
    }
    delimiters >= VALUES_MAX
}

fn malformed(error: &serde_json::Error) -> AwsError {
    AwsError::serialization(format!("the request body is not valid JSON: {error}"))
}

fn to_aws_error(error: serde_path_to_error::Error<serde_json::Error>) -> AwsError {
    if !error.inner().is_data() {
        return malformed(error.inner());
    }
    let path = error.path().to_string();
    let message = error.inner().to_string();
    let missing = message.strip_prefix("missing field `").and_then(|rest| rest.split('`').next());
    match (missing, path.as_str()) {
        // The Query protocol cannot tell an empty list from a missing one.
        (Some("Entries"), _) => crate::batch::empty(),
        (Some(name), ".") => AwsError::required(name),
        (Some(name), _) => AwsError::required(&format!("{path}.{name}")),
        (None, ".") => AwsError::invalid_parameter_value(message.as_str()),
        (None, _) => AwsError::invalid_parameter_value(format!("{path}: {message}")),
    }
}

/// Encodes an action's result, which contains `payload_bytes` of messages.
pub(crate) fn encode(result: &impl Serialize, payload_bytes: usize) -> Vec<u8> {
    let mut body = Vec::with_capacity(payload_bytes + RESPONSE_METADATA_BYTES);
    serde_json::to_writer(&mut body, result).expect("response types always serialize");
    if body == b"null" { b"{}".to_vec() } else { body }
}

pub(crate) fn encode_error(error: &AwsError) -> Vec<u8> {
    let kind = format!("com.amazonaws.sqs#{}", error.kind);
    encode(&serde_json::json!({ "__type": kind, "message": error.message }), 0)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_commas_outside_strings_count_as_values() {
        let commas = ",".repeat(VALUES_MAX);
        assert!(decode::<Value>(format!(r#"{{"a":"\"{commas}"}}"#).as_bytes()).is_ok());
        let list = format!(r#"{{"a":["\\"{}]}}"#, r#","""#.repeat(VALUES_MAX));
        assert_eq!(decode::<Value>(list.as_bytes()).unwrap_err(), too_many_values());
    }
}
