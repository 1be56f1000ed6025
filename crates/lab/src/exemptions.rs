//! Everything that a check of whole nodes excuses, each with the sentence of the manual that allows it.
//!
//! An exemption weakens a promise to users, so a check may make no other exception. Call [`Exemption::applies`] last, when the check would
//! otherwise fail, so that the counter tells how often the exemption was needed.

use std::cell::RefCell;

use keypact_simulator::Counters;

/// One row of the table of exemptions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ExemptionInfo {
    /// The exemption's name.
    pub name: &'static str,
    /// The counter of its uses.
    pub counter: &'static str,
    /// The page that grants it, relative to `docs`.
    pub page: &'static str,
    /// The words that grant it, in Markdown.
    pub sentence: &'static str,
}

macro_rules! exemptions {
    ($($variant:ident, $name:literal, $page:literal, $sentence:literal;)*) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) enum Exemption {
            $($variant,)*
        }

        const TABLE: &[ExemptionInfo] = &[$(ExemptionInfo {
            name: $name,
            counter: concat!("exempt:", $name),
            page: $page,
            sentence: $sentence,
        },)*];
    };
}

exemptions! {
    // Errors.
    Refused, "refused", "build/clients.md",
        "After `TRYAGAIN` or `CLUSTERDOWN`, nothing has changed.";
    Uncertain, "uncertain", "build/clients.md",
        "After `UNCERTAIN`, or a connection that closed without a reply, a write may have been applied.";
    Restoring, "restoring", "operate/backup.md",
        "Until the end, commands that touch the keyspace get `LOADING`";
    FullCache, "full-cache", "build/caching.md",
        "Above a limit, a command that adds data gets `OOM` unless eviction can make room for it.";
    FullDisk, "full-disk", "operate/capacity.md",
        "Other partitions answer writes that add data with `DISKFULL`, and apply nothing.";
    StoppedNode, "stopped-node", "operate/nodes.md",
        "It answers commands in flight within `drain_ms`, with `UNCERTAIN` if it has no result by then.";
    ReplacedPartition, "replaced-partition", "build/clients.md",
        "a keyspace change replaces its partition while the client's node is cut off from the catalog's leader";
    MovedTransaction, "moved-transaction", "build/clients.md",
        "it is a transaction across partitions, and a keyspace change moves or drops its keys before the outcome is known.";

    // Changes of keyspaces and definitions.
    OverlapsReset, "overlaps-reset", "build/ordering.md",
        "`FLUSHDB` and `FLUSHALL` flush each partition separately";
    DroppedReplica, "dropped-replica", "reference/options.md",
        "Until it hears, such a node serves its gossip replicas and single-replica Raft partitions of the keyspace, and those writes are discarded.";
    BlockedMove, "blocked-move", "operate/changing-keyspaces.md",
        "A failed node keeps its replicas until you [remove it](nodes.md#remove-a-node)";
    LaggingEdge, "lagging-edge", "reference/options.md",
        "The exceptions are edges, which learn of a change after its reply";
    WithoutCatalog, "without-catalog", "reference/options.md",
        "once its lease has ended, it serves the partitions that it reaches by the newest definitions that it or a reachable voter has.";

    // Upgrades.
    OldCommands, "old-commands", "operate/upgrades.md",
        "A command that needs a later version returns `UNSUPPORTED`.";
    OldResends, "old-resends", "reference/releases.md",
        "Other writes in flight get `UNCERTAIN`.";
    OldWriteOrder, "old-write-order", "reference/releases.md",
        "A delayed write keeps its connection's order across changes of leader.";
    OldSwap, "old-swap", "reference/releases.md",
        "Except in gossip, a partition refuses a node that missed a `SWAPDB` or the start of a restore.";
    OldFeedTimes, "old-feed-times", "reference/releases.md",
        "A feed does not repeat expiry times after clocks were set back, so a copy's are too late.";
    OldClock, "old-clock", "reference/releases.md",
        "One wrong clock can shift expiry at a restarted node that has heard no majority";
    OldMoment, "old-moment", "reference/releases.md",
        "a restored moment can lack an earlier write.";
    OldMessageOrder, "old-message-order", "reference/releases.md",
        "a script's messages can overtake earlier ones of its connection.";

    // Clocks.
    MostClocksWrong, "most-clocks-wrong", "operate/deploying.md",
        "Keys expire by the [cluster's time](clocks.md), which follows the majority.";
    ClockSkew, "clock-skew", "operate/clocks.md",
        "A minority of wrong clocks neither stops it nor expires a key early, apart from `clock_skew_bound_ms` and the delay of a message.";
    UnconfirmedTime, "unconfirmed-time", "operate/clocks.md",
        "Its time runs on from where it stopped, so older keys and absolute expiry times end late.";
    UnconfirmedMoment, "unconfirmed-moment", "operate/clocks.md",
        "They have the earlier time too, so a restored moment of this period can have later writes";
    ClocksSetBack, "clocks-set-back", "build/change-feeds.md",
        "If a majority's clocks are [set back](../decisions/0014-stamps-within-a-majority.md), keys keep their remaining time.";

    // Caches, queues, topics and feeds.
    GossipRead, "gossip-read", "start/concepts.md",
        "In return, reads can be old";
    CacheSurplus, "cache-surplus", "build/caching.md",
        "A keyspace can exceed its limit by what is written meanwhile.";
    InvalidationInFlight, "invalidation-in-flight", "build/caching.md",
        "it is stale while its invalidation is on the way";
    LostPop, "lost-pop", "build/clients.md",
        "A queue that fetches with `BRPOP`, such as Celery or Sidekiq, can then lose the job being fetched.";
    LateTimeout, "late-timeout", "build/ordering.md",
        "A client that has been waiting gets its timeout, and no error, if the partition is unavailable then.";
    TopicGap, "topic-gap", "build/messages.md",
        "it closes every subscriber to a topic of that order with `TOPICGAP`.";
    TopicOnLostDisk, "topic-on-lost-disk", "build/messages.md",
        "| Lost with one disk | messages that no other node had | the same | nothing |";
    InterruptedScan, "interrupted-scan", "build/change-feeds.md",
        "It ends with `FEEDGAP` if a node or replica that it reads from fails, if the feed has dropped changes since its start, or after 60 s without a call.";
    MissingFeed, "missing-feed", "reference/errors.md",
        "A keyspace does not exist, or has no feed.";
    FeedOverflow, "feed-overflow", "build/change-feeds.md",
        "The cursor is behind the retained changes";
    RestartedFeed, "restarted-feed", "build/change-feeds.md",
        "A keyspace's feed starts again when it is turned off and on, or the keyspace is restored.";
    AsynchronousFeed, "asynchronous-feed", "build/change-feeds.md",
        "An asynchronous or forced failover lost changes that the reader has seen, or part of a transaction.";
    ExpiryNotInFeed, "expiry-not-in-feed", "build/change-feeds.md",
        "A key or field that expires gets its own `del` or `hdel` within about a second.";

    // Backups, standbys and imports.
    UnreachableGossip, "unreachable-gossip", "operate/backup.md",
        "A gossip partition includes the writes of every reachable replica, except those that an edge node has not delivered.";
    PeriodicCopy, "periodic-copy", "operate/standbys.md",
        "Keyspaces without a feed are copied periodically, and once more at the end.";
    MomentInGap, "moment-in-gap", "operate/backup.md",
        "The moments between a gap and the next full backup cannot be restored.";
    UnlistedAlias, "unlisted-alias", "operate/indexes.md",
        "Redis cannot list its aliases, so only an import by `PSYNC` copies them.";
    MissingModule, "missing-module", "operate/standbys.md",
        "A key that the target cannot hold is named and skipped";
    ExpiredAfterImport, "expired-after-import", "start/coming-from-redis.md",
        "The command catches up, restores the [expiry times](../operate/importing.md#expiry-while-following) and exits with 0.";

    // Commands and connections.
    OldDumpFormat, "old-dump-format", "reference/formats.md",
        "| Any other value | Redis 7.0 and later, and Valkey |";
    RepeatedByScan, "repeated-by-scan", "reference/commands.md",
        "a scan may repeat some if their [keyspace changes](../operate/changing-keyspaces.md) meanwhile";
    RepeatedAccessFigure, "repeated-access-figure", "build/transactions.md",
        "Each replica stores its own number for `OBJECT IDLETIME` and `OBJECT FREQ`, so a repeat can return another one.";
    WatchedKeyMoved, "watched-key-moved", "build/transactions.md",
        "`EXEC` also aborts if `WATCH` returned an error, a [keyspace change](../operate/changing-keyspaces.md) paused or moved a watched key";

    // Availability and recovery.
    Overloaded, "overloaded", "reference/errors.md",
        "The partition or [node](../operate/capacity.md#overload) is overloaded";
    InFlightOnFailedLink, "in-flight-on-failed-link", "operate/troubleshooting.md",
        "Writes in flight on the failed link are treated as in a failover";
    BehindScript, "behind-script", "build/transactions.md",
        "A transaction across partitions locks the whole partition of each script in it, so commands for other keys there wait for it too. Scans and stale reads ignore that lock.";
    BeyondSurvivingLogs, "beyond-surviving-logs", "operate/recovery.md",
        "Each partition takes the most advanced surviving log, including entries that are not known to be committed.";
    NoSurvivingCopy, "no-surviving-copy", "operate/recovery.md",
        "Gossip copies are merged, and a partition without a surviving copy is empty.";
    LogTruncated, "log-truncated", "operate/recovery.md",
        "A commit that another survivor lacks is undone by truncating at most the last second of the log.";
    PartialTransaction, "partial-transaction", "operate/recovery.md",
        "If that is not enough, the transaction is listed as `partial`, provided that it is still in a log.";
    DrainedBackup, "drained-backup", "operate/backup.md",
        "A repair or a drain does not wait, and the backup starts over if it loses a replica to one.";
}

