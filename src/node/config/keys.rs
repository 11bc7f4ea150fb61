//! The names of the settings and the types of their values, as `config/default.toml` shows them.

use std::sync::LazyLock;

/// The contents of `config/default.toml`.
pub const DEFAULTS: &str = include_str!("../../../config/default.toml");

/// The TOML type of a setting, which determines how its environment variable is parsed.
#[derive(Clone, Copy)]
pub(super) enum ValueType {
    String,
    Number,
    Boolean,
    List,
    /// A list of tables, which an environment variable gives in TOML syntax.
    Tables,
}

impl ValueType {
    fn of(literal: &str) -> Self {
        match literal.as_bytes() {
            [b'[', b'{', ..] => Self::Tables,
            [b'[', ..] => Self::List,
            [b'0'..=b'9', ..] => Self::Number,
            b"true" | b"false" => Self::Boolean,
            _ => Self::String,
        }
    }
}

static DOCUMENTED: LazyLock<Vec<(String, ValueType)>> = LazyLock::new(documented_settings);

/// Lists the settings in [`DEFAULTS`]. Each has a line `name = value`, which is commented out if
/// the value is only an example.
fn documented_settings() -> Vec<(String, ValueType)> {
    let mut settings = Vec::new();
    let mut prefix = String::new();
    for line in DEFAULTS.lines() {
        if let Some(section) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            prefix = format!("{section}.");
        } else if let Some((name, literal)) = line.trim_start_matches("# ").split_once(" = ")
            && !name.contains(' ')
        {
            settings.push((format!("{prefix}{name}"), ValueType::of(literal)));
        }
    }
    settings
}

/// Returns the names of all settings.
pub fn known_keys() -> Vec<&'static str> {
    DOCUMENTED.iter().map(|(key, _)| key.as_str()).collect()
}

pub(super) fn type_of(key: &str) -> Option<ValueType> {
    DOCUMENTED.iter().find(|(known, _)| known == key).map(|(_, value_type)| *value_type)
}

/// Returns whether `key` is a table of settings, such as `http` or `auth.oidc`.
pub(super) fn is_section(key: &str) -> bool {
    DOCUMENTED.iter().any(|(known, _)| is_inside(known, key))
}

pub(super) fn is_inside(key: &str, parent: &str) -> bool {
    key.strip_prefix(parent).is_some_and(|rest| rest.starts_with('.'))
}
