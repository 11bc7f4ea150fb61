//! Sends requests to the broker, with retries and failover between nodes.

use super::access::{Output, RemoteAccess, system_ca};
use super::remedies;
use crate::exit::{CliError, FAILURE};
use crate::process::print;
use anyhow::anyhow;
use bytes::Bytes;
use hyper::Method;
use serde_json::Value;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::env::{SystemNet, SystemSpawn};
use tertulia_base::rng::{Rng, SystemRng};
use tertulia_client::{
    Authorization, Call, Client, ConnectError, Connection, Endpoint, FieldError, Problem,
    REQUEST_TIMEOUT, Response, TransportError, retry_delay,
};

/// The maximum number of passes over all endpoints while requests fail with retryable errors.
const ROUNDS_MAX: u32 = 3;
/// The slowest upload speed that the request timeout allows for.
const UPLOAD_BYTES_PER_SECOND: usize = 256 << 10;

/// A client that reaches the broker through any of its nodes.
pub(super) struct RemoteBroker {
    connection: Connection,
    access: RemoteAccess,
    /// The path of the last request, from which a remedy takes the names of resources.
    last_path: String,
    /// The timeout of one attempt, excluding upload and long-poll time.
    pub request_timeout: Duration,
    pub output: Output,
}

/// A request that failed after all retries.
#[derive(Debug)]
pub(super) struct RequestError {
    cause: Cause,
    /// Whether one of the attempts may have taken effect.
    pub is_outcome_unknown: bool,
}

/// Why the last round of attempts failed.
#[derive(Debug)]
enum Cause {
    /// No node responded. Holds the error for each endpoint.
    Unreachable(Vec<(Endpoint, TransportError)>),
    /// The broker returned an error response.
    Rejected(Response),
}

impl RequestError {
    /// Returns the error code, or an empty string if no node responded.
    pub fn code(&self) -> String {
        match &self.cause {
            Cause::Unreachable(_) => String::new(),
            Cause::Rejected(response) => Problem::parse(response).code.into_owned(),
        }
    }

    /// Returns whether the queue or topic rejected the idempotency key because deduplication is
    /// off.
    pub fn is_dedup_disabled(&self) -> bool {
        match &self.cause {
            Cause::Unreachable(_) => false,
            Cause::Rejected(response) => Problem::parse(response)
                .errors
                .iter()
                .any(|field_error| field_error.code == "no-dedup"),
        }
    }

    /// Returns whether one of the messages was invalid or too large. A retry would fail the same
    /// way.
    pub fn is_invalid_message(&self) -> bool {
        matches!(&self.cause, Cause::Rejected(response) if matches!(response.status, 413 | 422))
    }

    /// Returns the error detail without the `messages[0].` prefix of field paths.
    pub fn detail(&self) -> String {
        match &self.cause {
            Cause::Unreachable(_) => self.to_string(),
            Cause::Rejected(response) => {
                Problem::parse(response).detail.replace("messages[0].", "")
            }
        }
    }

    /// Returns the error response, or `None` if no node responded.
    pub fn response(&self) -> Option<&Response> {
        match &self.cause {
            Cause::Unreachable(_) => None,
            Cause::Rejected(response) => Some(response),
        }
    }

    fn is_untrusted(&self) -> bool {
        matches!(&self.cause, Cause::Unreachable(errors)
            if has_error(errors, ConnectError::UntrustedCertificate))
    }

    /// Returns whether a later retry may succeed.
    pub fn is_transient(&self) -> bool {
        match &self.cause {
            Cause::Unreachable(_) => true,
            Cause::Rejected(response) => response.retry_after().is_some(),
        }
    }
}

fn has_error(errors: &[(Endpoint, TransportError)], wanted: ConnectError) -> bool {
    errors.iter().any(|(_, error)| *error == TransportError::Connect(wanted))
}

