//! Compare-and-swap on records. A change is durable before it is acknowledged or published to the
//! catalog.
//!
//! A record is decided by a majority of its acceptors (`proposer`), then sent to all members
//! (`broadcast`). A single node is its own majority, and promises, accepts and learns in one commit
//! (`single_node`).

use super::catalog::Catalog;
use super::client::{AcceptorClient, RegistersDeps};
use super::effects::PendingWrite;
use super::index::is_single_use;
use super::proposer::Outcome;
use super::server;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::format::FormatLevel;
use tertulia_base::ids::Generation;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_net::rpc::Handler;
use tertulia_protocol::record::{
    DeletionState, Grant, Kind, Record, RecordKey, RecordState, Value,
};
use tertulia_store::{ReadError, WriteClass};

/// The new contents of a record. Its version is derived from the record that it replaces.
#[derive(Clone, Debug)]
pub struct Draft {
    /// Distinguishes this resource from earlier ones with the same name.
    pub generation: Generation,
    pub state: RecordState,
    pub value: Value,
}

impl Draft {
    fn into_record(self, version: u64) -> Record {
        let Self { generation, state, value } = self;
        Record { generation, version, state, value }
    }
}

/// The reason why a change failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ChangeError {
    /// The record is at a different version. Contains the current durable record, or `None` if
    /// there is none.
    #[error("the record was modified concurrently")]
    Conflict(Option<Arc<Record>>),
    /// The change was rejected before any write, for the given reason.
    #[error("the change was not stored: {0}")]
    NotStored(&'static str),
    /// The value has a field that some member may not know, so nothing was written.
    #[error(
        "the change requires format level {required}; upgrade every node, then run `tertulia cluster upgrade`"
    )]
    LevelTooLow { required: FormatLevel },
    /// The change may or may not have been stored.
    #[error("the outcome of the change is unknown: it may or may not have been stored")]
    Unknown,
    /// Another change of the record was decided, either after this one or instead of it.
    #[error("the change was superseded by a concurrent one and may or may not have been applied")]
    Superseded,
    /// The change was not stored, because no majority of the record's acceptors responded.
    #[error("a majority of the nodes that store this record is unreachable")]
    NoQuorum,
    /// Nothing was stored, because this node has not checked its records since it was excluded.
    #[error("this node was excluded while it was offline, and is checking its records")]
    Excluded,
}

impl ChangeError {
    /// Returns whether the change certainly did not and will not take effect.
    fn is_definite(&self) -> bool {
        match self {
            Self::Conflict(_)
            | Self::NotStored(_)
            | Self::LevelTooLow { .. }
            | Self::NoQuorum
            | Self::Excluded => true,
            Self::Unknown | Self::Superseded => false,
        }
    }
}

/// The reason why the catalog cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum RegistersOpenError {
    /// The store cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A row is corrupt. It is not treated as absent, because that would free its name.
    #[error("a stored metadata record of kind {kind:?} is corrupt")]
    Corrupt { kind: Kind },
    /// A row was written by a later release.
    #[error("a stored metadata record of kind {kind:?} has unknown format version {format}")]
    UnknownFormat { kind: Kind, format: u8 },
    /// A row's key has a kind that this release does not know.
    #[error("a stored metadata record has an unknown kind (first byte of its key: {byte:?})")]
    UnknownKind {
        /// The first byte of the key, or `None` if the key is empty.
        byte: Option<u8>,
    },
}

/// All registers of this node.
pub struct Registers {
    pub(super) client: Arc<AcceptorClient>,
}

impl Registers {
    /// Opens the registers on the node's store, and starts polling the other members for changes.
    ///
    /// # Errors
    /// Returns [`RegistersOpenError`] if the store cannot be read.
    pub fn open(deps: RegistersDeps) -> Result<Arc<Self>, RegistersOpenError> {
        let client = AcceptorClient::open(deps)?;
        client.start_sync();
        Ok(Arc::new(Self { client }))
    }

    /// Returns the RPC handler for metadata requests from other nodes.
    pub fn handler(&self) -> Handler {
        server::handler(Arc::clone(&self.client))
    }

