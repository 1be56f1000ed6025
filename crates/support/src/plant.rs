//! The injected bugs ("plants") of the node, its front end and the followers. A build with the `plant` feature can enable one at a
//! time, to show that the simulator detects it.
//!
//! The table is in this crate so that a new row rebuilds only the crates above it. In an optimized build without the feature,
//! [`NodeBug::is_planted`] is `false` at compile time, and the bugs are not in the binary.

#[cfg(feature = "plant")]
use core::sync::atomic::{AtomicU32, Ordering};

macro_rules! bugs {
    ($(($bug:ident, $name:literal, $scenario:literal, $about:literal),)*) => {
        /// A bug that can be injected into the node or a follower to test the simulator.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[non_exhaustive]
        pub enum NodeBug {
            $(#[doc = $about] $bug,)*
        }

        impl NodeBug {
            /// Every bug in this table, in declaration order.
            pub const ALL: &[NodeBug] = &[$(NodeBug::$bug),*];

            /// The bug's name on the command line.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(NodeBug::$bug => $name,)*
                }
            }

            /// The simulator scenario that must detect the bug.
            #[must_use]
            pub const fn scenario(self) -> &'static str {
                match self {
                    $(NodeBug::$bug => $scenario,)*
                }
            }

            /// A one-line description of the faulty behaviour.
            #[must_use]
            pub const fn about(self) -> &'static str {
                match self {
                    $(NodeBug::$bug => $about,)*
                }
            }
        }
    };
}

