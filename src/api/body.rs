//! Request and response bodies. JSON is converted directly to and from types, without an
//! intermediate value tree.

use super::codes;
use super::context::RequestContext;
use super::dto::objects::Strict;
use super::dto::validate::{Validate, Violations};
use super::lenient::{Nulls, normalize, repair_values};
use super::problem::{Problem, truncate};
use poem::http::header::{CONTENT_TYPE, ETAG, HeaderValue};
use poem::http::{Method, StatusCode};
use poem::{IntoResponse, Request, RequestBody, Response};
use poem_openapi::registry::{
    MetaMediaType, MetaRequest, MetaResponse, MetaResponses, MetaSchema, MetaSchemaRef, Registry,
};
use poem_openapi::types::Type;
use poem_openapi::{ApiExtractor, ApiExtractorType, ApiResponse, ExtractParamOptions};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use std::sync::Arc;
use tertulia_base::env::run_cpu_bound;
use tertulia_base::limits::RESPONSE_OVERHEAD_BYTES;
use tertulia_base::memory::Reservation;

/// The content type of request bodies and of successful JSON responses.
const JSON: &str = "application/json";

/// The typical size of a response, excluding message bodies.
const RESPONSE_METADATA_BYTES: usize = 1_024;

/// A JSON request body that has been deserialized and validated.
pub struct JsonBody<T>(pub T);

impl<'a, T: DeserializeOwned + Validate + Type + 'static> ApiExtractor<'a> for JsonBody<T> {
    const TYPES: &'static [ApiExtractorType] = &[ApiExtractorType::RequestObject];
    type ParamType = ();
    type ParamRawType = ();

    fn register(registry: &mut Registry) {
        T::register(registry);
    }

    fn request_meta() -> Option<MetaRequest> {
        let content = vec![MetaMediaType { content_type: JSON, schema: T::schema_ref() }];
        Some(MetaRequest { description: None, content, required: !T::IS_BODY_OPTIONAL })
    }

    async fn from_request(
        request: &'a Request,
        body: &mut RequestBody,
        _options: ExtractParamOptions<()>,
    ) -> poem::Result<Self> {
        let ctx = RequestContext::from_extensions(request);
        let content_type = request.headers().get(CONTENT_TYPE);
        let is_json_type = content_type.map(|value| value.to_str().is_ok_and(is_json));
        if is_json_type == Some(false) {
            return Err(unsupported_media_type().into());
        }
        // The middleware has already read the body and enforced its size limit.
        let bytes = body.take()?.into_bytes().await?;
        if is_json_type.is_none() && !bytes.is_empty() {
            return Err(unsupported_media_type().into());
        }
        let nulls = if request.method() == Method::PATCH { Nulls::Keep } else { Nulls::Drop };
        Ok(Self(ctx.app.parsers.run(bytes.len(), move || decode_with(&bytes, nulls)).await?))
    }
}

fn unsupported_media_type() -> Problem {
    Problem::new(
        codes::UNSUPPORTED_MEDIA_TYPE,
        "the request body must be UTF-8 JSON; set `Content-Type: application/json`",
    )
}

/// Returns whether a content type denotes UTF-8 JSON.
fn is_json(content_type: &str) -> bool {
    let mut parts = content_type.split(';').map(str::trim);
    let essence = parts.next().unwrap_or_default();
    essence.eq_ignore_ascii_case(JSON)
        && parts.all(|part| match part.split_once('=') {
            Some((name, value)) if name.trim().eq_ignore_ascii_case("charset") => {
                let value = value.trim().trim_matches('"');
                value.eq_ignore_ascii_case("utf-8") || value.eq_ignore_ascii_case("utf8")
            }
            _ => true,
        })
}

/// Deserializes and validates a body. A `null` field is treated as absent.
///
/// # Errors
/// Returns 400 `malformed-request` if the body is not JSON, and 422 `validation-failed` if a field
/// is invalid.
pub fn decode<T: DeserializeOwned + Validate>(bytes: &[u8]) -> Result<T, Problem> {
    decode_with(bytes, Nulls::Drop)
}

fn decode_with<T: DeserializeOwned + Validate>(bytes: &[u8], nulls: Nulls) -> Result<T, Problem> {
    // Generated Go clients send `null` for an omitted body.
    let is_absent = bytes.is_empty() || bytes.trim_ascii() == b"null";
    let bytes = if is_absent && T::IS_BODY_OPTIONAL { b"{}" } else { bytes };
    let value = match serde_json::from_slice::<Strict<T>>(bytes) {
        Ok(Strict(value)) => value,
        Err(_) => parse_leniently(check_json(bytes)?, nulls)?,
    };
    let mut violations = Violations::default();
    value.validate(&mut violations);
    violations.into_result().map(|()| value)
}

