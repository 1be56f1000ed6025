//! The cluster version, and the features that each version enables.
//!
//! Nodes of several releases serve together during a rolling upgrade. A log entry, peer message, stored format or change of replicated
//! behaviour that an earlier release does not know is therefore used only once the [`Version`] supports its [`Feature`].
//!
//! The version never falls, but nodes learn of a rise at different times. A receiver must accept what a feature sends even if its own
//! catalog is behind, and applying a data entry must never depend on the local catalog's version: the proposer decides, and logs it.
//!
//! Versions 1 to 5 are released, so a new feature belongs to version 6. A command needs no feature: its number states its version.

use keypact_data::Command;
use keypact_data::acl::User;
use keypact_resp::ErrorReply;
use keypact_search::Definition;

use crate::catalog::CLUSTER_VERSION;
use crate::nodes::roster::{CLUSTER_NODES_MAX, NODES_MAX};
use crate::policy::options::quoted;
use crate::policy::options::table::{KeyspaceOption, OPTIONS};
use crate::policy::{Eviction, Policy, Replication};

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident = $version:literal,)*) => {
        /// Something that only nodes from a certain cluster version on understand.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[doc(hidden)]
        #[non_exhaustive]
        pub enum Feature {
            $($(#[$doc])* $name,)*
        }

        impl Feature {
            /// The cluster version that introduces it.
            #[inline]
            pub const fn version(self) -> u32 {
                match self {
                    $(Feature::$name => $version,)*
                }
            }
        }

        const _: () = {
            $(assert!($version <= CLUSTER_VERSION, "this release supports all of its features");)*
        };
    };
}

features! {
    /// The catalog's topology and tables, the manifest, and the controllers that maintain them.
    Keyspaces = 2,
    /// Peer frames other than the messages of version 1, including node-level heartbeats.
    PeerFrames = 2,
    /// Admission with a join token.
    Joining = 2,
    /// Numbered databases, watches, blocking commands, scripts, `ONCE`, topics and users.
    Sessions = 2,
    /// `SESSION` and `WAIT`.
    SessionTokens = 2,
    /// Locks and two-phase commit across partitions.
    Transactions = 2,
    /// Backup and restore.
    Backups = 2,
    /// Entries at which replicas hash their state.
    Verification = 2,
    /// Entries that a leader logs by itself to evict keys, expire replies and rebase its clock.
    MaintenanceEntries = 2,
    /// The catalog stores its version. Earlier versions follow from whether it has a topology.
    StoredVersion = 3,
    /// Routing tables, and frames that are relayed around a failed link.
    Relaying = 3,
    /// Reports of memory usage and full disks between nodes, requests to evict, and groups that continue without a full node.
    CapacityReports = 3,
    /// Servers send each other their observations of health, and their use of disk and CPU.
    HealthReports = 3,
    /// Servers announce their leadership, their stopping and their Sentinel address to each other.
    Announcements = 3,
    /// `FUNCTION DUMP` answers in Redis's format, which every node then restores.
    RedisFunctionDumps = 3,
    /// Messages that tell a waiting router or transaction that long work is progressing.
    ProgressReports = 3,
    /// Script effects that are staged in several entries, and snapshots that hold such parts.
    StagedEffects = 3,
    /// `SCRIPT KILL` and `FUNCTION KILL` reach the other nodes.
    ScriptKill = 3,
    /// Subscriptions to changed keys, for client-side caching.
    Tracking = 3,
    /// Blocked clients name their connection, so that a leader can wake those of several nodes at once, and are renewed in batches.
    WaiterTurns = 3,
    /// A large forwarded command travels in parts.
    CommandsInParts = 3,
    /// Entries that stage a transaction's writes in parts, and the snapshot section that holds those.
    StagedOperations = 3,
    /// Stored ACL rules that name the commands which were added to a category. Version 2 cannot parse those names.
    CategoryAdditions = 3,
    /// Marks in the write-ahead log, and the labels of the checkpoints that they follow.
    LogMarks = 3,
    /// Commands that are marked to follow Redis 7.4 and later.
    RevisedCommands = 3,
    /// Replicas tell `WAITAOF` whether they have synced a write.
    SyncReports = 3,
    /// `SWAPDB`: the catalog's map from database numbers to keyspaces, and the steps that change it.
    DatabaseSwaps = 3,
    /// Servers list and close each other's clients, and commands carry `CLIENT NO-TOUCH`.
    ClientControls = 3,
    /// Relocations: their catalog entries and section, the commands that copy and fence, and the reports between nodes.
    Relocations = 3,
    /// The transaction coordinator grows with the cluster. An earlier controller would shrink it to three replicas again.
    CoordinatorGrowth = 3,
    /// Servers ask each other for their profiles of traffic, and measure their round trips.
    Profiles = 3,
    /// The regions of nodes, edge nodes, the policy options that name regions, and readers.
    Regions = 3,
    /// Probes of round trips, the catalog's table of distances, and the timeouts that follow from it.
    Distances = 3,
    /// A node that has lost its vote in the catalog asks the leader how to settle its log.
    FormerVoters = 3,
    /// Compressed frames between regions.
    Compression = 3,
    /// Publishes, reads of empty databases and transactions that wait for no other region.
    RegionalWork = 3,
    /// Gossip's sorted sets, lists, floats and HyperLogLogs, its eviction, and deadlines that belong to the key.
    GossipTypes = 3,
    /// Gossip changes that one replica passes on within its region.
    GossipRelays = 3,
    /// Frames that hold the commands, appends, acknowledgements and replies of many groups.
    Batches = 3,
    /// Participants that commit while the coordinator logs its decision.
    EarlyCommits = 3,
    /// The option `FEED`, the feeds' entries, sections and messages, and the table of named readers.
    ChangeFeeds = 3,
    /// The marker of a restore into one keyspace.
    KeyspaceRestores = 3,
    /// Forwarded commands name the term for which they were sent, and a leader refuses writes for any other.
    ForwardedTerms = 4,
    /// Writes have a trailer with their position in their connection's stream, and partitions keep their replies. Transactions store a marker.
    Trailers = 4,
    /// Stored scripts and libraries with zero bytes, at which an earlier release would cut their source short.
    ZeroBytes = 4,
    /// An entry of `SWAPDB`, or of a restore, in each partition names the catalog revision that commands must have been routed by.
    SwapFences = 4,
    /// The entry and the request that admit a gateway, and the catalog's section with their ids.
    Gateways = 4,
    /// A node's part of a traffic profile states which commands had keys of several tags or prefixes.
    CommandSpans = 4,
    /// Servers ask each other for their slow commands, clients, rates and long histories, and their samples count hits and evictions.
    ConsoleReports = 4,
    /// The rebase of a partition's clock repeats the partition's times in its change feed.
    RecordedRebases = 4,
    /// The catalog entry that drops the replaced replicas of a move which cannot finish.
    EarlyDrops = 4,
    /// A leader tells a reader at the end of a feed which time its next record would have.
    FeedTimes = 4,
    /// Writes that are marked to load Bloom filters or documents from a payload or a backup, or to patch a sparse HyperLogLog.
    ExtendedWrites = 4,
    /// A dropped keyspace is closed first, and keeps its groups while named readers finish its feed.
    ClosedKeyspaces = 4,
    /// The row of a named reader has the user to whom it belongs.
    ReaderOwners = 4,
    /// Observations of health have the faults of imports, followed backups and standbys.
    ToolObservations = 4,
    /// A node with background work asks the others whether their clients are delayed.
    LatencyReports = 4,
    /// Pings carry timings, votes on slow nodes, and whether the sender is slow or has an overdue job.
    SlowNodes = 4,
    /// The leases of chains and leader-follower groups end within a horizon, and voters report it to a new catalog leader.
    LeaseHorizons = 4,
    /// The option `RATE`.
    Quotas = 4,
    /// Servers tell each other which keyspaces and users their clients are using.
    ActiveTenants = 4,
    /// A leader tells a reader that its partition serves too many scans.
    ScanLimits = 4,
    /// The files that retain feeds for named readers, and the messages with which a leader finds and fetches those of other nodes.
    FeedRetention = 4,
    /// The option `STORAGE`, and the reports on where a keyspace's values are.
    DiskStorage = 4,
    /// Strings of over 16 MiB, and leaders that stage any write which does not fit one entry.
    LargeValues = 4,
    /// A replica with a damaged checkpoint asks its leader for an entry, and servers report their damaged files.
    Repairs = 4,
    /// The table of search indexes.
    Indexes = 4,
    /// A search fetches only its page's fields, partitions state the sizes of their answers, and a node says when it abandons a query.
    BoundedQueries = 5,
    /// Definitions of indexes with options that version 4 cannot parse.
    IndexOptions = 5,
    /// Commands with the version 5 mark, which also carries their headroom.
    Version5Commands = 5,
    /// A node that is short of memory pauses its peers' large replies, and servers take turns with large writes.
    FlowControl = 5,
    /// The messages about replicas that have stopped at an entry, and the table of refused entries.
    Refusals = 5,
    /// The records in the write-ahead log that say how far a replica has applied its entries.
    LogHints = 5,
    /// Every node holds a lease on the catalog, changes wait for those leases, and nodes compare their catalogs.
    CatalogLeases = 5,
    /// Evaluated effects state how many of their writes were refused, and a replay checks that.
    CheckedEffects = 5,
    /// A script's messages return with its reply, and the client's node publishes them.
    ScriptMessages = 5,
    /// The console's samples say what a node's memory holds.
    MemoryUses = 5,
    /// Nodes report slow syncs and stalls of their processes.
    DelayReports = 5,
    /// The replies of a leader-follower group's followers carry the commit index.
    CommitInReplies = 5,
    /// Frames and the manifest carry the cluster's time, and deadlines are provisional until it is confirmed.
    ClusterTime = 5,
    /// Nodes report how far their replicas have built their indexes.
    BuildReports = 5,
    /// Where nodes may share hosts, a new one gets its vote in the catalog from the controller, and not with its admission.
    VotesByHosts = 5,
    /// A node's location says which core of a service it is, and the cores of a service report to each other.
    Cores = 5,
    /// A tool's fence leaves unavailable partitions for later, and the catalog lists them.
    LateFences = 6,
    /// Gossip replicas log up to when they extend no deadline, and their digests state it.
    GossipPromises = 6,
    /// Refusals that cover resends or the expiry of a key, and the rebuilding of a stopped replica that cannot reload.
    Remedies = 6,
    /// Effects that state their memory and are repeated without limits, and transactions that every replica refuses as a whole.
    MeteredRequests = 6,
    /// Reducers exchange compact states, and aggregates choose their rows before they load them.
    CompactAggregates = 6,
    /// Servers tell each other's consoles who holds their memory accounts.
    AccountReports = 6,
    /// Calls of scripts that may select other databases, and their redirects.
    SelectingScripts = 6,
    /// Nodes ask each other's replicas how often and how recently a key was used.
    AccessSurveys = 6,
    /// The new members of a leader-follower group are learners, which its saved state and its assignments list.
    Learners = 6,
    /// The cores of a service share their counters, and answer a client's server commands together.
    HostFigures = 6,
    /// The table of the slots that nodes list at their own ports, and servers that tell each other how many keys they have.
    Shares = 6,
    /// Servers ask each other who has sent a request that stalls a partition, and cores tell each other what fills their memory.
    Culprits = 6,
    /// A recovery or restore carries the named readers over, each with the cluster that it followed in place of a cursor.
    InheritedReaders = 6,
    /// The checkpoints of a disk keyspace refer to its spill files, in place of holding their values.
    LinkedCheckpoints = 6,
    /// A node whose disk is full reports its free space.
    FreeSpaceReports = 6,
    /// The questions and reports about the latency of clients say when the load is light.
    LightLoadReports = 6,
    /// The catalog's leader asks joining replicas how much data they have.
    MoveProgress = 6,
}

impl Feature {
    /// Whether a cluster, data directory or release of this version has it.
    #[inline]
    pub const fn is_in(self, version: u32) -> bool {
        version >= self.version()
    }
}

/// A cluster version, from 1 on. It decides what may be logged and sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Version(pub(crate) u32);

impl Default for Version {
    fn default() -> Version {
        Version(1)
    }
}

impl Policy {
    /// An option in use that a node of this cluster version could not decode. Those of `Regions` are refused together, elsewhere.
    #[doc(hidden)]
    pub fn option_unknown_to(&self, version: u32) -> Option<&'static KeyspaceOption> {
        let mut checked =
            OPTIONS.iter().filter(|option| option.is_recent() && option.feature != Feature::Regions);
        checked.find(|option| !option.feature.is_in(version) && option.text_in(self).is_some())
    }
}

