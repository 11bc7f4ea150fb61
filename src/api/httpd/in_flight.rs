//! The limit on concurrent requests. A request that is only waiting can release its slot early.

use metrics::Gauge;
use parking_lot::Mutex;
use poem::Request;
use poem::error::ResponseError;
use poem::http::StatusCode;
use std::sync::Arc;
use tertulia_base::ids::UserId;
use tertulia_base::limits;
use tertulia_base::memory::Account;
use tertulia_base::shares::{FairPermit, FairPool};

/// The client has used up its share of this node's request slots. The request was not processed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("you have too many requests in flight on this node; reduce concurrency and retry")]
pub struct TooManyRequests;

impl ResponseError for TooManyRequests {
    fn status(&self) -> StatusCode {
        StatusCode::SERVICE_UNAVAILABLE
    }
}

/// The pool of request slots, shared fairly among users. All anonymous clients count as one user.
/// Clones share the pool.
#[derive(Clone)]
pub struct RequestSlots {
    pool: FairPool<Option<UserId>>,
    /// Counts the occupied slots.
    in_flight: Gauge,
}

impl RequestSlots {
    /// Creates a pool of `slots_max` slots. The metrics recorder must already be installed.
    pub fn new(slots_max: usize) -> Self {
        let in_flight = metrics::gauge!("tertulia_http_requests_in_flight");
        Self { pool: FairPool::new(slots_max), in_flight }
    }

    /// Acquires a slot for a request and attaches a [`SlotHandle`] to the request for its handler.
    /// A request without an account does not use a slot.
    ///
    /// # Errors
    /// Returns [`TooManyRequests`] if the account's user has used up their share.
    pub fn acquire(
        &self,
        request: &mut Request,
        account: Option<&Account>,
    ) -> Result<SlotGuard, TooManyRequests> {
        let permit = account.map(|account| self.acquire_permit(account.user())).transpose()?;
        let slot_handle = SlotHandle { slots: self.clone(), slot: Arc::new(Mutex::new(permit)) };
        request.set_data(slot_handle.clone());
        Ok(SlotGuard(slot_handle))
    }

    fn acquire_permit(&self, user: Option<UserId>) -> Result<SlotPermit, TooManyRequests> {
        let Some(permit) = self.pool.try_acquire(user) else {
            let reason = "too_many_requests";
            metrics::counter!("tertulia_http_rejected_total", "reason" => reason).increment(1);
            return Err(TooManyRequests);
        };

        self.in_flight.increment(1.0);
        Ok(SlotPermit { _permit: permit, in_flight: self.in_flight.clone() })
    }
}

impl Default for RequestSlots {
    fn default() -> Self {
        Self::new(limits::REQUESTS_IN_FLIGHT_MAX)
    }
}

/// A handler's handle to its request slot. Extract it with `Data<&SlotHandle>` or `request.data()`.
#[derive(Clone)]
pub struct SlotHandle {
    slots: RequestSlots,
    slot: Arc<Mutex<Option<SlotPermit>>>,
}

impl SlotHandle {
    /// Releases the slot when the request starts to wait. Waiting requests are limited separately.
    pub fn release(&self) {
        self.slot.lock().take();
    }

    /// Acquires an additional slot for work that counts as a request, such as a WebSocket
    /// operation.
    ///
    /// # Errors
    /// Returns [`TooManyRequests`] if the user has used up their share.
    pub fn acquire_another(&self, user: UserId) -> Result<SlotPermit, TooManyRequests> {
        self.slots.acquire_permit(Some(user))
    }
}

/// Occupies a slot until dropped.
pub struct SlotPermit {
    _permit: FairPermit<Option<UserId>>,
    in_flight: Gauge,
}

impl Drop for SlotPermit {
    fn drop(&mut self) {
        self.in_flight.decrement(1.0);
    }
}

/// Releases the slot when the request finishes or is dropped, even if its [`SlotHandle`] still
/// exists.
pub struct SlotGuard(SlotHandle);

impl Drop for SlotGuard {
    fn drop(&mut self) {
        self.0.release();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tertulia_base::memory::Memory;

    /// Acquires a slot for a request by `user`, and returns the guard and the handler's handle.
    fn acquire(slots: &RequestSlots, user: u8) -> Result<(SlotGuard, SlotHandle), TooManyRequests> {
        let account = Memory::default().user_account(UserId([user; 16]), [192, 0, 2, 1].into());
        let mut request = Request::default();
        let slot = slots.acquire(&mut request, Some(&account))?;
        Ok((slot, request.data::<SlotHandle>().unwrap().clone()))
    }

    #[test]
    fn user_over_share_is_rejected_until_slot_is_released() {
        let slots = RequestSlots::new(2);
        let first = acquire(&slots, 1).unwrap();
        assert_eq!(acquire(&slots, 1).err().unwrap().status(), StatusCode::SERVICE_UNAVAILABLE);
        assert!(acquire(&slots, 2).is_ok());
        drop(first);
        assert!(acquire(&slots, 1).is_ok() && acquire(&slots, 1).is_ok());
    }

    #[test]
    fn waiting_request_releases_its_slot() {
        let slots = RequestSlots::new(1);
        let (_slot, waiting) = acquire(&slots, 1).unwrap();
        waiting.release();
        assert!(acquire(&slots, 1).is_ok());
    }

    #[test]
    fn slot_does_not_outlive_its_request() {
        let slots = RequestSlots::new(1);
        let (slot, _handle) = acquire(&slots, 1).unwrap();
        drop(slot);
        assert!(acquire(&slots, 1).is_ok());
    }
}
