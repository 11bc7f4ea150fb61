//! Compare-and-swap on records: durable before it is answered, then published to the catalog.
//!
//! A record is decided by a majority of its homes (`proposer`), then made known to all members
//! (`broadcast`). A node alone is a majority of one: it promises, accepts and learns in one commit
//! (`single_node`).

use super::catalog::Catalog;
use super::client::{AcceptorClient, RegistersDeps};
use super::index::is_single_use;
use super::proposer::Outcome;
use super::server;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::Generation;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_net::rpc::Handler;
use tertulia_protocol::record::{
    DeletionState, Grant, Grantee, Kind, Record, RecordKey, RecordState, Value,
};
use tertulia_store::{ReadError, WriteClass};

/// What a change makes of a record; its version follows from the one it replaces.
#[derive(Clone, Debug)]
pub struct Draft {
    /// This creation of the name.
    pub generation: Generation,
    /// Live, sealed or free.
    pub state: RecordState,
    /// The content of the record.
    pub value: Value,
}

impl Draft {
    fn into_record(self, version: u64) -> Record {
        let Self { generation, state, value } = self;
        Record { generation, version, state, value }
    }
}

/// Why a change was not made.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ChangeError {
    /// The record is at another version: this one, durable. `None`: there is none.
    #[error("the record was modified concurrently")]
    Conflict(Option<Arc<Record>>),
    /// Refused before any write; says why.
    #[error("the change was not stored: {0}")]
    NotStored(&'static str),
    /// It may or may not be stored.
    #[error("the outcome of the change is unknown")]
    Unknown,
    /// Another change of the record was decided since: after this one, or instead of it.
    #[error("the change was superseded by a concurrent one and may or may not have been applied")]
    Superseded,
    /// Not stored: no majority of the record's homes answers.
    #[error("a majority of the nodes that store this record is unreachable")]
    NoQuorum,
}

/// Why the catalog cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum RegistersOpenError {
    /// The store cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A row is damaged. It is not treated as absent: a name must not come free that way.
    #[error("a stored record of kind {kind:?} is corrupt")]
    Corrupt {
        /// The record's kind.
        kind: Kind,
    },
    /// A row was written by a later release.
    #[error("a stored record of kind {kind:?} has unknown format version {format}")]
    UnknownFormat {
        /// The record's kind.
        kind: Kind,
        /// The format's number.
        format: u8,
    },
    /// A row's key names no kind of this release.
    #[error("a stored record has an unknown kind ({byte:?})")]
    UnknownKind {
        /// The key's first byte; `None`: the key is empty.
        byte: Option<u8>,
    },
}

/// All registers of this node.
pub struct Registers {
    pub(super) client: Arc<AcceptorClient>,
}

impl Registers {
    /// Opens the registers on the node's store, and asks the other members for their changes from now on.
    ///
    /// # Errors
    /// [`RegistersOpenError`] when the store cannot be read.
    pub fn open(deps: RegistersDeps) -> Result<Arc<Self>, RegistersOpenError> {
        let client = AcceptorClient::open(deps)?;
        client.start_sync();
        Ok(Arc::new(Self { client }))
    }

    /// The handler that answers other nodes' questions about records.
    #[must_use]
    pub fn handler(&self) -> Handler {
        server::handler(Arc::clone(&self.client))
    }

    /// Makes sure that this node's copy of a record can be believed: that it has missed no revocation [F3].
    /// Nothing is asked as long as the node hears from the record's homes.
    ///
    /// # Errors
    /// [`ChangeError::NoQuorum`] when no majority of the record's homes answers.
    pub async fn ensure_fresh(&self, key: &RecordKey) -> Result<(), ChangeError> {
        if self.client.is_record_fresh(key) {
            return Ok(());
        }
        // Through `Self::confirm`, so that the mutant of R41 fails however slow its test runs.
        // The layout says which nodes are the record's homes.
        if !self.client.is_layout_fresh() {
            Box::pin(self.confirm(&RecordKey::layout())).await?;
        }
        // Boxed: few requests get here, and all would carry the size of this future.
        Box::pin(self.confirm(key)).await
    }

