//! Where a request was made: on this machine or another one, and by which web page.

use poem::http::header::{HOST, ORIGIN};
use poem::http::uri::{Authority, Scheme};
use poem::{Addr, Request};
use std::net::IpAddr;

/// The host and port that the client believes it speaks with.
fn authority(request: &Request) -> Option<&str> {
    request.uri().authority().map(Authority::as_str).or_else(|| request.header(HOST))
}

fn is_loopback(address: &Addr) -> bool {
    address.as_socket_addr().is_some_and(|socket| socket.ip().to_canonical().is_loopback())
}

/// Whether the client asked for this machine by a name that no other machine can have. A web page whose own
/// name was made to point here (DNS rebinding) still names itself.
pub(super) fn has_loopback_host(request: &Request) -> bool {
    let Some(Ok(authority)) = authority(request).map(Authority::try_from) else { return false };
    let host = if authority.as_str().contains('@') { "" } else { authority.host() };
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost") || address.is_ok_and(|it| it.is_loopback())
}

/// Whether a request was made on this machine, and not passed on by a proxy that runs here.
pub(super) fn is_local(request: &Request) -> bool {
    let is_proxy_header =
        |name: &str| name.contains("forwarded") || name.ends_with("-ip") || name == "via";
    is_loopback(request.remote_addr())
        && !request.headers().keys().any(|name| is_proxy_header(name.as_str()))
        && has_loopback_host(request)
}

/// Whether a request is local and the listener is a loopback address, too. A proxy that passes TCP on adds no
/// header, so a listener that other machines reach trusts no request to be local.
pub(super) fn is_local_only(request: &Request) -> bool {
    is_loopback(request.local_addr()) && is_local(request)
}

/// Whether a browser says that a page of another origin made the request. Other ports of the same host are
/// other origins. Clients that are no browsers say nothing.
pub(super) fn is_cross_origin(request: &Request) -> bool {
    let headers = request.headers();
    if let Some(site) = headers.get("sec-fetch-site") {
        return site != "same-origin" && site != "none";
    }
    // Older browsers, and the handshakes of WebSockets.
    headers.get(ORIGIN).is_some_and(|origin| {
        let origin_authority = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
        // A plain listener may stand behind a proxy that speaks HTTPS.
        let is_plain = *request.scheme() != Scheme::HTTPS;
        origin_authority.is_none_or(|(scheme, origin_authority)| {
            Some(origin_authority) != authority(request) || (scheme != "https" && !is_plain)
        })
    })
}
