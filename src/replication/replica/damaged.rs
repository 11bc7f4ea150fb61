//! Streams whose rows on this node's disk cannot be read.
//!
//! A replica has to remember which leases it has granted, and what is settled. One that has lost a part of
//! that neither votes on the stream nor answers questions about it, as if it were down [R8]. It removes
//! the rest, copies the stream from the other replicas, and takes part again. Where the others lack it, an
//! operator has to decide.

use super::Replica;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tertulia_base::ids::Generation;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_net::membership::Ailments;
use tertulia_store::{ReadError, RowOp, Store, Table, WriteClass};

/// Prefix of the keys in [`Table::Node`] that name streams which are being copied anew. The stream's
/// generation follows.
const KEY: &[u8] = b"damaged/";
/// The end of the range of these keys.
const KEYS_END: &[u8] = b"damaged0";
/// The only format so far: no bytes.
const FORMAT: u8 = 1;
/// More than the streams that there can be.
const STREAMS_MAX: usize = 1 << 20;

/// How far a damaged stream has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Its rows are as they were found.
    Unreadable,
    /// Its rows are removed, since that time (boottime, ms).
    Removed(u64),
}

/// The streams that are damaged here. Bounded by the streams there are.
#[derive(Debug, Default)]
pub struct Damaged {
    streams: Mutex<BTreeMap<Generation, Stage>>,
    /// Their number, readable without the lock: every operation checks it, and it is mostly 0.
    count: AtomicUsize,
    /// How many other streams this node has to copy after a change of the layout, as operators see it.
    to_copy: AtomicU64,
}

fn key_of(stream: Generation) -> Vec<u8> {
    [KEY, &stream.0[..]].concat()
}

/// The write that marks a stream's rows as incomplete. A stream that is loaded from half of its rows may
/// look as if everything were settled.
pub(crate) fn mark(stream: Generation) -> RowOp {
    RowOp::Put { table: Table::Node, key: key_of(stream), tag: FORMAT, bytes: Vec::new() }
}

impl Damaged {
    /// Finds the streams that were being removed or copied when the node ended. Their rows are removed
    /// once more.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn open(store: &Store) -> Result<Arc<Self>, ReadError> {
        let (from, to) = (Bound::Included(KEY), Bound::Excluded(KEYS_END));
        let rows = store.scan(Table::Node, from, to, STREAMS_MAX)?;
        let stream = |key: &[u8]| Some(Generation(key.strip_prefix(KEY)?.try_into().ok()?));
        let streams = rows.iter().filter_map(|(key, _)| stream(key));
        let streams: BTreeMap<Generation, Stage> =
            streams.map(|stream| (stream, Stage::Unreadable)).collect();
        let count = AtomicUsize::new(streams.len());
        Ok(Arc::new(Self { streams: Mutex::new(streams), count, to_copy: AtomicU64::new(0) }))
    }

    /// Notes streams that lost rows while the store was opened. Returns the writes that make this durable.
    #[must_use]
    pub fn note_lost(&self, streams: &[Generation]) -> Vec<RowOp> {
        for stream in streams {
            self.note(*stream);
        }
        streams.iter().copied().map(mark).collect()
    }

    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<Generation, Stage>) -> T) -> T {
        let mut streams: MutexGuard<'_, _> =
            self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = change(&mut streams);
        self.count.store(streams.len(), Ordering::Release);
        changed
    }

    /// What is wrong with this node; `disk` is its store.
    #[must_use]
    pub fn ailments(&self, disk: &Store) -> Ailments {
        Ailments {
            is_disk_full: disk.is_full(),
            is_disk_low: disk.is_low(),
            had_damaged_metadata: disk.had_damaged_metadata(),
            damaged_streams: self.len() as u64,
            streams_to_copy: self.to_copy.load(Ordering::Relaxed),
            ..Ailments::default()
        }
    }

    /// Sets how many streams this node still has to copy.
    pub fn tell_to_copy(&self, count: usize) {
        self.to_copy.store(count as u64, Ordering::Relaxed);
    }

    /// The damaged streams.
    #[must_use]
    pub fn streams(&self) -> Vec<Generation> {
        self.all().into_iter().map(|(stream, _)| stream).collect()
    }

    /// How many streams are damaged.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Whether no stream is damaged.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether a stream is damaged.
    #[must_use]
    pub fn has(&self, stream: Generation) -> bool {
        !self.is_empty() && self.change(|streams| streams.contains_key(&stream))
    }

    /// Whether the rows of a stream are known to be unreadable.
    pub(crate) fn is_unreadable(&self, stream: Generation) -> bool {
        let is = |streams: &mut BTreeMap<_, _>| streams.get(&stream) == Some(&Stage::Unreadable);
        !self.is_empty() && self.change(is)
    }

    /// Notes a damaged stream; `false` when it was already noted as unreadable.
    pub(crate) fn note(&self, stream: Generation) -> bool {
        self.change(|streams| streams.insert(stream, Stage::Unreadable)) != Some(Stage::Unreadable)
    }

    pub(crate) fn put(&self, stream: Generation, stage: Option<Stage>) {
        self.change(|streams| match stage {
            Some(stage) => drop(streams.insert(stream, stage)),
            None => drop(streams.remove(&stream)),
        });
    }

    /// Notes that a stream is copied; `false`: a read has failed since its rows were removed, so it stays damaged.
    pub(crate) fn finish(&self, stream: Generation) -> bool {
        self.change(|streams| {
            let is_copied = streams.get(&stream) != Some(&Stage::Unreadable);
            if is_copied {
                streams.remove(&stream);
            }
            is_copied
        })
    }

    pub(crate) fn all(&self) -> Vec<(Generation, Stage)> {
        self.change(|streams| streams.iter().map(|(stream, stage)| (*stream, *stage)).collect())
    }
}

impl Replica {
    /// The streams that are damaged here.
    #[must_use]
    pub fn damaged(&self) -> &Damaged {
        &self.parts.damaged
    }

    /// Whether this replica still has all that it has voted for in a stream.
    #[must_use]
    pub fn is_sound(&self, stream: Generation) -> bool {
        !rule_on(Rule::DamagedDoNotVote) || !self.parts.damaged.has(stream)
    }

    /// Whether the removal of a stream's rows has begun here, and was not brought to its end.
    pub(crate) fn is_half_removed(&self, stream: Generation) -> bool {
        // A mark that cannot be read counts as there.
        !matches!(self.store().get(Table::Node, &key_of(stream)), Ok(None))
    }

    /// Removes the mark of a stream whose removal has come to its end.
    pub(crate) async fn is_removed(&self, stream: Generation) -> Result<(), &'static str> {
        self.write(RowOp::Delete { table: Table::Node, key: key_of(stream) }).await
    }

    pub(crate) async fn write(&self, op: RowOp) -> Result<(), &'static str> {
        let admission = self.store().admit(WriteClass::Reserve, op.bytes());
        let admission = admission.map_err(|_| "too many writes are waiting")?;
        let written = self.store().submit(admission, vec![op]).await;
        written.map(drop).map_err(|_| "the store has failed")
    }
}
