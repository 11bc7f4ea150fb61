//! Validated settings, as used by the rest of the node.

use super::cluster::{self, ClusterSettings};
use super::oidc::{self, OidcSettings};
use super::sources::{RawAuth, RawHttp, RawLog, RawQuotas, RawSettings};
use super::store::{check_index_cache, check_scrub, check_store};
use super::webhooks::{self, WebhookSettings};
use ipnet::IpNet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use tertulia_api::MetricsAccess;
use tertulia_base::format::FormatLevel;
use tertulia_base::limits;
use tertulia_base::names::UserName;
use tertulia_broker::RegistrationPolicy;
use tertulia_protocol::record::Quotas;
use tertulia_replication::repair::ScrubSettings;
use tertulia_security::{CertificateNames, is_host_name};
use tertulia_store::StoreSettings;

/// All settings of a node. `config/default.toml` documents each one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// `data_dir`: the directory that holds all of this node's data.
    pub data_dir: PathBuf,
    /// `secret_file`: the file that contains the cluster secret.
    pub secret_file: Option<PathBuf>,
    pub cluster: ClusterSettings,
    pub http: HttpSettings,
    pub auth: AuthSettings,
    /// `None` if webhooks are disabled.
    pub webhooks: Option<WebhookSettings>,
    pub store: StoreSettings,
    /// `store.index_cache_bytes`, which by default follows `store.cache_bytes` and the memory limit.
    pub index_cache_bytes: Option<usize>,
    /// The `store.scrub_*` settings.
    pub scrub: ScrubSettings,
    /// `send_throttle.cpu_percent`: from 0 to 100, of which 100 disables throttling.
    pub send_throttle_cpu_percent: u64,
    pub shutdown: ShutdownSettings,
    pub log: LogSettings,
}

/// The `http.*` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpSettings {
    /// `http.listen`: the listen address for clients.
    pub listen: SocketAddr,
    /// `http.advertise`: the address advertised to clients. Always set if `listen` is a wildcard
    /// address.
    pub advertise: Option<HostPort>,
    /// `http.max_body_bytes`: the maximum request body size, from 1 KiB to 28 MiB.
    pub max_body_bytes: usize,
    /// `http.idle_timeout_seconds`: how long a connection may be idle between requests, from 1
    /// second to 1 hour.
    pub idle_timeout: Duration,
    /// `http.certificate_file` and `http.key_file`: the operator's own certificate.
    pub certificate: Option<CertificateFiles>,
    /// `http.plain_from`: the TCP peers that may use plain HTTP instead of HTTPS.
    pub plain_from: Vec<IpNet>,
    /// `http.cors_origins`: web origins that may call this node.
    pub cors_origins: Vec<String>,
    /// `http.trusted_proxies`: proxies that are trusted to report the client's address.
    pub trusted_proxies: Vec<IpNet>,
    /// `http.ca_permitted_names`: the hosts for which the cluster CA may issue certificates.
    pub ca_permitted_names: CertificateNames,
    /// `http.metrics_access`: which clients may read the metrics without credentials.
    pub metrics_access: MetricsAccess,
}

impl HttpSettings {
    /// Returns whether the listener accepts only local connections.
    pub fn is_loopback(&self) -> bool {
        self.listen.ip().is_loopback()
    }

    /// Returns a warning that names the networks in `http.plain_from`, if there are any.
    pub fn plain_http_warning(&self) -> Option<String> {
        let networks: Vec<String> = self.plain_from.iter().map(ToString::to_string).collect();
        let networks = networks.join(", ");
        (!networks.is_empty()).then(|| {
            format!("http.plain_from lets {networks} send credentials and messages unencrypted")
        })
    }
}

/// An advertised host and port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// A host name, or an IP address without brackets.
    pub host: String,
    /// Never 0.
    pub port: u16,
}

impl HostPort {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        let port = port.parse().ok().filter(|port| *port != 0)?;
        let bracketed = host.strip_prefix('[').and_then(|h| h.strip_suffix(']'));
        let is_connectable = match bracketed {
            Some(host) => host.parse::<Ipv6Addr>().is_ok_and(|ip| !ip.is_unspecified()),
            None => match host.parse::<Ipv4Addr>() {
                Ok(ip) => !ip.is_unspecified(),
                Err(_) => is_host_name(host),
            },
        };
        is_connectable.then(|| Self { host: bracketed.unwrap_or(host).to_owned(), port })
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            return write!(f, "[{}]:{}", self.host, self.port);
        }
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// The operator's own certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFiles {
    /// `http.certificate_file`: the PEM certificate chain.
    pub certificate_file: PathBuf,
    /// `http.key_file`: the PEM private key.
    pub key_file: PathBuf,
}

