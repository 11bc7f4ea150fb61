//! A manager ends a consumer's lease, for example one of twelve hours whose consumer has died.
//!
//! The broker makes the receipt that the consumer has, and releases the message with it. So the replicas judge and
//! record this like any release [R57].

use super::Messaging;
use super::receipts::{Receipt, fingerprint};
use super::settle::{Settlement, Verdict};
use super::sources::Source;
use crate::{Action, BrokerResult, Caller, Outcome, Refusal, ReleaseOutcome};
use tertulia_protocol::lease::Attempt;
use tertulia_protocol::record::Right;

impl Messaging {
    /// Releases a message whoever holds it. `release` says how; its receipt is not looked at.
    ///
    /// # Errors
    /// `QueueNotFound`, `Forbidden`, `MessageNotFound` for a text that is no id of its messages, `NotLeased`, `Invalid`
    /// as of [`Self::settle`], `Overloaded`, `NotEnoughReplicas`.
    pub async fn end_lease(
        &self,
        by: &Caller,
        source: Source<'_>,
        id: &str,
        release: Settlement,
    ) -> BrokerResult<()> {
        let Action::Release { outcome, .. } = release.action else { return Err(Refusal::Internal) };
        let (reading, parsed) = self.reading_with(by, source, Right::Manage, id).await?;
        let (stream, reader, address) = (&reading.stream, reading.reader, &reading.address);
        let running = match self.operations.running_leases(stream, reader, parsed.dot()).await {
            Ok(running) => running,
            Err(Some(why)) => return Err(self.refusal_of(address, why).await),
            Err(None) => return Err(Refusal::NotEnoughReplicas { outcome: Outcome::NotStored }),
        };
        for Attempt { place, requester, counter, receive_count, failure_count, .. } in running {
            let receipt = Receipt {
                generation: stream.generation,
                reader,
                address: fingerprint(address),
                place,
                requester,
                counter,
                receive_count,
                failure_count,
                // As for a lease that seems over, a majority is asked before anything is written [F4].
                expires_ms: 0,
            };
            let settlement =
                Settlement { receipt: receipt.seal(&self.receipts), ..release.clone() };
            match self.settle_with(Right::Manage, by, source, vec![settlement]).await?.pop() {
                Some(Verdict::Done { .. }) => {
                    let detail =
                        format!("message={id} failed={}", outcome != ReleaseOutcome::HandedBack);
                    by.note("end_lease", (address.kind(), &address.to_string()), &detail);
                    return Ok(());
                }
                Some(Verdict::Lost | Verdict::Invalid) => {}
                Some(Verdict::Refused(refusal)) => return Err(refusal),
                Some(Verdict::Unknown) | None => {
                    return Err(Refusal::NotEnoughReplicas { outcome: Outcome::Unknown });
                }
            }
        }
        Err(Refusal::NotLeased)
    }
}