/// Returns whether a request with this result may have taken effect.
fn may_have_applied(result: &Result<Response, TransportError>) -> bool {
    match result {
        Ok(response) if response.status == 503 => Problem::parse(response).is_outcome_unknown(),
        Ok(response) => response.status >= 500,
        Err(error) => !matches!(error, TransportError::Connect(_)),
    }
}

impl std::error::Error for RequestError {}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(f, None)
    }
}

impl RequestError {
    /// Writes the error message. `remedy` replaces the one in the broker's response.
    fn write(&self, f: &mut dyn fmt::Write, remedy: Option<&str>) -> fmt::Result {
        let needs_warning = match &self.cause {
            Cause::Unreachable(errors) => {
                fmt_unreachable(f, errors)?;
                self.is_outcome_unknown
            }
            Cause::Rejected(response) => {
                fmt_rejected(f, response, remedy)?;
                self.is_outcome_unknown && !Problem::parse(response).is_outcome_unknown()
            }
        };
        if needs_warning {
            write!(f, "\n  the request may have taken effect")?;
        }
        Ok(())
    }
}

fn fmt_unreachable(f: &mut dyn fmt::Write, errors: &[(Endpoint, TransportError)]) -> fmt::Result {
    for (index, (endpoint, error)) in errors.iter().enumerate() {
        write!(f, "{}{endpoint}: {error}", if index == 0 { "" } else { "; " })?;
    }
    let remedy = if has_error(errors, ConnectError::UntrustedCertificate) {
        "pass `--ca DATA_DIR/ca.pem`, where DATA_DIR is the broker's data directory; the broker \
         prints this path when it starts"
    } else if has_error(errors, ConnectError::HostnameMismatch) {
        "pass `--endpoint URL` with the address that the broker prints when it starts"
    } else {
        "check that the broker is running, or set its address with `--endpoint URL`"
    };
    write!(f, "\n  {remedy}")
}

fn fmt_rejected(f: &mut dyn fmt::Write, response: &Response, remedy: Option<&str>) -> fmt::Result {
    let problem = Problem::parse(response);
    if problem.code.is_empty() {
        write!(f, "the broker returned status {} without an error description", response.status)?;
        return remedy.map_or(Ok(()), |remedy| write!(f, "; {remedy}"));
    }
    match remedy {
        Some(remedy) => {
            write!(f, "{}; {remedy}", problem.detail.split("; ").next().unwrap_or_default())?;
        }
        None => write!(f, "{}", problem.detail)?,
    }
    // The detail often repeats a single field error.
    let is_in_detail =
        |field_error: &&FieldError<'_>| problem.detail.ends_with(&*field_error.message);
    for field_error in problem.errors.iter().filter(|field_error| !is_in_detail(field_error)) {
        write!(f, "\n  {}: {}", field_error.field, field_error.message)?;
    }
    write!(f, "\n  ({}, request {})", problem.code, problem.request_id)
}

impl From<RequestError> for CliError {
    fn from(error: RequestError) -> Self {
        Self::new(FAILURE, error)
    }
}

impl RemoteBroker {
    pub(super) fn new(access: RemoteAccess, output: Output) -> anyhow::Result<Self> {
        let endpoints = access.endpoints.clone();
        let is_plain = endpoints.iter().all(Endpoint::is_plain_http);
        let ca =
            if is_plain { String::new() } else { access.ca.clone().map_or_else(system_ca, Ok)? };
        let client =
            Client::new(Arc::new(SystemNet), Arc::new(SystemSpawn), endpoints, ca.as_bytes())?;
        let connection = Arc::new(client).connection(0);
        let token = access.token.clone();
        let mut broker = Self {
            connection,
            access,
            output,
            last_path: String::new(),
            request_timeout: REQUEST_TIMEOUT,
        };
        if let Some(token) = token {
            broker.authorize(&token)?;
        }
        Ok(broker)
    }

    /// Returns the connection options in use, which include the CA that verified the broker.
    pub(super) fn access(&self) -> &RemoteAccess {
        &self.access
    }

