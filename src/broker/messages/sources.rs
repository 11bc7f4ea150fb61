//! Resolves a message source (a queue or a subscription) to its stream and delivery settings.

use crate::access::Context;
use crate::access::permissions::{parse_queue_name, permission_name};
use crate::object::{Object as _, record_name};
use crate::objects::idle::IdleExpiry;
use crate::objects::lifecycle::SubscriptionLifecycle;
use crate::objects::lookup::Lookup;
use crate::objects::lookup::subscriptions::subscription_keys;
use crate::{BrokerDeps, BrokerError, BrokerResult, Caller};
use futures_util::FutureExt as _;
use smallvec::SmallVec;
use std::sync::Arc;
use tertulia_base::ids::{NodeId, SubscriptionId, UserId};
use tertulia_base::names::{QueueName, TopicName};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::failure::LastError;
use tertulia_protocol::lease::DeadLetterRecord;
use tertulia_protocol::message::envelope::{Content, DeadLetterInfo};
use tertulia_protocol::record::{Kind, Permission, Phase, Queue, RecordKey};
use tertulia_protocol::settings::SubscriptionConfig;
use tertulia_protocol::stream::MessageId;
use tertulia_replication::operations::admin::workers::{WorkerHandle, WorkerKey, WorkerRegistry};
use tertulia_replication::quorum::coordinator::StreamRef;
use tertulia_replication::replica::settings;

/// The lease that the broker takes in place of one of 0 seconds, which would expire before a failed
/// grant could be withdrawn (ZeroLeasesStartProvisional).
const PROVISIONAL_LEASE_SECONDS: i32 = 10;

/// The queue or subscription to receive from, as named by the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source<'a> {
    Queue(&'a str),
    Subscription { topic: &'a str, name: &'a str },
}

impl<'a> Source<'a> {
    /// Writes an audit record if `error` denies the caller access to this source. This is for
    /// WebSocket frames and open streams.
    pub fn log_denial(self, caller: &Caller, operation: &'static str, error: &BrokerError) {
        let (kind, name) = match self {
            Self::Queue(name) => ("queue", name.to_owned()),
            Self::Subscription { topic, name } => ("subscription", format!("{topic}/{name}")),
        };
        caller.audit_trail().log_denial(operation, Some((kind, &name)), error);
    }

    /// Returns the kind and name of the queue, or of the subscription's topic.
    pub(crate) fn object(self) -> (Kind, &'a str) {
        match self {
            Self::Queue(name) => (Kind::Queue, name),
            Self::Subscription { topic, .. } => (Kind::Topic, topic),
        }
    }

    /// Returns the key of the queue's or the subscription's own record.
    pub(crate) fn record_key(self) -> RecordKey {
        match self {
            Self::Queue(name) => RecordKey::new(Kind::Queue, name),
            Self::Subscription { topic, name } => RecordKey::subscription(topic, name),
        }
    }

    /// Returns the keys of the source's metadata records.
    pub(crate) fn keys(self) -> BrokerResult<SmallVec<[RecordKey; 2]>> {
        match self {
            Self::Queue(name) => Ok(SmallVec::from_iter([Queue::key(name)?])),
            Self::Subscription { topic, name } => {
                subscription_keys(topic, name).map(SmallVec::from_buf)
            }
        }
    }
}

/// The parsed name of the object that a request targets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    Queue(QueueName),
    Topic(TopicName),
    /// A subscription, as `topic/subscription`.
    Subscription(String),
}

impl Address {
    pub fn as_str(&self) -> &str {
        match self {
            Self::Queue(name) => name.as_str(),
            Self::Topic(name) => name.as_str(),
            Self::Subscription(name) => name,
        }
    }

    /// Returns the object kind used in the audit log.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Queue(_) => "queue",
            Self::Topic(_) => "topic",
            Self::Subscription(_) => "subscription",
        }
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A source's reader and current settings, resolved for an authorized caller.
#[derive(Clone)]
pub struct SourceInfo {
    pub address: Address,
    /// The owner of the queue, or the creator of the subscription.
    pub owner: UserId,
    pub stream: StreamRef,
    /// The source's reader within the stream.
    pub reader: SubscriptionId,
    /// The delivery settings of the queue or subscription.
    pub delivery: SubscriptionConfig,
    pub retention_ms: u64,
    /// Whether delivery is paused, so that receives return no ready messages.
    pub is_paused: bool,
    /// Whether the subscription is suspended because its creator lost the subscribe permission. A
    /// suspension blocks both delivery and browsing.
    pub is_suspended: bool,
    /// Whether the source is a subscription that delivers to a queue, and so has no consumers.
    pub is_link: bool,
    /// The purge counter of the queue, or of the subscription's topic (PurgesFreeKeys).
    pub purges: u64,
}

