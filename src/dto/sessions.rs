//! Request and response types for sessions.

use super::scalars::{Secret, Time};
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use super::{non_null, page};
use poem_openapi::Object;
use serde::{Deserialize, Serialize};
use tertulia_base::ids::SessionId;
use tertulia_base::limits;
use tertulia_broker::NewSession;
use tertulia_protocol::record::Session;

/// The minimum lifetime of a session, in seconds.
const SESSION_SECONDS_MIN: i64 = 60;

/// Credentials and options for creating a session.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SessionRequest {
    /// The username.
    pub username: String,
    /// The user's password.
    pub password: Secret,
    /// The lifetime of the session, in seconds. Default: 43200 (12 hours).
    #[serde(default, deserialize_with = "non_null")]
    pub ttl_seconds: Option<i32>,
    /// Whether the session is valid only from the IP address that created it. Default: false.
    #[serde(default, deserialize_with = "non_null")]
    pub bind_ip: Option<bool>,
}

impl SessionRequest {
    /// Returns the requested session lifetime in seconds, or the default.
    pub fn ttl_or_default(&self) -> i32 {
        self.ttl_seconds.unwrap_or(limits::SESSION_SECONDS_DEFAULT)
    }
}

impl Validate for SessionRequest {
    const BOUNDS: &'static [Bound] = &[
        // Only the length is checked, so that a malformed username fails like an unknown one.
        bound("username", Constraint::Text(1, 128)),
        bound("password", Constraint::Text(1, 128)),
        bound(
            "ttl_seconds",
            Constraint::Number(SESSION_SECONDS_MIN, limits::SESSION_SECONDS_MAX as i64),
        ),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("username", Some(&self.username));
        violations.check_text::<Self>("password", Some(self.password.as_str()));
        violations.check_number::<Self>("ttl_seconds", self.ttl_seconds);
    }
}

/// A newly created session, including its token.
#[derive(Debug, Object, Serialize)]
pub struct SessionCreated {
    /// The token to send in the `Authorization: Bearer` header. It starts with `tts_` and is
    /// returned only once.
    pub token: Secret,
    /// The unique id of the session.
    pub session_id: String,
    /// The user that the session belongs to.
    pub username: String,
    /// The time at which the session expires.
    pub expires_at: Time,
}

impl From<NewSession> for SessionCreated {
    fn from(created: NewSession) -> Self {
        Self {
            token: Secret::new(created.token.as_str()),
            session_id: created.session.id.to_string(),
            username: created.user_name,
            expires_at: Time(created.session.expires_ms),
        }
    }
}

/// A session.
#[derive(Debug, Object, Serialize)]
pub struct SessionView {
    /// The unique id of the session.
    pub session_id: String,
    /// The user that the session belongs to.
    pub username: String,
    /// The time at which the session was created.
    pub created_at: Time,
    /// The time at which the session expires.
    pub expires_at: Time,
    /// The client address from which the session was created.
    pub address: String,
    /// Whether this is the session that authenticated the current request.
    pub current: bool,
}

impl SessionView {
    /// Builds the view of a session. `current` is the session that authenticated the request, if
    /// any.
    pub fn new(session: Session, current: Option<SessionId>) -> Self {
        Self {
            session_id: session.id.to_string(),
            current: current == Some(session.id),
            username: session.user_name,
            created_at: Time(session.created_ms),
            expires_at: Time(session.expires_ms),
            address: session.address,
        }
    }
}

page!(
    /// A page of sessions.
    SessionPage of SessionView
);
