//! Receipts: the sealed proof that a client holds a message. They name queue, message and lease,
//! so that any node can use them without looking anything up.

use super::Messaging;
use super::consumers::SourceName;
use super::sources::{Address, Reading};
use crate::objects::name_of;
use crate::{BrokerResult, Outcome, Refusal};
use serde::{Deserialize, Serialize};
use tertulia_base::encode::encode;
use tertulia_base::ids::{Generation, RequesterId, SubscriptionId};
use tertulia_base::limits::REGISTER_TIME;
use tertulia_protocol::op::{SettleAction, SettleItem};
use tertulia_protocol::stream::Place;
use tertulia_replication::operations::receive::Lease;
use tertulia_security::ReceiptSealer;

/// Bytes of a receipt before it is sealed, about.
const ROOM_BYTES: usize = 160;

/// The sealed content. Fields are only appended: receipts outlive an upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The stream.
    pub generation: Generation,
    /// The reader.
    pub reader: SubscriptionId,
    /// CRC-32C of the source's name: tells a receipt of an earlier source of that name from one of another
    /// source.
    pub address: u32,
    /// The message.
    pub place: Place,
    /// The holder.
    pub requester: RequesterId,
    /// The fence.
    pub counter: u64,
    /// Leases so far.
    pub receive_count: u32,
    /// Failures so far.
    pub failure_count: u32,
    /// When the lease was to end as of its beginning, wall time in ms. Only a hint: the replicas decide.
    pub expires_ms: u64,
}

impl Receipt {
    /// The text that a client gets.
    #[must_use]
    pub fn seal(&self, sealer: &ReceiptSealer) -> String {
        sealer.seal(&encode(self, ROOM_BYTES))
    }

    /// Opens a receipt that any node of this cluster sealed; `None` for any other text.
    #[must_use]
    pub fn open(sealer: &ReceiptSealer, text: &str) -> Option<Self> {
        postcard::from_bytes(&sealer.open(text)?).ok()
    }

    /// The request to the replicas to settle the message.
    pub(crate) fn item(&self, action: SettleAction) -> SettleItem {
        let Self { place, requester, counter, receive_count, failure_count, .. } = *self;
        SettleItem { place, requester, counter, receive_count, failure_count, action }
    }
}

/// The name's fingerprint in a receipt.
pub fn fingerprint(address: &Address) -> u32 {
    crc32c::crc32c(address.to_string().as_bytes())
}

impl Messaging {
    /// Where the message of a receipt comes from.
    ///
    /// # Errors
    /// `ReceiptInvalid` for a text that is no receipt, `QueueNotFound`, `SubscriptionNotFound`,
    /// `NotEnoughReplicas`.
    pub async fn source_of_receipt(&self, receipt: &str) -> BrokerResult<SourceName> {
        let receipt = self.open_receipt(receipt).ok_or(Refusal::ReceiptInvalid)?;
        if let Ok(source) = self.known_source(&receipt) {
            return Ok(source);
        }
        // A receipt has no name to ask the homes by: this node waits for the news of all members [R41].
        if !self.registers.hears_within(REGISTER_TIME).await {
            return Err(Refusal::NotEnoughReplicas { outcome: Outcome::NotStored });
        }
        self.known_source(&receipt)
    }

    fn known_source(&self, receipt: &Receipt) -> BrokerResult<SourceName> {
        if receipt.reader == SubscriptionId::QUEUE {
            let found = self.catalog.stream_by_generation(receipt.generation);
            let (key, _) = found.ok_or(Refusal::QueueNotFound)?;
            return Ok(SourceName::Queue(name_of(&key)));
        }
        let found = self.catalog.subscription_by_generation(Generation(receipt.reader.0));
        let found = found.map(|(key, _)| name_of(&key));
        let names = found.as_deref().and_then(|name| name.split_once('/'));
        let (topic, name) = names.ok_or(Refusal::SubscriptionNotFound)?;
        Ok(SourceName::Subscription { topic: topic.to_owned(), name: name.to_owned() })
    }

    pub(crate) fn seal_receipt(&self, reading: &Reading, lease: &Lease, expires_ms: u64) -> String {
        let receipt = Receipt {
            generation: reading.stream.generation,
            reader: reading.reader,
            address: fingerprint(&reading.address),
            place: lease.place,
            requester: lease.requester,
            counter: lease.counter,
            receive_count: lease.receive_count,
            failure_count: lease.failure_count,
            expires_ms,
        };
        receipt.seal(&self.receipts)
    }

    pub(crate) fn open_receipt(&self, text: &str) -> Option<Receipt> {
        Receipt::open(&self.receipts, text)
    }
}
