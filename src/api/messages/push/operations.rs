//! WebSocket operations that involve the broker's replicas. They make the same calls as the REST
//! routes and return the same responses and problems.

use super::frames::{self, FrameResult, Op};
use crate::messages::send_response;
use crate::settlements::settle_one;
use crate::topic_messages::publish_response;
use std::sync::Arc;
use tertulia_api_common::dto::convert::IntoBroker;
use tertulia_api_common::dto::problem::Problem;
use tertulia_api_common::dto::settlements::{lease_view, release_settlement};
use tertulia_broker::error::BrokerError;
use tertulia_broker::{Action, Broker, Caller, Durability, ExtendedLease, Settlement, Source};

/// Converts a broker error to a problem. An error that names the `Idempotency-Key` header is
/// changed to name the frame's `idempotency_key` field.
fn to_frame_problem(error: BrokerError) -> Problem {
    match error {
        BrokerError::Invalid(mut violations) => {
            for violation in &mut violations {
                if violation.field == "header.Idempotency-Key" {
                    violation.field = "idempotency_key".to_owned();
                }
            }
            Problem::from_violations(violations)
        }
        other => other.into(),
    }
}

/// Writes an audit record if a settlement was denied.
fn log_settle_denial(caller: &Caller, source: Source<'_>, problem: &Problem) {
    if problem.body.status == 403 {
        source.log_denial(caller, "settle", &BrokerError::Forbidden { required: "receive" });
    }
}

/// Executes an operation in the same way as the corresponding REST route.
pub(super) async fn execute(
    broker: &Arc<Broker>,
    caller: &Caller,
    op: Op,
) -> Result<FrameResult, Problem> {
    broker.access.revalidate(caller).await?;

    match op {
        Op::Send(frame) => send(broker, caller, frame).await,
        Op::Publish(frame) => publish(broker, caller, frame).await,
        Op::Ack(frame) => {
            let ack = Settlement {
                is_awaited: !frame.defer,
                ..Settlement::new(frame.receipt, Action::Ack)
            };
            settle(broker, caller, ack).await.map(|_| FrameResult::NoContent)
        }
        Op::Release(frame) => {
            let release =
                release_settlement(frame.receipt, frame.outcome, frame.delay_seconds, frame.reason);
            settle(broker, caller, release).await.map(|_| FrameResult::NoContent)
        }
        Op::Extend(frame) => {
            let action = Action::Extend { lease_seconds: frame.lease_seconds };
            let settlement = Settlement::new(frame.receipt.clone(), action);
            let lease =
                settle(broker, caller, settlement).await?.ok_or_else(frames::internal_error)?;
            Ok(FrameResult::Lease(lease_view(frame.receipt, &lease)))
        }
        _ => Err(frames::internal_error()),
    }
}

async fn send(
    broker: &Broker,
    caller: &Caller,
    frame: frames::Send,
) -> Result<FrameResult, Problem> {
    let queue = frame.queue.as_str();
    let messages = frame.messages.into_iter().map(IntoBroker::into_broker).collect();
    let key = frame.idempotency_key.as_deref();

    let results = broker
        .producer
        .send(caller, queue, messages, Durability::Quorum, key)
        .await
        .inspect_err(|error| caller.audit_trail().log_denial("send", Some(("queue", queue)), error))
        .map_err(to_frame_problem)?;

    send_response(results, "queue", queue)
        .map(FrameResult::Sent)
        .map_err(|problem| problem.with_name("queue", queue))
}

async fn publish(
    broker: &Broker,
    caller: &Caller,
    frame: frames::Publish,
) -> Result<FrameResult, Problem> {
    let topic = frame.topic.as_str();
    let messages = frame.messages.into_iter().map(IntoBroker::into_broker).collect();
    let key = frame.idempotency_key.as_deref();

    let results = broker
        .producer
        .publish(caller, topic, messages, Durability::Quorum, false, key)
        .await
        .inspect_err(|error| {
            caller.audit_trail().log_denial("publish", Some(("topic", topic)), error)
        })
        .map_err(to_frame_problem)?;

    publish_response(results, topic)
        .map(FrameResult::Published)
        .map_err(|problem| problem.with_name("topic", topic))
}

/// Settles one lease. A frame names no queue or subscription, so the receipt determines it.
async fn settle(
    broker: &Broker,
    caller: &Caller,
    settlement: Settlement,
) -> Result<Option<ExtendedLease>, Problem> {
    let source = broker
        .settler
        .receipt_source(&settlement.receipt)
        .await
        .inspect_err(|error| caller.audit_trail().log_denial("settle", None, error))?;

    settle_one(broker, caller, source.as_source(), settlement)
        .await
        .inspect_err(|problem| log_settle_denial(caller, source.as_source(), problem))
}
