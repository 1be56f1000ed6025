//! Planted bugs: known mistakes that a build with feature `plant` can switch on, one at a time, to show that the checkers find them.
//!
//! Without the feature [`planted`] is `false` at compile time, and the mistakes are not in the binary.

macro_rules! plants {
    ($(#[$attribute:meta])* enum $table:ident; $(($plant:ident, $name:literal, $scenario:literal, $about:literal),)*) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[repr(u32)]
        pub enum $table {
            $(#[doc = $about] $plant,)*
        }

        impl $table {
            /// All of them, in a fixed order.
            pub const ALL: &[$table] = &[$($table::$plant),*];

            /// Its name on the command line.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $($table::$plant => $name,)*
                }
            }

            /// The scenario whose random seeds must catch it.
            #[must_use]
            pub const fn scenario(self) -> &'static str {
                match self {
                    $($table::$plant => $scenario,)*
                }
            }

            /// What is wrong with it, one line.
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
    /// The mistakes that can be planted inside our own code. The enum is exhaustive, so new ones go into [`Bug`].
    enum Plant;
    // Raft, and what drives it.
    (GateAlwaysOpen, "gate-always-open", "raft", "messages and answers leave before the disk has what they say"),
    (QuorumOffByOne, "quorum-off-by-one", "raft", "a majority is one vote too small"),
    (VoteNotPersisted, "vote-not-persisted", "raft", "a vote is granted but not written down"),
    (VotesForOlderLog, "votes-for-older-log", "raft", "a member votes for one whose log lacks what its own has"),
    (OlderTermCommittedByCounting, "older-term-committed-by-counting", "raft", "a leader commits an older term's entry by counting copies"),
    (StaleLeaderServesReads, "stale-leader-serves-reads", "raft", "a leader answers reads without asking whether it still leads"),
    (ReadIndexBeforeOwnCommit, "read-index-before-own-commit", "raft", "a leader answers reads before it has committed in its own term"),
    (LeaseIgnoresPause, "lease-ignores-pause", "raft", "a lease holds however long the leader stood still"),
    (AppliedIndexNotStored, "applied-index-not-stored", "raft", "a checkpoint says an older applied index than its data has"),
    (SnapshotWithoutLastTerm, "snapshot-without-last-term", "raft", "a snapshot does not say the term of its last entry"),
    (LostDiskVotes, "lost-disk-votes", "raft", "a node that lost its disk votes with an empty log, and counts as who it was"),
    (ConfigurationBeforeLogged, "configuration-before-logged", "raft", "the configuration that a change ends with is used before it is in the log"),
    (ChangeBeforeOwnCommit, "change-before-own-commit", "raft", "a leader goes on with a change before it has committed an entry of its own term"),
    (OldMajorityAlone, "old-majority-alone", "raft", "a majority of the old configuration decides alone while members change"),
    (TruncatesMatchingEntries, "truncates-matching-entries", "raft", "an old append cuts off entries that it does not contradict"),
    // Storage.
    (TornTailAccepted, "torn-tail-accepted", "node", "a half-written record at the end of the log is taken for a whole one"),
    (DamageTakenForTornTail, "damage-taken-for-torn-tail", "node", "damage in the middle of the log is cut off like a torn tail"),
    // Members of the whole cluster.
    (LostFolderFounds, "lost-folder-founds", "node", "a node that lost its folder comes back as the founder that it was, in its first life"),
    // Time.
    (StampsUnbounded, "stamps-unbounded", "node", "a leader stamps entries by its own wall clock, however far that is off"),
    (ClocksBeforeInputs, "clocks-before-inputs", "raft", "clocks are sampled before the inputs are collected"),
    // Leader-follower.
    (ServesPastLease, "serves-past-lease", "leader-follower", "a leader serves past the end of its lease"),
    (UnacknowledgedVisible, "unacknowledged-visible", "leader-follower", "data is visible before enough followers have it"),
    (DivergentTailKept, "divergent-tail-kept", "leader-follower", "a follower keeps its own entries where the leader has others"),
    (TailCutUnreported, "tail-cut-unreported", "leader-follower", "a follower cuts off its own entries before the catalog knows of them"),
    (PromotesUnsealed, "promotes-unsealed", "leader-follower", "the next member is promoted without asking where the logs end"),
    (LeaseFromArrival, "lease-from-arrival", "leader-follower", "a leader counts its lease from when it came, and not from when it asked"),
    (LeadsBeforeDurable, "leads-before-durable", "leader-follower", "a leader begins before it is on its disk that it leads"),
    (FreshPastLease, "fresh-past-lease", "leader-follower", "a leader without a lease tells its followers that they have everything"),
    (FreshBeforeApplied, "fresh-before-applied", "leader-follower", "a follower counts as fresh before it has applied what the leader shows"),
    (LeaderRestartsInEpoch, "leader-restarts-in-epoch", "leader-follower", "a leader that was restarted leads its epoch again"),
    // Chain.
    (ChainTailAcknowledgesEarly, "chain-tail-acknowledges-early", "chain", "the tail commits before its own disk has the entry"),
    (ChainStaleEpoch, "chain-stale-epoch", "chain", "messages and layouts of an older epoch are taken"),
    (ChainServesPastLease, "chain-serves-past-lease", "chain", "a member answers reads past the end of its lease"),
    (ChainSpliceWithoutResend, "chain-splice-without-resend", "chain", "a new neighbour is sent only what is new, not what it lacks"),
    (ChainDirtyRead, "chain-dirty-read", "chain", "a member answers reads of keys with unapplied entries without asking the tail"),
    (ChainOtherEpochsLease, "chain-other-epochs-lease", "chain", "a member takes the lease of an epoch of which it has not heard"),
    (LastServerDropped, "last-server-dropped", "chain", "the last member to serve is forgotten: whoever comes first begins again"),
    // Gossip.
    (GossipContextDroppedEarly, "gossip-context-dropped-early", "gossip", "a retired replica's events are forgotten before all members know what became of them"),
    (GossipDeltaWithoutContext, "gossip-delta-without-context", "gossip", "a delta for who was away does not say what was removed"),
    (GossipIdentityReused, "gossip-identity-reused", "gossip", "a replica that lost its disk counts on under the identity that it had"),
    (GossipDrainedUncovered, "gossip-drained-uncovered", "gossip", "a replica that drains leaves before others have what it has"),
    (GossipOldFolderHeard, "gossip-old-folder-heard", "gossip", "a late report of an earlier folder costs a replica the place that it has now"),
    (GossipOldViewCounts, "gossip-old-view-counts", "gossip", "a replica that drains leaves by what it had before it took its last writes"),
    (GossipLeavingAcknowledges, "gossip-leaving-acknowledges", "gossip", "a write is acknowledged by a replica that drains, and may take it along"),
    (GossipDigestEarly, "gossip-digest-early", "gossip", "a replica tells others that it has what is not yet on its disk"),
    (GossipOldViewForgets, "gossip-old-view-forgets", "gossip", "a retired replica's events are forgotten by what members said in older views"),
    // Partitioning.
    (SplitPointInBothHalves, "split-point-in-both-halves", "range", "a slice that is split keeps the split point, which the other half has, too"),
    (RangeAnsweredInPart, "range-answered-in-part", "range", "a node answers a range query with what it has, if it has the beginning"),
    (GiverServesOn, "giver-serves-on", "range", "a node goes on serving a slice that it is giving away"),
    (TagToLastBrace, "tag-to-last-brace", "hash", "a hash tag goes to the last closing brace instead of the first"),
    (PlanMovesAKeyTwice, "plan-moves-a-key-twice", "hash", "a plan takes a slice to its new owner by way of a third node"),
    (ResumedPlanBeginsAnew, "resumed-plan-begins-anew", "hash", "a plan that is taken up again after a crash begins with its first step"),
    (ReplicaSetOnOneHost, "replica-set-on-one-host", "ring", "a preference list takes several nodes of one host"),
    (TokensDependOnCount, "tokens-depend-on-count", "ring", "where a node's tokens fall depends on how many nodes there are"),
    (RingDoesNotWrap, "ring-does-not-wrap", "ring", "what lies behind the last token belongs to it, instead of the first"),
    // Two-phase commit.
    (DecisionNotLogged, "decision-not-logged", "two-phase-commit", "a coordinator tells a commit that is not in its log"),
    (LateCommitAccepted, "late-commit-accepted", "two-phase-commit", "a late commit of an attempt that is over is carried out"),
    (LocksFreedOnTimeout, "locks-freed-on-timeout", "two-phase-commit", "a participant in doubt gives up by itself and frees its locks"),
    (ReadLockReleasedAtVote, "read-lock-released-at-vote", "two-phase-commit", "who only reads lets its locks go when it votes"),
    (PreparedDataReadable, "prepared-data-readable", "two-phase-commit", "keys that are promised to a transaction in doubt can be read"),
    (OtherLocksConfirmed, "other-locks-confirmed", "two-phase-commit", "a reader confirms locks that it took again after those for which it voted had run out"),
    (LateQuestionAborts, "late-question-aborts", "two-phase-commit", "a late question of an earlier attempt ends the promise of a later one"),
    // Conflict-free types.
    (RemoveWithoutContext, "remove-without-context", "crdt", "a removal does not tell the others what it has seen"),
    (ReplicaIdReused, "replica-id-reused", "crdt", "a replica that lost its disk goes on under its old identity"),
    (ClockGoesBackwards, "clock-goes-backwards", "crdt", "a register's stamps follow the wall clock when it goes back"),
    (CounterMergeAdds, "counter-merge-adds", "crdt", "merging counters adds up what each replica has counted"),
    // Message orders.
    (GapSkipped, "gap-skipped", "fifo", "a message is delivered though an earlier one of its stream is missing"),
    (DuplicateDelivered, "duplicate-delivered", "fifo", "a message that comes twice is delivered twice"),
    (SequenceRestarts, "sequence-restarts", "fifo", "after a crash a sender counts its messages from 1 again"),
    (ForgottenTooEarly, "forgotten-too-early", "fifo", "a message is forgotten once one other member has it"),
    (CausalCheckSkipped, "causal-check-skipped", "causal", "a message is delivered before what it comes after"),
    (DroppedCountsAsDelivered, "dropped-counts-as-delivered", "causal", "a message that did not fit into the buffer counts as delivered"),
    (TwoSequencers, "two-sequencers", "total", "the catalog gives an epoch to a second sequencer, and members obey both"),
    (SequencerResumes, "sequencer-resumes", "total", "a sequencer goes on in its epoch after a crash, from where its disk is"),
    (DeliversBeforeMajority, "delivers-before-majority", "total", "a message is delivered though one member less than a majority holds it"),
    (OldSequencerHeard, "old-sequencer-heard", "total", "messages of an epoch that is over are taken for ones of the present"),
    (OlderEpochCommitted, "older-epoch-committed", "total", "a sequencer commits older entries by counting who has them, before one of its own epoch"),
    (LateOpeningTaken, "late-opening-taken", "total", "a late request to open a session closes a newer one of the same node"),
    (OpensWithoutCollecting, "opens-without-collecting", "total", "a new sequencer begins with what it has, and asks nobody"),
    (SubmittedTwiceDelivered, "submitted-twice-delivered", "total", "a message that stands in the log twice is delivered twice"),
    (ContextStale, "context-stale", "causal", "a message's clock lacks the newest message of each other stream"),
}

plants! {
    /// More planted bugs. Unlike [`Plant`], this table may grow.
    #[non_exhaustive]
    enum Bug;
    (VotesWhileLeaderHeard, "votes-while-leader-heard", "raft", "a member grants a vote although it has just heard from a leader"),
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
}

impl Bug {
    /// Whether this bug is switched on. Always `false` without feature `plant`.
    #[must_use]
    #[inline]
    pub fn is_planted(self) -> bool {
        #[cfg(feature = "plant")]
        return ACTIVE.load(core::sync::atomic::Ordering::Relaxed) == self.number();
        #[cfg(not(feature = "plant"))]
        false
    }

    /// Switches this bug on for the whole process, until the next [`switch_on`].
    #[cfg(feature = "plant")]
    pub fn plant(self) {
        ACTIVE.store(self.number(), core::sync::atomic::Ordering::Relaxed);
    }

    /// Counts down from the top, so that it never equals the number of a [`Plant`].
    #[cfg(feature = "plant")]
    const fn number(self) -> u32 {
        u32::MAX - self as u32
    }
}

/// 0: none; else the plant's place in the list, counted from 1.
#[cfg(feature = "plant")]
static ACTIVE: core::sync::atomic::AtomicU32 = core::sync::atomic::AtomicU32::new(0);

/// Whether this bug is switched on. Always `false` without feature `plant`.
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

/// Switches one bug on, for the whole process; `None` switches all off.
#[cfg(feature = "plant")]
pub fn switch_on(plant: Option<Plant>) {
    ACTIVE.store(plant.map_or(0, |p| p as u32 + 1), core::sync::atomic::Ordering::Relaxed);
}
