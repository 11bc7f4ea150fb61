//! The product's rules: users, sessions, API keys, permissions and quotas; queues, topics and subscriptions; and
//! what it means to send, publish, receive and acknowledge.
//!
//! It must not know about HTTP, JSON, disks or sockets, or how a record becomes durable.
//!
//! The API crate authenticates a request into a [`Caller`] and calls a method of the [`Broker`]. The method checks
//! permissions and settings against the local catalog. It then changes metadata by compare-and-swap, or passes
//! messages to the replication crate. Security-relevant events go to the log target `audit`.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod access;
mod audit;
#[cfg(test)]
mod clock_step_tests;
pub mod cluster;
pub mod cursors;
pub mod error;
#[cfg(test)]
mod loading_tests;
#[cfg(test)]
mod lookup_tests;
pub mod messages;
pub mod object;
pub mod objects;
#[cfg(test)]
mod publish_tests;
mod records;
#[cfg(test)]
mod settings_tests;
pub mod stats;
#[cfg(any(test, feature = "checks"))]
pub mod testing;

pub use access::quotas::{Quota, QuotaChange};
pub use access::sessions::{NewSession, SessionOptions};
pub use access::users::UserPatch;
pub use error::{BrokerError, FieldViolation, Outcome};
pub use messages::consumers::{CloseMode, Consumer, FlowControl, SourceName, StopReason};
pub use messages::publish::PublishResult;
pub use messages::receive::{ReceiveRequest, ReceivedMessage};
pub use messages::send::{Durability, OutgoingMessage, SendResult, SendStatus};
pub use messages::settle::{Action, ExtendedLease, SettleStatus, Settlement};
pub use messages::sources::{Address, Source};
pub use messages::usage::Usage;
pub use objects::deletions::{DeletionOutcome, MessagePolicy};
pub use objects::ownership::OwnershipPolicy;
pub use objects::subscriptions::SubscriptionChange;
pub use tertulia_protocol::message::envelope::{
    Body, Content, DeadLetterInfo, DeadLetterReason, Reason,
};
pub use tertulia_protocol::op::ReleaseOutcome;
pub use tertulia_protocol::settings::{DeliveryChange, Difference, QueueChange, TopicChange};

use access::Access;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use cluster::{ClusterControl, ClusterDeps};
use messages::Messaging;
use objects::Objects;
use records::Records;
use sha2::{Digest as _, Sha256};
use stats::StatsCollector;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use tertulia_base::env::{Clock, Rng};
use tertulia_base::ids::{ApiKeyId, SessionId, UserId};
use tertulia_base::memory::{Memory, MemoryFull};
use tertulia_base::names::UserName;
use tertulia_base::tasks::TaskRegistry;
use tertulia_metadata::{ChangeError, Registers};
use tertulia_protocol::record::{Permission, Record, RecordKey};
use tertulia_replication::Replication;
use tertulia_security::{Keys, Passwords, ReceiptCipher};
use tokio_util::sync::CancellationToken;

/// What an operation of the broker answers.
pub type BrokerResult<T> = Result<T, BrokerError>;

/// Who may register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegistrationPolicy {
    /// Clients on the node's own machine, while the listener is a loopback address.
    Auto,
    /// Every client.
    Open,
    /// No client; administrators create users.
    Closed,
}

/// Settings that the rules depend on.
#[derive(Clone, Debug)]
pub struct BrokerSettings {
    /// Which clients may register a user; administrators always may.
    pub registration: RegistrationPolicy,
    /// `auth.admin_username` names an administrator, so the first user does not become one.
    pub has_configured_admin: bool,
}

/// What a broker is made of.
pub struct BrokerDeps {
    /// The registers, with the catalog of decided records.
    pub registers: Arc<Registers>,
    /// The cluster's keys.
    pub keys: Arc<Keys>,
    /// Hashes passwords, at the configured cost.
    pub passwords: Arc<Passwords>,
    /// The machine's clocks.
    pub clock: Arc<dyn Clock>,
    /// Entropy.
    pub rng: Arc<dyn Rng>,
    /// The node's part in the replication of streams.
    pub replication: Replication,
    /// Seals receipts.
    pub receipts: Arc<ReceiptCipher>,
    /// Cancelled when the node stops: waits end early.
    pub stopping: CancellationToken,
    /// This node's identity, and its view of the cluster.
    pub cluster: ClusterDeps,
    /// The node's background workers and their states.
    pub tasks: Arc<TaskRegistry>,
    /// The memory that clients make this node hold.
    pub memory: Memory,
    /// Settings.
    pub settings: BrokerSettings,
}

/// The product's rules, in parts. Each part uses only those before it.
pub struct Broker {
    /// Tests arrange records that no request would leave.
    #[cfg(any(test, feature = "checks"))]
    records: Arc<Records>,
    /// Users, credentials and rights.
    pub access: Arc<Access>,
    /// Queues, topics and subscriptions.
    pub objects: Arc<Objects>,
    /// Sending, receiving and settling.
    pub messages: Arc<Messaging>,
    /// Members and the layout.
    pub cluster: Arc<ClusterControl>,
    /// What waits where, now and over the last hour.
    pub stats: Arc<StatsCollector>,
    /// The memory that clients make this node hold.
    pub memory: Memory,
}

