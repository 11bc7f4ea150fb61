//! The Query protocol of SNS: a form in the request, and XML in the response.

use super::step::text;
use serde_json::{Value, json};
use url::form_urlencoded::Serializer;

/// Encodes a request whose leaves are all strings.
pub fn form(action: &str, request: &Value) -> String {
    let mut pairs = vec![("Action".to_owned(), action), ("Version".to_owned(), "2010-03-31")];
    for (name, value) in request.as_object().unwrap() {
        flatten(name.clone(), value, &mut pairs);
    }
    Serializer::new(String::new()).extend_pairs(pairs).finish()
}

fn flatten<'a>(path: String, value: &'a Value, pairs: &mut Vec<(String, &'a str)>) {
    match value {
        Value::Array(items) => {
            for (number, item) in (1..).zip(items) {
                flatten(format!("{path}.member.{number}"), item, pairs);
            }
        }
        Value::Object(entries) if path.ends_with("Attributes") => {
            let (key_name, value_name) =
                if path == "Attributes" { ("key", "value") } else { ("Name", "Value") };
            for (number, (key, value)) in (1..).zip(entries) {
                pairs.push((format!("{path}.entry.{number}.{key_name}"), key.as_str()));
                flatten(format!("{path}.entry.{number}.{value_name}"), value, pairs);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                flatten(format!("{path}.{name}"), field, pairs);
            }
        }
        _ => pairs.push((path, text(value))),
    }
}

/// Returns the contents of the elements with this name.
fn elements<'a>(xml: &'a str, name: &str) -> Vec<&'a str> {
    let start = format!("<{name}>");
    let end = format!("</{name}>");
    xml.split(&start).skip(1).map(|rest| rest.split_once(&end).unwrap().0).collect()
}

/// Extracts the error messages, and the results of the entries of a batch.
pub fn parse_response(xml: &str) -> Value {
    let ids = elements(xml, "Successful").into_iter().flat_map(|it| elements(it, "Id"));
    let successful: Vec<Value> = ids.map(|id| json!({ "Id": id })).collect();

    let failure = |member: &str| {
        let is_sender_fault = elements(member, "SenderFault") == ["true"];
        json!({ "Id": elements(member, "Id")[0], "SenderFault": is_sender_fault })
    };
    let members = elements(xml, "Failed").into_iter().flat_map(|it| elements(it, "member"));
    let failed: Vec<Value> = members.map(failure).collect();
    json!({ "Successful": successful, "Failed": failed, "message": elements(xml, "Message") })
}
