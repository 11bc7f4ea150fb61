#![allow(clippy::unwrap_used)]

use super::*;
use figment::Figment;
use figment::error::Kind;
use figment::providers::{Format as _, Toml};
use std::time::Duration;
use tertulia_base::limits;
use tertulia_replication::repair::ScrubSettings;

/// Loads the settings from a temporary data directory whose `tertulia.toml` contains `file`.
fn load_with(
    file: &str,
    variables: &[(&str, &str)],
    overrides: Overrides,
) -> Result<Settings, SettingsError> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("tertulia.toml"), file).unwrap();
    let overrides = Overrides { data_dir: Some(dir.path().to_owned()), ..overrides };
    load(None, environment(variables), &overrides)
}

fn environment(variables: &[(&str, &str)]) -> Vec<(OsString, OsString)> {
    variables.iter().map(|(name, value)| (name.into(), value.into())).collect()
}

fn load_error(file: &str, variables: &[(&str, &str)]) -> String {
    load_with(file, variables, Overrides::default()).unwrap_err().to_string()
}

#[test]
fn defaults_match_those_that_other_crates_assume() {
    let settings = Settings::default();
    assert!(settings.check().is_ok());
    assert!(settings.auth.oidc.is_none() && !settings.webhooks.enabled);

    assert_eq!(settings.http.max_body_bytes, limits::BODY_BYTES_MAX);
    assert_eq!(settings.http.idle_timeout, limits::IDLE_TIMEOUT);
    assert_eq!(settings.store.cache_bytes, limits::CACHE_BYTES);
    assert_eq!(settings.store.segment_bytes, limits::SEGMENT_BYTES);
    assert_eq!(settings.store.reserve_bytes, limits::DISK_RESERVE_BYTES);
    assert_eq!(settings.store.scrub(), ScrubSettings::default());
}

#[test]
fn embedded_file_lists_every_field() {
    let known = known_keys();
    let mut prefixes: Vec<&str> =
        known.iter().map(|key| key.trim_end_matches(|c| c != '.')).collect();
    prefixes.dedup();
    // `Quotas` is a stored type that ignores unknown fields, and all of its fields are required.
    prefixes.retain(|prefix| *prefix != "auth.default_quotas.");

    for prefix in prefixes {
        // The error for an unknown field lists the fields of the struct.
        let unknown = Toml::string(&format!("{prefix}unknown = 1"));
        let figment = Figment::from(Toml::string(DEFAULTS)).merge(unknown);
        let Kind::UnknownField(_, fields) = figment.extract::<Settings>().unwrap_err().kind else {
            panic!("`{prefix}unknown` is not reported as an unknown field");
        };

        for field in fields {
            let key = format!("{prefix}{field}");
            assert!(
                known.contains(&key.as_str()) || keys::is_section(&key),
                "{key} is not in config/default.toml"
            );
        }
    }
}

#[test]
fn embedded_file_documents_every_setting() {
    for key in known_keys() {
        let (table, name) = key.rsplit_once('.').unwrap_or(("", key));
        let mut current_table = String::new();
        let mut previous_line = "";
        let mut is_documented = false;
        for line in DEFAULTS.lines() {
            if let Some(header) = line.strip_prefix('[').and_then(|l| l.strip_suffix(']')) {
                current_table = header.to_owned();
            }
            let setting = line.strip_prefix("# ").unwrap_or(line);
            if current_table == table && setting.starts_with(&format!("{name} = ")) {
                assert!(previous_line.starts_with("# "), "{key} has no comment above it");
                is_documented = true;
            }
            previous_line = line;
        }
        assert!(is_documented, "{key} is not in config/default.toml");
    }
}

#[test]
fn embedded_file_examples_are_valid() {
    let uncommented = DEFAULTS.lines().map(|line| match line.strip_prefix("# ") {
        Some(rest)
            if known_keys()
                .iter()
                .any(|k| rest.starts_with(&format!("{} = ", k.rsplit('.').next().unwrap()))) =>
        {
            rest
        }
        _ => line,
    });
    // This setting is an alternative to `jwks_url`.
    let uncommented = uncommented.filter(|line| !line.starts_with("jwks_file = "));
    let text = uncommented.collect::<Vec<_>>().join("\n");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("all.toml");
    std::fs::write(&file, text).unwrap();
    let settings = load(Some(&file), [], &Overrides::default()).unwrap();
    assert_eq!(settings.http.advertise.as_ref().unwrap().to_string(), "broker1.example.com:7420");
    assert!(settings.http.certificate().is_some() && settings.auth.admin_username.is_some());
    assert!(settings.secret_file.is_some());
}

