//! The caller of a request: HTTP Basic, or a session token or API key as Bearer, on every request. Comes
//! first among a handler's arguments, so that no body is parsed without valid credentials.

use super::context::{RequestContext, RequestInfo};
use super::problem::{self, Problem};
use super::spec::operations::Operation;
use crate::httpd::in_flight::InFlight;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use poem::http::header::AUTHORIZATION;
use poem::{FromRequest, Request, RequestBody};
use std::ops::Deref;
use std::time::Duration;
use tertulia_broker::Caller;
use tertulia_broker::error::BrokerError;
use zeroize::Zeroizing;

/// The caller, checked, with the request's scope.
pub struct Auth {
    /// The authenticated user, and its rights.
    pub caller: Caller,
    /// Its hold on one of the node's slots for requests; absent where nothing caps them.
    pub slot: Option<InFlight>,
    ctx: RequestContext,
}

impl Deref for Auth {
    type Target = RequestInfo;

    fn deref(&self) -> &RequestInfo {
        &self.ctx
    }
}

impl<'a> FromRequest<'a> for Auth {
    async fn from_request(request: &'a Request, _body: &mut RequestBody) -> poem::Result<Self> {
        let ctx = RequestContext::from_extensions(request);
        match authenticate(request, &ctx).await? {
            Some(caller) => Ok(Self { caller, slot: request.data().cloned(), ctx }),
            None => Err(problem::no_credentials().into()),
        }
    }
}

/// The caller where the route is public: no credentials are fine, wrong ones are not.
pub struct OptionalAuth {
    /// The caller, if the request has credentials.
    pub caller: Option<Caller>,
    ctx: RequestContext,
}

impl Deref for OptionalAuth {
    type Target = RequestInfo;

    fn deref(&self) -> &RequestInfo {
        &self.ctx
    }
}

impl<'a> FromRequest<'a> for OptionalAuth {
    async fn from_request(request: &'a Request, _body: &mut RequestBody) -> poem::Result<Self> {
        let ctx = RequestContext::from_extensions(request);
        Ok(Self { caller: authenticate(request, &ctx).await?, ctx })
    }
}

/// What an `Authorization` header says.
enum Credentials {
    Basic { name: String, password: Zeroizing<String> },
    Bearer(Zeroizing<String>),
}

/// Reads the header's text. `None`: neither scheme, or not shaped like it.
fn parse(header: &str) -> Option<Credentials> {
    let (scheme, rest) = header.split_once(' ')?;
    let rest = rest.trim();
    if scheme.eq_ignore_ascii_case("bearer") && !rest.is_empty() {
        return Some(Credentials::Bearer(Zeroizing::new(rest.to_owned())));
    }
    if scheme.eq_ignore_ascii_case("basic") {
        let bytes = Zeroizing::new(STANDARD.decode(rest).ok()?);
        // Some clients write Latin-1, whose bytes are the first 256 characters of Unicode.
        let text = std::str::from_utf8(&bytes).map(str::to_owned);
        let text = Zeroizing::new(
            text.unwrap_or_else(|_| bytes.iter().copied().map(char::from).collect()),
        );
        let (name, password) = text.split_once(':')?;
        let password = Zeroizing::new(password.to_owned());
        return Some(Credentials::Basic { name: name.to_owned(), password });
    }
    None
}

/// The caller of a request, if its credentials are good for the operation; `None` when it brings
/// no `Authorization` header.
async fn authenticate(request: &Request, ctx: &RequestContext) -> Result<Option<Caller>, Problem> {
    let caller = identify(request, ctx).await?;
    let is_scoped = caller.as_ref().is_some_and(|caller| caller.scopes().is_some());
    if is_scoped && !ctx.operation.is_some_and(Operation::accepts_scoped_keys) {
        return Err(BrokerError::OutOfScope {
            required: "users, sessions, API keys, administration",
        }
        .into());
    }
    Ok(caller)
}

/// For how long the caller that a request was admitted for is believed. A request whose body took longer is
/// authenticated again: its credential may have ended meanwhile [R45].
const ADMITTED_CALLER_TTL: Duration = Duration::from_millis(50);

/// The caller that the request was admitted for a moment ago.
fn recently_admitted_caller(ctx: &RequestContext) -> Option<Caller> {
    let (caller, admitted_at) = ctx.admitted.get()?;
    (admitted_at.elapsed() < ADMITTED_CALLER_TTL).then(|| caller.clone())
}

/// The caller of a request. The scopes of its API key are not checked here.
pub(super) async fn identify(
    request: &Request,
    ctx: &RequestContext,
) -> Result<Option<Caller>, Problem> {
    match recently_admitted_caller(ctx) {
        Some(caller) => Ok(Some(caller)),
        // Boxed: few requests get here, and all would carry the size of this future.
        None => Box::pin(authenticate_header(request, ctx)).await,
    }
}

/// The caller by the request's `Authorization` header; `None`: it has none.
pub(super) async fn authenticate_header(
    request: &Request,
    ctx: &RequestContext,
) -> Result<Option<Caller>, Problem> {
    let mut headers = request.headers().get_all(AUTHORIZATION).iter();
    let Some(header) = headers.next() else { return Ok(None) };
    let credentials = match (header.to_str(), headers.next()) {
        (Ok(text), None) => parse(text),
        _ => None,
    };
    let broker = &ctx.app.broker;
    let result = match credentials {
        Some(Credentials::Bearer(token)) => {
            broker.access.authenticate_bearer(&token, ctx.origin()).await
        }
        Some(Credentials::Basic { name, password }) => {
            broker.access.authenticate_basic(&name, &password, ctx.origin()).await
        }
        None => Err(BrokerError::Unauthenticated),
    };
    let caller = result.map_err(|error| match error {
        // `bad-credentials` is the code of a login; elsewhere all credentials fail alike.
        BrokerError::BadCredentials => BrokerError::Unauthenticated,
        other => other,
    })?;
    let _ = ctx.user.set(caller.name.to_string());
    Ok(Some(caller))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_basic_and_bearer_headers() {
        assert!(matches!(parse("Bearer tts_x"), Some(Credentials::Bearer(t)) if *t == "tts_x"));
        assert!(matches!(parse("bEARER  x "), Some(Credentials::Bearer(t)) if *t == "x"));
        let basic = format!("Basic {}", STANDARD.encode("alice:pass:word"));
        let Some(Credentials::Basic { name, password }) = parse(&basic) else {
            panic!("expected Basic credentials")
        };
        assert_eq!((name.as_str(), password.as_str()), ("alice", "pass:word"));
        for invalid in ["", "Bearer", "Bearer ", "Basic !!", "Basic YWxpY2U=", "Digest x"] {
            assert!(parse(invalid).is_none(), "{invalid}");
        }
    }
}
