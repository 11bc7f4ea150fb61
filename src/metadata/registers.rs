//! Compare-and-swap on records: durable before it is answered, then published to the catalog.
//!
//! A record is decided by a majority of its homes (`proposer`), then made known to all members
//! (`broadcast`). A node alone is a majority of one: it promises, accepts and learns in one commit
//! (`sole_home`).

use super::catalog::Catalog;
use super::homes::{Homes, HomesParts};
use super::index::is_single_use;
use super::proposer::Decided;
use super::server;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::Generation;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_net::rpc::Handler;
use tertulia_protocol::record::{
    Ending, Grant, Grantee, Kind, Record, RecordKey, RecordState, Value,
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
    fn at(self, version: u64) -> Record {
        let Self { generation, state, value } = self;
        Record { generation, version, state, value }
    }
}

/// Why a change was not made.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ChangeError {
    /// The record is at another version: this one, durable. `None`: there is none.
    #[error("the record has changed meanwhile")]
    Conflict(Option<Arc<Record>>),
    /// Refused before any write; says why.
    #[error("the change was not stored: {0}")]
    NotStored(&'static str),
    /// It may or may not be stored.
    #[error("whether the change was stored is not known")]
    Unknown,
    /// Another change of the record was decided since: after this one, or instead of it.
    #[error("whether the change was made before others changed the same is not known")]
    Overtaken,
    /// Not stored: no majority of the record's homes answers.
    #[error("no majority of the nodes that keep this name answers")]
    NoQuorum,
}

/// Why the catalog cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum RegistersOpenError {
    /// The store cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A row is damaged. It is not treated as absent: a name must not come free that way.
    #[error("a stored record of kind {kind:?} is damaged")]
    Corrupt {
        /// The record's kind.
        kind: Kind,
    },
    /// A row was written by a later release.
    #[error("a stored record of kind {kind:?} has the unknown format {format}")]
    UnknownFormat {
        /// The record's kind.
        kind: Kind,
        /// The format's number.
        format: u8,
    },
    /// A row's key names no kind of this release.
    #[error("a stored record is of an unknown kind ({byte:?})")]
    UnknownKind {
        /// The key's first byte; `None`: the key is empty.
        byte: Option<u8>,
    },
}

/// All registers of this node.
pub struct Registers {
    pub(super) homes: Arc<Homes>,
}

impl Registers {
    /// Opens the registers on the node's store, and asks the other members for their changes from now on.
    ///
    /// # Errors
    /// [`RegistersOpenError`] when the store cannot be read.
    pub fn open(parts: HomesParts) -> Result<Arc<Self>, RegistersOpenError> {
        let homes = Homes::open(parts)?;
        homes.follow_all();
        Ok(Arc::new(Self { homes }))
    }

    /// The handler that answers other nodes' questions about records.
    #[must_use]
    pub fn handler(&self) -> Handler {
        server::handler(Arc::clone(&self.homes))
    }

