//! The sources of settings, and the errors that name them.

use super::SettingsError;
use super::keys::{DEFAULTS, ValueType, is_inside, is_section, known_keys, type_of};
use super::oidc::MAPPINGS_FIX;
use super::settings::Settings;
use super::values::{InvalidSetting, split_rejection};
use crate::data_dir::CONFIG_FILE;
use figment::error::Kind;
use figment::providers::{Format as _, Toml};
use figment::value::{Dict, Map, Value};
use figment::{Figment, Metadata, Profile, Provider};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The environment variable that contains the cluster secret. It is not a setting.
pub const SECRET_VARIABLE: &str = "TERTULIA_SECRET";

const VARIABLE_PREFIX: &str = "TERTULIA_";

impl Default for Settings {
    fn default() -> Self {
        extract(&Figment::from(Layer::defaults())).expect("the embedded defaults are valid")
    }
}

/// Settings from command-line flags, which override all other sources.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overrides {
    pub data_dir: Option<PathBuf>,
    pub secret_file: Option<PathBuf>,
    /// `cluster.name`
    pub cluster_name: Option<String>,
    /// `cluster.join`
    pub join: Option<String>,
    /// `http.listen`
    pub http_listen: Option<String>,
    /// `http.advertise`
    pub http_advertise: Option<String>,
    /// `auth.admin_username`
    pub admin_username: Option<String>,
    /// `auth.admin_password_file`
    pub admin_password_file: Option<PathBuf>,
    /// `log.format`
    pub log_format: Option<String>,
    /// `log.level`
    pub log_level: Option<String>,
}

impl Overrides {
    fn layers(&self) -> Vec<Layer> {
        let path = |p: &Option<PathBuf>| p.as_ref().map(|p| Value::from(p.display().to_string()));
        let text = |t: &Option<String>| t.clone().map(Value::from);
        let flags = [
            ("data_dir", path(&self.data_dir)),
            ("secret_file", path(&self.secret_file)),
            ("cluster.name", text(&self.cluster_name)),
            ("cluster.join", text(&self.join)),
            ("http.listen", text(&self.http_listen)),
            ("http.advertise", text(&self.http_advertise)),
            ("auth.admin_username", text(&self.admin_username)),
            ("auth.admin_password_file", path(&self.admin_password_file)),
            ("log.format", text(&self.log_format)),
            ("log.level", text(&self.log_level)),
        ];
        flags
            .into_iter()
            .filter_map(|(key, value)| Some((key, value?)))
            .map(|(key, value)| Layer::single("command-line flag".to_owned(), key, value))
            .collect()
    }
}

/// Returns the environment variable that sets `key`.
pub(super) fn variable_name(key: &str) -> String {
    format!("{VARIABLE_PREFIX}{}", key.to_ascii_uppercase().replace('.', "__"))
}

/// Settings from one source.
struct Layer {
    /// The name of the source, for error messages.
    origin: String,
    dict: Dict,
}

impl Layer {
    fn defaults() -> Self {
        Self::from_toml("default".to_owned(), DEFAULTS)
            .expect("the embedded defaults are valid TOML")
    }

    fn single(origin: String, key: &str, value: Value) -> Self {
        let dict = figment::util::nest(key, value).into_dict().unwrap_or_default();
        Self { origin, dict }
    }

    /// Parses a layer from TOML. Fails with the parser's error message.
    fn from_toml(origin: String, text: &str) -> Result<Self, String> {
        let mut profiles = Toml::string(text).data().map_err(|e| e.kind.to_string())?;
        Ok(Self { origin, dict: profiles.remove(&Profile::Default).unwrap_or_default() })
    }

    /// Rejects unknown keys before the merge, in which a later source could replace a misplaced
    /// value.
    fn check_keys(&self) -> Result<(), SettingsError> {
        let mut keys = Vec::new();
        collect_keys("", &self.dict, &mut keys);
        match keys.into_iter().find(|key| type_of(key).is_none()) {
            Some(key) => Err(SettingsError::UnknownKey { key, origin: self.origin.clone() }),
            None => Ok(()),
        }
    }
}

/// Collects the dotted keys in `dict`. An unknown table is listed by its own name, even if it is
/// empty.
fn collect_keys(prefix: &str, dict: &Dict, keys: &mut Vec<String>) {
    for (name, value) in dict {
        // A quoted name with a dot is not a path, so keep its quotes.
        let name = if name.contains('.') { format!("{name:?}") } else { name.clone() };
        let key = if prefix.is_empty() { name } else { format!("{prefix}.{name}") };
        match value {
            Value::Dict(_, inner) if is_section(&key) => {
                collect_keys(&key, inner, keys);
            }
            _ => keys.push(key),
        }
    }
}

impl Provider for Layer {
    fn metadata(&self) -> Metadata {
        Metadata::named(self.origin.clone())
    }

    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        Ok(Map::from([(Profile::Default, self.dict.clone())]))
    }
}