thread_local! {
    /// A seed runs on one thread from start to end.
    static USES: RefCell<Counters> = RefCell::default();
}

impl Exemption {
    /// Returns `condition`, and counts a use if it holds.
    pub(crate) fn applies(self, condition: bool) -> bool {
        if condition {
            USES.with_borrow_mut(|uses| uses.add(TABLE[self as usize].counter, 1));
        }
        condition
    }
}

/// Lists all exemptions.
pub fn exemptions() -> impl Iterator<Item = ExemptionInfo> {
    TABLE.iter().copied()
}

/// Returns the uses on this thread since the last call.
pub(crate) fn take_uses() -> Counters {
    USES.take()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn each_sentence_stands_in_a_page_for_users() {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
        for ExemptionInfo { name, page, sentence, .. } in exemptions() {
            let parts = ["start/", "build/", "operate/", "reference/"];
            assert!(parts.iter().any(|part| page.starts_with(part)), "{name}: {page} is not for users");
            let text = std::fs::read_to_string(docs.join(page)).unwrap();
            let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(text.contains(sentence), "{name}: {page} does not say {sentence:?}");
            assert_eq!(exemptions().filter(|other| other.name == name).count(), 1, "{name}");
        }
    }

    #[test]
    fn a_use_is_counted_once_if_its_condition_holds() {
        assert!(Exemption::Uncertain.applies(true));
        assert!(!Exemption::Refused.applies(false));
        assert_eq!(take_uses().iter().collect::<Vec<_>>(), [("exempt:uncertain", 1)]);
        assert_eq!(take_uses(), Counters::default());
    }
}
