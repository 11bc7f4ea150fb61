//! WebSocket operations that involve the broker's replicas. They make the same calls as the REST
//! routes and return the same responses and problems.

use super::frames::{self, FrameResult, Op};
use crate::messages::send_response;
use crate::settlements::settle_one;
use crate::topic_messages::publish_response;
use std::sync::Arc;
use tertulia_broker::error::BrokerError;
use tertulia_broker::{Action, Broker, Caller, Durability, Settlement, Source};
use tertulia_dto::convert::IntoBroker;
use tertulia_dto::problem::Problem;
use tertulia_dto::settlements::{lease_view, release_settlement};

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
    let settle = async |settlement: Settlement| {
        let source = broker.settler.receipt_source(&settlement.receipt).await;
        let source =
            source.inspect_err(|it| caller.audit_trail().log_denial("settle", None, it))?;
        let result = settle_one(broker, caller, source.as_source(), settlement).await;
        result.inspect_err(|problem| log_settle_denial(caller, source.as_source(), problem))
    };
    let log_denial = |operation: &'static str, object: (&str, &str), error: &BrokerError| {
        caller.audit_trail().log_denial(operation, Some(object), error);
    };
    match op {
        Op::Send(frame) => {
            let messages = frame.messages.into_iter().map(IntoBroker::into_broker).collect();
            let key = frame.idempotency_key.as_deref();
            let result =
                broker.producer.send(caller, &frame.queue, messages, Durability::Quorum, key).await;
            let result = result.inspect_err(|it| log_denial("send", ("queue", &frame.queue), it));
            send_response(result.map_err(to_frame_problem)?, "queue", &frame.queue)
                .map(FrameResult::Sent)
                .map_err(|problem| problem.with_name("queue", &frame.queue))
        }
        Op::Publish(frame) => {
            let messages = frame.messages.into_iter().map(IntoBroker::into_broker).collect();
            let durability = Durability::Quorum;
            let key = frame.idempotency_key.as_deref();
            let publish =
                broker.producer.publish(caller, &frame.topic, messages, durability, false, key);
            let result =
                publish.await.inspect_err(|it| log_denial("publish", ("topic", &frame.topic), it));
            publish_response(result.map_err(to_frame_problem)?, &frame.topic)
                .map(FrameResult::Published)
                .map_err(|problem| problem.with_name("topic", &frame.topic))
        }
        Op::Ack(frame) => settle(Settlement::new(frame.receipt, Action::Ack))
            .await
            .map(|_| FrameResult::NoContent),
        Op::Release(frame) => {
            let release =
                release_settlement(frame.receipt, frame.outcome, frame.delay_seconds, frame.reason);
            settle(release).await.map(|_| FrameResult::NoContent)
        }
        Op::Extend(frame) => {
            let action = Action::Extend { lease_seconds: frame.lease_seconds };
            let settlement = Settlement::new(frame.receipt.clone(), action);
            let lease = settle(settlement).await?.ok_or_else(frames::internal_error)?;
            Ok(FrameResult::Lease(lease_view(frame.receipt, &lease)))
        }
        _ => Err(frames::internal_error()),
    }
}
