//! How the broker reads and changes records.
//!
//! A request is judged by this node's copies, which may lack a change made through another node a moment ago.
//! So a refusal stands only after the homes of the records were asked [R41]. They are asked before any answer
//! while this node has not heard from them for so long that it may have missed a revocation [R42, F3].
//!
//! A change applies a rule to the latest version, writes the result by compare-and-swap, and starts again
//! after a conflict. So without `If-Match` the last writer wins, per field.

use super::{BrokerDeps, BrokerError, BrokerResult, map_change_error};
use futures_util::future::{FutureExt as _, join_all};
use std::slice::from_ref;
use std::sync::Arc;
use tertulia_base::ids::Generation;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_metadata::{Catalog, ChangeError, Draft, KeyLocks, Registers};
use tertulia_protocol::record::{Record, RecordKey, RecordState, Value};

/// How many attempts a change has before the client is told to try again later.
const ATTEMPTS_MAX: usize = 16;

const CONTENDED: BrokerError = BrokerError::Overloaded {
    reason: "too many concurrent updates to the same resource; retry the request",
};

/// What a rule makes of a record's latest version.
// A step is short-lived and never stored, so boxing the large variant would save nothing.
#[allow(clippy::large_enum_variant)]
pub(crate) enum Step {
    /// Nothing is to be changed.
    Keep(Arc<Record>),
    /// This is to be the next version.
    Write(Draft),
}

/// Decides what becomes of a record's latest version. It may be called several times for one change.
pub(crate) trait ChangeRule:
    FnMut(Option<&Arc<Record>>) -> BrokerResult<Step> + Send
{
}

impl<F: FnMut(Option<&Arc<Record>>) -> BrokerResult<Step> + Send> ChangeRule for F {}

/// Reads and changes records for the other parts of the broker.
pub struct Records {
    pub(super) catalog: Arc<Catalog>,
    pub(super) registers: Arc<Registers>,
    /// Changes that have met a conflict go on one after the other. Otherwise only one of this node's changes
    /// would win each attempt, and the others would run out of attempts.
    conflict_locks: KeyLocks,
}

impl Records {
    pub(super) fn new(deps: &BrokerDeps) -> Self {
        let (catalog, registers) = (deps.registers.catalog().clone(), deps.registers.clone());
        Self { catalog, registers, conflict_locks: KeyLocks::default() }
    }

    /// Judges a request by this node's copies of the records under `keys`. If `check` refuses, the copies are
    /// brought up to date and it judges once more.
    ///
    /// # Errors
    /// The second refusal; `NotEnoughReplicas` when the homes have to be asked and no majority answers.
    pub(crate) async fn look_up<T>(
        &self,
        keys: &[RecordKey],
        check: impl Fn() -> BrokerResult<T> + Send,
    ) -> BrokerResult<T> {
        self.refresh(keys).await?;
        if let Ok(value) = check() {
            return Ok(value);
        }
        self.confirm_all(keys).await?;
        check()
    }

    /// The live record under a key; the refusal `not_found` if its homes have none either.
    pub(crate) async fn find(
        &self,
        key: &RecordKey,
        not_found: BrokerError,
    ) -> BrokerResult<Arc<Record>> {
        self.look_up(from_ref(key), || self.catalog.live(key).ok_or_else(|| not_found.clone()))
            .await
    }

    /// Brings this node's copy of a record up to the latest decided version.
    pub(crate) async fn confirm(&self, key: &RecordKey) -> BrokerResult<()> {
        // Boxed: few requests get here, and all would carry the size of this future.
        self.registers.confirm(key).boxed().await.map_err(|error| map_change_error(&error))
    }

    /// Brings this node's copies of several records up to their latest decided versions.
    pub(crate) async fn confirm_all(&self, keys: &[RecordKey]) -> BrokerResult<()> {
        for key in keys {
            self.confirm(key).await?;
        }
        Ok(())
    }

    /// Asks for those records of which this node may have missed a revocation; usually for none.
    pub(crate) async fn refresh(&self, keys: &[RecordKey]) -> BrokerResult<()> {
        for key in keys {
            self.registers.ensure_fresh(key).await.map_err(|error| map_change_error(&error))?;
        }
        Ok(())
    }

    /// Changes a record by a rule, which gets the latest version, or `None` if there never was one. A refusal
    /// of the rule and `Step::Keep` stand only after the record's homes have confirmed the version. If an
    /// earlier attempt may have succeeded, a refusal becomes an unknown outcome.
    pub(crate) async fn update(
        &self,
        key: &RecordKey,
        rule: impl ChangeRule,
    ) -> BrokerResult<Arc<Record>> {
        self.update_with(key, &[], rule).await
    }

    /// [`Self::update`] for a rule that also reads the records under `related`.
    pub(crate) async fn update_with(
        &self,
        key: &RecordKey,
        related: &[RecordKey],
        mut rule: impl ChangeRule,
    ) -> BrokerResult<Arc<Record>> {
        self.refresh(related).await?;
        if is_live(self.catalog.get(key).as_ref()) {
            self.refresh(from_ref(key)).await?;
        }
        // Behind `dyn`, the loop is compiled once and not for each rule.
        self.apply(key, related, &mut rule).boxed().await
    }

