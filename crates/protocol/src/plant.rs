//! Injected bugs ("plants"). A build with the `plant` feature can enable one at a time, to show that the
//! simulator detects it.
//!
//! Without the feature, [`planted`] is `false` at compile time and the bugs are not in the binary.

macro_rules! plants {
    ($(#[$attribute:meta])* enum $table:ident; $(($plant:ident, $name:literal, $scenario:literal, $about:literal),)*) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[repr(u32)]
        pub enum $table {
            $(#[doc = $about] $plant,)*
        }

        impl $table {
            /// Every bug in this table, in declaration order.
            pub const ALL: &[$table] = &[$($table::$plant),*];

            /// The bug's name on the command line.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $($table::$plant => $name,)*
                }
            }

            /// The simulator scenario that must detect the bug.
            #[must_use]
            pub const fn scenario(self) -> &'static str {
                match self {
                    $($table::$plant => $scenario,)*
                }
            }

            /// A one-line description of the faulty behaviour.
            #[must_use]
            pub const fn about(self) -> &'static str {
                match self {
                    $($table::$plant => $about,)*
                }
            }
        }
    };
}

plants! {
    /// A bug that can be injected to test the simulator. This enum is exhaustive, so new bugs are added to
    /// [`Bug`].
    enum Plant;
    // Raft and its host.
    (GateAlwaysOpen, "gate-always-open", "raft", "messages and replies are sent before their log records are durable"),
    (QuorumOffByOne, "quorum-off-by-one", "raft", "a majority is one vote too small"),
    (VoteNotPersisted, "vote-not-persisted", "raft", "a vote is granted but not persisted"),
    (VotesForOlderLog, "votes-for-older-log", "raft", "a member votes for a candidate whose log is behind its own"),
    (OlderTermCommittedByCounting, "older-term-committed-by-counting", "raft", "a leader commits an older term's entry by counting copies"),
    (StaleLeaderServesReads, "stale-leader-serves-reads", "raft", "a leader answers reads without confirming its leadership"),
    (ReadIndexBeforeOwnCommit, "read-index-before-own-commit", "raft", "a leader answers reads before it has committed in its own term"),
    (LeaseIgnoresPause, "lease-ignores-pause", "raft", "a lease outlasts a pause of the leader"),
    (AppliedIndexNotStored, "applied-index-not-stored", "raft", "a checkpoint records an older applied index than its data has"),
    (SnapshotWithoutLastTerm, "snapshot-without-last-term", "raft", "a snapshot omits the term of its last entry"),
    (LostDiskVotes, "lost-disk-votes", "raft", "a node that lost its disk votes with an empty log under its old incarnation"),
    (ConfigurationBeforeLogged, "configuration-before-logged", "raft", "the final configuration of a change is used before it is logged"),
    (ChangeBeforeOwnCommit, "change-before-own-commit", "raft", "a leader continues a membership change before it has committed in its own term"),
    (OldMajorityAlone, "old-majority-alone", "raft", "a majority of the old configuration decides alone while members change"),
    (TruncatesMatchingEntries, "truncates-matching-entries", "raft", "a stale append truncates entries that do not conflict with it"),
    // Storage.
    (TornTailAccepted, "torn-tail-accepted", "node", "a torn record at the end of the log is accepted as complete"),
    (DamageTakenForTornTail, "damage-taken-for-torn-tail", "node", "corruption in the middle of the log is truncated like a torn tail"),
    // Cluster membership.
    (LostFolderFounds, "lost-folder-founds", "node", "a node that lost its data directory bootstraps again under its first incarnation"),
    // Time.
    (StampsUnbounded, "stamps-unbounded", "node", "a leader timestamps entries by its own wall clock, however wrong it is"),
    (ClocksBeforeInputs, "clocks-before-inputs", "raft", "clocks are sampled before the inputs are collected"),
    // Leader-follower.
    (ServesPastLease, "serves-past-lease", "leader-follower", "a leader serves past the end of its lease"),
    (UnacknowledgedVisible, "unacknowledged-visible", "leader-follower", "data is visible before enough followers have it"),
    (DivergentTailKept, "divergent-tail-kept", "leader-follower", "a follower keeps its own entries where the leader has others"),
    (TailCutUnreported, "tail-cut-unreported", "leader-follower", "a follower truncates its entries before the catalog has recorded the loss"),
    (PromotesUnsealed, "promotes-unsealed", "leader-follower", "the next member is promoted without asking where the logs end"),
    (LeaseFromArrival, "lease-from-arrival", "leader-follower", "a leader counts its lease from the grant's arrival instead of from its request"),
    (LeadsBeforeDurable, "leads-before-durable", "leader-follower", "a leader serves before its role is durable"),
    (FreshPastLease, "fresh-past-lease", "leader-follower", "a leader without a lease reports its followers as up to date"),
    (FreshBeforeApplied, "fresh-before-applied", "leader-follower", "a follower counts as fresh before it has applied what the leader shows"),
    (LeaderRestartsInEpoch, "leader-restarts-in-epoch", "leader-follower", "a leader that was restarted leads its epoch again"),
    // Chain.
    (ChainTailAcknowledgesEarly, "chain-tail-acknowledges-early", "chain", "the tail commits before its own disk has the entry"),
    (ChainStaleEpoch, "chain-stale-epoch", "chain", "messages and layouts of an older epoch are accepted"),
    (ChainServesPastLease, "chain-serves-past-lease", "chain", "a member answers reads past the end of its lease"),
    (ChainSpliceWithoutResend, "chain-splice-without-resend", "chain", "a new successor is not resent the entries that it is missing"),
    (ChainDirtyRead, "chain-dirty-read", "chain", "a member answers reads of keys with unapplied entries without asking the tail"),
    (ChainOtherEpochsLease, "chain-other-epochs-lease", "chain", "a member accepts a lease for an epoch that it does not know"),
    (LastServerDropped, "last-server-dropped", "chain", "the last serving member is forgotten, so any member can restart the chain"),
    // Gossip.
    (GossipContextDroppedEarly, "gossip-context-dropped-early", "gossip", "a retired replica's context is dropped before all members have its removals"),
    (GossipDeltaWithoutContext, "gossip-delta-without-context", "gossip", "a delta for a returning replica omits removals"),
    (GossipIdentityReused, "gossip-identity-reused", "gossip", "a replica that lost its disk reuses its identity"),
    (GossipDrainedUncovered, "gossip-drained-uncovered", "gossip", "a draining replica leaves before its peers have its writes"),
    (GossipOldFolderHeard, "gossip-old-folder-heard", "gossip", "a delayed report from an earlier incarnation removes the current replica"),
    (GossipOldViewCounts, "gossip-old-view-counts", "gossip", "a draining replica leaves on a report that predates its last writes"),
    (GossipLeavingAcknowledges, "gossip-leaving-acknowledges", "gossip", "a draining replica acknowledges writes, which may leave with it"),
    (GossipDigestEarly, "gossip-digest-early", "gossip", "a digest includes events that are not yet durable"),
    (GossipOldViewForgets, "gossip-old-view-forgets", "gossip", "a retired replica's events are dropped on reports from older views"),
    // Partitioning.
    (SplitPointInBothHalves, "split-point-in-both-halves", "range", "both halves of a split contain the split point"),
    (RangeAnsweredInPart, "range-answered-in-part", "range", "a node answers a range query although it owns only the start of the range"),
    (GiverServesOn, "giver-serves-on", "range", "a node keeps serving a slice that it is transferring"),
    (TagToLastBrace, "tag-to-last-brace", "hash", "a hash tag goes to the last closing brace instead of the first"),
    (PlanMovesAKeyTwice, "plan-moves-a-key-twice", "hash", "a plan moves a slice to its new owner through a third node"),
    (ResumedPlanBeginsAnew, "resumed-plan-begins-anew", "hash", "a plan restarts from its first step after a crash"),
    (ReplicaSetOnOneHost, "replica-set-on-one-host", "ring", "a preference list takes several nodes of one host"),
    (TokensDependOnCount, "tokens-depend-on-count", "ring", "a node's token positions depend on the number of nodes"),
    (RingDoesNotWrap, "ring-does-not-wrap", "ring", "points after the last token belong to it instead of the first"),
    // Two-phase commit.
    (DecisionNotLogged, "decision-not-logged", "two-phase-commit", "a coordinator announces a commit that is not in its log"),
    (LateCommitAccepted, "late-commit-accepted", "two-phase-commit", "a delayed commit of a finished attempt is applied"),
    (LocksFreedOnTimeout, "locks-freed-on-timeout", "two-phase-commit", "a participant in doubt times out and releases its locks"),
    (ReadLockReleasedAtVote, "read-lock-released-at-vote", "two-phase-commit", "a read-only participant releases its locks when it votes"),
    (PreparedDataReadable, "prepared-data-readable", "two-phase-commit", "the keys of a prepared transaction can be read"),
    (OtherLocksConfirmed, "other-locks-confirmed", "two-phase-commit", "a reader confirms locks that it reacquired after those of its vote had expired"),
    (LateQuestionAborts, "late-question-aborts", "two-phase-commit", "a delayed query about an earlier attempt aborts a later prepared one"),
    // Conflict-free types.
    (RemoveWithoutContext, "remove-without-context", "crdt", "a removal omits its causal context"),
    (ReplicaIdReused, "replica-id-reused", "crdt", "a replica that lost its disk reuses its identity"),
    (ClockGoesBackwards, "clock-goes-backwards", "crdt", "a register's timestamps follow the wall clock backwards"),
    (CounterMergeAdds, "counter-merge-adds", "crdt", "merging counters adds up what each replica has counted"),
    // Broadcast ordering.
    (GapSkipped, "gap-skipped", "fifo", "a message is delivered though an earlier one of its stream is missing"),
    (DuplicateDelivered, "duplicate-delivered", "fifo", "a duplicated message is delivered twice"),
    (SequenceRestarts, "sequence-restarts", "fifo", "after a crash a sender counts its messages from 1 again"),
    (ForgottenTooEarly, "forgotten-too-early", "fifo", "a message is discarded once one other member has it"),
    (CausalCheckSkipped, "causal-check-skipped", "causal", "a message is delivered before its causal dependencies"),
    (DroppedCountsAsDelivered, "dropped-counts-as-delivered", "causal", "a message that did not fit into the buffer counts as delivered"),
    (TwoSequencers, "two-sequencers", "total", "the catalog gives an epoch to a second sequencer, and members obey both"),
    (SequencerResumes, "sequencer-resumes", "total", "a sequencer resumes its epoch after a crash"),
    (DeliversBeforeMajority, "delivers-before-majority", "total", "a message is delivered when one member less than a majority has it"),
    (OldSequencerHeard, "old-sequencer-heard", "total", "messages of an earlier epoch are accepted as current"),
    (OlderEpochCommitted, "older-epoch-committed", "total", "a sequencer commits an earlier epoch's entries by counting copies"),
    (LateOpeningTaken, "late-opening-taken", "total", "a late request to open a session closes a newer one of the same node"),
    (OpensWithoutCollecting, "opens-without-collecting", "total", "a new sequencer starts without collecting the members' logs"),
    (SubmittedTwiceDelivered, "submitted-twice-delivered", "total", "a message that is in the log twice is delivered twice"),
    (ContextStale, "context-stale", "causal", "a message's clock omits the newest message of each other stream"),
}

