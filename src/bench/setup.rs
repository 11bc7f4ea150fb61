//! Creates and deletes the resources that a run needs: a user, a session and a queue.

use super::plan::BenchLogin;
use crate::{
    Authorization, Call, ClientError, Connection, Problem, REQUEST_TIMEOUT, Response,
    TransportError,
};
use bytes::Bytes;
use hyper::Method;
use serde_json::{Value, json};
use tertulia_base::names::QueueName;
use tertulia_base::rng::Rng;
use zeroize::Zeroizing;

/// The maximum number of attempts while the broker returns 429 or 503.
const ATTEMPTS_MAX: u32 = 5;

/// An error that prevents a run from starting.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The HTTP client could not be created.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The token is not a valid header value.
    #[error("the token contains characters that are not allowed in an HTTP header")]
    InvalidToken,
    /// The broker did not respond.
    #[error(
        "failed to {action}: {error}; check that the broker is running and that --ca matches its certificate"
    )]
    Unreachable {
        /// The step that failed, such as "log in".
        action: &'static str,
        /// The cause of the failure.
        error: TransportError,
    },
    /// The broker returned an error response.
    #[error("failed to {action}: {status} {code}: {detail}")]
    Rejected {
        /// The step that failed, such as "log in".
        action: &'static str,
        /// The HTTP status code.
        status: u16,
        /// The machine-readable error code.
        code: String,
        /// The human-readable description.
        detail: String,
    },
}

/// The broker resources that a run uses, and which of them it created.
pub(super) struct Fixture {
    connection: Connection,
    pub authorization: Authorization,
    pub queue: QueueName,
    created_queue: bool,
    created_session: bool,
    created_user: Option<String>,
    /// Warnings to print after the run.
    pub warnings: Vec<String>,
}

/// Sends a request, and retries a few times after a 429 or 503.
async fn call_with_retries(
    connection: &mut Connection,
    action: &'static str,
    method: Method,
    path: &str,
    body: &Value,
) -> Result<Response, BenchError> {
    let body = if body.is_null() { Bytes::new() } else { Bytes::from(body.to_string()) };
    let call = Call::new(method, path, body);
    let mut attempts = 0;
    loop {
        attempts += 1;
        let result = connection.call(&call, REQUEST_TIMEOUT).await;
        let response = result.map_err(|error| BenchError::Unreachable { action, error })?;
        match response.retry_after() {
            Some(delay) if attempts < ATTEMPTS_MAX => tokio::time::sleep(delay).await,
            _ => return Ok(response),
        }
    }
}

fn rejection_error(action: &'static str, response: &Response) -> BenchError {
    let problem = Problem::parse(response);
    let code = problem.code.into_owned();
    let detail = problem.detail.into_owned();
    BenchError::Rejected { action, status: response.status, code, detail }
}

fn expect_status(
    action: &'static str,
    response: Response,
    status: u16,
) -> Result<Value, BenchError> {
    if response.status != status {
        return Err(rejection_error(action, &response));
    }
    Ok(serde_json::from_slice(&response.body).unwrap_or_default())
}

impl Fixture {
    /// Logs in, registering a user first if necessary, and makes sure that the queue exists. If a
    /// step fails, the resources created so far are deleted.
    ///
    /// # Errors
    /// Returns the [`BenchError`] of the step that failed.
    pub(crate) async fn set_up(
        connection: Connection,
        credentials: &BenchLogin,
        queue: Option<&QueueName>,
        run: &str,
        rng: &dyn Rng,
    ) -> Result<Self, BenchError> {
        let temp_name = format!("bench-{run}");
        let queue = match queue {
            Some(queue) => queue.clone(),
            None => {
                QueueName::parse(&temp_name).expect("a prefixed run name is a valid queue name")
            }
        };
        let anonymous = Authorization::bearer("").ok_or(BenchError::InvalidToken)?;
        let mut fixture = Self {
            connection,
            authorization: anonymous,
            queue,
            created_queue: false,
            created_session: false,
            created_user: None,
            warnings: Vec::new(),
        };
        let mut result = fixture.log_in(credentials, &temp_name, rng).await;
        if result.is_ok() {
            result = fixture.ensure_queue().await;
        }
        match result {
            Ok(()) => Ok(fixture),
            Err(error) => {
                fixture.tear_down().await;
                Err(error)
            }
        }
    }