    /// Returns true if [`Self::ensure_fresh`] would have nothing to do for any record, as is usual.
    pub fn is_fully_synced(&self) -> bool {
        self.client.is_fully_synced()
    }

    /// Ensures that the local catalog has missed no revocation of a record
    /// (RevocationsReachAllNodes). Sends no requests as long as the node is in sync with the
    /// record's acceptors.
    ///
    /// # Errors
    /// Returns [`ChangeError::NoQuorum`] if no majority of the record's acceptors responds, and
    /// [`ChangeError::Excluded`] if this node has yet to check its records.
    #[inline]
    pub async fn ensure_fresh(&self, key: &RecordKey) -> Result<(), ChangeError> {
        if self.client.is_record_fresh(key) {
            return Ok(());
        }
        // Confirm the layout first, because it determines the record's acceptors. Both reads go
        // through `Self::confirm`, so that the switch in it disables them too
        // (NotFoundRequiresQuorum). Otherwise they could hide the mutation in a slow test run.
        if !self.client.is_layout_fresh() {
            self.confirm(&RecordKey::layout()).await?;
        }
        self.confirm(key).await?;

        // Either read may have revealed that this node is excluded. The request goes on to read
        // other records, such as those of a listing, so it must fail (ExcludedMembersCheckRecords).
        if self.client.deps.layouts.has_unchecked_records() {
            return Err(ChangeError::Excluded);
        }
        Ok(())
    }

    /// Updates a record in the local catalog with a quorum read. Called before responding that
    /// something does not exist (NotFoundRequiresQuorum).
    ///
    /// # Errors
    /// Returns [`ChangeError::NoQuorum`] if no majority of the record's acceptors responds.
    #[boxed]
    pub async fn confirm(&self, key: &RecordKey) -> Result<(), ChangeError> {
        if rule_on(Rule::NotFoundRequiresQuorum) { self.client.confirm(key).await } else { Ok(()) }
    }

    /// Broadcasts the local version of a record and waits as if it were a revocation
    /// (CachedRecordsExpire). A request calls this when it finds a permission already revoked,
    /// because it cannot know whether the other nodes have seen the revocation.
    ///
    /// # Errors
    /// Returns [`ChangeError::Unknown`] if too few nodes acknowledge the record.
    #[boxed]
    pub async fn wait_until_propagated(&self, key: &RecordKey) -> Result<(), ChangeError> {
        match self.catalog().get(key) {
            Some(record) => self.client.broadcast(key, &record, true).await,
            None => Ok(()),
        }
    }

    /// Returns whether this node knows the current layout, and so can locate acceptors and serve
    /// requests. If a record's acceptors do not respond, only the requests for that record fail.
    pub fn knows_layout(&self) -> bool {
        self.client.is_layout_fresh()
    }

    /// Returns whether all records in the local catalog can be trusted without a quorum read.
    pub fn is_fresh(&self) -> bool {
        self.client.are_all_records_fresh()
    }

    /// Waits until all records can be trusted without a quorum read. Returns `false` on timeout.
    #[boxed]
    pub async fn wait_until_fresh(&self, timeout: Duration) -> bool {
        tokio::time::timeout(timeout, self.client.wait_until_fresh()).await.is_ok()
    }

    /// Waits until this node knows everything that the other members knew before the call, which
    /// takes up to `CHANGES_POLL_INTERVAL`. Returns `false` on timeout.
    #[boxed]
    pub async fn wait_for_sync(&self, timeout: Duration) -> bool {
        tokio::time::timeout(timeout, self.client.wait_for_next_sync()).await.is_ok()
    }

    /// Returns whether this node has tried to contact every other member since it started. From
    /// then on, the reachable members no longer back off from this node
    /// (RestartedNodesReconnectFirst).
    pub fn has_contacted_peers(&self) -> bool {
        let peers = self.client.deps.layouts.peers();
        self.client.uncontacted.lock().is_disjoint(&peers)
    }

    /// Returns whether this node is behind, but enough other members appear to be up for it to
    /// catch up.
    pub fn is_catching_up(&self) -> bool {
        !self.client.is_layout_fresh() && self.client.can_reach_quorum()
    }