    /// Brings this node's copy of a record up to what is decided. Called before a request is told that
    /// something is not there [R41].
    ///
    /// # Errors
    /// [`ChangeError::NoQuorum`] when no majority of the record's homes answers.
    pub async fn confirm(&self, key: &RecordKey) -> Result<(), ChangeError> {
        if rule_on(Rule::NotFoundRequiresQuorum) { self.client.confirm(key).await } else { Ok(()) }
    }

    /// Waits until this node's copy of a record is known to as many nodes as a revocation has to be [R42].
    /// For a request that finds a right revoked already, and cannot know whether the other nodes know it.
    ///
    /// # Errors
    /// [`ChangeError::Unknown`] when too few nodes have confirmed that they know it.
    pub async fn wait_until_propagated(&self, key: &RecordKey) -> Result<(), ChangeError> {
        match self.catalog().get(key) {
            Some(record) => self.client.broadcast(key, &record, true).await,
            None => Ok(()),
        }
    }

    /// Whether this node knows the layout in force, and so which nodes to ask about a record: then it can
    /// serve. If the homes of a record do not answer, only requests for that record fail.
    #[must_use]
    pub fn knows_layout(&self) -> bool {
        self.client.is_layout_fresh()
    }

    /// Whether what this node knows of all records can be believed without asking.
    #[must_use]
    pub fn is_fresh(&self) -> bool {
        self.client.are_all_records_fresh()
    }

    /// Waits until all records can be believed without asking; returns whether they can within `timeout`.
    pub async fn wait_until_fresh(&self, timeout: Duration) -> bool {
        tokio::time::timeout(timeout, self.client.wait_until_fresh()).await.is_ok()
    }

    /// Waits until this node knows what the other members knew before the call; returns whether it does
    /// within `timeout`. It takes up to `CHANGES_POLL_INTERVAL`.
    pub async fn wait_for_sync(&self, timeout: Duration) -> bool {
        tokio::time::timeout(timeout, self.client.wait_for_next_sync()).await.is_ok()
    }

    /// Whether this node only has to take in changes that it missed: enough other members seem alive.
    #[must_use]
    pub fn is_catching_up(&self) -> bool {
        !self.client.is_layout_fresh() && self.client.can_reach_quorum()
    }

    /// Whether this node has to clean a record up: the first of the record's homes that seems alive does.
    #[must_use]
    pub fn is_cleanup_owner(&self, key: &RecordKey) -> bool {
        self.client.is_cleanup_owner(key)
    }

    /// This node's copy of the decided records.
    #[must_use]
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.client.deps.catalog
    }

    /// Replaces version `expected_version` (0: nothing is known of the name) by the next one, and returns
    /// it once it is durable and in the catalog. If the future is dropped half-way, the change may still be
    /// made: the next proposer of that record completes it.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn change(
        &self,
        key: RecordKey,
        expected_version: u64,
        mut next: Draft,
    ) -> Result<Arc<Record>, ChangeError> {
        let client = &self.client;
        let lock = client.locks.lock(&key).await;
        let current = self.catalog().get(&key);
        if current.as_ref().map_or(0, |record| record.version) != expected_version {
            // This node's copy may be out of date: the caller has to go by what is decided [R41].
            drop(lock);
            self.confirm(&key).await?;
            return Err(ChangeError::Conflict(self.catalog().get(&key)));
        }
        if let Some(current) = &current
            && next.state == RecordState::Free
            && is_single_use(key.kind)
        {
            // The value says when the tombstone may be forgotten.
            next.value = current.value.clone();
        }
        let is_create = current.as_ref().is_none_or(|current| current.state == RecordState::Free);
        let mut next = Arc::new(next.into_record(self.version_after(current.as_deref())));
        let needs_full_broadcast =
            current.as_ref().is_some_and(|current| is_revocation(current, &next));
        let mut outcome = client.decide(&key, &next, is_create).await?;
        if let Outcome::BelowFloor { floor, may_have_won: false } = outcome {
            // The homes have forgotten more names than this node.
            next = Arc::new(Record { version: floor + 1, ..(*next).clone() });
            outcome = client.decide(&key, &next, is_create).await?;
        }
        match outcome {
            Outcome::Won(record) => {
                client.broadcast(&key, &record, needs_full_broadcast).await?;
                Ok(record)
            }
            Outcome::Lost { record, may_have_won } => {
                client.learn(vec![(key.clone(), Arc::clone(&record))]).await?;
                if may_have_won {
                    return Err(ChangeError::Superseded);
                }
                Err(ChangeError::Conflict(Some(record)))
            }
            Outcome::BelowFloor { may_have_won, .. } => {
                // Our change may have been made, ended and forgotten; or the floor has risen once more.
                Err(if may_have_won {
                    ChangeError::Unknown
                } else {
                    ChangeError::Conflict(current)
                })
            }
            Outcome::Regressed(None) if is_single_use(key.kind) => {
                // It ended so long ago that the homes have forgotten it.
                self.remove_record(&key).await?;
                Err(ChangeError::Conflict(None))
            }
            Outcome::Regressed(_) | Outcome::Absent => {
                metrics::counter!("tertulia_record_clashes_total").increment(1);
                tracing::error!(kind = ?key.kind, "found acceptor state older than the locally decided record");
                Err(ChangeError::NoQuorum)
            }
        }
    }

    /// The version after a record's; a forgotten name continues above the floor [F28].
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

