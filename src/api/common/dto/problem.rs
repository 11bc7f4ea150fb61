//! Error responses in the RFC 9457 `application/problem+json` format. All broker and framework
//! errors are translated here. A 500 response never exposes internal details.

use crate::dto::convert::FromBroker;
use poem::error::{MethodNotAllowedError, NotFoundError, ResponseError};
use poem::http::StatusCode;
use poem::http::header::{HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use poem::{IntoResponse, Response};
use poem_openapi::error as openapi;
use serde::Serialize;
use tertulia_api_httpd::head_error::HeadError;
use tertulia_api_types::codes::{self, Code};
use tertulia_api_types::problem::{self as types, FieldError};
use tertulia_base::limits;
use tertulia_broker::error::{BrokerError, FieldViolation, Outcome};
use tertulia_broker::{Difference, Quota, redact_tokens};

/// The content type of every problem.
pub const CONTENT_TYPE: &str = "application/problem+json";
/// The prefix of every problem's `type` URI. Clients may compare these identifiers, so it must not
/// change, although the project serves nothing at this address.
const TYPE_BASE: &str = "https://tertulia.dev/problems/";
/// The default value of `Retry-After`.
const RETRY_AFTER_SECONDS: i32 = 1;

/// The error of a request. It wraps the response body so that `?` can convert the errors of the
/// broker, which `tertulia-api-types` does not know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Problem {
    pub body: types::Problem,
}

