//! A keyspace's policy, and which combinations are legal.

pub(crate) mod extensions;
pub(crate) mod geography;
pub(crate) mod options;
pub(crate) mod reads;

use core::fmt;

use keypact_partitioning::range::{KeyOrder, SplitPolicy};
use keypact_support::wording::counted;
use serde::{Deserialize, Serialize};

use self::extensions::Extensions;
use self::reads::Reads;

/// The most partitions of one keyspace.
pub(crate) const PARTITIONS_MAX: u32 = 1_024;
/// The most replicas of one partition.
pub const REPLICAS_MAX: u8 = 7;
/// The longest split point, in bytes.
pub const SPLIT_POINT_BYTES_MAX: usize = 512;

/// Flag: `acks` is a default, which a cluster of one node lowers to 0.
pub(crate) const DEFAULT_ACKS: u8 = 1;
/// Flag: [`Atomicity::Partition`].
pub(crate) const PARTITION_ATOMICITY: u8 = 2;
/// Flag: `EVICTION noeviction` was given, which overrides `maxmemory_policy`. Nodes without that setting keep the flag and ignore it,
/// so it is stored at any cluster version.
pub(crate) const NEVER_EVICTS: u8 = 4;
/// `STORAGE disk`, which needs cluster version 4.
pub(crate) const ON_DISK: u8 = 8;