/// The `auth.*` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthSettings {
    /// `auth.registration`: who may register.
    pub registration: RegistrationPolicy,
    /// `auth.admin_username` and `auth.admin_password_file`: the first administrator.
    pub first_admin: Option<FirstAdmin>,
    /// `auth.default_quotas.*`: the quotas of new users.
    pub default_quotas: Quotas,
    /// `auth.oidc.*`: the identity provider whose tokens are accepted.
    pub oidc: Option<OidcSettings>,
}

/// The administrator account that is created on first startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FirstAdmin {
    /// `auth.admin_username`
    pub username: UserName,
    /// `auth.admin_password_file`
    pub password_file: PathBuf,
}

/// The `shutdown.*` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShutdownSettings {
    /// `shutdown.delay_seconds`: how long the node keeps serving after SIGTERM while reporting not
    /// ready, at most 1 hour. If `None`, the delay is `limits::SHUTDOWN_DELAY`, or zero for a
    /// single node.
    pub delay: Option<Duration>,
    /// `shutdown.grace_seconds`: how long in-flight requests get to finish, at most 1 hour.
    pub grace: Duration,
}

/// The `log.*` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSettings {
    /// `log.format`
    pub format: LogFormat,
    /// `log.level`: a level, or per-module directives in `tracing_subscriber::EnvFilter` syntax.
    pub level: String,
}

/// The output format of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("./tertulia-data"),
            secret_file: None,
            cluster: ClusterSettings::default(),
            http: HttpSettings {
                listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 7420)),
                advertise: None,
                max_body_bytes: limits::BODY_BYTES_MAX,
                idle_timeout: limits::IDLE_TIMEOUT,
                certificate: None,
                plain_from: Vec::new(),
                cors_origins: Vec::new(),
                trusted_proxies: Vec::new(),
                ca_permitted_names: CertificateNames::default(),
                metrics_access: MetricsAccess::Local,
            },
            auth: AuthSettings {
                registration: RegistrationPolicy::Auto,
                first_admin: None,
                default_quotas: Quotas::default(),
                oidc: None,
            },
            webhooks: None,
            store: StoreSettings {
                format_level_max: FormatLevel::supported(),
                cache_bytes: limits::CACHE_BYTES,
                segment_bytes: limits::SEGMENT_BYTES,
                reserve_bytes: limits::DISK_RESERVE_BYTES,
            },
            index_cache_bytes: None,
            scrub: ScrubSettings::default(),
            send_throttle_cpu_percent: 70,
            shutdown: ShutdownSettings { delay: None, grace: Duration::from_secs(10) },
            log: LogSettings { format: LogFormat::Text, level: "info".to_owned() },
        }
    }
}

/// A validation error for one setting.
pub(super) struct InvalidSetting {
    pub(super) key: &'static str,
    pub(super) problem: String,
    pub(super) fix: String,
}

pub(super) fn invalid<T>(
    key: &'static str,
    problem: impl Into<String>,
    fix: impl Into<String>,
) -> Result<T, InvalidSetting> {
    Err(InvalidSetting { key, problem: problem.into(), fix: fix.into() })
}

impl Settings {
    /// Returns whether the first administrator can register from this machine without the setup
    /// token.
    pub fn allows_local_admin(&self) -> bool {
        let address = self.http.listen.ip();
        self.http.is_loopback()
            && self.auth.registration != RegistrationPolicy::Closed
            && !self.http.trusted_proxies.iter().any(|net| net.contains(&address))
    }

    pub(super) fn check(raw: &RawSettings) -> Result<Self, InvalidSetting> {
        if raw.data_dir.as_os_str().is_empty() {
            return invalid("data_dir", "the path is empty", "specify a directory");
        }

        let duration = |key, seconds| check_range(key, seconds, 0, 3_600).map(Duration::from_secs);
        let delay = raw
            .shutdown
            .delay_seconds
            .map(|seconds| duration("shutdown.delay_seconds", seconds))
            .transpose()?;
        let grace = duration("shutdown.grace_seconds", raw.shutdown.grace_seconds)?;
        let http = check_http(&raw.http)?;

        Ok(Self {
            data_dir: raw.data_dir.clone(),
            secret_file: raw.secret_file.clone(),
            cluster: cluster::check(&raw.cluster, &http)?,
            http,
            auth: check_auth(&raw.auth)?,
            webhooks: webhooks::check(&raw.webhooks)?,
            store: check_store(&raw.store)?,
            index_cache_bytes: check_index_cache(&raw.store)?,
            scrub: check_scrub(&raw.store)?,
            send_throttle_cpu_percent: check_range(
                "send_throttle.cpu_percent",
                raw.send_throttle.cpu_percent,
                0,
                100,
            )?,
            shutdown: ShutdownSettings { delay, grace },
            log: check_log(&raw.log)?,
        })
    }
}

