//! Formats responses as aligned plain text, with terminal control characters escaped.

use serde::Serialize;
use serde_json::Value;
use std::io::Write as _;
use tabwriter::TabWriter;

/// A column header and the JSON pointer to its value in an item.
pub(super) type Column = (&'static str, &'static str);

/// Converts a value to JSON for printing, which sorts the keys of its objects.
pub(super) fn to_json(value: &impl Serialize) -> Value {
    serde_json::to_value(value).expect("all map keys are strings")
}

/// Formats a list as a table with one row per item.
pub(super) fn format_table(columns: &[Column], items: &[Value]) -> String {
    let header = columns.iter().map(|(header, _)| (*header).to_owned()).collect();
    let cells = |item: &Value| {
        let cell =
            |(_, pointer): &Column| item.pointer(pointer).map(format_value).unwrap_or_default();
        columns.iter().map(cell).collect::<Vec<_>>()
    };
    align(std::iter::once(header).chain(items.iter().map(cells)).collect())
}

/// Formats the non-empty fields of an object, one per line. `stats/ready` selects a nested field,
/// and `config/*` all fields of a nested object.
pub(super) fn format_record(fields: &[&str], object: &Value) -> String {
    let mut rows = Vec::new();
    for field in fields {
        let (object, name) = field
            .rsplit_once('/')
            .map_or((object, *field), |(parent, name)| (&object[parent], name));
        match object.as_object() {
            Some(members) if name == "*" => {
                rows.extend(
                    members.iter().map(|(name, value)| vec![name.clone(), format_value(value)]),
                );
            }
            _ => rows.push(vec![name.to_owned(), format_value(&object[name])]),
        }
    }
    rows.retain(|row| !row[1].is_empty());
    align(rows)
}

/// Aligns the columns. Cells contain no tabs or newlines, because [`format_value`] escapes control
/// characters.
fn align(rows: Vec<Vec<String>>) -> String {
    let mut writer = TabWriter::new(Vec::new()).minwidth(0).padding(2);
    for row in rows {
        writeln!(writer, "{}", row.join("\t")).expect("writing to a vector succeeds");
    }
    let bytes = writer.into_inner().expect("writing to a vector succeeds");
    String::from_utf8_lossy(&bytes).lines().flat_map(|line| [line.trim_end(), "\n"]).collect()
}

/// Formats a value for a table cell.
pub(super) fn format_value(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Bool(is_true) => if *is_true { "yes" } else { "no" }.to_owned(),
        Value::Number(number) => number.to_string(),
        Value::String(text) => escape(text),
        Value::Array(items) => items.iter().map(format_value).collect::<Vec<_>>().join(", "),
        Value::Object(fields) => {
            let field =
                |(name, value): (&String, &Value)| format!("{name}={}", format_value(value));
            fields.iter().map(field).collect::<Vec<_>>().join(" ")
        }
    }
}

/// Escapes the control characters in a line of text from the broker.
pub(super) fn escape(text: &str) -> String {
    escape_controls(text, &[])
}

/// Escapes all control characters except the `allowed` ones, so that message content cannot control
/// the user's terminal.
pub(super) fn escape_controls(text: &str, allowed: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() && !allowed.contains(&c) {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn columns_are_aligned_without_trailing_spaces() {
        let items = [
            json!({ "name": "orders", "stats": { "ready": 3 }, "owner": "alice" }),
            json!({ "name": "ñandú-queue", "owner": "bob" }),
        ];
        let columns = [("NAME", "/name"), ("READY", "/stats/ready"), ("OWNER", "/owner")];
        let expected = "NAME         READY  OWNER\n\
                        orders       3      alice\n\
                        ñandú-queue         bob\n";
        assert_eq!(format_table(&columns, &items), expected);
        assert_eq!(format_table(&columns, &[]), "NAME  READY  OWNER\n");
    }

    #[test]
    fn record_lists_nested_fields_separately() {
        let queue = json!({
            "name": "orders", "my_permissions": ["send", "receive"], "paused": false, "stats": { "ready": 2, "dead": 1 },
            "config": { "lease_seconds": 60 }, "source_subscriptions": [{ "topic": "news", "subscription": "all" }],
        });
        let fields = [
            "name",
            "my_permissions",
            "paused",
            "missing",
            "stats/ready",
            "config/*",
            "source_subscriptions",
        ];
        let expected = "name                  orders\n\
                        my_permissions        send, receive\n\
                        paused                no\n\
                        ready                 2\n\
                        lease_seconds         60\n\
                        source_subscriptions  subscription=all topic=news\n";
        assert_eq!(format_record(&fields, &queue), expected);
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(format_value(&json!("a\u{1b}[2J\nb\u{9b}")), "a\\u{1b}[2J\\nb\\u{9b}");
        assert_eq!(escape_controls("a\n\tb\r", &['\n', '\t']), "a\n\tb\\r");
    }
}