impl Broker {
    /// Builds each part on those before it.
    #[must_use]
    pub fn new(deps: &BrokerDeps) -> Self {
        let records = Arc::new(Records::new(deps));
        let access = Arc::new(Access::new(deps, &records));
        let objects = Arc::new(Objects::new(deps, &records, &access));
        let memory = deps.memory.clone();
        let messages = Arc::new(Messaging::new(deps, &records, &access, &objects, &memory));
        let cluster = Arc::new(ClusterControl::new(deps, &access));
        let stats = Arc::new(StatsCollector::new(deps, &access, &objects, &cluster));
        Self {
            #[cfg(any(test, feature = "checks"))]
            records,
            access,
            objects,
            messages,
            cluster,
            stats,
            memory,
        }
    }
}

impl From<MemoryFull> for BrokerError {
    fn from(MemoryFull: MemoryFull) -> Self {
        Self::Overloaded { reason: MemoryFull::MESSAGE }
    }
}

/// What a failed change of a record means to a client.
fn map_change_error(error: &ChangeError) -> BrokerError {
    match error {
        ChangeError::Conflict(_) => BrokerError::PreconditionFailed,
        ChangeError::NotStored(reason) => BrokerError::Overloaded { reason },
        ChangeError::Unknown | ChangeError::Superseded => {
            BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown }
        }
        ChangeError::NoQuorum => BrokerError::NotEnoughReplicas { outcome: Outcome::NotStored },
    }
}

/// The authenticated user that a request comes from.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The user's id.
    pub user: UserId,
    /// The user's name.
    pub name: UserName,
    /// Whether it was an administrator when it was authenticated.
    pub is_admin: bool,
    /// How it was authenticated.
    pub credential: Credential,
    /// Where its request comes from.
    pub origin: RequestOrigin,
}

impl Caller {
    /// The rights that the caller's API key is limited to; `None`: there is no limit.
    #[must_use]
    pub fn scopes(&self) -> Option<&BTreeSet<Permission>> {
        match &self.credential {
            Credential::ApiKey { scopes, .. } => scopes.as_ref(),
            Credential::Session { .. } | Credential::Password { .. } => None,
        }
    }
}

/// Where a request comes from: for limits and for the audit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestOrigin {
    /// The client's address.
    pub address: IpAddr,
    /// The request's id, as responses and the log show it.
    pub request_id: Arc<str>,
    /// The request was made on this machine, and no other machine can reach the node.
    pub is_local: bool,
}

impl From<IpAddr> for RequestOrigin {
    /// The origin of a call that belongs to no client request: it is made in this process.
    fn from(address: IpAddr) -> Self {
        Self { address, request_id: "-".into(), is_local: true }
    }
}

/// What a caller was authenticated by.
#[derive(Clone, Debug)]
pub enum Credential {
    /// A session's token.
    Session {
        /// Its public id.
        id: SessionId,
        /// Its record.
        key: RecordKey,
    },
    /// An API key.
    ApiKey {
        /// Its public id.
        id: ApiKeyId,
        /// The only rights that it gives; `None`: all rights of its user.
        scopes: Option<BTreeSet<Permission>>,
    },
    /// User name and password.
    Password {
        /// The version of the password that matched: a new password ends waits and connections.
        version: u64,
    },
}

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T> {
    /// Its items, in order.
    pub items: Vec<T>,
    /// Where the next page begins; absent on the last.
    pub next: Option<String>,
}

/// A named thing and the version of its record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<T> {
    /// Its name.
    pub name: String,
    /// Its record, for the etag.
    pub record: Arc<Record>,
    /// What it is.
    pub value: T,
}

/// A record's etag: 22 characters of `[A-Za-z0-9_-]` that change with every version, and with
/// every creation of the name. A hash, so that it tells nothing else.
#[must_use]
pub fn etag(record: &Record) -> String {
    let hash = Sha256::new()
        .chain_update(record.generation.0)
        .chain_update(record.version.to_le_bytes())
        .finalize();
    URL_SAFE_NO_PAD.encode(&hash[..16])
}

/// Checks `If-Match` (without its quotes; `*` fits all).
pub(crate) fn check_if_match(if_match: Option<&str>, record: &Record) -> BrokerResult<()> {
    match if_match {
        Some(expected) if expected != "*" && expected != etag(record) => {
            Err(BrokerError::PreconditionFailed)
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tertulia_base::ids::Generation;
    use tertulia_protocol::record::{RecordState, Value};

    fn record(generation: [u8; 16], version: u64) -> Record {
        let generation = Generation(generation);
        Record { generation, version, state: RecordState::Live, value: Value::Empty }
    }

    proptest! {
        #[test]
        fn etag_identifies_generation_and_version(
            (generation, other_generation) in any::<([u8; 16], [u8; 16])>(), version in 0u64..u64::MAX,
        ) {
            let tag = etag(&record(generation, version));
            prop_assert_eq!(tag.len(), 22);
            prop_assert!(tag.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-'));
            prop_assert_eq!(&tag, &etag(&record(generation, version)));
            prop_assert_ne!(&tag, &etag(&record(generation, version + 1)));
            prop_assert!(generation == other_generation || tag != etag(&record(other_generation, version)));
            prop_assert_eq!(check_if_match(Some(&tag), &record(generation, version)), Ok(()));
            let next = check_if_match(Some(&tag), &record(generation, version + 1));
            prop_assert_eq!(next, Err(BrokerError::PreconditionFailed));
        }
    }

    #[test]
    fn missing_or_wildcard_if_match_always_passes() {
        assert_eq!(check_if_match(None, &record([1; 16], 1)), Ok(()));
        assert_eq!(check_if_match(Some("*"), &record([1; 16], 1)), Ok(()));
        assert_eq!(
            check_if_match(Some(""), &record([1; 16], 1)),
            Err(BrokerError::PreconditionFailed)
        );
    }
}
