//! Adapts the OpenAPI document for Swagger UI. Request fields stay visible while the user tries an
//! operation, and error responses are collapsed. Code generators get the unmodified document.

use serde_yaml_ng::{Mapping, Value};

/// The note shown on event stream operations.
const EVENT_STREAM_NOTE: &str = "**Execute shows no output for this operation**, because this page waits for the response to finish. Use `curl -N` instead.";

/// Returns the OpenAPI JSON document, adapted for display.
pub(super) fn adapt_for_ui(json: &str) -> String {
    let document: Value = serde_json::from_str(json).expect("the OpenAPI document is valid JSON");
    let mut page = document.clone();
    page["info"]["description"] = link_operations(&document).into();
    let paths = page["paths"].as_mapping_mut().into_iter().flat_map(Mapping::values_mut);
    for operation in paths.filter_map(Value::as_mapping_mut).flat_map(Mapping::values_mut) {
        if let Some(body) = operation.get_mut("requestBody") {
            let rows = field_rows(&document, &body["content"]["application/json"]["schema"], "");
            if !rows.is_empty() {
                body["description"] =
                    format!("| Field | Description |\n| --- | --- |\n{rows}").into();
            }
        }
        if operation["responses"]["200"]["content"].get("text/event-stream").is_some() {
            let description = operation["description"].as_str().unwrap_or_default();
            operation["description"] = format!("{EVENT_STREAM_NOTE}\n\n{description}").into();
        }
        if let Some(responses) = operation.get_mut("responses").and_then(Value::as_mapping_mut) {
            collapse_errors(&document, responses);
        }
    }
    serde_json::to_string(&page).expect("the OpenAPI document always serializes")
}

/// Returns the introduction with each operation id turned into a link.
fn link_operations(document: &Value) -> String {
    let mut text = document["info"]["description"].as_str().unwrap_or_default().to_owned();
    let paths = document["paths"].as_mapping().into_iter().flat_map(Mapping::values);
    for operation in paths.filter_map(Value::as_mapping).flat_map(Mapping::values) {
        if let (Some(id), Some(tag)) =
            (operation["operationId"].as_str(), operation["tags"][0].as_str())
        {
            text = text.replace(&format!("`{id}`"), &format!("[`{id}`](#/{tag}/{id})"));
        }
    }
    text
}

/// Returns the target of a `$ref`, or `value` itself if it is not a reference.
fn resolve_ref<'a>(document: &'a Value, value: &'a Value) -> &'a Value {
    let reference = value["$ref"].as_str().or(value["allOf"][0]["$ref"].as_str());
    reference.map_or(value, |path| path.split('/').skip(1).fold(document, |node, name| &node[name]))
}

/// Returns a Markdown table row for each field of a schema, including nested fields.
fn field_rows(document: &Value, schema: &Value, prefix: &str) -> String {
    let mut rows = String::new();
    for (name, field) in
        resolve_ref(document, schema)["properties"].as_mapping().into_iter().flatten()
    {
        let name = format!("{prefix}{}", name.as_str().unwrap_or_default());
        let description = field["description"].as_str().unwrap_or_default().replace('\n', " ");
        let values = resolve_ref(document, field)["enum"].as_sequence().into_iter().flatten();
        let values: Vec<_> =
            values.filter_map(Value::as_str).map(|value| format!("`{value}`")).collect();
        let choice = if values.is_empty() {
            String::new()
        } else {
            format!(" One of {}.", values.join(", "))
        };
        rows += &format!("| `{name}` | {}{choice} |\n", description.replace('|', "\\|"));
        rows += &field_rows(document, field, &format!("{name}."));
        rows += &field_rows(document, &field["items"], &format!("{name}[]."));
    }
    rows
}

/// Replaces all error responses with a single collapsible list.
fn collapse_errors(document: &Value, responses: &mut Mapping) {
    let mut lines = String::new();
    responses.retain(|status, response| {
        let Some(status) = status.as_str().filter(|status| *status >= "400") else { return true };
        let description =
            resolve_ref(document, response)["description"].as_str().unwrap_or_default();
        lines += &format!("- **{status}** {}\n", description.replace('\n', " "));
        false
    });
    if !lines.is_empty() {
        let text = format!("<details><summary>Errors</summary>\n\n{lines}\n</details>");
        responses.insert(
            "default".into(),
            Mapping::from_iter([("description".into(), text.into())]).into(),
        );
    }
}