impl SourceInfo {
    /// Returns the duration of the lease to request from the replicas, which is never 0
    /// (ZeroLeasesStartProvisional).
    pub(super) fn lease_seconds(&self, requested: Option<i32>) -> i32 {
        match requested.unwrap_or(self.delivery.lease_seconds) {
            0 if rule_on(Rule::ZeroLeasesStartProvisional) => PROVISIONAL_LEASE_SECONDS,
            seconds => seconds,
        }
    }

    pub(super) fn is_queue(&self) -> bool {
        self.reader == SubscriptionId::QUEUE
    }

    /// Builds the dead-letter details of a message that was dead-lettered in this source.
    pub(crate) fn dead_letter_info(
        &self,
        record: DeadLetterRecord,
        last_error: Option<LastError>,
        content: &Content,
    ) -> DeadLetterInfo {
        record.to_info(self.address.to_string(), last_error, content.dead_letter.as_ref())
    }
}

/// An owned [`Source`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceName {
    Queue(String),
    Subscription { topic: String, name: String },
}

impl SourceName {
    pub fn as_source(&self) -> Source<'_> {
        match self {
            Self::Queue(name) => Source::Queue(name),
            Self::Subscription { topic, name } => Source::Subscription { topic, name },
        }
    }
}

/// Resolves the queue or subscription of a request, and authorizes the caller on it.
pub struct Sources {
    ctx: Context,
    lookup: Arc<Lookup>,
    lifecycle: Arc<SubscriptionLifecycle>,
    idle: Arc<IdleExpiry>,
    workers: Arc<WorkerRegistry>,
}

impl Sources {
    pub(crate) fn new(
        ctx: &Context,
        deps: &BrokerDeps,
        lookup: &Arc<Lookup>,
        lifecycle: &Arc<SubscriptionLifecycle>,
        idle: &Arc<IdleExpiry>,
    ) -> Self {
        Self {
            ctx: ctx.clone(),
            lookup: lookup.clone(),
            lifecycle: lifecycle.clone(),
            idle: idle.clone(),
            workers: deps.replication.operations.workers.clone(),
        }
    }

    /// Returns the handle that tracks an authorized consumer, if it is a named worker.
    pub(super) fn worker(&self, caller: &Caller, info: &SourceInfo) -> Option<WorkerHandle> {
        Some(self.workers.handle(WorkerKey {
            identity: caller.origin.worker.clone()?,
            user: caller.user,
            stream: info.stream.generation,
            reader: info.reader,
        }))
    }

    /// Returns how long a receive waits if its request does not say: the queue's `wait_seconds`
    /// according to this node's records, or 0 for a subscription or an unknown queue.
    pub fn default_wait_seconds(&self, source: Source<'_>) -> i32 {
        let Source::Queue(name) = source else { return 0 };
        let record = self.ctx.catalog.live(&RecordKey::new(Kind::Queue, name));
        record.and_then(|record| Some(record.queue()?.config.wait_seconds)).unwrap_or(0)
    }

    /// Returns the node to which this one would forward a receive, if any. Checks no permission, so
    /// reveal the result only if the receive succeeds.
    pub fn forwards_receive_to(&self, source: Source<'_>) -> Option<NodeId> {
        let (kind, name) = source.object();
        self.lookup.remote_dispatcher(kind, name)
    }

    /// Resolves a source and checks that the caller has `permission` on it. A creator who lost the
    /// subscribe permission cannot browse or manage the messages of the subscription.
    pub(crate) async fn resolve_source(
        &self,
        caller: &Caller,
        source: Source<'_>,
        permission: Permission,
    ) -> BrokerResult<SourceInfo> {
        let resolve = || self.resolve_locally(caller, source, permission);
        let info = self.ctx.records.look_up(&source.keys()?, resolve).await?;

        // A starting subscription is still gaining messages, which a purge or a listing would miss,
        // so finish starting it.
        let key = source.record_key();
        match self.ctx.catalog.live(&key).filter(|it| it.is_starting()) {
            Some(record) => self.lifecycle.ensure_active(&key, record).boxed().await.and(resolve()),
            None => Ok(info),
        }
    }

