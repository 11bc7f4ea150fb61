//! The addresses that a node listens on and advertises.

use super::values::{InvalidSetting, invalid, rejected};
use serde::{Deserialize as _, Deserializer};
use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use tertulia_security::is_host_name;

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

/// Deserializes a listen address. An error suggests `example_port`.
pub(super) fn listen<'de, D: Deserializer<'de>>(
    input: D,
    example_port: u16,
) -> Result<SocketAddr, D::Error> {
    let text = String::deserialize(input)?;
    text.parse().map_err(|_| {
        let fix =
            format!("use an address such as 127.0.0.1:{example_port} or [::1]:{example_port}");
        rejected(format!("`{text}` is not an IP address and port"), fix)
    })
}

/// Deserializes an advertised address. `audience` names who connects to it, for error messages.
pub(super) fn advertise<'de, D: Deserializer<'de>>(
    input: D,
    audience: &str,
) -> Result<HostPort, D::Error> {
    let text = String::deserialize(input)?;
    HostPort::parse(&text).ok_or_else(|| {
        let problem = format!("`{text}` is not a host and port that {audience} can connect to");
        rejected(problem, "use an address such as broker1.example.com:7420")
    })
}

/// Checks that `listen` can be advertised in place of the setting `key`, which is unset.
pub(super) fn check_advertisable(
    key: &'static str,
    listen: SocketAddr,
    audience: &str,
) -> Result<(), InvalidSetting> {
    if !listen.ip().is_unspecified() {
        return Ok(());
    }

    let listen_key = key.replace("advertise", "listen");
    let problem = format!("{listen_key} is a wildcard address, which {audience} cannot connect to");
    let fix = format!("set it to the host and port that {audience} use, such as broker1:7420");
    invalid(key, problem, fix)
}