/// Checks that a body is well-formed JSON and returns it as a string.
fn check_json(bytes: &[u8]) -> Result<&str, Problem> {
    let malformed = |detail: String| Problem::new(codes::MALFORMED_REQUEST, detail);
    if bytes.is_empty() {
        return Err(malformed("the request body is empty; send a JSON object".to_owned()));
    }
    let text = std::str::from_utf8(bytes)
        .map_err(|_| malformed("the request body is not valid UTF-8".to_owned()))?;
    match serde_json::from_str::<IgnoredAny>(text) {
        Ok(_) => Ok(text),
        Err(error) => Err(malformed(format!("the request body is not valid JSON: {error}"))),
    }
}

/// Normalizes and parses JSON that failed strict deserialization.
fn parse_leniently<T: DeserializeOwned + Validate>(json: &str, nulls: Nulls) -> Result<T, Problem> {
    let value = parse_with_path(&match normalize(json, Nulls::Drop) {
        json if T::REPAIRS_VALUES => repair_values(json),
        json => json,
    })?;
    if nulls == Nulls::Drop {
        return Ok(value);
    }
    // In a PATCH, null could mean either "clear" or "leave unchanged", so reject it instead of
    // guessing.
    parse_with_path(&normalize(json, Nulls::Keep)).map_err(|problem| {
        let field = problem.errors.into_iter().flatten().next().map(|error| error.field);
        let message = "must not be null; omit the field to keep its value, or clear it with \
                       \"\" (for a name) or 0 (for a limit)";
        Problem::invalid(field.unwrap_or_default(), message, "type")
    })
}

/// Parses JSON while tracking the path, so that an error can name the invalid field.
fn parse_with_path<T: DeserializeOwned>(json: &str) -> Result<T, Problem> {
    let mut deserializer = serde_json::Deserializer::from_str(json);
    match serde_path_to_error::deserialize::<_, Strict<T>>(&mut deserializer) {
        Ok(Strict(value)) => Ok(value),
        // The input is well-formed JSON, so any error is a schema mismatch.
        Err(error) => {
            let path = error.path().to_string();
            Err(field_error(&path, &error.into_inner().to_string()))
        }
    }
}

/// Converts a serde error message to a validation problem for the affected field.
fn field_error(path: &str, message: &str) -> Problem {
    let message = message.rsplit_once(" at line ").map_or(message, |(text, _)| text);
    let message = &truncate(message, 300);
    let path = if path == "." { "" } else { path };
    let name_after = |prefix: &str| message.strip_prefix(prefix)?.split('`').next();
    let qualify = |name: &str| match path {
        "" => name.to_owned(),
        parent if parent == name || parent.ends_with(&format!(".{name}")) => parent.to_owned(),
        parent => format!("{parent}.{name}"),
    };
    if let Some(name) = name_after("missing field `") {
        return Problem::invalid(qualify(name), "this field is required", "required");
    }
    if let Some(name) = name_after("unknown field `") {
        return Problem::invalid(
            qualify(name),
            "unknown field; check the spelling or remove it",
            "unknown",
        );
    }
    if let Some(name) = name_after("duplicate field `") {
        return Problem::invalid(
            qualify(name),
            "duplicate field; specify it only once",
            "repeated",
        );
    }
    Problem::invalid(path, message, "type")
}

/// A successful response with a JSON body.
pub struct JsonResponse<T> {
    status: StatusCode,
    etag: Option<String>,
    /// The total size of the messages in `value`.
    payload_bytes: usize,
    /// The memory reservation for those messages, held until they are encoded.
    _memory: Option<Arc<Reservation>>,
    value: T,
}

impl<T> JsonResponse<T> {
    /// Creates a 200 response.
    pub fn ok(value: T) -> Self {
        Self { status: StatusCode::OK, etag: None, payload_bytes: 0, _memory: None, value }
    }

    /// Creates a 201 response.
    pub fn created(value: T) -> Self {
        Self { status: StatusCode::CREATED, ..Self::ok(value) }
    }

    /// Creates a 202 response.
    pub fn accepted(value: T) -> Self {
        Self { status: StatusCode::ACCEPTED, ..Self::ok(value) }
    }

