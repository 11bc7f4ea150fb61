//! Undecided records. An interrupted change can leave a record with a minority of its acceptors.
//! No catalog has that record, but any later proposer may still get it decided [R65].

use super::acceptor::Unavailable;
use super::proposer::Outcome;
use super::registers::{ChangeError, Registers};
use std::sync::Arc;
use tertulia_protocol::record::{Kind, Record, RecordKey};

impl Registers {
    /// Returns the records of the given kinds that this node has accepted, and that are newer than
    /// its catalog.
    ///
    /// # Errors
    /// Returns [`ChangeError::NotStored`] if the acceptor state cannot be read.
    pub async fn undecided(
        &self,
        kinds: &[Kind],
    ) -> Result<Vec<(RecordKey, Arc<Record>)>, ChangeError> {
        let client = &self.client;
        let is_included = |key: &RecordKey| {
            kinds.contains(&key.kind) && client.view_of(key).replicas().contains(&client.deps.node)
        };
        let (mut records, mut after) = (Vec::new(), None::<RecordKey>);
        loop {
            let page = client.acceptors.page(after.as_ref(), is_included, is_included).await;
            let (states, next) =
                page.map_err(|Unavailable(reason)| ChangeError::NotStored(reason))?;
            for (key, state) in states {
                let known = self.catalog().get(&key).map_or(0, |record| record.version);
                if let Some(vote) = state.accepted.filter(|vote| vote.record.version > known) {
                    records.push((key, vote.record));
                }
            }
            if next.is_none() {
                return Ok(records);
            }
            after = next;
        }
    }

    /// Gets the latest accepted version of a record decided, and learns it. This node's vote stays
    /// undecided if a majority responds without this node, in which case the caller must try again.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub async fn complete_change(&self, key: &RecordKey) -> Result<(), ChangeError> {
        match self.client.complete_pending_change(key).await? {
            Outcome::Lost { record, .. } | Outcome::Won(record) => {
                self.client.learn(vec![(key.clone(), record)]).await
            }
            Outcome::Regressed(_) | Outcome::Absent | Outcome::BelowFloor { .. } => Ok(()),
        }
    }
}
