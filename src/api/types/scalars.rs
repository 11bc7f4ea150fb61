//! Scalar types used in bodies: timestamps, base64 data and secrets. Each serializes directly to
//! and from a JSON string.

use base64::Engine as _;
use bytes::Bytes;
use serde::de::{Error as _, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Cow;
use std::fmt;
use std::ops::Deref;
use tertulia_base::names::NamePattern;
use tertulia_base::simd_base64::STANDARD;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use time::macros::format_description;
use zeroize::Zeroizing;

/// The name of a queue or topic, or a prefix followed by `*`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(transparent)]
pub struct Pattern(pub NamePattern);

impl Deref for Pattern {
    type Target = NamePattern;

    fn deref(&self) -> &NamePattern {
        &self.0
    }
}

/// A timestamp in milliseconds since the Unix epoch, serialized as RFC 3339 in UTC with millisecond
/// precision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Time(pub u64);

/// The text of a [`Time`], with zeros in place of its digits.
const TIME_TEMPLATE: [u8; 24] = *b"0000-00-00T00:00:00.000Z";

impl Time {
    /// Writes the text into `buffer`. Each received message has three times, and `write!` would
    /// take ten times as long.
    #[inline]
    fn format(self, buffer: &mut [u8; TIME_TEMPLATE.len()]) -> &str {
        // Timestamps after the year 9999 are clamped to its last day.
        let max_date = OffsetDateTime::new_utc(time::Date::MAX, time::Time::MIDNIGHT);
        let seconds = (self.0 / 1_000).cast_signed();
        let (datetime, ms) = match OffsetDateTime::from_unix_timestamp(seconds) {
            Ok(datetime) => (datetime, self.0 % 1_000),
            Err(_) => (max_date, 0),
        };
        let (year, month, day) = datetime.to_calendar_date();

        *buffer = TIME_TEMPLATE;
        write_digits(year.unsigned_abs().into(), &mut buffer[..4]);
        write_digits(u8::from(month).into(), &mut buffer[5..7]);
        write_digits(day.into(), &mut buffer[8..10]);
        write_digits(datetime.hour().into(), &mut buffer[11..13]);
        write_digits(datetime.minute().into(), &mut buffer[14..16]);
        write_digits(datetime.second().into(), &mut buffer[17..19]);
        write_digits(ms, &mut buffer[20..23]);

        std::str::from_utf8(buffer).expect("digits are ASCII")
    }
}

/// Fills `digits` with a decimal number, padded with zeros.
#[inline]
fn write_digits(mut number: u64, digits: &mut [u8]) {
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.format(&mut Default::default()))
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.format(&mut Default::default()))
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Cow::<str>::deserialize(deserializer)?;
        let datetime = parse_datetime(&text);

        // Timestamps before 1970 are clamped to the epoch.
        let ms = datetime
            .map(|datetime| datetime.unix_timestamp_nanos().max(0) / 1_000_000)
            .and_then(|ms| u64::try_from(ms).ok());

        let invalid_time =
            || D::Error::custom("must be an RFC 3339 timestamp, such as 2026-01-02T03:04:05.678Z");
        ms.map(Self).ok_or_else(invalid_time)
    }
}

/// Parses RFC 3339, or the form in which Ruby writes a `Time` to JSON: `2026-01-02 04:04:05 +0100`,
/// or `2026-01-02 03:04:05 UTC`.
fn parse_datetime(text: &str) -> Option<OffsetDateTime> {
    if let Ok(datetime) = OffsetDateTime::parse(text, &Rfc3339) {
        return Some(datetime);
    }

    // Do not copy a text that is too long to match.
    if text.len() > "2026-01-02 04:04:05 +0100".len() {
        return None;
    }

    let ruby = format_description!(
        "[year]-[month]-[day] [hour]:[minute]:[second] [offset_hour sign:mandatory][offset_minute]"
    );
    OffsetDateTime::parse(&text.replace(" UTC", " +0000"), ruby).ok()
}

/// Binary data, serialized as standard, padded base64.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Base64(pub Bytes);