    /// Returns whether this node is responsible for cleaning up a record. That is the job of the
    /// record's first acceptor that appears to be up.
    pub fn is_cleanup_owner(&self, key: &RecordKey) -> bool {
        self.client.is_cleanup_owner(key)
    }

    /// Returns this node's copy of the decided records.
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.client.deps.catalog
    }

    /// Replaces version `expected_version` of a record (0 if the name is unknown) with the next
    /// one, and returns the new record once it is durable and in the catalog. If the future is
    /// dropped, the change may still take effect, because the record's next proposer completes it.
    ///
    /// # Errors
    /// See [`ChangeError`].
    #[boxed]
    pub async fn change(
        &self,
        key: RecordKey,
        expected_version: u64,
        next: Draft,
    ) -> Result<Arc<Record>, ChangeError> {
        let mut write = PendingWrite::start();
        let result = self.compare_and_swap(key, expected_version, next).await;
        if result.as_ref().is_err_and(ChangeError::is_definite) {
            write.mark_rejected();
        }
        result
    }

    async fn compare_and_swap(
        &self,
        key: RecordKey,
        expected_version: u64,
        mut next: Draft,
    ) -> Result<Arc<Record>, ChangeError> {
        let client = &self.client;
        let required = next.value.format_level();
        if required > client.deps.store.format().current() {
            return Err(ChangeError::LevelTooLow { required });
        }

        let lock = client.locks.lock(&key).await;
        let current = self.catalog().get(&key);
        if current.as_ref().map_or(0, |record| record.version) != expected_version {
            // The local catalog may be stale, so refresh it first. The caller must act on the
            // decided record (NotFoundRequiresQuorum).
            drop(lock);
            self.confirm(&key).await?;
            return Err(ChangeError::Conflict(self.catalog().get(&key)));
        }

        if let Some(current) = &current
            && next.state == RecordState::Free
            && is_single_use(key.kind)
        {
            // Keep the value, because its expiry time determines when the tombstone may be
            // garbage-collected.
            next.value = current.value.clone();
        }
        let is_create = current.as_ref().is_none_or(|current| current.state == RecordState::Free);
        let mut next = Arc::new(next.into_record(self.version_after(current.as_deref())));
        let needs_full_broadcast =
            current.as_ref().is_some_and(|current| is_revocation(current, &next));

        let mut outcome = client.decide(&key, &next, is_create).await?;
        if let Outcome::BelowFloor { floor, may_have_won: false } = outcome {
            // The acceptors' floor is higher than this node's, so retry with a version above it.
            next = Arc::new(Record { version: floor + 1, ..(*next).clone() });
            outcome = client.decide(&key, &next, is_create).await?;
        }

        match outcome {
            Outcome::Won(record) => {
                // The record is decided, even if this node's store rejects its own copy.
                let result = client.broadcast(&key, &record, needs_full_broadcast).await;
                result.map_err(|_| ChangeError::Unknown)?;
                Ok(record)
            }
            Outcome::Lost { record, may_have_won: true } => {
                client
                    .learn(vec![(key.clone(), record)])
                    .await
                    .map_err(|_| ChangeError::Unknown)?;
                Err(ChangeError::Superseded)
            }
            Outcome::Lost { record, may_have_won: false } => {
                client.learn(vec![(key.clone(), Arc::clone(&record))]).await?;
                Err(ChangeError::Conflict(Some(record)))
            }

            Outcome::BelowFloor { may_have_won, .. } => {
                // Either the record was decided, deleted and garbage-collected, or the floor has
                // risen again.
                Err(if may_have_won {
                    ChangeError::Unknown
                } else {
                    ChangeError::Conflict(current)
                })
            }
            Outcome::Regressed(None) if is_single_use(key.kind) => {
                // The credential expired so long ago that the acceptors have garbage-collected it.
                self.remove_record(&key).await?;
                Err(ChangeError::Conflict(None))
            }
            // The record was freed and garbage-collected during the proposal, which this node has
            // agreed to (RecordTombstonesAreCollected).
            Outcome::Regressed(None) if self.catalog().get(&key) != current => {
                Err(ChangeError::Superseded)
            }
            Outcome::Regressed(_) | Outcome::Absent => {
                metrics::counter!("tertulia_invariant_violations_total", "kind" => "record_conflict").increment(1);
                tracing::error!(kind = ?key.kind, "invariant violated: a majority of the nodes has an older version of a metadata record than the one already decided");
                Err(ChangeError::NoQuorum)
            }
        }
    }

    /// Returns the next version of a record. A free or unknown name gets a version above the floor,
    /// because an earlier tombstone of it may have been garbage-collected
    /// (RecordTombstonesAreCollected).
    fn version_after(&self, current: Option<&Record>) -> u64 {
        let floor = self.client.floor.get().version;
        match current {
            None => floor + 1,
            Some(current)
                if current.state == RecordState::Free && !rule_on(Rule::VersionsNeverRestart) =>
            {
                1
            }
            Some(current) if current.state == RecordState::Free => current.version.max(floor) + 1,
            Some(current) => current.version + 1,
        }
    }
}

