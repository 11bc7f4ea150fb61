//! Deleting queues and topics in three steps. Any node that finds an unfinished deletion completes it [F5].
//!
//! The record goes from live to sealed, and says how the object ends; the data is sealed at a majority of
//! its replicas; the record goes from sealed to free. Only a record that says so lets the data be dropped
//! [R40]. Before the name is free, the subscriptions that read the topic, or deliver into the queue, are
//! ended. The worker below finishes what a crash or a lost quorum left, and ends the subscriptions whose
//! topic, target queue or creator is gone.

use super::Objects;
use super::{Object, name_of};
use crate::{BrokerResult, Caller, Outcome, Refusal, check_if_match};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tertulia_base::ids::{Generation, UserId};
use tertulia_base::roster::Worker;
use tertulia_base::seams::blocking;
use tertulia_metadata::{ChangeError, Draft};
use tertulia_protocol::op::{self, Closes, Seal};
use tertulia_protocol::record::{
    Ending, Kind, Queue, Record, RecordKey, RecordState, Topic, Value,
};
use tertulia_replication::replica::scan;

/// Attempts at a deletion when other requests change the record at the same time.
const TRIES_MAX: usize = 16;
const CONTENDED: Refusal = Refusal::Overloaded { why: "others keep changing the same object" };
/// How often the worker runs without being notified.
const PERIOD: Duration = Duration::from_secs(10);

/// What happens to the messages of a deleted queue or topic. Topics do not drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Messages {
    /// Gone at once and for good.
    Discard,
    /// Sends are refused; the queue goes when the last message is settled.
    Drain,
    /// Deleted only if empty, leased messages counted.
    Refuse,
}

/// How a deletion was answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deleted {
    /// The queue is gone.
    Gone,
    /// The queue goes when its last message is settled.
    Draining,
}

impl Objects {
    /// Deletes a queue.
    ///
    /// # Errors
    /// [`Refusal`]; `NotEnoughReplicas` with an unknown outcome: the deletion has begun and will
    /// be completed.
    pub async fn delete_queue(
        &self,
        by: &Caller,
        name: &str,
        messages: Messages,
        if_match: Option<&str>,
    ) -> BrokerResult<Deleted> {
        self.delete_object::<Queue>(by, name, messages, if_match).await
    }

