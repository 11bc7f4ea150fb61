//! The Query protocol: form parameters in requests, and XML in responses.
//!
//! Both are translated to and from the shape of the JSON protocol. They differ from it mainly in
//! lists and maps, which have singular names. A request numbers their items, as in
//! `Attribute.1.Name`, and a response repeats an element for each.

use super::action::Action;
use super::json::{self, RESPONSE_METADATA_BYTES, VALUES_MAX, too_many_values};
use crate::error::AwsError;
use poem::http::Uri;
use serde::Serialize;
use serde_json::{Map, Value};
use tertulia_httpd::uri::percent_decode;

/// The maximum number of parts in a parameter's name. The longest valid name is
/// `SendMessageBatchRequestEntry.1.MessageAttribute.1.Value.StringListValue.1`.
const NAME_PARTS_MAX: usize = 7;
const NAMESPACE: &str = " xmlns=\"http://queue.amazonaws.com/doc/2012-11-05/\"";

/// Each list's name in the Query protocol and in the JSON protocol.
const LISTS: [(&str, &str); 9] = [
    ("AttributeName", "AttributeNames"),
    ("MessageAttributeName", "MessageAttributeNames"),
    ("MessageSystemAttributeName", "MessageSystemAttributeNames"),
    ("TagKey", "TagKeys"),
    ("StringListValue", "StringListValues"),
    ("BinaryListValue", "BinaryListValues"),
    ("SendMessageBatchRequestEntry", "Entries"),
    ("DeleteMessageBatchRequestEntry", "Entries"),
    ("ChangeMessageVisibilityBatchRequestEntry", "Entries"),
];
/// Each map's name in the Query protocol and in the JSON protocol, and the name of its keys.
const MAPS: [(&str, &str, &str); 4] = [
    ("Attribute", "Attributes", "Name"),
    ("MessageAttribute", "MessageAttributes", "Name"),
    ("MessageSystemAttribute", "MessageSystemAttributes", "Name"),
    ("Tag", "Tags", "Key"),
];
/// The parameters that are numbers in the JSON protocol.
const INTEGERS: [&str; 6] = [
    "DelaySeconds",
    "MaxNumberOfMessages",
    "MaxNumberOfMessagesPerSecond",
    "MaxResults",
    "VisibilityTimeout",
    "WaitTimeSeconds",
];

type Object = Map<String, Value>;

/// Returns a request's action, and its parameters in the shape of the JSON protocol. Parameters may
/// be in the query string, in the body or in both.
pub(super) fn parse(uri: &Uri, body: &[u8]) -> Result<(Action, Value), AwsError> {
    let body = std::str::from_utf8(body).map_err(|_| malformed())?;
    let mut form = parse_form([uri.query().unwrap_or_default(), body])?;
    let Some(Value::String(name)) = form.remove("Action") else {
        return Err(AwsError::unknown_operation("the request has no Action parameter; add it"));
    };
    let path = uri.path().trim_matches('/');
    let is_queue_path = path.contains('/');
    let is_valid_here = |action: &Action| {
        !is_queue_path || !matches!(action, Action::CreateQueue | Action::ListQueues)
    };
    let action = Action::parse(&name).filter(is_valid_here).ok_or_else(|| {
        AwsError::invalid_action(format!(
            "`{name}` is not an action at this URL; check the spelling, and send CreateQueue and \
             ListQueues to the path /"
        ))
    })?;
    let mut request = to_request(form)?;
    if action.has_queue_url() && !path.is_empty() {
        request.entry("QueueUrl").or_insert_with(|| path.into());
    }
    if action == Action::CreateQueue
        && let Some(tags) = request.remove("Tags")
    {
        request.insert("tags".to_owned(), tags);
    }
    Ok((action, Value::Object(request)))
}

fn malformed() -> AwsError {
    AwsError::malformed_query_string("the parameters must be percent-encoded UTF-8")
}

/// Parses forms into a tree with one level for each part of a parameter's name.
fn parse_form(forms: [&str; 2]) -> Result<Object, AwsError> {
    // Invalid UTF-8 is rejected instead of replaced, which would alter a message.
    let decode = |text: &str| {
        percent_decode(&text.replace('+', " ")).map(String::from).ok_or_else(malformed)
    };
    let mut root = Object::new();
    let pairs = forms.into_iter().flat_map(|form| form.split('&')).filter(|pair| !pair.is_empty());
    for (index, pair) in pairs.enumerate() {
        if index == VALUES_MAX {
            return Err(too_many_values());
        }
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let name = decode(name)?;
        if name == "Version" || name.starts_with("X-Amz-") {
            continue;
        }
        insert(&mut root, &name, decode(value)?).ok_or_else(|| {
            AwsError::invalid_parameter_value(format!(
                "the parameter {name} is repeated or nested too deeply; remove it"
            ))
        })?;
    }
    Ok(root)
}

