//! The operations of a WebSocket that ask the broker's replicas: the same calls as the routes, and
//! the same answers and problems.

use super::frames::{self, FrameResult, Op};
use crate::dto::settlements::{LeaseView, release};
use crate::problem::Problem;
use crate::resources::messages::judge_batch;
use crate::resources::settlements::settle_one;
use crate::resources::topic_messages::judge_published;
use std::sync::Arc;
use tertulia_broker::refusal::Refusal;
use tertulia_broker::{Action, Broker, Caller, Durability, Settlement};

/// What a route calls a header is a field of the frame.
fn about_frame(refusal: Refusal) -> Problem {
    match refusal {
        Refusal::Invalid(mut faults) => {
            for fault in &mut faults {
                if fault.field == "header.Idempotency-Key" {
                    fault.field = "idempotency_key".to_owned();
                }
            }
            Problem::faults(faults)
        }
        other => other.into(),
    }
}

/// Does what the REST routes do.
pub(super) async fn perform(
    broker: &Arc<Broker>,
    by: &Caller,
    op: Op,
) -> Result<FrameResult, Problem> {
    broker.access.revalidate(by).await?;
    let settle = async |settlement: Settlement| {
        let source = broker.messages.source_of_receipt(&settlement.receipt).await?;
        settle_one(broker, by, source.as_source(), settlement).await
    };
    match op {
        Op::Send(it) => {
            let messages = it.messages.into_iter().map(Into::into).collect();
            let key = it.idempotency_key.as_deref();
            let sent = broker.messages.send(by, &it.queue, messages, Durability::Quorum, key).await;
            judge_batch(sent.map_err(about_frame)?).map(FrameResult::Sent)
        }
        Op::Publish(it) => {
            let messages = it.messages.into_iter().map(Into::into).collect();
            let (durability, key) = (Durability::Quorum, it.idempotency_key.as_deref());
            let publish = broker.messages.publish(by, &it.topic, messages, durability, false, key);
            judge_published(publish.await.map_err(about_frame)?).map(FrameResult::Published)
        }
        Op::Ack(it) => {
            settle(Settlement::new(it.receipt, Action::Ack)).await.map(|_| FrameResult::Done)
        }
        Op::Release(it) => {
            let release = release(it.receipt, it.outcome, it.delay_seconds, it.reason);
            settle(release).await.map(|_| FrameResult::Done)
        }
        Op::Extend(it) => {
            let action = Action::Extend { lease_seconds: it.lease_seconds };
            let settlement = Settlement::new(it.receipt.clone(), action);
            let lease = settle(settlement).await?.ok_or_else(frames::internal)?;
            Ok(FrameResult::Lease(LeaseView::new(it.receipt, &lease)))
        }
        _ => Err(frames::internal()),
    }
}
