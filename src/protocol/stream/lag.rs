//! Decides whether another replica lacks something that this replica had at an earlier time.
//!
//! Digests cannot tell, because those of a busy stream never match. The results are for display
//! only, and no protocol decision depends on them.

use super::repair::DeadLetterStates;
use super::{SetFingerprint, Stream, Summary};
use crate::crdt::context::DotSet;
use crate::crdt::dot::KeyedId;
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::SubscriptionId;

/// The size of each of the two samples of keyed messages. A stream can have a million of them.
const KEYED_SAMPLE_SIZE: usize = 128;

/// What a replica had at one point in time. Settlements and dead-letter states of keyed messages
/// are not included.
#[derive(Clone, Debug, Default)]
pub struct Baseline {
    context: DotSet,
    /// The pending sequenced and derived messages of each reader, and their dead-letter states.
    readers: BTreeMap<SubscriptionId, (DotSet, DeadLetterStates)>,
    /// A sample of the pending keyed messages.
    keyed: BTreeSet<KeyedId>,
    subscriptions: SetFingerprint,
}

impl Stream {
    /// Records what this replica has now, for a later comparison with another replica.
    pub fn baseline(&self) -> Baseline {
        let readers = self.readers.iter();
        Baseline {
            context: self.context.clone(),
            readers: readers
                .map(|(id, reader)| (*id, (reader.pending.numbered(), reader.dead_letter_states())))
                .collect(),
            keyed: self.sample_keyed_messages(),
            subscriptions: self.subscriptions.fingerprint(),
        }
    }

    /// Returns the pending keyed messages that a lagging replica is most likely to lack: the newest
    /// ones, and those with the highest ids, which repair pulls last.
    fn sample_keyed_messages(&self) -> BTreeSet<KeyedId> {
        let pending = self.dedup_keys.iter().filter(|(id, _)| self.is_keyed_id_pending(*id));
        let mut pending: Vec<_> = pending.map(|(id, entry)| (entry.hlc.wall_ms, id)).collect();
        let start = pending.len().saturating_sub(KEYED_SAMPLE_SIZE);
        let mut sample: BTreeSet<KeyedId> = pending[start..].iter().map(|(_, id)| *id).collect();
        if start > 0 {
            pending.select_nth_unstable(start);
            sample.extend(pending[start..].iter().map(|(_, id)| *id));
        }
        sample
    }

    /// Returns the keyed messages of `baseline` that are still pending, and that every replica must
    /// therefore know. A summary does not list them, so the caller has to ask for them by id.
    pub fn expected_keyed_ids(&self, baseline: &Baseline) -> Vec<KeyedId> {
        baseline.keyed.iter().copied().filter(|id| self.is_keyed_id_pending(*id)).collect()
    }

    /// Returns whether `remote` lacks a message, settlement, dead-letter state or subscription of
    /// `baseline`. A message that has been settled since then is no longer needed.
    pub fn is_ahead_of(&self, remote: &Summary, baseline: &Baseline) -> bool {
        if remote.subscriptions.0 < baseline.subscriptions.0 {
            return true;
        }
        // Replicas with different subscription sets cannot compare settlements
        // [SubscriptionSetsAreVersioned].
        let has_same_readers = remote.subscriptions == baseline.subscriptions
            && remote.subscriptions == self.subscriptions.fingerprint();
        let comparable = if has_same_readers { self.backfilled_readers() } else { Vec::new() };
        baseline.readers.iter().any(|(id, (pending, states))| {
            let Some(reader) = self.readers.get(id) else { return false };
            let still_pending = reader.pending.intersection(pending);
            if !is_subset(still_pending.clone(), [&remote.context]) {
                return true;
            }
            let Some(remote_pending) = remote.pending.get(id).filter(|_| comparable.contains(id))
            else {
                return false;
            };
            let lacks_settlement =
                !is_subset(remote_pending.intersection(&baseline.context), [pending]);
            let pending_on_both = still_pending.intersection(remote_pending);
            lacks_settlement
                || states.iter().any(|(state, dots)| {
                    let remote_states = remote.dead_letter_states.get(id).into_iter();
                    let up_to_date = remote_states.flat_map(|it| it.range(*state..));
                    !is_subset(dots.intersection(&pending_on_both), up_to_date.map(|(_, it)| it))
                })
        })
    }
}

/// Returns whether each of `dots` is in at least one of `sets`.
fn is_subset<'a>(mut dots: DotSet, sets: impl IntoIterator<Item = &'a DotSet>) -> bool {
    for set in sets {
        dots.subtract(set);
    }
    dots.is_empty()
}
