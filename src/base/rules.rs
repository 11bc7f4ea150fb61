//! The protocol's rules that a test can switch off, to check that a failure schedule then finds the fault.
//! Only the feature `checks`, which tests turn on, has switches: without it [`rule_on`] is the constant
//! `true`, and `without` does not exist.

/// Writes the enum, the mark of each rule, and the lists.
macro_rules! rules {
    ($($(#[$list_doc:meta])+ $list:ident: $count:literal = {
        $($(#[$doc:meta])+ $name:ident = $id:literal,)+
    })+) => {
        /// A rule that a test can take out. `docs/protocol.md` has an entry for each mark.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Rule {
            $($($(#[$doc])+ $name,)+)+
        }

        impl Rule {
            $($(#[$list_doc])+ pub const $list: [Self; $count] = [$(Self::$name),+];)+

            /// The rule's mark in comments, in the names of tests, and in `docs/protocol.md`.
            #[must_use]
            pub const fn id(self) -> &'static str {
                match self {
                    $($(Self::$name => $id,)+)+
                }
            }
        }
    };
}

rules! {
    /// Rules that replicas decide by. A schedule over their decisions runs without one of them.
    REPLICA: 29 = {
        /// Numbers of messages are drawn under the boot number of the running process.
        DotsIncludeIncarnation = "R10",
        /// A vote is about a content, not about a name alone.
        VotesCoverContent = "R11",
        /// A context grows only in the commit that stores the message, or with evidence that it is done
        /// with.
        ContextRequiresPayload = "R12",
        /// A replica that cannot tell what it lacks gives no evidence.
        CorruptReplicasGiveNoEvidence = "R13",
        /// A store request from an earlier boot of a node is refused.
        RejectOldIncarnations = "R17",
        /// Replicas count a lease a little longer than its holder.
        ReplicasAddLeaseMargin = "R22",
        /// A renewal by the broker never shortens a lease.
        RenewalsNeverShorten = "R21",
        /// A time to live ends with the death of its message.
        DeadLetteringClearsTtl = "R35",
        /// A dispatcher never draws a fence twice, even if its own replica granted nothing under it.
        FencingTokensAreUnique = "R23",
        /// Fences only rise.
        FencingTokensIncrease = "R24",
        /// A replica grants only what it has stored.
        GrantsRequirePayload = "R27",
        /// Only leases that a majority granted count as deliveries.
        OnlyQuorumLeasesCount = "R28",
        /// A replica records a lease as given back only if its holder gave it back.
        OnlyHoldersRelease = "R29",
        /// "Not stored" needs the refusal of every replica.
        RejectedMeansNotStored = "R30",
        /// The name of a keyed message identifies one send, so a reused key makes a new name.
        KeyedIdsAreUniquePerSend = "R31",
        /// A purge settles exactly what a majority had seen when it began, also where a replica lacks a
        /// message.
        PurgeCoversMissingMessages = "R32",
        /// A replica remembers that a message was moved, and rejects the acknowledgement of an earlier lease.
        MovesInvalidateOldLeases = "R58",
        /// A home that promised a ballot accepts nothing lower.
        AcceptorsHonorPromises = "R37",
        /// A key is forgotten only when every replica has settled its message.
        KeyGcRequiresAllReplicas = "F1",
        /// A known key with another content is refused.
        RejectKeyConflicts = "F2",
        /// A replica with a later lease, or another one running, refuses the acknowledgement and does not
        /// store it.
        AckRequiresCurrentLease = "F4",
        /// A sealed queue takes no sends.
        SealedQueuesRejectSends = "F5",
        /// A receive request is not granted a message that it already has under lease.
        NoDuplicateGrants = "F9",
        /// A replica that does not have a grant promises to refuse its fence, before the grant is dropped.
        RejectAbandonedBallots = "F10",
        /// A message is due when a majority of the replicas finds it due.
        DeadlinesRequireMajority = "F11",
        /// The broker leases a message before it drops it or moves it to the dead letters.
        MaintenanceRequiresLease = "F18",
        /// A lease that ends without an answer counts as a failure.
        ExpiredLeasesCountAsFailures = "F19",
        /// Of a group, the oldest message that is not done with comes first.
        OldestInGroupFirst = "F25",
        /// A node that replaces a damaged store never votes for a new cluster.
        ReplacementsDoNotBootstrap = "R59",
    }
    /// Rules that coordinators keep. A test starts a process with complete replicas without one of them.
    COORDINATION: 16 = {
        /// A vote counts only from the node that was asked.
        OnlyReplicasVote = "R1",
        /// A replica whose copy of a stream is damaged does not vote on it until it has copied it anew.
        CorruptReplicasDoNotVote = "R8",
        /// A number that its node has never drawn does not count as known.
        IgnoreUnallocatedSequences = "R14",
        /// A node that was no replica for a while begins with an empty copy.
        FormerReplicasStartEmpty = "R15",
        /// A lease that ran out on its way to the client is not handed out.
        ExpiredLeasesAreNotDelivered = "R20",
        /// Leases that never reached their client are given back at once.
        ReleaseUndeliveredLeases = "R25",
        /// "Empty" is answered only after a majority has been asked.
        EmptyRequiresMajority = "R26",
        /// A keyed publish is evaluated on the latest set of readers.
        KeyedPublishSeesAllReaders = "R36",
        /// A node that does not replicate a stream gives no evidence about it.
        OnlyReplicasGiveEvidence = "F15",
        /// A replica that never had a keyed message cannot record its acknowledgement.
        KeyedAckRequiresMessage = "F23",
        /// A keyed receive that is repeated gets the messages that the first one won.
        KeyedReceiveIsIdempotent = "F26",
        /// With `auto_ack`, a message is handed out only after a majority has settled it.
        AutoAckRequiresMajority = "F12",
        /// Numbers are closed as unused only if no replica has ever seen them.
        ClosingGapsRequiresAllReplicas = "F16",
        /// The name of a linked copy follows from the original and the link.
        CopyIdsDeriveFromSource = "F17",
        /// A replica whose record is older than the one that a request names does not act on the request.
        StaleRecordsAreNotUsed = "F20",
        /// A stream that no record knows is not kept.
        DropUnknownStreams = "R40",
    }
    /// Rules of names, rights and credentials. A test starts a complete node without one of them.
    METADATA: 8 = {
        /// Ending a right waits for every node that may still believe in it.
        RevocationsReachAllNodes = "F3",
        /// Versions of a name never start again, also when the name is made anew.
        VersionsNeverRestart = "F8",
        /// That nothing is known of a name is no proof that it ended.
        UnknownIsNotDeleted = "F28",
        /// A password that was found right is remembered together with the version of the user.
        PasswordCacheIsVersioned = "F21",
        /// All data is stored under the generation, never under the name.
        DataIsKeyedByGeneration = "R39",
        /// A node that has not heard from the homes of a record for five seconds does not believe its copy.
        CachedRecordsExpire = "R42",
        /// A change of a record builds on the version that it replaces.
        UpdatesUseLatestVersion = "R43",
        /// The caller's rights are checked again when a message comes.
        LongPollsAreReauthorized = "R45",
    }
    /// Rules of look-ups. A test keeps a change from the node that is asked, with the rule and without.
    LOOKUPS: 2 = {
        /// "Not there" is answered only after the homes of the record were asked.
        NotFoundRequiresQuorum = "R41",
        /// The lease that a manager ends is looked up at a majority of the replicas.
        ForceReleaseRequiresMajority = "R57",
    }
    /// Rules of the store. A test opens a store without one of them.
    STORAGE: 1 = {
        /// A start reads the disk, and not what a failed fsync has left in the page cache.
        StartupDropsPageCache = "R56",
    }
}

/// Whether a rule holds: always, except on a thread of a test that took it out.
#[cfg(not(feature = "checks"))]
#[must_use]
pub const fn rule_on(_: Rule) -> bool {
    true
}

/// Whether a rule holds: always, except on a thread of a test, or in a process of one, that took it
/// out.
#[cfg(feature = "checks")]
#[must_use]
pub fn rule_on(rule: Rule) -> bool {
    switches::DISABLED_IN_THREAD.get() != Some(rule) && *switches::DISABLED_IN_PROCESS != Some(rule)
}

#[cfg(feature = "checks")]
mod switches {
    use super::Rule;
    use std::cell::Cell;
    use std::sync::LazyLock;

    /// Names the rule that a process of a test does without.
    pub const DISABLED_RULE_VAR: &str = "TERTULIA_TEST_WITHOUT";

    pub(super) static DISABLED_IN_PROCESS: LazyLock<Option<Rule>> = LazyLock::new(|| {
        let name = std::env::var(DISABLED_RULE_VAR).ok()?;
        let mut rules = Rule::COORDINATION.into_iter().chain(Rule::METADATA);
        rules.find(|rule| rule.id() == name)
    });

    thread_local! {
        pub(super) static DISABLED_IN_THREAD: Cell<Option<Rule>> = const { Cell::new(None) };
    }

    /// Puts the rule back, also when the schedule panics.
    struct ResetGuard;

    impl Drop for ResetGuard {
        fn drop(&mut self) {
            DISABLED_IN_THREAD.set(None);
        }
    }

    /// Does something without a rule, for tests. On this thread only, so that tests beside it keep
    /// the rule: decisions that other threads make keep it too.
    pub fn without<T>(rule: Rule, run: impl FnOnce() -> T) -> T {
        DISABLED_IN_THREAD.set(Some(rule));
        let _guard = ResetGuard;
        run()
    }
}

#[cfg(feature = "checks")]
pub use switches::{DISABLED_RULE_VAR, without};
