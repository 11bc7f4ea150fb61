//! Builds the OpenAPI document. It starts from the schemas generated for the handlers, then adds
//! the data from the operations table, the field constraints and the examples. Operations keep the
//! table's order, which is the order in which documentation tools display them.

use super::examples;
use super::links;
use super::nullable;
use super::raw_messages;
use super::requests;
use super::responses;
use crate::resources::RESOURCES;
use poem_openapi::OpenApiService;
use poem_openapi::registry::Registry;
use poem_openapi::types::Type;
use serde::Serialize;
use serde_json::json;
use serde_yaml_ng::{Mapping, Value};
use std::collections::BTreeMap;
use tertulia_api_common::dto;
use tertulia_api_common::dto::problem;
use tertulia_api_common::operations::{AccessRule, Example, OPERATIONS, Operation, TAGS};
use tertulia_api_types::codes::{self, Code};
use tertulia_api_types::problem::Problem;
use tertulia_protocol::settings::Kind;

/// The title of the OpenAPI document.
const TITLE: &str = "Tertulia";
/// The version of the OpenAPI document, which is the crate version.
const VERSION: &str = env!("CARGO_PKG_VERSION");

const INTRODUCTION: &str = "A leaderless replicated message broker. You can send any request \
    to any node.\n\nAuthenticate with a Bearer token: a session from `create_session`, an API key \
    secret or an OIDC token. HTTP Basic works too, but is not declared here, because some generated \
    clients would send it instead of their token.\n\n\
    All errors are RFC 9457 `application/problem+json` documents. Use the `code` field to handle \
    them. Later releases may add fields to responses, and values to fields such as `code`, `status` \
    and `state`, so clients must tolerate unknown ones. Responses omit optional fields that have no \
    value. In requests, null is the same as omitting the field, except in a PATCH, which rejects \
    it.\n\nGenerate a client with openapi-generator for Python, TypeScript, Go, Rust, Java \
    (`library=native`), Ruby or PHP, or with NSwag for C#. Their default options work. In NSwag, \
    `/OperationGenerationMode:SingleClientFromOperationId` gives one class instead of one per verb. \
    To import what it has exported, C# needs `DateParseHandling.None`. \
    To pass `attribute` to a raw send, Ruby needs `config.params_encoding = :multi`, and orval with \
    axios needs `paramsSerializer: {indexes: null}`.\n\nThe WebSocket API at `/v1/connect` has \
    [its own reference](/docs/websocket).";

/// Builds the complete OpenAPI document.
pub fn document() -> Value {
    let text = OpenApiService::new(RESOURCES, TITLE, VERSION).spec();
    let mut generated: Value =
        serde_json::from_str(&text).expect("poem-openapi generates valid JSON");

    let mut document = Mapping::new();
    document.insert("openapi".into(), "3.0.3".into());
    document.insert("info".into(), info(TITLE, INTRODUCTION));
    document.insert("servers".into(), to_value(&json!([{ "url": "/" }])));
    document.insert("tags".into(), tags());
    document.insert("paths".into(), paths(&mut generated["paths"]));
    document.insert("components".into(), components(generated["components"]["schemas"].take()));

    let mut document = Value::Mapping(document);
    raw_messages::add_parameters(&mut document);
    clean_up(&mut document);
    responses::adapt(&mut document);
    requests::adapt(&mut document);
    nullable::wrap_optional_values(&mut document);
    document
}

/// Moves a value out, leaving the default in its place.
trait Take {
    fn take(&mut self) -> Self;
}

impl Take for Value {
    fn take(&mut self) -> Self {
        std::mem::take(self)
    }
}

/// Converts `value` to a document node, preserving field order.
pub(crate) fn to_value(value: &impl Serialize) -> Value {
    serde_yaml_ng::to_value(value).expect("the value is serializable")
}

/// Parses JSON text into a document node.
fn parse_json(text: &str) -> Value {
    serde_json::from_str(text).expect("examples are valid JSON")
}

/// Builds a mapping from key-value pairs, preserving their order.
pub(crate) fn map<const N: usize>(pairs: [(&str, Value); N]) -> Value {
    Value::Mapping(pairs.into_iter().map(|(key, value)| (key.into(), value)).collect())
}

