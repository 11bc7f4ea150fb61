//! Protocol rules that a test can disable, to verify that a failure schedule detects the resulting
//! bug.
//!
//! Rules can only be disabled with the `checks` feature, which tests enable. Without it,
//! [`rule_on`] is always `true` and `without` does not exist.

/// A rule that a test can disable, in alphabetical order. The pages in `docs/design/protocol` have
/// an entry under each name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// An acceptor that promised a ballot accepts no lower ballot.
    AcceptorsHonorPromises,
    /// A replica rejects an ack, without storing it, if it has granted a later lease or another
    /// lease is active.
    AckRequiresCurrentLease,
    /// A receive delivers no message of a group while an acknowledgment that it carries may have
    /// missed a majority.
    AcksPrecedeTheNextLease,
    /// A replica confirms an activation only once it rejects publishes with an older set.
    ActivationsEndTheOverlap,
    /// With `auto_ack`, a message is delivered only after a majority has settled it.
    AutoAckRequiresMajority,
    /// A replica pulls the messages that it has missed before it backfills a subscription.
    BackfillsPullFirst,
    /// A backfill waits until a corrupt message has been restored from another replica.
    BackfillsWaitForRepair,
    /// After a message that has to be sent again, a request stores no later one of its group.
    BatchesAreStoredWithoutGaps,
    /// A replica grants a message of a group only together with the one before it.
    BatchesSkipNoMessage,
    /// A replica accepts a message from another replica only after the earlier ones of its batch
    /// and group.
    BatchesSpreadInOrder,
    /// A node stops trusting a cached record after five seconds without contact with the record's
    /// acceptors.
    CachedRecordsExpire,
    /// A restarted node abstains while its clock is behind its last stored timestamp and the vote
    /// of a member is unknown.
    ClockBehindStoreAbstains,
    /// Sequence numbers are closed as unused only if no replica has ever seen them.
    ClosingGapsRequiresAllReplicas,
    /// A replica that stores two conflicting messages confirms neither to its first send.
    ContestedKeysHaveNoWinner,
    /// A context grows only in the commit that stores the message, or with evidence that the
    /// message is settled.
    ContextRequiresPayload,
    /// Only the coordinator of a send, move or link applies `max_bytes` to it.
    CoordinatorsApplyMaxBytes,
    /// The replica that stores a forwarded publish also delivers it to linked queues.
    CoordinatorsRunLinks,
    /// A corrupt replica does not vote until it has copied the stream again.
    CorruptReplicasDoNotVote,
    /// A replica that cannot determine which messages it is missing gives no evidence of
    /// settlement.
    CorruptReplicasGiveNoEvidence,
    /// A change log accepts a cursor only if it has every change since then.
    CursorsRequireCompleteLogs,
    /// All data is stored under the generation, never under the name.
    DataIsKeyedByGeneration,
    /// A message's TTL no longer applies once the message is dead-lettered.
    DeadLetteringClearsTtl,
    /// A message is due when a majority of the replicas consider it due.
    DeadlinesRequireMajority,
    /// The delay and the TTL of a keyed message count from its first attempt on every replica.
    DeadlinesStartAtFirstAttempt,
    /// A clock that steps away from the cluster time keeps its previous vote for three seconds.
    DelayClockSteps,
    /// A request that is in flight when its stream is deleted writes nothing.
    DeletedStreamsAreNotWritten,
    /// A deletion by id needs a majority even if the coordinator has settled the message.
    DeletionsRequireMajority,
    /// A receive returns no message whose predecessor in the group it failed to lease.
    DeliveredBatchesAreGapless,
    /// A lease that a stopping node has detached from its consumer expires without a failure.
    DetachedLeasesAreNotFailures,
    /// A replica forgets a corrupt message that it discards, so that a retry can store it again.
    DiscardedMessagesAreForgotten,
    /// Sequence numbers are allocated under the incarnation of the running process.
    DotsIncludeIncarnation,
    /// A stream that no record refers to is not stored.
    DropUnknownStreams,
    /// A send is a duplicate of the message that holds its key only if a majority stores that
    /// message.
    DuplicatesRequireMajority,
    /// A keyed message with two timestamps is ordered within its group by the earlier one.
    EarliestTimestampOrdersGroup,
    /// A queue is reported as empty only after a majority has been queried.
    EmptyRequiresMajority,
    /// Once one write of a request may be durable, any later error has the outcome `unknown`.
    ErrorsAfterWritesAreUnknown,
    /// A group is blocked until the last of its leases has ended.
    EveryLeaseLocksItsGroup,
    /// An excluded member serves nothing and changes no record until it has checked its records.
    ExcludedMembersCheckRecords,
    /// A lease that expired before it reached the client is not delivered.
    ExpiredLeasesAreNotDelivered,
    /// A lease that expires counts as a failure.
    ExpiredLeasesCountAsFailures,
    /// A dispatcher never reuses a fencing token, even if the local replica granted nothing under
    /// that token.
    FencingTokensAreUnique,
    /// Fencing tokens only increase.
    FencingTokensIncrease,
    /// A force release looks up the lease on a majority of the replicas.
    ForceReleaseRequiresMajority,
    /// An acknowledgment succeeds if a majority does not know its message.
    ForgottenMessagesAreSettled,
    /// A node that becomes an acceptor again starts with no votes.
    FormerAcceptorsStartEmpty,
    /// A node that becomes a replica again starts with no data.
    FormerReplicasStartEmpty,
    /// The id of a forwarded message is derived from the original message and the link.
    ForwardedIdsDeriveFromSource,
    /// A replica grants leases only for messages that it has stored.
    GrantsRequirePayload,
    /// A replica that takes over leases keeps the counts of the lease states that it discards.
    HandoffPreservesCounts,
    /// Withdrawing a lease after a handoff does not make an earlier receipt valid again.
    HandoffPreservesFences,
    /// A replica that takes over leases does not revive one that was released.
    HandoffPreservesReleases,
    /// Retention does not run while the broker holds a message back.
    HeldMessagesAreRetained,
    /// A node counts idle time only while it is in contact with a majority.
    IdleTimeRequiresMajority,
    /// A sequence number that its node never allocated does not count as known.
    IgnoreUnallocatedSequences,
    /// A subscription set ignores a `keep_seconds` that is older than the one it reflects.
    KeepEpochsOnlyIncrease,
    /// A key is removed only after every replica has settled its message.
    KeyGcRequiresAllReplicas,
    /// A replica that never had a keyed message cannot record its acknowledgment.
    KeyedAckRequiresMessage,
    /// The id of a keyed message identifies one send, so reusing a key produces a new id.
    KeyedIdsAreUniquePerSend,
    /// A keyed publish is evaluated against the latest subscription set.
    KeyedPublishSeesAllReaders,
    /// A retried keyed receive returns the messages that the first attempt leased.
    KeyedReceiveIsIdempotent,
    /// A keyed receive is not combined with others, so that it gets its own grant.
    KeyedReceivesAreNotMerged,
    /// A dispatcher runs the attempts of a keyed receive one at a time.
    KeyedReceivesAreSerialized,
    /// A node learns a newer layout without confirming it, or any other record, first.
    LayoutIsLearnedUnconfirmed,
    /// A queue or subscription does not expire while a message is leased.
    LeasesBlockIdleExpiry,
    /// The store persists a new level before any commit that may need it.
    LevelPrecedesCommits,
    /// A connection carries a new level before any frame that may need it.
    LevelPrecedesFrames,
    /// An expired lease cannot be extended if its group has a limit.
    LimitedLeasesAreNotRevived,
    /// A link pins a keyed message on a majority before it copies the message.
    LinksPinKeyedMessages,
    /// A long poll is authorized again before it returns a message.
    LongPollsAreReauthorized,
    /// A lookup by id merges the settlements of a majority.
    LookupsMergeSettlements,
    /// The broker leases a message before it drops or dead-letters it.
    MaintenanceRequiresLease,
    /// A replica ends a lease that a majority has replaced with a later state.
    MajorityEndsStaleLeases,
    /// A publish skips a subscription without a record only after a quorum read.
    MissingFiltersAreFetched,
    /// A move task waits for leased messages, which a failed dispatcher may have left behind.
    MoveTasksWaitForLeases,
    /// A node that a move needs for a quorum delays an orderly stop until the batch is done.
    MovesDelayShutdown,
    /// A replica remembers that a message was moved, and rejects an ack under an earlier lease.
    MovesInvalidateOldLeases,
    /// A move stops between two messages when it runs out of time, never during a copy.
    MovesStopBetweenMessages,
    /// A move repeats a lease that it lost to a lagging replica, and supplies the payload.
    MovesSupplyPayloads,
    /// A move reads a message's schedule from a majority after leasing the message.
    MovesUseLatestSchedule,
    /// Nodes with new addresses wait for an operator if they may be copies of a whole cluster.
    MovingMajoritiesWait,
    /// A replica reads the record if a forwarded operation names a newer one.
    NewerRecordsAreFetched,
    /// A receive request is not granted a message that it has already leased.
    NoDuplicateGrants,
    /// A name is reported as not found only after the acceptors of its record have been queried.
    NotFoundRequiresQuorum,
    /// A lease from before an outage began or ended is checked with a majority before it is settled.
    OldLeasesAreCheckedFirst,
    /// The oldest unsettled message of a group is delivered first.
    OldestInGroupFirst,
    /// A replica grants leases to only one attempt of a keyed receive at a time.
    OneAttemptHoldsLeases,
    /// A member confirms a start only if it finds that very process, and no other with its id.
    OnlyConfirmedProcessesSpeak,
    /// A replica records a lease as released only if its holder released it.
    OnlyHoldersRelease,
    /// Only leases that a majority granted count as deliveries.
    OnlyQuorumLeasesCount,
    /// A node that does not replicate a stream gives no evidence about it.
    OnlyReplicasGiveEvidence,
    /// A vote counts only if it comes from the node that the request was sent to.
    OnlyReplicasVote,
    /// A new node replaces a member automatically only if it responds at the member's address.
    OnlyTheAddressHolderReplaces,
    /// An operation that fails while the layout changes is repeated in the current view.
    OperationsFollowTheLayout,
    /// A verified password is cached together with the version of its user.
    PasswordCacheIsVersioned,
    /// A gap in a link's target stays open while one of its messages is pending in the source.
    PendingMessagesKeepGapsOpen,
    /// A link gives no copy an earlier timestamp than those of its predecessors in the batch.
    PinsFixTimestamps,
    /// A keyed message is not garbage-collected while a replica is pulling it.
    PulledKeysAreNotRetired,
    /// A purge settles the messages that a majority had seen when it started, even on a replica
    /// that is missing some of them.
    PurgeCoversMissingMessages,
    /// A purge that continues in the background removes only the messages before its stored
    /// boundary.
    PurgesKeepTheirBoundary,
    /// Listings and lookups merge the lease states of a majority.
    ReadsMergeLeaseStates,
    /// A read fails if a replica reports a layout that the coordinator does not have.
    ReadsRequireCurrentLayout,
    /// A forwarded receive that reaches no majority is retried on the next replica.
    ReceivesFailOver,
    /// Tombstones are garbage-collected without waiting for excluded members.
    RecordTombstonesAreCollected,
    /// A redrive is complete only once a majority has no dead letter left.
    RedrivesRequireMajority,
    /// Before a lease grant is dropped, the replicas that do not have it promise to reject its
    /// fencing token.
    RejectAbandonedBallots,
    /// A send with a known key and different content is rejected.
    RejectKeyConflicts,
    /// A store request from an earlier incarnation of a node is rejected.
    RejectOldIncarnations,
    /// A dispatcher keeps delivering a message that the other replicas refuse to expire.
    RejectedExpiryIsPostponed,
    /// A write is reported as not stored only if every replica rejected it.
    RejectedMeansNotStored,
    /// A replica that rejects a release asks the other replicas whether they have recorded it.
    RejectedReleasesAreFetched,
    /// Leases that never reached their client are released immediately.
    ReleaseUndeliveredLeases,
    /// A renewal by the broker never shortens a lease.
    RenewalsNeverShorten,
    /// Repair merges no settlements of a subscription until its backfill is complete.
    RepairSkipsBackfills,
    /// A node that replaces a corrupt store never votes to bootstrap a new cluster.
    ReplacementsDoNotBootstrap,
    /// A lease lasts slightly longer on the replicas than the duration given to the consumer.
    ReplicasAddLeaseMargin,
    /// A replica grants or revives no lease while the message's group is at its limit there.
    ReplicasEnforceGroupLimit,
    /// A restarted node is not ready until it is connected to every running member.
    RestartedNodesReconnectFirst,
    /// A restarted node is not ready until its replicas are loaded and have caught up.
    RestartedNodesWarmUpFirst,
    /// A restart does not refill the token bucket of a rate limit.
    RestartsEmptyTokenBucket,
    /// A replica restarts a message's retention by its own clock, not by the coordinator's.
    RetentionRestartsNow,
    /// A forwarded send whose outcome is unknown is retried only under the same message id.
    RetriedSendsKeepTheirId,
    /// Revoking a permission waits for every node that may still have it cached.
    RevocationsReachAllNodes,
    /// Keys are rewrapped only while all members report the same first secret.
    RewrapRequiresAllMembers,
    /// A retry or reschedule ends the backoff of every earlier lease.
    ScheduleReplacesBackoff,
    /// A sealed queue rejects sends.
    SealedQueuesRejectSends,
    /// A forwarded send that reaches no majority is retried on the next replica.
    SendsFailOver,
    /// While another replica is low on memory, a coordinator asks a majority before it stores a
    /// send.
    SendsProbeLowMemory,
    /// A restarted node timestamps no message before it has read another member's clock.
    SendsRequireClusterTime,
    /// One replica on which a message is settled proves that its lease is lost.
    SettledMessagesEndLeases,
    /// A message that is skipped because of a lease on other replicas counts as in flight.
    SkippedMessagesCountAsInFlight,
    /// Once a majority has responded without agreeing, a coordinator stops waiting for unresponsive
    /// replicas.
    SplitVotesSkipSilentReplicas,
    /// A replica does not act on a request that specifies a newer version of the record than its
    /// own.
    StaleRecordsAreNotUsed,
    /// At startup the store reads from the disk, not from pages that a failed fsync left in the
    /// page cache.
    StartupDropsPageCache,
    /// A transfer may exceed a limit while its queue has nothing ready or leased.
    StarvedQueuesAcceptTransfers,
    /// While a subscription set is activated, a replica accepts publishes with either set.
    SubscriptionSetsOverlap,
    /// A message that may have crashed a consumer is pushed alone.
    SuspectsAreDeliveredAlone,
    /// Every attempt to send a tick has the same deduplication key and window.
    TicksAreDeduplicated,
    /// A coordinator stores a tick only during the tick's deduplication window.
    TicksAreStoredInTheirWindow,
    /// A secret is safe to remove only once no undecided vote needs it.
    UndecidedVotesNeedTheirSecret,
    /// Another lease on a settled message delays an ack only while it could still be delivered.
    UndeliverableLeasesDoNotBlockAcks,
    /// Operations are routed around a node that cannot serve them, and stop waiting for it.
    UnhealthyNodesAreAvoided,
    /// A missing record is not proof that its name was deleted.
    UnknownIsNotDeleted,
    /// A change that a replica cannot merge yet is requested again.
    UnmergedChunksAreRetried,
    /// A gap in a link's target stays open while one of its messages may still reach the source.
    UnseenMessagesKeepGapsOpen,
    /// A change to a record is based on the version that it replaces.
    UpdatesUseLatestVersion,
    /// The level is raised only after every member has confirmed that it supports it.
    UpgradeRequiresAllMembers,
    /// The use of a temporary queue or subscription is stored in its record.
    UseRenewsTheRecord,
    /// The versions of a name never restart, even when the name is deleted and created again.
    VersionsNeverRestart,
    /// A vote covers the content of a message as well as its id.
    VotesCoverContent,
    /// Each delivery is checked against the webhook's current record.
    WebhooksUseCurrentRecord,
    /// A key counts as taken only if its window is still open on a majority.
    WindowsRequireMajority,
    /// A replica applies a withdrawal from another view, although it does not vote on it.
    WithdrawalsIgnoreViews,
    /// A lease of 0 seconds starts as an ordinary lease, which is shortened once a majority has
    /// granted it.
    ZeroLeasesStartProvisional,
}

