//! The sources of settings, and the raw settings before validation.

use super::SettingsError;
use super::oidc::{MAPPINGS_FIX, RawOidc};
use super::settings::InvalidSetting;
use super::webhooks::RawWebhooks;
use figment::providers::{Format as _, Toml};
use figment::value::{Dict, Map, Value};
use figment::{Figment, Metadata, Profile, Provider};
use serde::Deserialize;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The contents of `config/default.toml`.
pub const DEFAULTS: &str = include_str!("../../../config/default.toml");

/// The environment variable that contains the cluster secret. It is not a setting.
pub const SECRET_VARIABLE: &str = "TERTULIA_SECRET";

const VARIABLE_PREFIX: &str = "TERTULIA_";

/// The type of a setting's value, used to parse it from a string.
#[derive(Clone, Copy)]
enum ValueType {
    String,
    Number,
    Boolean,
    List,
    /// A list of tables, which an environment variable gives in TOML syntax.
    Tables,
}

/// All settings and their types.
const KEYS: &[(&str, ValueType)] = &[
    ("data_dir", ValueType::String),
    ("secret_file", ValueType::String),
    ("cluster.name", ValueType::String),
    ("cluster.listen", ValueType::String),
    ("cluster.advertise", ValueType::String),
    ("cluster.seeds", ValueType::List),
    ("cluster.bootstrap_expect", ValueType::Number),
    ("cluster.join", ValueType::String),
    ("cluster.zone", ValueType::String),
    ("http.listen", ValueType::String),
    ("http.advertise", ValueType::String),
    ("http.max_body_bytes", ValueType::Number),
    ("http.idle_timeout_seconds", ValueType::Number),
    ("http.certificate_file", ValueType::String),
    ("http.key_file", ValueType::String),
    ("http.plain_from", ValueType::List),
    ("http.cors_origins", ValueType::List),
    ("http.trusted_proxies", ValueType::List),
    ("http.ca_permitted_names", ValueType::List),
    ("http.metrics_access", ValueType::String),
    ("auth.registration", ValueType::String),
    ("auth.admin_username", ValueType::String),
    ("auth.admin_password_file", ValueType::String),
    ("auth.default_quotas.messages", ValueType::Number),
    ("auth.default_quotas.bytes", ValueType::Number),
    ("auth.default_quotas.queues", ValueType::Number),
    ("auth.default_quotas.requests_per_second", ValueType::Number),
    ("auth.oidc.issuer", ValueType::String),
    ("auth.oidc.audience", ValueType::String),
    ("auth.oidc.jwks_url", ValueType::String),
    ("auth.oidc.jwks_file", ValueType::String),
    ("auth.oidc.ca_file", ValueType::String),
    ("auth.oidc.refresh_seconds", ValueType::Number),
    ("auth.oidc.username_claim", ValueType::String),
    ("auth.oidc.groups_claim", ValueType::String),
    ("auth.oidc.mappings", ValueType::Tables),
    ("webhooks.enabled", ValueType::Boolean),
    ("webhooks.allow", ValueType::List),
    ("webhooks.ca_file", ValueType::String),
    ("store.cache_bytes", ValueType::Number),
    ("store.index_cache_bytes", ValueType::Number),
    ("store.segment_bytes", ValueType::Number),
    ("store.reserve_bytes", ValueType::Number),
    ("store.scrub_interval_seconds", ValueType::Number),
    ("store.scrub_bytes_per_second", ValueType::Number),
    ("send_throttle.cpu_percent", ValueType::Number),
    ("shutdown.delay_seconds", ValueType::Number),
    ("shutdown.grace_seconds", ValueType::Number),
    ("log.format", ValueType::String),
    ("log.level", ValueType::String),
];

/// Returns the names of all settings.
pub fn known_keys() -> Vec<&'static str> {
    KEYS.iter().map(|(key, _)| *key).collect()
}

fn type_of(key: &str) -> Option<ValueType> {
    KEYS.iter().find(|(known, _)| *known == key).map(|(_, value_type)| *value_type)
}

