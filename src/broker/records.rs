//! Reads and updates records on behalf of the broker.
//!
//! Requests are checked against this node's local records, which may lack a change that was just
//! made through another node. A request is therefore rejected only after the records' acceptors
//! have been queried (NotFoundRequiresQuorum). If this node has been out of contact with them long
//! enough to have missed a revocation, it queries them before any response
//! (CachedRecordsExpire, RevocationsReachAllNodes).
//!
//! The permissions on a queue or topic also depend on the pattern grants in its owner's record, so
//! both rules extend to that record.
//!
//! An update applies a rule to the latest version, writes the result by compare-and-swap, and
//! retries after a conflict. Without `If-Match`, the last write to each field therefore wins.

use super::audit::AuditTrail;
use super::{BrokerDeps, BrokerError, BrokerResult, Caller, Outcome, map_change_error};
use futures_util::future::{FutureExt as _, join_all};
use std::slice::from_ref;
use std::sync::Arc;
use tertulia_base::ids::{Generation, UserId};
use tertulia_base::limits::{DELETED_CREDENTIALS_EXEMPT_MAX, PROPOSAL_TIMEOUT};
use tertulia_base::rules::{Rule, rule_on};
use tertulia_metadata::{Catalog, ChangeError, Draft, KeyLocks, Registers, memory_charge};
use tertulia_protocol::record::{Kind, Record, RecordKey, RecordState, Value};
use tertulia_replication::replica::budget::MemoryBudget;

/// The maximum number of attempts per update. After that, the client must retry.
const ATTEMPTS_MAX: usize = 16;

const CONTENDED: BrokerError = BrokerError::Overloaded {
    reason: "too many concurrent updates to the same resource; retry the request",
};

const OVER_BUDGET: BrokerError = BrokerError::Overloaded {
    reason: "the owner has used up its share of the node's memory; delete unused subscriptions, \
             queues, topics or schedules, or raise the memory limit of the nodes; deleted ones \
             still count while a node is offline",
};

/// The part of the memory budget for records that an update may use.
#[derive(Clone, Copy)]
enum MemoryLimit {
    /// The owner's fair share.
    Share,
    /// All of it. Shares depend on the order of the writes, which a restore does not preserve.
    Total,
}

/// What an update has confirmed with the acceptors so far. It confirms each at most once.
#[derive(Default)]
struct Confirmed {
    /// The record that is being updated.
    record: bool,
    /// The other records that the rule reads.
    related: bool,
    /// The records of their owners, which hold the pattern grants.
    owners: bool,
}

/// The result of applying a rule to a record's latest version.
// A step is short-lived and never stored, so boxing the large variant would save nothing.
#[allow(clippy::large_enum_variant)]
pub(crate) enum Step {
    /// Leaves the record unchanged.
    Keep(Arc<Record>),
    /// Writes this draft as the next version.
    Write(Draft),
}

/// Computes the next step from a record's latest version. A rule may be called several times for
/// one update.
pub(crate) trait ChangeRule:
    FnMut(Option<&Arc<Record>>) -> BrokerResult<Step> + Send
{
}

impl<F: FnMut(Option<&Arc<Record>>) -> BrokerResult<Step> + Send> ChangeRule for F {}

/// Reads and updates records for the other broker components.
pub struct Records {
    pub(super) catalog: Arc<Catalog>,
    pub(super) registers: Arc<Registers>,
    /// Serializes updates that have hit a conflict. Otherwise only one of this node's updates would
    /// win each round, and the rest would run out of attempts.
    conflict_locks: KeyLocks,
    budget: Arc<MemoryBudget>,
}

impl Records {
    pub(super) fn new(deps: &BrokerDeps) -> Self {
        let catalog = deps.registers.catalog().clone();
        let registers = deps.registers.clone();
        let budget = deps.replication.coordinator.replica().budget().clone();
        Self { catalog, registers, conflict_locks: KeyLocks::default(), budget }
    }

