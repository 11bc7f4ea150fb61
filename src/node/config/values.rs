//! Deserializers that several sections share, and the errors that reject a setting.

use ipnet::IpNet;
use serde::de::Error;
use serde::{Deserialize as _, Deserializer};
use std::fmt::Display;
use std::net::IpAddr;
use std::time::Duration;

/// Rejects the value that is being deserialized. Figment adds its key and its source.
///
/// A serde error holds only one message, so `fix` must not contain the separator.
pub(super) fn rejected<E: Error>(problem: impl Display, fix: impl Display) -> E {
    E::custom(format_args!("{problem}; {fix}"))
}

/// Splits the message of [`rejected`] into the problem and the fix.
pub(super) fn split_rejection(message: &str) -> Option<(&str, &str)> {
    message.rsplit_once("; ")
}

/// An error from a check that runs after deserialization, usually across several settings.
pub(super) struct InvalidSetting {
    pub(super) key: &'static str,
    pub(super) problem: String,
    pub(super) fix: String,
}

pub(super) fn invalid<T>(
    key: &'static str,
    problem: impl Into<String>,
    fix: impl Into<String>,
) -> Result<T, InvalidSetting> {
    Err(InvalidSetting { key, problem: problem.into(), fix: fix.into() })
}

/// Requires that two settings are either both set or both unset.
pub(super) fn check_pair<A, B>(
    first: (&'static str, &Option<A>),
    second: (&'static str, &Option<B>),
) -> Result<(), InvalidSetting> {
    let (present, missing) = match (first, second) {
        ((present, Some(_)), (missing, None)) | ((missing, None), (present, Some(_))) => {
            (present, missing)
        }
        _ => return Ok(()),
    };
    invalid(missing, format!("required when {present} is set"), "set both")
}

pub(super) fn check_range(
    key: &'static str,
    value: u64,
    min: u64,
    max: u64,
) -> Result<(), InvalidSetting> {
    range_error(value, min, max).map_or(Ok(()), |(problem, fix)| invalid(key, problem, fix))
}

/// Returns the problem and the fix if `value` is out of range.
fn range_error(value: u64, min: u64, max: u64) -> Option<(String, String)> {
    if (min..=max).contains(&value) {
        return None;
    }
    Some((format!("{value} is out of range"), format!("use a value from {min} to {max}")))
}

/// Deserializes an integer from `MIN` to `MAX`.
pub(super) fn number<'de, const MIN: u64, const MAX: u64, D: Deserializer<'de>>(
    input: D,
) -> Result<u64, D::Error> {
    let value = u64::deserialize(input)?;
    range_error(value, MIN, MAX).map_or(Ok(value), |(problem, fix)| Err(rejected(problem, fix)))
}

/// Deserializes an amount of memory from `MIN` to `MAX` bytes.
pub(super) fn size<'de, const MIN: u64, const MAX: u64, D: Deserializer<'de>>(
    input: D,
) -> Result<usize, D::Error> {
    number::<MIN, MAX, D>(input).map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX))
}

/// Deserializes a duration from `MIN` to `MAX` seconds.
pub(super) fn seconds<'de, const MIN: u64, const MAX: u64, D: Deserializer<'de>>(
    input: D,
) -> Result<Duration, D::Error> {
    number::<MIN, MAX, D>(input).map(Duration::from_secs)
}

/// Deserializes the name of one of two or more `choices`.
pub(super) fn one_of<'de, T: Copy, D: Deserializer<'de>>(
    input: D,
    choices: &[(&str, T)],
) -> Result<T, D::Error> {
    let text = String::deserialize(input)?;
    if let Some((_, choice)) = choices.iter().find(|(name, _)| *name == text) {
        return Ok(*choice);
    }

    let mut names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
    let last = names.pop().unwrap_or_default();
    Err(rejected(format!("unknown value `{text}`"), format!("use {} or {last}", names.join(", "))))
}

/// Deserializes a list of IP addresses and CIDR networks.
pub(super) fn networks<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<IpNet>, D::Error> {
    Vec::<String>::deserialize(input)?.iter().map(|text| parse_network(text)).collect()
}

fn parse_network<E: Error>(text: &str) -> Result<IpNet, E> {
    text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).map_err(|_| {
        let problem = format!("`{text}` is neither an IP address nor a network");
        rejected(problem, "use entries such as 10.0.0.5 or 10.0.0.0/24")
    })
}