    /// Resolves a source for a receive, if the caller's credential and permission are still valid
    /// (LongPollsAreReauthorized).
    pub(crate) async fn authorize_consumer(
        &self,
        caller: &Caller,
        source: Source<'_>,
    ) -> BrokerResult<SourceInfo> {
        self.ctx.access.refresh_credential(caller).await?;
        // The credential and the permission are checked together, after the last await.
        self.use_source(source, || self.recheck_consumer(caller, source)).await
    }

    /// Like [`Self::resolve_source`], but the request counts as a use of the source.
    pub(super) async fn resolve_for_use(
        &self,
        caller: &Caller,
        source: Source<'_>,
        permission: Permission,
    ) -> BrokerResult<SourceInfo> {
        self.use_source(source, || self.resolve_locally(caller, source, permission)).await
    }

    /// Resolves a source with `resolve`, for a request that keeps it from expiring
    /// (UseRenewsTheRecord).
    async fn use_source(
        &self,
        source: Source<'_>,
        resolve: impl Fn() -> BrokerResult<SourceInfo> + Send + Sync,
    ) -> BrokerResult<SourceInfo> {
        let keys = source.keys()?;
        let info = self.ctx.records.look_up(&keys, &resolve).await?;
        if info.delivery.idle_seconds == 0 {
            return Ok(info);
        }

        // The source may have expired before the use was recorded, so resolve it again.
        self.idle.record_use(&source.record_key()).await?;
        self.ctx.records.look_up(&keys, &resolve).await
    }

    /// Repeats [`Self::authorize_consumer`] using only this node's records. The caller has passed
    /// that check before, so a rejection comes from a newer record and needs no confirmation.
    pub(super) fn recheck_consumer(
        &self,
        caller: &Caller,
        source: Source<'_>,
    ) -> BrokerResult<SourceInfo> {
        if !self.ctx.access.is_credential_valid(caller) {
            return Err(BrokerError::Unauthenticated);
        }
        self.resolve_locally(caller, source, Permission::Receive)
    }

    /// Resolves a source with this node's records, and writes no audit record.
    pub(super) fn authorize_locally(
        &self,
        caller: &Caller,
        source: Source<'_>,
        permission: Permission,
    ) -> BrokerResult<SourceInfo> {
        let (kind, name) = source.object();
        caller.require_name(kind, name)?;
        let info = match source {
            Source::Queue(name) => self.resolve_queue(caller, name, permission)?,
            Source::Subscription { topic, name } => {
                self.resolve_subscription(caller, topic, name, permission)?
            }
        };

        if info.is_link && permission == Permission::Receive {
            return Err(BrokerError::DeliversToQueue);
        }
        if permission == Permission::Browse {
            self.require_not_suspended(caller, &info)?;
        }
        Ok(info)
    }

    fn resolve_locally(
        &self,
        caller: &Caller,
        source: Source<'_>,
        permission: Permission,
    ) -> BrokerResult<SourceInfo> {
        let info = self.authorize_locally(caller, source, permission)?;
        let is_read = matches!(permission, Permission::Browse | Permission::Receive);
        if is_read && info.owner != caller.user && self.needs_admin_role(caller, &info, permission)
        {
            caller.audit_admin_read(info.address.kind(), &info.address.to_string());
        }
        Ok(info)
    }

    /// Returns whether a caller who has `permission` on another user's source has it only as an
    /// administrator.
    fn needs_admin_role(&self, caller: &Caller, info: &SourceInfo, permission: Permission) -> bool {
        let Address::Queue(name) = &info.address else { return true };
        self.ctx.access.has_admin_role(caller)
            && self.ctx.catalog.queue(name).is_some_and(|record| {
                let is_granted = |queue: &Queue| {
                    self.ctx.access.is_granted(caller, name.as_str(), queue, permission)
                };
                !record.queue().is_some_and(is_granted)
            })
    }

    /// Fails if the subscription is suspended because its creator lost the subscribe permission.
    /// Administrators are exempt.
    pub(super) fn require_not_suspended(
        &self,
        caller: &Caller,
        info: &SourceInfo,
    ) -> BrokerResult<()> {
        if info.is_suspended && !self.ctx.access.is_admin(caller) {
            return Err(BrokerError::Forbidden {
                required: permission_name(Permission::Subscribe),
            });
        }
        Ok(())
    }

