//! Deleting queues and topics in three steps. Any node that finds an unfinished deletion completes it [F5].
//!
//! The record goes from live to sealed, and says how the object ends; the data is sealed at a majority of
//! its replicas; the record goes from sealed to free. Only a record that says so lets the data be dropped
//! [R40]. Before the name is free, the subscriptions that read the topic, or deliver into the queue, are
//! ended. The worker below finishes what a crash or a lost quorum left, and ends the subscriptions whose
//! topic, target queue or creator is gone.

use super::Objects;
use super::{Object, record_name};
use crate::{BrokerError, BrokerResult, Caller, Outcome, check_if_match};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tertulia_base::env::blocking;
use tertulia_base::ids::{Generation, UserId};
use tertulia_base::tasks::Task;
use tertulia_metadata::{ChangeError, Draft};
use tertulia_protocol::op::{self, Seal, SealScope};
use tertulia_protocol::record::{
    DeletionState, Kind, Queue, Record, RecordKey, RecordState, Topic, Value,
};
use tertulia_replication::replica::scan;

/// Attempts at a deletion when other requests change the record at the same time.
const ATTEMPTS_MAX: usize = 16;
const CONTENDED: BrokerError = BrokerError::Overloaded {
    reason: "the queue or topic was modified concurrently; retry the deletion",
};
/// How often the worker runs without being notified.
const PERIOD: Duration = Duration::from_secs(10);

/// What happens to the messages of a deleted queue or topic. Topics do not drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessagePolicy {
    /// Gone at once and for good.
    Discard,
    /// Sends are refused; the queue goes when the last message is settled.
    Drain,
    /// Deleted only if empty, leased messages counted.
    IfEmpty,
}

/// How a deletion was answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeletionOutcome {
    /// The queue is gone.
    Deleted,
    /// The queue goes when its last message is settled.
    Draining,
}

impl Objects {
    /// Deletes a queue.
    ///
    /// # Errors
    /// [`BrokerError`]; `NotEnoughReplicas` with an unknown outcome: the deletion has begun and will
    /// be completed.
    pub async fn delete_queue(
        &self,
        caller: &Caller,
        name: &str,
        policy: MessagePolicy,
        if_match: Option<&str>,
    ) -> BrokerResult<DeletionOutcome> {
        self.delete_object::<Queue>(caller, name, policy, if_match).await
    }

    /// Deletes a queue or a topic.
    pub(crate) async fn delete_object<T: Object>(
        &self,
        caller: &Caller,
        name: &str,
        policy: MessagePolicy,
        if_match: Option<&str>,
    ) -> BrokerResult<DeletionOutcome> {
        let authorize = |record: &Record, object: &T| {
            self.access.require_owner(caller, object)?;
            check_if_match(if_match, record)
        };
        for _ in 0..ATTEMPTS_MAX {
            let (key, record) = self.find_object(name, authorize).await?;
            let object = T::from_value(&record.value).ok_or(T::NOT_FOUND)?.clone();
            match self.delete_version(&key, &record, object, policy).await {
                // Another request changed the record meanwhile: try again, unless the caller named a
                // version.
                Err(BrokerError::PreconditionFailed) if if_match.is_none() => {}
                Err(error) => return Err(error),
                Ok(outcome) => {
                    let (event, detail) = match (T::KIND, policy) {
                        (Kind::Topic, MessagePolicy::IfEmpty) => {
                            ("delete_topic", "messages=if_empty")
                        }
                        (Kind::Topic, _) => ("delete_topic", "messages=discard"),
                        (_, MessagePolicy::Discard) => ("delete_queue", "messages=discard"),
                        (_, MessagePolicy::Drain) => ("delete_queue", "messages=drain"),
                        (_, MessagePolicy::IfEmpty) => ("delete_queue", "messages=if_empty"),
                    };
                    caller.audit(event, (T::KIND_NAME, &record_name(&key)), detail);
                    return Ok(outcome);
                }
            }
        }
        Err(CONTENDED)
    }

