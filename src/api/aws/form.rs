//! Parses the parameters of the Query protocol, whose names are paths such as `Tag.1.Key`.

use crate::error::AwsError;
use crate::json::{VALUES_MAX, too_many_values};
use poem::http::Uri;
use serde_json::{Map, Value};
use tertulia_api_httpd::uri::percent_decode;
use tertulia_api_types::batch_item::first_chars;
use tertulia_base::limits::KEY_CHARS_MAX;

pub(crate) type Object = Map<String, Value>;

fn malformed() -> AwsError {
    AwsError::malformed_query_string("the parameters must be percent-encoded UTF-8")
}

/// Parses the query string and the body into a tree with one level for each part of a parameter's
/// name. A name may have up to `parts_max` parts.
pub(crate) fn parse(uri: &Uri, body: &[u8], parts_max: usize) -> Result<Object, AwsError> {
    let body = std::str::from_utf8(body).map_err(|_| malformed())?;
    let forms = [uri.query().unwrap_or_default(), body];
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

        insert(&mut root, &name, decode(value)?, parts_max).ok_or_else(|| {
            let name = first_chars(&name, KEY_CHARS_MAX);
            AwsError::invalid_parameter_value(format!(
                "the parameter {name} is repeated or nested too deeply; remove it"
            ))
        })?;
    }
    Ok(root)
}

/// Adds a parameter to the tree. Returns `None` if its name is taken or has too many parts.
fn insert(mut object: &mut Object, name: &str, value: String, parts_max: usize) -> Option<()> {
    let mut parts = name.split('.');
    let last = parts.next_back()?;
    for part in parts.by_ref().take(parts_max - 1) {
        object = object.entry(part).or_insert_with(|| Object::new().into()).as_object_mut()?;
    }
    (parts.next().is_none() && object.insert(last.to_owned(), value.into()).is_none()).then_some(())
}

/// Removes the name of the action from the parameters of an SNS or STS request.
pub(crate) fn take_action(form: &mut Object) -> Result<String, AwsError> {
    match form.remove("Action") {
        Some(Value::String(name)) => Ok(name),
        _ => Err(AwsError::missing_action("the request has no Action parameter; add it")),
    }
}

/// Converts the numbered entries of the parameter `name` to a map, and each value with `to_item`.
pub(crate) fn to_map(
    name: &str,
    [key_name, value_name]: [&str; 2],
    value: Value,
    to_item: fn(Value) -> Result<Value, AwsError>,
) -> Result<Value, AwsError> {
    let mut map = Object::new();
    for mut item in numbered_items(value) {
        let mut take = |field: &str| item.as_object_mut()?.remove(field);
        let (Some(Value::String(key)), Some(value)) = (take(key_name), take(value_name)) else {
            return Err(AwsError::missing_parameter(format!(
                "each {name} needs a {key_name} and a {value_name}; add the missing one"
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
pub(crate) fn numbered_items(value: Value) -> Vec<Value> {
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
