//! Receipts: the sealed proof that a client holds a message. They name queue, message and lease,
//! so that any node can use them without looking anything up.

use super::Messaging;
use super::consumers::SourceName;
use super::sources::{Address, SourceInfo};
use crate::objects::record_name;
use crate::{BrokerError, BrokerResult, Outcome};
use serde::{Deserialize, Serialize};
use tertulia_base::encode::encode;
use tertulia_base::ids::{Generation, RequesterId, SubscriptionId};
use tertulia_base::limits::PROPOSAL_TIMEOUT;
use tertulia_protocol::op::{SettleAction, SettleItem};
use tertulia_protocol::stream::Position;
use tertulia_replication::operations::receive::Lease;
use tertulia_security::ReceiptCipher;

/// Bytes of a receipt before it is sealed, about.
const ENCODED_BYTES_HINT: usize = 160;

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
    pub position: Position,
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
    pub fn encrypt(&self, cipher: &ReceiptCipher) -> String {
        cipher.encrypt(&encode(self, ENCODED_BYTES_HINT))
    }

    /// Opens a receipt that any node of this cluster sealed; `None` for any other text.
    #[must_use]
    pub fn decrypt(cipher: &ReceiptCipher, text: &str) -> Option<Self> {
        postcard::from_bytes(&cipher.decrypt(text)?).ok()
    }

    /// The request to the replicas to settle the message.
    pub(crate) fn to_settle_item(&self, action: SettleAction) -> SettleItem {
        let Self { position, requester, counter, receive_count, failure_count, .. } = *self;
        SettleItem { position, requester, counter, receive_count, failure_count, action }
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
    /// `InvalidReceipt` for a text that is no receipt, `QueueNotFound`, `SubscriptionNotFound`,
    /// `NotEnoughReplicas`.
    pub async fn receipt_source(&self, receipt: &str) -> BrokerResult<SourceName> {
        let receipt = self.decrypt_receipt(receipt).ok_or(BrokerError::InvalidReceipt)?;
        if let Ok(source) = self.find_source_locally(&receipt) {
            return Ok(source);
        }
        // A receipt has no name to ask the homes by: this node waits for the news of all members [R41].
        if !self.registers.wait_for_sync(PROPOSAL_TIMEOUT).await {
            return Err(BrokerError::NotEnoughReplicas { outcome: Outcome::NotStored });
        }
        self.find_source_locally(&receipt)
    }

    fn find_source_locally(&self, receipt: &Receipt) -> BrokerResult<SourceName> {
        if receipt.reader == SubscriptionId::QUEUE {
            let entry = self.catalog.stream_by_generation(receipt.generation);
            let (key, _) = entry.ok_or(BrokerError::QueueNotFound)?;
            return Ok(SourceName::Queue(record_name(&key)));
        }
        let entry = self.catalog.subscription_by_generation(Generation(receipt.reader.0));
        let entry = entry.map(|(key, _)| record_name(&key));
        let names = entry.as_deref().and_then(|name| name.split_once('/'));
        let (topic, name) = names.ok_or(BrokerError::SubscriptionNotFound)?;
        Ok(SourceName::Subscription { topic: topic.to_owned(), name: name.to_owned() })
    }

    pub(crate) fn issue_receipt(
        &self,
        info: &SourceInfo,
        lease: &Lease,
        expires_ms: u64,
    ) -> String {
        let receipt = Receipt {
            generation: info.stream.generation,
            reader: info.reader,
            address: fingerprint(&info.address),
            position: lease.position,
            requester: lease.requester,
            counter: lease.counter,
            receive_count: lease.receive_count,
            failure_count: lease.failure_count,
            expires_ms,
        };
        receipt.encrypt(&self.receipts)
    }

    pub(crate) fn decrypt_receipt(&self, text: &str) -> Option<Receipt> {
        Receipt::decrypt(&self.receipts, text)
    }
}