    /// Continues without the saved session if the broker rejects it. This is for requests that also
    /// work anonymously.
    pub(super) async fn drop_expired_session(&mut self) -> anyhow::Result<()> {
        if self.access.token.is_none() || self.access.is_token_explicit {
            return Ok(());
        }
        let call = Call::new(Method::GET, "/v1/users/me", Bytes::new());
        let result = self.call(&call, true, Duration::ZERO).await;
        if result.is_err_and(|error| error.code() == "unauthenticated") {
            *self = Self::new(RemoteAccess { token: None, ..self.access.clone() }, self.output)?;
        }
        Ok(())
    }

    pub(super) fn authorize(&mut self, token: &str) -> anyhow::Result<()> {
        let authorization = Authorization::bearer(token);
        let authorization =
            authorization.ok_or_else(|| anyhow!("the token contains invalid characters"))?;
        self.connection.authorize(&authorization);
        Ok(())
    }

    /// Returns a client with the same settings and its own connection, for concurrent requests.
    pub(super) fn fork(&self) -> Self {
        let connection = self.connection.fork();
        let access = self.access.clone();
        Self { connection, access, last_path: String::new(), ..*self }
    }

    pub(super) fn switch_to_next_endpoint(&mut self) {
        self.connection.switch_to_next_endpoint();
    }

    /// Returns the current endpoint, which after a successful request is the one that responded.
    pub(super) fn endpoint(&self) -> &Endpoint {
        self.connection.endpoint()
    }

    /// Sends a request, and tries the next node after a transport error or a 503. A request that
    /// may have taken effect is retried only if `is_retryable` is set. `wait` is the long-poll
    /// time, which is added to the timeout.
    pub(super) async fn call(
        &mut self,
        call: &Call<'_>,
        is_retryable: bool,
        wait: Duration,
    ) -> Result<Response, RequestError> {
        let mut result = self.call_endpoints(call, is_retryable, wait).await;
        while result.as_ref().is_err_and(|error| error.is_untrusted() && !error.is_outcome_unknown)
            && let Some(access) = self.access.fallback()
            && let Ok(broker) = Self::new(access, self.output)
        {
            *self = Self { request_timeout: self.request_timeout, ..broker };
            result = self.call_endpoints(call, is_retryable, wait).await;
        }
        result
    }

    async fn call_endpoints(
        &mut self,
        call: &Call<'_>,
        is_retryable: bool,
        wait: Duration,
    ) -> Result<Response, RequestError> {
        let upload_time = Duration::from_secs((call.body.len() / UPLOAD_BYTES_PER_SECOND) as u64);
        let timeout = self.request_timeout + upload_time + wait;
        let mut round = 1;
        let mut is_outcome_unknown = false;
        call.path.clone_into(&mut self.last_path);
        loop {
            let mut unreachable = Vec::new();
            let mut unavailable = None;
            let mut backoff = Duration::ZERO;
            for _ in 0..self.access.endpoints.len() {
                let endpoint = self.endpoint().clone();
                let result = self.connection.call(call, timeout).await;
                let delay = retry_delay(&result, is_retryable);
                let may_have_been_deleted = is_outcome_unknown && call.method == Method::DELETE;
                is_outcome_unknown |= call.method != Method::GET && may_have_applied(&result);
                match result {
                    Ok(response) if response.status < 300 => return Ok(response),
                    // An earlier attempt deleted the resource, but its response was lost.
                    Ok(response) if response.status == 404 && may_have_been_deleted => {
                        return Ok(Response { status: 204, body: Bytes::new(), ..response });
                    }
                    // Only a 503 is worth trying on another node. A 429, for example, applies to
                    // the caller, so every node would return it.
                    Ok(response) if response.status != 503 || delay.is_none() => {
                        return Err(RequestError {
                            cause: Cause::Rejected(response),
                            is_outcome_unknown,
                        });
                    }
                    Ok(response) => {
                        unavailable = Some(response);
                        self.connection.switch_to_next_endpoint();
                    }
                    Err(error) => unreachable.push((endpoint, error)),
                }
                match delay {
                    Some(delay) => backoff = backoff.max(delay),
                    None => {
                        return Err(RequestError {
                            cause: Cause::Unreachable(unreachable),
                            is_outcome_unknown,
                        });
                    }
                }
            }
            // Backing off does not help if no node accepts connections.
            let is_reachable =
                |(_, error): &(_, TransportError)| !matches!(error, TransportError::Connect(_));
            if round == ROUNDS_MAX
                || (unavailable.is_none() && !unreachable.iter().any(is_reachable))
            {
                let cause = unavailable.map_or(Cause::Unreachable(unreachable), Cause::Rejected);
                return Err(RequestError { cause, is_outcome_unknown });
            }
            round += 1;
            let backoff_ms = u64::try_from(backoff.as_millis()).unwrap_or(u64::MAX);
            let jitter = (&SystemRng as &dyn Rng).below(backoff_ms / 2);
            tokio::time::sleep(backoff + Duration::from_millis(jitter)).await;
        }
    }