    async fn delete_version<T: Object>(
        &self,
        key: &RecordKey,
        record: &Record,
        object: T,
        policy: MessagePolicy,
    ) -> BrokerResult<DeletionOutcome> {
        let deletion = match policy {
            MessagePolicy::Drain => return self.drain(key, record, object).await,
            MessagePolicy::Discard => DeletionState::Discard,
            MessagePolicy::IfEmpty => {
                // The count comes before any write, so that a refusal changes neither the etag nor a drain.
                // A draining queue is sealed in the same call, or a late send could follow the count.
                let is_draining = object.deletion() == DeletionState::Drain;
                let seal = is_draining.then(|| build_seal(key, record, SealScope::Sends));
                self.require_empty(record, &object, seal).await?;
                if is_draining { DeletionState::Discard } else { DeletionState::IfEmpty }
            }
        };
        self.seal_and_delete(key, record, object, deletion).await?;
        Ok(DeletionOutcome::Deleted)
    }

    /// Deletes an object whose owner is deleted.
    pub(crate) async fn delete_owned<T: Object>(
        &self,
        key: &RecordKey,
        record: &Record,
    ) -> BrokerResult<()> {
        for _ in 0..ATTEMPTS_MAX {
            let latest = self.catalog.live(key).filter(|it| it.generation == record.generation);
            let Some(latest) = latest else { return Ok(()) };
            let Some(object) = T::from_value(&latest.value) else { return Ok(()) };
            match self.seal_and_delete(key, &latest, object.clone(), DeletionState::Discard).await {
                Err(BrokerError::PreconditionFailed) => {}
                other => return other,
            }
        }
        Err(CONTENDED)
    }

    /// Decides the deletions of a user's objects that go only if they are empty. Such an object may come back,
    /// and must not be without an owner then.
    pub(super) async fn resolve_pending_deletions(&self, user: UserId) -> BrokerResult<()> {
        for (key, record) in self.catalog.sealed_records() {
            let (owner, deletion) = match &record.value {
                Value::Queue(queue) => (queue.owner, queue.deletion),
                Value::Topic(topic) => (topic.owner, topic.deletion),
                _ => continue,
            };
            if owner == user && deletion == DeletionState::IfEmpty {
                self.finish_deletion(&key).await?;
            }
        }
        Ok(())
    }

    /// Completes the deletion of a sealed record, or takes it back if the object is not empty.
    async fn finish_deletion(&self, key: &RecordKey) -> BrokerResult<()> {
        // While this node was away, another may have found a message and lifted the seal: then no
        // subscription may be ended.
        self.records.confirm(key).await?;
        let record = self.catalog.get(key).filter(|record| record.state == RecordState::Sealed);
        let Some(record) = record else { return Ok(()) };
        let result = match key.kind {
            Kind::Queue => self.complete_deletion::<Queue>(key, &record).await,
            Kind::Topic => self.complete_deletion::<Topic>(key, &record).await,
            Kind::Subscription => self.finish_removal(key, &record).await,
            _ => Ok(()),
        };
        if result == Err(BrokerError::NotEmpty) { Ok(()) } else { result }
    }

    /// Step one: the record is sealed and says how the object ends. The other steps follow.
    async fn seal_and_delete<T: Object>(
        &self,
        key: &RecordKey,
        record: &Record,
        object: T,
        deletion: DeletionState,
    ) -> BrokerResult<()> {
        let value = object.with_deletion(deletion).into_value();
        let sealed = self.write_record(key, record, RecordState::Sealed, value).await?;
        self.complete_deletion::<T>(key, &sealed).await.map_err(to_unknown_outcome)
    }

    async fn drain<T: Object>(
        &self,
        key: &RecordKey,
        record: &Record,
        object: T,
    ) -> BrokerResult<DeletionOutcome> {
        if object.deletion() == DeletionState::Drain {
            return Ok(DeletionOutcome::Draining);
        }
        let value = object.with_deletion(DeletionState::Drain).into_value();
        let updated = self.write_record(key, record, RecordState::Live, value).await?;
        self.seal_data::<T>(key, &updated, SealScope::Sends).await?;
        self.deletion_signal.notify_one();
        Ok(DeletionOutcome::Draining)
    }

