//! Broker addresses.

use hyper::Uri;
use hyper::header::HeaderValue;
use rustls_pki_types::ServerName;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A broker's address: `https://host[:port]`, or `http://` for a loopback host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Endpoint {
    pub(super) host: String,
    pub(super) port: u16,
    /// The name that the server's certificate must match. `None` means plain HTTP.
    pub(super) tls_name: Option<ServerName<'static>>,
    /// The value of the `Host` header.
    pub(super) authority: HeaderValue,
}

/// The error for a string that is not a valid endpoint.
#[derive(Debug, thiserror::Error)]
#[error(
    "invalid endpoint {0:?}: expected a URL such as https://host:7420; http:// is allowed only for loopback hosts"
)]
pub struct InvalidEndpoint(String);

impl std::str::FromStr for Endpoint {
    type Err = InvalidEndpoint;

    fn from_str(text: &str) -> Result<Self, InvalidEndpoint> {
        Self::parse(text)
    }
}

impl TryFrom<String> for Endpoint {
    type Error = InvalidEndpoint;

    fn try_from(text: String) -> Result<Self, InvalidEndpoint> {
        Self::parse(&text)
    }
}

impl From<Endpoint> for String {
    fn from(endpoint: Endpoint) -> Self {
        endpoint.to_string()
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_plain_http() { "http" } else { "https" };
        write!(f, "{scheme}://{}", self.authority.to_str().unwrap_or(&self.host))
    }
}

impl Endpoint {
    /// Returns whether the host is `localhost` or a loopback address.
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost"
            || self.host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
    }

    /// Returns whether the endpoint uses plain HTTP, so that the server is not authenticated.
    pub fn is_plain_http(&self) -> bool {
        self.tls_name.is_none()
    }

    /// Parses `https://host[:port]` or `http://localhost[:port]`. The port defaults to that of the
    /// scheme.
    ///
    /// # Errors
    /// Returns [`InvalidEndpoint`] for another scheme, a path, a missing host, an invalid port, or
    /// plain HTTP to a remote host.
    pub fn parse(text: &str) -> Result<Self, InvalidEndpoint> {
        let invalid = || match text.rsplit_once('@') {
            // The part before the host may be a password.
            Some((_, host)) => InvalidEndpoint(format!("***@{host}")),
            None => InvalidEndpoint(text.to_owned()),
        };
        let uri: Uri = text.parse().map_err(|_| invalid())?;
        let authority =
            uri.authority().filter(|a| !a.as_str().contains('@')).ok_or_else(invalid)?;
        let (is_plain_http, default_port) = match uri.scheme_str() {
            Some("https") => (false, 443),
            Some("http") => (true, 80),
            _ => return Err(invalid()),
        };
        if uri.path() != "/" || uri.query().is_some() {
            return Err(invalid());
        }
        let host = authority.host().trim_matches(['[', ']']).to_owned();
        let tls_name = Some(ServerName::try_from(host.clone()).map_err(|_| invalid())?)
            .filter(|_| !is_plain_http);
        let has_port = authority.as_str().trim_end_matches(':') != authority.host();
        let port = if has_port { authority.port_u16().ok_or_else(invalid)? } else { default_port };
        let authority = HeaderValue::from_str(authority.as_str()).map_err(|_| invalid())?;
        Some(Self { host, port, tls_name, authority })
            .filter(|it| !is_plain_http || it.is_loopback())
            .ok_or_else(invalid)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn endpoint_must_be_https_or_loopback() {
        let endpoint = Endpoint::parse("https://localhost:7420").unwrap();
        assert_eq!((endpoint.host.as_str(), endpoint.port), ("localhost", 7420));
        let endpoint = Endpoint::parse("https://[::1]:7421/").unwrap();
        assert_eq!((endpoint.host.as_str(), endpoint.port), ("::1", 7421));
        assert_eq!(Endpoint::parse("https://broker.example").unwrap().port, 443);
        for text in
            ["", "localhost:7420", "http://a:1", "https://a:1/v1", "https://u:p@a", "https://a?x"]
        {
            assert!(Endpoint::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn endpoint_round_trips_through_display() {
        for text in ["https://localhost:7420", "http://[::1]:7421", "https://broker.example"] {
            let endpoint = Endpoint::parse(text).unwrap();
            assert_eq!(endpoint.to_string(), text);
        }
    }

    #[test]
    fn invalid_port_does_not_become_the_default() {
        for text in ["https://a:74200", "https://a:742o", "https://[::1]:65536"] {
            assert!(Endpoint::parse(text).is_err(), "{text}");
        }
        assert_eq!(Endpoint::parse("https://[::1]").unwrap().port, 443);
    }

    #[test]
    fn error_does_not_quote_a_password() {
        let error = Endpoint::parse("https://alice:hunter2@a").unwrap_err();
        assert!(!format!("{error} {error:?}").contains("hunter2"));
    }
}