plants! {
    /// A bug that can be injected to test the simulator. Unlike [`Plant`], this enum may gain variants.
    ///
    /// A new variant rebuilds every crate, so new bugs of a node go into `NodeBug`, the table in `keypact-support`.
    #[non_exhaustive]
    enum Bug;
    (VotesWhileLeaderHeard, "votes-while-leader-heard", "raft", "a member grants a vote despite recent contact with a leader"),
    (CommitsPastMatch, "commits-past-match", "raft", "a follower commits entries that it has not matched against the leader's log"),
    (ExpiredReadWithoutTick, "expired-read-without-tick", "node", "a key is reported as expired before the log's time has passed its deadline"),
    (ReadIgnoresLocks, "read-ignores-locks", "transactions", "a strong read does not wait for a prepared transaction"),
    (LockSkipsLog, "lock-skips-log", "transactions", "a transaction reads its keys before earlier writes are applied"),
    (ReadLockNotKept, "read-lock-not-kept", "transactions", "a partition releases read locks before the transaction holds all others"),
    (WatchNotChecked, "watch-not-checked", "transactions", "a transaction across partitions ignores changes to watched keys"),
    (TokenNotRecorded, "token-not-recorded", "transactions", "a transaction across partitions commits without its ONCE token"),
    (TopicGapUnreported, "topic-gap-unreported", "topics", "a node skips messages without disconnecting its subscribers"),
    (TopicTokenIgnored, "topic-token-ignored", "topics", "a causal publish does not wait for its session token"),
    (TopicSentBeforeSync, "topic-sent-before-sync", "topics", "a FIFO or causal message is sent and acknowledged before it is synced"),
    (TopicEchoedEarly, "topic-echoed-early", "topics", "a node delivers its own messages before the log has ordered them"),
    (RelayNeverUsed, "relay-never-used", "partial-partitions", "a node keeps sending over a failed link although a relay answers"),
    (OneWayPeerAnswered, "one-way-peer-answered", "partial-partitions", "a node that hears nobody keeps its leases by sending renewals"),
    (EntrySkippedWhileLent, "entry-skipped-while-lent", "node", "an entry that is delivered while a job has the partition is skipped"),
    (DeliveredTakenAsApplied, "delivered-taken-as-applied", "node", "a lease read is served although delivered entries wait for a job"),
    (ReadResumesUnchecked, "read-resumes-unchecked", "node", "a read that waited for a job resumes before its index is applied"),
    (JobPassesCheckpoint, "job-passes-checkpoint", "node", "a job applies entries beyond the index of a requested checkpoint"),
    (SnapshotUnderBacklog, "snapshot-under-backlog", "node", "a snapshot is installed while older entries wait for a job"),
    (JobPassesRead, "job-passes-read", "node", "a job applies a connection's next write before the read that precedes it"),
    (LockWhileLent, "lock-while-lent", "transactions", "a transaction is granted locks while a job has the partition"),
    (StagedPartsUnchecked, "staged-parts-unchecked", "node", "a script's effects are applied with the parts that a deposed leader staged"),
    (CacheKeptAfterFailover, "cache-kept-after-failover", "caching", "clients keep their caches when another replica takes over the reports of changed keys"),
    (FollowerReadUntracked, "follower-read-untracked", "caching", "a stale read at a follower is invalidated only by the leader's report, which may have come first"),
    (RelocationFenceIgnored, "relocation-fence-ignored", "cluster", "a source keeps serving the moving keys although it is fenced"),
    (ChangedKeyForgotten, "changed-key-forgotten", "cluster", "a key that is edited in place after it was copied is not copied again"),
    (StalenessUnchecked, "staleness-unchecked", "regions", "a replica that is cut off keeps answering reads beyond MAXSTALENESS"),
    (ProbeTrustedEarly, "probe-trusted-early", "regions", "a replica counts as fresh before it has applied what the leader named"),
    (ReaderKeepsLostWrites, "reader-keeps-lost-writes", "regions", "a reader continues by index alone, after entries that a failover discarded"),
    (RegionsIgnoredByMoves, "regions-ignored-by-moves", "regions", "a repair or rebalance chooses nodes outside REGIONS"),
    (FeedShareDeliveredAlone, "feed-share-delivered-alone", "feeds", "a reader delivers one partition's share of a transaction without waiting for the others"),
    (FeedDependencySkipped, "feed-dependency-skipped", "feeds", "a reader delivers a transaction before the changes that precede its prepare in another partition"),
    (FeedHandoffSkipped, "feed-handoff-skipped", "feeds", "a reader begins with the targets of a relocation before it has finished the sources"),
    (FeedLossUnnoticed, "feed-loss-unnoticed", "feeds", "a cursor is accepted although a failover has replaced the changes before it"),
    (FeedGapUnnoticed, "feed-gap-unnoticed", "feeds", "a cursor behind the retained changes continues at the oldest"),
    (FeedExpiryUnrecorded, "feed-expiry-unrecorded", "feeds", "the removal of an expired key is not recorded"),
    (FullFilterLayerForgotten, "full-filter-layer-forgotten", "swarm", "a Bloom filter that has grown looks only in its newest layer"),
    (OutcomeInstalledBackwards, "outcome-installed-backwards", "swarm", "a leader installs the values of a batch of scripts in reverse order"),
    (ChangedValueSpilled, "changed-value-spilled", "swarm", "a value is replaced by its copy on disk although it has changed since that was written"),
    (StaleLoadInstalled, "stale-load-installed", "swarm", "a value from disk is installed although its key has changed since it was read"),
    (CopyEndsBeforeLoad, "copy-ends-before-load", "swarm", "a relocation does not wait for the values that it is reading from disk"),
    (JsonDeletionsDescribedForwards, "json-deletions-described-forwards", "swarm", "a feed lists the elements that left a JSON array from the first to the last"),
    (QuerySkipsNotedKeys, "query-skips-noted-keys", "swarm", "a query does not first index the keys that have changed"),
    (QueryOmitsPartition, "query-omits-partition", "swarm", "a query leaves out a partition that has refused or failed"),
    (QueryDuringBuild, "query-during-build", "swarm", "a query is answered from an index that is still being built"),
    (QueryIgnoresLocks, "query-ignores-locks", "swarm", "a query does not wait for the outcome of prepared transactions"),
    (ScrubAcceptsShortLog, "scrub-accepts-short-log", "swarm", "a scrub takes a damaged record for the end of its log file"),
    (WitnessComparesOnlyBoots, "witness-compares-only-boots", "swarm", "an older copy of a directory is admitted if it was taken after the node's last start"),
    (DeleteKeepsWatch, "delete-keeps-watch", "swarm", "the removal of a key does not break the watches on it"),
    (AclChecksFirstKey, "acl-checks-first-key", "swarm", "a user needs permission only for the first key of a command"),
    (IndexMissesFlush, "index-misses-flush", "swarm", "an index keeps the documents that a flush has removed"),
    (LeaseKeptAfterTransfer, "lease-kept-after-transfer", "swarm", "a leader keeps its lease after it has told another member to campaign"),
    (NewTailReadsEarly, "new-tail-reads-early", "swarm", "a new tail reads from its own commit index, although the previous tail was ahead"),
    (ExpiryIgnoresLocks, "expiry-ignores-locks", "swarm", "an expired key is removed although a prepared transaction has locked it"),
    (RenameDropsDeadline, "rename-drops-deadline", "swarm", "a key loses its deadline when it is renamed within a partition"),
    (RunEndsEarly, "run-ends-early", "swarm", "a search skips the last items of a run of pages, which records too small a last key"),
    (RunReadBackwards, "run-read-backwards", "swarm", "the pages of a run return from disk in reverse order"),
    (WalkSkipsRun, "walk-skips-run", "swarm", "a checkpoint or backup ends a collection at its first run of pages on disk"),
    (GrowthErasesLastPage, "growth-erases-last-page", "swarm", "a log that grows begins its zeros in the page of its last frame"),
    (ScoresStayLocal, "scores-stay-local", "swarm", "each partition scores its documents by its own statistics"),
    (FetchSkipsMatch, "fetch-skips-match", "swarm", "a document that has changed since it was ranked is returned although it no longer matches"),
    (RemovalSkipsItems, "removal-skips-items", "swarm", "a removal across runs of pages skips as many items as it has removed from the run before"),
}