    /// Steps two and three, from wherever an earlier attempt stopped.
    async fn complete_deletion<T: Object>(
        &self,
        key: &RecordKey,
        sealed: &Arc<Record>,
    ) -> BrokerResult<()> {
        let Some(object) = T::from_value(&sealed.value) else { return Ok(()) };
        if object.deletion() == DeletionState::IfEmpty {
            // One call seals and counts, so that each replica of the majority closes the stream before it
            // counts.
            let seal = build_seal(key, sealed, SealScope::All);
            match self.require_empty(sealed, object, Some(seal)).await {
                Err(BrokerError::NotEmpty) => {
                    return self.cancel_deletion(key, sealed, object.clone()).await;
                }
                other => other?,
            }
            // Decided before any subscription is ended: another node that counts at the same time may find
            // a message, and then the object stays with all its subscriptions.
            let value = object.clone().with_deletion(DeletionState::Discard).into_value();
            return match self.advance(key, sealed, RecordState::Sealed, value).await {
                Ok(discarding) => Box::pin(self.complete_deletion::<T>(key, &discarding)).await,
                Err(BrokerError::PreconditionFailed) => {
                    self.resume_from_latest::<T>(key, sealed).await
                }
                Err(error) => Err(error),
            };
        }
        self.seal_data::<T>(key, sealed, SealScope::All).await?;
        self.delete_dependents(sealed.generation).await?;
        if T::KIND == Kind::Topic {
            self.free_readers(sealed.generation).await?;
        }
        // Noted before the name is freed, so that the worker drops the data even if another node frees the
        // name or this request is cancelled.
        self.pending_drops.lock().unwrap_or_else(PoisonError::into_inner).insert(sealed.generation);
        let result = self.advance(key, sealed, RecordState::Free, Value::Empty).await;
        self.deletion_signal.notify_one();
        match result {
            Err(BrokerError::PreconditionFailed) => self.resume_from_latest::<T>(key, sealed).await,
            other => other.map(|_| ()),
        }
    }

