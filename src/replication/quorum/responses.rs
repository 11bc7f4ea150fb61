//! A channel for the responses to one request. It wakes the coordinator only once enough have
//! arrived to decide the outcome.

use super::peers::CallError;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::Arc;
use std::task::{Poll, Waker};
use tertulia_base::ids::NodeId;
use tertulia_protocol::op::Response;

/// One replica's response, or the reason why there is none.
pub(crate) type NodeResponse = (NodeId, Result<Response, CallError>);

/// Responses in order of arrival.
pub(crate) type Responses = SmallVec<[NodeResponse; 3]>;

#[derive(Default)]
struct ResponseQueue {
    responses: Responses,
    /// The number of responses still needed to wake the coordinator.
    missing: usize,
    waker: Option<Waker>,
    /// Whether the receiver is gone.
    is_closed: bool,
}

/// The sending half of the channel.
#[derive(Clone)]
pub(crate) struct ResponseSender(Arc<Mutex<ResponseQueue>>);

/// The receiving half of the channel, which the coordinator awaits.
pub(crate) struct ResponseReceiver(Arc<Mutex<ResponseQueue>>);

/// Creates the channel for one request. The receiver is not woken until `min_responses` replicas
/// have responded.
pub(crate) fn response_channel(min_responses: usize) -> (ResponseSender, ResponseReceiver) {
    let state =
        Arc::new(Mutex::new(ResponseQueue { missing: min_responses, ..ResponseQueue::default() }));
    (ResponseSender(state.clone()), ResponseReceiver(state))
}

impl ResponseSender {
    /// Returns whether the operation has stopped waiting.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.lock().is_closed
    }

    /// Queues a response, and wakes the receiver if enough have arrived.
    pub(crate) fn send(&self, response: NodeResponse) {
        let waker = {
            let mut state = self.0.lock();
            state.responses.push(response);
            state.missing = state.missing.saturating_sub(1);
            if state.missing == 0 { state.waker.take() } else { None }
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl ResponseReceiver {
    /// Waits for at least one response, and returns all that arrived since the last call, in order
    /// of arrival.
    pub(crate) async fn next(&mut self) -> Responses {
        std::future::poll_fn(|context| {
            let mut state = self.0.lock();
            if state.missing == 0 && !state.responses.is_empty() {
                return Poll::Ready(std::mem::take(&mut state.responses));
            }
            if !state.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
                state.waker = Some(context.waker().clone());
            }
            Poll::Pending
        })
        .await
    }

    /// Returns the queued responses, even if they were too few to wake the receiver.
    pub(crate) fn into_remaining(self) -> Responses {
        std::mem::take(&mut self.0.lock().responses)
    }
}

impl Drop for ResponseReceiver {
    fn drop(&mut self) {
        self.0.lock().is_closed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use futures_util::task::noop_waker_ref;
    use std::task::Context;

    const LOST: Result<Response, CallError> = Err(CallError::Lost);

    #[test]
    fn receiver_is_ready_at_threshold_and_after_each_later_response() {
        let (sender, mut receiver) = response_channel(2);
        let mut context = Context::from_waker(noop_waker_ref());
        assert!(receiver.next().boxed().poll_unpin(&mut context).is_pending());
        sender.send((NodeId(1), LOST));
        assert!(receiver.next().boxed().poll_unpin(&mut context).is_pending());
        sender.send((NodeId(2), LOST));
        let responses = receiver.next().now_or_never().unwrap_or_default();
        assert_eq!(responses[..], [(NodeId(1), LOST), (NodeId(2), LOST)]);
        assert!(receiver.next().boxed().poll_unpin(&mut context).is_pending());
        sender.send((NodeId(3), LOST));
        assert_eq!(receiver.next().now_or_never().unwrap_or_default()[..], [(NodeId(3), LOST)]);
    }

    #[tokio::test]
    async fn last_required_response_wakes_receiver() {
        let (sender, mut receiver) = response_channel(2);
        let waiter = tokio::spawn(async move { receiver.next().await.len() });
        for node in 1..=2 {
            tokio::task::yield_now().await;
            assert!(!waiter.is_finished());
            sender.send((NodeId(node), LOST));
        }
        assert_eq!(waiter.await.ok(), Some(2));
    }

    #[test]
    fn responses_below_threshold_are_not_lost() {
        let (sender, receiver) = response_channel(2);
        sender.send((NodeId(1), LOST));
        assert_eq!(receiver.into_remaining()[..], [(NodeId(1), LOST)]);
    }
}
