//! One request's surroundings: what every handler and extractor may ask for.

use super::ApiState;
use super::legacy::{MomCall, MomOperation};
use super::spec::operations::Operation;
use poem::{FromRequest, Request, RequestBody};
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tertulia_base::limits;
use tertulia_broker::{Caller, RequestOrigin};
use tokio::time::Instant;

/// What is known of a request before its handler runs.
pub struct RequestInfo {
    /// The node's parts.
    pub app: Arc<ApiState>,
    /// Names the request in answers and in the log.
    pub request_id: String,
    /// The row of the operations table, where the path and method have one.
    pub operation: Option<&'static Operation>,
    /// The call, if the request is for one of the MOM routes.
    pub mom: Option<MomCall>,
    /// The query's parameters, decoded, in order.
    pub query: Vec<(String, String)>,
    /// The request's header `traceparent`, if it is valid.
    pub traceparent: Option<String>,
    /// Where the request comes from.
    pub address: IpAddr,
    /// The request was made on this machine, and no other machine can reach the node.
    pub is_local: bool,
    /// The caller of a private route as it was admitted, and when.
    pub admitted: OnceLock<(Caller, Instant)>,
    /// The caller's name, once it is known; for the log.
    pub user: OnceLock<String>,
    /// When the answer is due.
    pub deadline: ResponseDeadline,
}

/// A request's scope, as an extractor.
#[derive(Clone)]
pub struct RequestContext(pub Arc<RequestInfo>);

impl Deref for RequestContext {
    type Target = RequestInfo;

    fn deref(&self) -> &RequestInfo {
        &self.0
    }
}

impl RequestContext {
    /// The scope that the outermost middleware put into the request.
    ///
    /// # Panics
    /// When the request did not pass the outermost middleware.
    #[must_use]
    pub fn from_extensions(request: &Request) -> Self {
        request.data::<Self>().expect("the middleware attaches a context to every request").clone()
    }
}

impl RequestInfo {
    /// Whether the request changes something.
    #[must_use]
    pub fn is_write(&self) -> bool {
        self.operation.is_some_and(|op| !op.is_read()) || self.mom.is_some_and(MomCall::is_write)
    }

    /// Whether the request writes, or takes a message by `GET` as one of the MOM routes does.
    #[must_use]
    pub fn has_side_effects(&self) -> bool {
        self.is_write() || self.mom_operation().is_some_and(|op| !op.is_safe())
    }

    /// Whether the request asks if the node lives or is ready. It is answered however loaded the node is.
    #[must_use]
    pub fn is_probe(&self) -> bool {
        self.operation.is_some_and(|op| matches!(op.id, "get_liveness" | "get_readiness"))
    }

    /// Whether the request needs credentials.
    #[must_use]
    pub fn is_private(&self) -> bool {
        self.operation.is_some_and(Operation::requires_auth)
            || self.mom_operation().is_some_and(MomOperation::requires_auth)
    }

    /// Bytes of the request's body, at most; `None`: only the bound of the node applies.
    #[must_use]
    pub fn body_bytes_max(&self) -> Option<usize> {
        match self.operation {
            Some(op) => op.body_bytes_max(),
            None if self.is_private() => None,
            // Also where there is no such route: the body is read before that is answered.
            None => Some(limits::PUBLIC_BODY_BYTES_MAX),
        }
    }

    /// Whether clients make this request for every message.
    #[must_use]
    pub fn is_message_operation(&self) -> bool {
        self.operation.is_some_and(|op| op.tag == "messages")
            || self.mom_operation().is_some_and(MomOperation::is_message_operation)
    }

    fn mom_operation(&self) -> Option<&'static MomOperation> {
        self.mom.and_then(|call| call.row)
    }

    /// Where the request comes from, as the broker knows it.
    #[must_use]
    pub fn origin(&self) -> RequestOrigin {
        RequestOrigin {
            address: self.address,
            request_id: self.request_id.as_str().into(),
            is_local: self.is_local,
        }
    }
}

impl<'a> FromRequest<'a> for RequestContext {
    async fn from_request(request: &'a Request, _body: &mut RequestBody) -> poem::Result<Self> {
        Ok(Self::from_extensions(request))
    }
}

/// When an answer is due [R54]. The operation's time begins when the body is here; a wait for messages adds to it.
pub struct ResponseDeadline(Mutex<Instant>);

impl Default for ResponseDeadline {
    fn default() -> Self {
        Self(Mutex::new(Instant::now()))
    }
}

impl ResponseDeadline {
    /// Grants this long from now. Once [`Self::expired`] is waited for, the time can only be made longer.
    pub fn set(&self, timeout: Duration) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now() + timeout;
    }

    /// Returns when the time is over.
    pub async fn expired(&self) {
        while self.get() > Instant::now() {
            tokio::time::sleep_until(self.get()).await;
        }
    }

    fn get(&self) -> Instant {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