    /// Another node changed the record first: its decision stands, and is completed.
    async fn resume_from_latest<T: Object>(
        &self,
        key: &RecordKey,
        sealed: &Record,
    ) -> BrokerResult<()> {
        match self.catalog.get(key).filter(|latest| latest.generation == sealed.generation) {
            Some(latest) if latest.state == RecordState::Live => Err(BrokerError::NotEmpty),
            Some(latest)
                if latest.state == RecordState::Sealed && latest.version > sealed.version =>
            {
                Box::pin(self.complete_deletion::<T>(key, &latest)).await
            }
            Some(latest) if latest.state == RecordState::Sealed => {
                Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown })
            }
            _ => Ok(()),
        }
    }

    async fn require_empty<T: Object>(
        &self,
        record: &Record,
        object: &T,
        seal: Option<Seal>,
    ) -> BrokerResult<()> {
        let stream = self.stream_ref(record, object)?;
        match self.coordinator.message_count(&stream, seal).await {
            Some(0) => Ok(()),
            Some(_) => Err(BrokerError::NotEmpty),
            None => Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown }),
        }
    }

    /// Makes the object live again, as a message was found. The greater version of the record lifts the
    /// seal.
    async fn cancel_deletion<T: Object>(
        &self,
        key: &RecordKey,
        sealed: &Record,
        object: T,
    ) -> BrokerResult<()> {
        let value = object.with_deletion(DeletionState::NotRequested).into_value();
        match self.advance(key, sealed, RecordState::Live, value).await {
            Ok(_) => Err(BrokerError::NotEmpty),
            Err(BrokerError::PreconditionFailed) => self.resume_from_latest::<T>(key, sealed).await,
            Err(error) => Err(error),
        }
    }

    async fn seal_data<T: Object>(
        &self,
        key: &RecordKey,
        record: &Record,
        scope: SealScope,
    ) -> BrokerResult<()> {
        let Some(object) = T::from_value(&record.value) else { return Ok(()) };
        let stream = self.stream_ref(record, object)?;
        match self.coordinator.seal(&stream, build_seal(key, record, scope)).await {
            op::QuorumOutcome::Done => Ok(()),
            // The record says that the stream is closed, so the worker completes this.
            op::QuorumOutcome::NotStored | op::QuorumOutcome::Unknown => {
                Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown })
            }
        }
    }

    async fn write_record(
        &self,
        key: &RecordKey,
        from: &Record,
        state: RecordState,
        value: Value,
    ) -> BrokerResult<Arc<Record>> {
        let result = self.propose(key, from, state, value).await;
        result.map_err(|error| crate::map_change_error(&error))
    }

    /// Writes the next step of a deletion that other nodes may be completing too. If it was overtaken, it
    /// is unknown whose step was decided: like after a version conflict, the record tells.
    async fn advance(
        &self,
        key: &RecordKey,
        from: &Record,
        state: RecordState,
        value: Value,
    ) -> BrokerResult<Arc<Record>> {
        let result = self.propose(key, from, state, value).await;
        result.map_err(|error| match error {
            ChangeError::Superseded => BrokerError::PreconditionFailed,
            other => crate::map_change_error(&other),
        })
    }

    async fn propose(
        &self,
        key: &RecordKey,
        from: &Record,
        state: RecordState,
        value: Value,
    ) -> Result<Arc<Record>, ChangeError> {
        let draft = Draft { generation: from.generation, state, value };
        self.registers.change(key.clone(), from.version, draft).await
    }

    /// After a settle: wakes the worker if a draining queue seems to be empty.
    pub(crate) fn notify_if_drained(&self, stream: Generation) {
        let Some((_, record)) = self.catalog.stream_by_generation(stream) else { return };
        let is_draining =
            record.queue().is_some_and(|queue| queue.deletion == DeletionState::Drain);
        if is_draining && self.coordinator.replica().loaded_message_count(stream) == Some(0) {
            self.deletion_signal.notify_one();
        }
    }

    /// Worker: finishes deletions until the node stops.
    pub async fn run_deletions(self: Arc<Self>, task: Task) {
        task.start_run();
        self.find_pending_drops().await;
        loop {
            task.start_run();
            let last_error = self.finish_deletions().await;
            let pending = self.pending_drops.lock().unwrap_or_else(PoisonError::into_inner).len();
            task.finish_run(self.catalog.sealed_records().len() + pending, last_error);
            tokio::select! {
                () = self.deletion_signal.notified() => {}
                () = self.catalog.wait_for_deleted_stream() => {}
                () = tokio::time::sleep(PERIOD) => {}
                () = self.stopping.cancelled() => return,
            }
        }
    }

    /// Completes all deletions that can be completed. Returns the last obstacle.
    pub(crate) async fn finish_deletions(&self) -> Option<String> {
        let mut last_error = None;
        for (key, _) in self.catalog.sealed_records() {
            if let Err(error) = self.finish_deletion(&key).await {
                tracing::warn!(kind = ?key.kind, name = record_name(&key), ?error, "failed to complete deletion");
                last_error = Some(error.to_string());
            }
        }
        self.reconcile_subscriptions().await;
        for (key, record) in self.draining_queues() {
            if let Err(error) = self.delete_if_drained(&key, &record).await {
                tracing::warn!(
                    queue = record_name(&key),
                    ?error,
                    "failed to finish draining queue"
                );
                last_error = Some(error.to_string());
            }
        }
        // Other nodes may have freed names whose data is still on this node.
        let deleted_streams = self.catalog.take_deleted_streams();
        self.pending_drops.lock().unwrap_or_else(PoisonError::into_inner).extend(deleted_streams);
        let drops =
            std::mem::take(&mut *self.pending_drops.lock().unwrap_or_else(PoisonError::into_inner));
        for generation in drops {
            match self.catalog.stream_by_generation(generation) {
                // Not freed yet: the record, not this list, decides when the data is dropped.
                Some((_, record)) if record.state == RecordState::Sealed => {
                    let mut drops =
                        self.pending_drops.lock().unwrap_or_else(PoisonError::into_inner);
                    drops.insert(generation);
                    continue;
                }
                // The object is live again.
                Some(_) => continue,
                None => {}
            }
            let drops = self.repairer.drop_rows(generation).await;
            if let Err(reason) = drops.map(|()| self.coordinator.forget(generation)) {
                tracing::warn!(stream = %generation, reason, "failed to drop deleted stream");
                self.pending_drops
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .insert(generation);
                last_error = Some(reason.to_owned());
            }
        }
        last_error
    }

    fn draining_queues(&self) -> Vec<(RecordKey, Arc<Record>)> {
        let is_draining = |_: &RecordKey, record: &Record| matches!(&record.value, Value::Queue(q) if q.deletion == DeletionState::Drain);
        self.catalog.page(Kind::Queue, b"", None, usize::MAX, &is_draining)
    }

    async fn delete_if_drained(&self, key: &RecordKey, record: &Arc<Record>) -> BrokerResult<()> {
        let Value::Queue(value) = &record.value else { return Ok(()) };
        // Sealed again, as a crash may have come between the write of the record and its seal.
        let seal = build_seal(key, record, SealScope::Sends);
        match self.require_empty(record, value, Some(seal)).await {
            Err(BrokerError::NotEmpty) => return Ok(()),
            result => result?,
        }
        tracing::info!(queue = record_name(key), "started deleting drained queue");
        self.seal_and_delete(key, record, value.clone(), DeletionState::Discard).await
    }

    /// Finds streams that are deleted according to their records but still have rows here: a crash came
    /// between freeing the name and dropping the rows.
    async fn find_pending_drops(&self) {
        let store = self.coordinator.replica().store().clone();
        let mut after = None;
        loop {
            let (store, from) = (store.clone(), after);
            let spawn = self.coordinator.replica().spawn();
            let result = blocking(&**spawn, move || scan::streams(&store, from)).await;
            let streams = match result {
                Ok(streams) => streams,
                Err(error) => {
                    tracing::error!(%error, "failed to list streams");
                    return;
                }
            };
            let Some((last, _)) = streams.last() else { return };
            after = Some(*last);
            let mut pending = self.pending_drops.lock().unwrap_or_else(PoisonError::into_inner);
            for (generation, meta) in streams {
                if meta.seal.is_some_and(|seal| self.is_deleted(generation, &seal)) {
                    pending.insert(generation);
                }
            }
        }
    }

    fn is_deleted(&self, generation: Generation, seal: &Seal) -> bool {
        if seal.scope != SealScope::All {
            return false;
        }
        self.catalog.get(&key_from_seal_name(&seal.name)).is_some_and(|record| {
            let is_gone = record.state == RecordState::Free || record.generation != generation;
            is_gone && record.version > seal.record_version
        })
    }
}

