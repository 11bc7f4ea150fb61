//! Walks over the records of a kind, in the order of names. The lock is released between strides, so a long walk
//! holds up no change.

use super::Catalog;
use std::ops::Bound;
use std::sync::Arc;
use tertulia_protocol::record::{Kind, Record, RecordKey, RecordState};

/// Records looked at under one hold of the lock.
const STRIDE: usize = 256;

impl Catalog {
    /// Shows every live record of a kind to `visit`, without copying any. The lock is held while `visit` runs, so it
    /// must not read the catalog.
    pub fn each_live(&self, kind: Kind, mut visit: impl FnMut(&RecordKey, &Record)) {
        let mut from = Bound::Included(RecordKey::new(kind, ""));
        loop {
            let (index, mut last) = (self.read(), None);
            let rest = index.records.range((from, Bound::Unbounded));
            for (key, held) in rest.take_while(|(key, _)| key.kind == kind).take(STRIDE) {
                if held.value().state == RecordState::Live {
                    visit(key, held.value());
                }
                last = Some(key);
            }
            let Some(last) = last else { return };
            from = Bound::Excluded(last.clone());
        }
    }

    /// Up to `limit` live records of a kind whose names begin with `prefix` and lie after `after`, in the
    /// order of names, of those that `keep` accepts. The lock is not held while `keep` runs, so it may read
    /// the catalog itself.
    #[must_use]
    pub fn page(
        &self,
        kind: Kind,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        keep: &dyn Fn(&RecordKey, &Record) -> bool,
    ) -> Vec<(RecordKey, Arc<Record>)> {
        let mut kept = Vec::new();
        let mut from = match after {
            Some(after) if after >= prefix => Bound::Excluded(RecordKey::new(kind, after)),
            _ => Bound::Included(RecordKey::new(kind, prefix)),
        };
        while kept.len() < limit {
            let stride = self.stride(from, prefix);
            let Some((last, _)) = stride.last() else { break };
            from = Bound::Excluded(last.clone());
            let room = limit - kept.len();
            let wanted = |(key, record): &(RecordKey, Arc<Record>)| {
                record.state == RecordState::Live && keep(key, record)
            };
            kept.extend(stride.into_iter().filter(wanted).take(room));
        }
        kept
    }

    fn stride(&self, from: Bound<RecordKey>, prefix: &[u8]) -> Vec<(RecordKey, Arc<Record>)> {
        let (Bound::Included(first) | Bound::Excluded(first)) = &from else { return Vec::new() };
        let kind = first.kind;
        let index = self.read();
        index
            .records
            .range((from, Bound::Unbounded))
            .take_while(|(key, _)| key.kind == kind && key.name.starts_with(prefix))
            .take(STRIDE)
            .map(|(key, held)| (key.clone(), Arc::clone(held.value())))
            .collect()
    }
}
