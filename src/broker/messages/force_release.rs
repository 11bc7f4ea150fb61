//! Force release lets a user with the manage permission revoke a lease, such as a 12-hour lease
//! held by a consumer that crashed.
//!
//! The broker reconstructs the consumer's receipt and releases the message with it, so the replicas
//! validate and record this like any other release [R57].

use super::Messaging;
use super::receipts::{Receipt, fingerprint};
use super::settle::{SettleStatus, Settlement};
use super::sources::Source;
use crate::{Action, BrokerError, BrokerResult, Caller, Outcome, ReleaseOutcome};
use tertulia_base::boxed;
use tertulia_protocol::lease::Attempt;
use tertulia_protocol::record::Permission;

impl Messaging {
    /// Releases a message regardless of who holds the lease. `release` supplies the outcome; its
    /// receipt is ignored.
    ///
    /// # Errors
    /// `QueueNotFound`, `Forbidden`, `MessageNotFound` if `id` is not valid for this source,
    /// `NotLeased`, `Overloaded`, `NotEnoughReplicas`.
    #[boxed]
    pub async fn force_release(
        &self,
        caller: &Caller,
        source: Source<'_>,
        id: &str,
        release: Settlement,
    ) -> BrokerResult<()> {
        let Action::Release { outcome, delay_seconds } = release.action else {
            return Err(BrokerError::Internal);
        };
        let (info, parsed_id) =
            self.resolve_message(caller, source, Permission::Manage, id).await?;
        // A failure can move the message to the dead-letter queue, where the caller may read it.
        if outcome != ReleaseOutcome::Requeue && info.delivery.dead_letter_queue.is_some() {
            self.resolve_source(caller, source, Permission::Receive).await?;
        }
        if delay_seconds.is_some_and(|seconds| seconds > 0) {
            self.authorize_delay(caller, source).await?;
        }
        let stream = &info.stream;
        let reader = info.reader;
        let address = &info.address;
        let leases =
            match self.operations.leases.active_leases(stream, reader, parsed_id.dot()).await {
                Ok(leases) => leases,
                Err(Some(error)) => return Err(self.translate_error(address, error).await),
                Err(None) => {
                    return Err(BrokerError::NotEnoughReplicas { outcome: Outcome::NotStored });
                }
            };
        for Attempt { position, requester, counter, receive_count, failure_count, .. } in leases {
            let receipt = Receipt {
                generation: stream.generation,
                reader,
                address: fingerprint(address),
                position,
                requester,
                counter,
                receive_count,
                failure_count,
                // Treat the lease as expired, so that a majority is queried before any write [F4].
                expires_ms: 0,
            };
            let settlement =
                Settlement { receipt: receipt.encrypt(&self.receipts), ..release.clone() };
            match self
                .settle_with_permission(Permission::Manage, caller, source, vec![settlement])
                .await?
                .pop()
            {
                Some(SettleStatus::Done { .. }) => {
                    let detail = format!("failed={}", outcome != ReleaseOutcome::Requeue);
                    caller.audit("force_release", (address.kind(), &address.to_string()), &detail);
                    return Ok(());
                }
                Some(SettleStatus::Lost | SettleStatus::Invalid) => {}
                Some(SettleStatus::Rejected(error)) => return Err(error),
                Some(SettleStatus::Unknown) | None => {
                    return Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown });
                }
            }
        }
        Err(BrokerError::NotLeased)
    }
}