    /// Resolves a subscription. Subscriptions have no grants, so the caller must be the creator or
    /// an administrator.
    fn resolve_subscription(
        &self,
        caller: &Caller,
        topic: &str,
        name: &str,
        permission: Permission,
    ) -> BrokerResult<SourceInfo> {
        let entry = self.lookup.local_subscription(caller, &subscription_keys(topic, name)?)?;
        let subscription = entry.record.subscription().ok_or(BrokerError::SubscriptionNotFound)?;
        self.lookup.require_creator(caller, topic, &entry.record)?;
        let record = &entry.topic;
        let value = record.topic().ok_or(BrokerError::TopicNotFound)?;

        // A purge, a retry and a redrive report how many messages they have found.
        if permission == Permission::Manage {
            self.lookup.require_access(caller, subscription)?;
        }

        // A subscription delivers nothing while it is suspended or not yet in the topic's
        // subscription set.
        let is_active = subscription.phase == Phase::Active;
        let is_suspended = self.lookup.suspension_reason(topic, value, subscription).is_some()
            || (caller.token().is_some()
                && self.ctx.access.require(caller, topic, value, Permission::Subscribe).is_err());

        let config = &subscription.config;
        Ok(SourceInfo {
            stream: self.lookup.stream_ref(record, value)?,
            address: Address::Subscription(record_name(&entry.key)),
            owner: subscription.owner,
            reader: SubscriptionId::from_generation(entry.record.generation),
            delivery: config.clone(),
            retention_ms: settings::subscription_rules(subscription, &value.config).retention_ms,
            is_paused: config.paused || !is_active || is_suspended,
            is_suspended,
            is_link: subscription.deliver_to.is_some(),
            purges: value.purges,
        })
    }

    fn resolve_queue(
        &self,
        caller: &Caller,
        name: &str,
        permission: Permission,
    ) -> BrokerResult<SourceInfo> {
        let name = parse_queue_name(name)?;
        let record = self.ctx.catalog.queue(&name).ok_or(BrokerError::QueueNotFound)?;
        let queue = record.queue().ok_or(BrokerError::QueueNotFound)?;
        self.ctx.access.require(caller, name.as_str(), queue, permission)?;

        Ok(SourceInfo {
            stream: self.lookup.stream_ref(&record, queue)?,
            address: Address::Queue(name),
            owner: queue.owner,
            reader: SubscriptionId::QUEUE,
            delivery: queue.config.delivery(),
            retention_ms: settings::queue_rules(queue).retention_ms,
            is_paused: queue.config.paused,
            is_suspended: false,
            is_link: false,
            purges: queue.purges,
        })
    }

    /// Requires `receive` if delaying a message until it expires would move it to a dead-letter
    /// queue, where the caller may read it.
    pub(super) async fn authorize_delay(
        &self,
        caller: &Caller,
        source: Source<'_>,
    ) -> BrokerResult<()> {
        let Source::Queue(name) = source else { return Ok(()) };
        let config = self.lookup.get_object::<Queue>(caller, name).await?.value.config;
        if config.dead_letter_expired && config.dead_letter_queue.is_some() {
            self.resolve_source(caller, source, Permission::Receive).await?;
        }
        Ok(())
    }

    /// Resolves a source and parses a message id. If the id belongs to another stream, the source
    /// may have been recreated without this node knowing. In that case, the current generation is
    /// confirmed with the acceptors first (NotFoundRequiresQuorum).
    pub(super) async fn resolve_message(
        &self,
        caller: &Caller,
        source: Source<'_>,
        permission: Permission,
        id: &str,
    ) -> BrokerResult<(SourceInfo, MessageId)> {
        let mut info = self.resolve_source(caller, source, permission).await?;
        let mut parsed_id = MessageId::parse(id, info.stream.generation);
        if MessageId::is_foreign(id, info.stream.generation) {
            self.ctx.records.confirm_all(&source.keys()?).await?;
            info = self.resolve_source(caller, source, permission).await?;
            parsed_id = MessageId::parse(id, info.stream.generation);
        }
        parsed_id.map(|id| (info, id)).ok_or(BrokerError::MessageNotFound)
    }
}
