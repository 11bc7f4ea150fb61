//! Finds queues, topics and subscriptions in this node's catalog, along with their streams.

pub(crate) mod subscriptions;
mod suspension;

use crate::access::Context;
use crate::error::CHANGED_CONCURRENTLY;
use crate::object::{Object, covered_key, to_entry};
use crate::{BrokerDeps, BrokerError, BrokerResult, Caller, Entry, Outcome};
use std::slice::from_ref;
use std::sync::Arc;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_protocol::op;
use tertulia_protocol::record::{Kind, Permission, Record, RecordKey, RecordState, Topic, Value};
use tertulia_replication::quorum::coordinator::{Coordinator, StreamRef};

/// Finds queues, topics, subscriptions and their streams. It changes nothing.
pub struct Lookup {
    ctx: Context,
    coordinator: Arc<Coordinator>,
}

impl Lookup {
    pub(crate) fn new(ctx: &Context, deps: &BrokerDeps) -> Self {
        Self { ctx: ctx.clone(), coordinator: deps.replication.coordinator.clone() }
    }

    /// Looks up a live object by its name in the request path, and checks the request with
    /// `authorize`.
    pub(crate) async fn find_object<T: Object>(
        &self,
        caller: &Caller,
        name: &str,
        authorize: impl Fn(&Record, &T) -> BrokerResult<()> + Sync,
    ) -> BrokerResult<(RecordKey, Arc<Record>)> {
        let key = covered_key::<T>(caller, name)?;
        let check = || {
            let record = self.ctx.catalog.live(&key).ok_or(T::NOT_FOUND)?;
            let object = T::from_value(&record.value).ok_or(T::NOT_FOUND)?;
            self.ctx.access.require_covered_owner(caller, name, object)?;
            authorize(&record, object)?;
            caller.check_tls(name, object, T::PERMISSIONS).map(|()| record)
        };
        let record = self.ctx.records.look_up(from_ref(&key), check).await?;
        Ok((key, record))
    }

    /// Returns a queue or topic if the caller may read its counts and settings.
    pub(crate) async fn get_object<T: Object>(
        &self,
        caller: &Caller,
        name: &str,
    ) -> BrokerResult<Entry<T>> {
        let authorize =
            |_: &Record, object: &T| self.ctx.access.require_viewer(caller, name, object);
        let (key, record) = self.find_object(caller, name, authorize).await?;
        to_entry(&key, record)
    }

    /// Returns a queue or topic if the caller has any permission on it. The error for a caller
    /// without one names `permission`.
    pub(crate) async fn get_object_for<T: Object>(
        &self,
        caller: &Caller,
        name: &str,
        permission: Permission,
    ) -> BrokerResult<Entry<T>> {
        let authorize = |_: &Record, object: &T| {
            let result = self.ctx.access.require_any_permission(caller, name, object);
            result.or_else(|_| self.ctx.access.require(caller, name, object, permission))
        };
        let (key, record) = self.find_object(caller, name, authorize).await?;
        to_entry(&key, record)
    }

    /// Returns the stream reference used for operations on a queue or topic.
    pub(crate) fn stream_ref<T: Object>(
        &self,
        record: &Record,
        object: &T,
    ) -> BrokerResult<StreamRef> {
        let replicas = usize::try_from(object.replicas()).unwrap_or(1);
        let generation = record.generation;
        let version = record.version;
        let stream = self.coordinator.stream(generation, version, object.data_key(), replicas);
        stream.ok_or_else(|| {
            tracing::error!(stream = %generation, kind = T::KIND_NAME, "failed to decrypt the data key of a queue or topic");
            BrokerError::Internal
        })
    }

    /// Returns the stream of a live queue or topic.
    pub(crate) fn live_stream(&self, record: &Record) -> Option<StreamRef> {
        if record.state != RecordState::Live {
            return None;
        }
        let stream = match &record.value {
            Value::Queue(queue) => self.stream_ref(record, queue),
            Value::Topic(topic) => self.stream_ref(record, topic),
            _ => return None,
        };
        stream.ok()
    }

    /// Returns the record and stream of a subscription's topic, or `None` if the topic is deleted
    /// or being deleted.
    pub(crate) fn topic_stream(&self, subscription: &Record) -> Option<(Arc<Record>, StreamRef)> {
        let Value::Subscription(value) = &subscription.value else { return None };
        let record = self.ctx.catalog.stream_record(value.topic)?;
        let topic =
            Topic::from_value(&record.value).filter(|_| record.state == RecordState::Live)?;
        let stream = self.stream_ref(&record, topic).ok()?;
        Some((record, stream))
    }

    /// Converts the replica error of a topic-wide operation into an error for the client.
    pub(crate) async fn map_topic_error<T>(
        &self,
        topic: Generation,
        result: Result<T, op::ReplicaError>,
    ) -> BrokerResult<T> {
        match result {
            Ok(result) => Ok(result),
            Err(op::ReplicaError::Sealed) => Err(self.sealed_topic_error(topic).await),
            Err(
                op::ReplicaError::DiskFull
                | op::ReplicaError::Overloaded
                | op::ReplicaError::Stopping
                | op::ReplicaError::Corrupt,
            ) => Err(BrokerError::Overloaded {
                reason: "a replica of the topic is overloaded, out of disk space, corrupt or shutting down; retry later",
            }),
            Err(_) => Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown }),
        }
    }

    /// Queries the acceptors to classify a `Sealed` error, which replicas return both for a topic
    /// that is being deleted and for one that they do not know yet.
    async fn sealed_topic_error(&self, topic: Generation) -> BrokerError {
        let Some((key, _)) = self.ctx.catalog.stream_by_generation(topic) else {
            return BrokerError::TopicNotFound;
        };
        let is_unconfirmed = self.ctx.records.confirm(&key).await.is_err();
        if is_unconfirmed || self.ctx.catalog.live(&key).is_some_and(|it| it.generation == topic) {
            CHANGED_CONCURRENTLY
        } else {
            BrokerError::TopicNotFound
        }
    }

    /// Returns the live or sealed record of the queue or subscription with this generation.
    pub(crate) fn reader_record(&self, generation: Generation) -> Option<(RecordKey, Arc<Record>)> {
        self.ctx
            .catalog
            .stream_by_generation(generation)
            .or_else(|| self.ctx.catalog.subscription_by_generation(generation))
    }

    /// Returns the dispatcher of a live queue or topic, unless it is this node.
    pub(crate) fn remote_dispatcher(&self, kind: Kind, name: &str) -> Option<NodeId> {
        if self.coordinator.layouts().is_single_node() {
            return None;
        }

        let record = self.ctx.catalog.live(&RecordKey::new(kind, name))?;
        self.coordinator.remote_dispatcher(&self.live_stream(&record)?)
    }

    /// Returns whether this node is the dispatcher of a live queue or topic.
    pub(crate) fn dispatches(&self, stream: Generation) -> bool {
        let stream = self.ctx.catalog.stream_record(stream).and_then(|it| self.live_stream(&it));
        stream.is_some_and(|stream| {
            self.coordinator.is_replica(&stream) && self.coordinator.is_dispatcher(&stream)
        })
    }
}
