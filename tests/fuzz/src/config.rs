//! Settings from a config file and from environment variables.

use super::with_alloc_limit;
use rustix::fs::{MemfdFlags, memfd_create};
use std::ffi::OsString;
use std::fs::File;
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use tertulia_node::config::{Overrides, SettingsError, known_keys, load};

/// Interprets the input as a config file. Lines of the form `TERTULIA_…=…` become environment
/// variables instead.
pub fn check(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let (variables, file): (Vec<&str>, Vec<&str>) =
        text.lines().partition(|line| line.starts_with("TERTULIA_") && line.contains('='));
    let variables: Vec<(OsString, OsString)> = variables
        .iter()
        .filter_map(|line| line.split_once('='))
        .map(|(name, value)| (name.into(), value.into()))
        .collect();
    // An in-memory file avoids disk I/O.
    let mut memfd = File::from(memfd_create("settings", MemfdFlags::CLOEXEC).unwrap());
    memfd.write_all(file.join("\n").as_bytes()).unwrap();
    let path = PathBuf::from(format!("/proc/self/fd/{}", memfd.as_raw_fd()));
    let result = with_alloc_limit(1_024 * input.len() + (1 << 20), || {
        load(Some(&path), variables, &Overrides::default())
    });
    match result {
        Ok(settings) => {
            let http = settings.http;
            assert_eq!(http.plain_from.is_empty(), http.plain_http_warning().is_none());
            assert!(http.advertise.is_some() || !http.listen.ip().is_unspecified());
            assert!((1 << 10..=256 << 20).contains(&http.max_body_bytes));
        }
        Err(SettingsError::Invalid { key, problem, fix, .. }) => {
            assert!(!problem.is_empty() && !fix.is_empty());
            // The input may have a table where a setting is expected, or vice versa.
            let is_related = |name: &&str| name.starts_with(&key) || key.starts_with(name);
            assert!(known_keys().iter().any(is_related), "error names unknown setting {key}");
        }
        Err(SettingsError::UnknownKey { key, .. }) => {
            assert!(
                !known_keys().contains(&key.as_str()),
                "valid setting {key} reported as unknown"
            );
        }
        Err(SettingsError::Unreadable { reason, .. }) => assert!(!reason.is_empty()),
    }
}