/// Returns whether a rule is enabled, which is always the case without the `checks` feature.
#[cfg(not(feature = "checks"))]
pub const fn rule_on(_: Rule) -> bool {
    true
}

/// Returns whether a rule is enabled. A test can disable a rule for one thread or for a whole
/// process.
#[cfg(feature = "checks")]
pub fn rule_on(rule: Rule) -> bool {
    !switches::DISABLED_IN_THREAD.get().contains(&Some(rule))
        && switches::DISABLED_IN_PROCESS.as_ref().is_none_or(|name| *name != format!("{rule:?}"))
}

#[cfg(feature = "checks")]
mod switches {
    use super::Rule;
    use std::cell::Cell;
    use std::sync::LazyLock;

    /// The environment variable that holds the name of the rule to disable in a test process.
    pub const DISABLED_RULE_VAR: &str = "TERTULIA_TEST_WITHOUT";

    pub(super) static DISABLED_IN_PROCESS: LazyLock<Option<String>> =
        LazyLock::new(|| std::env::var(DISABLED_RULE_VAR).ok());

    thread_local! {
        pub(super) static DISABLED_IN_THREAD: Cell<Disabled> = const { Cell::new([None; 2]) };
    }

    /// The rules that the two innermost calls of [`without`] have disabled.
    type Disabled = [Option<Rule>; 2];

    /// Restores the previous rules on drop, even if the test panics.
    struct ResetGuard(Disabled);

    impl Drop for ResetGuard {
        fn drop(&mut self) {
            DISABLED_IN_THREAD.set(self.0);
        }
    }

    /// Runs `run` with `rule` disabled. Only the current thread is affected, so concurrent tests
    /// and any work on other threads keep the rule. Nest two calls to disable two rules.
    pub fn without<T>(rule: Rule, run: impl FnOnce() -> T) -> T {
        let previous = DISABLED_IN_THREAD.get();
        DISABLED_IN_THREAD.set([Some(rule), previous[0]]);
        let _guard = ResetGuard(previous);
        run()
    }
}

#[cfg(feature = "checks")]
pub use switches::{DISABLED_RULE_VAR, without};
