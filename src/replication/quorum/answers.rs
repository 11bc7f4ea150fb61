//! The answers of replicas to one request. The coordinator is woken only when there are enough to decide.

use super::peers::CallError;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use tertulia_base::ids::NodeId;
use tertulia_protocol::op::Answer;

/// What one replica answered.
pub(crate) type NodeAnswer = (NodeId, Result<Answer, CallError>);

#[derive(Default)]
struct AnswerQueue {
    told: Vec<NodeAnswer>,
    /// How many answers are missing until the coordinator is woken.
    missing: usize,
    asker: Option<Waker>,
}

/// The sending end: each answer is put in here.
#[derive(Clone)]
pub(crate) struct Answers(Arc<Mutex<AnswerQueue>>);

/// The receiving end: the coordinator awaits the answers here.
pub(crate) struct Answered(Arc<Mutex<AnswerQueue>>);

fn lock(state: &Mutex<AnswerQueue>) -> MutexGuard<'_, AnswerQueue> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Both ends for one request. The receiving end is woken only once `fewest` replicas have answered.
pub(crate) fn answers(fewest: usize) -> (Answers, Answered) {
    let state = Arc::new(Mutex::new(AnswerQueue { missing: fewest, ..AnswerQueue::default() }));
    (Answers(state.clone()), Answered(state))
}

impl Answers {
    /// A replica answered.
    pub(crate) fn tell(&self, told: NodeAnswer) {
        let asker = {
            let mut state = lock(&self.0);
            state.told.push(told);
            state.missing = state.missing.saturating_sub(1);
            if state.missing == 0 { state.asker.take() } else { None }
        };
        if let Some(asker) = asker {
            asker.wake();
        }
    }
}

impl Answered {
    /// All answers since the last call, in order of arrival; at least one.
    pub(crate) async fn next(&mut self) -> Vec<NodeAnswer> {
        std::future::poll_fn(|context| {
            let mut state = lock(&self.0);
            if state.missing == 0 && !state.told.is_empty() {
                return Poll::Ready(std::mem::take(&mut state.told));
            }
            if !state.asker.as_ref().is_some_and(|asker| asker.will_wake(context.waker())) {
                state.asker = Some(context.waker().clone());
            }
            Poll::Pending
        })
        .await
    }

    /// The answers that came but were too few to wake the receiving end.
    pub(crate) fn rest(self) -> Vec<NodeAnswer> {
        std::mem::take(&mut lock(&self.0).told)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use futures_util::task::noop_waker_ref;
    use std::task::Context;

    const LOST: Result<Answer, CallError> = Err(CallError::Lost);

    #[test]
    fn the_asker_is_told_when_it_can_matter_and_of_each_from_then_on() {
        let (answers, mut answered) = answers(2);
        let mut context = Context::from_waker(noop_waker_ref());
        assert!(answered.next().boxed().poll_unpin(&mut context).is_pending());
        answers.tell((NodeId(1), LOST));
        assert!(answered.next().boxed().poll_unpin(&mut context).is_pending());
        answers.tell((NodeId(2), LOST));
        let both = answered.next().now_or_never().unwrap_or_default();
        assert_eq!(both, [(NodeId(1), LOST), (NodeId(2), LOST)]);
        assert!(answered.next().boxed().poll_unpin(&mut context).is_pending());
        answers.tell((NodeId(3), LOST));
        assert_eq!(answered.next().now_or_never(), Some(vec![(NodeId(3), LOST)]));
    }

    #[tokio::test]
    async fn the_last_needed_answer_wakes_the_waiter() {
        let (answers, mut answered) = answers(2);
        let waits = tokio::spawn(async move { answered.next().await.len() });
        for node in 1..=2 {
            tokio::task::yield_now().await;
            assert!(!waits.is_finished());
            answers.tell((NodeId(node), LOST));
        }
        assert_eq!(waits.await.ok(), Some(2));
    }

    #[test]
    fn what_was_too_little_is_there_at_the_end() {
        let (answers, answered) = answers(2);
        answers.tell((NodeId(1), LOST));
        assert_eq!(answered.rest(), [(NodeId(1), LOST)]);
    }
}
