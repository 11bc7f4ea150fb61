//! The cap on requests being worked on, and the way out of it for one that only waits.

use crate::base::ids::UserId;
use crate::base::limits;
use crate::base::memory::Account;
use crate::base::shares::{Share, Shares};
use poem::error::ResponseError;
use poem::http::StatusCode;
use poem::{Endpoint, IntoResponse, Middleware, Request, Response};
use std::sync::{Arc, Mutex, PoisonError};

/// The client has its share of the requests that this node works on. Nothing was done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node works on as many of your requests as it can")]
pub struct TooManyRequests;

impl ResponseError for TooManyRequests {
    fn status(&self) -> StatusCode {
        StatusCode::SERVICE_UNAVAILABLE
    }
}

/// Middleware: refuses a request with [`TooManyRequests`] when the user of its [`Account`] has its share of
/// the slots; all strangers count as one user. A request without an account takes no slot. Clones share the
/// slots. The request carries an [`InFlight`] to its handler.
#[derive(Clone)]
pub struct CapInFlight(Shares<Option<UserId>>);

impl CapInFlight {
    /// A cap of `slots_max` requests.
    #[must_use]
    pub fn new(slots_max: usize) -> Self {
        Self(Shares::new(slots_max))
    }

    fn take(&self, user: Option<UserId>) -> Result<Working, TooManyRequests> {
        let Some(share) = self.0.take(user) else {
            let reason = "too_many_requests";
            metrics::counter!("tertulia_http_refused_total", "reason" => reason).increment(1);
            return Err(TooManyRequests);
        };
        metrics::gauge!("tertulia_http_requests_in_flight").increment(1.0);
        Ok(Working { _share: share })
    }
}

impl Default for CapInFlight {
    fn default() -> Self {
        Self::new(limits::REQUESTS_IN_FLIGHT_MAX)
    }
}

impl<E: Endpoint> Middleware<E> for CapInFlight {
    type Output = Capped<E>;

    fn transform(&self, inner: E) -> Self::Output {
        Capped { inner, cap: self.clone() }
    }
}

/// An endpoint behind [`CapInFlight`].
pub struct Capped<E> {
    inner: E,
    cap: CapInFlight,
}

impl<E: Endpoint> Endpoint for Capped<E> {
    type Output = Response;

    async fn call(&self, mut request: Request) -> poem::Result<Self::Output> {
        let working = request.data::<Account>().map(|it| self.cap.take(it.user())).transpose()?;
        let in_flight = InFlight { cap: self.cap.clone(), slot: Arc::new(Mutex::new(working)) };
        let _running = SlotGuard(in_flight.clone());
        request.set_data(in_flight);
        self.inner.call(request).await.map(IntoResponse::into_response)
    }
}

/// A handler's hold on its own slot; extract it as `Data<&InFlight>` or `request.data()`.
#[derive(Clone)]
pub struct InFlight {
    cap: CapInFlight,
    slot: Arc<Mutex<Option<Working>>>,
}

impl InFlight {
    /// Gives the slot to others, when the request begins to wait. Waiting requests have a bound of their own.
    pub fn release(&self) {
        self.slot.lock().unwrap_or_else(PoisonError::into_inner).take();
    }

    /// Another slot of this node, for work that counts like a request, such as an operation of a WebSocket.
    ///
    /// # Errors
    /// [`TooManyRequests`], when the user has its share.
    pub fn another(&self, user: UserId) -> Result<Working, TooManyRequests> {
        self.cap.take(Some(user))
    }
}

/// A slot, until it is dropped.
pub struct Working {
    _share: Share<Option<UserId>>,
}

impl Drop for Working {
    fn drop(&mut self) {
        metrics::gauge!("tertulia_http_requests_in_flight").decrement(1.0);
    }
}

/// Frees the slot when the request ends or is dropped, even if an [`InFlight`] of it lives on.
struct SlotGuard(InFlight);

impl Drop for SlotGuard {
    fn drop(&mut self) {
        self.0.release();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::base::memory::Memory;
    use futures_util::poll;
    use poem::EndpointExt as _;
    use poem::endpoint::make;

    fn of_user(id: u8) -> Request {
        let account = Memory::default().of_user(UserId([id; 16]), [192, 0, 2, 1].into());
        Request::builder().extension(account).finish()
    }

    #[tokio::test]
    async fn above_its_share_a_user_is_refused_and_slots_come_back() {
        let cap = CapInFlight::new(2);
        let slow = make(|_| std::future::pending::<()>()).with(cap.clone());
        let quick = make(|_| async {}).with(cap);
        let mut first = Box::pin(slow.call(of_user(1)));
        assert!(poll!(first.as_mut()).is_pending());
        let refused = quick.call(of_user(1)).await.unwrap_err();
        assert!(refused.is::<TooManyRequests>());
        assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
        quick.call(of_user(2)).await.unwrap();
        // A request that is dropped half-way gives its slot back too.
        drop(first);
        quick.call(of_user(1)).await.unwrap();
        quick.call(of_user(1)).await.unwrap();
    }

    #[tokio::test]
    async fn a_request_that_waits_lends_its_slot() {
        let cap = CapInFlight::new(1);
        let waiting = make(|request: Request| async move {
            request.data::<InFlight>().unwrap().release();
            std::future::pending::<()>().await;
        });
        let waiting = waiting.with(cap.clone());
        let mut first = Box::pin(waiting.call(of_user(1)));
        assert!(poll!(first.as_mut()).is_pending());
        make(|_| async {}).with(cap).call(of_user(1)).await.unwrap();
    }

    #[tokio::test]
    async fn a_slot_does_not_outlive_its_request() {
        let kept = Arc::new(Mutex::new(Vec::new()));
        let app = make(move |request: Request| {
            kept.lock().unwrap().push(request.data::<InFlight>().cloned());
            async {}
        });
        let app = app.with(CapInFlight::new(1));
        app.call(of_user(1)).await.unwrap();
        app.call(of_user(1)).await.unwrap();
    }
}
