//! Admission: which account a request is charged to, before its body is read and until its answer is.
//!
//! A request on a private route is authenticated first, so the requests of users never need room in the
//! strangers' pool unless their credentials take time to check.

use super::auth::authenticate_header;
use super::context::Here;
use super::legacy;
use super::problem::{self, Problem};
use crate::httpd::body::declared_bytes;
use poem::http::Version;
use poem::{Request, Response};
use std::pin::pin;
use std::task::Poll;
use tertulia_base::limits::{ANSWER_BYTES, HTTP2_WINDOW_BYTES, REQUEST_BYTES};
use tertulia_base::memory::{Account, MemoryFull, Reservation, charged};
use tertulia_broker::{Caller, Refusal};
use tokio::time::Instant;

/// Finds the request's account, and charges the request to it.
///
/// # Errors
/// 401 for a private route without valid credentials, 429 beyond the user's rate, 503 beyond the share.
pub(super) async fn admit(
    request: &Request,
    here: &Here,
) -> Result<(Account, Reservation), Problem> {
    let (broker, bytes) = (&here.app.broker, REQUEST_BYTES + 2 * head_bytes(request));
    let account = match here.is_private() {
        true => {
            let caller = authenticate(request, here, bytes).await?;
            broker.access.count_request(&caller)?;
            let account = broker.memory.of_user(caller.user, here.address);
            let _ = here.admitted.set((caller, Instant::now()));
            account
        }
        false => broker.memory.of_stranger(here.address),
    };
    let held = account.reserve(bytes).map_err(full)?;
    Ok((account, held))
}

/// The caller of a private route. While a password is hashed or other nodes are asked, it is a stranger.
async fn authenticate(request: &Request, here: &Here, bytes: usize) -> Result<Caller, Problem> {
    let mut checking = pin!(async {
        match authenticate_header(request, here).await? {
            None if here.mom.is_some() => legacy::authenticate_cookie(request, here).await,
            caller => Ok(caller),
        }
    });
    let caller = match futures_util::poll!(checking.as_mut()) {
        Poll::Ready(caller) => caller?,
        Poll::Pending => {
            let stranger = here.app.broker.memory.of_stranger(here.address);
            let _held = stranger.reserve(bytes + unread_bytes(request, here)).map_err(full)?;
            checking.await?
        }
    };
    caller.ok_or_else(problem::no_credentials)
}

/// Bytes of a request's target and header. They are charged twice, as the query is also kept decoded.
fn head_bytes(request: &Request) -> usize {
    /// What a header table takes for an entry, beside its name and value.
    const FIELD_BYTES: usize = 64;
    let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
    let fields = request.headers().iter();
    target
        + fields.map(|(name, value)| name.as_str().len() + value.len() + FIELD_BYTES).sum::<usize>()
}

/// Bytes of its body that a client can make the node hold before the body is read.
fn unread_bytes(request: &Request, here: &Here) -> usize {
    let window = if request.version() == Version::HTTP_2 { HTTP2_WINDOW_BYTES as usize } else { 0 };
    declared_bytes(request).unwrap_or(if here.writes() { window } else { 0 }).min(window)
}

pub(super) fn full(full: MemoryFull) -> Problem {
    metrics::counter!("tertulia_http_refused_total", "reason" => "memory_full").increment(1);
    Refusal::from(full).into()
}

/// Charges an answer until its client has read it. `held`: what its request was charged; `None`: the request
/// was not admitted.
///
/// # Errors
/// [`MemoryFull`] for a read whose answer the account has no room for. The answer to a write always leaves,
/// because the write has happened.
pub(super) async fn charge(
    response: &mut Response,
    held: Option<Reservation>,
    here: &Here,
) -> Result<(), MemoryFull> {
    if response.content_type() == Some(super::body::EventStream::CONTENT_TYPE) {
        // Each of its events is charged by itself.
        return Ok(());
    }
    // The body is in memory already.
    let bytes = response.take_body().into_bytes().await.unwrap_or_default();
    if bytes.is_empty() {
        return Ok(());
    }
    // All answers with a document share its bytes.
    let is_document = here.operation.is_none() && here.mom.is_none() && response.is_success();
    let needed = ANSWER_BYTES + if is_document { 0 } else { bytes.len() };
    let held = match held {
        Some(mut held) => {
            if !here.changes_something() {
                held.grow_to(needed)?;
            }
            held.set(needed);
            held
        }
        None => match here.app.broker.memory.of_refused(here.address).reserve(needed) {
            Ok(held) => held,
            // An answer without a body waits for no client.
            Err(MemoryFull) => return Ok(()),
        },
    };
    response.set_body(charged(bytes, held));
    Ok(())
}