/// Builds the `info` object of an OpenAPI document.
pub(crate) fn info(title: &str, description: &str) -> Value {
    let url = "https://www.apache.org/licenses/LICENSE-2.0";
    map([
        ("title", title.into()),
        ("description", description.into()),
        ("version", VERSION.into()),
        ("contact", map([("name", "Tertulia".into())])),
        ("license", map([("name", "Apache-2.0".into()), ("url", url.into())])),
    ])
}

fn tags() -> Value {
    let tag = |(name, description): &(&str, &str)| {
        map([("name", (*name).into()), ("description", (*description).into())])
    };
    Value::Sequence(TAGS.iter().map(tag).collect())
}

/// Builds the `paths` object, with operations in table order.
fn paths(generated: &mut Value) -> Value {
    let mut paths = Mapping::new();
    for op in OPERATIONS.iter() {
        let method = op.method.to_lowercase();
        let handler = generated
            .get_mut(op.path)
            .and_then(|path| path.get_mut(&method))
            .unwrap_or_else(|| panic!("operation `{}` has no handler", op.id))
            .take();
        let path = paths.entry(op.path.into()).or_insert_with(|| Value::Mapping(Mapping::new()));
        path[method.as_str()] = operation(op, handler);
    }
    Value::Mapping(paths)
}

/// Builds an operation object from its table entry and its generated description.
fn operation(op: &Operation, mut generated: Value) -> Value {
    let mut operation = Mapping::new();
    operation.insert("tags".into(), Value::Sequence(vec![op.tag.into()]));
    operation.insert("summary".into(), generated["summary"].take());
    let description = [op.description, &op.access.description()].join("\n\n");
    operation.insert("description".into(), description.trim().into());
    operation.insert("operationId".into(), generated["operationId"].take());
    operation.insert("security".into(), security(op.access));

    if let Some(Value::Sequence(parameters)) = generated.get_mut("parameters").map(Take::take) {
        let parameters = parameters
            .into_iter()
            .map(|parameter| without_harmful_keywords(op, with_example(op, parameter)));
        operation.insert("parameters".into(), Value::Sequence(parameters.collect()));
    }
    if let Some(mut body) = generated.get_mut("requestBody").map(Take::take) {
        add_request_examples(op, &mut body["content"]["application/json"]);
        operation.insert("requestBody".into(), body);
    }

    operation.insert("responses".into(), responses(op, &generated["responses"]));
    Value::Mapping(operation)
}

/// Adds the example of a request body, or named examples if the operation has several.
fn add_request_examples(op: &Operation, media: &mut Value) {
    let Some(example) = op.body.example() else { return };
    if op.extra_examples.is_empty() {
        media["example"] = parse_json(example);
        return;
    }

    let plain = Example { name: "plain", summary: "Minimal example", json: example };
    let entries = std::iter::once(&plain).chain(op.extra_examples).map(|example| {
        let entry = map([("summary", example.summary.into()), ("value", parse_json(example.json))]);
        (example.name.into(), entry)
    });
    media["examples"] = Value::Mapping(entries.collect());
}

/// Lists only `bearer`. Given `basic` too, the Ruby client overwrites its token with an empty password.
fn security(access: AccessRule) -> Value {
    to_value(&match access {
        AccessRule::Public => json!([]),
        AccessRule::OpenRegistration => json!([{}, { "bearer": [] }]),
        _ => json!([{ "bearer": [] }]),
    })
}

/// Adds an example to a path parameter. Other parameters get none, because Swagger UI would send
/// the example values.
fn with_example(op: &Operation, mut parameter: Value) -> Value {
    let name = parameter["name"].as_str().unwrap_or_default().to_owned();
    if parameter["in"] == "path"
        && let Some(example) = examples::path_parameter(op, &name)
    {
        parameter["example"] = example.into();
    }
    parameter
}

/// Removes the keywords of a parameter that are redundant, or that break a generated client.
fn without_harmful_keywords(op: &Operation, mut parameter: Value) -> Value {
    // The Ruby client assigns each regex to a variable called `pattern`, which overwrites an argument of
    // that name.
    if op.path.contains("{pattern}")
        && let Some(schema) = parameter["schema"].as_mapping_mut()
    {
        schema.shift_remove("pattern");
    }

    if let Some(fields) = parameter.as_mapping_mut() {
        fields.shift_remove("explode");
    }
    parameter
}