impl Base64 {
    /// Returns the encoded data.
    pub fn to_text(&self) -> String {
        STANDARD.encode(&self.0)
    }
}

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_text())
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Base64Visitor;
        impl Visitor<'_> for Base64Visitor {
            type Value = Base64;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Base64, E> {
                let bytes = STANDARD
                    .decode(text)
                    .map_err(|_| E::custom("must be standard base64 with padding"))?;
                Ok(Base64(bytes.into()))
            }
        }
        deserializer.deserialize_str(Base64Visitor)
    }
}

/// A password or token. It is zeroized on drop and redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Zeroizing<String>);

impl Secret {
    /// Copies `text` into a new secret.
    pub fn new(text: &str) -> Self {
        Self(Zeroizing::new(text.to_owned()))
    }

    /// Returns the secret as plain text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // The deserializer's own error would quote a secret that was sent as a number.
        let text = String::deserialize(deserializer).map_err(|error| {
            let is_type_error = error.to_string().starts_with("invalid type");
            if is_type_error { serde::de::Error::custom("must be a string") } else { error }
        })?;
        Ok(Self(Zeroizing::new(text)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    /// The last millisecond of the year 9999.
    const LAST_MS: u64 = 253_402_300_799_999;

    proptest! {
        #[test]
        fn times_equal_those_of_the_time_crate(ms in 0..=LAST_MS) {
            let format = format_description!(
                "[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z"
            );
            let nanos = i128::from(ms) * 1_000_000;
            let datetime = OffsetDateTime::from_unix_timestamp_nanos(nanos).unwrap();

            prop_assert_eq!(Time(ms).to_string(), datetime.format(format).unwrap());
        }
    }

    #[test]
    fn times_are_utc_with_milliseconds() {
        let text = "2026-01-02T03:04:05.678Z";
        let time: Time = serde_json::from_str(&format!("\"{text}\"")).unwrap();
        assert_eq!(time, Time(1_767_323_045_678));
        assert_eq!(time.to_string(), text);
        assert_eq!(Time(0).to_string(), "1970-01-01T00:00:00.000Z");
        assert_eq!(Time(LAST_MS).to_string(), "9999-12-31T23:59:59.999Z");
        assert_eq!(Time(LAST_MS + 1).to_string(), "9999-12-31T00:00:00.000Z");
        assert_eq!(Time(u64::MAX).to_string(), "9999-12-31T00:00:00.000Z");
        let with_offset: Time = serde_json::from_str("\"2026-01-02T04:04:05.678+01:00\"").unwrap();
        assert_eq!(with_offset, time);
        let before_epoch: Time = serde_json::from_str("\"1969-07-20T20:17:40Z\"").unwrap();
        assert_eq!(before_epoch, Time(0));
        for invalid in ["\"\"", "\"2026-01-02\"", "\"2026-13-02T03:04:05Z\"", "null", "5"] {
            assert!(serde_json::from_str::<Time>(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn times_may_have_the_format_of_ruby() {
        let parse = |text: &str| serde_json::from_value::<Time>(text.into()).ok();

        for zoned in ["03:04:05 UTC", "03:04:05 +0000", "04:04:05 +0100", "02:34:05 -0030"] {
            assert_eq!(parse(&format!("2026-01-02 {zoned}")), Some(Time(1_767_323_045_000)));
        }
        for ambiguous in ["03:04:05", "03:04:05 CET", "03:04:05 0100"] {
            assert_eq!(parse(&format!("2026-01-02 {ambiguous}")), None);
        }
    }

    #[test]
    fn base64_is_standard_with_padding() {
        let bytes: Base64 = serde_json::from_str("\"AP8=\"").unwrap();
        assert_eq!(bytes.0.as_ref(), [0, 255]);
        assert_eq!(serde_json::to_string(&bytes).unwrap(), "\"AP8=\"");
        for invalid in ["\"AP8\"", "\"A_-=\"", "\"A P8=\"", "1", "null"] {
            assert!(serde_json::from_str::<Base64>(invalid).is_err(), "{invalid}");
        }
    }
}
