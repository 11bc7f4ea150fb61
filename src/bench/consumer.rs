//! A consumer on one connection. Each receive acknowledges the messages of the previous one.

use super::body::{message_label, parse};
use super::history::{HistoryOp, Span};
use super::ledger::{DeliveryKind, MessageNumber};
use super::shared::{ERROR_BACKOFF, RequestKind, Run, call, error_label};
use bytes::Bytes;
use serde::Deserialize;
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;
use tertulia_client::{Client, Request, RequestError, Response};
use tokio::sync::watch;

/// How long a receive request waits for messages (long polling).
const WAIT_SECONDS: u64 = 5;
/// The maximum length of the history label for a message that this run did not send. The label is
/// the start of the message's body.
const LABEL_CHARS_MAX: usize = 64;

/// Unlike the shared type, this borrows its strings and skips the fields that a run does not use.
#[derive(Deserialize)]
struct ReceiveResponse<'a> {
    #[serde(borrow)]
    messages: Vec<BenchMessage<'a>>,
    #[serde(borrow)]
    settlements: Option<AckResponse<'a>>,
}

#[derive(Deserialize)]
struct BenchMessage<'a> {
    /// Empty for a binary message, which the benchmark never sends.
    #[serde(borrow, default)]
    body: Cow<'a, str>,
    receipt: &'a str,
    fencing_token: i64,
}

#[derive(Deserialize)]
struct AckResponse<'a> {
    #[serde(borrow)]
    results: Vec<AckResult<'a>>,
}

#[derive(Deserialize)]
struct AckResult<'a> {
    status: &'a str,
}

/// The number and the receipt of a message to acknowledge.
type PendingAck = (MessageNumber, String);

/// Receives and acknowledges messages until `stop` is true. The messages that have been received
/// are acknowledged first.
pub(super) async fn consume(run: Arc<Run>, process: usize, mut stop: watch::Receiver<bool>) {
    let client = run.client.pinned(process);
    let path = format!("{}/leases", run.queue_path);
    let max = run.plan.receive_batch;
    let wait = Duration::from_secs(WAIT_SECONDS);
    let mut to_ack: Vec<PendingAck> = Vec::new();

    while !*stop.borrow() {
        let body = receive_body(max, &to_ack);
        let kind = if to_ack.is_empty() { RequestKind::Receive } else { RequestKind::Ack };
        let request = Request::post(&path).body(Bytes::from(body)).long_poll(wait);

        let invoked_ns = run.clock.now_ns();
        let result = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop), if to_ack.is_empty() => return,
            result = call(&run, &client, kind, request) => result,
        };
        let span = Span { process, invoked_ns, returned_ns: run.clock.now_ns() };

        let received = match &result {
            Ok(response) if response.status == 200 => {
                serde_json::from_slice::<ReceiveResponse<'_>>(&response.body).ok()
            }
            _ => None,
        };
        let settled = received.as_ref().and_then(|it| it.settlements.as_ref());
        record_acks(&run, span, &std::mem::take(&mut to_ack), settled, &result);

        let Some(received) = received else {
            run.stats().record_error(error_label(RequestKind::Receive, &result), 1);
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return,
                () = tokio::time::sleep(ERROR_BACKOFF) => continue,
            }
        };
        to_ack = record_deliveries(&run, span, &received.messages);
    }

    if !to_ack.is_empty() {
        acknowledge(&run, &client, process, &to_ack).await;
    }
}

/// Returns the body of a receive request. It waits for messages only if it acknowledges none.
fn receive_body(max: usize, to_ack: &[PendingAck]) -> String {
    match to_ack {
        [] => format!("{{\"max_messages\":{max},\"wait_seconds\":{WAIT_SECONDS}}}"),
        acks => format!("{{\"max_messages\":{max},\"settlements\":{}}}", ack_body(acks)),
    }
}