/// Merges all sources in increasing order of precedence: defaults, file, environment, flags.
pub(super) fn merge_layers(
    config_file: Option<&Path>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    overrides: &Overrides,
) -> Result<Figment, SettingsError> {
    let defaults = Layer::defaults();
    let mut upper_layers = read_env(environment)?;
    upper_layers.extend(overrides.layers());
    let merge_with = |file: Option<Layer>| {
        let base = Figment::from(&defaults);
        let base = file.into_iter().fold(base, |figment, layer| figment.merge(&layer));
        upper_layers.iter().fold(base, |figment, layer| figment.merge(layer))
    };

    // The default config file is in the data directory, so resolve `data_dir` from the other
    // sources first.
    let data_dir = merge_with(None).extract_inner::<PathBuf>("data_dir");
    let must_exist = config_file.is_some();
    let file = match (config_file, data_dir) {
        (Some(path), _) => read_file_layer(path, must_exist)?,
        (None, Ok(dir)) => {
            let file = read_file_layer(&dir.join(CONFIG_FILE), must_exist)?;
            if let Some(file) = &file {
                check_data_dir(file, &dir)?;
            }
            file
        }
        (None, Err(_)) => None,
    };
    Ok(merge_with(file))
}

/// Rejects a config file in the data directory that sets `data_dir` to a different directory.
fn check_data_dir(file: &Layer, dir: &Path) -> Result<(), SettingsError> {
    let Some(value) = file.dict.get("data_dir") else { return Ok(()) };
    if value.as_str().is_some_and(|value| Path::new(value) == dir) {
        return Ok(());
    }
    Err(SettingsError::Invalid {
        key: "data_dir".to_owned(),
        origin: file.origin.clone(),
        problem: "a config file inside the data directory cannot specify another data directory"
            .to_owned(),
        fix: "remove the line, and use TERTULIA_DATA_DIR or --data-dir instead".to_owned(),
    })
}

fn read_file_layer(path: &Path, must_exist: bool) -> Result<Option<Layer>, SettingsError> {
    let unreadable = |reason| SettingsError::Unreadable { file: path.to_owned(), reason };
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound && !must_exist => return Ok(None),
        Err(e) => return Err(unreadable(e.to_string())),
    };

    let layer = Layer::from_toml(path.display().to_string(), &text).map_err(unreadable)?;
    layer.check_keys()?;
    Ok(Some(layer))
}

fn read_env(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Vec<Layer>, SettingsError> {
    let mut env_layers = Vec::new();
    for (name, value) in environment {
        let Some(suffix) = name.to_str().and_then(|name| name.strip_prefix(VARIABLE_PREFIX)) else {
            continue;
        };
        // Treat an empty variable as unset, because container tools pass unset variables this way.
        if name == SECRET_VARIABLE || value.is_empty() {
            continue;
        }

        let origin = format!("environment variable {}", name.display());
        let key = suffix.to_ascii_lowercase().replace("__", ".");
        let Some(value_type) = type_of(&key) else {
            return Err(SettingsError::UnknownKey { key, origin });
        };
        let value = parse(value_type, &value.to_string_lossy());
        env_layers.push(Layer::single(origin, &key, value));
    }
    Ok(env_layers)
}

/// Parses a string as the given type. A value that does not parse stays a string, which `extract`
/// then rejects.
fn parse(value_type: ValueType, text: &str) -> Value {
    match value_type {
        ValueType::String => Value::from(text),
        ValueType::Number => text.parse::<u64>().map_or_else(|_| Value::from(text), Value::from),
        ValueType::Boolean => text.parse::<bool>().map_or_else(|_| Value::from(text), Value::from),
        ValueType::Tables => Layer::from_toml(String::new(), &format!("value = {text}"))
            .ok()
            .and_then(|mut layer| layer.dict.remove("value"))
            .unwrap_or_else(|| Value::from(text)),
        ValueType::List => {
            let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
            Value::from(items.map(Value::from).collect::<Vec<_>>())
        }
    }
}

/// Deserializes the settings, which checks each value by itself.
pub(super) fn extract(figment: &Figment) -> Result<Settings, SettingsError> {
    figment.extract().map_err(|error| describe(figment, &error))
}

fn describe(figment: &Figment, error: &figment::Error) -> SettingsError {
    let key = error.path.join(".");
    // An error in an element of a list belongs to the list's setting.
    let setting =
        known_keys().into_iter().find(|known| is_inside(&key, known)).unwrap_or(key.as_str());
    let origin = origin_of(figment, setting);

    // Our deserializers supply a fix. Any other error means that the value has the wrong type.
    let message = error.kind.to_string();
    let rejection = split_rejection(&message).filter(|_| matches!(error.kind, Kind::Message(_)));
    let (problem, fix) = rejection.unwrap_or((&message, wrong_type_fix(setting)));
    SettingsError::Invalid { key, origin, problem: problem.to_owned(), fix: fix.to_owned() }
}

fn wrong_type_fix(key: &str) -> &'static str {
    match type_of(key) {
        Some(ValueType::Number) => "use a non-negative integer",
        Some(ValueType::Boolean) => "use true or false",
        Some(ValueType::List) => "use a list of strings",
        Some(ValueType::Tables) => MAPPINGS_FIX,
        Some(ValueType::String) | None => "use a quoted string",
    }
}

pub(super) fn with_origin(figment: &Figment, error: InvalidSetting) -> SettingsError {
    let origin = origin_of(figment, error.key);
    let key = error.key.to_owned();
    let problem = error.problem;
    let fix = error.fix;
    SettingsError::Invalid { key, origin, problem, fix }
}

fn origin_of(figment: &Figment, key: &str) -> String {
    figment.find_metadata(key).map_or_else(|| "not set".to_owned(), |m| m.name.to_string())
}
