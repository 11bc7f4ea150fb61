//! The broker's business logic: users, sessions, API keys, permissions and quotas; queues, topics
//! and subscriptions; and the semantics of send, publish, receive and acknowledge.
//!
//! This crate must not know about HTTP, JSON, disks or sockets, or how a record becomes durable.
//!
//! The API crates authenticate a request as a [`Caller`] and call a component of the [`Broker`].
//! That checks permissions and settings against the local catalog. It then changes metadata by
//! compare-and-swap, or passes messages to the replication crate. It adds what it changed to the
//! request's [`audit`] record.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod access;
pub mod audit;
pub mod backup;
mod caller;
pub mod cluster;
pub mod cursors;
mod deps;
mod entry;
pub mod error;
pub mod links;
pub mod lockouts;
pub mod messages;
pub mod move_tasks;
pub mod object;
pub mod objects;
mod owner_error;
pub mod purges;
mod quota;
mod records;
pub mod resource_names;
pub mod schedules;
pub mod stats;
pub mod suggestions;
mod takeover;
#[cfg(any(test, feature = "checks"))]
pub mod testing;
pub mod usage;
pub mod webhooks;

pub use access::authenticator::signatures::Signature;
pub use access::credentials::api_keys::ApiKeyOptions;
pub use access::credentials::sessions::{NewSession, SessionOptions};
pub use access::quotas::QuotaChange;
pub use access::users::UserPatch;
pub use caller::{Caller, Credential, RequestOrigin};
pub use cursors::Page;
pub use deps::{BrokerDeps, BrokerSettings, ClusterDeps, RegistrationPolicy};
pub use entry::{Entry, etag};
pub use error::{BrokerError, BrokerResult, FieldViolation, Outcome};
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
pub use objects::topics::TopicDeclaration;
pub use owner_error::OwnerError;
pub use quota::Quota;
pub use tertulia_metadata::effects;
pub use tertulia_protocol::failure::{FailureKind, LastError};
pub use tertulia_protocol::message::envelope::{
    Body, Content, DeadLetterInfo, DeadLetterReason, Reason,
};
pub use tertulia_protocol::op::ReleaseOutcome;
pub use tertulia_protocol::settings::{DeliveryChange, Difference, QueueChange, TopicChange};
pub use tertulia_replication::operations::admin::last_outcomes::{LastOutcome, OutcomeKind};
pub use tertulia_replication::operations::admin::link_status::BlockedLink;
pub use tertulia_security::{HashedToken, TokenHasher, redact_tokens, sha256};
pub use usage::Usage;

use access::authenticator::Authenticator;
use access::credentials::Credentials;
use access::users::Users;
use access::{Access, Context};
use backup::Backups;
use cluster::ClusterControl;
use entry::check_if_match;
use error::map_change_error;
use links::Links;
use lockouts::Lockouts;
use messages::admin::MessageAdmin;
use messages::browse::Browsing;
use messages::consumers::Consumers;
use messages::expiry::Maintainer;
use messages::moves::Moves;
use messages::receive::Receiver;
use messages::search::Searches;
use messages::send::Producer;
use messages::settle::Settler;
use messages::sources::Sources;
use messages::stats::MessageStats;
use messages::workers::Workers;
use move_tasks::MoveTasks;
use objects::Objects;
use objects::deletions::Deletions;
use objects::grants::Grants;
use objects::idle::IdleExpiry;
use objects::lifecycle::SubscriptionLifecycle;
use objects::lookup::Lookup;
use objects::ownership::Ownership;
use objects::reservations::Reservations;
use objects::subscriptions::Subscriptions;
use purges::Purges;
use schedules::Schedules;
use stats::StatsCollector;
use std::sync::Arc;
use tertulia_base::memory::Memory;
use usage::UsageTracker;
use webhooks::Webhooks;

/// The broker's components. Each component depends only on those listed before it.
pub struct Broker {
    /// Lets tests set up records that no request could produce.
    #[cfg(any(test, feature = "checks"))]
    records: Arc<records::Records>,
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
    pub reservations: Reservations,
    pub ownership: Arc<Ownership>,
    pub usage: Arc<UsageTracker>,
    pub links: Arc<Links>,
    pub sources: Arc<Sources>,
    pub producer: Arc<Producer>,
    pub receiver: Arc<Receiver>,
    pub consumers: Arc<Consumers>,
    pub settler: Arc<Settler>,
    pub browsing: Arc<Browsing>,
    pub searches: Searches,
    pub moves: Arc<Moves>,
    pub message_admin: Arc<MessageAdmin>,
    pub message_stats: Arc<MessageStats>,
    pub workers: Workers,
    maintainer: Arc<Maintainer>,
    pub move_tasks: Arc<MoveTasks>,
    pub purges: Arc<Purges>,
    pub schedules: Arc<Schedules>,
    pub webhooks: Arc<Webhooks>,
    pub lockouts: Lockouts,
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
        let ctx = Context::new(deps);
        let authenticator = Arc::new(Authenticator::new(&ctx, deps));
        let users = Arc::new(Users::new(&ctx, deps, &authenticator));
        let credentials = Arc::new(Credentials::new(&ctx, deps, &authenticator, &users));