    /// Sends a request with an optional JSON body. Returns the status and the parsed response.
    pub(super) async fn call_json(
        &mut self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        is_retryable: bool,
    ) -> Result<(u16, Value), CliError> {
        let body = body.map_or_else(Bytes::new, |body| Bytes::from(body.to_string()));
        let call = Call::new(method, path, body);
        match self.call(&call, is_retryable, Duration::ZERO).await {
            Ok(response) => {
                Ok((response.status, serde_json::from_slice(&response.body).unwrap_or_default()))
            }
            Err(error) => Err(self.explain(error).await),
        }
    }

    /// Converts a request error to a CLI error whose remedy works on the command line.
    pub(super) async fn explain(&mut self, error: RequestError) -> CliError {
        let Cause::Rejected(response) = &error.cause else { return error.into() };
        let problem = Problem::parse(response);
        // The broker's message for an OIDC token gives the exact cause.
        if problem.code == "unauthenticated" && !self.access.has_oidc_token() {
            return anyhow!(remedies::unauthenticated(&self.access)).into();
        }
        let remedy = if problem.code.is_empty() && self.endpoint().is_plain_http() {
            let url = self.endpoint().to_string().replacen("http", "https", 1);
            Some(format!("if it uses TLS, pass `--endpoint {url}`"))
        } else {
            let path = self.last_path.clone();
            remedies::remedy(self, &problem, &path).await
        };
        let mut message = String::new();
        // Writing to a string cannot fail.
        let _ = error.write(&mut message, remedy.as_deref());
        anyhow!(message).into()
    }

    /// Prints a response as JSON, or as the text that `format_text` returns.
    pub(super) fn print(
        &self,
        response: &Value,
        format_text: impl FnOnce(&Value) -> String,
    ) -> Result<(), CliError> {
        match self.output {
            // The response had no body.
            Output::Json if response.is_null() => Ok(()),
            Output::Json => print(format!("{response}\n")),
            Output::Table => print(format_text(response)),
        }
    }
}

/// Returns the first page of names that start with `prefix`, or an empty list if the request fails.
pub(super) async fn list_names(broker: &mut RemoteBroker, kind: &str, prefix: &str) -> Vec<String> {
    let path = format!("/v1/{kind}?limit=500&prefix={prefix}");
    let result =
        broker.call(&Call::new(Method::GET, &path, Bytes::new()), true, Duration::ZERO).await;
    let page: Value =
        result.ok().and_then(|it| serde_json::from_slice(&it.body).ok()).unwrap_or_default();
    let items = page["items"].as_array().into_iter().flatten();
    items.filter_map(|item| item["name"].as_str().map(str::to_owned)).collect()
}
