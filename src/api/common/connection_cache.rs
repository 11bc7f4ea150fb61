//! Remembers what was computed from the headers that a connection repeats with every request.
//!
//! Only pure functions of a header are cached. The session or API key behind a token is looked up
//! and checked for each request, so a revocation or an expiry takes effect immediately.

use crate::site;
use poem::Request;
use tertulia_api_httpd::connection_data::ConnectionDataHandle;
use tertulia_base::limits::HOST_BYTES_MAX;
use tertulia_broker::{HashedToken, TokenHasher};

/// The cache of a request's connection. Its contents are dropped when the connection closes.
pub struct ConnectionCache(ConnectionDataHandle);

#[derive(Default)]
struct Contents {
    tokens: TokenHasher,
    /// The host and port of the last request.
    authority: String,
    is_loopback: bool,
}

impl ConnectionCache {
    /// Takes the cache from a request. If the request has no connection, nothing is cached.
    pub fn take_from(request: &mut Request) -> Self {
        Self(request.extensions_mut().remove::<ConnectionDataHandle>().unwrap_or_default())
    }

    /// Hashes a session token or an API key. Returns `None` if `token` has the form of neither.
    pub fn hash_token(&self, token: &str) -> Option<HashedToken> {
        self.0.with(|contents: &mut Contents| contents.tokens.hash(token))
    }

    /// Returns the same as [`site::has_loopback_host`].
    pub fn has_loopback_host(&self, request: &Request) -> bool {
        // The cache is not charged to an account, so it must not keep an oversized host.
        let authority = site::authority(request).filter(|it| it.len() <= HOST_BYTES_MAX);
        let Some(authority) = authority else { return site::has_loopback_host(request) };

        self.0.with(|contents: &mut Contents| {
            if contents.authority != authority {
                contents.is_loopback = site::has_loopback_host(request);
                authority.clone_into(&mut contents.authority);
            }
            contents.is_loopback
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tertulia_api_httpd::connection_data::ConnectionData;

    #[test]
    fn host_may_change_between_requests() {
        let connection = ConnectionData::default();
        let cases = [
            ("", false),
            ("localhost:7420", true),
            ("localhost:7420", true),
            ("localhost.example", false),
            ("localhost.example", false),
            ("[::1]", true),
            ("", false),
        ];

        for (host, is_loopback) in cases {
            let builder = Request::builder().header("host", host);
            let mut request = builder.extension(connection.handle()).finish();
            let cache = ConnectionCache::take_from(&mut request);
            assert_eq!(cache.has_loopback_host(&request), is_loopback, "{host}");
        }
    }
}