/// Declares an enum with a canonical name and optional aliases per variant. Variants are stored by position: only append.
macro_rules! named_enum {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal $(| $alias:literal)*,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
        #[non_exhaustive]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)*
        }

        impl $name {
            /// The canonical names of all values.
            pub const NAMES: &[&str] = &[$($text),*];

            /// The canonical name.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $($name::$variant => $text,)*
                }
            }

            /// The value with this name or alias. Case is ignored, and `_` counts as `-`.
            #[must_use]
            pub fn from_name(name: &str) -> Option<$name> {
                match name.to_ascii_lowercase().replace('_', "-").as_str() {
                    $($text $(| $alias)* => Some($name::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

named_enum! {
    /// The protocol that keeps a partition's replicas equal.
    Replication {
        /// Consensus: a majority acknowledges each write.
        Raft = "raft",
        /// Writes pass from head to tail through every replica.
        Chain = "chain",
        /// One leader, and a chosen number of followers, acknowledge each write.
        LeaderFollower = "leader-follower" | "master-slave",
        /// Every replica accepts writes, and all converge.
        Gossip = "gossip" | "peer-to-peer",
    }
}

named_enum! {
    /// How keys are assigned to partitions, and partitions to nodes.
    Partitioning {
        /// Equal ranges of the 16,384 Redis Cluster slots.
        Hash = "hash",
        /// Ranges of ordered keys, which split as they grow.
        Range = "range",
        /// Ranges of slots, placed on nodes by consistent hashing.
        Ring = "ring" | "consistent-hashing",
    }
}

named_enum! {
    /// When a write reaches the disk.
    Durability {
        /// Before it is acknowledged.
        Always = "always",
        /// Within a second.
        EverySec = "everysec",
        /// No promise is made.
        None = "none",
    }
}

named_enum! {
    /// Where reads are answered, and how fresh they are.
    ReadPolicy {
        /// Raft: linearizable, by the leader's lease.
        Lease = "lease",
        /// Raft: linearizable, confirmed with a majority.
        ReadIndex = "read-index",
        /// Chain: linearizable, at the tail.
        Tail = "tail",
        /// Chain: linearizable, at any member.
        Any = "any",
        /// Leader-follower: at the leader.
        Leader = "leader",
        /// Gossip: at the nearest replica.
        Local = "local",
        /// Whatever the nearest replica has applied.
        Stale = "stale",
    }
}

named_enum! {
    /// How the keys of a range-partitioned keyspace are ordered.
    KeyOrdering {
        /// By their bytes.
        Bytes = "bytes",
        /// By the integer after their last colon.
        Integer = "integer",
    }
}

named_enum! {
    /// Which keys are removed when a keyspace reaches its memory limit.
    Eviction {
        /// None: writes are refused.
        NoEviction = "noeviction",
        /// The least recently used.
        AllKeysLru = "allkeys-lru" | "lru",
        /// The least frequently used.
        AllKeysLfu = "allkeys-lfu" | "lfu",
        /// Any.
        AllKeysRandom = "allkeys-random" | "random",
        /// The least recently used of those that expire.
        VolatileLru = "volatile-lru",
        /// The least frequently used of those that expire.
        VolatileLfu = "volatile-lfu",
        /// Any of those that expire.
        VolatileRandom = "volatile-random",
        /// Those that expire soonest.
        VolatileTtl = "volatile-ttl" | "ttl",
    }
}

impl Eviction {
    /// Whether reads affect which keys are evicted.
    #[doc(hidden)]
    #[must_use]
    pub fn ranks_by_use(self) -> bool {
        matches!(self, Self::AllKeysLru | Self::AllKeysLfu | Self::VolatileLru | Self::VolatileLfu)
    }
}

named_enum! {
    /// What happens to a write that spans partitions, in a keyspace that cannot take part in transactions.
    Atomicity {
        /// It must be atomic as a whole, so it is refused.
        Global = "global",
        /// Each partition's share is atomic on its own.
        Partition = "partition",
    }
}

named_enum! {
    /// Where a keyspace's values are kept while it is served.
    Storage {
        /// All are in memory.
        Memory = "memory",
        /// The least recently used leave memory when that runs short.
        Disk = "disk",
    }
}

named_enum! {
    /// The largest failure that a keyspace's placement must withstand.
    Survive {
        /// The voters are in the zones of the home region, so writes stay local.
        Zone = "zone",
        /// The voters are spread so that any one region can be lost.
        Region = "region",
    }
}

impl Replication {
    /// The read policies it supports, its default first.
    #[must_use]
    pub fn read_policies(self) -> &'static [ReadPolicy] {
        match self {
            Replication::Raft => &[ReadPolicy::Lease, ReadPolicy::ReadIndex, ReadPolicy::Stale],
            Replication::Chain => &[ReadPolicy::Tail, ReadPolicy::Any, ReadPolicy::Stale],
            Replication::LeaderFollower => &[ReadPolicy::Leader, ReadPolicy::Stale],
            Replication::Gossip => &[ReadPolicy::Local],
        }
    }

    /// Whether `ACKS` and `DURABILITY` can be chosen.
    #[doc(hidden)]
    pub fn is_tunable(self) -> bool {
        matches!(self, Replication::LeaderFollower | Replication::Gossip)
    }
}

impl From<Reads> for ReadPolicy {
    fn from(reads: Reads) -> ReadPolicy {
        match reads {
            Reads::Lease => ReadPolicy::Lease,
            Reads::ReadIndex => ReadPolicy::ReadIndex,
            Reads::Stale => ReadPolicy::Stale,
        }
    }
}

impl From<KeyOrdering> for KeyOrder {
    fn from(ordering: KeyOrdering) -> KeyOrder {
        match ordering {
            KeyOrdering::Bytes => KeyOrder::Bytes,
            KeyOrdering::Integer => KeyOrder::Integer,
        }
    }
}

/// How a keyspace is replicated, partitioned and stored. Its text form is the options of `KEYSPACE CREATE`.
///
/// ```
/// # use keypact_catalog as keypact_node;
/// use keypact_node::{Policy, Replication};
///
/// let policy: Policy = "REPLICATION chain PARTITIONS 4".parse()?;
/// assert_eq!((policy.replication, policy.partitions), (Replication::Chain, 4));
/// assert!("REPLICATION gossip PARTITIONING range".parse::<Policy>().is_err());
/// # Ok::<(), keypact_node::PolicyError>(())
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Policy {
    /// The replication protocol.
    pub replication: Replication,
    /// The partitioning scheme.
    pub partitioning: Partitioning,
    /// The number of partitions.
    pub partitions: u32,
    /// Replicas per partition. `None` follows the size of the cluster.
    pub replicas: Option<u8>,
    /// Leader-follower and gossip: how many other replicas hold a write before it is acknowledged.
    pub acks: u8,
    /// Where reads are answered.
    pub reads: ReadPolicy,
    /// When writes reach the disk.
    pub durability: Durability,
    /// Range partitioning: the order of keys.
    pub order: KeyOrdering,
    /// Range partitioning: the initial boundaries. Empty once the keyspace exists.
    pub split_points: Vec<Vec<u8>>,
    /// Range partitioning: a partition splits above this many bytes. 0 disables it.
    pub split_bytes: u64,
    /// Range partitioning: a partition splits above this many requests per second. 0 disables it.
    pub split_load: u64,
    /// The memory limit of one copy of the whole keyspace, in bytes. 0 means none.
    pub max_memory: u64,
    /// What happens at the memory limit. If none was [chosen](Policy::chosen_eviction), the nodes' `maxmemory_policy` applies.
    pub eviction: Eviction,
    #[serde(rename = "flags")]
    pub(crate) extensions: Extensions,
}

impl Default for Policy {
    fn default() -> Policy {
        let split = SplitPolicy::default();
        Policy {
            replication: Replication::Raft,
            partitioning: Partitioning::Hash,
            partitions: 1,
            replicas: None,
            acks: 0,
            reads: ReadPolicy::Lease,
            durability: Durability::Always,
            order: KeyOrdering::Bytes,
            split_points: Vec::new(),
            split_bytes: split.bytes_max,
            split_load: split.requests_per_s_max,
            max_memory: 0,
            eviction: Eviction::NoEviction,
            extensions: Extensions::new(DEFAULT_ACKS),
        }
    }
}

impl Policy {
    pub(crate) fn has(&self, flag: u8) -> bool {
        self.extensions.flags & flag != 0
    }

    pub(crate) fn set(&mut self, flag: u8, is_set: bool) {
        let flags = &mut self.extensions.flags;
        *flags = if is_set { *flags | flag } else { *flags & !flag };
    }

    /// The option `ATOMICITY`. It has no effect while the keyspace [supports transactions](Policy::supports_transactions).
    #[must_use]
    pub fn atomicity(&self) -> Atomicity {
        if self.has(PARTITION_ATOMICITY) { Atomicity::Partition } else { Atomicity::Global }
    }

    /// Whether the option `STORAGE` is `disk`.
    #[doc(hidden)]
    pub fn is_on_disk(&self) -> bool {
        self.has(ON_DISK)
    }

    pub(crate) fn storage(&self) -> Storage {
        if self.is_on_disk() { Storage::Disk } else { Storage::Memory }
    }

    /// The option `EVICTION`, if it was given.
    #[must_use]
    pub fn chosen_eviction(&self) -> Option<Eviction> {
        Some(self.eviction).filter(|eviction| *eviction != Eviction::NoEviction || self.has(NEVER_EVICTS))
    }

    /// The option `FEED`: how many bytes of its latest changes each partition keeps. 0 means that the feed is off.
    #[must_use]
    pub fn feed_bytes(&self) -> u64 {
        self.extensions.feed_bytes
    }

    #[doc(hidden)]
    pub fn set_feed_bytes(&mut self, bytes: u64) {
        self.extensions.feed_bytes = bytes;
    }

    /// The option `RATE`: how many commands a second each node takes from its clients for the keyspace. 0 means no limit.
    #[must_use]
    pub fn rate(&self) -> u32 {
        self.extensions.rate
    }

    #[doc(hidden)]
    pub fn set_rate(&mut self, rate: u32) {
        self.extensions.rate = rate;
    }

    /// Whether its partitions can take part in two-phase commit.
    #[must_use]
    pub fn supports_transactions(&self) -> bool {
        self.replication != Replication::Gossip && self.is_synchronous()
    }

    /// Checks that the fields fit together.
    ///
    /// # Errors
    /// [`PolicyError`] names the first conflict.
    pub fn validate(&self) -> Result<(), PolicyError> {
        let replication = self.replication.name();
        let replicas = self.replicas.unwrap_or(REPLICAS_MAX);
        let is_gossip = self.replication == Replication::Gossip;
        let problem = if !(1..=PARTITIONS_MAX).contains(&self.partitions) {
            format!("PARTITIONS must be between 1 and {PARTITIONS_MAX}")
        } else if !(1..=REPLICAS_MAX).contains(&replicas) {
            format!("REPLICAS must be between 1 and {REPLICAS_MAX}")
        } else if is_gossip && self.partitioning == Partitioning::Range {
            "gossip cannot use range partitioning, because a split needs an agreed order of writes; \
             use hash or ring"
                .to_owned()
        } else if is_gossip && self.is_on_disk() {
            "gossip cannot use STORAGE disk, because any message may merge into any value; use STORAGE memory, or another replication".to_owned()
        } else if is_gossip && self.feed_bytes() > 0 {
            "gossip cannot have a FEED, because its writes have no agreed order; use FEED off, or another replication"
                .to_owned()
        } else if !self.replication.is_tunable() && (self.acks > 0 || !self.has(DEFAULT_ACKS)) {
            format!("{replication} has a fixed quorum; ACKS applies to leader-follower and gossip")
        } else if !self.replication.is_tunable() && self.durability != Durability::Always {
            format!("{replication} requires DURABILITY always; leader-follower and gossip allow less")
        } else if self.acks >= replicas {
            format!("ACKS counts the other replicas, so it must be less than REPLICAS ({replicas})")
        } else if !self.replication.read_policies().contains(&self.reads) {
            let names: Vec<&str> =
                self.replication.read_policies().iter().map(|reads| reads.name()).collect();
            format!("READS for {replication} must be one of: {}", names.join(", "))
        } else if let Some(conflict) = self.geography().conflict(self) {
            conflict
        } else {
            return Ok(());
        };
        Err(PolicyError(problem))
    }

    /// The policy as a cluster of `nodes` nodes would apply it.
    ///
    /// # Errors
    /// [`PolicyError`] if it needs more nodes.
    pub fn for_cluster(mut self, nodes: usize) -> Result<Policy, PolicyError> {
        if self.has(DEFAULT_ACKS) && nodes <= 1 {
            self.acks = 0;
        }
        let (option, value, needed) = match self.replicas {
            Some(replicas) => ("REPLICAS", replicas, usize::from(replicas)),
            None => ("ACKS", self.acks, usize::from(self.acks) + 1),
        };
        if needed > nodes {
            let needed = counted(needed, "node");
            return Err(PolicyError(format!(
                "{option} {value} needs {needed}, but {nodes} can hold replicas"
            )));
        }
        Ok(self)
    }

    /// Whether the keys must be copied into new groups to get from `current` to this policy.
    #[doc(hidden)]
    pub fn needs_copy_from(&self, current: &Policy) -> bool {
        let structure =
            |it: &Policy| (it.replication, it.partitioning, it.partitions, it.order, it.durability);
        // A copy is checked for whether it fits, and is cancelled if a node runs out of memory after all.
        let returns_to_memory = current.is_on_disk() && !self.is_on_disk();
        structure(self) != structure(current) || !self.split_points.is_empty() || returns_to_memory
    }

    /// How many of a partition's replicas must run for it to accept writes.
    #[doc(hidden)]
    pub fn writable_replicas(&self, replicas: usize) -> usize {
        match self.replication {
            Replication::Raft => replicas / 2 + 1,
            _ => usize::from(self.acks).min(replicas.saturating_sub(1)) + 1,
        }
    }

    /// Whether the copy that a range split makes reaches a disk.
    #[doc(hidden)]
    pub fn can_split(&self) -> bool {
        self.durability != Durability::None
    }

    /// Whether an acknowledged write survives the failure of the replica that acknowledged it, and a restart of all.
    #[doc(hidden)]
    pub fn is_synchronous(&self) -> bool {
        !self.replication.is_tunable() || (self.acks > 0 && self.durability == Durability::Always)
    }
}

/// Options that do not form a policy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PolicyError(pub(crate) String);

impl fmt::Display for PolicyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl core::error::Error for PolicyError {}

impl From<PolicyError> for String {
    fn from(error: PolicyError) -> String {
        error.0
    }
}
