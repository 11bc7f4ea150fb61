//! The audit log: one line for each login attempt and each change to users, permissions, resources
//! or the layout.
//!
//! All lines have the target `audit` and the same fields, so they are easy to route and to parse.
//! They never contain secrets, hashes or messages.

use super::{BrokerError, Caller, RequestOrigin};
use tertulia_base::names::UserName;

/// The outcome of a successful operation.
pub(super) const OK: &str = "ok";

/// Logged in place of an invalid username, which may be a password typed into the wrong field.
pub(super) const INVALID_NAME: &str = "(invalid)";

/// One line of the audit log.
pub(super) struct AuditEntry<'a> {
    pub(super) event: &'static str,
    /// The acting user, or the username that a failed attempt claimed.
    pub(super) actor: &'a str,
    /// The kind and the name of the object.
    pub(super) object: (&'static str, &'a str),
    /// `OK`, or the reason for the rejection.
    pub(super) outcome: &'static str,
    /// Additional information. May be empty.
    pub(super) detail: &'a str,
}

impl AuditEntry<'_> {
    /// Writes the entry to the audit log.
    pub(super) fn log(&self, origin: &RequestOrigin) {
        let Self { event, actor, object: (kind, name), outcome, detail } = *self;
        let (address, request_id) = (origin.address.to_canonical(), &*origin.request_id);
        tracing::info!(
            target: "audit", event, actor, object = format_args!("{kind}/{name}"), outcome, detail,
            %address, request_id,
        );
    }
}

impl Caller {
    /// Writes an audit entry for a successful operation by this caller.
    pub(super) fn audit(&self, event: &'static str, object: (&'static str, &str), detail: &str) {
        let actor = self.name.as_str();
        AuditEntry { event, actor, object, outcome: OK, detail }.log(&self.origin);
    }
}

/// Logs a rejected registration, login or password change.
pub(super) fn log_rejection(
    event: &'static str,
    name: &str,
    error: &BrokerError,
    origin: &RequestOrigin,
) {
    let name = UserName::parse(name).map_or(INVALID_NAME.to_owned(), |it| it.to_string());
    let (actor, object) = (name.as_str(), ("user", name.as_str()));
    AuditEntry { event, actor, object, outcome: outcome_code(error), detail: "" }.log(origin);
}

/// Returns a short code for the error, for use in the audit log and metrics.
pub(super) fn outcome_code(error: &BrokerError) -> &'static str {
    match error {
        BrokerError::BadCredentials => "bad_credentials",
        BrokerError::RateLimited { .. } => "rate_limited",
        BrokerError::RegistrationClosed => "closed",
        BrokerError::AlreadyExists { .. } => "already_exists",
        BrokerError::Invalid(_) => "invalid",
        BrokerError::Unauthenticated => "unauthenticated",
        BrokerError::Forbidden { .. }
        | BrokerError::LastAdmin
        | BrokerError::OutOfScope { .. }
        | BrokerError::NameOutOfScope { .. }
        | BrokerError::NotOwner { .. } => "forbidden",
        BrokerError::NotEnoughReplicas { .. } => "unknown",
        _ => "overloaded",
    }
}