bugs! {
    (RelocationByOwnClock, "relocation-by-own-clock", "swarm", "a gossip replica copies its keys by its node's wall clock, however wrong that is"),
    (IndexNotRebuilt, "index-not-rebuilt", "swarm", "an index that a panic has left in doubt is emptied, and learns only of later writes"),
    (DelayedWriteAccepted, "delayed-write-accepted", "swarm", "a forwarded write that arrives late is applied after its connection's later writes"),
    (BackgroundWorkStarves, "background-work-starves", "swarm", "background work takes the end of its pause by the wall clock for a time of the monotonic clock"),
    (ReloadMissesLastEntry, "reload-misses-last-entry", "swarm", "a replica that reloads after a panic leaves out the entry before the one that failed"),
    (SwapMissed, "swap-missed", "swarm", "a leader serves a node that missed a SWAPDB until its own catalog has the end of the swap"),
    (BackupCutUnchecked, "backup-cut-unchecked", "swarm", "a backup keeps a partition's snapshot although a transaction was prepared there afterwards"),
    (GatewayGetsReplicas, "gateway-gets-replicas", "swarm", "placement takes a gateway for a node that can hold data"),
    (RestoreDropsDeadlines, "restore-drops-deadlines", "swarm", "a restore loads keys without their deadlines"),
    (AbortKeepsKeys, "abort-keeps-keys", "swarm", "an aborted restore resumes service without deleting the keys that it has loaded"),
    (RecoveryTakesFirstLog, "recovery-takes-first-log", "swarm", "a recovery takes each partition from the first survivor that has it, although another is ahead"),
    (QueuedScriptUnrestricted, "queued-script-unrestricted", "swarm", "a script inside MULTI runs without its user's permissions"),
    (FeedIgnoresKeyPatterns, "feed-ignores-key-patterns", "swarm", "a change feed shows keys that its reader's user may not read"),
    (ResumedWithoutQuota, "resumed-without-quota", "swarm", "a connection that has waited for its quota runs the rest of its pipeline without it"),
    (TimeoutDropsElement, "timeout-drops-element", "swarm", "a blocked client times out although its attempt in flight has taken an element"),
    (ResentPopRunsTwice, "resent-pop-runs-twice", "swarm", "the resend of a blocking pop is not recognized, and takes a second element"),
    (LostKeysUnnamed, "lost-keys-unnamed", "caching", "a client that may have missed changes gets only a null, which some clients ignore"),
    (PublishPassesWrite, "publish-passes-write", "swarm", "a pipelined PUBLISH does not wait for the earlier writes of its connection"),
    (DirectReadPassesWrite, "direct-read-passes-write", "swarm", "a pipelined read takes the short path although an earlier write of its connection is in flight"),
    (DirectWriteIgnoresLocks, "direct-write-ignores-locks", "swarm", "a write takes the short path although a transaction has locked its key"),
    (RepairDropsNeededLog, "repair-drops-needed-log", "swarm", "a damaged log is deleted before checkpoints hold its entries"),
    (SpooledPartCountsAsMerged, "spooled-part-counts-as-merged", "swarm", "a gossip repair takes the events of a part when it spools it, and so ignores its values later"),
    (HintSkipsEntry, "hint-skips-entry", "swarm", "a start with little memory releases an entry before a hint without applying it"),
    (SpillFileNamedBeforeSync, "spill-file-named-before-sync", "swarm", "a checkpoint refers to a spill file that is not synced"),
    (NamedSpillFileDeleted, "named-spill-file-deleted", "swarm", "a spill file is deleted while the checkpoint on disk refers to it"),
    (SpilledChangesLost, "spilled-changes-lost", "swarm", "a feed takes the changes that have moved to a spill file for lost"),
    (ReadSeesLaterScript, "read-sees-later-script", "swarm", "a read between two pipelined scripts is answered after the batch that has both"),
    (OverlapIgnoresKeys, "overlap-ignores-keys", "swarm", "a script is evaluated while an earlier batch that changes its keys is not applied yet"),
    (MergePassesRead, "merge-passes-read", "swarm", "two pipelined transactions across partitions are merged although a read lies between them"),
    (ResentWriteRunsTwice, "resent-write-runs-twice", "swarm", "the resend of a pipelined write is not recognized, and is applied again"),
    (ReplyReleasedEarly, "reply-released-early", "swarm", "a write lets the partition release the replies to earlier writes that are still unanswered"),
    (ResentReadSeesLaterWrite, "resent-read-sees-later-write", "swarm", "a resent read is executed after a later write of its connection"),
    (CommitMarkerIgnored, "commit-marker-ignored", "swarm", "a transaction whose commit was not reported runs again although its marker exists"),
    (RebaseUnrecorded, "rebase-unrecorded", "feeds", "a change feed does not repeat the expiry times that a clock rebase has shifted"),
    (LagByClock, "lag-by-clock", "feeds", "a reader's lag is 0 ms if its unread changes are no older than the clock of the node that it asks"),
    (SharedReadOvershoots, "shared-read-overshoots", "swarm", "a parked reader of a feed continues after the transaction that has woken it"),
    (RetainedFenceForgotten, "retained-fence-forgotten", "swarm", "a reader of changes on disk takes the fence of a relocation among them for one that it has passed"),
    (BackupEndsEarly, "backup-ends-early", "swarm", "a followed backup stops without reading the feed up to a barrier"),
    (BackupThinsCopies, "backup-thins-copies", "swarm", "a followed backup deletes periodic copies whatever --keep says, and a restore takes an older one"),
    (BackupOmitsKeyspace, "backup-omits-keyspace", "swarm", "a followed backup goes on although a keyspace was created without a feed, or has lost its feed"),
    (BackupFollowsStranger, "backup-follows-stranger", "swarm", "a followed backup continues with any cluster at its address, even an empty one"),
    (BackupPrunesEarlierCluster, "backup-prunes-earlier-cluster", "swarm", "after a recovery or restore, --keep deletes the moments before the incident"),
    (FollowerIgnoresMark, "follower-ignores-mark", "swarm", "a follower applies a write that its leader has refused as too costly"),
    (SlowNodeStaysOut, "slow-node-stays-out", "swarm", "a node that was slow does not return to its chains"),
    (StandbyEndsEarly, "standby-ends-early", "swarm", "an export counts as caught up without reading the feed up to a barrier"),
    (StandbyKeepsOldKeys, "standby-keeps-old-keys", "swarm", "a new copy into a standby does not delete the keys that the source no longer has"),
    (StandbyMissesSwap, "standby-misses-swap", "swarm", "an export goes on after SWAPDB has renumbered its keyspaces"),
    (BatchAppliedTwice, "batch-applied-twice", "swarm", "an import or export repeats a transaction whose reply was lost"),
    (ImportOvertakesKilledRun, "import-overtakes-killed-run", "swarm", "an import starts while a node still has writes of a killed run"),
    (ImportEndsEarly, "import-ends-early", "swarm", "an import catches up to an offset that its source had named before the request to finish"),
    (ImportStopsAtRefusedKey, "import-stops-at-refused-key", "swarm", "a continuous import ends at the first key that the target refuses"),
    (ImportForgetsRefusedKey, "import-forgets-refused-key", "swarm", "an import that is restarted counts as complete although it has left out a key"),
    (ImportMissesEvents, "import-misses-events", "swarm", "an import by keyspace events does not notice that some were never published"),
    (RepliesOutOfOrder, "replies-out-of-order", "swarm", "a reply is sent at once although an earlier command of its connection is unanswered"),
    (ExecKeepsOldPermissions, "exec-keeps-old-permissions", "swarm", "EXEC runs queued commands that its user is no longer allowed to run"),
    (StopLeavesUnanswered, "stop-leaves-unanswered", "swarm", "a node that stops as planned does not answer the last command that it runs for a client"),
    (HandoverLost, "handover-lost", "swarm", "a node that stops as planned sends MOVING only to clients with a command in flight"),
    (ClosedConnectionKeepsMemory, "closed-connection-keeps-memory", "swarm", "the node keeps the subscriptions and watched keys of a closed connection"),
    (FencedConnectionWrites, "fenced-connection-writes", "swarm", "a node executes the commands of a follower's connection whose epoch has ended"),
    (ImportResendsUnfenced, "import-resends-unfenced", "swarm", "an import continues after a lost connection without fencing that connection's writes"),
    (SupersededRunContinues, "superseded-run-continues", "swarm", "a frozen import wakes and joins the epoch of the run that has taken over"),
    (TimeoutsIgnoreSyncs, "timeouts-ignore-syncs", "swarm", "timeouts stay as configured although all disks are slow"),
    (SwitchRefusesCommands, "switch-refuses-commands", "swarm", "a command whose key has just changed partitions gets TRYAGAIN instead of following it"),
    (ChainKeepsHungDisk, "chain-keeps-hung-disk", "swarm", "a chain takes disk_hang_ms for seconds, and so waits for a member whose disk hangs"),
    (WatchRenewedOnce, "watch-renewed-once", "swarm", "a node renews its watches only once, so that a long transaction aborts without a conflict"),
    (CatalogLeaseNeverEnds, "catalog-lease-never-ends", "swarm", "a node acts on its catalog although its lease has expired"),
    (ChangeIgnoresLeases, "change-ignores-leases", "swarm", "a change of the catalog is acknowledged while a node that lacks it holds a lease"),
    (ScriptMessagesOvertake, "script-messages-overtake", "swarm", "a script's messages are published by its leader, and not by its client's node"),
    (ToolTrustsOwnClock, "tool-trusts-own-clock", "swarm", "a tool leaves out the keys that have expired by the clock of its machine"),
    (LatestReadIsStale, "latest-read-is-stale", "swarm", "a connection that asks for the latest writes, as a tool does, reads any replica"),
    (StandbyHidesSkipped, "standby-hides-skipped", "swarm", "a standby counts as complete although it has skipped documents or Bloom filters"),
    (RestartTrustsOwnClock, "restart-trusts-own-clock", "swarm", "a restarted node expires keys by its own clock until it hears another"),
    (LogDeadlineNotProvisional, "log-deadline-not-provisional", "swarm", "a leader whose time is unconfirmed sets final deadlines"),
    (GossipDeadlineNotProvisional, "gossip-deadline-not-provisional", "swarm", "a gossip replica whose time is unconfirmed sets final deadlines"),
    (TimeIgnoresCauses, "time-ignores-causes", "swarm", "a node follows its own clock within the skew bound, and ignores the times that frames carry"),
    (ReadyWhileBuilding, "ready-while-building", "swarm", "a restarted node is ready before it has built its indexes"),
    (MoveIgnoresBuild, "move-ignores-build", "swarm", "a move drops the old replica before the new one has built its indexes"),
    (LeaderIgnoresBuild, "leader-ignores-build", "swarm", "a replica gets and keeps the leadership although it has not built its indexes"),
    (QueryStaysAtFollower, "query-stays-at-follower", "swarm", "a query waits at a replica that does not lead, for its build or for a pause in the transactions"),
    (AlterEmptiesIndex, "alter-empties-index", "swarm", "FT.ALTER builds its index from the start, and all queries wait for that"),
    (AddedFieldServedEarly, "added-field-served-early", "swarm", "a query of an added field is answered before all documents have that field"),
    (CursorSkipsFailover, "cursor-skips-failover", "swarm", "a cursor does not wait for a partition that has lost a replica, and takes its documents for deleted"),
    (FollowerKeepsOldIndex, "follower-keeps-old-index", "swarm", "an import or export takes an index for current if the target has one of its name"),
    (ExpiryIgnoresPeers, "expiry-ignores-peers", "swarm", "a temporary index expires although clients use it at another node"),
    (VotesIgnoreHosts, "votes-ignore-hosts", "swarm", "the catalog and `default` have a voter on every node, although one host then has half of them"),
    (CrowdedHostKept, "crowded-host-kept", "swarm", "replicas that share a host stay there until a rebalance, although another host is free"),
    (LanesIgnored, "lanes-ignored", "swarm", "partitions that were placed before a service had all its cores stay on the first ones"),
    (JoinersVote, "joiners-vote", "swarm", "the new replicas of a leader-follower group count for commits and failovers while the old ones still do"),
    (SiblingsBothVote, "siblings-both-vote", "swarm", "a Raft replica gets its vote before the one that it replaces on the same host loses its own"),
    (SiblingAcknowledges, "sibling-acknowledges", "swarm", "a gossip write counts the acknowledgement of another core of its own service"),
    (StopCountsLostReplica, "stop-counts-lost-replica", "swarm", "`can-stop` counts a replica as current although its node does not answer"),
    (AbsentShareUnlisted, "absent-share-unlisted", "swarm", "CLUSTER names only own ports although the holder of a share is missing, so a scan of all primaries omits its keys"),
    (InfoCountsOwnReplicas, "info-counts-own-replicas", "swarm", "INFO keyspace leaves out the partitions that other nodes lead"),
    (FlushDropsNewIndex, "flush-drops-new-index", "swarm", "a flush drops an index that was created after it began"),
    (LeasesMissPause, "leases-miss-pause", "swarm", "leases run only by the monotonic clock, although the wall clock shows that the machine was paused"),
    (ReadIndexTrustsCatalogLease, "read-index-trusts-catalog-lease", "swarm", "under `read-index`, users and definitions still rest on the lease on the catalog"),
    (DigestDatedByArrival, "digest-dated-by-arrival", "swarm", "a late digest counts as proof that its gossip replica has extended no deadline until its arrival"),
    (MissDeletesExpired, "miss-deletes-expired", "swarm", "a gossip command that writes nothing deletes an expired value, whose deadline another replica has extended"),
    (FailedUndoIgnored, "failed-undo-ignored", "swarm", "a leader keeps its state although a panic has interrupted an edit of a script, or its undo"),
    (DamagedValueMissing, "damaged-value-missing", "swarm", "a read of a value that is damaged on disk answers as if the key were missing"),
    (RefusalSplitsTransaction, "refusal-splits-transaction", "swarm", "a transaction applies its other commands although a full disk or a memory limit has refused its script"),
    (FullDiskRefusesRemoval, "full-disk-refuses-removal", "swarm", "a full disk refuses a command that frees space"),
    (FullDiskRefusesWorker, "full-disk-refuses-worker", "swarm", "a full disk refuses a script that removes more than it adds"),
    (ReservationLeaks, "reservation-leaks", "swarm", "the memory of a job that was undone never returns to the account"),
    (WaiterKeepsReservation, "waiter-keeps-reservation", "swarm", "a job that was undone keeps its memory while it waits for more"),
    (RedirectKeepsDatabase, "redirect-keeps-database", "swarm", "a script that has selected another database is sent to the connection's own again, and runs there"),
    (RoundStrandsClient, "round-strands-client", "swarm", "a round of writes that is overdue forgets the last client that has joined it"),
    (StallSkipsSettling, "stall-skips-settling", "swarm", "a node falls back on its old catalog right after a stall"),
    (InheritedLeasesForgotten, "inherited-leases-forgotten", "swarm", "a new leader of the catalog does not wait for the leases that its predecessor has granted"),
    (BackupKeepsFirstRows, "backup-keeps-first-rows", "swarm", "a followed backup misses later changes of users, functions and indexes"),
    (StoppedReplicaRefusesResend, "stopped-replica-refuses-resend", "swarm", "a stopped replica turns a resent write away at once, although its first copy may be in the log"),
    (ReadOnlyCommitUnproven, "read-only-commit-unproven", "swarm", "a transaction that wrote nothing is confirmed without proof of leadership"),
}

