//! How the broker reads and changes records.
//!
//! A request is judged by this node's copies, which may lack a change made through another node a moment ago.
//! So a refusal stands only after the homes of the records were asked [R41]. They are asked before any answer
//! while this node has not heard from them for so long that it may have missed a revocation [R42, F3].
//!
//! A change applies a rule to the latest version, writes the result by compare-and-swap, and starts again
//! after a conflict. So without `If-Match` the last writer wins, per field.

use super::{BrokerParts, BrokerResult, Refusal, refusal_of_change};
use futures_util::future::{FutureExt as _, join_all};
use std::slice::from_ref;
use std::sync::Arc;
use tertulia_base::ids::Generation;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_metadata::{Catalog, ChangeError, Draft, KeyLocks, Registers};
use tertulia_protocol::record::{Record, RecordKey, RecordState, Value};

/// How many attempts a change has before the client is told to try again later.
const TRIES_MAX: usize = 16;

const CONTENDED: Refusal = Refusal::Overloaded { why: "others keep changing the same record" };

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
    contended: KeyLocks,
}

impl Records {
    pub(super) fn new(parts: &BrokerParts) -> Self {
        let (catalog, registers) = (parts.registers.catalog().clone(), parts.registers.clone());
        Self { catalog, registers, contended: KeyLocks::default() }
    }

    /// Judges a request by this node's copies of the records under `keys`. If `judge` refuses, the copies are
    /// brought up to date and it judges once more.
    ///
    /// # Errors
    /// The second refusal; `NotEnoughReplicas` when the homes have to be asked and no majority answers.
    pub(crate) async fn look_up<T>(
        &self,
        keys: &[RecordKey],
        judge: impl Fn() -> BrokerResult<T> + Send,
    ) -> BrokerResult<T> {
        self.refresh(keys).await?;
        if let Ok(found) = judge() {
            return Ok(found);
        }
        self.confirm_all(keys).await?;
        judge()
    }

    /// The live record under a key; the refusal `missing` if its homes have none either.
    pub(crate) async fn find(
        &self,
        key: &RecordKey,
        missing: Refusal,
    ) -> BrokerResult<Arc<Record>> {
        self.look_up(from_ref(key), || self.catalog.live(key).ok_or_else(|| missing.clone())).await
    }

    /// Brings this node's copy of a record up to the latest decided version.
    pub(crate) async fn confirm(&self, key: &RecordKey) -> BrokerResult<()> {
        // Boxed: few requests get here, and all would carry the size of this future.
        self.registers.confirm(key).boxed().await.map_err(|error| refusal_of_change(&error))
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
            self.registers.ensure(key).await.map_err(|error| refusal_of_change(&error))?;
        }
        Ok(())
    }

    /// Changes a record by a rule, which gets the latest version, or `None` if there never was one. A refusal
    /// of the rule and `Step::Keep` stand only after the record's homes have confirmed the version. If an
    /// earlier attempt may have succeeded, a refusal becomes an unknown outcome.
    pub(crate) async fn alter(
        &self,
        key: &RecordKey,
        rule: impl ChangeRule,
    ) -> BrokerResult<Arc<Record>> {
        self.alter_with(key, &[], rule).await
    }

    /// [`Self::alter`] for a rule that also reads the records under `related`.
    pub(crate) async fn alter_with(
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
        let mut overtaken: Option<(ChangeError, Generation)> = None;
        let first = self.catalog.get(key);
        let (mut is_sure, mut turn) = (false, None);
        for _ in 0..TRIES_MAX {
            // After an attempt that may have succeeded, no failure means that nothing was stored.
            let unknown = overtaken.as_ref().map(|(error, _)| refusal_of_change(error));
            let latest = self.catalog.get(key);
            let judged = if rule_on(Rule::ChangesBuildOnTheLatest) { &latest } else { &first };
            let next = match (rule(judged.as_ref()), &overtaken) {
                // An earlier attempt may have succeeded, and this record be of a later creation of the name.
                (Ok(Step::Keep(record)), Some((error, made))) if record.generation != *made => {
                    return Err(refusal_of_change(error));
                }
                (Ok(Step::Keep(_)), _) | (Err(_), None) if !is_sure => {
                    self.confirm(key).await.map_err(|refusal| unknown.unwrap_or(refusal))?;
                    is_sure = true;
                    continue;
                }
                (Err(_), None) if !unconfirmed.is_empty() => {
                    self.confirm_all(std::mem::take(&mut unconfirmed)).await?;
                    continue;
                }
                (Ok(Step::Keep(record)), _) => return Ok(record),
                // It may have been created before, and deleted since: it is not created again.
                (Ok(Step::Write(_)), Some((error, _))) if !is_live(latest.as_ref()) => {
                    return Err(refusal_of_change(error));
                }
                (Ok(Step::Write(next)), _) => next,
                (Err(refusal), None) => return Err(refusal),
                (Err(_), Some((error, _))) => return Err(refusal_of_change(error)),
            };
            let (version, made) = (latest.map_or(0, |record| record.version), next.generation);
            match self.registers.change(key.clone(), version, next).await {
                Ok(record) => return Ok(record),
                Err(ChangeError::Conflict(_)) if turn.is_none() => {
                    (is_sure, turn) = (true, Some(self.contended.take(key).await));
                }
                Err(ChangeError::Conflict(_)) => {}
                // If this attempt did succeed, the rule has nothing to change next time.
                Err(error @ ChangeError::Overtaken) => overtaken = Some((error, made)),
                Err(error) => return Err(unknown.unwrap_or_else(|| refusal_of_change(&error))),
            }
        }
        Err(overtaken.map_or(CONTENDED, |(error, _)| refusal_of_change(&error)))
    }

    /// Frees a record, whatever its version. Answers whether it was in use until now.
    pub(crate) async fn free(&self, key: &RecordKey) -> BrokerResult<bool> {
        for _ in 0..TRIES_MAX {
            // `None` means free, too: freed sessions and API keys are forgotten.
            let latest = self.catalog.get(key).filter(|record| record.state != RecordState::Free);
            let Some(latest) = latest else { return Ok(false) };
            if self.swap(key, latest.version, free_draft(&latest)).await?.is_some() {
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
            false => self.await_known(key).await,
        }
    }

    /// Waits until no other node can still act on an older version of a record than this node's.
    pub(crate) async fn await_known(&self, key: &RecordKey) -> BrokerResult<()> {
        self.registers.await_known(key).await.map_err(|error| refusal_of_change(&error))
    }

    /// One compare-and-swap; `None` after a conflict with another change.
    async fn swap(
        &self,
        key: &RecordKey,
        version: u64,
        next: Draft,
    ) -> BrokerResult<Option<Arc<Record>>> {
        match self.registers.change(key.clone(), version, next).await {
            Ok(record) => Ok(Some(record)),
            Err(ChangeError::Conflict(_) | ChangeError::Overtaken) => Ok(None),
            Err(error) => Err(refusal_of_change(&error)),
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
    Draft { generation: record.generation, state: RecordState::Free, value: Value::Nothing }
}
