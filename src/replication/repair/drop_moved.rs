//! Removes a node's rows of streams that it does not replicate, to free the space, and because they grow
//! old. If the node became a replica again, it would bring back messages that the others have forgotten.
//!
//! Rows of a queue may stay in part when the node replicates it again: the others remember for ever which
//! numbered messages are settled, so the node learns that, and copies only what it lacks. Nothing stays of
//! keyed messages, which are forgotten, nor of a topic, which gives its messages to later readers too.

use super::Repairer;
use crate::replica::corruption;
use crate::replica::scan::{self, ScanCursor};
use std::time::Duration;
use tertulia_base::env::blocking;
use tertulia_base::ids::Generation;
use tertulia_base::limits::DROP_BATCH_ROWS;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_metadata::layouts::ActiveLayout;
use tertulia_protocol::stream::StreamKind;
use tertulia_store::{RowOp, WriteClass};

/// Bytes that the deletion of a row counts for: about the key of a message.
const KEY_BYTES: usize = 64;
/// Between two steps of the sweep of a deleted stream. A step takes some 25 ms of the disk and of a core, on all
/// replicas at once, and the requests that come meanwhile need time to catch up.
const SWEEP_PAUSE: Duration = Duration::from_millis(100);

impl Repairer {
    /// Removes this node's rows of streams that it does not replicate under a layout; and of streams that
    /// it replicates only by the change under way, what may not stay. All operations admitted before that
    /// layout must be over, and until this is done the node answers nothing about these streams. Returns
    /// how many there were.
    ///
    /// # Errors
    /// The obstacle, as a text for operators; what was removed stays so.
    pub async fn drop_moved(&self, layout: &ActiveLayout) -> Result<usize, &'static str> {
        let (replica, mut count) = (&self.replica, 0);
        for (stream, replicas) in replica.catalog().replication_factors() {
            let view = layout.placement.view_of(stream, replicas);
            let is_stale = view.is_rejoining(replica.node()) && !layout.is_rejoin_cleanup_done;
            if (view.old_set_only().contains(replica.node()) && !is_stale)
                || !rule_on(Rule::FormerReplicasStartEmpty)
            {
                continue;
            }
            if self.coordinator.layouts().current().id != layout.id {
                return Err("the layout changed during the operation");
            }
            // Receivers that wait here have to wait at a replica, also if this node never had a message.
            if let Ok(Some(cell)) = replica.cell_if_loaded(stream).await {
                cell.notify_all();
            }
            let store = replica.store().clone();
            let is_empty =
                move || scan::deletions(&store, stream, 1).is_ok_and(|rows| rows.is_empty());
            if blocking(&**replica.spawn(), is_empty).await {
                if replica.has_corruption_marker(stream) {
                    replica.clear_corruption_marker(stream).await?;
                }
                continue;
            }
            if !view.contains(replica.node()) || !self.retain_sequenced(stream).await? {
                self.clear(stream).await?;
                replica.clear_corruption_marker(stream).await?;
            }
            count += 1;
        }
        Ok(count)
    }

    /// Removes what may not stay of a queue that this node replicates again; `false`: nothing may stay.
    ///
    /// # Errors
    /// The obstacle, as a text for operators.
    async fn retain_sequenced(&self, stream: Generation) -> Result<bool, &'static str> {
        let (replica, _exclusive) = (&self.replica, self.rewrite_lock.lock().await);
        let is_queue = replica.bounds(stream).is_some_and(|(kind, _)| kind == StreamKind::Queue);
        if !is_queue || replica.has_corruption_marker(stream) {
            return Ok(false);
        }
        let mut cursor: Option<ScanCursor> = Some((0, None));
        while let Some(from) = cursor {
            replica.store().barrier().await.map_err(|_| "the store has failed")?;
            let store = replica.store().clone();
            let read = move || scan::short_lived_deletions(&store, stream, from, DROP_BATCH_ROWS);
            let Ok((ops, next)) = blocking(&**replica.spawn(), read).await else {
                return Ok(false);
            };
            self.delete_rows(ops).await?;
            cursor = next;
        }
        replica.reload(stream).await.map_err(|_| "cannot read the stream's rows")?;
        Ok(true)
    }

    /// Removes a stream's rows from the disk and empties its state in memory, also for those that hold its
    /// cell. The mark that it is half removed stays.
    ///
    /// # Errors
    /// The obstacle, as a text for operators.
    pub(crate) async fn clear(&self, stream: Generation) -> Result<(), &'static str> {
        let (replica, _exclusive) = (&self.replica, self.rewrite_lock.lock().await);
        replica.loaded.save_last_sequence(stream);
        self.remove_rows(stream, true).await?;
        replica.reload(stream).await.map_err(|_| "cannot read the stream's rows")
    }

    /// Removes all rows of a stream, in bounded pieces.
    ///
    /// # Errors
    /// The obstacle, as a text for operators.
    pub async fn drop_rows(&self, stream: Generation) -> Result<(), &'static str> {
        self.remove_rows(stream, false).await
    }

    /// Removes all rows of a stream. If it `needs_marker`, the first commit marks it as half removed.
    async fn remove_rows(
        &self,
        stream: Generation,
        mut needs_marker: bool,
    ) -> Result<(), &'static str> {
        let replica = &self.replica;
        let (store, mut is_swept) = (replica.store().clone(), false);
        // A stream that goes on lacks this replica until its old rows are gone.
        let pause = if needs_marker { Duration::ZERO } else { SWEEP_PAUSE };
        loop {
            store.barrier().await.map_err(|_| "the store has failed")?;
            let reader = store.clone();
            let read = move || scan::deletions(&reader, stream, DROP_BATCH_ROWS);
            let ops = blocking(&**replica.spawn(), read).await;
            let mut ops = ops.map_err(|_| "cannot read the stream's rows")?;
            if ops.is_empty() {
                return Ok(());
            }
            let is_large = ops.len() >= DROP_BATCH_ROWS;
            if std::mem::take(&mut needs_marker) {
                ops.push(corruption::marker_op(stream));
            }
            self.delete_rows(ops).await?;
            // Only now: the mark is durable. For a few rows a commit is cheaper than a transaction of the tables.
            if is_large && !std::mem::replace(&mut is_swept, true) {
                scan::sweep(&store, stream, pause).await.map_err(|_| "the store has failed")?;
            }
        }
    }

    async fn delete_rows(&self, ops: Vec<RowOp>) -> Result<(), &'static str> {
        let store = self.replica.store();
        let admission = store.admit(WriteClass::Reserve, ops.len() * KEY_BYTES);
        let admission = admission.map_err(|_| "too many pending writes")?;
        store.submit(admission, ops).await.map(drop).map_err(|_| "the store has failed")
    }
}
