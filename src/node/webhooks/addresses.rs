//! Decides which URLs and addresses a webhook may call.

use hyper::Uri;
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::LazyLock;

/// The ranges of the IANA special-purpose address registries that are not public unicast. Of IPv6,
/// only `2000::/3` is considered at all.
static SPECIAL_NETWORKS: LazyLock<Vec<IpNet>> = LazyLock::new(|| {
    let networks = [
        "0.0.0.0/8",
        "10.0.0.0/8",
        "100.64.0.0/10",
        "127.0.0.0/8",
        "168.63.129.16/32", // The host agent of every Azure machine.
        "169.254.0.0/16",
        "172.16.0.0/12",
        "192.0.0.0/24",
        "192.0.2.0/24",
        "192.88.99.0/24",
        "192.168.0.0/16",
        "198.18.0.0/15",
        "198.51.100.0/24",
        "203.0.113.0/24",
        "224.0.0.0/3",
        "2001::/23", // Includes Teredo.
        "2001:db8::/32",
        "2002::/16", // 6to4, which embeds an IPv4 address.
        "3fff::/20",
    ];
    networks.iter().map(|it| it.parse().expect("the networks are valid")).collect()
});

/// Returns the IPv4 address that an IPv4-mapped or NAT64 address leads to, or else the address.
fn destination(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) if v6.segments()[..6] == [0x64, 0xff9b, 0, 0, 0, 0] => {
            let [.., a, b, c, d] = v6.octets();
            Ipv4Addr::new(a, b, c, d).into()
        }
        address => address,
    }
}

/// Returns whether an address is in `allow`, or is public and not one of the cluster's `own`.
pub(super) fn is_allowed(address: IpAddr, allow: &[IpNet], own: &[IpAddr]) -> bool {
    let is_listed = allow.iter().any(|it| it.contains(&address.to_canonical()));
    let address = destination(address);
    let is_special = SPECIAL_NETWORKS.iter().any(|it| it.contains(&address));
    let is_global = !matches!(address, IpAddr::V6(v6) if v6.segments()[0] >> 13 != 1);
    let is_own = own.iter().any(|it| destination(*it) == address);
    is_listed || (is_global && !is_special && !is_own)
}

/// Parses the URL of an endpoint. An error never quotes it, because it may contain a token.
pub(super) fn parse_url(text: &str) -> Result<Uri, &'static str> {
    const MALFORMED: &str = "is not a valid URL; use one such as https://example.com/hooks/orders";
    let url: Uri = text.parse().map_err(|_| MALFORMED)?;
    let (authority, host) = url.authority().zip(url.host()).ok_or(MALFORMED)?;
    if url.scheme_str() != Some("https") {
        return Err("must start with https://, because messages are never sent unencrypted");
    }
    if authority.as_str().contains('@') || text.contains('#') {
        return Err("must not contain credentials or a fragment; verify the signature instead");
    }

    let has_valid_port = authority.as_str() == host || url.port_u16().is_some_and(|it| it != 0);
    if host.is_empty() || !has_valid_port { Err(MALFORMED) } else { Ok(url) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn check(address: &str, allow: &[&str]) -> bool {
        let allow: Vec<IpNet> = allow.iter().map(|it| it.parse().unwrap()).collect();
        is_allowed(address.parse().unwrap(), &allow, &["9.9.9.9".parse().unwrap()])
    }

    #[test]
    fn internal_ipv4_addresses_are_rejected_in_every_form() {
        let internal = "0.0.0.0 10.1.2.3 100.127.255.255 127.0.0.1 127.255.0.9 169.254.169.254 \
            172.31.0.1 192.0.0.192 192.168.0.1 198.19.0.1 224.0.0.1 255.255.255.255 9.9.9.9";
        for prefix in ["", "::ffff:", "64:ff9b::"] {
            for address in internal.split(' ') {
                assert!(!check(&format!("{prefix}{address}"), &[]), "{prefix}{address}");
            }
            for address in ["1.1.1.1", "100.128.0.0", "172.32.0.1", "223.255.255.255"] {
                assert!(check(&format!("{prefix}{address}"), &[]), "{prefix}{address}");
            }
        }
    }

    #[test]
    fn only_global_unicast_ipv6_addresses_are_allowed() {
        let internal = ":: ::1 ::1.1.1.1 ::ffff:0:10.0.0.1 64:ff9b:1::1 100::1 2001::1 2001:db8::1 \
            2002:7f00:1:: fc00::1 fd00:ec2::254 fe80::1 fec0::1 ff02::1";
        for address in internal.split(' ') {
            assert!(!check(address, &[]), "{address}");
        }
        assert!(check("2606:4700::1111", &[]) && check("2001:4860:4860::8888", &[]));
    }

    #[test]
    fn allow_list_opens_only_its_networks() {
        let allow = ["10.1.0.0/16", "9.9.9.9/32"];
        assert!(["10.1.2.3", "::ffff:10.1.2.3", "9.9.9.9"].iter().all(|it| check(it, &allow)));
        assert!(!["10.2.0.1", "127.0.0.1", "64:ff9b::10.1.2.3"].iter().any(|it| check(it, &allow)));
    }

    #[test]
    fn url_must_be_https_without_credentials() {
        for url in ["https://a.example", "https://a.example:8443/x?t=1", "https://[2606::1]:1/@"] {
            assert!(parse_url(url).is_ok(), "{url}");
        }
        let invalid = "http://a.example a.example /x https:// https://:1/ https://u:p@a.example/ \
            https://a.example/#x https://a.example:0/ https://a.example:65536/ https://a.example:x/";
        for url in invalid.split(' ') {
            assert!(parse_url(url).is_err(), "{url}");
        }
    }
}
