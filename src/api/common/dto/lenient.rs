//! Tolerates harmless serializer quirks: `null` for an absent field, and `300.0` for 300.
//!
//! A body that fails to deserialize is normalized and parsed again. This way a typical body is
//! parsed in one pass, and no field needs a custom deserializer.

/// How to handle fields whose value is `null`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Nulls {
    Drop,
    Keep,
}

/// The largest integer that JSON parsers are guaranteed to represent exactly.
const SAFE_INTEGER_MAX: f64 = ((1_u64 << 53) - 1) as f64;

/// Normalizes valid JSON: writes integers without a fraction or exponent, removes whitespace, and
/// handles `null` fields as `nulls` specifies. The output is at most twice as long as the input.
pub(super) fn normalize(mut json: &str, nulls: Nulls) -> String {
    let mut out = String::with_capacity(json.len());
    // The offset of the last string in `out`. If a colon follows, that string is a field name.
    let mut string_start = 0;

    loop {
        json = json.trim_ascii_start();
        let (token, rest) = json.split_at(token_len(json));
        json = rest;

        match token.as_bytes().first() {
            None => {
                // A single longer number doubles the capacity.
                out.shrink_to_fit();
                return out;
            }
            Some(b'"') => {
                string_start = out.len();
                out.push_str(token);
            }
            Some(b'n') if nulls == Nulls::Drop && out.ends_with(':') => {
                out.truncate(string_start);
                if out.ends_with(',') {
                    out.pop();
                }
            }
            // All preceding fields were dropped, so drop the comma too.
            Some(b',') if out.ends_with('{') => {}
            _ => out.push_str(as_integer(token).as_deref().unwrap_or(token)),
        }
    }
}

/// Replaces the values that are valid JSON but that `serde_json` cannot represent, and that would
/// therefore fail the whole document. The length of the text does not change.
pub(super) fn repair_values(json: String) -> String {
    clamp_numbers(replace_lone_surrogates(json))
}

/// Replaces the numbers in valid JSON that overflow an `f64` with ±1e308.
fn clamp_numbers(mut json: String) -> String {
    const LARGEST: &str = "1e308";
    let mut at = 0;
    while at < json.len() {
        // Skip whitespace and the sign, one byte at a time.
        let len = if json[at..].starts_with('-') { 1 } else { token_len(&json[at..]).max(1) };
        let token = &json[at..at + len];

        if token.starts_with(|first: char| first.is_ascii_digit())
            && serde_json::from_str::<f64>(token).is_err()
        {
            // Padding avoids moving the rest of the text, which would take quadratic time.
            let padding = " ".repeat(len.saturating_sub(LARGEST.len()));
            json.replace_range(at..at + len, &format!("{LARGEST}{padding}"));
        }
        at += len;
    }
    json
}

/// Replaces the escapes of unpaired surrogates in valid JSON with U+FFFD. JavaScript produces them
/// when it cuts a string, and Python when it decodes invalid UTF-8.
fn replace_lone_surrogates(mut json: String) -> String {
    let mut at = 0;
    while let Some(offset) = json[at..].find('\\') {
        at += offset;
        let code_unit =
            |at: usize| u16::from_str_radix(json.get(at..at + 6)?.strip_prefix("\\u")?, 16).ok();
        match (code_unit(at), code_unit(at + 6)) {
            (Some(0xD800..=0xDBFF), Some(0xDC00..=0xDFFF)) => at += 12,
            (Some(0xD800..=0xDFFF), _) => json.replace_range(at..at + 6, "\\ufffd"),
            _ => at += 2,
        }
    }
    json
}

/// Returns the length in bytes of the first token of valid JSON.
fn token_len(json: &str) -> usize {
    let mut bytes = json.bytes().enumerate();
    match bytes.next() {
        None => 0,
        Some((_, b'"')) => {
            while let Some((index, byte)) = bytes.next() {
                match byte {
                    b'\\' => drop(bytes.next()),
                    b'"' => return index + 1,
                    _ => {}
                }
            }
            json.len()
        }
        Some((_, b'{' | b'}' | b'[' | b']' | b':' | b',')) => 1,
        Some(_) => json.find([',', '}', ']', ' ', '\t', '\r', '\n']).unwrap_or(json.len()),
    }
}

/// Returns the integer form of a whole number that is written with a fraction or an exponent.
fn as_integer(token: &str) -> Option<String> {
    let number: f64 = token.contains(['.', 'e', 'E']).then(|| token.parse().ok())??;
    let digits = (number.fract() == 0.0 && number.abs() <= SAFE_INTEGER_MAX)
        .then(|| (number as i64).to_string());
    digits.filter(|digits| digits.len() <= 2 * token.len())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    #[test]
    fn only_lone_surrogates_are_replaced() {
        let json = r#""\ud83d\ud83d\ude00\ude00 \\ud83d é\n\ud83d""#;
        let text: String = serde_json::from_str(&replace_lone_surrogates(json.into())).unwrap();
        assert_eq!(text, "\u{fffd}\u{1f600}\u{fffd} \\ud83d é\n\u{fffd}");
    }

    #[test]
    fn only_overflowing_numbers_are_clamped() {
        let json = r#"[1e999, -2.5E+400,{"1e999":"é\"1e999"},1.7e308,-1e-999,0e999,true]"#;
        let clamped = r#"[1e308, -1e308   ,{"1e999":"é\"1e999"},1.7e308,-1e-999,0e999,true]"#;
        assert_eq!(clamp_numbers(json.into()), clamped);
    }

    fn value() -> impl Strategy<Value = Value> {
        let text = "[nul:,{}\"\\\\é1.0]{0,6}";
        let number = (-40..40).prop_map(|quarters| json!(f64::from(quarters) / 4.0));
        let leaf =
            prop_oneof![Just(Value::Null), Just(json!(true)), number, text.prop_map(Value::from)];
        leaf.prop_recursive(3, 20, 4, move |inner| {
            let fields = prop::collection::btree_map(text, inner.clone(), 0..4);
            prop_oneof![
                prop::collection::vec(inner, 0..4).prop_map(Value::from),
                fields.prop_map(|it| json!(it))
            ]
        })
    }

    /// A reference implementation that normalizes a value tree.
    fn expected(value: &Value, nulls: Nulls) -> Value {
        match value {
            Value::Array(items) => items.iter().map(|item| expected(item, nulls)).collect(),
            Value::Object(fields) => {
                let retained =
                    fields.iter().filter(|(_, it)| nulls == Nulls::Keep || !it.is_null());
                retained.map(|(name, it)| (name.clone(), expected(it, nulls))).collect()
            }
            other => other
                .as_f64()
                .filter(|it| it.fract() == 0.0)
                .map_or(other.clone(), |it| json!(it as i64)),
        }
    }

    proptest! {
        #[test]
        fn normalize_drops_only_null_fields_and_zero_fractions(value in value(), keep_nulls in any::<bool>()) {
            let nulls = if keep_nulls { Nulls::Keep } else { Nulls::Drop };
            for text in [format!("{value}"), format!("{value:#}")] {
                let parsed: Value = serde_json::from_str(&normalize(&text, nulls)).unwrap();
                prop_assert_eq!(parsed, expected(&value, nulls));
            }
        }
    }

    #[test]
    fn exponents_are_expanded_only_if_short() {
        assert_eq!(
            normalize("[3e2, 1.2096E7, 1e15, 1e400, 0.5]", Nulls::Drop),
            "[300,12096000,1e15,1e400,0.5]"
        );
    }
}