/// The enabled bug's discriminant plus 1, or 0 if none is enabled.
#[cfg(feature = "plant")]
static ACTIVE: AtomicU32 = AtomicU32::new(0);

impl NodeBug {
    /// Whether this bug is enabled. Without the `plant` feature, only a scripted test can enable one.
    #[must_use]
    #[inline]
    pub fn is_planted(self) -> bool {
        if cfg!(debug_assertions) && scripted::ACTIVE.get() == Some(self) {
            return true;
        }
        #[cfg(feature = "plant")]
        return ACTIVE.load(Ordering::Relaxed) == self as u32 + 1;
        #[cfg(not(feature = "plant"))]
        false
    }

    /// Enables one bug for the whole process, in place of any other of this table. `None` disables them all.
    #[cfg(feature = "plant")]
    pub fn switch_on(bug: Option<NodeBug>) {
        ACTIVE.store(bug.map_or(0, |bug| bug as u32 + 1), Ordering::Relaxed);
    }
}

/// Lets a scripted test show that it detects a bug, while other tests run without it. Those tests share this library with the
/// unoptimized binary, so the switch exists wherever debug assertions do. Only tests use it.
#[allow(clippy::disallowed_types, reason = "tests run in parallel, one per thread")]
mod scripted {
    use core::cell::Cell;

    use super::NodeBug;

    thread_local! {
        pub(super) static ACTIVE: Cell<Option<NodeBug>> = const { Cell::new(None) };
    }

    impl NodeBug {
        /// Runs `script` with this bug enabled on the current thread.
        ///
        /// # Panics
        ///
        /// In a build without debug assertions.
        pub fn planted_in<R>(self, script: impl FnOnce() -> R) -> R {
            ACTIVE.set(Some(self));
            assert!(self.is_planted(), "a scripted test can enable a bug only with debug assertions");
            let result = script();
            ACTIVE.set(None);
            result
        }
    }
}
