//! The caller of a request: by the credentials of all routes, or by the cookie that a login sets. Only
//! these routes read the cookie.

use super::responses::MomError;
use crate::context::RequestContext;
use crate::problem::Problem;
use crate::{auth, site};
use poem::Request;
use poem::http::header::{COOKIE, HeaderValue};
use tertulia_base::limits;
use tertulia_broker::Caller;
use zeroize::Zeroizing;

/// The cookie's name. With this prefix, browsers let no other host set it.
const COOKIE_NAME: &str = "__Host-tertulia_session";

/// The header that sets the cookie; an empty token takes it away.
///
/// # Panics
/// Never: a token is visible ASCII.
pub fn set_cookie(token: &str) -> HeaderValue {
    let max_age = if token.is_empty() { 0 } else { limits::SESSION_SECONDS_DEFAULT };
    let text = Zeroizing::new(format!(
        "{COOKIE_NAME}={token}; Path=/; Max-Age={max_age}; Secure; HttpOnly; SameSite=Strict"
    ));
    let mut value = HeaderValue::try_from(text.as_str()).expect("a token is visible ASCII");
    value.set_sensitive(true);
    value
}

/// The token in the request's cookie. Browsers also send it for pages at other ports of the host: those have
/// to bring credentials of their own.
fn cookie_token(request: &Request) -> Option<Zeroizing<String>> {
    if site::is_cross_origin(request) {
        return None;
    }
    let headers = request.headers().get_all(COOKIE).iter();
    let pairs = headers.filter_map(|value| value.to_str().ok()).flat_map(|text| text.split(';'));
    let mut values =
        pairs.filter_map(|pair| pair.trim().strip_prefix(COOKIE_NAME)?.strip_prefix('='));
    values.next().filter(|value| !value.is_empty()).map(|value| Zeroizing::new(value.to_owned()))
}

/// The caller by the request's cookie; `None`: it has none.
///
/// # Errors
/// 401 for a session that has ended.
pub async fn authenticate_cookie(
    request: &Request,
    context: &RequestContext,
) -> Result<Option<Caller>, Problem> {
    let Some(token) = cookie_token(request) else { return Ok(None) };
    let caller = context.app.broker.access.authenticate_bearer(&token, context.origin()).await?;
    let _ = context.user.set(caller.name.to_string());
    Ok(Some(caller))
}

/// The caller; `None` when the request has no credentials.
///
/// # Errors
/// 401 for credentials that are no good, 403 for an API key with scopes: these routes do more
/// than a key is limited to.
pub async fn identify_caller(
    request: &Request,
    context: &RequestContext,
) -> Result<Option<Caller>, MomError> {
    let caller = match auth::identify(request, context).await? {
        Some(caller) => Some(caller),
        None => authenticate_cookie(request, context).await?,
    };
    if caller.as_ref().is_some_and(|caller| caller.scopes().is_some()) {
        return Err(MomError::new(403, "Una clave limitada no vale para estas rutas."));
    }
    Ok(caller)
}