#[test]
fn invalid_oidc_settings_are_named() {
    let valid = [
        ("TERTULIA_AUTH__OIDC__ISSUER", "https://id.example.com"),
        ("TERTULIA_AUTH__OIDC__AUDIENCE", "tertulia"),
        ("TERTULIA_AUTH__OIDC__MAPPINGS", "[{ group = 'ops', role = 'admin' }]"),
    ];
    let oidc = load_with("", &valid, Overrides::default()).unwrap().auth.oidc.unwrap();
    assert_eq!(oidc.mappings, [("ops".to_owned(), MappedAccess::Admin)]);
    for (key, value) in [
        ("issuer", ""),
        ("issuer", "http://id.example.com"),
        ("issuer", "http://localhost.example.com"),
        ("audience", ""),
        ("jwks_url", "https://user:hunter2@id.example.com/keys"),
        ("refresh_seconds", "0"),
        ("mappings", ""),
        ("mappings", "ops=admin"),
        ("mappings", "[{ group = 'a', role = 'root' }]"),
        ("mappings", "[{ group = 'a', role = 'admin', patern = 'a.*' }]"),
        ("mappings", "[{ group = 'a', role = 'admin', pattern = 'a.*' }]"),
        ("mappings", "[{ group = 'a', pattern = 'a.*', permissions = ['send'] }]"),
        ("mappings", "[{ group = 'a', owner = 'b', pattern = '*.a', permissions = ['send'] }]"),
        ("mappings", "[{ group = 'a', owner = 'b', pattern = '*', permissions = ['read'] }]"),
        ("mappings", "[{ group = 'a', owner = 'oidc.b', pattern = '*', permissions = ['send'] }]"),
    ] {
        let name = format!("TERTULIA_AUTH__OIDC__{}", key.to_uppercase());
        let mut variables: Vec<(&str, &str)> = valid.to_vec();
        variables.retain(|it| it.0 != name);
        variables.push((name.as_str(), value));
        let error = load_error("", &variables);
        assert!(error.starts_with(&format!("auth.oidc.{key}")), "{value}: {error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn invalid_sign_on_settings_are_named() {
    let file = "[auth.oidc]\nissuer = 'https://id.example.com/main'\naudience = 'tertulia'\n\
                mappings = [{ group = 'ops', role = 'admin' }]";
    let client_id = ("TERTULIA_AUTH__OIDC__CONSOLE__CLIENT_ID", "console");
    let sign_on = |variables: &[(&str, &str)]| {
        load_with(file, variables, Overrides::default()).unwrap().auth.oidc.unwrap().sign_on()
    };

    assert_eq!(sign_on(&[]), None);
    assert_eq!(sign_on(&[client_id]).unwrap().origins[0].to_string(), "https://id.example.com");

    for (key, value) in [
        ("console.scopes", "profile"),
        ("console.token_url", "http://id.example.com/token"),
        ("console.token_url", "https://*.example.com/token"),
        ("issuer", "https://id.example.com;script-src"),
    ] {
        let name = format!("TERTULIA_AUTH__OIDC__{}", key.to_uppercase().replace('.', "__"));
        let error = load_error(file, &[client_id, (&name, value)]);
        assert!(error.starts_with(&format!("auth.oidc.{key}")), "{value}: {error}");
    }

    let resource = ("TERTULIA_AUTH__OIDC__CONSOLE__RESOURCE", "urn:tertulia");
    assert!(load_error(file, &[resource]).starts_with("auth.oidc.console.client_id"));
    assert!(load_error("", &[client_id]).starts_with("auth.oidc.issuer"));
}

#[test]
fn later_sources_take_precedence() {
    let file = "[http]\nlisten = \"127.0.0.1:1\"\n[log]\nlevel = \"warn\"\n[cluster]\nname = \"a\"";
    let variables =
        [("TERTULIA_HTTP__LISTEN", "127.0.0.1:2"), ("TERTULIA_LOG__LEVEL", "debug"), ("PATH", "x")];
    let overrides =
        Overrides { http_listen: Some("127.0.0.1:3".to_owned()), ..Overrides::default() };
    let settings = load_with(file, &variables, overrides).unwrap();
    assert_eq!(settings.cluster.name, "a");
    assert_eq!(settings.log.level, "debug");
    assert_eq!(settings.http.listen.port(), 3);
    assert_eq!(settings.store, Settings::default().store);
}

#[test]
fn node_matches_seed_by_advertised_address() {
    let file = "[cluster]\nlisten = \"0.0.0.0:7421\"\nadvertise = \"B:7421\"\n\
                seeds = [\"a:7421\", \"b:7421\"]\nbootstrap_expect = 2";
    let settings = load_with(file, &[], Overrides::default()).unwrap();
    assert_eq!(
        (settings.advertised_peer_addr().as_str(), settings.validate_for_bootstrap()),
        ("b:7421", Ok(()))
    );
    assert_eq!(settings.other_seeds(), ["a:7421".to_owned()].into());
    let seeds = [
        ("TERTULIA_CLUSTER__SEEDS", "127.0.0.1:7421, 127.0.0.1:7431"),
        ("TERTULIA_CLUSTER__BOOTSTRAP_EXPECT", "2"),
    ];
    let settings = load_with("", &seeds, Overrides::default()).unwrap();
    assert_eq!(
        (settings.advertised_peer_addr().as_str(), settings.validate_for_bootstrap()),
        ("127.0.0.1:7421", Ok(()))
    );
}

/// Clusters often start as a single node, so peers must be able to reach a node that has no cluster
/// settings.
#[test]
fn peer_address_defaults_to_next_port() {
    for (file, listen, advertised) in [
        ("", "127.0.0.1:7421", "127.0.0.1:7421"),
        ("http.listen = \"10.0.0.1:80\"", "10.0.0.1:81", "10.0.0.1:81"),
        ("http.listen = \"[::]:80\"\nhttp.advertise = \"B:443\"", "[::]:81", "b:81"),
        ("http.listen = \"127.0.0.1:65535\"", "127.0.0.1:0", "127.0.0.1:0"),
        ("cluster.listen = \"10.0.0.1:9\"", "10.0.0.1:9", "10.0.0.1:9"),
        ("cluster.advertise = \"b:9\"", "127.0.0.1:7421", "b:9"),
    ] {
        let settings = load_with(file, &[], Overrides::default()).unwrap();
        let actual = (settings.cluster_listen().to_string(), settings.advertised_peer_addr());
        assert_eq!(actual, (listen.to_owned(), advertised.to_owned()), "{file}");
    }
}

/// A node that has already joined a cluster starts with any seeds; the bootstrap tests in
/// `tests/integration/nodes` cover that.
#[test]
fn invalid_bootstrap_seeds_report_key_and_fix() {
    for (file, key, fix) in [
        ("cluster.seeds = [\"127.0.0.1:7421\"]", "cluster.bootstrap_expect", "set it to 1"),
        ("cluster.bootstrap_expect = 3", "cluster.bootstrap_expect", "list their addresses"),
        (
            "cluster.bootstrap_expect = 2\ncluster.seeds = [\"127.0.0.1:7421\"]",
            "cluster.bootstrap_expect",
            "same values on every node",
        ),
        (
            "cluster.bootstrap_expect = 1\ncluster.seeds = [\"a:7421\"]",
            "cluster.seeds",
            "set cluster.advertise",
        ),
    ] {
        let settings = load_with(file, &[], Overrides::default()).unwrap();
        let message = settings.validate_for_bootstrap().unwrap_err().to_string();
        assert!(
            message.starts_with(&format!("{key} (")) && message.contains(fix),
            "{file}: {message}"
        );
    }
    assert_eq!(Settings::default().validate_for_bootstrap(), Ok(()));
}

#[test]
fn env_vars_are_parsed_by_setting_type() {
    let settings = load_with(
        "",
        &[
            ("TERTULIA_CLUSTER__NAME", "7"),
            ("TERTULIA_HTTP__PLAIN_FROM", "127.0.0.0/8,::1"),
            ("TERTULIA_HTTP__MAX_BODY_BYTES", "4096"),
            ("TERTULIA_HTTP__CORS_ORIGINS", "https://a.example, http://b.example:81"),
            ("TERTULIA_HTTP__TRUSTED_PROXIES", "10.0.0.5, fd00::/8"),
            ("TERTULIA_SHUTDOWN__GRACE_SECONDS", "3"),
            ("TERTULIA_SECRET", "not a setting"),
            ("TERTULIA_SECRET_FILE", ""),
        ],
        Overrides::default(),
    )
    .unwrap();
    assert_eq!(settings.cluster.name, "7");
    assert!(settings.http.plain_http_warning().unwrap().contains("127.0.0.0/8, ::1/128"));
    assert_eq!(settings.http.max_body_bytes, 4_096);
    assert_eq!(settings.http.cors_origins, ["https://a.example", "http://b.example:81"]);
    let proxies: Vec<String> =
        settings.http.trusted_proxies.iter().map(ToString::to_string).collect();
    assert_eq!(proxies, ["10.0.0.5/32", "fd00::/8"]);
    assert_eq!(settings.shutdown.grace, Duration::from_secs(3));
    assert_eq!(settings.secret_file, None);
}

#[test]
fn config_file_is_read_from_data_dir() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("tertulia.toml"), "[cluster]\nname = \"b\"").unwrap();
    let variables = environment(&[("TERTULIA_DATA_DIR", dir.path().to_str().unwrap())]);
    let settings = load(None, variables.clone(), &Overrides::default()).unwrap();
    assert_eq!((settings.data_dir.as_path(), &*settings.cluster.name), (dir.path(), "b"));
    // A file passed with --config is read instead, and must exist.
    let other = dir.path().join("other.toml");
    let error = load(Some(&other), variables.clone(), &Overrides::default()).unwrap_err();
    assert!(error.to_string().contains("other.toml cannot be read"), "{error}");
    std::fs::write(&other, "[cluster]\nname = \"c\"").unwrap();
    let settings = load(Some(&other), variables, &Overrides::default()).unwrap();
    assert_eq!(settings.cluster.name, "c");
}

