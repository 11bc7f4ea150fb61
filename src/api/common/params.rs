//! Extractors for path, query and header parameters. An invalid value results in a 422
//! `validation-failed` problem that names the parameter, never in a framework error message.

use super::context::RequestContext;
use crate::dto::mismatch::unknown_value;
use crate::dto::problem::Problem;
use crate::dto::validate::NODE_PATTERN;
use crate::routes;
use poem::http::HeaderName;
use poem::{Request, RequestBody};
use poem_openapi::registry::{MetaParamIn, MetaSchema, MetaSchemaRef, Registry};
use poem_openapi::types::{ParseFromParameter, Type};
use poem_openapi::{ApiExtractor, ApiExtractorType, ExtractParamOptions};
use std::ops::Deref;
use tertulia_api_types::browse::{MessageInclude, MessageState};
use tertulia_api_types::messages::Durability;
use tertulia_api_types::queues::{DeletionMode, QueueInclude};
use tertulia_api_types::scalars::Pattern;
use tertulia_api_types::schemas::{pattern_schema, string_schema};
use tertulia_api_types::stats::{ResourceKind, StatsSort};
use tertulia_api_types::topics::{TopicDeletionMode, TopicInclude};
use tertulia_api_types::users::OwnedResources;
use tertulia_base::ids::NodeId;
use tertulia_base::limits;
use tertulia_base::names::{
    NAME_PATTERN, NameError, NamePattern, QueueName, ScheduleName, SubscriptionName, TopicName,
    UserName,
};
use tertulia_broker::error::BrokerError;

/// The pattern of opaque strings: ids, receipts, cursors and etags.
pub const OPAQUE_PATTERN: &str = "^[A-Za-z0-9_-]+$";
/// The pattern of `If-Match`: `*`, or an etag with optional quotes and an optional `W/` prefix.
const IF_MATCH_PATTERN: &str = "^(\\*|(W/)?([A-Za-z0-9_-]{1,128}|\"[A-Za-z0-9_-]{1,128}\"))$";
/// The maximum length of an id or etag.
const ID_CHARS_MAX: usize = 128;
const CURSOR_CHARS_MAX: usize = 1_024;
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Returns whether `text` consists of 1 to `chars_max` characters from `[A-Za-z0-9_-]`.
pub fn is_opaque(text: &str, chars_max: usize) -> bool {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-');
    !text.is_empty() && text.len() <= chars_max && text.bytes().all(allowed)
}

/// A type that can be parsed from a path segment.
pub trait Segment: Sized + Send {
    /// Parses the segment.
    ///
    /// # Errors
    /// Returns a problem that names the invalid parameter.
    fn read(text: &str) -> Result<Self, Problem>;
    /// Returns the parameter's OpenAPI schema.
    fn schema() -> MetaSchema;
}

/// A path parameter. It dereferences to its value, so that a name can be passed as a `&str`.
pub struct Path<T>(pub T);

impl<T> Deref for Path<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Into<String>> Path<T> {
    /// Returns the parameter's text without copying it.
    pub fn into_string(self) -> String {
        self.0.into()
    }
}

impl<'a, T: Segment> ApiExtractor<'a> for Path<T> {
    const TYPES: &'static [ApiExtractorType] = &[ApiExtractorType::Parameter];
    const PARAM_IS_REQUIRED: bool = true;
    type ParamType = ();
    type ParamRawType = ();

    fn param_in() -> Option<MetaParamIn> {
        Some(MetaParamIn::Path)
    }

    fn param_schema_ref() -> Option<MetaSchemaRef> {
        Some(MetaSchemaRef::Inline(Box::new(T::schema())))
    }

    async fn from_request(
        request: &'a Request,
        _body: &mut RequestBody,
        options: ExtractParamOptions<()>,
    ) -> poem::Result<Self> {
        // poem-openapi names path parameters by index.
        let index = options.name.strip_prefix("param").and_then(|number| number.parse().ok());
        let target = RequestContext::from_extensions(request).operation.zip(index);
        let text =
            target.and_then(|(op, index)| routes::parameter(op.path, request.uri().path(), index));
        Ok(Self(T::read(&text.unwrap_or_default())?))
    }
}

