//! Answers as text for people: aligned, plain, and without the power to move a terminal's cursor.

use serde_json::Value;
use std::io::Write as _;
use tabwriter::TabWriter;

/// A column: its head, and where its values are in an item.
pub(super) type Column = (&'static str, &'static str);

/// The items of a list, a line each.
pub(super) fn table(columns: &[Column], items: &[Value]) -> String {
    let head = columns.iter().map(|(head, _)| (*head).to_owned()).collect();
    let cells = |item: &Value| {
        let cell = |(_, at): &Column| item.pointer(at).map(plain).unwrap_or_default();
        columns.iter().map(cell).collect::<Vec<_>>()
    };
    aligned(std::iter::once(head).chain(items.iter().map(cells)).collect())
}

/// The fields of one thing, a line each, but for empty ones. `stats/ready` is a field within a field,
/// `config/*` all of them.
pub(super) fn record(fields: &[&str], of: &Value) -> String {
    let mut rows = Vec::new();
    for field in fields {
        let (of, name) = field.rsplit_once('/').map_or((of, *field), |(at, name)| (&of[at], name));
        match of.as_object() {
            Some(all) if name == "*" => {
                rows.extend(all.iter().map(|(name, value)| vec![name.clone(), plain(value)]));
            }
            _ => rows.push(vec![name.to_owned(), plain(&of[name])]),
        }
    }
    rows.retain(|row| !row[1].is_empty());
    aligned(rows)
}

/// Cells contain no tabs or newlines, because [`plain`] escapes control characters.
fn aligned(rows: Vec<Vec<String>>) -> String {
    let mut writer = TabWriter::new(Vec::new()).minwidth(0).padding(2);
    for row in rows {
        writeln!(writer, "{}", row.join("\t")).expect("writing to a vector succeeds");
    }
    let bytes = writer.into_inner().expect("writing to a vector succeeds");
    String::from_utf8_lossy(&bytes).lines().flat_map(|line| [line.trim_end(), "\n"]).collect()
}

/// A value in a cell.
pub(super) fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Bool(yes) => if *yes { "yes" } else { "no" }.to_owned(),
        Value::Number(number) => number.to_string(),
        Value::String(text) => harmless(text, &[]),
        Value::Array(items) => items.iter().map(plain).collect::<Vec<_>>().join(", "),
        Value::Object(fields) => {
            let field = |(name, value): (&String, &Value)| format!("{name}={}", plain(value));
            fields.iter().map(field).collect::<Vec<_>>().join(" ")
        }
    }
}

/// The text with control characters written out, but for the `kept` ones: what somebody sent must
/// not steer the terminal of who looks at it.
pub(super) fn harmless(text: &str, kept: &[char]) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() && !kept.contains(&c) {
            shown.extend(c.escape_default());
        } else {
            shown.push(c);
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn columns_are_aligned_and_lines_end_with_their_text() {
        let items = [
            json!({ "name": "orders", "stats": { "ready": 3 }, "owner": "alice" }),
            json!({ "name": "ñandú-queue", "owner": "bob" }),
        ];
        let columns = [("NAME", "/name"), ("READY", "/stats/ready"), ("OWNER", "/owner")];
        let expected = "NAME         READY  OWNER\n\
                        orders       3      alice\n\
                        ñandú-queue         bob\n";
        assert_eq!(table(&columns, &items), expected);
        assert_eq!(table(&columns, &[]), "NAME  READY  OWNER\n");
    }

    #[test]
    fn a_record_tells_inner_fields_one_by_one() {
        let queue = json!({
            "name": "orders", "my_rights": ["send", "receive"], "paused": false, "stats": { "ready": 2, "dead": 1 },
            "config": { "lease_seconds": 60 }, "linked_from": [{ "topic": "news", "subscription": "all" }],
        });
        let fields =
            ["name", "my_rights", "paused", "gone", "stats/ready", "config/*", "linked_from"];
        let expected = "name           orders\n\
                        my_rights      send, receive\n\
                        paused         no\n\
                        ready          2\n\
                        lease_seconds  60\n\
                        linked_from    subscription=all topic=news\n";
        assert_eq!(record(&fields, &queue), expected);
    }

    #[test]
    fn nothing_that_was_sent_steers_the_terminal() {
        assert_eq!(plain(&json!("a\u{1b}[2J\nb\u{9b}")), "a\\u{1b}[2J\\nb\\u{9b}");
        assert_eq!(harmless("a\n\tb\r", &['\n', '\t']), "a\n\tb\\r");
    }
}
