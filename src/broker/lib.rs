//! The broker's business logic: users, sessions, API keys, permissions and quotas; queues, topics
//! and subscriptions; and the semantics of send, publish, receive and acknowledge.
//!
//! This crate must not know about HTTP, JSON, disks or sockets, or how a record becomes durable.
//!
//! The API crate authenticates a request as a [`Caller`] and calls a component of the [`Broker`].
//! That checks permissions and settings against the local catalog. It then changes metadata by
//! compare-and-swap, or passes messages to the replication crate. It adds what it changed to the
//! request's [`audit`] record.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod access;
pub mod audit;
pub mod backup;
#[cfg(test)]
mod clock_step_tests;
pub mod cluster;
pub mod cursors;
pub mod error;
#[cfg(test)]
mod indirect_read_tests;
pub mod links;
#[cfg(test)]
mod loading_tests;
#[cfg(test)]
mod lookup_tests;
pub mod messages;
pub mod move_tasks;
pub mod object;
pub mod objects;
#[cfg(test)]
mod publish_tests;
mod records;
pub mod resource_names;
pub mod schedules;
#[cfg(test)]
mod settings_tests;
pub mod stats;
mod takeover;
#[cfg(any(test, feature = "checks"))]
pub mod testing;
pub mod usage;
pub mod webhooks;

pub use access::authenticator::signatures::Signature;
pub use access::credentials::sessions::{NewSession, SessionOptions};
pub use access::quotas::{Quota, QuotaChange};
pub use access::users::UserPatch;
pub use error::{BrokerError, FieldViolation, Outcome};
pub use messages::consumers::{CloseMode, Consumer, FlowControl, StopReason};
pub use messages::receive::{ReceiveRequest, ReceivedMessage};
pub use messages::send::publish::PublishResult;
pub use messages::send::{Due, Durability, OutgoingMessage, SendResult, SendStatus};
pub use messages::settle::{Action, ExtendedLease, SettleStatus, Settlement};
pub use messages::sources::{Address, Source, SourceName};
pub use objects::deletions::{DeletionOutcome, MessagePolicy};
pub use objects::grants::ListedGrant;
pub use objects::ownership::OwnershipPolicy;
pub use objects::queues::QueueDeclaration;
pub use objects::subscriptions::SubscriptionChange;
pub use objects::tags::{TagChange, Tags};
pub use tertulia_protocol::failure::{FailureKind, LastError};
pub use tertulia_protocol::message::envelope::{
    Body, Content, DeadLetterInfo, DeadLetterReason, Reason,
};
pub use tertulia_protocol::op::ReleaseOutcome;
pub use tertulia_protocol::settings::{DeliveryChange, Difference, QueueChange, TopicChange};
pub use tertulia_replication::operations::admin::link_status::BlockedLink;
pub use tertulia_security::{redact_tokens, sha256};
pub use usage::Usage;

use access::Access;
use access::authenticator::Authenticator;
use access::credentials::Credentials;
use access::oidc::{TokenClaims, TokenVerifier};
use access::users::Users;
use audit::AuditTrail;
use backup::Backups;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use cluster::{ClusterControl, ClusterDeps};
use links::Links;
use messages::admin::MessageAdmin;
use messages::browse::Browsing;
use messages::consumers::Consumers;
use messages::expiry::Maintainer;
use messages::moves::Moves;
use messages::receive::Receiver;
use messages::send::Producer;
use messages::settle::Settler;
use messages::sources::Sources;
use messages::stats::MessageStats;
use move_tasks::MoveTasks;
use objects::Objects;
use objects::deletions::Deletions;
use objects::grants::Grants;
use objects::idle::IdleExpiry;
use objects::lifecycle::SubscriptionLifecycle;
use objects::lookup::Lookup;
use objects::ownership::Ownership;
use objects::subscriptions::Subscriptions;
use records::Records;
use schedules::Schedules;
use sha2::{Digest as _, Sha256};
use stats::StatsCollector;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use tertulia_base::env::{Clock, Rng};
use tertulia_base::ids::{ApiKeyId, SessionId, UserId};
use tertulia_base::memory::{Memory, MemoryFull};
use tertulia_base::names::UserName;
use tertulia_base::tasks::TaskRunner;
use tertulia_metadata::{ChangeError, Registers};
use tertulia_protocol::record::{NameLimits, Permission, Record, RecordKey};
use tertulia_replication::Replication;
use tertulia_security::{Keys, Passwords, ReceiptCipher};
use tokio_util::sync::CancellationToken;
use usage::UsageTracker;
use webhooks::Webhooks;