    /// Deletes a queue or a topic.
    pub(crate) async fn delete_object<T: Object>(
        &self,
        by: &Caller,
        name: &str,
        messages: Messages,
        if_match: Option<&str>,
    ) -> BrokerResult<Deleted> {
        let admit = |record: &Record, object: &T| {
            self.access.require_owner(by, object)?;
            check_if_match(if_match, record)
        };
        for _ in 0..TRIES_MAX {
            let (key, record) = self.object_named(name, admit).await?;
            let object = T::of(&record.value).ok_or(T::NOT_FOUND)?.clone();
            match self.delete_version(&key, &record, object, messages).await {
                // Another request changed the record meanwhile: try again, unless the caller named a
                // version.
                Err(Refusal::PreconditionFailed) if if_match.is_none() => {}
                Err(refusal) => return Err(refusal),
                Ok(deleted) => {
                    let (event, detail) = match (T::KIND, messages) {
                        (Kind::Topic, Messages::Refuse) => ("delete_topic", "messages=refuse"),
                        (Kind::Topic, _) => ("delete_topic", "messages=discard"),
                        (_, Messages::Discard) => ("delete_queue", "messages=discard"),
                        (_, Messages::Drain) => ("delete_queue", "messages=drain"),
                        (_, Messages::Refuse) => ("delete_queue", "messages=refuse"),
                    };
                    by.note(event, (T::WORD, &name_of(&key)), detail);
                    return Ok(deleted);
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
        messages: Messages,
    ) -> BrokerResult<Deleted> {
        let ending = match messages {
            Messages::Drain => return self.drain(key, record, object).await,
            Messages::Discard => Ending::Discard,
            Messages::Refuse => {
                // The count comes before any write, so that a refusal changes neither the etag nor a drain.
                // A draining queue is sealed in the same call, or a late send could follow the count.
                let is_draining = object.ending() == Ending::Drain;
                let seal = is_draining.then(|| seal_of(key, record, Closes::Sends));
                self.require_empty(record, &object, seal).await?;
                if is_draining { Ending::Discard } else { Ending::IfEmpty }
            }
        };
        self.end(key, record, object, ending).await?;
        Ok(Deleted::Gone)
    }

    /// Deletes an object whose owner is deleted.
    pub(crate) async fn delete_owned<T: Object>(
        &self,
        key: &RecordKey,
        record: &Record,
    ) -> BrokerResult<()> {
        for _ in 0..TRIES_MAX {
            let latest = self.catalog.live(key).filter(|it| it.generation == record.generation);
            let Some(latest) = latest else { return Ok(()) };
            let Some(object) = T::of(&latest.value) else { return Ok(()) };
            match self.end(key, &latest, object.clone(), Ending::Discard).await {
                Err(Refusal::PreconditionFailed) => {}
                other => return other,
            }
        }
        Err(CONTENDED)
    }

    /// Decides the deletions of a user's objects that go only if they are empty. Such an object may come back,
    /// and must not be without an owner then.
    pub(super) async fn decide_deletions_of(&self, user: UserId) -> BrokerResult<()> {
        for (key, record) in self.catalog.sealed() {
            let (owner, ending) = match &record.value {
                Value::Queue(queue) => (queue.owner, queue.ending),
                Value::Topic(topic) => (topic.owner, topic.ending),
                _ => continue,
            };
            if owner == user && ending == Ending::IfEmpty {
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
        let completed = match key.kind {
            Kind::Queue => self.complete::<Queue>(key, &record).await,
            Kind::Topic => self.complete::<Topic>(key, &record).await,
            Kind::Subscription => self.stop_reading(key, &record).await,
            _ => Ok(()),
        };
        if completed == Err(Refusal::NotEmpty) { Ok(()) } else { completed }
    }

    /// Step one: the record is sealed and says how the object ends. The other steps follow.
    async fn end<T: Object>(
        &self,
        key: &RecordKey,
        record: &Record,
        object: T,
        ending: Ending,
    ) -> BrokerResult<()> {
        let value = object.with_ending(ending).into_value();
        let sealed = self.write(key, record, RecordState::Sealed, value).await?;
        self.complete::<T>(key, &sealed).await.map_err(once_begun)
    }

    async fn drain<T: Object>(
        &self,
        key: &RecordKey,
        record: &Record,
        object: T,
    ) -> BrokerResult<Deleted> {
        if object.ending() == Ending::Drain {
            return Ok(Deleted::Draining);
        }
        let value = object.with_ending(Ending::Drain).into_value();
        let draining = self.write(key, record, RecordState::Live, value).await?;
        self.seal_data::<T>(key, &draining, Closes::Sends).await?;
        self.deletions.notify_one();
        Ok(Deleted::Draining)
    }

    /// Steps two and three, from wherever an earlier attempt stopped.
    async fn complete<T: Object>(&self, key: &RecordKey, sealed: &Arc<Record>) -> BrokerResult<()> {
        let Some(object) = T::of(&sealed.value) else { return Ok(()) };
        if object.ending() == Ending::IfEmpty {
            // One call seals and counts, so that each replica of the majority closes the stream before it
            // counts.
            let seal = seal_of(key, sealed, Closes::All);
            match self.require_empty(sealed, object, Some(seal)).await {
                Err(Refusal::NotEmpty) => return self.revive(key, sealed, object.clone()).await,
                other => other?,
            }
            // Decided before any subscription is ended: another node that counts at the same time may find
            // a message, and then the object stays with all its subscriptions.
            let value = object.clone().with_ending(Ending::Discard).into_value();
            return match self.go_on(key, sealed, RecordState::Sealed, value).await {
                Ok(doomed) => Box::pin(self.complete::<T>(key, &doomed)).await,
                Err(Refusal::PreconditionFailed) => self.heed_faster::<T>(key, sealed).await,
                Err(refusal) => Err(refusal),
            };
        }
        self.seal_data::<T>(key, sealed, Closes::All).await?;
        self.end_dependents(sealed.generation).await?;
        if T::KIND == Kind::Topic {
            self.free_readers(sealed.generation).await?;
        }
        // Noted before the name is freed, so that the worker drops the data even if another node frees the
        // name or this request is cancelled.
        self.dropped.lock().unwrap_or_else(PoisonError::into_inner).insert(sealed.generation);
        let freed = self.go_on(key, sealed, RecordState::Free, Value::Nothing).await;
        self.deletions.notify_one();
        match freed {
            Err(Refusal::PreconditionFailed) => self.heed_faster::<T>(key, sealed).await,
            other => other.map(|_| ()),
        }
    }

    /// Another node changed the record first: its decision stands, and is completed.
    async fn heed_faster<T: Object>(&self, key: &RecordKey, sealed: &Record) -> BrokerResult<()> {
        match self.catalog.get(key).filter(|latest| latest.generation == sealed.generation) {
            Some(latest) if latest.state == RecordState::Live => Err(Refusal::NotEmpty),
            Some(latest)
                if latest.state == RecordState::Sealed && latest.version > sealed.version =>
            {
                Box::pin(self.complete::<T>(key, &latest)).await
            }
            Some(latest) if latest.state == RecordState::Sealed => {
                Err(Refusal::NotEnoughReplicas { outcome: Outcome::Unknown })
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
        let stream = self.stream_of(record, object)?;
        match self.coordinator.census(&stream, seal).await {
            Some(0) => Ok(()),
            Some(_) => Err(Refusal::NotEmpty),
            None => Err(Refusal::NotEnoughReplicas { outcome: Outcome::Unknown }),
        }
    }

    /// Makes the object live again, as a message was found. The greater version of the record lifts the
    /// seal.
    async fn revive<T: Object>(
        &self,
        key: &RecordKey,
        sealed: &Record,
        object: T,
    ) -> BrokerResult<()> {
        let value = object.with_ending(Ending::No).into_value();
        match self.go_on(key, sealed, RecordState::Live, value).await {
            Ok(_) => Err(Refusal::NotEmpty),
            Err(Refusal::PreconditionFailed) => self.heed_faster::<T>(key, sealed).await,
            Err(refusal) => Err(refusal),
        }
    }

    async fn seal_data<T: Object>(
        &self,
        key: &RecordKey,
        record: &Record,
        closes: Closes,
    ) -> BrokerResult<()> {
        let Some(object) = T::of(&record.value) else { return Ok(()) };
        let stream = self.stream_of(record, object)?;
        match self.coordinator.seal(&stream, seal_of(key, record, closes)).await {
            op::QuorumOutcome::Done => Ok(()),
            // The record says that the stream is closed, so the worker completes this.
            op::QuorumOutcome::NotStored | op::QuorumOutcome::Unknown => {
                Err(Refusal::NotEnoughReplicas { outcome: Outcome::Unknown })
            }
        }
    }

    async fn write(
        &self,
        key: &RecordKey,
        from: &Record,
        state: RecordState,
        value: Value,
    ) -> BrokerResult<Arc<Record>> {
        let changed = self.decide(key, from, state, value).await;
        changed.map_err(|error| crate::refusal_of_change(&error))
    }

    /// Writes the next step of a deletion that other nodes may be completing too. If it was overtaken, it
    /// is unknown whose step was decided: like after a version conflict, the record tells.
    async fn go_on(
        &self,
        key: &RecordKey,
        from: &Record,
        state: RecordState,
        value: Value,
    ) -> BrokerResult<Arc<Record>> {
        let changed = self.decide(key, from, state, value).await;
        changed.map_err(|error| match error {
            ChangeError::Overtaken => Refusal::PreconditionFailed,
            other => crate::refusal_of_change(&other),
        })
    }

    async fn decide(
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
    pub(crate) fn after_settling(&self, stream: Generation) {
        let Some((_, record)) = self.catalog.stream_by_generation(stream) else { return };
        let drains = record.queue().is_some_and(|queue| queue.ending == Ending::Drain);
        if drains && self.coordinator.replica().count_loaded(stream) == Some(0) {
            self.deletions.notify_one();
        }
    }

    /// Worker: finishes deletions until the node stops.
    pub async fn run_deletions(self: Arc<Self>, worker: Worker) {
        worker.begins();
        self.find_dropped().await;
        loop {
            worker.begins();
            let obstacle = self.finish_deletions().await;
            let dropped = self.dropped.lock().unwrap_or_else(PoisonError::into_inner).len();
            worker.rests(self.catalog.sealed().len() + dropped, obstacle);
            tokio::select! {
                () = self.deletions.notified() => {}
                () = self.catalog.has_ended() => {}
                () = tokio::time::sleep(PERIOD) => {}
                () = self.stopping.cancelled() => return,
            }
        }
    }

    /// Completes all deletions that can be completed. Returns the last obstacle.
    pub(crate) async fn finish_deletions(&self) -> Option<String> {
        let mut obstacle = None;
        for (key, _) in self.catalog.sealed() {
            if let Err(refusal) = self.finish_deletion(&key).await {
                tracing::warn!(kind = ?key.kind, name = name_of(&key), ?refusal, "a deletion has to wait");
                obstacle = Some(refusal.to_string());
            }
        }
        self.finish_subscriptions().await;
        for (key, record) in self.draining() {
            if let Err(refusal) = self.end_drained(&key, &record).await {
                tracing::warn!(queue = name_of(&key), ?refusal, "a drained queue has to wait");
                obstacle = Some(refusal.to_string());
            }
        }
        // Other nodes may have freed names whose data is still on this node.
        let ended = self.catalog.take_ended();
        self.dropped.lock().unwrap_or_else(PoisonError::into_inner).extend(ended);
        let dropped =
            std::mem::take(&mut *self.dropped.lock().unwrap_or_else(PoisonError::into_inner));
        for generation in dropped {
            match self.catalog.stream_by_generation(generation) {
                // Not freed yet: the record, not this list, decides when the data is dropped.
                Some((_, record)) if record.state == RecordState::Sealed => {
                    let mut dropped = self.dropped.lock().unwrap_or_else(PoisonError::into_inner);
                    dropped.insert(generation);
                    continue;
                }
                // The object is live again.
                Some(_) => continue,
                None => {}
            }
            let dropped = self.repairer.drop_rows(generation).await;
            if let Err(reason) = dropped.map(|()| self.coordinator.forget(generation)) {
                tracing::warn!(stream = %generation, reason, "data of what is deleted has to wait");
                self.dropped.lock().unwrap_or_else(PoisonError::into_inner).insert(generation);
                obstacle = Some(reason.to_owned());
            }
        }
        obstacle
    }

    fn draining(&self) -> Vec<(RecordKey, Arc<Record>)> {
        let keep = |_: &RecordKey, record: &Record| matches!(&record.value, Value::Queue(q) if q.ending == Ending::Drain);
        self.catalog.page(Kind::Queue, b"", None, usize::MAX, &keep)
    }

    async fn end_drained(&self, key: &RecordKey, record: &Arc<Record>) -> BrokerResult<()> {
        let Value::Queue(value) = &record.value else { return Ok(()) };
        // Sealed again, as a crash may have come between the write of the record and its seal.
        let seal = seal_of(key, record, Closes::Sends);
        match self.require_empty(record, value, Some(seal)).await {
            Err(Refusal::NotEmpty) => return Ok(()),
            counted => counted?,
        }
        tracing::info!(queue = name_of(key), "a drained queue ends");
        self.end(key, record, value.clone(), Ending::Discard).await
    }

    /// Finds streams that are deleted according to their records but still have rows here: a crash came
    /// between freeing the name and dropping the rows.
    async fn find_dropped(&self) {
        let store = self.coordinator.replica().store().clone();
        let mut after = None;
        loop {
            let (store, from) = (store.clone(), after);
            let spawn = self.coordinator.replica().spawn();
            let read = blocking(&**spawn, move || scan::streams(&store, from)).await;
            let streams = match read {
                Ok(streams) => streams,
                Err(error) => {
                    tracing::error!(%error, "streams cannot be listed");
                    return;
                }
            };
            let Some((last, _)) = streams.last() else { return };
            after = Some(*last);
            let mut dropped = self.dropped.lock().unwrap_or_else(PoisonError::into_inner);
            for (generation, meta) in streams {
                if meta.seal.is_some_and(|seal| self.is_deleted(generation, &seal)) {
                    dropped.insert(generation);
                }
            }
        }
    }

    fn is_deleted(&self, generation: Generation, seal: &Seal) -> bool {
        if seal.closes != Closes::All {
            return false;
        }
        self.catalog.get(&key_of_seal(&seal.name)).is_some_and(|record| {
            let gone = record.state == RecordState::Free || record.generation != generation;
            gone && record.version > seal.record_version
        })
    }
}

/// The error of a deletion that is recorded but not completed. Its outcome is unknown, never "not done", as
/// any node that reads the record completes the deletion.
pub(super) fn once_begun(refusal: Refusal) -> Refusal {
    match refusal {
        Refusal::NotEnoughReplicas { .. } | Refusal::Overloaded { .. } => {
            Refusal::NotEnoughReplicas { outcome: Outcome::Unknown }
        }
        other => other,
    }
}

/// Begins the name of a topic in a seal. Names have no slash, so it cannot be taken for a queue's.
const TOPIC_SEAL: &str = "topic/";

/// The seal that tells replicas what a record closes.
fn seal_of(key: &RecordKey, record: &Record, closes: Closes) -> Seal {
    Seal { record_version: record.version, closes, name: sealed_name(key) }
}

/// The name by which a seal finds its record again. Persisted.
fn sealed_name(key: &RecordKey) -> String {
    match key.kind {
        Kind::Topic => format!("{TOPIC_SEAL}{}", name_of(key)),
        _ => name_of(key),
    }
}

/// The record that a seal means.
fn key_of_seal(name: &str) -> RecordKey {
    match name.strip_prefix(TOPIC_SEAL) {
        Some(topic) => RecordKey::new(Kind::Topic, topic),
        None => RecordKey::new(Kind::Queue, name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Found by the simulation: the last step had no majority, and the queue was gone later.
    #[test]
    fn r30_of_a_deletion_that_has_begun_nobody_says_that_nothing_was_done() {
        let unknown = Refusal::NotEnoughReplicas { outcome: Outcome::Unknown };
        let none = Refusal::NotEnoughReplicas { outcome: Outcome::NotStored };
        assert_eq!(once_begun(none), unknown);
        assert_eq!(once_begun(CONTENDED), unknown);
        assert_eq!(once_begun(Refusal::NotEmpty), Refusal::NotEmpty);
    }

    #[test]
    fn a_seal_finds_its_record_again() {
        for kind in [Kind::Queue, Kind::Topic] {
            let key = RecordKey::new(kind, "topic");
            assert_eq!(key_of_seal(&sealed_name(&key)), key);
        }
        assert_eq!(sealed_name(&RecordKey::new(Kind::Queue, "news")), "news");
        assert_eq!(sealed_name(&RecordKey::new(Kind::Topic, "news")), "topic/news");
    }
}
