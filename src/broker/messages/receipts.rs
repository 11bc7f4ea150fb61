//! Receipts: encrypted proof that a client holds a lease. A receipt identifies the source, message
//! and lease, so any node can use it without a lookup.

use super::Messaging;
use super::consumers::SourceName;
use super::sources::{Address, SourceInfo};
use crate::objects::record_name;
use crate::{BrokerError, BrokerResult, Outcome};
use serde::{Deserialize, Serialize};
use tertulia_base::boxed;
use tertulia_base::encode::encode;
use tertulia_base::ids::{Generation, RequesterId, SubscriptionId};
use tertulia_base::limits::PROPOSAL_TIMEOUT;
use tertulia_protocol::op::{SettleAction, SettleItem};
use tertulia_protocol::stream::Position;
use tertulia_replication::operations::receive::Lease;
use tertulia_security::ReceiptCipher;

/// The approximate size of a receipt before encryption.
const ENCODED_BYTES_HINT: usize = 160;

/// The plaintext of a receipt. Its fields must not change, because receipts stay valid across
/// upgrades.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// Identifies the stream.
    pub generation: Generation,
    pub reader: SubscriptionId,
    /// The CRC-32C of the source's name. Distinguishes a receipt for an earlier source with the
    /// same name from a receipt for an unrelated source.
    pub address: u32,
    /// Identifies the message.
    pub position: Position,
    /// Identifies the lease holder.
    pub requester: RequesterId,
    /// The fencing token.
    pub counter: u64,
    /// The number of times the message has been leased.
    pub receive_count: u32,
    /// The number of failed deliveries.
    pub failure_count: u32,
    /// The original expiry time of the lease (wall clock, ms). This is only a hint; the replicas
    /// decide.
    pub expires_ms: u64,
}

impl Receipt {
    /// Returns the opaque string that is sent to the client.
    pub fn encrypt(&self, cipher: &ReceiptCipher) -> String {
        cipher.encrypt(&encode(self, ENCODED_BYTES_HINT))
    }

    /// Decrypts a receipt issued by any node of this cluster. Returns `None` for any other string.
    pub fn decrypt(cipher: &ReceiptCipher, text: &str) -> Option<Self> {
        postcard::from_bytes(&cipher.decrypt(text)?).ok()
    }

    /// Builds the replica request that settles the message.
    pub(crate) fn to_settle_item(self, action: SettleAction) -> SettleItem {
        let Self { position, requester, counter, receive_count, failure_count, .. } = self;
        SettleItem { position, requester, counter, receive_count, failure_count, action }
    }
}

/// Returns the fingerprint of a source's name, as stored in receipts.
pub fn fingerprint(address: &Address) -> u32 {
    crc32c::crc32c(address.to_string().as_bytes())
}

impl Messaging {
    /// Returns the queue or subscription that a receipt belongs to.
    ///
    /// # Errors
    /// `InvalidReceipt` if the string is not a receipt, `QueueNotFound`, `SubscriptionNotFound`,
    /// `NotEnoughReplicas`.
    #[boxed]
    pub async fn receipt_source(&self, receipt: &str) -> BrokerResult<SourceName> {
        let receipt = self.decrypt_receipt(receipt).ok_or(BrokerError::InvalidReceipt)?;
        if let Ok(source) = self.find_source_locally(&receipt) {
            return Ok(source);
        }
        // The acceptors are queried by name, and a receipt contains no name. Sync with all members
        // instead, and then look again [R41].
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
        let full_name = entry.map(|(key, _)| record_name(&key));
        let names = full_name.as_deref().and_then(|name| name.split_once('/'));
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