/// Builds the `responses` object, with every status that the operation can return.
fn responses(op: &Operation, generated: &Value) -> Value {
    let mut responses = Mapping::new();

    let generated = generated.as_mapping().and_then(|statuses| statuses.values().next());
    let content = generated.and_then(|success| success.get("content"));
    for (status, text) in op.success {
        responses.insert(status.to_string().into(), success_response(op, text, content));
    }

    let codes = op.codes();
    for group in codes.chunk_by(|a, b| a.status == b.status) {
        let reference = format!("#/components/responses/{}", response_name(group));
        let reference = map([("$ref", reference.into())]);
        responses.insert(group[0].status.to_string().into(), reference);
    }

    Value::Mapping(responses)
}

fn success_response(op: &Operation, description: &str, content: Option<&Value>) -> Value {
    let mut response = Mapping::new();
    response.insert("description".into(), description.into());
    response.insert("headers".into(), headers(op.response_headers));
    if let Some(content) = content {
        response.insert("content".into(), content_with_example(content.clone()));
    }
    if let Some(links) = op.links {
        response.insert("links".into(), links::to_object(links));
    }
    Value::Mapping(response)
}

fn content_with_example(mut content: Value) -> Value {
    for (kind, media) in content.as_mapping_mut().into_iter().flatten() {
        let schema = &media["schema"];
        let name = schema
            .get("$ref")
            .and_then(Value::as_str)
            .and_then(|r| r.rsplit('/').next())
            .or(kind.as_str())
            .unwrap_or_default();
        if let Some(example) = examples::response(name) {
            media["example"] = parse_json(&example);
        }
    }
    content
}

/// Returns the component name of the response shared by a group of error codes.
fn response_name(group: &[Code]) -> String {
    let names: Vec<_> = group.iter().map(|code| code.id).collect();
    format!("{}_{}", group[0].status, names.join("_"))
}

/// Builds the shared error responses, without duplicates.
fn problem_responses() -> Value {
    let mut responses = BTreeMap::new();
    for op in OPERATIONS.iter() {
        for group in op.codes().chunk_by(|a, b| a.status == b.status) {
            responses.insert(response_name(group), problem_response(group));
        }
    }
    Value::Mapping(responses.into_iter().map(|(name, value)| (name.into(), value)).collect())
}

/// Builds the response for a group of error codes that have the same status.
fn problem_response(group: &[Code]) -> Value {
    let extra_headers: &[&str] = match group[0].status {
        401 => &["WWW-Authenticate"],
        429 | 503 => &["Retry-After"],
        _ => &[],
    };

    let line = |code: &Code| format!("`{}`: {}.", code.id, code.title);
    let description = group.iter().map(line).collect::<Vec<_>>().join("\n\n");

    let example = |code: &Code| {
        let reference = format!("#/components/examples/{}", code.id);
        (Value::from(code.id), map([("$ref", reference.into())]))
    };
    let media = map([
        ("schema", map([("$ref", "#/components/schemas/Problem".into())])),
        ("examples", Value::Mapping(group.iter().map(example).collect())),
    ]);

    map([
        ("description", description.into()),
        ("headers", headers(extra_headers)),
        ("content", map([(problem::CONTENT_TYPE, media)])),
    ])
}

/// Builds a response's `headers` object from `extra_headers` and `X-Request-Id`.
fn headers(extra_headers: &[&str]) -> Value {
    let names = extra_headers.iter().chain(&["X-Request-Id"]);
    let reference = |name: &&str| {
        let reference = format!("#/components/headers/{name}");
        (Value::from(*name), map([("$ref", reference.into())]))
    };
    Value::Mapping(names.map(reference).collect())
}

fn components(mut schemas: Value) -> Value {
    let mut registry = Registry::new();
    Problem::register(&mut registry);
    for (name, schema) in registry.schemas {
        schemas[name.as_str()] = to_value(&schema);
    }

    add_settings(&mut schemas);
    add_constraints(&mut schemas);

    map([
        ("schemas", schemas),
        ("responses", problem_responses()),
        ("examples", problem_examples()),
        ("headers", response_headers()),
        ("securitySchemes", security_schemes()),
    ])
}

