//! Parsers for argument values: durations, attributes, names and ids.

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use std::fmt::Display;
use tertulia_base::names::{NameError, NamePattern, PatternError, QueueName, UserName};
use tertulia_protocol::message::trace::is_traceparent;

/// Parses a duration such as `90`, `90s`, `5m`, `2h` or `14d` into seconds.
pub(super) fn seconds(text: &str) -> Result<i32, &'static str> {
    const FORMAT_HINT: &str = "expected a duration such as 90s, 5m, 2h or 14d";
    let (number, unit) = match text.char_indices().last() {
        Some((index, 's')) => (&text[..index], 1),
        Some((index, 'm')) => (&text[..index], 60),
        Some((index, 'h')) => (&text[..index], 3_600),
        Some((index, 'd')) => (&text[..index], 86_400),
        _ => (text, 1),
    };
    if !number.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(FORMAT_HINT);
    }
    let number: i32 = number.parse().map_err(|_| FORMAT_HINT)?;
    number.checked_mul(unit).ok_or("the duration is too long")
}

/// Parses an attribute such as `table=4` into its key and value.
pub(super) fn pair(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE, such as table=4")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// The values of one of the API's enums, each with its help text.
pub(super) type Choices<T> = &'static [(T, &'static str)];

/// Returns a parser that accepts the API's names for `choices`, with hyphens for underscores.
pub(super) fn one_of<T: Copy + Display + Send + Sync>(
    choices: Choices<T>,
) -> impl TypedValueParser<Value = T> {
    let name = |value: &T| value.to_string().replace('_', "-");
    let names = choices.iter().map(|(value, help)| PossibleValue::new(name(value)).help(*help));
    PossibleValuesParser::new(names).map(move |text| {
        let mut values = choices.iter().map(|(value, _)| *value);
        values.find(|value| name(value) == text).expect("only the listed names are accepted")
    })
}

/// Collects the values of a repeatable flag, or returns `None` if it was not given.
pub(super) fn if_given<T, C: FromIterator<T>>(values: impl IntoIterator<Item = T>) -> Option<C> {
    let mut values = values.into_iter().peekable();
    values.peek().is_some().then(|| values.collect())
}

/// Validates a W3C trace context, because the broker would silently ignore a malformed one.
pub(super) fn traceparent(text: &str) -> Result<String, &'static str> {
    if !is_traceparent(text) {
        return Err(
            "expected a value such as 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
        );
    }
    Ok(text.to_owned())
}

/// Validates the name of a queue, topic, subscription or user. A valid name is URL-safe.
pub(super) fn name(text: &str) -> Result<String, NameError> {
    Ok(QueueName::parse(text)?.to_string())
}

/// Validates a name, or a prefix followed by `*`. A valid pattern is URL-safe.
pub(super) fn pattern(text: &str) -> Result<String, PatternError> {
    Ok(NamePattern::parse(text)?.to_string())
}

/// Validates an id that the broker assigned. A valid id is URL-safe.
pub(super) fn id(text: &str) -> Result<String, &'static str> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if text.is_empty() || !text.bytes().all(is_valid) {
        return Err("an id may contain only letters, digits, '-' and '_'");
    }
    Ok(text.to_owned())
}

/// Parses the recipient of a grant: a username, or `*` for all users.
pub(super) fn grantee(text: &str) -> Result<String, NameError> {
    if text == "*" { Ok(text.to_owned()) } else { Ok(UserName::parse(text)?.to_string()) }
}

/// Builds a query string, including the `?`, from the parameters that are set. Values are not
/// escaped, so they must be URL-safe.
pub(super) fn query(parameters: &[(&str, Option<&str>)]) -> String {
    let pairs = parameters.iter().filter_map(|(key, value)| Some(format!("{key}={}", (*value)?)));
    let pairs: Vec<String> = pairs.collect();
    if pairs.is_empty() { String::new() } else { format!("?{}", pairs.join("&")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_with_their_unit() {
        for (text, expected) in
            [("90", 90), ("0", 0), ("60s", 60), ("5m", 300), ("2h", 7_200), ("14d", 1_209_600)]
        {
            assert_eq!(seconds(text), Ok(expected), "{text}");
        }
        for text in ["", "s", "-1", "+1", "1.5h", "5 m", "1w", "5ñ", "99999999999"] {
            assert!(seconds(text).is_err(), "{text}");
        }
        assert_eq!(seconds("100000d"), Err("the duration is too long"));
    }

    #[test]
    fn query_omits_unset_parameters() {
        assert_eq!(
            query(&[("owner", None), ("prefix", Some("a")), ("b", Some("c"))]),
            "?prefix=a&b=c"
        );
        assert_eq!(query(&[("owner", None)]), "");
        assert_eq!(pair("a=b=c"), Ok(("a".to_owned(), "b=c".to_owned())));
    }
}