        let lookup = Arc::new(Lookup::new(&ctx, deps));
        let lifecycle = Arc::new(SubscriptionLifecycle::new(&ctx, deps, &lookup));
        let deletions = Arc::new(Deletions::new(&ctx, deps, &lookup, &lifecycle));
        let idle = Arc::new(IdleExpiry::new(&ctx, deps, &lookup, &deletions));
        let objects = Arc::new(Objects::new(&ctx, deps, &lookup, &lifecycle, &deletions, &idle));
        let subscriptions =
            Arc::new(Subscriptions::new(&ctx, &lookup, &lifecycle, &idle, &objects));
        let grants = Arc::new(Grants::new(&ctx, &lookup));
        let reservations = Reservations::new(&ctx);
        let ownership = Arc::new(Ownership::new(&ctx, &users, &lifecycle, &deletions));

        let usage = Arc::new(UsageTracker::new(&ctx, deps));
        let links = Arc::new(Links::new(&ctx, deps, &lookup, &usage));
        let sources = Arc::new(Sources::new(&ctx, deps, &lookup, &lifecycle, &idle));
        let producer = Arc::new(Producer::new(&ctx, deps, &lookup, &usage, &links));
        let receiver = Arc::new(Receiver::new(&ctx, deps, &deletions, &idle, &sources));
        let consumers =
            Arc::new(Consumers::new(&ctx, deps, &lookup, &deletions, &idle, &sources, &receiver));
        let settler =
            Arc::new(Settler::new(&ctx, deps, &deletions, &sources, &receiver, &consumers));

        let browsing = Arc::new(Browsing::new(&ctx, deps, &sources));
        let searches = Searches::new(&ctx, deps, &sources, &browsing);
        let moves = Arc::new(Moves::new(&ctx, deps, &deletions, &sources));
        let message_admin = Arc::new(MessageAdmin::new(&ctx, deps, &deletions, &sources, &settler));
        let message_stats = Arc::new(MessageStats::new(&ctx, deps, &lookup, &links));

        let maintainer = Arc::new(Maintainer::new(&ctx, deps, &lookup, &links));
        let move_tasks = Arc::new(MoveTasks::new(&ctx, deps, &lookup, &sources, &moves));
        let schedules = Arc::new(Schedules::new(&ctx, deps, &lookup, &usage, &links, &producer));
        let webhooks = Arc::new(Webhooks::new(&ctx, deps, &lookup, &sources, &consumers, &settler));

        let backups = Backups::new(&ctx, deps, &users, &lookup, &lifecycle, &objects);
        let cluster = Arc::new(ClusterControl::new(&ctx, deps));
        let stats = Arc::new(StatsCollector::new(
            &ctx,
            deps,
            &lookup,
            &objects,
            &subscriptions,
            &message_stats,
            &cluster,
        ));

        Self {
            purges: Arc::new(Purges::new(&ctx, deps, &lookup, &deletions, &sources)),
            lockouts: Lockouts::new(&ctx, &users, &lookup),
            workers: Workers::new(&ctx, deps, &lookup, &sources),
            #[cfg(any(test, feature = "checks"))]
            records: ctx.records,
            access: ctx.access,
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
            reservations,
            ownership,
            usage,
            links,
            sources,
            producer,
            receiver,
            consumers,
            settler,
            browsing,
            searches,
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
            memory: ctx.memory,
            #[cfg(test)]
            deps: deps.clone(),
        }
    }

    /// Starts the tasks that expire, move, purge, schedule and deliver messages.
    pub fn start_message_tasks(&self) {
        self.maintainer.clone().start_maintenance();
        self.move_tasks.clone().start_move_tasks();
        self.purges.clone().start_purges();
        self.schedules.clone().start_schedules();
        self.webhooks.clone().start_webhooks();
    }
}

#[cfg(test)]
mod tests {
    mod clock_steps;
    mod fairness;
    mod indirect_reads;
    mod loading;
    mod lookups;
    mod memory;
    mod publishing;
    mod settings;
    mod unknown_fields;
}