    /// Runs `check` against the local records under `keys`. If it fails, brings those records up to
    /// date and runs it once more.
    ///
    /// # Errors
    /// Returns the error of the second run, or `NotEnoughReplicas` if the acceptors must be queried
    /// and no majority responds.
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
        match check() {
            Err(error) if is_denial(&error) => self.confirm_owners(keys).boxed().await?,
            result => return result,
        }
        check()
    }

    /// Returns the owner of the live queue or topic under `key`.
    fn owner_of(&self, key: &RecordKey) -> Option<UserId> {
        match key.kind {
            Kind::Queue => Some(self.catalog.live(key)?.queue()?.owner),
            Kind::Topic => Some(self.catalog.live(key)?.topic()?.owner),
            _ => None,
        }
    }

    /// Returns the key of the record with the pattern grants that may apply to the queue or topic
    /// under `key`, or `None` if this node knows of none.
    fn pattern_grants_key(&self, key: &RecordKey) -> Option<RecordKey> {
        let (name, record) = self.catalog.user_by_id(self.owner_of(key)?)?;
        let has_grants = !record.user()?.pattern_grants.is_empty();
        has_grants.then(|| RecordKey::new(Kind::User, name.as_str()))
    }

    /// Updates the records of the users who own the queues and topics among `keys`.
    async fn confirm_owners(&self, keys: &[RecordKey]) -> BrokerResult<()> {
        for key in keys {
            let Some(owner) = self.owner_of(key) else { continue };
            if let Some((name, _)) = self.catalog.user_by_id(owner) {
                self.confirm(&RecordKey::new(Kind::User, name.as_str())).await?;
                continue;
            }
            // Acceptors are found by name, so only a sync can fetch a user that is still unknown.
            if !self.registers.wait_for_sync(PROPOSAL_TIMEOUT).await {
                return Err(BrokerError::NotEnoughReplicas { outcome: Outcome::NotStored });
            }
        }
        Ok(())
    }

    /// Returns the live record under `key`, or `not_found` if its acceptors have none either.
    pub(crate) async fn find(
        &self,
        key: &RecordKey,
        not_found: BrokerError,
    ) -> BrokerResult<Arc<Record>> {
        self.look_up(from_ref(key), || self.catalog.live(key).ok_or_else(|| not_found.clone()))
            .await
    }

    /// Updates the local record to the latest decided version.
    pub(crate) async fn confirm(&self, key: &RecordKey) -> BrokerResult<()> {
        self.registers.confirm(key).await.map_err(|error| map_change_error(&error))
    }

    /// Updates several local records to their latest decided versions.
    pub(crate) async fn confirm_all(&self, keys: &[RecordKey]) -> BrokerResult<()> {
        for key in keys {
            self.confirm(key).await?;
        }

        // A newer version may have another owner, so refresh the owners' pattern grants again.
        self.refresh_pattern_grants(keys).await
    }

    /// Fetches the records for which this node may have missed a revocation. Usually there are
    /// none.
    pub(crate) async fn refresh(&self, keys: &[RecordKey]) -> BrokerResult<()> {
        // If every record is fresh, there is no need to look up the owners.
        if self.registers.is_fully_synced() {
            return Ok(());
        }

        for key in keys {
            self.registers.ensure_fresh(key).await.map_err(|error| map_change_error(&error))?;
        }
        self.refresh_pattern_grants(keys).await
    }

    /// Fetches the records of the owners of the queues and topics among `keys`, if this node may
    /// have missed the revocation of a pattern grant.
    async fn refresh_pattern_grants(&self, keys: &[RecordKey]) -> BrokerResult<()> {
        for key in keys {
            let Some(key) = self.pattern_grants_key(key) else { continue };
            self.registers.ensure_fresh(&key).await.map_err(|error| map_change_error(&error))?;
        }
        Ok(())
    }

    /// Updates a record by applying `rule` to its latest version, or to `None` if the record never
    /// existed. An error or `Step::Keep` from the rule is final only after the record's acceptors
    /// have confirmed the version. If an earlier attempt may have succeeded, an error is reported
    /// as an unknown outcome.
    pub(crate) async fn update(
        &self,
        key: &RecordKey,
        rule: impl ChangeRule,
    ) -> BrokerResult<Arc<Record>> {
        self.update_with_related(key, &[], rule).await
    }

    /// Like [`Self::update`], but for a rule that also reads the records under `related`.
    pub(crate) async fn update_with_related(
        &self,
        key: &RecordKey,
        related: &[RecordKey],
        rule: impl ChangeRule,
    ) -> BrokerResult<Arc<Record>> {
        self.start_update(None, MemoryLimit::Share, key, related, rule).await
    }

    /// Like [`Self::update`], but for an administrator's import.
    pub(crate) async fn import(
        &self,
        key: &RecordKey,
        rule: impl ChangeRule,
    ) -> BrokerResult<Arc<Record>> {
        self.start_update(None, MemoryLimit::Total, key, &[], rule).await
    }

    /// Like [`Self::update_with_related`], but for a rule that calls [`Caller::audit`]. What it
    /// notes is withdrawn if the write loses to another update, unless an earlier attempt may have
    /// succeeded.
    pub(crate) async fn update_audited(
        &self,
        caller: &Caller,
        key: &RecordKey,
        related: &[RecordKey],
        rule: impl ChangeRule,
    ) -> BrokerResult<Arc<Record>> {
        self.start_update(Some(&*caller.origin.audit), MemoryLimit::Share, key, related, rule).await
    }

    /// Like [`Self::update_audited`], but for a rule that either keeps the record or creates it
    /// with a new generation. Also returns whether this call created it.
    ///
    /// The rule's last step does not tell. Another node may complete this call's write and then
    /// update the record, in which case the rule runs again and keeps its own creation.
    pub(crate) async fn declare(
        &self,
        caller: &Caller,
        key: &RecordKey,
        related: &[RecordKey],
        mut rule: impl ChangeRule,
    ) -> BrokerResult<(bool, Arc<Record>)> {
        let mut drafted: Option<Generation> = None;
        let tracked_rule = |latest: Option<&Arc<Record>>| -> BrokerResult<Step> {
            let step = rule(latest)?;
            if let Step::Write(draft) = &step {
                drafted = Some(draft.generation);
            }
            Ok(step)
        };

        let record = self.update_audited(caller, key, related, tracked_rule).await?;
        Ok((drafted == Some(record.generation), record))
    }

    async fn start_update(
        &self,
        audit: Option<&AuditTrail>,
        limit: MemoryLimit,
        key: &RecordKey,
        related: &[RecordKey],
        mut rule: impl ChangeRule,
    ) -> BrokerResult<Arc<Record>> {
        self.refresh(related).await?;
        if is_live(self.catalog.get(key).as_ref()) {
            self.refresh(from_ref(key)).await?;
        }

        // With `dyn`, the retry loop is compiled once instead of once per rule.
        self.run_update(audit, limit, key, related, &mut rule).boxed().await
    }

    /// Applies `rule` and writes the result, until a write wins or the rule's verdict is final.
    async fn run_update(
        &self,
        audit: Option<&AuditTrail>,
        limit: MemoryLimit,
        key: &RecordKey,
        related: &[RecordKey],
        rule: &mut dyn ChangeRule,
    ) -> BrokerResult<Arc<Record>> {
        let initial = self.catalog.get(key);
        let noted = audit.map_or(0, AuditTrail::change_count);
        let mut confirmed = Confirmed::default();
        // The error and the generation of the last attempt that may have succeeded.
        let mut superseded: Option<(ChangeError, Generation)> = None;
        let mut guard = None;

        for _ in 0..ATTEMPTS_MAX {
            // Once an attempt may have succeeded, no later error may claim that nothing was stored,
            // and what the rule has noted stays in the audit record.
            let unknown_outcome = superseded.as_ref().map(|(error, _)| map_change_error(error));
            let revocable_audit = audit.filter(|_| superseded.is_none());

            let latest = self.catalog.get(key);
            let base = if rule_on(Rule::UpdatesUseLatestVersion) { &latest } else { &initial };
            let next = match (rule(base.as_ref()), &superseded) {
                // An earlier attempt may have succeeded, and the name may have been recreated
                // since. The outcome of this update is therefore unknown.
                (Ok(Step::Keep(record)), Some((error, generation)))
                    if record.generation != *generation =>
                {
                    return Err(map_change_error(error));
                }

                // The rule may have seen stale records, so confirm them and apply it again.
                (Ok(Step::Keep(_)), _) | (Err(_), None) if !confirmed.record => {
                    self.confirm_all(from_ref(key))
                        .await
                        .map_err(|error| unknown_outcome.unwrap_or(error))?;
                    confirmed.record = true;
                    continue;
                }
                (Err(_), None) if !related.is_empty() && !confirmed.related => {
                    self.confirm_all(related).await?;
                    confirmed.related = true;
                    continue;
                }
                (Err(error), None) if is_denial(&error) && !confirmed.owners => {
                    self.confirm_owners(&[from_ref(key), related].concat()).await?;
                    confirmed.owners = true;
                    continue;
                }

                (Ok(Step::Keep(record)), _) => return Ok(record),
                // An earlier attempt may have created the record, which was then deleted. Do not
                // recreate it.
                (Ok(Step::Write(_)), Some((error, _))) if !is_live(latest.as_ref()) => {
                    return Err(map_change_error(error));
                }
                (Ok(Step::Write(next)), _) => next,
                (Err(error), None) => return Err(error),
                (Err(_), Some((error, _))) => return Err(map_change_error(error)),
            };

            if !self.fits_in_memory(latest.as_deref(), &next, limit) {
                metrics::counter!("tertulia_memory_budget_rejections_total").increment(1);
                revocable_audit.inspect(|trail| trail.truncate_changes(noted));
                return Err(unknown_outcome.unwrap_or(OVER_BUDGET));
            }

            let version = latest.map_or(0, |record| record.version);
            let generation = next.generation;
            match self.registers.change(key.clone(), version, next).await {
                Ok(record) => return Ok(record),
                Err(ChangeError::Conflict(_)) => {
                    revocable_audit.inspect(|trail| trail.truncate_changes(noted));

                    // After the first conflict, take turns with this node's other updates of the
                    // record, so that none runs out of attempts.
                    if guard.is_none() {
                        confirmed.record = true;
                        guard = Some(self.conflict_locks.lock(key).await);
                    }
                }
                // This attempt may have succeeded. Retry anyway: if it did, the rule will find
                // nothing to change.
                Err(error @ ChangeError::Superseded) => superseded = Some((error, generation)),
                Err(error) => {
                    return Err(unknown_outcome.unwrap_or_else(|| map_change_error(&error)));
                }
            }
        }

        Err(superseded.map_or(CONTENDED, |(error, _)| map_change_error(&error)))
    }

    /// Returns whether the memory budget allows a change. Every node counts all records, so this
    /// one can decide for the others.
    fn fits_in_memory(&self, latest: Option<&Record>, next: &Draft, limit: MemoryLimit) -> bool {
        let Some((user, after)) = memory_charge(next.state, &next.value) else { return true };
        let before =
            latest.and_then(|it| memory_charge(it.state, &it.value)).map_or(0, |(_, bytes)| bytes);

        // Exempt credentials, so that users can log in and replace a leaked key. They are limited
        // in number, but their tombstones are not, so the exemption ends at too many of those.
        let is_exempt = matches!(next.value, Value::Session(_) | Value::ApiKey(_))
            && self.catalog.count_deleted_credentials(user) < DELETED_CREDENTIALS_EXEMPT_MAX;
        if after <= before || is_exempt {
            return true;
        }

        match limit {
            MemoryLimit::Share => self.budget.allows_record_growth(user, after - before),
            MemoryLimit::Total => after - before <= self.budget.free_record_bytes(),
        }
    }

    /// Frees a record regardless of its version. Returns whether the record was in use.
    pub(crate) async fn free(&self, key: &RecordKey) -> BrokerResult<bool> {
        for _ in 0..ATTEMPTS_MAX {
            // A missing record is also free, because freed sessions and API keys are
            // garbage-collected.
            let latest = self.catalog.get(key).filter(|record| record.state != RecordState::Free);
            let Some(latest) = latest else { return Ok(false) };
            if self.compare_and_swap(key, latest.version, free_draft(&latest)).await?.is_some() {
                return Ok(true);
            }
        }
        Err(CONTENDED)
    }

    /// Frees a credential's record. If the record is already free, this still waits until no node
    /// accepts the credential, because the earlier revocation may not have reached all nodes yet
    /// (CachedRecordsExpire).
    pub(crate) async fn revoke(&self, key: &RecordKey) -> BrokerResult<()> {
        if self.free(key).await? { Ok(()) } else { self.wait_until_propagated(key).await }
    }

    /// Waits until no other node can act on a version of the record that is older than this node's.
    pub(crate) async fn wait_until_propagated(&self, key: &RecordKey) -> BrokerResult<()> {
        self.registers.wait_until_propagated(key).await.map_err(|error| map_change_error(&error))
    }

    /// Attempts one compare-and-swap. Returns `None` on a conflict with another update.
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

    /// Frees records concurrently so that they share commits. Returns how many were in use, or the
    /// first error after all have been attempted.
    pub(crate) async fn free_all(&self, keys: Vec<RecordKey>) -> BrokerResult<usize> {
        let results = join_all(keys.iter().map(|key| self.free(key))).await;
        let freed: Vec<bool> = results.into_iter().collect::<BrokerResult<_>>()?;
        Ok(freed.into_iter().filter(|was_freed| *was_freed).count())
    }
}

/// Returns whether a pattern grant could have prevented the error. A caller who may not manage an
/// object gets `AlreadyExists` or `Owner` when declaring it.
fn is_denial(error: &BrokerError) -> bool {
    matches!(
        error,
        BrokerError::Forbidden { .. }
            | BrokerError::KeyIsNotAdmin { .. }
            | BrokerError::AlreadyExists { .. }
            | BrokerError::Owner(_)
    )
}

pub(crate) fn is_live(latest: Option<&Arc<Record>>) -> bool {
    latest.is_some_and(|record| record.state == RecordState::Live)
}

/// Returns a draft that frees a record's name.
pub(crate) fn free_draft(record: &Record) -> Draft {
    Draft { generation: record.generation, state: RecordState::Free, value: Value::Empty }
}