/// The result of a broker operation.
pub type BrokerResult<T> = Result<T, BrokerError>;

/// Controls which clients may register users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegistrationPolicy {
    /// Only local clients may register, and only if the node listens on a loopback address.
    Auto,
    /// Any client may register.
    Open,
    /// Only administrators may create users.
    Closed,
}

/// The node settings that affect the broker.
#[derive(Clone, Debug)]
pub struct BrokerSettings {
    /// Administrators may register users regardless of this policy.
    pub registration: RegistrationPolicy,
    /// Whether `auth.admin_username` is set. If so, the first user does not become an
    /// administrator.
    pub has_configured_admin: bool,
}

/// The dependencies of a [`Broker`].
#[derive(Clone)]
pub struct BrokerDeps {
    /// The registers, including the catalog of decided records.
    pub registers: Arc<Registers>,
    /// The keys derived from the cluster secret.
    pub keys: Arc<Keys>,
    /// Hashes passwords at the configured cost.
    pub passwords: Arc<Passwords>,
    /// Verifies OIDC tokens. `None` if OIDC is not configured.
    pub token_verifier: Option<Arc<dyn TokenVerifier>>,
    /// Calls webhook endpoints. `None` if webhooks are disabled.
    pub webhook_client: Option<Arc<dyn webhooks::WebhookClient>>,
    pub clock: Arc<dyn Clock>,
    pub rng: Arc<dyn Rng>,
    pub replication: Replication,
    /// Encrypts and decrypts receipts.
    pub receipts: Arc<ReceiptCipher>,
    /// Canceled on shutdown, so that waiting requests return early.
    pub stopping: CancellationToken,
    /// This node's identity and its view of the cluster.
    pub cluster: ClusterDeps,
    pub tasks: Arc<TaskRunner>,
    /// The budget for memory allocated on behalf of clients.
    pub memory: Memory,
    pub settings: BrokerSettings,
}

/// The broker's components. Each component depends only on those listed before it.
pub struct Broker {
    /// Lets tests set up records that no request could produce.
    #[cfg(any(test, feature = "checks"))]
    records: Arc<Records>,
    pub access: Arc<Access>,
    pub authenticator: Arc<Authenticator>,
    pub users: Arc<Users>,
    pub credentials: Arc<Credentials>,
    pub lookup: Arc<Lookup>,
    #[cfg(test)]
    lifecycle: Arc<SubscriptionLifecycle>,
    pub deletions: Arc<Deletions>,
    pub idle: Arc<IdleExpiry>,
    pub objects: Arc<Objects>,
    pub subscriptions: Arc<Subscriptions>,
    pub grants: Arc<Grants>,
    pub ownership: Arc<Ownership>,
    pub usage: Arc<UsageTracker>,
    pub links: Arc<Links>,
    pub sources: Arc<Sources>,
    pub producer: Arc<Producer>,
    pub receiver: Arc<Receiver>,
    pub consumers: Arc<Consumers>,
    pub settler: Arc<Settler>,
    pub browsing: Arc<Browsing>,
    pub moves: Arc<Moves>,
    pub message_admin: Arc<MessageAdmin>,
    pub message_stats: Arc<MessageStats>,
    maintainer: Arc<Maintainer>,
    pub move_tasks: Arc<MoveTasks>,
    pub schedules: Arc<Schedules>,
    pub webhooks: Arc<Webhooks>,
    pub backups: Backups,
    pub cluster: Arc<ClusterControl>,
    pub stats: Arc<StatsCollector>,
    /// The budget for memory allocated on behalf of clients.
    pub memory: Memory,
    /// Lets tests inspect the layers below the broker.
    #[cfg(test)]
    deps: BrokerDeps,
}

