//! Per-request state that is available to every handler and extractor.

use super::legacy::{MomCall, MomOperation};
use crate::aws::{AwsAction, AwsRequest};
use crate::connection_cache::ConnectionCache;
use crate::operations::Operation;
use crate::state::ApiState;
use crate::worker::InvalidHeader;
use parking_lot::Mutex;
use poem::{FromRequest, Request, RequestBody};
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tertulia_base::inline::InlineStr;
use tertulia_base::limits;
use tertulia_base::workers::WorkerIdentity;
use tertulia_broker::audit::AuditTrail;
use tertulia_broker::{Caller, RequestOrigin};
use tokio::time::Instant;

/// Information about a request, collected before its handler runs.
pub struct RequestInfo {
    pub app: Arc<ApiState>,
    pub connection: ConnectionCache,
    /// Identifies the request in the response and in the log.
    pub request_id: String,
    /// The entry in the operations table that matches the method and path, if any.
    pub operation: Option<&'static Operation>,
    /// Set if the request targets a legacy MOM route.
    pub mom: Option<MomCall>,
    /// Set if the request is for an AWS API.
    pub aws: Option<AwsRequest>,
    /// The decoded query parameters, in request order. Empty for an AWS API.
    pub query: Vec<(String, String)>,
    /// The `traceparent` header, if it is present and valid.
    pub traceparent: Option<String>,
    /// The worker that the headers name, if any.
    pub worker: Result<Option<Arc<WorkerIdentity>>, InvalidHeader>,
    /// The client's IP address.
    pub address: IpAddr,
    /// Whether the settings trust local clients, and the request appears to come from one. Always
    /// false for an operation that requires authentication.
    pub is_local: bool,
    /// Whether the client's request was not encrypted.
    pub is_plain_http: bool,
    /// The caller that was authenticated during admission, and the time of admission. Set only for
    /// routes that require authentication.
    pub admitted: OnceLock<(Caller, Instant)>,
    /// The caller's name for the access log. Set after authentication.
    pub user: OnceLock<InlineStr>,
    /// Collects the request's audit record.
    pub audit: Arc<AuditTrail>,
    pub deadline: ResponseDeadline,
}

/// An extractor for the shared [`RequestInfo`].
#[derive(Clone)]
pub struct RequestContext(pub Arc<RequestInfo>);

impl Deref for RequestContext {
    type Target = RequestInfo;

    fn deref(&self) -> &RequestInfo {
        &self.0
    }
}

impl RequestContext {
    /// Returns the context that the middleware attached to the request.
    ///
    /// # Panics
    /// Panics if the request did not pass through the middleware.
    pub fn from_extensions(request: &Request) -> Self {
        request.data::<Self>().expect("the middleware attaches a context to every request").clone()
    }
}

impl RequestInfo {
    /// Returns whether the request is a write operation.
    pub fn is_write(&self) -> bool {
        self.operation.is_some_and(|op| !op.is_read)
            || self.mom.is_some_and(MomCall::is_write)
            || self.aws_action().is_some_and(|action| !action.is_read)
    }

    /// Returns whether the request is a write, or a legacy `GET` that consumes a message.
    pub fn has_side_effects(&self) -> bool {
        self.is_write() || self.mom_operation().is_some_and(|op| !op.is_safe())
    }

    /// Returns whether the request is a liveness or readiness probe. Probes are served even under
    /// overload.
    pub fn is_probe(&self) -> bool {
        self.operation.is_some_and(|op| op.is_probe)
    }

    /// Returns whether the request requires authentication.
    pub fn requires_auth(&self) -> bool {
        self.operation.is_some_and(Operation::requires_auth)
            || self.mom_operation().is_some_and(MomOperation::requires_auth)
            || self.aws.is_some()
    }

    /// Returns the route's body size limit in bytes, or `None` if only the node-wide limit applies.
    pub fn body_bytes_max(&self) -> Option<usize> {
        match self.operation {
            Some(op) => op.body_bytes_max(),
            None if self.requires_auth() => None,
            // Unknown routes get this limit too, because the body is read before the 404 is
            // returned.
            None => Some(limits::PUBLIC_BODY_BYTES_MAX),
        }
    }

    /// Returns whether the request imports messages or definitions.
    pub fn is_import(&self) -> bool {
        self.operation.is_some_and(|op| op.is_import)
    }

    /// Returns whether an administrator is importing messages or definitions.
    pub fn is_admin_import(&self) -> bool {
        self.is_import()
            && self
                .admitted
                .get()
                .is_some_and(|(caller, _)| self.app.broker.access.is_admin(caller))
    }

    /// Returns whether the access log has the request only at debug level if it succeeds.
    pub fn is_routine(&self) -> bool {
        self.operation.is_some_and(|op| op.is_routine) || self.is_message_operation()
    }

    /// Returns whether this is a legacy or AWS operation that clients call for every message.
    pub fn is_message_operation(&self) -> bool {
        self.mom_operation().is_some_and(MomOperation::is_message_operation)
            || self.aws_action().is_some_and(|action| action.is_message_operation)
    }

    pub(super) fn aws_action(&self) -> Option<&AwsAction> {
        self.aws.as_ref()?.action.get()
    }

    fn mom_operation(&self) -> Option<&'static MomOperation> {
        self.mom.and_then(|call| call.op)
    }

    /// Names the authenticated caller in the access log and in the audit record.
    pub fn set_caller(&self, caller: &Caller) {
        let _ = self.user.set(caller.name.as_str().into());
        // Most requests are not recorded. If one turns out to be, `admitted` supplies the caller.
        if !self.requires_auth() || self.audit.may_be_recorded() {
            caller.audit_trail();
        }
    }

    /// Returns the request's origin in the form that the broker expects.
    pub fn origin(&self) -> RequestOrigin {
        RequestOrigin {
            address: self.address,
            audit: Arc::clone(&self.audit),
            is_local: self.is_local,
            is_plain_http: self.is_plain_http,
            worker: self.worker.clone().unwrap_or_default(),
        }
    }
}

impl<'a> FromRequest<'a> for RequestContext {
    async fn from_request(request: &'a Request, _body: &mut RequestBody) -> poem::Result<Self> {
        Ok(Self::from_extensions(request))
    }
}

/// The deadline for a response (OperationsHaveDeadlines). The timeout starts once the body has been
/// read, and a long poll extends it by its wait time.
pub struct ResponseDeadline(Mutex<Instant>);

impl Default for ResponseDeadline {
    fn default() -> Self {
        Self(Mutex::new(Instant::now()))
    }
}

impl ResponseDeadline {
    /// Sets the deadline to `timeout` from now. Once [`Self::expired`] is being awaited, the
    /// deadline can only be extended.
    pub fn set(&self, timeout: Duration) {
        *self.0.lock() = Instant::now() + timeout;
    }

    /// Waits until the deadline has passed.
    #[inline]
    pub async fn expired(&self) {
        while self.get() > Instant::now() {
            tokio::time::sleep_until(self.get()).await;
        }
    }

    fn get(&self) -> Instant {
        *self.0.lock()
    }
}
