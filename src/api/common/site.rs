//! Checks whether a request comes from this machine or from another web origin, and whether its
//! client uses HTTPS.

use super::client_address::is_proxy;
use ipnet::IpNet;
use poem::http::header::{
    AUTHORIZATION, CONTENT_TYPE, HOST, HeaderName, ORIGIN, REFERER, USER_AGENT,
};
use poem::http::uri::{Authority, Scheme};
use poem::{Addr, Request};
use std::net::IpAddr;

/// The header in which a proxy reports the scheme that its client used.
const FORWARDED_PROTO: &str = "x-forwarded-proto";
/// The header in which a browser reports how the page's origin relates to ours.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
/// The media types that a browser sends to another origin without a preflight request.
const FORM_MEDIA_TYPES: [&str; 3] =
    ["application/x-www-form-urlencoded", "multipart/form-data", "text/plain"];

/// Returns the host and port that the client addressed.
pub fn authority(request: &Request) -> Option<&str> {
    let host_header = || request.headers().get(HOST)?.to_str().ok();
    request.uri().authority().map(Authority::as_str).or_else(host_header)
}

fn is_loopback(address: &Addr) -> bool {
    address.as_socket_addr().is_some_and(|socket| socket.ip().to_canonical().is_loopback())
}

/// Returns whether the request's host is `localhost` or a loopback address. This defeats DNS
/// rebinding, because a page whose domain resolves to this machine still sends its own domain as
/// the host.
pub fn has_loopback_host(request: &Request) -> bool {
    let Some(Ok(authority)) = authority(request).map(Authority::try_from) else { return false };
    let host = if authority.as_str().contains('@') { "" } else { authority.host() };
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost") || address.is_ok_and(|it| it.is_loopback())
}

/// Returns whether a request appears to have been made on this machine. A peer in `proxies` is never
/// local, whatever headers it sends. Any other local proxy that adds no header passes this check, as
/// nginx does by default, so the result must grant nothing unless a setting asks for that.
pub fn is_local(request: &Request, proxies: &[IpNet]) -> bool {
    let is_proxy_header =
        |name: &str| name.contains("forwarded") || name.ends_with("-ip") || name == "via";
    is_loopback(request.remote_addr())
        && request.remote_addr().as_socket_addr().is_some_and(|it| !is_proxy(it.ip(), proxies))
        && !request.headers().keys().any(|name| is_proxy_header(name.as_str()))
        && has_loopback_host(request)
}

/// Returns whether a request is local and the listener is bound to a loopback address. A TCP proxy
/// adds no headers, so it passes [`is_local`] unless it is listed. For that reason, this returns
/// false on any listener that other machines can reach.
pub fn is_local_only(request: &Request, proxies: &[IpNet]) -> bool {
    is_loopback(request.local_addr()) && is_local(request, proxies)
}

/// Returns whether the client uses HTTPS. A peer in `proxies` reports this in `X-Forwarded-Proto`.
pub fn uses_https(request: &Request, proxies: &[IpNet]) -> bool {
    let peer = request.remote_addr().as_socket_addr();
    let is_forwarded = peer.is_some_and(|it| is_proxy(it.ip(), proxies));
    match request.header(FORWARDED_PROTO).filter(|_| is_forwarded) {
        Some(list) => {
            list.split(',').next().is_some_and(|it| it.trim().eq_ignore_ascii_case("https"))
        }
        None => *request.scheme() == Scheme::HTTPS,
    }
}

/// Returns whether the request was unencrypted on its way to this node or to a peer in `proxies`.
/// A proxy may append to the `X-Forwarded-Proto` that its client sent, so every entry counts here,
/// whereas [`uses_https`] reads only the first.
pub fn is_plain_http(request: &Request, proxies: &[IpNet]) -> bool {
    let peer = request.remote_addr().as_socket_addr();
    let is_forwarded = peer.is_some_and(|it| is_proxy(it.ip(), proxies));
    if !is_forwarded || !request.headers().contains_key(FORWARDED_PROTO) {
        return *request.scheme() != Scheme::HTTPS;
    }

    let lists = request.headers().get_all(FORWARDED_PROTO).iter();
    let mut schemes = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    schemes.any(|scheme| !scheme.trim_ascii().eq_ignore_ascii_case(b"https"))
}

/// Returns whether a browser reports that the request comes from another origin. A different port
/// on the same host is a different origin. Non-browser clients send neither `Sec-Fetch-Site` nor
/// `Origin`, so their requests are never cross-origin.
pub fn is_cross_origin(request: &Request) -> bool {
    let headers = request.headers();
    if let Some(site) = headers.get(SEC_FETCH_SITE) {
        return site != "same-origin" && site != "none";
    }
    // Fall back to `Origin` for older browsers and WebSocket handshakes.
    headers.get(ORIGIN).is_some_and(|origin| {
        let origin_authority = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
        // A plain HTTP connection may come from a proxy that terminates TLS.
        let is_plain_http = *request.scheme() != Scheme::HTTPS;
        origin_authority.is_none_or(|(scheme, origin_authority)| {
            Some(origin_authority) != authority(request) || (scheme != "https" && !is_plain_http)
        })
    })
}

/// Returns whether a web page could have sent the request with a password that the browser has
/// cached. A route that accepts any content type needs this in addition to [`is_cross_origin`],
/// because old browsers do not report the origin of a form, and an origin that CORS allows must
/// still bring its own credentials.
pub(super) fn may_be_forged_form(request: &Request) -> bool {
    if header_starts_with(request, AUTHORIZATION, "bearer ") {
        return false;
    }
    let headers = request.headers();
    let is_browser = headers.contains_key(ORIGIN)
        || headers.contains_key(REFERER)
        || header_starts_with(request, USER_AGENT, "mozilla/");
    let is_form = !headers.contains_key(CONTENT_TYPE)
        || FORM_MEDIA_TYPES.iter().any(|media_type| has_media_type(request, media_type));
    is_browser && is_form
}

/// Returns whether the request's content type starts with `media_type`, ignoring case.
pub(super) fn has_media_type(request: &Request, media_type: &str) -> bool {
    header_starts_with(request, CONTENT_TYPE, media_type)
}

fn header_starts_with(request: &Request, name: HeaderName, prefix: &str) -> bool {
    let value = request.headers().get(name);
    let start = value.and_then(|value| value.as_bytes().trim_ascii_start().get(..prefix.len()));
    start.is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}
