//! The audit log: a line for each login attempt and each change of users, rights, objects or the layout.
//!
//! All lines have the target `audit` and the same fields, so that a filter sends them elsewhere and
//! a machine reads them. None holds a secret, a hash or a message.

use super::{Caller, Refusal, RequestOrigin};
use tertulia_base::names::UserName;

/// Done as asked.
pub(super) const OK: &str = "ok";

/// Logged in place of an invalid user name, which may be a password in the wrong field.
pub(super) const NO_NAME: &str = "(no name)";

/// One line of the audit log.
pub(super) struct Act<'a> {
    /// What was done.
    pub(super) event: &'static str,
    /// The user that did it, or the name that a failed attempt claimed.
    pub(super) actor: &'a str,
    /// The kind and the name of the object.
    pub(super) object: (&'static str, &'a str),
    /// `OK`, or the reason of a refusal.
    pub(super) outcome: &'static str,
    /// What else there is to know; may be empty.
    pub(super) detail: &'a str,
}

impl Act<'_> {
    /// Writes the line.
    pub(super) fn note(&self, origin: &RequestOrigin) {
        let Self { event, actor, object: (kind, name), outcome, detail } = *self;
        let (address, request_id) = (origin.address.to_canonical(), &*origin.request_id);
        tracing::info!(
            target: "audit", event, actor, object = format_args!("{kind}/{name}"), outcome, detail,
            %address, request_id,
        );
    }
}

impl Caller {
    /// Notes what this caller has done.
    pub(super) fn note(&self, event: &'static str, object: (&'static str, &str), detail: &str) {
        let actor = self.name.as_str();
        Act { event, actor, object, outcome: OK, detail }.note(&self.origin);
    }
}

/// Logs a refused attempt to register, to log in or to change a password.
pub(super) fn note_refused(
    event: &'static str,
    name: &str,
    refusal: &Refusal,
    origin: &RequestOrigin,
) {
    let name = UserName::parse(name).map_or(NO_NAME.to_owned(), |it| it.to_string());
    let (actor, object) = (name.as_str(), ("user", name.as_str()));
    Act { event, actor, object, outcome: outcome(refusal), detail: "" }.note(origin);
}

/// A refusal as a short code, for the audit log and metrics.
pub(super) fn outcome(refusal: &Refusal) -> &'static str {
    match refusal {
        Refusal::BadCredentials => "bad_credentials",
        Refusal::RateLimited { .. } => "rate_limited",
        Refusal::RegistrationClosed => "closed",
        Refusal::NameTaken { .. } => "name_taken",
        Refusal::Invalid(_) => "invalid",
        Refusal::Unauthenticated => "unauthenticated",
        Refusal::Forbidden { .. } | Refusal::OutOfScope { .. } | Refusal::NotOwner { .. } => {
            "forbidden"
        }
        Refusal::NotEnoughReplicas { .. } => "unknown",
        _ => "overloaded",
    }
}