/// Records deliveries, and returns the numbers and receipts of the messages to acknowledge.
/// Messages that are not from this run are not acknowledged.
fn record_deliveries(run: &Run, span: Span, messages: &[BenchMessage<'_>]) -> Vec<PendingAck> {
    let mut to_ack = Vec::with_capacity(messages.len());

    let mut stats = run.stats();
    for message in messages {
        let parsed = parse(&run.name, &message.body);
        let kind = parsed
            .map_or(DeliveryKind::Unexpected, |(number, _)| run.ledger.record_delivery(number));
        match (kind, parsed) {
            (DeliveryKind::First, Some((number, due_ns))) => {
                stats.received += 1;
                stats.end_to_end.record(span.returned_ns.saturating_sub(due_ns));
                stats.last_received_ns = stats.last_received_ns.max(span.returned_ns);
                to_ack.push((number, message.receipt.to_owned()));
            }
            (DeliveryKind::Duplicate, Some((number, _))) => {
                stats.duplicates += 1;
                to_ack.push((number, message.receipt.to_owned()));
            }
            _ => stats.unexpected += 1,
        }
    }
    drop(stats);

    let ops = messages.iter().map(|message| {
        let label = match parse(&run.name, &message.body) {
            Some((number, _)) => message_label(&run.name, number),
            None => message.body.chars().take(LABEL_CHARS_MAX).collect(),
        };
        (HistoryOp::Receive(message.fencing_token), label)
    });
    run.history.record(span, ops);

    to_ack
}

/// Returns the settlement request that acknowledges the messages.
fn ack_body(to_ack: &[PendingAck]) -> String {
    // Receipts are base64url, so they need no escaping.
    let receipts: Vec<&str> = to_ack.iter().map(|(_, receipt)| receipt.as_str()).collect();
    format!("{{\"ack\":[\"{}\"]}}", receipts.join("\",\""))
}

/// Acknowledges messages without receiving more.
async fn acknowledge(run: &Run, client: &Client, process: usize, to_ack: &[PendingAck]) {
    let invoked_ns = run.clock.now_ns();
    let path = format!("{}/settlements", run.queue_path);
    let request = Request::post(&path).body(Bytes::from(ack_body(to_ack)));
    let result = call(run, client, RequestKind::Ack, request).await;
    let span = Span { process, invoked_ns, returned_ns: run.clock.now_ns() };

    let settled = result.as_ref().ok().and_then(|it| serde_json::from_slice(&it.body).ok());
    record_acks(run, span, to_ack, settled.as_ref(), &result);
}

/// Records the outcomes of acknowledgments. `settled` is `None` if their request failed.
fn record_acks(
    run: &Run,
    span: Span,
    acks: &[PendingAck],
    settled: Option<&AckResponse<'_>>,
    result: &Result<Response, RequestError>,
) {
    let outcomes = ack_outcomes(settled, acks.len());

    let mut stats = run.stats();
    for outcome in &outcomes {
        match *outcome {
            "done" => stats.acked += 1,
            "lost" => stats.record_error("ack lease-lost", 1),
            _ => stats.record_error(error_label(RequestKind::Ack, result), 1),
        }
    }
    drop(stats);

    let ops = acks
        .iter()
        .zip(outcomes)
        .map(|((number, _), outcome)| (HistoryOp::Ack(outcome), message_label(&run.name, *number)));
    run.history.record(span, ops);
}

/// Returns the outcome of each acknowledgment: `done`, `lost` or `unknown`.
fn ack_outcomes(settled: Option<&AckResponse<'_>>, count: usize) -> Vec<&'static str> {
    let to_outcome = |item: &AckResult<'_>| match item.status {
        "done" => "done",
        "lost" => "lost",
        _ => "unknown",
    };

    match settled {
        Some(response) if response.results.len() == count => {
            response.results.iter().map(to_outcome).collect()
        }
        _ => vec!["unknown"; count],
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn each_ack_gets_an_outcome() {
        let mixed = "{\"results\":[{\"status\":\"done\"},{\"status\":\"lost\"},\
                     {\"status\":\"invalid\"}],\"failed_count\":2}";
        let mixed: AckResponse<'_> = serde_json::from_str(mixed).unwrap();
        assert_eq!(ack_outcomes(Some(&mixed), 3), ["done", "lost", "unknown"]);
        for settled in [Some(&mixed), None] {
            assert_eq!(ack_outcomes(settled, 2), ["unknown"; 2]);
        }
    }

    #[test]
    fn receive_response_is_parsed_without_copying() {
        let text = "{\"messages\":[{\"id\":\"x\",\"receipt\":\"r\",\"body\":\"b\",\"fencing_token\":4,\
                    \"attributes\":{}},{\"receipt\":\"s\",\"body_base64\":\"AA==\",\"fencing_token\":1}]}";
        let received: ReceiveResponse<'_> = serde_json::from_str(text).unwrap();
        assert!(matches!(received.messages[0].body, Cow::Borrowed("b")));
        assert_eq!((received.messages[0].receipt, received.messages[0].fencing_token), ("r", 4));
        assert_eq!(received.messages[1].body, "");
    }
}