impl Broker {
    /// Creates the components in dependency order.
    pub fn new(deps: &BrokerDeps) -> Self {
        let records = Arc::new(Records::new(deps));
        let access = Arc::new(Access::new(deps, &records));
        let authenticator = Arc::new(Authenticator::new(deps, &records, &access));
        let users = Arc::new(Users::new(deps, &records, &access, &authenticator));
        let credentials =
            Arc::new(Credentials::new(deps, &records, &access, &authenticator, &users));
        let lookup = Arc::new(Lookup::new(deps, &records, &access));
        let lifecycle = Arc::new(SubscriptionLifecycle::new(deps, &records, &lookup));
        let deletions = Arc::new(Deletions::new(deps, &records, &access, &lookup, &lifecycle));
        let idle = Arc::new(IdleExpiry::new(deps, &records, &lookup, &deletions));
        let objects =
            Arc::new(Objects::new(deps, &records, &access, &lookup, &lifecycle, &deletions, &idle));
        let subscriptions = Arc::new(Subscriptions::new(
            deps, &records, &access, &lookup, &lifecycle, &idle, &objects,
        ));
        let grants = Arc::new(Grants::new(deps, &records, &access, &lookup));
        let ownership =
            Arc::new(Ownership::new(deps, &records, &access, &users, &lifecycle, &deletions));
        let usage = Arc::new(UsageTracker::new(deps, &access));
        let links = Arc::new(Links::new(deps, &access, &lookup, &usage));
        let sources = Arc::new(Sources::new(deps, &records, &access, &lookup, &lifecycle, &idle));
        let producer = Arc::new(Producer::new(deps, &records, &access, &lookup, &usage, &links));
        let receiver =
            Arc::new(Receiver::new(deps, &records, &access, &deletions, &idle, &sources));
        let consumers =
            Arc::new(Consumers::new(deps, &lookup, &deletions, &idle, &sources, &receiver));
        let settler = Arc::new(Settler::new(
            deps, &records, &access, &deletions, &sources, &receiver, &consumers,
        ));
        let browsing = Arc::new(Browsing::new(deps, &records, &sources));
        let moves = Arc::new(Moves::new(deps, &records, &deletions, &sources));
        let message_admin =
            Arc::new(MessageAdmin::new(deps, &records, &deletions, &objects, &sources, &settler));
        let message_stats = Arc::new(MessageStats::new(deps, &records, &access, &lookup, &links));
        let maintainer = Arc::new(Maintainer::new(deps, &lookup, &links));
        let move_tasks =
            Arc::new(MoveTasks::new(deps, &records, &access, &lookup, &sources, &moves));
        let schedules =
            Arc::new(Schedules::new(deps, &records, &access, &lookup, &usage, &links, &producer));
        let webhooks = Arc::new(Webhooks::new(
            deps, &records, &access, &lookup, &sources, &consumers, &settler,
        ));
        let backups = Backups::new(deps, &records, &access, &users, &lookup, &lifecycle, &objects);
        let cluster = Arc::new(ClusterControl::new(deps, &access));
        let stats = Arc::new(StatsCollector::new(
            deps,
            &access,
            &lookup,
            &objects,
            &subscriptions,
            &message_stats,
            &cluster,
        ));
        Self {
            #[cfg(any(test, feature = "checks"))]
            records,
            access,
            authenticator,
            users,
            credentials,
            lookup,
            #[cfg(test)]
            lifecycle,
            deletions,
            idle,
            objects,
            subscriptions,
            grants,
            ownership,
            usage,
            links,
            sources,
            producer,
            receiver,
            consumers,
            settler,
            browsing,
            moves,
            message_admin,
            message_stats,
            maintainer,
            move_tasks,
            schedules,
            webhooks,
            backups,
            cluster,
            stats,
            memory: deps.memory.clone(),
            #[cfg(test)]
            deps: deps.clone(),
        }
    }