macro_rules! raw {
    ($(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
        pub struct $name {
            $($(#[$field_doc])* pub $field: $type,)*
        }
    };
}

raw! {
    /// All settings before validation. `config/default.toml` documents each one.
    RawSettings {
        data_dir: PathBuf,
        secret_file: Option<PathBuf>,
        cluster: RawCluster,
        http: RawHttp,
        auth: RawAuth,
        webhooks: RawWebhooks,
        store: RawStore,
        send_throttle: RawSendThrottle,
        shutdown: RawShutdown,
        log: RawLog,
    }
}
raw! {
    /// The `cluster.*` settings before validation.
    RawCluster {
        name: String,
        listen: Option<String>,
        advertise: Option<String>,
        seeds: Option<Vec<String>>,
        bootstrap_expect: Option<u64>,
        join: Option<String>,
        zone: Option<String>,
    }
}
raw! {
    /// The `http.*` settings before validation.
    RawHttp {
        listen: String,
        advertise: Option<String>,
        max_body_bytes: u64,
        idle_timeout_seconds: u64,
        certificate_file: Option<PathBuf>,
        key_file: Option<PathBuf>,
        plain_from: Vec<String>,
        cors_origins: Vec<String>,
        trusted_proxies: Vec<String>,
        ca_permitted_names: Vec<String>,
        metrics_access: String,
    }
}
raw! {
    /// The `auth.*` settings before validation.
    RawAuth {
        registration: String,
        admin_username: Option<String>,
        admin_password_file: Option<PathBuf>,
        default_quotas: RawQuotas,
        oidc: RawOidc,
    }
}
raw! {
    /// The `auth.default_quotas.*` settings before validation.
    RawQuotas {
        messages: u64,
        bytes: u64,
        queues: u64,
        requests_per_second: u64,
    }
}
raw! {
    /// The `store.*` settings before validation.
    RawStore {
        cache_bytes: u64,
        index_cache_bytes: Option<u64>,
        segment_bytes: u64,
        reserve_bytes: u64,
        scrub_interval_seconds: u64,
        scrub_bytes_per_second: u64,
    }
}
raw! {
    /// The `send_throttle.*` settings before validation.
    RawSendThrottle {
        cpu_percent: u64,
    }
}
raw! {
    /// The `shutdown.*` settings before validation.
    RawShutdown {
        delay_seconds: Option<u64>,
        grace_seconds: u64,
    }
}
raw! {
    /// The `log.*` settings before validation.
    RawLog {
        format: String,
        level: String,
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
    /// `auth.registration`
    pub registration: Option<String>,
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
            ("auth.registration", text(&self.registration)),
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

/// Settings from one source.
struct Layer {
    /// The name of the source, for error messages.
    origin: String,
    dict: Dict,
}

impl Layer {
    fn single(origin: String, key: &str, value: Value) -> Self {
        let dict = figment::util::nest(key, value).into_dict().unwrap_or_default();
        Self { origin, dict }
    }

    /// Parses a layer from TOML. Fails with the parser's error message.
    fn from_toml(origin: String, text: &str) -> Result<Self, String> {
        let mut profiles = Toml::string(text).data().map_err(|e| e.kind.to_string())?;
        Ok(Self { origin, dict: profiles.remove(&Profile::Default).unwrap_or_default() })
    }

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
        let key = if prefix.is_empty() { name.clone() } else { format!("{prefix}.{name}") };
        match value {
            Value::Dict(_, inner) if KEYS.iter().any(|(k, _)| is_in_table(k, &key)) => {
                collect_keys(&key, inner, keys);
            }
            _ => keys.push(key),
        }
    }
}

fn is_in_table(key: &str, table: &str) -> bool {
    key.strip_prefix(table).is_some_and(|rest| rest.starts_with('.'))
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
    let defaults = Layer::from_toml("default".to_owned(), DEFAULTS)
        .expect("the embedded defaults are valid TOML");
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
    let file = match (config_file, data_dir) {
        (Some(path), _) => read_file_layer(path, true)?,
        (None, Ok(dir)) => {
            let file = read_file_layer(&dir.join("tertulia.toml"), false)?;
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

pub(super) fn extract(figment: &Figment) -> Result<RawSettings, SettingsError> {
    figment.extract().map_err(|error: figment::Error| {
        let key = error.path.join(".");
        // An error in an element of a list belongs to the list's setting.
        let setting =
            known_keys().into_iter().find(|known| is_in_table(&key, known)).unwrap_or(key.as_str());
        let fix = match type_of(setting) {
            Some(ValueType::Number) => "use a non-negative integer",
            Some(ValueType::Boolean) => "use true or false",
            Some(ValueType::List) => "use a list of strings",
            Some(ValueType::Tables) => MAPPINGS_FIX,
            Some(ValueType::String) | None => "use a quoted string",
        };

        let origin = origin_of(figment, setting);
        SettingsError::Invalid { key, origin, problem: error.kind.to_string(), fix: fix.to_owned() }
    })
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
