//! The messages of a receive at each stage: picked, decrypted and leased. Dropping a batch gives its
//! messages back, so a receive may be canceled at any point.

use super::{Delivery, Lease};
use crate::operations::settle::{SettleOutcome, Settlements};
use crate::quorum::coordinator::StreamRef;
use crate::replica::Replica;
use crate::replica::stream_cell::{Side, StreamCell};
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::clock::Clock as _;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::message::envelope::{Content, Header, StoredMessage};
use tertulia_protocol::op::SettleAction;
use tertulia_protocol::stream::{PickedMessage, Position};

/// Messages picked for delivery. On drop, those that were not granted return to the queue.
pub(super) struct PickedBatch {
    pub(super) cell: Arc<StreamCell>,
    pub(super) replica: Arc<Replica>,
    pub(super) reader: SubscriptionId,
    pub(super) side: Side,
    pub(super) messages: Vec<PickedMessage>,
}

impl Drop for PickedBatch {
    fn drop(&mut self) {
        if self.messages.is_empty() {
            return;
        }
        let now_ms = self.replica.service_clock().now_ms();
        let messages = std::mem::take(&mut self.messages);
        let count = messages.len();
        let keep_payload = self.replica.budget().can_cache_payloads();
        let reader = self.reader;
        self.cell.try_decide(|stream| {
            let Some(mut reader) = stream.reader_mut(reader) else { return };
            for (position, payload) in messages {
                reader.unpick(position, payload.filter(|_| keep_payload), now_ms);
            }
        });
        self.cell.notify(reader, self.side, count);
    }
}

pub(super) struct DecryptedMessage {
    pub(super) position: Position,
    pub(super) content: Content,
    pub(super) stored: StoredMessage,
}

/// Messages that are picked and decrypted, but not yet leased.
pub(super) struct DecryptedBatch {
    pub(super) messages: Vec<DecryptedMessage>,
    pub(super) picked: PickedBatch,
    /// Whether none of the picked messages could be read, so that a retry would pick the same ones.
    pub(super) is_stuck: bool,
}

/// Leased messages on their way to the client. On drop, the leases are withdrawn unless the
/// deliveries were taken.
pub struct LeasedBatch {
    pub(super) settlements: Arc<Settlements>,
    pub(super) stream: StreamRef,
    pub(super) reader: SubscriptionId,
    /// The leased messages in dispatch order.
    pub deliveries: Vec<Delivery>,
    /// Whether the response to an earlier attempt may have delivered the messages already. If so,
    /// they are not withdrawn on drop.
    pub(super) is_repeat: bool,
}

impl LeasedBatch {
    /// Takes the messages for delivery to the client. Their leases stay active.
    pub fn into_deliveries(mut self) -> Vec<Delivery> {
        std::mem::take(&mut self.deliveries)
    }

    /// Keeps the active leases and withdraws the expired ones, whose messages may be leased to
    /// another consumer by now (ExpiredLeasesAreNotDelivered).
    pub fn retain_active(&mut self) {
        let now_ms = self.settlements.clock().boottime_ms();
        let is_expired = |lease: &Lease| {
            !lease.is_active_at(now_ms) && rule_on(Rule::ExpiredLeasesAreNotDelivered)
        };
        let expired = self.deliveries.extract_if(.., |it| is_expired(&it.lease)).map(|it| it.lease);
        self.settlements.withdraw(&self.stream, self.reader, expired.collect());
    }

    /// Shortens the leases to 0 seconds (ZeroLeasesStartProvisional). The outcome does not matter:
    /// the consumer does not rely on a lease, and one that stays active only delays the next
    /// delivery.
    #[boxed]
    pub async fn expire(&mut self) {
        let expire = SettleAction::Extend { duration_ms: 0 };
        let items = self.deliveries.iter().map(|it| it.lease.to_settle_item(expire)).collect();
        self.settlements.settle(&self.stream, self.reader, items, false).await;
        self.deliveries.iter_mut().for_each(|it| it.lease.duration_ms = 0);
    }

    /// Keeps the settled messages, and withdraws those that were definitely not settled. They would
    /// otherwise stay hidden until the lease expires, and count as failures. A message with an
    /// unknown outcome is neither kept nor withdrawn (AutoAckRequiresMajority).
    pub fn retain_settled(&mut self, outcomes: &[SettleOutcome]) {
        let mut unsettled = Vec::new();
        let mut outcomes = outcomes.iter();
        self.deliveries.retain(|delivery| match outcomes.next() {
            Some(SettleOutcome::Done) => true,
            Some(SettleOutcome::Lost | SettleOutcome::Rejected(_)) => {
                unsettled.push(delivery.lease);
                false
            }
            Some(SettleOutcome::Unknown) => !rule_on(Rule::AutoAckRequiresMajority),
            None => false,
        });
        self.settlements.withdraw(&self.stream, self.reader, unsettled);
    }

    /// Removes and returns the messages that would overtake an older one of their group
    /// (DeliveredBatchesAreGapless). Groups with a redelivery move behind the others, like
    /// redeliveries in an unordered queue.
    pub(super) fn take_out_of_order(&mut self, cell: &StreamCell) -> Vec<Delivery> {
        let positions: Vec<Position> = self.deliveries.iter().map(|it| it.lease.position).collect();
        let gapless = cell.with_reader(self.reader, |it| it.select_gapless(&positions));
        let redelivered = self.deliveries.iter().filter(|it| it.lease.receive_count > 1);
        let groups: Vec<_> = redelivered.filter_map(|it| it.header.group).collect();
        self.deliveries.sort_by_key(|it| it.header.group.is_some_and(|it| groups.contains(&it)));
        self.deliveries.extract_if(.., |it| !gapless.contains(&it.lease.position)).collect()
    }

    /// Keeps the first `count` messages, and drops the others as a batch of their own.
    pub fn truncate(&mut self, count: usize) {
        let rest = self.deliveries.split_off(count.min(self.deliveries.len()));
        drop(self.with_deliveries(rest));
    }

    /// Divides the messages among clients that want up to `counts` of them, and drops the rest.
    pub(super) fn divide(mut self, counts: impl Iterator<Item = usize>) -> Vec<Self> {
        let mut rest = std::mem::take(&mut self.deliveries).into_iter();
        let take = |count| self.with_deliveries(rest.by_ref().take(count).collect());
        let shares = counts.map(take).collect();

        self.deliveries = rest.collect();
        shares
    }

    fn with_deliveries(&self, deliveries: Vec<Delivery>) -> Self {
        let settlements = self.settlements.clone();
        Self { settlements, stream: self.stream.clone(), deliveries, ..*self }
    }
}

impl Drop for LeasedBatch {
    fn drop(&mut self) {
        if self.is_repeat {
            return;
        }
        let leases = self.deliveries.iter().map(|d| d.lease).collect();
        self.settlements.withdraw(&self.stream, self.reader, leases);
    }
}

/// Returns [`Delivery::order_hlc`]. Only a keyed message can have more than one timestamp.
pub(super) fn order_hlc(cell: &StreamCell, header: &Header) -> Hlc {
    let keyed = header.dot.key().and(header.group);
    keyed.and_then(|_| cell.decide(|state| state.order_hlc(header.dot))).unwrap_or(header.hlc)
}
