//! Adds the names of the requested objects to the `detail` of a problem, and removes tokens.
//!
//! Broker errors refer to an object only by its kind. Names come from the request, so a problem
//! cannot reveal an object that the caller may not see.

use super::codes;
use super::problem::{Problem, truncate};
use super::spec::routes::percent_decode;

/// The maximum length of a name in a problem.
const NAME_CHARS_MAX: usize = 200;
/// The prefixes of session tokens and API keys.
const TOKEN_PREFIXES: [&str; 2] = ["tts_", "ttk_"];
/// How many characters after such a prefix count as a secret. A token has 43.
const SECRET_CHARS_MIN: usize = 32;

impl Problem {
    /// Names the objects in the request's `path`, which matches `template`.
    #[must_use]
    pub(super) fn with_path_names(self, template: &str, path: &str) -> Self {
        let segments = template.split('/').zip(path.split('/'));
        let objects = segments.filter_map(|(parameter, segment)| {
            Some((object_kind(parameter)?, percent_decode(segment)?.into_owned()))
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
        let missing = objects.iter().enumerate().find_map(|(index, object)| {
            let remedy = self.detail.strip_prefix(object.0)?.strip_prefix(" not found")?;
            // Unlike other names, those of subscriptions and messages are not global.
            let parent = objects[..index].last().filter(|_| object.0 != "user");
            let parent = parent.map_or_else(String::new, |it| format!(" in {}", describe(it)));
            Some(format!("{} not found{parent}{remedy}", describe(object)))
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

/// Returns the kind of object that a path parameter identifies.
fn object_kind(parameter: &str) -> Option<&'static str> {
    match parameter {
        "{queue}" => Some("queue"),
        "{topic}" => Some("topic"),
        "{subscription}" => Some("subscription"),
        "{username}" => Some("user"),
        "{message_id}" => Some("message"),
        "{session_id}" => Some("session"),
        "{api_key_id}" => Some("API key"),
        _ => None,
    }
}

/// Redacts session tokens and API keys. Problems quote client input, in which a client may have
/// passed a token by mistake.
pub(super) fn redact_tokens(text: &str) -> String {
    let is_token_char = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let mut redacted = String::with_capacity(text.len());
    for part in text.split_inclusive(|c| !is_token_char(c)) {
        let word = part.trim_end_matches(|c| !is_token_char(c));
        let secret_at =
            TOKEN_PREFIXES.iter().filter_map(|it| Some(word.find(it)? + it.len())).min();
        match secret_at.filter(|at| word.len() - at >= SECRET_CHARS_MIN) {
            Some(at) => redacted.extend([&word[..at], "[redacted]", &part[word.len()..]]),
            None => redacted.push_str(part),
        }
    }
    redacted
}