/// Returns whether a change revokes a permission. Such a change completes only once no node honors
/// the permission anymore (CachedRecordsExpire). Deleting a queue, topic or subscription is not a
/// revocation, because its data is sealed first.
fn is_revocation(current: &Record, next: &Record) -> bool {
    match (&current.value, &next.value) {
        _ if current.state != RecordState::Live => false,
        (Value::User(old), Value::User(new)) if next.state == RecordState::Live => {
            (new.disabled && !old.disabled)
                || (old.admin && !new.admin)
                || (new.is_creation_denied && !old.is_creation_denied)
                || old.password_version != new.password_version
                || old.sessions_epoch != new.sessions_epoch
                || old.pattern_grants.iter().any(|(grantee, grants)| {
                    let after = new.pattern_grants.get(grantee);
                    after.is_none_or(|after| loses_permission(grants, after))
                })
                || old.keys_epoch != new.keys_epoch
        }
        (Value::User(_) | Value::Session(_) | Value::ApiKey(_), _) => {
            next.state != RecordState::Live
        }
        (Value::Queue(old), Value::Queue(new)) => {
            old.owner != new.owner
                || loses_permission(&old.grants, &new.grants)
                || new.config.may_deny_more_than(&old.config)
        }
        // An outdated filter policy would drop messages that the subscriber now expects.
        (Value::Subscription(old), Value::Subscription(new)) => {
            new.config.filters_differently(&old.config)
        }
        (Value::Topic(old), Value::Topic(new)) => {
            old.owner != new.owner
                || loses_permission(&old.grants, &new.grants)
                || new.config.may_deny_more_than(&old.config)
        }
        _ => false,
    }
}

fn loses_permission<K: Ord>(old: &BTreeMap<K, Grant>, new: &BTreeMap<K, Grant>) -> bool {
    old.iter().any(|(key, grant)| {
        !new.get(key).is_some_and(|after| grant.permissions.is_subset(&after.permissions))
    })
}

/// Returns the write class of a change. A change that deletes or updates a record may use the
/// reserve, because it must work on a full disk (DiskSpaceIsReservedFirst).
pub(super) fn write_class(current: Option<&Record>, next: &Record) -> WriteClass {
    let may_use_reserve = match &next.value {
        _ if next.state != RecordState::Live => true,
        // Emptying the broker may take a purge, a change of settings, or a grant that resumes a
        // suspended subscription. The size of a record is bounded.
        _ if current.is_some_and(|current| current.state == RecordState::Live) => true,
        // After a rejected deletion the queue must become live again, or no consumer can empty it.
        _ if current.is_some_and(|current| current.state == RecordState::Sealed) => true,
        // A layout change may be what adds disk space to the cluster.
        Value::Layout(_) => true,
        // Users have to log in to empty queues, and may have to change their password first.
        Value::Session(_) => true,
        // This record is written at startup, which must succeed on a full disk.
        Value::FirstAdmin(_) => true,
        Value::User(user) => user.disabled || current.is_some(),
        Value::Queue(queue) => queue.deletion != DeletionState::NotRequested,
        _ => false,
    };
    if may_use_reserve { WriteClass::Reserve } else { WriteClass::Growth }
}

#[cfg(test)]
mod tests;
