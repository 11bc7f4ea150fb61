//! The hosts that the cluster's built-in CA may issue certificates for.

use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The loopback name and networks, which are always permitted.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.0/8", "::1/128"];

/// The entries of `http.ca_permitted_names` plus loopback. They are stored as sets, so their order
/// in the setting does not matter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateNames {
    /// Lowercase DNS names. Each one also covers its subdomains.
    pub domains: BTreeSet<String>,
    /// Networks with their host bits cleared.
    pub networks: BTreeSet<IpNet>,
}

impl Default for CertificateNames {
    fn default() -> Self {
        Self::parse([]).expect("the loopback names are valid")
    }
}

impl CertificateNames {
    /// Parses DNS names, IP addresses and networks.
    ///
    /// # Errors
    /// Returns the first invalid entry.
    pub fn parse<'a>(entries: impl IntoIterator<Item = &'a str>) -> Result<Self, &'a str> {
        let mut names = Self { domains: BTreeSet::new(), networks: BTreeSet::new() };
        for text in entries.into_iter().chain(LOOPBACK) {
            match text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)) {
                Ok(network) => names.networks.insert(network.trunc()),
                Err(_) if is_host_name(text) => names.domains.insert(text.to_ascii_lowercase()),
                Err(_) => return Err(text),
            };
        }
        Ok(names)
    }

    /// Returns whether a DNS name or IP address is permitted.
    pub fn contains(&self, host: &str) -> bool {
        if let Ok(address) = host.parse::<IpAddr>() {
            return self.networks.iter().any(|network| network.contains(&address));
        }
        let host = host.to_ascii_lowercase();
        let is_domain_or_subdomain = |prefix: &str| prefix.is_empty() || prefix.ends_with('.');
        self.domains
            .iter()
            .any(|domain| host.strip_suffix(domain).is_some_and(is_domain_or_subdomain))
    }
}

/// Returns whether `text` is a valid DNS host name (RFC 1123).
pub fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty()
            && label.len() <= 63
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
    };
    // A numeric last label indicates a mistyped IP address.
    let is_numeric = |label: &str| label.bytes().all(|b| b.is_ascii_digit());
    text.len() <= 253
        && text.split('.').all(is_label)
        && !text.split('.').next_back().is_some_and(is_numeric)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn domain_covers_only_itself_and_subdomains() {
        let names = CertificateNames::parse(["Example.com", "10.0.0.7/24"]).unwrap();
        for host in ["example.com", "a.b.EXAMPLE.com", "10.0.0.1", "localhost", "127.0.0.9", "::1"]
        {
            assert!(names.contains(host), "{host}");
        }
        for host in ["badexample.com", "example.com.evil.test", "com", "10.0.1.1", "::2"] {
            assert!(!names.contains(host), "{host}");
        }
        assert_eq!(CertificateNames::parse(["*.example.com"]), Err("*.example.com"));
    }
}