impl Bug {
    /// Whether this bug is enabled. Always `false` without the `plant` feature.
    #[must_use]
    #[inline]
    pub fn is_planted(self) -> bool {
        #[cfg(feature = "plant")]
        return ACTIVE.load(core::sync::atomic::Ordering::Relaxed) == self.number();
        #[cfg(not(feature = "plant"))]
        false
    }

    /// Enables this bug for the whole process, in place of any other, until the next [`switch_on`].
    #[cfg(feature = "plant")]
    pub fn plant(self) {
        ACTIVE.store(self.number(), core::sync::atomic::Ordering::Relaxed);
    }

    /// The bug's value in `ACTIVE`. It counts down from `u32::MAX`, so it never collides with a [`Plant`].
    #[cfg(feature = "plant")]
    const fn number(self) -> u32 {
        u32::MAX - self as u32
    }
}

/// The enabled bug: 0 for none, a [`Plant`]'s discriminant plus 1, or `Bug::number`.
#[cfg(feature = "plant")]
static ACTIVE: core::sync::atomic::AtomicU32 = core::sync::atomic::AtomicU32::new(0);

/// Whether `plant` is enabled. Always `false` without the `plant` feature.
#[must_use]
#[inline]
pub fn planted(plant: Plant) -> bool {
    #[cfg(feature = "plant")]
    return ACTIVE.load(core::sync::atomic::Ordering::Relaxed) == plant as u32 + 1;
    #[cfg(not(feature = "plant"))]
    {
        let _ = plant;
        false
    }
}

/// Enables one bug for the whole process, in place of any other. `None` disables all bugs.
#[cfg(feature = "plant")]
pub fn switch_on(plant: Option<Plant>) {
    ACTIVE.store(plant.map_or(0, |p| p as u32 + 1), core::sync::atomic::Ordering::Relaxed);
}
