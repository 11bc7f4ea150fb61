//! The request that opens a WebSocket.

use crate::problem::Problem;
use poem::Request;
use poem::http::HeaderMap;

/// The subprotocol.
pub(super) const PROTOCOL: &str = "tertulia.v1";

pub(super) fn not_a_websocket(field: &str) -> Problem {
    Problem::invalid(field, "this is a WebSocket of version 13 over HTTP/1.1", "required")
}

/// Whether a header lists a word.
fn lists(headers: &HeaderMap, name: &str, word: &str) -> bool {
    let texts = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    texts.flat_map(|text| text.split(',')).any(|it| it.trim().eq_ignore_ascii_case(word))
}

/// Checks the handshake, and answers its key.
pub(super) fn check(request: &Request) -> Result<String, Problem> {
    let headers = request.headers();
    for (name, word) in
        [("upgrade", "websocket"), ("connection", "upgrade"), ("sec-websocket-version", "13")]
    {
        if !lists(headers, name, word) {
            return Err(not_a_websocket(&format!("header.{name}")));
        }
    }
    if !lists(headers, "sec-websocket-protocol", PROTOCOL) {
        let message = format!("the subprotocol is {PROTOCOL}");
        return Err(Problem::invalid("header.sec-websocket-protocol", message, "required"));
    }
    let key = headers.get("sec-websocket-key").and_then(|key| key.to_str().ok());
    key.map(str::to_owned).ok_or_else(|| not_a_websocket("header.sec-websocket-key"))
}