pub(super) fn check_range(
    key: &'static str,
    value: u64,
    min: u64,
    max: u64,
) -> Result<u64, InvalidSetting> {
    if (min..=max).contains(&value) {
        return Ok(value);
    }
    invalid(key, format!("{value} is out of range"), format!("use a value from {min} to {max}"))
}

pub(super) fn check_byte_range(
    key: &'static str,
    value: u64,
    min: u64,
    max: usize,
) -> Result<usize, InvalidSetting> {
    let bytes = check_range(key, value, min, u64::try_from(max).unwrap_or(u64::MAX))?;
    Ok(usize::try_from(bytes).unwrap_or(max))
}

fn check_http(raw: &RawHttp) -> Result<HttpSettings, InvalidSetting> {
    let Ok(listen) = raw.listen.parse::<SocketAddr>() else {
        let problem = format!("`{}` is not an IP address and port", raw.listen);
        return invalid(
            "http.listen",
            problem,
            "use an address such as 127.0.0.1:7420 or [::1]:7420",
        );
    };

    let text = raw.advertise.as_deref();
    let advertise = check_advertise("http.advertise", text, listen.ip(), "clients")?;
    let certificate = check_certificate_files(raw)?;
    for origin in &raw.cors_origins {
        check_origin(origin)?;
    }

    let max = limits::BODY_BYTES_HARD_MAX;
    Ok(HttpSettings {
        listen,
        advertise,
        max_body_bytes: check_byte_range("http.max_body_bytes", raw.max_body_bytes, 1 << 10, max)?,
        idle_timeout: Duration::from_secs(check_range(
            "http.idle_timeout_seconds",
            raw.idle_timeout_seconds,
            1,
            3_600,
        )?),
        certificate,
        plain_from: parse_networks("http.plain_from", &raw.plain_from)?,
        cors_origins: raw.cors_origins.clone(),
        trusted_proxies: parse_networks("http.trusted_proxies", &raw.trusted_proxies)?,
        ca_permitted_names: check_permitted_names(&raw.ca_permitted_names)?,
        metrics_access: check_metrics_access(&raw.metrics_access)?,
    })
}

fn check_certificate_files(raw: &RawHttp) -> Result<Option<CertificateFiles>, InvalidSetting> {
    match (&raw.certificate_file, &raw.key_file) {
        (None, None) => Ok(None),
        (Some(certificate), Some(key)) => Ok(Some(CertificateFiles {
            certificate_file: certificate.clone(),
            key_file: key.clone(),
        })),
        (Some(_), None) => {
            invalid("http.key_file", "required when http.certificate_file is set", "set both")
        }
        (None, Some(_)) => {
            invalid("http.certificate_file", "required when http.key_file is set", "set both")
        }
    }
}

fn check_permitted_names(texts: &[String]) -> Result<CertificateNames, InvalidSetting> {
    CertificateNames::parse(texts.iter().map(String::as_str)).or_else(|text| {
        let problem = format!("`{text}` is not a DNS name, IP address or network");
        let fix = "use entries such as example.com (which includes its subdomains) or 10.0.0.0/24";
        invalid("http.ca_permitted_names", problem, fix)
    })
}

fn check_metrics_access(text: &str) -> Result<MetricsAccess, InvalidSetting> {
    match text {
        "all" => Ok(MetricsAccess::All),
        "local" => Ok(MetricsAccess::Local),
        "authenticated" => Ok(MetricsAccess::Authenticated),
        other => invalid(
            "http.metrics_access",
            format!("unknown value `{other}`"),
            "use all, local or authenticated",
        ),
    }
}

/// Validates the advertise setting `key`. `audience` names who connects to the address, for error
/// messages.
pub(super) fn check_advertise(
    key: &'static str,
    text: Option<&str>,
    listen: IpAddr,
    audience: &str,
) -> Result<Option<HostPort>, InvalidSetting> {
    match text {
        None if listen.is_unspecified() => {
            let listen_key = key.replace("advertise", "listen");
            let problem =
                format!("{listen_key} is a wildcard address, which {audience} cannot connect to");
            invalid(
                key,
                problem,
                format!("set it to the host and port that {audience} use, such as broker1:7420"),
            )
        }
        None => Ok(None),
        Some(text) => match HostPort::parse(text) {
            Some(advertise) => Ok(Some(advertise)),
            None => {
                let problem =
                    format!("`{text}` is not a host and port that {audience} can connect to");
                invalid(key, problem, "use an address such as broker1.example.com:7420")
            }
        },
    }
}