    /// Creates a 200 response that contains `payload_bytes` of messages. Large payloads are encoded
    /// without blocking the runtime's other tasks.
    pub fn with_messages(value: T, payload_bytes: usize, memory: Option<Arc<Reservation>>) -> Self {
        Self { payload_bytes, _memory: memory, ..Self::ok(value) }
    }

    /// Sets the `ETag` header.
    #[must_use]
    pub fn etag(mut self, etag: &str) -> Self {
        self.etag = Some(format!("\"{etag}\""));
        self
    }
}

impl<T: Serialize + Send> IntoResponse for JsonResponse<T> {
    fn into_response(self) -> Response {
        // Preallocate, because a buffer that grows by doubling could use twice the memory charged
        // for the response.
        let mut body = Vec::with_capacity(self.payload_bytes + RESPONSE_METADATA_BYTES);
        run_cpu_bound(self.payload_bytes, || {
            serde_json::to_writer(&mut body, &self.value).expect("response types always serialize");
            if body.capacity() > RESPONSE_OVERHEAD_BYTES {
                body.shrink_to_fit();
            }
        });
        let mut response = Response::builder().status(self.status).body(body);
        // Leave room for the headers that the middleware adds.
        response.headers_mut().reserve(8);
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
        if let Some(etag) = self.etag.and_then(|etag| HeaderValue::try_from(etag).ok()) {
            response.headers_mut().insert(ETAG, etag);
        }
        response
    }
}

impl<T: Type> ApiResponse for JsonResponse<T> {
    fn meta() -> MetaResponses {
        success_meta(200, vec![MetaMediaType { content_type: JSON, schema: T::schema_ref() }])
    }

    fn register(registry: &mut Registry) {
        T::register(registry);
    }
}

/// A successful response without a body.
pub struct EmptyResponse(StatusCode);

impl EmptyResponse {
    /// Creates a 204 response.
    #[must_use]
    pub fn no_content() -> Self {
        Self(StatusCode::NO_CONTENT)
    }

    /// Creates a 202 response, for an operation that continues in the background.
    #[must_use]
    pub fn accepted() -> Self {
        Self(StatusCode::ACCEPTED)
    }
}

impl IntoResponse for EmptyResponse {
    fn into_response(self) -> Response {
        Response::builder().status(self.0).finish()
    }
}

impl ApiResponse for EmptyResponse {
    fn meta() -> MetaResponses {
        success_meta(204, Vec::new())
    }

    fn register(_registry: &mut Registry) {}
}

/// A successful response in the Prometheus text format.
pub struct MetricsResponse(pub String);

impl IntoResponse for MetricsResponse {
    fn into_response(self) -> Response {
        Response::builder().content_type("text/plain; version=0.0.4; charset=utf-8").body(self.0)
    }
}

impl ApiResponse for MetricsResponse {
    fn meta() -> MetaResponses {
        let schema = MetaSchemaRef::Inline(Box::new(MetaSchema::new("string")));
        success_meta(200, vec![MetaMediaType { content_type: "text/plain", schema }])
    }

    fn register(_registry: &mut Registry) {}
}

/// A streaming response of server-sent events.
pub struct EventStream(pub Response);

impl EventStream {
    pub const CONTENT_TYPE: &'static str = "text/event-stream";

    #[must_use]
    pub fn new(events: poem::Body) -> Self {
        let response = Response::builder()
            .content_type(Self::CONTENT_TYPE)
            // Disable proxy buffering, which would hold messages back from the client.
            .header("x-accel-buffering", "no");
        Self(response.body(events))
    }
}

impl IntoResponse for EventStream {
    fn into_response(self) -> Response {
        self.0
    }
}

impl ApiResponse for EventStream {
    fn meta() -> MetaResponses {
        let schema = MetaSchemaRef::Inline(Box::new(MetaSchema::new("string")));
        success_meta(200, vec![MetaMediaType { content_type: Self::CONTENT_TYPE, schema }])
    }

    fn register(_registry: &mut Registry) {}
}

/// Returns the OpenAPI metadata of a handler's success response. The actual status codes come from
/// the operations table.
fn success_meta(status: u16, content: Vec<MetaMediaType>) -> MetaResponses {
    let response = MetaResponse {
        description: "",
        status: Some(status),
        status_range: None,
        content,
        headers: Vec::new(),
    };
    MetaResponses { responses: vec![response] }
}

#[cfg(test)]
#[path = "body_tests.rs"]
mod tests;