impl Version {
    /// Whether every member understands the feature, now and in the future.
    #[inline]
    pub fn supports(self, feature: Feature) -> bool {
        feature.is_in(self.0)
    }

    /// The later version that the command needs, if some member could not decode it or a command that it carries.
    #[inline]
    pub fn awaited_by(self, command: &Command) -> Option<u32> {
        // Envelopes are decoded only during an upgrade.
        if self.0 >= CLUSTER_VERSION {
            return None;
        }
        let needed = command.required_version();
        (needed > self.0).then_some(needed)
    }

    /// Refuses a gossip policy with a limit or with eviction, which a member of version 2 would reject.
    pub fn check_gossip_eviction(self, policy: &Policy) -> Result<(), String> {
        let is_limited = policy.max_memory > 0 || policy.eviction != Eviction::NoEviction;
        if is_limited && policy.replication == Replication::Gossip && !self.supports(Feature::GossipTypes) {
            return Err("MAXMEMORY and EVICTION with gossip need cluster version 3: upgrade all nodes first"
                .to_owned());
        }
        Ok(())
    }

    /// Refuses a policy that uses an option, such as `FEED`, which some member could not decode. The table of options names the versions.
    pub fn check_options(self, policy: &Policy) -> Result<(), String> {
        match policy.option_unknown_to(self.0) {
            Some(option) => Err(format!(
                "{} needs cluster version {}: upgrade all nodes first",
                option.name,
                option.feature.version()
            )),
            None => Ok(()),
        }
    }

