//! Deletes messages by their receipts, as Amazon SQS does. Unlike an acknowledgment, such a deletion
//! reports whether the message is gone, not whether the caller still held its lease.

use super::{Action, PendingSettlements, SettleStatus, Settlement};
use crate::messages::Messaging;
use crate::messages::sources::{Source, SourceInfo};
use crate::{BrokerResult, Caller};
use tertulia_base::boxed;
use tertulia_protocol::op::SettleAction;
use tertulia_protocol::record::Permission;
use tertulia_protocol::settings::Ordering;
use tertulia_protocol::stream::{MessageId, MessageState};
use tertulia_replication::operations::settle::SettleOutcome;

impl Messaging {
    /// Deletes messages from a queue. Returns one status per receipt, in order, which is `Done` only
    /// if the message is no longer in the queue.
    ///
    /// Any receipt of a message deletes it, except with `ordering: group`. There an outdated one is
    /// `Lost`, because the group must stay blocked while another consumer has the message [G23].
    ///
    /// # Errors
    /// The same as [`Self::settle`].
    #[boxed]
    pub async fn delete_received(
        &self,
        caller: &Caller,
        queue: &str,
        receipts: Vec<String>,
    ) -> BrokerResult<Vec<SettleStatus>> {
        let acks = receipts.into_iter().map(|it| Settlement::new(it, Action::Ack)).collect();
        let source = Source::Queue(queue);
        let mut pending =
            self.prepare_settlements(Permission::Receive, caller, source, acks).await?;
        if pending.info.delivery.ordering != Ordering::Group {
            // A removal ignores leases, so it cannot be late.
            pending.on_time.append(&mut pending.late);
            pending.on_time.iter_mut().for_each(|(_, item)| item.action = SettleAction::Remove);
        }
        self.run_settlements(&mut pending).await;
        let PendingSettlements { info, receipts, results, .. } = &mut pending;
        for (receipt, result) in receipts.iter_mut().zip(results) {
            match (receipt, result) {
                // The message was deleted along with an earlier queue of this name.
                (Err(status @ SettleStatus::Lost), _) => {
                    *status = SettleStatus::Done { lease: None }
                }
                (Ok(receipt), Some(outcome @ (SettleOutcome::Lost | SettleOutcome::Unknown))) => {
                    let id = MessageId::from_position(receipt.position);
                    *outcome = self.resolve_failed_delete(info, id, *outcome).await;
                }
                _ => {}
            }
        }
        Ok(self.finish_settlements(pending).await)
    }

    /// Completes a deletion that failed because its message is dead or has left the queue. Replicas
    /// reject the receipt of a moved message [R58], and abstain on one whose key they have
    /// forgotten [F1]. Returns `outcome` if the message can still be delivered.
    async fn resolve_failed_delete(
        &self,
        info: &SourceInfo,
        id: MessageId,
        outcome: SettleOutcome,
    ) -> SettleOutcome {
        let is_gone = |state| {
            matches!(state, MessageState::Dead | MessageState::Expired | MessageState::Settled)
        };
        match self.operations.browser.find(&info.stream, info.reader, id, u64::MAX).await {
            // A dead letter is leased while it is moved to its dead-letter queue.
            Ok(Some(message)) if message.dead_letter.is_none() && !is_gone(message.state) => {
                outcome
            }
            Ok(_) => match self.operations.purger.remove(&info.stream, info.reader, id).await {
                SettleOutcome::Done => SettleOutcome::Done,
                _ => SettleOutcome::Unknown,
            },
            Err(_) => SettleOutcome::Unknown,
        }
    }
}