/// Validates a CORS origin. Origins are compared verbatim with what browsers send, so they cannot
/// have a path or a trailing slash.
fn check_origin(origin: &str) -> Result<(), InvalidSetting> {
    let host = origin.strip_prefix("https://").or_else(|| origin.strip_prefix("http://"));
    let is_host_byte =
        |b: u8| b.is_ascii_graphic() && !matches!(b, b'/' | b'?' | b'#' | b'@' | b'*');
    if host.is_some_and(|host| !host.is_empty() && host.bytes().all(is_host_byte)) {
        return Ok(());
    }

    let problem = format!("`{origin}` is not a valid origin");
    invalid(
        "http.cors_origins",
        problem,
        "use origins such as https://app.example.com, without a path",
    )
}

/// Parses an IP address or a CIDR network.
pub(super) fn parse_networks(
    key: &'static str,
    texts: &[String],
) -> Result<Vec<IpNet>, InvalidSetting> {
    let parse = |text: &String| {
        let net = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        net.or_else(|_| {
            let problem = format!("`{text}` is neither an IP address nor a network");
            invalid(key, problem, "use entries such as 10.0.0.5 or 10.0.0.0/24")
        })
    };
    texts.iter().map(parse).collect()
}

fn check_auth(raw: &RawAuth) -> Result<AuthSettings, InvalidSetting> {
    let registration = match raw.registration.as_str() {
        "auto" => RegistrationPolicy::Auto,
        "open" => RegistrationPolicy::Open,
        "closed" => RegistrationPolicy::Closed,
        other => {
            let problem = format!("unknown value `{other}`");
            return invalid("auth.registration", problem, "use auto, open or closed");
        }
    };

    let first_admin = check_first_admin(raw)?;
    let default_quotas = check_default_quotas(&raw.default_quotas)?;
    Ok(AuthSettings { registration, first_admin, default_quotas, oidc: oidc::check(&raw.oidc)? })
}

fn check_first_admin(raw: &RawAuth) -> Result<Option<FirstAdmin>, InvalidSetting> {
    match (&raw.admin_username, &raw.admin_password_file) {
        (None, None) => Ok(None),
        (Some(name), Some(file)) => {
            let username = UserName::parse(name).or_else(|e| {
                invalid("auth.admin_username", e.to_string(), "choose another name")
            })?;
            Ok(Some(FirstAdmin { username, password_file: file.clone() }))
        }
        (Some(_), None) => {
            let problem = "required when auth.admin_username is set";
            invalid("auth.admin_password_file", problem, "set both")
        }
        (None, Some(_)) => {
            let problem = "required when auth.admin_password_file is set";
            invalid("auth.admin_username", problem, "set both")
        }
    }
}

fn check_default_quotas(raw: &RawQuotas) -> Result<Quotas, InvalidSetting> {
    let check = |key, value| check_range(key, value, 0, limits::QUOTA_MAX.unsigned_abs());
    Ok(Quotas {
        messages: check("auth.default_quotas.messages", raw.messages)?,
        bytes: check("auth.default_quotas.bytes", raw.bytes)?,
        queues: check("auth.default_quotas.queues", raw.queues)?,
        requests_per_second: check(
            "auth.default_quotas.requests_per_second",
            raw.requests_per_second,
        )?,
    })
}

fn check_log(raw: &RawLog) -> Result<LogSettings, InvalidSetting> {
    let format = match raw.format.as_str() {
        "text" => LogFormat::Text,
        "json" => LogFormat::Json,
        other => {
            let problem = format!("unknown value `{other}`");
            return invalid("log.format", problem, "use text or json");
        }
    };

    // `EnvFilter` treats a bare word as a module name and would accept a misspelled level, so check
    // each directive first.
    let is_valid = |d: &str| d.contains('=') || d.parse::<tracing::Level>().is_ok() || d == "off";
    let has_valid_directives = raw.level.split(',').all(|d| is_valid(d.trim()));
    if !has_valid_directives || tracing_subscriber::EnvFilter::try_new(&raw.level).is_err() {
        let problem = format!("`{}` is not a valid log level", raw.level);
        let fix =
            "use error, warn, info, debug or trace, or directives such as info,tertulia_api=debug";
        return invalid("log.level", problem, fix);
    }
    Ok(LogSettings { format, level: raw.level.clone() })
}
