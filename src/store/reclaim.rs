//! Returns disk space to the file system while the store is running.
//!
//! Checkpoints release space only as fast as new writes fill segments, and tolerate much unused
//! space so that they stay cheap. [`Store::reclaim`] does the rest, in short steps on the
//! checkpoint thread.

use super::checkpoint::{Checkpoint, Checkpointer};
use super::database::{Rows, catch_panic};
use super::memtable::Changes;
use super::mirror::MIRRORED;
use super::queue::Flush;
use super::space::CHECKPOINT_BYTES_MAX;
use super::writer::{StoreState, WriterCommand};
use super::{Store, StoreClosed, Table, codec};
use redb::{
    ReadTransaction, ReadableTable, ReadableTableMetadata, StorageBackend, TableDefinition,
    TableHandle,
};
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::limits::ONLINE_COMPACTION_BYTES_MAX;
use tokio::sync::oneshot;

/// Maximum number of steps per call of [`Store::reclaim`].
const STEPS_MAX: usize = 256;
/// Unused space in the tables file that is not worth a compaction.
const IDLE_SLACK_BYTES: u64 = 16 << 20;
/// The same under load, when the next checkpoints would only grow the file again.
const BUSY_SLACK_BYTES: u64 = 2 * CHECKPOINT_BYTES_MAX;
/// The least that a row counts toward [`ONLINE_COMPACTION_BYTES_MAX`], so that large tables are
/// recognized by their row counts without being read.
const ROW_BYTES_MIN: u64 = 64;

/// One step of [`Store::reclaim`].
pub(super) struct ReclaimStep {
    /// Receives whether another step should follow.
    reply_tx: oneshot::Sender<bool>,
}

impl ReclaimStep {
    /// Releases spare segments that are no longer wanted, evacuates up to one segment, and compacts
    /// the tables if this is the last step. `is_busy` means that a segment has filled up since the
    /// previous step. On an error, fails the store and returns `None`.
    pub(super) fn run(
        self,
        shared: &StoreState,
        mut checkpointer: Checkpointer,
        is_busy: bool,
    ) -> Option<Checkpointer> {
        let rows = &shared.rows;
        let space = &shared.space;
        // A large stream is unavailable until its rows have been read, so that counts as busy too.
        let is_busy = is_busy || rows.file.is_reading_ahead();

        space.refresh(Duration::ZERO);
        let keeps_spares = is_busy && shared.has_space_for_spares();
        if !keeps_spares && checkpointer.has_spares() {
            let result = checkpointer.release_spares(&rows.journal);
            result.inspect_err(|error| shared.fail(&error.to_string())).ok()?;
            rows.journal.file.ballast.refill(0);
            space.refresh(Duration::ZERO);
        }

        // Leave a segment for concurrent commits.
        let room_bytes = space.free_bytes().saturating_sub(rows.journal.segment_bytes);

        // Under load, checkpoints bound the unused space, and a partly empty segment is usually
        // about to be consumed.
        let should_evacuate = !is_busy || space.is_nearly_full();
        let messages =
            if should_evacuate { checkpointer.select_for_reclaim(rows, room_bytes) } else { None };
        let has_more = messages.is_some() && !is_busy;
        if let Some(messages) = messages.filter(|messages| !messages.is_empty()) {
            let changes = Changes::from([(Table::Messages, messages)]);
            checkpointer = shared.checkpoint(checkpointer, &changes, Checkpoint::Direct)?;
        }

        if !has_more && checkpointer.may_need_compaction {
            // A busy store tolerates more unused space, so check again once it is idle.
            checkpointer.may_need_compaction = is_busy;
            let slack_bytes = if is_busy { BUSY_SLACK_BYTES } else { IDLE_SLACK_BYTES };
            let result = catch_panic(|| compact_tables(rows, slack_bytes, room_bytes));
            result.inspect_err(|reason| shared.fail(reason)).ok()?;
            rows.journal.file.ballast.refill(0);
            space.refresh(Duration::ZERO);
        }

        let _ = self.reply_tx.send(has_more);
        Some(checkpointer)
    }
}

/// Compacts the tables file if more than half of it is unused, not counting `slack_bytes`. redb
/// cannot do that in steps, so large tables are left alone. Any page may be moved into a hole in
/// the file, so all of them must also fit in `room_bytes` of disk space.
fn compact_tables(rows: &Rows, slack_bytes: u64, room_bytes: u64) -> Result<(), redb::Error> {
    let used_bytes_max = room_bytes.min(rows.file.len()?.saturating_sub(slack_bytes) / 2);
    if used_bytes_max == 0 || rows.file.needs_rebuild() {
        return Ok(());
    }
    let row_bytes_max = used_bytes_max.min(ONLINE_COMPACTION_BYTES_MAX);
    if catch_panic(|| are_small_and_intact(&rows.snapshot()?, row_bytes_max)) != Ok(true) {
        return Ok(());
    }
    rows.compact_if_below(used_bytes_max)
}

/// Returns whether the rows take at most `bytes_max` and none is corrupt. After an interrupted
/// compaction redb verifies the whole file, and does not open it if anything is corrupt.
fn are_small_and_intact(snapshot: &ReadTransaction, bytes_max: u64) -> Result<bool, redb::Error> {
    let names: Vec<_> = snapshot.list_tables()?.collect();
    // Any table besides these and the mirrors was set aside because it is corrupt.
    if names.len() > Table::ALL.len() + MIRRORED.len() {
        return Ok(false);
    }

    let mut tables = Vec::new();
    let mut bytes = 0;
    for name in &names {
        let table = snapshot.open_table(TableDefinition::<&[u8], &[u8]>::new(name.name()))?;
        bytes += table.len()? * ROW_BYTES_MIN;
        tables.push(table);
    }

    for table in &tables {
        for entry in table.iter()? {
            let (key, stored) = entry?;
            let key = key.value();
            let stored = stored.value();
            bytes += ((key.len() + stored.len()) as u64).saturating_sub(ROW_BYTES_MIN);
            if bytes > bytes_max || codec::parse(key, stored).is_none() {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

impl Store {
    /// Releases the disk space of removed messages. Call it periodically. It writes nothing if
    /// there is nothing to release.
    ///
    /// Waits for `pause` between steps. If a segment has filled up since the previous step, or
    /// during a [read-ahead](Self::read_ahead), it leaves the segments to the next call, so that it
    /// does not compete with heavy traffic. On a nearly full disk, it still evacuates one.
    ///
    /// # Errors
    /// Returns [`StoreClosed`] if the store stops first.
    #[boxed]
    pub async fn reclaim(&self, pause: Duration) -> Result<(), StoreClosed> {
        self.queue.send(WriterCommand::CheckpointRemovals, Flush::Now)?;
        // The writer starts that checkpoint before it takes any command sent after the barrier.
        self.barrier().await?;
        for _ in 0..STEPS_MAX {
            let (reply_tx, has_more) = oneshot::channel();
            self.queue.send(WriterCommand::Reclaim(ReclaimStep { reply_tx }), Flush::Now)?;
            if !has_more.await.map_err(|_| StoreClosed)? {
                break;
            }
            tokio::time::sleep(pause).await;
        }
        Ok(())
    }
}
