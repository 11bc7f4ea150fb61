//! Adds the names of the requested objects to the `detail` of a problem.
//!
//! Broker errors refer to an object only by its kind. Names come from the request, so a problem
//! cannot reveal an object that the caller may not see.

use super::codes;
use super::problem::{Problem, truncate};
use super::spec::routes::percent_decode;
use tertulia_base::ids::{ApiKeyId, SessionId};

/// The maximum length of a name in a problem.
const NAME_CHARS_MAX: usize = 200;

impl Problem {
    /// Names the objects in the request's `path`, which matches `template`.
    #[must_use]
    pub(super) fn with_path_names(self, template: &str, path: &str) -> Self {
        let segments = template.split('/').zip(path.split('/'));
        let objects = segments.filter_map(|(parameter, segment)| {
            let name = percent_decode(segment)?;
            Some((object_kind(parameter, &name)?, name.into_owned()))
        });
        self.with_names(&objects.collect::<Vec<_>>())
    }

    /// Names an object in the request body.
    #[must_use]
    pub(super) fn with_name(self, kind: &str, name: &str) -> Self {
        self.with_names(&[(kind, name.to_owned())])
    }

    /// Names the missing object in a not-found problem. Any other problem that concerns the objects
    /// gets their names as a prefix, as in "topic `news`, subscription `sports`: ...".
    fn with_names(mut self, objects: &[(&str, String)]) -> Self {
        if objects.is_empty() || !self.is_about_object() {
            return self;
        }
        let describe =
            |(kind, name): &(&str, String)| format!("{kind} `{}`", truncate(name, NAME_CHARS_MAX));
        let missing = objects.iter().find_map(|object| {
            let remedy = self.detail.strip_prefix(object.0)?.strip_prefix(" not found")?;
            Some(format!("{} not found{remedy}", describe(object)))
        });
        self.detail = missing.unwrap_or_else(|| {
            let names: Vec<String> = objects.iter().map(describe).collect();
            format!("{}: {}", names.join(", "), self.detail)
        });
        self
    }

    /// Returns false for problems with the request's format or credentials, or with the node.
    /// Validation errors name a field instead.
    fn is_about_object(&self) -> bool {
        let is = |code: codes::Code| self.code == code.id;
        match self.status {
            403 | 404 | 409 | 412 => !is(codes::REGISTRATION_CLOSED) && !is(codes::NOT_FOUND),
            422 => !is(codes::VALIDATION_FAILED),
            429 => !is(codes::RATE_LIMITED),
            _ => is(codes::NOT_ENOUGH_REPLICAS) || is(codes::OVERLOADED),
        }
    }
}

/// Returns the kind of object that a path parameter identifies, or `None` if its value must not
/// appear in a problem. A malformed session or API key id may be the secret, passed by mistake.
fn object_kind(parameter: &str, value: &str) -> Option<&'static str> {
    match parameter {
        "{queue}" => Some("queue"),
        "{topic}" => Some("topic"),
        "{subscription}" => Some("subscription"),
        "{username}" => Some("user"),
        "{message_id}" => Some("message"),
        "{session_id}" => SessionId::parse(value).map(|_| "session"),
        "{api_key_id}" => ApiKeyId::parse(value).map(|_| "API key"),
        _ => None,
    }
}