#[test]
fn unknown_settings_are_rejected() {
    let message = load_error("[http]\nlisten = \"127.0.0.1:1\"\nlisen = 3", &[]);
    assert!(message.contains("unknown setting `http.lisen`"), "{message}");
    assert!(message.contains("tertulia.toml"), "{message}");
    assert!(message.contains("did you mean `http.listen`"), "{message}");
    assert!(load_error("color = 3", &[]).contains("http.listen, "));

    let message = load_error("", &[("TERTULIA_HTTP_LISTEN", "127.0.0.1:1")]);
    assert!(
        message.contains("TERTULIA_HTTP_LISTEN") && message.contains("`http_listen`"),
        "{message}"
    );
    assert!(message.contains("did you mean `http.listen` (TERTULIA_HTTP__LISTEN)?"), "{message}");

    assert!(load_error("[http]\nsecret_file = \"a\"", &[]).contains("move it above the first"));
    assert!(load_error("'log.level' = 'off'", &[]).contains("unknown setting `\"log.level\"`"));
    assert!(load_error("http = 3", &[]).contains("unknown setting `http`"));
    assert!(load_error("[htp]\na = 1", &[]).contains("unknown setting `htp`"));
    assert!(load_error("data_dir = \"/elsewhere\"", &[]).contains("another data directory"));
    assert!(load_error("[http", &[]).contains("cannot be read"));
}

