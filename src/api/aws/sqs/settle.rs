//! DeleteMessage, ChangeMessageVisibility and their batch forms.
//!
//! A delete succeeds only if its message is gone. A visibility change is a lease extension. That
//! includes a timeout of 0, which is not a release: the receipt stays valid until the next receive,
//! and the expired lease counts as a failure, so every receive counts toward `maxReceiveCount`.

use crate::batch::{self, BatchResponse};
use crate::call::{Call, in_range};
use crate::error::AwsError;
use serde::Deserialize;
use tertulia_base::limits::LEASE_SECONDS_MAX;
use tertulia_broker::{Action, BrokerError, Outcome, SettleStatus, Settlement, Source};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct DeleteRequest {
    queue_url: String,
    receipt_handle: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ChangeVisibilityRequest {
    queue_url: String,
    receipt_handle: String,
    visibility_timeout: i32,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct BatchRequest<T> {
    queue_url: String,
    entries: Vec<T>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct DeleteEntry {
    id: String,
    receipt_handle: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ChangeVisibilityEntry {
    id: String,
    receipt_handle: String,
    visibility_timeout: Option<i32>,
}

pub(super) async fn delete_message(
    call: &Call<'_>,
    request: DeleteRequest,
) -> Result<(), AwsError> {
    let settlement = Settlement::new(request.receipt_handle, Action::Ack);
    settle(call, &request.queue_url, vec![settlement]).await?.into_iter().collect()
}

pub(super) async fn delete_message_batch(
    call: &Call<'_>,
    request: BatchRequest<DeleteEntry>,
) -> Result<BatchResponse<()>, AwsError> {
    let to_entry = |it: DeleteEntry| (it.id, Ok(Settlement::new(it.receipt_handle, Action::Ack)));
    let entries = request.entries.into_iter().map(to_entry).collect();
    settle_batch(call, &request.queue_url, entries).await
}

pub(super) async fn change_visibility(
    call: &Call<'_>,
    request: ChangeVisibilityRequest,
) -> Result<(), AwsError> {
    let settlement = extension(request.receipt_handle, Some(request.visibility_timeout))?;
    settle(call, &request.queue_url, vec![settlement]).await?.into_iter().collect()
}

pub(super) async fn change_visibility_batch(
    call: &Call<'_>,
    request: BatchRequest<ChangeVisibilityEntry>,
) -> Result<BatchResponse<()>, AwsError> {
    let to_entry =
        |it: ChangeVisibilityEntry| (it.id, extension(it.receipt_handle, it.visibility_timeout));
    let entries = request.entries.into_iter().map(to_entry).collect();
    settle_batch(call, &request.queue_url, entries).await
}

fn extension(receipt: String, seconds: Option<i32>) -> Result<Settlement, AwsError> {
    let seconds = seconds.ok_or_else(|| AwsError::required("VisibilityTimeout"))?;
    let lease_seconds = in_range("VisibilityTimeout", seconds, 0..=LEASE_SECONDS_MAX)?;
    Ok(Settlement::new(receipt, Action::Extend { lease_seconds }))
}

/// Settles the valid entries of a batch, and reports the others as failed.
async fn settle_batch(
    call: &Call<'_>,
    queue_url: &str,
    entries: Vec<(String, Result<Settlement, AwsError>)>,
) -> Result<BatchResponse<()>, AwsError> {
    batch::check_ids(entries.iter().map(|(id, _)| id.as_str()))?;

    let mut results = Vec::new();
    let mut settlements = Vec::new();
    for (id, entry) in entries {
        results.push((id, entry.map(|settlement| settlements.push(settlement))));
    }

    if settlements.is_empty() {
        // A missing queue or permission still fails the whole request.
        call.queue(queue_url).await?;
    } else {
        let outcomes = settle(call, queue_url, settlements).await?;
        let valid = results.iter_mut().filter(|(_, result)| result.is_ok());
        valid.zip(outcomes).for_each(|((_, result), outcome)| *result = outcome);
    }

    BatchResponse::new(results)
}

/// Returns one result per settlement, in order.
async fn settle(
    call: &Call<'_>,
    queue_url: &str,
    settlements: Vec<Settlement>,
) -> Result<Vec<Result<(), AwsError>>, AwsError> {
    let is_delete = settlements.iter().all(|it| it.action == Action::Ack);
    let queue = call.queue_name(queue_url)?;
    let statuses = if is_delete {
        let receipts = settlements.into_iter().map(|it| it.receipt).collect();
        call.broker.settler.delete_received(call.caller, queue, receipts).await?
    } else {
        call.broker.settler.settle(call.caller, Source::Queue(queue), settlements).await?
    };
    Ok(statuses.into_iter().map(|status| to_result(status, is_delete)).collect())
}

fn to_result(status: SettleStatus, is_delete: bool) -> Result<(), AwsError> {
    match status {
        SettleStatus::Done { .. } => Ok(()),
        // Client libraries look for the first sentence of each text, which is that of SQS.
        SettleStatus::Lost if is_delete => Err(AwsError::invalid_parameter_value(
            "The receipt handle has expired. The message was received again or released, and was \
             not deleted; use its latest ReceiptHandle, or raise the VisibilityTimeout",
        )),
        SettleStatus::Lost => Err(AwsError::invalid_parameter_value(
            "Message does not exist or is not available for visibility timeout change. The \
             ReceiptHandle is outdated because the message was deleted, dead-lettered or received \
             again; stop extending it",
        )),
        SettleStatus::Invalid => Err(BrokerError::InvalidReceipt.into()),
        SettleStatus::Unknown => {
            Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown }.into())
        }
        SettleStatus::Rejected(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn delete_batch(statuses: [SettleStatus; 2]) -> Result<serde_json::Value, AwsError> {
        let results = statuses.map(|status| to_result(status, true));
        let response = BatchResponse::new(["a", "b"].map(String::from).into_iter().zip(results))?;
        Ok(serde_json::to_value(response).unwrap())
    }

    #[test]
    fn delete_with_unknown_outcome_is_never_a_success() {
        let response =
            delete_batch([SettleStatus::Done { lease: None }, SettleStatus::Unknown]).unwrap();
        assert_eq!(response["Successful"], json!([{"Id": "a"}]));
        assert_eq!(response["Failed"][0]["Code"], "ServiceUnavailable");
        assert_eq!(response["Failed"][0]["SenderFault"], false);
        let error = delete_batch([SettleStatus::Invalid, SettleStatus::Unknown]).unwrap_err();
        assert_eq!(error.status.as_u16(), 503);
    }
}