    /// Makes sure that this node's copy of a record can be believed: that it has missed no revocation [F3].
    /// Nothing is asked as long as the node hears from the record's homes.
    ///
    /// # Errors
    /// [`ChangeError::NoQuorum`] when no majority of the record's homes answers.
    pub async fn ensure(&self, key: &RecordKey) -> Result<(), ChangeError> {
        if self.homes.is_fresh_on(key) {
            return Ok(());
        }
        // Through `Self::confirm`, so that the mutant of R41 fails however slow its test runs.
        // The layout says which nodes are the record's homes.
        if !self.homes.is_layout_fresh() {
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
        if rule_on(Rule::DenialsAreConfirmed) { self.homes.confirm(key).await } else { Ok(()) }
    }

    /// Waits until this node's copy of a record is known to as many nodes as a revocation has to be [R42].
    /// For a request that finds a right revoked already, and cannot know whether the other nodes know it.
    ///
    /// # Errors
    /// [`ChangeError::Unknown`] when too few nodes have confirmed that they know it.
    pub async fn await_known(&self, key: &RecordKey) -> Result<(), ChangeError> {
        match self.catalog().get(key) {
            Some(record) => self.homes.spread(key, &record, true).await,
            None => Ok(()),
        }
    }

    /// Whether this node knows the layout in force, and so which nodes to ask about a record: then it can
    /// serve. If the homes of a record do not answer, only requests for that record fail.
    #[must_use]
    pub fn knows_layout(&self) -> bool {
        self.homes.is_layout_fresh()
    }

    /// Whether what this node knows of all records can be believed without asking.
    #[must_use]
    pub fn is_fresh(&self) -> bool {
        self.homes.is_fresh_everywhere()
    }

    /// Waits until all records can be believed without asking; returns whether they can within `time`.
    pub async fn fresh_within(&self, time: Duration) -> bool {
        tokio::time::timeout(time, self.homes.until_fresh()).await.is_ok()
    }

    /// Waits until this node knows what the other members knew before the call; returns whether it does
    /// within `time`. It takes up to `NEWS_PERIOD`.
    pub async fn hears_within(&self, time: Duration) -> bool {
        tokio::time::timeout(time, self.homes.until_heard_anew()).await.is_ok()
    }

    /// Whether this node only has to take in changes that it missed: enough other members seem alive.
    #[must_use]
    pub fn is_catching_up(&self) -> bool {
        !self.homes.is_layout_fresh() && self.homes.reaches_enough()
    }

    /// Whether this node has to clean a record up: the first of the record's homes that seems alive does.
    #[must_use]
    pub fn minds(&self, key: &RecordKey) -> bool {
        self.homes.minds(key)
    }

    /// This node's copy of the decided records.
    #[must_use]
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.homes.parts.catalog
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
        let homes = &self.homes;
        let turn = homes.turns.take(&key).await;
        let current = self.catalog().get(&key);
        if current.as_ref().map_or(0, |record| record.version) != expected_version {
            // This node's copy may be out of date: the caller has to go by what is decided [R41].
            drop(turn);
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
        let takes = current.as_ref().is_none_or(|current| current.state == RecordState::Free);
        let mut next = Arc::new(next.at(self.version_after(current.as_deref())));
        let revokes = current.as_ref().is_some_and(|current| revokes(current, &next));
        let mut decided = homes.decide(&key, &next, takes).await?;
        if let Decided::Above { floor, or_ours: false } = decided {
            // The homes have forgotten more names than this node.
            next = Arc::new(Record { version: floor + 1, ..(*next).clone() });
            decided = homes.decide(&key, &next, takes).await?;
        }
        match decided {
            Decided::Ours(record) => {
                homes.spread(&key, &record, revokes).await?;
                Ok(record)
            }
            Decided::Theirs { record, or_ours } => {
                homes.learn(vec![(key.clone(), Arc::clone(&record))]).await?;
                if or_ours {
                    return Err(ChangeError::Overtaken);
                }
                Err(ChangeError::Conflict(Some(record)))
            }
            Decided::Above { or_ours, .. } => {
                // Our change may have been made, ended and forgotten; or the floor has risen once more.
                Err(if or_ours { ChangeError::Unknown } else { ChangeError::Conflict(current) })
            }
            Decided::Forgotten(None) if is_single_use(key.kind) => {
                // It ended so long ago that the homes have forgotten it.
                self.forget(&key).await?;
                Err(ChangeError::Conflict(None))
            }
            Decided::Forgotten(_) | Decided::Nothing => {
                metrics::counter!("tertulia_record_clashes_total").increment(1);
                tracing::error!(kind = ?key.kind, "the homes of a record know less than this node");
                Err(ChangeError::NoQuorum)
            }
        }
    }

    /// The version after a record's; a forgotten name continues above the floor [F28].
    fn version_after(&self, current: Option<&Record>) -> u64 {
        let floor = self.homes.floors.get().version;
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
fn revokes(current: &Record, next: &Record) -> bool {
    let shrinks = |old: &BTreeMap<Grantee, Grant>, new: &BTreeMap<Grantee, Grant>| {
        old.iter().any(|(who, grant)| {
            !new.get(who).is_some_and(|after| grant.rights.is_subset(&after.rights))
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
            old.owner != new.owner || shrinks(&old.grants, &new.grants)
        }
        (Value::Topic(old), Value::Topic(new)) => {
            old.owner != new.owner || shrinks(&old.grants, &new.grants)
        }
        _ => false,
    }
}

/// The class of a write. One that ends something, or adds nothing, may use the reserve: it must work on a full
/// disk [R9].
pub(super) fn class_of(current: Option<&Record>, next: &Record) -> WriteClass {
    let of_queue = |record: &Record| record.queue().map_or(0, |queue| queue.grants.len());
    let of_topic = |record: &Record| record.topic().map_or(0, |topic| topic.grants.len());
    let grants = |record| of_queue(record) + of_topic(record);
    let ends = match &next.value {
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
        Value::Queue(queue) => queue.ending != Ending::No,
        _ => false,
    };
    if ends { WriteClass::Reserve } else { WriteClass::Growth }
}

#[cfg(test)]
mod tests;