/// Adds a parameter to the tree. Returns `None` if its name is taken or has too many parts.
fn insert(mut object: &mut Object, name: &str, value: String) -> Option<()> {
    let mut parts = name.split('.');
    let last = parts.next_back()?;
    for part in parts.by_ref().take(NAME_PARTS_MAX - 1) {
        object = object.entry(part).or_insert_with(|| Object::new().into()).as_object_mut()?;
    }
    (parts.next().is_none() && object.insert(last.to_owned(), value.into()).is_none()).then_some(())
}

/// Converts a structure in the tree to the shape of the JSON protocol.
fn to_request(object: Object) -> Result<Object, AwsError> {
    let mut request = Object::new();
    for (name, value) in object {
        let list = LISTS.iter().find(|(singular, plural)| name == *singular || name == *plural);
        let map = MAPS.iter().find(|(singular, plural, _)| name == *singular || name == *plural);
        let (name, value) = match (list, map) {
            (Some((_, plural)), _) => {
                let items = numbered_items(value).into_iter().map(to_item);
                ((*plural).to_owned(), Value::Array(items.collect::<Result<_, _>>()?))
            }
            (_, Some((_, plural, key))) => ((*plural).to_owned(), to_map(&name, key, value)?),
            _ if INTEGERS.contains(&name.as_str()) => {
                let number = value.as_str().and_then(|text| text.parse::<i64>().ok());
                (name, number.map_or(value, Value::from))
            }
            _ => (name, value),
        };
        if request.contains_key(&name) {
            return Err(AwsError::invalid_parameter_value(format!(
                "{name} is given under two names; remove one of them"
            )));
        }
        request.insert(name, value);
    }
    Ok(request)
}

fn to_item(value: Value) -> Result<Value, AwsError> {
    match value {
        Value::Object(object) => to_request(object).map(Value::Object),
        text => Ok(text),
    }
}

fn to_map(name: &str, key_name: &str, value: Value) -> Result<Value, AwsError> {
    let mut map = Object::new();
    for mut item in numbered_items(value) {
        let mut take = |field: &str| item.as_object_mut()?.remove(field);
        let (Some(Value::String(key)), Some(value)) = (take(key_name), take("Value")) else {
            return Err(AwsError::missing_parameter(format!(
                "each {name} needs a {key_name} and a Value; add the missing one"
            )));
        };
        if map.insert(key, to_item(value)?).is_some() {
            return Err(AwsError::invalid_parameter_value(format!(
                "a {key_name} is repeated in {name}; give it only once"
            )));
        }
    }
    Ok(Value::Object(map))
}

/// Returns the items of a list or map in the order of their numbers. A single item needs no number,
/// and an empty string stands for no items.
fn numbered_items(value: Value) -> Vec<Value> {
    match value {
        Value::Object(object) if object.keys().all(|key| key.parse::<u32>().is_ok()) => {
            let mut items: Vec<_> = object.into_iter().collect();
            items.sort_by_key(|(number, _)| number.parse::<u32>().ok());
            items.into_iter().map(|(_, item)| item).collect()
        }
        Value::String(text) if text.is_empty() => Vec::new(),
        item => vec![item],
    }
}

/// Encodes an action's result, which contains `payload_bytes` of messages.
pub(super) fn encode(
    action: Action,
    result: &impl Serialize,
    payload_bytes: usize,
    request_id: &str,
) -> Vec<u8> {
    let result = serde_json::to_value(result).expect("response types always serialize");
    let metadata = serde_json::json!({ "RequestId": request_id });
    let name = action.name();
    let mut xml = String::with_capacity(payload_bytes + RESPONSE_METADATA_BYTES);
    xml.extend(["<?xml version=\"1.0\"?><", name, "Response", NAMESPACE, ">"]);
    write_field(&mut xml, name, &format!("{name}Result"), &result);
    write_field(&mut xml, name, "ResponseMetadata", &metadata);
    xml.extend(["</", name, "Response>"]);
    xml.into_bytes()
}

pub(super) fn encode_error(error: &AwsError, request_id: &str) -> Vec<u8> {
    if error.code == "UnknownOperationException" {
        return b"<UnknownOperationException/>".to_vec();
    }
    let mut xml = format!("<?xml version=\"1.0\"?><ErrorResponse{NAMESPACE}><Error>");
    write_text(&mut xml, "Type", error.fault());
    write_text(&mut xml, "Code", error.code);
    write_text(&mut xml, "Message", &error.message);
    xml.push_str("<Detail/></Error>");
    write_text(&mut xml, "RequestId", request_id);
    xml.push_str("</ErrorResponse>");
    xml.into_bytes()
}