/// Whether a change revokes a right: it is answered only once no node accepts that right any more [R42].
/// The end of a queue, a topic or a subscription is no revocation: its data is sealed first.
fn is_revocation(current: &Record, next: &Record) -> bool {
    let loses_permission = |old: &BTreeMap<Grantee, Grant>, new: &BTreeMap<Grantee, Grant>| {
        old.iter().any(|(grantee, grant)| {
            !new.get(grantee).is_some_and(|after| grant.permissions.is_subset(&after.permissions))
        })
    };
    match (&current.value, &next.value) {
        _ if current.state != RecordState::Live => false,
        (Value::User(old), Value::User(new)) if next.state == RecordState::Live => {
            (new.disabled && !old.disabled)
                || (old.admin && !new.admin)
                || old.password_version != new.password_version
                || old.sessions_epoch != new.sessions_epoch
        }
        (Value::User(_) | Value::Session(_) | Value::ApiKey(_), _) => {
            next.state != RecordState::Live
        }
        (Value::Queue(old), Value::Queue(new)) => {
            old.owner != new.owner || loses_permission(&old.grants, &new.grants)
        }
        (Value::Topic(old), Value::Topic(new)) => {
            old.owner != new.owner || loses_permission(&old.grants, &new.grants)
        }
        _ => false,
    }
}

/// The class of a write. One that ends something, or adds nothing, may use the reserve: it must work on a full
/// disk [R9].
pub(super) fn write_class(current: Option<&Record>, next: &Record) -> WriteClass {
    let queue_grants = |record: &Record| record.queue().map_or(0, |queue| queue.grants.len());
    let topic_grants = |record: &Record| record.topic().map_or(0, |topic| topic.grants.len());
    let grants = |record| queue_grants(record) + topic_grants(record);
    let may_use_reserve = match &next.value {
        _ if next.state != RecordState::Live => true,
        // A purge, a shorter retention and the removal of a reader all change a record that is there.
        _ if current
            .is_some_and(|it| it.state == RecordState::Live && grants(next) <= grants(it)) =>
        {
            true
        }
        // A refused deletion: the queue must become live again, or no consumer can empty it.
        _ if current.is_some_and(|current| current.state == RecordState::Sealed) => true,
        // New members bring more disk space.
        Value::Layout(_) => true,
        // Users have to log in to empty queues, and may have to change their password first.
        Value::Session(_) => true,
        // A start writes it.
        Value::FirstAdmin(_) => true,
        Value::User(user) => user.disabled || current.is_some(),
        Value::Queue(queue) => queue.deletion != DeletionState::NotRequested,
        _ => false,
    };
    if may_use_reserve { WriteClass::Reserve } else { WriteClass::Growth }
}

#[cfg(test)]
mod tests;