impl Problem {
    /// Creates a problem. The request id and node are filled in when the response is sent.
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        let body = types::Problem {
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
        };
        Self { body }
    }

    /// Creates a 422 `validation-failed` problem for one field.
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

    /// Creates a 422 `validation-failed` problem for several fields.
    pub fn from_violations(mut violations: Vec<FieldViolation>) -> Self {
        // Limit how much client input is echoed back.
        for violation in &mut violations {
            violation.field = truncate(&violation.field, 200);
            violation.message = truncate(&violation.message, 300);
        }
        let detail = violations.first().map_or_else(
            || "the request is invalid".to_owned(),
            |first| match first.field.as_str() {
                "" => first.message.clone(),
                field => format!("{field}: {}", first.message),
            },
        );
        let errors = violations.into_iter().map(FieldError::from_broker).collect();
        Self::new(codes::VALIDATION_FAILED, detail).with_errors(errors)
    }

    /// Creates a 503 `not-enough-replicas` problem. `outcome` is `None` for reads.
    ///
    /// The texts do not pick a cause. It may be a lost quorum, but also a slow disk or an overloaded
    /// node, and a single node has no quorum to lose.
    pub fn not_enough_replicas(outcome: Option<Outcome>) -> Self {
        let detail = match outcome {
            Some(Outcome::NotStored) => {
                "nothing was stored because a disk is slow, the broker is overloaded or, in a cluster, too many nodes are down; retry, and check GET /v1/cluster for the cause, or /readyz if that also fails"
            }
            Some(Outcome::Unknown) => {
                "the operation may or may not have taken effect because a disk is slow, the broker is overloaded or, in a cluster, too many nodes are down; retry the request"
            }
            None => {
                "the request failed because a disk is slow, the broker is overloaded or, in a cluster, too many nodes are down; retry, and check GET /v1/cluster for the cause, or /readyz if that also fails"
            }
        };
        Self::new(codes::NOT_ENOUGH_REPLICAS, detail).with_outcome(outcome)
    }

    /// Sets the outcome of a failed write.
    pub fn with_outcome(mut self, outcome: Option<Outcome>) -> Self {
        self.body.outcome = outcome.map(|it| outcome_str(it).to_owned());
        self
    }

    /// Returns whether the request may have taken effect.
    pub fn is_outcome_unknown(&self) -> bool {
        self.body.outcome.as_deref() == Some(outcome_str(Outcome::Unknown))
    }

    /// Converts the problem of one step to that of a request whose earlier steps may have taken
    /// effect. Clients take a 4xx status to mean that nothing has changed, so it becomes a 503.
    pub fn after_write(self) -> Self {
        if self.is_outcome_unknown() || self.body.status >= 500 {
            return self.with_unknown_outcome();
        }

        // The detail of a failed precondition says that nothing was changed.
        let types::Problem { code, title, detail, errors, .. } = self.body;
        let cause = if code == codes::PRECONDITION_FAILED.id { title } else { detail };
        let mut problem = Self::new(codes::OVERLOADED, format!("{code}: {cause}"));
        problem.body.errors = errors;
        problem.with_unknown_outcome()
    }

    /// Makes the outcome unknown and says so in the detail. Keeps the status and the code.
    pub fn with_unknown_outcome(mut self) -> Self {
        if self.is_outcome_unknown() {
            return self;
        }
        if self.body.code == codes::NOT_ENOUGH_REPLICAS.id {
            return Self::not_enough_replicas(Some(Outcome::Unknown));
        }

        self.body.detail =
            format!("the request may have partly taken effect: {}", self.body.detail);
        self.with_outcome(Some(Outcome::Unknown))
    }

    /// Sets the fields, headers and parameters that caused the problem.
    pub fn with_errors(mut self, errors: Vec<FieldError>) -> Self {
        self.body.errors = Some(errors);
        self
    }

    /// Overrides the default retry delay. The minimum is one second.
    pub fn retry_after(mut self, seconds: i32) -> Self {
        self.body.retry_after_seconds = Some(seconds.max(1));
        self
    }

    /// Builds the HTTP response, including the headers that its status requires.
    pub fn to_response(&self) -> Response {
        let json = serde_json::to_string(self).expect("a problem always serializes");
        let body = redact_tokens(&json);
        let status = self.status();
        let mut response = Response::builder().status(status).content_type(CONTENT_TYPE).body(body);
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if let Some(seconds) = self.body.retry_after_seconds {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

/// Returns the outcome's name in the API.
fn outcome_str(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::NotStored => "not_stored",
        Outcome::Unknown => "unknown",
    }
}

impl FromBroker<FieldViolation> for FieldError {
    fn from_broker(violation: FieldViolation) -> Self {
        Self { field: violation.field, message: violation.message, code: violation.code.to_owned() }
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.body.fmt(f)
    }
}

impl std::error::Error for Problem {}

impl ResponseError for Problem {
    fn status(&self) -> StatusCode {
        u16::try_from(self.body.status)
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

/// Declares no responses, because the OpenAPI document takes its errors from the operations table.
impl poem_openapi::ApiResponse for Problem {
    fn meta() -> poem_openapi::registry::MetaResponses {
        poem_openapi::registry::MetaResponses { responses: Vec::new() }
    }

    fn register(registry: &mut poem_openapi::registry::Registry) {
        <types::Problem as poem_openapi::types::Type>::register(registry);
    }
}

impl From<BrokerError> for Problem {
    fn from(error: BrokerError) -> Self {
        // WebSocket frames do not pass through `to_response`, so redact here too.
        let problem = Self::new(error_code(&error), redact_tokens(&error.to_string()));

        match error {
            BrokerError::Invalid(violations) => Self::from_violations(violations),
            BrokerError::ConfigConflict(differences) => {
                problem.with_errors(differences.iter().map(difference_error).collect())
            }
            BrokerError::UserQuotaExceeded { quota, .. } => {
                let field = format!("quotas.{}", quota.name());
                let violation = FieldViolation::new(&field, "quota", error.to_string());
                problem.with_errors(vec![FieldError::from_broker(violation)])
            }
            BrokerError::RateLimited { retry_after_seconds } => {
                problem.retry_after(retry_after_seconds)
            }
            BrokerError::NotEnoughReplicas { outcome } => Self::not_enough_replicas(Some(outcome)),
            _ => problem,
        }
    }
}

fn error_code(error: &BrokerError) -> Code {
    match error {
        BrokerError::Unauthenticated | BrokerError::InvalidToken { .. } => codes::UNAUTHENTICATED,
        BrokerError::TokenNotAllowed { .. } => codes::FORBIDDEN,
        BrokerError::BadCredentials => codes::BAD_CREDENTIALS,
        BrokerError::Forbidden { .. }
        | BrokerError::KeyIsNotAdmin { .. }
        | BrokerError::OutOfScope { .. }
        | BrokerError::NameOutOfScope { .. }
        | BrokerError::TlsRequired { .. }
        | BrokerError::SelfLockout
        | BrokerError::LastAdmin => codes::FORBIDDEN,
        BrokerError::Owner(error) if error.is_conflict() => codes::ALREADY_EXISTS,
        BrokerError::Owner(_) => codes::FORBIDDEN,
        BrokerError::NotOwner { .. } => codes::NOT_OWNER,
        BrokerError::RegistrationClosed | BrokerError::SetupTokenRejected => {
            codes::REGISTRATION_CLOSED
        }
        BrokerError::UserNotFound | BrokerError::NewOwnerNotFound { .. } => codes::USER_NOT_FOUND,
        BrokerError::SessionNotFound => codes::SESSION_NOT_FOUND,
        BrokerError::ApiKeyNotFound => codes::API_KEY_NOT_FOUND,
        BrokerError::NodeNotFound { .. } => codes::NODE_NOT_FOUND,
        BrokerError::ConsumerNotFound => codes::CONSUMER_NOT_FOUND,
        BrokerError::QueueNotFound => codes::QUEUE_NOT_FOUND,
        BrokerError::TopicNotFound => codes::TOPIC_NOT_FOUND,
        BrokerError::SubscriptionNotFound => codes::SUBSCRIPTION_NOT_FOUND,
        BrokerError::MessageNotFound => codes::MESSAGE_NOT_FOUND,
        BrokerError::AlreadyExists { .. } => codes::ALREADY_EXISTS,
        BrokerError::ConfigConflict(_) => codes::CONFIG_CONFLICT,
        BrokerError::LeaseLost => codes::LEASE_LOST,
        BrokerError::NotEmpty => codes::NOT_EMPTY,
        BrokerError::UserOwnsResources(_) => codes::USER_OWNS_RESOURCES,
        BrokerError::InUse { .. } => codes::IN_USE,
        BrokerError::Draining => codes::DRAINING,
        BrokerError::NotDelayed => codes::NOT_DELAYED,
        BrokerError::NotLeased => codes::NOT_LEASED,
        BrokerError::ScheduleNotFound => codes::SCHEDULE_NOT_FOUND,
        BrokerError::WebhookNotFound => codes::WEBHOOK_NOT_FOUND,
        BrokerError::WebhooksDisabled => codes::WEBHOOKS_DISABLED,
        BrokerError::MoveTaskNotFound => codes::MOVE_TASK_NOT_FOUND,
        BrokerError::WorkNotFound => codes::WORK_NOT_FOUND,
        BrokerError::UserDisabled => codes::USER_DISABLED,
        BrokerError::MoveTaskRunning => codes::MOVE_TASK_RUNNING,
        BrokerError::LayoutChangeInProgress => codes::LAYOUT_CHANGE_IN_PROGRESS,
        BrokerError::UpgradeBlocked { .. } => codes::UPGRADE_BLOCKED,
        BrokerError::WouldLoseData(_) => codes::WOULD_LOSE_DATA,
        BrokerError::PreconditionFailed => codes::PRECONDITION_FAILED,
        BrokerError::TooLarge { .. } => codes::TOO_LARGE,
        BrokerError::InvalidReceipt => codes::INVALID_RECEIPT,
        BrokerError::DeliversToQueue => codes::DELIVERS_TO_QUEUE,
        BrokerError::Unroutable => codes::UNROUTABLE,
        BrokerError::IdempotencyMismatch { .. } => codes::IDEMPOTENCY_MISMATCH,
        BrokerError::NotEnoughReplicas { .. } => codes::NOT_ENOUGH_REPLICAS,
        BrokerError::Overloaded { .. } => codes::OVERLOADED,
        BrokerError::Internal => codes::INTERNAL,
        BrokerError::Invalid(_) => codes::VALIDATION_FAILED,
        BrokerError::RateLimited { .. }
        | BrokerError::UserQuotaExceeded { quota: Quota::RequestsPerSecond, .. } => {
            codes::RATE_LIMITED
        }
        BrokerError::QuotaExceeded { .. } | BrokerError::UserQuotaExceeded { .. } => {
            codes::QUOTA_EXCEEDED
        }
    }
}

/// Describes a setting whose requested value differs from the current one.
fn difference_error(difference: &Difference) -> FieldError {
    let Difference { field, requested, actual } = difference;
    FieldError {
        field: (*field).to_owned(),
        message: format!("requested {requested}, but the current value is {actual}"),
        code: "differs".to_owned(),
    }
}

/// Converts an error from the framework or a handler to a problem.
pub fn from_error(error: &poem::Error) -> Problem {
    if let Some(problem) = error.downcast_ref::<Problem>() {
        return problem.clone();
    }

    if error.is::<NotFoundError>() {
        return Problem::new(
            codes::NOT_FOUND,
            "no route matches the request path; see /docs/ for the available routes",
        );
    }
    if error.is::<MethodNotAllowedError>() {
        return Problem::new(
            codes::METHOD_NOT_ALLOWED,
            "the route does not support this method; use one listed in the `Allow` header",
        );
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

/// Creates a problem from a status code, for errors from the HTTP layer and any remaining framework
/// errors.
pub fn from_status(status: StatusCode, detail: &str) -> Problem {
    let (code, default_detail) = match status.as_u16() {
        400 => (codes::MALFORMED_REQUEST, "the request body could not be read"),
        401 => (codes::UNAUTHENTICATED, "credentials are missing or invalid"),
        403 => (codes::FORBIDDEN, "permission denied"),
        404 => (codes::NOT_FOUND, "no route matches the request path; see /docs/"),
        405 => (codes::METHOD_NOT_ALLOWED, "unsupported method; see the `Allow` header"),
        408 => (codes::BODY_TIMEOUT, "timed out reading the request body; retry"),
        412 => (codes::PRECONDITION_FAILED, "the resource has changed; get it again and retry"),
        413 => (codes::TOO_LARGE, "the request body is too large"),
        415 => (codes::UNSUPPORTED_MEDIA_TYPE, "the request body must be application/json"),
        422 => (codes::VALIDATION_FAILED, "the request is invalid"),
        429 => (codes::RATE_LIMITED, "too many requests; retry later"),
        503 => (codes::OVERLOADED, "the node is overloaded; retry later"),
        _ => return Problem::new(codes::INTERNAL, "internal error"),
    };
    // Prefer the HTTP layer's more specific message, unless it only repeats the status.
    let is_bare = detail.is_empty() || detail == status.to_string();
    Problem::new(code, if is_bare { default_detail } else { detail })
}

/// Converts an error in the request line or headers to a problem.
pub fn from_head_error(error: HeadError) -> Problem {
    // `too-large` is the only code with two statuses: 431 for the request head, and 413 otherwise.
    let too_large = |detail: String| {
        let mut problem = Problem::new(codes::TOO_LARGE, detail);
        problem.body.status = i32::from(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE.as_u16());
        problem
    };

    match error {
        HeadError::TooLarge => too_large(format!(
            "the request line and headers exceed the limit of {} bytes or {} header fields",
            limits::HEADER_BYTES_MAX,
            limits::HEADER_FIELDS_MAX
        )),
        HeadError::HostTooLong => too_large(format!(
            "the `Host` header exceeds the limit of {} bytes; send only a host name and a port",
            limits::HOST_BYTES_MAX
        )),
        HeadError::Malformed => Problem::new(
            codes::MALFORMED_REQUEST,
            "the request line or headers are not valid HTTP/1.1, or there is not exactly one `Host` header",
        ),
    }
}

/// Returns the problem for a batch in which no item succeeded. If any item has an unknown outcome,
/// its problem is used for the whole batch. Otherwise the first item's problem is used.
pub fn batch_problem(problems: Vec<Problem>, field: impl Fn(usize) -> String) -> Problem {
    let errors = problems
        .iter()
        .enumerate()
        .map(|(index, problem)| FieldError {
            field: field(index),
            message: problem.body.detail.clone(),
            code: problem.body.code.clone(),
        })
        .collect();

    let unknown = problems.iter().find(|problem| problem.is_outcome_unknown());
    unknown
        .or(problems.first())
        .cloned()
        .unwrap_or_else(|| Problem::new(codes::INTERNAL, "internal error"))
        .with_errors(errors)
}

/// Returns the problem for a request that has no credentials.
pub fn no_credentials() -> Problem {
    let detail = "authentication is required; use HTTP Basic, or send a session token or API key as a Bearer token";
    Problem::new(codes::UNAUTHENTICATED, detail)
}

/// Truncates `text` to `chars_max` characters, appending an ellipsis if it was longer.
pub fn truncate(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests;