    async fn apply(
        &self,
        key: &RecordKey,
        mut unconfirmed: &[RecordKey],
        rule: &mut dyn ChangeRule,
    ) -> BrokerResult<Arc<Record>> {
        let mut superseded: Option<(ChangeError, Generation)> = None;
        let initial = self.catalog.get(key);
        let (mut is_confirmed, mut guard) = (false, None);
        for _ in 0..ATTEMPTS_MAX {
            // After an attempt that may have succeeded, no failure means that nothing was stored.
            let unknown_outcome = superseded.as_ref().map(|(error, _)| map_change_error(error));
            let latest = self.catalog.get(key);
            let base = if rule_on(Rule::UpdatesUseLatestVersion) { &latest } else { &initial };
            let next = match (rule(base.as_ref()), &superseded) {
                // An earlier attempt may have succeeded, and this record be of a later creation of the name.
                (Ok(Step::Keep(record)), Some((error, generation)))
                    if record.generation != *generation =>
                {
                    return Err(map_change_error(error));
                }
                (Ok(Step::Keep(_)), _) | (Err(_), None) if !is_confirmed => {
                    self.confirm(key).await.map_err(|error| unknown_outcome.unwrap_or(error))?;
                    is_confirmed = true;
                    continue;
                }
                (Err(_), None) if !unconfirmed.is_empty() => {
                    self.confirm_all(std::mem::take(&mut unconfirmed)).await?;
                    continue;
                }
                (Ok(Step::Keep(record)), _) => return Ok(record),
                // It may have been created before, and deleted since: it is not created again.
                (Ok(Step::Write(_)), Some((error, _))) if !is_live(latest.as_ref()) => {
                    return Err(map_change_error(error));
                }
                (Ok(Step::Write(next)), _) => next,
                (Err(error), None) => return Err(error),
                (Err(_), Some((error, _))) => return Err(map_change_error(error)),
            };
            let (version, generation) =
                (latest.map_or(0, |record| record.version), next.generation);
            match self.registers.change(key.clone(), version, next).await {
                Ok(record) => return Ok(record),
                Err(ChangeError::Conflict(_)) if guard.is_none() => {
                    (is_confirmed, guard) = (true, Some(self.conflict_locks.lock(key).await));
                }
                Err(ChangeError::Conflict(_)) => {}
                // If this attempt did succeed, the rule has nothing to change next time.
                Err(error @ ChangeError::Superseded) => superseded = Some((error, generation)),
                Err(error) => {
                    return Err(unknown_outcome.unwrap_or_else(|| map_change_error(&error)));
                }
            }
        }
        Err(superseded.map_or(CONTENDED, |(error, _)| map_change_error(&error)))
    }

    /// Frees a record, whatever its version. Answers whether it was in use until now.
    pub(crate) async fn free(&self, key: &RecordKey) -> BrokerResult<bool> {
        for _ in 0..ATTEMPTS_MAX {
            // `None` means free, too: freed sessions and API keys are forgotten.
            let latest = self.catalog.get(key).filter(|record| record.state != RecordState::Free);
            let Some(latest) = latest else { return Ok(false) };
            if self.compare_and_swap(key, latest.version, free_draft(&latest)).await?.is_some() {
                return Ok(true);
            }
        }
        Err(CONTENDED)
    }

    /// Frees the record of a credential. If it is free already, waits until no node accepts the credential
    /// any more: the request that freed it may still be waiting for that [R42].
    pub(crate) async fn revoke(&self, key: &RecordKey) -> BrokerResult<()> {
        match self.free(key).await? {
            true => Ok(()),
            false => self.wait_until_propagated(key).await,
        }
    }

    /// Waits until no other node can still act on an older version of a record than this node's.
    pub(crate) async fn wait_until_propagated(&self, key: &RecordKey) -> BrokerResult<()> {
        self.registers.wait_until_propagated(key).await.map_err(|error| map_change_error(&error))
    }

    /// One compare-and-swap; `None` after a conflict with another change.
    async fn compare_and_swap(
        &self,
        key: &RecordKey,
        version: u64,
        next: Draft,
    ) -> BrokerResult<Option<Arc<Record>>> {
        match self.registers.change(key.clone(), version, next).await {
            Ok(record) => Ok(Some(record)),
            Err(ChangeError::Conflict(_) | ChangeError::Superseded) => Ok(None),
            Err(error) => Err(map_change_error(&error)),
        }
    }

    /// Frees many records at once, so that they share commits. Answers how many were in use; the
    /// first refusal when there was one, but only after all were tried.
    pub(crate) async fn free_all(&self, keys: Vec<RecordKey>) -> BrokerResult<usize> {
        let freed = join_all(keys.iter().map(|key| self.free(key))).await;
        let freed: Vec<bool> = freed.into_iter().collect::<BrokerResult<_>>()?;
        Ok(freed.into_iter().filter(|freed| *freed).count())
    }
}

fn is_live(latest: Option<&Arc<Record>>) -> bool {
    latest.is_some_and(|record| record.state == RecordState::Live)
}

/// The draft that frees a record's name.
pub(crate) fn free_draft(record: &Record) -> Draft {
    Draft { generation: record.generation, state: RecordState::Free, value: Value::Empty }
}
