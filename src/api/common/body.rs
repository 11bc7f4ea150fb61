//! Request and response bodies. JSON is converted directly to and from types, without an
//! intermediate value tree.

use super::context::RequestContext;
use crate::dto::decode::{Nulls, decode_with};
use crate::dto::problem::Problem;
use crate::dto::validate::Validate;
use poem::http::header::{CONTENT_TYPE, ETAG, HeaderValue};
use poem::http::{Method, StatusCode};
use poem::{IntoResponse, Request, RequestBody, Response};
use poem_openapi::registry::{
    MetaMediaType, MetaRequest, MetaResponse, MetaResponses, MetaSchema, MetaSchemaRef, Registry,
};
use poem_openapi::types::Type;
use poem_openapi::{ApiExtractor, ApiExtractorType, ApiResponse, ExtractParamOptions};
use serde::Serialize;
use std::sync::Arc;
use tertulia_api_httpd::body::buffered_bytes;
use tertulia_api_types::codes;
use tertulia_base::env::run_cpu_bound;
use tertulia_base::limits::RESPONSE_OVERHEAD_BYTES;
use tertulia_base::memory::Reservation;

/// The content type of request bodies and of successful JSON responses.
const JSON: &str = "application/json";

/// The typical size of a response, excluding message bodies.
const RESPONSE_METADATA_BYTES: usize = 1_024;

/// A JSON request body that has been deserialized and validated.
pub struct JsonBody<T>(pub T);

impl<'a, T: Validate + Type + 'static> ApiExtractor<'a> for JsonBody<T> {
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
        let bytes = buffered_bytes(body.take()?).await?;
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
    if content_type == JSON {
        return true;
    }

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

/// Appends a value to a buffer as JSON.
pub type JsonEncoder<T> = fn(&T, &mut Vec<u8>) -> serde_json::Result<()>;

/// A successful response with a JSON body.
pub struct JsonResponse<T> {
    status: StatusCode,
    etag: Option<String>,
    header: Option<(&'static str, String)>,
    /// The total size of the messages in `value`.
    payload_bytes: usize,
    /// The memory reservation for those messages, held until they are encoded.
    _memory: Option<Arc<Reservation>>,
    encoder: Option<JsonEncoder<T>>,
    value: T,
}

impl<T> JsonResponse<T> {
    /// Creates a 200 response.
    pub fn ok(value: T) -> Self {
        Self {
            status: StatusCode::OK,
            etag: None,
            header: None,
            payload_bytes: 0,
            _memory: None,
            encoder: None,
            value,
        }
    }

    /// Creates a 201 response.
    pub fn created(value: T) -> Self {
        Self { status: StatusCode::CREATED, ..Self::ok(value) }
    }

    /// Creates the response to a `PUT`: 201 if it created the resource, and otherwise 200.
    pub fn put(is_created: bool, value: T) -> Self {
        if is_created { Self::created(value) } else { Self::ok(value) }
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

    /// Replaces `serde_json` with a faster encoder that has the same output.
    pub fn encoder(self, encoder: JsonEncoder<T>) -> Self {
        Self { encoder: Some(encoder), ..self }
    }

    /// Sets the `ETag` header to the field of the body that `field` selects.
    pub fn etag(mut self, field: fn(&T) -> &str) -> Self {
        self.etag = Some(format!("\"{}\"", field(&self.value)));
        self
    }

    /// Sets one more header, if there is a `value`. The `name` must be in lowercase.
    pub fn header(mut self, name: &'static str, value: Option<impl ToString>) -> Self {
        self.header = value.map(|value| (name, value.to_string()));
        self
    }
}

impl<T: Serialize + Send> IntoResponse for JsonResponse<T> {
    fn into_response(self) -> Response {
        // Preallocate, because a buffer that grows by doubling could use twice the memory charged
        // for the response.
        let mut body = Vec::with_capacity(self.payload_bytes + RESPONSE_METADATA_BYTES);
        run_cpu_bound(self.payload_bytes, || {
            let result = match self.encoder {
                Some(encode) => encode(&self.value, &mut body),
                None => serde_json::to_writer(&mut body, &self.value),
            };
            result.expect("response types always serialize");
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
        if let Some((name, value)) = self.header
            && let Ok(value) = HeaderValue::try_from(value)
        {
            response.headers_mut().insert(name, value);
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
pub struct EmptyResponse {
    status: StatusCode,
    header: Option<(&'static str, &'static str)>,
}

impl EmptyResponse {
    /// Creates a 204 response.
    pub fn no_content() -> Self {
        Self { status: StatusCode::NO_CONTENT, header: None }
    }

    /// Creates a 202 response, for an operation that continues in the background.
    pub fn accepted() -> Self {
        Self { status: StatusCode::ACCEPTED, header: None }
    }

    /// Sets a header that describes the outcome.
    pub fn header(self, name: &'static str, value: &'static str) -> Self {
        Self { header: Some((name, value)), ..self }
    }
}

impl IntoResponse for EmptyResponse {
    fn into_response(self) -> Response {
        let response = Response::builder().status(self.status);
        match self.header {
            Some((name, value)) => response.header(name, value).finish(),
            None => response.finish(),
        }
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
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tertulia_broker as broker;

    #[test]
    fn content_type_must_be_utf8_json() {
        for valid in [
            "application/json",
            "Application/JSON; charset=UTF-8",
            "application/json;charset=\"utf-8\"",
        ] {
            assert!(is_json(valid), "{valid}");
        }
        for invalid in ["", "text/plain", "application/jsonx", "application/json; charset=latin1"] {
            assert!(!is_json(invalid), "{invalid}");
        }
    }

    #[tokio::test]
    async fn responses_omit_absent_fields() {
        use crate::dto::convert::FromBroker;
        use tertulia_api_types::messages::{ReceiveResponse, ReceivedMessage};
        let message = |body, receipt: Option<&str>| broker::ReceivedMessage {
            id: "m".into(),
            receipt: receipt.map(str::to_owned),
            uuid: [0; 16],
            sequence_number: 1,
            content: broker::Content::new(body),
            sender: "alice".into(),
            sent_ms: 1_767_323_045_678,
            first_received_ms: 1_767_323_045_678,
            receive_count: 1,
            failure_count: 0,
            is_suspect: false,
            is_ordered: false,
            fence: 1,
            memory: None,
            lease_expires_ms: receipt.map(|_| 0),
            lease_remaining_ms: receipt.map(|_| 5),
        };
        let bytes = broker::Body::Binary(bytes::Bytes::from_static(&[0, 255]));
        let messages =
            vec![message(broker::Body::Text("é".into()), Some("r")), message(bytes, None)];
        let messages = messages.into_iter().map(ReceivedMessage::from_broker).collect();
        let mut response = JsonResponse::ok(ReceiveResponse { messages, settlements: None })
            .etag(|_| "abc")
            .into_response();
        assert_eq!((response.status(), response.content_type()), (StatusCode::OK, Some(JSON)));
        assert_eq!(response.header("etag"), Some("\"abc\""));
        let body = response.take_body().into_string().await.unwrap();
        let value: serde_json::Value = serde_json::from_str(&body).unwrap();
        assert!(!body.contains("null"));
        let first = &value["messages"][0];
        let second = &value["messages"][1];
        assert_eq!((&first["body"], first.get("body_base64")), (&"é".into(), None));
        assert_eq!(first["sent_at"], "2026-01-02T03:04:05.678Z");
        assert_eq!((&second["body_base64"], second.get("receipt")), (&"AP8=".into(), None));
        assert_eq!(EmptyResponse::accepted().into_response().status(), StatusCode::ACCEPTED);
    }
}