    async fn log_in(
        &mut self,
        credentials: &BenchLogin,
        temp_name: &str,
        rng: &dyn Rng,
    ) -> Result<(), BenchError> {
        match credentials {
            BenchLogin::Token(token) => {
                self.authorize(token)?;
                Ok(())
            }
            BenchLogin::Password { username, password } => {
                self.open_session(username, password).await
            }
            BenchLogin::Register => {
                let random = rng.bytes::<16>();
                let password = base16ct::lower::encode_string(&random);
                let password = Zeroizing::new(password);
                self.register(temp_name, &password).await?;
                self.open_session(temp_name, &password).await
            }
        }
    }

    fn authorize(&mut self, token: &str) -> Result<(), BenchError> {
        self.authorization = Authorization::bearer(token).ok_or(BenchError::InvalidToken)?;
        self.connection.authorize(&self.authorization);
        Ok(())
    }

    async fn register(&mut self, username: &str, password: &str) -> Result<(), BenchError> {
        let action = "register a temporary user (use --username or --token-file to skip this)";
        let body = json!({ "username": username, "password": password });
        let response =
            call_with_retries(&mut self.connection, action, Method::POST, "/v1/users", &body)
                .await?;
        let user = expect_status(action, response, 201)?;
        self.created_user = Some(username.to_owned());
        let roles = user["roles"].as_array();
        if roles.is_some_and(|roles| roles.iter().any(|role| role == "admin")) {
            // The last administrator cannot be deleted, so the operator needs its password.
            self.created_user = None;
            self.warnings.push(format!(
                "the broker had no users, so {username} became its administrator and was not deleted; \
                 its password is {password}"
            ));
        }
        Ok(())
    }

    async fn open_session(&mut self, username: &str, password: &str) -> Result<(), BenchError> {
        let action = "log in";
        let body = json!({ "username": username, "password": password });
        let response =
            call_with_retries(&mut self.connection, action, Method::POST, "/v1/sessions", &body)
                .await?;
        let session = expect_status(action, response, 201)?;
        self.created_session = true;
        self.authorize(session["token"].as_str().unwrap_or_default())
    }

    async fn ensure_queue(&mut self) -> Result<(), BenchError> {
        let path = format!("/v1/queues/{}", self.queue.as_str());
        let action = "create the queue";
        let response =
            call_with_retries(&mut self.connection, action, Method::PUT, &path, &json!({})).await?;
        match response.status {
            201 => self.created_queue = true,
            200 => {}
            409 => {
                // The queue belongs to another user, which is fine if it is shared with this one.
                let existing = call_with_retries(
                    &mut self.connection,
                    action,
                    Method::GET,
                    &path,
                    &Value::Null,
                )
                .await?;
                expect_status(action, existing, 200)?;
            }
            _ => return Err(rejection_error(action, &response)),
        }
        Ok(())
    }

    /// Deletes the resources that the run created. Failures become warnings.
    pub(crate) async fn tear_down(&mut self) {
        if self.created_queue {
            let path = format!("/v1/queues/{}", self.queue.as_str());
            self.delete("delete the queue", &path).await;
        }
        if let Some(username) = self.created_user.take() {
            // Deleting the user also revokes its session.
            self.delete("delete the user", &format!("/v1/users/{username}")).await;
        } else if self.created_session {
            self.delete("log out", "/v1/sessions/current").await;
        }
    }

    async fn delete(&mut self, action: &'static str, path: &str) {
        let result =
            call_with_retries(&mut self.connection, action, Method::DELETE, path, &Value::Null)
                .await;
        match result {
            // A 404 means that the resource is already deleted.
            Ok(response) if matches!(response.status, 204 | 404) => {}
            Ok(response) => self.warnings.push(rejection_error(action, &response).to_string()),
            Err(error) => self.warnings.push(error.to_string()),
        }
    }
}
