//! Receipts: encrypted proof that a client holds a lease. A receipt identifies the source, message
//! and lease, so any node can use it without a lookup.

use super::sources::{Address, SourceInfo};
use serde::{Deserialize, Serialize};
use tertulia_base::ids::{Generation, RequesterId, SubscriptionId};
use tertulia_protocol::op::{SettleAction, SettleItem};
use tertulia_protocol::stream::Position;
use tertulia_replication::operations::admin::workers::Job;
use tertulia_security::ReceiptCipher;

/// An upper bound for the size of a receipt before encryption, with every integer at its longest.
const ENCODED_BYTES_MAX: usize = 192;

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
    /// The time of the delivery (wall clock, ms), so that any node can tell the age of the lease.
    pub started_ms: u64,
}

impl Receipt {
    /// Returns the opaque string that is sent to the client.
    pub fn encrypt(&self, cipher: &ReceiptCipher) -> String {
        let mut buffer = [0; ENCODED_BYTES_MAX];
        cipher.encrypt(postcard::to_slice(self, &mut buffer).expect("a receipt has a bounded size"))
    }

    /// Decrypts a receipt issued by any node of this cluster. Returns `None` for any other string.
    pub fn decrypt(cipher: &ReceiptCipher, text: &str) -> Option<Self> {
        postcard::from_bytes(&cipher.decrypt(text)?).ok()
    }

    pub(super) fn belongs_to(&self, info: &SourceInfo) -> bool {
        self.generation == info.stream.generation && self.reader == info.reader
    }

    pub(super) fn to_job(self) -> Job {
        Job { lease: self.to_settle_item(SettleAction::Ack), started_ms: self.started_ms }
    }

    /// Builds the replica request that settles the message.
    pub(crate) fn to_settle_item(self, action: SettleAction) -> SettleItem {
        let Self { position, requester, counter, receive_count, failure_count, .. } = self;
        SettleItem { position, requester, counter, receive_count, failure_count, action }
    }
}

/// Returns the fingerprint of a source's name, as stored in receipts.
pub fn fingerprint(address: &Address) -> u32 {
    crc32c::crc32c(address.as_str().as_bytes())
}
