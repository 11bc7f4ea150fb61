//! What went wrong, as RFC 9457 `application/problem+json`: the one translation of the broker's
//! refusals and of everything the framework refuses. No internal detail leaves in a 500.

use super::codes::{self, Code};
use crate::httpd::head_error::HeadError;
use poem::error::{MethodNotAllowedError, NotFoundError, ResponseError};
use poem::http::StatusCode;
use poem::http::header::{HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use poem::{IntoResponse, Response};
use poem_openapi::Object;
use poem_openapi::error as openapi;
use serde::Serialize;
use tertulia_base::limits;
use tertulia_broker::Quota;
use tertulia_broker::cluster::layout::AtRisk;
use tertulia_broker::error::{BrokerError, FieldViolation, Outcome};

/// The content type of every problem.
pub const CONTENT_TYPE: &str = "application/problem+json";
/// What a problem's `type` begins with.
const TYPE_BASE: &str = "https://tertulia.dev/problems/";
/// Seconds after which to come back where nothing better is known.
const RETRY_AFTER_SECONDS: i32 = 1;

/// RFC 9457 problem details: the body of every answer that is not a success.
#[derive(Clone, Debug, PartialEq, Eq, Object, Serialize)]
pub struct Problem {
    /// Names the kind of problem; ends in `code`.
    #[oai(rename = "type")]
    #[serde(rename = "type")]
    pub kind: String,
    /// What the code means; the same at each occurrence.
    pub title: String,
    /// The HTTP status.
    pub status: i32,
    /// What happened this time, for people.
    pub detail: String,
    /// The word to branch on; more may come.
    pub code: String,
    /// Names the request in the node's log.
    pub request_id: String,
    /// The node that answered.
    pub node: String,
    /// Whether the same request may succeed later.
    pub retryable: bool,
    /// What became of a write: `not_stored` (it will never be seen) or `unknown` (it may or may
    /// not have happened); more may come.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<String>,
    /// When to come back, in whole seconds; the same as the header `Retry-After`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_after_seconds: Option<i32>,
    /// The fields, headers and parameters at fault, at least the first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub errors: Option<Vec<FieldError>>,
}

/// One fault of a request.
#[derive(Clone, Debug, PartialEq, Eq, Object, Serialize)]
pub struct FieldError {
    /// Where: `messages[3].body`, `query.limit`, `header.If-Match`, `path.queue`.
    pub field: String,
    /// What is wrong with it, for people.
    pub message: String,
    /// A word to branch on; more may come.
    pub code: String,
}

impl Problem {
    /// A problem of a code. The request's id and the node are filled in as it leaves.
    #[must_use]
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Self {
            kind: format!("{TYPE_BASE}{}", code.id),
            title: code.title.to_owned(),
            status: i32::from(code.status),
            detail: detail.into(),
            code: code.id.to_owned(),
            request_id: String::new(),
            node: String::new(),
            retryable: code.retryable,
            outcome: None,
            retry_after_seconds: code.has_retry_after().then_some(RETRY_AFTER_SECONDS),
            errors: None,
        }
    }

    /// A 422 `validation` for one field.
    #[must_use]
    pub fn invalid(
        field: impl Into<String>,
        message: impl Into<String>,
        code: &'static str,
    ) -> Self {
        Self::from_violations(vec![FieldViolation {
            field: field.into(),
            message: message.into(),
            code,
        }])
    }

    /// A 422 `validation` for some fields.
    #[must_use]
    pub fn from_violations(mut violations: Vec<FieldViolation>) -> Self {
        // What a client sent comes back in part only, however much it was.
        for violation in &mut violations {
            violation.field = truncate(&violation.field, 200);
            violation.message = truncate(&violation.message, 300);
        }
        let detail = violations.first().map_or_else(
            || "the request is not valid".to_owned(),
            |first| match first.field.as_str() {
                "" => first.message.clone(),
                field => format!("{field}: {}", first.message),
            },
        );
        let errors = violations.into_iter().map(FieldError::from).collect();
        Self { errors: Some(errors), ..Self::new(codes::VALIDATION_FAILED, detail) }
    }

    /// A 503 `not-enough-replicas`. Writes tell what became of them, reads have no outcome.
    #[must_use]
    pub fn not_enough_replicas(outcome: Option<Outcome>) -> Self {
        let detail = match outcome {
            Some(Outcome::NotStored) => {
                "nothing was done: not enough replicas can be reached; GET /v1/cluster says who is away, or /readyz if that fails, too"
            }
            Some(Outcome::Unknown) => {
                "it may or may not have happened: no majority confirmed it in time; repeat it"
            }
            None => {
                "not enough replicas answered in time; GET /v1/cluster says who is away, or /readyz if that fails, too"
            }
        };
        Self {
            outcome: outcome.map(|o| outcome_str(o).to_owned()),
            ..Self::new(codes::NOT_ENOUGH_REPLICAS, detail)
        }
    }

    /// Sets how long the client should wait, where that is not a second.
    #[must_use]
    pub fn retry_after(mut self, seconds: i32) -> Self {
        self.retry_after_seconds = Some(seconds.max(1));
        self
    }

    /// The answer, with the headers that its status needs.
    #[must_use]
    pub fn to_response(&self) -> Response {
        let body = serde_json::to_vec(self).expect("a problem is plain text");
        let status = u16::try_from(self.status).ok().and_then(|s| StatusCode::from_u16(s).ok());
        let status = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = Response::builder().status(status).content_type(CONTENT_TYPE).body(body);
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if let Some(seconds) = self.retry_after_seconds {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

/// The outcome's word.
fn outcome_str(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::NotStored => "not_stored",
        Outcome::Unknown => "unknown",
    }
}

impl From<FieldViolation> for FieldError {
    fn from(violation: FieldViolation) -> Self {
        Self { field: violation.field, message: violation.message, code: violation.code.to_owned() }
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.code, self.detail)
    }
}

impl std::error::Error for Problem {}

impl ResponseError for Problem {
    fn status(&self) -> StatusCode {
        u16::try_from(self.status)
            .ok()
            .and_then(|s| StatusCode::from_u16(s).ok())
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    fn as_response(&self) -> Response {
        self.to_response()
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        self.to_response()
    }
}

/// The spec takes problems from the table of operations, not from the handlers' types.
impl poem_openapi::ApiResponse for Problem {
    fn meta() -> poem_openapi::registry::MetaResponses {
        poem_openapi::registry::MetaResponses { responses: Vec::new() }
    }

    fn register(registry: &mut poem_openapi::registry::Registry) {
        <Self as poem_openapi::types::Type>::register(registry);
    }
}

impl From<BrokerError> for Problem {
    fn from(error: BrokerError) -> Self {
        match error {
            BrokerError::Unauthenticated => {
                Self::new(codes::UNAUTHENTICATED, "the credentials are unknown, expired or revoked")
            }
            BrokerError::BadCredentials => {
                Self::new(codes::BAD_CREDENTIALS, "the user name or the password is wrong")
            }
            BrokerError::Forbidden { required } => {
                Self::new(codes::FORBIDDEN, format!("this needs the right or role `{required}`"))
            }
            BrokerError::OutOfScope { .. } => Self::new(codes::FORBIDDEN, error.to_string()),
            BrokerError::NotOwner { kind } => {
                let detail = format!("only the owner of this {kind} or an administrator may");
                Self::new(codes::NOT_OWNER, detail)
            }
            BrokerError::RegistrationClosed => Self::new(
                codes::REGISTRATION_CLOSED,
                "registration is closed: an administrator registers users; the first administrator \
                 registers with `setup_token`, which is in the file setup-token of a node's data folder",
            ),
            BrokerError::SetupTokenRejected => {
                Self::new(codes::REGISTRATION_CLOSED, error.to_string())
            }
            BrokerError::UserNotFound => Self::new(codes::USER_NOT_FOUND, "there is no such user"),
            BrokerError::SessionNotFound => {
                Self::new(codes::SESSION_NOT_FOUND, "you have no such session")
            }
            BrokerError::ApiKeyNotFound => {
                Self::new(codes::API_KEY_NOT_FOUND, "you have no such API key")
            }
            BrokerError::QueueNotFound => {
                Self::new(codes::QUEUE_NOT_FOUND, "there is no such queue")
            }
            BrokerError::TopicNotFound => {
                Self::new(codes::TOPIC_NOT_FOUND, "there is no such topic")
            }
            BrokerError::SubscriptionNotFound => {
                Self::new(codes::SUBSCRIPTION_NOT_FOUND, "the topic has no such subscription")
            }
            BrokerError::MessageNotFound => {
                Self::new(codes::MESSAGE_NOT_FOUND, "there is no such message here (any more)")
            }
            other => from_state_error(other),
        }
    }
}

/// Refusals that depend on what state things are in.
fn from_state_error(error: BrokerError) -> Problem {
    match error {
        BrokerError::AlreadyExists { kind } => {
            Problem::new(codes::ALREADY_EXISTS, format!("another {kind} has this name"))
        }
        BrokerError::ConfigConflict(differences) => {
            let message = |d: &tertulia_broker::Difference| {
                format!("wanted {}, is {}", d.requested, d.actual)
            };
            let errors = differences
                .iter()
                .map(|d| FieldError {
                    field: d.field.to_owned(),
                    message: message(d),
                    code: "differs".to_owned(),
                })
                .collect();
            let problem = Problem::new(codes::CONFIG_CONFLICT, "it exists with other settings");
            Problem { errors: Some(errors), ..problem }
        }
        BrokerError::LeaseLost => Problem::new(
            codes::LEASE_LOST,
            "the lease has ended; nothing was recorded, and somebody else may have the message",
        ),
        BrokerError::NotEmpty => {
            Problem::new(codes::NOT_EMPTY, "it still has messages, leased ones counted")
        }
        BrokerError::UserOwnsResources { count } => {
            let detail =
                format!("the user owns {count} queues or topics; see the parameter `owned`");
            Problem::new(codes::USER_OWNS_RESOURCES, detail)
        }
        BrokerError::Draining => {
            Problem::new(codes::DRAINING, "the queue is being drained: it takes no messages")
        }
        BrokerError::NotDelayed => Problem::new(
            codes::NOT_DELAYED,
            "it is due, or was received before; to put it off, receive it and release it with delay_seconds",
        ),
        BrokerError::NotLeased => Problem::new(
            codes::NOT_LEASED,
            "no consumer holds it now; look at the message to see its state",
        ),
        BrokerError::LayoutChangeInProgress => Problem::new(
            codes::LAYOUT_CHANGE_IN_PROGRESS,
            "another change is under way, or the layout has changed meanwhile; look at it again",
        ),
        BrokerError::WouldLoseData(AtRisk { count, names }) => Problem::new(
            codes::WOULD_LOSE_DATA,
            format!(
                "the latest messages of {}{} may be lost: most of their copies are on nodes \
                 that do not answer; start these nodes again, or accept the loss with accept_loss",
                names[..names.len().min(3)].join(", "),
                if count > 3 { format!(" and {} more", count - 3) } else { String::new() }
            ),
        ),
        BrokerError::PreconditionFailed => {
            Problem::new(codes::PRECONDITION_FAILED, "its etag is another by now; nothing changed")
        }
        other => from_request_error(other),
    }
}

/// Refusals for what was asked, or for how much of it.
fn from_request_error(error: BrokerError) -> Problem {
    match error {
        BrokerError::Invalid(violations) => Problem::from_violations(violations),
        BrokerError::TooLarge { limit } => Problem::new(
            codes::TOO_LARGE,
            format!(
                "body, attributes and content type of one message may have {limit} bytes together \
                 (the queue's max_message_bytes)"
            ),
        ),
        BrokerError::InvalidReceipt => {
            Problem::new(codes::INVALID_RECEIPT, "the receipt is none of this queue")
        }
        BrokerError::RateLimited { retry_after_seconds } => {
            Problem::new(codes::RATE_LIMITED, "too many attempts; come back later")
                .retry_after(retry_after_seconds)
        }
        BrokerError::DeliversToQueue => Problem::new(
            codes::DELIVERS_TO_QUEUE,
            "its messages go into the queue named by deliver_to: receive them there",
        ),
        BrokerError::Unroutable => {
            Problem::new(codes::UNROUTABLE, "no subscription of the topic matches; nothing is kept")
        }
        BrokerError::IdempotencyMismatch => Problem::new(
            codes::IDEMPOTENCY_MISMATCH,
            "this key is known with another message; use a new key, or send the same message",
        ),
        BrokerError::InFlightLimit => {
            Problem::new(codes::IN_FLIGHT_LIMIT, "too many messages of this queue are under lease")
        }
        BrokerError::QuotaExceeded { resource, limit } => {
            Problem::new(codes::QUOTA_EXCEEDED, format!("at most {limit} {resource}"))
        }
        BrokerError::UserQuotaExceeded { quota, .. } => {
            let is_rate = quota == Quota::RequestsPerSecond;
            let violation = FieldViolation::new(
                &format!("quotas.{}", quota.name()),
                "quota",
                error.to_string(),
            );
            let code = if is_rate { codes::RATE_LIMITED } else { codes::QUOTA_EXCEEDED };
            Problem {
                errors: Some(vec![violation.into()]),
                ..Problem::new(code, error.to_string())
            }
        }
        BrokerError::NotEnoughReplicas { outcome } => Problem::not_enough_replicas(Some(outcome)),
        BrokerError::Overloaded { reason } => {
            Problem { outcome: None, ..Problem::new(codes::OVERLOADED, reason) }
        }
        // Everything else was taken by the two functions before.
        _ => Problem::new(codes::INTERNAL, "internal error"),
    }
}

/// What the framework refused, or what a handler returned, as a problem.
#[must_use]
pub fn from_error(error: &poem::Error) -> Problem {
    if let Some(problem) = error.downcast_ref::<Problem>() {
        return problem.clone();
    }
    if error.is::<NotFoundError>() {
        return Problem::new(codes::NOT_FOUND, "there is no such route");
    }
    if error.is::<MethodNotAllowedError>() {
        return Problem::new(codes::METHOD_NOT_ALLOWED, "the header Allow lists what it takes");
    }
    if error.is::<openapi::AuthorizationError>() {
        return BrokerError::Unauthenticated.into();
    }
    if let Some(error) = error.downcast_ref::<openapi::ParseParamError>() {
        return Problem::invalid(error.name, error.reason.clone(), "invalid");
    }
    if let Some(error) = error.downcast_ref::<openapi::ParsePathError>() {
        return Problem::invalid("path", error.reason.clone(), "invalid");
    }
    from_status(error.status(), &error.to_string())
}

/// A problem where only the status is known: what the HTTP layer refuses, and the framework's rest.
#[must_use]
pub fn from_status(status: StatusCode, detail: &str) -> Problem {
    let (code, default_detail) = match status.as_u16() {
        400 => (codes::MALFORMED_REQUEST, "the body cannot be read"),
        401 => (codes::UNAUTHENTICATED, "no valid credentials"),
        403 => (codes::FORBIDDEN, "this is not allowed"),
        404 => (codes::NOT_FOUND, "there is no such route"),
        405 => (codes::METHOD_NOT_ALLOWED, "the header Allow lists what it takes"),
        408 => (codes::BODY_TIMEOUT, "the body did not arrive in time"),
        412 => (codes::PRECONDITION_FAILED, "it has changed"),
        413 => (codes::TOO_LARGE, "the body is too large"),
        415 => (codes::UNSUPPORTED_MEDIA_TYPE, "the body must be application/json"),
        422 => (codes::VALIDATION_FAILED, "the request is not valid"),
        429 => (codes::RATE_LIMITED, "too many requests"),
        503 => (codes::OVERLOADED, "too much work at once; come back later"),
        _ => return Problem::new(codes::INTERNAL, "internal error"),
    };
    // Texts of our own HTTP layer say more than ours here; a framework's bare status says less.
    let is_bare = detail.is_empty() || detail == status.to_string();
    Problem::new(code, if is_bare { default_detail } else { detail })
}

/// What became of a request whose head is refused.
pub(super) fn from_head_error(error: HeadError) -> Problem {
    match error {
        // The one code with two statuses: this one tells that it was the head.
        HeadError::TooLarge => Problem {
            status: i32::from(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE.as_u16()),
            ..Problem::new(
                codes::TOO_LARGE,
                format!(
                    "request line and header may have {} bytes and {} fields",
                    limits::HEADER_BYTES_MAX,
                    limits::HEADER_FIELDS_MAX
                ),
            )
        },
        HeadError::Malformed => Problem::new(
            codes::MALFORMED_REQUEST,
            "request line or header cannot be read as HTTP/1.1, or do not name one Host",
        ),
    }
}

/// What a request without credentials is told.
pub fn no_credentials() -> Problem {
    let detail = "this needs HTTP Basic, or a session token or API key as Bearer";
    Problem::new(codes::UNAUTHENTICATED, detail)
}

/// At most the first characters of a text.
pub(super) fn truncate(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
#[path = "problem_tests.rs"]
mod tests;