    /// Refuses a user whose record some member could not parse. That member would treat the user as off.
    pub fn check_user(self, user: &User) -> Result<(), ErrorReply> {
        match user.rule_unknown_to(self.0) {
            Some((rule, version)) => Err(ErrorReply::new(
                "UNSUPPORTED",
                format!(
                    "the ACL rule '{}' needs cluster version {version}: upgrade all nodes first",
                    rule.escape_debug()
                ),
            )),
            None => Ok(()),
        }
    }

    /// Refuses the definition of an index that some member could not parse.
    pub fn check_index(self, definition: &Definition) -> Result<(), ErrorReply> {
        if definition.needs_version_5() && !self.supports(Feature::IndexOptions) {
            let name = quoted(definition.name());
            return Err(ErrorReply::new(
                "UNSUPPORTED",
                format!("an option of index {name} needs cluster version 5: upgrade all nodes first"),
            ));
        }
        Ok(())
    }

    /// The most members of a cluster, including gateways.
    pub fn nodes_max(self) -> usize {
        if self.supports(Feature::Keyspaces) { CLUSTER_NODES_MAX } else { NODES_MAX }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_is_refused_below_the_version_of_its_row() {
        let feed = "FEED needs cluster version 3: upgrade all nodes first";
        // Each policy is listed with its refusal below version 3.
        let rows = [
            ("", None),
            ("FEED off", None),
            ("PARTITIONING range REPLICAS 3 MAXMEMORY 1mb EVICTION lru SPLITLOAD 5", None),
            ("HOME us REGIONS us,eu SURVIVE zone READERS eu MAXSTALENESS 5", None),
            ("FEED 4096", Some(feed)),
            ("HOME us FEED 4096", Some(feed)),
        ];
        for (text, refusal) in rows {
            for version in 1..=CLUSTER_VERSION {
                let found = Version(version).check_options(&text.parse().unwrap()).err();
                assert_eq!(found.as_deref(), refusal.filter(|_| version < 3), "{text} at version {version}");
            }
        }
    }
}
