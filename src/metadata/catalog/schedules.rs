//! Lookups of schedules.

use super::{Catalog, records_of};
use std::collections::BTreeSet;
use std::sync::Arc;
use tertulia_base::ids::{Generation, UserId};
use tertulia_protocol::record::{Record, RecordKey};

impl Catalog {
    /// Returns the queues and topics that have schedules. Some may be deleted or not known yet.
    pub fn scheduled_streams(&self) -> Vec<Generation> {
        self.read().schedules_by_stream.keys().copied().collect()
    }

    /// Returns the live schedules of a queue or topic, in name order.
    pub fn schedules_of(&self, stream: Generation) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        records_of(&index, index.schedules_by_stream.get(&stream))
    }

    /// Counts the live schedules whose sender is `user`.
    pub fn count_schedules_sent_by(&self, user: UserId) -> usize {
        self.read().schedules_by_sender.get(&user).map_or(0, BTreeSet::len)
    }
}
