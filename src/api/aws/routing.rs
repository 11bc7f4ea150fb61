//! Selects the service of a request by its credential scope.
//!
//! A scope that names an unknown service may still mean SQS, because some signers guess the name
//! from the host. Perl's `AWS::Signature4`, for one, falls back to `s3`. Such a request is rejected
//! only once it is clear that it has no SQS action.

use crate::call::{ACCOUNT_ID, Call};
use crate::error::AwsError;
use crate::signature::{claimed_service, is_signed};
use crate::sqs::action::Action;
use crate::{sns, sqs, sts};
use bytes::Bytes;
use poem::http::Method;
use poem::{Request, Response};
use std::sync::OnceLock;
use tertulia_api_common::aws::{AwsAction, AwsRequest, Protocol, Service, TARGET, json_target};
use tertulia_api_httpd::uri::segments;
use tertulia_base::env::run_cpu_bound;

/// Returns `None` unless the request is signed, names an SQS action or has a queue URL's path.
pub fn recognize(request: &Request) -> Option<AwsRequest> {
    let target = sqs_target(request);
    let is_queue_url = segments(request.uri().path()).nth(1) == Some(ACCOUNT_ID.as_bytes());
    let claimed = match target {
        Some(_) => None,
        None if is_queue_url || is_signed(request) => claimed_service(request),
        None => return None,
    };

    let service = claimed.as_deref().and_then(Service::parse).unwrap_or(Service::Sqs);
    let protocol = match service {
        Service::Sqs => Protocol::of(request.headers()),
        Service::Sns | Service::Sts => Protocol::Query,
    };
    let action = target.and_then(Action::parse).map(Action::describe);

    Some(AwsRequest {
        service,
        protocol,
        action: action.map_or_else(OnceLock::new, OnceLock::from),
    })
}

fn sqs_target(request: &Request) -> Option<&str> {
    request.headers().get(TARGET)?.to_str().ok()?.strip_prefix("AmazonSQS.")
}

/// Other methods are not expected to have an effect, so a proxy may repeat them.
fn has_valid_method(request: &Request) -> bool {
    [Method::GET, Method::POST].contains(request.method())
}

fn has_action(form: &[u8]) -> bool {
    form.split(|byte| *byte == b'&').any(|pair| pair.starts_with(b"Action="))
}

/// Returns whether the query string or `X-Amz-Target` may name an SQS action.
fn has_action_in_head(request: &Request) -> bool {
    sqs_target(request).is_some()
        || has_action(request.uri().query().unwrap_or_default().as_bytes())
}

/// Returns the error for a request that is signed for a service which the broker does not provide.
fn unknown_service(request: &Request) -> Option<AwsError> {
    let name = claimed_service(request).filter(|name| Service::parse(name).is_none())?;
    Some(AwsError::invalid_action(format!(
        "the AWS service `{name}` is not supported; use this endpoint only for `sqs`, `sns` and `sts`"
    )))
}

/// Rejects a request for another service if that is clear without its body. S3 signs differently,
/// so its clients would otherwise get an error about their signature.
pub(crate) fn check_service(request: &Request) -> Result<(), AwsError> {
    let has_length = request.header("content-length").is_some_and(|length| length != "0");
    let may_have_form = json_target(request.headers()).is_none()
        && (has_length || *request.method() == Method::POST);
    if has_valid_method(request) && (may_have_form || has_action_in_head(request)) {
        return Ok(());
    }
    unknown_service(request).map_or(Ok(()), Err)
}

/// A request's action, and its parameters before they are decoded.
pub(crate) enum Input {
    Sqs(sqs::dispatch::Input),
    Sns(sns::Input),
    CallerIdentity,
}

impl Input {
    pub(crate) fn parse(
        service: Service,
        request: &Request,
        body: Bytes,
    ) -> Result<Self, AwsError> {
        if !has_valid_method(request) {
            return Err(AwsError::unknown_operation("the AWS APIs accept only GET and POST"));
        }
        let uri = request.uri();
        match service {
            Service::Sqs => parse_sqs(request, &body).map(Self::Sqs),
            Service::Sns => {
                run_cpu_bound(body.len(), || sns::Input::parse(uri, &body)).map(Self::Sns)
            }
            Service::Sts => {
                run_cpu_bound(body.len(), || sts::check_action(uri, &body))?;
                Ok(Self::CallerIdentity)
            }
        }
    }

    /// Returns what the middleware needs to know about the action.
    pub(crate) fn describe(&self) -> AwsAction {
        match self {
            Self::Sqs(input) => input.action.describe(),
            Self::Sns(input) => input.action.describe(),
            Self::CallerIdentity => sts::ACTION,
        }
    }

    /// Runs the action and returns its response.
    pub(crate) async fn run(self, call: &Call<'_>) -> Result<Response, AwsError> {
        match self {
            Self::Sqs(input) => sqs::dispatch::dispatch(call, input).await,
            // Boxed so that a long poll does not hold this future's memory while it waits.
            Self::Sns(input) => Box::pin(sns::dispatch(call, input)).await,
            Self::CallerIdentity => Ok(sts::get_caller_identity(call)),
        }
    }
}

fn parse_sqs(request: &Request, body: &Bytes) -> Result<sqs::dispatch::Input, AwsError> {
    sqs::dispatch::Input::parse(request.headers(), request.uri(), body.clone()).map_err(|error| {
        let may_be_sqs =
            error.code != "InvalidAction" && (has_action_in_head(request) || has_action(body));
        unknown_service(request).filter(|_| !may_be_sqs).unwrap_or(error)
    })
}