/// Builds an example for each error code.
fn problem_examples() -> Value {
    // Errors for unknown routes and methods belong to no operation, so they get no example.
    let is_used = |code: &&Code| OPERATIONS.iter().any(|op| op.codes().contains(code));
    let examples = codes::ALL.iter().filter(is_used).map(|code| {
        let value = to_value(&examples::problem(*code));
        (Value::from(code.id), map([("summary", code.title.into()), ("value", value)]))
    });
    Value::Mapping(examples.collect())
}

/// Describes the headers that responses refer to.
fn response_headers() -> Value {
    let string_header = |description: &str| {
        to_value(&json!({ "description": description, "schema": { "type": "string" } }))
    };
    let retry_after = to_value(&json!({
        "description": "The number of seconds to wait before retrying.",
        "schema": { "type": "integer", "format": "int32" },
    }));

    map([
        ("X-Request-Id", string_header("Identifies the request in the node's log.")),
        ("ETag", string_header("The version of the resource, for use in `If-Match`.")),
        (
            "WWW-Authenticate",
            string_header("`Bearer`, and also `Basic` unless the request comes from a browser."),
        ),
        ("Retry-After", retry_after),
        (
            "X-Background-Work",
            string_header("Present if an administrator made the request: `suspended`."),
        ),
        ("X-Consumer-Id", string_header("Identifies the stream in `cancel_consumer`.")),
        (
            "X-Dispatcher",
            string_header(
                "The id of the node to which such requests are forwarded, if they are. Sending \
                 them there saves the cluster work.",
            ),
        ),
        ("X-Node-Id", string_header("The id of the node that responded.")),
        (
            "X-Node-Stopping",
            string_header("Present in any response of a node that is shutting down: `true`."),
        ),
    ])
}

/// Adds a property for each setting, and a schema for each setting that is an enum.
fn add_settings(schemas: &mut Value) {
    for (object, settings) in dto::settings::SCHEMAS {
        // Sort in the order that responses use.
        let mut settings: Vec<_> = settings.iter().filter(|it| !it.hidden).collect();
        settings.sort_by_key(|setting| setting.tag);

        for setting in settings {
            for (keyword, value) in dto::settings::keywords(setting) {
                schemas[object]["properties"][setting.name][keyword] = to_value(&value);
            }
            if let Kind::Choice { name, description, values } = setting.kind {
                schemas[name] = map([
                    ("type", "string".into()),
                    ("description", description.into()),
                    ("enum", to_value(&values)),
                ]);
            }
        }
    }
}

/// Adds the validation constraints to the schemas.
fn add_constraints(schemas: &mut Value) {
    for (name, bounds) in dto::bounds() {
        for bound in bounds {
            let property = &mut schemas[name.as_str()]["properties"][bound.field];
            assert!(property.is_mapping(), "schema `{name}` has no field `{}`", bound.field);
            for (keyword, value) in bound.constraint.keywords() {
                property[keyword] = to_value(&value);
            }
        }
    }
}

fn security_schemes() -> Value {
    to_value(&json!({
        "bearer": {
            "type": "http", "scheme": "bearer",
            "description": "A session token (`tts_…`), an API key secret (`ttk_…`) or an OIDC token.",
        },
    }))
}

/// Removes redundant generator output and converts integral floats to integers.
fn clean_up(value: &mut Value) {
    match value {
        Value::Sequence(items) => items.iter_mut().for_each(clean_up),
        Value::Mapping(fields) => {
            fields.retain(|key, value| key != "deprecated" || *value != Value::Bool(false));
            if fields.contains_key("properties") {
                fields.shift_remove("title");
            }
            if let Some(Value::Sequence(parts)) = fields.get_mut("allOf") {
                // Drop the second part. It only repeats the description, which is already a sibling
                // of `allOf`.
                parts.truncate(1);
            }
            fields.iter_mut().for_each(|(_, value)| clean_up(value));
        }
        Value::Number(number) => {
            if let Some(float) = number.as_f64().filter(|f| number.is_f64() && f.fract() == 0.0) {
                #[allow(clippy::cast_possible_truncation)]
                let integer = float as i64;
                *value = integer.into();
            }
        }
        _ => {}
    }
}