macro_rules! segments {
    ($($(#[$doc:meta])* $name:ident, $read:expr, $schema:expr;)*) => {$(
        $(#[$doc])*
        pub struct $name(pub String);

        impl Deref for $name {
            type Target = str;

            fn deref(&self) -> &str {
                &self.0
            }
        }

        impl From<$name> for String {
            fn from(segment: $name) -> Self {
                segment.0
            }
        }

        impl Segment for $name {
            fn read(text: &str) -> Result<Self, Problem> {
                let read: fn(&str) -> Result<(), Problem> = $read;
                read(text).map(|()| Self(text.to_owned()))
            }

            fn schema() -> MetaSchema {
                $schema
            }
        }
    )*};
}

fn check_name<T>(field: &str, parsed: Result<T, NameError>) -> Result<(), Problem> {
    parsed.map(drop).map_err(|error| Problem::invalid(field, error.to_string(), "name"))
}

fn name_schema() -> MetaSchema {
    string_schema(NAME_PATTERN, 1, 128)
}

fn check_id(field: &str, text: &str) -> Result<(), Problem> {
    let error = || {
        Problem::invalid(field, "must be an id of 1 to 128 letters, digits, `_` or `-`", "pattern")
    };
    is_opaque(text, ID_CHARS_MAX).then_some(()).ok_or_else(error)
}

fn check_message_id(text: &str) -> Result<(), Problem> {
    if is_opaque(text, ID_CHARS_MAX) { Ok(()) } else { Err(BrokerError::MessageNotFound.into()) }
}

fn check_receipt(text: &str) -> Result<(), Problem> {
    if is_opaque(text, limits::RECEIPT_CHARS_MAX) {
        Ok(())
    } else {
        Err(BrokerError::InvalidReceipt.into())
    }
}

/// Checks that `text` is a username or `alias`.
fn check_user(field: &str, text: &str, alias: &str) -> Result<(), Problem> {
    match UserName::parse(text) {
        Err(error) if text != alias => Err(Problem::invalid(field, error.to_string(), "name")),
        _ => Ok(()),
    }
}

segments! {
    /// A queue name.
    QueueSegment, |text| check_name("path.queue", QueueName::check(text)), name_schema();
    /// A topic name.
    TopicSegment, |text| check_name("path.topic", TopicName::check(text)), name_schema();
    /// A subscription name.
    SubscriptionSegment, |text| check_name("path.subscription", SubscriptionName::check(text)), name_schema();
    /// A schedule name.
    ScheduleSegment, |text| check_name("path.schedule", ScheduleName::parse(text)), name_schema();
    /// A username, or `me`. Apart from that reserved name, usernames and queue names are alike.
    UserSegment, |text| check_name("path.username", QueueName::parse(text)), name_schema();
    /// A username, or `*` for all users.
    GranteeSegment,
        |text| match text {
            "*" => Ok(()),
            name => check_name("path.username", UserName::parse(name)),
        },
        string_schema("^(\\*|[A-Za-z0-9][A-Za-z0-9._-]{0,127})$", 1, 128);
    /// A session id.
    SessionSegment, |text| check_id("path.session_id", text), string_schema(OPAQUE_PATTERN, 1, ID_CHARS_MAX);
    /// An API key id.
    ApiKeySegment, |text| check_id("path.api_key_id", text), string_schema(OPAQUE_PATTERN, 1, ID_CHARS_MAX);
    /// A move task id.
    TaskSegment, |text| check_id("path.task_id", text), string_schema(OPAQUE_PATTERN, 1, ID_CHARS_MAX);
    /// A consumer id.
    ConsumerSegment, |text| check_id("path.consumer_id", text), string_schema(OPAQUE_PATTERN, 1, ID_CHARS_MAX);
    /// A message id. A malformed id is reported as `message-not-found`.
    MessageSegment, check_message_id, string_schema(OPAQUE_PATTERN, 1, ID_CHARS_MAX);
    /// A receipt. A malformed receipt is reported as `invalid-receipt`.
    ReceiptSegment, check_receipt, string_schema(OPAQUE_PATTERN, 1, limits::RECEIPT_CHARS_MAX);
    /// The owner in the path of a pattern grant: a username, or `me` for the caller.
    Grantor, |text| check_user("path.username", text, "me"), UserSegment::schema();
    /// The grantee in the path of a pattern grant: a username, or `*` for all users.
    Grantee, |text| check_user("path.grantee", text, "*"), GranteeSegment::schema();
}

impl Segment for Pattern {
    fn read(text: &str) -> Result<Self, Problem> {
        let pattern = NamePattern::parse(text).map(Self);
        pattern.map_err(|error| Problem::invalid("path.pattern", error.to_string(), "name"))
    }

    fn schema() -> MetaSchema {
        pattern_schema()
    }
}

impl Segment for NodeId {
    fn read(text: &str) -> Result<Self, Problem> {
        let message = "must be a node id of 16 lowercase hexadecimal digits";
        Self::parse(text).ok_or_else(|| Problem::invalid("path.node", message, "pattern"))
    }

    fn schema() -> MetaSchema {
        string_schema(NODE_PATTERN, 16, 16)
    }
}

/// Defines integer query parameters that range from 1 to a maximum.
macro_rules! numbers {
    ($($(#[$doc:meta])* $name:ident $max:expr;)*) => {$(
        $(#[$doc])*
        pub struct $name(i32);

        impl $name {
            pub fn get(&self) -> i32 {
                self.0
            }
        }

        impl QueryValue for $name {
            fn read(text: &str) -> Result<Self, String> {
                match text.parse::<i32>() {
                    Ok(number @ 1..=$max) => Ok(Self(number)),
                    _ => Err(format!("must be an integer from 1 to {}", $max)),
                }
            }

            fn schema() -> MetaSchemaRef {
                MetaSchemaRef::Inline(Box::new(MetaSchema {
                    minimum: Some(1.0),
                    maximum: Some(f64::from($max)),
                    ..MetaSchema::new_with_format("integer", "int32")
                }))
            }
        }
    )*};
}

numbers! {
    /// The lease duration in seconds.
    LeaseSeconds limits::LEASE_SECONDS_MAX;
    /// The maximum number of unsettled messages on an event stream.
    InFlightMax limits::SSE_IN_FLIGHT_MAX;
}

/// A type that can be parsed from a query parameter.
pub trait QueryValue: Sized + Send {
    /// Parses the value.
    ///
    /// # Errors
    /// Returns a human-readable message if the value is invalid.
    fn read(text: &str) -> Result<Self, String>;
    /// Returns the parameter's OpenAPI schema.
    fn schema() -> MetaSchemaRef;
    /// Registers the schema in the OpenAPI document if it is a named one.
    fn register(_registry: &mut Registry) {}
}

/// An optional query parameter.
pub struct Query<T>(pub Option<T>);

impl<'a, T: QueryValue> ApiExtractor<'a> for Query<T> {
    const TYPES: &'static [ApiExtractorType] = &[ApiExtractorType::Parameter];
    type ParamType = ();
    type ParamRawType = ();

    fn register(registry: &mut Registry) {
        T::register(registry);
    }

    fn param_in() -> Option<MetaParamIn> {
        Some(MetaParamIn::Query)
    }

    fn param_schema_ref() -> Option<MetaSchemaRef> {
        Some(T::schema())
    }

    async fn from_request(
        request: &'a Request,
        _body: &mut RequestBody,
        options: ExtractParamOptions<()>,
    ) -> poem::Result<Self> {
        let ctx = RequestContext::from_extensions(request);
        let mut values = ctx.query.iter().filter(|(name, _)| name == options.name);
        let field = || format!("query.{}", options.name);

        match (values.next(), values.next()) {
            (None, _) => Ok(Self(None)),
            (Some((_, text)), None) => match T::read(text) {
                Ok(value) => Ok(Self(Some(value))),
                Err(message) => Err(Problem::invalid(field(), message, "invalid").into()),
            },
            (Some(_), Some(_)) => Err(Problem::invalid(
                field(),
                "duplicate parameter; specify it only once",
                "repeated",
            )
            .into()),
        }
    }
}

/// Whether to reject a message that matches no subscription.
pub struct RequireRoute(bool);

impl QueryValue for RequireRoute {
    fn read(text: &str) -> Result<Self, String> {
        // The generated PHP client writes a boolean as a digit.
        match text {
            "true" | "1" => Ok(Self(true)),
            "false" | "0" => Ok(Self(false)),
            _ => Err("must be `true` or `false`".to_owned()),
        }
    }

    fn schema() -> MetaSchemaRef {
        MetaSchemaRef::Inline(Box::new(MetaSchema::new("boolean")))
    }
}

impl Query<RequireRoute> {
    /// Returns the value, or `false` if the parameter is absent.
    pub fn get(&self) -> bool {
        self.0.as_ref().is_some_and(|required| required.0)
    }
}

/// The maximum number of items per page.
pub struct Limit(i32);

impl QueryValue for Limit {
    fn read(text: &str) -> Result<Self, String> {
        match text.parse::<i32>() {
            Ok(limit @ 1..=limits::PAGE_SIZE_MAX) => Ok(Self(limit)),
            _ => Err(format!("must be an integer from 1 to {}", limits::PAGE_SIZE_MAX)),
        }
    }

    fn schema() -> MetaSchemaRef {
        MetaSchemaRef::Inline(Box::new(MetaSchema {
            minimum: Some(1.0),
            maximum: Some(f64::from(limits::PAGE_SIZE_MAX)),
            ..MetaSchema::new_with_format("integer", "int32")
        }))
    }
}

impl Query<Limit> {
    /// Returns the limit, or the default page size if the parameter is absent.
    pub fn get(&self) -> i32 {
        self.0.as_ref().map_or(limits::PAGE_SIZE_DEFAULT, |limit| limit.0)
    }
}

macro_rules! text_values {
    ($($(#[$doc:meta])* $name:ident, $accept:expr, $message:literal, $schema:expr;)*) => {$(
        $(#[$doc])*
        pub struct $name(pub String);

        impl QueryValue for $name {
            fn read(text: &str) -> Result<Self, String> {
                let accept: fn(&str) -> bool = $accept;
                if accept(text) { Ok(Self(text.to_owned())) } else { Err($message.to_owned()) }
            }

            fn schema() -> MetaSchemaRef {
                MetaSchemaRef::Inline(Box::new($schema))
            }
        }

        impl Query<$name> {
            /// Returns the value, or `None` if the parameter is absent.
            pub fn text(&self) -> Option<&str> {
                self.0.as_ref().map(|value| value.0.as_str())
            }
        }
    )*};
}

text_values! {
    /// A pagination cursor that marks the end of the previous page.
    Cursor, |text| is_opaque(text, CURSOR_CHARS_MAX), "invalid cursor; use the `next_cursor` of the previous page",
        string_schema(OPAQUE_PATTERN, 1, CURSOR_CHARS_MAX);
    /// A name prefix.
    Prefix, |text| text.is_empty() || QueueName::parse(text).is_ok(), "must start with a letter or digit and have at most 128 characters from A-Z a-z 0-9 . _ -",
        string_schema("^([A-Za-z0-9][A-Za-z0-9._-]{0,127})?$", 0, 128);
    /// A substring to search for in names.
    Search, |text| text.len() <= 257 && text.bytes().all(|b| b.is_ascii_graphic() || b == b' '),
        "must be at most 257 printable ASCII characters", string_schema("^[ -~]*$", 0, 257);
    /// A username, or `me`.
    Owner, |text| QueueName::parse(text).is_ok(), "must be a username or `me`",
        string_schema(NAME_PATTERN, 1, 128);
    /// A username.
    NewOwner, |text| UserName::parse(text).is_ok(), "must be a valid username", string_schema(NAME_PATTERN, 1, 128);
}

/// Returns the message for a `text` that is not a value of the enum `T`.
fn unknown_enum_value<T: Type>(text: &str) -> String {
    let mut registry = Registry::new();
    T::register(&mut registry);

    let values = registry.schemas.values().flat_map(|schema| &schema.enum_items);
    let known: Vec<&str> = values.filter_map(serde_json::Value::as_str).collect();
    unknown_value(text, &known)
}

/// Implements `QueryValue` for enums.
macro_rules! enum_values {
    ($($name:ty),*) => {$(
        impl QueryValue for $name {
            fn read(text: &str) -> Result<Self, String> {
                Self::parse_from_parameter(text).map_err(|_| unknown_enum_value::<Self>(text))
            }

            fn schema() -> MetaSchemaRef {
                Self::schema_ref()
            }

            fn register(registry: &mut Registry) {
                <Self as Type>::register(registry);
            }
        }
    )*};
}
enum_values!(
    tertulia_api_types::grants::GrantKind,
    ResourceKind,
    StatsSort,
    Durability,
    DeletionMode,
    TopicDeletionMode,
    MessageInclude,
    MessageState,
    OwnedResources,
    QueueInclude,
    TopicInclude
);

/// The etag from the `If-Match` header, without quotes. `None` if the header is absent or `*`.
pub struct IfMatch(pub Option<String>);

impl IfMatch {
    pub fn etag(&self) -> Option<&str> {
        self.0.as_deref()
    }

    /// Parses the request's `If-Match` header.
    pub(super) fn from_headers(request: &Request) -> Result<Self, Problem> {
        let Some(header) = request.headers().get("if-match") else { return Ok(Self(None)) };
        Ok(Self(parse_if_match(header.to_str().unwrap_or("\u{fffd}"))?))
    }
}

/// Strips the quotes and the `W/` prefix from an etag. Returns `None` for `*`.
fn parse_if_match(header: &str) -> Result<Option<String>, Problem> {
    let text = header.trim();
    if text == "*" {
        return Ok(None);
    }

    let text = text.strip_prefix("W/").unwrap_or(text);
    let bare = text.strip_prefix('"').and_then(|t| t.strip_suffix('"')).unwrap_or(text);
    if is_opaque(bare, ID_CHARS_MAX) {
        Ok(Some(bare.to_owned()))
    } else {
        Err(Problem::invalid(
            "header.If-Match",
            "must be a single etag from a previous response, or `*`",
            "pattern",
        ))
    }
}

impl<'a> ApiExtractor<'a> for IfMatch {
    const TYPES: &'static [ApiExtractorType] = &[ApiExtractorType::Parameter];
    type ParamType = ();
    type ParamRawType = ();

    fn param_in() -> Option<MetaParamIn> {
        Some(MetaParamIn::Header)
    }

    fn param_schema_ref() -> Option<MetaSchemaRef> {
        Some(MetaSchemaRef::Inline(Box::new(string_schema(IF_MATCH_PATTERN, 1, ID_CHARS_MAX + 4))))
    }

    async fn from_request(
        request: &'a Request,
        _body: &mut RequestBody,
        _options: ExtractParamOptions<()>,
    ) -> poem::Result<Self> {
        Ok(Self::from_headers(request)?)
    }
}

/// The `Idempotency-Key` header, which identifies a request so that retries can be detected.
pub struct IdempotencyKey(pub Option<String>);

impl IdempotencyKey {
    /// Returns whether `key` is a valid idempotency key.
    pub fn is_valid(key: &[u8]) -> bool {
        (1..=limits::KEY_CHARS_MAX).contains(&key.len()) && key.iter().all(u8::is_ascii_graphic)
    }

    /// Returns the error message for an invalid key.
    pub fn error_message() -> String {
        format!("must be a single key of 1 to {} visible ASCII characters", limits::KEY_CHARS_MAX)
    }
}

/// Parses the header's values, of which there may be at most one.
fn parse_key(values: &[&[u8]]) -> Result<Option<String>, Problem> {
    match values {
        [] => Ok(None),
        [key] if IdempotencyKey::is_valid(key) => {
            Ok(Some(String::from_utf8_lossy(key).into_owned()))
        }
        _ => {
            let message = IdempotencyKey::error_message();
            Err(Problem::invalid("header.Idempotency-Key", message, "pattern"))
        }
    }
}

impl<'a> ApiExtractor<'a> for IdempotencyKey {
    const TYPES: &'static [ApiExtractorType] = &[ApiExtractorType::Parameter];
    type ParamType = ();
    type ParamRawType = ();

    fn param_in() -> Option<MetaParamIn> {
        Some(MetaParamIn::Header)
    }

    fn param_schema_ref() -> Option<MetaSchemaRef> {
        let schema = string_schema("^[!-~]+$", 1, limits::KEY_CHARS_MAX);
        Some(MetaSchemaRef::Inline(Box::new(schema)))
    }

    async fn from_request(
        request: &'a Request,
        _body: &mut RequestBody,
        _options: ExtractParamOptions<()>,
    ) -> poem::Result<Self> {
        let values = request.headers().get_all(IDEMPOTENCY_KEY);
        let values: Vec<&[u8]> = values.iter().map(|value| value.as_bytes()).collect();
        Ok(Self(parse_key(&values)?))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn idempotency_key_is_one_visible_ascii_value() {
        assert_eq!(parse_key(&[]).unwrap(), None);
        let long = [b'~'; 129];
        for valid in [b"!".as_slice(), b"order-1/\"x\"", &long[1..]] {
            assert_eq!(parse_key(&[valid]).unwrap().unwrap().as_bytes(), valid);
        }
        for invalid in [b"".as_slice(), b"a b", b"\x7f", "é".as_bytes(), &long] {
            let problem = parse_key(&[invalid]).unwrap_err();
            assert_eq!(
                problem.body.errors.unwrap()[0].field,
                "header.Idempotency-Key",
                "{invalid:?}"
            );
        }
        assert!(parse_key(&[b"a", b"a"]).is_err(), "a repeated header is ambiguous");
    }

    #[test]
    fn if_match_strips_quotes_and_weak_prefix() {
        for text in ["abc", "\"abc\"", "W/\"abc\"", "  \"abc\" "] {
            assert_eq!(parse_if_match(text).unwrap().as_deref(), Some("abc"), "{text}");
        }
        assert_eq!(parse_if_match("*").unwrap(), None);
        for text in ["", "\"a\", \"b\"", "\"", "a b"] {
            assert_eq!(parse_if_match(text).unwrap_err().body.code, "validation-failed", "{text}");
        }
    }
}
