//! Authentication extractors. Every request carries HTTP Basic credentials, or a session token or
//! API key as a Bearer token. The extractor must be a handler's first argument, so that no body is
//! parsed without valid credentials.

use super::context::{RequestContext, RequestInfo};
use crate::dto::problem::{self, Problem};
use crate::operations::Operation;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use poem::http::header::AUTHORIZATION;
use poem::{FromRequest, Request, RequestBody};
use poem_openapi::{ApiExtractor, ApiExtractorType, ExtractParamOptions};
use std::ops::Deref;
use std::time::Duration;
use tertulia_api_httpd::in_flight::SlotHandle;
use tertulia_api_types::codes;
use tertulia_base::boxed;
use tertulia_broker::Caller;
use tertulia_broker::error::BrokerError;
use zeroize::Zeroizing;

/// An extractor for the authenticated caller and the request context.
pub struct Auth {
    /// The authenticated user and their permissions.
    pub caller: Caller,
    /// The request's concurrency slot, or `None` if the request is exempt from the limit.
    pub slot: Option<SlotHandle>,
    ctx: RequestContext,
}

impl Deref for Auth {
    type Target = RequestInfo;

    fn deref(&self) -> &RequestInfo {
        &self.ctx
    }
}

// poem-openapi would also accept `FromRequest`, but boxes its future.
impl<'a> ApiExtractor<'a> for Auth {
    const TYPES: &'static [ApiExtractorType] = &[ApiExtractorType::PoemExtractor];
    type ParamType = ();
    type ParamRawType = ();

    async fn from_request(
        request: &'a Request,
        _body: &mut RequestBody,
        _options: ExtractParamOptions<()>,
    ) -> poem::Result<Self> {
        let ctx = RequestContext::from_extensions(request);
        match authenticate(request, &ctx).await? {
            Some(caller) => Ok(Self { caller, slot: request.data().cloned(), ctx }),
            None => Err(problem::no_credentials().into()),
        }
    }
}

/// Like [`Auth`], but rejects everyone except administrators. It is for routes whose bodies are
/// too costly to parse for other users.
pub struct AdminAuth(pub Auth);

impl<'a> FromRequest<'a> for AdminAuth {
    async fn from_request(request: &'a Request, body: &mut RequestBody) -> poem::Result<Self> {
        let auth = Auth::from_request(request, body, ExtractParamOptions::default()).await?;
        auth.app.broker.access.confirm_admin(&auth.caller).await.map_err(Problem::from)?;
        Ok(Self(auth))
    }
}

/// An extractor for public routes. Credentials are optional, but invalid ones are rejected.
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

/// The contents of an `Authorization` header.
enum Credentials<'a> {
    Basic { name: String, password: Zeroizing<String> },
    Bearer(&'a str),
}

/// Parses an `Authorization` header. Returns `None` if the scheme is unsupported or the value is
/// malformed.
fn parse(header: &str) -> Option<Credentials<'_>> {
    let (scheme, rest) = header.split_once(' ')?;
    let rest = rest.trim();
    if scheme.eq_ignore_ascii_case("bearer") && !rest.is_empty() {
        return Some(Credentials::Bearer(rest));
    }

    if scheme.eq_ignore_ascii_case("basic") {
        let bytes = Zeroizing::new(STANDARD.decode(rest).ok()?);
        // Some clients send Latin-1, whose bytes map to the first 256 Unicode code points.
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

/// Authenticates the request and rejects scoped API keys on operations that do not accept them.
/// Returns `None` if there is no `Authorization` header.
async fn authenticate(request: &Request, ctx: &RequestContext) -> Result<Option<Caller>, Problem> {
    let caller = identify(request, ctx).await?;
    let is_scoped = caller.as_ref().is_some_and(|caller| caller.scopes().is_some());
    if is_scoped && !ctx.operation.is_some_and(Operation::accepts_scoped_keys) {
        return Err(
            BrokerError::OutOfScope { required: "account and cluster administration" }.into()
        );
    }
    Ok(caller)
}

/// How long the result of authentication at admission may be reused. If reading the body takes
/// longer, the request is authenticated again, because its credential may have expired or been
/// revoked (LongPollsAreReauthorized).
const ADMITTED_CALLER_TTL: Duration = Duration::from_millis(50);

/// Returns the caller authenticated at admission, unless `ADMITTED_CALLER_TTL` has elapsed.
fn recently_admitted_caller(ctx: &RequestContext) -> Option<Caller> {
    let (caller, admitted_at) = ctx.admitted.get()?;
    (admitted_at.elapsed() < ADMITTED_CALLER_TTL).then(|| caller.clone())
}

/// Returns the request's caller without checking API key scopes.
#[inline]
pub async fn identify(request: &Request, ctx: &RequestContext) -> Result<Option<Caller>, Problem> {
    match recently_admitted_caller(ctx) {
        Some(caller) => Ok(Some(caller)),
        None => authenticate_header(request, ctx).await,
    }
}

/// Authenticates the `Authorization` header. Returns `None` if the header is absent or has no token.
#[boxed]
pub async fn authenticate_header(
    request: &Request,
    ctx: &RequestContext,
) -> Result<Option<Caller>, Problem> {
    let mut headers = request.headers().get_all(AUTHORIZATION).iter();
    let Some(header) = headers.next() else { return Ok(None) };
    let credentials = match (header.to_str(), headers.next()) {
        // The generated Ruby client sends the scheme even if it has no token yet, as when it registers.
        (Ok(text), None) if text.trim_end().eq_ignore_ascii_case("bearer") => return Ok(None),
        (Ok(text), None) => parse(text),
        _ => None,
    };

    let result = match credentials {
        Some(Credentials::Bearer(token)) => authenticate_token(token, ctx).await,
        Some(Credentials::Basic { name, password }) => {
            ctx.app.broker.authenticator.authenticate_basic(&name, &password, ctx.origin()).await
        }
        None => {
            ctx.audit.set_claim(None, "malformed".to_owned());
            Err(BrokerError::Unauthenticated)
        }
    };
    let caller = result.map_err(|error| match error {
        // `bad-credentials` is reserved for login. Other routes use one code for all credential
        // failures.
        BrokerError::BadCredentials => Problem::new(codes::UNAUTHENTICATED, error.to_string()),
        other => Problem::from(other),
    })?;

    ctx.set_caller(&caller);
    Ok(Some(caller))
}

/// Authenticates a bearer token. If it is rejected, the audit record names it.
#[inline]
pub async fn authenticate_token(token: &str, ctx: &RequestContext) -> Result<Caller, BrokerError> {
    let authenticator = &ctx.app.broker.authenticator;
    let result = match ctx.connection.hash_token(token) {
        Some(hashed) => authenticator.authenticate_hashed(hashed, ctx.origin()).await,
        None => authenticator.authenticate_bearer(token, ctx.origin()).await,
    };
    result.inspect_err(|error| authenticator.audit_rejected_token(token, error, &ctx.origin()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_basic_and_bearer_headers() {
        assert!(matches!(parse("Bearer tts_x"), Some(Credentials::Bearer(t)) if t == "tts_x"));
        assert!(matches!(parse("bEARER  x "), Some(Credentials::Bearer(t)) if t == "x"));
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