/// The error of a deletion that is recorded but not completed. Its outcome is unknown, never "not done", as
/// any node that reads the record completes the deletion.
pub(super) fn to_unknown_outcome(error: BrokerError) -> BrokerError {
    match error {
        BrokerError::NotEnoughReplicas { .. } | BrokerError::Overloaded { .. } => {
            BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown }
        }
        other => other,
    }
}

/// Begins the name of a topic in a seal. Names have no slash, so it cannot be taken for a queue's.
const TOPIC_SEAL_PREFIX: &str = "topic/";

/// The seal that tells replicas what a record closes.
fn build_seal(key: &RecordKey, record: &Record, scope: SealScope) -> Seal {
    Seal { record_version: record.version, scope, name: seal_name(key) }
}

/// The name by which a seal finds its record again. Persisted.
fn seal_name(key: &RecordKey) -> String {
    match key.kind {
        Kind::Topic => format!("{TOPIC_SEAL_PREFIX}{}", record_name(key)),
        _ => record_name(key),
    }
}

/// The record that a seal means.
fn key_from_seal_name(name: &str) -> RecordKey {
    match name.strip_prefix(TOPIC_SEAL_PREFIX) {
        Some(topic) => RecordKey::new(Kind::Topic, topic),
        None => RecordKey::new(Kind::Queue, name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Found by the simulation: the last step had no majority, and the queue was gone later.
    #[test]
    fn r30_started_deletion_reports_unknown_outcome() {
        let unknown = BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown };
        let not_stored = BrokerError::NotEnoughReplicas { outcome: Outcome::NotStored };
        assert_eq!(to_unknown_outcome(not_stored), unknown);
        assert_eq!(to_unknown_outcome(CONTENDED), unknown);
        assert_eq!(to_unknown_outcome(BrokerError::NotEmpty), BrokerError::NotEmpty);
    }

    #[test]
    fn seal_name_round_trips_to_record_key() {
        for kind in [Kind::Queue, Kind::Topic] {
            let key = RecordKey::new(kind, "topic");
            assert_eq!(key_from_seal_name(&seal_name(&key)), key);
        }
        assert_eq!(seal_name(&RecordKey::new(Kind::Queue, "news")), "news");
        assert_eq!(seal_name(&RecordKey::new(Kind::Topic, "news")), "topic/news");
    }
}