#[test]
fn invalid_values_report_key_and_fix() {
    for (file, key, fix) in [
        ("http.listen = \"localhost\"", "http.listen", "127.0.0.1:7420"),
        ("http.listen = 7420", "http.listen", "a quoted string"),
        ("http.listen = \"0.0.0.0:7420\"", "http.advertise", "that clients use"),
        ("http.listen = \"[::]:7420\"", "http.advertise", "that clients use"),
        ("http.advertise = \"0.0.0.0:1\"", "http.advertise", "broker1.example.com:7420"),
        ("http.advertise = \"https://a:1\"", "http.advertise", "broker1.example.com:7420"),
        ("http.advertise = \"a\"", "http.advertise", "broker1.example.com:7420"),
        ("http.plain_from = [\"localhost\"]", "http.plain_from", "such as 10.0.0.5"),
        ("http.plain_from = true", "http.plain_from", "a list of strings"),
        ("http.certificate_file = \"a\"", "http.key_file", "set both"),
        ("http.key_file = \"a\"", "http.certificate_file", "set both"),
        ("http.max_body_bytes = 1000", "http.max_body_bytes", "1024 to 29360128"),
        ("http.max_body_bytes = -1", "http.max_body_bytes", "a non-negative integer"),
        ("http.cors_origins = [\"*\"]", "http.cors_origins", "https://app.example.com"),
        ("http.cors_origins = [\"https://a/\"]", "http.cors_origins", "without a path"),
        (
            "http.trusted_proxies = [\"lb1\"]",
            "http.trusted_proxies",
            "such as 10.0.0.5 or 10.0.0.0/24",
        ),
        ("auth.registration = \"yes\"", "auth.registration", "auto, open or closed"),
        ("auth.admin_username = \"a\"", "auth.admin_password_file", "set both"),
        ("auth.admin_password_file = \"a\"", "auth.admin_username", "set both"),
        (
            "auth.admin_username = \"me\"\nauth.admin_password_file = \"a\"",
            "auth.admin_username",
            "another name",
        ),
        ("cluster.name = \"\"", "cluster.name", "another name"),
        ("cluster.zone = \"a b\"", "cluster.zone", "another name"),
        ("cluster.zone = \"\"", "cluster.zone", "1 to 32 characters"),
        ("cluster.listen = \"broker1\"", "cluster.listen", "127.0.0.1:7421"),
        ("cluster.seeds = [\"broker1\"]", "cluster.seeds", "broker1.example.com:7421"),
        ("cluster.seeds = [\"a:1\", \"A:1\"]", "cluster.seeds", "list each node once"),
        ("cluster.listen = \"0.0.0.0:7421\"", "cluster.advertise", "that other nodes use"),
        ("store.index_cache_bytes = 1", "store.index_cache_bytes", "1048576 to"),
        ("store.cache_bytes = 1", "store.cache_bytes", "1048576 to"),
        ("store.scrub_interval_seconds = 0", "store.scrub_interval_seconds", "1 to 31536000"),
        ("store.scrub_bytes_per_second = 0", "store.scrub_bytes_per_second", "65536 to"),
        ("send_throttle.cpu_percent = 101", "send_throttle.cpu_percent", "0 to 100"),
        ("store.segment_bytes = 1", "store.segment_bytes", "1048576 to 67108864"),
        ("store.reserve_bytes = 1", "store.reserve_bytes", "33554432 to"),
        ("shutdown.delay_seconds = 3601", "shutdown.delay_seconds", "0 to 3600"),
        ("shutdown.grace_seconds = 3601", "shutdown.grace_seconds", "0 to 3600"),
        ("log.format = \"xml\"", "log.format", "text or json"),
        ("log.level = \"infoo\"", "log.level", "error, warn"),
        ("log.level = \"tertulia=loud\"", "log.level", "error, warn"),
    ] {
        let message = load_error(file, &[]);
        assert!(
            message.starts_with(&format!("{key} (")) && message.contains(fix),
            "{file}: {message}"
        );
    }
    let message = load_error("", &[("TERTULIA_STORE__CACHE_BYTES", "much")]);
    assert!(
        message.starts_with("store.cache_bytes (environment variable TERTULIA_STORE__CACHE_BYTES)")
    );
}

#[test]
fn local_clients_are_not_trusted_by_default() {
    let settings = Settings::default();
    assert!(!settings.allows_local_admin());
    assert!(!settings.http.allows_local_metrics());
}

#[test]
fn setup_token_is_optional_only_with_auto_on_loopback() {
    let is_allowed = |registration, file| {
        let variables = [("TERTULIA_AUTH__REGISTRATION", registration)];
        load_with(file, &variables, Overrides::default()).unwrap().allows_local_admin()
    };

    assert!(is_allowed("auto", ""));
    assert!(!is_allowed("open", ""));
    assert!(!is_allowed("closed", ""));

    assert!(!is_allowed("auto", "http.listen = \"10.0.0.1:1\""));
    assert!(!is_allowed("auto", "http.trusted_proxies = [\"127.0.0.0/8\"]"));
    assert!(is_allowed("auto", "http.trusted_proxies = [\"10.0.0.5\"]"));
    assert!(!is_allowed("auto", "http.listen = \"0.0.0.0:1\"\nhttp.advertise = \"[fe80::1]:1\""));
}