    /// Starts the tasks that expire, move, schedule and deliver messages.
    pub fn start_message_tasks(&self) {
        self.maintainer.clone().start_maintenance();
        self.move_tasks.clone().start_move_tasks();
        self.schedules.clone().start_schedules();
        self.webhooks.clone().start_webhooks();
    }
}

impl From<MemoryFull> for BrokerError {
    fn from(MemoryFull: MemoryFull) -> Self {
        Self::Overloaded { reason: MemoryFull::MESSAGE }
    }
}

/// Converts a failed record change to the error that the client receives.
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

/// The authenticated user behind a request.
#[derive(Clone, Debug)]
pub struct Caller {
    pub user: UserId,
    pub name: UserName,
    /// Whether the caller was an administrator at the time of authentication.
    pub is_admin: bool,
    pub credential: Credential,
    pub origin: RequestOrigin,
}

impl Caller {
    /// Returns the scopes of the caller's API key, or `None` if the caller is not restricted by
    /// scopes.
    pub fn scopes(&self) -> Option<&BTreeSet<Permission>> {
        match &self.credential {
            Credential::ApiKey { scopes, .. } => scopes.as_ref(),
            Credential::Session { .. }
            | Credential::Password { .. }
            | Credential::Token { .. }
            | Credential::Delegated => None,
        }
    }
}

/// The origin of a request, used for rate limits and the audit log.
#[derive(Clone, Debug)]
pub struct RequestOrigin {
    pub address: IpAddr,
    /// Collects the request's audit record.
    pub audit: Arc<AuditTrail>,
    /// Whether the request came from this machine, and the node is not reachable from any other.
    pub is_local: bool,
}

impl From<IpAddr> for RequestOrigin {
    /// Creates the origin of an in-process call that is not part of a client request.
    fn from(address: IpAddr) -> Self {
        Self {
            address,
            audit: AuditTrail::new("-", false, address, "-".to_owned()),
            is_local: true,
        }
    }
}

/// The credential that authenticated a caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    /// A session token.
    Session {
        /// The session's public id.
        id: SessionId,
        /// The key of the session's record.
        key: RecordKey,
    },
    ApiKey {
        /// The API key's public id.
        id: ApiKeyId,
        /// The permissions that the key is restricted to. `None` means all permissions of its user.
        /// It is always set if `names` is, so such a key has every restriction of a scoped one.
        scopes: Option<BTreeSet<Permission>>,
        /// The queues and topics that the key is limited to. `None` means all of them.
        names: Option<Arc<NameLimits>>,
    },
    /// A username and password.
    Password {
        /// The version of the password that matched. A password change terminates long polls and
        /// connections.
        version: u64,
    },
    /// An OIDC token.
    Token {
        /// The token's expiry, and the role and grants that it maps to.
        claims: Arc<TokenClaims>,
    },
    /// No credential: the broker acts on behalf of a user, with that user's stored permissions.
    Delegated,
}

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T> {
    pub items: Vec<T>,
    /// The cursor for the next page, or `None` on the last page.
    pub next: Option<String>,
}

/// A named resource and its record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<T> {
    pub name: String,
    /// The record, from which the etag is computed.
    pub record: Arc<Record>,
    pub value: T,
}

/// Returns a record's etag: 22 characters of `[A-Za-z0-9_-]` that change with every version and
/// generation, except for versions that only note a use or change a queue's move tasks. The etag is
/// a hash, so it reveals nothing else.
pub fn etag(record: &Record) -> String {
    let hidden_writes = match record.queue() {
        Some(queue) => queue.move_tasks.writes + queue.renewals,
        None => record.subscription().map_or(0, |subscription| subscription.renewals),
    };
    let hash = Sha256::new()
        .chain_update(record.generation.0)
        .chain_update(record.version.wrapping_sub(hidden_writes).to_le_bytes())
        .finalize();
    URL_SAFE_NO_PAD.encode(&hash[..16])
}

/// Checks an unquoted `If-Match` value against the record's etag. `*` matches any etag.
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
