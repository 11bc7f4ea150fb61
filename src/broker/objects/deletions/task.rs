//! The background task that completes pending deletions and drops the data of deleted streams.

use super::{build_seal, key_from_seal_name};
use crate::objects::{Objects, record_name};
use crate::{BrokerError, BrokerResult};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::env::blocking;
use tertulia_base::ids::Generation;
use tertulia_base::tasks::Task;
use tertulia_protocol::op::{Seal, SealScope};
use tertulia_protocol::record::{DeletionState, Kind, Record, RecordKey, RecordState, Value};
use tertulia_replication::replica::scan;

/// How often the deletion task runs when it is not notified.
const RUN_INTERVAL: Duration = Duration::from_secs(10);

impl Objects {
    /// Wakes the deletion task if a draining queue appears to be empty. Called after messages are
    /// settled.
    pub(crate) fn notify_if_drained(&self, stream: Generation) {
        let Some(record) = self.catalog.stream_record(stream) else { return };
        let is_draining =
            record.queue().is_some_and(|queue| queue.deletion == DeletionState::Drain);
        if is_draining && self.coordinator.replica().loaded_message_count(stream) == Some(0) {
            self.deletion_signal.notify_one();
        }
    }

    /// Runs the deletion task, which completes pending deletions until the node stops.
    #[boxed]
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
                () = tokio::time::sleep(RUN_INTERVAL) => {}
                () = self.stopping.cancelled() => return,
            }
        }
    }

    /// Completes as many pending deletions as possible. Returns the last error, if any.
    pub(crate) async fn finish_deletions(&self) -> Option<String> {
        let mut last_error = None;
        for (key, _) in self.catalog.sealed_records() {
            if let Err(error) = self.finish_deletion(&key).await {
                tracing::warn!(kind = ?key.kind, name = record_name(&key), ?error, "failed to complete deletion; will retry");
                last_error = Some(error.to_string());
            }
        }
        self.reconcile_subscriptions().await;
        self.reconcile_histories().await;
        if let Err(error) = self.delete_orphaned_schedules().await {
            tracing::warn!(
                ?error,
                "failed to delete the schedules of a deleted queue or topic; will retry"
            );
            last_error = Some(error.to_string());
        }
        for (key, record) in self.draining_queues() {
            if let Err(error) = self.delete_if_drained(&key, &record).await {
                tracing::warn!(
                    queue = record_name(&key),
                    ?error,
                    "failed to check or delete a draining queue; will retry"
                );
                last_error = Some(error.to_string());
            }
        }
        // Other nodes may have freed names whose data is still stored on this node.
        let deleted_streams = self.catalog.take_deleted_streams();
        self.pending_drops.lock().unwrap_or_else(PoisonError::into_inner).extend(deleted_streams);
        let to_drop =
            std::mem::take(&mut *self.pending_drops.lock().unwrap_or_else(PoisonError::into_inner));
        for generation in to_drop {
            match self.catalog.stream_by_generation(generation) {
                // The name is not free yet, and data may be dropped only once it is. Try again in a
                // later run.
                Some((_, record)) if record.state == RecordState::Sealed => {
                    let mut pending =
                        self.pending_drops.lock().unwrap_or_else(PoisonError::into_inner);
                    pending.insert(generation);
                    continue;
                }
                // The deletion was canceled, so the object is live again.
                Some(_) => continue,
                None => {}
            }
            let result = self.repairer.drop_rows(generation).await;
            if let Err(reason) = result.map(|()| self.coordinator.forget(generation)) {
                tracing::warn!(stream = %generation, reason, "failed to remove the data of a deleted queue or topic; will retry");
                self.pending_drops
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .insert(generation);
                last_error = Some(reason.to_owned());
            }
        }
        last_error
    }

    /// Returns whether a generation of a queue or topic was deleted. This node's records may be
    /// missing or stale, so one that appears deleted is confirmed with its acceptors [R40].
    pub(crate) async fn is_deletion_confirmed(&self, key: &RecordKey, stream: Generation) -> bool {
        let is_gone = || {
            let latest = self.catalog.get(key);
            latest.is_some_and(|it| it.state == RecordState::Free || it.generation != stream)
        };
        is_gone() && self.registers.confirm(key).await.is_ok() && is_gone()
    }

    pub(super) async fn delete_schedules(&self, stream: Generation) -> BrokerResult<()> {
        let keys = self.catalog.schedules_of(stream).into_iter().map(|(key, _)| key);
        self.records.free_all(keys.collect()).await.map(drop)
    }

    /// Deletes the schedules that the deletion of their queue or topic missed.
    async fn delete_orphaned_schedules(&self) -> BrokerResult<()> {
        let mut streams = self.catalog.scheduled_streams();
        streams.retain(|stream| self.catalog.stream_record(*stream).is_none());
        for stream in streams {
            let schedules = self.catalog.schedules_of(stream);
            if let Some(schedule) = schedules.first().and_then(|(_, record)| record.schedule())
                && self.is_deletion_confirmed(&schedule.parent, stream).await
            {
                self.delete_schedules(stream).await?;
            }
        }
        Ok(())
    }

    fn draining_queues(&self) -> Vec<(RecordKey, Arc<Record>)> {
        let is_draining = |_: &RecordKey, record: &Record| matches!(&record.value, Value::Queue(q) if q.deletion == DeletionState::Drain);
        self.catalog.page(Kind::Queue, b"", None, usize::MAX, &is_draining)
    }

    async fn delete_if_drained(&self, key: &RecordKey, record: &Arc<Record>) -> BrokerResult<()> {
        let Value::Queue(queue) = &record.value else { return Ok(()) };
        // Seal again, because a node may have crashed between writing the record and sealing the
        // data.
        let seal = build_seal(key, record, SealScope::Sends);
        match self.require_empty(record, queue, Some(seal)).await {
            Err(BrokerError::NotEmpty) => return Ok(()),
            result => result?,
        }
        tracing::info!(queue = record_name(key), "started deleting drained queue");
        self.seal_and_delete(key, record, queue.clone(), DeletionState::Discard).await
    }

    /// Finds deleted streams that still have rows on this node, because it crashed between freeing
    /// the name and dropping the rows.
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
                    tracing::error!(%error, "failed to scan the local store for data of deleted queues and topics");
                    return;
                }
            };
            let Some((last, _)) = streams.last() else { return };
            after = Some(*last);
            let mut pending = self.pending_drops.lock().unwrap_or_else(PoisonError::into_inner);
            for (generation, meta) in streams {
                if meta.seal.is_some_and(|seal| self.is_stream_deleted(generation, &seal)) {
                    pending.insert(generation);
                }
            }
        }
    }

    fn is_stream_deleted(&self, generation: Generation, seal: &Seal) -> bool {
        if seal.scope != SealScope::All {
            return false;
        }
        self.catalog.get(&key_from_seal_name(&seal.name)).is_some_and(|record| {
            let is_gone = record.state == RecordState::Free || record.generation != generation;
            is_gone && record.version > seal.record_version
        })
    }
}