/// Like [`encode`], for a client that asks for JSON.
pub(super) fn encode_as_json(
    action: Action,
    result: &impl Serialize,
    payload_bytes: usize,
    request_id: &str,
) -> Vec<u8> {
    let result = serde_json::to_value(result).expect("response types always serialize");
    let name = action.name();
    let mut fields = Object::new();
    if !result.is_null() {
        fields.insert(format!("{name}Result"), to_response(result));
    }
    fields.insert("ResponseMetadata".to_owned(), serde_json::json!({ "RequestId": request_id }));
    let response: Object = [(format!("{name}Response"), fields.into())].into_iter().collect();
    json::encode(&response, payload_bytes)
}

pub(super) fn encode_error_as_json(error: &AwsError, request_id: &str) -> Vec<u8> {
    let error =
        serde_json::json!({ "Type": error.fault(), "Code": error.code, "Message": error.message });
    json::encode(&serde_json::json!({ "Error": error, "RequestId": request_id }), 0)
}

/// Converts a result to the JSON form of the Query protocol, in which maps are lists of pairs and
/// two lists have other names.
fn to_response(value: Value) -> Value {
    let to_field = |(name, value): (String, Value)| {
        let map = MAPS.iter().find(|(_, plural, _)| name == *plural);
        let value = match (value, map) {
            (Value::Object(entries), Some(&(_, _, key_name))) => entries
                .into_iter()
                .map(|(key, value)| serde_json::json!({ key_name: key, "Value": value }))
                .collect(),
            (value, _) => to_response(value),
        };
        let name = match name.as_str() {
            "Messages" => "messages".to_owned(),
            "QueueUrls" => "queueUrls".to_owned(),
            _ => name,
        };
        (name, value)
    };
    match value {
        Value::Object(fields) => Value::Object(fields.into_iter().map(to_field).collect()),
        Value::Array(items) => Value::Array(items.into_iter().map(to_response).collect()),
        scalar => scalar,
    }
}

/// Writes the field `name` of a response to `action`, with one element per item of a list or map.
fn write_field(xml: &mut String, action: &str, name: &str, value: &Value) {
    let map = MAPS.iter().find(|(_, plural, _)| name == *plural);
    match (value, map) {
        (Value::Null, _) => {}
        (Value::String(text), _) => write_text(xml, name, text),
        (Value::Bool(_) | Value::Number(_), _) => write_text(xml, name, &value.to_string()),
        (Value::Array(items), _) => {
            let entry = format!("{action}ResultEntry");
            let name = match name {
                "Successful" | "Results" => entry.as_str(),
                "Failed" => "BatchResultErrorEntry",
                "queueUrls" => "QueueUrl",
                plural => plural.strip_suffix('s').unwrap_or(plural),
            };
            items.iter().for_each(|item| write_field(xml, action, name, item));
        }
        (Value::Object(entries), Some((singular, _, key_name))) => {
            for (key, value) in entries {
                xml.extend(["<", *singular, ">"]);
                write_text(xml, key_name, key);
                write_field(xml, action, "Value", value);
                xml.extend(["</", *singular, ">"]);
            }
        }
        (Value::Object(fields), None) if fields.is_empty() => xml.extend(["<", name, "/>"]),
        (Value::Object(fields), None) => {
            xml.extend(["<", name, ">"]);
            fields.iter().for_each(|(name, value)| write_field(xml, action, name, value));
            xml.extend(["</", name, ">"]);
        }
    }
}

/// Writes an element that contains text. Characters that XML 1.0 does not allow are replaced. They
/// do not occur in messages, which are sent as base64 if necessary.
fn write_text(xml: &mut String, name: &str, text: &str) {
    xml.extend(["<", name, ">"]);
    let mut written = 0;
    for (index, character) in text.char_indices() {
        let replacement = match character {
            '&' => "&amp;",
            '<' => "&lt;",
            '>' => "&gt;",
            // A parser would turn a literal carriage return into a line feed.
            '\r' => "&#xD;",
            '\t' | '\n' => continue,
            '\0'..='\x1f' | '\u{fffe}' | '\u{ffff}' => "\u{fffd}",
            _ => continue,
        };
        xml.extend([&text[written..index], replacement]);
        written = index + character.len_utf8();
    }
    xml.extend([&text[written..], "</", name, ">"]);
}

#[cfg(test)]
#[path = "query_tests.rs"]
mod tests;
